//! Measures what a change feed costs the writers, and how soon a waiting reader has a change.

use std::net::SocketAddr;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use super::children::Supervisor;
use super::load::{self, KeyOrder};
use super::systems::{Keyspace, Peer, Route, System};
use super::wire::resp::Client;
use super::wire::{Operation, etcd};

const KEYS: u32 = 100_000;
const ROUNDS: usize = 3;
const ROUND: Duration = Duration::from_secs(2);
const DELIVERIES: usize = 500;
/// Lets the reader begin to wait.
const PAUSE: Duration = Duration::from_millis(4);
const PLACES: [(&str, &str); 2] = [("the keys' group", "changes"), ("another group", "apart:changes")];

/// Returns a Markdown table.
pub fn measure(folder: &Path, program: &Path) -> Result<String, String> {
    let supervisor = Supervisor::new(folder)?;
    let watched = System::peer(&supervisor, Peer::Etcd, Route::Leader, KEYS, None)?;
    let watch = watch_delay(watched.addresses()[0])?;
    drop(watched);
    let system =
        System::consort_nodes(3, &supervisor, "consort", program, Route::Leader, KEYS, Keyspace::Raft, "")?;
    super::fill(&system, Duration::from_secs(60))?;
    let address = system.addresses()[0];
    let mut client = Client::connect(address)?;
    client.call(&["KEYSPACE", "CREATE", "apart:", "STRATEGY", "raft", "GROUPS", "1"])?;
    let mut table = "| Stream in | `SET` rate, to no feed | With pipeline 16 | Delivery | To an etcd watch |\n|---|---|---|---|---|\n".to_owned();
    for (place, stream) in PLACES {
        let mut feed =
            |more: &[&str]| client.call(&[&["KEYSPACE", "FEED", "bench:", "TO", stream], more].concat());
        feed(&[])?;
        let delay = feed_delay(address, stream)?;
        // A full stream also has to trim.
        rate(&system, 16, 3 * ROUND)?;
        let mut ratios = [Vec::new(), Vec::new()];
        for (index, pipeline) in [(0, 1), (1, 16)].repeat(ROUNDS) {
            feed(&[])?;
            let with = rate(&system, pipeline, ROUND)?;
            feed(&["STOP"])?;
            ratios[index].push(with / rate(&system, pipeline, ROUND)?);
        }
        let [single, pipelined] = ratios.map(median);
        table +=
            &format!("| {place} | {single:.2} | {pipelined:.2} | {delay:.2} ms | {:.2} |\n", delay / watch);
        client.call(&["DEL", stream])?;
    }
    Ok(table)
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

fn rate(system: &System, pipeline: usize, duration: Duration) -> Result<f64, String> {
    let outcome = load::run(system.plans(Operation::Set, 50), pipeline, duration, KeyOrder::Random, 1)?;
    outcome.failure.map_or(Ok(outcome.operations as f64 / outcome.elapsed.as_secs_f64()), Err)
}

/// The median milliseconds from sending a write until a reader on another connection has it.
fn delay(
    mut write: impl FnMut() -> Result<(), String> + Send,
    mut read: impl FnMut() -> Result<(), String>,
) -> Result<f64, String> {
    let mut delays = Vec::new();
    for _ in 0..DELIVERIES {
        let (sent, received) = thread::scope(|scope| {
            let writer = scope.spawn(|| {
                thread::sleep(PAUSE);
                let sent = Instant::now();
                write().map(|()| sent)
            });
            let received = read().map(|()| Instant::now());
            (writer.join(), received)
        });
        delays.push((received? - sent.map_err(|_| "the writer panicked")??).as_secs_f64() * 1e3);
    }
    Ok(median(delays))
}

fn feed_delay(address: SocketAddr, stream: &str) -> Result<f64, String> {
    let (mut writer, mut reader) = (Client::connect(address)?, Client::connect(address)?);
    let read = || reader.call(&["XREAD", "BLOCK", "1000", "STREAMS", stream, "$"]).map(drop);
    delay(|| writer.call(&["SET", "bench:watched", "v"]).map(drop), read)
}

fn watch_delay(address: SocketAddr) -> Result<f64, String> {
    let (mut writer, mut reader) = (etcd::Connection::open(address)?, etcd::Connection::open(address)?);
    // A `WatchRequest` that creates a watch, and a `PutRequest`.
    reader.send("/etcdserverpb.Watch/Watch", b"\x0a\x09\x0a\x07watched")?;
    thread::sleep(Duration::from_millis(500));
    delay(
        || writer.call("/etcdserverpb.KV/Put", b"\x0a\x07watched\x12\x01v").map(drop),
        || reader.wait_for(b"watched"),
    )
}
