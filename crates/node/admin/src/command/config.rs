//! `CONFIG`: the Redis parameters that apply to Consort, some of which can be changed at run time.
//!
//! A change is stored in the catalogue, and so reaches all nodes and lasts. Only `loglevel`, and a command
//! that ends in `LOCAL`, change one node until it stops.

use std::collections::BTreeMap;
use std::time::Duration;

use consort_cluster::Version;
use consort_cluster::catalogue::Change;
use consort_config::parameter::{MAXMEMORY, Parameter};
use consort_config::redis_server::rewrite::Lines;
use consort_config::{Redirect, RedisMode, is_field, redis_advice};
use consort_data::Eviction;
use consort_data::events::NotificationFilter;
use consort_data::glob::Pattern;
use consort_process::{fd_limit, log};
use consort_resp::Value;
use consort_state::users::DEFAULT;

use super::subcommand::{Container, Subcommand};
use super::{Action, Call, ConfigEdit, Context, NO_CATALOGUE, bulk, error, lossy, wrong_arity};
use crate::operation::ConfigFile;

/// A parameter that is immutable, or is not stored as a [`Parameter`].
struct Special {
    name: &'static str,
    get: fn(&Context) -> String,
    setter: Setter,
}

enum Setter {
    /// Immutable, for the given reason. Setting the current value is allowed, because scripts do that.
    Never(&'static str),
    LogLevel,
    Password,
    Notifications,
    Eviction,
}

const SET_IN_FILE: &str = "it is set in the configuration file";
const ALWAYS_DURABLE: &str = "every acknowledged write is stored on disk; this cannot be turned off";
const SET_BY_KEYSPACE: &str = "a keyspace's strategy decides how many replicas a write needs";
const USE_IMPORT: &str = "use KEYSPACE IMPORT to follow a Redis";
const NOT_APPLICABLE: &str = "it does not apply to Consort";

const fn fixed(name: &'static str, get: fn(&Context) -> String, reason: &'static str) -> Special {
    Special { name, get, setter: Setter::Never(reason) }
}

const SPECIAL: &[Special] = &[
    fixed(
        "appendfsync",
        |context| if context.config.is_transient() { "no" } else { "always" }.into(),
        ALWAYS_DURABLE,
    ),
    fixed(
        "appendonly",
        |context| if context.config.is_transient() { "no" } else { "yes" }.into(),
        ALWAYS_DURABLE,
    ),
    fixed("bind", |context| given_or(context, "bind", &context.config.listen_client.host), SET_IN_FILE),
    fixed(
        "client-query-buffer-limit",
        |context| context.config.limits.request_bytes.to_string(),
        SET_IN_FILE,
    ),
    fixed("availability-zone", |context| context.config.own_zone().into(), SET_IN_FILE),
    fixed(
        "cluster-enabled",
        |context| if context.config.is_standalone { "no" } else { "yes" }.into(),
        SET_IN_FILE,
    ),
    fixed("cluster-node-timeout", |context| ms(context.config.timing.election_timeout), SET_IN_FILE),
    fixed("cluster-require-full-coverage", |_| "no".into(), NOT_APPLICABLE),
    fixed("databases", |context| context.config.databases.to_string(), SET_IN_FILE),
    fixed("daemonize", |context| given_or(context, "daemonize", "no"), NOT_APPLICABLE),
    fixed("dir", |context| given_or(context, "dir", context.config.data.display()), SET_IN_FILE),
    fixed("io-threads", |context| context.config.workers().to_string(), SET_IN_FILE),
    fixed("latency-tracking", |_| "yes".into(), NOT_APPLICABLE),
    fixed("latency-tracking-info-percentiles", |_| "50 99 99.9".into(), NOT_APPLICABLE),
    Special {
        name: "loglevel",
        get: |context| context.settings.log_filter().to_string(),
        setter: Setter::LogLevel,
    },
    Special {
        name: "maxmemory-policy",
        get: |context| context.cluster.state().maxmemory_policy().name().into(),
        setter: Setter::Eviction,
    },
    fixed("min-replicas-max-lag", |_| "10".into(), SET_BY_KEYSPACE),
    fixed("min-replicas-to-write", |_| "0".into(), SET_BY_KEYSPACE),
    Special {
        name: "notify-keyspace-events",
        get: |context| {
            let state = context.cluster.state();
            state
                .catalogue
                .as_ref()
                .map_or_else(String::new, |catalogue| catalogue.notification_filter.clone())
        },
        setter: Setter::Notifications,
    },
    fixed("port", |context| given_or(context, "port", context.config.listen_client.port), SET_IN_FILE),
    fixed(
        "protected-mode",
        |context| if context.config.protected_mode { "yes" } else { "no" }.into(),
        SET_IN_FILE,
    ),
    fixed("replica-read-only", |_| "yes".into(), NOT_APPLICABLE),
    fixed("replicaof", |_| String::new(), USE_IMPORT),
    fixed("slaveof", |_| String::new(), USE_IMPORT),
    Special {
        name: "requirepass",
        get: |context| {
            let mut known = context.settings.password().into_iter().chain(context.config.password.current());
            known.find(|text| context.users.is_default_password(text)).unwrap_or_default()
        },
        setter: Setter::Password,
    },
    fixed("save", |_| String::new(), ALWAYS_DURABLE),
];

pub(super) const CONFIG: Container = Container {
    name: "config",
    subcommands: &[
        Subcommand {
            name: "get",
            arity: -3,
            usage: "GET <pattern>",
            about: "Return parameters matching the glob-like <pattern> and their values.",
            run: get,
        },
        Subcommand {
            name: "resetstat",
            arity: 2,
            usage: "RESETSTAT",
            about: "Reset statistics reported by the INFO command.",
            run: resetstat,
        },
        Subcommand {
            name: "rewrite",
            arity: 2,
            usage: "REWRITE",
            about: "Make the changed settings last. Only a server without persistence writes its file for that.",
            run: |call| rewrite(call.context).unwrap_or_else(Action::Reply),
        },
        Subcommand {
            name: "set",
            arity: -4,
            usage: "SET <directive> <value> [LOCAL]",
            about: "Set <directive> to <value> on all nodes, or with LOCAL on this node until it stops.",
            run: |call| set(call).unwrap_or_else(Action::Reply),
        },
    ],
    unsupported: &[],
};

pub(super) fn config(call: &mut Call<'_>) -> Action {
    CONFIG.run(call)
}

fn ms(duration: Duration) -> String {
    duration.as_millis().to_string()
}

/// The value that `consort redis-server` was given, or else `own`.
fn given_or(context: &Context, name: &str, own: impl ToString) -> String {
    let given = context.config.redis.as_ref().and_then(|redis| redis.given.get(name));
    given.cloned().unwrap_or_else(|| own.to_string())
}

fn get(call: &mut Call<'_>) -> Action {
    let mut found = BTreeMap::<&str, String>::new();
    for pattern in &call.arguments[2..] {
        let pattern = match Pattern::parse(&pattern.to_ascii_lowercase()) {
            Ok(pattern) => pattern,
            Err(refusal) => return refusal.into(),
        };
        for special in SPECIAL.iter().filter(|special| pattern.matches(special.name.as_bytes())) {
            found.entry(special.name).or_insert_with(|| (special.get)(call.context));
        }
        for parameter in Parameter::all() {
            for name in parameter.names.iter().filter(|name| pattern.matches(name.as_bytes())) {
                found.entry(name).or_insert_with(|| in_effect(parameter, call.context));
            }
        }
        let given = call.context.config.redis.iter().flat_map(|redis| &redis.given);
        for (name, value) in given.filter(|(name, _)| pattern.matches(name.as_bytes())) {
            found.entry(name).or_insert_with(|| value.clone());
        }
    }
    Value::Map(found.into_iter().map(|(name, value)| (bulk(name.to_owned()), bulk(value))).collect()).into()
}

/// Tools expect numbers, also for limits that follow from the machine.
fn in_effect(parameter: Parameter, context: &Context) -> String {
    match (parameter.name(), parameter.stored(&context.settings).as_str()) {
        ("maxclients", _) => context.settings.max_clients.get().to_string(),
        (MAXMEMORY, _) => context.settings.maxmemory_bytes.get().to_string(),
        ("maxmemory-clients", "auto") => context.clients.memory().budget_bytes().to_string(),
        (_, stored) => parameter.show(stored),
    }
}

fn resetstat(call: &mut Call<'_>) -> Action {
    call.context.stats.reset();
    call.context.diagnostics.load().reset_slot_totals();
    call.context.clients.memory().evicted_clients.set(0);
    call.context.diagnostics.commands().reset();
    Value::OK.into()
}

fn rewrite(context: &Context) -> Result<Action, Value> {
    let catalogue = context.cluster.state().catalogue.clone().ok_or(NO_CATALOGUE)?;
    let Some(redis) = context.config.redis.as_ref().filter(|redis| redis.is_transient) else {
        // The catalogue has them already.
        let stored = catalogue.version.require(Version::V6, "CONFIG REWRITE");
        return stored.map(|()| Value::OK.into()).map_err(|old| error(format!("ERR {old}")));
    };
    if redis.file.as_os_str().is_empty() {
        return Err(error("ERR The server is running without a config file"));
    }
    let mut lines = changed_lines(context, redis);
    if redis.acl_file().is_none() {
        let mut users = context.users.all();
        // The default user's line would override `requirepass`.
        users.retain(|(name, _)| name != DEFAULT || catalogue.users.contains_key(name));
        let lines_of = users.iter().map(|(name, user)| [&name[..], b" ", &user.text()[..]].concat());
        let words = |line: Vec<u8>| line.split(|byte| *byte == b' ').map(<[u8]>::to_vec).collect();
        lines.insert("user", lines_of.map(words).collect());
    }
    Ok(Action::File(ConfigFile::Rewrite(lines)))
}

/// The settings that a command has ever set, or that differ from those at the start.
fn changed_lines(context: &Context, redis: &RedisMode) -> Lines {
    let (state, mut values) = (context.cluster.state(), Vec::<(&str, String)>::new());
    let is_set = |name: &str| state.catalogue.as_ref().is_some_and(|it| it.parameters.get(name).is_some());
    for parameter in Parameter::all() {
        let (name, stored) = (parameter.name(), parameter.stored(&context.settings));
        let is_changed = is_set(name) || stored != context.parameters.initial[name];
        values.extend(is_changed.then(|| (name, parameter.show(&stored))));
    }
    for special in SPECIAL {
        let (name, value) = (special.name, (special.get)(context));
        let is_changed = match special.setter {
            Setter::Never(_) => false,
            Setter::Password => is_set(name) && (!value.is_empty() || context.users.is_open()),
            _ => redis.given.contains_key(name) || !["", "noeviction", "info"].contains(&&*value),
        };
        values.extend(is_changed.then_some((name, value)));
    }
    values.into_iter().map(|(name, value)| (name, vec![vec![value.into_bytes()]])).collect()
}

/// Validates all parameters before changing any.
fn set(call: &Call<'_>) -> Result<Action, Value> {
    let (context, pairs) = (call.context, call.arguments[2..].chunks_exact(2));
    let is_local = match pairs.remainder() {
        [] => false,
        [word] if word.eq_ignore_ascii_case(b"local") => true,
        _ => return Err(wrong_arity("config|set")),
    };
    let (mut names, mut edit, mut log_filter) = (Vec::new(), ConfigEdit::default(), None);
    for pair in pairs {
        let typed = lossy(&pair[0]).to_ascii_lowercase();
        let (parameter, special) = (Parameter::find(&typed), SPECIAL.iter().find(|it| it.name == typed));
        let Some(name) = parameter.map(Parameter::name).or(special.map(|special| special.name)) else {
            match context.config.redis.as_ref().and_then(|redis| redis.given.get(&typed)) {
                Some(value) if value.as_bytes() == pair[1] => continue,
                Some(_) => return Err(failure(&typed, "can't set immutable config")),
                None => return Err(unknown(&lossy(&pair[0]))),
            }
        };
        let failed = |reason: String| failure(&typed, &reason);
        if names.contains(&name) {
            return Err(failure(&typed, "duplicate parameter"));
        }
        names.push(name);
        let value = std::str::from_utf8(&pair[1]).map_err(|_| failure(&typed, "argument is not text"))?;
        if let Some(parameter) = parameter {
            edit.values.extend(check(parameter, value, context).map_err(failed)?.map(|text| (name, text)));
        } else if let Some(special) = special {
            special.check(value, context, &mut edit, &mut log_filter).map_err(failed)?;
            if is_local && (edit.password.is_some() || !edit.changes.is_empty()) {
                return Err(failure(name, "it cannot differ between nodes; omit LOCAL"));
            }
        }
    }
    // A client authenticated only by stale users must not set the cluster's password.
    let is_unverified = !context.users.is_known() || call.session.client.is_unconfirmed();
    if edit.password.is_some() && is_unverified && context.users.passwords().own.is_none() {
        return Err(error("CLUSTERDOWN this node cannot reach the catalogue, nothing was done"));
    }
    log_filter.into_iter().for_each(|filter| context.settings.set_log_filter(filter));
    // The catalogue of the previous release has no place for these values.
    if is_local || context.cluster.state().catalogue.as_ref().is_some_and(|it| it.version < Version::V6) {
        for (name, text) in std::mem::take(&mut edit.values) {
            Parameter::find(name).and_then(|parameter| parameter.apply(&text, &context.settings));
        }
        context.check_client_memory();
    }
    Ok(if edit == ConfigEdit::default() { Value::OK.into() } else { Action::Config(edit) })
}

fn unknown(name: &str) -> Value {
    let advice = if is_field(name) { Some(SET_IN_FILE.to_owned()) } else { redis_advice(name) };
    let advice = advice.map(|advice| format!("; {advice}")).unwrap_or_default();
    error(format!("ERR Unknown option or number of arguments for CONFIG SET - '{name}'{advice}"))
}

fn failure(name: &str, reason: &str) -> Value {
    error(format!("ERR CONFIG SET failed (possibly related to argument '{name}') - {reason}"))
}

/// Parses a value, and refuses one that this node could not follow.
fn check(parameter: Parameter, value: &str, context: &Context) -> Result<Option<String>, String> {
    let Some(text) = parameter.parse(value)? else { return Ok(None) };
    match parameter.name() {
        "maxclients" => match text.parse().ok().and_then(fd_limit::raise_limit) {
            None => Ok(Some(text)),
            Some(supported) => Err(format!(
                "The operating system is not able to handle the specified number of clients, try with {supported}"
            )),
        },
        "cluster-redirect" if text == Redirect::Always.name() && context.config.is_standalone => {
            Err("always needs the setting redis_mode = cluster".into())
        }
        _ => Ok(Some(text)),
    }
}

impl Special {
    fn check(
        &self,
        value: &str,
        context: &Context,
        edit: &mut ConfigEdit,
        log_filter: &mut Option<log::Filter>,
    ) -> Result<(), String> {
        let one_of = |names: &str| format!("argument(s) must be one of the following: {names}");
        match self.setter {
            Setter::Never(_) if is_same(value, &(self.get)(context)) => {}
            Setter::Never(SET_IN_FILE) => {
                let advice = redis_advice(self.name).map(|advice| format!("; {advice}")).unwrap_or_default();
                return Err(format!("can't set immutable config: {SET_IN_FILE}{advice}"));
            }
            Setter::Never(ALWAYS_DURABLE) if context.config.is_transient() => {
                let reason = "this node was started without persistence; SAVE writes a dump";
                return Err(format!("can't set immutable config: {reason}"));
            }
            Setter::Never(reason) => return Err(format!("can't set immutable config: {reason}")),
            Setter::LogLevel => {
                *log_filter = Some(log::Filter::parse(value).ok_or_else(|| one_of(log::Filter::ACCEPTED))?);
            }
            Setter::Password => edit.password = Some(value.into()),
            Setter::Notifications => {
                let filter = NotificationFilter::parse(value)
                    .ok_or("Invalid event class character. Use 'Ag$lshzxeKEtmdn'.")?;
                edit.changes.push(Change::NotificationFilter(filter.letters()));
            }
            Setter::Eviction => {
                let eviction = Eviction::parse(consort_parse::word(value).as_bytes());
                edit.changes.push(Change::SetEviction(eviction.ok_or_else(|| one_of(&Eviction::names()))?));
            }
        }
        Ok(())
    }
}

/// Whether `value` is a spelling of the current value of an immutable parameter.
fn is_same(value: &str, current: &str) -> bool {
    match current {
        "yes" | "no" => consort_parse::boolean(value) == Some(current == "yes"),
        "always" => consort_parse::word(value) == current,
        _ => value == current,
    }
}
