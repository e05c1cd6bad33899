//! Tests of key expiry.

use std::time::Duration;

use consort_cluster::model::placement::Split;
use consort_cluster::{Reply, Version};
use consort_data::slot::key_slot;
use consort_raft::group::Acknowledgement;
use consort_resp::Value;
use consort_types::{NodeId, PartitionId};

use crate::support::{Cluster, bulk, command, ok};

#[test]
fn key_expires_on_all_replicas_at_once() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.leader();
    assert_eq!(cluster.execute(leader, &["SET", "key", "value", "PX", "5000"]), ok());
    assert_eq!(cluster.execute(leader, &["SET", "other", "value"]), ok());
    assert_eq!(cluster.execute(NodeId(3), &["GET", "key"]), bulk("value"));
    cluster.advance_wall(5_000);
    for id in cluster.ids() {
        assert_eq!(cluster.execute(id, &["GET", "key"]), Reply::Done(Value::Null));
    }
    cluster.converge();
    for id in cluster.ids() {
        assert_eq!(cluster.shard(id).status()[0].keys, 1, "deleted, not hidden");
    }
}

#[test]
fn keys_expire_without_being_accessed() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.leader();
    for number in 0..300 {
        assert_eq!(cluster.execute(leader, &["SET", &format!("key-{number}"), "value", "PX", "20"]), ok());
    }
    cluster.advance_wall(1_000);
    cluster.run_for(Duration::from_secs(2));
    cluster.converge();
    for id in cluster.ids() {
        assert_eq!(cluster.shard(id).status()[0].keys, 0);
    }
}

/// `consort verify` permits this delay, and the manual states it.
#[test]
fn key_outlives_its_deadline_while_the_primary_refuses_writes() {
    let mut cluster = Cluster::primary_replica(2, Acknowledgement::SemiSync(1), |_| {});
    let (primary, replica) = (NodeId(1), NodeId(2));
    assert_eq!(cluster.execute(primary, &["SET", "key", "value", "PX", "5000"]), ok());
    cluster.set_disk_full(replica, true);
    cluster.configure(|configuration| configuration.in_sync = vec![primary]);
    cluster.run_for(Duration::from_millis(100));
    cluster.advance_wall(5_000);
    assert_eq!(cluster.execute(primary, &["GET", "key"]), bulk("value"));
    cluster.set_disk_full(replica, false);
    cluster.configure(|configuration| configuration.in_sync = vec![primary, replica]);
    cluster.run_for(Duration::from_secs(1));
    assert_eq!(cluster.execute(primary, &["GET", "key"]), Reply::Done(Value::Null));
}

#[test]
fn key_that_expired_during_a_pause_stays_absent() {
    let mut cluster = Cluster::new(3);
    let (leader, absent) = (cluster.leader(), Reply::Done(Value::Null));
    assert_eq!(cluster.execute(leader, &["SET", "key", "value", "PX", "60000"]), ok());
    cluster.set_paused(true);
    cluster.advance_wall(60_000);
    let logged = cluster.shard(leader).status()[0].last_index;
    for id in cluster.ids() {
        assert_eq!(cluster.execute(id, &["GET", "key"]), absent);
    }
    cluster.converge();
    let status = &cluster.shard(leader).status()[0];
    assert_eq!((status.keys, status.last_index), (1, logged + 1), "one entry, with only the time");

    // The next leader's clock is before the expiry, and it cannot write.
    cluster.kill(leader);
    cluster.advance_wall(-30_000);
    let leader = cluster.leader();
    assert_eq!(cluster.execute(leader, &["GET", "key"]), absent);
    cluster.set_disk_full(leader, true);
    cluster.run_for(Duration::from_millis(1));
    assert_eq!(cluster.execute(leader, &["GET", "key"]), absent);
    cluster.set_disk_full(leader, false);

    cluster.set_paused(false);
    cluster.run_for(Duration::from_secs(2));
    assert_eq!(cluster.shard(leader).status()[0].keys, 0);
}

#[test]
fn read_that_meets_an_expired_key_during_a_split_keeps_its_place_in_the_pipeline() {
    // The split moves both keys, only the expired one, or neither.
    assert!(key_slot(b"b") < key_slot(b"a"));
    for first_slot in [key_slot(b"b"), key_slot(b"a"), key_slot(b"a") + 1] {
        let mut cluster = Cluster::with(3, |options| options.orders_pipelines = true);
        cluster.set_version(Version::V3);
        let leader = cluster.leader();
        assert_eq!(cluster.execute(leader, &["SET", "b", "first"]), ok());
        let applied = cluster.shard(leader).status()[0].applied;
        cluster.ids().into_iter().for_each(|id| cluster.set_disk_stuck(id, true));
        let pipeline = ["SET b earlier", "SET a expired PX 1", "MGET a b", "SET b later"];
        let [.., read, write] = pipeline.map(|line| {
            let id = cluster.send(leader, command(&Vec::from_iter(line.split(' ')), None), true);
            cluster.run_for(Duration::from_millis(10));
            id
        });
        cluster.split(Split { parent: PartitionId(0), child: PartitionId(1), first_slot });
        cluster.run_for(Duration::from_millis(50));
        let status = &cluster.shard(leader).status()[0];
        assert_eq!((status.applied, status.last_index), (applied, applied + 4), "the split is proposed");

        cluster.ids().into_iter().for_each(|id| cluster.set_disk_stuck(id, false));
        let expected = Value::Array(vec![Value::Null, Value::Bulk("earlier".into())]);
        assert_eq!(cluster.wait(read), Reply::Done(expected), "split at slot {first_slot}");
        assert_eq!(cluster.wait(write), ok());
    }
}
