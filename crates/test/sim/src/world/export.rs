//! A simulated Redis replica that follows the cluster ([`consort_cluster::export`]) through
//! changing nodes, resumes after interruptions, and starts over whenever its export ends.
//!
//! The checks are that the initial copy has no key twice, that no reply is older than the writes acknowledged
//! before its request, and that the follower ends up with the cluster's data without restarting to get it.

use std::collections::BTreeMap;

use bytes::Bytes;
use consort_cluster::Reply;
use consort_cluster::contract::Input;
use consort_cluster::export::{Checkpoint, Export, Step};
use consort_cluster::model::export::{End, ExportReply};
use consort_cluster::model::request::RequestId;
use consort_data::KeyLocator;
use consort_data::rdb::Dumped;
use consort_types::{PartitionId, Time, planted};

use super::stages::Stage;
use super::{Event, World};
use crate::bug::Bug;
use crate::clock::MILLISECOND;
use crate::oracle::Violation;

#[derive(Debug, Default)]
pub struct Follower {
    export: Option<Export>,
    checkpoint: Option<Checkpoint>,
    node: usize,
    /// By node, generation and id: the group, and the term and index of its last acknowledged write then.
    in_flight: BTreeMap<(usize, u64, RequestId), (PartitionId, (u64, u64))>,
    keys: BTreeMap<Bytes, Dumped>,
    is_copied: bool,
    /// According to the export, all writes acknowledged before this time have arrived.
    complete_at: Time,
}

impl World {
    pub(super) fn on_export_turn(&mut self) -> Result<(), Violation> {
        if matches!(self.stages.current, Stage::Rest | Stage::Over) {
            return Ok(());
        }
        let pause = self.random.between(MILLISECOND, 40 * MILLISECOND);
        self.queue.push(self.at + pause, Event::ExportTurn);
        let is_gone = |(node, generation, _): &(usize, u64, RequestId)| {
            self.nodes[*node].generation != *generation || self.nodes[*node].process.is_none()
        };
        for request in self.workloads.follower.in_flight.keys().copied().filter(is_gone).collect::<Vec<_>>() {
            self.on_export_reply(request, &Reply::Unknown("the node crashed".into()))?;
        }
        // It stays with one node for some seconds, and so on one side of a network partition.
        if self.nodes[self.workloads.follower.node].process.is_none() || self.random.chance(5) {
            let members = self.member_nodes();
            self.workloads.follower.node = *self.random.pick(&members);
            self.interrupt_export();
        }
        let node = self.workloads.follower.node;
        let (generation, now) = (self.nodes[node].generation, self.nodes[node].now(self.at));
        let Some(process) = &self.nodes[node].process else { return Ok(()) };
        // It learns of catalogue changes late, as a node cut off from the catalogue would.
        let is_newest = process.placement.epoch >= self.operator.newest().epoch;
        if is_newest && self.random.chance(100) {
            let placed = (process.placement.clone(), Time(self.at));
            if let Follower { export: None, checkpoint: Some(checkpoint), .. } = &self.workloads.follower {
                self.workloads.follower.export =
                    Export::resume(vec!["*".into()], usize::MAX, placed.clone(), checkpoint);
                match self.workloads.follower.export {
                    Some(_) => self.counters.add("export.resumed"),
                    None => self.end_export(End::Keyspaces),
                }
            }
            let outcome = match &mut self.workloads.follower.export {
                Some(export) => export.update_placement(placed),
                None => Export::new(vec!["*".into()], usize::MAX, placed).map(|export| {
                    self.workloads.follower.export = Some(export);
                }),
            };
            outcome.unwrap_or_else(|end| self.end_export(end));
        }
        let (has_room, mut steps) = (self.random.chance(800), Vec::new());
        let Some(export) = &mut self.workloads.follower.export else { return Ok(()) };
        for (group, call) in export.poll(Time(self.at), has_room, &mut steps) {
            let Some(process) = self.process(node, generation) else { break };
            let request = process.frontend.request(group, call, now);
            let acknowledged = self.oracles.acknowledged.last.get(&group).copied().unwrap_or_default();
            self.workloads.follower.in_flight.insert((node, generation, request.id), (group, acknowledged));
            self.enqueue(node, generation, Input::Request(request));
        }
        self.apply_export_steps(steps)
    }

    /// Ignores replies that do not belong to the export.
    pub(super) fn on_export_reply(
        &mut self,
        request: (usize, u64, RequestId),
        reply: &Reply,
    ) -> Result<(), Violation> {
        let Some((group, acknowledged)) = self.workloads.follower.in_flight.remove(&request) else {
            return Ok(());
        };
        let answer = ExportReply::from_reply(reply);
        self.log(|| format!("export receives from group {:x}: {answer:?}", group.0));
        if let Some(ExportReply::Batch(batch)) = answer
            && (batch.position.term, batch.position.index) < acknowledged
            // A primary deposed by force may not know it yet.
            && self.counters.get("fault.force") == 0
        {
            let text = format!(
                "group {:x} answers as of {:?}, but {acknowledged:?} was acknowledged",
                group.0, batch.position
            );
            return Err(Violation::new("export", text));
        }
        let (Some(export), mut steps) = (&mut self.workloads.follower.export, Vec::new()) else {
            return Ok(());
        };
        let outcome = export.handle_reply(group, reply, Time(self.at), &mut steps);
        self.apply_export_steps(steps)?;
        outcome.unwrap_or_else(|end| self.end_export(end));
        Ok(())
    }

    /// As when the connection breaks. An export without a checkpoint stays, so that long copies finish.
    fn interrupt_export(&mut self) {
        let Follower { export, checkpoint: Some(checkpoint), in_flight, .. } = &mut self.workloads.follower
        else {
            return;
        };
        let Some(export) = export.take_if(|_| self.stages.current == Stage::Break) else { return };
        in_flight.clear();
        checkpoint.latest = Some(export.latest_positions());
        if planted!(self.scenario.raft(), Bug::ExportResumesTooLate) {
            checkpoint.positions = export.latest_positions();
        }
    }

    fn end_export(&mut self, end: End) {
        self.log(|| format!("export ends: {end}"));
        self.counters.add(match end {
            End::Behind => "export.ended_behind",
            End::RolledBack => "export.ended_taken_back",
            End::Keyspaces | End::Merged | End::TooLarge | End::TooSlow => "export.ended_otherwise",
        });
        self.workloads.follower = Follower { node: self.workloads.follower.node, ..Follower::default() };
    }

    fn apply_export_steps(&mut self, steps: Vec<Step>) -> Result<(), Violation> {
        for step in steps {
            match step {
                Step::Key(key, _)
                    if !self.workloads.follower.is_copied
                        && self.workloads.follower.keys.contains_key(&key) =>
                {
                    return Err(Violation::new(
                        "export",
                        format!("{key:?} appears twice in the initial copy"),
                    ));
                }
                Step::Key(key, Some(dumped)) => {
                    self.counters.add("export.values");
                    self.workloads.follower.keys.insert(key, dumped);
                }
                Step::Key(key, None) => {
                    self.counters.add("export.deletions");
                    self.workloads.follower.keys.remove(&key);
                }
                Step::Copied => {
                    self.counters.add("export.copies");
                    self.workloads.follower.is_copied = true;
                }
                Step::Complete(at) => {
                    self.workloads.follower.complete_at = at;
                    // The saved checkpoint is seldom the latest.
                    if self.at.is_multiple_of(4)
                        && let Some(checkpoint) =
                            self.workloads.follower.export.as_ref().and_then(Export::checkpoint)
                    {
                        self.workloads.follower.checkpoint = Some(checkpoint);
                    }
                }
                Step::Consistent => {}
            }
        }
        Ok(())
    }

    /// Whether the follower reports having caught up; if so, its data must equal the cluster's. Keys with a
    /// TTL are skipped because they keep changing.
    pub(super) fn export_is_complete(&mut self) -> Result<bool, Violation> {
        if !self.scenario.exports {
            return Ok(true);
        }
        if self.workloads.follower.complete_at < Time(self.stages.began) {
            return Ok(false);
        }
        let (placement, mut cluster_keys) = (self.operator.newest().placement(), BTreeMap::new());
        for process in self.nodes.iter().filter_map(|node| Some((node.id, node.process.as_ref()?))) {
            let led = placement.all().filter(|group| process.1.shard.leader(*group) == Some(process.0));
            for (group, table) in led.filter_map(|group| Some((group, process.1.shard.table(group)?))) {
                let keys = table.entries_from(0).map(|(_, entry)| Bytes::copy_from_slice(entry.key));
                let own = keys.filter(|key| placement.keyspace_of(key) == group.keyspace());
                cluster_keys
                    .extend(own.filter_map(|key| Some((key.clone(), Dumped::from_table(table, &key, 0)?))));
            }
        }
        let is_persistent = |dumped: &&Dumped| dumped.expire_at_ms.is_none();
        for key in cluster_keys.keys().chain(self.workloads.follower.keys.keys()) {
            let (expected, actual) = (
                cluster_keys.get(key).filter(is_persistent),
                self.workloads.follower.keys.get(key).filter(is_persistent),
            );
            if expected != actual {
                return Err(Violation::new(
                    "export",
                    format!("{key:?} is {expected:?} in the cluster but {actual:?} at the follower"),
                ));
            }
        }
        self.counters.add("check.export");
        Ok(true)
    }
}
