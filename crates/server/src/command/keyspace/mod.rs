//! `KEYSPACE`: manages how the keys with a given prefix are replicated.

mod describe;
mod import;
mod options;

use bytes::Bytes;
use consort_replication::catalogue::{Catalogue, Change, Target};
use consort_replication::model::memory_limit::MemoryLimit;
use consort_replication::model::policy::StrategyKind;
use consort_resp::Value;
pub(super) use describe::keyspaces;
use describe::{info, list, of};
use import::import;
use options::{policy, read_level};

use super::node::no_catalogue;
use super::prefix::{check_new_prefix, pattern_error};
use super::subcommand::{Container, Subcommand};
use super::{Action, Call, ChangeBuilder, error, integer, lossy, memory_limit, simple};
use crate::ops::lost_writes::LostAction;

pub(super) const KEYSPACE: Container = Container {
    name: "keyspace",
    subcommands: &[
        Subcommand {
            name: "alter",
            arity: -4,
            usage: "ALTER <prefix> [STRATEGY <strategy>] [<option> ...]",
            about: "Change the options of a keyspace. Its strategy cannot be changed.",
            run: alter,
        },
        Subcommand {
            name: "create",
            arity: -5,
            usage: "CREATE <prefix> STRATEGY raft|primary-replica|multi-primary|leaderless [<option> ...] \
                    [LITERAL]",
            about: "Create a keyspace for all keys with this prefix. A key belongs to the longest matching \
                 prefix. LITERAL allows a * in the prefix.",
            run: create,
        },
        Subcommand {
            name: "drop",
            arity: 4,
            usage: "DROP <prefix> <prefix>",
            about: "Drop a keyspace and delete its keys. Repeat the prefix to confirm.",
            run: drop,
        },
        Subcommand {
            name: "explain",
            arity: -3,
            usage: "EXPLAIN <prefix> [IF NODE|ZONE <name> [...] FAILS | IF <name> [...] | <name> [...] PARTITIONED]",
            about: "Report what each side of a fault accepts, refuses or may serve stale, and what could be \
                 lost. Without IF, explain the current state.",
            run: super::explain::keyspace,
        },
        Subcommand {
            name: "failover",
            arity: -3,
            usage: "FAILOVER <prefix> [TO <node> [FORCE] | BACK]",
            about: "Switch the groups of a primary-replica keyspace to other primaries. For groups that no \
                 live replica can take over, FORCE promotes the node even if it lacks acknowledged writes.",
            run: failover,
        },
        Subcommand {
            name: "import",
            arity: -3,
            usage: "IMPORT <prefix> [FROM <url> [REPLACE] [SKIP-OTHER-TYPES] | STOP [NOW]]",
            about: "Import the keys with this prefix by replicating from Redis or Valkey, or show the \
                 progress. STOP ends the import once it has caught up; STOP NOW ends it immediately.",
            run: import,
        },
        Subcommand {
            name: "info",
            arity: 3,
            usage: "INFO <prefix>",
            about: "Return the policy of a keyspace. The empty prefix names the default keyspace.",
            run: info,
        },
        Subcommand {
            name: "list",
            arity: 2,
            usage: "LIST",
            about: "Return all keyspaces and their policies.",
            run: list,
        },
        Subcommand {
            name: "lost",
            arity: -3,
            usage: "LOST <prefix> [<key>] [REPLAY|DISCARD]",
            about: "List the writes lost in failovers, replay those whose keys have not changed since, or \
                 discard them.",
            run: lost,
        },
        Subcommand {
            name: "of",
            arity: 3,
            usage: "OF <key>",
            about: "Return the keyspace that a key belongs to.",
            run: of,
        },
    ],
    unsupported: &[],
};

pub(super) fn keyspace(call: &mut Call<'_>) -> Action {
    if let Some(error) = mistaken_pattern(call) {
        return error.into();
    }
    let mut action = KEYSPACE.run(call);
    if let Action::Reply(Value::Array(lines)) = &mut action
        && call.is(1, "help")
    {
        lines.extend(options::help().into_iter().map(simple));
    }
    action
}

/// The error for a pattern where an existing keyspace is expected, unless one has exactly that prefix.
fn mistaken_pattern(call: &Call<'_>) -> Option<Value> {
    let verbs = ["alter", "drop", "explain", "failover", "import", "info", "lost"];
    let prefix = call.arguments.get(2).filter(|_| verbs.iter().any(|verb| call.is(1, verb)))?;
    let exists = call.context.cluster.state().catalogue.as_ref()?.keyspaces.contains_key(prefix)
        || call.is(1, "import") && call.context.imports.get(prefix).is_some();
    pattern_error(prefix, "; no keyspace has this literal prefix").filter(|_| !exists)
}

fn create(call: &mut Call<'_>) -> Action {
    build_create(call.arguments).map_or_else(Action::Reply, Action::Change)
}

fn build_create(arguments: &[Bytes]) -> Result<Change, Value> {
    let prefix = &arguments[2];
    let (rest, read) = read_level(&check_new_prefix(prefix, &arguments[3..])?)?;
    let (rest, limit) = memory_limit::parse(&rest, MemoryLimit::default())?;
    let (policy, read) = (policy(&rest, None)?, read.unwrap_or_default());
    Ok(memory_limit::with_limit(
        Change::CreateKeyspace { prefix: prefix.clone(), policy, read },
        prefix,
        limit,
    ))
}

fn alter(call: &mut Call<'_>) -> Action {
    ChangeBuilder::action(call, build_alter)
}

fn build_alter(arguments: &[Bytes], catalogue: &Catalogue) -> Result<Change, Value> {
    let prefix = arguments[2].clone();
    let keyspace = catalogue.keyspaces.get(&prefix).ok_or_else(|| no_such_keyspace(&prefix))?;
    let (rest, read) = read_level(&arguments[3..])?;
    let read = read.unwrap_or_else(|| catalogue.reads.get(&prefix).copied());
    let (rest, limit) = memory_limit::parse(&rest, catalogue.memory_limit(&prefix))?;
    let policy = policy(&rest, Some(&keyspace.policy))?;
    Ok(memory_limit::with_limit(
        Change::AlterKeyspace { policy, prefix: prefix.clone(), read },
        &prefix,
        limit,
    ))
}

fn drop(call: &mut Call<'_>) -> Action {
    if call.arguments[2] != call.arguments[3] {
        return error("ERR the two prefixes differ, nothing was dropped: name the keyspace twice").into();
    }
    Action::Change(Change::DropKeyspace { prefix: prefix(call) })
}

fn failover(call: &mut Call<'_>) -> Action {
    let words: Vec<String> =
        call.arguments[3..].iter().map(|word| lossy(word).to_ascii_lowercase()).collect();
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    let node = |call: &Call<'_>| super::node::member_at(call, 4);
    let target = match words[..] {
        [] => Ok(Target::Another),
        ["back"] => Ok(Target::Back),
        ["to", _] => node(call).map(Target::Node),
        ["to", _, "force"] => {
            return match node(call) {
                Ok(node) => Action::Force { prefix: prefix(call), node },
                Err(error) => error.into(),
            };
        }
        _ => Err(error("ERR syntax error: KEYSPACE FAILOVER <prefix> [TO <node> [FORCE] | BACK]")),
    };
    match target {
        Ok(target) => Action::Change(Change::Failover { prefix: prefix(call), target }),
        Err(error) => error.into(),
    }
}

fn lost(call: &mut Call<'_>) -> Action {
    let state = call.context.cluster.state();
    let Some(catalogue) = &state.catalogue else { return no_catalogue().into() };
    let prefix = prefix(call);
    let Some(keyspace) = catalogue.keyspaces.get(&prefix) else { return no_such_keyspace(&prefix).into() };
    let number = keyspace.policy.number();
    let rest = &call.arguments[3..];
    let (key, verb) = match rest {
        [] => (None, LostAction::List),
        [word] => match LostAction::parse(word) {
            Some(verb) => (None, verb),
            None => (Some(word.clone()), LostAction::List),
        },
        [key, word] => match LostAction::parse(word) {
            Some(verb) => (Some(key.clone()), verb),
            None => return error(format!("ERR '{}' is neither REPLAY nor DISCARD", lossy(word))).into(),
        },
        _ => return error("ERR syntax error: KEYSPACE LOST <prefix> [<key>] [REPLAY|DISCARD]").into(),
    };
    if keyspace.policy.strategy() == StrategyKind::Raft {
        // A `raft` keyspace never loses acknowledged writes.
        return match verb {
            LostAction::List => Value::Array(Vec::new()).into(),
            _ => integer(0).into(),
        };
    }
    let key = key.map(|name| consort_data::database::stored(call.session.database(), &name));
    Action::Lost { keyspace: number, key, verb }
}

fn prefix(call: &Call<'_>) -> Bytes {
    call.arguments[2].clone()
}

fn no_such_keyspace(prefix: &[u8]) -> Value {
    error(format!("ERR no keyspace with prefix '{}'", lossy(prefix)))
}
