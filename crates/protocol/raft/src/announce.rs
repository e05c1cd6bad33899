//! Lets a distant follower commit its forwarded write without a second round trip.
//!
//! The leader announces the index that lacks only that voter's durable copy, and the voter commits it once it
//! has synced. So the leader's commit index no longer bounds what clients may have seen: reads must go by
//! [`Raft::visible_index`].

use std::collections::BTreeMap;

use consort_types::{NodeId, planted};

use crate::{Bug, Message, Raft};

#[derive(Debug, Default)]
pub(super) struct Announcements {
    /// The last uncommitted entry that each distant voter waits for.
    awaited: BTreeMap<NodeId, u64>,
    highest: u64,
    sent: BTreeMap<NodeId, u64>,
}

impl Raft {
    /// Tells the leader that `node` will answer a client once it applies the entry at `index`.
    #[inline]
    pub fn on_forwarded_write(&mut self, node: NodeId, index: u64) {
        if !self.round_trip_to(node).is_zero()
            && !self.is_appointed()
            && let Some(leading) = &mut self.leading
        {
            leading.announcements.awaited.insert(node, index);
        }
    }

    /// On the leader: the highest index that any replica may have applied.
    #[inline]
    pub fn visible_index(&self) -> u64 {
        let leading = self.leading.as_ref().filter(|_| !planted!(self.options, Bug::ReadIgnoresAnnouncement));
        self.commit.max(leading.map_or(0, |leading| leading.announcements.highest))
    }

    pub(super) fn announce_to_voters(&mut self) {
        let Some(leading) = self.leading.as_mut().filter(|it| !it.announcements.awaited.is_empty()) else {
            return;
        };
        let mut state = std::mem::take(&mut leading.announcements);
        state.awaited.retain(|_, index| *index > self.commit);
        let awaited = state.awaited.iter().map(|(node, index)| self.committed_with(*node).min(*index));
        state.highest = awaited.fold(state.highest, u64::max);
        // The other voters are told too, since their read indexes now include these entries.
        for node in self.other_voters() {
            let (index, sent) =
                (self.committed_with(node).min(state.highest), state.sent.entry(node).or_default());
            if index > self.commit.max(*sent) {
                *sent = index;
                self.send(node, Message::Announce { term: self.term(), index });
            }
        }
        self.leading.as_mut().expect("it leads").announcements = state;
    }

    /// The index up to which entries are committed once `node` has synced them.
    fn committed_with(&self, node: NodeId) -> u64 {
        let Some(leading) = &self.leading else { return 0 };
        let can_sync = leading.progress.get(&node).is_some_and(|it| it.is_replicating() && !it.paused);
        if !can_sync || !self.has_committed_in_term() || !self.membership_is_committed() {
            return 0;
        }
        let majority = match planted!(self.options, Bug::AnnouncedBeforeSync) {
            true => self.log.released(),
            false => self.majority_index(Some(node)).min(self.log.released()),
        };
        match planted!(self.options, Bug::AnnouncementIgnoresHolders) {
            true => majority,
            false => majority.min(leading.grants.received_by_all(node)),
        }
    }

    pub(super) fn commit_announced(&mut self) {
        let index = self.leader.announced().min(self.log.durable());
        if index > self.commit && self.log.term_at(index) == Some(self.term()) {
            self.commit_up_to(index);
        }
    }
}
