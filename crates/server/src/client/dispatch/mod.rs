//! What becomes of a command: run here, queued in a transaction, or asked of the partitions that hold its keys.
//!
//! Everything here is synchronous; replies come back through the [pipeline](crate::pipeline). Commands that need the
//! replies of all those before them (`WATCH`, `WAIT`) hold the line: nothing more is taken until those have come.

mod admission;
mod last_write;
mod scope;
mod scripts;
mod submit;
mod subscribe;
mod wait;

use std::collections::{BTreeSet, VecDeque};
use std::rc::Rc;

use bytes::Bytes;
use consort_core::{PartitionId, Time};
use consort_data::registry::{Kind, tells_values};
use consort_data::slot::SLOTS;
use consort_data::{Blocking, Command, Home, Homes, Route};
use consort_replication::Placement;
use consort_replication::catalogue::Catalogue;
use consort_replication::model::request::{Call, Reply};
use consort_resp::{Protocol, Value};
use sha2::{Digest, Sha256};

use self::last_write::Written;
use self::submit::Asks;
use self::wait::Waits;
use crate::base::clock::monotonic_ms;
use crate::base::random;
use crate::client::blocking;
use crate::client::blocking::Waiting;
use crate::client::transaction::{Transaction, Watching};
use crate::command::{self, Action};
use crate::config::Redirect;
use crate::ops::export::Follower;
use crate::state::acl;
use crate::state::publish::Says;
use crate::state::pubsub::{Listener, Listening, Space};
use crate::state::session::Session;
use crate::worker::Worker;
use crate::worker::inbox::KeysInSlot;
use crate::worker::replies::{ENCODE_BYTES, Finish, Manner, Shared};

/// Bytes of commands of one connection, and of the replies that they may have, that may be under way at once (one command more is always taken).
const IN_FLIGHT_BYTES: usize = 4 << 20;
/// Bytes of replies of one connection that may wait to be sent, for one more command to be taken.
pub const REPLY_BYTES: usize = ENCODE_BYTES;
/// What a command under way costs beside its arguments' bytes.
const COMMAND_BYTES: usize = 64;
/// The longest idempotency token (Redis has none to compare with).
const TOKEN_BYTES: usize = 64;

const BUSY: Value =
    Value::Error(std::borrow::Cow::Borrowed("BUSY too many commands are under way on this node"));

/// What is to be done when all commands so far are answered.
#[derive(Debug)]
enum Hold {
    /// The fingerprints of `WATCH` have come.
    Watch(Watching),
    /// `WAIT` can be answered.
    Wait(Manner, Waits),
    /// A command that waits until there is something to pop can be tried.
    Block(Manner, Waiting, usize),
    /// Partitions can be asked.
    Ask(Asks),
    /// What takes its time can begin: a change of the catalogue says where keys belong that stand behind it, and hides those before it.
    Begin(Action),
    /// A command whose scripts were being fetched from other nodes can run.
    Run(Vec<Bytes>),
}

/// Runs the commands of one connection.
#[derive(Debug)]
pub struct Dispatch {
    worker: Rc<Worker>,
    session: Session,
    pipeline: Shared,
    transaction: Transaction,
    listening: Listening,
    /// What is held, in this order: a `WATCH` may have been held before it could be asked.
    hold: VecDeque<Hold>,
    /// More commands stand in the input behind the one that runs.
    more_behind: bool,
    /// A read is under way that any replica may answer, or a command that waits: what comes next must not overtake it.
    alone: bool,
    /// All that is under way are reads that any replica may answer, in their order.
    relaxed: bool,
    /// The command that runs waits until there is something to pop.
    blocked: bool,
    closing: bool,
    /// It does not close then, but is served as this replica.
    pub follower: Option<Follower>,
    /// No more is taken while replies of so many bytes wait to be sent.
    pub most_reply_bytes: usize,
    in_flight_limit: usize,
    /// How many partitions there were for what is under way.
    layout: u32,
    /// The groups of keyspaces of their own that were written to.
    written: Written,
    /// Groups that were asked for all there is, which is told with the answer.
    telling: BTreeSet<PartitionId>,
    /// The last group that was used without being told what was seen of it.
    last_used: Option<PartitionId>,
    /// Partitions were written to as well.
    wrote_partitions: bool,
    /// For commands that ask for chance.
    seed: u64,
    /// The monotonic clock at the first command of this turn.
    turn_ms: Option<u64>,
    /// When the commands of this turn must have an answer.
    turn_deadline: Time,
    commands: u64,
}

impl Dispatch {
    /// For a new connection.
    pub fn new(worker: Rc<Worker>, session: Session, pipeline: Shared) -> Dispatch {
        let layout = worker.layout();
        let in_flight_limit = worker.node.context.config.limits.in_flight.max(1);
        session.client.worker.store(worker.index, std::sync::atomic::Ordering::Relaxed);
        let listener = Listener { worker: worker.index, client: session.client.clone() };
        let listening = Listening::new(worker.node.context.channels.clone(), listener);
        Dispatch {
            worker,
            session,
            pipeline,
            transaction: Transaction::default(),
            listening,
            hold: VecDeque::new(),
            more_behind: false,
            alone: false,
            relaxed: false,
            telling: BTreeSet::new(),
            most_reply_bytes: REPLY_BYTES,
            last_used: None,
            blocked: false,
            closing: false,
            follower: None,
            in_flight_limit,
            layout,
            written: Written::default(),
            wrote_partitions: false,
            seed: random::number(),
            turn_ms: None,
            turn_deadline: Time(0),
            commands: 0,
        }
    }

    /// What commands may look at.
    pub fn context(&self) -> &command::Context {
        &self.worker.node.context
    }

    /// Room for a read, shared by all connections of the worker.
    pub fn scratch(&self) -> std::cell::RefMut<'_, Box<[u8]>> {
        self.worker.scratch.borrow_mut()
    }

    /// The protocol that the connection speaks now.
    pub fn protocol(&self) -> Protocol {
        self.session.protocol
    }

    /// May the client run commands?
    pub fn is_authenticated(&self) -> bool {
        self.session.authenticated
    }

    /// Is the connection to close when everything is answered?
    pub fn is_closing(&self) -> bool {
        self.closing
    }

    /// Does the node stop?
    pub fn is_draining(&self) -> bool {
        self.worker.is_draining()
    }

    /// Does a command wait for those before it?
    pub fn is_waiting(&self) -> bool {
        !self.hold.is_empty()
    }

    /// Does the command that runs wait until there is something to pop? Then the client may be gone long before it ends.
    pub fn is_blocked(&self) -> bool {
        self.blocked
    }

    /// Is nothing under way but a read that any replica may answer, or a command that waits? Nothing more is taken until it is answered.
    pub fn is_alone(&self) -> bool {
        self.alone
    }

    /// May another command be taken?
    pub fn takes_more(&mut self) -> bool {
        if self.closing {
            return false;
        }
        let mut in_flight = self.pipeline.borrow().in_flight();
        let layout = self.worker.layout();
        if layout != self.layout {
            // A partition was split: what comes now may go to the new one, and must not overtake what went to the old.
            if in_flight > 0 {
                return false;
            }
            let placement = self.worker.placement();
            placement.with_children(&mut self.session.used, self.layout);
            self.layout = layout;
        }
        while !self.hold.is_empty() {
            if in_flight > 0 {
                return false;
            }
            self.let_go();
            // What was held is under way now, and may be to stay alone.
            in_flight = self.pipeline.borrow().in_flight();
        }
        self.alone &= in_flight > 0;
        self.blocked &= in_flight > 0;
        let pipeline = self.pipeline.borrow();
        !self.alone
            && pipeline.len() < self.in_flight_limit
            && pipeline.in_flight_bytes() < IN_FLIGHT_BYTES
            && pipeline.reply_bytes() < self.most_reply_bytes
            && self.worker.has_room_for(pipeline.in_flight_parts(), pipeline.in_flight_bytes())
    }

    /// What comes next waits until all before it is answered, and nothing is taken before that.
    fn hold_until_answered(&mut self, next: Hold) {
        self.hold.push_back(next);
        if self.pipeline.borrow().in_flight() == 0 {
            self.let_go();
        }
    }

    /// Everything before the holding command is answered.
    fn let_go(&mut self) {
        match self.hold.pop_front() {
            Some(Hold::Watch(watching)) => {
                let fingerprints = self.pipeline.borrow_mut().take_fingerprints();
                self.transaction.watched(watching, fingerprints);
                let watched = self.transaction.watches();
                self.session.client.watched.store(watched, std::sync::atomic::Ordering::Relaxed);
            }
            Some(Hold::Wait(manner, waits)) => self.begin_wait(manner, waits),
            Some(Hold::Block(manner, waiting, bytes)) => self.begin_blocking(manner, waiting, bytes),
            Some(Hold::Ask(asks)) => self.ask_later(asks),
            Some(Hold::Begin(action)) => self.begin(action),
            Some(Hold::Run(arguments)) => self.run(arguments, true),
            None => {}
        }
    }

    /// The client takes its time to hear what it is told, which is not being idle.
    pub fn still_hears(&self) {
        self.session.client.was_busy();
    }

    /// What the client says next it says knowing all answers.
    pub fn client_has_heard_all(&mut self) {
        self.transaction.heard_all();
    }

    /// A turn of the connection ends; `unread` bytes wait for more.
    pub fn end_turn(&mut self, unread: usize) {
        use std::sync::atomic::Ordering::Relaxed;
        if self.commands > 0 {
            self.context().stats.commands.add(self.commands);
            self.commands = 0;
        }
        self.turn_ms = None;
        if unread > 0 {
            self.session.client.was_busy();
        }
        self.session.client.input_bytes.store(unread, Relaxed);
    }

    /// So many bytes of replies could not be sent yet.
    pub fn note_unsent(&self, bytes: usize) {
        self.session.client.output_bytes.store(bytes, std::sync::atomic::Ordering::Relaxed);
    }

    /// Runs a command; are there `more_behind` it?
    pub fn run(&mut self, mut arguments: Vec<Bytes>, more_behind: bool) {
        self.commands += 1;
        self.more_behind = more_behind;
        let Some(name) = arguments.first() else { return };
        let Some(command) = Command::lookup(name) else {
            // A page in somebody's browser may speak HTTP to any port, and what it sends behind that could be commands.
            if name.eq_ignore_ascii_case(b"post") || name.eq_ignore_ascii_case(b"host:") {
                tracing::warn!(peer = %self.session.client.peer, "closed: it speaks HTTP, perhaps for somebody who is not let in here");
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
        if let Some(keeps) = &mut self.session.keeps {
            keeps.begin_command(self.transaction.is_open());
        }
        self.session.touch(command, now_ms);
        if let Err(error) = self.admit(command, &arguments) {
            return self.refuse(command, &arguments, error);
        }
        if self.context().channels.shows_commands() {
            self.show(command, &arguments);
        }
        if (command.group == "pubsub" || self.listening.is_any())
            && self.run_about_channels(command, &arguments)
        {
            return;
        }
        if let Err(error) = self.check_routable(command) {
            return self.refuse(command, &arguments, error);
        }
        let called = command;
        let command = match self.spell_out(command, &mut arguments) {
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
                self.listening.begin(Space::Commands, &Bytes::new());
                self.reply(Value::OK);
            }
            "reset" | "quit" => self.run_here(command, &arguments),
            _ if self.transaction.is_open() => self.queue(called, command, arguments),
            "idempotent" => self.on_idempotent(arguments),
            // A subcommand may be the server's where its container is not (`MEMORY DOCTOR` beside `MEMORY USAGE key`).
            _ if command.resolve(&arguments).kind == Kind::Server => self.run_here(command, &arguments),
            _ => match consort_data::blocking(command, &arguments) {
                Some(blocking) => self.block(command, arguments, blocking),
                None => self.route(command, arguments, None),
            },
        }
    }

    fn on_multi(&mut self) {
        let reply = self.transaction.open();
        self.show_queue();
        self.reply(reply.unwrap_or_else(|error| error));
    }

    fn on_discard(&mut self) {
        let reply = self.transaction.discard();
        self.show_queue();
        self.reply(reply.unwrap_or_else(|error| error));
    }

    fn queue(&mut self, called: &'static Command, command: &'static Command, arguments: Vec<Bytes>) {
        let reply = {
            let (limit, placement) =
                (self.worker.node.context.config.limits.request_bytes, self.worker.placement());
            self.transaction.queue(called, (command, arguments), limit, &*placement)
        };
        self.show_queue();
        match reply {
            Ok(reply) => self.reply(reply),
            Err(error) => self.fail(error),
        }
    }

    /// What `CLIENT LIST` shows of the transaction.
    fn show_queue(&self) {
        use std::sync::atomic::Ordering::Relaxed;
        self.session.client.queued.store(self.transaction.queued(), Relaxed);
        self.session.client.watched.store(self.transaction.watches(), Relaxed);
    }

    fn on_exec(&mut self) {
        // The user may be another one by now than when they were queued.
        let may_all =
            self.transaction.asked_for().try_for_each(|(command, arguments)| self.permit(command, arguments));
        let selects = self.transaction.selects();
        let was_interrupted = self.transaction.was_interrupted();
        let taken = self.transaction.take(&*self.worker.placement());
        // The commands behind a lost `SELECT` would run at other levels.
        self.closing |= selects && (was_interrupted || taken.as_ref().is_err_and(command::is_temporary));
        self.show_queue();
        let mut execution = match taken.and_then(|execution| may_all.map(|()| execution)) {
            Ok(execution) => execution,
            Err(error) => return self.fail(error),
        };
        for (command, arguments) in &mut execution.commands {
            self.note_kept(command, arguments);
            self.with_rules(command, arguments);
        }
        let (mut local, mut said) = (Vec::new(), Vec::new());
        for (place, command, arguments) in &execution.local {
            let reply = if subscribe::says(command) {
                // Nobody is to hear of what was not done.
                said.push((*place, subscribe::said_by(command, arguments)));
                Value::Null
            } else {
                self.run_in_transaction(command, arguments)
            };
            local.push((*place, reply));
        }
        if !execution.saying.is_empty() && !self.session.user.permits_all_channels() {
            return self.fail(subscribe::NO_CHANNELS);
        }
        let is_silent = said.is_empty() && execution.saying.is_empty();
        let says = (!is_silent).then(|| Says { speaker: self.speaker(), scripts: execution.saying, said });
        let Some(home) = execution.home else {
            let mut replies: Vec<Value> = local.into_iter().map(|(_, reply)| reply).collect();
            return match says.map(|says| says.by(&mut replies)) {
                Some(saying) => self.say(Value::Array(replies), saying),
                None => self.reply(Value::Array(replies)),
            };
        };
        let bytes: usize = execution.commands.iter().map(|(_, arguments)| size(arguments)).sum();
        let tells = execution.commands.iter().any(|(command, arguments)| tells_values(command, arguments));
        let bytes = bytes + self.expected_reply_bytes(tells);
        let is_write = execution.commands.iter().any(|(command, _)| command.kind == Kind::Write);
        let call = Call::Transaction { commands: execution.commands, watches: execution.watches };
        let partition = self.worker.placement().at(home);
        let finish = Finish::Transaction { local, says: says.map(Box::new) };
        self.ask_one(partition, call, finish, is_write, bytes);
    }

    fn run_in_transaction(&mut self, command: &'static Command, arguments: &[Bytes]) -> Value {
        if command.name == "unwatch" {
            return Value::OK; // EXEC ends every watch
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
                self.transaction.miss(arguments[1..].iter().cloned());
                self.reply(error);
            }
            Err(error) => self.reply(error),
            Ok(watching) => {
                let partition = placement.at(watching.home);
                let call = Call::Fingerprint { keys: watching.keys.clone() };
                self.ask_one(partition, call, Finish::Watch, false, size(arguments));
                self.hold.push_back(Hold::Watch(watching));
            }
        }
    }

    /// A command that waits until there is something to pop or to read.
    fn block(&mut self, command: &'static Command, arguments: Vec<Bytes>, blocking: Blocking) {
        let placement = self.worker.placement();
        let route = match consort_data::route(command, &arguments, &*placement, self.seed) {
            Ok(route) => route,
            Err(error) => return self.fail(error),
        };
        if let Some(moved) = self.redirection(command, &arguments, &route) {
            return self.reply(moved);
        }
        let Route::Home(home) = route else { unreachable!("its keys lie in one slot") };
        if placement.primaries.contains_key(&placement.at(home)) {
            if blocking.kind == consort_data::Kind::Stream {
                // There are none there, which it says itself.
                return self.route(command, arguments, None);
            }
            return self.fail(Value::error(
                "ERR nothing waits for elements in a multi-primary or leaderless keyspace, since several replicas might give the same one away: pop without waiting, or use a keyspace of another strategy",
            ));
        }
        let bytes = size(&arguments);
        let call = Call::Command { command, arguments, token: None };
        self.used_untold(placement.at(home));
        // What only reads is asked of who leads, who also says when there is more.
        let call = match command.kind {
            Kind::Write => self.demanding(placement.at(home), call, None, true),
            _ => Ok(call),
        };
        let call = match call {
            Ok(call) => call,
            Err(error) => return self.fail(error),
        };
        let manner = self.manner();
        self.hold_until_answered(Hold::Block(
            manner,
            Waiting { user: self.session.user.clone(), call, blocking },
            bytes,
        ));
    }

    /// Everything before is answered, and nothing more is taken until the command is.
    fn begin_blocking(&mut self, manner: Manner, waiting: Waiting, bytes: usize) {
        let place = self.pipeline.borrow_mut().wait(manner, Finish::Plain, 1, true, bytes);
        self.pipeline.borrow_mut().untimed();
        (self.alone, self.blocked) = (true, true);
        let (worker, client, pipeline) =
            (self.worker.clone(), self.session.client.clone(), self.pipeline.clone());
        tokio::task::spawn_local(blocking::run(worker, client, pipeline, place, waiting));
    }

    /// Everything before this command is answered, and nothing more is taken until it is.
    fn begin(&mut self, action: Action) {
        let worker = self.worker.clone();
        match action {
            Action::Change(change) => self.answer_with(async move {
                let changed =
                    crate::ops::prefix_scan::change(&worker, &change, &|_| Ok(change.clone())).await;
                changed_reply(changed.map(|()| Value::OK))
            }),
            Action::Made(made) => self.answer_with(async move {
                let make = |catalogue: &Catalogue| {
                    made.of(catalogue).map_err(|error| match error {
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
                changed_reply(changed.map(|()| Value::OK))
            }),
            Action::Users(edit) => self.answer_with(async move {
                let reply = std::cell::Cell::new(Value::OK);
                let users = worker.node.context.users.clone();
                let change = |catalogue: &Catalogue| {
                    let edited = edit.change(catalogue, &users);
                    let (change, answer) = edited.map_err(|reason| format!("ERR {reason}"))?;
                    reply.set(answer);
                    Ok(change)
                };
                let changed = worker.change(&change).await;
                if let Ok(catalogue) = &changed {
                    let _ =
                        tokio::time::timeout(acl::SPREAD_TIMEOUT, worker.wait_until_known(catalogue.epoch))
                            .await;
                }
                changed_reply(changed.map(|_| reply.into_inner()))
            }),
            Action::Password => self.answer_with(async move {
                changed_reply(acl::passwords::announce(&worker).await.map(|()| Value::OK))
            }),
            Action::Functions(edit) => {
                self.answer_with(async move { changed_reply(scripts::change(&worker, edit).await) });
            }
            Action::Scripts(update, reply) => self.answer_with(scripts::share(worker, update, reply)),
            Action::Lost { keyspace, key, verb } => {
                self.answer_with(
                    async move { crate::ops::lost_writes::run(&worker, keyspace, key, verb).await },
                );
            }
            Action::Force { prefix, node } => self.answer_with(async move {
                changed_reply(
                    crate::ops::force_failover::run(&worker, &prefix, node).await.map(|()| Value::OK),
                )
            }),
            Action::Upgrade(upgrade) => {
                self.answer_with(async move { changed_reply(upgrade.run(&worker).await) });
            }
            Action::SessionToken => {
                self.note_seen();
                let (used, seen) = (self.session.used.clone(), self.session.seen.clone());
                self.answer_with(async move { crate::ops::session_token::token(&worker, used, seen).await });
            }
            _ => unreachable!("it is done at once"),
        }
    }

    /// The command is answered with what comes of this; until then nothing more is taken.
    fn answer_with(&mut self, reply: impl Future<Output = Reply> + 'static) {
        let asker = self.take_place(Finish::Plain, 1, true, COMMAND_BYTES)(0);
        asker.pipeline.borrow_mut().untimed();
        self.alone = true;
        let client = self.session.client.clone();
        client.set_waiting(true);
        tokio::task::spawn_local(async move {
            let reply = admission::while_admitted(&client, reply).await;
            client.set_waiting(false);
            asker.pipeline.borrow_mut().complete(asker.place, asker.part, reply);
        });
    }

    fn on_idempotent(&mut self, mut arguments: Vec<Bytes>) {
        let token = arguments[1].clone();
        if token.is_empty() || token.len() > TOKEN_BYTES {
            let text = format!("ERR the token of IDEMPOTENT must have 1 to {TOKEN_BYTES} bytes");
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
            // It would be answered what it was answered first: that there was nothing.
            return self.fail(Value::error("ERR IDEMPOTENT takes no command that waits"));
        }
        if let Err(error) = self.permit(command, &arguments) {
            return self.fail(error);
        }
        // The library of a function may be another one when it is called again.
        let of_call = command.name.starts_with("fcall").then(|| token_of(&token, command, &arguments));
        let command = match self.spell_out(command, &mut arguments) {
            Ok(command) => command,
            Err(error) => return self.fail(error),
        };
        let token = of_call.unwrap_or_else(|| token_of(&token, command, &arguments));
        self.route(command, arguments, Some(token));
    }

    /// A command of kind `Server`.
    fn run_here(&mut self, command: &'static Command, arguments: &[Bytes]) {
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
                self.listening.end_all();
                self.context().tracking.end(self.session.client.id);
                // The session knows nothing of either any more.
                (self.last_used, self.telling) = Default::default();
                self.show_queue();
                self.reply(reply);
            }
            Action::Shutdown { now } => {
                self.closing = true;
                self.worker.node.request_stop(now);
            }
            // The rest reaches the cluster.
            _ if !self.context().users.is_known() => self.reply(command::NO_CATALOGUE),
            Action::Admin { partition, admin } => {
                self.ask_one(partition, Call::Admin(admin), Finish::Plain, true, COMMAND_BYTES);
            }
            Action::Change(_)
            | Action::Made(_)
            | Action::Users(_)
            | Action::Password
            | Action::Functions(_)
            | Action::Scripts(..)
            | Action::Lost { .. }
            | Action::Force { .. }
            | Action::Upgrade(_)
            | Action::SessionToken => {
                self.hold_until_answered(Hold::Begin(action));
            }
            Action::Import(import) => {
                self.answer_with(crate::ops::import::start(self.worker.node.clone(), import))
            }
            Action::Export(follower) => (self.follower, self.closing) = (Some(follower), true),
            Action::KeysInSlot { slot, limit } => {
                let bytes = COMMAND_BYTES + self.expected_reply_bytes(limit.is_some());
                let asker = self.take_place(Finish::Plain, 1, false, bytes);
                self.worker.keys_in_slot(KeysInSlot { slot, limit }, asker(0));
            }
        }
    }

    /// A command about keys.
    fn route(&mut self, command: &'static Command, mut arguments: Vec<Bytes>, token: Option<Bytes>) {
        self.with_rules(command, &mut arguments);
        self.seed = self.seed.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(0x1405_7b7e_f767_814f);
        let placement = self.worker.placement();
        let route = match consort_data::route(command, &arguments, &*placement, self.seed) {
            Ok(route) => route,
            Err(error) => return self.fail(error),
        };
        self.note_kept(command, &arguments);
        let is_write = command.kind == Kind::Write;
        if let Some(moved) = self.redirection(command, &arguments, &route) {
            return self.reply(moved);
        }
        let bytes = size(&arguments) + self.expected_reply_bytes(tells_values(command, &arguments));
        match route {
            Route::Server => self.fail(Value::error(format!("ERR '{}' cannot be run here", command.name))),
            Route::Home(home) => {
                let partition = placement.at(home);
                let finish = match command.name {
                    "scan"
                        if is_dropped(&placement, partition) || !self.scan_filter(&placement)(&partition) =>
                    {
                        let next =
                            home_after(&placement, partition).map_or(0, consort_data::route::scan_cursor);
                        return self.reply(Value::Array(vec![
                            Value::bulk(next.to_string()),
                            Value::Array(Vec::new()),
                        ]));
                    }
                    "scan" => Finish::Scan { next: home_after(&placement, partition) },
                    _ if consort_data::script::may_say(command, &arguments) => {
                        if !self.session.user.permits_all_channels() {
                            return self.fail(subscribe::NO_CHANNELS);
                        }
                        Finish::Script(self.speaker())
                    }
                    _ => Finish::Plain,
                };
                self.ask_one(partition, Call::Command { command, arguments, token }, finish, is_write, bytes);
            }
            Route::Scatter { .. } | Route::Every { .. } if token.is_some() => {
                self.fail(Value::error(
                    "CROSSSLOT IDEMPOTENT takes a command whose keys are in one partition",
                ));
            }
            Route::Scatter { parts, gather } => {
                let calls = parts.into_iter().map(|part| (PartitionId(part.group), part.arguments)).collect();
                self.ask_many(command, calls, Finish::Gather(gather), is_write, bytes);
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
                self.ask_many(command, calls, Finish::Gather(gather), is_write, bytes);
            }
        }
    }

    /// `MOVED`, for a client that asks who leads rather than to be served through this node. Transactions and what has
    /// keys in several partitions are always served through this node.
    fn redirection(&self, command: &'static Command, arguments: &[Bytes], route: &Route) -> Option<Value> {
        let redirect = self.context().settings.redirect();
        let redirects = match redirect {
            Redirect::Never => false,
            Redirect::Aware => self.session.cluster_aware,
            Redirect::Always => true,
        };
        let one_partition = match route {
            Route::Home(_) => true,
            Route::Scatter { parts, .. } => parts.len() == 1,
            Route::Server | Route::Every { .. } => false,
        };
        // An import asks its own node for everything.
        let is_import = || self.session.client.names().user == acl::MYSELF;
        if !redirects || !one_partition || self.transaction.watches() > 0 || is_import() {
            return None;
        }
        // Commands without a key (SCAN, RANDOMKEY) are about this or that partition, not about one that the client means.
        let keys = consort_data::route::keys_of(command, arguments).ok()?;
        let placement = self.worker.placement();
        let key = &arguments[*keys.first()?];
        let home = placement.home_of(key);
        let (slot, partition) = (consort_data::slot::key_slot(key), placement.at(home));
        if home.keyspace != 0 {
            // A cluster client has one map of slots, which is that of the partitions.
            return None;
        }
        // Where all are redirected there are clients that read from replicas and do not say so, since each node leads something.
        let wants_replicas = self.session.readonly || redirect == Redirect::Always;
        let any_replica = wants_replicas && command.kind != Kind::Write;
        let state = self.context().cluster.state();
        let node = state.elsewhere(partition, any_replica)?;
        Some(Value::error(format!("MOVED {slot} {}:{}", node.client.host, node.client.port)))
    }

    /// When what is asked now must have an answer.
    fn deadline(&self) -> Time {
        match self.turn_ms {
            Some(_) => self.turn_deadline,
            None => self.worker.deadline(),
        }
    }

    /// To be called once for each command, after it ran.
    fn manner(&mut self) -> Manner {
        Manner { protocol: self.session.protocol, silent: !self.session.sends_reply() }
    }

    fn reply(&mut self, reply: Value) {
        if let Value::Error(text) = &reply {
            self.context().stats.error(text);
        }
        let manner = self.manner();
        self.pipeline.borrow_mut().ready(manner, reply);
    }

    /// The command is wrong; within `MULTI` that spoils the transaction.
    fn fail(&mut self, error: Value) {
        self.transaction.spoil(&error);
        self.reply(error);
    }
}

/// What came of a change of the catalogue.
fn changed_reply(changed: Result<Value, String>) -> Reply {
    match changed {
        Ok(value) => Reply::Done(value),
        Err(reason) => match reason.strip_prefix("UNKNOWN ") {
            Some(reason) => Reply::Unknown(reason.into()),
            None => Reply::Refused(reason),
        },
    }
}

/// Where `SCAN` goes on when a partition is at its end: with the next slot, then with the next keyspace that has groups of
/// its own.
pub(crate) fn home_after(placement: &Placement, partition: PartitionId) -> Option<Home> {
    let keyspace = partition.keyspace();
    let last_slot = placement.slots_of(partition).map_or(SLOTS - 1, |(_, last)| last);
    if last_slot < SLOTS - 1 {
        return Some(Home { keyspace, slot: last_slot + 1 });
    }
    let numbers = placement.prefixes.values().copied();
    let next = numbers.filter(|number| *number > keyspace).min()?;
    Some(Home { keyspace: next, slot: 0 })
}

/// By what the replicas know a write with the token of a client. Another write with the same token, perhaps of another client that may not see what the
/// first one was answered, is another one.
fn token_of(token: &Bytes, command: &Command, arguments: &[Bytes]) -> Bytes {
    let mut hash = Sha256::new();
    for part in
        [&token[..], command.name.as_bytes()].into_iter().chain(arguments[1..].iter().map(|part| &part[..]))
    {
        hash.update((part.len() as u64).to_le_bytes());
        hash.update(part);
    }
    Bytes::copy_from_slice(&hash.finalize())
}

/// Is it of a keyspace that was dropped? Keyspaces are numbered in turn, and no number is used again.
fn is_dropped(placement: &Placement, partition: PartitionId) -> bool {
    (1..=placement.keyspaces_numbered).contains(&partition.keyspace()) && !placement.has(partition)
}

/// What a command holds in memory, about.
fn size(arguments: &[Bytes]) -> usize {
    arguments.iter().map(|argument| argument.len() + 32).sum::<usize>() + COMMAND_BYTES
}

/// As Redis says it: the name and the beginning of the arguments, each up to 128 bytes.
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
    fn a_scan_goes_on_behind_a_keyspace_that_was_dropped() {
        let mut placement = Placement::of_slots(4);
        placement.keyspaces_numbered = 3;
        placement.prefixes.insert(Bytes::from_static(b"c:"), 3);
        let dropped = PartitionId::of_keyspace(2, 0);
        assert!(is_dropped(&placement, dropped));
        assert_eq!(home_after(&placement, dropped), Some(Home { keyspace: 3, slot: 0 }));
        assert!(!is_dropped(&placement, PartitionId(3)));
        assert!(!is_dropped(&placement, PartitionId::of_keyspace(4, 0)), "this node has not heard of it yet");
    }
}
