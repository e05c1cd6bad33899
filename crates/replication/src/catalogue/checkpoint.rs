//! Which catalogues a node must remember having read. Decision 0025 has the reasons.

use super::Catalogue;

impl Catalogue {
    /// Whether a node must checkpoint this catalogue before it acts on it, because a restart from the
    /// `checkpointed` one would be unsafe or would leave a merged replica unable to serve.
    pub fn needs_checkpoint(&self, checkpointed: &Catalogue) -> bool {
        self.keyspaces != checkpointed.keyspaces
            || self.keyspaces_numbered != checkpointed.keyspaces_numbered
            // A founder must not reopen a group whose votes it has deleted.
            || !self.raft_groups.keys().eq(checkpointed.raft_groups.keys())
            || self.former_copies.salvage != checkpointed.former_copies.salvage
            || self.replica_sets != checkpointed.replica_sets
            || (&self.users, &self.passwords) != (&checkpointed.users, &checkpointed.passwords)
    }
}
