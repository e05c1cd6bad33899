//! Clients write at the same moments, so that they share runs, while a script locks some of their keys.
//! Another client pipelines scripts, some too long for a run. Each predicts the replies about its counter.

use consort_resp::{ErrorCode, Value};

use super::io::Io;
use super::{Checked, run_all};
use crate::clock::{MILLISECOND, TrueTime};
use crate::oracle::Violation;
use crate::task::Task;

const WRITERS: usize = 12;
const TICK: TrueTime = 50 * MILLISECOND;
const LOCKED_KEYS: [&str; 2] = ["locked{a}", "locked{b}"];

pub async fn run(io: &Io) -> Checked {
    let writers = (0..WRITERS).map(|_| Task::new(lone_writes(io)));
    run_all(writers.chain([Task::new(locks(io)), Task::new(scripts(io))]).collect()).await
}

async fn next_tick(io: &Io) -> u64 {
    io.sleep(TICK - io.now() % TICK).await;
    io.now() / TICK
}

/// Whether the command has taken effect, or `None` if that is unknown.
fn is_done(command: &str, reply: Option<&Value>, expected: &Value) -> Result<Option<bool>, Violation> {
    match reply.filter(|reply| reply.error_code() != Some(ErrorCode::Unknown)) {
        Some(reply) if reply != expected && !reply.is_error() => {
            Err(Violation::new("run", format!("the reply to {command} is {reply:?}, not {expected:?}")))
        }
        reply => Ok(reply.map(|reply| reply == expected)),
    }
}

async fn lone_writes(io: &Io) -> Checked {
    while io.is_running() {
        let (mut socket, mut key, mut count) = (io.connect().await, io.unique(), 0);
        while io.is_running() && !socket.is_broken() {
            let (tick, step) = (next_tick(io).await, io.between(1, 1000) as i64);
            let (command, expected, next) = match tick % 4 {
                0 => (format!("SET own{{r}}{key} {step}"), Value::OK, step),
                _ if io.chance(100) => {
                    (format!("SET {} 1", LOCKED_KEYS[step as usize % 2]), Value::OK, count)
                }
                _ => (format!("INCRBY own{{r}}{key} {step}"), Value::Integer(count + step), count + step),
            };
            let Some(reply) = socket.call(&command).await else { break };
            match is_done(&command, Some(&reply), &expected)? {
                Some(true) => {
                    count = next;
                    io.count("check.lone_writes");
                }
                Some(false) => {}
                None => (key, count) = (io.unique(), 0),
            }
        }
    }
    Ok(())
}

async fn locks(io: &Io) -> Checked {
    let script = "redis.call('set',KEYS[1],2)redis.call('set',KEYS[2],2)";
    while io.is_running() {
        let mut socket = io.connect().await;
        io.sleep(TICK - io.now() % TICK + TICK - io.between(0, 5 * MILLISECOND)).await;
        socket.call(&format!("EVAL {script} 2 {}", LOCKED_KEYS.join(" "))).await;
    }
    Ok(())
}

async fn scripts(io: &Io) -> Checked {
    while io.is_running() {
        // A node remembers the scripts and the connection of a run that was sent back.
        let (mut socket, key, mut count) = (io.connect().await, io.unique(), 0);
        let script = format!("for\ti=1,ARGV[1]\tdo\tend\treturn(redis.call('incr',KEYS[1]))--{key}");
        let draw = |_| match io.between(0, 30) {
            0 => format!("EVAL {script} 1 piped{key} 30000"),
            1..10 => format!("EVAL {script} 1 piped{key} 3"),
            _ => format!("INCR piped{key}"),
        };
        let commands = Vec::from_iter((0..io.between(2, 80)).map(draw));
        let replies = socket.pipeline(&commands).await;
        for (index, command) in commands.iter().enumerate() {
            let Some(is_done) = is_done(command, replies.get(index), &Value::Integer(count + 1))? else {
                break;
            };
            count += i64::from(is_done);
            io.count("check.scripts_in_order");
        }
        io.think(500).await;
    }
    Ok(())
}
