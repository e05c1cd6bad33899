//! Nodes in different regions, and distant links.

use consort_resp::Value;
use consort_testing::FOUND;

use crate::support::client::{bulk, elements, field, is_error, text_of};
use crate::support::{Client, Cluster, eventually};

pub fn start(regions: [&str; 3], extra: &str) -> Cluster {
    let mut cluster = Cluster::prepare(3, &format!("partitions = 3\nregion = \"REGION\"\n{extra}"));
    for (node, region) in cluster.nodes.iter_mut().zip(regions) {
        node.reconfigure("REGION", region);
        node.start(&[FOUND]);
    }
    for node in 0..3 {
        cluster.wait_until_serving(node);
        eventually("all regions", || (listed(&cluster, node, "region") == regions.map(bulk)).then_some(()));
    }
    cluster
}

/// A field of each member in a node's `NODE LIST`, in the order of their names.
fn listed(cluster: &Cluster, node: usize, name: &str) -> Vec<Value> {
    let mut members = elements(&cluster.client(node).call_until_success("NODE LIST")).to_vec();
    members.sort_by_key(|member| text_of(field(member, "name")));
    members.iter().map(|member| field(member, name).clone()).collect()
}

fn leaderships(cluster: &Cluster, node: usize) -> usize {
    cluster.roles_and_terms(node).iter().filter(|[role, _]| *role == bulk("leader")).count()
}

#[test]
fn distant_member_gives_up_its_leaderships_and_answers_bounded_reads() {
    let mut cluster = start(["eu", "eu", "us"], "development.region_round_trip = \"150ms\"");
    // Only the distance may move the leaderships here.
    cluster.client(0).call_until_ok("NODE SETTING home-region any");
    cluster.client(0).call_until_ok("KEYSPACE CREATE p: STRATEGY primary-replica ACK async GROUPS 3");
    eventually("a measured round trip", || {
        matches!(listed(&cluster, 2, "round_trip_us")[0], Value::Integer(150_000..)).then_some(())
    });
    let counts = || [0, 1, 2].map(|node| leaderships(&cluster, node));
    eventually("the leaderships to leave", || {
        matches!(counts(), [one, two, 0] if one + two == 6).then_some(())
    });
    cluster.client(0).call_until_ok("SET k v");
    let mut client = cluster.client(2);
    assert_eq!(client.call("CLIENT CONSISTENCY bounded 100"), Value::OK);
    eventually("a bounded read", || (client.call("GET k") == bulk("v")).then_some(()));

    cluster.nodes[2].kill();
    cluster.nodes[2].reconfigure("\"us\"", "\"eu\"");
    cluster.nodes[2].start(&[]);
    cluster.wait_until_serving(2);
    eventually("a partition and a group to return", || (leaderships(&cluster, 2) == 2).then_some(()));
}

#[test]
fn status_names_regions_that_differ_only_in_letter_case() {
    let cluster = start(["east", "West", "west"], "");
    let status = cluster.client(0).call("CONSORT STATUS");
    let warnings: String = elements(field(&status, "warnings")).iter().map(text_of).collect();
    assert!(warnings.contains("the regions West and west differ only in letter case"), "{warnings}");
}

#[test]
fn raised_ack_regions_promises_nothing_until_the_earlier_writes_are_in_both_regions() {
    let mut cluster = start(["eu", "eu", "us"], "");
    let mut client = cluster.client(0);
    let keyspaces = [
        ("r:", "raft"),
        ("p:", "primary-replica ACK semi-sync 1"),
        ("m:", "multi-primary"),
        ("l:", "leaderless"),
    ];
    for (prefix, strategy) in keyspaces {
        client.call_until_ok(&format!(
            "KEYSPACE CREATE {prefix} STRATEGY {strategy} GROUPS 1 REGIONS eu=2,us=1"
        ));
        client.call_until_ok(&format!("SET {prefix}early 1"));
    }
    eventually("complete copies", || elements(&client.call("NODE MOVES")).is_empty());
    let survives_without_eu = |client: &mut Client, prefix| {
        let explained = client.call(&format!("KEYSPACE EXPLAIN {prefix} IF REGION eu FAILS"));
        *field(&explained, "could_be_lost") == bulk("nothing acknowledged")
    };
    cluster.nodes[2].kill();
    for (prefix, _) in keyspaces {
        client.call_until_ok(&format!("SET {prefix}late 1"));
        client.call_until_ok(&format!("KEYSPACE ALTER {prefix} ACK-REGIONS 2"));
    }
    assert_eq!(keyspaces.map(|(prefix, _)| survives_without_eu(&mut client, prefix)), [false; 4]);
    cluster.nodes[2].start(&[]);
    for (prefix, _) in keyspaces {
        eventually(prefix, || survives_without_eu(&mut client, prefix));
    }
}

#[test]
fn data_for_other_regions_is_compressed() {
    let cluster = start(["eu", "us", "ap"], "");
    let sent = || -> usize {
        let info = text_of(&cluster.client(0).call("INFO everything"));
        info.lines().find_map(|line| line.strip_prefix("peer_bytes_out:")?.parse().ok()).unwrap()
    };
    let value = "0".repeat(256 << 10);
    eventually("a write that sends a fraction of its size", || {
        let before = sent();
        cluster.client(0).call_until_ok(&format!("SET k {value}"));
        (sent() - before < value.len() / 10).then_some(())
    });
    assert!((0..3).all(|node| cluster.client(node).call_until_success("GET k") == bulk(&value)));
}

#[test]
fn merged_keyspace_is_listed_while_the_other_site_is_gone() {
    let mut cluster = start(["eu", "us", "us"], "");
    let mut client = cluster.client(0);
    client.call_until_ok("KEYSPACE CREATE m: STRATEGY multi-primary");
    eventually("a complete replica", || elements(&client.call("NODE MOVES")).is_empty().then_some(()));
    client.call_until_ok("SET m:k v");
    eventually("the local copy", || {
        let status = client.call("CONSORT STATUS");
        let replica = field(elements(field(&status, "groups")).first()?, "replica");
        (*replica != Value::Null && *field(replica, "keys") == Value::Integer(1)).then_some(())
    });
    cluster.nodes[1..].iter_mut().for_each(|node| node.kill());
    let keys = Value::Array(vec![bulk("m:k")]);
    assert_eq!(client.call_until_success("KEYS m:*"), keys);
    assert_eq!(client.call("SCAN 0 MATCH x* MATCH m:*"), Value::Array(vec![bulk("0"), keys]));
    eventually("a refusal of a wider pattern", || is_error(&client.call("KEYS m*"), "").then_some(()));
}

/// Three zones with one replica each, in a keyspace `p:` with local quorums.
fn start_with_local_quorums(region: &str) -> Cluster {
    let settings = format!("region = \"{region}\"\nzone = \"ZONE\"\ndevelopment.faults = \"yes\"\n");
    let mut cluster = Cluster::prepare(3, &settings);
    for (node, zone) in cluster.nodes.iter_mut().zip(["a", "b", "c"]) {
        node.reconfigure("ZONE", zone);
        node.start(&[FOUND]);
    }
    (0..3).for_each(|node| cluster.wait_until_serving(node));
    eventually("all zones", || (listed(&cluster, 0, "zone") == ["a", "b", "c"].map(bulk)).then_some(()));
    let mut client = cluster.client(0);
    client.call_until_ok("KEYSPACE CREATE p: STRATEGY leaderless GROUPS 1 R LOCAL-QUORUM W LOCAL-QUORUM");
    eventually("all replicas", || {
        let info = client.call_until_success("KEYSPACE INFO p:");
        (*field(&info, "smallest_active") == Value::Integer(3)
            && *field(&info, "quorums_settled") == bulk("yes"))
        .then_some(())
    });
    client.call_until_ok("SET p:before 1");
    cluster
}

#[test]
fn local_quorum_is_a_majority_of_the_region_or_says_that_it_is_one_copy() {
    for (region, copies, scope) in [("eu", 2, "by-region"), ("", 1, "by-zone")] {
        let cluster = start_with_local_quorums(region);
        let mut client = cluster.client(0);
        let info = client.call("KEYSPACE INFO p:");
        assert_eq!(*field(&info, "min_copies"), Value::Integer(copies));
        assert_eq!(*field(&info, "r_plus_w_above_n"), bulk(scope));
        assert_eq!(text_of(field(&info, "promise")).contains("only one copy"), copies == 1);
        let explained = client.call("KEYSPACE EXPLAIN p: IF NODE n0 FAILS");
        assert_eq!(text_of(field(&explained, "could_be_lost")).starts_with("nothing"), copies > 1);
        assert_eq!(client.call("CONSORT FAULT CUT n1 n2"), Value::OK);
        eventually("the cut to be detected", || {
            (elements(field(&client.call("CLUSTER PARTITIONS"), "unreachable")).len() == 2).then_some(())
        });
        assert_eq!(client.call("SET p:alone 1") == Value::OK, copies == 1);
        cluster.client(1).call_until_ok("SET p:others 1");
    }
}
