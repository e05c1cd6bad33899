//! Change feeds (`docs/design/change-feeds.md`): entries that describe mutations, and the keys that store
//! them.
//!
//! `changes` describes a write, and `values` the current state of keys. Entries travel as a *batch*: packed
//! elements, each with a flag for the end of a transaction as its name and an entry's fields as its value.
//! A batch goes to the feed's `stream`, or waits in its group's `backlog`.

pub mod backlog;
mod changes;
mod fields;
pub mod stream;
#[cfg(test)]
mod tests;
pub mod values;

pub use changes::{Cause, Entries};

pub use crate::capture::{Capture, Values};
use crate::collection::Element;

/// The values in the entries of one write may take a quarter of a log entry, and at most this.
const MAX_VALUE_BYTES: usize = 16 << 20;

fn push(batch: &mut Vec<u8>, fields: &[u8], is_last: bool) {
    Element { name: if is_last { b"1" } else { b"0" }, value: fields }.write(batch);
}
