//! A scripted loss of the quorum, in a state that random faults reach too rarely. Each step waits for the
//! cluster's state, so the script does not depend on the seed. It needs three nodes and one partition.
//!
//! 1. A keyspace gets a group of its own, whose new entries then stop reaching one node, the survivor.
//! 2. The keyspace is copied back to the partition, where the survivor receives the keys that it has missed.
//! 3. The move is cancelled before its switch, so the partition purges the copy.
//! 4. The survivor logs the purge, and the others are lost before it learns of the commit.

use consort_cluster::catalogue::{MoveChange, MoveOrder};
use consort_cluster::contract::wire::Message;
use consort_cluster::model::keyspace_move::Stage;
use consort_cluster::model::payload::keys_written;
use consort_cluster::model::policy::{Policy, RaftGroups};
use consort_raft::Message::Append;
use consort_types::{NodeId, PartitionId};

use super::World;
use super::keyspace_moves::PREFIXES;
use crate::clock::{MILLISECOND, SECOND, TrueTime};

const PREFIX: &str = PREFIXES[0];
const TARGET: PartitionId = PartitionId(0);
/// Long enough for several markers to be written.
const LAG: TrueTime = SECOND;
/// Long enough for an entry to arrive and be synced.
const DELIVERY: TrueTime = 100 * MILLISECOND;

#[derive(Clone, Copy, Debug, Default)]
pub(super) enum Script {
    #[default]
    Adopting,
    Lagging {
        survivor: NodeId,
        source: PartitionId,
        since: TrueTime,
    },
    PurgeSent {
        survivor: NodeId,
        at: TrueTime,
    },
}

fn order(policy: Policy) -> MoveChange {
    MoveChange::Order(MoveOrder { prefix: PREFIX.into(), policy: Some(policy), ..MoveOrder::default() })
}

impl World {
    fn move_stage(&self) -> Option<Stage> {
        self.operator.newest().keyspace_moves.active.as_ref().map(|active| active.stage)
    }

    /// Returns the operator's next change, until it has taken effect.
    pub(super) fn step_towards_purge(&mut self) -> Option<MoveChange> {
        match (self.procedures.purge, self.move_stage()) {
            _ if !self.procedures.disaster.is_due() => {}
            (Script::Adopting, None) => {
                let catalogue = self.operator.newest();
                let Some(keyspace) = catalogue.keyspaces.get(PREFIX.as_bytes()) else {
                    return Some(order(Policy::RaftGroups {
                        number: 0,
                        options: RaftGroups { groups: 1, replicas: 0 },
                    }));
                };
                let source = catalogue.group_ids(keyspace.policy.number()).next()?;
                let leaders = [self.oracles.leaders.latest(source)?, self.oracles.leaders.latest(TARGET)?];
                let survivor = *catalogue.members.keys().find(|node| !leaders.contains(node))?;
                self.procedures.purge = Script::Lagging { survivor, source, since: self.at };
            }
            (Script::Lagging { since, .. }, None) if self.at >= since + LAG => {
                return Some(order(Policy::Raft));
            }
            (Script::Lagging { .. }, Some(Stage::Switching { .. })) => {
                return Some(MoveChange::Cancel(PREFIX.into()));
            }
            (Script::PurgeSent { survivor, at }, _) if self.at >= at + DELIVERY => {
                self.lose_quorum(Some(self.index_of[&survivor]))
            }
            _ => {}
        }
        None
    }

    /// Whether the network loses this message for the script.
    pub(super) fn is_withheld_for_purge(&mut self, to: NodeId, message: &Message) -> bool {
        match (self.procedures.purge, message) {
            _ if !self.procedures.disaster.is_due() => false,
            (Script::PurgeSent { survivor, .. }, _) => to == survivor,
            (
                Script::Lagging { survivor, source, .. },
                Message::Raft { partition, message: Append { entries, .. } },
            ) if to == survivor => {
                let mut keys = entries.iter().flat_map(|entry| keys_written(&entry.payload));
                let is_cleaning =
                    *partition == TARGET && matches!(self.move_stage(), Some(Stage::Cleaning { .. }));
                if is_cleaning && keys.any(|key| key.starts_with(PREFIX.as_bytes())) {
                    self.procedures.purge = Script::PurgeSent { survivor, at: self.at };
                }
                *partition == source
            }
            _ => false,
        }
    }
}
