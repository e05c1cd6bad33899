//! A rolling rebuild: an operator rebuilds every node in turn, although all disks are intact.
//!
//! The operator stops a node gracefully and starts it with `--rebuild`. The node keeps its disk until the
//! catalogue admits it; if that takes long, the operator restarts it unchanged and tries again later. A
//! careful operator first waits for `NODE MOVES` to be empty; a hasty one does not.
//!
//! As the manual requires, the node is not restarted unchanged while its request may still be granted.
//! Otherwise a late admission would retire it together with the writes that it has taken since
//! (docs/limitations.md).
//!
//! No acknowledged write may be lost, and a `multi-primary` copy that `NODE MOVES` no longer lists must hold
//! everything that the discarded one held.

use std::collections::{BTreeMap, VecDeque};

use consort_core::{CATALOGUE, NodeId, PartitionId};
use consort_data::crdt::VersionVector;
use consort_replication::catalogue::Change;
use consort_replication::contract::Input;

use super::{Stage, World};
use crate::clock::{SECOND, TrueTime};
use crate::oracle::Violation;

const ADMISSION_TIMEOUT: TrueTime = 2 * SECOND;

#[derive(Debug, Default)]
pub(super) struct RollingRebuild {
    waits_for_moves: bool,
    /// The nodes still to rebuild; the first is in progress.
    queue: VecDeque<usize>,
    /// The node's old and new id, once requested. A request may be granted after the operator has given up.
    ids: Option<(NodeId, NodeId)>,
    stopped_at: Option<TrueTime>,
    retry_at: TrueTime,
    /// The latest epoch that a request was submitted for. It can be granted until the epoch has passed.
    requested_epoch: u64,
    /// Its version vectors when it stopped.
    held: BTreeMap<PartitionId, VersionVector>,
    /// The mutations that rebuilt nodes must hold once their copies count as complete.
    required: BTreeMap<(NodeId, PartitionId), VersionVector>,
    pub rebuilt: usize,
}

impl World {
    pub(super) fn begin_rolling_rebuild(&mut self, waits_for_moves: bool) {
        if self.rolling.queue.is_empty() {
            let mut order = self.member_nodes();
            self.random.shuffle(&mut order);
            (self.rolling.queue, self.rolling.waits_for_moves) = (order.into(), waits_for_moves);
        }
    }

    pub(super) fn step_rolling_rebuild(&mut self) -> Result<(), Violation> {
        self.check_rebuilt_copies()?;
        let Some(&node) = self.rolling.queue.front() else { return Ok(()) };
        let newest = self.operator.newest().clone();
        if let Some((_, new)) = self.rolling.ids.filter(|(_, new)| newest.members.contains_key(new)) {
            self.discard_disk(node, new);
        } else if let Some(since) = self.rolling.stopped_at {
            let is_undecided = self.rolling.requested_epoch >= newest.epoch;
            match (is_undecided || self.at < since + ADMISSION_TIMEOUT) && self.stage == Stage::Break {
                true => self.request_admission(node),
                false => {
                    self.rolling.retry_at = self.at + ADMISSION_TIMEOUT;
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
        if self.rolling.waits_for_moves && !catalogue.pending_moves(&|_| true).is_empty() {
            return;
        }
        // `--rebuild` is refused while the node has writes that no other replica holds.
        let mut held = BTreeMap::new();
        let id = self.nodes[node].id;
        let groups = self.operator.newest().replica_sets.iter();
        for (&partition, group) in groups.filter(|(_, group)| group.members.contains_key(&id)) {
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
        self.log(|| format!("node {} is stopped for a rebuild", id.0));
        (self.rolling.held, self.rolling.stopped_at) = (held, Some(self.at));
        self.kill_node(node, false);
        self.nodes[node].down_faults += 1;
    }

    /// Asks a random member, which decides from its own catalogue as the server does.
    fn request_admission(&mut self, node: usize) {
        let Some((old, new)) = self.rolling.ids else { return };
        let seed = self.random.index(self.nodes.len());
        let (generation, now) = (self.nodes[seed].generation, self.nodes[seed].now(self.at));
        let Some(process) = self.nodes[seed].process.as_ref().filter(|_| seed != node) else { return };
        let Some(catalogue) = process.shard.catalogue().cloned() else { return };
        let is_reachable = |other: NodeId| {
            let is_up = |&at: &usize| self.nodes[at].process.is_some() && !self.network.is_cut((at, seed));
            self.index_of.get(&other).is_some_and(is_up)
        };
        let catalogue_status =
            process.shard.status().into_iter().find(|status| status.partition == CATALOGUE);
        let voting = catalogue_status.and_then(|status| status.membership().cloned()).unwrap_or_default();
        if catalogue.blocks_rebuild_of(old, &voting, &is_reachable).is_some() {
            return self.counters.add("rolling.refused");
        }
        let Some(member) = catalogue.members.get(&old).cloned() else { return };
        let Ok(Some(call)) = Change::Join { node: new, member, replaces: Some(old) }.call(&catalogue) else {
            return;
        };
        self.rolling.requested_epoch = self.rolling.requested_epoch.max(catalogue.epoch);
        let Some(process) = self.process(seed, generation) else { return };
        let request = process.frontend.request(CATALOGUE, call, now);
        self.enqueue(seed, generation, Input::Request(request));
    }

    fn discard_disk(&mut self, node: usize, new: NodeId) {
        let old = self.nodes[node].id;
        self.log(|| format!("node {} is rebuilt as node {}", old.0, new.0));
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
        rolling.required.extend(held.into_iter().map(|(partition, vector)| ((new, partition), vector)));
        rolling.queue.pop_front();
        (rolling.ids, rolling.rebuilt) = (None, rolling.rebuilt + 1);
        self.release(node);
    }

    fn release(&mut self, node: usize) {
        if self.rolling.stopped_at.take().is_some() {
            self.nodes[node].down_faults -= 1;
        }
        if self.nodes[node].process.is_none() {
            self.schedule_restart(node, 0);
        }
    }

    fn check_rebuilt_copies(&mut self) -> Result<(), Violation> {
        if self.rolling.required.is_empty() {
            return Ok(());
        }
        let catalogue = self.operator.newest().clone();
        let moves = catalogue.pending_moves(&|_| true);
        for ((id, partition), required) in self.rolling.required.clone() {
            let is_listed = moves.iter().any(|pending| pending.partition == partition);
            let process = self.index_of.get(&id).and_then(|&node| self.nodes[node].process.as_ref());
            let replica = process.and_then(|process| process.shard.causal(partition));
            let is_member = catalogue.replica_sets[&partition].members.contains_key(&id);
            let Some(replica) = replica.filter(|_| is_member && !is_listed) else { continue };
            if !replica.durable().includes(&required) {
                let held = replica.durable();
                let text =
                    format!("no move is listed, but node {} holds only {held:?} of {required:?}", id.0);
                return Err(Violation::new("complete copies", text));
            }
            self.counters.add("check.rebuilt_copies");
            self.rolling.required.remove(&(id, partition));
        }
        Ok(())
    }
}
