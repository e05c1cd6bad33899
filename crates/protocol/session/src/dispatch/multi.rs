//! `MULTI`, `EXEC`, `DISCARD` and `WATCH`. The queue itself is in [`crate::transaction`].

use bytes::Bytes;
use consort_cluster::model::cross_group::Joined;
use consort_cluster::model::request::{Call, Reply};
use consort_data::Command;
use consort_data::registry::{Kind, returns_values};
use consort_data::route::{keys_of, unqualified};
use consort_resp::{ErrorCode, Value};
use consort_types::planted;

use super::held::{HeldCommands, must_hold};
use super::{Deferred, Dispatch, Host, command_bytes, subscribe};
use crate::bug::Bug;
use crate::client::Client;
use crate::errors::is_temporary;
use crate::node::Node;
use crate::publish::TransactionPublishes;
use crate::replies::Finisher;
use crate::transaction::SharedScripts;

impl<H: Host> Dispatch<H> {
    pub(super) fn on_multi(&mut self) {
        let reply = self.transaction.open();
        self.update_client_transaction();
        self.reply(reply.unwrap_or_else(|error| error));
    }

    pub(super) fn on_discard(&mut self) {
        let reply = self.transaction.discard();
        self.update_client_transaction();
        self.reply(reply.unwrap_or_else(|error| error));
    }

    /// A transaction may call a script that it loads, although its `SCRIPT LOAD` runs last.
    #[inline]
    pub(super) fn expand_script(
        &self,
        mut command: &'static Command,
        arguments: &mut Vec<Bytes>,
    ) -> Result<&'static Command, Value> {
        if self.transaction.is_open()
            && matches!(command.name, "evalsha" | "evalsha_ro")
            && let Some(source) = self.transaction.loaded_script(&arguments[1])
        {
            let name = if command.name == "evalsha" { "eval" } else { "eval_ro" };
            command = Command::lookup(name.as_bytes()).expect("known command");
            (arguments[0], arguments[1]) = (name.into(), source.clone());
        }
        self.host.expand_script(command, arguments)
    }

    /// As in Redis, an unknown script or a wrong argument is an error of that command alone, within the reply
    /// of `EXEC`.
    pub(super) fn queue_failure(&mut self, error: Value) {
        if error.error_code() == Some(ErrorCode::NoPerm) {
            return self.fail(error);
        }
        match self.transaction.queue_failure(error.clone(), self.options.request_bytes) {
            Ok(reply) => {
                self.update_client_transaction();
                self.host.on_answer(&error, true);
                self.reply(reply);
            }
            Err(error) => self.fail(error),
        }
    }

    pub(super) fn queue(
        &mut self,
        called: &'static Command,
        command: &'static Command,
        arguments: Vec<Bytes>,
    ) {
        if command.name == "select"
            && !planted!(self.options, Bug::QueuedSelectIgnored)
            && let Ok(database) = self.host.selection(0).unwrap_or_default().resolve(&arguments[1])
        {
            self.transaction.database = Some(database);
        }
        // Admission skips a user with all commands and keys, who may still lack channels.
        if command.group == "pubsub"
            && let Err(error) = self.permit(command, &arguments)
        {
            return self.fail(error);
        }
        if command.may_grow(&arguments) && self.host.is_out_of_memory() {
            return self.fail(consort_data::errors::OUT_OF_MEMORY);
        }
        if command.resolve(&arguments).kind != Kind::Server
            && let Err(error) = keys_of(command, &arguments)
        {
            return self.queue_failure(error);
        }
        let placement = self.node.placement();
        let limit = self.options.request_bytes;
        let reply = self.transaction.queue(called, (command, arguments), limit, &Joined(&placement));
        self.update_client_transaction();
        match reply {
            Ok(reply) => {
                // The command is counted when it runs.
                self.pipeline.borrow_mut().invocation = None;
                self.reply(reply);
            }
            Err(error) => self.fail(error),
        }
    }

    /// Updates the transaction state shown by `CLIENT LIST`.
    pub(super) fn update_client_transaction(&self) {
        self.host.client().on_transaction(self.transaction.queued(), self.transaction.watches());
    }

    pub(super) fn on_exec(&mut self) {
        // The user or its permissions may have changed since the commands were queued.
        let permitted = self
            .transaction
            .queued_commands()
            .filter(|_| !planted!(self.options, Bug::ExecIgnoresRevocation))
            .try_for_each(|(command, arguments)| self.permit(command, &unqualified(command, arguments)));
        self.host.on_exec(&self.transaction);
        let selects = self.transaction.selects();
        let was_interrupted = self.transaction.was_interrupted();
        let taken = self.transaction.take(&Joined(&self.node.placement()));
        // The commands behind a lost `SELECT` would run at other levels.
        self.closing |= selects && (was_interrupted || taken.as_ref().is_err_and(is_temporary));
        self.update_client_transaction();
        let mut execution = match taken.and_then(|execution| permitted.map(|()| execution)) {
            Ok(execution) => execution,
            Err(error) => return self.fail(error),
        };
        let (mut scripts, mut shared_bytes) = (SharedScripts::default(), 0);
        for (index, (command, arguments)) in execution.commands.iter_mut().enumerate() {
            if execution.times.binary_search(&index).is_ok() {
                continue;
            }
            self.host.request_report(command, arguments, super::ScriptPlace::Transaction(index));
            self.track_keys(command, arguments);
            self.host.attach_key_rules(command, arguments, super::ScriptPlace::Transaction(index));
            shared_bytes += scripts.share(command, arguments);
        }
        let reselect = (selects && !execution.watches.is_empty()).then(|| self.host.reselect()).flatten();
        let (mut local, mut messages, mut held) = (Vec::new(), Vec::new(), HeldCommands::default());
        let is_held = execution.local.iter().any(|(_, command, _)| must_hold(command));
        for (index, command, arguments) in &execution.local {
            let reply = if subscribe::is_publish(command) {
                // Publish only once the transaction has run.
                messages.push((*index, subscribe::publication_of(command, arguments)));
                Value::Null
            } else if must_hold(command) || (is_held && execution.location.is_none()) {
                held.commands.push_back((*index, *command, arguments.clone()));
                Value::Null
            } else {
                self.run_in_transaction(command, arguments).expect("commands that may wait are held")
            };
            local.push((*index, reply));
        }
        local.append(&mut execution.failures);
        local.sort_by_key(|(index, _)| *index);
        if planted!(self.options, Bug::PublishesBeforeExec) {
            for (_, message) in messages.drain(..) {
                self.node.publisher().publish(&message);
            }
        }
        let is_silent = messages.is_empty() && execution.publishing_scripts.is_empty();
        let publisher = (!is_silent).then(|| TransactionPublishes {
            publisher: self.node.publisher(),
            scripts: execution.publishing_scripts,
            messages,
        });
        let Some(location) = execution.location else {
            if is_held {
                let finish = Finisher::Transaction { local, publishes: publisher.map(Box::new), is_held };
                let slot = self.reserve_slot(finish, 1, false, 0)(0).slot;
                self.pipeline.borrow_mut().complete(slot, 0, Reply::Done(Value::Array(Vec::new())));
                return self.defer(Deferred::FinishTransaction(held));
            }
            let mut replies: Vec<Value> = local.into_iter().map(|(_, reply)| reply).collect();
            return match publisher.map(|publisher| publisher.resolve(&mut replies)) {
                Some(publishing) => self.publish(Value::Array(replies), publishing),
                None => self.reply(Value::Array(replies)),
            };
        };
        let bytes: usize = execution.commands.iter().map(|(_, arguments)| command_bytes(arguments)).sum();
        let has_large_reply =
            execution.commands.iter().any(|(command, arguments)| returns_values(command, arguments));
        let bytes = bytes - shared_bytes + self.expected_reply_bytes(has_large_reply);
        let is_write = execution.commands.iter().any(|(command, _)| command.kind == Kind::Write);
        self.host.on_transaction_routed(&execution.commands);
        let call = Call::Transaction { commands: execution.commands, watches: execution.watches };
        let finish = Finisher::Transaction { local, publishes: publisher.map(Box::new), is_held };
        self.pipeline.borrow_mut().has_aborted_exec = false;
        self.note_keys(call.commands());
        self.submit_joined(location, call, finish, is_write, bytes);
        self.deferred.extend(reselect.map(Deferred::Reselect));
        self.deferred.extend(is_held.then_some(Deferred::FinishTransaction(held)));
    }

    pub(super) fn on_watch(&mut self, arguments: &[Bytes]) {
        let placement = self.node.placement();
        match self.transaction.watch(&arguments[1..], &Joined(&placement)) {
            Err(error) if is_temporary(&error) => {
                self.transaction.record_refused_watch(arguments[1..].iter().cloned());
                self.reply(error);
            }
            Err(error) => self.reply(error),
            Ok(watching) => {
                let call = Call::Fingerprint { keys: watching.keys.clone() };
                self.submit_joined(watching.location, call, Finisher::Watch, false, command_bytes(arguments));
                self.deferred.push_back(Deferred::Watch(watching));
            }
        }
    }
}
