//! `BITOP`: bitwise operations over strings. Shorter and missing strings count as padded with zeros.

use bytes::Bytes;
use consort_resp::Value;

use super::{is_word, repeated_keys};
use crate::context::Context;
use crate::view::FoundString;
use crate::{effort, errors};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Operator {
    And,
    Or,
    Xor,
    Not,
    /// Set in the first source and in no other.
    Diff,
    /// Set in another source but not in the first.
    Diff1,
    /// Set in the first source and in another.
    AndOr,
    /// Set in exactly one source.
    One,
}

const OPERATORS: [(&str, Operator); 8] = [
    ("AND", Operator::And),
    ("OR", Operator::Or),
    ("XOR", Operator::Xor),
    ("NOT", Operator::Not),
    ("DIFF", Operator::Diff),
    ("DIFF1", Operator::Diff1),
    ("ANDOR", Operator::AndOr),
    ("ONE", Operator::One),
];

pub(crate) fn bitop(context: &mut Context<'_>, arguments: &[Bytes]) -> Result<Value, Value> {
    let (target, keys) = (&arguments[2], &arguments[3..]);
    let named = OPERATORS.into_iter().find(|(name, _)| is_word(&arguments[1], name));
    let (name, operator) = named.ok_or(errors::SYNTAX)?;
    match operator {
        Operator::Not if keys.len() > 1 => return Err(errors::BITOP_NOT),
        Operator::Diff | Operator::Diff1 | Operator::AndOr if keys.len() < 2 => {
            return Err(Value::error(format!(
                "ERR BITOP {name} must be called with at least two source keys."
            )));
        }
        _ => {}
    }
    let sources = keys.iter().map(|key| context.string(key)).collect::<Result<Vec<_>, _>>()?;
    // Combining 16 bytes costs about as much as one collection element.
    repeated_keys::check(keys, sources.iter().map(|source| length(source) / 16))?;
    effort::add_bytes(sources.iter().map(length).sum());
    let result = operator.apply(&sources);
    let existed = context.find(target).is_some();
    match result.is_empty() {
        true if existed => context.delete(target),
        true => {}
        false => context.set(target, &result, None),
    }
    Ok(Value::Integer(result.len() as i64))
}

impl Operator {
    /// The sources may be many and long, so they are read one at a time.
    fn apply(self, sources: &[Option<FoundString<'_>>]) -> Vec<u8> {
        let mut result = vec![0; sources.iter().map(length).max().unwrap_or(0)];
        let (first, others) = sources.split_at(1);
        match self {
            Operator::Or => combine(&mut result, sources, |one, other| one | other),
            Operator::Xor => combine(&mut result, sources, |one, other| one ^ other),
            Operator::Not => combine(&mut result, first, |_, byte| !byte),
            Operator::And => {
                result[..sources.iter().map(length).min().unwrap_or(0)].fill(0xff);
                combine(&mut result, sources, |one, other| one & other);
            }
            Operator::Diff => {
                combine(&mut result, first, |_, byte| byte);
                combine(&mut result, others, |one, other| one & !other);
            }
            Operator::Diff1 => {
                combine(&mut result, others, |one, other| one | other);
                combine(&mut result, first, |any, byte| any & !byte);
            }
            Operator::AndOr => {
                combine(&mut result, others, |one, other| one | other);
                combine(&mut result, first, |any, byte| any & byte);
                result[length(&first[0])..].fill(0);
            }
            Operator::One => {
                let mut seen = vec![0; result.len()];
                for source in sources.iter().flatten() {
                    for ((once, seen), byte) in result.iter_mut().zip(&mut seen).zip(source.bytes().iter()) {
                        *once = (*once & !byte) | (byte & !*seen);
                        *seen |= byte;
                    }
                }
            }
        }
        result
    }
}

/// Leaves the bytes beyond the end of a source unchanged.
fn combine(result: &mut [u8], sources: &[Option<FoundString<'_>>], join: impl Fn(u8, u8) -> u8) {
    for source in sources.iter().flatten() {
        result.iter_mut().zip(source.bytes().iter()).for_each(|(byte, other)| *byte = join(*byte, *other));
    }
}

fn length(source: &Option<FoundString<'_>>) -> usize {
    source.as_ref().map_or(0, FoundString::len) as usize
}
