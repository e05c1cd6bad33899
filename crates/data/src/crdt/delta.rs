//! Many mutations as few, for a replica that was away: of all that was done to an element meanwhile only what it needs.
//!
//! A fold takes mutations in the order in which a replica applied them, and keeps *steps*: changes that are applied in order, all
//! together. What a later one had seen and takes away anyway is left out: a value that was replaced, an addition that was removed. A
//! removal takes over what the one before had [`Seen`], since the replica that was away may have parts that only that one took
//! away. Additions of one origin become one, at the place of the first. Steps that nobody had seen are concurrent and stay.
//!
//! So a fold is as large as what was changed, however often (the delta of delta-state types, Almeida, Shoker and Baquero 2018, made of
//! operations). It can be taken by every replica that has all from before it, and whatever of it. One thing is not in it: what additions came
//! to at a point in the middle. A replica that knows the first of those in a step, and has no part since somebody took them away, finds it
//! in what that one had seen ([`resolve`](super::resolve)).

use std::collections::BTreeMap;
use std::hint::black_box;
use std::iter::Peekable;
use std::ops::Bound;

use bytes::{Bytes, BytesMut};
use smallvec::SmallVec;

use super::change::Block;
use super::delta_codec::{StepReader, StepWriter};
use super::element::{Context, Seen};
#[cfg(test)]
use super::element::{Fault, fault};
use super::{Change, Dot, Facet, HybridTime, Merge, VersionVector};
use crate::table::{Position, position_of};

/// So many keys are read together: enough to wait for memory together, few enough that nothing is pushed out of the cache again.
const READ_TOGETHER: usize = 32;
/// So many steps of a key stand in one place. Of more it would take too long to write them anew for each that comes.
const FEW: usize = if cfg!(test) { 2 } else { 8 };
/// Nor of more bytes than this, if there are several.
const FEW_BYTES: usize = 8 << 10;
/// So many mutations are of one period. The last one, of so many, goes on for ever.
const PERIOD: usize = if cfg!(test) { 4 } else { 1024 };
const PERIODS: usize = if cfg!(test) { 8 } else { 4096 };
/// What a key takes beside its steps, about.
const KEY_BYTES: usize = 150;

/// See the module.
#[derive(Clone, Debug, Default)]
pub struct Fold {
    /// In the order in which tables have them: who applies them goes through memory in order.
    keys: BTreeMap<(Position, Bytes), OfKey>,
    size: Size,
    periods: Periods,
    /// To write steps to.
    out: BytesMut,
}

/// When steps were folded, roughly: so it can be told of most without a look at them that somebody does not know them.
#[derive(Clone, Debug, Default)]
struct Periods {
    /// The last mutation of each origin.
    folded: VersionVector,
    /// What that was when each period began.
    begun_with: Vec<VersionVector>,
    /// Mutations in the last one.
    len: usize,
}

/// Steps may be from any time.
const ANY_PERIOD: u32 = 0;

impl Periods {
    /// The period of the next mutation in order.
    fn of_next(&mut self, dot: Dot) -> u32 {
        if self.begun_with.is_empty() || (self.len >= PERIOD && self.begun_with.len() < PERIODS) {
            self.begun_with.push(self.folded.clone());
            self.len = 0;
        }
        self.len += 1;
        self.folded.raise(dot.origin, dot.counter);
        self.begun_with.len() as u32
    }

    /// From this period on there is nothing that `known` covers.
    fn unknown_since(&self, known: &VersionVector) -> u32 {
        let is_unknown = |begun_with: &VersionVector| {
            self.folded.iter().all(|Dot { origin, counter: last }| {
                let before = begun_with.get(origin);
                // All that is from then on came after that, if there is any.
                known.get(origin) <= before || before == last
            })
        };
        ANY_PERIOD + 1 + self.begun_with.partition_point(|begun_with| !is_unknown(begun_with)) as u32
    }
}

/// How far a fold was read.
#[derive(Clone, Debug)]
pub struct FoldPlace((Position, Bytes));

/// A fold that nobody needs any more. To give its memory back takes time, so that is done a little at a time ([`Remains::shrink`]).
#[derive(Debug)]
pub struct Remains(std::collections::btree_map::IntoIter<(Position, Bytes), OfKey>);

impl Remains {
    /// Gives back what so many keys take. Says whether there is more.
    pub fn shrink(&mut self, keys: usize) -> bool {
        self.0.by_ref().take(keys).for_each(drop);
        self.0.len() > 0
    }
}

impl From<Fold> for Remains {
    fn from(fold: Fold) -> Remains {
        Remains(fold.keys.into_iter())
    }
}

/// A change, and what it was made with.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step<B = Bytes> {
    pub(super) dot: Dot,
    pub(super) time: HybridTime,
    /// What its origin had applied.
    pub(super) vector: VersionVector,
    /// The number of the first of the additions that it is made of; otherwise its own.
    pub(super) begin: u64,
    pub(super) change: Change<B>,
}

impl<B> Step<B> {
    /// Its name: that of the last mutation in it.
    pub fn dot(&self) -> Dot {
        self.dot
    }

    /// When it was made.
    pub fn time(&self) -> HybridTime {
        self.time
    }

    /// What it changes.
    pub fn change(&self) -> &Change<B> {
        &self.change
    }

    /// Had it seen parts of anything?
    pub fn has_seen(&self) -> bool {
        match &self.change {
            Change::Put { seen, .. } | Change::Remove { seen, .. } => !seen.is_empty(),
            Change::Clear { seen, .. } => !seen.is_empty(),
            Change::Add { .. } => false,
        }
    }

    /// What is left of it where it is known: what it had seen of the parts of those origins. `None`: nothing.
    pub fn seen_alone(&self, is_wanted: impl Fn(u64) -> bool) -> Option<Step<B>>
    where
        B: Clone,
    {
        let of = |seen: &[Seen]| -> Vec<Seen> {
            seen.iter().filter(|seen| is_wanted(seen.origin)).copied().collect()
        };
        let change = match &self.change {
            Change::Put { key, facet, name, seen, .. } | Change::Remove { key, facet, name, seen } => {
                let seen = of(seen);
                let (key, facet, name) = (key.clone(), *facet, name.clone());
                (!seen.is_empty()).then_some(Change::Remove { key, facet, name, seen })?
            }
            Change::Clear { key, seen } => {
                let seen = seen.iter().map(|(facet, name, seen)| (*facet, name.clone(), of(seen)));
                let seen: Vec<_> = seen.filter(|(.., seen)| !seen.is_empty()).collect();
                (!seen.is_empty()).then_some(Change::Clear { key: key.clone(), seen })?
            }
            Change::Add { .. } => return None,
        };
        Some(self.with(change))
    }

    pub(super) fn context(&self) -> Context<'_> {
        Context { dot: self.dot, vector: &self.vector }
    }

    fn with<C>(&self, change: Change<C>) -> Step<C> {
        let Step { dot, time, ref vector, begin, .. } = *self;
        Step { dot, time, vector: vector.clone(), begin, change }
    }
}

impl<'a, B: Block<'a>> Step<B> {
    /// The same with bytes of its own.
    pub fn own(&self) -> Step {
        self.with(self.change.map(B::own))
    }

    /// Are they applied together? What takes a key away and the string that the same mutation puts there (`SET`), or changes of elements of one key.
    pub(super) fn goes_with(&self, next: &Self) -> bool {
        match (&self.change, &next.change) {
            (Change::Clear { .. }, Change::Put { facet: Facet::String, .. }) => self.dot == next.dot,
            (one, other) => {
                one.container().is_some()
                    && one.facet() == other.facet()
                    && one.key().as_ref() == other.key().as_ref()
            }
        }
    }
}

impl Step {
    /// The same, lent.
    pub fn lend(&self) -> Step<&[u8]> {
        self.with(self.change.lend())
    }

    /// What a mutation does, in order.
    pub fn all_of(merge: Merge) -> impl Iterator<Item = Step> {
        let Merge { dot, time, vector, changes } = merge;
        let step = move |change| Step { dot, time, vector: vector.clone(), begin: dot.counter, change };
        changes.into_iter().map(step)
    }

    /// Another addition of the same run.
    fn go_on(&mut self, next: &Step) {
        if let (Change::Add { addition: sum, .. }, Change::Add { addition, .. }) =
            (&mut self.change, &next.change)
        {
            // They may overlap: what was before the first is what counts.
            let before = sum.total.wrapping_sub(sum.amount);
            sum.total = addition.total;
            sum.amount = sum.total.wrapping_sub(before);
        }
        (self.dot, self.time) = (next.dot, self.time.max(next.time));
        self.vector.merge(&next.vector);
    }

    /// Is an earlier step, which this one had seen, of no use beside this one? Then what that one had seen of parts is taken over (where all is
    /// cleared, as it is: [`absorb_all`] puts it together).
    fn takes_over(&mut self, earlier: &Step) -> bool {
        match (&mut self.change, &earlier.change) {
            (
                Change::Put { facet, name, seen, .. } | Change::Remove { facet, name, seen, .. },
                Change::Put { facet: f, name: n, seen: former, .. }
                | Change::Remove { facet: f, name: n, seen: former, .. },
            ) if (&*facet, &*name) == (f, n) => absorb(seen, former),
            (
                Change::Put { facet, name, .. } | Change::Remove { facet, name, .. },
                Change::Add { facet: f, name: n, .. },
            ) if (&*facet, &*name) == (f, n) => {}
            (
                Change::Clear { seen, .. },
                Change::Put { facet, name, seen: former, .. }
                | Change::Remove { facet, name, seen: former, .. },
            ) if !former.is_empty() => seen.push((*facet, name.clone(), former.clone())),
            (Change::Clear { seen, .. }, Change::Clear { seen: former, .. }) => {
                seen.extend_from_slice(former)
            }
            (Change::Clear { .. }, _) => {}
            _ => return false,
        }
        true
    }

    /// What it had seen of parts, by place.
    pub(super) fn all_seen(&self) -> Vec<(Facet, &Bytes, &[Seen])> {
        match &self.change {
            Change::Put { facet, name, seen, .. } | Change::Remove { facet, name, seen, .. } => {
                vec![(*facet, name, seen)]
            }
            Change::Clear { seen, .. } => {
                seen.iter().map(|(facet, name, seen)| (*facet, name, &seen[..])).collect()
            }
            Change::Add { .. } => Vec::new(),
        }
    }

    /// The bytes that it takes, about. An addition that goes on takes no more than its first.
    pub fn weight(&self) -> usize {
        // A vector is left out: additions gather origins in theirs.
        const FIXED: usize = 160;
        FIXED + self.change.weight()
    }
}

/// Steps, in order, as bytes. In memory each would take five times as much, in several places, and there are hundreds of thousands.
#[derive(Clone, Debug, Default)]
struct Coded {
    bytes: Box<[u8]>,
    len: usize,
}

impl Coded {
    /// The steps, which share the memory of the bytes; nothing is left here.
    fn take(&mut self, size: &mut Size) -> Vec<Step> {
        size.steps -= self.len;
        size.bytes -= self.bytes.len();
        self.len = 0;
        Step::read_all(&Bytes::from(std::mem::take(&mut self.bytes))).expect(WRITTEN)
    }

    fn put(&mut self, steps: &[Step], size: &mut Size, out: &mut BytesMut) {
        let mut writer = StepWriter::default();
        out.clear();
        steps.iter().for_each(|step| writer.write(step, out));
        (self.bytes, self.len) = (Box::from(&out[..]), steps.len());
        size.steps += self.len;
        size.bytes += self.bytes.len();
        if out.capacity() > FEW_BYTES {
            *out = BytesMut::new();
        }
    }
}

const WRITTEN: &str = "it was written here";

/// What somebody lacks.
pub(super) enum Lacking<'a> {
    /// All of these, as a [`StepWriter`] wrote them.
    All(&'a [u8]),
    /// That is to be looked at.
    Perhaps(&'a Step<&'a [u8]>),
}

#[derive(Clone, Copy, Debug, Default)]
struct Size {
    steps: usize,
    bytes: usize,
}

/// The steps of a key.
#[derive(Clone, Debug, Default)]
struct OfKey {
    /// All of them, if they are few, otherwise those up to the last that is about all elements.
    first: Coded,
    /// Those behind it. What is of one element does not concern another.
    elements: Option<BTreeMap<(Facet, Bytes), Coded>>,
    /// None of them is of an earlier one ([`Periods`]).
    period: u32,
}

impl OfKey {
    /// The next ones.
    fn take(&mut self, steps: impl Iterator<Item = Step>, size: &mut Size, out: &mut BytesMut) {
        let mut steps = steps.peekable();
        while steps.peek().is_some() {
            self.take_of_elements(&mut steps, size, out);
            self.take_together(&mut steps, size, out);
        }
    }

    /// Those up to the next that is about all elements, if elements have places of their own.
    fn take_of_elements(
        &mut self,
        steps: &mut Peekable<impl Iterator<Item = Step>>,
        size: &mut Size,
        out: &mut BytesMut,
    ) {
        if let Some(elements) = &mut self.elements {
            while let Some(step) = steps.next_if(|step| step.change.element().is_some()) {
                let (facet, name) = step.change.element().expect("it is of one");
                let element = (facet, name.clone());
                let of_element = match elements.get_mut(&element) {
                    Some(of_element) => of_element,
                    None => elements.entry((facet, copy(name))).or_default(),
                };
                let mut all = of_element.take(size);
                add(&mut all, step);
                of_element.put(&all, size, out);
            }
        }
    }

    /// The next ones in one place with all that are here: one that is about all elements, or as many as are few. Each is compared with all that
    /// stand there, so the many elements of one write must not stand there together.
    fn take_together(
        &mut self,
        steps: &mut Peekable<impl Iterator<Item = Step>>,
        size: &mut Size,
        out: &mut BytesMut,
    ) {
        if steps.peek().is_none() {
            return;
        }
        let mut all = self.first.take(size);
        for (_, mut of_element) in self.elements.take().into_iter().flatten() {
            all.extend(of_element.take(size));
        }
        while let Some(step) = steps.next_if(|step| all.len() <= FEW || step.change.element().is_none()) {
            add(&mut all, step);
        }
        let weight = || all.iter().map(Step::weight).sum::<usize>();
        if all.len() > FEW || (all.len() > 1 && weight() > FEW_BYTES) {
            let is_of_all = |step: &Step| step.change.element().is_none();
            let behind = all.iter().rposition(is_of_all).map_or(0, |last| last + 1);
            let mut elements: BTreeMap<_, Vec<Step>> = BTreeMap::new();
            for step in all.split_off(behind) {
                let (facet, name) = step.change.element().expect("it stands behind the last of all");
                elements.entry((facet, copy(name))).or_default().push(step);
            }
            let coded = elements.into_iter().map(|(element, steps)| {
                let mut coded = Coded::default();
                coded.put(&steps, size, out);
                (element, coded)
            });
            self.elements = Some(coded.collect());
        }
        self.first.put(&all, size, out);
    }

    /// All of them, in order.
    fn parts(&self) -> impl Iterator<Item = &Coded> {
        let elements = self.elements.iter().flat_map(|elements| elements.values());
        std::iter::once(&self.first).chain(elements)
    }

    fn for_each(&self, take: &mut impl FnMut(&Step<&[u8]>)) {
        for part in self.parts() {
            StepReader::lending(&part.bytes).for_each(|step| take(&step.expect(WRITTEN)));
        }
    }
}

/// Bytes of their own: others would keep all that they are a part of.
fn copy(bytes: &Bytes) -> Bytes {
    Bytes::copy_from_slice(bytes)
}

/// The next step. Those are left out that are of no use beside it, and which it had seen.
fn add(steps: &mut Vec<Step>, mut step: Step) {
    if let Change::Add { addition, .. } = &step.change {
        let is_of_run = |earlier: &&mut Step| {
            matches!(&earlier.change, Change::Add { addition: run, .. } if run.first == addition.first)
                && earlier.dot.origin == step.dot.origin
                && earlier.change.element() == step.change.element()
        };
        match steps.iter_mut().rev().find(is_of_run) {
            Some(run) => run.go_on(&step),
            None => steps.push(step),
        }
        return;
    }
    let mut covered = step.vector.clone();
    // A mutation that puts something and then takes it away has seen what it has put.
    covered.raise(step.dot.origin, step.dot.counter);
    // Additions that it had not seen depend on what is before them: of each element the last one.
    let mut unseen = BTreeMap::new();
    for (place, other) in steps.iter().enumerate() {
        if let (Change::Add { facet, name, .. }, false) = (&other.change, covered.covers(other.dot)) {
            unseen.insert((*facet, name), place);
        }
    }
    #[cfg(test)]
    if fault::is(Fault::FoldedFromBeneath) {
        unseen.clear();
    }
    let last_unseen = unseen.values().max();
    let is_beneath = |place: usize, earlier: &Step| match &earlier.change {
        Change::Add { .. } => false,
        Change::Clear { .. } => last_unseen > Some(&place),
        Change::Put { facet, name, .. } | Change::Remove { facet, name, .. } => {
            unseen.get(&(*facet, name)) > Some(&place)
        }
    };
    let has_seen = |earlier: &Step| {
        #[cfg(test)]
        if fault::is(Fault::FoldedUnseen) {
            return true;
        }
        covered.covers(earlier.dot)
    };
    let mut is_left = |(place, earlier): (usize, &Step)| {
        !has_seen(earlier) || is_beneath(place, earlier) || !step.takes_over(earlier)
    };
    let left: SmallVec<[bool; 2 * FEW]> = steps.iter().enumerate().map(&mut is_left).collect();
    let mut left = left.into_iter();
    steps.retain(|_| left.next() == Some(true));
    if let Change::Clear { seen, .. } = &mut step.change {
        absorb_all(seen);
    }
    steps.push(step);
}

/// Gives what is of some keys, in order. Says which is the last of those.
fn read_together<'a>(
    keys: &mut impl Iterator<Item = (&'a (Position, Bytes), &'a OfKey)>,
    take: &mut impl FnMut(&'a OfKey),
) -> Option<&'a (Position, Bytes)> {
    let together: SmallVec<[_; READ_TOGETHER]> = keys.take(READ_TOGETHER).collect();
    let parts = || together.iter().flat_map(|(_, steps)| steps.parts());
    // Nobody has looked at them for a while. The sum keeps the compiler from leaving the loads out: so the processor waits for all of them at
    // once, and not for one after the other.
    let end = |end: Option<&u8>| end.copied().map_or(0, usize::from);
    let touch = |part: &Coded| end(part.bytes.first()) + end(part.bytes.last());
    black_box(parts().map(touch).sum::<usize>());
    together.iter().for_each(|(_, of_key)| take(of_key));
    together.last().map(|(place, _)| *place)
}

impl Fold {
    /// Of nothing.
    pub fn new() -> Fold {
        Fold::default()
    }

    /// Is there nothing in it?
    pub fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    /// How many steps there are.
    pub fn len(&self) -> usize {
        self.size.steps
    }

    /// The bytes that they take, about.
    pub fn bytes(&self) -> usize {
        self.size.bytes + KEY_BYTES * self.keys.len()
    }

    /// All steps, in order.
    pub fn for_each(&self, mut take: impl FnMut(&Step<&[u8]>)) {
        let mut keys = self.keys.iter();
        while read_together(&mut keys, &mut |of_key| of_key.for_each(&mut take)).is_some() {}
    }

    /// The same for somebody who has `known`. Of most nothing is known, and that is told without a look at them.
    pub(super) fn for_unknown(&self, known: &VersionVector, mut take: impl FnMut(Lacking<'_>)) {
        let since = self.periods.unknown_since(known);
        let mut each = |of_key: &OfKey| match of_key.period >= since {
            true => of_key.parts().for_each(|part| take(Lacking::All(&part.bytes))),
            false => of_key.for_each(&mut |step| take(Lacking::Perhaps(step))),
        };
        let mut keys = self.keys.iter();
        while read_together(&mut keys, &mut each).is_some() {}
    }

    /// The next steps behind that place, in order. Says how far it went; `None`: there are no more.
    pub fn for_next(
        &self,
        behind: Option<&FoldPlace>,
        mut take: impl FnMut(&Step<&[u8]>),
    ) -> Option<FoldPlace> {
        let from = behind.map_or(Bound::Unbounded, |place| Bound::Excluded(&place.0));
        let keys = &mut self.keys.range((from, Bound::Unbounded));
        read_together(keys, &mut |of_key| of_key.for_each(&mut take)).cloned().map(FoldPlace)
    }

    /// The next mutation in order.
    pub fn take(&mut self, merge: Merge) {
        let period = self.periods.of_next(merge.dot);
        self.take_all(Step::all_of(merge), period);
    }

    /// The next steps of another fold. They must not be known already, or known in part at the most.
    pub fn take_steps(&mut self, steps: impl IntoIterator<Item = Step>) {
        self.take_all(steps.into_iter(), ANY_PERIOD);
    }

    fn take_all(&mut self, steps: impl Iterator<Item = Step>, period: u32) {
        let mut steps = steps.peekable();
        while let Some(step) = steps.peek() {
            let key = step.change.key().clone();
            let place = (position_of(&key), key);
            let of_key = match self.keys.get_mut(&place) {
                Some(of_key) => of_key,
                None => {
                    let of_key = OfKey { period, ..OfKey::default() };
                    self.keys.entry((place.0, copy(&place.1))).or_insert(of_key)
                }
            };
            of_key.period = of_key.period.min(period);
            let of_same = std::iter::from_fn(|| steps.next_if(|step| *step.change.key() == place.1));
            of_key.take(of_same, &mut self.size, &mut self.out);
        }
    }
}

/// Of each origin the most that either had seen.
fn absorb(seen: &mut Vec<Seen>, former: &[Seen]) {
    #[cfg(test)]
    if fault::is(Fault::FoldedWithoutSeen) {
        return;
    }
    for former in former {
        match seen.iter_mut().find(|seen| seen.origin == former.origin) {
            Some(seen) if seen.last < former.last => *seen = *former,
            Some(_) => {}
            None => seen.push(*former),
        }
    }
}

/// The same at each place that is there several times, which is there once then.
fn absorb_all(all: &mut Vec<(Facet, Bytes, Vec<Seen>)>) {
    all.sort_by(|(facet, name, _), (other, at, _)| (facet, name).cmp(&(other, at)));
    all.dedup_by(|(facet, name, former), (other, at, seen)| {
        let is_same = (facet, name) == (other, at);
        if is_same {
            absorb(seen, former);
        }
        is_same
    });
}
