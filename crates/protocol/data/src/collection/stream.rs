//! The elements of a stream. The first byte of a name gives the element's type:
//!
//! | name | value |
//! |---|---|
//! | 0 | the stream's metadata: [`StreamMetadata`] |
//! | 0, 1 | the settings and counters for idempotent producers: [`Deduplication`] |
//! | 0, 2, producer, message id | the id of the message's entry |
//! | 0, 3, producer, id | the entry's message id: an index of the messages by producer and age |
//! | 0, 4, id | the entry's producer: an index of the messages by age |
//! | 0, 5, group id | the cursor of a change feed in one source group; since cluster version 3 |
//! | 1, group name | the group's position: [`Group`] |
//! | 2, group number, consumer name | the consumer's last activity: [`Consumer`] |
//! | 3, group number, id | a delivered but unacknowledged entry: [`Delivery`] |
//! | 4, consumer number, id | empty: an index of those deliveries by consumer |
//! | 5, id | an entry's fields and values, packed like elements |
//!
//! Numbers and ids are big-endian, so a range of ids is a range of names. Groups and consumers have numbers
//! that are never reused, so that their possibly long names are stored once rather than in every delivery.
//!
//! A producer is preceded by its length. The elements for producers exist since cluster version 2.
//!
//! The metadata element always exists, so a stream may have no entries, and removing an entry never removes
//! the last element. Entries sort after everything else, because runs that grow at the end of a tree are
//! filled completely.

use std::fmt;

use bytes::Bytes;

use super::block::{self, Element};
use crate::errors::Malformed;
use crate::varint::{self, Reader};

pub const METADATA: &[u8] = &[0];
pub const DEDUPLICATION: &[u8] = &[0, 1];
const MESSAGE: [u8; 2] = [0, 2];
const PRODUCER_ENTRY: [u8; 2] = [0, 3];
const ENTRY_PRODUCER: [u8; 2] = [0, 4];
const FEED_CURSOR: [u8; 2] = [0, 5];
const GROUP: u8 = 1;
const CONSUMER: u8 = 2;
const PENDING: u8 = 3;
const CONSUMER_PENDING: u8 = 4;
const ENTRY: u8 = 5;

const NUMBER_BYTES: usize = size_of::<u64>();
const ID_BYTES: usize = size_of::<u128>();

/// An entry's id: milliseconds, and a sequence number within that millisecond.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Id(pub u128);

impl Id {
    /// The smallest id, which no entry has.
    pub const FIRST: Id = Id(0);
    pub const LAST: Id = Id(u128::MAX);

    pub fn new(ms: u64, number: u64) -> Id {
        Id(u128::from(ms) << 64 | u128::from(number))
    }

    pub fn ms(self) -> u64 {
        (self.0 >> 64) as u64
    }

    pub fn number(self) -> u64 {
        self.0 as u64
    }

    pub fn next(self) -> Option<Id> {
        self.0.checked_add(1).map(Id)
    }

    pub fn previous(self) -> Option<Id> {
        self.0.checked_sub(1).map(Id)
    }

    pub fn from_name(name: &[u8]) -> Id {
        Id(name.last_chunk().map_or(0, |id| u128::from_be_bytes(*id)))
    }
}

impl fmt::Display for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.ms(), self.number())
    }
}

pub fn entry(id: Id) -> Vec<u8> {
    entry_array(id).to_vec()
}

pub fn entry_array(id: Id) -> [u8; 1 + ID_BYTES] {
    let mut name = [ENTRY; 1 + ID_BYTES];
    name[1..].copy_from_slice(&id.0.to_be_bytes());
    name
}

/// Packs an entry's alternating fields and values.
pub fn fields(parts: &[Bytes]) -> Bytes {
    let mut packed = Vec::with_capacity(parts.iter().map(|part| part.len() + 2).sum());
    for field in parts.chunks_exact(2) {
        Element { name: &field[0], value: &field[1] }.write(&mut packed);
    }
    packed.into()
}

pub fn is_entry(name: &[u8]) -> bool {
    name.first() == Some(&ENTRY)
}

/// An empty `name` gives the prefix of all groups.
pub fn group(name: &[u8]) -> Vec<u8> {
    [&[GROUP], name].concat()
}

pub fn is_consumer(name: &[u8]) -> bool {
    name.first() == Some(&CONSUMER)
}

/// An empty `name` gives the prefix of all the group's consumers.
pub fn consumer(group: u64, name: &[u8]) -> Vec<u8> {
    [&[CONSUMER], &group.to_be_bytes()[..], name].concat()
}

pub fn pending(group: u64, id: Id) -> Vec<u8> {
    [&[PENDING], &group.to_be_bytes()[..], &id.0.to_be_bytes()].concat()
}

pub fn consumer_pending(consumer: u64, id: Id) -> Vec<u8> {
    [&[CONSUMER_PENDING], &consumer.to_be_bytes()[..], &id.0.to_be_bytes()].concat()
}

pub fn message(producer: &[u8], message: &[u8]) -> Vec<u8> {
    [&MESSAGE[..], &(producer.len() as u32).to_be_bytes(), producer, message].concat()
}

pub fn producer_entry(producer: &[u8], id: Id) -> Vec<u8> {
    [&PRODUCER_ENTRY[..], &(producer.len() as u32).to_be_bytes(), producer, &id.0.to_be_bytes()].concat()
}

pub fn entry_producer(id: Id) -> Vec<u8> {
    [&ENTRY_PRODUCER[..], &id.0.to_be_bytes()].concat()
}

pub fn feed_cursor(group: u32) -> Vec<u8> {
    [&FEED_CURSOR[..], &group.to_be_bytes()].concat()
}

pub fn is_producer_state(name: &[u8]) -> bool {
    matches!(name, [0, _, ..])
}

pub trait VarintFields<const N: usize>: Sized {
    fn numbers(&self) -> [u64; N];
    fn from_numbers(numbers: [u64; N]) -> Self;

    fn pack(&self) -> Bytes {
        let mut bytes = Vec::with_capacity(4 * N);
        self.numbers().iter().for_each(|number| varint::put(&mut bytes, *number));
        bytes.into()
    }

    /// The element must have been validated.
    fn unpack(bytes: &[u8]) -> Self {
        Self::from_numbers(read(bytes).expect("elements are validated on arrival"))
    }
}

fn read<const N: usize>(bytes: &[u8]) -> Result<[u64; N], Malformed> {
    let (mut reader, mut numbers) = (Reader::new(bytes), [0; N]);
    for number in &mut numbers {
        *number = reader.varint()?;
    }
    if reader.is_empty() { Ok(numbers) } else { Err(Malformed("trailing bytes in a stream element")) }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StreamMetadata {
    /// The largest id ever assigned.
    pub last: Id,
    /// The largest id deleted other than by trimming.
    pub deleted: Id,
    pub length: u64,
    /// The number of entries ever added.
    pub added: u64,
    /// The number for the next group or consumer.
    pub next_number: u64,
}

impl StreamMetadata {
    /// The 1-based position of `id` among all entries ever added, if it can be determined: for deleted
    /// entries only the greatest id is recorded. `first` finds the stream's first entry.
    pub fn ordinal_of(&self, id: Id, first: impl FnOnce() -> Option<Id>) -> Option<u64> {
        let StreamMetadata { last, deleted, length, added, .. } = *self;
        if added == 0 || id == last || length == 0 && id < last {
            return Some(added);
        }
        let first = first()?;
        let has_no_gaps = deleted < first;
        match id {
            _ if id > last || !has_no_gaps => None,
            _ if id < first => Some(added.saturating_sub(length)),
            _ if id == first => Some(added.saturating_sub(length).saturating_add(1)),
            _ => None,
        }
    }
}

impl VarintFields<7> for StreamMetadata {
    fn numbers(&self) -> [u64; 7] {
        let StreamMetadata { last, deleted, length, added, next_number } = *self;
        [last.ms(), last.number(), deleted.ms(), deleted.number(), length, added, next_number]
    }

    fn from_numbers(
        [last, last_number, deleted, deleted_number, length, added, next_number]: [u64; 7],
    ) -> Self {
        let (last, deleted) = (Id::new(last, last_number), Id::new(deleted, deleted_number));
        StreamMetadata { last, deleted, length, added, next_number }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Group {
    pub number: u64,
    /// The last delivered id.
    pub last: Id,
    /// The number of entries ever added up to `last`, if known.
    pub read: Option<u64>,
}

impl VarintFields<4> for Group {
    fn numbers(&self) -> [u64; 4] {
        let read = self.read.map_or(0, |read| read.saturating_add(1));
        [self.number, self.last.ms(), self.last.number(), read]
    }

    fn from_numbers([number, last, last_number, read]: [u64; 4]) -> Self {
        Group { number, last: Id::new(last, last_number), read: read.checked_sub(1) }
    }
}

/// Times are wall clock milliseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Consumer {
    pub number: u64,
    /// The time of its last request.
    pub seen_ms: u64,
    /// The time it last received an entry, or 0 for never.
    pub active_ms: u64,
}

impl VarintFields<3> for Consumer {
    fn numbers(&self) -> [u64; 3] {
        [self.number, self.seen_ms, self.active_ms]
    }

    fn from_numbers([number, seen_ms, active_ms]: [u64; 3]) -> Self {
        Consumer { number, seen_ms, active_ms }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Delivery {
    /// The consumer's number.
    pub consumer: u64,
    /// The time of the last delivery, in wall clock milliseconds.
    pub at_ms: u64,
    pub count: u64,
}

impl VarintFields<3> for Delivery {
    fn numbers(&self) -> [u64; 3] {
        [self.consumer, self.at_ms, self.count]
    }

    fn from_numbers([consumer, at_ms, count]: [u64; 3]) -> Self {
        Delivery { consumer, at_ms, count }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Deduplication {
    /// How long a message is remembered.
    pub duration_s: u64,
    /// The number of messages remembered per producer.
    pub max_ids: u64,
    pub added: u64,
    pub duplicates: u64,
}

impl Deduplication {
    /// The smallest entry id whose message has not expired.
    pub fn oldest_live(&self, now_ms: u64) -> Id {
        Id::new(now_ms.saturating_sub(self.duration_s.saturating_mul(1000)), 0)
    }
}

impl Default for Deduplication {
    /// The defaults of Redis.
    fn default() -> Self {
        Deduplication { duration_s: 100, max_ids: 100, added: 0, duplicates: 0 }
    }
}

impl VarintFields<4> for Deduplication {
    fn numbers(&self) -> [u64; 4] {
        [self.duration_s, self.max_ids, self.added, self.duplicates]
    }

    fn from_numbers([duration_s, max_ids, added, duplicates]: [u64; 4]) -> Self {
        Deduplication { duration_s, max_ids, added, duplicates }
    }
}

pub(crate) fn check(element: &Element<'_>) -> Result<(), Malformed> {
    let Element { name, value } = *element;
    match (name.first().copied(), name.len()) {
        (Some(ENTRY), length) if length == 1 + ID_BYTES => block::check(value),
        (Some(0), 1) => read::<7>(value).map(drop),
        _ if name == DEDUPLICATION => read::<4>(value).map(drop),
        _ if name.starts_with(&MESSAGE) && value.len() == ID_BYTES => Ok(()),
        (_, length) if name.starts_with(&PRODUCER_ENTRY) && length > 2 + ID_BYTES => Ok(()),
        (_, length) if name.starts_with(&ENTRY_PRODUCER) && length == 2 + ID_BYTES => Ok(()),
        (_, 6) if name.starts_with(&FEED_CURSOR) => Ok(()),
        (Some(GROUP), _) => read::<4>(value).map(drop),
        (Some(CONSUMER), length) if length > NUMBER_BYTES => read::<3>(value).map(drop),
        (Some(PENDING), length) if length == 1 + NUMBER_BYTES + ID_BYTES => read::<3>(value).map(drop),
        (Some(CONSUMER_PENDING), length) if length == 1 + NUMBER_BYTES + ID_BYTES && value.is_empty() => {
            Ok(())
        }
        _ => Err(Malformed("invalid stream element")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn elements_sort_by_id() {
        let ids = [Id::FIRST, Id::new(0, 1), Id::new(1, 0), Id::new(1, u64::MAX), Id::new(256, 3), Id::LAST];
        for pair in ids.windows(2) {
            assert!(pair[0] < pair[1] && entry(pair[0]) < entry(pair[1]), "{pair:?}");
            assert!(pending(1, pair[0]) < pending(1, pair[1]) && pending(1, pair[1]) < pending(2, pair[0]));
        }
        let kinds =
            [METADATA.to_vec(), group(b""), group(b"\xff"), consumer(0, b""), consumer(u64::MAX, b"\xff")];
        let kinds =
            [&kinds[..], &[pending(0, Id::FIRST), consumer_pending(0, Id::LAST), entry(Id::FIRST)]].concat();
        assert!(kinds.is_sorted());
        assert_eq!(
            [entry(ids[4]), consumer_pending(7, ids[4])].map(|name| Id::from_name(&name)),
            [ids[4]; 2]
        );
        assert_eq!(ids[3].to_string(), "1-18446744073709551615");
    }

    /// Replicas of different releases compare digests, so these encodings must not change.
    #[test]
    fn value_encodings_match_fixtures() {
        let metadata = StreamMetadata {
            last: Id::new(300, 1),
            deleted: Id::new(2, 0),
            length: 5,
            added: 6,
            next_number: 7,
        };
        assert_eq!(&metadata.pack()[..], b"\xac\x02\x01\x02\x00\x05\x06\x07");
        assert_eq!(StreamMetadata::unpack(&metadata.pack()), metadata);
        for read in [None, Some(0), Some(9)] {
            let group = Group { number: 3, last: Id::new(4, 5), read };
            assert_eq!(Group::unpack(&group.pack()), group);
        }
        assert_eq!(&Group { number: 3, last: Id::new(4, 5), read: Some(0) }.pack()[..], b"\x03\x04\x05\x01");
        assert_eq!(&Consumer { number: 1, seen_ms: 2, active_ms: 0 }.pack()[..], b"\x01\x02\x00");
        assert_eq!(&Delivery { consumer: 1, at_ms: 2, count: 3 }.pack()[..], b"\x01\x02\x03");
    }

    #[test]
    fn malformed_elements_are_rejected() {
        let fits = |name: &[u8], value: &[u8]| check(&Element { name, value }).is_ok();
        assert!(
            fits(METADATA, &[0; 7])
                && !fits(METADATA, &[0; 6])
                && !fits(METADATA, &[0; 8])
                && !fits(&[0, 0], &[0; 7])
        );
        assert!(fits(&group(b""), &[0; 4]) && !fits(&group(b"g"), b""));
        assert!(fits(&consumer(1, b""), &[0; 3]) && !fits(&consumer(1, b"")[..8], &[0; 3]));
        assert!(fits(&pending(1, Id::LAST), &[0; 3]) && !fits(&pending(1, Id::LAST)[1..], &[0; 3]));
        assert!(fits(&consumer_pending(1, Id::LAST), b"") && !fits(&consumer_pending(1, Id::LAST), b"x"));
        assert!(fits(&entry(Id::LAST), b"\x01f\x01v") && !fits(&entry(Id::LAST), b"\x01f\x02v"));
        assert!(!fits(b"", b"") && !fits(&[6], b""));
    }
}
