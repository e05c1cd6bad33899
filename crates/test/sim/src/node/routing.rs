//! Passes inputs to the workers of a process, and their batches to its log.

use consort_cluster::contract::Input;
use consort_types::{CATALOGUE, PartitionId};

use super::Process;

impl Process {
    pub fn owner(&self, group: PartitionId) -> usize {
        self.layout.shard_of(group, self.threads.len() as u8, &self.placement).into()
    }

    pub fn on_applied(&mut self, group: PartitionId) {
        let worker = self.owner(group);
        self.threads[worker].immediate_wakes = 0;
    }

    /// Returns the batch's number in the log.
    pub fn number_batch(&mut self, worker: usize, own_number: u64) -> u64 {
        let number = own_number.max(self.unsynced.back().map_or(self.synced, |last| last.0) + 1);
        self.unsynced.push_back((number, worker, own_number));
        number
    }

    /// Each worker's last unsynced batch among those up to `number` in the log.
    fn batches_up_to(&self, number: u64) -> impl Iterator<Item = (usize, u64)> {
        (0..self.threads.len()).filter_map(move |worker| {
            let last = self.unsynced.iter().rfind(|batch| batch.0 <= number && batch.1 == worker)?;
            Some((worker, last.2))
        })
    }

    pub fn forget_synced(&mut self) {
        self.unsynced.retain(|batch| batch.0 > self.synced);
    }

    /// The workers that an input concerns, and what each gets.
    pub fn route(&self, input: Input) -> Vec<(usize, Input)> {
        let workers = self.threads.len();
        let to_all = |copy: &dyn Fn() -> Input| Vec::from_iter((0..workers).map(|worker| (worker, copy())));
        match input {
            Input::Request(ref request) => vec![(self.owner(request.partition), input)],
            Input::Message { from, incarnation, message } => {
                let mut parts = Vec::new();
                let deliver =
                    |worker, message| parts.push((worker, Input::Message { from, incarnation, message }));
                message.route(workers, |group| self.owner(group), deliver);
                parts
            }
            Input::Persisted { number } => self
                .batches_up_to(number)
                .map(|(worker, number)| (worker, Input::Persisted { number }))
                .collect(),
            Input::Written { number } => self
                .batches_up_to(number)
                .map(|(worker, number)| (worker, Input::Written { number }))
                .collect(),
            Input::AppliedEpoch { .. } | Input::Checkpointed => vec![(self.owner(CATALOGUE), input)],
            Input::Disk { full } => to_all(&|| Input::Disk { full }),
            Input::DiskProbe { pending } => to_all(&|| Input::DiskProbe { pending }),
            Input::PeerLost { node } => to_all(&|| Input::PeerLost { node }),
            Input::Distances(distances) => to_all(&|| Input::Distances(distances.clone())),
            Input::Congestion(congestion) => to_all(&|| Input::Congestion(congestion.clone())),
            Input::Closed { connection, is_lone } => to_all(&|| Input::Closed { connection, is_lone }),
            Input::Memory(usage) => to_all(&|| Input::Memory(usage)),
            Input::ShortenLogs { bytes } => to_all(&|| Input::ShortenLogs { bytes }),
            Input::Reclaim { on_demand } => to_all(&|| Input::Reclaim { on_demand }),
            Input::RebuildWithdrawn => to_all(&|| Input::RebuildWithdrawn),
            Input::Wake => to_all(&|| Input::Wake),
            input => panic!("{input:?} must be addressed to one worker"),
        }
    }
}
