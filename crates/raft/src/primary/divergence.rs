//! A deposed primary: it goes back to what is stable, and what its successor does not have is given out before it is dropped.
//!
//! A successor that an operator appoints by force may lack even what is stable. Whoever has that has applied it, and may have cut its log behind it: there
//! is no way back. It notices when the successor's log goes on otherwise than what is committed here, *forsakes* everything from there on - all that
//! the log here still has of it is given out, read back from the disk if need be - and is to begin anew, with nothing
//! ([`Effects::forsaken`]).
//!
//! A state that was sent while writes went on holds effects of entries that come after it ([`SnapshotMeta::exact_at`]). If the primary dies
//! before it has sent those, the state is of no use without them: the replica does not lead, and begins anew as soon as a successor has others in their
//! places.

use consort_core::{Entry, EntryKind, Packed};

use super::Appointed;
use crate::log::Found;
use crate::{Effects, Fetch, Raft, SnapshotMeta};

/// Entries that are committed here and not in the log of the primary.
#[derive(Debug)]
pub(crate) struct Forsaken {
    /// What is to be given out next.
    next: u64,
    /// So many are not in the log here any more.
    gone: u64,
}

impl Appointed {
    /// The primary does not have this entry.
    fn lose(&mut self, entry: Entry) {
        if entry.kind == EntryKind::Normal {
            let is_own = self.led_terms.contains(&entry.term);
            let acknowledged = is_own.then_some(entry.index <= self.acknowledged);
            self.lost.push((entry, acknowledged));
        }
    }
}

/// The term of the entry at `index` in a log whose terms began so.
fn term_in(terms: &[(u64, u64)], index: u64) -> Option<u64> {
    let after = terms.partition_point(|(first, _)| *first <= index);
    after.checked_sub(1).map(|place| terms[place].1)
}

/// Those of `entries`, found on the disk, that are not in the log which the snapshot beside them stands for: a crash came before they were given out.
pub(crate) fn parted_from(snapshot: &SnapshotMeta, entries: &Packed) -> impl Iterator<Item = Entry> {
    let is_other =
        |entry: &Entry| term_in(&snapshot.terms, entry.index).is_some_and(|theirs| theirs != entry.term);
    let first =
        entries.iter().take_while(|entry| entry.index <= snapshot.index).position(|entry| is_other(&entry));
    first.into_iter().flat_map(|first| entries.iter().skip(first))
}

impl Raft {
    /// This replica leads no more: what it had committed alone is not committed any more.
    pub(crate) fn roll_back(&mut self) {
        let Some(appointed) = &mut self.appointed else { return };
        appointed.unstable.clear();
        appointed.admitting.clear();
        appointed.removing.clear();
        appointed.suspended = false;
        appointed.led = appointed.led.max(self.ballot.term);
        let stable = appointed.stable;
        if self.commit > stable {
            self.commit = stable;
            appointed.rolled_back = Some(stable);
            if self.handed_out > stable {
                self.handed_out = stable;
                self.applied_by_table = self.applied_by_table.min(stable);
            }
        }
    }

    /// Entries from `from` on are about to be dropped.
    pub(crate) fn note_lost(&mut self, from: u64) {
        self.keep_lost(from, &|_| true);
    }

    /// All entries go, in favour of a state. What stands in the log that it comes from is not lost: two entries of the same
    /// index and term are the same.
    pub(crate) fn note_replaced(&mut self, meta: &SnapshotMeta) {
        let is_lost =
            |entry: &Entry| entry.index > meta.index || term_in(&meta.terms, entry.index) != Some(entry.term);
        self.keep_lost(self.commit + 1, &is_lost);
    }

    fn keep_lost(&mut self, from: u64, is_lost: &dyn Fn(&Entry) -> bool) {
        if self.has_bug_suffix_not_saved() {
            return;
        }
        let Some(appointed) = &mut self.appointed else { return };
        let entries = (from..=self.log.last_index()).filter_map(|index| self.log.get(index));
        entries.filter(|entry| is_lost(entry)).for_each(|entry| appointed.lose(entry.clone()));
        appointed.acknowledged = appointed.acknowledged.min(from.saturating_sub(1));
    }

    /// The log of the primary goes on otherwise from `from` on, where entries are committed here.
    pub(crate) fn forsake(&mut self, from: u64) {
        let first = self.log.first();
        if let Some(appointed) = &mut self.appointed {
            let forsaken = Forsaken { next: from.max(first), gone: first.saturating_sub(from) };
            appointed.forsaken.get_or_insert(forsaken);
        }
    }

    /// Does the snapshot of the primary stand for another entry than the one that is committed here?
    pub fn contradicts(&self, meta: &SnapshotMeta) -> bool {
        let ours = self.log.term_at(meta.index).filter(|_| self.is_appointed() && meta.index <= self.commit);
        ours.is_some_and(|ours| ours != meta.term)
    }

    /// Forsakes what is committed here and not in the log that the snapshot stands for. Says whether there is any.
    pub fn forsake_for(&mut self, meta: &SnapshotMeta) -> bool {
        let end = self.commit.min(meta.index);
        let is_other = |index: &u64| match (self.log.term_at(*index), term_in(&meta.terms, *index)) {
            (Some(ours), Some(theirs)) => *index <= end && ours != theirs,
            _ => false,
        };
        // The first that differs is the first of its term in one of the two.
        let ours = self.log.terms_up_to(end);
        let firsts = ours.iter().chain(&meta.terms).map(|(first, _)| *first);
        let Some(from) = firsts.filter(is_other).min().filter(|_| self.is_appointed()) else { return false };
        self.forsake(from);
        true
    }

    /// Does the log here hold all entries whose effects the state may have?
    pub fn reaches_state(&self) -> bool {
        self.log.last_index() >= self.loaded.exact_at
    }

    /// The first of these entries that stands where the state here has effects of another one.
    pub(crate) fn parts_from_state(&self, entries: &[Entry]) -> Option<u64> {
        let SnapshotMeta { exact_at, terms, .. } = &self.loaded;
        let is_other = |entry: &&Entry| {
            entry.index <= *exact_at && term_in(terms, entry.index).is_some_and(|theirs| theirs != entry.term)
        };
        entries.iter().find(is_other).map(|entry| entry.index)
    }

    /// Is this replica about to begin anew?
    pub fn is_forsaken(&self) -> bool {
        self.appointed.as_ref().is_some_and(|appointed| appointed.forsaken.is_some())
    }

    /// What is still to be given out begins here.
    fn next_forsaken(&self) -> Option<u64> {
        let forsaken = self.appointed.as_ref()?.forsaken.as_ref()?;
        (forsaken.next <= self.log.last_index()).then_some(forsaken.next)
    }

    /// Goes on with what is at hand, and has the rest read back.
    pub(crate) fn list_forsaken(&mut self) {
        let max_bytes = self.options.max_append_bytes;
        while let Some(from) = self.next_forsaken() {
            match self.log.read(from, max_bytes) {
                Found::Here(entries) => self.take_forsaken(from, entries),
                Found::OnDisk if self.fetching.is_none() => {
                    let to = self.log.last_on_disk_only();
                    self.fetching = Some(from);
                    self.outbox.fetch = Some(Fetch { from, to, max_bytes });
                }
                Found::OnDisk => return,
                Found::Gone => self.take_forsaken(from, Vec::new()),
            }
        }
    }

    /// The next of them, from `from` on; none: the log begins later by now.
    pub(crate) fn take_forsaken(&mut self, from: u64, entries: Vec<Entry>) {
        let first = self.log.first().max(from + 1);
        let Some(appointed) = &mut self.appointed else { return };
        let Some(forsaken) = appointed.forsaken.as_mut().filter(|forsaken| forsaken.next == from) else {
            return;
        };
        forsaken.next = entries.last().map_or(first, |last| last.index + 1);
        if entries.is_empty() {
            forsaken.gone += first - from;
        }
        entries.into_iter().for_each(|entry| appointed.lose(entry));
    }

    pub(crate) fn give_out_appointed(&mut self, effects: &mut Effects) {
        let is_listing = self.next_forsaken().is_some();
        let Some(appointed) = &mut self.appointed else { return };
        effects.asks.append(&mut appointed.asks);
        effects.rolled_back = appointed.rolled_back.take();
        // All at once: each time all that are lost are written anew.
        if !is_listing {
            effects.lost.append(&mut appointed.lost);
            effects.forsaken = appointed.forsaken.take().map(|forsaken| forsaken.gone);
        }
    }

    fn has_bug_suffix_not_saved(&self) -> bool {
        #[cfg(any(test, feature = "planted-bugs"))]
        return self.has_bug(crate::Bug::SuffixNotSaved);
        #[cfg(not(any(test, feature = "planted-bugs")))]
        false
    }
}
