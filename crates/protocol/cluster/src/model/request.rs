//! Requests to a shard and their outcomes.

use std::num::NonZeroU64;

use bytes::Bytes;
use consort_data::route::keys_of;
use consort_data::script::is_script_command;
use consort_data::{Command, Kind};
use consort_raft::group::Acknowledgement;
use consort_resp::Value;
use consort_types::{NodeId, PartitionId, Time, Watch};

use crate::model::command_list::ForwardedReads;
use crate::model::consistency::{Consistency, SessionPosition};
use crate::model::cross_group::{TransactionRequest, Verb};
use crate::model::export::ExportRequest;
use crate::model::feed::FeedRequest;
use crate::model::keyspace_move::MoveRequest;
use crate::model::refusal::{Refusal, Uncertainty};
use crate::model::replica_set::Quorum;
use crate::model::tap::TapRequest;
use crate::model::unchanged_reads::UnchangedReads;

/// An id assigned by the worker to match a reply to its request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId(pub u64);

impl RequestId {
    /// Workers assign no id in which all of this many low bits are set.
    pub const RESERVED_BITS: u32 = 24;

    /// An id for a request that a shard makes by itself.
    pub fn of_shard(number: u64) -> RequestId {
        RequestId(!(!number << RequestId::RESERVED_BITS))
    }
}

#[derive(Clone, Debug)]
pub struct Request {
    /// Unique within this shard since it started.
    pub id: RequestId,
    /// The id of the client connection. One connection's requests for a partition take effect in the order in
    /// which the shard receives them.
    pub connection: u64,
    /// A partition that this shard owns.
    pub partition: PartitionId,
    /// The partition count when the request was routed (`Placement::partition_count`). 0 stands for one
    /// partition, and says that the sender does not rely on keys of different slots being together.
    pub partition_count: u32,
    /// The value of `Placement::keyspaces_numbered` when the request was routed.
    pub keyspaces: u16,
    pub call: Call,
    /// `None` stands for the default options. The box keeps [`Input`](crate::Input) small.
    pub options: Option<Box<RequestOptions>>,
    /// After this time, a proposed write is answered as unknown and any other request is refused.
    pub deadline: Time,
    /// Whether the connection has other requests for this partition in flight or queued behind this one. If
    /// so, the request must go to the leader to preserve their order. A connection submits any other
    /// request only when it has nothing else in flight in the partition, and submits nothing more until the
    /// reply.
    pub keeps_order: bool,
}

/// Per-request options that override the keyspace's settings.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RequestOptions {
    /// The acknowledgement level of a write, used if it is stricter than the keyspace's.
    pub ack_level: Option<Acknowledgement>,
    pub quorum: Option<Quorum>,
    /// The consistency level of a read. It is forwarded only together with `wants_position`.
    pub consistency: Option<Consistency>,
    /// A replica has upgraded the read to `strong`.
    pub strict: bool,
    /// Whether the reply carries the new session position.
    pub wants_position: bool,
    /// The session position. A replica that is behind it waits or forwards the request.
    pub position: Option<SessionPosition>,
    /// The writes that the node has acknowledged to any connection. They are sent as part of `position`, but
    /// kept apart here, because they are waived if the node is cut off while the request waits.
    pub node_position: Option<Box<SessionPosition>>,
    /// An opaque id that an ordered group logs with the write, so that every replica can attribute the
    /// change.
    pub author: Option<u64>,
    /// A forwarded write may run only in this term, and its reply is logged with it.
    pub term: Option<NonZeroU64>,
    /// The forwarding node is retrying the request after its target failed. Not sent.
    pub is_retry: bool,
    /// The request is forwarded although the node has a `multi-primary` replica. Not sent.
    pub is_relayed: bool,
    /// The `MSET` stands for consecutive `SET`s, and need not be atomic. On a
    /// transaction it marks a [run](super::run).
    pub is_coalesced: bool,
    /// The sender of this run is a follower, which can answer the run's reads when it applies the entry.
    pub keeps_values: bool,
    /// The request is an attempt of this [`Waiter`].
    pub waiter: Option<NonZeroU64>,
    /// Marks a shared [run](super::run).
    pub connections: Option<Box<Connections>>,
}

/// The connection of each command of a shared run, as its node numbers them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Connections(pub Vec<u64>);

impl RequestOptions {
    /// The position that a replica must have reached.
    #[inline]
    pub fn required_position(&self) -> Option<SessionPosition> {
        self.position.iter().chain(self.node_position.as_deref()).cloned().reduce(SessionPosition::merge)
    }

    pub fn is_in_session(&self) -> bool {
        matches!(self.consistency, Some(Consistency::Session | Consistency::Bounded(_)))
    }

    /// Whether the position in the reply must cover all that any replica had shown when the request arrived.
    /// Otherwise a `raft` group waits only for the writes of the request's own keys. A strong request has no
    /// other use for a position, so it asks for this by carrying one.
    pub fn needs_complete_position(&self) -> bool {
        self.position.is_some() && self.consistency.is_none_or(|level| level == Consistency::Strong)
    }

    pub fn boxed(self) -> Option<Box<RequestOptions>> {
        (self != RequestOptions::default()).then(|| Box::new(self))
    }
}

#[derive(Clone, Debug)]
pub enum Call {
    /// A read or write command. With an idempotency token, a write runs only once even if it is resent.
    Command {
        command: &'static Command,
        arguments: Vec<Bytes>,
        token: Option<Bytes>,
    },
    Transaction {
        commands: Vec<(&'static Command, Vec<Bytes>)>,
        watches: Vec<Watch>,
    },
    /// `WATCH`: the reply is an array with one 16-byte little-endian bulk string per key.
    Fingerprint {
        keys: Vec<Bytes>,
    },
    /// An admin command for this partition's leader.
    Admin(Admin),
}

impl Call {
    /// The size of a client's commands; `None` for other calls.
    #[inline]
    pub fn argument_bytes(&self) -> Option<usize> {
        let size = |arguments: &[Bytes]| arguments.iter().map(Bytes::len).sum::<usize>();
        match self {
            Call::Command { arguments, .. } => Some(size(arguments)),
            Call::Transaction { commands, .. } => {
                Some(commands.iter().map(|(_, arguments)| size(arguments)).sum())
            }
            Call::Admin(Admin::Reads(reads)) => Some(size(&reads.segments)),
            Call::Admin(Admin::UnchangedReads(reads)) => {
                Some(reads.commands.iter().map(|(_, arguments)| size(arguments)).sum())
            }
            // Any other request of a coordinator may hold locks elsewhere.
            Call::Admin(Admin::Transaction(request)) => match &request.verb {
                Verb::RunBatch(run) if request.verb.commits_batch() => Some(run.requests.bytes()),
                _ => None,
            },
            Call::Fingerprint { .. } | Call::Admin(_) => None,
        }
    }

    /// A transaction with an idempotency token, for an ordered group. Its first command
    /// is `IDEMPOTENT <token> <earlier>`, which no client can queue. The reply, which is stored with the
    /// token, is `OK` or an array of the first failed command's index and error text.
    ///
    /// A retry names a token that the group stored `earlier`. Imports' tokens end oldest first, so while
    /// that one is stored, an unknown `token` has never run. Otherwise it gets [`Refusal::TokenEvicted`].
    pub fn batch(token: Bytes, earlier: Option<Bytes>, commands: &[(&'static Command, Vec<Bytes>)]) -> Call {
        let command = Command::lookup(b"idempotent").expect("known command");
        let header = (command, vec![Bytes::from_static(b"IDEMPOTENT"), token, earlier.unwrap_or_default()]);
        let commands = std::iter::once(header).chain(commands.iter().cloned()).collect();
        Call::Transaction { commands, watches: Vec::new() }
    }

    /// The command, if the call is one and has no idempotency token.
    #[inline]
    pub fn as_command(&self) -> Option<(&'static Command, &[Bytes])> {
        if let Call::Command { command, arguments, token: None } = self {
            Some((command, arguments))
        } else {
            None
        }
    }

    pub fn has_script(&self) -> bool {
        self.commands().any(|(command, _)| is_script_command(command))
    }

    pub fn commands(&self) -> impl Iterator<Item = (&'static Command, &[Bytes])> {
        let (single, several) = match self {
            Call::Command { command, arguments, .. } => (Some((*command, &arguments[..])), &[][..]),
            Call::Transaction { commands, .. } => (None, &commands[usize::from(self.token().is_some())..]),
            Call::Fingerprint { .. } | Call::Admin(_) => (None, &[][..]),
        };
        single.into_iter().chain(several.iter().map(|(command, arguments)| (*command, &arguments[..])))
    }

    pub fn watched_keys(&self) -> impl Iterator<Item = &Bytes> {
        let keys = if let Call::Fingerprint { keys } = self { &keys[..] } else { &[] };
        let watches = if let Call::Transaction { watches, .. } = self { &watches[..] } else { &[] };
        keys.iter().chain(watches.iter().map(|watch| &watch.key))
    }

    /// All keys that the call names.
    pub fn keys(&self) -> impl Iterator<Item = &Bytes> {
        let named = self.commands().flat_map(|(command, arguments)| {
            keys_of(command, arguments).unwrap_or_default().into_iter().map(|index| &arguments[index])
        });
        named.chain(self.watched_keys())
    }

    fn batch_header(&self) -> Option<&[Bytes]> {
        let Call::Transaction { commands, .. } = self else { return None };
        commands.first().filter(|(command, _)| command.name == "idempotent").map(|(_, header)| &header[..])
    }

    /// The idempotency token of a command or [batch](Call::batch).
    #[inline]
    pub fn token(&self) -> Option<&Bytes> {
        match self {
            Call::Command { token, .. } => token.as_ref(),
            _ => self.batch_header()?.get(1),
        }
    }

    /// The token that must still be stored for a [batch](Call::batch) to run.
    pub fn earlier_token(&self) -> Option<&Bytes> {
        self.batch_header()?.get(2).filter(|token| !token.is_empty())
    }

    /// Whether the call has a command that [may grow data](Command::may_grow). For a script that is known
    /// only once it has run: see [`Prepared::grows`](consort_data::Prepared::grows).
    pub fn may_grow(&self) -> bool {
        match self {
            Call::Command { command, arguments, .. } => command.may_grow(arguments),
            Call::Transaction { commands, .. } => {
                commands.iter().any(|(command, arguments)| command.may_grow(arguments))
            }
            Call::Fingerprint { .. } | Call::Admin(_) => false,
        }
    }
}

/// The reply to [`Admin::Wait`] from a primary whose term differs from the requested one.
pub const TERM_CHANGED: i64 = -1;

#[derive(Clone, Debug, PartialEq)]
pub enum Admin {
    Transfer {
        to: NodeId,
    },
    /// `WAIT`: counts the in-sync members, excluding the primary, on which the current log is durable, until
    /// there are `copies` or the timeout expires. Replies [`TERM_CHANGED`] if the term has changed, because
    /// writes of the old term may be lost.
    ///
    /// With `durably` (`WAITAOF`), counts copies on disk including the primary's, and none until the
    /// primary's is on disk. In a merged group, counts the replicas that have reached
    /// [`RequestOptions::position`], which includes the session's writes.
    Wait {
        term: u64,
        copies: u32,
        milliseconds: u32,
        durably: bool,
    },
    /// Waits for a worker's blocking pops and stream reads. The reply is an array of the ids of woken
    /// waiters, which is empty at the timeout or the next update. It is null if the leader needs the whole
    /// list again.
    WaitList(Box<WaitListUpdate>),
    Reads(Box<ForwardedReads>),
    UnchangedReads(Box<UnchangedReads>),
    /// In a merged keyspace: returns an encoded version vector that covers everything the caller may have
    /// seen.
    SessionPosition,
    /// Fetches the keys changed since a log position, and current values. The reply is an
    /// [`ExportReply`](crate::model::export::ExportReply).
    Export(Box<ExportRequest>),
    /// Reads a group's changes and keys, or takes part in a cut. The reply is a
    /// [`TapReply`](crate::model::tap::TapReply).
    Tap(Box<TapRequest>),
    /// A step of a keyspace move. The reply is a [`MoveReply`](crate::model::keyspace_move::MoveReply).
    Move(Box<MoveRequest>),
    /// A request of a change feed's relay. The reply is a [`FeedReply`](crate::model::feed::FeedReply).
    Feed(Box<FeedRequest>),
    /// A request of the coordinator of a transaction across groups.
    Transaction(Box<TransactionRequest>),
    /// Returns an array of the group's lost writes stored on this node, whether or not it leads.
    Lost {
        node: NodeId,
    },
    /// Discards these lost writes, given by index and term, on this node. The reply is their number.
    ForgetLost {
        node: NodeId,
        entries: Vec<(u64, u64)>,
    },
    /// Returns the catalogue epoch that all shards of this node have applied.
    Epoch {
        node: NodeId,
    },
    /// Returns an array of the members from which this node has recently received messages, including itself.
    LiveNodes {
        node: NodeId,
    },
    /// Replies 1 if this node's replica could take over the group. Replies 0 if it has no replica, an empty
    /// one, or a received snapshot without all the entries that belong to it.
    IsComplete {
        node: NodeId,
    },
}

/// Changes the leader's copy of the blocked clients that one worker has for its group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WaitListUpdate {
    /// Unique in the cluster.
    pub list: u64,
    /// One more than in the list's previous update.
    pub sequence: u64,
    /// The list starts afresh.
    pub is_first: bool,
    /// A waiter that the leader already has keeps its place.
    pub added: Vec<Waiter>,
    pub removed: Vec<u64>,
    pub timeout_ms: u32,
}

/// A blocked client, which is woken once one of the keys holds a value of this kind. Each element wakes one
/// waiter, the longest-waiting first. For streams, `known` gives the client's position in each key, and it
/// waits for newer entries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Waiter {
    /// Unique in the cluster.
    pub id: u64,
    pub kind: Kind,
    pub keys: Vec<Bytes>,
    pub known: Vec<Bytes>,
    pub waited_ms: u32,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Reply {
    /// The request was executed. The value may be a command error, in which case nothing changed.
    Done(Value),
    /// The request did not happen and never will.
    Refused(Refusal),
    /// The request may have happened or may still happen.
    Unknown(Uncertainty),
}

const _: () = assert!(size_of::<Reply>() == size_of::<Value>());

impl Reply {
    /// The reply for a client. An error that starts with `UNKNOWN` may have taken effect; any other has not.
    #[inline]
    pub fn into_value(self) -> Value {
        match self {
            Reply::Done(value) => value,
            Reply::Refused(refusal) => Value::error(refusal.to_string()),
            Reply::Unknown(Uncertainty::Run(replies)) => *replies,
            Reply::Unknown(reason) => Value::error(reason.to_error()),
        }
    }
}
