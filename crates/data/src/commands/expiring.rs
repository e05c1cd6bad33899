//! `SET`, `SETEX`, `PSETEX`, `GETEX`, `MSETEX`: strings with an expiry.

use bytes::Bytes;
use consort_resp::Value;

use super::compare::Comparison;
use super::{bulk_or_null, integer, is_word};
use crate::context::Context;
use crate::errors;
use crate::number::parse_integer;
use crate::view::Found;

/// What the options say of the expiry.
#[derive(Clone, Copy, Debug)]
pub(super) enum Expiry<'a> {
    /// Nothing.
    Unsaid,
    /// `KEEPTTL`.
    Keep,
    /// `PERSIST`.
    Remove,
    /// `EX`, `PX`, `EXAT`, `PXAT`.
    Given(Unit, &'a Bytes),
}

/// How a number says when a key ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Unit {
    milliseconds: i64,
    from_now: bool,
}

const EX: Unit = Unit { milliseconds: 1000, from_now: true };
const PX: Unit = Unit { milliseconds: 1, from_now: true };
const EXAT: Unit = Unit { milliseconds: 1000, from_now: false };
const PXAT: Unit = Unit { milliseconds: 1, from_now: false };

/// What has to be so for a write.
#[derive(Clone, Copy, Debug)]
enum Condition<'a> {
    Nothing,
    /// `NX`
    Absent,
    /// `XX`
    Present,
    /// `IFEQ` and its like.
    Compared(Comparison<'a>),
}

/// The options of `SET` and its like.
#[derive(Debug)]
struct Options<'a> {
    condition: Condition<'a>,
    get: bool,
    expiry: Expiry<'a>,
}

/// Whose options are read: each has some that others have not.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Of {
    Set,
    SetMany,
    GetEx,
    Increase,
}

impl<'a> Options<'a> {
    fn parse(arguments: &'a [Bytes], of: Of) -> Result<Self, Value> {
        let mut options = Options { condition: Condition::Nothing, get: false, expiry: Expiry::Unsaid };
        let mut rest = arguments.iter();
        while let Some(word) = rest.next() {
            let sets = matches!(of, Of::Set | Of::SetMany);
            match options.condition {
                Condition::Nothing | Condition::Absent if sets && is_word(word, "NX") => {
                    options.condition = Condition::Absent;
                }
                Condition::Nothing | Condition::Present if sets && is_word(word, "XX") => {
                    options.condition = Condition::Present;
                }
                Condition::Nothing if of == Of::Set && Comparison::begins_with(word) => {
                    let with = rest.next().ok_or(errors::SYNTAX)?;
                    options.condition = Condition::Compared(Comparison::new(word, with)?);
                }
                _ if of == Of::Set && is_word(word, "GET") => options.get = true,
                _ => options.expiry.parse(word, &mut rest, of)?,
            }
        }
        Ok(options)
    }
}

impl<'a> Expiry<'a> {
    /// Reads an option that is about the expiry, and its number.
    pub fn parse(
        &mut self,
        word: &Bytes,
        rest: &mut std::slice::Iter<'a, Bytes>,
        of: Of,
    ) -> Result<(), Value> {
        let units = [("EX", EX), ("PX", PX), ("EXAT", EXAT), ("PXAT", PXAT)];
        let unit = units.iter().find(|(name, _)| is_word(word, name)).map(|(_, unit)| *unit);
        let (keeps, removes) = (matches!(of, Of::Set | Of::SetMany), matches!(of, Of::GetEx | Of::Increase));
        *self = match (*self, unit) {
            // One unit may be given twice: the last number counts.
            (Expiry::Unsaid, Some(unit)) => Expiry::Given(unit, rest.next().ok_or(errors::SYNTAX)?),
            (Expiry::Given(before, _), Some(unit)) if before == unit => {
                Expiry::Given(unit, rest.next().ok_or(errors::SYNTAX)?)
            }
            (Expiry::Unsaid | Expiry::Keep, None) if keeps && is_word(word, "KEEPTTL") => Expiry::Keep,
            (Expiry::Unsaid | Expiry::Remove, None) if removes && is_word(word, "PERSIST") => Expiry::Remove,
            _ => return Err(errors::SYNTAX),
        };
        Ok(())
    }
}

pub(crate) fn set(context: &mut Context<'_>, arguments: &[Bytes]) -> Result<Value, Value> {
    let (key, value) = (&arguments[1], &arguments[2]);
    let options = Options::parse(&arguments[3..], Of::Set)?;
    let given = options.expiry.given(context)?;
    // Most writes ask for nothing of the old value: then the key need not be looked up.
    let plain = matches!(options.condition, Condition::Nothing) && !options.get;
    if plain && matches!(options.expiry, Expiry::Unsaid) {
        context.set(key, value, None);
        return Ok(Value::OK);
    }
    let looks = options.get || matches!(options.condition, Condition::Compared(_));
    let string = if looks { context.string(key)? } else { None };
    let old = if options.get { bulk_or_null(string.as_ref()) } else { Value::Null };
    let found = context.find(key);
    let is_wanted = match options.condition {
        Condition::Nothing => true,
        Condition::Absent => found.is_none(),
        Condition::Present => found.is_some(),
        Condition::Compared(comparison) => comparison.holds(string.as_ref())?,
    };
    if !is_wanted {
        return Ok(old);
    }
    set_until(context, key, value, options.expiry.or_that_of(found.as_ref(), given), found.is_some());
    Ok(if options.get { old } else { Value::OK })
}

pub(crate) fn msetex(context: &mut Context<'_>, arguments: &[Bytes]) -> Result<Value, Value> {
    let count = parse_integer(&arguments[1]).and_then(|count| u32::try_from(count).ok());
    let count = count.filter(|count| (1..=i32::MAX as u32).contains(count)).ok_or(errors::NUMKEYS_INVALID)?;
    let (pairs, options) =
        arguments[2..].split_at_checked(2 * count as usize).ok_or(errors::NUMBER_OF_PAIRS)?;
    let options = Options::parse(options, Of::SetMany)?;
    let given = options.expiry.given(context)?;
    let found: Vec<_> = pairs.iter().step_by(2).map(|key| context.find(key)).collect();
    let is_wanted = match options.condition {
        Condition::Absent => found.iter().all(Option::is_none),
        Condition::Present => found.iter().all(Option::is_some),
        _ => true,
    };
    if is_wanted {
        for (pair, found) in pairs.chunks_exact(2).zip(&found) {
            let expire_at_ms = options.expiry.or_that_of(found.as_ref(), given);
            set_until(context, &pair[0], &pair[1], expire_at_ms, found.is_some());
        }
    }
    Ok(Value::Integer(is_wanted.into()))
}

pub(crate) fn setex(context: &mut Context<'_>, arguments: &[Bytes]) -> Result<Value, Value> {
    set_with(context, arguments, EX)
}

pub(crate) fn psetex(context: &mut Context<'_>, arguments: &[Bytes]) -> Result<Value, Value> {
    set_with(context, arguments, PX)
}

pub(crate) fn getex(context: &mut Context<'_>, arguments: &[Bytes]) -> Result<Value, Value> {
    let key = &arguments[1];
    let options = Options::parse(&arguments[2..], Of::GetEx)?;
    let Some(found) = context.string(key)? else { return Ok(Value::Null) };
    match options.expiry {
        Expiry::Given(unit, number) => match expire_at_ms(context, unit, number)? {
            at_ms if at_ms <= context.now_ms => context.delete(key),
            at_ms if found.expire_at_ms == Some(at_ms) => {}
            at_ms => context.expire(key, Some(at_ms)),
        },
        Expiry::Remove if found.expire_at_ms.is_some() => context.expire(key, None),
        _ => {}
    }
    Ok(Value::Bulk(found.to_bytes()))
}

fn set_with(context: &mut Context<'_>, arguments: &[Bytes], unit: Unit) -> Result<Value, Value> {
    let (key, number, value) = (&arguments[1], &arguments[2], &arguments[3]);
    let at_ms = expire_at_ms(context, unit, number)?;
    context.set(key, value, Some(at_ms));
    Ok(Value::OK)
}

impl Expiry<'_> {
    /// When the key is to end, if that was said.
    pub fn given(&self, context: &Context<'_>) -> Result<Option<u64>, Value> {
        match self {
            Expiry::Given(unit, number) => expire_at_ms(context, *unit, number).map(Some),
            _ => Ok(None),
        }
    }

    /// That, or when it does already if it is to stay so.
    fn or_that_of(&self, found: Option<&Found<'_>>, given: Option<u64>) -> Option<u64> {
        match self {
            Expiry::Keep => found.and_then(Found::expire_at_ms),
            _ => given,
        }
    }
}

/// Sets the key; if it would have ended already, it goes instead.
fn set_until(context: &mut Context<'_>, key: &Bytes, value: &[u8], expire_at_ms: Option<u64>, present: bool) {
    if expire_at_ms.is_none_or(|at_ms| at_ms > context.now_ms) {
        context.set(key, value, expire_at_ms);
    } else if present {
        context.delete(key);
    }
}

/// When a key ends, by the clock that it goes by.
fn expire_at_ms(context: &Context<'_>, unit: Unit, number: &Bytes) -> Result<u64, Value> {
    let number = integer(number)?;
    let start_ms = if unit.from_now { context.now_ms } else { context.ahead_ms };
    let at_ms = number.checked_mul(unit.milliseconds).and_then(|ms| ms.checked_add(start_ms as i64));
    match at_ms {
        Some(at_ms) if number > 0 => Ok(at_ms as u64),
        _ => Err(errors::invalid_expire_time(context.name)),
    }
}
