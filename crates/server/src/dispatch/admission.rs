//! Checks that a command passes before it runs, and what a refusal leaves behind.
//!
//! A client sends a pipeline before it reads any reply, and a temporary refusal may end in the middle of it.
//! The commands behind a refused change of the connection's state must not then run without that change.
//! So such a change is either never refused for a temporary reason (`MULTI`, `SELECT`, `CLIENT ...`), or its
//! refusal stops what depends on it (`WATCH`, `AUTH`), or the connection closes.

use bytes::Bytes;
use data::Command;
use data::command::Kind;
use resp::Value;

use super::Dispatch;
use crate::command::{self, is_temporary};

const NO_CATALOGUE: &str =
    "CLUSTERDOWN this node has not read the catalogue since it started, nothing was done";
const BEHIND_SESSION: &str =
    "TRYAGAIN this node does not know yet where all keys belong that the session has seen, nothing was done";

impl Dispatch {
    /// Checks authentication, arity and permissions.
    pub(super) fn admit(&mut self, command: &'static Command, arguments: &[Bytes]) -> Result<(), Value> {
        if !self.session.authenticated && command::needs_authentication(command) {
            if changes_state(command, arguments) {
                // A retried `AUTH` further down the pipeline would go on without this change.
                self.closing |= self.session.login_was_deferred();
                self.session.require_login();
            }
            return Err(command::NO_AUTHENTICATION);
        }
        command.check_arity(arguments)?;
        if !self.session.user.is_unlimited()
            && let Err(error) = self.permit(command, arguments)
        {
            if changes_state(command, arguments) {
                self.session.note_denied_change();
            }
            return Err(error);
        }
        if command::needs_authentication(command) {
            self.session.note_served();
        }
        Ok(())
    }

    /// Checks the user's rules.
    pub(super) fn permit(&self, command: &'static Command, arguments: &[Bytes]) -> Result<(), Value> {
        let in_transaction = self.transaction.is_open();
        command::permit(command, arguments, &self.session, &self.worker.node.context, in_transaction)
    }

    /// Checks that this node can route the command, if it concerns keys.
    pub(super) fn check_routable(&self, command: &Command) -> Result<(), Value> {
        let routes = match command.name {
            _ if command.kind != Kind::Server => true,
            "watch" | "idempotent" => true,
            "exec" => self.transaction.has_keys(),
            _ => false,
        };
        if !routes {
            return Ok(());
        }
        if !self.worker.is_informed() {
            return Err(Value::error(NO_CATALOGUE));
        }
        match self.session.resumed_at {
            Some(resumed) if !resumed.is_covered_by(&self.worker.placement()) => {
                Err(Value::error(BEHIND_SESSION))
            }
            _ => Ok(()),
        }
    }

    /// Refuses a command that has not run.
    pub(super) fn refuse(&mut self, command: &Command, arguments: &[Bytes], error: Value) {
        match (command.name, &error) {
            // As in Redis. Left open, the transaction would queue the commands behind it.
            ("exec", Value::Error(reason)) if self.transaction.is_open() => {
                self.closing |= is_temporary(&error) && self.transaction.selects();
                let _ = self.transaction.discard();
                self.show_queue();
                let reason = reason.strip_prefix("ERR ").unwrap_or(reason);
                return self
                    .reply(Value::error(format!("EXECABORT Transaction discarded because of: {reason}")));
            }
            ("watch", _) if !self.transaction.is_open() && is_temporary(&error) => {
                self.transaction.miss(arguments[1..].iter().cloned());
            }
            _ => {}
        }
        self.fail(error);
    }
}

/// Whether the command changes how later commands of its connection run or are answered.
fn changes_state(command: &Command, arguments: &[Bytes]) -> bool {
    const OF_CLIENT: [&str; 7] = ["ack", "caching", "consistency", "quorum", "reply", "session", "tracking"];
    match command.name {
        "multi" | "watch" | "select" | "readonly" | "readwrite" => true,
        "subscribe" | "psubscribe" | "ssubscribe" | "monitor" => true,
        "client" => arguments
            .get(1)
            .is_some_and(|verb| OF_CLIENT.iter().any(|name| verb.eq_ignore_ascii_case(name.as_bytes()))),
        _ => false,
    }
}
