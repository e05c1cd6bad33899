//! Measures whole workloads, each on a new cluster of three nodes, and again with one node away.
//!
//! Unlike a single command, they show the work that follows a reply, the memory that stays in use, and how
//! often a pipeline waits for other nodes.

use std::time::Duration;

use consort_cluster::model::policy::StrategyKind;

use super::cluster::{Cluster, PREFIX};
use super::{counter, measure};

const PIPELINES: usize = 2;
/// After each pipeline. Long enough for merged replicas to fold patches and to discard mutations.
const PAUSE: Duration = Duration::from_secs(2);

/// The commands of the repetition with this number, in the notation of `groups.txt`.
type Commands = fn(usize) -> String;

/// The name, the repetitions in each pipeline, and the commands.
const IN_ONE_GROUP: [(&str, usize, Commands); 14] = [
    ("SET and GET", 200, |i| format!("SET @{i} {i:0100} ; GET @{i}")),
    ("INCR and EXPIRE", 100, |i| format!("INCR @{0} ; EXPIRE @{0} 9000", i % 50)),
    ("APPEND", 200, |i| format!("APPEND @{} {i:020}", i % 10)),
    ("HSET", 200, |i| format!("HSET @{} {i} {i:020}", i % 10)),
    ("SADD", 200, |i| format!("SADD @{} {i:020}", i % 10)),
    ("ZADD", 200, |i| format!("ZADD @{} {i} {i:020}", i % 10)),
    ("RPUSH and LPOP", 100, |i| format!("RPUSH @a {i:020} {i} ; LPOP @a")),
    ("XADD", 200, |i| format!("XADD @a * f {i:020}")),
    ("PFADD of 900 elements to new keys", 10, |i| {
        (0..900).fold(format!("PFADD @{i}"), |command, element| command + &format!(" {i}:{element}"))
    }),
    ("PFADD of one element", 200, |i| format!("PFADD @{} {i}", i % 4)),
    ("SETBIT in small bitmaps", 200, |i| format!("SETBIT @{} {} 1", i % 4, i * 37 % 1009)),
    ("SETBIT in a large bitmap", 200, |i| format!("SETBIT @a {} 1", 100_000 - i * 7919 % 100_000)),
    ("SETRANGE in small strings", 200, |i| format!("SETRANGE @{} {} {i:08}", i % 4, i * 37 % 127)),
    ("SETRANGE in a large string", 200, |i| format!("SETRANGE @a {} {i:08}", 20_000 - i * 7919 % 20_000)),
];

/// These run in the default keyspace, with twelve partitions.
const ACROSS_GROUPS: [(&str, usize, Commands); 2] = [
    ("one-key scripts", 100, |i| format!("EVAL return~redis.call('INCR',KEYS[1]) 1 {i} ; EXPIRE {i} 9000")),
    ("one-key scripts with a comment", 100, |i| {
        format!("EVAL return~redis.call('INCR',KEYS[1])~--~counts~one~call 1 {i} ; EXPIRE {i} 9000")
    }),
];

#[derive(Clone, Copy, PartialEq)]
enum Setup {
    Healthy,
    ReplicaAway,
    Partitioned,
    OrderedPipelines,
}

pub struct Workload {
    pub name: String,
    repetitions: usize,
    commands: Commands,
    setup: Setup,
}

pub fn matching(filter: &str) -> Vec<Workload> {
    let setups = [
        (Setup::Healthy, "", &IN_ONE_GROUP[..]),
        (Setup::ReplicaAway, ", a replica away", &IN_ONE_GROUP),
        (Setup::Partitioned, ", twelve partitions", &ACROSS_GROUPS),
        (Setup::OrderedPipelines, ", twelve partitions, ordered", &ACROSS_GROUPS),
    ];
    let all = setups.into_iter().flat_map(|(setup, suffix, rows)| {
        rows.iter().map(move |&(name, repetitions, commands)| Workload {
            name: format!("workload: {name}{suffix}"),
            repetitions,
            commands,
            setup,
        })
    });
    all.filter(|workload| workload.name.contains(filter)).collect()
}

pub fn run(workloads: &[Workload], strategy: StrategyKind) -> Result<(), String> {
    for (index, workload) in workloads.iter().enumerate() {
        // On a new thread, no earlier workload has left an interpreter or buffers.
        let result = std::thread::scope(|scope| scope.spawn(|| workload.measure(index, strategy)).join());
        if let Err(error) = result.expect("a workload does not panic")
            && !measure::is_unsupported(&error)
        {
            return Err(format!("{}: {error}", workload.name));
        }
    }
    Ok(())
}

impl Workload {
    fn pipeline(&self, number: usize) -> String {
        let mut encoded = String::new();
        for repetition in number * self.repetitions..(number + 1) * self.repetitions {
            for command in (self.commands)(repetition).replace('@', PREFIX).split(" ; ") {
                encoded += &format!("*{}\r\n", command.split(' ').count());
                encoded.extend(command.split(' ').map(|word| format!("${}\r\n{word}\r\n", word.len())));
            }
        }
        encoded.replace('~', " ")
    }

    fn measure(&self, index: usize, strategy: StrategyKind) -> Result<(), String> {
        let mut cluster = match self.setup {
            Setup::Healthy | Setup::ReplicaAway => Cluster::new(strategy, 3, 1),
            _ if strategy == StrategyKind::Raft => Cluster::new(strategy, 3, 12),
            _ => return Ok(()),
        };
        if self.setup == Setup::ReplicaAway {
            cluster.stop_last_node();
        }
        let pipelines = Vec::from_iter((0..PIPELINES).map(|number| self.pipeline(number)));
        cluster.logged_bytes = 0;
        counter::print();
        let (rounds, memory_bytes) = consort_testing::retained_by(|| {
            cluster.connect(self.setup == Setup::OrderedPipelines);
            let run = |pipeline: &String| cluster.pipeline(pipeline).inspect(|_| cluster.idle(PAUSE));
            let rounds = pipelines.iter().map(run).sum::<Result<u64, String>>();
            cluster.disconnect();
            rounds
        });
        counter::print();
        println!("workload {index} {} {memory_bytes} {}", cluster.logged_bytes, rounds?);
        Ok(())
    }
}
