//! Replaces the contributions of departed replicas to a counter with their sum, a [`Carry`].
//!
//! A removal that is concurrent with the replacement must still remove that sum. The carry therefore has an
//! *anchor*: an increment that had seen all that the carry stands for. The carry lasts until a removal
//! observes its anchor, so it never takes an increment that the removal had not seen. It is written once the
//! anchor is causally stable, so every later removal by a member does observe it.
//!
//! Only the member with the lowest replica id writes carries. If one of its carries arrives after it has
//! left, its successor's has the higher dot and stands for the same increments and more.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::element::{self, put_amount, read_amount};
#[cfg(test)]
use super::element::{Fault, fault};
use super::lifetime::{deadline, is_deadline};
use super::{Change, CrdtKind, CrdtMutation, Dot, ElementName, MergedTable, VersionVector};
use crate::errors::Malformed;
use crate::varint::{self, Reader};

/// Precedes each carry of an encoded element. No contribution begins with these bytes.
pub(super) const TAG: &[u8] = &[0, 0];
/// The counters beyond this wait for their next increment.
const MAX_WAITING_BYTES: usize = 4 << 20;
const ENTRY_BYTES: usize = 200;

/// Of concurrent carries, only that with the highest dot counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Carry {
    pub dot: Dot,
    pub anchor: Dot,
    pub amount: i128,
}

impl Carry {
    pub fn write(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(TAG);
        for number in [self.dot.origin, self.dot.counter, self.anchor.origin, self.anchor.counter] {
            varint::put(out, number);
        }
        // Most amounts are integers, which end in many zeros.
        let (mut digits, mut zeros) = (self.amount, 0);
        while digits != 0 && digits % 10 == 0 {
            (digits, zeros) = (digits / 10, zeros + 1);
        }
        put_amount(out, digits);
        out.push(zeros);
    }

    pub fn read(reader: &mut Reader<'_>) -> Result<Carry, Malformed> {
        reader.take(TAG.len())?;
        let dot = Dot { origin: reader.varint()?, counter: reader.varint()? };
        let anchor = Dot { origin: reader.varint()?, counter: reader.varint()? };
        let (digits, zeros) = (read_amount(reader)?, reader.byte()?);
        let amount = 10i128.checked_pow(zeros.into()).and_then(|scale| digits.checked_mul(scale));
        Ok(Carry { dot, anchor, amount: amount.ok_or(Malformed("a carry out of range"))? })
    }
}

/// The increments that will anchor a carry once they are stable. A counter that nobody increments gains no
/// contributions either, so the table is never scanned.
#[derive(Debug, Default)]
pub struct Anchors {
    /// Each with the increments that the carry will stand for.
    waiting: BTreeMap<ElementName, (Dot, Vec<Dot>)>,
    bytes: usize,
}

impl Anchors {
    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// For a mutation that `table` has just applied.
    pub fn note(&mut self, mutation: &CrdtMutation, table: &MergedTable, has_departed: &dyn Fn(u64) -> bool) {
        for change in &mutation.changes {
            let Change::Add { key, crdt_kind, name, .. } = change else { continue };
            if self.bytes >= MAX_WAITING_BYTES
                || !matches!(crdt_kind, CrdtKind::String | CrdtKind::Hash | CrdtKind::SortedSet)
            {
                continue;
            }
            let stored = table.element_bytes(key, *crdt_kind, name).unwrap_or_default();
            if !element::last_increments_in(stored).any(|last| has_departed(last.origin)) {
                continue;
            }
            let replaced = table.element(key, *crdt_kind, name).carried_increments(has_departed);
            let has_seen = |dot: &Dot| {
                #[cfg(test)]
                if fault::is(Fault::AnchorConcurrent) {
                    return true;
                }
                mutation.vector.covers(*dot)
            };
            // A carry is no smaller than one contribution.
            if replaced.len() > 1 && replaced.iter().all(has_seen) && !has_departed(mutation.dot.origin) {
                let element = (Bytes::copy_from_slice(key), *crdt_kind, Bytes::copy_from_slice(name));
                self.waiting.entry(element).or_insert_with(|| {
                    self.bytes += ENTRY_BYTES + key.len() + name.len();
                    (mutation.dot, replaced)
                });
            }
        }
    }

    /// Takes the anchors that are causally `stable`, up to about `max_bytes`, and returns their carries.
    /// Returns `None` if there is no such anchor.
    pub fn take_stable(
        &mut self,
        stable: &VersionVector,
        table: &MergedTable,
        has_departed: &dyn Fn(u64) -> bool,
        max_bytes: usize,
    ) -> Option<Vec<Change>> {
        let (mut changes, before) = (Vec::new(), self.bytes);
        for ((key, crdt_kind, name), (anchor, replaced)) in
            self.waiting.extract_if(.., |_, (anchor, _)| stable.covers(*anchor))
        {
            self.bytes -= ENTRY_BYTES + key.len() + name.len();
            let element = table.element(&key, crdt_kind, &name);
            // An expiry may have seen some of the increments, and not the anchor.
            let may_expire = [(CrdtKind::Expiry, &b""[..]), (CrdtKind::FieldExpiry, &name[..])]
                .into_iter()
                .flat_map(|(kind, name)| {
                    element::versions_in(table.element_bytes(&key, kind, name).unwrap_or_default())
                })
                .any(|setting| is_deadline(deadline(setting.value)));
            if !may_expire
                && table.patches(&key).is_none()
                && element.counts(anchor)
                && element.carried_increments(has_departed) == replaced
                && let Some(amount) = element.carried_amount(has_departed)
            {
                let mut observed = element.observed();
                observed.retain(|observed| has_departed(observed.origin));
                changes.push(Change::Carry { key, crdt_kind, name, anchor, amount, observed });
            }
            if before - self.bytes >= max_bytes {
                break;
            }
        }
        (self.bytes < before).then_some(changes)
    }
}
