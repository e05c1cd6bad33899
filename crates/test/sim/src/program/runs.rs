//! Pipelines mix short writes, scripts and reads, which nodes join into runs. A client's own counters show
//! exactly its earlier increments, apart from those with an unknown outcome. A shared counter never goes
//! back. In a merged keyspace, and at the level `session`, each connection has new counters, and shares none.

use std::cell::Cell;

use consort_cluster::model::run::MAX_BYTES;
use consort_resp::{ErrorCode, Value};

use super::io::Io;
use super::pipelines::value_in;
use super::{Checked, run_all};
use crate::oracle::Violation;
use crate::task::Task;

const SHARED: usize = 2;
const SESSION_CLIENT: usize = 3;
const INCREMENT: &str = "return(redis.call('hincrby',KEYS[1],'n',1))";
/// Its write is rolled back.
const FAIL: &str = "redis.call('hincrby',KEYS[1],'n',1000)error('failed')";
const COPY: &str = "local\tv=redis.call('get',KEYS[1])or(ARGV[1])\
    redis.call('set',KEYS[1],v)redis.call('set',KEYS[2],v)return(v)";

pub async fn run(io: &Io, is_merged: bool) -> Checked {
    let highest = Cell::new(0);
    let clients = (0..=SESSION_CLIENT).map(|number| Task::new(client(io, number, &highest, is_merged)));
    run_all(clients.chain([Task::new(pairs(io))]).collect()).await
}

async fn client(io: &Io, number: usize, highest: &Cell<u64>, is_merged: bool) -> Checked {
    // A split may separate the second key from the others.
    let mut keys = [format!("run{{r}}{number}"), format!("run{number}"), "run{r}".into()];
    let (mut socket, mut least, mut most) = (io.connect().await, [0; 3], [0, 0, u64::MAX / 2]);
    let (mut is_new, is_private) = (true, is_merged || number == SESSION_CLIENT);
    while io.is_running() {
        if std::mem::take(&mut is_new) && is_private {
            if number == SESSION_CLIENT {
                socket.pipeline(&["CLIENT CONSISTENCY session"]).await;
            }
            (keys, least, most) = (keys.map(|_| format!("run:{}", io.unique())), [0; 3], [0; 3]);
        }
        let last_kind = [3, 8, 9, 9][io.between(0, 3) as usize];
        // Only a pipeline of reads passes a quorum as one request.
        let (first_kind, last_kind) = if is_merged && io.chance(300) { (4, 7) } else { (0, last_kind) };
        let draw = |_| {
            let key = [0, 0, 0, 1, SHARED, SHARED][io.between(0, 5) as usize];
            let command = match io.between(first_kind, last_kind) {
                0..4 if io.chance(300) => format!("EVAL {INCREMENT} 1 {}", keys[key]),
                0..4 => format!("HINCRBY {} n 1", keys[key]),
                4 if io.chance(300) && first_kind == 0 => format!("EVAL {FAIL} 1 {}", keys[key]),
                4..7 => format!("HGET {} n", keys[key]),
                7 => format!("HVALS {}", keys[key]),
                8 => format!("HGETEX {} FIELDS 1 n", keys[key]),
                // It joins no run.
                _ => format!("HMGET {}{}", keys[key], " n".repeat(32)),
            };
            (key, command)
        };
        let (used, commands): (Vec<_>, Vec<_>) = (0..io.between(2, 24)).map(draw).unzip();
        if !is_private {
            least[SHARED] = highest.get();
        }
        let replies = socket.pipeline(&commands).await;
        for (index, (key, command)) in used.into_iter().zip(&commands).enumerate() {
            let (added, reply) = (
                u64::from(command.starts_with("HINCRBY") || command.contains(INCREMENT)),
                replies.get(index),
            );
            let Some(reply) = reply.filter(|reply| reply.error_code() != Some(ErrorCode::Unknown)) else {
                most[key] += added;
                continue;
            };
            if matches!(reply, Value::Error(text) if !text.is_empty()) {
                continue;
            }
            let (value, allowed) = (value_in(reply)?, least[key] + added..=most[key] + added);
            if !allowed.contains(&value) {
                let text = format!("reply {index} is not in {allowed:?}: {commands:?}, {replies:?}");
                return Err(Violation::new("run", text));
            }
            (least[key], most[key]) = (value, *allowed.end());
            io.count("check.runs");
        }
        if !is_private {
            highest.update(|known| known.max(least[SHARED]));
        }
        if replies.len() < commands.len() || io.chance(20) {
            (socket, is_new) = (io.connect().await, true);
        }
        io.think(60).await;
    }
    Ok(())
}

/// Some values are so long that the runs which use them are taken apart.
fn text_of(number: u64) -> String {
    format!("{number:0width$}", width = if number.is_multiple_of(16) { MAX_BYTES } else { 0 })
}

/// Uses commands on two keys, and predicts every reply. After any failure it continues with other keys.
async fn pairs(io: &Io) -> Checked {
    let no_key = Value::error("ERR no such key");
    'keys: while io.is_running() {
        let (mut socket, tag) = (io.connect().await, if io.chance(500) { "{r}" } else { "" });
        let (keys, mut values) = ([0, 1].map(|_| format!("run{tag}:{}", io.unique())), [None::<u64>; 2]);
        while io.is_running() {
            let mut draw = |_| {
                let (first, new) = (io.between(0, 1) as usize, io.unique());
                let (one, other) = (&keys[first], &keys[1 - first]);
                match io.between(0, 6) {
                    0 => {
                        values = [Some(new); 2];
                        (format!("MSET {one} {0} {other} {0}", text_of(new)), Value::OK)
                    }
                    1 => {
                        values[first] = Some(new);
                        (format!("SET {one} {}", text_of(new)), Value::OK)
                    }
                    2 => {
                        let moved = values[first].take().inspect(|value| values[1 - first] = Some(*value));
                        (format!("RENAME {one} {other}"), moved.map_or(no_key.clone(), |_| Value::OK))
                    }
                    3 => {
                        let count = std::mem::take(&mut values).iter().flatten().count();
                        (format!("DEL {one} {other}"), Value::Integer(count as i64))
                    }
                    4 => {
                        values = [values[first].or(Some(new)); 2];
                        let reply = values[0].map_or(Value::Null, |it| Value::bulk(text_of(it)));
                        (format!("EVAL {COPY} 2 {one} {other} {}", text_of(new)), reply)
                    }
                    _ => {
                        let reply = |at: usize| values[at].map_or(Value::Null, |it| Value::bulk(text_of(it)));
                        (format!("MGET {one} {other}"), Value::Array(vec![reply(first), reply(1 - first)]))
                    }
                }
            };
            let (commands, expected): (Vec<_>, Vec<_>) = (0..io.between(2, 12)).map(&mut draw).unzip();
            let replies = socket.pipeline(&commands).await;
            io.think(60).await;
            for (index, expected) in expected.iter().enumerate() {
                match replies.get(index) {
                    Some(reply) if reply == expected => io.count("check.run_pairs"),
                    Some(reply) if !reply.is_error() || *reply == no_key => {
                        let text = format!("reply {index} is not {expected:?}: {commands:?}, {replies:?}");
                        return Err(Violation::new("run", text));
                    }
                    _ => continue 'keys,
                }
            }
        }
    }
    Ok(())
}
