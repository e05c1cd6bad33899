//! Events that a shard reports to logs, metrics and test oracles.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use consort_core::{NodeId, PartitionId, Role, Time};
use consort_data::Mutation;
use consort_data::crdt::VersionVector;
use consort_data::events::{Happened, Wanted};
use consort_raft::group::Acknowledgement;

use crate::catalogue::{Catalogue, Change};

/// What is to be told of keys. Shared with the driver, which may change it at any time: nothing that a shard does depends on it.
#[derive(Debug, Default)]
pub struct Telling {
    wanted: AtomicU32,
    changes: AtomicBool,
}

impl Telling {
    /// What is told with [`Event::Happened`].
    pub fn wanted(&self) -> Wanted {
        Wanted::of_bits(self.wanted.load(Ordering::Relaxed))
    }

    /// Tells this from now on.
    pub fn set_wanted(&self, wanted: Wanted) {
        self.wanted.store(wanted.bits(), Ordering::Relaxed);
    }

    /// Is everything told that is applied here ([`Event::Changed`])?
    pub fn has_changes(&self) -> bool {
        self.changes.load(Ordering::Relaxed)
    }

    /// Tells that from now on, or no more.
    pub fn set_changes(&self, changes: bool) {
        self.changes.store(changes, Ordering::Relaxed);
    }
}

/// Things worth telling.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// A replica became leader, follower, candidate...
    Role { partition: PartitionId, term: u64, role: Role, leader: Option<NodeId> },
    /// An entry was applied here (for oracles; the driver may drop it). `hash` is that of term and payload.
    Applied { partition: PartitionId, index: u64, term: u64, hash: u64 },
    /// The leader holds a lease until then, on its own clock.
    Lease { partition: PartitionId, term: u64, until: Time },
    /// Two replicas hold different states at the same index: an alarm.
    DigestMismatch { partition: PartitionId, index: u64, ours: u128, theirs: u128, peer: NodeId },
    /// The members of a partition changed (effective when appended, `committed` when it is final).
    Membership {
        partition: PartitionId,
        index: u64,
        voters: Vec<NodeId>,
        outgoing: Vec<NodeId>,
        learners: Vec<NodeId>,
        committed: bool,
    },
    /// A snapshot transfer to a peer began, ended or went on after a break.
    SnapshotSent { partition: PartitionId, to: NodeId, index: u64, resumed: bool, finished: bool },
    /// A snapshot from a peer took the place of this replica's state.
    SnapshotInstalled { partition: PartitionId, index: u64 },
    /// A snapshot of our own became durable and the log before it was dropped.
    SnapshotTaken { partition: PartitionId, index: u64 },
    /// The catalogue is another one now, as far as known here: after that entry of its log (index and term).
    Catalogue(Arc<Catalogue>, (u64, u64)),
    /// This node leads the catalogue and asks for this change of it.
    Steered(Box<Change>),
    /// A replica of the partition is here from now on, empty at first.
    Opened { partition: PartitionId },
    /// An entry was applied that makes two partitions of one.
    Split { partition: PartitionId, child: PartitionId, index: u64 },
    /// A replica of the partition is here from now on, with the part of its parent's state that is its own.
    Born { partition: PartitionId },
    /// A deposed primary had entries that its successor has not: they are kept.
    Lost { partition: PartitionId, entries: u64 },
    /// A replica begins anew, and what it had more than its primary is kept, but for so many entries: its log did not have them any more.
    LostUnlisted { partition: PartitionId, entries: u64 },
    /// A read that had no answer for long was sent to another replica as well.
    Hedged { partition: PartitionId },
    /// Reads of one connection that had no answer for long were taken to another replica.
    TakenElsewhere { partition: PartitionId },
    /// A client is told that the write at this entry is done, as was asked for (for oracles).
    Acknowledged { partition: PartitionId, index: u64, term: u64, demand: Option<Acknowledgement> },
    /// A replica of a `leaderless` keyspace asks the others what they hold (for oracles).
    Asked { partition: PartitionId, round: u64 },
    /// A request of that round goes on: so many replicas were asked, this one among them, and it has applied `vector` (for oracles).
    Covered { partition: PartitionId, round: u64, needed: usize, vector: VersionVector },
    /// Of a replica among those that all take writes.
    Causal { partition: PartitionId, event: crate::causal::Event },
    /// The partition is no longer held here.
    GivenUp { partition: PartitionId },
    /// Something has happened to keys, and stays so. Told once, by whoever prepared it, in the order in which it happened.
    Happened(Vec<Happened>),
    /// This was applied to a partition here.
    Changed(Mutation),
}
