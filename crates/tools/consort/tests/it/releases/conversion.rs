//! The conversion of data folders from before the previous release: what it waits for, that it changes
//! nothing until then, and that it survives crashes and dead members.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::Duration;

use super::cluster::{Cluster, NODES, eventually, name, text};
use super::{contents, fixtures, lines, previous_release, releases};

const CONVERTING: &str = "converting the data folder";

fn unpack(release: &Path) -> Cluster {
    Cluster::unpack(crate::binary(), &release.join("data.tar.gz"))
}

fn wait_for_log(cluster: &Cluster, node: usize, expected: &str) {
    eventually(expected, || {
        let log = cluster.nodes[node].log();
        if log.contains(expected) { Ok(()) } else { Err(log) }
    });
}

/// The files that have content, which leaves out the lock.
fn files(folder: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut all = BTreeMap::new();
    for path in fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()) {
        match path.is_dir() {
            true => all.extend(files(&path)),
            false => all.extend(fs::read(&path).ok().filter(|it| !it.is_empty()).map(|it| (path, it))),
        }
    }
    all
}

#[test]
fn old_folders_are_untouched_until_all_members_answer_and_then_survive_crashes() {
    for release in releases().into_iter().filter(|release| *release != previous_release()) {
        let (mut cluster, last) = (unpack(&release), NODES - 1);
        let folders =
            |cluster: &Cluster| Vec::from_iter((0..last).map(|it| files(&cluster.nodes[it].data())));
        let before = folders(&cluster);
        (0..last).for_each(|node| cluster.start(node, &[]));
        for node in 0..last {
            wait_for_log(&cluster, node, &format!("CONSORT_MEMBERSHIP_CONVERT_WITHOUT={}", name(last)));
            assert!(cluster.request(node, "GET raft:counter").is_err());
        }
        cluster.kill_all();
        assert!(folders(&cluster) == before, "{} has changed", release.display());

        // The crashes fall between the marking of the first folder and the catalogue's first commits.
        for pause_ms in [0, 100, 300, 700] {
            cluster.start_all();
            wait_for_log(&cluster, last, CONVERTING);
            sleep(Duration::from_millis(pause_ms));
            cluster.kill_all();
        }
        cluster.start_all();
        contents::expect(&cluster, &lines(&release.join("contents.txt")));
        contents::expect(&cluster, &["NODE UPGRADE STATUS | state => [finalized]".into()]);
        contents::expect_writable(&cluster);
    }
}

#[test]
fn dead_member_is_left_out_on_one_node_and_follows_when_it_returns() {
    let release = fixtures().join("4816f7e");
    let (mut cluster, dead) = (unpack(&release), NODES - 1);
    (1..dead).for_each(|node| cluster.start(node, &[]));
    cluster.start_without(0, dead, &[]);
    for node in 0..dead {
        assert_eq!(text(&eventually("a read", || cluster.request(node, "GET raft:counter"))), "42");
    }
    cluster.start_all();
    contents::expect(&cluster, &lines(&release.join("contents.txt")));
    contents::expect_writable(&cluster);
}

#[test]
fn lone_survivor_converts_its_folder_to_force_a_new_cluster() {
    let mut cluster = unpack(&fixtures().join("691f990"));
    cluster.start(0, &["--force-new-cluster"]);
    wait_for_log(&cluster, 0, "forced a new cluster");
    contents::expect_on(&cluster, 0..1, &["NODE UPGRADE STATUS | state => [finalized]".into()]);
    cluster.run("SET key value");
}

#[test]
#[ignore = "long: ./test upgrade"]
fn cluster_that_is_not_finalized_is_refused_and_unchanged() {
    let release = fixtures().join("2d573dd");
    let expected = lines(&release.join("contents.txt"));
    let mut cluster = Cluster::unpack(&super::released_binary(), &release.join("data.tar.gz"));
    cluster.start_all();
    contents::expect(&cluster, &expected);

    let last = NODES - 1;
    cluster.nodes[last].kill();
    let before = files(&cluster.nodes[last].data());
    cluster.nodes[last].binary = crate::binary().into();
    cluster.start(last, &[]);
    wait_for_log(&cluster, last, "runs an earlier release");
    assert!(cluster.nodes[last].log().contains("NODE UPGRADE FINALIZE") && cluster.connect(last).is_err());
    cluster.nodes[last].kill();
    assert!(files(&cluster.nodes[last].data()) == before);

    // An empty node does not ask to be admitted either.
    let (data, aside) = (cluster.nodes[last].data(), cluster.folder.join("aside"));
    fs::rename(&data, &aside).unwrap();
    cluster.start(last, &["--rebuild"]);
    wait_for_log(&cluster, last, "was not finalized");
    cluster.nodes[last].kill();
    fs::remove_dir_all(&data).unwrap();
    fs::rename(&aside, &data).unwrap();

    cluster.nodes[last].binary = super::released_binary();
    cluster.start(last, &[]);
    cluster.run("NODE UPGRADE FINALIZE");
    eventually("the new version in node.toml", || {
        let identity = fs::read_to_string(data.join("node.toml")).unwrap();
        if identity.contains("version = 6") { Ok(()) } else { Err(identity) }
    });
    cluster.nodes[last].binary = crate::binary().into();
    cluster.start(last, &[]);
    contents::expect(&cluster, &expected);
    assert!(!cluster.nodes[last].log().contains(CONVERTING));
}
