//! `LATENCY`: the spikes and the per-command distributions that this node has recorded.

use std::fmt::Write as _;

use bytes::Bytes;
use consort_resp::Value;
use consort_state::diagnostics::LatencyHistory;
use consort_types::histogram::Histogram;

use super::subcommand::{Container, row};
use super::{Action, Call, bulk, error, integer, text};

const GRAPH_ROWS: u64 = 4;
const GRAPH_COLUMNS: usize = 80;

pub(super) const LATENCY: Container = Container {
    name: "latency",
    subcommands: &[
        row("doctor", 2, "DOCTOR", "Summarize the latency events.", doctor),
        row("graph", 3, "GRAPH <event>", "Draw the samples of <event>.", graph),
        row(
            "histogram",
            -2,
            "HISTOGRAM [<command> ...]",
            "Return the cumulative distribution of the latencies of these commands, or of all.",
            histogram,
        ),
        row("history", 3, "HISTORY <event>", "Return the samples of <event>.", history),
        row("latest", 2, "LATEST", "Return the latest sample of each event.", latest),
        row(
            "reset",
            -2,
            "RESET [<event> ...]",
            "Forget these events, or all, and return their number.",
            reset,
        ),
    ],
    unsupported: &[],
};

pub(super) fn latency(call: &mut Call<'_>) -> Action {
    LATENCY.run(call)
}

fn named_event(call: &Call<'_>) -> Option<LatencyHistory> {
    call.context.diagnostics.events().lock().0.get(&*call.text(2)).cloned()
}

fn latest(call: &mut Call<'_>) -> Action {
    let row = |(name, history): (&&str, &LatencyHistory)| {
        let (second, ms) = *history.samples.back()?;
        Some(Value::Array(vec![bulk(*name), integer(second), integer(ms), integer(history.max_ms)]))
    };
    Value::Array(call.context.diagnostics.events().lock().0.iter().filter_map(row).collect()).into()
}

fn history(call: &mut Call<'_>) -> Action {
    let samples = named_event(call).unwrap_or_default().samples.into_iter();
    Value::Array(samples.map(|(second, ms)| Value::Array(vec![integer(second), integer(ms)])).collect())
        .into()
}

fn reset(call: &mut Call<'_>) -> Action {
    let (names, events) = (&call.arguments[2..], &mut call.context.diagnostics.events().lock().0);
    let before = events.len();
    events.retain(|event, _| !names.is_empty() && !names.iter().any(|name| name == event));
    integer(before - events.len()).into()
}

fn graph(call: &mut Call<'_>) -> Action {
    let Some(history) = named_event(call) else {
        return error(format!("ERR No samples available for event '{}'", call.text(2))).into();
    };
    let skipped = history.samples.len().saturating_sub(GRAPH_COLUMNS);
    let samples = || history.samples.iter().skip(skipped).map(|(_, ms)| *ms);
    let (low, high) = (samples().min().unwrap_or(0), samples().max().unwrap_or(0));
    let mut out =
        format!("{} - high {high} ms, low {low} ms (all time high {} ms)\n", call.text(2), history.max_ms);
    for row in (0..GRAPH_ROWS).rev() {
        out.extend(samples().map(|ms| if ms * GRAPH_ROWS > high * row { '#' } else { ' ' }));
        out.push('\n');
    }
    text(out).into()
}

fn doctor(call: &mut Call<'_>) -> Action {
    let (threshold, events) =
        (call.context.settings.latency_threshold_ms.get(), &call.context.diagnostics.events().lock().0);
    let mut out = String::new();
    for (name, history) in events {
        let (count, total) =
            (history.samples.len() as u64, history.samples.iter().map(|(_, ms)| ms).sum::<u64>());
        let _ = writeln!(
            out,
            "{name}: {count} spikes, {} ms on average, {} ms at most.",
            total / count,
            history.max_ms
        );
    }
    out.push_str(match (events.is_empty(), threshold) {
        (true, 0) => {
            "The latency monitor is off. Turn it on with CONFIG SET latency-monitor-threshold <ms>.\n"
        }
        (true, _) => "No command has reached latency-monitor-threshold.\n",
        (false, _) => {
            "Times include replication. SLOWLOG GET names the commands; fsync_max_us and leader_changes in \
             INFO consort point to a slow disk or to elections.\n"
        }
    });
    text(out).into()
}

fn histogram(call: &mut Call<'_>) -> Action {
    let names = &call.arguments[2..];
    let is_requested = |command: &str| {
        let container = command.split('|').next().unwrap_or_default();
        let matches =
            |name: &Bytes| [command, container].iter().any(|own| name.eq_ignore_ascii_case(own.as_bytes()));
        names.is_empty() || names.iter().any(matches)
    };
    let commands = call.context.diagnostics.commands().total();
    let timed = commands.used().filter(|(name, totals)| totals.durations.count() > 0 && is_requested(name));
    Value::Map(timed.map(|(name, totals)| (bulk(name), distribution(&totals.durations))).collect()).into()
}

/// Maps powers of two, in microseconds, to the number of calls that took less.
fn distribution(durations: &Histogram) -> Value {
    let (mut buckets, mut before) = (Vec::new(), 0);
    for power in 0..=32 {
        let calls = durations.count_below_power_of_two(power);
        if calls > std::mem::replace(&mut before, calls) {
            buckets.push((integer(1u64 << power), integer(calls)));
        }
    }
    Value::Map(vec![
        (bulk("calls"), integer(durations.count())),
        (bulk("histogram_usec"), Value::Map(buckets)),
    ])
}
