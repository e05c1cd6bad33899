//! `BITFIELD`, which treats a string as an array of arbitrary-width integers.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use bytes::Bytes;
use consort_resp::Value;

use super::{integer, is_word};
use crate::context::Context;
use crate::crdt::patch::{Effect, Span};
use crate::errors;
use crate::mutation::MAX_STRING_BYTES;
use crate::view::FoundString;

#[derive(Clone, Copy)]
enum Overflow {
    Wrap,
    Saturate,
    Fail,
}

/// An integer type such as `i16` or `u8`.
#[derive(Clone, Copy)]
struct Width {
    is_signed: bool,
    bits: u32,
}

enum FieldOp {
    Get,
    Set(i64),
    Increment(i64),
}

struct FieldAccess {
    width: Width,
    first_bit: u64,
    op: FieldOp,
    overflow: Overflow,
}

impl FieldAccess {
    fn written_span(&self) -> Option<Span> {
        let effect = match (&self.op, self.overflow) {
            (FieldOp::Get, _) => return None,
            (FieldOp::Set(_), _) => Effect::Assign,
            (_, Overflow::Wrap) => Effect::AddWrapping,
            _ if self.width.is_signed => Effect::AddSignedSaturating,
            _ => Effect::AddUnsignedSaturating,
        };
        Some(Span { first: self.first_bit, bits: self.width.bits.into(), effect })
    }
}

pub(crate) fn bitfield(context: &mut Context<'_>, arguments: &[Bytes]) -> Result<Value, Value> {
    let steps = parse(&arguments[2..], context.name == "bitfield_ro")?;
    let found = context.string(&arguments[1])?;
    let mut bytes = Edited { found: found.as_ref(), edits: BTreeMap::new() };
    let mut replies = Vec::with_capacity(steps.len());
    for FieldAccess { width, first_bit: first, op: step, overflow } in &steps {
        let old = width.read(&bytes, *first);
        let wanted = match step {
            FieldOp::Get => {
                replies.push(Value::Integer(old as i64));
                continue;
            }
            // A negative value wraps to a large one in an unsigned field.
            FieldOp::Set(value) if !width.is_signed => i128::from(*value as u64),
            FieldOp::Set(value) => i128::from(*value),
            FieldOp::Increment(amount) => old + i128::from(*amount),
        };
        let Some(new) = width.fit(wanted, *overflow) else {
            replies.push(Value::Null);
            continue;
        };
        width.write(&mut bytes, *first, new);
        replies.push(Value::Integer(if matches!(step, FieldOp::Set(_)) { old } else { new } as i64));
    }
    // As in Redis, the string grows to cover every attempted write.
    let changes = steps.iter().filter(|at| !matches!(at.op, FieldOp::Get));
    if let Some(last) = changes.map(|at| (at.first_bit + u64::from(at.width.bits) - 1) / 8).max()
        && last >= found.as_ref().map_or(0, FoundString::len)
    {
        let byte = bytes.get(last);
        bytes.edits.insert(last, byte);
    }
    let mut runs: Vec<(u64, Vec<u8>)> = Vec::new();
    for (at, byte) in bytes.edits {
        match runs.last_mut().filter(|(first, run)| first + run.len() as u64 == at) {
            Some((_, run)) => run.push(byte),
            None => runs.push((at, vec![byte])),
        }
    }
    context.intend_bits(steps.iter().filter_map(FieldAccess::written_span));
    runs.iter().for_each(|(first, run)| context.set_range(&arguments[1], *first, run));
    Ok(Value::Array(replies))
}

struct Edited<'f, 'a> {
    found: Option<&'f FoundString<'a>>,
    edits: BTreeMap<u64, u8>,
}

impl Edited<'_, '_> {
    fn get(&self, at: u64) -> u8 {
        let found = || self.found.and_then(|found| found.read(at..at + 1).first().copied());
        self.edits.get(&at).copied().or_else(found).unwrap_or(0)
    }
}

impl Width {
    fn parse(text: &[u8]) -> Result<Width, Value> {
        let (is_signed, bits) = match text.split_first() {
            Some((b'i', bits)) => (true, bits),
            Some((b'u', bits)) => (false, bits),
            _ => return Err(errors::BITFIELD_TYPE),
        };
        let max_bits = if is_signed { 64 } else { 63 };
        match integer(bits) {
            Ok(bits) if (1..=max_bits).contains(&bits) => Ok(Width { is_signed, bits: bits as u32 }),
            _ => Err(errors::BITFIELD_TYPE),
        }
    }

    fn range(self) -> RangeInclusive<i128> {
        match self.is_signed {
            true => -(1 << (self.bits - 1))..=(1 << (self.bits - 1)) - 1,
            false => 0..=(1 << self.bits) - 1,
        }
    }

    fn decode(self, bits: u64) -> i128 {
        let unused = 64 - self.bits;
        match self.is_signed {
            true => i128::from(((bits << unused) as i64) >> unused),
            false => i128::from(bits << unused >> unused),
        }
    }

    fn fit(self, value: i128, overflow: Overflow) -> Option<i128> {
        let range = self.range();
        match overflow {
            _ if range.contains(&value) => Some(value),
            Overflow::Wrap => Some(self.decode(value as u64)),
            Overflow::Saturate => Some(value.clamp(*range.start(), *range.end())),
            Overflow::Fail => None,
        }
    }

    /// The field's bytes as one number, the first byte's index, and the number of bits after the field.
    fn covering_bytes(self, bytes: &Edited<'_, '_>, first: u64) -> (u128, u64, u32) {
        let end = first + u64::from(self.bits);
        let (from, to) = (first / 8, end.div_ceil(8));
        let all = (from..to).fold(0, |all: u128, at| all << 8 | u128::from(bytes.get(at)));
        (all, from, (to * 8 - end) as u32)
    }

    fn read(self, bytes: &Edited<'_, '_>, first: u64) -> i128 {
        let (all, _, trailing) = self.covering_bytes(bytes, first);
        self.decode((all >> trailing) as u64)
    }

    fn write(self, bytes: &mut Edited<'_, '_>, first: u64, value: i128) {
        let (before, from, trailing) = self.covering_bytes(bytes, first);
        let mask = ((1 << self.bits) - 1) << trailing;
        let after: u128 = before & !mask | (value as u128) << trailing & mask;
        let end = (first + u64::from(self.bits)).div_ceil(8);
        for at in from..end {
            let [old, new] = [before, after].map(|all| (all >> ((end - 1 - at) * 8)) as u8);
            if new != old {
                bytes.edits.insert(at, new);
            }
        }
    }
}

fn parse(mut words: &[Bytes], read_only: bool) -> Result<Vec<FieldAccess>, Value> {
    let (mut steps, mut overflow) = (Vec::new(), Overflow::Wrap);
    while let [word, rest @ ..] = words {
        if let (true, [kind, rest @ ..]) = (is_word(word, "overflow"), rest) {
            overflow = match () {
                _ if is_word(kind, "wrap") => Overflow::Wrap,
                _ if is_word(kind, "sat") => Overflow::Saturate,
                _ if is_word(kind, "fail") => Overflow::Fail,
                _ => return Err(errors::BITFIELD_OVERFLOW),
            };
            words = rest;
            continue;
        }
        let (width, offset, rest) = match rest {
            [width, offset, rest @ ..] => (width, offset, rest),
            _ => return Err(errors::SYNTAX),
        };
        let is_change = is_word(word, "set") || is_word(word, "incrby");
        if !is_change && !is_word(word, "get") || is_change && rest.is_empty() {
            return Err(errors::SYNTAX);
        }
        let width = Width::parse(width)?;
        let first = first_bit(offset, width, is_change)?;
        let step = match is_change {
            true if is_word(word, "set") => FieldOp::Set(integer(&rest[0])?),
            true => FieldOp::Increment(integer(&rest[0])?),
            false => FieldOp::Get,
        };
        steps.push(FieldAccess { width, first_bit: first, op: step, overflow });
        words = &rest[usize::from(is_change)..];
    }
    match read_only && steps.iter().any(|at| !matches!(at.op, FieldOp::Get)) {
        true => Err(errors::BITFIELD_RO),
        false => Ok(steps),
    }
}

/// `#2` is the third integer of that width. A written field must fit the maximum string length.
fn first_bit(offset: &[u8], width: Width, is_changed: bool) -> Result<u64, Value> {
    let (number, scale) = match offset.strip_prefix(b"#") {
        Some(number) => (number, i64::from(width.bits)),
        None => (offset, 1),
    };
    let first = integer(number).ok().and_then(|number| number.checked_mul(scale));
    let more = if is_changed { u64::from(width.bits) - 1 } else { 0 };
    let fits = |first: &u64| first.saturating_add(more) / 8 < MAX_STRING_BYTES;
    first.and_then(|first| u64::try_from(first).ok()).filter(fits).ok_or(errors::BIT_OFFSET)
}
