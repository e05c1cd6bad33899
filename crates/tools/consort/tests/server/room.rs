//! Copies wait for room instead of filling a node.

use std::time::Duration;

use consort_resp::Value;

use crate::memory::used_memory;
use crate::support::client::{elements, field};
use crate::support::{Cluster, eventually};

/// Writes 48 MiB, and sets limits of which the nodes then use `percent`. Returns once the loss of the last
/// node is predicted to overfill another.
fn fill(cluster: &Cluster, percent: u64) {
    let mut client = cluster.client(0);
    client.call_until_ok("NODE SETTING move-bytes-per-second 1gb");
    (0..768).for_each(|key| _ = client.call_until_success(&format!("SETRANGE {key} 65000 v")));
    for node in 0..cluster.nodes.len() {
        cluster.wait_until_caught_up(node);
        let mut client = cluster.client(node);
        let limit = used_memory(&mut client) * 100 / percent;
        client.call_until_ok(&format!("CONFIG SET maxmemory {limit} LOCAL"));
    }
    let (mut last, expected) =
        (cluster.client(cluster.nodes.len() - 1), if cluster.nodes.len() == 4 { 3 } else { 1 });
    eventually("the prediction", || {
        elements(field(field(&last.call("CONSORT STATUS"), "health"), "shortages_if_lost")).len() == expected
    });
    let name = format!("n{}", cluster.nodes.len() - 1);
    eventually("the same prediction on another node", || {
        let explained =
            client.call_args(&[b"KEYSPACE", b"EXPLAIN", b"", b"IF", b"NODE", name.as_bytes(), b"FAILS"]);
        let replies = [explained, client.call(&format!("NODE CAN-STOP {name}"))];
        replies.iter().all(|reply| elements(field(reply, "shortages_if_lost")).len() == expected)
    });
}

/// The moves wait while writes succeed, and end once each survivor has run `remedy`.
fn assert_waits_for(remedy: &str, cluster: &Cluster) {
    let mut client = cluster.client(0);
    eventually("all moves to wait", || {
        let moves = client.call("NODE MOVES");
        let waits = |pending: &Value| !elements(field(pending, "shortages")).is_empty();
        !elements(&moves).is_empty()
            && elements(&moves).iter().all(waits)
            && format!("{:?}", client.call("CONSORT STATUS")).contains("ConsortNoRoom")
    });
    (0..100).for_each(|key| client.call_until_ok(&format!("SET small{key} v")));
    assert_eq!(client.call_until_success("DBSIZE"), Value::Integer(868));
    (0..cluster.nodes.len() - 1).for_each(|node| cluster.client(node).call_until_ok(remedy));
    let name = format!("n{}", cluster.nodes.len() - 1);
    client.call(&format!("NODE REMOVE {name}"));
    eventually("the removal", || {
        elements(field(&client.call("CONSORT STATUS"), "nodes")).len() < cluster.nodes.len()
    });
}

#[test]
fn removal_waits_until_the_others_may_evict() {
    let cluster = Cluster::start(4, "partitions = 12");
    fill(&cluster, 80);
    let mut client = cluster.client(0);
    client.call_until_ok("NODE SETTING evict-for-copies always");
    client.call_until_ok("NODE REMOVE n3");
    assert_waits_for("CONFIG SET maxmemory-policy allkeys-lru", &cluster);
}

#[test]
fn cache_that_is_not_full_loses_no_key_to_a_copy() {
    let cluster = Cluster::start(4, "partitions = 12");
    let mut client = cluster.client(0);
    client.call_until_ok("CONFIG SET maxmemory-policy allkeys-lru");
    fill(&cluster, 72);
    // A second copy of these keys would fit below `maxmemory`, but not below the start of eviction.
    for key in 0..230 {
        client.call_until_success(&format!("DEL {key}"));
        client.call_until_success(&format!("SETRANGE k:{key} 65000 v"));
    }
    let refusal = client.call("KEYSPACE CREATE k: STRATEGY primary-replica ACK sync ADOPT");
    assert!(format!("{refusal:?}").contains("before it evicts keys"), "{refusal:?}");
    client.call_until_ok("NODE REMOVE n3");
    assert_waits_for("NODE SETTING evict-for-copies always", &cluster);
}

#[test]
fn repair_waits_until_the_zone_has_room() {
    let mut cluster = Cluster::prepare(6, "partitions = 12");
    for (node, number) in cluster.nodes.iter().flat_map(|node| (0..6).map(move |number| (node, number))) {
        let listed = format!("[[nodes]]\nname = \"n{number}\"");
        node.reconfigure(&listed, &format!("{listed}\nzone = \"z{}\"", number % 3));
    }
    cluster.start_all(&[consort_testing::FOUND]);
    fill(&cluster, 60);
    cluster.nodes[5].kill();
    cluster.client(0).call_until_ok("NODE SETTING replace-after 5000");
    assert_waits_for("CONFIG SET maxmemory 1gb", &cluster);
}

#[test]
fn receiver_abandons_a_copy_instead_of_refusing_writes() {
    assert_abandons("noeviction", 7 << 20);
}

#[test]
fn receiver_abandons_a_copy_instead_of_evicting() {
    assert_abandons("allkeys-lru", 24 << 20);
}

/// The copy is admitted, and then the limit falls to `room_bytes` above the receiver's idle usage.
fn assert_abandons(policy: &str, room_bytes: u64) {
    let mut cluster = Cluster::start_joinable("partitions = 1");
    let mut client = cluster.client(0);
    client.call_until_ok(&format!("CONFIG SET maxmemory-policy {policy}"));
    client.call_until_ok("NODE SETTING replication-factor 1");
    client.call_until_ok("NODE SETTING move-bytes-per-second 4mb");
    // Padding would take no room in the log, and so escape the rate limit.
    let value = "v".repeat(30_000);
    (0..1600).for_each(|key| client.call_until_ok(&format!("SET {key} {value}")));
    client.call_until_success("BGREWRITEAOF");
    let node = cluster.add("");
    cluster.join(node, 0);
    let mut receiver = cluster.client(node);
    receiver.call_until_success("DBSIZE");
    let empty = used_memory(&mut receiver);
    client.call_until_ok("NODE SETTING replication-factor 2");
    eventually("the copy to begin", || used_memory(&mut receiver) > empty + (6 << 20));
    receiver.call_until_ok(&format!("CONFIG SET maxmemory {} LOCAL", empty + room_bytes));
    eventually("the copy to be dropped", || {
        assert_eq!(client.call("SET small v"), Value::OK);
        used_memory(&mut receiver) < empty + (4 << 20)
            && format!("{:?}", client.call("CONSORT STATUS")).contains("ConsortNoRoom")
    });
    receiver.call_until_ok("CONFIG SET maxmemory 1gb LOCAL");
    client.call_until_ok("NODE SETTING move-bytes-per-second 1gb");
    eventually("the copy to be complete", || {
        assert_eq!(client.call_until_success("DBSIZE"), Value::Integer(1601));
        used_memory(&mut receiver) > 48_000_000 && elements(&client.call("NODE MOVES")).is_empty()
    });
}

#[test]
fn donor_of_many_groups_stays_below_its_limit() {
    let mut cluster = Cluster::start_joinable("partitions = 12");
    let mut client = cluster.client(0);
    client.call_until_ok("KEYSPACE CREATE l: STRATEGY leaderless");
    let value = "v".repeat(16_000);
    (0..2000).for_each(|key| client.call_until_ok(&format!("SET l:{key} {value}")));
    let limit = used_memory(&mut client) * 100 / 75;
    client.call_until_ok(&format!("CONFIG SET maxmemory {limit} LOCAL"));
    for _ in 0..2 {
        let node = cluster.add("");
        cluster.join(node, 0);
    }
    let mut joined = [1, 2].map(|node| cluster.client(node));
    eventually("three copies", || {
        (0..20).for_each(|_| assert!(used_memory(&mut client) < limit));
        joined.iter_mut().all(|it| used_memory(it) > 32_000_000)
            && elements(&client.call("NODE MOVES")).is_empty()
    });
    assert!(!cluster.nodes[0].log().contains("memory is full"));
}

fn was_rolled_back(cluster: &Cluster) -> bool {
    format!("{:?}", cluster.client(0).call("KEYSPACE INFO k:")).contains("OOM")
}

/// One node with 32 MB in the keyspace `k:`. Returns its used memory.
fn with_keyspace(strategy: &str) -> (Cluster, u64) {
    let cluster = Cluster::start(1, "partitions = 1");
    let mut client = cluster.client(0);
    client.call_until_ok(&format!("KEYSPACE CREATE k: STRATEGY {strategy}"));
    let value = "v".repeat(16_000);
    (0..2000).for_each(|key| client.call_until_ok(&format!("SET k:{key} {value}")));
    let used = used_memory(&mut client);
    (cluster, used)
}

/// The move is admitted, and then the limit falls below what it needs.
#[test]
fn keyspace_move_is_rolled_back_instead_of_refusing_writes_or_evicting() {
    for (from, to, policy, rate) in [
        ("raft", "multi-primary", "noeviction", "8mb"),
        ("multi-primary", "raft", "noeviction", "8mb"),
        ("raft", "multi-primary", "allkeys-lru", "8mb"),
        // The copy fills the node before the node's sizes show the cache.
        ("raft", "multi-primary", "allkeys-lru", "40mb"),
    ] {
        let (cluster, used) = with_keyspace(from);
        let mut client = cluster.client(0);
        client.call_until_ok(&format!("CONFIG SET maxmemory-policy {policy}"));
        (0..100).for_each(|key| client.call_until_ok(&format!("SET cached{key} v")));
        client.call_until_ok(&format!("NODE SETTING move-bytes-per-second {rate}"));
        client.call_until_ok(&format!("KEYSPACE ALTER k: STRATEGY {to}"));
        client.call_until_ok(&format!("CONFIG SET maxmemory {}", used + (12 << 20)));
        eventually("the rollback", || {
            (0..20).for_each(|_| assert_eq!(client.call("SET small v"), Value::OK));
            was_rolled_back(&cluster) && used_memory(&mut client) < used + (6 << 20)
        });
        assert_eq!(client.call_until_success("DBSIZE"), Value::Integer(2101));
    }
}

#[test]
fn regrouping_waits_for_room() {
    let (cluster, used) = with_keyspace("leaderless");
    let mut client = cluster.client(0);
    client.call_until_ok(&format!("CONFIG SET maxmemory {}", used * 100 / 70));
    let groups = || field(&cluster.client(0).call("KEYSPACE INFO k:"), "groups").clone();
    let before = groups();
    std::thread::sleep(Duration::from_secs(3));
    client.call_until_ok("NODE SETTING partitions 2");
    eventually("the split", || elements(field(&client.call("CONSORT STATUS"), "partitions")).len() == 2);
    std::thread::sleep(Duration::from_secs(5));
    assert!(groups() == before && !was_rolled_back(&cluster));
    client.call_until_ok("CONFIG SET maxmemory 1gb");
    eventually("the new groups", || groups() != before);
}

#[test]
fn restarted_node_needs_as_much_memory_as_before() {
    let mut cluster = Cluster::start(1, "partitions = 12");
    let (mut client, value) = (cluster.client(0), "v".repeat(3000));
    (0..6000).for_each(|key| client.call_until_ok(&format!("SET {key} {value}")));
    let before = used_memory(&mut client);
    cluster.nodes[0].kill();
    cluster.nodes[0].start(&[]);
    let mut client = cluster.client(0);
    assert_eq!(client.call_until_success("DBSIZE"), Value::Integer(6000));
    eventually("the log's buffers to be freed", || used_memory(&mut client) < before + (2 << 20));
}
