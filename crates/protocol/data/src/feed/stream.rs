//! The stream of a feed. It also holds a cursor for each source group, so that entries and cursors change
//! and move together.

use crate::collection::stream::{self, Id, StreamMetadata, VarintFields};
use crate::collection::{Element, End, Kind, block};
use crate::commands::stream::Stream;
use crate::mutation::{MutationBuilder, Operation};
use crate::view::{Found, FoundCollection, View};

/// Bounds the log entry and the time of one trim.
const MAX_TRIMMED: usize = 4096;
/// About what an entry's operation, id and number add to its fields.
const OVERHEAD_BYTES: usize = 64;

#[derive(Debug)]
pub struct FeedStream<'a> {
    key: &'a [u8],
    found: Option<FoundCollection<'a>>,
    metadata: StreamMetadata,
}

impl<'a> FeedStream<'a> {
    /// `None` if the key has another type, or its ids are nearly used up.
    pub fn open(key: &'a [u8], view: &'a View<'a>) -> Option<Self> {
        let found = match view.find(view.unproposed, key) {
            None => None,
            Some(Found::Collection(found)) if found.kind == Kind::Stream => Some(found),
            Some(_) => return None,
        };
        let metadata = found.as_ref().and_then(|found| found.get(stream::METADATA));
        let metadata = metadata.map_or_else(StreamMetadata::default, StreamMetadata::unpack);
        (metadata.last.ms() < u64::MAX).then_some(FeedStream { key, metadata, found })
    }

    /// Without pending writes.
    pub fn bytes(&self) -> u64 {
        self.found.as_ref().map_or(0, FoundCollection::bytes) as u64
    }

    pub fn entries(&self) -> u64 {
        self.metadata.length
    }

    /// The number of the latest entry.
    pub fn sequence(&self) -> u64 {
        self.metadata.added
    }

    /// The entries that the slowest consumer group has not read.
    pub fn unread(&self) -> u64 {
        let Some(stream) = self.found.as_ref().map(Stream::new) else { return 0 };
        stream.groups().map(|(_, group)| stream.count_after(group.last) as u64).max().unwrap_or(0)
    }

    /// Empty unless the feed with this id has stored it.
    pub fn cursor(&self, feed: u64, group: u32) -> &'a [u8] {
        let stored = self.found.as_ref().and_then(|found| found.get(&stream::feed_cursor(group)));
        stored.and_then(|stored| stored.strip_prefix(&feed.to_le_bytes())).unwrap_or_default()
    }

    /// Whether any feed has stored this cursor.
    pub fn has_cursor(&self, group: u32) -> bool {
        self.contains(&stream::feed_cursor(group))
    }

    pub fn set_cursor(&self, out: &mut MutationBuilder, feed: u64, group: u32, cursor: &[u8]) {
        let name = stream::feed_cursor(group);
        let is_new = !self.contains(&name);
        self.set(out, &name, &[&feed.to_le_bytes(), cursor].concat(), is_new);
    }

    fn contains(&self, name: &[u8]) -> bool {
        self.found.as_ref().is_some_and(|found| found.contains(name))
    }

    fn set(&self, out: &mut MutationBuilder, name: &[u8], value: &[u8], is_new: bool) {
        out.push(&Operation::SetElement { key: self.key, kind: Kind::Stream, name, value, is_new });
    }

    /// Numbers the entries and adds them. Creates the stream even for an empty batch.
    pub fn append(&self, out: &mut MutationBuilder, batch: &[u8], wall_ms: u64) {
        let (mut metadata, mut packed) = (self.metadata, Vec::new());
        out.reserve(batch.len() + (block::elements(batch).count() + 1) * (self.key.len() + OVERHEAD_BYTES));
        for Element { name: is_last, value: fields } in block::elements(batch) {
            metadata.last = Id(metadata.last.0 + 1).max(Id::new(wall_ms, 0));
            (metadata.added, metadata.length) = (metadata.added.saturating_add(1), metadata.length + 1);
            packed.clear();
            packed.reserve(fields.len() + 32);
            Element { name: b"seq", value: itoa::Buffer::new().format(metadata.added).as_bytes() }
                .write(&mut packed);
            packed.extend_from_slice(fields);
            Element { name: b"last", value: is_last }.write(&mut packed);
            self.set(out, &stream::entry_array(metadata.last), &packed, true);
        }
        self.set(out, stream::METADATA, &metadata.pack(), self.found.is_none());
        if self.found.as_ref().is_some_and(|found| found.expire_at_ms.is_some()) {
            out.push(&Operation::Expire { key: self.key, expire_at_ms: None });
        }
    }

    /// Removes the oldest entries until about `max_bytes` remain. With `only_acknowledged`, it removes
    /// those that all consumer groups have acknowledged, if there is a group. Otherwise it keeps the latest.
    pub fn trim(&self, out: &mut MutationBuilder, max_bytes: u64, only_acknowledged: bool) {
        let Some(stream) = self.found.as_ref().map(Stream::new) else { return };
        let acknowledged = stream.groups().map(|(_, group)| {
            let first_pending = stream.pending(&group, Id::FIRST, Id::LAST).next();
            first_pending.and_then(|(id, _)| id.previous()).unwrap_or(Id::LAST).min(group.last)
        });
        let last = if only_acknowledged { acknowledged.min() } else { self.metadata.last.previous() };
        let (mut bytes, mut metadata, mut trimmed) = (self.bytes(), self.metadata, Id::FIRST);
        for (id, value) in stream.entries(Id::FIRST, last.unwrap_or(Id::FIRST)).take(MAX_TRIMMED) {
            if bytes <= max_bytes {
                break;
            }
            let name = &stream::entry_array(id);
            let (key, at_end) = (self.key, Some(End::First));
            out.push(&Operation::RemoveElement { key, kind: Kind::Stream, name, at_end, score: &[] });
            bytes = bytes.saturating_sub(Element { name, value }.encoded_bytes() as u64);
            (metadata.length, trimmed) = (metadata.length.saturating_sub(1), id);
        }
        // A group that never acknowledges would otherwise fill the stream with its deliveries.
        for (_, group) in stream.groups() {
            for (id, delivery) in stream.pending(&group, Id::FIRST, trimmed).take(MAX_TRIMMED) {
                let names =
                    [stream::pending(group.number, id), stream::consumer_pending(delivery.consumer, id)];
                for name in names.iter().filter(|name| self.contains(name)) {
                    out.push(&Operation::RemoveElement {
                        key: self.key,
                        kind: Kind::Stream,
                        name,
                        at_end: None,
                        score: &[],
                    });
                }
            }
        }
        if metadata != self.metadata {
            self.set(out, stream::METADATA, &metadata.pack(), false);
        }
    }
}

/// Whether a peer's batch is well formed.
pub fn is_batch(bytes: &[u8]) -> bool {
    block::check(bytes).is_ok() && block::elements(bytes).all(|entry| block::check(entry.value).is_ok())
}
