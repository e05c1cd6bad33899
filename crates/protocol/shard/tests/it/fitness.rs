//! What followers do when they learn that their leader's node is unfit.

use std::time::Duration;

use consort_cluster::Version;
use consort_cluster::contract::wire::Message;
use consort_cluster::model::fitness::{Cause, Condition};

use crate::support::{Cluster, bulk, ok};

/// Another worker of the leader's node reports the fault, so the followers may know of it before the leader.
#[test]
fn quiesced_followers_with_failed_disks_do_not_depose_a_leader_with_a_failed_disk() {
    for cause in [Cause::DiskFull, Cause::DiskStalled] {
        let mut cluster = Cluster::new(3);
        cluster.set_version(Version::NEWEST);
        let leader = cluster.leader();
        assert_eq!(cluster.execute(leader, &["SET", "key", "value"]), ok());
        cluster.run_for(Duration::from_secs(8));
        let leader = cluster.leader();
        for follower in cluster.ids().into_iter().filter(|node| *node != leader) {
            cluster.set_disk_stuck(follower, true);
            cluster.inject(
                leader,
                follower,
                Message::Fitness { shard: 1, condition: Condition::stopped(cause) },
            );
        }
        cluster.run_for(Duration::from_secs(1));
        for node in cluster.ids() {
            assert_eq!(cluster.execute(node, &["GET", "key"]), bulk("value"), "{cause:?}");
        }
    }
}
