//! Tests of how `consort ctl` interprets the nodes' replies.

use consort_client::status::Node;

use super::*;

fn replica(role: &str, term: u64, applied: u64, digest: &str) -> Replica {
    Replica {
        role: role.into(),
        term,
        outgoing: Vec::new(),
        learners: Vec::new(),
        commit: applied,
        applied,
        keys: 1,
        bytes: 10,
        digest: digest.into(),
        digest_mismatches: 0,
    }
}

fn status(number: u64, leader: Option<u64>, replica: Replica) -> Status {
    let id = |number: u64| format!("{number:016x}");
    let node = |number: u64| Node {
        name: format!("n{number}"),
        id: id(number),
        client: format!("127.0.0.1:700{number}"),
        peer: format!("127.0.0.1:800{number}"),
        alive: true,
        region: String::new(),
        round_trip_us: None,
        registering: false,
    };
    Status {
        warnings: Vec::new(),
        advice: Vec::new(),
        alarms: Vec::new(),
        health: None,
        version: "1".into(),
        cluster: "c".into(),
        node: format!("n{number}"),
        id: id(number),
        pid: number,
        uptime_ms: 1,
        nodes: (1..=3).map(node).collect(),
        partitions: vec![Partition {
            partition: 0,
            first_slot: 0,
            last_slot: 16383,
            leader: leader.map(id),
            voters: (1..=3).map(id).collect(),
            replica: Some(replica),
        }],
        keyspaces: Vec::new(),
        groups: Vec::new(),
        moves: Some(Vec::new()),
        counters: BTreeMap::new(),
    }
}

fn report(statuses: Vec<Status>) -> Report {
    report_with_failures(statuses, &[])
}

fn report_with_failures(statuses: Vec<Status>, failures: &[(&str, &str)]) -> Report {
    let seed = statuses[0].clone();
    let answers = statuses.into_iter().map(|status| (status.node.clone(), Ok(status)));
    let failures = failures.iter().map(|(name, reason)| ((*name).to_owned(), Err((*reason).to_owned())));
    Report::from_statuses("127.0.0.1:7001", &seed, answers.chain(failures).collect(), &[])
}

#[test]
fn healthy_cluster_has_no_alarms() {
    let report = report(vec![
        status(1, Some(1), replica("leader", 4, 9, "aa")),
        status(2, Some(1), replica("follower", 4, 9, "aa")),
        status(3, Some(1), replica("follower", 4, 9, "aa")),
    ]);
    assert_eq!(report.alarms, Vec::<String>::new());
    assert_eq!(report.partitions[0].digests, Digests::Equal);
    let lines = report.lines();
    assert!(
        lines.contains(&"0          0-16383  n1      4     n1 n2 n3  n1:9 n2:9 n3:9  equal".to_string()),
        "{lines:#?}"
    );
    assert_eq!(lines.last().map(String::as_str), Some("no alarms"));
}

#[test]
fn advice_of_several_nodes_is_one_line_and_no_alarm() {
    let advising = |number, role| Status {
        advice: vec!["n4 holds no data".into()],
        ..status(number, Some(1), replica(role, 4, 9, "aa"))
    };
    let lines = report(vec![advising(1, "leader"), advising(2, "follower"), advising(3, "follower")]).lines();
    assert_eq!(lines.iter().filter(|line| *line == "advice: n4 holds no data").count(), 1, "{lines:#?}");
    assert_eq!(lines.last().map(String::as_str), Some("no alarms"));
}

#[test]
fn different_digests_at_the_same_index_raise_an_alarm() {
    let report = report(vec![
        status(1, Some(1), replica("leader", 4, 9, "aa")),
        status(2, Some(1), replica("follower", 4, 9, "bb")),
        status(3, Some(1), replica("follower", 4, 8, "cc")),
    ]);
    assert_eq!(report.partitions[0].digests, Digests::Alarm);
    assert_eq!(report.alarms, ["partition 0: replicas have diverged; back up the data folders"]);
}

#[test]
fn past_digest_mismatch_raises_an_alarm() {
    let noticed = Replica { digest_mismatches: 1, ..replica("follower", 4, 9, "aa") };
    assert_eq!(Digests::compare([&replica("leader", 4, 9, "aa"), &noticed].into_iter()), Digests::Alarm);
}

#[test]
fn digests_at_different_indexes_are_not_compared() {
    let replicas = [replica("leader", 4, 9, "aa"), replica("follower", 4, 8, "bb")];
    assert_eq!(Digests::compare(replicas.iter()), Digests::Moving);
    assert_eq!(Digests::compare([].iter()), Digests::Unknown);
}

#[test]
fn dead_leader_is_reported() {
    let mut seed = status(2, Some(1), replica("follower", 4, 9, "aa"));
    seed.nodes[0].alive = false;
    let alarms = vec![alarm("NoLeader", "partition 0 has no reachable leader".into())];
    seed.health = Some(Health { alarms, ..Health::default() });
    let statuses = vec![seed, status(3, Some(1), replica("follower", 4, 9, "aa"))];
    let report = report_with_failures(statuses, &[("n1", "cannot connect to 127.0.0.1:7001: refused")]);
    assert_eq!(
        report.alarms,
        [
            "node n1 cannot be queried: cannot connect to 127.0.0.1:7001: refused",
            "partition 0 has no reachable leader"
        ]
    );
}

#[test]
fn node_that_rejects_the_password_is_still_shown_as_leader() {
    let others = [2, 3].map(|number| status(number, Some(1), replica("follower", 4, 9, "aa")));
    let reason = "127.0.0.1:7001 replied: WRONGPASS invalid username-password pair or user is disabled.";
    let report = report_with_failures(others.to_vec(), &[("n1", reason)]);
    assert_eq!(report.alarms, [format!("node n1 cannot be queried: {reason}")]);
    assert_eq!(report.partitions[0].leader.as_deref(), Some("n1"));
    assert!(report.lines().iter().any(|line| line.starts_with("n1") && line.contains("alive")));
}

#[test]
fn leader_is_taken_from_the_highest_term() {
    let report = report(vec![
        status(1, Some(1), replica("leader", 4, 9, "aa")),
        status(2, Some(3), replica("follower", 5, 9, "aa")),
        status(3, Some(3), replica("leader", 5, 9, "aa")),
    ]);
    assert_eq!(report.partitions[0].leader.as_deref(), Some("n3"));
    assert_eq!(report.partitions[0].term, 5);
}

#[test]
fn alarms_of_all_nodes_are_merged_and_name_their_runbook_entry() {
    let unfit = alarm("NodeUnfit", "node n3 is unfit".into());
    let node = |number, tolerated_failures, alarms| Status {
        health: Some(Health { alarms, tolerated_failures, configured_failures: 1, ..Health::default() }),
        ..status(number, Some(1), replica("follower", 4, 9, "aa"))
    };
    let report = report(vec![node(1, 1, vec![]), node(2, 0, vec![unfit.clone()]), node(3, 0, vec![unfit])]);
    assert_eq!(report.alarms, ["node n3 is unfit"]);
    let lines = report.lines();
    assert_eq!(lines[1], "ALARM: node n3 is unfit [ConsortNodeUnfit]");
    assert!(lines[2].starts_with("  To do: repair"), "{lines:#?}");
    assert!(lines.contains(&"node failures tolerated: 0 of 1".into()), "{lines:#?}");
}

#[test]
fn a_repair_that_would_not_fit_is_announced_without_an_alarm() {
    let node = |number, shortages_if_lost| Status {
        health: Some(Health { shortages_if_lost, ..Health::default() }),
        ..status(number, Some(1), replica("follower", 4, 9, "aa"))
    };
    let lacking = vec!["node n1 lacks 3 MiB of memory".into()];
    let report = report(vec![node(1, vec![]), node(2, lacking), node(3, vec![])]);
    let expected = "without node n2, its repair would wait: node n1 lacks 3 MiB of memory";
    assert_eq!(report.health.shortages_if_lost, [expected]);
    assert!(report.alarms.is_empty() && report.lines().contains(&expected.into()));
}
