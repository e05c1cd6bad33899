//! Held keys: expired keys whose content stays, because an absent replica may have renewed them in time.
//!
//! Instead of deleting it, a replica repeats the expiry with a flag. For clients the key is then deleted: its
//! event has been sent, and no count includes it. A renewal wins over that expiry as over any repeated one.

use bytes::Bytes;

use super::{CrdtKind, MergedTable};
use crate::table::Position;

/// Added to the time under which a held key is indexed, so that scans for expired keys never meet it.
pub(super) const HELD_OFFSET_MS: u64 = 1 << 63;

impl MergedTable {
    pub fn is_held(&self, key: &[u8]) -> bool {
        self.expiry(key).is_some_and(|expiry| expiry.expire_at_ms >= Some(HELD_OFFSET_MS))
    }

    /// Those that expired by `until_ms`, earliest first.
    pub fn held_keys(&self, until_ms: u64) -> impl Iterator<Item = Bytes> {
        let start = Some((HELD_OFFSET_MS - 1, Position::MAX));
        self.table_of(CrdtKind::Expiry).expired_after(start, HELD_OFFSET_MS | until_ms).map(|(_, key)| key)
    }

    pub fn held_count(&self) -> usize {
        self.held.count()
    }

    pub fn held_count_in(&self, database: u16) -> usize {
        self.held.count_in(database)
    }

    pub(super) fn recount_held(&mut self, key: &[u8]) {
        let is_counted = self.is_held(key) && self.has_value(key);
        self.held.set(key, is_counted);
    }
}
