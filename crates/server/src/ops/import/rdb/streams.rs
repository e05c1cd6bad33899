//! Reads streams from a snapshot: nodes of a few dozen entries each, then the stream's metadata, then the
//! consumer groups with their pending entries. The output is Consort's stream elements, as alternating names
//! and values.

use std::collections::BTreeMap;

use bytes::Bytes;
use consort_data::collection::stream;
use consort_data::collection::stream::{Consumer, Delivery, Group, Id, StreamMetadata, VarintFields};
use tokio::io::{AsyncRead, AsyncReadExt};

use super::{Error, RdbReader, malformed, unpack_parts};

/// The RDB type codes of streams, named after the feature that each added.
const WITH_METADATA: u8 = 19;
const WITH_ACTIVE_TIMES: u8 = 21;
const WITH_PRODUCERS: u8 = 26;
const WITH_RETURNED: u8 = 27;

/// Entry flags. "Same" refers to the node's master entry.
const IS_DELETED: i64 = 1;
const HAS_SAME_FIELDS: i64 = 2;

const MALFORMED_NODE: &str = "a malformed stream node";

impl<R: AsyncRead + Unpin> RdbReader<R> {
    pub(super) async fn stream_node(&mut self) -> Result<Vec<Bytes>, Error> {
        let (first, node) = (self.string().await?, self.string().await?);
        let parts = unpack_parts(crate::ops::import::rdb::packed::listpack, &node)?;
        entries(Id::from_name(&first), parts).map_or_else(|| malformed(MALFORMED_NODE), Ok)
    }

    /// Reads everything after the nodes.
    pub(super) async fn stream_tail(&mut self, code: u8) -> Result<Vec<Bytes>, Error> {
        let mut metadata = StreamMetadata {
            length: self.length().await?,
            last: self.stream_id().await?,
            ..StreamMetadata::default()
        };
        metadata.added = metadata.length;
        if code >= WITH_METADATA {
            // Skip the first id, which can be derived from the entries.
            self.stream_id().await?;
            (metadata.deleted, metadata.added) = (self.stream_id().await?, self.length().await?);
        }
        let mut parts = Vec::new();
        for _ in 0..self.length().await? {
            self.stream_group(code, &mut metadata, &mut parts).await?;
        }
        if code >= WITH_PRODUCERS {
            self.skip_producers().await?;
        }
        parts.extend([Bytes::from_static(stream::METADATA), metadata.pack()]);
        Ok(parts)
    }

    async fn stream_group(
        &mut self,
        code: u8,
        metadata: &mut StreamMetadata,
        parts: &mut Vec<Bytes>,
    ) -> Result<(), Error> {
        let name = self.string().await?;
        let (number, last) = (metadata.next_number, self.stream_id().await?);
        metadata.next_number += 1;
        // A negative count, stored as a large number, means unknown.
        let read = if code >= WITH_METADATA { self.length().await? } else { u64::MAX };
        let read = Some(read).filter(|read| i64::try_from(*read).is_ok());
        parts.extend([stream::group(&name).into(), Group { number, last, read }.pack()]);
        let mut delivered = BTreeMap::new();
        for _ in 0..self.length().await? {
            let id = Id(self.input.read_u128().await?);
            delivered.insert(id, (self.input.read_u64_le().await?, self.length().await?));
        }
        for _ in 0..self.length().await? {
            let name = self.string().await?;
            let seen_ms = self.input.read_u64_le().await?;
            let active_ms = if code >= WITH_ACTIVE_TIMES { self.input.read_u64_le().await? } else { seen_ms };
            // -1 means never.
            let active_ms = if i64::try_from(active_ms).is_ok() { active_ms } else { 0 };
            let consumer = metadata.next_number;
            metadata.next_number += 1;
            let state = Consumer { number: consumer, seen_ms, active_ms };
            parts.extend([stream::consumer(number, &name).into(), state.pack()]);
            for _ in 0..self.length().await? {
                let id = Id(self.input.read_u128().await?);
                let Some((at_ms, times)) = delivered.remove(&id) else {
                    return malformed("a consumer with a pending entry that its group lacks");
                };
                parts.extend(pending_elements(number, id, Delivery { consumer, at_ms, count: times }));
            }
        }
        // In Redis, returned entries have no owner. Here they go to a placeholder consumer, from which others
        // can claim them.
        if !delivered.is_empty() {
            let consumer = Consumer { number: metadata.next_number, ..Consumer::default() };
            metadata.next_number += 1;
            parts.extend([stream::consumer(number, b"(returned)").into(), consumer.pack()]);
            for (id, (at_ms, times)) in delivered {
                parts.extend(pending_elements(
                    number,
                    id,
                    Delivery { consumer: consumer.number, at_ms, count: times },
                ));
            }
        }
        if code >= WITH_RETURNED {
            // The ids of the returned entries again.
            self.skip_ids().await?;
        }
        Ok(())
    }

    async fn stream_id(&mut self) -> Result<Id, Error> {
        Ok(Id::new(self.length().await?, self.length().await?))
    }

    /// Skips the producers' deduplication state.
    async fn skip_producers(&mut self) -> Result<(), Error> {
        self.skip_lengths(2).await?;
        for _ in 0..self.length().await? {
            self.skip_strings(1).await?;
            for _ in 0..self.length().await? {
                self.skip_strings(1).await?;
                self.skip_lengths(2).await?;
            }
        }
        self.skip_lengths(2).await
    }

    async fn skip_ids(&mut self) -> Result<(), Error> {
        let count = self.length().await?;
        self.skip(count.saturating_mul(16)).await
    }
}

/// The elements that record a pending entry and its owner, as alternating names and values.
fn pending_elements(group: u64, id: Id, delivery: Delivery) -> [Bytes; 4] {
    let pending = Bytes::from(stream::pending(group, id));
    let owned = Bytes::from(stream::consumer_pending(delivery.consumer, id));
    [pending, delivery.pack(), owned, Bytes::new()]
}

/// Decodes a node's entries from its listpack parts and master id; `None` if it is malformed.
fn entries(first: Id, parts: Vec<Bytes>) -> Option<Vec<Bytes>> {
    let mut parts = parts.into_iter();
    fn number(parts: &mut std::vec::IntoIter<Bytes>) -> Option<i64> {
        std::str::from_utf8(&parts.next()?).ok()?.parse().ok()
    }
    fn take(parts: &mut std::vec::IntoIter<Bytes>, count: i64) -> Option<Vec<Bytes>> {
        let count = usize::try_from(count).ok().filter(|count| *count <= parts.len())?;
        Some(parts.take(count).collect())
    }
    // The counts of live and deleted entries.
    number(&mut parts)?;
    number(&mut parts)?;
    let count = number(&mut parts)?;
    let names = take(&mut parts, count)?;
    number(&mut parts)?;
    let mut entries = Vec::new();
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
            take(&mut parts, count.checked_mul(2)?)?
        };
        // The entry's part count, used for reverse iteration.
        number(&mut parts)?;
        if flags & IS_DELETED == 0 {
            entries.extend([stream::entry(id).into(), stream::fields(&fields)]);
        }
    }
    Some(entries)
}
