//! Command dispatch: runs a command locally, queues it in a transaction, or submits it to the partitions that
//! hold its keys.
//!
//! Dispatch is synchronous; replies return through the [pipeline](crate::replies). Commands that
//! depend on all earlier replies (`WATCH`, `WAIT`) act as barriers: no further command is accepted until
//! those have arrived.

mod admission;
mod busy;
mod databases;
mod held;
mod host;
mod input;
mod last_write;
mod multi;
mod reads;
mod route;
mod run;
mod scan;
mod scope;
mod sequence;
mod submit;
mod subscribe;
mod suspend;
mod wait;
mod write_run;

use std::collections::VecDeque;
use std::rc::Rc;

use bytes::Bytes;
use consort_cluster::model::cross_group::Joined;
use consort_data::Command;
use consort_data::registry::Kind;
use consort_data::script::clock;
use consort_resp::Value;
use consort_types::Time;

pub use self::admission::{changes_state, is_client_subcommand, subscribes};
use self::databases::Swap;
use self::held::HeldCommands;
pub use self::host::{Admission, Diagnostics, Host, HostPipeline, RunStage, ScriptPlace, Scripts};
pub use self::input::Progress;
use self::last_write::WrittenGroups;
use self::reads::Reads;
use self::sequence::Sequence;
use self::submit::Submission;
use self::suspend::Streak;
pub use self::suspend::Suspended;
use self::wait::WaitRequest;
use crate::blocking::BlockedCommand;
use crate::bug::Bug;
use crate::client::Client;
use crate::errors::unknown_command;
use crate::node::{ClientOf, Node};
use crate::pubsub::{ChannelKind, Subscriptions};
use crate::replies::{ENCODE_BYTES, Finisher, ReplySlot, ReplyStyle};
use crate::transaction::{PendingWatch, Transaction};

/// The initial `Dispatch::max_reply_bytes`.
pub const REPLY_BYTES: usize = ENCODE_BYTES;
/// The overhead of an in-flight command, besides its arguments.
pub const COMMAND_OVERHEAD_BYTES: usize = 64;

const BUSY: Value =
    Value::Error(std::borrow::Cow::Borrowed("BUSY too many commands are in flight on this node"));

/// A step deferred until all earlier commands are answered.
#[derive(Debug)]
enum Deferred<H: Host> {
    /// Record the fingerprints returned for `WATCH`.
    Watch(PendingWatch),
    Wait(ReplyStyle, WaitRequest),
    Block(ReplyStyle, BlockedCommand<H::Node>, usize),
    Submit(Submission),
    CheckSwap(Swap),
    Swap(Swap),
    /// Invalidate all cached keys after a flush, unless that has happened since this count.
    AfterFlush(u64),
    /// Continue a `SCAN` in the next partition, if its reply has room.
    Scan(&'static Command, Vec<Bytes>),
    /// Run this step if `EXEC` was aborted, so that its `SELECT` has no effect.
    Reselect(H::Step),
    /// Answer `TIME`, which must not be earlier than that of a script before it.
    Time,
    Host(H::Step),
    /// See [`Dispatch::inspect_replicas`].
    Inspect(H::Step),
    /// Run a command that waited for a pause, for scripts from other nodes, or for the end of a script.
    Run(Vec<Bytes>),
    /// Run the server commands of a transaction, if its other commands have run.
    FinishTransaction(HeldCommands),
}

/// The settings of a connection that never change.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// The most commands that may await their replies.
    pub in_flight: usize,
    /// The most commands in a run that has others than plain `SET`s, up to 32.
    pub run_commands: usize,
    /// The limit on the commands that a transaction queues.
    pub request_bytes: usize,
    pub max_entry_bytes: usize,
    /// Whether local merged replicas report session positions too, for a host that cannot query them.
    pub wants_local_positions: bool,
    /// For commands that choose at random.
    pub seed: u64,
    pub planted: Option<Bug>,
}

/// A field that outlasts the commands in flight also belongs in [`Suspended`].
#[derive(Debug)]
pub struct Dispatch<H: Host> {
    node: Rc<H::Node>,
    pipeline: HostPipeline<H>,
    transaction: Transaction,
    subscriptions: Subscriptions<ClientOf<H::Node>>,
    pub host: H,
    options: Options,
    /// The deferred steps in order. There can be several, because the request of a `WATCH` may itself be
    /// deferred.
    deferred: VecDeque<Deferred<H>>,
    sequence: Sequence<H::Node>,
    has_more_input: bool,
    /// The commands that were decoded for a run, and have not run with it.
    returned: VecDeque<Vec<Bytes>>,
    reads: Reads,
    /// A read that any replica may serve, a write that may share a run with other connections, or a blocking
    /// command is in flight. Later commands must not overtake it.
    exclusive: bool,
    /// How many requests in a row the client has sent only after the previous reply.
    lone_requests: u8,
    /// The commands in flight read the local replicas, outside the order of their groups.
    inspects_replicas: bool,
    blocked: bool,
    closing: bool,
    /// The reply of the current command belongs in that of `EXEC`.
    runs_held_command: bool,
    /// No command is accepted while this many reply bytes are unsent.
    pub max_reply_bytes: usize,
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
    /// The deadline for the commands of this turn.
    turn_deadline: Option<Time>,
    commands: u64,
    streak: Streak,
}

impl<H: Host> Dispatch<H> {
    pub fn new(node: Rc<H::Node>, host: H, pipeline: HostPipeline<H>, options: Options) -> Self {
        let subscriptions = Subscriptions::new(node.channels().clone(), host.client().clone());
        Dispatch::with_subscriptions(node, host, pipeline, options, subscriptions)
    }

    fn with_subscriptions(
        node: Rc<H::Node>,
        host: H,
        pipeline: HostPipeline<H>,
        options: Options,
        subscriptions: Subscriptions<ClientOf<H::Node>>,
    ) -> Self {
        let partition_count = node.borrow_placement().partition_count();
        pipeline.borrow_mut().planted = options.planted;
        Dispatch {
            node,
            host,
            options,
            pipeline,
            transaction: Transaction::default(),
            subscriptions,
            deferred: VecDeque::new(),
            sequence: Sequence::new(),
            has_more_input: false,
            returned: VecDeque::new(),
            reads: Reads::default(),
            exclusive: false,
            lone_requests: 0,
            max_reply_bytes: REPLY_BYTES,
            inspects_replicas: false,
            blocked: false,
            closing: false,
            runs_held_command: false,
            partition_count,
            switched_at: 0,
            written: WrittenGroups::default(),
            wrote_partitions: false,
            group_followers: None,
            seed: options.seed,
            turn_ms: None,
            turn_deadline: None,
            commands: 0,
            streak: Streak::NONE,
        }
    }

    pub fn transaction(&self) -> &Transaction {
        &self.transaction
    }

    /// The partition count that the session's history describes.
    pub fn partition_count(&self) -> u32 {
        self.partition_count
    }

    /// Accepts no more commands.
    pub fn close(&mut self) {
        self.closing = true;
    }

    /// `RESET`: ends the transaction, the subscriptions and tracking.
    pub fn reset(&mut self) {
        self.transaction = Transaction::default();
        self.subscriptions.unsubscribe_all();
        self.node.tracking().end(self.host.client().id());
        self.update_client_transaction();
    }

    /// Whether the connection closes once all commands are answered.
    pub fn is_closing(&self) -> bool {
        self.closing
    }

    /// The memory of the watches, subscriptions and tracked prefixes, and of an open run of reads.
    #[inline]
    pub fn state_bytes(&self) -> usize {
        let prefixes = self.host.state().tracking.as_ref().map_or(0, |tracking| tracking.memory_bytes());
        self.transaction.watch_bytes()
            + self.subscriptions.memory_bytes()
            + prefixes
            + self.reads.reply_bytes()
    }

    /// Whether work is left that needs no further input.
    pub fn has_deferred(&self) -> bool {
        !self.deferred.is_empty() || (!self.closing && (self.reads.is_open() || !self.returned.is_empty()))
    }

    /// The client may disconnect long before a blocking command ends.
    pub fn is_blocked(&self) -> bool {
        self.blocked
    }

    /// Whether all that is left is a blocked command and those behind it, which end with their client. A
    /// blocking command first gets one attempt if others follow it, because they run if it need not wait.
    pub fn is_waiting(&self, has_input: bool) -> bool {
        let pipeline = self.pipeline.borrow();
        let may_continue = pipeline.is_first_attempt && (has_input || self.has_deferred());
        self.blocked && pipeline.in_flight() == 1 && !may_continue
    }

    /// Marks the connection as blocked until the commands in flight are answered.
    pub fn set_blocked(&mut self) {
        self.blocked = true;
    }

    /// Whether the command in flight must be answered before another is accepted.
    pub fn is_exclusive(&self) -> bool {
        self.exclusive
    }

    /// Runs any deferred steps that are due and returns whether another command can be accepted.
    pub fn accepts_more(&mut self) -> bool {
        if self.sequence.is_active && self.node.busy_error().is_none() {
            self.send_due();
        }
        if self.closing {
            return false;
        }
        if self.pipeline.borrow().answered_reads.len() < self.reads.awaited_workers {
            return false;
        }
        if self.node.busy_error().is_some() {
            return self.accepts_during_script();
        }
        let mut in_flight = self.pipeline.borrow().in_flight();
        let (partition_count, switched_at) = {
            let placement = self.node.borrow_placement();
            self.sequence.is_active |= placement.joins_groups();
            self.host.state_mut().router.follow_task(&placement, in_flight > 0 || !self.deferred.is_empty());
            (placement.partition_count(), placement.switched_at)
        };
        if partition_count != self.partition_count {
            // A partition was split. New commands may go to the child and must not overtake those sent to the
            // parent.
            if in_flight > 0 {
                return false;
            }
            self.host.state_mut().router.on_split(&self.node.placement(), self.partition_count);
            self.partition_count = partition_count;
        }
        if self.switched_at != switched_at {
            self.switched_at = switched_at;
            self.transaction.relocate(&Joined(&self.node.placement()));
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
        self.inspects_replicas &= in_flight > 0;
        self.blocked &= in_flight > 0;
        let pipeline = self.pipeline.borrow();
        !self.exclusive
            && !self.closing
            && pipeline.len() < self.options.in_flight
            && pipeline.in_flight_bytes() < pipeline.max_in_flight_bytes
            && pipeline.reply_bytes() < self.max_reply_bytes
            && self.node.has_room_for(pipeline.in_flight_parts(), pipeline.in_flight_bytes())
    }

    /// Defers a step, and all later commands, until the earlier commands are answered.
    fn defer(&mut self, next: Deferred<H>) {
        self.deferred.push_back(next);
        if self.pipeline.borrow().in_flight() == 0 {
            self.run_deferred();
        }
    }

    /// Has the host run a step once the earlier commands are answered. Later commands wait for it.
    pub fn defer_step(&mut self, step: H::Step) {
        self.defer(Deferred::Host(step));
    }

    /// Has the host run a step that reads the local replicas. It follows the earlier commands and precedes
    /// the later ones, except for other steps of its kind.
    pub fn inspect_replicas(&mut self, step: H::Step) {
        match self.inspects_replicas {
            true => H::run_step(self, step),
            false => self.defer(Deferred::Inspect(step)),
        }
    }

    pub fn has_written_partitions(&self) -> bool {
        self.wrote_partitions
    }

    /// Runs the command when the returned slot is completed. Later commands of the connection wait meanwhile.
    pub fn hold(&mut self, arguments: Vec<Bytes>) -> ReplySlot {
        let slot = self.reserve_placeholder(&arguments);
        self.deferred.push_back(Deferred::Run(arguments));
        slot
    }

    /// A slot without a reply, which keeps the deferred steps waiting.
    fn reserve_placeholder(&self, arguments: &[Bytes]) -> ReplySlot {
        let silent = ReplyStyle { protocol: self.host.state().protocol, silent: true };
        self.pipeline.borrow_mut().wait(silent, Finisher::Plain, 1, false, command_bytes(arguments))
    }

    /// Reserves a slot for a long-running command of the host. No other is accepted until it is answered.
    pub fn reserve_exclusive(&mut self) -> ReplySlot {
        let target = self.reserve_slot(Finisher::Plain, 1, true, COMMAND_OVERHEAD_BYTES)(0);
        self.pipeline.borrow_mut().mark_blocking();
        self.exclusive = true;
        target.slot
    }

    /// All earlier commands must have been answered.
    fn run_deferred(&mut self) {
        self.inspects_replicas = false;
        match self.deferred.pop_front() {
            Some(Deferred::Watch(watching)) => {
                let fingerprints = self.pipeline.borrow_mut().take_fingerprints();
                self.transaction.complete_watch(watching, fingerprints);
                self.update_client_transaction();
            }
            Some(Deferred::Wait(reply_mode, wait)) => self.begin_wait(reply_mode, wait),
            Some(Deferred::Block(reply_mode, ..)) if self.is_refusing() => {
                self.pipeline.borrow_mut().ready(reply_mode, input::overloaded())
            }
            Some(Deferred::Block(reply_mode, blocked, bytes)) => {
                self.begin_blocking(reply_mode, blocked, bytes)
            }
            Some(Deferred::Reselect(step)) if self.pipeline.borrow().has_aborted_exec => {
                H::run_step(self, step);
            }
            Some(Deferred::CheckSwap(swap)) => self.check_swap(swap),
            Some(Deferred::Swap(swap)) => self.swap(swap),
            Some(Deferred::Submit(submission)) => self.submit_deferred(submission),
            Some(Deferred::AfterFlush(before)) => {
                self.node.push(self.node.tracking().invalidate_all_once(before));
            }
            Some(Deferred::Scan(command, arguments)) => self.continue_scan(command, arguments),
            Some(Deferred::Time) => {
                let time = self.time();
                self.reply(time)
            }
            Some(Deferred::Host(step)) => H::run_step(self, step),
            Some(Deferred::Inspect(step)) => {
                self.inspects_replicas = true;
                H::run_step(self, step);
            }
            Some(Deferred::Run(arguments)) if self.is_refusing() => self.refuse_for_overload(arguments),
            Some(Deferred::Run(arguments)) => self.run(arguments, true),
            Some(Deferred::FinishTransaction(commands)) => self.finish_transaction(commands),
            Some(Deferred::Reselect(..)) | None => {}
        }
    }

    /// Records that the client's next command is sent after all earlier replies.
    pub fn on_all_replies_sent(&mut self) {
        if self.returned.is_empty() && !self.reads.is_open() {
            self.transaction.on_replies_received();
        }
    }

    /// Begins a turn of the connection at its first command, and returns the turn's monotonic time.
    fn begin_turn(&mut self) -> u64 {
        if self.turn_ms.is_none() {
            (self.turn_ms, self.turn_deadline) = (self.host.begin_turn(), None);
        }
        *self.turn_ms.get_or_insert_with(|| self.node.now_ms())
    }

    /// Ends a turn of the connection: later commands get a new clock reading.
    pub fn end_turn(&mut self) {
        self.send_gathered();
        self.host.end_turn(std::mem::take(&mut self.commands));
        self.turn_ms = None;
    }

    /// Runs a command by itself.
    fn run(&mut self, mut arguments: Vec<Bytes>, has_more_input: bool) {
        self.has_more_input = has_more_input;
        if let Some(command) = self.admit(&mut arguments) {
            self.execute(command, arguments);
        }
    }

    /// Returns the command, unless it has been refused or must wait.
    fn admit(&mut self, arguments: &mut Vec<Bytes>) -> Option<&'static Command> {
        let name = arguments.first()?;
        let Some(command) = Command::lookup(name) else {
            self.commands += 1;
            // Guards against cross-protocol attacks: a web page can send HTTP to any port, with commands in
            // the body.
            if name.eq_ignore_ascii_case(b"post") || name.eq_ignore_ascii_case(b"host:") {
                self.host.on_http();
                self.closing = true;
            } else {
                self.fail(unknown_command(arguments));
            }
            return None;
        };
        let now_ms = self.begin_turn();
        if H::holds_for_pause(self, command, arguments, now_ms) {
            return None;
        }
        // As in Redis, `CLIENT CACHING` outlasts other `CLIENT` commands.
        if let Some(tracking) = self.host.state_mut().tracking.as_mut().filter(|_| command.name != "client") {
            tracking.begin_command(self.transaction.is_open());
        }
        self.host.on_command(command, arguments, now_ms);
        let busy = self.node.busy_error().filter(|_| !busy::runs_during_script(command, arguments));
        let admitted = H::admit(self, command, arguments);
        if admitted.is_ok() && busy.is_none() {
            return Some(command);
        }
        self.commands += 1;
        self.host.on_single(command, arguments);
        match (admitted, busy) {
            (Err(error), _) => self.refuse(command, arguments, error),
            (_, error) => self.refuse_during_script(command, std::mem::take(arguments), error?),
        }
        None
    }

    /// Runs an admitted command by itself.
    fn execute(&mut self, command: &'static Command, arguments: Vec<Bytes>) {
        self.commands += 1;
        self.host.on_single(command, &arguments);
        self.dispatch(command, arguments);
        // Pub/sub commands and `SHUTDOWN` neither reply in the usual way nor take a slot.
        if self.deferred.is_empty() {
            self.host.on_answer(&Value::OK, true);
        }
    }

    fn dispatch(&mut self, command: &'static Command, mut arguments: Vec<Bytes>) {
        let now_ms = self.begin_turn();
        if self.node.channels().has_monitors() {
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
            Err(error) if self.transaction.is_open() => return self.queue_failure(error),
            Err(error) => return self.fail(error),
        };
        self.qualify(command, &mut arguments);
        self.host.on_admitted(&self.transaction, command, &arguments, now_ms);
        match command.name {
            "multi" => self.on_multi(),
            "exec" => self.on_exec(),
            "discard" => self.on_discard(),
            "watch" => self.on_watch(&arguments),
            "unwatch" if !self.transaction.is_open() => {
                self.transaction.unwatch();
                self.update_client_transaction();
                self.reply(Value::OK);
            }
            "wait" | "waitaof" if !self.transaction.is_open() => self.on_wait(&arguments),
            "monitor" if !self.transaction.is_open() => {
                self.subscriptions.subscribe(ChannelKind::Monitor, &Bytes::new());
                self.reply(Value::OK);
            }
            "reset" | "quit" => H::run_local(self, command, arguments),
            _ if self.transaction.is_open() => self.queue(called, command, arguments),
            "time" => self.defer(Deferred::Time),
            "migrate" => H::run_local(self, command, arguments),
            "clusterscan" => self.begin_cluster_scan(&arguments),
            "idempotent" => self.on_idempotent(arguments),
            "swapdb" => self.on_swapdb(command, arguments),
            // A subcommand may be of kind `Server` even if its container is not (`MEMORY DOCTOR`, unlike
            // `MEMORY USAGE key`).
            _ if command.resolve(&arguments).kind == Kind::Server => H::run_local(self, command, arguments),
            "backup" => self.route(command, arguments, None),
            _ => match consort_data::blocking(command.name, &arguments) {
                Some(blocking) => self.block(command, arguments, blocking),
                None => self.route(command, arguments, None),
            },
        }
    }

    fn time(&mut self) -> Value {
        let time_us = clock::node_us(self.node.cluster_ms(), self.host.state().time_us);
        self.host.state_mut().time_us = time_us;
        clock::time_reply(time_us)
    }

    fn deadline(&mut self) -> Time {
        match self.turn_ms {
            Some(_) => *self.turn_deadline.get_or_insert_with(|| self.node.deadline()),
            None => self.node.deadline(),
        }
    }

    /// Call exactly once per command, after it ran.
    fn reply_mode(&mut self) -> ReplyStyle {
        ReplyStyle { protocol: self.host.state().protocol, silent: !self.host.state_mut().sends_reply() }
    }

    pub fn reply(&mut self, reply: Value) {
        self.host.on_answer(&reply, true);
        if let Value::Error(text) = &reply {
            self.host.on_error(text);
        }
        let reply_mode = self.reply_mode();
        self.pipeline.borrow_mut().ready(reply_mode, reply);
    }

    /// Replies with an error, which also aborts an open transaction.
    pub fn fail(&mut self, error: Value) {
        self.transaction.abort(&error);
        self.host.on_answer(&error, false);
        self.reply(error);
    }
}

#[inline]
fn command_bytes(arguments: &[Bytes]) -> usize {
    arguments.iter().map(|argument| argument.len() + 32).sum::<usize>() + COMMAND_OVERHEAD_BYTES
}
