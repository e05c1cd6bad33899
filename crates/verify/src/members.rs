//! Which nodes a cluster has. `--cluster` may name some of them; all have to be asked, or nobody could say whether it is whole.

use std::collections::BTreeMap;
use std::time::Duration;

use consort_client::connection::{Connection, Login};
use consort_client::status::{Node, Status};

const LIMIT: Duration = Duration::from_secs(5);

/// An address of each node: as given, and for the others where they say that they take clients.
///
/// # Errors
/// A node does not answer; the text says what can be done.
pub async fn addresses(given: &[String], login: &Login) -> Result<Vec<String>, String> {
    let mut found = Found::default();
    for address in given {
        found.add(address, status(address, login).await?);
    }
    while let Some(node) = found.missing() {
        let asked = status(&node.client, login).await.and_then(|status| match status.id == node.id {
            true => Ok(status),
            false => Err(format!("{} is there instead", status.node)),
        });
        let asked = asked.map_err(|reason| {
            format!(
                "the cluster has a node {name} at {client}, and all have to be there: {reason}. Start it, or remove it (NODE REMOVE {name}); if it \
                 is to be reached at another address, name that one with --cluster, too",
                name = node.name,
                client = node.client
            )
        })?;
        found.add(&node.client, asked);
    }
    Ok(found.addresses)
}

async fn status(address: &str, login: &Login) -> Result<Status, String> {
    let mut connection = Connection::open(address, login, LIMIT).await?;
    Status::ask(&mut connection, LIMIT).await.map_err(|reason| format!("{address}: {reason}"))
}

#[derive(Default)]
struct Found {
    addresses: Vec<String>,
    /// By their ids: whether they were asked, and what others say of them.
    nodes: BTreeMap<String, (bool, Option<Node>)>,
}

impl Found {
    /// Two addresses may lead to one node.
    fn add(&mut self, address: &str, status: Status) {
        for node in status.nodes {
            let known = self.nodes.entry(node.id.clone()).or_default();
            known.1 = Some(node);
        }
        let was_asked = &mut self.nodes.entry(status.id).or_default().0;
        if !std::mem::replace(was_asked, true) {
            self.addresses.push(address.to_owned());
        }
    }

    /// One that was not asked.
    fn missing(&self) -> Option<Node> {
        self.nodes.values().filter(|(was_asked, _)| !was_asked).find_map(|(_, node)| node.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(id: &str, known: &[&str]) -> Status {
        let node = |id: &&str| Node {
            name: format!("n{id}"),
            id: (*id).into(),
            client: format!("10.0.0.{id}:7000"),
            peer: String::new(),
            alive: true,
        };
        Status {
            version: String::new(),
            cluster: String::new(),
            node: format!("n{id}"),
            id: id.into(),
            pid: 1,
            uptime_ms: 1,
            nodes: known.iter().map(node).collect(),
            partitions: Vec::new(),
            keyspaces: Vec::new(),
            groups: Vec::new(),
            moves: Some(Vec::new()),
            counters: BTreeMap::new(),
        }
    }

    #[test]
    fn nodes_that_were_not_named_are_found_and_none_counts_twice() {
        let mut found = Found::default();
        found.add("localhost:7001", status("1", &["1", "2", "3"]));
        found.add("127.0.0.1:7001", status("1", &["1", "2", "3"]));
        found.add("b:7000", status("2", &["1", "2", "3"]));
        let missing = found.missing().expect("the third");
        assert_eq!((missing.id.as_str(), missing.client.as_str()), ("3", "10.0.0.3:7000"));
        found.add(&missing.client, status("3", &["1", "2", "3"]));
        assert!(found.missing().is_none());
        assert_eq!(found.addresses, ["localhost:7001", "b:7000", "10.0.0.3:7000"]);
    }
}
