//! What [client-side caching](consort_session::tracking) needs to know of this node.

use std::sync::Arc;

use consort_cluster::Placement;
use consort_cluster::contract::status::PartitionStatus;
use consort_config::runtime::Settings;
use consort_session::tracking::{LocalReplicas, Registry};
use consort_types::NodeId;

use crate::clients::memory::ClientMemory;
use crate::clients::{Client, ClientRegistry};
use crate::cluster_view::ClusterState;

#[derive(Debug)]
pub struct Connections {
    pub(super) clients: Arc<ClientRegistry>,
    pub(super) settings: Arc<Settings>,
    pub(super) memory: Arc<ClientMemory>,
}

impl Registry for Connections {
    type Client = Client;

    fn find(&self, id: u64) -> Option<Arc<Client>> {
        self.clients.find(id)
    }

    fn max_tracked_bytes(&self) -> usize {
        self.memory.budget_bytes() / 4
    }

    fn max_tracked_keys(&self) -> usize {
        self.settings.tracked_keys.get() as usize
    }
}

impl LocalReplicas for ClusterState {
    fn node(&self) -> NodeId {
        self.myself
    }

    fn placement(&self) -> &Placement {
        &self.placement
    }

    fn statuses(&self) -> &[Option<PartitionStatus>] {
        &self.partitions
    }

    fn is_unheard_by(&self, peer: NodeId) -> bool {
        self.unheard_by.contains(&peer)
    }
}
