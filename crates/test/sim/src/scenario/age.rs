//! The scenarios of [`Focus::Age`] and [`Focus::Departures`].

use serde::{Deserialize, Serialize};

use super::draw::planned;
use super::schedules::frequent_faults;
use super::{Fault, Focus, RaftSettings, Scenario};
use crate::clock::{MILLISECOND, SECOND};
use crate::network::Profile;
use crate::random::Random;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Age {
    /// The cluster is measured before and after long churn. The fault phase ends with that.
    Measured,
    /// Counters are incremented and deleted beside the other keys.
    Counters,
}

impl Scenario {
    pub(super) fn draw_with_age(random: &mut Random) -> Scenario {
        use Focus::{Elections, Leaderless, Merged, Primary};
        let base =
            Scenario::draw_focused(*random.pick(&[Elections, Primary, Merged, Merged, Leaderless]), random);
        let (nodes, breaks_until) = (random.between(3, 4) as usize, 600 * SECOND);
        // The applied entries in memory are a cache, which must be full in the new cluster too.
        let consensus = RaftSettings { memory_tail_bytes: 2 << 10, ..base.consensus.clone() };
        Scenario {
            age: Some(Age::Measured),
            consensus,
            nodes,
            founders: 0,
            replication_factor: 3,
            alters: false,
            reclaims: true,
            snapshot_log_bytes: 16 << 10,
            network: Profile::reliable(),
            sync_time: vec![(MILLISECOND / 10, MILLISECOND); nodes],
            faults: vec![planned(Fault::Rest, 0, SECOND / 2, random)],
            breaks_until,
            ..base
        }
    }

    pub(super) fn draw_with_departures(random: &mut Random) -> Scenario {
        use Focus::{Leaderless, Merged, Sloppy};
        const FAULTS: [Fault; 6] = [
            Fault::LinkBad,
            Fault::CutRing,
            Fault::CutIsolated,
            Fault::CutHalves,
            Fault::Crash,
            Fault::Pause,
        ];
        let base = Scenario::draw_focused(*random.pick(&[Merged, Merged, Leaderless, Sloppy]), random);
        let (nodes, breaks_until) = (random.between(4, 5) as usize, random.between(40, 60) * SECOND);
        let mut faults = frequent_faults(&FAULTS, (200, 2500), breaks_until, random);
        faults.retain(|_| random.chance(200));
        for at in (2 * SECOND..breaks_until).step_by(4 * SECOND as usize) {
            faults.push(match random.below(8) {
                // The replica is replaced meanwhile, and returns with writes.
                0 => planned(Fault::CutIsolated, at, random.between(5, 12) * SECOND, random),
                1..4 => planned(Fault::Members, at, 0, random),
                _ => planned(Fault::RollingRebuild, at, 0, random),
            });
        }
        faults.sort_by_key(|planned| planned.at);
        let mut scenario = Scenario {
            age: Some(Age::Counters),
            nodes,
            founders: 0,
            replication_factor: 3,
            clients: 3,
            backups: random.chance(300),
            sync_time: base.sync_time.iter().cycle().take(nodes).copied().collect(),
            faults,
            breaks_until,
            ..base
        };
        scenario.workload.think = 200 * MILLISECOND;
        scenario
    }
}
