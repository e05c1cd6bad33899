//! Scenarios of [`Focus::Apart`] and [`Focus::Fresh`]: long network partitions and bounded reads in a
//! `multi-primary` keyspace.

use consort_cluster::model::consistency::Consistency::{Bounded, Eventual, Session};

use super::draw::planned;
use super::{Fault, Focus, Scenario};
use crate::clock::{MILLISECOND, SECOND};
use crate::random::Random;

impl Scenario {
    pub(super) fn draw_apart(random: &mut Random) -> Scenario {
        const MEANWHILE: [Fault; 7] = [
            Fault::Crash,
            Fault::Crash,
            Fault::CrashSeveral,
            Fault::CrashAll,
            Fault::CutIsolated,
            Fault::CutOneWay,
            Fault::DiskFull,
        ];
        let base = *random.pick(&[Focus::Merged, Focus::Merged, Focus::Bounded]);
        let mut scenario = Scenario { outlasts_partitions: true, ..Scenario::draw_focused(base, random) };
        scenario.snapshot_log_bytes = *random.pick(&[1 << 10, 4 << 10]);
        scenario.workload.think = 120 * MILLISECOND;
        if scenario.founders == 0 {
            scenario.nodes = *random.pick(&[4, 4, 5]);
            scenario.replication_factor = scenario.nodes;
            scenario.sync_time.resize(scenario.nodes, scenario.sync_time[0]);
        }
        // The usual faults meet the merges, after the long separation.
        let (start, lasts) = (random.between(3, 6) * SECOND, random.between(10, 45) * SECOND);
        scenario.faults.retain(|planned| planned.at < 10 * SECOND);
        scenario.faults.iter_mut().for_each(|planned| planned.at += start + lasts - 2 * SECOND);
        scenario.faults.push(planned(Fault::CutHalves, start, lasts, random));
        let mut at = start;
        while at < start + lasts {
            let (fault, lasts) = (*random.pick(&MEANWHILE), random.between(100, 7000) * MILLISECOND);
            scenario.faults.push(planned(fault, at + random.between(0, 3000) * MILLISECOND, lasts, random));
            at += random.between(4, 20) * SECOND;
        }
        scenario.faults.sort_by_key(|planned| planned.at);
        scenario.breaks_until = start + lasts + 10 * SECOND;
        scenario.backups = random.chance(150);
        if random.chance(200) {
            scenario.add_memory_faults(random);
        }
        scenario
    }

    pub(super) fn draw_fresh(random: &mut Random) -> Scenario {
        let mut scenario =
            Scenario { outlasts_partitions: true, ..Scenario::draw_focused(Focus::Merged, random) };
        let bounded = Bounded(*random.pick(&[30, 150, 1000]));
        scenario.workload.levels = vec![Session, bounded, bounded, Eventual];
        scenario.workload.token_per_mille = 0;
        scenario.workload.think = 60 * MILLISECOND;
        scenario
    }
}
