//! How long replicas keep idempotency tokens.

use std::time::Duration;

use consort_cluster::Reply;
use consort_cluster::contract::status::OrderedStatus;

use crate::support::{Cluster, command, integer};

fn increment(cluster: &mut Cluster, token: &str) -> Reply {
    let leader = cluster.leader();
    let id = cluster.send(leader, command(&["INCR", "counter"], Some(token)), false);
    cluster.wait(id)
}

fn of_replicas<T>(cluster: &Cluster, read: fn(&OrderedStatus) -> T) -> Vec<T> {
    cluster.ids().into_iter().map(|id| read(cluster.shard(id).status()[0].ordered().unwrap())).collect()
}

#[test]
fn tokens_expire_on_all_replicas_without_further_writes() {
    let mut cluster = Cluster::with(3, |options| options.token_retention_ms = 5000);
    assert_eq!(increment(&mut cluster, "first"), integer(1));
    cluster.advance_wall(3_600_000);
    cluster.run_for(Duration::from_millis(4800));
    assert_eq!(increment(&mut cluster, "first"), integer(1));
    assert_eq!(increment(&mut cluster, "second"), integer(2));
    for remaining in [1, 0] {
        cluster.run_for(Duration::from_secs(3));
        assert_eq!(of_replicas(&cluster, |status| status.tokens), [remaining; 3]);
    }
}

#[test]
fn early_eviction_reports_the_retention_in_effect() {
    let mut cluster =
        Cluster::with(3, |options| (options.token_retention_ms, options.token_limit) = (5000, 2));
    for (token, pause_ms, seconds) in
        [("a", 2500, None), ("b", 0, None), ("c", 500, Some(2)), ("c", 5000, None)]
    {
        increment(&mut cluster, token);
        cluster.run_for(Duration::from_millis(pause_ms));
        assert_eq!(of_replicas(&cluster, |status| Some(status.shortened_retention?.as_secs())), [seconds; 3]);
    }
}
