//! Executes the process's command line again, so that the node can rebuild a folder that is in use.

use std::env;
use std::os::unix::process::CommandExt;
use std::process::Command;

/// Not a file in the folder, so that every later start examines the folder afresh.
const DAMAGE: &str = "_CONSORT_DAMAGE";

/// Returns only if it fails.
pub fn execute(damage: Option<&str>) {
    tracing::warn!(damage, "restarting this process");
    let restart = |program| {
        Command::new(program).args(env::args_os().skip(1)).env(DAMAGE, damage.unwrap_or_default()).exec()
    };
    let error = env::current_exe().map_or_else(|error| error, restart);
    tracing::warn!(%error, "cannot restart this process; start the node again");
}

/// The damage that made this process restart.
pub fn damage() -> Option<String> {
    env::var(DAMAGE).ok().filter(|damage| !damage.is_empty())
}
