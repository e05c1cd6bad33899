//! `SIBLINGS`, `RESOLVE` and `CONFLICTS`, which handle concurrently written values, and `RIGHTS`, which shows
//! a bounded counter's escrow.

use bytes::Bytes;
use consort_resp::Value;
use xxhash_rust::xxh3::xxh3_64;

use super::{integer, is_word};
use crate::collection::{Field, score};
use crate::context::Context;
use crate::crdt::patch::{Effect, PatchSet, Span};
use crate::crdt::view::value_of;
use crate::crdt::{Conflict, CrdtKind, Dot, Element, HybridTime, MergedTable, Rule, Version, bounded};
use crate::database::{self, Selection, shared_name_of};
use crate::errors;
use crate::view::Found;

const NOT_MERGED: Value = Value::Error(std::borrow::Cow::Borrowed(
    "ERR no value of this keyspace has siblings: only multi-primary and leaderless keyspaces allow concurrent \
     writes",
));
const CHANGED: Value = Value::Error(std::borrow::Cow::Borrowed(
    "CONFLICT the value has been written since its siblings were read, nothing was done: read them again",
));

fn element_name(arguments: &[Bytes], field: usize) -> (CrdtKind, Bytes) {
    match arguments.get(field) {
        Some(field) => (CrdtKind::Hash, field.clone()),
        None => (CrdtKind::String, Bytes::new()),
    }
}

/// An element and the patches over it. It is absent if the key or the field has expired.
fn live_element<'a>(
    context: &Context<'a>,
    found: Option<&Found<'_>>,
    key: &[u8],
    (crdt_kind, name): (CrdtKind, &[u8]),
) -> Result<(Element, Option<PatchSet<'a>>), Value> {
    let table = context.merged_for(key).ok_or(NOT_MERGED)?;
    let element = table.element(key, crdt_kind, name);
    Ok(match found {
        Some(Found::Collection(hash)) if hash.is_hidden(name) => Default::default(),
        Some(_) if crdt_kind == CrdtKind::String => (element, table.patches(key)),
        Some(_) => {
            let cutoff =
                table.field_lifetime(key, name, context.now_ms()).and_then(|lifetime| lifetime.cutoff);
            (cutoff.map(|cutoff| cutoff.remainder(&element, false)).unwrap_or(element), None)
        }
        None => Default::default(),
    })
}

/// The versions that clients have written, and the visible one.
fn written(element: &Element) -> impl Iterator<Item = &Version> {
    element
        .versions()
        .iter()
        .filter(|version| version.rule != Rule::Base || element.winner() == Some(version))
}

/// The causal context of an element: the writes that make up its current value. Patches lose their dots when
/// they are folded, so a hash of the result stands for them.
fn context_of(element: &Element, patches: Option<PatchSet<'_>>) -> String {
    let is_patched = patches.is_some() || element.winner().is_some_and(|winner| winner.revision > 0);
    let hash = is_patched.then(|| format!("{:x}", xxh3_64(&shown(CrdtKind::String, element, patches))));
    let versions = written(element).map(|version| format!("{}-{}", version.dot.origin, version.dot.counter));
    let parts = element.observed().into_iter().map(|seen| format!("{}+{}", seen.origin, seen.last));
    let all: Vec<String> = versions.chain(parts).chain(hash).collect();
    if all.is_empty() { "-".into() } else { all.join(",") }
}

fn shown(crdt_kind: CrdtKind, element: &Element, patches: Option<PatchSet<'_>>) -> Vec<u8> {
    let base = value_of(crdt_kind, element).unwrap_or_default();
    patches.map(|patches| patches.whole(&base)).unwrap_or(base)
}

fn stamp(dot: Dot, time: HybridTime) -> [(Value, Value); 4] {
    let number = |number: u64| Value::Integer(number as i64);
    [
        (Value::bulk("origin"), number(dot.origin)),
        (Value::bulk("number"), number(dot.counter)),
        (Value::bulk("time-ms"), number(time.ms)),
        (Value::bulk("logical"), number(u64::from(time.logical))),
    ]
}

/// `SIBLINGS key [field]`: returns the context and each value with its stamp, the visible value first. Values
/// include increments, as in `GET`; the context covers those too, so `RESOLVE` replaces them.
pub(crate) fn siblings(context: &mut Context<'_>, arguments: &[Bytes]) -> Result<Value, Value> {
    let (crdt_kind, name) = element_name(arguments, 2);
    let found = context.find(&arguments[1]);
    let (element, patches) = live_element(context, found.as_ref(), &arguments[1], (crdt_kind, &name))?;
    let mut versions = Vec::from_iter(written(&element));
    versions.sort_by_key(|version| {
        std::cmp::Reverse((element.winner() == Some(version), version.time, version.dot))
    });
    let entry = |value: Vec<u8>, written: Option<(Dot, HybridTime)>| {
        let stamp = written.into_iter().flat_map(|(dot, time)| stamp(dot, time));
        Value::Map([(Value::bulk("value"), Value::Bulk(value.into()))].into_iter().chain(stamp).collect())
    };
    let with_stamp = |version: &Version| {
        entry(shown(crdt_kind, &element.with_only(version), patches), Some((version.dot, version.time)))
    };
    let mut values: Vec<Value> = versions.into_iter().map(with_stamp).collect();
    if values.is_empty() && (element.has_contributions() || patches.is_some()) {
        // The value was never set and consists only of increments or patches.
        values.push(entry(shown(crdt_kind, &element, patches), None));
    }
    for patch in patches.into_iter().flat_map(PatchSet::iter) {
        for sibling in patch.siblings() {
            let mut value = shown(crdt_kind, &element, patches);
            context.reserve([value.len()])?;
            patch.span.assign(sibling.value, &mut value, 0);
            values.push(entry(value, Some((sibling.dot, sibling.time))));
        }
    }
    Ok(Value::Map(vec![
        (Value::bulk("context"), Value::bulk(context_of(&element, patches))),
        (Value::bulk("values"), Value::Array(values)),
    ]))
}

/// `RIGHTS key`: returns the amount that each replica may subtract from the counter, by replica id.
pub(crate) fn rights(context: &mut Context<'_>, arguments: &[Bytes]) -> Result<Value, Value> {
    let table = context.merged().ok_or(Value::Error(std::borrow::Cow::Borrowed(
        "ERR the counters of this keyspace have no escrow: only multi-primary keyspaces with COUNTERS \
         bounded use it",
    )))?;
    let all = bounded::escrow(&arguments[1], table).into_iter();
    let all =
        all.map(|(origin, rights)| (Value::Integer(origin as i64), Value::bulk(bounded::print(rights))));
    Ok(Value::Map(all.collect()))
}

/// `RESOLVE key context value [field]`: replaces all siblings covered by the context with the value.
pub(crate) fn resolve(context: &mut Context<'_>, arguments: &[Bytes]) -> Result<Value, Value> {
    let (key, seen, value) = (&arguments[1], &arguments[2], &arguments[3]);
    let (crdt_kind, name) = element_name(arguments, 4);
    let found = context.find(key);
    let (element, patches) = live_element(context, found.as_ref(), key, (crdt_kind, &name))?;
    if context_of(&element, patches).as_bytes() != &seen[..] {
        return Err(CHANGED);
    }
    put(context, found, key, crdt_kind, &name, value)?;
    Ok(Value::OK)
}

/// Overwrites a value, preserving the expiry of the key and the field.
fn put(
    context: &mut Context<'_>,
    found: Option<Found<'_>>,
    key: &Bytes,
    crdt_kind: CrdtKind,
    name: &[u8],
    value: &[u8],
) -> Result<(), Value> {
    let expire_at_ms = found.as_ref().and_then(Found::expire_at_ms);
    match (crdt_kind, found) {
        (CrdtKind::String, None | Some(Found::String(_))) => context.set(key, value, expire_at_ms),
        (CrdtKind::Patch, _) => {
            let span = Span::from_name(name)
                .filter(|span| span.effect == Effect::Assign)
                .ok_or(errors::WRONG_TYPE)?;
            let range = span.bytes();
            let mut bytes =
                context.string(key)?.map(|found| found.read(range.clone()).into_owned()).unwrap_or_default();
            bytes.resize((range.end - range.start) as usize, 0);
            span.assign(value, &mut bytes, range.start);
            context.intend_bits([span]);
            context.set_range(key, range.start, &bytes);
        }
        (_, found) => {
            let kind = crdt_kind.kind().ok_or(errors::WRONG_TYPE)?;
            if matches!(&found, Some(Found::String(_)))
                || matches!(&found, Some(Found::Collection(found)) if found.kind != kind)
            {
                return Err(errors::WRONG_TYPE);
            }
            let before = match &found {
                Some(Found::Collection(found)) => found.field(name),
                _ => None,
            };
            let expire_at_ms = before.and_then(|before| before.expire_at_ms);
            context.set_element(key, kind, Field { name, value, expire_at_ms }, before.is_none());
        }
    }
    Ok(())
}

/// `CONFLICTS LOG [prefix] [COUNT count]` and `CONFLICTS RESTORE id`.
pub(crate) fn conflicts(context: &mut Context<'_>, arguments: &[Bytes]) -> Result<Value, Value> {
    if is_word(&arguments[1], "LOG") {
        return log(context, Selection::of(arguments).database, &arguments[2..]);
    }
    if !is_word(&arguments[1], "RESTORE") {
        return Err(errors::SYNTAX);
    }
    let table = context.merged().ok_or(NOT_MERGED)?;
    let id = &arguments[2];
    let Some(conflict) = table.conflicts().iter().find(|conflict| conflict.id() == *id) else {
        return Err(Value::error("ERR this replica has no conflict with this id: see CONFLICTS LOG"));
    };
    let Conflict { key, crdt_kind, name, lost, .. } = conflict.clone();
    let found = context.find(&key);
    put(context, found, &key, crdt_kind, &name, &lost.value)?;
    Ok(Value::OK)
}

/// For access control: the key prefix that `CONFLICTS LOG` would reveal. `name` includes the subcommand.
pub fn conflicts_prefix(name: &str, arguments: &[Bytes]) -> Option<Bytes> {
    let rest = arguments.get(2..).filter(|_| name == "conflicts|log")?;
    Some(parse_log(rest).map_or(Bytes::new(), |(prefix, _)| prefix))
}

fn parse_log(rest: &[Bytes]) -> Result<(Bytes, i64), Value> {
    Ok(match rest {
        [] => (Bytes::new(), 100),
        [prefix] => (prefix.clone(), 100),
        [word, count] if is_word(word, "COUNT") => (Bytes::new(), integer(count)?),
        [prefix, word, count] if is_word(word, "COUNT") => (prefix.clone(), integer(count)?),
        _ => return Err(errors::SYNTAX),
    })
}

fn log(context: &mut Context<'_>, selected: u16, rest: &[Bytes]) -> Result<Value, Value> {
    let (prefix, count) = parse_log(rest)?;
    let count = usize::try_from(count).map_err(|_| errors::SYNTAX)?;
    let Some(table) = context.merged() else { return Ok(Value::Array(Vec::new())) };
    let matching = table.conflicts().iter().rev().filter(|conflict| {
        let (number, name) = database::split(&conflict.key);
        number == selected && name.starts_with(&prefix)
    });
    let mut matching: Vec<&Conflict> = matching.collect();
    matching.sort_by_key(|conflict| std::cmp::Reverse(conflict.won_by.1));
    Ok(Value::Array(matching.into_iter().take(count).map(|conflict| entry(table, conflict)).collect()))
}

/// The number of entries that a `CONFLICTS LOG` asks for. Each group refuses invalid arguments itself.
pub(crate) fn log_count(arguments: &[Bytes]) -> usize {
    let parsed = arguments.get(2..).and_then(|rest| parse_log(rest).ok());
    parsed.and_then(|(_, count)| count.try_into().ok()).unwrap_or(0)
}

/// Joins the entries of several groups' logs, ordered by the time of the winning write.
pub(crate) fn newest(mut entries: Vec<Value>, count: usize) -> Value {
    fn field<'a>(map: &'a Value, name: &'static str) -> Option<&'a Value> {
        let Value::Map(fields) = map else { return None };
        fields.iter().find(|(key, _)| *key == Value::bulk(name)).map(|(_, value)| value)
    }
    entries.sort_by_cached_key(|entry| {
        std::cmp::Reverse(["time-ms", "logical"].map(|name| match field(field(entry, "by")?, name)? {
            Value::Integer(number) => Some(*number),
            _ => None,
        }))
    });
    entries.truncate(count);
    Value::Array(entries)
}

fn entry(table: &MergedTable, conflict: &Conflict) -> Value {
    let value = match conflict.crdt_kind {
        CrdtKind::SortedSet => Value::Double(score::decode(&conflict.lost.value)),
        _ => Value::Bulk(conflict.lost.value.clone()),
    };
    let element = table.element(&conflict.key, conflict.crdt_kind, &conflict.name);
    let is_sibling = element.versions().iter().any(|version| version.dot == conflict.lost.dot);
    let mut entry = vec![
        (Value::bulk("id"), Value::Bulk(shared_name_of(&conflict.id()))),
        (Value::bulk("key"), Value::Bulk(shared_name_of(&conflict.key))),
        (Value::bulk("element"), Value::Bulk(conflict.element())),
        (Value::bulk("rule"), Value::bulk("last-write-wins")),
        (Value::bulk("lost"), value),
    ];
    entry.extend(stamp(conflict.lost.dot, conflict.lost.time));
    let (dot, time) = conflict.won_by;
    entry.push((Value::bulk("by"), Value::Map(stamp(dot, time).into())));
    entry.push((Value::bulk("is-sibling"), Value::Integer(i64::from(is_sibling))));
    Value::Map(entry)
}
