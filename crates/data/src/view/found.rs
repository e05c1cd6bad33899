//! A key's value as seen by a command.
//!
//! A string is one layer's bytes plus the ranges written over them. For collections, see `collection`.

use std::borrow::Cow;
use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;

use crate::counts::Counts;
use crate::entry::{Entry, ValueRef};
use crate::view::collection::FoundCollection;
use crate::view::overlay::Patch;

/// At most two layers of patches: pending writes, and the transaction's own.
pub(super) const LAYERS: usize = 2;

#[derive(Clone, Debug)]
pub enum Found<'a> {
    String(FoundString<'a>),
    Collection(FoundCollection<'a>),
}

impl<'a> Found<'a> {
    /// For an entry of an ordered table.
    #[inline]
    pub(crate) fn from_entry(entry: &Entry<'a>) -> Found<'a> {
        match entry.value {
            ValueRef::String(bytes) => Found::String(FoundString::new(bytes, entry.expire_at_ms)),
            ValueRef::Collection(collection) => {
                Found::Collection(FoundCollection::new(collection, collection.kind, entry.expire_at_ms, None))
            }
        }
    }

    pub fn type_name(&self) -> &'static str {
        match self {
            Found::String(_) => "string",
            Found::Collection(collection) => collection.kind.type_name(),
        }
    }

    /// Wall-clock time.
    pub fn expire_at_ms(&self) -> Option<u64> {
        match self {
            Found::String(string) => string.expire_at_ms,
            Found::Collection(collection) => collection.expire_at_ms,
        }
    }

    /// The value at `now_ms`, without expired fields. `None` if the key or all its fields have expired.
    pub fn at(mut self, now_ms: u64) -> Option<Self> {
        (!self.is_expired(now_ms) && self.hide_expired_fields(now_ms)).then_some(self)
    }

    /// The counts for deleting this key because it has expired, or else because all its fields have.
    pub(crate) fn expiry_counts(&self, now_ms: u64) -> Counts {
        match self {
            Found::Collection(hash) if !self.is_expired(now_ms) => {
                Counts { expired_fields: hash.len() as u32, ..Counts::default() }
            }
            _ => Counts { expired_keys: 1, ..Counts::default() },
        }
    }

    /// Ignores the expiry of fields.
    pub fn is_expired(&self, now_ms: u64) -> bool {
        self.expire_at_ms().is_some_and(|at_ms| at_ms <= now_ms)
    }

    /// Returns false if no field is left.
    pub(crate) fn hide_expired_fields(&mut self, now_ms: u64) -> bool {
        let Found::Collection(hash) = self else { return true };
        hash.hide_expired(now_ms);
        !(hash.hides_fields() && hash.has_at_most(0))
    }

    pub(super) fn set_expiry(&mut self, at_ms: Option<u64>) {
        match self {
            Found::String(string) => string.expire_at_ms = at_ms,
            Found::Collection(collection) => collection.expire_at_ms = at_ms,
        }
    }
}

/// Base bytes overlaid with patches. A read costs only its range, plus one check per patch.
#[derive(Clone, Debug)]
pub struct FoundString<'a> {
    base: &'a [u8],
    patches: [Option<&'a VecDeque<Patch>>; LAYERS],
    len: u64,
    /// Wall-clock time.
    pub expire_at_ms: Option<u64>,
}

impl<'a> FoundString<'a> {
    pub(crate) fn new(base: &'a [u8], expire_at_ms: Option<u64>) -> Self {
        FoundString { base, patches: [None; LAYERS], len: base.len() as u64, expire_at_ms }
    }

    /// Adds a layer of patches that extend up to `end`.
    pub(super) fn push_layer(&mut self, patches: &'a VecDeque<Patch>, end: u64) {
        if !patches.is_empty() {
            let free = self.patches.iter_mut().find(|layer| layer.is_none());
            *free.expect("too many layers") = Some(patches);
        }
        self.len = self.len.max(end);
    }

    pub(crate) fn patches(&self) -> usize {
        self.patches.iter().flatten().map(|layer| layer.len()).sum()
    }

    pub fn len(&self) -> u64 {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Clamps `range` to the string's length.
    pub fn read(&self, range: Range<u64>) -> Cow<'a, [u8]> {
        let (start, end) = (range.start.min(self.len), range.end.min(self.len));
        let end = end.max(start);
        let overlaps = |patch: &&Patch| patch.offset < end && patch.end() > start;
        let mut patches =
            self.patches.iter().flatten().flat_map(|layer| layer.iter()).filter(overlaps).peekable();
        if patches.peek().is_none() && end <= self.base.len() as u64 {
            return Cow::Borrowed(&self.base[start as usize..end as usize]);
        }
        let mut bytes = vec![0; (end - start) as usize];
        overlay(&mut bytes, start, 0, self.base);
        patches.for_each(|patch| overlay(&mut bytes, start, patch.offset, &patch.bytes));
        Cow::Owned(bytes)
    }

    pub fn bytes(&self) -> Cow<'a, [u8]> {
        self.read(0..self.len)
    }

    pub fn to_bytes(&self) -> Bytes {
        match self.bytes() {
            Cow::Borrowed(bytes) => Bytes::copy_from_slice(bytes),
            Cow::Owned(bytes) => Bytes::from(bytes),
        }
    }
}

/// Copies the overlapping part of `bytes` (starting at `offset`) into `out` (starting at `start`).
fn overlay(out: &mut [u8], start: u64, offset: u64, bytes: &[u8]) {
    let from = offset.max(start);
    let to = (offset + bytes.len() as u64).min(start + out.len() as u64);
    if from < to {
        let source = &bytes[(from - offset) as usize..(to - offset) as usize];
        out[(from - start) as usize..(to - start) as usize].copy_from_slice(source);
    }
}
