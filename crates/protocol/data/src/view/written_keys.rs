//! An index of the keys that one layer writes, for `DBSIZE`, `SCAN` and `RANDOMKEY`. The first of these
//! commands builds it, and later ones look only at the keys that have changed since.

use bytes::Bytes;

use crate::entry::{Entry, ValueRef};
use crate::table::Table;
use crate::view::Found;

/// The tables have empty values.
#[derive(Debug)]
pub(crate) struct WrittenKeys {
    /// The keys that exist after the writes, each with the earliest time at which it may expire.
    pub present: Table,
    /// The keys that exist in the lower layers.
    pub replaced: Table,
    /// The keys that were written or applied since the tables were updated.
    pub(super) stale: Vec<Bytes>,
}

impl WrittenKeys {
    pub(super) fn new(stale: Vec<Bytes>) -> Self {
        WrittenKeys { present: Table::new(), replaced: Table::new(), stale }
    }

    /// `values` gives a key's value below and above the layer; neither if the layer no longer writes it.
    pub(super) fn update<'v>(&mut self, values: impl Fn(&[u8]) -> [Option<Found<'v>>; 2]) {
        for key in self.stale.drain(..) {
            for (table, found) in [&mut self.replaced, &mut self.present].into_iter().zip(values(&key)) {
                match found.as_ref().map(first_expiry_ms) {
                    Some(expire_at_ms) => {
                        table.put(&Entry { key: &key, value: ValueRef::String(&[]), expire_at_ms });
                    }
                    None => table.remove(&key),
                }
            }
        }
    }
}

fn first_expiry_ms(found: &Found<'_>) -> Option<u64> {
    let Found::Collection(collection) = found else { return found.expire_at_ms() };
    collection.first_field_expiry_ms().into_iter().chain(collection.expire_at_ms).min()
}
