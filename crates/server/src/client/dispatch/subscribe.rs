//! `SUBSCRIBE`, `PUBLISH` and their like: what a connection listens to, and what it says.

use std::sync::Arc;

use bytes::Bytes;
use consort_data::Command;
use consort_data::glob::Pattern;
use consort_resp::{Protocol, Value};

use super::Dispatch;
use crate::base::clock::wall_clock_ms;
use crate::state::monitor;
use crate::state::publish::{Saying, Speaks};
use crate::state::pubsub::{Said, Space};
use crate::worker::replies::Manner;

/// What a client of RESP2 may say while it listens: it could not tell other replies from messages.
const WHILE_LISTENING: [&str; 9] = [
    "subscribe",
    "unsubscribe",
    "psubscribe",
    "punsubscribe",
    "ssubscribe",
    "sunsubscribe",
    "ping",
    "quit",
    "reset",
];

/// For a script that may publish, of a user who may not say anything anywhere.
pub(super) const NO_CHANNELS: Value = Value::Error(std::borrow::Cow::Borrowed(
    "NOPERM No permissions to access a channel: a script with PUBLISH in it is for users who may say anything in all channels",
));

/// `PUBLISH` or `SPUBLISH`?
pub(super) fn says(command: &Command) -> bool {
    matches!(command.name, "publish" | "spublish")
}

/// What such a command says.
pub(super) fn said_by(command: &Command, arguments: &[Bytes]) -> Said {
    // They stand in a buffer with all else that came with them, and may wait for slow listeners.
    let [channel, text] = [1, 2].map(|at| Bytes::copy_from_slice(&arguments[at]));
    Said { in_shard: command.name == "spublish", channel, text }
}

impl Dispatch {
    /// Shows a command to those who want to see what clients ask for.
    pub(super) fn show(&self, command: &'static Command, arguments: &[Bytes]) {
        let (node, from) = (&self.worker.node, self.session.client.peer.to_string());
        if let Some(line) = monitor::line(wall_clock_ms(), &from, command, arguments) {
            node.tell(node.context.channels.show(line));
        }
    }

    /// Runs what is about channels. `false`: the command is about something else, and may run.
    pub(super) fn run_about_channels(&mut self, command: &'static Command, arguments: &[Bytes]) -> bool {
        let listens = self.listening.is_any() && self.session.protocol == Protocol::Resp2;
        if listens && !WHILE_LISTENING.contains(&command.name) {
            let text = format!(
                "ERR Can't execute '{}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context",
                command.name
            );
            self.fail(Value::error(text));
            return true;
        }
        let (space, begins) = match command.name {
            "subscribe" => (Space::Channels, true),
            "psubscribe" => (Space::Patterns, true),
            "ssubscribe" => (Space::Shards, true),
            "unsubscribe" => (Space::Channels, false),
            "punsubscribe" => (Space::Patterns, false),
            "sunsubscribe" => (Space::Shards, false),
            "publish" | "spublish" if !self.transaction.is_open() => {
                match self.permit(command, arguments) {
                    Ok(()) => self.say(Value::Null, Saying::one(self.speaker(), said_by(command, arguments))),
                    Err(error) => self.fail(error),
                }
                return true;
            }
            "ping" if listens => {
                let text = arguments.get(1).cloned().unwrap_or_default();
                self.reply(Value::Array(vec![Value::bulk("pong"), Value::Bulk(text)]));
                return true;
            }
            _ => return false,
        };
        if self.transaction.is_open() {
            return false;
        }
        // Every later message is matched against the patterns, when it is too late to refuse one.
        let patterns = if command.name == "psubscribe" { &arguments[1..] } else { &[] };
        let check = |()| patterns.iter().try_for_each(|pattern| Pattern::parse(pattern).map(drop));
        match self.permit(command, arguments).and_then(check) {
            Ok(()) if begins => self.listen(space, &arguments[1..]),
            Ok(()) => self.listen_no_more(space, &arguments[1..]),
            Err(error) => self.fail(error),
        }
        true
    }

    /// Whoever this says something to is at any node.
    pub(super) fn speaker(&self) -> Arc<dyn Speaks> {
        self.worker.node.clone()
    }

    /// Says something when all before it is answered, and then replies.
    pub(super) fn say(&mut self, reply: Value, saying: Saying) {
        let manner = self.manner();
        self.pipeline.borrow_mut().say(manner, reply, saying);
    }

    fn listen(&mut self, space: Space, names: &[Bytes]) {
        for name in names {
            let count = self.listening.begin(space, name);
            self.tell(space.words()[0], Value::Bulk(name.clone()), count);
        }
    }

    /// Of none that is named: of all.
    fn listen_no_more(&mut self, space: Space, names: &[Bytes]) {
        let own = if names.is_empty() { self.listening.names(space) } else { names.to_vec() };
        for name in &own {
            let count = self.listening.end(space, name);
            self.tell(space.words()[1], Value::Bulk(name.clone()), count);
        }
        if own.is_empty() {
            let count = self.listening.end(space, &Bytes::new());
            self.tell(space.words()[1], Value::Null, count);
        }
    }

    /// Each name has a message of its own, whatever `CLIENT REPLY` says.
    fn tell(&mut self, word: &'static str, name: Value, count: usize) {
        let manner = Manner { protocol: self.session.protocol, silent: false };
        let message = Value::Push(vec![Value::bulk(word), name, Value::Integer(count as i64)]);
        self.pipeline.borrow_mut().ready(manner, message);
    }
}
