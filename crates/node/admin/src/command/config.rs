//! `CONFIG`: the Redis parameters that apply to Consort, some of which can be changed at run time.
//!
//! Changes last until the node stops; permanent settings belong in the configuration file. The exceptions are
//! `requirepass`, `maxmemory-policy` and `notify-keyspace-events`, which are stored in the catalogue.

use std::collections::BTreeMap;
use std::time::Duration;

use consort_cluster::catalogue;
use consort_config::runtime::Settings;
use consort_config::tuning::{self, Tuning, integer_between, memory_value};
use consort_config::{MaxMemory, Redirect, is_field, redis_advice};
use consort_data::Eviction;
use consort_data::events::NotificationFilter;
use consort_data::glob::Pattern;
use consort_parse::Invalid;
use consort_process::stats::Counter;
use consort_process::{fd_limit, log};
use consort_resp::Value;

use super::subcommand::{Container, Subcommand};
use super::{Action, Call, ConfigEdit, Context, bulk, error, lossy, wrong_arity};

struct Parameter {
    name: &'static str,
    get: fn(&Context) -> String,
    setter: Setter,
}

enum Setter {
    /// Immutable, for the given reason. Setting the current value is allowed, because scripts do that.
    Never(&'static str),
    /// A number in `low..=high`. With a `unit` it may also be written as a duration, and seconds are stored
    /// as milliseconds.
    Number {
        setting: fn(&Settings) -> &Counter,
        low: i64,
        high: i64,
        unit: Option<Duration>,
    },
    /// A number of clients, limited by the available file descriptors.
    Clients,
    Bytes {
        setting: fn(&Settings) -> &Counter,
        low: u64,
        high: u64,
    },
    /// `client-output-buffer-limit normal <hard> <soft> <seconds> ...`. Only the hard limit of `normal` is
    /// used.
    OutputBuffer,
    MaxMemory,
    Switch(fn(&Settings) -> &Counter),
    Keepalive,
    LogLevel,
    ClientMemory,
    Password,
    Redirect,
    Notifications,
    Eviction,
}

const MICROSECOND: Duration = Duration::from_micros(1);
const MILLISECOND: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);

const SET_IN_FILE: &str = "it is set in the configuration file";
const ALWAYS_DURABLE: &str = "every acknowledged write is stored on disk; this cannot be turned off";
const SET_BY_KEYSPACE: &str = "a keyspace's strategy decides how many replicas a write needs";
const USE_IMPORT: &str = "use KEYSPACE IMPORT to follow a Redis";
const NOT_APPLICABLE: &str = "it does not apply to Consort";

const fn busy_reply_threshold(name: &'static str) -> Parameter {
    Parameter {
        name,
        get: |context| context.settings.busy_reply_threshold_ms.get().to_string(),
        setter: Setter::Number {
            setting: |settings| &settings.busy_reply_threshold_ms,
            low: 0,
            high: i64::MAX,
            unit: Some(MILLISECOND),
        },
    }
}

const fn up_to(high: i64, setting: fn(&Settings) -> &Counter) -> Setter {
    Setter::Number { setting, low: 0, high, unit: None }
}

const fn fixed(name: &'static str, get: fn(&Context) -> String, reason: &'static str) -> Parameter {
    Parameter { name, get, setter: Setter::Never(reason) }
}

/// The parameters that have an effect or are immutable; see [`tuning`] for the others.
const PARAMETERS: &[Parameter] = &[
    Parameter {
        name: "active-defrag-cycle-max",
        get: |context| context.settings.defrag.max_effort_percent.get().to_string(),
        setter: up_to(100, |settings| &settings.defrag.max_effort_percent),
    },
    Parameter {
        name: "active-defrag-cycle-min",
        get: |context| context.settings.defrag.min_effort_percent.get().to_string(),
        setter: up_to(100, |settings| &settings.defrag.min_effort_percent),
    },
    Parameter {
        name: "active-defrag-ignore-bytes",
        get: |context| context.settings.defrag.ignored_bytes.get().to_string(),
        setter: Setter::Bytes { setting: |settings| &settings.defrag.ignored_bytes, low: 0, high: u64::MAX },
    },
    Parameter {
        name: "active-defrag-threshold-lower",
        get: |context| context.settings.defrag.lower_percent.get().to_string(),
        setter: up_to(i64::MAX, |settings| &settings.defrag.lower_percent),
    },
    Parameter {
        name: "active-defrag-threshold-upper",
        get: |context| context.settings.defrag.upper_percent.get().to_string(),
        setter: up_to(i64::MAX, |settings| &settings.defrag.upper_percent),
    },
    Parameter {
        name: "activedefrag",
        get: |context| if context.settings.defrag.enabled.get() == 0 { "no" } else { "yes" }.into(),
        setter: Setter::Switch(|settings| &settings.defrag.enabled),
    },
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
    busy_reply_threshold("busy-reply-threshold"),
    Parameter {
        name: "client-output-buffer-limit",
        get: |context| {
            let normal = context.settings.output_buffer_bytes.get();
            format!("normal {normal} 0 0 slave 0 0 0 pubsub 0 0 0")
        },
        setter: Setter::OutputBuffer,
    },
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
    Parameter {
        name: "cluster-redirect",
        get: |context| context.settings.redirect().name().into(),
        setter: Setter::Redirect,
    },
    fixed("cluster-require-full-coverage", |_| "no".into(), NOT_APPLICABLE),
    fixed("databases", |context| context.config.databases.to_string(), SET_IN_FILE),
    fixed("daemonize", |context| given_or(context, "daemonize", "no"), NOT_APPLICABLE),
    fixed("dir", |context| given_or(context, "dir", context.config.data.display()), SET_IN_FILE),
    fixed("io-threads", |context| context.config.workers().to_string(), SET_IN_FILE),
    Parameter {
        name: "latency-monitor-threshold",
        get: |context| context.settings.latency_threshold_ms.get().to_string(),
        setter: Setter::Number {
            setting: |settings| &settings.latency_threshold_ms,
            low: 0,
            high: i64::MAX,
            unit: Some(MILLISECOND),
        },
    },
    fixed("latency-tracking", |_| "yes".into(), NOT_APPLICABLE),
    fixed("latency-tracking-info-percentiles", |_| "50 99 99.9".into(), NOT_APPLICABLE),
    Parameter {
        name: "loglevel",
        get: |context| context.settings.log_filter().to_string(),
        setter: Setter::LogLevel,
    },
    busy_reply_threshold("lua-time-limit"),
    Parameter {
        name: "maxclients",
        get: |context| context.settings.max_clients.get().to_string(),
        setter: Setter::Clients,
    },
    Parameter {
        name: "maxmemory",
        get: |context| context.settings.maxmemory_bytes.get().to_string(),
        setter: Setter::MaxMemory,
    },
    Parameter {
        name: "maxmemory-policy",
        get: |context| context.cluster.state().maxmemory_policy().name().into(),
        setter: Setter::Eviction,
    },
    Parameter {
        name: "maxmemory-clients",
        get: |context| match *context.settings.maxmemory_clients.read() {
            Some(MaxMemory::Bytes(bytes)) => bytes.to_string(),
            Some(share) => share.to_string(),
            // Tools expect a number.
            None => context.clients.memory().budget_bytes().to_string(),
        },
        setter: Setter::ClientMemory,
    },
    fixed("min-replicas-max-lag", |_| "10".into(), SET_BY_KEYSPACE),
    fixed("min-replicas-to-write", |_| "0".into(), SET_BY_KEYSPACE),
    Parameter {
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
    Parameter {
        name: "proto-max-bulk-len",
        get: |context| context.settings.bulk_bytes.get().to_string(),
        setter: Setter::Bytes { setting: |settings| &settings.bulk_bytes, low: 1 << 10, high: 512 << 20 },
    },
    fixed("replica-read-only", |_| "yes".into(), NOT_APPLICABLE),
    fixed("replicaof", |_| String::new(), USE_IMPORT),
    fixed("slaveof", |_| String::new(), USE_IMPORT),
    Parameter {
        name: "request-timeout",
        get: |context| context.settings.request_timeout_ms.get().to_string(),
        setter: Setter::Number {
            setting: |settings| &settings.request_timeout_ms,
            low: 10,
            high: 600_000,
            unit: Some(MILLISECOND),
        },
    },
    Parameter {
        name: "requirepass",
        get: |context| {
            let mut known = context.settings.password().into_iter().chain(context.config.password.current());
            known.find(|text| context.users.is_default_password(text)).unwrap_or_default()
        },
        setter: Setter::Password,
    },
    fixed("save", |_| String::new(), ALWAYS_DURABLE),
    Parameter {
        name: "slowlog-log-slower-than",
        get: |context| (context.settings.slow_log_micros.get() as i64).to_string(),
        setter: Setter::Number {
            setting: |settings| &settings.slow_log_micros,
            low: -1,
            high: i64::MAX,
            unit: Some(MICROSECOND),
        },
    },
    Parameter {
        name: "slowlog-max-len",
        get: |context| context.settings.slow_log_entries.get().to_string(),
        setter: Setter::Number {
            setting: |settings| &settings.slow_log_entries,
            low: 0,
            high: 100_000,
            unit: None,
        },
    },
    Parameter {
        name: "commandlog-execution-slower-than",
        get: |context| (context.settings.slow_log_micros.get() as i64).to_string(),
        setter: Setter::Number {
            setting: |settings| &settings.slow_log_micros,
            low: -1,
            high: i64::MAX,
            unit: Some(MICROSECOND),
        },
    },
    Parameter {
        name: "commandlog-slow-execution-max-len",
        get: |context| context.settings.slow_log_entries.get().to_string(),
        setter: Setter::Number {
            setting: |settings| &settings.slow_log_entries,
            low: 0,
            high: 100_000,
            unit: None,
        },
    },
    Parameter {
        name: "commandlog-request-larger-than",
        get: |context| (context.settings.large_request_bytes.get() as i64).to_string(),
        setter: Setter::Number {
            setting: |settings| &settings.large_request_bytes,
            low: -1,
            high: i64::MAX,
            unit: None,
        },
    },
    Parameter {
        name: "commandlog-large-request-max-len",
        get: |context| context.settings.large_request_entries.get().to_string(),
        setter: Setter::Number {
            setting: |settings| &settings.large_request_entries,
            low: 0,
            high: 100_000,
            unit: None,
        },
    },
    Parameter {
        name: "commandlog-reply-larger-than",
        get: |context| (context.settings.large_reply_bytes.get() as i64).to_string(),
        setter: Setter::Number {
            setting: |settings| &settings.large_reply_bytes,
            low: -1,
            high: i64::MAX,
            unit: None,
        },
    },
    Parameter {
        name: "commandlog-large-reply-max-len",
        get: |context| context.settings.large_reply_entries.get().to_string(),
        setter: Setter::Number {
            setting: |settings| &settings.large_reply_entries,
            low: 0,
            high: 100_000,
            unit: None,
        },
    },
    Parameter {
        name: "tracking-table-max-keys",
        get: |context| context.settings.tracked_keys.get().to_string(),
        setter: Setter::Number {
            setting: |settings| &settings.tracked_keys,
            low: 0,
            high: i64::MAX,
            unit: None,
        },
    },
    Parameter {
        name: "tcp-keepalive",
        get: |context| context.settings.keepalive.seconds().to_string(),
        setter: Setter::Keepalive,
    },
    Parameter {
        name: "timeout",
        get: |context| (context.settings.idle_timeout_ms.get() / 1000).to_string(),
        setter: Setter::Number {
            setting: |settings| &settings.idle_timeout_ms,
            low: 0,
            high: i32::MAX as i64,
            unit: Some(SECOND),
        },
    },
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
            name: "set",
            arity: -4,
            usage: "SET <directive> <value>",
            about: "Set the configuration <directive> to <value>, until the node stops.",
            run: set,
        },
    ],
    unsupported: &[(
        "rewrite",
        // Programs know Redis' first words, and then go on without the file.
        "The server is running without a config file that it may change; edit the file yourself",
    )],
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
        for parameter in PARAMETERS.iter().filter(|parameter| pattern.matches(parameter.name.as_bytes())) {
            found.entry(parameter.name).or_insert_with(|| (parameter.get)(call.context));
        }
        for parameter in tuning::PARAMETERS {
            for name in parameter.names.iter().filter(|name| pattern.matches(name.as_bytes())) {
                found.entry(name).or_insert_with(|| call.context.settings.tuning.get(parameter));
            }
        }
        let given = call.context.config.redis.iter().flat_map(|redis| &redis.given);
        for (name, value) in given.filter(|(name, _)| pattern.matches(name.as_bytes())) {
            found.entry(name).or_insert_with(|| value.clone());
        }
    }
    Value::Map(found.into_iter().map(|(name, value)| (bulk(name.to_owned()), bulk(value))).collect()).into()
}

fn resetstat(call: &mut Call<'_>) -> Action {
    call.context.stats.reset();
    call.context.diagnostics.load().reset_slot_totals();
    call.context.clients.memory().evicted_clients.set(0);
    call.context.diagnostics.commands().reset();
    Value::OK.into()
}

fn set(call: &mut Call<'_>) -> Action {
    set_checked(call).unwrap_or_else(Action::Reply)
}

/// Validates all parameters before changing any. Cluster-wide changes are applied last.
fn set_checked(call: &Call<'_>) -> Result<Action, Value> {
    let pairs = call.arguments[2..].chunks_exact(2);
    if !pairs.remainder().is_empty() {
        return Err(wrong_arity("config|set"));
    }
    let (mut names, mut changes, mut tuned) = (Vec::new(), Vec::new(), Vec::new());
    for pair in pairs {
        let tuning = Tuning::find(&pair[0]);
        let given = call
            .context
            .config
            .redis
            .as_ref()
            .and_then(|redis| redis.given.get_key_value(&lossy(&pair[0]).to_ascii_lowercase()));
        match given.filter(|_| tuning.is_none() && find(&pair[0]).is_err()) {
            Some((_, value)) if value.as_bytes() == pair[1] => continue,
            Some((name, _)) => return Err(failure(name, "can't set immutable config")),
            None => {}
        }
        let name = match tuning {
            Some(tuning) => tuning.names[0],
            None => find(&pair[0])?.name,
        };
        let failed = |reason: String| failure(name, &reason);
        if names.contains(&name) {
            return Err(failure(name, "duplicate parameter"));
        }
        names.push(name);
        let value = std::str::from_utf8(&pair[1]).map_err(|_| failure(name, "argument is not text"))?;
        if let Some(tuning) = tuning {
            tuned.push((tuning, tuning.check(value).map_err(String::from).map_err(failed)?));
        } else {
            let parameter = find(&pair[0])?;
            changes.push((parameter, parameter.check(value, call.context).map_err(failed)?));
        }
    }
    let sets_password = changes.iter().any(|(_, value)| matches!(value, Checked::Password(_)));
    let users = &call.context.users;
    // A client authenticated only by stale users must not set the cluster's password.
    let is_unverified = !users.is_known() || call.session.client.is_unconfirmed();
    if sets_password && is_unverified && users.passwords().own.is_none() {
        return Err(error("CLUSTERDOWN this node cannot reach the catalogue, nothing was done"));
    }
    tuned.into_iter().for_each(|(parameter, value)| call.context.settings.tuning.set(parameter, value));
    let mut edit = ConfigEdit::default();
    for (parameter, value) in changes {
        match value {
            Checked::Notifications(filter) => {
                edit.changes.push(catalogue::Change::NotificationFilter(filter.letters()))
            }
            Checked::Eviction(eviction) => edit.changes.push(catalogue::Change::SetEviction(eviction)),
            Checked::Password(password) => edit.password = Some(password),
            value => parameter.apply(value, call.context),
        }
    }
    call.context.check_client_memory();
    Ok(if edit == ConfigEdit::default() { Value::OK.into() } else { Action::Config(edit) })
}

fn find(name: &[u8]) -> Result<&'static Parameter, Value> {
    let found = PARAMETERS.iter().find(|parameter| name.eq_ignore_ascii_case(parameter.name.as_bytes()));
    found.ok_or_else(|| {
        let name = lossy(name);
        let advice = if is_field(&name) { Some(SET_IN_FILE.to_owned()) } else { redis_advice(&name) };
        let advice = advice.map(|advice| format!("; {advice}")).unwrap_or_default();
        error(format!("ERR Unknown option or number of arguments for CONFIG SET - '{name}'{advice}"))
    })
}

fn failure(name: &str, reason: &str) -> Value {
    error(format!("ERR CONFIG SET failed (possibly related to argument '{name}') - {reason}"))
}

enum Checked {
    Same,
    Number(u64),
    ClientMemory(Option<MaxMemory>),
    Password(String),
    LogLevel(log::Filter),
    Redirect(Redirect),
    Notifications(NotificationFilter),
    Eviction(Eviction),
}

impl Parameter {
    fn check(&self, value: &str, context: &Context) -> Result<Checked, String> {
        let between = |number: u64, low: u64, high: u64| {
            let inside = (low..=high).contains(&number);
            inside
                .then_some(number)
                .ok_or_else(|| format!("argument must be between {low} and {high} inclusive"))
        };
        match &self.setter {
            Setter::Never(_) if is_same(value, &(self.get)(context)) => Ok(Checked::Same),
            Setter::Never(SET_IN_FILE) => {
                let advice = redis_advice(self.name).map(|advice| format!("; {advice}")).unwrap_or_default();
                Err(format!("can't set immutable config: {SET_IN_FILE}{advice}"))
            }
            Setter::Never(ALWAYS_DURABLE) if context.config.is_transient() => Err(
                "can't set immutable config: this node was started without persistence; SAVE writes a dump"
                    .into(),
            ),
            Setter::Never(reason) => Err(format!("can't set immutable config: {reason}")),
            Setter::Number { low, high, unit, .. } => {
                let number = match unit {
                    Some(unit) => count_of(value, *unit)?,
                    None => value.to_owned(),
                };
                let scale = if *unit == Some(SECOND) { 1000 } else { 1 };
                Ok(Checked::Number(integer_between(&number, *low, *high)? as u64 * scale))
            }
            Setter::Switch(_) => Ok(Checked::Number(
                consort_parse::boolean(value).ok_or("argument must be 'yes' or 'no'")?.into(),
            )),
            Setter::Keepalive => {
                Ok(Checked::Number(integer_between(&count_of(value, SECOND)?, 0, i32::MAX.into())? as u64))
            }
            Setter::Clients => {
                let number = integer_between(value, 1, 1_000_000)? as u64;
                match fd_limit::raise_limit(number as usize) {
                    None => Ok(Checked::Number(number)),
                    Some(supported) => Err(format!(
                        "The operating system is not able to handle the specified number of clients, try with {supported}"
                    )),
                }
            }
            Setter::Bytes { low, high, .. } => {
                let bytes = memory_value(value)?;
                Ok(Checked::Number(between(bytes, *low, *high)?))
            }
            Setter::MaxMemory => {
                let invalid = || {
                    memory_value(value).err().map_or("argument must be a memory value".into(), String::from)
                };
                Ok(Checked::Number(MaxMemory::parse(value).ok_or_else(invalid)?.bytes()))
            }
            Setter::LogLevel => log::Filter::parse(value).map(Checked::LogLevel).ok_or_else(|| {
                format!("argument(s) must be one of the following: {}", log::Filter::ACCEPTED)
            }),
            Setter::ClientMemory => check_client_memory(value),
            Setter::OutputBuffer => parse_output_buffer_limit(value),
            Setter::Notifications => Ok(Checked::Notifications(
                NotificationFilter::parse(value)
                    .ok_or("Invalid event class character. Use 'Ag$lshzxeKEtmdn'.")?,
            )),
            Setter::Eviction => match Eviction::parse(consort_parse::word(value).as_bytes()) {
                None => Err(format!("argument(s) must be one of the following: {}", Eviction::names())),
                Some(eviction) => Ok(Checked::Eviction(eviction)),
            },
            Setter::Redirect => match Redirect::parse(value) {
                None => Err("argument(s) must be one of the following: never, aware, always".into()),
                Some(Redirect::Always) if context.config.is_standalone => {
                    Err("always needs the setting redis_mode = cluster".into())
                }
                Some(redirect) => Ok(Checked::Redirect(redirect)),
            },
            Setter::Password => Ok(Checked::Password(value.into())),
        }
    }

    fn apply(&self, value: Checked, context: &Context) {
        let settings = &context.settings;
        match (value, &self.setter) {
            (Checked::Number(number), Setter::Number { setting, .. } | Setter::Bytes { setting, .. }) => {
                setting(settings).set(number);
            }
            (Checked::Number(number), Setter::MaxMemory) => settings.maxmemory_bytes.set(number),
            (Checked::Number(number), Setter::Switch(setting)) => setting(settings).set(number),
            (Checked::Number(number), Setter::Keepalive) => settings.keepalive.set(number),
            (Checked::Number(number), Setter::Clients) => settings.max_clients.set(number),
            (Checked::Number(number), _) => settings.output_buffer_bytes.set(number),
            (Checked::ClientMemory(limit), _) => *settings.maxmemory_clients.write() = limit,
            (Checked::LogLevel(filter), _) => settings.set_log_filter(filter),
            (Checked::Redirect(redirect), _) => settings.set_redirect(redirect),
            (Checked::Same | Checked::Password(_) | Checked::Notifications(_) | Checked::Eviction(_), _) => {}
        }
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

/// Converts a duration to a number of `unit`. Other text is left to the integer parser, which has Redis'
/// errors.
fn count_of(value: &str, unit: Duration) -> Result<String, String> {
    match consort_parse::duration_in(value, unit) {
        Ok(count) => Ok(count.to_string()),
        Err(Invalid::Number) => Ok(value.to_owned()),
        Err(Invalid::Negative) if value.parse::<i64>().is_ok() => Ok(value.to_owned()),
        Err(reason) => Err(format!("argument couldn't be parsed into an integer ({reason})")),
    }
}

fn check_client_memory(value: &str) -> Result<Checked, String> {
    if let Some(Ok(101..)) = value.strip_suffix('%').map(str::parse::<u64>) {
        return Err("percentage argument must be less or equal to 100".into());
    }
    Ok(Checked::ClientMemory(
        MaxMemory::parse_for_clients(value).ok_or("argument must be a memory or percent value")?,
    ))
}

/// Parses groups of `class hard soft seconds`. Other classes are accepted but ignored: the limit for `normal`
/// applies to all clients.
fn parse_output_buffer_limit(value: &str) -> Result<Checked, String> {
    let words: Vec<&str> = value.split_whitespace().collect();
    let groups = words.chunks_exact(4);
    if words.is_empty() || !groups.remainder().is_empty() {
        return Err("Wrong number of arguments in buffer limit configuration.".into());
    }
    let mut normal = Checked::Same;
    for group in groups {
        if !["normal", "slave", "replica", "pubsub"].contains(&group[0].to_ascii_lowercase().as_str()) {
            return Err("Invalid client class specified in buffer limit configuration.".into());
        }
        let hard = consort_parse::size(group[1])
            .ok()
            .filter(|_| {
                consort_parse::size(group[2]).and(consort_parse::duration_in(group[3], SECOND)).is_ok()
            })
            .ok_or("Error in hard, soft or soft_seconds setting in buffer limit configuration.")?;
        if group[0].eq_ignore_ascii_case("normal") {
            // Zero means unlimited in Redis. Buffers are always bounded here, so use a huge limit.
            normal = Checked::Number(if hard == 0 { u64::MAX >> 1 } else { hard });
        }
    }
    Ok(normal)
}
