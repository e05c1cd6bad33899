//! The cluster's last backup. It is in the catalogue so that every node reports it, also after a restart.

use serde::{Deserialize, Serialize};

/// A recorded time this far ahead of the clock is taken to be wrong.
const CLOCK_TOLERANCE_MS: u64 = 60_000;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastBackup {
    /// The latest restore point that has reached a store, or 0.
    pub time_ms: u64,
    /// Whether the latest attempt failed.
    pub has_failed: bool,
}

impl LastBackup {
    /// The record after an attempt that stored the restore point `saved_ms`, or failed. Reports of concurrent
    /// backups arrive in any order, so the time only rises, unless it lies in the future.
    pub fn after(self, saved_ms: Option<u64>, now_ms: u64) -> LastBackup {
        let time_ms = match saved_ms {
            None => self.time_ms,
            Some(saved_ms) if self.time_ms > now_ms + CLOCK_TOLERANCE_MS => saved_ms,
            Some(saved_ms) => saved_ms.max(self.time_ms),
        };
        LastBackup { time_ms, has_failed: saved_ms.is_none() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_only_rises_unless_it_is_in_the_future() {
        let last = |time_ms, has_failed| LastBackup { time_ms, has_failed };
        assert_eq!(last(5, true).after(Some(4), 9), last(5, false));
        assert_eq!(last(5, false).after(None, 9), last(5, true));
        assert_eq!(last(99_000, false).after(Some(8), 9), last(8, false));
    }
}
