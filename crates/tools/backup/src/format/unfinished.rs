//! The object from which a restarted command continues an unfinished base. A restore does not need it.

use bytes::{Buf, Bytes};

use super::checkpoint::Checkpoint;
use super::manifest::Manifest;

pub const NAME: &str = "unfinished";

#[derive(Clone, Debug, PartialEq)]
pub struct Unfinished {
    /// Has the number of objects so far, and the time at which the last one was stored.
    pub manifest: Manifest,
    pub checkpoint: Checkpoint,
}

impl Unfinished {
    pub fn encode(&self) -> Bytes {
        let (manifest, checkpoint) = (self.manifest.encode(), self.checkpoint.encode(&self.manifest.id));
        [&(manifest.len() as u32).to_le_bytes()[..], &manifest, &checkpoint].concat().into()
    }

    pub fn decode(mut bytes: Bytes) -> Option<Unfinished> {
        let length = bytes.try_get_u32_le().ok()? as usize;
        let manifest = Manifest::decode(bytes.get(..length)?).ok()?;
        Some(Unfinished { checkpoint: Checkpoint::decode(&manifest.id, &bytes.slice(length..))?, manifest })
    }
}
