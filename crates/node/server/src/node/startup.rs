//! Opens the node's data folder, and formats or rebuilds it first if necessary.

use std::path::Path;

use consort_cluster::folder_history::Verdict;
use consort_config::Config;
use consort_datadir::catalogue_checkpoint::CatalogueCheckpoint;
use consort_datadir::first_start::Formats;
use consort_datadir::identity::{Identity, StartFlags};
use consort_datadir::recovery::RecoveryFile;
use consort_datadir::roster::Roster;
use consort_datadir::{
    DataFolder, Error, damage, format, inherited, rebuild, removal, reshard, shard_marker, unclean_shutdown,
    verdict,
};
use consort_storage::FolderLock;
use consort_types::NodeId;

use crate::node::waiting::Waiting;
use crate::node::{conversion, first_start, restart};
use crate::peer::handshake::Rebuilds;
use crate::peer::join;

pub async fn open(config: &Config, start: StartFlags, waiting: &Waiting) -> Result<DataFolder, String> {
    let has_force_flag = start.force_new_cluster;
    // Peers can repair a folder, and a supervisor would only restart a node that exits.
    let repairs_or_waits = !config.is_alone() && !start.rebuild;
    let folder = &config.data;
    let lock = FolderLock::acquire(folder).map_err(|error| format!("{}: {error}", folder.display()))?;
    consort_datadir::redis_server::check(config)?;
    // A rebuild does not need these files, and their damage may be the reason for it.
    let ignore_if_rebuilding = |reason: Error| match start.rebuild {
        true => {
            tracing::warn!(
                reason = reason.to_string(),
                "ignoring this file because the node is being rebuilt"
            );
            Ok(())
        }
        false => Err(reason),
    };
    let found = Identity::load(folder).or_else(|reason| ignore_if_rebuilding(reason).map(|()| None))?;
    let old = found.as_ref().filter(|found| !found.rebuilding && found.cluster_version().needs_conversion());
    // Without its member list the node cannot start, and only a rebuild remains.
    let version = match (old, Roster::load(folder)) {
        (Some(old), Ok(roster)) => {
            Some(conversion::wait_for_members(config, old, &roster, has_force_flag, waiting).await?)
        }
        _ => None,
    };
    rebuild::mark_untracked(folder)?;
    let mut found = found.map(|found| reshard::resume(folder, found)).transpose()?;
    if let (Some(found), Some(version)) = (&mut found, version) {
        *found = found.clone().with_cluster_version(version);
        found.save(folder)?;
    }
    let may_repair = repairs_or_waits && !has_force_flag && verdict::load(folder).is_none();
    let damage = found
        .as_ref()
        .filter(|found| may_repair && !found.rebuilding)
        .and_then(|found| restart::damage().or_else(|| damage::find(config, found)));
    let roster = match Roster::load(folder) {
        Err(_) if damage.is_some() => Roster::empty(folder),
        loaded => loaded.or_else(|reason| ignore_if_rebuilding(reason).map(|()| Roster::empty(folder)))?,
    };
    let peers = roster.other_peers(&config.node);
    config.check_peers(&peers)?;
    let finished = found.as_ref().is_some_and(|found| !found.rebuilding);
    let is_outdated = repairs_or_waits && !has_force_flag && verdict::load(folder) == Some(Verdict::Outdated);
    let is_new = !finished || is_outdated || damage.is_some() || start.rebuild;
    let has_seen_peers = !peers.is_empty() || found.as_ref().is_some_and(|found| found.joined);
    let identity = match found {
        found if start.rebuild => join::rebuild(config, &roster, found, Rebuilds::Kept).await?,
        Some(found) if finished && is_outdated => replace_outdated(config, &roster, found, waiting).await,
        Some(found) if damage.is_some() => {
            found.check(config)?;
            replace_damaged(config, &roster, found, waiting, &damage.unwrap_or_default()).await
        }
        Some(found) if finished => {
            found.check(config)?;
            shard_marker::check(config, &found)?;
            reshard::apply(config, found)?
        }
        found => {
            if found.is_none() {
                format::check_unused(config)?;
            }
            match config.is_alone() && !has_seen_peers {
                true => format::bootstrap(config, &roster, &Formats::new())?,
                false => first_start::format_folder(config, &roster, found, waiting).await?,
            }
        }
    };
    let pending_rebuild = pending_rebuild(folder, &identity)?;
    if repairs_or_waits && !has_force_flag && removal::is_recorded(folder, identity.node()) {
        let reason = "for an operator: this node was removed from the cluster. To add it again, stop it and \
                      empty its data folder";
        return waiting.hold(reason).await;
    }
    let recovery = match RecoveryFile::open(folder, identity.node(), has_force_flag, is_new) {
        Ok(recovery) => recovery,
        Err(Error::FencedOut(reason)) if repairs_or_waits => {
            return waiting.hold(&format!("for an operator: {reason}")).await;
        }
        Err(error) => return Err(error.into()),
    };
    match verdict::load(folder) {
        // The operator takes the copy for the last one. A peer that answers would reject it again.
        Some(found) if recovery.forces => verdict::remove(folder, found)?,
        Some(found) if repairs_or_waits => {
            return waiting.hold(&format!("for an operator: {}", verdict::advice(folder, found))).await;
        }
        Some(found) => return Err(verdict::advice(folder, found)),
        None => {}
    }
    let founding = if identity.joined { None } else { Some(format::read_founding(config)?) };
    let losses = unclean_shutdown::record_start(folder)?;
    let checkpoint = CatalogueCheckpoint::open(folder)?;
    Ok(DataFolder { identity, roster, founding, losses, checkpoint, recovery, pending_rebuild, lock })
}

/// Completes the configuration from the open data folder. The running node repairs a damaged file.
pub fn inherit(config: Config) -> Config {
    let values = inherited::load(&config.data).unwrap_or_else(|reason| {
        tracing::warn!(reason = reason.to_string(), "starting without the cluster's settings");
        Default::default()
    });
    let config = config.inherit(&values);
    for name in &config.inherited {
        tracing::info!(setting = *name, value = values[*name].trim_matches('"'), "using the cluster's value");
    }
    config
}

async fn replace_outdated(config: &Config, roster: &Roster, found: Identity, waiting: &Waiting) -> Identity {
    waiting.set("for the cluster to admit this node in place of its outdated data folder");
    match replace(config, roster, found, waiting).await {
        Ok(identity) => identity,
        Err(reason) => {
            waiting.hold(&format!("for an operator: the data folder is outdated, and {reason}")).await
        }
    }
}

/// The damage may have taken votes with it, so the node cannot keep its id.
async fn replace_damaged(
    config: &Config,
    roster: &Roster,
    found: Identity,
    waiting: &Waiting,
    damage: &str,
) -> Identity {
    let advice = format!("Nothing has been deleted; see {}", damage::MANUAL);
    waiting.set(&format!(
        "for the cluster to admit this node in place of its damaged data folder ({damage}). That needs \
         enough other nodes with complete copies. {advice}"
    ));
    let reason = match replace(config, roster, found, waiting).await {
        Ok(identity) => return identity,
        Err(reason) => reason,
    };
    waiting.hold(&format!("for an operator: {damage}. The node cannot be rebuilt: {reason}. {advice}")).await
}

/// Rebuilds the node once that loses nothing.
async fn replace(
    config: &Config,
    roster: &Roster,
    found: Identity,
    waiting: &Waiting,
) -> Result<Identity, String> {
    let kind = Rebuilds::Outdated { node: found.node };
    join::rebuild(config, roster, Some(found), kind).await.inspect(|_| waiting.clear())
}

fn pending_rebuild(folder: &Path, identity: &Identity) -> Result<Option<NodeId>, String> {
    let pending = Identity::load_pending(folder).map_err(|reason| {
        format!(
            "{reason}. The file records a request to rebuild this node: start with --rebuild, or remove the \
             file if the request was refused"
        )
    })?;
    if pending.as_ref().is_some_and(|pending| pending.node == identity.node) {
        Identity::remove_pending(folder);
        return Ok(None);
    }
    Ok(pending.map(|pending| pending.node()))
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::time::Duration;

    use consort_cluster::Version;
    use consort_datadir::format::{finish_format, founding_catalogue};
    use consort_datadir::roster::MemberList;
    use consort_datadir::shard_folder;
    use consort_raft::HardState;
    use consort_types::CATALOGUE;

    use super::*;

    fn config(folder: &Path) -> Config {
        let mut config = consort_config::testing::three_nodes();
        config.data = folder.to_path_buf();
        // Nothing can listen on this port.
        config.nodes.iter_mut().for_each(|node| node.peer.port = 0);
        config
    }

    const NORMAL: StartFlags = StartFlags { rebuild: false, force_new_cluster: false };
    const REBUILD: StartFlags = StartFlags { rebuild: true, ..NORMAL };

    fn alone(folder: &Path) -> Config {
        let mut config = Config { replication_factor: 1, ..config(folder) };
        config.nodes.retain(|node| node.name == config.node);
        config
    }

    async fn open(config: &Config, start: StartFlags) -> Result<DataFolder, String> {
        super::open(config, start, &Waiting::default()).await
    }

    /// Formats the folder as after the founders' agreement, and opens it.
    async fn found(config: &Config) -> DataFolder {
        format::bootstrap(config, &Roster::empty(&config.data), &Formats::new()).unwrap();
        open(config, NORMAL).await.unwrap()
    }

    #[tokio::test]
    async fn interrupted_format_is_repeated_and_used_folder_is_not_formatted() {
        let folder = consort_testing::Folder::default();
        let config = alone(folder.path());
        let mut interrupted = Identity::new(&config, NodeId(7), 1);
        interrupted.rebuilding = true;
        interrupted.save(folder.path()).unwrap();
        shard_marker::write(&config.data, &interrupted).unwrap();
        fs::write(shard_folder(folder.path(), 0).join("wal-00000001"), "half").unwrap();
        let DataFolder { identity, founding, .. } = open(&config, NORMAL).await.unwrap();
        assert_ne!(identity.format, interrupted.format);
        // The version, scan generation, zones and member states become known only when the catalogue is read.
        let mut expected = founding_catalogue(&config, identity.partitions).placement();
        expected.version = Version::default();
        expected.scan_generation = Default::default();
        expected.zones = Default::default();
        expected.active.clear();
        assert_eq!(founding, Some(expected));
        let again = open(&config, NORMAL).await.map(|again| (again.identity, again.founding));
        assert_eq!(again, Ok((identity, founding)));

        fs::remove_file(folder.path().join("node.toml")).unwrap();
        let refusal = open(&config, NORMAL).await.unwrap_err();
        assert!(refusal.contains("shard-0 is in use"), "{refusal}");
    }

    /// Earlier releases founded every cluster with twelve partitions by default.
    #[tokio::test]
    async fn formatted_folder_keeps_its_partitions_when_the_setting_is_absent() {
        let folder = consort_testing::Folder::default();
        let unset = Config { partitions: None, ..config(folder.path()) };
        let twelve = Config { partitions: Some(12), ..unset.clone() };
        let founded = found(&twelve).await.identity.founding_params();
        let opened = open(&unset, NORMAL).await.unwrap();
        assert_eq!(opened.identity.founding_params(), founded);
        assert_eq!(opened.founding.map(|placement| placement.partition_count()), Some(12));
        let refusal = founded
            .check_same(&Identity::new(&unset, NodeId(7), 1).founding_params())
            .unwrap_err()
            .to_string();
        assert!(refusal.starts_with("`partitions` differs: 12 on one node and 1"), "{refusal}");
    }

    #[tokio::test]
    async fn founding_needs_at_least_as_many_nodes_as_replicas() {
        let folder = consort_testing::Folder::default();
        let config = Config { replication_factor: 5, ..alone(folder.path()) };
        let refusal = open(&config, NORMAL).await.unwrap_err();
        assert!(refusal.contains("replication_factor is 5, but [[nodes]] has 1 entries"), "{refusal}");
    }

    #[tokio::test]
    async fn unadmitted_node_keeps_its_data_and_open_folder_is_locked() {
        let folder = consort_testing::Folder::default();
        let config = config(folder.path());
        let opened = found(&config).await;
        let refusal = open(&config, REBUILD).await.unwrap_err();
        assert!(refusal.contains("another process has the folder open"), "{refusal}");
        let identity = opened.identity.clone();
        drop(opened);
        let attempt = open(&config, REBUILD);
        assert!(tokio::time::timeout(Duration::from_millis(300), attempt).await.is_err());
        let pending = Identity::load_pending(folder.path()).unwrap().expect("the pending identity is saved");
        assert_ne!(pending.node, identity.node);
        for _ in 0..2 {
            let opened = open(&config, NORMAL).await.unwrap();
            assert_eq!((&opened.identity, opened.pending_rebuild), (&identity, Some(pending.node())));
        }
        fs::write(folder.path().join("asked.toml"), "no = sense").unwrap();
        assert!(open(&config, NORMAL).await.unwrap_err().contains("asked.toml is damaged"));
    }

    #[tokio::test]
    async fn missing_shard_folder_or_log_requires_a_rebuild() {
        let folder = consort_testing::Folder::default();
        // With peers, the node would wait for them to replace its log.
        let config = alone(folder.path());
        found(&config).await;
        let shard = shard_folder(folder.path(), 0);
        let remove_log = || {
            let files = fs::read_dir(&shard).unwrap().map(|file| file.unwrap().path());
            let is_log = |path: &std::path::PathBuf| path.file_name() != Some("shard.toml".as_ref());
            files.filter(is_log).for_each(|path| fs::remove_file(path).unwrap());
        };
        for remove in [&remove_log as &dyn Fn(), &|| fs::remove_dir_all(&shard).unwrap()] {
            remove();
            let refusal = open(&config, NORMAL).await.unwrap_err();
            assert!(refusal.contains("shard-0") && refusal.contains("--rebuild"), "{refusal}");
        }
    }

    #[tokio::test]
    async fn rebuild_ignores_damaged_files_and_keeps_data_until_admitted() {
        let folder = consort_testing::Folder::default();
        let config = config(folder.path());
        let identity = found(&config).await.identity;
        let damaged = ["node.toml", "peers.toml", "asked.toml", "boot.toml", "catalogue.toml"];
        damaged.iter().for_each(|file| fs::write(folder.path().join(file), "no = sense").unwrap());
        let attempt = open(&config, REBUILD);
        let attempt = tokio::time::timeout(Duration::from_millis(300), attempt).await;
        assert!(attempt.is_err(), "the node keeps retrying: {attempt:?}");
        assert!(shard_marker::check(&config, &identity).is_ok());
        assert!(open(&config, NORMAL).await.unwrap_err().contains("node.toml is damaged"));

        let joined = Identity { joined: true, ..Identity::new(&config, NodeId(7), 1) };
        Identity::remove_pending(folder.path());
        Roster::empty(folder.path()).replace(MemberList::founders(&config)).unwrap();
        finish_format(&config, joined, vec![(CATALOGUE, HardState::default().after_drop())]).unwrap();
        let opened = open(&config, NORMAL).await.unwrap();
        assert_eq!((opened.identity.node, opened.losses, opened.checkpoint.epoch()), (7, 0, None));
    }
}
