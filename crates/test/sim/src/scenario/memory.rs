//! Scenarios of [`Focus::Memory`]: nodes run out of memory during the usual faults of some strategy.
//! In those of [`Focus::Room`], copies would fill them.

use super::draw::planned;
use super::{Fault, Focus, Scenario};
use crate::clock::{MILLISECOND, SECOND, TrueTime};
use crate::random::Random;

pub const FILLED_AT: TrueTime = 7 * SECOND;

impl Scenario {
    pub(super) fn draw_nearly_full(random: &mut Random) -> Scenario {
        use Focus::{Elections, Leaderless, Merged, Primary};
        let base = Scenario::draw_focused(
            *random.pick(&[Elections, Elections, Primary, Merged, Leaderless]),
            random,
        );
        let (nodes, usual) = (random.between(4, 6) as usize, random.between(55, 85));
        let (at, loss) = (FILLED_AT + SECOND, *random.pick(&[Fault::Leave, Fault::Crash]));
        let mut faults = vec![planned(loss, at, 16 * SECOND, random)];
        for fault in [Fault::CrashCatalogueLeader, Fault::Crash].into_iter().take(random.index(3)) {
            faults.push(planned(fault, at + random.between(100, 9000) * MILLISECOND, SECOND / 2, random));
        }
        faults.sort_by_key(|planned| planned.at);
        let mut scenario = Scenario {
            nodes,
            founders: 0,
            partitions: random.between(4, 8) as u32,
            replication_factor: 3,
            groups: random.chance(400).then_some(4),
            clients: 2,
            filled_percent: (0..nodes).map(|_| *random.pick(&[usual, usual, usual, 30, 88])).collect(),
            sync_time: base.sync_time.iter().cycle().take(nodes).copied().collect(),
            breaks_until: at + 16 * SECOND,
            faults,
            ..base
        };
        // The clients add little data.
        scenario.workload.think = 300 * MILLISECOND;
        scenario.copy_percent = *random.pick(&[None, Some(10), Some(25), Some(50)]);
        if !scenario.merged && scenario.leaderless.is_none() && random.chance(500) {
            scenario.spares_cache = true;
            scenario.avoid_expiry();
        }
        scenario
    }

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
