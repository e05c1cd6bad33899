//! Scenarios of [`Focus::Clocks`]: clock faults on top of the usual faults of some strategy.

use consort_cluster::model::consistency::Consistency;
use consort_raft::group::Acknowledgement;

use super::draw::planned;
use super::{Fault, Focus, PlannedFault, Scenario};
use crate::clock::{MILLISECOND, SECOND};
use crate::random::Random;

impl Scenario {
    /// Leases are not for machines whose clocks stop.
    pub(super) fn suits_leases(&self) -> bool {
        self.faults.iter().all(|planned| planned.fault != Fault::Freeze)
    }

    pub(super) fn draw_with_wrong_clocks(random: &mut Random) -> Scenario {
        const STRATEGIES: [Option<Focus>; 7] = [
            None,
            None,
            Some(Focus::Primary),
            Some(Focus::Merged),
            Some(Focus::Leaderless),
            Some(Focus::Sloppy),
            Some(Focus::Reads),
        ];
        let fault = *random.pick(&[Fault::WallStep, Fault::WallStep, Fault::WallStepMajority, Fault::Freeze]);
        let strategy = match fault == Fault::Freeze && random.chance(500) {
            true => Some(Focus::Reads),
            false => *random.pick(&STRATEGIES),
        };
        let draw = || match strategy {
            Some(strategy) => Scenario::draw_focused(strategy, random),
            None => Scenario::draw(random),
        };
        // `ACK async` and bounded reads promise nothing if a clock stops.
        let mut scenario = std::iter::repeat_with(draw)
            .find(|drawn| fault != Fault::Freeze || drawn.acknowledgement != Some(Acknowledgement::Async))
            .expect("it is endless");
        if fault == Fault::Freeze {
            scenario.workload.levels.retain(|level| !matches!(level, Consistency::Bounded(_)));
        }
        scenario.wall_trusted = false;
        scenario.most_clocks_right = fault == Fault::WallStep;
        // Keys must outlive the tolerance for an early expiry to show.
        scenario.workload.ttl_factor = 20;
        scenario.faults.retain(|planned| planned.fault != Fault::WallJump);
        // Always the same node, so that the wrong clocks stay a minority.
        let node = scenario.most_clocks_right.then(|| 1 + random.index(scenario.founders()));
        let mut at = random.between(1, 3) * SECOND;
        while at < scenario.breaks_until {
            let lasts = random.between(300, 6000) * MILLISECOND;
            scenario.faults.push(PlannedFault { node, ..planned(fault, at, lasts, random) });
            at += lasts + random.between(100, 4000) * MILLISECOND;
        }
        scenario.faults.sort_by_key(|planned| planned.at);
        scenario
    }
}
