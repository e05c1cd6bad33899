//! What an operator can learn afterwards: the events and charts of earlier runs, and `consort ctl report`.

use std::fs;
use std::process::Command;

use consort_testing::{FOUND, http};
use serde_json::Value;

use crate::lost_quorum::{ctl, until_ok, wait_for_log};
use crate::releases::cluster::{Cluster, eventually};

fn started(nodes: usize, flags: &[&str]) -> Cluster {
    let mut cluster = Cluster::with_nodes(crate::binary(), nodes);
    (0..nodes).for_each(|node| cluster.start(node, &[&[FOUND], flags].concat()));
    (0..nodes).for_each(|node| drop(until_ok(&cluster, node, "SET k v")));
    cluster
}

fn wait_for_file(cluster: &Cluster, name: &str, expected: &str) -> String {
    eventually(expected, || {
        let text = fs::read_to_string(cluster.folder.join("n1").join(name)).unwrap_or_default();
        if text.contains(expected) && text.ends_with('\n') { Ok(text) } else { Err(text) }
    })
}

fn events_with(cluster: &Cluster, expected: &str) -> String {
    eventually(expected, || match ctl(cluster, 0, "events").1 {
        events if events.contains(expected) => Ok(events),
        events => Err(events),
    })
}

fn get(cluster: &Cluster, path: &str) -> Value {
    serde_json::from_str(http::get(cluster.admin_address(0), path).unwrap().body()).unwrap()
}

#[test]
fn events_and_charts_survive_a_kill_a_stop_and_damage() {
    let mut cluster = started(1, &[]);
    for command in ["CLIENT PAUSE 1 WRITE", "CONSORT NOTE first", "CONSORT NOTE second"] {
        until_ok(&cluster, 0, command);
    }
    wait_for_file(&cluster, "events", "NOTE second");
    wait_for_file(&cluster, "charts", "(default)");
    let first_rate = |cluster: &Cluster| {
        get(cluster, "/api/history/1h")["keyspaces"]["(default)"]["commands_per_second"][0].as_f64().unwrap()
    };
    let rate = first_rate(&cluster);
    cluster.nodes[0].kill();
    let damaged = wait_for_file(&cluster, "events", "").replace("first", "frost") + "0123 torn";
    fs::write(cluster.folder.join("n1/events"), damaged).unwrap();
    cluster.start(0, &[]);
    until_ok(&cluster, 0, "SET k v");
    let events = events_with(&cluster, "the previous run recorded no stop");
    assert!(events.contains("CLIENT PAUSE 1 WRITE") && !events.contains("frost"), "{events}");
    assert_eq!(first_rate(&cluster), rate);
    assert_eq!(get(&cluster, "/api/history/24h")["step_ms"], 288_000);
    let shown = get(&cluster, "/api/state")["events"].to_string();
    assert!(shown.contains("recorded no stop") && !shown.contains("NOTE"), "{shown}");

    wait_for_file(&cluster, "events", "recorded no stop");
    cluster.nodes[0].signal("-TERM");
    assert!(cluster.nodes[0].wait().success());
    fs::write(cluster.folder.join("n1/charts"), [0xff; 5000]).unwrap();
    cluster.start(0, &[]);
    let events = events_with(&cluster, "stopped");
    let counts =
        ["NOTE second", "started release", "recorded no stop"].map(|text| events.matches(text).count());
    assert_eq!(counts, [1, 3, 1], "{events}");
}

#[test]
fn events_wait_in_memory_for_a_full_slow_or_hung_disk() {
    let cluster = started(1, &[]);
    for fault in ["NOGROW", "SLOW 60000", "HANG"] {
        until_ok(&cluster, 0, &format!("CONSORT FAULT DISK {fault}"));
        match fault {
            "NOGROW" => wait_for_log(&cluster, 0, "cannot save the events and charts"),
            // Time for the writer to get stuck.
            _ => std::thread::park_timeout(std::time::Duration::from_secs(1)),
        }
        let note = format!("CONSORT NOTE during-{}", &fault[..4]);
        until_ok(&cluster, 0, &note);
        events_with(&cluster, &note);
        until_ok(&cluster, 0, "CONSORT FAULT HEAL");
        assert_eq!(wait_for_file(&cluster, "events", &note).matches("during-NOGR").count(), 1);
    }
}

#[test]
fn joins_splits_and_backups_are_listed_once() {
    let mut cluster = started(1, &[]);
    let nodes =
        [0, 1].map(|n| format!("n{}={}/{}", n + 1, cluster.client_address(n), cluster.peer_address(n)));
    let nodes = format!("nodes={}", nodes.join(","));
    cluster.nodes[0].terminate();
    assert!(cluster.nodes[0].wait().success());
    cluster.start(0, &["--set", &nodes]);
    until_ok(&cluster, 0, "SET k v");
    let backups = cluster.folder.join("backups");
    let arguments = ["backup", "create", "--addr", &cluster.client_address(0)];
    assert!(crate::command().args(arguments).arg(backups).output().unwrap().status.success());
    cluster.start(1, &["--set", &nodes]);
    until_ok(&cluster, 1, "SET k v");
    until_ok(&cluster, 0, "NODE SETTING partitions 3");
    let expected = ["a backup stored the restore point", "node n2 joined", "partition 2 was split from"];
    expected.iter().for_each(|text| drop(wait_for_file(&cluster, "events", text)));
    // A restart reads these changes from the log again.
    cluster.nodes[0].kill();
    cluster.start(0, &[]);
    until_ok(&cluster, 0, "SET k v");
    for events in [events_with(&cluster, "no stop"), wait_for_file(&cluster, "events", "no stop")] {
        assert_eq!(expected.map(|text| events.matches(text).count()), [1; 3], "{events}");
    }
}

#[test]
fn a_report_covers_the_reachable_nodes_and_names_no_key_value_or_secret() {
    let mut cluster = started(3, &["--set", "admin_password=private-admin"]);
    for command in [
        "CONFIG SET slowlog-log-slower-than 0",
        "KEYSPACE FEED private-key TO private-stream",
        "SET private-key private-value",
        "MSET private:a 1 private:b 2",
        "ACL SETUSER private-user on >private-password ~private-key +@all",
        "CONSORT NOTE private-note",
        "CLIENT SETNAME private-client",
    ] {
        until_ok(&cluster, 0, command);
    }
    cluster.request(0, "EVAL return(redis.error_reply('PRIVATE\\32x')) 0").unwrap_err();
    eventually("the feed's metrics", || {
        let reply = format!("{:?}", cluster.request(0, "CONSORT REPORT")?);
        reply.contains("private-stream").then_some(()).ok_or(reply)
    });
    cluster.nodes[2].kill();
    events_with(&cluster, "n3 cannot be reached from here");
    until_ok(&cluster, 0, "CONFIG SET requirepass private-login");
    let file = cluster.folder.join("report.tar.gz");
    let command = format!("--password private-login report {}", file.display());
    let printed = eventually("a report of two nodes", || {
        let _ = fs::remove_file(&file);
        match ctl(&cluster, 0, &command) {
            (true, text) if text.matches("WARNING: files").count() == 1 => Ok(text),
            (_, text) => Err(text),
        }
    });
    assert!(printed.contains("node n3 are missing") && printed.contains("2 of 3 nodes"), "{printed}");
    assert!(!ctl(&cluster, 0, &command).0, "the file exists");

    cluster.extract(&file);
    let read = |name: &str| fs::read_to_string(cluster.folder.join("consort-report").join(name)).unwrap();
    assert!(read("summary.json").contains("node n3 are missing"));
    for (name, expected) in [
        ("n1/status.json", "node n1 cannot reach"),
        ("n1/catalogue.json", "\"strategy\": \"raft\""),
        ("n1/events.json", "acl|setuser"),
        ("n1/info.txt", "cmdstat_set:calls="),
        ("n1/parameters.json", "\"slowlog-log-slower-than\": \"0\""),
        ("n1/metrics.txt", "consort_alarm{name=\"ConsortPeerUnreachable\"} 1"),
        ("n1/charts.json", "\"24h\""),
        ("n2/config.toml", "name = \"n2\""),
    ] {
        assert!(read(&format!("nodes/{name}")).contains(expected), "{name} lacks {expected}");
    }
    let all = Command::new("tar").arg("-xzOf").arg(&file).output().unwrap().stdout;
    let folder = cluster.folder.path().to_string_lossy();
    for line in String::from_utf8(all).unwrap().replace(&*folder, "").to_lowercase().lines() {
        assert!(!line.contains("private") && !line.contains("secret of the fixture"), "{line}");
    }
}
