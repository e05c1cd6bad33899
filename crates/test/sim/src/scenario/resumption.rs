//! Scenarios of [`Focus::Resumption`]: long moves and backups are interrupted.

use serde::{Deserialize, Serialize};

use super::draw::planned;
use super::{Fault, Focus, Scenario};
use crate::clock::{MILLISECOND, SECOND};
use crate::network::Profile;
use crate::random::Random;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Resumption {
    /// The copies must be right, but may start again.
    AnyFaults,
    /// Leaders change and nodes restart one at a time, which must not undo any progress.
    Routine,
}

impl Scenario {
    pub(super) fn draw_with_resumption(random: &mut Random) -> Scenario {
        match random.below(4) {
            0 => Scenario::draw_focused(Focus::Keyspaces, random).with_resumption(),
            1 => Scenario::draw_focused(Focus::Backups, random).with_resumption(),
            2 => Scenario { keyspace_moves: true, ..Scenario::draw(random) }.with_routine_events(random),
            _ => {
                let base = *random.pick(&[Focus::Elections, Focus::Primary, Focus::Merged]);
                Scenario { backups: true, reclaims: true, ..Scenario::draw_focused(base, random) }
                    .with_routine_events(random)
            }
        }
    }

    fn with_resumption(mut self) -> Scenario {
        // Faster clients would mostly exceed what the replicas keep.
        self.workload.think = self.workload.think.max(100 * MILLISECOND);
        Scenario { resumption: Some(Resumption::AnyFaults), clients: self.clients.min(3), ..self }
    }

    fn with_routine_events(mut self, random: &mut Random) -> Scenario {
        let events = [Fault::Transfer, Fault::Crash, Fault::CrashLeader, Fault::CrashCatalogueLeader];
        let event =
            |number: u64| planned(*random.pick(&events), number * 2 * SECOND, 200 * MILLISECOND, random);
        self = self.with_resumption();
        // Readers then need the log on disk.
        self.consensus.memory_tail_bytes = 256;
        Scenario {
            resumption: Some(Resumption::Routine),
            faults: (1..7).map(event).collect(),
            breaks_until: 14 * SECOND,
            network: Profile::reliable(),
            sync_time: vec![(100_000, 400_000); self.nodes],
            // The changes since a checkpoint stay within the limit.
            snapshot_log_bytes: if self.backups { 1 << 20 } else { 128 << 10 },
            ..self
        }
    }
}
