//! Runs `consort backup`, and fills a cluster with keys of all four strategies.

use std::fs;
use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::thread;
use std::time::Duration;

use consort_testing::Daemon;
use redis::FromRedisValue;

use crate::clients::cluster::Cluster;
use crate::clients::tools;
pub use crate::releases::cluster::eventually;

/// The prefixes of a `raft`, a `primary-replica`, a `multi-primary` and a `leaderless` keyspace.
pub const PREFIXES: [&str; 4] = ["r:", "p:", "m:", "l:"];

/// The environment of `consort backup`. Nothing is inherited, so no test reaches a real bucket or a proxy.
#[derive(Default)]
pub struct Tool(pub Vec<(&'static str, String)>);

impl Tool {
    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = crate::command();
        command.env_clear().envs(self.0.iter().cloned()).arg("backup").args(arguments);
        command
    }

    /// Returns both outputs.
    pub fn run(&self, arguments: &[&str]) -> Result<String, String> {
        let output = self.command(arguments).output().unwrap();
        match output.status.code() {
            Some(0) => Ok(tools::text(&output)),
            Some(1) => Err(tools::text(&output)),
            _ => panic!("{arguments:?}: {}\n{}", output.status, tools::text(&output)),
        }
    }

    pub fn spawn(&self, cluster: &Cluster, arguments: &[&str]) -> Running {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let log = cluster.folder().join(format!("backup-{}.log", COUNT.fetch_add(1, Ordering::Relaxed)));
        Running(Daemon::spawn(&mut self.command(arguments), log))
    }

    pub fn list(&self, location: &str) -> serde_json::Value {
        serde_json::from_str(&self.run(&["list", location, "--json"]).unwrap()).unwrap()
    }

    pub fn states(&self, location: &str) -> Vec<String> {
        let backups = self.list(location)["backups"].as_array().unwrap().clone();
        backups.iter().map(|backup| backup["state"].as_str().unwrap().to_owned()).collect()
    }

    /// The number of keys at the latest restore point up to `time`, and that point.
    pub fn keys_at(&self, location: &str, time: &str) -> Result<(usize, String), String> {
        let printed = self.run(&["verify", location, "--to", time])?;
        let found = printed.split_once("is intact: ").and_then(|(_, rest)| rest.split_once(" keys at "));
        let (keys, time) = found.unwrap_or_else(|| panic!("{printed}"));
        Ok((keys.parse().unwrap(), time.lines().next().unwrap().to_owned()))
    }

    /// Waits for a restore point with this many keys, and returns its time.
    pub fn wait_for_keys(&self, location: &str, expected: usize) -> String {
        eventually("a restore point", || match self.keys_at(location, "now")? {
            (keys, time) if keys == expected => Ok(time),
            (keys, _) => Err(format!("{keys} keys, not {expected}")),
        })
    }
}

/// A background `consort backup`, killed when dropped.
pub struct Running(Daemon);

impl Running {
    pub fn output(&self) -> String {
        self.0.log()
    }

    pub fn wait_for(&self, text: &str) {
        eventually(text, || if self.output().contains(text) { Ok(()) } else { Err(self.output()) });
    }

    pub fn wait(&mut self) -> ExitStatus {
        eventually("the exit", || self.0.exit_status().ok_or_else(|| self.output()))
    }

    /// Waits for the exit, and returns the highest resident size in bytes.
    #[cfg(target_os = "linux")]
    pub fn wait_for_peak_memory(&self) -> u64 {
        // A process that has ended lacks the field.
        let read = || {
            thread::sleep(Duration::from_millis(10));
            let status = fs::read_to_string(format!("/proc/{}/status", self.0.pid())).ok()?;
            status.split_once("VmHWM:")?.1.split_whitespace().next()?.parse::<u64>().ok()
        };
        std::iter::from_fn(read).last().unwrap_or(0) << 10
    }

    pub fn signal(&self, name: &str) {
        self.0.signal(name);
    }

    pub fn interrupt(&self) {
        self.signal("-TERM");
    }

    pub fn terminate(&mut self) {
        self.interrupt();
        assert!(self.wait().success(), "{}", self.output());
    }
}

pub fn address(cluster: &Cluster, node: usize) -> String {
    cluster.nodes()[node].client.to_string()
}

pub fn path(cluster: &Cluster, name: &str) -> String {
    cluster.folder().join(name).to_str().unwrap().to_owned()
}

/// The entries of a folder, by name.
pub fn files(folder: impl AsRef<Path>) -> Vec<PathBuf> {
    let mut files: Vec<PathBuf> =
        fs::read_dir(folder).into_iter().flatten().map(|entry| entry.unwrap().path()).collect();
    files.sort();
    files
}

/// Sends a command, given as words, on a new connection.
pub fn try_call<T: FromRedisValue>(cluster: &Cluster, node: usize, line: &str) -> Result<T, String> {
    let mut command = redis::Cmd::new();
    line.split(' ').for_each(|word| _ = command.arg(word));
    let client = redis::Client::open(format!("redis://{}", address(cluster, node))).unwrap();
    client
        .get_connection()
        .and_then(|mut connection| command.query(&mut connection))
        .map_err(|error| error.to_string())
}

/// Retries, so the command must be idempotent.
pub fn call<T: FromRedisValue>(cluster: &Cluster, node: usize, line: &str) -> T {
    eventually(&line[..line.len().min(60)], || try_call(cluster, node, line))
}

pub fn info(cluster: &Cluster, node: usize, field: &str) -> String {
    let text: String = call(cluster, node, "INFO");
    text.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':')).unwrap().to_owned()
}

pub fn wait_for_info(cluster: &Cluster, node: usize, field: &str, expected: &str) {
    eventually(field, || {
        Some(info(cluster, node, field)).filter(|value| value != expected).map_or(Ok(()), Err)
    });
}

pub fn create_keyspaces(cluster: &Cluster) {
    for (prefix, strategy) in
        PREFIXES.iter().zip(["raft", "primary-replica ACK sync", "multi-primary", "leaderless"])
    {
        call::<()>(cluster, 0, &format!("KEYSPACE CREATE {prefix} STRATEGY {strategy}"));
    }
}

/// Writes one key in each keyspace.
pub fn write_keys(cluster: &Cluster, node: usize, name: &str) {
    PREFIXES.iter().for_each(|prefix| call(cluster, node, &format!("SET {prefix}{name} {name}")));
}

/// Writes `LARGE_KEYS` keys that together fill several objects.
pub fn write_large_keys(cluster: &Cluster) {
    let value = "x".repeat(256 << 10);
    (0..LARGE_KEYS).for_each(|number| call(cluster, 0, &format!("SET large{number} {value}")));
}

pub const LARGE_KEYS: usize = 64;

/// Relays one connection to a node, and holds back the replies after half of the large keys until it is
/// resumed. A fault can then hit the middle of a backup on a machine of any speed.
pub struct Relay {
    pub address: String,
    is_paused: Arc<AtomicBool>,
}

impl Relay {
    pub fn to(node: SocketAddr) -> Relay {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let relay = Relay { address: listener.local_addr().unwrap().to_string(), is_paused: Arc::default() };
        let is_paused = relay.is_paused.clone();
        thread::spawn(move || {
            for client in listener.incoming() {
                let (Ok(client), Ok(server), is_paused) =
                    (client, TcpStream::connect(node), is_paused.clone())
                else {
                    return;
                };
                let (mut requests, mut to_server) =
                    (client.try_clone().unwrap(), server.try_clone().unwrap());
                thread::spawn(move || {
                    let _ = std::io::copy(&mut requests, &mut to_server);
                    let _ = to_server.shutdown(Shutdown::Both);
                });
                thread::spawn(move || relay_replies(server, client, &is_paused));
            }
        });
        relay
    }

    pub fn wait_until_paused(&self) {
        eventually("half of a backup", || {
            self.is_paused.load(Ordering::SeqCst).then_some(()).ok_or(String::new())
        });
    }

    pub fn resume(&self) {
        self.is_paused.store(false, Ordering::SeqCst);
    }
}

fn relay_replies(mut server: TcpStream, mut client: TcpStream, is_paused: &Arc<AtomicBool>) {
    static HALF_BYTES: u64 = LARGE_KEYS as u64 * (128 << 10);
    if std::io::copy(&mut (&mut server).take(HALF_BYTES), &mut client).is_ok_and(|bytes| bytes == HALF_BYTES)
    {
        is_paused.store(true, Ordering::SeqCst);
        while is_paused.load(Ordering::SeqCst) {
            thread::sleep(Duration::from_millis(10));
        }
        let _ = std::io::copy(&mut server, &mut client);
    }
    let _ = client.flush().and_then(|()| client.shutdown(Shutdown::Both));
}
