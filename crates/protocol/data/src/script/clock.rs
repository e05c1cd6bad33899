//! The microseconds of `TIME`.
//!
//! Commands have their time in milliseconds, and all commands of a batch have the same. Scripts use `TIME` to
//! name and to order things, so each must get a later one than the script before it.

use consort_resp::Value;
use consort_types::NORMAL_SKEW_MS;

use super::host;

/// The time of a script that runs at `time_ms`, after one that got `last_us`.
///
/// It follows the node's clock within that millisecond, so that the scripts of different groups and the
/// command `TIME` agree too. It leaves the millisecond only if earlier scripts have used that up.
pub(crate) fn next_us(time_ms: u64, last_us: u64) -> u64 {
    let first_us = time_ms.saturating_mul(1000);
    let clock_us = host::current().map_or(0, |host| host.wall_us());
    let now_us = first_us.saturating_add(clock_us.saturating_sub(first_us).min(999));
    // Time would otherwise stand still until it has caught up with clocks that were wrong.
    let was_wrong = last_us / 1000 > time_ms.saturating_add(2 * NORMAL_SKEW_MS);
    if was_wrong { now_us } else { now_us.max(last_us + 1) }
}

/// The time of the command `TIME`, after one that got `last_us`. As for scripts, the node's clock counts only
/// while it agrees with the cluster's.
pub fn node_us(cluster_ms: u64, last_us: u64) -> u64 {
    let clock_ms = host::current().map_or(0, |host| host.wall_us() / 1000);
    next_us(if clock_ms.abs_diff(cluster_ms) <= NORMAL_SKEW_MS { clock_ms } else { cluster_ms }, last_us)
}

pub fn time_reply(time_us: u64) -> Value {
    Value::Array([time_us / 1_000_000, time_us % 1_000_000].map(|it| Value::bulk(it.to_string())).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_only_rises_unless_the_clocks_were_wrong() {
        assert_eq!([0, 4_999, 5_000, 5_999].map(|last_us| next_us(5, last_us)), [5_000, 5_000, 5_001, 6_000]);
        assert_eq!(next_us(5, 900_000), 900_001);
        assert_eq!(next_us(5, 3_600_000_000), 5_000);
    }
}
