//! Replication lag and worst-case failover loss of the `primary-replica` groups that this node leads. Shared
//! by `INFO` and `CONSORT STATUS`.

use std::collections::BTreeSet;

use bytes::Bytes;
use consort_raft::group::Acknowledgement;
use consort_types::{NodeId, Role};

use crate::cluster_view::ClusterState;

#[derive(Clone, Debug, PartialEq)]
pub struct LagReport {
    pub prefix: Bytes,
    pub number: u16,
    pub acknowledgement: Acknowledgement,
    /// The number of groups with this node as primary. The fields below cover only these groups.
    pub groups_led: u64,
    /// The size of the smallest in-sync set, including the primary.
    pub min_in_sync: u64,
    /// Writes not yet held by every in-sync member.
    pub lag_records: u64,
    pub lag_bytes: u64,
    /// The age of the oldest lagging write.
    pub lag_ms: u64,
    /// The zones in which every group is certain to have a copy of its last acknowledged write.
    pub zones: Vec<String>,
}

impl LagReport {
    /// The acknowledged writes that an unplanned failover could lose now, as (records, bytes, milliseconds).
    pub fn worst_loss(&self) -> (u64, u64, u64) {
        match self.acknowledgement {
            Acknowledgement::Async => (self.lag_records, self.lag_bytes, self.lag_ms),
            _ => (0, 0, 0),
        }
    }
}

/// Returns a report for each keyspace that has primaries.
pub fn reports(state: &ClusterState) -> Vec<LagReport> {
    let own = state.placement.prefixes.iter().filter(|(_, number)| **number != 0);
    own.filter_map(|(prefix, number)| report(state, prefix, *number)).collect()
}

fn report(state: &ClusterState, prefix: &Bytes, number: u16) -> Option<LagReport> {
    let (_, first) = state.placement.groups_of(number).next()?;
    let led = || {
        state
            .statuses_of(number)
            .filter(|status| status.role == Role::Leader)
            .filter_map(|status| status.ordered())
    };
    let groups = || led().filter_map(|status| Some((status, status.group.as_ref()?)));
    let since = led().filter_map(|status| status.lag.since).min();
    let zone_of = |node: &NodeId| {
        let catalogue = state.catalogue.as_ref()?;
        catalogue.members.get(node).map(|member| member.zone.clone())
    };
    let mut zones: Option<BTreeSet<String>> = None;
    for (status, group) in groups() {
        let holders = match status.lag.entries {
            0 => &group.configuration.in_sync[..],
            _ => std::slice::from_ref(&group.configuration.primary),
        };
        let held: BTreeSet<String> = holders.iter().filter_map(zone_of).collect();
        zones = Some(zones.map_or(held.clone(), |zones| zones.intersection(&held).cloned().collect()));
    }
    let in_sync = groups().map(|(_, group)| group.configuration.in_sync.len()).min();
    Some(LagReport {
        prefix: prefix.clone(),
        number,
        acknowledgement: first.policy.acknowledgement,
        groups_led: groups().count() as u64,
        min_in_sync: in_sync.unwrap_or(0) as u64,
        lag_records: led().map(|status| status.lag.entries).sum(),
        lag_bytes: led().map(|status| status.lag.bytes).sum(),
        lag_ms: since.map_or(0, |since| state.updated_at.since(since).as_millis() as u64),
        zones: zones.unwrap_or_default().into_iter().collect(),
    })
}
