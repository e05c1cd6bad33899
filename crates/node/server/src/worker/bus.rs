//! Delivery between threads and nodes: peer messages to their shards, published messages to their
//! subscribers, and placements to all workers.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use bytes::Bytes;
use consort_cluster::Placement;
use consort_cluster::contract::Input;
use consort_cluster::contract::wire::Message;
use consort_data::database;
use consort_data::events::{KeyspaceEvent, NotificationFilter};
use consort_data::reply_memory::memory_of;
use consort_process::charge::{self, TransitCharge};
use consort_process::sync::Mutex;
use consort_resp::Value;
use consort_session::publish::Publisher;
use consort_session::pubsub::{ChannelKind, Publication, Push};
use consort_session::write_queues::WriteQueues;
use consort_state::Shared;
use consort_state::clients::Client;
use consort_types::NodeId;

use super::balance::Balance;
use super::watchdog::Pulse;
use super::{Engine, Worker};
use crate::peer::Sink;
use crate::peer::link::Peers;
use crate::peer::receivers::{Links, QUEUED_BYTES};
use crate::polled::PolledSet;
use crate::worker::inbox::{Delivery, Inbox};

/// A connection with more undelivered messages than this is closed.
const MAX_PENDING_MESSAGES: usize = 250_000;
/// The same, while the messages of all connections are far above `maxmemory-clients`.
const MAX_PENDING_WHEN_FULL: usize = 100;

/// The inboxes of all workers and the links to all peers.
#[derive(Debug)]
pub struct Bus {
    node: Arc<Shared>,
    pub inboxes: Vec<Arc<Inbox>>,
    pub peers: Peers,
    pub balance: Balance,
    pub(super) write_queues: Arc<WriteQueues>,
    pub(super) lent: Vec<Mutex<Option<Box<Engine>>>>,
    /// Per worker: whether its shard has transferred all its leaderships during shutdown.
    pub handed_over: Vec<AtomicBool>,
    pub(super) pulses: Vec<Pulse>,
}

impl Bus {
    pub fn new(node: Arc<Shared>) -> Bus {
        Bus {
            inboxes: (0..node.workers()).map(|_| Arc::default()).collect(),
            peers: Peers::new(&node),
            lent: (0..node.workers()).map(|_| Mutex::default()).collect(),
            balance: Balance::new(node.workers()),
            write_queues: Arc::default(),
            handed_over: (0..node.workers()).map(|_| AtomicBool::new(false)).collect(),
            pulses: (0..node.workers()).map(|_| Pulse::default()).collect(),
            node,
        }
    }

    pub fn broadcast(&self, delivery: impl Fn() -> Delivery) {
        self.inboxes.iter().for_each(|inbox| inbox.push(delivery()));
    }

    /// Opens links to new members, and sends the placement that one worker has read to the others.
    pub fn share_placement(&self, worker: usize, placement: &Arc<Placement>) {
        self.peers.follow_roster(&self.node);
        for (index, inbox) in self.inboxes.iter().enumerate().filter(|(index, _)| *index != worker) {
            tracing::debug!(index, epoch = placement.epoch, "sending the placement to a worker");
            inbox.push(Delivery::Input(Input::Placement(placement.clone())));
        }
    }

    pub fn publish_keyspace_events(&self, events: &[KeyspaceEvent]) {
        let filter = self.node.context.clients.notification_filter().filter();
        for KeyspaceEvent { name, key } in events {
            let (database, key) = (database::number_of(key), &database::shared_name_of(key));
            let publish = |kind: &str, suffix: &[u8], text: Bytes| {
                let message = Publication {
                    sharded: false,
                    channel: [format!("__{kind}@{database}__:").as_bytes(), suffix].concat().into(),
                    payload: text,
                };
                self.send_to_peers(&message, QUEUED_BYTES, true);
                self.deliver(&message);
            };
            if filter.has(NotificationFilter::BY_KEY) {
                publish("keyspace", key, Bytes::from_static(name.as_bytes()));
            }
            if filter.has(NotificationFilter::BY_EVENT) {
                publish("keyevent", name.as_bytes(), key.clone());
            }
        }
    }

    fn send_to_peers(&self, message: &Publication, max_queued_bytes: usize, is_notification: bool) {
        let mut links = Links::new(&self.peers);
        (links.max_queued_bytes, links.is_notification) = (max_queued_bytes, is_notification);
        self.context().clients.receivers().lock().publish(message, &mut links);
    }

    pub fn context(&self) -> &consort_state::Context {
        &self.node.context
    }

    /// Delivers a published message to local subscribers and returns their number.
    pub fn deliver(&self, message: &Publication) -> usize {
        let outgoing = self.node.context.clients.channels().deliveries_for(message);
        let count = outgoing.len();
        self.send_to_subscribers(outgoing);
        count
    }

    pub fn send_to_subscribers(&self, outgoing: Vec<Push<Client>>) {
        let (budget, recipients) = (self.node.context.clients.memory(), outgoing.len());
        for outgoing in outgoing.into_iter().filter(|push| !push.subscriber.is_killed()) {
            // Bound the queue: one write may delete a million keys.
            let client = &outgoing.subscriber;
            let is_full = charge::transit_bytes() > budget.transit_limit_bytes() + QUEUED_BYTES;
            let max_pending = if is_full { MAX_PENDING_WHEN_FULL } else { MAX_PENDING_MESSAGES };
            let mut deliveries = client.deliveries.lock();
            let (worker, has_room) = (deliveries.worker, deliveries.pending < max_pending);
            deliveries.pending += usize::from(has_room);
            drop(deliveries);
            if !has_room {
                budget.evict(client);
                continue;
            }
            // The recipients of a published message share its payload. The inbox is partly empty.
            let bytes = match &outgoing.message {
                message @ Value::Push(parts) => size_of_val(&parts[..]) + memory_of(message) / recipients,
                message => memory_of(message),
            };
            let charge = TransitCharge::new(bytes + 2 * size_of::<Delivery>());
            self.inboxes[worker].push(Delivery::Published(outgoing, charge));
        }
    }
}

impl Publisher for Bus {
    /// As in Redis Cluster, the count includes only local subscribers, unless the node poses as one Redis.
    fn publish(&self, message: &Publication) -> usize {
        // A slow peer must leave room for replies.
        let share = self.node.context.clients.memory().transit_limit_bytes() / 2;
        self.send_to_peers(message, share.max(QUEUED_BYTES), false);
        let (context, kind) = (self.context(), ChannelKind::of_message(message.sharded));
        let remote = context
            .config
            .is_standalone
            .then(|| context.clients.receivers().lock().count(kind, &message.channel));
        self.deliver(message) + remote.unwrap_or(0)
    }

    fn announce(&self) {
        let clients = &self.context().clients;
        clients.receivers().lock().announce(clients.channels(), &mut Links::new(&self.peers));
    }
}

impl Sink for Worker {
    fn node(&self) -> &Arc<Shared> {
        &self.node
    }

    fn peers(&self) -> &Peers {
        &self.bus.peers
    }

    fn polled(&self) -> &PolledSet {
        &self.polled_peers
    }

    fn on_message(&self, from: NodeId, incarnation: u64, message: Message) {
        let (node, inboxes) = (&self.node, &self.bus.inboxes);
        let send_to = |owner: usize, message: Message| {
            let input = Input::Message { from, incarnation, message };
            if owner == self.index {
                self.input(input);
            } else {
                inboxes[owner].push(Delivery::Input(input));
            }
        };
        message.route(inboxes.len(), |group| node.owner(group), send_to);
    }

    fn on_publication(&self, publication: &Publication) {
        self.bus.deliver(publication);
    }

    fn on_distances(&self, distances: &Arc<consort_raft::distance::Distances>) {
        self.bus.broadcast(|| Delivery::Input(Input::Distances(distances.clone())));
    }

    fn on_congestion(&self, congestion: &Arc<consort_cluster::model::congestion::Congestion>) {
        self.bus.broadcast(|| Delivery::Input(Input::Congestion(congestion.clone())));
    }

    fn on_peer_lost(&self, node: NodeId) {
        self.bus.broadcast(|| Delivery::Input(Input::PeerLost { node }));
    }
}
