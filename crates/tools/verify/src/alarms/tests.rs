//! Tests of the verdicts on synthetic polls. Times are in milliseconds.

use consort_resp::Value;

use super::*;

/// Polls twice a second for a minute.
fn observed(reading: impl Fn(u64) -> Reading, stalls: &[Span]) -> Observations {
    let poll = |at: u64| Poll { span: (at * 1000, at * 1000 + 10), reading: reading(at) };
    let stalls = stalls.iter().map(|(from, to)| (from * 1000, to * 1000)).collect();
    Observations { polls: (0..60_000).step_by(500).map(poll).collect(), stalls }
}

fn alarm_during(span: std::ops::Range<u64>) -> impl Fn(u64) -> Reading {
    move |at| if span.contains(&at) { Reading::Alarm("n1 reported: trouble".into()) } else { Reading::Clear }
}

/// From 10 to 20 s a request is sent `every` so often, and fails after `lasts`.
fn is_valid(observations: &Observations, every: usize, lasts: u64, follows_success: bool) -> Option<bool> {
    let failure = |at: u64| Failure {
        from: at * 1000,
        to: (at + lasts) * 1000,
        node: 0,
        is_write: true,
        follows_success,
    };
    let failures = (10_000..20_000).step_by(every).map(failure).collect();
    observations.failures_verdict(&[("k:".into(), failures)]).map(|verdict| verdict.finding.is_valid())
}

#[test]
fn five_seconds_of_failures_need_an_alarm() {
    let with_alarm = |span| is_valid(&observed(alarm_during(span), &[]), 100, 1, true);
    assert_eq!(with_alarm(14_000..20_000), Some(true));
    assert_eq!(with_alarm(16_000..20_000), Some(false), "the alarm comes late");
    assert_eq!(with_alarm(10_000..13_000), Some(false), "the alarm ends early");
}

#[test]
fn timeouts_are_an_outage_but_occasional_errors_are_not() {
    let silent = observed(|_| Reading::Clear, &[]);
    assert_eq!(is_valid(&silent, 4_000, 4_000, false), Some(false));
    assert_eq!(is_valid(&silent, 4_000, 4_000, true), Some(true));
    assert_eq!(is_valid(&silent, 1_500, 1, false), Some(true));
}

#[test]
fn silent_nodes_old_releases_and_stalls_excuse_failures() {
    assert_eq!(is_valid(&observed(|_| Reading::NoAnswer, &[]), 100, 1, true), Some(true));
    assert_eq!(is_valid(&observed(|_| Reading::Exempt, &[]), 100, 1, true), None);
    assert_eq!(is_valid(&observed(|_| Reading::Clear, &[(14_500, 15_500)]), 100, 1, true), Some(true));
}

#[test]
fn alarm_must_end_after_the_recovery() {
    let ends = |until, stalls: &[Span]| {
        let verdict = observed(alarm_during(0..until), stalls).recovery_verdict(10_000_000);
        verdict.map(|verdict| verdict.finding.is_valid())
    };
    assert_eq!(ends(29_000, &[]), Some(true));
    assert_eq!(ends(32_000, &[]), Some(false));
    assert_eq!(ends(32_000, &[(20_000, 21_000)]), Some(true));
    assert_eq!(ends(60_000, &[(20_000, 50_000)]), None);
}

#[test]
fn one_node_without_a_health_model_exempts_the_poll() {
    let read = |names: &[&'static str]| {
        let fields = names.iter().map(|name| (Value::bulk(*name), Value::Array(Vec::new())));
        watcher::parse("n1", &Value::Map(fields.collect())).expect("a reading")
    };
    let (new, old) = (read(&["alarms", "health"]), read(&["alarms"]));
    assert_eq!(watcher::combine(vec![new.clone(), new.clone()]), Reading::Clear);
    assert_eq!(watcher::combine(vec![old, new]), Reading::Exempt);
}
