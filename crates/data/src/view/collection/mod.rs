//! Values made of elements with writes under way over them.
//!
//! [`Changes`] is what a layer of pending writes knows about the elements of one key; [`FoundCollection`] is a collection and up to
//! two of them. An element is looked up from the top down. Going through all takes those of each layer that no layer above it
//! names, and merges them where there is an order. Counting adds what each change adds, as the mutation says, so it does not look
//! at the layers below.
//!
//! Where to read next: `ranks` (how many stand before an element), `lots` (elements by chance).

mod ranks;
mod sampling;

use std::collections::{BTreeSet, VecDeque};
use std::iter::Peekable;
use std::ops::Bound;

use bytes::Bytes;
use hashbrown::HashTable;
use hashbrown::hash_table::Entry;
use xxhash_rust::xxh3::xxh3_64;

use self::ranks::Ranks;
pub(crate) use self::sampling::Lots;
use super::found::LAYERS;
use crate::collection::{CollectionRef, Content, Element, End, Kind, Order, Tree, block, score};
use crate::crdt::Facet;
use crate::crdt::view::{Scratch, shown};

/// A member of a sorted set.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Scored<'a> {
    pub member: &'a [u8],
    pub score: f64,
}

impl<'a> Scored<'a> {
    /// Of an element of a sorted set.
    pub fn of(element: &Element<'a>) -> Self {
        Scored { member: element.name, score: score::decode(element.value) }
    }

    /// Does it stand before `other`?
    fn is_before(&self, other: &Self) -> bool {
        (score::encode(self.score), self.member) < (score::encode(other.score), other.member)
    }

    /// Does it stand before these bytes of score and member?
    fn is_before_name(&self, rank_name: &[u8]) -> bool {
        (&score::encode(self.score)[..], self.member) < rank_name.split_at(score::SCORE_BYTES)
    }

    /// The name under which it stands in the order of scores.
    pub fn rank_name(&self) -> Vec<u8> {
        score::rank_name(&score::encode(self.score), self.member)
    }
}

/// The writes to elements in one layer.
#[derive(Debug)]
pub(super) struct Changes {
    pub kind: Kind,
    /// What each element became last.
    elements: HashTable<Written>,
    /// How many of them are there.
    present: usize,
    /// Those that are there by their names in the order of a list or a stream, or of scores; of other kinds none.
    in_order: BTreeSet<Bytes>,
    /// Each write: where, of which element, and how much it adds to the number of elements.
    written: VecDeque<(u64, Bytes, i8)>,
    /// The sum of what they add.
    added: i64,
    /// What was taken from the ends: below this layer nothing is there any more that stands before the first name, or at or behind
    /// the second one, but for what it names itself. In the order of a list, or of scores.
    taken: [Option<Bytes>; 2],
}

/// What an element became.
#[derive(Debug)]
struct Written {
    /// Of the name.
    hash: u64,
    name: Bytes,
    /// Where.
    position: u64,
    /// None: it is gone.
    value: Option<Bytes>,
}

impl Changes {
    pub fn new(kind: Kind) -> Self {
        Changes {
            kind,
            elements: HashTable::new(),
            present: 0,
            in_order: BTreeSet::new(),
            written: VecDeque::new(),
            added: 0,
            taken: [None, None],
        }
    }

    pub fn set(&mut self, position: u64, name: Bytes, value: Bytes, is_new: bool) {
        let ordered_name = ordered_name(self.kind, &name, &value);
        // Where something is put there is something, also when the layers below hold it.
        let is_before = |taken: &&mut Bytes| ordered_name < **taken && self.kind.has_ends_at(&ordered_name);
        if let Some(taken) = self.taken[0].as_mut().filter(is_before) {
            *taken = ordered_name.clone();
        }
        if let Some(taken) = self.taken[1].as_mut().filter(|taken| ordered_name >= **taken) {
            // Nothing stands between a name and itself with a zero after it.
            *taken = [&ordered_name, &[0][..]].concat().into();
        }
        self.note(position, name, Some(value), i8::from(is_new));
        if self.has_order() {
            self.in_order.insert(ordered_name);
        }
    }

    pub fn remove(&mut self, position: u64, name: Bytes, at_end: Option<End>, score: &[u8]) {
        if let Some(end) = at_end {
            self.taken[end as usize] = Some(ordered_name(self.kind, &name, score));
        }
        self.note(position, name, None, -1);
    }

    /// The layers below hold everything up to `position`.
    pub fn forget(&mut self, position: u64) {
        while let Some((_, name, adds)) = self.written.pop_front_if(|(at, ..)| *at <= position) {
            self.added -= i64::from(adds);
            let is_held = |written: &Written| written.name == name && written.position <= position;
            if let Ok(found) = self.elements.find_entry(xxh3_64(&name), is_held) {
                let (written, _) = found.remove();
                self.drop_former(&written);
            }
        }
    }

    pub fn is_empty(&self) -> bool {
        self.written.is_empty()
    }

    fn has_order(&self) -> bool {
        matches!(self.kind, Kind::List | Kind::SortedSet | Kind::Stream)
    }

    fn note(&mut self, position: u64, name: Bytes, value: Option<Bytes>, adds: i8) {
        self.added += i64::from(adds);
        self.written.push_back((position, name.clone(), adds));
        self.present += usize::from(value.is_some());
        let written = Written { hash: xxh3_64(&name), name, position, value };
        let is_same = |other: &Written| other.name == written.name;
        match self.elements.entry(written.hash, is_same, |other| other.hash) {
            Entry::Occupied(mut found) => {
                let former = std::mem::replace(found.get_mut(), written);
                self.drop_former(&former);
            }
            Entry::Vacant(place) => drop(place.insert(written)),
        }
    }

    /// What an element was does not count any more.
    fn drop_former(&mut self, former: &Written) {
        let Some(value) = &former.value else { return };
        self.present -= 1;
        if self.has_order() {
            self.in_order.remove(&ordered_name(self.kind, &former.name, value));
        }
    }

    fn find(&self, name: &[u8]) -> Option<&Written> {
        let hash = xxh3_64(name);
        self.elements.find(hash, |written| written.hash == hash && written.name == name)
    }

    /// The elements that are there, in any order.
    fn present(&self) -> impl Iterator<Item = Element<'_>> {
        let present = (self.present > 0).then(|| self.elements.iter());
        present.into_iter().flatten().filter_map(|Written { name, value, .. }| {
            #[cfg(test)]
            crate::collection::looked_at::note();
            Some(Element { name, value: value.as_deref()? })
        })
    }

    /// Those of a list or a stream that stand between these names, in order.
    fn listed<'c>(
        &'c self,
        names: (Bound<&[u8]>, Bound<&[u8]>),
    ) -> impl DoubleEndedIterator<Item = Element<'c>> + use<'c> {
        self.in_order
            .range::<[u8], _>(names)
            .filter_map(|name| Some(Element { name, value: self.find(name)?.value.as_deref()? }))
    }

    fn scored(&self) -> impl DoubleEndedIterator<Item = Scored<'_>> {
        self.in_order.iter().map(|name| ranked(name))
    }
}

/// A collection as a command finds it.
#[derive(Clone, Debug)]
pub struct FoundCollection<'a> {
    /// Of which type.
    pub kind: Kind,
    base: CollectionRef<'a>,
    /// The values of the base are the bytes of elements that merge: of which facet, and where to keep what is made of them.
    merging: Option<(Facet, &'a Scratch)>,
    /// From the lowest to the topmost.
    layers: [Option<&'a Changes>; LAYERS],
    /// When the key ends, in wall clock milliseconds.
    pub expire_at_ms: Option<u64>,
}

type Boxed<'a, T> = Box<dyn Iterator<Item = T> + 'a>;

impl<'a> FoundCollection<'a> {
    pub(super) fn new(
        base: CollectionRef<'a>,
        kind: Kind,
        expire_at_ms: Option<u64>,
        merging: Option<(Facet, &'a Scratch)>,
    ) -> Self {
        FoundCollection { kind, base, merging, layers: [None; LAYERS], expire_at_ms }
    }

    /// One without elements.
    pub(super) fn empty(kind: Kind) -> Self {
        FoundCollection::new(CollectionRef::packed(kind, &[]), kind, None, None)
    }

    /// An element of the base as it is shown.
    fn shown(&self, element: Element<'a>) -> Element<'a> {
        match self.merging {
            None => element,
            Some((facet, scratch)) => Element { value: shown(facet, element.value, scratch), ..element },
        }
    }

    /// Elements of the base as they are shown.
    fn all_shown(&self, elements: Boxed<'a, Element<'a>>) -> Boxed<'a, Element<'a>> {
        match self.merging {
            None => elements,
            Some((facet, scratch)) => Box::new(
                elements
                    .map(move |element| Element { value: shown(facet, element.value, scratch), ..element }),
            ),
        }
    }

    /// Puts the writes of a layer over what is there.
    pub(super) fn write_over(&mut self, changes: &'a Changes) {
        if !changes.is_empty() {
            let free = self.layers.iter_mut().find(|layer| layer.is_none());
            *free.expect("there are no more layers than this") = Some(changes);
        }
    }

    fn layers(&self) -> impl DoubleEndedIterator<Item = &'a Changes> + use<'a> {
        self.layers.into_iter().flatten()
    }

    fn is_plain(&self) -> bool {
        self.layers[0].is_none()
    }

    /// The number of elements.
    pub fn len(&self) -> usize {
        let added: i64 = self.layers().map(|layer| layer.added).sum();
        (self.base.len() as i64 + added).max(0) as usize
    }

    /// The bytes of its elements, without what is under way.
    pub(crate) fn bytes(&self) -> usize {
        self.base.bytes()
    }

    /// Are there none?
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The value of an element.
    pub(crate) fn get(&self, name: &[u8]) -> Option<&'a [u8]> {
        for layer in self.layers().rev() {
            if let Some(written) = layer.find(name) {
                return written.value.as_deref();
            }
        }
        self.base.get(name).map(|value| self.shown(Element { name: &[], value }).value)
    }

    /// Is there an element of this name?
    pub(crate) fn contains(&self, name: &[u8]) -> bool {
        self.get(name).is_some()
    }

    /// The score of a member.
    pub(crate) fn score(&self, member: &[u8]) -> Option<f64> {
        self.get(member).map(score::decode)
    }

    /// All elements: those of a list or a stream in order, others in any.
    pub(crate) fn elements(&self) -> Boxed<'a, Element<'a>> {
        self.elements_at(&[])
    }

    /// The elements of a list or a stream from the first that stands at or after this name; with none, as `elements`.
    pub(crate) fn elements_at(&self, position: &[u8]) -> Boxed<'a, Element<'a>> {
        let taken = self.taken(End::First).filter(|_| self.kind.has_ends_at(position));
        let start = taken.unwrap_or_default().max(position);
        let base: Boxed<'a, _> = match self.name_tree() {
            Some(tree) if !start.is_empty() => Box::new(tree.iter_at(start)),
            _ => self.base.elements(),
        };
        let all = self.merged(
            self.all_shown(base),
            |layer| match layer.kind.order() {
                Order::ByName => Box::new(layer.listed((Bound::Included(position), Bound::Unbounded))),
                Order::ByHash => Box::new(layer.present()),
            },
            |element| element.name,
            |one, other| one.name < other.name,
        );
        if position.is_empty() {
            return all;
        }
        let position = position.to_vec();
        Box::new(all.skip_while(move |element| *element.name < position[..]))
    }

    /// All elements, packed.
    pub(crate) fn content(&self) -> Vec<u8> {
        let mut content = Vec::with_capacity(self.base.bytes());
        self.elements().for_each(|element| element.write(&mut content));
        content
    }

    /// All elements of a list, from the last to the first.
    pub(crate) fn elements_reversed(&self) -> Boxed<'a, Element<'a>> {
        self.elements_back(None)
    }

    /// The elements of a list or a stream that stand before a name, from the last to the first; without one, all.
    pub(crate) fn elements_back(&self, before: Option<&[u8]>) -> Boxed<'a, Element<'a>> {
        let end = self.taken(End::Last).into_iter().chain(before).min();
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
        let of_layer = |layer: &'a Changes| -> Boxed<'a, _> { Box::new(layer.listed(names).rev()) };
        self.merged(
            self.all_shown(base),
            of_layer,
            |element| element.name,
            |one, other| one.name > other.name,
        )
    }

    /// How many elements of a stream stand at or after one name and before another.
    pub(crate) fn count_between(&self, from: &[u8], to: &[u8]) -> usize {
        match self.name_tree() {
            Some(tree) if self.is_plain() => tree.rank_of(to).saturating_sub(tree.rank_of(from)),
            Some(tree) => {
                let ranks = self.ranks(tree);
                ranks.of(to).saturating_sub(ranks.of(from))
            }
            None => self.elements_at(from).take_while(|element| element.name < to).count(),
        }
    }

    /// The elements of a list from the one before which so many stand.
    pub(crate) fn elements_from(&self, index: usize) -> Boxed<'a, Element<'a>> {
        match self.name_tree() {
            None => Box::new(self.elements().skip(index)),
            Some(tree) if self.is_plain() => self.all_shown(Box::new(tree.iter_from(index))),
            Some(tree) => match self.name_at(tree, index) {
                Some(position) => self.elements_at(&position),
                None => Box::new(std::iter::empty()),
            },
        }
    }

    /// The element of a list before which so many stand.
    pub(crate) fn element_at(&self, index: usize) -> Option<Element<'a>> {
        // That is mostly the last one.
        if !self.is_plain() && index + 1 == self.len() {
            return self.elements_reversed().next();
        }
        self.elements_from(index).next()
    }

    /// What the layers have, each but for what a layer above it names.
    fn written(&self) -> impl Iterator<Item = Element<'a>> {
        self.layers().enumerate().flat_map(move |(index, layer)| {
            layer.present().filter(move |element| !self.is_hidden(element.name, index + 1))
        })
    }

    /// The elements at or after a cursor, and the next cursor (0: that was all). For `HSCAN`, `SSCAN` and `ZSCAN`.
    pub(crate) fn scan(&self, cursor: u64, count: usize) -> (Vec<Element<'a>>, u64) {
        debug_assert_eq!(self.kind.order(), Order::ByHash, "a cursor is a hash");
        let Content::Tree(collection) = self.base.content else {
            return (self.elements().collect(), 0);
        };
        let tree: &'a Tree = collection.elements();
        // Writes under way are seen in transactions only; they are given with the first part.
        let mut found = Vec::new();
        if cursor == 0 {
            found.extend(self.written());
        }
        let mut rank = cursor << CURSOR_SHIFT;
        loop {
            let (run, next) = tree.run_from(rank);
            let run = run.filter(|element| !self.is_hidden(element.name, 0));
            found.extend(run.map(|element| self.shown(element)));
            let Some(next) = next else { return (found, 0) };
            // A cursor has fewer bits than a rank: runs that begin at the same cursor go together.
            let is_at_once = next >> CURSOR_SHIFT == rank >> CURSOR_SHIFT;
            if found.len() >= count && !is_at_once {
                return (found, next >> CURSOR_SHIFT);
            }
            rank = next;
        }
    }

    /// The members of a sorted set from the lowest, or from the highest down.
    pub(crate) fn scored(&self, backwards: bool) -> Boxed<'a, Scored<'a>> {
        self.scored_from(None, backwards)
    }

    /// The same from the first that stands at or after these bytes of score and member (the last before them).
    pub(crate) fn scored_at(&self, rank_name: &[u8], backwards: bool) -> Boxed<'a, Scored<'a>> {
        let bound = rank_name.to_vec();
        let is_outside = move |scored: &Scored<'a>| scored.is_before_name(&bound) != backwards;
        Box::new(self.scored_from(Some(rank_name), backwards).skip_while(is_outside))
    }

    /// The same from the one before which so many stand.
    pub(crate) fn scored_at_rank(&self, rank: usize, backwards: bool) -> Boxed<'a, Scored<'a>> {
        let behind = || self.len().saturating_sub(rank + 1);
        match self.score_tree() {
            None => Box::new(self.scored(backwards).skip(if backwards { behind() } else { rank })),
            Some(tree) if self.is_plain() && backwards => {
                Box::new(tree.iter_back_from(rank).map(|element| ranked(element.name)))
            }
            Some(tree) if self.is_plain() => {
                Box::new(tree.iter_from(rank).map(|element| ranked(element.name)))
            }
            Some(_) if backwards && behind() == 0 => self.scored(true),
            Some(tree) => match self.name_at(tree, rank + usize::from(backwards)) {
                Some(rank_name) => self.scored_at(&rank_name, backwards),
                None => Box::new(std::iter::empty()),
            },
        }
    }

    /// How many members stand before these bytes of score and member.
    pub(crate) fn rank_of(&self, rank_name: &[u8]) -> usize {
        match self.score_tree() {
            None => self.scored(false).take_while(|scored| scored.is_before_name(rank_name)).count(),
            Some(tree) if self.is_plain() => tree.rank_of(rank_name),
            Some(tree) => self.ranks(tree).of(rank_name),
        }
    }

    /// The name, in the order of this tree, of the element before which so many stand.
    fn name_at(&self, tree: &'a Tree, rank: usize) -> Option<Bytes> {
        let behind = self.len().checked_sub(rank + 1)?;
        let (backwards, steps) = if behind < rank { (true, behind) } else { (false, rank) };
        // It is looked for from the nearer end, unless it costs less to look at all that was written.
        if steps > self.layers().map(|layer| layer.elements.len()).sum() {
            return self.ranks(tree).at(rank);
        }
        match self.kind {
            Kind::SortedSet => self.scored(backwards).nth(steps).map(|scored| scored.rank_name().into()),
            _ if backwards => {
                self.elements_reversed().nth(steps).map(|element| Bytes::copy_from_slice(element.name))
            }
            _ => self.elements().nth(steps).map(|element| Bytes::copy_from_slice(element.name)),
        }
    }

    /// Where elements stand in the order of this tree.
    fn ranks(&self, tree: &'a Tree) -> Ranks<'a> {
        let (mut gone, mut written) = (Vec::new(), Vec::new());
        for (index, layer) in self.layers().enumerate() {
            for Written { name, value, .. } in &layer.elements {
                if self.is_hidden(name, index + 1) {
                    continue;
                }
                gone.extend(self.base.get(name).map(|before| ordered_name(self.kind, name, before)));
                written.extend(value.as_ref().map(|value| ordered_name(self.kind, name, value)));
            }
        }
        Ranks::new(tree, gone, written)
    }

    /// A long list or stream, whatever lies over it.
    fn name_tree(&self) -> Option<&'a Tree> {
        match self.base.content {
            Content::Tree(collection) if self.kind.order() == Order::ByName => Some(collection.elements()),
            _ => None,
        }
    }

    /// What of the base was taken from one end: everything up to this name, in its order.
    fn taken(&self, end: End) -> Option<&'a [u8]> {
        let taken = self.layers().filter_map(|layer| layer.taken[end as usize].as_deref());
        if end == End::First { taken.max() } else { taken.min() }
    }

    /// The members of a long sorted set by score, whatever lies over it.
    fn score_tree(&self) -> Option<&'a Tree> {
        match self.base.content {
            Content::Tree(collection) => collection.by_score(),
            Content::Packed(_) => None,
        }
    }

    /// The members by score; what stands before `start`, or from there on backwards, may be left out.
    fn scored_from(&self, start: Option<&[u8]>, backwards: bool) -> Boxed<'a, Scored<'a>> {
        let base: Boxed<'a, Scored<'a>> = match self.score_tree() {
            Some(tree) if backwards => match self.taken(End::Last).into_iter().chain(start).min() {
                Some(end) => Box::new(tree.iter_back_before(end).map(|element| ranked(element.name))),
                None => Box::new(tree.iter_back_from(usize::MAX).map(|element| ranked(element.name))),
            },
            Some(tree) => match self.taken(End::First).into_iter().chain(start).max() {
                Some(start) => Box::new(tree.iter_at(start).map(|element| ranked(element.name))),
                None => Box::new(tree.iter_from(0).map(|element| ranked(element.name))),
            },
            None => {
                let mut members: Vec<_> =
                    self.all_shown(self.base.elements()).map(|element| Scored::of(&element)).collect();
                members.sort_unstable_by_key(|scored| (score::encode(scored.score), scored.member));
                if backwards {
                    members.reverse();
                }
                Box::new(members.into_iter())
            }
        };
        if backwards {
            self.merged(
                base,
                |layer| Box::new(layer.scored().rev()),
                |scored| scored.member,
                |one, other| other.is_before(one),
            )
        } else {
            self.merged(base, |layer| Box::new(layer.scored()), |scored| scored.member, Scored::is_before)
        }
    }

    /// Does a layer from this one up name the element?
    fn is_hidden(&self, name: &[u8], from: usize) -> bool {
        is_named(&self.layers[from..], name)
    }

    /// What the base has, and what the layers have, each but for what a layer above it names, in order.
    fn merged<T: Copy + 'a>(
        &self,
        base: Boxed<'a, T>,
        of_layer: impl Fn(&'a Changes) -> Boxed<'a, T>,
        name_of: fn(&T) -> &'a [u8],
        is_before: fn(&T, &T) -> bool,
    ) -> Boxed<'a, T> {
        if self.is_plain() {
            return base;
        }
        let layers = self.layers;
        let unhidden = move |source: Boxed<'a, T>, from: usize| -> Peekable<Boxed<'a, T>> {
            let unhidden: Boxed<'a, T> =
                Box::new(source.filter(move |item| !is_named(&layers[from..], name_of(item))));
            unhidden.peekable()
        };
        let mut sources = vec![unhidden(base, 0)];
        for (index, layer) in self.layers().enumerate() {
            sources.push(unhidden(of_layer(layer), index + 1));
        }
        Box::new(std::iter::from_fn(move || {
            let mut least: Option<(usize, T)> = None;
            for (index, source) in sources.iter_mut().enumerate() {
                if let Some(&item) = source.peek()
                    && least.as_ref().is_none_or(|(_, before)| is_before(&item, before))
                {
                    least = Some((index, item));
                }
            }
            sources[least?.0].next()
        }))
    }
}

fn is_named(layers: &[Option<&Changes>], name: &[u8]) -> bool {
    layers.iter().flatten().any(|layer| layer.find(name).is_some())
}

/// The name of an element in the order that its kind has: of a sorted set its score and the member, else its own.
fn ordered_name(kind: Kind, name: &Bytes, value: &[u8]) -> Bytes {
    match kind {
        Kind::SortedSet => Bytes::from(score::rank_name(score::of_value(value), name)),
        _ => name.clone(),
    }
}

/// The member that stands under this name in the order of scores.
fn ranked(name: &[u8]) -> Scored<'_> {
    let (score, member) = name.split_at(score::SCORE_BYTES);
    Scored { member, score: score::decode(score) }
}

/// A cursor has no more bits than a floating point number takes without loss.
const CURSOR_SHIFT: u32 = 12;
