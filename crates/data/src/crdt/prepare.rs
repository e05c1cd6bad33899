//! From a command to its reply and to what merges.
//!
//! The code of a command is that of all strategies: it sees what the key shows, and says what changes. Here that is turned into
//! changes of elements: what it puts takes away the versions that are here, and what it adds (`INCR`) is added and not put.
//!
//! A key that has ended is none for the command, and stays, unless the command makes it anew: another replica may have it live on. Who takes it away asks others first.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use consort_resp::Value;

use super::element::{Context, Element, HybridTime, Seen, Version};
use super::table::{MergedTable, NEVER, deadline, end_of, is_end, made_after};
use super::{Change, Dot, Facet, VersionVector};
use crate::collection::block;
use crate::errors;
use crate::events::Happened;
use crate::mutation::Operation;

/// That takes about half a second.
const MOST_COPIED: usize = 1 << 30;

/// What a command came to where changes merge.
#[derive(Clone, Debug)]
pub struct Prepared {
    /// The answer.
    pub reply: Value,
    /// What changes, as the mutation of the name that was given; nothing, if it is empty.
    pub changes: Vec<Change>,
    /// As in [`crate::Prepared`].
    pub happened: Vec<Happened>,
}

impl Prepared {
    /// From what a command came to over what the keys showed then, in a view [of such a table](crate::View::of_merged). Of what the command found expired
    /// only that goes which it makes anew.
    pub fn of(prepared: crate::Prepared, table: &MergedTable, dot: Dot, now_ms: u64) -> Prepared {
        let mut draft = Draft { now_ms, ..Draft::new(table, dot) };
        let mut operations = prepared.mutation.iter().flat_map(|mutation| mutation.operations()).peekable();
        while let Some(operation) = operations.next() {
            draft.is_last = operations.peek().is_none();
            draft.take(&operation.expect("it was prepared just now"));
            if draft.refusal.is_some() {
                break;
            }
        }
        if let Some(reply) = draft.refusal {
            return Prepared { reply, changes: Vec::new(), happened: Vec::new() };
        }
        Prepared { reply: prepared.reply, changes: draft.changes, happened: prepared.happened }
    }
}

/// The changes that take away these keys, which have ended, as the mutation of that name. An expiry that is none for what the key shows goes alone, or with the
/// value that it had come with, if that would come out again some time.
pub fn clearing(keys: &[Bytes], table: &MergedTable, dot: Dot) -> Vec<Change> {
    let mut draft = Draft::new(table, dot);
    for key in keys {
        if !table.is_expiry_lost(key, u64::MAX) {
            draft.clear(key);
            continue;
        }
        let [string, expiry] = [Facet::String, Facet::Expiry].map(|facet| table.element(key, facet, b""));
        let ends = |string: &Version| expiry.versions().iter().any(|version| version.dot == string.dot);
        if string.winner().is_some_and(ends) {
            draft.remove(key, Facet::String, Bytes::new());
        }
        draft.remove_end(key);
    }
    draft.changes
}

/// Elements by key, facet and name.
type Place = (Bytes, Facet, Bytes);

/// A mutation that is being made.
struct Draft<'a> {
    table: &'a MergedTable,
    dot: Dot,
    /// What elements have become by it, of those that it has changed.
    elements: BTreeMap<Place, Element>,
    /// When it is made.
    now_ms: u64,
    /// Keys that it has found ended, and has not made anew.
    ended: BTreeSet<Bytes>,
    /// Nothing comes after the operation that is taken, which would have to see what it did.
    is_last: bool,
    /// Why it cannot be made.
    refusal: Option<Value>,
    /// So much was copied for changes of parts of strings, each of which puts the whole one.
    copied_bytes: usize,
    changes: Vec<Change>,
}

impl Draft<'_> {
    fn new(table: &MergedTable, dot: Dot) -> Draft<'_> {
        Draft {
            table,
            dot,
            elements: BTreeMap::new(),
            now_ms: 0,
            ended: BTreeSet::new(),
            is_last: false,
            refusal: None,
            copied_bytes: 0,
            changes: Vec::new(),
        }
    }

    fn take(&mut self, operation: &Operation<'_>) {
        let copy = Bytes::copy_from_slice;
        let is_deletion = matches!(operation, Operation::Delete { .. });
        let made_anew = operation.key().filter(|key| !is_deletion && self.ended.remove(*key));
        let is_whole = matches!(operation, Operation::Set { .. } | Operation::SetCollection { .. });
        // What puts a key whole takes away by itself what was there.
        if let Some(key) = made_anew.filter(|_| !is_whole) {
            self.clear(key);
            self.end(key, self.table.expire_at_ms(key).map(made_after));
        }
        match *operation {
            // By far the most that there is: what follows would come to the same.
            Operation::Set { key, value, expire_at_ms: None }
                if self.elements.is_empty() && self.is_last && self.table.is_plain_string(key) =>
            {
                let (key, seen) = (copy(key), Vec::new());
                self.changes.push(Change::Clear { key: key.clone(), seen });
                let (facet, name, value, seen) = (Facet::String, Bytes::new(), copy(value), Vec::new());
                self.changes.push(Change::Put { key, facet, name, value, seen });
            }
            Operation::Set { key, value, expire_at_ms } => {
                let former = self.clear_all(key);
                self.put(key, Facet::String, Bytes::new(), copy(value));
                self.end(key, expire_at_ms.or(former));
            }
            Operation::SetRange { key, offset, bytes } => {
                self.begin(key);
                let element = self.element(key, Facet::String, b"");
                let mut value = super::view::value_of(Facet::String, &element).unwrap_or_default();
                let (start, end) = (offset as usize, offset as usize + bytes.len());
                value.resize(value.len().max(end), 0);
                value[start..end].copy_from_slice(bytes);
                self.copied_bytes += value.len();
                if self.copied_bytes > MOST_COPIED {
                    self.refusal = Some(errors::COMMAND_TOO_LARGE);
                }
                self.put(key, Facet::String, Bytes::new(), value.into());
                self.keep_end(key);
            }
            Operation::Delete { key } if self.has_ended(key) => drop(self.ended.insert(copy(key))),
            Operation::Delete { key } => self.clear(key),
            Operation::Expire { key, expire_at_ms } => {
                let at_ms = expire_at_ms.unwrap_or(NEVER);
                self.put(key, Facet::Expiry, Bytes::new(), copy(&at_ms.to_le_bytes()));
            }
            Operation::SetElement { key, kind, name, value, .. } => {
                self.begin(key);
                self.put(key, Facet::of(kind), copy(name), copy(value));
                self.keep_end(key);
            }
            Operation::RemoveElement { key, kind, name, .. } => {
                self.begin(key);
                self.remove(key, Facet::of(kind), copy(name));
                self.keep_end(key);
            }
            Operation::SetCollection { key, kind, content, expire_at_ms } => {
                let former = self.clear_all(key);
                for element in block::elements(content) {
                    self.put(key, Facet::of(kind), copy(element.name), copy(element.value));
                }
                self.end(key, expire_at_ms.or(former));
            }
            Operation::Increase { key, kind, name, amount, .. } => {
                let facet = kind.map_or(Facet::String, Facet::of);
                self.begin(key);
                self.add(key, facet, copy(name), amount);
                self.keep_end(key);
            }
            Operation::Flush => {
                let keys: Vec<Bytes> = self.table.all_keys().map(|(_, key)| copy(key)).collect();
                keys.iter().for_each(|key| self.clear(key));
            }
        }
    }

    /// Had the key ended before this mutation, which has not changed it so far?
    fn has_ended(&self, key: &[u8]) -> bool {
        let ends_at_ms = self.table.shown_expire_at_ms(key, self.now_ms);
        ends_at_ms.is_some_and(|at_ms| at_ms <= self.now_ms) && self.changed(key).next().is_none()
    }

    /// The element as this mutation has made it so far.
    fn element(&self, key: &[u8], facet: Facet, name: &[u8]) -> Element {
        let place = (Bytes::copy_from_slice(key), facet, Bytes::copy_from_slice(name));
        match self.elements.get(&place) {
            Some(element) => element.clone(),
            None => self.table.element(key, facet, name),
        }
    }

    /// The elements of a key that this mutation has changed so far.
    fn changed(&self, key: &[u8]) -> impl Iterator<Item = (&Place, &Element)> {
        let first = (Bytes::copy_from_slice(key), Facet::ALL[0], Bytes::new());
        self.elements.range(first..).take_while(move |((changed, ..), _)| changed == key)
    }

    /// How much of the element's parts was there before this mutation. It takes away what it adds itself by being one mutation.
    fn seen(&self, key: &[u8], facet: Facet, name: &[u8]) -> Vec<Seen> {
        self.element(key, facet, name).seen()
    }

    fn change(&mut self, key: &[u8], facet: Facet, name: &Bytes, change: impl FnOnce(&mut Element)) {
        let mut element = self.element(key, facet, name);
        change(&mut element);
        self.elements.insert((Bytes::copy_from_slice(key), facet, name.clone()), element);
    }

    fn put(&mut self, key: &[u8], facet: Facet, name: Bytes, value: Bytes) {
        if facet == Facet::String && self.put_again(key, &value) {
            return;
        }
        let seen = self.seen(key, facet, &name);
        let version = Version { dot: self.dot, time: HybridTime::default(), value: value.clone() };
        let dot = self.dot;
        self.change(key, facet, &name, |element| {
            // All that is here was seen.
            *element = Element::default();
            element.put(version, Context { dot, vector: &VersionVector::new() }, &[]);
        });
        self.changes.push(Change::Put { key: Bytes::copy_from_slice(key), facet, name, value, seen });
    }

    /// Puts another string in place of the one that this mutation has put there, if nothing was done to it since: many small changes of a long string are
    /// no more than one.
    fn put_again(&mut self, key: &[u8], value: &Bytes) -> bool {
        let element = self.element(key, Facet::String, b"");
        if element.has_parts() || !matches!(element.versions(), [version] if version.dot == self.dot) {
            return false;
        }
        let mut changes = self.changes.iter_mut().rev();
        let former = changes.find_map(|change| match change {
            Change::Put { key: put, facet: Facet::String, value, .. } if put == key => Some(value),
            _ => None,
        });
        let Some(former) = former else { return false };
        former.clone_from(value);
        let (dot, value) = (self.dot, value.clone());
        self.change(key, Facet::String, &Bytes::new(), |element| {
            let version = Version { dot, time: HybridTime::default(), value };
            *element = Element::default();
            element.put(version, Context { dot, vector: &VersionVector::new() }, &[]);
        });
        true
    }

    fn remove(&mut self, key: &[u8], facet: Facet, name: Bytes) {
        let seen = self.seen(key, facet, &name);
        self.change(key, facet, &name, |element| *element = Element::default());
        self.changes.push(Change::Remove { key: Bytes::copy_from_slice(key), facet, name, seen });
    }

    fn add(&mut self, key: &[u8], facet: Facet, name: Bytes, amount: i128) {
        let dot = self.dot;
        let element = self.element(key, facet, &name);
        if !element.has_room_for(dot.origin, amount) {
            self.refusal = Some(errors::TOO_LARGE_TO_MERGE);
        }
        let addition = element.addition(dot.origin, dot.counter, amount);
        self.change(key, facet, &name, |element| element.add(dot, &addition));
        self.changes.push(Change::Add { key: Bytes::copy_from_slice(key), facet, name, addition });
        // What was only added to has no time by which to tell that it came after an end of which others say something late.
        if element.versions().is_empty() && self.element(key, Facet::Expiry, b"").is_absent() {
            self.end(key, Some(made_after(0)));
        }
    }

    fn clear(&mut self, key: &[u8]) {
        let mut all: BTreeMap<(Facet, Bytes), Element> = self
            .table
            .elements(key)
            .into_iter()
            .map(|(facet, name, element)| ((facet, name), element))
            .collect();
        all.extend(
            self.changed(key).map(|((_, facet, name), element)| ((*facet, name.clone()), element.clone())),
        );
        let key = Bytes::copy_from_slice(key);
        let mut seen = Vec::new();
        for ((facet, name), element) in all {
            if element.has_parts() {
                seen.push((facet, name.clone(), element.seen()));
            }
            self.elements.insert((key.clone(), facet, name), Element::default());
        }
        self.changes.push(Change::Clear { key, seen });
    }

    /// The same for something else in its place. If the key was to end, says what keeps it from that: whoever changes it at the same time puts the former end anew.
    fn clear_all(&mut self, key: &[u8]) -> Option<u64> {
        let element = self.element(key, Facet::Expiry, b"");
        self.clear(key);
        end_of(element.versions().iter()).map(|_| NEVER)
    }

    /// Before a change of what a key holds: an expiry that is not that of what it shows goes. It is left of a key that ended elsewhere, has come after the key was made
    /// anew, or came with a value that lost, and would count again once that value is gone. (But a string that another type hides keeps its own: it may come out again.)
    fn begin(&mut self, key: &[u8]) {
        if !self.table.has_expiry(key) {
            return;
        }
        let is_there = super::view::facet_of(self.table, key).is_some();
        let does_not_end = is_there && self.table.expire_at_ms(key).is_none();
        if does_not_end || self.changed(key).next().is_some() {
            return;
        }
        if !is_there {
            self.clear(key);
        } else if self.table.is_expiry_lost(key, self.now_ms) && !self.table.hides_string(key) {
            self.remove_end(key);
        }
    }

    /// Removes an expiry, and not what says since when a counter is there: others that come late are compared with that.
    fn remove_end(&mut self, key: &[u8]) {
        let element = self.element(key, Facet::Expiry, b"");
        let said = element.versions().iter().map(|version| deadline(&version.value));
        match said.filter(|at_ms| !is_end(*at_ms)).max() {
            Some(made) => self.end(key, Some(made)),
            None => self.remove(key, Facet::Expiry, Bytes::new()),
        }
    }

    /// After a clearing: when the key ends.
    fn end(&mut self, key: &[u8], expire_at_ms: Option<u64>) {
        if let Some(at_ms) = expire_at_ms {
            self.put(key, Facet::Expiry, Bytes::new(), Bytes::copy_from_slice(&at_ms.to_le_bytes()));
        }
    }

    /// What is changed keeps its expiry, also where the key ends at the same time: else what is left of it would stay for good. That it does not end (`PERSIST`) is
    /// nothing to keep: whoever says meanwhile when it does knew that.
    fn keep_end(&mut self, key: &[u8]) {
        let element = self.element(key, Facet::Expiry, b"");
        let is_said_already = element.versions().iter().any(|version| version.dot == self.dot);
        let end_ms = end_of(element.versions().iter()).filter(|_| !is_said_already);
        if end_ms.is_some() && !self.table.is_expiry_lost(key, self.now_ms) {
            self.end(key, end_ms);
        }
    }
}

/// The changes of a `SET`, by the quick way where there is one or by the long one.
#[cfg(test)]
pub(super) fn set(table: &MergedTable, dot: Dot, key: &[u8], quickly: bool) -> Vec<Change> {
    let mut draft = Draft { is_last: quickly, ..Draft::new(table, dot) };
    draft.take(&Operation::Set { key, value: b"value", expire_at_ms: None });
    draft.changes
}
