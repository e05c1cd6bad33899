//! The servers' CPU time for each of thirty common commands, and for a BullMQ job, against Valkey.

use std::fs;
use std::io::Write as _;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use bytes::BytesMut;
use consort_resp::{Limits, Value, ValueDecoder};

use super::KEYS;
use super::children::Supervisor;
use super::deployed;
use super::keys::{KEY_BYTES, Key, keys_of};
use super::load::{self, KeyOrder, Plan};
use super::report::markdown_table;
use super::systems::{Keyspace, Peer, Route, System};
use super::wire::resp::Client;
use super::wire::{OpResult, Wire};

const CONNECTIONS: usize = 50;
const PIPELINE: usize = 16;
const JOBS: u32 = 5_000;
const TIMEOUT: Duration = Duration::from_secs(120);
/// A rate limiter.
pub const SCRIPT: &str = "local n = redis.call('INCR', KEYS[1]) if n == 1 then redis.call('EXPIRE', KEYS[1], ARGV[1]) end return n";

/// Each runs once for every key, and finds what those before it have written. `$k` is the key, `$c` a
/// collection that ten keys share, `$n` the key's number in it, `$v` a value and `$s` the script's hash.
const COMMANDS: [(&str, &str); 30] = [
    ("SET", "SET $k $v"),
    ("GET", "GET $k"),
    ("MSET", "MSET $k $v $k:b $v"),
    ("MGET", "MGET $c0 $c1 $c2 $c3 $c4 $c5 $c6 $c7 $c8 $c9"),
    ("EXISTS", "EXISTS $k"),
    ("SET EX", "SET $k $v EX 3600"),
    ("EXPIRE", "EXPIRE $k 7200"),
    ("TTL", "TTL $k"),
    ("DEL", "DEL $k"),
    ("INCR", "INCR $c:counter"),
    ("HSET", "HSET $c:hash $k $v"),
    ("HGET", "HGET $c:hash $k"),
    ("HMGET", "HMGET $c:hash $c0 $c4 $c9"),
    ("HGETALL", "HGETALL $c:hash"),
    ("HINCRBY", "HINCRBY $c:hash count 1"),
    ("HDEL", "HDEL $c:hash $k"),
    ("LPUSH", "LPUSH $c:list $v"),
    ("LRANGE", "LRANGE $c:list 0 -1"),
    ("LLEN", "LLEN $c:list"),
    ("RPOP", "RPOP $c:list"),
    ("SADD", "SADD $c:set $k"),
    ("SISMEMBER", "SISMEMBER $c:set $k"),
    ("SMEMBERS", "SMEMBERS $c:set"),
    ("SREM", "SREM $c:set $k"),
    ("ZADD", "ZADD $c:sorted $n $k"),
    ("ZSCORE", "ZSCORE $c:sorted $k"),
    ("ZRANGE", "ZRANGE $c:sorted 0 -1"),
    ("ZREM", "ZREM $c:sorted $k"),
    ("XADD", "XADD $c:stream * field $v"),
    ("EVALSHA", "EVALSHA $s 1 $c:rate 3600"),
];

/// A system, with the addresses for the loads at its leader and at two followers.
struct Subject {
    system: System,
    addresses: [SocketAddr; 3],
}

/// A load's microseconds of CPU time at each system. Valkey comes first.
type Row = (&'static str, Vec<f64>);

/// Returns a table. Any programs after the first are baselines.
pub fn measure(folder: &Path, programs: &[&Path], rounds: u32) -> Result<String, String> {
    let supervisor = Supervisor::new(folder)?;
    let valkey = System::peer(&supervisor, Peer::RedisReplicas, Route::Leader, KEYS, None)?;
    let mut subjects = vec![Subject { addresses: [valkey.addresses()[0]; 3], system: valkey }];
    for (number, program) in programs.iter().enumerate() {
        let name = if number == 0 { "Consort" } else { &*format!("baseline-{number}").leak() };
        let mut system = System::consort_nodes(
            3,
            &supervisor,
            name,
            program,
            Route::Any,
            KEYS,
            Keyspace::Raft,
            "partitions = 1\nworkers = 3",
        )?;
        let mut followers = system.addresses();
        system.follow_leaders(KEYS)?;
        let leader = system.addresses()[0];
        followers.retain(|address| *address != leader);
        subjects.push(Subject { system, addresses: [leader, followers[0], followers[1]] });
    }
    for Subject { system, .. } in &subjects {
        deployed::add_user(system)?;
        deployed::enable_eviction(system, deployed::AMPLE_MEMORY)?;
    }
    let mut rows = commands(&subjects, rounds)?;
    let mean =
        |index: usize| (rows.iter().map(|row| row.1[index].ln()).sum::<f64>() / rows.len() as f64).exp();
    rows.push(("Geometric mean", (0..subjects.len()).map(mean).collect()));
    match Command::new("npm").arg("--version").output() {
        Ok(_) => rows.extend(jobs(&subjects, &supervisor.folder("jobs")?, rounds)?),
        Err(_) => println!("SKIPPED, since npm is not installed: the job queue"),
    }
    let times =
        subjects[1..].iter().map(|subject| format!("{}, µs", subject.system.name)).collect::<Vec<_>>();
    let head: Vec<_> =
        ["Load", "Ratio", "Valkey, µs"].into_iter().chain(times.iter().map(String::as_str)).collect();
    let cells = |(name, times): Row| {
        let ratio = times[1] / times[0];
        let emphasis = if ratio > 1.0 { "**" } else { "" };
        let first = [name.to_owned(), format!("{emphasis}{ratio:.2}{emphasis}")];
        first.into_iter().chain(times.iter().map(|time| format!("{time:.1}"))).collect()
    };
    Ok(markdown_table(&head, rows.into_iter().map(cells)))
}

fn commands(subjects: &[Subject], rounds: u32) -> Result<Vec<Row>, String> {
    let mut rows: Vec<Row> = COMMANDS.iter().map(|(name, _)| (*name, vec![0.0; subjects.len()])).collect();
    for round in 0..rounds {
        let mut hash = String::new();
        for subject in subjects {
            let mut client = Client::connect(subject.addresses[0])?;
            client.call(&["FLUSHALL", "SYNC"])?;
            if let Value::Bulk(text) = client.call(&["SCRIPT", "LOAD", SCRIPT])? {
                hash = String::from_utf8_lossy(&text).into_owned();
            }
        }
        for (number, (row, (_, text))) in (0..).zip(rows.iter_mut().zip(COMMANDS)) {
            let keys = keys_of(KEYS, number, |_| true);
            take_turns(subjects, (round, rounds * KEYS), row, |subject| {
                let plan = |(keys, &address)| {
                    let wire = Box::new(Template::new(&text.replace("$s", &hash)));
                    Plan { address, tls: None, wire, keys }
                };
                let plans = keys
                    .chunks(keys.len() / CONNECTIONS)
                    .zip(subject.addresses.iter().cycle())
                    .map(plan)
                    .collect();
                let outcome = load::run(plans, PIPELINE, TIMEOUT, KeyOrder::Once, 0)?;
                match outcome.operations == u64::from(KEYS) {
                    true => Ok(()),
                    false => Err(outcome.failure.unwrap_or_else(|| "timed out".into())),
                }
            })?;
        }
    }
    Ok(rows)
}

fn run_in(folder: &Path, program: &str, arguments: &[&str]) -> Result<(), String> {
    let status = Command::new(program).args(arguments).current_dir(folder).status();
    let status = status.map_err(|error| format!("{program}: {error}"))?;
    if status.success() { Ok(()) } else { Err(format!("{program}: {status}")) }
}

pub(super) fn run_jobs(folder: &Path, address: SocketAddr, jobs: u32) -> Result<(), String> {
    run_in(folder, "node", &["job_load.js", &address.port().to_string(), &jobs.to_string()])
}

pub(super) fn install_job_queue(folder: &Path) -> Result<(), String> {
    for file in ["package.json", "package-lock.json", "job_load.js"] {
        fs::copy(super::root().join("clients/node").join(file), folder.join(file))
            .map_err(|error| format!("{file}: {error}"))?;
    }
    run_in(folder, "npm", &["ci", "--silent"])
}

fn jobs(subjects: &[Subject], folder: &Path, rounds: u32) -> Result<Vec<Row>, String> {
    install_job_queue(folder)?;
    subjects.iter().try_for_each(|it| deployed::configure(&it.system, "maxmemory-policy", "noeviction"))?;
    let mut rows = Vec::new();
    for (node, name) in ["BullMQ job, at the leader", "BullMQ job, at a follower"].into_iter().enumerate() {
        let mut row = (name, vec![0.0; subjects.len()]);
        for round in 0..rounds {
            take_turns(subjects, (round, rounds * JOBS), &mut row, |subject| {
                run_jobs(folder, subject.addresses[node], JOBS)
            })?;
        }
        rows.push(row);
    }
    Ok(rows)
}

/// Runs one round of a load at each system. `operations` is the total of all rounds.
fn take_turns(
    subjects: &[Subject],
    (round, operations): (u32, u32),
    (name, times): &mut Row,
    load: impl Fn(&Subject) -> Result<(), String>,
) -> Result<(), String> {
    for index in (0..subjects.len()).map(|turn| (turn + round as usize) % subjects.len()) {
        let subject @ Subject { system, addresses } = &subjects[index];
        let before = system.cpu_time()?;
        load(subject).map_err(|error| format!("{} ({name}): {error}", system.name))?;
        // The replicas' work belongs to this load.
        Client::connect(addresses[0])?.pipeline(&[vec!["INCR", "loads"], vec!["WAIT", "2", "10000"]])?;
        times[index] += (system.cpu_time()? - before).as_secs_f64() * 1e6 / f64::from(operations);
    }
    Ok(())
}

/// Sends one of [`COMMANDS`].
struct Template {
    words: Vec<String>,
    decoder: ValueDecoder,
    is_logged_in: bool,
}

impl Template {
    fn new(text: &str) -> Self {
        Template {
            words: text.split(' ').map(str::to_owned).collect(),
            decoder: ValueDecoder::new(Limits::default()),
            is_logged_in: false,
        }
    }
}

impl Wire for Template {
    fn open(&mut self, out: &mut Vec<u8>) {
        deployed::log_in(out);
    }

    fn request(&mut self, key: &Key, value: &[u8], out: &mut Vec<u8>) -> Result<(), String> {
        let (collection, number) = key.split_at(KEY_BYTES - 1);
        let _ = write!(out, "*{}\r\n", self.words.len());
        for word in &self.words {
            let (first, rest) = match word.as_bytes() {
                [b'$', b'k', rest @ ..] => (&key[..], rest),
                [b'$', b'c', rest @ ..] => (collection, rest),
                [b'$', b'n', rest @ ..] => (number, rest),
                [b'$', b'v', rest @ ..] => (value, rest),
                word => (word, &[][..]),
            };
            let _ = write!(out, "${}\r\n", first.len() + rest.len());
            [first, rest, b"\r\n"].iter().for_each(|part| out.extend_from_slice(part));
        }
        Ok(())
    }

    fn receive(
        &mut self,
        input: &mut BytesMut,
        _out: &mut Vec<u8>,
        results: &mut Vec<OpResult>,
    ) -> Result<(), String> {
        while let Some(reply) = self.decoder.decode(input).map_err(|error| error.to_string())? {
            if !std::mem::replace(&mut self.is_logged_in, true) && reply == Value::OK {
                continue;
            }
            results.push(if has_found_data(&reply) {
                Ok(())
            } else {
                Err(format!("unexpected reply {reply:?}"))
            });
        }
        Ok(())
    }
}

/// A command that finds or changes nothing would be measured as cheap.
fn has_found_data(reply: &Value) -> bool {
    match reply {
        Value::Simple(_) | Value::Bulk(_) | Value::Integer(1..) => true,
        Value::Array(items) => !items.is_empty() && items.iter().all(has_found_data),
        _ => false,
    }
}
