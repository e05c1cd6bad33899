//! `XREAD` and `XREADGROUP`. With `BLOCK` each is a single try here; who waits is told when there may be something ([`news`]).
//!
//! An `XREAD` takes nothing away, so all that wait for a stream are told of an entry; of those that read for a group as many are as there are
//! entries. `$` is what the stream had when the command came: the server has it [settled](settled) before the first try.

use bytes::Bytes;
use consort_resp::Value;

use super::group::Reading;
use super::{Entry, MOST_AT_ONCE, Result, Stream, entry_value, has_room, id, id_value};
use crate::collection::Kind;
use crate::collection::stream::{Delivery, Id};
use crate::commands::blocking::Blocking;
use crate::commands::{integer, is_word};
use crate::context::Context;
use crate::number::parse_integer;
use crate::route::Places;
use crate::view::{Found, View};
use crate::{Command, Table, errors};

/// What such a command says.
pub(crate) struct Read<'k> {
    /// No more entries of each stream.
    count: usize,
    /// How long it waits, in milliseconds; `Some(None)`: without end.
    block: Option<Option<u64>>,
    /// What is given counts as acknowledged.
    acknowledges: bool,
    /// The group and the consumer.
    group: Option<(&'k Bytes, &'k Bytes)>,
    keys: &'k [Bytes],
    ids: &'k [Bytes],
}

impl<'k> Read<'k> {
    pub fn parse(arguments: &'k [Bytes], of_group: bool) -> Result<Read<'k>> {
        let mut read =
            Read { count: usize::MAX, block: None, acknowledges: false, group: None, keys: &[], ids: &[] };
        let mut rest = &arguments[1..];
        while let Some((word, after)) = rest.split_first() {
            rest = after;
            match () {
                () if is_word(word, "BLOCK") && !rest.is_empty() => {
                    let timeout = parse_integer(&rest[0]).ok_or(errors::BLOCK_NOT_INTEGER)?;
                    let timeout = u64::try_from(timeout).map_err(|_| errors::TIMEOUT_NEGATIVE)?;
                    read.block = Some(Some(timeout).filter(|timeout| *timeout > 0));
                    rest = &rest[1..];
                }
                () if is_word(word, "COUNT") && !rest.is_empty() => {
                    let count = integer(&rest[0])?.max(0) as usize;
                    read.count = if count == 0 { usize::MAX } else { count };
                    rest = &rest[1..];
                }
                () if is_word(word, "STREAMS") && !rest.is_empty() => {
                    if !rest.len().is_multiple_of(2) {
                        return Err(errors::unbalanced_streams(if of_group {
                            "xreadgroup"
                        } else {
                            "xread"
                        }));
                    }
                    (read.keys, read.ids) = rest.split_at(rest.len() / 2);
                    break;
                }
                () if is_word(word, "GROUP") && rest.len() >= 2 => {
                    if !of_group {
                        return Err(errors::GROUP_FOR_XREAD);
                    }
                    read.group = Some((&rest[0], &rest[1]));
                    rest = &rest[2..];
                }
                () if is_word(word, "NOACK") => {
                    if !of_group {
                        return Err(errors::NOACK_FOR_XREAD);
                    }
                    read.acknowledges = true;
                }
                () => return Err(errors::SYNTAX),
            }
        }
        match () {
            () if read.keys.is_empty() => Err(errors::SYNTAX),
            () if of_group && read.group.is_none() => Err(errors::GROUP_MISSING),
            () => Ok(read),
        }
    }

    fn streams(&self) -> impl Iterator<Item = (&'k Bytes, &'k Bytes)> + use<'k> {
        self.keys.iter().zip(self.ids)
    }
}

/// Where the keys of such a command stand; none, if it is wrong, which it says itself.
pub(crate) fn places(arguments: &[Bytes]) -> Places {
    let of_group = arguments[0].eq_ignore_ascii_case(b"xreadgroup");
    let count = Read::parse(arguments, of_group).map_or(0, |read| read.keys.len());
    let first = arguments.len() - 2 * count;
    (first..first + count).collect()
}

pub(crate) fn xread<'a>(context: &mut Context<'a>, arguments: &[Bytes]) -> Result {
    let read = Read::parse(arguments, false)?;
    let mut streams = Vec::new();
    for (key, id) in read.streams() {
        let stream = Stream::find(context, key)?;
        let last = stream.as_ref().map_or(Id::FIRST, |stream| stream.facts.last);
        let after = match &id[..] {
            b"$" => last,
            b">" => return Err(errors::NEW_WITHOUT_GROUP),
            // That before the last entry.
            b"+" => {
                let entries = stream.iter().flat_map(|stream| stream.entries_back(Id::FIRST, Id::LAST));
                entries.take(1).next().and_then(|(last, _)| last.former()).unwrap_or_default()
            }
            id => id::parse(id, 0)?,
        };
        streams.extend(stream.map(|stream| (key, stream, after)));
    }
    let entries_after = |stream: &Stream<'a>, after: Id| {
        after.next().map(|next| stream.entries(next, Id::LAST)).into_iter().flatten().take(read.count)
    };
    // A stream may be named many times: all is measured before anything is copied.
    let mut all = streams.iter().flat_map(|(_, stream, after)| entries_after(stream, *after));
    if !all.all(|(_, packed)| has_room(context, Some(packed))) {
        return Err(errors::REPLY_TOO_LARGE);
    }
    let mut found = Vec::new();
    for &(key, ref stream, after) in &streams {
        let entries: Vec<_> = entries_after(stream, after).map(entry_value).collect();
        if !entries.is_empty() {
            found.push((Value::Bulk(key.clone()), Value::Array(entries)));
        }
    }
    Ok(if found.is_empty() { Value::NullArray } else { Value::Keyed(found) })
}

pub(crate) fn xreadgroup(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    let read = Read::parse(arguments, true)?;
    let (name, consumer) = read.group.ok_or(errors::GROUP_MISSING)?;
    // A key may be named twice.
    let mut groups: Vec<Reading<'_, '_>> = Vec::new();
    let mut wanted = Vec::new();
    for (key, id) in read.streams() {
        let number = groups.iter().position(|group| group.key() == key);
        let number = number.unwrap_or(groups.len());
        if number == groups.len() {
            let group = Reading::open(context, key, name)?;
            groups.push(
                group
                    .ok_or_else(|| errors::no_key_or_group(key, name, " in XREADGROUP with GROUP option"))?,
            );
        }
        let after = match &id[..] {
            b">" => None,
            b"$" => return Err(errors::LAST_FOR_GROUP),
            b"+" => return Err(errors::LATEST_FOR_GROUP),
            id => Some(id::parse(id, 0)?),
        };
        wanted.push((key, number, after));
    }
    let mut found = Vec::new();
    for (key, number, after) in wanted {
        let entries = match after {
            None => new_entries(context, &mut groups[number], consumer, &read),
            Some(after) => Some(former_entries(context, &mut groups[number], consumer, after, read.count)),
        };
        if !context.has_room(0) {
            return Err(errors::REPLY_TOO_LARGE);
        }
        found.extend(entries.map(|entries| (key, entries)));
    }
    for group in groups {
        group.finish(context)?;
    }
    let value = |(id, packed): Delivered<'_>| match packed {
        Some(packed) => entry_value((id, packed)),
        None => Value::Array(vec![id_value(id), Value::NullArray]),
    };
    let found = found.into_iter().map(|(key, entries)| {
        (Value::Bulk(key.clone()), Value::Array(entries.into_iter().map(value).collect()))
    });
    Ok(if found.len() == 0 { Value::NullArray } else { Value::Keyed(found.collect()) })
}

/// An entry that a consumer is given; without fields if it was deleted.
type Delivered<'a> = (Id, Option<&'a [u8]>);

/// What nobody of the group was given so far; none, if there is nothing.
fn new_entries<'a>(
    context: &Context<'_>,
    group: &mut Reading<'a, '_>,
    name: &Bytes,
    read: &Read<'_>,
) -> Option<Vec<Delivered<'a>>> {
    let now_ms = context.wall_clock_ms();
    let entries = group.group.last.next().map(|next| group.stream.entries(next, Id::LAST));
    let entries = entries.into_iter().flatten().take(read.count.min(MOST_AT_ONCE));
    let entries: Vec<Entry<'a>> =
        entries.take_while(|(_, packed)| has_room(context, Some(*packed))).collect();
    let consumer = group.consumer(name, now_ms, !entries.is_empty()).number;
    if entries.is_empty() {
        return None;
    }
    for (id, _) in &entries {
        group.has_read(*id);
        if !read.acknowledges {
            group.deliver(*id, Delivery { consumer, at_ms: now_ms, times: 1 });
        }
    }
    Some(entries.into_iter().map(|(id, packed)| (id, Some(packed))).collect())
}

/// What the consumer was given after an id and has not acknowledged. It has that once more then.
fn former_entries<'a>(
    context: &Context<'_>,
    group: &mut Reading<'a, '_>,
    name: &Bytes,
    after: Id,
    count: usize,
) -> Vec<Delivered<'a>> {
    let now_ms = context.wall_clock_ms();
    let consumer = group.consumer(name, now_ms, false);
    let held = after.next().map(|next| group.stream.held(&consumer, next, Id::LAST));
    let mut values = Vec::new();
    for id in held.into_iter().flatten().take(count.min(MOST_AT_ONCE)) {
        let packed = group.stream.entry(id);
        if !has_room(context, packed) {
            break;
        }
        if let Some(delivery) = packed.and_then(|_| group.delivery(id)) {
            group
                .deliver(id, Delivery { at_ms: now_ms, times: delivery.times.saturating_add(1), ..delivery });
        }
        values.push((id, packed));
    }
    values
}

/// What such a command waits for.
pub(crate) fn waiting(arguments: &[Bytes], of_group: bool) -> Option<Blocking> {
    let read = Read::parse(arguments, of_group).ok()?;
    let known = read.ids.iter().map(|id| match (read.group, id::parse(id, 0)) {
        (Some((name, _)), _) => News::OfGroup(name.clone()),
        (None, id) => News::After(id.unwrap_or_default()),
    });
    let known = known.map(|news| news.encode()).collect();
    Some(Blocking { kind: Kind::Stream, keys: read.keys.to_vec(), known, timeout_ms: read.block? })
}

/// What is new to somebody who waits for a stream.
#[derive(Debug, PartialEq)]
pub(crate) enum News {
    /// Entries after this one.
    After(Id),
    /// What this group was not given.
    OfGroup(Bytes),
}

impl News {
    fn encode(&self) -> Bytes {
        match self {
            News::After(id) => Bytes::from([&[0][..], &id.0.to_be_bytes()].concat()),
            News::OfGroup(name) => Bytes::from([&[1], &name[..]].concat()),
        }
    }

    fn decode(bytes: &[u8]) -> News {
        match bytes {
            [1, name @ ..] => News::OfGroup(Bytes::copy_from_slice(name)),
            id => News::After(Id::of_name(id)),
        }
    }
}

/// How many of those who wait for a stream and know so much of it ([`Blocking::known`]) may find something, `most` at the most.
pub fn news(table: &Table, key: &[u8], known: &[u8], most: usize) -> usize {
    let view = View::new(table, None, 0);
    let stream = match view.find(None, key) {
        Some(Found::Collection(found)) if found.kind == Kind::Stream => Some(Stream::of(&found)),
        _ => None,
    };
    let count = |stream: &Stream<'_>, after: Id, most: usize| {
        after.next().map_or(0, |next| stream.entries(next, Id::LAST).take(most).count())
    };
    match (News::decode(known), stream) {
        // Whoever reads takes nothing away.
        (News::After(id), Some(stream)) if count(&stream, id, 1) > 0 => most,
        (News::After(_), _) => 0,
        (News::OfGroup(name), stream) => match stream.and_then(|stream| Some((stream.group(&name)?, stream)))
        {
            Some((group, stream)) => count(&stream, group.last, most),
            // They are to be told that it is gone.
            None => most,
        },
    }
}

/// For an `XREAD` that waits for what comes after `$`: the command that says which ids these are, and the places of the ids that it settles.
pub fn settled(command: &Command, arguments: &[Bytes]) -> Option<(Vec<Bytes>, std::ops::Range<usize>)> {
    let read = if command.name == "xread" { Read::parse(arguments, false).ok()? } else { return None };
    read.ids.iter().any(|id| id == "$").then(|| {
        let question = [&[Bytes::from_static(b"XLAST")], read.keys].concat();
        (question, arguments.len() - read.ids.len()..arguments.len())
    })
}
