//! The worker: one thread's shard and connections.
//!
//! This file holds the interface for connections and tasks, which queue inputs and await replies. [`batch`]
//! steps the shard, [`outputs`] passes on its results, [`log_writer`] does its disk I/O, [`replies`] sends
//! each connection's replies, and [`bus`] reaches the other workers and nodes.

pub mod account;
pub mod audited;
pub mod balance;
mod batch;
pub mod bus;
mod checkpoint;
mod defrag;
mod events;
pub mod inbox;
mod lending;
pub mod load;
pub mod log_writer;
mod memory;
mod outputs;
pub mod recorder;
pub mod replies;
mod script_host;
mod session;
mod slab;
mod slot_keys;
mod switch;
pub mod watchdog;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use self::slab::Slab;
use consort_cluster::Placement;
use consort_cluster::contract::{Input, Output};
use consort_cluster::model::request::{Call, Reply, Request, RequestId, RequestOptions};
use consort_cluster::sampling::Sampling;
use consort_process::charge::TransitCharge;
use consort_process::planted;
use consort_session::node::{ReplyTarget, Routed};
use consort_session::transaction_gate::TransactionGate;
use consort_session::transaction_queues::TransactionQueues;
use consort_session::wait_list::WaitLists;
use consort_shard::Shard;
use consort_state::Shared;
use consort_state::diagnostics::traffic::Rows;
use consort_types::{PartitionId, Time};
use tokio::sync::{Notify, oneshot};

use crate::peer::link::Outbox;
use crate::polled::PolledSet;
use crate::worker::bus::Bus;
use crate::worker::inbox::{Accepted, Delivery, Inbox, RemoteReply};
use crate::worker::log_writer::{Job, LogHandle};
use crate::worker::replies::{ClientSink, Pipeline, SharedPipeline};

#[derive(Debug)]
enum ReplyTo {
    Connection(ReplyTarget<ClientSink>),
    /// A task on this thread.
    Task(oneshot::Sender<(Reply, TransitCharge)>),
}

/// Deliveries buffered for another worker until the start or end of the batch.
#[derive(Debug, Default)]
struct ForWorker {
    requests: Vec<Request>,
    replies: Vec<RemoteReply>,
    replies_charge: TransitCharge,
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
/// The part of `maxmemory` that a node's requests in flight may take. Each is copied several times on its way
/// to the replicas, and eviction cannot free it.
const IN_FLIGHT_MEMORY_DIVISOR: u64 = 16;

impl InFlight {
    /// The limit of one of `workers` on a node with this `maxmemory`.
    fn limit(maxmemory_bytes: u64, workers: usize) -> InFlight {
        let share = (maxmemory_bytes / IN_FLIGHT_MEMORY_DIVISOR) as usize / workers;
        let bytes = if maxmemory_bytes == 0 { MAX_IN_FLIGHT.bytes } else { share.min(MAX_IN_FLIGHT.bytes) };
        InFlight { bytes, ..MAX_IN_FLIGHT }
    }

    /// Whether a connection with `own` in flight may submit more. One with nothing in flight always may.
    fn has_room_for(self, own: InFlight, limit: InFlight, connections: usize) -> bool {
        let within =
            |all: usize, own: usize, limit: usize| all < limit || own < (limit / connections.max(1)).max(1);
        within(self.requests, own.requests, limit.requests) && within(self.bytes, own.bytes, limit.bytes)
    }
}

/// A worker's shard, and what its batches need.
#[derive(Debug)]
struct Engine {
    shard: Shard,
    log: LogHandle,
    inputs: VecDeque<Input>,
    outputs: Vec<Output>,
    in_flight_limit: InFlight,
    memory: memory::Reported,
    replies: memory::ShardReplies,
    outbox: Outbox,
    published: Time,
    dirty: bool,
    roles_changed: bool,
    handing_over: bool,
}

/// What stays on a worker's thread.
#[derive(Debug)]
struct State {
    /// Connections that were answered in this batch and are waiting for input, so the worker sends their
    /// replies.
    answered: Vec<SharedPipeline>,
    deliveries: Vec<Delivery>,
    reply_targets: Slab<ReplyTo>,
    in_flight: InFlight,
    for_workers: Vec<ForWorker>,
    jobs: Vec<Job>,
    finished: bool,
}

impl State {
    /// Returns the request id.
    fn register(&mut self, reply_to: ReplyTo) -> u64 {
        if let ReplyTo::Connection(target) = &reply_to {
            self.in_flight.requests += 1;
            self.in_flight.bytes += target.bytes;
        }
        self.reply_targets.insert(reply_to)
    }
}

/// Spawns the task that serves a connection. The protocols live in higher layers, so the node supplies it.
pub type StartConnection = fn(&Rc<Worker>, Accepted);

/// A worker's shard and connections, confined to one thread.
#[derive(Debug)]
pub struct Worker {
    pub index: usize,
    pub node: Arc<Shared>,
    pub bus: Arc<Bus>,
    start_connection: StartConnection,
    /// Maps slots to partitions. The shard tracks which nodes hold them.
    placement: RefCell<Arc<Placement>>,
    pub placement_changed: Notify,
    paused_until: Cell<Option<Time>>,
    /// A copy of the node's rows, as new as `placement`.
    pub traffic_rows: RefCell<Arc<Rows>>,
    /// Picks among the commands of all the worker's connections.
    pub sampling: RefCell<Sampling>,
    /// The read buffer shared by the worker's connections.
    pub scratch: RefCell<Box<[u8]>>,
    inbox: Arc<Inbox>,
    engine: RefCell<lending::OwnEngine>,
    state: RefCell<State>,
    /// During a step, the rest of the batch's inputs, which a long script may have to refuse.
    later_inputs: RefCell<VecDeque<Input>>,
    scheduled: Cell<bool>,
    draining: Cell<bool>,
    /// The sockets that a long script reads.
    pub polled_clients: PolledSet,
    polled_peers: PolledSet,
    busy_error: Cell<Option<&'static str>>,
    /// Set by a long script, during which `engine` is in use. It lasts until the next batch, so that inputs
    /// keep their order.
    queues_in_inbox: Cell<bool>,
    has_distant_peers: Cell<bool>,
    wait_lists: WaitLists,
    transaction_gate: TransactionGate,
    transaction_queues: TransactionQueues,
    connections: RefCell<BTreeMap<u64, SharedPipeline>>,
}

const READ_BYTES: usize = 64 << 10;

impl Worker {
    pub fn new(
        index: usize,
        node: Arc<Shared>,
        bus: Arc<Bus>,
        shard: Shard,
        log: LogHandle,
        start_connection: StartConnection,
    ) -> Rc<Worker> {
        let workers = node.workers();
        let engine = Engine {
            shard,
            log,
            inputs: VecDeque::new(),
            outputs: Vec::new(),
            in_flight_limit: MAX_IN_FLIGHT,
            memory: memory::Reported::default(),
            replies: memory::ShardReplies::default(),
            outbox: Outbox::default(),
            published: Time(0),
            dirty: true,
            roles_changed: true,
            handing_over: false,
        };
        let state = State {
            answered: Vec::new(),
            deliveries: Vec::new(),
            reply_targets: Slab::new(index),
            in_flight: InFlight::default(),
            for_workers: (0..workers).map(|_| ForWorker::default()).collect(),
            jobs: Vec::new(),
            finished: false,
        };
        Rc::new(Worker {
            index,
            placement: RefCell::new(node.first_placement.clone()),
            placement_changed: Notify::new(),
            paused_until: Cell::new(None),
            traffic_rows: RefCell::new(node.context.diagnostics.traffic().rows()),
            sampling: RefCell::new(Sampling::new(consort_process::random::number())),
            scratch: RefCell::new(vec![0; READ_BYTES].into_boxed_slice()),
            inbox: bus.inboxes[index].clone(),
            transaction_queues: TransactionQueues::of_worker(index, bus.write_queues.clone()),
            node,
            bus,
            start_connection,
            engine: RefCell::new(lending::OwnEngine(Some(Box::new(engine)))),
            state: RefCell::new(state),
            later_inputs: RefCell::default(),
            scheduled: Cell::new(false),
            draining: Cell::new(false),
            polled_clients: PolledSet::default(),
            polled_peers: PolledSet::default(),
            busy_error: Cell::new(None),
            queues_in_inbox: Cell::new(false),
            has_distant_peers: Cell::new(false),
            wait_lists: WaitLists::default(),
            transaction_gate: TransactionGate::default(),
            connections: RefCell::default(),
        })
    }

    /// Whether this worker has a converted catalogue that is at least as new as the node's start. Until then
    /// it may misroute keys.
    pub fn is_catalogue_loaded(&self) -> bool {
        if planted::has(planted::Mutant::KeysBeforeCatalogue) {
            return true;
        }
        let placement = self.placement.borrow();
        placement.epoch >= self.node.startup_epoch.load(Ordering::Acquire)
            && !placement.version.needs_conversion()
    }

    pub fn placement(&self) -> Arc<Placement> {
        self.placement.borrow().clone()
    }

    /// Never decreases.
    pub fn partition_count(&self) -> u32 {
        self.placement.borrow().partition_count()
    }

    fn set_placement(&self, placement: &Arc<Placement>) {
        let mut current = self.placement.borrow_mut();
        // The initial placement has no nodes and no epoch.
        if placement.epoch >= current.epoch {
            self.follow_switch(&current, placement);
            *current = placement.clone();
            self.traffic_rows.replace(self.node.context.diagnostics.traffic().rows());
        }
    }

    pub fn routed(&self) -> Routed {
        Routed::by(&self.placement.borrow())
    }

    /// A group keeps its worker, so the node's latest placement, which has a lock, matters only for new ones.
    pub fn owner(&self, group: PartitionId) -> usize {
        let placement = self.placement.borrow();
        match self.is_catalogue_loaded() && placement.has(group) {
            true => self.node.owner_in(&placement, group),
            false => self.node.owner(group),
        }
    }

    /// A request without a `connection` is not ordered with any other.
    fn enqueue(
        &self,
        connection: Option<u64>,
        (partition, Routed { partition_count, keyspaces }): (PartitionId, Routed),
        (call, options): (Call, Option<Box<RequestOptions>>),
        deadline: Time,
        keeps_order: bool,
        reply_to: ReplyTo,
    ) {
        let mut state = self.state.borrow_mut();
        let id = RequestId(state.register(reply_to));
        let connection = connection.unwrap_or((1 << 63) | id.0);
        let request = Request {
            id,
            connection,
            partition,
            partition_count,
            keyspaces,
            call,
            options,
            deadline,
            keeps_order,
        };
        let owner = self.owner(partition);
        if owner == self.index {
            self.engine.borrow_mut().inputs.push_back(Input::Request(request));
        } else {
            state.for_workers[owner].requests.push(request);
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
        self.request_charged(route, call, options, deadline).await.0
    }

    /// Like [`Worker::request_with`], for a reply that is client memory until the charge is dropped.
    pub async fn request_charged(
        &self,
        route: (PartitionId, Routed),
        call: Call,
        options: Option<Box<RequestOptions>>,
        deadline: Time,
    ) -> (Reply, TransitCharge) {
        let (sender, receiver) = oneshot::channel();
        self.enqueue(None, route, (call, options), deadline, false, ReplyTo::Task(sender));
        let stopped = || Reply::Unknown("the node stopped before the request was answered".into());
        receiver.await.unwrap_or_else(|_| (stopped(), TransitCharge::default()))
    }

    /// Whether a connection with these requests and bytes in flight may accept another command. Above the
    /// worker's total limit, each gets an equal share.
    pub fn has_room_for(&self, requests: usize, bytes: usize) -> bool {
        let own = InFlight { requests, bytes };
        let (all, limit) = (self.state.borrow().in_flight, self.engine.borrow().in_flight_limit);
        all.has_room_for(own, limit, self.connections.borrow().len())
    }

    /// Queues an input for this worker's shard, from a task on this thread.
    pub fn input(&self, input: Input) {
        if self.queues_in_inbox.get() {
            return self.inbox.push(Delivery::Input(input));
        }
        self.engine.borrow_mut().inputs.push_back(input);
        self.schedule();
    }

    /// Tells the shards that a client may have given up its command.
    pub fn on_closed(&self, connection: u64, is_lone: bool) {
        self.transaction_gate.on_closed(connection, is_lone, consort_session::node::Node::now_ms(self));
        // At once, since the client's retry is recognised only for a moment.
        self.input(Input::Closed { connection, is_lone });
        let others = self.bus.inboxes.iter().filter(|inbox| !Arc::ptr_eq(inbox, &self.inbox));
        others.for_each(|inbox| inbox.push(Delivery::Input(Input::Closed { connection, is_lone })));
    }

    /// Withdraws the requests of a connection that the node has closed, as far as they wait for admission.
    pub fn withdraw(&self, connection: u64) {
        self.input(Input::Withdrawn { connection });
        for (batch, inbox) in self.state.borrow_mut().for_workers.iter_mut().zip(&self.bus.inboxes) {
            if !Arc::ptr_eq(inbox, &self.inbox) {
                // A later request must not arrive afterwards, and run without the earlier ones.
                batch.flush(inbox);
                inbox.push(Delivery::Input(Input::Withdrawn { connection }));
            }
        }
    }

    pub fn is_draining(&self) -> bool {
        self.draining.get()
    }

    pub fn add_connection(&self, client: u64) -> SharedPipeline {
        let pipeline = Pipeline::shared();
        self.connections.borrow_mut().insert(client, pipeline.clone());
        pipeline
    }

    pub fn remove_connection(&self, client: u64) {
        self.connections.borrow_mut().remove(&client);
    }

    /// Wakes the connections whenever `tcp-keepalive` changes, so that they apply it.
    pub async fn follow_keepalive(self: Rc<Self>) {
        let mut changes = self.node.context.settings.keepalive.changes();
        while changes.changed().await.is_ok() {
            self.connections.borrow().values().for_each(|pipeline| pipeline.borrow().wake());
        }
    }

    fn schedule(&self) {
        if !self.scheduled.replace(true) {
            self.inbox.wake();
        }
    }

    pub fn deadline(&self) -> Time {
        let timeout = Duration::from_millis(self.node.context.settings.request_timeout_ms.get());
        self.node.clock.time() + timeout
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_connection_gets_a_share_under_load() {
        let own = |requests, bytes| InFlight { requests, bytes };
        let calm = own(MAX_IN_FLIGHT.requests - 1, MAX_IN_FLIGHT.bytes - 1);
        assert!(calm.has_room_for(own(4000, 1 << 20), MAX_IN_FLIGHT, 10_000), "below the total limit");
        let crowded = own(MAX_IN_FLIGHT.requests, 0);
        assert!(
            crowded.has_room_for(own(3, 0), MAX_IN_FLIGHT, 1000)
                && !crowded.has_room_for(own(4, 0), MAX_IN_FLIGHT, 1000),
            "limited to an equal share"
        );
        assert!(
            crowded.has_room_for(own(0, 0), MAX_IN_FLIGHT, 1_000_000)
                && !crowded.has_room_for(own(1, 0), MAX_IN_FLIGHT, 1_000_000)
        );
        let full = own(1, MAX_IN_FLIGHT.bytes);
        assert!(
            full.has_room_for(own(0, 0), MAX_IN_FLIGHT, 1_000_000_000)
                && !full.has_room_for(own(1, 1 << 20), MAX_IN_FLIGHT, 1000)
        );
    }

    #[test]
    fn a_small_maxmemory_lowers_the_bytes_in_flight() {
        let limits = [(0, 1), (160 << 20, 1), (160 << 20, 2), (8 << 30, 1)];
        assert_eq!(
            limits.map(|(bytes, workers)| InFlight::limit(bytes, workers).bytes >> 20),
            [64, 10, 5, 64]
        );
    }
}
