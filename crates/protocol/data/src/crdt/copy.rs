//! Copies a merged table while it changes, and keeps the copy current.
//!
//! Mutations of a CRDT are relative, so they cannot be applied to a partial copy. The table therefore records
//! the resulting state of each changed element. These changes are absolute, like the mutations of an ordered
//! table: slices and changes, applied in the order in which they were produced, give the exact state.
//!
//! ```text
//! change  CRDT kind (1), key, element name, encoded element (empty if absent); each with a varint length
//!     or  0x80, key, offset (a varint), bytes: a range of a string's encoded element; each with a length
//! ```

use bytes::{BufMut, Bytes, BytesMut};

use super::table::{MergedTable, check};
use super::view::{Scratch, visible_kind, visible_value};
use super::{CrdtKind, Element, element, field_expiry};
use crate::collection::Field;
use crate::entry::ValueRef;
use crate::errors::Malformed;
use crate::item::{Item, ItemValue};
use crate::mutation::MAX_STRING_BYTES;
use crate::sketch;
use crate::table::Cursor;
use crate::varint::{self, Reader};

/// A chunk of changes ends once it has this size.
const CHUNK_BYTES: usize = 64 << 10;

/// In place of a CRDT kind.
pub(super) const RANGE: u8 = 0x80;

/// The changes since they were last taken.
#[derive(Debug, Default)]
pub(super) struct RecordedChanges {
    chunks: Vec<Vec<u8>>,
    bytes: usize,
}

impl MergedTable {
    /// On error, the earlier changes of the chunk have been applied.
    pub fn load_changes(&mut self, chunk: &[u8]) -> Result<(), Malformed> {
        let mut reader = Reader::new(chunk);
        while !reader.is_empty() {
            let (tag, key, name, bytes) = (reader.byte()?, reader.block()?, reader.block()?, reader.block()?);
            if tag == RANGE {
                // The string may be incomplete until its slices have been loaded.
                let offset = Reader::new(name).varint()?;
                if offset.saturating_add(bytes.len() as u64) > MAX_STRING_BYTES {
                    return Err(Malformed("a range beyond the maximum string length"));
                }
                self.strings_mut(key).set_range(key, offset as usize, bytes);
                continue;
            }
            let crdt_kind = CrdtKind::from_number(tag)?;
            crdt_kind.check_name(name)?;
            let element = if bytes.is_empty() { Element::default() } else { Element::read(bytes)? };
            element.versions().iter().try_for_each(|version| crdt_kind.check_value(&version.value))?;
            self.store(key, crdt_kind, name, &element);
        }
        Ok(())
    }

    /// Takes the first change from `chunk`. Returns its key, the change as a chunk of its own, and the
    /// encoded element if it replaces a string.
    pub fn split_change<'a>(
        chunk: &mut &'a [u8],
    ) -> Result<(&'a [u8], &'a [u8], Option<&'a [u8]>), Malformed> {
        let mut reader = Reader::new(chunk);
        let (tag, key, _, bytes) = (reader.byte()?, reader.block()?, reader.block()?, reader.block()?);
        let change;
        (change, *chunk) = chunk.split_at(chunk.len() - reader.remaining());
        Ok((key, change, (tag == CrdtKind::String as u8).then_some(bytes)))
    }

    /// Like [`Table::slice`](crate::Table::slice), for the elements of one kind: a large value spans several
    /// slices.
    pub fn slice_in_parts(
        &self,
        crdt_kind: CrdtKind,
        from: &Cursor,
        max_bytes: usize,
        out: &mut BytesMut,
    ) -> Option<Cursor> {
        self.table_of(crdt_kind).slice(from, max_bytes, out)
    }

    /// Loads the output of [`MergedTable::slice_in_parts`]. Strings may be incomplete at this point, so
    /// [`MergedTable::items`] validates them.
    pub fn load_parts(&mut self, crdt_kind: CrdtKind, slice: &[u8]) -> Result<(), Malformed> {
        self.table_mut(crdt_kind).load_checked(slice, |entry| match (entry.value, crdt_kind.container()) {
            (ValueRef::String(_), None) => Ok(()),
            _ => check(crdt_kind, entry),
        })
    }

    /// The keys as clients see them at `now_ms`, including expired ones: the winning sibling of each element,
    /// counters as numbers, and the union of HyperLogLog siblings.
    pub fn items(&self, now_ms: u64) -> Result<impl Iterator<Item = Item>, Malformed> {
        for crdt_kind in [CrdtKind::String, CrdtKind::Expiry] {
            self.table_of(crdt_kind).entries_from(0).try_for_each(|(_, entry)| check(crdt_kind, &entry))?;
        }
        let kinds = || self.kinds_in_use().filter(|crdt_kind| crdt_kind.type_kind().is_some());
        let keys = kinds().flat_map(move |crdt_kind| {
            let is_first = move |key: &&[u8]| {
                kinds()
                    .take_while(|earlier| *earlier < crdt_kind)
                    .all(|earlier| self.table_of(earlier).get(key).is_none())
            };
            self.table_of(crdt_kind).entries_from(0).map(|(_, entry)| entry.key).filter(is_first)
        });
        Ok(keys.filter_map(move |key| {
            let (table, expire_at_ms) = self.live(key, now_ms);
            Some(Item {
                key: Bytes::copy_from_slice(key),
                value: table.item_value(key, now_ms)?,
                expire_at_ms,
            })
        }))
    }

    fn item_value(&self, key: &[u8], now_ms: u64) -> Option<ItemValue> {
        let (crdt_kind, entry) = visible_kind(self, key)?;
        match entry.value {
            ValueRef::String(bytes) => {
                let scratch = Scratch::default();
                let base = visible_value(crdt_kind, bytes, &scratch);
                let visible = self.patches(key).map_or_else(|| base.to_vec(), |patches| patches.whole(base));
                let joined = (element::version_count(bytes) > 1).then(|| {
                    let siblings =
                        element::versions_in(bytes).map(|version| Bytes::copy_from_slice(version.value));
                    sketch::join_siblings(&visible, &Vec::from_iter(siblings))
                });
                Some(ItemValue::String(joined.flatten().unwrap_or(visible).into()))
            }
            ValueRef::Collection(stored) => {
                let (expiries, mut content) =
                    (self.field_expiries(key).filter(|_| crdt_kind == CrdtKind::Hash), Vec::new());
                for element in stored.elements() {
                    let scratch = Scratch::default();
                    let value = match &expiries {
                        Some(expiries) => field_expiry::live_value(
                            (element.name, element.value),
                            expiries,
                            now_ms,
                            &scratch,
                        ),
                        None => visible_value(crdt_kind, element.value, &scratch),
                    };
                    let expiry = expiries.and_then(|expiries| expiries.get(element.name));
                    let expire_at_ms =
                        expiry.and_then(|expiry| field_expiry::deadline(expiry, element.value, now_ms));
                    Field { name: element.name, value, expire_at_ms }.write(&mut content);
                }
                Some(ItemValue::Collection(crdt_kind.kind()?, content.into()))
            }
        }
    }
}

impl RecordedChanges {
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn into_chunks(self) -> Vec<Bytes> {
        self.chunks.into_iter().map(|chunk| chunk.into_boxed_slice().into()).collect()
    }

    #[cold]
    pub fn push(&mut self, tag: u8, blocks: [&[u8]; 3]) {
        if self.chunks.last().is_none_or(|chunk| chunk.len() >= CHUNK_BYTES) {
            self.chunks.push(Vec::new());
        }
        let chunk = self.chunks.last_mut().expect("a chunk is open");
        let before = chunk.len();
        chunk.put_u8(tag);
        for block in blocks {
            varint::put(chunk, block.len() as u64);
            chunk.put_slice(block);
        }
        self.bytes += chunk.len() - before;
    }
}
