//! Computes the tolerance for key expiry under faults that shift it: a wrong clock, or a leader that cannot
//! log the deletion, because its disk is full or too few replicas are in sync.

use std::collections::BTreeMap;

use consort_check::History;
use consort_check::expiry::{ExpiringInput, Tolerance};
use consort_check::model::RegisterOutput;

use crate::faults::FaultRecord;
use crate::lasting::Lasting;

/// How long nodes take to use the current time again, once their clocks have caught up with it.
const CLOCK_RECOVERY_US: u64 = 1_000_000;
/// How long a node takes to notice that its disk has space again.
const DISK_RECOVERY_US: u64 = 2_000_000;
/// How long before and after a refused write the primary may have refused unobserved. Every client may be
/// waiting this long for another node.
const UNOBSERVED_US: u64 = 5_000_000;

/// Sets, on every `SET`, how early or late the key may expire given the faults during its lifetime.
/// `refused_at` has the times at which the keyspace refused a write for lack of replicas or disk space.
pub fn assign(
    history: &mut History<ExpiringInput, RegisterOutput>,
    faults: &[FaultRecord],
    refused_at: &[u64],
) {
    let mut last: BTreeMap<&str, u64> = BTreeMap::new();
    for operation in history.operations() {
        let latest = last.entry(&operation.key).or_default();
        *latest = operation.invoked_at.max(*latest);
    }
    let mut updated = History::new();
    for operation in history.operations() {
        let mut operation = operation.clone();
        if let ExpiringInput::Set { lives, leeway, .. } = &mut operation.input {
            let (set_at, last_read) = (operation.invoked_at, last[operation.key.as_str()]);
            *leeway = key_tolerance(set_at, set_at + *lives, last_read, faults, refused_at);
        }
        updated.push(operation);
    }
    *history = updated;
}

fn key_tolerance(
    set_at: u64,
    ends_at: u64,
    last_read: u64,
    faults: &[FaultRecord],
    refused_at: &[u64],
) -> Tolerance {
    let overlaps = |from: u64, to: u64| set_at <= to && from <= last_read;
    // A leader whose clock was set back continues from its previous time at half speed, until the clock
    // catches up.
    let jumped = faults
        .iter()
        .filter(|fault| {
            fault.jumped_us > 0 && overlaps(fault.from, fault.to + 2 * fault.jumped_us + CLOCK_RECOVERY_US)
        })
        .map(|fault| fault.jumped_us)
        .max()
        .unwrap_or(0);
    // Accumulated drift persists.
    let drifted: u64 =
        faults.iter().filter(|fault| fault.from <= last_read).map(|fault| fault.drifted_us).sum();
    let refuses_until = |at: u64| {
        let full =
            faults.iter().filter(|fault| ["disk full", Lasting::FullDisk.kind()].contains(&&*fault.kind));
        let spans =
            full.map(|fault| fault.from..fault.to + DISK_RECOVERY_US).filter(|span| span.contains(&at));
        spans.map(|span| span.end).max().unwrap_or(u64::MAX).min(at + UNOBSERVED_US)
    };
    let undeletable = refused_at
        .iter()
        .map(|at| (at.saturating_sub(UNOBSERVED_US), refuses_until(*at)))
        .filter(|&(from, until)| overlaps(from, until))
        .map(|(_, until)| until.saturating_sub(ends_at))
        .max()
        .unwrap_or(0);
    let off = jumped + drifted;
    Tolerance { early: off, late: off.max(undeletable) }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000;

    fn jump(from: u64, to: u64, by: u64) -> FaultRecord {
        FaultRecord {
            from: from * SECOND,
            to: to * SECOND,
            jumped_us: by * SECOND,
            kind: "clock jump".into(),
            ..FaultRecord::default()
        }
    }

    /// The tolerance in seconds for a key that is set at `set_at`, has a TTL of one second, and is read a
    /// little longer.
    fn leeway(set_at: u64, faults: &[FaultRecord]) -> (u64, u64) {
        let set_at = set_at * SECOND;
        let computed = key_tolerance(set_at, set_at + SECOND, set_at + SECOND + SECOND / 2, faults, &[]);
        (computed.early / SECOND, computed.late / SECOND)
    }

    #[test]
    fn clock_jump_is_tolerated_only_while_it_has_an_effect() {
        let faults = [jump(10, 15, 8), jump(100, 105, 3)];
        assert_eq!(leeway(5, &faults), (0, 0));
        assert_eq!(leeway(9, &faults), (8, 8), "the clock jumps during the key's lifetime");
        assert_eq!(leeway(31, &faults), (8, 8), "a clock that was set back is still catching up");
        assert_eq!(leeway(33, &faults), (0, 0));
        assert_eq!(leeway(101, &faults), (3, 3));
    }

    #[test]
    fn clock_drift_persists() {
        let drift =
            FaultRecord { from: 10 * SECOND, to: 20 * SECOND, drifted_us: SECOND, ..FaultRecord::default() };
        assert_eq!(leeway(5, std::slice::from_ref(&drift)), (0, 0));
        assert_eq!(leeway(500, &[drift, jump(499, 501, 2)]), (3, 3));
    }

    #[test]
    fn full_disk_excuses_late_expiry_only_while_it_refuses_writes() {
        for kind in ["disk full", Lasting::FullDisk.kind()] {
            let full = FaultRecord {
                from: 10 * SECOND,
                to: 20 * SECOND,
                kind: kind.into(),
                ..FaultRecord::default()
            };
            let refused = key_tolerance(
                12 * SECOND,
                13 * SECOND,
                30 * SECOND,
                std::slice::from_ref(&full),
                &[19 * SECOND],
            );
            assert_eq!(refused.late, 9 * SECOND);
            assert_eq!(leeway(12, &[full]), (0, 0));
        }
    }

    #[test]
    fn only_a_refused_write_lets_a_lost_replica_delay_expiry() {
        let late = |set_at: u64, refused_at: &[u64]| {
            let kill = FaultRecord {
                from: 10 * SECOND,
                to: 20 * SECOND,
                kind: "kill".into(),
                ..FaultRecord::default()
            };
            let set_at = set_at * SECOND;
            let tolerance = key_tolerance(set_at, set_at + SECOND, set_at + 2 * SECOND, &[kill], refused_at);
            assert_eq!(tolerance.early, 0);
            tolerance.late / SECOND
        };
        assert_eq!(late(12, &[]), 0);
        let refused_at = [11 * SECOND, 14 * SECOND];
        assert_eq!([3, 12, 20].map(|set_at| late(set_at, &refused_at)), [0, 6, 0]);
    }
}
