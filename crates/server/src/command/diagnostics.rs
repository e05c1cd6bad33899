//! `MEMORY`, `SLOWLOG` and `LATENCY`. The last two record nothing yet and return empty lists, as Redis does
//! when recording is off.

use consort_resp::Value;

use super::process::process;
use super::subcommand::{Container, Subcommand};
use super::{Action, Call, integer, map, text};

pub(super) const MEMORY: Container = Container {
    name: "memory",
    subcommands: &[
        Subcommand {
            name: "doctor",
            arity: 2,
            usage: "DOCTOR",
            about: "Return a report of memory problems.",
            run: |_| {
                text(
                    "Memory is used mainly by keys, values and the output buffers of slow clients; see \
                     INFO memory.",
                )
                .into()
            },
        },
        Subcommand {
            name: "purge",
            arity: 2,
            usage: "PURGE",
            about: "Do nothing: the allocator releases memory automatically.",
            run: |_| Value::OK.into(),
        },
        Subcommand {
            name: "stats",
            arity: 2,
            usage: "STATS",
            about: "Return memory usage statistics.",
            run: memory_stats,
        },
    ],
    unsupported: &[("malloc-stats", "allocator statistics are not collected")],
};

pub(super) fn memory(call: &mut Call<'_>) -> Action {
    MEMORY.run(call)
}

fn memory_stats(call: &mut Call<'_>) -> Action {
    let (process, state) = (process(), call.context.cluster.state());
    let (keys, bytes) =
        state.statuses().fold((0, 0), |(keys, bytes), status| (keys + status.keys, bytes + status.bytes));
    map([
        ("peak.allocated", integer(process.peak_bytes)),
        ("total.allocated", integer(process.resident_bytes)),
        ("keys.count", integer(keys)),
        ("keys.bytes-per-key", integer(bytes.checked_div(keys).unwrap_or(0))),
        ("dataset.bytes", integer(bytes)),
        ("overhead.total", integer(process.resident_bytes.saturating_sub(bytes))),
    ])
    .into()
}

pub(super) const SLOWLOG: Container = Container {
    name: "slowlog",
    subcommands: &[
        Subcommand {
            name: "get",
            arity: -2,
            usage: "GET [<count>]",
            about: "Return the slow log, which is always empty.",
            run: |_| Value::Array(Vec::new()).into(),
        },
        Subcommand {
            name: "len",
            arity: 2,
            usage: "LEN",
            about: "Return the length of the slow log.",
            run: |_| Value::Integer(0).into(),
        },
        Subcommand {
            name: "reset",
            arity: 2,
            usage: "RESET",
            about: "Reset the slow log.",
            run: |_| Value::OK.into(),
        },
    ],
    unsupported: &[],
};

pub(super) fn slowlog(call: &mut Call<'_>) -> Action {
    SLOWLOG.run(call)
}

const NOT_RECORDED: &str = "latencies are not recorded";

pub(super) const LATENCY: Container = Container {
    name: "latency",
    subcommands: &[
        Subcommand {
            name: "latest",
            arity: 2,
            usage: "LATEST",
            about: "Return the latest latency samples. None are recorded.",
            run: |_| Value::Array(Vec::new()).into(),
        },
        Subcommand {
            name: "reset",
            arity: -2,
            usage: "RESET [<event> ...]",
            about: "Reset latency data and return the number of events reset, which is always 0.",
            run: |_| Value::Integer(0).into(),
        },
    ],
    unsupported: &[
        ("doctor", NOT_RECORDED),
        ("graph", NOT_RECORDED),
        ("histogram", NOT_RECORDED),
        ("history", NOT_RECORDED),
    ],
};

pub(super) fn latency(call: &mut Call<'_>) -> Action {
    LATENCY.run(call)
}
