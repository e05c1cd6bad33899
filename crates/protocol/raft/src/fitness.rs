//! How a replica treats nodes that are up but cannot work properly, its own included.
//!
//! The caller judges the nodes. Its judgement only changes when a replica campaigns, steps down or asks for
//! a reconfiguration, which it may do at any time, so a wrong one cannot be unsafe.

use consort_types::{NodeId, Time};

use crate::Raft;
use crate::quorum::joint_agrees;

/// An unfit replica leaves elections to the others for this many election timeouts.
const CAMPAIGN_DELAY_TIMEOUTS: u32 = 4;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Fitness {
    /// Whether this node is unfit, and enough other members are not.
    pub is_unfit: bool,
    /// Whether a leader that is unfit because of its narrow links gets longer to pass its log on.
    pub awaits_narrow_leader: bool,
    /// The unfit members that do much worse than this node.
    pub unfit_members: Vec<NodeId>,
    /// The members that only just look fit, and are likely to fail again.
    pub flapping_members: Vec<NodeId>,
    /// Whether this node hears so few others that the silence of a member says nothing about that member.
    pub is_out_of_contact: bool,
    /// Whether data waits on a link of the cluster, so that heartbeats overtake it and round trips grow.
    pub is_congested: bool,
}

impl Raft {
    pub fn fitness_mut(&mut self) -> &mut Fitness {
        &mut self.fitness
    }

    #[inline]
    pub fn is_unfit(&self) -> bool {
        self.fitness.is_unfit
    }

    /// Whether the selected voters could serve the group on their own.
    pub fn could_continue_with(&self, is_selected: impl Fn(NodeId) -> bool) -> bool {
        let (incoming, outgoing) = self.voter_sets();
        match self.group().map(|group| group.configuration.holders()) {
            Some((holders, needed)) => holders.iter().filter(|node| is_selected(**node)).count() >= needed,
            None => joint_agrees(incoming, outgoing, is_selected),
        }
    }

    /// Makes an elected leader append an empty entry, even if its own disk is full. Returns the index, whose
    /// commit shows that a majority can still write.
    pub fn probe_majority(&mut self, now: Time) -> Option<u64> {
        (self.is_leader() && !self.is_appointed()).then(|| {
            self.append_noop(now);
            self.wake_up(now);
            self.last_index()
        })
    }

    /// Makes an elected leader step down, which needs no write to its disk.
    pub fn resign(&mut self, now: Time) {
        if self.is_leader() && self.checks_quorum() {
            self.become_follower(now);
        }
    }

    /// Resumes the heartbeats of a quiesced leader, so that it notices missing replies.
    pub fn resume_heartbeats(&mut self, now: Time) {
        self.wake_up(now);
    }

    /// Wakes the leader of a quiesced follower, and gives it an election timeout to answer.
    pub fn wake_leader(&mut self, now: Time) {
        if self.is_quiesced() && !self.is_leader() && !self.is_appointed() {
            self.wake_as_follower(self.id, now);
        }
    }

    pub(super) fn delays_campaign(&self, now: Time) -> bool {
        self.fitness.is_unfit
            && now < self.election.promise_until() + self.reply_timeout() * CAMPAIGN_DELAY_TIMEOUTS
    }

    /// The members to keep out of the in-sync set. There are none if writes would then be refused, or
    /// the primary would have no successor.
    pub(super) fn avoided_members(&self) -> Vec<NodeId> {
        let Some(group) = self.group() else { return Vec::new() };
        let is_outside = |node: &&NodeId| !group.configuration.in_sync.contains(node);
        let flapping = self.fitness.flapping_members.iter().filter(is_outside);
        let unfit: Vec<NodeId> = self.fitness.unfit_members.iter().chain(flapping).copied().collect();
        if unfit.is_empty() {
            return unfit;
        }
        let fit = || group.configuration.in_sync.iter().copied().filter(|node| !unfit.contains(node));
        let are_enough = fit().count() as u32 >= group.policy.needed_in_sync().max(2)
            && group.regions.shortfall(fit()).is_none();
        if are_enough { unfit } else { Vec::new() }
    }
}
