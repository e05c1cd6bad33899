//! The part of the page on a full cache: clients read keys of skewed popularity and write the missing ones.

use std::cell::Cell;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use bytes::BytesMut;
use consort_resp::{Limits, Value, ValueDecoder};
use consort_types::Random;

use super::version;
use crate::bench::children::Supervisor;
use crate::bench::deployed::{self, CONNECTIONS};
use crate::bench::keys::{self, Key};
use crate::bench::load::{self, KeyOrder, Outcome};
use crate::bench::report::markdown_table;
use crate::bench::systems::{Keyspace, Peer, Route, System};
use crate::bench::tls::Certificates;
use crate::bench::wire::resp::Client;
use crate::bench::wire::{OpResult, Operation, Wire};

const KEYS: f64 = 1e6;
/// Large enough for several snapshots a minute.
const VALUE_BYTES: usize = 2048;
const MAXMEMORY: &str = "128mb";

pub fn measure(folder: &Path, program: &Path, round: Duration) -> Result<String, String> {
    let valkey_version = version(Path::new("valkey-server"))?;
    let supervisor = Supervisor::new(folder)?;
    let tls = Certificates::create(&supervisor.folder("tls")?)?;
    let settings = format!("partitions = 1\nworkers = 3\n{}", tls.consort_settings());
    let mut consort =
        System::consort_nodes(3, &supervisor, "cache", program, Route::Any, 1, Keyspace::Raft, &settings)?;
    consort.tls = Some(tls.connector.clone());
    let own = row("Consort", consort, "snapshots_taken", round)?;

    let valkey = System::peer(&supervisor, Peer::RedisReplicas, Route::Any, 1, Some(&tls))?;
    deployed::configure(&valkey, "auto-aof-rewrite-percentage", "100")?;
    let peer = row(&format!("Valkey {valkey_version}"), valkey, "aof_rewrites", round)?;

    let head = ["System", "Capacity", "CPU µs", "Hits", "p50; p99; p99.9, ms", "Snapshots"];
    Ok(markdown_table(&head, [own, peer].into_iter()))
}

/// `snapshots` names the system's counter in `INFO`.
fn row(name: &str, system: System, snapshots: &str, round: Duration) -> Result<Vec<String>, String> {
    deployed::add_user(&system)?;
    deployed::enable_eviction(&system, MAXMEMORY)?;
    let mut random = Random::new(1);
    let mut run = |duration, order| run(&system, duration, order, &mut random);
    while total(&system, "evicted_keys")? == 0 {
        run(round, KeyOrder::Random)?;
    }

    let cpu_before = system.cpu_time()?;
    let (full, _) = run(3 * round, KeyOrder::Random)?;
    let cpu_us = (system.cpu_time()? - cpu_before).as_secs_f64() * 1e6 / full.operations as f64;
    let capacity = full.operations as f64 / full.elapsed.as_secs_f64();

    let snapshots_before = total(&system, snapshots)?;
    let (half, misses) = run(12 * round, KeyOrder::Scheduled { per_second: (capacity / 2.0).ceil() as u32 })?;
    let milliseconds = |quantile| format!("{:.1}", half.latency.value_at_quantile(quantile) as f64 / 1e6);
    let cells = vec![
        name.to_owned(),
        format!("{capacity:.0}/s"),
        format!("{cpu_us:.0}"),
        format!("{:.1} %", 100.0 - 100.0 * misses as f64 / half.operations as f64),
        [0.5, 0.99, 0.999].map(milliseconds).join("; "),
        ((total(&system, snapshots)? - snapshots_before) / system.plain_addresses.len() as u64).to_string(),
    ];
    println!("{}", cells.join(", "));
    Ok(cells)
}

/// The sum of an `INFO` field over all nodes.
fn total(system: &System, field: &str) -> Result<u64, String> {
    let number = |line: &str| line.strip_prefix(field)?.strip_prefix(':')?.parse::<u64>().ok();
    let of_node = |&address| {
        let info = Client::connect(address)?.info()?;
        info.lines().find_map(number).ok_or_else(|| format!("{} reports no {field}", system.name))
    };
    system.plain_addresses.iter().map(of_node).sum()
}

/// Also returns the number of misses.
fn run(
    system: &System,
    duration: Duration,
    order: KeyOrder,
    random: &mut Random,
) -> Result<(Outcome, u64), String> {
    let (mut plans, misses) = (system.plans(Operation::Get, CONNECTIONS), Rc::new(Cell::new(0)));
    for plan in &mut plans {
        plan.wire = Box::new(Lookups {
            key: None,
            awaits_login: true,
            misses: misses.clone(),
            random: Random::new(random.draw()),
            decoder: ValueDecoder::new(Limits::default()),
        });
    }
    let outcome =
        load::run(plans, 1, duration, order, 0).map_err(|error| format!("{}: {error}", system.name))?;
    Ok((outcome, misses.get()))
}

/// One operation is a `GET` and, after a miss, its `SET`. Operations cannot be pipelined.
struct Lookups {
    /// The key of the unanswered `GET`.
    key: Option<Key>,
    awaits_login: bool,
    misses: Rc<Cell<u64>>,
    random: Random,
    decoder: ValueDecoder,
}

impl Wire for Lookups {
    fn open(&mut self, out: &mut Vec<u8>) {
        deployed::log_in(out);
    }

    fn request(&mut self, _key: &Key, _value: &[u8], out: &mut Vec<u8>) -> Result<(), String> {
        // A log-uniform rank approximates Zipf's law with exponent 1.
        let rank = KEYS.powf(self.random.draw() as f64 / u64::MAX as f64);
        deployed::encode(&[b"GET", self.key.insert(keys::key(rank as u32))], out);
        Ok(())
    }

    fn receive(
        &mut self,
        input: &mut BytesMut,
        out: &mut Vec<u8>,
        results: &mut Vec<OpResult>,
    ) -> Result<(), String> {
        while let Some(reply) = self.decoder.decode(input).map_err(|error| error.to_string())? {
            if std::mem::take(&mut self.awaits_login) && reply == Value::OK {
                continue;
            }
            match (reply, self.key.take()) {
                (Value::Bulk(value), Some(_)) if value.len() == VALUE_BYTES => results.push(Ok(())),
                (Value::Null, Some(key)) => {
                    self.misses.set(self.misses.get() + 1);
                    let value: [_; VALUE_BYTES / keys::VALUE_BYTES] =
                        std::array::from_fn(|_| keys::value(self.random.draw()));
                    deployed::encode(&[b"SET", &key, value.as_flattened()], out);
                }
                (Value::Simple(_), None) => results.push(Ok(())),
                (other, _) => return Err(format!("unexpected reply {other:?}")),
            }
        }
        Ok(())
    }
}
