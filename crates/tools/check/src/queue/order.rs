//! Checks that a queue is first in, first out, in real time.

use super::{Job, Queue, QueueHistory, QueueOperation, QueueStates, Trace, done_at, queues, violation};
use crate::finding::Finding;

/// When a job leaves the queue.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Moment {
    At(u64),
    FinalRead,
    /// After the final read, in the order of the waiting jobs.
    Waiting(usize),
}

/// The interval in which a job left the queue.
#[derive(Clone, Copy)]
struct Departure {
    job: Job,
    add: usize,
    take: Option<usize>,
    earliest: Moment,
    latest: Moment,
}

/// Checks that no job overtakes one whose addition was done before its own was sent, and that no take finds
/// the queue empty while a job waits throughout. Lost and duplicated jobs are left to
/// [`exactly_once`](super::exactly_once).
pub fn in_order(history: &QueueHistory, states: &QueueStates) -> Finding {
    let operations = history.operations();
    for (key, queue) in queues(history, states) {
        let departures = departures(&queue, operations);
        let last_to_leave = last_to_leave(&departures, operations);
        // A job that was added before `sent_at` and was still waiting after `moment`.
        let passed_over = |sent_at: u64, moment: Moment| {
            let added = last_to_leave.partition_point(|(added_at, _)| *added_at < sent_at);
            last_to_leave[..added].last().map(|(_, last)| *last).filter(|last| last.earliest > moment)
        };
        for later in &departures {
            let Some(first) = passed_over(operations[later.add].invoked_at, later.latest) else { continue };
            let reason =
                format!("job {} of {key:?} overtook job {}, which was added before it", later.job, first.job);
            let involved = [first.add, later.add].into_iter().chain(first.take).chain(later.take);
            return violation(history, "jobs out of order", reason, involved.collect());
        }
        for &index in &queue.empty_takes {
            let take = &operations[index];
            let Some(waiting) = done_at(take).and_then(|at| passed_over(take.invoked_at, Moment::At(at)))
            else {
                continue;
            };
            let reason = format!("a take found {key:?} empty while job {} was waiting", waiting.job);
            let involved = [waiting.add].into_iter().chain(waiting.take).chain([index]);
            return violation(history, "job not delivered", reason, involved.collect());
        }
    }
    Finding::Valid
}

fn departures(queue: &Queue, operations: &[QueueOperation]) -> Vec<Departure> {
    let first_unknown_take = queue.unknown_takes.iter().map(|take| operations[*take].invoked_at).min();
    let departure = |(&job, trace): (&Job, &Trace)| {
        let (earliest, latest) = match (&trace.deliveries[..], &trace.waiting[..]) {
            (&[take], []) => {
                (Moment::At(operations[take].invoked_at), Moment::At(done_at(&operations[take])?))
            }
            ([], &[position]) => (Moment::Waiting(position), Moment::Waiting(position)),
            ([], []) if trace.pending > 0 => (Moment::At(first_unknown_take?), Moment::FinalRead),
            _ => return None,
        };
        Some(Departure { job, add: trace.add?, take: trace.deliveries.first().copied(), earliest, latest })
    };
    queue.jobs.iter().filter_map(departure).collect()
}

/// For each time at which an addition was done, in ascending order: of the jobs added by then, the one that
/// is known to have waited until the latest moment.
fn last_to_leave(departures: &[Departure], operations: &[QueueOperation]) -> Vec<(u64, Departure)> {
    let with_time = |departure: &Departure| Some((done_at(&operations[departure.add])?, *departure));
    let mut added: Vec<(u64, Departure)> = departures.iter().filter_map(with_time).collect();
    added.sort_by_key(|(added_at, _)| *added_at);
    for index in 1..added.len() {
        if added[index - 1].1.earliest > added[index].1.earliest {
            added[index].1 = added[index - 1].1;
        }
    }
    added
}
