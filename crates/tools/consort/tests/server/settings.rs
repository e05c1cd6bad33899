//! Settings belong to the cluster.

use std::fs;

use consort_resp::Value;

use crate::support::client::{elements, field, is_error, text_of};
use crate::support::{Cluster, eventually, start_unfinalized};

const SETTINGS: &str = "partitions = 1\nmaxmemory = '200mb'\nlimits.idle_timeout = '100s'";

fn values(cluster: &Cluster, name: &str) -> Vec<String> {
    let get = |node| text_of(&elements(&cluster.client(node).call(&format!("CONFIG GET {name}")))[1]);
    (0..cluster.nodes.len()).map(get).collect()
}

#[track_caller]
fn await_values(cluster: &Cluster, name: &str, expected: &[&str]) {
    eventually(name, || {
        let found = values(cluster, name);
        if found == expected { Ok(()) } else { Err(found.join(" ")) }
    });
}

fn warnings(cluster: &Cluster, node: usize) -> Vec<String> {
    elements(field(&cluster.client(node).call("CONSORT STATUS"), "warnings")).iter().map(text_of).collect()
}

fn restart_all(cluster: &mut Cluster) {
    cluster.nodes.iter_mut().for_each(|node| node.kill());
    cluster.start_all(&[]);
}

#[test]
fn config_set_reaches_all_nodes_and_lasts_until_a_file_changes() {
    let mut cluster = Cluster::start(3, SETTINGS);
    cluster.client(1).call_until_ok("CONFIG SET timeout 200 maxmemory 300m hz 20");
    assert_eq!(values(&cluster, "timeout"), ["200"; 3]);
    cluster.nodes[2].kill();
    cluster.client(0).call_until_ok("CONFIG SET hz 30");
    restart_all(&mut cluster);
    let joined = cluster.add(SETTINGS);
    cluster.join(joined, 0);
    cluster.wait_until_serving(joined);
    for (name, value) in [("timeout", "200"), ("maxmemory", "300000000"), ("hz", "30")] {
        assert_eq!(values(&cluster, name), [value; 4]);
    }

    // All nodes apply their changed files at once.
    cluster.nodes.iter().for_each(|node| node.reconfigure("'100s'", "'300s'"));
    restart_all(&mut cluster);
    assert_eq!(values(&cluster, "timeout"), ["300"; 4]);
    assert_eq!(values(&cluster, "maxmemory"), ["300000000"; 4]);
    for node in 0..4 {
        eventually("no differences", || {
            warnings(&cluster, node).iter().all(|text| !text.contains(" here, "))
        });
    }

    // A changed file needs no majority to take effect on its own node.
    cluster.nodes.iter_mut().for_each(|node| node.kill());
    cluster.nodes[0].reconfigure("'300s'", "'400s'");
    cluster.nodes[0].start(&[]);
    eventually("the node's own value", || {
        cluster.client(0).call("CONFIG GET timeout")
            == Value::Array(["timeout", "400"].map(Value::bulk).into())
    });
    cluster.nodes[1..].iter_mut().for_each(|node| node.start(&[]));
    (0..4).for_each(|node| cluster.wait_until_serving(node));
    await_values(&cluster, "timeout", &["400"; 4]);
}

#[test]
fn a_new_node_gets_the_founders_values_and_the_status_names_what_differs() {
    let mut cluster = Cluster::start_joinable(&format!("{SETTINGS}\ndatabases = 32"));
    cluster.client(0).call_until_ok("SET k v");
    for settings in ["", "maxmemory = '100m'\nlimits.idle_timeout = '7s'\ndatabases = 8"] {
        let joined = cluster.add(settings);
        cluster.join(joined, 0);
        cluster.wait_until_serving(joined);
    }
    assert_eq!(values(&cluster, "timeout"), ["100"; 3]);
    assert_eq!(values(&cluster, "maxmemory"), ["209715200", "209715200", "100000000"]);
    assert_eq!(values(&cluster, "databases"), ["32", "32", "8"]);
    cluster.client(1).call_until_ok("SELECT 31");
    cluster.client(2).call_until_ok("CONFIG SET timeout 50 LOCAL");
    assert_eq!(values(&cluster, "timeout"), ["100", "100", "50"]);
    let named = warnings(&cluster, 2).concat();
    for expected in [
        "maxmemory is 100000000 here, but 209715200 in the cluster",
        "timeout is 50 here, but 100 in the cluster",
        "databases is 8 here, but 32 in the cluster; configure all alike",
    ] {
        assert!(named.contains(expected), "{named}");
    }

    let mut client = cluster.client(1);
    client.call_until_ok("CONFIG SET timeout 100 maxmemory 200mb");
    assert_eq!([values(&cluster, "timeout"), values(&cluster, "maxmemory")], [["100"; 3], ["209715200"; 3]]);
    assert_eq!(warnings(&cluster, 2).concat().matches(" here, ").count(), 1);
    // No machine has this much.
    client.call_until_ok("CONFIG SET maxmemory 1000tb");
    assert_eq!(values(&cluster, "maxmemory")[2], "100000000");
}

#[test]
fn a_node_inherits_restart_fields_at_each_start_until_they_leave_the_files() {
    let mut cluster = Cluster::start(3, "partitions = 1\nredis_mode = 'cluster'\ndatabases = 32");
    let restart = |cluster: &mut Cluster, node: usize| {
        cluster.nodes[node].kill();
        cluster.nodes[node].start(&[]);
        cluster.wait_until_serving(node);
    };
    let stored = |cluster: &Cluster, node: usize| {
        fs::read_to_string(cluster.nodes[node].data().join("inherited.toml")).unwrap_or_default()
    };
    let heir = cluster.add("");
    cluster.join(heir, 0);
    cluster.wait_until_serving(heir);
    assert_eq!(values(&cluster, "databases"), ["32"; 4]);
    restart(&mut cluster, heir);
    assert_eq!(values(&cluster, "databases"), ["32"; 4]);
    cluster.nodes[heir].kill();
    fs::remove_dir_all(cluster.nodes[heir].data()).unwrap();
    cluster.nodes[heir].start(&[]);
    cluster.wait_until_serving(heir);
    assert_eq!(values(&cluster, "databases"), ["32"; 4]);

    for (before, line, after) in [("32", "databases = 64", "64"), ("64", "", "16")] {
        for node in 0..3 {
            cluster.nodes[node].reconfigure(&format!("databases = {before}"), line);
            restart(&mut cluster, node);
        }
        let advice = format!("databases is {before} here, but {after} in the cluster; restart this node");
        eventually("the advice", || warnings(&cluster, heir).concat().contains(&advice));
        eventually("the stored value", || stored(&cluster, heir).contains(after));
        restart(&mut cluster, heir);
        assert_eq!(values(&cluster, "databases"), [after; 4]);
        eventually("no outdated value", || (0..3).all(|node| !stored(&cluster, node).contains("64")));
    }
    assert_eq!(values(&cluster, "cluster-enabled"), ["yes"; 4]);
}

#[test]
fn a_node_that_joins_before_an_upgrade_is_finalized_inherits_nothing_and_is_named() {
    let mut cluster = start_unfinalized(2, "partitions = 1\ndatabases = 32");
    let joined = cluster.add("");
    cluster.join(joined, 0);
    cluster.wait_until_serving(joined);
    assert_eq!(values(&cluster, "databases"), ["32", "32", "16"]);
    cluster.client(0).call_until_success("NODE UPGRADE FINALIZE");
    eventually("the difference", || {
        warnings(&cluster, joined).concat().contains("databases is 16 here, but 32 on node n")
    });
}

#[test]
fn settings_stay_with_their_nodes_until_an_upgrade_is_finalized() {
    let cluster = start_unfinalized(2, SETTINGS);
    let mut client = cluster.client(0);
    client.call_until_ok("CONFIG SET hz 20");
    assert_eq!(values(&cluster, "hz"), ["20", "10"]);
    assert!(is_error(&client.call("CONFIG REWRITE"), "ERR CONFIG REWRITE needs cluster version 6"));
    client.call_until_success("NODE UPGRADE FINALIZE");
    eventually("the difference", || {
        warnings(&cluster, 0).concat().contains("hz is 20 here, but 10 on node n1")
    });
    ["CONFIG SET hz 30", "CONFIG REWRITE"].iter().for_each(|command| client.call_until_ok(command));
    assert_eq!([values(&cluster, "hz"), values(&cluster, "timeout")], [["30"; 2], ["100"; 2]]);
}
