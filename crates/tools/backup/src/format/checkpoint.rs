//! The object from which a restarted `follow` continues. It also identifies the cluster's incarnation.
//!
//! It is never encrypted, because `follow` has no secret key. It holds log positions, but no keys or values.

use bytes::{Buf, Bytes};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

pub const NAME: &str = "checkpoint";
pub const MAX_BYTES: u64 = 16 << 20;

#[derive(Clone, Debug, PartialEq)]
pub struct Checkpoint {
    /// The id under which the cluster keeps changes.
    pub follower: u64,
    /// The number of the folder's objects that precede it. The last one ends with a record or a cut.
    pub objects: u64,
    /// As the cluster sent it.
    pub stream: Bytes,
}

/// `id` is the manifest's, so that the checkpoint is valid in no other folder.
fn checksum(id: &str, content: &[u8]) -> [u8; 8] {
    xxh3_64_with_seed(content, xxh3_64(id.as_bytes())).to_le_bytes()
}

impl Checkpoint {
    pub fn encode(&self, id: &str) -> Bytes {
        let mut bytes =
            [&self.follower.to_le_bytes(), &self.objects.to_le_bytes(), &self.stream[..]].concat();
        bytes.extend(checksum(id, &bytes));
        bytes.into()
    }

    pub fn decode(id: &str, bytes: &Bytes) -> Option<Checkpoint> {
        let (mut content, _) =
            bytes.split_last_chunk().filter(|(content, sum)| checksum(id, content) == **sum)?;
        let (follower, objects) = (content.try_get_u64_le().ok()?, content.try_get_u64_le().ok()?);
        Some(Checkpoint { follower, objects, stream: bytes.slice_ref(content) })
    }
}
