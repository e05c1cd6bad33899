//! Slices of whole entries, each as it was at one moment. Merged tables need these, because their mutations
//! are not absolute.
//!
//! A large collection is not copied: the slice shares its runs with the table, and is read in fragments.

use std::sync::Arc;

use bytes::Bytes;

use crate::collection::{CollectionRef, Content};
use crate::table::{Position, Table, ValueRef};

/// A tag byte, followed by entries in the `entry` encoding.
#[derive(Debug, Default)]
pub struct FrozenSlice {
    segments: Vec<Arc<Vec<u8>>>,
    bytes: usize,
    /// The index and offset of the segment that was read last.
    cursor: (usize, usize),
}

impl FrozenSlice {
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Up to `max_bytes` from `offset` on.
    pub fn read(&mut self, offset: usize, max_bytes: usize) -> Bytes {
        let wanted = self.bytes.saturating_sub(offset).min(max_bytes);
        let (mut out, (index, start)) = (Vec::with_capacity(wanted), &mut self.cursor);
        while *start > offset {
            *index -= 1;
            *start -= self.segments[*index].len();
        }
        while out.len() < wanted {
            let segment = &self.segments[*index];
            match segment.get(offset + out.len() - *start..).filter(|rest| !rest.is_empty()) {
                Some(rest) => out.extend_from_slice(&rest[..rest.len().min(wanted - out.len())]),
                None => (*index, *start) = (*index + 1, *start + segment.len()),
            }
        }
        out.into()
    }
}

impl Table {
    /// The entries from `from` on, until they reach `max_bytes`, and the start of the next slice.
    pub(crate) fn freeze(
        &self,
        tag: u8,
        from: Position,
        max_bytes: usize,
    ) -> (FrozenSlice, Option<Position>) {
        let (mut slice, mut copied) = (FrozenSlice::default(), vec![tag]);
        let (mut last, mut next) = (None, None);
        for (position, entry) in self.entries_from(from) {
            if last.replace(position).is_some_and(|last| last != position) && slice.bytes >= max_bytes {
                next = Some(position);
                break;
            }
            slice.bytes += entry.encoded_bytes();
            match entry.value {
                ValueRef::Collection(CollectionRef { content: Content::Tree(collection), .. }) => {
                    entry.write_header(&mut copied);
                    copied.extend_from_slice(entry.key);
                    slice.segments.push(Arc::new(std::mem::take(&mut copied)));
                    slice.segments.extend(collection.elements().shared_runs());
                }
                _ => entry.write(&mut copied),
            }
        }
        slice.segments.push(Arc::new(copied));
        slice.bytes += size_of_val(&tag);
        (slice, next)
    }
}
