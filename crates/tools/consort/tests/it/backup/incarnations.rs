//! A cluster loses all its data, and is founded again with the same configuration.

use std::fs;
use std::time::Duration;

use consort_testing::Process;

use super::support::*;
use crate::releases::cluster::{Cluster, text};

const KEYS: usize = 1000;

#[test]
fn empty_successor_neither_hides_nor_deletes_the_backups() {
    let mut cluster = Cluster::with_nodes(crate::binary(), 1);
    let tool = Tool(vec![("CONSORT_ADDR", cluster.client_address(0))]);
    let [followed, created, saved, older] =
        ["followed", "created", "saved", "older"].map(|name| cluster.folder.join(name).display().to_string());
    let flags = ["--set", &format!("backup.destination={saved}")];
    let back_up = |cluster: &Cluster| {
        cluster.run("SAVE");
        tool.run(&["create", &created]).unwrap();
        tool.run(&["create", &older]).unwrap();
        // Up to release 0.3.0, `create` stored no checkpoint.
        fs::remove_file(files(&older).last().unwrap().join("checkpoint")).unwrap();
    };
    cluster.start(0, &flags);
    for batch in 0..KEYS / 20 {
        let pairs = String::from_iter((0..20).map(|key| format!(" {{{batch}}}{key} {}", batch * key)));
        cluster.run(&format!("MSET{pairs}"));
    }
    let follower = Process::spawn(&mut cluster.tool("backup follow followed --base-every 1s --retain 1s"));
    tool.wait_for_keys(&followed, KEYS);
    back_up(&cluster);

    cluster.nodes[0].kill();
    fs::remove_dir_all(cluster.folder.join("n1")).unwrap();
    // The names of backups have whole seconds.
    std::thread::sleep(Duration::from_secs(1));
    let last_old = files(&followed).pop();
    cluster.start(0, &flags);
    back_up(&cluster);
    let first_new = eventually("a new backup", || {
        let newest = files(&followed).into_iter().rfind(|folder| folder.join("manifest.json").exists());
        newest.filter(|newest| Some(newest) > last_old.as_ref()).ok_or(String::new())
    });
    eventually("its deletion", || (!first_new.exists()).then_some(()).ok_or(String::new()));
    drop(follower);

    for source in [&followed, &created, &saved, &older] {
        let question = tool.run(&["restore", source]).unwrap_err();
        assert!(
            question.contains("2 incarnations") && question.contains("nothing was written"),
            "{question}"
        );
        assert!(tool.keys_at(source, "now").unwrap_err().contains("2 incarnations"));
        assert!(tool.run(&["list", source]).unwrap().contains("founded again"));
        let (first_choice, _) = question.lines().find_map(|line| line.split_once(" (until ")).unwrap();
        tool.run(&["restore", &first_choice[first_choice.find('/').unwrap()..]]).unwrap();
        assert_eq!(text(&cluster.run("DBSIZE")), KEYS.to_string(), "{source}");
        cluster.run("FLUSHALL");
    }

    // A cluster that has merely shrunk is the same one.
    tool.run(&["restore", files(&created)[0].to_str().unwrap()]).unwrap();
    [&created, &saved, &older].iter().for_each(|source| fs::remove_dir_all(source).unwrap());
    back_up(&cluster);
    cluster.run("FLUSHALL");
    std::thread::sleep(Duration::from_secs(1));
    back_up(&cluster);
    assert_eq!([&created, &saved, &older].map(|source| tool.keys_at(source, "now").unwrap().0), [0; 3]);
}
