//! The keys that have changed since a reader of the whole table last asked. Only the catalogue has one.

use std::collections::BTreeSet;

use bytes::Bytes;
use consort_data::table::Digest;
use consort_data::{Mutation, Operation};

use crate::Replica;

/// A reader that has fallen this far behind reads everything again.
const MAX_KEYS: usize = 1 << 12;

#[derive(Debug)]
pub(crate) struct ChangedKeys {
    keys: BTreeSet<Bytes>,
    /// The table's, after those changes. It reveals any other change, such as an installed snapshot.
    digest: Digest,
}

impl ChangedKeys {
    /// Adds a mutation that took the table from one digest to the other. `None` if the keys are now unknown.
    pub fn with(mut self: Box<Self>, mutation: &Mutation, [before, after]: [Digest; 2]) -> Option<Box<Self>> {
        for operation in mutation.operations() {
            let Ok(Operation::Set { key, .. } | Operation::Delete { key }) = operation else { return None };
            self.keys.insert(Bytes::copy_from_slice(key));
        }
        let is_complete = std::mem::replace(&mut self.digest, after) == before;
        (is_complete && self.keys.len() <= MAX_KEYS).then_some(self)
    }
}

impl Replica {
    /// `None` at the first call, and whenever the keys are unknown.
    pub fn take_changed_keys(&mut self) -> Option<BTreeSet<Bytes>> {
        let digest = self.state.table().digest();
        let changed = self.changed_keys.replace(Box::new(ChangedKeys { keys: BTreeSet::new(), digest }))?;
        (changed.digest == digest).then_some(changed.keys)
    }
}
