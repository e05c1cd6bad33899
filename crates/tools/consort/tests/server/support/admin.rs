//! Clusters with admin ports, and requests to them.

use std::io;

use consort_testing::{FOUND, free_ports, http};

use super::Cluster;

/// Like [`Cluster::start`], and also returns each node's admin port.
pub fn start_with_admin_ports(count: usize, extra: &str) -> (Cluster, Vec<u16>) {
    let mut cluster = Cluster::prepare(count, &format!("{extra}\n[admin]\nlisten = \"ADMIN\""));
    let ports = free_ports(count);
    for (node, port) in cluster.nodes.iter_mut().zip(&ports) {
        node.reconfigure("ADMIN", &format!("127.0.0.1:{port}"));
        node.start(&[FOUND]);
    }
    (0..count).for_each(|node| cluster.wait_until_serving(node));
    (cluster, ports)
}

/// Returns the response's body.
pub fn try_get(port: u16, path: &str) -> io::Result<String> {
    Ok(http::get(("127.0.0.1", port), path)?.body().to_owned())
}

pub fn get(port: u16, path: &str) -> String {
    try_get(port, path).expect("the admin port answers")
}

/// The values of all samples whose name and labels begin with `prefix`, on the nodes with these admin ports.
pub fn samples(ports: &[u16], prefix: &str) -> Vec<f64> {
    let metrics: String = ports.iter().map(|port| get(*port, "/metrics")).collect();
    let lines = metrics.lines().filter(|line| line.starts_with(prefix));
    lines.filter_map(|line| line.rsplit(' ').next()?.parse().ok()).collect()
}
