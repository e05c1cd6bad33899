//! Metrics, `INFO`, the dashboard and `CLUSTER PARTITIONS` while a node is down.

use std::io::{Read, Write};
use std::net::TcpStream;

use consort_resp::Value;
use consort_server::StartMode;

use crate::support::client::{bulk, elements, field, text_of};
use crate::support::process::free_ports;
use crate::support::{Cluster, eventually};

fn get(port: u16, path: &str) -> String {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).expect("the admin port is open");
    write!(stream, "GET {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n").expect("send");
    let mut text = String::new();
    stream.read_to_string(&mut text).expect("a response");
    text
}

/// The values of all samples whose name and labels begin with `prefix`, on the nodes with these admin ports.
fn samples(ports: &[u16], prefix: &str) -> Vec<f64> {
    let metrics: String = ports.iter().map(|port| get(*port, "/metrics")).collect();
    let lines = metrics.lines().filter(|line| line.starts_with(prefix));
    lines.filter_map(|line| line.rsplit(' ').next()?.parse().ok()).collect()
}

#[test]
fn after_a_failover_writes_are_accepted_and_the_dead_replica_lags() {
    const WRITES: usize = 20;
    let mut cluster = Cluster::prepare(3, "partitions = 3\n[admin]\nlisten = \"ADMIN\"");
    let ports = free_ports(3);
    for (node, port) in cluster.nodes.iter_mut().zip(&ports) {
        node.reconfigure("ADMIN", &format!("127.0.0.1:{port}"));
        node.start(StartMode::Bootstrap);
    }
    (0..3).for_each(|node| cluster.wait_until_serving(node));
    let mut client = cluster.client(0);
    let mut call = |command: &str| client.call_until_success(command);
    let keyspaces = [("p:", "primary-replica ACK async"), ("m:", "multi-primary"), ("l:", "leaderless")];
    for (prefix, strategy) in keyspaces {
        call(&format!("KEYSPACE CREATE {prefix} STRATEGY {strategy}"));
    }
    cluster.wait_until_caught_up(2);
    let write = |call: &mut dyn FnMut(&str) -> Value| {
        for prefix in ["", "p:", "m:", "l:"] {
            (0..WRITES).for_each(|number| drop(call(&format!("SET {prefix}key {number}"))));
        }
    };
    write(&mut call);
    cluster.wait_until_caught_up(2);
    cluster.nodes[2].kill();
    write(&mut call);

    let survivors = &ports[..2];
    eventually("the end of the failover", || {
        let is_noticed = samples(survivors, "consort_unreachable_nodes") == [1.0; 2];
        (is_noticed && samples(survivors, "consort_keyspace_writes{") == [0.0; 8]).then_some(())
    });
    eventually("CLUSTER PARTITIONS and the page to agree", || {
        let partitions = call("CLUSTER PARTITIONS");
        let is_accepted = |keyspace: &Value| *field(keyspace, "writes") == bulk("accepted");
        let all_accepted = elements(field(&partitions, "keyspaces")).iter().all(is_accepted);
        (all_accepted && !get(ports[0], "/api/state").contains("accepted after a failover")).then_some(())
    });
    for keyspace in 0..4 {
        let metric = format!("consort_group_lag_entries{{keyspace=\"{keyspace}\"");
        let lags = || samples(survivors, &metric).into_iter().any(|lag| lag >= WRITES as f64);
        eventually(&metric, || lags().then_some(()));
    }
    let info = text_of(&call("INFO consort"));
    let peer = info.lines().find(|line| line.starts_with("peer_n2:")).expect("a row for the peer");
    assert!(peer.contains("lag_entries=") && !peer.ends_with("lag_entries=0"), "{peer}");

    cluster.nodes[2].start(StartMode::Normal);
    let has_caught_up = || samples(survivors, "consort_group_lag_entries{").iter().all(|lag| *lag == 0.0);
    eventually("no lag", || has_caught_up().then_some(()));
}
