//! A release's single and continuous backup, both of the cluster in its `data.tar.gz`.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use consort_testing::{FOUND, Process};

use super::cluster::{Cluster, NODES, eventually, text};
use super::contents::{self, HINTED_KEY};
use super::{later_releases, lines};
use crate::clients::tools;

const ARCHIVE: &str = "backups.tar.gz";
/// Holds a time between the creation and the deletion of the key `undone`.
const TIME_FILE: &str = "before-deletion";
const NOT_BACKED_UP: [&str; 5] = ["CONFIG ", "KEYSPACE LOST ", "LASTSAVE", "SIBLINGS ", HINTED_KEY];

pub fn succeed(mut command: Command) {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {}", tools::text(&output));
}

pub fn follow(cluster: &Cluster) -> Process {
    let follower = Process::spawn(&mut cluster.tool("backup follow continuous --interval 1s"));
    eventually("the base", || {
        // Without a backup, the reply is 1, or 0 in earlier releases.
        Some(text(&cluster.run("LASTSAVE"))).filter(|time| time != "0" && time != "1").ok_or(String::new())
    });
    cluster.run("SET undone present");
    std::thread::sleep(Duration::from_secs(6));
    fs::write(cluster.folder.join(TIME_FILE), text(&cluster.run("TIME").as_sequence().unwrap()[0])).unwrap();
    cluster.run("DEL undone");
    follower
}

pub fn finish(cluster: &Cluster, follower: Process, release: &Path) {
    assert_eq!(follower.stop("-TERM"), Some(0));
    succeed(cluster.tool("backup create base"));
    cluster.pack(&release.join(ARCHIVE), &["base", "continuous", TIME_FILE]);
}

pub fn check(binary: &Path, release: &Path) {
    let mut expected = lines(&release.join("contents.txt"));
    expected.retain(|line| !NOT_BACKED_UP.iter().any(|part| line.contains(part)));
    expected.push("GET undone => nil".into());
    let restore = |source: &str| {
        let mut cluster = Cluster::unpack(binary, &release.join(ARCHIVE));
        (0..NODES).for_each(|node| cluster.start(node, &[FOUND]));
        contents::expect(&cluster, &["DBSIZE => 0".into()]);
        succeed(cluster.tool(&format!("backup restore {source}")));
        contents::expect_on(&cluster, 0..1, &expected);
        cluster
    };
    restore("base");
    let cluster = restore("continuous");
    let time = fs::read_to_string(cluster.folder.join(TIME_FILE)).unwrap();
    succeed(cluster.tool(&format!("backup restore continuous --keyspace undone --to {time}")));
    contents::expect(&cluster, &["GET undone => present".into()]);
}

#[test]
fn released_backups_restore() {
    later_releases().iter().for_each(|release| check(crate::binary(), release));
}
