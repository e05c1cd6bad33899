//! Scenarios of [`Focus::Home`]: the nodes are dealt to the regions `r0` and `r1` in turn.

use serde::{Deserialize, Serialize};

use super::draw::{disk_speed, planned};
use super::{Fault, Scenario};
use crate::clock::{MILLISECOND, SECOND, TrueTime};
use crate::network::{Profile, Sites};
use crate::random::Random;

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TwoSites {}

impl Scenario {
    fn draw_on_two_sites(random: &mut Random) -> Scenario {
        let (nodes, replication_factor) = *random.pick(&[(4, 3), (5, 3), (6, 3), (6, 5), (6, 5)]);
        let count = 2.try_into().expect("it is not zero");
        let round_trip = *random.pick(&[10, 60]) * MILLISECOND;
        Scenario {
            nodes,
            replication_factor,
            sync_time: (0..nodes).map(|_| disk_speed(random)).collect(),
            clients: 3,
            groups: random.chance(250).then_some(2),
            sites: random.chance(700).then_some(Sites {
                count,
                round_trip,
                bytes_per_ms: 50_000,
                stall_per_mille: 0,
            }),
            two_sites: Some(TwoSites::default()),
            faults: Vec::new(),
            ..Scenario::draw(random)
        }
    }

    fn add_faults(&mut self, kinds: &[Fault], until: TrueTime, random: &mut Random) {
        let mut at = 2 * SECOND;
        while at < until {
            self.faults.push(planned(
                *random.pick(kinds),
                at,
                random.between(200, 4000) * MILLISECOND,
                random,
            ));
            at += random.between(300, 3000) * MILLISECOND;
        }
    }

    pub(super) fn draw_with_home(random: &mut Random) -> Scenario {
        use Fault::{Crash, CrashLeader, CrashRegion, CutRegion, Members, Rebuild, Split, SwitchHome};
        let mut scenario = Scenario { breaks_until: 18 * SECOND, ..Scenario::draw_on_two_sites(random) };
        if random.chance(300) {
            scenario.network = Profile::reliable();
            scenario.sync_time.fill((50_000, 2 * MILLISECOND));
            scenario.faults.push(planned(CutRegion, 12 * SECOND, 6 * SECOND, random));
        } else {
            let kinds =
                [SwitchHome, SwitchHome, CutRegion, CrashRegion, Crash, CrashLeader, Members, Rebuild, Split];
            scenario.add_faults(&kinds, scenario.breaks_until, random);
        }
        scenario
    }
}
