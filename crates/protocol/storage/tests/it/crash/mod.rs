//! Crash-consistency tests. Random workloads are interrupted by a power loss or kill at any point, including
//! during recovery, segment recycling and snapshot completion. The recovered state is compared with a
//! reference model.
//!
//! The model keeps every state that recovery may find: the one at the last sync, plus one for each later
//! batch. A batch is recovered atomically, and only with all earlier ones.

mod journal;
mod log;
mod reclaim;
mod snapshot;

use bytes::Bytes;
use consort_types::Random;

fn seeds(default_count: u64) -> std::ops::Range<u64> {
    let requested = std::env::var("CRASH_SEEDS").ok().and_then(|count| count.parse().ok());
    0..requested.unwrap_or(default_count)
}

fn payload(random: &mut Random, position: u64, epoch: u64) -> Bytes {
    let length = match random.below(40) {
        0 => random.below(12_000),
        1..10 => random.below(1_500),
        _ => random.below(60),
    };
    let mut bytes = vec![(position ^ epoch) as u8; length as usize];
    bytes.iter_mut().step_by(7).for_each(|byte| *byte = random.draw() as u8);
    bytes.into()
}

/// Counts the situations exercised, so that a vacuous run is noticed.
#[derive(Debug, Default)]
struct Coverage {
    stopped_in_open: u64,
    stopped_in_work: u64,
    lost_batches: u64,
    kept_unsynced: u64,
    full: u64,
    rewritten: u64,
    segments: u64,
    compactions: u64,
}
