//! Set commands.

use std::collections::BTreeSet;

use bytes::Bytes;
use consort_resp::Value;
use hashbrown::HashTable;
use xxhash_rust::xxh3::xxh3_64;

use super::edit::{Edit, store, try_rewrite};
use super::random::{SampleSize, sample, sample_for_reply, shuffled};
use super::repeated_keys::distinct;
use super::scan::element_scan;
use super::{integer, is_word};
use crate::collection::selector::seeded_hash;
use crate::collection::{Criterion, Element, Kind, Selector, compact};
use crate::context::Context;
use crate::errors;
use crate::number::parse_integer;
use crate::view::{FoundCollection, sort_leading_integers};

type Result<T = Value> = std::result::Result<T, Value>;

pub(crate) fn sadd(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    let mut set = Edit::open(context, &arguments[1], Kind::Set)?;
    let new = arguments[2..].iter().filter(|member| set.set((*member).clone(), Bytes::new())).count();
    set.finish(context)?;
    Ok(Value::Integer(new as i64))
}

pub(crate) fn srem(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    let mut set = Edit::open(context, &arguments[1], Kind::Set)?;
    let removed = arguments[2..].iter().filter(|member| set.remove((*member).clone())).count();
    if removed > 0 {
        set.finish(context)?;
    }
    Ok(Value::Integer(removed as i64))
}

pub(crate) fn sismember(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    let found = context.collection(&arguments[1], Kind::Set)?;
    Ok(Value::Integer(found.is_some_and(|found| found.contains(&arguments[2])).into()))
}

pub(crate) fn smismember(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    let found = context.collection(&arguments[1], Kind::Set)?;
    let is_member = |member: &Bytes| found.as_ref().is_some_and(|found| found.contains(member));
    Ok(Value::Array(arguments[2..].iter().map(|member| Value::Integer(is_member(member).into())).collect()))
}

pub(crate) fn scard(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    let found = context.collection(&arguments[1], Kind::Set)?;
    Ok(Value::Integer(found.map_or(0, |found| found.len()) as i64))
}

pub(crate) fn smembers(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    let found = context.collection_for_reply(&arguments[1], Kind::Set, |element| element.name.len())?;
    Ok(Value::Set(found.iter().flat_map(FoundCollection::listed).map(member).collect()))
}

pub(crate) fn spop(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    let count = match &arguments[2..] {
        [] => SampleSize::One,
        [count] => match parse_integer(count).map(u64::try_from) {
            Some(Ok(count)) => SampleSize::Distinct(count),
            _ => return Err(errors::MUST_BE_POSITIVE),
        },
        _ => return Err(errors::SYNTAX),
    };
    let mut set = Edit::open(context, &arguments[1], Kind::Set)?;
    let Some(found) = set.found() else {
        return Ok(if count == SampleSize::One { Value::Null } else { Value::Set(Vec::new()) });
    };
    if let SampleSize::Distinct(count) = count
        && let count = count.min(found.len() as u64) as usize
        && set.is_large_removal(count, count * (found.bytes() / found.len().max(1)))
    {
        return pop_many(context, set, count);
    }
    if let SampleSize::Distinct(count) = count
        && (found.len() as u64 / 2 + 1..found.len() as u64).contains(&count)
    {
        let all = shuffled(found, count, context.seed);
        let (drawn, rest) = all.split_at(count as usize);
        let mut rest = rest.to_vec();
        if all.len() <= compact::MAX_ELEMENTS {
            let names = BTreeSet::from_iter(rest.iter().map(|element| element.name));
            rest = found.listed().filter(|element| names.contains(element.name)).collect();
        }
        if try_rewrite(context, &arguments[1], found, drawn.len(), rest.into_iter()) {
            return Ok(Value::Set(drawn.iter().copied().map(member).collect()));
        }
    }
    let drawn = sample(found, count, context.seed);
    context.reserve(drawn.iter().map(|element| element.name.len()))?;
    drawn.iter().for_each(|element| set.remove_existing(element.name, element.value, None));
    if !drawn.is_empty() {
        set.finish(context)?;
    }
    let mut members = drawn.into_iter().map(member);
    Ok(if count == SampleSize::One {
        members.next().unwrap_or(Value::Null)
    } else {
        Value::Set(members.collect())
    })
}

/// Pops the first `count` members of a random order, which a selector can describe.
fn pop_many(context: &mut Context<'_>, mut set: Edit<'_, '_>, count: usize) -> Result {
    let seed = context.seed.to_le_bytes();
    let elements = || set.found().into_iter().flat_map(FoundCollection::elements);
    let mut hashes: Vec<_> = elements().map(|element| seeded_hash(element.name, &seed)).collect();
    let (_, last, _) = hashes.select_nth_unstable(count - 1);
    let selector = Selector { operand: &seed, ..Selector::new(Kind::Set, Criterion::Hash, [&[], &last[..]]) };
    let drawn: Vec<_> = elements().filter(|element| selector.selects(*element)).collect();
    context.reserve(drawn.iter().map(|element| element.name.len()))?;
    set.remove_selected(drawn.len(), &selector);
    set.finish(context)?;
    Ok(Value::Set(drawn.into_iter().map(member).collect()))
}

pub(crate) fn srandmember(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    if arguments.len() > 3 {
        return Err(errors::SYNTAX);
    }
    let (count, _) = SampleSize::parse(&arguments[2..], None)?;
    let Some(found) = context.collection(&arguments[1], Kind::Set)? else { return Ok(count.empty_reply()) };
    let drawn = sample_for_reply(context, &found, count, |element| element.name.len())?;
    let mut members = drawn.into_iter().map(member);
    Ok(if count == SampleSize::One {
        members.next().unwrap_or(Value::Null)
    } else {
        Value::Array(members.collect())
    })
}

pub(crate) fn smove(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    let (from, to, member) = (&arguments[1], &arguments[2], &arguments[3]);
    let mut source = Edit::open(context, from, Kind::Set)?;
    if source.found().is_none() {
        return Ok(Value::Integer(0));
    }
    let mut target = Edit::open(context, to, Kind::Set)?;
    if from == to {
        return Ok(Value::Integer(source.get(member).is_some().into()));
    }
    if !source.remove(member.clone()) {
        return Ok(Value::Integer(0));
    }
    source.finish(context)?;
    target.set(member.clone(), Bytes::new());
    target.finish(context)?;
    Ok(Value::Integer(1))
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum SetOp {
    Union,
    Intersection,
    Difference,
}

pub(crate) fn sunion(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    combine_sets(context, &arguments[1..], SetOp::Union).and_then(|members| set_reply(context, members))
}

pub(crate) fn sinter(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    combine_sets(context, &arguments[1..], SetOp::Intersection)
        .and_then(|members| set_reply(context, members))
}

pub(crate) fn sdiff(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    combine_sets(context, &arguments[1..], SetOp::Difference).and_then(|members| set_reply(context, members))
}

pub(crate) fn sunionstore(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    store_sets(context, arguments, SetOp::Union)
}

pub(crate) fn sinterstore(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    store_sets(context, arguments, SetOp::Intersection)
}

pub(crate) fn sdiffstore(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    store_sets(context, arguments, SetOp::Difference)
}

pub(crate) fn sintercard(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    let count = match integer(&arguments[1]).map(usize::try_from) {
        Ok(Ok(count)) if count > 0 => count,
        _ => return Err(errors::NUMKEYS_POSITIVE),
    };
    let Some(keys) = arguments.get(2..2 + count) else { return Err(errors::TOO_MANY_KEYS) };
    let mut limit = usize::MAX;
    for option in arguments[2 + count..].chunks(2) {
        match option {
            [word, number] if is_word(word, "LIMIT") => {
                limit = integer(number)
                    .ok()
                    .and_then(|number| usize::try_from(number).ok())
                    .ok_or(errors::LIMIT_NEGATIVE)?;
            }
            _ => return Err(errors::SYNTAX),
        }
    }
    let found = combine_sets(context, keys, SetOp::Intersection)?.len();
    Ok(Value::Integer(if limit == 0 { found } else { found.min(limit) } as i64))
}

pub(crate) fn sscan(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    element_scan(context, arguments, Kind::Set, |element, out| out.push(member(element)))
}

fn store_sets(context: &mut Context<'_>, arguments: &[Bytes], op: SetOp) -> Result {
    let members = combine_sets(context, &arguments[2..], op)?;
    let elements = members.iter().map(|name| Element { name, value: b"" });
    store(context, &arguments[1], Kind::Set, elements)?;
    Ok(Value::Integer(members.len() as i64))
}

/// From small sets the result has the order in which Redis builds it. Otherwise it is sorted, because the
/// order of a large set differs between its copies.
fn combine_sets<'a>(context: &mut Context<'a>, keys: &[Bytes], op: SetOp) -> Result<Vec<&'a [u8]>> {
    let mut sets = Vec::with_capacity(keys.len());
    let (first, others) = keys.split_at(keys.len().min(1));
    for key in first.iter().chain(distinct(others)) {
        let set = context.collection(key, Kind::Set)?;
        if set.is_some() || sets.is_empty() || op == SetOp::Intersection {
            let len =
                context.original_len(key).unwrap_or_else(|| set.as_ref().map_or(0, FoundCollection::len));
            sets.push((len, set));
        }
    }
    if op == SetOp::Intersection {
        // Start from the smallest set, so that its size bounds the cost.
        sets.sort_by_key(|(len, _)| *len);
    }
    let (sources, others) = sets.split_at(if op == SetOp::Union { sets.len() } else { first.len() });
    let is_large = sources.iter().any(|(len, _)| *len > compact::MAX_ELEMENTS);
    let elements = if is_large { FoundCollection::elements } else { FoundCollection::listed };
    let names = sources.iter().flat_map(|(_, set)| set).flat_map(elements).map(|element| element.name);
    let mut members = Vec::from_iter(names.filter(|name| {
        others
            .iter()
            .all(|(_, set)| set.as_ref().is_some_and(|set| set.contains(name)) == (op == SetOp::Intersection))
    }));
    if is_large {
        members.sort_unstable();
        members.dedup();
    } else if op == SetOp::Union {
        let (mut seen, hash) = (HashTable::with_capacity(members.len()), |name: &&[u8]| xxh3_64(name));
        members.retain(|name| {
            let len = seen.len();
            seen.entry(hash(name), |other| other == name, hash).or_insert(*name);
            seen.len() > len
        });
    }
    if members.len() <= compact::MAX_ELEMENTS && op != SetOp::Intersection {
        sort_leading_integers(&mut members, |name| *name);
    }
    Ok(members)
}

fn set_reply(context: &Context<'_>, members: Vec<&[u8]>) -> Result {
    context.reserve(members.iter().map(|name| name.len()))?;
    Ok(Value::Set(members.into_iter().map(|name| Value::Bulk(Bytes::copy_from_slice(name))).collect()))
}

fn member(element: Element<'_>) -> Value {
    Value::Bulk(Bytes::copy_from_slice(element.name))
}
