//! Describes unfit nodes and indirect routes. The cluster works around both, so only status shows them.

use consort_core::NodeId;
use consort_replication::model::fitness::Cause;
use consort_replication::model::route::Route;

use crate::state::cluster_view::ClusterState;
use crate::state::names::node_name;

pub fn describe_unfit(state: &ClusterState, node: NodeId, cause: Cause) -> String {
    let reason = match cause {
        Cause::DiskSlow => "its disk is much slower than the others",
        Cause::Starved => "it often waits for the processor",
        Cause::DiskStalled => "its disk completes no writes",
        Cause::DiskFull => "its disk is full",
        Cause::MemoryFull => "it is above maxmemory although its peers hold the same data in much less",
        Cause::Isolated => "it hears no majority",
        Cause::Stuck => "a worker is blocked, or has been busy for too long",
    };
    format!("node {} is unfit ({}): {reason}", node_name(state, node), cause.name())
}

/// `None` for the direct route.
pub fn describe_route(state: &ClusterState, peer: NodeId, route: Route) -> Option<String> {
    let [me, peer] = [state.myself, peer].map(|node| node_name(state, node));
    match route {
        Route::Direct => None,
        Route::Reverse => Some(format!("node {me} cannot dial {peer}, which opens the connection instead")),
        Route::Via(relay) => {
            Some(format!("node {me} reaches {peer} only through {}", node_name(state, relay)))
        }
    }
}

/// Nodes word the same fault alike, so that their lists can be merged.
pub fn alarms(state: &ClusterState) -> Vec<String> {
    let unfit = state.unfit().into_iter().map(|(node, cause)| describe_unfit(state, node, cause));
    unfit
        .chain(state.indirect_routes().filter_map(|(peer, route)| describe_route(state, peer, route)))
        .collect()
}
