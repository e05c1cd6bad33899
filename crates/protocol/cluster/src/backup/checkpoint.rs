//! The point in a backup stream after a batch, from which any node can continue the stream.
//!
//! One that follows a cut names no keys.

use std::collections::BTreeMap;
use std::fmt;

use bytes::Bytes;
use consort_types::{NodeId, PartitionId};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use crate::catalogue::{Catalogue, Change, generation};
use crate::model::checkpoint::{BackupPositions, GroupPosition, MAX_ABSENCE};
use crate::model::export::LogPosition;
use crate::model::tap::{Bounds, SliceCursor};

const VERSION: u8 = 1;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checkpoint {
    pub(super) epoch: u64,
    /// The random numbers of the members' data folders and [`Catalogue::first_folder`], which tell clusters
    /// of the same name apart.
    pub folders: Vec<u64>,
    /// The time of the stream's last cut.
    pub(super) cut_ms: Option<u64>,
    pub(super) groups: BTreeMap<PartitionId, GroupCheckpoint>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct GroupCheckpoint {
    pub replica: Option<NodeId>,
    pub position: LogPosition,
    pub next_slice: Option<SliceCursor>,
    pub sliced_bytes: u64,
    /// Set in a merged group.
    pub bounds: Option<Bounds>,
}

impl Checkpoint {
    /// The start of a stream.
    pub fn new(catalogue: &Catalogue) -> Checkpoint {
        let folders = catalogue.members.values().map(|member| member.format).filter(|format| *format != 0);
        Checkpoint {
            epoch: catalogue.epoch,
            folders: folders.chain(catalogue.first_folder).collect(),
            cut_ms: None,
            groups: BTreeMap::new(),
        }
    }

    pub fn encode(&self) -> Bytes {
        let mut bytes = postcard::to_extend(self, vec![VERSION]).expect("all fields are serializable");
        bytes.extend(xxh3_64(&bytes).to_le_bytes());
        bytes.into()
    }

    pub fn decode(bytes: &[u8]) -> Option<Checkpoint> {
        let (content, _) =
            bytes.split_last_chunk().filter(|(content, sum)| xxh3_64(content).to_le_bytes() == **sum)?;
        postcard::from_bytes(content.strip_prefix(&[VERSION])?).ok()
    }

    /// Fails with the reason why a cluster with this current catalogue cannot continue the stream.
    pub fn check(&self, catalogue: &Catalogue, now_ms: u64) -> Result<(), CannotResume> {
        if !catalogue.members.values().any(|member| self.folders.contains(&member.format)) {
            return Err(CannotResume::OtherCluster);
        }
        if catalogue.epoch < self.epoch || generation(catalogue.epoch) != generation(self.epoch) {
            return Err(CannotResume::Recovered);
        }
        if self.cut_ms.is_some_and(|cut_ms| now_ms.saturating_sub(cut_ms) > MAX_ABSENCE.as_millis() as u64) {
            return Err(CannotResume::Expired);
        }
        Ok(())
    }

    /// Whether a copy stands in the middle of a large value.
    pub fn names_keys(&self) -> bool {
        self.groups.values().flat_map(|group| &group.next_slice).any(|next| next.in_table().within.is_some())
    }

    /// The change that has the replicas keep what follows, for the backup with this id.
    pub fn keep(&self, id: u64, now_ms: u64) -> Change {
        let position = |group: &GroupCheckpoint| match &group.bounds {
            Some(bounds) => GroupPosition::Merged(bounds.least.clone()),
            None => GroupPosition::Ordered(group.position),
        };
        let groups = self.groups.iter().map(|(id, group)| (*id, position(group))).collect();
        Change::BackupCheckpoint(id, Some(BackupPositions { reported_ms: now_ms, groups }))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CannotResume {
    OtherCluster,
    Recovered,
    Expired,
}

impl fmt::Display for CannotResume {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            CannotResume::OtherCluster => {
                write!(f, "the cluster has none of the data folders that it had at the checkpoint")
            }
            CannotResume::Recovered => {
                write!(f, "the cluster was recovered or restored after the checkpoint")
            }
            CannotResume::Expired => {
                write!(f, "the checkpoint is more than {} minutes old", MAX_ABSENCE.as_secs() / 60)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalogue::{Member, MemberState, first_of_generation};

    fn cluster(format: u64, epoch: u64) -> Catalogue {
        let (name, client, peer, zone) = Default::default();
        let member = Member { name, client, peer, zone, weight: 1, state: MemberState::Active, format };
        Catalogue { epoch, members: [(NodeId(1), member)].into(), ..Catalogue::default() }
    }

    #[test]
    fn only_an_intact_recent_checkpoint_of_the_same_history_is_continued() {
        let (checkpoint, limit_ms) = (
            Checkpoint { cut_ms: Some(0), ..Checkpoint::new(&cluster(7, 5)) },
            MAX_ABSENCE.as_millis() as u64,
        );
        assert_eq!(checkpoint.check(&cluster(7, 6), limit_ms), Ok(()));
        for (format, epoch, now_ms) in
            [(7, 6, limit_ms + 1), (8, 6, 0), (7, 4, 0), (7, first_of_generation(1), 0)]
        {
            assert!(checkpoint.check(&cluster(format, epoch), now_ms).is_err());
        }
        let mut bytes = checkpoint.encode().to_vec();
        assert_eq!(Checkpoint::decode(&bytes), Some(checkpoint));
        bytes[1] ^= 1;
        assert_eq!(Checkpoint::decode(&bytes), None);
    }
}
