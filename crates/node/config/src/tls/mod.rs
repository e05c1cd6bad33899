//! The `[tls]` settings. [`certificates`] follows the files, and [`ports`] applies the modes to connections.

mod certificates;
mod ports;

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;

use consort_process::sync::{Mutex, RwLock};
use consort_tls::ClientCertificates;

use self::certificates::Loaded;
use self::ports::PortStats;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Port {
    Client,
    Sentinel,
    Peer,
    Admin,
}

impl Port {
    pub const ALL: [Port; 4] = [Port::Client, Port::Sentinel, Port::Peer, Port::Admin];

    pub fn name(self) -> &'static str {
        ["client", "sentinel", "peer", "admin"][self as usize]
    }
}

/// Nodes in adjacent modes can connect to each other, so no dialer needs to fall back.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Mode {
    Off,
    /// Accepts both kinds of connection, and dials without TLS.
    Allowed,
    /// Accepts both kinds of connection, and dials with TLS.
    Preferred,
    Required,
}

impl Mode {
    pub fn name(self) -> &'static str {
        ["off", "allowed", "preferred", "required"][self as usize]
    }

    /// The inner `None` is `auto`.
    pub(super) fn parse(text: &str) -> Option<Option<Mode>> {
        Some(Some(match consort_parse::word(text).as_str() {
            "auto" => return Some(None),
            "allowed" | "allow" | "optional" => Mode::Allowed,
            "preferred" | "prefer" => Mode::Preferred,
            "required" | "require" => Mode::Required,
            _ if consort_parse::boolean(text)? => Mode::Required,
            _ => Mode::Off,
        }))
    }
}

pub(super) fn parse_client_certificates(text: &str) -> Option<ClientCertificates> {
    match Mode::parse(text)?? {
        Mode::Off => Some(ClientCertificates::Off),
        Mode::Allowed => Some(ClientCertificates::Optional),
        Mode::Preferred => None,
        Mode::Required => Some(ClientCertificates::Required),
    }
}

/// Clones share the certificates and the counters.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tls {
    pub cert_file: Option<PathBuf>,
    pub key_file: Option<PathBuf>,
    pub ca_file: Option<PathBuf>,
    pub(super) client_ca_file: Option<PathBuf>,
    pub(super) remote_cert_file: Option<PathBuf>,
    pub(super) remote_key_file: Option<PathBuf>,
    pub(super) remote_ca_file: Option<PathBuf>,
    pub(super) default_mode: Option<Mode>,
    /// Indexed by [`Port`].
    pub(super) modes: [Option<Mode>; 4],
    pub(super) client_certificates: ClientCertificates,
    pub certificate_login: bool,
    live: Arc<Live>,
}

/// The state that changes while the node runs. It takes no part in comparing settings.
#[derive(Default)]
struct Live {
    loaded: RwLock<Arc<Loaded>>,
    reload_error: Mutex<Option<String>>,
    ports: [Mutex<PortStats>; 4],
}

impl PartialEq for Live {
    fn eq(&self, _: &Live) -> bool {
        true
    }
}

impl Eq for Live {}

impl fmt::Debug for Live {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Live").finish_non_exhaustive()
    }
}

impl Tls {
    pub fn mode(&self, port: Port) -> Mode {
        let unset = if self.cert_file.is_some() { Mode::Required } else { Mode::Off };
        self.modes[port as usize].or(self.default_mode).unwrap_or(unset)
    }

    pub fn client_certificates(&self) -> &'static str {
        ["off", "optional", "required"][self.client_certificates as usize]
    }

    /// Whether every client of the client or Sentinel port has shown a certificate.
    pub fn authenticates_clients(&self, port: Port) -> bool {
        self.mode(port) == Mode::Required && self.client_certificates == ClientCertificates::Required
    }

    /// Checks the settings, and reads the files for the first time.
    pub(super) fn open(&self, node: &str) -> Result<(), String> {
        let files = self.paths();
        let missing: Vec<&str> =
            files[..3].iter().filter(|(_, path)| path.is_none()).map(|file| file.0).collect();
        let requires_certificates = self.client_certificates == ClientCertificates::Required;
        let is_wanted = missing.len() < 3
            || requires_certificates
            || self.client_ca_file.is_some()
            || Port::ALL.iter().any(|port| self.mode(*port) != Mode::Off);
        if is_wanted && !missing.is_empty() {
            return Err(format!("TLS also needs {}; consort cert creates the files", missing.join(" and ")));
        }
        if self.remote_cert_file.is_some() != self.remote_key_file.is_some() {
            return Err("set both tls.remote_cert_file and tls.remote_key_file, or neither".into());
        }
        if requires_certificates && !self.authenticates_clients(Port::Client) {
            return Err(
                "tls.client_certificates is required, but the client port accepts plain connections, \
                        which have none; accepted: tls.client_mode = required"
                    .into(),
            );
        }
        self.reload(node).map(drop).map_err(String::from)
    }

    fn paths(&self) -> [(&'static str, &Option<PathBuf>); 7] {
        [
            ("tls.cert_file", &self.cert_file),
            ("tls.key_file", &self.key_file),
            ("tls.ca_file", &self.ca_file),
            ("tls.client_ca_file", &self.client_ca_file),
            ("tls.remote_cert_file", &self.remote_cert_file),
            ("tls.remote_key_file", &self.remote_key_file),
            ("tls.remote_ca_file", &self.remote_ca_file),
        ]
    }
}
