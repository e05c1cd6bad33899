//! A new group needs no handover, and a handover is no fault unless it fails.

use std::time::Duration;

use consort_cluster::Reply;
use consort_raft::group::Acknowledgement;
use consort_types::NodeId;

use crate::support::{Cluster, bulk, ok};

#[test]
fn preferred_node_leads_first_although_the_others_miss_its_first_campaign() {
    let mut cluster = Cluster::new(3);
    cluster.isolate(NodeId(1));
    cluster.run_for(Duration::from_millis(50));
    cluster.cut.clear();
    // No election timer has run out by then.
    cluster.run_for(Duration::from_millis(100));
    assert_eq!(cluster.shard(NodeId(2)).status()[0].leader, Some(NodeId(1)));
}

#[test]
fn handover_that_hangs_counts_as_the_lack_of_a_leader() {
    let mut cluster = Cluster::primary_replica(3, Acknowledgement::Sync, |_| {});
    cluster.run_for(Duration::from_secs(1));
    cluster.set_disk_stuck(NodeId(2), true);
    cluster.configure(|group| group.appoint(NodeId(2), false));
    for (ms, outgoing) in [(10, Some(NodeId(1))), (2000, None)] {
        cluster.run_for(Duration::from_millis(ms));
        let status = cluster.shard(NodeId(2)).status().remove(0);
        assert_eq!((status.leader, status.leader_or_outgoing()), (None, outgoing));
    }
}

#[test]
fn deposed_leader_refuses_its_replaced_writes_without_waiting_for_new_ones() {
    let mut cluster = Cluster::new(3);
    let old = cluster.leader();
    assert_eq!(cluster.execute(old, &["SET", "key", "0"]), ok());
    cluster.isolate(old);
    let writes = [(); 5].map(|()| cluster.send_command(old, &["INCR", "key"]));
    cluster.run_for(Duration::from_millis(1500));
    cluster.heal();
    for write in writes {
        assert!(matches!(cluster.wait(write), Reply::Refused(_)), "{:?}", cluster.reply(write));
    }
    assert_eq!(cluster.execute(old, &["GET", "key"]), bulk("0"));
}
