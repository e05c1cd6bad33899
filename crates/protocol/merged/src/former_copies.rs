//! A merged replica as a [former copy](consort_cluster::model::former_copies), and as the target of a
//! salvage.

use consort_cluster::contract::outbox::Outbox;
use consort_cluster::contract::recovered::Recovered;
use consort_cluster::model::former_copies::SalvageTarget;
use consort_cluster::model::keyspace_move::{MoveReply, MoveRequest, MoveVerb, batch_bytes};
use consort_cluster::recovery::CopySurvey;
use consort_data::crdt::VersionVector;
use consort_data::moving::{self, Rules};
use consort_data::{Mutation, View};
use consort_types::Now;

use super::{Replica, STATE_VERSION};

impl Replica {
    /// Whether a merged replica has stored this.
    pub fn has_stored(recovered: &Recovered) -> bool {
        recovered.state.as_ref().is_some_and(|state| state.first() == Some(&STATE_VERSION))
    }

    /// Loads the stored data without waiting for the replica set.
    pub fn load_stored(&mut self, now: Now) {
        if let Some(origin) = self.membership.origin() {
            self.begin(origin, now);
        }
    }

    pub fn copy_selected(&self, selects: &dyn Fn(&[u8]) -> bool) -> Vec<Mutation> {
        let Some(causal) = &self.causal else { return Vec::new() };
        let view = View::from_merged(causal.table(), causal.next_dot(), 0);
        moving::copy_selected(&view, selects, batch_bytes(self.options.snapshot_log_bytes))
    }

    /// `None` if it holds nothing.
    pub fn survey_copy(&self) -> Option<CopySurvey> {
        let causal = self.causal.as_ref().filter(|causal| causal.vector().iter().next().is_some())?;
        Some(CopySurvey {
            seal: self.keyspace_move.seal,
            written_ms: causal.latest().ms,
            position: causal.vector().iter().map(|dot| dot.counter).sum(),
            slots: self.replica_set.slots,
            has_kept: false,
        })
    }

    /// `None` if the request must wait.
    pub(super) fn salvage(&mut self, request: &MoveRequest, now: Now, outbox: &Outbox) -> Option<MoveReply> {
        let causal = self.causal.as_ref().filter(|_| outbox.locations.awaits_salvage(self.partition))?;
        // A counter that only a peer holds would be added to the loaded one.
        let is_included = |(node, _)| causal.held_by(node).is_some_and(|held| causal.vector().includes(held));
        if !self.other_members().into_iter().all(is_included) {
            return None;
        }
        let target = self.keyspace_move.salvage.get_or_insert_with(|| {
            let retained = causal.retained_after(&VersionVector::new());
            SalvageTarget::new(retained.iter().map(|entry| Some(entry.change().key().clone())))
        });
        match &request.verb {
            _ if !target.admits(request) => Some(MoveReply::NotYet),
            MoveVerb::Select { keys, selection } => {
                Some(MoveReply::Selected(target.select(keys, *selection, |key| causal.table().holds(key))))
            }
            MoveVerb::Salvage(operations) => {
                let view = View::from_merged(causal.table(), causal.next_dot(), 0);
                let rules =
                    Rules { to_merged: true, to_bounded: self.replica_set.bounded, from_siblings: false };
                match moving::load(&Mutation(operations.clone()), &view, rules) {
                    Ok(mutation) => self.write_loaded(mutation, MoveReply::Done, now),
                    Err(malformed) => Some(MoveReply::Failed(format!("the copy has {}", malformed.0))),
                }
            }
            _ => None,
        }
    }
}
