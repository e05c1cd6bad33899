//! An operator rebuilds every node, one after another, although all disks are intact.
//!
//! The operator stops a node gracefully and starts it with `--rebuild`. The node keeps its disk until the
//! catalogue admits it; if that takes long, the operator starts it as it was and tries again later. A patient
//! operator first waits for `NODE MOVES` to be empty, a hasty one waits for nothing.
//!
//! As the manual demands, the node is not started as it was while its request may still be granted. If it is,
//! a late admission retires it together with the writes that it has taken since (docs/limitations.md).
//!
//! No acknowledged write may be lost, and a `multi-primary` copy that `NODE MOVES` no longer lists must hold
//! all that the discarded one held.

use std::collections::{BTreeMap, VecDeque};

use consort_core::{CATALOGUE, NodeId, PartitionId};
use consort_data::crdt::VersionVector;
use consort_replication::catalogue::Change;
use consort_replication::contract::Input;

use super::{Stage, World};
use crate::clock::{SECOND, TrueTime};
use crate::oracle::Violation;

/// How long the operator lets a node wait for admission.
const PATIENCE: TrueTime = 2 * SECOND;

/// The state of the procedure.
#[derive(Debug, Default)]
pub(super) struct Rolling {
    waits: bool,
    /// The nodes still to rebuild; the first is in progress.
    queue: VecDeque<usize>,
    /// Its old and new id, once it has asked. A request may be granted after the operator has given up.
    ids: Option<(NodeId, NodeId)>,
    /// Since when it is stopped.
    stopped_at: Option<TrueTime>,
    retry_at: TrueTime,
    /// The latest epoch that a request was submitted for. It can be granted until the epoch has passed.
    asked_in: u64,
    /// What it held when it stopped.
    held: BTreeMap<PartitionId, VersionVector>,
    /// What rebuilt nodes must hold once their copies count as complete.
    owed: BTreeMap<(NodeId, PartitionId), VersionVector>,
    /// How many nodes were rebuilt.
    pub rebuilt: usize,
}

impl World {
    /// Begins the procedure, unless it is under way.
    pub(super) fn begin_rolling_rebuild(&mut self, waits: bool) {
        if self.rolling.queue.is_empty() {
            let mut order = self.inside();
            self.random.shuffle(&mut order);
            (self.rolling.queue, self.rolling.waits) = (order.into(), waits);
        }
    }

    /// The operator's next step.
    pub(super) fn roll_on(&mut self) -> Result<(), Violation> {
        self.check_rebuilt_copies()?;
        let Some(&node) = self.rolling.queue.front() else { return Ok(()) };
        let newest = self.operator.newest().clone();
        if let Some((_, new)) = self.rolling.ids.filter(|(_, new)| newest.members.contains_key(new)) {
            self.discard_disk(node, new);
        } else if let Some(since) = self.rolling.stopped_at {
            let is_undecided = self.rolling.asked_in >= newest.epoch;
            match (is_undecided || self.at < since + PATIENCE) && self.stage == Stage::Break {
                true => self.ask_for_admission(node),
                false => {
                    self.rolling.retry_at = self.at + PATIENCE;
                    self.release(node);
                }
            }
        } else if self.nodes[node].outside {
            self.rolling.queue.pop_front();
            self.rolling.ids = None;
        } else if self.stage == Stage::Break && self.at >= self.rolling.retry_at {
            self.stop_for_rebuild(node);
        }
        Ok(())
    }

    fn stop_for_rebuild(&mut self, node: usize) {
        let Some(process) = &self.nodes[node].process else { return };
        let Some(catalogue) = process.shard.catalogue() else { return };
        if self.rolling.waits && !catalogue.pending_moves(&|_| true).is_empty() {
            return;
        }
        // `--rebuild` is refused while the node has writes that no other replica holds.
        let mut held = BTreeMap::new();
        let id = self.nodes[node].id;
        let groups = self.operator.newest().primaries.iter();
        for (&partition, group) in groups.filter(|(_, group)| group.seats.contains_key(&id)) {
            let Some(replica) = process.shard.causal(partition) else { return };
            let (written, replicated) = replica.own_writes();
            if replicated < written {
                return;
            }
            if group.leaderless.is_none() {
                held.insert(partition, replica.durable().clone());
            }
        }
        if self.rolling.ids.is_none() {
            self.rolling.ids = Some((id, NodeId(self.next_node_id)));
            self.next_node_id += 1;
        }
        self.tell(|| format!("node {} is stopped for a rebuild", id.0));
        (self.rolling.held, self.rolling.stopped_at) = (held, Some(self.at));
        self.kill_node(node, false);
        self.nodes[node].kept_down += 1;
    }

    /// Some member decides as the server does, by the catalogue that it knows.
    fn ask_for_admission(&mut self, node: usize) {
        let Some((old, new)) = self.rolling.ids else { return };
        let seed = self.random.index(self.nodes.len());
        let (life, now) = (self.nodes[seed].life, self.nodes[seed].now(self.at));
        let Some(process) = self.nodes[seed].process.as_ref().filter(|_| seed != node) else { return };
        let Some(catalogue) = process.shard.catalogue().cloned() else { return };
        let is_reachable = |other: NodeId| {
            let is_up = |&at: &usize| self.nodes[at].process.is_some() && !self.network.is_cut((at, seed));
            self.index_of.get(&other).is_some_and(is_up)
        };
        let own = process.shard.status().into_iter().find(|status| status.partition == CATALOGUE);
        let voting = own.map(|status| status.membership).unwrap_or_default();
        if catalogue.blocks_rebuild_of(old, &voting, &is_reachable).is_some() {
            return self.counters.add("rolling.refused");
        }
        let Some(member) = catalogue.members.get(&old).cloned() else { return };
        let Ok(Some(call)) = Change::Join { node: new, member, replaces: Some(old) }.call(&catalogue) else {
            return;
        };
        self.rolling.asked_in = self.rolling.asked_in.max(catalogue.epoch);
        let Some(process) = self.process(seed, life) else { return };
        let request = process.front.request(CATALOGUE, call, now);
        self.take_in(seed, life, Input::Request(request));
    }

    fn discard_disk(&mut self, node: usize, new: NodeId) {
        let old = self.nodes[node].id;
        self.tell(|| format!("node {} is rebuilt as node {}", old.0, new.0));
        self.counters.add("rolling.rebuilt");
        self.kill_node(node, false);
        self.index_of.remove(&old);
        self.index_of.insert(new, node);
        self.merged.on_loss(old, self.operator.newest().removed.len());
        let rebuilt = &mut self.nodes[node];
        (rebuilt.id, rebuilt.disk) = (new, consort_storage::MemoryDisk::new());
        self.operator.format(rebuilt);
        rebuilt.outside = false;
        let rolling = &mut self.rolling;
        let held = std::mem::take(&mut rolling.held);
        rolling.owed.extend(held.into_iter().map(|(partition, vector)| ((new, partition), vector)));
        rolling.queue.pop_front();
        (rolling.ids, rolling.rebuilt) = (None, rolling.rebuilt + 1);
        self.release(node);
    }

    /// Lets the node start again.
    fn release(&mut self, node: usize) {
        if self.rolling.stopped_at.take().is_some() {
            self.nodes[node].kept_down -= 1;
        }
        if self.nodes[node].process.is_none() {
            self.come_back(node, 0);
        }
    }

    fn check_rebuilt_copies(&mut self) -> Result<(), Violation> {
        if self.rolling.owed.is_empty() {
            return Ok(());
        }
        let catalogue = self.operator.newest().clone();
        let moves = catalogue.pending_moves(&|_| true);
        for ((id, partition), owed) in self.rolling.owed.clone() {
            let is_listed = moves.iter().any(|pending| pending.partition == partition);
            let process = self.index_of.get(&id).and_then(|&node| self.nodes[node].process.as_ref());
            let replica = process.and_then(|process| process.shard.causal(partition));
            let has_seat = catalogue.primaries[&partition].seats.contains_key(&id);
            let Some(replica) = replica.filter(|_| has_seat && !is_listed) else { continue };
            if !replica.durable().includes(&owed) {
                let held = replica.durable();
                let text = format!("no move is listed, but node {} holds {held:?} of {owed:?}", id.0);
                return Err(Violation::new("complete copies", text));
            }
            self.counters.add("check.rebuilt_copies");
            self.rolling.owed.remove(&(id, partition));
        }
        Ok(())
    }
}
