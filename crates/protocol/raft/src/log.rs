//! A replica's log: recent entries in memory, backed by the log on disk.
//!
//! ```text
//!  index   start          memory_first        applied   durable   written   last
//!            |                 |                 |         |         |        |
//!  on disk   .=================.=================.=========.         |        |
//!  in memory                   [=================.=========.=========.========]
//! ```
//!
//! - `start`: the log on disk begins after this index.
//! - `written`: submitted to storage. `held`: survives a process crash. `durable`: synced.
//! - `released`: may be sent and written. A leader batches the entries after it
//!   ([`super::Raft::set_deferral`]).
//! - Memory holds all entries that are unapplied or not durable, preceded by a bounded tail of applied
//!   entries for slightly lagging followers. The tail may reach back before `start`.
//! - The terms of all entries on disk or in memory, and of the entry before the first, are kept as a list of
//!   runs.
//!
//! Invariant: `durable <= held <= written <= released <= last`. An index is durable only if the entry now in
//! the log is, never because of an entry that was truncated.

use std::collections::VecDeque;

use consort_types::{Entry, Packed};

/// The entries from `first` up to the next run have this `term`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Run {
    first: u64,
    term: u64,
}

/// The maximum number of terms kept for trimmed entries.
const MAX_TERMS: usize = 1024;

#[derive(Debug, PartialEq)]
pub(super) enum ReadResult {
    /// The entries; empty if the reader is up to date.
    Entries(Vec<Entry>),
    OnDisk,
    Trimmed,
}

#[derive(Debug)]
pub(super) struct Log {
    start: u64,
    /// Never empty. Also covers the entry before the first readable one.
    runs: VecDeque<Run>,
    memory: VecDeque<Entry>,
    memory_first: u64,
    applied: u64,
    applied_bytes: usize,
    tail_limit: usize,
    last: u64,
    released: u64,
    written: u64,
    durable: u64,
    held: u64,
    /// Consecutive entries fetched from disk for followers.
    fetched: Vec<Entry>,
    keeps_terms: bool,
}

impl Log {
    /// Creates an empty log that continues after the durable entry `index` of `term`.
    pub fn new(index: u64, term: u64, tail_limit: usize) -> Log {
        Log {
            start: index,
            runs: VecDeque::from([Run { first: index, term }]),
            memory: VecDeque::new(),
            memory_first: index + 1,
            applied: index,
            applied_bytes: 0,
            tail_limit,
            last: index,
            released: index,
            written: index,
            durable: index,
            held: index,
            fetched: Vec::new(),
            keeps_terms: false,
        }
    }

    /// Loads recovered entries into an empty log. Of those up to `applied`, only the tail is kept in memory.
    pub fn recover(&mut self, entries: &Packed, applied: u64) {
        let (mut only_on_disk, mut tail_bytes) =
            (entries.runs().partition_point(|run| run.last() <= applied), 0);
        while only_on_disk > 0 && tail_bytes < self.tail_limit {
            only_on_disk -= 1;
            tail_bytes += entries.runs()[only_on_disk].bytes();
        }
        let (only_on_disk, in_memory) = entries.runs().split_at(only_on_disk);
        for run in only_on_disk {
            extend(&mut self.runs, self.last, run.first, run.term);
            self.last = run.last();
        }
        (self.memory_first, self.applied) = (self.last + 1, self.last);
        in_memory.iter().flat_map(|run| run.entries()).for_each(|entry| self.push(entry));
        (self.released, self.written, self.durable, self.held) = (self.last, self.last, self.last, self.last);
        self.set_applied(applied);
        // The tail outlasts the replay, and would keep its large buffers alive.
        let mut room = self.tail_limit;
        for entry in self.memory.iter_mut().rev() {
            let Some(left) = room.checked_sub(entry.size()) else { break };
            (room, entry.payload) = (left, entry.payload.to_vec().into());
        }
    }

    pub fn start(&self) -> u64 {
        self.start
    }

    /// The first readable index.
    pub fn first(&self) -> u64 {
        self.memory_first.min(self.start + 1)
    }

    pub fn last_index(&self) -> u64 {
        self.last
    }

    pub fn last_term(&self) -> u64 {
        self.runs.back().map_or(0, |run| run.term)
    }

    pub fn released(&self) -> u64 {
        self.released
    }

    pub fn release(&mut self) {
        self.released = self.last;
    }

    pub fn written(&self) -> u64 {
        self.written
    }

    pub fn durable(&self) -> u64 {
        self.durable
    }

    pub fn held(&self) -> u64 {
        self.held
    }

    pub fn applied(&self) -> u64 {
        self.applied
    }

    /// Keeps the terms of trimmed entries from now on, up to [`MAX_TERMS`].
    pub fn keep_terms(&mut self) {
        self.keeps_terms = true;
    }

    /// Adds the terms of earlier entries, taken from a snapshot.
    pub fn prepend_terms(&mut self, terms: &[(u64, u64)]) {
        let Some(first) = self.runs.front().copied() else { return };
        for &(index, term) in terms.iter().rev() {
            if index < first.first {
                self.runs.push_front(Run { first: index, term });
            }
        }
    }

    /// The first index and number of each term, up to `index`.
    pub fn terms_up_to(&self, index: u64) -> Vec<(u64, u64)> {
        let runs = self.runs.iter().take_while(|run| run.first <= index);
        runs.map(|run| (run.first, run.term)).collect()
    }

    #[inline]
    pub fn term_at(&self, index: u64) -> Option<u64> {
        if index > self.last {
            return None;
        }
        let after = self.runs.partition_point(|run| run.first <= index);
        after.checked_sub(1).map(|position| self.runs[position].term)
    }

    /// The highest index up to `index` whose term is known to be at most `term`: the last point at which two
    /// logs may match.
    pub fn last_with_term_up_to(&self, index: u64, term: u64) -> Option<u64> {
        let mut end = index.min(self.last);
        for run in self.runs.iter().rev() {
            if run.first > end {
                continue;
            }
            if run.term <= term {
                return Some(end);
            }
            end = run.first.checked_sub(1)?;
        }
        None
    }

    /// Whether a log with this last entry is at least as up to date as this one (Raft thesis 3.6.1).
    pub fn is_up_to_date(&self, last_index: u64, last_term: u64) -> bool {
        (last_term, last_index) >= (self.last_term(), self.last)
    }

    pub fn push(&mut self, entry: Entry) {
        extend(&mut self.runs, self.last, entry.index, entry.term);
        self.last = entry.index;
        self.memory.push_back(entry);
    }

    /// Drops the entries starting at `from`, which must not have been applied.
    pub fn truncate(&mut self, from: u64) {
        assert!(from > self.applied, "cannot truncate applied entries");
        while self.memory.back().is_some_and(|entry| entry.index >= from) {
            self.memory.pop_back();
        }
        while self.runs.len() > 1 && self.runs.back().is_some_and(|run| run.first >= from) {
            self.runs.pop_back();
        }
        self.last = from - 1;
        self.released = self.released.min(self.last);
        self.written = self.written.min(self.last);
        self.durable = self.durable.min(self.last);
        self.held = self.held.min(self.last);
        self.fetched.clear();
    }

    /// Restarts the log after entry `index` of `term`, which a durable snapshot covers.
    pub fn reset(&mut self, index: u64, term: u64, terms: &[(u64, u64)]) {
        let keeps_terms = self.keeps_terms;
        *self = Log::new(index, term, self.tail_limit);
        self.keeps_terms = keeps_terms;
        self.prepend_terms(terms);
    }

    /// The entry at `index`, if it is in memory.
    pub fn get(&self, index: u64) -> Option<&Entry> {
        self.memory.get(usize::try_from(index.checked_sub(self.memory_first)?).ok()?)
    }

    pub fn has_unwritten(&self) -> bool {
        self.written < self.released
    }

    /// Returns the released entries not yet submitted to storage, and marks them as submitted.
    pub fn take_unwritten(&mut self) -> impl Iterator<Item = &Entry> {
        let from = self.written + 1 - self.memory_first;
        let end = self.released + 1 - self.memory_first;
        self.written = self.released;
        self.memory.range(from as usize..end as usize)
    }

    pub fn set_durable(&mut self, index: u64) {
        self.durable = self.durable.max(index.min(self.written));
        self.held = self.held.max(self.durable);
        self.evict();
    }

    pub fn set_held(&mut self, index: u64) {
        self.held = self.held.max(index.min(self.written));
    }

    pub fn set_applied(&mut self, index: u64) {
        while self.applied < index {
            self.applied += 1;
            self.applied_bytes += self.get(self.applied).map_or(0, Entry::size);
        }
        self.evict();
    }

    /// Trims the log on disk up to `index`, which a durable local snapshot covers.
    pub fn trim(&mut self, index: u64) {
        self.start = self.start.max(index);
        self.forget_terms();
    }

    fn evict(&mut self) {
        let mut evicted = false;
        while self.applied_bytes > self.tail_limit && self.memory_first <= self.applied.min(self.durable) {
            let Some(entry) = self.memory.pop_front() else { break };
            self.applied_bytes -= entry.size();
            self.memory_first = entry.index + 1;
            evicted = true;
        }
        if evicted {
            self.forget_terms();
            self.shrink_memory();
        }
    }

    /// Frees spare capacity, since much of the log may have been in memory after a restart.
    fn shrink_memory(&mut self) {
        let len = self.memory.len();
        if self.memory.capacity() > 8 * (len + 64) {
            self.memory.shrink_to(2 * len);
        }
    }

    /// Drops the terms of entries that are no longer readable.
    fn forget_terms(&mut self) {
        if self.keeps_terms {
            while self.runs.len() > MAX_TERMS {
                self.runs.pop_front();
            }
            return;
        }
        let keep_from = self.start.min(self.memory_first - 1);
        while self.runs.get(1).is_some_and(|run| run.first <= keep_from) {
            self.runs.pop_front();
        }
        if let Some(run) = self.runs.front_mut() {
            run.first = run.first.max(keep_from);
        }
    }

    /// Reads released entries starting at `from`, up to `max_bytes` but at least one if any exists.
    pub fn read(&self, from: u64, max_bytes: usize) -> ReadResult {
        if from > self.released {
            return ReadResult::Entries(Vec::new());
        }
        if from >= self.memory_first {
            let skip = (from - self.memory_first) as usize;
            let end = (self.released + 1 - self.memory_first) as usize;
            return ReadResult::Entries(take_bytes(self.memory.range(skip..end), max_bytes));
        }
        if let Some(first) = self.fetched.first()
            && from >= first.index
            && ((from - first.index) as usize) < self.fetched.len()
        {
            let skip = (from - first.index) as usize;
            return ReadResult::Entries(take_bytes(self.fetched[skip..].iter(), max_bytes));
        }
        if from > self.start { ReadResult::OnDisk } else { ReadResult::Trimmed }
    }

    /// The last index that must be fetched from disk.
    pub fn last_on_disk_only(&self) -> u64 {
        self.memory_first - 1
    }

    /// Caches entries fetched from disk until [`Log::clear_fetched`], except those that no longer match this
    /// log.
    pub fn cache_fetched(&mut self, mut entries: Vec<Entry>) {
        let first = entries.first().map_or(0, |entry| entry.index);
        let fits = entries
            .iter()
            .zip(first..)
            .take_while(|(entry, index)| entry.index == *index && self.term_at(*index) == Some(entry.term))
            .count();
        entries.truncate(fits);
        self.fetched = entries;
    }

    pub fn clear_fetched(&mut self) {
        self.fetched = Vec::new();
    }
}

#[inline]
fn extend(runs: &mut VecDeque<Run>, last: u64, index: u64, term: u64) {
    assert_eq!(index, last + 1, "log indexes must be consecutive");
    let before = runs.back().map_or(0, |run| run.term);
    assert!(term >= before, "log terms must not decrease");
    if term > before {
        runs.push_back(Run { first: index, term });
    }
}

fn take_bytes<'a>(entries: impl ExactSizeIterator<Item = &'a Entry>, max_bytes: usize) -> Vec<Entry> {
    /// Batches are rarely larger.
    const TYPICAL_BATCH: usize = 256;
    let mut bytes = 0;
    let mut taken = Vec::with_capacity(entries.len().min(TYPICAL_BATCH));
    for entry in entries {
        bytes += entry.size();
        if bytes > max_bytes && !taken.is_empty() {
            break;
        }
        taken.push(entry.clone());
    }
    taken
}
