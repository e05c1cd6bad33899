//! Backups and RDB files that exceed the memory that reading them may take.

use std::fs::{self, File};
use std::io::{Seek, Write};

use crate::backup::support::*;
use crate::clients::cluster::Cluster;

const LIMIT_MIB: u64 = 256;
const KEYS: u32 = 300;

/// Each value is one MiB of zeros, which is a hole in the file.
fn write_rdb(path: &str) {
    let mut file = File::create(path).unwrap();
    file.write_all(b"REDIS0009").unwrap();
    for key in 0..KEYS {
        file.write_all(&[b"\0\x03", format!("{key:03}").as_bytes(), b"\x80\0\x10\0\0"].concat()).unwrap();
        file.seek_relative(1 << 20).unwrap();
    }
    file.write_all(b"\xff\0\0\0\0\0\0\0\0").unwrap();
}

#[test]
#[ignore = "long: ./test survival"]
fn memory_does_not_grow_with_the_data() {
    let cluster = Cluster::start_single("backup-size", &["partitions=1"]);
    let [rdb, backups, temporary] = ["dump.rdb", "backups", "temporary"].map(|name| path(&cluster, name));
    let tool = Tool(vec![("TMPDIR", temporary.clone()), ("CONSORT_ADDR", address(&cluster, 0))]);
    let run = |arguments: &[&str]| {
        let mut running = tool.spawn(&cluster, arguments);
        let peak_mib = running.wait_for_peak_memory() >> 20;
        assert!(running.wait().success() && running.output().contains(&format!(" {KEYS} keys")));
        assert!((1..LIMIT_MIB).contains(&peak_mib), "{arguments:?} took {peak_mib} MiB");
        assert!(files(&temporary).is_empty());
    };
    write_rdb(&rdb);
    let error = tool.run(&["restore", &rdb]).unwrap_err();
    assert!(error.contains("set TMPDIR") && error.contains("nothing was written"), "{error}");
    fs::create_dir(&temporary).unwrap();
    run(&["restore", &rdb]);

    let mut follower = tool.spawn(&cluster, &["follow", &backups]);
    follower.wait_for("created");
    ["RENAME 000 renamed", "SETRANGE renamed 0 changed"].iter().for_each(|line| call(&cluster, 0, line));
    follower.terminate();
    run(&["verify", &backups]);

    call::<()>(&cluster, 0, "DEL renamed");
    let last = files(&files(&backups)[0]).into_iter().nth_back(2).unwrap();
    let intact = fs::read(&last).unwrap();
    fs::write(&last, &intact[..intact.len() - 1]).unwrap();
    assert!(tool.run(&["restore", &backups]).unwrap_err().contains("nothing was written"));
    assert_eq!(call::<u32>(&cluster, 0, "DBSIZE"), KEYS - 1);
    fs::write(&last, intact).unwrap();
    run(&["restore", &backups, "--keep-existing"]);
    assert_eq!(call::<String>(&cluster, 0, "GETRANGE renamed 0 6"), "changed");
}
