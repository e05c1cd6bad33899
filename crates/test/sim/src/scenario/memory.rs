//! Scenarios of [`Focus::Memory`]: nodes run out of memory during the usual faults of some strategy.

use super::draw::planned;
use super::{Fault, Focus, Scenario};
use crate::clock::{MILLISECOND, SECOND};
use crate::random::Random;

impl Scenario {
    pub(super) fn draw_with_memory_pressure(random: &mut Random) -> Scenario {
        use Focus::{Forced, Leaderless, Merged, Primary, Reads, Relaxed, Sloppy, Splits};
        let mut scenario = match random.chance(250) {
            true => Scenario::draw(random),
            false => {
                let base =
                    *random.pick(&[Primary, Relaxed, Forced, Splits, Reads, Merged, Leaderless, Sloppy]);
                Scenario::draw_focused(base, random)
            }
        };
        scenario.add_memory_faults(random);
        scenario
    }

    pub(super) fn add_memory_faults(&mut self, random: &mut Random) {
        self.memory = true;
        if random.chance(500) {
            self.faults.retain(|planned| !planned.fault.changes_members());
        }
        let mut at = random.between(1, 3) * SECOND;
        while at < self.breaks_until {
            let lasts = random.between(200, 2500) * MILLISECOND;
            self.faults.push(planned(Fault::MemoryFull, at, lasts, random));
            at += lasts + random.between(100, 6000) * MILLISECOND;
        }
        self.faults.sort_by_key(|planned| planned.at);
    }

    /// Whether every node holds a replica of every key at all times.
    pub(crate) fn is_fully_replicated(&self) -> bool {
        self.nodes == self.replication_factor
            && !self.faults.iter().any(|planned| planned.fault.changes_members())
    }
}

impl Fault {
    pub(super) fn changes_members(self) -> bool {
        use Fault::{BitRot, HastyRebuild, LyingSync, Members, Move, Rebuild, RollingRebuild};
        matches!(self, Members | Move | Rebuild | RollingRebuild | HastyRebuild | LyingSync | BitRot)
    }
}
