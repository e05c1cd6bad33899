//! The driver: one worker thread's shard, fed in batches.
//!
//! Connections, peers, whoever writes the log and other workers put inputs into the queue and wake the driver; it runs after all
//! tasks that were ready before it, so one batch holds what many connections have read. A batch ([`Worker::batch`]) is
//! synchronous: take what is there, read the clock, step every input, finish once, hand out the outputs - one hand-over to
//! the log, one piece of bytes per peer, the replies of each connection in one, one wake-up per other worker.
//!
//! The clock is read *after* the inputs were taken: a read that a lease answers was asked before that moment, so the
//! moment can stand for it.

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
use consort_data::Homes;
use consort_replication::catalogue::{Catalogue, Change, Refusal};
use consort_replication::contract::event::Event;
use consort_replication::contract::wire::Message;
use consort_replication::contract::{Input, Output};
use consort_replication::model::consistency::Seen;
use consort_replication::model::replica_set::Primaries;
use consort_replication::model::request::{Admin, Call, Reply, Request, RequestId};
use consort_replication::{Placement, Shard, catalogue};
use consort_resp::{Protocol, Value};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::oneshot;

use crate::base::slab::Slab;
use crate::client::connection;
use crate::node::Node;
use crate::peer::link;
use crate::peer::link::Outbox;
use crate::state::pubsub::{Listener, Told};
use crate::state::tracking;
use crate::worker::inbox::{Answered, Delivery, Inbox, KeysInSlot, RemoteRequest};
use crate::worker::log_writer::{Job, LogHandle};
use crate::worker::replies::{Outcome, Place, Shared};

/// By what a partition was chosen: [`Worker::routed`].
#[derive(Clone, Copy, Debug)]
pub struct Routed {
    layout: u32,
    keyspaces: u16,
}

/// Who gets a reply: a part of a command of one of this worker's connections.
#[derive(Debug)]
pub struct Asker {
    /// The connection.
    pub client: u64,
    /// The connection's line.
    pub pipeline: Shared,
    /// The command.
    pub place: Place,
    /// Its part.
    pub part: u32,
    /// What the command takes of memory until it is answered; told with the first part.
    pub bytes: usize,
}

#[derive(Debug)]
enum ReplyTo {
    Connection(Asker),
    /// A task of this thread.
    Task(oneshot::Sender<Reply>),
    /// Another worker, with the id that it gave.
    Worker {
        worker: usize,
        id: u64,
    },
}

/// What goes to another worker with the next batch.
#[derive(Debug, Default)]
struct ForWorker {
    requests: Vec<RemoteRequest>,
    replies: Vec<Answered>,
    other: Vec<Delivery>,
}

/// What this worker's connections have asked and is not answered yet.
///
/// There is a bound for all of them together, since all of it goes through the nodes in the same few batches: while one lasts its node says nothing
/// and hears nothing, and others must not take it for dead, however many clients ask for however much.
#[derive(Clone, Copy, Debug, Default)]
struct UnderWay {
    requests: usize,
    bytes: usize,
}

/// Beyond so many a connection takes no more than its share of them; the rest waits unread.
const MOST_UNDER_WAY: UnderWay = UnderWay { requests: 4096, bytes: 64 << 20 };

impl UnderWay {
    /// May a connection with so much under way, one of so many, ask for more? One that waits for nothing always may.
    fn has_room_for(self, own: UnderWay, connections: usize) -> bool {
        let within =
            |all: usize, own: usize, most: usize| all < most || own < (most / connections.max(1)).max(1);
        within(self.requests, own.requests, MOST_UNDER_WAY.requests)
            && within(self.bytes, own.bytes, MOST_UNDER_WAY.bytes)
    }
}

#[derive(Debug)]
struct State {
    shard: Shard,
    log: LogHandle,
    inputs: VecDeque<Input>,
    outputs: Vec<Output>,
    /// Connections that were answered in this batch and listen to their clients.
    answered: Vec<Shared>,
    deliveries: Vec<Delivery>,
    askers: Slab<ReplyTo>,
    under_way: UnderWay,
    for_workers: Vec<ForWorker>,
    outbox: Outbox,
    jobs: Vec<Job>,
    /// The last batch that this worker has written itself, and of which the shard does not know.
    written: Option<u64>,
    published: Time,
    dirty: bool,
    roles_changed: bool,
    handing_over: bool,
    finished: bool,
}

impl State {
    /// Somebody waits for an answer, which is to come with this number.
    fn expect(&mut self, reply_to: ReplyTo) -> u64 {
        if let ReplyTo::Connection(asker) = &reply_to {
            self.under_way.requests += 1;
            self.under_way.bytes += asker.bytes;
        }
        self.askers.insert(reply_to)
    }
}

/// A worker: its shard and its connections. Lives on one thread.
#[derive(Debug)]
pub struct Worker {
    /// Which of the node's workers.
    pub index: usize,
    /// What the node's threads share.
    pub node: Arc<Node>,
    /// Which partition a slot is in. Where that lives is known by the shard.
    placement: RefCell<Arc<Placement>>,
    /// Room for one read of any of its connections.
    pub scratch: RefCell<Box<[u8]>>,
    inbox: Arc<Inbox>,
    state: RefCell<State>,
    /// Is the driver going to run anyway?
    scheduled: Cell<bool>,
    draining: Cell<bool>,
    connections: RefCell<BTreeMap<u64, Shared>>,
}

/// The node's view of its partitions is refreshed at most this often, unless roles change.
const PUBLISH_EVERY: Duration = Duration::from_millis(100);

/// How long it takes until it is worth looking again whether the catalogue has changed.
const CHANGE_PAUSE: Duration = Duration::from_millis(5);
/// How long a client's connection waits for a node that has just started to know the catalogue, before it is told that it does
/// not.
const INFORMED_SOON: Duration = Duration::from_millis(1000);

/// Connections that the driver sends replies to by itself when a batch ends. Others do that in their turn, between which peers get theirs.
const SENDS_PER_BATCH: usize = 256;

/// What may wait for a connection that listens to channels, as in Redis: others say how much comes, and to how many.
const MOST_UNHEARD_BYTES: usize = 32 << 20;

/// What is left after so long waits for the next batch: what this one has to say is to go out, or others take the node for dead. One script may take three times that.
const MOST_PER_BATCH: Duration = Duration::from_millis(50);

/// The most that one read of a client's connection takes.
const READ_BYTES: usize = 64 << 10;

impl Worker {
    /// A worker with the shard that it drives.
    pub fn new(index: usize, node: Arc<Node>, shard: Shard, log: LogHandle) -> Rc<Worker> {
        let workers = node.inboxes.len();
        let state = State {
            shard,
            log,
            inputs: VecDeque::new(),
            outputs: Vec::new(),
            answered: Vec::new(),
            deliveries: Vec::new(),
            askers: Slab::new(),
            under_way: UnderWay::default(),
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

    /// Runs until the node stops. To be awaited on the worker's own `LocalSet`.
    pub async fn drive(self: Rc<Self>) {
        // It is only ever set to an earlier time: to set it costs a system call, and most deadlines are gone by the next batch.
        let mut alarm = pin!(tokio::time::sleep(Duration::ZERO));
        let mut alarm_at = Time::default();
        loop {
            self.scheduled.set(false);
            let wake_at = self.batch();
            if self.state.borrow().finished {
                return;
            }
            match self.node.clock.instant_of(wake_at) {
                // What this batch had to say goes out before the next one, which may take long.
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

    /// Does this worker know the catalogue as it was after the node had started, or later? Until then it may not know where
    /// keys belong.
    pub fn is_informed(&self) -> bool {
        #[cfg(feature = "planted-bugs")]
        if crate::base::planted::has(crate::base::planted::Mutant::KeysBeforeCatalogue) {
            return true;
        }
        self.placement.borrow().epoch >= self.node.catalogue_since_start.load(Ordering::Acquire)
    }

    /// Hears from the kernel what it has written for the log.
    pub async fn watch_log(self: Rc<Self>, log: LogHandle) {
        let event = log.event().and_then(|event| event.map(readable).transpose());
        let event = event.unwrap_or_else(|error| panic!("the log's event cannot be waited for: {error}"));
        let Some(event) = event else { return };
        while let Ok(mut ready) = event.readable().await {
            ready.clear_ready();
            if let Some(number) = log.take_written() {
                self.inbox.push(Delivery::Persisted(number));
            }
        }
    }

    /// Waits until it is informed, but not for long.
    pub async fn informed_soon(&self) {
        let patience = Instant::now() + INFORMED_SOON;
        while !(self.is_informed() && self.node.context.users.is_serving()) && Instant::now() < patience {
            tokio::time::sleep(CHANGE_PAUSE).await;
        }
    }

    /// Which partition a slot is in, as far as is known here.
    pub fn placement(&self) -> Arc<Placement> {
        self.placement.borrow().clone()
    }

    /// How many partitions there are, as far as is known here: that only ever rises.
    pub fn layout(&self) -> u32 {
        self.placement.borrow().layout()
    }

    fn set_placement(&self, placement: &Arc<Placement>) {
        let mut known = self.placement.borrow_mut();
        // The first one says nothing of nodes, and has no epoch.
        if placement.epoch >= known.epoch {
            *known = placement.clone();
        }
    }

    /// Asks a partition; the reply goes to `asker` with a later batch.
    pub fn ask(
        &self,
        (partition, routed): (PartitionId, Routed),
        call: Call,
        deadline: Time,
        ordered: bool,
        asker: Asker,
    ) {
        self.put(
            Some(asker.client),
            (partition, routed),
            call,
            deadline,
            ordered,
            ReplyTo::Connection(asker),
        );
    }

    /// By what partitions are chosen now.
    pub fn routed(&self) -> Routed {
        let placement = self.placement.borrow();
        Routed { layout: placement.layout(), keyspaces: placement.keyspaces_numbered }
    }

    /// A request without an `origin` keeps no order with any other.
    fn put(
        &self,
        origin: Option<u64>,
        (partition, Routed { layout, keyspaces }): (PartitionId, Routed),
        call: Call,
        deadline: Time,
        ordered: bool,
        reply_to: ReplyTo,
    ) {
        let mut state = self.state.borrow_mut();
        let id = RequestId(state.expect(reply_to));
        let origin = origin.unwrap_or((1 << 63) | (id.0 << 8) | self.index as u64);
        let request = Request { id, origin, partition, layout, keyspaces, call, deadline, ordered };
        let owner = self.node.owner(partition);
        if owner == self.index {
            state.inputs.push_back(Input::Request(request));
        } else {
            state.for_workers[owner].requests.push(RemoteRequest { worker: self.index, request });
        }
        drop(state);
        self.schedule();
    }

    /// Asks a partition on behalf of a task of this thread.
    pub async fn ask_and_wait(&self, partition: PartitionId, call: Call, deadline: Time) -> Reply {
        self.ask_chosen((partition, self.routed()), call, deadline).await
    }

    /// The same, with by what it was chosen, if that may be no more: who has it looks then whether what is meant is still there.
    pub async fn ask_chosen(&self, chosen: (PartitionId, Routed), call: Call, deadline: Time) -> Reply {
        let (sender, receiver) = oneshot::channel();
        self.put(None, chosen, call, deadline, false, ReplyTo::Task(sender));
        receiver
            .await
            .unwrap_or_else(|_| Reply::Unknown("the node stopped before there was an answer".into()))
    }

    /// Changes the catalogue: `change` makes the change up for the catalogue as it is, again if that has changed meanwhile.
    /// Returns the catalogue with the change, as this node has read it.
    ///
    /// # Errors
    /// Why not, as a client is to be told (with its prefix), also by `change`.
    pub async fn change(
        &self,
        change: &dyn Fn(&Catalogue) -> Result<Change, String>,
    ) -> Result<Arc<Catalogue>, String> {
        let deadline = self.deadline();
        let known = || self.node.context.cluster.state().catalogue.clone();
        let late = || self.node.clock.time_of(Instant::now()) >= deadline;
        let mut tried = 0;
        loop {
            let Some(before) = known() else {
                if late() {
                    return Err(
                        "CLUSTERDOWN this node has not read the catalogue yet, nothing was done".into()
                    );
                }
                tokio::time::sleep(CHANGE_PAUSE).await;
                continue;
            };
            let change = change(&before)?;
            let call = change.call(&before).map_err(|Refusal(reason)| format!("ERR {reason}"))?;
            let changes = call.is_some();
            // It is so already, if nothing has changed that this node has not heard of.
            let call = call.unwrap_or_else(|| catalogue::unchanged(&before));
            let is_done = match self.ask_and_wait(CATALOGUE, call, deadline).await {
                Reply::Done(Value::Array(_)) => true,
                Reply::Done(Value::NullArray) => false,
                Reply::Done(other) => return Err(format!("UNKNOWN the catalogue answered {other:?}")),
                Reply::Refused(reason) => return Err(reason),
                Reply::Unknown(reason) => return Err(format!("UNKNOWN {reason}")),
            };
            // There is another one by now. Whoever asked is to find here what it asked for, and the next attempt begins with that.
            let is_old = || known().is_none_or(|catalogue| catalogue.epoch == before.epoch);
            while (changes || !is_done) && is_old() && !late() {
                tokio::time::sleep(CHANGE_PAUSE).await;
            }
            if is_done {
                return Ok(known().unwrap_or(before));
            }
            tried += 1;
            if late() {
                return Err(format!(
                    "TRYAGAIN the catalogue changed {tried} times meanwhile, nothing was done"
                ));
            }
        }
    }

    /// The catalogue as it is. What this node knows may be old.
    ///
    /// # Errors
    /// As for [`Worker::change`].
    pub async fn confirmed(&self) -> Result<Arc<Catalogue>, String> {
        self.change(&|_| Ok(Change::Users(BTreeMap::new()))).await
    }

    /// Waits until all nodes that can be reached go by the catalogue of that epoch, or a later one: a key that is sent to any of them then goes where it
    /// belongs. For as long as a request may take.
    pub async fn wait_until_known(&self, epoch: u64) {
        let deadline = self.deadline();
        let late = || self.node.clock.time_of(Instant::now()) >= deadline;
        let state = || self.node.context.cluster.state();
        let members: Vec<NodeId> = state().nodes.iter().map(|node| node.id).collect();
        // This node among them, whose other workers may not have heard of it.
        for node in members {
            let call = || Call::Admin(Admin::Epoch { node });
            while state().is_alive(node) && !late() {
                match self.ask_and_wait(CATALOGUE, call(), deadline).await {
                    Reply::Done(Value::Integer(known)) if known >= epoch as i64 => break,
                    _ => tokio::time::sleep(CHANGE_PAUSE).await,
                }
            }
            if late() {
                tracing::warn!(
                    epoch,
                    node = node.0,
                    "a node that can be reached has not read the catalogue yet"
                );
                return;
            }
        }
    }

    /// Waits until those replicas of a `leaderless` keyspace count that can be reached, and all know that: a moment after it was made. Before that requests
    /// find too few. For as long as a request may take.
    pub async fn wait_until_counted(&self, prefix: &[u8]) {
        let state = || self.node.context.cluster.state();
        let is_missing = |group: &Primaries, node: &NodeId| {
            state().is_alive(*node) && !group.counted().any(|counted| counted == *node)
        };
        let placement = self.placement();
        let number = placement.keyspace_of(prefix);
        let are_missing = |placement: &Placement| {
            let mut groups = placement.primaries_of(number).filter(|(_, group)| group.leaderless.is_some());
            groups.any(|(_, group)| group.seats.keys().any(|node| is_missing(group, node)))
        };
        if !are_missing(&placement) {
            return;
        }
        let deadline = self.deadline();
        while are_missing(&self.placement()) && self.node.clock.time_of(Instant::now()) < deadline {
            tokio::time::sleep(CHANGE_PAUSE).await;
        }
        let epoch = state().catalogue.as_ref().map_or(0, |catalogue| catalogue.epoch);
        self.wait_until_known(epoch).await;
    }

    /// Is there room for that many more requests?
    pub fn has_room(&self, requests: usize) -> bool {
        self.state.borrow().askers.has_room(requests)
    }

    /// May a connection that has so many requests under way, of so many bytes, take another command? There is a bound for all together, beyond
    /// which each has its share.
    pub fn has_room_for(&self, requests: usize, bytes: usize) -> bool {
        let own = UnderWay { requests, bytes };
        self.state.borrow().under_way.has_room_for(own, self.connections.borrow().len())
    }

    /// Looks into this node's own replica of a slot.
    pub fn keys_in_slot(&self, question: KeysInSlot, asker: Asker) {
        let partition = self.placement().partition_of(question.slot);
        let owner = self.node.owner(partition);
        let mut state = self.state.borrow_mut();
        if owner == self.index {
            let answer = keys_in_slot(&state.shard, partition, question);
            asker.pipeline.borrow_mut().complete(asker.place, asker.part, Reply::Done(answer));
            return;
        }
        let id = state.expect(ReplyTo::Connection(asker));
        state.for_workers[owner].other.push(Delivery::KeysInSlot { worker: self.index, id, question });
        drop(state);
        self.schedule();
    }

    /// An input for this worker's own shard, from a task of this thread.
    pub fn input(&self, input: Input) {
        self.state.borrow_mut().inputs.push_back(input);
        self.schedule();
    }

    /// Are connections to close once they are answered?
    pub fn is_draining(&self) -> bool {
        self.draining.get()
    }

    /// A connection is gone.
    pub fn forget(&self, client: u64) {
        self.connections.borrow_mut().remove(&client);
        self.node.context.tracking.end(client);
    }

    fn schedule(&self) {
        if !self.scheduled.replace(true) {
            self.inbox.wake();
        }
    }

    /// One batch. Returns when the next is due without a wake-up.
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
        let is_late = || began.elapsed() > MOST_PER_BATCH;
        while !state.inputs.is_empty() && !is_late() {
            while let Some(input) = state.inputs.pop_front() {
                state.shard.step(now, input, &mut state.outputs);
                if is_late() {
                    break;
                }
            }
            state.shard.finish(now, &mut state.outputs);
            state.dirty = true;
            self.hand_out(state);
            state.inputs.extend(state.written.take().map(|number| Input::Written { number }));
        }
        self.send_off(state);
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
        let next_publish = if state.dirty { state.published + PUBLISH_EVERY } else { Time::NEVER };
        state.shard.wake_at().min(next_publish)
    }

    fn on_delivery(self: &Rc<Self>, state: &mut State, delivery: Delivery) {
        match delivery {
            Delivery::Input(input) => {
                if let Input::Placement(placement) = &input {
                    self.set_placement(placement);
                    // It is told when this batch is over, and what was asked before goes where it belonged.
                    let known = Input::LaneGoesBy { lane: self.index as u8, epoch: placement.epoch };
                    let holds_catalogue = self.node.owner(CATALOGUE);
                    state.for_workers[holds_catalogue].other.push(Delivery::Input(known));
                }
                state.inputs.push_back(input);
            }
            Delivery::Persisted(number) => state.inputs.push_back(Input::Persisted { number }),
            Delivery::Written(number) => state.inputs.push_back(Input::Written { number }),
            Delivery::Requests(requests) => {
                for RemoteRequest { worker, mut request } in requests {
                    let reply_to = ReplyTo::Worker { worker, id: request.id.0 };
                    request.id = RequestId(state.askers.insert(reply_to));
                    state.inputs.push_back(Input::Request(request));
                }
            }
            Delivery::Replies(replies) => {
                for (id, reply, seen) in replies {
                    self.reply(state, id, reply, seen);
                }
            }
            Delivery::KeysInSlot { worker, id, question } => {
                let partition = self.placement().partition_of(question.slot);
                let answer = keys_in_slot(&state.shard, partition, question);
                state.for_workers[worker].replies.push((id, Reply::Done(answer), None));
            }
            Delivery::Said(told) => self.tell(state, told),
            Delivery::Connection { stream, session } => {
                let client = session.client.id;
                let pipeline = crate::worker::replies::Pipeline::shared();
                self.connections.borrow_mut().insert(client, pipeline.clone());
                tokio::task::spawn_local(connection::serve(self.clone(), stream, session, pipeline));
            }
            Delivery::Link(link) => {
                let kept = link::keep_sending(self.clone(), link);
                tokio::task::spawn_local(or_fail(self.node.clone(), kept));
            }
            Delivery::Peer(stream, visit) => {
                let received = link::receive(self.clone(), stream, visit);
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

    /// A connection hears what it listens for. One that lets too much pile up is cut off.
    fn tell(&self, state: &mut State, told: Told) {
        let Told { listener: Listener { client, .. }, name, message } = told;
        client.coming.fetch_sub(1, Ordering::Relaxed);
        // It may have been told meanwhile that it listens no more: then it takes what comes for the reply to its next command.
        let forgets = name.is_none();
        let still_hears = match name {
            Some(name) => self.node.context.channels.has(&name, client.id),
            None => client.protocol() == Protocol::Resp3,
        };
        if !still_hears {
            return;
        }
        let Some(pipeline) = self.connections.borrow().get(&client.id).cloned() else { return };
        let mut line = pipeline.borrow_mut();
        if line.tell(client.protocol(), message, forgets, state.answered.len() < SENDS_PER_BATCH) {
            state.answered.push(pipeline.clone());
        }
        let most = self.node.context.settings.output_buffer_bytes.get() as usize;
        // Who keeps what it reads may be reading something long.
        let most = if forgets { most } else { most.min(MOST_UNHEARD_BYTES) };
        if line.reply_bytes() > most {
            self.node.context.stats.output_buffer_disconnections.add(1);
            client.kill();
        }
    }

    /// Gives out what the shard wants done: peers, whose answers take longest, are sent theirs before a sync begins here, and clients their replies after that.
    fn hand_out(&self, state: &mut State) {
        let mut outputs = std::mem::take(&mut state.outputs);
        state.outbox.refresh(&self.node.peers, &self.node.context.stats);
        for output in outputs.drain(..) {
            match output {
                Output::Send { to, message } if to == self.node.identity.node() => {
                    // What a partition's leader has to tell the catalogue, which another worker of this node may hold, or what is held here for a
                    // replica that has come to this node meanwhile.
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
                    state.written = batch.tells_written.then_some(batch.number);
                }
                Output::Persist(batch) => state.jobs.push(Job::Persist(batch)),
                Output::Fetch { partition, from, to, max_bytes } => {
                    state.jobs.push(Job::Fetch { partition, from, to, max_bytes });
                }
                Output::Snapshot(write) => state.jobs.push(Job::Snapshot(write)),
                Output::Reply { id, reply, seen } => self.reply(state, id.0, reply, seen),
                Output::Event(event) => {
                    state.roles_changed |= events::record(&event, &self.node.context.stats);
                    let may_have_missed = tracking::may_have_missed(&event);
                    match event {
                        Event::Catalogue(catalogue, read_at) => {
                            let placement = self.node.catalogue_changed(self.index, &catalogue, read_at);
                            placement.into_iter().for_each(|placement| self.set_placement(&placement));
                        }
                        Event::GivenUp { partition } => self.node.context.cluster.clear_status(partition),
                        Event::Happened(happened) => self.node.tell_happened(&happened),
                        Event::Changed(mutation) => {
                            self.node.tell(self.node.context.tracking.changed(&mutation));
                        }
                        _ => {}
                    }
                    if may_have_missed && self.node.context.telling.has_changes() {
                        self.node.tell(self.node.context.tracking.forget_all());
                    }
                }
            }
        }
        state.outputs = outputs;
        state.outbox.flush(&self.node.context.stats);
        state.log.push(&mut state.jobs);
    }

    /// What was handed out for other workers goes to them.
    fn send_off(&self, state: &mut State) {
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

    fn reply(&self, state: &mut State, id: u64, reply: Reply, seen: Option<(PartitionId, Seen)>) {
        match state.askers.remove(id) {
            Some(ReplyTo::Connection(asker)) => {
                state.under_way.requests -= 1;
                state.under_way.bytes -= asker.bytes;
                let has_room = state.answered.len() < SENDS_PER_BATCH;
                let mut pipeline = asker.pipeline.borrow_mut();
                pipeline.seen.extend(seen);
                let (outcome, sends) = pipeline.complete_in_batch(asker.place, asker.part, reply, has_room);
                match outcome {
                    Outcome::Done => {}
                    Outcome::Refused => self.node.context.stats.replies_refused.add(1),
                    Outcome::Unknown => self.node.context.stats.replies_unknown.add(1),
                }
                drop(pipeline);
                if sends {
                    state.answered.push(asker.pipeline);
                }
            }
            Some(ReplyTo::Task(sender)) => drop(sender.send(reply)),
            Some(ReplyTo::Worker { worker, id }) => state.for_workers[worker].replies.push((id, reply, seen)),
            None => tracing::error!(id, "a reply to a request that nobody made"),
        }
    }

    /// Refreshes what other threads see of this worker's partitions.
    fn publish(&self, state: &mut State, now: Time) {
        let due = state.roles_changed || now.since(state.published) >= PUBLISH_EVERY;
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

    /// Lets `INFO` see this worker's partitions as they are now, not as they were a moment ago.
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

    /// When a command that arrives now must have an answer.
    pub fn deadline(&self) -> Time {
        let timeout = Duration::from_millis(self.node.context.settings.request_timeout_ms.get());
        self.node.clock.time_of(Instant::now()) + timeout
    }

    /// A peer's connection broke: a hint for every shard.
    pub fn peer_lost(&self, node: NodeId) {
        for inbox in &self.node.inboxes {
            inbox.push(Delivery::Input(Input::PeerLost { node }));
        }
    }
}

/// Runs a task that the node cannot do without: a panic, of which the runtime would only end the task, fails the node.
pub async fn or_fail(node: Arc<Node>, task: impl Future<Output = ()>) {
    struct Guard(Arc<Node>);
    impl Drop for Guard {
        fn drop(&mut self) {
            if std::thread::panicking() {
                self.0.fail("a task of a worker panicked: a broken invariant, see the message above".into());
            }
        }
    }
    let _guard = Guard(node);
    task.await;
}

fn readable(event: OwnedFd) -> io::Result<AsyncFd<OwnedFd>> {
    // SAFETY: it is open for as long as it is owned, and what owns it is not changed.
    #[allow(unsafe_code)]
    unsafe { AsyncFd::register_with_interest(event, Interest::READABLE) }.map_err(io::Error::from)
}

fn keys_in_slot(shard: &Shard, partition: PartitionId, question: KeysInSlot) -> Value {
    let table = shard.table(partition);
    match question.limit {
        None => Value::Integer(table.map_or(0, |table| table.count_in_slot(question.slot) as i64)),
        Some(limit) => {
            let keys = table.map(|table| table.keys_in_slot(question.slot, limit)).unwrap_or_default();
            Value::Array(keys.into_iter().map(Value::Bulk).collect())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nobody_is_held_up_for_ever_by_those_who_ask_for_more() {
        let own = |requests, bytes| UnderWay { requests, bytes };
        let calm = own(MOST_UNDER_WAY.requests - 1, MOST_UNDER_WAY.bytes - 1);
        assert!(calm.has_room_for(own(4000, 1 << 20), 10_000), "there is room");
        let crowded = own(MOST_UNDER_WAY.requests, 0);
        assert!(crowded.has_room_for(own(3, 0), 1000) && !crowded.has_room_for(own(4, 0), 1000), "its share");
        assert!(crowded.has_room_for(own(0, 0), 1_000_000) && !crowded.has_room_for(own(1, 0), 1_000_000));
        let full = own(1, MOST_UNDER_WAY.bytes);
        assert!(full.has_room_for(own(0, 0), 1_000_000_000) && !full.has_room_for(own(1, 1 << 20), 1000));
    }
}
