//! The checks that a command must pass before it runs, and the effects of a refusal.
//!
//! A client may send a whole pipeline before reading any reply, and a temporary refusal may end in the middle
//! of it. Commands behind a refused change to the connection's state must not run without that change. Such a
//! change is therefore never refused for a temporary reason (`MULTI`, `SELECT`, `CLIENT ...`), or its refusal
//! fails the dependent commands (`WATCH`, `AUTH`), or the connection closes.

use std::pin::pin;
use std::task::Poll;

use bytes::Bytes;
use consort_data::Command;
use consort_data::registry::Kind;
use consort_replication::model::request::Reply;
use consort_replication::model::version::Version;
use consort_resp::{Limits, Oversized, Value};

use super::Dispatch;
use crate::command::{self, NO_CATALOGUE, is_temporary};
use crate::state::acl::needs_authentication;
use crate::state::clients::Client;
use crate::state::session::ResumedAt;

const LOCKED: &str = "NOAUTH other members require a password and this node has none: set it in this node's configuration, \
     or run NODE UPGRADE FINALIZE";
const WITNESS: &str = "ERR this node is a witness and serves no keys: connect to another node";
const BEHIND_SESSION: &str =
    "TRYAGAIN this node's catalogue is older than the resumed session's, nothing was done";

impl Dispatch {
    /// Checks authentication, arity and permissions.
    pub(super) fn admit(&mut self, command: &'static Command, arguments: &[Bytes]) -> Result<(), Value> {
        if !self.session.authenticated && needs_authentication(command) {
            if changes_state(command, arguments) {
                // A retried `AUTH` later in the pipeline would continue without this change.
                self.closing |= self.session.login_was_deferred();
                self.session.require_login();
            }
            let is_locked = self.context().users.passwords().locks_out();
            return Err(if is_locked { Value::error(LOCKED) } else { command::NO_AUTHENTICATION });
        }
        command.check_arity(arguments)?;
        if !self.session.user.is_unlimited()
            && let Err(error) = self.permit(command, arguments)
        {
            if changes_state(command, arguments) {
                self.session.record_denied_change();
            }
            return Err(error);
        }
        if needs_authentication(command) {
            if !self.context().users.is_known() && !self.is_safe_without_users(command, arguments) {
                return Err(NO_CATALOGUE);
            }
            self.session.record_served();
        }
        Ok(())
    }

    /// Whether a command may run before the node has loaded the cluster's users.
    fn is_safe_without_users(&self, command: &Command, arguments: &[Bytes]) -> bool {
        const NODE_COMMANDS: [&str; 11] = [
            "client", "cluster", "command", "config", "consort", "echo", "info", "ping", "role", "shutdown",
            "time",
        ];
        let is_connection_command = matches!(command.name, "exec" | "discard" | "unwatch" | "asking")
            || is_client_subcommand(command, arguments, &["getname", "id", "setinfo", "setname"])
            || (changes_state(command, arguments) && !subscribes(command) && command.name != "watch");
        // A fence stops the other nodes too, and those may have passwords that this founder has not seen.
        let lacks_password = !self.context().config.password.is_set() && self.worker.node.is_founding();
        if lacks_password && command.resolve(arguments).name == "consort|recover" {
            return false;
        }
        // The client has given a password, or the node has not been part of a cluster yet.
        let is_operator = !self.session.user.is_open() || self.worker.node.is_founding();
        // `SENTINEL` then reveals only that this node has no master, which sends libraries to the next node.
        is_connection_command
            || command.name == "sentinel"
            || (is_operator && NODE_COMMANDS.contains(&command.name))
    }

    pub(super) fn permit(&self, command: &'static Command, arguments: &[Bytes]) -> Result<(), Value> {
        let in_transaction = self.transaction.is_open();
        command::check_permission(
            command,
            arguments,
            &self.session,
            &self.worker.node.context,
            in_transaction,
        )
    }

    /// Checks that this node can route the command, if it concerns keys.
    pub(super) fn check_routable(&self, command: &Command) -> Result<(), Value> {
        let routes = match command.name {
            _ if command.kind != Kind::Server => true,
            "watch" | "idempotent" | "migrate" => true,
            "exec" => self.transaction.has_keys(),
            _ => false,
        };
        if !routes {
            return Ok(());
        }
        // A cluster client may come here while the node briefly leads, and needs `MOVED` to leave again.
        if self.context().config.witness && !self.redirects() {
            return Err(Value::error(WITNESS));
        }
        if !self.worker.is_catalogue_loaded() {
            return Err(NO_CATALOGUE);
        }
        if command.needs_version_2 {
            let allowed = self.worker.placement().version.require(Version::V2, &command.name.to_uppercase());
            allowed.map_err(|reason| Value::error(format!("ERR {reason}")))?;
        }
        match self.session.resumed_at {
            Some(resumed) if resumed.precedes_recovery(self.worker.placement().epoch) => {
                Err(Value::error(ResumedAt::BEFORE_RECOVERY))
            }
            Some(resumed) if !resumed.is_covered_by(&self.worker.placement()) => {
                Err(Value::error(BEHIND_SESSION))
            }
            _ => Ok(()),
        }
    }

    /// Refuses a request that was too large to be read.
    pub fn refuse_oversized(&mut self, request: &Oversized, limits: &Limits) {
        self.closing |= Command::lookup(&request.name)
            .is_some_and(|command| matches!(command.name, "client" | "exec") || changes_state(command, &[]));
        let reason = match request.argument_bytes {
            bytes if bytes > limits.bulk_bytes => format!(
                "invalid bulk length: an argument has {bytes} bytes and limits.bulk_bytes (proto-max-bulk-len) \
                 is {}",
                limits.bulk_bytes
            ),
            _ => format!("too big request: limits.request_bytes is {}", limits.request_bytes),
        };
        self.fail(Value::error(format!("ERR {reason}, nothing was done")));
    }

    pub(super) fn refuse(&mut self, command: &Command, arguments: &[Bytes], error: Value) {
        match (command.name, &error) {
            // As in Redis. Left open, the transaction would queue the commands behind it.
            ("exec", Value::Error(reason)) if self.transaction.is_open() => {
                self.closing |= is_temporary(&error) && self.transaction.selects();
                let _ = self.transaction.discard();
                self.update_client_transaction();
                let reason = reason.strip_prefix("ERR ").unwrap_or(reason);
                return self
                    .reply(Value::error(format!("EXECABORT Transaction discarded because of: {reason}")));
            }
            ("watch", _) if !self.transaction.is_open() && is_temporary(&error) => {
                let stored = |name| consort_data::database::stored(self.session.database(), name);
                self.transaction.record_refused_watch(arguments[1..].iter().map(stored));
            }
            // Subscribers reconnect and subscribe again; on this connection they would miss messages.
            _ if subscribes(command) && is_temporary(&error) => self.closing = true,
            (_, Value::Error(text)) if command.kind != Kind::Server => {
                self.pipeline.borrow_mut().disconnect_if_failover(text);
            }
            _ => {}
        }
        self.fail(error);
    }
}

/// Awaits a reply that may depend on the catalogue, aborting if the loaded users reject the client's login.
pub(super) async fn while_admitted(client: &Client, reply: impl Future<Output = Reply>) -> Reply {
    let mut reply = pin!(reply);
    std::future::poll_fn(|cx| match client.is_killed() && client.is_unconfirmed() {
        true => Poll::Ready(Reply::Unknown("the connection was closed".into())),
        false => reply.as_mut().poll(cx),
    })
    .await
}

/// Whether the command changes how later commands of its connection run or are answered.
pub(super) fn changes_state(command: &Command, arguments: &[Bytes]) -> bool {
    const CLIENT_SUBCOMMANDS: [&str; 7] =
        ["ack", "caching", "consistency", "quorum", "reply", "session", "tracking"];
    matches!(command.name, "multi" | "watch" | "select" | "readonly" | "readwrite")
        || subscribes(command)
        || is_client_subcommand(command, arguments, &CLIENT_SUBCOMMANDS)
}

pub(super) fn subscribes(command: &Command) -> bool {
    matches!(command.name, "subscribe" | "psubscribe" | "ssubscribe" | "monitor")
}

fn is_client_subcommand(command: &Command, arguments: &[Bytes], subcommands: &[&str]) -> bool {
    let is_listed = |verb: &Bytes| subcommands.iter().any(|name| verb.eq_ignore_ascii_case(name.as_bytes()));
    command.name == "client" && arguments.get(1).is_some_and(is_listed)
}
