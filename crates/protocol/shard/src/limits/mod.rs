//! Enforces the memory limits of keyspaces. Nothing here runs unless some keyspace has a limit.
//!
//! A limit covers all groups of a keyspace, which have different leaders. Each shard therefore reports the
//! groups that it leads to all other shards: at once when they change noticeably, and otherwise every second.
//! From these reports every shard keeps a [`Budget`] per keyspace, which decides how much its own groups
//! evict and when they refuse writes. The reports are advisory: a lost one delays eviction and breaks
//! nothing.
//!
//! One rule is about safety. `raft` keyspaces share their groups, so a leader with an old catalogue could
//! take the keys of a new keyspace for those of the cache around it. A leader therefore evicts only while a
//! majority of its voters has reported recently and since it took over, and no node has reported a newer
//! catalogue than its own.

mod budget;

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use consort_cluster::bug::Bug;
use consort_cluster::contract::wire::Message;
use consort_cluster::model::memory::{MemoryUsage, NODE_TARGET_PERCENT};
use consort_cluster::model::memory_limit::{Headroom, UsageReport};
use consort_cluster::model::placement::Placement;
use consort_data::table::{AccountingRules, Usage};
use consort_data::{Eviction, KeyLocator};
use consort_types::timing::MEMORY_REPORT_TTL;
use consort_types::{CATALOGUE, NodeId, Now, Time, planted};

use self::budget::Budget;
use super::Shard;

/// The intervals between reports: after a noticeable change, after any change, and without one.
const URGENT_INTERVAL: Duration = Duration::from_millis(2);
const CHANGED_INTERVAL: Duration = Duration::from_millis(100);
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// A node above its target reports more often than this.
const EXCESS_TTL: Duration = CHANGED_INTERVAL.saturating_mul(2);
/// The pause between the steps of a long scan or eviction.
const STEP_INTERVAL: Duration = Duration::from_millis(1);
const SCAN_STEP_KEYS: usize = 8192;
const SAMPLES: usize = 16;
/// The part of its size that the default keyspace gives up per [`CHANGED_INTERVAL`] at most, so that a brief
/// peak in a node's buffers does not empty it.
const MAX_SHRINK_DIVISOR: u64 = 32;

/// The latest report of a node.
#[derive(Clone, Copy, Debug)]
struct Heard {
    at: Time,
    epoch: u64,
    memory: MemoryUsage,
}

#[derive(Debug, Default)]
pub(super) struct Limits {
    budgets: BTreeMap<Bytes, Budget>,
    /// By keyspace number.
    rules: BTreeMap<u16, Arc<AccountingRules>>,
    no_rules: Arc<AccountingRules>,
    heard: BTreeMap<NodeId, Heard>,
    reported_at: Time,
    reported_memory: MemoryUsage,
    /// Whether another shard has asked for a report, or this one has news.
    is_report_due: bool,
    wants_reports: bool,
    /// When the default keyspace's ceiling is due to be recomputed.
    next_ceiling_at: Time,
    wake_at: Option<Time>,
}

impl Limits {
    pub fn wake_at(&self) -> Time {
        self.wake_at.unwrap_or(Time::NEVER)
    }

    /// Whether the default keyspace has keys that it could evict.
    pub fn has_evictable_cache(&self) -> bool {
        self.budgets.get(&b""[..]).is_some_and(|budget| budget.usage().evictable_bytes > 0)
    }

    pub fn on_report(&mut self, from: NodeId, report: UsageReport, now: Time) {
        // A node's shards learn of a catalogue at different times, and reports may be reordered.
        let known = self.heard.get(&from).filter(|heard| now.since(heard.at) < MEMORY_REPORT_TTL);
        if known.is_none_or(|known| known.epoch <= report.epoch) {
            self.heard.insert(from, Heard { at: now, epoch: report.epoch, memory: report.memory });
        }
        self.is_report_due |= report.wants_reports;
        for share in report.shares {
            let budget = self.budgets.get_mut(&share.prefix);
            if let Some(budget) = budget.filter(|budget| budget.number == share.partition.keyspace())
                && budget.on_remote(share, now)
            {
                budget.start_ramp(now);
                // The ceiling is relative to the known size, which may have jumped.
                self.next_ceiling_at = now;
            }
        }
    }

    fn recent(&self, now: Time) -> impl Iterator<Item = (NodeId, Heard)> {
        let all = self.heard.iter().map(|(node, heard)| (*node, *heard));
        all.filter(move |(_, heard)| now.since(heard.at) < MEMORY_REPORT_TTL)
    }
}

fn target_bytes(memory: MemoryUsage) -> u64 {
    memory.limit_bytes / 100 * NODE_TARGET_PERCENT
}

/// The rules for the tables of each keyspace number that has a limited keyspace.
fn rules_of(placement: &Placement) -> BTreeMap<u16, Arc<AccountingRules>> {
    let mut all: BTreeMap<u16, AccountingRules> = BTreeMap::new();
    for (prefix, limit) in placement.memory_limits.iter().filter(|(_, limit)| limit.is_set()) {
        let rules = all.entry(placement.keyspace_of(prefix)).or_default();
        let later = placement.memory_limits.range::<Bytes, _>((Bound::Excluded(prefix), Bound::Unbounded));
        // A nested keyspace with a limit of its own comes later and replaces its entry.
        rules.extend(
            later.take_while(|(other, _)| other.starts_with(prefix)).map(|(other, _)| (other.clone(), None)),
        );
        rules.insert(prefix.clone(), Some(limit.eviction));
    }
    all.into_iter().map(|(number, rules)| (number, Arc::new(rules))).collect()
}

impl Shard {
    /// The memory of each keyspace with a limit, over all its groups.
    pub fn keyspace_usage(&self) -> BTreeMap<Bytes, Usage> {
        self.limits.budgets.iter().map(|(prefix, budget)| (prefix.clone(), budget.usage())).collect()
    }

    /// Adopts the limits of a new placement.
    pub(super) fn follow_limits(&mut self, now: Now) {
        if self.limits.budgets.is_empty() && self.placement.memory_limits.is_empty() {
            self.outbox.memory.evicts = false;
            return;
        }
        let (limits, placement) = (&mut self.limits, &self.placement);
        let mut former = std::mem::take(&mut limits.budgets);
        let rules = rules_of(placement);
        for (prefix, limit) in placement.memory_limits.iter().filter(|(_, limit)| limit.is_set()) {
            let number = placement.keyspace_of(prefix);
            // Sizes and samples that were taken under other rules may include keys that must now stay.
            let is_current = limits.rules.get(&number) == rules.get(&number);
            let budget = former.remove(prefix).filter(|budget| is_current && budget.number == number);
            limits.wants_reports |= budget.is_none();
            let mut budget = budget.unwrap_or_default();
            if budget.limit != *limit {
                budget.start_ramp(now.time);
            }
            (budget.limit, budget.number) = (*limit, number);
            limits.budgets.insert(prefix.clone(), budget);
        }
        limits.heard.retain(|node, _| placement.members.contains(node));
        (limits.rules, limits.is_report_due, limits.wake_at) = (rules, true, None);
        self.outbox.memory.evicts =
            limits.budgets.get(&b""[..]).is_some_and(|budget| budget.limit.eviction != Eviction::Never);
        self.outbox.headroom = Headroom::default();
        self.measure_usage(0, now);
    }

    /// Updates the budgets from the local replicas, after scanning up to `scan_keys` keys that are not
    /// counted yet. Returns true if none remain.
    fn measure_usage(&mut self, mut scan_keys: usize, now: Now) -> bool {
        let (limits, node) = (&mut self.limits, self.options.node);
        let is_outdated = limits.recent(now.time).any(|(_, heard)| heard.epoch > self.placement.epoch);
        let (mut is_complete, mut has_new_group) = (true, false);
        let mut led = Vec::new();
        for (partition, replica) in
            self.replicas.all_ordered_mut().filter(|(partition, _)| *partition != CATALOGUE)
        {
            let rules = limits.rules.get(&partition.keyspace()).unwrap_or(&limits.no_rules);
            is_complete &= replica.account(rules, &mut scan_keys, now, &mut self.outbox);
            for mut share in replica.shares(now) {
                let Some(budget) = limits.budgets.get_mut(&share.prefix) else { continue };
                if budget.limit.eviction != Eviction::Never {
                    let group = budget.groups.get(&partition).filter(|group| group.share.term == share.term);
                    let since = group.and_then(|group| group.led_since).unwrap_or(now.time);
                    let is_recent =
                        |heard: &Heard| heard.at >= since && now.time.since(heard.at) < MEMORY_REPORT_TTL;
                    let has_reported =
                        |voter: &&NodeId| **voter == node || limits.heard.get(voter).is_some_and(is_recent);
                    let voters = &replica.membership().voters;
                    let is_confirmed = !self.placement.elects(partition)
                        || voters.iter().filter(has_reported).count() > voters.len() / 2;
                    limits.wants_reports |= !is_confirmed;
                    share.is_paused |= is_outdated || !is_confirmed;
                }
                if budget.on_local(share, now.time) {
                    budget.start_ramp(now.time);
                    has_new_group = true;
                }
                led.push(partition);
            }
        }
        for (partition, replica) in self.replicas.all_merged() {
            let found = limits.budgets.iter_mut().find(|(_, budget)| budget.number == partition.keyspace());
            if let Some((prefix, budget)) = found
                && let Some(share) = replica.share(prefix)
            {
                budget.on_local(share, now.time);
                led.push(partition);
            }
        }
        led.sort_unstable();
        for (partition, group) in limits.budgets.values_mut().flat_map(|budget| &mut budget.groups) {
            if group.led_since.is_some() && led.binary_search(partition).is_err() {
                (group.led_since, group.owed, group.share.is_paused) = (None, 0, true);
            }
        }
        if has_new_group {
            limits.next_ceiling_at = now.time;
        }
        is_complete
    }

    /// Lets the default keyspace grow by half of the memory that its fullest node has left below the target,
    /// or shrink by half of the excess. A key takes more than it counts for, in the log and in the allocator.
    fn update_ceiling(&mut self, now: Time) {
        if now < self.limits.next_ceiling_at {
            return;
        }
        self.limits.next_ceiling_at = now + CHANGED_INTERVAL;
        let others = self.limits.recent(now).filter(|(node, _)| *node != self.options.node);
        let own = Heard { at: now, epoch: self.placement.epoch, memory: self.memory_for_eviction(now) };
        let nodes = others.chain([(self.options.node, own)]);
        let holds_keys = |node: NodeId| self.placement.partitions.iter().any(|placed| placed.includes(node));
        let limited = nodes.filter(|(node, heard)| heard.memory.limit_bytes > 0 && holds_keys(*node));
        let left = |Heard { at, memory, .. }| {
            let left = i128::from(target_bytes(memory)) - i128::from(memory.used_bytes);
            // A silent node's excess has been evicted already, and would be again at every step.
            if now.since(at) < EXCESS_TTL { left } else { left.max(0) }
        };
        let left = limited.map(|(_, heard)| left(heard)).min();
        if let Some(budget) = self.limits.budgets.get_mut(&b""[..]) {
            let bytes = budget.usage().bytes;
            let lowest = bytes - bytes.div_ceil(MAX_SHRINK_DIVISOR);
            budget.ceiling = left.map(|left| (i128::from(bytes) + left / 2).max(lowest.into()) as u64);
        }
    }

    /// Runs before the replicas finish a batch, so that evictions share it with the writes that caused them.
    pub(super) fn evict_excess(&mut self, now: Now) {
        if self.limits.budgets.is_empty() {
            return;
        }
        let is_settled = |budget: &Budget| {
            !budget.has_evictable_excess() && budget.groups.values().all(|group| group.owed == 0)
        };
        if now.time < self.limits.next_ceiling_at
            && self.outbox.may_evict_late()
            && self.limits.budgets.values().all(is_settled)
        {
            return;
        }
        self.measure_usage(0, now);
        self.update_ceiling(now.time);
        for (prefix, budget) in &mut self.limits.budgets {
            if planted!(self.options.raft, Bug::EvictionByFollower) && budget.has_evictable_excess() {
                let followers = self.replicas.all_ordered_mut().filter(|(_, replica)| !replica.is_leader());
                followers.for_each(|(_, replica)| replica.evict_without_the_log(prefix));
            }
            if !planted!(self.options.raft, Bug::BurstEvictedAtOnce) {
                budget.ramp_after_burst(now.time);
            }
            budget.divide_excess(now.time);
            let owing =
                budget.groups.iter_mut().filter(|(_, group)| group.led_since.is_some() && group.owed > 0);
            for (partition, group) in owing {
                let replica = self.replicas.ordered_mut(*partition).filter(|_| !group.share.is_paused);
                let due = replica.as_ref().map(|it| it.due_for_eviction(prefix, budget.limit, group.owed));
                if due == Some(0) {
                    continue;
                }
                let freed =
                    replica.zip(due).map_or(0, |(it, due)| it.evict(prefix, due, now, &mut self.outbox));
                // Bytes that the group cannot evict are divided anew.
                group.owed = if freed == 0 { 0 } else { group.owed.saturating_sub(freed) };
                self.schedule.touch(*partition);
            }
        }
    }

    /// Runs after the replicas have finished a batch.
    pub(super) fn report_usage(&mut self, now: Now) {
        if self.limits.budgets.is_empty() {
            return;
        }
        let mut has_work = !self.measure_usage(SCAN_STEP_KEYS, now);
        let (memory, limits) = (self.memory_for_eviction(now.time), &mut self.limits);
        let (mut is_urgent, mut has_changed) = (limits.is_report_due, limits.wants_reports);
        let has_excess = memory.limit_bytes > 0 && memory.used_bytes > target_bytes(memory);
        has_changed |= (limits.reported_memory != memory || has_excess) && self.outbox.memory.evicts;
        for (prefix, budget) in &limits.budgets {
            if let Some(bytes) = budget.headroom(now.time) {
                self.outbox.headroom.set(prefix, bytes);
            }
            let (unreported, is_noticeable) = budget.unreported(now.time);
            is_urgent |= is_noticeable;
            has_changed |= unreported > 0 || budget.has_evictable_excess();
            has_work |= budget.groups.values().any(|group| group.led_since.is_some() && group.owed > 0);
        }
        let interval = match () {
            () if is_urgent => URGENT_INTERVAL,
            () if has_changed => CHANGED_INTERVAL,
            () => IDLE_INTERVAL,
        };
        if now.time >= limits.reported_at + interval {
            self.send_report(now.time);
        }
        let next_step = if has_work { now.time + STEP_INTERVAL } else { Time::NEVER };
        self.limits.wake_at = Some(next_step.min(self.limits.reported_at + interval));
    }

    fn send_report(&mut self, now: Time) {
        let (memory, limits) = (self.memory_for_eviction(now), &mut self.limits);
        let mut shares = Vec::new();
        for (prefix, budget) in &mut limits.budgets {
            for (partition, group) in budget.groups.iter_mut().filter(|(_, group)| group.led_since.is_some())
            {
                let replica = self.replicas.ordered_mut(*partition);
                let samples = replica.map_or(Vec::new(), |replica| replica.sample_coldness(prefix, SAMPLES));
                shares.push(group.report(samples, now));
            }
        }
        let wants_reports = std::mem::take(&mut limits.wants_reports);
        (limits.reported_at, limits.reported_memory, limits.is_report_due) = (now, memory, false);
        let report = UsageReport { epoch: self.placement.epoch, wants_reports, memory, shares };
        let has_other_shards = self.options.shard_count > 1;
        for &node in
            self.placement.members.iter().filter(|node| **node != self.options.node || has_other_shards)
        {
            self.outbox.send(node, Message::Usage(Box::new(report.clone())));
        }
    }
}
