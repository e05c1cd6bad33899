//! Scenarios of [`Focus::Growth`]: a node joins a cluster of one partition at about the time of the first
//! cross-slot request, and sometimes replaces a founder.

use consort_cluster::Version;

use super::draw::planned;
use super::{Fault, Scenario};
use crate::clock::{MILLISECOND, SECOND};
use crate::random::Random;

const VERSION_STREAM: u64 = 1 << 27;
const FAULTS: [Fault; 7] = [
    Fault::CrashLeader,
    Fault::CrashCatalogueLeader,
    Fault::CrashCatalogueLeader,
    Fault::CrashAll,
    Fault::CutIsolated,
    Fault::Pause,
    Fault::Transfer,
];

impl Scenario {
    pub(super) fn draw_with_growth(random: &mut Random) -> Scenario {
        let drawn = Scenario::draw(random);
        let mut scenario = Scenario {
            grows: true,
            slow_splits: true,
            nodes: 4,
            founders: 3,
            partitions: 1,
            replication_factor: 3,
            sync_time: drawn.sync_time.iter().cycle().take(4).copied().collect(),
            breaks_until: 12 * SECOND,
            ..drawn
        };
        // Version 1 has no automatic split.
        let earlier = Vec::from_iter((Version::V2.0..Version::NEWEST.0).map(Version));
        let mut versions = Random::for_stream(scenario.chance, VERSION_STREAM);
        scenario.version = versions.chance(500).then(|| *versions.pick(&earlier));
        // The clients' own `MSET` would be the first use, right at the start.
        if random.chance(850) {
            scenario.workload.weights[5] = 0;
        }
        let until = scenario.breaks_until;
        scenario.faults.retain(|planned| planned.at < until && !planned.fault.changes_members());
        let join_at = random.between(5000, 8000) * MILLISECOND;
        let first_use = match random.below(4) {
            0 => join_at - random.between(500, 4000) * MILLISECOND,
            // The operator submits the join within one tick, and the controller decides a commit later.
            _ => join_at + random.between(20, 130) * MILLISECOND,
        };
        scenario.faults.push(planned(Fault::Join, join_at, 0, random));
        let mut at = first_use;
        for _ in 0..*random.pick(&[0, 1, 1, 5, 30, 30]) {
            scenario.faults.push(planned(Fault::CrossSlot, at, 0, random));
            at += random.between(1, 12) * MILLISECOND;
        }
        for _ in 0..random.below(4) {
            let at = first_use + random.between(0, 600) * MILLISECOND - 200 * MILLISECOND;
            let (fault, lasts) = (*random.pick(&FAULTS), random.between(20, 1500) * MILLISECOND);
            scenario.faults.push(planned(fault, at, lasts, random));
        }
        if random.chance(400) {
            // The join comes earlier by the wait, so that the first use still races with the decision.
            let wait_ms = random.between(1000, 4000);
            scenario.split_after_ms = Some(wait_ms);
            let joins = scenario.faults.iter_mut().filter(|planned| planned.fault == Fault::Join);
            joins.for_each(|join| join.at -= wait_ms * MILLISECOND);
            if random.chance(500) {
                let at = join_at - random.below(wait_ms) * MILLISECOND;
                scenario.faults.push(planned(Fault::Leave, at, 0, random));
            }
        }
        scenario.faults.sort_by_key(|planned| planned.at);
        scenario
    }
}
