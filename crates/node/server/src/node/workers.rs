//! Starts and stops the worker threads, and connects each worker to the layers above it.

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use consort_cluster::catalogue::Catalogue;
use consort_cluster::contract::options::Options;
use consort_cluster::contract::recovered::Recovered;
use consort_cluster::recovery::Order;
use consort_datadir::{format, shard_folder, unclean_shutdown};
use consort_process::clock::ThreadClock;
use consort_process::{planted, random};
use consort_raft as raft;
use consort_shard::Shard;
use consort_state::{Shared, or_fail};
use consort_types::{CATALOGUE, PartitionId};
use tokio::sync::oneshot;
use tokio::task::LocalSet;

use crate::client::connection;
use crate::ops::admit::admit;
use crate::peer::link;
use crate::worker::bus::Bus;
use crate::worker::inbox::{Accepted, Delivery};
use crate::worker::log_writer::LogHandle;
use crate::worker::{Worker, log_writer, watchdog};

/// How long a stopping node tries to transfer its leaderships.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a stopping node waits for the last replies to reach its clients.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
const STOP_INTERVAL: Duration = Duration::from_millis(5);

#[derive(Debug)]
pub struct Workers {
    node: Arc<Shared>,
    bus: Arc<Bus>,
    threads: Vec<JoinHandle<()>>,
    logs: Vec<LogHandle>,
    clocks: Vec<ThreadClock>,
    assigned: u32,
}

impl Workers {
    pub async fn start(node: &Arc<Shared>) -> Result<Workers, String> {
        let bus = Arc::new(Bus::new(node.clone()));
        let mut workers = Workers {
            node: node.clone(),
            bus: bus.clone(),
            threads: Vec::new(),
            logs: Vec::new(),
            clocks: Vec::new(),
            assigned: 0,
        };
        let mut started = Vec::new();
        for index in 0..node.workers() {
            let (sender, receiver) = oneshot::channel();
            let (node, bus) = (node.clone(), bus.clone());
            let run = move || {
                let ran = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
                    run_worker(index, &node, bus, sender)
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
            let (log, clock) = started.await.map_err(|_| "a worker did not start".to_string())??;
            workers.logs.push(log);
            workers.clocks.push(clock);
        }
        Ok(workers)
    }

    pub fn logs(&self) -> Vec<LogHandle> {
        self.logs.clone()
    }

    /// Measures the workers' loads, and tells the peers whenever one is busy, until it is cancelled.
    pub fn watchdog(&self) -> impl Future<Output = ()> + use<> {
        let bus = self.bus.clone();
        let watch =
            watchdog::watch(self.node.clone(), bus.clone(), raft_options(&self.node), self.clocks.clone());
        async move {
            tokio::join!(watch, bus.balance.measure());
        }
    }

    /// Passes peers to worker 0, and clients to the partitions' workers in turn, unless those are saturated.
    pub fn assign(&mut self, accepted: Accepted) {
        let index = match accepted {
            Accepted::Client(..) => {
                self.assigned = self.assigned.wrapping_add(1);
                let placement = self.node.latest_placement();
                let partition = PartitionId(self.assigned % placement.partition_count().max(1));
                let owner = self.node.owner_in(&placement, partition);
                self.bus.balance.better_worker(owner, None, self.assigned as usize).unwrap_or(owner)
            }
            Accepted::Peer(..) => 0,
        };
        self.bus.inboxes[index].push(Delivery::Connection(accepted));
    }

    /// Transfers leadership, drains clients and stops the threads.
    pub async fn stop(self) -> Result<(), String> {
        let node = self.node.clone();
        node.context.scripts.long_running().kill_for_shutdown();
        let alone = self.node.context.cluster.state().nodes.len() == 1;
        if !self.node.stops_now() && !alone {
            self.bus.broadcast(|| Delivery::HandOver);
            let handed_over = || self.bus.handed_over.iter().all(|worker| worker.load(Ordering::Acquire));
            if !wait_for(HAND_OVER_TIMEOUT, handed_over).await {
                tracing::warn!("leadership transfer timed out");
            }
        }
        self.bus.broadcast(|| Delivery::Drain);
        if !wait_for(DRAIN_TIMEOUT, || self.node.context.clients.registry().is_empty()).await {
            tracing::warn!(
                clients = self.node.context.clients.registry().len(),
                "closing clients that did not drain in time"
            );
        }
        self.bus.broadcast(|| Delivery::Finish);
        let join = move || -> Result<(), String> {
            let joined =
                self.threads.into_iter().map(|thread| thread.join().map_err(|_| "a worker panicked".into()));
            let workers: Vec<Result<(), String>> = joined.collect();
            let logs: Vec<Result<(), String>> = self.logs.iter().map(LogHandle::stop).collect();
            workers.into_iter().chain(logs).collect()
        };
        let stopped = tokio::task::spawn_blocking(join).await.unwrap_or_else(|error| Err(error.to_string()));
        node.failed().map_or(stopped, Err)?;
        super::rebuild::record_stop(&node);
        if let Err(reason) = unclean_shutdown::record_clean_shutdown(&node.context.config.data, node.losses) {
            tracing::warn!(
                reason = reason.to_string(),
                "cannot record a clean shutdown; after a reboot, the next start will assume a crash"
            );
        }
        Ok(())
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

fn run_worker(
    index: usize,
    node: &Arc<Shared>,
    bus: Arc<Bus>,
    started: oneshot::Sender<Result<(LogHandle, ThreadClock), String>>,
) {
    consort_process::allocator::batch_counts();
    let folder = shard_folder(&node.context.config.data, index);
    let opened = log_writer::open(node.clone(), bus.inboxes[index].clone(), index, &folder);
    let mut builder = tokio::runtime::Builder::new_current_thread();
    if node.workers() > 1 {
        builder.on_thread_park(|| Worker::set_asleep(true)).on_thread_unpark(|| Worker::set_asleep(false));
    }
    let runtime = builder.enable_io().enable_time().build();
    let (log, mut recovered, runtime) = match (opened, runtime) {
        (Ok((log, recovered)), Ok(runtime)) => (log, recovered, runtime),
        (Err(error), _) => return drop(started.send(Err(error))),
        (_, Err(error)) => return drop(started.send(Err(format!("cannot create a runtime: {error}")))),
    };
    node.checkpoint.restore_commit(&mut recovered);
    let shard = make_shard(index, node, recovered);
    if started.send(Ok((log.clone(), ThreadClock::of_current_thread()))).is_err() {
        return;
    }
    let shared = Arc::downgrade(node);
    consort_data::disposal::set_disposer(move |garbage| {
        if let Some(node) = shared.upgrade() {
            consort_process::disposer::free(garbage, node.context.memory.usage());
        }
    });
    let local = LocalSet::new();
    let worker = Worker::new(index, node.clone(), bus, shard, log.clone(), start_connection);
    worker.bind_to_thread();
    worker.supervise_scripts(consort_admin::command::in_script::run);
    local.spawn_local(or_fail(node.clone(), worker.clone().watch_log(log)));
    local.spawn_local(or_fail(node.clone(), worker.clone().defragment()));
    local.spawn_local(or_fail(node.clone(), worker.clone().follow_keepalive()));
    if index == 0 {
        super::tasks::spawn(&worker, &local);
    }
    runtime.block_on(local.run_until(Rc::clone(&worker).drive()));
    worker.publish_now();
}

fn start_connection(worker: &Rc<Worker>, accepted: Accepted) {
    let worker = worker.clone();
    match accepted {
        Accepted::Client(stream, session, moved) => {
            let pipeline = worker.add_connection(session.client.id);
            connection::start(worker, stream, *session, pipeline, moved.map(|moved| *moved));
        }
        Accepted::Peer(stream, permit) => {
            tokio::task::spawn_local(or_fail(worker.node.clone(), async move {
                if let Some((mut stream, request, _permit)) = link::receive(&worker, stream, permit).await {
                    admit(&worker, &mut stream, request).await;
                }
            }));
        }
    }
}

fn raft_options(node: &Shared) -> raft::Options {
    let config = &node.context.config;
    raft::Options {
        election_timeout: config.timing.election_timeout,
        heartbeat_interval: config.timing.heartbeat,
        lease_reads: config.lease_reads,
        losses: node.losses,
        planted: planted::bug(),
        ..raft::Options::default()
    }
}

fn make_shard(index: usize, node: &Shared, recovered: Vec<Recovered>) -> Shard {
    let config = &node.context.config;
    let options = Options {
        shard_index: index as u8,
        shard_count: node.workers() as u8,
        shard_layout: node.shard_layout.clone(),
        raft: raft_options(node),
        snapshot_log_bytes: config.storage.snapshot_log_bytes,
        max_payload_bytes: config.max_entry_bytes(),
        token_retention_ms: config.tokens.retention.as_millis() as u64,
        hint_bytes: config.hints.bytes,
        hint_window: config.hints.window,
        read_replica_threshold: config.read_replica_threshold,
        commit_delay: config.timing.commit_delay,
        ship_interval: config.timing.ship_interval,
        trim_step: node.context.settings.tuning.trim_step.clone(),
        notification_filter: node.context.clients.notification_filter().clone(),
        copy_for_client: consort_process::charge::copy_for_client,
        rebuild_pending: node.pending_rebuild.is_some(),
        founding: founding_catalogue(node),
        awaits_checkpoints: true,
        checkpoint_epoch: node.checkpoint.epoch().unwrap_or(0),
        planted: planted::merged_bug(),
        ..Options::new(node.identity.node(), node.context.incarnation, random::number())
    };
    // Every partition that this node ever took part in was recovered; a dropped replica leaves only its term
    // and vote. The catalogue is followed even by a node that has none of it yet.
    let held = recovered.iter().filter(|found| {
        !consort_cluster::contract::recovered::is_dropped(found) || found.partition == CATALOGUE
    });
    let held: Vec<PartitionId> = held.map(|found| found.partition).collect();
    let mut shard = Shard::new(options, node.first_placement.clone(), held, recovered, node.clock.now());
    shard.recover(&Order::Fence(node.recovery.fenced()), node.clock.now());
    shard
}

fn founding_catalogue(node: &Shared) -> Option<Arc<Catalogue>> {
    let placement = (!node.identity.joined).then_some(&node.first_placement)?;
    // Names, zones and weights are those from which the placement was computed; addresses may have
    // changed.
    let mut catalogue = format::founding_catalogue(&node.context.config, node.identity.partitions);
    let same = catalogue.members.keys().copied().eq(placement.members.iter().copied());
    if !same || catalogue.partitions.len() != placement.partitions.len() {
        return None;
    }
    // Founders formatted by the previous release may still be running it.
    catalogue.version = node.version.get();
    let is_small = node.identity.partitions == 1 && node.context.config.partitions.is_none();
    catalogue.is_founded_small = is_small;
    if !node.context.config.is_factor_set {
        catalogue = catalogue.with_automatic_factor();
    }
    if !node.context.config.region.is_empty() {
        catalogue = catalogue.with_automatic_home();
    }
    catalogue.voters.clone_from(&placement.catalogue);
    for (record, placed) in catalogue.partitions.iter_mut().zip(&placement.partitions) {
        record.replicas.clone_from(&placed.replicas);
    }
    Some(Arc::new(catalogue))
}
