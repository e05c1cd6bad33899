//! Measures how long a million keys take to change their strategy, and the longest that a client waits
//! meanwhile. The time is compared with the rebuild of a replica, so the copy is not throttled either.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::thread;
use std::time::{Duration, Instant};

use consort_resp::Value;

use super::children::Supervisor;
use super::keys::key_of_every_slot;
use super::memory::{KEYS, TIMEOUT, check_serving, rebuild};
use super::systems::{Keyspace, Route, System};
use super::wire::resp::Client;

const STRATEGIES: [&str; 5] = ["primary-replica ACK sync", "raft", "multi-primary", "leaderless", "raft"];
const POLL_INTERVAL: Duration = Duration::from_millis(10);

pub fn measure(folder: &Path, program: &Path) -> Result<(), String> {
    let supervisor = Supervisor::new(folder)?;
    let mut system =
        System::consort(&supervisor, "consort", program, Route::Leader, KEYS, Keyspace::Raft, "")?;
    super::fill(&system, TIMEOUT)?;
    let rebuilt_in = rebuild(&supervisor, &mut system)?.as_secs_f64();
    println!("\nMoves of {KEYS} keys, from raft; a replica was rebuilt in {rebuilt_in:.2} s");
    // Leaderships return to the rebuilt node, which would restart the first copy.
    thread::sleep(Duration::from_secs(6));
    let address = system.addresses()[0];
    let mut client = Client::connect(address)?;
    client.call(&["NODE", "SETTING", "move-bytes-per-second", "0"])?;
    run_move(&mut client, "KEYSPACE CREATE bench: STRATEGY raft ADOPT")?;
    for strategy in STRATEGIES {
        let stop = AtomicBool::new(false);
        let (moved, written) = thread::scope(|scope| {
            let writer = scope.spawn(|| write(address, &stop));
            let moved = run_move(&mut client, &format!("KEYSPACE ALTER bench: STRATEGY {strategy}"));
            stop.store(true, Relaxed);
            (moved, writer.join())
        });
        let (switched_at, seconds) = moved?;
        let writes = written.map_err(|_| "the writer panicked")??;
        let longest = |within: Duration| {
            let near = |at: Instant| at.max(switched_at) - at.min(switched_at) <= within;
            writes.iter().filter(|(at, _)| near(*at)).map(|(_, took)| took.as_millis()).max().unwrap_or(0)
        };
        println!(
            "  to {strategy}: {seconds:.2} s, {:.1} rebuilds; slowest write {} ms, at the switch {} ms",
            seconds / rebuilt_in,
            longest(TIMEOUT),
            longest(Duration::from_millis(100)),
        );
        check_serving(address, &key_of_every_slot(KEYS))?;
    }
    Ok(())
}

/// Returns, once the old copy is deleted too, when the move switched and how many seconds that took.
fn run_move(client: &mut Client, command: &str) -> Result<(Instant, f64), String> {
    let (started, mut switched_at) = (Instant::now(), None);
    client.call(&Vec::from_iter(command.split(' ')))?;
    loop {
        let Value::Array(info) = client.call(&["KEYSPACE", "INFO", "bench:"])? else {
            return Err("KEYSPACE INFO is not a list".into());
        };
        let has = |name: &'static str| info.contains(&Value::bulk(name));
        if has("move_error") || started.elapsed() > TIMEOUT {
            return Err(format!("{command} has failed: {info:?}"));
        }
        if !has("move_to") {
            let at = *switched_at.get_or_insert_with(Instant::now);
            if !has("move") {
                return Ok((at, (at - started).as_secs_f64()));
            }
        }
        thread::sleep(POLL_INTERVAL);
    }
}

/// Returns when each write ended and how long it took. Any error fails the measurement.
fn write(address: SocketAddr, stop: &AtomicBool) -> Result<Vec<(Instant, Duration)>, String> {
    let (mut client, mut writes) = (Client::connect(address)?, Vec::new());
    while !stop.load(Relaxed) {
        let started = Instant::now();
        client.call(&["INCR", "bench:counter"])?;
        writes.push((Instant::now(), started.elapsed()));
        thread::sleep(Duration::from_millis(1));
    }
    Ok(writes)
}
