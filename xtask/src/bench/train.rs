//! What a build that counts is to count ([`crate::pgo`]): all that servers mostly do.
//!
//! What is never run is taken for what never matters, and made small instead of fast. So there is a cluster for each strategy, its nodes forward and
//! answer themselves, requests come alone and in pipelines, commands are of all types, and all of it is read back from disk once.

use std::path::Path;
use std::time::Duration;

use super::children::Nursery;
use super::load::{self, Order};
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
const EACH: Duration = Duration::from_secs(3);
/// How often each of [`COMMANDS`] is sent.
const TIMES: u32 = 2_000;

/// `#` is a number that changes.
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

/// Puts clusters of the binary at `program` under load, one after the other, and ends them in good order: only then are their counts written.
///
/// # Errors
/// A node could not be started, broke, or did not end.
pub fn train(program: &Path, folder: &Path) -> Result<(), String> {
    let nursery = Nursery::new(folder)?;
    for keyspace in KEYSPACES {
        let (name, promise, _) = keyspace.described();
        println!("{name:20} {promise}");
        let mut system = System::consort(&nursery, name, program, Route::Any, KEYS, keyspace, "")?;
        super::fill(&system, Duration::from_secs(120))?;
        for operation in [Operation::Set, Operation::Get] {
            for pipeline in [1, 16] {
                load::run(system.plans(operation, CONNECTIONS), pipeline, EACH, Order::Random, 0)?;
                system.check()?;
            }
        }
        let mut client = Client::connect(system.addresses()[0])?;
        for batch in 0..TIMES / 100 {
            let numbers = batch * 100..(batch + 1) * 100;
            let of = |number: u32| {
                COMMANDS.iter().map(move |command| {
                    command.replace('#', &number.to_string()).split(' ').map(str::to_owned).collect()
                })
            };
            client.pipeline(&numbers.flat_map(of).collect::<Vec<Vec<String>>>())?;
        }
        system.stop()?;
        system.restart(&nursery)?;
        std::thread::sleep(EACH);
        system.stop()?;
    }
    Ok(())
}
