//! Tells connections when to hold back commands for the switch of a keyspace move. That spares their clients
//! a refusal; safety rests on the replicas' seals.

use std::sync::Arc;

use consort_cluster::Placement;
use consort_cluster::model::keyspace_move::MovingKeys;
use consort_types::Time;

use super::Worker;

impl Worker {
    /// A pause lasts no longer than a request may, in case this node has lost contact with the catalogue.
    pub(super) fn follow_switch(&self, former: &Placement, next: &Placement) {
        if former.moving != next.moving {
            let is_switching = next.moving.as_ref().is_some_and(|moving| moving.is_switching());
            self.paused_until.set(is_switching.then(|| self.deadline()));
        }
        self.placement_changed.notify_waiters();
    }

    #[inline]
    fn pause_end(&self) -> Option<Time> {
        self.paused_until.get().filter(|until| self.node.clock.time() < *until)
    }

    #[inline]
    pub fn paused_keys(&self) -> Option<Arc<MovingKeys>> {
        self.pause_end().and_then(|_| self.placement.borrow().moving.clone())
    }

    pub async fn await_switch(&self) {
        while let Some(until) = self.pause_end().and_then(|until| self.node.clock.instant_of(until)) {
            let _ = tokio::time::timeout_at(until.into(), self.placement_changed.notified()).await;
        }
    }
}
