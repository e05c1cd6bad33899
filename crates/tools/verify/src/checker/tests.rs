//! Tests of the verdicts on synthetic runs.

use std::collections::BTreeMap;

use consort_check::durable::WriteOutcome;
use consort_check::model::CounterOutput;
use consort_check::queue::{QueueInput, QueueOutput};
use consort_resp::Value;

use super::*;
use crate::client::CommandOutcome;
use crate::faults::WipeTimes;

fn asynchronous() -> Keyspace {
    Keyspace {
        loss: Loss::Listed,
        max_lag_ms: 10_000,
        has_primaries: true,
        replicas: 3,
        ..Keyspace::foreign()
    }
}

fn write(key: &str, at: u64, is_everywhere: bool) -> UniqueWrite {
    let (key, value) = (key.to_owned(), "1".to_owned());
    UniqueWrite {
        key,
        value,
        from: at - 1,
        at,
        durable_outcome: WriteOutcome::Acknowledged,
        on_all_replicas: is_everywhere,
    }
}

fn listed(key: &str) -> LostWrite {
    LostWrite { key: key.into(), value: "1".into(), group_term: "g/1".into(), index: 1 }
}

fn checked(writes: &[UniqueWrite], held: &[&str], lost: &[&str], faults: &[FaultRecord]) -> CheckedKeyspace {
    let (recorder, histories) = (Recorder::default(), SharedHistories::default());
    recorder.sample((0, 1), 0, &[], true, &CommandOutcome::Done(Value::Null));
    histories.lock().unique_writes = writes.to_vec();
    let held: BTreeMap<String, String> = held.iter().map(|key| ((*key).into(), "1".into())).collect();
    let settled = Ok(FinalState { values: held, ..FinalState::default() });
    let lost: Vec<LostWrite> = lost.iter().map(|key| listed(key)).collect();
    check_keyspace(
        asynchronous(),
        recorder,
        histories,
        &Evidence { fault_records: faults, settled: &settled, lost: &lost },
    )
}

fn verdict<'a>(checked: &'a CheckedKeyspace, check: &str) -> Option<&'a Finding> {
    checked.verdicts.iter().find(|verdict| verdict.check == check).map(|verdict| &verdict.finding)
}

#[test]
fn fully_replicated_write_must_survive_even_if_listed() {
    let check = "fully replicated writes are not lost";
    let writes = [write("a", 10, true), write("b", 20, false)];
    let sound = checked(&writes, &["a"], &["b"], &[]);
    assert!(verdict(&sound, check).is_some_and(Finding::is_valid));
    let broken = checked(&writes, &["b"], &["a"], &[]);
    assert!(verdict(&broken, "lost writes are listed").is_some_and(Finding::is_valid));
    assert!(verdict(&broken, check).is_some_and(Finding::is_invalid));
    // Writes that may have been lost with a disk are exempt.
    let wiped = FaultRecord { from: 15, to: 30, kind: "wipe".into(), ..FaultRecord::default() };
    assert!(verdict(&checked(&writes, &["b"], &["a"], &[wiped]), check).is_none());
    assert!(verdict(&checked(&writes[1..], &[], &["b"], &[]), check).is_none());
}

#[test]
fn verdict_is_unknown_without_acknowledged_writes() {
    let (recorder, histories) = (Recorder::default(), SharedHistories::default());
    recorder.sample((0, 1), 0, &[], true, &CommandOutcome::Refused("NOPERM no rights".into()));
    recorder.sample((0, 1), 0, &[], false, &CommandOutcome::Done(Value::Null));
    let refused = UniqueWrite { durable_outcome: WriteOutcome::Refused, ..write("a", 10, false) };
    histories.lock().unique_writes = vec![refused];
    let settled = Ok(FinalState::default());
    let evidence = Evidence { fault_records: &[], settled: &settled, lost: &[] };
    let checked = check_keyspace(Keyspace::foreign(), recorder, histories, &evidence);
    let [only] = checked.verdicts.as_slice() else { panic!("{:?}", checked.verdicts) };
    let Finding::Unknown(reason) = &only.finding else { panic!("{only:?}") };
    assert_eq!(reason, "none of 1 writes was acknowledged (refused: NOPERM 1 times)");
}

/// Checks the queue `k:q:0`, which ends empty although `jobs` jobs were added between times 10 and 20.
fn emptied_queue(jobs: u64, lost: &[LostWrite], faults: &[FaultRecord]) -> CheckedKeyspace {
    let histories = SharedHistories::default();
    for job in 0..jobs {
        let queues = &mut histories.lock().queues;
        let add = queues.invoke(0, "k:q:0", QueueInput::Add(job), 10);
        queues.done(add, 20, QueueOutput::Added);
    }
    let evidence = Evidence { fault_records: faults, settled: &Ok(FinalState::default()), lost };
    check_keyspace(asynchronous(), Recorder::default(), histories, &evidence)
}

#[test]
fn queue_is_exempt_only_after_a_permitted_loss() {
    let is_valid = |lost: &[LostWrite], faults: &[FaultRecord]| {
        verdict(&emptied_queue(1, lost, faults), "no job is lost or duplicated").map(Finding::is_valid)
    };
    let wipe = |from| FaultRecord { from, to: 30, kind: "wipe".into(), ..FaultRecord::default() };
    assert_eq!(is_valid(&[listed("k:{q:1}jobs")], &[wipe(5)]), Some(false));
    assert_eq!(is_valid(&[listed("k:{q:0}processing")], &[]), Some(true));
    assert_eq!(is_valid(&[], &[wipe(15)]), Some(true));
}

#[test]
fn verdict_is_unknown_if_no_job_is_delivered() {
    let is_vacuous = |jobs| verdict(&emptied_queue(jobs, &[], &[]), "there is something to check").is_some();
    assert!(is_vacuous(100) && !is_vacuous(3));
}

#[test]
fn rolled_back_queue_may_lose_only_as_much_as_is_listed() {
    let is_valid = |jobs| {
        let checked = emptied_queue(jobs, &[listed("k:{q:0}jobs")], &[]);
        assert_eq!(crate::report::unchecked(&checked.verdicts), 0);
        verdict(&checked, rollbacks::CHECK).map(Finding::is_valid)
    };
    assert_eq!([2, 3].map(is_valid), [Some(true), Some(false)]);
}

const SECOND: u64 = 1_000_000;

fn merged() -> Keyspace {
    Keyspace { loss: Loss::WithDisk, max_lag_ms: 20_000, is_merged: true, ..Keyspace::foreign() }
}

/// Checks a run in which all replicas agreed at 9 s, and a node lost its disk from 10 to 15 s.
fn wiped(
    keyspace: Keyspace,
    histories: Histories,
    settled: FinalState,
    lost: &[LostWrite],
) -> CheckedKeyspace {
    let wipe = WipeTimes { replicated_at: Some(9 * SECOND), waited_ms: 0, killed_at: Some(10 * SECOND) };
    let (from, to) = (10 * SECOND + 100, 15 * SECOND);
    let faults = [FaultRecord { from, to, kind: "wipe".into(), wipe, ..FaultRecord::default() }];
    let shared = SharedHistories::default();
    *shared.lock() = histories;
    let evidence = Evidence { fault_records: &faults, settled: &Ok(settled), lost };
    check_keyspace(keyspace, Recorder::default(), shared, &evidence)
}

fn passes(checked: &CheckedKeyspace) -> bool {
    checked.verdicts.iter().all(|verdict| verdict.finding.is_valid())
}

#[test]
fn wipe_excuses_only_the_increments_that_were_not_replicated() {
    let passes_with = |keyspace: Keyspace, sum| {
        let mut histories = Histories::default();
        for (amount, second, reply) in [(1, 5, 1), (2, 9, 3), (4, 20, 5)] {
            let add = histories.counters.invoke(0, "c", CounterInput::Add(amount), second * SECOND);
            histories.counters.done(add, second * SECOND + 1, CounterOutput(reply));
        }
        let settled = FinalState { sums: [("c".into(), sum)].into(), ..FinalState::default() };
        passes(&wiped(keyspace, histories, settled, &[]))
    };
    assert_eq!([4, 5, 7, 8].map(|sum| passes_with(merged(), sum)), [false, true, true, false]);
    assert_eq!([4, 5, 7].map(|sum| passes_with(asynchronous(), sum)), [false, true, false]);
}

#[test]
fn merged_session_owes_nothing_to_writes_before_a_wipe() {
    let reads_nothing = |written_at: u64, read_at: u64| {
        let mut histories = Histories::default();
        let sessions = &mut histories.sessions;
        let write = sessions.invoke(1, "s", RegisterInput::Write(Some("v".into())), written_at * SECOND);
        sessions.done(write, written_at * SECOND + 1, RegisterOutput::Written);
        let read = sessions.invoke(1, "s", RegisterInput::Read, read_at * SECOND + 5);
        sessions.done(read, read_at * SECOND + 6, RegisterOutput::Value(None));
        let checked = wiped(merged(), histories, FinalState::default(), &[]);
        assert_eq!(crate::report::unchecked(&checked.verdicts), 0);
        passes(&checked)
    };
    assert!(reads_nothing(9, 12));
    assert!(!reads_nothing(9, 9) && !reads_nothing(11, 12) && !reads_nothing(16, 17));
}

#[test]
fn set_may_lack_only_as_many_members_as_are_listed() {
    let passes_with = |held: &[u32]| {
        let members = (0..3).map(|member| ("m".into(), member, WriteOutcome::Acknowledged, (1, 2))).collect();
        let settled = FinalState { members: [("m".into(), held.into())].into(), ..FinalState::default() };
        passes(&wiped(asynchronous(), Histories { members, ..Histories::default() }, settled, &[listed("m")]))
    };
    assert!(passes_with(&[0, 1]) && !passes_with(&[0]) && !passes_with(&[0, 1, 7]));
}
