//! The catalogue checkpoint, which lets a node serve after a restart when no catalogue majority is reachable.
//!
//! A node learns the keyspaces from its own catalogue replica. After a restart that replica only reaches the
//! commit index recorded in its log, which may be behind what the node had applied. Keys of a missing
//! keyspace would then be read and written in the wrong place. So `catalogue.toml` in the data folder records
//! the applied position, and is durable before any change that needs it applies.
//!
//! The replica can be advanced to that position without help from peers (`advance_commit`). The
//! node is then no staler than one that kept running through a network partition. Other changes, which may be
//! frequent, are checkpointed periodically: a replica whose role has changed since does not serve until the
//! catalogue is available.

use std::path::{Path, PathBuf};

use consort_cluster::contract::recovered::Recovered;
use consort_process::small_file::SmallFile;
use consort_process::sync::Mutex;
use consort_types::CATALOGUE;
use serde::{Deserialize, Serialize};

use crate::identity::hexadecimal;
use crate::{Error, read_toml};

const FILE_BYTES: usize = 256;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Position {
    #[serde(with = "hexadecimal")]
    epoch: u64,
    /// The index of the log entry that produced this epoch.
    #[serde(with = "hexadecimal")]
    index: u64,
    #[serde(with = "hexadecimal")]
    term: u64,
}

#[derive(Debug)]
pub struct CatalogueCheckpoint {
    at_start: Position,
    /// The newest position, possibly not yet written.
    latest: Mutex<Position>,
    /// The file and its epoch. They have their own lock, so that a write does not block the worker.
    file: Mutex<(SmallFile, u64)>,
}

pub fn path(data: &Path) -> PathBuf {
    data.join("catalogue.toml")
}

impl CatalogueCheckpoint {
    pub fn open(data: &Path) -> Result<CatalogueCheckpoint, Error> {
        let path = path(data);
        let at_start: Position = read_toml(&path)?.unwrap_or_default();
        let text = toml::to_string(&at_start)?;
        let file = SmallFile::open(&path, FILE_BYTES, &text).map_err(Error::io("write", &path))?;
        Ok(CatalogueCheckpoint {
            at_start,
            latest: Mutex::new(at_start),
            file: Mutex::new((file, at_start.epoch)),
        })
    }

    /// The minimum epoch that the local catalogue must reach to cover what the node used before it stopped,
    /// or `None` if it had never loaded a catalogue.
    pub fn epoch(&self) -> Option<u64> {
        (self.at_start.epoch > 0).then_some(self.at_start.epoch)
    }

    /// Marks the checkpointed catalogue entry as committed, even if the log's commit index is behind.
    pub fn restore_commit(&self, recovered: &mut [Recovered]) {
        let Position { index, term, .. } = self.at_start;
        let catalogue = recovered.iter_mut().find(|found| found.partition == CATALOGUE);
        catalogue
            .into_iter()
            .for_each(|found| consort_cluster::contract::recovered::advance_commit(found, index, term));
    }

    /// Notes the log entry that produced `epoch`. A start replays older ones first, which are ignored.
    pub fn record(&self, epoch: u64, (index, term): (u64, u64)) {
        let mut latest = self.latest.lock();
        if epoch > latest.epoch {
            *latest = Position { epoch, index, term };
        }
    }

    /// Makes the latest recorded position durable.
    pub fn flush(&self) -> Result<(), Error> {
        let (file, written_epoch) = &mut *self.file.lock();
        let latest = *self.latest.lock();
        if latest.epoch > *written_epoch {
            file.write(&toml::to_string(&latest)?).map_err(Error::io("write", file.path()))?;
            *written_epoch = latest.epoch;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use consort_raft::HardState;
    use consort_testing::Folder;

    use super::*;

    #[test]
    fn checkpoint_survives_a_restart() {
        let folder = Folder::default();
        let checkpoint = CatalogueCheckpoint::open(folder.path()).unwrap();
        assert_eq!(checkpoint.epoch(), None);
        checkpoint.record(5, (7, 2));
        checkpoint.flush().unwrap();
        checkpoint.record(6, (8, 2));
        assert_eq!(
            CatalogueCheckpoint::open(folder.path()).unwrap().at_start,
            Position { epoch: 5, index: 7, term: 2 }
        );
        checkpoint.flush().unwrap();
        assert_eq!(
            CatalogueCheckpoint::open(folder.path()).unwrap().at_start,
            Position { epoch: 6, index: 8, term: 2 }
        );
        checkpoint.record(7, (9, 2));
        checkpoint.flush().unwrap();
        let checkpoint = CatalogueCheckpoint::open(folder.path()).unwrap();
        assert_eq!(
            (checkpoint.at_start, checkpoint.epoch()),
            (Position { epoch: 7, index: 9, term: 2 }, Some(7))
        );
        // An older catalogue seen during replay does not overwrite the checkpoint.
        checkpoint.record(3, (5, 1));
        checkpoint.flush().unwrap();
        assert_eq!(CatalogueCheckpoint::open(folder.path()).unwrap().epoch(), Some(7));
    }

    #[test]
    fn mismatched_log_is_not_marked_committed() {
        let folder = Folder::default();
        let checkpoint = CatalogueCheckpoint::open(folder.path()).unwrap();
        checkpoint.record(5, (2, 3));
        checkpoint.flush().unwrap();
        let checkpoint = CatalogueCheckpoint::open(folder.path()).unwrap();
        let committed = |terms: &[u64]| {
            let entries = terms.iter().zip(1..).map(|(term, index)| consort_types::Entry {
                index,
                term: *term,
                kind: consort_types::EntryKind::Normal,
                payload: bytes::Bytes::new(),
            });
            let state = HardState { term: 4, commit: 1, ..HardState::default() };
            let mut found = Recovered::empty(CATALOGUE);
            (found.entries, found.state) = (entries.collect(), Some(state.encode()));
            let mut found = [found];
            checkpoint.restore_commit(&mut found);
            HardState::decode(found[0].state.as_ref().unwrap()).unwrap().commit
        };
        assert_eq!(committed(&[3, 3, 4]), 2);
        assert_eq!(committed(&[3, 4]), 1, "the entry has another term");
        assert_eq!(committed(&[3]), 1, "the entry is missing");
    }
}
