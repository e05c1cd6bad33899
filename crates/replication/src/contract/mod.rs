//! The contract between the core and whatever drives it: the server's driver or the simulator.
//!
//! ```text
//! Input  : Request | Message | Persisted | Fetched | SnapshotWritten | SnapshotFailed | Disk | Placement | Wake
//! Output : Send | Persist | Fetch | Snapshot | Reply | Event
//! ```
//!
//! The driver calls [`Shard::step`](crate::Shard::step) for each input it has at hand and then
//! [`Shard::finish`](crate::Shard::finish) once; `finish` gives out what the whole batch needs to be sent and persisted,
//! so that one frame per peer and one fsync serve many requests and many partitions. It calls again at
//! [`Shard::wake_at`](crate::Shard::wake_at) if nothing came before.
//!
//! Rules. (1) Writes of a [`Batch`] become durable in order; [`Input::Persisted`] names the last batch that is. The
//! core claims durability of its own copy only after that, so the driver may send, write and sync in any order and
//! merge batches. (2) Messages may be lost, delayed, duplicated and reordered. (3) Every [`Request`] gets exactly one
//! [`Output::Reply`] as long as the process lives: done, refused (it did not happen and never will) or unknown (it may
//! have happened or may still happen). (4) How soon a batch is to be durable is its [`Batch::urgency`]; with
//! [`Batch::tells_written`] the core also wants to know when it would survive the death of the process ([`Input::Written`]).

pub mod event;
pub(crate) mod outbox;
pub mod recovered;
pub mod wire;

use std::sync::Arc;

use consort_core::{Batch, Entry, NodeId, PartitionId, SnapshotWrite};
pub use event::{Event, Telling};

use crate::contract::wire::Message;
use crate::model::consistency::Seen;
use crate::model::placement::Placement;
use crate::model::request::{Reply, Request, RequestId};

/// What comes into a shard.
#[derive(Debug)]
pub enum Input {
    /// A client (through this node's own connections) asks for something.
    Request(Request),
    /// A peer's shard says something. `incarnation` is drawn anew at each start of the sender.
    Message { from: NodeId, incarnation: u64, message: Message },
    /// All batches up to and including `number` are durable.
    Persisted { number: u64 },
    /// All batches up to and including `number` are written: they survive the death of the process. That they are durable says the
    /// same and more.
    Written { number: u64 },
    /// The answer to [`Output::Fetch`]: consecutive entries from the one asked for, as many as fitted (at least one,
    /// unless they are gone from the log).
    Fetched { partition: PartitionId, from: u64, entries: Vec<Entry> },
    /// A piece of a snapshot file is written ([`SnapshotWrite::Chunk`]) or the whole file is durable
    /// ([`SnapshotWrite::Finish`]).
    SnapshotWritten { partition: PartitionId, snapshot: u64, sequence: u64 },
    /// The file could not be finished for lack of space and is gone.
    SnapshotFailed { partition: PartitionId, snapshot: u64 },
    /// The disk has run full (writes are refused, reads go on) or has space again.
    Disk { full: bool },
    /// The connection to a peer broke: a hint for failure detection, nothing more.
    PeerLost { node: NodeId },
    /// A new placement.
    Placement(Arc<Placement>),
    /// For the shard that holds the catalogue: another one of this node goes by that of this epoch.
    LaneGoesBy { lane: u8, epoch: u64 },
    /// [`Shard::wake_at`](crate::Shard::wake_at) has come.
    Wake,
}

/// A batch has hundreds of each on their way, and all take as much memory as the largest: what is large and rare stands behind a pointer.
const _: () = assert!(size_of::<Input>() <= 128 && size_of::<Output>() <= 128);

/// What a shard wants done.
#[derive(Debug)]
pub enum Output {
    /// Send this to a peer. May be lost.
    Send { to: NodeId, message: Message },
    /// Make this durable.
    Persist(Batch),
    /// Read entries back from the log, from `from` on, up to and including `to`, at most about `max_bytes`.
    Fetch { partition: PartitionId, from: u64, to: u64, max_bytes: usize },
    /// Write a piece of a snapshot file.
    Snapshot(SnapshotWrite),
    /// Answer a request. `seen`: what its session has seen of which group by that, if the request was one [`Call::At`].
    Reply { id: RequestId, reply: Reply, seen: Option<(PartitionId, Seen)> },
    /// Something happened that logs, metrics, oracles or an operator want to know.
    Event(Event),
}

impl From<consort_core::SnapshotProgress> for Input {
    fn from(
        consort_core::SnapshotProgress { partition, snapshot, sequence }: consort_core::SnapshotProgress,
    ) -> Input {
        Input::SnapshotWritten { partition, snapshot, sequence }
    }
}
