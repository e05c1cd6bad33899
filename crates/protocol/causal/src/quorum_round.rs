//! Quorum rounds: querying the peers' version vectors before replying to a client (Gifford 1979; Dynamo,
//! section 4.5).
//!
//! Mutations are applied in causal order, so one vector describes everything a replica holds. A coordinator
//! therefore requests its peers' vectors once for all requests of a batch, regardless of their keys, and
//! replies once it has applied everything that enough of them held. No values are fetched: missing mutations
//! arrive through normal replication, but sooner. The queried peer sees from the coordinator's vector which
//! mutations it lacks, and sends them (read repair).

use std::collections::BTreeMap;
use std::time::Duration;

use consort_data::crdt::{Dot, VersionVector};
use consort_types::{NodeId, Now, Time};

use super::{Causal, Message, Peer, Round};

/// A mutation of this age has either arrived through normal replication or been lost.
const READ_REPAIR_MIN_AGE: Duration = Duration::from_millis(20);
const READ_REPAIR_INTERVAL: Duration = Duration::from_millis(20);
const BYTES_PER_INTERVAL: usize = 4 << 10;

#[derive(Debug, Default)]
pub(super) struct QuorumRounds {
    number: u64,
    replies: Vec<(NodeId, u64, VersionVector)>,
    repaired_at: BTreeMap<NodeId, Time>,
    repairs: u64,
}

impl Causal {
    /// Returns the round number. Collect the replies with [`Causal::take_quorum_replies`].
    pub fn start_quorum_round(&mut self) -> u64 {
        self.quorum_rounds.number += 1;
        let number = self.quorum_rounds.number;
        self.resend_quorum_query(number, |_| true);
        number
    }

    pub fn resend_quorum_query(&mut self, number: u64, lacks: impl Fn(NodeId) -> bool) {
        let round = Round { incarnation: self.options.incarnation, number };
        for node in self.peers.keys().chain(self.fallbacks.keys()).filter(|node| lacks(**node)) {
            self.effects.send.push((*node, Message::QuorumQuery { round, vector: self.vector.clone() }));
        }
    }

    /// Each reply is a sender, a round number and a vector.
    pub fn take_quorum_replies(&mut self) -> Vec<(NodeId, u64, VersionVector)> {
        std::mem::take(&mut self.quorum_rounds.replies)
    }

    pub fn is_peer_live(&self, node: NodeId, within: Duration, now: Now) -> bool {
        self.peers.get(&node).is_some_and(|peer| peer.has_reported && peer.is_live(within, now))
    }

    /// Whether this replica has applied everything that reachable peers have reported.
    pub fn has_all_reported(&self, now: Now) -> bool {
        let reachable = self.peers.values().filter(|peer| peer.has_reported && !peer.is_silent(now));
        reachable.into_iter().all(|peer| self.vector.includes(&peer.durable))
    }

    /// Whether all of `mutations` that survive are applied here. A mutation is lost if its origin replica
    /// `is_gone` and no member holds it, which requires reports from all members.
    pub fn has_all_surviving(
        &self,
        mutations: &VersionVector,
        is_gone: impl Fn(u64) -> bool,
        now: Now,
    ) -> bool {
        let lacks = |peer: &Peer, origin| peer.durable.get(origin) <= self.vector.get(origin);
        let all_lack = |origin| {
            self.peers.values().all(|peer| peer.has_reported && !peer.is_silent(now) && lacks(peer, origin))
        };
        let is_lost = |dot: Dot| is_gone(dot.origin) && all_lack(dot.origin);
        // A position may omit departed replicas' writes because a mutation that is now lost implied them.
        let has_implied = || {
            let mut held = self.peers.values().flat_map(|peer| peer.durable.iter());
            held.all(|dot| self.vector.covers(dot) || !is_gone(dot.origin))
        };
        self.vector.includes(mutations)
            || (mutations.iter().all(|dot| self.vector.covers(dot) || is_lost(dot)) && has_implied())
    }

    /// How many peers that `counts` accepts are known to hold a mutation durably.
    pub fn copies_among(&self, dot: Dot, counts: impl Fn(NodeId) -> bool) -> usize {
        let others = self.peers.iter().filter(|(node, peer)| counts(**node) && peer.durable.covers(dot));
        others.count()
    }

    pub fn read_repairs(&self) -> u64 {
        self.quorum_rounds.repairs
    }

    pub(super) fn on_quorum_query(&mut self, from: NodeId, round: Round, vector: &VersionVector, now: Now) {
        let reply = Message::QuorumReply { round, vector: self.log.durable().clone() };
        self.effects.send.push((from, reply));
        if vector.includes(self.log.durable()) || !self.peers.contains_key(&from) {
            return;
        }
        let due_at = self
            .quorum_rounds
            .repaired_at
            .get(&from)
            .map_or(Time::default(), |at| *at + READ_REPAIR_INTERVAL);
        if due_at > now.time {
            return;
        }
        self.quorum_rounds.repaired_at.insert(from, now.time);
        // Search from the end, where they usually are: the retained log is long while a peer is down.
        let missing = self.vector.iter().map(|dot| dot.counter.saturating_sub(vector.get(dot.origin)));
        let missing = missing.sum::<u64>().try_into().unwrap_or(usize::MAX);
        let newest_first =
            self.retained.recent().rev().filter(|entry| !vector.covers(entry.dot)).take(missing);
        let is_late = |entry: &&super::LoggedMutation| {
            entry.at + READ_REPAIR_MIN_AGE + self.options.round_trip + self.options.queue_delay * 3
                <= now.time
                && entry.index <= self.log.persisted()
        };
        let mut lacking: Vec<_> = newest_first.filter(is_late).collect();
        lacking.reverse();
        let lacking_since = lacking.first().map_or(now.time, |entry| entry.at);
        let batch = super::ship::first_batch(lacking.into_iter(), self.options.message_bytes(1));
        // Large mutations may still be on a narrow link, and so may their repair at the next query.
        let intervals = batch.iter().map(|bytes| bytes.len()).sum::<usize>() / BYTES_PER_INTERVAL;
        let transmission = (READ_REPAIR_INTERVAL * intervals as u32).min(self.options.resend_after);
        if now.time < lacking_since + transmission {
            return;
        }
        self.quorum_rounds.repaired_at.insert(from, now.time + transmission + self.options.queue_delay);
        if !batch.is_empty() {
            self.quorum_rounds.repairs += 1;
            self.effects.send.push((from, Message::Mutations(batch)));
        }
    }

    pub(super) fn on_quorum_reply(&mut self, from: NodeId, round: Round, vector: VersionVector, now: Now) {
        if round.incarnation != self.options.incarnation {
            return;
        }
        match self.peers.get_mut(&from) {
            Some(peer) => peer.note_message(now),
            None if self.fallbacks.contains_key(&from) => {}
            None => return,
        }
        self.quorum_rounds.replies.push((from, round.number, vector));
    }
}
