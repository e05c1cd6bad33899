//! Scenarios of [`Focus::Keyspaces`](super::Focus::Keyspaces): keyspaces are created, altered and dropped.

use super::{Fault, Scenario};
use crate::clock::SECOND;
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
        scenario
    }
}
