//! What a leader tells an [export](crate::export): which keys have changed since a place in its log, which there are, and what they hold.
//!
//! All of an answer is of one state, and is given like that to a read: once it is certain that this replica led. The keys that were written are
//! noted only while somebody asks. A leader that is asked for the first time takes them from the entries that it has in memory.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use consort_core::{EntryKind, Now, Time};
use consort_data::rdb::Dumped;
use consort_data::slot::{SLOTS, key_slot};
use consort_data::table::{first_position, slot_of};
use consort_data::{Mutation, Position};
#[cfg(any(test, feature = "planted-bugs"))]
use consort_raft::Bug;

use super::Replica;
use super::payload::Payload;
use crate::client::export::{Answer, End, KEY_BYTES, MOST_VALUE_BYTES, Page, Place, Question, Told};

/// Written keys are remembered for so long, and up to so many bytes.
const KEPT_FOR: Duration = Duration::from_secs(30);
const KEPT_BYTES: usize = 8 << 20;
/// No more values, and no more keys of a page, are taken into an answer once they have so many bytes.
const ANSWER_BYTES: usize = 256 << 10;

/// The keys that were written lately.
#[derive(Debug)]
pub(super) struct Changes {
    /// Those of all entries behind this one are here.
    after: u64,
    /// With their entries, and when these were noted.
    keys: VecDeque<(u64, Time, Bytes)>,
    bytes: usize,
    /// If nobody asks until then, nobody is going to.
    pub wanted_until: Time,
}

impl Changes {
    fn new(after: u64) -> Changes {
        Changes { after, keys: VecDeque::new(), bytes: 0, wanted_until: Time::NEVER }
    }

    /// The entry at `index` is applied.
    pub fn note(&mut self, index: u64, mutation: &Mutation, now: Time) {
        for operation in mutation.operations().map_while(Result::ok) {
            match operation.key() {
                Some(key) if self.keys.back().is_some_and(|(at, _, last)| *at == index && last == key) => {}
                Some(key) => {
                    self.keys.push_back((index, now, Bytes::copy_from_slice(key)));
                    self.bytes += key.len() + KEY_BYTES;
                }
                // A flush does not say which keys there were.
                None => self.after = index,
            }
            while self.bytes > KEPT_BYTES || self.keys.front().is_some_and(|(_, at, _)| *at + KEPT_FOR < now)
            {
                let Some((index, _, key)) = self.keys.pop_front() else { break };
                self.after = self.after.max(index);
                self.bytes -= key.len() + KEY_BYTES;
            }
        }
    }

    fn since(&self, index: u64) -> Vec<Bytes> {
        let first = self.keys.partition_point(|(at, ..)| *at <= index);
        self.keys.range(first..).map(|(.., key)| key.clone()).collect()
    }
}

impl Replica {
    /// Of a leader that serves.
    pub(super) fn export(&mut self, question: &Question, now: Now) -> Answer {
        let place = Place { term: self.applied_term, index: self.applied };
        let changed = match self.changed_since(question.known.unwrap_or(place), now.time) {
            Ok(changed) => changed,
            #[cfg(any(test, feature = "planted-bugs"))]
            Err(End::Behind) if self.raft.has_bug(Bug::ExportSkipsChanges) => Vec::new(),
            #[cfg(any(test, feature = "planted-bugs"))]
            Err(End::TakenBack) if self.raft.has_bug(Bug::ExportKeepsLostWrites) => Vec::new(),
            Err(end) => return Answer::Ended(end),
        };
        let ahead_ms = self.clock.ahead_ms(now);
        let (mut values, mut bytes) = (Vec::new(), 0);
        for key in question.keys.iter().take_while(|key| self.holds(key_slot(key))) {
            if self.table.memory_bytes(key) > Some(MOST_VALUE_BYTES) {
                return Answer::Ended(End::TooLarge);
            }
            let value = Dumped::of(&self.table, key).map(|Dumped { payload, expire_at_ms }| {
                bytes += payload.len();
                // 0 would say that it never ends.
                (payload, expire_at_ms.map(|at_ms| at_ms.saturating_sub(ahead_ms).max(1)))
            });
            values.push(value);
            if bytes >= ANSWER_BYTES {
                break;
            }
        }
        let page = question.list_from.filter(|from| self.holds(slot_of(*from))).map(|from| self.page(from));
        Answer::Told(Told { place, changed, values, page })
    }

    /// Whoever asks may not have heard of a split yet.
    fn holds(&self, slot: u16) -> bool {
        #[cfg(any(test, feature = "planted-bugs"))]
        if self.raft.has_bug(Bug::ExportOfWhatWasSplitOff) {
            return true;
        }
        let (first, last) = self.slots_held();
        (first..=last).contains(&slot)
    }

    /// The log says it of a partition that was ever split, the catalogue of others.
    fn slots_held(&self) -> (u16, u16) {
        self.extent.slots.or(self.slots).unwrap_or((0, SLOTS - 1))
    }

    fn changed_since(&mut self, known: Place, now: Time) -> Result<Vec<Bytes>, End> {
        // Elected leaders hold all that was ever applied, whether they remember its term or not.
        let is_of_this_log = match self.raft.term_at(known.index) {
            Some(term) => term == known.term,
            None => !self.raft.is_appointed(),
        };
        if !is_of_this_log || known.index > self.applied {
            return Err(End::TakenBack);
        }
        let changes = match self.changes.take_if(|changes| changes.after <= known.index) {
            Some(changes) => changes,
            None => self.changes_in_log(known.index, now).ok_or(End::Behind)?,
        };
        let changes = self.changes.insert(Changes { wanted_until: now + KEPT_FOR, ..changes });
        Ok(changes.since(known.index))
    }

    /// Those behind an entry, if the log in memory has them all.
    fn changes_in_log(&self, after: u64, now: Time) -> Option<Changes> {
        let mut changes = Changes::new(after);
        for index in after + 1..=self.applied {
            let entry = self.raft.entry_at(index)?;
            if entry.kind == EntryKind::Normal
                && let Some(mutation) = Payload::decode(entry.payload.clone())?.mutation
            {
                changes.note(index, &mutation, now);
            }
        }
        (changes.after == after).then_some(changes)
    }

    /// Keys of one position are listed together: the next page begins behind all of them.
    fn page(&self, from: Position) -> Page {
        let (mut keys, mut bytes, mut last) = (Vec::new(), 0, None);
        for (position, entry) in self.table.entries_from(from) {
            if bytes >= ANSWER_BYTES && last != Some(position) {
                return Page { keys, next: Some(position) };
            }
            keys.push(Bytes::copy_from_slice(entry.key));
            (bytes, last) = (bytes + entry.key.len() + KEY_BYTES, Some(position));
        }
        let behind = self.slots_held().1 + 1;
        Page { keys, next: (behind < SLOTS).then(|| first_position(behind)) }
    }
}

#[cfg(test)]
mod tests {
    use consort_data::{MutationBuilder, Operation};

    use super::*;

    fn mutation(operation: &Operation<'_>) -> Mutation {
        let mut mutation = MutationBuilder::new();
        mutation.push(operation);
        mutation.finish().expect("it does something")
    }

    #[test]
    fn what_is_forgotten_is_not_vouched_for() {
        let (mut changes, now) = (Changes::new(0), Time::default());
        let write = |key: &[u8]| mutation(&Operation::Delete { key });
        changes.note(1, &write(b"a"), now);
        changes.note(2, &write(b"b"), now + KEPT_FOR);
        assert_eq!(
            (changes.after, changes.since(0), changes.since(1).len()),
            (0, vec!["a".into(), "b".into()], 1)
        );
        let later = now + 2 * KEPT_FOR;
        changes.note(3, &write(b"c"), later);
        assert_eq!(changes.after, 1, "for its age");
        for index in 4..6 {
            changes.note(index, &write(&vec![0; KEPT_BYTES / 2]), later);
        }
        assert_eq!((changes.after, changes.keys.len()), (4, 1), "for its size");
        changes.note(6, &mutation(&Operation::Flush), later);
        assert_eq!(changes.after, 6, "nobody knows what was flushed");
    }
}
