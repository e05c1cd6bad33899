//! Slows down repeated failed logins from one address.
//!
//! Only the reply to a wrong password waits. A right one never does, so a client cannot lock out others, even
//! behind the same proxy.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use consort_process::sync::Mutex;

const FREE_FAILURES: u32 = 10;
const DELAY_PER_FAILURE: Duration = Duration::from_millis(100);
const MAX_DELAY: Duration = Duration::from_secs(2);
const FORGET_AFTER_MS: u64 = 60_000;
const MAX_ADDRESSES: usize = 4096;

/// By address: the number of failures, and the time of the latest.
#[derive(Debug, Default)]
pub struct FailedLogins(Mutex<BTreeMap<IpAddr, (u32, u64)>>);

impl FailedLogins {
    /// Returns how long the reply should wait.
    pub fn record(&self, address: IpAddr, now_ms: u64) -> Duration {
        let mut failures = self.0.lock();
        let is_recent = |at_ms: u64| now_ms < at_ms + FORGET_AFTER_MS;
        if failures.len() >= MAX_ADDRESSES && !failures.contains_key(&address) {
            failures.retain(|_, (_, at_ms)| is_recent(*at_ms));
            if failures.len() >= MAX_ADDRESSES {
                return MAX_DELAY;
            }
        }
        let (count, at_ms) = failures.entry(address).or_default();
        (*count, *at_ms) = (if is_recent(*at_ms) { count.saturating_add(1) } else { 1 }, now_ms);
        DELAY_PER_FAILURE.saturating_mul(count.saturating_sub(FREE_FAILURES)).min(MAX_DELAY)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_delay_grows_per_address_and_is_forgotten() {
        let (logins, [one, other]) =
            (FailedLogins::default(), [[10, 0, 0, 1], [10, 0, 0, 2]].map(IpAddr::from));
        let delays: Vec<u128> = (0..40).map(|_| logins.record(one, 5).as_millis()).collect();
        assert_eq!([9, 10, 11, 39].map(|index| delays[index]), [0, 100, 200, 2000]);
        assert_eq!(logins.record(other, 5), Duration::ZERO);
        assert_eq!(logins.record(one, 5 + FORGET_AFTER_MS), Duration::ZERO);
    }
}
