//! Scenarios of [`Focus::Settings`]: each node has its own settings, and gets new ones at every start.

use std::time::Duration;

use consort_cluster::contract::options::Options;

use super::draw::planned;
use super::{Fault, Focus, Scenario};
use crate::clock::{MILLISECOND, SECOND};
use crate::program::Program;
use crate::random::Random;

impl Scenario {
    pub(super) fn draw_with_settings(random: &mut Random) -> Scenario {
        use Focus::{Elections, Members, Moves, Pauses, Primary, Reads, Splits, Upgrades};
        let base =
            *random.pick(&[Elections, Members, Moves, Pauses, Primary, Primary, Reads, Splits, Upgrades]);
        let mut scenario =
            Scenario { varies_settings: true, leases: true, ..Scenario::draw_focused(base, random) };
        if matches!(base, Elections | Members | Moves | Pauses | Splits) && random.chance(500) {
            (scenario.program, scenario.clients) = (Some(Program::LocalReads), 2);
            scenario.all_read_locally = true;
        }
        // Nodes restart while a leader that is cut off relies on their promises.
        for second in (3..scenario.breaks_until / SECOND).step_by(7) {
            scenario.faults.push(planned(Fault::CutIsolated, second * SECOND, 2 * SECOND, random));
            for _ in 0..random.below(3) {
                let at = second * SECOND + random.between(1, 50) * MILLISECOND;
                scenario.faults.push(planned(Fault::Crash, at, 5 * MILLISECOND, random));
            }
        }
        scenario.faults.sort_by_key(|planned| planned.at);
        scenario
    }

    /// Draws the settings of a starting process.
    pub(crate) fn vary_settings(&self, options: &mut Options, random: &mut Random) {
        if !self.varies_settings {
            return;
        }
        let mut duration = |choices_ms: &[u64]| Duration::from_millis(*random.pick(choices_ms));
        options.raft.election_timeout = duration(&[180, 180, 300, 300, 700, 1200, 2000]);
        options.raft.heartbeat_interval = duration(&[40, 60, 60]);
        options.commit_delay = duration(&[0, 1, 8, 50]);
        options.ship_interval = duration(&[0, 5, 50]);
        options.raft.lease_reads &= random.chance(900);
        options.snapshot_log_bytes <<= random.below(3);
    }
}
