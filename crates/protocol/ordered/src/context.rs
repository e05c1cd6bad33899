//! What a feature may read of its replica. It can change only its own fields and what it is handed.

use consort_cluster::contract::options::Options;
use consort_raft::Raft;
use consort_types::PartitionId;

use super::state::StateMachine;

pub(super) struct Context<'a> {
    pub partition: PartitionId,
    pub options: &'a Options,
    pub raft: &'a Raft,
    pub state: &'a StateMachine,
}

/// A method would borrow the whole replica, including the feature that is to change.
macro_rules! context {
    ($it:ident) => {
        &$crate::Context {
            partition: $it.partition,
            options: &$it.options,
            raft: &$it.raft,
            state: &$it.state,
        }
    };
}
pub(super) use context;
