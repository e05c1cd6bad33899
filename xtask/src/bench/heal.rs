//! Measures how long three multi-primary replicas take to converge after one was isolated while clients wrote
//! to all.
//!
//! Each node has its own clients, which keep writing batches at a sustainable rate, including during
//! recovery: `SET` on many keys, counters and sets. The time runs from the end of the isolation, so it
//! includes reconnecting, until all replicas have applied the same number of mutations, apart from those
//! still in flight.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::thread;
use std::time::{Duration, Instant};

use consort_resp::Value;

use super::children::Supervisor;
use super::systems::{FAULT_SETTINGS, Keyspace, Route, System};
use super::wire::resp::{Client, field};

const NODES: u64 = 3;
const BATCH_INTERVAL: Duration = Duration::from_millis(20);
/// The number of keys of each kind.
const KEYS: u64 = 100_000;
const SETS: u64 = 2_000;
const MEMBERS: u64 = 50;
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Replicas count as converged when they differ by at most the writes of one second divided by this.
const IN_FLIGHT_DIVISOR: u64 = 10;
const TIMEOUT: Duration = Duration::from_secs(120);

/// Writes per second, summed over all nodes.
#[derive(Clone, Copy)]
pub struct Rates {
    pub isolated: u64,
    pub healing: u64,
}

pub fn measure(folder: &Path, program: &Path, cut_for: Duration, rates: Rates) -> Result<(), String> {
    println!(
        "\nOne of three multi-primary replicas isolated for {cut_for:?}, under {} writes/s in total",
        rates.isolated
    );
    let supervisor = Supervisor::new(folder)?;
    let (route, keyspace) = (Route::Any, Keyspace::Multi);
    let system = System::consort(&supervisor, "consort-multi", program, route, 1, keyspace, FAULT_SETTINGS)?;
    let addresses = system.addresses();
    let (stop, written, rate) = (AtomicBool::new(false), AtomicU64::new(0), AtomicU64::new(rates.isolated));
    thread::scope(|scope| {
        let writers: Vec<_> = addresses
            .iter()
            .zip(1..)
            .map(|(address, seed)| {
                let (stop, written, rate) = (&stop, &written, &rate);
                scope.spawn(move || write(*address, seed, rate, stop, written))
            })
            .collect();
        let result = cut_and_heal(&system, cut_for, rates, &rate, &written);
        stop.store(true, Relaxed);
        for writer in writers {
            writer.join().map_err(|_| "a writer panicked")??;
        }
        result
    })
}

fn cut_and_heal(
    system: &System,
    cut_for: Duration,
    rates: Rates,
    rate: &AtomicU64,
    written: &AtomicU64,
) -> Result<(), String> {
    let mut clients = system.addresses().into_iter().map(Client::connect).collect::<Result<Vec<_>, _>>()?;
    thread::sleep(Duration::from_secs(3));
    system.isolate_last()?;
    let (started, before) = (Instant::now(), written.load(Relaxed));
    while started.elapsed() < cut_for {
        thread::sleep(Duration::from_secs(10).min(cut_for.saturating_sub(started.elapsed())));
        let per_second = (written.load(Relaxed) - before) as f64 / started.elapsed().as_secs_f64();
        println!("  {:4.0} s isolated, {per_second:5.0} writes/s", started.elapsed().as_secs_f64());
    }
    rate.store(rates.healing, Relaxed);
    let applied_at_heal = applied(&mut clients)?;
    system.heal_last()?;
    let healed = Instant::now();
    println!("  applied at the end of the isolation: {applied_at_heal:?}");
    loop {
        let now = applied(&mut clients)?;
        let (least, most) = (now.iter().min().copied(), now.iter().max().copied());
        let (least, most) = (least.unwrap_or_default(), most.unwrap_or_default());
        let elapsed = healed.elapsed();
        if most - least <= rates.healing / IN_FLIGHT_DIVISOR {
            println!(
                "  converged, except for writes in flight, after {:.2} s: {now:?}",
                elapsed.as_secs_f64()
            );
            return Ok(());
        }
        if elapsed > TIMEOUT {
            return Err(format!("the replicas did not converge: {now:?}"));
        }
        thread::sleep(POLL_INTERVAL);
    }
}

/// The number of mutations that each node has applied, from all origins.
fn applied(clients: &mut [Client]) -> Result<Vec<u64>, String> {
    let applied_by = |client: &mut Client| {
        let info = client.info()?;
        let rows = info.lines().filter(|line| line.contains("strategy=multi-primary"));
        let applied = rows.filter_map(|row| field(row, "applied")?.parse::<u64>().ok());
        Ok(applied.sum::<u64>())
    };
    clients.iter_mut().map(applied_by).collect()
}

fn write(
    address: SocketAddr,
    seed: u64,
    rate: &AtomicU64,
    stop: &AtomicBool,
    written: &AtomicU64,
) -> Result<(), String> {
    let mut client = Client::connect(address)?;
    let mut random = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let mut draw = move |bound: u64| {
        random ^= random << 13;
        random ^= random >> 7;
        random ^= random << 17;
        random % bound
    };
    let mut due = Instant::now();
    while !stop.load(Relaxed) {
        let batch = rate.load(Relaxed) / NODES * BATCH_INTERVAL.as_millis() as u64 / 1000;
        let commands: Vec<Vec<String>> = (0..batch)
            .map(|_| match draw(4) {
                0 => vec!["INCR".into(), format!("bench:counter:{}", draw(KEYS))],
                1 => vec!["SADD".into(), format!("bench:set:{}", draw(SETS)), draw(MEMBERS).to_string()],
                _ => {
                    vec!["SET".into(), format!("bench:key:{}", draw(KEYS)), format!("{:032}", draw(u64::MAX))]
                }
            })
            .collect();
        for reply in client.pipeline(&commands)? {
            if let Value::Error(text) = reply {
                return Err(format!("a write to {address} failed: {text}"));
            }
        }
        written.fetch_add(batch, Relaxed);
        due += BATCH_INTERVAL;
        match due.checked_duration_since(Instant::now()) {
            Some(wait) => thread::sleep(wait),
            // After falling behind, do not catch up in a burst.
            None => due = Instant::now(),
        }
    }
    Ok(())
}
