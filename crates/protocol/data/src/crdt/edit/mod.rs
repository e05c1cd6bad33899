//! Edits: writes to a large string that are logged as the changed ranges (`docs/design/multi-primary.md`).
//!
//! A [`Change::Edit`] is a compressed `Put`: its value is that of an earlier version, its *base*, with some
//! ranges overwritten. It merges exactly like that `Put`, but only a table that holds the base can apply it.
//! Another replica must receive it in a delta, [resolved](DeltaEntry::resolve_edit) by a table that has
//! applied it.
//!
//! ```text
//! ranges  for each: offset (varint), bytes (block)
//! ```

use std::collections::BTreeMap;

use bytes::{BufMut, Bytes};

use super::element::{self, CausalContext, HybridTime, ObservedContribution, Version};
#[cfg(test)]
use super::element::{Fault, fault};
use super::recorders::Part;
use super::{Change, CrdtKind, CrdtMutation, DeltaEntry, Dot, MergedTable, Rule};
use crate::errors::Malformed;
use crate::mutation::{MAX_STRING_BYTES, Mutation, Operation};
use crate::table::{Entry, LARGE_VALUE_BYTES, Position, ValueRef, position_of};
use crate::varint::{self, Reader};

/// How long a string is logged whole after a write has found siblings in it. An edit that meets a concurrent
/// write costs a repair, which is slower than sending the string.
const CONTENDED_MS: u64 = 10_000;
const MAX_CONTENDED_KEYS: usize = 1024;

/// Decides which writes of a replica become edits.
#[derive(Debug, Default)]
pub struct EditPlanner {
    /// When each string was last found to have siblings.
    contended: BTreeMap<Position, u64>,
}

/// The edits of one mutation, by key.
#[derive(Debug, Default)]
pub struct Edits(BTreeMap<Bytes, PlannedEdit>);

#[derive(Debug)]
struct PlannedEdit {
    base: Dot,
    base_len: u64,
    ranges: Vec<u8>,
}

impl EditPlanner {
    /// Selects the large strings with one version, in which the mutation only overwrites a small part. A key
    /// and its resulting value must fit in `max_bytes`, because a delta carries them whole.
    pub fn plan(&mut self, mutation: &Mutation, table: &MergedTable, now_ms: u64, max_bytes: usize) -> Edits {
        let operations = || mutation.operations().map_while(Result::ok);
        let mut all: BTreeMap<&[u8], Vec<u8>> = BTreeMap::new();
        for operation in operations() {
            if let Operation::SetRange { key, offset, bytes } = operation
                && table.string_bytes(key).len() >= LARGE_VALUE_BYTES
            {
                put_range(all.entry(key).or_default(), offset, bytes);
            }
        }
        if all.is_empty() {
            return Edits::default();
        }
        for operation in operations() {
            match (&operation, operation.key()) {
                (Operation::SetRange { .. } | Operation::Expire { .. }, _) => {}
                (_, Some(key)) => drop(all.remove(key)),
                (_, None) => all.clear(),
            }
        }
        let planned = all.into_iter().filter_map(|(key, ranges)| {
            let stored = table.string_bytes(key);
            if self.is_contended(key, element::version_count(stored) > 1, now_ms) {
                return None;
            }
            let (base, value) =
                element::only_version(stored).map(|only| (only.revision_dot(), only.value))?;
            let fits = key.len() + edited_len(value.len(), &ranges) <= max_bytes;
            let is_worthwhile = ranges.len() < value.len() / 2;
            let edit = PlannedEdit { base, base_len: value.len() as u64, ranges };
            (fits && is_worthwhile).then(|| (Bytes::copy_from_slice(key), edit))
        });
        Edits(planned.collect())
    }

    fn is_contended(&mut self, key: &[u8], has_siblings: bool, now_ms: u64) -> bool {
        let is_recent = |at_ms: &u64| at_ms.abs_diff(now_ms) < CONTENDED_MS;
        if has_siblings {
            if self.contended.len() >= MAX_CONTENDED_KEYS {
                self.contended.retain(|_, at_ms| is_recent(at_ms));
            }
            if self.contended.len() >= MAX_CONTENDED_KEYS {
                self.contended.pop_first();
            }
            self.contended.insert(position_of(key), now_ms);
        }
        self.contended.get(&position_of(key)).is_some_and(is_recent)
    }
}

impl Edits {
    /// The length of the string that is changed in place; 0 if the key is not edited.
    pub fn base_len(&self, key: &[u8]) -> u64 {
        self.0.get(key).map_or(0, |edit| edit.base_len)
    }

    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        self.0.contains_key(key)
    }

    /// The string is written whole instead.
    pub(crate) fn cancel(&mut self, key: &[u8]) {
        self.0.remove(key);
    }

    /// Adds ranges that apply before the planned ones.
    pub(crate) fn precede(&mut self, key: &[u8], earlier: impl Iterator<Item = (u64, Vec<u8>)>) {
        if let Some(edit) = self.0.get_mut(key) {
            let planned = std::mem::take(&mut edit.ranges);
            earlier.for_each(|(offset, bytes)| put_range(&mut edit.ranges, offset, &bytes));
            edit.ranges.extend(planned);
        }
    }

    /// Returns the change for all of the key's ranges, the first time only.
    pub(crate) fn take(&mut self, key: &[u8]) -> Option<Change> {
        let edit = self.0.get_mut(key).filter(|edit| !edit.ranges.is_empty())?;
        Some(Change::Edit {
            key: Bytes::copy_from_slice(key),
            crdt_kind: CrdtKind::String,
            name: Bytes::new(),
            base: edit.base,
            ranges: std::mem::take(&mut edit.ranges).into(),
            observed: Vec::new(),
        })
    }
}

pub(super) fn put_range(ranges: &mut Vec<u8>, offset: u64, bytes: &[u8]) {
    varint::put(ranges, offset);
    varint::put(ranges, bytes.len() as u64);
    ranges.put_slice(bytes);
}

pub(super) fn read_range<'a>(reader: &mut Reader<'a>) -> Result<(usize, &'a [u8]), Malformed> {
    let (offset, bytes) = (reader.varint()?, reader.block()?);
    match offset.checked_add(bytes.len() as u64) {
        Some(end) if end <= MAX_STRING_BYTES => Ok((offset as usize, bytes)),
        _ => Err(Malformed("a range beyond the maximum string length")),
    }
}

pub(super) fn check_ranges(ranges: &[u8]) -> Result<(), Malformed> {
    let mut reader = Reader::new(ranges);
    while !reader.is_empty() {
        read_range(&mut reader)?;
    }
    Ok(())
}

fn ranges_in(ranges: &[u8]) -> impl Iterator<Item = (usize, &[u8])> {
    let mut reader = Reader::new(ranges);
    std::iter::from_fn(move || read_range(&mut reader).ok())
}

fn edited_len(base_len: usize, ranges: &[u8]) -> usize {
    ranges_in(ranges).map(|(offset, bytes)| offset + bytes.len()).fold(base_len, usize::max)
}

/// The value that an edit with these ranges writes.
pub fn edited_value(base: &[u8], ranges: &[u8]) -> Bytes {
    let mut value = vec![0; edited_len(base.len(), ranges)];
    for (offset, bytes) in std::iter::once((0, base)).chain(ranges_in(ranges)) {
        value[offset..][..bytes.len()].copy_from_slice(bytes);
    }
    value.into()
}

impl CrdtMutation {
    /// The key and the base of each edit.
    pub fn edits(&self) -> impl Iterator<Item = (&[u8], Dot)> {
        self.changes.iter().filter_map(|change| match change {
            Change::Edit { key, base, .. } => Some((&key[..], *base)),
            _ => None,
        })
    }
}

impl<B: AsRef<[u8]>> DeltaEntry<B> {
    pub fn is_edit(&self) -> bool {
        matches!(self.change, Change::Edit { .. })
    }

    /// Turns an edit into a change that needs no base; other entries stay as they are. `table` must have
    /// applied the edit. If it has since replaced the edit's version, only the edit's removal of earlier
    /// versions remains, so the entry is valid only together with all mutations that `table` has applied.
    pub fn resolve_edit<'a>(&'a self, table: &'a MergedTable) -> DeltaEntry<&'a [u8]> {
        self.with(match self.change.map(B::as_ref) {
            Change::Edit { key, crdt_kind, name, observed, .. } => {
                match element::versions_in(table.string_bytes(key)).find(|version| version.dot == self.dot) {
                    // It may include later folds, which are harmless to repeat.
                    Some(Version { value, .. }) => {
                        Change::Put { key, crdt_kind, name, value, observed, rule: Rule::Always }
                    }
                    None => Change::Remove { key, crdt_kind, name, observed, spared: Vec::new() },
                }
            }
            change => change,
        })
    }
}

impl MergedTable {
    /// The encoded element of a string; empty if there is none.
    pub(crate) fn string_bytes(&self, key: &[u8]) -> &[u8] {
        self.element_bytes(key, CrdtKind::String, b"").unwrap_or_default()
    }

    /// The value of the string's version that this mutation wrote or revised last.
    pub fn version_of(&self, key: &[u8], dot: Dot) -> Option<&[u8]> {
        element::versions_in(self.string_bytes(key))
            .find(|version| version.revision_dot() == dot)
            .map(|version| version.value)
    }

    /// Copies the string of a key from `other`, so that edits of it can be resolved.
    pub fn copy_string(&mut self, key: &[u8], other: &MergedTable) {
        let bytes = other.string_bytes(key);
        if !bytes.is_empty() && self.string_bytes(key).is_empty() {
            let entry = Entry { key, value: ValueRef::String(bytes), expire_at_ms: None };
            self.strings_mut(key).put(&entry);
        }
    }

    pub(super) fn apply_edit(
        &mut self,
        key: &[u8],
        (base, ranges): (Dot, &[u8]),
        observed: &[ObservedContribution],
        context: CausalContext<'_>,
        time: HybridTime,
    ) {
        let is_alone =
            element::only_version(self.string_bytes(key)).is_some_and(|only| only.revision_dot() == base);
        if is_alone && self.write_in_place(key, &Version::new(context.dot, time, ()), ranges) {
            return;
        }
        let mut element = self.element(key, CrdtKind::String, b"");
        match self.version_of(key, base).map(|base| edited_value(base, ranges)) {
            Some(value) => element.put(Version::new(context.dot, time, value), context, observed),
            None => element.remove(context, observed),
        }
        self.conflicts.record_derived(key, element.versions(), context.dot);
        self.store(key, CrdtKind::String, b"", &element);
    }

    /// Turns the string's only version into `version`. Returns false and does nothing unless their headers
    /// are equally long.
    pub(super) fn write_in_place(&mut self, key: &[u8], version: &Version<()>, ranges: &[u8]) -> bool {
        let stored = self.string_bytes(key);
        let Some(Version { value, .. }) = element::only_version(stored) else { return false };
        let header = element::single_version_header(version, edited_len(value.len(), ranges));
        let is_aligned = header.len() == stored.len() - value.len();
        #[cfg(test)]
        let is_aligned = is_aligned || fault::is(Fault::EditMisaligned);
        if !is_aligned {
            return false;
        }
        let shifted = ranges_in(ranges).map(|(offset, bytes)| (header.len() + offset, bytes));
        for (offset, bytes) in std::iter::once((0, &header[..])).chain(shifted) {
            self.strings_mut(key).set_range(key, offset, bytes);
            self.record(key, CrdtKind::String, Part::Range { offset, bytes, header_len: header.len() });
        }
        true
    }
}

#[cfg(test)]
mod tests;
