//! Measures, with a million keys: memory use, the time to serve all keys after every process was killed, and
//! the time to rebuild a node from an empty disk.

use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use consort_resp::Value;

use super::children::Supervisor;
use super::keys::{Key, VALUE_BYTES, key_of_every_slot};
use super::report::{Footprint, Report};
use super::systems::{Keyspace, Peer, Route, System};
use super::wire::resp::{Client, field};

pub const KEYS: u32 = 1_000_000;
pub const TIMEOUT: Duration = Duration::from_secs(300);

/// Measures Consort, and Redis if it is among the peers. Each runs alone.
pub fn measure(
    folder: &Path,
    program: Option<&Path>,
    keyspaces: &[Keyspace],
    peers: &[Peer],
    report: &mut Report,
) -> Result<(), String> {
    println!("\nMemory and restart");
    for &keyspace in program.iter().flat_map(|_| keyspaces) {
        let Some(program) = program else { break };
        let supervisor = Supervisor::new(folder)?;
        let (name, ..) = keyspace.describe();
        let system = System::consort_nodes(3, &supervisor, name, program, Route::Any, KEYS, keyspace, "")?;
        // Rebuild progress is reported only for raft partitions.
        report.footprints.push(footprint(&supervisor, system, keyspace == Keyspace::Raft)?);
    }
    if peers.contains(&Peer::Redis) {
        let supervisor = Supervisor::new(folder)?;
        let system = System::peer(&supervisor, Peer::Redis, Route::Leader, KEYS, None)?;
        report.footprints.push(footprint(&supervisor, system, true)?);
    }
    Ok(())
}

fn footprint(supervisor: &Supervisor, mut system: System, rebuilds: bool) -> Result<Footprint, String> {
    let before = system.resident_bytes()?;
    super::fill(&system, TIMEOUT)?;
    let after = system.resident_bytes()?;
    let probes = key_of_every_slot(KEYS);
    let first = system.addresses().first().copied().ok_or("no address")?;
    check_serving(first, &probes)?;
    let started = Instant::now();
    system.restart(supervisor)?;
    while let Err(error) = check_serving(first, &probes) {
        system.check()?;
        if started.elapsed() > TIMEOUT {
            return Err(format!("{} does not serve after a restart: {error}", system.name));
        }
        std::thread::sleep(Duration::from_millis(5));
    }
    let restart_ms = started.elapsed().as_secs_f64() * 1000.0;
    let rebuild_ms = match rebuilds && system.can_rebuild() {
        true => Some(rebuild(supervisor, &mut system)?.as_secs_f64() * 1000.0),
        false => None,
    };
    let per_key = |(after, before): (&u64, &u64)| (*after as f64 - *before as f64) / f64::from(KEYS);
    let bytes_per_key = after.iter().zip(&before).map(per_key).collect();
    let footprint = Footprint { system: system.name, keys: KEYS, bytes_per_key, restart_ms, rebuild_ms };
    print!("{}", footprint.line());
    Ok(footprint)
}

/// Rebuilds the last node from an empty disk while the others keep running. Returns the time until it is a
/// voter in every partition and holds every key.
pub fn rebuild(supervisor: &Supervisor, system: &mut System) -> Result<Duration, String> {
    // Wait until leadership has settled and the memory used by the restart has been released.
    std::thread::sleep(Duration::from_secs(6));
    let address = system.addresses().last().copied().ok_or("no address")?;
    let started = Instant::now();
    system.rebuild_last(supervisor)?;
    loop {
        let reason = match check_rebuilt(address) {
            Ok(()) => return Ok(started.elapsed()),
            Err(reason) => reason,
        };
        system.check()?;
        if started.elapsed() > TIMEOUT {
            return Err(format!("{} was not rebuilt: {reason}", system.name));
        }
        std::thread::sleep(Duration::from_millis(10));
    }
}

fn check_rebuilt(address: SocketAddr) -> Result<(), String> {
    let info = Client::connect(address)?.info()?;
    let rows: Vec<&str> = info.lines().filter(|line| line.contains(":role=")).collect();
    let votes = rows.iter().filter(|row| matches!(field(row, "role"), Some("leader" | "follower")));
    let keys: u64 = rows.iter().filter_map(|row| field(row, "keys")?.parse::<u64>().ok()).sum();
    let votes = votes.count();
    match votes == rows.len() && votes > 0 && keys == u64::from(KEYS) {
        true => Ok(()),
        false => Err(format!("voter in {votes} of {} partitions, {keys} keys", rows.len())),
    }
}

pub fn check_serving(address: SocketAddr, probes: &[Key]) -> Result<(), String> {
    let mut client = Client::connect(address)?;
    for keys in probes.chunks(512) {
        let commands: Vec<Vec<&[u8]>> = keys.iter().map(|key| vec![&b"GET"[..], &key[..]]).collect();
        for (reply, key) in client.pipeline(&commands)?.iter().zip(keys) {
            match reply {
                Value::Bulk(value) if value.len() == VALUE_BYTES => {}
                other => return Err(format!("{}: {other:?}", String::from_utf8_lossy(key))),
            }
        }
    }
    Ok(())
}
