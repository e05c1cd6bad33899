//! Selects the partitions that a command without keys covers.
//!
//! With [`ScanScope::Node`], each partition is reported by the node that `CLUSTER SLOTS` names as the primary
//! of its first slot, so the replies of all primaries add up to the whole cluster.

use bytes::Bytes;
use consort_core::PartitionId;
use consort_data::{Command, KeyLocator};
use consort_replication::Placement;
use consort_resp::Value;

use super::Dispatch;
use crate::command::prefix::pattern_error;
use crate::config::ScanScope;
use crate::state::acl;

impl Dispatch {
    /// The partitions to query for a command routed to every partition. Fails if `CONFLICTS LOG` is given a
    /// pattern, for which it would list nothing.
    pub(super) fn partitions_for(
        &self,
        command: &Command,
        arguments: &[Bytes],
        placement: &Placement,
    ) -> Result<Vec<PartitionId>, Value> {
        let prefix = consort_data::conflicts_prefix(command.resolve(arguments).name, arguments);
        let pattern =
            prefix.filter(|prefix| prefix.ends_with(b"*") && !placement.prefixes.contains_key(prefix));
        if let Some(error) = pattern.and_then(|pattern| pattern_error(&pattern, "")) {
            return Err(error);
        }
        let all = placement.all();
        Ok(match command.name {
            "dbsize" | "keys" => all.filter(self.scan_filter(placement)).collect(),
            // Only merged keyspaces have conflicts, and they answer even while other partitions are down.
            "conflicts" => match arguments.get(2).map_or(0, |prefix| placement.keyspace_of(prefix)) {
                0 => all.filter(|partition| placement.is_merged(*partition)).collect(),
                keyspace => all.filter(|partition| partition.keyspace() == keyspace).collect(),
            },
            _ => all.collect(),
        })
    }

    /// Selects the partitions that `DBSIZE`, `KEYS` and `SCAN` cover on this connection.
    pub(super) fn scan_filter<'p>(
        &self,
        placement: &'p Placement,
    ) -> impl Fn(&PartitionId) -> bool + use<'p> {
        let state = self.context().cluster.state();
        let leads = move |partition| state.leader(partition) == Some(state.myself);
        let covers_all = self.context().settings.scan_scope() == ScanScope::Cluster
            // An import scans the whole cluster through its own node.
            || self.session.client.names().user == acl::INTERNAL_USER
            // A node that leads nothing is listed as a replica, which clients may scan instead of a primary.
            || !placement.in_order().any(|(partition, _)| leads(partition));
        move |partition| {
            let first_slot = || placement.slots_of(*partition).map_or(0, |(first, _)| first);
            covers_all || leads(placement.partition_of(first_slot()))
        }
    }
}
