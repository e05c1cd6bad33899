//! What an import needs of the worker that runs it.

use std::rc::Rc;
use std::sync::Arc;

use consort_cluster::Placement;
use consort_cluster::model::request::{Call, Reply, RequestOptions};
use consort_state::Shared;
use consort_types::PartitionId;
use tokio::task::JoinHandle;

pub trait Worker {
    fn node(&self) -> &Arc<Shared>;

    fn placement(&self) -> Arc<Placement>;

    fn is_catalogue_loaded(&self) -> bool;

    /// Sends a request that was routed by the present placement.
    fn spawn_request(
        self: Rc<Self>,
        group: PartitionId,
        call: Call,
        options: Option<Box<RequestOptions>>,
    ) -> JoinHandle<Reply>;
}
