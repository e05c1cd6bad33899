//! Measures backup and restore against Redis' `SAVE` and its load at startup, and clients' latency while a
//! backup runs.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use consort_resp::Value;

use super::children::{Supervisor, free_ports};
use super::load::{self, KeyOrder, new_histogram};
use super::systems::{Keyspace, Peer, Route, System};
use super::wire::Operation;
use super::wire::resp::Client;

const TIMEOUT: Duration = Duration::from_secs(300);
const CONNECTIONS: usize = 50;
const ROUNDS: u64 = 3;
const ROUND: Duration = Duration::from_secs(2);

pub fn measure(folder: &Path, program: &Path, keyspaces: &[Keyspace], keys: u32) -> Result<(), String> {
    println!("\nBackup and restore of {keys} keys");
    let (save, load) = redis(folder, keys)?;
    println!("  {:18} SAVE {save:.2} s, load {load:.2} s", "redis");
    for &keyspace in keyspaces {
        let (name, ..) = keyspace.describe();
        let supervisor = Supervisor::new(folder)?;
        let source = System::consort(&supervisor, name, program, Route::Leader, keys, keyspace, "")?;
        super::fill(&source, TIMEOUT)?;
        let (kept, discarded) = (supervisor.folder("backup")?, supervisor.folder("discarded")?);
        let expected = key_count(source.addresses()[0])?;
        let create = backup(program, "create", source.addresses()[0], &kept)?;
        let mut latencies = Vec::new();
        for operation in [Operation::Set, Operation::Get] {
            let [without, with] = p99_us(&source, operation, program, &discarded)?;
            let (name, ratio) = (operation.name(), with / without);
            latencies.push(format!("{name} p99 {without:.0} us, {with:.0} us during backups ({ratio:.2} x)"));
        }
        drop(source);

        let target = System::consort(&supervisor, "restored", program, Route::Any, keys, Keyspace::Raft, "")?;
        let restore = backup(program, "restore", target.addresses()[0], &kept)?;
        // Replicas of merged keyspaces may still be catching up.
        wait_for_keys(target.addresses()[0], &expected)?;
        let (to_save, to_load) = (create / save, restore / load);
        println!(
            "  {name:18} create {create:.2} s ({to_save:.2} x), restore {restore:.2} s ({to_load:.2} x)"
        );
        latencies.iter().for_each(|line| println!("  {:18} {line}", ""));
    }
    Ok(())
}

/// The seconds that Redis takes to save the keys, and to start and load them.
fn redis(folder: &Path, keys: u32) -> Result<(f64, f64), String> {
    let supervisor = Supervisor::new(folder)?;
    let system = System::peer(&supervisor, Peer::Redis, Route::Leader, keys, None)?;
    super::fill(&system, TIMEOUT)?;
    let address = system.addresses()[0];
    let started = Instant::now();
    Client::connect(address)?.call(&["SAVE"])?;
    let save = started.elapsed();
    drop(system);

    let port = free_ports(1)?[0];
    let mut command = Command::new("redis-server");
    command.args(["--port", &port.to_string(), "--bind", "127.0.0.1", "--save", "", "--dir"]);
    command.arg(supervisor.folder(&format!("redis-{}", address.port()))?);
    let started = Instant::now();
    let _server = supervisor.start("redis-load", &mut command)?;
    wait_for_keys(SocketAddr::new(address.ip(), port), &Value::Integer(keys.into()))?;
    Ok((save.as_secs_f64(), started.elapsed().as_secs_f64()))
}

fn key_count(address: SocketAddr) -> Result<Value, String> {
    Client::connect(address)?.call(&["DBSIZE"])
}

fn wait_for_keys(address: SocketAddr, expected: &Value) -> Result<(), String> {
    let started = Instant::now();
    loop {
        match key_count(address) {
            Ok(count) if count == *expected => return Ok(()),
            other if started.elapsed() > TIMEOUT => return Err(format!("{other:?} keys, not {expected:?}")),
            _ => thread::sleep(Duration::from_millis(5)),
        }
    }
}

/// Runs `consort backup` and returns the seconds that it took.
fn backup(program: &Path, verb: &str, address: SocketAddr, folder: &Path) -> Result<f64, String> {
    let mut command = Command::new(program);
    command.env_remove("CONSORT_PASSWORD").args(["backup", verb, "--addr", &address.to_string()]).arg(folder);
    let started = Instant::now();
    let output = command.output().map_err(|error| format!("{}: {error}", program.display()))?;
    match output.status.success() {
        true => Ok(started.elapsed().as_secs_f64()),
        false => Err(format!("backup {verb}: {}", String::from_utf8_lossy(&output.stderr))),
    }
}

/// Alternates rounds without a backup and rounds with one backup after another.
fn p99_us(system: &System, operation: Operation, program: &Path, folder: &Path) -> Result<[f64; 2], String> {
    let (mut latencies, address) = ([new_histogram()?, new_histogram()?], system.addresses()[0]);
    for round in 0..2 * ROUNDS {
        let is_backing_up = AtomicBool::new(round % 2 == 1);
        let outcome = thread::scope(|scope| {
            let backups = scope.spawn(|| {
                while is_backing_up.load(Ordering::Relaxed) {
                    backup(program, "create", address, folder)?;
                }
                Ok::<_, String>(())
            });
            let outcome = load::run(system.plans(operation, CONNECTIONS), 1, ROUND, KeyOrder::Random, round);
            is_backing_up.store(false, Ordering::Relaxed);
            backups.join().map_err(|_| "a backup thread panicked")??;
            outcome
        })?;
        if let Some(failure) = outcome.failure {
            return Err(format!("{} requests failed, first: {failure}", outcome.failures));
        }
        latencies[round as usize % 2].add(&outcome.latency).map_err(|error| error.to_string())?;
        let _ = fs::remove_dir_all(folder);
    }
    Ok(latencies.map(|latency| latency.value_at_quantile(0.99) as f64 / 1000.0))
}
