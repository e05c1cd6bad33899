//! The training workload for profile-guided optimisation ([`crate::pgo`]).
//!
//! Code that never runs is optimised for size instead of speed. The workload therefore covers every strategy,
//! forwarded and local requests, single and pipelined commands, all data types, and one recovery from disk.

use std::path::Path;
use std::time::Duration;

use super::children::Supervisor;
use super::load::{self, KeyOrder};
use super::systems::{Keyspace, Route, System};
use super::wire::Operation;
use super::wire::resp::Client;

const KEYSPACES: [Keyspace; 6] = [
    Keyspace::Raft,
    Keyspace::Sync,
    Keyspace::Async,
    Keyspace::Relaxed,
    Keyspace::Multi,
    Keyspace::Leaderless,
];
const KEYS: u32 = 100_000;
const CONNECTIONS: usize = 50;
const LOAD_DURATION: Duration = Duration::from_secs(3);
const REPETITIONS: u32 = 2_000;

/// `#` is replaced by a counter.
const COMMANDS: &[&str] = &[
    "INCR train:n#",
    "APPEND train:s# more",
    "SET train:e# value EX 1000",
    "TTL train:e#",
    "EXISTS train:e#",
    "HSET train:h# one 1 two #",
    "HGET train:h# one",
    "HGETALL train:h#",
    "SADD train:m# # member",
    "SISMEMBER train:m# member",
    "LPUSH train:l# a b #",
    "LRANGE train:l# 0 -1",
    "RPOP train:l#",
    "ZADD train:z# # member 5 other",
    "ZRANGE train:z# 0 -1 WITHSCORES",
    "MSET train:a# 1 train:b# 2 train:c# 3",
    "MGET train:a# train:b# train:c#",
    "DEL train:n#",
];

/// Nodes are stopped gracefully, because they write their profiles only on a clean exit.
pub fn train(program: &Path, folder: &Path) -> Result<(), String> {
    let supervisor = Supervisor::new(folder)?;
    for keyspace in KEYSPACES {
        let (name, guarantee, _) = keyspace.describe();
        println!("{name:20} {guarantee}");
        let mut system = System::consort(&supervisor, name, program, Route::Any, KEYS, keyspace, "")?;
        super::fill(&system, Duration::from_secs(120))?;
        for operation in [Operation::Set, Operation::Get] {
            for pipeline in [1, 16] {
                load::run(
                    system.plans(operation, CONNECTIONS),
                    pipeline,
                    LOAD_DURATION,
                    KeyOrder::Random,
                    0,
                )?;
                system.check()?;
            }
        }
        let mut client = Client::connect(system.addresses()[0])?;
        for batch in 0..REPETITIONS / 100 {
            let numbers = batch * 100..(batch + 1) * 100;
            let commands_for = |number: u32| {
                COMMANDS.iter().map(move |command| {
                    command.replace('#', &number.to_string()).split(' ').map(str::to_owned).collect()
                })
            };
            client.pipeline(&numbers.flat_map(commands_for).collect::<Vec<Vec<String>>>())?;
        }
        system.stop()?;
        system.restart(&supervisor)?;
        std::thread::sleep(LOAD_DURATION);
        system.stop()?;
    }
    Ok(())
}
