//! Pending entries: `XPENDING`, `XCLAIM` and `XAUTOCLAIM`.

use std::collections::BTreeMap;

use bytes::Bytes;
use consort_resp::Value;

use super::group::GroupEdit;
use super::{Entry, MAX_DELIVERIES, Result, Stream, bulk, delivery_budget, entry_values, id, id_value};
use crate::collection::stream::{Delivery, Group, Id};
use crate::commands::{integer, is_word};
use crate::context::Context;
use crate::errors;
use crate::number::parse_integer;

/// `XAUTOCLAIM` scans at most this many pending entries per unit of `COUNT`.
const SCAN_FACTOR: usize = 10;
/// The largest `COUNT` that Redis accepts.
const MAX_COUNT: usize = i64::MAX as usize / 16;

pub(super) fn names<'a>(stream: &Stream<'a>, group: &Group) -> BTreeMap<u64, &'a [u8]> {
    stream.listed_consumers(group).map(|(name, consumer)| (consumer.number, name)).collect()
}

pub(crate) fn xpending(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    let filter = match arguments.len() {
        3 => None,
        6.. => Some(PendingFilter::parse(&arguments[3..])?),
        _ => return Err(errors::SYNTAX),
    };
    let (key, name) = (&arguments[1], &arguments[2]);
    let found = Stream::find(context, key)?.and_then(|stream| Some((stream.group(name)?, stream)));
    let (group, stream) = found.ok_or_else(|| super::no_key_or_group(key, name, ""))?;
    match filter {
        None => Ok(summary(&stream, &group)),
        Some(filter) => filter.reply(context, &stream, &group),
    }
}

fn summary(stream: &Stream<'_>, group: &Group) -> Value {
    let count = stream.count_pending(group);
    let Some((first, _)) = stream.pending(group, Id::FIRST, Id::LAST).next() else {
        return Value::Array(vec![Value::Integer(0), Value::Null, Value::Null, Value::NullArray]);
    };
    let last = stream.last_pending(group).unwrap_or(first);
    let consumers = Vec::from_iter(stream.listed_consumers(group));
    // Counting for a consumer takes two searches, which cost more than a few entries.
    let owners = (count < 8 * consumers.len()).then(|| {
        let mut owners = BTreeMap::new();
        for (_, delivery) in stream.pending(group, Id::FIRST, Id::LAST) {
            *owners.entry(delivery.consumer).or_default() += 1;
        }
        owners
    });
    let consumers = consumers
        .into_iter()
        .map(|(name, consumer)| match &owners {
            Some(owners) => (name, owners.get(&consumer.number).copied().unwrap_or(0)),
            None => (name, stream.count_pending_of(&consumer)),
        })
        .filter(|(_, count)| *count > 0)
        .map(|(name, count)| Value::Array(vec![bulk(name), Value::bulk(count.to_string())]));
    let consumers = Value::Array(consumers.collect());
    Value::Array(vec![Value::Integer(count as i64), id_value(first), id_value(last), consumers])
}

/// `[IDLE min-idle-time] start end count [consumer]`
struct PendingFilter<'k> {
    idle_ms: u64,
    start: Id,
    end: Id,
    count: usize,
    consumer: Option<&'k Bytes>,
}

impl<'k> PendingFilter<'k> {
    fn parse(mut arguments: &'k [Bytes]) -> Result<PendingFilter<'k>> {
        let mut idle = None;
        if is_word(&arguments[0], "IDLE") {
            idle = Some(&arguments[1]);
            arguments = &arguments[2..];
        }
        let (start, end, count, consumer) = match arguments {
            [start, end, count] => (start, end, count, None),
            [start, end, count, consumer] => (start, end, count, Some(consumer)),
            _ => return Err(errors::SYNTAX),
        };
        let idle_ms = idle.map_or(Ok(0), |idle| integer(idle))?.max(0) as u64;
        let count = integer(count)?.max(0) as usize;
        Ok(PendingFilter { idle_ms, start: id::start(start)?, end: id::end(end)?, count, consumer })
    }

    fn reply(&self, context: &Context<'_>, stream: &Stream<'_>, group: &Group) -> Result {
        let now_ms = context.wall_clock_ms();
        let is_returned = stream.returned(group);
        let is_idle = |(_, delivery): &(Id, Delivery)| {
            is_returned(delivery) || now_ms.saturating_sub(delivery.at_ms) >= self.idle_ms
        };
        let found: Vec<(Id, Delivery)> = match self.consumer {
            None => stream.pending(group, self.start, self.end).filter(is_idle).take(self.count).collect(),
            Some(name) => {
                let owned = stream
                    .consumer(group, name)
                    .map(|consumer| stream.pending_of(&consumer, self.start, self.end));
                let deliveries =
                    owned.into_iter().flatten().filter_map(|id| Some((id, stream.delivery(group, id)?)));
                deliveries.filter(is_idle).take(self.count).collect()
            }
        };
        let names = if found.is_empty() { BTreeMap::new() } else { names(stream, group) };
        let name = |delivery: &Delivery| names.get(&delivery.consumer).copied().unwrap_or_default();
        // A long consumer name may be repeated in every row.
        context.reserve(found.iter().map(|(_, delivery)| name(delivery).len()))?;
        let row = |(id, delivery): (Id, Delivery)| {
            Value::Array(vec![
                id_value(id),
                bulk(name(&delivery)),
                Value::Integer(if is_returned(&delivery) {
                    -1
                } else {
                    now_ms.saturating_sub(delivery.at_ms) as i64
                }),
                Value::Integer(delivery.count as i64),
            ])
        };
        Ok(Value::Array(found.into_iter().map(row).collect()))
    }
}

#[derive(Default)]
struct ClaimOptions {
    at_ms: Option<u64>,
    retry_count: Option<u64>,
    last: Option<Id>,
    force: bool,
    only_ids: bool,
}

impl ClaimOptions {
    fn parse(arguments: &[Bytes], now_ms: u64) -> Result<ClaimOptions> {
        let mut claim = ClaimOptions::default();
        let mut options = arguments.iter();
        while let Some(option) = options.next() {
            let has_value = ["IDLE", "TIME", "RETRYCOUNT", "LASTID"].iter().any(|word| is_word(option, word));
            if has_value && options.as_slice().is_empty() {
                return Err(errors::unknown_claim_option(option));
            }
            let mut next = |name: &str| {
                let number = options.next().and_then(|number| parse_integer(number));
                number.ok_or_else(|| errors::invalid_claim_argument(&format!("{name} option"), "xclaim"))
            };
            match () {
                () if is_word(option, "FORCE") => claim.force = true,
                () if is_word(option, "JUSTID") => claim.only_ids = true,
                // A delivery time in the future or before 1970 becomes now.
                () if is_word(option, "IDLE") => {
                    let idle_ms = next("IDLE")?;
                    let at_ms = u64::try_from(idle_ms).ok().and_then(|idle_ms| now_ms.checked_sub(idle_ms));
                    claim.at_ms = Some(at_ms.unwrap_or(now_ms));
                }
                () if is_word(option, "TIME") => {
                    claim.at_ms =
                        Some(u64::try_from(next("TIME")?).map_or(now_ms, |at_ms| at_ms.min(now_ms)));
                }
                () if is_word(option, "RETRYCOUNT") => {
                    claim.retry_count = u64::try_from(next("RETRYCOUNT")?).ok();
                }
                () if is_word(option, "LASTID") => {
                    claim.last = Some(id::parse(options.next().ok_or(errors::SYNTAX)?, 0)?);
                }
                () => return Err(errors::unknown_claim_option(option)),
            }
        }
        Ok(claim)
    }
}

struct Claimer<'a, 'k> {
    group: GroupEdit<'a, 'k>,
    consumer: u64,
    now_ms: u64,
    idle_ms: u64,
    claim: ClaimOptions,
    claimed: Vec<Entry<'a>>,
}

#[derive(PartialEq)]
enum Outcome {
    Claimed,
    /// Not pending, or not idle for long enough.
    Skipped,
    /// The entry no longer exists and was removed from the pending list.
    Deleted,
}

impl<'a> Claimer<'a, '_> {
    fn try_claim(&mut self, id: Id) -> Outcome {
        let previous = self.group.delivery(id);
        let Some(packed) = self.group.stream.entry(id) else {
            return if self.group.release(id) { Outcome::Deleted } else { Outcome::Skipped };
        };
        let delivery_count = match previous {
            None if !self.claim.force => return Outcome::Skipped,
            None => 1,
            Some(previous)
                if self.now_ms.saturating_sub(previous.at_ms) < self.idle_ms
                    && !self.group.stream.returned(&self.group.group)(&previous) =>
            {
                return Outcome::Skipped;
            }
            Some(previous) => previous.count,
        };
        let delivery_count =
            self.claim.retry_count.unwrap_or(delivery_count.saturating_add((!self.claim.only_ids).into()));
        let at_ms = self.claim.at_ms.unwrap_or(self.now_ms);
        self.group.deliver(id, Delivery { consumer: self.consumer, at_ms, count: delivery_count });
        self.claimed.push((id, packed));
        Outcome::Claimed
    }

    fn finish(mut self, context: &mut Context<'a>, name: &Bytes) -> Result {
        if !self.claimed.is_empty() {
            self.group.consumer(name, self.now_ms, true);
        }
        self.group.finish(context)?;
        let claimed = self.claimed.into_iter();
        Ok(Value::Array(match self.claim.only_ids {
            true => claimed.map(|(id, _)| id_value(id)).collect(),
            false => entry_values(context, claimed),
        }))
    }
}

fn idle_ms(context: &Context<'_>, argument: &Bytes) -> Result<u64> {
    let idle_ms = parse_integer(argument)
        .ok_or_else(|| errors::invalid_claim_argument("min-idle-time", context.name))?;
    Ok(idle_ms.max(0) as u64)
}

pub(crate) fn xclaim(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    let (key, name, consumer) = (&arguments[1], &arguments[2], &arguments[3]);
    let group = GroupEdit::open(context, key, name)?;
    let mut group = group.ok_or_else(|| super::no_key_or_group(key, name, ""))?;
    let (idle_ms, now_ms) = (idle_ms(context, &arguments[4])?, context.wall_clock_ms());
    let ids: Vec<Id> = arguments[5..].iter().map_while(|id| id::parse(id, 0).ok()).collect();
    let claim = ClaimOptions::parse(&arguments[5 + ids.len()..], now_ms)?;
    group.group.last = group.group.last.max(claim.last.unwrap_or_default());
    let number = group.consumer(consumer, now_ms, false).number;
    let mut claimer = Claimer { group, consumer: number, now_ms, idle_ms, claim, claimed: Vec::new() };
    for id in ids {
        claimer.try_claim(id);
    }
    claimer.finish(context, consumer)
}

pub(crate) fn xautoclaim(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    let (key, name, consumer) = (&arguments[1], &arguments[2], &arguments[3]);
    let (idle_ms, now_ms) = (idle_ms(context, &arguments[4])?, context.wall_clock_ms());
    let start = id::start(&arguments[5])?;
    let (mut count, mut claim) = (100, ClaimOptions::default());
    let mut options = arguments[6..].iter();
    while let Some(option) = options.next() {
        match () {
            () if is_word(option, "COUNT") => {
                let number = options.next().ok_or(errors::SYNTAX)?;
                let number = parse_integer(number).and_then(|number| usize::try_from(number).ok());
                let number = number.filter(|number| (1..=MAX_COUNT).contains(number));
                count = number.ok_or(errors::COUNT_ABOVE_ZERO)?.min(MAX_DELIVERIES);
            }
            () if is_word(option, "JUSTID") => claim.only_ids = true,
            () => return Err(errors::SYNTAX),
        }
    }
    let group = GroupEdit::open(context, key, name)?;
    let mut group = group.ok_or_else(|| super::no_key_or_group(key, name, ""))?;
    let number = group.consumer(consumer, now_ms, false).number;
    let pending = group.stream.pending(&group.group, start, Id::LAST);
    let mut claimer = Claimer { group, consumer: number, now_ms, idle_ms, claim, claimed: Vec::new() };
    let (mut deleted, mut next) = (Vec::new(), Id::FIRST);
    let mut is_in_budget = delivery_budget();
    for (scanned, (id, _)) in pending.enumerate() {
        let is_full = !claimer.claim.only_ids && !is_in_budget(claimer.group.stream.entry(id));
        if is_full || claimer.claimed.len() + deleted.len() == count || scanned == count * SCAN_FACTOR {
            next = id;
            break;
        }
        if claimer.try_claim(id) == Outcome::Deleted {
            deleted.push(id_value(id));
        }
    }
    let claimed = claimer.finish(context, consumer)?;
    Ok(Value::Array(vec![id_value(next), claimed, Value::Array(deleted)]))
}
