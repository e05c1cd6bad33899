//! Scenarios of [`Focus::Busy`]: workers are busy or stuck for seconds.

use super::draw::planned;
use super::{Fault, Focus, Scenario};
use crate::clock::{MILLISECOND, SECOND, TrueTime};
use crate::network::Profile;
use crate::random::Random;

/// The simulated `timing.busy_timeout`.
pub(crate) const BUSY_LIMIT: TrueTime = 4 * SECOND;
/// The time in which a silent leader must be replaced when nothing else is wrong.
pub(crate) const FAILOVER_TIME: TrueTime = 5 * SECOND / 2;

impl Scenario {
    pub(super) fn draw_with_busy_workers(random: &mut Random) -> Scenario {
        use Focus::{Leaderless, Merged, Moves, Primary, Reads, Relaxed, Splits, Upgrades};
        let is_calm = random.chance(400);
        let bases: &[Focus] = match is_calm {
            true => &[Primary],
            false => &[Primary, Primary, Relaxed, Reads, Moves, Splits, Merged, Leaderless, Upgrades],
        };
        let mut scenario = match random.chance(400) {
            true => Scenario::draw(random),
            false => Scenario::draw_focused(*random.pick(bases), random),
        };
        let longest = BUSY_LIMIT + FAILOVER_TIME + SECOND;
        if is_calm {
            scenario.faults.clear();
            scenario.network = Profile::reliable();
            scenario.sync_time = vec![(50_000, 2 * MILLISECOND); scenario.nodes];
            scenario.breaks_until = scenario.breaks_until.max(20 * SECOND);
        }
        let mut at = 4 * SECOND;
        while at + longest + BUSY_LIMIT + 2 * SECOND < scenario.breaks_until {
            let lasts = random.between(100, if is_calm { 3700 } else { 6000 }) * MILLISECOND;
            if random.chance(300) {
                // The group is quiesced when its leader becomes busy.
                scenario.faults.push(planned(Fault::Rest, at - SECOND, lasts / 2 + SECOND, random));
            }
            scenario.faults.push(planned(Fault::Busy, at, lasts, random));
            at += if is_calm { lasts + 2 * SECOND } else { random.between(lasts / 2, lasts + SECOND) };
        }
        // This one comes last, because the stall that it reports slows down later failovers.
        let last = *random.pick(&[Fault::Busy, Fault::Stuck]);
        scenario.faults.push(planned(last, at, longest, random));
        scenario.faults.sort_by_key(|planned| planned.at);
        scenario
    }

    /// Whether nothing but busy and stuck workers can cause an election.
    pub(crate) fn is_only_busy(&self) -> bool {
        self.network == Profile::reliable()
            && self.partial.is_none()
            && self
                .faults
                .iter()
                .all(|planned| matches!(planned.fault, Fault::Busy | Fault::Stuck | Fault::Rest))
    }
}
