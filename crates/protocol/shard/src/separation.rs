//! Takes a [run](consort_cluster::model::run) apart into a request for each command, and joins the replies.
//!
//! A connection collects a run on any worker, without seeing the values. The group's own shard takes it apart
//! if it would take long, because a run cannot be interrupted, or if a split has parted its keys.
//!
//! Only running a script shows whether it is short. If it is not, the leader sends the run back, as if it did
//! not lead, which also keeps the connection's later requests from overtaking it.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use consort_cluster::bug::Bug;
use consort_cluster::contract::Output;
use consort_cluster::contract::event::Event;
use consort_cluster::contract::outbox::{Requester, Work, has_reads};
use consort_cluster::model::consistency::SessionPosition;
use consort_cluster::model::request::{Call, Reply, Request, RequestId, RequestOptions};
use consort_cluster::model::run::{MAX_BYTES, depends_on_size, is_script, keys_in, separate};
use consort_data::Command;
use consort_data::registry::bytes_used;
use consort_data::reply_memory::HeldReply;
use consort_ordered::split::{Destination, destination_of, refuse_after_split};
use consort_resp::Value;
use consort_types::{Now, PartitionId, Time, planted};
use xxhash_rust::xxh3::xxh3_64;

use super::Shard;
use super::forward::merge_positions;
use super::replica::Replica;

/// Sending a run back delays the node's other forwarded requests, so its scripts and its connection's scripts
/// run alone for this long.
const ALONE_FOR: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(super) struct Separated {
    runs: BTreeMap<RequestId, Run>,
    /// The run of each unanswered command, and its index there.
    parts: BTreeMap<RequestId, (RequestId, usize)>,
    numbered: u64,
    /// By the [`script_marks`] of the runs that were sent back.
    alone_until: BTreeMap<u64, Time>,
}

#[derive(Debug)]
struct Run {
    replies: Vec<Option<HeldReply>>,
    position: Option<(PartitionId, SessionPosition)>,
}

/// The connection and a hash of each script, if the call has any.
fn script_marks(connection: u64, call: &Call) -> impl Iterator<Item = u64> {
    let scripts = call.commands().filter(|(command, _)| is_script(command));
    scripts.flat_map(move |(_, arguments)| [connection, xxh3_64(&arguments[1])])
}

/// The request from which the work was made.
fn request_of(partition: PartitionId, id: RequestId, work: Work) -> Request {
    let wants_position = matches!(work.requester, Requester::Local { position_group: Some(_), .. });
    let Work { connection, call, options, deadline, keeps_order, partition_count, keyspace_count, .. } = work;
    let options = RequestOptions { wants_position, term: None, keeps_values: false, ..options }.boxed();
    let keyspaces = keyspace_count;
    Request { id, connection, partition, partition_count, keyspaces, call, options, deadline, keeps_order }
}

impl Separated {
    fn take_apart(&mut self, run: Request) -> Vec<Request> {
        let options = run.options.and_then(|it| RequestOptions { is_coalesced: false, ..*it }.boxed());
        let request = |(id, call)| Request { id, call, options: options.clone(), ..run };
        self.begin(run.id, &run.call).into_iter().map(request).collect()
    }

    pub fn forget_marks(&mut self, now: Time) {
        self.alone_until.retain(|_, until| now < *until);
    }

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
    /// The bytes of a key that a command uses, by the local replica, which may be stale. `None` if there is
    /// no replica.
    fn key_bytes(&self, partition: PartitionId, key: &[u8], command: (&Command, &[Bytes])) -> Option<usize> {
        let bytes = match self.replicas.get(partition)? {
            Replica::Ordered(replica) => match replica.table().memory_bytes(key) {
                Some(bytes) if bytes > MAX_BYTES => {
                    replica.table().get(key).map(|entry| bytes_used(command.0, command.1, entry.value))
                }
                small => small,
            },
            Replica::Merged(replica) if replica.is_serving() => replica.causal()?.table().memory_bytes(key),
            _ => return None,
        };
        Some(bytes.unwrap_or(0))
    }

    /// Whether the request is a run that the local replica does not show to be short.
    #[inline]
    pub(super) fn is_unfit_run(
        &self,
        Request { partition, connection, call, options, .. }: &Request,
    ) -> bool {
        let Call::Transaction { commands, .. } = call else { return false };
        if !options.as_ref().is_some_and(|options| options.is_coalesced) {
            return false;
        }
        let marks = &self.separated.alone_until;
        if !marks.is_empty() && script_marks(*connection, call).any(|mark| marks.contains_key(&mark)) {
            return true;
        }
        let replica = self.replicas.ordered(*partition);
        if replica.is_some_and(|replica| !replica.suits_reads_in_runs()) && has_reads(call) {
            return true;
        }
        let sized = commands.iter().filter(|(command, arguments)| depends_on_size(command, arguments));
        if let Some(replica) = replica {
            let keys = sized.clone().flat_map(|(command, arguments)| keys_in(command, arguments));
            replica.table().prefetch(keys.map(|key| &key[..]));
        }
        let bytes_of = |(command, arguments): &(&Command, Vec<Bytes>)| -> Option<usize> {
            keys_in(command, arguments).map(|key| self.key_bytes(*partition, key, (command, arguments))).sum()
        };
        sized.map(bytes_of).any(|bytes| bytes.is_none_or(|bytes| bytes > MAX_BYTES))
    }

    /// Admits the commands of a run as if their connection had sent them one by one.
    #[cold]
    pub(super) fn admit_separately(&mut self, run: Request, now: Now) {
        consort_types::reached!("run.separated_for_size");
        self.separated.take_apart(run).into_iter().for_each(|request| self.admit(request, now));
    }

    /// Dispatches the requests that have waited for a route, and takes their runs with scripts apart.
    pub(super) fn retry_due(&mut self, now: Now) {
        let mut again = BTreeMap::<_, Vec<Request>>::new();
        for (partition, work) in self.forwards.due(now.time) {
            let (has_scripts, flow) = (work.is_run_with_scripts(), (work.connection, partition));
            match work.requester {
                Requester::Local { id, .. } if work.options.connections.is_some() => {
                    self.dispatch_unshared(id, &work, now);
                }
                Requester::Local { id, .. } if has_scripts && !self.is_parted(partition, &work) => {
                    let marks = script_marks(work.connection, &work.call);
                    self.separated.alone_until.extend(marks.map(|mark| (mark, now.time + ALONE_FOR)));
                    let parts = self.separated.take_apart(request_of(partition, id, work));
                    again.entry(flow).or_default().extend(parts);
                }
                Requester::Local { id, .. }
                    if again.contains_key(&flow)
                        && !planted!(self.options.raft, Bug::SeparatedRunOvertaken) =>
                {
                    again.entry(flow).or_default().push(request_of(partition, id, work));
                }
                _ => self.dispatch_rerouted(partition, work, now),
            }
        }
        again.into_iter().for_each(|((connection, _), requests)| self.run_again(connection, requests, now));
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
