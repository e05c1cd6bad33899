//! The keys that unapplied log entries write. A strong read of any other key need not wait for those entries.
//!
//! Entries are indexed only when a read asks, so writes alone cost nothing.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use consort_cluster::bug::Bug;
use consort_cluster::contract::options::Options;
use consort_cluster::contract::outbox::Work;
use consort_cluster::model::payload::PayloadRef;
use consort_cluster::model::request::Call;
use consort_data::cross_group::records;
use consort_data::route::keys_read;
use consort_data::{Mutation, Operation, database};
use consort_raft::Raft;
use consort_types::{Entry, EntryKind, planted};
use xxhash_rust::xxh3::xxh3_64;

use super::Context;

/// Further writes count as writes of every key.
const MAX_WRITES: usize = 1 << 14;

#[derive(Debug, Default)]
pub(super) struct UnappliedKeys {
    /// The indexed entries match the log of this term's leader, and are not truncated during the term.
    term: u64,
    indexed: u64,
    /// The last index at which each key, by its hash, is written.
    last_writes: BTreeMap<u64, u64>,
    /// The same writes in log order.
    writes: VecDeque<(u64, u64)>,
    /// The last entry that may affect any key, such as a flush, a split or a seal.
    last_of_all: u64,
    /// The last entry that changes an intent, whose keys are not indexed.
    last_intent: u64,
}

impl UnappliedKeys {
    fn forget_until(&mut self, applied: u64) {
        while let Some((index, key)) = self.writes.pop_front_if(|(index, _)| *index <= applied) {
            if self.last_writes.get(&key) == Some(&index) {
                self.last_writes.remove(&key);
            }
        }
    }

    /// Returns `None` if the entry may affect any key.
    fn add(&mut self, entry: &Entry, skips_renames: bool) -> Option<()> {
        visit_writes(entry, |key, operation| {
            if database::is_internal(key) && records::is_intents(key) {
                self.last_intent = entry.index;
            }
            let (hash, is_skipped) =
                (xxh3_64(key), skips_renames && matches!(operation, Operation::Rename { .. }));
            if !is_skipped && self.last_writes.insert(hash, entry.index) != Some(entry.index) {
                self.writes.push_back((entry.index, hash));
            }
            (self.writes.len() < MAX_WRITES).then_some(())
        })
    }

    /// The last indexed entry that may write one of `keys`. It may have been applied since.
    pub fn last_write<'k>(&self, keys: impl IntoIterator<Item = &'k Bytes>) -> u64 {
        let writes = keys.into_iter().filter_map(|key| self.last_writes.get(&xxh3_64(key)).copied());
        writes.fold(self.last_of_all, u64::max)
    }

    pub fn last_intent(&self) -> u64 {
        self.last_intent
    }

    /// Indexes the entries up to `last`, where the log must match the current leader's.
    pub fn index(&mut self, raft: &Raft, options: &Options, applied: u64, last: u64) {
        let term = raft.term();
        if self.term != term {
            *self = UnappliedKeys { term, ..UnappliedKeys::default() };
        }
        self.forget_until(applied);
        let skips_renames = planted!(options.raft, Bug::RenameTargetNotIndexed);
        for index in self.indexed.max(applied) + 1..=last {
            if raft.entry_at(index).and_then(|entry| self.add(entry, skips_renames)).is_none() {
                self.last_of_all = index;
            }
            self.indexed = index;
        }
        if planted!(options.raft, Bug::UnappliedIntentIgnored) {
            self.last_intent = 0;
        }
    }

    /// The index, at most `last`, that must be applied for a read to see what it would see at `last`. A
    /// leader knows intents by their locks.
    #[inline]
    pub fn needed_by(&mut self, cx: &Context<'_>, read: &Work, last: u64) -> u64 {
        let may_skip = last > cx.state.applied() && !needs_all_entries(read, cx.options);
        let Some(keys) = may_skip.then(|| keys_used(&read.call)).flatten() else { return last };
        self.index(cx.raft, cx.options, cx.state.applied(), last);
        let intent = if cx.raft.is_leader() { 0 } else { self.last_intent };
        self.last_write(keys).max(intent).min(last)
    }
}

/// Passes on each key that an entry writes, until `on_write` returns `None`. Also returns `None` if the entry
/// may affect any key.
pub(super) fn visit_writes(
    entry: &Entry,
    mut on_write: impl FnMut(&[u8], &Operation<'_>) -> Option<()>,
) -> Option<()> {
    if entry.kind != EntryKind::Normal {
        return Some(());
    }
    let payload = PayloadRef::parse(&entry.payload)?;
    let Some(mutation) = payload.mutation else {
        // An entry with nothing but a time makes expired keys absent.
        return payload.token.map(drop);
    };
    Mutation(entry.payload.slice_ref(mutation)).operations().try_for_each(|operation| {
        let operation = operation.ok()?;
        on_write(operation.key()?, &operation)
    })
}

/// `None` if the call may use keys that it does not name.
pub(super) fn keys_used(call: &Call) -> Option<Vec<&Bytes>> {
    let mut keys = match call {
        Call::Admin(_) => return None,
        Call::Fingerprint { keys } => Vec::from_iter(keys),
        Call::Transaction { watches, .. } => watches.iter().map(|watch| &watch.key).collect(),
        Call::Command { .. } => Vec::new(),
    };
    for (command, arguments) in call.commands() {
        keys.extend(keys_read(command, arguments)?.iter().map(|&key| &arguments[key]));
    }
    Some(keys)
}

pub(super) fn needs_all_entries(work: &Work, options: &Options) -> bool {
    work.options.needs_complete_position() && !planted!(options.raft, Bug::PositionCoversOwnKeys)
}
