//! Settings that `CONFIG SET` can change at run time.

use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};

use crate::base::stats::Counter;
use crate::base::sync::RwLock;
use crate::config::{Config, Redirect, ScanScope};

/// Runtime settings. They start from the configuration and are not persisted.
#[derive(Debug, Default)]
pub struct Settings {
    /// The maximum number of connections.
    pub max_clients: Counter,
    /// The maximum length of a bulk string. A change applies only to new connections.
    pub bulk_bytes: Counter,
    /// The reply bytes that may queue for a slow client before it is disconnected.
    pub output_buffer_bytes: Counter,
    /// A connection that is idle for this long is closed; zero disables the timeout.
    pub idle_timeout_ms: Counter,
    /// How long a command may take before it is refused or unknown.
    pub request_timeout_ms: Counter,
    redirect: AtomicU8,
    scans_by_node: AtomicBool,
    password: RwLock<Option<String>>,
}

impl Settings {
    /// Takes the initial values from the configuration.
    pub fn new(config: &Config) -> Settings {
        let settings = Settings::default();
        settings.max_clients.set(config.limits.max_clients as u64);
        settings.bulk_bytes.set(config.limits.bulk_bytes as u64);
        settings.output_buffer_bytes.set(config.limits.output_buffer_bytes as u64);
        settings.idle_timeout_ms.set(config.limits.idle_timeout.as_millis() as u64);
        settings.request_timeout_ms.set(config.timing.request_timeout.as_millis() as u64);
        settings.set_redirect(config.redirect);
        settings.set_scan_scope(config.scan_scope);
        settings.set_password(config.password.clone());
        settings
    }

    /// Which connections are redirected to a slot's leader.
    pub fn redirect(&self) -> Redirect {
        Redirect::NAMES[usize::from(self.redirect.load(Ordering::Relaxed))].1
    }

    /// Which keys `DBSIZE`, `KEYS` and `SCAN` cover.
    pub fn scan_scope(&self) -> ScanScope {
        if self.scans_by_node.load(Ordering::Relaxed) { ScanScope::Node } else { ScanScope::Cluster }
    }

    /// Sets which keys `DBSIZE`, `KEYS` and `SCAN` cover.
    pub fn set_scan_scope(&self, scope: ScanScope) {
        self.scans_by_node.store(scope == ScanScope::Node, Ordering::Relaxed);
    }

    /// Sets which connections are redirected to a slot's leader.
    pub fn set_redirect(&self, redirect: Redirect) {
        let index = Redirect::NAMES.iter().position(|(_, known)| *known == redirect);
        self.redirect.store(index.unwrap_or_default() as u8, Ordering::Relaxed);
    }

    /// Sets the value reported by [`Settings::password`]. Authentication uses the
    /// [user's](crate::state::acl::Users::set_password) password.
    pub fn set_password(&self, password: Option<String>) {
        *self.password.write() = password;
    }

    /// The configured password, for `CONFIG GET requirepass`.
    pub fn password(&self) -> Option<String> {
        self.password.read().clone()
    }
}
