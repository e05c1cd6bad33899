//! Verdicts on made-up runs.

use std::collections::BTreeMap;

use consort_check::durable::Ended;
use consort_resp::Value;

use super::*;
use crate::client::Answer;

/// A keyspace that may lose what a failover loses, if it says so.
fn asynchronous() -> Keyspace {
    Keyspace {
        loss: Loss::Listed,
        max_lag_ms: 10_000,
        has_primaries: true,
        replicas: 3,
        ..Keyspace::foreign()
    }
}

fn write(key: &str, at: u64, is_everywhere: bool) -> Blind {
    let (key, value) = (key.to_owned(), "1".to_owned());
    Blind { key, value, from: at - 1, at, ended: Ended::Acknowledged, is_everywhere }
}

fn listed(key: &str) -> LostWrite {
    LostWrite { key: key.into(), value: "1".into(), reign: "g/1".into() }
}

/// What is judged of writes of which these are there in the end and these are listed.
fn judged(writes: &[Blind], held: &[&str], lost: &[&str], happened: &[Happened]) -> Judged {
    let (recorder, histories) = (Recorder::default(), Shared::default());
    recorder.sample((0, 1), 0, true, &Answer::Done(Value::Null));
    histories.lock().blind = writes.to_vec();
    let held: BTreeMap<String, String> = held.iter().map(|key| ((*key).into(), "1".into())).collect();
    let settled = Ok(Settled { held, ..Settled::default() });
    let lost: Vec<LostWrite> = lost.iter().map(|key| listed(key)).collect();
    judge(asynchronous(), recorder, histories, &Evidence { happened, settled: &settled, lost: &lost })
}

fn verdict<'a>(judged: &'a Judged, check: &str) -> Option<&'a Finding> {
    judged.verdicts.iter().find(|verdict| verdict.check == check).map(|verdict| &verdict.finding)
}

#[test]
fn what_all_replicas_hold_must_be_there_though_it_is_listed_as_lost() {
    let check = "what all replicas hold is not lost";
    let writes = [write("a", 10, true), write("b", 20, false)];
    let sound = judged(&writes, &["a"], &["b"], &[]);
    assert!(verdict(&sound, check).is_some_and(Finding::is_valid));
    let broken = judged(&writes, &["b"], &["a"], &[]);
    assert!(verdict(&broken, "what was lost is listed").is_some_and(Finding::is_valid));
    assert!(verdict(&broken, check).is_some_and(Finding::is_invalid));
    // What may have gone with a disk is not asked for.
    let wiped = Happened { from: 15, to: 30, kind: "wipe".into(), ..Happened::default() };
    assert!(verdict(&judged(&writes, &["b"], &["a"], &[wiped]), check).is_none());
    assert!(verdict(&judged(&writes[1..], &[], &["b"], &[]), check).is_none());
}

#[test]
fn where_nothing_was_written_nothing_is_said() {
    let (recorder, histories) = (Recorder::default(), Shared::default());
    recorder.sample((0, 1), 0, true, &Answer::Refused("NOPERM no rights".into()));
    recorder.sample((0, 1), 0, false, &Answer::Done(Value::Null));
    let refused = Blind { ended: Ended::Refused, ..write("a", 10, false) };
    histories.lock().blind = vec![refused];
    let settled = Ok(Settled::default());
    let evidence = Evidence { happened: &[], settled: &settled, lost: &[] };
    let judged = judge(Keyspace::foreign(), recorder, histories, &evidence);
    let [only] = judged.verdicts.as_slice() else { panic!("{:?}", judged.verdicts) };
    let Finding::Unknown(reason) = &only.finding else { panic!("{only:?}") };
    assert_eq!(reason, "none of 1 writes was acknowledged (refused: NOPERM 1 times)");
}
