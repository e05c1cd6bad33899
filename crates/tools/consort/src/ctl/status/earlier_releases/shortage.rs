//! The alarm for keyspaces that refuse requests because they have too few replicas.

use consort_client::status::{field, name, number, text};
use consort_resp::Value;

/// `keyspace` is a row of `KEYSPACE LIST`.
pub fn alarm(keyspace: &Value) -> Option<String> {
    let count = |key: &str| field(keyspace, key).and_then(number);
    let word = |key: &str| field(keyspace, key).and_then(text);
    let (have, need) = match word("strategy")?.as_str() {
        _ if count("groups") == Some(0) => {
            let prefix = name(field(keyspace, "prefix")?)?;
            return Some(format!(
                "keyspace '{prefix}' has no node in its regions: add one, or alter REGIONS"
            ));
        }
        "primary-replica" => {
            let copies = word("ack")?.strip_prefix("semi-sync ").and_then(|copies| copies.parse().ok());
            (count("in_sync_at_least")?, count("min_in_sync")?.max(1 + copies.unwrap_or(0)))
        }
        "leaderless" if word("sloppy")? == "no" => {
            let required = |level: &str| match word(level)?.as_str() {
                "QUORUM" => Some(count("replicas")? / 2 + 1),
                "ALL" => count("replicas"),
                number => number.parse().ok(),
            };
            (count("take_part_at_least")?, required("r").max(required("w"))?)
        }
        _ => return None,
    };
    let prefix = name(field(keyspace, "prefix")?)?;
    (have < need)
        .then(|| format!("keyspace '{prefix}' has too few replicas: {have} of the {need} that it requires"))
}
