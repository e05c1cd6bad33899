//! The format of a full state, in snapshot files and in transfers between replicas.
//!
//! The table is read slice by slice while writes continue, so each slice carries the vector at which it was
//! read. A mutation is applied to a slice only if that vector does not cover it. The slices and all mutations
//! since the first slice therefore give an exact state, in any order.
//!
//! ```text
//! chunk  0xE0 + CRDT kind, slice
//!        or  0xE8, delta entries (the retained log; in a received state also the changes after its slices)
//!        or  0xE9, delta entries (in a received state: local mutations that the donor lacked)
//!        or  0xEA, delta entries (the context of discarded removals)
//!        or  0xEB, changed elements (in a merged state: the difference from the donor's; since version 2)
//!        or  0xEC, vector (the base before the retained log was truncated; since version 2)
//!        or  0xED, conflicts (the conflict log; since version 2)
//!        or  0xEE, 0xE0 + CRDT kind, a fragment of a slice that the next chunk continues (since version 3)
//! meta   version (2), base, from, donor vector, to, index (8), milliseconds (8), logical (4),
//!        then for each slice: CRDT kind, position (8), vector
//! ```

use bytes::{Buf, BufMut, Bytes, BytesMut};
use consort_data::Position;
use consort_data::crdt::{CrdtKind, DeltaEntry, HybridTime, MergedTable, SliceLoader, VersionVector};
use consort_data::table::{Malformed, position_of};

const VERSION: u8 = 2;
const SLICE: u8 = 0xe0;
const RETAINED_DELTA: u8 = 0xe8;
const LOCAL_DELTA: u8 = 0xe9;
const REMOVAL_CONTEXT: u8 = 0xea;
const MERGED: u8 = 0xeb;
const TRUNCATED_FROM: u8 = 0xec;
pub(super) const CONFLICTS: u8 = 0xed;
const FRAGMENT: u8 = 0xee;
/// The tags of the other kinds leave no room for it.
const PATCH_SLICE: u8 = 0xef;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ChunkKind {
    Retained,
    Local,
    RemovalContext,
}

/// The start of a slice.
pub type Cursor = (CrdtKind, Position);

pub const START: Cursor = (CrdtKind::String, 0);

#[derive(Debug, Default)]
pub struct State {
    pub table: MergedTable,
    pub retained: Vec<DeltaEntry>,
    /// Local mutations that the slices lack.
    pub own: Vec<DeltaEntry>,
    pub removal_context: Vec<DeltaEntry>,
    /// Set if the state was merged with the local one. These changes then contain the effects of `own`.
    pub merged: Option<Vec<Bytes>>,
    pub truncated_from: Option<VersionVector>,
    pub loader: SliceLoader,
}

/// Whether a chunk belongs to a merged state rather than to an ordered table.
pub fn is_chunk(bytes: &[u8]) -> bool {
    bytes.first().is_some_and(|&first| first >= SLICE)
}

pub(super) fn slice_tag(crdt_kind: CrdtKind) -> u8 {
    if crdt_kind == CrdtKind::Patch { PATCH_SLICE } else { SLICE + crdt_kind as u8 }
}

fn kind_of_slice(tag: u8) -> Result<CrdtKind, Malformed> {
    CrdtKind::ALL
        .into_iter()
        .find(|crdt_kind| slice_tag(*crdt_kind) == tag)
        .ok_or(Malformed("a chunk of an unknown kind"))
}

/// For a whole slice or its last fragment.
pub(super) fn slice_chunk(crdt_kind: CrdtKind, slice: &[u8]) -> Bytes {
    [&[slice_tag(crdt_kind)], slice].concat().into()
}

pub(super) fn fragment_chunk(crdt_kind: CrdtKind, fragment: &[u8]) -> Bytes {
    [&[FRAGMENT, slice_tag(crdt_kind)], fragment].concat().into()
}

pub(super) fn delta_chunk(entries: &[u8], kind: ChunkKind) -> Bytes {
    let mut out = BytesMut::with_capacity(entries.len() + 1);
    out.put_u8(match kind {
        ChunkKind::Retained => RETAINED_DELTA,
        ChunkKind::Local => LOCAL_DELTA,
        ChunkKind::RemovalContext => REMOVAL_CONTEXT,
    });
    out.put_slice(entries);
    out.freeze()
}

pub(super) fn merged_chunk(changes: &[u8]) -> Bytes {
    [&[MERGED], changes].concat().into()
}

pub(super) fn truncation_chunk(from: &VersionVector) -> Bytes {
    let mut out = BytesMut::from(&[TRUNCATED_FROM][..]);
    from.encode(&mut out);
    out.freeze()
}

impl State {
    /// The approximate size of the table and the entries.
    pub fn bytes(&self) -> u64 {
        let entries = self.retained.iter().chain(&self.own).chain(&self.removal_context);
        self.table.bytes() + entries.map(DeltaEntry::weight).sum::<usize>() as u64
    }

    pub fn load(&mut self, chunk: &[u8]) -> Result<(), Malformed> {
        let (&kind, rest) = chunk.split_first().ok_or(Malformed("an empty chunk"))?;
        if let [FRAGMENT, tag, fragment @ ..] = chunk {
            return self.loader.push(&mut self.table, kind_of_slice(*tag)?, fragment);
        }
        if kind >= RETAINED_DELTA && kind != PATCH_SLICE {
            let mut rest = Bytes::copy_from_slice(rest);
            match kind {
                RETAINED_DELTA => self.retained.extend(DeltaEntry::read_all(&rest)?),
                LOCAL_DELTA => self.own.extend(DeltaEntry::read_all(&rest)?),
                REMOVAL_CONTEXT => self.removal_context.extend(DeltaEntry::read_all(&rest)?),
                MERGED => self.merged.get_or_insert_default().push(rest),
                TRUNCATED_FROM => self.truncated_from = Some(VersionVector::decode(&mut rest)?),
                CONFLICTS => self.table.conflicts_mut().load(&rest)?,
                _ => return Err(Malformed("a chunk of an unknown kind")),
            }
            return Ok(());
        }
        self.loader.finish(&mut self.table, kind_of_slice(kind)?, rest)
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Meta {
    /// The start of the retained log.
    pub base: VersionVector,
    /// The applied vector when the first slice was read.
    pub from: VersionVector,
    /// The mutations covered after applying the delta; `to` also includes the local mutations.
    pub donor_vector: VersionVector,
    pub to: VersionVector,
    /// The last log index that the state covers.
    pub index: u64,
    /// The latest timestamp issued or observed.
    pub latest: HybridTime,
    pub slices: Slices,
}

/// The start and the vector of each slice, in order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Slices(pub Vec<(Cursor, VersionVector)>);

impl Slices {
    /// The vector of the slice that holds this CRDT kind of the key; `None` if all slices have the same.
    pub fn vector_of(&self, crdt_kind: CrdtKind, key: &[u8]) -> Option<&VersionVector> {
        let at = (crdt_kind, position_of(key));
        let end = self.0.partition_point(|(cursor, _)| *cursor <= at);
        self.0.get(end.checked_sub(1)?).map(|(_, vector)| vector)
    }

    pub fn all(&self) -> VersionVector {
        let mut all = VersionVector::new();
        self.0.iter().for_each(|(_, vector)| all.merge(vector));
        all
    }

    pub fn merge(&mut self, vector: &VersionVector) {
        self.0.iter_mut().for_each(|(_, known)| known.merge(vector));
    }
}

impl Meta {
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        out.put_u8(VERSION);
        self.base.encode(&mut out);
        self.from.encode(&mut out);
        self.donor_vector.encode(&mut out);
        self.to.encode(&mut out);
        out.put_u64_le(self.index);
        out.put_u64_le(self.latest.ms);
        out.put_u32_le(self.latest.logical);
        for ((crdt_kind, position), vector) in &self.slices.0 {
            out.put_u8(*crdt_kind as u8);
            out.put_u64_le(*position);
            vector.encode(&mut out);
        }
        out.freeze()
    }

    pub fn decode(mut bytes: Bytes) -> Result<Meta, Malformed> {
        const TRUNCATED: Malformed = Malformed("the snapshot metadata is truncated");
        if bytes.try_get_u8().map_err(|_| TRUNCATED)? != VERSION {
            return Err(Malformed("a snapshot of an unknown version"));
        }
        let base = VersionVector::decode(&mut bytes)?;
        let from = VersionVector::decode(&mut bytes)?;
        let donor_vector = VersionVector::decode(&mut bytes)?;
        let to = VersionVector::decode(&mut bytes)?;
        let index = bytes.try_get_u64_le().map_err(|_| TRUNCATED)?;
        let ms = bytes.try_get_u64_le().map_err(|_| TRUNCATED)?;
        let logical = bytes.try_get_u32_le().map_err(|_| TRUNCATED)?;
        let mut slices = Vec::new();
        while !bytes.is_empty() {
            let crdt_kind = CrdtKind::from_number(bytes.get_u8())?;
            let position = bytes.try_get_u64_le().map_err(|_| TRUNCATED)?;
            slices.push(((crdt_kind, position), VersionVector::decode(&mut bytes)?));
        }
        let latest = HybridTime { ms, logical };
        Ok(Meta { base, from, donor_vector, to, index, latest, slices: Slices(slices) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metadata_round_trips() {
        let vector = |counter| VersionVector::from_iter([(1, counter), (3, 7)]);
        let slices = vec![(START, vector(5)), ((CrdtKind::Set, 77), vector(9))];
        let latest = HybridTime { ms: 5, logical: 6 };
        let meta = Meta {
            base: vector(1),
            from: vector(2),
            donor_vector: vector(3),
            to: vector(9),
            index: 44,
            latest,
            slices: Slices(slices),
        };
        let bytes = meta.encode();
        assert_eq!(Meta::decode(bytes.clone()), Ok(meta.clone()));
        // Truncation at a slice boundary still decodes; every other truncation must fail.
        let whole = Meta { slices: Slices(Vec::new()), ..meta.clone() }.encode().len();
        for length in (0..bytes.len()).filter(|length| *length != whole && *length != whole + 14) {
            assert!(Meta::decode(bytes.slice(..length)).is_err(), "cut at {length}");
        }
        assert_eq!(meta.slices.vector_of(CrdtKind::Hash, b"k"), Some(&vector(5)));
        assert_eq!(meta.slices.vector_of(CrdtKind::SortedSet, b"k"), Some(&vector(9)));
        assert_eq!(meta.slices.all(), vector(9));
    }
}
