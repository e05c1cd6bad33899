//! Writes hashes with field expiry in the format of Redis 7.4, and takes such payloads apart for servers that
//! cannot read it.

use bytes::Bytes;

use super::code::{EXPIRING_HASH, HASH};
use super::{Dumped, Reader, Restored, VERSION, append_footer, complete, put_length, put_number, put_string};
use crate::collection::block;
use crate::view::FoundCollection;

/// The RDB version of Redis 7.4.
const FIELD_EXPIRY_VERSION: u16 = 12;

/// The whole payload; `None` if no field expires.
pub(super) fn write(hash: &FoundCollection<'_>, ahead_ms: u64) -> Option<Vec<u8>> {
    if !hash.may_expire_fields() {
        return None;
    }
    let shifted = |at_ms: u64| at_ms.saturating_sub(ahead_ms);
    let first_ms = shifted(hash.fields().filter_map(|field| field.expire_at_ms).min()?);
    let mut out = vec![EXPIRING_HASH];
    out.extend_from_slice(&first_ms.to_le_bytes());
    put_length(&mut out, hash.len());
    for field in hash.fields() {
        put_number(&mut out, field.expire_at_ms.map_or(0, |at_ms| shifted(at_ms) - first_ms + 1));
        put_string(&mut out, field.name);
        put_string(&mut out, field.value);
    }
    Some(append_footer(out, FIELD_EXPIRY_VERSION))
}

impl Dumped {
    pub fn has_field_expiry(&self) -> bool {
        self.payload.first() == Some(&EXPIRING_HASH)
    }

    /// Leaves a hash that any Redis or Valkey can read, and returns the times and names of the fields that
    /// expire, earliest first.
    pub fn take_field_expiries(&mut self) -> Vec<(u64, Bytes)> {
        let read = || complete(Reader::for_payload(&self.payload).ok()?.0.value()).ok();
        let Some(Restored::Collection(_, content)) = self.has_field_expiry().then(read).flatten() else {
            return Vec::new();
        };
        let (mut out, mut expiries) = (vec![HASH], Vec::new());
        put_length(&mut out, block::fields(&content).count());
        for field in block::fields(&content) {
            put_string(&mut out, field.name);
            put_string(&mut out, field.value);
            expiries.extend(field.expire_at_ms.map(|at_ms| (at_ms, Bytes::copy_from_slice(field.name))));
        }
        self.payload = append_footer(out, VERSION).into();
        expiries.sort_unstable();
        expiries
    }
}
