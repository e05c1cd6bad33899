//! `SET`, `SETEX`, `PSETEX`, `GETEX`, `MSETEX`: strings with an expiry.

use bytes::Bytes;
use consort_resp::Value;

use super::compare::Comparison;
use super::{bulk_or_null, integer, is_word};
use crate::context::Context;
use crate::errors;
use crate::number::parse_integer;
use crate::view::Found;

#[derive(Clone, Copy, Debug)]
pub(super) enum Expiry<'a> {
    Unspecified,
    Keep,
    Remove,
    Given(Unit, &'a Bytes),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Unit {
    milliseconds: i64,
    from_now: bool,
}

const EX: Unit = Unit { milliseconds: 1000, from_now: true };
const PX: Unit = Unit { milliseconds: 1, from_now: true };
const EXAT: Unit = Unit { milliseconds: 1000, from_now: false };
const PXAT: Unit = Unit { milliseconds: 1, from_now: false };

#[derive(Clone, Copy, Debug)]
enum Condition<'a> {
    Always,
    Absent,
    Present,
    Compared(Comparison<'a>),
}

#[derive(Debug)]
struct Options<'a> {
    condition: Condition<'a>,
    get: bool,
    expiry: Expiry<'a>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Syntax {
    Set,
    MSetEx,
    GetEx,
    IncrEx,
}

impl<'a> Options<'a> {
    fn parse(arguments: &'a [Bytes], syntax: Syntax) -> Result<Self, Value> {
        let mut options = Options { condition: Condition::Always, get: false, expiry: Expiry::Unspecified };
        let mut rest = arguments.iter();
        while let Some(word) = rest.next() {
            let sets = matches!(syntax, Syntax::Set | Syntax::MSetEx);
            match options.condition {
                Condition::Always | Condition::Absent if sets && is_word(word, "NX") => {
                    options.condition = Condition::Absent;
                }
                Condition::Always | Condition::Present if sets && is_word(word, "XX") => {
                    options.condition = Condition::Present;
                }
                Condition::Always if syntax == Syntax::Set && Comparison::is_keyword(word) => {
                    let operand = rest.next().ok_or(errors::SYNTAX)?;
                    options.condition = Condition::Compared(Comparison::new(word, operand)?);
                }
                _ if syntax == Syntax::Set && is_word(word, "GET") => options.get = true,
                _ => options.expiry.parse(word, &mut rest, syntax)?,
            }
        }
        Ok(options)
    }
}

impl<'a> Expiry<'a> {
    pub fn parse(
        &mut self,
        word: &Bytes,
        rest: &mut std::slice::Iter<'a, Bytes>,
        syntax: Syntax,
    ) -> Result<(), Value> {
        let units = [("EX", EX), ("PX", PX), ("EXAT", EXAT), ("PXAT", PXAT)];
        let unit = units.iter().find(|(name, _)| is_word(word, name)).map(|(_, unit)| *unit);
        let (allows_keepttl, allows_persist) = (
            matches!(syntax, Syntax::Set | Syntax::MSetEx),
            matches!(syntax, Syntax::GetEx | Syntax::IncrEx),
        );
        *self = match (*self, unit) {
            // The same unit may be repeated; the last value wins.
            (Expiry::Unspecified, Some(unit)) => Expiry::Given(unit, rest.next().ok_or(errors::SYNTAX)?),
            (Expiry::Given(before, _), Some(unit)) if before == unit => {
                Expiry::Given(unit, rest.next().ok_or(errors::SYNTAX)?)
            }
            (Expiry::Unspecified | Expiry::Keep, None) if allows_keepttl && is_word(word, "KEEPTTL") => {
                Expiry::Keep
            }
            (Expiry::Unspecified | Expiry::Remove, None) if allows_persist && is_word(word, "PERSIST") => {
                Expiry::Remove
            }
            _ => return Err(errors::SYNTAX),
        };
        Ok(())
    }
}

pub(crate) fn set(context: &mut Context<'_>, arguments: &[Bytes]) -> Result<Value, Value> {
    let (key, value) = (&arguments[1], &arguments[2]);
    let options = Options::parse(&arguments[3..], Syntax::Set)?;
    let given = options.expiry.given(context)?;
    // Fast path: most writes do not depend on the old value, so the lookup is skipped.
    let plain = matches!(options.condition, Condition::Always) && !options.get;
    if plain && matches!(options.expiry, Expiry::Unspecified) {
        context.set(key, value, None);
        return Ok(Value::OK);
    }
    let needs_old_value = options.get || matches!(options.condition, Condition::Compared(_));
    let string = if needs_old_value { context.string(key)? } else { None };
    let old = if options.get { bulk_or_null(string.as_ref()) } else { Value::Null };
    let found = context.find(key);
    context.intend_if_absent(matches!(options.condition, Condition::Absent));
    let condition_holds = match options.condition {
        Condition::Always => true,
        Condition::Absent => found.is_none(),
        Condition::Present => found.is_some(),
        Condition::Compared(comparison) => comparison.holds(string.as_ref())?,
    };
    if !condition_holds {
        return Ok(old);
    }
    set_with_expiry(context, key, value, options.expiry.resolve(found.as_ref(), given), found.is_some());
    Ok(if options.get { old } else { Value::OK })
}

pub(crate) fn msetex(context: &mut Context<'_>, arguments: &[Bytes]) -> Result<Value, Value> {
    let count = parse_integer(&arguments[1]).and_then(|count| u32::try_from(count).ok());
    let count = count.filter(|count| (1..=i32::MAX as u32).contains(count)).ok_or(errors::NUMKEYS_INVALID)?;
    let (pairs, options) =
        arguments[2..].split_at_checked(2 * count as usize).ok_or(errors::NUMBER_OF_PAIRS)?;
    let options = Options::parse(options, Syntax::MSetEx)?;
    let given = options.expiry.given(context)?;
    let found: Vec<_> = pairs.iter().step_by(2).map(|key| context.find(key)).collect();
    context.intend_if_absent(matches!(options.condition, Condition::Absent));
    let condition_holds = match options.condition {
        Condition::Absent => found.iter().all(Option::is_none),
        Condition::Present => found.iter().all(Option::is_some),
        _ => true,
    };
    if condition_holds {
        for (pair, found) in pairs.chunks_exact(2).zip(&found) {
            let expire_at_ms = options.expiry.resolve(found.as_ref(), given);
            set_with_expiry(context, &pair[0], &pair[1], expire_at_ms, found.is_some());
        }
    }
    Ok(Value::Integer(condition_holds.into()))
}

pub(crate) fn setex(context: &mut Context<'_>, arguments: &[Bytes]) -> Result<Value, Value> {
    set_with_unit(context, arguments, EX)
}

pub(crate) fn psetex(context: &mut Context<'_>, arguments: &[Bytes]) -> Result<Value, Value> {
    set_with_unit(context, arguments, PX)
}

pub(crate) fn getex(context: &mut Context<'_>, arguments: &[Bytes]) -> Result<Value, Value> {
    let key = &arguments[1];
    let options = Options::parse(&arguments[2..], Syntax::GetEx)?;
    let Some(found) = context.string(key)? else { return Ok(Value::Null) };
    match options.expiry {
        Expiry::Given(unit, number) => match expire_at_ms(context, unit, number)? {
            at_ms if context.has_passed(at_ms) => context.delete(key),
            at_ms if found.expire_at_ms == Some(at_ms) => {}
            at_ms => context.expire(key, Some(at_ms)),
        },
        Expiry::Remove if found.expire_at_ms.is_some() => context.expire(key, None),
        _ => {}
    }
    Ok(Value::Bulk(found.to_bytes()))
}

fn set_with_unit(context: &mut Context<'_>, arguments: &[Bytes], unit: Unit) -> Result<Value, Value> {
    let (key, number, value) = (&arguments[1], &arguments[2], &arguments[3]);
    let at_ms = expire_at_ms(context, unit, number)?;
    context.set(key, value, Some(at_ms));
    Ok(Value::OK)
}

impl Expiry<'_> {
    /// The absolute expiry time, if one was given.
    pub fn given(&self, context: &Context<'_>) -> Result<Option<u64>, Value> {
        match self {
            Expiry::Given(unit, number) => expire_at_ms(context, *unit, number).map(Some),
            _ => Ok(None),
        }
    }

    fn resolve(&self, found: Option<&Found<'_>>, given: Option<u64>) -> Option<u64> {
        match self {
            Expiry::Keep => found.and_then(Found::expire_at_ms),
            _ => given,
        }
    }
}

/// Sets the key, or deletes it if the expiry is in the past.
fn set_with_expiry(
    context: &mut Context<'_>,
    key: &Bytes,
    value: &[u8],
    expire_at_ms: Option<u64>,
    present: bool,
) {
    if expire_at_ms.is_none_or(|at_ms| !context.has_passed(at_ms)) {
        context.set(key, value, expire_at_ms);
    } else if present {
        context.delete(key);
    }
}

/// Converts an expiry argument to an absolute time on the keyspace's expiry clock.
fn expire_at_ms(context: &Context<'_>, unit: Unit, number: &Bytes) -> Result<u64, Value> {
    let number = integer(number)?;
    let start_ms = if unit.from_now { context.now_ms() } else { context.ahead_ms };
    let at_ms = number.checked_mul(unit.milliseconds).and_then(|ms| ms.checked_add(start_ms as i64));
    match at_ms {
        Some(at_ms) if number > 0 => Ok(at_ms as u64),
        _ => Err(errors::invalid_expire_time(context.name)),
    }
}
