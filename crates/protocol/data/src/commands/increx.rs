//! `INCREX`: atomically increments a number within bounds and sets its expiry, as needed for rate limiting.

use bytes::Bytes;
use consort_resp::Value;

use super::expiring::{Expiry, Syntax};
use super::{counter, is_word};
use crate::context::Context;
use crate::errors;
use crate::number::{Decimal, parse_integer};

struct Options<'a> {
    amount: Option<&'a Bytes>,
    by_float: bool,
    lowest: Option<&'a Bytes>,
    highest: Option<&'a Bytes>,
    /// `SATURATE`: clamp to the bounds instead of skipping the increment.
    saturates: bool,
    expiry: Expiry<'a>,
    /// `ENX`: set the expiry only if the key has none.
    enx: bool,
    must_exist: Option<bool>,
}

impl<'a> Options<'a> {
    fn parse(arguments: &'a [Bytes]) -> Result<Options<'a>, Value> {
        let mut options = Options {
            amount: None,
            by_float: false,
            lowest: None,
            highest: None,
            saturates: false,
            expiry: Expiry::Unspecified,
            enx: false,
            must_exist: None,
        };
        let mut rest = arguments.iter();
        while let Some(word) = rest.next() {
            let mut set =
                |option: &mut Option<&'a Bytes>| match option.replace(rest.next().ok_or(errors::SYNTAX)?) {
                    None => Ok(()),
                    Some(_) => Err(errors::SYNTAX),
                };
            match () {
                () if is_word(word, "BYINT") => set(&mut options.amount)?,
                () if is_word(word, "BYFLOAT") => {
                    set(&mut options.amount)?;
                    options.by_float = true;
                }
                () if is_word(word, "LBOUND") => set(&mut options.lowest)?,
                () if is_word(word, "UBOUND") => set(&mut options.highest)?,
                () if is_word(word, "SATURATE") && !options.saturates => options.saturates = true,
                () if is_word(word, "NX") && options.must_exist != Some(true) => {
                    options.must_exist = Some(false);
                }
                () if is_word(word, "XX") && options.must_exist != Some(false) => {
                    options.must_exist = Some(true);
                }
                () if is_word(word, "ENX") && !options.enx => options.enx = true,
                () => options.expiry.parse(word, &mut rest, Syntax::IncrEx)?,
            }
        }
        match options.expiry {
            Expiry::Remove if options.enx => Err(errors::SYNTAX),
            Expiry::Unspecified if options.enx => Err(errors::ENX_ALONE),
            _ => Ok(options),
        }
    }

    fn bound<T>(
        &self,
        name: &str,
        text: Option<&Bytes>,
        parse: fn(&[u8]) -> Option<T>,
    ) -> Result<Option<T>, Value> {
        let kind = if self.by_float { "a valid float" } else { "an integer or out of range" };
        let invalid = || Value::error(format!("ERR {name} is not {kind}"));
        text.map(|text| parse(text).ok_or_else(invalid)).transpose()
    }
}

/// The result of an increment and the amount actually added.
struct Sum {
    number: Decimal,
    amount: Decimal,
}

pub(crate) fn increx(context: &mut Context<'_>, arguments: &[Bytes]) -> Result<Value, Value> {
    let (key, options) = (&arguments[1], Options::parse(&arguments[2..])?);
    let given = options.expiry.given(context)?;
    let found = context.string(key)?;
    let before = found.as_ref().map(|found| found.bytes());
    let add = if options.by_float { add_float } else { add_integer };
    let sum = add(&options, before.as_deref())?;
    let number = |number: Decimal| match options.by_float {
        true => Value::Double(number.to_f64()),
        false => Value::Integer(number.to_integer()),
    };
    let reply = |sum: &Sum| Value::Array(vec![number(sum.number), number(sum.amount)]);
    let condition_holds = options.must_exist.is_none_or(|exists| exists == found.is_some());
    let sum = match sum {
        Ok(sum) if condition_holds => sum,
        Ok(Sum { number, amount }) => {
            let before = number.add(amount.negated()).ok_or(errors::NAN_OR_INFINITY)?;
            return Ok(reply(&Sum { number: before, amount: Decimal::ZERO }));
        }
        Err(unchanged) => return Ok(reply(&unchanged)),
    };
    let expire_at_ms = found.as_ref().and_then(|found| found.expire_at_ms);
    counter::increase(context, key, &sum.number.print(), sum.amount, found)?;
    context.intend_if_absent(options.enx);
    match options.expiry {
        Expiry::Remove if expire_at_ms.is_some() => context.expire(key, None),
        _ if options.enx && expire_at_ms.is_some() => {}
        _ => match given {
            Some(at_ms) if context.has_passed(at_ms) => context.delete(key),
            Some(at_ms) => context.expire(key, Some(at_ms)),
            None => {}
        },
    }
    Ok(reply(&sum))
}

/// The inner `Err` holds the unchanged number if the sum is out of bounds.
fn add_integer(options: &Options<'_>, before: Option<&[u8]>) -> Result<Result<Sum, Sum>, Value> {
    let amount =
        options.amount.map_or(Some(1), |amount| parse_integer(amount)).ok_or(errors::INCREMENT_INTEGER)?;
    let lowest = options.bound("LBOUND", options.lowest, parse_integer)?.unwrap_or(i64::MIN);
    let highest = options.bound("UBOUND", options.highest, parse_integer)?.unwrap_or(i64::MAX);
    if lowest > highest {
        return Err(errors::BOUNDS);
    }
    let before = before.map_or(Some(0), parse_integer).ok_or(errors::NOT_INTEGER)?;
    let sum = i128::from(before) + i128::from(amount);
    let bounded = sum.clamp(lowest.into(), highest.into());
    if sum != bounded && !options.saturates {
        return Ok(Err(Sum { number: Decimal::from_integer(before), amount: Decimal::ZERO }));
    }
    let amount = i64::try_from(bounded - i128::from(before)).map_err(|_| errors::OVERFLOW)?;
    Ok(Ok(Sum { number: Decimal::from_integer(bounded as i64), amount: Decimal::from_integer(amount) }))
}

fn add_float(options: &Options<'_>, before: Option<&[u8]>) -> Result<Result<Sum, Sum>, Value> {
    let amount = options.amount.and_then(|amount| Decimal::parse(amount)).ok_or(errors::INCREMENT_FLOAT)?;
    if amount.to_f64().is_infinite() {
        return Err(errors::INCREMENT_INFINITE);
    }
    let lowest = options.bound("LBOUND", options.lowest, Decimal::parse)?;
    let highest = options.bound("UBOUND", options.highest, Decimal::parse)?;
    let is_below =
        |one: Decimal, other: Option<Decimal>| other.is_some_and(|other| one.to_f64() < other.to_f64());
    let is_above =
        |one: Decimal, other: Option<Decimal>| other.is_some_and(|other| one.to_f64() > other.to_f64());
    if lowest.is_some_and(|lowest| is_above(lowest, highest)) {
        return Err(errors::BOUNDS);
    }
    let before = before.map_or(Some(Decimal::ZERO), Decimal::parse).ok_or(errors::NOT_FLOAT)?;
    let sum = before.add(amount).ok_or(errors::NAN_OR_INFINITY)?;
    let bounded = match (lowest, highest) {
        (Some(lowest), _) if is_below(sum, Some(lowest)) => lowest,
        (_, Some(highest)) if is_above(sum, Some(highest)) => highest,
        _ => return Ok(Ok(Sum { number: sum, amount })),
    };
    if !options.saturates {
        return Ok(Err(Sum { number: before, amount: Decimal::ZERO }));
    }
    let amount = bounded.add(before.negated()).ok_or(errors::NAN_OR_INFINITY)?;
    Ok(Ok(Sum { number: bounded, amount }))
}
