//! Lets an [import](consort_import) run on a worker.

use std::rc::Rc;
use std::sync::Arc;

use consort_cluster::Placement;
use consort_cluster::model::request::{Call, Reply, RequestOptions};
use consort_state::Shared;
use consort_types::PartitionId;
use tokio::task::JoinHandle;

use crate::worker::Worker;

impl consort_import::Worker for Worker {
    fn node(&self) -> &Arc<Shared> {
        &self.node
    }

    fn placement(&self) -> Arc<Placement> {
        Worker::placement(self)
    }

    fn is_catalogue_loaded(&self) -> bool {
        Worker::is_catalogue_loaded(self)
    }

    fn spawn_request(
        self: Rc<Self>,
        group: PartitionId,
        call: Call,
        options: Option<Box<RequestOptions>>,
    ) -> JoinHandle<Reply> {
        let route = (group, self.routed());
        tokio::task::spawn_local(
            async move { self.request_with(route, call, options, self.deadline()).await },
        )
    }
}
