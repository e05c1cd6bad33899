//! The configuration of a shard and its replicas.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use bytes::Bytes;
use consort_raft as raft;
use consort_types::{NodeId, PartitionId, Time};

use super::event::SharedNotificationFilter;
use crate::catalogue::Catalogue;
use crate::model::placement::Placement;
use crate::model::shard_layout::ShardLayout;

/// How often requests waiting for other nodes are checked against their deadlines.
pub const SWEEP_INTERVAL: Duration = Duration::from_millis(100);

const MAX_REMOVAL_BYTES: usize = 512 << 20;

pub fn sweep_at(deadline: Time, now: Time) -> Time {
    deadline.clamp(now + SWEEP_INTERVAL / 10, now + SWEEP_INTERVAL)
}

#[derive(Clone, Debug)]
pub struct Options {
    pub node: NodeId,
    pub shard_index: u8,
    /// The node's number of shards.
    pub shard_count: u8,
    pub shard_layout: ShardLayout,
    /// A random number drawn at each process start and shared by all shards.
    pub incarnation: u64,
    pub seed: u64,
    pub raft: raft::Options,
    /// A partition is snapshotted when its log exceeds both this size and the size of its table.
    pub snapshot_log_bytes: u64,
    /// The minimum number of committed entries for which startup uses the much faster batch replay.
    pub replay_from: u64,
    /// The maximum size of a write's log entry. An entry must fit into one frame per peer, and delays
    /// heartbeats while in transit.
    pub max_payload_bytes: usize,
    /// The most of a point-in-time copy of a value that is written to a snapshot at once.
    pub fragment_bytes: usize,
    /// How long an idempotency token is kept after its write.
    pub token_retention_ms: u64,
    /// The size of stored hints beyond which a fallback node accepts no more.
    pub hint_bytes: u64,
    /// How long fallback nodes store hints for an unreachable member.
    pub hint_window: Duration,
    /// The weak reads per second and replica at which read replicas are added; 0 disables them.
    pub read_replica_threshold: u32,
    /// The keys that a replica visits in one step of preparing a split.
    pub split_step_keys: usize,
    /// The most commands in a shared [run](crate::model::run).
    pub shared_run_commands: usize,
    /// The bytes of requests that each group may have in flight however long they take.
    pub min_window_bytes: usize,
    /// Group commit: the longest that a write waits to share a log batch and frames while earlier writes are
    /// in flight. Zero disables it.
    pub group_commit_delay: Duration,
    /// Commit delay: the longest that a write waits for clients expected to write again. Zero disables it.
    pub commit_delay: Duration,
    /// The minimum interval at which asynchronous primaries ship new writes, unless a client is waiting for
    /// that.
    pub ship_interval: Duration,
    pub notification_filter: Arc<SharedNotificationFilter>,
    /// Copies bytes that a client of another node keeps here, so that they do not count as data.
    pub copy_for_client: fn(&[u8]) -> Bytes,
    /// [`View::trim_step`](consort_data::View::trim_step), which may change at any time.
    pub trim_step: Arc<AtomicUsize>,
    /// Whether the node asked to be rebuilt and may still be admitted, which would discard its data. Its
    /// merged replicas then serve no requests until [`Input::RebuildWithdrawn`](super::Input).
    pub rebuild_pending: bool,
    /// The epoch of the catalogue checkpoint at the start, or 0. The node may have acted on that catalogue.
    pub checkpoint_epoch: u64,
    /// Whether checkpoints take time, so that the shard must ask for them and wait.
    pub awaits_checkpoints: bool,
    /// Whether to report every applied entry, for the simulator's oracles.
    pub announce_applied: bool,
    pub planted: Option<consort_causal::Bug>,
    /// The cluster's initial catalogue, if this node is a founder.
    pub founding: Option<Arc<Catalogue>>,
}

impl Options {
    pub const COMMIT_DELAY: Duration = Duration::from_millis(8);
    pub const SHIP_INTERVAL: Duration = Duration::from_millis(5);

    /// The size limit of an entry with `removal_bytes` of removals. These may exceed the usual limit, or data
    /// could become impossible to remove, but only in proportion to the table and within one frame.
    pub fn entry_limit(&self, removal_bytes: usize, table_bytes: u64) -> usize {
        let allowance = removal_bytes.min((table_bytes as usize).saturating_mul(4));
        self.max_payload_bytes.saturating_add(allowance).min(self.max_payload_bytes.max(MAX_REMOVAL_BYTES))
    }

    /// Whether the node's replica of the group belongs on this shard.
    pub fn owns(&self, group: PartitionId, placement: &Placement) -> bool {
        self.shard_layout.shard_of(group, self.shard_count, placement) == self.shard_index
    }

    pub fn new(node: NodeId, incarnation: u64, seed: u64) -> Options {
        Options {
            node,
            shard_index: 0,
            shard_count: 1,
            shard_layout: ShardLayout::default(),
            incarnation,
            seed,
            raft: raft::Options::default(),
            snapshot_log_bytes: 64 << 20,
            replay_from: 1024,
            max_payload_bytes: 64 << 20,
            fragment_bytes: 2 << 20,
            token_retention_ms: 600_000,
            hint_bytes: 64 << 20,
            hint_window: Duration::from_secs(3 * 3600),
            read_replica_threshold: 0,
            min_window_bytes: 32 << 10,
            split_step_keys: 2048,
            shared_run_commands: crate::model::run::MAX_COMMANDS,
            group_commit_delay: Duration::from_millis(2),
            commit_delay: Options::COMMIT_DELAY,
            ship_interval: Options::SHIP_INTERVAL,
            notification_filter: Arc::default(),
            copy_for_client: Bytes::copy_from_slice,
            trim_step: Arc::default(),
            rebuild_pending: false,
            checkpoint_epoch: 0,
            awaits_checkpoints: false,
            announce_applied: false,
            planted: None,
            founding: None,
        }
    }
}
