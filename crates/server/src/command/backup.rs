//! `BACKUP`: the commands behind `consort backup`. [`crate::ops::backup`] produces the stream.

use consort_data::Command;

use super::subcommand::{Container, row};
use super::{Action, Call, error, syntax_error};

pub(super) const BACKUP: Container = Container {
    name: "backup",
    subcommands: &[
        // Listed for `HELP`. `LOAD` is a write, which dispatch routes to the keys' groups.
        row("load", -5, "LOAD <mode> <step> <batch>", "Write a batch of keys from a backup.", |_| {
            syntax_error().into()
        }),
        row("next", 2, "NEXT", "Return the next records of this connection's backup stream.", |call| {
            if_reads_all_keys(call, Action::BackupNext)
        }),
        row("report", 3, "REPORT <time-ms>|FAILED", "Record the outcome of a backup.", super::save::report),
        row("start", 2, "START", "Begin a backup stream on this connection.", |call| {
            if_reads_all_keys(call, Action::BackupStart)
        }),
    ],
    unsupported: &[],
};

pub(super) fn backup(call: &mut Call<'_>) -> Action {
    BACKUP.run(call)
}

/// Checked for every batch, because the user's rules may change during a stream.
fn if_reads_all_keys(call: &Call<'_>, action: Action) -> Action {
    let command = Command::lookup(&call.arguments[0]).expect("dispatch already looked up the command");
    match call.session.user.readable_patterns(command, call.arguments).iter().any(|pattern| pattern == "*") {
        true => action,
        false => error("NOPERM a backup holds every key, and this user may not read all keys (%R~*)").into(),
    }
}
