//! Redis' default limits for its compact encodings, within which its replies have a predictable order.

pub(crate) const LISTPACK_BYTES: usize = 64;
/// For sets and sorted sets.
pub(crate) const LISTPACK_ELEMENTS: usize = 128;
/// For hashes, and for sets of integers.
pub(crate) const MAX_ELEMENTS: usize = 512;
