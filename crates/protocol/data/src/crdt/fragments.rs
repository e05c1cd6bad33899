//! Loads a [slice](MergedTable::slice) that arrives in fragments, which may end anywhere. Only an incomplete
//! string or element is buffered, so a large collection is never in memory twice.

use super::{CrdtKind, MergedTable};
use crate::collection::{CollectionRef, Kind, block};
use crate::entry::Head;
use crate::errors::Malformed;
use crate::varint::Reader;

#[derive(Debug, Default)]
pub struct SliceLoader {
    buffer: Vec<u8>,
    /// The key and type of an incomplete collection, and the size of its missing elements.
    open: Option<(Vec<u8>, Kind, usize)>,
}

impl SliceLoader {
    /// Whether the fragments so far end with a whole entry.
    pub fn is_idle(&self) -> bool {
        self.buffer.is_empty() && self.open.is_none()
    }

    /// Loads a whole slice or its last fragment. After an error the table is unusable.
    pub fn finish(
        &mut self,
        table: &mut MergedTable,
        crdt_kind: CrdtKind,
        bytes: &[u8],
    ) -> Result<(), Malformed> {
        if self.is_idle() {
            return table.load(crdt_kind, bytes);
        }
        self.push(table, crdt_kind, bytes)?;
        if std::mem::take(self).is_idle() { Ok(()) } else { Err(Malformed("a slice ends within an entry")) }
    }

    /// The table must not hold the slice's keys yet.
    pub fn push(
        &mut self,
        table: &mut MergedTable,
        crdt_kind: CrdtKind,
        fragment: &[u8],
    ) -> Result<(), Malformed> {
        let (mut buffer, mut loaded) = (std::mem::take(&mut self.buffer), 0);
        buffer.extend_from_slice(fragment);
        while let bytes @ 1.. = self.load_some(table, crdt_kind, &buffer[loaded..])? {
            loaded += bytes;
        }
        buffer.drain(..loaded);
        self.buffer = buffer;
        Ok(())
    }

    /// Returns the number of bytes consumed; 0 if it needs more.
    fn load_some(
        &mut self,
        table: &mut MergedTable,
        crdt_kind: CrdtKind,
        bytes: &[u8],
    ) -> Result<usize, Malformed> {
        if let Some((key, kind, missing)) = &mut self.open {
            let elements = block::whole_elements(&bytes[..bytes.len().min(*missing)]);
            table.load_elements(crdt_kind, key, CollectionRef::packed(*kind, elements))?;
            *missing -= elements.len();
            self.open.take_if(|(.., missing)| *missing == 0);
            return Ok(elements.len());
        }
        let mut reader = Reader::new(bytes);
        let Ok(Head { key, kind, value_bytes, .. }) = Head::read(&mut reader) else { return Ok(0) };
        let head_bytes = bytes.len() - reader.remaining();
        if let Some(entry) = bytes.get(..head_bytes.saturating_add(value_bytes)) {
            return table.load(crdt_kind, entry).map(|()| entry.len());
        }
        self.open = kind.map(|kind| (key.to_vec(), kind, value_bytes));
        Ok(kind.map_or(0, |_| head_bytes))
    }
}
