//! The node that a tool connects to: the one that `--addr` names, or one of a running `consort dev`.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use consort_parse::Address;
use rustix::process::{Pid, test_kill_process};
use serde::Deserialize;

use crate::connection::{self, ConnectError, Connection, Login};

#[derive(clap::Args, Clone, Debug, Default)]
pub struct Target {
    /// Any node of the cluster, also as a redis:// or rediss:// URL or the path of a Unix socket. Several
    /// addresses, separated by commas, are tried in order (default: a consort dev that runs in this directory
    /// or above it, then ports 7001, 7000 and, without a password, 6379 of 127.0.0.1)
    #[arg(long, global = true, env = "CONSORT_ADDR", hide_env_values = true, value_name = "HOST:PORT")]
    pub addr: Option<String>,
    /// Use the consort dev that runs with this --data folder. Takes precedence over --addr
    #[arg(long, global = true, value_name = "DIR")]
    pub dev: Option<PathBuf>,
}

/// An entry of the `nodes.json` that `consort dev` writes.
#[derive(Deserialize)]
struct DevNode {
    client: String,
    pid: Option<i32>,
    cacert: Option<PathBuf>,
    #[serde(default)]
    witness: bool,
}

impl DevNode {
    fn trust(&self, login: &mut Login) {
        login.tls.cacert = login.tls.cacert.take().or_else(|| self.cacert.clone());
    }
}

/// If `address` belongs to a `consort dev --tls` nearby, adds its CA to a login that names none.
pub fn trust_dev_cluster(address: &str, login: &mut Login) {
    let nodes = discover(&std::env::current_dir().unwrap_or_default()).ok().flatten().unwrap_or_default();
    let address = address.replace("localhost:", "127.0.0.1:");
    nodes.iter().filter(|node| node.client == address).for_each(|node| node.trust(login));
}

impl Target {
    /// Also returns the address that answered. Adds the CA of a `consort dev --tls` to `login`.
    pub async fn connect(&self, login: &mut Login) -> Result<(String, Connection), ConnectError> {
        let nodes = match (&self.dev, &self.addr) {
            (Some(folder), _) => running_nodes(folder).ok_or_else(|| {
                ConnectError::Arguments(format!(
                    "no consort dev is running in {}, or it is not ready yet",
                    folder.display()
                ))
            })?,
            (None, Some(text)) if connection::is_path(text) || login.own_node.is_some() => {
                return connection::connect(Some(text), login).await;
            }
            (None, Some(text)) => {
                let shown = consort_resp::redact::value(text);
                let invalid = |reason| ConnectError::Arguments(format!("--addr is \"{shown}\"; {reason}"));
                let addresses = split(text).map(|one| crate::url::apply(one, login).map_err(invalid));
                let addresses = addresses.collect::<Result<Vec<_>, _>>()?;
                addresses.iter().for_each(|address| trust_dev_cluster(address, login));
                let node = |client| DevNode { client, pid: None, cacert: None, witness: false };
                addresses.into_iter().map(node).collect()
            }
            (None, None) => match discover(&std::env::current_dir().unwrap_or_default())
                .map_err(ConnectError::Arguments)?
            {
                Some(nodes) => nodes,
                None => return connection::connect(None, login).await,
            },
        };
        let mut failures = Vec::new();
        for node in nodes {
            node.trust(login);
            match connection::connect(Some(&node.client), login).await {
                Err(ConnectError::Unreachable { failures: more, .. }) => failures.extend(more),
                result => return result,
            }
        }
        Err(ConnectError::Unreachable { failures, tried_defaults: false })
    }
}

/// A comma before the last `@` may be part of a password, so only the first address can have a login.
fn split(text: &str) -> impl Iterator<Item = &str> {
    let hosts = text.rfind('@').unwrap_or(0);
    let (first, rest) = text.split_at(text[hosts..].find(',').map_or(text.len(), |comma| hosts + comma));
    [first].into_iter().chain(rest.split(',').skip(1).map(str::trim))
}

/// The nodes in `folder/nodes.json` that run on this machine for this user. A killed `consort dev` leaves the
/// file behind, and another user's file must not attract this user's password.
fn running_nodes(folder: &Path) -> Option<Vec<DevNode>> {
    let path = folder.join("nodes.json");
    let (metadata, user) = (path.metadata().ok()?, rustix::process::geteuid());
    if !metadata.is_file() || metadata.len() > 1 << 20 || metadata.uid() != user.as_raw() {
        return None;
    }
    let mut nodes: Vec<DevNode> = serde_json::from_slice(&std::fs::read(path).ok()?).ok()?;
    nodes.retain(|node| {
        let pid = node.pid.filter(|pid| *pid > 0).and_then(Pid::from_raw);
        Address::parse(&node.client).is_some_and(|address| address == Address::loopback(address.port))
            && pid.is_some_and(|pid| test_kill_process(pid).is_ok())
    });
    // A witness serves no keys, so it is tried last.
    nodes.sort_by_key(|node| node.witness);
    (!nodes.is_empty()).then_some(nodes)
}

/// Looks in `start` and its default dev folder, then in its other subfolders, then above it.
fn discover(start: &Path) -> Result<Option<Vec<DevNode>>, String> {
    let at = |folder: &Path| running_nodes(folder).or_else(|| running_nodes(&folder.join("consort-dev")));
    if let Some(nodes) = at(start) {
        return Ok(Some(nodes));
    }
    let subfolders = start.read_dir().into_iter().flatten().flatten();
    let mut found: Vec<_> =
        subfolders.filter_map(|entry| Some((running_nodes(&entry.path())?, entry.file_name()))).collect();
    if found.len() > 1 {
        let mut names: Vec<_> = found.iter().map(|(_, name)| name.to_string_lossy()).collect();
        names.sort();
        return Err(format!("consort dev is running in {}; choose one with --dev DIR", names.join(" and ")));
    }
    Ok(found.pop().map(|(nodes, _)| nodes).or_else(|| start.ancestors().skip(1).find_map(at)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commas_separate_addresses_but_not_a_password() {
        assert!(split("a:1").eq(["a:1"]) && split("a:1, b:2,7003").eq(["a:1", "b:2", "7003"]));
        assert!(split("rediss://u:p,w@a:1,b:2").eq(["rediss://u:p,w@a:1", "b:2"]));
    }

    #[test]
    fn finds_only_running_local_clusters() {
        let top = consort_testing::Folder::new("discovery");
        let write = |folder: &str, client: &str, pid: u32| {
            std::fs::create_dir_all(top.join(folder)).unwrap();
            let text = format!(r#"[{{"client": "{client}", "pid": {pid}}}]"#);
            std::fs::write(top.join(folder).join("nodes.json"), text).unwrap();
        };
        let found = |from: &str| discover(&top.join(from)).map(|nodes| nodes.unwrap()[0].client.clone());
        let (alive, dead) = (std::process::id(), i32::MAX as u32);
        write("consort-dev", "127.0.0.1:1", dead);
        write("remote", "192.0.2.1:2", alive);
        write("a", "127.0.0.1:3", alive);
        assert_eq!(found("").as_deref(), Ok("127.0.0.1:3"));
        write("b", "127.0.0.1:4", alive);
        assert!(found("").unwrap_err().contains("in a and b; choose one with --dev"));
        write("consort-dev", "127.0.0.1:1", alive);
        assert_eq!(
            ["", "remote", "b"].map(|from| found(from).unwrap()),
            ["1", "1", "4"].map(|port| format!("127.0.0.1:{port}"))
        );
    }
}
