//! Signals that would end a node silently, although nobody asked it to stop.

use rustix::process::Signal;
use tokio::signal::unix::{SignalKind, signal};

/// A closed terminal, log rotation and resource limits send these. The Rust runtime ignores `SIGPIPE`.
const IGNORED: [(Signal, &str); 7] = [
    (Signal::HUP, "SIGHUP"),
    (Signal::USR1, "SIGUSR1"),
    (Signal::USR2, "SIGUSR2"),
    (Signal::ALARM, "SIGALRM"),
    (Signal::IO, "SIGIO"),
    (Signal::XCPU, "SIGXCPU"),
    (Signal::XFSZ, "SIGXFSZ"),
];

/// From now on these signals are logged and have no other effect.
///
/// # Errors
/// A handler cannot be installed.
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
