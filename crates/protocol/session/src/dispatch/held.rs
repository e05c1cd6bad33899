//! The server commands of a transaction. They run in order after its commands on keys, and only if those have
//! run. Some wait for other nodes, and the reply of `EXEC` is held meanwhile.

use std::collections::VecDeque;

use bytes::Bytes;
use consort_data::Command;
use consort_resp::Value;

use super::{Deferred, Dispatch, Host, subscribe};

#[derive(Debug, Default)]
pub(super) struct HeldCommands {
    /// Each with the index of its reply.
    pub commands: VecDeque<(usize, &'static Command, Vec<Bytes>)>,
    /// The index of the command in flight.
    awaited: Option<usize>,
    /// The connection closes after the last command.
    closes: bool,
}

/// The other commands are answered when `EXEC` arrives, so they do not stall a pipeline of transactions.
pub(super) fn must_hold(command: &Command) -> bool {
    !matches!(command.name, "ping" | "echo" | "select" | "unwatch") && !subscribe::is_publish(command)
}

impl<H: Host> Dispatch<H> {
    pub(super) fn finish_transaction(&mut self, mut held: HeldCommands) {
        if !self.pipeline.borrow().holds_transaction() {
            // The commands behind a lost login would run as another user.
            let logs_in =
                held.commands.iter().any(|(_, command, _)| matches!(command.name, "auth" | "hello"));
            self.closing |= logs_in && !self.pipeline.borrow().has_aborted_exec;
            return;
        }
        if let Some(index) = held.awaited.take() {
            let mut pipeline = self.pipeline.borrow_mut();
            let reply = pipeline.take_held_reply().expect("nothing is in flight");
            pipeline.fill_transaction(index, reply, self.host.state().protocol);
        }
        while let Some((index, command, arguments)) = held.commands.pop_front() {
            self.runs_held_command = true;
            // An earlier command may have changed the user.
            let denial = self.host.permit(command, &arguments, true).err();
            let reply = denial.or_else(|| self.run_in_transaction(command, &arguments));
            self.runs_held_command = false;
            held.closes |= std::mem::take(&mut self.closing);
            let Some(reply) = reply else {
                held.awaited = Some(index);
                return self.deferred.push_front(Deferred::FinishTransaction(held));
            };
            self.pipeline.borrow_mut().fill_transaction(index, reply, self.host.state().protocol);
        }
        self.closing |= held.closes;
        self.pipeline.borrow_mut().release_transaction();
    }

    /// Returns `None` if the reply arrives later.
    pub(super) fn run_in_transaction(
        &mut self,
        command: &'static Command,
        arguments: &[Bytes],
    ) -> Option<Value> {
        match command.name {
            // `EXEC` has cleared all watches.
            "unwatch" => Some(Value::OK),
            "time" => Some(self.time()),
            "wait" | "waitaof" => Some(self.wait_in_transaction(arguments)),
            _ => self
                .subscribe_in_transaction(command, arguments)
                .or_else(|| H::run_in_transaction(self, command, arguments)),
        }
    }
}
