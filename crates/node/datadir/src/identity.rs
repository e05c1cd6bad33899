//! The node's identity, stored as `node.toml` in its data folder.
//!
//! Formatting the folder creates the identity; only its version and shards change afterwards. A node that
//! returned empty under its old identity could break that identity's promises (votes, acknowledged writes),
//! so it is admitted as a new member under a *new* one ([`crate::first_start`]). Each formatting draws a
//! random *format id*. Peers store it with the node id (see [`crate::roster`]) and reject a node whose
//! folder has another.
//!
//! The founders are the nodes listed in a new cluster's configuration. That list determines the initial
//! placement, stored in `founding.toml`, so it must be the same on all of them ([`FoundingParams`]). Later
//! nodes join through a member and adopt the founders' parameters, which therefore identify the cluster.
//!
//! Founders' ids are derived from the cluster and node names, so that all agree on the initial members
//! without communicating.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use consort_cluster::Version;
use consort_cluster::model::shard_layout::{ShardLayout, Spread};
use consort_config::{Config, NodeConfig};
use consort_process::{file_copies, random};
use consort_types::{NodeId, PartitionId};
use serde::{Deserialize, Serialize};

use crate::Error;

/// The decisions that only an operator may make, because they can lose data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StartFlags {
    /// Discards the data folder's contents. The node returns under a new identity, through any known peer,
    /// and fetches its data again.
    pub rebuild: bool,
    /// Continues as the only member if no other answers. This happens only once, so it may stay in a start
    /// script.
    pub force_new_cluster: bool,
}

/// The contents of `node.toml`.
#[derive(Serialize, Deserialize)]
struct Stored {
    #[serde(flatten)]
    identity: Identity,
    separated: Option<BTreeSet<PartitionId>>,
}

/// Handshakes carry it too, so its serialized fields are fixed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// The data folder's layout version, one above the cluster version.
    pub version: u32,
    pub cluster: String,
    pub name: String,
    #[serde(with = "hexadecimal")]
    pub node: u64,
    /// Random for each formatting of the folder.
    #[serde(with = "hexadecimal")]
    pub format: u64,
    /// The initial number of partitions.
    pub partitions: u32,
    /// Each worker has its own log.
    pub workers: u32,
    /// [`Spread::separated`]. `None` if the groups are where releases before cluster version 3 look for them.
    #[serde(skip)]
    pub separated: Option<BTreeSet<PartitionId>>,
    /// The initial number of replicas of each partition.
    pub replication_factor: u32,
    /// The name, zone and weight of each founder, sorted ([`founder`]).
    pub nodes: Vec<String>,
    pub created_ms: u64,
    /// Whether formatting is unfinished. A start that finds this set must finish it.
    pub rebuilding: bool,
    /// Whether the node joined an existing cluster rather than founding it.
    pub joined: bool,
}

impl Identity {
    pub fn node(&self) -> NodeId {
        NodeId(self.node)
    }

    /// The highest cluster version that the data folder has seen active.
    pub fn cluster_version(&self) -> Version {
        Version(self.version.saturating_sub(1) as u16)
    }

    pub fn shard_layout(&self) -> ShardLayout {
        self.separated.clone().map_or(ShardLayout::ByInitialPartition, |separated| {
            ShardLayout::Spread(Arc::new(Spread { founded: self.partitions, separated }))
        })
    }

    pub fn with_cluster_version(self, version: Version) -> Identity {
        Identity { version: layout_version(version), ..self }
    }

    pub fn new(config: &Config, node: NodeId, now_ms: u64) -> Identity {
        Identity {
            version: layout_version(Version::OLDEST),
            cluster: config.cluster.clone(),
            name: config.node.clone(),
            node: node.0,
            format: random::number(),
            partitions: config.founding_partitions(),
            workers: config.workers() as u32,
            separated: None,
            replication_factor: config.replication_factor as u32,
            nodes: founders(config),
            created_ms: now_ms,
            rebuilding: false,
            joined: false,
        }
    }

    /// `None` if `folder` has no `node.toml`.
    pub fn load(folder: &Path) -> Result<Option<Identity>, Error> {
        Identity::read(path(folder))
    }

    pub fn load_pending(folder: &Path) -> Result<Option<Identity>, Error> {
        Identity::read(pending_path(folder))
    }

    fn read(path: PathBuf) -> Result<Option<Identity>, Error> {
        let damaged = |error: &dyn std::fmt::Display| {
            Error::Damaged(format!(
                "{} is damaged or incomplete, which --rebuild repairs: {error}",
                path.display()
            ))
        };
        let text = match fs::read_to_string(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::InvalidData => return Err(damaged(&error)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(Error::io("read", &path)(error)),
        };
        let Stored { identity, separated } = toml::from_str(&text).map_err(|error| damaged(&error))?;
        let identity = Identity { separated, ..identity };
        let (oldest, newest) = (layout_version(Version::V1), layout_version(Version::NEWEST));
        if !(oldest..=newest).contains(&identity.version) {
            return Err(Error::Refused(format!(
                "{} is of version {}; this program understands versions {oldest} to {newest}",
                path.display(),
                identity.version
            )));
        }
        Ok(Some(identity))
    }

    /// Durably writes `node.toml`.
    pub fn save(&self, folder: &Path) -> Result<(), Error> {
        self.write(&path(folder))
    }

    /// Durably stores the identity of a pending join request. The existing `node.toml` stays valid until the
    /// node is admitted.
    pub fn save_pending(&self, folder: &Path) -> Result<(), Error> {
        self.write(&pending_path(folder))
    }

    pub fn remove_pending(folder: &Path) {
        let _ = fs::remove_file(pending_path(folder));
    }

    fn write(&self, path: &Path) -> Result<(), Error> {
        let stored = Stored { identity: self.clone(), separated: self.separated.clone() };
        let text = toml::to_string(&stored).map_err(Error::encoding("the identity"))?;
        replace_file(path, text.as_bytes())
    }

    /// Fails if a setting that is fixed at formatting differs from the configuration.
    pub fn check(&self, config: &Config) -> Result<(), Error> {
        let differs = |field: &str, stored: &dyn std::fmt::Display, configured: &dyn std::fmt::Display| {
            Err(Error::Refused(format!(
                "{}: the data folder was formatted with {field} = {stored}, the configuration says {configured}. \
                 Correct the configuration, or use another data folder. To join another cluster without this \
                 data, move the folder away",
                path(&config.data).display()
            )))
        };
        if self.cluster != config.cluster {
            return differs("cluster", &self.cluster, &config.cluster);
        }
        if self.name != config.node {
            return differs("name", &self.name, &config.node);
        }
        Ok(())
    }

    pub fn founding_params(&self) -> FoundingParams {
        FoundingParams {
            cluster: self.cluster.clone(),
            partitions: self.partitions,
            replication_factor: self.replication_factor,
            nodes: self.nodes.clone(),
        }
    }
}

/// The parameters that determine the initial placement, and so must be the same on all nodes of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FoundingParams {
    pub cluster: String,
    pub partitions: u32,
    pub replication_factor: u32,
    pub nodes: Vec<String>,
}

impl FoundingParams {
    /// The error names the first field that differs.
    pub fn check_same(&self, other: &FoundingParams) -> Result<(), Error> {
        let fields = |params: &FoundingParams| {
            [
                ("cluster", params.cluster.clone()),
                ("partitions", params.partitions.to_string()),
                ("replication_factor", params.replication_factor.to_string()),
                ("nodes", params.nodes.join(", ")),
            ]
        };
        match fields(self).iter().zip(&fields(other)).find(|(ours, theirs)| ours != theirs) {
            None => Ok(()),
            // The default depends on the release, so both nodes may have left it unset.
            Some((("partitions", ours), (_, theirs))) => Err(Error::Refused(format!(
                "`partitions` differs: {ours} on one node and {theirs} on the other. Found a new cluster with \
                 the same number on all nodes"
            ))),
            Some(((field, ours), (_, theirs))) => Err(Error::Refused(format!(
                "`{field}` differs: {ours} on one node and {theirs} on the other"
            ))),
        }
    }
}

fn founders(config: &Config) -> Vec<String> {
    let mut founders: Vec<String> = config.nodes.iter().map(founder).collect();
    founders.sort();
    founders
}

/// A founder's entry in [`Identity::nodes`]: the properties that affect the initial placement.
fn founder(node: &NodeConfig) -> String {
    let mut text = node.name.clone();
    if !node.zone.is_empty() {
        text.push_str(&format!(" zone={}", node.zone));
    }
    if node.weight != 1 {
        text.push_str(&format!(" weight={}", node.weight));
    }
    text
}

/// The version in `node.toml` follows the cluster version, so that a binary refuses a folder that is too new.
fn layout_version(version: Version) -> u32 {
    u32::from(version.0) + 1
}

pub fn path(folder: &Path) -> PathBuf {
    folder.join("node.toml")
}

fn pending_path(folder: &Path) -> PathBuf {
    folder.join("asked.toml")
}

/// A founder's id: FNV-1a over the cluster and node names, followed by a finalizer. Never 0.
pub fn derived_id(cluster: &str, name: &str) -> NodeId {
    let mut hash: u64 = 0xcbf2_9ce4_8422_2325;
    for byte in cluster.bytes().chain([0xff]).chain(name.bytes()) {
        hash = (hash ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3);
    }
    hash = (hash ^ (hash >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    hash = (hash ^ (hash >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    NodeId((hash ^ (hash >> 31)).max(1))
}

/// Replaces a file durably. A crash leaves either the old or the new contents.
pub(crate) fn replace_file(path: &Path, bytes: &[u8]) -> Result<(), Error> {
    let write = || -> io::Result<()> {
        let temporary = path.with_extension("new");
        let mut file = fs::File::create(&temporary)?;
        file.write_all(bytes)?;
        consort_storage::fault::before_sync()?;
        file.sync_all()?;
        fs::rename(&temporary, path)?;
        let folder = path.parent().unwrap_or(Path::new("."));
        fs::File::open(folder)?.sync_all()
    };
    file_copies::write(path, bytes, write).map_err(Error::io("write", path))
}

/// Like [`replace_file`], for a text padded to a fixed `length` of less than a sector. If no temporary file
/// can be written, as on a full disk, the file is overwritten in place.
pub(crate) fn replace_in_place(path: &Path, text: &str, length: usize) -> Result<(), Error> {
    let text = format!("{text}{}", "#".repeat(length.saturating_sub(text.len())));
    replace_file(path, text.as_bytes()).or_else(|reason| {
        let overwrite = || -> io::Result<()> {
            let mut file = fs::OpenOptions::new().write(true).open(path)?;
            file.write_all(text.as_bytes())?;
            file.sync_all()
        };
        file_copies::write(path, text.as_bytes(), overwrite).map_err(|_| reason)
    })
}

/// Serialises `u64` as 16 hexadecimal digits, because TOML integers are signed 64-bit.
pub mod hexadecimal {
    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serializer};

    pub fn serialize<S: Serializer>(number: &u64, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&format!("{number:016x}"))
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
        let text = String::deserialize(deserializer)?;
        u64::from_str_radix(&text, 16).map_err(D::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn identity_round_trips_and_is_checked_against_config() {
        let folder = consort_testing::Folder::default();
        let config = consort_config::testing::three_nodes();
        assert_eq!(Identity::load(folder.path()).unwrap(), None);
        let id = derived_id(&config.cluster, &config.node);
        let mut identity = Identity::new(&config, id, 5);
        identity.save(folder.path()).unwrap();
        assert_eq!(Identity::load(folder.path()).unwrap(), Some(identity.clone()));
        identity.check(&config).unwrap();
        let mut grown = config.clone();
        grown.nodes.push(NodeConfig { name: "n0".into(), ..config.nodes[0].clone() });
        identity.check(&grown).expect("the list matters only at founding");
        let mut moved = config.clone();
        moved.nodes[1].client.port += 1;
        moved.nodes.reverse();
        identity.check(&moved).expect("neither addresses nor their order matter");
        identity.workers += 1;
        identity.check(&config).unwrap();
        identity.cluster = "another".into();
        assert!(identity.check(&config).unwrap_err().to_string().contains("cluster = another"));
    }

    #[test]
    fn errors_name_damage_and_unsupported_versions() {
        let folder = consort_testing::Folder::default();
        fs::write(path(folder.path()), "version = 1\ncluster = 7").unwrap();
        assert!(Identity::load(folder.path()).unwrap_err().to_string().contains("node.toml is damaged"));
        let config = consort_config::testing::three_nodes();
        let mut identity = Identity::new(&config, NodeId(1), 5);
        identity.version = 1;
        identity.save(folder.path()).unwrap();
        assert!(Identity::load(folder.path()).unwrap_err().to_string().contains("version 1"));
    }

    #[test]
    fn founding_parameters_are_compared_field_by_field() {
        let config = consort_config::testing::three_nodes();
        let ours = Identity::new(&config, NodeId(1), 5).founding_params();
        ours.check_same(&ours).unwrap();
        let mut theirs = ours.clone();
        theirs.nodes.pop();
        let refusal = ours.check_same(&theirs).unwrap_err().to_string();
        assert_eq!(refusal, "`nodes` differs: n1, n2, n3 on one node and n1, n2 on the other");
        theirs.replication_factor = 2;
        assert!(
            ours.check_same(&theirs).unwrap_err().to_string().contains("`replication_factor` differs: 3")
        );
    }

    /// Running clusters depend on these values, so they must never change.
    #[test]
    fn derived_ids_are_fixed() {
        assert_eq!(derived_id("consort", "a"), derived_id("consort", "a"));
        let ids = [("consort", "a"), ("consort", "b"), ("other", "a"), ("consorta", "")];
        let ids = ids.map(|(cluster, name)| format!("{:016x}", derived_id(cluster, name).0));
        assert_eq!(ids, ["964fee305577955f", "1600410013b10458", "7b18d14d5bf73d73", "1c9ff8ebb9891675"]);
    }

    #[test]
    fn shard_layout_is_not_sent_to_peers() {
        let released = Identity::new(&consort_config::testing::three_nodes(), NodeId(1), 5);
        let spread = Identity { separated: Some([PartitionId(12)].into()), ..released.clone() };
        assert_eq!(postcard::to_allocvec(&spread), postcard::to_allocvec(&released));
    }
}
