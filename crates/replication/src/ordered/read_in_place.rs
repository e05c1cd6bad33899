//! Answers `GET`s straight from the leader's table, in the cases where `read` would answer at once and
//! without side effects.

use std::borrow::Cow;

use consort_core::{Now, planted};
use consort_data::Counts;
use consort_data::events::NotificationFilter;
use consort_raft::Bug;

use super::Replica;
use crate::contract::outbox::Outbox;

/// Longer values take the general path, which limits the unsent replies one by one.
const MAX_VALUE_BYTES: usize = 16 << 10;

impl Replica {
    /// Passes the values of `keys` to `reply` until one needs the general path, and returns their number.
    pub fn get_leased(
        &mut self,
        keys: &[Cow<'_, [u8]>],
        partition_count: u32,
        now: Now,
        outbox: &mut Outbox,
        mut reply: impl FnMut(Option<&[u8]>),
    ) -> usize {
        let is_current = self.is_serving()
            && (self.raft.has_lease(now.time) || planted!(self.options.raft, Bug::ShortPathWithoutLease))
            && self.raft.commit() <= self.state.applied()
            && self.owns_all_routed(partition_count)
            && self.seal() <= outbox.locations.keyspaces_numbered
            && !self.blocked.has_pending_pop(self.state.applied());
        let has_effects = self.state.table().is_accounted()
            || self.options.notification_filter.filter().has(NotificationFilter::MISSED);
        if !is_current || has_effects {
            return 0;
        }
        let clock_ms = self.clock_ms(now);
        self.state.observe(clock_ms, now.time);
        let (table, mut counts) = (self.state.table(), Counts::default());
        let hints = (keys.len() > 1).then(|| table.prefetch(keys.iter().map(|key| &key[..])));
        for (index, key) in keys.iter().enumerate() {
            let Some(entry) = table.get_with(key, hints.as_ref().and_then(|hints| hints.get(index))) else {
                counts.misses += 1;
                reply(None);
                continue;
            };
            let is_live = entry.expire_at_ms.is_none_or(|at_ms| at_ms > clock_ms);
            let Some(value) =
                entry.value.as_string().filter(|value| is_live && value.len() <= MAX_VALUE_BYTES)
            else {
                break;
            };
            counts.hits += 1;
            reply(Some(value));
        }
        outbox.count(self.partition, counts);
        (counts.hits + counts.misses) as usize
    }
}
