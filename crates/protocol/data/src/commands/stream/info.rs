//! `XINFO`.

use bytes::Bytes;
use consort_resp::Value;

use super::pending::names;
use super::{Result, Stream, bulk, entry_value, entry_values, id_value};
use crate::collection::stream::{Consumer, Group, Id, StreamMetadata};
use crate::commands::inspect::help;
use crate::commands::{integer, is_word};
use crate::context::Context;
use crate::errors;

/// The entries per radix tree node in Redis, used to emulate its node counts.
const ENTRIES_PER_NODE: u64 = 100;

const DEFAULT_FULL_COUNT: usize = 10;

type Fields = Vec<(&'static str, Value)>;

fn map(fields: Fields) -> Value {
    Value::Map(fields.into_iter().map(|(name, value)| (Value::bulk(name), value)).collect())
}

fn number(number: impl TryInto<i64>) -> Value {
    Value::Integer(number.try_into().unwrap_or(i64::MAX))
}

pub(crate) fn xinfo(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    let subcommand = &arguments[1];
    if is_word(subcommand, "HELP") {
        return Ok(help(
            "XINFO",
            &[
                ("CONSUMERS <key> <groupname>", "Show the consumers of a group."),
                ("GROUPS <key>", "Show the groups of a stream."),
                ("STREAM <key> [FULL [COUNT <count>]]", "Show a summary of a stream, or its full contents."),
            ],
        ));
    }
    let key = &arguments[2];
    let stream = Stream::find(context, key)?.ok_or(errors::NO_SUCH_KEY)?;
    match () {
        () if is_word(subcommand, "GROUPS") => Ok(Value::Array(
            stream.groups().map(|(name, group)| map(group_fields(&stream, name, &group))).collect(),
        )),
        () if is_word(subcommand, "CONSUMERS") => {
            let name = &arguments[3];
            let group = stream.group(name).ok_or_else(|| super::no_group(key, name))?;
            let now_ms = context.wall_clock_ms();
            let consumers = stream.listed_consumers(&group);
            Ok(Value::Array(
                consumers.map(|(name, consumer)| consumer_value(&stream, name, &consumer, now_ms)).collect(),
            ))
        }
        () => Ok(map(match &arguments[3..] {
            [] => summary(context, &stream),
            [word] if is_word(word, "FULL") => full(context, &stream, DEFAULT_FULL_COUNT)?,
            [word, option, count] if is_word(word, "FULL") && is_word(option, "COUNT") => {
                let count = usize::try_from(integer(count)?).unwrap_or(DEFAULT_FULL_COUNT);
                full(context, &stream, if count == 0 { usize::MAX } else { count })?
            }
            _ => return Err(errors::wrong_options(subcommand, "XINFO")),
        })),
    }
}

fn stream_fields(context: &Context<'_>, stream: &Stream<'_>) -> Fields {
    let StreamMetadata { last, deleted, length, added, .. } = stream.metadata;
    let first = stream.entries(Id::FIRST, Id::LAST).next().map_or(Id::FIRST, |(id, _)| id);
    let nodes = length.div_ceil(ENTRIES_PER_NODE);
    let mut fields = vec![
        ("length", number(length)),
        ("radix-tree-keys", number(nodes)),
        ("radix-tree-nodes", number(nodes + 1)),
        ("last-generated-id", id_value(last)),
        ("max-deleted-entry-id", id_value(deleted)),
        ("entries-added", number(added)),
        ("recorded-first-entry-id", id_value(first)),
    ];
    let producers = stream.producer_fields(context.wall_clock_ms());
    fields.extend(producers.into_iter().map(|(name, count)| (name, number(count))));
    fields
}

fn summary(context: &Context<'_>, stream: &Stream<'_>) -> Fields {
    let entry = |entry: Option<_>| entry.map_or(Value::Null, entry_value);
    let mut fields = stream_fields(context, stream);
    fields.push(("groups", number(stream.groups().count())));
    fields.push(("first-entry", entry(stream.entries(Id::FIRST, Id::LAST).next())));
    fields.push(("last-entry", entry(stream.entries_back(Id::FIRST, Id::LAST).next())));
    fields
}

fn full(context: &Context<'_>, stream: &Stream<'_>, limit: usize) -> Result<Fields> {
    // A long consumer name may be repeated in every pending entry.
    for (_, group) in stream.groups() {
        let names = names(stream, &group);
        let pending = stream.pending(&group, Id::FIRST, Id::LAST).take(limit);
        context.reserve(pending.filter_map(|(_, delivery)| Some(names.get(&delivery.consumer)?.len())))?;
    }
    let mut fields = stream_fields(context, stream);
    let entries = stream.entries(Id::FIRST, Id::LAST).take(limit);
    fields.push(("entries", Value::Array(entry_values(context, entries))));
    let group = |(name, group): (&[u8], Group)| {
        let names = names(stream, &group);
        let is_returned = stream.returned(&group);
        let pending = stream.pending(&group, Id::FIRST, Id::LAST).take(limit).map(|(id, delivery)| {
            let name = names.get(&delivery.consumer).copied().unwrap_or_default();
            let at_ms = if is_returned(&delivery) { 0 } else { delivery.at_ms };
            Value::Array(vec![id_value(id), bulk(name), number(at_ms), number(delivery.count)])
        });
        let consumer = |(name, consumer): (&[u8], Consumer)| {
            let owned = stream.pending_of(&consumer, Id::FIRST, Id::LAST).take(limit);
            let owned = owned.filter_map(|id| Some((id, stream.delivery(&group, id)?)));
            let owned = owned.map(|(id, delivery)| {
                Value::Array(vec![id_value(id), number(delivery.at_ms), number(delivery.count)])
            });
            map(vec![
                ("name", bulk(name)),
                ("seen-time", number(consumer.seen_ms)),
                (
                    "active-time",
                    if consumer.active_ms == 0 { Value::Integer(-1) } else { number(consumer.active_ms) },
                ),
                ("pel-count", number(stream.count_pending_of(&consumer))),
                ("pending", Value::Array(owned.collect())),
            ])
        };
        let mut fields = group_fields(stream, name, &group);
        // These are replaced by full lists below.
        fields.retain(|(name, _)| !matches!(*name, "consumers" | "pending"));
        fields.push(("pel-count", number(stream.count_pending(&group))));
        // Left out while it is 0, for clients that predate the field.
        let returned = stream.placeholder(&group).map_or(0, |owner| stream.count_pending_of(&owner));
        fields.extend((returned > 0).then(|| ("nacked-count", number(returned))));
        fields.push(("pending", Value::Array(pending.collect())));
        fields.push(("consumers", Value::Array(stream.listed_consumers(&group).map(consumer).collect())));
        map(fields)
    };
    fields.push(("groups", Value::Array(stream.groups().map(group).collect())));
    Ok(fields)
}

fn group_fields(stream: &Stream<'_>, name: &[u8], group: &Group) -> Fields {
    vec![
        ("name", bulk(name)),
        ("consumers", number(stream.listed_consumers(group).count())),
        ("pending", number(stream.count_pending(group))),
        ("last-delivered-id", id_value(group.last)),
        ("entries-read", group.read.map_or(Value::Null, number)),
        ("lag", number(stream.count_after(group.last))),
    ]
}

fn consumer_value(stream: &Stream<'_>, name: &[u8], consumer: &Consumer, now_ms: u64) -> Value {
    let since = |at_ms: u64| number(now_ms.saturating_sub(at_ms));
    map(vec![
        ("name", bulk(name)),
        ("pending", number(stream.count_pending_of(consumer))),
        ("idle", since(consumer.seen_ms)),
        ("inactive", if consumer.active_ms == 0 { Value::Integer(-1) } else { since(consumer.active_ms) }),
    ])
}
