//! Scenarios of [`Focus::Sites`]: the nodes are in distant sites.

use super::{Focus, Scenario};
use crate::clock::{MILLISECOND, SECOND};
use crate::network::{Profile, Sites};
use crate::random::Random;

impl Scenario {
    pub(super) fn draw_with_sites(random: &mut Random) -> Scenario {
        use Focus::{Leaderless, Merged, Primary, Reads};
        let is_calm = random.chance(250);
        let mut scenario = match is_calm || random.chance(300) {
            true => Scenario::draw(random),
            false => Scenario::draw_focused(*random.pick(&[Primary, Reads, Merged, Leaderless]), random),
        };
        if is_calm {
            scenario.faults.clear();
            scenario.network = Profile::reliable();
            scenario.sync_time = vec![(50_000, 2 * MILLISECOND); scenario.nodes];
            scenario.breaks_until = 25 * SECOND;
        }
        scenario.sites = Some(Sites {
            count: (random.between(2, 3) as usize).try_into().expect("it is not zero"),
            round_trip: *random.pick(&[30, 80, 200]) * MILLISECOND,
            bytes_per_ms: *random.pick(&[500, 6_000]),
            stall_per_mille: *random.pick(&[0, 2, 10]),
        });
        scenario
    }
}
