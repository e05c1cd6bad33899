//! Tests that binary names are escaped in every output, and that secrets stay out of error messages.

use std::collections::BTreeSet;
use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;

use consort_testing::http;

use super::harness::{Dev, Folder, eventually, free_base_port, send, signal};

const HOSTILE: &str = "a\nforged\x1b[2J\u{9b},ack=none\"<b>";
const SHOWN: &str = r"a\nforged\x1b[2J\u009b";

fn consort(arguments: &[&str]) -> String {
    let output = crate::command().args(arguments).output().expect("it starts");
    String::from_utf8([output.stdout, output.stderr].concat()).expect("it is UTF-8")
}

fn exchange(port: u16, request: &[u8]) -> String {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).expect("it listens");
    stream.write_all(request).expect("it reads");
    let mut reply = String::new();
    stream.read_to_string(&mut reply).expect("it is UTF-8");
    reply
}

#[track_caller]
fn assert_escaped(output: &str, shown: &str) {
    assert!(
        output.lines().all(|line| !line.starts_with("forged") && !line.contains(char::is_control)),
        "{output}"
    );
    assert!(output.contains(shown), "no {shown} in {output}");
}

#[test]
fn prefix_cannot_forge_lines_or_inject_escapes() {
    let (folder, base) = (Folder::new("escaping"), free_base_port(3));
    let mut command = Dev::command(&folder, base, 3);
    command.args(["--set", "partitions=1", "--set", "storage.segment_bytes=1MiB"]);
    let dev = Dev::run(&mut command, &folder);
    let nodes = dev.wait_until_ready();
    let (port, address) = (base + 1, nodes[0].client.as_str());
    eventually("the keyspace is created", || {
        let reply =
            send(port, &["KEYSPACE", "CREATE", HOSTILE, "STRATEGY", "primary-replica", "ACK", "sync"]);
        reply.is_some_and(|reply| reply == "+OK" || reply.contains("already"))
    });
    for prefix in [r"\xfe", r"\xff"] {
        eventually("a binary prefix is created", || {
            let reply =
                exchange(port, format!("KEYSPACE CREATE \"{prefix}\" STRATEGY raft\r\nQUIT\r\n").as_bytes());
            reply.starts_with("+OK") || reply.contains("already")
        });
    }
    eventually("the keyspace serves", || send(port, &["DEL", HOSTILE]).is_some_and(|reply| reply == ":0"));

    assert_escaped(&send(port, &[HOSTILE]).unwrap(), r"a forged\x1b");
    assert_escaped(&send(port, &["KEYSPACE", "EXPLAIN", &format!("{HOSTILE}?")]).unwrap(), SHOWN);
    let info: String = (1..=3).filter_map(|node| send(base + node, &["INFO", "everything"])).collect();
    assert_escaped(&info, &format!(r"prefix={SHOWN}\x2cack\x3dnone"));
    let catalogue = consort(&["ctl", "--addr", address, "catalogue"]);
    assert_escaped(&catalogue, SHOWN);
    assert_escaped(&catalogue, r"\xff");
    assert_escaped(&consort(&["ctl", "--addr", address, "status"]), SHOWN);
    let json = consort(&["ctl", "--addr", address, "status", "--json"]);
    assert_escaped(&json, r"\u009b");
    serde_json::from_str::<serde_json::Value>(&json).expect("it stays JSON");

    let get = |path: &str| http::get(("127.0.0.1", port + 2000), path).expect("a response").text;
    let metrics = get("/metrics");
    assert_escaped(&metrics, r#"keyspace="\\xff""#);
    let series = metrics.lines().filter(|line| line.starts_with("consort_keyspace_info{"));
    let labels: BTreeSet<&str> = series.filter_map(|line| Some(line.rsplit_once(' ')?.0)).collect();
    assert_eq!(labels.len(), 4, "{metrics}");
    assert_escaped(&get("/api/state"), r"a\\nforged");

    let out = folder.path().join("report");
    let verify =
        ["verify", "--cluster", address, "--minutes", "0.02", "--rate", "50", "--out", out.to_str().unwrap()];
    assert_escaped(&consort(&verify), SHOWN);
    let page = fs::read_to_string(out.join("report.html")).expect("there is a report");
    assert_escaped(&page, "&quot;&lt;b&gt;");

    nodes[1..].iter().for_each(|node| signal("-KILL", node.pid.expect("it runs")));
    let log = || fs::read_to_string(folder.path().join("n1").join("log")).expect("there is a log");
    eventually("the keyspace's outage is logged", || {
        log().lines().any(|line| line.contains("forged") && line.contains("writes refused"))
    });
    assert_escaped(&log(), SHOWN);
}

#[test]
fn names_in_a_history_are_escaped() {
    let folder = Folder::new("escaped-history");
    let file = folder.path().join("history.jsonl");
    let state = |digest| serde_json::json!({ "group": HOSTILE, "replica": HOSTILE, "digest": digest });
    let header = r#"{"history":"consort","version":1,"model":"replicas","checks":["convergent"]}"#;
    fs::write(&file, format!("{header}\n{}\n{}\n", state("1"), state("2"))).unwrap();
    assert_escaped(&consort(&["check", file.to_str().unwrap()]), r"a\nforged");
}

#[test]
fn command_line_errors_hide_secrets() {
    let folder = Folder::new("secrets");
    let file = folder.path().join("consort.toml");
    fs::write(&file, "password = hunter2\n").unwrap();
    let (file, data) = (file.to_str().unwrap(), folder.path().to_str().unwrap());
    let base = free_base_port(3).to_string();
    let url = format!("redis://:hunter2@127.0.0.1:{base}");
    for arguments in [
        &["config", "--config", file][..],
        &["config", "--set", "password hunter2"],
        &["config", "--set", "password", "hunter2"],
        &["config", "--set", "password=a", "hunter2"],
        &["config", "--password=hunter2"],
        &["server", "--join", &url],
        &["init", "--set", &format!("nodes={url}")],
        &["ctl", "--addr", &url, "status"],
        &["ctl", "--password", "a", "hunter2"],
        &["verify", "--cluster", &url, "--out", data],
        &["dev", "--data", data, "--base-port", &base, "--set", "password:hunter2"],
        &["dev", "--data", data, "--base-port", &base, "--set", "pass word=hunter2"],
    ] {
        let output = consort(arguments);
        assert!(output.contains("error:") || output.contains("consort:"), "{arguments:?}: {output}");
        assert!(!output.contains("hunter2"), "{arguments:?}: {output}");
    }
}
