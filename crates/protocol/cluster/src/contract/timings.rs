//! What a shard measures about a sample of its requests.

use std::time::Duration;

use bytes::Bytes;
use consort_types::{NodeId, PartitionId};

use crate::model::congestion::Congestion;
use crate::model::replica_set::Level;

/// How one request spent its time in a shard. A forwarded request is sampled on both nodes independently.
#[derive(Clone, Debug, Default)]
pub struct Trace {
    pub group: PartitionId,
    /// A sample of its keys: the slot and the start of each.
    pub keys: Vec<(u16, Bytes)>,
    /// Scripts and transactions do, even if they name none.
    pub takes_keys: bool,
    /// The number of requests that it stands for.
    pub weight: u64,
    /// More than one for coalesced `SET`s.
    pub commands: u64,
    /// Scripts and transactions count as writes.
    pub is_write: bool,
    /// The node that has forwarded it, and the id of its client there or here.
    pub peer: Option<NodeId>,
    pub client: Option<u64>,
    /// The copies that its connection asks for, in place of the keyspace's.
    pub level: Option<Level>,
    /// For admission, and for its turn at the worker.
    pub waiting: Duration,
    pub executing: Duration,
    pub locks: Duration,
}

/// What a shard has measured since its timings were last taken.
#[derive(Debug, Default)]
pub struct Timings {
    pub traces: Vec<Trace>,
    /// The sum of the squared durations of the batches, in s². Divided by the elapsed time, it is the mean
    /// duration of the batch that an input meets.
    pub squared_batch_time: f64,
    pub congestion: Congestion,
}
