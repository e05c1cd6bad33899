//! `REGIONS`, `LEADER-REGION`, `ACK-REGIONS` and witnesses.

use consort_resp::Value;

use crate::support::client::{bulk, elements, error_of, field, is_error, text_of};
use crate::support::{Client, Cluster, eventually};

/// The node of region `w` is a witness.
fn start(regions: &[&str]) -> Cluster {
    let settings =
        "partitions = 1\nregion = \"REGION\"\nwitness = \"WITNESS\"\nmembership.replace_after = \"3s\"";
    let mut cluster = Cluster::prepare(regions.len(), settings);
    for (node, region) in cluster.nodes.iter_mut().zip(regions) {
        node.reconfigure("REGION", region);
        node.reconfigure("WITNESS", if *region == "w" { "yes" } else { "no" });
        node.start(&[consort_testing::FOUND]);
    }
    cluster.wait_until_serving(0);
    let mut client = cluster.client(0);
    eventually("all regions", || {
        let members = client.call_until_success("NODE LIST");
        elements(&members).iter().all(|member| *field(member, "region") != bulk("")).then_some(())
    });
    cluster
}

/// Repeats a change, whose outcome may be unknown, until `KEYSPACE INFO` shows its effect.
fn change(client: &mut Client, command: &str, (name, value): (&str, &str)) {
    let prefix = command.split(' ').nth(2).expect("the command has a prefix");
    eventually(command, || {
        client.call(command);
        let info = client.call(&format!("KEYSPACE INFO {prefix}"));
        (!is_error(&info, "") && text_of(field(&info, name)) == value).then_some(())
    });
}

fn expect(client: &mut Client, command: &str, reply: Value) {
    eventually(command, || (client.call(command) == reply).then_some(()));
}

/// Whether any file of the node contains the text.
fn stores(cluster: &Cluster, node: usize, text: &str) -> bool {
    let search =
        std::process::Command::new("grep").args(["-rqF", text]).arg(cluster.nodes[node].data()).status();
    search.expect("grep runs").success()
}

fn groups(cluster: &Cluster, node: usize) -> Vec<Value> {
    elements(field(&cluster.client(node).call("CONSORT STATUS"), "groups")).to_vec()
}

fn leads_group(cluster: &Cluster, node: usize) -> bool {
    let mut replicas = groups(cluster, node).into_iter().map(|group| field(&group, "replica").clone());
    replicas.any(|replica| replica != Value::Null && *field(&replica, "role") == bulk("leader"))
}

#[test]
fn keys_stay_in_their_regions_through_strategies_and_move_with_them() {
    // The first node leads the catalogue, and must not copy these keys.
    let cluster = start(&["us", "us", "eu", "eu"]);
    let mut client = cluster.client(0);
    for (options, reason) in [
        ("raft REGIONS eu=3", "region eu has 2 active nodes for 3 copies"),
        ("raft REGIONS eu", "REGIONS is 'eu'"),
        ("raft REGIONS eu=1,eu=1", "REGIONS is 'eu=1,eu=1'"),
        ("raft REGIONS eu=2 REPLICAS 3", "REPLICAS disagrees"),
        ("raft LEADER-REGION eu", "need REGIONS"),
        ("multi-primary REGIONS eu=2 LEADER-REGION eu", "does not apply to multi-primary"),
        ("leaderless REGIONS eu=2 ACK-REGIONS 2", "exceeds the regions"),
        ("primary-replica ACK async REGIONS eu=1,us=1 ACK-REGIONS 2", "needs ACK semi-sync or sync"),
    ] {
        let command = format!("KEYSPACE CREATE eu: STRATEGY {options}");
        eventually(reason, || error_of(&client.call(&command)).contains(reason).then_some(()));
    }
    change(&mut client, "KEYSPACE CREATE eu: STRATEGY raft REGIONS eu=2", ("regions", "eu=2"));
    client.call_until_ok("SET eu:k resident-value");
    for strategy in ["leaderless", "multi-primary"] {
        change(&mut client, &format!("KEYSPACE ALTER eu: STRATEGY {strategy}"), ("strategy", strategy));
    }
    expect(&mut client, "GET eu:k", bulk("resident-value"));
    assert!(stores(&cluster, 2, "resident-value") || stores(&cluster, 3, "resident-value"));
    assert!(!stores(&cluster, 0, "resident-value") && !stores(&cluster, 1, "resident-value"));

    change(&mut client, "KEYSPACE ALTER eu: REGIONS us=2", ("regions", "us=2"));
    eventually("the copies to leave", || {
        (*field(&client.call("KEYSPACE INFO eu:"), "copies_outside_regions") == bulk("")).then_some(())
    });
    expect(&mut cluster.client(3), "GET eu:k", bulk("resident-value"));
    assert!(stores(&cluster, 0, "resident-value") || stores(&cluster, 1, "resident-value"));
}

#[test]
fn two_regions_and_a_witness_survive_the_loss_of_either() {
    let mut cluster = start(&["eu", "eu", "us", "us", "w"]);
    let mut client = cluster.client(0);
    let create = "KEYSPACE CREATE r: STRATEGY raft REGIONS eu=2,us=2,w=1 LEADER-REGION us";
    change(&mut client, create, ("leader_region", "us"));
    eventually("a leader in us", || (2..4).any(|node| leads_group(&cluster, node)).then_some(()));
    assert!(is_error(&cluster.client(4).call("GET r:k"), "ERR this node is a witness"));
    for (prefix, strategy) in [("p:", "primary-replica ACK sync"), ("m:", "multi-primary")] {
        let create = format!("KEYSPACE CREATE {prefix} STRATEGY {strategy} REGIONS eu=2,us=2 ACK-REGIONS 2");
        change(&mut client, &create, ("regions", "eu=2,us=2"));
    }
    eventually("the partition to span the regions", || {
        let members = client.call_until_success("NODE LIST");
        let witness = elements(&members).iter().find(|member| *field(member, "region") == bulk("w"))?;
        (*field(witness, "partitions") == Value::Integer(1)).then_some(())
    });
    for (round, (lost, survivor)) in [(2..4, 0), (0..2, 2)].into_iter().enumerate() {
        let mut client = cluster.client(survivor);
        let keys = ["k", "r:k", "p:k", "m:k"];
        keys.iter().for_each(|key| client.call_until_ok(&format!("SET {key} {round}")));
        expect(&mut client, "NODE MOVES", Value::Array(Vec::new()));
        cluster.nodes[lost.clone()].iter_mut().for_each(|node| node.kill());
        keys.iter().for_each(|key| expect(&mut client, &format!("GET {key}"), bulk(&round.to_string())));
        keys[..2].iter().for_each(|key| client.call_until_ok(&format!("SET {key} later")));
        for (key, refusal) in [("p:x", "NOREPLICAS"), ("m:x", "NOQUORUM")] {
            eventually(refusal, || {
                let reply = client.call(&format!("SET {key} v"));
                assert_ne!(reply, Value::OK, "only one region is up");
                (is_error(&reply, refusal) && error_of(&reply).contains("ACK-REGIONS")).then_some(())
            });
        }
        eventually("the witness to follow", || (!leads_group(&cluster, 4)).then_some(()));
        let members = client.call_until_success("NODE LIST");
        assert!(elements(&members).iter().all(|member| *field(member, "state") == bulk("active")));
        cluster.nodes[lost.clone()].iter_mut().for_each(|node| node.start(&[]));
        lost.for_each(|node| cluster.wait_until_serving(node));
    }
}
