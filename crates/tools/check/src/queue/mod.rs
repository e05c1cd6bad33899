//! Checks of reliable queues, in which a job waits, is delivered to one consumer, and is then pending until
//! that consumer acknowledges it.
//!
//! Each key of the history is one queue, and each job is added to it at most once. Jobs are unique, so no
//! search is needed: every check takes O(n log n) time. [`genuine`] holds even if writes are rolled back,
//! while [`exactly_once`] and [`in_order`] assume that none is.

mod model;
mod order;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

pub use model::{Fifo, FifoInput};
pub use order::in_order;
use serde::{Deserialize, Serialize};

use crate::finding::Finding;
use crate::history::{History, Operation, Outcome};

pub type Job = u64;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum QueueInput {
    Add(Job),
    /// Takes at most one job, which becomes pending.
    Take,
    /// Removes a job that was delivered from the pending jobs.
    Acknowledge(Job),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum QueueOutput {
    Added,
    /// `None` if the queue was empty.
    Taken(Option<Job>),
    /// The number of pending jobs that an acknowledgement removed.
    Removed(u64),
}

pub type QueueHistory = History<QueueInput, QueueOutput>;
type QueueOperation = Operation<QueueInput, QueueOutput>;

/// A snapshot of a queue, taken after the last reply.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct QueueState {
    /// The jobs that were not taken, starting with the next to be delivered.
    pub waiting: Vec<Job>,
    pub pending: Vec<Job>,
}

/// The final states by key. A missing queue is empty, and one without operations is ignored.
pub type QueueStates = BTreeMap<String, QueueState>;

/// What is known about one job. Operations are indexes into the history.
#[derive(Default)]
struct Trace {
    add: Option<usize>,
    deliveries: Vec<usize>,
    acknowledgements: Vec<usize>,
    /// Its positions among the jobs that wait at the end.
    waiting: Vec<usize>,
    /// How often it is pending at the end.
    pending: usize,
}

impl Trace {
    fn remaining(&self) -> usize {
        self.waiting.len() + self.pending
    }

    fn operations(&self) -> Vec<usize> {
        self.add.iter().chain(&self.deliveries).chain(&self.acknowledgements).copied().collect()
    }
}

#[derive(Default)]
struct Queue {
    jobs: BTreeMap<Job, Trace>,
    unknown_takes: Vec<usize>,
    empty_takes: Vec<usize>,
}

fn queues<'a>(history: &'a QueueHistory, states: &QueueStates) -> BTreeMap<&'a str, Queue> {
    let mut queues: BTreeMap<&str, Queue> = BTreeMap::new();
    for (index, operation) in history.operations().iter().enumerate() {
        let queue = queues.entry(&operation.key).or_default();
        match (operation.input, &operation.outcome) {
            (QueueInput::Add(job), _) => queue.jobs.entry(job).or_default().add = Some(index),
            (_, Outcome::Refused) => {}
            (QueueInput::Acknowledge(job), _) => {
                queue.jobs.entry(job).or_default().acknowledgements.push(index)
            }
            (QueueInput::Take, Outcome::Unknown) => queue.unknown_takes.push(index),
            (QueueInput::Take, Outcome::Done { output: QueueOutput::Taken(Some(job)), .. }) => {
                queue.jobs.entry(*job).or_default().deliveries.push(index);
            }
            (QueueInput::Take, Outcome::Done { .. }) => queue.empty_takes.push(index),
        }
    }
    for (key, queue) in &mut queues {
        let Some(state) = states.get(*key) else { continue };
        for (position, job) in state.waiting.iter().enumerate() {
            queue.jobs.entry(*job).or_default().waiting.push(position);
        }
        for job in &state.pending {
            queue.jobs.entry(*job).or_default().pending += 1;
        }
    }
    queues
}

/// Checks that a job is delivered or remains only if an addition that was not refused had been sent.
pub fn genuine(history: &QueueHistory, states: &QueueStates) -> Finding {
    check_jobs(history, &queues(history, states), |trace, operations| {
        if trace.deliveries.is_empty() && trace.remaining() == 0 {
            return None;
        }
        let Some(add) = trace.add.map(|index| &operations[index]) else {
            return Some(("invented job", "appears, but was never added"));
        };
        if add.outcome == Outcome::Refused {
            return Some(("refused job", "appears, although its addition was refused"));
        }
        let is_early = |take: &usize| done_at(&operations[*take]).is_some_and(|at| at < add.invoked_at);
        trace.deliveries.iter().any(is_early).then_some(("invented job", "was delivered before it was added"))
    })
}

/// Checks that no job is lost or duplicated, and that acknowledgements last. A take with an unknown outcome
/// accounts for one pending job that no consumer received.
pub fn exactly_once(history: &QueueHistory, states: &QueueStates) -> Finding {
    let queues = queues(history, states);
    let finding = check_jobs(history, &queues, miscount);
    if !finding.is_valid() {
        return finding;
    }
    for (key, queue) in &queues {
        let undelivered =
            queue.jobs.iter().filter(|(_, trace)| trace.pending > 0 && trace.deliveries.is_empty());
        let undelivered: Vec<(&Job, &Trace)> = undelivered.collect();
        if let Some((job, trace)) = undelivered.get(queue.unknown_takes.len()) {
            let reason = format!(
                "{} jobs of {key:?}, such as {job}, are pending although no consumer received them, but only \
                 {} takes have an unknown outcome",
                undelivered.len(),
                queue.unknown_takes.len()
            );
            return violation(history, "job taken by nobody", reason, trace.operations());
        }
    }
    Finding::Valid
}

/// An anomaly's name, and the rest of a sentence that begins with the job.
type Anomaly = (&'static str, &'static str);

fn miscount(trace: &Trace, operations: &[QueueOperation]) -> Option<Anomaly> {
    let removals = trace.acknowledgements.iter().filter_map(|index| match operations[*index].outcome {
        Outcome::Done { output: QueueOutput::Removed(count), .. } => Some(count),
        _ => None,
    });
    let (answered, removed) = (removals.clone().count(), removals.fold(0, u64::saturating_add));
    let was_added = trace.add.is_some_and(|add| done_at(&operations[add]).is_some());
    let was_delivered = !trace.deliveries.is_empty();
    if trace.deliveries.len() > 1 {
        Some(("duplicate delivery", "was delivered more than once"))
    } else if trace.remaining() > 1 || removed > 1 {
        Some(("duplicate job", "was stored more than once"))
    } else if was_delivered && !trace.waiting.is_empty() {
        Some(("duplicate job", "was delivered, but still waits at the end"))
    } else if answered > 0 && trace.pending > 0 {
        Some(("lost acknowledgement", "was acknowledged, but is still pending at the end"))
    } else if answered > 0 && answered == trace.acknowledgements.len() && removed == 0 {
        Some(("lost delivery", "was delivered, but was not pending when it was acknowledged"))
    } else if (was_added || was_delivered) && trace.remaining() == 0 && trace.acknowledgements.is_empty() {
        Some(("lost job", "is neither waiting nor pending at the end, and no consumer acknowledged it"))
    } else {
        None
    }
}

fn check_jobs(
    history: &QueueHistory,
    queues: &BTreeMap<&str, Queue>,
    anomaly: impl Fn(&Trace, &[QueueOperation]) -> Option<Anomaly>,
) -> Finding {
    for (key, queue) in queues {
        for (job, trace) in &queue.jobs {
            if let Some((pattern, text)) = anomaly(trace, history.operations()) {
                return violation(
                    history,
                    pattern,
                    format!("job {job} of {key:?} {text}"),
                    trace.operations(),
                );
            }
        }
    }
    Finding::Valid
}

fn done_at(operation: &QueueOperation) -> Option<u64> {
    match operation.outcome {
        Outcome::Done { at, .. } => Some(at),
        Outcome::Refused | Outcome::Unknown => None,
    }
}

fn violation(
    history: &QueueHistory,
    pattern: &'static str,
    mut text: String,
    involved: Vec<usize>,
) -> Finding {
    for index in &involved {
        let Operation { process, input, invoked_at, outcome, .. } = &history.operations()[*index];
        let (end, output) = match outcome {
            Outcome::Done { at, output } => (at.to_string(), Some(output)),
            Outcome::Refused => ("refused".to_owned(), None),
            Outcome::Unknown => ("?".to_owned(), None),
        };
        text += &format!("\n  process {process}, {invoked_at} to {end}: {}", describe(input, output));
    }
    Finding::invalid(pattern, involved, text)
}

pub fn describe(input: &QueueInput, output: Option<&QueueOutput>) -> String {
    match (input, output) {
        (QueueInput::Add(job), _) => format!("add {job}"),
        (QueueInput::Take, Some(QueueOutput::Taken(Some(job)))) => format!("take {job}"),
        (QueueInput::Take, Some(_)) => "take nothing".to_owned(),
        (QueueInput::Take, None) => "take".to_owned(),
        (QueueInput::Acknowledge(job), Some(QueueOutput::Removed(count))) => {
            format!("acknowledge {job}, removing {count}")
        }
        (QueueInput::Acknowledge(job), _) => format!("acknowledge {job}"),
    }
}

/// How much of a queue's behaviour a history exercised.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Coverage {
    pub added: usize,
    pub delivered: usize,
    /// Deliveries to a take that was sent before the job was.
    pub awaited: usize,
}

pub fn coverage(history: &QueueHistory) -> Coverage {
    let (operations, mut coverage) = (history.operations(), Coverage::default());
    for trace in queues(history, &QueueStates::new()).values().flat_map(|queue| queue.jobs.values()) {
        let Some(add) = trace.add.map(|index| &operations[index]) else { continue };
        coverage.added += usize::from(done_at(add).is_some());
        coverage.delivered += trace.deliveries.len();
        coverage.awaited +=
            trace.deliveries.iter().filter(|take| operations[**take].invoked_at < add.invoked_at).count();
    }
    coverage
}
