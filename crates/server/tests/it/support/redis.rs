//! A real Redis beside the cluster, and a comparable dump of either one's data. Without `redis-server` on the
//! PATH a test prints a notice and passes, unless `CONSORT_REQUIRE_CLIENTS` is set.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::process::{Command, Stdio};
use std::time::Duration;

use consort_resp::Value;
use consort_testing::{Process, free_ports};

use super::{Client, eventually};

pub struct Redis {
    process: Process,
    pub port: u16,
}

impl Redis {
    /// Returns `None` if Redis is not installed and the test should be skipped.
    pub fn start(arguments: &[&str]) -> Option<Redis> {
        Redis::start_program(&["redis-server"], arguments)
    }

    /// Starts every Redis and Valkey on the PATH.
    pub fn start_all() -> Vec<Redis> {
        let path = std::env::var_os("PATH").unwrap_or_default();
        let programs = std::env::split_paths(&path)
            .flat_map(|folder| ["redis-server", "valkey-server"].map(|name| folder.join(name)));
        let mut targets = std::collections::BTreeSet::new();
        let distinct = programs.filter(|path| path.canonicalize().is_ok_and(|target| targets.insert(target)));
        let all: Vec<_> =
            distinct.filter_map(|program| Redis::start_program(&[program.to_str()?], &[])).collect();
        if all.is_empty() { Redis::start(&[]).into_iter().collect() } else { all }
    }

    /// `program` may be followed by the arguments that have to come first.
    pub fn start_program(program: &[&str], arguments: &[&str]) -> Option<Redis> {
        // Another test may have taken the port meanwhile; Redis then exits and the next port is tried.
        let redis = (0..20).find_map(|_| {
            let port = free_ports(1)[0];
            let spawned = Command::new(program[0])
                .args(&program[1..])
                .args([
                    "--port",
                    &port.to_string(),
                    "--bind",
                    "127.0.0.1",
                    "--save",
                    "",
                    "--appendonly",
                    "no",
                ])
                .args(["--repl-diskless-sync-delay", "0", "--dir"])
                .arg(std::env::temp_dir())
                .args(["--dbfilename", &format!("consort-test-{port}.rdb")])
                .args(arguments)
                .stdout(Stdio::null())
                .spawn();
            let mut redis = match spawned {
                Ok(child) => Redis { process: Process(child), port },
                Err(error) if error.kind() == ErrorKind::NotFound => return Some(None),
                Err(error) => panic!("redis-server does not start: {error}"),
            };
            let is_up = eventually("redis-server to listen or exit", || match redis.process.try_wait() {
                Ok(None) => Client::connect(port).ok().map(|_| true),
                _ => Some(false),
            });
            std::thread::sleep(Duration::from_millis(100));
            let is_running = is_up && matches!(redis.process.try_wait(), Ok(None));
            is_running.then_some(Some(redis))
        });
        let redis = redis.expect("a port for redis-server");
        if redis.is_none() {
            let is_required = std::env::var("CONSORT_REQUIRE_CLIENTS").is_ok();
            assert!(!is_required, "there is no redis-server on the PATH");
            println!("skipped: there is no redis-server on the PATH");
        }
        redis
    }

    pub fn signal(&self, name: &str) {
        self.process.signal(&format!("-{name}"));
    }

    pub fn client(&self) -> Client {
        Client::connect(self.port).expect("redis-server accepts connections")
    }
}

/// The servers on the PATH that have field expiry: Redis from version 8 and Valkey from version 9.
pub fn newer_programs() -> Vec<String> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let mut by_version = BTreeMap::new();
    for folder in std::env::split_paths(&path) {
        for (name, oldest) in [("redis-server", 8), ("valkey-server", 9)] {
            let Ok(output) = Command::new(folder.join(name)).arg("--version").output() else { continue };
            let version = String::from_utf8_lossy(&output.stdout).into_owned();
            let major = version.split_once("v=").and_then(|(_, rest)| rest.split('.').next()?.parse().ok());
            if major >= Some(oldest) {
                by_version.insert(version, folder.join(name).display().to_string());
            }
        }
    }
    if by_version.is_empty() {
        println!("skipped: there is no Redis 8 or Valkey 9 on the PATH");
    }
    by_version.into_values().collect()
}

impl Drop for Redis {
    fn drop(&mut self) {
        self.process.kill();
        let file = format!("consort-test-{}.rdb", self.port);
        let _ = std::fs::remove_file(std::env::temp_dir().join(file));
    }
}

/// The value of each key with the prefix, and whether it expires. An error reply takes the place of the
/// value.
pub fn content(client: &mut Client, prefix: &str) -> BTreeMap<Vec<u8>, (Value, bool)> {
    let keys = match client.call(&format!("KEYS {prefix}*")) {
        Value::Array(keys) => keys,
        error => return BTreeMap::from([(Vec::new(), (error, false))]),
    };
    let entry = |key: Value| {
        let Value::Bulk(key) = key else { panic!("a key") };
        let kind = client.call_args(&[b"TYPE", &key]);
        let is = |name: &str| kind == Value::Simple(name.to_owned().into());
        let value = match () {
            () if is("list") => client.call_args(&[b"LRANGE", &key, b"0", b"-1"]),
            () if is("zset") => scores(client.call_args(&[b"ZRANGE", &key, b"0", b"-1", b"WITHSCORES"])),
            () if is("set") => sorted(client.call_args(&[b"SMEMBERS", &key]), 1),
            () if is("hash") => sorted(client.call_args(&[b"HGETALL", &key]), 2),
            () if is("stream") => Value::Array(vec![
                client.call_args(&[b"XRANGE", &key, b"-", b"+"]),
                client.call_args(&[b"XPENDING", &key, b"g"]),
            ]),
            () => client.call_args(&[b"GET", &key]),
        };
        let expires = client.call_args(&[b"PTTL", &key]) != Value::Integer(-1);
        (key.to_vec(), (value, expires))
    };
    keys.into_iter().map(entry).collect()
}

fn sorted(reply: Value, step: usize) -> Value {
    let Value::Array(elements) = reply else { return reply };
    let mut parts: Vec<Vec<Value>> = elements.chunks(step).map(<[Value]>::to_vec).collect();
    parts.sort_by_key(|part| format!("{part:?}"));
    Value::Array(parts.concat())
}

/// Parses scores, which Redis versions format differently.
fn scores(reply: Value) -> Value {
    let Value::Array(elements) = reply else { return reply };
    let number = |value: Value| match value {
        Value::Bulk(text) => Value::Double(
            std::str::from_utf8(&text).ok().and_then(|text| text.parse().ok()).expect("a score"),
        ),
        other => panic!("{other:?} is not a score"),
    };
    let each = elements.into_iter().enumerate();
    Value::Array(each.map(|(index, value)| if index % 2 == 1 { number(value) } else { value }).collect())
}
