//! Events that a shard reports to logs, metrics and test oracles.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use bytes::Bytes;
use consort_data::Mutation;
use consort_data::crdt::VersionVector;
use consort_data::events::{KeyspaceEvent, NotificationFilter};
use consort_raft::group::Acknowledgement;
use consort_types::{NodeId, PartitionId, Role, Time};

use crate::catalogue::{Catalogue, Change};
use crate::model::cross_group::Orphan;
use crate::model::request::RequestId;

/// Selects the key events that a shard emits. The worker may change it at any time, because nothing else in
/// the shard depends on it.
#[derive(Debug, Default)]
pub struct SharedNotificationFilter {
    filter: AtomicU32,
    changes: AtomicBool,
}

impl SharedNotificationFilter {
    /// Returns the notifications to emit as [`Event::KeyspaceEvents`].
    #[inline]
    pub fn filter(&self) -> NotificationFilter {
        NotificationFilter::from_bits(self.filter.load(Ordering::Relaxed))
    }

    pub fn set_filter(&self, filter: NotificationFilter) {
        self.filter.store(filter.bits(), Ordering::Relaxed);
    }

    /// Returns true if every applied mutation is emitted as [`Event::Changed`].
    #[inline]
    pub fn reports_changes(&self) -> bool {
        self.changes.load(Ordering::Relaxed)
    }

    pub fn set_reports_changes(&self, changes: bool) {
        self.changes.store(changes, Ordering::Relaxed);
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// The worker must finish this transaction, since its groups may be on other shards.
    Orphan(Box<Orphan>),
    Role {
        partition: PartitionId,
        term: u64,
        role: Role,
        leader: Option<NodeId>,
    },
    /// A request became an entry (for oracles). It is named by the process and connection of its client.
    Proposed {
        partition: PartitionId,
        index: u64,
        term: u64,
        incarnation: u64,
        connection: u64,
    },
    /// An entry was applied (for oracles; the worker may drop it). `hash` covers the term and payload.
    Applied {
        partition: PartitionId,
        index: u64,
        term: u64,
        hash: u64,
    },
    /// The leader holds a lease until this time on its own clock.
    Lease {
        partition: PartitionId,
        term: u64,
        until: Time,
    },
    /// A follower whose log ends at `last_index` holds a lease until this time on its own clock.
    FollowerLease {
        partition: PartitionId,
        term: u64,
        last_index: u64,
        until: Time,
    },
    /// An alarm: two replicas have different states at the same index.
    DigestMismatch {
        partition: PartitionId,
        index: u64,
        ours: u128,
        theirs: u128,
        peer: NodeId,
    },
    /// A partition's membership changed. It takes effect when appended and is final once `committed`.
    Membership {
        partition: PartitionId,
        index: u64,
        voters: Vec<NodeId>,
        outgoing: Vec<NodeId>,
        learners: Vec<NodeId>,
        committed: bool,
    },
    /// A snapshot transfer to a peer started, resumed or finished.
    SnapshotSent {
        partition: PartitionId,
        to: NodeId,
        index: u64,
        resumed: bool,
        finished: bool,
    },
    SnapshotInstalled {
        partition: PartitionId,
        index: u64,
    },
    /// A local snapshot became durable and the log before it was dropped.
    SnapshotTaken {
        partition: PartitionId,
        index: u64,
    },
    /// The local catalogue changed, as of this log entry (index, term).
    Catalogue(Arc<Catalogue>, (u64, u64)),
    /// The node must durably record the position and the cluster version of this catalogue. The shard keeps
    /// to the previous one until [`Input::Checkpointed`](super::Input).
    CheckpointNeeded(Arc<Catalogue>, (u64, u64)),
    ControllerProposed(Box<Change>),
    /// An empty replica of the partition was created here.
    Opened {
        partition: PartitionId,
    },
    /// A split entry was applied.
    Split {
        partition: PartitionId,
        child: PartitionId,
        index: u64,
    },
    /// A child's replica was created here from its part of the parent's state.
    ChildCreated {
        partition: PartitionId,
    },
    /// A deposed primary had entries that its successor lacks; they are saved as lost writes.
    Lost {
        partition: PartitionId,
        entries: u64,
    },
    /// A replica was reset and its lost writes were saved, except for this many that were no longer in its
    /// log.
    LostUnlisted {
        partition: PartitionId,
        entries: u64,
    },
    /// The leader proposed at `index` to evict these keys, having applied up to `applied` (for oracles).
    EvictionProposed {
        partition: PartitionId,
        index: u64,
        applied: u64,
        keys: Vec<Bytes>,
    },
    /// The leader applied its eviction of this many keys.
    Evicted {
        partition: PartitionId,
        keys: u64,
    },
    Hedged {
        partition: PartitionId,
    },
    /// One connection's stuck reads were rerouted to another replica.
    Rerouted {
        partition: PartitionId,
    },
    /// The write at this entry was acknowledged to its client, at the requested level (for oracles).
    Acknowledged {
        partition: PartitionId,
        index: u64,
        term: u64,
        ack_level: Option<Acknowledgement>,
    },
    /// A local request has a later deadline, because what it waits for makes progress (for oracles).
    DeadlinePostponed(RequestId, Time),
    /// A `leaderless` replica started a quorum round (for oracles).
    QuorumRoundStarted {
        partition: PartitionId,
        round: u64,
    },
    /// A request of this round may proceed: `needed` replicas were consulted, including this one, which has
    /// applied `vector` (for oracles).
    Covered {
        partition: PartitionId,
        round: u64,
        needed: usize,
        vector: Box<VersionVector>,
        /// The keys of a read that may miss the mutations of other keys.
        keys: Option<Vec<consort_data::Position>>,
    },
    Causal {
        partition: PartitionId,
        event: consort_causal::Event,
    },
    Dropped {
        partition: PartitionId,
    },
    /// Keyspace events of writes that can no longer be rolled back. Emitted once, in order, by the replica
    /// that prepared the writes.
    KeyspaceEvents(Vec<KeyspaceEvent>),
    /// A mutation was applied to a local replica, with its
    /// [author](crate::model::request::RequestOptions::author) if that alone caused it.
    Changed(Mutation, Option<u64>),
    UnseenWrite(Box<UnseenWrite>),
}

/// A write of this node's client that is about to be answered without having caused [`Event::Changed`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UnseenWrite {
    /// The keys that it names.
    pub keys: Vec<Bytes>,
    pub unlisted: Unlisted,
    pub author: Option<u64>,
}

/// The keys that a write may have changed without naming them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Unlisted {
    #[default]
    None,
    /// Those outside the `raft` partitions that this node holds.
    Unobserved,
    Any,
}
