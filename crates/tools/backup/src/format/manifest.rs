//! The manifest, whose presence marks a backup's base as complete.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::{CONTINUATION_VERSION, DecodeError, ENCRYPTED_VERSION, VERSION, check_version};

pub const NAME: &str = "manifest.json";
pub const MAX_BYTES: u64 = 64 << 10;

/// The checksum covers the compact JSON of these fields in this order, so any change needs a new format.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Manifest {
    /// The name that the backup's folder was given. The folder may be renamed.
    pub id: String,
    pub cluster: String,
    /// The version of the program that wrote the backup.
    pub release: String,
    pub origin: Origin,
    /// The cluster's time at the base's cut.
    pub time_ms: u64,
    /// The number of objects in the base.
    pub objects: u64,
    /// The beginnings of the public keys to which the objects are encrypted. Absent in format 1.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub recipients: Vec<String>,
    /// Only in format 3.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub continues: Option<Continues>,
}

/// A continuation's records follow this many objects of the folder whose manifest has this id.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Continues {
    pub id: String,
    pub objects: u64,
}

/// The command that made a backup.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Origin {
    Create,
    Follow,
    Save,
}

#[derive(Serialize, Deserialize)]
struct File<T> {
    format: u64,
    checksum: String,
    backup: T,
}

impl Manifest {
    pub fn encode(&self) -> Bytes {
        let file = File { format: self.format(), checksum: self.checksum(), backup: self };
        (serde_json::to_string_pretty(&file).expect("strings and numbers always encode") + "\n").into()
    }

    /// An error continues a sentence that begins with the manifest's name.
    pub fn decode(bytes: &[u8]) -> Result<Manifest, DecodeError> {
        let damaged = |error: serde_json::Error| DecodeError::Damaged(format!("is damaged: {error}"));
        let file: serde_json::Value = serde_json::from_slice(bytes).map_err(damaged)?;
        check_version(
            file["format"].as_u64().ok_or("is damaged: it names no format")?,
            CONTINUATION_VERSION,
        )?;
        let File::<Manifest> { format, checksum, backup } = serde_json::from_value(file).map_err(damaged)?;
        if checksum != backup.checksum() {
            return Err("is damaged: its checksum is wrong".into());
        }
        if format != backup.format() {
            return Err("is damaged: its fields are those of another format".into());
        }
        if backup.objects == 0 {
            return Err("is damaged: it lists no objects".into());
        }
        Ok(backup)
    }

    pub fn is_encrypted(&self) -> bool {
        !self.recipients.is_empty()
    }

    fn format(&self) -> u64 {
        u64::from(match self.continues {
            Some(_) => CONTINUATION_VERSION,
            None if self.is_encrypted() => ENCRYPTED_VERSION,
            None => VERSION,
        })
    }

    fn checksum(&self) -> String {
        format!("{:016x}", xxh3_64(&serde_json::to_vec(self).expect("strings and numbers always encode")))
    }
}
