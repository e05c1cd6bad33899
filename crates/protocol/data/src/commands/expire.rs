//! Key expiry: the `EXPIRE` and `TTL` families, and `PERSIST`.

use bytes::Bytes;
use consort_resp::Value;

use super::{integer, is_word};
use crate::context::Context;
use crate::crdt::{Intent, Rule};
use crate::errors;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Conditions {
    nx: bool,
    xx: bool,
    gt: bool,
    lt: bool,
}

impl Conditions {
    pub fn parse(options: &[Bytes]) -> Result<Self, Value> {
        let mut conditions = Conditions::default();
        for option in options {
            match () {
                () if is_word(option, "NX") => conditions.nx = true,
                () if is_word(option, "XX") => conditions.xx = true,
                () if is_word(option, "GT") => conditions.gt = true,
                () if is_word(option, "LT") => conditions.lt = true,
                () => return Err(errors::unsupported_option(option)),
            }
        }
        let Conditions { nx, xx, gt, lt } = conditions;
        if nx && (xx || gt || lt) {
            return Err(Value::error("ERR NX and XX, GT or LT options at the same time are not compatible"));
        }
        if gt && lt {
            return Err(Value::error("ERR GT and LT options at the same time are not compatible"));
        }
        Ok(conditions)
    }

    /// Of concurrent expiries the latest wins anyway, as `GT` asks.
    pub fn intent(&self) -> Intent<'static> {
        Intent::Write(match self {
            Conditions { nx: true, .. } => Rule::IfAbsent,
            Conditions { lt: true, .. } => Rule::IfLess,
            _ => Rule::Always,
        })
    }

    /// No expiry counts as later than any other.
    pub fn allow(&self, old_ms: Option<u64>, new_ms: i64) -> bool {
        let old = old_ms.map_or(i64::MAX, |at_ms| at_ms as i64);
        !(self.nx && old_ms.is_some()
            || self.xx && old_ms.is_none()
            || self.gt && new_ms <= old
            || self.lt && old_ms.is_some() && new_ms >= old)
    }
}

pub(crate) fn expire(context: &mut Context<'_>, arguments: &[Bytes]) -> Result<Value, Value> {
    set_expiry(context, arguments, 1000, context.now_ms())
}

pub(crate) fn pexpire(context: &mut Context<'_>, arguments: &[Bytes]) -> Result<Value, Value> {
    set_expiry(context, arguments, 1, context.now_ms())
}

pub(crate) fn expireat(context: &mut Context<'_>, arguments: &[Bytes]) -> Result<Value, Value> {
    set_expiry(context, arguments, 1000, context.ahead_ms)
}

pub(crate) fn pexpireat(context: &mut Context<'_>, arguments: &[Bytes]) -> Result<Value, Value> {
    set_expiry(context, arguments, 1, context.ahead_ms)
}

pub(crate) fn persist(context: &mut Context<'_>, arguments: &[Bytes]) -> Result<Value, Value> {
    let key = &arguments[1];
    let has_expiry = context.find(key).is_some_and(|found| found.expire_at_ms().is_some());
    if has_expiry {
        context.expire(key, None);
    }
    Ok(Value::Integer(has_expiry.into()))
}

pub(crate) fn ttl(context: &mut Context<'_>, arguments: &[Bytes]) -> Result<Value, Value> {
    let now_ms = context.now_ms();
    expiry_reply(context, arguments, |at_ms| (at_ms.saturating_sub(now_ms) + 500) / 1000)
}

pub(crate) fn pttl(context: &mut Context<'_>, arguments: &[Bytes]) -> Result<Value, Value> {
    let now_ms = context.now_ms();
    expiry_reply(context, arguments, |at_ms| at_ms.saturating_sub(now_ms))
}

pub(crate) fn expiretime(context: &mut Context<'_>, arguments: &[Bytes]) -> Result<Value, Value> {
    let ahead_ms = context.ahead_ms;
    expiry_reply(context, arguments, |at_ms| at_ms.saturating_sub(ahead_ms).saturating_add(500) / 1000)
}

pub(crate) fn pexpiretime(context: &mut Context<'_>, arguments: &[Bytes]) -> Result<Value, Value> {
    let ahead_ms = context.ahead_ms;
    expiry_reply(context, arguments, |at_ms| at_ms.saturating_sub(ahead_ms))
}

fn expiry_reply(
    context: &mut Context<'_>,
    arguments: &[Bytes],
    convert: impl Fn(u64) -> u64,
) -> Result<Value, Value> {
    Ok(Value::Integer(match context.find(&arguments[1]).map(|found| found.expire_at_ms()) {
        None => -2,
        Some(None) => -1,
        Some(Some(at_ms)) => convert(at_ms) as i64,
    }))
}

fn set_expiry(
    context: &mut Context<'_>,
    arguments: &[Bytes],
    unit_ms: i64,
    start_ms: u64,
) -> Result<Value, Value> {
    let key = &arguments[1];
    let conditions = Conditions::parse(&arguments[3..])?;
    let at_ms = integer(&arguments[2])?
        .checked_mul(unit_ms)
        .and_then(|ms| ms.checked_add(start_ms as i64))
        .ok_or_else(|| errors::invalid_expire_time(context.name))?;
    let Some(found) = context.find(key) else { return Ok(Value::Integer(0)) };
    if !conditions.allow(found.expire_at_ms(), at_ms) {
        return Ok(Value::Integer(0));
    }
    match u64::try_from(at_ms) {
        Ok(at_ms) if !context.has_passed(at_ms) => {
            if found.expire_at_ms() != Some(at_ms) {
                context.intend(conditions.intent());
                context.expire(key, Some(at_ms));
            }
        }
        _ => context.delete(key),
    }
    Ok(Value::Integer(1))
}
