//! Clusters at earlier cluster versions.

use std::fs;

use consort_cluster::Version;
use consort_datadir::format;
use consort_datadir::roster::Roster;
use consort_server::config::{Sources, load};

use super::{Cluster, Node};

/// Formats a founder's folder without the agreement of the others, so that it can start alone.
pub fn format_founder(node: &Node) {
    let text = fs::read_to_string(&node.config).expect("read the configuration");
    let flags = [("development.processors".into(), "1".into())];
    let loaded = load(Sources { file: Some(("consort.toml", &text)), environment: &[], flags: &flags });
    let config = loaded.expect("the configuration is valid").config;
    fs::create_dir_all(&config.data).expect("create the data folder");
    format::bootstrap(&config, &Roster::empty(&config.data), &Default::default()).expect("format the folder");
}

/// Like [`Cluster::start`], but upgraded from the previous release and not finalized.
pub fn start_unfinalized(count: usize, extra: &str) -> Cluster {
    let mut cluster = format_at_version(Version::OLDEST.0, count, extra);
    cluster.start_all(&[]);
    cluster
}

/// Stopped founders whose folders claim this version.
pub fn format_at_version(version: u16, count: usize, extra: &str) -> Cluster {
    let cluster = Cluster::prepare(count, extra);
    for node in &cluster.nodes {
        format_founder(node);
        let path = node.data().join("node.toml");
        let identity = fs::read_to_string(&path).expect("the folder is formatted");
        let mut identity: toml::Table = identity.parse().expect("node.toml is valid");
        identity["version"] = i64::from(version + 1).into();
        identity.remove("separated");
        fs::write(&path, identity.to_string()).expect("write node.toml");
    }
    cluster
}
