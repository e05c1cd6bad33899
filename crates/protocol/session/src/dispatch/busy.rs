//! Commands that arrive while a long script runs on this worker. They run inside the script's call stack,
//! where the worker's shard is in use, so only those that touch nothing but the connection are allowed.

use bytes::Bytes;
use consort_data::Command;
use consort_resp::Value;

use super::admission::{changes_state, subscribes};
use super::{Deferred, Dispatch, Host};

pub(super) fn runs_during_script(command: &Command, arguments: &[Bytes]) -> bool {
    const ALLOWED: [&str; 18] = [
        "auth",
        "client|getname",
        "client|id",
        "client|reply",
        "client|setinfo",
        "client|setname",
        "consort|status",
        "discard",
        "function|kill",
        "function|stats",
        "hello",
        "multi",
        "quit",
        "readonly",
        "script|kill",
        "select",
        "shutdown",
        "unwatch",
    ];
    ALLOWED.contains(&command.resolve(arguments).name)
}

impl<H: Host> Dispatch<H> {
    pub(super) fn accepts_during_script(&self) -> bool {
        let pipeline = self.pipeline.borrow();
        self.deferred.is_empty()
            && pipeline.in_flight() == 0
            && pipeline.reply_bytes() < self.max_reply_bytes
            && !self.host.is_killed()
    }

    /// A change to the connection's state waits instead, since later commands must not run without it.
    pub(super) fn refuse_during_script(
        &mut self,
        command: &Command,
        arguments: Vec<Bytes>,
        error: &'static str,
    ) {
        let can_fail = command.name == "watch" || subscribes(command);
        match command.name == "reset" || (changes_state(command, &arguments) && !can_fail) {
            true => self.deferred.push_back(Deferred::Run(arguments)),
            false => self.refuse(command, &arguments, Value::error(error)),
        }
    }
}
