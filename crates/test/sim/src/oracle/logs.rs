//! Applied entries are permanent. Every replica, across restarts, applies the same entry at each index (Raft,
//! figure 3: state machine safety), in order and once, and every new leader has it (leader completeness).
//!
//! The exception is a leader appointed by force. Entries missing from its log are void, even if replicas have
//! applied them, and they may keep applying them until they learn of that leader.

use std::collections::BTreeMap;

use consort_cluster::CHILD_FIRST_INDEX;
use consort_types::{NodeId, PartitionId};

use super::Violation;

/// The one log per partition that all replicas must agree on.
#[derive(Debug, Default)]
pub struct Logs {
    partitions: BTreeMap<PartitionId, Applied>,
    /// The last index that each replica applied since its start, which limits what it may apply next.
    positions: BTreeMap<(NodeId, PartitionId), Option<u64>>,
}

#[derive(Debug, Default)]
struct Applied {
    /// By index: term and hash.
    entries: BTreeMap<u64, (u64, u64)>,
    /// By index: an upper bound on the term in which it was committed.
    committed_in: BTreeMap<u64, u64>,
    /// The highest index ever applied, including void entries.
    highest: u64,
    /// Oldest first.
    forced: Vec<ForcedLeader>,
}

#[derive(Debug, Default)]
struct ForcedLeader {
    term: u64,
    /// The term of each entry in its log from index 1, where known.
    log: Vec<Option<u64>>,
}

impl ForcedLeader {
    /// The outer `None` means that this leader had no entry there, the inner that its term is unknown.
    fn term_at(&self, index: u64) -> Option<Option<u64>> {
        self.log.get(usize::try_from(index.checked_sub(1)?).ok()?).copied()
    }

    fn voids(&self, index: u64, term: u64) -> bool {
        let differs = |theirs: Option<u64>| theirs.is_some_and(|theirs| theirs != term);
        term < self.term && self.term_at(index).is_none_or(differs)
    }
}

impl Logs {
    /// A restarted node may resume at any index up to one past the highest applied.
    pub fn on_start(&mut self, node: NodeId) {
        self.positions.retain(|(owner, _), _| *owner != node);
    }

    pub fn on_opened(&mut self, node: NodeId, partition: PartitionId) {
        self.positions.insert((node, partition), None);
    }

    /// All children start at the same index.
    pub fn on_split_child(&mut self, node: NodeId, partition: PartitionId) {
        self.partitions.entry(partition).or_default().entries.entry(CHILD_FIRST_INDEX).or_default();
        self.positions.insert((node, partition), Some(CHILD_FIRST_INDEX));
    }

    pub fn on_installed(
        &mut self,
        node: NodeId,
        partition: PartitionId,
        index: u64,
    ) -> Result<(), Violation> {
        if index > self.highest(partition) {
            return Err(Violation::new(
                "state machine safety",
                format!(
                    "node {} installed a snapshot of partition {} at {index}, but nothing after {} was ever applied",
                    node.0,
                    partition.0,
                    self.highest(partition)
                ),
            ));
        }
        self.positions.insert((node, partition), None);
        Ok(())
    }

    /// Returns the first applied index that is now void.
    pub fn on_forced(&mut self, partition: PartitionId, term: u64, log: Vec<Option<u64>>) -> Option<u64> {
        let highest = self.highest(partition);
        let applied = self.partitions.entry(partition).or_default();
        applied.highest = highest;
        let forced = ForcedLeader { term, log };
        let void = applied.entries.extract_if(.., |index, (term, _)| forced.voids(*index, *term));
        let void: Vec<u64> = void.map(|(index, _)| index).collect();
        applied.forced.push(forced);
        applied.committed_in.retain(|index, _| !void.contains(index));
        void.first().copied()
    }

    /// Whether the latest forced leader voided the entry.
    pub fn is_void(&self, (partition, index, term): (PartitionId, u64, u64)) -> bool {
        let last = self.partitions.get(&partition).and_then(|applied| applied.forced.last());
        last.is_some_and(|forced| forced.voids(index, term))
    }

    /// Whether any forced leader voided the entry. A later one may have it again, so that clients saw it
    /// vanish and reappear, or its log may not reach back far enough to tell.
    pub fn was_void(&self, (partition, index, term): (PartitionId, u64, u64)) -> bool {
        let mut forced = self.partitions.get(&partition).into_iter().flat_map(|applied| &applied.forced);
        forced.any(|forced| forced.voids(index, term))
    }

    pub fn on_void(&mut self, node: NodeId, partition: PartitionId, index: u64) {
        self.positions.insert((node, partition), Some(index));
        let applied = self.partitions.entry(partition).or_default();
        applied.highest = applied.highest.max(index);
    }

    /// `latest_term` is the highest term with a leader so far. Returns true if no replica had applied the
    /// entry before.
    pub fn on_applied(
        &mut self,
        node: NodeId,
        partition: PartitionId,
        index: u64,
        term: u64,
        hash: u64,
        latest_term: u64,
    ) -> Result<bool, Violation> {
        let highest = self.highest(partition);
        let position = self.positions.entry((node, partition)).or_default();
        let expected = position.map_or(index.min(highest + 1), |position| position + 1);
        if index != expected {
            return Err(Violation::new(
                "apply order",
                format!("node {} applied entry {index} of partition {}, not {expected}", node.0, partition.0),
            ));
        }
        *position = Some(index);
        let applied = self.partitions.entry(partition).or_default();
        match applied.entries.insert(index, (term, hash)) {
            None => {
                applied.committed_in.insert(index, latest_term.max(term));
                Ok(true)
            }
            Some(earlier) if earlier == (term, hash) => Ok(false),
            Some((other_term, other_hash)) => Err(Violation::new(
                "state machine safety",
                format!(
                    "node {} applied entry {index} of partition {} with term {term} and hash {hash:x}, but it had been \
                     applied with term {other_term} and hash {other_hash:x}",
                    node.0, partition.0
                ),
            )),
        }
    }

    /// A new leader must have the entries committed in earlier terms. It may lack those committed in a later
    /// term, even if written earlier, since its votes may have been delayed.
    pub fn on_leader(
        &self,
        node: NodeId,
        partition: PartitionId,
        term: u64,
        last_index: u64,
    ) -> Result<(), Violation> {
        let Some(applied) = self.partitions.get(&partition) else { return Ok(()) };
        let earlier = applied.committed_in.iter().rev().find(|(_, committed_in)| **committed_in < term);
        let Some((must_have, _)) = earlier.filter(|(index, _)| **index > last_index) else { return Ok(()) };
        Err(Violation::new(
            "leader completeness",
            format!(
                "node {} leads partition {} in term {term} with a log up to {last_index}, but {must_have} was applied",
                node.0, partition.0
            ),
        ))
    }

    /// The term of the entry permanently applied at `index`.
    pub fn term_at(&self, partition: PartitionId, index: u64) -> Option<u64> {
        let applied = self.partitions.get(&partition)?;
        let known = applied.entries.get(&index).map(|(term, _)| *term);
        known.or_else(|| applied.forced.last()?.term_at(index)?)
    }

    pub fn highest(&self, partition: PartitionId) -> u64 {
        let Some(applied) = self.partitions.get(&partition) else { return 0 };
        let last = applied.entries.last_key_value().map_or(0, |(index, _)| *index);
        last.max(applied.highest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const P: PartitionId = PartitionId(0);

    #[test]
    fn replicas_apply_the_same_entries_in_order_and_once() {
        let mut logs = Logs::default();
        for index in 1..4 {
            assert_eq!(logs.on_applied(NodeId(1), P, index, 1, index, 1), Ok(true));
            assert_eq!(logs.on_applied(NodeId(2), P, index, 1, index, 1), Ok(false));
        }
        assert!(logs.on_applied(NodeId(1), P, 3, 1, 3, 1).is_err(), "again");
        assert!(logs.on_applied(NodeId(2), P, 5, 1, 5, 1).is_err(), "one skipped");
        logs.on_start(NodeId(1));
        assert!(logs.on_applied(NodeId(1), P, 2, 2, 2, 2).is_err(), "a different entry after a restart");
    }

    #[test]
    fn entries_missing_on_a_forced_leader_are_void() {
        let mut logs = Logs::default();
        for index in 1..=4 {
            assert_eq!(logs.on_applied(NodeId(1), P, index, 1, index, 1), Ok(true));
        }
        assert_eq!(logs.on_forced(P, 2, vec![Some(1), Some(1), Some(2)]), Some(3));
        assert!(!logs.is_void((P, 2, 1)) && logs.is_void((P, 3, 1)) && logs.is_void((P, 9, 1)));
        assert_eq!((logs.term_at(P, 2), logs.term_at(P, 3), logs.term_at(P, 4)), (Some(1), Some(2), None));
        assert_eq!(logs.on_applied(NodeId(2), P, 3, 2, 7, 2), Ok(true));
        logs.on_start(NodeId(1));
        logs.on_void(NodeId(1), P, 5);
        assert!(logs.on_leader(NodeId(2), P, 3, 3).is_ok(), "it need not have the fourth entry");
        // Now the first node is appointed by force.
        assert_eq!(logs.on_forced(P, 4, vec![Some(1), Some(1), Some(1), Some(1), Some(4)]), Some(3));
        assert!(logs.is_void((P, 3, 2)) && !logs.is_void((P, 4, 1)));
        assert_eq!(logs.term_at(P, 4), Some(1));
        assert!(logs.was_void((P, 4, 1)) && logs.was_void((P, 3, 2)) && !logs.was_void((P, 2, 1)));
    }

    #[test]
    fn leader_must_have_all_applied_entries() {
        let mut logs = Logs::default();
        assert_eq!(logs.on_applied(NodeId(1), P, 1, 1, 1, 1), Ok(true));
        assert!(logs.on_leader(NodeId(2), P, 2, 0).is_err());
        assert!(logs.on_leader(NodeId(2), P, 2, 1).is_ok());
        assert!(logs.on_leader(NodeId(2), P, 1, 0).is_ok(), "elected late");
        assert!(logs.on_installed(NodeId(2), P, 2).is_err());
        // An entry of term 1 is committed in term 5. A leader of term 4 whose votes were delayed may lack it.
        assert_eq!(logs.on_applied(NodeId(1), P, 2, 1, 2, 5), Ok(true));
        assert!(logs.on_leader(NodeId(2), P, 4, 1).is_ok());
        assert!(logs.on_leader(NodeId(2), P, 6, 1).is_err());
    }
}
