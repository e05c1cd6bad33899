//! The conditions under which a node starts and is admitted.

use std::fs;

use consort_resp::Value;

use crate::support::client::{bulk, elements, field};
use crate::support::{Cluster, eventually, format_founder};

#[test]
fn node_that_is_alone_founds_its_cluster_and_keeps_its_name() {
    let mut cluster = Cluster::prepare(1, "");
    cluster.start_all(&[]);
    assert_eq!(cluster.client(0).call("SET a 1"), Value::OK);
    cluster.nodes[0].kill();
    cluster.start_all(&[]);
    assert_eq!(cluster.client(0).call("GET a"), bulk("1"));
    let node = &mut cluster.nodes[0];
    node.kill();
    node.reconfigure("cluster = \"test\"", "cluster = \"other\"");
    node.start(&[]);
    assert_eq!(node.wait().code(), Some(1));
    assert!(node.log().contains("formatted with cluster = test"), "{}", node.log());
}

#[test]
fn one_folder_serves_one_process() {
    let mut cluster = Cluster::start(1, "");
    let port = cluster.nodes[0].port;
    let mut twin = Cluster::prepare(1, "");
    let data = cluster.nodes[0].data();
    twin.nodes[0].reconfigure(&twin.nodes[0].data().display().to_string(), &data.display().to_string());
    assert_ne!(port, twin.nodes[0].port);
    twin.nodes[0].start(&[]);
    assert_eq!(twin.nodes[0].wait().code(), Some(1));
    assert!(twin.nodes[0].log().contains("another process has the folder open"), "{}", twin.nodes[0].log());
    assert_eq!(cluster.client(0).call("SET a 1"), Value::OK);
    cluster.nodes[0].kill();
}

#[test]
fn node_of_another_cluster_is_rejected() {
    let mut cluster = Cluster::prepare(3, "");
    cluster.nodes[2].reconfigure("cluster = \"test\"", "cluster = \"other\"");
    for node in &mut cluster.nodes {
        format_founder(node);
        node.start(&[]);
    }
    cluster.wait_until_serving(0);
    assert_eq!(cluster.client(1).call("SET a 1"), Value::OK);
    for node in [0, 2] {
        let text = "`cluster` differs";
        eventually("the reason in the log", || cluster.nodes[node].log().contains(text).then_some(()));
    }
    let reply = cluster.client(2).call("GET a");
    assert!(reply.is_error(), "the node has no peers: {reply:?}");
}

#[test]
fn node_list_order_and_later_edits_do_not_matter() {
    let mut cluster = Cluster::prepare(3, "");
    let text = fs::read_to_string(&cluster.nodes[2].config).expect("read the configuration");
    let mut parts: Vec<&str> = text.split("[[nodes]]").collect();
    parts[1..].reverse();
    fs::write(&cluster.nodes[2].config, parts.join("[[nodes]]")).expect("write the configuration");
    cluster.start_all(&[consort_testing::FOUND]);
    let voters = |cluster: &Cluster, node: usize| -> Vec<Value> {
        let status = cluster.client(node).call("CONSORT STATUS");
        let partitions = elements(field(&status, "partitions"));
        partitions.iter().map(|partition| field(partition, "voters").clone()).collect()
    };
    assert_eq!(voters(&cluster, 0), voters(&cluster, 2));

    let node = &mut cluster.nodes[1];
    node.kill();
    let fourth = "[[nodes]]\nname = \"a\"\nclient = \"127.0.0.1:1\"\npeer = \"127.0.0.1:2\"\n\n[[nodes]]\nname = \"n0\"";
    node.reconfigure("[[nodes]]\nname = \"n0\"", fourth);
    node.start(&[]);
    cluster.wait_until_serving(1);
    assert_eq!(voters(&cluster, 1), voters(&cluster, 0), "the list only matters for founding");
}

#[test]
fn node_with_a_missing_shard_does_not_start() {
    let mut cluster = Cluster::start(1, "");
    let node = &mut cluster.nodes[0];
    node.kill();
    fs::remove_dir_all(node.data().join("shard-0")).unwrap();
    node.start(&[]);
    assert_eq!(node.wait().code(), Some(1));
    assert!(node.log().contains("shard-0 does not belong to the node.toml beside it"), "{}", node.log());
}

#[test]
fn peers_must_share_the_secret() {
    let mut cluster = Cluster::prepare(3, "peer_secret = \"one\"");
    cluster.nodes[2].reconfigure("peer_secret = \"one\"", "peer_secret = \"two\"");
    for node in &mut cluster.nodes {
        format_founder(node);
        node.start(&[]);
    }
    cluster.wait_until_serving(0);
    let text = "`peer_secret` differs";
    eventually("the reason in the log", || cluster.nodes[2].log().contains(text).then_some(()));
    cluster.nodes[2].kill();
    cluster.nodes[2].reconfigure("peer_secret = \"two\"", "peer_secret = \"one\"");
    cluster.nodes[2].start(&[]);
    cluster.wait_until_serving(2);
}

#[test]
fn node_with_every_file_damaged_is_rebuilt() {
    let mut cluster = Cluster::start(3, "");
    cluster.nodes[2].kill();
    for file in ["node.toml", "peers.toml", "boot.toml", "catalogue.toml"] {
        fs::write(cluster.nodes[2].data().join(file), "no = sense").unwrap();
    }
    cluster.nodes[2].start(&[]);
    assert_eq!(cluster.nodes[2].wait().code(), Some(1));
    cluster.nodes[2].start(&["--rebuild"]);
    cluster.wait_until_serving(2);
    cluster.wait_until_member(2);
}

#[test]
fn node_with_its_old_id_on_another_disk_must_be_rebuilt_and_then_holds_everything() {
    let mut cluster = Cluster::start(3, "");
    let commands: Vec<String> = (0..200).map(|key| format!("SET k{key} {key}")).collect();
    assert!(cluster.client(0).pipeline(&commands).iter().all(|reply| *reply == Value::OK));
    cluster.nodes[2].kill();
    fs::remove_dir_all(cluster.nodes[2].data()).unwrap();

    format_founder(&cluster.nodes[2]);
    cluster.nodes[2].start(&[]);
    assert_eq!(cluster.nodes[2].wait().code(), Some(1), "the peers know it with another disk");
    assert!(cluster.nodes[2].log().contains("Start it with --rebuild"), "{}", cluster.nodes[2].log());

    cluster.nodes[2].start(&["--rebuild"]);
    cluster.wait_until_serving(2);
    // Once the rebuilt node is a full member everywhere, the cluster can lose another node.
    cluster.wait_until_member(2);
    cluster.nodes[1].kill();
    let mut client = cluster.client(2);
    for key in 0..200 {
        let expected = bulk(&key.to_string());
        eventually("a reply", || (client.call(&format!("GET k{key}")) == expected).then_some(()));
    }
    // The old identity stays retired, even on a node that restarts.
    cluster.nodes[1].start(&[]);
    cluster.wait_until_serving(1);
    assert_eq!(cluster.client(1).call("DBSIZE"), Value::Integer(200));
}

/// Otherwise, data that the first node has not received yet would be left with one copy of three.
#[test]
fn second_rebuild_waits_for_the_first() {
    let extra = "partitions = 1\nstorage.snapshot_log_bytes = \"256KiB\"\nmembership.move_bytes_per_second = \"200KiB\"";
    let mut cluster = Cluster::start(3, extra);
    let long = "v".repeat(10_000);
    let commands: Vec<String> = (0..400).map(|key| format!("SET k{key} {long}")).collect();
    assert!(cluster.client(0).pipeline(&commands).iter().all(|reply| *reply == Value::OK));
    cluster.nodes[2].kill();
    cluster.nodes[2].start(&["--rebuild"]);
    cluster.wait_until_serving(2);
    // By now the node is a catalogue voter.
    std::thread::sleep(std::time::Duration::from_secs(2));

    cluster.nodes[1].kill();
    cluster.nodes[1].start(&["--rebuild"]);
    let reason = "too few nodes hold partition 0";
    eventually("the reason in the log", || cluster.nodes[1].log().contains(reason).then_some(()));
    cluster.nodes[1].kill();
    cluster.nodes[1].start(&[]);
    cluster.wait_until_serving(1);
    assert_eq!(cluster.client(0).call("NODE SETTING move-bytes-per-second 0"), Value::OK);
    cluster.wait_until_member(2);
    cluster.wait_for_moves(0);

    cluster.nodes[1].kill();
    cluster.nodes[1].start(&["--rebuild"]);
    cluster.wait_until_serving(1);
    cluster.wait_until_member(1);
    assert_eq!(cluster.client(1).call("DBSIZE"), Value::Integer(400));
}
