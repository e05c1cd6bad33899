//! The point from which another export can continue for the same replica. Values are idempotent, so the
//! replica may be anywhere after it.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use consort_types::{PartitionId, Time};
use serde::{Deserialize, Serialize};

use super::{CHILD_START, Export};
use crate::catalogue::generation;
use crate::model::export::LogPosition;
use crate::model::placement::Placement;

/// Stored since cluster version 3.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checkpoint {
    patterns: Vec<Bytes>,
    epoch: u64,
    keyspace_count: u16,
    /// The replica has all changes up to these positions.
    pub positions: BTreeMap<PartitionId, LogPosition>,
    /// It has no value from after these, if that is known. A failover may lose such values.
    pub latest: Option<BTreeMap<PartitionId, LogPosition>>,
}

impl Export {
    /// For a replica that has all steps so far. `None` until the changes made during the copy are emitted.
    pub fn checkpoint(&self) -> Option<Checkpoint> {
        let positions = self.groups.iter().map(|(id, group)| Some((*id, group.emitted?)));
        Some(Checkpoint {
            positions: positions.collect::<Option<_>>()?,
            patterns: self.patterns.clone(),
            epoch: self.placement.epoch,
            keyspace_count: self.placement.keyspaces_numbered,
            latest: None,
        })
    }

    /// For [`Checkpoint::latest`].
    pub fn latest_positions(&self) -> BTreeMap<PartitionId, LogPosition> {
        self.groups.iter().filter_map(|(id, group)| Some((*id, group.to_verify.or(group.since)?))).collect()
    }

    /// Like [`Export::new`], but emits only changes. `None` if the replica needs a full copy.
    pub fn resume(
        patterns: Vec<Bytes>,
        max_bytes: usize,
        placed: (Arc<Placement>, Time),
        from: &Checkpoint,
    ) -> Option<Export> {
        let mut export = Export { is_copied: true, ..Export::new(patterns, max_bytes, placed).ok()? };
        let placement = &export.placement;
        for (id, group) in &mut export.groups {
            group.to_list = None;
            group.since = Some(from.positions.get(id).copied().unwrap_or(CHILD_START));
            if !placement.elects(*id) {
                group.to_verify = Some(*from.latest.as_ref()?.get(id)?);
            }
        }
        let is_same = from.patterns == export.patterns
            && from.epoch <= placement.epoch
            && generation(from.epoch) == generation(placement.epoch)
            && from.keyspace_count == placement.keyspaces_numbered
            && from.positions.keys().all(|id| export.groups.contains_key(id));
        is_same.then_some(export)
    }
}
