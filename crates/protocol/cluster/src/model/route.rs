//! The routes of the connection on which a node sends to a peer. The crate `consort-link` chooses among them.

use consort_types::NodeId;

/// From the best to the worst.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Route {
    #[default]
    Direct,
    /// The peer opens the connection, because this node cannot dial it.
    Reverse,
    /// This node relays the connection.
    Via(NodeId),
}
