//! This node's record of the [cluster version](consort_cluster::model::version).

use std::path::Path;
use std::sync::atomic::{AtomicU16, Ordering};

use consort_cluster::Version;
use consort_process::sync::Mutex;

use crate::Error;
use crate::identity::Identity;

/// The highest cluster version that this node has seen active, kept in `node.toml` so that an older binary
/// refuses to start on the data folder.
#[derive(Debug)]
pub struct ActiveVersion {
    active: AtomicU16,
    saved: Mutex<Identity>,
}

impl ActiveVersion {
    pub fn from_identity(identity: &Identity) -> ActiveVersion {
        let active = AtomicU16::new(identity.cluster_version().0);
        ActiveVersion { active, saved: Mutex::new(identity.clone()) }
    }

    pub fn get(&self) -> Version {
        Version(self.active.load(Ordering::Acquire))
    }

    /// Follows the catalogue. The version never falls: a start replays older catalogues first.
    pub fn follow(&self, version: Version) {
        if self.active.fetch_max(version.0, Ordering::AcqRel) < version.0 {
            tracing::info!(%version, "the cluster version is active; older binaries are refused");
        }
    }

    /// Writes the active version to `node.toml` unless it is already there.
    pub fn save(&self, folder: &Path) -> Result<(), Error> {
        let mut saved = self.saved.lock();
        if saved.cluster_version() < self.get() {
            let raised = saved.clone().with_cluster_version(self.get());
            raised.save(folder)?;
            *saved = raised;
        }
        Ok(())
    }

    pub fn admits(&self, name: &str, newest: Version) -> Result<(), Error> {
        check_binary(self.get(), name, newest)
    }
}

/// Checks that a node whose binary supports up to `newest` may be part of the cluster.
pub fn check_binary(active: Version, name: &str, newest: Version) -> Result<(), Error> {
    if newest >= active {
        return Ok(());
    }
    Err(Error::Refused(format!(
        "cluster version {active} is active and the binary of node '{name}' supports only version {newest}: \
         upgrade it"
    )))
}
