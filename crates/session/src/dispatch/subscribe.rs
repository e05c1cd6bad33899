//! Dispatch of `SUBSCRIBE`, `PUBLISH` and related commands.

use bytes::Bytes;
use consort_data::Command;
use consort_data::glob::Pattern;
use consort_resp::{Protocol, Value};

use super::{Dispatch, Host};
use crate::node::Node;
use crate::publish::DeferredPublish;
use crate::pubsub::{ChannelKind, Publication};
use crate::replies::ReplyStyle;

/// The commands allowed on a subscribed RESP2 connection, which could not distinguish other replies from
/// messages.
const ALLOWED_WHILE_SUBSCRIBED: [&str; 9] = [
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

pub(super) const NO_CHANNELS: Value = Value::Error(std::borrow::Cow::Borrowed(
    "NOPERM No permissions to access a channel: a script that contains PUBLISH requires access to all \
     channels",
));

pub(super) fn is_publish(command: &Command) -> bool {
    matches!(command.name, "publish" | "spublish")
}

pub(super) fn publication_of(command: &Command, arguments: &[Bytes]) -> Publication {
    // Copy them, so that a slow subscriber does not pin the whole read buffer.
    let [channel, text] = [1, 2].map(|at| Bytes::copy_from_slice(&arguments[at]));
    Publication { sharded: command.name == "spublish", channel, payload: text }
}

impl<H: Host> Dispatch<H> {
    pub(super) fn notify_monitors(&self, command: &'static Command, arguments: &[Bytes]) {
        if let Some(line) = self.host.monitor_line(self.database(), command, arguments) {
            self.node.push(self.node.channels().monitor_deliveries(line));
        }
    }

    /// Returns false if the command needs normal dispatch.
    pub(super) fn run_pubsub(&mut self, command: &'static Command, arguments: &[Bytes]) -> bool {
        let is_subscriber = self.subscriptions.has_any() && self.host.state().protocol == Protocol::Resp2;
        if is_subscriber && !ALLOWED_WHILE_SUBSCRIBED.contains(&command.name) {
            let text = format!(
                "ERR Can't execute '{}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context",
                command.name
            );
            self.fail(Value::error(text));
            return true;
        }
        let (kind, subscribes) = match command.name {
            "subscribe" => (ChannelKind::Channels, true),
            "psubscribe" => (ChannelKind::Patterns, true),
            "ssubscribe" => (ChannelKind::Shards, true),
            "unsubscribe" => (ChannelKind::Channels, false),
            "punsubscribe" => (ChannelKind::Patterns, false),
            "sunsubscribe" => (ChannelKind::Shards, false),
            "publish" | "spublish" if !self.transaction.is_open() => {
                match self.permit(command, arguments) {
                    Ok(()) => self.publish(
                        Value::Null,
                        DeferredPublish::one(self.node.publisher(), publication_of(command, arguments)),
                    ),
                    Err(error) => self.fail(error),
                }
                return true;
            }
            "ping" if is_subscriber => {
                let text = arguments.get(1).cloned().unwrap_or_default();
                self.reply(Value::Array(vec![Value::bulk("pong"), Value::Bulk(text)]));
                return true;
            }
            _ => return false,
        };
        if self.transaction.is_open() {
            return false;
        }
        // Validate patterns now: it is too late to refuse one when a message is matched against it.
        let patterns = if command.name == "psubscribe" { &arguments[1..] } else { &[] };
        let check = |()| patterns.iter().try_for_each(|pattern| Pattern::parse(pattern).map(drop));
        match self.permit(command, arguments).and_then(check) {
            Ok(()) if subscribes => self.subscribe(kind, &arguments[1..]),
            Ok(()) => self.unsubscribe(kind, &arguments[1..]),
            Err(error) => self.fail(error),
        }
        true
    }

    /// Publishes once all earlier commands are answered, and then replies.
    pub(super) fn publish(&mut self, reply: Value, pending: DeferredPublish) {
        let reply_mode = self.reply_mode();
        self.pipeline.borrow_mut().publish(reply_mode, reply, pending);
    }

    fn subscribe(&mut self, kind: ChannelKind, names: &[Bytes]) {
        if let Err(error) = self.subscriptions.check_room(kind, names) {
            return self.fail(error);
        }
        for name in names {
            let count = self.subscriptions.subscribe(kind, name);
            self.confirm_subscription(kind.confirmations()[0], Value::Bulk(name.clone()), count);
        }
    }

    /// Unsubscribes from `names`, or from all if it is empty.
    fn unsubscribe(&mut self, kind: ChannelKind, names: &[Bytes]) {
        let targets = if names.is_empty() { self.subscriptions.names(kind) } else { names.to_vec() };
        for name in &targets {
            let count = self.subscriptions.unsubscribe(kind, name);
            self.confirm_subscription(kind.confirmations()[1], Value::Bulk(name.clone()), count);
        }
        if targets.is_empty() {
            let count = self.subscriptions.unsubscribe(kind, &Bytes::new());
            self.confirm_subscription(kind.confirmations()[1], Value::Null, count);
        }
    }

    /// Returns the confirmation, or `None` for another command.
    pub(super) fn unsubscribe_in_transaction(
        &mut self,
        command: &Command,
        arguments: &[Bytes],
    ) -> Option<Value> {
        let kinds = [ChannelKind::Channels, ChannelKind::Patterns, ChannelKind::Shards];
        let kind = kinds.into_iter().find(|kind| kind.confirmations()[1] == command.name)?;
        let count = Value::Integer(self.subscriptions.unsubscribe(kind, &arguments[1]) as i64);
        Some(Value::Push(vec![Value::bulk(command.name), Value::Bulk(arguments[1].clone()), count]))
    }

    /// Ignores `CLIENT REPLY`.
    fn confirm_subscription(&mut self, word: &'static str, name: Value, count: usize) {
        let reply_mode = ReplyStyle { protocol: self.host.state().protocol, silent: false };
        let message = Value::Push(vec![Value::bulk(word), name, Value::Integer(count as i64)]);
        self.pipeline.borrow_mut().ready(reply_mode, message);
    }
}
