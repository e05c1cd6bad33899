//! A constructed history for each anomaly, and valid histories with refused and unknown outcomes.

use std::collections::VecDeque;

use super::QueueInput::{Acknowledge, Add, Take};
use super::*;
use crate::map::mix;

const VALID: [&str; 0] = [];

fn operation(input: QueueInput, invoked_at: u64, outcome: Outcome<QueueOutput>) -> QueueOperation {
    Operation { process: 0, key: "q".into(), input, invoked_at, outcome }
}

fn add(job: Job, from: u64, at: u64) -> QueueOperation {
    operation(Add(job), from, Outcome::Done { at, output: QueueOutput::Added })
}

fn take(job: impl Into<Option<Job>>, from: u64, at: u64) -> QueueOperation {
    operation(Take, from, Outcome::Done { at, output: QueueOutput::Taken(job.into()) })
}

fn acknowledge(job: Job, removed: u64, at: u64) -> QueueOperation {
    operation(Acknowledge(job), at, Outcome::Done { at, output: QueueOutput::Removed(removed) })
}

fn unknown(input: QueueInput, from: u64) -> QueueOperation {
    operation(input, from, Outcome::Unknown)
}

fn refused(input: QueueInput, from: u64) -> QueueOperation {
    operation(input, from, Outcome::Refused)
}

fn history(operations: &[QueueOperation]) -> QueueHistory {
    let mut history = History::new();
    for operation in operations {
        history.push(operation.clone());
    }
    history
}

/// The anomalies that the three checks report.
fn anomalies(operations: &[QueueOperation], waiting: &[Job], pending: &[Job]) -> Vec<&'static str> {
    let state = QueueState { waiting: waiting.to_vec(), pending: pending.to_vec() };
    let (history, states) = (history(operations), QueueStates::from([("q".to_owned(), state)]));
    let findings = [genuine, exactly_once, in_order].map(|check| check(&history, &states));
    let pattern = |finding: Finding| match finding {
        Finding::Invalid(example) => Some(example.pattern),
        Finding::Valid | Finding::Unknown(_) => None,
    };
    findings.into_iter().filter_map(pattern).collect()
}

#[test]
fn invented_job_is_reported() {
    assert_eq!(anomalies(&[take(7, 0, 1)], &[], &[7]), ["invented job"]);
    assert_eq!(anomalies(&[add(1, 0, 1)], &[1, 7], &[]), ["invented job"]);
    assert_eq!(anomalies(&[take(1, 0, 1), add(1, 2, 3)], &[], &[1]), ["invented job"]);
    assert_eq!(anomalies(&[take(1, 0, 2), add(1, 2, 3)], &[], &[1]), VALID);
}

#[test]
fn refused_job_must_not_appear() {
    assert_eq!(anomalies(&[refused(Add(1), 0)], &[], &[]), VALID);
    assert_eq!(anomalies(&[refused(Add(1), 0)], &[1], &[]), ["refused job"]);
    assert_eq!(
        anomalies(&[refused(Add(1), 0), take(1, 1, 2), acknowledge(1, 1, 3)], &[], &[]),
        ["refused job"]
    );
}

#[test]
fn lost_job_is_reported() {
    assert_eq!(anomalies(&[add(1, 0, 1)], &[], &[]), ["lost job"]);
    assert_eq!(anomalies(&[add(1, 0, 1), unknown(Take, 2)], &[], &[]), ["lost job"]);
    assert_eq!(anomalies(&[unknown(Add(1), 0), take(1, 2, 3)], &[], &[]), ["lost job"]);
    assert_eq!(anomalies(&[add(1, 0, 1), take(1, 2, 3), refused(Acknowledge(1), 4)], &[], &[]), ["lost job"]);
}

#[test]
fn duplicates_are_reported() {
    assert_eq!(anomalies(&[add(1, 0, 1), take(1, 2, 3), take(1, 2, 3)], &[], &[1]), ["duplicate delivery"]);
    assert_eq!(anomalies(&[unknown(Add(1), 0)], &[1, 1], &[]), ["duplicate job"]);
    assert_eq!(anomalies(&[add(1, 0, 1), unknown(Take, 2)], &[1], &[1]), ["duplicate job"]);
    assert_eq!(anomalies(&[add(1, 0, 1), take(1, 2, 3)], &[1], &[]), ["duplicate job"]);
    assert_eq!(anomalies(&[add(1, 0, 1), take(1, 2, 3), acknowledge(1, 2, 4)], &[], &[]), ["duplicate job"]);
}

#[test]
fn acknowledgement_removes_the_pending_job() {
    let acknowledged = |removed| [add(1, 0, 1), take(1, 2, 3), acknowledge(1, removed, 4)];
    assert_eq!(anomalies(&acknowledged(1), &[], &[]), VALID);
    assert_eq!(anomalies(&acknowledged(1), &[], &[1]), ["lost acknowledgement"]);
    assert_eq!(anomalies(&acknowledged(0), &[], &[]), ["lost delivery"]);
    let retried = [add(1, 0, 1), take(1, 2, 3), unknown(Acknowledge(1), 4), acknowledge(1, 0, 5)];
    assert_eq!(anomalies(&retried, &[], &[]), VALID);
}

#[test]
fn unknown_take_accounts_for_one_pending_job() {
    let with = |last| [add(1, 0, 1), add(2, 2, 3), last];
    assert_eq!(anomalies(&with(unknown(Take, 4)), &[2], &[1]), VALID);
    assert_eq!(anomalies(&with(unknown(Take, 4)), &[], &[1, 2]), ["job taken by nobody"]);
    assert_eq!(anomalies(&with(refused(Take, 4)), &[2], &[1]), ["job taken by nobody"]);
}

#[test]
fn overtaking_is_reported() {
    let after_two = |rest: &[QueueOperation]| [&[add(1, 0, 1), add(2, 2, 3)], rest].concat();
    let table: [(&[QueueOperation], &[Job], &[Job]); 5] = [
        (&[take(2, 4, 5), take(1, 6, 7)], &[], &[1, 2]),
        (&[take(2, 4, 5)], &[1], &[2]),
        (&[unknown(Take, 4)], &[1], &[2]),
        (&[take(2, 4, 5), unknown(Take, 6)], &[], &[1, 2]),
        (&[], &[2, 1], &[]),
    ];
    for (rest, waiting, pending) in table {
        assert_eq!(anomalies(&after_two(rest), waiting, pending), ["jobs out of order"], "{rest:?}");
    }
}

#[test]
fn concurrent_and_unknown_operations_have_no_order() {
    assert_eq!(anomalies(&[add(1, 0, 2), add(2, 2, 3)], &[2, 1], &[]), VALID);
    assert_eq!(anomalies(&[unknown(Add(1), 0), add(2, 2, 3)], &[2, 1], &[]), VALID);
    assert_eq!(anomalies(&[add(1, 0, 1), add(2, 2, 3), take(2, 4, 5), take(1, 5, 7)], &[], &[1, 2]), VALID);
    assert_eq!(
        anomalies(&[add(1, 0, 1), add(2, 2, 3), unknown(Take, 0), take(2, 4, 5)], &[], &[1, 2]),
        VALID
    );
}

#[test]
fn take_must_find_a_job_that_waits_throughout() {
    assert_eq!(anomalies(&[add(1, 0, 1), take(None, 2, 3)], &[1], &[]), ["job not delivered"]);
    assert_eq!(anomalies(&[add(1, 0, 1), take(None, 2, 3), take(1, 4, 5)], &[], &[1]), ["job not delivered"]);
    assert_eq!(anomalies(&[add(1, 0, 2), take(None, 2, 3)], &[1], &[]), VALID);
    assert_eq!(anomalies(&[add(1, 0, 1), take(None, 2, 3), take(1, 3, 5)], &[], &[1]), VALID);
}

#[test]
fn queues_are_independent() {
    let elsewhere = |operation| Operation { key: "other".into(), ..operation };
    let other = [add(2, 2, 3), take(2, 4, 5), acknowledge(2, 1, 6)].map(elsewhere);
    assert_eq!(anomalies(&[&[add(1, 0, 1)], &other[..]].concat(), &[1], &[]), VALID);
}

#[test]
fn counterexample_lists_the_operations_of_the_job() {
    let history = history(&[add(1, 0, 1), take(1, 2, 3), take(1, 4, 5)]);
    assert_eq!(
        exactly_once(&history, &QueueStates::new()).to_string(),
        "invalid: duplicate delivery: job 1 of \"q\" was delivered more than once\n  process 0, 0 to 1: add 1\n  \
         process 0, 2 to 3: take 1\n  process 0, 4 to 5: take 1"
    );
}

#[test]
fn coverage_counts_deliveries_to_blocked_takes() {
    let history = history(&[take(1, 0, 3), add(1, 1, 2), add(2, 4, 5), take(2, 6, 7), unknown(Add(3), 8)]);
    assert_eq!(coverage(&history), Coverage { added: 2, delivered: 2, awaited: 1 });
}

/// Runs a correct queue, one operation per time unit, and blurs the times and outcomes that clients see.
fn correct_run(seed: u64, length: u64) -> (Vec<QueueOperation>, Vec<Job>, Vec<Job>) {
    let mut state = mix(seed);
    let mut below = |limit: u64| {
        state = mix(state);
        state % limit
    };
    let (mut waiting, mut pending, mut received) = (VecDeque::new(), Vec::new(), Vec::new());
    let mut operations = Vec::new();
    for now in 10..10 + length {
        let input = match below(3) {
            0 => Add(now),
            1 => Take,
            _ => received.pop().map_or(Take, Acknowledge),
        };
        let (from, at) = (now - below(6), now + below(6));
        if below(8) == 0 {
            operations.push(if below(2) == 0 { refused(input, from) } else { unknown(input, from) });
            continue;
        }
        let output = match input {
            Add(job) => {
                waiting.push_back(job);
                QueueOutput::Added
            }
            Take => {
                pending.extend(waiting.front());
                QueueOutput::Taken(waiting.pop_front())
            }
            Acknowledge(job) => {
                pending.remove(pending.iter().rposition(|held| *held == job).expect("it is pending"));
                QueueOutput::Removed(1)
            }
        };
        if below(8) == 0 {
            operations.push(unknown(input, from));
            continue;
        }
        if let QueueOutput::Taken(job) = output {
            received.extend(job);
        }
        operations.push(operation(input, from, Outcome::Done { at, output }));
    }
    (operations, waiting.into(), pending)
}

#[test]
fn correct_queue_is_valid_whatever_the_outcomes() {
    for (seed, length) in (0..500).map(|seed| (seed, 60)).chain([(500, 100_000)]) {
        let (operations, waiting, pending) = correct_run(seed, length);
        assert_eq!(anomalies(&operations, &waiting, &pending), VALID, "seed {seed}");
    }
}
