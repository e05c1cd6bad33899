//! Communication with other nodes: the handshake, the links, and the protocols that bypass the shards.

pub mod frame;
pub mod handshake;
pub mod join;
pub mod link;
pub mod probe;
pub mod receivers;
pub mod script_exchange;

use std::sync::Arc;

use consort_cluster::contract::wire::Message;
use consort_cluster::model::congestion::Congestion;
use consort_raft::distance::Distances;
use consort_session::pubsub::Publication;
use consort_state::Shared;
use consort_types::NodeId;

use crate::peer::link::Peers;
use crate::polled::PolledSet;

/// The local end of the links, which receives everything that peers send. The worker implements it.
pub trait Sink: 'static {
    fn node(&self) -> &Arc<Shared>;
    fn peers(&self) -> &Peers;
    /// The sockets to read while a script runs.
    fn polled(&self) -> &PolledSet;
    fn on_message(&self, from: NodeId, incarnation: u64, message: Message);
    fn on_publication(&self, publication: &Publication);
    fn on_distances(&self, distances: &Arc<Distances>);
    fn on_congestion(&self, congestion: &Arc<Congestion>);
    /// A connection to or from this peer broke.
    fn on_peer_lost(&self, peer: NodeId);
}
