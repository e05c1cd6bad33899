//! Finds the conflicts between different elements of a key: writes of different types, and overlapping
//! patches.

use std::ops::Range;

use bytes::Bytes;

use super::patch::{Effect, Patch, Span, patched};
use super::table::read;
use super::view::value_of;
use super::{Conflict, CrdtKind, Dot, HybridTime, MergedTable, element};

/// A hidden collection is listed with at most this many elements.
const MAX_LISTED_ELEMENTS: usize = 16;

/// The visible write of an encoded element. Increments count as older than all versions.
fn stamp_of(element: &[u8]) -> Option<(HybridTime, Dot)> {
    match element::winner_among(element::versions_in(element)) {
        Some(winner) => Some((winner.time, winner.dot)),
        None => Some((HybridTime::default(), read(element).first_increments().next()?)),
    }
}

impl MergedTable {
    /// For an element that was just written, by a writer that `has_seen` some writes.
    #[inline]
    pub(super) fn record_hidden(
        &mut self,
        key: &[u8],
        written: (CrdtKind, &[u8]),
        has_seen: impl Fn(Dot) -> bool,
    ) {
        let Some(own_type) = written.0.type_kind() else { return };
        let mut found = Vec::new();
        for other in self.kinds_in_use().filter(|other| other.type_kind().is_some_and(|one| one != own_type))
        {
            if self.table_of(other).get(key).is_some() {
                self.find_hidden_type(key, written, other, &has_seen, &mut found);
            }
        }
        if written.0 == CrdtKind::Patch {
            self.find_hidden_bits(key, written.1, &has_seen, &mut found);
        }
        found.into_iter().for_each(|conflict| self.conflicts.push(conflict));
    }

    #[cold]
    fn find_hidden_type(
        &self,
        key: &[u8],
        (crdt_kind, name): (CrdtKind, &[u8]),
        other_kind: CrdtKind,
        has_seen: &dyn Fn(Dot) -> bool,
        found: &mut Vec<Conflict>,
    ) -> Option<()> {
        let bytes = self.element_bytes(key, crdt_kind, name)?;
        let own = (stamp_of(bytes)?, crdt_kind, name, bytes);
        for (name, bytes) in self.stored_elements(key, other_kind).take(MAX_LISTED_ELEMENTS) {
            let Some(stamp) = stamp_of(bytes).filter(|(_, dot)| !has_seen(*dot)) else { continue };
            let mut both = [own, (stamp, other_kind, name, bytes)];
            both.sort_by_key(|(stamp, kind, ..)| {
                (Some(*stamp).filter(|_| stamp.0 != HybridTime::default()), kind.type_kind())
            });
            let [((time, dot), crdt_kind, name, bytes), (won, ..)] = both;
            let value = value_of(crdt_kind, &read(bytes)).unwrap_or_default();
            found.push(Conflict::new(crdt_kind, [key, name, &value], [(dot, time), (won.1, won.0)]));
        }
        Some(())
    }

    fn find_hidden_bits(
        &self,
        key: &[u8],
        name: &[u8],
        has_seen: &dyn Fn(Dot) -> bool,
        found: &mut Vec<Conflict>,
    ) -> Option<()> {
        if self.summaries.get(CrdtKind::Patch, key).is_some_and(|all| all.has_only_versions(has_seen)) {
            return None;
        }
        let span =
            Span::from_name(name).filter(|span| matches!(span.effect, Effect::Assign | Effect::Layer))?;
        let patches = self.patches(key)?;
        if patches.has_only_single_bits() {
            return None;
        }
        let bits = match span.effect {
            Effect::Layer => {
                0..8 * patches.layers().filter(|one| one.span == span).map(|one| one.layer().len).max()?
            }
            _ => span.range(),
        };
        let mut all = patches.overlapping(bits);
        all.extend(patches.layers());
        let read = |bytes| {
            let base = element::winner_among(element::versions_in(self.string_bytes(key)));
            patches.read(base.map_or(&[][..], |base| base.value), bytes)
        };
        let written = Vec::from_iter(all.iter().copied().filter(|own| own.span == span));
        for other in all.iter().filter(|other| !other.span.is_counter() && !has_seen(other.stamp.1)) {
            let written = written.iter().filter(|own| own.stamp.1.origin != other.stamp.1.origin);
            found.extend(written.filter_map(|own| hidden_bits(key, &read, *own.min(other), *own.max(other))));
        }
        Some(())
    }
}

/// Of a layer, only the bytes from the first to the last hidden one are listed.
fn hidden_bits(
    key: &[u8],
    read: &dyn Fn(Range<u64>) -> Vec<u8>,
    lost: Patch<'_>,
    won: Patch<'_>,
) -> Option<Conflict> {
    let single = [lost, won].into_iter().find(|patch| patch.span.effect == Effect::Assign);
    let bytes = single.map_or(0..lost.layer().len, |patch| patch.span.bytes());
    let visible = patched(&[], bytes.clone(), &mut [lost, won]);
    let mut restored = visible.clone();
    lost.assign(&mut restored, bytes.start);
    let differs = || visible.iter().zip(&restored).map(|(one, other)| one != other);
    let (first, last) = (differs().position(|is| is)?, differs().rposition(|is| is)?);
    let (span, value) = match lost.span.effect {
        Effect::Layer => {
            let span = Span::of_bytes(bytes.start + first as u64, last + 1 - first);
            let mut value = read(span.bytes());
            lost.assign(&mut value, span.bytes().start);
            (span, value)
        }
        _ => (lost.span, lost.value.to_vec()),
    };
    Some(Conflict::new(
        CrdtKind::Patch,
        [key, &span.name(), &value],
        [lost, won].map(|one| (one.stamp.1, one.stamp.0)),
    ))
}

impl Conflict {
    /// The element as clients see it. A patch is named by its first and last bit.
    pub fn element(&self) -> Bytes {
        match (self.crdt_kind, Span::from_name(&self.name)) {
            (CrdtKind::Patch, Some(span)) => format!("{}-{}", span.first, span.end() - 1).into(),
            (CrdtKind::List, _) => crate::mutation::encode_hex(&self.name),
            _ => self.name.clone(),
        }
    }
}
