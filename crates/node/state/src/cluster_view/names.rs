//! The names of nodes, keyspaces and partitions, as the log, the metrics and the dashboard show them.

use std::collections::BTreeMap;

use bytes::Bytes;
use consort_cluster::catalogue::{Catalogue, MemberState};
use consort_process::sync::Mutex;
use consort_resp::Escaped;
use consort_types::{CATALOGUE, NodeId, PartitionId, Role};

use crate::cluster_view::ClusterState;

/// Stands for all `raft` keyspaces, which share their partitions.
pub const RAFT_KEYSPACES: &str = "(raft)";
/// A dropped keyspace keeps its name for this many epochs, because workers drop its replicas afterwards.
const RETAINED_EPOCHS: u64 = 100;

/// Different prefixes get different names. Only the special names begin with a parenthesis.
pub fn keyspace_name(prefix: &[u8]) -> String {
    match prefix {
        [] => "(default)".into(),
        [b'(', rest @ ..] => format!("\\x28{}", Escaped(rest)),
        _ => Escaped(prefix).to_string(),
    }
}

/// A partition's name within its keyspace.
pub fn partition_name(partition: PartitionId) -> String {
    match partition.hinted_group() {
        Some(group) => format!("{} (hints)", partition_name(group)),
        None if partition == CATALOGUE => "catalogue".into(),
        None => partition.position().to_string(),
    }
}

/// The id stands in for a node that is not known yet.
pub fn node_name(state: &ClusterState, id: NodeId) -> String {
    let listed = state.catalogue.as_deref().and_then(|catalogue| name_in(catalogue, id));
    listed
        .or_else(|| state.node(id).map(|node| node.name.clone()))
        .unwrap_or_else(|| format!("{:016x}", id.0))
}

/// A rebuilt node has the name of the member that it replaced, so former members are marked.
pub fn name_in(catalogue: &Catalogue, id: NodeId) -> Option<String> {
    let former = || catalogue.removed.get(&id).map(|name| format!("{name} (removed)"));
    catalogue.members.get(&id).map(|member| member.name.clone()).or_else(former)
}

pub fn role_name(role: Role) -> &'static str {
    match role {
        Role::Follower => "follower",
        Role::PreCandidate => "pre-candidate",
        Role::Candidate => "candidate",
        Role::Leader => "leader",
        Role::Learner => "learner",
    }
}

pub fn state_name(state: MemberState) -> &'static str {
    match state {
        MemberState::Active => "active",
        MemberState::Draining => "draining",
        MemberState::Leaving => "leaving",
        MemberState::Silent => "silent",
    }
}

/// By keyspace number: the prefix, and the last epoch that had it.
#[derive(Debug, Default)]
pub struct KeyspaceNames(Mutex<BTreeMap<u16, (Bytes, u64)>>);

impl KeyspaceNames {
    pub fn follow(&self, catalogue: &Catalogue) {
        let mut known = self.0.lock();
        let latest = known.values().map(|(_, epoch)| *epoch).max().unwrap_or(0);
        known.retain(|_, (_, epoch)| latest - *epoch <= RETAINED_EPOCHS);
        for (prefix, policy) in catalogue.policies() {
            known.insert(policy.number(), (prefix.clone(), catalogue.epoch));
        }
    }

    pub fn get(&self, number: u16) -> Option<String> {
        match number {
            0 => Some(RAFT_KEYSPACES.into()),
            _ => self.0.lock().get(&number).map(|(prefix, _)| keyspace_name(prefix)),
        }
    }
}

/// Unlike names and founders' ids, it differs between clusters, even if one began as a copy of the other.
pub fn member_tag(member: &consort_cluster::catalogue::Member) -> String {
    format!("{:016x}@{}", member.format, member.client)
}
