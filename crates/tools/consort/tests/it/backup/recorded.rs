//! Backups of earlier releases restore whole. They are in `tests/backups`; see the README there.

use std::fs;
use std::path::{Path, PathBuf};

use super::support::*;
use crate::clients::cluster::Cluster;
use crate::releases::contents;
use crate::releases::record::{LIBRARY, STREAMS, VALUES};

fn recordings() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/backups")
}

fn connect(cluster: &Cluster) -> redis::Connection {
    redis::Client::open(format!("redis://{}", address(cluster, 0))).unwrap().get_connection().unwrap()
}

/// Cuts a keyspace's description after its strategy, because the other fields differ between clusters.
fn line(connection: &mut redis::Connection, command: &str) -> Result<String, String> {
    let line = contents::line(connection, command)?;
    Ok(line.split_once(" replicas ").map_or(line.clone(), |(stable, _)| format!("{stable}]")))
}

#[test]
fn recorded_backups_restore() {
    let folders: Vec<PathBuf> = files(recordings()).into_iter().filter(|path| path.is_dir()).collect();
    assert!(!folders.is_empty());
    for folder in folders {
        let cluster = Cluster::start("backup-recorded");
        Tool::default().run(&["restore", "--addr", &address(&cluster, 0), folder.to_str().unwrap()]).unwrap();
        let mut connection = connect(&cluster);
        for expected in fs::read_to_string(folder.join("contents.txt")).unwrap().lines() {
            let (command, _) = expected.split_once(" => ").unwrap();
            // Replicas of merged keyspaces may still be catching up.
            eventually(expected, || match line(&mut connection, command)? {
                found if found == expected => Ok(()),
                found => Err(found),
            });
        }
    }
}

#[test]
fn verify_warns_of_an_earlier_restore_point() {
    let (folder, tool) = (recordings().join("format-1"), Tool::default());
    let folder = folder.to_str().unwrap();
    let last = tool.list(folder)["backups"][0]["to"].as_str().unwrap().to_owned();
    let last_ms = consort_backup::time::parse_time(&last).unwrap();
    let verify = |to_ms: u64| tool.run(&["verify", folder, "--to", &to_ms.to_string()]).unwrap();
    assert!(!verify(last_ms + 10_000).contains("warning"));
    let warning = format!("warning: the nearest restore point is {last}, 11s before the requested time");
    assert!(verify(last_ms + 11_000).contains(&warning));
}

#[test]
#[ignore = "a tool: records a new backup"]
fn record() {
    let folder = recordings().join(std::env::var("BACKUP_NAME").expect("BACKUP_NAME names the folder"));
    fs::create_dir(&folder).expect("a recorded backup must not be overwritten");
    let (cluster, tool) = (Cluster::start("backup-record"), Tool::default());
    let run = |command: &str| try_call::<()>(&cluster, 0, command).unwrap();
    let mut reads = Vec::new();
    let mut write_values = |stage: &str| {
        for prefix in PREFIXES {
            let streams = if ["r:", "p:"].contains(&prefix) { STREAMS } else { &[] };
            for (writes, read) in VALUES.iter().chain(streams) {
                let named = |command: &str| command.replace('@', &format!("{prefix}{stage}:"));
                writes.iter().for_each(|write| run(&named(write)));
                reads.push(named(read));
            }
            run(&format!("INCRBY {prefix}counter 21"));
            reads.push(format!("GET {prefix}counter"));
        }
    };
    create_keyspaces(&cluster);
    run("ACL SETUSER shop on >secret ~p:* +@read");
    write_values("base");
    let arguments = ["follow", "--addr", &address(&cluster, 0), "--interval", "1s", folder.to_str().unwrap()];
    let mut follower = tool.spawn(&cluster, &arguments);
    follower.wait_for("created");
    write_values("changes");
    run("KEYSPACE CREATE bounded: STRATEGY multi-primary COUNTERS bounded");
    run("INCRBY bounded:stock 7");
    run("NODE SPLIT 0");
    run("SET plain value");
    let mut connection = connect(&cluster);
    redis::cmd("FUNCTION").arg("LOAD").arg(LIBRARY).exec(&mut connection).unwrap();
    follower.terminate();

    let others = ["GET plain", "GET bounded:stock", "KEYS *", "ACL LIST", "FCALL peek 1 p:counter"];
    reads.extend(others.map(String::from));
    reads.extend(PREFIXES.map(|prefix| format!("KEYSPACE OF {prefix}key")));
    reads.sort();
    reads.dedup();
    let lines: String = reads.iter().map(|read| line(&mut connection, read).unwrap() + "\n").collect();
    fs::write(folder.join("contents.txt"), lines).unwrap();
}
