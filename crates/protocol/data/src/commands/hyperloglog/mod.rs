//! HyperLogLog commands: `PFADD`, `PFCOUNT` and `PFMERGE` estimate cardinality in at most 12 KB.
//!
//! In a merged keyspace, a write is logged as the registers that it raises, or whole if they are many.
//! Merging sketches is lossless, so all siblings are counted, and a later write replaces them with their
//! union.
//!
//! [`sketch`] holds the string format and the estimator.

use bytes::Bytes;
use consort_resp::Value;

use crate::context::Context;
use crate::crdt::Intent;
use crate::sketch::{self, COUNT_IS_STALE, HEADER_BYTES, Observation, Sketch, join_siblings, union};
use crate::view::{Found, FoundString};

/// Above this many changed ranges, the whole string is rewritten.
const MAX_PATCHES: usize = 64;

pub(crate) fn pfadd(context: &mut Context<'_>, arguments: &[Bytes]) -> Result<Value, Value> {
    let key = &arguments[1];
    let observations = arguments[2..].iter().map(|element| Observation::from_element(element));
    let Some(found) = context.string(key)? else {
        let mut sketch = Sketch::new();
        let raised = raised_by(observations, |observation| sketch.raise(observation));
        store(context, key, None, &sketch.write(), &raised);
        return Ok(Value::Integer(1));
    };
    let bytes = found.bytes();
    let (raised, value);
    if sketch::is_dense(&bytes)? && context.siblings(key).is_empty() {
        let mut bytes = bytes.into_owned();
        if !context.merges() {
            return Ok(Value::Integer(add_in_place(context, key, bytes, &found, observations).into()));
        }
        raised = raised_by(observations, |observation| observation.raise_in_dense(&mut bytes).is_some());
        bytes[HEADER_BYTES - 1] |= COUNT_IS_STALE;
        value = (!raised.is_empty()).then_some(bytes);
    } else {
        let mut sketch = read(context, key, &found)?;
        raised = raised_by(observations, |observation| sketch.raise(observation));
        value = (!raised.is_empty()).then(|| sketch.write());
    }
    value.iter().for_each(|value| store(context, key, Some(&found), value, &raised));
    Ok(Value::Integer(value.is_some().into()))
}

fn raised_by(
    observations: impl Iterator<Item = Observation>,
    mut raise: impl FnMut(Observation) -> bool,
) -> Vec<[u8; 3]> {
    observations.filter(|observation| raise(*observation)).map(Observation::packed).collect()
}

/// Writes a sketch that exceeds the one `found` in the `raised` registers.
fn store(
    context: &mut Context<'_>,
    key: &Bytes,
    found: Option<&FoundString<'_>>,
    value: &[u8],
    raised: &[[u8; 3]],
) {
    let keeps_header = || match found {
        Some(found) => *found.read(0..HEADER_BYTES as u64) == value[..HEADER_BYTES],
        None => sketch::is_dense(value) == Ok(false),
    };
    if context.merges() && (keeps_header() || !context.siblings(key).is_empty()) {
        context.intend(Intent::Registers(raised.as_flattened()));
    }
    context.set(key, value, found.and_then(|found| found.expire_at_ms));
}

/// Updates a dense sketch by writing only the changed bytes, to avoid logging 12 KB per element.
fn add_in_place(
    context: &mut Context<'_>,
    key: &Bytes,
    mut bytes: Vec<u8>,
    found: &FoundString<'_>,
    observations: impl Iterator<Item = Observation>,
) -> bool {
    let mut changed: Vec<_> =
        observations.filter_map(|observation| observation.raise_in_dense(&mut bytes)).collect();
    if changed.is_empty() {
        return false;
    }
    if bytes[HEADER_BYTES - 1] & COUNT_IS_STALE == 0 {
        bytes[HEADER_BYTES - 1] |= COUNT_IS_STALE;
        changed.push(HEADER_BYTES - 1..HEADER_BYTES);
    }
    match changed.len() > MAX_PATCHES {
        true => context.set(key, &bytes, found.expire_at_ms),
        false => {
            changed.into_iter().for_each(|range| context.set_range(key, range.start as u64, &bytes[range]))
        }
    }
    true
}

pub(crate) fn pfcount(context: &mut Context<'_>, arguments: &[Bytes]) -> Result<Value, Value> {
    Ok(Value::Integer(join(context, &arguments[1..])?.count() as i64))
}

pub(crate) fn pfmerge(context: &mut Context<'_>, arguments: &[Bytes]) -> Result<Value, Value> {
    let key = &arguments[1];
    let joined = join(context, &arguments[1..])?;
    let found = context.string(key)?;
    let raised = match &found {
        _ if !context.merges() => Vec::new(),
        Some(found) => joined.raised_above(&read(context, key, found)?),
        None => joined.raised_above(&Sketch::new()),
    };
    store(context, key, found.as_ref(), &joined.write(), &raised);
    Ok(Value::OK)
}

fn join(context: &mut Context<'_>, keys: &[Bytes]) -> Result<Sketch, Value> {
    let mut joined = Sketch::new();
    for key in super::repeated_keys::distinct(keys) {
        if let Some(found) = context.string(key)? {
            joined.join(&read(context, key, &found)?);
        }
    }
    Ok(joined)
}

/// The union of the key's siblings, for copying, if several replicas wrote it concurrently.
pub(crate) fn joined(context: &Context<'_>, key: &Bytes, found: &Found<'_>) -> Option<Vec<u8>> {
    let Found::String(found) = found else { return None };
    let siblings = context.siblings(key);
    (siblings.len() > 1).then(|| join_siblings(&found.bytes(), &siblings))?
}

/// Reads a key's sketch, merged with its siblings.
fn read(context: &Context<'_>, key: &Bytes, found: &FoundString<'_>) -> Result<Sketch, Value> {
    union(&found.bytes(), &context.siblings(key))
}

#[cfg(test)]
mod tests;
