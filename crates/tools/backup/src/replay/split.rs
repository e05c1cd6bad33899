//! Divides the records of one group into pieces.

use bytes::Bytes;
use consort_cluster::model::tap::Mark;
use consort_data::crdt::{CrdtKind, MergedTable};
use consort_data::database::ALL;
use consort_data::load::Packed;
use consort_data::mutation::MUTATION_VERSION;
use consort_data::table::{Entry, Malformed};
use consort_data::{Mutation, MutationBuilder, Operation, Table};
use consort_types::PartitionId;

use super::{
    ARRIVAL, CHANGE, Error, FLUSH, FLUSH_DATABASE, GroupCopy, PIECE_BITS, RENAME, SPLIT, SortedReplay, weight,
};
use crate::spool::sort::{KeyId, Label};

/// A longer write becomes several pieces, or it would be in memory twice while it is applied.
const PART_BYTES: usize = if cfg!(test) { 2 << 10 } else { 1 << 20 };

pub struct Splitter<'a> {
    replay: &'a mut SortedReplay,
    number: usize,
}

impl<'a> Splitter<'a> {
    /// The group must have begun.
    pub fn new(replay: &'a mut SortedReplay, group: PartitionId) -> Splitter<'a> {
        Splitter { number: replay.latest[&group], replay }
    }

    fn copy(&mut self) -> &mut GroupCopy {
        &mut self.replay.copies[self.number]
    }

    fn push(&mut self, key: Option<&[u8]>, kind: u8, parts: &[&[u8]]) -> Result<(), Error> {
        let table = self.number as u64;
        let key = key.map_or(KeyId::before_keys_of(table), |key| KeyId::new(table, key));
        self.copy().sequence += u64::from(kind != ARRIVAL);
        let label = Label { key, sequence: self.copy().sequence, kind };
        self.replay.pieces += 1;
        Ok(self.replay.sorter.push(label, parts)?)
    }

    pub fn slice(&mut self, table: u8, slice: &[u8]) -> Result<(), Error> {
        // The outline has checked the table of a merged group, and an ordered one ignores it.
        let table = if self.copy().is_merged { table } else { 0 };
        Table::split_slice(slice).try_for_each(|piece| {
            let (key, piece) = piece.map_err(|error| self.copy().invalid(error))?;
            self.push(Some(key), table, &[piece])
        })
    }

    pub fn change(&mut self, change: Bytes) -> Result<(), Error> {
        if self.copy().is_merged {
            return self.merged_changes(&change);
        }
        let mutation = Mutation(change);
        let mut operations = mutation.operations();
        while let (rest, Some(operation)) = (operations.rest(), operations.next()) {
            let operation = operation.map_err(|error| self.copy().invalid(error))?;
            self.operation(&operation, &rest[..rest.len() - operations.rest().len()])?;
        }
        Ok(())
    }

    fn merged_changes(&mut self, mut chunk: &[u8]) -> Result<(), Error> {
        while !chunk.is_empty() {
            match MergedTable::split_change(&mut chunk).map_err(|error| self.copy().invalid(error))? {
                (key, _, Some(bytes)) if bytes.len() > PART_BYTES => {
                    self.in_parts(CrdtKind::String as u8, key, Packed { kind: None, bytes }, None)?;
                }
                (key, change, _) => self.push(Some(key), CHANGE, &[change])?,
            }
        }
        Ok(())
    }

    fn operation(&mut self, operation: &Operation<'_>, encoded: &[u8]) -> Result<(), Error> {
        let mutation = [&[MUTATION_VERSION], encoded];
        match *operation {
            Operation::Flush => self.push(None, FLUSH, &[&0u16.to_le_bytes()]),
            Operation::FlushDatabase { database } => {
                self.push(None, FLUSH_DATABASE, &[&database.to_le_bytes()])
            }
            Operation::FlushExcept { database: ALL, spared } => {
                self.push(None, FLUSH, &[&0u16.to_le_bytes(), spared.0])
            }
            Operation::FlushExcept { database, spared } => {
                self.push(None, FLUSH_DATABASE, &[&database.to_le_bytes(), spared.0])
            }
            Operation::Rename { key, from } if key != from => {
                self.replay.has_renames = true;
                self.push(Some(from), RENAME, &mutation)?;
                self.push(Some(key), ARRIVAL, &[])
            }
            Operation::Set { key, value, expire_at_ms } if value.len() > PART_BYTES => {
                self.in_parts(0, key, Packed { kind: None, bytes: value }, expire_at_ms)
            }
            Operation::SetCollection { key, kind, content, expire_at_ms } if content.len() > PART_BYTES => {
                self.in_parts(0, key, Packed { kind: Some(kind), bytes: content }, expire_at_ms)
            }
            Operation::SetRange { key, offset, bytes } if bytes.len() > PART_BYTES => bytes
                .chunks(PART_BYTES)
                .zip((offset..).step_by(PART_BYTES))
                .try_for_each(|(bytes, offset)| {
                    let part =
                        MutationBuilder::from_iter([Operation::SetRange { key, offset, bytes }]).finish();
                    self.push(Some(key), CHANGE, &[&part.expect("it has an operation").0])
                }),
            _ => self.push(operation.key(), CHANGE, &mutation),
        }
    }

    fn in_parts(
        &mut self,
        table: u8,
        key: &[u8],
        value: Packed<'_>,
        expire_at_ms: Option<u64>,
    ) -> Result<(), Error> {
        let entry = Entry { key, value: value.as_value(), expire_at_ms };
        value.pieces(b"", PART_BYTES).into_iter().try_for_each(|(offset, part)| {
            self.push(Some(key), table, &[&Table::slice_of_part(&entry, offset, part.bytes)])
        })
    }

    pub fn cut(&mut self, mark: &Mark) -> Result<(), Error> {
        let (_, last_slot) = mark.slots;
        // The slots that a split has moved are copied again as part of the child.
        if !self.copy().is_merged && last_slot < self.copy().last_slot {
            self.copy().last_slot = last_slot;
            self.push(None, SPLIT, &[&last_slot.to_le_bytes()])?;
        }
        let copy = self.copy();
        let change = mark.digest.wrapping_sub(std::mem::replace(&mut copy.digest, mark.digest));
        copy.expected = copy.expected.wrapping_add(change.wrapping_mul(weight(copy.sequence)));
        let next = ((copy.sequence >> PIECE_BITS) + 1).checked_mul(1 << PIECE_BITS);
        copy.sequence = next.ok_or_else(|| copy.invalid(Malformed("it has too many cuts")))?;
        Ok(())
    }
}
