//! Describes a mutation, with one entry for each key that a command changes.

use std::cell::LazyCell;
use std::collections::BTreeMap;

use bytes::Bytes;
use consort_resp::Value;

use super::fields::{Fields, OLD, REMOVED, SET};
use super::{Capture, Values, push};
use crate::collection::{CollectionRef, Field, Kind, Selector, stream};
use crate::database::Selection;
use crate::entry::{Entry, ValueRef};
use crate::errors;
use crate::events::{self, NotificationFilter};
use crate::mutation::{Mutation, Operation};
use crate::registry::Command;
use crate::view::{Found, FoundString, Pending, View};

/// A write to a part of a longer string is described by that part, so that appending is not quadratic.
pub(super) const MAX_REPEATED_STRING_BYTES: u64 = 16 << 10;

#[derive(Clone, Copy, Debug)]
pub enum Cause<'a> {
    Command(&'a Command, &'a [Bytes]),
    Expiry,
    Eviction,
}

/// The entries of one write for all of [`View::feeds`].
#[derive(Clone, Debug, Default)]
pub struct Entries {
    /// Each with the index of its feed.
    fields: Vec<(usize, Vec<u8>)>,
    value_bytes: usize,
}

impl Entries {
    /// For a mutation that only deletes.
    pub fn of_removal(cause: Cause<'_>, mutation: &Mutation, view: &View<'_>) -> Entries {
        let mut entries = Entries::default();
        entries.add_changes(cause, mutation, (view, None), view.now_ms);
        entries
    }

    pub fn len(&self) -> usize {
        self.fields.len()
    }

    pub fn is_empty(&self) -> bool {
        self.fields.is_empty()
    }

    pub(crate) fn take_first(&mut self, count: usize) -> Entries {
        Entries { fields: self.fields.drain(..count).collect(), value_bytes: self.value_bytes }
    }

    pub(crate) fn truncate(&mut self, length: usize) {
        self.fields.truncate(length);
    }

    /// The batch for one feed. Unless the write `is_atomic`, each entry ends a transaction.
    pub fn batch(&self, feed: usize, is_atomic: bool) -> Vec<u8> {
        let own = self.fields.iter().filter(|(index, _)| *index == feed).map(|(_, fields)| fields);
        let mut batch = Vec::with_capacity(own.clone().map(|fields| fields.len() + 8).sum());
        let mut own = own.peekable();
        while let Some(fields) = own.next() {
            push(&mut batch, fields, !is_atomic || own.peek().is_none());
        }
        batch
    }

    /// Fails if the command would disturb the stream of a feed.
    pub(crate) fn add_command(
        &mut self,
        (command, arguments): (&Command, &[Bytes]),
        mutation: &Mutation,
        (view, own): (&View<'_>, Option<&Pending>),
        now_ms: u64,
    ) -> Result<(), Value> {
        if let "flushall" | "flushdb" = command.name {
            let database = (command.name == "flushdb").then(|| Selection::of(arguments).database);
            for (index, feed) in view.feeds.iter().enumerate() {
                let entry = |scope| (index, Fields::of_scope(scope, database, command.name, view).packed);
                self.fields.extend(feed.scopes.iter().map(entry));
            }
            return Ok(());
        }
        let only_consumes = command.group == "stream"
            && !matches!(command.name, "xadd" | "xsetid" | "xcfgset" | "xput" | "xtake");
        // A value of another type must remain deletable.
        let is_target = |key: &[u8]| {
            view.feeds.iter().any(|feed| feed.target == key)
                && view.find(own, key).is_none_or(|found| found.type_name() == "stream")
        };
        if !only_consumes
            && mutation.operations().flatten().filter_map(|operation| operation.key()).any(is_target)
        {
            return Err(errors::FEED_STREAM);
        }
        match command.name {
            "set" | "mset" if is_independent_of_old_values(mutation, (view, own), now_ms) => {
                self.add_sets(mutation, view)
            }
            _ => self.add_changes(Cause::Command(command, arguments), mutation, (view, own), now_ms),
        }
        Ok(())
    }

    fn add_sets(&mut self, mutation: &Mutation, view: &View<'_>) {
        for operation in mutation.operations().flatten() {
            let Operation::Set { key, value, expire_at_ms } = operation else { continue };
            for (index, feed) in view.feeds.iter().enumerate().filter(|(_, feed)| feed.contains(key)) {
                Writer { entries: self, index, feed, view, key }.add(
                    "set",
                    ("string", expire_at_ms),
                    |fields, _| fields.put_string(b"value", &FoundString::new(value, None)),
                );
            }
        }
    }

    fn add_changes(
        &mut self,
        cause: Cause<'_>,
        mutation: &Mutation,
        (view, own): (&View<'_>, Option<&Pending>),
        now_ms: u64,
    ) {
        let notified = LazyCell::new(|| notified(cause, mutation, (view, own), now_ms));
        for change in changes_of(mutation, (view, own), now_ms) {
            let notified = || notified.get(change.key).map_or(&[][..], Vec::as_slice);
            let event = match cause {
                Cause::Expiry => None,
                Cause::Eviction => change.before.as_ref().map(|_| "evicted"),
                _ if !change.is_changed || (change.before.is_none() && change.type_name == ABSENT) => None,
                Cause::Command(Command { name: "set" | "mset", .. }, _) if change.whole.is_some() => {
                    Some("set")
                }
                Cause::Command(command, _) => {
                    let is_visible = change.is_replaced || !change.elements.is_empty();
                    notified()
                        .iter()
                        .copied()
                        .find(|name| *name != "del" || change.type_name == ABSENT)
                        .or(is_visible.then_some(command.name))
                }
            };
            // As in Redis, removing the last element is followed by `del`.
            let is_emptied =
                change.type_name == ABSENT && event != Some("del") && notified().contains(&"del");
            for (index, feed) in view.feeds.iter().enumerate().filter(|(_, feed)| feed.contains(change.key)) {
                let mut writer = Writer { entries: self, index, feed, view, key: change.key };
                writer.expiry(&change);
                match (event, &change.before) {
                    (Some(event), Some(before)) if is_emptied => writer.emptied(event, before),
                    (Some(event), _) => writer.change(event, &change),
                    (None, _) => {}
                }
            }
        }
    }
}

/// Whether the mutation only sets strings, and no entry needs an old value or reports its expiry. Usually
/// this reads no key, which would be a cache miss that `SET` itself avoids.
fn is_independent_of_old_values(
    mutation: &Mutation,
    (view, own): (&View<'_>, Option<&Pending>),
    now_ms: u64,
) -> bool {
    let is_live = |expire_at_ms: Option<u64>| expire_at_ms.is_none_or(|at_ms| at_ms > now_ms);
    let is_table_live = own.is_none() && is_live(view.table.next_expiry_ms());
    let has_not_expired = |key| {
        (is_table_live && view.pending.is_none_or(|pending| pending.position_of(key).is_none()))
            || view.find(own, key).is_none_or(|found| found.at(now_ms).is_some())
    };
    view.feeds.iter().all(|feed| feed.values != Values::Both)
        && mutation.operations().flatten().all(|operation| {
            matches!(operation, Operation::Set { key, expire_at_ms, .. } if is_live(expire_at_ms) && has_not_expired(key))
        })
}

/// The names of each key's notifications, except those for what the command merely found.
fn notified(
    cause: Cause<'_>,
    mutation: &Mutation,
    views: (&View<'_>, Option<&Pending>),
    now_ms: u64,
) -> BTreeMap<Bytes, Vec<&'static str>> {
    let mut names: BTreeMap<Bytes, Vec<_>> = BTreeMap::new();
    if let Cause::Command(command, arguments) = cause {
        let all = events::for_command(
            (command, arguments),
            Some(mutation),
            views,
            NotificationFilter::CHANGES,
            now_ms,
        );
        for event in all.into_iter().filter(|event| !matches!(event.name, "expired" | "hexpired")) {
            names.entry(event.key).or_default().push(event.name);
        }
    }
    names
}

const ABSENT: &str = "none";

/// What a command does to one key.
struct Change<'a> {
    key: &'a [u8],
    before: Option<Found<'a>>,
    /// The stored value if it has expired, and whether only because all its fields have.
    expired: Option<(Found<'a>, bool)>,
    expired_fields: Vec<Field<'a>>,
    is_changed: bool,
    /// The rest describes the result.
    type_name: &'static str,
    expire_at_ms: Option<u64>,
    /// Nothing of `before` remains.
    is_replaced: bool,
    whole: Option<Found<'a>>,
    /// `None` for a removed one.
    elements: BTreeMap<&'a [u8], (Kind, Option<Field<'a>>)>,
    selectors: Vec<Selector<'a>>,
    ranges: Vec<(u64, &'a [u8])>,
}

fn changes_of<'a>(
    mutation: &'a Mutation,
    (view, own): (&'a View<'a>, Option<&'a Pending>),
    now_ms: u64,
) -> Vec<Change<'a>> {
    let (mut changes, mut indexes) = (Vec::<Change<'a>>::new(), BTreeMap::new());
    for operation in mutation.operations().flatten() {
        let is_captured = |key: &&[u8]| view.feeds.iter().any(|feed| feed.contains(key));
        let Some(key) = operation.key().filter(is_captured) else { continue };
        let index = indexes.entry(key).or_insert(changes.len());
        match changes.get(*index) {
            None => changes.push(Change::new(key, view.find(own, key), now_ms)),
            // An `MSET` may stand for several `SET`s of one key.
            Some(Change { whole: Some(earlier), .. }) if matches!(operation, Operation::Set { .. }) => {
                *index = changes.len();
                changes.push(Change::new(key, Some(earlier.clone()), now_ms));
            }
            Some(_) => {}
        }
        changes[*index].apply(&operation, |from| view.find(own, from));
    }
    changes
}

impl<'a> Change<'a> {
    fn new(key: &'a [u8], stored: Option<Found<'a>>, now_ms: u64) -> Self {
        let before = stored.clone().and_then(|found| found.at(now_ms));
        let is_emptied = stored.as_ref().is_some_and(|found| !found.is_expired(now_ms));
        Change {
            key,
            expired: stored.filter(|_| before.is_none()).map(|found| (found, is_emptied)),
            expired_fields: Vec::new(),
            is_changed: false,
            type_name: before.as_ref().map_or(ABSENT, Found::type_name),
            expire_at_ms: before.as_ref().and_then(Found::expire_at_ms),
            is_replaced: before.is_none(),
            before,
            whole: None,
            elements: BTreeMap::new(),
            selectors: Vec::new(),
            ranges: Vec::new(),
        }
    }

    fn apply(&mut self, operation: &Operation<'a>, find: impl Fn(&[u8]) -> Option<Found<'a>>) {
        if let (Operation::RemoveElement { name, .. }, Some(Found::Collection(hash))) =
            (operation, &self.before)
            && hash.is_hidden(name)
        {
            return self.expired_fields.extend(hash.unhidden().field(name));
        }
        self.is_changed = true;
        match *operation {
            Operation::Delete { .. } => self.replace(None),
            Operation::Rename { from, .. } => self.replace(find(from)),
            Operation::Set { value, expire_at_ms, .. } => {
                self.replace(Some(Found::String(FoundString::new(value, expire_at_ms))));
            }
            Operation::SetCollection { key, kind, content, expire_at_ms } => {
                let value = ValueRef::Collection(CollectionRef::packed(kind, content));
                self.replace(Some(Found::from_entry(&Entry { key, value, expire_at_ms })));
            }
            Operation::Expire { expire_at_ms, .. } => self.expire_at_ms = expire_at_ms,
            Operation::SetRange { offset, bytes, .. } => {
                self.type_name = "string";
                self.ranges.push((offset, bytes));
            }
            Operation::SetElement { kind, name, value, .. } => {
                self.set_element(kind, name, Some(Field { name, value, expire_at_ms: None }));
            }
            Operation::SetField { name, value, expire_at_ms, .. } => {
                self.set_element(Kind::Hash, name, Some(Field { name, value, expire_at_ms }));
            }
            Operation::RemoveElement { kind, name, .. } => self.set_element(kind, name, None),
            Operation::RemoveSelected { selector, .. } => self.selectors.push(Selector::of(selector)),
            Operation::Increase { .. }
            | Operation::Flush
            | Operation::FlushDatabase { .. }
            | Operation::FlushExcept { .. } => {}
        }
    }

    fn replace(&mut self, whole: Option<Found<'a>>) {
        self.type_name = whole.as_ref().map_or(ABSENT, Found::type_name);
        self.expire_at_ms = whole.as_ref().and_then(Found::expire_at_ms);
        (self.whole, self.is_replaced) = (whole, true);
        (self.elements, self.selectors, self.ranges) = Default::default();
    }

    fn set_element(&mut self, kind: Kind, name: &'a [u8], field: Option<Field<'a>>) {
        self.type_name = kind.type_name();
        if kind != Kind::Stream || stream::is_entry(name) {
            self.elements.insert(name, (kind, field));
        }
    }

    /// The value to which `elements`, `selectors` and `ranges` apply.
    fn base(&self) -> Option<&Found<'a>> {
        if self.is_replaced { self.whole.as_ref() } else { self.before.as_ref() }
    }

    fn put_string(&self, fields: &mut Fields, has_old: bool) -> Option<()> {
        let empty = FoundString::new(b"", None);
        let base = if let Some(Found::String(base)) = self.base() { base } else { &empty };
        let length =
            self.ranges.iter().map(|(offset, bytes)| offset + bytes.len() as u64).fold(base.len(), u64::max);
        if length > MAX_REPEATED_STRING_BYTES && (self.whole.is_none() || !self.ranges.is_empty()) {
            if self.is_replaced {
                fields.put_string(b"value", base)?;
            }
            for (offset, bytes) in disjoint(&self.ranges) {
                fields.put_value(format!("+{offset}").as_bytes(), &bytes)?;
                if has_old {
                    fields.put_value(
                        format!("~{offset}").as_bytes(),
                        &base.read(offset..offset + bytes.len() as u64),
                    )?;
                }
            }
            return Some(());
        }
        if has_old {
            fields.put_string(b"old", base)?;
        }
        if self.ranges.is_empty() {
            return fields.put_string(b"value", base);
        }
        let mut value = base.bytes().into_owned();
        self.ranges.iter().for_each(|(offset, bytes)| write_at(&mut value, *offset, bytes));
        fields.put_value(b"value", &value)
    }

    fn put_elements(&self, fields: &mut Fields, has_old: bool) -> Option<()> {
        let base = if let Some(Found::Collection(base)) = self.base() { Some(base) } else { None };
        if self.is_replaced {
            fields.put(b"replace", b"1");
        }
        if let Some(base) = base.filter(|_| self.is_replaced || !self.selectors.is_empty()) {
            for field in base.fields().filter(|field| !self.elements.contains_key(field.name)) {
                match (
                    self.is_replaced,
                    self.selectors.iter().any(|selector| selector.selects(field.element())),
                ) {
                    (true, false) => fields.put_element(SET, base.kind, field)?,
                    (false, true) => put_removed(fields, base.kind, field, has_old)?,
                    _ => {}
                }
            }
        }
        for (&name, &(kind, field)) in &self.elements {
            let removed = Field { name, value: b"", expire_at_ms: None };
            fields.put_element(
                if field.is_some() { SET } else { REMOVED },
                kind,
                field.unwrap_or(removed),
            )?;
            if let Some(old) = base.filter(|_| has_old).and_then(|base| base.field(name)) {
                fields.put_element(OLD, kind, old)?;
            }
        }
        Some(())
    }
}

fn put_removed(fields: &mut Fields, kind: Kind, field: Field<'_>, has_old: bool) -> Option<()> {
    fields.put_element(REMOVED, kind, field)?;
    if has_old { fields.put_element(OLD, kind, field) } else { Some(()) }
}

fn write_at(value: &mut Vec<u8>, offset: u64, bytes: &[u8]) {
    let range = offset as usize..offset as usize + bytes.len();
    value.resize(value.len().max(range.end), 0);
    value[range].copy_from_slice(bytes);
}

/// Joins the writes that overlap, so that a reader may apply them in any order.
fn disjoint(ranges: &[(u64, &[u8])]) -> BTreeMap<u64, Vec<u8>> {
    let (mut sorted, mut joined, mut end) = (ranges.to_vec(), BTreeMap::new(), 0);
    sorted.sort_unstable_by_key(|(offset, _)| *offset);
    for (offset, bytes) in sorted {
        if offset >= end {
            joined.insert(offset, Vec::new());
        }
        end = end.max(offset + bytes.len() as u64);
    }
    for (offset, bytes) in ranges {
        let (start, value) = joined.range_mut(..=offset).next_back().expect("a part begins at or before it");
        write_at(value, offset - start, bytes);
    }
    joined
}

/// Adds the entries for one key to one feed.
struct Writer<'w> {
    entries: &'w mut Entries,
    index: usize,
    feed: &'w Capture,
    view: &'w View<'w>,
    key: &'w [u8],
}

impl Writer<'_> {
    fn add(
        &mut self,
        event: &str,
        (type_name, expire_at_ms): (&str, Option<u64>),
        put: impl FnOnce(&mut Fields, bool) -> Option<()>,
    ) {
        let mut fields = Fields::of_key(self.key, event, type_name, expire_at_ms, self.view);
        if self.feed.values != Values::None {
            // Eviction must free memory.
            let has_old = self.feed.values == Values::Both && event != "evicted";
            fields.put_values(&mut self.entries.value_bytes, self.view, |fields| put(fields, has_old));
        }
        self.entries.fields.push((self.index, fields.packed));
    }

    fn expiry(&mut self, change: &Change<'_>) {
        match (&change.expired, &change.before) {
            (Some((hash, true)), _) => self.emptied("hexpired", hash),
            (Some((found, false)), _) => self.add("expired", (ABSENT, None), |fields, has_old| {
                if has_old { fields.put_whole(OLD, found) } else { Some(()) }
            }),
            (None, Some(hash)) if !change.expired_fields.is_empty() => {
                self.add("hexpired", (hash.type_name(), hash.expire_at_ms()), |fields, has_old| {
                    change
                        .expired_fields
                        .iter()
                        .try_for_each(|field| put_removed(fields, Kind::Hash, *field, has_old))
                });
            }
            (None, _) => {}
        }
    }

    fn emptied(&mut self, event: &str, before: &Found<'_>) {
        if let Found::Collection(found) = before {
            self.add(event, (before.type_name(), found.expire_at_ms), |fields, has_old| {
                found.fields().try_for_each(|field| put_removed(fields, found.kind, field, has_old))
            });
        }
        self.add("del", (ABSENT, None), |_, _| Some(()));
    }

    fn change(&mut self, event: &str, change: &Change<'_>) {
        self.add(event, (change.type_name, change.expire_at_ms), |fields, has_old| {
            if let Some(before) = change.before.as_ref().filter(|_| has_old && change.is_replaced) {
                fields.put_whole(OLD, before)?;
            }
            match change.type_name {
                ABSENT => Some(()),
                "string" => change.put_string(fields, has_old && !change.is_replaced),
                _ => change.put_elements(fields, has_old && !change.is_replaced),
            }
        });
    }
}
