//! Takes a [run](consort_cluster::model::run) apart into a request for each command, and joins the replies.
//!
//! A connection collects a run on any worker, without seeing the values. The group's own shard takes it apart
//! if it would take long, because a run cannot be interrupted, or if a split has parted its keys.

use std::collections::BTreeMap;

use consort_cluster::bug::Bug;
use consort_cluster::contract::Output;
use consort_cluster::contract::event::Event;
use consort_cluster::contract::outbox::{Requester, Work, has_reads};
use consort_cluster::model::consistency::SessionPosition;
use consort_cluster::model::request::{Call, Reply, Request, RequestId, RequestOptions};
use consort_cluster::model::run::{MAX_BYTES, depends_on_size, keys_in, separate};
use consort_data::reply_memory::HeldReply;
use consort_ordered::split::{Destination, destination_of, refuse_after_split};
use consort_resp::Value;
use consort_types::{Now, PartitionId, Time, planted};

use super::Shard;
use super::forward::merge_positions;
use super::replica::Replica;

#[derive(Debug, Default)]
pub(super) struct Separated {
    runs: BTreeMap<RequestId, Run>,
    /// The run of each unanswered command, and its index there.
    parts: BTreeMap<RequestId, (RequestId, usize)>,
    numbered: u64,
}

#[derive(Debug)]
struct Run {
    replies: Vec<Option<HeldReply>>,
    position: Option<(PartitionId, SessionPosition)>,
}

impl Separated {
    /// Returns the calls of the run's commands, each with an id of its own.
    fn begin(&mut self, run: RequestId, call: &Call) -> Vec<(RequestId, Call)> {
        let calls = separate(call);
        self.runs.insert(run, Run { replies: calls.iter().map(|_| None).collect(), position: None });
        let number = |(index, call)| {
            self.numbered += 1;
            self.parts.insert(RequestId::of_shard(self.numbered), (run, index));
            (RequestId::of_shard(self.numbered), call)
        };
        calls.into_iter().enumerate().map(number).collect()
    }

    pub fn run_of(&self, part: RequestId) -> Option<RequestId> {
        Some(self.parts.get(&part)?.0)
    }

    /// The worker knows only the ids of the runs.
    pub fn rename_in_events(&self, outputs: &mut [Output]) {
        for output in outputs.iter_mut().filter(|_| !self.parts.is_empty()) {
            if let Output::Event(Event::DeadlinePostponed(id, _)) = output {
                *id = self.run_of(*id).unwrap_or(*id);
            }
        }
    }
}

impl Shard {
    /// The memory of a key at the local replica, which may be stale. `None` if there is no replica.
    fn key_bytes(&self, partition: PartitionId, key: &[u8]) -> Option<usize> {
        let bytes = match self.replicas.get(partition)? {
            Replica::Ordered(replica) => replica.table().memory_bytes(key),
            Replica::Merged(replica) if replica.is_serving() => replica.causal()?.table().memory_bytes(key),
            _ => return None,
        };
        Some(bytes.unwrap_or(0))
    }

    /// Whether the request is a run that the local replica does not show to be short.
    #[inline]
    pub(super) fn is_unfit_run(&self, Request { partition, call, options, .. }: &Request) -> bool {
        let Call::Transaction { commands, .. } = call else { return false };
        if !options.as_ref().is_some_and(|options| options.is_coalesced) {
            return false;
        }
        let replica = self.replicas.ordered(*partition);
        if replica.is_some_and(|replica| !replica.suits_reads_in_runs()) && has_reads(call) {
            return true;
        }
        let sized = commands.iter().filter(|(command, arguments)| depends_on_size(command, arguments));
        let keys = sized.map(|(command, arguments)| keys_in(command, arguments));
        if let Some(replica) = replica {
            replica.table().prefetch(keys.clone().flatten().map(|key| &key[..]));
        }
        keys.map(|keys| keys.map(|key| self.key_bytes(*partition, key)).sum::<Option<usize>>())
            .any(|bytes| bytes.is_none_or(|bytes| bytes > MAX_BYTES))
    }

    /// Admits the commands of a run as if their connection had sent them one by one.
    #[cold]
    pub(super) fn admit_separately(&mut self, run: Request, now: Now) {
        consort_types::reached!("run.separated_for_size");
        let options = run.options.map(|options| RequestOptions { is_coalesced: false, ..*options });
        for (id, call) in self.separated.begin(run.id, &run.call) {
            let options = options.clone().and_then(RequestOptions::boxed);
            self.admit(Request { id, call, options, ..run }, now);
        }
    }

    /// Dispatches the commands of a run one by one, with the arrival numbers that were reserved for them.
    pub(super) fn dispatch_separately(&mut self, work: Work, now: Now) {
        let Requester::Local { id, .. } = work.requester else {
            unreachable!("only local commands wait for a route")
        };
        for (index, (id, call)) in (0..).zip(self.separated.begin(id, &work.call)) {
            let requester = Requester::Local { id, position_group: None };
            let Destination::Group(group) = destination_of(&call, &*self.placement) else {
                refuse_after_split(requester, &mut self.outbox);
                continue;
            };
            let part = Work {
                requester,
                call,
                options: RequestOptions { is_coalesced: false, ..work.options.clone() },
                arrival: work.arrival + index,
                ..work
            };
            self.dispatch_in_turn(PartitionId(group), part, now);
        }
    }

    /// Emits an [`Output::Reply`]. That of a run's command waits for the others.
    #[inline]
    pub(super) fn push_reply(&mut self, output: Output, now: Time, outputs: &mut Vec<Output>) {
        match output {
            Output::Reply { id, reply, position } if self.separated.parts.contains_key(&id) => {
                if let Some(whole) = self.join(id, reply, position) {
                    self.emit_reply(whole, None, now, outputs);
                }
            }
            output => outputs.push(output),
        }
    }

    #[cold]
    fn join(
        &mut self,
        part: RequestId,
        reply: Reply,
        position: Option<(PartitionId, SessionPosition)>,
    ) -> Option<Output> {
        let (id, mut index) = self.separated.parts.remove(&part)?;
        let run = self.separated.runs.get_mut(&id)?;
        if planted!(self.options.raft, Bug::PartsJoinedAsTheyArrive) {
            index = run.replies.iter().position(Option::is_none)?;
        }
        run.replies[index] = Some(reply.into_value().into());
        if let Some((group, position)) = position {
            let known = run.position.take().filter(|(other, _)| *other == group).map(|(_, known)| known);
            run.position = merge_positions(known, Some(position)).map(|position| (group, position));
        }
        if run.replies.iter().rev().any(Option::is_none) {
            return None;
        }
        let Run { replies, position } = self.separated.runs.remove(&id)?;
        let replies = replies.into_iter().flatten().map(HeldReply::release).collect();
        Some(Output::Reply { id, reply: Reply::Done(Value::Array(replies)), position })
    }
}
