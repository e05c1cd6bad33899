//! Finds the conflicts between different elements of a key: writes of different types, and overlapping
//! patches.

use bytes::Bytes;

use super::patch::{Effect, Span};
use super::table::read;
use super::view::value_of;
use super::{Conflict, CrdtKind, Dot, HybridTime, MergedTable, Version, element};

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
        let span = Span::from_name(name).filter(|span| span.effect == Effect::Assign)?;
        let winner = |stored| element::winner_among(element::versions_in(stored));
        for other in self.patches(key)?.overlapping(span.range()).iter().filter(|other| other.span != span) {
            let Some(version) = winner(other.stored).filter(|version| !has_seen(version.dot)) else {
                continue;
            };
            let mut both =
                [(span, winner(self.element_bytes(key, CrdtKind::Patch, name)?)?), (other.span, version)];
            both.sort_by_key(|(_, version)| (version.time, version.dot));
            let [(lost_span, lost), (won_span, won)] = both;
            let (start, mut overwritten, mut left) =
                (lost_span.bytes().start, lost.value.to_vec(), lost.value.to_vec());
            won_span.assign(won.value, &mut overwritten, start);
            lost_span.assign(&overwritten, &mut left, start);
            if left != lost.value {
                let stamps = [&lost, &won].map(|Version { dot, time, .. }| (*dot, *time));
                found.push(Conflict::new(CrdtKind::Patch, [key, &lost_span.name(), lost.value], stamps));
            }
        }
        Some(())
    }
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
