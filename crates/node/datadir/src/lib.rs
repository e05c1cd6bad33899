//! The node's data folder: its identity and the small files beside the logs.
#![allow(clippy::disallowed_methods)]

pub mod catalogue_checkpoint;
pub mod damage;
mod error;
pub mod first_start;
pub mod folder_history;
pub mod format;
pub mod identity;
pub mod imports;
pub mod inherited;
pub mod line_file;
pub mod permissions;
pub mod rebuild;
pub mod recovery;
pub mod redis_server;
pub mod removal;
pub mod reshard;
pub mod roster;
pub mod shard_marker;
pub mod unclean_shutdown;
pub mod verdict;
pub mod version;

use std::path::{Path, PathBuf};
use std::{fs, io};

use consort_cluster::Placement;
use consort_storage::FolderLock;
use consort_types::NodeId;
use serde::de::DeserializeOwned;

use crate::catalogue_checkpoint::CatalogueCheckpoint;
pub use crate::error::Error;
use crate::identity::Identity;
use crate::recovery::RecoveryFile;
use crate::roster::Roster;

#[derive(Debug)]
pub struct DataFolder {
    pub identity: Identity,
    pub roster: Roster,
    /// The cluster's initial placement, if this node is a founder.
    pub founding: Option<Placement>,
    /// The number of times the node may have lost unsynced writes ([`crate::unclean_shutdown`]).
    pub losses: u64,
    pub checkpoint: CatalogueCheckpoint,
    pub recovery: RecoveryFile,
    /// The new id of a rebuild that this node asked for, and that the cluster may still admit.
    pub pending_rebuild: Option<NodeId>,
    /// Keeps other processes out of the folder.
    pub lock: FolderLock,
}

/// The folder that holds a worker's log and snapshots.
pub fn shard_folder(data: &Path, index: usize) -> PathBuf {
    data.join(format!("shard-{index}"))
}

/// Returns `None` if the file does not exist.
fn read_text(path: &Path) -> Result<Option<String>, Error> {
    match fs::read_to_string(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        read => read.map(Some).map_err(Error::io("read", path)),
    }
}

fn read_toml<T: DeserializeOwned>(path: &Path) -> Result<Option<T>, Error> {
    read_text(path)?.map(|text| toml::from_str(&text).map_err(Error::damaged(path))).transpose()
}
