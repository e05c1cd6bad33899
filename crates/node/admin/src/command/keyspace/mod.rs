//! `KEYSPACE`: manages how the keys with a given prefix are replicated.

mod describe;
mod feed;
mod import;
pub(super) mod local_reads;
mod moves;
mod options;
mod regions;

use bytes::Bytes;
use consort_cluster::catalogue::{Catalogue, Change, MoveChange, MoveOrder, Target};
use consort_cluster::model::memory_limit::MemoryLimit;
use consort_cluster::model::policy::StrategyKind;
use consort_resp::{Value, known_error};
use consort_session::errors::pattern_error;
pub(super) use describe::keyspaces;
use describe::{info, list, of};
pub use feed::describe_feed;
use import::import;
pub use moves::compare_keyspace;
use moves::take_flag;
use options::read_level;
use regions::placed_policy;

use super::node::no_catalogue;
use super::prefix::check_new_prefix;
use super::subcommand::{Container, Subcommand};
use super::{Action, Call, error, integer, lossy, memory_limit, simple};
use crate::operation::LostAction;

pub(super) const KEYSPACE: Container = Container {
    name: "keyspace",
    subcommands: &[
        Subcommand {
            name: "alter",
            arity: -4,
            usage: "ALTER <prefix> [STRATEGY <strategy>] [<option> ...] [FORCE] [DRY-RUN] | CANCEL",
            about: "Change a keyspace while it serves. A new STRATEGY or GROUPS moves its keys, which INFO reports \
                 on and CANCEL stops. FORCE goes on without unreachable replicas. DRY-RUN changes nothing.",
            run: alter,
        },
        Subcommand {
            name: "create",
            arity: -5,
            usage: "CREATE <prefix> STRATEGY raft|primary-replica|multi-primary|leaderless [<option> ...] \
                    [LITERAL] [ADOPT [FORCE] [DRY-RUN]]",
            about: "Create a keyspace for all keys with this prefix. A key belongs to the longest matching \
                 prefix. LITERAL allows a * in the prefix. ADOPT takes over existing keys.",
            run: create,
        },
        Subcommand {
            name: "drop",
            arity: -4,
            usage: "DROP <prefix> <prefix> [KEEP-KEYS [FORCE] [DRY-RUN]]",
            about: "Drop a keyspace and delete its keys, or with KEEP-KEYS move them to the enclosing keyspace. \
                 Repeat the prefix to confirm.",
            run: drop,
        },
        Subcommand {
            name: "explain",
            arity: -3,
            usage: "EXPLAIN <prefix> [IF NODE|ZONE|REGION <name> [...] FAILS | IF <name> [...] | <name> [...] PARTITIONED]",
            about: "Report what each side of a fault accepts, refuses or may serve stale, what could be \
                 lost, and the expected latency from each region. Without IF, explain the current state.",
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
            name: "feed",
            arity: -5,
            usage: feed::USAGE,
            about: "Add every change of the keys with this prefix to a stream, or with STOP end that. INITIAL \
                    also adds the existing keys.",
            run: feed::feed,
        },
        Subcommand {
            name: "feeds",
            arity: 2,
            usage: "FEEDS",
            about: "Return the change feeds, with their sizes and lag.",
            run: |_| Action::Feeds,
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
        Subcommand {
            name: "prefixes",
            arity: -2,
            usage: "PREFIXES [COUNT <count>]",
            about: "Estimate the heaviest key prefixes: size, rates, commands in use, and the strategies that \
                 would accept those commands.",
            run: prefixes,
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
    let catalogue = call.context.cluster.state().catalogue.clone()?;
    let exists = catalogue.keyspaces.contains_key(prefix)
        || catalogue.keyspace_moves.order_of(prefix).is_some()
        || call.is(1, "import") && call.context.jobs.imports().get(prefix).is_some();
    pattern_error(prefix, known_error::NO_LITERAL_PREFIX).filter(|_| !exists)
}

fn create(call: &mut Call<'_>) -> Action {
    if take_flag(&mut call.arguments[3..].to_vec(), "adopt") {
        return moves::action(call, build_adoption);
    }
    if take_flag(&mut call.arguments[3..].to_vec(), "dry-run") {
        return error("ERR DRY-RUN needs ADOPT").into();
    }
    let Some(catalogue) = call.context.cluster.state().catalogue.clone() else {
        return no_catalogue().into();
    };
    build_create(call.arguments, &catalogue).map_or_else(Action::Reply, Action::Change)
}

fn build_adoption(arguments: &[Bytes], catalogue: &Catalogue) -> Result<Change, Value> {
    let prefix = arguments[2].clone();
    catalogue.check_no_keyspace(&prefix).map_err(|refusal| error(format!("ERR {}", refusal.0)))?;
    let (mut rest, read) = read_level(&check_new_prefix(&prefix, &arguments[3..])?)?;
    let [_, _, is_forced] = ["adopt", "dry-run", "force"].map(|flag| take_flag(&mut rest, flag));
    let mode = local_reads::take(&mut rest)?;
    let (rest, limit) = memory_limit::parse(&rest, MemoryLimit::default())?;
    let (policy, regions) = placed_policy(&rest, None, catalogue)?;
    let (policy, read) = (Some(policy), read.flatten());
    let order = MoveOrder { prefix: prefix.clone(), regions, policy, read, limit, is_forced };
    Ok(local_reads::with_mode(moves::order(order), &prefix, mode))
}

fn build_create(arguments: &[Bytes], catalogue: &Catalogue) -> Result<Change, Value> {
    let prefix = &arguments[2];
    let (mut rest, read) = read_level(&check_new_prefix(prefix, &arguments[3..])?)?;
    let mode = local_reads::take(&mut rest)?;
    let (rest, limit) = memory_limit::parse(&rest, MemoryLimit::default())?;
    let ((policy, regions), read) = (placed_policy(&rest, None, catalogue)?, read.unwrap_or_default());
    let create = Change::CreateKeyspace { prefix: prefix.clone(), policy, read, regions };
    Ok(local_reads::with_mode(memory_limit::with_limit(create, prefix, limit), prefix, mode))
}

fn alter(call: &mut Call<'_>) -> Action {
    if call.arguments.len() == 4 && call.is(3, "cancel") {
        return Action::Change(Change::KeyspaceMove(Box::new(MoveChange::Cancel(prefix(call)))));
    }
    moves::action(call, build_alter)
}

fn build_alter(arguments: &[Bytes], catalogue: &Catalogue) -> Result<Change, Value> {
    let prefix = arguments[2].clone();
    let keyspace = catalogue.keyspaces.get(&prefix).ok_or_else(|| no_such_keyspace(&prefix))?;
    let (mut rest, read) = read_level(&arguments[3..])?;
    let [_, is_forced] = ["dry-run", "force"].map(|flag| take_flag(&mut rest, flag));
    let mode = local_reads::take(&mut rest)?;
    let read = read.unwrap_or_else(|| catalogue.reads.get(&prefix).copied());
    let (rest, limit) = memory_limit::parse(&rest, catalogue.memory_limit(&prefix))?;
    let (policy, regions) = placed_policy(&rest, Some(&keyspace.policy), catalogue)?;
    let change = if keyspace.policy.needs_move_to(&policy) {
        moves::order(MoveOrder {
            prefix: prefix.clone(),
            policy: Some(policy),
            read,
            limit,
            is_forced,
            regions,
        })
    } else {
        let alter = Change::AlterKeyspace { policy, prefix: prefix.clone(), read, regions };
        memory_limit::with_limit(alter, &prefix, limit)
    };
    Ok(local_reads::with_mode(change, &prefix, mode))
}

fn drop(call: &mut Call<'_>) -> Action {
    if call.arguments.len() > 4 || (call.is(3, "keep-keys") && call.arguments[2] != call.arguments[3]) {
        return moves::action(call, build_hand_back);
    }
    if call.arguments[2] != call.arguments[3] {
        return error("ERR the two prefixes differ, nothing was dropped: name the keyspace twice").into();
    }
    Action::Change(Change::DropKeyspace { prefix: prefix(call) })
}

/// The prefix need not be repeated, since no key is deleted.
fn build_hand_back(arguments: &[Bytes], _: &Catalogue) -> Result<Change, Value> {
    let prefix = arguments[2].clone();
    let mut rest = arguments[3 + usize::from(arguments[3] == prefix)..].to_vec();
    let [keeps_keys, _, is_forced] = ["keep-keys", "dry-run", "force"].map(|flag| take_flag(&mut rest, flag));
    if !keeps_keys || !rest.is_empty() {
        return Err(error("ERR syntax error: KEYSPACE DROP <prefix> <prefix> [KEEP-KEYS [FORCE] [DRY-RUN]]"));
    }
    Ok(moves::order(MoveOrder { prefix, is_forced, ..MoveOrder::default() }))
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
    let retired = catalogue.keyspace_moves.retired.iter().filter(|(_, group)| group.prefix == prefix);
    let mut groups: Vec<_> = retired.map(|(group, _)| *group).collect();
    match catalogue.keyspaces.get(&prefix) {
        Some(keyspace) => {
            groups.extend(catalogue.groups_of(keyspace.policy.number()).map(|(group, _)| group))
        }
        None if groups.is_empty() => return no_such_keyspace(&prefix).into(),
        None => {}
    }
    let strategy = catalogue.keyspaces.get(&prefix).map(|keyspace| keyspace.policy.strategy());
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
    if strategy == Some(StrategyKind::Raft) && groups.is_empty() {
        // A `raft` keyspace never loses acknowledged writes.
        return match verb {
            LostAction::List => Value::Array(Vec::new()).into(),
            _ => integer(0).into(),
        };
    }
    let key = key.map(|name| consort_data::database::stored(call.session.database(), &name));
    Action::Lost { groups, key, verb }
}

fn prefixes(call: &mut Call<'_>) -> Action {
    let count = match call.arguments.len() {
        2 => Some(20),
        4 if call.is(2, "count") => consort_parse::number(&call.text(3)),
        _ => None,
    };
    match count {
        Some(count @ 1..) => Action::Prefixes { count },
        _ => error("ERR syntax error: KEYSPACE PREFIXES [COUNT <positive number>]").into(),
    }
}

fn prefix(call: &Call<'_>) -> Bytes {
    call.arguments[2].clone()
}

fn no_such_keyspace(prefix: &[u8]) -> Value {
    error(known_error::no_keyspace(lossy(prefix)))
}
