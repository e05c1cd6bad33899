//! Entries that give the current values of keys, for `INITIAL` and for merged keyspaces.

use super::fields::{Fields, SET};
use super::{Capture, Values, push};
use crate::collection::Kind;
use crate::table::Position;
use crate::view::{Found, View};

/// A page visits one key for this many bytes of its size limit.
const BYTES_PER_VISIT: usize = 32;

/// Adds an event for all the keys that this group has of the feed.
pub fn add_for_scopes(batch: &mut Vec<u8>, event: &str, feed: &Capture, view: &View<'_>) {
    feed.scopes
        .iter()
        .for_each(|scope| push(batch, &Fields::of_scope(scope, None, event, view).packed, true));
}

/// Names the event after the command that would create the value.
pub fn add_current(batch: &mut Vec<u8>, key: &[u8], feed: &Capture, view: &View<'_>) {
    let found = view.find(None, key).and_then(|found| found.at(view.now_ms));
    let event = match &found {
        None => "del",
        Some(Found::String(_)) => "set",
        Some(Found::Collection(found)) => match found.kind {
            Kind::Hash => "hset",
            Kind::Set => "sadd",
            Kind::List => "rpush",
            Kind::SortedSet => "zadd",
            Kind::Stream => "xadd",
        },
    };
    add(batch, (key, found.as_ref()), event, feed, view);
}

/// Adds the existing keys from `from` on, and returns the start of the next page.
pub fn add_page(
    batch: &mut Vec<u8>,
    (from, max_bytes): (Position, usize),
    feed: &Capture,
    view: &View<'_>,
) -> Option<Position> {
    let keys: Box<dyn Iterator<Item = (Position, &[u8])>> = match view.merged() {
        Some(table) => Box::new(table.keys_from(from)),
        None => Box::new(view.table.entries_from(from).map(|(position, entry)| (position, entry.key))),
    };
    let (limit, mut last) = (batch.len() + max_bytes, None);
    for (visited, (position, key)) in keys.enumerate() {
        // Keys that share a position belong to one page.
        if last.replace(position) != Some(position)
            && (batch.len() >= limit || visited > max_bytes / BYTES_PER_VISIT)
        {
            return Some(position);
        }
        // In an ordered group, an expired key's deletion will follow.
        let is_shown =
            |found| if view.merged().is_some() { Found::at(found, view.now_ms) } else { Some(found) };
        if let Some(found) = feed.contains(key).then(|| view.find(None, key)).flatten().and_then(is_shown) {
            add(batch, (key, Some(&found)), "initial", feed, view);
        }
    }
    None
}

fn add(
    batch: &mut Vec<u8>,
    (key, found): (&[u8], Option<&Found<'_>>),
    event: &str,
    feed: &Capture,
    view: &View<'_>,
) {
    let (type_name, expire_at_ms) =
        (found.map_or("none", Found::type_name), found.and_then(Found::expire_at_ms));
    let mut fields = Fields::of_key(key, event, type_name, expire_at_ms, view);
    if view.merged().is_some() {
        fields.put(b"merged", b"1");
    }
    if let Some(found) = found.filter(|_| feed.values != Values::None) {
        fields.put_values(&mut 0, view, |fields| {
            if let Found::Collection(_) = found {
                fields.put(b"replace", b"1");
            }
            fields.put_whole(SET, found)
        });
    }
    push(batch, &fields.packed, true);
}
