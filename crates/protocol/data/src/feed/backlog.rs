//! The batches of one group that have not reached a feed's stream.
//!
//! They lie in a hash in the [internal](crate::database::is_internal) database. Its key has the group's first
//! slot, which a split leaves in the parent.
//!
//! ```text
//! (empty name)             the `Header`
//! number (8, big endian)   generation and term (varints), batch
//! ```

use bytes::Bytes;

use crate::collection::Kind;
use crate::collection::stream::VarintFields;
use crate::database;
use crate::mutation::{MutationBuilder, Operation};
use crate::slot::key_slot;
use crate::table::Position;
use crate::varint::{self, Reader};
use crate::view::{Found, FoundCollection, View};

/// A generation of the catalogue, a term and a number. Numbers alone would repeat after a forced recovery.
pub type BatchId = (u64, u64, u64);

/// A hash tag for a slot.
pub fn tag_for(slot: u16) -> [u8; 4] {
    let mut tags = (0..=u16::MAX).map(u16::to_be_bytes).map(|[high, low]| [b'{', high, low, b'}']);
    tags.find(|tag| !tag[1..3].contains(&b'}') && key_slot(tag) == slot).expect("every slot has such a tag")
}

pub fn key_of(tag: [u8; 4], feed: u64) -> Bytes {
    database::stored(database::ALL, &[&tag[..], &feed.to_be_bytes()].concat().into())
}

pub fn belongs_to(key: &[u8], feed: u64) -> bool {
    key.ends_with(&feed.to_be_bytes())
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// The numbers of the batches are above `removed`, and at most `added`.
    pub removed: u64,
    pub added: u64,
    pub bytes: u64,
    pub generation: u64,
    /// Where `INITIAL` continues; `None` once it has ended.
    pub scan: Option<Position>,
}

impl Header {
    pub fn is_empty(&self) -> bool {
        self.removed == self.added
    }
}

impl VarintFields<6> for Header {
    fn numbers(&self) -> [u64; 6] {
        [
            self.removed,
            self.added,
            self.bytes,
            self.generation,
            self.scan.is_none().into(),
            self.scan.unwrap_or(0),
        ]
    }

    fn from_numbers([removed, added, bytes, generation, is_scanned, scan]: [u64; 6]) -> Self {
        Header { removed, added, bytes, generation, scan: (is_scanned == 0).then_some(scan) }
    }
}

/// Changes end with [`Backlog::finish`].
#[derive(Debug)]
pub struct Backlog<'a> {
    key: &'a [u8],
    found: Option<FoundCollection<'a>>,
    stored: Header,
    pub header: Header,
}

impl<'a> Backlog<'a> {
    pub fn open(key: &'a [u8], view: &'a View<'a>) -> Self {
        let found =
            if let Some(Found::Collection(found)) = view.find(None, key) { Some(found) } else { None };
        let header = found.as_ref().and_then(|found| found.get(b""));
        let header = header.map_or(Header::from_numbers([0; 6]), Header::unpack);
        Backlog { key, found, stored: header, header }
    }

    pub fn get(&self, number: u64) -> Option<(BatchId, &'a [u8])> {
        let mut reader = Reader::new(self.found.as_ref()?.get(&number.to_be_bytes())?);
        Some(((reader.varint().ok()?, reader.varint().ok()?, number), reader.rest()))
    }

    pub fn push(&mut self, out: &mut MutationBuilder, (generation, term): (u64, u64), batch: &[u8]) {
        let header = &mut self.header;
        (header.added, header.bytes) = (header.added + 1, header.bytes + batch.len() as u64);
        header.generation = header.generation.max(generation);
        let mut value = Vec::with_capacity(batch.len() + 16);
        varint::put(&mut value, header.generation);
        varint::put(&mut value, term);
        value.extend_from_slice(batch);
        let name = &header.added.to_be_bytes();
        out.push(&Operation::SetElement {
            key: self.key,
            kind: Kind::Hash,
            name,
            value: &value,
            is_new: true,
        });
    }

    /// Removes the oldest batches.
    pub fn remove_while(&mut self, out: &mut MutationBuilder, removes: impl Fn(BatchId, &Header) -> bool) {
        while let Some((id, batch)) =
            self.get(self.header.removed + 1).filter(|(id, _)| removes(*id, &self.header))
        {
            let name = &id.2.to_be_bytes();
            out.push(&Operation::RemoveElement {
                key: self.key,
                kind: Kind::Hash,
                name,
                at_end: None,
                score: &[],
            });
            (self.header.removed, self.header.bytes) =
                (id.2, self.header.bytes.saturating_sub(batch.len() as u64));
        }
    }

    pub fn finish(self, out: &mut MutationBuilder) {
        if self.header != self.stored {
            let (value, is_new) = (&self.header.pack(), self.found.is_none());
            out.push(&Operation::SetElement { key: self.key, kind: Kind::Hash, name: b"", value, is_new });
        }
    }
}
