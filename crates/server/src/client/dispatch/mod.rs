//! Command dispatch: runs a command locally, queues it in a transaction, or submits it to the partitions that
//! hold its keys.
//!
//! Dispatch is synchronous; replies return through the [pipeline](crate::worker::replies). Commands that
//! depend on all earlier replies (`WATCH`, `WAIT`) act as barriers: no further command is accepted until
//! those have arrived.

mod admission;
mod last_write;
mod scope;
mod scripts;
mod submit;
mod subscribe;
mod wait;

use std::collections::VecDeque;
use std::rc::Rc;

use bytes::Bytes;
use consort_core::{PartitionId, Time};
use consort_data::registry::{Kind, returns_values};
use consort_data::slot::SLOTS;
use consort_data::{Blocking, Command, KeyLocation, KeyLocator, Route};
use consort_replication::Placement;
use consort_replication::catalogue::Catalogue;
use consort_replication::model::request::{Call, Reply};
use consort_resp::{Protocol, Value};
use sha2::{Digest, Sha256};

use self::last_write::WrittenGroups;
use self::submit::Submission;
use self::wait::WaitRequest;
use crate::base::clock::monotonic_ms;
use crate::base::random;
use crate::client::blocking;
use crate::client::blocking::BlockedCommand;
use crate::client::transaction::{PendingWatch, Transaction};
use crate::command::{self, Action};
use crate::config::Redirect;
use crate::ops::export::RedisReplica;
use crate::state::acl;
use crate::state::publish::TransactionPublishes;
use crate::state::pubsub::{ChannelKind, Subscriber, Subscriptions};
use crate::state::session::Session;
use crate::worker::Worker;
use crate::worker::inbox::KeysInSlot;
use crate::worker::replies::{ENCODE_BYTES, Finisher, ReplyStyle, SharedPipeline};

/// The limit on one connection's in-flight commands and their expected replies. The last command accepted may
/// exceed it.
const MAX_IN_FLIGHT_BYTES: usize = 4 << 20;
/// No command is accepted while a connection has this many unsent reply bytes.
pub const REPLY_BYTES: usize = ENCODE_BYTES;
/// The overhead of an in-flight command, besides its arguments.
const COMMAND_OVERHEAD_BYTES: usize = 64;
/// The maximum length of an idempotency token.
const MAX_TOKEN_BYTES: usize = 64;

const BUSY: Value =
    Value::Error(std::borrow::Cow::Borrowed("BUSY too many commands are in flight on this node"));

/// A step deferred until all earlier commands are answered.
#[derive(Debug)]
enum Deferred {
    /// Record the fingerprints returned for `WATCH`.
    Watch(PendingWatch),
    /// Start `WAIT`.
    Wait(ReplyStyle, WaitRequest),
    /// Start a blocking command.
    Block(ReplyStyle, BlockedCommand, usize),
    /// Submit requests to partitions.
    Submit(Submission),
    /// Start a long-running action. A catalogue change affects the routing of later commands and can hide the
    /// keys of earlier ones.
    Begin(Action),
    /// Run a command whose scripts were being fetched from other nodes.
    Run(Vec<Bytes>),
}

/// Runs the commands of one connection.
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
    /// Whether more commands are buffered behind the current one.
    has_more_input: bool,
    /// A read that any replica may serve, or a blocking command, is in flight. Later commands must not
    /// overtake it.
    exclusive: bool,
    /// Whether the current command is a blocking one.
    blocked: bool,
    closing: bool,
    /// If set, the connection switches to exporting to this Redis replica instead of closing.
    pub follower: Option<RedisReplica>,
    /// No command is accepted while this many reply bytes are unsent.
    pub max_reply_bytes: usize,
    in_flight_limit: usize,
    /// The partition count with which the in-flight commands were routed.
    partition_count: u32,
    /// The written groups of keyspaces that have their own.
    written: WrittenGroups,
    /// Whether any `raft` partition was written to.
    wrote_partitions: bool,
    /// The random state for commands that choose at random.
    seed: u64,
    /// The monotonic clock at the first command of this turn.
    turn_ms: Option<u64>,
    /// The deadline for the commands of this turn.
    turn_deadline: Time,
    commands: u64,
}

impl Dispatch {
    pub fn new(worker: Rc<Worker>, session: Session, pipeline: SharedPipeline) -> Dispatch {
        let partition_count = worker.partition_count();
        let in_flight_limit = worker.node.context.config.limits.in_flight.max(1);
        session.client.worker.store(worker.index, std::sync::atomic::Ordering::Relaxed);
        let subscriber = Subscriber { worker: worker.index, client: session.client.clone() };
        let subscriptions = Subscriptions::new(worker.node.context.channels.clone(), subscriber);
        Dispatch {
            worker,
            session,
            pipeline,
            transaction: Transaction::default(),
            subscriptions,
            deferred: VecDeque::new(),
            has_more_input: false,
            exclusive: false,
            max_reply_bytes: REPLY_BYTES,
            blocked: false,
            closing: false,
            follower: None,
            in_flight_limit,
            partition_count,
            written: WrittenGroups::default(),
            wrote_partitions: false,
            seed: random::number(),
            turn_ms: None,
            turn_deadline: Time(0),
            commands: 0,
        }
    }

    pub fn context(&self) -> &command::Context {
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

    /// Whether the node is shutting down.
    pub fn is_draining(&self) -> bool {
        self.worker.is_draining()
    }

    /// Whether a command is waiting for earlier ones to be answered.
    pub fn has_deferred(&self) -> bool {
        !self.deferred.is_empty()
    }

    /// Whether the current command is a blocking one. The client may disconnect long before it ends.
    pub fn is_blocked(&self) -> bool {
        self.blocked
    }

    /// Whether the only command in flight is a read that any replica may serve, or a blocking command. No
    /// other is accepted until it is answered.
    pub fn is_exclusive(&self) -> bool {
        self.exclusive
    }

    /// Runs any deferred steps that are due and returns whether another command can be accepted.
    pub fn accepts_more(&mut self) -> bool {
        if self.closing {
            return false;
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

    /// Runs the next deferred step. All earlier commands must have been answered.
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
            Some(Deferred::Submit(submission)) => self.submit_deferred(submission),
            Some(Deferred::Begin(action)) => self.begin_action(action),
            Some(Deferred::Run(arguments)) => self.run(arguments, true),
            None => {}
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

    /// Ends a turn of the connection, with `unread` bytes of input left unparsed.
    pub fn end_turn(&mut self, unread: usize) {
        use std::sync::atomic::Ordering::Relaxed;
        if self.commands > 0 {
            self.context().stats.commands.add(self.commands);
            self.commands = 0;
        }
        self.turn_ms = None;
        if unread > 0 {
            self.session.client.mark_active();
        }
        self.session.client.input_bytes.store(unread, Relaxed);
    }

    /// Records the number of unsent reply bytes.
    pub fn note_unsent(&self, bytes: usize) {
        self.session.client.output_bytes.store(bytes, std::sync::atomic::Ordering::Relaxed);
    }

    /// Runs a command. `has_more_input` is whether further commands are already buffered.
    pub fn run(&mut self, mut arguments: Vec<Bytes>, has_more_input: bool) {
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
        if self.turn_ms.is_none() {
            self.session.follow(&self.worker.node.context.users);
            self.turn_deadline = self.worker.deadline();
        }
        let now_ms = *self.turn_ms.get_or_insert_with(monotonic_ms);
        if let Some(tracking) = &mut self.session.tracking {
            tracking.begin_command(self.transaction.is_open());
        }
        self.session.touch(command, now_ms);
        if let Err(error) = self.admit(command, &arguments) {
            return self.refuse(command, &arguments, error);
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
            "idempotent" => self.on_idempotent(arguments),
            // A subcommand may be of kind `Server` even if its container is not (`MEMORY DOCTOR`, unlike
            // `MEMORY USAGE key`).
            _ if command.resolve(&arguments).kind == Kind::Server => self.run_local(command, &arguments),
            _ => match consort_data::blocking(command, &arguments) {
                Some(blocking) => self.block(command, arguments, blocking),
                None => self.route(command, arguments, None),
            },
        }
    }

    fn on_multi(&mut self) {
        let reply = self.transaction.open();
        self.update_client_transaction();
        self.reply(reply.unwrap_or_else(|error| error));
    }

    fn on_discard(&mut self) {
        let reply = self.transaction.discard();
        self.update_client_transaction();
        self.reply(reply.unwrap_or_else(|error| error));
    }

    fn queue(&mut self, called: &'static Command, command: &'static Command, arguments: Vec<Bytes>) {
        let reply = {
            let (limit, placement) =
                (self.worker.node.context.config.limits.request_bytes, self.worker.placement());
            self.transaction.queue(called, (command, arguments), limit, &*placement)
        };
        self.update_client_transaction();
        match reply {
            Ok(reply) => self.reply(reply),
            Err(error) => self.fail(error),
        }
    }

    /// Updates the transaction state shown by `CLIENT LIST`.
    fn update_client_transaction(&self) {
        use std::sync::atomic::Ordering::Relaxed;
        self.session.client.queued.store(self.transaction.queued(), Relaxed);
        self.session.client.watched.store(self.transaction.watches(), Relaxed);
    }

    fn on_exec(&mut self) {
        // The user or its permissions may have changed since the commands were queued.
        let permitted = self
            .transaction
            .queued_commands()
            .try_for_each(|(command, arguments)| self.permit(command, arguments));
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
        for (command, arguments) in &mut execution.commands {
            self.track_keys(command, arguments);
            self.attach_key_rules(command, arguments);
        }
        let (mut local, mut messages) = (Vec::new(), Vec::new());
        for (index, command, arguments) in &execution.local {
            let reply = if subscribe::is_publish(command) {
                // Publish only once the transaction has run.
                messages.push((*index, subscribe::publication_of(command, arguments)));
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
        let tells = execution.commands.iter().any(|(command, arguments)| returns_values(command, arguments));
        let bytes = bytes + self.expected_reply_bytes(tells);
        let is_write = execution.commands.iter().any(|(command, _)| command.kind == Kind::Write);
        let call = Call::Transaction { commands: execution.commands, watches: execution.watches };
        let partition = self.worker.placement().group_at(location);
        let finish = Finisher::Transaction { local, publishes: publisher.map(Box::new) };
        self.submit_one(partition, call, finish, is_write, bytes);
    }

    fn run_in_transaction(&mut self, command: &'static Command, arguments: &[Bytes]) -> Value {
        if command.name == "unwatch" {
            return Value::OK; // EXEC clears all watches
        }
        match command::run(command, arguments, &mut self.session, &self.worker.node.context) {
            Action::Reply(reply) => reply,
            _ => Value::error("ERR Command not allowed inside a transaction"),
        }
    }

    fn on_watch(&mut self, arguments: &[Bytes]) {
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

    /// Runs a blocking command.
    fn block(&mut self, command: &'static Command, arguments: Vec<Bytes>, blocking: Blocking) {
        let placement = self.worker.placement();
        let route = match consort_data::route(command, &arguments, &*placement, self.seed) {
            Ok(route) => route,
            Err(error) => return self.fail(error),
        };
        if let Some(moved) = self.redirection(command, &arguments, &route) {
            return self.reply(moved);
        }
        let Route::Location(location) = route else {
            unreachable!("a blocking command's keys are in one slot")
        };
        if placement.replica_sets.contains_key(&placement.group_at(location)) {
            if blocking.kind == consort_data::Kind::Stream {
                // Merged keyspaces have no streams, which the command itself reports.
                return self.route(command, arguments, None);
            }
            return self.fail(Value::error(
                "ERR blocking commands are not supported in a multi-primary or leaderless keyspace, \
                 because several replicas could pop the same element: pop without blocking, or use a \
                 keyspace with another strategy",
            ));
        }
        let bytes = command_bytes(&arguments);
        // Blocking reads go to the leader too, because it reports new data.
        let options = match self.route_to_leader(placement.group_at(location), command.kind == Kind::Write) {
            Ok(options) => options,
            Err(error) => return self.fail(error),
        };
        let blocked =
            BlockedCommand { user: self.session.user.clone(), command, arguments, options, blocking };
        let reply_mode = self.reply_mode();
        self.defer(Deferred::Block(reply_mode, blocked, bytes));
    }

    /// Starts a blocking command after all earlier ones are answered. No other is accepted until it
    /// completes.
    fn begin_blocking(&mut self, reply_mode: ReplyStyle, blocked: BlockedCommand, bytes: usize) {
        let slot = self.pipeline.borrow_mut().wait(reply_mode, Finisher::Plain, 1, true, bytes);
        self.pipeline.borrow_mut().mark_blocking();
        (self.exclusive, self.blocked) = (true, true);
        let (worker, client, pipeline) =
            (self.worker.clone(), self.session.client.clone(), self.pipeline.clone());
        tokio::task::spawn_local(blocking::run(worker, client, pipeline, slot, blocked));
    }

    /// Starts a long-running action after all earlier commands are answered. No other is accepted until it
    /// completes.
    fn begin_action(&mut self, action: Action) {
        let worker = self.worker.clone();
        match action {
            Action::Change(change) => self.reply_with(async move {
                let changed =
                    crate::ops::prefix_scan::change(&worker, &change, &|_| Ok(change.clone())).await;
                change_reply(changed.map(|()| Value::OK))
            }),
            Action::BuildChange(builder) => self.reply_with(async move {
                let make = |catalogue: &Catalogue| {
                    builder.build(catalogue).map_err(|error| match error {
                        Value::Error(text) => text.into_owned(),
                        other => format!("ERR {other:?}"),
                    })
                };
                let first = worker.node.context.cluster.state().catalogue.as_deref().map(make);
                let changed = match first {
                    Some(Ok(change)) => crate::ops::prefix_scan::change(&worker, &change, &make).await,
                    Some(Err(reason)) => Err(reason),
                    None => {
                        Err("CLUSTERDOWN this node has not read the catalogue yet, nothing was done".into())
                    }
                };
                change_reply(changed.map(|()| Value::OK))
            }),
            Action::Users(edit) => self.reply_with(async move {
                let reply = std::cell::Cell::new(Value::OK);
                let users = worker.node.context.users.clone();
                let change = |catalogue: &Catalogue| {
                    let edited = edit.change(catalogue, &users);
                    let (change, answer) = edited.map_err(|reason| format!("ERR {reason}"))?;
                    reply.set(answer);
                    Ok(change)
                };
                let changed = worker.change_catalogue(&change).await;
                if let Ok(catalogue) = &changed {
                    let _ = tokio::time::timeout(
                        acl::PROPAGATION_TIMEOUT,
                        worker.wait_until_applied(catalogue.epoch),
                    )
                    .await;
                }
                change_reply(changed.map(|_| reply.into_inner()))
            }),
            Action::Password => self.reply_with(async move {
                change_reply(acl::passwords::announce(&worker).await.map(|()| Value::OK))
            }),
            Action::Functions(edit) => {
                self.reply_with(async move { change_reply(scripts::change_libraries(&worker, edit).await) });
            }
            Action::Scripts(update, reply) => self.reply_with(scripts::broadcast(worker, update, reply)),
            Action::Lost { keyspace, key, verb } => {
                self.reply_with(
                    async move { crate::ops::lost_writes::run(&worker, keyspace, key, verb).await },
                );
            }
            Action::Force { prefix, node } => self.reply_with(async move {
                change_reply(
                    crate::ops::force_failover::run(&worker, &prefix, node).await.map(|()| Value::OK),
                )
            }),
            Action::Upgrade(upgrade) => {
                self.reply_with(async move { change_reply(upgrade.run(&worker).await) });
            }
            Action::SessionToken => {
                self.collect_positions();
                let history = self.session.router.history().clone();
                self.reply_with(async move { crate::ops::session_token::token(&worker, history).await });
            }
            _ => unreachable!("other actions complete immediately"),
        }
    }

    /// Replies with the future's result. No other command is accepted until then.
    fn reply_with(&mut self, reply: impl Future<Output = Reply> + 'static) {
        let target = self.reserve_slot(Finisher::Plain, 1, true, COMMAND_OVERHEAD_BYTES)(0);
        target.pipeline.borrow_mut().mark_blocking();
        self.exclusive = true;
        let client = self.session.client.clone();
        client.set_waiting(true);
        tokio::task::spawn_local(async move {
            let reply = admission::while_admitted(&client, reply).await;
            client.set_waiting(false);
            target.pipeline.borrow_mut().complete(target.slot, target.part, reply);
        });
    }

    fn on_idempotent(&mut self, mut arguments: Vec<Bytes>) {
        let token = arguments[1].clone();
        if token.is_empty() || token.len() > MAX_TOKEN_BYTES {
            let text = format!("ERR the token of IDEMPOTENT must have 1 to {MAX_TOKEN_BYTES} bytes");
            return self.fail(Value::error(text));
        }
        arguments.drain(..2);
        let Some(command) = arguments.first().and_then(|name| Command::lookup(name)) else {
            return self.fail(unknown_command(&arguments));
        };
        if let Err(error) = command.check_arity(&arguments) {
            return self.fail(error);
        }
        if command.kind != Kind::Write {
            return self.fail(Value::error("ERR IDEMPOTENT takes a command that writes keys"));
        }
        if consort_data::blocking(command, &arguments).is_some() {
            // Every retry would get the first attempt's empty reply.
            return self.fail(Value::error("ERR IDEMPOTENT does not accept blocking commands"));
        }
        if let Err(error) = self.permit(command, &arguments) {
            return self.fail(error);
        }
        // Hash the call before it is expanded, because the function's library may change before a retry.
        let fcall_token =
            command.name.starts_with("fcall").then(|| idempotency_token(&token, command, &arguments));
        let command = match self.expand_script(command, &mut arguments) {
            Ok(command) => command,
            Err(error) => return self.fail(error),
        };
        let token = fcall_token.unwrap_or_else(|| idempotency_token(&token, command, &arguments));
        self.route(command, arguments, Some(token));
    }

    /// Runs a command of kind `Server`.
    fn run_local(&mut self, command: &'static Command, arguments: &[Bytes]) {
        if matches!(command.name, "info" | "consort") {
            self.worker.publish_now();
        }
        let action = command::run(command, arguments, &mut self.session, &self.worker.node.context);
        match action {
            Action::Reply(reply) => self.reply(reply),
            Action::Close(reply) => {
                self.reply(reply);
                self.closing = true;
            }
            Action::Reset(reply) => {
                self.transaction = Transaction::default();
                self.subscriptions.unsubscribe_all();
                self.context().tracking.end(self.session.client.id);
                self.update_client_transaction();
                self.reply(reply);
            }
            Action::Shutdown { now } => {
                self.closing = true;
                self.worker.node.request_stop(now);
            }
            // The remaining actions involve the cluster.
            _ if !self.context().users.is_known() => self.reply(command::NO_CATALOGUE),
            Action::Admin { partition, admin } => {
                self.submit_one(partition, Call::Admin(admin), Finisher::Plain, true, COMMAND_OVERHEAD_BYTES);
            }
            Action::Change(_)
            | Action::BuildChange(_)
            | Action::Users(_)
            | Action::Password
            | Action::Functions(_)
            | Action::Scripts(..)
            | Action::Lost { .. }
            | Action::Force { .. }
            | Action::Upgrade(_)
            | Action::SessionToken => {
                self.defer(Deferred::Begin(action));
            }
            Action::Import(import) => {
                self.reply_with(crate::ops::import::start(self.worker.node.clone(), import))
            }
            Action::Export(follower) => (self.follower, self.closing) = (Some(follower), true),
            Action::KeysInSlot { slot, limit } => {
                let bytes = COMMAND_OVERHEAD_BYTES + self.expected_reply_bytes(limit.is_some());
                let target = self.reserve_slot(Finisher::Plain, 1, false, bytes);
                self.worker.keys_in_slot(KeysInSlot { slot, limit }, target(0));
            }
        }
    }

    /// Routes a command to the partitions of its keys.
    fn route(&mut self, command: &'static Command, mut arguments: Vec<Bytes>, token: Option<Bytes>) {
        self.attach_key_rules(command, &mut arguments);
        self.seed = self.seed.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(0x1405_7b7e_f767_814f);
        let placement = self.worker.placement();
        let route = match consort_data::route(command, &arguments, &*placement, self.seed) {
            Ok(route) => route,
            Err(error) => return self.fail(error),
        };
        self.track_keys(command, &arguments);
        let is_write = command.kind == Kind::Write;
        if let Some(moved) = self.redirection(command, &arguments, &route) {
            return self.reply(moved);
        }
        let bytes =
            command_bytes(&arguments) + self.expected_reply_bytes(returns_values(command, &arguments));
        match route {
            Route::Server => self.fail(Value::error(format!("ERR '{}' cannot be run here", command.name))),
            Route::Location(location) => {
                let partition = placement.group_at(location);
                let finish = match command.name {
                    "scan"
                        if is_dropped(&placement, partition) || !self.scan_filter(&placement)(&partition) =>
                    {
                        let next =
                            location_after(&placement, partition).map_or(0, consort_data::route::scan_cursor);
                        return self.reply(Value::Array(vec![
                            Value::bulk(next.to_string()),
                            Value::Array(Vec::new()),
                        ]));
                    }
                    "scan" => Finisher::Scan { next: location_after(&placement, partition) },
                    _ if consort_data::script::may_publish(command, &arguments) => {
                        if !self.session.user.permits_all_channels() {
                            return self.fail(subscribe::NO_CHANNELS);
                        }
                        Finisher::Script(self.publisher())
                    }
                    _ => Finisher::Plain,
                };
                self.submit_one(
                    partition,
                    Call::Command { command, arguments, token },
                    finish,
                    is_write,
                    bytes,
                );
            }
            Route::Scatter { .. } | Route::Every { .. } if token.is_some() => {
                self.fail(Value::error(
                    "CROSSSLOT IDEMPOTENT takes a command whose keys are in one partition",
                ));
            }
            Route::Scatter { parts, gather } => {
                let calls = parts.into_iter().map(|part| (PartitionId(part.group), part.arguments)).collect();
                self.submit_many(command, calls, Finisher::Gather(gather), is_write, bytes);
            }
            Route::Every { gather } => {
                let asked = match self.partitions_for(command, &arguments, &placement) {
                    Ok(partitions) => partitions.into_iter(),
                    Err(error) => return self.fail(error),
                };
                let calls: Vec<_> = asked.map(|partition| (partition, arguments.clone())).collect();
                if calls.is_empty() {
                    return self.reply(Value::Array(Vec::new()));
                }
                self.submit_many(command, calls, Finisher::Gather(gather), is_write, bytes);
            }
        }
    }

    /// Returns `MOVED` if this client should be redirected instead of forwarded. Transactions and commands
    /// with keys in several partitions are never redirected.
    fn redirection(&self, command: &'static Command, arguments: &[Bytes], route: &Route) -> Option<Value> {
        let redirect = self.context().settings.redirect();
        let redirects = match redirect {
            Redirect::Never => false,
            Redirect::Aware => self.session.cluster_aware,
            Redirect::Always => true,
        };
        let one_partition = match route {
            Route::Location(_) => true,
            Route::Scatter { parts, .. } => parts.len() == 1,
            Route::Server | Route::Every { .. } => false,
        };
        // An import sends all commands to its own node.
        let is_import = || self.session.client.names().user == acl::INTERNAL_USER;
        if !redirects || !one_partition || self.transaction.watches() > 0 || is_import() {
            return None;
        }
        // Commands without a key (SCAN, RANDOMKEY) go to a partition that the client did not choose.
        let keys = consort_data::route::keys_of(command, arguments).ok()?;
        let placement = self.worker.placement();
        let key = &arguments[*keys.first()?];
        let location = placement.location_of(key);
        let (slot, partition) = (consort_data::slot::key_slot(key), placement.group_at(location));
        if location.keyspace != 0 {
            // A cluster client has only one slot map, which describes the `raft` partitions.
            return None;
        }
        // With `always`, some clients read from replicas without sending `READONLY`, because every node is
        // listed as a primary.
        let wants_replicas = self.session.readonly || redirect == Redirect::Always;
        let any_replica = wants_replicas && command.kind != Kind::Write;
        let state = self.context().cluster.state();
        let node = state.redirect_target(partition, any_replica)?;
        Some(Value::error(format!("MOVED {slot} {}:{}", node.client.host, node.client.port)))
    }

    /// The deadline for a request submitted now.
    fn deadline(&self) -> Time {
        match self.turn_ms {
            Some(_) => self.turn_deadline,
            None => self.worker.deadline(),
        }
    }

    /// The reply mode of the current command. Call exactly once per command, after it ran.
    fn reply_mode(&mut self) -> ReplyStyle {
        ReplyStyle { protocol: self.session.protocol, silent: !self.session.sends_reply() }
    }

    fn reply(&mut self, reply: Value) {
        if let Value::Error(text) = &reply {
            self.context().stats.error(text);
        }
        let reply_mode = self.reply_mode();
        self.pipeline.borrow_mut().ready(reply_mode, reply);
    }

    /// Replies with an error, which also aborts an open transaction.
    fn fail(&mut self, error: Value) {
        self.transaction.abort(&error);
        self.reply(error);
    }
}

/// Converts the result of a catalogue change to a reply.
fn change_reply(changed: Result<Value, String>) -> Reply {
    match changed {
        Ok(value) => Reply::Done(value),
        Err(reason) => match reason.strip_prefix("UNKNOWN ") {
            Some(reason) => Reply::Unknown(reason.into()),
            None => Reply::Refused(reason),
        },
    }
}

/// Where `SCAN` continues after a partition: at the next slot, or else in the next keyspace that has its own
/// groups.
pub(crate) fn location_after(placement: &Placement, partition: PartitionId) -> Option<KeyLocation> {
    let keyspace = partition.keyspace();
    let last_slot = placement.slots_of(partition).map_or(SLOTS - 1, |(_, last)| last);
    if last_slot < SLOTS - 1 {
        return Some(KeyLocation { keyspace, slot: last_slot + 1 });
    }
    let numbers = placement.prefixes.values().copied();
    let next = numbers.filter(|number| *number > keyspace).min()?;
    Some(KeyLocation { keyspace: next, slot: 0 })
}

/// Derives the replicas' idempotency token from the client's token and the command. A different write with
/// the same token, perhaps from a client that must not see the first reply, is thus distinct.
fn idempotency_token(token: &Bytes, command: &Command, arguments: &[Bytes]) -> Bytes {
    let mut hash = Sha256::new();
    for part in
        [&token[..], command.name.as_bytes()].into_iter().chain(arguments[1..].iter().map(|part| &part[..]))
    {
        hash.update((part.len() as u64).to_le_bytes());
        hash.update(part);
    }
    Bytes::copy_from_slice(&hash.finalize())
}

/// Whether the partition belongs to a dropped keyspace. Keyspace numbers are sequential and never reused.
fn is_dropped(placement: &Placement, partition: PartitionId) -> bool {
    (1..=placement.keyspaces_numbered).contains(&partition.keyspace()) && !placement.has(partition)
}

/// The approximate memory used by a command.
fn command_bytes(arguments: &[Bytes]) -> usize {
    arguments.iter().map(|argument| argument.len() + 32).sum::<usize>() + COMMAND_OVERHEAD_BYTES
}

/// Redis' error for an unknown command, with the name and the first arguments, each truncated to 128 bytes.
fn unknown_command(arguments: &[Bytes]) -> Value {
    let text = |bytes: &Bytes| {
        let shown = &bytes[..bytes.len().min(128)];
        String::from_utf8_lossy(shown).replace(['\r', '\n'], " ")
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scan_skips_a_dropped_keyspace() {
        let mut placement = Placement::with_equal_ranges(4);
        placement.keyspaces_numbered = 3;
        placement.prefixes.insert(Bytes::from_static(b"c:"), 3);
        let dropped = PartitionId::of_keyspace(2, 0);
        assert!(is_dropped(&placement, dropped));
        assert_eq!(location_after(&placement, dropped), Some(KeyLocation { keyspace: 3, slot: 0 }));
        assert!(!is_dropped(&placement, PartitionId(3)));
        assert!(
            !is_dropped(&placement, PartitionId::of_keyspace(4, 0)),
            "this keyspace is not known here yet"
        );
    }
}
