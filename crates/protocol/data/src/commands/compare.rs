//! Compare-and-set on strings without a script: the `SET` conditions, `DELEX`, `DELIFEQ` and `DIGEST`.

use bytes::Bytes;
use consort_resp::Value;
use xxhash_rust::xxh3::xxh3_64;

use super::is_word;
use crate::context::Context;
use crate::errors;
use crate::view::FoundString;

const DIGITS: usize = 16;

/// `IFEQ value`, `IFNE value`, `IFDEQ digest`, `IFDNE digest`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Comparison<'a> {
    operand: &'a Bytes,
    by_digest: bool,
    expect_equal: bool,
}

impl<'a> Comparison<'a> {
    pub fn is_keyword(word: &Bytes) -> bool {
        ["IFEQ", "IFNE", "IFDEQ", "IFDNE"].iter().any(|name| is_word(word, name))
    }

    pub fn new(word: &Bytes, operand: &'a Bytes) -> Result<Comparison<'a>, Value> {
        let (by_digest, expect_equal) = match () {
            () if is_word(word, "IFEQ") => (false, true),
            () if is_word(word, "IFNE") => (false, false),
            () if is_word(word, "IFDEQ") => (true, true),
            () if is_word(word, "IFDNE") => (true, false),
            () => return Err(errors::COMPARISON),
        };
        Ok(Comparison { operand, by_digest, expect_equal })
    }

    /// A missing key is unequal to everything.
    pub fn holds(&self, found: Option<&FoundString<'_>>) -> Result<bool, Value> {
        let Some(found) = found else { return Ok(!self.expect_equal) };
        let expect_equal = match self.by_digest {
            true if self.operand.len() != DIGITS => return Err(errors::DIGEST_DIGITS),
            true => digest_of(found).as_bytes().eq_ignore_ascii_case(self.operand),
            false => found.len() == self.operand.len() as u64 && *found.bytes() == self.operand[..],
        };
        Ok(expect_equal == self.expect_equal)
    }
}

pub(crate) fn delex(context: &mut Context<'_>, arguments: &[Bytes]) -> Result<Value, Value> {
    let key = &arguments[1];
    let comparison = match &arguments[2..] {
        [] => None,
        [word, operand] => Some(Comparison::new(word, operand)?),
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
    let comparison = Comparison { operand: &arguments[2], by_digest: false, expect_equal: true };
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
