//! Entries that give the current values of keys, for `INITIAL` and for merged keyspaces.

use std::collections::{BTreeMap, BTreeSet};

use super::changes::MAX_REPEATED_STRING_BYTES;
use super::fields::{Fields, REMOVED, SET};
use super::{Capture, Values, push};
use crate::collection::{Field, Kind};
use crate::crdt::lifetime::deadline;
use crate::crdt::patch::{Effect, Span};
use crate::crdt::{ChangedElement, CrdtKind};
use crate::table::Position;
use crate::view::{Found, View};

/// A page visits one key for this many bytes of its size limit.
const BYTES_PER_VISIT: usize = 32;
/// A replica whose clock is this far ahead may already have reported a key as expired.
const CLOCK_MARGIN_MS: u64 = 1_000;
const MAX_ENTRY_ELEMENTS: usize = 1024;

/// Collects the entries for the changes of a merged table, and describes nothing twice.
#[derive(Debug)]
pub struct MergedEntries<'a> {
    batch: &'a mut Vec<u8>,
    feed: &'a Capture,
    view: &'a View<'a>,
    described: BTreeSet<(&'a [u8], Option<ChangedElement<'a>>)>,
    /// The key and the elements of the next entry.
    open: (&'a [u8], Vec<ChangedElement<'a>>),
}

impl<'a> MergedEntries<'a> {
    pub fn new(batch: &'a mut Vec<u8>, feed: &'a Capture, view: &'a View<'a>) -> Self {
        MergedEntries { batch, feed, view, described: BTreeSet::new(), open: Default::default() }
    }

    /// Returns the size of the batch so far.
    pub fn add(&mut self, key: &'a [u8], element: Option<ChangedElement<'a>>) -> usize {
        let element = element.filter(|_| self.feed.values == Values::Changed);
        if key != self.open.0 || self.open.1.len() >= MAX_ENTRY_ELEMENTS {
            self.flush();
            self.open.0 = key;
        }
        if self.feed.contains(key)
            && !self.described.contains(&(key, None))
            && self.described.insert((key, element))
        {
            match element {
                Some(element) => self.open.1.push(element),
                None => {
                    self.open.1.clear();
                    add_current(self.batch, key, self.feed, self.view);
                }
            }
        }
        self.batch.len()
    }

    pub fn flush(&mut self) {
        let (key, elements) = std::mem::take(&mut self.open);
        if !elements.is_empty() && add_elements(self.batch, key, &elements, self.view).is_none() {
            self.described.insert((key, None));
            add_current(self.batch, key, self.feed, self.view);
        }
    }
}

/// Adds nothing if the reader's copy may differ in more than these elements.
fn add_elements(
    batch: &mut Vec<u8>,
    key: &[u8],
    elements: &[ChangedElement<'_>],
    view: &View<'_>,
) -> Option<()> {
    let (table, found) = (view.merged()?, view.find(None, key)?.at(view.now_ms)?);
    let is_ahead = |at_ms: u64| at_ms > view.now_ms + CLOCK_MARGIN_MS;
    if table.holds_several_types(key) || !table.expire_at_ms(key).is_none_or(is_ahead) {
        return None;
    }
    let (mut names, mut ranges) = (BTreeSet::new(), BTreeMap::new());
    for &(crdt_kind, name) in elements {
        match (crdt_kind, &found) {
            (_, Found::String(string)) if string.len() <= MAX_REPEATED_STRING_BYTES => return None,
            (CrdtKind::Expiry, _) if is_ahead(deadline(name)) => {}
            (CrdtKind::Patch, Found::String(string)) => {
                let span = Span::from_name(name)
                    .filter(|span| !matches!(span.effect, Effect::Raise | Effect::Layer))?;
                // Removing a patch may have shortened the string.
                let bytes = Some(span.bytes()).filter(|bytes| bytes.end <= string.len())?;
                let bytes =
                    table.patches(key).map_or(bytes.clone(), |patches| patches.with_counters(bytes).0);
                let end = ranges.entry(bytes.start).or_insert(0);
                *end = bytes.end.max(*end);
            }
            (CrdtKind::FieldExpiry, Found::Collection(hash)) if hash.kind == Kind::Hash => {
                _ = names.insert(name)
            }
            (_, Found::Collection(found)) if crdt_kind.kind() == Some(found.kind) => _ = names.insert(name),
            _ => return None,
        }
    }
    let mut fields =
        Fields::of_key(key, event_of(Some(&found)), found.type_name(), found.expire_at_ms(), view);
    fields.put(b"merged", b"1");
    fields.put_values(&mut 0, view, |fields| match &found {
        Found::String(string) => ranges.into_iter().try_for_each(|(start, end)| {
            fields.put_value(format!("+{start}").as_bytes(), &string.read(start..end))
        }),
        Found::Collection(found) => names.into_iter().try_for_each(|name| match found.field(name) {
            Some(field) => fields.put_element(SET, found.kind, field),
            None => fields.put_element(REMOVED, found.kind, Field { name, value: b"", expire_at_ms: None }),
        }),
    });
    push(batch, &fields.packed, true);
    Some(())
}

/// Adds an event for all the keys that this group has of the feed.
pub fn add_for_scopes(batch: &mut Vec<u8>, event: &str, feed: &Capture, view: &View<'_>) {
    feed.scopes
        .iter()
        .for_each(|scope| push(batch, &Fields::of_scope(scope, None, event, view).packed, true));
}

fn add_current(batch: &mut Vec<u8>, key: &[u8], feed: &Capture, view: &View<'_>) {
    let found = view.find(None, key).and_then(|found| found.at(view.now_ms));
    add(batch, (key, found.as_ref()), event_of(found.as_ref()), feed, view);
}

/// Names the event after the command that would create the value.
fn event_of(found: Option<&Found<'_>>) -> &'static str {
    match found {
        None => "del",
        Some(Found::String(_)) => "set",
        Some(Found::Collection(found)) => match found.kind {
            Kind::Hash => "hset",
            Kind::Set => "sadd",
            Kind::List => "rpush",
            Kind::SortedSet => "zadd",
            Kind::Stream => "xadd",
        },
    }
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
