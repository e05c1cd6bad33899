//! Keeps a node's `multi-primary` reads monotonic across connections.
//!
//! While its replica does not serve, as when it joins or has just started, a node forwards requests. Its
//! clients then see mutations that the replica may lack, so their later requests wait for those.

use consort_causal::Bug;
use consort_cluster::contract::outbox::{Requester, Work};
use consort_cluster::model::consistency::{Consistency, SessionPosition};
use consort_cluster::model::request::Call;
use consort_data::crdt::VersionVector;
use consort_types::{Now, planted};

use super::Replica;

/// What other replicas have shown to this node's clients, until it is durable here.
#[derive(Debug, Default)]
pub(super) struct Relayed(Option<Box<VersionVector>>);

impl Relayed {
    pub fn is_awaited(&self) -> bool {
        self.0.is_some()
    }
}

impl Replica {
    /// Records the position in the reply to a forwarded request.
    pub fn on_relayed(&mut self, position: &SessionPosition) {
        let SessionPosition::Vector(vector) = position else { return };
        if self.replica_set.leaderless.is_none() && !planted!(self.options, Bug::RelayedPositionForgotten) {
            self.replies.relayed.0.get_or_insert_default().merge(vector);
        }
    }

    /// Makes a local client's request wait for what this node has relayed.
    #[inline]
    pub fn require_relayed(&self, work: &mut Work) {
        let Some(relayed) = &self.replies.relayed.0 else { return };
        if matches!(work.requester, Requester::Local { .. })
            && !matches!(work.call, Call::Admin(_))
            && work.options.consistency != Some(Consistency::Eventual)
        {
            let relayed = SessionPosition::Vector(relayed.clone());
            work.options.position = Some(match work.options.position.take() {
                Some(own) => own.merge(relayed),
                None => relayed,
            });
        }
    }

    /// Call only when no request that waited for the relayed position is left to run.
    pub(super) fn forget_relayed(&mut self, now: Now) {
        let is_reached = self.replies.relayed.0.as_ref().is_some_and(|seen| self.has_reached(seen, now));
        let Some(causal) = self.causal.as_ref().filter(|_| is_reached) else { return };
        self.replies.relayed.0.take_if(|relayed| {
            // Whatever is still missing was lost with a disk.
            relayed.meet(causal.vector());
            causal.durable().includes(relayed)
        });
    }
}
