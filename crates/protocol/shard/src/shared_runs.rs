//! Joins the lone writes that a batch has for one `raft` group into a shared
//! [run](consort_cluster::model::run), which takes one request and one log entry.
//!
//! Each write has passed admission by itself, and its connection sends nothing until the reply, so their
//! order is free. They leave at the end of the batch, as they would alone, and never wait for company.

use std::collections::BTreeMap;
use std::time::Duration;

use consort_cluster::bug::Bug;
use consort_cluster::contract::Output;
use consort_cluster::contract::event::Event;
use consort_cluster::contract::outbox::{Requester, Work};
use consort_cluster::model::request::{Connections, Reply, RequestId, RequestOptions};
use consort_cluster::model::run::{
    MAX_BYTES, depends_on_size, join, keys_in, may_join, outcome_of, reply_at, shared_limit,
};
use consort_cluster::model::version::Version;
use consort_resp::ErrorCode;
use consort_types::{CATALOGUE, Now, PartitionId, Time, planted};

use super::Shard;
use super::parted::id_of;

/// A run has the earliest deadline of its writes, so they must be this close.
const DEADLINES_WITHIN: Duration = Duration::from_millis(50);

#[derive(Debug, Default)]
pub(super) struct SharedRuns {
    gathering: Vec<Gathering>,
    /// A run has the id and the connection of its first write.
    in_flight: BTreeMap<RequestId, (PartitionId, Vec<Work>)>,
    /// An empty list, so that a write without company allocates nothing.
    spare: Vec<Work>,
}

#[derive(Debug)]
struct Gathering {
    partition: PartitionId,
    writes: Vec<Work>,
    bytes: usize,
}

impl SharedRuns {
    /// The requests that share the run with this id.
    pub fn others(&self, run: RequestId) -> impl Iterator<Item = RequestId> {
        let writes = self.in_flight.get(&run).into_iter().flat_map(|(_, writes)| &writes[1..]);
        writes.filter_map(|write| id_of(write.requester))
    }

    /// A run's new deadline is that of all its requests.
    pub fn repeat_in_events(&self, outputs: &mut Vec<Output>) {
        for index in (0..outputs.len()).take_while(|_| !self.in_flight.is_empty()) {
            if let Output::Event(Event::DeadlinePostponed(run, deadline)) = outputs[index] {
                outputs
                    .extend(self.others(run).map(|id| Output::Event(Event::DeadlinePostponed(id, deadline))));
            }
        }
    }
}

impl Shard {
    /// The size of a lone request, if it may be part of a shared run.
    fn bytes_in_shared_run(&self, partition: PartitionId, work: &Work) -> Option<usize> {
        let ((command, arguments), placement) = (work.call.as_command()?, &*self.placement);
        let has_limits = !placement.memory_limits.is_empty() || !placement.imports.is_empty();
        let may_share = !command.is_read()
            && may_join(command)
            && !depends_on_size(command, arguments)
            && work.options == RequestOptions::default()
            && self.options.shared_run_commands > 1
            && partition != CATALOGUE
            && placement.elects(partition)
            && placement.version >= Version::V6
            && placement.takes_mixed_runs()
            && work.partition_count.max(1) == placement.partition_count()
            && work.keyspace_count == placement.keyspaces_numbered
            && !self.options.notification_filter.reports_changes()
            && !(has_limits
                && keys_in(command, arguments).any(|key| shared_limit(placement, key) != Some(None)));
        work.call.argument_bytes().filter(|bytes| may_share && *bytes <= MAX_BYTES / 2)
    }

    /// Dispatches a request whose connection has no other, now or at the end of the batch.
    pub(super) fn dispatch_lone(&mut self, partition: PartitionId, work: Work, now: Now) {
        let Some(bytes) = self.bytes_in_shared_run(partition, &work) else {
            return self.dispatch(partition, work, now);
        };
        if let Some(at) = self.shared.gathering.iter().position(|run| run.partition == partition) {
            let run = &mut self.shared.gathering[at];
            let first = &run.writes[0];
            if run.writes.len() < self.options.shared_run_commands
                && run.bytes + bytes <= MAX_BYTES
                && (first.partition_count, first.keyspace_count)
                    == (work.partition_count, work.keyspace_count)
                && first.deadline.max(work.deadline).since(first.deadline.min(work.deadline))
                    <= DEADLINES_WITHIN
            {
                run.bytes += bytes;
                return run.writes.push(work);
            }
            let full = self.shared.gathering.swap_remove(at);
            self.dispatch_gathered(full, now);
        }
        let mut writes = std::mem::take(&mut self.shared.spare);
        writes.push(work);
        self.shared.gathering.push(Gathering { partition, writes, bytes });
    }

    /// Call it when the batch has no more inputs.
    #[inline]
    pub(super) fn dispatch_shared(&mut self, now: Now, outputs: &mut Vec<Output>) {
        while let Some(run) = self.shared.gathering.pop() {
            self.dispatch_gathered(run, now);
            self.settle(now, outputs);
        }
    }

    fn dispatch_gathered(&mut self, Gathering { partition, mut writes, .. }: Gathering, now: Now) {
        let (first, arrival) = (&writes[0], self.next_arrival());
        let Some(id) = id_of(first.requester).filter(|_| writes.len() > 1) else {
            writes.drain(..).for_each(|write| self.dispatch(partition, write, now));
            self.shared.spare = writes;
            return;
        };
        consort_types::reached!("run.shared");
        let connections = Some(Box::new(Connections(writes.iter().map(|write| write.connection).collect())));
        let joins_sets = self.options.notification_filter.filter().is_disabled();
        let run = Work {
            call: join(writes.iter().map(|write| &write.call), joins_sets),
            options: RequestOptions { is_coalesced: true, connections, ..RequestOptions::default() },
            deadline: writes.iter().map(|write| write.deadline).fold(first.deadline, Time::min),
            arrival,
            ..*first
        };
        self.shared.in_flight.insert(id, (partition, writes));
        self.dispatch(partition, run, now);
    }

    /// Dispatches the writes of a run that has had no effect and has waited for a route, which a split may
    /// have made different for each.
    pub(super) fn dispatch_unshared(&mut self, id: RequestId, run: &Work, now: Now) {
        let Some((partition, writes)) = self.shared.in_flight.remove(&id) else { return };
        consort_types::reached!("run.shared_sent_back");
        for mut write in writes {
            (write.deadline, write.options.is_retry) =
                (write.deadline.max(run.deadline), run.options.is_retry);
            self.dispatch_rerouted(partition, write, now);
        }
    }

    /// Replaces the answer to each shared run with those to its writes.
    #[inline]
    pub(super) fn divide_answers(&mut self, now: Time) {
        let in_flight = &mut self.shared.in_flight;
        if in_flight.is_empty() {
            return;
        }
        let is_shared =
            |(to, _): &mut (Requester, Reply)| id_of(*to).is_some_and(|id| in_flight.contains_key(&id));
        for (requester, reply) in Vec::from_iter(self.outbox.answers.extract_if(.., is_shared)) {
            let Some((id, (partition, writes))) = id_of(requester).and_then(|id| in_flight.remove_entry(&id))
            else {
                continue;
            };
            self.outbox.positions.remove(&id);
            let is_repeated = match &reply {
                Reply::Refused(refusal) => refusal.code() == Some(ErrorCode::TryAgain),
                Reply::Unknown(_) => planted!(self.options.raft, Bug::UnknownSharedRunRepeated),
                Reply::Done(_) => false,
            };
            if is_repeated {
                writes.into_iter().for_each(|write| self.forwards.wait(partition, write, now));
                self.forwards.retry_all(now);
                continue;
            }
            for (index, write) in writes.into_iter().enumerate() {
                let index = if planted!(self.options.raft, Bug::SharedRunHasOneReply) { 0 } else { index };
                let own = match &reply {
                    Reply::Done(replies) => outcome_of(reply_at(replies, index).clone()),
                    failure => failure.clone(),
                };
                self.outbox.answers.push((write.requester, own));
            }
        }
    }
}
