//! Rolling upgrades: this node's record of the [cluster version](consort_replication::model::version), and
//! `NODE UPGRADE`.
//!
//! Members are asked for their version with a fresh handshake each time. A stored answer could be out of
//! date, because any member may go back to the previous binary until the upgrade is finalized.

use std::collections::BTreeMap;
use std::path::Path;
use std::rc::Rc;
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::{Mutex, PoisonError};

use consort_core::NodeId;
use consort_replication::Version;
use consort_replication::catalogue::{Catalogue, Change};
use consort_resp::Value;
use tokio::task::JoinSet;

use crate::datadir::identity::Identity;
use crate::peer::link;
use crate::worker::Worker;

/// The highest cluster version that this node has seen active, kept in `node.toml` so that an older binary
/// refuses to start on the data folder.
#[derive(Debug)]
pub struct ActiveVersion {
    active: AtomicU16,
    saved: Mutex<Identity>,
}

impl ActiveVersion {
    /// The version that the data folder records.
    pub fn of(identity: &Identity) -> ActiveVersion {
        let active = AtomicU16::new(identity.cluster_version().0);
        ActiveVersion { active, saved: Mutex::new(identity.clone()) }
    }

    /// The active version.
    pub fn get(&self) -> Version {
        Version(self.active.load(Ordering::Acquire))
    }

    /// Follows the catalogue. The version never falls: a start replays older catalogues first.
    pub fn follow(&self, version: Version, folder: &Path) {
        if self.active.fetch_max(version.0, Ordering::AcqRel) < version.0 {
            tracing::info!(%version, "the cluster version is active; older binaries are refused");
            if let Err(reason) = self.save(folder) {
                tracing::warn!(reason, "the cluster version could not be saved; retrying");
            }
        }
    }

    /// Writes the active version to `node.toml` unless it is already there.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn save(&self, folder: &Path) -> Result<(), String> {
        let mut saved = self.saved.lock().unwrap_or_else(PoisonError::into_inner);
        if saved.cluster_version() < self.get() {
            let raised = saved.clone().with_cluster_version(self.get());
            raised.save(folder)?;
            *saved = raised;
        }
        Ok(())
    }

    /// Checks that a node whose binary supports up to `newest` may be part of the cluster.
    ///
    /// # Errors
    /// Its binary is too old.
    pub fn admits(&self, name: &str, newest: Version) -> Result<(), String> {
        check_binary(self.get(), name, newest)
    }
}

/// See [`ActiveVersion::admits`].
///
/// # Errors
/// The binary is too old.
pub fn check_binary(active: Version, name: &str, newest: Version) -> Result<(), String> {
    if newest >= active {
        return Ok(());
    }
    Err(format!(
        "cluster version {active} is active and the binary of node '{name}' supports only version {newest}: \
         upgrade it"
    ))
}

/// The subcommands of `NODE UPGRADE`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Upgrade {
    /// Reports the active version and the version of each member.
    Status,
    /// Activates this binary's version.
    Finalize,
}

impl Upgrade {
    /// Runs the subcommand.
    ///
    /// # Errors
    /// The error reply, with its prefix.
    pub async fn run(self, worker: &Rc<Worker>) -> Result<Value, String> {
        let answers = probe_members(worker).await;
        let supported: BTreeMap<NodeId, Version> =
            answers.iter().filter_map(|(id, answer)| Some((*id, *answer.as_ref().ok()?))).collect();
        let finalize = Change::Finalize { to: Version::NEWEST, supported };
        if self == Upgrade::Finalize {
            let catalogue = worker.change_catalogue(&|_| Ok(finalize.clone())).await?;
            worker.wait_until_applied(catalogue.epoch).await;
            return Ok(Value::OK);
        }
        let catalogue = worker.node.context.cluster.state().catalogue.clone();
        let catalogue = catalogue.ok_or("CLUSTERDOWN this node has not read the catalogue yet")?;
        let state = match finalize.apply(&catalogue) {
            _ if catalogue.version >= Version::NEWEST => "finalized",
            Ok(_) => "ready",
            Err(_) => "waiting",
        };
        Ok(status(&catalogue, state, &answers))
    }
}

/// Asks all members at once for the newest version that they support.
async fn probe_members(worker: &Rc<Worker>) -> BTreeMap<NodeId, Result<Version, String>> {
    let mut probes = JoinSet::new();
    for link in worker.node.peers.links() {
        let node = worker.node.clone();
        probes.spawn_local(async move { (link.id, link::probe_version(&node, &link).await) });
    }
    let myself = (worker.node.identity.node(), Ok(Version::NEWEST));
    probes.join_all().await.into_iter().chain([myself]).collect()
}

fn status(catalogue: &Catalogue, state: &str, answers: &BTreeMap<NodeId, Result<Version, String>>) -> Value {
    let text = |text: &str| Value::bulk(text.as_bytes().to_vec());
    let number = |version: Version| Value::Integer(version.0.into());
    let mut members: Vec<_> = catalogue.members.iter().collect();
    members.sort_by_key(|(_, member)| &member.name);
    let members = members.into_iter().map(|(id, member)| {
        let (version, error) = match answers.get(id) {
            Some(Ok(version)) => (number(*version), Value::Null),
            Some(Err(reason)) => (Value::Null, text(reason)),
            None => (Value::Null, text("it has only just joined")),
        };
        Value::Map(vec![
            (text("name"), text(&member.name)),
            (text("version"), version),
            (text("error"), error),
        ])
    });
    Value::Map(vec![
        (text("state"), text(state)),
        (text("active_version"), number(catalogue.version)),
        (text("binary_version"), number(Version::NEWEST)),
        (text("members"), Value::Array(members.collect())),
    ])
}
