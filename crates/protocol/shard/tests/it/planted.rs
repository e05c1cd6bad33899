//! Rules whose violation needs too rare a sequence of faults for the simulator. Each test also runs with the
//! planted bug that breaks its rule.

use std::time::Duration;

use consort_cluster::bug::Bug;
use consort_cluster::model::placement::Split;
use consort_types::PartitionId;

use crate::fill;
use crate::support::{Cluster, ok};

/// The record may be older than a membership that counts on this replica, so only the group can release it.
#[test]
fn replica_that_the_catalogue_omits_is_kept_until_its_group_removes_it() {
    for planted in [None, Some(Bug::DroppedByRecord), Some(Bug::DroppedTooEarly)] {
        let mut cluster = Cluster::with(3, |options| options.raft.planted = planted.map(Bug::id));
        let omitted = cluster.follower();
        assert_eq!(cluster.execute(omitted, &["SET", "key", "value"]), ok());
        let others: Vec<_> = cluster.ids().into_iter().filter(|id| *id != omitted).collect();
        others.iter().for_each(|id| cluster.kill(*id));
        cluster.place(|placed| (placed.replicas, placed.settled_at) = (others, 1_000));
        cluster.run_for(Duration::from_secs(3));
        assert_eq!(cluster.shard(omitted).status().is_empty(), planted.is_some(), "{planted:?}");
    }
}

/// A member that installed a later snapshot instead would never create its copy of the child.
#[test]
fn split_stays_in_the_log_until_the_catalogue_has_the_child() {
    for planted in [None, Some(Bug::SplitForgottenTooEarly)] {
        let mut cluster = Cluster::with(3, |options| {
            (options.raft.planted, options.snapshot_log_bytes) = (planted.map(Bug::id), 10_000);
        });
        let leader = cluster.leader();
        // Only the last slot moves, so the parent keeps the keys.
        let first_slot = consort_data::slot::SLOTS - 1;
        cluster.split(Split { parent: PartitionId(0), child: PartitionId(1), first_slot });
        cluster.run_for(Duration::from_secs(1));
        let status = cluster.shard(leader).status();
        assert_eq!(status.len(), 2, "the partition has split");
        let after_split = status[0].applied;
        (0..3).for_each(|round| fill(&mut cluster, leader, round));
        cluster.run_for(Duration::from_secs(3));
        let log_start = cluster.shard(leader).status()[0].log_start;
        assert_eq!(log_start >= after_split, planted.is_some(), "{planted:?}: the log starts at {log_start}");
    }
}
