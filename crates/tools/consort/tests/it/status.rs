//! What an operator is told under faults: `ctl status`, the probes, `can-stop` and the audit trail.
#![allow(clippy::disallowed_methods)]

use std::fs;
use std::time::{Duration, Instant};

use consort_testing::{FOUND, http};

use crate::lost_quorum::{FLAG, ctl, until_ok, wait_until_healthy};
use crate::releases::cluster::{Cluster, eventually, request};

fn started() -> Cluster {
    started_with(&[FOUND])
}

fn started_with(flags: &[&str]) -> Cluster {
    let mut cluster = Cluster::with_nodes(crate::binary(), 3);
    cluster.nodes[0].reconfigure("partitions = 2", "partitions = 1");
    (0..3).for_each(|node| cluster.start(node, flags));
    until_ok(&cluster, 1, "SET k v");
    wait_until_healthy(&cluster, 0);
    cluster
}

/// Waits until `ctl status`, asked through `node`, fails and contains all these texts.
fn wait_for_alarms(cluster: &Cluster, node: usize, texts: &[&str]) {
    eventually(texts[0], || match ctl(cluster, node, "status") {
        (false, report) if texts.iter().all(|text| report.contains(text)) => Ok(()),
        (_, report) => Err(report),
    });
}

fn get(cluster: &Cluster, node: usize, path: &str) -> (u16, String) {
    let response = http::get(cluster.admin_address(node), path).unwrap();
    (response.status().unwrap(), response.body().to_owned())
}

fn wait_for_page(cluster: &Cluster, node: usize, path: &str, status: u16, text: &str) {
    eventually(path, || match get(cluster, node, path) {
        (found, body) if found == status && body.contains(text) => Ok(()),
        other => Err(format!("{other:?}")),
    });
}

#[test]
fn a_busy_node_is_not_called_down() {
    let cluster = started_with(&[FOUND, "--set", "workers=1"]);
    cluster.request(0, "CONFIG SET busy-reply-threshold 8000 LOCAL").unwrap();
    // Its report of the load is then too long for a short response.
    (0..5).for_each(|number| _ = until_ok(&cluster, 0, &format!("SET {number:0600} v")));
    let mut caller = std::net::TcpStream::connect(cluster.client_address(0)).unwrap();
    std::io::Write::write_all(&mut caller, b"EVAL while(1)do--[[]]end 0\r\n").unwrap();
    wait_for_alarms(&cluster, 1, &["node n1 is up but busy"]);
    for node in [1, 0] {
        wait_for_alarms(&cluster, node, &["node n1 is busy running a script [ConsortLongScript]"]);
        let (is_ok, top) = ctl(&cluster, node, "top --once");
        assert!(is_ok && !top.contains("WARNING"), "{top}");
    }
}

#[test]
fn a_cut_off_node_raises_alarms_and_alone_may_stop() {
    let cluster = started();
    assert!(ctl(&cluster, 0, "status").1.contains("node failures tolerated: 1 of 1"));
    assert!(ctl(&cluster, 0, "node can-stop n2 --wait --timeout 60s").0);
    // With `OUT` it still hears its peers, and learns of the fault only from them.
    for cut in ["CONSORT FAULT CUT n1 n2", "CONSORT FAULT CUT n1 n2 OUT"] {
        cluster.request(2, cut).unwrap();
        let alarms =
            ["node n3 cannot reach n1, n2 [ConsortPeerUnreachable]", "tolerated: 0 of 1", "n3 cannot serve"];
        wait_for_alarms(&cluster, 2, &alarms);
        eventually("one headline", || {
            let report = ctl(&cluster, 2, "status").1;
            // A loaded machine may add causes of its own.
            let is_of_load =
                |line: &&str| ["(starved)", "-slow)", "overloaded"].iter().any(|text| line.contains(text));
            let headlines = report.lines().filter(|line| line.starts_with("ALARM") && !is_of_load(line));
            headlines.eq([format!("ALARM: {}", alarms[0])]).then_some(()).ok_or(report)
        });
        wait_for_page(&cluster, 2, "/health/serving", 503, "");
        wait_for_page(&cluster, 0, "/metrics", 200, "consort_alarm{name=\"ConsortPeerUnreachable\"} 1");
        let (can_stop, text) = ctl(&cluster, 0, "node can-stop n2");
        assert!(!can_stop && text.contains("the default keyspace refuses commands without"), "{text}");
        let (can_stop, text) = ctl(&cluster, 2, "node can-stop n3 --wait --timeout 60s");
        assert!(can_stop, "{text}");
        cluster.request(2, "CONSORT FAULT HEAL").unwrap();
        assert!(ctl(&cluster, 0, "node can-stop n2 --wait --timeout 60s").0);
        wait_until_healthy(&cluster, 2);
    }
    let events = ctl(&cluster, 0, "events --kind alarm").1;
    assert!(
        events.contains("cannot reach n3") && events.contains("ConsortPeerUnreachable has ended"),
        "{events}"
    );
}

#[test]
fn a_disk_that_hangs_on_an_idle_node_fails_every_probe() {
    let cluster = started();
    cluster.request(2, "CONSORT FAULT DISK HANG").unwrap();
    assert!(!ctl(&cluster, 0, "node can-stop n2").0, "also before the alarm");
    wait_for_alarms(&cluster, 0, &["node n3 is unfit (disk-stalled)"]);
    wait_for_page(&cluster, 0, "/api/state", 200, "\"tolerated_failures\":0");
    for path in ["/health/serving", "/health/ready", "/health/live"] {
        wait_for_page(&cluster, 2, path, 503, "disk-stalled");
    }
    wait_for_page(&cluster, 0, "/api/state", 200, "node n3 is unfit (disk-stalled)");
    assert!(!ctl(&cluster, 0, "node can-stop n2").0);
    cluster.request(2, "CONSORT FAULT HEAL").unwrap();
    wait_until_healthy(&cluster, 0);
    wait_for_page(&cluster, 2, "/health/live", 200, "alive");
}

/// Checks for some seconds that the nodes answer `command` and pass their probes.
fn assert_probes_pass(cluster: &Cluster, nodes: &[usize], command: &str, seconds: u64) {
    let until = Instant::now() + Duration::from_secs(seconds);
    nodes.iter().for_each(|node| wait_for_page(cluster, *node, "/health/serving", 200, ""));
    while Instant::now() < until {
        for (node, path) in
            nodes.iter().flat_map(|node| [(*node, "/health/serving"), (*node, "/health/live")])
        {
            let (status, reason) = get(cluster, node, path);
            assert_eq!(status, 200, "{path} of node {node}: {reason}");
        }
        std::thread::sleep(Duration::from_millis(250));
    }
    nodes.iter().for_each(|node| drop(until_ok(cluster, *node, command)));
}

/// Returns a cluster that n1 leads and whose logs are idle. No disk could store the votes of an election, so
/// a loaded machine must cause none.
fn idle() -> Cluster {
    let cluster = started_with(&[FOUND, "--set", "timing.election_timeout=1500ms"]);
    wait_until_leading(&cluster, 1);
    until_ok(&cluster, 0, "KEYSPACE CREATE m: STRATEGY multi-primary");
    until_ok(&cluster, 0, "SET m:k v");
    wait_until_healthy(&cluster, 0);
    // The log syncs its last records within this time.
    std::thread::sleep(Duration::from_secs(2));
    cluster
}

fn wait_until_leading(cluster: &Cluster, count: usize) {
    eventually("the leadership", || match format!("{:?}", cluster.request(0, "INFO consort")?) {
        info if info.contains(&format!("partitions_led:{count}")) => Ok(()),
        info => Err(info),
    });
}

#[test]
fn disks_that_all_hang_fail_no_probe() {
    let cluster = idle();
    (0..3).for_each(|node| drop(cluster.request(node, "CONSORT FAULT DISK HANG").unwrap()));
    wait_for_alarms(&cluster, 0, &["n1 is unfit", "n2 is unfit", "n3 is unfit"]);
    assert_probes_pass(&cluster, &[0, 1, 2], "GET k", 11);
}

#[test]
fn a_full_leader_keeps_serving_reads_if_the_idle_disks_are_full_too() {
    let cluster = idle();
    (0..3).for_each(|node| drop(cluster.request(node, "CONSORT FAULT DISK FULL").unwrap()));
    // Only the leader's log finds out, because this write is stored before it is sent.
    cluster.request(0, "SET m:k w").unwrap_err();
    eventually("the followers' logs", || {
        let info = format!("{:?}", cluster.request(1, "INFO consort")?)
            + &format!("{:?}", cluster.request(2, "INFO consort")?);
        info.contains("disk_full:1").then_some(()).ok_or(info)
    });
    wait_for_alarms(&cluster, 0, &["n1: the disk is full", "n3: the disk is full", "tolerated: 0 of 1"]);
    assert_probes_pass(&cluster, &[0, 1, 2], "GET k", 3);
}

#[test]
fn sites_that_are_apart_pass_their_probes_also_after_a_restart() {
    let mut cluster = Cluster::with_nodes(crate::binary(), 4);
    (0..4).for_each(|node| cluster.start(node, &[FOUND]));
    until_ok(&cluster, 0, "KEYSPACE CREATE m: STRATEGY multi-primary REPLICAS 4");
    (0..4).for_each(|node| drop(until_ok(&cluster, node, "KEYSPACE INFO m:")));
    wait_until_healthy(&cluster, 0);
    (0..2).for_each(|node| drop(cluster.request(node, "CONSORT FAULT CUT n3 n4").unwrap()));
    wait_for_page(&cluster, 2, "/health/ready", 503, "");
    assert_probes_pass(&cluster, &[0, 1, 2, 3], "INCR m:count", 4);
    cluster.nodes[2].kill();
    cluster.start(2, &[]);
    until_ok(&cluster, 2, "INCR m:count");
    wait_for_page(&cluster, 2, "/health/ready?allow=outage", 200, "");
    assert_eq!(get(&cluster, 2, "/health/ready").0, 503);
}

#[test]
fn errors_of_an_idle_disk_raise_an_alarm_and_keep_the_others_running() {
    let cluster = idle();
    // A leader would soon write in order to hand over, and a failed sync of the log ends the process.
    let elected = |node: &usize| {
        let log = cluster.nodes[*node].log();
        log.lines().rfind(|line| line.contains("the leader partition=\"catalogue\"")).map(String::from)
    };
    let node = (1..3).min_by_key(elected).unwrap();
    let (name, other) = if node == 1 { ("n2", "n3") } else { ("n3", "n2") };
    for (fault, alarm) in
        [("FAIL", " cannot write to its disk: Input/output"), ("NOGROW", ": the disk is full")]
    {
        cluster.request(node, &format!("CONSORT FAULT DISK {fault}")).unwrap();
        assert!(!ctl(&cluster, 0, &format!("node can-stop {other}")).0, "{fault}");
        wait_for_alarms(&cluster, 0, &[&format!("{name}{alarm}"), "tolerated: 0 of 1"]);
        assert!(ctl(&cluster, 0, &format!("node can-stop {name} --wait --timeout 60s")).0, "{fault}");
        cluster.request(node, "CONSORT FAULT HEAL").unwrap();
        wait_until_healthy(&cluster, 0);
    }
}

#[test]
fn a_forced_recovery_leaves_an_alarm_until_fewer_copies_are_configured() {
    let mut cluster = started();
    cluster.kill_all();
    cluster.start(0, &[FLAG]);
    until_ok(&cluster, 0, "SET k w");
    let alarm = "only 1 of 3 copies exist of the default keyspace [ConsortTooFewCopies]";
    wait_for_alarms(&cluster, 0, &[alarm, "tolerated: 0 of 1"]);
    wait_for_page(&cluster, 0, "/health/ready", 200, "");
    until_ok(&cluster, 0, "NODE SETTING replication-factor 1");
    wait_until_healthy(&cluster, 0);
}

#[test]
fn an_idle_leader_with_a_hung_disk_is_replaced_before_the_next_write() {
    let cluster = started();
    wait_until_leading(&cluster, 1);
    // The log syncs its last records within this time.
    std::thread::sleep(Duration::from_secs(2));
    cluster.request(0, "CONSORT FAULT DISK HANG").unwrap();
    wait_until_leading(&cluster, 0);
    cluster.request(1, "SET k w").unwrap();
}

#[test]
fn a_node_behind_slow_links_counts_as_failed() {
    let cluster = started();
    cluster.request(2, "CONSORT FAULT DELAY 3000 n1 n2").unwrap();
    wait_for_alarms(&cluster, 0, &["node n3: probes of the default keyspace fail", "tolerated: 0 of 1"]);
    assert!(!ctl(&cluster, 0, "node can-stop n1").0);
}

#[test]
fn full_memory_shows_before_any_write_fails() {
    let cluster = started();
    (0..3).for_each(|node| drop(until_ok(&cluster, node, "CONFIG SET maxmemory 1000")));
    wait_for_page(&cluster, 1, "/api/state", 200, "memory is full, so writes that grow data fail with OOM");
}

/// No fault of a node or link predicts these failures.
#[test]
fn observed_failures_override_the_prediction() {
    let cluster = started();
    until_ok(&cluster, 0, "KEYSPACE CREATE small: STRATEGY raft MAXMEMORY 1mb");
    let mut count = 0;
    eventually("the alarm", || {
        count += 1;
        let _ = cluster.request(1, &format!("SET small:{count} {}", "v".repeat(300_000)));
        let partitions = format!("{:?}", cluster.request(1, "CLUSTER PARTITIONS")?);
        partitions.contains("observed: writes fail with OOM").then_some(()).ok_or(partitions)
    });
    let alarm = "node n2: writes of keyspace 'small:' fail with OOM";
    eventually(alarm, || {
        let _ = cluster.request(1, "SET small:last v");
        let (is_healthy, report) = ctl(&cluster, 0, "status");
        (!is_healthy && report.contains(alarm)).then_some(()).ok_or(report)
    });
    let series = "consort_failed_commands_total{keyspace=\"small:\",class=\"write\",outcome=\"refused\"}";
    wait_for_page(&cluster, 1, "/metrics", 200, series);
    wait_until_healthy(&cluster, 0);
}

#[test]
fn a_wrong_peer_secret_raises_an_alarm_before_any_restart() {
    let mut cluster = Cluster::with_nodes(crate::binary(), 3);
    let config = fs::read_to_string(cluster.config()).unwrap();
    let shared: String = config
        .lines()
        .filter(|line| !line.starts_with("peer_secret"))
        .flat_map(|line| [line, "\n"])
        .collect();
    let secret = |cluster: &Cluster, node: usize| cluster.config().with_file_name(format!("secret-{node}"));
    fs::write(cluster.config(), shared).unwrap();
    for node in 0..3 {
        let path = secret(&cluster, node);
        fs::write(&path, "the secret that all nodes share").unwrap();
        cluster.start(node, &[FOUND, "--set", &format!("peer_secret_file={}", path.display())]);
    }
    wait_until_healthy(&cluster, 0);
    fs::write(secret(&cluster, 2), "a secret of this node alone").unwrap();
    wait_for_alarms(&cluster, 0, &["cannot open a new connection to n3", "[ConsortPeerRejected]"]);
    assert!(!ctl(&cluster, 0, "node can-stop n3").0, "it could not come back");
    until_ok(&cluster, 2, "SET k v");
    fs::write(secret(&cluster, 2), "the secret that all nodes share").unwrap();
    wait_until_healthy(&cluster, 0);
}

#[test]
fn the_audit_trail_names_who_did_what_and_keeps_no_secret() {
    let cluster = started();
    until_ok(&cluster, 0, "ACL SETUSER ann on >s3cret-one ~* +@all");
    let mut ann = cluster.connect(1).unwrap();
    eventually("the login", || request(&mut ann, "AUTH ann s3cret-one"));
    eventually("the flush", || request(&mut ann, "FLUSHALL"));
    for command in ["MULTI", "SET k v", "FLUSHDB", "EXEC", "CONFIG SET slowlog-max-len 7"] {
        request(&mut ann, command).unwrap();
    }
    redis::cmd("EVAL").arg("return redis.call('flushall')").arg(0).exec(&mut ann).unwrap();
    redis::cmd("CONSORT").arg("NOTE").arg("a\n\x1b[2J").exec(&mut ann).unwrap();
    request(&mut ann, "ACL SETUSER >s3cret-four").unwrap();
    request(&mut ann, "CONFIG SET no-such-setting 1").unwrap_err();

    let mut guesser = cluster.connect(1).unwrap();
    let mut guess = |name| {
        let began = Instant::now();
        assert!(
            request(&mut guesser, &format!("AUTH {name} s3cret-two")).unwrap_err().starts_with("WRONGPASS")
        );
        began.elapsed()
    };
    (0..12).for_each(|_| _ = guess("ann"));
    assert!(guess("s3cret-three") >= Duration::from_millis(300));
    request(&mut cluster.connect(1).unwrap(), "AUTH ann s3cret-one").unwrap();

    let (is_whole, events) = ctl(&cluster, 2, "events --since 10m");
    assert!(is_whole && !events.contains("only in its log"), "{events}");
    assert!(!ctl(&cluster, 2, "events --kind flushal").0);
    let has = |node: &str, user: &str, text: &str| {
        events.lines().any(|line| {
            let words: Vec<&str> = line.split_whitespace().collect();
            words[1..3] == [node, user] && words[3].starts_with("127.") && words[4..].join(" ") == text
        })
    };
    assert!(has("n1", "default", "ACL SETUSER ann on (redacted) ~* +@all"), "{events}");
    for text in [
        "FLUSHALL",
        "FLUSHDB (database 0)",
        "FLUSHALL in a script",
        "CONFIG SET slowlog-max-len 7",
        "CONSORT NOTE a\\n\\x1b[2J",
        "failed to log in at the client port",
    ] {
        assert!(has("n2", "ann", text), "{text}: {events}");
    }
    assert!(
        has("n2", "(unknown)", "failed to log in at the client port")
            && events.contains("became the leader of"),
        "{events}"
    );
    assert!(!events.contains("no-such-setting"), "{events}");
    assert!(cluster.nodes[1].log().contains("FLUSHALL"));
    assert!(![events, cluster.nodes[0].log(), cluster.nodes[1].log()].concat().contains("s3cret"));
}

#[test]
fn handover_raises_no_alarm() {
    let cluster = started();
    until_ok(&cluster, 0, "KEYSPACE CREATE p: STRATEGY primary-replica ACK sync GROUPS 1");
    until_ok(&cluster, 0, "SET p:k v");
    // Votes wait for syncs, so this makes each handover long enough to be seen.
    (0..3).for_each(|node| drop(until_ok(&cluster, node, "CONSORT FAULT DISK SLOW 30")));
    wait_until_healthy(&cluster, 0);
    std::thread::scope(|scope| {
        let operator = scope.spawn(|| {
            for node in ["n2", "n3", "n1"] {
                let (is_done, text) = ctl(&cluster, 0, &format!("transfer 0 {node}"));
                assert!(is_done, "{text}");
                until_ok(&cluster, 0, &format!("KEYSPACE FAILOVER p: TO {node}"));
                until_ok(&cluster, 0, "SET p:k v");
            }
        });
        for node in (0..3).cycle().take_while(|_| !operator.is_finished()) {
            let status = format!("{:?}", cluster.request(node, "CONSORT STATUS").unwrap());
            // A loaded machine may raise other alarms.
            for alarm in ["ConsortNoLeader", "ConsortKeyspaceUnavailable", "ConsortIncompleteCopies"] {
                assert!(!status.contains(alarm), "{alarm}: {status}");
            }
        }
    });
}
