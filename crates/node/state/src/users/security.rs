//! Reloads the secret and TLS files, and lists the setup's weaknesses for the log and `CONSORT STATUS`.

use consort_config::Config;
use consort_config::tls::{Mode, Port};
use consort_datadir::permissions;
use consort_process::clock::wall_clock_ms;
use consort_process::sync::Mutex;

use crate::Context;

/// The name that log filters know.
const LOG_TARGET: &str = "consort_state::security";

const MIN_SECRET_CHARACTERS: usize = 16;
const EXPIRY_WARNING_DAYS: u64 = 14;

#[derive(Debug, Default)]
pub(super) struct Security {
    /// Keeps a slow reload from overwriting the result of a later one.
    reloading: Mutex<()>,
    /// The findings of the last reload, so that workers need not touch files.
    file_warnings: Mutex<Vec<String>>,
}

/// Applies changed secret files. Returns an error for each unusable one, whose secrets stay as they were.
/// Blocks on the file system.
pub fn reload(context: &Context) -> Vec<String> {
    let (config, _reloading) = (&context.config, context.users.security.reloading.lock());
    let mut errors = Vec::new();
    for (name, secret) in config.secrets() {
        match secret.reload(name) {
            Ok(false) => {}
            Ok(true) => {
                if name == "password" {
                    context.users.set_passwords(&secret.accepted());
                    context.settings.set_password(secret.current());
                }
                tracing::info!(target: LOG_TARGET, setting = format!("{name}_file"),
                    "reloaded a secret file");
            }
            Err(reason) => errors.push(format!("{reason}; its previous contents stay in effect")),
        }
    }
    match config.tls.reload(&config.node) {
        Ok(false) => {}
        Ok(true) => tracing::info!(target: LOG_TARGET, "reloaded the TLS files"),
        Err(reason) => errors.push(format!("{reason}; the previous TLS files stay in effect")),
    }
    let warnings = errors.iter().cloned().chain(permissions::warning(&config.data)).collect();
    *context.users.security.file_warnings.lock() = warnings;
    errors
}

/// `is_open` says whether clients are admitted without a password.
pub fn warnings(context: &Context, is_open: bool) -> Vec<String> {
    let mut warnings = exposed_ports(&context.config, is_open);
    warnings.extend(tls_warnings(&context.config, wall_clock_ms() / 1000));
    for (name, secret) in context.config.secrets() {
        let mut accepted = secret.accepted();
        if name == "password" && context.users.has_default_record() {
            if secret.file().is_some() {
                warnings.push(
                    "password_file is ignored, because ACL SETUSER has set the passwords of default".into(),
                );
            }
            continue;
        } else if name == "password" && context.users.passwords().shared.is_some() {
            if !accepted.iter().all(|password| context.users.is_default_password(password)) {
                let warning = "the configured password is not in effect, because the cluster's has changed";
                warnings.push(format!("{warning}; update or remove it"));
            }
            accepted.extend(context.settings.password().filter(|given| !accepted.contains(given)));
            accepted.retain(|password| context.users.is_default_password(password));
        }
        if accepted.iter().any(|secret| secret.chars().count() < MIN_SECRET_CHARACTERS) {
            warnings.push(format!(
                "{name} has fewer than {MIN_SECRET_CHARACTERS} characters and may be guessed; create one with: \
                 openssl rand -hex 32"
            ));
        }
        if accepted.len() > 1 {
            warnings.push(format!("{name}_file has two lines, and both are accepted; finish the rotation"));
        }
    }
    warnings.extend(context.users.security.file_warnings.lock().iter().cloned());
    warnings
}

fn tls_warnings(config: &Config, now_seconds: u64) -> Vec<String> {
    let (loaded, mut warnings) = (config.tls.loaded(), Vec::new());
    let Some(own) = &loaded.own else { return warnings };
    let is_mixed = |port: &Port| {
        config.has_port(*port) && matches!(config.tls.mode(*port), Mode::Allowed | Mode::Preferred)
    };
    let mixed: Vec<&str> = Port::ALL.into_iter().filter(is_mixed).map(Port::name).collect();
    if !mixed.is_empty() {
        let ports = mixed.join(", ");
        warnings.push(format!("these ports still accept plain connections: {ports}; finish the move to TLS"));
    }
    for (name, expiry) in
        [("the node's certificate", own.identity.expiry), ("a trusted CA", own.authorities.expiry)]
    {
        if expiry < now_seconds {
            warnings.push(format!("{name} has expired; replace it"));
        } else if expiry < now_seconds + EXPIRY_WARNING_DAYS * 86_400 {
            warnings.push(format!("{name} expires within {EXPIRY_WARNING_DAYS} days; replace it"));
        }
    }
    warnings
}

fn exposed_ports(config: &Config, is_open: bool) -> Vec<String> {
    if config.protected_mode {
        return Vec::new();
    }
    let has_certificates = |port| config.tls.authenticates_clients(port);
    let client = config
        .client_ports()
        .into_iter()
        .find(|port| !port.address.is_loopback() && (port.is_plain || !has_certificates(Port::Client)));
    let client = client.map(|port| port.address);
    let ports = [
        (client.as_ref(), is_open, "client", "run commands; set password_file"),
        (
            Some(&config.listen_peer),
            !config.authenticates_peers(),
            "peer",
            "join the cluster and read or change all data; set token_file, or require TLS",
        ),
        (
            config.listen_admin.as_ref(),
            !config.admin_password.is_set(),
            "admin",
            "read the status page and metrics; set admin_password_file",
        ),
    ];
    let warnings = ports.into_iter().filter_map(|(address, is_open, port, risk)| {
        let address = address.filter(|address| is_open && !address.is_loopback())?;
        Some(format!("the {port} port {address} has no authentication: anyone who reaches it can {risk}"))
    });
    warnings.collect()
}

#[cfg(test)]
mod tests {
    use consort_config::{Address, Secret};

    use super::*;

    #[test]
    fn only_open_ports_beyond_loopback_are_reported() {
        let listening = |host: &str| {
            let address = Address::parse(&format!("{host}:1")).unwrap();
            let (listen_client, listen_peer) = (address.clone(), address.clone());
            Config {
                listen_client,
                listen_peer,
                listen_admin: Some(address),
                protected_mode: false,
                ..consort_config::testing::three_nodes()
            }
        };
        for host in ["127.0.0.1", "127.9.9.9", "[::1]", "[::ffff:127.0.0.1]", "LocalHost"] {
            assert_eq!(exposed_ports(&listening(host), true), [""; 0], "{host}");
        }
        for host in ["0.0.0.0", "[::]", "192.0.2.1", "db.example"] {
            let mut config = listening(host);
            let warnings = exposed_ports(&config, true);
            assert_eq!(warnings.len(), 3, "{host}");
            assert_eq!(exposed_ports(&Config { protected_mode: true, ..config.clone() }, true), [""; 0]);
            assert!(warnings[1].starts_with(&format!("the peer port {host}:1 has no authentication")));
            config.peer_secret = Secret::new(Some("a"));
            assert_eq!(exposed_ports(&config, false), warnings[2..]);
            config.admin_password = Secret::new(Some("b"));
            assert_eq!(exposed_ports(&config, true), warnings[..1]);
        }
    }
}
