//! `KEYSPACE`: manages how the keys with a given prefix are replicated.

use bytes::Bytes;
use consort_core::PartitionId;
use consort_core::histogram::Histogram;
use consort_raft::group::{Acknowledgement, PrimaryReplica};
use consort_replication::Version;
use consort_replication::catalogue::{Catalogue, Change, Target};
use consort_replication::model::consistency::{Consistency, MAX_BOUND_MS};
use consort_replication::model::memory_limit::MemoryLimit;
use consort_replication::model::policy::{Keyspace, Policy, StrategyKind};
use consort_replication::model::replica_set::{
    Conflict, Counters, Leaderless, Level, MultiPrimary, Replicas,
};
use consort_resp::Value;

use super::node::{from_catalogue, no_catalogue};
use super::prefix::{check_new_prefix, pattern_error};
use super::subcommand::{Container, Subcommand};
use super::{Action, Call, ChangeBuilder, bulk, error, integer, lossy, memory_limit};
use crate::config::profile::parse_ack_level;
use crate::ops::lost_writes::LostAction;
use crate::state::cluster_view::ClusterState;
use crate::state::imports::{Definition, Source};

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
    match mistaken_pattern(call) {
        Some(error) => error.into(),
        None => KEYSPACE.run(call),
    }
}

/// The error for a pattern where an existing keyspace is expected, unless one has exactly that prefix.
fn mistaken_pattern(call: &Call<'_>) -> Option<Value> {
    let verbs = ["alter", "drop", "explain", "failover", "import", "info", "lost"];
    let prefix = call.arguments.get(2).filter(|_| verbs.iter().any(|verb| call.is(1, verb)))?;
    let exists = call.context.cluster.state().catalogue.as_ref()?.keyspaces.contains_key(prefix)
        || call.is(1, "import") && call.context.imports.get(prefix).is_some();
    pattern_error(prefix, "; no keyspace has this literal prefix").filter(|_| !exists)
}

const OPTIONS: &[(&str, &[StrategyKind])] = &[
    ("ack", &[StrategyKind::PrimaryReplica]),
    ("durability", &[StrategyKind::PrimaryReplica]),
    ("min-in-sync", &[StrategyKind::PrimaryReplica]),
    ("max-lag-bytes", &[StrategyKind::PrimaryReplica]),
    ("max-lag-ms", &[StrategyKind::PrimaryReplica]),
    ("groups", &[StrategyKind::PrimaryReplica]),
    ("replicas", &[StrategyKind::PrimaryReplica, StrategyKind::MultiPrimary, StrategyKind::Leaderless]),
    ("conflict", &[StrategyKind::MultiPrimary, StrategyKind::Leaderless]),
    ("counters", &[StrategyKind::MultiPrimary]),
    ("r", &[StrategyKind::Leaderless]),
    ("w", &[StrategyKind::Leaderless]),
    ("sloppy", &[StrategyKind::Leaderless]),
];

/// Omitted options keep their values from `current`.
fn policy(arguments: &[Bytes], current: Option<&Policy>) -> Result<Policy, Value> {
    let mut rest = arguments;
    let mut strategy = current.map(Policy::strategy);
    if let [word, name, after @ ..] = arguments
        && word.eq_ignore_ascii_case(b"strategy")
    {
        let kind = StrategyKind::parse(name).ok_or_else(|| {
            let names: Vec<&str> = StrategyKind::ALL.iter().map(|kind| kind.name()).collect();
            error(format!("ERR no strategy '{}'; accepted: {}", lossy(name), names.join(", ")))
        })?;
        strategy = Some(kind);
        rest = after;
    }
    let strategy = strategy
        .ok_or_else(|| error("ERR STRATEGY must come first: KEYSPACE CREATE <prefix> STRATEGY <strategy>"))?;
    check_option(rest.first(), strategy)?;
    match strategy {
        StrategyKind::Raft => Ok(Policy::Raft),
        StrategyKind::PrimaryReplica => {
            let options = match current {
                Some(Policy::PrimaryReplica { options, .. }) => Some(*options),
                _ => None,
            };
            let options = parse_primary_replica(rest, options)?;
            Ok(Policy::PrimaryReplica { number: 0, options })
        }
        StrategyKind::MultiPrimary => {
            let options = match current {
                Some(Policy::MultiPrimary { options, .. }) => Some(*options),
                _ => None,
            };
            Ok(Policy::MultiPrimary { number: 0, options: parse_multi_primary(rest, options)? })
        }
        StrategyKind::Leaderless => {
            let options = match current {
                Some(Policy::Leaderless { options, .. }) => Some(*options),
                _ => None,
            };
            Ok(Policy::Leaderless { number: 0, options: parse_leaderless(rest, options)? })
        }
    }
}

/// Splits `READ <level>`, which all strategies accept, from the other options. `Some(None)` selects the
/// strategy's default level.
fn read_level(arguments: &[Bytes]) -> Result<(Vec<Bytes>, Option<Option<Consistency>>), Value> {
    let Some(at) = arguments.iter().position(|word| word.eq_ignore_ascii_case(b"read")) else {
        return Ok((arguments.to_vec(), None));
    };
    let (before, after) = (&arguments[..at], &arguments[at + 1..]);
    let (level, consumed) = match after.first() {
        Some(word) if word.eq_ignore_ascii_case(b"default") => (None, 1),
        _ => match Consistency::parse(after) {
            Some((level, consumed)) => (Some(level), consumed),
            None => {
                return Err(error(format!(
                    "ERR READ must be one of strong, bounded <ms> (from 1 to {MAX_BOUND_MS}), session, \
                     eventual, default"
                )));
            }
        },
    };
    Ok(([before, &after[consumed..]].concat(), Some(level)))
}

fn check_option(word: Option<&Bytes>, strategy: StrategyKind) -> Result<(), Value> {
    let Some(option) = word else { return Ok(()) };
    let word = lossy(option).to_ascii_lowercase();
    match OPTIONS.iter().find(|(name, _)| *name == word) {
        None => {
            let names: Vec<String> = OPTIONS.iter().map(|(name, _)| name.to_uppercase()).collect();
            Err(error(format!(
                "ERR no option '{}'; accepted: READ, {}, MAXMEMORY, EVICT",
                lossy(option),
                names.join(", ")
            )))
        }
        Some((_, strategies)) if !strategies.contains(&strategy) => {
            let names: Vec<&str> = strategies.iter().map(|kind| kind.name()).collect();
            Err(error(format!(
                "ERR {} does not apply to {}; it is an option of {}",
                word.to_uppercase(),
                strategy.name(),
                names.join(", ")
            )))
        }
        Some(_) => Ok(()),
    }
}

fn parse_primary_replica(
    mut rest: &[Bytes],
    current: Option<PrimaryReplica>,
) -> Result<PrimaryReplica, Value> {
    let is_new = current.is_none();
    let mut options = current.unwrap_or(PrimaryReplica::new(Acknowledgement::Sync));
    let mut has_ack = false;
    while let Some(word) = rest.first() {
        check_option(Some(word), StrategyKind::PrimaryReplica)?;
        let name = lossy(word).to_ascii_lowercase();
        let missing = || error(format!("ERR {} has no value", name.to_uppercase()));
        let number = |bytes: &Bytes| {
            let number = std::str::from_utf8(bytes).ok().and_then(|text| text.parse::<u64>().ok());
            number.ok_or_else(|| {
                error(format!("ERR the value of {} is not a number: '{}'", name.to_uppercase(), lossy(bytes)))
            })
        };
        let number_u32 = |bytes: &Bytes| {
            u32::try_from(number(bytes)?)
                .map_err(|_| error(format!("ERR the value of {} is out of range", name.to_uppercase())))
        };
        let value = rest.get(1).ok_or_else(missing)?;
        let mut consumed = 2;
        match name.as_str() {
            "ack" => {
                has_ack = true;
                (options.acknowledgement, consumed) = parse_ack_level(&rest[1..]).map_err(error)?;
                consumed += 1;
            }
            "durability" if value.eq_ignore_ascii_case(b"durable") => options.relaxed = false,
            "durability" if value.eq_ignore_ascii_case(b"relaxed") => options.relaxed = true,
            "durability" => return Err(error("ERR DURABILITY must be one of durable, relaxed")),
            "min-in-sync" => options.min_in_sync = number_u32(value)?,
            "groups" if !is_new => {
                return Err(error(
                    "ERR GROUPS cannot be changed: create another keyspace, copy the keys, and drop this one",
                ));
            }
            "groups" => match number_u32(value)? {
                0 => return Err(error("ERR GROUPS must be at least 1")),
                groups => options.groups = groups,
            },
            "replicas" => options.replicas = number_u32(value)?,
            "max-lag-bytes" => options.max_lag_bytes = number(value)?,
            _ => options.max_lag_ms = number(value)?,
        }
        rest = &rest[consumed..];
    }
    if is_new && !has_ack {
        return Err(error(
            "ERR an acknowledgement level is required: ACK async, ACK semi-sync <replicas> or ACK sync",
        ));
    }
    Ok(options)
}

const MULTI_PRIMARY_PROMISE: &str = "causal: every replica accepts reads and writes, even during a network partition; effects are never \
     seen before their causes; replicas with the same writes converge; nothing acknowledged is lost while a \
     replica that has it survives";

fn parse_multi_primary(mut rest: &[Bytes], current: Option<MultiPrimary>) -> Result<MultiPrimary, Value> {
    let new = MultiPrimary { conflict: Conflict::Lww, replicas: Replicas::Count(0), counters: Counters::Sum };
    let mut options = current.unwrap_or(new);
    while let Some(word) = rest.first() {
        check_option(Some(word), StrategyKind::MultiPrimary)?;
        let name = lossy(word).to_ascii_lowercase();
        let value = rest.get(1).ok_or_else(|| error(format!("ERR {} has no value", name.to_uppercase())))?;
        let value = lossy(value).to_ascii_lowercase();
        match (name.as_str(), value.as_str()) {
            ("conflict", "lww") => options.conflict = Conflict::Lww,
            ("conflict", "siblings") => options.conflict = Conflict::Siblings,
            ("conflict", _) => return Err(error("ERR CONFLICT must be one of lww, siblings")),
            ("counters", "sum") => options.counters = Counters::Sum,
            ("counters", "bounded") => options.counters = Counters::Bounded,
            ("counters", _) => return Err(error("ERR COUNTERS must be one of sum, bounded")),
            ("replicas", "all-zones") => options.replicas = Replicas::AllZones,
            _ => match value.parse::<u32>() {
                Ok(count) => options.replicas = Replicas::Count(count),
                Err(_) => return Err(error("ERR REPLICAS must be a number or ALL-ZONES")),
            },
        }
        rest = &rest[2..];
    }
    Ok(options)
}

fn parse_leaderless(mut rest: &[Bytes], current: Option<Leaderless>) -> Result<Leaderless, Value> {
    let mut options = current.unwrap_or(Leaderless {
        replicas: 0,
        read: Level::Quorum,
        write: Level::Quorum,
        conflict: Conflict::Lww,
        sloppy: false,
    });
    while let Some(word) = rest.first() {
        check_option(Some(word), StrategyKind::Leaderless)?;
        let name = lossy(word).to_ascii_lowercase();
        let value = rest.get(1).ok_or_else(|| error(format!("ERR {} has no value", name.to_uppercase())))?;
        let level = || {
            Level::parse(value).ok_or_else(|| {
                let name = name.to_uppercase();
                error(format!(
                    "ERR {name} must be a positive number of replicas, or ONE, QUORUM, ALL, LOCAL-QUORUM"
                ))
            })
        };
        let word = lossy(value).to_ascii_lowercase();
        match (name.as_str(), word.as_str()) {
            ("r", _) => options.read = level()?,
            ("w", _) => options.write = level()?,
            ("conflict", "lww") => options.conflict = Conflict::Lww,
            ("conflict", "siblings") => options.conflict = Conflict::Siblings,
            ("conflict", _) => return Err(error("ERR CONFLICT must be one of lww, siblings")),
            ("sloppy", "no") => options.sloppy = false,
            ("sloppy", "yes") => options.sloppy = true,
            ("sloppy", _) => return Err(error("ERR SLOPPY must be one of yes, no")),
            _ => match word.parse::<u32>() {
                Ok(count) => options.replicas = count,
                Err(_) => return Err(error("ERR REPLICAS must be a number")),
            },
        }
        rest = &rest[2..];
    }
    Ok(options)
}

fn quorum_promise(options: &Leaderless, copies: usize) -> String {
    let (read, write) = (options.read.required(copies), options.write.required(copies));
    let or_hints = if options.sloppy { ", or their fallback nodes," } else { "" };
    let survives = format!(
        "nothing acknowledged is lost while fewer than {write} of the {copies} replicas of its key{or_hints} lose their disks"
    );
    if options.sloppy && options.is_strict(copies) != Some(false) {
        return format!(
            "eventual: fallback nodes replace unreachable replicas, so a read may miss writes acknowledged \
             elsewhere meanwhile (at other times R {} and W {} of {copies} hold as without SLOPPY); causes \
             are seen before their effects, and replicas with the same writes converge; {survives}",
            options.read.name(),
            options.write.name()
        );
    }
    match options.is_strict(copies) {
        Some(true) => format!(
            "regular: R + W > N ({read} + {write} > {copies}), so a read sees the last write that was \
             acknowledged before it began, or a later one; not linearizable: of two reads during a write, \
             the second may see the older value; {survives}"
        ),
        Some(false) => format!(
            "eventual: R + W <= N ({read} + {write} <= {copies}), so a read may miss writes acknowledged \
             before it began; causes are seen before their effects, and replicas with the same writes \
             converge; {survives}"
        ),
        None => format!(
            "regular in each zone for writes made there with LOCAL-QUORUM; eventual between zones; \
             {survives}"
        ),
    }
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
    if number == 0 {
        // A `raft` keyspace never loses acknowledged writes.
        return match verb {
            LostAction::List => Value::Array(Vec::new()).into(),
            _ => integer(0).into(),
        };
    }
    let key = key.map(|name| consort_data::database::stored(call.session.database(), &name));
    Action::Lost { keyspace: number, key, verb }
}

fn import(call: &mut Call<'_>) -> Action {
    let prefix = prefix(call);
    let words: Vec<String> = call.arguments[3..].iter().map(|word| lossy(word)).collect();
    let lower: Vec<String> = words.iter().map(|word| word.to_ascii_lowercase()).collect();
    let imports = &call.context.imports;
    let running = imports.get(&prefix);
    let no_import =
        || error("ERR this node has no import into that keyspace; ask the node on which it was started");
    match lower.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        [] => running.map_or_else(no_import, |import| import.status()).into(),
        ["stop"] | ["stop", "now"] => match running {
            Some(import) => {
                match words.len() {
                    1 => import.finish(),
                    _ => import.stop(),
                }
                Action::StopImport(import)
            }
            None => no_import().into(),
        },
        ["from", _, ref options @ ..]
            if options.iter().all(|option| ["replace", "skip-other-types"].contains(option)) =>
        {
            let state = call.context.cluster.state();
            let Some(catalogue) = &state.catalogue else { return no_catalogue().into() };
            let Some(keyspace) = catalogue.keyspaces.get(&prefix) else {
                return no_such_keyspace(&prefix).into();
            };
            // Merged keyspaces have no idempotency tokens, so a retried update could be applied twice.
            let is_merged = |kind| matches!(kind, StrategyKind::MultiPrimary | StrategyKind::Leaderless);
            let nested = catalogue.keyspaces.iter().filter(|(other, _)| other.starts_with(&prefix));
            let mut nested = nested.map(|(other, keyspace)| (other, keyspace.policy.strategy()));
            if let Some((other, kind)) = nested.find(|(_, kind)| is_merged(*kind)) {
                let (other, kind) = (lossy(other), kind.name());
                return error(format!(
                    "ERR keys with this prefix may belong to the keyspace '{other}', whose strategy {kind} \
                     does not support imports"
                ))
                .into();
            }
            let started =
                Source::parse(&String::from_utf8_lossy(&call.arguments[4])).and_then(|mut source| {
                    // The first cluster version has only database 0.
                    if catalogue.version < Version::V2 {
                        source.database.get_or_insert(0);
                    }
                    imports.begin(Definition {
                        prefix,
                        created_epoch: keyspace.created_epoch,
                        source,
                        skip_other_types: options.contains(&"skip-other-types"),
                        replace: options.contains(&"replace"),
                    })
                });
            match started {
                Ok(import) => Action::Import(import),
                Err(reason) => error(format!("ERR {reason}")).into(),
            }
        }
        _ => error(
            "ERR syntax error: KEYSPACE IMPORT <prefix> [FROM <source> [REPLACE] [SKIP-OTHER-TYPES] | \
             STOP [NOW]]",
        )
        .into(),
    }
}

fn prefix(call: &Call<'_>) -> Bytes {
    call.arguments[2].clone()
}

fn no_such_keyspace(prefix: &[u8]) -> Value {
    error(format!("ERR no keyspace with prefix '{}'", lossy(prefix)))
}

fn info(call: &mut Call<'_>) -> Action {
    let requested = call.arguments[2].clone();
    from_catalogue(call, |state, catalogue| match catalogue.keyspaces.get(&requested) {
        Some(keyspace) => {
            let mut reply = entry(&requested, keyspace, catalogue, state);
            if let Value::Map(fields) = &mut reply {
                fields.extend(staleness(&state.staleness(keyspace.policy.number())));
            }
            reply
        }
        None => no_such_keyspace(&requested),
    })
}

fn staleness(measured: &Histogram) -> Vec<(Value, Value)> {
    let ms = |fraction: f64| bulk(format!("{:.3}", measured.quantile(fraction).as_secs_f64() * 1000.0));
    let rows = [
        ("staleness_samples", integer(measured.count())),
        ("staleness_p50_ms", ms(0.5)),
        ("staleness_p99_ms", ms(0.99)),
        ("staleness_max_ms", ms(1.0)),
    ];
    rows.into_iter().map(|(name, value)| (bulk(name), value)).collect()
}

fn of(call: &mut Call<'_>) -> Action {
    let key = call.arguments[2].clone();
    from_catalogue(call, |state, catalogue| match catalogue.keyspace_of(&key) {
        Some((prefix, keyspace)) => entry(prefix, keyspace, catalogue, state),
        None => no_such_keyspace(b""),
    })
}

fn list(call: &mut Call<'_>) -> Action {
    from_catalogue(call, |state, catalogue| keyspaces(catalogue, state))
}

pub(super) fn keyspaces(catalogue: &Catalogue, state: &ClusterState) -> Value {
    Value::Array(
        catalogue
            .keyspaces
            .iter()
            .map(|(prefix, keyspace)| entry(prefix, keyspace, catalogue, state))
            .collect(),
    )
}

fn entry(prefix: &Bytes, keyspace: &Keyspace, catalogue: &Catalogue, state: &ClusterState) -> Value {
    let copies = catalogue.settings.replication_factor;
    let mut fields =
        vec![("prefix", Value::Bulk(prefix.clone())), ("strategy", bulk(keyspace.policy.strategy().name()))];
    match &keyspace.policy {
        Policy::Raft => fields.extend([
            ("replicas", integer(copies)),
            (
                "promise",
                bulk("linearizable, per key and per transaction in one slot; nothing acknowledged is lost"),
            ),
        ]),
        Policy::MultiPrimary { .. } => {}
        Policy::Leaderless { number, options } => {
            let groups = || catalogue.replica_sets_of(*number).map(|(_, group)| group);
            let copies = options.copies(copies);
            let excluded =
                groups().flat_map(|group| group.members.values()).filter(|member| member.excluded).count();
            let strict =
                options.is_strict(copies).map_or("by-zone", |strict| if strict { "yes" } else { "no" });
            let is_settled = groups().all(|group| group.former_quorums.is_empty());
            let promise = match groups().any(|group| group.awaits_hints()) {
                true => format!(
                    "eventual until quorums_settled is yes, because fallback nodes still hold acknowledged \
                     writes; then {}",
                    quorum_promise(options, copies)
                ),
                false => quorum_promise(options, copies),
            };
            fields.extend([
                ("replicas", integer(copies as u64)),
                ("r", bulk(options.read.name())),
                ("w", bulk(options.write.name())),
                ("r_plus_w_above_n", bulk(strict)),
                ("sloppy", bulk(if options.sloppy { "yes" } else { "no" })),
                ("conflict", bulk(options.conflict.name())),
                ("groups", integer(groups().count() as u64)),
                (
                    "take_part_at_least",
                    integer(groups().map(|group| group.counted().count()).min().unwrap_or(0) as u64),
                ),
                ("away", integer(excluded as u64)),
                // Larger quorums are used until all replicas are known to apply R and W and to hold earlier
                // acknowledged writes.
                ("quorums_settled", bulk(if is_settled { "yes" } else { "no" })),
                ("promise", bulk(promise)),
            ]);
        }
        Policy::PrimaryReplica { number, options } => {
            let copies = if options.replicas == 0 { copies } else { options.replicas };
            let in_sync = catalogue.groups_of(*number).map(|(_, group)| group.in_sync.len()).min();
            fields.extend([
                ("replicas", integer(copies)),
                ("ack", bulk(options.acknowledgement.name())),
                ("durability", bulk(if options.relaxed { "relaxed" } else { "durable" })),
                ("min_in_sync", integer(options.min_in_sync)),
                ("max_lag_bytes", integer(options.max_lag_bytes)),
                ("max_lag_ms", integer(options.max_lag_ms)),
                ("groups", integer(catalogue.groups_of(*number).count() as u64)),
                ("in_sync_at_least", integer(in_sync.unwrap_or(0) as u64)),
                ("promise", bulk(promise(options))),
            ]);
        }
    }
    if let Policy::MultiPrimary { number, options } = &keyspace.policy {
        let replica_set = catalogue.replica_sets.get(&PartitionId::of_keyspace(*number, 0));
        let member_count = replica_set.map_or(0, |replica_set| replica_set.origins().count());
        let excluded = replica_set
            .map_or(0, |replica_set| replica_set.members.values().filter(|member| member.excluded).count());
        let bound = match options.counters {
            Counters::Sum => "",
            Counters::Bounded => "; no counter is ever below 0, on any replica",
        };
        let replicas = match options.replicas {
            Replicas::Count(0) => copies.to_string(),
            Replicas::Count(count) => count.to_string(),
            Replicas::AllZones => "all-zones".into(),
        };
        fields.extend([
            ("replicas", bulk(replicas)),
            ("conflict", bulk(options.conflict.name())),
            ("counters", bulk(options.counters.name())),
            ("take_part", integer(member_count as u64)),
            ("away", integer(excluded as u64)),
            ("promise", bulk(MULTI_PRIMARY_PROMISE.to_owned() + bound)),
        ]);
    }
    let level = catalogue.reads.get(prefix).copied().or_else(|| default_read_level(&keyspace.policy));
    let level = level.map_or_else(|| "quorum".to_owned(), Consistency::name);
    fields.push(("read", bulk(level)));
    fields.push(("since_epoch", integer(keyspace.created_epoch)));
    fields.extend(memory_limit::fields(prefix, catalogue, state));
    super::map(fields)
}

/// `None` means a quorum read of R replicas.
pub(super) fn default_read_level(policy: &Policy) -> Option<Consistency> {
    match policy {
        Policy::Raft | Policy::PrimaryReplica { .. } => Some(Consistency::Strong),
        Policy::MultiPrimary { .. } => Some(Consistency::Session),
        Policy::Leaderless { .. } => None,
    }
}

fn promise(options: &PrimaryReplica) -> String {
    let promise = ack_promise(options.acknowledgement);
    match options.relaxed {
        false => promise,
        true => format!(
            "{promise}; a power failure loses a machine's last second of writes, so those are lost if all \
             machines that hold them lose power"
        ),
    }
}

fn ack_promise(level: Acknowledgement) -> String {
    match level {
        Acknowledgement::Sync => {
            "linearizable; nothing acknowledged is lost while one in-sync replica survives".into()
        }
        Acknowledgement::SemiSync(copies) => format!(
            "linearizable, and nothing acknowledged is lost, until a failover loses the primary and the {copies} replicas that acknowledged a write"
        ),
        Acknowledgement::Async => {
            "linearizable until a failover, which may lose writes that the replicas had not received; lost \
             writes are retained and listed"
                .into()
        }
    }
}
