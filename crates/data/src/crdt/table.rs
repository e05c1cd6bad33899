//! The state of a keyspace whose changes merge: a table for each facet, so that a collection counts, finds and orders its elements as
//! it does elsewhere, with the bytes of an [`Element`] in place of a value.
//!
//! Of a member of a sorted set the score that is shown stands before them. The expiry of a key is in the table of expiries, whose
//! entries end when their keys do.

use std::cell::RefCell;
use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};

use super::change::Block;
use super::element::{self, Addition, Context, Element, HybridTime, Version};
use super::view::{facet_of, value_of};
use super::{Change, Conflicts, Dot, Facet};
use crate::collection::{CollectionRef, Content, Kind, block, score};
use crate::entry::{Entry, ValueRef};
use crate::table::{Digest, ExpiryPlace, Malformed, Position, Table, first_position, position_of, slot_of};

/// The expiry of a key that never ends.
pub(crate) const NEVER: u64 = u64::MAX;
/// An expiry with this bit is no end: see [`made_after`].
const NO_END: u64 = 1 << 63;

/// See [`MergedTable::digest_of`].
const LARGEST_IN_RANGE: usize = 10_000;
/// So many elements are looked at again as often as somebody asks.
const FEW: usize = 64;

fn elements_in(entry: &Entry<'_>) -> usize {
    match entry.value {
        ValueRef::String(_) => 1,
        ValueRef::Collection(collection) => collection.len(),
    }
}

/// See the module.
#[derive(Debug, Default)]
pub struct MergedTable {
    /// By facet.
    tables: [Table; Facet::ALL.len()],
    /// No part of the state.
    pub(super) conflicts: Conflicts,
    /// Of collections with more than a few elements whose end has come: have they outlived it? All elements are read to tell, and every command asks. Known until the key
    /// changes, and no part of the state either.
    outlived: RefCell<BTreeMap<Bytes, bool>>,
}

impl MergedTable {
    /// An empty one.
    pub fn new() -> Self {
        Self::default()
    }

    pub(crate) fn of(&self, facet: Facet) -> &Table {
        &self.tables[facet as usize]
    }

    /// Values that lost to others that were written at the same time, as far as they are kept.
    pub fn conflicts(&self) -> &Conflicts {
        &self.conflicts
    }

    /// Takes over what another table has noted, which this one takes the place of.
    pub fn take_conflicts(&mut self, other: &mut MergedTable) {
        self.conflicts = std::mem::take(&mut other.conflicts);
    }

    /// The digest of the state. Replicas that applied the same have the same.
    pub fn digest(&self) -> Digest {
        self.digest_by(Table::digest)
    }

    /// The digest computed from every entry: for tests and for checking the running one.
    pub fn recompute_digest(&self) -> Digest {
        self.digest_by(Table::recompute_digest)
    }

    /// The digest of the keys from one position up to another; `None`: to the end. Without collections of more elements than
    /// [`LARGEST_IN_RANGE`]: they would take too long at once.
    pub fn digest_of(&self, from: Position, to: Option<Position>) -> Digest {
        self.digest_by(|table| {
            let entries = table.entries_from(from).take_while(|(at, _)| to.is_none_or(|to| *at < to));
            let small = entries.filter(|(_, entry)| elements_in(entry) <= LARGEST_IN_RANGE);
            small.fold(0, |sum: Digest, (_, entry)| sum.wrapping_add(entry.digest()))
        })
    }

    /// Where a range of about so many elements ends that begins there; `None`: at the end of all.
    pub fn range_from(&self, from: Position, most: usize) -> Option<Position> {
        let (mut count, mut last) = (0, None);
        for (at, key) in self.keys_from(from) {
            // Keys of one position go together.
            if count >= most && last != Some(at) {
                return Some(at);
            }
            let entries = Facet::SHOWN.iter().filter_map(|facet| self.of(*facet).get(key));
            let sizes = entries.map(|entry| elements_in(&entry));
            count += sizes.filter(|size| *size <= LARGEST_IN_RANGE).sum::<usize>().max(1);
            last = Some(at);
        }
        None
    }

    fn digest_by(&self, of: impl Fn(&Table) -> Digest) -> Digest {
        // An odd factor tells equal entries of two facets apart.
        let with_factor = |(place, table): (usize, &Table)| of(table).wrapping_mul(2 * place as Digest + 1);
        self.tables.iter().enumerate().fold(0, |sum: Digest, table| sum.wrapping_add(with_factor(table)))
    }

    /// The number of keys. One that holds several types at the same time counts for each.
    pub fn len(&self) -> usize {
        Facet::SHOWN.iter().map(|facet| self.of(*facet).len()).sum()
    }

    /// Is there no key?
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Bytes of keys and of what they hold.
    pub fn bytes(&self) -> u64 {
        self.tables.iter().map(Table::bytes).sum()
    }

    /// When a key ends as clients see it at that moment, in wall clock milliseconds.
    pub(crate) fn shown_expire_at_ms(&self, key: &[u8], now_ms: u64) -> Option<u64> {
        let expiry = self.expiry(key)?;
        expiry.expire_at_ms.filter(|_| !self.is_lost(&expiry, now_ms))
    }

    /// Is the expiry of a key none for what that shows?
    pub(super) fn is_expiry_lost(&self, key: &[u8], now_ms: u64) -> bool {
        self.expiry(key).is_some_and(|expiry| self.is_lost(&expiry, now_ms))
    }

    /// Would an expiry take away what somebody put who knew of none? It came with a string that lost (`SET ... EX` beside a later `SET` or `SADD`),
    /// and is that string's alone; or it has come late, and what the key shows was put after the end.
    fn is_lost(&self, expiry: &Entry<'_>, now_ms: u64) -> bool {
        let lost = self.strings_that_lost(expiry.key);
        let has_ended = expiry.expire_at_ms.is_some_and(|at_ms| at_ms <= now_ms);
        // Nearly always there is one value, and it has not ended: nothing need be read.
        if lost.is_empty() && !has_ended {
            return false;
        }
        let element = expiry.value.as_string().map_or_else(Element::default, read);
        let counts = element.versions().iter().filter(|version| !lost.contains(&version.dot));
        end_of(counts.clone()).is_none() || (has_ended && self.has_outlived(expiry.key, counts))
    }

    /// The writes of strings that a key holds and does not show.
    fn strings_that_lost(&self, key: &[u8]) -> Vec<Dot> {
        let string = self.of(Facet::String).get(key).and_then(|entry| entry.value.as_string());
        let Some(bytes) = string else { return Vec::new() };
        let is_hidden = self.hides_string(key);
        if !is_hidden && element::version_count(bytes) <= 1 {
            return Vec::new();
        }
        let string = read(bytes);
        let shown = string.winner().filter(|_| !is_hidden).map(|version| version.dot);
        string.versions().iter().map(|version| version.dot).filter(|dot| Some(*dot) != shown).collect()
    }

    /// Was anything that a key shows made after all of these ends? Who knows of an end puts it anew with each change, so that was somebody who found no key, or knew of no
    /// end. (Clocks differ: what seems to be later than an end may have been there when somebody decided on that. But then its time is the earlier one.)
    fn has_outlived<'a>(&self, key: &[u8], expiry: impl Iterator<Item = &'a Version>) -> bool {
        let (ends, made): (Vec<&Version>, Vec<&Version>) =
            expiry.partition(|version| is_end(deadline(&version.value)));
        let is_late =
            |time: HybridTime| ends.iter().all(|end| time > end.time && time.ms >= deadline(&end.value));
        if made.iter().any(|made| is_late(made.time)) {
            return true;
        }
        let was_put_late = |bytes| element::put_at(bytes).is_some_and(is_late);
        match facet_of(self, key).map(|(facet, entry)| (facet, entry.value)) {
            Some((_, ValueRef::String(bytes))) => was_put_late(bytes),
            Some((facet, ValueRef::Collection(collection))) => {
                let look = || collection.elements().any(|one| was_put_late(facet.bytes_in(one.value)));
                if collection.len() <= FEW {
                    return look();
                }
                let mut outlived = self.outlived.borrow_mut();
                match outlived.get(key) {
                    Some(has_outlived) => *has_outlived,
                    None => *outlived.entry(Bytes::copy_from_slice(key)).or_insert_with(look),
                }
            }
            None => false,
        }
    }

    /// The key changes: what is known of it may not be so any more.
    fn forget_outlived(&mut self, key: &[u8]) {
        let outlived = self.outlived.get_mut();
        if !outlived.is_empty() {
            outlived.remove(key);
        }
    }

    /// Does a key show another type than the string that it may hold?
    pub(super) fn hides_string(&self, key: &[u8]) -> bool {
        facet_of(self, key).is_some_and(|(facet, _)| facet != Facet::String)
    }

    /// When a key is to be looked at since it may have ended: what it was to end by may be lost (`is_expiry_lost`).
    pub fn expire_at_ms(&self, key: &[u8]) -> Option<u64> {
        self.expiry(key)?.expire_at_ms
    }

    /// Is anything said about when a key ends, though it be that it does not, or though there be no such key any more?
    pub(super) fn has_expiry(&self, key: &[u8]) -> bool {
        self.expiry(key).is_some()
    }

    fn expiry(&self, key: &[u8]) -> Option<Entry<'_>> {
        let expiries = Some(self.of(Facet::Expiry)).filter(|expiries| !expiries.is_empty());
        expiries?.get(key)
    }

    /// The keys that end.
    pub fn expiring(&self) -> usize {
        self.of(Facet::Expiry).expiring()
    }

    /// The earliest moment at which a key ends.
    pub fn next_expiry_ms(&self) -> Option<u64> {
        self.of(Facet::Expiry).next_expiry_ms()
    }

    /// Which origin decided last when a key ends.
    pub fn expiry_origin(&self, key: &[u8]) -> Option<u64> {
        let element = self.element(key, Facet::Expiry, b"");
        let ends = element.versions().iter().filter(|version| is_end(deadline(&version.value)));
        let latest = ends.max_by_key(|version| (deadline(&version.value), version.dot));
        latest.map(|version| version.dot.origin)
    }

    /// The keys that have ended by `now_ms`, as [`Table::expired_behind`] gives them.
    pub fn expired_behind(
        &self,
        place: Option<ExpiryPlace>,
        now_ms: u64,
    ) -> impl Iterator<Item = (ExpiryPlace, Bytes)> {
        self.of(Facet::Expiry).expired_behind(place, now_ms)
    }

    /// Has a key anything, shown or not?
    pub fn holds(&self, key: &[u8]) -> bool {
        let position = position_of(key);
        self.facets_in_use().any(|facet| self.of(facet).get_at(position, key).is_some())
    }

    /// All keys at or after a position, in order, each once.
    pub fn keys_from(&self, position: Position) -> impl Iterator<Item = (Position, &[u8])> {
        self.keys_of(&Facet::SHOWN, position)
    }

    /// The same from the first on, with those of which nothing is left but what was said about when they end: it may outlive them where the last elements of a key
    /// are removed at the same time.
    pub(crate) fn all_keys(&self) -> impl Iterator<Item = (Position, &[u8])> {
        self.keys_of(&[&Facet::SHOWN[..], &[Facet::Expiry]].concat(), 0)
    }

    fn keys_of(
        &self,
        facets: &[Facet],
        position: Position,
    ) -> impl Iterator<Item = (Position, &[u8])> + use<'_> {
        let mut sources: Vec<_> =
            facets.iter().map(|facet| self.of(*facet).entries_from(position).peekable()).collect();
        std::iter::from_fn(move || {
            let heads =
                sources.iter_mut().filter_map(|source| source.peek().map(|(at, entry)| (*at, entry.key)));
            let (at, key) = heads.min()?;
            for source in &mut sources {
                // Keys of one position stand in any order; one that was given already is given again at the most.
                if source.peek().is_some_and(|(_, entry)| entry.key == key) {
                    source.next();
                }
            }
            Some((at, key))
        })
    }

    /// An element, as it is here.
    pub fn element(&self, key: &[u8], facet: Facet, name: &[u8]) -> Element {
        let bytes = match self.of(facet).get(key).map(|entry| entry.value) {
            Some(ValueRef::String(bytes)) => Some(bytes),
            Some(ValueRef::Collection(collection)) => collection.get(name).map(|value| facet.bytes_in(value)),
            None => None,
        };
        bytes.map_or_else(Element::default, read)
    }

    /// All elements of a key.
    pub fn elements(&self, key: &[u8]) -> Vec<(Facet, Bytes, Element)> {
        let position = position_of(key);
        let mut all = Vec::new();
        for facet in self.facets_in_use() {
            let of_facet = self.elements_at(position, key, facet);
            all.extend(of_facet.into_iter().map(|(name, element)| (facet, name, element)));
        }
        all
    }

    /// Most keys are of one type, and most keyspaces of few.
    pub(super) fn facets_in_use(&self) -> impl Iterator<Item = Facet> + use<> {
        let is_used = Facet::ALL.map(|facet| !self.of(facet).is_empty());
        Facet::ALL.into_iter().zip(is_used).filter_map(|(facet, is_used)| is_used.then_some(facet))
    }

    /// Does a key hold elements of several types, of which it shows but one?
    pub(crate) fn holds_several(&self, key: &[u8]) -> bool {
        let holds = |facet: &Facet| Facet::SHOWN.contains(facet) && self.of(*facet).get(key).is_some();
        self.facets_in_use().filter(holds).count() > 1
    }

    /// Puts a version in the place of what whoever made it had seen, if the key has nothing but a string, or nothing at all. Else it does nothing.
    pub(super) fn set_string(
        &mut self,
        key: &[u8],
        value: &[u8],
        time: HybridTime,
        context: Context<'_>,
    ) -> bool {
        let position = position_of(key);
        let mut others = self.facets_in_use().filter(|&facet| facet != Facet::String);
        if others.any(|facet| self.of(facet).get_at(position, key).is_some()) {
            return false;
        }
        self.forget_outlived(key);
        let (table, conflicts) = (&mut self.tables[Facet::String as usize], &mut self.conflicts);
        table.change_string(position, key, |before| {
            let mut bytes = Vec::new();
            match before {
                Some(before) if !element::is_covered(before, |dot| context.covers(dot)) => {
                    let mut element = read(before);
                    let value = Bytes::copy_from_slice(value);
                    element.put(Version { dot: context.dot, time, value }, context, &[]);
                    conflicts.look(key, Facet::String, b"", element.versions(), context.dot);
                    element.write(&mut bytes);
                }
                _ => element::write_alone(context.dot, time, value, &mut bytes),
            }
            Some(bytes)
        });
        true
    }

    /// Adds to the string of a key.
    pub(super) fn add_to_string(&mut self, key: &[u8], dot: Dot, addition: &Addition) {
        self.forget_outlived(key);
        self.tables[Facet::String as usize].change_string(position_of(key), key, |before| {
            let mut element = before.map_or_else(Element::default, read);
            element.add(dot, addition);
            Some(Facet::String.bytes_of(&element))
        });
    }

    /// Has a key nothing, or a string alone that was put and not added to?
    pub(super) fn is_plain_string(&self, key: &[u8]) -> bool {
        let position = position_of(key);
        self.facets_in_use().all(|facet| {
            match self.of(facet).get_at(position, key).map(|entry| entry.value) {
                Some(ValueRef::String(bytes)) => {
                    facet == Facet::String && element::is_covered(bytes, |_| true)
                }
                Some(ValueRef::Collection(_)) => false,
                None => true,
            }
        })
    }

    /// All elements of one facet of a key, with their names.
    pub fn elements_of(&self, key: &[u8], facet: Facet) -> Vec<(Bytes, Element)> {
        self.elements_at(position_of(key), key, facet)
    }

    pub(super) fn elements_at(&self, position: Position, key: &[u8], facet: Facet) -> Vec<(Bytes, Element)> {
        match self.of(facet).get_at(position, key).map(|entry| entry.value) {
            Some(ValueRef::String(bytes)) => vec![(Bytes::new(), read(bytes))],
            Some(ValueRef::Collection(collection)) => {
                let read = |value| read(facet.bytes_in(value));
                let elements = collection.elements();
                elements.map(|one| (Bytes::copy_from_slice(one.name), read(one.value))).collect()
            }
            None => Vec::new(),
        }
    }

    /// Puts an element in the place of the one before.
    pub(super) fn store(&mut self, key: &[u8], facet: Facet, name: &[u8], element: &Element) {
        self.forget_outlived(key);
        let table = &mut self.tables[facet as usize];
        let bytes = facet.bytes_of(element);
        match facet.container() {
            None if element.is_absent() => table.remove(key),
            None => {
                let is_expiry = facet == Facet::Expiry;
                let expire_at_ms = is_expiry.then(|| end_of(element.versions().iter())).flatten();
                table.put(&Entry { key, value: ValueRef::String(&bytes), expire_at_ms });
            }
            Some(kind) if !element.is_absent() => table.change_element(key, kind, name, Some(&bytes)),
            Some(kind) => {
                table.change_element(key, kind, name, None);
                remove_if_empty(table, key);
            }
        }
    }

    /// Changes elements of one facet of a key, which has several, in order. All of them are stored together.
    pub(super) fn change_all<'a, 'b, B: Block<'b> + 'a>(
        &mut self,
        key: &[u8],
        facet: Facet,
        kind: Kind,
        changes: impl Iterator<Item = (Context<'a>, HybridTime, &'a Change<B>)> + Clone,
    ) {
        self.forget_outlived(key);
        let (table, conflicts) = (&mut self.tables[facet as usize], &mut self.conflicts);
        let name = |change: &'a Change<B>| change.element().map_or(&b""[..], |(_, name)| name.as_ref());
        let names = changes.clone().map(|(.., change)| name(change));
        let mut changes = changes;
        table.change_elements(key, kind, names, |before| {
            let mut element = before.map_or_else(Element::default, |value| read(facet.bytes_in(value)));
            if let Some((context, time, change)) = changes.next() {
                element.change(context, time, change);
                conflicts.look(key, facet, name(change), element.versions(), context.dot);
            }
            (!element.is_absent()).then(|| facet.bytes_of(&element))
        });
        remove_if_empty(table, key);
    }

    /// Appends a part of the state, about so many bytes of it, from `from` on. Returns where the next part begins; `None` at the
    /// end.
    pub fn slice(
        &self,
        from: (Facet, Position),
        max_bytes: usize,
        out: &mut BytesMut,
    ) -> Option<(Facet, Position)> {
        let (facet, position) = from;
        match self.of(facet).slice_whole(position, max_bytes, out) {
            Some(next) => Some((facet, next)),
            None => Some((*Facet::ALL.get(facet as usize + 1)?, 0)),
        }
    }

    /// Loads what [`MergedTable::slice`] wrote of a facet.
    ///
    /// # Errors
    /// The bytes are no such part; nothing was loaded.
    pub fn load(&mut self, facet: Facet, slice: &[u8]) -> Result<(), Malformed> {
        self.outlived.get_mut().clear();
        self.tables[facet as usize].load_whole(slice, |entry| check(facet, entry))
    }

    /// The memory that a key takes, in bytes, roughly.
    pub(crate) fn memory_bytes(&self, key: &[u8]) -> Option<usize> {
        self.tables.iter().filter_map(|table| table.memory_bytes(key)).reduce(|one, other| one + other)
    }

    /// A key by chance.
    pub(crate) fn key_at_rank(&self, rank: u64) -> Option<&[u8]> {
        let mut left = rank.checked_rem(self.len() as u64)?;
        for facet in Facet::SHOWN {
            let table = self.of(facet);
            match left.checked_sub(table.len() as u64) {
                Some(rest) => left = rest,
                None => return table.entry_at_rank(left).map(|entry| entry.key),
            }
        }
        None
    }

    /// The number of keys in `slot`, as [`MergedTable::len`] counts.
    pub fn count_in_slot(&self, slot: u16) -> usize {
        self.keys_from(first_position(slot)).take_while(|(at, ..)| slot_of(*at) == slot).count()
    }
}

impl Facet {
    /// As what the elements of a key are held; `None`: there is only one.
    pub(super) fn container(self) -> Option<Kind> {
        match self {
            Facet::String | Facet::Expiry => None,
            // A set's members have bytes here.
            Facet::Hash | Facet::Set | Facet::Rights => Some(Kind::Hash),
            Facet::List => Some(Kind::List),
            Facet::SortedSet => Some(Kind::SortedSet),
        }
    }

    /// What its container holds of an element.
    fn bytes_of(self, element: &Element) -> Vec<u8> {
        let mut bytes = Vec::new();
        if self == Facet::SortedSet {
            bytes.extend_from_slice(&value_of(self, element).unwrap_or_default());
        }
        element.write(&mut bytes);
        bytes
    }

    /// The bytes of an element in what its container holds.
    fn bytes_in(self, value: &[u8]) -> &[u8] {
        if self == Facet::SortedSet { &value[score::SCORE_BYTES..] } else { value }
    }
}

/// The moment in the value of an expiry.
pub(crate) fn deadline(value: &[u8]) -> u64 {
    value.try_into().map_or(NEVER, u64::from_le_bytes)
}

/// In the place of an expiry: something was made after that end of its key had come (0: after none), which has no time of its own. Neither that end nor an earlier one
/// counts, whoever puts it anew meanwhile; one that is later does.
pub(crate) fn made_after(end_ms: u64) -> u64 {
    NO_END | end_ms
}

/// Does a key end at that moment, which stands in the value of an expiry?
pub(crate) fn is_end(at_ms: u64) -> bool {
    at_ms & NO_END == 0
}

/// When a key ends by what was said about that; `None`: it does not.
pub(crate) fn end_of<'a>(expiry: impl Iterator<Item = &'a Version>) -> Option<u64> {
    let (mut latest, mut passed) = (None, 0);
    for at_ms in expiry.map(|version| deadline(&version.value)) {
        match is_end(at_ms) {
            true => latest = latest.max(Some(at_ms)),
            false => passed = passed.max(at_ms),
        }
    }
    latest.filter(|end_ms| made_after(*end_ms) > passed)
}

/// A key goes with its last element.
fn remove_if_empty(table: &mut Table, key: &[u8]) {
    let entry = table.get(key).map(|entry| entry.value);
    if matches!(entry, Some(ValueRef::Collection(collection)) if collection.is_empty()) {
        table.remove(key);
    }
}

fn read(bytes: &[u8]) -> Element {
    Element::read(bytes).expect("the table holds what we wrote")
}

/// Is it an entry of the table of this facet?
fn check(facet: Facet, entry: &Entry<'_>) -> Result<(), Malformed> {
    let element = |bytes: &[u8]| match Element::read(bytes)?.is_absent() {
        true => Err(Malformed("an element that is not there")),
        false => Ok(()),
    };
    match (entry.value, facet.container()) {
        (ValueRef::String(bytes), None) => element(bytes),
        (ValueRef::Collection(CollectionRef { kind, content: Content::Packed(run) }), Some(own))
            if kind == own =>
        {
            let elements = block::checked(run)?;
            for found in &elements {
                facet.check_name(found.name)?;
                if facet == Facet::SortedSet && found.value.len() < score::SCORE_BYTES {
                    return Err(Malformed("a member without a score"));
                }
                element(facet.bytes_in(found.value))?;
            }
            kind.check_names(&elements)
        }
        _ => Err(Malformed("an entry of another facet")),
    }
}
