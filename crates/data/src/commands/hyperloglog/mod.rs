//! How many different elements there were, in 12 KB at the most: `PFADD`, `PFCOUNT`, `PFMERGE`.
//!
//! Where changes merge strings that were written at the same time stand beside one another. Here all of them count, since joining two loses nothing: whoever
//! adds something writes them as one.
//!
//! Where to read next: `sketch` (the string, and how it is counted).

mod sketch;

use bytes::Bytes;
use consort_resp::Value;

use self::sketch::{COUNT_IS_OLD, HEAD_BYTES, Mark, Sketch};
use crate::context::Context;
use crate::view::{Found, FoundString};

/// More places than this are not written one by one.
const FEW: usize = 64;

/// Does a string look like a HyperLogLog?
pub(crate) fn is_one(value: &[u8]) -> bool {
    sketch::is_dense(value).is_ok()
}

pub(crate) fn pfadd(context: &mut Context<'_>, arguments: &[Bytes]) -> Result<Value, Value> {
    let key = &arguments[1];
    let marks = arguments[2..].iter().map(|element| Mark::of(element));
    let Some(found) = context.string(key)? else {
        let mut sketch = Sketch::new();
        for mark in marks {
            sketch.raise(mark);
        }
        context.set(key, &sketch.write(), None);
        return Ok(Value::Integer(1));
    };
    let bytes = found.bytes();
    if sketch::is_dense(&bytes)? && !context.merges() {
        return Ok(Value::Integer(add_in_place(context, key, bytes.into_owned(), &found, marks).into()));
    }
    let mut sketch = read(context, key, &found)?;
    let is_changed = marks.filter(|mark| sketch.raise(*mark)).count() > 0;
    if is_changed {
        context.set(key, &sketch.write(), found.expire_at_ms);
    }
    Ok(Value::Integer(is_changed.into()))
}

/// Adds to a dense one by writing the few bytes that change: all of it would be 12 KB in the log for each element.
fn add_in_place(
    context: &mut Context<'_>,
    key: &Bytes,
    mut bytes: Vec<u8>,
    found: &FoundString<'_>,
    marks: impl Iterator<Item = Mark>,
) -> bool {
    let mut changed: Vec<_> = marks.filter_map(|mark| mark.raise_in_dense(&mut bytes)).collect();
    if changed.is_empty() {
        return false;
    }
    if bytes[HEAD_BYTES - 1] & COUNT_IS_OLD == 0 {
        bytes[HEAD_BYTES - 1] |= COUNT_IS_OLD;
        changed.push(HEAD_BYTES - 1..HEAD_BYTES);
    }
    match changed.len() > FEW {
        true => context.set(key, &bytes, found.expire_at_ms),
        false => {
            changed.into_iter().for_each(|place| context.set_range(key, place.start as u64, &bytes[place]))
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
    let expire_at_ms = context.string(key)?.and_then(|found| found.expire_at_ms);
    context.set(key, &joined.write(), expire_at_ms);
    Ok(Value::OK)
}

/// What was added to any of the keys.
fn join(context: &mut Context<'_>, keys: &[Bytes]) -> Result<Sketch, Value> {
    let mut joined = Sketch::new();
    for key in super::repeated_keys::distinct(keys) {
        if let Some(found) = context.string(key)? {
            joined.join(&read(context, key, &found)?);
        }
    }
    Ok(joined)
}

/// What a key is to be copied as, if it is one to which several replicas have added at the same time.
pub(crate) fn joined(context: &Context<'_>, key: &Bytes, found: &Found<'_>) -> Option<Vec<u8>> {
    match found {
        Found::String(found) if context.siblings(key).len() > 1 => {
            read(context, key, found).ok().map(|sketch| sketch.write())
        }
        _ => None,
    }
}

/// What was added to a key.
fn read(context: &Context<'_>, key: &Bytes, found: &FoundString<'_>) -> Result<Sketch, Value> {
    let mut sketch = Sketch::read(&found.bytes())?;
    for beside in context.siblings(key) {
        if let Ok(beside) = Sketch::read(&beside) {
            sketch.join(&beside);
        }
    }
    Ok(sketch)
}

#[cfg(test)]
mod tests;
