//! The key permissions of Consort's own commands, many of which reach keys without naming them.
//!
//! Every such command states its rule here; a test fails for one that does not.

use bytes::Bytes;

use super::access::{Access, BOTH, READS, WRITES};
use crate::commands::conflict::conflicts_prefix;
use crate::commands::sort::key_prefixes;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyPermission {
    /// Permission for the command is enough.
    NotNeeded,
    /// [`access`](super::access()) to the keys that it names.
    NamedKeys,
    /// Access to every key with this prefix.
    Prefix(Bytes, Access),
    /// The server checks when it runs the command.
    InHandler,
}

/// `name` includes the subcommand, whose arity may be wrong. `None` for Redis' commands and for containers.
pub fn key_permission(name: &str, arguments: &[Bytes]) -> Option<KeyPermission> {
    use KeyPermission::{InHandler, NamedKeys, NotNeeded, Prefix};
    let keyspace = |access| Prefix(arguments.get(2).cloned().unwrap_or_default(), access);
    let ends_with = |word: &[u8]| {
        arguments.get(3..).and_then(<[Bytes]>::last).is_some_and(|last| last.eq_ignore_ascii_case(word))
    };
    Some(match name {
        "lscan" | "siblings" | "resolve" | "rights" | "conflicts|restore" => NamedKeys,
        "lput" | "ltake" | "xput" | "xtake" | "xlast" | "takeselected" => NamedKeys,
        "conflicts|log" => Prefix(conflicts_prefix(name, arguments).unwrap_or_default(), READS),
        // Naming a key does not narrow this, because a write to it may have other keys too.
        "keyspace|lost" if ends_with(b"replay") || ends_with(b"discard") => keyspace(BOTH),
        "keyspace|lost" => keyspace(READS),
        // The status may name keys.
        "keyspace|import" if arguments.len() == 3 => keyspace(READS),
        // These can delete, evict, hide or move keys, and their errors name some.
        "keyspace|create" | "keyspace|alter" | "keyspace|drop" | "keyspace|import" => keyspace(BOTH),
        // A full feed then blocks writes. The server also checks the stream, and an existing feed.
        "keyspace|feed" if arguments.iter().skip(5).any(|word| word.eq_ignore_ascii_case(b"refuse")) => {
            keyspace(BOTH)
        }
        "keyspace|feed" => keyspace(READS),
        // It rolls back acknowledged writes.
        "keyspace|failover" if ends_with(b"force") => keyspace(WRITES),
        "keyspace|prefixes" => Prefix(Bytes::new(), READS),
        "backup|load" => Prefix(Bytes::new(), BOTH),
        // Reading all keys, and the permissions of the inner command.
        "backup|start" | "backup|next" | "idempotent" => InHandler,
        // It hides the names of keys that the user may not read.
        "consort|top" => InHandler,
        // Like `FLUSHALL`, these concern the whole cluster. Without a quorum, nobody could grant more.
        "consort|recover" | "node|remove" => NotNeeded,
        // Like `KEYSPACE FEEDS`, it names only the streams of feeds.
        "consort|report" => NotNeeded,
        // The rest neither return nor change values.
        "keyspace|explain" | "keyspace|feeds" | "keyspace|failover" | "keyspace|info" | "keyspace|list"
        | "keyspace|of" | "consort|catalogue" | "consort|fault" | "consort|status" | "consort|transfer"
        | "node|activate" | "node|drain" | "node|list" | "node|moves" | "node|setting" | "node|split"
        | "node|upgrade" | "node|weight" | "cluster|partitions" | "backup|report" | "client|ack"
        | "client|consistency" | "client|quorum" | "client|session" | "backup|help" | "consort|help"
        | "keyspace|help" | "node|help" | "node|can-stop" | "consort|events" | "consort|note" => NotNeeded,
        _ => return None,
    })
}

/// The prefixes under which a command, ours or Redis', uses keys that it does not name.
pub fn prefix_accesses(name: &str, arguments: &[Bytes]) -> Vec<(Bytes, Access)> {
    match key_permission(name, arguments) {
        Some(KeyPermission::Prefix(prefix, access)) => vec![(prefix, access)],
        _ => key_prefixes(name, arguments).into_iter().map(|prefix| (prefix, READS)).collect(),
    }
}
