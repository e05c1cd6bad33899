//! Follows a sample of the requests through the shard, with the times that admission already takes.
//!
//! Nothing in the shard depends on a trace, and none is made until [`Shard::trace_one_in`] is called.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use consort_cluster::contract::outbox::{Requester, is_read, is_read_only};
use consort_cluster::contract::timings::{Timings, Trace};
use consort_cluster::model::cross_group::Verb;
use consort_cluster::model::replica_set::Level;
use consort_cluster::model::request::{Admin, Call, Reply, RequestOptions};
use consort_cluster::sampling::{Sampling, sampled_key};
use consort_data::Command;
use consort_data::cross_group::Step;
use consort_data::route::keys_of;
use consort_data::script::is_script_command;
use consort_types::{CATALOGUE, NodeId, PartitionId, Time};

use super::Shard;

const MAX_TRACES: usize = 8192;
/// A request that was sent back to its node, or separated by a split, gets no answer under its id.
const FORGET_AFTER: Duration = Duration::from_secs(10);

/// The forwarding node, if any, and its number for the request.
type Id = (Option<NodeId>, u64);

#[derive(Debug)]
struct Open {
    trace: Trace,
    /// Set once it runs.
    connection: Option<u64>,
    /// The time up to which it is accounted for.
    until: Time,
}

#[derive(Debug)]
pub(super) struct Tracer {
    /// For cheap commands and for the rest, so that many `GET`s do not hide a few scripts.
    samplings: [Sampling; 2],
    open: BTreeMap<Id, Open>,
    step_began: Time,
    running_connection: Arc<AtomicU64>,
    /// The traced requests that the current step has run or answered, and the number of all its answers.
    running: Vec<Id>,
    answered: Vec<Id>,
    answers: u32,
    timings: Timings,
}

#[inline]
fn id_of(requester: &Requester) -> Option<Id> {
    match *requester {
        Requester::Local { id, .. } => Some((None, id.0)),
        Requester::Remote { node, sequence, .. } => Some((Some(node), sequence)),
        Requester::Internal => None,
    }
}

fn key_of(step: &Step) -> Option<&Bytes> {
    match step {
        Step::Run(words) | Step::Try(words) | Step::Write(words, _) | Step::Store(words) => first_key(words),
        Step::Copy(key) | Step::Watch(key, _) | Step::Head(key, _) => Some(key),
        Step::Members(key, _) | Step::Piece(key, _) => Some(key),
        Step::Move { arguments, .. } => arguments.last(),
    }
}

fn first_key(words: &[Bytes]) -> Option<&Bytes> {
    let command = Command::lookup(words.first()?).filter(|it| it.check_arity(words).is_ok())?;
    words.get(*keys_of(command, words).ok()?.first()?)
}

impl Tracer {
    pub fn new(seed: u64) -> Tracer {
        Tracer {
            samplings: [Sampling::new(seed), Sampling::new(!seed)],
            open: BTreeMap::new(),
            step_began: Time(0),
            running_connection: Arc::default(),
            running: Vec::new(),
            answered: Vec::new(),
            answers: 0,
            timings: Timings::default(),
        }
    }

    #[inline]
    pub fn on_arrival(
        &mut self,
        requester: Requester,
        request: (PartitionId, &Call, Option<&RequestOptions>),
        now: Time,
    ) {
        let is_cheap = |command: &Command| command.is_fast || matches!(command.name, "set" | "mset");
        let class = usize::from(!matches!(request.1, Call::Command { command, .. } if is_cheap(command)));
        if !self.samplings[class].skips(1) {
            self.begin_trace(class, requester, request, now);
        }
    }

    #[inline(never)]
    fn begin_trace(
        &mut self,
        class: usize,
        requester: Requester,
        (group, call, options): (PartitionId, &Call, Option<&RequestOptions>),
        now: Time,
    ) {
        let sampling = &mut self.samplings[class];
        let (Some((_, weight)), Some(id)) = (sampling.pick(1).next(), id_of(&requester)) else { return };
        if group == CATALOGUE || self.open.len() + self.timings.traces.len() >= MAX_TRACES {
            return;
        }
        let (keys, key_count) = match (call, call.transaction_verb()) {
            (Call::Command { .. } | Call::Transaction { .. }, _) => sampling.some_keys(call.keys()),
            (Call::Admin(Admin::UnchangedReads(reads)), _) => {
                sampling.some_keys(reads.commands.iter().map(|(_, arguments)| &arguments[1]))
            }
            (_, Some(Verb::Run(run))) => sampling.some_keys(run.steps.iter().filter_map(key_of)),
            (_, Some(Verb::RunBatch(run))) => sampling.some_keys(run.requests.words().filter_map(first_key)),
            (_, Some(Verb::RunIndependent(steps))) => sampling
                .some_keys(steps.connections.iter().flatten().filter_map(|(_, words)| first_key(words))),
            _ => return,
        };
        let is_coalesced = options.is_some_and(|options| options.is_coalesced);
        let only_reads = match call.transaction_verb() {
            Some(Verb::Run(run)) => {
                run.steps.iter().all(|step| step.command().is_some_and(|(it, _)| it.is_read()))
            }
            _ => is_read(call) || (is_coalesced && is_read_only(call)),
        };
        let is_write = !only_reads || call.commands().any(|(command, _)| is_script_command(command));
        let level = options.and_then(|options| {
            let quorum = options.quorum.and_then(|quorum| if is_write { quorum.write } else { quorum.read });
            let others = options.ack_level.map(|level| level.copies(usize::MAX).min(u8::MAX.into()));
            quorum.or(others.map(|others| Level::Count(others as u32 + 1)))
        });
        let trace = Trace {
            group,
            keys: keys.into_iter().map(|key| sampled_key(key)).collect(),
            takes_keys: key_count > 0
                || !matches!(call, Call::Command { command, .. } if !command.has_keys()),
            weight,
            commands: match call {
                Call::Admin(Admin::UnchangedReads(_)) => key_count,
                _ if !is_coalesced => 1,
                Call::Transaction { commands, .. } => commands.len() as _,
                _ => key_count,
            },
            is_write,
            peer: id.0,
            level,
            ..Trace::default()
        };
        self.open.insert(id, Open { trace, connection: None, until: now });
    }

    #[inline]
    pub fn on_run(&mut self, requester: Requester, connection: u64) {
        self.running_connection.store(connection, Ordering::Relaxed);
        if !self.open.is_empty() {
            self.trace_run(requester, connection);
        }
    }

    #[inline(never)]
    fn trace_run(&mut self, requester: Requester, connection: u64) {
        if let Some(id) = id_of(&requester)
            && let Some(open) = self.open.get_mut(&id)
        {
            (open.trace.waiting, open.connection) = (self.step_began.since(open.until), Some(connection));
            // The top bit marks a request without a client, and the rest of its byte a forwarder's alias.
            let sent = connection ^ requester.connection_mask();
            open.trace.client = (sent >> 63 == 0).then_some(sent & (u64::MAX >> 8));
            self.running.push(id);
        }
    }

    #[inline]
    pub fn on_answers(&mut self, answers: &[(Requester, Reply)]) {
        if !self.open.is_empty() {
            self.trace_answers(answers);
        }
    }

    #[inline(never)]
    fn trace_answers(&mut self, answers: &[(Requester, Reply)]) {
        let before = self.answered.len();
        let ids = answers.iter().filter_map(|(requester, _)| id_of(requester));
        self.answered.extend(ids.filter(|id| self.open.contains_key(id)));
        if self.answered.len() > before {
            self.answers += answers.len() as u32;
        }
    }

    #[inline]
    pub fn end_step(&mut self, now: Time) {
        if !self.running.is_empty() || !self.answered.is_empty() {
            self.trace_step(now);
        }
        self.step_began = now;
        self.running_connection.store(0, Ordering::Relaxed);
    }

    /// The step that answers a request applies its write, or runs a read that has waited for other replicas.
    #[inline(never)]
    fn trace_step(&mut self, now: Time) {
        let took = now.since(self.step_began);
        for id in &self.running {
            if let Some(open) = self.open.get_mut(id) {
                (open.trace.executing, open.until) = (took, now);
            }
        }
        for id in self.answered.drain(..) {
            let Some(Open { mut trace, connection, until }) = self.open.remove(&id) else { continue };
            if connection.is_none() {
                trace.waiting = now.since(until);
            } else if !self.running.contains(&id) {
                trace.executing += took / self.answers;
            }
            self.timings.traces.push(trace);
        }
        self.running.clear();
        self.answers = 0;
    }
}

impl Shard {
    /// The connection whose request the current step runs, or 0. A script's host reads it during the step.
    pub fn running_connection(&self) -> Arc<AtomicU64> {
        self.tracer.running_connection.clone()
    }

    /// Traces at least one request in `max_stride`.
    #[inline]
    pub fn trace_one_in(&mut self, max_stride: u64) {
        self.tracer.samplings.iter_mut().for_each(|sampling| sampling.set_max_stride(max_stride));
    }

    #[inline]
    pub fn has_traces(&self) -> bool {
        !self.tracer.timings.traces.is_empty()
    }

    pub fn take_timings(&mut self, now: Time) -> Timings {
        let Tracer { samplings, open, timings, .. } = &mut self.tracer;
        samplings.iter_mut().for_each(|sampling| sampling.review(now));
        open.retain(|_, open| now < open.until + FORGET_AFTER);
        Timings { congestion: self.outbox.congestion.clone(), ..std::mem::take(timings) }
    }

    #[inline]
    pub(super) fn trace_batch(&mut self, previous: Duration, now: Time) {
        self.tracer.timings.squared_batch_time += previous.as_secs_f64().powi(2);
        self.tracer.step_began = now;
        if !self.tracer.open.is_empty() {
            self.trace_locks(now);
        }
    }

    /// A request waits for locks before anything else, so all its time since it has run was spent on them.
    #[inline(never)]
    fn trace_locks(&mut self, now: Time) {
        for Open { trace, connection, until } in self.tracer.open.values_mut() {
            if let (Some(replica), Some(connection)) = (self.replicas.ordered(trace.group), connection)
                && replica.awaits_locks(*connection)
            {
                trace.locks += now.since(std::mem::replace(until, now));
            }
        }
    }
}
