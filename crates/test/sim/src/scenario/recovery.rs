//! Scenarios of [`Focus::Recovery`]: the usual faults of some strategy, the loss of a majority, and more
//! faults while the survivors recover. [`Focus::Returns`] and [`Focus::Residency`] choose the survivor.

use super::draw::planned;
use super::{Fault, Focus, PlannedFault, Scenario};
use crate::clock::{MILLISECOND, SECOND, TrueTime};
use crate::random::Random;

impl Scenario {
    pub(super) fn draw_with_lost_quorum(random: &mut Random) -> Scenario {
        use Focus::{Elections, Leaderless, Members, Merged, Moves, Primary, Splits};
        const BEFORE: [Fault; 5] =
            [Fault::Crash, Fault::CutIsolated, Fault::CutHalves, Fault::Split, Fault::Move];
        const DURING: [Fault; 7] = [
            Fault::Crash,
            Fault::CrashAll,
            Fault::CrashNewLeader,
            Fault::CutIsolated,
            Fault::LinkBad,
            Fault::DiskSlow,
            Fault::Pause,
        ];
        let base =
            *random.pick(&[Splits, Splits, Moves, Members, Elections, Primary, Primary, Merged, Leaderless]);
        let mut scenario = Scenario::draw_focused(base, random);
        let lost_at = random.between(3000, 9000) * MILLISECOND;
        scenario.breaks_until = lost_at + 6 * SECOND;
        // A pipeline's write may be lost before it is read back.
        scenario.workload.weights[7] = 0;
        let loses_disk = |fault| matches!(fault, Fault::Rebuild | Fault::LyingSync | Fault::BitRot);
        scenario.faults.retain(|planned| planned.at < lost_at && !loses_disk(planned.fault));
        // The survivors should differ, and be in the middle of something.
        for _ in 0..random.between(1, 4) {
            let (fault, at) = (*random.pick(&BEFORE), lost_at - random.between(1, 2000) * MILLISECOND);
            let lasts = lost_at - at + random.between(0, 1000) * MILLISECOND;
            scenario.faults.push(planned(fault, at, lasts, random));
        }
        let patience = *random.pick(&[0, 0, 4 * SECOND]);
        if patience > 0 {
            scenario.snapshot_log_bytes = 1 << 10;
        }
        scenario.faults.push(planned(Fault::LoseQuorum, lost_at, patience, random));
        for _ in 0..random.between(0, 8) {
            let (fault, at) = (*random.pick(&DURING), lost_at + random.between(1, 5000) * MILLISECOND);
            scenario.faults.push(planned(fault, at, random.between(10, 800) * MILLISECOND, random));
        }
        scenario.faults.sort_by_key(|planned| planned.at);
        scenario
    }

    pub(super) fn draw_with_returning_survivor(random: &mut Random) -> Scenario {
        let mut scenario =
            Scenario { keyspace_moves: random.chance(750), clients: 2, ..Scenario::draw(random) };
        (scenario.nodes, scenario.replication_factor) = (3, 3);
        scenario.sync_time.truncate(3);
        scenario.snapshot_log_bytes = *random.pick(&[1 << 10, 1 << 20]);
        let node = Some(random.between(1, 3) as usize);
        let (at, lasts) =
            (random.between(1500, 4000) * MILLISECOND, random.between(1500, 5000) * MILLISECOND);
        let absence = *random.pick(&[Fault::Crash, Fault::CutIsolated]);
        scenario.faults = vec![PlannedFault { node, ..planned(absence, at, lasts, random) }];
        if !scenario.keyspace_moves || random.chance(200) {
            scenario.faults.push(planned(Fault::Split, at + random.below(lasts / 2), 0, random));
        }
        let catching_up = *random.pick(&[100, 400, 1500]) * MILLISECOND;
        let lost_at = at + lasts + random.below(catching_up);
        scenario.lose_quorum_at(lost_at, node, random);
        scenario
    }

    pub(super) fn draw_with_lost_regions(random: &mut Random) -> Scenario {
        let mut scenario = Scenario::draw_with_regions(random);
        let lost_at = random.between(3000, 6000) * MILLISECOND;
        // A change of regions that is cut short leaves copies outside them.
        scenario.faults.retain(|planned| {
            planned.at < lost_at && matches!(planned.fault, Fault::Crash | Fault::CutRegion)
        });
        // The third node is in the region that never has a copy.
        scenario.lose_quorum_at(lost_at, Some(3), random);
        scenario
    }

    /// The survivor restarts up to twice during the recovery.
    fn lose_quorum_at(&mut self, lost_at: TrueTime, node: Option<usize>, random: &mut Random) {
        self.breaks_until = lost_at + 4 * SECOND;
        self.workload.weights[7] = 0;
        self.faults.push(PlannedFault { node, ..planned(Fault::LoseQuorum, lost_at, 0, random) });
        for _ in 0..random.below(3) {
            let at = lost_at + random.between(1, 3500) * MILLISECOND;
            self.faults.push(PlannedFault { node, ..planned(Fault::Crash, at, 100 * MILLISECOND, random) });
        }
        self.faults.sort_by_key(|planned| planned.at);
    }
}
