//! The shards of a process, which the oracles inspect as if they were one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use consort_causal::Causal;
use consort_cluster::catalogue::Catalogue;
use consort_cluster::contract::status::HintsStatus;
use consort_cluster::contract::status::PartitionStatus;
use consort_cluster::model::fitness::Cause;
use consort_data::Table;
use consort_data::crdt::Dot;
use consort_shard::Shard;
use consort_types::{Lost, NodeId, PartitionId, Time};

#[derive(Debug)]
pub struct Shards(pub Vec<Shard>);

impl Shards {
    pub fn catalogue(&self) -> Option<&Arc<Catalogue>> {
        self.0.iter().find_map(Shard::catalogue)
    }

    pub fn table(&self, group: PartitionId) -> Option<&Table> {
        self.0.iter().find_map(|shard| shard.table(group))
    }

    pub fn causal(&self, group: PartitionId) -> Option<&Causal> {
        self.0.iter().find_map(|shard| shard.causal(group))
    }

    pub fn applied(&self, group: PartitionId) -> Option<u64> {
        self.0.iter().find_map(|shard| shard.applied(group))
    }

    pub fn term_at(&self, group: PartitionId, index: u64) -> Option<u64> {
        self.0.iter().find_map(|shard| shard.term_at(group, index))
    }

    pub fn leader(&self, group: PartitionId) -> Option<NodeId> {
        self.0.iter().find_map(|shard| shard.leader(group))
    }

    pub fn is_complete(&self, group: PartitionId) -> bool {
        self.0.iter().any(|shard| shard.is_complete(group))
    }

    pub fn has_unopened_hints(&self, group: PartitionId) -> bool {
        self.0.iter().any(|shard| shard.has_unopened_hints(group))
    }

    pub fn has_former_copies(&self) -> bool {
        self.0.iter().any(Shard::has_former_copies)
    }

    pub fn hinted(&self, group: PartitionId) -> Vec<Dot> {
        self.0.iter().flat_map(|shard| shard.hinted(group)).collect()
    }

    pub fn hints(&self) -> Vec<HintsStatus> {
        self.0.iter().flat_map(Shard::hints).collect()
    }

    pub fn status(&self) -> Vec<PartitionStatus> {
        self.0.iter().flat_map(Shard::status).collect()
    }

    /// As in the server, a node must be silent for every worker.
    pub fn silent(&self, now: Time) -> BTreeMap<NodeId, Duration> {
        let mut silent = self.0[0].silent(now);
        silent.retain(|node, _| self.0[1..].iter().all(|shard| shard.silent(now).contains_key(node)));
        silent
    }

    pub fn unfit(&self, now: Time) -> BTreeMap<NodeId, Cause> {
        self.0.iter().flat_map(|shard| shard.unfit(now)).collect()
    }

    pub fn lost(&self) -> impl Iterator<Item = (PartitionId, &[Lost])> {
        self.0.iter().flat_map(Shard::lost)
    }
}
