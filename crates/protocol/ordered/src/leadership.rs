//! Steers leadership to the preferred node, and away from a node that is unsuitable, slow or shutting down.

use std::collections::BTreeMap;
use std::time::Duration;

use consort_cluster::failure::FitnessView;
use consort_cluster::model::regions::Unsuitable;
use consort_raft::group::Configuration;
use consort_raft::{Message, Raft};
use consort_types::timing::FIRST_HOLD_DOWN;
use consort_types::{CATALOGUE, NodeId, PartitionId, Role, Time};

/// How often a leader that is not the preferred one tries to transfer leadership.
const TRANSFER_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The same for a leader that must not stay one.
const URGENT_CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// The preferred leader of a new partition campaigns at this interval and for this long, because the other
/// replicas may start slightly later.
const EAGER_CAMPAIGN_INTERVAL: Duration = Duration::from_millis(20);
const EAGER_CAMPAIGN_PERIOD: Duration = Duration::from_secs(1);
/// A handover that takes longer counts as the lack of a leader.
const MAX_HANDOVER: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(super) struct Leadership {
    node: NodeId,
    partition: PartitionId,
    preferred: Option<NodeId>,
    unsuitable: BTreeMap<NodeId, Unsuitable>,
    /// While this replica leads: when it took over or last tried a transfer.
    checked_at: Option<Time>,
    took_over_at: Time,
    /// Until this time the replica keeps campaigning while there is no leader.
    eager_until: Time,
    /// Set when the node is shutting down, so that it accepts no leadership transfer.
    retiring: bool,
    /// Whether the last check found a faster leader.
    was_slow: bool,
    last_leader: Option<NodeId>,
    /// The leader before `last_leader`, if it was the preferred one.
    deposed: Option<NodeId>,
    /// Whether the replica has timed out since it last knew a leader.
    has_timed_out: bool,
    /// The term of the leader, while one is known.
    led_term: Option<u64>,
    /// Set while a successor replaces a leader that this replica has not missed.
    handover_until: Option<Time>,
}

impl Leadership {
    pub fn new(node: NodeId, partition: PartitionId, preferred: Option<NodeId>) -> Leadership {
        Leadership {
            node,
            partition,
            preferred,
            unsuitable: BTreeMap::new(),
            checked_at: None,
            took_over_at: Time::default(),
            eager_until: Time::default(),
            retiring: false,
            was_slow: false,
            last_leader: None,
            deposed: None,
            has_timed_out: false,
            led_term: None,
            handover_until: None,
        }
    }

    /// With `at_once`, a change takes effect without delay.
    pub fn prefer(&mut self, preferred: Option<NodeId>, at_once: bool) {
        if at_once && self.preferred != preferred {
            self.checked_at = self.checked_at.and(Some(Time::default()));
        }
        self.preferred = preferred;
    }

    pub fn set_unsuitable(&mut self, unsuitable: BTreeMap<NodeId, Unsuitable>) {
        self.unsuitable = unsuitable;
    }

    /// Lower is better.
    fn rank(&self, node: NodeId) -> Option<Unsuitable> {
        self.unsuitable.get(&node).copied()
    }

    /// Tells `fitness` which node has lost the leadership, if any.
    pub fn on_role(&mut self, role: Role, leader: Option<NodeId>, fitness: &mut FitnessView, now: Time) {
        self.has_timed_out |= role == Role::PreCandidate;
        let Some(leader) = leader else { return };
        self.eager_until = Time::default();
        let has_timed_out = std::mem::take(&mut self.has_timed_out);
        let Some(former) = self.last_leader.replace(leader).filter(|former| *former != leader) else {
            return;
        };
        self.deposed = self.preferred.filter(|preferred| *preferred == former);
        fitness.on_deposed(former, now);
        // A leader that heard nothing for a moment was never silent, and would be handed the group again.
        if has_timed_out && leader == self.node && self.preferred == Some(former) {
            consort_types::reached!("fitness.lost_election");
            fitness.record_lost_election(former, now);
        }
    }

    /// Call it after each change of the role, term or leader.
    pub fn track_handover(&mut self, raft: &Raft, now: Time) {
        let former_term = std::mem::replace(&mut self.led_term, raft.leader().map(|_| raft.term()));
        if raft.leader().is_some() || raft.role() == Role::PreCandidate {
            self.handover_until = None;
        } else if former_term.is_some_and(|term| term < raft.term()) {
            self.handover_until = Some(now + MAX_HANDOVER);
        }
    }

    pub fn outgoing_leader(&self) -> Option<NodeId> {
        self.handover_until.and(self.last_leader)
    }

    pub fn take_over(&mut self, now: Time) {
        (self.checked_at, self.took_over_at) = (Some(now), now);
    }

    /// An unfit node takes over only to pass its log on. A backlog of requests could occupy it for seconds.
    #[inline]
    pub fn expects_transfer(&self, raft: &Raft, within: Duration, now: Time) -> bool {
        raft.is_unfit() && now < self.took_over_at + within
    }

    pub fn step_down(&mut self) {
        (self.checked_at, self.was_slow) = (None, false);
    }

    pub fn is_retiring(&self) -> bool {
        self.retiring
    }

    pub fn declines(&self, message: &Message) -> bool {
        self.retiring && matches!(message, Message::TimeoutNow { .. })
    }

    pub fn campaign_eagerly(&mut self, raft: &mut Raft, now: Time) {
        self.eager_until = now + EAGER_CAMPAIGN_PERIOD;
        raft.campaign(now);
    }

    /// Among the most suitable nodes: the preferred one unless it is slow, or else any if this node is not
    /// among them, or else a faster one if this node has been slow twice in a row.
    fn successor(
        &mut self,
        raft: &Raft,
        alive: &dyn Fn(NodeId) -> bool,
        fitness: &FitnessView,
        now: Time,
    ) -> Option<NodeId> {
        let pinned = raft.group().and_then(|group| group.configuration.pinned);
        // Once a group has moved, its former primary hands over however suitable or fast it is.
        let has_left = |node: &NodeId| {
            raft.group().is_some_and(|group| {
                let Configuration { replicas, in_sync, .. } = &group.configuration;
                !replicas.contains(node) && replicas.iter().all(|other| in_sync.contains(other))
            })
        };
        let is_ready = |node: &NodeId| {
            let caught_up = raft.match_index(*node).is_some_and(|matched| {
                // A distant voter always lacks a round trip of writes.
                let is_distant = !raft.round_trip_to(*node).is_zero();
                matched + 256 >= raft.last_index() || (is_distant && matched >= raft.commit())
            });
            let is_required = pinned == Some(*node)
                || has_left(&self.node)
                || self.rank(self.node) >= Some(Unsuitable::Witness);
            *node != self.node
                && alive(*node)
                && caught_up
                && !fitness.is_worse(*node, self.node)
                && (is_required || fitness.is_stable(*node, FIRST_HOLD_DOWN, now))
                && !has_left(node)
                && raft.membership().voters.contains(node)
        };
        let voters = || raft.membership().voters.iter().copied();
        let own = Some(self.node).filter(|node| !has_left(node));
        let best = voters().filter(is_ready).chain(own).map(|node| self.rank(node)).min().flatten();
        let is_candidate = |node: &NodeId| is_ready(node) && self.rank(*node) == best;
        let faster_than = |node| raft.faster_leader(node, alive).filter(|other| self.rank(*other) <= best);
        let preferred = self.preferred.filter(|node| is_candidate(node) && faster_than(*node).is_none());
        // The plan changes whenever a flapping node is replaced or returns, and that node has already cost
        // this group several leaders. The catalogue has no load to balance, so it follows no such plan.
        let may_return = |node| self.partition == CATALOGUE || fitness.keeps_returning(node, now);
        let is_unsettled = |node: NodeId| {
            let waits = self.deposed.is_some_and(|other| other != node && may_return(other));
            consort_types::reached!("fitness.flapping_leader_replaced", waits);
            waits
        };
        let preferred = preferred.filter(|node| {
            pinned == Some(*node) || (fitness.has_recovered(*node, now) && !is_unsettled(*node))
        });
        let suitable = voters().find(is_candidate).filter(|_| own.is_none() || self.rank(self.node) > best);
        let faster = faster_than(self.node).filter(is_ready);
        let was_slow = std::mem::replace(&mut self.was_slow, faster.is_some());
        preferred.or(suitable).or(faster.filter(|_| was_slow))
    }

    /// Transfers leadership to a better node once that is up and nearly caught up.
    pub fn wake(
        &mut self,
        raft: &mut Raft,
        now: Time,
        alive: &dyn Fn(NodeId) -> bool,
        fitness: &FitnessView,
    ) {
        if now >= self.transfer_at(raft) {
            self.checked_at = Some(now);
            // Without the regions for a commit, a successor could not even serve reads.
            if let Some(successor) = self
                .successor(raft, alive, fitness, now)
                .filter(|_| raft.has_regions().is_ok() || raft.membership().regions.is_none())
            {
                let _ = raft.transfer(successor, now);
            }
        }
        self.handover_until.take_if(|until| *until <= now);
        // A candidate's votes wait for syncs, which may take longer than the interval.
        if now < self.eager_until && raft.leader().is_none() && raft.role() != Role::Candidate {
            raft.campaign(now);
        }
    }

    pub fn wake_at(&self, raft: &Raft, now: Time) -> Time {
        let at = self.transfer_at(raft).min(self.handover_until.unwrap_or(Time::NEVER));
        match now < self.eager_until && raft.leader().is_none() {
            true => at.min(now + EAGER_CAMPAIGN_INTERVAL),
            false => at,
        }
    }

    fn transfer_at(&self, raft: &Raft) -> Time {
        let prefers_other = self.preferred.is_some_and(|preferred| preferred != self.node);
        let Some(checked_at) = self.checked_at else { return Time::NEVER };
        match self.rank(self.node) {
            Some(Unsuitable::Witness | Unsuitable::OutsideMove) => checked_at + URGENT_CHECK_INTERVAL,
            None if !prefers_other && !raft.may_be_slow() => Time::NEVER,
            _ => checked_at + TRANSFER_CHECK_INTERVAL,
        }
    }

    /// Transfers leadership and declines it from now on.
    pub fn retire(&mut self, raft: &mut Raft, now: Time, alive: &dyn Fn(NodeId) -> bool) {
        self.retiring = true;
        self.transfer_to_best(raft, now, alive);
    }

    /// Transfers leadership to the most up-to-date live voter.
    pub fn transfer_to_best(&self, raft: &mut Raft, now: Time, alive: &dyn Fn(NodeId) -> bool) {
        if !raft.is_leader() {
            return;
        }
        let others =
            raft.membership().voters.iter().copied().filter(|&node| node != self.node && alive(node));
        if let Some(best) =
            others.max_by_key(|&node| (raft.match_index(node), std::cmp::Reverse(self.rank(node))))
        {
            let _ = raft.transfer(best, now);
        }
    }
}
