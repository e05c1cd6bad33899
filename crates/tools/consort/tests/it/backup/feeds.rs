//! A restore resumes change feeds, and tells their readers of the gap.

use std::collections::BTreeMap;

use redis::Connection;

use super::restore::{assert_mentions, connect, create, restore, run_all};
use super::support::call;
use crate::clients::cluster::Cluster;

fn start(name: &str) -> Cluster {
    Cluster::start_single(name, &["partitions=1"])
}

fn in_database(cluster: &Cluster, database: u16) -> Connection {
    let mut connection = connect(cluster, 0);
    redis::cmd("SELECT").arg(database).exec(&mut connection).unwrap();
    connection
}

/// The events in `out` after `last`, which it advances.
fn read(cluster: &Cluster, database: u16, last: &mut String) -> Vec<String> {
    let (from, connection) = (format!("({last}"), &mut in_database(cluster, database));
    let entries: Vec<(String, BTreeMap<String, String>)> =
        redis::cmd("XRANGE").arg("out").arg(from).arg("+").query(connection).unwrap();
    if let Some((id, _)) = entries.last() {
        last.clone_from(id);
    }
    entries.iter().map(|(_, fields)| format!("{} {}", fields["event"], fields["key"])).collect()
}

#[test]
fn reader_gets_a_gap_and_the_changes_after_a_restore() {
    let [source, target] = ["feeds-source", "feeds-target"].map(start);
    run_all(
        &source,
        &["SET k:1 a", "KEYSPACE FEED k: TO out INITIAL MAXBYTES 1mb ON-FULL refuse VALUES both"],
    );
    // This stream is still empty in the backup.
    redis::cmd("KEYSPACE").arg(&["FEED", "k:", "TO", "out"]).exec(&mut in_database(&source, 3)).unwrap();
    let backup = create(&source);
    run_all(&source, &["SET k:lost a"]);
    let mut readers = [0, 3].map(|database| (database, "0-0".to_owned()));
    readers.iter_mut().for_each(|(database, last)| drop(read(&source, *database, last)));

    assert_mentions(&restore(&target, &backup, &["--dry-run"]).unwrap(), &["would resume the feed"]);
    let options = "resumed the feed from 'k:' to 'out' (MAXBYTES 1048576 ON-FULL refuse VALUES both)";
    assert_mentions(&restore(&target, &backup, &[]).unwrap(), &[options]);
    // A second run writes the keys again, and leaves the feeds running.
    restore(&target, &backup, &[]).unwrap();
    run_all(&target, &["SET k:1 b"]);
    for (database, last) in &mut readers {
        assert_eq!(read(&target, *database, last), ["gap k:", "restore k:1", "set k:1"]);
    }
    run_all(&target, &["KEYSPACE FEED k: TO out INITIAL"; 2]);
    assert_eq!(read(&target, 0, &mut readers[0].1), ["resync k:", "initial k:1"]);
}

#[test]
fn restore_names_the_feeds_that_it_does_not_resume() {
    let [source, target] = ["feeds-left-source", "feeds-left-target"].map(start);
    run_all(&source, &["KEYSPACE FEED k: TO out", "SET k:1 a", "ACL SETUSER app on >secret"]);
    let backup = create(&source);
    run_all(&target, &["XADD out * other stream"]);
    for flags in [&["--keyspace", "k:"][..], &["--keep-existing", "--data-only"]] {
        assert_mentions(&restore(&target, &backup, flags).unwrap(), &["is not resumed"]);
        assert_eq!(call::<u64>(&target, 0, "XLEN out"), 1);
    }
    run_all(&target, &["KEYSPACE FEED o TO covering"]);
    let printed = restore(&target, &backup, &["--replace"]).unwrap();
    assert_mentions(
        &printed,
        &["warning: cannot resume the feed", "stream of another", "created the user 'app'"],
    );
}
