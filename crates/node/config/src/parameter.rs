//! The parameters of `CONFIG SET` that change a node's [`Settings`].
//!
//! A value is parsed into its *stored* text, which the catalogue holds and every node can apply.

use std::collections::BTreeMap;
use std::time::Duration;

use consort_parse::Invalid;
use consort_process::stats::Counter;

use crate::field::{Draft, Field, fields};
use crate::runtime::Settings;
use crate::tuning::{self, Tuning, integer_between, memory_value};
use crate::{Config, MaxMemory, Redirect};

pub const MAXMEMORY: &str = "maxmemory";

/// Stored texts by the parameters' first names.
pub type Values = BTreeMap<String, String>;

#[derive(Clone, Copy, Debug)]
pub struct Parameter {
    /// The name under which it is stored, followed by its aliases.
    pub names: &'static [&'static str],
    kind: Kind,
}

type Setting = fn(&Settings) -> &Counter;

#[derive(Clone, Copy, Debug)]
enum Kind {
    /// In `low..=high`. With a unit it may also be written as a duration. Seconds are stored as milliseconds.
    Number(Setting, i64, i64, Option<Duration>),
    Bytes(Setting, u64, u64),
    Switch(Setting),
    Clients,
    /// `normal <hard> <soft> <seconds> ...`. Only the hard limit of `normal` is used, for all clients.
    OutputBuffer,
    MaxMemory,
    ClientMemory,
    Keepalive,
    Redirect,
    Tuning(&'static Tuning),
}

const MICROSECOND: Duration = Duration::from_micros(1);
const MILLISECOND: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);
const MAX: i64 = i64::MAX;

const fn row(names: &'static [&'static str], kind: Kind) -> Parameter {
    Parameter { names, kind }
}

const fn count(setting: Setting, high: i64) -> Kind {
    Kind::Number(setting, 0, high, None)
}

const PARAMETERS: &[Parameter] = &[
    row(&["active-defrag-cycle-max"], count(|it| &it.defrag.max_effort_percent, 100)),
    row(&["active-defrag-cycle-min"], count(|it| &it.defrag.min_effort_percent, 100)),
    row(&["active-defrag-ignore-bytes"], Kind::Bytes(|it| &it.defrag.ignored_bytes, 0, u64::MAX)),
    row(&["active-defrag-threshold-lower"], count(|it| &it.defrag.lower_percent, MAX)),
    row(&["active-defrag-threshold-upper"], count(|it| &it.defrag.upper_percent, MAX)),
    row(&["activedefrag"], Kind::Switch(|it| &it.defrag.enabled)),
    row(
        &["busy-reply-threshold", "lua-time-limit"],
        Kind::Number(|it| &it.busy_reply_threshold_ms, 0, MAX, Some(MILLISECOND)),
    ),
    row(&["client-output-buffer-limit"], Kind::OutputBuffer),
    row(&["cluster-redirect"], Kind::Redirect),
    row(&["commandlog-large-reply-max-len"], count(|it| &it.large_reply_entries, 100_000)),
    row(&["commandlog-large-request-max-len"], count(|it| &it.large_request_entries, 100_000)),
    row(&["commandlog-reply-larger-than"], Kind::Number(|it| &it.large_reply_bytes, -1, MAX, None)),
    row(&["commandlog-request-larger-than"], Kind::Number(|it| &it.large_request_bytes, -1, MAX, None)),
    row(
        &["latency-monitor-threshold"],
        Kind::Number(|it| &it.latency_threshold_ms, 0, MAX, Some(MILLISECOND)),
    ),
    row(&["maxclients"], Kind::Clients),
    row(&[MAXMEMORY], Kind::MaxMemory),
    row(&["maxmemory-clients"], Kind::ClientMemory),
    row(&["proto-max-bulk-len"], Kind::Bytes(|it| &it.bulk_bytes, 1 << 10, 512 << 20)),
    row(&["request-timeout"], Kind::Number(|it| &it.request_timeout_ms, 10, 600_000, Some(MILLISECOND))),
    row(
        &["slowlog-log-slower-than", "commandlog-execution-slower-than"],
        Kind::Number(|it| &it.slow_log_micros, -1, MAX, Some(MICROSECOND)),
    ),
    row(&["slowlog-max-len", "commandlog-slow-execution-max-len"], count(|it| &it.slow_log_entries, 100_000)),
    row(&["tcp-keepalive"], Kind::Keepalive),
    row(&["timeout"], Kind::Number(|it| &it.idle_timeout_ms, 0, i32::MAX as i64, Some(SECOND))),
    row(&["tracking-table-max-keys"], count(|it| &it.tracked_keys, MAX)),
];

/// The fields that clients can observe, but that only a restart changes.
const RESTART_FIELDS: &str = "databases disconnect_on_failover limits.request_bytes redis_mode select.profiles \
    sentinel.name sentinel.port_offset tokens.retention";

pub fn is_restart_field(name: &str) -> bool {
    RESTART_FIELDS.split(' ').any(|field| field == name)
}

fn restart_fields() -> impl Iterator<Item = &'static Field> {
    fields().filter(|field| is_restart_field(field.path))
}

impl Config {
    /// The values with which the node starts: all parameters, and the restart fields as TOML.
    pub fn observable_values(&self) -> Values {
        let settings = Settings::new(self);
        let parameters = Parameter::all().map(|it| (it.name().into(), it.stored(&settings)));
        parameters.chain(restart_fields().map(|field| (field.path.into(), (field.get)(self)))).collect()
    }

    /// Gives each restart field that has its default the cluster's value, if `values` has a valid one.
    ///
    /// The result is not validated, because the parameters that go with those values arrive only with the
    /// catalogue.
    pub fn inherit(self, values: &Values) -> Config {
        let (defaults, mut draft) = (crate::load::defaults(), Draft::new(self));
        for field in restart_fields() {
            // None of these fields accepts a character that TOML would escape.
            if let Some(text) = values.get(field.path)
                && (field.get)(&draft.config) == (field.get)(&defaults)
                && (field.set)(&mut draft, text.trim_matches('"')).is_some()
            {
                draft.config.inherited.insert(field.path);
            }
        }
        draft.config
    }
}

pub fn default_values() -> Values {
    crate::load::defaults().observable_values()
}

impl Parameter {
    pub fn all() -> impl Iterator<Item = Parameter> {
        let tuned = tuning::PARAMETERS.iter().map(|tuning| row(tuning.names, Kind::Tuning(tuning)));
        PARAMETERS.iter().copied().chain(tuned)
    }

    pub fn find(name: &str) -> Option<Parameter> {
        Parameter::all().find(|parameter| parameter.names.iter().any(|it| it.eq_ignore_ascii_case(name)))
    }

    pub fn name(self) -> &'static str {
        self.names[0]
    }

    /// Returns the stored text, or `None` if the value changes nothing. Errors have Redis' wording.
    pub fn parse(self, value: &str) -> Result<Option<String>, String> {
        Ok(Some(match self.kind {
            Kind::Number(_, low, high, unit) => {
                let number = unit.map_or(Ok(value.to_owned()), |unit| count_of(value, unit))?;
                let scale = if unit == Some(SECOND) { 1000 } else { 1 };
                (integer_between(&number, low, high)? * scale).to_string()
            }
            Kind::Bytes(_, low, high) => match memory_value(value)? {
                bytes if (low..=high).contains(&bytes) => bytes.to_string(),
                _ => return Err(format!("argument must be between {low} and {high} inclusive")),
            },
            Kind::Switch(_) => {
                yes_or_no(consort_parse::boolean(value).ok_or("argument must be 'yes' or 'no'")?)
            }
            Kind::Clients => integer_between(value, 1, 1_000_000)?.to_string(),
            Kind::Keepalive => integer_between(&count_of(value, SECOND)?, 0, i32::MAX.into())?.to_string(),
            Kind::OutputBuffer => return Ok(parse_output_buffer_limit(value)?.map(|bytes| bytes.to_string())),
            Kind::MaxMemory => {
                let invalid = || {
                    memory_value(value).err().map_or("argument must be a memory value".into(), String::from)
                };
                limit_text(Some(MaxMemory::parse(value).ok_or_else(invalid)?))
            }
            Kind::ClientMemory => {
                if let Some(Ok(101..)) = value.strip_suffix('%').map(str::parse::<u64>) {
                    return Err("percentage argument must be less or equal to 100".into());
                }
                limit_text(
                    MaxMemory::parse_for_clients(value)
                        .ok_or("argument must be a memory or percent value")?,
                )
            }
            Kind::Redirect => {
                let redirect = Redirect::parse(value);
                redirect
                    .ok_or("argument(s) must be one of the following: never, aware, always")?
                    .name()
                    .into()
            }
            Kind::Tuning(tuning) => tuning.check(value)?,
        }))
    }

    pub fn stored(self, settings: &Settings) -> String {
        match self.kind {
            Kind::Number(setting, ..) => (setting(settings).get() as i64).to_string(),
            Kind::Bytes(setting, ..) => setting(settings).get().to_string(),
            Kind::Switch(setting) => yes_or_no(setting(settings).get() != 0),
            Kind::Clients => settings.wanted_clients.get().to_string(),
            Kind::Keepalive => settings.keepalive.seconds().to_string(),
            Kind::OutputBuffer => settings.output_buffer_bytes.get().to_string(),
            Kind::MaxMemory => limit_text(*settings.maxmemory.read()),
            Kind::ClientMemory => limit_text(*settings.maxmemory_clients.read()),
            Kind::Redirect => settings.redirect().name().into(),
            Kind::Tuning(tuning) => settings.tuning.get(tuning),
        }
    }

    /// A stored text as `CONFIG SET` and `redis.conf` take it.
    pub fn show(self, stored: &str) -> String {
        match self.kind {
            Kind::Number(.., unit) if unit == Some(SECOND) => {
                (stored.parse().unwrap_or(0u64) / 1000).to_string()
            }
            Kind::OutputBuffer => format!("normal {stored} 0 0 slave 0 0 0 pubsub 0 0 0"),
            _ => stored.into(),
        }
    }

    /// Returns `None`, and changes nothing, if the text is not one that this release stores.
    pub fn apply(self, stored: &str, settings: &Settings) -> Option<()> {
        match self.kind {
            Kind::Number(setting, ..) => setting(settings).set(stored.parse::<i64>().ok()? as u64),
            Kind::Bytes(setting, ..) => setting(settings).set(stored.parse().ok()?),
            Kind::Switch(setting) => setting(settings).set(consort_parse::boolean(stored)?.into()),
            Kind::Clients => settings.set_max_clients(stored.parse().ok()?),
            Kind::Keepalive => settings.keepalive.set(stored.parse().ok()?),
            Kind::OutputBuffer => settings.output_buffer_bytes.set(stored.parse().ok()?),
            Kind::MaxMemory => settings.set_maxmemory(MaxMemory::parse(stored)?),
            Kind::ClientMemory => *settings.maxmemory_clients.write() = MaxMemory::parse_for_clients(stored)?,
            Kind::Redirect => settings.set_redirect(Redirect::parse(stored)?),
            Kind::Tuning(tuning) => settings.tuning.set(tuning, stored.into()),
        }
        Some(())
    }
}

fn yes_or_no(is_on: bool) -> String {
    if is_on { "yes" } else { "no" }.into()
}

/// A percentage stays one, so that each node takes it of its own memory.
fn limit_text(limit: Option<MaxMemory>) -> String {
    match limit {
        Some(MaxMemory::Bytes(bytes)) => bytes.to_string(),
        Some(share) => share.to_string(),
        None => "auto".into(),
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

/// Parses groups of `class hard soft seconds`, and returns the hard limit of `normal`.
fn parse_output_buffer_limit(value: &str) -> Result<Option<u64>, String> {
    let words: Vec<&str> = value.split_whitespace().collect();
    let groups = words.chunks_exact(4);
    if words.is_empty() || !groups.remainder().is_empty() {
        return Err("Wrong number of arguments in buffer limit configuration.".into());
    }
    let mut normal = None;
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
            normal = Some(if hard == 0 { u64::MAX >> 1 } else { hard });
        }
    }
    Ok(normal)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_value_can_be_shown_parsed_and_applied_again() {
        let (defaults, settings) = (default_values(), Settings::default());
        assert_eq!(defaults.len(), Parameter::all().count() + RESTART_FIELDS.split(' ').count());
        for parameter in Parameter::all() {
            let stored = &defaults[parameter.name()];
            assert_eq!(parameter.parse(&parameter.show(stored)), Ok(Some(stored.clone())));
            assert_eq!(parameter.apply(stored, &settings), Some(()));
            assert_eq!(parameter.stored(&settings), *stored);
        }
    }

    #[test]
    fn every_restart_field_is_inherited_unless_it_is_set() {
        let load = |flags: &[(&str, &str)]| {
            let flags = Vec::from_iter(flags.iter().map(|(name, text)| (name.to_string(), text.to_string())));
            crate::load(crate::Sources { flags: &flags, ..crate::Sources::default() }).unwrap().config
        };
        let cluster = load(&[
            ("databases", "32"),
            ("disconnect_on_failover", "yes"),
            ("limits.request_bytes", "64M"),
            ("redis_mode", "cluster"),
            ("select.profiles", "1 consistency=session, 2 consistency=bounded:100 ack=semi-sync:1"),
            ("sentinel.name", "jobs"),
            ("sentinel.port_offset", "20000"),
            ("tokens.retention", "90m"),
        ]);
        let values = cluster.observable_values();
        let heir = load(&[]).inherit(&values);
        assert_eq!(heir.inherited.len(), RESTART_FIELDS.split(' ').count());
        assert_eq!(Config { inherited: Default::default(), ..heir }, cluster);
        let own = load(&[("databases", "8")]).inherit(&values);
        assert_eq!((own.databases, own.inherited.contains("databases")), (8, false));
    }
}
