//! A network that loses, delays, duplicates, reorders and blocks packets.

use std::collections::BTreeSet;

use consort_types::Random;

use super::disk::Snapshot;

#[derive(Clone, Debug)]
pub enum Packet {
    Raft(crate::Message),
    Snapshot { term: u64, snapshot: Snapshot },
    SnapshotAck { index: u64 },
}

/// Network faults. Probabilities are per thousand.
#[derive(Debug)]
pub struct Network {
    pub lost: u64,
    pub duplicated: u64,
    pub late: u64,
    pub base_delay_us: u64,
    pub late_delay_us: u64,
    pub cut: BTreeSet<(u64, u64)>,
}

pub enum Delivery {
    CutOff,
    Lost,
    Arrives(Vec<u64>),
}

impl Network {
    pub fn new(random: &mut Random) -> Network {
        let pick = |random: &mut Random, from: &[u64]| from[random.below(from.len() as u64) as usize];
        Network {
            lost: pick(random, &[0, 5, 50, 200]),
            duplicated: pick(random, &[0, 5, 100]),
            late: pick(random, &[0, 5, 50]),
            base_delay_us: pick(random, &[200, 2_000, 10_000]),
            late_delay_us: pick(random, &[50_000, 500_000, 3_000_000]),
            cut: BTreeSet::new(),
        }
    }

    pub fn heal(&mut self) {
        self.cut.clear();
        self.lost = 0;
        self.duplicated = 0;
        self.late = 0;
        self.base_delay_us = 1_000;
    }

    /// Decides whether a packet arrives, with one delay in nanoseconds per copy.
    pub fn delivery(&self, from: u64, to: u64, random: &mut Random) -> Delivery {
        if self.cut.contains(&(from, to)) {
            return Delivery::CutOff;
        }
        if random.below(1000) < self.lost {
            return Delivery::Lost;
        }
        let copies = 1 + u64::from(random.below(1000) < self.duplicated);
        let delay = |_| {
            let late = random.below(1000) < self.late;
            let max_delay_us = if late { self.late_delay_us } else { self.base_delay_us };
            (max_delay_us / 10 + random.below(max_delay_us)) * 1000
        };
        Delivery::Arrives((0..copies).map(delay).collect())
    }
}
