//! Copies keys all at once, from a table that is about to lose them.

use super::reader::{Piece, in_wall_clock, pack};
use super::{MAX_MERGED_STRING_BYTES, Rules, Scope, live, page};
use crate::collection::Kind;
use crate::load::Packed;
use crate::mutation::{Mutation, MutationBuilder, Operation};
use crate::view::{Found, View};

/// A whole value, for a [`Loader`](crate::load::Loader).
pub(crate) fn copy_value(key: &[u8], found: &Found<'_>, view: &View<'_>) -> Mutation {
    let ((kind, bytes), mut out) = (pack(key, found, view), MutationBuilder::new());
    out.push(&Packed { kind, bytes: &bytes }.operation(key, in_wall_clock(found.expire_at_ms(), view)));
    out.finish().expect("it has an operation")
}

/// Batches of about `max_bytes` for [`load`](super::load). A large value continues in the following batches.
pub fn copy_keys<'k>(
    view: &View<'_>,
    keys: impl Iterator<Item = &'k [u8]>,
    max_bytes: usize,
) -> Vec<Mutation> {
    let (mut batches, mut out) = (Vec::new(), MutationBuilder::new());
    let mut end_batch = |out: &mut MutationBuilder| batches.extend(std::mem::take(out).finish());
    for (key, found) in keys.filter_map(|key| Some((key, live(view, key)?))) {
        let ((kind, bytes), expire_at_ms) =
            (pack(key, &found, view), in_wall_clock(found.expire_at_ms(), view));
        let value = Packed { kind, bytes: &bytes };
        if value.weight(key) <= max_bytes || (kind.is_none() && bytes.len() as u64 <= MAX_MERGED_STRING_BYTES)
        {
            out.push(&value.operation(key, expire_at_ms));
        } else {
            for (offset, piece) in value.pieces(key, max_bytes) {
                match offset {
                    0 => out.push(&piece.operation(key, None)),
                    _ => Piece { key: key.to_vec().into(), kind, offset, bytes: piece.bytes.to_vec().into() }
                        .write(&mut out),
                }
                end_batch(&mut out);
            }
            if expire_at_ms.is_some() {
                out.push(&Operation::Expire { key, expire_at_ms });
            }
        }
        if out.len() >= max_bytes {
            end_batch(&mut out);
        }
    }
    end_batch(&mut out);
    batches
}

/// Like [`copy_keys`], for all keys that `selects` accepts.
pub fn copy_selected(view: &View<'_>, selects: &dyn Fn(&[u8]) -> bool, max_bytes: usize) -> Vec<Mutation> {
    let mut keys = Vec::new();
    page(view, &Scope::default(), (0, usize::MAX), |key, _| {
        keys.extend(selects(key).then_some(key));
        true
    });
    let written = view.pending.into_iter().flat_map(|pending| pending.keys());
    keys.extend(written.filter(|key| view.table.get(key).is_none() && selects(key)));
    copy_keys(view, keys.into_iter(), max_bytes)
}

impl Rules {
    /// Whether the target can hold the value that this operation begins.
    pub fn accepts(self, operation: &Operation<'_>) -> bool {
        match *operation {
            Operation::SetCollection { kind, .. } => !self.to_merged || kind != Kind::Stream,
            Operation::Set { value, .. } => {
                !self.to_bounded || Packed { kind: None, bytes: value }.is_counter()
            }
            _ => true,
        }
    }
}
