//! Holds back commands during `CLIENT PAUSE`, and during the switch of a keyspace move.

use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use consort_data::registry::Kind;
use consort_data::{Command, script};
use consort_replication::model::keyspace_move::MovingKeys;
use consort_replication::model::request::Reply;
use consort_resp::Value;

use super::{Deferred, Dispatch, command_bytes};
use crate::state::acl;
use crate::state::pause::Paused;
use crate::worker::replies::{Finisher, ReplySlot, ReplyStyle};

/// How often a paused command checks whether its client has gone or the node is stopping.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

impl Dispatch {
    /// Malformed commands get their error at once. Queued commands wait at `EXEC`.
    pub(super) fn is_paused(&self, paused: Paused, command: &'static Command, arguments: &[Bytes]) -> bool {
        let is_exempt = command.check_arity(arguments).is_err()
            || matches!(command.resolve(arguments).name, "client|unpause" | "auth" | "hello")
            || !self.session.authenticated
            || self.session.client.names().user == acl::INTERNAL_USER;
        match (paused, command.name) {
            _ if is_exempt => false,
            (Paused::All, _) => true,
            (Paused::Writes, "exec") => {
                self.transaction.expanded_commands().any(|(command, arguments)| may_write(command, arguments))
            }
            (Paused::Writes, _) if self.transaction.is_open() => false,
            (Paused::Writes, _) => {
                let mut arguments = arguments.to_vec();
                self.expand_script(command, &mut arguments)
                    .is_ok_and(|command| may_write(command, &arguments))
            }
        }
    }

    /// Whether the command would send a request for the moving keys.
    pub(super) fn uses_keys(
        &self,
        moving: &MovingKeys,
        command: &'static Command,
        arguments: &[Bytes],
    ) -> bool {
        let concerns = |(command, arguments): (&Command, &[Bytes])| {
            command.resolve(arguments).kind != Kind::Server && moving.concerns_command(command, arguments)
        };
        match command.name {
            _ if command.check_arity(arguments).is_err() || !self.session.authenticated => false,
            "exec" => self.transaction.watches() > 0 || self.transaction.expanded_commands().any(concerns),
            _ if self.transaction.is_open() => false,
            "watch" | "idempotent" | "migrate" | "evalsha" | "evalsha_ro" | "fcall" | "fcall_ro" => true,
            _ => concerns((command, arguments)),
        }
    }

    pub(super) fn wait_for_switch(&mut self, arguments: Vec<Bytes>) {
        let (slot, worker, pipeline) = (self.hold(arguments), self.worker.clone(), self.pipeline.clone());
        tokio::task::spawn_local(async move {
            worker.await_switch().await;
            pipeline.borrow_mut().complete(slot, 0, Reply::Done(Value::Null));
        });
    }

    /// Runs the command when the returned slot is completed. Later commands of the connection wait meanwhile.
    fn hold(&mut self, arguments: Vec<Bytes>) -> ReplySlot {
        self.commands -= 1;
        // A silent placeholder keeps the deferred command waiting.
        let silent = ReplyStyle { protocol: self.session.protocol, silent: true };
        let bytes = command_bytes(&arguments);
        let slot = self.pipeline.borrow_mut().wait(silent, Finisher::Plain, 1, false, bytes);
        self.deferred.push_back(Deferred::Run(arguments));
        slot
    }

    pub(super) fn wait_for_pause(&mut self, arguments: Vec<Bytes>) {
        let slot = self.hold(arguments);
        let (worker, client, pipeline) =
            (self.worker.clone(), self.session.client.clone(), self.pipeline.clone());
        client.paused.store(true, Ordering::Relaxed);
        self.blocked = true;
        tokio::task::spawn_local(async move {
            while !worker.node.context.pause.wait(CHECK_INTERVAL).await {
                if worker.is_draining() || pipeline.borrow().is_abandoned() {
                    return client.kill();
                }
            }
            client.paused.store(false, Ordering::Relaxed);
            pipeline.borrow_mut().complete(slot, 0, Reply::Done(Value::Null));
        });
    }
}

/// As in Redis, this includes everything that may be replicated, such as `PUBLISH`.
fn may_write(command: &Command, arguments: &[Bytes]) -> bool {
    let row = command.resolve(arguments);
    match row.name {
        "eval" => !script::declares_no_writes(&arguments[1]),
        "eval_ro" => false,
        "publish" | "spublish" | "pfcount" | "idempotent" => true,
        _ => row.kind == Kind::Write || row.has_flag("write"),
    }
}
