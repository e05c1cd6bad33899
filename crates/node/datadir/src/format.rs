//! Formats a data folder for a founder, a joining node or a rebuild.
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

use std::{fs, io};

use consort_cluster::catalogue::{Catalogue, Member, MemberState, Settings};
use consort_cluster::{Placement, Version};
use consort_config::{Config, MAX_WORKERS};
use consort_process::clock::wall_clock_ms;
use consort_raft::HardState;
use consort_storage::RealDisk;
use consort_storage::journal::{Journal, Options};
use consort_types::{Batch, CATALOGUE, PartitionId, Write};

use crate::first_start::Formats;
use crate::identity::{Identity, derived_id, replace_file};
use crate::roster::{MemberList, Roster};
use crate::{
    Error, catalogue_checkpoint, folder_history, inherited, reshard, shard_folder, shard_marker,
    unclean_shutdown, verdict,
};

/// `partitions` is the count in the founder's identity, which the configuration no longer changes.
pub fn founding_catalogue(config: &Config, partitions: u32) -> Catalogue {
    let member = |node: &consort_config::NodeConfig| {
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
        concurrent_moves: config.membership.concurrent_moves,
        move_bytes_per_second: config.membership.move_bytes_per_second,
    };
    Catalogue::genesis(config.nodes.iter().map(member).collect(), partitions, settings)
}

fn founding_path(config: &Config) -> std::path::PathBuf {
    config.data.join("founding.toml")
}

pub fn read_founding(config: &Config) -> Result<Placement, Error> {
    let path = founding_path(config);
    let text = fs::read_to_string(&path).map_err(Error::io("read", &path))?;
    let read: Result<Placement, _> = toml::from_str(&text);
    read.map(Placement::indexed).map_err(Error::damaged(&path))
}

/// Every possible shard folder, because `workers` may have been higher when they were written.
fn shard_folders(config: &Config) -> impl Iterator<Item = std::path::PathBuf> {
    (0..MAX_WORKERS).map(|index| shard_folder(&config.data, index))
}

/// Checks that a folder without a `node.toml` holds no data either.
pub fn check_unused(config: &Config) -> Result<(), Error> {
    for shard in shard_folders(config).chain(reshard::staging_folders(&config.data)) {
        if !shard_marker::is_unused(&shard)? {
            return Err(Error::Refused(format!(
                "{} is in use, but there is no node.toml beside it: this is not an empty data folder. Use \
                 another one, or start with --rebuild to discard it and fetch everything from the other \
                 nodes",
                shard.display()
            )));
        }
    }
    Ok(())
}

/// Formats the folder of a founder. `formats` has the format ids on which the founders have agreed, if any.
pub fn bootstrap(config: &Config, roster: &Roster, formats: &Formats) -> Result<Identity, Error> {
    config.check_founding().map_err(|error| Error::Refused(error.into()))?;
    let id = derived_id(&config.cluster, &config.node);
    let mut identity = Identity::new(config, id, wall_clock_ms()).with_cluster_version(Version::NEWEST);
    identity.format = formats.get(&config.node).copied().unwrap_or(identity.format);
    let mut founders = MemberList::founders(config);
    for (name, record) in &mut founders.nodes {
        record.format = formats.get(name).copied().unwrap_or(0);
    }
    let founding = founding_catalogue(config, identity.partitions).placement();
    let text = toml::to_string(&founding).map_err(Error::encoding("the placement"))?;
    identity.rebuilding = true;
    identity.save(&config.data)?;
    replace_file(&founding_path(config), text.as_bytes())?;
    roster.replace(founders)?;
    inherited::store(&config.data, &Default::default())?;
    let held = (0..).map(PartitionId).zip(&founding.partitions);
    let held = held.filter(|(_, placed)| placed.includes(id)).map(|(partition, _)| partition);
    let held = held.chain([CATALOGUE]).map(|partition| (partition, HardState::default())).collect();
    finish_format(config, identity, held)
}

/// Whether the shard folders hold data that other nodes may need. Unreadable data counts, because it may be
/// repairable.
pub fn has_data(config: &Config) -> bool {
    shard_folders(config).any(|shard| !matches!(shard_marker::is_unused(&shard), Ok(true)))
}

/// Replaces the shard folders with new ones that hold the initial states, and marks the identity as finished.
pub fn finish_format(
    config: &Config,
    mut identity: Identity,
    states: Vec<(PartitionId, HardState)>,
) -> Result<Identity, Error> {
    remove_data(config)?;
    // The identity may come from an interrupted attempt with another configuration.
    identity.workers = config.workers() as u32;
    identity.separated = Some(Default::default());
    let layout = identity.shard_layout();
    shard_marker::write(&config.data, &identity)?;
    for index in 0..identity.workers as usize {
        let is_owned = |(partition, _): &&(PartitionId, HardState)| {
            usize::from(layout.shard_of(*partition, identity.workers as u8, &Placement::default())) == index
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

fn write_states(config: &Config, index: usize, writes: Vec<Write>) -> Result<(), Error> {
    let folder = shard_folder(&config.data, index);
    let failed = |error: &dyn std::fmt::Display| Error::Other(format!("{}: {error}", folder.display()));
    let disk = RealDisk::open(&folder).map_err(|error| failed(&error))?;
    let options = Options { segment_bytes: config.storage.segment_bytes, ..Options::default() };
    let (mut journal, _) = Journal::open(disk, options, |_| {
        consort_cluster::contract::recovered::SnapshotContent::Table(consort_data::Table::new())
    })
    .map_err(|error| failed(&error))?;
    journal.append(&Batch { number: 1, writes, ..Batch::default() }).map_err(|error| failed(&error))?;
    journal.sync().map_err(|error| failed(&error))?;
    Ok(())
}

pub(crate) fn remove_data(config: &Config) -> Result<(), Error> {
    let named = folder_history::FILES.into_iter().chain(verdict::FILES).map(|name| config.data.join(name));
    for file in named.chain([unclean_shutdown::path(&config.data), catalogue_checkpoint::path(&config.data)])
    {
        if let Err(error) = fs::remove_file(&file)
            && error.kind() != io::ErrorKind::NotFound
        {
            return Err(Error::io("remove", &file)(error));
        }
    }
    for folder in shard_folders(config) {
        match fs::remove_dir_all(&folder) {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(Error::io("remove", &folder)(error)),
        }
    }
    Ok(())
}
