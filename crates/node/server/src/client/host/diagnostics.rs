//! Counts and times a connection's commands as they pass through dispatch.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use consort_data::Command;
use consort_data::registry::Kind;
use consort_process::clock::wall_clock_ms;
use consort_resp::Value;
use consort_session::dispatch::{Diagnostics, RunStage};
use consort_session::run::Run;
use consort_session::transaction::Transaction;
use consort_state::clients::monitor;
use consort_state::diagnostics::CommandId;
use consort_state::diagnostics::traffic::{Class, Row};

use super::ServerHost;
use crate::worker::audited::Audited;
use crate::worker::recorder::{Invocation, ReportedScripts};

impl Diagnostics for ServerHost {
    type Row = Row;

    fn rows(&self) -> impl Fn(&[u8]) -> Row + use<> {
        let rows = self.worker.traffic_rows.borrow().clone();
        move |key| rows.of(|| Some(key))
    }

    fn end_turn(&mut self, commands: u64) {
        if commands > 0 {
            self.context().stats.commands.add(commands);
        }
    }

    fn on_command(&mut self, command: &'static Command, arguments: &[Bytes], now_ms: u64) {
        self.session.touch(CommandId::of(command, arguments), now_ms);
    }

    fn on_single(&mut self, command: &'static Command, arguments: &[Bytes]) {
        let mut invocation =
            Invocation::new(CommandId::of(command, arguments), arguments, self.command_started);
        if self.picks_any(1) {
            invocation.samples = self.pick_command(arguments);
        }
        self.pipeline.borrow_mut().invocation = Some(invocation);
    }

    fn monitor_line(&self, database: u16, command: &'static Command, arguments: &[Bytes]) -> Option<String> {
        monitor::line(wall_clock_ms(), (database, &self.session.client.peer.to_string()), command, arguments)
    }

    fn on_admitted(
        &self,
        transaction: &Transaction,
        command: &'static Command,
        arguments: &[Bytes],
        now_ms: u64,
    ) {
        self.sample(transaction, command, arguments, now_ms);
        let Some(invocation) = &mut self.pipeline.borrow_mut().invocation else { return };
        if let [(_, sampled)] = &mut *invocation.samples {
            self.pick_keys(sampled, transaction, command, arguments);
        }
        // A queued command is recorded at `EXEC`.
        if invocation.is_audited() && !transaction.is_open() {
            invocation.audited = self.audited([(command, arguments)].into_iter());
        }
    }

    fn on_routed(&self, command: &Command, arguments: &[Bytes]) {
        let class = match command.kind {
            _ if command.numkeys > 0 && consort_data::script::is_script_command(command) => Class::Script,
            Kind::Write => Class::Write,
            Kind::Read | Kind::Server => Class::Read,
        };
        let row = match command.has_keys() || command.resolve(arguments).has_keys() {
            true => self.worker.traffic_rows.borrow().of(|| first_key(command, arguments)),
            false => Row::default(),
        };
        self.classify(class, row);
    }

    fn on_exec(&self, transaction: &Transaction) {
        if let Some(invocation) = &mut self.pipeline.borrow_mut().invocation {
            let queued = transaction.queued_commands();
            invocation.queued =
                queued.map(|(command, arguments)| CommandId::of(command, arguments)).collect();
            if invocation.queued.iter().any(|command| command.is_audited()) {
                invocation.audited = self.audited(transaction.queued_commands());
            }
        }
    }

    fn on_transaction_routed(&self, commands: &[(&'static Command, Vec<Bytes>)]) {
        let key = || commands.iter().find_map(|(command, arguments)| first_key(command, arguments));
        self.classify(Class::Transaction, self.worker.traffic_rows.borrow().of(key));
    }

    fn on_answer(&mut self, reply: &Value, has_run: bool) {
        let mut pipeline = self.pipeline.borrow_mut();
        let Some(invocation) = pipeline.invocation.take() else { return };
        let Some(recorder) = &mut pipeline.sink.recorder else { return };
        recorder.add(invocation, reply, has_run, None);
        self.command_started = recorder.flush().unwrap_or(self.command_started);
        self.reads_in_turn.set(0);
    }

    fn on_reads_sent(&mut self) {
        self.reads_started = self.command_started;
    }

    #[inline]
    fn on_reads_answered(&self, (run, reads): (&Run, Range<usize>), replies: &[u8]) {
        self.reads_in_turn.update(|count| count + reads.len() as u32);
        if self.picks_any(reads.len()) {
            self.pick_reads((run, reads), replies);
        }
    }

    fn on_run(&mut self, run: &Arc<Run>, members: Range<usize>, stage: RunStage, now_ms: u64) {
        self.sample_run(run, members.clone(), now_ms);
        let member = &run.list.members[members.end - 1];
        let row = self.worker.traffic_rows.borrow().of(|| Some(&member.keys(&run.list.arguments)[0]));
        let last = CommandId::of(member.command, &[]);
        self.session.touch(last, now_ms);
        let started = if stage == (RunStage::Answered { has_waited: true }) {
            self.reads_started
        } else {
            self.command_started
        };
        let mut invocation = Invocation::of_run(last, (run, members), row, Some(started));
        if stage == RunStage::Submitted && self.picks_any(run.count()) {
            invocation.samples = self.pick_from_run(run);
        }
        if run.has_scripts() {
            let database = self.session.database();
            invocation.scripts = Some(Box::new(ReportedScripts { database, ..ReportedScripts::default() }));
        }
        self.pipeline.borrow_mut().invocation = Some(invocation);
    }

    fn on_error(&self, text: &str) {
        self.context().stats.error(text);
    }

    fn on_protocol_error(&self) {
        self.context().stats.protocol_errors.add(1);
    }

    fn on_http(&self) {
        tracing::warn!(peer = %self.session.client.peer, "closed a connection that sent HTTP: possible cross-protocol attack");
    }
}

impl ServerHost {
    fn audited<'a>(
        &self,
        commands: impl Iterator<Item = (&'static Command, &'a [Bytes])>,
    ) -> Option<Box<Audited>> {
        Audited::of(commands, (&self.session.client, self.session.database()), self.context())
    }

    /// Sets the latency histogram that counts the command being dispatched.
    fn classify(&self, class: Class, row: Row) {
        if let Some(invocation) = &mut self.pipeline.borrow_mut().invocation {
            (invocation.class, invocation.row) = (class, row);
        }
    }
}

pub(super) fn first_key<'a>(command: &Command, arguments: &'a [Bytes]) -> Option<&'a [u8]> {
    let index = match command.keys.first {
        0 => *consort_data::route::keys_of(command, arguments).ok()?.first()?,
        first => first as usize,
    };
    arguments.get(index).map(|key| &key[..])
}
