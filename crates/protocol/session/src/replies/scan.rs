//! Joins the replies of consecutive partitions to one `SCAN`, so that a small database takes one call.
//! A large `KEYS` is such a call that continues to the end.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use consort_cluster::Placement;
use consort_data::database::stored;
use consort_data::errors::REPLY_TOO_LARGE;
use consort_data::mutation::MAX_STRING_BYTES;
use consort_data::route::ScanGeneration;
use consort_data::slot::key_slot;
use consort_resp::{Value, encode_bulk};

/// The keys that one call of `SCAN` has collected so far.
#[derive(Debug)]
pub struct ScanProgress {
    pub keys: Vec<Value>,
    /// The cursor at which the call continues.
    pub cursor: Bytes,
    /// The `COUNT` of the call.
    pub count: usize,
    /// The number of partitions that the call has finished.
    pub partitions: usize,
    /// Set for `KEYS`, whose keys go here.
    pub listing: Option<Box<Listing>>,
    /// Set for `CLUSTERSCAN`, which covers all nodes whatever the scan scope.
    pub ignores_scope: bool,
    /// The `SLOT` of a `CLUSTERSCAN`.
    pub slot: Option<u16>,
    /// Both are from the placement with which the last page was routed.
    pub generation: ScanGeneration,
    pub switched_at: u16,
}

/// The reply of a `KEYS`. Each page is encoded as it arrives, so that no step handles millions of values.
#[derive(Debug)]
pub struct Listing {
    /// Starts with room for the array's header.
    encoded: BytesMut,
    count: usize,
    key_bytes: u64,
}

const HEADER_BYTES: usize = 24;

impl Default for Listing {
    fn default() -> Self {
        Listing { encoded: BytesMut::zeroed(HEADER_BYTES), count: 0, key_bytes: 0 }
    }
}

impl Listing {
    fn extend(&mut self, keys: &[Value]) {
        for key in keys {
            let Value::Bulk(key) = key else { continue };
            encode_bulk(key, &mut self.encoded);
            self.count += 1;
            self.key_bytes += key.len() as u64;
        }
    }

    fn into_reply(mut self) -> Value {
        let header = format!("*{}\r\n", self.count);
        let start = HEADER_BYTES - header.len();
        self.encoded[start..HEADER_BYTES].copy_from_slice(header.as_bytes());
        let reply = self.encoded.freeze().slice(start..);
        Value::Encoded(Arc::new([reply.clone(), reply]))
    }
}

/// One call visits this many partitions, or `COUNT` if that is more.
const MAX_PARTITIONS: usize = 128;

impl ScanProgress {
    pub fn new(cursor: Bytes, count: usize) -> ScanProgress {
        ScanProgress {
            keys: Vec::new(),
            cursor,
            count,
            partitions: 0,
            listing: None,
            ignores_scope: false,
            slot: None,
            generation: ScanGeneration::default(),
            switched_at: 0,
        }
    }

    /// Starts again if a keyspace move could make it miss keys, or make `KEYS` repeat some.
    pub fn follow(&mut self, placement: &Placement) {
        self.cursor = placement.scan_generation.resume(&self.generation.mark(self.cursor.clone()));
        if self.listing.is_some() && self.switched_at != placement.switched_at {
            (self.cursor, self.listing) = ("0".into(), Some(Box::default()));
        }
        (self.generation, self.switched_at) = (placement.scan_generation, placement.switched_at);
    }

    /// Adds a partition's reply. `next` is the first cursor of the next partition, if there is one. Returns
    /// the client's reply, or the progress if the call continues there.
    pub fn add(
        mut self,
        reply: Value,
        next: Option<Bytes>,
        may_continue: bool,
    ) -> Result<Value, ScanProgress> {
        let Value::Array(mut parts) = reply else {
            // The next call reports the error, if it persists.
            return Ok(if self.partitions == 0 || self.listing.is_some() {
                reply
            } else {
                self.into_reply()
            });
        };
        let [Value::Bulk(cursor), Value::Array(keys)] = &mut parts[..] else {
            return Ok(Value::Array(parts));
        };
        let next = next.filter(|next| cursor == "0" || cursor == next);
        if let Some(listing) = &mut self.listing {
            listing.extend(keys);
            if listing.key_bytes > MAX_STRING_BYTES {
                return Ok(REPLY_TOO_LARGE);
            }
            self.cursor = next.unwrap_or_else(|| cursor.clone());
            return if may_continue && self.cursor != "0" { Err(self) } else { Ok(self.into_reply()) };
        }
        if let Some(slot) = self.slot {
            keys.retain(|key| matches!(key, Value::Bulk(name) if key_slot(&stored(0, name)) == slot));
        }
        self.keys.append(keys);
        self.partitions += 1;
        let has_room = self.keys.len() < self.count && self.partitions < self.count.max(MAX_PARTITIONS);
        let continues = may_continue && has_room && next.is_some();
        self.cursor = next.unwrap_or_else(|| cursor.clone());
        if continues { Err(self) } else { Ok(self.into_reply()) }
    }

    pub fn into_reply(self) -> Value {
        match self.listing {
            Some(listing) => listing.into_reply(),
            None => {
                Value::Array(vec![Value::Bulk(self.generation.mark(self.cursor)), Value::Array(self.keys)])
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listing_starts_again_after_a_move() {
        let page = |cursor| Value::Array(vec![Value::bulk(cursor), Value::Array(vec![Value::bulk("k")])]);
        let mut placement = Placement::with_equal_ranges(1);
        let progress = ScanProgress { listing: Some(Box::default()), ..ScanProgress::new("0".into(), 1) };
        let mut progress = progress.add(page("64"), None, true).unwrap_err();
        progress.follow(&placement);
        assert_eq!(progress.cursor, "64");

        placement.switched_at += 1;
        progress.follow(&placement);
        assert_eq!(progress.cursor, "0");
        let Ok(Value::Encoded(reply)) = progress.add(page("0"), None, true) else { panic!("no reply") };
        assert_eq!(reply[0], "*1\r\n$1\r\nk\r\n");
    }
}
