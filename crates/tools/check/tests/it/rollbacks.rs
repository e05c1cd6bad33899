//! A permitted rollback excuses the writes that it undoes, and nothing else.

use consort_check::model::{Counter, CounterInput, CounterOutput};
use consort_check::queue::{Fifo, QueueHistory, QueueInput, QueueOutput, QueueState};
use consort_check::rollback::{Rollback, linearizable_with};
use consort_check::{Budget, Finding, History};

/// Operation `n` runs from `10 n` to `10 n + 5`. Each is an amount to add (0 reads) and the reply.
fn counter(operations: &[(i64, i64)]) -> History<CounterInput, CounterOutput> {
    let mut history = History::new();
    for (&(amount, sum), at) in operations.iter().zip((0..).step_by(10)) {
        let input = if amount == 0 { CounterInput::Get } else { CounterInput::Add(amount) };
        let id = history.invoke(1, "k", input, at);
        history.done(id, at + 5, CounterOutput(sum));
    }
    history
}

fn is_valid(history: &History<CounterInput, CounterOutput>, rollbacks: &[Rollback]) -> bool {
    let finding = linearizable_with::<Counter>(history, rollbacks, Budget::default());
    assert!(!matches!(finding, Finding::Unknown(_)));
    if let Finding::Invalid(example) = &finding {
        assert!(example.operations.iter().all(|index| *index < history.operations().len()));
    }
    finding.is_valid()
}

#[test]
fn rollback_undoes_no_more_writes_than_permitted() {
    let history = counter(&[(1, 1), (2, 3), (4, 7), (0, 7), (0, 1), (8, 9)]);
    assert!(!is_valid(&history, &[]));
    assert!(!is_valid(&history, &[Rollback::Writes(1)]));
    assert!(is_valid(&history, &[Rollback::Writes(2)]));
}

#[test]
fn rollback_returns_to_an_earlier_state_for_good() {
    let any = [Rollback::Writes(9)];
    assert!(!is_valid(&counter(&[(1, 1), (2, 3), (4, 7), (0, 5)]), &any), "a write in the middle is lost");
    assert!(!is_valid(&counter(&[(1, 1), (2, 3), (0, 1), (0, 3)]), &any), "a lost write returns");
    assert!(!is_valid(&counter(&[(1, 1), (2, 5)]), &any), "a write counts twice");
}

#[test]
fn each_rollback_happens_once() {
    for twice in [[(1, 1), (0, 0), (2, 2), (0, 0)], [(1, 1), (2, 3), (0, 1), (0, 0)]] {
        assert!(!is_valid(&counter(&twice), &[Rollback::Writes(2)]));
        assert!(is_valid(&counter(&twice), &[Rollback::Writes(2); 2]));
    }
}

#[test]
fn rollback_keeps_to_its_times() {
    let history = counter(&[(1, 1), (2, 3), (0, 3), (0, 3), (0, 1)]);
    let during = |since, from, to| is_valid(&history, &[Rollback::During { since, from, to }]);
    assert!(during(8, 36, 38));
    assert!(!during(16, 36, 38), "the write was safe by then");
    assert!(!during(8, 16, 28), "the write was read after the rollback");
    assert!(!during(8, 46, 50), "the write was gone before the rollback");
}

#[test]
fn write_that_spans_a_rollback_may_run_again() {
    let retried = |until| {
        let mut history = counter(&[(1, 1), (0, 3), (0, 1), (0, 1), (0, 3)]);
        let id = history.invoke(2, "k", CounterInput::Add(2), 7);
        history.done(id, until, CounterOutput(3));
        is_valid(&history, &[Rollback::Writes(1)])
    };
    assert!(retried(38));
    assert!(!retried(18));
}

#[test]
fn queue_may_deliver_again_only_what_a_rollback_undid() {
    let is_valid = |takes: &[u64], pending: &[u64], waiting: &[u64]| {
        let adds = [1, 2, 3].map(|job| (QueueInput::Add(job), QueueOutput::Added));
        let takes = takes.iter().map(|job| (QueueInput::Take, QueueOutput::Taken(Some(*job))));
        let mut history = QueueHistory::new();
        for ((input, output), at) in adds.into_iter().chain(takes).zip((0..).step_by(10)) {
            let id = history.invoke(1, "q", input, at);
            history.done(id, at + 5, output);
        }
        let states = [("q".into(), QueueState { waiting: waiting.into(), pending: pending.into() })].into();
        linearizable_with::<Fifo>(
            &Fifo::history(&history, &states),
            &[Rollback::Writes(1)],
            Budget::default(),
        )
        .is_valid()
    };
    assert!(is_valid(&[1, 1, 2], &[2, 1], &[3]));
    assert!(is_valid(&[1], &[1], &[2]), "the last addition is lost");
    assert!(!is_valid(&[1, 2, 1], &[1], &[2, 3]), "two takes are undone");
    assert!(!is_valid(&[2], &[2], &[1, 3]), "a job overtakes another");
    assert!(!is_valid(&[1], &[], &[2]), "two jobs vanish");
}
