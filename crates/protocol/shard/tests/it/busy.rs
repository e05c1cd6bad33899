//! Commands that keep a leader busy for longer than its timeouts.

use std::time::Duration;

use consort_cluster::Reply;
use consort_resp::Value;

use crate::support::{Cluster, command};

/// An idle leader has no lease, so it confirms the reply after it has computed it.
#[test]
fn long_command_that_writes_nothing_is_answered() {
    let mut cluster = Cluster::new(3);
    cluster.run_for(Duration::from_secs(10));
    let leader = cluster.leader();
    assert!(cluster.shard(leader).status()[0].quiesced);
    let sort = cluster.send(leader, command(&["SORT", "list"], None), true);
    cluster.run_long_batch(leader, Duration::from_secs(2));
    assert_eq!(cluster.wait(sort), Reply::Done(Value::Array(Vec::new())));
}
