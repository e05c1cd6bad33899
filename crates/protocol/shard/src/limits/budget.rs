//! One keyspace's memory as a shard sees it, and the division of an excess among the keyspace's groups.
//!
//! Each of a group's samples stands for an equal part of its evictable bytes. An excess is charged to the
//! coldest parts, whichever groups they are in, so a group's share follows its hot keys and not its slots.
//! Every shard computes nearly the same division, evicts what its own groups owe, and assumes that the other
//! groups do the same until their next reports say otherwise.
//!
//! Samples age. Otherwise the report that has just arrived would seem the coldest, and each shard would wait
//! for another to evict.

use std::collections::BTreeMap;
use std::time::Duration;

use consort_cluster::model::memory_limit::{MemoryLimit, Share};
use consort_data::Eviction;
use consort_data::eviction::Coldness;
use consort_data::table::Usage;
use consort_types::timing::MEMORY_REPORT_TTL;
use consort_types::{PartitionId, Time};

/// A [ramp](Budget::start_ramp) falls by this part of its height at most once per interval.
const RAMP_DIVISOR: u64 = 32;
const RAMP_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Debug, Default)]
pub(super) struct Group {
    pub share: Share,
    updated_at: Time,
    sampled_at: Time,
    /// Since when this shard has led the group in this term, if it does.
    pub led_since: Option<Time>,
    /// The bytes that the group has to evict.
    pub owed: u64,
    /// The bytes charged to it since its samples were taken.
    charged: u64,
    /// The size in this shard's last report; `None` if a report is needed regardless.
    reported_bytes: Option<u64>,
}

impl Group {
    /// A silent group's keys still count, but others evict in its place.
    fn can_evict(&self, now: Time) -> bool {
        !self.share.is_paused && now.since(self.updated_at) < MEMORY_REPORT_TTL
    }

    /// The bytes that it could evict besides those that it owes.
    fn available(&self, now: Time) -> u64 {
        if self.can_evict(now) { self.share.usage.evictable_bytes.saturating_sub(self.owed) } else { 0 }
    }

    /// The coldest part that is not charged yet, and its size.
    fn coldest_part(&self, eviction: Eviction, floor: u64, now: Time) -> Option<(Coldness, u64)> {
        let Share { usage, samples, .. } = &self.share;
        let available = self.available(now).saturating_sub(floor);
        if available == 0 || samples.is_empty() {
            return None;
        }
        let part = usage.evictable_bytes.div_ceil(samples.len() as u64);
        let coldness = samples.get((self.charged / part) as usize)?;
        let elapsed_ms = (now.0 / 1_000_000).saturating_sub(self.sampled_at.0 / 1_000_000);
        Some((eviction.age(*coldness, elapsed_ms), available.min(part - self.charged % part)))
    }

    /// Returns the share to report, which counts the bytes owed as evicted.
    pub fn report(&mut self, samples: Vec<Coldness>, now: Time) -> Share {
        (self.share.samples, self.sampled_at, self.charged) = (samples, now, self.owed);
        self.reported_bytes = Some(self.share.usage.bytes);
        let mut share = self.share.clone();
        share.usage.bytes = share.usage.bytes.saturating_sub(self.owed);
        share.usage.evictable_bytes = share.usage.evictable_bytes.saturating_sub(self.owed);
        share
    }
}

#[derive(Debug, Default)]
pub(super) struct Budget {
    pub limit: MemoryLimit,
    /// The keyspace number.
    pub number: u16,
    pub groups: BTreeMap<PartitionId, Group>,
    /// The size that the nodes' `maxmemory` allows at the moment. Only the default keyspace has one.
    pub ceiling: Option<u64>,
    /// A falling size that replaces the target while it is higher, and the time of its next step.
    ramp: (u64, Time),
}

impl Budget {
    /// Records a report from another shard. Returns true if nothing recent was known of the group.
    pub fn on_remote(&mut self, share: Share, now: Time) -> bool {
        let known = self.groups.get(&share.partition);
        let recent = known.filter(|known| now.since(known.updated_at) < MEMORY_REPORT_TTL);
        let is_news = recent.is_none();
        if recent.is_none_or(|known| known.led_since.is_none() && known.share.term <= share.term) {
            self.correct_parent(&share);
            self.groups.insert(
                share.partition,
                Group { share, updated_at: now, sampled_at: now, ..Group::default() },
            );
        }
        is_news
    }

    /// Records the share of a group that this shard leads. Returns true if it has just begun to.
    pub fn on_local(&mut self, share: Share, now: Time) -> bool {
        self.correct_parent(&share);
        let group = self.groups.entry(share.partition).or_default();
        let is_new = group.led_since.is_none() || group.share.term != share.term;
        if is_new {
            *group = Group { led_since: Some(now), ..Group::default() };
        }
        if group.share.is_paused != share.is_paused {
            group.reported_bytes = None;
        }
        let resumes = group.share.is_paused && !share.is_paused;
        group.share = Share { samples: std::mem::take(&mut group.share.samples), ..share };
        group.updated_at = now;
        // Groups often pause together, and each that resumes would evict in the place of all others.
        let is_paused_elsewhere = |group: &Group| group.led_since.is_none() && !group.can_evict(now);
        if resumes && self.ramp.0 <= self.target() && self.groups.values().any(is_paused_elsewhere) {
            self.start_ramp(now);
        }
        is_new
    }

    /// Keeps a split's child from being counted twice while its parent's last report predates the split.
    fn correct_parent(&mut self, child: &Share) {
        if !child.partition.is_raft() || self.groups.contains_key(&child.partition) {
            return;
        }
        let first = child.slots.0;
        let mut shares = self.groups.values_mut().map(|group| &mut group.share);
        if let Some(parent) = shares.find(|share| share.slots.0 < first && first <= share.slots.1) {
            parent.slots.1 = first - 1;
            parent.usage.bytes = parent.usage.bytes.saturating_sub(child.usage.bytes);
            parent.usage.keys = parent.usage.keys.saturating_sub(child.usage.keys);
            parent.usage.evictable_bytes =
                parent.usage.evictable_bytes.saturating_sub(child.usage.evictable_bytes);
        }
    }

    pub fn usage(&self) -> Usage {
        self.groups.values().map(|group| group.share.usage).fold(Usage::default(), |sum, usage| Usage {
            bytes: sum.bytes + usage.bytes,
            keys: sum.keys + usage.keys,
            evictable_bytes: sum.evictable_bytes + usage.evictable_bytes,
        })
    }

    /// The size once every group has evicted what it owes.
    pub fn expected_bytes(&self) -> u64 {
        self.groups.values().map(|group| group.share.usage.bytes.saturating_sub(group.owed)).sum()
    }

    /// The size above which keys are evicted.
    fn target(&self) -> u64 {
        let own = Some(self.limit.max_bytes).filter(|bytes| *bytes > 0);
        own.into_iter().chain(self.ceiling).min().unwrap_or(MemoryLimit::MAX_BYTES)
    }

    pub fn has_evictable_excess(&self) -> bool {
        let usage = self.usage();
        usage.bytes > self.target() && usage.evictable_bytes > 0
    }

    /// Approaches the target in steps from the present size. Shards learn of a new limit or group at
    /// different times, and if each divided a large excess at once, they would evict it several times.
    pub fn start_ramp(&mut self, now: Time) {
        self.ramp = (self.usage().bytes, now + RAMP_INTERVAL);
    }

    /// Leaves the last part of a burst to a ramp, since other shards' reports and samples miss most of it.
    pub fn ramp_after_burst(&mut self, now: Time) {
        let height = self.limit.max_bytes + self.limit.max_bytes / 2;
        if self.ramp.0 < height
            && self.expected_bytes() > height
            && self.groups.values().any(|group| group.led_since.is_none())
        {
            self.ramp = (height, now + RAMP_INTERVAL);
        }
    }

    /// The evictable bytes that each group keeps at this step of a ramp, however cold it seems. With outdated
    /// reports, every shard could take its own groups for the coldest and empty them. Together the groups
    /// keep up to three quarters of the limit, in parts as equal as their sizes allow.
    fn floor(&self, now: Time) -> u64 {
        let limit = self.limit.max_bytes;
        let kept = self.ramp.0.saturating_sub(limit).min(limit / 2) / 2 * 3;
        if kept == 0 {
            return 0;
        }
        let mut sizes = Vec::from_iter(self.groups.values().map(|group| group.available(now)));
        sizes.sort_unstable();
        let mut rest = kept.saturating_sub(self.expected_bytes().saturating_sub(sizes.iter().sum()));
        let mut floor = 0;
        for (index, size) in sizes.iter().enumerate() {
            floor = (rest / (sizes.len() - index) as u64).min(*size);
            rest -= floor;
        }
        floor
    }

    /// Charges the bytes above the target to the groups with the coldest keys.
    pub fn divide_excess(&mut self, now: Time) {
        if let (height @ 1.., step_at) = self.ramp
            && step_at <= now
        {
            let lower = height - height.div_ceil(RAMP_DIVISOR);
            self.ramp = (if lower > self.target() { lower } else { 0 }, now + RAMP_INTERVAL);
        }
        let mut excess = self.expected_bytes().saturating_sub(self.target().max(self.ramp.0));
        let floor = self.floor(now);
        while excess > 0 {
            let parts = self
                .groups
                .values_mut()
                .filter_map(|group| Some((group.coldest_part(self.limit.eviction, floor, now)?, group)));
            let Some(((_, bytes), group)) = parts.max_by_key(|((coldness, _), _)| *coldness) else { return };
            let bytes = bytes.min(excess);
            group.owed += bytes;
            group.charged += bytes;
            excess -= bytes;
        }
    }

    /// The bytes that cannot be evicted and may still be added. Keys of groups that cannot evict at the
    /// moment are tolerated up to twice the limit, so that a failover does not refuse writes.
    pub fn headroom(&self, now: Time) -> Option<i64> {
        let limit = Some(self.limit.max_bytes as i64).filter(|bytes| *bytes > 0)?;
        let usage = self.usage();
        let active = self.groups.values().filter(|group| group.can_evict(now));
        let evictable_now: u64 = active.map(|group| group.share.usage.evictable_bytes).sum();
        let remaining = |evictable: u64| usage.bytes.saturating_sub(evictable) as i64;
        Some((limit - remaining(usage.evictable_bytes)).min(2 * limit - remaining(evictable_now)))
    }

    /// How much the groups led here have changed since they were reported, and whether the other shards need
    /// to know at once.
    pub fn unreported(&self, now: Time) -> (u64, bool) {
        /// The part of the limit by which a shard's groups may change unreported.
        const PRECISION: u64 = 256;
        let led = self.groups.values().filter(|group| group.led_since.is_some());
        let change = |group: &Group| {
            group.reported_bytes.map_or(u64::MAX, |bytes| bytes.abs_diff(group.share.usage.bytes))
        };
        let bytes = led.map(change).fold(0, u64::saturating_add);
        // A delete in a full keyspace should admit writes everywhere.
        let was_full =
            bytes > 0 && self.headroom(now).is_some_and(|headroom| headroom.max(0) as u64 <= bytes);
        (bytes, bytes > self.target() / PRECISION || was_full)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Time = Time(10_000_000_000);

    fn share(number: u16, bytes: u64, samples: &[Coldness]) -> Share {
        Share {
            partition: PartitionId(number.into()),
            slots: (number * 100, number * 100 + 99),
            usage: Usage { bytes, keys: 1, evictable_bytes: bytes },
            samples: samples.to_vec(),
            ..Share::default()
        }
    }

    fn budget(max_bytes: u64, shares: impl IntoIterator<Item = Share>) -> Budget {
        let limit = MemoryLimit { max_bytes, eviction: Eviction::AllKeysLru };
        let mut budget = Budget { limit, ..Budget::default() };
        shares.into_iter().for_each(|share| _ = budget.on_remote(share, NOW));
        budget
    }

    fn owed(budget: &mut Budget, now: Time) -> Vec<u64> {
        budget.divide_excess(now);
        budget.groups.values().map(|group| group.owed).collect()
    }

    #[test]
    fn the_coldest_parts_pay_once() {
        let mut budget = budget(750, [share(0, 800, &[5, 1]), share(1, 200, &[9, 3]), share(2, 0, &[])]);
        assert_eq!(owed(&mut budget, NOW), [150, 100, 0]);
        assert_eq!(owed(&mut budget, NOW), [150, 100, 0]);
    }

    #[test]
    fn a_later_report_does_not_make_keys_colder() {
        let later = NOW + Duration::from_millis(50);
        for (idle_ms, expected) in [(55, [100, 0]), (65, [0, 100])] {
            let mut budget = budget(900, [share(0, 500, &[10])]);
            budget.on_remote(share(1, 500, &[idle_ms]), later);
            assert_eq!(owed(&mut budget, later), expected);
        }
    }

    #[test]
    fn a_ramp_reaches_the_limit_in_small_steps() {
        let mut budget = budget(1600, [share(0, 3200, &[1])]);
        budget.start_ramp(NOW);
        let steps: Vec<u64> = (0..30).map(|step| owed(&mut budget, NOW + RAMP_INTERVAL * step)[0]).collect();
        assert_eq!((&steps[..3], steps[29]), (&[0, 100, 197][..], 1600));
    }

    #[test]
    fn the_last_part_of_a_burst_is_evicted_in_steps_and_spares_the_hot_group() {
        let mut budget = budget(1000, [share(0, 6000, &[9]), share(1, 900, &[1])]);
        budget.ramp_after_burst(NOW);
        let steps = Vec::from_iter((0..30).map(|step| owed(&mut budget, NOW + RAMP_INTERVAL * step)));
        assert_eq!([&steps[0], &steps[1], &steps[29]], [&[5400, 0], &[5447, 0], &[5900, 0]]);
    }

    #[test]
    fn outdated_reports_of_a_burst_do_not_empty_a_group() {
        let mut budget = budget(1000, [share(2, 50, &[20])]);
        budget.on_local(share(0, 3000, &[]), NOW);
        budget.groups.values_mut().for_each(|group| _ = group.report(vec![9], NOW));
        for _ in 0..10 {
            budget.on_remote(share(1, 1500, &[1]), NOW);
            budget.ramp_after_burst(NOW);
            assert_eq!(owed(&mut budget, NOW), [2650, 400, 0]);
        }
    }

    #[test]
    fn a_group_that_resumes_first_does_not_pay_for_the_others_at_once() {
        let paused = |number| Share { is_paused: true, ..share(number, 640, &[9]) };
        let mut budget = budget(1000, [paused(1)]);
        budget.on_local(paused(0), NOW);
        budget.groups.values_mut().for_each(|group| _ = group.report(vec![9], NOW));
        // Pausing again and again does not put off the steps.
        let steps = [0, 1, 2].map(|step| {
            let now = NOW + RAMP_INTERVAL * step;
            budget.on_local(paused(0), now);
            budget.on_local(share(0, 640, &[]), now);
            owed(&mut budget, now)[0]
        });
        assert_eq!(steps, [0, 40, 79]);
    }

    #[test]
    fn no_group_keeps_a_part_while_other_keys_fill_the_limit() {
        let lasting = Share { usage: Usage { bytes: 2000, keys: 1, evictable_bytes: 0 }, ..share(0, 0, &[]) };
        let mut budget = budget(1000, [lasting, share(1, 300, &[1])]);
        budget.ramp_after_burst(NOW);
        assert_eq!(owed(&mut budget, NOW), [0, 300]);
    }

    #[test]
    fn others_pay_for_a_paused_or_silent_group_and_writes_stop_at_twice_the_limit() {
        let paused = |bytes| Share { is_paused: true, ..share(0, bytes, &[9]) };
        let mut within = budget(1000, [paused(900), share(1, 200, &[1])]);
        assert_eq!((owed(&mut within, NOW), within.headroom(NOW)), (vec![0, 100], Some(1000)));
        assert_eq!(budget(1000, [paused(2100)]).headroom(NOW), Some(-100));
        let mut silent = budget(1000, [share(0, 900, &[9])]);
        silent.on_remote(share(1, 200, &[1]), NOW + MEMORY_REPORT_TTL);
        assert_eq!(owed(&mut silent, NOW + MEMORY_REPORT_TTL), [0, 100]);
    }

    #[test]
    fn a_deposed_leader_and_a_parent_from_before_a_split_add_nothing() {
        let parent = Share { term: 2, slots: (0, 199), ..share(0, 1000, &[1]) };
        let mut budget =
            budget(1000, [parent, Share { term: 1, ..share(0, 5000, &[1]) }, share(1, 400, &[1])]);
        assert_eq!((budget.usage().bytes, owed(&mut budget, NOW)), (1000, vec![0, 0]));
    }
}
