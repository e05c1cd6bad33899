//! Scenarios of [`Focus::Scrub`]: those of another focus, while files rot.

use super::draw::planned;
use super::{Fault, Focus, Scenario};
use crate::clock::{MILLISECOND, SECOND};
use crate::random::Random;

impl Scenario {
    pub(super) fn draw_with_rot(random: &mut Random) -> Scenario {
        use Focus::{Disk, Elections, Leaderless, Merged, Moves, Primary, Relaxed, Sloppy, Splits};
        let base = *random.pick(&[
            Elections, Moves, Splits, Primary, Relaxed, Merged, Merged, Leaderless, Sloppy, Sloppy, Disk,
        ]);
        let mut scenario = Scenario::draw_focused(base, random);
        // These assume that all other disks are intact.
        scenario
            .faults
            .retain(|planned| !matches!(planned.fault, Fault::Rebuild | Fault::LyingSync | Fault::BitRot));
        // The newest records do not rot, so small segments expose more of a short log.
        scenario.segment_bytes = *random.pick(&[4 << 10, scenario.segment_bytes]);
        let mut at = 2 * SECOND;
        while at < scenario.breaks_until {
            let lasts = *random.pick(&[0, 0, 0, 20, 400]) * MILLISECOND;
            scenario.faults.push(planned(Fault::Rot, at, lasts, random));
            at += random.between(200, 4000) * MILLISECOND;
        }
        scenario.faults.push(planned(Fault::Rot, scenario.breaks_until - MILLISECOND, 0, random));
        scenario.faults.sort_by_key(|planned| planned.at);
        scenario
    }

    pub(crate) fn scrubs(&self) -> bool {
        self.faults.iter().any(|planned| planned.fault == Fault::Rot)
    }
}
