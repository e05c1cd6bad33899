//! Batch apply, which is several times cheaper than applying mutations one by one.
//!
//! A log has keys in random order, so each entry causes cache misses and leaves are split repeatedly. Sorted
//! in table order, consecutive changes are adjacent, and keys past the end of the table go into leaves that
//! are filled once (`put_at`). The result is the same, because changes to one key keep their order and no
//! change reads another key.

use bytes::Bytes;

use crate::entry::{Entry, ValueRef};
use crate::mutation::{Mutation, Operation, Operations};
use crate::table::prefetch::prefetch_all;
use crate::table::{Malformed, Position, Table};

/// Per change. `PREFETCH_DISTANCE` counts changes.
const PREFETCH_BYTES: usize = 256;
const PREFETCH_DISTANCE: usize = 12;

struct Change<'m> {
    position: Position,
    /// Index in log order.
    sequence: usize,
    /// The encoded operation, followed by the rest of its mutation.
    bytes: &'m [u8],
}

impl Table {
    /// Equivalent to calling [`Table::apply`] on each encoded mutation in order. `count` is a capacity hint.
    /// Fails at the first malformed mutation: earlier ones are applied and later ones are not consumed.
    pub fn apply_all<'m>(
        &mut self,
        mutations: impl Iterator<Item = &'m [u8]>,
        count: usize,
    ) -> Result<(), Malformed> {
        // The next `set_accounting` counts the keys again.
        self.accounting = None;
        let mut changes = Vec::with_capacity(count);
        for mutation in mutations {
            let begin = changes.len();
            if !collect_changes(mutation, &mut changes) {
                changes.truncate(begin);
                self.apply_sorted(&mut changes);
                self.apply(&Mutation(Bytes::copy_from_slice(mutation)))?;
            }
        }
        self.apply_sorted(&mut changes);
        Ok(())
    }

    fn apply_sorted(&mut self, changes: &mut Vec<Change<'_>>) {
        // Changes to one key must keep their order, but a stable sort would double the memory use.
        changes.sort_unstable_by_key(|change| change.position);
        for same in changes.chunk_by_mut(|one, other| one.position == other.position) {
            same.sort_unstable_by_key(|change| change.sequence);
        }
        for (index, change) in changes.iter().enumerate() {
            // Changes are scattered over the log, so prefetch later ones while applying this one.
            if let Some(Change { bytes, .. }) = changes.get(index + PREFETCH_DISTANCE) {
                prefetch_all(&[&bytes[..bytes.len().min(PREFETCH_BYTES)]]);
            }
            match Operation::read(change.bytes).expect("operation was already decoded once") {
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

/// Returns false if an operation is malformed or not a single-key operation.
fn collect_changes<'m>(mutation: &'m [u8], changes: &mut Vec<Change<'m>>) -> bool {
    let mut operations = Operations::new(mutation);
    loop {
        let bytes = operations.rest();
        match operations.next() {
            None => return true,
            Some(Ok(Operation::Rename { .. })) => return false,
            Some(Ok(operation)) => match operation.key() {
                Some(key) => {
                    changes.push(Change { position: super::position_of(key), sequence: changes.len(), bytes })
                }
                None => return false,
            },
            Some(Err(_)) => return false,
        }
    }
}
