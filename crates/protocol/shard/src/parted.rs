//! Keeps the order of a pipeline that was sent to one partition, and that a split has parted on its way.
//!
//! The leader sends back all of it from the split on. It is then dispatched in runs for one partition, each
//! once the previous one is answered.

use std::collections::BTreeMap;

use consort_cluster::contract::outbox::{Requester, Work};
use consort_cluster::model::request::RequestId;
use consort_types::{CATALOGUE, Now, PartitionId, Time};

use super::Shard;

#[derive(Debug, Default)]
pub(super) struct PartedPipelines {
    /// By connection.
    pipelines: BTreeMap<u64, Pipeline>,
    /// The connection of each dispatched request.
    in_flight: BTreeMap<RequestId, u64>,
    due_at: Option<Time>,
}

#[derive(Debug, Default)]
struct Pipeline {
    /// By arrival.
    waiting: BTreeMap<u64, (PartitionId, Work)>,
    in_flight: usize,
}

pub(super) fn id_of(requester: Requester) -> Option<RequestId> {
    if let Requester::Local { id, .. } = requester { Some(id) } else { None }
}

impl PartedPipelines {
    pub fn wake_at(&self) -> Time {
        self.due_at.unwrap_or(Time::NEVER)
    }

    #[inline]
    pub fn has(&self, connection: u64) -> bool {
        !self.pipelines.is_empty() && self.pipelines.contains_key(&connection)
    }

    /// A request is answered, or a further split has sent it back.
    #[inline]
    pub fn on_returned(&mut self, requester: Requester, now: Time) {
        if !self.in_flight.is_empty()
            && let Some(connection) = id_of(requester).and_then(|id| self.in_flight.remove(&id))
        {
            self.pipelines.entry(connection).or_default().in_flight -= 1;
            self.due_at = Some(now);
        }
    }
}

impl Shard {
    /// Whether a request belongs to a pipeline that was routed before a split.
    pub(super) fn is_parted(&self, partition: PartitionId, work: &Work) -> bool {
        work.partition_count.max(1) < self.placement.partition_count()
            && partition.is_raft()
            && partition != CATALOGUE
            && id_of(work.requester).is_some()
            && work.keeps_order()
    }

    /// Dispatches a request that may have been routed before a split.
    pub(super) fn dispatch_rerouted(&mut self, partition: PartitionId, work: Work, now: Now) {
        let is_parted = self.is_parted(partition, &work);
        if is_parted {
            self.parted.on_returned(work.requester, now.time);
            self.parted.pipelines.entry(work.connection).or_default();
            self.parted.due_at = Some(now.time);
        }
        match self.reroute(partition, work, now) {
            Some((_, work)) if is_parted && work.is_run_with_scripts() => self.dispatch_separately(work, now),
            Some((partition, work)) if is_parted => self.dispatch_in_turn(partition, work, now),
            Some((partition, work)) => self.dispatch(partition, work, now),
            None => {}
        }
    }

    pub(super) fn dispatch_in_turn(&mut self, partition: PartitionId, work: Work, now: Now) {
        match self.parted.pipelines.get_mut(&work.connection) {
            Some(pipeline) => drop(pipeline.waiting.insert(work.arrival, (partition, work))),
            None => self.dispatch(partition, work, now),
        }
    }

    pub(super) fn continue_parted(&mut self, now: Now) {
        let (PartedPipelines { pipelines, in_flight, due_at }, mut due) = (&mut self.parted, Vec::new());
        if due_at.take().is_none() {
            return;
        }
        for pipeline in pipelines.values_mut().filter(|pipeline| pipeline.in_flight == 0) {
            let mut group = None;
            while let Some(next) = pipeline.waiting.first_entry() {
                let (partition, work) = next.get();
                if work.deadline <= now.time {
                    self.outbox.timed_out.push(next.remove());
                } else if group.get_or_insert(*partition) == partition {
                    in_flight.extend(id_of(work.requester).map(|id| (id, work.connection)));
                    pipeline.in_flight += 1;
                    due.push(next.remove());
                } else {
                    consort_types::reached!("split.pipeline_parted");
                    break;
                }
            }
        }
        pipelines.retain(|_, pipeline| pipeline.in_flight > 0);
        due.into_iter().for_each(|(partition, work)| self.dispatch(partition, work, now));
    }
}
