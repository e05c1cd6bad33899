//! Ignores signals whose default action would silently kill a node, although they are not requests to stop.

use rustix::process::Signal;
use tokio::signal::unix::{SignalKind, signal};

/// Log rotation and resource limits send these. The Rust runtime ignores `SIGPIPE`.
const IGNORED: [(Signal, &str); 6] = [
    (Signal::USR1, "SIGUSR1"),
    (Signal::USR2, "SIGUSR2"),
    (Signal::ALARM, "SIGALRM"),
    (Signal::IO, "SIGIO"),
    (Signal::XCPU, "SIGXCPU"),
    (Signal::XFSZ, "SIGXFSZ"),
];

/// Installs handlers that only log these signals.
pub fn install() -> Result<(), String> {
    for (number, name) in IGNORED {
        let mut signals = signal(SignalKind::from_raw(number.as_raw()))
            .map_err(|error| format!("cannot listen for {name}: {error}"))?;
        tokio::spawn(async move {
            while signals.recv().await.is_some() {
                tracing::warn!(signal = name, "signal ignored; SIGTERM or SIGINT stops the node");
            }
        });
    }
    Ok(())
}
