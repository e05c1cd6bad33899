//! Commands on all keys, such as `KEYS` and `FLUSHDB`, within transactions and scripts. The usual handlers of
//! the reads see only the applied table, but these must also see pending writes and their own.

use std::collections::BTreeSet;

use bytes::Bytes;
use consort_resp::Value;

use crate::commands::scan;
use crate::context::{Context, Handler};
use crate::database::{self, Selection};
use crate::glob::Pattern;
use crate::number::splitmix64;

/// The handler of such a command, and the prefix of all the keys that it can list.
pub(crate) fn handler_of<'a>(name: &str, arguments: &'a [Bytes]) -> Option<(Handler, &'a [u8])> {
    let (handler, pattern): (Handler, _) = match name {
        "keys" => (keys, Some(&arguments[1])),
        "scan" => (scan, option(arguments, "MATCH")),
        "dbsize" => (dbsize, None),
        "randomkey" => (random_key, None),
        "flushdb" => (super::keyspace::flushdb, None),
        "flushall" => (super::keyspace::flushall, None),
        _ => return None,
    };
    let literal = pattern.and_then(|pattern| pattern.split(|byte| b"*?[\\".contains(byte)).next());
    Some((handler, literal.unwrap_or_default()))
}

/// For a command on all keys that a transaction may hold: the prefix of the keys that it concerns.
pub fn listed_prefix<'a>(name: &str, arguments: &'a [Bytes]) -> Option<&'a [u8]> {
    handler_of(name, arguments).map(|(_, prefix)| prefix)
}

/// An option of `SCAN`; the last one counts.
fn option<'a>(arguments: &'a [Bytes], name: &str) -> Option<&'a Bytes> {
    arguments[2..]
        .chunks_exact(2)
        .rfind(|pair| pair[0].eq_ignore_ascii_case(name.as_bytes()))
        .map(|pair| &pair[1])
}

fn keys(context: &mut Context<'_>, arguments: &[Bytes]) -> Result<Value, Value> {
    let keys = all(context, arguments, Some(&Pattern::parse(&arguments[1])?));
    Ok(Value::Array(keys.iter().map(name).collect()))
}

/// Corrects the table's count for the keys that have pending writes or have expired.
fn dbsize(context: &mut Context<'_>, arguments: &[Bytes]) -> Result<Value, Value> {
    let Some(table) = context.ordered().filter(|_| !context.has_pending_flush()) else {
        return Ok(Value::Integer(all(context, arguments, None).len() as i64));
    };
    let selected = Selection::of(arguments).database;
    let uncertain =
        context.pending_keys().map(Bytes::copy_from_slice).chain(table.expired(context.now_ms, usize::MAX));
    let uncertain: BTreeSet<Bytes> = uncertain.filter(|key| is_selected(key, selected, None)).collect();
    let correction =
        |key: &Bytes| i64::from(context.find(key).is_some()) - i64::from(table.get(key).is_some());
    Ok(Value::Integer(uncertain.iter().map(correction).sum::<i64>() + context.key_count(selected) as i64))
}

/// Draws from the applied and pending keys, and lists all keys only if few of those exist.
fn random_key(context: &mut Context<'_>, arguments: &[Bytes]) -> Result<Value, Value> {
    let (selected, seed) = (Selection::of(arguments).database, splitmix64(context.seed));
    let pending = Vec::from_iter(context.pending_keys().collect::<BTreeSet<_>>());
    let candidates = (pending.len() + context.key_count(database::ALL)).max(1) as u64;
    for draw in 0..scan::MAX_DRAWS {
        let rank = splitmix64(seed.wrapping_add(draw)) % candidates;
        let applied =
            || Some(context.key_at_rank(rank)?.key).filter(|key| pending.binary_search(key).is_err());
        let drawn = pending.get(rank as usize).copied().or_else(applied).map(Bytes::copy_from_slice);
        if let Some(key) = drawn.filter(|key| {
            is_selected(key, selected, None) && !context.is_hidden(key) && context.find(key).is_some()
        }) {
            return Ok(name(&key));
        }
    }
    let keys = all(context, arguments, None);
    let rank = splitmix64(context.seed).checked_rem(keys.len() as u64);
    Ok(rank.map_or(Value::Null, |rank| name(&keys[rank as usize])))
}

/// Pending keys come with the first page, because they may be applied behind the cursor before the next call.
fn scan(context: &mut Context<'_>, arguments: &[Bytes]) -> Result<Value, Value> {
    let mut reply = scan::scan(context, arguments)?;
    let Value::Array(parts) = &mut reply else { return Ok(reply) };
    let Some(Value::Array(page)) = parts.last_mut() else { return Ok(reply) };
    let selected = Selection::of(arguments).database;
    let mut keys: BTreeSet<Bytes> = (page.iter())
        .filter_map(
            |name| if let Value::Bulk(name) = name { Some(database::stored(selected, name)) } else { None },
        )
        .collect();
    if arguments[1].iter().all(|digit| *digit == b'0') {
        let pattern = option(arguments, "MATCH").map(|pattern| Pattern::parse(pattern)).transpose()?;
        let pending = context.pending_keys().filter(|key| is_selected(key, selected, pattern.as_ref()));
        keys.extend(pending.map(Bytes::copy_from_slice));
    }
    let wanted = option(arguments, "TYPE");
    let has_type = |actual: &str| wanted.is_none_or(|wanted| wanted.eq_ignore_ascii_case(actual.as_bytes()));
    keys.retain(|key| {
        !context.is_hidden(key) && context.find(key).is_some_and(|found| has_type(found.type_name()))
    });
    *page = keys.iter().map(name).collect();
    Ok(reply)
}

/// The stored names of the matching keys of the selected database.
fn all(context: &mut Context<'_>, arguments: &[Bytes], pattern: Option<&Pattern>) -> Vec<Bytes> {
    let selected = Selection::of(arguments).database;
    let pending: BTreeSet<&[u8]> = context.pending_keys().collect();
    let applied = context.keys_in(selected).map(|key| key.key).filter(|key| !pending.contains(key));
    let matching = applied.chain(pending.iter().copied()).filter(|key| is_selected(key, selected, pattern));
    matching
        .map(Bytes::copy_from_slice)
        .filter(|key| !context.is_hidden(key) && context.find(key).is_some())
        .collect()
}

fn is_selected(key: &[u8], selected: u16, pattern: Option<&Pattern>) -> bool {
    database::number_of(key) == selected
        && pattern.is_none_or(|pattern| pattern.matches(database::name_of(key)))
}

fn name(key: &Bytes) -> Value {
    Value::Bulk(database::shared_name_of(key))
}
