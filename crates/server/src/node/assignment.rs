//! Chooses the worker of each new client connection, which does its socket I/O, parsing and encoding.
//!
//! A group runs on one thread, so connections are kept off that thread where possible. All groups belong to
//! the first workers, one for each initial partition ([`consort_replication::Placement::shard_of`]).

#[derive(Debug)]
pub struct Assignment {
    /// The workers of one round.
    turns: Vec<usize>,
    last: usize,
}

impl Assignment {
    pub fn new(workers: usize, initial_partitions: usize) -> Assignment {
        let owners = initial_partitions.min(workers);
        let free = owners..workers;
        // Connections usually cost more than groups. Unless the free workers are the majority, they would
        // become the bottleneck, so they take only a double share.
        let turns = if free.len() > owners { free.collect() } else { (0..workers).chain(free).collect() };
        Assignment { turns, last: 0 }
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
            let mut assignment = Assignment::new(expected.len(), partitions);
            let mut counts = vec![0; expected.len()];
            (0..60).for_each(|_| counts[assignment.next_worker()] += 1);
            assert_eq!(counts, expected, "{partitions} partitions");
        }
    }
}
