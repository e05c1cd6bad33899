//! Writes a Redis 7.0 RDB file incrementally from `DUMP` payloads.

use bytes::{BufMut, BytesMut};
use crc::{Digest, Table};

use super::{CRC64, Dumped, FOOTER_BYTES, STREAM_VERSION, put_string};

const EXPIRY_MS: u8 = 0xfc;
const DATABASE: u8 = 0xfe;
const END: u8 = 0xff;

/// Appends to `out`, which the caller may drain at any time.
pub struct Snapshot(Digest<'static, u64, Table<16>>);

impl Snapshot {
    pub fn begin(out: &mut BytesMut) -> Snapshot {
        let (mut snapshot, start) = (Snapshot(CRC64.digest()), out.len());
        out.extend_from_slice(format!("REDIS{STREAM_VERSION:04}").as_bytes());
        out.extend_from_slice(&[DATABASE, 0]);
        snapshot.0.update(&out[start..]);
        snapshot
    }

    /// Keys must be unique: Redis exits if it loads a duplicate.
    pub fn add(&mut self, key: &[u8], dumped: &Dumped, out: &mut BytesMut) {
        let start = out.len();
        if let Some(at_ms) = dumped.expire_at_ms {
            out.put_u8(EXPIRY_MS);
            out.extend_from_slice(&at_ms.to_le_bytes());
        }
        let (code, value) = dumped.payload[..dumped.payload.len() - FOOTER_BYTES].split_at(1);
        out.extend_from_slice(code);
        let mut name = Vec::with_capacity(key.len() + 5);
        put_string(&mut name, key);
        out.extend_from_slice(&name);
        out.extend_from_slice(value);
        self.0.update(&out[start..]);
    }

    pub fn end(mut self, out: &mut BytesMut) {
        self.0.update(&[END]);
        out.put_u8(END);
        out.extend_from_slice(&self.0.finalize().to_le_bytes());
    }
}
