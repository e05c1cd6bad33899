//! Scenarios of [`Focus::Home`], [`Focus::Disaster`] and [`Focus::Neighbours`].
//! The nodes are dealt to the regions `r0` and `r1` in turn.

use consort_raft::group::Acknowledgement;
use serde::{Deserialize, Serialize};

use super::draw::{disk_speed, planned};
use super::{Fault, Focus, Scenario};
use crate::clock::{MILLISECOND, SECOND, TrueTime};
use crate::network::{Profile, Sites};
use crate::program::Program;
use crate::random::Random;

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TwoSites {
    /// The keyspace has `REGIONS` and `ACK-REGIONS 2`.
    #[serde(default)]
    pub has_own_rule: bool,
}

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

    pub(super) fn draw_with_neighbours(random: &mut Random) -> Scenario {
        use Fault::{Crash, CrashLeader, CutOneWay, Rebuild, Split};
        use Focus::{Collections, Elections, Merged, Primary, Renames};
        let Scenario { sites, two_sites, .. } = Scenario::draw_on_two_sites(random);
        let mut scenario = Scenario {
            nodes: 5,
            founders: 5,
            replication_factor: 5,
            sync_time: (0..5).map(|_| disk_speed(random)).collect(),
            // Slices are as small.
            snapshot_log_bytes: *random.pick(&[256, 4096]),
            sites,
            two_sites,
            // Donors and homes need the newest cluster version.
            upgrades: false,
            upgrades_from: None,
            breaks_until: 16 * SECOND,
            faults: Vec::new(),
            ..Scenario::draw_focused(
                *random.pick(&[Collections, Elections, Merged, Primary, Renames, Renames]),
                random,
            )
        };
        let kinds = [Rebuild, Rebuild, Rebuild, Crash, Crash, CrashLeader, CutOneWay, Split];
        scenario.add_faults(&kinds, scenario.breaks_until, random);
        if scenario.acknowledgement == Some(Acknowledgement::Async) {
            // As for `Focus::Primary`.
            scenario.faults.retain(|planned| planned.fault != Rebuild);
        }
        scenario
    }

    pub(super) fn draw_with_ack_regions(random: &mut Random) -> Scenario {
        use Fault::*;
        let mut scenario = Scenario::draw_on_two_sites(random);
        scenario.two_sites = Some(TwoSites { has_own_rule: scenario.groups.is_some() && random.chance(500) });
        scenario.all_read_locally = random.chance(300);
        scenario.faults.push(planned(AckRegions, 3 * SECOND, 0, random));
        if random.chance(200) {
            scenario.two_sites = Some(TwoSites::default());
            (scenario.network, scenario.breaks_until) = (Profile::reliable(), 24 * SECOND);
            scenario.sync_time.fill((50_000, 2 * MILLISECOND));
            let crash = *random.pick(&[CrashCatalogueLeader, CrashAll, CrashLeader]);
            for (fault, at, lasts) in [(CutRegion, 10, 14), (crash, 12, 1), (AckRegions, 15, 0)] {
                scenario.faults.push(planned(fault, at * SECOND, lasts * SECOND, random));
            }
            return scenario;
        }
        let mut kinds =
            vec![SwitchHome, CutRegion, CrashRegion, Crash, CrashLeader, CutOneWay, Members, Split, Split];
        kinds.retain(|_| random.chance(600));
        kinds.extend([Transfer].into_iter().chain(random.chance(300).then_some(AckRegions)));
        let lost_at = random.between(7000, 14_000) * MILLISECOND;
        scenario.add_faults(&kinds, lost_at, random);
        scenario.breaks_until = lost_at + 4 * SECOND;
        if random.chance(500) {
            (scenario.program, scenario.clients) = (Some(Program::Transactions), 1);
            scenario.partitions = scenario.partitions.max(3);
        }
        if random.chance(850) {
            // A pipeline's write may be lost before it is read back.
            scenario.workload.weights[7] = 0;
            let cut = random.between(1, 2000) * MILLISECOND;
            scenario.faults.push(planned(CutRegion, lost_at - cut, cut + SECOND, random));
            scenario.faults.push(planned(LoseQuorum, lost_at, 0, random));
            for _ in 0..random.below(3) {
                let at = lost_at + random.between(1, 3500) * MILLISECOND;
                scenario.faults.push(planned(Crash, at, 100 * MILLISECOND, random));
            }
        }
        if random.chance(350) {
            // Each site needs a second node, and the catalogue needs it from the start.
            scenario.founders = scenario.nodes;
            scenario.two_sites = Some(TwoSites::default());
            scenario.faults.retain(|planned| planned.fault != Members);
            scenario.snapshot_log_bytes = *random.pick(&[256, 4096, scenario.snapshot_log_bytes]);
            let (at, lasts) = (random.between(5000, 7000), random.between(200, 5000));
            scenario.faults.push(planned(Rebuild, at * MILLISECOND, lasts * MILLISECOND, random));
        }
        scenario.faults.sort_by_key(|planned| planned.at);
        scenario
    }
}
