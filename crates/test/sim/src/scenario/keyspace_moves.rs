//! Scenarios of [`Focus::Keyspaces`](super::Focus::Keyspaces): keyspaces are created, altered and dropped.

use super::draw::planned;
use super::{Fault, Scenario};
use crate::clock::{MILLISECOND, SECOND};
use crate::random::Random;

impl Scenario {
    pub(super) fn draw_with_keyspace_moves(random: &mut Random) -> Scenario {
        let mut scenario = Scenario { keyspace_moves: true, clients: 2, ..Scenario::draw(random) };
        if random.chance(300) {
            scenario.add_churn(random);
        }
        // A merged keyspace may lose writes with a disk. Moves need calm periods to reach their switch, where
        // the world injects more faults.
        let loses_disk = |fault| matches!(fault, Fault::LyingSync | Fault::BitRot | Fault::Rebuild);
        let share = *random.pick(&[100, 300, 600]);
        scenario.faults.retain(|planned| !loses_disk(planned.fault) && random.chance(share));
        scenario.faults.iter_mut().for_each(|planned| planned.lasts = planned.lasts.min(4 * SECOND));
        let at = random.between(1000, 5000) * MILLISECOND;
        match random.below(4) {
            // Moves must go on without this node, or make way for others.
            0 => scenario.faults.push(planned(Fault::Crash, at, random.between(4, 16) * SECOND, random)),
            1 => {
                scenario.breaks_until = at + 10 * SECOND;
                // A pipeline's write may be lost before it is read back.
                scenario.workload.weights[7] = 0;
                scenario.faults.retain(|planned| planned.at < at);
                scenario.faults.push(planned(Fault::LoseQuorum, at, 4 * SECOND, random));
            }
            _ => {}
        }
        scenario.faults.sort_by_key(|planned| planned.at);
        scenario
    }
}
