//! Lets all connections of a node read the writes that it has acknowledged, as a connection pool expects.
//!
//! A node's requests for a group all pass through one shard, whichever worker has the connection. That shard
//! keeps the positions of the writes that other nodes have run for it, and adds them to the session position
//! of later requests. A local `multi-primary` replica keeps them itself (`merged/relayed.rs`).
//!
//! Writes that only unreachable nodes may hold are left out, so that a node that is cut off keeps serving.

use std::collections::BTreeMap;
use std::time::Duration;

use consort_cluster::catalogue::generation;
use consort_cluster::contract::outbox::{Work, is_read, is_read_only};
use consort_cluster::model::consistency::{Consistency, SessionPosition};
use consort_cluster::model::cross_group::Verb;
use consort_cluster::model::placement::Placement;
use consort_cluster::model::request::{Call, RequestOptions};
use consort_data::crdt::VersionVector;
use consort_data::route::keys_read;
use consort_types::{CATALOGUE, NodeId, PartitionId, Time};

use super::Shard;
use super::forward::merge_positions;

/// An ordered group's positions are kept by key hash, so that reads of other keys stay at the local replica.
const BUCKETS: usize = 512;
/// Longer than a reply takes to reach its connection.
const READ_TTL: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(crate) struct Acknowledged {
    ordered: BTreeMap<PartitionId, Writes>,
    merged: BTreeMap<PartitionId, VersionVector>,
    /// By connection, what its latest forwarded read has shown. Its next pipelined read may have been sent
    /// before that reply arrived, and need not be forwarded for its own key.
    reads: BTreeMap<(PartitionId, u64), (SessionPosition, Time)>,
    generation: u64,
}

/// Positions are pairs of a term and an index.
#[derive(Debug, Default)]
struct Writes {
    latest: (u64, u64),
    /// The latest write that may have changed any key.
    any_key: (u64, u64),
    /// Indexes in the term of `latest`, or 0.
    by_key: Vec<u64>,
}

/// Visits the bucket of each key. Returns false if the call may also use keys that it does not name.
fn for_each_bucket(call: &Call, mut visit: impl FnMut(usize)) -> bool {
    !matches!(call, Call::Admin(_))
        && call.commands().all(|(command, arguments)| {
            let Some(keys) = keys_read(command, arguments) else { return false };
            for key in keys {
                visit(xxhash_rust::xxh3::xxh3_64(&arguments[key]) as usize % BUCKETS);
            }
            true
        })
}

/// An intent counts, because its transaction may be acknowledged before it is resolved.
pub(super) fn may_write(partition: PartitionId, call: &Call) -> bool {
    match call {
        _ if partition == CATALOGUE => false,
        Call::Command { .. } | Call::Transaction { .. } => !is_read_only(call),
        _ if call.commits_batch() => true,
        _ => call.transaction_verb().is_some_and(|verb| {
            verb.home().is_some()
                || matches!(verb, Verb::Commit { .. } | Verb::Resolve { commits: true } | Verb::Status)
        }),
    }
}

impl Writes {
    fn record(&mut self, call: Option<&Call>, (term, index): (u64, u64)) {
        if term > self.latest.0 {
            self.any_key = self.latest;
            self.by_key.clear();
        }
        self.latest = self.latest.max((term, index));
        let names_keys = call.filter(|_| term == self.latest.0).is_some_and(|call| {
            self.by_key.resize(BUCKETS, 0);
            for_each_bucket(call, |bucket| self.by_key[bucket] = self.by_key[bucket].max(index))
        });
        if !names_keys {
            self.any_key = self.any_key.max((term, index));
        }
    }

    fn needed_by(&self, read: &Call) -> SessionPosition {
        let mut last = 0;
        let raise = |bucket: usize| last = last.max(self.by_key.get(bucket).copied().unwrap_or(0));
        let (term, index) = match for_each_bucket(read, raise) {
            true if last == 0 => self.any_key,
            true => self.any_key.max((self.latest.0, last)),
            false => self.latest,
        };
        SessionPosition::Log { term, index }
    }
}

impl Acknowledged {
    /// Another node has run this request.
    pub fn on_reply(&mut self, partition: PartitionId, work: &Work, position: &SessionPosition, now: Time) {
        if may_write(partition, &work.call) {
            self.record(partition, Some(&work.call), position);
        } else if !matches!(work.call, Call::Admin(_)) {
            self.reads.insert((partition, work.connection), (position.clone(), now));
        }
    }

    /// Without a call, any key may have changed.
    pub fn record(&mut self, partition: PartitionId, call: Option<&Call>, position: &SessionPosition) {
        match position {
            SessionPosition::Log { term, index } => {
                self.ordered.entry(partition).or_default().record(call, (*term, *index));
            }
            SessionPosition::Vector(vector) => self.merged.entry(partition).or_default().merge(vector),
        }
    }

    /// A forced recovery may have lost any write.
    pub fn follow(&mut self, placement: &Placement) {
        if self.generation != generation(placement.epoch) {
            *self = Acknowledged { generation: generation(placement.epoch), ..Acknowledged::default() };
        }
        self.ordered.retain(|partition, _| placement.has(*partition));
        self.merged.retain(|partition, _| placement.has(*partition));
    }
}

/// Whether a request must see what its session has seen. An ordered group's writes do so anyway.
#[inline]
fn follows_session(work: &Work, is_merged: bool) -> bool {
    match is_merged {
        true => {
            work.options.consistency != Some(Consistency::Eventual) && !matches!(work.call, Call::Admin(_))
        }
        false => work.options.is_in_session() && is_read(&work.call),
    }
}

impl Shard {
    /// Raises the position that a local request requires.
    #[inline]
    pub(super) fn require_acknowledged(&self, partition: PartitionId, work: &mut Work, now: Time) {
        work.options.node_position = self.node_position(partition, work, now).map(Box::new);
        if work.options.wants_position && follows_session(work, self.placement.is_merged(partition)) {
            // The local replica may have led, and the read may end up at another.
            let applied = self.replicas.ordered(partition).map(|replica| replica.session_position());
            let shown = self.forwards.acknowledged.reads.get(&(partition, work.connection));
            let shown = shown.filter(|_| work.keeps_order).map(|(position, _)| position.clone());
            work.options.position =
                merge_positions(work.options.position.take(), merge_positions(applied, shown));
        }
    }

    /// The acknowledged writes that a request must see.
    #[inline(always)]
    pub(super) fn node_position(
        &self,
        partition: PartitionId,
        work: &Work,
        now: Time,
    ) -> Option<SessionPosition> {
        let Acknowledged { ordered, merged, .. } = &self.forwards.acknowledged;
        match merged.get(&partition) {
            Some(written) => self.needed_vector(partition, work, written),
            None if follows_session(work, false) => {
                let written = ordered.get(&partition)?.needed_by(&work.call);
                let applied = self.replicas.ordered(partition).map(|replica| replica.session_position());
                let is_applied = merge_positions(applied.clone(), Some(written.clone())) == applied;
                (!is_applied && !self.is_cut_off(partition, now)).then_some(written)
            }
            None => None,
        }
    }

    /// Whether the local replica has all the acknowledged writes that a read of any key may have to see.
    pub(super) fn has_acknowledged_writes(&self, partition: PartitionId, options: &RequestOptions) -> bool {
        let Acknowledged { ordered, merged, .. } = &self.forwards.acknowledged;
        match ordered.get(&partition).zip(self.replicas.ordered(partition)) {
            Some((writes, replica)) if options.is_in_session() => {
                matches!(replica.session_position(), SessionPosition::Log { term, index } if (term, index) >= writes.latest)
            }
            _ => options.consistency == Some(Consistency::Eventual) || !merged.contains_key(&partition),
        }
    }

    /// Writes wait too, because they replace only what their replica has seen.
    fn needed_vector(
        &self,
        partition: PartitionId,
        work: &Work,
        written: &VersionVector,
    ) -> Option<SessionPosition> {
        let set = self.placement.replica_sets.get(&partition)?;
        let is_default = work.options.consistency.is_none() && set.leaderless.is_none();
        if matches!(work.call, Call::Admin(_)) || !(is_default || work.options.is_in_session()) {
            return None;
        }
        let is_up = |node: NodeId| node == self.options.node || self.peers.reachable(node).is_some();
        let is_reachable = |origin: u64| match set.origins().find(|(_, other)| *other == origin) {
            Some((node, _)) => is_up(node),
            // A former member may have handed its writes to any other.
            None => set.members.keys().copied().all(is_up),
        };
        let dots = written.iter().filter(|dot| is_reachable(dot.origin));
        Some(SessionPosition::Vector(Box::new(dots.map(|dot| (dot.origin, dot.counter)).collect())))
    }

    pub(super) fn prune_acknowledged(&mut self, now: Time) {
        let Acknowledged { merged, reads, .. } = &mut self.forwards.acknowledged;
        reads.retain(|_, (_, at)| now.since(*at) < READ_TTL);
        merged.retain(|partition, written| {
            let causal = self.replicas.merged(*partition).and_then(|replica| replica.causal());
            !causal.is_some_and(|causal| causal.durable().includes(written))
        });
    }
}
