//! Publishers that write a key and announce it, and subscribers that then look for it.
//!
//! A message arrives at most once, in the order of its connection, within a subscription, and after the write
//! before it. That of a transaction or script arrives only if it ran. Without faults none is missed.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::ops::Range;
use std::task::Poll;

use consort_resp::Value;

use super::io::{Io, Socket};
use super::{Checked, PROMPT, number_in, run_all, unexpected};
use crate::client::intent::{Outcome, outcome_of};
use crate::clock::{MILLISECOND, TrueTime};
use crate::oracle::Violation;
use crate::task::Task;

const SCRIPT: &str = "redis.call('SET',KEYS[1],1);return(redis.call('PUBLISH','news',ARGV[1]))";

#[derive(Debug)]
struct Message {
    connection: u64,
    sent: Range<TrueTime>,
    write: Outcome,
    /// It is published only if its write ran.
    is_atomic: bool,
}

#[derive(Debug, Default)]
struct History {
    messages: BTreeMap<u64, Message>,
    /// From the confirmation until the client left, with the messages in order of arrival.
    subscriptions: Vec<(Range<TrueTime>, Vec<u64>)>,
    /// Received messages whose keys nobody has looked for yet.
    unread: BTreeSet<u64>,
    /// Those whose keys were not found.
    premature: BTreeSet<u64>,
}

fn violation(text: String) -> Checked {
    Err(Violation::new("pub/sub", text))
}

pub async fn run(io: &Io) -> Checked {
    let history = RefCell::default();
    // The readers are polled last, so that they see a message at once.
    let mut clients: Vec<_> = (0..2).map(|_| Task::new(read(io, &history))).collect();
    clients.extend((0..2).map(|_| Task::new(publish(io, &history))));
    clients.extend((0..3).map(|_| Task::new(subscribe(io, &history))));
    clients.extend((0..3).map(|_| Task::new(listen_to_other(io))));
    run_all(clients).await?;
    history.take().check(io)
}

async fn publish(io: &Io, history: &RefCell<History>) -> Checked {
    let mut socket = io.connect().await;
    while io.is_running() {
        io.think(150).await;
        let (began, mut commands, mut messages) = (io.now(), Vec::new(), Vec::new());
        for _ in 0..io.between(1, 3) {
            let number = io.unique();
            let (set, publish) = (format!("SET news{number} 1"), format!("PUBLISH news {number}"));
            let form = io.between(0, 4);
            if form == 0 {
                // This aborts the transaction.
                commands.extend([format!("WATCH {{news{number}}}"), format!("SET {{news{number}}} 1")]);
            }
            match form {
                0 | 1 => commands.extend(["MULTI".into(), set, publish, "EXEC".into()]),
                2 => commands.push(format!("EVAL {SCRIPT} 1 news{number} {number}")),
                _ => commands.extend([set, publish]),
            }
            let is_atomic = form <= 2;
            messages.push((number, is_atomic, commands.len() - if is_atomic { 1 } else { 2 }));
        }
        commands.push("PUBLISH other 0".into());
        let replies = socket.pipeline(&commands).await;
        for (number, is_atomic, index) in messages {
            let write = match replies.get(index) {
                Some(Value::Null | Value::NullArray) => Outcome::Refused,
                reply => outcome_of(reply),
            };
            history
                .borrow_mut()
                .messages
                .insert(number, Message { connection: socket.id, sent: began..io.now(), write, is_atomic });
        }
        if replies.len() < commands.len() || io.chance(50) {
            socket = io.connect().await;
        }
    }
    Ok(())
}

/// Its messages reach the node while earlier ones are withheld.
async fn listen_to_other(io: &Io) -> Checked {
    while io.is_running() {
        let (mut socket, until) = (io.connect().await, io.now() + 3000 * MILLISECOND);
        socket.send(&["SUBSCRIBE other"]);
        while socket.receive_until(until).await.is_some() {}
        io.think(10).await;
    }
    Ok(())
}

/// The first word of a push, and its last part.
fn split(push: &Value) -> Result<(&[u8], &Value), Violation> {
    match push {
        Value::Array(parts) | Value::Push(parts) => match &parts[..] {
            [Value::Bulk(word), .., last] => Ok((&word[..], last)),
            _ => Err(unexpected(push)),
        },
        _ => Err(unexpected(push)),
    }
}

async fn subscribe(io: &Io, history: &RefCell<History>) -> Checked {
    while io.is_running() {
        let mut socket = io.connect().await;
        let is_resp3 = io.chance(500);
        if is_resp3 && socket.call("HELLO 3").await.is_none() {
            continue;
        }
        let (prefix, name) = if io.chance(300) { ("P", "n*") } else { ("", "news") };
        let Some(confirmation) = socket.call(&format!("{prefix}SUBSCRIBE {name}")).await else { continue };
        if !split(&confirmation)?.0.ends_with(b"subscribe") {
            return violation(format!("{confirmation:?} precedes the subscription"));
        }
        let (began, mut received) = (io.now(), Vec::new());
        let until = began + io.between(10, 3000) * MILLISECOND;
        while let Some(push) = socket.receive_until(until).await {
            let number = number_in(split(&push)?.1)?;
            received.push(number);
            history.borrow_mut().unread.insert(number);
        }
        history.borrow_mut().subscriptions.push((began..io.now(), received));
        if is_resp3 {
            unsubscribe(io, &mut socket).await?;
        }
    }
    Ok(())
}

/// Unsubscribes while a message is on its way, which the client must not take for a later reply.
async fn unsubscribe(io: &Io, socket: &mut Socket<'_>) -> Checked {
    socket.send(&["SUBSCRIBE last", "PUBLISH last 0", "PUNSUBSCRIBE", "UNSUBSCRIBE"]);
    let (until, mut has_left) = (io.now() + PROMPT, false);
    while let Some(value) = socket.receive_until(until).await {
        if has_left {
            return violation(format!("{value:?} follows the end of all subscriptions"));
        }
        has_left = matches!(split(&value), Ok((b"unsubscribe", Value::Integer(0))));
    }
    Ok(())
}

async fn read(io: &Io, history: &RefCell<History>) -> Checked {
    let next = || match history.borrow_mut().unread.pop_last() {
        None if io.is_running() => Poll::Pending,
        number => Poll::Ready(number.filter(|_| io.is_running())),
    };
    let mut socket = io.connect().await;
    while let Some(number) = poll_fn(|_| next()).await {
        match socket.call(&format!("GET news{number}")).await {
            Some(Value::Bulk(_)) => io.count("check.announced_writes"),
            Some(Value::Null) => history.borrow_mut().premature.extend([number]),
            _ => socket = io.connect().await,
        }
    }
    Ok(())
}

impl History {
    fn check(&self, io: &Io) -> Checked {
        for (span, received) in &self.subscriptions {
            let mut latest = BTreeMap::new();
            for number in received {
                io.count("check.messages");
                let message = self
                    .messages
                    .get(number)
                    .filter(|message| !message.is_atomic || message.write != Outcome::Refused);
                let Some(message) = message else {
                    return violation(format!("message {number} arrived, but its command did not run"));
                };
                if let Some(before) =
                    latest.insert(message.connection, number).filter(|before| *before >= number)
                {
                    return violation(format!("message {number} arrived after {before}"));
                }
                if self.premature.contains(number) && (message.is_atomic || message.write == Outcome::Done) {
                    return violation(format!("message {number} arrived before its write was visible"));
                }
            }
            let is_missed = |(number, Message { sent, write, .. }): &(&u64, &Message)| {
                *write == Outcome::Done
                    && span.start < sent.start
                    && sent.end + PROMPT < span.end
                    && !received.contains(number)
            };
            if io.is_calm
                && let Some((number, _)) = self.messages.iter().find(is_missed)
            {
                return violation(format!("a subscriber missed message {number} although nothing failed"));
            }
        }
        Ok(())
    }
}
