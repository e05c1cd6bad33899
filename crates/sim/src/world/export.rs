//! A Redis that follows the cluster ([`replication::export`]), through one node after another, and begins anew whenever its export ends.
//!
//! Judged is that a copy has no key twice, that no answer is older than what was acknowledged before its question, and that in the end the follower has what the
//! cluster has, without having begun anew for that.

use std::collections::BTreeMap;

use bytes::Bytes;
use consort_core::{PartitionId, Time};
use consort_data::Homes;
use consort_data::rdb::Dumped;
use consort_replication::Reply;
use consort_replication::client::export::{Answer, End, Export, Step};
use consort_replication::contract::Input;
use consort_replication::model::request::RequestId;

use super::stages::Stage;
use super::{Event, World};
use crate::clock::MILLISECOND;
use crate::oracle::Violation;

/// See the module.
#[derive(Debug, Default)]
pub struct Follower {
    export: Option<Export>,
    /// Through which it asks.
    node: usize,
    /// By node, its life and request: of which group, and the term and index of a write to it that had been acknowledged last.
    asked: BTreeMap<(usize, u64, RequestId), (PartitionId, (u64, u64))>,
    keys: BTreeMap<Bytes, Dumped>,
    is_copied: bool,
    /// The export says that all is here that was acknowledged before this.
    complete: Time,
}

impl World {
    pub(super) fn on_export_turn(&mut self) -> Result<(), Violation> {
        if matches!(self.stage, Stage::Rest | Stage::Over) {
            return Ok(());
        }
        let pause = self.random.between(MILLISECOND, 40 * MILLISECOND);
        self.queue.push(self.at + pause, Event::ExportTurn);
        let is_gone = |(node, life, _): &(usize, u64, RequestId)| {
            self.nodes[*node].life != *life || self.nodes[*node].process.is_none()
        };
        for request in self.follower.asked.keys().copied().filter(is_gone).collect::<Vec<_>>() {
            self.on_export_reply(request, &Reply::Unknown("the node has died".into()))?;
        }
        // It stays with a node for some seconds, and so on one side of a cut.
        if self.nodes[self.follower.node].process.is_none() || self.random.chance(5) {
            let inside = self.inside();
            self.follower.node = *self.random.pick(&inside);
        }
        let node = self.follower.node;
        let (life, now) = (self.nodes[node].life, self.nodes[node].now(self.at));
        let Some(process) = &self.nodes[node].process else { return Ok(()) };
        // It hears of changes of the catalogue late, as a node may that is cut off from it.
        let is_newest = process.placement.epoch >= self.operator.newest().epoch;
        if is_newest && self.random.chance(100) {
            let placed = (process.placement.clone(), Time(self.at));
            let outcome = match &mut self.follower.export {
                Some(export) => export.place(placed),
                None => Export::new(vec!["*".into()], usize::MAX, placed).map(|export| {
                    self.follower.export = Some(export);
                }),
            };
            outcome.unwrap_or_else(|end| self.end_export(end));
        }
        let (room, mut steps) = (self.random.chance(800), Vec::new());
        let Some(export) = &mut self.follower.export else { return Ok(()) };
        for (group, call) in export.ask(Time(self.at), room, &mut steps) {
            let Some(process) = self.process(node, life) else { break };
            let request = process.front.request(group, call, now);
            let acknowledged = self.last_acknowledged.get(&group).copied().unwrap_or_default();
            self.follower.asked.insert((node, life, request.id), (group, acknowledged));
            self.take_in(node, life, Input::Request(request));
        }
        self.follow(steps)
    }

    /// A node has answered, perhaps the follower.
    pub(super) fn on_export_reply(
        &mut self,
        request: (usize, u64, RequestId),
        reply: &Reply,
    ) -> Result<(), Violation> {
        let Some((group, acknowledged)) = self.follower.asked.remove(&request) else { return Ok(()) };
        let answer = Answer::of(reply);
        self.tell(|| format!("the export hears of group {:x}: {answer:?}", group.0));
        if let Some(Answer::Told(told)) = answer
            && (told.place.term, told.place.index) < acknowledged
            // Who was passed over by force may not know that.
            && self.counters.get("fault.force") == 0
        {
            let text = format!(
                "group {:x} answers as of {:?}, and {acknowledged:?} was acknowledged",
                group.0, told.place
            );
            return Err(Violation::new("export", text));
        }
        let (Some(export), mut steps) = (&mut self.follower.export, Vec::new()) else { return Ok(()) };
        let outcome = export.hear(group, reply, Time(self.at), &mut steps);
        self.follow(steps)?;
        outcome.unwrap_or_else(|end| self.end_export(end));
        Ok(())
    }

    fn end_export(&mut self, end: End) {
        self.tell(|| format!("the export ends: {end}"));
        self.counters.add(match end {
            End::Behind => "export.ended_behind",
            End::TakenBack => "export.ended_taken_back",
            End::Keyspaces | End::Merged | End::TooLarge | End::TooSlow => "export.ended_otherwise",
        });
        self.follower = Follower { node: self.follower.node, ..Follower::default() };
    }

    fn follow(&mut self, steps: Vec<Step>) -> Result<(), Violation> {
        for step in steps {
            match step {
                Step::Key(key, _) if !self.follower.is_copied && self.follower.keys.contains_key(&key) => {
                    return Err(Violation::new("export", format!("{key:?} is twice in the copy")));
                }
                Step::Key(key, Some(dumped)) => {
                    self.counters.add("export.values");
                    self.follower.keys.insert(key, dumped);
                }
                Step::Key(key, None) => {
                    self.counters.add("export.deletions");
                    self.follower.keys.remove(&key);
                }
                Step::Copied => {
                    self.counters.add("export.copies");
                    self.follower.is_copied = true;
                }
                Step::Complete(at) => self.follower.complete = at,
            }
        }
        Ok(())
    }

    /// Once all replicas hold the same: has the follower said that it has all, and is that so? Keys that expire go on changing, and are left out.
    ///
    /// # Errors
    /// It has said so, and has something else.
    pub(super) fn export_is_complete(&mut self) -> Result<bool, Violation> {
        if !self.scenario.exports {
            return Ok(true);
        }
        if self.follower.complete < Time(self.stage_began) {
            return Ok(false);
        }
        let (placement, mut held) = (self.operator.newest().placement(), BTreeMap::new());
        for process in self.nodes.iter().filter_map(|node| Some((node.id, node.process.as_ref()?))) {
            let led = placement.all().filter(|group| process.1.shard.leader(*group) == Some(process.0));
            for (group, table) in led.filter_map(|group| Some((group, process.1.shard.table(group)?))) {
                let keys = table.entries_from(0).map(|(_, entry)| Bytes::copy_from_slice(entry.key));
                let own = keys.filter(|key| placement.keyspace_of(key) == group.keyspace());
                held.extend(own.filter_map(|key| Some((key.clone(), Dumped::of(table, &key)?))));
            }
        }
        let stays = |dumped: &&Dumped| dumped.expire_at_ms.is_none();
        for key in held.keys().chain(self.follower.keys.keys()) {
            let (here, there) = (held.get(key).filter(stays), self.follower.keys.get(key).filter(stays));
            if here != there {
                return Err(Violation::new(
                    "export",
                    format!("{key:?} holds {here:?}, and {there:?} at the follower"),
                ));
            }
        }
        self.counters.add("check.export");
        Ok(true)
    }
}
