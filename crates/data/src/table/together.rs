//! Applying many mutations together, which costs a fraction of applying one after the other.
//!
//! A log has keys in any order, so each of its entries waits for memory that nothing has touched for a while, and leaves fill up and
//! are split again and again. In the order of the table changes lie next to one another; what comes behind all that is there goes into
//! leaves that are filled once (`put_at`). Nobody can tell the difference: changes to one key keep their order, no change looks
//! at another key, and the digests of the states in between come out as if there had been such states.

use std::cmp::Reverse;

use bytes::Bytes;

use crate::entry::{Entry, ValueRef};
use crate::mutation::{Mutation, Operation, Operations};
use crate::table::touch::{prefetch, prefetch_all};
use crate::table::{Digest, Position, Table};

/// So much of a change is fetched ahead.
const FETCHED_BYTES: usize = 256;

/// An operation about one key.
struct Change<'m> {
    position: Position,
    /// The number of its mutation.
    number: usize,
    /// Its bytes, and those of the operations after it in its mutation.
    bytes: &'m [u8],
}

impl Table {
    /// Does what [`Table::apply`] does with the bytes of each of these mutations in turn (`None` changes nothing), and returns the digest of the state after
    /// each. If one is malformed it ends before that one.
    pub fn apply_all<'m>(&mut self, mutations: impl Iterator<Item = Option<&'m [u8]>>) -> Vec<Digest> {
        let mut digest = self.digest();
        let most = mutations.size_hint().1.unwrap_or_default();
        // First what each adds to the digest, whenever it is applied.
        let mut digests = Vec::with_capacity(most);
        let mut changes = Vec::with_capacity(most);
        for (number, mutation) in mutations.enumerate() {
            let begin = changes.len();
            let Some(mutation) = mutation.filter(|mutation| !gather(mutation, number, &mut changes)) else {
                digests.push(0);
                continue;
            };
            changes.truncate(begin);
            self.change_all(&mut changes, &mut digests);
            let before = self.digest();
            if self.apply(&Mutation(Bytes::copy_from_slice(mutation))).is_err() {
                break;
            }
            digests.push(self.digest().wrapping_sub(before));
        }
        self.change_all(&mut changes, &mut digests);
        for after in &mut digests {
            digest = digest.wrapping_add(*after);
            *after = digest;
        }
        digests
    }

    /// Applies changes in the order of the table, and adds what each does to the digest to that of its mutation.
    fn change_all(&mut self, changes: &mut Vec<Change<'_>>, digests: &mut [Digest]) {
        // Changes to one key stay in their order. A stable sort would need as much memory again.
        changes.sort_unstable_by_key(|change| change.position);
        for same in changes.chunk_by_mut(|one, other| one.position == other.position) {
            same.sort_unstable_by_key(|change| (change.number, Reverse(change.bytes.len())));
        }
        for some in changes.chunks(Table::TOUCHED_AT_ONCE) {
            // They are scattered over the log: waited for together, as in `touch`.
            let mut pieces = [&[][..]; Table::TOUCHED_AT_ONCE];
            for (piece, change) in pieces.iter_mut().zip(some) {
                *piece = &change.bytes[..change.bytes.len().min(FETCHED_BYTES)];
            }
            prefetch_all(&pieces);
            some.iter().for_each(|change| prefetch(&digests[change.number]));
            for change in some {
                let before = self.digest();
                match Operation::read(change.bytes).expect("it was read before") {
                    Operation::Set { key, value, expire_at_ms } => {
                        let value = ValueRef::String(value);
                        self.put_at(change.position, &Entry { key, value, expire_at_ms });
                    }
                    operation => self.apply_one(&operation),
                }
                let step = self.digest().wrapping_sub(before);
                digests[change.number] = digests[change.number].wrapping_add(step);
            }
        }
        changes.clear();
    }
}

/// Adds the operations of a mutation to `changes`. False: one of them is not about one key, or malformed.
fn gather<'m>(mutation: &'m [u8], number: usize, changes: &mut Vec<Change<'m>>) -> bool {
    let mut operations = Operations::of(mutation);
    loop {
        let bytes = operations.rest();
        match operations.next() {
            None => return true,
            Some(Ok(operation)) => match operation.key() {
                Some(key) => changes.push(Change { position: super::position_of(key), number, bytes }),
                None => return false,
            },
            Some(Err(_)) => return false,
        }
    }
}
