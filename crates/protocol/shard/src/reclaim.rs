//! Returns disk space: visits the replicas in turn, has those with enough garbage take a snapshot, and then
//! lets the journal shrink its files.
//!
//! A round is local. It sends no messages, so quiesced groups stay quiesced. Snapshots are taken one at a
//! time, so that they need little free space and few file descriptors.

use consort_cluster::contract::Output;
use consort_types::PartitionId;

use super::Shard;

#[derive(Debug)]
pub(super) struct Round {
    pub on_demand: bool,
    /// The replicas left to visit; the last is the current one.
    remaining: Vec<PartitionId>,
    /// Whether the current replica was asked for a snapshot.
    has_requested: bool,
    /// The current replica and the progress of its snapshot at the last interval.
    progress: Option<(PartitionId, (u64, u64))>,
    is_complete: bool,
}

impl Round {
    fn advance(&mut self, succeeded: bool) {
        self.remaining.pop();
        self.has_requested = false;
        self.is_complete &= succeeded;
    }
}

impl Shard {
    pub(super) fn on_reclaim(&mut self, on_demand: bool) {
        let Some(round) = self.reclaim.as_mut().filter(|_| !on_demand) else {
            let remaining = self.replicas.all_mut().map(|(partition, _)| partition).collect();
            self.reclaim =
                Some(Round { on_demand, remaining, has_requested: false, progress: None, is_complete: true });
            return;
        };
        // A snapshot may wait indefinitely for its entries to commit, and must not hold up the others.
        let progress = round
            .remaining
            .last()
            .and_then(|&partition| Some((partition, self.replicas.get(partition)?.snapshot_progress()?)));
        if progress.is_some() && progress == std::mem::replace(&mut round.progress, progress) {
            round.advance(false);
        }
    }

    /// Returns true if it touched a replica, which must be finished before the next call.
    pub(super) fn continue_reclaim(&mut self) -> bool {
        let Some(round) = &mut self.reclaim else { return false };
        while let Some(&partition) = round.remaining.last() {
            let Some(replica) = self.replicas.get_mut(partition) else {
                round.advance(true);
                continue;
            };
            if replica.snapshot_progress().is_some() {
                return false;
            }
            if round.has_requested {
                round.advance(replica.is_reclaimed());
            } else if replica.reclaim(round.on_demand) {
                round.has_requested = true;
                self.schedule.touch(partition);
                return true;
            } else {
                round.advance(true);
            }
        }
        false
    }

    /// Must follow the log batch that trims the logs.
    pub(super) fn end_reclaim(&mut self, outputs: &mut Vec<Output>) {
        if let Some(Round { on_demand, is_complete, .. }) =
            self.reclaim.take_if(|round| round.remaining.is_empty())
        {
            outputs.push(Output::Reclaim { on_demand, is_complete });
        }
    }
}
