//! Streams in a snapshot: nodes of some dozens of entries each, then what is known of the whole, then groups with what their consumers have.
//! They come out as the elements of which a stream is made here, names and values in turn.

use std::collections::BTreeMap;

use bytes::Bytes;
use consort_data::collection::stream;
use consort_data::collection::stream::{Consumer, Delivery, Facts, Group, Id, Numbers};
use tokio::io::{AsyncRead, AsyncReadExt};

use super::{Error, Reader, malformed, unpacked};

/// The versions that streams are written in, by what each added.
const WITH_FACTS: u8 = 19;
const WITH_ACTIVE_TIMES: u8 = 21;
const WITH_PRODUCERS: u8 = 26;
const WITH_RETURNED: u8 = 27;

/// Of an entry: it was deleted; its fields are those of the first one.
const IS_DELETED: i64 = 1;
const HAS_SAME_FIELDS: i64 = 2;

const WRONG_NODE: &str = "a node of a stream that is none";

impl<R: AsyncRead + Unpin> Reader<R> {
    /// The entries of a node.
    pub(super) async fn stream_node(&mut self) -> Result<Vec<Bytes>, Error> {
        let (first, node) = (self.string().await?, self.string().await?);
        let parts = unpacked(crate::ops::import::rdb::packed::listpack, &node)?;
        entries(Id::of_name(&first), parts).map_or_else(|| malformed(WRONG_NODE), Ok)
    }

    /// All that comes behind the nodes.
    pub(super) async fn stream_tail(&mut self, code: u8) -> Result<Vec<Bytes>, Error> {
        let mut facts =
            Facts { length: self.length().await?, last: self.stream_id().await?, ..Facts::default() };
        facts.added = facts.length;
        if code >= WITH_FACTS {
            // The first id, which is found without being told.
            self.stream_id().await?;
            (facts.deleted, facts.added) = (self.stream_id().await?, self.length().await?);
        }
        let mut parts = Vec::new();
        for _ in 0..self.length().await? {
            self.stream_group(code, &mut facts, &mut parts).await?;
        }
        if code >= WITH_PRODUCERS {
            self.producers().await?;
        }
        parts.extend([Bytes::from_static(stream::FACTS), facts.pack()]);
        Ok(parts)
    }

    async fn stream_group(
        &mut self,
        code: u8,
        facts: &mut Facts,
        parts: &mut Vec<Bytes>,
    ) -> Result<(), Error> {
        let name = self.string().await?;
        let (number, last) = (facts.next_number, self.stream_id().await?);
        facts.next_number += 1;
        // A number below 0 is written as a great one, and says that it is not known.
        let read = if code >= WITH_FACTS { self.length().await? } else { u64::MAX };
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
            // Never is written as -1.
            let active_ms = if i64::try_from(active_ms).is_ok() { active_ms } else { 0 };
            let consumer = facts.next_number;
            facts.next_number += 1;
            let state = Consumer { number: consumer, seen_ms, active_ms };
            parts.extend([stream::consumer(number, &name).into(), state.pack()]);
            for _ in 0..self.length().await? {
                let id = Id(self.input.read_u128().await?);
                let Some((at_ms, times)) = delivered.remove(&id) else {
                    return malformed("a consumer that has what its group does not know of");
                };
                parts.extend(held(number, id, Delivery { consumer, at_ms, times }));
            }
        }
        // What consumers gave back nobody has there. Here somebody does, for others to take over.
        if !delivered.is_empty() {
            let consumer = Consumer { number: facts.next_number, ..Consumer::default() };
            facts.next_number += 1;
            parts.extend([stream::consumer(number, b"(returned)").into(), consumer.pack()]);
            for (id, (at_ms, times)) in delivered {
                parts.extend(held(number, id, Delivery { consumer: consumer.number, at_ms, times }));
            }
        }
        if code >= WITH_RETURNED {
            // Those once more.
            self.identifiers().await?;
        }
        Ok(())
    }

    async fn stream_id(&mut self) -> Result<Id, Error> {
        Ok(Id::new(self.length().await?, self.length().await?))
    }

    /// What producers sent, so that it is not taken twice.
    async fn producers(&mut self) -> Result<(), Error> {
        self.lengths(2).await?;
        for _ in 0..self.length().await? {
            self.strings(1).await?;
            for _ in 0..self.length().await? {
                self.strings(1).await?;
                self.lengths(2).await?;
            }
        }
        self.lengths(2).await
    }

    /// Those of entries of a stream.
    async fn identifiers(&mut self) -> Result<(), Error> {
        let count = self.length().await?;
        self.skip(count.saturating_mul(16)).await
    }
}

/// The elements that say who has an entry, names and values in turn.
fn held(group: u64, id: Id, delivery: Delivery) -> [Bytes; 4] {
    let pending = Bytes::from(stream::pending(group, id));
    let held = Bytes::from(stream::held(delivery.consumer, id));
    [pending, delivery.pack(), held, Bytes::new()]
}

/// The entries of a node whose first one had this id, from the parts of its listpack; `None` if that is none of a node.
fn entries(first: Id, parts: Vec<Bytes>) -> Option<Vec<Bytes>> {
    let mut parts = parts.into_iter();
    fn number(parts: &mut std::vec::IntoIter<Bytes>) -> Option<i64> {
        std::str::from_utf8(&parts.next()?).ok()?.parse().ok()
    }
    fn take(parts: &mut std::vec::IntoIter<Bytes>, count: i64) -> Option<Vec<Bytes>> {
        let count = usize::try_from(count).ok().filter(|count| *count <= parts.len())?;
        Some(parts.take(count).collect())
    }
    // How many there are, and were.
    number(&mut parts)?;
    number(&mut parts)?;
    let count = number(&mut parts)?;
    let names = take(&mut parts, count)?;
    number(&mut parts)?;
    let mut entries = Vec::new();
    while parts.len() > 0 {
        let flags = number(&mut parts)?;
        let (ms, behind) = (number(&mut parts)?, number(&mut parts)?);
        let id = Id::new(first.ms().wrapping_add_signed(ms), first.number().wrapping_add_signed(behind));
        let fields = if flags & HAS_SAME_FIELDS != 0 {
            let values = take(&mut parts, count)?;
            names.iter().cloned().zip(values).flat_map(|(name, value)| [name, value]).collect()
        } else {
            let count = number(&mut parts)?;
            take(&mut parts, count.checked_mul(2)?)?
        };
        // So many parts it has, for those who go backwards.
        number(&mut parts)?;
        if flags & IS_DELETED == 0 {
            entries.extend([stream::entry(id).into(), stream::fields(&fields)]);
        }
    }
    Some(entries)
}
