//! Held keys: expired keys whose content stays, because an absent replica may have renewed them in time.
//!
//! Instead of deleting it, a replica repeats the expiry with a flag. For clients the key is then deleted: its
//! event has been sent, and no count includes it. A renewal wins over that expiry as over any repeated one.

use bytes::Bytes;

use super::field_expiry::held_in;
use super::key_set::KeySet;
use super::{CrdtKind, MergedTable};
use crate::table::Position;

/// Added to the time under which a held key is indexed, so that scans for expired keys never meet it.
pub(super) const HELD_OFFSET_MS: u64 = 1 << 63;

#[derive(Debug, Default)]
pub(super) struct Held {
    /// The keys with an expiry whose whole value is held.
    pub expiring: KeySet,
    /// The hashes without an expiry whose fields are all held.
    emptied: KeySet,
    /// The hashes with any held field.
    pub hashes: KeySet,
}

impl Held {
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.expiring.is_empty() && self.hashes.is_empty()
    }
}

impl MergedTable {
    pub fn is_held(&self, key: &[u8]) -> bool {
        self.expiry(key).is_some_and(|expiry| expiry.expire_at_ms >= Some(HELD_OFFSET_MS))
    }

    /// Whether the key or all its fields are held, and no concurrent write has outlived the expiry.
    pub fn is_reported_expired(&self, key: &[u8]) -> bool {
        let is_hidden = |(name, _): (&[u8], _)| self.is_field_reported_expired(key, name);
        (self.held.expiring.contains(key) || self.held.emptied.contains(key))
            && match self.is_held(key) {
                true => self.visible_expire_at_ms(key, 0) == Some(0),
                false => {
                    !self.holds_several_types(key) && self.stored_elements(key, CrdtKind::Hash).all(is_hidden)
                }
            }
    }

    /// Whether clients have been told that this element has expired.
    pub(super) fn is_element_reported_expired(&self, key: &[u8], crdt_kind: CrdtKind, name: &[u8]) -> bool {
        match crdt_kind {
            CrdtKind::FieldExpiry if self.element_bytes(key, CrdtKind::Hash, name).is_some() => false,
            CrdtKind::Hash | CrdtKind::FieldExpiry => {
                self.is_field_reported_expired(key, name) && !self.holds_several_types(key)
            }
            _ => false,
        }
    }

    /// Those that expired by `until_ms`, earliest first.
    pub fn held_keys(&self, until_ms: u64) -> impl Iterator<Item = Bytes> {
        let start = Some((HELD_OFFSET_MS - 1, Position::MAX));
        self.table_of(CrdtKind::Expiry).expired_after(start, HELD_OFFSET_MS | until_ms).map(|(_, key)| key)
    }

    pub fn held_count(&self) -> usize {
        self.held.expiring.count() + self.held.emptied.count()
    }

    pub fn held_count_in(&self, database: u16) -> usize {
        self.held.expiring.count_in(database) + self.held.emptied.count_in(database)
    }

    pub(super) fn recount_held(&mut self, key: &[u8]) {
        let has_fields = self.field_expiries(key).is_some_and(|expiries| held_in(expiries).next().is_some());
        self.held.hashes.set(key, has_fields);
        let is_whole =
            (self.is_held(key) && self.has_value(key)) || (has_fields && self.has_only_held_fields(key));
        let has_expiry = self.expire_at_ms(key).is_some();
        self.held.expiring.set(key, is_whole && has_expiry);
        self.held.emptied.set(key, is_whole && !has_expiry);
    }
}
