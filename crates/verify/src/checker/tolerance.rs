//! Keys that expire while something is wrong that decides when: a clock, or a disk on which nobody can write that their time has come.

use std::collections::BTreeMap;

use consort_check::History;
use consort_check::expiry::{ExpiringInput, Leeway};
use consort_check::model::RegisterOutput;

use crate::faults::Happened;

/// After so long nodes go by the present time again, once their clocks have come to it. Microseconds.
const CLOCK_SEEN: u64 = 1_000_000;
/// After so long a node has seen that its disk has room again.
const DISK_FREED: u64 = 2_000_000;

/// Notes with each key by how much it may end too early or too late for what happened while it lived.
pub fn give(history: &mut History<ExpiringInput, RegisterOutput>, happened: &[Happened]) {
    let mut last: BTreeMap<&str, u64> = BTreeMap::new();
    for operation in history.operations() {
        let seen = last.entry(&operation.key).or_default();
        *seen = operation.invoked_at.max(*seen);
    }
    let mut known = History::new();
    for operation in history.operations() {
        let mut operation = operation.clone();
        if let ExpiringInput::Set { lives, leeway, .. } = &mut operation.input {
            let (set_at, last_read) = (operation.invoked_at, last[operation.key.as_str()]);
            *leeway = of_key(set_at, set_at + *lives, last_read, happened);
        }
        known.push(operation);
    }
    *history = known;
}

/// Of a key that was set then, was to end then and was read last then.
fn of_key(set_at: u64, ends_at: u64, last_read: u64, happened: &[Happened]) -> Leeway {
    let meets = |from: u64, to: u64| set_at <= to && from <= last_read;
    // A leader whose clock was set back goes on from where it was at half speed, until the time has come to that.
    let jumped = happened
        .iter()
        .filter(|fault| fault.jumped_us > 0 && meets(fault.from, fault.to + 2 * fault.jumped_us + CLOCK_SEEN))
        .map(|fault| fault.jumped_us)
        .max()
        .unwrap_or(0);
    // What clocks have come apart stays.
    let drifted: u64 =
        happened.iter().filter(|fault| fault.from <= last_read).map(|fault| fault.drifted_us).sum();
    let full = happened
        .iter()
        .filter(|fault| fault.kind == "disk full" && meets(fault.from, fault.to + DISK_FREED))
        .map(|fault| (fault.to + DISK_FREED).saturating_sub(ends_at))
        .max()
        .unwrap_or(0);
    let off = jumped + drifted;
    Leeway { early: off, late: off.max(full) }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000;

    fn jump(from: u64, to: u64, by: u64) -> Happened {
        Happened {
            from: from * SECOND,
            to: to * SECOND,
            jumped_us: by * SECOND,
            kind: "clock jump".into(),
            ..Happened::default()
        }
    }

    /// Of a key that is set then, lives for a second, and is read for a little longer.
    fn leeway(set_at: u64, happened: &[Happened]) -> (u64, u64) {
        let set_at = set_at * SECOND;
        let given = of_key(set_at, set_at + SECOND, set_at + SECOND + SECOND / 2, happened);
        (given.early / SECOND, given.late / SECOND)
    }

    #[test]
    fn a_clock_that_jumped_is_allowed_for_only_while_it_can_matter() {
        let happened = [jump(10, 15, 8), jump(100, 105, 3)];
        assert_eq!(leeway(5, &happened), (0, 0));
        assert_eq!(leeway(9, &happened), (8, 8), "it jumps while the key lives");
        assert_eq!(leeway(31, &happened), (8, 8), "a clock that was set back goes slowly until then");
        assert_eq!(leeway(33, &happened), (0, 0));
        assert_eq!(leeway(101, &happened), (3, 3));
    }

    #[test]
    fn clocks_that_came_apart_stay_apart() {
        let drift =
            Happened { from: 10 * SECOND, to: 20 * SECOND, drifted_us: SECOND, ..Happened::default() };
        assert_eq!(leeway(5, std::slice::from_ref(&drift)), (0, 0));
        assert_eq!(leeway(500, &[drift, jump(499, 501, 2)]), (3, 3));
    }

    #[test]
    fn a_full_disk_keeps_keys_until_it_has_room() {
        let full =
            Happened { from: 10 * SECOND, to: 20 * SECOND, kind: "disk full".into(), ..Happened::default() };
        assert_eq!(leeway(12, std::slice::from_ref(&full)), (0, 9));
        assert_eq!(leeway(30, &[full]), (0, 0));
    }
}
