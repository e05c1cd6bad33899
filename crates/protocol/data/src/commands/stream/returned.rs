//! `XNACK`, which returns pending entries to their group.
//!
//! Every stored delivery has a consumer, so these belong to [`RETURNED_CONSUMER`], which replies do not show.
//! Their delivery time is a small rising number: they are claimed first, in the order of their return.

use bytes::Bytes;
use consort_resp::Value;

use super::group::GroupEdit;
use super::{Result, Stream, id};
use crate::collection::stream::{Consumer, Delivery, Group, Id};
use crate::commands::{integer, is_word};
use crate::context::Context;
use crate::errors::sanitized;
use crate::number::parse_integer;
use crate::rdb::RETURNED_CONSUMER;

impl<'a> Stream<'a> {
    /// The consumers that replies list.
    pub fn listed_consumers(&self, group: &Group) -> impl Iterator<Item = (&'a [u8], Consumer)> + use<'a> {
        self.consumers(group).filter(|(name, _)| *name != RETURNED_CONSUMER.as_bytes())
    }

    /// The owner of the returned entries.
    pub fn placeholder(&self, group: &Group) -> Option<Consumer> {
        self.consumer(group, RETURNED_CONSUMER.as_bytes())
    }

    /// A test for deliveries that were returned.
    pub fn returned(&self, group: &Group) -> impl Fn(&Delivery) -> bool + use<> {
        let number = self.placeholder(group).map(|consumer| consumer.number);
        move |delivery| number == Some(delivery.consumer)
    }
}

struct Options {
    ids: Vec<Id>,
    retry_count: Option<u64>,
    force: bool,
}

impl Options {
    /// `IDS numids id ... [RETRYCOUNT count] [FORCE]`, in any order.
    fn parse(mut rest: &[Bytes]) -> Result<Options> {
        let (mut ids, mut retry_count, mut force) = (None, None, false);
        while let [word, after @ ..] = rest {
            rest = match after {
                [count, after @ ..] if is_word(word, "IDS") => {
                    let count = parse_integer(count).filter(|count| *count > 0);
                    let count = count.ok_or_else(|| Value::error("ERR numids must be a positive integer"))?;
                    let parts = after.split_at_checked(count as usize);
                    let (given, after) =
                        parts.ok_or_else(|| Value::error("ERR number of IDs doesn't match numids"))?;
                    ids = Some(given);
                    after
                }
                [count, after @ ..] if is_word(word, "RETRYCOUNT") => {
                    let negative = |_| Value::error("ERR Invalid RETRYCOUNT value, must be >= 0");
                    retry_count = Some(u64::try_from(integer(count)?).map_err(negative)?);
                    after
                }
                _ if is_word(word, "FORCE") => {
                    force = true;
                    after
                }
                _ => {
                    return Err(Value::error(format!("ERR Unrecognized XNACK option '{}'", sanitized(word))));
                }
            };
        }
        let ids = ids.ok_or_else(|| Value::error("ERR syntax error, expected IDS keyword"))?;
        Ok(Options { ids: ids.iter().map(|id| id::parse(id, 0)).collect::<Result<_>>()?, retry_count, force })
    }
}

pub(crate) fn xnack(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    let (key, name, mode) = (&arguments[1], &arguments[2], &arguments[3]);
    let group = GroupEdit::open(context, key, name)?;
    let mut group = group.ok_or_else(|| super::no_key_or_group(key, name, ""))?;
    let new_count: fn(u64) -> u64 = match () {
        () if is_word(mode, "SILENT") => |count| count.saturating_sub(1),
        () if is_word(mode, "FAIL") => |count| count,
        () if is_word(mode, "FATAL") => |_| u64::MAX,
        () => return Err(Value::error("ERR mode must be SILENT, FAIL, or FATAL")),
    };
    let Options { ids, retry_count, force } = Options::parse(&arguments[4..])?;
    let consumer = group.consumer(RETURNED_CONSUMER.as_bytes(), context.wall_clock_ms(), false).number;
    let mut returned = 0;
    for id in ids {
        let count = match group.delivery(id) {
            Some(delivery) => delivery.count,
            None if force && group.stream.entry(id).is_some() => 0,
            None => continue,
        };
        let at_ms = group.new_number();
        group.deliver(id, Delivery { consumer, at_ms, count: retry_count.unwrap_or(new_count(count)) });
        returned += 1;
    }
    if returned > 0 {
        group.finish(context)?;
    }
    Ok(Value::Integer(returned))
}
