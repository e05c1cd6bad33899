//! `LOCAL-READS`: followers answer strong reads under a lease.

use consort_resp::Value;

use crate::support::client::{bulk, error_of, field, text_of};
use crate::support::{Client, Cluster, eventually};

const SETTINGS: &str = "partitions = 1\nworkers = 3\ndevelopment.rotate_connections = 'yes'\n\
                        development.faults = 'yes'\ntiming.election_timeout = '2s'\n\
                        timing.request_timeout = '1s'\nreads.leases = 'yes'";

fn has_lease(cluster: &Cluster, node: usize) -> bool {
    *field(&cluster.replicas(node)[0], "follower_lease") == Value::Integer(1)
}

/// Reads at all nodes until one of them holds a lease.
pub fn holder(cluster: &Cluster) -> usize {
    eventually("a follower holds a lease", || {
        (0..3).find(|node| {
            let mut client = cluster.client(*node);
            (0..30).for_each(|_| drop(client.call("GET key")));
            has_lease(cluster, *node)
        })
    })
}

fn cut_off(cluster: &Cluster, node: usize) -> Client {
    let mut client = cluster.client(node);
    client.call_until_ok(&format!("CONSORT FAULT CUT n{} n{}", (node + 1) % 3, (node + 2) % 3));
    client
}

#[test]
fn holder_reads_without_the_leader_until_a_write_passes_it() {
    let cluster = Cluster::start(3, SETTINGS);
    cluster.client(0).call_until_ok("SET key old");
    let (node, mut client) = eventually("a read is answered within the lease", || {
        (0..3).for_each(|node| drop(cluster.client(node).call("CONSORT FAULT HEAL")));
        let node = holder(&cluster);
        let mut client = cut_off(&cluster, node);
        (client.call("GET key") == bulk("old")).then_some((node, client))
    });
    cluster.client((node + 1) % 3).call_until_ok("SET key new");
    assert!(client.call("GET key").is_error());
    client.call_until_ok("CONSORT FAULT HEAL");
    assert_eq!(client.call_until_success("GET key"), bulk("new"));

    holder(&cluster);
    client.call_until_ok("KEYSPACE CREATE key STRATEGY raft LOCAL-READS no ADOPT");
    eventually("all leases are given back", || {
        (0..90).for_each(|count| drop(cluster.client(count % 3).call("GET key")));
        (0..3).all(|node| !has_lease(&cluster, node)).then_some(())
    });
}

#[test]
fn leader_counts_the_keys_that_a_distant_follower_has_acknowledged() {
    let settings = "development.region_round_trip = '100ms'\nredis_mode = 'cluster'\nreads.leases = 'yes'";
    let cluster = crate::regions::start(["eu", "us", "ap"], settings);
    let slot = consort_data::slot::key_slot(b"b");
    let (mut written, mut checked) = (0, 0);
    eventually("ten writes without an election", || {
        let leader = (0..3).find(|node| cluster.roles_and_terms(*node)[0][0] == bulk("leader"))?;
        let (before, mut reader) = (cluster.roles_and_terms(leader).remove(0), cluster.client(leader));
        written += 1;
        cluster.client((leader + 1) % 3).call_until_ok(&format!("SET {{b}}{written} v"));
        let count = reader.call(&format!("CLUSTER COUNTKEYSINSLOT {slot}"));
        // The status lags behind an election.
        std::thread::sleep(std::time::Duration::from_millis(200));
        if before[0] == bulk("leader") && cluster.roles_and_terms(leader)[0] == before {
            assert_eq!(count, Value::Integer(written));
            checked += 1;
        }
        (checked == 10).then_some(())
    });
}

#[test]
fn counts_of_keys_keep_their_place_in_a_pipeline() {
    let settings = "development.region_round_trip = '40ms'\ntiming.election_timeout = '2s'";
    let cluster = crate::regions::start(["eu", "us", "ap"], settings);
    let for_slots = crate::regions::start(["eu", "us", "ap"], &format!("{settings}\nredis_mode = 'cluster'"));
    let (slot, one, list) =
        (consort_data::slot::key_slot(b"b"), Value::Integer(1), Value::Array(vec![bulk("b")]));
    for node in 0..3 {
        for (read, expected) in [
            (format!("CLUSTER COUNTKEYSINSLOT {slot}"), &one),
            (format!("CLUSTER GETKEYSINSLOT {slot} 9"), &list),
            ("DBSIZE".into(), &one),
            ("KEYS *".into(), &list),
            ("RANDOMKEY".into(), &bulk("b")),
        ] {
            let mut client = if read.starts_with("CLUSTER") { &for_slots } else { &cluster }.client(node);
            client.call_until_success("DBSIZE");
            let replies = client.pipeline(&["SET b v", &read, &read, "DEL b"].map(String::from));
            assert_eq!(replies, [&Value::OK, expected, expected, &one].map(Value::clone), "{read}");
        }
    }
}

#[test]
fn counts_of_a_slot_include_the_connections_writes_across_groups() {
    let cluster = Cluster::start(3, "partitions = 12\nredis_mode = 'cluster'");
    for node in 0..3 {
        let mut client = cluster.client(node);
        let tags = ["a", "b", "c", "d", "e", "f"].map(|tag| format!("{tag}{node}"));
        tags.iter().for_each(|tag| drop(client.call_until_success(&format!("DEL {tag}"))));
        for round in 1..=120 {
            client.load_ok(tags.iter().map(|tag| format!("SET {{{tag}}}{round} v")));
            let slot = consort_data::slot::key_slot(tags[round as usize % tags.len()].as_bytes());
            assert_eq!(client.call(&format!("CLUSTER COUNTKEYSINSLOT {slot}")), Value::Integer(round));
        }
    }
}

#[test]
fn isolated_nodes_count_their_keys_without_waiting_for_the_request_timeout() {
    // The client gives up much earlier.
    let settings = "development.faults = 'yes'\ntiming.request_timeout = '300s'\nredis_mode = 'cluster'";
    let cluster = crate::regions::start(["eu", "us", "ap"], settings);
    let count = format!("CLUSTER COUNTKEYSINSLOT {}", consort_data::slot::key_slot(b"b"));
    cluster.client(0).call_until_ok("SET b v");
    for node in 0..3 {
        eventually("the key arrives", || {
            (cluster.client(node).call(&count) == Value::Integer(1)).then_some(())
        });
    }
    let mut clients = [0, 1, 2].map(|node| cut_off(&cluster, node));
    eventually("the leader steps down", || {
        let has_leader = (0..3).any(|node| cluster.roles_and_terms(node)[0][0] == bulk("leader"));
        clients.iter_mut().for_each(|client| assert_eq!(client.call(&count), Value::Integer(1)));
        (!has_leader).then_some(())
    });
}

#[test]
fn option_belongs_to_raft_keyspaces() {
    let cluster = Cluster::start(1, "reads.leases = 'yes'");
    let mut client = cluster.client(0);
    let mode = |client: &mut Client| text_of(field(&client.call("KEYSPACE INFO a:"), "local_reads"));
    client.call_until_ok("KEYSPACE CREATE a: STRATEGY raft local-reads ALL MAXMEMORY 1gb");
    client.call_until_ok("KEYSPACE ALTER a: READ strong");
    assert_eq!(mode(&mut client), "all");
    assert!(text_of(field(&client.call("KEYSPACE EXPLAIN a:"), "local_reads_cost")).contains("the farthest"));
    for (command, error) in [
        ("ALTER a: LOCAL-READS", "must be one of"),
        ("ALTER a: LOCAL-READS some", "must be one of"),
        ("ALTER a: LOCAL-READS no LOCAL-READS all", "given twice"),
        ("ALTER a: STRATEGY multi-primary READ session LOCAL-READS all", "does not apply"),
        ("CREATE b: STRATEGY leaderless LOCAL-READS no", "does not apply"),
    ] {
        let reply = error_of(&client.call(&format!("KEYSPACE {command}")));
        assert!(reply.contains(error), "{command}: {reply}");
    }
    client.call_until_ok("KEYSPACE DROP a: a:");
    client.call_until_ok("KEYSPACE CREATE a: STRATEGY raft");
    assert_eq!(mode(&mut client), "auto");
}
