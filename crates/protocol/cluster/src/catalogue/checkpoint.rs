//! Which catalogues a node must remember having read. `docs/design/catalogue.md` has the reasons.

use super::Catalogue;
use crate::model::placement::Family;

impl Catalogue {
    /// Whether a node must checkpoint this catalogue before it acts on it, because a restart from the
    /// `checkpointed` one would be unsafe or would leave a merged replica unable to serve.
    pub fn needs_checkpoint(&self, checkpointed: &Catalogue) -> bool {
        self.keyspaces != checkpointed.keyspaces
            || self.keyspaces_numbered != checkpointed.keyspaces_numbered
            // A founder must not reopen a group whose votes it has deleted.
            || !self.groups.ids(Family::Raft).eq(checkpointed.groups.ids(Family::Raft))
            // Only a node that knows of the setting can end it.
            || self.ack_regions != checkpointed.ack_regions
            || self.former_copies.salvage != checkpointed.former_copies.salvage
            || !self.groups.all_merged().eq(checkpointed.groups.all_merged())
            || (&self.users, &self.passwords) != (&checkpointed.users, &checkpointed.passwords)
            || self.parameters.values != checkpointed.parameters.values
    }
}
