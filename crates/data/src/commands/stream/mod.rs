//! Streams: `XADD` and its family.
//!
//! [`Stream`] is one as a command finds it; what changes goes through [`Edit`](super::edit::Edit), and what groups do through
//! [`Reading`](group::Reading). Which elements a stream has is told in [`collection::stream`](crate::collection::stream).
//!
//! Differences from Redis that are meant:
//! - `~` leaves up to 99 entries more than it says; Redis goes by its own nodes.
//! - `XINFO` always knows the lag of a group, which is counted.
//! - One `XREADGROUP` gives 10 000 new entries at the most, and one `XAUTOCLAIM` takes no more: each is a write, and its length bounded.
//! - A stream that is named twice in one `XREADGROUP` is read as it was before, in both places.
//! - A consumer that finds nothing is noted as seen every ten seconds, so that who only waits writes little.
//!
//! Where to read next: `entries` (`XADD`, `XRANGE`, `XTRIM`), `group`, `read` (`XREAD`, `XREADGROUP`), `pending` (`XCLAIM`), `info`.

mod entries;
mod group;
mod id;
mod info;
mod pending;
mod read;
mod references;

use bytes::Bytes;
use consort_resp::Value;
pub(crate) use entries::{xadd, xdel, xlast, xlen, xput, xrange, xrevrange, xsetid, xtake, xtrim};
pub(crate) use group::{xack, xgroup};
pub(crate) use info::xinfo;
pub(crate) use pending::{xautoclaim, xclaim, xpending};
pub use read::{news, settled};
pub(crate) use read::{places, waiting, xread, xreadgroup};
pub(crate) use references::{xackdel, xdelex};

use crate::collection::stream::{self, Consumer, Delivery, Facts, Group, Id, Numbers};
use crate::collection::{Element, Kind, block};
use crate::context::Context;
use crate::view::FoundCollection;

type Result<T = Value> = std::result::Result<T, Value>;

/// No write is about more deliveries than this.
const MOST_AT_ONCE: usize = 10_000;

/// An entry: its id, and its fields and values as the element has them.
type Entry<'a> = (Id, &'a [u8]);

/// A stream as a command finds it.
#[derive(Clone, Debug)]
pub(crate) struct Stream<'a> {
    found: FoundCollection<'a>,
    pub facts: Facts,
}

impl<'a> Stream<'a> {
    pub fn of(found: &FoundCollection<'a>) -> Stream<'a> {
        let facts = found.get(stream::FACTS).map_or_else(Facts::default, Facts::unpack);
        Stream { found: found.clone(), facts }
    }

    /// The stream in `key`. An `Err` is `WRONGTYPE`.
    pub fn find(context: &mut Context<'a>, key: &Bytes) -> Result<Option<Stream<'a>>> {
        Ok(context.collection(key, Kind::Stream)?.as_ref().map(Stream::of))
    }

    pub fn entry(&self, id: Id) -> Option<&'a [u8]> {
        self.found.get(&stream::entry(id))
    }

    /// The entries from one id to another, both included.
    pub fn entries(&self, from: Id, to: Id) -> impl Iterator<Item = Entry<'a>> + use<'a> {
        self.between(&stream::entry(from), stream::entry(to))
            .map(|element| (Id::of_name(element.name), element.value))
    }

    /// The same from the last to the first.
    pub fn entries_back(&self, from: Id, to: Id) -> impl Iterator<Item = Entry<'a>> + use<'a> {
        let first = stream::entry(from);
        // Nothing stands between a name and itself with a zero after it.
        let end = [&stream::entry(to)[..], &[0]].concat();
        let elements =
            self.found.elements_back(Some(&end)).take_while(move |element| element.name >= &first[..]);
        elements.map(|element| (Id::of_name(element.name), element.value))
    }

    /// How many entries have come after this id.
    pub fn count_after(&self, id: Id) -> usize {
        id.next().map_or(0, |next| self.found.count_between(&stream::entry(next), &[u8::MAX]))
    }

    pub fn group(&self, name: &[u8]) -> Option<Group> {
        self.found.get(&stream::group(name)).map(Group::unpack)
    }

    /// The groups, by name.
    pub fn groups(&self) -> impl Iterator<Item = (&'a [u8], Group)> + use<'a> {
        self.under(stream::group(b"")).map(|(name, value)| (name, Group::unpack(value)))
    }

    /// The consumers of a group, by name.
    pub fn consumers(&self, group: &Group) -> impl Iterator<Item = (&'a [u8], Consumer)> + use<'a> {
        self.under(stream::consumer(group.number, b"")).map(|(name, value)| (name, Consumer::unpack(value)))
    }

    pub fn consumer(&self, group: &Group, name: &[u8]) -> Option<Consumer> {
        self.found.get(&stream::consumer(group.number, name)).map(Consumer::unpack)
    }

    /// What consumers of a group have and have not acknowledged, from one id to another, both included.
    pub fn pending(&self, group: &Group, from: Id, to: Id) -> impl Iterator<Item = (Id, Delivery)> + use<'a> {
        let [from, to] = [from, to].map(|id| stream::pending(group.number, id));
        self.between(&from, to).map(|element| (Id::of_name(element.name), Delivery::unpack(element.value)))
    }

    pub fn delivery(&self, group: &Group, id: Id) -> Option<Delivery> {
        self.found.get(&stream::pending(group.number, id)).map(Delivery::unpack)
    }

    /// The last id among those.
    pub fn last_pending(&self, group: &Group) -> Option<Id> {
        let [first, end] =
            [group.number, group.number.saturating_add(1)].map(|number| stream::pending(number, Id::FIRST));
        let last = self.found.elements_back(Some(&end)).next()?;
        (last.name >= &first[..]).then(|| Id::of_name(last.name))
    }

    pub fn count_pending(&self, group: &Group) -> usize {
        let [from, to] =
            [group.number, group.number.saturating_add(1)].map(|number| stream::pending(number, Id::FIRST));
        self.found.count_between(&from, &to)
    }

    /// The same of one consumer.
    pub fn held(&self, consumer: &Consumer, from: Id, to: Id) -> impl Iterator<Item = Id> + use<'a> {
        let [from, to] = [from, to].map(|id| stream::held(consumer.number, id));
        self.between(&from, to).map(|element| Id::of_name(element.name))
    }

    pub fn count_held(&self, consumer: &Consumer) -> usize {
        let [from, to] = [consumer.number, consumer.number.saturating_add(1)]
            .map(|number| stream::held(number, Id::FIRST));
        self.found.count_between(&from, &to)
    }

    /// Which of all entries that there ever were the one with this id is, counted from 1, if that can be told: of what was deleted nothing is known but
    /// the greatest id.
    fn place_of(&self, id: Id) -> Option<u64> {
        let Facts { last, deleted, length, added, .. } = self.facts;
        if added == 0 || id == last || length == 0 && id < last {
            return Some(added);
        }
        let (first, _) = self.entries(Id::FIRST, Id::LAST).next()?;
        let is_whole = deleted < first;
        match id {
            _ if id > last || !is_whole => None,
            _ if id < first => Some(added.saturating_sub(length)),
            _ if id == first => Some(added.saturating_sub(length) + 1),
            _ => None,
        }
    }

    /// May entries from this id on have been deleted?
    fn may_lack_from(&self, id: Id) -> bool {
        self.facts.length > 0 && self.facts.deleted > Id::FIRST && id <= self.facts.deleted
    }

    /// The elements from one name to another, both included.
    fn between(&self, from: &[u8], to: Vec<u8>) -> impl Iterator<Item = Element<'a>> + use<'a> {
        self.found.elements_at(from).take_while(move |element| element.name <= &to[..])
    }

    /// The elements whose names begin so: the rest of each name, and its value.
    fn under(&self, prefix: Vec<u8>) -> impl Iterator<Item = (&'a [u8], &'a [u8])> + use<'a> {
        let elements = self.found.elements_at(&prefix);
        elements.map_while(move |element| Some((element.name.strip_prefix(&prefix[..])?, element.value)))
    }
}

fn bulk(bytes: &[u8]) -> Value {
    Value::Bulk(Bytes::copy_from_slice(bytes))
}

fn id_value(id: Id) -> Value {
    Value::bulk(id.to_string())
}

/// An entry as clients get it.
fn entry_value((id, packed): Entry<'_>) -> Value {
    let fields = block::elements(packed).flat_map(|field| [bulk(field.name), bulk(field.value)]);
    Value::Array(vec![id_value(id), Value::Array(fields.collect())])
}

/// Entries as clients get them, as far as there is room for them in the reply: else the command fails.
fn entry_values<'e>(context: &Context<'_>, entries: impl Iterator<Item = Entry<'e>>) -> Vec<Value> {
    let entries: Vec<_> = entries.take_while(|(_, packed)| has_room(context, Some(*packed))).collect();
    if context.has_room(0) { entries.into_iter().map(entry_value).collect() } else { Vec::new() }
}

/// Is there room in the reply for an entry, or for the word that it was deleted? A small one takes far more than its bytes, and can be asked for again and again.
fn has_room(context: &Context<'_>, packed: Option<&[u8]>) -> bool {
    let fields = packed.map_or(0, |packed| block::elements(packed).count());
    context.has_room(packed.map_or(0, <[u8]>::len) + (4 + 2 * fields) * size_of::<Value>())
}

#[cfg(test)]
mod tests;
