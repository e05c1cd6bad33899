//! Bounds the writes that wiping a disk can lose, so that all earlier ones can be checked.

use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::FaultInjector;
use crate::convergence::wait_for_replication;

/// How long replicas get to agree under load, and then with the merged keyspaces' clients paused.
const UNDER_LOAD: Duration = Duration::from_millis(600);
const PAUSED: Duration = Duration::from_secs(3);
/// Lets paused clients resume, so that the wipe still hits writes in flight.
const RESUMPTION: Duration = Duration::from_millis(300);

#[derive(Clone, Copy, Debug, Default)]
pub struct WipeTimes {
    /// Every write acknowledged before this time was seen to reach all replicas.
    pub replicated_at: Option<u64>,
    /// How long that took, which does not count as part of the fault.
    pub waited_ms: u64,
    /// Just before the node was killed.
    pub killed_at: Option<u64>,
}

impl FaultInjector<'_> {
    pub(super) async fn await_replication(&mut self) {
        let Some(cluster) = &self.cluster else { return };
        let injector = &*self;
        let attempt = |limit| async move {
            let began = injector.now();
            let waiting = wait_for_replication(cluster.nodes.len(), || cluster.statuses());
            timeout(limit, waiting).await.ok().map(|()| began)
        };
        let began = self.now();
        let mut replicated_at = attempt(UNDER_LOAD).await;
        if replicated_at.is_none() {
            self.holds_merged.store(true, Ordering::Relaxed);
            replicated_at = attempt(PAUSED).await;
            self.holds_merged.store(false, Ordering::Relaxed);
            sleep(RESUMPTION).await;
        }
        self.wipe = WipeTimes { replicated_at, waited_ms: (self.now() - began) / 1000, killed_at: None };
    }
}
