//! Large collections: packed runs of a few dozen elements each, ordered by the name's hash, or by name where
//! order matters.
//!
//! Three flat arrays hold each run's start, element count and bytes. They are deques, so a list that grows
//! and shrinks at its ends moves few entries. An element's rank is found by summing counts: a million
//! elements make about thirty thousand runs, whose counts fit in a few hundred cache lines.
//!
//! In hash order, a run covers the hashes from its start to the next run's start, and keeps its elements in
//! insertion order. A tree of a few hundred elements can instead keep all of them in [`insertion`] order.
//!
//! Runs are copied on write, so a clone costs a pointer per run and preserves the elements of one moment.

mod insertion;

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use xxhash_rust::xxh3::xxh3_64;

use self::insertion::{Tag, tag_of};
use super::block::{self, Element, ElementSpan, Field};
use crate::defrag::Defragmenter;
use crate::{disposal, effort};

const SPLIT_BYTES: usize = 1536;

/// In insertion order runs fill up, so this gives them the mean size that they have in hash order.
const TAGGED_SPLIT_BYTES: usize = SPLIT_BYTES * 2 / 3;

/// A run shorter than this is merged with a neighbour, if the result stays well below `SPLIT_BYTES`.
const MERGE_BYTES: usize = SPLIT_BYTES / 4;

/// A tree with this many runs allocates a whole run when it grows at its end.
const MIN_RUNS_TO_RESERVE: usize = 32;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Order {
    ByHash,
    ByName,
}

impl Order {
    /// Ties are broken by the full name.
    pub fn sort_key(self, name: &[u8]) -> u64 {
        match self {
            Order::ByHash => xxh3_64(name),
            Order::ByName => {
                let mut first = [0; 8];
                let length = name.len().min(first.len());
                first[..length].copy_from_slice(&name[..length]);
                u64::from_be_bytes(first)
            }
        }
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Tree {
    order: Order,
    /// The sort key at which each run starts. In hash order the first is 0.
    starts: VecDeque<u64>,
    counts: VecDeque<u32>,
    runs: VecDeque<Arc<Vec<u8>>>,
    /// One for each element if the tree is in insertion order, which does not use `starts`.
    tags: Option<Vec<Tag>>,
    len: usize,
    bytes: usize,
}

#[inline]
fn visit(run: &Arc<Vec<u8>>) -> &[u8] {
    effort::add(run.len() / 16);
    run
}

impl Drop for Tree {
    fn drop(&mut self) {
        if self.bytes >= disposal::MIN_BYTES {
            // A clone, such as a snapshot's, keeps the runs alive.
            let is_shared = self.runs.get(self.runs.len() / 2).is_some_and(|run| Arc::strong_count(run) > 1);
            disposal::dispose(std::mem::take(&mut self.runs), if is_shared { 0 } else { self.bytes as u64 });
        }
    }
}

impl Tree {
    pub fn new(order: Order) -> Self {
        Tree {
            order,
            starts: VecDeque::from([0]),
            counts: VecDeque::from([0]),
            runs: VecDeque::from([Arc::default()]),
            tags: None,
            len: 0,
            bytes: 0,
        }
    }

    pub fn len(&self) -> usize {
        self.len
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn runs(&self) -> usize {
        self.runs.len()
    }

    pub fn memory_bytes(&self) -> usize {
        const PER_RUN: usize =
            size_of::<u64>() + size_of::<u32>() + 3 * size_of::<usize>() + size_of::<Vec<u8>>();
        const SAMPLES: usize = 16;
        // The unused capacity is estimated from a few runs.
        let samples = self.runs.iter().step_by(self.runs.len().div_ceil(SAMPLES));
        let unused = samples.clone().map(|run| run.capacity() - run.len()).sum::<usize>();
        let tags = self.tags.as_ref().map_or(0, Vec::capacity) * size_of::<Tag>();
        self.bytes + tags + self.runs.len() * PER_RUN + unused * self.runs.len() / samples.len()
    }

    pub fn blocks(&self) -> impl Iterator<Item = &[u8]> {
        self.runs.iter().map(visit)
    }

    pub fn fields(&self) -> impl Iterator<Item = Field<'_>> {
        self.blocks().flat_map(block::fields)
    }

    pub fn copied_to(&self, mut empty: Tree) -> Tree {
        self.fields().for_each(|field| empty.push(field));
        empty
    }

    /// The runs as they are now, whatever changes later.
    pub fn shared_runs(&self) -> impl Iterator<Item = Arc<Vec<u8>>> {
        self.runs.iter().cloned()
    }

    /// Defragments one run, and the arrays with the first. Returns whether more runs follow.
    pub fn defragment(&mut self, run_index: usize, defrag: &mut Defragmenter) -> bool {
        if run_index == 0 {
            defrag.deque(&mut self.starts);
            defrag.deque(&mut self.counts);
            defrag.deque(&mut self.runs);
            self.tags.iter_mut().for_each(|tags| defrag.vector(tags));
        }
        if let Some(run) = self.runs.get_mut(run_index) {
            defrag.shared(run);
        }
        run_index + 1 < self.runs.len()
    }

    fn run_mut(&mut self, run_index: usize) -> &mut Vec<u8> {
        effort::add(2);
        Arc::make_mut(&mut self.runs[run_index])
    }

    pub fn get(&self, name: &[u8]) -> Option<&[u8]> {
        self.field(name).map(|field| field.value)
    }

    pub fn field(&self, name: &[u8]) -> Option<Field<'_>> {
        effort::add(2);
        if self.has_insertion_order() {
            return self.tagged_runs(name).find_map(|(run_index, _)| block::get(&self.runs[run_index], name));
        }
        block::get_in_order(&self.runs[self.find_run(name)], name, self.order)
    }

    /// Returns the previous value.
    pub fn set(&mut self, name: &[u8], value: &[u8]) -> Option<Vec<u8>> {
        self.set_field(Element { name, value }.into())
    }

    /// Returns the previous value.
    pub fn set_field(&mut self, field: Field<'_>) -> Option<Vec<u8>> {
        let (run_index, span) = self.locate(field.name);
        let old = span.exists().then(|| self.runs[run_index][span.value..span.end].to_vec());
        self.put(run_index, span, field);
        old
    }

    /// The element must be new, and in name order sort after all others.
    pub fn push<'a>(&mut self, element: impl Into<Field<'a>>) {
        let element = element.into();
        let (run_index, span) = self.end_of_run(element.name);
        self.put(run_index, span, element);
    }

    /// The run and place of an element, or its insertion point.
    #[inline]
    fn locate(&self, name: &[u8]) -> (usize, ElementSpan) {
        if self.has_insertion_order() {
            return self
                .find_tagged(name)
                .map_or_else(|| self.end_of_run(name), |(run, span, _)| (run, span));
        }
        let run_index = self.find_run(name);
        (run_index, block::find(&self.runs[run_index], name, self.order))
    }

    #[inline]
    fn end_of_run(&self, name: &[u8]) -> (usize, ElementSpan) {
        let run_index = if self.has_insertion_order() { self.runs.len() - 1 } else { self.find_run(name) };
        let (index, end) = (self.counts[run_index] as usize, self.runs[run_index].len());
        (run_index, ElementSpan { index, start: end, end, value: end })
    }

    fn put(&mut self, run_index: usize, span: ElementSpan, element: Field<'_>) {
        let before = self.runs[run_index].len();
        let is_at_end =
            self.order == Order::ByName && span.start == before && run_index + 1 == self.runs.len();
        if is_at_end && run_index >= MIN_RUNS_TO_RESERVE && before + element.encoded_bytes() > SPLIT_BYTES {
            return self.push_run(element);
        }
        block::put(self.run_mut(run_index), span, element);
        self.bytes = self.bytes + self.runs[run_index].len() - before;
        if !span.exists() {
            self.counts[run_index] += 1;
            self.len += 1;
            if let Some(tags) = &mut self.tags {
                tags.push(tag_of(element.name));
            }
            if span.index == 0 {
                self.update_start(run_index);
            }
        }
        let max_bytes = if self.has_insertion_order() { TAGGED_SPLIT_BYTES } else { SPLIT_BYTES };
        if self.runs[run_index].len() > max_bytes {
            self.split(run_index, span);
        }
    }

    /// The run gets room for as many elements of this size as it can take.
    fn push_run(&mut self, element: Field<'_>) {
        self.runs.back_mut().and_then(Arc::get_mut).into_iter().for_each(Vec::shrink_to_fit);
        let bytes = element.encoded_bytes();
        let mut run = Vec::with_capacity(bytes * (SPLIT_BYTES / bytes).max(1));
        element.write(&mut run);
        self.starts.push_back(self.order.sort_key(element.name));
        self.counts.push_back(1);
        self.runs.push_back(Arc::new(run));
        (self.len, self.bytes) = (self.len + 1, self.bytes + bytes);
    }

    pub fn remove(&mut self, name: &[u8]) -> Option<Vec<u8>> {
        let (run_index, span) = self.locate(name);
        if !span.exists() {
            return None;
        }
        let old = self.runs[run_index][span.value..span.end].to_vec();
        if let Some(tags) = &mut self.tags {
            tags.remove(self.counts.range(..run_index).sum::<u32>() as usize + span.index);
        }
        self.remove_span(run_index, span, 1);
        Some(old)
    }

    /// If `name` exists, removes the elements of its run from there on while `removes` accepts them, which
    /// also gets their encodings.
    pub fn remove_from(&mut self, name: &[u8], mut removes: impl FnMut(&[u8], Field<'_>) -> bool) {
        let run_index = self.find_run(name);
        let span = block::find(&self.runs[run_index], name, self.order);
        if span.exists() {
            let (end, count) = block::encoded_fields(&self.runs[run_index][span.start..])
                .take_while(|(encoding, field)| removes(encoding, *field))
                .fold((span.start, 0), |(end, count), (encoding, _)| (end + encoding.len(), count + 1));
            self.remove_span(run_index, ElementSpan { end, ..span }, count);
        }
    }

    fn remove_span(&mut self, run_index: usize, span: ElementSpan, count: u32) {
        block::remove(self.run_mut(run_index), span);
        self.bytes -= span.end - span.start;
        self.counts[run_index] -= count;
        self.len -= count as usize;
        if span.index == 0 {
            self.update_start(run_index);
        }
        if self.runs[run_index].len() < MERGE_BYTES {
            self.merge(run_index);
        }
    }

    /// Removes the elements that `selects` accepts, in one pass. If `names` is given, in name order, it
    /// accepts none outside that range.
    pub fn remove_where(&mut self, names: Option<[&[u8]; 2]>, mut selects: impl FnMut(Field<'_>) -> bool) {
        let [first, last] = names.map_or([0, usize::MAX], |names| names.map(|name| self.find_run(name)));
        let sizes = std::mem::take(&mut self.starts).into_iter().zip(std::mem::take(&mut self.counts));
        for (index, ((start, mut count), mut run)) in sizes.zip(std::mem::take(&mut self.runs)).enumerate() {
            let is_examined = (first..=last).contains(&index);
            if is_examined && let Some((rest, removed)) = block::without(visit(&run), &mut selects) {
                self.bytes -= run.len() - rest.len();
                self.len -= removed;
                count -= removed as u32;
                run = Arc::new(rest);
            }
            if is_examined && count == 0 && index > 0 {
                continue;
            }
            self.starts.push_back(start);
            self.counts.push_back(count);
            self.runs.push_back(run);
            if is_examined {
                self.update_start(self.runs.len() - 1);
                self.merge(self.runs.len() - 1);
            }
        }
        self.merge(0);
        if self.has_insertion_order() {
            self.tags = Some(self.fields().map(|field| tag_of(field.name)).collect());
        }
    }

    /// The number of elements before `name`, which need not exist. Requires name order.
    pub fn rank_of(&self, name: &[u8]) -> usize {
        let run_index = self.find_run(name);
        let index = block::find(&self.runs[run_index], name, self.order).index;
        if run_index > self.runs.len() / 2 {
            return self.len - self.count_in(run_index..self.runs.len()) + index;
        }
        self.count_in(0..run_index) + index
    }

    /// The number of elements in these runs. A sum of 32 bits is vectorized better.
    fn count_in(&self, runs: Range<usize>) -> usize {
        if u32::try_from(self.len).is_err() {
            return self.counts.range(runs).map(|count| *count as usize).sum();
        }
        self.counts.range(runs).fold(0u32, |sum, count| sum.wrapping_add(*count)) as usize
    }

    pub fn at(&self, rank: usize) -> Option<Element<'_>> {
        effort::add(4);
        let (run_index, index) = self.run_at(rank)?;
        block::elements(&self.runs[run_index]).nth(index)
    }

    /// The elements at or after `name`. Requires name order.
    pub fn iter_at<'t>(&'t self, name: &[u8]) -> impl Iterator<Item = Element<'t>> + use<'t> {
        self.runs_at(name).flat_map(block::elements)
    }

    /// Likewise, in packed runs.
    pub fn runs_at<'t>(&'t self, name: &[u8]) -> impl Iterator<Item = &'t [u8]> + use<'t> {
        let run_index = self.find_run(name);
        let run = &self.runs[run_index];
        let rest = &run[block::find(run, name, self.order).start..];
        std::iter::once(rest).chain(self.runs.range(run_index + 1..).map(visit))
    }

    /// The elements before `name`, in reverse. Requires name order.
    pub fn iter_back_before<'t>(&'t self, name: &[u8]) -> impl Iterator<Item = Element<'t>> + use<'t> {
        let run_index = self.find_run(name);
        let run = &self.runs[run_index];
        let rest = &run[..block::find(run, name, self.order).start];
        std::iter::once(rest).chain(self.runs.range(..run_index).rev().map(visit)).flat_map(block::reversed)
    }

    pub fn iter_from(&self, rank: usize) -> impl Iterator<Item = Element<'_>> {
        let (run_index, index) = self.run_at(rank).unwrap_or((self.runs.len(), 0));
        self.runs.range(run_index..).map(visit).flat_map(block::elements).skip(index)
    }

    /// The elements up to and including `rank`, in reverse.
    pub fn iter_back_from(&self, rank: usize) -> impl Iterator<Item = Element<'_>> {
        let rank = rank.min(self.len.wrapping_sub(1));
        let (run_index, index) = self.run_at(rank).unwrap_or((0, 0));
        let skipped = (self.counts[run_index] as usize).saturating_sub(index + 1);
        self.runs.range(..=run_index).rev().map(visit).flat_map(block::reversed).skip(skipped)
    }

    /// The elements of one run with hashes from `rank` on, and the next run's start (`None` at the end).
    /// Requires hash order.
    pub fn run_from(&self, rank: u64) -> (impl Iterator<Item = Field<'_>>, Option<u64>) {
        let run_index = self.starts.partition_point(|&start| start <= rank).saturating_sub(1);
        let order = self.order;
        let run = block::fields(visit(&self.runs[run_index]))
            .filter(move |element| order.sort_key(element.name) >= rank);
        (run, self.starts.get(run_index + 1).copied())
    }

    /// Packs the elements from `cursor` on, up to about `max_bytes`, and returns the cursor for the rest. A
    /// cursor is a run's start in hash order and an element's name in name order, so it stays valid across
    /// changes. The first cursor is empty.
    pub fn part(&self, cursor: &[u8], max_bytes: usize) -> (Vec<u8>, Option<Vec<u8>>) {
        if self.has_insertion_order() {
            return self.tagged_part(cursor, max_bytes);
        }
        let mut part = Vec::with_capacity(max_bytes + SPLIT_BYTES);
        if self.order == Order::ByName {
            let mut runs = self.runs_at(cursor).peekable();
            while let Some(run) = runs.next_if(|run| part.len() + run.len() <= max_bytes) {
                part.extend_from_slice(run);
            }
            for element in runs.flat_map(block::elements) {
                if part.len() >= max_bytes {
                    return (part, Some(element.name.to_vec()));
                }
                element.write(&mut part);
            }
            return (part, None);
        }
        let mut rank = Order::ByName.sort_key(cursor);
        loop {
            let (run, next) = self.run_from(rank);
            run.for_each(|field| field.write(&mut part));
            match next {
                Some(next) if part.len() < max_bytes => rank = next,
                next => return (part, next.map(|next| next.to_be_bytes().to_vec())),
            }
        }
    }

    fn find_run(&self, name: &[u8]) -> usize {
        let rank = self.order.sort_key(name);
        if self.order == Order::ByName
            && let Some(run_index) = self.find_run_at_ends(rank, name)
        {
            return run_index;
        }
        let end = self.starts.partition_point(|&start| start <= rank);
        let last = end.saturating_sub(1);
        if self.order == Order::ByHash || self.starts.get(last) != Some(&rank) {
            return last;
        }
        // Several runs may have this start, since it is only a prefix of a run's first name.
        let (mut low, mut high) = (self.starts.partition_point(|&start| start < rank), end);
        while low < high {
            let middle = low.midpoint(high);
            let first = block::elements(&self.runs[middle]).next();
            if first.is_some_and(|element| element.name <= name) {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        low.saturating_sub(1)
    }

    /// Lists and streams mostly change there. The first run of a stream may hold only its metadata.
    fn find_run_at_ends(&self, rank: u64, name: &[u8]) -> Option<usize> {
        let precedes = |run_index: usize| match self.starts[run_index] {
            start if start != rank => rank < start,
            _ => block::elements(&self.runs[run_index]).next().is_none_or(|first| name < first.name),
        };
        let last = self.runs.len() - 1;
        if last == 0 || !precedes(last) {
            return Some(last);
        }
        (0..last.min(2)).find(|run_index| precedes(run_index + 1))
    }

    /// The run that holds the element at `rank`, and the element's index in it. An interpolation search.
    fn run_at(&self, rank: usize) -> Option<(usize, usize)> {
        if rank >= self.len {
            return None;
        }
        // The wanted run is among `runs`, which hold the elements with these `ranks`.
        let (mut runs, mut ranks) = (0..self.runs.len(), 0..self.len);
        while runs.len() > 1 {
            let offset = (rank - ranks.start) as u64 * runs.len() as u64 / ranks.len() as u64;
            let guess = runs.start + offset as usize;
            let before = match guess - runs.start < runs.end - guess {
                true => ranks.start + self.count_in(runs.start..guess),
                false => ranks.end - self.count_in(guess..runs.end),
            };
            let after = before + self.counts[guess] as usize;
            if rank < before {
                (runs.end, ranks.end) = (guess, before);
            } else if rank >= after {
                (runs.start, ranks.start) = (guess + 1, after);
            } else {
                return Some((guess, rank - before));
            }
        }
        Some((runs.start, rank - ranks.start))
    }

    fn update_start(&mut self, run_index: usize) {
        if self.order == Order::ByName {
            let first = block::elements(&self.runs[run_index]).next();
            self.starts[run_index] = first.map_or(0, |element| self.order.sort_key(element.name));
        }
    }

    /// `changed` is the element that was just written.
    fn split(&mut self, run_index: usize, changed: ElementSpan) {
        if self.counts[run_index] < 2 {
            return;
        }
        let (upper, start) = match self.order {
            Order::ByHash if !self.has_insertion_order() => self.split_by_hash(run_index),
            _ => self.split_in_order(run_index, changed),
        };
        if upper.is_empty() {
            return;
        }
        let count = block::elements(&upper).count() as u32;
        self.counts[run_index] -= count;
        self.starts.insert(run_index + 1, start);
        self.counts.insert(run_index + 1, count);
        self.runs.insert(run_index + 1, Arc::new(upper));
        self.run_mut(run_index).shrink_to_fit();
        self.update_start(run_index + 1);
    }

    /// Splits in the middle, or at the end being pushed to, so that runs fill up.
    fn split_in_order(&mut self, run_index: usize, changed: ElementSpan) -> (Vec<u8>, u64) {
        let run = &self.runs[run_index];
        let lengths: Vec<usize> = block::encodings(run).map(<[u8]>::len).collect();
        let at = if changed.index + 1 == lengths.len() && run_index + 1 == self.runs.len() {
            run.len() - lengths[lengths.len() - 1]
        } else if changed.index == 0 && run_index == 0 {
            lengths[0]
        } else {
            let mut at = lengths[0];
            for length in &lengths[1..lengths.len() - 1] {
                if at + length > run.len() / 2 {
                    break;
                }
                at += length;
            }
            at
        };
        (self.run_mut(run_index).split_off(at), 0)
    }

    fn split_by_hash(&mut self, run_index: usize) -> (Vec<u8>, u64) {
        let run = self.runs[run_index].clone();
        let mut ranks: Vec<u64> =
            block::elements(&run).map(|element| self.order.sort_key(element.name)).collect();
        let ranked = ranks.clone();
        ranks.sort_unstable();
        let middle = ranks.len() / 2;
        // Split at the first boundary between distinct hashes at or after the middle.
        let boundary = (middle.max(1)..ranks.len()).find(|&index| ranks[index] != ranks[index - 1]);
        let boundary = boundary.or_else(|| (1..middle).rev().find(|&index| ranks[index] != ranks[index - 1]));
        let Some(start) = boundary.map(|index| ranks[index]) else {
            return (Vec::new(), 0);
        };
        let (mut lower, mut upper) = (Vec::new(), Vec::new());
        for (encoding, rank) in block::encodings(&run).zip(ranked) {
            if rank < start { &mut lower } else { &mut upper }.extend_from_slice(encoding);
        }
        self.runs[run_index] = Arc::new(lower);
        (upper, start)
    }

    fn merge(&mut self, run_index: usize) {
        if self.runs.len() == 1 {
            return;
        }
        let fits = |lower: usize| self.runs[lower].len() + self.runs[lower + 1].len() <= SPLIT_BYTES / 2;
        let lower = match run_index.checked_sub(1) {
            Some(before) if fits(before) => before,
            _ if run_index + 1 < self.runs.len() && fits(run_index) => run_index,
            _ if self.runs[run_index].is_empty() => run_index.saturating_sub(1),
            _ => return,
        };
        let upper = self.runs.remove(lower + 1).unwrap_or_default();
        let count = self.counts.remove(lower + 1).unwrap_or_default();
        self.starts.remove(lower + 1);
        self.run_mut(lower).extend_from_slice(&upper);
        self.counts[lower] += count;
        self.update_start(lower);
    }
}
