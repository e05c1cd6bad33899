//! `SLOWLOG`, and Valkey's `COMMANDLOG`, which adds logs of large requests and replies.

use consort_resp::Value;
use consort_state::diagnostics::{SlowEntry, SlowLog};

use super::subcommand::{Container, row};
use super::{Action, Call, bulk, error, integer, parse_integer, wrong_arity};

pub(super) const SLOWLOG: Container = Container {
    name: "slowlog",
    subcommands: &[
        row(
            "get",
            -2,
            "GET [<count>]",
            "Return the latest <count> entries: 10 by default, all for -1.",
            |call| match &call.arguments[2..] {
                [] => with_log(call, b"slow", |log| entries(log, b"10")),
                [count] => with_log(call, b"slow", |log| entries(log, count)),
                _ => wrong_arity("slowlog|get").into(),
            },
        ),
        row("len", 2, "LEN", "Return the length of the slow log.", |call| {
            with_log(call, b"slow", |log| integer(log.count()))
        }),
        row("reset", 2, "RESET", "Empty the slow log.", |call| with_log(call, b"slow", reset)),
    ],
    unsupported: &[],
};

pub(super) const COMMANDLOG: Container = Container {
    name: "commandlog",
    subcommands: &[
        row(
            "get",
            4,
            "GET <count> (SLOW|LARGE-REQUEST|LARGE-REPLY)",
            "Return the latest <count> entries of a log, or all for -1.",
            |call| with_log(call, &call.arguments[3], |log| entries(log, &call.arguments[2])),
        ),
        row("len", 3, "LEN <type>", "Return the length of a log.", |call| {
            with_log(call, &call.arguments[2], |log| integer(log.count()))
        }),
        row("reset", 3, "RESET <type>", "Empty a log.", |call| with_log(call, &call.arguments[2], reset)),
    ],
    unsupported: &[],
};

pub(super) fn slowlog(call: &mut Call<'_>) -> Action {
    SLOWLOG.run(call)
}

pub(super) fn commandlog(call: &mut Call<'_>) -> Action {
    COMMANDLOG.run(call)
}

fn with_log(call: &Call<'_>, name: &[u8], run: impl FnOnce(&mut SlowLog) -> Value) -> Action {
    let diagnostics = &call.context.diagnostics;
    let log = match &name.to_ascii_lowercase()[..] {
        b"slow" => diagnostics.slow_log(),
        b"large-request" => diagnostics.large_requests(),
        b"large-reply" => diagnostics.large_replies(),
        _ => {
            return error("ERR type should be one of the following: slow, large-request, large-reply").into();
        }
    };
    run(&mut log.lock()).into()
}

fn reset(log: &mut SlowLog) -> Value {
    log.clear();
    Value::OK
}

fn entries(log: &SlowLog, count: &[u8]) -> Value {
    let Some(count @ -1..) = parse_integer(count) else {
        return error("ERR count should be greater than or equal to -1");
    };
    let row = |entry: SlowEntry| {
        Value::Array(vec![
            integer(entry.id),
            integer(entry.time_seconds),
            entry.bytes.map_or(integer(entry.duration.as_micros()), integer),
            Value::Array(entry.arguments.into_iter().map(Value::Bulk).collect()),
            bulk(entry.address.to_string()),
            bulk(&entry.client_name),
        ])
    };
    Value::Array(log.entries().take(usize::try_from(count).unwrap_or(usize::MAX)).map(row).collect())
}
