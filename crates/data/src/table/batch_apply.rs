//! Applying many mutations together, which costs a fraction of applying one after the other.
//!
//! A log has keys in any order, so each of its entries waits for memory that nothing has touched for a while, and leaves fill up and
//! are split again and again. In the order of the table changes lie next to one another; what comes behind all that is there goes into
//! leaves that are filled once (`put_at`). Nobody can tell the difference: changes to one key keep their order, and no change looks
//! at another key.

use bytes::Bytes;

use crate::entry::{Entry, ValueRef};
use crate::mutation::{Mutation, Operation, Operations};
use crate::table::prefetch::prefetch_all;
use crate::table::{Malformed, Position, Table};

/// So much of a change is fetched, so many changes ahead.
const FETCHED_BYTES: usize = 256;
const FETCHED_AHEAD: usize = 12;

/// An operation about one key.
struct Change<'m> {
    position: Position,
    /// How many came before it.
    number: usize,
    /// Its bytes, and those of the operations after it in its mutation.
    bytes: &'m [u8],
}

impl Table {
    /// Does what [`Table::apply`] does with the bytes of each of these mutations in turn, of which there are about `count`.
    ///
    /// # Errors
    /// One is malformed. Those before it are applied, and none is taken after it.
    pub fn apply_all<'m>(
        &mut self,
        mutations: impl Iterator<Item = &'m [u8]>,
        count: usize,
    ) -> Result<(), Malformed> {
        let mut changes = Vec::with_capacity(count);
        for mutation in mutations {
            let begin = changes.len();
            if !gather(mutation, &mut changes) {
                changes.truncate(begin);
                self.change_all(&mut changes);
                self.apply(&Mutation(Bytes::copy_from_slice(mutation)))?;
            }
        }
        self.change_all(&mut changes);
        Ok(())
    }

    /// Applies changes in the order of the table.
    fn change_all(&mut self, changes: &mut Vec<Change<'_>>) {
        // Changes to one key stay in their order. A stable sort would need as much memory again.
        changes.sort_unstable_by_key(|change| change.position);
        for same in changes.chunk_by_mut(|one, other| one.position == other.position) {
            same.sort_unstable_by_key(|change| change.number);
        }
        for (place, change) in changes.iter().enumerate() {
            // They are scattered over the log: one is fetched while those before it are applied.
            if let Some(Change { bytes, .. }) = changes.get(place + FETCHED_AHEAD) {
                prefetch_all(&[&bytes[..bytes.len().min(FETCHED_BYTES)]]);
            }
            match Operation::read(change.bytes).expect("it was read before") {
                Operation::Set { key, value, expire_at_ms } => {
                    let value = ValueRef::String(value);
                    self.put_at(change.position, &Entry { key, value, expire_at_ms });
                }
                operation => self.apply_one(&operation),
            }
        }
        changes.clear();
    }
}

/// Adds the operations of a mutation to `changes`. False: one of them is not about one key, or malformed.
fn gather<'m>(mutation: &'m [u8], changes: &mut Vec<Change<'m>>) -> bool {
    let mut operations = Operations::of(mutation);
    loop {
        let bytes = operations.rest();
        match operations.next() {
            None => return true,
            Some(Ok(operation)) => match operation.key() {
                Some(key) => {
                    changes.push(Change { position: super::position_of(key), number: changes.len(), bytes })
                }
                None => return false,
            },
            Some(Err(_)) => return false,
        }
    }
}
