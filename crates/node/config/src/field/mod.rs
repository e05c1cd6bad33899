//! The table of configuration fields. The child modules hold its rows, by topic.

mod clients;
mod node;
mod operations;
mod replication;
mod security;

use super::units::Accepts;
use super::{Address, Config};

#[derive(Debug)]
pub struct Field {
    /// The name in the file, including its section: `timing.heartbeat` is `CONSORT_TIMING_HEARTBEAT` in the
    /// environment.
    pub path: &'static str,
    /// The documentation for operators.
    pub about: &'static str,
    /// Describes the accepted values in error messages.
    pub accepts: Accepts,
    /// Parses and stores a value; `None` if it is invalid.
    pub(super) set: fn(&mut Draft, &str) -> Option<()>,
    /// Formats the value as TOML.
    pub(super) get: fn(&Config) -> String,
    pub secret: bool,
}

/// A configuration under construction. Fields whose defaults depend on other fields are optional here.
#[derive(Debug)]
pub struct Draft {
    pub config: Config,
    pub listen_client: Option<Address>,
    pub listen_peer: Option<Address>,
    pub replication_factor: Option<usize>,
    pub node: Option<String>,
}

impl Draft {
    pub(super) fn new(config: Config) -> Draft {
        Draft { config, listen_client: None, listen_peer: None, replication_factor: None, node: None }
    }
}

pub(super) fn env_name(name: &str) -> String {
    format!("CONSORT_{}", name.replace('.', "_").to_ascii_uppercase())
}

pub(super) fn quoted(text: &str) -> String {
    toml::Value::String(text.to_string()).to_string()
}

/// All fields except `[[nodes]]`, in printing order. Fields without a section must come first.
pub fn fields() -> impl Iterator<Item = &'static Field> + Clone {
    [
        node::NODE,
        clients::PROTOCOL,
        security::SECRETS,
        operations::LOG,
        node::LISTEN,
        security::TLS,
        clients::SENTINEL,
        operations::BACKUP,
        operations::DEVELOPMENT,
        clients::READS,
        clients::LIMITS,
        replication::TIMING,
        replication::RETENTION,
        replication::MEMBERSHIP,
    ]
    .into_iter()
    .flatten()
}

fn put<T>(target: &mut T, value: T) -> Option<()> {
    *target = value;
    Some(())
}
