//! A mutation of a keyspace that merges, as bytes that are the same in memory, in the log and on the wire.
//!
//! ```text
//! version (1), origin, counter, milliseconds, logical, vector, then changes:
//! 1 Put     key block, facet (1 byte), name block, value block, seen
//! 2 Remove  key block, facet (1 byte), name block, seen
//! 3 Clear   key block, count, for each: facet (1 byte), name block, seen
//! 4 Add     key block, facet (1 byte), name block, first, before, amount, total
//! seen      count, for each: origin, last, total
//! vector    count, for each: origin, counter
//! ```
//! Numbers are varints, a *block* a varint length and that many bytes, amounts two varints (`element`).

use bytes::{BufMut, Bytes, BytesMut};

use super::element::{Addition, HybridTime, Seen, put_amount, read_amount};
use super::{Dot, Facet, VersionVector};
use crate::collection::Kind;
use crate::table::Malformed;
use crate::varint::{self, Reader};

/// The version that [`Merge::encode`] writes.
const VERSION: u8 = 1;
/// What goes before the changes takes no more bytes, mostly: to ask for memory once.
const HEADER_BYTES: usize = 80;

const PUT: u8 = 1;
const REMOVE: u8 = 2;
const CLEAR: u8 = 3;
const ADD: u8 = 4;

/// What is done to one element, or to all of a key. `seen`: of each origin that has added to the element what whoever made this
/// had seen. It has its bytes itself, or they are lent (`Change<&[u8]>`): to look at hundreds of thousands takes half as long then.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change<B = Bytes> {
    /// It has this value.
    Put { key: B, facet: Facet, name: B, value: B, seen: Vec<Seen> },
    /// It is gone.
    Remove { key: B, facet: Facet, name: B, seen: Vec<Seen> },
    /// All elements of the key are gone. `seen` is of those to which something was added.
    Clear { key: B, seen: Vec<(Facet, B, Vec<Seen>)> },
    /// So much is added to it.
    Add { key: B, facet: Facet, name: B, addition: Addition },
}

/// What the bytes of a [`Change`] are.
pub trait Block<'a>: AsRef<[u8]> + Clone + Default {
    /// As they were read from `whole`.
    fn of(block: &'a [u8], whole: &'a Bytes) -> Self;
    /// The same, of their own.
    fn own(&self) -> Bytes;
}

impl Block<'_> for Bytes {
    fn of(block: &[u8], whole: &Bytes) -> Bytes {
        whole.slice_ref(block)
    }

    fn own(&self) -> Bytes {
        self.clone()
    }
}

impl<'a> Block<'a> for &'a [u8] {
    fn of(block: &'a [u8], _: &'a Bytes) -> &'a [u8] {
        block
    }

    fn own(&self) -> Bytes {
        Bytes::copy_from_slice(self)
    }
}

impl Change {
    /// The same, lent.
    pub(super) fn lend(&self) -> Change<&[u8]> {
        self.map(|bytes| &bytes[..])
    }

    /// The bytes that it takes, about.
    fn value_len(&self) -> usize {
        let beside = match self {
            Change::Put { name, value, .. } => name.len() + value.len(),
            Change::Remove { name, .. } | Change::Add { name, .. } => name.len(),
            Change::Clear { .. } => 0,
        };
        8 + self.key().len() + beside
    }

    /// The same, with what it had seen of parts.
    pub fn weight(&self) -> usize {
        match self {
            Change::Put { key, name, value, seen, .. } => {
                key.len() + name.len() + value.len() + 32 * seen.len()
            }
            Change::Remove { key, name, seen, .. } => key.len() + name.len() + 32 * seen.len(),
            Change::Add { key, name, .. } => key.len() + name.len(),
            Change::Clear { key, seen } => {
                let places = seen.iter().map(|(_, name, seen)| 32 + name.len() + 32 * seen.len());
                key.len() + places.sum::<usize>()
            }
        }
    }
}

impl<B> Change<B> {
    /// The same with other bytes.
    pub(super) fn map<'a, C>(&'a self, of: impl Fn(&'a B) -> C) -> Change<C> {
        match self {
            Change::Put { key, facet, name, value, seen } => Change::Put {
                key: of(key),
                facet: *facet,
                name: of(name),
                value: of(value),
                seen: seen.clone(),
            },
            Change::Remove { key, facet, name, seen } => {
                Change::Remove { key: of(key), facet: *facet, name: of(name), seen: seen.clone() }
            }
            Change::Clear { key, seen } => {
                let seen = seen.iter().map(|(facet, name, seen)| (*facet, of(name), seen.clone()));
                Change::Clear { key: of(key), seen: seen.collect() }
            }
            Change::Add { key, facet, name, addition } => {
                Change::Add { key: of(key), facet: *facet, name: of(name), addition: *addition }
            }
        }
    }

    /// The element that it is about: its facet and its name. `None`: all of the key.
    pub(super) fn element(&self) -> Option<(Facet, &B)> {
        match self {
            Change::Put { facet, name, .. }
            | Change::Remove { facet, name, .. }
            | Change::Add { facet, name, .. } => Some((*facet, name)),
            Change::Clear { .. } => None,
        }
    }

    /// The facet of its element.
    pub(super) fn facet(&self) -> Option<Facet> {
        self.element().map(|(facet, _)| facet)
    }

    /// The facet of its element and how that is held, if a key has several of that facet.
    pub(super) fn container(&self) -> Option<(Facet, Kind)> {
        let facet = self.facet()?;
        facet.container().map(|kind| (facet, kind))
    }

    /// The key that it is about.
    pub fn key(&self) -> &B {
        match self {
            Change::Put { key, .. }
            | Change::Remove { key, .. }
            | Change::Clear { key, .. }
            | Change::Add { key, .. } => key,
        }
    }
}

/// A mutation: changes that take effect together.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Merge {
    /// Its name.
    pub dot: Dot,
    /// When it was made.
    pub time: HybridTime,
    /// What its origin had applied. Of the origin itself: all before this one.
    pub vector: VersionVector,
    /// What it does, in order.
    pub changes: Vec<Change>,
}

impl Merge {
    /// The bytes of it.
    pub fn encode(&self) -> Bytes {
        let values = self.changes.iter().map(Change::value_len).sum::<usize>();
        let mut out = BytesMut::with_capacity(HEADER_BYTES + values);
        out.put_u8(VERSION);
        for number in [self.dot.origin, self.dot.counter, self.time.ms, u64::from(self.time.logical)] {
            varint::put(&mut out, number);
        }
        self.vector.write(&mut out);
        self.changes.iter().for_each(|change| write_change(change, true, &mut out));
        out.freeze()
    }

    /// The mutation in `bytes`, which it shares.
    ///
    /// # Errors
    /// They are not one.
    pub fn decode(bytes: &Bytes) -> Result<Merge, Malformed> {
        let reader = &mut Reader::new(bytes);
        if reader.byte()? != VERSION {
            return Err(Malformed("a mutation of an unknown version"));
        }
        let dot = Dot { origin: reader.varint()?, counter: reader.varint()? };
        let (ms, logical) = (reader.varint()?, reader.varint()?);
        let logical = u32::try_from(logical).map_err(|_| Malformed("a number is too long"))?;
        let (time, vector) = (HybridTime { ms, logical }, VersionVector::read(reader)?);
        let mut changes = Vec::new();
        while !reader.is_empty() {
            changes.push(read_change(reader, bytes, None)?);
        }
        Ok(Merge { dot, time, vector, changes })
    }
}

/// Appends the bytes of a change. Without its key, whoever reads it has to know that.
pub(super) fn write_change<B: AsRef<[u8]>>(change: &Change<B>, with_key: bool, out: &mut BytesMut) {
    out.put_u8(match change {
        Change::Put { .. } => PUT,
        Change::Remove { .. } => REMOVE,
        Change::Clear { .. } => CLEAR,
        Change::Add { .. } => ADD,
    });
    if with_key {
        block(change.key().as_ref(), out);
    }
    match change {
        Change::Put { facet, name, value, seen, .. } => {
            write_element(*facet, name.as_ref(), out);
            block(value.as_ref(), out);
            write_seen(seen, out);
        }
        Change::Remove { facet, name, seen, .. } => {
            write_element(*facet, name.as_ref(), out);
            write_seen(seen, out);
        }
        Change::Clear { seen, .. } => {
            varint::put(out, seen.len() as u64);
            for (facet, name, seen) in seen {
                write_element(*facet, name.as_ref(), out);
                write_seen(seen, out);
            }
        }
        Change::Add { facet, name, addition, .. } => {
            write_element(*facet, name.as_ref(), out);
            varint::put(out, addition.first);
            varint::put(out, addition.before);
            put_amount(out, addition.amount);
            put_amount(out, addition.total);
        }
    }
}

fn write_element(facet: Facet, name: &[u8], out: &mut BytesMut) {
    out.put_u8(facet as u8);
    block(name, out);
}

fn write_seen(seen: &[Seen], out: &mut BytesMut) {
    varint::put(out, seen.len() as u64);
    for seen in seen {
        varint::put(out, seen.origin);
        varint::put(out, seen.last);
        put_amount(out, seen.total);
    }
}

fn block(bytes: &[u8], out: &mut BytesMut) {
    varint::put(out, bytes.len() as u64);
    out.put_slice(bytes);
}

/// The next change, of bytes that are a part of `whole`; with its key, if that is not known.
pub(super) fn read_change<'a, B: Block<'a>>(
    reader: &mut Reader<'a>,
    whole: &'a Bytes,
    key: Option<&B>,
) -> Result<Change<B>, Malformed> {
    let tag = reader.byte()?;
    let key = match key {
        Some(key) => key.clone(),
        None => B::of(reader.block()?, whole),
    };
    if tag == CLEAR {
        let mut seen = Vec::new();
        for _ in 0..reader.varint()? {
            let facet = Facet::from_number(reader.byte()?)?;
            seen.push((facet, B::of(reader.block()?, whole), read_seen(reader)?));
        }
        return Ok(Change::Clear { key, seen });
    }
    let facet = Facet::from_number(reader.byte()?)?;
    let name = reader.block()?;
    facet.check_name(name)?;
    let name = B::of(name, whole);
    match tag {
        PUT => {
            let value = reader.block()?;
            facet.check_value(value)?;
            Ok(Change::Put { key, facet, name, value: B::of(value, whole), seen: read_seen(reader)? })
        }
        REMOVE => Ok(Change::Remove { key, facet, name, seen: read_seen(reader)? }),
        ADD => {
            let (first, before) = (reader.varint()?, reader.varint()?);
            let (amount, total) = (read_amount(reader)?, read_amount(reader)?);
            Ok(Change::Add { key, facet, name, addition: Addition { first, before, amount, total } })
        }
        _ => Err(Malformed("a change of an unknown kind")),
    }
}

fn read_seen(reader: &mut Reader<'_>) -> Result<Vec<Seen>, Malformed> {
    let mut seen = Vec::new();
    for _ in 0..reader.varint()? {
        seen.push(Seen { origin: reader.varint()?, last: reader.varint()?, total: read_amount(reader)? });
    }
    Ok(seen)
}
