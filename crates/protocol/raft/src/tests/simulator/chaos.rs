//! Client and operator actions, fault injection, and the liveness checks after healing.

use std::collections::BTreeMap;

use consort_types::Random;

use super::counters::Counters;
use super::world::{Event, MS, NODES, World};
use crate::*;

#[derive(Debug)]
pub struct Chaos {
    enabled: bool,
    /// The maximum interval between two actions.
    pause_us: u64,
    /// Relative weights of the kinds of action.
    crash: u64,
    cut: u64,
    change: u64,
    transfer: u64,
    compact: u64,
    pause: u64,
    /// The probability in percent that a new leader crashes.
    crash_new_leader: u64,
    transfer_to: Option<u64>,
    unreachable_since: BTreeMap<(u64, u64), u64>,
}

impl Chaos {
    pub fn new(random: &mut Random) -> Chaos {
        let mut pick = |from: &[u64]| from[random.below(from.len() as u64) as usize];
        Chaos {
            enabled: true,
            pause_us: pick(&[3_000, 10_000, 40_000]),
            crash: pick(&[0, 2, 6]),
            cut: pick(&[0, 3, 8]),
            change: pick(&[0, 2, 6]),
            transfer: pick(&[0, 2, 5]),
            compact: pick(&[0, 3, 8]),
            pause: pick(&[0, 2, 6]),
            crash_new_leader: pick(&[0, 0, 30]),
            transfer_to: None,
            unreachable_since: BTreeMap::new(),
        }
    }

    pub fn crashes_new_leader(&self, random: &mut Random) -> Option<u64> {
        let doomed = self.enabled && random.below(100) < self.crash_new_leader;
        doomed.then(|| random.below(3 * MS))
    }

    pub fn on_new_leader(&mut self, id: u64, counters: &mut Counters) {
        counters.leaders_by_transfer += u64::from(self.transfer_to.take() == Some(id));
    }
}

impl World {
    pub fn inject_faults(&mut self) {
        let end = self.real + 4_000 * MS;
        self.run_until(end, |_| false);
    }

    pub fn on_chaos(&mut self) {
        if self.chaos.enabled {
            self.random_action();
        }
        let pause = (1 + self.random.below(self.chaos.pause_us)) * 1000;
        self.schedule(pause, Event::Chaos);
    }

    fn random_action(&mut self) {
        let Chaos { crash, cut, change, transfer, compact, pause, .. } = self.chaos;
        let kinds: [(u64, fn(&mut World)); 13] = [
            (40, World::propose),
            (20, World::read),
            (crash, World::crash_one),
            (crash, World::start_one),
            (cut, World::cut_links),
            (cut, World::restore_links),
            (change, World::change_membership),
            (transfer, World::transfer),
            (compact, World::snapshot_one),
            (pause, World::pause_one),
            (1, World::fill_or_clear_disk),
            (2, World::slow_or_speed_disk),
            (2, World::idle_or_campaign),
        ];
        let total: u64 = kinds.iter().map(|(weight, _)| weight).sum();
        let mut drawn = self.random.below(total);
        for (weight, act) in kinds {
            if drawn < weight {
                return act(self);
            }
            drawn -= weight;
        }
    }

    fn random_node(&mut self) -> u64 {
        1 + self.random.below(NODES)
    }

    fn leader_or_any(&mut self) -> u64 {
        let leaders: Vec<u64> =
            self.nodes.values().filter(|node| node.leads()).map(|node| node.id.0).collect();
        if leaders.is_empty() {
            return self.random_node();
        }
        leaders[self.random.below(leaders.len() as u64) as usize]
    }

    pub fn propose_at(&mut self, id: u64) {
        if self.nodes[&id].paused_until > self.real {
            return;
        }
        let payload = self.payload();
        match self.with(id, |raft, now| raft.propose(payload, now)) {
            Some(Ok(_)) => self.counters.proposals += 1,
            Some(Err(_)) => self.counters.proposals_refused += 1,
            None => {}
        }
    }

    fn propose(&mut self) {
        let id = self.leader_or_any();
        for _ in 0..=self.random.below(4) {
            self.propose_at(id);
        }
    }

    pub fn read_at(&mut self, id: u64) {
        let ticket = self.next_ticket;
        self.next_ticket += 1;
        let min_index = self.oracle.known_commit;
        let node = self.nodes.get_mut(&id).expect("a node");
        if node.is_up() && node.paused_until <= self.real {
            self.counters.reads += 1;
            node.reads.insert(ticket, min_index);
            self.with(id, |raft, now| raft.read(ticket, now));
        }
    }

    fn read(&mut self) {
        let id = if self.random.below(3) == 0 { self.leader_or_any() } else { self.random_node() };
        for _ in 0..=self.random.below(3) {
            self.read_at(id);
        }
    }

    fn crash_one(&mut self) {
        let id = if self.random.below(2) == 0 { self.leader_or_any() } else { self.random_node() };
        self.crash(id);
    }

    pub fn crash(&mut self, id: u64) {
        let node = self.nodes.get_mut(&id).expect("a node");
        if self.chaos.enabled && node.is_up() {
            self.counters.crashes += 1;
            self.counters.records_lost_in_crashes += node.crash(&mut self.random);
            self.log(|| format!("{id} crashes"));
            if self.random.below(2) == 0 {
                self.start(id);
            }
        }
    }

    /// Pauses a machine: its clock keeps running and its events are delayed.
    fn pause_one(&mut self) {
        let id = if self.random.below(2) == 0 { self.leader_or_any() } else { self.random_node() };
        let pause = self.random.below(400) * MS;
        let node = self.nodes.get_mut(&id).expect("a node");
        if node.paused_until < self.real {
            self.counters.pauses += 1;
            node.paused_until = self.real + pause;
            self.log(|| format!("{id} pauses for {} ms", pause / MS));
            self.schedule(pause, Event::Resume { node: id });
        }
    }

    /// The first event after a pause may be a client request.
    pub fn resume(&mut self, id: u64) {
        if self.random.below(2) == 0 {
            self.read_at(id);
            self.propose_at(id);
        }
    }

    fn start_one(&mut self) {
        let down: Vec<u64> = self.nodes.values().filter(|node| !node.is_up()).map(|node| node.id.0).collect();
        if !down.is_empty() {
            let id = down[self.random.below(down.len() as u64) as usize];
            self.start(id);
        }
    }

    fn cut_links(&mut self) {
        self.counters.partitions += 1;
        let one = if self.random.below(2) == 0 { self.leader_or_any() } else { self.random_node() };
        match self.random.below(5) {
            0 => {
                let other = self.random_node();
                self.counters.one_way_partitions += 1;
                self.network.cut.insert((one, other));
            }
            4 => {
                let other = self.random_node();
                self.network.cut.extend([(one, other), (other, one)]);
            }
            1 => {
                let outward = self.random.below(2) == 0;
                self.counters.one_way_partitions += 1;
                for other in 1..=NODES {
                    self.network.cut.insert(if outward { (one, other) } else { (other, one) });
                }
            }
            2 => {
                for other in 1..=NODES {
                    self.network.cut.extend([(one, other), (other, one)]);
                }
            }
            _ => {
                let side = self.random.draw();
                for a in 1..=NODES {
                    for b in (1..=NODES).filter(|b| side >> a & 1 != side >> b & 1) {
                        self.network.cut.insert((a, b));
                    }
                }
            }
        }
        self.log(|| format!("cut {:?}", self.network.cut));
    }

    fn restore_links(&mut self) {
        self.network.cut.clear();
        self.log(|| "all links are restored".to_string());
    }

    fn change_membership(&mut self) {
        let id = self.leader_or_any();
        let mut target = Membership::default();
        for node in 1..=NODES {
            match self.random.below(5) {
                0..=2 => target.voters.push(NodeId(node)),
                3 => target.learners.push(NodeId(node)),
                _ => {}
            }
        }
        let text = format!("{target:?}");
        if let Some(Ok(index)) = self.with(id, |raft, now| raft.propose_membership(target, now)) {
            self.counters.membership_changes += 1;
            self.log(|| format!("{id} changes the membership at {index} to {text}"));
        }
    }

    fn transfer(&mut self) {
        let id = self.leader_or_any();
        let to = self.random_node();
        if let Some(Ok(())) = self.with(id, |raft, now| raft.transfer(NodeId(to), now)) {
            self.counters.transfers += 1;
            self.chaos.transfer_to = Some(to);
            self.log(|| format!("{id} transfers leadership to {to}"));
        }
    }

    fn snapshot_one(&mut self) {
        let id = if self.random.below(2) == 0 { self.leader_or_any() } else { self.random_node() };
        if self.random.below(3) == 0 && self.nodes[&id].leads() {
            // An unsolicited or long-delayed snapshot.
            let to = self.random_node();
            if to != id {
                self.send_snapshot(id, NodeId(to));
            }
        } else {
            self.begin_snapshot(id);
        }
    }

    fn fill_or_clear_disk(&mut self) {
        let id = self.random_node();
        let full = self.random.below(2) == 0;
        self.counters.disks_full += u64::from(full);
        self.with(id, |raft, _| raft.set_disk_full(full));
    }

    fn slow_or_speed_disk(&mut self) {
        let id = self.random_node();
        let slow = self.random.below(2) == 0;
        self.counters.slow_disks += u64::from(slow);
        self.nodes.get_mut(&id).expect("a node").slow_disk = slow;
    }

    fn idle_or_campaign(&mut self) {
        if self.random.below(2) == 0 {
            let end = self.real + 600 * MS;
            self.chaos.enabled = false;
            let at = self.real;
            self.log(|| format!("idle period from {at}"));
            self.run_until(end, |_| false);
            self.chaos.enabled = true;
        } else {
            let id = self.random_node();
            self.with(id, Raft::campaign);
        }
    }

    /// Reports unreachable peers to each replica and times out snapshot transfers.
    pub fn on_liveness(&mut self) {
        for id in 1..=NODES {
            if self.nodes[&id].paused_until > self.real {
                continue;
            }
            self.expire_snapshots(id);
            for peer in (1..=NODES).filter(|&peer| peer != id) {
                let paused = self.nodes[&peer].paused_until > self.real;
                let reaches = !paused && self.nodes[&peer].is_up() && !self.network.cut.contains(&(peer, id));
                if reaches {
                    self.chaos.unreachable_since.remove(&(peer, id));
                    continue;
                }
                let real = self.real;
                let since = *self.chaos.unreachable_since.entry((peer, id)).or_insert(real);
                let leads = |raft: &Raft| raft.leader() == Some(NodeId(peer));
                if real - since > 100 * MS && self.nodes[&id].raft.as_ref().is_some_and(leads) {
                    self.counters.suspicions += 1;
                    self.chaos.unreachable_since.insert((peer, id), real);
                    self.with(id, |raft, now| raft.suspect(NodeId(peer), now));
                }
            }
        }
        self.schedule(20 * MS, Event::Liveness);
    }

    pub fn heal(&mut self) {
        self.log(|| "everything heals".to_string());
        self.chaos.enabled = false;
        self.network.heal();
        for id in 1..=NODES {
            let node = self.nodes.get_mut(&id).expect("a node");
            node.slow_disk = false;
            node.paused_until = 0;
            if !self.nodes[&id].is_up() {
                self.start(id);
            }
            self.with(id, |raft, _| raft.set_disk_full(false));
        }
    }

    pub fn require_progress(&mut self) {
        let proposals = self.next_payload;
        let commit = self.oracle.committed_count();
        let mut attempts = 0;
        while self.oracle.committed_count() <= commit || self.next_payload == proposals {
            attempts += 1;
            assert!(attempts < 200, "no proposal commits after everything has healed");
            let leaders: Vec<u64> = self.nodes.values().filter(|node| node.leads()).map(|n| n.id.0).collect();
            for id in leaders {
                self.propose_at(id);
            }
            let end = self.real + 50 * MS;
            self.run_until(end, |_| false);
        }
        self.require_reads();
        // Messages delayed during the faults have arrived by then.
        let arrived = self.real + 4_000 * MS;
        self.run_until(arrived, |_| false);
        let end = self.real + 20_000 * MS;
        let quiesced = self.run_until(end, World::all_quiesced);
        assert!(quiesced, "the group does not quiesce");
        let still = self.real + 1_000 * MS;
        self.run_until(still, |_| false);
        assert!(self.all_quiesced(), "the group does not stay quiesced");
        for node in self.nodes.values() {
            assert!(node.reads.is_empty(), "reads at {:?} were never answered", node.id);
        }
    }

    fn require_reads(&mut self) {
        let mut attempts = 0;
        loop {
            attempts += 1;
            assert!(attempts < 100, "no follower's read is answered");
            let before = self.counters.reads_answered_by_followers;
            let followers: Vec<u64> =
                self.members().into_iter().filter(|id| !self.nodes[id].leads()).collect();
            if followers.is_empty() {
                return;
            }
            for id in followers {
                self.read_at(id);
            }
            let end = self.real + 100 * MS;
            self.run_until(end, |_| false);
            if self.counters.reads_answered_by_followers > before {
                return;
            }
        }
    }

    /// The members according to the leader with the highest term.
    fn members(&self) -> Vec<u64> {
        let leaders =
            self.nodes.values().filter_map(|node| node.raft.as_ref()).filter(|raft| raft.is_leader());
        let latest = leaders.max_by_key(|raft| raft.term());
        latest.map_or(Vec::new(), |raft| raft.membership().members().iter().map(|node| node.0).collect())
    }

    fn all_quiesced(&self) -> bool {
        let members = self.members();
        let count = self.oracle.committed_count();
        !members.is_empty()
            && members.iter().all(|id| {
                let node = &self.nodes[id];
                node.raft.as_ref().is_some_and(|raft| {
                    raft.is_quiesced()
                        && raft.wake_at() == Time::NEVER
                        && raft.last_index() == count
                        && raft.commit() == count
                        && node.applied == count
                        && node.digest == self.oracle.digest_at(count)
                })
            })
    }
}
