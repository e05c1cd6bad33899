//! Hash commands.

use bytes::Bytes;
use consort_resp::Value;
use smallvec::SmallVec;

use super::edit::Edit;
use super::random::{SampleSize, sample_for_reply};
use super::scan::element_scan;
use super::{integer, is_word};
use crate::collection::{Element, Kind};
use crate::context::Context;
use crate::errors;
use crate::number::{Decimal, parse_integer};
use crate::view::FoundCollection;

type Result<T = Value> = std::result::Result<T, Value>;

pub(crate) fn hset(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    set_fields(context, arguments).map(|new| Value::Integer(new as i64))
}

pub(crate) fn hmset(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    set_fields(context, arguments).map(|_| Value::OK)
}

/// Returns the number of new fields.
fn set_fields(context: &mut Context<'_>, arguments: &[Bytes]) -> Result<usize> {
    let pairs = arguments[2..].chunks_exact(2);
    if !pairs.remainder().is_empty() {
        return Err(errors::wrong_arity(context.name));
    }
    let mut hash = Edit::open(context, &arguments[1], Kind::Hash)?;
    let new = pairs.filter(|pair| hash.set(pair[0].clone(), pair[1].clone())).count();
    hash.finish(context)?;
    Ok(new)
}

pub(crate) fn hsetnx(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    let mut hash = Edit::open(context, &arguments[1], Kind::Hash)?;
    if hash.get(&arguments[2]).is_some() {
        return Ok(Value::Integer(0));
    }
    hash.set(arguments[2].clone(), arguments[3].clone());
    context.intend_if_absent(true);
    hash.finish(context)?;
    Ok(Value::Integer(1))
}

pub(crate) fn hget(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    let found = context.collection(&arguments[1], Kind::Hash)?;
    Ok(found.and_then(|found| found.get(&arguments[2])).map_or(Value::Null, bulk))
}

pub(crate) fn hmget(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    let found = context.collection(&arguments[1], Kind::Hash)?;
    let values: SmallVec<[_; 16]> = arguments[2..].iter().map(|name| found.as_ref()?.get(name)).collect();
    context.reserve(values.iter().flatten().map(|value| value.len()))?;
    Ok(Value::Array(values.iter().map(|value| value.map_or(Value::Null, bulk)).collect()))
}

pub(crate) fn hdel(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    let mut hash = Edit::open(context, &arguments[1], Kind::Hash)?;
    let removed = arguments[2..].iter().filter(|name| hash.remove((*name).clone())).count();
    if removed > 0 {
        hash.finish(context)?;
    }
    Ok(Value::Integer(removed as i64))
}

/// `HGETDEL key FIELDS count field ...`
pub(crate) fn hgetdel(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    let mut hash = Edit::open(context, &arguments[1], Kind::Hash)?;
    let mut values = Vec::new();
    for name in counted_fields(arguments)? {
        context.reserve(hash.get(name).map(<[u8]>::len))?;
        values.push(hash.get(name).map_or(Value::Null, bulk));
        hash.remove(name.clone());
    }
    if values.iter().any(|value| *value != Value::Null) {
        hash.finish(context)?;
    }
    Ok(Value::Array(values))
}

/// The fields of `<command> key FIELDS count field ...`.
pub(super) fn counted_fields(arguments: &[Bytes]) -> Result<&[Bytes]> {
    if !is_word(&arguments[2], "FIELDS") {
        return Err(errors::FIELDS_MISSING);
    }
    let count = parse_integer(&arguments[3]).filter(|count| *count > 0).ok_or(errors::FIELDS_POSITIVE)?;
    let fields = &arguments[4..];
    if usize::try_from(count) == Ok(fields.len()) { Ok(fields) } else { Err(errors::FIELDS_COUNT) }
}

pub(crate) fn hexists(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    let found = context.collection(&arguments[1], Kind::Hash)?;
    Ok(Value::Integer(found.is_some_and(|found| found.contains(&arguments[2])).into()))
}

pub(crate) fn hlen(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    let found = context.collection(&arguments[1], Kind::Hash)?;
    Ok(Value::Integer(found.map_or(0, |found| found.len()) as i64))
}

pub(crate) fn hstrlen(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    let found = context.collection(&arguments[1], Kind::Hash)?;
    let length = found.and_then(|found| found.get(&arguments[2]).map(<[u8]>::len));
    Ok(Value::Integer(length.unwrap_or(0) as i64))
}

pub(crate) fn hgetall(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    let found = context.collection_for_reply(&arguments[1], Kind::Hash, |element| {
        element.name.len() + element.value.len()
    })?;
    let pair = |element: Element<'_>| (bulk(element.name), bulk(element.value));
    Ok(Value::Map(found.iter().flat_map(FoundCollection::listed).map(pair).collect()))
}

pub(crate) fn hkeys(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    let found = context.collection_for_reply(&arguments[1], Kind::Hash, |element| element.name.len())?;
    let elements = found.iter().flat_map(FoundCollection::listed);
    Ok(Value::Array(elements.map(|element| bulk(element.name)).collect()))
}

pub(crate) fn hvals(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    let found = context.collection_for_reply(&arguments[1], Kind::Hash, |element| element.value.len())?;
    let elements = found.iter().flat_map(FoundCollection::listed);
    Ok(Value::Array(elements.map(|element| bulk(element.value)).collect()))
}

pub(crate) fn hincrby(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    let increment = integer(&arguments[3])?;
    let mut hash = Edit::open(context, &arguments[1], Kind::Hash)?;
    let number = match hash.get(&arguments[2]) {
        Some(value) => parse_integer(value).ok_or(errors::HASH_NOT_INTEGER)?,
        None => 0,
    };
    let sum = number.checked_add(increment).ok_or(errors::OVERFLOW)?;
    hash.increase(arguments[2].clone(), Bytes::from(sum.to_string()), Decimal::from_integer(increment));
    hash.finish(context)?;
    Ok(Value::Integer(sum))
}

pub(crate) fn hincrbyfloat(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    let increment = Decimal::parse(&arguments[3]).ok_or(errors::NOT_FLOAT)?;
    if increment.to_f64().is_infinite() {
        return Err(errors::INFINITE_INCREMENT);
    }
    let mut hash = Edit::open(context, &arguments[1], Kind::Hash)?;
    let number = match hash.get(&arguments[2]) {
        Some(value) => Decimal::parse(value).ok_or(errors::HASH_NOT_FLOAT)?,
        None => Decimal::ZERO,
    };
    let sum = Bytes::from(number.add(increment).ok_or(errors::NAN_OR_INFINITY)?.print());
    hash.increase(arguments[2].clone(), sum.clone(), increment);
    hash.finish(context)?;
    Ok(Value::Bulk(sum))
}

pub(crate) fn hrandfield(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    let (count, with_values) = SampleSize::parse(&arguments[2..], Some("WITHVALUES"))?;
    let Some(found) = context.collection(&arguments[1], Kind::Hash)? else { return Ok(count.empty_reply()) };
    let bytes =
        |element: &Element<'_>| element.name.len() + if with_values { element.value.len() } else { 0 };
    let mut drawn = sample_for_reply(context, &found, count, bytes)?.into_iter();
    Ok(match (count, with_values) {
        (SampleSize::One, _) => drawn.next().map_or(Value::Null, |element| bulk(element.name)),
        (_, false) => Value::Array(drawn.map(|element| bulk(element.name)).collect()),
        (_, true) => Value::Pairs(drawn.map(|element| (bulk(element.name), bulk(element.value))).collect()),
    })
}

pub(crate) fn hscan(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    element_scan(context, arguments, Kind::Hash, |element, out| {
        out.push(bulk(element.name));
        out.push(bulk(element.value));
    })
}

fn bulk(bytes: &[u8]) -> Value {
    Value::Bulk(Bytes::copy_from_slice(bytes))
}
