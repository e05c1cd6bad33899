//! `MULTI`, `EXEC`, `DISCARD` and `WATCH`. The queue itself is a
//! [`Transaction`](crate::client::transaction::Transaction).

use bytes::Bytes;
use consort_data::registry::{Kind, returns_values};
use consort_data::route::unqualified;
use consort_data::{Command, Eviction};
use consort_replication::Version;
use consort_replication::model::request::Call;
use consort_resp::Value;

use super::{Deferred, Dispatch, command_bytes, first_key, scripts, subscribe};
use crate::client::transaction::has_effects;
use crate::command::{self, Action};
use crate::state::diagnostics::CommandId;
use crate::state::publish::TransactionPublishes;
use crate::state::traffic::Class;
use crate::worker::replies::Finisher;

impl Dispatch {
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

    pub(super) fn queue(
        &mut self,
        called: &'static Command,
        command: &'static Command,
        arguments: Vec<Bytes>,
    ) {
        if command.name == "select"
            && let Ok(database) = self.context().config.selection(0).resolve(&arguments[1])
        {
            self.transaction.database = Some(database);
        }
        if consort_data::listed_prefix(command.name, &arguments).is_some()
            && self.worker.placement().version < Version::V2
        {
            return self.fail(Value::error("ERR Command not allowed inside a transaction"));
        }
        if command.may_grow(&arguments) && self.is_out_of_memory() {
            return self.fail(consort_data::errors::OUT_OF_MEMORY);
        }
        let reply = {
            let (limit, placement) =
                (self.worker.node.context.config.limits.request_bytes, self.worker.placement());
            self.transaction.queue(called, (command, arguments), limit, &*placement)
        };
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

    /// Whether a growing write would be refused now. The leader decides again at `EXEC`.
    fn is_out_of_memory(&self) -> bool {
        let context = self.context();
        context.memory.usage().is_full() && context.cluster.state().maxmemory_policy() == Eviction::Never
    }

    /// Updates the transaction state shown by `CLIENT LIST`.
    pub(super) fn update_client_transaction(&self) {
        use std::sync::atomic::Ordering::Relaxed;
        self.session.client.queued.store(self.transaction.queued(), Relaxed);
        self.session.client.watched.store(self.transaction.watches(), Relaxed);
    }

    pub(super) fn on_exec(&mut self) {
        // The user or its permissions may have changed since the commands were queued.
        let permitted = self
            .transaction
            .queued_commands()
            .try_for_each(|(command, arguments)| self.permit(command, &unqualified(command, arguments)));
        if let Some(invocation) = &mut self.pipeline.borrow_mut().invocation {
            let queued = self.transaction.queued_commands();
            invocation.queued =
                queued.map(|(command, arguments)| CommandId::of(command, arguments)).collect();
        }
        let selects = self.transaction.selects();
        let was_interrupted = self.transaction.was_interrupted();
        let taken = self.transaction.take(&*self.worker.placement());
        // The commands behind a lost `SELECT` would run at other levels.
        self.closing |= selects && (was_interrupted || taken.as_ref().is_err_and(command::is_temporary));
        self.update_client_transaction();
        let mut execution = match taken.and_then(|execution| permitted.map(|()| execution)) {
            Ok(execution) => execution,
            Err(error) => return self.fail(error),
        };
        for (index, (command, arguments)) in execution.commands.iter_mut().enumerate() {
            self.request_report(command, arguments, Some(index));
            self.track_keys(command, arguments);
            self.attach_key_rules(command, arguments);
        }
        let reselect = (selects && !execution.watches.is_empty())
            .then(|| Deferred::Reselect(self.session.database(), self.session.selected));
        let (mut local, mut messages, mut held) = (Vec::new(), Vec::new(), Vec::new());
        for (index, command, arguments) in &execution.local {
            let reply = if subscribe::is_publish(command) {
                // Publish only once the transaction has run.
                messages.push((*index, subscribe::publication_of(command, arguments)));
                Value::Null
            } else if execution.location.is_some() && has_effects(command) {
                held.push((*index, *command, arguments.clone()));
                Value::Null
            } else {
                self.run_in_transaction(command, arguments)
            };
            local.push((*index, reply));
        }
        if !execution.publishing_scripts.is_empty() && !self.session.user.permits_all_channels() {
            return self.fail(subscribe::NO_CHANNELS);
        }
        let is_silent = messages.is_empty() && execution.publishing_scripts.is_empty();
        let publisher = (!is_silent).then(|| TransactionPublishes {
            publisher: self.publisher(),
            scripts: execution.publishing_scripts,
            messages,
        });
        let Some(location) = execution.location else {
            let mut replies: Vec<Value> = local.into_iter().map(|(_, reply)| reply).collect();
            return match publisher.map(|publisher| publisher.resolve(&mut replies)) {
                Some(publishing) => self.publish(Value::Array(replies), publishing),
                None => self.reply(Value::Array(replies)),
            };
        };
        let bytes: usize = execution.commands.iter().map(|(_, arguments)| command_bytes(arguments)).sum();
        let has_large_reply =
            execution.commands.iter().any(|(command, arguments)| returns_values(command, arguments));
        let bytes = bytes + self.expected_reply_bytes(has_large_reply);
        let is_write = execution.commands.iter().any(|(command, _)| command.kind == Kind::Write);
        let key = || execution.commands.iter().find_map(|(command, arguments)| first_key(command, arguments));
        self.classify(Class::Transaction, self.worker.traffic_rows.borrow().of(key));
        let call = Call::Transaction { commands: execution.commands, watches: execution.watches };
        let partition = self.worker.placement().group_at(location);
        let finish =
            Finisher::Transaction { local, publishes: publisher.map(Box::new), is_held: !held.is_empty() };
        self.pipeline.borrow_mut().has_aborted_exec = false;
        self.submit_one(partition, call, finish, is_write, bytes);
        self.deferred.extend(reselect);
        self.deferred.extend((!held.is_empty()).then_some(Deferred::FinishTransaction(held)));
    }

    pub(super) fn finish_transaction(&mut self, commands: Vec<(usize, &'static Command, Vec<Bytes>)>) {
        if self.pipeline.borrow().holds_transaction() {
            let run = |(index, command, arguments): (usize, _, Vec<Bytes>)| {
                (index, self.run_in_transaction(command, &arguments))
            };
            let replies = commands.into_iter().map(run).collect();
            self.pipeline.borrow_mut().release_transaction(replies);
        }
    }

    fn run_in_transaction(&mut self, command: &'static Command, arguments: &[Bytes]) -> Value {
        if command.name == "unwatch" {
            return Value::OK; // EXEC clears all watches
        }
        if let Some(reply) = self.unsubscribe_in_transaction(command, arguments) {
            return reply;
        }
        match command::run(command, arguments, &mut self.session, &self.worker.node.context) {
            Action::Reply(reply) => reply,
            Action::Scripts(request, reply) => {
                tokio::task::spawn_local(scripts::broadcast(self.worker.clone(), request, Value::OK));
                reply
            }
            Action::Close(reply) => {
                self.closing = true;
                reply
            }
            _ => Value::error("ERR Command not allowed inside a transaction"),
        }
    }

    pub(super) fn on_watch(&mut self, arguments: &[Bytes]) {
        let placement = self.worker.placement();
        match self.transaction.watch(&arguments[1..], &*placement) {
            Err(error) if command::is_temporary(&error) => {
                self.transaction.record_refused_watch(arguments[1..].iter().cloned());
                self.reply(error);
            }
            Err(error) => self.reply(error),
            Ok(watching) => {
                let partition = placement.group_at(watching.location);
                let call = Call::Fingerprint { keys: watching.keys.clone() };
                self.submit_one(partition, call, Finisher::Watch, false, command_bytes(arguments));
                self.deferred.push_back(Deferred::Watch(watching));
            }
        }
    }
}
