//! Scenarios of [`Focus::CatchUp`](super::Focus::CatchUp).

use super::draw::planned;
use super::{Fault, PlannedFault, Scenario};
use crate::clock::{MILLISECOND, SECOND};
use crate::network::Profile;
use crate::random::Random;

impl Scenario {
    pub(super) fn draw_with_short_absences(random: &mut Random) -> Scenario {
        let mut scenario = Scenario {
            nodes: 3,
            replication_factor: 3,
            partitions: 1,
            clients: 2,
            reclaims: true,
            catches_up: true,
            network: Profile::reliable(),
            sync_time: vec![(50_000, MILLISECOND); 3],
            breaks_until: 14 * SECOND,
            faults: Vec::new(),
            ..Scenario::draw(random)
        };
        scenario.workload.think = 100 * MILLISECOND;
        scenario.consensus.memory_tail_bytes = 0;
        // A leader that has restarted has no entries from before its snapshot, so only one node restarts.
        let node = Some(random.between(2, 3) as usize);
        for at in [5 * SECOND, 10 * SECOND] {
            let absence = *random.pick(&[Fault::Crash, Fault::CutOneWay]);
            let (lasts, handover) = (3 * SECOND, at + random.between(500, 2900) * MILLISECOND);
            scenario.faults.push(PlannedFault { node, ..planned(absence, at, lasts, random) });
            let other = node.map(|node| 5 - node);
            scenario
                .faults
                .push(PlannedFault { node: other, ..planned(Fault::Transfer, handover, 0, random) });
        }
        scenario
    }
}
