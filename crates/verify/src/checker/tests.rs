//! Tests of the verdicts on synthetic runs.

use std::collections::BTreeMap;

use consort_check::durable::WriteOutcome;
use consort_check::queue::{QueueInput, QueueOutput};
use consort_resp::Value;

use super::*;
use crate::client::CommandOutcome;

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
    LostWrite { key: key.into(), value: "1".into(), group_term: "g/1".into() }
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
