//! `MGET`, `MSET`, `MSETNX`.

use std::collections::BTreeMap;

use bytes::Bytes;
use consort_resp::Value;
use smallvec::SmallVec;

use super::bulk_or_null;
use crate::context::Context;
use crate::errors;

/// Shorter values are cheaper to copy than to look up.
const SHARED_BYTES: u64 = 4096;

pub(crate) fn mget(context: &mut Context<'_>, arguments: &[Bytes]) -> Result<Value, Value> {
    // Unlike in GET, a key of another type counts as missing rather than as an error.
    let found: SmallVec<[_; 16]> =
        arguments[1..].iter().map(|key| context.string(key).ok().flatten()).collect();
    context.reserve(found.iter().flatten().map(|string| string.len() as usize))?;
    // Copy a repeated long value only once: the reply may be refused only after partitions are combined.
    let mut copies = BTreeMap::new();
    let values = arguments[1..].iter().zip(&found).map(|(key, string)| match string {
        Some(string) if string.len() >= SHARED_BYTES => {
            Value::Bulk(copies.entry(key).or_insert_with(|| string.to_bytes()).clone())
        }
        _ => bulk_or_null(string.as_ref()),
    });
    Ok(Value::Array(values.collect()))
}

pub(crate) fn mset(context: &mut Context<'_>, arguments: &[Bytes]) -> Result<Value, Value> {
    set_all(context, arguments)?;
    Ok(Value::OK)
}

pub(crate) fn msetnx(context: &mut Context<'_>, arguments: &[Bytes]) -> Result<Value, Value> {
    let keys = arguments[1..].iter().step_by(2);
    if arguments.len() % 2 == 1 && keys.filter(|key| context.find(key).is_some()).count() > 0 {
        return Ok(Value::Integer(0));
    }
    context.intend_if_absent(true);
    set_all(context, arguments)?;
    Ok(Value::Integer(1))
}

fn set_all(context: &mut Context<'_>, arguments: &[Bytes]) -> Result<(), Value> {
    let pairs = arguments[1..].chunks_exact(2);
    if !pairs.remainder().is_empty() {
        return Err(errors::wrong_arity(context.name));
    }
    context.expect_changes(&arguments[1..]);
    pairs.for_each(|pair| context.set(&pair[0], &pair[1], None));
    Ok(())
}
