//! Scenarios of [`Focus::Folders`]: those of another focus, while data folders are copied, put back and
//! started twice.

use super::draw::planned;
use super::{Fault, Focus, Scenario};
use crate::clock::{MILLISECOND, SECOND};
use crate::random::Random;

impl Scenario {
    pub(super) fn draw_with_copied_folders(random: &mut Random) -> Scenario {
        use Fault::{CloneNode, CopyFolders, Crash, CrashAll, RestoreFolder};
        use Focus::{Disk, Elections, Leaderless, Merged, Pauses, Primary, Relaxed};
        let base = *random.pick(&[Elections, Pauses, Primary, Relaxed, Merged, Leaderless, Disk]);
        let mut scenario = Scenario::draw_focused(base, random);
        let mut at = SECOND;
        while at + 3 * SECOND < scenario.breaks_until {
            let between = random.chance(400).then(|| *random.pick(&[Crash, CrashAll]));
            let last = *random.pick(&[RestoreFolder, RestoreFolder, CloneNode]);
            for fault in [CopyFolders].into_iter().chain(between).chain([last]) {
                scenario.faults.push(planned(fault, at, random.between(10, 500) * MILLISECOND, random));
                at += *random.pick(&[1, 20, 300, 1200]) * MILLISECOND;
            }
            at += random.between(1, 4) * SECOND;
        }
        scenario.faults.sort_by_key(|planned| planned.at);
        scenario
    }

    pub(crate) fn copies_folders(&self) -> bool {
        self.faults.iter().any(|planned| planned.fault == Fault::CopyFolders)
    }
}
