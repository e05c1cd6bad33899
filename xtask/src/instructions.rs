//! `cargo xtask instructions`: how much work the shards of three nodes have with a write.
//!
//! Times say little on a noisy machine, but the number of instructions is the same in every run. The shards of three nodes are driven in one thread, in rounds:
//! what one round sends and writes arrives in the next. Valgrind counts what that takes, messages encoded and decoded included; connections, the log and the
//! network are left out. With `--cache` it says how often that misses a first-level cache of 32 KiB, too: code that has just been woken up runs as fast as it is
//! small.

use std::env;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use consort_core::{NodeId, Now, PartitionId, Time};
use consort_replication::contract::{Input, Output, wire};
use consort_replication::model::request::{Call, Request, RequestId};
use consort_replication::shard::Options;
use consort_replication::{Placement, Shard};

const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
/// Few enough that nearly all writes are over a value, as they are in a table that has been in use.
const KEYS: u64 = 3000;
/// Rounds until all partitions have the leaders that they are to have.
const SETTLING: u32 = 2000;

/// What is counted.
#[derive(Debug, clap::Args)]
pub struct Arguments {
    /// Writes that are under way at once, on all nodes together.
    #[arg(long, value_delimiter = ',', default_values_t = [48, 768])]
    writes: Vec<u64>,
    /// Into how many partitions the keys are cut.
    #[arg(long, value_delimiter = ',', default_values_t = [1, 12])]
    partitions: Vec<u32>,
    /// Counts misses of the caches for code and for data as well, which takes longer.
    #[arg(long)]
    cache: bool,
    /// Does what is counted.
    #[arg(long, hide = true)]
    counted: bool,
}

/// Counts, and prints a table.
///
/// # Errors
/// Valgrind is not installed, or did not say what we expect.
pub fn run(arguments: &Arguments) -> Result<(), String> {
    let events = if arguments.cache { "instructions, misses for code, for data" } else { "instructions" };
    if !arguments.counted {
        println!("of all three nodes together, for each write: {events}");
    }
    for &partitions in &arguments.partitions {
        for &writes in &arguments.writes {
            if arguments.counted {
                let mut cluster = Cluster::new(partitions, writes).settled();
                cluster.write_for(600);
                println!("done {}", cluster.done);
                continue;
            }
            let counts = count(partitions, writes, arguments.cache)?;
            println!("{partitions:>3} partitions, {writes:>4} writes at once: {}", counts.join(", "));
        }
    }
    Ok(())
}

/// Has valgrind run this program, and divides what it counts by the writes that were done.
fn count(partitions: u32, writes: u64, cache: bool) -> Result<Vec<String>, String> {
    let program = env::current_exe().map_err(|error| format!("the path of this program: {error}"))?;
    let mut valgrind = Command::new("valgrind");
    valgrind.args(["--tool=callgrind", "--callgrind-out-file=/dev/null", "--toggle-collect=*write_for*"]);
    if cache {
        valgrind.args(["--cache-sim=yes", "--I1=32768,8,64", "--D1=32768,8,64", "--LL=1048576,16,64"]);
    }
    valgrind.arg(program).args(["instructions", "--counted"]);
    valgrind.args([format!("--partitions={partitions}"), format!("--writes={writes}")]);
    let output = valgrind.output().map_err(|error| format!("valgrind (apt install valgrind): {error}"))?;
    let said =
        String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr);
    let number = |before: &str| {
        let line = said.lines().find_map(|line| line.split_once(before))?.1;
        let digits: String =
            line.trim_start().chars().take_while(|c| c.is_ascii_digit() || *c == ',').collect();
        digits.replace(',', "").parse::<u64>().ok()
    };
    let done =
        number("done ").filter(|done| *done > 0).ok_or_else(|| format!("no write was done:\n{said}"))?;
    let names: &[&str] = if cache { &["I   refs:", "I1  misses:", "D1  misses:"] } else { &["I   refs:"] };
    let counts = names.iter().map(|name| Some((number(name)? / done).to_string()));
    counts.collect::<Option<_>>().ok_or_else(|| format!("valgrind did not say what it counted:\n{said}"))
}

/// Three nodes, and clients that each write again as soon as they are answered.
struct Cluster {
    now: Now,
    placement: Arc<Placement>,
    shards: Vec<Shard>,
    /// What arrives at each node with the next round.
    inputs: [Vec<Input>; 3],
    outputs: Vec<Output>,
    frame: BytesMut,
    idle_clients: u64,
    requests: u64,
    done: u64,
}

impl Cluster {
    fn new(partitions: u32, clients: u64) -> Cluster {
        let now = Now { time: Time(1_000_000_000), wall_ms: 1000 };
        let placement = Arc::new(Placement::round_robin(&NODES, partitions, NODES.len()));
        let shard = |node: &NodeId| {
            let options = Options::new(*node, node.0, node.0);
            let held = (0..partitions).map(PartitionId).collect();
            Shard::new(options, placement.clone(), held, Vec::new(), now)
        };
        Cluster {
            now,
            shards: NODES.iter().map(shard).collect(),
            placement,
            inputs: Default::default(),
            outputs: Vec::new(),
            frame: BytesMut::new(),
            idle_clients: clients,
            requests: 0,
            done: 0,
        }
    }

    /// Every partition is led by the node that is to lead it, and has been written to.
    fn settled(mut self) -> Cluster {
        for _ in 0..SETTLING {
            self.round(Duration::from_millis(1));
        }
        self.write_for(200);
        self
    }

    /// So many rounds with clients: what is counted, whoever calls it.
    #[inline(never)]
    fn write_for(&mut self, rounds: u32) {
        for _ in 0..rounds {
            for _ in 0..std::mem::take(&mut self.idle_clients) {
                self.ask();
            }
            self.round(Duration::from_micros(200));
        }
    }

    /// A client asks the leader of a key to write it.
    fn ask(&mut self) {
        self.requests += 1;
        // Any order without a pattern (Knuth's multiplicative hash).
        let key = self.requests.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
        let words = ["SET".into(), format!("key:{:012}", key % KEYS), "x".repeat(64)];
        let arguments: Vec<Bytes> = words.into_iter().map(Bytes::from).collect();
        let partition = self.placement.partition_of(consort_data::slot::key_slot(&arguments[1]));
        let command = consort_data::Command::lookup(&arguments[0]).expect("a command");
        let leader = self.shards[0].leader(partition).expect("all partitions have leaders by now");
        self.inputs[place(leader)].push(Input::Request(Request {
            id: RequestId(self.requests),
            origin: self.requests,
            partition,
            layout: 0,
            keyspaces: 0,
            call: Call::Command { command, arguments, token: None },
            deadline: Time::NEVER,
            ordered: false,
        }));
    }

    /// Each node takes what has arrived, as one batch.
    fn round(&mut self, lasts: Duration) {
        self.now.time = self.now.time + lasts;
        for (index, shard) in self.shards.iter_mut().enumerate() {
            let mut inputs = std::mem::take(&mut self.inputs[index]);
            if shard.wake_at() <= self.now.time {
                inputs.push(Input::Wake);
            }
            if inputs.is_empty() {
                continue;
            }
            for input in inputs {
                shard.step(self.now, input, &mut self.outputs);
            }
            shard.finish(self.now, &mut self.outputs);
            for output in self.outputs.drain(..) {
                match output {
                    Output::Send { to, message } => {
                        self.frame.clear();
                        wire::encode(&message, &mut self.frame);
                        let message = wire::decode(Bytes::copy_from_slice(&self.frame));
                        self.inputs[place(to)].push(Input::Message {
                            from: NODES[index],
                            incarnation: NODES[index].0,
                            message: message.expect("it was encoded just now"),
                        });
                    }
                    Output::Persist(batch) => {
                        self.inputs[index].push(Input::Persisted { number: batch.number });
                    }
                    Output::Reply { .. } => {
                        self.done += 1;
                        self.idle_clients += 1;
                    }
                    _ => {}
                }
            }
        }
    }
}

fn place(node: NodeId) -> usize {
    node.0 as usize - 1
}
