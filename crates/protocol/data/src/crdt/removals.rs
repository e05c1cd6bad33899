//! Divides a removal that exceeds one log entry into several mutations.
//!
//! Merging needs the name of each removed element, and a deletion lists each element with increments.

use bytes::BytesMut;

use super::change::write_change;
use super::{Change, CrdtKind};

/// The space for a mutation's dot, time and vector.
const HEADER_BYTES: usize = 256;
/// Each change repeats its key. Beyond this total, only keys of an ordinary length may be repeated.
const MAX_REPEATED_BYTES: usize = 1 << 30;
const ORDINARY_KEY_BYTES: usize = 256;

/// Whether a short command would fill the log with copies of a long key.
pub(crate) fn repeats_too_much(key: &[u8], count: usize) -> bool {
    key.len() > ORDINARY_KEY_BYTES && key.len().saturating_mul(count) > MAX_REPEATED_BYTES
}

/// A removal also rewrites its key's expiry.
fn is_removal(change: &Change) -> bool {
    matches!(
        change,
        Change::Remove { .. }
            | Change::Clear { .. }
            | Change::Put { crdt_kind: CrdtKind::Expiry | CrdtKind::FieldExpiry, .. }
    )
}

fn encoded_bytes(change: &Change, scratch: &mut BytesMut) -> usize {
    scratch.clear();
    write_change(change, true, scratch);
    scratch.len()
}

/// The log space of the removals among `changes`; 0 if all changes easily fit in `max_bytes`.
pub fn removal_bytes(changes: &[Change], max_bytes: usize) -> usize {
    if changes.iter().map(|change| change.weight() + 8).sum::<usize>() < max_bytes / 4 {
        return 0;
    }
    let mut scratch = BytesMut::new();
    changes.iter().filter(|change| is_removal(change)).map(|change| encoded_bytes(change, &mut scratch)).sum()
}

/// Whether `changes` only remove data, and exceed `max_bytes`.
pub fn needs_parts(changes: &[Change], max_bytes: usize) -> bool {
    let is_divisible = |change: &Change| match change {
        Change::Clear { key, observed } => !repeats_too_much(key, observed.len()),
        _ => is_removal(change),
    };
    changes.iter().all(is_divisible)
        && removal_bytes(changes, max_bytes) > max_bytes.saturating_sub(HEADER_BYTES)
}

/// Mutations of about `part_bytes` with the same effect as `changes`.
pub fn parts(changes: Vec<Change>, part_bytes: usize) -> impl Iterator<Item = Vec<Change>> {
    let (mut changes, mut scratch) = (changes.into_iter().flat_map(with_counters_first), BytesMut::new());
    std::iter::from_fn(move || {
        let (mut part, mut bytes) = (Vec::new(), 0);
        while bytes <= part_bytes
            && let Some(change) = changes.next()
        {
            bytes += encoded_bytes(&change, &mut scratch);
            part.push(change);
        }
        (!part.is_empty()).then_some(part)
    })
}

/// Precedes a deletion with the removal of each field or member that it would have to list.
fn with_counters_first(mut change: Change) -> impl Iterator<Item = Change> {
    let mut counters = Vec::new();
    if let Change::Clear { observed, .. } = &mut change {
        counters = std::mem::take(observed);
        observed.extend(counters.extract_if(.., |(kind, ..)| {
            !matches!(kind, CrdtKind::Hash | CrdtKind::SortedSet | CrdtKind::Patch)
        }));
    }
    let key = change.key().clone();
    let remove = move |(crdt_kind, name, observed)| Change::Remove {
        key: key.clone(),
        crdt_kind,
        name,
        observed,
        spared: Vec::new(),
    };
    counters.into_iter().map(remove).chain([change])
}
