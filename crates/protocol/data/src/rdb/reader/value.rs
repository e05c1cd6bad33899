//! Assembles the parts of a value into Consort's own representation, and validates it.

use bytes::Bytes;

use super::{Part, Reader, kind_of};
use crate::collection::block::MAX_FIELD_EXPIRY_MS;
use crate::collection::stream::{self, Id, StreamMetadata, VarintFields};
use crate::collection::{Element, Field, Kind, block, position, score};
use crate::mutation::Operation;
use crate::rdb::TOO_LARGE;
use crate::rdb::code::{EXPIRING_LISTPACK, EXPIRING_LISTPACK_RC};
use crate::rdb::input::{Error, Source};
use crate::rdb::packed::DecodeError;

/// The per-element overhead counted towards the size limit, for the memory that validation needs.
pub(super) const ELEMENT_BYTES: usize = 48;
const NOT_A_SCORE: DecodeError = "a score that is not a number";

#[derive(Debug, PartialEq, Eq)]
pub enum Restored {
    String(Bytes),
    /// The elements in the packed format of [`collection`](crate::collection).
    Collection(Kind, Vec<u8>),
}

impl Restored {
    /// The operation that stores the value; `None` for a collection without elements, which old versions of
    /// Redis could save.
    pub fn operation<'a>(&'a self, key: &'a [u8], expire_at_ms: Option<u64>) -> Option<Operation<'a>> {
        match self {
            Restored::String(value) => Some(Operation::Set { key, value, expire_at_ms }),
            Restored::Collection(_, content) if content.is_empty() => None,
            Restored::Collection(kind, content) => {
                Some(Operation::SetCollection { key, kind: *kind, content, expire_at_ms })
            }
        }
    }
}

impl<S: Source> Reader<S> {
    /// Reads the whole value of the last key, which must not be of [another type](super::Type::Other).
    pub async fn value(&mut self) -> Result<Restored, Error> {
        let positions = std::iter::successors(Some(position::first()), |last| Some(position::after(last)));
        self.value_with(positions, usize::MAX).await
    }

    /// List elements take their positions from `positions`.
    pub(crate) async fn value_with(
        &mut self,
        positions: impl Iterator<Item = Vec<u8>>,
        max_bytes: usize,
    ) -> Result<Restored, Error> {
        let Some(kind) = kind_of(self.code) else {
            self.remaining = 0;
            return Ok(Restored::String(self.input.string().await?));
        };
        let mut elements = Elements {
            kind,
            content: Vec::new(),
            stream_state: Vec::new(),
            last_start: 0,
            name: Bytes::new(),
            expects_value: false,
            positions,
            bytes: 0,
            max_bytes,
        };
        while self.has_parts() {
            let read = self.parts(&mut |part| elements.add(part)).await;
            read.map_err(|error| if elements.bytes > max_bytes { Error::TooLarge } else { error })?;
        }
        if matches!(self.code, EXPIRING_LISTPACK | EXPIRING_LISTPACK_RC) {
            // Redis lists the latest of equal expiries first, and a table stores it last.
            let (expiring, persistent): (Vec<_>, Vec<_>) =
                block::encoded_fields(&elements.content).partition(|(_, field)| field.expire_at_ms.is_some());
            elements.content =
                expiring.iter().rev().chain(&persistent).flat_map(|(bytes, _)| *bytes).copied().collect();
        }
        Ok(elements.finish()?)
    }
}

struct Elements<P> {
    kind: Kind,
    content: Vec<u8>,
    /// A stream's elements other than entries. They arrive last and in any order, but sort first.
    stream_state: Vec<(Bytes, Bytes)>,
    /// The offset of the latest element in `content`.
    last_start: usize,
    /// The first half of the latest pair.
    name: Bytes,
    expects_value: bool,
    positions: P,
    bytes: usize,
    max_bytes: usize,
}

impl<P: Iterator<Item = Vec<u8>>> Elements<P> {
    fn add(&mut self, part: Part) -> Result<(), DecodeError> {
        let text = match part {
            Part::Text(text) => text,
            Part::Score(score) => return self.put_score(score),
            Part::Expiry(at_ms) => {
                let last = self.content.split_off(self.last_start);
                let expire_at_ms = Some(at_ms.min(MAX_FIELD_EXPIRY_MS));
                block::fields(&last)
                    .for_each(|field| Field { expire_at_ms, ..field }.write(&mut self.content));
                return Ok(());
            }
        };
        match self.kind {
            Kind::Set => {
                self.name = text;
                self.put(&[])
            }
            Kind::List => {
                self.name = self.positions.next().unwrap_or_default().into();
                self.put(&text)
            }
            _ if !self.expects_value => {
                (self.name, self.expects_value) = (text, true);
                Ok(())
            }
            Kind::SortedSet => {
                let score = std::str::from_utf8(&text).ok().and_then(|text| text.parse().ok());
                self.put_score(score.ok_or(NOT_A_SCORE)?)
            }
            Kind::Stream if !stream::is_entry(&self.name) => {
                self.expects_value = false;
                self.stream_state.push((self.name.clone(), text));
                Ok(())
            }
            Kind::Hash | Kind::Stream => self.put(&text),
        }
    }

    fn put_score(&mut self, score: f64) -> Result<(), DecodeError> {
        if score.is_nan() { Err(NOT_A_SCORE) } else { self.put(&score::encode(score)) }
    }

    fn put(&mut self, value: &[u8]) -> Result<(), DecodeError> {
        let element = Element { name: &self.name, value };
        self.bytes += element.encoded_bytes() + ELEMENT_BYTES;
        if self.bytes > self.max_bytes {
            return Err(TOO_LARGE);
        }
        self.last_start = self.content.len();
        element.write(&mut self.content);
        self.expects_value = false;
        Ok(())
    }

    fn finish(mut self) -> Result<Restored, DecodeError> {
        if self.expects_value {
            return Err("an incomplete pair");
        }
        if self.kind == Kind::Stream {
            self.finish_stream()?;
        }
        self.kind.check_content(&self.content).map_err(|_| "invalid or duplicate elements")?;
        Ok(Restored::Collection(self.kind, self.content))
    }

    fn finish_stream(&mut self) -> Result<(), DecodeError> {
        self.stream_state.sort_unstable();
        let (_, metadata) = self.stream_state.first().ok_or("a stream without metadata")?;
        let metadata = StreamMetadata::unpack(metadata);
        let ids = block::elements(&self.content).map(|entry| Id::from_name(entry.name));
        let (length, last) = ids.fold((0, Id::FIRST), |(length, _), id| (length + 1, id));
        if metadata.length != length || metadata.last < last {
            return Err("a stream whose length or last id contradicts its entries");
        }
        let mut state = Vec::new();
        self.stream_state.iter().for_each(|(name, value)| Element { name, value }.write(&mut state));
        self.content.splice(..0, state);
        Ok(())
    }
}
