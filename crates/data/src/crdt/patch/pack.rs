//! Bounds the patches that cannot be folded because a replica is absent.
//!
//! A writer then adds an open [`Layer`] to one of its writes, and *packs* its later patches into it once the
//! present replicas have them. Like a fold, this keeps the layer's dot. The absent replicas have seen neither
//! the layer nor those patches, and the present ones have seen both, so a removal takes all or none.
//! Only a replica that is catching up can see the layer without all of them.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::prune::KEPT_BYTES;
use super::{Effect, Layer, Patch, PatchSet, Span, patched, sparse};
use crate::crdt::edit::put_range;
use crate::crdt::{Change, CrdtKind, Dot, MergedTable, VersionVector, element};
use crate::sketch;

/// The approximate size of a stored patch, besides its value.
const PATCH_BYTES: usize = 24;
/// Patches are packed once they outweigh the string, within these limits. Each time logs the whole layer.
const MIN_PACKED_BYTES: usize = if cfg!(test) { 1 } else { 8 * PATCH_BYTES };
const MAX_UNPACKED_BYTES: usize = 1 << 20;

/// Gives a layer a new value.
pub(super) fn revision(key: &Bytes, of: &Patch<'_>, layer: Layer<'_>) -> Change {
    let mut ranges = Vec::new();
    put_range(&mut ranges, 0, &layer.encode());
    Change::Fold {
        key: key.clone(),
        crdt_kind: CrdtKind::Patch,
        name: Bytes::copy_from_slice(&of.span.name()),
        base: of.stamp.1,
        ranges: ranges.into(),
        registers: Bytes::new(),
    }
}

impl<'a> PatchSet<'a> {
    /// The one that a replica has opened after its mutation `since`.
    pub fn open_layer(self, since: Dot) -> Option<Patch<'a>> {
        let is_later = |dot: Dot| dot.origin == since.origin && dot.counter > since.counter;
        self.layers().find(|patch| is_later(patch.stamp.1) && patch.layer().is_open)
    }

    /// The layers into which other replicas may still pack registers, each with its [weight](Self::weight).
    pub fn open_to_others(self, origin: u64) -> impl Iterator<Item = (Dot, usize)> {
        let layers = self.layers().map(|patch| (patch.stamp.1, patch.layer()));
        let open = layers.filter(move |(dot, layer)| dot.origin != origin && layer.is_open && layer.len == 0);
        open.map(|(dot, layer)| (dot, layer.registers.len() / 2))
    }

    /// The stable writes of a layer's origin since it opened the layer. A counter has the dot of its first
    /// increment.
    fn packable(self, opened: Dot, stable: &VersionVector) -> Vec<Patch<'a>> {
        let is_packable = |dot: Dot| dot.origin == opened.origin && dot >= opened && stable.covers(dot);
        let mut all = Vec::new();
        for patch in self.iter().chain(self.layers()) {
            if patch.span.effect == Effect::Layer {
                let is_batch = !patch.layer().is_open && patch.layer().len == 0;
                all.extend((is_batch && is_packable(patch.stamp.1)).then_some(patch));
                continue;
            }
            let versions = element::versions_in(patch.stored).filter(|version| is_packable(version.dot));
            all.extend(versions.map(|one| Patch { stamp: (one.time, one.dot), value: one.value, ..patch }));
            let own = element::contributions_in(patch.stored)
                .find(|one| is_packable(one.first_dot()) && stable.covers(one.last_dot()));
            all.extend(own.filter(|_| !self.assigns(patch.span)).map(|one| Patch {
                stamp: (Default::default(), one.first_dot()),
                sum: one.total.wrapping_sub(one.floor),
                ..patch
            }));
        }
        all
    }

    fn packed(self, key: &Bytes, open: &Patch<'a>, patches: &[Patch<'a>]) -> Change {
        let layer = open.layer();
        let time = patches.iter().map(|patch| patch.stamp.0).fold(open.stamp.0, Ord::max);
        let len = patches.iter().map(Patch::least_len).fold(layer.len, u64::max);
        let mut registers = Vec::from_iter(patches.iter().chain([open]).flat_map(|patch| patch.raised()));
        sketch::keep_highest(&mut registers);
        let (mut sums, mut mask) = (BTreeMap::from_iter(layer.sums(0..8 * len)), vec![0; len as usize]);
        layer.assigned(0..len).for_each(|(at, bits)| mask[at as usize] |= bits);
        for Patch { span, sum, value, .. } in patches {
            if span.is_counter() {
                let total = sums.entry(*span).or_default();
                *total = span.sum(*total, *sum);
            } else if span.effect == Effect::Assign {
                span.assign(&vec![0xff; value.len()], &mut mask, 0);
            }
        }
        // The layer moves to a later time, so its bits take the values that others gave them until then.
        let latest = (time, Dot { counter: u64::MAX, ..open.stamp.1 });
        let assignments =
            self.iter().filter(|patch| patch.span.effect == Effect::Assign).chain(self.layers());
        let values =
            patched(&[], 0..len, &mut Vec::from_iter(assignments.filter(|patch| patch.stamp <= latest)));
        let [ones, zeros] = &[0, 0xff].map(|flip: u8| {
            sparse::encode((0..).zip(values.iter().zip(&mask).map(|(value, mask)| (value ^ flip) & mask)))
        });
        let (registers, counters) = (&Layer::encode_registers(&registers), &Layer::encode_counters(&sums));
        revision(key, open, Layer { is_open: true, time, len, registers, ones, zeros, counters })
    }
}

impl MergedTable {
    /// The changes with which a replica packs its patches of a key, if worthwhile. `since` is its last
    /// mutation before a peer became absent, and `stable` are causally stable among the present replicas.
    /// Deducts the bytes that it reads from `budget`.
    pub fn pack_changes(
        &self,
        key: &Bytes,
        (since, stable): (Dot, &VersionVector),
        now_ms: u64,
        budget: &mut usize,
    ) -> Option<[Change; 2]> {
        *budget = budget.saturating_sub(PATCH_BYTES);
        let patches = self.patches(key).filter(|_| !self.has_expired_writes(key, now_ms))?;
        let open = patches.open_layer(since).filter(|open| stable.covers(open.stamp.1))?;
        let len = self.string_bytes(key).len().max(patches.end() as usize);
        let min_bytes = len.min(MAX_UNPACKED_BYTES).max(open.value.len() / 4).max(MIN_PACKED_BYTES);
        if patches.all.bytes() < open.value.len() + min_bytes {
            return None;
        }
        *budget = budget.saturating_sub(patches.all.bytes());
        let packable = patches.packable(open.stamp.1, stable);
        let bytes = packable.iter().map(|patch| PATCH_BYTES + patch.value.len()).sum::<usize>();
        if bytes < min_bytes.max(patches.count().saturating_sub(packable.len()) * KEPT_BYTES / 8) {
            return None;
        }
        let packed = BTreeSet::from_iter(packable.iter().map(|patch| (Some(patch.span), patch.stamp.1)));
        let is_packed = |name: &[u8], dot| packed.contains(&(Span::from_name(name), dot));
        Some([patches.prune(key, (since.origin, stable), is_packed), patches.packed(key, &open, &packable)])
    }
}
