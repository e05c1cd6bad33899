//! One client writes rising numbers in different ways, while clients at all nodes read them. No read may
//! return less than a write or a read that had ended before it began.

use std::cell::Cell;

use consort_data::table::LARGE_VALUE_BYTES;
use consort_resp::Value;

use super::io::Io;
use super::{Checked, number_in, run_all};
use crate::clock::{MILLISECOND, TrueTime};
use crate::oracle::Violation;
use crate::task::Task;

const READERS: usize = 5;
/// Between the sites of the scenarios in which round trips are counted.
const ROUND_TRIP: TrueTime = 60 * MILLISECOND;

#[derive(Clone, Copy, Default)]
struct Register {
    /// A failed write may still take effect, so each failure starts a new generation.
    generation: u64,
    least: u64,
}

impl Register {
    /// Odd generations have two keys, which are written together and mostly belong to different groups.
    fn key(self, second: bool) -> String {
        format!("rising{{{}{}}}", self.generation, if second && self.is_pair() { "b" } else { "a" })
    }

    fn is_pair(self) -> bool {
        self.generation % 2 == 1
    }
}

pub async fn run(io: &Io) -> Checked {
    let register = Cell::default();
    let readers = (0..READERS).map(|_| Task::new(read(io, &register)));
    run_all(readers.chain([Task::new(write(io, &register))]).collect()).await
}

fn count_round_trips(io: &Io, began: TrueTime, names: [&'static str; 3]) {
    if io.is_calm {
        io.count(names[((io.now() - began + ROUND_TRIP / 2) / ROUND_TRIP).min(2) as usize]);
    }
}

async fn write(io: &Io, register: &Cell<Register>) -> Checked {
    while io.is_running() {
        let current = Register { generation: register.get().generation + 1, least: 0 };
        register.set(current);
        let (mut socket, key) = (io.connect().await, current.key(false));
        'generation: for least in 1..8 {
            let (set, number) = (format!("SET {key} {least:04}"), format!("{least:04}"));
            let steps = match io.between(0, 4) {
                _ if current.is_pair() => {
                    vec![vec![format!("MSET {key} {number} {} {number}", current.key(true))]]
                }
                0 => vec![vec![set]],
                1 => vec![vec!["MULTI".into(), set, "EXEC".into()]],
                2 => vec![vec![format!("EVAL return(redis.call('SET',KEYS[1],ARGV[1])) 1 {key} {number}")]],
                _ => vec![
                    vec![format!("SETRANGE {key}new {LARGE_VALUE_BYTES} x")],
                    vec![format!("SETRANGE {key}new 0 {number}")],
                    vec![format!("RENAME {key}new {key}")],
                    // Large values would slow down every snapshot.
                    vec![set],
                ],
            };
            for commands in steps {
                let (began, replies) = (io.now(), socket.pipeline(&commands).await);
                if replies.len() < commands.len() || replies.iter().any(Value::is_error) {
                    break 'generation;
                }
                if !current.is_pair() {
                    count_round_trips(
                        io,
                        began,
                        ["round_trips.write.0", "round_trips.write.1", "round_trips.write.2"],
                    );
                }
                if !commands[0].starts_with("SETRANGE") {
                    register.set(Register { least, ..current });
                    io.think(60).await;
                }
            }
        }
    }
    Ok(())
}

async fn read(io: &Io, register: &Cell<Register>) -> Checked {
    let mut socket = io.connect().await;
    while io.is_running() {
        io.think(30).await;
        let began = io.now();
        let unwritten = socket.call("GET rising-never").await;
        if unwritten == Some(Value::Null) {
            count_round_trips(io, began, ["round_trips.read.0", "round_trips.read.1", "round_trips.read.2"]);
        }
        let (before, length) = (register.get(), if unwritten.is_some() { io.between(1, 3) } else { 0 });
        let read = |_| format!("GETRANGE {} 0 3", before.key(io.chance(500)));
        let commands = Vec::from_iter((0..length).map(read));
        let replies = if commands.is_empty() { Vec::new() } else { socket.pipeline(&commands).await };
        for (command, reply) in commands.iter().zip(&replies).filter(|(_, reply)| !reply.is_error()) {
            let least = if *reply == Value::bulk("") { 0 } else { number_in(reply)? };
            if least < before.least {
                let text =
                    format!("{command} at node {} gave {least} after {}", socket.node + 1, before.least);
                return Err(Violation::new("local read", text));
            }
            if register.get().generation == before.generation && register.get().least < least {
                register.set(Register { least, ..before });
            }
            io.count("check.local_reads");
        }
        if replies.len() < commands.len().max(1) || io.chance(20) {
            socket = io.connect().await;
        }
    }
    Ok(())
}
