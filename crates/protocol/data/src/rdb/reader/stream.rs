//! Reads streams from a snapshot: nodes of a few dozen entries each, then the stream's metadata, then the
//! consumer groups with their pending entries. The output is Consort's stream elements, as alternating names
//! and values.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{Part, Reader, Visitor};
use crate::collection::stream::{self, Consumer, Delivery, Group, Id, StreamMetadata, VarintFields};
use crate::rdb::input::{Error, Source, malformed};
use crate::rdb::packed::{self, DecodeError};
use crate::rdb::{RETURNED_CONSUMER, code};

/// Entry flags. "Same" refers to the node's master entry.
const IS_DELETED: i64 = 1;
const HAS_SAME_FIELDS: i64 = 2;

const MALFORMED_NODE: DecodeError = "a malformed stream node";

impl<S: Source> Reader<S> {
    pub(super) async fn stream_parts(&mut self, visit: &mut impl Visitor) -> Result<(), Error> {
        if self.remaining == 0 {
            let parts = self.stream_tail(self.code).await?;
            return Ok(parts.into_iter().map(Part::Text).try_for_each(visit)?);
        }
        let (first, node) = (self.input.string().await?, self.input.string().await?);
        let first = Id(u128::from_be_bytes(first[..].try_into().map_err(|_| MALFORMED_NODE)?));
        let mut parts = Vec::new();
        packed::listpack(&node, &mut |part| {
            parts.push(part);
            Ok(())
        })?;
        Ok(entries(first, parts, &mut self.first_entry, visit)?)
    }

    /// Reads everything after the nodes.
    async fn stream_tail(&mut self, code: u8) -> Result<Vec<Bytes>, Error> {
        let mut metadata = StreamMetadata {
            length: self.input.length().await?,
            last: self.stream_id().await?,
            ..StreamMetadata::default()
        };
        metadata.added = metadata.length;
        if code >= code::STREAM {
            // Skip the first id, which can be derived from the entries.
            self.stream_id().await?;
            (metadata.deleted, metadata.added) = (self.stream_id().await?, self.input.length().await?);
        }
        let mut parts = Vec::new();
        for _ in 0..self.input.length().await? {
            self.stream_group(code, &mut metadata, &mut parts).await?;
        }
        if code >= code::STREAM_PRODUCERS {
            self.skip_producers().await?;
        }
        self.first_entry = None;
        parts.extend([Bytes::from_static(stream::METADATA), metadata.pack()]);
        Ok(parts)
    }

    async fn stream_group(
        &mut self,
        code: u8,
        metadata: &mut StreamMetadata,
        parts: &mut Vec<Bytes>,
    ) -> Result<(), Error> {
        let name = self.input.string().await?;
        let (number, last) = (metadata.next_number, self.stream_id().await?);
        metadata.next_number += 1;
        let read = match code >= code::STREAM {
            // A negative count, stored as a large number, means unknown.
            true => Some(self.input.length().await?).filter(|read| i64::try_from(*read).is_ok()),
            false => metadata.ordinal_of(last, || self.first_entry),
        };
        parts.extend([stream::group(&name).into(), Group { number, last, read }.pack()]);
        let (mut delivered, mut placeholder) = (BTreeMap::new(), None);
        for _ in 0..self.input.length().await? {
            let id = Id(u128::from_be_bytes(self.input.array().await?));
            delivered.insert(id, (self.input.u64_le().await?, self.input.length().await?));
        }
        for _ in 0..self.input.length().await? {
            let name = self.input.string().await?;
            let seen_ms = self.input.u64_le().await?;
            let active_ms =
                if code >= code::STREAM_ACTIVE_TIMES { self.input.u64_le().await? } else { seen_ms };
            // -1 means never.
            let active_ms = if i64::try_from(active_ms).is_ok() { active_ms } else { 0 };
            let consumer = metadata.next_number;
            metadata.next_number += 1;
            if name == RETURNED_CONSUMER {
                placeholder = Some(consumer);
            }
            let state = Consumer { number: consumer, seen_ms, active_ms };
            parts.extend([stream::consumer(number, &name).into(), state.pack()]);
            for _ in 0..self.input.length().await? {
                let id = Id(u128::from_be_bytes(self.input.array().await?));
                let Some((at_ms, times)) = delivered.remove(&id) else {
                    return malformed("a consumer with a pending entry that its group lacks");
                };
                parts.extend(pending_elements(number, id, Delivery { consumer, at_ms, count: times }));
            }
        }
        // In Redis, returned entries have no owner. Here they go to a placeholder consumer, from which others
        // can claim them.
        for (id, (at_ms, count)) in delivered {
            let consumer = *placeholder.get_or_insert_with(|| {
                let consumer = Consumer { number: metadata.next_number, ..Consumer::default() };
                metadata.next_number += 1;
                parts
                    .extend([stream::consumer(number, RETURNED_CONSUMER.as_bytes()).into(), consumer.pack()]);
                consumer.number
            });
            parts.extend(pending_elements(number, id, Delivery { consumer, at_ms, count }));
        }
        if code >= code::STREAM_RETURNED {
            // The ids of the returned entries again.
            self.skip_ids().await?;
        }
        Ok(())
    }

    async fn stream_id(&mut self) -> Result<Id, Error> {
        Ok(Id::new(self.input.length().await?, self.input.length().await?))
    }

    /// Skips the producers' deduplication state.
    async fn skip_producers(&mut self) -> Result<(), Error> {
        self.input.skip_lengths(2).await?;
        let producers = self.input.length().await?;
        self.producer_streams += u64::from(producers > 0);
        for _ in 0..producers {
            self.input.skip_string().await?;
            for _ in 0..self.input.length().await? {
                self.input.skip_string().await?;
                self.input.skip_lengths(2).await?;
            }
        }
        self.input.skip_lengths(2).await
    }

    async fn skip_ids(&mut self) -> Result<(), Error> {
        let count = self.input.length().await?;
        self.input.skip(count.saturating_mul(16)).await
    }
}

/// The elements that record a pending entry and its owner, as alternating names and values.
fn pending_elements(group: u64, id: Id, delivery: Delivery) -> [Bytes; 4] {
    let pending = Bytes::from(stream::pending(group, id));
    let owned = Bytes::from(stream::consumer_pending(delivery.consumer, id));
    [pending, delivery.pack(), owned, Bytes::new()]
}

/// Decodes a node's entries from its listpack parts and master id.
fn entries(
    first: Id,
    parts: Vec<Bytes>,
    first_entry: &mut Option<Id>,
    visit: &mut impl Visitor,
) -> Result<(), DecodeError> {
    let mut parts = parts.into_iter();
    fn number(parts: &mut std::vec::IntoIter<Bytes>) -> Result<i64, DecodeError> {
        parts.next().and_then(|part| std::str::from_utf8(&part).ok()?.parse().ok()).ok_or(MALFORMED_NODE)
    }
    fn take(parts: &mut std::vec::IntoIter<Bytes>, count: i64) -> Result<Vec<Bytes>, DecodeError> {
        let count = usize::try_from(count).ok().filter(|count| *count <= parts.len());
        Ok(parts.take(count.ok_or(MALFORMED_NODE)?).collect())
    }
    // The counts of live and deleted entries.
    number(&mut parts)?;
    number(&mut parts)?;
    let count = number(&mut parts)?;
    let names = take(&mut parts, count)?;
    number(&mut parts)?;
    while parts.len() > 0 {
        let flags = number(&mut parts)?;
        let (ms, sequence_delta) = (number(&mut parts)?, number(&mut parts)?);
        let id =
            Id::new(first.ms().wrapping_add_signed(ms), first.number().wrapping_add_signed(sequence_delta));
        let fields = if flags & HAS_SAME_FIELDS != 0 {
            let values = take(&mut parts, count)?;
            names.iter().cloned().zip(values).flat_map(|(name, value)| [name, value]).collect()
        } else {
            let count = number(&mut parts)?;
            take(&mut parts, count.saturating_mul(2))?
        };
        // The entry's part count, used for reverse iteration.
        number(&mut parts)?;
        if flags & IS_DELETED == 0 {
            first_entry.get_or_insert(id);
            visit(Part::Text(stream::entry(id).into()))?;
            visit(Part::Text(stream::fields(&fields)))?;
        }
    }
    Ok(())
}
