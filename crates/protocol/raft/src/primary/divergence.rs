//! Log divergence. A deposed primary rolls back to the stable index and reports the entries that its
//! successor lacks before dropping them.
//!
//! A successor appointed by force may lack even stable entries. A replica that holds them has applied them
//! and may have trimmed its log, so it cannot roll back. It detects that the successor's log conflicts with a
//! committed entry, reports every entry it still has from that point on (reading from disk if necessary), and
//! must then restart empty ([`Effects::diverged`]).
//!
//! A snapshot sent during writes includes effects of later entries ([`SnapshotMeta::exact_at`]) and is
//! unusable without them. If the primary dies before sending those entries, the replica does not lead, and
//! restarts empty as soon as a successor has different entries at those indexes.

use consort_types::{Entry, EntryKind, Packed, planted};

use super::Appointed;
use crate::log::ReadResult;
use crate::{Bug, Effects, Fetch, Raft, SnapshotMeta};

/// Progress in reporting entries that are committed here but missing from the primary's log.
#[derive(Debug)]
pub(crate) struct Divergence {
    /// The next index to report.
    next: u64,
    /// The number of such entries that were already trimmed.
    trimmed: u64,
}

impl Appointed {
    fn record_lost_entry(&mut self, entry: Entry) {
        if entry.kind == EntryKind::Normal {
            let is_own = self.led_terms.contains(&entry.term);
            let acknowledged = is_own.then_some(entry.index <= self.acknowledged);
            self.lost.push((entry, acknowledged));
        }
    }
}

/// The term of the entry at `index`, given the first index of each term.
fn term_in(terms: &[(u64, u64)], index: u64) -> Option<u64> {
    let after = terms.partition_point(|(first, _)| *first <= index);
    after.checked_sub(1).map(|position| terms[position].1)
}

/// The recovered `entries` that conflict with the log that `snapshot` replaces. They exist if a crash came
/// before they were reported as lost.
pub(super) fn divergent_entries(snapshot: &SnapshotMeta, entries: &Packed) -> impl Iterator<Item = Entry> {
    let conflicts =
        |entry: &Entry| term_in(&snapshot.terms, entry.index).is_some_and(|theirs| theirs != entry.term);
    let first =
        entries.iter().take_while(|entry| entry.index <= snapshot.index).position(|entry| conflicts(&entry));
    first.into_iter().flat_map(|first| entries.iter().skip(first))
}

impl Raft {
    /// On stepping down, takes back the commit of entries that are not stable.
    pub(crate) fn roll_back(&mut self) {
        let Some(appointed) = &mut self.appointed else { return };
        appointed.unstable.clear();
        appointed.admitting.clear();
        appointed.removing.clear();
        appointed.suspended = false;
        appointed.last_led_term = appointed.last_led_term.max(self.ballot.term);
        let stable = appointed.stable;
        if self.commit > stable {
            self.commit = stable;
            appointed.rolled_back = Some(stable);
            self.table.roll_back(stable);
        }
    }

    pub(crate) fn record_truncated(&mut self, from: u64) {
        self.record_lost(from, &|_| true);
    }

    /// Records lost entries before a snapshot replaces the log. An entry is not lost if the snapshot's log
    /// has the same term at its index.
    pub(crate) fn record_replaced(&mut self, meta: &SnapshotMeta) {
        let is_lost =
            |entry: &Entry| entry.index > meta.index || term_in(&meta.terms, entry.index) != Some(entry.term);
        self.record_lost(self.commit + 1, &is_lost);
    }

    /// For a group that no longer exists, whose last log had these `terms`. Returns the first index at which
    /// a deposed primary's entries begin here, and those of them that are in memory.
    pub fn take_superseded(&mut self, terms: &[(u64, u64)]) -> Option<(u64, Vec<(Entry, Option<bool>)>)> {
        let (_, last_term) = *terms.last()?;
        let conflicts = |index: &u64| match (self.log.term_at(*index), term_in(terms, *index)) {
            (Some(ours), Some(theirs)) => ours != theirs && ours < last_term,
            _ => false,
        };
        let ours = self.log.terms_up_to(self.log.last_index());
        let from = ours.iter().chain(terms).map(|(first, _)| *first).filter(conflicts).min()?;
        self.record_lost(from, &|_| true);
        Some((from, std::mem::take(&mut self.appointed.as_mut()?.lost)))
    }

    fn record_lost(&mut self, from: u64, is_lost: &dyn Fn(&Entry) -> bool) {
        if planted!(self.options, Bug::SuffixNotSaved) {
            return;
        }
        let Some(appointed) = &mut self.appointed else { return };
        let entries = (from..=self.log.last_index()).filter_map(|index| self.log.get(index));
        entries.filter(|entry| is_lost(entry)).for_each(|entry| appointed.record_lost_entry(entry.clone()));
        appointed.acknowledged = appointed.acknowledged.min(from.saturating_sub(1));
    }

    /// Records that the primary's log conflicts with committed entries, starting at `from`.
    pub(crate) fn mark_diverged(&mut self, from: u64) {
        let first = self.log.first();
        if let Some(appointed) = &mut self.appointed {
            let divergence = Divergence { next: from.max(first), trimmed: first.saturating_sub(from) };
            appointed.divergence.get_or_insert(divergence);
        }
    }

    /// Whether the primary's snapshot ends at an entry that conflicts with one committed here.
    pub fn contradicts(&self, meta: &SnapshotMeta) -> bool {
        let ours = self
            .log
            .term_at(meta.index)
            .filter(|_| self.leader_may_lack_committed() && meta.index <= self.commit);
        ours.is_some_and(|ours| ours != meta.term)
    }

    /// Marks committed entries that conflict with the snapshot's log as divergent. Returns true if there are
    /// any.
    pub fn diverge_from_snapshot(&mut self, meta: &SnapshotMeta) -> bool {
        let end = self.commit.min(meta.index);
        let conflicts = |index: &u64| match (self.log.term_at(*index), term_in(&meta.terms, *index)) {
            (Some(ours), Some(theirs)) => *index <= end && ours != theirs,
            _ => false,
        };
        // The first differing entry starts a term in one of the two logs.
        let ours = self.log.terms_up_to(end);
        let firsts = ours.iter().chain(&meta.terms).map(|(first, _)| *first);
        let Some(from) = firsts.filter(conflicts).min().filter(|_| self.leader_may_lack_committed()) else {
            return false;
        };
        self.mark_diverged(from);
        true
    }

    /// Whether the log holds every entry whose effects the loaded snapshot may include.
    pub fn log_covers_state(&self) -> bool {
        self.log.last_index() >= self.table.loaded().exact_at
    }

    /// The index of the first of `entries` that conflicts with an entry whose effects the loaded snapshot
    /// includes.
    pub(crate) fn first_conflict_with_state(&self, entries: &[Entry]) -> Option<u64> {
        let SnapshotMeta { exact_at, terms, .. } = self.table.loaded();
        let conflicts = |entry: &&Entry| {
            entry.index <= *exact_at && term_in(terms, entry.index).is_some_and(|theirs| theirs != entry.term)
        };
        entries.iter().find(conflicts).map(|entry| entry.index)
    }

    /// A diverged replica is about to restart empty.
    pub fn has_diverged(&self) -> bool {
        self.appointed.as_ref().is_some_and(|appointed| appointed.divergence.is_some())
    }

    fn next_divergent_index(&self) -> Option<u64> {
        let divergence = self.appointed.as_ref()?.divergence.as_ref()?;
        (divergence.next <= self.log.last_index()).then_some(divergence.next)
    }

    pub(crate) fn collect_divergent(&mut self) {
        let max_bytes = self.options.max_append_bytes;
        while let Some(from) = self.next_divergent_index() {
            match self.log.read(from, max_bytes) {
                ReadResult::Entries(entries) => self.take_divergent(from, entries),
                ReadResult::OnDisk if !self.repair.is_fetching() => {
                    let to = self.log.last_on_disk_only();
                    self.start_fetch(Fetch { from, to, max_bytes });
                }
                ReadResult::OnDisk => return,
                ReadResult::Trimmed => self.take_divergent(from, Vec::new()),
            }
        }
    }

    /// Empty `entries` mean that the log has been trimmed past `from`.
    pub(crate) fn take_divergent(&mut self, from: u64, entries: Vec<Entry>) {
        let first = self.log.first().max(from + 1);
        let Some(appointed) = &mut self.appointed else { return };
        let Some(divergence) = appointed.divergence.as_mut().filter(|divergence| divergence.next == from)
        else {
            return;
        };
        divergence.next = entries.last().map_or(first, |last| last.index + 1);
        if entries.is_empty() {
            divergence.trimmed += first - from;
        }
        entries.into_iter().for_each(|entry| appointed.record_lost_entry(entry));
    }

    pub(crate) fn emit_appointed(&mut self, effects: &mut Effects) {
        let is_listing = self.next_divergent_index().is_some();
        let Some(appointed) = &mut self.appointed else { return };
        effects.reconfigurations.append(&mut appointed.requests);
        effects.rolled_back = appointed.rolled_back.take();
        // Report them together, because each report rewrites the whole list of lost writes.
        if !is_listing {
            effects.lost.append(&mut appointed.lost);
            effects.diverged = appointed.divergence.take().map(|divergence| divergence.trimmed);
        }
    }
}
