//! What was applied once is applied for ever: by index, every replica and every restart applies the same entry (Raft,
//! figure 3: state machine safety), each replica in order and once, and each new leader has it (leader completeness).
//!
//! Unless an operator appoints a leader by force: then what its log does not have is void, whoever had applied it, and goes on doing so until it
//! hears of that leader.

use std::collections::BTreeMap;

use consort_core::{NodeId, PartitionId};
use consort_replication::FIRST_OF_CHILD;

use super::Violation;

/// The one log per partition that all replicas must agree on.
#[derive(Debug, Default)]
pub struct Logs {
    partitions: BTreeMap<PartitionId, Applied>,
    /// By node and partition: where it stands since its start, and what it may apply next at the most.
    positions: BTreeMap<(NodeId, PartitionId), Option<u64>>,
}

#[derive(Debug, Default)]
struct Applied {
    /// By index: term and hash.
    entries: BTreeMap<u64, (u64, u64)>,
    /// By index: it was committed in this term at the latest.
    committed_in: BTreeMap<u64, u64>,
    /// The highest that was ever applied, void or not.
    highest: u64,
    /// The leaders that were appointed by force, the last one last.
    forced: Vec<Forced>,
}

/// A leader that was appointed by force.
#[derive(Debug, Default)]
struct Forced {
    term: u64,
    /// The terms of its log's entries, from the first on, as far as it knew them.
    log: Vec<Option<u64>>,
}

impl Forced {
    /// What this leader had at `index`; `None`: nothing.
    fn term_at(&self, index: u64) -> Option<Option<u64>> {
        self.log.get(usize::try_from(index.checked_sub(1)?).ok()?).copied()
    }

    fn makes_void(&self, index: u64, term: u64) -> bool {
        let has_another = |theirs: Option<u64>| theirs.is_some_and(|theirs| theirs != term);
        term < self.term && self.term_at(index).is_none_or(has_another)
    }
}

impl Logs {
    /// A node started: it may go on anywhere up to the next entry.
    pub fn on_start(&mut self, node: NodeId) {
        self.positions.retain(|(of, _), _| *of != node);
    }

    /// A replica begins empty.
    pub fn on_opened(&mut self, node: NodeId, partition: PartitionId) {
        self.positions.insert((node, partition), None);
    }

    /// A replica begins with part of the state of another partition: all of them at the same index.
    pub fn on_born(&mut self, node: NodeId, partition: PartitionId) {
        self.partitions.entry(partition).or_default().entries.entry(FIRST_OF_CHILD).or_default();
        self.positions.insert((node, partition), Some(FIRST_OF_CHILD));
    }

    /// A snapshot took the place of a replica's state.
    ///
    /// # Errors
    /// It stands for more than was ever applied, or for less than what the replica had.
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

    /// A leader was appointed by force, and has a log with these terms. Returns the first entry that was applied and is void now.
    pub fn on_forced(&mut self, partition: PartitionId, term: u64, log: Vec<Option<u64>>) -> Option<u64> {
        let highest = self.highest(partition);
        let applied = self.partitions.entry(partition).or_default();
        applied.highest = highest;
        let forced = Forced { term, log };
        let void = applied.entries.extract_if(.., |index, (term, _)| forced.makes_void(*index, *term));
        let void: Vec<u64> = void.map(|(index, _)| index).collect();
        applied.forced.push(forced);
        applied.committed_in.retain(|index, _| !void.contains(index));
        void.first().copied()
    }

    /// Is the entry lost since the last time that a leader was appointed by force?
    pub fn is_void(&self, (partition, index, term): (PartitionId, u64, u64)) -> bool {
        let last = self.partitions.get(&partition).and_then(|applied| applied.forced.last());
        last.is_some_and(|forced| forced.makes_void(index, term))
    }

    /// Was it lost at any of those times? A later such leader may have it again: clients saw it, then not, then again. Or its log does not
    /// reach back to it, and so does not tell.
    pub fn was_void(&self, (partition, index, term): (PartitionId, u64, u64)) -> bool {
        let mut forced = self.partitions.get(&partition).into_iter().flat_map(|applied| &applied.forced);
        forced.any(|forced| forced.makes_void(index, term))
    }

    /// A replica applied such an entry.
    pub fn on_void(&mut self, node: NodeId, partition: PartitionId, index: u64) {
        self.positions.insert((node, partition), Some(index));
        let applied = self.partitions.entry(partition).or_default();
        applied.highest = applied.highest.max(index);
    }

    /// A replica applied an entry; `latest_term` is the highest that anyone led in so far. True if it is the first to do so.
    ///
    /// # Errors
    /// Another entry was applied at this index, here or elsewhere, or one was left out or applied again.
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

    /// The log of the leader of `term` ends at `last_index` as it begins to lead.
    ///
    /// # Errors
    /// It lacks something that was committed in an earlier term. (What was committed in a later one it need not have, though
    /// it be an entry of an earlier one: its votes may have been on their way for long.)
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

    /// The term of the entry that was applied for good at `index`.
    pub fn term_at(&self, partition: PartitionId, index: u64) -> Option<u64> {
        let applied = self.partitions.get(&partition)?;
        let known = applied.entries.get(&index).map(|(term, _)| *term);
        known.or_else(|| applied.forced.last()?.term_at(index)?)
    }

    /// The highest index that any replica ever applied.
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
        assert!(logs.on_applied(NodeId(2), P, 5, 1, 5, 1).is_err(), "one left out");
        logs.on_start(NodeId(1));
        assert!(logs.on_applied(NodeId(1), P, 2, 2, 2, 2).is_err(), "another one after a restart");
    }

    #[test]
    fn what_a_leader_by_force_lacks_is_void() {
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
        assert!(logs.on_leader(NodeId(2), P, 3, 3).is_ok(), "it need not have the fourth");
        // The first one is appointed by force in turn.
        assert_eq!(logs.on_forced(P, 4, vec![Some(1), Some(1), Some(1), Some(1), Some(4)]), Some(3));
        assert!(logs.is_void((P, 3, 2)) && !logs.is_void((P, 4, 1)));
        assert_eq!(logs.term_at(P, 4), Some(1));
        assert!(logs.was_void((P, 4, 1)) && logs.was_void((P, 3, 2)) && !logs.was_void((P, 2, 1)));
    }

    #[test]
    fn a_leader_must_have_what_was_applied() {
        let mut logs = Logs::default();
        assert_eq!(logs.on_applied(NodeId(1), P, 1, 1, 1, 1), Ok(true));
        assert!(logs.on_leader(NodeId(2), P, 2, 0).is_err());
        assert!(logs.on_leader(NodeId(2), P, 2, 1).is_ok());
        assert!(logs.on_leader(NodeId(2), P, 1, 0).is_ok(), "elected late");
        assert!(logs.on_installed(NodeId(2), P, 2).is_err());
        // An entry of term 1 that the leader of term 5 committed: one of term 4 whose votes were late may lack it.
        assert_eq!(logs.on_applied(NodeId(1), P, 2, 1, 2, 5), Ok(true));
        assert!(logs.on_leader(NodeId(2), P, 4, 1).is_ok());
        assert!(logs.on_leader(NodeId(2), P, 6, 1).is_err());
    }
}
