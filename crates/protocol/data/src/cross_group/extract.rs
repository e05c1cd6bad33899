//! A group's replies to the steps that read a value or a part of it for another group.

use std::collections::BTreeSet;

use bytes::Bytes;
use consort_resp::Value;

use crate::collection::{Field, Kind, block};
use crate::errors;
use crate::load::{Loader, Packed};
use crate::moving::{copy_value, in_wall_clock, pack};
use crate::mutation::{MAX_BYTES, Mutation, MutationBuilder, Operation};
use crate::view::{Found, View};

/// A larger part of a log entry is renamed in pieces of half this size.
const LARGE_DIVISOR: usize = 16;
/// Stands for a [staged key](super::records::staged_key) when a piece is measured.
const STAGED_KEY: [u8; 32] = [0; 32];

/// The reply to [`Step::Head`](super::Step::Head), or a copy in its place.
#[derive(Debug, Default)]
pub(super) struct Head {
    /// Creates the key, if it exists.
    pub copy: Option<Mutation>,
    /// The number of elements.
    pub len: usize,
    /// The copy has only the expiry, and one member of a set or sorted set. Other values are empty strings.
    pub is_partial: bool,
    pub is_large: bool,
}

impl Head {
    pub fn from_value(value: Value) -> Head {
        match &value {
            Value::Bulk(copy) => Head { copy: Some(Mutation(copy.clone())), ..Head::default() },
            Value::Array(parts) => match &parts[..] {
                [Value::Bulk(copy), Value::Integer(len), Value::Integer(size)] => Head {
                    copy: Some(Mutation(copy.clone())),
                    len: *len as usize,
                    is_partial: *size > 0,
                    is_large: *size > 1,
                },
                _ => Head::default(),
            },
            _ => Head::default(),
        }
    }
}

/// May exclude pending writes to a collection.
fn bytes_of(found: &Found<'_>) -> usize {
    match found {
        Found::String(string) => string.len() as usize,
        Found::Collection(collection) => collection.bytes(),
    }
}

pub(super) fn whole(key: &[u8], found: &Found<'_>, view: &View<'_>) -> Value {
    match bytes_of(found) > MAX_BYTES {
        true => errors::TOO_LARGE_TO_SEND,
        false => Value::Bulk(copy_value(key, found, view).0),
    }
}

/// A mutation that gives the key its expiry and these elements, without their own expiries.
fn partial<'f>(
    (key, found): (&[u8], &Found<'_>),
    kind: Option<Kind>,
    fields: impl Iterator<Item = Field<'f>>,
    view: &View<'_>,
) -> Value {
    let mut bytes = Vec::new();
    fields.for_each(|field| field.element().write(&mut bytes));
    let operation = Packed { kind, bytes: &bytes }.operation(key, in_wall_clock(found.expire_at_ms(), view));
    Value::Bulk(MutationBuilder::from_iter([operation]).finish().expect("it has an operation").0)
}

pub(super) fn head(key: &[u8], found: &Found<'_>, max_bytes: usize, view: &View<'_>) -> Value {
    let collection = if let Found::Collection(collection) = found { Some(collection) } else { None };
    let is_large = bytes_of(found) > view.max_entry_bytes / LARGE_DIVISOR;
    let deduct = |room: usize, field: Field<'_>| room.checked_sub(field.encoded_bytes());
    let is_partial = is_large
        || bytes_of(found) > max_bytes
        || collection
            .is_some_and(|it| !it.has_no_layers() && it.fields().try_fold(max_bytes, deduct).is_none());
    let copy = match collection.filter(|it| matches!(it.kind, Kind::Set | Kind::SortedSet)) {
        _ if !is_partial => Value::Bulk(copy_value(key, found, view).0),
        Some(set) => partial((key, found), Some(set.kind), set.fields().take(1), view),
        None => partial((key, found), None, std::iter::empty(), view),
    };
    let len = Value::Integer(collection.map_or(0, |it| it.stored_len() as i64));
    Value::Array(vec![copy, len, Value::Integer(i64::from(is_partial) + i64::from(is_large))])
}

/// No collection is empty, so the copy also has the first element.
pub(super) fn members(key: &[u8], found: &Found<'_>, names: &[Bytes], view: &View<'_>) -> Value {
    let Found::Collection(collection) = found else { return whole(key, found, view) };
    if matches!(collection.kind, Kind::List | Kind::Stream) {
        let member = Field { name: b"", value: b"", expire_at_ms: None };
        return partial((key, found), Some(Kind::Set), std::iter::once(member), view);
    }
    let first = collection.elements().next().map(|element| element.name);
    let names = BTreeSet::from_iter(names.iter().map(|name| &name[..]).chain(first));
    let fields = names.into_iter().filter_map(|name| collection.field(name));
    partial((key, found), Some(collection.kind), fields, view)
}

/// A value that is on its way to another group.
#[derive(Debug, Default)]
pub(super) struct Pieces {
    kind: Option<Kind>,
    bytes: Vec<u8>,
    starts: Vec<usize>,
}

impl Pieces {
    pub fn new(key: &[u8], found: &Found<'_>, view: &View<'_>) -> Pieces {
        let (kind, bytes) = pack(key, found, view);
        let pieces =
            Packed { kind, bytes: &bytes }.pieces(&STAGED_KEY, view.max_entry_bytes / LARGE_DIVISOR / 2);
        let starts = pieces.into_iter().map(|(start, _)| start).collect();
        Pieces { kind, bytes: bytes.into_owned(), starts }
    }

    /// A mutation that adds the piece to the empty key.
    pub fn get(&self, index: usize) -> Option<Mutation> {
        let start = *self.starts.get(index)?;
        let bytes = &self.bytes[start..self.starts.get(index + 1).copied().unwrap_or(self.bytes.len())];
        let out: MutationBuilder = match self.kind {
            None => [Operation::SetRange { key: b"", offset: start as u64, bytes }].into_iter().collect(),
            Some(kind) => {
                block::fields(bytes).map(|field| Operation::set_element(b"", kind, field, true)).collect()
            }
        };
        out.finish()
    }
}

/// The mutation that adds the reply to a [`Step::Piece`](super::Step::Piece) to `staged`.
pub fn stage(staged: &[u8], piece: &Mutation, ahead_ms: u64) -> Option<Mutation> {
    let mut out = MutationBuilder::new();
    let mut loader = Loader::new(ahead_ms, false, |operation| out.push(operation));
    for operation in piece.operations() {
        let mut operation = operation.ok()?;
        match &mut operation {
            Operation::SetRange { key, .. }
            | Operation::SetElement { key, .. }
            | Operation::SetField { key, .. } => {
                *key = staged;
            }
            _ => return None,
        }
        loader.load(operation, |_| None).ok()?;
    }
    out.finish()
}
