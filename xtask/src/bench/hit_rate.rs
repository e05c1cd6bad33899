//! Compares the hit rates of Consort's and Redis' eviction policies at an equal number of resident keys.
//!
//! A client reads keys with Zipf popularity and writes each one that is missing. The first half of the trace
//! warms the cache. Redis runs first, and Consort's limit is then set to the number of keys that Redis held.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use consort_data::table::KEY_OVERHEAD_BYTES;
use consort_resp::Value;
use consort_types::Random;

use super::children::{Supervisor, free_ports, wait_until};
use super::systems::{Keyspace, Route, System};
use super::wire::resp::Client;

const KEYS: usize = 100_000;
const EXPONENT: f64 = 0.99;
const VALUE: [u8; 100] = [b'v'; 100];
const PIPELINE: usize = 100;
/// Room for about a tenth of the keys in Redis.
const REDIS_DATA_BYTES: u64 = 2_000_000;
/// Redis measures recency in seconds, so it needs a trace that lasts long enough to tell keys apart.
const REDIS_REQUESTS_PER_SECOND: f64 = 10_000.0;

struct Outcome {
    hit_percent: f64,
    /// The mean over the measured half.
    resident_keys: u64,
}

pub fn measure(folder: &Path, program: &Path, requests: u32) -> Result<(), String> {
    let trace = zipf_trace(requests);
    println!("\nHit rate: {requests} requests over {KEYS} keys, Zipf exponent {EXPONENT}");
    for policy in ["allkeys-lru", "allkeys-lfu"] {
        let redis = redis(folder, policy, &trace)?;
        let consort = consort(folder, program, policy, redis.resident_keys, &trace)?;
        for (name, Outcome { hit_percent, resident_keys }) in [("redis", redis), ("consort", consort)] {
            println!("{policy:12} {name:8} {hit_percent:5.1} % hits  {resident_keys:6} resident keys");
        }
    }
    Ok(())
}

fn key(rank: usize) -> Vec<u8> {
    format!("cache:{rank:06}").into_bytes()
}

fn zipf_trace(requests: u32) -> Vec<usize> {
    let mut total = 0.0;
    let cumulative: Vec<f64> = (1..=KEYS)
        .map(|rank| {
            total += (rank as f64).powf(-EXPONENT);
            total
        })
        .collect();
    let mut random = Random::new(1);
    let draw = |_| {
        let point = random.draw() as f64 / u64::MAX as f64 * total;
        cumulative.partition_point(|sum| *sum < point)
    };
    (0..requests).map(draw).collect()
}

fn redis(folder: &Path, policy: &str, trace: &[usize]) -> Result<Outcome, String> {
    let supervisor = Supervisor::new(folder)?;
    let address = SocketAddr::from(([127, 0, 0, 1], free_ports(1)?[0]));
    let mut command = Command::new("redis-server");
    command.args(["--port", &address.port().to_string(), "--bind", "127.0.0.1", "--save", ""]);
    command.args(["--maxmemory-policy", policy]).arg("--dir").arg(supervisor.folder("redis")?);
    let mut servers = vec![supervisor.start("redis", &mut command)?];
    let info = wait_until("redis", &mut servers, || Client::connect(address)?.info())?;
    let empty = info.lines().find_map(|line| line.strip_prefix("used_memory:")?.trim().parse::<u64>().ok());
    let limit = empty.ok_or("redis reports no used_memory")? + REDIS_DATA_BYTES;
    Client::connect(address)?.call(&["CONFIG", "SET", "maxmemory", &limit.to_string()])?;
    replay(&[address], trace, REDIS_REQUESTS_PER_SECOND)
}

fn consort(
    folder: &Path,
    program: &Path,
    policy: &str,
    keys: u64,
    trace: &[usize],
) -> Result<Outcome, String> {
    let supervisor = Supervisor::new(folder)?;
    let system = System::consort(&supervisor, "consort", program, Route::Any, 1000, Keyspace::Raft, "")?;
    let limit = (keys * ((key(0).len() + VALUE.len()) as u64 + KEY_OVERHEAD_BYTES)).to_string();
    let addresses = system.addresses();
    let create = ["KEYSPACE", "CREATE", "cache:", "STRATEGY", "raft", "MAXMEMORY", &limit, "EVICT", policy];
    Client::connect(*addresses.first().ok_or("no address")?)?.call(&create)?;
    replay(&addresses, trace, f64::INFINITY)
}

/// Sends the trace through all `addresses` in turn, at no more than `rate` requests per second.
fn replay(addresses: &[SocketAddr], trace: &[usize], rate: f64) -> Result<Outcome, String> {
    let mut clients =
        addresses.iter().map(|address| Client::connect(*address)).collect::<Result<Vec<_>, _>>()?;
    let (started, batches) = (Instant::now(), trace.len().div_ceil(PIPELINE));
    let (mut hits, mut reads, mut sizes) = (0, 0, Vec::new());
    for (number, ranks) in trace.chunks(PIPELINE).enumerate() {
        let due = Duration::from_secs_f64((number * PIPELINE) as f64 / rate);
        std::thread::sleep(due.saturating_sub(started.elapsed()));
        let client = &mut clients[number % addresses.len()];
        let gets: Vec<_> = ranks.iter().map(|rank| vec![b"GET".to_vec(), key(*rank)]).collect();
        let replies = client.pipeline(&gets)?;
        let missed = ranks.iter().zip(&replies).filter(|(_, reply)| **reply == Value::Null);
        let sets: Vec<_> =
            missed.map(|(rank, _)| vec![b"SET".to_vec(), key(*rank), VALUE.to_vec()]).collect();
        if let Some(error) = replies.iter().chain(&client.pipeline(&sets)?).find(|reply| reply.is_error()) {
            return Err(format!("the trace got {error:?}"));
        }
        if number >= batches / 2 {
            (hits, reads) = (hits + ranks.len() - sets.len(), reads + ranks.len());
            if number % 50 == 0
                && let Value::Integer(size) = client.call(&["DBSIZE"])?
            {
                sizes.push(size as u64);
            }
        }
    }
    let resident_keys = sizes.iter().sum::<u64>() / sizes.len().max(1) as u64;
    Ok(Outcome { hit_percent: 100.0 * hits as f64 / reads as f64, resident_keys })
}
