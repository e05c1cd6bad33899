//! Messages between merged replicas.

use bytes::Bytes;
use consort_data::Position;
use consort_data::crdt::{HybridTime, VersionVector};
use consort_types::NodeId;

use super::DigestRange;
use super::state::Cursor;

#[derive(Clone, Debug, PartialEq)]
pub enum Message {
    /// In causal order.
    Mutations(Vec<Bytes>),
    /// The same, and the receiver passes them on to these members of its region.
    Relay {
        mutations: Vec<Bytes>,
        to: Vec<NodeId>,
    },
    Progress(ReplicaProgress),
    RepairRequest(RepairRequest),
    /// Part of the response to the repair request `id`.
    Piece {
        id: u64,
        body: PieceBody,
    },
    Range(DigestRange),
    RangeDigest {
        round: u64,
        digest: u128,
    },
    /// The receiver's digest in that round disagrees with the majority.
    Rebuild {
        round: u64,
    },
    /// Requests the receiver's vector for a quorum round. The sender has applied `vector`.
    QuorumQuery {
        round: Round,
        vector: VersionVector,
    },
    /// The sender's durable vector when it received that round's query.
    QuorumReply {
        round: Round,
        vector: VersionVector,
    },
    /// Hints for a fallback node: all members hold `base`, and these mutations follow it in causal order.
    Hint {
        base: VersionVector,
        mutations: Vec<Bytes>,
    },
    /// From a fallback node: `vector` is durable there or on all members.
    HintAck {
        vector: VersionVector,
        accepts_more: bool,
    },
    EscrowRequest {
        key: Bytes,
        amount: i128,
    },
    Poll {
        round: Round,
    },
    PollReply {
        round: Round,
        reply: PollReply,
    },
    /// The sender has applied `after`, and can store no more.
    ChangedKeysQuery {
        after: VersionVector,
    },
    ChangedKeys(ChangedKeys),
    /// See [`Causal::restore`](super::Causal::restore).
    Abridged(Box<super::Abridged>),
}

impl Message {
    /// Whether it should overtake the data that is queued for a peer. Behind that data, acknowledgements
    /// would shrink the windows of the opposite direction, until its writes starve.
    pub fn is_control(&self) -> bool {
        match self {
            Message::Abridged(abridged) => abridged.message.is_control(),
            Message::QuorumQuery { .. } | Message::QuorumReply { .. } => true,
            _ => matches!(self, Message::Progress(_) | Message::HintAck { .. }),
        }
    }
}

/// The keys of the mutations that `up_to` covers and `after` does not.
#[derive(Clone, Debug, PartialEq)]
pub struct ChangedKeys {
    pub after: VersionVector,
    pub up_to: VersionVector,
    /// Sorted; `None` if they are unknown or too many.
    pub keys: Option<Vec<Position>>,
}

#[derive(Clone, Debug, PartialEq)]
pub struct PollReply {
    /// The sender's replica id, and the newest that it knows.
    pub origin: u64,
    pub last_origin: u64,
    /// The durable mutations.
    pub vector: VersionVector,
    /// For each silent peer, an upper bound on the mutations that it can have from the sender.
    pub exposed: Vec<(NodeId, VersionVector)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Round {
    /// Differs on every start of the replica.
    pub incarnation: u64,
    pub number: u64,
}

#[derive(Clone, Debug, PartialEq)]
pub struct ReplicaProgress {
    /// The durable mutations.
    pub vector: VersionVector,
    /// A peer that lacks part of this needs a full state.
    pub base: VersionVector,
    /// A peer that lacks part of this needs a delta or a full state.
    pub compacted: VersionVector,
    /// The table's digest, if all applied mutations are durable.
    pub digest: Option<u128>,
    /// The replica set version that the sender has applied.
    pub applied_version: u64,
    /// Requests a report in return, which a quiesced receiver would not otherwise send.
    pub wants_report: bool,
}

#[derive(Clone, Debug, PartialEq)]
pub struct RepairRequest {
    /// Increases with each repair by the sender; all pieces of one repair share it.
    pub id: u64,
    /// The mutations that the sender already has.
    pub vector: VersionVector,
    pub kind: RepairKind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RepairKind {
    /// The next piece of the delta `delta_id`, of which `received` pieces have arrived.
    Delta { delta_id: u64, received: u32 },
    /// The slice of the full state that starts at `from`. `received` bytes of the read `read_id` have
    /// arrived.
    State { from: Cursor, read_id: u64, received: u64 },
}

#[derive(Clone, Debug, PartialEq)]
pub enum PieceBody {
    /// Piece `number` (from 0) of `total` pieces of a delta. Together they cover `vector`.
    Delta { delta_id: u64, number: u32, total: u32, vector: VersionVector, bytes: Bytes },
    /// Part of a slice of `total` bytes, which covers `vector` and has no timestamp later than `latest`.
    /// `next` is the start of the following slice.
    Slice {
        from: Cursor,
        next: Option<Cursor>,
        vector: VersionVector,
        latest: HybridTime,
        read_id: u64,
        offset: u64,
        total: u64,
        bytes: Bytes,
    },
    /// The requested mutations are no longer retained, so a full state is needed.
    NotRetained,
}
