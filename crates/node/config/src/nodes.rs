//! Parses the list of nodes: `[[nodes]]` in the file, or one line in the environment and flags
//! (`n1=10.0.0.1:7000/10.0.0.1:17000, n2=...`: name, client address, peer address).

use std::net::IpAddr;

use super::{Address, NodeConfig, load, redact};

/// Describes the one-line form in error messages.
pub const ACCEPTS: &str = "name=client-address/peer-address for each node, separated by commas, such as \
     n1=10.0.0.1:7000/10.0.0.1:17000,n2=10.0.0.2:7000/10.0.0.2:17000";

const KEYS: [&str; 5] = ["name", "client", "peer", "zone", "weight"];

pub fn parse_line(text: &str) -> Option<Vec<NodeConfig>> {
    text.split(',').filter(|part| !part.trim().is_empty()).map(parse_one).collect()
}

fn parse_one(text: &str) -> Option<NodeConfig> {
    let (name, addresses) = text.split_once('=')?;
    let (client, peer) = addresses.split_once('/')?;
    Some(NodeConfig {
        name: name.trim().to_string(),
        client: Address::parse(client)?,
        peer: Address::parse(peer)?,
        zone: String::new(),
        weight: 1,
    })
}

pub fn parse_table(value: &toml::Value, problems: &mut Vec<String>) -> Vec<NodeConfig> {
    let Some(entries) = value.as_array() else {
        match value.as_str().and_then(parse_line) {
            Some(nodes) => return nodes,
            None => problems.push(format!(
                "nodes is {}; accepted: [[nodes]] tables, or {ACCEPTS}",
                redact::toml_value(value)
            )),
        }
        return Vec::new();
    };
    entries.iter().enumerate().filter_map(|(index, entry)| parse_entry(index + 1, entry, problems)).collect()
}

fn parse_entry(number: usize, entry: &toml::Value, problems: &mut Vec<String>) -> Option<NodeConfig> {
    let Some(table) = entry.as_table() else {
        let entry = redact::toml_value(entry);
        problems.push(format!(
            "entry {number} of nodes is {entry}; accepted: a table with name, client and peer"
        ));
        return None;
    };
    let count = table.len();
    let table: toml::Table = table.iter().map(|(key, value)| (load::canonical(key), value.clone())).collect();
    if table.len() < count {
        problems.push(format!("entry {number} of nodes has a field twice, in different spellings"));
    }
    for key in table.keys().filter(|key| !KEYS.contains(&key.as_str())) {
        let advice = load::advice(&format!("nodes.{key}"), KEYS.into_iter());
        let key = redact::name(key);
        problems.push(format!("entry {number} of nodes has an unknown field {key}; {advice}"));
    }
    let mut text = |key: &str, accepts: &str| match table.get(key) {
        Some(toml::Value::String(text)) => Some(text.clone()),
        Some(other) => {
            let other = redact::toml_value(other);
            problems.push(format!("{key} of entry {number} of nodes is {other}; accepted: {accepts}"));
            None
        }
        None => {
            problems.push(format!("entry {number} of nodes has no {key}; accepted: {accepts}"));
            None
        }
    };
    let address = "an address such as \"10.0.0.1:7000\"";
    let (name, client, peer) =
        (text("name", "a name such as \"n1\""), text("client", address), text("peer", address));
    let mut parse = |key: &str, text: Option<String>| {
        let text = text?;
        let parsed = Address::parse(&text);
        if parsed.is_none() {
            let text = redact::value(&text);
            let reason = if text.starts_with(':') { " (it is advertised, so it needs a host)" } else { "" };
            problems
                .push(format!("{key} of entry {number} of nodes is \"{text}\"; accepted: {address}{reason}"));
        }
        parsed
    };
    let (client, peer) = (parse("client", client), parse("peer", peer));
    let zone = match table.get("zone") {
        None => String::new(),
        Some(toml::Value::String(text)) if is_valid_zone(text) => text.clone(),
        Some(other) => {
            let other = redact::toml_value(other);
            problems.push(format!("zone of entry {number} of nodes is {other}; accepted: up to 64 letters, digits, '.', '_' or '-'"));
            return None;
        }
    };
    let number_of =
        |value: &toml::Value| value.as_integer().or_else(|| consort_parse::number(value.as_str()?));
    let weight = match table.get("weight").map(|value| (number_of(value), value)) {
        None => 1,
        Some((Some(weight @ 0..=MAX_WEIGHT), _)) => weight as u32,
        Some((_, other)) => {
            let other = redact::toml_value(other);
            problems.push(format!(
                "weight of entry {number} of nodes is {other}; accepted: a number from 0 to {MAX_WEIGHT}"
            ));
            return None;
        }
    };
    Some(NodeConfig { name: name?, client: client?, peer: peer?, zone, weight })
}

/// The entry of a node that is not a founder. If each founder's host begins with its name, as in a
/// StatefulSet, the node's addresses follow the same pattern. Otherwise they are its client and peer `listen`
/// addresses, which must then name one host.
pub fn unlisted(name: &str, founders: &[NodeConfig], listen: [Option<&Address>; 2]) -> Option<NodeConfig> {
    let derive = |of: fn(&NodeConfig) -> &Address, listen: Option<&Address>| {
        let renamed = |founder: &NodeConfig| {
            let rest = of(founder).host.strip_prefix(&founder.name)?;
            let host = format!("{name}{rest}");
            (rest.is_empty() || rest.starts_with('.')).then(|| Address { host, port: of(founder).port })
        };
        let is_shared =
            |first: &Address| founders.iter().all(|founder| renamed(founder).as_ref() == Some(first));
        let is_wildcard =
            |address: &Address| address.host.parse().is_ok_and(|ip: IpAddr| ip.is_unspecified());
        let pattern = founders.first().and_then(renamed).filter(is_shared);
        pattern.or_else(|| listen.filter(|address| !is_wildcard(address)).cloned())
    };
    let (client, peer) = (derive(|node| &node.client, listen[0])?, derive(|node| &node.peer, listen[1])?);
    Some(NodeConfig { name: name.into(), client, peer, zone: String::new(), weight: 1 })
}

pub const MAX_WEIGHT: i64 = 1000;

pub fn is_valid_zone(text: &str) -> bool {
    text.len() <= 64 && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
}
