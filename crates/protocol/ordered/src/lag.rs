//! Tells how far the leader is ahead of a follower, which may be out of sync or await a snapshot.

use consort_cluster::model::consistency::SessionPosition;
use consort_raft::Message;

use super::Replica;

/// The latest term and commit index that a leader has named. Heartbeats name no more than the follower holds.
#[derive(Debug, Default)]
pub(super) struct LeaderCommit((u64, u64));

impl LeaderCommit {
    #[inline]
    pub fn observe(&mut self, message: &Message) {
        if let Message::Append { term, commit: index, .. } | Message::ReadIndexOk { term, index, .. } =
            message
        {
            self.0 = self.0.max((*term, *index));
        }
    }
}

impl Replica {
    /// A committed position that this follower lacks. One that has never caught up serves no reads anyway.
    pub fn position_ahead(&self) -> Option<SessionPosition> {
        let (term, applied) = (self.raft.term(), self.state.applied());
        let index = match self.leader_commit.0 {
            _ if self.transfers.is_receiving() => applied + 1,
            (known_term, index) if known_term == term => index,
            _ => return None,
        };
        (index > applied && self.has_been_fresh()).then_some(SessionPosition::Log { term, index })
    }

    /// Whether it is receiving a snapshot, or follows a leader and has not been up to date since its start.
    pub fn is_returning(&self) -> bool {
        self.transfers.is_receiving() || (self.raft.leader().is_some() && !self.has_been_fresh())
    }

    /// Requests the leader's commit index at the end of the batch. Returns false if the group is idle.
    pub fn poll_leader(&mut self) -> bool {
        let is_active = !self.raft.is_quiesced();
        if is_active {
            self.reads.refresh();
        }
        is_active
    }
}
