//! Requests to a shard and their outcomes.

use bytes::Bytes;
use consort_core::{NodeId, PartitionId, Time, Watch};
use consort_data::{Command, Kind};
use consort_raft::group::Acknowledgement;
use consort_resp::Value;

use crate::client::export::Question;
use crate::model::consistency::{Consistency, Seen};
use crate::model::replica_set::Quorum;

/// The number that a driver gives a request to find whom to answer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId(pub u64);

/// A command for one partition.
#[derive(Clone, Debug)]
pub struct Request {
    /// Unique among the requests of this shard since its start.
    pub id: RequestId,
    /// The connection that it came on: requests of one connection for a partition take effect in the order in which they
    /// are given to the shard.
    pub origin: u64,
    /// The partition, which this shard owns.
    pub partition: PartitionId,
    /// How many partitions there were for whoever chose this one ([`Placement::layout`]).
    pub layout: u32,
    /// How many keyspaces had been given groups of their own by then ([`Placement::keyspaces_numbered`]).
    pub keyspaces: u16,
    /// What to do.
    pub call: Call,
    /// When the client must have an answer: later, a write that was proposed is unknown and anything else is refused.
    pub deadline: Time,
    /// The same connection has other requests for this partition under way, or more of them behind this one: for them to
    /// take effect in order, this one has to go to the leader. A connection
    /// gives out a request that is not `ordered` only when it has nothing else under way in the partition, and nothing
    /// more until that one is answered.
    pub ordered: bool,
}

/// What a request asks for.
#[derive(Clone, Debug)]
pub enum Call {
    /// A read or write command. With a token a write runs once even if it is sent again ([`crate::ordered`]).
    Command { command: &'static Command, arguments: Vec<Bytes>, token: Option<Bytes> },
    /// `MULTI ... EXEC`.
    Transaction { commands: Vec<(&'static Command, Vec<Bytes>)>, watches: Vec<Watch> },
    /// A write to a group of a keyspace of its own that is to be acknowledged by more than the keyspace asks for.
    Demanding { demand: Acknowledgement, call: Box<Call> },
    /// A request to a `leaderless` keyspace of a client that says itself how many replicas are asked.
    Quorum { quorum: Quorum, call: Box<Call> },
    /// A request of a session whose reads are to be so fresh, or as fresh as its keyspace makes them: what it has seen comes with the reply.
    At { consistency: Option<Consistency>, call: Box<Call> },
    /// `WATCH`: the reply is an array of bulk strings, 16 bytes (little endian) a key.
    Fingerprint { keys: Vec<Bytes> },
    /// A request of a session that has seen so much of the group: a replica that has less waits for it, or asks another one.
    After { seen: Seen, call: Box<Call> },
    /// An operator's order to this partition's leader.
    Admin(Admin),
}

impl Call {
    /// The command that it is about, whatever is said beside it; `None`: it is something else.
    pub fn command(&self) -> Option<(&'static Command, &[Bytes])> {
        match self {
            Call::Command { command, arguments, .. } => Some((command, arguments)),
            Call::Demanding { call, .. }
            | Call::Quorum { call, .. }
            | Call::At { call, .. }
            | Call::After { call, .. } => call.command(),
            Call::Transaction { .. } | Call::Fingerprint { .. } | Call::Admin(_) => None,
        }
    }
}

/// What [`Admin::Wait`] is answered by the primary of another term than it asks about.
pub const ANOTHER_TERM: i64 = -1;

/// Orders of an operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Admin {
    /// Hand leadership to this node.
    Transfer { to: NodeId },
    /// `WAIT`: to how many members in sync, beside the primary, is everything durable that stands in the log now? Answered
    /// once it is to so many, or after that time; [`ANOTHER_TERM`] if the primary is of another one: what was written in that one may be lost.
    /// With `durably` (`WAITAOF`) copies on disks are counted, the primary's included, and none before that one.
    /// Where all replicas take writes it is asked [after](Call::After) what the session has seen, its writes among that, and who holds all of it is counted.
    Wait { term: u64, copies: u32, milliseconds: u32, durably: bool },
    /// Who waits to pop, or to read a stream: answered with 1 once one of the keys holds a value of this kind, as it is applied, or with 0 after that
    /// time. There is one such answer for each element; who has waited for longer has it first. Of streams somebody knows something already
    /// (`known`, for each key), and waits for [news](data::news).
    Await { kind: Kind, keys: Vec<Bytes>, known: Vec<Bytes>, waited_ms: u32, milliseconds: u32 },
    /// Of a keyspace whose replicas all take writes: what whoever asks has seen at the most, as an encoded vector.
    Seen,
    /// What has changed since a place in the log, and what keys hold: the reply is an [`Answer`](crate::export::Answer).
    Export(Box<Question>),
    /// To that node, whether it leads or not: what of the group it keeps as lost. The reply is an array, see
    /// [`crate::shard::lost`].
    Lost { node: NodeId },
    /// To that node: these lost writes, by index and term, need not be kept any longer. The reply is their number.
    ForgetLost { node: NodeId, entries: Vec<(u64, u64)> },
    /// To that node, about the catalogue: the epoch that all its shards go by.
    Epoch { node: NodeId },
    /// To that node: which members may live, as far as it can tell? The reply is an array of those it has heard of lately, itself among them.
    Heard { node: NodeId },
    /// To that node: could it go on with the group with what it holds? The reply is 1, or 0 if it has no copy, one that is still empty, or the state that was
    /// sent to it and not all entries that belong to that.
    Whole { node: NodeId },
}

/// The outcome of a request.
#[derive(Clone, Debug, PartialEq)]
pub enum Reply {
    /// It was done, and this is the answer (which may be an error of the command: nothing was changed).
    Done(Value),
    /// It did not happen and never will. The text has its prefix (`CLUSTERDOWN`, `TRYAGAIN`, `DISKFULL`, `TIMEOUT`, ...).
    Refused(String),
    /// It may have happened, or may still happen. The text says why; on the wire it begins with `UNKNOWN`.
    Unknown(String),
}
