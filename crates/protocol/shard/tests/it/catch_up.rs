//! A returning replica receives the entries that it missed, unless a copy of the data is smaller.

use std::time::Duration;

use consort_cluster::contract::event::Event;
use consort_cluster::model::request::{Admin, Call};

use crate::fill;
use crate::support::{Cluster, ok};

/// Whether a follower that misses `missed_kb` of 1,200 kB needs a snapshot. The others take one meanwhile.
fn is_copied(missed_kb: u32, changes_leader: bool) -> bool {
    let mut cluster = Cluster::with(3, |options| options.snapshot_log_bytes = 100_000);
    let (leader, absent) = (cluster.leader(), cluster.follower());
    let other = cluster.ids().into_iter().find(|id| ![leader, absent].contains(id)).unwrap();
    (0..3).for_each(|round| fill(&mut cluster, leader, round));
    cluster.converge();
    cluster.kill(absent);
    let (value, left_at) = ("w".repeat(10_000), cluster.shard(leader).status()[0].applied);
    (0..missed_kb / 10).for_each(|_| assert_eq!(cluster.execute(leader, &["SET", "missed", &value]), ok()));
    cluster.events.clear();
    [leader, other].into_iter().for_each(|id| cluster.reclaim(id));
    cluster.run_for(Duration::from_secs(1));
    for id in [leader, other] {
        let is_newer =
            |event: &Event| matches!(event, Event::SnapshotTaken { index, .. } if *index > left_at);
        assert!(cluster.events.iter().any(|(node, event)| *node == id && is_newer(event)));
    }
    if changes_leader {
        cluster.place(|placed| placed.replicas = vec![other, leader, absent]);
        let transfer = cluster.send(leader, Call::Admin(Admin::Transfer { to: other }), false);
        cluster.wait(transfer);
        cluster.run_for(Duration::from_secs(1));
        assert_eq!(cluster.leader(), other);
    }
    cluster.restart(absent);
    cluster.converge();
    cluster.run_for(Duration::from_secs(5));
    for id in [leader, other] {
        assert!(cluster.shard(id).status()[0].log_start > left_at, "the log is trimmed afterwards");
    }
    cluster.events.iter().any(|(_, event)| matches!(event, Event::SnapshotInstalled { .. }))
}

#[test]
fn leader_keeps_its_log_while_that_is_smaller_than_a_copy() {
    assert_eq!([30, 1_000, 1_500].map(|missed_kb| is_copied(missed_kb, false)), [false, false, true]);
}

#[test]
fn follower_keeps_a_margin_in_case_it_leads_next() {
    assert_eq!([30, 130, 400].map(|missed_kb| is_copied(missed_kb, true)), [false, false, true]);
}

#[test]
fn copy_that_finds_no_space_is_tried_again_only_at_the_next_offer() {
    let mut cluster = Cluster::with(3, |options| options.snapshot_log_bytes = 100_000);
    let (leader, absent) = (cluster.leader(), cluster.follower());
    cluster.kill(absent);
    (0..9).for_each(|round| fill(&mut cluster, leader, round % 3));
    cluster.reclaim(leader);
    cluster.run_for(Duration::from_secs(1));
    cluster.full_disk = Some(absent);
    cluster.restart(absent);
    cluster.run_for(Duration::from_secs(5));
    assert!((2..100).contains(&cluster.failed_chunks), "{}", cluster.failed_chunks);
    cluster.full_disk = None;
    cluster.converge();
}
