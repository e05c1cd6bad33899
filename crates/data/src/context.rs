//! What a command works with while it is prepared or answered.

use std::cell::Cell;

use bytes::Bytes;
use consort_resp::Value;

use crate::collection::{Element, End, Kind, score};
use crate::crdt::view::value_of;
use crate::crdt::{Dot, Facet, MergedTable};
use crate::mutation::{MAX_STRING_BYTES, Mutation, MutationBuilder, Operation};
use crate::number::Decimal;
use crate::table::Position;
use crate::view::{Found, FoundCollection, FoundString, Pending, View};
use crate::{crdt, errors};

/// The code of a command: looks at keys and adds changes. An `Err` is the error reply, and undoes the changes.
pub(crate) type Handler = fn(&mut Context<'_>, &[Bytes]) -> Result<Value, Value>;

/// A collection holds no more than a string may, since it goes to other replicas in one piece; nor do the strings of a reply, for which a short
/// command may ask a million times.
pub(crate) const MOST_BYTES: usize = if cfg!(test) { 4 << 20 } else { MAX_STRING_BYTES as usize };

/// A reply that is built piece by piece is only measured once it holds this much, and built again if it
/// fits. So a refusal does not take the memory that it refuses.
pub(crate) const UNMEASURED_BYTES: usize = MOST_BYTES / 32;

/// A key of the applied state, and when it ends.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Key<'a> {
    pub key: &'a [u8],
    pub expire_at_ms: Option<u64>,
}

impl Key<'_> {
    /// Is it past its expiry?
    pub fn is_expired(&self, now_ms: u64) -> bool {
        self.expire_at_ms.is_some_and(|at_ms| at_ms <= now_ms)
    }

    /// The key as shared bytes.
    pub fn to_bytes(self) -> Bytes {
        Bytes::copy_from_slice(self.key)
    }
}

/// What is added to a number ([`Context::increase`]).
pub(crate) struct Increased<'a> {
    /// Of which collection; none: a string.
    pub kind: Option<Kind>,
    pub name: &'a [u8],
    /// The sum.
    pub value: &'a [u8],
    pub amount: Decimal,
    /// There was no element of this name.
    pub is_new: bool,
}

/// A command under way: what it sees, and what it has changed so far.
///
/// A command does not see its own changes, so it looks at keys first. Keys past their expiry are absent for it, and are
/// remembered, so that the mutation deletes them.
pub(crate) struct Context<'a> {
    view: &'a View<'a>,
    /// The earlier writes of the same transaction.
    own: Option<&'a Pending>,
    /// Wall clock that decides what has expired and what relative expiries count from.
    pub now_ms: u64,
    /// What absolute ones count from: [`View::ahead_ms`].
    pub ahead_ms: u64,
    /// For commands that ask for chance.
    pub seed: u64,
    /// The name of the command, for error texts.
    pub name: &'static str,
    changes: MutationBuilder,
    /// There were more, which are not among them.
    changes_too_much: bool,
    expired: Vec<Bytes>,
    /// The name of the mutation, where changes merge.
    dot: Option<Dot>,
    /// So many bytes were [asked for](Context::has_room).
    asked: Cell<usize>,
}

impl<'a> Context<'a> {
    pub fn new(
        view: &'a View<'a>,
        own: Option<&'a Pending>,
        now_ms: u64,
        seed: u64,
        name: &'static str,
    ) -> Self {
        let (changes, expired, asked) = (MutationBuilder::new(), Vec::new(), Cell::new(0));
        let (ahead_ms, dot) = (view.ahead_ms, view.dot());
        let changes_too_much = false;
        Context { view, own, now_ms, ahead_ms, seed, name, changes, changes_too_much, expired, dot, asked }
    }

    /// May so many bytes more be copied into the reply? If not, the command fails, whatever it gives. For commands that can be asked for the same bytes
    /// again and again.
    pub fn has_room(&self, bytes: usize) -> bool {
        self.asked.set(self.asked.get().saturating_add(bytes));
        self.asked.get() <= MOST_BYTES
    }

    /// Counts parts of the reply before any of them is copied.
    ///
    /// # Errors
    /// The reply would be too large.
    pub fn reserve(&self, sizes: impl IntoIterator<Item = usize>) -> Result<(), Value> {
        let fits = sizes.into_iter().all(|bytes| self.has_room(bytes));
        if fits { Ok(()) } else { Err(errors::REPLY_TOO_LARGE) }
    }

    /// What `key` holds, whatever its type.
    pub fn find(&mut self, key: &Bytes) -> Option<Found<'a>> {
        let found = self.view.find(self.own, key)?;
        if found.is_expired(self.now_ms) {
            self.expired.push(key.clone());
            return None;
        }
        Some(found)
    }

    /// The string in `key`. An `Err` is `WRONGTYPE`.
    pub fn string(&mut self, key: &Bytes) -> Result<Option<FoundString<'a>>, Value> {
        match self.find(key) {
            None => Ok(None),
            Some(Found::String(string)) => Ok(Some(string)),
            Some(Found::Collection(_)) => Err(errors::WRONG_TYPE),
        }
    }

    /// The wall clock, in milliseconds.
    pub fn wall_clock_ms(&self) -> u64 {
        self.now_ms.saturating_sub(self.ahead_ms)
    }

    /// The collection in `key`. An `Err` is `WRONGTYPE`, or says that there are no streams where changes merge.
    pub fn collection(&mut self, key: &Bytes, kind: Kind) -> Result<Option<FoundCollection<'a>>, Value> {
        if kind == Kind::Stream && self.merged().is_some() {
            return Err(errors::NO_MERGED_STREAMS);
        }
        match self.find(key) {
            None => Ok(None),
            Some(Found::Collection(found)) if found.kind == kind => Ok(Some(found)),
            Some(_) => Err(errors::WRONG_TYPE),
        }
    }

    /// The keys of the applied state at or after a position, in order, past their expiry or not: for commands that go through all.
    /// They do not see pending writes.
    pub fn keys_from(&self, position: Position) -> Box<dyn Iterator<Item = (Position, Key<'a>)> + 'a> {
        let now_ms = self.now_ms;
        match self.view.merged() {
            None => Box::new(self.view.table.entries_from(position).map(|(position, entry)| {
                (position, Key { key: entry.key, expire_at_ms: entry.expire_at_ms })
            })),
            Some(table) => Box::new(
                table.keys_from(position).map(move |(position, key)| (position, key_in(table, key, now_ms))),
            ),
        }
    }

    /// The key before which so many stand, modulo their number.
    pub fn key_at_rank(&self, rank: u64) -> Option<Key<'a>> {
        match self.view.merged() {
            None => {
                let entry = self.view.table.entry_at_rank(rank)?;
                Some(Key { key: entry.key, expire_at_ms: entry.expire_at_ms })
            }
            Some(table) => table.key_at_rank(rank).map(|key| key_in(table, key, self.now_ms)),
        }
    }

    /// How many keys there are, those past their expiry included.
    pub fn key_count(&self) -> usize {
        self.view.merged().map_or_else(|| self.view.table.len(), MergedTable::len)
    }

    /// The first slot and the last of the applied state.
    pub fn slots(&self) -> (u16, u16) {
        self.view.slots()
    }

    /// The type of what a key holds in the applied state.
    pub fn type_name(&self, key: &[u8]) -> Option<&'static str> {
        self.view.find(None, key).map(|found| found.type_name())
    }

    /// The memory that a key takes in the applied state, in bytes, roughly.
    pub fn memory_bytes(&self, key: &[u8]) -> Option<usize> {
        match self.view.merged() {
            None => self.view.table.memory_bytes(key),
            Some(table) => table.memory_bytes(key),
        }
    }

    /// Is there any key, or may there be one?
    pub fn may_hold_keys(&self) -> bool {
        let has_keys =
            self.view.merged().map_or(self.key_count() > 0, |table| table.all_keys().next().is_some());
        has_keys || self.view.pending.is_some_and(|pending| !pending.is_empty())
    }

    /// Notes a key that was found past its expiry.
    pub fn found_expired(&mut self, key: Bytes) {
        self.expired.push(key);
    }

    /// One change more. What no log takes is not put together first: a few words may name a long key many times.
    fn change(&mut self, operation: &Operation<'_>) {
        match self.changes.len() > MOST_BYTES {
            true => self.changes_too_much = true,
            false => self.changes.push(operation),
        }
    }

    pub fn set(&mut self, key: &[u8], value: &[u8], expire_at_ms: Option<u64>) {
        self.change(&Operation::Set { key, value, expire_at_ms });
    }

    pub fn set_range(&mut self, key: &[u8], offset: u64, bytes: &[u8]) {
        self.change(&Operation::SetRange { key, offset, bytes });
    }

    /// Sets an element. `is_new`: the collection, before the command or as it has changed it, has none of this name.
    pub fn set_element(&mut self, key: &[u8], kind: Kind, element: Element<'_>, is_new: bool) {
        let Element { name, value } = element;
        self.change(&Operation::SetElement { key, kind, name, value, is_new });
    }

    /// Removes an element that is there, with its value, and not the only one.
    pub fn remove_element(&mut self, key: &[u8], kind: Kind, element: Element<'_>, at_end: Option<End>) {
        let Element { name, value } = element;
        let score = if kind == Kind::SortedSet && at_end.is_some() { value } else { &[] };
        self.change(&Operation::RemoveElement { key, kind, name, at_end, score });
    }

    /// Sets a collection, of which `content` has at least one element, packed.
    pub fn set_collection(&mut self, key: &[u8], kind: Kind, content: &[u8], expire_at_ms: Option<u64>) {
        self.change(&Operation::SetCollection { key, kind, content, expire_at_ms });
    }

    /// `key` holds what was found in another one, and ends when that does.
    pub fn set_found(&mut self, key: &[u8], found: &Found<'_>) {
        match found {
            Found::String(string) => self.set(key, &string.bytes(), string.expire_at_ms),
            Found::Collection(collection) => {
                self.set_collection(key, collection.kind, &collection.content(), collection.expire_at_ms);
            }
        }
    }

    /// Adds to a number, a string or an element of this kind, which is `value` then. An `Err` says that so much cannot be added.
    pub fn increase(
        &mut self,
        key: &[u8],
        what: Increased<'_>,
        expire_at_ms: Option<u64>,
    ) -> Result<(), Value> {
        let Increased { kind, name, value, amount, is_new } = what;
        if !self.merges() {
            match kind {
                None => self.set(key, value, expire_at_ms),
                Some(kind) => self.set_element(key, kind, Element { name, value }, is_new),
            }
            return Ok(());
        }
        let amount = amount.units().ok_or(errors::TOO_LARGE_TO_MERGE)?;
        self.change(&Operation::Increase { key, kind, name, amount, value, is_new, expire_at_ms });
        Ok(())
    }

    /// The score of a member, which is `before` now, after so much was added to it. Where changes merge it is what all that was added comes to,
    /// which floating point may miss.
    pub fn increased_score(&self, key: &[u8], member: &[u8], before: Option<f64>, amount: Decimal) -> f64 {
        let plus = |amount: Decimal| before.map_or(amount.near(), |before| before + amount.near());
        let (Some(table), Some(dot), Some(units)) = (self.merged(), self.dot, amount.units()) else {
            return plus(amount);
        };
        let mut element = table.element(key, Facet::SortedSet, member);
        let score =
            |element: &crdt::Element| value_of(Facet::SortedSet, element).map(|score| score::decode(&score));
        if score(&element) != before {
            // The transaction has changed it, or the key has ended.
            return plus(Decimal::of_units(units));
        }
        element.add(dot, &element.addition(dot.origin, dot.counter, units));
        score(&element).unwrap_or_default()
    }

    /// The state, where changes merge.
    pub fn merged(&self) -> Option<&'a MergedTable> {
        self.view.merged()
    }

    /// All strings that were put into a key at the same time, the shown one among them; none if changes do not merge, or what it holds is of this transaction.
    pub fn siblings(&self, key: &[u8]) -> Vec<Bytes> {
        let is_own = self.own.is_some_and(|own| own.puts_value(key));
        let element = self.merged().filter(|_| !is_own).map(|table| table.element(key, Facet::String, b""));
        element.iter().flat_map(|element| element.versions()).map(|version| version.value.clone()).collect()
    }

    /// Do changes merge?
    pub fn merges(&self) -> bool {
        self.dot.is_some()
    }

    /// A position in a list that nobody else gives: where changes merge others may choose the same one.
    pub fn own_position(&self, mut position: Vec<u8>) -> Vec<u8> {
        if let Some(dot) = self.dot {
            position.extend_from_slice(&dot.origin.to_be_bytes());
            position.extend_from_slice(&dot.counter.to_be_bytes());
            position.push(1); // no position ends with a zero
        }
        position
    }

    pub fn delete(&mut self, key: &[u8]) {
        self.change(&Operation::Delete { key });
    }

    /// Sets the expiry of a key that is present (`mutation` says why it must be).
    pub fn expire(&mut self, key: &[u8], expire_at_ms: Option<u64>) {
        self.change(&Operation::Expire { key, expire_at_ms });
    }

    pub fn flush(&mut self) {
        self.change(&Operation::Flush);
    }

    /// Runs the command: its reply, its changes (with the deletion of what it found expired first), and the expired
    /// keys.
    pub fn run(mut self, handler: Handler, arguments: &[Bytes]) -> (Value, Option<Mutation>, Vec<Bytes>) {
        let mut result = handler(&mut self, arguments);
        if result.as_ref().is_ok_and(|reply| !self.has_room(0) || bytes_in(reply) > MOST_BYTES) {
            result = Err(errors::REPLY_TOO_LARGE);
        }
        if result.is_ok() && self.changes_too_much {
            result = Err(errors::COMMAND_TOO_LARGE);
        }
        self.expired.sort_unstable();
        self.expired.dedup();
        let mut whole = delete_all(&self.expired);
        let reply = match result {
            Ok(reply) => {
                if let Some(changes) = self.changes.finish() {
                    if whole.is_empty() {
                        return (reply, Some(changes), self.expired);
                    }
                    whole.append(&changes);
                }
                reply
            }
            Err(error) => error,
        };
        (reply, whole.finish(), self.expired)
    }
}

/// A key whose elements merge.
fn key_in<'a>(table: &MergedTable, key: &'a [u8], now_ms: u64) -> Key<'a> {
    Key { key, expire_at_ms: table.shown_expire_at_ms(key, now_ms) }
}

/// The bytes of the strings in a reply.
pub(crate) fn bytes_in(reply: &Value) -> usize {
    match reply {
        Value::Bulk(bytes) => bytes.len(),
        Value::Array(values) | Value::Set(values) => values.iter().map(bytes_in).sum(),
        Value::Map(pairs) | Value::Pairs(pairs) | Value::Keyed(pairs) => {
            pairs.iter().map(|(one, other)| bytes_in(one) + bytes_in(other)).sum()
        }
        _ => 0,
    }
}

/// The memory that a reply takes: a million empty strings take some, too.
pub(crate) fn memory_of(reply: &Value) -> usize {
    let inner = match reply {
        Value::Bulk(bytes) => bytes.len(),
        Value::Simple(text) | Value::Error(text) => text.len(),
        Value::Array(values) | Value::Set(values) => values.iter().map(memory_of).sum(),
        Value::Map(pairs) | Value::Pairs(pairs) | Value::Keyed(pairs) => {
            pairs.iter().map(|(one, other)| memory_of(one) + memory_of(other)).sum()
        }
        _ => 0,
    };
    size_of::<Value>() + inner
}

/// The deletion of `keys`.
pub(crate) fn delete_all(keys: &[Bytes]) -> MutationBuilder {
    keys.iter().map(|key| Operation::Delete { key }).collect()
}
