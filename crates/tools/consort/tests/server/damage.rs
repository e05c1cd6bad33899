//! Disk corruption and cluster-wide crashes. No reply is ever wrong, damage is detected and reported, the
//! node is rebuilt from its peers, and every acknowledged write survives.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use consort_resp::Value;

use crate::support::client::bulk;
use crate::support::{Client, Cluster, eventually};

/// Settings under which little data produces several log segments and snapshots.
const SMALL: &str = "partitions = 2\n[storage]\nsnapshot_log_bytes = \"256KiB\"\nsegment_bytes = \"64KiB\"";

/// An upper bound on the offset of a segment's first record.
const HEADER_BYTES: usize = 512;

const VICTIM: usize = 2;

fn write_round(cluster: &Cluster, node: usize, round: usize) {
    let filler = "x".repeat(300);
    let mut client = cluster.client(node);
    client.load_ok((0..600).map(|key| format!("SET k{key} {round}.{key}.{filler}")));
}

fn assert_round(cluster: &Cluster, node: usize, round: usize) {
    let filler = "x".repeat(300);
    let commands: Vec<String> = (0..600).map(|key| format!("GET k{key}")).collect();
    let expected: Vec<Value> = (0..600).map(|key| bulk(&format!("{round}.{key}.{filler}"))).collect();
    let mut client = cluster.client(node);
    eventually("the keys of the last round", || {
        let replies = client.pipeline(&commands);
        let wrong =
            replies.iter().zip(&expected).find(|(reply, expected)| !reply.is_error() && reply != expected);
        assert!(wrong.is_none(), "a wrong reply from node {node}: {wrong:?}");
        (replies == expected).then_some(())
    });
}

fn files(folder: &Path, prefix: &str) -> Vec<PathBuf> {
    let mut files: Vec<PathBuf> = fs::read_dir(folder)
        .expect("the shard's folder exists")
        .map(|file| file.expect("a file").path())
        .filter(|path| path.file_name().is_some_and(|name| name.to_string_lossy().starts_with(prefix)))
        .filter(|path| path.extension().is_none())
        .collect();
    files.sort();
    files
}

/// The log segments that hold records. The newest may still be empty, and removing it would lose nothing.
fn logs_with_records(folder: &Path) -> Vec<PathBuf> {
    let holds_records = |log: &PathBuf| {
        // A running node may have deleted the file by now.
        let bytes = fs::read(log).unwrap_or_default();
        bytes.iter().skip(HEADER_BYTES).any(|byte| *byte != 0)
    };
    files(folder, "wal-").into_iter().filter(holds_records).collect()
}

fn change(path: &Path, change: impl FnOnce(&mut Vec<u8>)) {
    let mut bytes = fs::read(path).expect("read the file");
    change(&mut bytes);
    fs::write(path, bytes).expect("write the file");
}

type Damage = fn(&Path);

/// Each of these must be detected at startup.
const DAMAGES: [(&str, Damage); 6] = [
    ("a flipped bit in the log", |folder| {
        // Corrupt the first record of a segment that is not the last. Bytes after a segment's last record are
        // ignored.
        let logs = logs_with_records(folder);
        change(&logs[logs.len() - 2], |bytes| bytes[HEADER_BYTES + 100] ^= 4);
    }),
    ("a truncated log file", |folder| {
        let logs = files(folder, "wal-");
        change(&logs[0], |bytes| bytes.truncate(30_000));
    }),
    ("a missing log file", |folder| {
        let logs = logs_with_records(folder);
        fs::remove_file(logs.last().expect("a log")).expect("remove the file");
    }),
    ("a log file replaced by another", |folder| {
        let logs = files(folder, "wal-");
        let other = fs::read(&logs[0]).expect("read the file");
        fs::write(&logs[1], other).expect("write the file");
    }),
    ("swapped blocks in a snapshot", |folder| {
        change(&files(folder, "snap-")[0], |bytes| {
            let middle = bytes.len() / 2;
            let (one, other) = bytes.split_at_mut(middle);
            one[1000..1512].swap_with_slice(&mut other[..512]);
        });
    }),
    ("a missing snapshot", |folder| {
        fs::remove_file(&files(folder, "snap-")[0]).expect("remove the file");
    }),
];

#[test]
fn damage_is_detected_at_startup_and_repaired_by_a_rebuild() {
    let mut cluster = Cluster::start(3, SMALL);
    cluster.nodes[VICTIM].may_rebuild_itself = true;
    write_round(&cluster, 0, 0);
    write_round(&cluster, 0, 1);
    for (round, (description, damage)) in (2..).zip(DAMAGES) {
        let folder = cluster.nodes[VICTIM].data().join("shard-0");
        eventually("several log segments and a snapshot", || {
            write_round(&cluster, 0, round);
            (logs_with_records(&folder).len() > 2 && !files(&folder, "snap-").is_empty()).then_some(())
        });
        cluster.nodes[VICTIM].kill();
        damage(&folder);
        let before = cluster.nodes[VICTIM].log().len();
        cluster.nodes[VICTIM].start(&[]);
        let log = eventually(description, || {
            Some(cluster.nodes[VICTIM].log()[before..].to_owned()).filter(|log| log.contains("joined the"))
        });
        assert!(log.contains("damaged at offset"), "{description}: {log}");
        assert!(
            log.contains("wal-") || log.contains("snap-"),
            "{description}: the message names no file: {log}"
        );
        assert_round(&cluster, 1, round);
        cluster.wait_until_serving(VICTIM);
        cluster.wait_until_member(VICTIM);
        // Now the rebuilt node is needed for a majority.
        cluster.nodes[1].kill();
        assert_round(&cluster, VICTIM, round);
        cluster.nodes[1].start(&[]);
        cluster.wait_until_serving(1);
    }
}

/// Increments its own key until the nodes crash, recording the last acknowledged value.
fn count_until(stop: &AtomicBool, port: u16, writer: usize, acknowledged: &mut u64) {
    let Ok(mut client) = Client::connect(port) else { return };
    while !stop.load(Ordering::Relaxed) {
        let next = *acknowledged + 1;
        match client.try_call(&format!("SET count{writer} {next}")) {
            Ok(reply) if reply == Value::OK => *acknowledged = next,
            Ok(reply) => assert!(reply.is_error(), "{reply:?}"),
            Err(_) => return,
        }
    }
}

#[test]
fn acknowledged_writes_survive_a_full_crash_under_load() {
    const WRITERS: usize = 6;
    let mut cluster = Cluster::start(3, SMALL);
    let mut acknowledged = [0u64; WRITERS];
    for _ in 0..4 {
        let before = acknowledged;
        let stop = AtomicBool::new(false);
        let ports: Vec<u16> = cluster.nodes.iter().map(|node| node.port).collect();
        std::thread::scope(|scope| {
            let _stop = consort_testing::StopOnDrop(&stop);
            for (writer, acknowledged) in acknowledged.iter_mut().enumerate() {
                let (stop, port) = (&stop, ports[writer % ports.len()]);
                scope.spawn(move || count_until(stop, port, writer, acknowledged));
            }
            std::thread::sleep(std::time::Duration::from_millis(700));
            cluster.nodes.iter_mut().for_each(|node| node.kill());
            stop.store(true, Ordering::Relaxed);
        });
        assert_ne!(before, acknowledged, "something was written");
        cluster.start_all(&[]);
        for (writer, acknowledged) in acknowledged.iter_mut().enumerate() {
            let reply = cluster.client(writer % 3).call(&format!("GET count{writer}"));
            // The write in flight may also have happened.
            let one_of = [*acknowledged, *acknowledged + 1].map(|number| bulk(&number.to_string()));
            let expected = if *acknowledged == 0 { reply == Value::Null } else { false };
            assert!(expected || one_of.contains(&reply), "{reply:?} after {acknowledged}");
            if reply == one_of[1] {
                *acknowledged += 1;
            }
        }
    }
}
