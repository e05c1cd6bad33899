//! The requests of a transaction across `raft` groups, and which calls need one.
//! `docs/design/transactions.md` has the protocol.

use std::collections::BTreeSet;
use std::ops::Range;

use bytes::Bytes;
use consort_data::cross_group::{DetachedGroups, Groups, Requests, Step, StepReply, Validity};
use consort_data::database::name_of;
use consort_data::route::{ScanGeneration, common_location, keys_of};
use consort_data::script::is_script_command;
use consort_data::{KeyLocation, KeyLocator};
use consort_resp::Value;
use consort_types::PartitionId;
use serde::{Deserialize, Serialize};

use crate::model::independent::IndependentSteps;
use crate::model::placement::Placement;
use crate::model::request::{Admin, Call};

/// Names one attempt. The lower one wins a conflict, and a retry keeps `began_ms`, so none starves.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct AttemptId {
    pub began_ms: u64,
    pub node: u64,
    pub connection: u64,
    pub number: u64,
}

impl AttemptId {
    pub fn hash(self, seed: u64) -> u64 {
        let words = [self.began_ms, self.node, self.connection, self.number].map(u64::to_le_bytes);
        xxhash_rust::xxh3::xxh3_64_with_seed(words.as_flattened(), seed)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransactionRequest {
    pub id: AttemptId,
    pub verb: Verb,
    /// The attempt's time so far. It is encoded before the rest.
    #[serde(skip)]
    pub time_ms: Option<u64>,
    /// The latest `TIME` that the attempt's scripts have got, or 0. Likewise, but since cluster version 6.
    #[serde(skip)]
    pub script_us: Option<u64>,
    /// The [independent](super::independent) steps that a commit or a resolution leaves out, in ascending
    /// order. They are encoded before the rest too.
    #[serde(skip)]
    pub dropped: Vec<Range<u32>>,
}

/// A refusal with `TRYAGAIN` ends the attempt, and invites another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Verb {
    /// Takes locks and runs steps, in the leader's memory. The reply is a [`RunReply`].
    Run(RunSteps),
    /// For a transaction without writes: replies once the leader has confirmed that it still holds the locks,
    /// and has applied all that the steps have seen.
    Confirm { releases: bool },
    /// Logs the share as an intent, which keeps its locks until it is resolved. Replies 0 if all that follows
    /// the group's keys waits for the intent, or else `OK`.
    Prepare { share: FinalShare, home: PartitionId },
    /// At the home group: logs its own share together with the decision, and a token with its encoded reply.
    Commit { share: FinalShare, others: Vec<PartitionId>, token: Option<(Bytes, Bytes)> },
    /// Replies 1 if it has found an intent, or else 0.
    Resolve { commits: bool },
    /// At the home group: replies 1 if the decision is stored, or its encoded dropped steps if it has any.
    /// After 0 it never will be stored, or is forgotten.
    Status,
    /// At the home group: every intent is resolved.
    Forget,
    /// For any id, before keys change their keyspace without a move: replies 1 once no intent is open, and if
    /// the group will be dropped no decision either.
    Drain { is_dropped: bool },
    /// For any id: replies 1 if an open intent has one of these home groups.
    DependsOn(Vec<PartitionId>),
    /// Logs a piece of a large value for the [`Step::Move`] with this number.
    Stage { number: u64, piece: Bytes },
    /// Runs requests in the leader's memory and locks the keys that they have used. The reply is that of
    /// [`Batch::run`](consort_data::cross_group::Batch::run).
    RunBatch(RunBatch),
    /// The attempt needs no more locks, so it is no longer wounded.
    PinBatch,
    /// Logs the effects of the next requests, whatever other groups do.
    CommitBatch(CommitBatch),
    /// Takes the place of [`Verb::Run`] and [`Verb::Prepare`]. The reply is an
    /// [`IndependentReply`](super::independent::IndependentReply).
    RunIndependent(IndependentSteps),
}

impl Verb {
    /// The home group, if the request logs an intent.
    pub fn home(&self) -> Option<PartitionId> {
        match self {
            Verb::Prepare { home, .. } => Some(*home),
            Verb::RunIndependent(steps) => steps.home,
            _ => None,
        }
    }

    pub fn commits_batch(&self) -> bool {
        matches!(self, Verb::CommitBatch(_) | Verb::RunBatch(RunBatch { mode: BatchMode::Commit, .. }))
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommitBatch {
    pub requests: Range<usize>,
    /// That of the last request, with its encoded reply. A log entry holds only one.
    pub token: Option<(Bytes, Bytes)>,
    /// The remaining requests are discarded, and the locks released.
    pub is_last: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunBatch {
    pub requests: Requests,
    pub mode: BatchMode,
    /// See [`RunSteps::hold_ms`].
    pub hold_ms: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BatchMode {
    /// It waits for locks, and may be wounded until [`Verb::PinBatch`].
    Wait,
    /// It is pinned at once, and so is refused where it would have to wait.
    Pin,
    /// No other group takes part, so all that has run commits at once.
    Commit,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunSteps {
    /// Any other request needs the leader that has run the first.
    pub is_first: bool,
    /// The earlier steps beyond this number are undone.
    pub valid_steps: u32,
    pub steps: Vec<Step>,
    /// How long the coordinator may be silent while others wait for its locks.
    pub hold_ms: u32,
    pub token: Option<Bytes>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FinalShare {
    pub valid_steps: u32,
    /// Otherwise it gets the margin above `maxmemory` that a script has after its first write.
    pub begins_by_growing: bool,
}

impl FinalShare {
    pub const WHOLE: FinalShare = FinalShare { valid_steps: u32::MAX, begins_by_growing: true };
}

#[derive(Debug)]
pub enum RunReply {
    Ran {
        replies: Vec<StepReply>,
        has_seen_pending: bool,
        /// Set if the request has a time.
        validity: Option<Validity>,
        /// The `TIME` that the attempt's scripts must exceed. Set if the request has `script_us`.
        earlier_us: Option<u64>,
    },
    /// The reply that is stored with the token.
    Repeated(Value),
}

/// A record whose coordinator has fallen silent. The worker finishes its transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Orphan {
    Intent { id: AttemptId, group: PartitionId, home: PartitionId },
    Decision { id: AttemptId, home: PartitionId, others: Vec<PartitionId> },
}

impl TransactionRequest {
    pub fn new(id: AttemptId, verb: Verb) -> Self {
        TransactionRequest { id, verb, time_ms: None, script_us: None, dropped: Vec::new() }
    }

    pub fn into_call(self) -> Call {
        Call::Admin(Admin::Transaction(Box::new(self)))
    }
}

impl RunReply {
    pub fn into_value(self) -> Value {
        match self {
            RunReply::Repeated(reply) => Value::Array(vec![reply, Value::Null]),
            RunReply::Ran { replies, has_seen_pending, validity, earlier_us } => {
                let flags = replies.iter().map(|reply| reply.has_written).chain([has_seen_pending]);
                let flags = Value::Bulk(flags.map(u8::from).collect());
                let times = validity.into_iter().flat_map(|it| [it.from_ms, it.until_ms]).chain(earlier_us);
                let times = times.map(|ms| Value::Integer(ms.cast_signed()));
                Value::Array(
                    replies.into_iter().map(|reply| reply.value).chain([flags]).chain(times).collect(),
                )
            }
        }
    }

    pub fn from_value(value: Value) -> Option<RunReply> {
        let Value::Array(mut values) = value else { return None };
        let (mut validity, mut earlier_us) = (None, None);
        if let [.., Value::Integer(_), Value::Integer(_), Value::Integer(earlier)] = values[..] {
            earlier_us = Some(earlier.cast_unsigned());
            values.pop();
        }
        if let [.., Value::Integer(from), Value::Integer(until)] = values[..] {
            validity = Some(Validity { from_ms: from.cast_unsigned(), until_ms: until.cast_unsigned() });
            values.truncate(values.len() - 2);
        }
        let Value::Bulk(flags) = values.pop()? else { return values.pop().map(RunReply::Repeated) };
        let replies =
            values.into_iter().zip(&flags).map(|(value, flag)| StepReply { value, has_written: *flag > 0 });
        Some(RunReply::Ran {
            replies: replies.collect(),
            has_seen_pending: *flags.last()? > 0,
            validity,
            earlier_us,
        })
    }
}

impl Call {
    pub fn commits_batch(&self) -> bool {
        self.transaction_verb().is_some_and(Verb::commits_batch)
    }

    pub fn transaction_verb(&self) -> Option<&Verb> {
        if let Call::Admin(Admin::Transaction(request)) = self { Some(&request.verb) } else { None }
    }
}

impl Placement {
    /// Whether there are several groups for transactions to span, or soon will be.
    #[inline]
    pub fn joins_groups(&self) -> bool {
        self.partitions.len() > 1 || !self.raft_groups.is_empty() || self.is_splitting
    }

    fn is_joined(&self, keyspace: u16) -> bool {
        keyspace == 0 || self.elects(PartitionId::of_keyspace(keyspace, 0))
    }

    /// The keyspaces whose keys may begin with `prefix`.
    pub fn keyspaces_under(&self, prefix: &[u8]) -> BTreeSet<u16> {
        let enclosing = self.prefixes.iter().rfind(|(other, _)| prefix.starts_with(other));
        let nested = self.prefixes.iter().filter(|(other, _)| other.starts_with(prefix));
        nested.map(|(_, number)| *number).chain([enclosing.map_or(0, |(_, number)| *number)]).collect()
    }

    /// The group that can run the call by itself, unless a script computes a key of another.
    pub fn only_group(&self, call: &Call) -> Option<PartitionId> {
        let mut only = None;
        let mut add = |location| {
            let group = self.group_at(location);
            (*only.get_or_insert(group) == group).then_some(())
        };
        for (command, arguments) in call.commands() {
            if let Some(prefix) = consort_data::listed_prefix(command.name, arguments) {
                add(self.location_of_prefix(prefix)?)?;
            } else if is_script_command(command) || command.name.starts_with("sort") {
                common_location(command, arguments, self).ok()?.map_or(Some(()), &mut add)?;
            } else {
                let mut keys = keys_of(command, arguments).unwrap_or_default().into_iter();
                keys.try_for_each(|index| add(self.location_of(&arguments[index])))?;
            }
        }
        call.watched_keys().try_for_each(|key| add(self.location_of(key)))?;
        Some(only.unwrap_or_default())
    }
}

/// Gives all keys that one transaction may use the same location.
#[derive(Clone, Copy, Debug)]
pub struct Joined<'p>(pub &'p Placement);

impl Joined<'_> {
    /// Whether a transaction across groups may use the key, or all keys with the prefix.
    pub fn contains(&self, key: &[u8], is_prefix: bool) -> bool {
        match is_prefix {
            true => {
                self.0.keyspaces_under(name_of(key)).into_iter().all(|keyspace| self.0.is_joined(keyspace))
            }
            false => self.0.is_joined(self.0.keyspace_of(key)),
        }
    }
}

impl KeyLocator for Joined<'_> {
    fn keyspace_of(&self, key: &[u8]) -> u16 {
        self.location_of(key).keyspace
    }

    fn group_of(&self, location: KeyLocation) -> u32 {
        self.0.group_of(location)
    }

    fn prefixes_of(&self, keyspace: u16) -> Vec<&[u8]> {
        let is_meant = |other: u16| other == keyspace || (keyspace == 0 && self.0.is_joined(other));
        self.0.prefixes.iter().filter(|(_, other)| is_meant(**other)).map(|(prefix, _)| &prefix[..]).collect()
    }

    fn location_of(&self, key: &[u8]) -> KeyLocation {
        if self.contains(key, false) { KeyLocation::default() } else { self.0.location_of(key) }
    }

    fn location_of_prefix(&self, prefix: &[u8]) -> Option<KeyLocation> {
        if self.contains(prefix, true) {
            Some(KeyLocation::default())
        } else {
            self.0.location_of_prefix(prefix)
        }
    }
}

impl Groups for Joined<'_> {
    fn exact(&self) -> &dyn KeyLocator {
        self.0
    }

    fn detach(&self) -> DetachedGroups {
        let placement = self.0.clone();
        Box::new(move |borrower| borrower(&Joined(&placement)))
    }

    fn may_send(&self, from: &[u8], to: &[u8]) -> bool {
        let [from, to] = [from, to].map(|key| self.0.regions.keyspaces.get(&self.0.keyspace_of(key)));
        from.is_none() || from == to
    }

    fn scan_generation(&self) -> ScanGeneration {
        self.0.scan_generation
    }

    fn starts_under(&self, prefix: &[u8]) -> Vec<KeyLocation> {
        let only = self.0.location_of_prefix(prefix).map(|location| self.0.group_at(location));
        let keyspaces = self.0.keyspaces_under(prefix);
        let starts: BTreeSet<_> = (self.0.raft_records())
            .filter(|(group, _)| {
                keyspaces.contains(&group.keyspace()) && only.is_none_or(|only| only == *group)
            })
            .map(|(group, placed)| (group.keyspace(), placed.first_slot))
            .collect();
        starts.into_iter().map(|(keyspace, slot)| KeyLocation { keyspace, slot }).collect()
    }
}
