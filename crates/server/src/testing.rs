//! Helpers for this crate's unit tests.

use std::path::{Path, PathBuf};

use crate::config::{Config, Sources, load};
use crate::datadir::catalogue_checkpoint::CatalogueCheckpoint;
use crate::datadir::identity::{Identity, derived_id};
use crate::datadir::roster::{MemberList, Roster};
use crate::datadir::{DataFolder, format};
use crate::state::Shared;

#[derive(Debug)]
pub struct Folder(PathBuf);

impl Folder {
    pub fn new() -> Folder {
        let path = std::env::temp_dir().join(format!("consort-test-{:016x}", crate::base::random::number()));
        std::fs::create_dir_all(&path).expect("create a temporary folder");
        Folder(path)
    }

    pub fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

/// The configuration of the first of three nodes: n1, n2, n3.
pub fn three_nodes() -> Config {
    let nodes = (1..=3)
        .map(|n| {
            format!(
                "[[nodes]]\nname = \"n{n}\"\nclient = \"127.0.0.1:700{n}\"\npeer = \"127.0.0.1:800{n}\"\n"
            )
        })
        .collect::<String>();
    let text = format!("name = \"n1\"\npartitions = 12\n{nodes}");
    let sources = Sources { file: Some(("consort.toml", &text)), ..Sources::default() };
    load(sources).expect("the configuration is valid").config
}

/// The state of a founder that has no logs yet.
pub fn founder(config: Config) -> Shared {
    let identity = Identity::new(&config, derived_id(&config.cluster, &config.node), 5);
    let roster = Roster::load(&config.data).unwrap();
    roster.replace(MemberList::founders(&config)).unwrap();
    let founding = Some(format::founding_catalogue(&config, identity.partitions).placement());
    let checkpoint = CatalogueCheckpoint::open(&config.data).unwrap();
    let lock = consort_storage::FolderLock::acquire(&config.data).unwrap();
    let recovery = crate::datadir::recovery::RecoveryFile::open(&config.data, identity.node(), false, true);
    let recovery = recovery.expect("the folder is new");
    Shared::new(
        config,
        DataFolder {
            identity,
            roster,
            founding,
            losses: 0,
            checkpoint,
            recovery,
            pending_rebuild: None,
            lock,
        },
    )
}
