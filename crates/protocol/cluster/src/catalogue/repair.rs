//! The catalogue changes that a forced recovery makes. The module `recovery` decides them.
//!
//! The lost nodes may have used epochs, terms, versions and replica ids that no survivor knows. A recovery
//! therefore starts a new *generation* of these numbers, far above any that was in use.

use std::collections::BTreeSet;

use consort_types::{NodeId, PartitionId};
use serde::{Deserialize, Serialize};

use super::change::{end_split, place, refuse};
use super::{Catalogue, Record, Refusal, keyspace_moves, lost_regions, plan};
use crate::model::former_copies::Salvage;
use crate::model::placement::{Family, Split};

const GENERATION_STEP: u64 = 1_000_000_000_000;
/// Replica ids are stored with every mutation, so they skip fewer numbers.
const REPLICA_ID_STEP: u64 = 1_000;

/// The generation of an epoch or term; 0 before the first recovery.
pub fn generation(number: u64) -> u64 {
    number / GENERATION_STEP
}

/// The first epoch or term of a generation.
pub fn first_of_generation(generation: u64) -> u64 {
    generation.saturating_mul(GENERATION_STEP)
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Repair {
    /// Records splits that partitions have made, given by the first slot of each child in id order.
    Splits(Vec<u16>),
    /// Has a node open an empty replica of a partition that has no other.
    Open(PartitionId, NodeId),
    Finish(Finish),
    /// Precedes the recovery of the groups, which hides what they have lost.
    Prepare {
        salvage: Option<Salvage>,
        /// The numbers of the keyspaces whose groups are removed.
        closed: Vec<u16>,
        /// The reason for which the running move is rolled back.
        rollback: Option<String>,
    },
}

/// The last step of a recovery: removes the dead nodes and records what the survivors hold.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finish {
    pub epoch: u64,
    pub dead: BTreeSet<NodeId>,
    /// The highest keyspace number that a survivor has stored.
    pub keyspaces_numbered: u16,
    /// The forced partitions, each with the log index of its membership and its voters.
    pub partitions: Vec<(PartitionId, u64, Vec<NodeId>)>,
    /// The `primary-replica` groups, each with its new primary and the other survivors that hold data.
    pub primaries: Vec<(PartitionId, NodeId, Vec<NodeId>)>,
}

pub(super) fn repair(
    catalogue: &mut Catalogue,
    touched: &mut BTreeSet<Record>,
    repair: &Repair,
) -> Result<(), Refusal> {
    match repair {
        Repair::Splits(first_slots) => {
            first_slots.iter().try_for_each(|first_slot| record_split(catalogue, touched, *first_slot))
        }
        Repair::Open(partition, node) => place(catalogue, touched, *partition, &[*node]),
        Repair::Prepare { salvage, closed, rollback } => {
            if salvage.is_some() {
                catalogue.former_copies.salvage.clone_from(salvage);
                touched.insert(Record::FormerCopies);
            }
            rollback.iter().for_each(|reason| keyspace_moves::fail(catalogue, touched, reason));
            closed.iter().for_each(|keyspace| lost_regions::remove_groups(catalogue, touched, *keyspace));
            Ok(())
        }
        Repair::Finish(finish) => {
            touched.extend(Record::all(catalogue));
            finish.edit(catalogue)?;
            keyspace_moves::start_next(catalogue, touched)?;
            touched.extend(Record::all(catalogue));
            Ok(())
        }
    }
}

fn record_split(
    catalogue: &mut Catalogue,
    touched: &mut BTreeSet<Record>,
    first_slot: u16,
) -> Result<(), Refusal> {
    let mut records = catalogue.partitions.iter();
    let parent = records.position(|record| record.first_slot < first_slot && first_slot <= record.last_slot);
    let Some(parent) = parent else {
        return refuse(format!("no partition can be split at slot {first_slot}"));
    };
    let (parent, child) = (PartitionId(parent as u32), PartitionId(catalogue.partitions.len() as u32));
    end_split(catalogue, touched, Split { parent, child, first_slot });
    Ok(())
}

impl Finish {
    fn edit(&self, catalogue: &mut Catalogue) -> Result<(), Refusal> {
        for node in &self.dead {
            let name = catalogue.members.remove(node).map(|member| member.name);
            catalogue.removed.entry(*node).or_insert(name.unwrap_or_default());
        }
        let survivors: Vec<NodeId> = catalogue.members.keys().copied().collect();
        if survivors.is_empty() || self.epoch <= catalogue.epoch {
            return refuse("a recovery needs a survivor and a later epoch");
        }
        let survives = |node: &NodeId| survivors.contains(node);
        // Every change adds one.
        catalogue.epoch = self.epoch - 1;
        catalogue.keyspaces_numbered = catalogue.keyspaces_numbered.max(self.keyspaces_numbered);
        catalogue.replace_lost_home();
        catalogue.suspend_ack_regions();
        catalogue.voters.retain(survives);
        catalogue.voters = plan::catalogue_voters(catalogue);
        if catalogue.voters.is_empty() {
            catalogue.voters.push(survivors[0]);
        }
        catalogue.read_replicas.retain(|_, readers| {
            readers.retain(|reader| survives(&reader.node));
            !readers.is_empty()
        });
        for (partition, index, voters) in &self.partitions {
            let Some(record) = catalogue.raft_record_mut(*partition) else { continue };
            (record.replicas, record.settled_at) = (voters.clone(), *index);
            record.moving_to.clear();
        }
        for (partition, primary, others) in &self.primaries {
            let Some(group) = catalogue.groups.primary_mut(*partition) else { continue };
            (group.version, group.term) = (self.epoch, self.epoch);
            (group.primary, group.in_sync, group.handed_over) = (*primary, vec![*primary], false);
            // The primary consults every other copy, and yields to one that has grown since the survey.
            group.former_holders = others.iter().chain(others.first().and(Some(primary))).copied().collect();
            group.consult = group.former_holders.len() as u32;
            group.settling.retain(|node| survives(node) && node != primary && !others.contains(node));
            group.settling.extend(others);
            group.dismissed.clear();
            group.pinned = group.pinned.filter(survives);
            group.replicas.retain(survives);
            if !group.replicas.contains(primary) {
                group.replicas.insert(0, *primary);
            }
        }
        let inside = |number: u16| survivors.iter().find(|node| catalogue.is_in_regions(number, **node));
        let homes: Vec<NodeId> = Vec::from_iter(
            catalogue
                .groups
                .ids(Family::Merged)
                .map(|group| *inside(group.keyspace()).unwrap_or(&survivors[0])),
        );
        for ((_, set), home) in catalogue.groups.all_merged_mut().zip(homes) {
            set.version = self.epoch;
            set.last_origin += REPLICA_ID_STEP;
            // A new member's id may come from an entry that only the recovery has committed, while the lost
            // majority gave that id to another replica.
            for member in set.members.values_mut() {
                if member.origin != 0 && !member.joined {
                    set.last_origin += 1;
                    consort_types::reached!("recovery.replica_id_replaced");
                    member.origin = set.last_origin;
                }
            }
            if set.members.keys().all(survives) {
                continue;
            }
            set.members.retain(|node, _| survives(node));
            // Without a complete copy to catch up with, the incomplete ones are all that there is.
            let has_complete = set.counted().next().is_some();
            for member in set.members.values_mut() {
                (member.leaving, member.excluded) = (false, false);
                member.joined |= !has_complete && member.origin != 0;
            }
            if set.members.is_empty() {
                set.members.entry(home).or_default();
            }
        }
        Ok(())
    }
}
