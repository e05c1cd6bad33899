//! Tests of the JSON Lines history format: the documented example, round trips and invalid input.

use consort_check::format::file::{Check, run_checks};
use consort_check::format::json_lines::{read, truncated_line, write};
use consort_check::model::{
    Counter, CounterInput, CounterOutput, Register, RegisterInput, RegisterOutput, Strings, StringsInput,
    StringsOutput,
};
use consort_check::{Budget, Finding, History};

const HEADER: &str = "{\"history\":\"consort\",\"version\":1,\"model\":\"register\"}\n";

fn verdict(text: &str) -> Finding {
    let mut findings = run_checks(text, Budget::default()).unwrap_or_else(|error| panic!("{error}"));
    let (check, finding) = findings.pop().expect("one check");
    assert_eq!((check, findings.len()), (Check::Linearizable, 0));
    finding
}

/// Files written in version 1 must stay readable.
#[test]
fn reads_version_1() {
    let text = format!(
        "{HEADER}{}",
        r#"{"event":"invoke","id":0,"process":3,"time":100,"key":"a","input":{"write":"x"}}
{"event":"done","id":0,"time":120,"output":"written"}
{"event":"invoke","id":1,"process":3,"time":130,"key":"a","input":"read"}
{"event":"done","id":1,"time":140,"output":{"value":"x"}}
{"event":"invoke","id":2,"process":4,"time":130,"key":"b","input":{"write":null}}
{"event":"refused","id":2,"time":150}
{"event":"invoke","id":3,"process":4,"time":151,"key":"b","input":{"compare_and_set":{"expected":null,"new":"y"}}}
{"event":"unknown","id":3,"time":160}
{"event":"invoke","id":4,"process":5,"time":151,"key":"b","input":{"compare_and_set":{"expected":"z","new":"y"}}}
{"event":"done","id":4,"time":160,"output":{"swapped":false}}
{"event":"invoke","id":5,"process":3,"time":170,"key":"b","input":"read"}
{"event":"done","id":5,"time":180,"output":{"value":null}}
{"event":"done","id":6,"ti"#
    );
    let history = read::<Register>(&text).unwrap_or_else(|error| panic!("{error}"));
    assert_eq!(history.operations().len(), 6);
    assert!(verdict(&text).is_valid());
    let bad = text.replace(r#""time":140,"output":{"value":"x"}"#, r#""time":140,"output":{"value":null}"#);
    assert!(verdict(&bad).is_invalid());
}

#[test]
fn round_trip() {
    let mut registers = History::new();
    let id = registers.invoke(
        1,
        "k\n",
        RegisterInput::CompareAndSet { expected: None, new: Some("\"é".into()) },
        1,
    );
    registers.done(id, 2, RegisterOutput::Swapped(true));
    let id = registers.invoke(1, "k", RegisterInput::Write(None), 3);
    registers.refused(id);
    let again = read::<Register>(&write::<Register>(&registers)).unwrap_or_else(|error| panic!("{error}"));
    assert_eq!(again.operations(), registers.operations());

    let mut strings = History::new();
    let id = strings.invoke(1, "k", StringsInput::Append("ab".into()), 1);
    strings.done(id, 2, StringsOutput::Length(2));
    strings.invoke(2, "k", StringsInput::Put("c".into()), 3);
    let again = read::<Strings>(&write::<Strings>(&strings)).unwrap_or_else(|error| panic!("{error}"));
    assert_eq!(again.operations(), strings.operations());

    let mut counters = History::new();
    let id = counters.invoke(1, "k", CounterInput::Add(-2), 1);
    counters.done(id, 2, CounterOutput(-2));
    let text = write::<Counter>(&counters);
    let again = read::<Counter>(&text).unwrap_or_else(|error| panic!("{error}"));
    assert_eq!(again.operations(), counters.operations());
    assert!(verdict(&text).is_valid());
}

#[test]
fn rejects_invalid_input() {
    let invoke = r#"{"event":"invoke","id":0,"process":3,"time":1,"key":"a","input":"read"}"#;
    let table = [
        (String::new(), 1, "the header is missing"),
        ("{}\n".to_owned(), 1, "missing field"),
        (HEADER.replace('1', "2"), 1, "version 2, expected \"consort\" version 1"),
        (HEADER.replace("register", "queue"), 1, "unknown model \"queue\""),
        (
            HEADER.replace('}', ",\"checks\":[\"monotonic\"]}"),
            1,
            "the check \"sums never decrease\" does not apply to the model \"register\"",
        ),
        (format!("{HEADER}{{\n"), 2, "EOF"),
        (format!("{HEADER}{invoke},"), 2, "trailing characters"),
        (
            format!("{HEADER}{invoke}\n{}", r#"{"event":"done","id":0,"time":0,"output":{"value":null}}"#),
            3,
            "operation 0 ends before it is invoked",
        ),
        (format!("{HEADER}{}\n", invoke.replace("read", "peek")), 2, "unknown variant `peek`"),
        (format!("{HEADER}{invoke}\n\n{invoke}\n"), 4, "operation 0 is already in flight"),
        (
            format!("{HEADER}{}\n", r#"{"event":"refused","id":7,"time":1}"#),
            2,
            "operation 7 is not in flight",
        ),
    ];
    for (text, line, reason) in table {
        let error = run_checks(&text, Budget::default()).expect_err(&text);
        assert_eq!(error.line, line, "{error}");
        assert!(error.reason.contains(reason), "{error}");
    }
    let error = read::<Counter>(HEADER).expect_err("another model");
    assert_eq!(error.to_string(), "line 1: the model is \"register\", expected \"counter\"");
}

const WRITES: &str = r#"{"history":"consort","version":1,"model":"writes","checks":["durable"]}"#;
const REPLICAS: &str = r#"{"history":"consort","version":1,"model":"replicas","checks":["convergent"]}"#;
const WRITE: &str = r#"{"event":"invoke","id":0,"process":1,"time":1,"key":"a","input":{"write":"x"}}"#;

fn verdict_name(text: &str) -> &'static str {
    run_checks(text, Budget::default()).unwrap_or_else(|error| panic!("{error}"))[0].1.name()
}

/// In each file the last line decides the verdict.
#[test]
fn line_endings_and_bom_do_not_change_the_verdict() {
    let stale_read = [
        HEADER.trim_end(),
        WRITE,
        r#"{"event":"done","id":0,"time":2,"output":"written"}"#,
        r#"{"event":"invoke","id":1,"process":1,"time":3,"key":"a","input":"read"}"#,
        r#"{"event":"done","id":1,"time":4,"output":{"value":null}}"#,
    ];
    let held = [
        WRITES,
        r#"{"write":{"key":"a","value":"1","ended":"acknowledged"}}"#,
        r#"{"held":{"key":"a","value":"1"}}"#,
    ];
    let diverged = [
        REPLICAS,
        r#"{"group":"g","replica":"1","digest":"a"}"#,
        r#"{"group":"g","replica":"2","digest":"b"}"#,
    ];
    for (lines, expected) in [(&stale_read[..], "invalid"), (&held, "valid"), (&diverged, "invalid")] {
        for (bom, separator, end) in [("", "\n", ""), ("\u{feff}", "\n", "\n"), ("\u{feff}", "\r\n", " ")] {
            let text = format!("{bom}{}{end}", lines.join(separator));
            assert_eq!((verdict_name(&text), truncated_line(&text)), (expected, None), "{text}");
        }
        let cut_off = format!("{}\n{{\"eve", lines.join("\n"));
        assert_eq!((verdict_name(&cut_off), truncated_line(&cut_off)), (expected, Some(lines.len() + 1)));
    }
}

#[test]
fn a_history_with_nothing_to_check_is_not_valid() {
    let models =
        ["register", "counter", "strings", "transactions"].map(|model| HEADER.replace("register", model));
    let others = [
        HEADER.replace("register\"", "expiring\",\"checks\":[{\"expiring\":1}]"),
        format!("{HEADER}{WRITE}\n{}\n", r#"{"event":"refused","id":0,"time":2}"#),
        format!("{HEADER}{WRITE}\n"),
        format!("{WRITES}\n"),
        format!("{WRITES}\n{}\n", r#"{"write":{"key":"a","value":"1","ended":"unknown"}}"#),
        format!("{REPLICAS}\n"),
        format!("{REPLICAS}\n{}\n", r#"{"group":"g","replica":"1","digest":"a"}"#),
    ];
    for text in models.iter().chain(&others) {
        assert_eq!(verdict_name(text), "unknown", "{text}");
    }
}
