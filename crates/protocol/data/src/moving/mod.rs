//! Copies the keys under a prefix from one table to another of any strategy, while the source changes.
//!
//! A [`Reader`] turns the source's visible values into absolute operations, and [`load`] turns those into a
//! mutation of the target. Applied in order, they leave the target with the source's current values.

mod copy;
mod late;
mod reader;
#[cfg(test)]
mod tests;

use std::fmt;
use std::ops::RangeInclusive;

use bytes::Bytes;
pub(crate) use copy::copy_value;
pub use copy::{copy_keys, copy_selected};
pub use late::{LateWrite, Replay, commands_of, late_values, late_writes};
pub use reader::{Batch, Reader, Scan};
pub(crate) use reader::{in_wall_clock, pack};

use crate::collection::Kind;
use crate::crdt::{CrdtKind, Element};
use crate::entry::Entry;
use crate::errors::Malformed;
use crate::load::{Loader, Packed};
pub use crate::location::Scope;
use crate::mutation::{Mutation, MutationBuilder, Operation};
use crate::table::{Position, position_of};
use crate::view::{Found, View};
use crate::{database, sketch};

/// A merged keyspace loads a string as one log entry.
const MAX_MERGED_STRING_BYTES: u64 = 32 << 20;
/// A page visits one key for this many bytes of its size limit.
const BYTES_PER_VISIT: usize = 32;
/// Deletions are not throttled, and a client's request waits for a page at each of its steps.
const MAX_DELETIONS_PER_PAGE: usize = 2048;

/// The properties of the two keyspaces that decide which values can move.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Rules {
    pub to_merged: bool,
    pub to_bounded: bool,
    /// The source has `CONFLICT siblings`, so a losing value must not be dropped.
    pub from_siblings: bool,
}

/// A key whose value the [`Rules`] do not allow.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unmovable {
    pub key: Bytes,
    pub obstacle: Obstacle,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Obstacle {
    Stream,
    LongString,
    NotCounter,
    Expiry,
    Siblings,
}

impl fmt::Display for Unmovable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let problem = match self.obstacle {
            Obstacle::Stream => "is a stream, which multi-primary and leaderless keyspaces cannot hold",
            Obstacle::LongString => {
                "is a string above 32 MiB, which cannot move into a multi-primary or leaderless keyspace"
            }
            Obstacle::NotCounter => "is negative or not a number, which COUNTERS bounded does not allow",
            Obstacle::Expiry => "has an expiry, which COUNTERS bounded does not allow",
            Obstacle::Siblings => {
                "has unresolved siblings: RESOLVE them, or first set CONFLICT lww to keep only the latest"
            }
        };
        write!(f, "the key {} {problem}", database::describe(&self.key))
    }
}

impl Rules {
    fn check(self, key: &[u8], found: &Found<'_>, view: &View<'_>) -> Result<(), Unmovable> {
        let has_siblings = || {
            view.merged().is_some_and(|table| {
                let (table, _) = table.live(key, view.now_ms);
                let mut elements = [CrdtKind::String, CrdtKind::Hash]
                    .into_iter()
                    .flat_map(|kind| table.concurrent_elements(key, kind));
                table.holds_several_types(key)
                    || elements.any(|element| has_siblings(&element))
                    || table
                        .patches(key)
                        .is_some_and(|patches| patches.iter().any(|patch| patch.has_siblings()))
            })
        };
        let is_counter = |bytes: &[u8]| Packed { kind: None, bytes }.is_counter();
        let obstacle = match found {
            Found::Collection(found) if self.to_merged && found.kind == Kind::Stream => Obstacle::Stream,
            Found::String(found) if self.to_merged && found.len() > MAX_MERGED_STRING_BYTES => {
                Obstacle::LongString
            }
            Found::String(found) if self.to_bounded && !is_counter(&found.bytes()) => Obstacle::NotCounter,
            _ if self.to_bounded && found.expire_at_ms().is_some() => Obstacle::Expiry,
            _ if self.from_siblings && has_siblings() => Obstacle::Siblings,
            _ => return Ok(()),
        };
        Err(Unmovable { key: Bytes::copy_from_slice(key), obstacle })
    }
}

fn values_of(element: &Element) -> Vec<Bytes> {
    element
        .versions()
        .iter()
        .filter(|version| version.rule != crate::crdt::Rule::Base)
        .map(|version| version.value.clone())
        .collect()
}

/// Equal values and HyperLogLogs merge without loss.
fn has_siblings(element: &Element) -> bool {
    let values = values_of(element);
    values.iter().any(|value| *value != values[0]) && sketch::join_siblings(&values[0], &values).is_none()
}

/// Visits the keys in `scope` from `from` on until `visit` returns false or the page is full. Returns the
/// start of the next page. `visit` also gets the key's entry if that spares it a lookup.
fn page<'a>(
    view: &View<'a>,
    scope: &Scope,
    (from, max_bytes): (Position, usize),
    mut visit: impl FnMut(&'a [u8], Option<Entry<'a>>) -> bool,
) -> Option<Position> {
    let keys: Box<dyn Iterator<Item = (Position, &'a [u8], Option<Entry<'a>>)>> = match view.merged() {
        Some(table) => Box::new(table.all_keys_from(from).map(|(position, key)| (position, key, None))),
        None => Box::new(
            view.table
                .entries_from(from)
                .map(|(position, entry)| (position, entry.key, view.pending.is_none().then_some(entry))),
        ),
    };
    let (mut has_room, mut last) = (true, None);
    for (visited, (position, key, entry)) in keys.enumerate() {
        // Keys that share a position belong to one page.
        if last.replace(position) != Some(position) && (!has_room || visited > max_bytes / BYTES_PER_VISIT) {
            return Some(position);
        }
        has_room &= !scope.contains(key) || visit(key, entry);
    }
    None
}

/// The target's mutation for a batch of a [`Reader`].
pub fn load(batch: &Mutation, view: &View<'_>, rules: Rules) -> Result<Option<Mutation>, Malformed> {
    let mut mutation = MutationBuilder::new();
    let mut loader = Loader::new(view.ahead_ms, rules.to_bounded, |operation| mutation.push(operation));
    for operation in batch.operations() {
        loader.load(operation?, |key| view.find(None, key))?;
    }
    Ok(mutation.finish())
}

/// Like [`load`], where another replica may have loaded the earlier values. That replica holds the escrow of
/// their bounded counters and would keep it if this one lowered them, so they are replaced instead.
pub fn load_again(batch: &Mutation, view: &View<'_>, rules: Rules) -> Result<Option<Mutation>, Malformed> {
    let mut mutation = MutationBuilder::new();
    let mut loader = Loader::new(view.ahead_ms, rules.to_bounded, |operation| mutation.push(operation));
    for operation in batch.operations() {
        match operation? {
            set @ Operation::Set { key, .. } if rules.to_bounded => {
                loader.load(Operation::Delete { key }, |key| view.find(None, key))?;
                loader.load(set, |_| None)?;
            }
            other => loader.load(other, |key| view.find(None, key))?,
        }
    }
    Ok(mutation.finish())
}

/// The deletion of one page of keys outside the ascending ranges `kept`, and the start of the next page.
pub fn purge(
    view: &View<'_>,
    (scope, kept): (&Scope, &[RangeInclusive<Position>]),
    from: Position,
    max_bytes: usize,
) -> (Option<Mutation>, Option<Position>) {
    let skip = |from, range: &RangeInclusive<Position>| {
        if range.contains(&from) { range.end().checked_add(1) } else { Some(from) }
    };
    let Some(from) = kept.iter().try_fold(from, skip) else { return (None, None) };
    let (mut deletions, mut count) = (MutationBuilder::new(), 0);
    let next = page(view, scope, (from, max_bytes), |key, _| {
        let position = position_of(key);
        if kept
            .get(kept.partition_point(|range| *range.end() < position))
            .is_some_and(|range| range.contains(&position))
        {
            return false;
        }
        deletions.push(&Operation::Delete { key });
        count += 1;
        deletions.len() < max_bytes && count < MAX_DELETIONS_PER_PAGE
    });
    (deletions.finish(), next)
}

/// The number and size of one page of keys, and the start of the next page. Fails if one cannot move.
pub fn measure(
    view: &View<'_>,
    (scope, rules): (&Scope, Rules),
    from: Position,
    max_bytes: usize,
) -> Result<(u64, u64, Option<Position>), Unmovable> {
    let (mut keys, mut bytes, mut problem) = (0, 0, None);
    let next = page(view, scope, (from, max_bytes), |key, entry| {
        if let Some(found) = live_in_page(view, key, entry) {
            problem = problem.take().or_else(|| rules.check(key, &found, view).err());
            keys += 1;
            bytes += key.len() as u64
                + match found {
                    Found::String(string) => string.len(),
                    Found::Collection(collection) => collection.bytes() as u64,
                };
        }
        problem.is_none()
    });
    problem.map_or(Ok((keys, bytes, next)), Err)
}

fn live_in_page<'v>(view: &'v View<'_>, key: &[u8], entry: Option<Entry<'v>>) -> Option<Found<'v>> {
    entry.map_or_else(|| live(view, key), |entry| unless_expired(Found::from_entry(&entry), view))
}

fn live<'v>(view: &'v View<'_>, key: &[u8]) -> Option<Found<'v>> {
    unless_expired(view.find(None, key)?, view)
}

fn unless_expired<'v>(found: Found<'v>, view: &View<'_>) -> Option<Found<'v>> {
    if view.keeps_expired { Some(found) } else { found.at(view.now_ms) }
}
