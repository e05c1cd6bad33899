//! Opens a node's data folder: as it is, or freshly formatted - as one of the founders of a new cluster, as a new member of
//! one that is there, or emptied, for a node that lost its disk.
//!
//! Formatting writes, in this order: an identity that says it is not finished (for a node that joins, once the cluster has let it in: until then what there was is
//! good); the answer of the cluster; the shards' folders with their markers and with the states of the replicas that the node begins with; the finished
//! identity. So a start that finds a finished identity finds, in the log, every replica that this node ever had a part in:
//! what is not there was never there, and may begin empty.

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
use crate::datadir::catalogue_checkpoint::Known;
use crate::datadir::identity::{Identity, Start, derived_id, replace_file};
use crate::datadir::roster::{Content, Roster};
use crate::datadir::{catalogue_checkpoint, rebuild, shard_marker, unclean_shutdown};
use crate::node::shard_folder;
use crate::peer::handshake::{JoinRequest, Joined, Rebuilds};
use crate::peer::link;

/// How long a node that wants to become a member waits between two attempts.
const ASK_PAUSE: Duration = Duration::from_millis(500);

/// An open data folder.
#[derive(Debug)]
pub struct Opened {
    /// Who the node is.
    pub identity: Identity,
    /// Who the others are.
    pub roster: Roster,
    /// The placement that the cluster began with, if the node is one of its founders.
    pub founding: Option<Placement>,
    /// How often the node has lost what was not on its disk ([`crate::boot`]).
    pub losses: u64,
    /// Which keyspaces it has gone by.
    pub known: Known,
    /// No other process uses the folder meanwhile.
    pub lock: FolderLock,
}

/// The data folder of the node that `config` describes, formatted if `start` allows it.
///
/// # Errors
/// The folder is not what `start` expects; the text says what to do.
pub async fn open(config: &Config, start: Start) -> Result<Opened, String> {
    let folder = &config.data;
    let lock = FolderLock::take(folder).map_err(|error| format!("{}: {error}", folder.display()))?;
    rebuild::mark_untracked(folder)?;
    // Who is rebuilt because of that can do without.
    let overlook = |reason: String| match start {
        Start::Rebuild(_) => {
            tracing::warn!(reason, "going on without this file, since the node is rebuilt");
            Ok(())
        }
        _ => Err(reason),
    };
    let found = Identity::load(folder).or_else(|reason| overlook(reason).map(|()| None))?;
    let roster = Roster::load(folder).or_else(|reason| overlook(reason).map(|()| Roster::empty(folder)))?;
    let finished = found.as_ref().is_some_and(|found| !found.rebuilding);
    let identity = match (found, start) {
        (found, Start::Rebuild(seed)) => become_member(config, &roster, found, seed, true).await?,
        (Some(found), _) if finished => {
            found.check(config)?;
            shard_marker::check(config, &found)?;
            Identity::forget_asked(folder);
            found
        }
        (found, Start::Join(seed)) => become_member(config, &roster, found, Some(seed), false).await?,
        (found, Start::Bootstrap) => bootstrap(config, &roster, found)?,
        (Some(_), Start::Normal) => {
            return Err(format!(
                "formatting {} was begun and not finished: start this node again with the flag that it was started with \
                 (--bootstrap, --join or --rebuild)",
                folder.display()
            ));
        }
        (None, Start::Normal) => return Err(unformatted(folder)),
    };
    let founding = if identity.joined { None } else { Some(read_founding(config)?) };
    let losses = unclean_shutdown::begin(folder)?;
    let known = Known::open(folder)?;
    Ok(Opened { identity, roster, founding, losses, known, lock })
}

fn unformatted(folder: &Path) -> String {
    format!(
        "{} holds no node. If this is the first start of a new cluster, start every node of it with --bootstrap. If this \
         node is to join a cluster, start it with --join and the peer address of any member. If it was in a cluster and \
         lost its disk, start it with --rebuild: it comes back under a new identity and fetches its data from the other \
         nodes",
        folder.display()
    )
}

/// The catalogue that the founders begin with, as `config` lists them.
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
    config.can_found()?;
    for index in 0.. {
        let shard = shard_folder(&config.data, index);
        if found.is_none() && !shard_marker::is_unused(&shard)? {
            return Err(format!(
                "{} is in use, but there is no node.toml beside it: this is not an empty data folder. Use another one, or \
                 start with --rebuild to throw it away and fetch everything from the other nodes",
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
    roster.replace(Content::founders(config))?;
    let held = (0..).map(PartitionId).zip(&founding.partitions);
    let held = held.filter(|(_, placed)| placed.places(id)).map(|(partition, _)| partition);
    let held = held.chain([CATALOGUE]).map(|partition| (partition, HardState::default())).collect();
    finish(config, identity, held)
}

/// Makes a new identity and has it let in, for a node that is new or (`rebuilds`) lost its disk.
async fn become_member(
    config: &Config,
    roster: &Roster,
    found: Option<Identity>,
    seed: Option<Address>,
    rebuilds: bool,
) -> Result<Identity, String> {
    let others = || config.nodes.iter().filter(|node| node.name != config.node).map(|node| node.peer.clone());
    let known = roster.content().nodes.into_iter().filter(|(name, _)| *name != config.node);
    let known: Vec<Address> = known.filter_map(|(_, known)| Address::parse(&known.peer)).collect();
    let seeds: Vec<Address> = seed.into_iter().chain(known).chain(others()).collect();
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
    // One that was begun is gone on with: it may have been let in already.
    let begun = match found.clone().filter(|found| found.rebuilding && found.joined) {
        Some(begun) => Some(begun),
        None => match Identity::load_asked(&config.data) {
            Err(reason) if !rebuilds => return Err(reason),
            asked => asked.ok().flatten().filter(|asked| asked.check(config).is_ok()),
        },
    };
    let mut identity = begun.unwrap_or_else(|| {
        let created_ms = wall_clock_ms().max(found.map_or(0, |found| found.created_ms + 1));
        let id = NodeId(random::number().max(1));
        Identity { joined: true, rebuilding: true, ..Identity::new(config, id, created_ms) }
    });
    identity.save_asked(&config.data)?;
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
    let Joined { layout, members } = ask(config, &seeds, &request).await?;
    if has_old_files {
        rebuild::set_aside(&config.data, identity.node);
    }
    identity.partitions = layout.partitions;
    identity.replication_factor = layout.replication_factor;
    identity.nodes = layout.nodes;
    identity.save(&config.data)?;
    Identity::forget_asked(&config.data);
    roster.replace(members)?;
    let id = format!("{:016x}", identity.node);
    tracing::info!(node = config.node, id, rebuilds, "this node is a member of the cluster now");
    finish(config, identity, vec![(CATALOGUE, HardState::default().forgotten())])
}

/// Is there something in the shards' folders, which the others may need? What cannot be read now may be read once it is repaired.
fn has_data(config: &Config) -> bool {
    (0..config.workers).any(|index| shard_marker::is_unused(&shard_folder(&config.data, index)) != Ok(true))
}

/// Asks the seeds in turn until one lets this node in, or refuses with a reason that will not go away by waiting.
async fn ask(config: &Config, seeds: &[Address], request: &JoinRequest) -> Result<Joined, String> {
    loop {
        let mut reasons = Vec::new();
        for seed in seeds {
            match link::ask_to_join(seed, request.clone(), config.peer_secret.as_deref()).await {
                Ok(joined) => return Ok(joined),
                Err(handshake) => match handshake {
                    crate::peer::handshake::Rejection::TheyRefused(reason) if !is_passing(&reason) => {
                        return Err(format!("the member at {seed} does not let this node in: {reason}"));
                    }
                    other => reasons.push(format!("{seed}: {other}")),
                },
            }
        }
        tracing::warn!(reasons = reasons.join("; "), "no member lets this node in yet");
        tokio::time::sleep(ASK_PAUSE).await;
    }
}

/// Does the cluster only need time?
fn is_passing(reason: &str) -> bool {
    ["TRYAGAIN", "CLUSTERDOWN", "TIMEOUT", "UNKNOWN", "DISKFULL"]
        .iter()
        .any(|prefix| reason.starts_with(prefix))
}

/// Removes what there was, makes the shards' folders anew with the states that the node begins with, and says that it is done.
fn finish(
    config: &Config,
    mut identity: Identity,
    states: Vec<(PartitionId, HardState)>,
) -> Result<Identity, String> {
    destroy(config)?;
    shard_marker::write(config, &identity)?;
    for index in 0..config.workers {
        let mine = |(partition, _): &&(PartitionId, HardState)| {
            usize::from(Placement::default().lane_of(*partition, config.workers as u8)) == index
        };
        let write = |(partition, state): &(PartitionId, HardState)| Write::State {
            partition: *partition,
            state: state.encode(),
        };
        let writes: Vec<Write> = states.iter().filter(mine).map(write).collect();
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
        consort_replication::contract::recovered::Content::Table(consort_data::Table::new())
    })
    .map_err(|error| failed(&error))?;
    journal.append(&Batch { number: 1, writes, ..Batch::default() }).map_err(|error| failed(&error))?;
    journal.sync().map_err(|error| failed(&error))?;
    Ok(())
}

/// Removes the shards' folders, and what was noted about them and the identity that they belonged to.
fn destroy(config: &Config) -> Result<(), String> {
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
    async fn an_interrupted_formatting_is_repeated_and_a_used_folder_is_not_formatted() {
        let folder = crate::testing::Folder::new();
        let config = config(folder.path());
        let mut interrupted = Identity::new(&config, NodeId(7), 1);
        interrupted.rebuilding = true;
        interrupted.save(folder.path()).unwrap();
        shard_marker::write(&config, &interrupted).unwrap();
        fs::write(shard_folder(folder.path(), 0).join("wal-00000001"), "half").unwrap();
        let refusal = open(&config, Start::Normal).await.unwrap_err();
        assert!(refusal.contains("was begun and not finished"), "{refusal}");
        let Opened { identity, founding, .. } = open(&config, Start::Bootstrap).await.unwrap();
        assert_ne!(identity.format, interrupted.format);
        // Zones and states of members are known when the catalogue itself is read.
        let mut expected = founding_catalogue(&config).placement();
        expected.version = Version::default();
        expected.zones.clear();
        expected.active.clear();
        assert_eq!(founding, Some(expected));
        for start in [Start::Normal, Start::Bootstrap, Start::Join(Address::loopback(1))] {
            let again = open(&config, start).await.unwrap();
            assert_eq!((again.identity, again.founding), (identity.clone(), founding.clone()));
        }

        fs::remove_file(folder.path().join("node.toml")).unwrap();
        let refusal = open(&config, Start::Bootstrap).await.unwrap_err();
        assert!(refusal.contains("shard-0 is in use"), "{refusal}");
    }

    #[tokio::test]
    async fn a_cluster_is_not_founded_with_more_copies_than_nodes() {
        let folder = crate::testing::Folder::new();
        let config = Config { replication_factor: 5, ..config(folder.path()) };
        let refusal = open(&config, Start::Bootstrap).await.unwrap_err();
        assert!(refusal.contains("replication_factor is 5, but [[nodes]] has 3 entries"), "{refusal}");
    }

    #[tokio::test]
    async fn who_is_not_let_in_keeps_what_it_has_and_nobody_formats_what_is_in_use() {
        let folder = crate::testing::Folder::new();
        let config = config(folder.path());
        let opened = open(&config, Start::Bootstrap).await.unwrap();
        let refusal = open(&config, Start::Rebuild(None)).await.unwrap_err();
        assert!(refusal.contains("another process has the folder open"), "{refusal}");
        let identity = opened.identity.clone();
        drop(opened);
        // Nobody answers there.
        let asked = open(&config, Start::Rebuild(Some(Address::loopback(1))));
        assert!(tokio::time::timeout(Duration::from_millis(300), asked).await.is_err());
        let begun = Identity::load_asked(folder.path()).unwrap().expect("it goes on with that");
        assert_ne!(begun.node, identity.node);
        assert_eq!(open(&config, Start::Normal).await.unwrap().identity, identity);
        assert_eq!(Identity::load_asked(folder.path()), Ok(None));
    }

    #[tokio::test]
    async fn a_shard_without_its_folder_or_its_log_stops_every_start_but_a_rebuild() {
        let folder = crate::testing::Folder::new();
        let config = config(folder.path());
        open(&config, Start::Bootstrap).await.unwrap();
        let shard = shard_folder(folder.path(), 0);
        let remove_log = || {
            let files = fs::read_dir(&shard).unwrap().map(|file| file.unwrap().path());
            let is_log = |path: &std::path::PathBuf| path.file_name() != Some("shard.toml".as_ref());
            files.filter(is_log).for_each(|path| fs::remove_file(path).unwrap());
        };
        for remove in [&remove_log as &dyn Fn(), &|| fs::remove_dir_all(&shard).unwrap()] {
            remove();
            for start in [Start::Normal, Start::Bootstrap] {
                let refusal = open(&config, start).await.unwrap_err();
                assert!(refusal.contains("shard-0") && refusal.contains("--rebuild"), "{refusal}");
            }
        }
    }

    #[tokio::test]
    async fn a_rebuild_needs_nothing_of_what_there_was_and_keeps_it_until_it_is_let_in() {
        let folder = crate::testing::Folder::new();
        let config = config(folder.path());
        let identity = open(&config, Start::Bootstrap).await.unwrap().identity;
        let damaged = ["node.toml", "peers.toml", "asked.toml", "boot.toml", "catalogue.toml"];
        damaged.iter().for_each(|file| fs::write(folder.path().join(file), "no = sense").unwrap());
        // Nobody answers there.
        let asked = open(&config, Start::Rebuild(Some(Address::loopback(1))));
        let asked = tokio::time::timeout(Duration::from_millis(300), asked).await;
        assert!(asked.is_err(), "it goes on asking: {asked:?}");
        assert!(shard_marker::check(&config, &identity).is_ok());
        assert!(open(&config, Start::Normal).await.unwrap_err().contains("node.toml is damaged"));

        let joined = Identity { joined: true, ..Identity::new(&config, NodeId(7), 1) };
        Roster::empty(folder.path()).replace(Content::founders(&config)).unwrap();
        finish(&config, joined, vec![(CATALOGUE, HardState::default().forgotten())]).unwrap();
        let opened = open(&config, Start::Normal).await.unwrap();
        assert_eq!((opened.identity.node, opened.losses, opened.known.epoch()), (7, 0, None));
    }
}
