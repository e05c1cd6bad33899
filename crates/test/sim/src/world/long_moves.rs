//! Makes moves last for seconds, and checks that routine events do not set them back.

use consort_cluster::Placement;
use consort_data::KeyLocator;

use super::World;
use super::keyspace_moves::PREFIXES;
use crate::clock::{SECOND, TrueTime};
use crate::oracle::Violation;
use crate::oracle::moving_counters::Name;
use crate::random::Random;
use crate::scenario::Resumption;

pub(super) const BYTES_PER_SECOND: u64 = 50_000;
/// The clients get this long to write before the first move.
pub(super) const FIRST_MOVE_AT: TrueTime = 3 * SECOND;
/// A move may report this much progress before its first checkpoint, or between two.
const UNSAVED_BYTES: u64 = BYTES_PER_SECOND;

#[derive(Debug, Default)]
pub(super) struct LongMoves {
    /// The attempt, retries, keys and bytes of the move that was last seen.
    seen: Option<(u16, u32, u64, u64)>,
    setback: Option<String>,
}

/// Counters with long names, most of which are not written again after they were copied.
pub(super) fn draw_name(random: &mut Random) -> Name {
    (format!("{}{:0>900}", PREFIXES[0], random.below(200)), None)
}

/// The share of requests that use those.
pub(super) fn long_per_mille(kind: Resumption, placement: &Placement, at: TrueTime) -> u32 {
    let is_merged = placement.is_merged(placement.group_at(placement.location_of(PREFIXES[0].as_bytes())));
    match kind {
        _ if at < FIRST_MOVE_AT => 900,
        // Progress is promised only while the changed names fit their limit, which holds about eighteen.
        Resumption::Routine if is_merged && placement.moving.is_some() => 30,
        _ => 100,
    }
}

impl World {
    pub(super) fn observe_move_progress(&mut self) {
        let catalogue = self.operator.newest();
        let active = catalogue.keyspace_moves.active.as_ref().filter(|active| active.is_undecided());
        let current = active
            .map(|active| (active.attempt, active.retries, active.progress.keys, active.progress.bytes));
        let before = std::mem::replace(&mut self.procedures.long_moves.seen, current);
        let (Some(active), Some((attempt, retries, keys, bytes))) = (active, before) else { return };
        if active.attempt != attempt && !catalogue.checkpoints.keyspace_move.sources.is_empty() {
            self.counters.add("keyspace.resumed");
        }
        // A restarted merged replica that serves clients cannot tell whether they have flushed the copy.
        let is_exempt =
            active.staged_policy().is_none() && catalogue.replica_sets_of(active.target).next().is_some();
        let lost_bytes = bytes * keys.saturating_sub(active.progress.keys) / keys.max(1);
        if active.retries >= retries.max(1) && lost_bytes > UNSAVED_BYTES && !is_exempt {
            self.counters.add("keyspace.set_back");
            let text = format!("at {} ns the move fell back from {keys} keys: {active:?}", self.at);
            self.procedures.long_moves.setback.get_or_insert(text);
        }
    }

    pub(super) fn check_move_progress(&self) -> Result<(), Violation> {
        let setback = self
            .procedures
            .long_moves
            .setback
            .clone()
            .filter(|_| self.scenario.resumption == Some(Resumption::Routine));
        setback.map_or(Ok(()), |text| Err(Violation::new("resumption", text)))
    }
}
