//! Gives the released binary and this one the same programs, and compares what real client libraries return.
//!
//! `.ci/upgrade` runs this. The programs are in `clients/`, and print one `what => result` line per step.

use std::path::Path;
use std::process::Command;
use std::thread;
use std::time::Duration;

use super::cluster::{Cluster, eventually, field};
use super::released_binary;
use crate::clients::tools;
use crate::local_cluster::harness::{Dev, Folder, free_base_port};

const KEYSPACES: [&str; 3] =
    ["p: STRATEGY primary-replica ACK sync", "m: STRATEGY multi-primary", "l: STRATEGY leaderless"];

/// `None` if a library is missing.
fn programs() -> Option<[Command; 2]> {
    let installed = tools::python().and_then(|python| Ok((python, tools::node_modules()?)));
    let (python, modules) = installed.map_err(|missing| tools::skip("the comparison", &missing)).ok()?;
    let (mut redis_py, mut ioredis) = (Command::new(python), Command::new("node"));
    redis_py.arg("-B").arg(tools::scripts("python").join("transcript.py"));
    ioredis.env("NODE_PATH", modules).arg(tools::scripts("node").join("transcript.js"));
    Some([redis_py, ioredis])
}

/// Runs the programs on a new cluster. They expect `mode`, and `sections` selects some of
/// `clients/transcript.txt`.
fn transcript(binary: &Path, settings: &[&str], mode: &str, sections: &[&str]) -> Option<Vec<String>> {
    let programs = programs()?;
    let base_port = free_base_port(3);
    let folder = Folder::new(&format!("programs-{base_port}"));
    let mut command = Command::new(binary);
    command.env_clear().args(["dev", "--base-port", &base_port.to_string(), "--data"]).arg(folder.path());
    // A busy machine must not cause elections or timeouts, which would change results.
    let timing = ["timing.election_timeout=3s", "timing.request_timeout=30s"];
    command.args(settings.iter().chain(&timing).flat_map(|setting| ["--set", setting]));
    let dev = Dev::run(&mut command, &folder);
    let addresses: Vec<String> = dev.wait_until_ready().into_iter().map(|node| node.client).collect();
    for keyspace in KEYSPACES {
        let mut client = consort_testing::Client::connect(base_port + 1).unwrap();
        // Longer than the nodes' own timeout.
        client.stream.set_read_timeout(Some(Duration::from_secs(100))).unwrap();
        assert_eq!(client.try_call(&format!("KEYSPACE CREATE {keyspace}")).unwrap(), consort_resp::Value::OK);
    }
    let mut settle = Command::new(binary);
    settle.env_clear().args(["ctl", "moves", "--wait", "--timeout", "60s", "--addr", &addresses[0]]);
    assert!(settle.output().unwrap().status.success());
    let mut lines = Vec::new();
    for mut program in programs {
        program.env("CLIENT_TEST_MODE", mode);
        let output = program.args(sections).env("CLIENT_TEST_NODES", addresses.join(",")).output().unwrap();
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success() && !output.stdout.is_empty(), "{}: {errors}", binary.display());
        lines.extend(String::from_utf8_lossy(&output.stdout).lines().map(str::to_owned));
    }
    dev.stop();
    Some(lines)
}

/// The results of the release and of this binary. The release runs in `mode`, which the programs expect.
fn transcripts(
    partitions: &str,
    mode: &str,
    new_mode: &str,
    sections: &[&str],
) -> Option<(Vec<String>, Vec<String>)> {
    let settings = [partitions, "workers=1", &format!("redis_mode={mode}")];
    let (released, new) = thread::scope(|scope| {
        let released = scope.spawn(|| transcript(&released_binary(), &settings, mode, sections));
        let new = transcript(
            crate::binary(),
            &[partitions, "workers=1", &format!("redis_mode={new_mode}")],
            mode,
            sections,
        );
        released.join().unwrap().zip(new)
    })?;
    assert_eq!(released.len(), new.len());
    let errors = released.iter().filter(|line| line.contains(" => error ")).count();
    println!("{partitions}: {} results, of which {errors} are errors", released.len());
    assert!(errors * 3 < released.len(), "equal failures show nothing");
    Some((released, new))
}

fn differences(released: &[String], new: &[String]) -> String {
    let different = released.iter().zip(new).filter(|(released, new)| released != new);
    different.map(|(released, new)| format!("released: {released}\n     new: {new}\n")).collect()
}

#[test]
#[ignore = "long: ./test upgrade"]
fn results_equal_those_of_the_release() {
    // With several partitions, a cluster client's `KEYS` depends on the node that it happens to ask.
    for (partitions, mode) in
        [("partitions=auto", "standalone"), ("partitions=12", "standalone"), ("partitions=auto", "cluster")]
    {
        let Some((released, new)) = transcripts(partitions, mode, mode, &[]) else { return };
        let found = differences(&released, &new);
        assert!(found.is_empty(), "{found}");
    }
}

/// The setting changes what `KEYS` means, and no name of the interface.
#[test]
#[ignore = "long: ./test upgrade"]
fn changed_meaning_is_detected() {
    let Some((released, new)) = transcripts("partitions=12", "standalone", "cluster", &["keys"]) else {
        return;
    };
    let found = differences(&released, &new);
    for library in ["redis-py", "ioredis"] {
        for client in ["leader", "follower", "sentinel"] {
            assert!(found.contains(&format!("{library} {client}: ~KEYS")), "{library} {client}\n{found}");
        }
    }
}

/// The upgraded node serves commands across slots without recording them, so the released controller would
/// take a split for harmless.
#[test]
#[ignore = "long: ./test upgrade"]
fn released_controller_does_not_split_once_a_node_is_upgraded() {
    const SMALL: [&str; 2] = ["--set", "partitions=auto"];
    let released = [&SMALL[..], &["--set", "workers=1", "--set", "membership.split_after=3s"]].concat();
    let mut cluster = Cluster::with_nodes(&released_binary(), 4);
    let all_nodes = std::fs::read_to_string(cluster.config()).unwrap();
    std::fs::write(cluster.config(), all_nodes.rsplit_once("[[nodes]]").unwrap().0).unwrap();
    (0..3).for_each(|node| cluster.start(node, &[&released[..], &[consort_testing::FOUND]].concat()));
    cluster.run("SET a 1");
    eventually("the third founder", || cluster.request(2, "GET a"));

    cluster.nodes[2].binary = crate::binary().into();
    cluster.start(2, &[&SMALL[..], &["--set", "workers=1"]].concat());
    eventually("the upgraded node", || cluster.request(2, "GET a"));
    std::fs::write(cluster.config(), all_nodes).unwrap();
    let seed = cluster.peer_address(0);
    cluster.start(3, &[&released[..], &["--join", &seed]].concat());
    eventually("the new member", || cluster.request(3, "GET a"));
    thread::sleep(Duration::from_secs(5));
    assert_eq!(*field(&cluster.run("CONSORT CATALOGUE"), "partitions_wanted"), redis::Value::Int(1));
    eventually("a command across slots", || cluster.request(2, "RENAME a b"));
}

#[test]
#[ignore = "long: ./test upgrade"]
fn links_are_encrypted_node_by_node_and_none_is_cut() {
    let mut cluster = Cluster::with_nodes(&released_binary(), 3);
    // The short form of an address counts as a host name, and so as beyond loopback.
    let host = cluster.nodes[0].host.clone();
    let [_, a, b, c] = host.parse::<std::net::Ipv4Addr>().unwrap().octets();
    let short = format!("peer = \"127.{a}.{}", u16::from_be_bytes([b, c]));
    cluster.nodes[0].reconfigure(&format!("peer = \"{host}"), &short);
    (0..3).for_each(|node| cluster.start(node, &[consort_testing::FOUND]));
    let check = |cluster: &Cluster| {
        (0..3).for_each(|node| drop(crate::lost_quorum::until_ok(cluster, node, "INCR count")));
        crate::lost_quorum::wait_until_healthy(cluster, 0);
    };
    (0..3).for_each(|node| drop(crate::lost_quorum::until_ok(&cluster, node, "SET count 0")));
    for node in 0..3 {
        cluster.nodes[node].binary = crate::binary().into();
        cluster.start(node, &[]);
        check(&cluster);
        for peer in (0..3).filter(|peer| *peer != node) {
            eventually("the link", || {
                let (log, link) = (cluster.nodes[node].log(), format!("connected peer=\"n{}\"", peer + 1));
                let last = log.lines().rfind(|line| line.contains(&link)).unwrap_or_default();
                if last.contains(&format!("encrypted={}", peer < node)) { Ok(()) } else { Err(last.into()) }
            });
        }
    }
    cluster.run("NODE UPGRADE FINALIZE");
    check(&cluster);
}
