//! Safety invariants, checked after every step.

use std::collections::BTreeMap;

use super::node::Node;
use crate::*;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Committed {
    term: u64,
    /// The digest of all entries up to this one.
    digest: u64,
}

#[derive(Debug, Default)]
pub struct Oracle {
    leaders: BTreeMap<u64, NodeId>,
    /// By index and term: the entry's hash and the previous entry's term.
    entries: BTreeMap<(u64, u64), (u64, u64)>,
    /// Starts at index 1.
    committed: Vec<Committed>,
    /// The term in which each entry was committed: that of the leader, which applies it first.
    committed_in: Vec<u64>,
    /// The highest commit index that any replica has had.
    pub known_commit: u64,
}

pub fn hash(seed: u64, entry: &Entry) -> u64 {
    let mut hash = xxhash_rust::xxh3::Xxh3::with_seed(seed);
    hash.update(&entry.index.to_le_bytes());
    hash.update(&entry.term.to_le_bytes());
    hash.update(&[entry.kind as u8]);
    hash.update(&entry.payload);
    hash.digest()
}

impl Oracle {
    /// Log matching: an index and term determine the entry's content and its predecessor.
    pub fn written(&mut self, entry: &Entry, term_before: u64) {
        let content = (hash(0, entry), term_before);
        let known = *self.entries.entry((entry.index, entry.term)).or_insert(content);
        assert_eq!(known, content, "two entries at {} of term {}", entry.index, entry.term);
    }

    /// Checks that all replicas apply the same entries in order. Returns the digest up to `entry`.
    pub fn applied(&mut self, digest_before: u64, entry: &Entry, term: u64) -> u64 {
        let digest = hash(digest_before, entry);
        let committed = Committed { term: entry.term, digest };
        let position = entry.index as usize - 1;
        assert!(position <= self.committed.len(), "applied {} out of order", entry.index);
        if position == self.committed.len() {
            self.committed.push(committed);
            self.committed_in.push(term);
        }
        assert_eq!(self.committed[position], committed, "committed entry {} changed", entry.index);
        digest
    }

    pub fn digest_at(&self, index: u64) -> u64 {
        index.checked_sub(1).map_or(0, |position| self.committed[position as usize].digest)
    }

    pub fn committed_count(&self) -> u64 {
        self.committed.len() as u64
    }

    /// Checks that a term has one leader, which holds all entries committed in earlier terms.
    pub fn check_leader(&mut self, node: NodeId, raft: &Raft) {
        let term = raft.term();
        let leader = *self.leaders.entry(term).or_insert(node);
        assert_eq!(leader, node, "two leaders in term {term}");
        let positions = 0..self.committed.len();
        for position in positions.rev().filter(|&position| self.committed_in[position] < term).take(50) {
            let index = position as u64 + 1;
            assert!(
                raft.last_index() >= index,
                "leader {node:?} of term {term} lacks {index}, which is committed"
            );
            if let Some(meta) = raft.meta_at(index) {
                assert_eq!(
                    meta.term, self.committed[position].term,
                    "leader {node:?} has another entry at {index}"
                );
            }
        }
    }

    pub fn check_durable(&self, index: u64, leader: &Raft, nodes: &BTreeMap<u64, Node>) {
        let Some(term) = leader.meta_at(index).map(|meta| meta.term) else { return };
        let membership = leader.membership();
        for half in [&membership.voters, &membership.outgoing] {
            let copies = half.iter().filter(|node| nodes[&node.0].disk.holds(index, term)).count();
            assert!(
                half.is_empty() || copies >= crate::quorum::majority(half.len()),
                "entry {index} of term {term} is committed but durable on only {copies} of {half:?}"
            );
        }
    }

    /// Checks that there is at most one lease, and that its holder has the latest commit index.
    pub fn check_leases(&self, real: u64, nodes: &BTreeMap<u64, Node>) -> u64 {
        let mut holders = Vec::new();
        for node in nodes.values() {
            let Some(raft) = &node.raft else { continue };
            if raft.has_lease(node.clock.local(real)) {
                assert!(
                    raft.commit() >= self.known_commit,
                    "{:?} has a lease, but {} is committed and its commit index is {}",
                    node.id,
                    self.known_commit,
                    raft.commit()
                );
                holders.push(node.id);
            }
        }
        assert!(holders.len() < 2, "two leases at {real}: {holders:?}");
        holders.len() as u64
    }
}
