//! Files of lost writes, which a primary had but its successor does not. Each affected partition has one
//! file, `lost-<partition>`.
//!
//! **Guarantees.** The entries are durable once [`write`] returns. A file is written under a temporary name,
//! synced and renamed, so an existing file is complete. Corruption is reported with the file's name.
//!
//! ```text
//! file   magic "CLOST", version 1, entries (integers are little-endian)
//! entry  body length 4, CRC-32 of the body 4, body
//! body   index 8, term 8, time found 8, acknowledged 1 (0: no, 1: yes, 2: unknown),
//!        keys known 1 (0 or 1), keys if known, payload
//! keys   count 4, then for each: length 4, key, previous fingerprint 16
//! ```

use std::io;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use consort_types::{Lost, Watch};

use crate::disk::{Disk, File, read_exact_at, remove_if_present};
use crate::error::{Damage, Failure, OpenError};
use crate::verify::{self, Layout, Part};

const PREFIX: &str = "lost-";
const TEMP_SUFFIX: &str = ".tmp";
const MAGIC: &[u8; 6] = b"CLOST\x01";
const HEAD_BYTES: usize = 26;

pub(crate) fn name(partition: u32) -> String {
    format!("{PREFIX}{partition:08x}")
}

fn partition_of(name: &str) -> Option<u32> {
    let name = name.strip_suffix(TEMP_SUFFIX).unwrap_or(name);
    let digits = name.strip_prefix(PREFIX)?;
    if digits.len() == 8 { u32::from_str_radix(digits, 16).ok() } else { None }
}

/// The partition of a complete file.
pub(crate) fn finished_partition(name: &str) -> Option<u32> {
    partition_of(name).filter(|_| !name.ends_with(TEMP_SUFFIX))
}

fn encode(entries: &[Lost]) -> Bytes {
    let mut out = BytesMut::from(&MAGIC[..]);
    for lost in entries {
        let mut body = BytesMut::with_capacity(HEAD_BYTES + lost.payload.len());
        body.put_u64_le(lost.index);
        body.put_u64_le(lost.term);
        body.put_u64_le(lost.found_ms);
        body.put_u8(match lost.acknowledged {
            Some(false) => 0,
            Some(true) => 1,
            None => 2,
        });
        body.put_u8(u8::from(lost.before.is_some()));
        if let Some(before) = &lost.before {
            body.put_u32_le(before.len() as u32);
            for watch in before {
                body.put_u32_le(watch.key.len() as u32);
                body.put_slice(&watch.key);
                body.put_u128_le(watch.fingerprint);
            }
        }
        body.put_slice(&lost.payload);
        out.put_u32_le(body.len() as u32);
        out.put_u32_le(crc32fast::hash(&body));
        out.put_slice(&body);
    }
    out.freeze()
}

fn decode_before(body: &mut Bytes) -> Option<Option<Vec<Watch>>> {
    if body.try_get_u8().ok()? == 0 {
        return Some(None);
    }
    let mut before = Vec::new();
    for _ in 0..body.try_get_u32_le().ok()? {
        let length = body.try_get_u32_le().ok()? as usize;
        if length > body.len() {
            return None;
        }
        let key = body.split_to(length);
        before.push(Watch { key, fingerprint: body.try_get_u128_le().ok()? });
    }
    Some(Some(before))
}

fn decode(mut bytes: Bytes) -> Option<Vec<Lost>> {
    if bytes.len() < MAGIC.len() || bytes.split_to(MAGIC.len()) != MAGIC[..] {
        return None;
    }
    let mut entries = Vec::new();
    while !bytes.is_empty() {
        let (length, checksum) = (bytes.try_get_u32_le().ok()? as usize, bytes.try_get_u32_le().ok()?);
        if length < HEAD_BYTES || length > bytes.len() {
            return None;
        }
        let mut body = bytes.split_to(length);
        if crc32fast::hash(&body) != checksum {
            return None;
        }
        entries.push(Lost {
            index: body.get_u64_le(),
            term: body.get_u64_le(),
            found_ms: body.get_u64_le(),
            acknowledged: match body.get_u8() {
                0 => Some(false),
                1 => Some(true),
                2 => None,
                _ => return None,
            },
            before: decode_before(&mut body)?,
            payload: body,
        });
    }
    Some(entries)
}

#[derive(Debug)]
pub(crate) struct LostLayout;

impl Layout for LostLayout {
    fn part(&mut self, offset: u64, head: &[u8; verify::HEAD_BYTES]) -> Result<Part, &'static str> {
        if offset == 0 {
            return head
                .starts_with(MAGIC)
                .then(|| Part::header(MAGIC.len()))
                .ok_or("the header is not valid");
        }
        let mut head = &head[..];
        let length = 8 + u64::from(head.get_u32_le());
        if length < 8 + HEAD_BYTES as u64 {
            return Err("a length is wrong");
        }
        Ok(Part { length, summed: 8..length, seed: 0, crc: head.get_u32_le() })
    }
}

pub(crate) fn file_bytes(entries: &[Lost]) -> u64 {
    let keys = |before: &Vec<Watch>| 4 + before.iter().map(|watch| 20 + watch.key.len()).sum::<usize>();
    let entry = |lost: &Lost| 8 + HEAD_BYTES + lost.before.as_ref().map_or(0, keys) + lost.payload.len();
    (MAGIC.len() + entries.iter().map(entry).sum::<usize>()) as u64
}

/// Durably replaces the partition's lost writes. On [`io::ErrorKind::StorageFull`] nothing was stored; any
/// other error is fatal.
pub(crate) fn write<D: Disk>(disk: &D, partition: u32, entries: &[Lost]) -> Result<(), Failure> {
    if entries.is_empty() {
        return remove(disk, partition);
    }
    let name = name(partition);
    let unfinished = format!("{name}{TEMP_SUFFIX}");
    let bytes = encode(entries);
    let file = disk.open(&unfinished, true).map_err(Failure::during("create", &unfinished))?;
    let written = file.set_length(0).and_then(|()| file.write_at(0, &bytes));
    if let Err(error) = written {
        if error.kind() == io::ErrorKind::StorageFull {
            disk.remove(&unfinished).map_err(Failure::during("remove", &unfinished))?;
        }
        return Err(Failure::during("write", &unfinished)(error));
    }
    file.sync().map_err(Failure::during("sync", &unfinished))?;
    disk.rename(&unfinished, &name).map_err(Failure::during("rename", &unfinished))?;
    disk.sync_folder().map_err(Failure::during("sync", "folder"))
}

/// Removes temporary files left by a crash, whose entries are still in the log.
pub(crate) fn read_all<D: Disk>(disk: &D) -> Result<Vec<(u32, Vec<Lost>)>, OpenError> {
    let mut found = Vec::new();
    let mut names = disk.list().map_err(Failure::during("list", "folder"))?;
    names.sort();
    for name in names {
        let Some(partition) = partition_of(&name) else { continue };
        if name.ends_with(TEMP_SUFFIX) {
            disk.remove(&name).map_err(Failure::during("remove", &name))?;
            continue;
        }
        let file = disk.open(&name, false).map_err(Failure::during("open", &name))?;
        let length = file.length().map_err(Failure::during("read", &name))?;
        let mut bytes = vec![0; length as usize];
        read_exact_at(&file, 0, &mut bytes).map_err(Failure::during("read", &name))?;
        let Some(entries) = decode(bytes.into()) else {
            return Err(Damage::new(name, 0, "the lost-write records are corrupt").into());
        };
        found.push((partition, entries));
    }
    Ok(found)
}

/// All errors are fatal.
pub(crate) fn remove<D: Disk>(disk: &D, partition: u32) -> Result<(), Failure> {
    // Remove by name, because listing the folder would need a free file descriptor.
    for suffix in ["", TEMP_SUFFIX] {
        let name = format!("{PREFIX}{partition:08x}{suffix}");
        remove_if_present(disk, &name).map_err(Failure::during("remove", &name))?;
    }
    disk.sync_folder().map_err(Failure::during("sync", "folder"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::MemoryDisk;

    fn lost(index: u64, acknowledged: Option<bool>) -> Lost {
        let payload = Bytes::from(vec![7; index as usize]);
        let watch = Watch { key: Bytes::from_static(b"key"), fingerprint: 1 << 100 };
        let before = acknowledged.map(|_| vec![watch; index as usize % 3]);
        Lost { index, term: 3, acknowledged, found_ms: 1 << 40, payload, before }
    }

    #[test]
    fn lost_writes_persist_until_removed() {
        let disk = MemoryDisk::new();
        let entries = vec![lost(5, Some(true)), lost(6, Some(false)), lost(7, None)];
        write(&disk, 9, &entries).unwrap();
        write(&disk, 10, &[lost(1, None)]).unwrap();
        disk.crash(1);
        let found = read_all(&disk).unwrap();
        assert_eq!(found, [(9, entries), (10, vec![lost(1, None)])]);
        write(&disk, 9, &[lost(20, None)]).unwrap();
        assert_eq!(
            read_all(&disk).unwrap()[0],
            (9, vec![lost(20, None)]),
            "a write replaces earlier entries"
        );
        write(&disk, 9, &[]).unwrap();
        assert_eq!(read_all(&disk).unwrap(), [(10, vec![lost(1, None)])]);
    }

    #[test]
    fn corruption_is_detected() {
        let whole = encode(&[lost(5, Some(true)), lost(30, None)]);
        assert_eq!(decode(whole.clone()), Some(vec![lost(5, Some(true)), lost(30, None)]));
        let cuts = (0..whole.len()).filter(|&length| decode(whole.slice(..length)).is_some());
        let first = encode(&[lost(5, Some(true))]).len();
        assert_eq!(cuts.collect::<Vec<_>>(), [MAGIC.len(), first], "only whole entries");
        for offset in 0..whole.len() {
            let mut bytes = whole.to_vec();
            bytes[offset] ^= 0x10;
            assert_eq!(decode(bytes.into()), None, "byte {offset}");
        }
    }

    /// Pins the bytes of a released format.
    #[test]
    fn version_1_is_still_read() {
        let bytes =
            b"CLOST\x01\x1b\0\0\0\x90\x81\x6b\x9c\x05\0\0\0\0\0\0\0\x03\0\0\0\0\0\0\0\x09\0\0\0\0\0\0\0\x01\0p";
        let entry = Lost {
            index: 5,
            term: 3,
            acknowledged: Some(true),
            found_ms: 9,
            payload: Bytes::from_static(b"p"),
            before: None,
        };
        assert_eq!(&encode(std::slice::from_ref(&entry))[..], &bytes[..]);
        assert_eq!(decode(Bytes::from_static(bytes)), Some(vec![entry]));
    }
}
