//! A restore puts keys outside their regions only with `--adapt`, and then says so.

use super::restore::{assert_mentions, create, restore, run_all};
use super::support::{address, call, eventually};
use crate::clients::cluster::Cluster;
use crate::clients::tools;

/// n1 is in `us`, n2 and n3 in `eu`.
fn start(name: &str) -> Cluster {
    Cluster::start_with(name, &["--regions", "us=1,eu=2", "--set", "partitions=1"])
}

#[track_caller]
fn assert_needs_adapt(cluster: &Cluster, backup: &str, reason: &str) {
    assert_mentions(&restore(cluster, backup, &[]).unwrap_err(), &[reason, "--adapt", "nothing was written"]);
    let printed = restore(cluster, backup, &["--adapt"]).unwrap();
    assert_mentions(&printed, &[reason, "outside those regions", "restored 1 key"]);
}

#[test]
fn nested_keyspaces_take_no_keys_out_of_their_regions() {
    let cluster = start("regions-nested");
    run_all(&cluster, &["KEYSPACE CREATE eu: STRATEGY raft REGIONS eu=2", "SET eu:a:key 1"]);
    let backup = create(&cluster);
    run_all(&cluster, &["DEL eu:a:key", "KEYSPACE CREATE eu:a: STRATEGY raft REGIONS us=1"]);
    assert_needs_adapt(&cluster, &backup, "'eu:a:' has REGIONS us=1 in the cluster, but eu=2");

    // An exception that the backup itself makes is restored as it is.
    let backup = create(&cluster);
    run_all(&cluster, &["KEYSPACE DROP eu:a: eu:a:"]);
    restore(&cluster, &backup, &[]).unwrap();

    run_all(&cluster, &["KEYSPACE DROP eu: eu:"]);
    let backup = create(&cluster);
    run_all(&cluster, &["KEYSPACE DROP eu:a: eu:a:", "KEYSPACE CREATE eu: STRATEGY raft REGIONS eu=2"]);
    assert_needs_adapt(
        &cluster,
        &backup,
        "'eu:' has REGIONS eu=2 in the cluster, but 'eu:a:' gets REGIONS us=1",
    );
}

#[test]
fn keyspace_with_a_copy_outside_its_regions_takes_no_keys() {
    let cluster = start("regions-outside");
    run_all(&cluster, &["KEYSPACE CREATE eu: STRATEGY raft REGIONS eu=2", "SET eu:key 1"]);
    let backup = create(&cluster);
    run_all(&cluster, &["KEYSPACE DROP eu: eu:", "KEYSPACE CREATE eu: STRATEGY raft REGIONS us=1"]);
    // Without n3 the change cannot finish.
    cluster.kill(2);
    run_all(&cluster, &["KEYSPACE ALTER eu: REGIONS eu=2"]);
    assert_needs_adapt(&cluster, &backup, "also copies on n1");
}

#[test]
fn keys_of_a_lost_region_are_not_restored_elsewhere() {
    let cluster = start("regions-lost");
    run_all(&cluster, &["KEYSPACE CREATE eu: STRATEGY raft REGIONS eu=2", "SET eu:key 1"]);
    let backup = create(&cluster);
    (1..3).for_each(|node| cluster.kill(node));
    let run = |line: &str| {
        let output = crate::command().env_clear().args(line.split(' ')).output().unwrap();
        if output.status.success() { Ok(tools::text(&output)) } else { Err(tools::text(&output)) }
    };
    eventually("the recovery", || {
        let plan = run(&format!("ctl recover plan --addr {}", address(&cluster, 0)))?;
        run(plan.lines().find_map(|line| line.get(line.find("ctl recover apply")?..)).ok_or(plan.clone())?)
    });
    // A cluster with keys is checked for conflicts first.
    run_all(&cluster, &["SET other 1"]);
    assert_needs_adapt(&cluster, &backup, "REGIONS eu=2, but no node there");
    assert_eq!(call::<i64>(&cluster, 0, "GET eu:key"), 1);
}
