//! What a shard knows of the other nodes: whether they show signs of life, and what they forwarded.
//!
//! Every node tells every other that it is alive. To those that matter soon - it holds a partition with them, or both vote
//! on the catalogue - often enough for an election; to all others, who only want to know whether a request can be
//! forwarded and whether a member has gone for good, about once a second. So a node of a large cluster says little more than
//! one of a small one, and no rumour has to be spread.
//!
//! A node may live and say nothing: while its worker runs a command that takes long, or its machine stands still. Whoever does not wait for that takes its leaderships,
//! and the same command would cost the next leader its own, again and again. So a shard that was late says by how much, and for a while everybody has patience for
//! half as much more (a failure detector that learns from its mistakes: Chandra and Toueg 1996, section 5).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use consort_core::{NodeId, Now, PartitionId, Time};

use crate::contract::outbox::Outbox;
use crate::contract::wire::Message;

/// How often those that are not near are told: each so manieth time.
const FAR: u32 = 8;
/// How many lanes of former incarnations are remembered before they are dropped.
const LANES_KEPT: usize = 1024;

/// What is less than this share of the time after which a node is dead is not worth telling.
const WORTH_TELLING: u32 = 4;
/// Stalls are remembered for so long.
const STALLS_KEPT: Duration = Duration::from_secs(60);
/// Whoever says nothing for longer than this is missed all the same.
const MOST_PATIENCE: Duration = Duration::from_secs(3);

/// For how long a shard said nothing though it lived.
#[derive(Clone, Copy, Debug, Default)]
struct Stall {
    length: Duration,
    until: Time,
}

impl Stall {
    /// The longer one counts, as long as it is remembered.
    fn note(&mut self, length: Duration, now: Time) {
        if length >= self.at(now) && length > Duration::ZERO {
            *self = Stall { length, until: now + STALLS_KEPT };
        }
    }

    fn at(&self, now: Time) -> Duration {
        if now < self.until { self.length } else { Duration::ZERO }
    }
}

/// The other nodes.
#[derive(Debug)]
pub(crate) struct Peers {
    /// This shard's own.
    stall: Stall,
    patience: Duration,
    peers: BTreeMap<NodeId, Peer>,
    alive_interval: Duration,
    dead_after: Duration,
    next_alive: Time,
    told: u32,
}

#[derive(Debug, Default)]
struct Peer {
    incarnation: Option<u64>,
    heard_at: Time,
    stall: Stall,
    /// Its wall clock in its latest heartbeat, and when that arrived.
    clock: Option<Now>,
    suspected: bool,
    /// It holds a partition together with this node, or both vote on the catalogue.
    near: bool,
    /// It is no member any more: nothing is sent to it and nothing expected of it, unless it is heard of again. What it
    /// forwarded is remembered, since copies of that may still be on their way.
    gone: bool,
    /// The highest sequence taken from each lane of an incarnation. Former incarnations are kept, since what they sent
    /// may still be on its way.
    taken: BTreeMap<(u64, u8), u64>,
    /// The latest generation of forwards that was sent back, likewise and by partition.
    sent_back: BTreeMap<(u64, u8, PartitionId), u64>,
}

/// What a message says about its sender.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Heard {
    /// The same process as before.
    Same,
    /// It has started anew since: what was asked of the former process will not be answered.
    Restarted,
}

impl Peers {
    pub fn new(alive_interval: Duration, dead_after: Duration, now: Time) -> Peers {
        let (stall, patience) = (Stall::default(), Duration::ZERO);
        let peers = BTreeMap::new();
        Peers { stall, patience, peers, alive_interval, dead_after, next_alive: now, told: 0 }
    }

    /// Only these are the other nodes, from now on.
    pub fn set_only(&mut self, nodes: &BTreeSet<NodeId>, near: &BTreeSet<NodeId>, now: Time) {
        for (node, peer) in &mut self.peers {
            peer.gone |= !nodes.contains(node);
        }
        self.set(nodes.iter().copied(), now);
        for (node, peer) in &mut self.peers {
            peer.near = near.contains(node);
        }
    }

    /// For how long nothing was heard of `node`.
    pub fn silent_for(&self, node: NodeId, now: Time) -> Duration {
        self.peers.get(&node).map_or(Duration::ZERO, |peer| now.since(peer.heard_at))
    }

    /// Has `node` been heard of at all?
    pub fn has_spoken(&self, node: NodeId) -> bool {
        self.peers.get(&node).is_some_and(|peer| peer.incarnation.is_some())
    }

    /// These are other nodes, and near.
    pub fn set(&mut self, nodes: impl Iterator<Item = NodeId>, now: Time) {
        for node in nodes {
            let unknown = || Peer { gone: true, near: true, ..Peer::default() };
            let peer = self.peers.entry(node).or_insert_with(unknown);
            if std::mem::take(&mut peer.gone) {
                peer.heard_at = now;
            }
        }
    }

    /// A message has come from `node`.
    pub fn hear(&mut self, node: NodeId, incarnation: u64, now: Time) -> Heard {
        let peer = self.peers.entry(node).or_default();
        peer.heard_at = now;
        (peer.suspected, peer.gone) = (false, false);
        if peer.incarnation == Some(incarnation) {
            return Heard::Same;
        }
        let restarted = peer.incarnation.is_some();
        peer.incarnation = Some(incarnation);
        if peer.taken.len() > LANES_KEPT {
            peer.taken.retain(|&(of, _), _| of == incarnation);
            peer.sent_back.retain(|&(of, ..), _| of == incarnation);
        }
        if restarted { Heard::Restarted } else { Heard::Same }
    }

    /// The present process of `node`, if it has been heard of and is not believed to be gone: what is sent to it may
    /// get an answer.
    pub fn reachable(&self, node: NodeId) -> Option<u64> {
        self.peers.get(&node).filter(|peer| !peer.suspected)?.incarnation
    }

    /// Is this forward new? One that came before, or was overtaken by a later one, is not run (again).
    pub fn take_forward(&mut self, node: NodeId, incarnation: u64, sequence: u64) -> bool {
        let Some(peer) = self.peers.get_mut(&node) else { return false };
        let taken = peer.taken.entry((incarnation, lane(sequence))).or_default();
        let new = sequence > *taken;
        *taken = sequence.max(*taken);
        new
    }

    /// A forward of this generation is not served here.
    pub fn send_back(
        &mut self,
        node: NodeId,
        incarnation: u64,
        sequence: u64,
        partition: PartitionId,
        generation: u64,
    ) {
        if let Some(peer) = self.peers.get_mut(&node) {
            let latest = peer.sent_back.entry((incarnation, lane(sequence), partition)).or_default();
            *latest = generation.max(*latest);
        }
    }

    /// Was one of the same generation, which came before it, sent back? Then so must this one be.
    pub fn was_sent_back(
        &self,
        node: NodeId,
        incarnation: u64,
        sequence: u64,
        partition: PartitionId,
        generation: u64,
    ) -> bool {
        let peer = self.peers.get(&node);
        peer.and_then(|peer| peer.sent_back.get(&(incarnation, lane(sequence), partition)))
            .is_some_and(|&latest| generation <= latest)
    }

    /// Has `node` shown a sign of life lately?
    pub fn is_alive(&self, node: NodeId, now: Time) -> bool {
        self.peers.get(&node).is_some_and(|peer| peer.incarnation.is_some() && !self.is_silent(peer, now))
    }

    fn is_silent(&self, peer: &Peer, now: Time) -> bool {
        let dead_after = self.dead_after.max(self.patience);
        now.since(peer.heard_at) >= if peer.near { dead_after } else { dead_after * FAR }
    }

    /// The connection to `node` broke. Returns whether that is news.
    pub fn lost(&mut self, node: NodeId) -> bool {
        self.peers.get_mut(&node).is_some_and(|peer| !std::mem::replace(&mut peer.suspected, true))
    }

    /// Sends signs of life when they are due; returns the nodes that are silent, again and again as long as they are: a
    /// partition may fall quiet after its leader has died.
    pub fn wake(&mut self, Now { time: now, wall_ms }: Now, outbox: &mut Outbox) -> Vec<NodeId> {
        if now < self.next_alive {
            return Vec::new();
        }
        let late = now.since(self.next_alive);
        // The first time is after a start, which takes as long as it takes.
        if self.told > 0 && late >= self.dead_after / WORTH_TELLING {
            self.stall.note(late, now);
            // Meanwhile it could hear nobody, whoever spoke.
            self.peers.values_mut().for_each(|peer| peer.heard_at = now.min(peer.heard_at + late));
        }
        let stalled_ms = self.stall.at(now).as_millis().min(MOST_PATIENCE.as_millis()) as u32;
        self.next_alive = now + self.alive_interval;
        self.told = self.told.wrapping_add(1);
        let members = || self.peers.iter().filter(|(_, peer)| !peer.gone);
        for (&node, _) in members()
            .filter(|(node, peer)| peer.near || self.told.wrapping_add(node.0 as u32).is_multiple_of(FAR))
        {
            outbox.send(node, Message::Alive { stalled_ms, wall_ms });
        }
        let suspected = |peer: &Peer| peer.suspected || self.is_silent(peer, now);
        let silent: Vec<NodeId> =
            members().filter(|(_, peer)| suspected(peer)).map(|(&node, _)| node).collect();
        for node in &silent {
            self.peers.entry(*node).or_default().suspected = true;
        }
        silent
    }

    /// `node` has said lately nothing for so long, and lives.
    pub fn hear_of_stall(&mut self, node: NodeId, stalled_ms: u32, now: Time) {
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.stall.note(Duration::from_millis(u64::from(stalled_ms)), now);
        }
    }

    /// Records the wall clock in a heartbeat from `node`.
    pub fn hear_of_wall(&mut self, node: NodeId, wall_ms: u64, now: Time) {
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.clock = Some(Now { time: now, wall_ms });
        }
    }

    /// The [offsets](Now::offset_ms) of the wall clocks of reachable peers. Old samples are left out: the clock
    /// may have been corrected since.
    pub fn clock_offsets(&self, now: Time) -> Vec<i64> {
        let reachable = self.peers.values().filter(|peer| !peer.gone && !peer.suspected);
        let is_recent = |sample: &Now| now.since(sample.time) <= self.alive_interval * FAR * 2;
        reachable.filter_map(|peer| peer.clock).filter(is_recent).map(Now::offset_ms).collect()
    }

    /// The number of other members, reachable or not.
    pub fn members(&self) -> usize {
        self.peers.values().filter(|peer| !peer.gone).count()
    }

    /// For how long whoever is silent is to be waited for.
    pub fn patience(&self) -> Duration {
        self.patience
    }

    /// The same, if that is another time by now.
    pub fn changed_patience(&mut self, now: Time) -> Option<Duration> {
        let near = self.peers.values().filter(|peer| peer.near && !peer.gone);
        let longest = near.map(|peer| peer.stall.at(now)).max().unwrap_or_default().max(self.stall.at(now));
        let patience = (longest + longest / 2).min(MOST_PATIENCE);
        (std::mem::replace(&mut self.patience, patience) != patience).then_some(patience)
    }

    pub fn wake_at(&self) -> Time {
        self.next_alive
    }
}

/// Forwards of one sending shard are numbered apart: the low byte of a sequence is the number of that shard.
pub(crate) fn lane(sequence: u64) -> u8 {
    sequence as u8
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(time: Time) -> Now {
        Now { time, wall_ms: 0 }
    }

    /// A node that leaves and comes back, or is not yet known here: what it forwarded before does not run again.
    #[test]
    fn what_a_node_forwarded_is_remembered_when_it_is_no_member() {
        let node = NodeId(2);
        let mut peers = Peers::new(Duration::from_millis(100), Duration::from_millis(500), Time(0));
        peers.hear(node, 7, Time(1));
        assert!(peers.take_forward(node, 7, 0x200));
        peers.set_only(&BTreeSet::from([NodeId(3)]), &BTreeSet::from([NodeId(3)]), Time(2));
        let mut outbox = Outbox::default();
        peers.wake(at(Time(3)), &mut outbox);
        assert_eq!(outbox.outputs.len(), 1, "nothing is sent to who is gone");
        peers.hear(node, 7, Time(4));
        assert!(!peers.take_forward(node, 7, 0x200) && !peers.take_forward(node, 7, 0x100));
    }

    #[test]
    fn who_is_far_is_told_seldom_and_missed_late() {
        let (near, far) = (NodeId(2), NodeId(3));
        let (interval, dead_after) = (Duration::from_millis(100), Duration::from_millis(500));
        let mut peers = Peers::new(interval, dead_after, Time(0));
        peers.set_only(&BTreeSet::from([near, far]), &BTreeSet::from([near]), Time(0));
        let mut now = Time(0);
        for node in [near, far] {
            peers.hear(node, 7, now);
        }
        let mut told: BTreeMap<NodeId, u32> = BTreeMap::new();
        let mut missed: BTreeMap<NodeId, Time> = BTreeMap::new();
        for _ in 0..48 {
            let mut outbox = Outbox::default();
            for node in peers.wake(at(now), &mut outbox) {
                missed.entry(node).or_insert(now);
            }
            for output in outbox.outputs {
                let crate::contract::Output::Send { to, .. } = output else { continue };
                *told.entry(to).or_default() += 1;
            }
            now = now + interval;
        }
        assert_eq!(told, BTreeMap::from([(near, 48), (far, 6)]));
        assert_eq!(missed, BTreeMap::from([(near, Time(0) + dead_after), (far, Time(0) + dead_after * FAR)]));
    }

    #[test]
    fn who_lived_and_said_nothing_is_waited_for_by_all_for_a_while() {
        let node = NodeId(2);
        let second = Duration::from_secs(1);
        let new = || Peers::new(Duration::from_millis(100), Duration::from_millis(600), Time(0));
        let (mut late, mut other) = (new(), new());
        for peers in [&mut late, &mut other] {
            peers.set([node].into_iter(), Time(0));
        }
        late.wake(at(Time(0)), &mut Outbox::default());
        let mut now = Time(0) + Duration::from_millis(100) + second;
        let mut outbox = Outbox::default();
        late.hear(node, 7, Time(1));
        assert!(late.wake(at(now), &mut outbox).is_empty(), "it could hear nobody meanwhile");
        let [crate::contract::Output::Send { message: Message::Alive { stalled_ms, .. }, .. }] =
            outbox.outputs[..]
        else {
            panic!("{:?}", outbox.outputs)
        };
        assert_eq!(stalled_ms, 1000);
        assert_eq!(late.changed_patience(now), Some(second * 3 / 2));
        other.hear(node, 7, now);
        other.hear_of_stall(node, stalled_ms, now);
        assert_eq!(other.changed_patience(now), Some(second * 3 / 2));
        assert_eq!(other.changed_patience(now), None);
        assert!(other.is_alive(node, now + second), "though it would be dead otherwise");
        now = now + STALLS_KEPT;
        assert_eq!(other.changed_patience(now), Some(Duration::ZERO));
    }

    #[test]
    fn a_forward_runs_once_per_lane_and_incarnation() {
        let node = NodeId(2);
        let mut peers = Peers::new(Duration::from_millis(100), Duration::from_millis(500), Time(0));
        assert_eq!(peers.hear(node, 7, Time(1)), Heard::Same);
        assert!(peers.take_forward(node, 7, 0x100));
        assert!(!peers.take_forward(node, 7, 0x100), "a duplicate");
        assert!(peers.take_forward(node, 7, 0x300));
        assert!(!peers.take_forward(node, 7, 0x200), "overtaken");
        assert!(peers.take_forward(node, 7, 0x101), "another lane");
        assert_eq!(peers.hear(node, 8, Time(2)), Heard::Restarted);
        assert!(peers.take_forward(node, 8, 0x100), "another process counts anew");
        assert_eq!(peers.hear(node, 7, Time(3)), Heard::Restarted);
        assert!(!peers.take_forward(node, 7, 0x100), "a late copy from the former process");
    }
}
