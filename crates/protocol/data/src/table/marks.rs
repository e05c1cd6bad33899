//! The keys that have changed since the reader of a keyspace move copied them.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::{Position, position_of};
use crate::collection::Kind;
use crate::location::Scope;
use crate::mutation::{Mutation, Operation};

/// Changes to a large string are sent in blocks of this size.
pub(crate) const BLOCK_BYTES: u64 = if cfg!(test) { 16 } else { 512 };

#[derive(Debug, Default)]
pub struct Marks {
    pub(crate) scope: Scope,
    /// The keys from here on have not been read yet; `None` once all have.
    pub(crate) cursor: Option<Position>,
    /// The names of the changed elements or the numbers of the changed blocks; `None` for the whole value.
    pub(crate) changed: BTreeMap<Bytes, Option<BTreeSet<Bytes>>>,
    /// The kind of each large value that the target holds without an expiry; `None` for a string.
    pub(crate) large: BTreeMap<Bytes, Option<Kind>>,
    /// The first and last position of the large values that may be due an expiry.
    pub(crate) expiring: Option<(Position, Position)>,
}

impl Marks {
    pub(crate) fn new(scope: Scope) -> Marks {
        Marks { scope, cursor: Some(0), ..Marks::default() }
    }

    /// Records a mutation of an ordered table. Returns false if it does not name the keys that it changes.
    pub fn record(&mut self, mutation: &Mutation) -> bool {
        for operation in mutation.operations().flatten() {
            match operation {
                Operation::Flush | Operation::FlushDatabase { .. } | Operation::FlushExcept { .. } => {
                    return false;
                }
                Operation::SetElement { key, kind, name, .. }
                | Operation::RemoveElement { key, kind, name, .. } => {
                    self.mark_part(key, Some(kind), name);
                }
                Operation::SetField { key, name, .. } => self.mark_part(key, Some(Kind::Hash), name),
                Operation::SetRange { key, offset, bytes } => {
                    for block in
                        offset.saturating_sub(1) / BLOCK_BYTES..=(offset + bytes.len() as u64) / BLOCK_BYTES
                    {
                        self.mark_part(key, None, &block.to_be_bytes());
                    }
                }
                Operation::Expire { key, .. } => self.mark_expiry(key),
                Operation::Set { key, .. }
                | Operation::Delete { key }
                | Operation::Rename { key, .. }
                | Operation::SetCollection { key, .. }
                | Operation::RemoveSelected { key, .. }
                | Operation::Increase { key, .. } => self.mark(key),
            }
        }
        true
    }

    pub fn mark(&mut self, key: &[u8]) {
        if self.scope.contains(key) && self.cursor.is_none_or(|cursor| position_of(key) < cursor) {
            self.changed.insert(Bytes::copy_from_slice(key), None);
        }
    }

    /// A large value gets its expiry last anyway.
    pub(crate) fn mark_expiry(&mut self, key: &[u8]) {
        if self.large.contains_key(key) { self.defer_expiry(key) } else { self.mark(key) }
    }

    pub(crate) fn defer_expiry(&mut self, key: &[u8]) {
        let position = position_of(key);
        let (first, last) = self.expiring.unwrap_or((position, position));
        self.expiring = Some((first.min(position), last.max(position)));
    }

    pub(crate) fn mark_part(&mut self, key: &[u8], kind: Option<Kind>, name: &[u8]) {
        let Some((key, _)) = self.large.get_key_value(key).filter(|(_, large)| **large == kind) else {
            return self.mark(key);
        };
        if let Some(names) = self.changed.entry(key.clone()).or_insert_with(|| Some(BTreeSet::new())) {
            names.insert(Bytes::copy_from_slice(name));
        }
    }
}
