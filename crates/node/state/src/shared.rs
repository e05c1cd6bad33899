//! The state that all threads of a node share: identity, membership, placement and the stop signals.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use consort_cluster::Placement;
use consort_cluster::catalogue::{Catalogue, Member};
use consort_cluster::model::shard_layout::ShardLayout;
use consort_config::{Address, Config};
use consort_data::events::NotificationFilter;
use consort_datadir::DataFolder;
use consort_datadir::catalogue_checkpoint::CatalogueCheckpoint;
use consort_datadir::identity::Identity;
use consort_datadir::recovery::RecoveryFile;
use consort_datadir::roster::Roster;
use consort_datadir::version::ActiveVersion;
use consort_process::clock::Clock;
use consort_process::denial::{Denial, DenialKind};
use consort_process::sync::{Mutex, RwLock};
use consort_process::{planted, random};
use consort_storage::FolderLock;
use consort_types::{NodeId, PartitionId};
use tokio::sync::Notify;

use crate::Context;
use crate::cluster_view::folder_history::FolderHistory;
use crate::cluster_view::{ClusterView, NodeView};
use crate::users::Stage;

/// The error that stops a node.
#[derive(Clone, Debug)]
pub struct Fatal {
    pub reason: String,
    /// Whether the cluster has removed or replaced the node.
    pub is_removed: bool,
}

#[derive(Debug)]
pub struct Shared {
    pub context: Context,
    pub identity: Identity,
    pub shard_layout: ShardLayout,
    pub version: ActiveVersion,
    pub roster: Arc<Roster>,
    pub folder_history: FolderHistory,
    /// How many times the node has lost unsynced data ([`consort_datadir::unclean_shutdown`]).
    pub losses: u64,
    /// The placement used until the catalogue is loaded. A founder's is the cluster's initial placement.
    pub first_placement: Arc<Placement>,
    /// The latest placement, needed to find the worker of a partition created by a split.
    latest_placement: RwLock<Arc<Placement>>,
    /// A catalogue epoch obtained after this node started; earlier state may be stale. [`u64::MAX`] until
    /// known. Without a catalogue majority, this is the checkpoint's epoch. A stalled checkpoint raises it.
    pub startup_epoch: AtomicU64,
    pub checkpoint: CatalogueCheckpoint,
    pub recovery: RecoveryFile,
    /// [`DataFolder::pending_rebuild`], as found at the start.
    pub pending_rebuild: Option<NodeId>,
    /// The damage that has kept a worker from opening its log.
    pub damage_at_start: OnceLock<String>,
    /// Keeps other processes out of the data folder.
    _folder: FolderLock,
    pub clock: Clock,
    stop_now: AtomicBool,
    stop: Notify,
    failure: Mutex<Option<Fatal>>,
    failed: Notify,
}

impl Shared {
    pub fn new(config: Config, opened: DataFolder) -> Shared {
        assert!(planted::is_known(), "CONSORT_PLANTED names an unknown bug");
        let DataFolder { identity, roster, founding, losses, checkpoint, recovery, pending_rebuild, lock } =
            opened;
        let config = Config { workers: Some(identity.workers as usize), ..config };
        let content = roster.content();
        let views = content.nodes.iter().map(|(name, record)| NodeView {
            id: NodeId(record.node),
            name: name.clone(),
            client: address(&record.client),
            peer: address(&record.peer),
            alive: record.node == identity.node,
        });
        let placement = founding.unwrap_or_else(|| Placement::with_equal_ranges(identity.partitions));
        let cluster = ClusterView::new(identity.node(), views.collect(), Arc::new(placement.clone()));
        let context = Context::new(Arc::new(config), Arc::new(cluster), random::number());
        context.users.set_stage(Stage::Unknown);
        if planted::has(planted::Mutant::KeysBeforeCatalogue) {
            context.users.set_stage(Stage::Serving);
        }
        Shared {
            losses,
            folder_history: FolderHistory::new(context.config.workers()),
            shard_layout: identity.shard_layout(),
            context,
            version: ActiveVersion::from_identity(&identity),
            identity,
            roster: Arc::new(roster),
            latest_placement: RwLock::new(Arc::new(placement.clone())),
            first_placement: Arc::new(placement),
            startup_epoch: AtomicU64::new(u64::MAX),
            checkpoint,
            recovery,
            pending_rebuild,
            damage_at_start: OnceLock::new(),
            _folder: lock,
            clock: Clock::start(),
            stop_now: AtomicBool::new(false),
            stop: Notify::new(),
            failure: Mutex::default(),
            failed: Notify::new(),
        }
    }

    /// Makes durable what must be before the node acts on `catalogue`. It blocks, so no worker may call it.
    pub fn store_checkpoint(
        &self,
        catalogue: &Catalogue,
        read_at: (u64, u64),
    ) -> Result<(), consort_datadir::Error> {
        if catalogue.removed.contains_key(&self.identity.node()) {
            return Ok(());
        }
        self.version.follow(catalogue.version);
        if let Err(reason) = self.version.save(&self.context.config.data) {
            tracing::warn!(reason = reason.to_string(), "the cluster version could not be saved; retrying");
        }
        self.checkpoint.record(catalogue.epoch, read_at);
        self.checkpoint.flush()
    }

    /// Applies a new catalogue read by one of this node's shards. Returns the resulting placement, or `None`
    /// if the node must stop.
    pub fn apply_catalogue(&self, catalogue: &Arc<Catalogue>, read_at: (u64, u64)) -> Option<Arc<Placement>> {
        let id = self.identity.node();
        if catalogue.removed.contains_key(&id) {
            let reason = "this node was removed from the cluster; its data folder may be deleted".into();
            self.fail_with(Fatal { reason, is_removed: true });
            return None;
        }
        self.version.follow(catalogue.version);
        self.roster.follow(catalogue);
        self.checkpoint.record(catalogue.epoch, read_at);
        let view = |(id, member): (&NodeId, &Member)| NodeView {
            id: *id,
            name: member.name.clone(),
            client: address(&member.client),
            peer: address(&member.peer),
            alive: false,
        };
        self.record_changes(catalogue);
        self.context.follow_configuration(catalogue);
        self.context.cluster.keyspace_names().follow(catalogue);
        self.context.diagnostics.traffic().follow(catalogue.keyspaces.keys());
        self.context.jobs.saves().on_backup(catalogue.last_backup.time_ms, &self.context.stats);
        self.context.scripts.functions().follow(&catalogue.libraries);
        self.context
            .clients
            .notification_filter()
            .set_filter(NotificationFilter::parse(&catalogue.notification_filter).unwrap_or_default());
        let placement = Arc::new(catalogue.placement());
        *self.latest_placement.write() = placement.clone();
        let views = catalogue.members.iter().map(view).collect();
        self.context.cluster.set_catalogue(catalogue.clone(), placement.clone(), views);
        Some(placement)
    }

    /// Skips the changes from before this node's start, which it reads again from the log.
    fn record_changes(&self, catalogue: &Catalogue) {
        let (state, startup_epoch) =
            (self.context.cluster.state(), self.startup_epoch.load(Ordering::Acquire));
        if let Some(before) = state.catalogue.as_ref().filter(|before| before.epoch >= startup_epoch) {
            for event in crate::cluster_view::events::between(before, catalogue) {
                self.context.diagnostics.audit().record(&state, event);
            }
        }
    }

    /// Returns the checkpoint's epoch if the local catalogue, at `applied_epoch`, has reached it and too few
    /// catalogue voters are up to confirm that it is current.
    pub fn checkpoint_fallback_epoch(&self, applied_epoch: u64) -> Option<u64> {
        let state = self.context.cluster.state();
        let voters = &state.catalogue.as_ref()?.voters;
        let present = voters.iter().filter(|voter| state.is_reachable(**voter)).count();
        self.checkpoint.epoch().filter(|epoch| applied_epoch >= *epoch && 2 * present <= voters.len())
    }

    /// Whether this node and `peer` both have a region, and not the same one.
    pub fn is_in_other_region(&self, peer: NodeId) -> bool {
        let (own, state) = (&self.context.config.region, self.context.cluster.state());
        let theirs = state.catalogue.as_ref().and_then(|catalogue| catalogue.regions.get(&peer));
        !own.is_empty() && theirs.is_some_and(|theirs| theirs != own)
    }

    /// Whether this node reaches all members of its region, and none of the others.
    pub fn is_region_isolated(&self) -> bool {
        let state = self.context.cluster.state();
        let mut peers = state.nodes.iter().filter(|node| node.id != state.myself);
        peers.clone().any(|node| !state.is_reachable(node.id))
            && peers.all(|node| state.is_reachable(node.id) != self.is_in_other_region(node.id))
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

    pub fn workers(&self) -> usize {
        self.identity.workers as usize
    }

    /// The worker that owns a partition.
    pub fn owner(&self, partition: PartitionId) -> usize {
        if self.workers() == 1 { 0 } else { self.owner_in(&self.latest_placement.read(), partition) }
    }

    pub fn owner_in(&self, placement: &Placement, partition: PartitionId) -> usize {
        self.shard_layout.shard_of(partition, self.workers() as u8, placement).into()
    }

    pub fn latest_placement(&self) -> Arc<Placement> {
        self.latest_placement.read().clone()
    }

    /// Requests shutdown. With `now`, leadership is not transferred first.
    pub fn request_stop(&self, now: bool) {
        self.stop_now.fetch_or(now, Ordering::AcqRel);
        self.stop.notify_one();
    }

    pub fn stops_now(&self) -> bool {
        self.stop_now.load(Ordering::Acquire)
    }

    pub async fn stop_requested(&self) {
        self.stop.notified().await;
    }

    /// Stops the node because `peer` has rejected it for good.
    pub fn fail_rejected(&self, peer: &str, denial: &Denial) {
        if let Err(reason) = self.recovery.record_refusal(denial) {
            tracing::warn!(reason = reason.to_string(), "cannot record that this node is fenced out");
        }
        let reason = format!("{peer} rejected this node: {denial}");
        self.fail_with(Fatal { reason, is_removed: denial.kind == DenialKind::Removed });
    }

    /// Records a fatal error, which stops the node.
    pub fn fail(&self, reason: String) {
        self.fail_with(Fatal { reason, is_removed: false });
    }

    fn fail_with(&self, fatal: Fatal) {
        tracing::error!(reason = fatal.reason, "fatal error, stopping this node");
        self.failure.lock().get_or_insert(fatal);
        self.failed.notify_one();
    }

    pub async fn failure(&self) -> Fatal {
        loop {
            if let Some(fatal) = self.failure.lock().clone() {
                return fatal;
            }
            self.failed.notified().await;
        }
    }

    pub fn failed(&self) -> Option<String> {
        self.failure.lock().as_ref().map(|fatal| fatal.reason.clone())
    }
}

/// Parses an address announced by a member. An invalid one gets port 0 and is never connected to.
fn address(text: &str) -> Address {
    Address::parse(text).unwrap_or_else(|| Address { host: text.trim_end_matches(":0").into(), port: 0 })
}

/// Runs an essential task. A panic fails the node, whereas the runtime would only end the task.
pub async fn or_fail(node: Arc<Shared>, task: impl Future<Output = ()>) {
    struct Guard(Arc<Shared>);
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
