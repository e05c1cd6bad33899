//! Turns a prepared command into CRDT changes.
//!
//! Command handlers are shared by all strategies: they see a key's visible value and produce operations. This
//! module converts those into element changes: a write replaces the local versions, and an increment (`INCR`)
//! is recorded as an amount rather than a value.
//!
//! An expired key appears absent but is not removed unless the command recreates it, because another replica
//! may have extended its life. Purging it requires asking the other replicas first.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use consort_resp::Value;

use crate::collection::{Field, Kind, Selector, block};
use crate::context::REMOVAL_BYTES;
use crate::counts::Counts;
use crate::crdt::change::reserve_changes;
use crate::crdt::element::{CausalContext, Element, HybridTime, ObservedContribution, Version};
use crate::crdt::table::{MergedTable, NEVER, created_after, deadline, effective_deadline, is_deadline};
use crate::crdt::view::{value_of, visible_kind};
use crate::crdt::{Change, CrdtKind, Dot, Edits, VersionVector, field_expiry, removals};
use crate::events::{self, KeyspaceEvent, NotificationFilter};
use crate::mutation::{FieldChange, Mutation, Operation};
use crate::view::{Found, View};
use crate::{database, errors};

/// Copying this much takes about half a second.
const MAX_COPIED_BYTES: usize = 1 << 30;

#[derive(Clone, Debug)]
pub struct Prepared {
    pub reply: Value,
    /// Empty if nothing changes.
    pub changes: Vec<Change>,
    pub events: Vec<KeyspaceEvent>,
    pub counts: Counts,
}

impl Prepared {
    /// `prepared` must come from a [view of this table](crate::View::from_merged).
    pub fn new(prepared: super::Prepared, table: &MergedTable, dot: Dot, now_ms: u64) -> Prepared {
        Prepared::with_edits(prepared, Edits::default(), table, dot, now_ms)
    }

    /// `edits` must have been [planned](crate::crdt::EditPlanner::plan) for this mutation and table.
    pub fn with_edits(
        prepared: super::Prepared,
        edits: Edits,
        table: &MergedTable,
        dot: Dot,
        now_ms: u64,
    ) -> Prepared {
        let mut draft = Draft { now_ms, edits, counts: prepared.counts, ..Draft::new(table, dot) };
        prepared.mutation.iter().for_each(|mutation| draft.push_mutation(mutation, false));
        if let Some(reply) = draft.refusal {
            return Prepared { reply, changes: Vec::new(), events: Vec::new(), counts: Counts::default() };
        }
        Prepared {
            reply: prepared.reply,
            changes: draft.changes,
            events: prepared.events,
            counts: draft.counts,
        }
    }
}

/// A value exceeds a limit of merged keyspaces.
#[derive(Debug, PartialEq, Eq)]
pub struct TooLarge {
    /// The error that a client's command would get.
    pub reply: Cow<'static, str>,
}

/// Converts a [load](crate::moving::load) or purge of a keyspace move, whose operations on one key are
/// adjacent. Nothing counts as expired.
pub fn move_changes(mutation: &Mutation, table: &MergedTable, dot: Dot) -> Result<Vec<Change>, TooLarge> {
    let mut draft = Draft::new(table, dot);
    reserve_changes(&mut draft.changes, mutation.0.len());
    draft.push_mutation(mutation, true);
    match draft.refusal {
        Some(Value::Error(text)) => Err(TooLarge { reply: text }),
        _ => Ok(draft.changes),
    }
}

/// Deletes all state of these keys, as a flush does.
pub fn clear_changes<'k>(keys: impl IntoIterator<Item = &'k [u8]>, table: &MergedTable) -> Vec<Change> {
    let clear = |key| Change::Clear { key: Bytes::copy_from_slice(key), observed: table.observed_in(key) };
    keys.into_iter().map(clear).collect()
}

/// If the expiry does not apply to the visible value, only the expiry is removed, along with the hidden
/// string it was set with, which could otherwise reappear.
pub fn purge_changes(keys: &[Bytes], table: &MergedTable, dot: Dot) -> Vec<Change> {
    let mut draft = Draft::new(table, dot);
    for key in keys {
        if !table.is_expiry_lost(key, u64::MAX) {
            draft.clear(key);
            continue;
        }
        let [string, expiry] =
            [CrdtKind::String, CrdtKind::Expiry].map(|crdt_kind| table.element(key, crdt_kind, b""));
        let has_own_expiry =
            |string: &Version| expiry.versions().iter().any(|version| version.dot == string.dot);
        if string.winner().is_some_and(has_own_expiry) {
            draft.remove(key, CrdtKind::String, Bytes::new());
        }
        draft.remove_expiry(key);
    }
    draft.changes
}

/// Removes some of the fields of these hashes that expired by the given times, and expiries that do not
/// apply. The reply is null.
pub fn purge_field_changes(
    hashes: &[(Bytes, u64)],
    table: &MergedTable,
    dot: Dot,
    filter: NotificationFilter,
) -> Prepared {
    let (mut draft, mut purged, mut bytes) = (Draft::new(table, dot), Vec::new(), 0);
    for &(ref key, until_ms) in hashes {
        if draft.are_all_fields_expired(key, until_ms) && !table.holds_several_types(key) {
            draft.count_expired(key, until_ms);
            draft.clear(key);
            purged.push((key, true));
            continue;
        }
        let mut has_removed = false;
        for name in table.field_expiries(key).iter().flat_map(|expiries| expiries.due(until_ms)) {
            if bytes >= REMOVAL_BYTES {
                break;
            }
            bytes += key.len() + name.len() + 1;
            match table.field_deadline(key, name) {
                Some(at_ms) if at_ms <= until_ms => {
                    draft.remove_element(key, Kind::Hash, name);
                    draft.counts.expired_fields += 1;
                    has_removed = true;
                }
                Some(at_ms) => draft.put_field_expiry(key, name, Some(at_ms)),
                None => draft.remove_field_expiry(key, name),
            }
        }
        purged.extend(has_removed.then_some((key, false)));
    }
    let events = events::expired_fields(&purged, filter);
    Prepared { reply: Value::Null, changes: draft.changes, events, counts: draft.counts }
}

/// Key, kind and name.
type ElementKey = (Bytes, CrdtKind, Bytes);

struct Draft<'a> {
    table: &'a MergedTable,
    dot: Dot,
    /// The new state of the elements changed so far.
    elements: BTreeMap<ElementKey, Element>,
    /// Keys that had elements and were cleared. Their elements in the table no longer count.
    cleared: BTreeSet<Bytes>,
    now_ms: u64,
    /// Keys found expired and not yet recreated.
    expired: BTreeSet<Bytes>,
    /// No later operation needs to see the effect of the current one.
    is_last: bool,
    /// The strings that range writes are changing. Their `Put`s are empty until another operation needs them.
    edited_strings: BTreeMap<Bytes, Vec<u8>>,
    /// The index in `changes` of each string's latest `Put`, among the first `indexed_changes`.
    string_puts: BTreeMap<Bytes, usize>,
    indexed_changes: usize,
    /// The databases whose keys in the table have been cleared.
    flushed: BTreeSet<u16>,
    refusal: Option<Value>,
    edits: Edits,
    /// The bytes copied for range writes that store the whole string, and for repeated keys.
    copied_bytes: usize,
    /// Whether this mutation has set the expiry of a field.
    sets_field_expiry: bool,
    counts: Counts,
    changes: Vec<Change>,
}

impl Draft<'_> {
    fn new(table: &MergedTable, dot: Dot) -> Draft<'_> {
        Draft {
            table,
            dot,
            elements: BTreeMap::new(),
            cleared: BTreeSet::new(),
            now_ms: 0,
            expired: BTreeSet::new(),
            is_last: false,
            edited_strings: BTreeMap::new(),
            string_puts: BTreeMap::new(),
            indexed_changes: 0,
            flushed: BTreeSet::new(),
            refusal: None,
            edits: Edits::default(),
            copied_bytes: 0,
            sets_field_expiry: false,
            counts: Counts::default(),
            changes: Vec::new(),
        }
    }

    fn push_mutation(&mut self, mutation: &Mutation, is_grouped_by_key: bool) {
        let mut operations = mutation
            .operations()
            .map(|operation| operation.expect("the mutation was just prepared"))
            .peekable();
        while let Some(operation) = operations.next().filter(|_| self.refusal.is_none()) {
            let next = operations.peek();
            let has_same_key = next.is_some_and(|next| next.key() == operation.key());
            self.is_last = next.is_none() || (is_grouped_by_key && !has_same_key);
            if !matches!(operation, Operation::SetRange { .. } | Operation::Expire { .. }) {
                self.store_edited(operation.key());
            }
            self.push_operation(&operation, &mutation.0);
            if self.is_last {
                self.store_edited(None);
            }
            if self.is_last && !(self.elements.is_empty() && self.cleared.is_empty()) {
                self.elements.clear();
                self.cleared.clear();
            }
        }
    }

    /// `operation` is a part of `encoded`.
    fn push_operation(&mut self, operation: &Operation<'_>, encoded: &Bytes) {
        let copy = Bytes::copy_from_slice;
        let is_deletion = matches!(operation, Operation::Delete { .. });
        let recreated = operation.key().filter(|key| !is_deletion && self.expired.remove(*key));
        let is_whole = matches!(operation, Operation::Set { .. } | Operation::SetCollection { .. });
        if let Some(key) = recreated {
            self.count_expired(key, self.now_ms);
        }
        // Operations that replace the whole key clear it themselves.
        if let Some(key) = recreated.filter(|_| !is_whole) {
            self.clear(key);
            self.put_expiry(key, self.table.expire_at_ms(key).map(created_after));
        }
        match *operation {
            // Fast path for the most common case.
            Operation::Set { key, value, expire_at_ms: None }
                if self.elements.is_empty()
                    && self.cleared.is_empty()
                    && self.is_last
                    && self.table.is_plain_string(key) =>
            {
                let (key, observed) = (encoded.slice_ref(key), Vec::new());
                self.changes.push(Change::Clear { key: key.clone(), observed });
                let (crdt_kind, name, value, observed) =
                    (CrdtKind::String, Bytes::new(), encoded.slice_ref(value), Vec::new());
                self.changes.push(Change::Put { key, crdt_kind, name, value, observed });
            }
            Operation::Set { key, value, expire_at_ms } => {
                let previous = self.clear_for_replace(key);
                self.put(key, CrdtKind::String, Bytes::new(), copy(value));
                self.put_expiry(key, expire_at_ms.or(previous));
            }
            Operation::SetRange { key, .. } if self.edits.contains(key) => {
                self.drop_stale_expiry(key);
                self.changes.extend(self.edits.take(key));
                // No other operation reads the value of an edited string.
                self.overwrite(key, CrdtKind::String, &Bytes::new(), Some(Bytes::new()));
                self.preserve_expiry(key);
            }
            Operation::SetRange { key, offset, bytes } => {
                self.set_range(encoded.slice_ref(key), offset as usize, bytes)
            }
            Operation::Delete { key } if self.has_expired(key) => drop(self.expired.insert(copy(key))),
            Operation::Delete { key } => self.clear(key),
            Operation::Expire { key, expire_at_ms } => {
                let at_ms = expire_at_ms.unwrap_or(NEVER);
                self.put(key, CrdtKind::Expiry, Bytes::new(), copy(&at_ms.to_le_bytes()));
            }
            Operation::SetElement { key, kind, name, value, .. } => {
                self.drop_stale_expiry(key);
                self.put_element(key, kind, Field { name, value, expire_at_ms: None });
                self.preserve_expiry(key);
            }
            Operation::SetField { key, name, expire_at_ms, change: FieldChange::Expiry, .. } => {
                self.drop_stale_expiry(key);
                self.put_field_expiry(key, name, expire_at_ms);
            }
            Operation::SetField { key, name, value, expire_at_ms, .. } => {
                self.drop_stale_expiry(key);
                self.put_element(key, Kind::Hash, Field { name, value, expire_at_ms });
                self.preserve_expiry(key);
            }
            Operation::RemoveElement { key, kind, name, .. } => {
                self.drop_stale_expiry(key);
                self.remove_element(key, kind, name);
                self.preserve_expiry(key);
            }
            Operation::RemoveSelected { key, selector } => {
                self.drop_stale_expiry(key);
                self.preserve_expiry(key);
                self.remove_selected(&encoded.slice_ref(key), &Selector::of(selector));
            }
            Operation::SetCollection { key, kind, content, expire_at_ms } => {
                // The draft and the change of each element both hold the key.
                self.copied_bytes += 2 * key.len() * block::elements(content).count();
                if self.copied_bytes > MAX_COPIED_BYTES {
                    self.refusal = Some(errors::COMMAND_TOO_LARGE);
                    return;
                }
                let previous = self.clear_for_replace(key);
                block::fields(content).for_each(|field| self.put_element(key, kind, field));
                self.put_expiry(key, expire_at_ms.or(previous));
            }
            Operation::Increase { key, kind, name, amount, is_new, .. } => {
                let crdt_kind = kind.map_or(CrdtKind::String, CrdtKind::from_collection_kind);
                self.drop_stale_expiry(key);
                if is_new && crdt_kind == CrdtKind::Hash {
                    // An expiry may have outlived its field.
                    self.remove_field_expiry(key, name);
                }
                self.add(key, crdt_kind, copy(name), amount);
                self.preserve_expiry(key);
            }
            Operation::Rename { .. } => unreachable!("a merged keyspace copies renamed values"),
            Operation::FlushExcept { .. } => unreachable!("a merged keyspace has no keys to spare"),
            Operation::Flush | Operation::FlushDatabase { .. } => {
                let is_first = self.flushed.insert(match *operation {
                    Operation::FlushDatabase { database } => database,
                    _ => database::ALL,
                });
                let stored = self.table.all_keys_from(0).take_while(|_| is_first).map(|(_, key)| key);
                let mut keys: Vec<Bytes> = stored.filter(|key| operation.flushes(key)).map(copy).collect();
                // The keys that earlier commands of the transaction created.
                let changed = self.elements.keys().map(|(key, ..)| key);
                let created =
                    changed.filter(|key| operation.flushes(key) && !(is_first && self.table.holds(key)));
                keys.extend(created.cloned().collect::<BTreeSet<_>>());
                keys.iter().for_each(|key| self.clear(key));
            }
        }
    }

    fn set_range(&mut self, key: Bytes, offset: usize, bytes: &[u8]) {
        let edited = self.edited_strings.remove(&key);
        let counted_bytes = edited.as_ref().map(Vec::len);
        let mut value = edited.unwrap_or_else(|| {
            self.drop_stale_expiry(&key);
            value_of(CrdtKind::String, &self.element(&key, CrdtKind::String, b"")).unwrap_or_default()
        });
        value.resize(value.len().max(offset + bytes.len()), 0);
        value[offset..][..bytes.len()].copy_from_slice(bytes);
        self.copied_bytes += value.len() - counted_bytes.unwrap_or(0);
        if self.copied_bytes > MAX_COPIED_BYTES {
            self.refusal = Some(errors::COMMAND_TOO_LARGE);
        }
        if !self.is_last {
            self.edited_strings.insert(key.clone(), std::mem::take(&mut value));
        }
        if self.is_last || counted_bytes.is_none() {
            self.put(&key, CrdtKind::String, Bytes::new(), value.into());
            self.preserve_expiry(&key);
        }
    }

    /// Completes the `Put` of one edited string, or of all.
    fn store_edited(&mut self, key: Option<&[u8]>) {
        while let Some((key, value)) = match key {
            Some(key) => self.edited_strings.remove_entry(key),
            None => self.edited_strings.pop_first(),
        } {
            self.put(&key, CrdtKind::String, Bytes::new(), value.into());
        }
    }

    fn count_expired(&mut self, key: &[u8], now_ms: u64) {
        let view = View::from_merged(self.table, self.dot, now_ms);
        self.counts += view.find(None, key).map(|found| found.expiry_counts(now_ms)).unwrap_or_default();
    }

    /// Whether the key has expired and this mutation has not changed it yet.
    fn has_expired(&self, key: &[u8]) -> bool {
        let expire_at_ms = self.table.visible_expire_at_ms(key, self.now_ms);
        (expire_at_ms.is_some_and(|at_ms| at_ms <= self.now_ms)
            || self.are_all_fields_expired(key, self.now_ms))
            && !self.is_changed(key)
    }

    /// Ignores this mutation's changes.
    fn are_all_fields_expired(&self, key: &[u8], now_ms: u64) -> bool {
        self.table.has_field_expiries(key) && {
            let view = View::from_merged(self.table, self.dot, now_ms);
            view.find(None, key).is_some_and(|mut found| !found.hide_expired_fields(now_ms))
        }
    }

    fn put_element(&mut self, key: &[u8], kind: Kind, Field { name, value, expire_at_ms }: Field<'_>) {
        let copy = Bytes::copy_from_slice;
        self.put(key, CrdtKind::from_collection_kind(kind), copy(name), copy(value));
        match expire_at_ms {
            Some(_) => self.put_field_expiry(key, name, expire_at_ms),
            None if kind == Kind::Hash => self.remove_field_expiry(key, name),
            None => {}
        }
    }

    fn remove_element(&mut self, key: &[u8], kind: Kind, name: &[u8]) {
        self.remove(key, CrdtKind::from_collection_kind(kind), Bytes::copy_from_slice(name));
        if kind == Kind::Hash {
            self.remove_field_expiry(key, name);
        }
    }

    /// No other operation of the mutation concerns these elements, so the draft need not track them.
    fn remove_selected(&mut self, key: &Bytes, selector: &Selector<'_>) {
        let view = View::from_merged(self.table, self.dot, self.now_ms);
        let Some(Found::Collection(found)) = view.find(None, key) else { return };
        let crdt_kind = CrdtKind::from_collection_kind(selector.kind);
        for element in found.elements().filter(|element| selector.selects(*element)) {
            let observed = match crdt_kind {
                CrdtKind::SortedSet => self.table.element(key, crdt_kind, element.name).observed(),
                _ => Vec::new(),
            };
            let name = Bytes::copy_from_slice(element.name);
            self.changes.push(Change::Remove { key: key.clone(), crdt_kind, name, observed });
            if removals::repeats_too_much(key, self.changes.len()) {
                self.refusal = Some(errors::COMMAND_TOO_LARGE);
                return;
            }
        }
    }

    /// `None` is written too, so that it wins over a concurrent expiry.
    fn put_field_expiry(&mut self, key: &[u8], name: &[u8], expire_at_ms: Option<u64>) {
        let value = field_expiry::value(expire_at_ms, &self.element(key, CrdtKind::Hash, name));
        self.put(key, CrdtKind::FieldExpiry, Bytes::copy_from_slice(name), value);
        self.sets_field_expiry = true;
    }

    fn remove_field_expiry(&mut self, key: &[u8], name: &[u8]) {
        let may_exist = self.sets_field_expiry || self.table.has_field_expiries(key);
        if may_exist && !self.element(key, CrdtKind::FieldExpiry, name).is_absent() {
            self.remove(key, CrdtKind::FieldExpiry, Bytes::copy_from_slice(name));
        }
    }

    /// Includes this mutation's changes so far.
    fn element(&self, key: &[u8], crdt_kind: CrdtKind, name: &[u8]) -> Element {
        let element_key = (Bytes::copy_from_slice(key), crdt_kind, Bytes::copy_from_slice(name));
        match self.elements.get(&element_key) {
            Some(element) => element.clone(),
            None if self.cleared.contains(key) => Element::default(),
            None => self.table.element(key, crdt_kind, name),
        }
    }

    fn is_changed(&self, key: &[u8]) -> bool {
        self.cleared.contains(key) || self.changed(key).next().is_some()
    }

    /// The elements of a key that this mutation has changed since it last cleared the key.
    fn changed(&self, key: &[u8]) -> impl Iterator<Item = (&ElementKey, &Element)> {
        let first = (Bytes::copy_from_slice(key), CrdtKind::ALL[0], Bytes::new());
        self.elements.range(first..).take_while(move |((changed, ..), _)| changed == key)
    }

    /// Includes this mutation's own increments.
    fn observed(&self, key: &[u8], crdt_kind: CrdtKind, name: &[u8]) -> Vec<ObservedContribution> {
        self.element(key, crdt_kind, name).observed()
    }

    /// A write or removal observes everything in the local element, so nothing of that remains.
    fn overwrite(&mut self, key: &[u8], crdt_kind: CrdtKind, name: &Bytes, value: Option<Bytes>) {
        let (dot, mut element) = (self.dot, Element::default());
        if let Some(value) = value {
            let version = Version { dot, time: HybridTime::default(), value };
            element.put(version, CausalContext { dot, vector: &VersionVector::new() }, &[]);
        }
        self.elements.insert((Bytes::copy_from_slice(key), crdt_kind, name.clone()), element);
    }

    fn put(&mut self, key: &[u8], crdt_kind: CrdtKind, name: Bytes, value: Bytes) {
        if crdt_kind == CrdtKind::String && self.replace_own_put(key, &value) {
            return;
        }
        let observed = self.observed(key, crdt_kind, &name);
        self.overwrite(key, crdt_kind, &name, Some(value.clone()));
        self.changes.push(Change::Put { key: Bytes::copy_from_slice(key), crdt_kind, name, value, observed });
    }

    /// Lets many small writes to a long string produce one change, if nothing else changed it in between.
    fn replace_own_put(&mut self, key: &[u8], value: &Bytes) -> bool {
        let string = (Bytes::copy_from_slice(key), CrdtKind::String, Bytes::new());
        let Some(element) = self.elements.get(&string) else { return false };
        if element.has_contributions() || !matches!(element.versions(), [version] if version.dot == self.dot)
        {
            return false;
        }
        for change in &self.changes[self.indexed_changes..] {
            if let Change::Put { key, crdt_kind: CrdtKind::String, .. } = change {
                self.string_puts.insert(key.clone(), self.indexed_changes);
            }
            self.indexed_changes += 1;
        }
        let previous = self.string_puts.get(key).map(|index| &mut self.changes[*index]);
        let Some(Change::Put { value: previous, .. }) = previous else { return false };
        previous.clone_from(value);
        self.overwrite(key, CrdtKind::String, &Bytes::new(), Some(value.clone()));
        true
    }

    fn remove(&mut self, key: &[u8], crdt_kind: CrdtKind, name: Bytes) {
        let observed = self.observed(key, crdt_kind, &name);
        self.overwrite(key, crdt_kind, &name, None);
        self.changes.push(Change::Remove { key: Bytes::copy_from_slice(key), crdt_kind, name, observed });
    }

    fn add(&mut self, key: &[u8], crdt_kind: CrdtKind, name: Bytes, amount: i128) {
        let dot = self.dot;
        let mut element = self.element(key, crdt_kind, &name);
        if !element.has_room_for(dot.origin, amount) {
            self.refusal = Some(errors::TOO_LARGE_TO_MERGE);
        }
        let addition = element.next_increment(dot.origin, dot.counter, amount);
        let has_time = !element.versions().is_empty();
        element.add(dot, &addition);
        self.elements.insert((Bytes::copy_from_slice(key), crdt_kind, name.clone()), element);
        self.changes.push(Change::Add { key: Bytes::copy_from_slice(key), crdt_kind, name, addition });
        // Increments have no time, so add a marker that a late expiry can be compared with.
        if !has_time && self.element(key, CrdtKind::Expiry, b"").is_absent() {
            self.put_expiry(key, Some(created_after(0)));
        }
    }

    fn clear(&mut self, key: &[u8]) {
        let key = Bytes::copy_from_slice(key);
        let mut observed =
            if self.cleared.contains(&key) { Vec::new() } else { self.table.observed_in(&key) };
        let changed: Vec<ElementKey> = self.changed(&key).map(|(changed, _)| changed.clone()).collect();
        if !changed.is_empty() {
            observed.retain(|(crdt_kind, name, _)| {
                !self.elements.contains_key(&(key.clone(), *crdt_kind, name.clone()))
            });
        }
        if !changed.is_empty() || self.table.holds(&key) {
            self.cleared.insert(key.clone());
        }
        for element_key in changed {
            let counted = self.elements.remove(&element_key).filter(Element::has_contributions);
            observed.extend(counted.map(|element| (element_key.1, element_key.2, element.observed())));
        }
        self.changes.push(Change::Clear { key, observed });
    }

    /// If the key had an expiry, returns the value that cancels it: a concurrent change would rewrite it.
    fn clear_for_replace(&mut self, key: &[u8]) -> Option<u64> {
        let element = self.element(key, CrdtKind::Expiry, b"");
        self.clear(key);
        effective_deadline(element.versions().iter()).map(|_| NEVER)
    }

    /// Before a change, removes an expiry that does not apply to the visible value. Such an expiry is left
    /// from a key purged elsewhere, arrived after the key was recreated, or belongs to a losing value and
    /// would apply again once that value is gone. A string hidden by another type keeps its expiry, because
    /// it may reappear.
    fn drop_stale_expiry(&mut self, key: &[u8]) {
        if !self.table.has_expiry(key) {
            return;
        }
        let exists = visible_kind(self.table, key).is_some();
        let is_persistent = exists && self.table.expire_at_ms(key).is_none();
        if is_persistent || self.is_changed(key) {
            return;
        }
        if !exists {
            self.clear(key);
        } else if self.table.is_expiry_lost(key, self.now_ms) && !self.table.hides_string(key) {
            self.remove_expiry(key);
        }
    }

    /// Removes an expiry but keeps a counter's creation marker, against which late expiries are compared.
    fn remove_expiry(&mut self, key: &[u8]) {
        let element = self.element(key, CrdtKind::Expiry, b"");
        let values = element.versions().iter().map(|version| deadline(&version.value));
        match values.filter(|at_ms| !is_deadline(*at_ms)).max() {
            Some(marker) => self.put_expiry(key, Some(marker)),
            None => self.remove(key, CrdtKind::Expiry, Bytes::new()),
        }
    }

    fn put_expiry(&mut self, key: &[u8], expire_at_ms: Option<u64>) {
        if let Some(at_ms) = expire_at_ms {
            self.put(key, CrdtKind::Expiry, Bytes::new(), Bytes::copy_from_slice(&at_ms.to_le_bytes()));
        }
    }

    /// Rewrites the expiry with each change; otherwise a change concurrent with the purge would remain
    /// forever. `PERSIST` is not rewritten, because a concurrent new expiry has already observed it.
    fn preserve_expiry(&mut self, key: &[u8]) {
        let element = self.element(key, CrdtKind::Expiry, b"");
        let is_rewritten = element.versions().iter().any(|version| version.dot == self.dot);
        let expiry_ms = effective_deadline(element.versions().iter()).filter(|_| !is_rewritten);
        if expiry_ms.is_some() && !self.table.is_expiry_lost(key, self.now_ms) {
            self.put_expiry(key, expiry_ms);
        }
    }
}

#[cfg(test)]
pub(crate) fn set(table: &MergedTable, dot: Dot, key: &[u8], fast_path: bool) -> Vec<Change> {
    let mut draft = Draft { is_last: fast_path, ..Draft::new(table, dot) };
    let encoded = Bytes::copy_from_slice(key);
    draft.push_operation(&Operation::Set { key: &encoded, value: &encoded, expire_at_ms: None }, &encoded);
    draft.changes
}
