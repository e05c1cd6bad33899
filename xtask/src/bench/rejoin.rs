//! What a replica needs to be in sync again after it was cut off while much was written: how long, and how many full copies.
//!
//! A keyspace of `ACK async` takes 20 MB a second through a node that stays, also while the cut heals and for a while after that: a replica that
//! cannot keep up would fall out again, and be sent one copy after the other.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::thread;
use std::time::{Duration, Instant};

use consort_resp::Value;

use super::children::Nursery;
use super::keys::{Random, key};
use super::systems::{FAULTS, Keyspace, Route, System};
use super::wire::resp::{Client, field};

/// 100 MB in all.
const KEYS: u32 = 10_000;
const VALUE_BYTES: usize = 10_000;
/// 20 MB a second.
const BATCH: usize = 100;
const BATCH_EVERY: Duration = Duration::from_millis(50);
/// For how long it is written before the cut.
const BEFORE: Duration = Duration::from_secs(5);
/// For how long all have to stay in sync.
const STAYS: Duration = Duration::from_secs(20);
/// How often it is looked, and how often something is printed during the cut.
const LOOK_EVERY: Duration = Duration::from_millis(100);
const TELL_EVERY: Duration = Duration::from_secs(30);
/// How long it may take before it counts as not coming back.
const PATIENCE: Duration = Duration::from_secs(180);

/// What became of the writes so far.
#[derive(Default)]
struct Writes {
    done: AtomicU64,
    failed: AtomicU64,
}

/// Cuts the last node off for so long, heals, and prints what was seen.
///
/// # Errors
/// A node could not be started, or the replica did not get in sync and stay so.
pub fn measure(folder: &Path, program: &Path, cut_for: Duration) -> Result<(), String> {
    println!("\nOne of three nodes cut off for {cut_for:?}: 20 MB a second to the others, ACK async");
    let nursery = Nursery::new(folder)?;
    let system = System::consort(&nursery, "consort-async", program, Route::Any, 1, Keyspace::Async, FAULTS)?;
    let (first, stop, writes) = (system.addresses()[0], AtomicBool::new(false), Writes::default());
    thread::scope(|scope| {
        let writer = scope.spawn(|| write(first, &stop, &writes));
        let told = cut(&system, cut_for, &writes).and_then(|()| heal(&system, &writes));
        stop.store(true, Relaxed);
        writer.join().map_err(|_| "the writer panicked")??;
        told
    })
}

fn cut(system: &System, cut_for: Duration, writes: &Writes) -> Result<(), String> {
    thread::sleep(BEFORE);
    system.cut_off_last()?;
    let (begun, before) = (Instant::now(), writes.done.load(Relaxed));
    while begun.elapsed() < cut_for {
        thread::sleep(TELL_EVERY.min(cut_for.saturating_sub(begun.elapsed())));
        let megabytes: Vec<u64> = system.resident_bytes()?.iter().map(|bytes| bytes / 1_000_000).collect();
        println!(
            "  {:4.0} s cut off, {:.1} MB a second, {} writes failed so far; MB of memory: {megabytes:?}",
            begun.elapsed().as_secs_f64(),
            megabytes_a_second(writes.done.load(Relaxed) - before, begun),
            writes.failed.load(Relaxed),
        );
    }
    Ok(())
}

fn heal(system: &System, writes: &Writes) -> Result<(), String> {
    let mut clients = system.addresses().into_iter().map(Client::connect).collect::<Result<Vec<_>, _>>()?;
    let last = clients.len() - 1;
    if groups_in_sync(&mut clients)?.is_some() {
        return Err("the node that is cut off still counts as in sync: cut it off for longer".into());
    }
    let copies = copies_installed(&mut clients[last])?;
    let (done, failed) = (writes.done.load(Relaxed), writes.failed.load(Relaxed));
    system.heal_last()?;
    let (healed, mut in_sync_since) = (Instant::now(), None);
    let (groups, since) = loop {
        match groups_in_sync(&mut clients)? {
            Some(groups) => {
                let since = *in_sync_since.get_or_insert_with(Instant::now);
                if since.elapsed() >= STAYS {
                    break (groups, since);
                }
            }
            None if healed.elapsed() > PATIENCE => return Err("the replica does not stay in sync".into()),
            None => in_sync_since = None,
        }
        thread::sleep(LOOK_EVERY);
    };
    println!(
        "  in sync after {:.1} s and for {STAYS:?} since, by {} full copies for {groups} groups; meanwhile {:.1} MB a second, {} writes failed",
        (since - healed).as_secs_f64(),
        copies_installed(&mut clients[last])? - copies,
        megabytes_a_second(writes.done.load(Relaxed) - done, healed),
        writes.failed.load(Relaxed) - failed,
    );
    Ok(())
}

fn megabytes_a_second(writes: u64, since: Instant) -> f64 {
    writes as f64 * VALUE_BYTES as f64 / 1e6 / since.elapsed().as_secs_f64()
}

/// How many groups have a primary; `None`: not all nodes are in sync in each of them.
fn groups_in_sync(clients: &mut [Client]) -> Result<Option<u64>, String> {
    let (nodes, mut groups) = (clients.len() as u64, 0);
    for client in clients {
        let info = client.info()?;
        let number = |name| info.lines().find_map(|row| field(row, name)?.parse::<u64>().ok());
        let (Some(led), Some(in_sync)) = (number("groups_led"), number("in_sync_at_least")) else {
            return Err(format!("INFO does not tell who is in sync: {info}"));
        };
        if led > 0 && in_sync < nodes {
            return Ok(None);
        }
        groups += led;
    }
    Ok(Some(groups))
}

fn copies_installed(client: &mut Client) -> Result<u64, String> {
    let info = client.info()?;
    let count = info.lines().find_map(|row| row.strip_prefix("snapshots_installed:")?.parse().ok());
    count.ok_or_else(|| format!("INFO does not count snapshots: {info}"))
}

/// Writes to one node until it is told to stop.
fn write(address: SocketAddr, stop: &AtomicBool, writes: &Writes) -> Result<(), String> {
    let (mut client, mut random) = (Client::connect(address)?, Random::new(1));
    let (mut indices, mut due) = ((0..KEYS).cycle(), Instant::now());
    while !stop.load(Relaxed) {
        let value: Vec<u8> = (0..VALUE_BYTES / 8).flat_map(|_| random.next().to_le_bytes()).collect();
        let keys: Vec<_> = indices.by_ref().take(BATCH).map(key).collect();
        let batch: Vec<Vec<&[u8]>> = keys.iter().map(|key| vec![&b"SET"[..], key, &value]).collect();
        for reply in client.pipeline(&batch)? {
            if reply == Value::OK { &writes.done } else { &writes.failed }.fetch_add(1, Relaxed);
        }
        // What is behind is made up for, so that the rate holds on the whole.
        due += BATCH_EVERY;
        thread::sleep(due.saturating_duration_since(Instant::now()));
    }
    Ok(())
}
