//! Repair: a lagging replica (the receiver) pulls its missed mutations from one peer (the donor), piece by
//! piece.
//!
//! - A *delta* is the donor's retained log in compacted form. It is applied atomically, because its entries
//!   may depend on each other in any order.
//! - A *full state* consists of slices, each read at a different time, followed by a delta of everything
//!   since the first slice. A slice holds whole values of any size and is sent in as many pieces as needed.
//!   Writes that the donor lacks are reapplied from the receiver's own retained log; if that no
//!   longer has them all, the two states are merged. The new state is made durable before it is used; until
//!   then the replica serves from its old state, unless it has dropped that for lack of memory.
//!
//! A donor sends only durable mutations, because it could otherwise crash and reuse their dots. It keeps a
//! list of pieces for each receiver, and compacts little during a repair, so that the delta after a full
//! state consists mostly of single mutations.
//!
//! `donor` sends, `receiver` requests and collects, and `install` applies what has arrived.

mod donor;
mod install;
mod receiver;

use std::collections::{BTreeMap, VecDeque};

use bytes::{Bytes, BytesMut};
use consort_data::crdt::{DeltaChunk, DeltaEntry, HybridTime, MergedTable, SliceLoader, VersionVector};
use consort_types::{NodeId, Now, Time};

use self::donor::OutgoingRepair;
pub(super) use self::install::DeltaEnd;
use super::Causal;
use super::state::{Cursor, Slices};

#[derive(Debug)]
pub(super) struct Repairs {
    outgoing: BTreeMap<NodeId, OutgoingRepair>,
    incoming: Option<IncomingRepair>,
    /// The earliest time to retry after a failed repair.
    retry_at: Time,
    /// Whether the peers' deltas are unusable, so that a full state is needed.
    needs_full_state: bool,
    /// False from [`Causal::drop_table`] until a full state is installed.
    has_table: bool,
    disk_full: bool,
    /// See [`Causal::save_memory`].
    max_slice_bytes: Option<usize>,
    /// The number of repairs applied here.
    completed: u64,
}

impl Repairs {
    pub fn new() -> Repairs {
        Repairs {
            outgoing: BTreeMap::new(),
            incoming: None,
            retry_at: Time::default(),
            needs_full_state: false,
            has_table: true,
            disk_full: false,
            max_slice_bytes: None,
            completed: 0,
        }
    }

    pub fn is_receiving(&self) -> bool {
        self.incoming.is_some()
    }

    pub fn is_sending(&self) -> bool {
        !self.outgoing.is_empty()
    }

    pub fn is_sending_to(&self, node: NodeId) -> bool {
        self.outgoing.contains_key(&node)
    }

    /// For each full state being sent, the vector after which its receiver will request a delta.
    pub fn state_transfer_starts(&self) -> impl Iterator<Item = &VersionVector> {
        self.outgoing.values().filter_map(OutgoingRepair::since)
    }

    pub fn completed(&self) -> u64 {
        self.completed
    }
}

#[derive(Debug)]
struct IncomingRepair {
    from: NodeId,
    id: u64,
    requested_at: Time,
    last_piece_at: Time,
    state: Option<IncomingState>,
    /// Parsed on arrival, because applying them is slow enough already.
    pieces: Vec<DeltaChunk>,
    delta_id: u64,
    vector: VersionVector,
    out_of_order: BTreeMap<u32, Bytes>,
    stage: Stage,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Slices(Cursor),
    Delta,
    /// All pieces had arrived at this time.
    Received(Time),
    /// The delta is being written to the log and has yet to be applied.
    Logged,
    /// The state is being written to disk.
    Written,
}

#[derive(Debug, Default)]
struct IncomingState {
    table: MergedTable,
    slices: Slices,
    /// An upper bound on the timestamps in the slices and the delta.
    latest: HybridTime,
    /// The tag of the partially received slice and its bytes that are not loaded yet, and the id of its read.
    partial_slice: BytesMut,
    read_id: u64,
    /// Its pieces that have overtaken an earlier one, by offset.
    early_pieces: BTreeMap<u64, Bytes>,
    /// The size of its fragments that are loaded.
    loaded_bytes: u64,
    loader: SliceLoader,
    /// Whether the last piece of the delta so far was part of the conflict log.
    ends_with_conflicts: bool,
    /// The slices that have not been [taken](Causal::take_slice) for the file yet.
    chunks: VecDeque<Bytes>,
    /// The context of earlier removals: those in the slices and those that the donor had discarded.
    removal_context: Vec<DeltaEntry>,
    /// The mutations that the slices and the delta cover.
    donor_vector: VersionVector,
    /// The start of the new retained log: `donor_vector`, and in a merged state also the local base.
    base: VersionVector,
    /// Set in a merged state.
    truncated_from: Option<VersionVector>,
    /// Retained local mutations that the donor lacked.
    own: Vec<DeltaEntry>,
    /// The mutations that the combined state covers, and the last local log index included.
    vector: VersionVector,
    index: u64,
}

impl Causal {
    /// For a node with a memory limit. A receiver then requests a slice only once the previous one has been
    /// [taken](Causal::take_slice), so that a state arrives no faster than the caller persists it. A donor
    /// reads slices of at most this size, and frees a repair as soon as it is delivered.
    pub fn save_memory(&mut self, max_slice_bytes: Option<usize>) {
        self.repairs.max_slice_bytes = max_slice_bytes;
    }

    pub(super) fn repair_at(&self) -> Time {
        self.incoming_at().min(self.outgoing_at())
    }

    pub(super) fn repair(&mut self, now: Now) {
        self.advance_outgoing(now);
        self.advance_incoming(now);
    }
}
