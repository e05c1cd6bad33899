//! The faults. Each hits one machine from outside, in the same way for every system.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use clap::ValueEnum;
use rustix::process::Signal;

use super::client::LARGE_VALUE_BYTES;
use super::cluster::{CLIENT_PORT, Cluster, SECOND_PORT};
use super::machines::{DISK_BYTES, Direction, NODES, address, command_on, disk, finish, narrow};
use crate::bench::keys::VALUE_BYTES;

/// In milliseconds; longer than any run.
const FOR_EVER: u64 = u32::MAX as u64;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, serde::Serialize, serde::Deserialize)]
pub enum Fault {
    None,
    Kill,
    Pause,
    Starved,
    Throttled,
    Isolate,
    Link,
    Inbound,
    Flapping,
    Narrow,
    FullDisk,
    HungDisk,
    SlowDisk,
    SlowFollower,
    NarrowFollower,
}

impl Fault {
    pub fn title(self) -> &'static str {
        match self {
            Fault::None => "None",
            Fault::Kill => "`kill -9` of the leader",
            Fault::Pause => "The leader is paused",
            Fault::Starved => "It runs for 20 ms after each pause of 0.8 s",
            Fault::Throttled => "It runs for 5 ms in every 100, under 100 writes/s",
            Fault::Isolate => "It is cut off from its peers",
            Fault::Link => "Its link to one follower is cut",
            Fault::Inbound => "A firewall drops its peers' connections to it",
            Fault::Flapping => "Its links are down for 2 s of every 4",
            Fault::Narrow => "It can send 10 Mbit/s, under 1 MB/s",
            Fault::FullDisk => "Its disk is full",
            Fault::HungDisk => "Its disk hangs",
            Fault::SlowDisk => "Its disk works for 20 ms after each pause of 2 s",
            Fault::SlowFollower => "A follower's disk does so after each 250 ms",
            Fault::NarrowFollower => "A follower can receive 10 Mbit/s, under 1.6 MB/s",
        }
    }

    pub fn is_of_disk(self) -> bool {
        matches!(self, Fault::FullDisk | Fault::HungDisk | Fault::SlowDisk | Fault::SlowFollower)
    }

    pub fn hits_follower(self) -> bool {
        matches!(self, Fault::SlowFollower | Fault::NarrowFollower)
    }

    /// Whether writes may be slow or fail in part, with no gap between them.
    pub fn degrades(self) -> bool {
        self.hits_follower() || matches!(self, Fault::Throttled | Fault::Narrow)
    }

    /// The writes per second of each of the two clients, and the bytes of a value.
    pub fn load(self) -> (u32, usize) {
        match self {
            // A full disk matters only once the space that a server has reserved is used up.
            Fault::FullDisk => (10, LARGE_VALUE_BYTES),
            Fault::Narrow => (31, LARGE_VALUE_BYTES),
            Fault::NarrowFollower => (50, LARGE_VALUE_BYTES),
            Fault::Throttled => (50, VALUE_BYTES),
            _ => (10, VALUE_BYTES),
        }
    }

    /// Keeps the fault in place until `end`, and then undoes it, except for a kill.
    pub fn hold(self, cluster: &Cluster, node: usize, end: Instant) -> Result<(), String> {
        let wait = |milliseconds| {
            thread::sleep(
                end.saturating_duration_since(Instant::now()).min(Duration::from_millis(milliseconds)),
            );
        };
        let (on_ms, off_ms) = match self {
            Fault::Starved => (800, 20),
            Fault::Throttled => (95, 5),
            Fault::SlowFollower => (250, 20),
            Fault::Flapping => (2_000, 2_000),
            Fault::SlowDisk => (2_000, 20),
            // Takes any space that the server frees.
            Fault::FullDisk => (1_000, 0),
            _ => (FOR_EVER, 0),
        };
        let meanwhile = || wait(on_ms);
        let limit = |direction| {
            narrow(node, direction, Some(10))?;
            meanwhile();
            narrow(node, direction, None)
        };
        let [next, last] = [1, 2].map(|step| address((node + step) % NODES));
        let cut = |peers: &str| {
            drop_packets(
                node,
                &format!("ip saddr {peers} drop;"),
                &format!("ip daddr {peers} drop;"),
                meanwhile,
            )
        };
        let peers = format!("{{ {next}, {last} }}");
        while Instant::now() < end {
            match self {
                Fault::None => meanwhile(),
                Fault::Kill => cluster.signal(node, Signal::KILL).map(|()| meanwhile())?,
                Fault::Pause | Fault::Starved | Fault::Throttled => {
                    cluster.signal(node, Signal::STOP)?;
                    meanwhile();
                    cluster.signal(node, Signal::CONT)?;
                }
                Fault::Isolate | Fault::Flapping => cut(&peers)?,
                Fault::Narrow => limit(Direction::Outbound)?,
                Fault::NarrowFollower => limit(Direction::Inbound)?,
                Fault::Link => cut(&next.to_string())?,
                Fault::Inbound => {
                    let rule = format!("ip saddr {peers} tcp dport {{ {CLIENT_PORT}, {SECOND_PORT} }} drop;");
                    drop_packets(node, &rule, "", meanwhile)?;
                }
                Fault::FullDisk => fill(node)
                    .map(|()| meanwhile())
                    .map_err(|error| format!("cannot fill the disk: {error}"))?,
                Fault::HungDisk | Fault::SlowDisk | Fault::SlowFollower => {
                    freeze(node, meanwhile).map_err(|error| format!("fsfreeze: {error}"))?
                }
            }
            wait(off_ms);
        }
        let _ = fs::remove_file(disk(node).join("filler"));
        Ok(())
    }
}

fn drop_packets(node: usize, input: &str, output: &str, meanwhile: impl Fn()) -> Result<(), String> {
    let chain = |hook, rule| format!("chain {hook} {{ type filter hook {hook} priority 0; {rule} }};");
    let table = format!("table ip fault {{ {} {} }}", chain("input", input), chain("output", output));
    finish(command_on(node, "nft").arg(table))?;
    meanwhile();
    finish(command_on(node, "nft").arg("delete table ip fault"))
}

fn fill(node: usize) -> io::Result<()> {
    let path = disk(node).join("filler");
    // This fails, but ext4 keeps the blocks that it found.
    Command::new("fallocate").args(["-l", &DISK_BYTES.to_string()]).arg(&path).output()?;
    match io::copy(&mut io::repeat(0).take(DISK_BYTES), &mut File::options().append(true).open(path)?) {
        Err(error) if error.kind() == io::ErrorKind::StorageFull => Ok(()),
        Err(error) => Err(error),
        Ok(_) => Err(io::Error::other("it is larger than expected")),
    }
}

/// A process that waits for a frozen file system cannot be killed. A shell outside this process group
/// therefore thaws it when its input closes, however this process ends.
fn freeze(node: usize, meanwhile: impl Fn()) -> io::Result<()> {
    let mut shell = Command::new("sh");
    shell.args(["-c", r#"fsfreeze -f "$0" || exit; read line; fsfreeze -u "$0""#]).arg(disk(node));
    let mut shell = shell.stdin(Stdio::piped()).process_group(0).spawn()?;
    meanwhile();
    let status = shell.wait()?;
    if status.success() { Ok(()) } else { Err(io::Error::other(status.to_string())) }
}
