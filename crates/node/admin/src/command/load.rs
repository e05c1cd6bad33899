//! The arguments of `CONSORT TOP` and `CLUSTER SLOT-STATS`, for which the server asks all nodes.

use std::ops::RangeInclusive;

use consort_data::Command;
use consort_data::slot::SLOTS;
use consort_resp::Value;
use consort_state::diagnostics::load::{MAX_RANKED, Reader, top};

use super::cluster_replies::primary_of;
use super::{Action, Call, error, syntax_error};
use crate::operation::{LoadQuery, SLOT_METRICS, SlotStats, number};

pub(super) fn in_range(name: &str, digits: &[u8], range: RangeInclusive<u64>) -> Result<u64, Value> {
    let refusal = || error(format!("ERR {name} must be between {} and {}", range.start(), range.end()));
    number(digits).filter(|number| range.contains(number)).ok_or_else(refusal)
}

pub(super) fn slot(digits: &[u8]) -> Result<u16, Value> {
    let slot = number(digits).filter(|slot| *slot < SLOTS.into());
    slot.map(|slot| slot as u16).ok_or_else(|| error("ERR Invalid or out of range slot"))
}

pub(super) fn reader(call: &Call<'_>) -> Reader {
    let (command, user) = (Command::lookup(&call.arguments[0]), call.session.user.clone());
    Reader { patterns: command.map_or(Vec::new(), |it| user.readable_patterns(it, call.arguments)), user }
}

pub(super) fn top(call: &mut Call<'_>) -> Action {
    let count = match &call.arguments[2..] {
        [] => Ok(top::DEFAULT_COUNT as u64),
        [_, count] if call.is(2, "count") => in_range("COUNT", count, 1..=MAX_RANKED as u64),
        _ => Err(syntax_error()),
    };
    let query = |count| LoadQuery::Top { count: count as usize, reader: reader(call) };
    count.map(query).map_or_else(Action::from, Action::Load)
}

pub(super) fn slot_stats(call: &mut Call<'_>) -> Action {
    parse_slot_stats(call).map(LoadQuery::Slots).map_or_else(Action::from, Action::Load)
}

/// Covers the slots of this node's shard, because cluster clients join the replies of all primaries.
fn parse_slot_stats(call: &Call<'_>) -> Result<SlotStats, Value> {
    let state = call.context.cluster.state();
    let ranges = state.ranges();
    let primary = primary_of(&ranges, state.myself).unwrap_or(state.myself);
    let own = ranges.iter().filter(|range| range.owner == primary).flat_map(|range| range.first..=range.last);
    let mut query =
        SlotStats { slots: own.collect(), database: call.session.database(), ..SlotStats::default() };
    match &call.arguments[3..] {
        [first, last] if call.is(2, "slotsrange") => {
            let (first, last) = (slot(first)?, slot(last)?);
            if first > last {
                return Err(error(format!(
                    "ERR Start slot number {first} is greater than end slot number {last}"
                )));
            }
            query.slots.retain(|slot| (first..=last).contains(slot));
        }
        [_, options @ ..] if call.is(2, "orderby") => {
            let metric = SLOT_METRICS.iter().position(|name| call.is(3, name));
            query.order_by = Some(metric.ok_or_else(|| error("ERR Unrecognized sort metric for ORDERBY."))?);
            let (mut options, mut has_direction) = (options.iter(), false);
            while let Some(option) = options.next() {
                match &option.to_ascii_lowercase()[..] {
                    b"limit" if query.limit.is_none() => {
                        let limit = options.next().ok_or_else(syntax_error)?;
                        query.limit = Some(in_range("LIMIT", limit, 1..=SLOTS.into())? as usize);
                    }
                    word @ (b"asc" | b"desc") if !has_direction => {
                        (has_direction, query.is_ascending) = (true, word == b"asc");
                    }
                    _ => return Err(syntax_error()),
                }
            }
        }
        _ => return Err(syntax_error()),
    }
    Ok(query)
}
