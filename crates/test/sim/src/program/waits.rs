//! Writers that ask `WAIT` or `WAITAOF` how many replicas hold their writes. The world knows better.

use std::collections::BTreeSet;

use consort_resp::Value;

use super::io::{Io, Socket};
use super::{Checked, PROMPT, number_in, run_all};
use crate::client::intent::{Outcome, outcome_of};
use crate::clock::{MILLISECOND, SECOND};
use crate::oracle::Violation;
use crate::task::Task;

pub async fn run(io: &Io) -> Checked {
    // Writers that rarely wait let a failover pass between a write and its `WAIT`.
    run_all([600, 600, 30, 30, 30].map(|per_mille| Task::new(write(io, per_mille))).into()).await
}

async fn write(io: &Io, waits_per_mille: u32) -> Checked {
    while io.is_running() {
        let mut socket = io.connect().await;
        // The acknowledged writes on which no `WAIT` has reported yet.
        let mut keys = Vec::new();
        while io.is_running()
            && io.chance(990)
            && write_and_wait(io, io.chance(waits_per_mille), &mut socket, &mut keys).await?
        {}
        forget(io, &mut keys);
    }
    Ok(())
}

fn forget(io: &Io, keys: &mut Vec<String>) {
    for key in keys.drain(..) {
        io.shared.borrow_mut().holders.remove(&key);
    }
}

/// Returns whether the connection is still usable.
async fn write_and_wait(
    io: &Io,
    waits: bool,
    socket: &mut Socket<'_>,
    keys: &mut Vec<String>,
) -> Result<bool, Violation> {
    io.think(300).await;
    let new: Vec<_> =
        (0..if waits { io.between(0, 3) } else { 1 }).map(|_| format!("waited<{}>", io.unique())).collect();
    io.shared.borrow_mut().holders.extend(new.iter().map(|key| (key.clone(), BTreeSet::new())));
    let mut commands: Vec<_> = new.iter().map(|key| format!("SET {key} 1")).collect();
    let (wanted, timeout_ms) = (io.between(1, 2), io.between(1, 1500));
    if waits {
        commands.push(format!("{} {wanted} {timeout_ms}", if io.chance(200) { "WAITAOF 1" } else { "WAIT" }));
    }
    let replies = socket.pipeline(&commands).await;
    let reply = replies.get(new.len());
    for (index, key) in new.into_iter().enumerate() {
        match outcome_of(replies.get(index)) {
            Outcome::Done => keys.push(key),
            _ => forget(io, &mut vec![key]),
        }
    }
    let copies = match reply {
        None => return Ok(replies.len() == commands.len()),
        Some(Value::Array(counts)) if counts.len() == 2 => number_in(&counts[1])?,
        Some(reply) => number_in(reply)?,
    };
    if io.is_calm && copies == 0 && timeout_ms * MILLISECOND > SECOND + PROMPT {
        return Err(Violation::new("wait", format!("{commands:?} found no replica although nothing failed")));
    }
    for key in keys.iter().filter(|_| copies > 0) {
        io.count("check.waited_writes");
        let holders = &io.shared.borrow().holders[key];
        if holders.len() as u64 <= copies {
            let text = format!(
                "{commands:?} counts {copies} further replicas, but only {holders:?} have held {key}"
            );
            return Err(Violation::new("wait", text));
        }
    }
    io.count(if copies < wanted { "wait.too_few" } else { "wait.enough" });
    if copies == 0 || copies >= wanted {
        forget(io, keys);
    }
    Ok(true)
}
