//! Snapshots of this replica's own state, taken while it serves, and the start from one.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use consort_core::Now;
use consort_data::crdt::{Merge, Piece, Pieces, VersionVector};

use super::repair::StepsEnd;
use super::retention::{Kept, Logged, Place};
use super::state::{Cursor, Meta, START, Slices, State, Which, slice_chunk, steps_chunk};
use super::{Causal, Known, Recovered};
use crate::causal::hlc::HybridClock;

/// A snapshot that is being taken.
#[derive(Debug)]
pub struct Taking {
    meta: Meta,
    /// How far what is kept for others was read, and what of it comes next, the last first. It stays as it was at the beginning until all is read.
    kept: Option<(Place, Reading)>,
    steps: Vec<Bytes>,
    next: Option<Cursor>,
    /// The last entry when the last slice was read.
    last_index: u64,
}

/// While one of these is there nothing is folded or forgotten.
#[derive(Debug, Default)]
pub(super) struct Reading(Arc<()>);

impl Reading {
    fn begin(&self) -> Reading {
        Reading(self.0.clone())
    }

    /// Is there another one, begun from this one?
    pub fn goes_on(&self) -> bool {
        Arc::strong_count(&self.0) > 1
    }
}

impl Taking {
    /// The last entry of the log that is in it.
    pub fn index(&self) -> u64 {
        self.meta.index
    }
}

impl Causal {
    /// Begins a snapshot. `None`: not now. There are steps in the log whose end is not, and it would have the log up to them.
    pub fn begin_snapshot(&self) -> Option<Taking> {
        if self.is_logging_steps() {
            return None;
        }
        Some(Taking {
            meta: Meta {
                base: self.kept.base.clone(),
                from: self.vector.clone(),
                given: self.vector.clone(),
                to: self.vector.clone(),
                index: self.last_index,
                latest: self.latest(),
                slices: Slices::default(),
            },
            kept: Some((self.kept.start(), self.reading.begin())),
            steps: Vec::new(),
            next: Some(START),
            last_index: self.last_index,
        })
    }

    /// The next chunk; `None` when there are no more.
    pub fn snapshot_chunk(&self, taking: &mut Taking) -> Option<Bytes> {
        while let Some((place, _)) = taking.kept.as_mut().filter(|_| taking.steps.is_empty()) {
            match place.next() {
                Some(which) => taking.steps = self.read_kept(place, which),
                None => taking.kept = None,
            }
        }
        if let Some(steps) = taking.steps.pop() {
            return Some(steps);
        }
        let cursor = taking.next?;
        let mut slice = BytesMut::new();
        taking.next = self.table.slice(cursor, self.options.slice_bytes, &mut slice);
        taking.meta.slices.0.push((cursor, self.vector.clone()));
        taking.last_index = self.last_index;
        Some(slice_chunk(cursor.0, &slice))
    }

    /// What comes next of what is kept for others, the last chunk first: about one, since there may be much, and others wait meanwhile.
    fn read_kept(&self, place: &mut Place, which: Which) -> Vec<Bytes> {
        let nothing = VersionVector::new();
        let mut pieces = Pieces::new(&nothing, self.options.slice_bytes);
        while place.next() == Some(which) && pieces.has_none() {
            self.kept.read_some(place, &mut |step| pieces.push(step));
        }
        let pieces = pieces.finish().into_iter().rev().filter(|piece| piece.len() > 1);
        pieces.map(|piece| steps_chunk(&piece[1..], which)).collect()
    }

    /// What stands beside the chunks, once it may be written: when the log holds all that is in any of them durably.
    pub fn snapshot_end(&self, taking: &Taking) -> Option<Bytes> {
        let is_whole = taking.next.is_none() && taking.kept.is_none() && taking.steps.is_empty();
        (is_whole && self.persisted >= taking.last_index).then(|| taking.meta.encode())
    }

    /// Starts from what storage found.
    pub(super) fn recover(&mut self, recovered: Recovered, now: Now) -> Result<(), &'static str> {
        let mut slices = Slices::default();
        if let Some((state, meta)) = recovered.state {
            let meta = Meta::decode(meta).map_err(|malformed| malformed.0)?;
            slices = self.recover_state(state, meta)?;
        }
        let in_state = self.last_index;
        let mut pieces = Vec::new();
        for (index, bytes) in recovered.log {
            if index <= in_state {
                continue;
            }
            self.last_index = index - 1;
            match bytes.first() {
                Some(&Piece::FIRST) => {
                    pieces.push(Piece::read(bytes).map_err(|malformed| malformed.0)?);
                    self.last_index = index;
                }
                Some(&StepsEnd::FIRST) => {
                    let end = StepsEnd::decode(bytes).map_err(|malformed| malformed.0)?;
                    // Before them may stand some that lack their end: this replica died while it wrote them.
                    let begin = pieces.len().checked_sub(end.pieces).ok_or("pieces of steps are missing")?;
                    self.recover_steps(pieces.split_off(begin), &end.vector, &mut slices);
                    pieces.clear();
                }
                _ => self.recover_mutation(bytes, &slices, now)?,
            }
        }
        match self.vector.includes(&slices.all()) {
            true => Ok(()),
            false => Err("a state lacks the entries of the log that belong to it"),
        }
    }

    fn recover_state(&mut self, state: State, meta: Meta) -> Result<Slices, &'static str> {
        let Meta { base, from, given, to, index, latest, slices } = meta;
        let State { mut table, steps, own, former } = state;
        let known = |facet, key: &[u8]| slices.of(facet, key).unwrap_or(&from);
        // They were resolved when they came. Those of a snapshot of our own are in it already.
        table.apply_steps(&steps, known);
        table.apply_steps(&own, |_, _| &given);
        // Of a state from elsewhere all but what was made here is in its base.
        let steps = steps.into_iter().filter(|step| !base.covers(step.dot()));
        let kept = steps.chain(own).collect();
        self.table = table;
        self.vector = to;
        self.clock = HybridClock::after(latest);
        self.last_index = index;
        self.kept = Kept::of(base, kept, self.vector.clone(), index, former);
        let mut slices = slices;
        // The steps are in all of them now; those of a snapshot of our own were before.
        slices.merge(&self.vector.clone());
        Ok(slices)
    }

    fn recover_mutation(&mut self, bytes: Bytes, slices: &Slices, now: Now) -> Result<(), &'static str> {
        let merge = Merge::decode(&bytes).map_err(|malformed| malformed.0)?;
        if !self.vector.includes(&merge.vector) {
            return Err("a mutation stands before what it depends on");
        }
        let dot = merge.dot;
        self.table
            .apply_where(&merge, |facet, key| !slices.of(facet, key).is_some_and(|known| known.covers(dot)));
        self.vector.raise(dot.origin, dot.counter);
        self.clock.observe(merge.time);
        let index = self.note(Known::Mutation(dot), Bytes::new());
        self.kept.push(Logged { index, dot, bytes, at: now.time });
        Ok(())
    }

    fn recover_steps(&mut self, pieces: Vec<Piece>, vector: &VersionVector, slices: &mut Slices) {
        slices.merge(&self.vector);
        let all = self.vector.clone();
        self.table.apply_pieces(&pieces, |facet, key| slices.of(facet, key).unwrap_or(&all));
        self.vector.merge(vector);
        pieces.iter().for_each(|piece| self.clock.observe(piece.latest()));
        let index = self.note(Known::Steps(vector.clone()), Bytes::new());
        self.kept.take_pieces(pieces, vector, index);
    }
}
