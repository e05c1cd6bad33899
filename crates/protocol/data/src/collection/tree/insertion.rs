//! Trees in insertion order, for hashes and sets that Redis may keep in a listpack.
//!
//! An element is found by its *tag*, the first two bytes of its name's hash. Cursors are hashes, as in hash
//! order, so they stay valid when a tree changes its order.

use super::{Order, SPLIT_BYTES, Tree};
use crate::collection::block::{self, ElementSpan, Field};
use crate::collection::compact;

/// More than Redis' limit, because a log that is replayed on a later snapshot adds removed elements again.
const MAX_ELEMENTS: usize = compact::MAX_ELEMENTS * 3 / 2;
/// The longest name and value of a listpack, and as much again for an expiry and CRDT state.
const ELEMENT_BYTES: usize = 4 * compact::LISTPACK_BYTES;
/// Each page of a scan passes over all elements.
const MAX_PAGES: usize = 8;
/// A value that keeps its order may be as large as this many parts.
const MAX_JOINED_PARTS: usize = 6;

pub(super) type Tag = [u8; 2];

pub(super) fn tag_of(name: &[u8]) -> Tag {
    tag_of_hash(Order::ByHash.sort_key(name))
}

fn tag_of_hash(hash: u64) -> Tag {
    ((hash >> 48) as u16).to_be_bytes()
}

impl Tree {
    pub fn in_insertion_order() -> Self {
        let mut tree = Tree::new(Order::ByHash);
        tree.tags = Some(Vec::new());
        tree
    }

    pub fn has_insertion_order(&self) -> bool {
        self.tags.is_some()
    }

    pub fn fits_insertion_order(bytes: usize, len: impl FnOnce() -> usize) -> bool {
        bytes <= MAX_ELEMENTS * ELEMENT_BYTES && len() <= MAX_ELEMENTS
    }

    /// The runs that may hold this name, each with the rank of its first element.
    pub(super) fn tagged_runs(&self, name: &[u8]) -> impl Iterator<Item = (usize, usize)> + use<'_> {
        let (tags, tag) = (self.tags.as_deref().unwrap_or_default(), tag_of(name));
        let ranks = memchr::memchr_iter(tag[0], tags.as_flattened()).map(|offset| offset / size_of::<Tag>());
        ranks
            .filter(move |rank| tags[*rank] == tag)
            .filter_map(|rank| self.run_at(rank).map(|(run_index, index)| (run_index, rank - index)))
    }

    /// The element's run, its place there, and its rank. `None` unless the tree is in insertion order.
    pub fn find_tagged(&self, name: &[u8]) -> Option<(usize, ElementSpan, usize)> {
        self.tagged_runs(name).find_map(|(run_index, first_rank)| {
            let span = block::find(&self.runs[run_index], name, self.order);
            span.exists().then_some((run_index, span, first_rank + span.index))
        })
    }

    /// At least `count` of the elements with hashes from `start` on, and the start of the rest.
    pub fn tagged_page(&self, start: u64, count: usize) -> (Vec<Field<'_>>, Option<u64>) {
        let count = count.max(self.len / MAX_PAGES).max(self.len * SPLIT_BYTES / self.bytes.max(1));
        let tags = || self.tags.iter().flatten().map(|tag| u16::from_be_bytes(*tag));
        let first = u16::from_be_bytes(tag_of_hash(start));
        let mut remaining = Vec::from_iter(tags().filter(|tag| *tag >= first));
        let last = if count < remaining.len() { *remaining.select_nth_unstable(count).1 } else { u16::MAX };
        let page = self.fields().zip(tags()).filter(|(_, tag)| (first..=last).contains(tag));
        (page.map(|(field, _)| field).collect(), last.checked_add(1).map(|next| u64::from(next) << 48))
    }

    /// Parts follow the hashes, so a value whose order Redis would keep is not divided.
    pub(super) fn tagged_part(&self, cursor: &[u8], max_bytes: usize) -> (Vec<u8>, Option<Vec<u8>>) {
        let is_short = |field: Field<'_>| field.encoded_bytes() <= ELEMENT_BYTES;
        let is_small = self.len <= compact::MAX_ELEMENTS && self.bytes / MAX_JOINED_PARTS <= max_bytes;
        if cursor.is_empty() && is_small && self.fields().all(is_short) {
            return (Vec::from_iter(self.blocks()).concat(), None);
        }
        self.copied_to(Tree::new(Order::ByHash)).part(cursor, max_bytes)
    }
}
