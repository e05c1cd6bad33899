//! An object: one chunk, compressed and checksummed, with a header that fixes its place in one backup.

use bytes::{Buf, BufMut, Bytes};
use xxhash_rust::xxh3::xxh3_64;

use super::frames::{CHUNK_BYTES, Chunk};
use super::{DecodeError, VERSION, check_version};

/// zstd grows incompressible input by less than 1 %.
pub const MAX_BYTES: u64 = (CHUNK_BYTES + CHUNK_BYTES / 64) as u64;
const MAGIC: &[u8; 8] = b"CNSRTBAK";
const HEADER_BYTES: usize = 44;
const CHECKSUM_BYTES: usize = 8;
/// The fastest regular level, since a backup often shares its processors with a node.
const ZSTD_LEVEL: i32 = 1;

/// An object's name. Names are computed, never read from a manifest, so no backup can refer to other files.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Name {
    Base {
        sequence: u64,
    },
    /// The time is in the name so that listing a backup shows its restore points.
    Changes {
        sequence: u64,
        cut_ms: Option<u64>,
    },
}

impl Name {
    pub fn parse(text: &str) -> Option<Name> {
        let mut parts = text.split('-');
        let (kind, sequence) = (parts.next()?, parts.next()?.parse().ok()?);
        let name = match kind {
            "base" => Name::Base { sequence },
            _ => Name::Changes { sequence, cut_ms: parts.next().and_then(|time| time.parse().ok()) },
        };
        (name.to_string() == text).then_some(name)
    }

    pub fn sequence(self) -> u64 {
        let (Name::Base { sequence } | Name::Changes { sequence, .. }) = self;
        sequence
    }

    pub fn cut_ms(self) -> Option<u64> {
        match self {
            Name::Base { .. } => None,
            Name::Changes { cut_ms, .. } => cut_ms,
        }
    }
}

impl std::fmt::Display for Name {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Name::Base { sequence } => write!(f, "base-{sequence:08}"),
            Name::Changes { sequence, cut_ms: None } => write!(f, "changes-{sequence:08}"),
            Name::Changes { sequence, cut_ms: Some(time) } => write!(f, "changes-{sequence:08}-{time}"),
        }
    }
}

/// `id` is the backup's.
pub fn encode(id: &str, sequence: u64, chunk: &Chunk) -> std::io::Result<Bytes> {
    let compressed = zstd::bulk::compress(&chunk.bytes, ZSTD_LEVEL)?;
    let mut object = Vec::with_capacity(HEADER_BYTES + compressed.len() + CHECKSUM_BYTES);
    object.put_slice(MAGIC);
    object.put_u32_le(VERSION);
    object.put_u32_le(compressed.len() as u32);
    object.put_u32_le(chunk.bytes.len() as u32);
    object.put_u64_le(xxh3_64(id.as_bytes()));
    object.put_u64_le(sequence);
    object.put_u64_le(chunk.cut_ms.unwrap_or(0));
    object.put_slice(&compressed);
    object.put_u64_le(xxh3_64(&object));
    Ok(object.into())
}

/// Returns the chunk's bytes. An error continues a sentence that begins with the object's name.
pub fn decode(id: &str, name: Name, object: &[u8]) -> Result<Vec<u8>, DecodeError> {
    if !object.starts_with(&MAGIC[..object.len().min(MAGIC.len())]) {
        return Err("is damaged: it does not begin like a backup object".into());
    }
    if object.len() < HEADER_BYTES + CHECKSUM_BYTES {
        return Err(DecodeError::Damaged(format!("is truncated: it has only {} bytes", object.len())));
    }
    let (content, mut checksum) = object.split_at(object.len() - CHECKSUM_BYTES);
    let (mut header, compressed) = content[MAGIC.len()..].split_at(HEADER_BYTES - MAGIC.len());
    let (version, compressed_bytes) = (header.get_u32_le(), header.get_u32_le() as usize);
    if checksum.get_u64_le() != xxh3_64(content) {
        return Err(match compressed_bytes.saturating_sub(compressed.len()) {
            0 => "is damaged: its checksum is wrong".into(),
            missing => DecodeError::Damaged(format!("is truncated or damaged: {missing} bytes are missing")),
        });
    }
    check_version(version.into(), VERSION)?;
    let chunk_bytes = header.get_u32_le() as usize;
    if header.get_u64_le() != xxh3_64(id.as_bytes()) {
        return Err("belongs to another backup".into());
    }
    let (sequence, cut_ms) = (header.get_u64_le(), Some(header.get_u64_le()).filter(|time| *time != 0));
    let actual = match name {
        Name::Base { .. } => Name::Base { sequence },
        Name::Changes { .. } => Name::Changes { sequence, cut_ms },
    };
    if actual != name {
        return Err(DecodeError::Damaged(format!("has the content of {actual}")));
    }
    match zstd::bulk::decompress(compressed, chunk_bytes.min(CHUNK_BYTES)) {
        Ok(chunk) if chunk.len() == chunk_bytes => Ok(chunk),
        _ => Err("is damaged: it does not decompress to its recorded size".into()),
    }
}
