//! Commands that name one key many times: a short request must not multiply the work on a large value.

use std::collections::BTreeSet;

use bytes::Bytes;
use consort_resp::Value;

use crate::errors;

/// Repeated work up to this many elements is always allowed.
const FREE_ELEMENTS: usize = 1 << 20;
/// Beyond that, repeats may multiply the work by this factor.
const MAX_FACTOR: usize = 8;

/// For operations on which a repeat has no effect.
pub(super) fn distinct(keys: &[Bytes]) -> impl Iterator<Item = &Bytes> {
    let mut seen = BTreeSet::new();
    keys.iter().filter(move |key| seen.insert(*key))
}

/// Fails if repeats would cost far more than the keys themselves. `elements` gives each key's size.
pub(super) fn check(keys: &[Bytes], elements: impl Iterator<Item = usize>) -> Result<(), Value> {
    if keys.len() <= MAX_FACTOR {
        return Ok(());
    }
    let (mut seen, mut once, mut total) = (BTreeSet::new(), 0, 0);
    for (key, elements) in keys.iter().zip(elements) {
        once += if seen.insert(key) { elements } else { 0 };
        total += elements;
    }
    if total > FREE_ELEMENTS + MAX_FACTOR * once { Err(errors::TOO_MANY_REPEATS) } else { Ok(()) }
}
