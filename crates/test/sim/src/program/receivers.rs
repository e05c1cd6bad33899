//! Subscribers with a channel each, which every node must count: after one network delay without faults, and
//! otherwise soon after the last one. None counts once it has left.

use consort_resp::Value;

use super::io::Io;
use super::{Checked, PROMPT};
use crate::clock::{SECOND, TrueTime};
use crate::oracle::Violation;

/// Includes the time after which a silent node's counts expire.
const RECOVERY: TrueTime = 6 * SECOND;

pub async fn run(io: &Io) -> Checked {
    let mut subscribers = Vec::new();
    while io.is_running() {
        let mut socket = io.connect().await;
        let (id, prefix) = (socket.id, if io.chance(300) { "P" } else { "" });
        if socket.call(&format!("{prefix}SUBSCRIBE own{id}")).await.is_none() {
            continue;
        }
        if io.is_calm {
            expect(io, id, || 1, io.now() + io.round_trip / 2).await?;
        }
        io.think(2000).await;
        let socket = io.chance(500).then_some(socket);
        if io.is_calm && socket.is_none() {
            expect(io, id, || 0, io.now() + PROMPT).await?;
        }
        subscribers.push((id, socket));
    }
    for (id, socket) in &subscribers {
        let count = || socket.as_ref().is_some_and(|socket| !socket.is_broken()).into();
        expect(io, *id, count, io.now() + RECOVERY).await?;
    }
    Ok(())
}

async fn expect(io: &Io, id: u64, count: impl Fn() -> i64, until: TrueTime) -> Checked {
    let mut socket = io.connect().await;
    while let Some(reply) = socket.call(&format!("PUBLISH own{id} x")).await {
        if reply == Value::Integer(count()) {
            io.count("check.receivers");
            break;
        }
        if io.now() > until {
            return Err(Violation::new(
                "receivers",
                format!("own{id} has {} subscribers, not {reply:?}", count()),
            ));
        }
        io.think(100).await;
    }
    Ok(())
}
