//! Collections overlaid with pending writes.
//!
//! [`Changes`] holds one layer's pending writes to the elements of one key. [`FoundCollection`] is a base
//! collection with a few such layers. Lookups go from the top layer down. Iteration yields each layer's
//! elements that no higher layer shadows, merged in order if the type is ordered. The length is computed from
//! the deltas recorded in the mutations, without reading lower layers.
//!
//! See also `flat` (which bounds the cost of all this), `ranks` (rank queries), `sampling` (random elements),
//! `fields` (field expiry) and `order` (the order of replies).

mod fields;
mod flat;
mod order;
mod ranks;
mod sampling;
mod sorted;

use std::collections::VecDeque;
use std::num::NonZeroU64;
use std::ops::Bound;

use bytes::Bytes;
use hashbrown::HashTable;
use hashbrown::hash_table::Entry;
use smallvec::SmallVec;
use xxhash_rust::xxh3::xxh3_64;

use self::flat::{ACCESS_STEPS, LazyCopy, count_steps};
pub(crate) use self::order::sort_leading_integers;
use self::ranks::Ranks;
pub(crate) use self::sampling::Sampler;
use self::sorted::SortedNames;
use super::found::LAYERS;
use crate::collection::{
    CollectionRef, Content, Element, End, Field, Kind, MAX_PACKED_BYTES, Order, Tree, block, expiry, score,
};
use crate::crdt::view::{Scratch, visible_value};
use crate::crdt::{CrdtKind, field_expiry};

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Scored<'a> {
    pub member: &'a [u8],
    pub score: f64,
}

impl<'a> Scored<'a> {
    pub fn from_element(element: &Element<'a>) -> Self {
        Scored { member: element.name, score: score::decode(element.value) }
    }

    fn is_before(&self, other: &Self) -> bool {
        (score::encode(self.score), self.member) < (score::encode(other.score), other.member)
    }

    fn is_before_name(&self, rank_name: &[u8]) -> bool {
        (&score::encode(self.score)[..], self.member) < rank_name.split_at(score::SCORE_BYTES)
    }

    /// The member's key in the score index.
    pub fn rank_name(&self) -> Vec<u8> {
        score::rank_name(&score::encode(self.score), self.member)
    }
}

#[derive(Debug)]
pub(super) struct Changes {
    pub kind: Kind,
    /// The hash of each written name, and the number of its latest write.
    elements: HashTable<(u64, usize)>,
    /// Number of written elements that are not deletions.
    present: usize,
    /// Sort keys of the present elements of a list, stream or sorted set, and index names of the expiring
    /// fields of a hash.
    in_order: SortedNames,
    /// Includes overwritten ones, on which the order of elements depends.
    writes: VecDeque<ElementWrite>,
    /// The number of the first of `writes`.
    forgotten: usize,
    len_delta: i64,
    /// Bounds left by pops, in list or score order. Lower layers have no elements before the first key or
    /// from the second on, except those that this layer writes itself.
    popped: [Option<Bytes>; 2],
    flat: LazyCopy,
}

#[derive(Debug)]
struct ElementWrite {
    hash: u64,
    name: Bytes,
    /// Log position of the write.
    position: u64,
    /// `None` if the element was removed.
    value: Option<Bytes>,
    expire_at_ms: Option<u64>,
    len_delta: i8,
}

impl Changes {
    pub fn new(kind: Kind) -> Self {
        Changes {
            kind,
            elements: HashTable::new(),
            present: 0,
            in_order: SortedNames::default(),
            writes: VecDeque::new(),
            forgotten: 0,
            len_delta: 0,
            popped: [None, None],
            flat: LazyCopy::default(),
        }
    }

    pub fn set(
        &mut self,
        position: u64,
        name: Bytes,
        (value, expire_at_ms): (Bytes, Option<u64>),
        is_new: bool,
    ) {
        let ordered_name = sort_key(self.kind, &name, &value);
        // Widen the bounds, so that the new element stays visible once it moves to a lower layer.
        let is_before = |popped: &&mut Bytes| ordered_name < **popped && self.kind.can_be_end(&ordered_name);
        if let Some(popped) = self.popped[0].as_mut().filter(is_before) {
            *popped = ordered_name.clone();
        }
        if let Some(popped) = self.popped[1].as_mut().filter(|popped| ordered_name >= **popped) {
            // Appending a zero byte gives the immediate successor of a key.
            *popped = [&ordered_name, &[0][..]].concat().into();
        }
        self.record(position, name, Some(value), expire_at_ms, i8::from(is_new));
        if let Some(at_ms) = expire_at_ms {
            self.in_order.insert(expiry::index_name(at_ms, &ordered_name).into());
        } else if self.has_order() {
            self.in_order.insert(ordered_name);
        }
    }

    pub fn remove(&mut self, position: u64, name: Bytes, at_end: Option<End>, score: &[u8]) {
        if let Some(end) = at_end {
            self.popped[end as usize] = Some(sort_key(self.kind, &name, score));
        }
        self.record(position, name, None, None, -1);
    }

    /// Discards writes up to `position`, which the lower layers now contain.
    pub fn forget(&mut self, position: u64) {
        while let Some(write) = self.writes.front().filter(|write| write.position <= position) {
            self.len_delta -= i64::from(write.len_delta);
            self.flat.forget_write();
            if let Ok(found) = self.elements.find_entry(write.hash, |(_, number)| *number == self.forgotten) {
                found.remove();
                self.unindex(self.forgotten);
            }
            self.writes.pop_front();
            self.forgotten += 1;
        }
    }

    pub fn is_empty(&self) -> bool {
        self.writes.is_empty()
    }

    pub fn first_position(&self) -> Option<u64> {
        self.writes.front().map(|write| write.position)
    }

    fn has_order(&self) -> bool {
        matches!(self.kind, Kind::List | Kind::SortedSet | Kind::Stream)
    }

    fn record(
        &mut self,
        position: u64,
        name: Bytes,
        value: Option<Bytes>,
        expire_at_ms: Option<u64>,
        len_delta: i8,
    ) {
        self.len_delta += i64::from(len_delta);
        self.present += usize::from(value.is_some());
        let (hash, number) = (xxh3_64(&name), self.forgotten + self.writes.len());
        let is_same =
            |other: &(u64, usize)| other.0 == hash && self.writes[other.1 - self.forgotten].name == name;
        match self.elements.entry(hash, is_same, |(hash, _)| *hash) {
            Entry::Occupied(mut found) => {
                let previous = std::mem::replace(&mut found.get_mut().1, number);
                self.unindex(previous);
            }
            Entry::Vacant(place) => drop(place.insert((hash, number))),
        }
        let write = ElementWrite { hash, name, position, value, expire_at_ms, len_delta };
        self.flat.record(&write);
        self.writes.push_back(write);
    }

    fn unindex(&mut self, number: usize) {
        let previous = &self.writes[number - self.forgotten];
        let Some(value) = &previous.value else { return };
        self.present -= 1;
        if let Some(at_ms) = previous.expire_at_ms {
            self.in_order.remove(&expiry::index_name(at_ms, &previous.name)[..]);
        } else if self.kind == Kind::SortedSet {
            self.in_order.remove(&sort_key(self.kind, &previous.name, value));
        } else if self.has_order() {
            self.in_order.remove(&previous.name);
        }
    }

    fn find(&self, name: &[u8]) -> Option<&ElementWrite> {
        let hash = xxh3_64(name);
        let write = |(_, number): &(u64, usize)| &self.writes[number - self.forgotten];
        self.elements.find(hash, |other| other.0 == hash && write(other).name == name).map(write)
    }

    fn latest_writes(&self) -> impl Iterator<Item = &ElementWrite> {
        self.elements.iter().map(|(_, number)| &self.writes[number - self.forgotten])
    }

    fn present(&self) -> impl Iterator<Item = Element<'_>> {
        let present = (self.present > 0).then(|| self.latest_writes());
        present.into_iter().flatten().filter_map(|ElementWrite { name, value, .. }| {
            count_steps(&[Some(self)], 1);
            #[cfg(test)]
            crate::collection::looked_at::record();
            Some(Element { name, value: value.as_deref()? })
        })
    }

    fn range<'c>(
        &'c self,
        names: (Bound<&[u8]>, Bound<&[u8]>),
    ) -> impl DoubleEndedIterator<Item = Element<'c>> + use<'c> {
        self.in_order
            .range(names)
            .filter_map(|name| Some(Element { name, value: self.find(name)?.value.as_deref()? }))
    }

    fn scored<'c>(
        &'c self,
        names: (Bound<&[u8]>, Bound<&[u8]>),
    ) -> impl DoubleEndedIterator<Item = Scored<'c>> + use<'c> {
        self.in_order.range(names).map(|name| decode_rank_name(name))
    }
}

/// A collection as seen by a command, including pending writes.
#[derive(Clone, Debug)]
pub struct FoundCollection<'a> {
    pub kind: Kind,
    base: CollectionRef<'a>,
    /// Set if the base values are encoded CRDT elements: their kind, and scratch space for rendered values.
    crdt: Option<(CrdtKind, &'a Scratch)>,
    /// Ordered from lowest to topmost.
    layers: [Option<&'a Changes>; LAYERS],
    /// The encoded field expiries of a hash in a merged keyspace.
    merged_expiries: Option<CollectionRef<'a>>,
    has_held_fields: bool,
    /// Set if fields of a hash may have expired. Those that expire by this time are hidden.
    hidden_until_ms: Option<NonZeroU64>,
    /// Wall-clock time.
    pub expire_at_ms: Option<u64>,
}

type Boxed<'a, T> = Box<dyn Iterator<Item = T> + 'a>;

impl<'a> FoundCollection<'a> {
    pub(super) fn new(
        base: CollectionRef<'a>,
        kind: Kind,
        expire_at_ms: Option<u64>,
        crdt: Option<(CrdtKind, &'a Scratch)>,
    ) -> Self {
        let (merged_expiries, hidden_until_ms) = (None, None);
        FoundCollection {
            kind,
            base,
            crdt,
            layers: [None; LAYERS],
            merged_expiries,
            has_held_fields: false,
            hidden_until_ms,
            expire_at_ms,
        }
    }

    pub(super) fn empty(kind: Kind) -> Self {
        FoundCollection::new(CollectionRef::packed(kind, &[]), kind, None, None)
    }

    /// Turns an encoded CRDT element into its value. `None` if the base is not merged.
    fn renderer(&self) -> Option<impl Fn(Element<'a>) -> Element<'a> + use<'a>> {
        let ((crdt_kind, scratch), expiries, now_ms) =
            (self.crdt?, self.merged_expiries, self.expired_by_ms());
        Some(move |Element { name, value }: Element<'a>| match &expiries {
            Some(expiries) => {
                Element { name, value: field_expiry::live_value((name, value), expiries, now_ms, scratch) }
            }
            None => Element { name, value: visible_value(crdt_kind, value, scratch) },
        })
    }

    fn expired_by_ms(&self) -> u64 {
        self.hidden_until_ms.map_or(0, NonZeroU64::get)
    }

    fn render(&self, element: Element<'a>) -> Element<'a> {
        self.renderer().map_or(element, |render| render(element))
    }

    fn render_all(&self, elements: Boxed<'a, Element<'a>>) -> Boxed<'a, Element<'a>> {
        match self.renderer() {
            None => elements,
            Some(render) => Box::new(elements.map(render)),
        }
    }

    pub(super) fn push_layer(&mut self, changes: &'a Changes) {
        if !changes.is_empty() {
            let free = self.layers.iter_mut().find(|layer| layer.is_none());
            *free.expect("too many layers") = Some(changes);
            if let Some(flat) = self.flattened() {
                *self = flat;
            }
        }
    }

    fn layers(&self) -> impl DoubleEndedIterator<Item = &'a Changes> + use<'a> {
        self.layers.into_iter().flatten()
    }

    pub(crate) fn has_no_layers(&self) -> bool {
        self.layers[0].is_none()
    }

    pub fn len(&self) -> usize {
        self.stored_len() - if self.hides_fields() { self.expired_fields().count() } else { 0 }
    }

    /// Includes expired fields, which take time to count.
    pub(crate) fn stored_len(&self) -> usize {
        let added: i64 = self.layers().map(|layer| layer.len_delta).sum();
        (self.base.len() as i64 + added).max(0) as usize
    }

    /// May exclude pending writes.
    pub(crate) fn bytes(&self) -> usize {
        self.base.bytes()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub(crate) fn get(&self, name: &[u8]) -> Option<&'a [u8]> {
        self.field(name).map(|field| field.value)
    }

    pub(crate) fn contains(&self, name: &[u8]) -> bool {
        self.get(name).is_some()
    }

    pub(crate) fn score(&self, member: &[u8]) -> Option<f64> {
        self.get(member).map(score::decode)
    }

    /// In order for lists and streams, otherwise in any order. Replies need [`FoundCollection::listed`].
    pub(crate) fn elements(&self) -> Boxed<'a, Element<'a>> {
        let elements = self.elements_at(&[]);
        if !self.hides_fields() {
            return elements;
        }
        let found = self.clone();
        Box::new(elements.filter(move |element| !found.is_hidden(element.name)))
    }

    /// Iterates over a list or stream from `position` on, or over everything if it is empty.
    pub(crate) fn elements_at(&self, position: &[u8]) -> Boxed<'a, Element<'a>> {
        let popped_bound = self.popped_bound(End::First).filter(|_| self.kind.can_be_end(position));
        let start = popped_bound.unwrap_or_default().max(position);
        let base: Boxed<'a, _> = match self.name_tree() {
            Some(tree) if !start.is_empty() => Box::new(tree.iter_at(start)),
            _ => self.base.elements(),
        };
        let all = self.merged(
            self.render_all(base),
            |layer| match layer.kind.order() {
                Order::ByName => Box::new(layer.range((Bound::Included(position), Bound::Unbounded))),
                Order::ByHash => Box::new(layer.present()),
            },
            |element| element.name,
            |one, other| one.name < other.name,
        );
        // Only a packed base starts too early.
        if position.is_empty() || self.name_tree().is_some() {
            return all;
        }
        let position = position.to_vec();
        Box::new(all.skip_while(move |element| *element.name < position[..]))
    }

    pub(crate) fn content(&self) -> Vec<u8> {
        let mut content = Vec::with_capacity(self.base.bytes());
        self.applied().fields().for_each(|field| field.write(&mut content));
        content
    }

    /// The size of [`FoundCollection::content`].
    pub(crate) fn content_bytes(&self) -> usize {
        match self.has_no_layers() && self.crdt.is_none() && !self.hides_fields() {
            true => self.bytes(),
            false => self.fields().map(|field| field.encoded_bytes()).sum(),
        }
    }

    /// The elements of about `max_bytes` from `cursor` on, and the cursor for the rest ([`Tree::part`]).
    /// May omit those that pending writes add.
    pub(crate) fn part(&self, cursor: &[u8], max_bytes: usize) -> (Vec<Field<'a>>, Option<Vec<u8>>) {
        let (stored, next) = self.base.part(cursor, max_bytes);
        (block::elements(&stored).filter_map(|element| self.field(element.name)).collect(), next)
    }

    pub(crate) fn elements_reversed(&self) -> Boxed<'a, Element<'a>> {
        self.elements_back(None)
    }

    /// For lists and streams. `before` is exclusive; `None` starts at the end.
    pub(crate) fn elements_back(&self, before: Option<&[u8]>) -> Boxed<'a, Element<'a>> {
        let end = self.popped_bound(End::Last).into_iter().chain(before).min();
        let base: Boxed<'a, Element<'a>> = match (self.base.content, end) {
            (Content::Packed(run), None) => Box::new(block::reversed(run)),
            (Content::Packed(run), Some(end)) => {
                let end = end.to_vec();
                Box::new(block::reversed(run).skip_while(move |element| *element.name >= end[..]))
            }
            (Content::Tree(collection), Some(end)) => Box::new(collection.elements().iter_back_before(end)),
            (Content::Tree(collection), None) => Box::new(collection.elements().iter_back_from(usize::MAX)),
        };
        let names = (Bound::Unbounded, before.map_or(Bound::Unbounded, Bound::Excluded));
        let layer_items = |layer: &'a Changes| -> Boxed<'a, _> { Box::new(layer.range(names).rev()) };
        self.merged(
            self.render_all(base),
            layer_items,
            |element| element.name,
            |one, other| one.name > other.name,
        )
    }

    /// Counts the stream elements with names in `from..to`.
    pub(crate) fn count_between(&self, from: &[u8], to: &[u8]) -> usize {
        // One command may count for thousands of consumers.
        if let Some(flat) = self.flattened() {
            return flat.count_between(from, to);
        }
        match self.name_tree() {
            Some(tree) if self.has_no_layers() => tree.rank_of(to).saturating_sub(tree.rank_of(from)),
            Some(tree) => {
                let ranks = self.ranks(tree);
                ranks.rank_of(to).saturating_sub(ranks.rank_of(from))
            }
            None => self.elements_at(from).take_while(|element| element.name < to).count(),
        }
    }

    pub(crate) fn elements_from(&self, index: usize) -> Boxed<'a, Element<'a>> {
        match self.name_tree() {
            None => Box::new(self.elements().skip(index)),
            Some(tree) if self.has_no_layers() => self.render_all(Box::new(tree.iter_from(index))),
            Some(tree) => match self.name_at(tree, index) {
                Some(position) => self.elements_at(&position),
                None => Box::new(std::iter::empty()),
            },
        }
    }

    pub(crate) fn element_at(&self, index: usize) -> Option<Element<'a>> {
        // Fast path for the last element, which is the common case.
        if !self.has_no_layers() && index + 1 == self.len() {
            return self.elements_reversed().next();
        }
        self.elements_from(index).next()
    }

    fn written_elements(&self) -> impl Iterator<Item = Element<'a>> {
        self.layers().enumerate().flat_map(move |(index, layer)| {
            layer.present().filter(move |element| !self.is_shadowed(element.name, index + 1))
        })
    }

    /// Returns a page of elements and the next cursor (0 at the end).
    pub(crate) fn scan(&self, cursor: u64, count: usize) -> (Vec<Element<'a>>, u64) {
        assert_eq!(self.kind.order(), Order::ByHash, "only hash-ordered collections have cursors");
        // Copying a large collection would cost more than a page.
        if !self.has_no_layers() && self.is_cheap_to_copy() {
            return self.applied().scan(cursor, count);
        }
        let is_compact = || cursor == 0 && (self.fits_listpack() || self.fits_intset());
        let tree: &'a Tree = match self.base.content {
            Content::Tree(collection) if collection.bytes() > MAX_PACKED_BYTES && !is_compact() => {
                collection.elements()
            }
            _ => return (self.listed().collect(), 0),
        };
        if tree.has_insertion_order() {
            let (page, end) = tree.tagged_page(cursor << CURSOR_SHIFT, count);
            let live = page.iter().filter(|field| !self.is_hidden(field.name));
            return (
                live.map(|field| self.render(field.element())).collect(),
                end.map_or(0, |end| end >> CURSOR_SHIFT),
            );
        }
        let (mut found, mut visited, mut rank) = (Vec::new(), 0, cursor << CURSOR_SHIFT);
        let first = rank;
        let end = loop {
            let (run, next) = tree.run_from(rank);
            for field in run.filter(|field| !self.is_hidden(field.name)) {
                visited += 1;
                if !self.is_shadowed(field.name, 0) {
                    found.push(self.render(field.element()));
                }
            }
            // A cursor has fewer bits than a rank, so runs with the same cursor are returned together.
            match next {
                Some(next) if found.len() < count || next >> CURSOR_SHIFT == rank >> CURSOR_SHIFT => {
                    rank = next
                }
                end => break end,
            }
        };
        self.count_steps(visited);
        // A pending element comes with the page that will hold it, so it may be applied between two pages.
        let is_on_page = |rank: u64| rank >= first && end.is_none_or(|end| rank < end);
        let written =
            self.written_elements().filter(|element| is_on_page(Order::ByHash.sort_key(element.name)));
        found.extend(written.filter(|element| !self.is_hidden(element.name)));
        (found, end.map_or(0, |end| end >> CURSOR_SHIFT))
    }

    pub(crate) fn scored(&self, backwards: bool) -> Boxed<'a, Scored<'a>> {
        self.scored_from(None, backwards)
    }

    /// Iterates from the first member at or after `rank_name`, or backwards from the last member before it.
    pub(crate) fn scored_at(&self, rank_name: &[u8], backwards: bool) -> Boxed<'a, Scored<'a>> {
        if self.score_tree().is_some() {
            return self.scored_from(Some(rank_name), backwards);
        }
        let bound = rank_name.to_vec();
        let is_outside = move |scored: &Scored<'a>| scored.is_before_name(&bound) != backwards;
        Box::new(self.scored_from(Some(rank_name), backwards).skip_while(is_outside))
    }

    pub(crate) fn scored_at_rank(&self, rank: usize, backwards: bool) -> Boxed<'a, Scored<'a>> {
        let from_end = || self.len().saturating_sub(rank + 1);
        match self.score_tree() {
            None => Box::new(self.scored(backwards).skip(if backwards { from_end() } else { rank })),
            Some(tree) if self.has_no_layers() && backwards => {
                Box::new(tree.iter_back_from(rank).map(|element| decode_rank_name(element.name)))
            }
            Some(tree) if self.has_no_layers() => {
                Box::new(tree.iter_from(rank).map(|element| decode_rank_name(element.name)))
            }
            Some(_) if backwards && from_end() == 0 => self.scored(true),
            Some(tree) => match self.name_at(tree, rank + usize::from(backwards)) {
                Some(rank_name) => self.scored_at(&rank_name, backwards),
                None => Box::new(std::iter::empty()),
            },
        }
    }

    pub(crate) fn rank_of(&self, rank_name: &[u8]) -> usize {
        match self.score_tree() {
            None => self.scored(false).take_while(|scored| scored.is_before_name(rank_name)).count(),
            Some(tree) if self.has_no_layers() => tree.rank_of(rank_name),
            Some(tree) => self.ranks(tree).rank_of(rank_name),
        }
    }

    /// Returns the sort key, in `tree`'s order, of the element with the given rank.
    fn name_at(&self, tree: &'a Tree, rank: usize) -> Option<Bytes> {
        let from_end = self.len().checked_sub(rank + 1)?;
        let (backwards, steps) = if from_end < rank { (true, from_end) } else { (false, rank) };
        // Walk from the nearer end, unless processing all pending writes is cheaper.
        if steps > self.layers().map(|layer| layer.elements.len()).sum() {
            return self.ranks(tree).name_at(rank);
        }
        match self.kind {
            Kind::SortedSet => self.scored(backwards).nth(steps).map(|scored| scored.rank_name().into()),
            _ if backwards => {
                self.elements_reversed().nth(steps).map(|element| Bytes::copy_from_slice(element.name))
            }
            _ => self.elements().nth(steps).map(|element| Bytes::copy_from_slice(element.name)),
        }
    }

    fn ranks(&self, tree: &'a Tree) -> Ranks<'a> {
        let (mut shadowed, mut written_elements) = (Vec::new(), Vec::new());
        for (index, layer) in self.layers().enumerate() {
            self.count_steps(layer.elements.len() * ACCESS_STEPS);
            for ElementWrite { name, value, .. } in layer.latest_writes() {
                if self.is_shadowed(name, index + 1) {
                    continue;
                }
                shadowed.extend(self.base.get(name).map(|before| sort_key(self.kind, name, before)));
                written_elements.extend(value.as_ref().map(|value| sort_key(self.kind, name, value)));
            }
        }
        Ranks::new(tree, shadowed, written_elements)
    }

    /// The base tree of a long list or stream, ignoring pending writes.
    fn name_tree(&self) -> Option<&'a Tree> {
        match self.base.content {
            Content::Tree(collection) if self.kind.order() == Order::ByName => Some(collection.elements()),
            _ => None,
        }
    }

    /// The bound up to which base elements have been popped from `end`.
    fn popped_bound(&self, end: End) -> Option<&'a [u8]> {
        let popped_bound = self.layers().filter_map(|layer| layer.popped[end as usize].as_deref());
        if end == End::First { popped_bound.max() } else { popped_bound.min() }
    }

    /// The base score index of a long sorted set, ignoring pending writes.
    fn score_tree(&self) -> Option<&'a Tree> {
        match self.base.content {
            Content::Tree(collection) => collection.by_score(),
            Content::Packed(_) => None,
        }
    }

    /// Iterates by score. Members before `start` (or, backwards, at or after it) may be skipped.
    fn scored_from(&self, start: Option<&[u8]>, backwards: bool) -> Boxed<'a, Scored<'a>> {
        let base: Boxed<'a, Scored<'a>> = match self.score_tree() {
            Some(tree) if backwards => match self.popped_bound(End::Last).into_iter().chain(start).min() {
                Some(end) => {
                    Box::new(tree.iter_back_before(end).map(|element| decode_rank_name(element.name)))
                }
                None => {
                    Box::new(tree.iter_back_from(usize::MAX).map(|element| decode_rank_name(element.name)))
                }
            },
            Some(tree) => match self.popped_bound(End::First).into_iter().chain(start).max() {
                Some(start) => Box::new(tree.iter_at(start).map(|element| decode_rank_name(element.name))),
                None => Box::new(tree.iter_from(0).map(|element| decode_rank_name(element.name))),
            },
            None => {
                let mut members: Vec<_> = self
                    .render_all(self.base.elements())
                    .map(|element| Scored::from_element(&element))
                    .collect();
                members.sort_unstable_by_key(|scored| (score::encode(scored.score), scored.member));
                if backwards {
                    members.reverse();
                }
                Box::new(members.into_iter())
            }
        };
        if backwards {
            let names = (Bound::Unbounded, start.map_or(Bound::Unbounded, Bound::Excluded));
            self.merged(
                base,
                |layer| Box::new(layer.scored(names).rev()),
                |scored| scored.member,
                |one, other| other.is_before(one),
            )
        } else {
            let names = (start.map_or(Bound::Unbounded, Bound::Included), Bound::Unbounded);
            self.merged(
                base,
                |layer| Box::new(layer.scored(names)),
                |scored| scored.member,
                Scored::is_before,
            )
        }
    }

    fn is_shadowed(&self, name: &[u8], from: usize) -> bool {
        is_written(&self.layers[from..], name)
    }

    /// Merges the base and the layers in order, omitting shadowed elements.
    fn merged<T: Copy + 'a>(
        &self,
        base: Boxed<'a, T>,
        layer_items: impl Fn(&'a Changes) -> Boxed<'a, T>,
        name_of: fn(&T) -> &'a [u8],
        is_before: fn(&T, &T) -> bool,
    ) -> Boxed<'a, T> {
        if self.has_no_layers() {
            return base;
        }
        let layers = self.layers;
        let source = |mut items: Boxed<'a, T>| (items.next(), items);
        let mut sources = SmallVec::<[_; LAYERS + 1]>::new();
        sources.push(source(base));
        self.layers().for_each(|layer| sources.push(source(layer_items(layer))));
        let mut taken: Option<usize> = None;
        // Only the least item is checked, so shadowed items beyond the last one that is read cost nothing.
        Box::new(std::iter::from_fn(move || {
            let sources = sources.as_mut_slice();
            loop {
                if let Some(index) = taken.take() {
                    sources[index].0 = sources[index].1.next();
                }
                let mut least: Option<(usize, T)> = None;
                for (index, (head, _)) in sources.iter().enumerate() {
                    if let Some(item) = head
                        && least.as_ref().is_none_or(|(_, before)| is_before(item, before))
                    {
                        least = Some((index, *item));
                    }
                }
                let ((index, item), layers) = (least?, &layers[..sources.len() - 1]);
                taken = Some(index);
                count_steps(layers, 1);
                if !is_written(&layers[index..], name_of(&item)) {
                    return Some(item);
                }
            }
        }))
    }
}

fn is_written(layers: &[Option<&Changes>], name: &[u8]) -> bool {
    layers.iter().flatten().any(|layer| layer.find(name).is_some())
}

fn sort_key(kind: Kind, name: &Bytes, value: &[u8]) -> Bytes {
    match kind {
        Kind::SortedSet => Bytes::from(score::rank_name(score::of_value(value), name)),
        _ => name.clone(),
    }
}

fn decode_rank_name(name: &[u8]) -> Scored<'_> {
    let (score, member) = name.split_at(score::SCORE_BYTES);
    Scored { member, score: score::decode(score) }
}

/// Keeps cursors small enough to be represented exactly as floating-point numbers.
const CURSOR_SHIFT: u32 = 12;
