//! A node's shared state, startup and shutdown.
//!
//! The caller's runtime accepts connections and does housekeeping. Each worker has a thread for its shard and
//! clients, a log thread and a snapshot thread. Worker 0 also owns the peer sockets.

pub(crate) mod acceptor;
pub(crate) mod http;

use std::net::TcpStream as StdStream;
use std::path::Path;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use bytes::Bytes;
use consort_core::{CATALOGUE, NodeId, PartitionId};
use consort_data::events::{KeyspaceEvent, NotificationFilter};
use consort_raft as raft;
use consort_replication::catalogue::{Catalogue, Change, Member, Record, read_epoch};
use consort_replication::contract::Input;
use consort_replication::contract::options::Options;
use consort_replication::contract::recovered::Recovered;
use consort_replication::model::request::{Call, Reply};
use consort_replication::{Placement, Shard};
use consort_resp::Value;
use consort_storage::FolderLock;
use tokio::sync::{Notify, oneshot};
use tokio::task::LocalSet;

use crate::base::clock::Clock;
use crate::base::preauth::PreAuthPermit;
use crate::base::{planted, random};
use crate::command::Context;
use crate::config::{Address, Config};
use crate::datadir::catalogue_checkpoint::CatalogueCheckpoint;
use crate::datadir::format::DataFolder;
use crate::datadir::identity::Identity;
use crate::datadir::roster::{MemberList, Roster};
use crate::datadir::{format, unclean_shutdown};
use crate::ops::upgrade::ActiveVersion;
use crate::peer::link;
use crate::peer::link::{Link, Peers};
use crate::state::acl::{freshness, passwords};
use crate::state::cluster_view::{ClusterView, NodeView};
use crate::state::publish::Publisher;
use crate::state::pubsub::{Publication, Push};
use crate::worker;
use crate::worker::inbox::{Delivery, Inbox};
use crate::worker::log_writer::LogHandle;
use crate::worker::{Worker, log_writer};

/// How long a stopping node tries to transfer its leaderships.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(3);
/// How long it then waits for the last replies to reach its clients.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
/// How often a node checks that its record in the catalogue is current.
const INTRODUCE_INTERVAL: Duration = Duration::from_millis(500);
/// The delay before a failed catalogue query is retried.
const CATALOGUE_RETRY_DELAY: Duration = Duration::from_millis(20);
/// How often the catalogue checkpoint is flushed.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(1);
/// How long clients may cache keys whose changes this node cannot observe.
const TRACKING_SWEEP_INTERVAL: Duration = Duration::from_secs(1);
/// The timeout of one catalogue query.
const CATALOGUE_QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a starting node waits before it falls back to its checkpoint. Other nodes may be starting too.
const CATALOGUE_GRACE_PERIOD: Duration = Duration::from_secs(10);
/// Keyspace notifications are dropped once this much is queued for a peer, since every write may cause some.
const MAX_QUEUED_EVENT_BYTES: usize = 32 << 20;
/// A connection with more undelivered messages than this is closed.
const MAX_PENDING_MESSAGES: usize = 250_000;
/// How often a stopping node polls its progress.
const STOP_INTERVAL: Duration = Duration::from_millis(5);

/// State shared by a node's threads.
#[derive(Debug)]
pub struct Node {
    /// The state available to commands.
    pub context: Context,
    pub identity: Identity,
    /// The active cluster version.
    pub version: ActiveVersion,
    /// The known members and their addresses.
    pub roster: Roster,
    /// The cluster's initial placement, if this node is a founder.
    founding: Option<Placement>,
    /// How many times the node has lost unsynced data ([`crate::datadir::unclean_shutdown`]).
    pub losses: u64,
    /// The placement used until the catalogue is loaded.
    pub first_placement: Arc<Placement>,
    /// The latest placement, needed to find the worker of a partition created by a split.
    latest_placement: RwLock<Arc<Placement>>,
    /// A catalogue epoch obtained after this node started; earlier state may be stale. [`u64::MAX`] until
    /// known. Without a catalogue majority, this is the checkpoint's epoch.
    pub startup_epoch: AtomicU64,
    checkpoint: CatalogueCheckpoint,
    /// Keeps other processes out of the data folder.
    _folder: FolderLock,
    pub clock: Clock,
    /// One per worker.
    pub inboxes: Vec<Arc<Inbox>>,
    /// Links to the peers.
    pub peers: Peers,
    /// Per worker: whether its shard has transferred all its leaderships during shutdown.
    pub handed_over: Vec<AtomicBool>,
    stop_now: AtomicBool,
    stop: Notify,
    failure: Mutex<Option<String>>,
    failed: Notify,
}

impl Node {
    /// Creates a node without starting it.
    pub fn new(config: Config, opened: DataFolder) -> Node {
        assert!(planted::is_known(), "CONSORT_PLANTED names an unknown bug");
        let DataFolder { identity, roster, founding, losses, checkpoint: record, lock } = opened;
        let content = roster.content();
        let views = content.nodes.iter().map(|(name, record)| NodeView {
            id: NodeId(record.node),
            name: name.clone(),
            client: address(&record.client),
            peer: address(&record.peer),
            alive: record.node == identity.node,
        });
        let placement = founding.clone().unwrap_or_else(|| Placement::with_equal_ranges(identity.partitions));
        let cluster = ClusterView::new(identity.node(), views.collect(), Arc::new(placement.clone()));
        let workers = config.workers.max(1);
        let context = Context::new(Arc::new(config), Arc::new(cluster), random::number());
        context.users.set_stage(freshness::Stage::Unknown);
        if planted::has(planted::Mutant::KeysBeforeCatalogue) {
            context.users.set_stage(freshness::Stage::Serving);
        }
        let peers = Peers::new(context.link_faults.clone());
        let node = Node {
            losses,
            context,
            version: ActiveVersion::of(&identity),
            identity,
            roster,
            founding,
            latest_placement: RwLock::new(Arc::new(placement.clone())),
            first_placement: Arc::new(placement),
            startup_epoch: AtomicU64::new(u64::MAX),
            checkpoint: record,
            _folder: lock,
            clock: Clock::start(),
            inboxes: (0..workers).map(|_| Arc::default()).collect(),
            peers,
            handed_over: (0..workers).map(|_| AtomicBool::new(false)).collect(),
            stop_now: AtomicBool::new(false),
            stop: Notify::new(),
            failure: Mutex::default(),
            failed: Notify::new(),
        };
        node.sync_links();
        node
    }

    /// A founder's initial catalogue.
    fn founding_catalogue(&self) -> Option<Arc<Catalogue>> {
        let placement = self.founding.as_ref()?;
        // Names, zones and weights are those from which the placement was computed; addresses may have
        // changed.
        let mut catalogue = format::founding_catalogue(&self.context.config);
        let same = catalogue.members.keys().copied().eq(placement.members.iter().copied());
        if !same || catalogue.partitions.len() != placement.partitions.len() {
            return None;
        }
        // Founders formatted by the previous release may still be running it.
        catalogue.version = self.version.get();
        catalogue.voters.clone_from(&placement.catalogue);
        for (record, placed) in catalogue.partitions.iter_mut().zip(&placement.partitions) {
            record.replicas.clone_from(&placed.replicas);
        }
        Some(Arc::new(catalogue))
    }

    /// Ensures that there is a link to every other member. Returns the new links.
    fn sync_links(&self) -> Vec<Arc<Link>> {
        let configured = |name: &str| {
            let node = self.context.config.nodes.iter().find(|node| node.name == name);
            node.map(|node| node.peer.clone())
        };
        let members =
            self.roster.content().nodes.into_iter().filter(|(_, record)| record.node != self.identity.node);
        let members = members.map(|(name, record)| {
            let mut addresses: Vec<Address> = Address::parse(&record.peer).into_iter().collect();
            addresses.extend(configured(&name).filter(|address| !addresses.contains(address)));
            (NodeId(record.node), name, addresses)
        });
        self.peers.set_members(members.collect())
    }

    /// Adopts a member list received from a peer.
    pub fn learn_members(&self, members: MemberList) {
        let epoch = members.epoch;
        if self.roster.learn(members, self.identity.node()) {
            tracing::info!(epoch, "received a newer member list from a peer");
            self.open_new_links();
        }
    }

    /// Opens links to new peers.
    fn open_new_links(&self) {
        self.sync_links().into_iter().for_each(|link| self.inboxes[0].push(Delivery::Link(link)));
    }

    /// Applies a new catalogue read by one of this node's shards. Returns the resulting placement, or `None`
    /// if the node must stop.
    pub fn catalogue_changed(
        &self,
        worker: usize,
        catalogue: &Arc<Catalogue>,
        read_at: (u64, u64),
    ) -> Option<Arc<Placement>> {
        let id = self.identity.node();
        if catalogue.removed.contains_key(&id) {
            self.fail("this node was removed from the cluster; its data folder may be deleted".into());
            return None;
        }
        self.version.follow(catalogue.version, &self.context.config.data);
        self.roster.follow(catalogue);
        if let Err(reason) = self.checkpoint.record(catalogue, read_at) {
            self.fail(reason);
            return None;
        }
        let view = |(id, member): (&NodeId, &Member)| NodeView {
            id: *id,
            name: member.name.clone(),
            client: address(&member.client),
            peer: address(&member.peer),
            alive: false,
        };
        self.context.follow_users(catalogue);
        self.context.functions.follow(&catalogue.libraries);
        self.context
            .notification_filter
            .set_filter(NotificationFilter::parse(&catalogue.notification_filter).unwrap_or_default());
        let placement = Arc::new(catalogue.placement());
        *self.latest_placement.write().unwrap_or_else(PoisonError::into_inner) = placement.clone();
        let views = catalogue.members.iter().map(view).collect();
        self.context.cluster.set_catalogue(catalogue.clone(), placement.clone(), views);
        self.open_new_links();
        for (index, inbox) in self.inboxes.iter().enumerate().filter(|(index, _)| *index != worker) {
            tracing::debug!(index, epoch = catalogue.epoch, "sending the placement to a worker");
            inbox.push(Delivery::Input(Input::Placement(placement.clone())));
        }
        Some(placement)
    }

    /// Returns the checkpoint's epoch if the local catalogue, at epoch `read`, has reached it and too few
    /// catalogue voters are up to confirm that it is current.
    fn checkpoint_fallback_epoch(&self, applied_epoch: u64) -> Option<u64> {
        let state = self.context.cluster.state();
        let voters = &state.catalogue.as_ref()?.voters;
        let present = voters.iter().filter(|voter| state.is_alive(**voter)).count();
        self.checkpoint.epoch().filter(|epoch| applied_epoch >= *epoch && 2 * present <= voters.len())
    }

    /// This node's copy of the catalogue, once it is no older than when the node joined or last stopped.
    pub fn own_catalogue(&self) -> Option<Arc<Catalogue>> {
        self.context.cluster.state().catalogue.clone().filter(|catalogue| {
            catalogue.members.contains_key(&self.identity.node())
                && Some(catalogue.epoch) >= self.checkpoint.epoch()
        })
    }

    /// Whether this is a founder that had never read a catalogue when it started.
    pub fn is_founding(&self) -> bool {
        !self.identity.joined && self.checkpoint.epoch().is_none()
    }

    /// Publishes keyspace notifications.
    pub fn publish_keyspace_events(&self, events: &[KeyspaceEvent]) {
        let filter = self.context.notification_filter.filter();
        for KeyspaceEvent { name, key } in events {
            let publish = |kind: &str, suffix: &[u8], text: Bytes| {
                let message = Publication {
                    sharded: false,
                    channel: [kind.as_bytes(), suffix].concat().into(),
                    payload: text,
                };
                self.peers.publish(&message, MAX_QUEUED_EVENT_BYTES);
                self.deliver(&message);
            };
            if filter.has(NotificationFilter::BY_KEY) {
                publish("__keyspace@0__:", key, Bytes::from_static(name.as_bytes()));
            }
            if filter.has(NotificationFilter::BY_EVENT) {
                publish("__keyevent@0__:", name.as_bytes(), key.clone());
            }
        }
    }

    /// Delivers a published message to local subscribers and returns their number.
    pub fn deliver(&self, message: &Publication) -> usize {
        let outgoing = self.context.channels.deliveries_for(message);
        let count = outgoing.len();
        self.send_to_subscribers(outgoing);
        count
    }

    /// Passes messages to their subscribers' workers.
    pub fn send_to_subscribers(&self, outgoing: Vec<Push>) {
        for outgoing in outgoing {
            // Bound the queue: one write may delete a million keys.
            let client = &outgoing.subscriber.client;
            if client.pending_deliveries.fetch_add(1, Ordering::Relaxed) >= MAX_PENDING_MESSAGES {
                client.pending_deliveries.fetch_sub(1, Ordering::Relaxed);
                client.kill();
                continue;
            }
            self.inboxes[outgoing.subscriber.worker].push(Delivery::Published(outgoing));
        }
    }

    /// The worker that owns a partition.
    pub fn owner(&self, partition: PartitionId) -> usize {
        let workers = self.inboxes.len();
        if workers == 1 {
            return 0;
        }
        let placement = self.latest_placement.read().unwrap_or_else(PoisonError::into_inner);
        usize::from(placement.shard_of(partition, workers as u8))
    }

    /// Requests shutdown. With `now`, leadership is not transferred first.
    pub fn request_stop(&self, now: bool) {
        self.stop_now.fetch_or(now, Ordering::AcqRel);
        self.stop.notify_one();
    }

    /// Waits until shutdown is requested.
    pub async fn stop_requested(&self) {
        self.stop.notified().await;
    }

    /// Records a fatal error, which stops the node.
    pub fn fail(&self, reason: String) {
        tracing::error!(reason, "fatal error, stopping this node");
        self.lock_failure().get_or_insert(reason);
        self.failed.notify_one();
    }

    /// Waits for a fatal error and returns it.
    pub async fn failure(&self) -> String {
        loop {
            if let Some(reason) = self.lock_failure().clone() {
                return reason;
            }
            self.failed.notified().await;
        }
    }

    fn lock_failure(&self) -> MutexGuard<'_, Option<String>> {
        self.failure.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
    }
}

/// Parses an address announced by a member. An invalid one gets port 0 and is never connected to.
fn address(text: &str) -> Address {
    Address::parse(text).unwrap_or_else(|| Address { host: text.to_string(), port: 0 })
}

impl Publisher for Node {
    /// As in Redis Cluster, the count includes only local subscribers.
    fn publish(&self, message: &Publication) -> usize {
        self.peers.publish(message, usize::MAX);
        self.deliver(message)
    }
}

/// The threads of a node's workers.
#[derive(Debug)]
pub struct Workers {
    node: Arc<Node>,
    threads: Vec<JoinHandle<()>>,
    logs: Vec<LogHandle>,
    next: usize,
}

impl Workers {
    /// Starts every worker, which opens its log, recovers its partitions and runs its shard.
    ///
    /// # Errors
    /// Fails, naming the file, if a log cannot be opened.
    pub async fn start(node: &Arc<Node>) -> Result<Workers, String> {
        // A worker sends no heartbeats while it runs a script.
        consort_data::script::set_clock(
            crate::base::clock::monotonic,
            node.context.config.timing.election_timeout / 2,
        );
        let mut workers = Workers { node: node.clone(), threads: Vec::new(), logs: Vec::new(), next: 0 };
        let mut started = Vec::new();
        for index in 0..node.inboxes.len() {
            let (sender, receiver) = oneshot::channel();
            let node = node.clone();
            let run = move || {
                let ran = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
                    run_worker(index, &node, sender)
                }));
                if ran.is_err() {
                    node.fail(format!("worker {index} panicked: a broken invariant, see the message above"));
                }
            };
            let thread = std::thread::Builder::new().name(format!("worker-{index}")).spawn(run);
            workers.threads.push(thread.map_err(|error| format!("cannot start a thread: {error}"))?);
            started.push(receiver);
        }
        for started in started {
            let log = started.await.map_err(|_| "a worker did not start".to_string())??;
            workers.logs.push(log);
        }
        Ok(workers)
    }

    /// Assigns a client to the next worker, round-robin.
    pub fn assign_client(&mut self, stream: StdStream, session: crate::state::session::Session) {
        self.next = (self.next + 1) % self.node.inboxes.len();
        self.node.inboxes[self.next].push(Delivery::Connection { stream, session });
    }

    /// Passes a peer connection to worker 0.
    pub fn assign_peer(&self, stream: StdStream, permit: PreAuthPermit) {
        self.node.inboxes[0].push(Delivery::Peer(stream, permit));
    }

    /// Transfers leadership, drains clients and stops the threads.
    ///
    /// # Errors
    /// Fails if a thread did not exit cleanly.
    pub async fn stop(self) -> Result<(), String> {
        let node = self.node.clone();
        let alone = self.node.context.cluster.state().nodes.len() == 1;
        if !self.node.stop_now.load(Ordering::Acquire) && !alone {
            self.broadcast(|| Delivery::HandOver);
            let handed_over = || self.node.handed_over.iter().all(|worker| worker.load(Ordering::Acquire));
            if !wait_for(HAND_OVER_TIMEOUT, handed_over).await {
                tracing::warn!("leadership transfer timed out");
            }
        }
        self.broadcast(|| Delivery::Drain);
        if !wait_for(DRAIN_TIMEOUT, || self.node.context.clients.is_empty()).await {
            tracing::warn!(
                clients = self.node.context.clients.len(),
                "closing clients that did not drain in time"
            );
        }
        self.broadcast(|| Delivery::Finish);
        let join = move || -> Result<(), String> {
            let joined =
                self.threads.into_iter().map(|thread| thread.join().map_err(|_| "a worker panicked".into()));
            let workers: Vec<Result<(), String>> = joined.collect();
            let logs: Vec<Result<(), String>> = self.logs.iter().map(LogHandle::stop).collect();
            workers.into_iter().chain(logs).collect()
        };
        let stopped = tokio::task::spawn_blocking(join).await.unwrap_or_else(|error| Err(error.to_string()));
        let failure = node.lock_failure().clone();
        failure.map_or(stopped, Err)?;
        crate::datadir::rebuild::record_stop(&node);
        if let Err(reason) = unclean_shutdown::record_clean_shutdown(&node.context.config.data, node.losses) {
            tracing::warn!(
                reason,
                "cannot record a clean shutdown; after a reboot, the next start will assume a crash"
            );
        }
        Ok(())
    }

    fn broadcast(&self, delivery: impl Fn() -> Delivery) {
        for inbox in &self.node.inboxes {
            inbox.push(delivery());
        }
    }
}

async fn wait_for(limit: Duration, condition: impl Fn() -> bool) -> bool {
    let end = Instant::now() + limit;
    while !condition() {
        if Instant::now() >= end {
            return false;
        }
        tokio::time::sleep(STOP_INTERVAL).await;
    }
    true
}

/// The body of a worker thread.
fn run_worker(index: usize, node: &Arc<Node>, started: oneshot::Sender<Result<LogHandle, String>>) {
    let folder = shard_folder(&node.context.config.data, index);
    let opened = log_writer::open(node.clone(), index, &folder);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().enable_time().build();
    let (log, mut recovered, runtime) = match (opened, runtime) {
        (Ok((log, recovered)), Ok(runtime)) => (log, recovered, runtime),
        (Err(error), _) => return drop(started.send(Err(error))),
        (_, Err(error)) => return drop(started.send(Err(format!("cannot create a runtime: {error}")))),
    };
    node.checkpoint.restore_commit(&mut recovered);
    let shard = make_shard(index, node, recovered);
    if started.send(Ok(log.clone())).is_err() {
        return;
    }
    let local = LocalSet::new();
    let worker = Worker::new(index, node.clone(), shard, log.clone());
    local.spawn_local(worker::or_fail(node.clone(), worker.clone().watch_log(log)));
    if index == 0 {
        for link in node.peers.links() {
            local.spawn_local(worker::or_fail(node.clone(), link::run_link(worker.clone(), link)));
        }
        local.spawn_local(worker::or_fail(node.clone(), introduce(worker.clone())));
        local.spawn_local(worker::or_fail(node.clone(), fetch_startup_epoch(worker.clone())));
        local.spawn_local(worker::or_fail(node.clone(), freshness::track(worker.clone())));
        local.spawn_local(worker::or_fail(node.clone(), passwords::keep_published(worker.clone())));
        local.spawn_local(worker::or_fail(node.clone(), flush_checkpoint_periodically(node.clone())));
        local.spawn_local(crate::state::scripts::exchange::copy_from_peers(worker.clone()));
        local.spawn_local(worker::or_fail(node.clone(), sweep_tracking(node.clone())));
    }
    runtime.block_on(local.run_until(Rc::clone(&worker).drive()));
    worker.publish_now();
}

/// The folder that holds a worker's log and snapshots.
pub fn shard_folder(data: &Path, index: usize) -> std::path::PathBuf {
    data.join(format!("shard-{index}"))
}

/// Fetches the current epoch from the catalogue's leader. The node serves no keys until its own catalogue
/// replica reaches that epoch: a stale or empty replica may lack a keyspace, whose keys would then be read
/// and written in the wrong place.
///
/// If the catalogue has no majority, the node falls back to its checkpoint
/// ([`crate::datadir::catalogue_checkpoint`]) after a grace period, and so behaves like a node that never
/// stopped.
async fn fetch_startup_epoch(worker: Rc<Worker>) {
    let get = || {
        let command = consort_data::Command::lookup(b"get")?;
        Some(Call::Command { command, arguments: vec!["GET".into(), Record::Epoch.key()], token: None })
    };
    let (node, grace_end) = (worker.node.clone(), Instant::now() + CATALOGUE_GRACE_PERIOD);
    while let Some(call) = get() {
        // Use a short deadline, so that progress is not delayed by a full request timeout.
        let deadline =
            worker.node.clock.time_of(Instant::now() + CATALOGUE_QUERY_TIMEOUT).min(worker.deadline());
        if let Reply::Done(Value::Bulk(bytes)) = worker.request(CATALOGUE, call, deadline).await {
            match read_epoch(&bytes) {
                Ok(epoch) => {
                    node.context.stats.serving_from_checkpoint.set(0);
                    return node.startup_epoch.store(epoch, Ordering::Release);
                }
                Err(error) => tracing::error!(reason = error.0, "cannot decode the catalogue's epoch"),
            }
        }
        if grace_end <= Instant::now()
            && let Some(epoch) = node.checkpoint_fallback_epoch(worker.placement().epoch)
            && node.startup_epoch.swap(epoch, Ordering::AcqRel) == u64::MAX
        {
            node.context.stats.serving_from_checkpoint.set(1);
            tracing::warn!(
                epoch,
                "no catalogue majority is reachable: serving from the catalogue checkpoint"
            );
        }
        tokio::time::sleep(CATALOGUE_RETRY_DELAY).await;
    }
}

/// Periodically flushes the catalogue checkpoint.
async fn flush_checkpoint_periodically(node: Arc<Node>) {
    loop {
        tokio::time::sleep(CHECKPOINT_INTERVAL).await;
        let shared = node.clone();
        let flushed = tokio::task::spawn_blocking(move || {
            shared.roster.retry_save();
            // The first failure was logged.
            let _ = shared.version.save(&shared.context.config.data);
            shared.checkpoint.flush()
        })
        .await;
        if let Ok(Err(reason)) = flushed {
            // The next start may have to wait for the catalogue.
            tracing::warn!(reason, "cannot write the catalogue checkpoint");
        }
    }
}

/// Periodically invalidates client caches for keys whose changes this node cannot observe.
async fn sweep_tracking(node: Arc<Node>) {
    loop {
        tokio::time::sleep(TRACKING_SWEEP_INTERVAL).await;
        node.send_to_subscribers(node.context.tracking.sweep(&node.context.cluster.state()));
    }
}

/// Updates this node's record in the catalogue whenever it is out of date.
async fn introduce(worker: Rc<Worker>) {
    let node = worker.node.clone();
    let myself = node.context.config.myself().clone();
    let (client, peer) = (myself.client.to_string(), myself.peer.to_string());
    let (id, format) = (node.identity.node(), node.identity.format);
    let mut pause = CATALOGUE_RETRY_DELAY;
    loop {
        tokio::time::sleep(std::mem::replace(&mut pause, INTRODUCE_INTERVAL)).await;
        let state = node.context.cluster.state();
        // Founders without a password wait for this introduction, and take it to mean that ours is published.
        let catalogue =
            state.catalogue.as_ref().filter(|catalogue| !passwords::is_unpublished(&node, catalogue));
        let Some(member) = catalogue.and_then(|catalogue| catalogue.members.get(&id)) else {
            pause = CATALOGUE_RETRY_DELAY;
            continue;
        };
        let same = member.client == client && member.peer == peer && member.zone == myself.zone;
        if same && member.format == format {
            continue;
        }
        let (client, peer, zone) = (client.clone(), peer.clone(), myself.zone.clone());
        let change = Change::Introduce { node: id, client, peer, zone, format };
        if let Err(reason) = worker.change_catalogue(&|_| Ok(change.clone())).await {
            tracing::warn!(reason, "cannot register this node's addresses in the catalogue yet");
        }
    }
}

fn make_shard(index: usize, node: &Node, recovered: Vec<Recovered>) -> Shard {
    let config = &node.context.config;
    let options = Options {
        shard_index: index as u8,
        shard_count: node.inboxes.len() as u8,
        raft: raft::Options {
            election_timeout: config.timing.election_timeout,
            heartbeat_interval: config.timing.heartbeat,
            lease_reads: config.lease_reads,
            losses: node.losses,
            planted: planted::bug(),
            ..raft::Options::default()
        },
        snapshot_log_bytes: config.storage.snapshot_log_bytes,
        // The largest client request must fit, with room for the rest of the entry.
        max_payload_bytes: (config.limits.request_bytes + (1 << 20)).max(64 << 20),
        token_retention_ms: config.tokens.retention.as_millis() as u64,
        token_limit: config.tokens.limit,
        hint_bytes: config.hints.bytes,
        hint_window: config.hints.window,
        hot_reads: config.hot_reads,
        commit_delay: config.timing.commit_delay,
        ship_interval: config.timing.ship_interval,
        notification_filter: node.context.notification_filter.clone(),
        founding: node.founding_catalogue(),
        planted: planted::merged_bug(),
        ..Options::new(node.identity.node(), node.context.incarnation, random::number())
    };
    // Every partition that this node ever took part in was recovered; a dropped replica leaves only its term
    // and vote. The catalogue is followed even by a node that has none of it yet.
    let held = recovered.iter().filter(|found| {
        !consort_replication::contract::recovered::is_dropped(found) || found.partition == CATALOGUE
    });
    let held: Vec<PartitionId> = held.map(|found| found.partition).collect();
    Shard::new(options, node.first_placement.clone(), held, recovered, node.clock.now())
}
