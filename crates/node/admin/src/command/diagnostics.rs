//! `MEMORY` and `MODULE`.

use consort_resp::Value;

use super::process::process;
use super::subcommand::{Container, Subcommand, row};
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

const NO_MODULES: &str = "Consort has no modules";

pub(super) const MODULE: Container = Container {
    name: "module",
    subcommands: &[row("list", 2, "LIST", "Return an empty list.", |_| Value::Array(Vec::new()).into())],
    unsupported: &[("load", NO_MODULES), ("loadex", NO_MODULES), ("unload", NO_MODULES)],
};

pub(super) fn module(call: &mut Call<'_>) -> Action {
    MODULE.run(call)
}
