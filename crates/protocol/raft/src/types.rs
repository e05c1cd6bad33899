//! Protocol data types: entries, memberships, hard state, options and effects.
//!
//! The stored encodings ([`Membership::encode`], [`HardState::encode`]) begin with a version byte.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use consort_types::timing::{ELECTION_TIMEOUT, HEARTBEAT, IMPLICIT_PROMISE};
use consort_types::{BugId, Entry, NodeId, Packed, PersistToken, Urgency, Write};
use serde::{Deserialize, Serialize};

use crate::Message;
use crate::group::Reconfiguration;
use crate::regions::{RegionQuorum, RegionRule};

const VERSION: u8 = 1;
const VERSION_UNADMITTED: u8 = 2;
const VERSION_APPOINTED: u8 = 3;
const VERSION_RELAXED: u8 = 4;
/// The duration of promises, followed by a hard state of another version.
const VERSION_PROMISE: u8 = 5;

/// The members of a group. While `outgoing` is not empty the membership is joint and needs both majorities.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "[Vec<NodeId>; 3]", try_from = "[Vec<NodeId>; 3]")]
pub struct Membership {
    /// The sorted voters; the incoming ones while joint.
    pub voters: Vec<NodeId>,
    /// The voters of the previous membership; empty unless joint.
    pub outgoing: Vec<NodeId>,
    /// The sorted members that receive the log but do not vote.
    pub learners: Vec<NodeId>,
    /// The regions that must hold an entry before it commits.
    pub regions: Option<RegionRule>,
}

/// No node has this id. In the stored list of learners, the region rule follows it.
const RULE_FOLLOWS: NodeId = NodeId(0);

/// The voters, outgoing voters and learners, as logs, snapshots and messages hold them.
impl From<Membership> for [Vec<NodeId>; 3] {
    fn from(Membership { voters, outgoing, mut learners, regions }: Membership) -> Self {
        if let Some(RegionRule { quorum, epoch }) = regions {
            learners.extend([RULE_FOLLOWS, NodeId(epoch), NodeId(quorum.needed.into())]);
            learners
                .extend(quorum.region_of.iter().flat_map(|(node, region)| [*node, NodeId((*region).into())]));
        }
        [voters, outgoing, learners]
    }
}

impl TryFrom<[Vec<NodeId>; 3]> for Membership {
    type Error = &'static str;

    fn try_from([voters, outgoing, mut learners]: [Vec<NodeId>; 3]) -> Result<Self, Self::Error> {
        let decode = |numbers: &[NodeId]| {
            let [_, epoch, needed, pairs @ ..] = numbers else { return None };
            let pair = |pair: &[NodeId]| Some((pair[0], pair.get(1)?.0.try_into().ok()?));
            let region_of = Arc::new(pairs.chunks(2).map(pair).collect::<Option<_>>()?);
            let quorum = RegionQuorum { needed: needed.0.try_into().ok()?, region_of };
            Some(RegionRule { quorum, epoch: epoch.0 })
        };
        let rule = learners.iter().position(|node| *node == RULE_FOLLOWS).map(|at| learners.split_off(at));
        let regions = rule.map(|numbers| decode(&numbers).ok_or("malformed region rule")).transpose()?;
        Ok(Membership { voters, outgoing, learners, regions })
    }
}

impl Membership {
    /// Whether `node` is a voter, in either half of a joint membership.
    pub fn is_voter(&self, node: NodeId) -> bool {
        self.voters.contains(&node) || self.outgoing.contains(&node)
    }

    pub fn contains(&self, node: NodeId) -> bool {
        self.is_voter(node) || self.learners.contains(&node)
    }

    pub fn is_joint(&self) -> bool {
        !self.outgoing.is_empty()
    }

    /// All voters and learners, with repetitions.
    pub fn nodes(&self) -> impl Iterator<Item = &NodeId> + Clone {
        self.voters.iter().chain(&self.outgoing).chain(&self.learners)
    }

    /// All voters and learners, sorted and deduplicated.
    pub fn members(&self) -> Vec<NodeId> {
        let mut members: Vec<NodeId> = self.nodes().copied().collect();
        members.sort_unstable();
        members.dedup();
        members
    }

    /// The payload of an `EntryKind::Membership` entry.
    pub fn encode(&self) -> Bytes {
        encode(self)
    }

    pub fn decode(bytes: &[u8]) -> Option<Membership> {
        decode(bytes)
    }
}

/// The position of a snapshot in the log. It covers all entries up to `index` and may include effects of
/// entries up to `exact_at`, which must be reapplied before the state is read.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotMeta {
    /// The last entry that is certainly included.
    pub index: u64,
    pub term: u64,
    /// The membership at `index`.
    pub membership: Membership,
    /// The state is exact once entries up to this index, which is known to be committed, have been applied.
    pub exact_at: u64,
    /// The log's terms as `(first index, term)`, from which a replica of an appointed group detects entries
    /// that conflict with the snapshot. In a snapshot sent by a leader they extend to `exact_at`, identifying
    /// the entries whose effects it may include. Empty in elected groups. Transmitted only with the end of a
    /// snapshot.
    #[serde(skip)]
    pub terms: Vec<(u64, u64)>,
}

/// The state besides the log that must survive a restart.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HardState {
    pub term: u64,
    pub vote: Option<NodeId>,
    /// An index known to be committed. It is a hint and may lag.
    pub commit: u64,
    /// This replica joined an existing group and lacks entries committed before then. It does not vote,
    /// regardless of the memberships in its log ([`super::admission`]).
    pub unadmitted: bool,
    /// The latest configuration version seen in an appointed group; otherwise 0. An earlier version, which a
    /// restarted node may briefly consider current, cannot cause the replica to be dropped.
    pub version: u64,
    /// Set if the replica reports entries as held before they are synced. Those reports are valid as long as
    /// the node's count of data losses has this value (`primary::relaxed_durability`).
    pub loss_count: Option<u64>,
    /// The longest explicit promise that may still hold (`promise`), or 0.
    pub promise_ms: u64,
}

impl HardState {
    /// The payload of [`Write::State`].
    pub fn encode(&self) -> Bytes {
        if self.promise_ms > 0 {
            let rest = HardState { promise_ms: 0, ..*self }.encode();
            return [encode_as(VERSION_PROMISE, &self.promise_ms), rest].concat().into();
        }
        if let Some(loss_count) = self.loss_count {
            return encode_as(
                VERSION_RELAXED,
                &(self.term, self.vote, self.commit, self.version, loss_count),
            );
        }
        if self.version > 0 {
            return encode_as(VERSION_APPOINTED, &(self.term, self.vote, self.commit, self.version));
        }
        let version = if self.unadmitted { VERSION_UNADMITTED } else { VERSION };
        encode_as(version, &(self.term, self.vote, self.commit))
    }

    pub fn decode(bytes: &[u8]) -> Option<HardState> {
        let (promise_ms, bytes) = match bytes {
            [VERSION_PROMISE, rest @ ..] => postcard::take_from_bytes(rest).ok()?,
            _ => (0, bytes),
        };
        if *bytes.first()? == VERSION_APPOINTED {
            let (term, vote, commit, version) = decode_as(VERSION_APPOINTED, bytes)?;
            return Some(HardState {
                term,
                vote,
                commit,
                unadmitted: false,
                version,
                loss_count: None,
                promise_ms,
            });
        }
        if *bytes.first()? == VERSION_RELAXED {
            let (term, vote, commit, version, loss_count) = decode_as(VERSION_RELAXED, bytes)?;
            return Some(HardState {
                term,
                vote,
                commit,
                unadmitted: false,
                version,
                loss_count: Some(loss_count),
                promise_ms,
            });
        }
        let unadmitted = *bytes.first()? == VERSION_UNADMITTED;
        let version = if unadmitted { VERSION_UNADMITTED } else { VERSION };
        let (term, vote, commit) = decode_as(version, bytes)?;
        Some(HardState { term, vote, commit, unadmitted, version: 0, loss_count: None, promise_ms })
    }
}

fn encode<T: Serialize>(value: &T) -> Bytes {
    encode_as(VERSION, value)
}

fn decode<T: for<'a> Deserialize<'a>>(bytes: &[u8]) -> Option<T> {
    decode_as(VERSION, bytes)
}

fn encode_as<T: Serialize>(version: u8, value: &T) -> Bytes {
    let bytes = postcard::to_extend(value, vec![version]);
    Bytes::from(bytes.expect("encoding integers and lists cannot fail"))
}

fn decode_as<T: for<'a> Deserialize<'a>>(version: u8, bytes: &[u8]) -> Option<T> {
    let (&found, rest) = bytes.split_first()?;
    if found != version {
        return None;
    }
    match postcard::take_from_bytes(rest) {
        Ok((value, [])) => Some(value),
        _ => None,
    }
}

#[derive(Clone, Debug)]
pub struct Options {
    /// The minimum time without a leader before a follower campaigns; the actual timeout is drawn from `[x,
    /// 2x)`. Also the longest lease that a leader uses.
    pub election_timeout: Duration,
    /// How long a reply promises not to vote for another. Only tests change it, and then for all replicas.
    pub implicit_promise: Duration,
    pub heartbeat_interval: Duration,
    /// The maximum difference between clock rates, in parts per million. A lease is shorter than the promise
    /// by this fraction.
    pub clock_drift_ppm: u32,
    /// Whether strong reads may rely on leases, which is safe only where the monotonic clock never stops. It
    /// may stop in a paused virtual machine.
    pub lease_reads: bool,
    /// The maximum payload bytes in one append.
    pub max_append_bytes: usize,
    /// The maximum unacknowledged payload bytes per follower.
    pub max_inflight_bytes: usize,
    /// The bytes of applied entries kept in memory for slightly lagging followers.
    pub memory_tail_bytes: usize,
    /// The maximum number of committed entries returned by one [`Raft::finish`](super::Raft::finish), so that
    /// a large backlog does not delay messages and timers.
    pub max_apply_entries: u64,
    /// For this many election timeouts after a start, the preferred leader retries its campaign every
    /// heartbeat interval.
    pub early_timeouts: u32,
    /// A leader quiesces after this long without proposals or reads, if its followers have caught up.
    pub quiesce_after: Duration,
    /// How many times this node has restarted without its unsynced data, after a machine crash or a disk
    /// failure (`primary::relaxed_durability`).
    pub losses: u64,
    /// A [`Bug`](crate::Bug), or one of a crate that builds on this one.
    pub planted: Option<BugId>,
}

impl Default for Options {
    fn default() -> Self {
        Options {
            election_timeout: ELECTION_TIMEOUT,
            implicit_promise: IMPLICIT_PROMISE,
            heartbeat_interval: HEARTBEAT,
            clock_drift_ppm: 50_000,
            lease_reads: false,
            max_append_bytes: 1 << 20,
            max_inflight_bytes: 8 << 20,
            memory_tail_bytes: 256 << 10,
            max_apply_entries: 4096,
            early_timeouts: 10,
            quiesce_after: Duration::from_secs(2),
            losses: 0,
            planted: None,
        }
    }
}

#[derive(Clone, Debug, Default)]
pub struct Initial {
    pub hard_state: HardState,
    /// The snapshot that the table was loaded from. A new group starts with `index` 0, `term` 0 and its first
    /// membership.
    pub snapshot: SnapshotMeta,
    /// Consecutive log entries. Those at or before the snapshot's index are skipped.
    pub entries: Packed,
    /// Entries up to this index are already applied and are not returned again. Must not exceed
    /// [`Initial::committed`].
    pub applied: u64,
}

impl Initial {
    /// The indexes of the entries after the snapshot that are known to be committed.
    pub fn committed(&self) -> std::ops::Range<u64> {
        let SnapshotMeta { index, exact_at, .. } = self.snapshot;
        let last =
            self.entries.last().filter(|_| crate::repair::continues_snapshot(&self.snapshot, &self.entries));
        index + 1..self.hard_state.commit.max(exact_at).min(last.unwrap_or(index)).max(index) + 1
    }
}

/// A request to read entries `from..=to` from disk, up to `max_bytes` but at least one unless they were
/// trimmed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fetch {
    pub from: u64,
    pub to: u64,
    pub max_bytes: usize,
}

/// The results of a batch of inputs. Overwritten by each [`Raft::finish`](super::Raft::finish).
#[derive(Debug, Default)]
pub struct Effects {
    pub send: Vec<(NodeId, Message)>,
    /// Votes and acknowledgements to send once this and all earlier `persist` batches are durable, or at once
    /// if none is outstanding.
    pub send_after_persist: Vec<(NodeId, Message)>,
    /// Messages to send once those batches would survive a process crash.
    pub send_after_write: Vec<(NodeId, Message)>,
    /// Writes to make durable, in order.
    pub persist: Vec<Write>,
    /// Identifies `persist`; `None` if that is empty.
    pub persist_token: Option<PersistToken>,
    pub urgency: Urgency,
    /// Whether [`Raft::written`](super::Raft::written) must be called once `persist` is written, synced or
    /// not.
    pub waits_for_write: bool,
    /// Entries to apply now, in order. Each is returned exactly once.
    pub committed: Vec<Entry>,
    /// By ticket, the index that must be applied before a read proceeds. `Err` if the leader is unknown or
    /// changed; such a read can safely be retried or refused.
    pub reads: Vec<(u64, Result<u64, ReadRefused>)>,
    /// Entries that a follower needs and that are no longer in memory. No further fetch is issued before
    /// [`Raft::fetched`](super::Raft::fetched).
    pub fetch: Option<Fetch>,
    /// Followers that need a snapshot, reported once each time they enter that state.
    pub needs_snapshot: Vec<NodeId>,
    pub role_changed: bool,
    /// Memberships that were appended or committed: `(index, membership, committed)`.
    pub memberships: Vec<(u64, Membership, bool)>,
    pub reconfigurations: Vec<Reconfiguration>,
    /// The stable index to which a deposed primary must roll back, before anything in `committed` is applied.
    pub rolled_back: Option<u64>,
    /// Entries dropped because a later primary lacks them, each with whether it was acknowledged, if known.
    /// They must be stored durably elsewhere before `persist` is durable.
    pub lost: Vec<(Entry, Option<bool>)>,
    /// Set if the state has irreparably diverged from the primary's, so that the replica must restart empty.
    /// The value counts divergent entries that are missing from `lost` because they had been trimmed.
    pub diverged: Option<u64>,
}

impl Effects {
    /// Keeps the allocations.
    pub fn clear(&mut self) {
        self.send.clear();
        self.send_after_persist.clear();
        self.send_after_write.clear();
        self.persist.clear();
        self.persist_token = None;
        self.urgency = Urgency::Immediate;
        self.waits_for_write = false;
        self.committed.clear();
        self.reads.clear();
        self.fetch = None;
        self.needs_snapshot.clear();
        self.role_changed = false;
        self.memberships.clear();
        self.reconfigurations.clear();
        self.rolled_back = None;
        self.lost.clear();
        self.diverged = None;
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadRefused;

/// Why a proposal was refused. Nothing was appended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProposeRefused {
    /// This replica is not the leader. Carries the leader, if known.
    NotLeader(Option<NodeId>),
    Transferring,
    DiskFull,
    /// The membership cannot change yet: the leader has committed nothing in its term, or a majority of the
    /// new voters has not replied recently. A retry may succeed soon.
    NotReady,
    ChangeInProgress,
    /// Fewer members are in sync than the keyspace requires.
    NotInSync {
        /// The number of in-sync members, including the primary.
        have: u32,
        need: u32,
    },
    /// The in-sync members span fewer regions than the keyspace requires.
    TooFewRegions {
        have: u32,
        need: u32,
    },
    /// The voters of an elected group that answer span fewer regions than its writes need.
    RegionsUnreachable {
        have: u32,
        need: u32,
    },
    /// In-sync members lag too far and could not be removed from the set.
    Lagging {
        /// The size of the unstable entries.
        bytes: u64,
    },
    Invalid(&'static str),
}
