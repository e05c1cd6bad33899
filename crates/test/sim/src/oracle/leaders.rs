//! At most one leader per term and partition (Raft, figure 3: election safety).

use std::collections::BTreeMap;

use consort_types::{NodeId, PartitionId};

use super::Violation;

#[derive(Debug, Default)]
pub struct Leaders {
    by_term: BTreeMap<(PartitionId, u64), (NodeId, u64)>,
}

impl Leaders {
    /// Returns true if the election is new.
    pub fn on_leader(
        &mut self,
        partition: PartitionId,
        term: u64,
        node: NodeId,
        incarnation: u64,
    ) -> Result<bool, Violation> {
        match self.by_term.insert((partition, term), (node, incarnation)) {
            None => Ok(true),
            Some(earlier) if earlier == (node, incarnation) => Ok(false),
            Some(earlier) => Err(Violation::new(
                "election safety",
                format!(
                    "partition {} has two leaders in term {term}: node {} (incarnation {}) and node {} \
                     (incarnation {incarnation})",
                    partition.0, earlier.0.0, earlier.1, node.0
                ),
            )),
        }
    }

    /// The leader of a partition's highest term, whether or not it is still running.
    pub fn latest(&self, partition: PartitionId) -> Option<NodeId> {
        self.last(partition).map(|(_, node)| node)
    }

    pub fn latest_term(&self, partition: PartitionId) -> u64 {
        self.last(partition).map_or(0, |(term, _)| term)
    }

    /// How often the leadership has passed to another node since `term`.
    pub fn changes_since(&self, partition: PartitionId, term: u64) -> usize {
        let leaders =
            self.by_term.range((partition, term)..=(partition, u64::MAX)).map(|(_, (node, _))| node);
        leaders.clone().zip(leaders.skip(1)).filter(|(former, next)| former != next).count()
    }

    /// How many terms since `term` have ended without a leader.
    pub fn unled_terms_since(&self, partition: PartitionId, term: u64) -> u64 {
        let led = self.by_term.range((partition, term + 1)..=(partition, u64::MAX)).count();
        self.latest_term(partition) - term - led as u64
    }

    fn last(&self, partition: PartitionId) -> Option<(u64, NodeId)> {
        let terms = self.by_term.range((partition, 0)..=(partition, u64::MAX));
        terms.last().map(|((_, term), (node, _))| (*term, *node))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn second_leader_in_a_term_is_a_violation_even_after_a_restart() {
        let mut leaders = Leaders::default();
        let p = PartitionId(0);
        assert_eq!(leaders.on_leader(p, 1, NodeId(1), 1), Ok(true));
        assert_eq!(leaders.on_leader(p, 1, NodeId(1), 1), Ok(false));
        assert_eq!(leaders.on_leader(p, 2, NodeId(2), 1), Ok(true));
        assert_eq!(leaders.on_leader(PartitionId(1), 2, NodeId(1), 1), Ok(true));
        assert_eq!(leaders.latest(p), Some(NodeId(2)));
        assert!(leaders.on_leader(p, 1, NodeId(1), 2).is_err());
        assert!(leaders.on_leader(p, 2, NodeId(1), 1).is_err());
    }
}
