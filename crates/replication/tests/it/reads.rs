//! Who answers reads, and from what: replicas that are cut off, that were primaries, that catch up.

use std::time::Duration;

use consort_core::NodeId;
use consort_raft::group::{Acknowledgement, Group};
use consort_replication::model::consistency::Consistency;
use consort_replication::model::request::Call;

use crate::support::{Cluster, bulk, command, ok};
use crate::{NEW, OLD};

const ANOTHER: NodeId = NodeId(4);

/// A group of three, and a node that has no vote in it.
fn three_and_another(acknowledgement: Acknowledgement, change: impl FnOnce(&mut Group)) -> Cluster {
    let mut cluster = Cluster::appointed(4, acknowledgement, |_| {});
    cluster.alter(|group| {
        group.configuration.replicas.retain(|node| *node != ANOTHER);
        group.configuration.in_sync.retain(|node| *node != ANOTHER);
        change(group);
    });
    cluster.run_for(Duration::from_millis(100));
    cluster
}

fn get_at(consistency: Consistency) -> Call {
    Call::At { consistency: Some(consistency), call: Box::new(command(&["GET", "key"], None)) }
}

/// Whatever writes wait for, and also where a copy is for reads alone.
#[test]
fn every_replica_of_a_group_with_a_primary_answers_reads_that_may_be_stale() {
    for (acknowledgement, relaxed) in [
        (Acknowledgement::Sync, false),
        (Acknowledgement::SemiSync(1), false),
        (Acknowledgement::Async, false),
        (Acknowledgement::Async, true),
    ] {
        let mut cluster = three_and_another(acknowledgement, |group| {
            group.policy.relaxed = relaxed;
            group.readers = vec![ANOTHER];
        });
        assert_eq!(cluster.ask(OLD, &["SET", "key", "value"]), ok());
        cluster.run_for(Duration::from_millis(500));
        for id in cluster.ids() {
            cluster.isolate(id);
        }
        for id in cluster.ids() {
            let read = cluster.send(id, get_at(Consistency::Eventual), false);
            cluster.run_for(Duration::from_millis(5));
            let what = format!("{id:?}, {acknowledgement:?}, {relaxed}");
            assert_eq!(cluster.reply(read), Some(&bulk("value")), "{what}");
        }
    }
}

/// To ask a second one that cannot answer would take as long again.
#[test]
fn a_read_that_was_sent_back_goes_to_whom_the_replica_named() {
    let mut cluster = three_and_another(Acknowledgement::Async, |_| {});
    assert_eq!(cluster.ask(OLD, &["SET", "key", "before"]), ok());
    cluster.run_for(Duration::from_millis(100));
    // So nobody else can show it.
    cluster.stick_disk(NodeId(3), true);
    assert_eq!(cluster.ask(OLD, &["SET", "key", "after"]), ok());
    cluster.run_for(Duration::from_millis(200));
    for _ in 0..30 {
        let read = cluster.send(ANOTHER, get_at(Consistency::Bounded(100)), false);
        cluster.run_for(Duration::from_millis(15));
        assert_eq!(cluster.reply(read), Some(&bulk("after")));
    }
}

/// It goes back to what all hold, and its successor has more that was acknowledged long ago.
#[test]
fn a_former_primary_keeps_a_bound() {
    let mut cluster = Cluster::appointed(3, Acknowledgement::Async, |_| {});
    assert_eq!(cluster.ask(OLD, &["SET", "key", "before"]), ok());
    cluster.run_for(Duration::from_millis(100));
    cluster.stick_disk(NodeId(3), true);
    assert_eq!(cluster.ask(OLD, &["SET", "key", "after"]), ok());
    cluster.run_for(Duration::from_millis(500));
    let bounded = || get_at(Consistency::Bounded(300));
    let read = cluster.send(OLD, bounded(), false);
    assert_eq!(cluster.wait(read), bulk("after"));
    cluster.configure(|configuration| {
        configuration.term += 1;
        configuration.primary = NEW;
        configuration.witnesses = configuration.in_sync.clone();
        configuration.consult = 1;
        configuration.settling = vec![OLD];
        configuration.handed_over = false;
    });
    cluster.run_for(Duration::from_millis(3));
    cluster.stick_disk(NodeId(3), false);
    for _ in 0..20 {
        let read = cluster.send(OLD, bounded(), false);
        // Until the successor serves, nobody can tell.
        assert_ne!(cluster.wait(read), bulk("before"));
    }
    assert_eq!(cluster.ask(OLD, &["GET", "key"]), bulk("after"));
}

/// The entries that it lacks are few and long.
#[test]
fn a_replica_that_catches_up_for_long_has_reads_answered_by_the_leader() {
    let mut cluster = Cluster::with(3, |options| {
        options.raft.max_append_bytes = 100_000;
        options.raft.max_inflight_bytes = 100_000;
    });
    let leader = cluster.leader();
    let away = cluster.follower();
    cluster.kill(away);
    let value = "v".repeat(100_000);
    for _ in 0..400 {
        assert_eq!(cluster.ask(leader, &["SET", "long", &value]), ok());
    }
    assert_eq!(cluster.ask(leader, &["SET", "key", "value"]), ok());
    cluster.restart(away);
    cluster.run_for(Duration::from_millis(200));
    for wait in [150, 10, 10] {
        let read = cluster.send_command(away, &["GET", "key"]);
        cluster.run_for(Duration::from_millis(wait));
        assert_eq!(cluster.reply(read), Some(&bulk("value")));
    }
    let applied = |id| cluster.shard(id).status()[0].applied;
    assert!(applied(away) < applied(leader), "it still does");
}
