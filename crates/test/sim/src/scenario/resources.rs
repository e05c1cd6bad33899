//! The finite disks and processors of a scenario, its deployment, and the scenarios of [`Focus::Workers`].

use serde::{Deserialize, Serialize};

use super::schedules::frequent_faults;
use super::{Fault, Focus, Scenario, milliseconds};
use crate::clock::TrueTime;
use crate::random::Random;

const DEPLOYMENT_STREAM: u64 = 1 << 30;

/// What each node has. Without it a node has one worker, and neither bytes nor steps take time.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Resources {
    /// Each has a shard and a processor.
    pub workers: u8,
    pub disk_bytes_per_ms: u64,
    /// A write returns once at most this much is waiting for the disk. A sync waits for all of it.
    pub disk_buffer_bytes: u64,
    /// The processor time for one input.
    #[serde(with = "milliseconds")]
    pub step_cost: TrueTime,
    /// The processor time for each key that a command looks up, and for each write.
    #[serde(with = "milliseconds")]
    pub key_cost: TrueTime,
}

impl Resources {
    /// More than any load needs.
    pub(super) fn ample(workers: u8) -> Resources {
        Resources {
            workers,
            disk_bytes_per_ms: 200_000,
            disk_buffer_bytes: 256 << 10,
            step_cost: 3_000,
            key_cost: 2_000,
        }
    }
}

impl Scenario {
    /// Deploys a random one of each two seeds, because a sweep may give a focus only even ones. Half
    /// of the others use leases.
    pub(super) fn deployed_in_half(self, seed: u64) -> Scenario {
        let mut random = Random::for_stream(seed / 2, DEPLOYMENT_STREAM);
        if random.below(2) != seed % 2 {
            return Scenario { leases: self.leases || (self.suits_leases() && random.chance(500)), ..self };
        }
        let workers = *random.pick(&[3, 3, 4, 5]);
        let resources = Resources { workers, ..self.resources.unwrap_or(Resources::ample(workers)) };
        Scenario { deployed: true, resources: Some(resources), ..self }
    }

    pub(super) fn draw_with_workers(random: &mut Random) -> Scenario {
        use Focus::{
            Elections, Leaderless, Merged, Moves, Primary, Reads, Relaxed, Sloppy, Splits, Transactions,
        };
        let bases =
            [Elections, Leaderless, Merged, Moves, Primary, Reads, Relaxed, Sloppy, Splits, Transactions];
        let mut scenario = Scenario::draw_focused(*random.pick(&bases), random);
        scenario.resources = Some(Resources {
            disk_bytes_per_ms: *random.pick(&[1_000, 200_000]),
            disk_buffer_bytes: *random.pick(&[0, 256 << 10]),
            key_cost: *random.pick(&[2_000, 300_000]),
            ..Resources::ample(random.between(2, 4) as u8)
        });
        let throttles = frequent_faults(&[Fault::Throttle], (300, 4000), scenario.breaks_until, random);
        scenario.faults.extend(throttles.into_iter().step_by(8));
        scenario.faults.sort_by_key(|planned| planned.at);
        scenario
    }
}
