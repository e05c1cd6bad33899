//! Keeps the log for followers that have just installed a snapshot.
//!
//! Such a follower needs the entries written during the transfer. If the leader took a snapshot of its own
//! meanwhile and trimmed those, the follower would need another transfer, and under steady writes for ever.

use std::collections::BTreeMap;
use std::time::Duration;

use consort_raft::Raft;
use consort_types::{NodeId, Time};

/// A follower that acknowledges nothing new for this long no longer holds the log back.
const STALLED_AFTER: Duration = Duration::from_secs(5);

#[derive(Debug)]
struct Follower {
    match_index: u64,
    progress_at: Time,
    /// The lag in entries beyond which it is falling behind rather than catching up.
    max_lag: u64,
}

#[derive(Debug, Default)]
pub(super) struct CatchUp(BTreeMap<NodeId, Follower>);

impl CatchUp {
    pub fn begin(&mut self, node: NodeId, match_index: u64, raft: &Raft, now: Time) {
        let max_lag = 2 * raft.last_index().saturating_sub(match_index);
        self.0.insert(node, Follower { match_index, progress_at: now, max_lag });
    }

    /// The index after which the log must be kept.
    pub fn needed_after(&self) -> u64 {
        self.0.values().map(|follower| follower.match_index).min().unwrap_or(u64::MAX)
    }

    /// Forgets the followers that have passed the leader's snapshot or will not reach it. Returns true if
    /// there were any.
    #[inline]
    pub fn release(&mut self, raft: &Raft, snapshot_index: u64, now: Time) -> bool {
        if self.0.is_empty() {
            return false;
        }
        let is_done = |node: &NodeId, follower: &mut Follower| {
            let Some(match_index) = raft.match_index(*node) else { return true };
            if match_index > follower.match_index {
                (follower.match_index, follower.progress_at) = (match_index, now);
            }
            follower.match_index >= snapshot_index
                || raft.last_index().saturating_sub(match_index) > follower.max_lag
                || follower.progress_at + STALLED_AFTER <= now
        };
        self.0.extract_if(.., is_done).count() > 0
    }
}
