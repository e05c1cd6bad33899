//! Chooses the worker of each new client connection, which does its socket I/O, parsing and encoding.
//!
//! A group runs on one thread, so connections are kept off that thread where possible.

use std::collections::BTreeSet;

#[derive(Debug, Default)]
pub struct Assignment {
    /// The workers of one round, and the catalogue epoch for which they were chosen.
    turns: Vec<usize>,
    epoch: Option<u64>,
    last: usize,
}

impl Assignment {
    /// `owners` has the worker of each group, and is read only in a new epoch.
    pub fn follow(&mut self, epoch: u64, workers: usize, owners: impl Iterator<Item = usize>) {
        if self.epoch.replace(epoch) == Some(epoch) {
            return;
        }
        let owners: BTreeSet<usize> = owners.collect();
        let free: Vec<usize> = (0..workers).filter(|worker| !owners.contains(worker)).collect();
        // Connections usually cost more than groups. Unless the free workers are the majority, they would
        // become the bottleneck, so they take only a double share.
        self.turns = if free.len() > owners.len() { free } else { (0..workers).chain(free).collect() };
    }

    pub fn next_worker(&mut self) -> usize {
        self.last = (self.last + 1) % self.turns.len();
        self.turns[self.last]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_prefer_workers_without_groups() {
        for (partitions, expected) in [
            (1, &[60][..]),
            (1, &[20, 40]),
            (1, &[0, 30, 30]),
            (2, &[0, 0, 20, 20, 20]),
            (3, &[12, 12, 12, 24]),
            (12, &[15, 15, 15, 15]),
        ] {
            let mut assignment = Assignment::default();
            assignment.follow(1, expected.len(), (0..partitions).map(|id| id % expected.len()));
            let mut counts = vec![0; expected.len()];
            (0..60).for_each(|_| counts[assignment.next_worker()] += 1);
            assert_eq!(counts, expected, "{partitions} partitions");
        }
    }
}
