//! Routing of weak reads: checks that the keyspace supports the requested level, picks a replica when there
//! is none here, and reports session positions.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use consort_cluster::catalogue::LIVENESS_WINDOW;
use consort_cluster::contract::outbox::{Work, has_reads};
use consort_cluster::model::placement::Placement;
use consort_cluster::model::refusal::Refusal;
use consort_cluster::model::request::{Call, RequestOptions};
use consort_cluster::nearest;
use consort_ordered as ordered;
use consort_types::{CATALOGUE, NodeId, Now, PartitionId, Time};

use super::Shard;
use super::failure::Peers;
use super::read_balancer::Loads;
use super::reconcile::nodes_of;

/// Once the nodes needed for a request have been silent this long, the request waits only for
/// `UNAVAILABLE_WAIT`.
const UNAVAILABLE_AFTER: Duration = Duration::from_secs(3);
pub(super) const UNAVAILABLE_WAIT: Duration = Duration::from_millis(200);
/// However short its bound, a read may wait this long, less the time that the needed nodes have been silent.
const BOUNDED_PATIENCE: Duration = Duration::from_secs(1);

pub(super) fn readable_nodes(placement: &Placement, partition: PartitionId) -> impl Iterator<Item = NodeId> {
    let read_replicas = placement.read_replicas_of(partition).iter().filter(|reader| reader.ready);
    let read_replicas: Vec<NodeId> = read_replicas.map(|reader| reader.node).collect();
    nodes_of(placement, partition).into_iter().chain(read_replicas)
}

/// A `leaderless` replica returns every request until it has joined, which may take as long as an outage.
fn retain_joined(placement: &Placement, partition: PartitionId, candidates: &mut Vec<NodeId>) {
    if let Some(set) = placement.replica_sets.get(&partition).filter(|set| set.leaderless.is_some())
        && candidates.iter().any(|node| set.counts(*node))
    {
        consort_types::reached!("forward.unjoined_avoided", candidates.iter().any(|node| !set.counts(*node)));
        candidates.retain(|node| set.counts(*node));
    }
}

fn retain_nearest(placement: &Placement, peers: &Peers, me: NodeId, candidates: &mut Vec<NodeId>) {
    // A node whose links are all local has no entry.
    let links = peers.distances().0.get(&me);
    let round_trip = |node| links.map_or(Some(Duration::ZERO), |links| links.get(&node).copied());
    nearest::retain_nearest(candidates, me, &placement.localities(), round_trip);
}

impl Shard {
    pub(super) fn retain_nearest(&self, candidates: &mut Vec<NodeId>) {
        retain_nearest(&self.placement, &self.peers, self.options.node, candidates);
    }

    /// Whether this node can expect to reach no leader of an ordered group, not even after a failover.
    pub(super) fn is_cut_off(&self, partition: PartitionId, now: Time) -> bool {
        let is_lost = |node: NodeId| node != self.options.node && !self.can_ask(node, now);
        let lacks_majority =
            |nodes: &[NodeId]| nodes.iter().filter(|node| is_lost(**node)).count() * 2 >= nodes.len();
        match (self.placement.groups.get(&partition), self.placement.get(partition)) {
            (Some(group), _) => {
                let primary = group.configuration.primary;
                let is_gone = self.peers.silent_for(primary, now) > UNAVAILABLE_AFTER;
                is_lost(primary) && (is_gone || lacks_majority(&self.placement.catalogue))
            }
            (None, Some(placed)) => lacks_majority(&placed.replicas) || lacks_majority(placed.wanted()),
            (None, None) => false,
        }
    }

    pub(super) fn consistency_refusal(
        &self,
        partition: PartitionId,
        call: &Call,
        options: &RequestOptions,
    ) -> Option<Refusal> {
        self.placement.refusal(partition, options.consistency.filter(|_| has_reads(call))?)
    }

    pub(super) fn hedge(&mut self, now: Now) {
        let (placement, peers, me) = (&self.placement, &self.peers, self.options.node);
        let silent = self.forwards.silent.clone();
        let mut other = |partition: PartitionId, original: NodeId, loads: &mut Loads| {
            let others = readable_nodes(placement, partition);
            let mut candidates: Vec<NodeId> = others
                .filter(|node| {
                    *node != me
                        && *node != original
                        && !silent.contains(node)
                        && peers.reachable(*node).is_some()
                })
                .collect();
            retain_nearest(placement, peers, me, &mut candidates);
            let to = loads.pick(&candidates, now.time)?;
            Some((to, peers.reachable(to)?))
        };
        self.forwards.hedge(now.time, &mut other, &mut self.outbox);
    }

    /// The members that are not responding, with the time since each was last heard from.
    pub fn silent(&self, now: Time) -> BTreeMap<NodeId, Duration> {
        let others = self.placement.members.iter().filter(|node| **node != self.options.node);
        let silent = others.filter(|node| !self.peers.is_alive(**node, now));
        silent.map(|node| (*node, self.peers.silent_for(*node, now))).collect()
    }

    /// The members that this node hears, but that do not hear it.
    pub fn unheard_by(&self, now: Time) -> BTreeSet<NodeId> {
        self.placement.members.iter().copied().filter(|node| self.peers.is_deaf_to_us(*node, now)).collect()
    }

    /// The members that may be up. This includes ones that became known too recently to have sent anything.
    pub(super) fn recently_heard(&self, now: Now) -> impl Iterator<Item = NodeId> {
        let is_heard = move |node: &NodeId| {
            *node == self.options.node || self.peers.silent_for(*node, now.time) < LIVENESS_WINDOW
        };
        self.placement.members.iter().copied().filter(is_heard)
    }

    /// Shortens a request's deadline if its partition has long been unavailable. The request still waits
    /// briefly, in case the outage is just ending.
    pub(super) fn effective_deadline(&mut self, partition: PartitionId, deadline: Time, now: Time) -> Time {
        let earliest_timeout = || {
            let others = self.placement.members.iter().filter(|node| **node != self.options.node);
            let gone_from = |node: &NodeId| now - self.peers.silent_for(*node, now) + UNAVAILABLE_AFTER;
            others.map(gone_from).min().unwrap_or_default()
        };
        // Fast path: this runs for every request, and usually no node can have been silent long enough.
        if !self.router.may_have_lost_peer(now, earliest_timeout) {
            return deadline;
        }
        if self.placement.is_merged(partition) {
            // Merged replicas detect their own missing quorums.
            return deadline;
        }
        let is_gone = |node: &NodeId| self.is_gone(*node, now);
        let without_majority = |partition: PartitionId| {
            let nodes = nodes_of(&self.placement, partition);
            !nodes.is_empty() && nodes.iter().filter(|node| is_gone(node)).count() * 2 >= nodes.len()
        };
        let leads = || self.replicas.ordered(partition).is_some_and(ordered::Replica::is_leader);
        let unavailable = match self.placement.groups.get(&partition).map(|group| &group.configuration) {
            // Only the catalogue can remove a failed member from the in-sync set.
            Some(group) if group.primary == self.options.node => {
                group.in_sync.iter().any(is_gone) && without_majority(CATALOGUE)
            }
            Some(group) => is_gone(&group.primary),
            None => !leads() && without_majority(partition),
        };
        if unavailable { deadline.min(now + UNAVAILABLE_WAIT) } else { deadline }
    }

    /// How long a `bounded` read may wait. A strong read satisfies any bound, so a short bound must not end a
    /// read that busy or distant nodes are about to answer.
    pub(super) fn bounded_wait(&self, partition: PartitionId, bound_ms: u32, now: Time) -> Duration {
        let silent_for = |node: &NodeId| match *node == self.options.node {
            true => Duration::ZERO,
            false => self.peers.silent_for(*node, now),
        };
        let silence = match (self.placement.groups.get(&partition), self.placement.get(partition)) {
            (Some(group), _) => group.configuration.in_sync.iter().map(silent_for).max(),
            (None, Some(placed)) => {
                // The silence that has lasted for half of the replicas leaves no majority.
                let silences = || placed.replicas.iter().map(silent_for);
                let is_shared = |it: &Duration| {
                    silences().filter(|other| other >= it).count() * 2 >= placed.replicas.len()
                };
                silences().filter(is_shared).max()
            }
            (None, None) => self
                .placement
                .replica_sets
                .get(&partition)
                .and_then(|set| set.members.keys().map(silent_for).max()),
        };
        let patience = BOUNDED_PATIENCE.saturating_sub(silence.unwrap_or_default());
        Duration::from_millis(bound_ms.into()).max(patience) + self.allowance()
    }

    fn is_gone(&self, node: NodeId, now: Time) -> bool {
        self.peers.silent_for(node, now) > UNAVAILABLE_AFTER
            && node != self.options.node
            && !(self.peers.is_alive(node, now) && self.peers.reachable(node).is_some())
    }

    /// Whether every replica of a merged group has long been silent.
    pub(super) fn has_lost_replicas(&self, group: PartitionId, now: Time) -> bool {
        let set = self.placement.replica_sets.get(&group).filter(|set| !set.members.is_empty());
        set.is_some_and(|set| set.members.keys().all(|node| self.is_gone(*node, now)))
    }

    pub(super) fn unavailability_reason(&self, partition: PartitionId, now: Time) -> String {
        let replicas = match self.placement.groups.get(&partition) {
            Some(group) => group.configuration.replicas.clone(),
            None => nodes_of(&self.placement, partition),
        };
        let silent = self.silent(now);
        let gone: Vec<Duration> = replicas.iter().filter_map(|node| silent.get(node).copied()).collect();
        let slots = match (self.placement.groups.get(&partition), self.placement.get(partition)) {
            (Some(group), _) => (group.configuration.first_slot, group.configuration.last_slot),
            (None, Some(placed)) => (placed.first_slot, placed.last_slot),
            (None, None) => (0, consort_data::slot::SLOTS - 1),
        };
        let is_gone = |node: &NodeId| silent.contains_key(node);
        let reason = match (self.placement.groups.get(&partition), gone.len() * 2 >= replicas.len().max(1)) {
            (Some(group), _) if is_gone(&group.configuration.primary) => "no primary",
            (Some(_), _) => "no answer from the primary in time",
            (None, true) => "no majority",
            (None, false) => "no answer from a majority in time",
        };
        let since = gone.iter().max().map_or(String::new(), |longest| {
            format!(
                " ({} of {} replicas unreachable for {:.1} s)",
                gone.len(),
                replicas.len(),
                longest.as_secs_f64()
            )
        });
        format!("{reason} for slots {}-{}{since}", slots.0, slots.1)
    }

    /// Picks a node for a weak read. A bounced read goes to the node that the bouncing replica suggested.
    pub(super) fn pick_for_weak_read(
        &mut self,
        partition: PartitionId,
        was_bounced: bool,
        now: Now,
    ) -> Option<NodeId> {
        let (me, peers) = (self.options.node, &self.peers);
        let others = readable_nodes(&self.placement, partition);
        let mut candidates: Vec<NodeId> =
            others.filter(|node| *node != me && peers.reachable(*node).is_some()).collect();
        retain_joined(&self.placement, partition, &mut candidates);
        nearest::prefer(&mut candidates, |node| self.answers_reads(*node, now.time));
        let (suggested, _) = self.forwards.recent_hint(partition, now.time);
        if let Some(suggested) = suggested.filter(|suggested| was_bounced && candidates.contains(suggested)) {
            return Some(suggested);
        }
        self.outbox.fitness.retain_fit(&mut candidates);
        self.retain_nearest(&mut candidates);
        self.forwards.loads.pick(&candidates, now.time)
    }

    /// Picks one of the nearest merged replicas. A connection stays with one while it is reachable, since
    /// others may not have its writes yet. In a `multi-primary` group, so does the whole node.
    pub(super) fn pick_merged_replica(
        &self,
        partition: PartitionId,
        work: &Work,
        now: Now,
    ) -> Option<NodeId> {
        let (me, peers) = (self.options.node, &self.peers);
        let mut candidates = nodes_of(&self.placement, partition);
        candidates.retain(|node| *node != me && peers.reachable(*node).is_some());
        retain_joined(&self.placement, partition, &mut candidates);
        let (hint, unhelpful) = self.forwards.recent_hint(partition, now.time);
        let may_move = work.suits_any_replica(partition, &self.placement);
        let is_suited = |node: &NodeId| !may_move || self.answers_reads(*node, now.time);
        if hint.is_some_and(|hint| candidates.contains(&hint) && is_suited(&hint)) {
            return hint;
        }
        self.outbox.fitness.retain_fit(&mut candidates);
        if candidates.len() > 1 {
            candidates.retain(|node| Some(*node) != unhelpful);
        }
        let leaderless = self.placement.replica_sets.get(&partition).filter(|set| set.leaderless.is_some());
        if let Some(set) = leaderless {
            nearest::retain_coordinators(&mut candidates, me, &self.placement.localities(), set);
        }
        nearest::prefer(&mut candidates, is_suited);
        self.retain_nearest(&mut candidates);
        let writer = self.forwards.writer(partition).filter(|_| leaderless.is_none());
        nearest::prefer(&mut candidates, |node| Some(*node) == writer);
        let turn = if leaderless.is_some() { work.connection } else { me.0.wrapping_add(partition.0.into()) };
        candidates.get(turn.checked_rem(candidates.len() as u64)? as usize).copied()
    }

    /// Picks a node that may serve a partition of which this node is not a member.
    pub(super) fn pick_member(&self, partition: PartitionId, now: Now) -> Option<NodeId> {
        let known = self.replicas.ordered(partition).map(|replica| replica.membership().voters.clone());
        let placed = nodes_of(&self.placement, partition);
        let mut candidates: Vec<NodeId> = Vec::new();
        for node in self.forwards.hint(partition).into_iter().chain(known.into_iter().flatten()).chain(placed)
        {
            if node != self.options.node
                && self.peers.reachable(node).is_some()
                && !candidates.contains(&node)
            {
                candidates.push(node);
            }
        }
        // An unfit node may still lead, in which case the others name it.
        let (named, _) = self.forwards.recent_hint(partition, now.time);
        if named.is_none() {
            self.outbox.fitness.retain_fit(&mut candidates);
        }
        // A node that knew of no leader is retried only after all the others.
        let unhelpful = self.forwards.node_to_avoid(partition);
        let previous = candidates.iter().position(|&node| Some(node) == unhelpful);
        let next = previous.map_or(0, |previous| previous + 1);
        candidates.get(next).or(candidates.first()).copied()
    }
}
