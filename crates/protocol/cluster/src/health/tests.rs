//! Tests of the health model on a cluster of three nodes.

use std::time::Duration;

use consort_resp::ErrorCode;
use consort_types::Time;

use super::*;
use crate::catalogue::{Member, MemberState, Settings};

const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

fn cluster() -> Catalogue {
    let member = |node: NodeId| Member {
        name: format!("n{}", node.0),
        client: String::new(),
        peer: String::new(),
        zone: String::new(),
        weight: 1,
        state: MemberState::Active,
        format: node.0,
    };
    let settings = Settings {
        replication_factor: 3,
        replace_after_ms: 0,
        concurrent_moves: 1,
        move_bytes_per_second: 0,
    };
    Catalogue::genesis(NODES.map(|node| (node, member(node))).into(), 1, settings)
}

fn at_n1(catalogue: &Catalogue) -> Observations<'_> {
    Observations { me: NODES[0], own_name: "n1", catalogue: Some(catalogue), ..Observations::default() }
}

fn kinds(observations: &Observations<'_>) -> Vec<AlarmKind> {
    observations.alarms(&[]).into_iter().map(|alarm| alarm.kind).collect()
}

fn at_ms(ms: u64) -> Time {
    Time::default() + Duration::from_millis(ms)
}

#[test]
fn each_lost_node_costs_tolerance_and_then_the_keyspace() {
    let catalogue = cluster();
    let mut seen = at_n1(&catalogue);
    assert_eq!((kinds(&seen), seen.tolerance(&[])), (vec![], Tolerance { now: 1, configured: 1 }));
    assert_eq!(seen.objections_to_stopping(NODES[1], &[]), [""; 0]);

    seen.unreachable.insert(NODES[2]);
    assert_eq!(kinds(&seen), [AlarmKind::PeerUnreachable]);
    assert_eq!(seen.tolerance(&[]), Tolerance { now: 0, configured: 1 });
    assert_eq!(
        seen.objections_to_stopping(NODES[1], &[]),
        [
            "the catalogue has no majority without n2, n3",
            "the default keyspace refuses commands without n2, n3"
        ]
    );
    assert_eq!(seen.objections_to_stopping(NODES[2], &[]), [""; 0]);

    seen.unreachable.insert(NODES[1]);
    assert_eq!(kinds(&seen), [AlarmKind::PeerUnreachable, AlarmKind::KeyspaceUnavailable]);
}

#[test]
fn only_the_unfit_or_incomplete_node_can_be_stopped() {
    let catalogue = cluster();
    let can_stop = |seen: &Observations<'_>, moves| {
        NODES.map(|node| seen.objections_to_stopping(node, moves).is_empty())
    };
    let unfit = Observations { unfit: [(NODES[2], Cause::DiskSlow)].into(), ..at_n1(&catalogue) };
    assert_eq!(can_stop(&unfit, &[]), [false, false, true]);
    let full = PeerReport { is_disk_full: true, ..PeerReport::default() };
    let full = Observations { peers: [(NODES[2], full)].into(), ..at_n1(&catalogue) };
    assert_eq!((can_stop(&full, &[]), full.tolerance(&[]).now), ([false, false, true], 0));
    let degraded = PeerReport { is_degraded: true, ..PeerReport::default() };
    let slow = Observations { peers: [(NODES[2], degraded)].into(), ..at_n1(&catalogue) };
    assert_eq!((can_stop(&slow, &[]), slow.tolerance(&[]).now), ([false, false, true], 0));
    let moves = [ReplicaMove::new(PartitionId(0), NODES[..2].to_vec(), NODES.to_vec())];
    let seen = at_n1(&catalogue);
    assert_eq!(can_stop(&seen, &moves), [false, false, true]);
    assert_eq!(seen.tolerance(&moves).now, 0);
    assert_eq!(seen.alarms(&moves)[0].text, "node n3 has an incomplete copy of partition 0");
    let relayed = Observations { routes: vec![(NODES[1], Route::Via(NODES[2]))], ..at_n1(&catalogue) };
    assert_eq!(relayed.tolerance(&[]), Tolerance { now: 0, configured: 1 });
    assert_eq!(can_stop(&relayed, &[]), [true, true, false]);
}

#[test]
fn an_observed_failure_overrides_the_prediction() {
    let catalogue = cluster();
    let failure = |activity| Failure { keyspace: Some(Bytes::new()), activity, code: ErrorCode::OutOfMemory };
    let seen = Observations { failures: vec![failure(Activity::Writes)], ..at_n1(&catalogue) };
    let side = seen.keyspace(b"").unwrap();
    assert_eq!((side.writes.worst(), side.reads.worst()), (Some(Answer::Refused), Some(Answer::Accepted)));
    assert_eq!(seen.alarms(&[])[0].text, "node n1: writes of the default keyspace fail with OOM");
    assert_eq!(seen.degradation(), None, "reads and deletes still work");
    assert!(
        Observations { failures: vec![failure(Activity::Probes)], ..at_n1(&catalogue) }
            .degradation()
            .is_some()
    );
}

#[test]
fn clients_leave_a_busy_or_full_node_only_for_one_that_takes_them() {
    let catalogue = cluster();
    let state = |letter| {
        let busy =
            Failure { keyspace: Some(Bytes::new()), activity: Activity::Probes, code: ErrorCode::Busy };
        Observations {
            has_long_script: letter == 's',
            is_at_client_limit: letter == 'f',
            failures: Vec::from_iter((letter == 'b').then_some(busy)),
            ..at_n1(&catalogue)
        }
    };
    // A node runs a script, is full, or gets BUSY from a leader.
    for (states, passing) in [("sbb", "bb"), ("sb.", "b."), ("sss", "sss"), ("f..", ".."), ("ffs", "ffs")] {
        let nodes = || NODES.into_iter().zip(states.chars());
        let passes = |&(me, letter): &(NodeId, char)| {
            let peers = nodes().filter(|(node, _)| *node != me).map(|(node, it)| (node, state(it).report()));
            let (seen, mut probes) =
                (Observations { me, peers: peers.collect(), ..state(letter) }, Probes::default());
            [0, 5000].map(|ms| probes.serving(&seen, at_ms(ms)))[1].is_ok()
        };
        assert_eq!(String::from_iter(nodes().filter(passes).map(|(_, letter)| letter)), passing, "{states}");
    }
}

#[test]
fn failures_count_after_two_seconds_and_until_they_end() {
    let fail = |outcomes: &mut Outcomes, ms| {
        outcomes.record_failure(None, Activity::Writes, ErrorCode::Timeout, at_ms(ms));
        !outcomes.lasting(at_ms(ms)).is_empty()
    };
    let mut outcomes = Outcomes::default();
    assert_eq!([0, 900].map(|ms| fail(&mut outcomes, ms)), [false; 2]);
    outcomes.record_success(None, Activity::Writes);
    assert!(!fail(&mut outcomes, 3000), "these are two failovers");
    assert!(fail(&mut outcomes, 7000), "the client waited for its timeout");
    outcomes.record_success(None, Activity::Writes);
    assert!(fail(&mut outcomes, 8000), "only some groups work");
    outcomes.record_success(None, Activity::Writes);
    assert_eq!([9000, 9500].map(|ms| outcomes.lasting(at_ms(ms)).len()), [1, 0]);
}

/// The headlines' texts for the alarms of the given nodes. Checks that each alarm shows exactly once.
fn headline_texts(
    nodes: &[usize],
    extra: &[(&str, &str)],
    fault: impl Fn(&mut Observations<'_>),
) -> Vec<String> {
    let catalogue = cluster();
    let mut alarms =
        BTreeSet::from_iter(extra.iter().map(|(name, text)| ((*name).to_owned(), (*text).to_owned())));
    for node in nodes {
        let mut seen = Observations { me: NODES[*node], ..at_n1(&catalogue) };
        fault(&mut seen);
        alarms.extend(seen.alarms(&[]).into_iter().map(|alarm| (alarm.kind.name(), alarm.text)));
    }
    let found = headlines(alarms.iter().map(|(name, text)| (&**name, &**text)), &RegionNodes::new());
    for (position, (_, text)) in alarms.iter().enumerate() {
        let shown = found.iter().filter(|line| line.text == *text || line.related.contains(&position));
        assert_eq!(shown.count(), 1, "{text}: {found:?}");
    }
    found.into_iter().map(|headline| headline.text).collect()
}

fn isolate_n3(seen: &mut Observations<'_>) {
    if seen.me == NODES[2] {
        seen.unreachable.extend(&NODES[..2]);
        seen.unfit.insert(seen.me, Cause::Isolated);
        seen.failures.push(Failure {
            keyspace: None,
            activity: Activity::Writes,
            code: ErrorCode::ClusterDown,
        });
    } else {
        seen.unreachable.insert(NODES[2]);
    }
}

#[test]
fn one_cause_has_one_headline() {
    for nodes in [&[0, 1, 2][..], &[2]] {
        assert_eq!(headline_texts(nodes, &[], isolate_n3), ["node n3 cannot reach n1, n2"]);
    }
    let copy = ("ConsortIncompleteCopies", "node n3 has an incomplete copy of partition 0");
    assert_eq!(headline_texts(&[0, 1], &[copy], isolate_n3), ["nodes n1, n2 cannot reach n3"]);
    let down = ("ConsortNodeDown", "node n3 cannot be queried: connection refused");
    assert_eq!(headline_texts(&[0, 1], &[down, copy], isolate_n3), [down.1]);
    let full_disk = |seen: &mut Observations<'_>| {
        seen.is_disk_full = seen.me == NODES[2];
        seen.unfit.insert(NODES[2], Cause::DiskFull);
    };
    assert_eq!(headline_texts(&[0, 1, 2], &[copy], full_disk), ["node n3: the disk is full"]);
    let sites = ["a cannot reach c, d", "b cannot reach c, d", "c cannot reach a, b", "d cannot reach a, b"]
        .map(|text| format!("node {text}"));
    let sites = sites.each_ref().map(|text| ("ConsortPeerUnreachable", &**text));
    assert_eq!(headline_texts(&[], &sites, |_| {}), ["nodes a, b cannot reach c, d"]);
}

#[test]
fn the_remedy_of_a_cause_names_the_way_out_of_its_effects_once() {
    let refusal =
        |node| format!("node {node} cannot serve the default keyspace: NODE SETTING ack-regions 1 goes on");
    let refusals = ["a", "b"].map(refusal);
    let cut = [("ConsortPeerUnreachable", "node a cannot reach c, d")];
    let found = headlines(
        cut.into_iter().chain(refusals.iter().map(|it| ("ConsortKeyspaceUnavailable", &**it))),
        &RegionNodes::new(),
    );
    let [headline] = &found[..] else { panic!("{found:?}") };
    assert!(headline.remedy.starts_with("check that the nodes run"), "{headline:?}");
    assert_eq!(headline.remedy.matches("ack-regions 1").count(), 1);
    assert!(!headlines(cut, &RegionNodes::new())[0].remedy.contains("ack-regions"));
}

#[test]
fn a_second_cause_is_not_hidden_by_the_first() {
    for other in [
        ("ConsortDiskFull", "node n3: the disk is full"),
        ("ConsortNodeUnfit", &describe_unfit("n3", Cause::DiskStalled)),
        ("ConsortFileDamaged", "node n3 has damaged files that await repair"),
        ("ConsortCommandsFailing", "node n1: writes of keyspace 'a:' fail with OOM"),
        ("ConsortIncompleteCopies", "node n1 has an incomplete copy of partition 0"),
        ("ConsortOfALaterRelease", "node n3 cannot reach the moon"),
    ] {
        assert_eq!(
            headline_texts(&[0, 1, 2], &[other], isolate_n3),
            ["node n3 cannot reach n1, n2", other.1]
        );
    }
}

#[test]
fn region_that_does_not_answer_is_one_cause() {
    let regions = RegionNodes::from([("east", ["n1", "n2"].into()), ("west", ["n3", "n4"].into())]);
    let alarms = [
        ("ConsortNodeDown", "node n3 cannot be queried: timed out"),
        ("ConsortNodeDown", "node n4 cannot be queried: timed out"),
        ("ConsortPeerUnreachable", "node n1 cannot reach n3, n4"),
    ];
    let found = headlines(alarms, &regions);
    assert_eq!(Vec::from_iter(found.iter().map(|it| &*it.text)), ["no node of region west answers"]);
    assert_eq!(found[0].related, [0, 1, 2]);
    assert_eq!(headlines([alarms[0]], &regions)[0].text, alarms[0].1);
}
