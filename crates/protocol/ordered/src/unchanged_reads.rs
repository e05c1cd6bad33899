//! Answers [reads across groups that take no locks](consort_cluster::model::unchanged_reads).
//!
//! Applied entries are indexed only when such a read asks, so writes alone cost nothing.

use std::cell::Cell;

use consort_cluster::bug::Bug;
use consort_cluster::contract::outbox::{Outbox, Work};
use consort_cluster::model::export::LogPosition;
use consort_cluster::model::run::MAX_BYTES;
use consort_cluster::model::unchanged_reads::{Finding, ReadReport, UnchangedReads};
use consort_data::cross_group::{Share, Step};
use consort_data::registry::bytes_used;
use consort_data::reply_memory::memory_of;
use consort_data::route::keys_of;
use consort_data::table::position_of;
use consort_data::{Counts, Table, View};
use consort_raft::Raft;
use consort_resp::Value;
use consort_types::{Now, planted};
use xxhash_rust::xxh3::xxh3_64;

use super::Replica;
use super::transactions::IntentKeys;
use super::unapplied::visit_writes;

const SLOTS: usize = 1024;
/// A read with a position that is this many writes old is repeated with a newer one.
const MAX_INDEXED_WRITES: usize = 2 * SLOTS;
/// Once the replies to a request are this large, its other reads are declined.
const MAX_REPLY_BYTES: usize = 1 << 20;

/// An upper bound on the last index at which each key was written.
#[derive(Debug, Default)]
pub(super) struct RecentWrites {
    /// By the hash of a key.
    slots: Vec<Slot>,
    indexed: u64,
    /// The last entry that may have written any key.
    last_of_all: u64,
}

#[derive(Clone, Copy, Debug, Default)]
struct Slot {
    /// The key that was written last, and its entry.
    hash: u64,
    index: u64,
    /// The last entry that has written another key of the slot.
    others_index: u64,
}

impl RecentWrites {
    /// Indexes the entries after `since`. Those that the log no longer has in memory count as writes of every
    /// key, and so do those that a snapshot has replaced.
    fn follow(&mut self, raft: &Raft, since: u64, applied: u64) {
        self.slots.resize(SLOTS, Slot::default());
        if self.indexed < since {
            (self.indexed, self.last_of_all) = (since, since);
        }
        let mut budget = MAX_INDEXED_WRITES;
        for index in self.indexed + 1..=applied {
            let is_indexed = raft.entry_at(index).and_then(|entry| {
                visit_writes(entry, |key, _| {
                    let hash = xxh3_64(key);
                    let slot = &mut self.slots[hash as usize % SLOTS];
                    let others_index = if slot.hash == hash { slot.others_index } else { slot.index };
                    *slot = Slot { hash, index, others_index };
                    budget.checked_sub(1).map(|rest| budget = rest)
                })
            });
            if is_indexed.is_none() {
                self.last_of_all = applied;
                break;
            }
        }
        self.indexed = applied;
    }

    fn last_write(&self, key: &[u8]) -> u64 {
        let hash = xxh3_64(key);
        let slot = &self.slots[hash as usize % SLOTS];
        self.last_of_all.max(if slot.hash == hash { slot.index } else { slot.others_index })
    }
}

impl Replica {
    /// The read index of the request must have been applied.
    pub(super) fn read_unchanged(
        &mut self,
        work: &Work,
        reads: &UnchangedReads,
        now: Now,
        outbox: &mut Outbox,
    ) -> Value {
        let position = LogPosition { term: self.state.applied_term(), index: self.state.applied() };
        let is_routed = self.owns_all_routed(work.partition_count)
            && work.keyspace_count == outbox.locations.keyspaces_numbered
            && self.seal() <= work.keyspace_count
            && self.keyspace_move.hidden.is_none();
        // After a forced recovery, an index of another term may belong to a lost history.
        let is_comparable = reads.since.term == position.term && reads.since.index <= position.index;
        let (clock_ms, ahead_ms) = (self.clock_ms(now), self.state.clock().ahead_ms(now));
        let count = reads.commands.len() + reads.operands.len();
        let findings = match () {
            () if !is_routed || self.reads_have_effects() => vec![Finding::Declined; count],
            () if !is_comparable => vec![Finding::Changed; count],
            () => {
                self.recent_writes.follow(&self.raft, reads.since.index, position.index);
                self.find_all(reads, (clock_ms, ahead_ms), now, outbox)
            }
        };
        ReadReport { position, time_ms: clock_ms - ahead_ms, findings }.into_value()
    }

    fn find_all(
        &mut self,
        reads: &UnchangedReads,
        (clock_ms, ahead_ms): (u64, u64),
        now: Now,
        outbox: &mut Outbox,
    ) -> Vec<Finding> {
        if self.is_serving() {
            self.state.observe(clock_ms, now.time);
        }
        let has_intents =
            self.has_applied_intents() && !planted!(self.options.raft, Bug::UnlockedReadIgnoresIntent);
        let intents = if has_intents { self.keys_of_intents() } else { IntentKeys::default() };
        let (seed, table, until_ms) = (self.next_seed(), self.state.table(), Cell::new(u64::MAX));
        let mut view = View::new(table, None, clock_ms);
        (view.ahead_ms, view.valid_until_ms) = (ahead_ms, Some(&until_ms));
        let (mut findings, mut bytes) = (Vec::with_capacity(reads.commands.len()), 0);
        let is_changed =
            |key: &[u8]| self.recent_writes.last_write(key) > reads.since.index || intents.contains(key);
        let is_large = |key: &[u8]| table.memory_bytes(key) > Some(MAX_BYTES);
        let mut add = |is_changed: bool, read: &dyn Fn() -> Option<(Value, Counts)>| {
            let answer = if is_changed || bytes >= MAX_REPLY_BYTES { None } else { read() };
            let until_ms = until_ms.replace(u64::MAX);
            findings.push(
                match answer.filter(|(reply, _)| !reply.is_error() && memory_of(reply) <= MAX_BYTES) {
                    Some((reply, counts)) => {
                        bytes += memory_of(&reply);
                        outbox.count(self.partition, counts);
                        let until_ms = if until_ms == u64::MAX { until_ms } else { until_ms - ahead_ms };
                        Finding::Unchanged { reply, until_ms }
                    }
                    None if is_changed => Finding::Changed,
                    None => Finding::Declined,
                },
            );
        };
        for (first, commands) in
            (0..).step_by(Table::PREFETCH_BATCH).zip(reads.commands.chunks(Table::PREFETCH_BATCH))
        {
            table.prefetch(commands.iter().map(|(_, arguments)| &arguments[1][..]));
            for (index, (command, arguments)) in (first..).zip(commands) {
                let indexes = keys_of(command, arguments).unwrap_or_default();
                let keys = || indexes.iter().map(|at| &arguments[*at][..]);
                add(keys().any(is_changed), &|| {
                    let uses_much = |key| {
                        table.get(key).is_some_and(|it| bytes_used(command, arguments, it.value) > MAX_BYTES)
                    };
                    (command.is_fast || !keys().any(uses_much)).then_some(())?;
                    let answer = consort_data::answer(command, arguments, &view, seed.wrapping_add(index));
                    answer.expired.is_empty().then_some((answer.reply, answer.counts))
                });
            }
        }
        for (step, key) in reads.operands.iter().filter_map(|step| Some((step, step.operand()?))) {
            add(is_changed(key), &|| {
                // These steps would copy a large value, whereas the others only describe it or pick from it.
                (!matches!(step, Step::Copy(_) | Step::Head(_, u32::MAX)) || !is_large(key)).then_some(())?;
                let (mut replies, counts) =
                    Share::default().run(std::slice::from_ref(step), (&view, seed), true);
                Some((replies.pop().filter(|reply| !reply.has_written)?.value, counts))
            });
        }
        drop(view);
        if self.state.table().counts_reads() {
            self.evictions.accessed.extend(reads.operands.iter().filter_map(Step::operand).map(position_of));
        }
        self.record_commands(
            reads.commands.iter().map(|(command, arguments)| (*command, &arguments[..])),
            now,
        );
        findings
    }
}
