//! Finds the nodes that may delete their [former copies](crate::model::former_copies). A node waits for its
//! own replica of each new group, and where it has none, for all of that group's replicas.

use std::collections::BTreeSet;
use std::time::Duration;

use consort_types::{NodeId, PartitionId, Time};

use super::layout::Cluster;
use super::round::{Request, Round};
use crate::catalogue::Successor;
use crate::model::keyspace_move::{MoveRequest, MoveVerb};

/// Releases and purges wait this long for the other replicas, so that a healthy cluster needs one catalogue
/// change and keeps no purged keys.
const PATIENCE: Duration = Duration::from_millis(500);

/// A replica, and the count of the move whose keys it must hold.
type Condition = (PartitionId, NodeId, u16);

#[derive(Debug)]
pub(super) struct Releases {
    pub round: Round,
    /// What each request of the round asks.
    asked: Vec<Condition>,
    confirmed: BTreeSet<Condition>,
}

impl Releases {
    pub fn new() -> Releases {
        Releases { round: Round::numbered(1 << 60), asked: Vec::new(), confirmed: BTreeSet::new() }
    }

    pub fn expects_replies(&self, now: Time) -> bool {
        self.round.unanswered().next().is_some() && now < self.round.began + PATIENCE
    }

    /// Asks the replicas, and returns each node that can be released with the count of its move.
    pub fn advance(&mut self, cluster: &Cluster<'_>, now: Time) -> BTreeSet<(u16, NodeId)> {
        let answered =
            self.asked.iter().zip(&self.round.requests).filter(|(_, request)| request.reply.is_some());
        self.confirmed.extend(answered.map(|(condition, _)| *condition));
        let catalogue = cluster.catalogue;
        let is_met = |condition: &Condition| match catalogue.groups.merged(condition.0) {
            Some(set) => set.counted().any(|node| node == condition.1),
            None => self.confirmed.contains(condition),
        };
        let (mut released, mut needed) = (BTreeSet::new(), BTreeSet::new());
        for past in &catalogue.former_copies.moves {
            let mut successors = None;
            for &node in &past.keepers {
                if !catalogue.members.contains_key(&node) {
                    released.insert((past.count, node));
                } else if (cluster.is_alive)(node) {
                    let successors = successors.get_or_insert_with(|| catalogue.successors(past));
                    let conditions = conditions(cluster, successors, node);
                    released.extend(conditions.iter().all(is_met).then_some((past.count, node)));
                    needed.extend(conditions);
                }
            }
        }
        self.confirmed.retain(|condition| needed.contains(condition));
        needed.retain(|(group, node, _)| !cluster.placement.is_merged(*group) && (cluster.is_alive)(*node));
        let open = Vec::from_iter(needed.difference(&self.confirmed).copied());
        if !self.asked.iter().filter(|condition| !self.confirmed.contains(condition)).eq(&open) {
            let request = |&(group, node, count): &Condition| {
                Request::new(group, MoveRequest::new(Some(node), MoveVerb::Holds(count)), now)
            };
            self.round.begin(open.iter().map(request).collect(), now);
            self.asked = open;
        }
        if self.expects_replies(now) { BTreeSet::new() } else { released }
    }
}

fn conditions(cluster: &Cluster<'_>, successors: &[Successor], keeper: NodeId) -> Vec<Condition> {
    let mut conditions = Vec::new();
    for Successor { keyspace, counts, .. } in successors {
        for group in cluster.catalogue.groups_or_partitions(*keyspace) {
            let nodes = cluster.catalogue.present_nodes(group);
            let awaited = nodes.iter().filter(|node| **node == keeper || !nodes.contains(&keeper));
            conditions.extend(awaited.map(|node| (group, *node, counts.1)));
        }
    }
    conditions
}
