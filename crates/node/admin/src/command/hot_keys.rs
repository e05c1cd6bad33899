//! `HOTKEYS`, as in Redis 8.6: the keys that use most of this node's processor time and client traffic.

use std::collections::BTreeSet;

use bytes::Bytes;
use consort_data::slot::SLOTS;
use consort_process::clock::{monotonic_ms, wall_clock_ms};
use consort_resp::Value;
use consort_state::diagnostics::load::hot_keys::{HotKeys, Metric};
use consort_state::diagnostics::load::{MAX_RANKED, top};

use super::load::{in_range, reader, slot};
use super::process::process;
use super::subcommand::{Container, row};
use super::{Action, Call, error, integer, map, syntax_error};

const MAX_SECONDS: u64 = 1_000_000;

pub(super) const HOTKEYS: Container = Container {
    name: "hotkeys",
    subcommands: &[
        row("get", 2, "GET", "Return the results of the current or last session.", get),
        row("reset", 2, "RESET", "Forget the results of a stopped session.", reset),
        row(
            "start",
            -2,
            "START METRICS <count> [CPU] [NET] [COUNT <keys>] [DURATION <seconds>] [SAMPLE <ratio>] \
             [SLOTS <count> <slot> ...]",
            "Begin a session that ranks keys by processor time or by bytes.",
            |call| start(call).into(),
        ),
        row("stop", 2, "STOP", "End the session and keep its results.", stop),
    ],
    unsupported: &[],
};

pub(super) fn hotkeys(call: &mut Call<'_>) -> Action {
    HOTKEYS.run(call)
}

fn is_active(session: &HotKeys) -> bool {
    monotonic_ms() < session.ends_ms
}

fn process_seconds() -> [f64; 2] {
    let process = process();
    [process.user_seconds, process.system_seconds]
}

fn start(call: &Call<'_>) -> Result<Value, Value> {
    let new = parse(call);
    call.context.diagnostics.load().with_hot_keys(|session| {
        if session.as_ref().is_some_and(is_active) {
            return Err(error("ERR hotkey tracking session already in progress"));
        }
        *session = Some(new?);
        Ok(Value::OK)
    })
}

fn parse(call: &Call<'_>) -> Result<HotKeys, Value> {
    let ([_, _, _, count, rest @ ..], true) = (call.arguments, call.is(2, "metrics")) else {
        return Err(error("ERR METRICS parameter is required"));
    };
    let mut session = HotKeys {
        count: top::DEFAULT_COUNT,
        sample_ratio: 1,
        started_wall_ms: wall_clock_ms(),
        started_ms: monotonic_ms(),
        ends_ms: u64::MAX,
        process_seconds: process_seconds(),
        ..HotKeys::default()
    };
    let (metrics, mut rest) = rest
        .split_at_checked(in_range("METRICS count", count, 1..=2)? as usize)
        .ok_or_else(|| error("ERR METRICS count does not match number of metric types provided"))?;
    for name in metrics {
        match &name.to_ascii_lowercase()[..] {
            b"cpu" if !session.processor.is_tracked => session.processor.is_tracked = true,
            b"net" if !session.network.is_tracked => session.network.is_tracked = true,
            _ => return Err(error("ERR METRICS takes CPU and NET, each at most once")),
        }
    }
    while let [option, value, later @ ..] = rest {
        rest = later;
        match &option.to_ascii_lowercase()[..] {
            b"count" => session.count = in_range("COUNT", value, 1..=MAX_RANKED as u64)? as usize,
            b"sample" => session.sample_ratio = in_range("SAMPLE ratio", value, 1..=i32::MAX as u64)?,
            b"duration" => {
                session.ends_ms = match in_range("DURATION", value, 0..=MAX_SECONDS)? {
                    0 => u64::MAX,
                    seconds => session.started_ms + seconds * 1000,
                }
            }
            b"slots" if call.context.config.is_standalone => {
                return Err(error("ERR SLOTS parameter cannot be used in non-cluster mode"));
            }
            b"slots" if session.slots.is_empty() => session.slots = take_slots(value, &mut rest)?,
            _ => return Err(syntax_error()),
        }
    }
    if rest.is_empty() { Ok(session) } else { Err(syntax_error()) }
}

fn take_slots(count: &[u8], rest: &mut &[Bytes]) -> Result<BTreeSet<u16>, Value> {
    let count = in_range("SLOTS count", count, 1..=SLOTS.into())? as usize;
    let words = rest.split_off(..count).ok_or_else(|| error("ERR not enough slot numbers provided"))?;
    let slots = words.iter().map(|word| slot(word)).collect::<Result<BTreeSet<_>, _>>()?;
    if slots.len() == count { Ok(slots) } else { Err(error("ERR duplicate slot number")) }
}

fn stop(call: &mut Call<'_>) -> Action {
    call.context.diagnostics.load().with_hot_keys(|session| match session {
        Some(session) if is_active(session) => {
            session.ends_ms = monotonic_ms();
            Value::OK.into()
        }
        _ => Value::Null.into(),
    })
}

fn reset(call: &mut Call<'_>) -> Action {
    call.context.diagnostics.load().with_hot_keys(|session| {
        if session.as_ref().is_some_and(is_active) {
            return error("ERR hotkey tracking session in progress, stop tracking first").into();
        }
        *session = None;
        Value::OK.into()
    })
}

fn get(call: &mut Call<'_>) -> Action {
    let Some(session) = call.context.diagnostics.load().with_hot_keys(|it| it.clone()) else {
        return Value::Null.into();
    };
    let (state, reader) = (call.context.cluster.state(), reader(call));
    let keys = |metric: &Metric, unit: u64| {
        let shown =
            metric.keys.sorted().filter(|(it, _)| reader.may_see(it) && it.may_reach(state.myself, &state));
        let pairs = shown.filter_map(|(key, amount)| {
            Some([Value::bulk(key.name()?.1.to_vec()), integer(amount.div_ceil(unit))])
        });
        Value::Array(pairs.take(session.count).flatten().collect())
    };
    let HotKeys { processor, network, sample_ratio: ratio, .. } = &session;
    let (has_slots, seconds) = (!session.slots.is_empty(), process_seconds());
    let used_ms = |kind: usize| integer(((seconds[kind] - session.process_seconds[kind]) * 1e3) as u64);
    let (selected_us, selected_bytes) = (processor.in_selected_slots / 1000, network.in_selected_slots);
    let fields = [
        (true, "tracking-active", integer(is_active(&session))),
        (true, "sample-ratio", integer(*ratio)),
        (true, "selected-slots", slot_ranges(&session.slots)),
        (has_slots && *ratio > 1, "sampled-commands-selected-slots-us", integer(selected_us / ratio)),
        (has_slots, "all-commands-selected-slots-us", integer(selected_us)),
        (true, "all-commands-all-slots-us", integer(processor.total / 1000)),
        (
            has_slots && *ratio > 1,
            "net-bytes-sampled-commands-selected-slots",
            integer(selected_bytes / ratio),
        ),
        (has_slots, "net-bytes-all-commands-selected-slots", integer(selected_bytes)),
        (true, "net-bytes-all-commands-all-slots", integer(network.total)),
        (true, "collection-start-time-unix-ms", integer(session.started_wall_ms)),
        (true, "collection-duration-ms", integer(session.ends_ms.min(monotonic_ms()) - session.started_ms)),
        (processor.is_tracked, "total-cpu-time-user-ms", used_ms(0)),
        (processor.is_tracked, "total-cpu-time-sys-ms", used_ms(1)),
        (network.is_tracked, "total-net-bytes", integer(selected_bytes)),
        (processor.is_tracked, "by-cpu-time-us", keys(processor, 1000)),
        (network.is_tracked, "by-net-bytes", keys(network, 1)),
    ];
    let shown = fields.into_iter().filter_map(|(is_shown, name, value)| is_shown.then_some((name, value)));
    Value::Array(vec![map(shown)]).into()
}

/// Every node serves all slots.
fn slot_ranges(slots: &BTreeSet<u16>) -> Value {
    let slots: Vec<u16> =
        if slots.is_empty() { (0..SLOTS).collect() } else { slots.iter().copied().collect() };
    let ends =
        |run: &[u16]| Value::Array(run[..1].iter().chain(run[1..].last()).map(|it| integer(*it)).collect());
    Value::Array(slots.chunk_by(|one, next| one + 1 == *next).map(ends).collect())
}
