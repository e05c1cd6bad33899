//! Follows a connection's commands from arrival to reply, and adds them to the node's
//! [diagnostics](consort_state::diagnostics) before the replies are sent.

use std::cell::RefCell;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use consort_cluster::health::Outcomes;
use consort_cluster::model::request::Reply;
use consort_cluster::model::run::{is_script, outcome_of, reply_at};
use consort_config::runtime::Settings;
use consort_data::script::{CallCounts, Denial, ScriptReport};
use consort_data::{Command, KeyLocator, NO_FREQUENCY};
use consort_process::clock::wall_clock_ms;
use consort_resp::{ErrorCode, Value};
use consort_session::run::Run;
use consort_session::tracking;
use consort_session::tracking::ChangeMark;
use consort_state::Context;
use consort_state::clients::{Client, monitor};
use consort_state::diagnostics::audit::Event;
use consort_state::diagnostics::traffic::{Class, Row};
use consort_state::diagnostics::{CommandId, Completion, LatencyEvents, SlowCall, SlowLog, wire_size};

use crate::worker::Worker;
use crate::worker::audited::Audited;
use crate::worker::bus::Bus;
use crate::worker::load::Samples;

/// The limits on a thread's spare argument lists, and on the capacity of each.
const MAX_SPARE_LISTS: usize = 1024;
const MAX_SPARE_ARGUMENTS: usize = 8;

thread_local! {
    /// Empty argument lists of recorded commands, so that most commands allocate none.
    static SPARE_LISTS: RefCell<Vec<Vec<Bytes>>> = const { RefCell::new(Vec::new()) };
}

/// One command of a client, or several of a run.
#[derive(Debug)]
pub struct Invocation {
    command: CommandId,
    pub class: Class,
    pub row: Row,
    /// `None` for a blocking command, whose wait does not count.
    started: Option<Instant>,
    /// The first arguments, for the slow log.
    arguments: Vec<Bytes>,
    argument_count: u32,
    calls: u32,
    /// 0 for a run, which has no large commands.
    request_bytes: u64,
    /// For `EXEC`: the commands of the transaction.
    pub queued: Box<[CommandId]>,
    pub scripts: Option<Box<ReportedScripts>>,
    pub audited: Option<Box<Audited>>,
    pub samples: Samples,
    /// The run, which has the arguments instead, and the index of the first call in it.
    run: Option<(Arc<Run>, usize)>,
}

/// The scripts of a command that were asked for a [report](ScriptReport).
#[derive(Debug, Default)]
pub struct ReportedScripts {
    /// Their indexes among the commands that a transaction sends; empty for a lone script.
    pub indexes: Vec<usize>,
    pub database: u16,
    /// If the connection tracks the scripts' reads: the mark from before they were sent.
    pub tracked_since: Option<ChangeMark>,
    /// The codes of the errors that they have returned, which in a run may look like refusals.
    pub own_errors: RefCell<Vec<ErrorCode>>,
}

impl Invocation {
    pub fn new(command: CommandId, arguments: &[Bytes], started: Instant) -> Invocation {
        let mut first = SPARE_LISTS.with_borrow_mut(Vec::pop).unwrap_or_default();
        first.extend_from_slice(&arguments[..arguments.len().min(SlowLog::MAX_ARGUMENTS)]);
        Invocation {
            arguments: first,
            argument_count: arguments.len() as u32,
            request_bytes: wire_size::of_request(arguments),
            ..Invocation::of(command, Some(started))
        }
    }

    pub fn of_run(
        command: CommandId,
        (run, members): (&Arc<Run>, Range<usize>),
        row: Row,
        started: Option<Instant>,
    ) -> Invocation {
        let class = match command.command() {
            command if command.is_read() => Class::Read,
            command if is_script(command) => Class::Script,
            _ => Class::Write,
        };
        let (calls, run) = (members.len() as u32, Some((run.clone(), members.start)));
        Invocation { class, row, calls, run, ..Invocation::of(command, started) }
    }

    #[inline]
    fn of(command: CommandId, started: Option<Instant>) -> Invocation {
        Invocation {
            command,
            class: Class::default(),
            row: Row::default(),
            started,
            arguments: Vec::new(),
            argument_count: 0,
            calls: 1,
            request_bytes: 0,
            queued: Box::default(),
            scripts: None,
            audited: None,
            samples: Box::default(),
            run: None,
        }
    }

    fn add_to(&self, log: &mut SlowLog, call: SlowCall<'_>) {
        let count = self.calls as usize;
        match &self.run {
            Some((run, first)) => log.add_pipeline(call, run.list.encode(*first..first + count), count),
            None => log.add(call, &self.arguments, self.argument_count as usize),
        }
    }

    #[inline]
    pub fn is_audited(&self) -> bool {
        self.command.is_audited()
    }

    pub(super) fn exclude_wait(&mut self) {
        self.started = None;
    }
}

fn slow_threshold(settings: &Settings) -> Option<Duration> {
    let micros = settings.slow_log_micros.get();
    (micros as i64 >= 0).then(|| Duration::from_micros(micros))
}

#[derive(Debug)]
pub struct Recorder {
    bus: Arc<Bus>,
    worker: usize,
    client: Arc<Client>,
    /// With each command that partitions answered, whether it is a write.
    answered: Vec<(Invocation, Completion, Option<bool>)>,
}

impl Recorder {
    pub fn new(worker: &Worker, client: Arc<Client>) -> Recorder {
        Recorder { bus: worker.bus.clone(), worker: worker.index, client, answered: Vec::new() }
    }

    /// `is_write` is `None` if the node answered the command itself.
    pub fn add(&mut self, mut invocation: Invocation, reply: &Value, has_run: bool, is_write: Option<bool>) {
        for (index, sampled) in &mut std::mem::take(&mut invocation.samples) {
            sampled.reply_bytes =
                wire_size::of_reply(if invocation.calls > 1 { reply_at(reply, *index) } else { reply });
        }
        match invocation.run.take() {
            Some(run) => self.add_run(&invocation, run, reply, has_run),
            None => self.add_one(invocation, reply, has_run, is_write),
        }
    }

    #[inline]
    fn add_one(&mut self, mut invocation: Invocation, reply: &Value, has_run: bool, is_write: Option<bool>) {
        if let Some(mut audited) = invocation.audited.take() {
            audited.on_reply(reply, !invocation.queued.is_empty());
        }
        if let Value::Error(text) = reply {
            self.count_failure(&invocation, text, has_run);
        }
        if let (Value::Array(replies), false) = (reply, invocation.queued.is_empty()) {
            let context = self.bus.context();
            let mut commands = context.diagnostics.commands().of_worker(self.worker);
            for (command, reply) in invocation.queued.iter().zip(replies) {
                commands.count(*command, completion_of(reply), 1);
                if let Value::Error(text) = reply {
                    context.stats.error(text);
                }
            }
        }
        if has_run {
            self.log_if_large(&invocation, reply);
        }
        let completion = if has_run { completion_of(reply) } else { Completion::Rejected };
        self.answered.push((invocation, completion, is_write));
    }

    fn add_run(&mut self, whole: &Invocation, (run, first): (Arc<Run>, usize), reply: &Value, has_run: bool) {
        let large_bytes = self.bus.context().settings.large_reply_bytes.get();
        let is_usual = |reply: &Value| !reply.is_error() && wire_size::of_reply(reply) < large_bytes;
        let is_own = |reply: &Value| {
            let known = whole.scripts.as_ref().zip(reply.error_code());
            known.is_some_and(|(scripts, code)| scripts.own_errors.borrow().contains(&code))
        };
        for (command, same) in run.list.by_command(first..first + whole.calls as usize) {
            let part = |members| {
                Invocation::of_run(CommandId::of(command, &[]), (&run, members), whole.row, whole.started)
            };
            let (mut replies, is_write) =
                (same.clone().map(|index| reply_at(reply, index)), Some(!command.is_read()));
            if matches!(reply, Value::Simple(_)) || replies.all(is_usual) {
                self.answered.push((part(same), Completion::Succeeded, is_write));
                continue;
            }
            for (index, reply) in same.map(|index| (index, reply_at(reply, index))) {
                let outcome =
                    if is_own(reply) { Reply::Done(Value::Null) } else { outcome_of(reply.clone()) };
                let stats = &self.bus.context().stats;
                let has_run = has_run && !matches!(outcome, Reply::Refused(_));
                stats.replies_refused.add((!has_run).into());
                stats.replies_unknown.add(matches!(outcome, Reply::Unknown(_)).into());
                self.add_one(part(index..index + 1), reply, has_run, is_write);
            }
        }
    }

    fn log_if_large(&self, invocation: &Invocation, reply: &Value) {
        let Context { settings, diagnostics, .. } = self.bus.context();
        let add = |log: &mut SlowLog, bytes, max_entries: u64| {
            let (command, max_entries) = (invocation.command.command(), max_entries as usize);
            let (duration, bytes) = (Duration::ZERO, Some(bytes));
            invocation.add_to(log, SlowCall { command, duration, bytes, client: &self.client, max_entries });
        };
        let (request_bytes, reply_bytes) = (invocation.request_bytes, wire_size::of_reply(reply));
        if request_bytes >= settings.large_request_bytes.get() {
            let max_entries = settings.large_request_entries.get();
            add(&mut diagnostics.large_requests().lock(), request_bytes, max_entries);
        }
        if reply_bytes >= settings.large_reply_bytes.get() {
            add(&mut diagnostics.large_replies().lock(), reply_bytes, settings.large_reply_entries.get());
        }
    }

    #[cold]
    fn count_failure(&self, invocation: &Invocation, error: &str, has_run: bool) {
        let is_failure = |code: &ErrorCode| match invocation.class {
            // An administrative command may be refused while all keys are served.
            Class::Server => matches!(code, ErrorCode::Busy | ErrorCode::Loading | ErrorCode::OutOfMemory),
            // A script may return any error.
            Class::Script if has_run => matches!(code, ErrorCode::Unknown | ErrorCode::OutOfMemory),
            _ => Outcomes::is_failure(*code),
        };
        if let Some(code) = ErrorCode::of(error).filter(is_failure) {
            self.bus.context().diagnostics.traffic().record_failure(
                invocation.row,
                invocation.class,
                code,
                invocation.calls.into(),
            );
        }
    }

    /// `redis-cli --hotkeys` asks for every key's frequency and stops at an error. Once any keyspace counts
    /// frequencies, which a key's table cannot know, the keys of the others therefore have 0.
    #[cold]
    pub(super) fn default_frequency(&self, invocation: &Invocation, reply: &mut Value) {
        if invocation.command.command().name == "object|freq" && *reply == Value::error(NO_FREQUENCY) {
            let state = self.bus.context().cluster.state();
            if state.placement.memory_limits.values().any(|limit| limit.eviction.counts_frequency()) {
                *reply = Value::Integer(0);
            }
        }
    }

    /// Removes the scripts' reports from a partition's reply, and acts on them.
    pub(super) fn take_reports(&self, invocation: &Invocation, reply: &mut Value) {
        let Some(scripts) = &invocation.scripts else { return };
        let take = |reply: &mut Value| {
            let Some(report) = ScriptReport::detach(reply) else { return };
            scripts.own_errors.borrow_mut().extend(reply.error_code());
            self.on_report(scripts, report);
        };
        match reply {
            Value::Array(replies) if invocation.run.is_some() => replies.iter_mut().for_each(take),
            Value::Array(replies) => {
                scripts.indexes.iter().for_each(|index| replies.get_mut(*index).into_iter().for_each(take));
            }
            reply => take(reply),
        }
    }

    fn on_report(&self, scripts: &ReportedScripts, report: ScriptReport) {
        let context = self.bus.context();
        for (name, CallCounts { succeeded, failed, rejected }) in report.counts {
            let Some(command) = CommandId::named(&name) else { continue };
            if succeeded > 0 && command.is_audited() {
                let name = command.command().name;
                let text = format!("{} in a script", name.replace('|', " ").to_ascii_uppercase());
                let event = Event::of_client(name, text, &self.client.names().user, self.client.peer);
                context.record_event(event);
            }
            let mut commands = context.diagnostics.commands().of_worker(self.worker);
            commands.count(command, Completion::Succeeded, succeeded);
            commands.count(command, Completion::Failed, failed);
            commands.count(command, Completion::Rejected, rejected);
        }
        for (prefix, count) in report.errors {
            context.stats.add_errors(&String::from_utf8_lossy(&prefix), count);
        }
        for denial in report.denials {
            let (reason, object) = match denial {
                Denial::Command(name) => ("command", name),
                Denial::Key(key) => ("key", key),
                Denial::Channel(channel) => ("channel", channel),
            };
            context.users.log_denial(&self.client, reason, "lua", object, self.client.names().user);
        }
        for arguments in report.commands {
            let command = arguments.first().and_then(|name| Command::lookup(name));
            let from = (scripts.database, "lua");
            if let Some(line) =
                command.and_then(|command| monitor::line(wall_clock_ms(), from, command, &arguments))
            {
                self.bus.send_to_subscribers(context.clients.channels().monitor_deliveries(line));
            }
        }
        if let Some(since) = scripts.tracked_since {
            let state = context.cluster.state();
            let placement = &state.placement;
            let is_observed =
                |key: &[u8]| tracking::observes(&*state, placement.group_at(placement.location_of(key)));
            let invalidations =
                context.clients.tracking().track_after_read(self.client.id, report.keys, since, is_observed);
            self.bus.send_to_subscribers(invalidations);
        }
    }

    /// Records the answered commands as ending now, and returns that time if there were any.
    pub fn flush(&mut self) -> Option<Instant> {
        if self.answered.is_empty() {
            return None;
        }
        let (context, now) = (self.bus.context(), Instant::now());
        let (settings, diagnostics) = (&context.settings, &context.diagnostics);
        let (slow, spike_ms) = (slow_threshold(&context.settings), settings.latency_threshold_ms.get());
        let mut commands = diagnostics.commands().of_worker(self.worker);
        // The commands of a pipeline start together.
        let (mut started, mut duration) = (None, Duration::ZERO);
        for &(ref invocation, completion, is_write) in &self.answered {
            if started != invocation.started {
                started = invocation.started;
                duration = started.map_or(Duration::ZERO, |started| now - started);
            }
            let calls = invocation.calls.into();
            commands.record(invocation.command, completion, duration, calls);
            if started.is_some() {
                diagnostics.traffic().record(self.worker, invocation.row, invocation.class, duration, calls);
                if let Some(is_write) = is_write {
                    context.stats.record_latency(is_write, duration, calls);
                }
            }
            if completion == Completion::Rejected {
                continue;
            }
            if slow.is_some_and(|slow| duration >= slow) {
                let (command, max_entries) =
                    (invocation.command.command(), settings.slow_log_entries.get() as usize);
                let call = SlowCall { command, duration, bytes: None, client: &self.client, max_entries };
                invocation.add_to(&mut diagnostics.slow_log().lock(), call);
            }
            if LatencyEvents::is_spike(duration, spike_ms) {
                let is_fast = invocation.command.command().has_flag("fast");
                diagnostics.events().lock().add(if is_fast { "fast-command" } else { "command" }, duration);
            }
        }
        drop(commands);
        SPARE_LISTS.with_borrow_mut(|spare| {
            for (Invocation { mut arguments, run, .. }, ..) in self.answered.drain(..) {
                if let Some((run, _)) = run {
                    run.recycle();
                } else if spare.len() < MAX_SPARE_LISTS && arguments.capacity() <= MAX_SPARE_ARGUMENTS {
                    arguments.clear();
                    spare.push(arguments);
                }
            }
        });
        Some(now)
    }
}

fn completion_of(reply: &Value) -> Completion {
    if reply.is_error() { Completion::Failed } else { Completion::Succeeded }
}
