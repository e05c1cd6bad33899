//! The worker: drives one thread's shard in batches.
//!
//! Connections, peers, the log writer and other workers queue inputs and wake the worker's loop. It runs
//! after all tasks that were already ready, so one batch holds the input of many connections. A batch
//! ([`Worker::batch`]) is synchronous: take the inputs, read the clock, step each input, finish once and
//! dispatch the outputs. That makes one handover to the log, one write per peer, one write per connection and
//! one wakeup per other worker.
//!
//! The clock is read *after* the inputs are taken. A read served under a lease therefore arrived before that
//! time, so checking the lease against it is safe.

pub(crate) mod events;
pub(crate) mod inbox;
pub(crate) mod log_writer;
pub(crate) mod replies;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::os::fd::OwnedFd;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use consort_core::{CATALOGUE, NodeId, PartitionId, Time, Urgency};
use consort_data::KeyLocator;
use consort_replication::catalogue::{Catalogue, Change, Refusal};
use consort_replication::contract::event::Event;
use consort_replication::contract::wire::Message;
use consort_replication::contract::{Input, Output};
use consort_replication::model::consistency::SessionPosition;
use consort_replication::model::replica_set::ReplicaSet;
use consort_replication::model::request::{Admin, Call, Reply, Request, RequestId, RequestOptions};
use consort_replication::{Placement, Shard, catalogue};
use consort_resp::{Protocol, Value};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::oneshot;

use crate::base::planted;
use crate::base::slab::Slab;
use crate::client::connection;
use crate::node::Node;
use crate::peer::link;
use crate::peer::link::Outbox;
use crate::state::pubsub::{Push, Subscriber};
use crate::state::tracking;
use crate::worker::inbox::{Delivery, Inbox, KeysInSlot, RemoteReply, RemoteRequest};
use crate::worker::log_writer::{Job, LogHandle};
use crate::worker::replies::{Outcome, ReplySlot, SharedPipeline};

/// The version of the placement that a request was routed with; see [`Worker::routed`].
#[derive(Clone, Copy, Debug)]
pub struct Routed {
    partition_count: u32,
    keyspaces: u16,
}

/// The destination of a reply: one part of a command on one of this worker's connections.
#[derive(Debug)]
pub struct ReplyTarget {
    /// The connection id.
    pub client: u64,
    pub pipeline: SharedPipeline,
    /// The command's slot in the pipeline.
    pub slot: ReplySlot,
    pub part: u32,
    /// The memory that the command uses until it is answered, charged to its first part.
    pub bytes: usize,
}

#[derive(Debug)]
enum ReplyTo {
    Connection(ReplyTarget),
    /// A task on this thread.
    Task(oneshot::Sender<Reply>),
    /// Another worker, with its own id for the request.
    Worker {
        worker: usize,
        id: u64,
    },
}

/// Deliveries buffered for another worker until the end of the batch.
#[derive(Debug, Default)]
struct ForWorker {
    requests: Vec<RemoteRequest>,
    replies: Vec<RemoteReply>,
    other: Vec<Delivery>,
}

/// The unanswered requests of this worker's connections.
///
/// Their total is bounded because they pass through the nodes in the same few batches. A node exchanges no
/// messages during a batch, and must not appear dead however heavy the client load is.
#[derive(Clone, Copy, Debug, Default)]
struct InFlight {
    requests: usize,
    bytes: usize,
}

/// Above this total, each connection is limited to an equal share and the rest of its input stays unread.
const MAX_IN_FLIGHT: InFlight = InFlight { requests: 4096, bytes: 64 << 20 };

impl InFlight {
    /// Whether a connection with `own` in flight may submit more. One with nothing in flight always may.
    fn has_room_for(self, own: InFlight, connections: usize) -> bool {
        let within =
            |all: usize, own: usize, limit: usize| all < limit || own < (limit / connections.max(1)).max(1);
        within(self.requests, own.requests, MAX_IN_FLIGHT.requests)
            && within(self.bytes, own.bytes, MAX_IN_FLIGHT.bytes)
    }
}

#[derive(Debug)]
struct State {
    shard: Shard,
    log: LogHandle,
    inputs: VecDeque<Input>,
    outputs: Vec<Output>,
    /// Connections that were answered in this batch and are waiting for input, so the worker sends their
    /// replies.
    answered: Vec<SharedPipeline>,
    deliveries: Vec<Delivery>,
    reply_targets: Slab<ReplyTo>,
    in_flight: InFlight,
    for_workers: Vec<ForWorker>,
    outbox: Outbox,
    jobs: Vec<Job>,
    /// The last batch that the worker wrote itself and has not yet reported to the shard.
    written: Option<u64>,
    published: Time,
    dirty: bool,
    roles_changed: bool,
    handing_over: bool,
    finished: bool,
}

impl State {
    /// Registers a reply destination and returns the request id.
    fn register(&mut self, reply_to: ReplyTo) -> u64 {
        if let ReplyTo::Connection(target) = &reply_to {
            self.in_flight.requests += 1;
            self.in_flight.bytes += target.bytes;
        }
        self.reply_targets.insert(reply_to)
    }
}

/// A worker's shard and connections, confined to one thread.
#[derive(Debug)]
pub struct Worker {
    /// The index among the node's workers.
    pub index: usize,
    pub node: Arc<Node>,
    /// Maps slots to partitions. The shard tracks which nodes hold them.
    placement: RefCell<Arc<Placement>>,
    /// The read buffer shared by the worker's connections.
    pub scratch: RefCell<Box<[u8]>>,
    inbox: Arc<Inbox>,
    state: RefCell<State>,
    /// Whether a batch is already scheduled.
    scheduled: Cell<bool>,
    draining: Cell<bool>,
    connections: RefCell<BTreeMap<u64, SharedPipeline>>,
}

/// The minimum interval between updates of the cluster view, unless roles change.
const PUBLISH_INTERVAL: Duration = Duration::from_millis(100);

/// The interval for polling the catalogue for a change.
const CATALOGUE_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How long a new connection waits for a starting node to load the catalogue before its commands get an
/// error.
const CATALOGUE_LOAD_TIMEOUT: Duration = Duration::from_millis(1000);

/// The maximum number of connections that the worker sends replies for at the end of a batch. The rest send
/// in their own turns, interleaved with peers.
const SENDS_PER_BATCH: usize = 256;

/// The output buffer limit for subscribers, as in Redis. It is lower because other clients control the volume
/// and the fan-out.
const MAX_SUBSCRIBER_BYTES: usize = 32 << 20;

/// Inputs left after this time wait for the next batch, so that outputs go out before peers consider the node
/// dead. One script may take three times as long.
const MAX_BATCH_TIME: Duration = Duration::from_millis(50);

/// The maximum size of one read from a client.
const READ_BYTES: usize = 64 << 10;

impl Worker {
    pub fn new(index: usize, node: Arc<Node>, shard: Shard, log: LogHandle) -> Rc<Worker> {
        let workers = node.inboxes.len();
        let state = State {
            shard,
            log,
            inputs: VecDeque::new(),
            outputs: Vec::new(),
            answered: Vec::new(),
            deliveries: Vec::new(),
            reply_targets: Slab::new(),
            in_flight: InFlight::default(),
            for_workers: (0..workers).map(|_| ForWorker::default()).collect(),
            outbox: Outbox::default(),
            jobs: Vec::new(),
            written: None,
            published: Time(0),
            dirty: true,
            roles_changed: true,
            handing_over: false,
            finished: false,
        };
        Rc::new(Worker {
            index,
            placement: RefCell::new(node.first_placement.clone()),
            scratch: RefCell::new(vec![0; READ_BYTES].into_boxed_slice()),
            inbox: node.inboxes[index].clone(),
            node,
            state: RefCell::new(state),
            scheduled: Cell::new(false),
            draining: Cell::new(false),
            connections: RefCell::default(),
        })
    }

    /// Runs until the node stops. Must be awaited on the worker's own `LocalSet`.
    pub async fn drive(self: Rc<Self>) {
        // The timer is only moved earlier: resetting it costs a system call, and most deadlines are obsolete
        // by the next batch.
        let mut alarm = pin!(tokio::time::sleep(Duration::ZERO));
        let mut alarm_at = Time::default();
        loop {
            self.scheduled.set(false);
            let wake_at = self.batch();
            if self.state.borrow().finished {
                return;
            }
            match self.node.clock.instant_of(wake_at) {
                // Let this batch's output be sent before the next batch, which may be long.
                Some(instant) if instant <= Instant::now() => tokio::task::yield_now().await,
                Some(instant) => {
                    if alarm.is_elapsed() || wake_at < alarm_at {
                        alarm.as_mut().reset(tokio::time::Instant::from_std(instant));
                        alarm_at = wake_at;
                    }
                    tokio::select! {
                        biased;
                        () = self.inbox.notified() => {}
                        () = &mut alarm => {}
                    }
                }
                None => self.inbox.notified().await,
            }
        }
    }

    /// Whether this worker has a catalogue at least as new as the node's start. Until then it may misroute
    /// keys.
    pub fn is_catalogue_loaded(&self) -> bool {
        if planted::has(planted::Mutant::KeysBeforeCatalogue) {
            return true;
        }
        self.placement.borrow().epoch >= self.node.startup_epoch.load(Ordering::Acquire)
    }

    /// Forwards completions of the kernel's log writes to the inbox.
    pub async fn watch_log(self: Rc<Self>, log: LogHandle) {
        let event = log.completion_fd().and_then(|event| event.map(readable).transpose());
        let event =
            event.unwrap_or_else(|error| panic!("cannot wait for the log's completion event: {error}"));
        let Some(event) = event else { return };
        while let Ok(mut ready) = event.readable().await {
            ready.clear_ready();
            if let Some(number) = log.take_written() {
                self.inbox.push(Delivery::Persisted(number));
            }
        }
    }

    /// Waits briefly for the catalogue and the users to be loaded.
    pub async fn wait_for_catalogue(&self) {
        let deadline = Instant::now() + CATALOGUE_LOAD_TIMEOUT;
        while !(self.is_catalogue_loaded() && self.node.context.users.is_serving())
            && Instant::now() < deadline
        {
            tokio::time::sleep(CATALOGUE_POLL_INTERVAL).await;
        }
    }

    /// This worker's current placement.
    pub fn placement(&self) -> Arc<Placement> {
        self.placement.borrow().clone()
    }

    /// The partition count in this worker's placement, which never decreases.
    pub fn partition_count(&self) -> u32 {
        self.placement.borrow().partition_count()
    }

    fn set_placement(&self, placement: &Arc<Placement>) {
        let mut current = self.placement.borrow_mut();
        // The initial placement has no nodes and no epoch.
        if placement.epoch >= current.epoch {
            *current = placement.clone();
        }
    }

    /// Submits a request to a partition. The reply goes to `target` in a later batch.
    pub fn submit(
        &self,
        (partition, routed): (PartitionId, Routed),
        call: Call,
        options: Option<Box<RequestOptions>>,
        deadline: Time,
        ordered: bool,
        target: ReplyTarget,
    ) {
        self.enqueue(
            Some(target.client),
            (partition, routed),
            (call, options),
            deadline,
            ordered,
            ReplyTo::Connection(target),
        );
    }

    /// The version of the placement currently used for routing.
    pub fn routed(&self) -> Routed {
        let placement = self.placement.borrow();
        Routed { partition_count: placement.partition_count(), keyspaces: placement.keyspaces_numbered }
    }

    /// A request without an `connection` is not ordered with any other.
    fn enqueue(
        &self,
        connection: Option<u64>,
        (partition, Routed { partition_count, keyspaces }): (PartitionId, Routed),
        (call, options): (Call, Option<Box<RequestOptions>>),
        deadline: Time,
        ordered: bool,
        reply_to: ReplyTo,
    ) {
        let mut state = self.state.borrow_mut();
        let id = RequestId(state.register(reply_to));
        let connection = connection.unwrap_or((1 << 63) | (id.0 << 8) | self.index as u64);
        let request = Request {
            id,
            connection,
            partition,
            partition_count,
            keyspaces,
            call,
            options,
            deadline,
            ordered,
        };
        let owner = self.node.owner(partition);
        if owner == self.index {
            state.inputs.push_back(Input::Request(request));
        } else {
            state.for_workers[owner].requests.push(RemoteRequest { worker: self.index, request });
        }
        drop(state);
        self.schedule();
    }

    /// Submits a request from a task on this thread and awaits the reply.
    pub async fn request(&self, partition: PartitionId, call: Call, deadline: Time) -> Reply {
        self.request_with((partition, self.routed()), call, None, deadline).await
    }

    /// Like [`Worker::request`], with options and for a partition chosen with a possibly older placement. The
    /// receiving shard checks that the routing is still valid.
    pub async fn request_with(
        &self,
        route: (PartitionId, Routed),
        call: Call,
        options: Option<Box<RequestOptions>>,
        deadline: Time,
    ) -> Reply {
        let (sender, receiver) = oneshot::channel();
        self.enqueue(None, route, (call, options), deadline, false, ReplyTo::Task(sender));
        receiver
            .await
            .unwrap_or_else(|_| Reply::Unknown("the node stopped before the request was answered".into()))
    }

    /// Changes the catalogue. `change_catalogue` builds the change from the current catalogue, and is called
    /// again after a conflict. Returns the local catalogue, normally including the change.
    ///
    /// # Errors
    /// Returns the prefixed error text for the client, which may come from `change_catalogue`.
    pub async fn change_catalogue(
        &self,
        change_catalogue: &dyn Fn(&Catalogue) -> Result<Change, String>,
    ) -> Result<Arc<Catalogue>, String> {
        let deadline = self.deadline();
        let current = || self.node.context.cluster.state().catalogue.clone();
        let is_late = || self.node.clock.time_of(Instant::now()) >= deadline;
        let mut attempts = 0;
        loop {
            let Some(before) = current() else {
                if is_late() {
                    return Err(
                        "CLUSTERDOWN this node has not read the catalogue yet, nothing was done".into()
                    );
                }
                tokio::time::sleep(CATALOGUE_POLL_INTERVAL).await;
                continue;
            };
            let change_catalogue = change_catalogue(&before)?;
            let call = change_catalogue.call(&before).map_err(|Refusal(reason)| format!("ERR {reason}"))?;
            let changes = call.is_some();
            // Even if no change is needed, confirm that the local catalogue is current.
            let call = call.unwrap_or_else(|| catalogue::unchanged(&before));
            let is_done = match self.request(CATALOGUE, call, deadline).await {
                Reply::Done(Value::Array(_)) => true,
                Reply::Done(Value::NullArray) => false,
                Reply::Done(other) => {
                    return Err(format!("UNKNOWN unexpected reply from the catalogue: {other:?}"));
                }
                Reply::Refused(reason) => return Err(reason),
                Reply::Unknown(reason) => return Err(format!("UNKNOWN {reason}")),
            };
            // A newer catalogue exists. Wait for it, so that the caller sees its change or the next attempt
            // builds on it.
            let is_old = || current().is_none_or(|catalogue| catalogue.epoch == before.epoch);
            while (changes || !is_done) && is_old() && !is_late() {
                tokio::time::sleep(CATALOGUE_POLL_INTERVAL).await;
            }
            if is_done {
                return Ok(current().unwrap_or(before));
            }
            attempts += 1;
            if is_late() {
                return Err(format!(
                    "TRYAGAIN the catalogue changed {attempts} times meanwhile, nothing was done"
                ));
            }
        }
    }

    /// The current catalogue, confirmed by its leader. The local copy may be stale.
    ///
    /// # Errors
    /// As for [`Worker::change_catalogue`].
    pub async fn confirmed_catalogue(&self) -> Result<Arc<Catalogue>, String> {
        self.change_catalogue(&|_| Ok(Change::Users(BTreeMap::new()))).await
    }

    /// Waits, for at most the request timeout, until all reachable nodes have applied this catalogue epoch
    /// and so route keys by it.
    pub async fn wait_until_applied(&self, epoch: u64) {
        let deadline = self.deadline();
        let is_late = || self.node.clock.time_of(Instant::now()) >= deadline;
        let state = || self.node.context.cluster.state();
        let members: Vec<NodeId> = state().nodes.iter().map(|node| node.id).collect();
        // This includes the local node, whose other workers may lag.
        for node in members {
            let call = || Call::Admin(Admin::Epoch { node });
            while state().is_alive(node) && !is_late() {
                match self.request(CATALOGUE, call(), deadline).await {
                    Reply::Done(Value::Integer(applied)) if applied >= epoch as i64 => break,
                    _ => tokio::time::sleep(CATALOGUE_POLL_INTERVAL).await,
                }
            }
            if is_late() {
                tracing::warn!(epoch, node = node.0, "a reachable node has not applied the catalogue yet");
                return;
            }
        }
    }

    /// Waits, for at most the request timeout, until the reachable replicas of a new `leaderless` keyspace
    /// count towards quorums on all nodes. Until then, requests find too few replicas.
    pub async fn wait_until_counted(&self, prefix: &[u8]) {
        let state = || self.node.context.cluster.state();
        let is_missing = |group: &ReplicaSet, node: &NodeId| {
            state().is_alive(*node) && !group.counted().any(|counted| counted == *node)
        };
        let placement = self.placement();
        let number = placement.keyspace_of(prefix);
        let are_missing = |placement: &Placement| {
            let mut groups =
                placement.replica_sets_of(number).filter(|(_, group)| group.leaderless.is_some());
            groups.any(|(_, group)| group.members.keys().any(|node| is_missing(group, node)))
        };
        if !are_missing(&placement) {
            return;
        }
        let deadline = self.deadline();
        while are_missing(&self.placement()) && self.node.clock.time_of(Instant::now()) < deadline {
            tokio::time::sleep(CATALOGUE_POLL_INTERVAL).await;
        }
        let epoch = state().catalogue.as_ref().map_or(0, |catalogue| catalogue.epoch);
        self.wait_until_applied(epoch).await;
    }

    /// Whether that many more requests can be registered.
    pub fn has_room(&self, requests: usize) -> bool {
        self.state.borrow().reply_targets.has_room(requests)
    }

    /// Whether a connection with these requests and bytes in flight may accept another command. Above the
    /// worker's total limit, each gets an equal share.
    pub fn has_room_for(&self, requests: usize, bytes: usize) -> bool {
        let own = InFlight { requests, bytes };
        self.state.borrow().in_flight.has_room_for(own, self.connections.borrow().len())
    }

    /// Counts or lists the keys of a slot in the local replica.
    pub fn keys_in_slot(&self, query: KeysInSlot, target: ReplyTarget) {
        let partition = self.placement().partition_of(query.slot);
        let owner = self.node.owner(partition);
        let mut state = self.state.borrow_mut();
        if owner == self.index {
            let answer = keys_in_slot(&state.shard, partition, query);
            target.pipeline.borrow_mut().complete(target.slot, target.part, Reply::Done(answer));
            return;
        }
        let id = state.register(ReplyTo::Connection(target));
        state.for_workers[owner].other.push(Delivery::KeysInSlot { worker: self.index, id, query });
        drop(state);
        self.schedule();
    }

    /// Queues an input for this worker's shard, from a task on this thread.
    pub fn input(&self, input: Input) {
        self.state.borrow_mut().inputs.push_back(input);
        self.schedule();
    }

    /// Whether connections should close once their commands are answered.
    pub fn is_draining(&self) -> bool {
        self.draining.get()
    }

    /// Unregisters a closed connection.
    pub fn remove_connection(&self, client: u64) {
        self.connections.borrow_mut().remove(&client);
        self.node.context.tracking.end(client);
    }

    fn schedule(&self) {
        if !self.scheduled.replace(true) {
            self.inbox.wake();
        }
    }

    /// Runs one batch and returns when the next is due if nothing wakes the worker.
    fn batch(self: &Rc<Self>) -> Time {
        let mut guard = self.state.borrow_mut();
        let state = &mut *guard;
        let mut deliveries = std::mem::take(&mut state.deliveries);
        self.inbox.take(&mut deliveries);
        for delivery in deliveries.drain(..) {
            self.on_delivery(state, delivery);
        }
        state.deliveries = deliveries;

        let now = self.node.clock.now();
        let due = state.shard.wake_at() <= now.time;
        if due {
            state.inputs.push_back(Input::Wake);
        }
        let began = Instant::now();
        let is_late = || began.elapsed() > MAX_BATCH_TIME;
        while !state.inputs.is_empty() && !is_late() {
            while let Some(input) = state.inputs.pop_front() {
                state.shard.step(now, input, &mut state.outputs);
                if is_late() {
                    break;
                }
            }
            state.shard.finish(now, &mut state.outputs);
            state.dirty = true;
            self.dispatch_outputs(state);
            state.inputs.extend(state.written.take().map(|number| Input::Written { number }));
        }
        self.flush_to_workers(state);
        for pipeline in state.answered.drain(..) {
            pipeline.borrow_mut().send(&self.node.context.stats);
        }
        self.publish(state, now.time);
        if state.handing_over {
            self.node.handed_over[self.index].store(state.shard.leads_none(), Ordering::Release);
        }
        if !state.inputs.is_empty() {
            return now.time;
        }
        let next_publish = if state.dirty { state.published + PUBLISH_INTERVAL } else { Time::NEVER };
        state.shard.wake_at().min(next_publish)
    }

    fn on_delivery(self: &Rc<Self>, state: &mut State, delivery: Delivery) {
        match delivery {
            Delivery::Input(input) => {
                if let Input::Placement(placement) = &input {
                    self.set_placement(placement);
                    // Reported at the end of this batch, after the earlier requests have been routed by the
                    // old placement.
                    let applied = Input::AppliedEpoch { shard: self.index as u8, epoch: placement.epoch };
                    let catalogue_worker = self.node.owner(CATALOGUE);
                    state.for_workers[catalogue_worker].other.push(Delivery::Input(applied));
                }
                state.inputs.push_back(input);
            }
            Delivery::Persisted(number) => state.inputs.push_back(Input::Persisted { number }),
            Delivery::Written(number) => state.inputs.push_back(Input::Written { number }),
            Delivery::Requests(requests) => {
                for RemoteRequest { worker, mut request } in requests {
                    let reply_to = ReplyTo::Worker { worker, id: request.id.0 };
                    request.id = RequestId(state.reply_targets.insert(reply_to));
                    state.inputs.push_back(Input::Request(request));
                }
            }
            Delivery::Replies(replies) => {
                for (id, reply, position) in replies {
                    self.reply(state, id, reply, position);
                }
            }
            Delivery::KeysInSlot { worker, id, query } => {
                let partition = self.placement().partition_of(query.slot);
                let answer = keys_in_slot(&state.shard, partition, query);
                state.for_workers[worker].replies.push((id, Reply::Done(answer), None));
            }
            Delivery::Published(delivery) => self.deliver(state, delivery),
            Delivery::Connection { stream, session } => {
                let client = session.client.id;
                let pipeline = crate::worker::replies::Pipeline::shared();
                self.connections.borrow_mut().insert(client, pipeline.clone());
                tokio::task::spawn_local(connection::serve(self.clone(), stream, session, pipeline));
            }
            Delivery::Link(link) => {
                let sending = link::run_link(self.clone(), link);
                tokio::task::spawn_local(or_fail(self.node.clone(), sending));
            }
            Delivery::Peer(stream, permit) => {
                let received = link::receive(self.clone(), stream, permit);
                tokio::task::spawn_local(or_fail(self.node.clone(), received));
            }
            Delivery::HandOver => {
                state.handing_over = true;
                state.shard.hand_over(self.node.clock.now());
                state.inputs.push_back(Input::Wake);
            }
            Delivery::Drain => {
                self.draining.set(true);
                for pipeline in self.connections.borrow().values() {
                    pipeline.borrow().wake();
                }
            }
            Delivery::Finish => state.finished = true,
        }
    }

    /// Delivers a message to a subscriber, and disconnects it if its output buffer is over the limit.
    fn deliver(&self, state: &mut State, delivery: Push) {
        let Push { subscriber: Subscriber { client, .. }, topic: name, message } = delivery;
        client.pending_deliveries.fetch_sub(1, Ordering::Relaxed);
        // The client may have unsubscribed meanwhile, and would mistake the message for the reply to its next
        // command.
        let is_invalidation = name.is_none();
        let is_subscribed = match name {
            Some(name) => self.node.context.channels.is_subscribed(&name, client.id),
            None => client.protocol() == Protocol::Resp3,
        };
        if !is_subscribed {
            return;
        }
        let Some(pipeline) = self.connections.borrow().get(&client.id).cloned() else { return };
        let mut pipeline_ref = pipeline.borrow_mut();
        if pipeline_ref.push_message(
            client.protocol(),
            message,
            is_invalidation,
            state.answered.len() < SENDS_PER_BATCH,
        ) {
            state.answered.push(pipeline.clone());
        }
        let limit = self.node.context.settings.output_buffer_bytes.get() as usize;
        // A tracking client may also be reading a large reply, so it gets the normal limit.
        let limit = if is_invalidation { limit } else { limit.min(MAX_SUBSCRIBER_BYTES) };
        if pipeline_ref.reply_bytes() > limit {
            self.node.context.stats.output_buffer_disconnections.add(1);
            client.kill();
        }
    }

    /// Dispatches the shard's outputs. Peer messages take longest, so they are sent before the local sync
    /// starts; client replies follow it.
    fn dispatch_outputs(&self, state: &mut State) {
        let mut outputs = std::mem::take(&mut state.outputs);
        state.outbox.refresh(&self.node.peers, &self.node.context.stats);
        for output in outputs.drain(..) {
            match output {
                Output::Send { to, message } if to == self.node.identity.node() => {
                    // A message for another worker of this node: a leader's report to the catalogue, or hints
                    // for a replica that has since moved here.
                    let owner = self.node.owner(match &message {
                        Message::Causal { partition, .. } => *partition,
                        _ => CATALOGUE,
                    });
                    let incarnation = self.node.context.incarnation;
                    let input = Input::Message { from: to, incarnation, message };
                    state.for_workers[owner].other.push(Delivery::Input(input));
                }
                Output::Send { to, message } => {
                    state.outbox.send(to, &message, &self.node.context.stats);
                }
                Output::Persist(batch)
                    if batch.urgency == Urgency::Relaxed && state.log.write_now(&batch) =>
                {
                    state.written = batch.notify_written.then_some(batch.number);
                }
                Output::Persist(batch) => state.jobs.push(Job::Persist(batch)),
                Output::Fetch { partition, from, to, max_bytes } => {
                    state.jobs.push(Job::Fetch { partition, from, to, max_bytes });
                }
                Output::Snapshot(write) => state.jobs.push(Job::Snapshot(write)),
                Output::Reply { id, reply, position } => self.reply(state, id.0, reply, position),
                Output::Event(event) => {
                    state.roles_changed |= events::record(&event, &self.node.context.stats);
                    let may_have_missed = tracking::may_have_missed(&event);
                    match event {
                        Event::Catalogue(catalogue, read_at) => {
                            let placement = self.node.catalogue_changed(self.index, &catalogue, read_at);
                            placement.into_iter().for_each(|placement| self.set_placement(&placement));
                        }
                        Event::Dropped { partition } => self.node.context.cluster.clear_status(partition),
                        Event::KeyspaceEvents(events) => self.node.publish_keyspace_events(&events),
                        Event::Changed(mutation) => {
                            self.node.send_to_subscribers(self.node.context.tracking.changed(&mutation));
                        }
                        _ => {}
                    }
                    if may_have_missed && self.node.context.notification_filter.reports_changes() {
                        self.node.send_to_subscribers(self.node.context.tracking.invalidate_all());
                    }
                }
            }
        }
        state.outputs = outputs;
        state.outbox.flush(&self.node.context.stats);
        state.log.push(&mut state.jobs);
    }

    /// Sends the buffered deliveries to the other workers.
    fn flush_to_workers(&self, state: &mut State) {
        for (worker, batch) in state.for_workers.iter_mut().enumerate() {
            if !batch.requests.is_empty() {
                batch.other.push(Delivery::Requests(std::mem::take(&mut batch.requests)));
            }
            if !batch.replies.is_empty() {
                batch.other.push(Delivery::Replies(std::mem::take(&mut batch.replies)));
            }
            self.node.inboxes[worker].append(&mut batch.other);
        }
    }

    fn reply(
        &self,
        state: &mut State,
        id: u64,
        reply: Reply,
        position: Option<(PartitionId, SessionPosition)>,
    ) {
        match state.reply_targets.remove(id) {
            Some(ReplyTo::Connection(target)) => {
                state.in_flight.requests -= 1;
                state.in_flight.bytes -= target.bytes;
                let has_room = state.answered.len() < SENDS_PER_BATCH;
                let mut pipeline = target.pipeline.borrow_mut();
                pipeline.session_positions.extend(position);
                let (outcome, sends) = pipeline.complete_in_batch(target.slot, target.part, reply, has_room);
                match outcome {
                    Outcome::Done => {}
                    Outcome::Refused => self.node.context.stats.replies_refused.add(1),
                    Outcome::Unknown => self.node.context.stats.replies_unknown.add(1),
                }
                drop(pipeline);
                if sends {
                    state.answered.push(target.pipeline);
                }
            }
            Some(ReplyTo::Task(sender)) => drop(sender.send(reply)),
            Some(ReplyTo::Worker { worker, id }) => {
                state.for_workers[worker].replies.push((id, reply, position))
            }
            None => tracing::error!(id, "reply to an unknown request"),
        }
    }

    /// Publishes the status of this worker's replicas to the cluster view, if that is due.
    fn publish(&self, state: &mut State, now: Time) {
        let due = state.roles_changed || now.since(state.published) >= PUBLISH_INTERVAL;
        if state.dirty && due {
            self.node.context.cluster.set_status(state.shard.status(), now);
            self.node.context.cluster.set_hints(self.index, state.shard.hints());
            self.node.context.cluster.set_clock(self.index, state.shard.clock_status());
            self.node.context.cluster.set_silent(self.index, state.shard.silent(now));
            state.published = now;
            state.dirty = false;
            state.roles_changed = false;
        }
    }

    /// Publishes the status immediately, so that `INFO` is current.
    pub fn publish_now(&self) {
        let mut state = self.state.borrow_mut();
        if state.dirty {
            let now = self.node.clock.now().time;
            self.node.context.cluster.set_status(state.shard.status(), now);
            self.node.context.cluster.set_hints(self.index, state.shard.hints());
            self.node.context.cluster.set_clock(self.index, state.shard.clock_status());
            self.node.context.cluster.set_silent(self.index, state.shard.silent(now));
            state.dirty = false;
            state.roles_changed = false;
        }
    }

    /// The deadline for a command that arrives now.
    pub fn deadline(&self) -> Time {
        let timeout = Duration::from_millis(self.node.context.settings.request_timeout_ms.get());
        self.node.clock.time_of(Instant::now()) + timeout
    }

    /// Notifies every shard that a peer's link broke.
    pub fn peer_lost(&self, node: NodeId) {
        for inbox in &self.node.inboxes {
            inbox.push(Delivery::Input(Input::PeerLost { node }));
        }
    }
}

/// Runs an essential task. A panic fails the node, whereas the runtime would only end the task.
pub async fn or_fail(node: Arc<Node>, task: impl Future<Output = ()>) {
    struct Guard(Arc<Node>);
    impl Drop for Guard {
        fn drop(&mut self) {
            if std::thread::panicking() {
                self.0.fail("a worker task panicked; see the message above".into());
            }
        }
    }
    let _guard = Guard(node);
    task.await;
}

fn readable(event: OwnedFd) -> io::Result<AsyncFd<OwnedFd>> {
    // SAFETY: the descriptor stays open while the `OwnedFd` is owned, and the `OwnedFd` is never replaced.
    #[allow(unsafe_code)]
    unsafe { AsyncFd::register_with_interest(event, Interest::READABLE) }.map_err(io::Error::from)
}

fn keys_in_slot(shard: &Shard, partition: PartitionId, query: KeysInSlot) -> Value {
    let table = shard.table(partition);
    match query.limit {
        None => Value::Integer(table.map_or(0, |table| table.count_in_slot(query.slot) as i64)),
        Some(limit) => {
            let keys = table.map(|table| table.keys_in_slot(query.slot, limit)).unwrap_or_default();
            Value::Array(keys.into_iter().map(Value::Bulk).collect())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_connection_gets_a_share_under_load() {
        let own = |requests, bytes| InFlight { requests, bytes };
        let calm = own(MAX_IN_FLIGHT.requests - 1, MAX_IN_FLIGHT.bytes - 1);
        assert!(calm.has_room_for(own(4000, 1 << 20), 10_000), "below the total limit");
        let crowded = own(MAX_IN_FLIGHT.requests, 0);
        assert!(
            crowded.has_room_for(own(3, 0), 1000) && !crowded.has_room_for(own(4, 0), 1000),
            "limited to an equal share"
        );
        assert!(crowded.has_room_for(own(0, 0), 1_000_000) && !crowded.has_room_for(own(1, 0), 1_000_000));
        let full = own(1, MAX_IN_FLIGHT.bytes);
        assert!(full.has_room_for(own(0, 0), 1_000_000_000) && !full.has_room_for(own(1, 1 << 20), 1000));
    }
}
