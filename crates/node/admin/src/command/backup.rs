//! `BACKUP`: the commands behind `consort backup`. The server produces the stream.

use bytes::Bytes;
use consort_cluster::backup::Checkpoint;
use consort_cluster::catalogue::Change;
use consort_data::Command;
use consort_process::clock::wall_clock_ms;
use consort_resp::Value;

use super::subcommand::{Container, row};
use super::{Action, Call, ChangeBuilder, error, parse_integer, syntax_error};
use crate::operation::Start;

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
        row(
            "report",
            -3,
            "REPORT <time-ms>|FAILED|CHECKPOINT <id> [<checkpoint>]",
            "Record the outcome of a backup.",
            report,
        ),
        row(
            "start",
            -2,
            "START [RESUMABLE|FROM <checkpoint>]",
            "Begin a backup stream on this connection.",
            start,
        ),
    ],
    unsupported: &[],
};

pub(super) fn backup(call: &mut Call<'_>) -> Action {
    BACKUP.run(call)
}

fn start(call: &mut Call<'_>) -> Action {
    let start = match call.arguments.len() {
        2 => Ok(Start::Plain),
        3 if call.is(2, "resumable") => Ok(Start::Resumable),
        4 if call.is(2, "from") => {
            checkpoint(&call.arguments[3]).map(|checkpoint| Start::From(checkpoint.into()))
        }
        _ => Err(syntax_error()),
    };
    start.map_or_else(Action::from, |start| if_reads_all_keys(call, Action::BackupStart(start)))
}

fn report(call: &mut Call<'_>) -> Action {
    match call.arguments.len() {
        3 => super::save::report(call),
        4 | 5 if call.is(2, "checkpoint") => ChangeBuilder::action(call, |arguments, _| {
            let id = parse_integer(&arguments[3]).ok_or_else(syntax_error)? as u64;
            match arguments.get(4) {
                Some(bytes) => Ok(checkpoint(bytes)?.keep(id, wall_clock_ms())),
                None => Ok(Change::BackupCheckpoint(id, None)),
            }
        }),
        _ => syntax_error().into(),
    }
}

fn checkpoint(bytes: &Bytes) -> Result<Checkpoint, Value> {
    Checkpoint::decode(bytes).ok_or_else(|| error("ERR the checkpoint is damaged, or from a later release"))
}

/// Checked for every batch, because the user's rules may change during a stream.
fn if_reads_all_keys(call: &Call<'_>, action: Action) -> Action {
    let command = Command::lookup(&call.arguments[0]).expect("dispatch already looked up the command");
    match call.session.user.readable_patterns(command, call.arguments).iter().any(|pattern| pattern == "*") {
        true => action,
        false => error("NOPERM a backup holds every key, and this user may not read all keys (%R~*)").into(),
    }
}
