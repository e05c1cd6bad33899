//! Command routing: the slots that a command touches, and how a command over several partitions is split and
//! its replies joined.
//!
//! Commands that can be split (see [`Spread`]) are atomic within each partition, but not across partitions.
//! They are not split if all keys are in one partition.
//!
//! An atomic command stays in one slot or group, unless all its groups are `raft` groups.

mod batch;
mod databases;

use bytes::Bytes;
use consort_resp::Value;
use smallvec::SmallVec;

pub use self::databases::{is_unaffected, unqualified};
use crate::commands::migrate::MigrateOptions;
pub use crate::commands::scan::ScanGeneration;
use crate::commands::{conflict, is_word, scan, sort, stream};
use crate::crdt::Conflict;
use crate::errors;
pub use crate::location::{KeyLocation, KeyLocator, cross_location_error, longest_prefix};
use crate::number::{parse_integer, splitmix64};
use crate::registry::{Command, Join, Keys, Kind, Spread, is_script_command};
use crate::slot::key_slot;

#[derive(Debug)]
pub enum Route {
    Server,
    Location(KeyLocation),
    /// Each part is a complete command for one group, as for `MGET` or `DEL`. Not atomic across partitions.
    Scatter {
        parts: Vec<Part>,
        gather: Gather,
    },
    /// Sent to every partition: `DBSIZE`, `FLUSHALL`, `KEYS`, `RANDOMKEY`.
    Every {
        gather: Gather,
    },
}

#[derive(Clone, Debug)]
pub struct Part {
    pub group: u32,
    /// The location of one of its keys.
    pub location: KeyLocation,
    pub arguments: Vec<Bytes>,
}

#[derive(Clone, Debug)]
pub enum Gather {
    Sum,
    AllOk,
    Concatenate,
    /// `MGET`: element `i` of the reply is element `order[i].1` of part `order[i].0`.
    Interleave {
        order: Vec<(u32, u32)>,
    },
    /// `RANDOMKEY`: picks one of the keys using the seed. If the keys are followed by each partition's
    /// `DBSIZE` in the same order, every key in the cluster is equally likely.
    PickOne {
        seed: u64,
    },
    /// `CONFLICTS LOG`: the newest entries of all groups.
    NewestConflicts {
        count: usize,
    },
}

impl Gather {
    /// If any part failed, returns the first error.
    pub fn join(&self, replies: Vec<Value>) -> Value {
        if let Some(error) = replies.iter().find(|reply| reply.is_error()) {
            return error.clone();
        }
        match self {
            Gather::Sum => Value::Integer(replies.iter().map(integer_of).sum()),
            Gather::AllOk => Value::OK,
            Gather::Concatenate => Value::Array(replies.into_iter().flat_map(elements_of).collect()),
            Gather::Interleave { order } => {
                let mut parts: Vec<Vec<Value>> = replies.into_iter().map(elements_of).collect();
                let element = |&(part, index): &(u32, u32)| {
                    let cell = parts.get_mut(part as usize).and_then(|part| part.get_mut(index as usize));
                    cell.map_or(Value::Null, |cell| std::mem::replace(cell, Value::Null))
                };
                Value::Array(order.iter().map(element).collect())
            }
            Gather::NewestConflicts { count } => {
                conflict::newest(replies.into_iter().flat_map(elements_of).collect(), *count)
            }
            Gather::PickOne { seed } => pick_one(replies, *seed),
        }
    }
}

fn pick_one(replies: Vec<Value>, seed: u64) -> Value {
    let (sizes, keys): (Vec<_>, Vec<_>) =
        replies.into_iter().partition(|reply| matches!(reply, Value::Integer(_)));
    let weight = |(index, key): (usize, &Value)| match key {
        Value::Null => 0,
        _ => sizes.get(index).map_or(1, integer_of).max(1) as u64,
    };
    let weights: Vec<u64> = keys.iter().enumerate().map(weight).collect();
    let Some(mut rank) = splitmix64(seed).checked_rem(weights.iter().sum()) else { return Value::Null };
    for (key, weight) in keys.into_iter().zip(weights) {
        match rank.checked_sub(weight) {
            Some(rest) => rank = rest,
            None => return key,
        }
    }
    Value::Null
}

fn integer_of(reply: &Value) -> i64 {
    match reply {
        Value::Integer(number) => *number,
        _ => 0,
    }
}

fn elements_of(reply: Value) -> Vec<Value> {
    match reply {
        Value::Array(elements) => elements,
        other => vec![other],
    }
}

/// A key command that names no key (`OBJECT HELP`) goes to slot 0, since any partition can answer it. Keys
/// that must share a slot must also be replicated together, or the error is `CROSSSLOT`.
pub fn route(
    command: &Command,
    arguments: &[Bytes],
    locator: &dyn KeyLocator,
    seed: u64,
) -> Result<Route, Value> {
    if command.kind == Kind::Server {
        return Ok(Route::Server);
    }
    match command.resolve(arguments).spread {
        Spread::Everywhere(_) if command.name.starts_with("conflicts") => {
            Ok(Route::Every { gather: Gather::NewestConflicts { count: conflict::log_count(arguments) } })
        }
        Spread::Everywhere(join) => Ok(Route::Every { gather: gather(join, Vec::new(), seed) }),
        Spread::Cursor => {
            let cursor = arguments
                .get(1)
                .map_or(Ok((KeyLocation::default(), 0)), |cursor| scan::parse_cursor(cursor))?;
            Ok(Route::Location(cursor.0))
        }
        Spread::OneSlot => common_location(command, arguments, locator)
            .map(|location| Route::Location(location.unwrap_or_default())),
        Spread::Parts(join) => scatter(command, arguments, locator, join, seed),
        Spread::Batch => batch::route(arguments, locator),
    }
}

/// Stored inline, because every command needs them and most have one key.
pub type ArgumentIndexes = SmallVec<[usize; 4]>;

#[inline]
pub fn keys_of(command: &Command, arguments: &[Bytes]) -> Result<ArgumentIndexes, Value> {
    match command.has_one_key() && arguments.len() > 1 {
        true => Ok(ArgumentIndexes::from_buf_and_len([1; 4], 1)),
        false => find_keys(command, arguments),
    }
}

fn find_keys(command: &Command, arguments: &[Bytes]) -> Result<ArgumentIndexes, Value> {
    let row = command.resolve(arguments);
    if row.streams {
        return Ok(stream::key_indexes(arguments).collect());
    }
    if row.kind == Kind::Server && row.name == "migrate" {
        return Ok(MigrateOptions::parse(arguments)?.keys.collect());
    }
    let Keys { first, last, step } = row.keys;
    let mut counted = counted_keys(row, arguments);
    if first == 0 {
        return Ok(counted);
    }
    let count = arguments.len() as i64;
    let last = if last < 0 { count + i64::from(last) } else { i64::from(last) };
    // If each key has several arguments, the last key must have all of them.
    let span = last - i64::from(first) + 1;
    if last >= count || span <= 0 || span % i64::from(step) != 0 && row.keys.last < 0 {
        return Err(errors::wrong_arity(row.name));
    }
    let mut keys: ArgumentIndexes = (first as usize..=last as usize).step_by(step as usize).collect();
    keys.append(&mut counted);
    keys.extend(stored_key(row, arguments));
    Ok(keys)
}

/// `None` if the command may read any key of its group.
pub fn keys_read(command: &Command, arguments: &[Bytes]) -> Option<ArgumentIndexes> {
    let reads_others = command.names_databases
        || !sort::key_prefixes(command.name, arguments).is_empty()
        || is_script_command(command);
    keys_of(command, arguments).ok().filter(|keys| !keys.is_empty() && !reads_others)
}

/// The argument itself, or the key within a conflict id.
pub fn key_at<'a>(command: &Command, arguments: &'a [Bytes], index: usize) -> &'a [u8] {
    let named = &arguments[index][..];
    if command.name == "conflicts" { Conflict::key_of_id(named).unwrap_or(named) } else { named }
}

/// The key that a command stores, if its value depends on the order of ties, which Redis leaves open. `name`
/// is in lower case.
pub fn ambiguous_key<'a>(name: &str, arguments: &'a [Bytes]) -> Option<&'a Bytes> {
    let has = |word| arguments.iter().skip(2).any(|option| is_word(option, word));
    let nth = match name {
        "sort" if has("by") && has("alpha") => 1,
        "georadius" | "georadiusbymember" if has("count") => 1,
        "geosearchstore" if has("count") => 0,
        _ => return None,
    };
    let keys = keys_of(Command::lookup(name.as_bytes())?, arguments).ok()?;
    arguments.get(keys.into_iter().nth(nth)?)
}

/// The last `STORE` wins. Arguments of other options are skipped even if they read `STORE`.
fn stored_key(row: &Command, arguments: &[Bytes]) -> Option<usize> {
    let (mut at, mut stored) = (row.stores as usize, None);
    while let Some(word) = arguments.get(at).filter(|_| row.stores > 0) {
        let is_word = |name: &str| word.eq_ignore_ascii_case(name.as_bytes());
        at += match () {
            () if is_word("LIMIT") => 3,
            () if is_word("BY") || is_word("GET") || is_word("COUNT") => 2,
            () if is_word("STORE") || is_word("STOREDIST") => {
                stored = Some(at + 1);
                2
            }
            () => 1,
        };
    }
    stored.filter(|stored| *stored < arguments.len())
}

/// Empty if the `numkeys` argument is invalid or too large, which the handler reports.
fn counted_keys(row: &Command, arguments: &[Bytes]) -> ArgumentIndexes {
    let at = row.numkeys as usize;
    let number = arguments.get(at).filter(|_| at > 0).and_then(|number| parse_integer(number));
    let step = row.numkeys_step as usize;
    let after = at + 1..arguments.len();
    match number.and_then(|number| usize::try_from(number).ok()) {
        Some(count) if count <= after.len() / step => after.step_by(step).take(count).collect(),
        _ => ArgumentIndexes::new(),
    }
}

/// `None` if the command names no keys, `CROSSSLOT` if their slots differ.
pub fn common_slot(command: &Command, arguments: &[Bytes]) -> Result<Option<u16>, Value> {
    let mut slots = keys_of(command, arguments)?.into_iter().map(|index| key_slot(&arguments[index]));
    let Some(first) = slots.next() else { return Ok(None) };
    if slots.all(|slot| slot == first) { Ok(Some(first)) } else { Err(errors::CROSS_SLOT) }
}

/// `None` if the command names no keys, `CROSSSLOT` if their locations differ.
pub fn common_location(
    command: &Command,
    arguments: &[Bytes],
    locator: &dyn KeyLocator,
) -> Result<Option<KeyLocation>, Value> {
    let keys = keys_of(command, arguments)?.into_iter();
    let mut all = keys.map(|index| locator.location_of(key_at(command, arguments, index)));
    let Some(first) = all.next() else { return Ok(None) };
    if let Some(other) = all.find(|other| *other != first) {
        // Another keyspace is reported first, because the remedy for another slot would not be enough.
        let separate = [other].into_iter().chain(all).find(|other| other.keyspace != first.keyspace);
        return Err(cross_location_error(first, separate.unwrap_or(other), locator));
    }
    let prefixes = sort::key_prefixes(command.name, arguments);
    match prefixes.iter().all(|prefix| locator.location_of_prefix(prefix) == Some(first)) {
        true => Ok(Some(first)),
        false => Err(errors::SORT_CROSS_SLOT),
    }
}

pub fn scan_cursor(location: KeyLocation) -> u64 {
    scan::cursor_of_location(location)
}

/// The `COUNT` of a `SCAN`, or the error in its options.
pub fn scan_count(arguments: &[Bytes]) -> Result<usize, Value> {
    scan::count_of(arguments)
}

/// For `COMMAND GETKEYS`.
pub fn get_keys(arguments: &[Bytes]) -> Result<Vec<Bytes>, Value> {
    let command = arguments.first().and_then(|name| Command::lookup(name));
    let command = command.ok_or(Value::Error("ERR Invalid command specified".into()))?;
    if !command.resolve(arguments).has_keys() {
        return Err(errors::NO_KEYS);
    }
    let invalid = |_| Value::Error("ERR Invalid number of arguments specified for command".into());
    command.check_arity(arguments).map_err(invalid)?;
    let keys = keys_of(command, arguments).map_err(invalid)?;
    Ok(keys.into_iter().map(|index| arguments[index].clone()).collect())
}

fn scatter(
    command: &Command,
    arguments: &[Bytes],
    locator: &dyn KeyLocator,
    join: Join,
    seed: u64,
) -> Result<Route, Value> {
    let keys = keys_of(command, arguments)?;
    let mut locations = keys.iter().map(|index| locator.location_of(&arguments[*index]));
    if let Some(first) = locations.next()
        && locations.all(|other| other == first || locator.group_of(other) == locator.group_of(first))
    {
        return Ok(Route::Location(first));
    }
    let step = command.keys.step as usize;
    let mut parts: Vec<Part> = Vec::new();
    let mut order = Vec::with_capacity(keys.len());
    for index in keys {
        let location = locator.location_of(&arguments[index]);
        let group = locator.group_of(location);
        let number = parts.iter().position(|part| part.group == group).unwrap_or_else(|| {
            parts.push(Part { group, location, arguments: vec![arguments[0].clone()] });
            parts.len() - 1
        });
        let part = &mut parts[number].arguments;
        order.push((number as u32, ((part.len() - 1) / step) as u32));
        part.extend_from_slice(&arguments[index..index + step]);
    }
    Ok(Route::Scatter { parts, gather: gather(join, order, seed) })
}

fn gather(join: Join, order: Vec<(u32, u32)>, seed: u64) -> Gather {
    match join {
        Join::Sum => Gather::Sum,
        Join::AllOk => Gather::AllOk,
        Join::Concatenate => Gather::Concatenate,
        Join::Interleave => Gather::Interleave { order },
        Join::PickOne => Gather::PickOne { seed },
    }
}

#[cfg(test)]
mod tests;
