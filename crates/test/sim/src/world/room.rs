//! Fills the nodes, and checks that no copy takes one above its limit and that a repair waits only with an
//! alarm. A node's memory is the size of its tables here. The limits end with the faults.

use std::sync::Arc;

use consort_cluster::catalogue::{MemberState, NodeSizes, Sizes};
use consort_cluster::health::AlarmKind;
use consort_data::table::KEY_OVERHEAD_BYTES;

use super::{Stage, World};
use crate::clock::{MILLISECOND, SECOND, TrueTime};
use crate::oracle::Violation;
use crate::scenario::FILLED_AT;

/// The clients may add this much to a node that a repair has filled.
const GROWTH_BYTES: u64 = 16 << 10;
/// Covers an election and the wait of a restarted controller.
const ALARM_DUE: TrueTime = 8 * SECOND;

#[derive(Debug, Default)]
pub(super) struct Room {
    pub sizes: Sizes,
    limits: Vec<u64>,
    /// When a repair was last unnecessary, running or explained.
    explained_at: TrueTime,
}

impl World {
    fn sizes_of(&self, node: usize) -> Option<NodeSizes> {
        let process = self.nodes[node].process.as_ref()?;
        let limit = self.procedures.room.limits.get(node).filter(|_| self.stages.current == Stage::Break);
        let mut sizes = NodeSizes {
            limit_bytes: limit.copied().unwrap_or(0),
            partition_count: self.scenario.partitions,
            ..NodeSizes::default()
        };
        for status in process.shard.status() {
            sizes.record(status.partition, status.bytes, status.keys);
        }
        sizes.used_bytes = sizes.groups.values().map(|(bytes, keys)| bytes + keys * KEY_OVERHEAD_BYTES).sum();
        Some(sizes)
    }

    /// Runs at every tick. As in the server, reports are up to a second old.
    pub(super) fn step_room(&mut self) -> Result<(), Violation> {
        if self.scenario.filled_percent.is_empty() {
            return Ok(());
        }
        let (tick, nodes) = ((self.at / (100 * MILLISECOND)) as usize, 0..self.nodes.len());
        if (2 * SECOND..FILLED_AT - 2 * SECOND).contains(&self.at) {
            let set = |number| format!("set ballast:{tick}:{number} {}", "v".repeat(3000));
            self.send_unchecked(tick % nodes.end, (0..4).map(set).collect());
        }
        if self.at >= FILLED_AT && self.procedures.room.limits.is_empty() {
            let used = |node| self.sizes_of(node).map_or(0, |sizes| sizes.used_bytes).max(128 << 10);
            let limit = |(node, percent): (usize, &u64)| used(node) * 100 / percent;
            self.procedures.room.limits =
                nodes.clone().zip(&self.scenario.filled_percent).map(limit).collect();
        }
        for node in nodes.clone() {
            let (id, measured, now) =
                (self.nodes[node].id, self.sizes_of(node), self.nodes[node].now(self.at));
            let reports = Arc::make_mut(&mut self.procedures.room.sizes);
            match measured {
                Some(sizes)
                    if sizes.limit_bytes > 0 && sizes.used_bytes > sizes.limit_bytes + GROWTH_BYTES =>
                {
                    return Err(Violation::new("room", format!("copies overfill node {}: {sizes:?}", id.0)));
                }
                Some(sizes) if (tick + node).is_multiple_of(10) => _ = reports.insert(id, Arc::new(sizes)),
                Some(_) => {}
                None => _ = reports.entry(id).and_modify(|sizes| Arc::make_mut(sizes).is_stale = true),
            }
            for shard in self.nodes[node].process.iter_mut().flat_map(|process| &mut process.shard.0) {
                shard.set_sizes(self.procedures.room.sizes.clone(), now.time);
            }
        }
        let catalogue = self.operator.newest().clone();
        let is_gone = |node| catalogue.members.get(node).is_some_and(|it| it.state != MemberState::Active);
        let moves = catalogue.pending_moves(&|_| true);
        let is_due = !moves.is_empty()
            || catalogue.partitions.iter().any(|record| record.replicas.iter().any(is_gone));
        let is_running =
            moves.iter().any(|it| it.to.iter().all(|node| catalogue.involves(it.partition, *node)));
        let has_alarm =
            is_due && self.alarms_of(tick % nodes.end).iter().any(|it| it.kind == AlarmKind::NoRoom);
        self.counters.add_many("room.alarms", has_alarm.into());
        if !is_due || is_running || has_alarm {
            self.procedures.room.explained_at = self.at;
        }
        match self.at > self.procedures.room.explained_at + ALARM_DUE {
            true => Err(Violation::new("room", "a repair waits without an alarm".to_owned())),
            false => Ok(()),
        }
    }
}
