//! Runs a connection's requests in order, and chooses the cheapest way for each stretch of them.
//!
//! Reads need no locks, and the requests for one group need no transaction. Writes to several groups share an
//! [independent](super::independent) transaction with other connections. Only what remains waits for locks.

use std::cell::Cell;
use std::collections::{BTreeSet, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use consort_cluster::Placement;
use consort_cluster::admission::OVERLOADED;
use consort_cluster::contract::outbox::is_read_only;
use consort_cluster::model::request::{Call, Reply, RequestOptions};
use consort_cluster::model::run::separate;
use consort_cluster::model::version::Version;
use consort_data::{Command, KeyLocator};
use consort_types::PartitionId;

use super::batch::join_replies;
use super::plan::Plan;
use super::{Coordinator, TIMED_OUT};
use crate::bug::Bug;
use crate::job::{Job, MAX_BATCH_COMMANDS};
use crate::node::{Node, unless};
use crate::write_queues::{Entered, Keyspaces, Progress, Stop, Writer};

/// This many commits one after another take no longer than a transaction across groups, and cost less.
const MAX_SEQUENTIAL_COMMITS: usize = 2;
/// A key that is locked in this many transactions in a row is hot, and is only got by waiting for it.
const MAX_STALLS: u32 = 3;
/// After a conflict, a connection sends twice as many requests as have committed, but at least this many. The
/// others would only lock their keys in vain.
const MIN_WINDOW: usize = 16;
/// A pipeline of this length joins a transaction that others need anyway, even if it has few writes. It would
/// ask most of the same groups for its reads.
const MIN_JOINING_REQUESTS: usize = 8;
/// Between transactions, the node waits up to this many times for its connections to return, each time for
/// this part of the last transaction's duration.
const RETURN_WAITS: (u32, u64) = (4, 24);

/// A larger request gains little from sharing a transaction, and must pass admission by itself.
const MAX_REQUEST_BYTES: usize = 16 << 10;

/// A request, and what its plan has shown.
struct Request {
    job: Job,
    /// Its only group.
    group: Option<PartitionId>,
    is_write: bool,
}

impl Request {
    /// `None` unless it can be part of an independent transaction.
    fn of(job: Job, placement: &Placement) -> Option<Request> {
        let has_options = job.options.as_ref().is_some_and(|options| {
            options.author.is_some() || options.wants_position || options.waiter.is_some()
        });
        let is_plain = !has_options
            && job.call.token().is_none()
            && job.call.watched_keys().next().is_none()
            && job.call.argument_bytes() <= Some(MAX_REQUEST_BYTES);
        let plan = Plan::of(&job.call, placement).filter(|_| is_plain)?;
        let (group, is_write) = (plan.only_group(), plan.has_write());
        (group.is_some() || !job.call.commands().any(may_use_time)).then_some(Request {
            job,
            group,
            is_write,
        })
    }
}

/// Groups seldom run independent steps in the same millisecond, so a transaction with such a command would
/// nearly always have to run again under locks. Only speed depends on this guess.
fn may_use_time((command, arguments): (&Command, &[Bytes])) -> bool {
    match command.name {
        "set" => arguments.len() > 3,
        "setex" | "psetex" | "getex" | "hgetex" | "hsetex" | "restore" => true,
        name => command.group == "stream" || name.contains("expire") || name.ends_with("ttl"),
    }
}

/// How many of the first requests run next, and whether they are writes across groups.
fn next_stretch(requests: &VecDeque<Request>) -> (usize, bool) {
    if !requests[0].is_write {
        return (requests.iter().take_while(|request| !request.is_write).count(), false);
    }
    let (mut commits, mut open, mut first_end) = (0, None, 0);
    for (index, request) in requests.iter().enumerate() {
        if request.group.is_none() || request.group != open {
            open = request.group.filter(|_| request.is_write);
            commits +=
                usize::from(request.is_write) * if open.is_some() { 1 } else { MAX_SEQUENTIAL_COMMITS + 1 };
        }
        if commits > MAX_SEQUENTIAL_COMMITS {
            return (requests.iter().rposition(|request| request.is_write).map_or(1, |last| last + 1), true);
        }
        if commits == 1 && open.is_some() {
            first_end = index + 1;
        }
    }
    (first_end, false)
}

impl<N: Node> Coordinator<N> {
    /// Runs a connection's jobs in order, and passes on each reply.
    pub(crate) async fn run_pipeline(&self, jobs: Vec<Job>, until_ms: u64, mut complete: impl FnMut(Reply)) {
        let Some((requests, mut run_lengths)) = self.requests_of(&jobs) else {
            return self.run_joined(jobs, until_ms, complete).await;
        };
        drop(jobs);
        let mut replies = Vec::new();
        let gather = |reply| {
            let Some(length) = run_lengths[0] else {
                run_lengths.pop_front();
                return complete(reply);
            };
            replies.push(reply);
            if replies.len() == length {
                run_lengths.pop_front();
                complete(join_replies(std::mem::take(&mut replies)));
            }
        };
        self.run_requests(requests, until_ms, gather).await;
    }

    /// Takes runs apart, and also returns the length of each job that was one. `None` unless there are
    /// writes, and all requests are independent.
    fn requests_of(&self, jobs: &[Job]) -> Option<(VecDeque<Request>, VecDeque<Option<usize>>)> {
        let placement = self.node.placement();
        (placement.version >= Version::V6 && !jobs.iter().all(|job| is_read_only(&job.call))).then_some(())?;
        let (mut requests, mut run_lengths) = (VecDeque::new(), VecDeque::new());
        for job in jobs {
            let (is_run, before) = (job.is_coalesced(), requests.len());
            let options = job
                .options
                .as_ref()
                .and_then(|options| RequestOptions { is_coalesced: false, ..(**options).clone() }.boxed());
            for call in if is_run { separate(&job.call) } else { vec![job.call.clone()] } {
                let job = Job { was_refused: job.was_refused, ..Job::new(call, options.clone()) };
                requests.push_back(Request::of(job, &placement)?);
            }
            run_lengths.push_back(is_run.then_some(requests.len() - before));
        }
        Some((requests, run_lengths))
    }

    async fn run_requests(
        &self,
        mut requests: VecDeque<Request>,
        mut until_ms: u64,
        mut complete: impl FnMut(Reply),
    ) {
        let (node, queues) = (&*self.node, self.node.transaction_queues());
        let (mut window, mut stalls, mut stop) = (MAX_BATCH_COMMANDS, 0, Stop::None);
        let (is_done, is_overloaded) = (Cell::new(false), Cell::new(false));
        let mut complete = |reply| {
            is_done.set(matches!(reply, Reply::Done(_)));
            is_overloaded.set(reply == Reply::Refused(OVERLOADED));
            complete(reply);
        };
        while !requests.is_empty() {
            if is_done.take() {
                until_ms = node.now_ms() + node.request_timeout_ms();
            }
            if is_overloaded.get() || node.now_ms() >= until_ms {
                let refusal = if is_overloaded.get() { OVERLOADED } else { TIMED_OUT };
                return requests.iter().for_each(|_| complete(Reply::Refused(refusal.clone())));
            }
            let may_join = requests.len() >= MIN_JOINING_REQUESTS
                && requests.iter().any(|request| request.is_write)
                && requests.iter().any(|request| request.group != requests[0].group)
                && queues
                    .writes
                    .waiting(&self.keyspaces_of(requests.iter().map(|it| &it.job.call)))
                    .is_some();
            let (count, is_across) = if may_join { (requests.len(), true) } else { next_stretch(&requests) };
            let count = if is_across { count.min(window) } else { count };
            let keys = requests.iter().take(count).flat_map(|request| request.job.call.keys());
            let is_contended = queues.is_any_contended(keys, node.now_ms());
            let is_paused = queues.writes.is_paused(node.now_ms());
            if !is_across || is_contended || is_paused || stop == Stop::NeedsLocks {
                let jobs = requests.drain(..count).map(|request| request.job).collect();
                self.run_joined(jobs, until_ms, &mut complete).await;
                (window, stalls, stop) = (MAX_BATCH_COMMANDS.min(2 * window), 0, Stop::None);
                continue;
            }
            let progress =
                self.write(requests.iter().take(count).map(|it| it.job.call.clone()).collect()).await;
            let done = progress.replies.len();
            (stop, stalls) = (progress.stop, if done == 0 { stalls + 1 } else { 0 });
            window = if stop == Stop::Conflict { 2 * done } else { 2 * window };
            window = window.clamp(MIN_WINDOW, MAX_BATCH_COMMANDS);
            requests.drain(..done);
            progress.replies.into_iter().for_each(&mut complete);
            if stalls == MAX_STALLS {
                consort_types::reached!("transaction.independent_writes_stalled");
                queues.note_contention(&requests[0].job.call, node.now_ms());
                stop = Stop::NeedsLocks;
            }
            // The time behind other transactions must not use up that which a request needs for itself.
            until_ms = until_ms.max(node.now_ms() + node.request_timeout_ms() / 2);
        }
    }

    fn keyspaces_of<'c>(&self, calls: impl Iterator<Item = &'c Call>) -> Keyspaces {
        let placement = self.node.borrow_placement();
        let keys = calls.take_while(|_| !placement.raft_groups.is_empty()).flat_map(Call::keys);
        Vec::from_iter(BTreeSet::from_iter(keys.map(|key| placement.keyspace_of(key))))
    }

    /// Runs the calls in the node's next independent transaction.
    async fn write(&self, calls: Vec<Call>) -> Progress {
        let (node, keyspaces) = (&*self.node, self.keyspaces_of(calls.iter()));
        let (queues, writer) =
            (&node.transaction_queues().writes, Writer::new(calls, self.client, self.is_withdrawn.clone()));
        let run_beside = |only_full| {
            let (node, planted, keyspaces) = (self.node.clone(), self.planted, keyspaces.clone());
            self.node.spawn(async move { _ = run_next(&node, (&keyspaces, only_full), planted).await });
        };
        match queues.enter(keyspaces.clone(), writer.clone()) {
            Entered::New => spawn_all(&self.node, keyspaces.clone(), self.planted),
            // Across long distances, waiting would add much more time than it saves.
            _ if node.has_distant_peers() => run_beside(false),
            Entered::Full => run_beside(true),
            Entered::Gathering => {}
        }
        loop {
            // The running transaction may wait for a failover, or its worker for a script.
            let timeout = node.sleep(Duration::from_millis(2 * self.group_timeout_ms()));
            match unless(writer.progress(), timeout).await {
                Err(progress) => return progress,
                Ok(()) if queues.has(&keyspaces, &writer) => run_beside(false),
                Ok(()) => {}
            }
        }
    }
}

/// Runs one transaction, and returns the number of its connections.
async fn run_next(
    node: &Rc<impl Node>,
    (keyspaces, only_full): (&Keyspaces, bool),
    planted: Option<Bug>,
) -> usize {
    let writers = node.transaction_queues().writes.take(keyspaces, only_full);
    if let Some(first) = writers.first() {
        let progress = Coordinator::new(node.clone(), first.client, planted).run_independent(&writers).await;
        writers.iter().zip(progress).for_each(|(writer, progress)| writer.finish(progress));
    }
    writers.len()
}

/// Runs a queue's transactions one after another, because one costs nearly the same for any number of
/// connections. If the next began whenever one is slow, they would become smaller, and so slower still.
async fn run_all(node: Rc<impl Node>, keyspaces: Keyspaces, planted: Option<Bug>) {
    let (queues, began_ms) = (&node.transaction_queues().writes, node.now_ms());
    let waiting = || queues.waiting(&keyspaces).unwrap_or(0);
    let expected = run_next(&node, (&keyspaces, false), planted).await + waiting();
    // Otherwise the connections would stay divided between two transactions that take turns.
    let wait_ms = (node.now_ms() - began_ms) / RETURN_WAITS.1;
    for _ in 0..RETURN_WAITS.0 {
        if expected > 1 && wait_ms > 0 && waiting() < expected {
            node.sleep(Duration::from_millis(wait_ms)).await;
        }
    }
    // A new task follows those that send the resolutions, and those of the connections with remaining
    // requests.
    if !queues.close_if_empty(&keyspaces) {
        spawn_all(&node, keyspaces, planted);
    }
}

fn spawn_all(node: &Rc<impl Node>, keyspaces: Keyspaces, planted: Option<Bug>) {
    node.spawn(run_all(node.clone(), keyspaces, planted));
}
