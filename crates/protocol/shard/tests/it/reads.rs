//! Tests of reads at isolated replicas, former primaries and replicas that are catching up.

use std::time::Duration;

use consort_cluster::contract::options::Options;
use consort_cluster::model::consistency::Consistency;
use consort_cluster::model::request::Reply;
use consort_raft::group::{Acknowledgement, Group};
use consort_resp::{ErrorCode, Value};
use consort_types::NodeId;

use crate::support::{Cluster, bulk, ok};
use crate::{NEW, OLD};

const OUTSIDER: NodeId = NodeId(4);
/// Enough for nodes that share no partition, as in the `primary-replica` cluster.
const SUSPECTED_AFTER: Duration = Duration::from_secs(6);

fn group_and_outsider(acknowledgement: Acknowledgement, change: impl FnOnce(&mut Group)) -> Cluster {
    let mut cluster = Cluster::primary_replica(4, acknowledgement, |_| {});
    cluster.alter(|group| {
        group.configuration.replicas.retain(|node| *node != OUTSIDER);
        group.configuration.in_sync.retain(|node| *node != OUTSIDER);
        change(group);
    });
    cluster.run_for(Duration::from_millis(100));
    cluster
}

#[test]
fn every_replica_of_a_primary_serves_eventual_reads() {
    for (acknowledgement, relaxed) in [
        (Acknowledgement::Sync, false),
        (Acknowledgement::SemiSync(1), false),
        (Acknowledgement::Async, false),
        (Acknowledgement::Async, true),
    ] {
        let mut cluster = group_and_outsider(acknowledgement, |group| {
            group.policy.relaxed = relaxed;
            group.read_replicas = vec![OUTSIDER];
        });
        assert_eq!(cluster.execute(OLD, &["SET", "key", "value"]), ok());
        cluster.run_for(Duration::from_millis(500));
        for id in cluster.ids() {
            cluster.isolate(id);
        }
        for id in cluster.ids() {
            let read = cluster.send_get(id, Consistency::Eventual, false);
            cluster.run_for(Duration::from_millis(5));
            let case = format!("{id:?}, {acknowledgement:?}, {relaxed}");
            assert_eq!(cluster.reply(read), Some(&bulk("value")), "{case}");
        }
    }
}

/// Trying another replica that cannot answer would double the delay.
#[test]
fn bounced_read_goes_to_the_suggested_node() {
    let mut cluster = group_and_outsider(Acknowledgement::Async, |_| {});
    assert_eq!(cluster.execute(OLD, &["SET", "key", "before"]), ok());
    cluster.run_for(Duration::from_millis(100));
    // The write cannot become stable, so only the primary can serve it.
    cluster.set_disk_stuck(NodeId(3), true);
    assert_eq!(cluster.execute(OLD, &["SET", "key", "after"]), ok());
    cluster.run_for(Duration::from_millis(200));
    for _ in 0..30 {
        let read = cluster.send_get(OUTSIDER, Consistency::Bounded(100), false);
        cluster.run_for(Duration::from_millis(15));
        assert_eq!(cluster.reply(read), Some(&bulk("after")));
    }
}

#[test]
fn bounded_read_outwaits_its_bound_only_while_a_majority_is_heard() {
    let mut cluster = Cluster::new(3);
    let (leader, follower) = (cluster.leader(), cluster.follower());
    assert_eq!(cluster.execute(leader, &["SET", "key", "value"]), ok());
    cluster.run_for(Duration::from_millis(100));
    cluster.isolate(follower);
    let read = cluster.send_get(follower, Consistency::Bounded(10), false);
    cluster.run_for(Duration::from_millis(150));
    assert_eq!(cluster.reply(read), None);
    cluster.run_for(Duration::from_secs(1));
    let is_stale = |reply: Option<&Reply>| matches!(reply, Some(Reply::Refused(it)) if it.code() == Some(ErrorCode::Stale));
    assert!(is_stale(cluster.reply(read)));
    let read = cluster.send_get(follower, Consistency::Bounded(10), false);
    cluster.run_for(Duration::from_millis(150));
    assert!(is_stale(cluster.reply(read)));
}

/// It rolls back to the stable state, while its successor has later writes that were acknowledged long ago.
#[test]
fn former_primary_respects_the_staleness_bound() {
    let mut cluster = Cluster::primary_replica(3, Acknowledgement::Async, |_| {});
    assert_eq!(cluster.execute(OLD, &["SET", "key", "before"]), ok());
    cluster.run_for(Duration::from_millis(100));
    cluster.set_disk_stuck(NodeId(3), true);
    assert_eq!(cluster.execute(OLD, &["SET", "key", "after"]), ok());
    cluster.run_for(Duration::from_millis(500));
    let read = cluster.send_get(OLD, Consistency::Bounded(300), false);
    assert_eq!(cluster.wait(read), bulk("after"));
    cluster.configure(|configuration| {
        configuration.term += 1;
        configuration.primary = NEW;
        configuration.former_holders = configuration.in_sync.clone();
        configuration.consult = 1;
        configuration.settling = vec![OLD];
        configuration.handed_over = false;
    });
    cluster.run_for(Duration::from_millis(3));
    cluster.set_disk_stuck(NodeId(3), false);
    for _ in 0..20 {
        let read = cluster.send_get(OLD, Consistency::Bounded(300), false);
        // The read may be refused until the successor serves.
        assert_ne!(cluster.wait(read), bulk("before"));
    }
    assert_eq!(cluster.execute(OLD, &["GET", "key"]), bulk("after"));
}

/// The missing entries are few but large.
#[test]
fn lagging_replica_forwards_reads_to_the_leader() {
    let mut cluster = Cluster::with(3, |options| {
        options.raft.max_append_bytes = 100_000;
        options.raft.max_inflight_bytes = 100_000;
    });
    let leader = cluster.leader();
    let absent = cluster.follower();
    cluster.kill(absent);
    let value = "v".repeat(100_000);
    for _ in 0..400 {
        assert_eq!(cluster.execute(leader, &["SET", "long", &value]), ok());
    }
    assert_eq!(cluster.execute(leader, &["SET", "key", "value"]), ok());
    cluster.restart(absent);
    cluster.run_for(Duration::from_millis(200));
    for wait in [150, 10, 10] {
        let read = cluster.send_command(absent, &["GET", "key"]);
        cluster.run_for(Duration::from_millis(wait));
        assert_eq!(cluster.reply(read), Some(&bulk("value")));
    }
    let applied = |id| cluster.shard(id).status()[0].applied;
    assert!(applied(absent) < applied(leader), "it is still catching up");
}

#[test]
fn follower_catches_up_without_reads_after_its_first_request_timed_out() {
    let mut cluster = Cluster::with(3, |_| {});
    let follower = cluster.follower();
    cluster.kill(follower);
    cluster.drops_read_indexes = true;
    cluster.restart(follower);
    cluster.run_for(Duration::from_millis(1500));
    assert!(!cluster.shard(follower).status()[0].caught_up);
    cluster.drops_read_indexes = false;
    cluster.run_for(Duration::from_secs(3));
    assert!(cluster.shard(follower).status()[0].caught_up);
}

/// A `raft` group and a `primary-replica` group, with the leader and a follower that gets no more entries.
fn with_lagging_follower() -> [(Cluster, NodeId, NodeId); 2] {
    [Cluster::new(3), Cluster::primary_replica(3, Acknowledgement::Async, |_| {})].map(|mut cluster| {
        let (leader, follower) = (cluster.leader(), cluster.follower());
        assert_eq!(cluster.execute(leader, &["SET", "key", "before"]), ok());
        cluster.run_for(Duration::from_millis(500));
        cluster.without_entries = Some(follower);
        (cluster, leader, follower)
    })
}

fn get(cluster: &mut Cluster, node: NodeId, level: Consistency) -> Reply {
    let read = cluster.send_get(node, level, false);
    cluster.wait(read)
}

#[test]
fn session_read_sees_what_its_node_has_acknowledged_unless_it_is_cut_off() {
    for (write, expected) in [
        (&["SET", "key", "after"][..], bulk("after")),
        (&["RENAME", "{key}other", "key"], bulk("renamed")),
        (&["FLUSHALL"], Reply::Done(consort_resp::Value::Null)),
    ] {
        for (mut cluster, leader, follower) in with_lagging_follower() {
            assert_eq!(cluster.execute(leader, &["SET", "key", "elsewhere"]), ok());
            assert_eq!(cluster.execute(follower, &["SET", "{key}other", "renamed"]), ok());
            assert_eq!(get(&mut cluster, follower, Consistency::Session), bulk("before"), "it stays local");
            assert_eq!(cluster.execute(follower, write), ok());
            assert_eq!(get(&mut cluster, follower, Consistency::Eventual), bulk("before"));
            for level in [Consistency::Session, Consistency::Bounded(60_000)] {
                assert_eq!(get(&mut cluster, follower, level), expected, "{write:?}");
            }
            cluster.isolate(follower);
            cluster.run_for(SUSPECTED_AFTER);
            assert_eq!(get(&mut cluster, follower, Consistency::Session), bulk("before"));
        }
    }
}

#[test]
fn acknowledged_write_stays_visible_through_a_failover() {
    let [(mut cluster, leader, follower), _] = with_lagging_follower();
    assert_eq!(cluster.execute(follower, &["SET", "key", "after"]), ok());
    cluster.kill(leader);
    cluster.without_entries = None;
    assert_eq!(get(&mut cluster, follower, Consistency::Session), bulk("after"));
}

#[test]
fn lagging_follower_sends_eventual_reads_to_the_leader_while_it_can() {
    for (mut cluster, leader, follower) in with_lagging_follower() {
        assert_eq!(cluster.execute(leader, &["SET", "key", "after"]), ok());
        assert_eq!(get(&mut cluster, follower, Consistency::Session), bulk("before"));
        cluster.run_for(Duration::from_secs(11));
        assert!(cluster.shard(follower).status()[0].lagging.is_some());
        assert_eq!(get(&mut cluster, follower, Consistency::Eventual), bulk("after"));
        let session = get(&mut cluster, follower, Consistency::Session);
        assert_eq!(session, bulk("before"), "a session that is ahead could not go on after a cut");
        cluster.isolate(follower);
        cluster.run_for(SUSPECTED_AFTER);
        assert_eq!(get(&mut cluster, follower, Consistency::Session), bulk("before"));
        cluster.heal();
        cluster.without_entries = None;
        cluster.converge();
        cluster.run_for(Duration::from_secs(1));
        assert_eq!(cluster.shard(follower).status()[0].lagging, None);
    }
}

#[test]
fn weak_reads_that_wait_for_the_leader_are_answered_after_a_cut() {
    for lag_secs in [0, 7] {
        let [(mut cluster, _, follower), _] = with_lagging_follower();
        assert_eq!(cluster.execute(follower, &["SET", "key", "after"]), ok());
        cluster.run_for(Duration::from_secs(lag_secs));
        cluster.isolate(follower);
        let levels = [Consistency::Session, Consistency::Eventual, Consistency::Bounded(60_000)];
        for (level, read) in levels.map(|level| (level, cluster.send_get(follower, level, false))) {
            assert_eq!(cluster.wait(read), bulk("before"), "{level:?} after {lag_secs} s");
        }
    }
}

#[test]
fn reads_that_saw_no_pending_write_are_answered_when_their_run_times_out() {
    for (is_raft, lease_reads) in [(true, true), (true, false), (false, true)] {
        let adjust = |options: &mut Options| options.raft.lease_reads = lease_reads;
        for is_forwarded in [false, true] {
            let mut cluster = match is_raft {
                true => Cluster::with(3, adjust),
                false => Cluster::primary_replica(3, Acknowledgement::Sync, adjust),
            };
            let (leader, follower) = (cluster.leader(), cluster.follower());
            for words in [&["MSET", "old", "1", "pending", "1"][..], &["SET", "expired", "1", "PX", "200"]] {
                assert_eq!(cluster.execute(leader, words), ok());
            }
            cluster
                .ids()
                .into_iter()
                .filter(|id| *id != leader)
                .for_each(|id| cluster.set_disk_stuck(id, true));
            cluster.send_command(leader, &["SET", "pending", "2"]);
            // A primary would not trust a jump of its clock.
            if is_raft {
                cluster.advance_wall(300)
            } else {
                cluster.run_for(Duration::from_millis(300))
            }
            let reads = ["old", "missing", "own", "pending", "expired"].map(|key| ["GET", key]);
            let mut commands: Vec<&[&str]> = vec![&["SET", "own", "2"]];
            commands.extend(reads.iter().map(|read| &read[..]).chain([&["SET", "old", "2"][..]]));
            let run = cluster.send_run(if is_forwarded { follower } else { leader }, &commands);
            let case = format!("raft {is_raft}, leases {lease_reads}, forwarded {is_forwarded}");
            let Value::Array(mut replies) = cluster.wait(run).into_value() else { panic!("{case}") };
            assert_eq!(Vec::from_iter(replies.drain(1..3)), [Value::bulk("1"), Value::Null], "{case}");
            assert!(
                replies.iter().all(|it| it.error_code() == Some(ErrorCode::Unknown)),
                "{case}: {replies:?}"
            );
        }
    }
}
