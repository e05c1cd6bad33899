//! A transaction across groups has one time. It is no earlier than what the transaction reads, and all its
//! deadlines, stream ids and expiries follow from it. Each script's `TIME` is later than that of the scripts
//! whose writes it reads, also within a batch. The command `TIME` is in order with the scripts of its
//! transaction.

use consort_resp::Value;

use super::io::Io;
use super::transactions::check_error;
use super::{Checked, number_in, run_all};
use crate::oracle::Violation;
use crate::task::Task;

/// More than there are groups, so that a script returns to a group. The last is in a moving keyspace.
const NAMES: [&str; 6] = ["wa", "wb", "wc", "wd", "we", "v:w"];
const NOW: &str = "local t = redis.call('time') local now = t[1] * 1000 + math.floor(t[2] / 1000) \
    local us = t[1] * 1000000 + t[2]";

/// Each key holds a time and the name of the next key, so the script locks one after another.
const FOLLOW: &str = "local key, latest = KEYS[1], 0 \
    for i = 1, tonumber(ARGV[1]) do \
        local found = redis.call('hmget', key, 'at', 'next') \
        latest, key = math.max(latest, tonumber(found[1]) or 0), found[2] or key \
    end \
    if ARGV[2] ~= '-' then redis.call('hset', KEYS[1], 'at', us, 'next', ARGV[2]) end \
    return {us, latest}";

/// The name of its last key changes with each restart.
const DERIVE: &str = "local id = redis.call('xadd', KEYS[1], '*', 'f', 1) \
    redis.call('hset', KEYS[2], 'f', 1) redis.call('hpexpire', KEYS[2], 900, 'fields', 1, 'f') \
    local key = 'at:' .. now redis.call('set', key, 1, 'px', 700) \
    local field = redis.call('hpexpiretime', KEYS[2], 'fields', 1, 'f')[1] \
    local times = {now, id:match('%d+'), field - 900, redis.call('pexpiretime', key) - 700} \
    redis.call('del', KEYS[1], KEYS[2], key) return times";

pub async fn run(io: &Io) -> Checked {
    let scripts = (0..3).map(|_| Task::new(run_scripts(io)));
    run_all(scripts.chain([Task::new(watch_expiry(io)), Task::new(ask_time(io))]).collect()).await
}

fn eval(body: &str, arguments: &str) -> String {
    format!("EVAL {} {arguments}", format!("{NOW} {body}").replace(' ', "\t"))
}

/// The numbers in the last reply, unless a fault has prevented it.
async fn numbers(io: &Io, commands: &[String]) -> Result<Option<Vec<u64>>, Violation> {
    let replies = io.connect().await.pipeline(commands).await;
    replies.iter().try_for_each(|reply| check_error(io, reply))?;
    let Some(Value::Array(values)) = replies.get(commands.len() - 1) else { return Ok(None) };
    let number = |value: &Value| if *value == Value::Null { Ok(0) } else { number_in(value) };
    values.iter().map(number).collect::<Result<_, _>>().map(Some)
}

fn check_equal(what: &str, numbers: &[u64]) -> Checked {
    match numbers.iter().all(|number| *number == numbers[0]) {
        true => Ok(()),
        false => Err(Violation::new("time", format!("{what} differ within a transaction: {numbers:?}"))),
    }
}

async fn run_scripts(io: &Io) -> Checked {
    let name = || *io.random.borrow_mut().pick(&NAMES);
    let follow = || {
        let length = if io.chance(400) { 1 } else { 4 };
        eval(FOLLOW, &format!("1 {} {length} {}", name(), if io.chance(200) { "-" } else { name() }))
    };
    while io.is_running() {
        // The end of a pipeline runs as a batch.
        let mut commands = Vec::from_iter((0..if io.chance(200) { 3 } else { 1 }).map(|_| follow()));
        if io.chance(200) {
            commands.push(eval(DERIVE, &format!("2 {}:stream {}:hash", name(), name())));
            if let Some(times) = numbers(io, &commands).await? {
                io.count("check.derived_times");
                check_equal("TIME, a stream id and the starts of two TTLs", &times)?;
            }
        } else if let Some(&[now, latest]) = numbers(io, &commands).await?.as_deref() {
            io.count("check.read_times");
            if latest >= now {
                return Err(Violation::new(
                    "time",
                    format!("a script at {now} has read a write of {latest}"),
                ));
            }
        }
    }
    Ok(())
}

async fn ask_time(io: &Io) -> Checked {
    let script = || eval("return t", &format!("1 {}", io.random.borrow_mut().pick(&NAMES)));
    while io.is_running() {
        let commands = ["MULTI", "TIME", &script(), "TIME", &script(), "TIME", "EXEC"].map(String::from);
        let replies = io.connect().await.pipeline(&commands).await;
        replies.iter().try_for_each(|reply| check_error(io, reply))?;
        let Some(Value::Array(replies)) = replies.get(commands.len() - 1) else { continue };
        let parts = |reply: &Value| match reply {
            Value::Array(parts) => parts.iter().map(number_in).collect::<Result<Vec<_>, _>>(),
            other => Err(Violation::new("time", format!("TIME has answered {other:?}"))),
        };
        let times = replies.iter().map(parts).collect::<Result<Vec<_>, _>>()?;
        io.count("check.ordered_times");
        if !times.is_sorted_by(|one, next| one < next) {
            return Err(Violation::new("time", format!("TIME steps back within a transaction: {times:?}")));
        }
    }
    Ok(())
}

/// Keys and fields with one deadline are read and persisted all together, or not at all.
async fn watch_expiry(io: &Io) -> Checked {
    while io.is_running() {
        let (round, ttl, has_fields) = (io.unique(), io.between(20, 200), io.chance(400));
        let keys = NAMES.map(|name| format!("{name}:{round}"));
        let for_all = |command: &str| {
            let commands = keys.iter().map(|key| command.replace('@', key));
            Vec::from_iter(["MULTI".into()].into_iter().chain(commands).chain(["EXEC".into()]))
        };
        let (write, read, persist) = match has_fields {
            true => {
                (format!("HSETEX @ PX {ttl} FIELDS 1 f 1"), for_all("HGET @ f"), "HSETEX @ FXX FIELDS 1 f 1")
            }
            false => (format!("SET @ 1 GET PX {ttl}"), vec![format!("MGET {}", keys.join(" "))], "PERSIST @"),
        };
        numbers(io, &for_all(&write)).await?;
        for commands in [&read, &read, &for_all(persist), &for_all("DEL @")] {
            if let Some(found) = numbers(io, commands).await? {
                io.count(if found[0] == 0 { "time.all_expired" } else { "time.none_expired" });
                check_equal("keys with one deadline", &found)?;
            }
        }
    }
    Ok(())
}
