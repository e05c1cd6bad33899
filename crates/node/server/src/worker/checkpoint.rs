//! Stores a catalogue checkpoint on another thread, while the worker goes on with the previous catalogue.

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use consort_cluster::catalogue::Catalogue;
use consort_cluster::contract::Input;
use consort_types::timing::PROBE_STALLED_AFTER;

use super::Worker;

const POLL_INTERVAL: Duration = Duration::from_millis(5);

impl Worker {
    pub(super) async fn store_checkpoint(self: Rc<Self>, catalogue: Arc<Catalogue>, read_at: (u64, u64)) {
        let (node, epoch, began) = (self.node.clone(), catalogue.epoch, Instant::now());
        let mut store = tokio::task::spawn_blocking(move || {
            node.store_checkpoint(&catalogue, read_at).map_err(String::from)
        });
        let is_stalled = || self.node.context.cluster.state().has_stalled_disk(self.node.identity.node());
        let stalled = async {
            while !is_stalled() && began.elapsed() < PROBE_STALLED_AFTER {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        let stored = tokio::select! {
            biased;
            stored = &mut store => stored,
            () = stalled => {
                // The change's author stops waiting for this node, whose keyspaces or users are outdated.
                self.node.startup_epoch.fetch_max(epoch, Ordering::AcqRel);
                tracing::warn!(epoch, "the disk has stalled; keys are refused until the catalogue is stored");
                store.await
            }
        };
        match stored.unwrap_or_else(|error| Err(error.to_string())) {
            Ok(()) => self.input(Input::Checkpointed),
            Err(reason) => self.node.fail(reason),
        }
    }
}
