//! What ordinary programs do across groups: one key for all clients, pops from several queues, long chains of
//! dependent calls, large renames, and pipelined scripts that compute their keys. Without faults none fails.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;

use consort_resp::Value;

use super::io::{Io, Socket};
use super::transactions::check_error;
use super::{Checked, number_in, run_all};
use crate::clock::MILLISECOND;
use crate::oracle::Violation;
use crate::task::Task;

/// With this limit on log entries, a value of `LARGE_BYTES` is renamed in pieces.
pub const MAX_PAYLOAD_BYTES: usize = 256 << 10;
const LARGE_BYTES: u64 = 20_000;
const QUEUES: [&str; 3] = ["high", "default", "v:low"];

/// Uses its first key only at the start. No reply can be guessed, since each depends on all earlier ones.
const CHAIN: &str = "local first, sum = redis.call('incr', KEYS[1]), 0 redis.call('del', KEYS[2]) \
    for i = 1, ARGV[1] do sum = redis.call('incrby', KEYS[2], (sum + i) % 97) end \
    return {first, redis.call('incr', KEYS[2] .. 'runs'), sum}";

pub async fn run(io: &Io) -> Checked {
    let (counts, jobs, tickets) = Default::default();
    let mut clients = Vec::from_iter((0..8).map(|_| Task::new(count(io, &counts))));
    clients.extend((0..4).map(|_| Task::new(work(io, &jobs))));
    clients.extend([Task::new(run_chains(io)), Task::new(rename(io)), Task::new(send_pipelines(io))]);
    clients.extend((0..3).map(|_| Task::new(send_scripts(io, &tickets))));
    run_all(clients).await
}

fn ensure(holds: bool, text: impl FnOnce() -> String) -> Checked {
    if holds { Ok(()) } else { Err(Violation::new("contention", text())) }
}

/// The replies, unless a fault has prevented one.
async fn call<'a>(
    io: &'a Io,
    socket: &mut Socket<'a>,
    commands: &str,
) -> Result<Option<Vec<Value>>, Violation> {
    let commands = Vec::from_iter(commands.split("; "));
    let replies = socket.pipeline(&commands).await;
    replies.iter().try_for_each(|reply| check_error(io, reply))?;
    if replies.len() < commands.len() {
        ensure(!io.is_calm, || format!("no reply to {:?}", commands[replies.len()]))?;
        *socket = io.connect().await;
        return Ok(None);
    }
    Ok(Some(replies).filter(|replies| !replies.iter().any(Value::is_error)))
}

/// The numbers in the last reply.
fn numbers(replies: Option<Vec<Value>>) -> Result<Vec<u64>, Violation> {
    let Some(Value::Array(values)) = replies.and_then(|mut replies| replies.pop()) else {
        return Ok(Vec::new());
    };
    values.iter().map(number_in).collect()
}

/// Lets the clients send together, so that they meet without keeping the cluster busy.
async fn await_beat(io: &Io, period_ms: u64) {
    io.sleep(period_ms * MILLISECOND - io.now() % (period_ms * MILLISECOND)).await;
}

async fn count(io: &Io, counts: &RefCell<BTreeSet<u64>>) -> Checked {
    let mut socket = io.connect().await;
    while io.is_running() {
        await_beat(io, 100).await;
        let (id, before) = (io.unique(), counts.borrow().last().copied());
        let commands = format!("MULTI; INCR hot; INCRBY item:{id} {id}; EXEC");
        if let [count, item] = numbers(call(io, &mut socket, &commands).await?)?[..] {
            io.count("check.hot_counts");
            let is_new = Some(count) > before && counts.borrow_mut().insert(count);
            ensure(is_new && item == id, || {
                format!("transaction {id} has got {item}, and {count} after {before:?}")
            })?;
        }
    }
    Ok(())
}

/// Each worker adds a job while it waits, so there is one for each.
async fn work(io: &Io, taken: &RefCell<BTreeSet<u64>>) -> Checked {
    let (mut producer, mut worker) = (io.connect().await, io.connect().await);
    while io.is_running() {
        await_beat(io, 400).await;
        let push = async {
            io.think(if io.chance(500) { 1 } else { 30 }).await;
            let push = format!("LPUSH {} {}", QUEUES[io.between(0, 2) as usize], io.unique());
            call(io, &mut producer, &push).await.map(drop)
        };
        let pop = async {
            match call(io, &mut worker, &format!("BRPOP {} 2", QUEUES.join(" "))).await?.as_deref() {
                Some([Value::Array(job)]) => {
                    io.count("check.popped_jobs");
                    ensure(taken.borrow_mut().insert(number_in(&job[1])?), || {
                        format!("{job:?} is popped again")
                    })
                }
                _ => ensure(!io.is_calm, || "a worker has waited beside a job".into()),
            }
        };
        run_all(vec![Task::new(push), Task::new(pop)]).await?;
    }
    Ok(())
}

/// Without faults, one chain is made to outlast the request timeout while a write waits for its first key.
async fn run_chains(io: &Io) -> Checked {
    let (mut socket, mut other, mut long) = (io.connect().await, io.connect().await, None);
    let mut needs_long = io.is_calm;
    while io.is_running() {
        let (length, began) = (long.take().unwrap_or(io.between(60, 100)), io.now());
        let has_ended = Cell::new(false);
        let chain = async {
            let command = format!("EVAL {} 2 {{a}}first {{b}}sum {length}", CHAIN.replace(' ', "\t"));
            let replies = call(io, &mut socket, &command).await?;
            has_ended.set(true);
            let [first, runs, sum] = numbers(replies)?[..] else { return Ok(()) };
            io.count("check.chains");
            let expected = (1..=length).fold(0, |sum, index| sum + (sum + index) % 97);
            ensure(first == runs && sum == expected, || {
                format!("a chain of {length} gives {first}, {runs}, {sum}")
            })
        };
        let write = async {
            io.think(10).await;
            while !has_ended.get() {
                call(io, &mut other, "INCRBY {a}first 0").await?;
                io.think(50).await;
            }
            Ok(())
        };
        run_all(vec![Task::new(chain), Task::new(write)]).await?;
        match length * 3000 * MILLISECOND / (io.now() - began) {
            slow @ ..1000 if needs_long => (long, needs_long) = (Some(slow), false),
            _ => socket = io.connect().await,
        }
        io.think(1500).await;
    }
    Ok(())
}

async fn rename(io: &Io) -> Checked {
    const NAMES: [&str; 3] = ["large:{a}", "large:{b}", "v:large"];
    const RENAME: &str = "return\tredis.call('exists',KEYS[1])==1\tand\tredis.call('rename',KEYS[1],KEYS[2])";
    let (create, measure, size) = match io.chance(500) {
        true => {
            (format!("SET {} {}", NAMES[0], "w".repeat(LARGE_BYTES as usize)), "BITCOUNT", 6 * LARGE_BYTES)
        }
        false => (format!("RPUSH {}{}", NAMES[0], format!(" {:0500}", 0).repeat(40)), "LLEN", 40),
    };
    io.retry(&[format!("IDEMPOTENT large {create}")]).await;
    let mut socket = io.connect().await;
    let sizes = format!("MULTI; {}; EXEC", NAMES.map(|name| format!("{measure} {name}")).join("; "));
    while io.is_running() {
        io.think(200).await;
        let found @ [_, ..] = &numbers(call(io, &mut socket, &sizes).await?)?[..] else { continue };
        io.count("check.renamed_values");
        let place =
            found.iter().position(|other| *other == size).filter(|_| found.iter().sum::<u64>() == size);
        ensure(place.is_some(), || format!("a value of size {size} has become {found:?}"))?;
        let [from, to] = [0, io.between(1, 2) as usize].map(|step| NAMES[(place.unwrap_or(0) + step) % 3]);
        call(io, &mut socket, &format!("EVAL {RENAME} 2 {from} {to}")).await?;
    }
    Ok(())
}

/// Only every other connection orders its pipelines across groups.
async fn send_pipelines(io: &Io) -> Checked {
    while io.is_running() {
        let (mut socket, id) = (io.connect().await, io.unique());
        let keys = Vec::from_iter((0..7).map(|index| format!("set:{id}:{index}")));
        let sets =
            [1, id].map(|value| String::from_iter(keys.iter().map(|key| format!("SET {key} {value}; "))));
        let script = format!("EVAL return(redis.call('incr',ARGV[1])) 1 {} {}", keys[1], keys[0]);
        let commands = format!("{}{script}; DECR {}; MGET {}", sets.concat(), keys[0], keys.join(" "));
        if let Some(replies) = call(io, &mut socket, &commands).await? {
            io.count("check.computed_keys");
            let is_ordered = number_in(&replies[14])? == id + 1 && numbers(Some(replies.clone()))? == [id; 7];
            ensure(is_ordered, || format!("pipeline {id} has got {replies:?}"))?;
        }
        io.think(1000).await;
    }
    Ok(())
}

/// Clients share counters under computed keys. A script leaves its slots when it draws a multiple of 25, so
/// neither its text nor its arguments tell when.
async fn send_scripts(io: &Io, tickets: &RefCell<BTreeSet<(u64, u64)>>) -> Checked {
    const DRAW: &str = "local ticket = redis.call('incr', '{' .. ARGV[1] .. '}tickets') \
        if ticket % 25 == 0 then redis.call('incr', ARGV[2]) end return ticket";
    while io.is_running() {
        let (mut socket, id, tags) = (io.connect().await, io.unique(), io.between(0, 5));
        await_beat(io, 500).await;
        let tags = Vec::from_iter((0..io.between(2, 12)).map(|_| io.between(0, tags)));
        let own = format!("{{{}}}own:{id}", io.between(0, 3));
        let token = || if io.chance(150) { format!("IDEMPOTENT {} ", io.unique()) } else { String::new() };
        let draw = |tag| {
            format!("{}EVAL {} 1 {{{tag}}}{id} {tag} {own}; INCR {own}", token(), DRAW.replace(' ', "\t"))
        };
        let replies = call(io, &mut socket, &Vec::from_iter(tags.iter().map(draw)).join("; ")).await?;
        let mut expected = 0;
        for (tag, pair) in tags.iter().zip(replies.iter().flat_map(|replies| replies.chunks(2))) {
            let ticket = number_in(&pair[0])?;
            let has_left = ticket.is_multiple_of(25);
            io.count(if has_left { "check.scripts_that_left" } else { "check.scripts_that_stayed" });
            expected += 1 + u64::from(has_left);
            ensure(tickets.borrow_mut().insert((*tag, ticket)) && number_in(&pair[1])? == expected, || {
                format!("pipeline {id} on the tags {tags:?} has got {replies:?}")
            })?;
        }
    }
    Ok(())
}
