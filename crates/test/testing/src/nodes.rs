//! The configuration of Consort's nodes.

use std::fmt::Display;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};

/// One node of a configuration file's list.
pub fn entry(name: &str, host: impl Display, client_port: u16, peer_port: u16) -> String {
    format!(
        "[[nodes]]\nname = \"{name}\"\nclient = \"{host}:{client_port}\"\npeer = \"{host}:{peer_port}\"\n"
    )
}

/// A loopback address that no other test uses, for nodes with fixed ports.
pub fn unique_host() -> String {
    static COUNT: AtomicU32 = AtomicU32::new(0);
    let (process, number) = (std::process::id(), COUNT.fetch_add(1, Ordering::Relaxed));
    format!("127.{}.{}.{}", 1 + process / 256 % 254, process % 256, 1 + number % 254)
}

/// Whether a binary has `consort init`. Releases up to 0.5.0 have `--bootstrap` and `--join` instead.
pub fn has_init(binary: &Path) -> bool {
    Command::new(binary).args(["init", "--help"]).output().is_ok_and(|output| output.status.success())
}

/// Keeps the settings in this process's environment from a node.
pub fn clear_settings(command: &mut Command) {
    for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("CONSORT_")) {
        command.env_remove(name);
    }
}
