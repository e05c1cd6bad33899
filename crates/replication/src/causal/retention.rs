//! What is kept for members that have not got it: the last mutations one by one, those before as a fold, and nothing from before `base`.
//!
//! So what is kept for a member that is away grows with what was changed and not with how often, and no removed element costs anything once
//! all have seen the removal. `base` is what all members hold, never more: else some of them could each lack what another one
//! does not keep, and none could be brought up. (With it, of all that a member lacks take what depends on nothing else that it lacks. Its origin
//! keeps that and all from after it, so what it does not keep is a cause of that, which the member has.)
//!
//! A member that is *away*, as the catalogue says, does not count there. When it comes back it takes a state, and the others take what it has as
//! steps. Among these may be additions to parts of which the others know the first, and which they have taken away since: what was seen
//! then is what tells how much of them is new ([`data::merged::resolve`]). So that much of what is forgotten is kept on (`former`), of the
//! parts of origins that do not count alone: no more than there were of those when it went away.

use std::collections::VecDeque;
use std::vec::IntoIter;

use bytes::Bytes;
use consort_core::Time;
use consort_data::crdt::{Dot, Fold, FoldPlace, Merge, Piece, Pieces, Remains, Step, VersionVector};

use super::state::Which;

/// So many steps are read together.
const READ_AT_ONCE: usize = 64;

/// A mutation in the log.
#[derive(Debug)]
pub(super) struct Logged {
    pub index: u64,
    pub dot: Dot,
    pub bytes: Bytes,
    /// When it was applied here.
    pub at: Time,
}

/// What stands behind the fold and is to be folded some time: much of it comes at once when a partition heals, and is mostly forgotten soon.
#[derive(Debug)]
enum Unfolded {
    Mutation(Logged),
    Piece(Piece),
    Steps(IntoIter<Step>),
}

impl Unfolded {
    /// As steps, in order.
    fn for_each(&self, take: &mut dyn FnMut(&Step<&[u8]>)) {
        match self {
            Unfolded::Mutation(entry) => steps_of(entry).for_each(|step| take(&step.lend())),
            Unfolded::Piece(piece) => piece.lent_steps().for_each(|step| take(&step)),
            Unfolded::Steps(steps) => steps.as_slice().iter().for_each(|step| take(&step.lend())),
        }
    }
}

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Kept {
    /// Whoever has all of this can take what is kept.
    pub base: VersionVector,
    pub fold: Fold,
    /// In order, behind the fold.
    unfolded: VecDeque<Unfolded>,
    unfolded_len: usize,
    unfolded_bytes: usize,
    /// All that is in the fold, behind it to be folded, and in `base`.
    pub folded: VersionVector,
    /// All of that but the mutations behind the fold: those are sent as they are, the rest others have to ask for.
    pub asked_for: VersionVector,
    /// The last entry of those.
    pub fold_index: u64,
    recent: VecDeque<Logged>,
    recent_bytes: usize,
    /// What was seen of parts by steps that are forgotten.
    former: Fold,
    /// What is forgotten, and takes memory still.
    forgotten: Vec<Forgotten>,
}

/// How far it was read by who reads it little by little. Nothing may be folded or forgotten until that is done.
#[derive(Clone, Debug)]
pub(super) struct Place {
    at: At,
    /// So much stood behind the fold when it began.
    behind: usize,
}

#[derive(Clone, Debug)]
enum At {
    Former(Option<FoldPlace>),
    Fold(Option<FoldPlace>),
    /// So much of what is behind the fold was read, and so many steps of the next.
    Behind(usize, usize),
}

impl Place {
    /// What comes next; `None`: nothing.
    pub fn next(&self) -> Option<Which> {
        match self.at {
            At::Former(_) => Some(Which::Former),
            At::Fold(_) => Some(Which::Kept),
            At::Behind(read, _) => (read < self.behind).then_some(Which::Kept),
        }
    }
}

/// A fold and what stood behind it.
#[derive(Debug)]
struct Forgotten {
    fold: Remains,
    unfolded: VecDeque<Unfolded>,
}

impl Forgotten {
    /// Gives back what so many keys and steps take. Says whether there is more.
    fn shrink(&mut self, most: usize) -> bool {
        for _ in 0..most {
            let is_done = match self.unfolded.front_mut() {
                Some(Unfolded::Steps(steps)) => steps.next().is_none(),
                Some(Unfolded::Mutation(_) | Unfolded::Piece(_)) => true,
                None => break,
            };
            if is_done {
                self.unfolded.pop_front();
            }
        }
        self.fold.shrink(most) || !self.unfolded.is_empty()
    }
}

impl Kept {
    /// What is kept as steps, from `base` on; all of it is in `folded`.
    pub fn of(
        base: VersionVector,
        steps: Vec<Step>,
        folded: VersionVector,
        index: u64,
        former: Vec<Step>,
    ) -> Kept {
        let mut kept = Kept { base, folded, fold_index: index, ..Kept::default() };
        kept.folded.merge(&kept.base);
        kept.asked_for.clone_from(&kept.folded);
        if !steps.is_empty() {
            kept.unfolded_len = steps.len();
            kept.unfolded_bytes += steps.iter().map(Step::weight).sum::<usize>();
            kept.unfolded.push_back(Unfolded::Steps(steps.into_iter()));
        }
        former.iter().for_each(|step| kept.take_former(&step.lend(), &|_| true));
        kept
    }

    /// All mutations that are kept as they are, in order.
    pub fn mutations(&self) -> impl DoubleEndedIterator<Item = &Logged> {
        let unfolded = self.unfolded.iter().filter_map(|item| match item {
            Unfolded::Mutation(entry) => Some(entry),
            Unfolded::Piece(_) | Unfolded::Steps(_) => None,
        });
        unfolded.chain(&self.recent)
    }

    /// The last mutations, in order.
    pub fn recent(&self) -> impl DoubleEndedIterator<Item = &Logged> {
        self.recent.iter()
    }

    /// How many entries and steps there are.
    pub fn len(&self) -> usize {
        self.recent.len() + self.unfolded_len + self.fold.len() + self.former.len()
    }

    /// The bytes of what is kept, about.
    pub fn bytes(&self) -> usize {
        self.recent_bytes + self.unfolded_bytes + self.fold.bytes() + self.former.bytes()
    }

    /// Where to begin to read all that is kept now.
    pub fn start(&self) -> Place {
        Place { at: At::Former(None), behind: self.unfolded.len() + self.recent.len() }
    }

    /// Reads some of it, and what is kept of what is forgotten, as steps, in order.
    pub fn read_some(&self, place: &mut Place, take: &mut dyn FnMut(&Step<&[u8]>)) {
        place.at = match &place.at {
            At::Former(behind) => match self.former.for_next(behind.as_ref(), take) {
                Some(last) => At::Former(Some(last)),
                None => At::Fold(None),
            },
            At::Fold(behind) => match self.fold.for_next(behind.as_ref(), take) {
                Some(last) => At::Fold(Some(last)),
                None => At::Behind(0, 0),
            },
            &At::Behind(read, steps_read) => match self.unfolded.get(read) {
                Some(Unfolded::Steps(steps)) if steps.len() > steps_read + READ_AT_ONCE => {
                    let some = &steps.as_slice()[steps_read..][..READ_AT_ONCE];
                    some.iter().for_each(|step| take(&step.lend()));
                    At::Behind(read, steps_read + READ_AT_ONCE)
                }
                Some(Unfolded::Steps(steps)) => {
                    steps.as_slice()[steps_read..].iter().for_each(|step| take(&step.lend()));
                    At::Behind(read + 1, 0)
                }
                Some(item) => {
                    item.for_each(take);
                    At::Behind(read + 1, 0)
                }
                None => {
                    let entry = self.recent.get(read - self.unfolded.len());
                    entry.into_iter().flat_map(steps_of).for_each(|step| take(&step.lend()));
                    At::Behind(read + 1, 0)
                }
            },
        };
    }

    /// Is something kept of what is forgotten?
    pub fn has_former(&self) -> bool {
        !self.former.is_empty()
    }

    /// Nobody will bring additions to what was taken away.
    pub fn drop_former(&mut self) {
        self.former = Fold::new();
    }

    /// The bytes of the last mutations.
    pub fn recent_bytes(&self) -> usize {
        self.recent_bytes
    }

    pub fn push(&mut self, logged: Logged) {
        self.recent_bytes += logged.bytes.len();
        self.recent.push_back(logged);
    }

    /// What everybody holds need not be kept. The fold goes as a whole and before what came after it: `base` is all up to an entry of the log, so
    /// that who took something away is not forgotten before what was added to it. `awaited`: the origins of which more may come from who is away.
    pub fn forget(&mut self, stable: &VersionVector, persisted: u64, awaited: Option<&dyn Fn(u64) -> bool>) {
        if !self.fold.is_empty() || !self.unfolded.is_empty() {
            if !stable.includes(&self.folded) {
                return;
            }
            let fold = std::mem::take(&mut self.fold);
            let unfolded = std::mem::take(&mut self.unfolded);
            (self.unfolded_len, self.unfolded_bytes) = (0, 0);
            if let Some(is_awaited) = awaited {
                fold.for_each(|step| self.take_former(step, is_awaited));
                for item in &unfolded {
                    item.for_each(&mut |step| self.take_former(step, is_awaited));
                }
            }
            // Much was kept if somebody was cut off for long: to drop it at once would hold up everybody else.
            self.forgotten.push(Forgotten { fold: fold.into(), unfolded });
            self.base.merge(&self.folded);
            self.asked_for.merge(&self.folded);
        }
        let is_done = |entry: &mut Logged| entry.index <= persisted && stable.covers(entry.dot);
        while let Some(entry) = self.recent.pop_front_if(|entry| is_done(entry)) {
            self.recent_bytes -= entry.bytes.len();
            for all in [&mut self.base, &mut self.folded, &mut self.asked_for] {
                all.raise(entry.dot.origin, entry.dot.counter);
            }
            if let Some(is_awaited) = awaited {
                steps_of(&entry).for_each(|step| self.take_former(&step.lend(), is_awaited));
            }
        }
    }

    fn take_former(&mut self, step: &Step<&[u8]>, is_awaited: &dyn Fn(u64) -> bool) {
        if let Some(step) = step.seen_alone(is_awaited) {
            self.former.take_steps([step.own()]);
        }
    }

    /// Folds the oldest of the last mutations. Nothing may be unfolded before them.
    pub fn fold_oldest(&mut self) {
        let Some(entry) = self.recent.pop_front() else { return };
        self.recent_bytes -= entry.bytes.len();
        self.fold.take(decode(&entry));
        self.folded.raise(entry.dot.origin, entry.dot.counter);
        self.asked_for.raise(entry.dot.origin, entry.dot.counter);
        self.fold_index = entry.index;
    }

    /// Is something to be folded before the last mutations?
    pub fn has_unfolded(&self) -> bool {
        !self.unfolded.is_empty()
    }

    /// Folds some of what is behind the fold.
    pub fn fold_some(&mut self, mut most: usize) {
        while let Some(item) = self.unfolded.front_mut().filter(|_| most > 0) {
            most -= 1;
            let done = match item {
                Unfolded::Mutation(entry) => {
                    self.unfolded_len -= 1;
                    self.unfolded_bytes -= entry.bytes.len();
                    self.asked_for.raise(entry.dot.origin, entry.dot.counter);
                    self.fold.take(decode(entry));
                    true
                }
                Unfolded::Piece(piece) => {
                    self.unfolded_bytes -= piece.bytes().len();
                    let steps: Vec<Step> = piece.steps().collect();
                    self.unfolded_bytes += steps.iter().map(Step::weight).sum::<usize>();
                    *item = Unfolded::Steps(steps.into_iter());
                    false
                }
                Unfolded::Steps(steps) => match steps.next() {
                    Some(step) => {
                        self.unfolded_len -= 1;
                        self.unfolded_bytes -= step.weight();
                        self.fold.take_steps([step]);
                        steps.as_slice().is_empty()
                    }
                    None => true,
                },
            };
            if done {
                self.unfolded.pop_front();
            }
        }
    }

    /// Gives back some of the memory of what is forgotten: of each fold, so that they do not become more where they come fast.
    pub fn shrink(&mut self, most: usize) {
        self.forgotten.retain_mut(|forgotten| forgotten.shrink(most));
    }

    /// Is there memory left to be given back?
    pub fn is_shrinking(&self) -> bool {
        !self.forgotten.is_empty()
    }

    /// The oldest of the last mutations.
    pub fn oldest(&self) -> Option<&Logged> {
        self.recent.front()
    }

    /// Everything is to be folded, and then these steps, with which all in `vector` is known, up to that entry.
    pub fn take_pieces(&mut self, pieces: Vec<Piece>, vector: &VersionVector, index: u64) {
        self.unfolded_len += self.recent.len() + pieces.iter().map(Piece::len).sum::<usize>();
        for entry in self.recent.drain(..) {
            self.folded.raise(entry.dot.origin, entry.dot.counter);
            self.unfolded_bytes += entry.bytes.len();
            self.unfolded.push_back(Unfolded::Mutation(entry));
        }
        self.recent_bytes = 0;
        self.unfolded_bytes += pieces.iter().map(|piece| piece.bytes().len()).sum::<usize>();
        self.unfolded.extend(pieces.into_iter().map(Unfolded::Piece));
        self.folded.merge(vector);
        self.asked_for.merge(vector);
        self.fold_index = index;
    }

    /// All that is kept for others, and what tells more about what they have already, as steps, in order.
    pub fn all_steps(&self, up_to: u64) -> Vec<Step> {
        let mut steps = Vec::new();
        self.for_all(up_to, &mut |step| steps.push(step.own()));
        steps
    }

    /// The same, one after the other, lent.
    pub fn for_all(&self, up_to: u64, take: &mut dyn FnMut(&Step<&[u8]>)) {
        self.former.for_each(&mut *take);
        self.fold.for_each(&mut *take);
        self.for_behind_fold(up_to, take);
    }

    /// The same, to a list for others.
    pub fn write_to(&self, pieces: &mut Pieces<'_>, up_to: u64) {
        pieces.push_fold(&self.former);
        pieces.push_fold(&self.fold);
        self.for_behind_fold(up_to, &mut |step| pieces.push(step));
    }

    fn for_behind_fold(&self, up_to: u64, take: &mut dyn FnMut(&Step<&[u8]>)) {
        self.unfolded.iter().for_each(|item| item.for_each(take));
        self.for_recent(0, up_to, take);
    }

    /// Those of the last mutations from behind an entry up to another one, as steps, in order.
    pub fn for_recent(&self, after: u64, up_to: u64, take: &mut dyn FnMut(&Step<&[u8]>)) {
        let entries = self.recent.iter().skip_while(|entry| entry.index <= after);
        for entry in entries.take_while(|entry| entry.index <= up_to) {
            steps_of(entry).for_each(|step| take(&step.lend()));
        }
    }
}

/// The steps of a mutation.
fn steps_of(entry: &Logged) -> impl Iterator<Item = Step> {
    Step::all_of(decode(entry))
}

fn decode(entry: &Logged) -> Merge {
    Merge::decode(&entry.bytes).expect("it was encoded or decoded here")
}

#[cfg(test)]
mod tests {
    use consort_data::crdt::{HybridTime, MergedTable};

    use super::*;

    fn logged(counter: u64) -> Logged {
        let words = ["SET".to_owned(), format!("key{counter}"), "value".to_owned()].map(Bytes::from);
        let dot = Dot { origin: 1, counter };
        let command = consort_data::Command::lookup(&words[0]).expect("a command");
        let stamp = consort_data::Stamp::default();
        let changes = consort_data::prepare_merged(command, &words, &MergedTable::new(), dot, &stamp).changes;
        let merge = Merge { dot, time: HybridTime::default(), vector: VersionVector::new(), changes };
        Logged { index: counter, dot, bytes: merge.encode(), at: Time::default() }
    }

    #[test]
    fn the_memory_of_what_is_forgotten_is_given_back_a_little_at_a_time() {
        let mut kept = Kept::default();
        let all: Vec<Logged> = (1..=30).map(logged).collect();
        let memory: Vec<Bytes> = all.iter().map(|entry| entry.bytes.clone()).collect();
        all.into_iter().for_each(|entry| kept.push(entry));
        (0..10).for_each(|_| kept.fold_oldest());
        kept.take_pieces(Vec::new(), &VersionVector::new(), 30);
        let mut stable = VersionVector::new();
        stable.raise(1, 30);
        kept.forget(&stable, 30, None);
        assert_eq!((kept.len(), kept.bytes()), (0, 0));
        let is_free = |memory: &&Bytes| memory.is_unique();
        assert_eq!(memory.iter().filter(is_free).count(), 10, "a fold has memory of its own");
        kept.shrink(7);
        assert_eq!(memory.iter().filter(is_free).count(), 17);
        assert_eq!(kept.forgotten.len(), 1);
        (0..2).for_each(|_| kept.shrink(7));
        assert_eq!(memory.iter().filter(is_free).count(), 30);
        assert!(kept.forgotten.is_empty());
    }
}
