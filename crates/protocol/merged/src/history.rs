//! Lists the elements that have changed since the [checkpoints](consort_cluster::model::checkpoint) in the
//! catalogue, so that this replica can continue a copy that another began. The list is in memory only.

use consort_cluster::model::checkpoint::GroupPosition;
use consort_cluster::model::placement::Placement;
use consort_data::crdt::{ChangedNames, Names, VersionVector};

use super::Replica;

/// The list may take this fraction of the table's size or of the snapshot threshold, whichever is larger.
const BUDGET_DIVISOR: u64 = 8;

#[derive(Debug, Default)]
pub(super) struct History {
    /// Empty for a reader that has no checkpoint yet.
    checkpoints: Vec<VersionVector>,
    /// What all readers have, if there are any.
    unneeded: Option<VersionVector>,
    has_new_checkpoint: bool,
}

impl Replica {
    pub(super) fn follow_checkpoints(&mut self, placement: &Placement) {
        let vector_of =
            |position: Option<&GroupPosition>| position.and_then(GroupPosition::vector).unwrap_or_default();
        let checkpoints = Vec::from_iter(placement.checkpoints_in(self.partition).map(vector_of));
        if checkpoints != self.history.checkpoints {
            let unneeded = checkpoints.iter().cloned().reduce(|mut all, one| {
                all.meet(&one);
                all
            });
            self.history = History { checkpoints, unneeded, has_new_checkpoint: true };
        }
    }

    #[inline]
    pub(super) fn finish_history(&mut self) {
        let Some(causal) = &mut self.causal else { return };
        let Some(unneeded) = self.history.unneeded.as_ref().filter(|_| causal.has_table()) else {
            causal.recorders().names = None;
            return;
        };
        let budget = self.options.snapshot_log_bytes.max(causal.table().bytes()) / BUDGET_DIVISOR;
        let (names, current) = (causal.recorders().names.take(), causal.vector());
        let mut names = names.unwrap_or_else(|| Box::new(ChangedNames::new(current.clone())));
        names.trim(current, unneeded, budget as usize, std::mem::take(&mut self.history.has_new_checkpoint));
        causal.recorders().names = Some(names);
    }

    /// `None` unless the replica has reached that state and knows all changes since.
    pub(super) fn changed_since(&self, state: &VersionVector) -> Option<Names> {
        let causal =
            self.causal.as_ref().filter(|causal| causal.has_table() && causal.vector().includes(state))?;
        match state.includes(causal.vector()) {
            true => Some(Names::default()),
            false => causal.table().recorders.names.as_ref()?.since(state),
        }
    }
}
