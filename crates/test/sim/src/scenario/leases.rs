//! Scenarios of [`Focus::Leases`]: followers hold leases, and distant ones commit their own writes.

use super::draw::planned;
use super::{Fault, Focus, Scenario};
use crate::clock::{MILLISECOND, SECOND};
use crate::network::Sites;
use crate::program::Program;
use crate::random::Random;

impl Scenario {
    pub(super) fn draw_with_sessions(random: &mut Random) -> Scenario {
        let drawn = std::iter::repeat_with(|| Scenario::draw_with_leases(random))
            .find(|drawn| drawn.program == Some(Program::Transactions));
        Scenario { program: Some(Program::Sessions), clients: 1, ..drawn.expect("it is endless") }
    }

    pub(super) fn draw_with_leases(random: &mut Random) -> Scenario {
        use Focus::{
            Backups, Busy, Clocks, Elections, Exports, Hot, Members, Moves, Partial, Pauses, Pipelines,
            Splits, Tracking, Transactions, Workers,
        };
        let base = *random.pick(&[
            Backups,
            Busy,
            Clocks,
            Elections,
            Exports,
            Hot,
            Members,
            Moves,
            Partial,
            Pauses,
            Pauses,
            Pipelines,
            Splits,
            Tracking,
            Transactions,
            Transactions,
            Transactions,
            Workers,
        ]);
        let is_suited = |drawn: &Scenario| {
            drawn.acknowledgement.is_none() && !drawn.merged && !drawn.upgrades && drawn.version.is_none()
        };
        let mut scenario = std::iter::repeat_with(|| Scenario::draw_focused(base, random))
            .find(is_suited)
            .expect("it is endless");
        scenario.leases = scenario.suits_leases();
        scenario.all_read_locally = random.chance(800);
        if matches!(base, Elections | Members | Moves | Pauses | Splits) {
            (scenario.program, scenario.clients) = (Some(Program::LocalReads), 2);
            for second in 1..scenario.breaks_until / SECOND {
                let fault = *random.pick(&[Fault::Transfer, Fault::RateChange]);
                if random.chance(300) {
                    scenario.faults.push(planned(fault, second * SECOND, SECOND, random));
                }
            }
            scenario.faults.sort_by_key(|planned| planned.at);
        }
        // The other scenarios check time limits that hold on a local network.
        let has_time_limits = base == Busy || scenario.partial.is_some() || scenario.faults.is_empty();
        if !has_time_limits && random.chance(500) {
            scenario.sites = Some(Sites {
                count: (random.between(2, 3) as usize).try_into().expect("it is not zero"),
                round_trip: *random.pick(&[20, 60, 120]) * MILLISECOND,
                bytes_per_ms: 50_000,
                stall_per_mille: *random.pick(&[0, 2]),
            });
        }
        scenario
    }
}
