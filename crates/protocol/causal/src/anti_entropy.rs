//! Anti-entropy: continuous digest comparison between replicas, and the repair of a diverged replica.
//!
//! Under load, two replicas have rarely applied the same mutations, so they cannot compare their whole
//! states. Instead, each cycles through its keys and sends its peers the digest of one range at a time, with
//! its current vector. A peer that has applied that vector, and nothing else that touches the range, must
//! compute the same digest. Very large collections are skipped, because hashing them would take too long;
//! they are covered by the whole-table digest, which is compared whenever two replicas have equal vectors
//! (`receive`).
//!
//! Without writes, all keys are checked every ten minutes.
//!
//! A mismatch is an alarm: it means corrupted memory or a bug. If a majority of all members agrees with the
//! sender, each disagreeing replica is instructed to fetch the sender's full state and, as usual, reapplies
//! its retained log on top. Without such a majority the correct state is unknown, and only the alarm remains.

use std::collections::BTreeMap;
use std::time::Duration;

use consort_data::Position;
use consort_data::crdt::{CrdtMutation, VersionVector};
use consort_data::table::position_of;
use consort_types::{NodeId, Now, Time};

use super::{Causal, Event, Message};

const RANGE_INTERVAL: Duration = Duration::from_millis(500);
/// The pause after a full pass during which nothing changed.
const IDLE_PAUSE: Duration = Duration::from_secs(600);
/// Approximate. Every replica checks its own and its peers' ranges regardless of load; 2,000 elements took a
/// tenth or more of three nodes' CPU under writes.
const RANGE_ELEMENTS: usize = 250;
const VECTOR_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Debug, PartialEq)]
pub struct DigestRange {
    pub round: u64,
    /// A `to` of `None` extends to the end.
    pub from: Position,
    pub to: Option<Position>,
    /// The applied vector when the digest was computed.
    pub vector: VersionVector,
    pub digest: u128,
}

#[derive(Debug, Default)]
pub(super) struct AntiEntropy {
    next: Position,
    due: Time,
    /// The applied vector at the start of this pass, and whether the pass finished without any change.
    pass_start: VersionVector,
    idle: bool,
    /// The range being checked, and whether it has been sent.
    current_range: Option<(DigestRange, bool)>,
    /// The peers' digests of that range, and the peers instructed to rebuild.
    answers: BTreeMap<NodeId, u128>,
    sent_rebuild: Vec<NodeId>,
    /// Peers' ranges that wait for missing mutations, with their deadlines.
    pending: BTreeMap<NodeId, (DigestRange, Time)>,
    /// For each peer, its last round in which the local digest differed.
    differed: BTreeMap<NodeId, u64>,
    rebuild_from: Option<NodeId>,
    /// The number of alarms, for ranges and for whole tables.
    mismatches: u64,
}

impl AntiEntropy {
    /// The peer to fetch a full state from, if this replica has diverged.
    pub fn rebuild_from(&self) -> Option<NodeId> {
        self.rebuild_from
    }

    pub fn mark_rebuilt(&mut self) {
        self.rebuild_from = None;
    }

    pub fn mismatches(&self) -> u64 {
        self.mismatches
    }

    pub fn count_mismatch(&mut self) {
        self.mismatches += 1;
    }

    pub fn wake_at(&self) -> Time {
        self.due
    }

    /// Whether all keys have been checked since the last change.
    pub fn is_idle(&self) -> bool {
        self.idle
    }
}

impl Causal {
    pub(super) fn run_anti_entropy(&mut self, now: Now) {
        let waiting = std::mem::take(&mut self.anti_entropy.pending);
        for (from, (range, until)) in waiting {
            self.answer_range(from, range, until, now);
        }
        if self.anti_entropy.idle && self.anti_entropy.pass_start != self.vector {
            self.anti_entropy.idle = false;
            self.anti_entropy.due = now.time + RANGE_INTERVAL;
        }
        if !self.has_table() {
            self.anti_entropy.due = now.time + RANGE_INTERVAL;
        }
        if self.anti_entropy.due <= now.time && !self.peers.is_empty() {
            let (from, to) =
                (self.anti_entropy.next, self.table.range_end(self.anti_entropy.next, RANGE_ELEMENTS));
            if from == 0 {
                self.anti_entropy.pass_start.clone_from(&self.vector);
            }
            self.anti_entropy.idle = to.is_none() && self.anti_entropy.pass_start == self.vector;
            self.anti_entropy.due =
                now.time + if self.anti_entropy.idle { IDLE_PAUSE } else { RANGE_INTERVAL };
            self.anti_entropy.next = to.unwrap_or(0);
            // Must differ from the rounds before a restart, whose replies may still arrive.
            self.next_request_id += 1;
            let (vector, digest) = (self.vector.clone(), self.table.range_digest(from, to));
            let range = DigestRange { round: self.next_request_id, from, to, vector, digest };
            self.anti_entropy.current_range = Some((range, false));
            (self.anti_entropy.answers, self.anti_entropy.sent_rebuild) = (BTreeMap::new(), Vec::new());
        }
        // The dot of a non-durable mutation may be reused after a crash.
        if let Some((range, is_sent)) = &mut self.anti_entropy.current_range
            && !*is_sent
            && self.log.durable().includes(&range.vector)
        {
            *is_sent = true;
            for &node in self.peers.keys() {
                self.effects.send.push((node, Message::Range(range.clone())));
            }
        }
    }

    pub(super) fn on_range(&mut self, from: NodeId, range: DigestRange, now: Now) {
        if self.peers.contains_key(&from) {
            self.answer_range(from, range, now.time + VECTOR_TIMEOUT, now);
        }
    }

    fn answer_range(&mut self, from: NodeId, range: DigestRange, until: Time, now: Now) {
        if !self.vector.includes(&range.vector) {
            if until > now.time {
                self.anti_entropy.pending.insert(from, (range, until));
            }
            return;
        }
        if self.repairs.is_receiving() || !self.has_table() || self.has_touched(&range) {
            return;
        }
        let digest = self.table.range_digest(range.from, range.to);
        if digest != range.digest {
            self.anti_entropy.differed.insert(from, range.round);
        }
        self.effects.send.push((from, Message::RangeDigest { round: range.round, digest }));
    }

    /// Whether a mutation outside the range's vector may have changed the range.
    fn has_touched(&self, range: &DigestRange) -> bool {
        let is_in_range = |key: &[u8]| {
            let at = position_of(key);
            at >= range.from && range.to.is_none_or(|to| at < to)
        };
        let touches = |bytes| {
            CrdtMutation::decode(bytes)
                .is_ok_and(|mutation| mutation.changes.iter().any(|change| is_in_range(change.key())))
        };
        let mut later = self.retained.recent().filter(|entry| !range.vector.covers(entry.dot));
        !range.vector.includes(&self.retained.compacted) || later.any(|entry| touches(&entry.bytes))
    }

    pub(super) fn on_range_digest(&mut self, from: NodeId, round: u64, theirs: u128) {
        let Some((range, true)) = &self.anti_entropy.current_range else { return };
        if range.round != round || self.anti_entropy.answers.insert(from, theirs).is_some() {
            return;
        }
        let ours = range.digest;
        if theirs != ours {
            self.anti_entropy.count_mismatch();
            self.effects.events.push(Event::DigestMismatch { from, ours, theirs });
        }
        let agree = self.anti_entropy.answers.values().filter(|digest| **digest == ours).count();
        if 2 * (agree + 1) <= self.peers.len() + 1 {
            return;
        }
        for (&node, _) in self.anti_entropy.answers.iter().filter(|(_, digest)| **digest != ours) {
            if !self.anti_entropy.sent_rebuild.contains(&node) {
                self.anti_entropy.sent_rebuild.push(node);
                self.effects.send.push((node, Message::Rebuild { round }));
            }
        }
    }

    pub(super) fn on_rebuild(&mut self, from: NodeId, round: u64) {
        if self.anti_entropy.differed.get(&from) == Some(&round) {
            self.anti_entropy.count_mismatch();
            self.anti_entropy.rebuild_from = Some(from);
        }
    }
}
