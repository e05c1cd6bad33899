//! End-to-end tests of `consort verify` and `consort check`, with real processes and faults.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Output;

use consort_testing::Folder;
use serde_json::Value as Json;

fn consort(arguments: &[&str]) -> Output {
    crate::command().args(arguments).output().expect("it runs")
}

fn output_text(output: &Output) -> String {
    format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr))
}

fn histories(folder: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(folder).expect("histories").map(|entry| entry.expect("an entry").path());
    let mut files = Vec::new();
    for path in entries {
        if path.is_dir() {
            files.extend(histories(&path));
        } else if path.extension().is_some_and(|extension| extension == "jsonl") {
            files.push(path);
        }
    }
    files
}

#[test]
#[ignore = "long: ./test verify"]
fn local_cluster_keeps_its_guarantees_under_faults() {
    let parent = Folder::new("local");
    let folder = parent.join("out");
    let out = folder.to_str().expect("a path");
    // Use only short faults, so that several fit in the run.
    let faults = "kill,isolate,pause,corrupt,drop connections,failover,kill all";
    let output = consort(&[
        "verify",
        "--minutes",
        "0.5",
        "--seed",
        "5",
        "--rate",
        "600",
        "--faults",
        faults,
        "--out",
        out,
        "--base-port",
        "8200",
    ]);
    let text = output_text(&output);
    assert!(output.status.success(), "{text}");
    assert!(text.contains("the backup shows one moment"), "{text}");
    let report = fs::read_to_string(folder.join("report.json")).expect("a report");
    let report: Json = serde_json::from_str(&report).expect("JSON");
    // A failover may be refused during another fault, and a busy machine may leave a check without evidence.
    let is_complete = report["left_out"].as_array().expect("a list").is_empty();
    let headline = if is_complete { "every guarantee held" } else { "incomplete: no violation was found" };
    assert!(report["held"] == is_complete && text.contains(headline), "{text}");
    let planned = fs::read_to_string(folder.join("plan.json")).expect("a plan").matches("at_ms").count();
    assert!(report["operations"].as_u64().expect("a number") > 5_000, "{text}");
    assert!(report["faults"].as_array().expect("faults").len() >= planned.max(2), "{text}");
    assert!(report["verdicts"]["valid"].as_u64().expect("a number") > 60, "{text}");
    let page = fs::read_to_string(folder.join("report.html")).expect("a page");
    assert!(page.contains(headline) && page.contains("<svg") && !page.contains("http://localhost"));
    assert!(!folder.join("nodes").exists(), "the nodes' folders are removed after a successful run");

    // Checking the history files gives the same verdicts. They omit keys with permitted write loss.
    let files = histories(&folder.join("histories"));
    let files: Vec<&str> = files.iter().filter_map(|path| path.to_str()).collect();
    assert!(files.len() > 25, "{files:?}");
    let checked = consort(&[&["check"], files.as_slice()].concat());
    assert!(checked.status.success(), "{}", output_text(&checked));
    assert!(output_text(&checked).contains("writes follow reads: valid"), "{}", output_text(&checked));
}

#[test]
#[ignore = "long: ./test verify"]
fn network_partition_matches_the_prediction() {
    let folder = Folder::new("foretold");
    let (out, plan) = (folder.to_str().expect("a path"), folder.join("given.json"));
    let given = r#"[{"at_ms": 2000, "lasts_ms": 9000, "fault": "isolate", "node": 1}]"#;
    fs::write(&plan, given).expect("a plan");
    let plan = plan.to_str().expect("a path");
    let output = consort(&[
        "verify",
        "--minutes",
        "0.25",
        "--keyspaces",
        "default,sync,multi,peers,near",
        "--plan",
        plan,
        "--out",
        out,
        "--base-port",
        "27000",
    ]);
    let text = output_text(&output);
    assert!(output.status.success(), "{text}");
    let compared = text.lines().filter(|line| line.contains("predicted (over 1 faults)"));
    assert_eq!(compared.count(), 5, "{text}");
    assert!(text.contains("failures raise an alarm"), "{text}");
    assert!(text.contains("alarms end after the recovery") || text.contains("the end of alarms"), "{text}");
}

#[test]
#[ignore = "long: ./test verify"]
fn loss_of_a_region_matches_the_prediction() {
    let folder = Folder::new("regions");
    let (out, plan) = (folder.to_str().expect("a path"), folder.join("given.json"));
    let given = r#"[{"at_ms": 1000, "lasts_ms": 9000, "fault": "cut-region", "region": "us"}]"#;
    fs::write(&plan, given).expect("a plan");
    let options = "verify --regions eu=3,us=1 --rtt 80ms --minutes 12s --seed 4 --rate 300 --base-port 27200 \
                   --keyspaces default,placed,spanning";
    let files = ["--plan", plan.to_str().expect("a path"), "--out", out];
    let output = consort(&Vec::from_iter(options.split_whitespace().chain(files)));
    let text = output_text(&output);
    assert!(output.status.success(), "{text}");
    assert_eq!(text.matches("predicted (over 1 faults)").count(), 3, "{text}");
    assert!(text.contains("no node outside its regions"), "{text}");
}

#[test]
#[ignore = "long: ./test verify"]
fn two_sites_lose_no_write_in_a_disaster() {
    let folder = Folder::new("disaster");
    let options = "verify --regions east=2,west=2 --rtt 20ms --disaster --minutes 10s --seed 5 --rate 200 \
                   --base-port 27900 --out";
    let output = consort(&Vec::from_iter(options.split_whitespace().chain(folder.to_str())));
    let text = output_text(&output);
    assert!(output.status.success(), "{text}");
    assert!(text.contains("the switchover paused for") && text.contains("strictly serializable"), "{text}");
}

#[test]
#[ignore = "long: ./test verify"]
fn slow_failover_fails_the_check_of_availability() {
    let folder = Folder::new("lasting");
    let (out, plan) = (folder.to_str().expect("a path"), folder.join("given.json"));
    let given = r#"[{"at_ms": 500, "lasts_ms": 7000, "fault": "lasting", "kind": "mute", "node": 0}]"#;
    fs::write(&plan, given).expect("a plan");
    let options = "verify --minutes 3s --seed 2 --rate 50 --base-port 27400 --keyspaces default --workloads writes \
                   --set timing.election_timeout=8s --set timing.request_timeout=30s";
    let files = ["--plan", plan.to_str().expect("a path"), "--out", out];
    let mut reports = String::new();
    for _ in 0..5 {
        let output = consort(&Vec::from_iter(options.split_whitespace().chain(files)));
        let text = output_text(&output);
        assert!(!text.contains("every guarantee held"), "{text}");
        // A busy machine is a reason to repeat the run, but never to pass.
        if !text.contains("availability is not checked") {
            return assert!(!output.status.success() && text.contains("needlessly unavailable"), "{text}");
        }
        reports += &text;
    }
    panic!("availability was never checked:\n{reports}");
}

#[test]
#[ignore = "long: ./test verify"]
fn cluster_recovers_from_a_burst_and_a_narrow_link() {
    let folder = Folder::new("overload");
    let (out, plan) = (folder.to_str().expect("a path"), folder.join("given.json"));
    let given = r#"[{"at_ms": 0, "lasts_ms": 8000, "fault": "lasting", "kind": "burst", "node": 0},
                    {"at_ms": 8000, "lasts_ms": 7000, "fault": "lasting", "kind": "narrow", "node": 0}]"#;
    fs::write(&plan, given).expect("a plan");
    let options = "verify --minutes 3s --seed 2 --rate 100 --base-port 27600 --workloads writes \
                   --keyspaces default,sync,multi,peers";
    let files = ["--plan", plan.to_str().expect("a path"), "--out", out];
    let output = consort(&Vec::from_iter(options.split_whitespace().chain(files)));
    let text = output_text(&output);
    assert!(output.status.success(), "{text}");
    let excused = text.matches("availability is not checked").count();
    assert_eq!(text.matches("the longest wait was").count() + excused, 2, "{text}");
    assert!(!text.contains("it is promised from"), "{text}");
}

#[test]
fn invalid_history_fails_the_check() {
    let folder = Folder::new("check");
    let path = folder.join("stale.jsonl");
    let lines = [
        r#"{"history":"consort","version":1,"model":"register","checks":["regular","monotonic_reads"]}"#,
        r#"{"event":"invoke","id":0,"process":1,"time":0,"key":"a","input":{"write":"x"}}"#,
        r#"{"event":"done","id":0,"time":1,"output":"written"}"#,
        r#"{"event":"invoke","id":1,"process":2,"time":2,"key":"a","input":"read"}"#,
        r#"{"event":"done","id":1,"time":3,"output":{"value":null}}"#,
        "",
    ];
    fs::write(&path, lines.join("\n")).expect("a file");
    let output = consort(&["check", path.to_str().expect("a path")]);
    let text = output_text(&output);
    assert_eq!(output.status.code(), Some(1), "{text}");
    assert!(
        text.contains("regular: invalid: stale read") && text.contains("monotonic reads: valid"),
        "{text}"
    );
    let missing = consort(&["check", "/nowhere.jsonl"]);
    assert!(!missing.status.success() && output_text(&missing).contains("cannot read /nowhere.jsonl"));
}

#[test]
fn invalid_arguments_are_refused() {
    let parent = Folder::new("refused");
    let folder = parent.join("out");
    let out = folder.to_str().expect("a path");
    let table: [(&[&str], &str); 4] = [
        (&["--cluster", "127.0.0.1:1"], "cannot connect to 127.0.0.1:1"),
        (&["--local", "--cluster", "127.0.0.1:1"], "cannot be used with"),
        (&["--binary", "/nowhere/consort"], "cannot start n1"),
        (&["--env", "nothing"], "accepted: NAME=VALUE"),
    ];
    for (arguments, expected) in table {
        let output = consort(&[&["verify", "--out", out, "--base-port", "9000"], arguments].concat());
        assert!(!output.status.success());
        assert!(output_text(&output).contains(expected), "{}", output_text(&output));
    }
}
