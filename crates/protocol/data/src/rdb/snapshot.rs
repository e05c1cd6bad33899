//! Writes a Redis 7.0 RDB file incrementally from `DUMP` payloads.

use bytes::{BufMut, BytesMut};
use crc::{Digest, Table};

use super::opcode::{AUXILIARY, DATABASE, END, EXPIRE_MS, FUNCTION};
use super::{CRC64, Dumped, FOOTER_BYTES, STREAM_VERSION, put_length, put_string};

/// Appends to `out`, which the caller may drain at any time.
pub struct Snapshot {
    checksum: Digest<'static, u64, Table<16>>,
    selected: u16,
}

impl Snapshot {
    pub fn begin(out: &mut BytesMut) -> Snapshot {
        let (mut snapshot, start) = (Snapshot { checksum: CRC64.digest(), selected: 0 }, out.len());
        out.extend_from_slice(format!("REDIS{STREAM_VERSION:04}").as_bytes());
        out.extend_from_slice(&[DATABASE, 0]);
        snapshot.checksum.update(&out[start..]);
        snapshot
    }

    /// Records the time of the data, as Redis does.
    pub fn add_time(&mut self, time_ms: u64, out: &mut BytesMut) {
        self.add_strings(AUXILIARY, &[b"ctime", (time_ms / 1000).to_string().as_bytes()], out);
    }

    pub fn add_library(&mut self, text: &[u8], out: &mut BytesMut) {
        self.add_strings(FUNCTION, &[text], out);
    }

    fn add_strings(&mut self, opcode: u8, strings: &[&[u8]], out: &mut BytesMut) {
        let mut item = vec![opcode];
        strings.iter().for_each(|string| put_string(&mut item, string));
        self.checksum.update(&item);
        out.extend_from_slice(&item);
    }

    /// Takes stored keys, in any order. They must be unique: Redis exits if it loads a duplicate.
    pub fn add(&mut self, key: &[u8], dumped: &Dumped, out: &mut BytesMut) {
        let (start, (database, key)) = (out.len(), crate::database::split(key));
        if std::mem::replace(&mut self.selected, database) != database {
            let mut item = vec![DATABASE];
            put_length(&mut item, database.into());
            out.extend_from_slice(&item);
        }
        if let Some(at_ms) = dumped.expire_at_ms {
            out.put_u8(EXPIRE_MS);
            out.extend_from_slice(&at_ms.to_le_bytes());
        }
        let (code, value) = dumped.payload[..dumped.payload.len() - FOOTER_BYTES].split_at(1);
        out.extend_from_slice(code);
        let mut name = Vec::with_capacity(key.len() + 5);
        put_string(&mut name, key);
        out.extend_from_slice(&name);
        out.extend_from_slice(value);
        self.checksum.update(&out[start..]);
    }

    pub fn end(mut self, out: &mut BytesMut) {
        self.checksum.update(&[END]);
        out.put_u8(END);
        out.extend_from_slice(&self.checksum.finalize().to_le_bytes());
    }
}
