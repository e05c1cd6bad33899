//! Scenarios of [`Focus::Regions`]: seven nodes in three regions, and a keyspace that is placed in two.

use serde::{Deserialize, Serialize};

use super::draw::planned;
use super::{Fault, Focus, Scenario};
use crate::clock::{MILLISECOND, SECOND};
use crate::network::{Profile, Sites};
use crate::random::Random;

/// Nodes are dealt to the regions `r0`, `r1` and `r2` in turn. The keyspace never has copies in `r2`.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Regions {
    /// `ACK-REGIONS`, or 0.
    pub acknowledging: u32,
    /// The witness, numbered from 1, or 0.
    pub witness: usize,
}

impl Regions {
    pub(crate) const COUNT: usize = 3;
}

impl Scenario {
    pub(super) fn draw_with_regions(random: &mut Random) -> Scenario {
        use Focus::{Elections, Hot, Leaderless, Members, Merged, Primary, Sloppy};
        let bases = [Members, Elections, Hot, Primary, Primary, Merged, Leaderless, Sloppy];
        let mut scenario = Scenario::draw_focused(*random.pick(&bases), random);
        (scenario.nodes, scenario.founders, scenario.replication_factor) = (7, 7, 3);
        scenario.partitions = scenario.partitions.min(2);
        scenario.sync_time = scenario.sync_time.iter().copied().cycle().take(7).collect();
        scenario.groups = Some(random.between(1, 2) as u8);
        scenario.leaderless.iter_mut().for_each(|options| options.replicas = 3);
        let may_count = scenario.merged || scenario.acknowledgement.is_some_and(|level| level.rank() > 0);
        scenario.regions = Some(Regions {
            acknowledging: if may_count && random.chance(600) { 2 } else { 0 },
            witness: *random.pick(&[0, 3, 5]),
        });
        scenario.sites = random.chance(500).then(|| Sites {
            count: Regions::COUNT.try_into().expect("it is not zero"),
            round_trip: *random.pick(&[30, 80]) * MILLISECOND,
            bytes_per_ms: 6_000,
            stall_per_mille: 0,
        });
        if random.chance(200) {
            scenario.network = Profile::reliable();
            scenario.breaks_until = 20 * SECOND;
            scenario.faults = vec![planned(Fault::CrashRegion, 3 * SECOND, 12 * SECOND, random)];
            return scenario;
        }
        let mut at = SECOND;
        while at < scenario.breaks_until {
            let kinds = [Fault::AlterRegions, Fault::CrashRegion, Fault::CutRegion, Fault::Crash];
            let (fault, lasts) = (*random.pick(&kinds), random.between(500, 9000) * MILLISECOND);
            scenario.faults.push(planned(fault, at, lasts, random));
            at += random.between(2000, 9000) * MILLISECOND;
        }
        scenario.faults.sort_by_key(|planned| planned.at);
        scenario
    }
}
