//! Scenarios of [`Focus::Recovery`]: the usual faults of some strategy, the loss of a majority, and more
//! faults while the survivors recover.

use super::draw::planned;
use super::{Fault, Focus, Scenario};
use crate::clock::{MILLISECOND, SECOND};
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
}
