//! Admission of a member that keeps up but always lags slightly.
//!
//! To join the in-sync set, a member must hold everything that the set holds. Under steady writes a distant
//! member never does, and no member does if the primary is alone. So the primary records the stable index and
//! later checks which candidate has reached it. It then waits for that *straggler*: the stable and
//! held-by-all indexes do not advance past the straggler's. This costs no more than having it in sync. The
//! wait only ever lowers those indexes, and ends after at most an election timeout.

use std::time::Duration;

use consort_types::{NodeId, Time};

use crate::Raft;

#[derive(Clone, Copy, Debug, Default)]
pub(crate) enum Straggler {
    #[default]
    None,
    /// A candidate that has `stable` on disk by `until` is keeping up.
    Probing { stable: u64, until: Time },
    /// The held-by-all index is capped at `held`. The cap never falls, even if the member loses entries,
    /// because clients were acknowledged on its basis.
    Waiting { node: NodeId, held: u64, until: Time },
}

impl Raft {
    /// Called on each heartbeat of the primary.
    pub(super) fn check_stragglers(&mut self, now: Time) {
        let (Some(leading), Some(appointed)) = (&self.leading, &self.appointed) else { return };
        let timeout = self.reply_timeout();
        let avoided = self.avoided_members();
        let configuration = &appointed.group.configuration;
        let mut candidates = leading.progress.iter().filter(|(node, progress)| {
            configuration.replicas.contains(node)
                && !configuration.in_sync.contains(node)
                && !avoided.contains(node)
                && progress.is_replicating()
                && !progress.unreachable
                && now < progress.last_reply_at + timeout
        });
        let next = match leading.straggler {
            _ if !appointed.admitting.is_empty() => None,
            Straggler::None => candidates.next().map(|_| {
                // A slower member would be removed again.
                let within = timeout.min(Duration::from_millis(appointed.group.policy.max_lag_ms));
                Straggler::Probing { stable: appointed.stable, until: now + within }
            }),
            Straggler::Probing { until, .. } if now < until => return,
            Straggler::Probing { stable, .. } => {
                candidates.find(|(_, progress)| progress.match_index >= stable).map(|(&node, _)| {
                    Straggler::Waiting { node, held: self.held_by_all(), until: now + timeout }
                })
            }
            awaited @ Straggler::Waiting { node, until, .. } => {
                (now < until && candidates.any(|(other, _)| *other == node)).then_some(awaited)
            }
        };
        if let Some(leading) = &mut self.leading {
            leading.straggler = next.unwrap_or_default();
        }
    }

    /// Raises the cap to the straggler's held index and returns its id.
    pub(super) fn track_straggler(&mut self) -> Option<NodeId> {
        let Straggler::Waiting { node, held, until } = self.leading.as_ref()?.straggler else { return None };
        let held = held.max(self.held_at(node));
        self.leading.as_mut()?.straggler = Straggler::Waiting { node, held, until };
        Some(node)
    }

    /// The highest index that counts as held by all current and joining in-sync members.
    pub(super) fn held_by_all(&self) -> u64 {
        let by_all = self.reached_by_all(|node| self.held_at(node));
        match self.leading.as_ref().map(|leading| leading.straggler) {
            Some(Straggler::Waiting { held, .. }) => by_all.min(held),
            _ => by_all,
        }
    }
}
