//! A member that keeps up and is always a little behind.
//!
//! Whoever comes into sync has to hold all that those in sync hold. Under steady writes one that is further away than the others never does, nor
//! does any if the primary is alone. So the primary notes what is stable, and looks a while later who has got that far. For such a *straggler* it
//! waits: nothing more counts as stable, or as held by all, than it does already or the straggler holds. That is all that it will cost once it is in
//! sync. It only ever makes less count, and ends after an election timeout at the latest.

use std::time::Duration;

use consort_core::{NodeId, Time};

use crate::Raft;

/// What a primary does about members that are to be in sync and are not.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) enum Straggler {
    #[default]
    None,
    /// Who has `stable` on its disk by then keeps up.
    Sought { stable: u64, until: Time },
    /// No more than `held` counts as held by all. That never falls, though the member may lose what it had: clients were told by it.
    Awaited { node: NodeId, held: u64, until: Time },
}

impl Raft {
    /// At each heartbeat of the primary.
    pub(super) fn look_for_straggler(&mut self, now: Time) {
        let (Some(leading), Some(appointed)) = (&self.leading, &self.appointed) else { return };
        let timeout = self.options.election_timeout;
        let configuration = &appointed.group.configuration;
        let mut candidates = leading.progress.iter().filter(|(node, progress)| {
            configuration.replicas.contains(node)
                && !configuration.in_sync.contains(node)
                && progress.is_replicating()
                && !progress.lost
                && now < progress.heard_at + timeout
        });
        let next = match leading.straggler {
            _ if !appointed.admitting.is_empty() => None,
            Straggler::None => candidates.next().map(|_| {
                // One that takes longer would be taken out again.
                let within = timeout.min(Duration::from_millis(appointed.group.policy.max_lag_ms));
                Straggler::Sought { stable: appointed.stable, until: now + within }
            }),
            Straggler::Sought { until, .. } if now < until => return,
            Straggler::Sought { stable, .. } => {
                candidates.find(|(_, progress)| progress.match_index >= stable).map(|(&node, _)| {
                    Straggler::Awaited { node, held: self.held_by_all(), until: now + timeout }
                })
            }
            awaited @ Straggler::Awaited { node, until, .. } => {
                (now < until && candidates.any(|(other, _)| *other == node)).then_some(awaited)
            }
        };
        if let Some(leading) = &mut self.leading {
            leading.straggler = next.unwrap_or_default();
        }
    }

    /// Notes what the straggler holds by now, and returns which member that is.
    pub(super) fn follow_straggler(&mut self) -> Option<NodeId> {
        let Straggler::Awaited { node, held, until } = self.leading.as_ref()?.straggler else { return None };
        let held = held.max(self.held_at(node));
        self.leading.as_mut()?.straggler = Straggler::Awaited { node, held, until };
        Some(node)
    }

    /// How far the log counts as held by all who are in sync, or about to be.
    pub(super) fn held_by_all(&self) -> u64 {
        let by_all = self.reached_by_all(|node| self.held_at(node));
        match self.leading.as_ref().map(|leading| leading.straggler) {
            Some(Straggler::Awaited { held, .. }) => by_all.min(held),
            _ => by_all,
        }
    }
}
