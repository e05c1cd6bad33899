//! One attempt to cut all groups at the same moment.
//!
//! 1. *Settling*: wait for the requests in flight.
//! 2. *Holding*: every leader stops proposing, applies its whole log and names that state.
//! 3. *Releasing*: once all have answered, every leader resumes and names its last committed entry, with its
//!    leadership confirmed. The catalogue's epoch is read as well.
//! 4. *Draining*: each merged group names a state, and every group's changes are read up to its state.
//!
//! The attempt counts only if no group committed anything between its two answers and the epoch is unchanged.
//! Each named state then lasted from before the last answer of step 2 until after the first request of step
//! 3, so all existed together. This needs no clock: holds only make success likely, and end on their own.

use std::collections::BTreeMap;

use consort_types::{PartitionId, Time};

use super::record::{Cut, covers_all_slots};
use crate::catalogue::Catalogue;
use crate::model::tap::Mark;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    Settling,
    Holding,
    Releasing,
    Draining,
}

#[derive(Debug)]
pub(super) struct Attempt {
    pub phase: Phase,
    /// When the holds were requested.
    pub held_at: Option<Time>,
    pub marks: BTreeMap<PartitionId, Mark>,
    pub is_epoch_confirmed: bool,
}

impl Attempt {
    pub fn new() -> Attempt {
        Attempt { phase: Phase::Settling, held_at: None, marks: BTreeMap::new(), is_epoch_confirmed: false }
    }

    /// False while a partition has split and the catalogue does not list the child yet.
    pub fn has_all_partitions(&self) -> bool {
        covers_all_slots(self.marks.iter().filter(|(group, _)| group.is_raft()).map(|(_, mark)| mark.slots))
    }

    pub fn into_cut(self, catalogue: &Catalogue) -> Cut {
        let marks = || self.marks.values();
        let name = |node| {
            catalogue
                .members
                .get(node)
                .map_or_else(|| format!("{:016x}", node.0), |member| member.name.clone())
        };
        let mut missing: Vec<String> = marks().flat_map(|mark| &mark.missing).map(name).collect();
        missing.sort_unstable();
        missing.dedup();
        Cut {
            began_ms: marks().map(|mark| mark.began_ms).min().unwrap_or(0),
            time_ms: marks().map(|mark| mark.time_ms).max().unwrap_or(0),
            missing,
            groups: self.marks.into_iter().collect(),
        }
    }
}
