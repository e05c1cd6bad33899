//! Prepares the target's mutation for a batch of a [`Reader`](crate::moving::Reader).

use super::{increment, shifted};
use crate::collection::{Field, Kind, block, expiry};
use crate::errors::Malformed;
use crate::mutation::{Mutation, MutationBuilder, Operation};
use crate::number::Decimal;
use crate::view::{Found, FoundCollection, View};

/// The collection whose elements are being changed.
struct Changing<'a> {
    key: &'a [u8],
    found: Option<FoundCollection<'a>>,
    len: usize,
}

/// The reader does not know which elements the target holds, since that expires hash fields by itself. The
/// result meets the conditions of each [`Operation`].
pub(crate) fn load(
    batch: &Mutation,
    view: &View<'_>,
    is_bounded: bool,
) -> Result<Option<Mutation>, Malformed> {
    let shifted_field = |at_ms: u64| Some(block::check_expiry(at_ms + view.ahead_ms).unwrap_or(at_ms));
    let (mut out, mut changing) = (MutationBuilder::new(), None);
    for operation in batch.operations() {
        match operation? {
            Operation::Set { key, value, .. } if is_bounded => set_counter(key, value, view, &mut out)?,
            Operation::Set { key, value, expire_at_ms } => {
                out.push(&Operation::Set { key, value, expire_at_ms: shifted(expire_at_ms, view.ahead_ms) });
            }
            Operation::SetCollection { key, kind, content, expire_at_ms } => {
                let mapped = (kind == Kind::Hash && view.ahead_ms > 0)
                    .then(|| expiry::map_field_expiries(content, shifted_field));
                let content = mapped.as_deref().unwrap_or(content);
                out.push(&Operation::SetCollection {
                    key,
                    kind,
                    content,
                    expire_at_ms: shifted(expire_at_ms, view.ahead_ms),
                });
            }
            Operation::Expire { key, .. } | Operation::Delete { key } if view.find(None, key).is_none() => {}
            Operation::Expire { key, expire_at_ms } => {
                out.push(&Operation::Expire { key, expire_at_ms: shifted(expire_at_ms, view.ahead_ms) });
            }
            operation @ (Operation::Delete { .. } | Operation::SetRange { .. }) => out.push(&operation),
            Operation::SetElement { key, kind, name, value, .. } => {
                Changing::of(key, view, &mut changing).set(
                    kind,
                    Field { name, value, expire_at_ms: None },
                    &mut out,
                );
            }
            Operation::SetField { key, name, value, expire_at_ms, .. } => {
                let field = Field { name, value, expire_at_ms: expire_at_ms.and_then(shifted_field) };
                Changing::of(key, view, &mut changing).set(Kind::Hash, field, &mut out);
            }
            Operation::RemoveElement { key, kind, name, .. } => {
                Changing::of(key, view, &mut changing).remove(kind, name, &mut out);
            }
            _ => return Err(Malformed("an operation that no move produces")),
        }
    }
    Ok(out.finish())
}

impl<'a> Changing<'a> {
    fn of<'c>(key: &'a [u8], view: &'a View<'_>, last: &'c mut Option<Changing<'a>>) -> &'c mut Changing<'a> {
        last.take_if(|last| last.key != key);
        last.get_or_insert_with(|| match view.find(None, key) {
            Some(Found::Collection(found)) => Changing { key, len: found.len(), found: Some(found) },
            _ => Changing { key, len: 0, found: None },
        })
    }

    fn contains(&self, name: &[u8]) -> bool {
        self.found.as_ref().is_some_and(|found| found.contains(name))
    }

    fn set(&mut self, kind: Kind, field: Field<'_>, out: &mut MutationBuilder) {
        let is_new = !self.contains(field.name);
        self.len += usize::from(is_new);
        out.push(&Operation::set_element(self.key, kind, field, is_new));
    }

    fn remove(&mut self, kind: Kind, name: &[u8], out: &mut MutationBuilder) {
        if self.contains(name) {
            self.len -= 1;
            out.push(&match self.len {
                0 => Operation::Delete { key: self.key },
                _ => Operation::RemoveElement { key: self.key, kind, name, at_end: None, score: &[] },
            });
        }
    }
}

fn set_counter(
    key: &[u8],
    value: &[u8],
    view: &View<'_>,
    out: &mut MutationBuilder,
) -> Result<(), Malformed> {
    let current = match view.find(None, key) {
        Some(Found::String(string)) => Decimal::parse(&string.bytes()),
        Some(Found::Collection(_)) => {
            out.push(&Operation::Delete { key });
            None
        }
        None => None,
    };
    let amount = Decimal::parse(value)
        .and_then(|wanted| increment(current, wanted)?.units())
        .ok_or(Malformed("a counter that is not a number"))?;
    let is_new = current.is_none();
    out.push(&Operation::Increase { key, kind: None, name: b"", amount, value, is_new, expire_at_ms: None });
    Ok(())
}
