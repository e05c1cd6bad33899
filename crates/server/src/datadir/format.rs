//! Opens a node's data folder, formatting it first for a founder, a joining node or a rebuild.
//!
//! Formatting writes, in this order:
//! - an identity marked as unfinished (for a joining node only after admission, so the old contents stay
//!   valid until then);
//! - the founding placement or the cluster's reply;
//! - the shard folders, with their markers and the initial replica states;
//! - the finished identity.
//!
//! With a finished identity, the log therefore contains every replica that this node ever took part in. A
//! replica that is absent never existed here and may start empty.

use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use consort_core::{Batch, CATALOGUE, NodeId, PartitionId, Write};
use consort_raft::HardState;
use consort_replication::catalogue::{Catalogue, Member, MemberState, Settings};
use consort_replication::{Placement, Version};
use consort_storage::journal::{Journal, Options};
use consort_storage::{FolderLock, RealDisk};

use crate::base::clock::wall_clock_ms;
use crate::base::random;
use crate::config::{Address, Config};
use crate::datadir::catalogue_checkpoint::CatalogueCheckpoint;
use crate::datadir::identity::{Identity, StartMode, derived_id, replace_file};
use crate::datadir::roster::{MemberList, Roster};
use crate::datadir::{catalogue_checkpoint, rebuild, shard_marker, unclean_shutdown};
use crate::node::shard_folder;
use crate::peer::handshake::{JoinRequest, Joined, Rebuilds};
use crate::peer::link;

/// The delay between attempts to join.
const JOIN_RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// An open data folder.
#[derive(Debug)]
pub struct DataFolder {
    pub identity: Identity,
    /// The known peers.
    pub roster: Roster,
    /// The cluster's initial placement, if this node is a founder.
    pub founding: Option<Placement>,
    /// The number of times the node may have lost unsynced writes ([`crate::datadir::unclean_shutdown`]).
    pub losses: u64,
    /// The last catalogue that the node applied.
    pub checkpoint: CatalogueCheckpoint,
    /// Keeps other processes out of the folder.
    pub lock: FolderLock,
}

/// Opens the configured data folder, formatting it if `start` allows.
///
/// # Errors
/// Fails, with advice for the operator, if the folder's state does not match `start`.
pub async fn open(config: &Config, start: StartMode) -> Result<DataFolder, String> {
    let folder = &config.data;
    let lock = FolderLock::acquire(folder).map_err(|error| format!("{}: {error}", folder.display()))?;
    rebuild::mark_untracked(folder)?;
    // A rebuild does not need these files, and their damage may be the reason for it.
    let ignore_if_rebuilding = |reason: String| match start {
        StartMode::Rebuild(_) => {
            tracing::warn!(reason, "ignoring this file because the node is being rebuilt");
            Ok(())
        }
        _ => Err(reason),
    };
    let found = Identity::load(folder).or_else(|reason| ignore_if_rebuilding(reason).map(|()| None))?;
    let roster = Roster::load(folder)
        .or_else(|reason| ignore_if_rebuilding(reason).map(|()| Roster::empty(folder)))?;
    let finished = found.as_ref().is_some_and(|found| !found.rebuilding);
    let identity = match (found, start) {
        (found, StartMode::Rebuild(seed)) => join_cluster(config, &roster, found, seed, true).await?,
        (Some(found), _) if finished => {
            found.check(config)?;
            shard_marker::check(config, &found)?;
            Identity::remove_pending(folder);
            found
        }
        (found, StartMode::Join(seed)) => join_cluster(config, &roster, found, Some(seed), false).await?,
        (found, StartMode::Bootstrap) => bootstrap(config, &roster, found)?,
        (Some(_), StartMode::Normal) => {
            return Err(format!(
                "formatting {} was begun and not finished: start this node again with the same flag \
                 (--bootstrap, --join or --rebuild)",
                folder.display()
            ));
        }
        (None, StartMode::Normal) => return Err(unformatted_error(folder)),
    };
    let founding = if identity.joined { None } else { Some(read_founding(config)?) };
    let losses = unclean_shutdown::record_start(folder)?;
    let checkpoint = CatalogueCheckpoint::open(folder)?;
    Ok(DataFolder { identity, roster, founding, losses, checkpoint, lock })
}

fn unformatted_error(folder: &Path) -> String {
    format!(
        "{} holds no node. To found a new cluster, start each of its nodes with --bootstrap. To join a \
         cluster, start this node with --join and the peer address of any member. If it was in a cluster \
         and lost its disk, start it with --rebuild: it returns under a new identity and fetches its data \
         from the other nodes",
        folder.display()
    )
}

/// The initial catalogue of the founders listed in `config`.
pub fn founding_catalogue(config: &Config) -> Catalogue {
    let member = |node: &crate::config::NodeConfig| {
        let member = Member {
            name: node.name.clone(),
            client: node.client.to_string(),
            peer: node.peer.to_string(),
            zone: node.zone.clone(),
            weight: node.weight,
            state: MemberState::Active,
            format: 0,
        };
        (derived_id(&config.cluster, &node.name), member)
    };
    let settings = Settings {
        replication_factor: config.replication_factor as u32,
        replace_after_ms: config.membership.replace_after.as_millis() as u64,
        moves_at_once: config.membership.moves_at_once,
        move_bytes_per_second: config.membership.move_bytes_per_second,
    };
    Catalogue::genesis(config.nodes.iter().map(member).collect(), config.partitions, settings)
}

fn founding_path(config: &Config) -> std::path::PathBuf {
    config.data.join("founding.toml")
}

fn read_founding(config: &Config) -> Result<Placement, String> {
    let path = founding_path(config);
    let text =
        fs::read_to_string(&path).map_err(|error| format!("cannot read {}: {error}", path.display()))?;
    let read: Result<Placement, _> = toml::from_str(&text);
    read.map(Placement::indexed).map_err(|error| format!("{} is damaged: {error}", path.display()))
}

fn bootstrap(config: &Config, roster: &Roster, found: Option<Identity>) -> Result<Identity, String> {
    config.check_founding()?;
    for index in 0.. {
        let shard = shard_folder(&config.data, index);
        if found.is_none() && !shard_marker::is_unused(&shard)? {
            return Err(format!(
                "{} is in use, but there is no node.toml beside it: this is not an empty data folder. Use \
                 another one, or start with --rebuild to discard it and fetch everything from the other \
                 nodes",
                shard.display()
            ));
        }
        if index >= config.workers {
            break;
        }
    }
    let id = derived_id(&config.cluster, &config.node);
    let mut identity = Identity::new(config, id, wall_clock_ms()).with_cluster_version(Version::NEWEST);
    let founding = founding_catalogue(config).placement();
    let text = toml::to_string(&founding).map_err(|error| format!("cannot encode the placement: {error}"))?;
    identity.rebuilding = true;
    identity.save(&config.data)?;
    replace_file(&founding_path(config), text.as_bytes())?;
    roster.replace(MemberList::founders(config))?;
    let held = (0..).map(PartitionId).zip(&founding.partitions);
    let held = held.filter(|(_, placed)| placed.includes(id)).map(|(partition, _)| partition);
    let held = held.chain([CATALOGUE]).map(|partition| (partition, HardState::default())).collect();
    finish_format(config, identity, held)
}

/// Creates an identity and has the cluster admit it, for a new node or (`rebuilds`) one that lost its disk.
async fn join_cluster(
    config: &Config,
    roster: &Roster,
    found: Option<Identity>,
    seed: Option<Address>,
    rebuilds: bool,
) -> Result<Identity, String> {
    let others = || config.nodes.iter().filter(|node| node.name != config.node).map(|node| node.peer.clone());
    let peer = roster.content().nodes.into_iter().filter(|(name, _)| *name != config.node);
    let peer: Vec<Address> = peer.filter_map(|(_, peer)| Address::parse(&peer.peer)).collect();
    let seeds: Vec<Address> = seed.into_iter().chain(peer).chain(others()).collect();
    if seeds.is_empty() {
        let text =
            "--rebuild fetches everything from the other nodes, and none is known: name one with --join";
        return Err(text.into());
    }
    if let Some(found) = &found {
        found.check(config)?;
    }
    let has_old_files = rebuilds && has_data(config) && found.as_ref().is_none_or(|found| !found.rebuilding);
    if has_old_files {
        rebuild::check_replicated(&config.data)?;
    }
    // Resume an interrupted attempt, because its identity may already have been admitted.
    let pending = match found.clone().filter(|found| found.rebuilding && found.joined) {
        Some(pending) => Some(pending),
        None => match Identity::load_pending(&config.data) {
            Err(reason) if !rebuilds => return Err(reason),
            attempt => attempt.ok().flatten().filter(|attempt| attempt.check(config).is_ok()),
        },
    };
    let mut identity = pending.unwrap_or_else(|| {
        let created_ms = wall_clock_ms().max(found.map_or(0, |found| found.created_ms + 1));
        let id = NodeId(random::number().max(1));
        Identity { joined: true, rebuilding: true, ..Identity::new(config, id, created_ms) }
    });
    identity.save_pending(&config.data)?;
    let myself = config.myself();
    let request = JoinRequest {
        cluster: config.cluster.clone(),
        name: config.node.clone(),
        node: identity.node,
        format: identity.format,
        client: myself.client.to_string(),
        peer: myself.peer.to_string(),
        zone: myself.zone.clone(),
        weight: myself.weight,
        newest: Version::NEWEST,
        rebuilds: match rebuilds {
            false => Rebuilds::No,
            true if has_data(config) => Rebuilds::Kept,
            true => Rebuilds::Lost,
        },
    };
    let Joined { layout, members } = request_admission(config, &seeds, &request).await?;
    if has_old_files {
        rebuild::set_aside(&config.data, identity.node);
    }
    identity.partitions = layout.partitions;
    identity.replication_factor = layout.replication_factor;
    identity.nodes = layout.nodes;
    identity.save(&config.data)?;
    Identity::remove_pending(&config.data);
    roster.replace(members)?;
    let id = format!("{:016x}", identity.node);
    tracing::info!(node = config.node, id, rebuilds, "joined the cluster");
    finish_format(config, identity, vec![(CATALOGUE, HardState::default().after_drop())])
}

/// Whether the shard folders hold data that other nodes may need. Unreadable data counts, because it may be
/// repairable.
fn has_data(config: &Config) -> bool {
    (0..config.workers).any(|index| shard_marker::is_unused(&shard_folder(&config.data, index)) != Ok(true))
}

/// Tries the seeds in turn until one admits this node or refuses it permanently.
async fn request_admission(
    config: &Config,
    seeds: &[Address],
    request: &JoinRequest,
) -> Result<Joined, String> {
    loop {
        let mut reasons = Vec::new();
        for seed in seeds {
            match link::request_join(seed, request.clone(), config.peer_secret.as_deref()).await {
                Ok(joined) => return Ok(joined),
                Err(handshake) => match handshake {
                    crate::peer::handshake::Rejection::TheyRefused(reason) if !is_temporary(&reason) => {
                        return Err(format!("the member at {seed} refused to admit this node: {reason}"));
                    }
                    other => reasons.push(format!("{seed}: {other}")),
                },
            }
        }
        tracing::warn!(reasons = reasons.join("; "), "no member has admitted this node yet");
        tokio::time::sleep(JOIN_RETRY_INTERVAL).await;
    }
}

/// Whether a refusal is temporary.
fn is_temporary(reason: &str) -> bool {
    ["TRYAGAIN", "CLUSTERDOWN", "TIMEOUT", "UNKNOWN", "DISKFULL"]
        .iter()
        .any(|prefix| reason.starts_with(prefix))
}

/// Replaces the shard folders with new ones that hold the initial states, and marks the identity as finished.
fn finish_format(
    config: &Config,
    mut identity: Identity,
    states: Vec<(PartitionId, HardState)>,
) -> Result<Identity, String> {
    remove_data(config)?;
    shard_marker::write(config, &identity)?;
    for index in 0..config.workers {
        let is_owned = |(partition, _): &&(PartitionId, HardState)| {
            usize::from(Placement::default().shard_of(*partition, config.workers as u8)) == index
        };
        let write = |(partition, state): &(PartitionId, HardState)| Write::State {
            partition: *partition,
            state: state.encode(),
        };
        let writes: Vec<Write> = states.iter().filter(is_owned).map(write).collect();
        write_states(config, index, writes)?;
    }
    identity.rebuilding = false;
    identity.save(&config.data)?;
    tracing::info!(node = config.node, id = %format!("{:016x}", identity.node), "data folder formatted");
    Ok(identity)
}

fn write_states(config: &Config, index: usize, writes: Vec<Write>) -> Result<(), String> {
    let folder = shard_folder(&config.data, index);
    let failed = |error: &dyn std::fmt::Display| format!("{}: {error}", folder.display());
    let disk = RealDisk::open(&folder).map_err(|error| failed(&error))?;
    let options = Options { segment_bytes: config.storage.segment_bytes, ..Options::default() };
    let (mut journal, _) = Journal::open(disk, options, |_| {
        consort_replication::contract::recovered::SnapshotContent::Table(consort_data::Table::new())
    })
    .map_err(|error| failed(&error))?;
    journal.append(&Batch { number: 1, writes, ..Batch::default() }).map_err(|error| failed(&error))?;
    journal.sync().map_err(|error| failed(&error))?;
    Ok(())
}

/// Removes the shard folders, the boot record and the catalogue checkpoint.
fn remove_data(config: &Config) -> Result<(), String> {
    for file in [unclean_shutdown::path(&config.data), catalogue_checkpoint::path(&config.data)] {
        if let Err(error) = fs::remove_file(&file)
            && error.kind() != io::ErrorKind::NotFound
        {
            return Err(format!("cannot remove {}: {error}", file.display()));
        }
    }
    for index in 0.. {
        let folder = shard_folder(&config.data, index);
        match fs::remove_dir_all(&folder) {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound && index >= config.workers => return Ok(()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(format!("cannot remove {}: {error}", folder.display())),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(folder: &Path) -> Config {
        let mut config = crate::testing::three_nodes();
        config.data = folder.to_path_buf();
        config
    }

    #[tokio::test]
    async fn interrupted_format_is_repeated_and_used_folder_is_not_formatted() {
        let folder = crate::testing::Folder::new();
        let config = config(folder.path());
        let mut interrupted = Identity::new(&config, NodeId(7), 1);
        interrupted.rebuilding = true;
        interrupted.save(folder.path()).unwrap();
        shard_marker::write(&config, &interrupted).unwrap();
        fs::write(shard_folder(folder.path(), 0).join("wal-00000001"), "half").unwrap();
        let refusal = open(&config, StartMode::Normal).await.unwrap_err();
        assert!(refusal.contains("was begun and not finished"), "{refusal}");
        let DataFolder { identity, founding, .. } = open(&config, StartMode::Bootstrap).await.unwrap();
        assert_ne!(identity.format, interrupted.format);
        // Zones and member states become known only when the catalogue is read.
        let mut expected = founding_catalogue(&config).placement();
        expected.version = Version::default();
        expected.zones.clear();
        expected.active.clear();
        assert_eq!(founding, Some(expected));
        for start in [StartMode::Normal, StartMode::Bootstrap, StartMode::Join(Address::loopback(1))] {
            let again = open(&config, start).await.unwrap();
            assert_eq!((again.identity, again.founding), (identity.clone(), founding.clone()));
        }

        fs::remove_file(folder.path().join("node.toml")).unwrap();
        let refusal = open(&config, StartMode::Bootstrap).await.unwrap_err();
        assert!(refusal.contains("shard-0 is in use"), "{refusal}");
    }

    #[tokio::test]
    async fn founding_needs_at_least_as_many_nodes_as_replicas() {
        let folder = crate::testing::Folder::new();
        let config = Config { replication_factor: 5, ..config(folder.path()) };
        let refusal = open(&config, StartMode::Bootstrap).await.unwrap_err();
        assert!(refusal.contains("replication_factor is 5, but [[nodes]] has 3 entries"), "{refusal}");
    }

    #[tokio::test]
    async fn unadmitted_node_keeps_its_data_and_open_folder_is_locked() {
        let folder = crate::testing::Folder::new();
        let config = config(folder.path());
        let opened = open(&config, StartMode::Bootstrap).await.unwrap();
        let refusal = open(&config, StartMode::Rebuild(None)).await.unwrap_err();
        assert!(refusal.contains("another process has the folder open"), "{refusal}");
        let identity = opened.identity.clone();
        drop(opened);
        // Nothing listens on this port.
        let attempt = open(&config, StartMode::Rebuild(Some(Address::loopback(1))));
        assert!(tokio::time::timeout(Duration::from_millis(300), attempt).await.is_err());
        let pending = Identity::load_pending(folder.path()).unwrap().expect("the pending identity is saved");
        assert_ne!(pending.node, identity.node);
        assert_eq!(open(&config, StartMode::Normal).await.unwrap().identity, identity);
        assert_eq!(Identity::load_pending(folder.path()), Ok(None));
    }

    #[tokio::test]
    async fn missing_shard_folder_or_log_requires_a_rebuild() {
        let folder = crate::testing::Folder::new();
        let config = config(folder.path());
        open(&config, StartMode::Bootstrap).await.unwrap();
        let shard = shard_folder(folder.path(), 0);
        let remove_log = || {
            let files = fs::read_dir(&shard).unwrap().map(|file| file.unwrap().path());
            let is_log = |path: &std::path::PathBuf| path.file_name() != Some("shard.toml".as_ref());
            files.filter(is_log).for_each(|path| fs::remove_file(path).unwrap());
        };
        for remove in [&remove_log as &dyn Fn(), &|| fs::remove_dir_all(&shard).unwrap()] {
            remove();
            for start in [StartMode::Normal, StartMode::Bootstrap] {
                let refusal = open(&config, start).await.unwrap_err();
                assert!(refusal.contains("shard-0") && refusal.contains("--rebuild"), "{refusal}");
            }
        }
    }

    #[tokio::test]
    async fn rebuild_ignores_damaged_files_and_keeps_data_until_admitted() {
        let folder = crate::testing::Folder::new();
        let config = config(folder.path());
        let identity = open(&config, StartMode::Bootstrap).await.unwrap().identity;
        let damaged = ["node.toml", "peers.toml", "asked.toml", "boot.toml", "catalogue.toml"];
        damaged.iter().for_each(|file| fs::write(folder.path().join(file), "no = sense").unwrap());
        // Nothing listens on this port.
        let attempt = open(&config, StartMode::Rebuild(Some(Address::loopback(1))));
        let attempt = tokio::time::timeout(Duration::from_millis(300), attempt).await;
        assert!(attempt.is_err(), "the node keeps retrying: {attempt:?}");
        assert!(shard_marker::check(&config, &identity).is_ok());
        assert!(open(&config, StartMode::Normal).await.unwrap_err().contains("node.toml is damaged"));

        let joined = Identity { joined: true, ..Identity::new(&config, NodeId(7), 1) };
        Roster::empty(folder.path()).replace(MemberList::founders(&config)).unwrap();
        finish_format(&config, joined, vec![(CATALOGUE, HardState::default().after_drop())]).unwrap();
        let opened = open(&config, StartMode::Normal).await.unwrap();
        assert_eq!((opened.identity.node, opened.losses, opened.checkpoint.epoch()), (7, 0, None));
    }
}
