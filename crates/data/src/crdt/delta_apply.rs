//! What a replica has missed, as steps ([`Fold`](super::Fold)): what of them is new to it, and how it applies them.
//!
//! There may be hundreds of thousands, and a step takes five times the memory that its bytes take. Memory that a process has not had before is
//! dear: the system has to clear it, and a virtual machine to get it from its host. So steps stay bytes, in [`Piece`]s, as they were sent, until they are
//! applied or folded, and a piece goes to the log as it is.

use std::cell::LazyCell;
use std::collections::BTreeMap;

use bytes::{BufMut, Bytes, BytesMut};
use smallvec::SmallVec;

use super::change::Block;
use super::delta::{Fold, Lacking, Step};
use super::delta_codec::{StepReader, StepWriter};
use super::element::Seen;
use super::{Change, Dot, Facet, HybridTime, MergedTable, VersionVector};
use crate::table::Malformed;

/// So many changes of elements of one key are stored together.
const STORED_TOGETHER: usize = 64;
/// So many steps are read before they are applied: few enough that they are in the cache still.
const APPLIED_TOGETHER: usize = 2 * STORED_TOGETHER;

/// What a piece takes beside the bytes at which it ends, mostly: to ask for memory once.
const LAST_STEP_BYTES: usize = 256;

/// A part was added to in steps of which some are known, and is not there, and nobody is known who took it away.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ambiguous;

/// Steps, as bytes that were looked at.
#[derive(Clone, Debug)]
pub struct Piece {
    /// Its first one is [`Piece::FIRST`], then steps, as a [`StepWriter`] writes them.
    bytes: Bytes,
    len: usize,
    latest: HybridTime,
    /// Of each origin the first mutation that any of its steps begins with.
    begins: SmallVec<[Dot; 4]>,
}

impl Piece {
    /// The first byte. A mutation begins with another one.
    pub const FIRST: u8 = 0x83;

    /// A piece as it came from elsewhere.
    ///
    /// # Errors
    /// It is none.
    pub fn read(bytes: Bytes) -> Result<Piece, Malformed> {
        if bytes.first() != Some(&Piece::FIRST) {
            return Err(Malformed("not a piece of steps"));
        }
        let (mut len, mut latest, mut begins) = (0, HybridTime::default(), SmallVec::<[Dot; 4]>::new());
        for step in StepReader::lending(&bytes[1..]) {
            let Step { dot: Dot { origin, .. }, begin, time, .. } = step?;
            latest = latest.max(time);
            match begins.iter_mut().find(|first| first.origin == origin) {
                Some(first) => first.counter = first.counter.min(begin),
                None => begins.push(Dot { origin, counter: begin }),
            }
            len += 1;
        }
        Ok(Piece { bytes, len, latest, begins })
    }

    /// These steps.
    fn of(steps: &[Step]) -> Piece {
        let (mut out, mut writer) = (BytesMut::new(), StepWriter::default());
        out.put_u8(Piece::FIRST);
        steps.iter().for_each(|step| writer.write(step, &mut out));
        Piece::read(out.freeze()).expect("it was written just now")
    }

    /// The bytes of it.
    pub fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// How many steps there are.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Is there none?
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Nothing in it is of later than this.
    pub fn latest(&self) -> HybridTime {
        self.latest
    }

    /// The steps, in order.
    pub fn steps(&self) -> impl Iterator<Item = Step> {
        StepReader::new(&self.bytes[1..], &self.bytes)
            .map(|step| step.expect("a piece was read when it was made"))
    }

    /// The same, lent.
    pub fn lent_steps(&self) -> impl Iterator<Item = Step<&[u8]>> {
        StepReader::lending(&self.bytes[1..]).map(|step| step.expect("a piece was read when it was made"))
    }

    /// Those of which the beginning is known, each with its place. Mostly there is none, and nothing is read.
    fn begun(&self, known: &VersionVector) -> impl Iterator<Item = (usize, Step)> {
        let is_any = self.begins.iter().any(|first| known.covers(*first));
        let steps = is_any.then(|| self.lent_steps().enumerate()).into_iter().flatten();
        let begun = steps.filter(|(_, step)| known.get(step.dot.origin) >= step.begin);
        begun.map(|(place, step)| (place, step.own()))
    }
}

/// The steps that `known` does not cover, and those that tell what others took away ([`resolve`]), as the bytes of [`Piece`]s; at least one.
#[derive(Debug)]
pub struct Pieces<'a> {
    known: &'a VersionVector,
    piece_bytes: usize,
    pieces: Vec<Bytes>,
    piece: BytesMut,
    writer: StepWriter,
}

impl<'a> Pieces<'a> {
    /// Of about so many bytes each.
    pub fn new(known: &'a VersionVector, piece_bytes: usize) -> Pieces<'a> {
        let piece = BytesMut::from(&[Piece::FIRST][..]);
        Pieces { known, piece_bytes, pieces: Vec::new(), piece, writer: StepWriter::default() }
    }

    /// The next one.
    pub fn push<B: AsRef<[u8]>>(&mut self, step: &Step<B>) {
        if !self.known.covers(step.dot) || step.has_seen() {
            self.writer.write(step, &mut self.piece);
            self.cut_if_full();
        }
    }

    /// The next ones: all of a fold. Most are copied as they are.
    pub fn push_fold(&mut self, fold: &Fold) {
        fold.for_unknown(self.known, |steps| match steps {
            Lacking::Perhaps(step) => self.push(step),
            Lacking::All(steps) => {
                self.piece.put_slice(steps);
                self.writer = StepWriter::default();
                self.cut_if_full();
            }
        });
    }

    fn cut_if_full(&mut self) {
        if self.piece.len() >= self.piece_bytes {
            self.pieces.push(self.piece.split().freeze());
            // There are mostly more: they need not be copied whenever they have outgrown their memory.
            self.piece.reserve(self.piece_bytes + LAST_STEP_BYTES);
            self.piece.put_u8(Piece::FIRST);
            self.writer = StepWriter::default();
        }
    }

    /// Is none of them full?
    pub fn has_none(&self) -> bool {
        self.pieces.is_empty()
    }

    /// All of them.
    pub fn finish(mut self) -> Vec<Bytes> {
        if self.piece.len() > 1 || self.pieces.is_empty() {
            self.pieces.push(self.piece.freeze());
        }
        self.pieces
    }
}

/// Key, facet and name.
type Place = (Bytes, Facet, Bytes);

/// What steps had seen of parts.
fn seen_by_place<'a>(steps: impl Iterator<Item = &'a Step>) -> BTreeMap<Place, Vec<Seen>> {
    let mut all: BTreeMap<Place, Vec<Seen>> = BTreeMap::new();
    for step in steps {
        for (facet, name, seen) in step.all_seen().into_iter().filter(|(.., seen)| !seen.is_empty()) {
            all.entry((step.change.key().clone(), facet, name.clone())).or_default().extend(seen);
        }
    }
    all
}

/// What of steps is not known, for a replica with this state. `known`: what of a facet of a key is applied; the caller sees to it that all
/// from before the fold is. `others`: steps that the replica keeps itself. Who took away what it has no part of is among them, or among
/// the steps: all hold whatever is in neither, and then the additions before it are not in the fold.
///
/// # Errors
/// See [`Ambiguous`]; but for what is said above, it cannot be.
pub fn resolve<'a>(
    steps: Vec<Step>,
    table: &MergedTable,
    known: impl Fn(Facet, &[u8]) -> &'a VersionVector,
    others: &dyn Fn() -> Vec<Step>,
) -> Result<Vec<Step>, Ambiguous> {
    let all_seen = LazyCell::new(|| seen_by_place(steps.iter().chain(&others())));
    let unknown = steps.iter().map(|step| unknown_of(step, table, &known, || &all_seen));
    let mut unknown = unknown.collect::<Result<Vec<Unknown>, Ambiguous>>()?.into_iter();
    drop(all_seen);
    let left = |step| unknown.next().and_then(|unknown| unknown.left_of(step));
    Ok(steps.into_iter().filter_map(left).collect())
}

/// The same of steps in pieces, for a replica that has applied the same of all keys. Pieces of which all is unknown stay as they are.
///
/// # Errors
/// As those of [`resolve`].
pub fn resolve_pieces(
    mut pieces: Vec<Piece>,
    table: &MergedTable,
    known: &VersionVector,
    others: &dyn Fn() -> Vec<Step>,
) -> Result<Vec<Piece>, Ambiguous> {
    let all_seen = LazyCell::new(|| {
        let steps: Vec<Step> = pieces.iter().flat_map(Piece::steps).chain(others()).collect();
        seen_by_place(steps.iter())
    });
    let mut changed = Vec::new();
    for (number, piece) in pieces.iter().enumerate() {
        let mut known_in_part = BTreeMap::new();
        for (place, step) in piece.begun(known) {
            match unknown_of(&step, table, |_, _| known, || &all_seen)? {
                Unknown::All => {}
                unknown => drop(known_in_part.insert(place, unknown)),
            }
        }
        if !known_in_part.is_empty() {
            let left = |(place, step)| match known_in_part.remove(&place) {
                Some(unknown) => unknown.left_of(step),
                None => Some(step),
            };
            let steps: Vec<Step> = piece.steps().enumerate().filter_map(left).collect();
            changed.push((number, Piece::of(&steps)));
        }
    }
    drop(all_seen);
    changed.into_iter().for_each(|(number, piece)| pieces[number] = piece);
    pieces.retain(|piece| !piece.is_empty());
    Ok(pieces)
}

/// How much of a step is not known. `all_seen` is seldom needed.
fn unknown_of<'a, 'b>(
    step: &Step,
    table: &MergedTable,
    known: impl Fn(Facet, &[u8]) -> &'a VersionVector,
    all_seen: impl Fn() -> &'b BTreeMap<Place, Vec<Seen>>,
) -> Result<Unknown, Ambiguous> {
    let Change::Add { key, facet, name, addition } = &step.change else {
        // What it does not know of any facet.
        let facets: &[Facet] = match &step.change {
            Change::Put { facet, .. } | Change::Remove { facet, .. } => std::slice::from_ref(facet),
            _ => &Facet::ALL,
        };
        let is_new = facets.iter().any(|facet| !known(*facet, step.change.key()).covers(step.dot));
        return Ok(if is_new { Unknown::All } else { Unknown::Nothing });
    };
    let known = known(*facet, key).get(step.dot.origin);
    if known >= step.dot.counter {
        return Ok(Unknown::Nothing);
    }
    if known < step.begin || table.element(key, *facet, name).has_part_of(step.dot.origin) {
        return Ok(Unknown::All);
    }
    let at_place = all_seen().get(&(key.clone(), *facet, name.clone())).into_iter().flatten();
    let of_origin = at_place.filter(|seen| seen.origin == step.dot.origin && seen.last <= known);
    let taken = of_origin.max_by_key(|seen| seen.last).ok_or(Ambiguous)?;
    if taken.last < step.begin && taken.last != addition.before {
        return Err(Ambiguous);
    }
    let mut rest = step.clone();
    rest.begin = known + 1;
    if let (Change::Add { addition, .. }, true) = (&mut rest.change, taken.last >= step.begin) {
        addition.before = taken.last;
        addition.amount = addition.total.wrapping_sub(taken.total);
    }
    Ok(Unknown::Rest(Box::new(rest)))
}

/// How much of a step a replica does not know.
#[derive(Debug)]
enum Unknown {
    All,
    /// What came after the first of its additions.
    Rest(Box<Step>),
    Nothing,
}

impl Unknown {
    fn left_of(self, step: Step) -> Option<Step> {
        match self {
            Unknown::All => Some(step),
            Unknown::Rest(rest) => Some(*rest),
            Unknown::Nothing => None,
        }
    }
}

impl MergedTable {
    /// Applies steps in pieces, as [`resolve_pieces`] gave them for this state and with the same `known`.
    pub fn apply_pieces<'a>(&mut self, pieces: &[Piece], known: impl Fn(Facet, &[u8]) -> &'a VersionVector) {
        let mut steps = Vec::new();
        for piece in pieces {
            let mut all = piece.lent_steps();
            loop {
                steps.clear();
                steps.extend(all.by_ref().take(APPLIED_TOGETHER));
                if let Some(Change::Clear { .. }) = steps.last().map(Step::change) {
                    // What a `SET` puts there comes next.
                    steps.extend(all.next());
                }
                if steps.is_empty() {
                    break;
                }
                self.apply_steps(&steps, &known);
            }
        }
    }

    /// Applies steps, in order, as [`resolve`] gave them for this state and with the same `known`.
    pub fn apply_steps<'a, 'b>(
        &mut self,
        steps: &[Step<impl Block<'b>>],
        known: impl Fn(Facet, &[u8]) -> &'a VersionVector,
    ) {
        for steps in steps.chunk_by(Step::goes_with) {
            let Some(Step { dot, time, vector, change, .. }) = steps.first() else { continue };
            let Some((facet, kind)) = change.container() else {
                let changes = steps.iter().map(|step| &step.change);
                let is_new = |facet, key: &[u8]| !known(facet, key).covers(*dot);
                self.apply_changes(*dot, *time, vector, changes, is_new);
                continue;
            };
            let key = change.key().as_ref();
            let known = known(facet, key);
            // Many new elements in one piece would each move those behind it.
            for steps in steps.chunks(STORED_TOGETHER) {
                let new = steps.iter().filter(|step| !known.covers(step.dot));
                let changes = new.map(|step| (step.context(), step.time, &step.change));
                self.change_all(key, facet, kind, changes);
            }
        }
    }
}
