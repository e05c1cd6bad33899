//! `follow` with a folder.

use std::fs;

use super::support::*;
use crate::clients::cluster::Cluster;

#[test]
fn follows_through_an_outage_of_the_store_and_stops_cleanly() {
    let (cluster, tool) = (Cluster::start("backup-follow"), Tool::default());
    let (destination, elsewhere) = (path(&cluster, "backups"), path(&cluster, "elsewhere"));
    create_keyspaces(&cluster);
    write_keys(&cluster, 0, "a");
    let arguments = ["follow", "--addr", &address(&cluster, 0), "--interval", "100ms", &destination];
    let mut follower = tool.spawn(&cluster, &arguments);
    let before_b = tool.wait_for_keys(&destination, 4);

    fs::rename(&destination, &elsewhere).unwrap();
    write_keys(&cluster, 1, "b");
    follower.wait_for("cannot write");
    wait_for_info(&cluster, 1, "backup_last_failed", "1");
    fs::rename(&elsewhere, &destination).unwrap();
    let before_flush = tool.wait_for_keys(&destination, 8);
    wait_for_info(&cluster, 1, "backup_last_failed", "0");

    call::<()>(&cluster, 0, "FLUSHALL");
    write_keys(&cluster, 0, "c");
    call::<()>(&cluster, 0, "SET last write");
    follower.terminate();
    assert_eq!(tool.states(&destination), ["complete"]);
    let keys_at = |time: &str| tool.keys_at(&destination, time).unwrap().0;
    assert_eq!([&before_b, &before_flush, "now"].map(keys_at), [4, 8, 5]);
    assert!(tool.keys_at(&destination, "1h ago").unwrap_err().contains("the earliest is"));
}
