//! Command dispatch: runs a command locally, queues it in a transaction, or submits it to the partitions that
//! hold its keys.
//!
//! Dispatch is synchronous; replies return through the [pipeline](crate::worker::replies). Commands that
//! depend on all earlier replies (`WATCH`, `WAIT`) act as barriers: no further command is accepted until
//! those have arrived.

mod actions;
mod admission;
mod busy;
mod databases;
mod last_write;
mod migrate;
mod multi;
mod pause;
mod route;
mod sampling;
mod scan;
mod scope;
mod scripts;
mod short_path;
mod submit;
mod subscribe;
mod wait;

use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Instant;

use bytes::Bytes;
use consort_core::Time;
use consort_data::Command;
use consort_data::registry::Kind;
use consort_replication::model::version::Version;
use consort_resp::{Protocol, Value};

use self::databases::Swap;
use self::last_write::WrittenGroups;
use self::submit::Submission;
use self::wait::WaitRequest;
use crate::base::clock::monotonic_ms;
use crate::base::random;
use crate::client::blocking::BlockedCommand;
use crate::client::transaction::{PendingWatch, Transaction};
use crate::command::Action;
use crate::config::profile::Profile;
use crate::ops::backup::ConnectionStream;
use crate::ops::export::RedisReplica;
use crate::state::Context;
use crate::state::diagnostics::CommandId;
use crate::state::pubsub::{ChannelKind, Subscriber, Subscriptions};
use crate::state::session::Session;
use crate::state::traffic::{Class, Row};
use crate::worker::Worker;
use crate::worker::replies::{ENCODE_BYTES, Invocation, Recorder, ReplyStyle, SharedPipeline};

/// The limit on one connection's in-flight commands and their expected replies. The last command accepted may
/// exceed it.
const MAX_IN_FLIGHT_BYTES: usize = 4 << 20;
/// The initial `Dispatch::max_reply_bytes`.
pub const REPLY_BYTES: usize = ENCODE_BYTES;
/// The overhead of an in-flight command, besides its arguments.
const COMMAND_OVERHEAD_BYTES: usize = 64;

const BUSY: Value =
    Value::Error(std::borrow::Cow::Borrowed("BUSY too many commands are in flight on this node"));

/// A step deferred until all earlier commands are answered.
#[derive(Debug)]
enum Deferred {
    /// Record the fingerprints returned for `WATCH`.
    Watch(PendingWatch),
    Wait(ReplyStyle, WaitRequest),
    Block(ReplyStyle, BlockedCommand, usize),
    Submit(Submission),
    CheckSwap(Swap),
    Swap(Swap),
    Migrate(Vec<Bytes>),
    /// Invalidate all cached keys after a flush, unless that has happened since this count.
    AfterFlush(u64),
    /// Continue a `SCAN` in the next partition, if its reply has room.
    Scan(&'static Command, Vec<Bytes>),
    /// Return to this database and profile if `EXEC` was aborted, so that its `SELECT` has no effect.
    Reselect(u16, Profile),
    /// Start a long-running action. A catalogue change affects the routing of later commands and can hide the
    /// keys of earlier ones.
    Begin(Action),
    /// Run a command that waited for a pause, for scripts from other nodes, or for the end of a script.
    Run(Vec<Bytes>),
    /// Run the server commands of a transaction, by reply index, if its other commands have run.
    FinishTransaction(Vec<(usize, &'static Command, Vec<Bytes>)>),
}

#[derive(Debug)]
pub struct Dispatch {
    worker: Rc<Worker>,
    session: Session,
    pipeline: SharedPipeline,
    transaction: Transaction,
    subscriptions: Subscriptions,
    /// The deferred steps in order. There can be several, because the request of a `WATCH` may itself be
    /// deferred.
    deferred: VecDeque<Deferred>,
    has_more_input: bool,
    /// Whether to try to coalesce `SET`s in this turn.
    may_coalesce: bool,
    /// The row and start of the `GET`s that another worker is answering. They are still in the input.
    awaited_gets: Option<(Row, Instant)>,
    /// No `GET`s are sent to another worker before this monotonic time.
    sends_gets_from_ms: u64,
    /// A read that any replica may serve, or a blocking command, is in flight. Later commands must not
    /// overtake it.
    exclusive: bool,
    blocked: bool,
    closing: bool,
    /// If set, the connection switches to exporting to this Redis replica instead of closing.
    pub follower: Option<RedisReplica>,
    backup: ConnectionStream,
    /// No command is accepted while this many reply bytes are unsent.
    pub max_reply_bytes: usize,
    in_flight_limit: usize,
    /// The partition count with which the in-flight commands were routed.
    partition_count: u32,
    /// The last switch of a keyspace move that the open transaction has followed.
    switched_at: u16,
    written: WrittenGroups,
    wrote_partitions: bool,
    /// The fewest followers guaranteed to hold one of its writes to the groups of `raft` keyspaces.
    group_followers: Option<i64>,
    /// The random state for commands that choose at random.
    seed: u64,
    /// The monotonic clock at the first command of this turn.
    turn_ms: Option<u64>,
    /// The start of this turn, or the end of its last command that the node answered itself.
    command_started: Instant,
    /// The deadline for the commands of this turn.
    turn_deadline: Option<Time>,
    commands: u64,
}

impl Dispatch {
    pub fn new(worker: Rc<Worker>, session: Session, pipeline: SharedPipeline) -> Dispatch {
        let partition_count = worker.partition_count();
        let in_flight_limit = worker.node.context.config.limits.in_flight.max(1);
        session.client.worker.store(worker.index, std::sync::atomic::Ordering::Relaxed);
        let subscriber = Subscriber { worker: worker.index, client: session.client.clone() };
        let subscriptions = Subscriptions::new(worker.node.context.channels.clone(), subscriber);
        pipeline.borrow_mut().recorder = Some(Recorder::new(&worker, session.client.clone()));
        Dispatch {
            worker,
            session,
            pipeline,
            transaction: Transaction::default(),
            subscriptions,
            deferred: VecDeque::new(),
            has_more_input: false,
            may_coalesce: true,
            awaited_gets: None,
            sends_gets_from_ms: 0,
            exclusive: false,
            max_reply_bytes: REPLY_BYTES,
            blocked: false,
            closing: false,
            follower: None,
            backup: ConnectionStream::default(),
            in_flight_limit,
            partition_count,
            switched_at: 0,
            written: WrittenGroups::default(),
            wrote_partitions: false,
            group_followers: None,
            seed: random::number(),
            turn_ms: None,
            command_started: Instant::now(),
            turn_deadline: None,
            commands: 0,
        }
    }

    pub fn context(&self) -> &Context {
        &self.worker.node.context
    }

    /// The read buffer shared by all connections of the worker.
    pub fn scratch(&self) -> std::cell::RefMut<'_, Box<[u8]>> {
        self.worker.scratch.borrow_mut()
    }

    pub fn protocol(&self) -> Protocol {
        self.session.protocol
    }

    pub fn is_authenticated(&self) -> bool {
        self.session.authenticated
    }

    /// Whether the connection closes once all commands are answered.
    pub fn is_closing(&self) -> bool {
        self.closing
    }

    pub fn is_draining(&self) -> bool {
        self.worker.is_draining()
    }

    pub fn has_deferred(&self) -> bool {
        !self.deferred.is_empty() || self.awaited_gets.is_some()
    }

    /// The client may disconnect long before a blocking command ends.
    pub fn is_blocked(&self) -> bool {
        self.blocked
    }

    /// Whether the command in flight must be answered before another is accepted.
    pub fn is_exclusive(&self) -> bool {
        self.exclusive
    }

    /// Runs any deferred steps that are due and returns whether another command can be accepted.
    pub fn accepts_more(&mut self) -> bool {
        if self.closing {
            return false;
        }
        if self.awaited_gets.is_some() {
            return self.pipeline.borrow().answered_gets.is_some();
        }
        if self.worker.busy_error().is_some() {
            return self.accepts_during_script();
        }
        let mut in_flight = self.pipeline.borrow().in_flight();
        let partition_count = self.worker.partition_count();
        if partition_count != self.partition_count {
            // A partition was split. New commands may go to the child and must not overtake those sent to the
            // parent.
            if in_flight > 0 {
                return false;
            }
            self.session.router.on_split(&self.worker.placement(), self.partition_count);
            self.partition_count = partition_count;
        }
        if self.switched_at != self.worker.switched_at() {
            self.switched_at = self.worker.switched_at();
            self.transaction.relocate(&*self.worker.placement());
        }
        while !self.deferred.is_empty() {
            if in_flight > 0 {
                return false;
            }
            self.run_deferred();
            // The deferred step is now in flight and may have to run exclusively.
            in_flight = self.pipeline.borrow().in_flight();
        }
        self.exclusive &= in_flight > 0;
        self.blocked &= in_flight > 0;
        let pipeline = self.pipeline.borrow();
        !self.exclusive
            && pipeline.len() < self.in_flight_limit
            && pipeline.in_flight_bytes() < MAX_IN_FLIGHT_BYTES
            && pipeline.reply_bytes() < self.max_reply_bytes
            && self.worker.has_room_for(pipeline.in_flight_parts(), pipeline.in_flight_bytes())
    }

    /// Defers a step, and all later commands, until the earlier commands are answered.
    fn defer(&mut self, next: Deferred) {
        self.deferred.push_back(next);
        if self.pipeline.borrow().in_flight() == 0 {
            self.run_deferred();
        }
    }

    /// All earlier commands must have been answered.
    fn run_deferred(&mut self) {
        match self.deferred.pop_front() {
            Some(Deferred::Watch(watching)) => {
                let fingerprints = self.pipeline.borrow_mut().take_fingerprints();
                self.transaction.complete_watch(watching, fingerprints);
                let watched = self.transaction.watches();
                self.session.client.watched.store(watched, std::sync::atomic::Ordering::Relaxed);
            }
            Some(Deferred::Wait(reply_mode, wait)) => self.begin_wait(reply_mode, wait),
            Some(Deferred::Block(reply_mode, blocked, bytes)) => {
                self.begin_blocking(reply_mode, blocked, bytes)
            }
            Some(Deferred::Reselect(database, profile)) if self.pipeline.borrow().has_aborted_exec => {
                self.session.select(database, profile);
            }
            Some(Deferred::CheckSwap(swap)) => self.check_swap(swap),
            Some(Deferred::Swap(swap)) => self.swap(swap),
            Some(Deferred::Submit(submission)) => self.submit_deferred(submission),
            Some(Deferred::AfterFlush(before)) => {
                self.worker.bus.send_to_subscribers(self.context().tracking.invalidate_all_once(before));
            }
            Some(Deferred::Migrate(arguments)) => self.begin_migrate(&arguments),
            Some(Deferred::Scan(command, arguments)) => self.continue_scan(command, arguments),
            Some(Deferred::Begin(action)) => self.begin_action(action),
            Some(Deferred::Run(arguments)) => self.run(arguments, true),
            Some(Deferred::FinishTransaction(commands)) => self.finish_transaction(commands),
            Some(Deferred::Reselect(..)) | None => {}
        }
    }

    /// Resets the idle timer of a client that is slowly reading its replies.
    pub fn mark_active(&self) {
        self.session.client.mark_active();
    }

    /// Records that the client's next command is sent after all earlier replies.
    pub fn on_all_replies_sent(&mut self) {
        self.transaction.on_replies_received();
    }

    /// Begins a turn of the connection at its first command, and returns the turn's monotonic time.
    fn begin_turn(&mut self) -> u64 {
        if self.turn_ms.is_none() {
            self.session.follow(&self.worker.node.context.users);
            (self.command_started, self.turn_deadline) = (Instant::now(), None);
        }
        *self.turn_ms.get_or_insert_with(monotonic_ms)
    }

    /// Ends a turn of the connection, with `unread` bytes of input left unparsed.
    pub fn end_turn(&mut self, unread: usize) {
        if self.commands > 0 {
            self.context().stats.commands.add(self.commands);
            self.commands = 0;
        }
        (self.turn_ms, self.may_coalesce) = (None, true);
        if unread > 0 {
            self.session.client.mark_active();
        }
        self.note_input(unread);
    }

    pub fn note_input(&self, bytes: usize) {
        self.session.client.input_bytes.store(bytes, std::sync::atomic::Ordering::Relaxed);
    }

    pub fn note_unsent(&self, bytes: usize) {
        self.session.client.output_bytes.store(bytes, std::sync::atomic::Ordering::Relaxed);
    }

    pub fn run(&mut self, arguments: Vec<Bytes>, has_more_input: bool) {
        self.dispatch(arguments, has_more_input);
        // Pub/sub commands and `SHUTDOWN` neither reply in the usual way nor take a slot.
        if self.deferred.is_empty() {
            self.record_answer(&Value::OK, true);
        }
    }

    fn dispatch(&mut self, mut arguments: Vec<Bytes>, has_more_input: bool) {
        self.commands += 1;
        self.has_more_input = has_more_input;
        let Some(name) = arguments.first() else { return };
        let Some(command) = Command::lookup(name) else {
            // Guards against cross-protocol attacks: a web page can send HTTP to any port, with commands in
            // the body.
            if name.eq_ignore_ascii_case(b"post") || name.eq_ignore_ascii_case(b"host:") {
                tracing::warn!(peer = %self.session.client.peer, "closed a connection that sent HTTP: possible cross-protocol attack");
                self.closing = true;
                return;
            }
            return self.fail(unknown_command(&arguments));
        };
        let now_ms = self.begin_turn();
        if let Some(paused) = self.context().pause.current(now_ms)
            && self.is_paused(paused, command, &arguments)
        {
            return self.wait_for_pause(arguments);
        }
        if self.worker.paused_keys().is_some_and(|moving| self.uses_keys(&moving, command, &arguments)) {
            return self.wait_for_switch(arguments);
        }
        // As in Redis, `CLIENT CACHING` outlasts other `CLIENT` commands.
        if let Some(tracking) = self.session.tracking.as_mut().filter(|_| command.name != "client") {
            tracking.begin_command(self.transaction.is_open());
        }
        let id = CommandId::of(command, &arguments);
        self.session.touch(id, now_ms);
        let invocation = Invocation::new(id, &arguments, self.command_started, self.context());
        self.pipeline.borrow_mut().invocation = Some(invocation);
        if let Err(error) = self.admit(command, &arguments) {
            return self.refuse(command, &arguments, error);
        }
        if let Some(error) = self.worker.busy_error()
            && !busy::runs_during_script(command, &arguments)
        {
            return self.refuse_during_script(command, arguments, error);
        }
        if self.context().channels.has_monitors() {
            self.notify_monitors(command, &arguments);
        }
        if (command.group == "pubsub" || self.subscriptions.has_any()) && self.run_pubsub(command, &arguments)
        {
            return;
        }
        if let Err(error) = self.check_routable(command) {
            return self.refuse(command, &arguments, error);
        }
        let called = command;
        let command = match self.expand_script(command, &mut arguments) {
            Ok(command) => command,
            Err(error) => return self.fail(error),
        };
        if let Err(error) = self.qualify(command, &mut arguments) {
            return self.fail(error);
        }
        self.sample(command, &arguments, now_ms);
        match command.name {
            "multi" => self.on_multi(),
            "exec" => self.on_exec(),
            "discard" => self.on_discard(),
            "watch" => self.on_watch(&arguments),
            "unwatch" if !self.transaction.is_open() => {
                self.transaction.unwatch();
                self.session.client.watched.store(0, std::sync::atomic::Ordering::Relaxed);
                self.reply(Value::OK);
            }
            "wait" if !self.transaction.is_open() => self.on_wait(&arguments),
            "waitaof" if !self.transaction.is_open() => self.on_wait_aof(&arguments),
            "monitor" if !self.transaction.is_open() => {
                self.subscriptions.subscribe(ChannelKind::Monitor, &Bytes::new());
                self.reply(Value::OK);
            }
            "reset" | "quit" => self.run_local(command, &arguments),
            _ if self.transaction.is_open() => self.queue(called, command, arguments),
            "migrate" => self.defer(Deferred::Migrate(arguments)),
            "idempotent" => self.on_idempotent(arguments),
            "swapdb" => self.on_swapdb(command, arguments),
            // A subcommand may be of kind `Server` even if its container is not (`MEMORY DOCTOR`, unlike
            // `MEMORY USAGE key`).
            _ if command.resolve(&arguments).kind == Kind::Server => self.run_local(command, &arguments),
            "backup" => match self.worker.placement().version.require(Version::V2, "BACKUP LOAD") {
                Ok(()) => self.route(command, arguments, None),
                Err(reason) => self.fail(Value::error(format!("ERR {reason}"))),
            },
            _ => match consort_data::blocking(command.name, &arguments) {
                Some(blocking) => self.block(command, arguments, blocking),
                None => self.route(command, arguments, None),
            },
        }
    }

    fn deadline(&mut self) -> Time {
        match self.turn_ms {
            Some(_) => *self.turn_deadline.get_or_insert_with(|| self.worker.deadline()),
            None => self.worker.deadline(),
        }
    }

    /// Call exactly once per command, after it ran.
    fn reply_mode(&mut self) -> ReplyStyle {
        ReplyStyle { protocol: self.session.protocol, silent: !self.session.sends_reply() }
    }

    /// Sets the latency histogram that counts the command being dispatched.
    fn classify(&self, class: Class, row: Row) {
        if let Some(invocation) = &mut self.pipeline.borrow_mut().invocation {
            (invocation.class, invocation.row) = (class, row);
        }
    }

    fn record_answer(&mut self, reply: &Value, has_run: bool) {
        if let Some(now) = self.pipeline.borrow_mut().record_answer(reply, has_run) {
            self.command_started = now;
        }
    }

    fn reply(&mut self, reply: Value) {
        self.record_answer(&reply, true);
        if let Value::Error(text) = &reply {
            self.context().stats.error(text);
        }
        let reply_mode = self.reply_mode();
        self.pipeline.borrow_mut().ready(reply_mode, reply);
    }

    /// Replies with an error, which also aborts an open transaction.
    fn fail(&mut self, error: Value) {
        self.transaction.abort(&error);
        self.record_answer(&error, false);
        self.reply(error);
    }
}

fn first_key<'a>(command: &Command, arguments: &'a [Bytes]) -> Option<&'a [u8]> {
    let index = match command.keys.first {
        0 => *consort_data::route::keys_of(command, arguments).ok()?.first()?,
        first => first as usize,
    };
    arguments.get(index).map(|key| &key[..])
}

fn command_bytes(arguments: &[Bytes]) -> usize {
    arguments.iter().map(|argument| argument.len() + 32).sum::<usize>() + COMMAND_OVERHEAD_BYTES
}

/// Redis' error for an unknown command, with the name and the first arguments, each truncated to 128 bytes.
fn unknown_command(arguments: &[Bytes]) -> Value {
    let text = |bytes: &Bytes| {
        let truncated = &bytes[..bytes.len().min(128)];
        String::from_utf8_lossy(truncated).replace(['\r', '\n'], " ")
    };
    let name = arguments.first().map(text).unwrap_or_default();
    let mut beginning = String::new();
    for argument in arguments.iter().skip(1) {
        if beginning.len() >= 128 {
            break;
        }
        beginning.push_str(&format!("'{}' ", text(argument)));
    }
    Value::error(format!("ERR unknown command '{name}', with args beginning with: {beginning}"))
}
