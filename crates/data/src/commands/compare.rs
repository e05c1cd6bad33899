//! Strings that are looked at before something is done, so that no script is needed: the conditions of `SET`, and `DELEX`, `DELIFEQ`, `DIGEST`.

use bytes::Bytes;
use consort_resp::Value;
use xxhash_rust::xxh3::xxh3_64;

use super::is_word;
use crate::context::Context;
use crate::errors;
use crate::view::FoundString;

/// The hexadecimal digits of a digest.
const DIGITS: usize = 16;

/// `IFEQ value`, `IFNE value`, `IFDEQ digest`, `IFDNE digest`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Comparison<'a> {
    with: &'a Bytes,
    by_digest: bool,
    /// It is to be the same.
    is_same: bool,
}

impl<'a> Comparison<'a> {
    /// Is it the first word of one?
    pub fn begins_with(word: &Bytes) -> bool {
        ["IFEQ", "IFNE", "IFDEQ", "IFDNE"].iter().any(|name| is_word(word, name))
    }

    /// Of its two words.
    pub fn new(word: &Bytes, with: &'a Bytes) -> Result<Comparison<'a>, Value> {
        let (by_digest, is_same) = match () {
            () if is_word(word, "IFEQ") => (false, true),
            () if is_word(word, "IFNE") => (false, false),
            () if is_word(word, "IFDEQ") => (true, true),
            () if is_word(word, "IFDNE") => (true, false),
            () => return Err(errors::COMPARISON),
        };
        Ok(Comparison { with, by_digest, is_same })
    }

    /// Is it so? What is not there differs from everything.
    pub fn holds(&self, found: Option<&FoundString<'_>>) -> Result<bool, Value> {
        let Some(found) = found else { return Ok(!self.is_same) };
        let is_same = match self.by_digest {
            true if self.with.len() != DIGITS => return Err(errors::DIGEST_DIGITS),
            true => digest_of(found).as_bytes().eq_ignore_ascii_case(self.with),
            false => found.len() == self.with.len() as u64 && *found.bytes() == self.with[..],
        };
        Ok(is_same == self.is_same)
    }
}

pub(crate) fn delex(context: &mut Context<'_>, arguments: &[Bytes]) -> Result<Value, Value> {
    let key = &arguments[1];
    let comparison = match &arguments[2..] {
        [] => None,
        [word, with] => Some(Comparison::new(word, with)?),
        _ => return Err(errors::wrong_arity(context.name)),
    };
    if context.find(key).is_none() {
        return Ok(Value::Integer(0));
    }
    if let Some(comparison) = comparison {
        let found = context.string(key).map_err(|_| errors::COMPARISON_TYPE)?;
        if !comparison.holds(found.as_ref())? {
            return Ok(Value::Integer(0));
        }
    }
    context.delete(key);
    Ok(Value::Integer(1))
}

pub(crate) fn delifeq(context: &mut Context<'_>, arguments: &[Bytes]) -> Result<Value, Value> {
    let comparison = Comparison { with: &arguments[2], by_digest: false, is_same: true };
    let is_same = comparison.holds(context.string(&arguments[1])?.as_ref())?;
    if is_same {
        context.delete(&arguments[1]);
    }
    Ok(Value::Integer(is_same.into()))
}

pub(crate) fn digest(context: &mut Context<'_>, arguments: &[Bytes]) -> Result<Value, Value> {
    let found = context.string(&arguments[1])?;
    Ok(found.map_or(Value::Null, |found| Value::bulk(digest_of(&found))))
}

fn digest_of(found: &FoundString<'_>) -> String {
    format!("{:016x}", xxh3_64(&found.bytes()))
}
