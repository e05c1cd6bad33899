//! Settings that `CONFIG SET` can change at run time.

use std::sync::atomic::{AtomicU8, Ordering};

use consort_process::keepalive::Keepalive;
use consort_process::stats::Counter;
use consort_process::sync::RwLock;
use consort_process::{fd_limit, log};

use crate::parameter::Parameter;
use crate::tuning::{Tuning, TuningValues};
use crate::{Config, MaxMemory, Redirect};

/// Initialized from the configuration. The catalogue's [parameters](crate::parameter) override that.
#[derive(Debug, Default)]
pub struct Settings {
    /// Lower than `wanted_clients` if there are too few file descriptors.
    pub max_clients: Counter,
    pub(crate) wanted_clients: Counter,
    pub(crate) maxmemory: RwLock<Option<MaxMemory>>,
    /// 0 means no limit.
    pub maxmemory_bytes: Counter,
    pub maxmemory_clients: RwLock<Option<MaxMemory>>,
    /// A change applies only to new connections.
    pub bulk_bytes: Counter,
    pub output_buffer_bytes: Counter,
    /// 0 disables the timeout.
    pub idle_timeout_ms: Counter,
    pub request_timeout_ms: Counter,
    /// 0 disables `BUSY` replies.
    pub busy_reply_threshold_ms: Counter,
    /// A signed number; a negative one turns the slow log off.
    pub slow_log_micros: Counter,
    pub slow_log_entries: Counter,
    /// The thresholds of `COMMANDLOG`. -1 is stored as the largest number, which turns a log off.
    pub large_request_bytes: Counter,
    pub large_reply_bytes: Counter,
    pub large_request_entries: Counter,
    pub large_reply_entries: Counter,
    /// 0 turns the latency monitor off.
    pub latency_threshold_ms: Counter,
    /// 0 means no limit.
    pub tracked_keys: Counter,
    pub keepalive: Keepalive,
    pub defrag: DefragSettings,
    pub tuning: TuningValues,
    log_filter: RwLock<log::Filter>,
    redirect: AtomicU8,
    password: RwLock<Option<String>>,
}

/// `activedefrag` and the `active-defrag-*` parameters.
#[derive(Debug, Default)]
pub struct DefragSettings {
    /// 0 or 1.
    pub enabled: Counter,
    pub ignored_bytes: Counter,
    pub lower_percent: Counter,
    pub upper_percent: Counter,
    pub min_effort_percent: Counter,
    pub max_effort_percent: Counter,
}

impl Settings {
    pub fn new(config: &Config) -> Settings {
        let settings = Settings::default();
        settings.max_clients.set(config.limits.max_clients as u64);
        settings.wanted_clients.set(config.limits.max_clients as u64);
        settings.set_maxmemory(config.maxmemory);
        *settings.maxmemory_clients.write() = config.maxmemory_clients;
        settings.bulk_bytes.set(config.limits.bulk_bytes as u64);
        settings.output_buffer_bytes.set(config.limits.output_buffer_bytes as u64);
        settings.idle_timeout_ms.set(config.limits.idle_timeout.as_millis() as u64);
        settings.request_timeout_ms.set(config.timing.request_timeout.as_millis() as u64);
        settings.busy_reply_threshold_ms.set(config.timing.busy_reply_threshold.as_millis() as u64);
        settings.keepalive.set(config.tcp_keepalive.as_secs());
        settings.defrag.enabled.set(config.activedefrag.into());
        // Redis' defaults.
        settings.defrag.ignored_bytes.set(100 << 20);
        settings.defrag.lower_percent.set(10);
        settings.defrag.upper_percent.set(100);
        settings.defrag.min_effort_percent.set(1);
        settings.defrag.max_effort_percent.set(25);
        settings.slow_log_micros.set(10_000);
        settings.slow_log_entries.set(128);
        settings.large_request_bytes.set(1 << 20);
        settings.large_request_entries.set(128);
        settings.large_reply_bytes.set(1 << 20);
        settings.large_reply_entries.set(128);
        settings.tracked_keys.set(1_000_000);
        *settings.log_filter.write() = config.log.clone();
        settings.set_redirect(config.redirect);
        settings.set_password(config.password.current());
        for (name, value) in config.redis.iter().flat_map(|redis| &redis.given) {
            if let Some(parameter) = Tuning::find(name.as_bytes())
                && let Ok(value) = parameter.check(value)
            {
                settings.tuning.set(parameter, value);
            }
        }
        for (name, value) in config.redis.iter().flat_map(|redis| &redis.parameters) {
            Parameter::find(name).and_then(|parameter| parameter.apply(value, &settings));
        }
        settings
    }

    pub fn set_max_clients(&self, mut clients: usize) {
        self.wanted_clients.set(clients as u64);
        fd_limit::cap_max_clients(&mut clients);
        self.max_clients.set(clients as u64);
    }

    pub(crate) fn set_maxmemory(&self, limit: MaxMemory) {
        *self.maxmemory.write() = Some(limit);
        self.maxmemory_bytes.set(limit.bytes());
    }

    pub fn log_filter(&self) -> log::Filter {
        self.log_filter.read().clone()
    }

    pub fn set_log_filter(&self, filter: log::Filter) {
        let mut current = self.log_filter.write();
        if *current != filter {
            // Logged first, so that a log that falls silent says why.
            tracing::warn!(from = %*current, to = %filter, "changing the log level");
            log::set_filter(&filter);
            *current = filter;
        }
    }

    pub fn redirect(&self) -> Redirect {
        Redirect::NAMES[usize::from(self.redirect.load(Ordering::Relaxed))].1
    }

    pub fn set_redirect(&self, redirect: Redirect) {
        let index = Redirect::NAMES.iter().position(|(_, known)| *known == redirect);
        self.redirect.store(index.unwrap_or_default() as u8, Ordering::Relaxed);
    }

    /// Remembers the text of the last password that this node was given. The catalogue has only its hash.
    pub fn set_password(&self, password: Option<String>) {
        *self.password.write() = password;
    }

    pub fn password(&self) -> Option<String> {
        self.password.read().clone()
    }
}
