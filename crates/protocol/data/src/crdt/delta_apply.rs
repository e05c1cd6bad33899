//! Applies a delta ([`Delta`](super::Delta)): determines which entries are new to the replica, and applies
//! those.
//!
//! There can be hundreds of thousands of entries, and a decoded entry takes five times the memory of its
//! encoding. Fresh memory is expensive: the kernel must zero it, and a virtual machine must obtain it from
//! its host. Entries therefore stay encoded in [`DeltaChunk`]s, as received, until they are applied or added
//! to a delta, and a chunk is written to the log unchanged.

use std::cell::LazyCell;
use std::collections::BTreeMap;

use bytes::{BufMut, Bytes, BytesMut};
use smallvec::SmallVec;

use super::change::Block;
use super::delta::{Delta, DeltaEntry, MissingEntries};
use super::delta_codec::{DeltaEntryReader, DeltaEntryWriter};
use super::element::ObservedContribution;
use super::{Change, CrdtKind, Dot, HybridTime, MergedTable, VersionVector};
use crate::errors::Malformed;

/// The number of element changes of one key that are stored in one batch.
const STORE_BATCH: usize = 64;
/// The number of entries decoded before they are applied: few enough to stay in cache.
const APPLY_BATCH: usize = 2 * STORE_BATCH;

/// The typical overshoot of a chunk beyond its target size, for preallocation.
const LAST_ENTRY_BYTES: usize = 256;

/// Increments are partly applied and their contribution removed, but no known removal gives the total.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AmbiguousIncrement;

/// A validated chunk of encoded delta entries.
#[derive(Clone, Debug)]
pub struct DeltaChunk {
    /// [`DeltaChunk::TAG`], followed by entries as a [`DeltaEntryWriter`] encodes them.
    bytes: Bytes,
    len: usize,
    latest: HybridTime,
    /// For each origin, the earliest mutation with which an entry begins.
    begins: SmallVec<[Dot; 4]>,
}

impl DeltaChunk {
    /// The first byte of a chunk, which distinguishes it from a mutation.
    pub const TAG: u8 = 0x83;

    pub fn read(bytes: Bytes) -> Result<DeltaChunk, Malformed> {
        if bytes.first() != Some(&DeltaChunk::TAG) {
            return Err(Malformed("not a delta chunk"));
        }
        let (mut len, mut latest, mut begins) = (0, HybridTime::default(), SmallVec::<[Dot; 4]>::new());
        for entry in DeltaEntryReader::borrowing(&bytes[1..]) {
            let DeltaEntry { dot: Dot { origin, .. }, begin, time, .. } = entry?;
            latest = latest.max(time);
            match begins.iter_mut().find(|first| first.origin == origin) {
                Some(first) => first.counter = first.counter.min(begin),
                None => begins.push(Dot { origin, counter: begin }),
            }
            len += 1;
        }
        Ok(DeltaChunk { bytes, len, latest, begins })
    }

    fn from_entries(entries: &[DeltaEntry]) -> DeltaChunk {
        let (mut out, mut writer) = (BytesMut::new(), DeltaEntryWriter::default());
        out.put_u8(DeltaChunk::TAG);
        entries.iter().for_each(|entry| writer.write(entry, &mut out));
        DeltaChunk::read(out.freeze()).expect("locally encoded entries are valid")
    }

    pub fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub fn latest(&self) -> HybridTime {
        self.latest
    }

    pub fn entries(&self) -> impl Iterator<Item = DeltaEntry> {
        DeltaEntryReader::new(&self.bytes[1..], &self.bytes)
            .map(|entry| entry.expect("chunks are validated on construction"))
    }

    pub fn borrowed_entries(&self) -> impl Iterator<Item = DeltaEntry<&[u8]>> {
        DeltaEntryReader::borrowing(&self.bytes[1..])
            .map(|entry| entry.expect("chunks are validated on construction"))
    }

    /// The entries whose first mutation `known` covers. Usually there are none and nothing is decoded.
    fn partly_known(&self, known: &VersionVector) -> impl Iterator<Item = (usize, DeltaEntry)> {
        let is_any = self.begins.iter().any(|first| known.covers(*first));
        let entries = is_any.then(|| self.borrowed_entries().enumerate()).into_iter().flatten();
        let partly_known = entries.filter(|(_, entry)| known.get(entry.dot.origin) >= entry.begin);
        partly_known.map(|(index, entry)| (index, entry.to_owned_entry()))
    }
}

/// Encodes as [`DeltaChunk`]s the entries that `known` does not cover, and those with observed contributions,
/// which [`resolve`] needs. Always produces at least one chunk.
#[derive(Debug)]
pub struct ChunkWriter<'a> {
    known: &'a VersionVector,
    table: Option<&'a MergedTable>,
    has_resolved_edits: bool,
    chunk_bytes: usize,
    chunks: Vec<Bytes>,
    chunk: BytesMut,
    writer: DeltaEntryWriter,
}

impl<'a> ChunkWriter<'a> {
    pub fn new(known: &'a VersionVector, chunk_bytes: usize) -> ChunkWriter<'a> {
        let chunk = BytesMut::from(&[DeltaChunk::TAG][..]);
        let (chunks, writer) = (Vec::new(), DeltaEntryWriter::default());
        ChunkWriter { known, table: None, has_resolved_edits: false, chunk_bytes, chunks, chunk, writer }
    }

    /// For chunks that another replica applies: [resolves](DeltaEntry::resolve_edit) edits with `table`.
    pub fn resolving_edits(self, table: &'a MergedTable) -> ChunkWriter<'a> {
        #[cfg(test)]
        if super::element::fault::is(super::element::Fault::DeltaKeepsEdit) {
            return self;
        }
        ChunkWriter { table: Some(table), ..self }
    }

    /// If so, the chunks must include all mutations that the table has applied.
    pub fn has_resolved_edits(&self) -> bool {
        self.has_resolved_edits
    }

    /// Appends an entry if the peer needs it.
    pub fn push<B: AsRef<[u8]>>(&mut self, entry: &DeltaEntry<B>) {
        if !self.known.covers(entry.dot) || entry.has_observed() {
            match self.table.filter(|_| entry.is_edit()) {
                Some(table) => {
                    self.writer.write(&entry.resolve_edit(table), &mut self.chunk);
                    self.has_resolved_edits = true;
                }
                None => self.writer.write(entry, &mut self.chunk),
            }
            self.cut_if_full();
        }
    }

    /// Most entries are copied without decoding.
    pub fn push_delta(&mut self, delta: &Delta) {
        delta.for_each_missing(self.known, |entries| match entries {
            MissingEntries::Maybe(entry) => self.push(entry),
            MissingEntries::All(entries) => {
                self.chunk.put_slice(entries);
                self.writer = DeltaEntryWriter::default();
                self.cut_if_full();
            }
        });
    }

    fn cut_if_full(&mut self) {
        if self.chunk.len() >= self.chunk_bytes {
            if self.chunk.capacity() - self.chunk.len() > LAST_ENTRY_BYTES {
                // A large last entry has doubled the buffer, and a delta holds all its chunks at once.
                self.chunks.push(Bytes::copy_from_slice(&self.chunk));
                self.chunk.clear();
            } else {
                self.chunks.push(self.chunk.split().freeze());
            }
            // More chunks usually follow; reserve to avoid copying on growth.
            self.chunk.reserve(self.chunk_bytes + LAST_ENTRY_BYTES);
            self.chunk.put_u8(DeltaChunk::TAG);
            self.writer = DeltaEntryWriter::default();
        }
    }

    pub fn has_no_full_chunk(&self) -> bool {
        self.chunks.is_empty()
    }

    pub fn finish(mut self) -> Vec<Bytes> {
        if self.chunk.len() > 1 || self.chunks.is_empty() {
            self.chunks.push(self.chunk.freeze());
        }
        self.chunks
    }
}

/// Key, kind and name.
type ElementKey = (Bytes, CrdtKind, Bytes);

pub(super) fn observed_by_element<'a>(
    entries: impl Iterator<Item = &'a DeltaEntry>,
) -> BTreeMap<ElementKey, Vec<ObservedContribution>> {
    let mut all: BTreeMap<ElementKey, Vec<ObservedContribution>> = BTreeMap::new();
    for entry in entries {
        for (crdt_kind, name, observed) in
            entry.all_observed().into_iter().filter(|(.., observed)| !observed.is_empty())
        {
            all.entry((entry.change.key().clone(), crdt_kind, name.clone())).or_default().extend(observed);
        }
    }
    all
}

/// Reduces entries to the parts that a replica with this state has not applied.
///
/// `known` returns the applied vector for one kind of a key; the caller guarantees that it covers everything
/// before the delta. `others` returns the entries that the replica itself retains. The removal of a missing
/// contribution is in `others` or in `entries`: a mutation in neither is held by all replicas, so the
/// increments before it are not in the delta. [`AmbiguousIncrement`] cannot occur if these conditions hold.
pub fn resolve<'a>(
    entries: Vec<DeltaEntry>,
    table: &MergedTable,
    known: impl Fn(CrdtKind, &[u8]) -> &'a VersionVector,
    others: &dyn Fn() -> Vec<DeltaEntry>,
) -> Result<Vec<DeltaEntry>, AmbiguousIncrement> {
    let all_observed = LazyCell::new(|| observed_by_element(entries.iter().chain(&others())));
    let unapplied = entries.iter().map(|entry| unapplied_part(entry, table, &known, || &all_observed));
    let mut unapplied = unapplied.collect::<Result<Vec<Unapplied>, AmbiguousIncrement>>()?.into_iter();
    drop(all_observed);
    let remainder = |entry| unapplied.next().and_then(|unapplied| unapplied.remainder_of(entry));
    Ok(entries.into_iter().filter_map(remainder).collect())
}

/// Like [`resolve`], with the same vector for all keys. Entirely new chunks are not re-encoded.
pub fn resolve_chunks(
    mut chunks: Vec<DeltaChunk>,
    table: &MergedTable,
    known: &VersionVector,
    others: &dyn Fn() -> Vec<DeltaEntry>,
) -> Result<Vec<DeltaChunk>, AmbiguousIncrement> {
    let all_observed = LazyCell::new(|| {
        let entries: Vec<DeltaEntry> = chunks.iter().flat_map(DeltaChunk::entries).chain(others()).collect();
        observed_by_element(entries.iter())
    });
    let mut changed = Vec::new();
    for (number, chunk) in chunks.iter().enumerate() {
        let mut known_in_part = BTreeMap::new();
        for (index, entry) in chunk.partly_known(known) {
            match unapplied_part(&entry, table, |_, _| known, || &all_observed)? {
                Unapplied::All => {}
                unapplied => drop(known_in_part.insert(index, unapplied)),
            }
        }
        if !known_in_part.is_empty() {
            let remainder = |(index, entry)| match known_in_part.remove(&index) {
                Some(unapplied) => unapplied.remainder_of(entry),
                None => Some(entry),
            };
            let entries: Vec<DeltaEntry> = chunk.entries().enumerate().filter_map(remainder).collect();
            changed.push((number, DeltaChunk::from_entries(&entries)));
        }
    }
    drop(all_observed);
    changed.into_iter().for_each(|(number, chunk)| chunks[number] = chunk);
    chunks.retain(|chunk| !chunk.is_empty());
    Ok(chunks)
}

/// `all_observed` is lazy because it is rarely needed.
fn unapplied_part<'a, 'b>(
    entry: &DeltaEntry,
    table: &MergedTable,
    known: impl Fn(CrdtKind, &[u8]) -> &'a VersionVector,
    all_observed: impl Fn() -> &'b BTreeMap<ElementKey, Vec<ObservedContribution>>,
) -> Result<Unapplied, AmbiguousIncrement> {
    let Change::Add { key, crdt_kind, name, addition } = &entry.change else {
        // The entry is new if it is unapplied for any affected kind.
        let crdt_kinds: &[CrdtKind] = match &entry.change {
            Change::Put { crdt_kind, .. }
            | Change::Edit { crdt_kind, .. }
            | Change::Fold { crdt_kind, .. }
            | Change::Carry { crdt_kind, .. }
            | Change::Remove { crdt_kind, .. } => std::slice::from_ref(crdt_kind),
            _ => &CrdtKind::ALL,
        };
        let is_new =
            crdt_kinds.iter().any(|crdt_kind| !known(*crdt_kind, entry.change.key()).covers(entry.dot));
        return Ok(if is_new { Unapplied::All } else { Unapplied::Nothing });
    };
    let known = known(*crdt_kind, key).get(entry.dot.origin);
    if known >= entry.dot.counter {
        return Ok(Unapplied::Nothing);
    }
    if known < entry.begin || table.element(key, *crdt_kind, name).has_contribution_from(entry.dot.origin) {
        return Ok(Unapplied::All);
    }
    let for_element = all_observed().get(&(key.clone(), *crdt_kind, name.clone())).into_iter().flatten();
    let from_origin =
        for_element.filter(|observed| observed.origin == entry.dot.origin && observed.last <= known);
    let removed = from_origin.max_by_key(|observed| observed.last).ok_or(AmbiguousIncrement)?;
    if removed.last < entry.begin && removed.last != addition.before {
        return Err(AmbiguousIncrement);
    }
    let mut rest = entry.clone();
    rest.begin = known + 1;
    if let (Change::Add { addition, .. }, true) = (&mut rest.change, removed.last >= entry.begin) {
        addition.before = removed.last;
        addition.amount = addition.total.wrapping_sub(removed.total);
    }
    Ok(Unapplied::Rest(Box::new(rest)))
}

#[derive(Debug)]
enum Unapplied {
    All,
    /// Only the later increments.
    Rest(Box<DeltaEntry>),
    Nothing,
}

impl Unapplied {
    fn remainder_of(self, entry: DeltaEntry) -> Option<DeltaEntry> {
        match self {
            Unapplied::All => Some(entry),
            Unapplied::Rest(rest) => Some(*rest),
            Unapplied::Nothing => None,
        }
    }
}

impl MergedTable {
    /// Applies chunks that [`resolve_chunks`] returned for this state and the same `known`.
    pub fn apply_chunks<'a>(
        &mut self,
        chunks: &[DeltaChunk],
        known: impl Fn(CrdtKind, &[u8]) -> &'a VersionVector,
    ) {
        let mut entries = Vec::new();
        for chunk in chunks {
            let mut all = chunk.borrowed_entries();
            loop {
                entries.clear();
                entries.extend(all.by_ref().take(APPLY_BATCH));
                if let Some(Change::Clear { .. }) = entries.last().map(DeltaEntry::change) {
                    // Keep the `Put` of a `SET` in the same batch.
                    entries.extend(all.next());
                }
                if entries.is_empty() {
                    break;
                }
                self.apply_entries(&entries, &known);
            }
        }
    }

    /// Applies, in order, entries that [`resolve`] returned for this state and the same `known`.
    pub fn apply_entries<'a, 'b>(
        &mut self,
        entries: &[DeltaEntry<impl Block<'b>>],
        known: impl Fn(CrdtKind, &[u8]) -> &'a VersionVector,
    ) {
        for entries in entries.chunk_by(DeltaEntry::batches_with) {
            let Some(DeltaEntry { dot, time, vector, change, .. }) = entries.first() else { continue };
            let Some((crdt_kind, kind)) = change.container() else {
                let changes = entries.iter().map(|entry| &entry.change);
                let is_new = |crdt_kind, key: &[u8]| !known(crdt_kind, key).covers(*dot);
                self.apply_changes(*dot, *time, vector, changes, is_new);
                continue;
            };
            let key = change.key().as_ref();
            let known = known(crdt_kind, key);
            // Limit the batch: each element inserted into a block shifts those after it.
            for entries in entries.chunks(STORE_BATCH) {
                let new = entries.iter().filter(|entry| !known.covers(entry.dot));
                let changes = new.map(|entry| (entry.context(), entry.time, &entry.change));
                self.change_all(key, crdt_kind, kind, changes);
            }
        }
    }
}
