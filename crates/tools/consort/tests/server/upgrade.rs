//! `NODE UPGRADE` on a cluster that is still at an earlier cluster version.

use std::fs;

use consort_cluster::Version;
use consort_resp::Value;

use crate::support::client::{bulk, elements, field};
use crate::support::{Cluster, Node, eventually, start_unfinalized};

const NEWEST: i64 = Version::NEWEST.0 as i64;

fn folder_version(node: &Node) -> i64 {
    let identity = fs::read_to_string(node.data().join("node.toml")).unwrap();
    identity.parse::<toml::Table>().unwrap()["version"].as_integer().unwrap()
}

#[test]
fn finalization_waits_for_every_member_and_then_marks_every_folder() {
    let mut cluster = start_unfinalized(3, "partitions = 2");
    let version = i64::from(Version::OLDEST.0);
    let status = cluster.client(0).call("NODE UPGRADE STATUS");
    assert_eq!(field(&status, "state"), &bulk("ready"));
    assert_eq!(field(&status, "active_version"), &Value::Integer(version));

    cluster.nodes[2].kill();
    let mut client = cluster.client(0);
    let status = client.call("NODE UPGRADE STATUS");
    assert_eq!(field(&status, "state"), &bulk("waiting"));
    let versions: Vec<&Value> =
        elements(field(&status, "members")).iter().map(|member| field(member, "version")).collect();
    assert_eq!(versions, [&Value::Integer(NEWEST), &Value::Integer(NEWEST), &Value::Null]);
    let refusal = client.call("NODE UPGRADE FINALIZE");
    assert!(matches!(&refusal, Value::Error(text) if text.contains("n2 does not answer")), "{refusal:?}");
    assert!(
        cluster.nodes.iter().all(|node| folder_version(node) == version + 1),
        "the old binary can still return"
    );

    cluster.nodes[2].start(&[]);
    client.call_until_ok("NODE UPGRADE FINALIZE");
    eventually("marked folders", || {
        cluster.nodes.iter().all(|node| folder_version(node) == NEWEST + 1).then_some(())
    });

    cluster.nodes.iter_mut().for_each(|node| node.kill());
    cluster.nodes.iter_mut().for_each(|node| node.start(&[]));
    cluster.wait_until_serving(1);
    let mut client = cluster.client(1);
    assert_eq!(field(&client.call("NODE UPGRADE STATUS"), "state"), &bulk("finalized"));
    assert_eq!(client.call("NODE UPGRADE FINALIZE"), Value::OK, "finalizing twice is harmless");
}

#[test]
fn new_cluster_and_joining_node_use_the_newest_version() {
    let mut cluster = Cluster::start_joinable("partitions = 1\nreplication_factor = 1");
    let status = cluster.client(0).call("NODE UPGRADE STATUS");
    assert_eq!(field(&status, "state"), &bulk("finalized"));
    assert_eq!(field(&status, "active_version"), field(&status, "binary_version"));
    let joiner = cluster.add("");
    cluster.join(joiner, 0);
    cluster.wait_until_serving(joiner);
    assert!(cluster.nodes.iter().all(|node| folder_version(node) == NEWEST + 1));
}

#[test]
fn member_that_is_cut_off_blocks_the_finalization_unless_a_relay_reaches_it() {
    let cluster = start_unfinalized(3, "partitions = 1\ndevelopment.faults = \"yes\"");
    (0..3).for_each(|node| cluster.wait_until_member(node));
    let mut client = cluster.client(0);
    let inject = |nodes: &[usize], fault: &str| {
        for node in nodes {
            assert_eq!(cluster.client(*node).call(&format!("CONSORT FAULT {fault}")), Value::OK);
        }
    };
    for (nodes, cut) in
        [(&[2][..], "CUT n0 n1"), (&[2], "CUT n0 n1 IN"), (&[2], "CUT n0 n1 OUT"), (&[0, 1], "CUT n2")]
    {
        inject(nodes, cut);
        let reply = client.call("NODE UPGRADE FINALIZE");
        assert!(
            matches!(&reply, Value::Error(text) if text.contains("n2 does not answer")),
            "{cut}: {reply:?}"
        );
        assert_eq!(field(&client.call("NODE UPGRADE STATUS"), "state"), &bulk("waiting"), "{cut}");
        inject(nodes, "HEAL");
    }
    inject(&[2], "CUT n0");
    eventually("the answer through the relay", || client.call("NODE UPGRADE FINALIZE") == Value::OK);
}
