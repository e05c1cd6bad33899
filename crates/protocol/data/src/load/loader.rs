//! Adapts operations from elsewhere to what the target holds.

use super::shifted;
use super::value::counter;
use crate::collection::{Field, Kind, block, expiry};
use crate::errors::Malformed;
use crate::mutation::Operation;
use crate::number::Decimal;
use crate::view::{Found, FoundCollection};

/// A sender does not know which keys and elements the target holds, since that expires them by itself. What
/// the loader emits meets the conditions of each [`Operation`].
pub(crate) struct Loader<'a, E> {
    /// The offset added to expiries.
    ahead_ms: u64,
    /// Whether the target's strings are bounded counters.
    is_bounded: bool,
    emit: E,
    changing: Option<Changing<'a>>,
}

/// The collection whose elements are being changed.
struct Changing<'a> {
    key: &'a [u8],
    found: Option<FoundCollection<'a>>,
    len: usize,
}

impl<'a, E: FnMut(&Operation<'_>)> Loader<'a, E> {
    pub fn new(ahead_ms: u64, is_bounded: bool, emit: E) -> Self {
        Loader { ahead_ms, is_bounded, emit, changing: None }
    }

    /// `find` returns the target's value from before the batch. It is called at most once for an operation,
    /// or for consecutive elements of one key.
    pub fn load(
        &mut self,
        operation: Operation<'a>,
        mut find: impl FnMut(&'a [u8]) -> Option<Found<'a>>,
    ) -> Result<(), Malformed> {
        let ahead_ms = self.ahead_ms;
        let shifted_field = |at_ms: u64| Some(block::check_expiry(at_ms + ahead_ms).unwrap_or(at_ms));
        let mapped;
        let adapted = match operation {
            Operation::Set { key, value, .. } if self.is_bounded => {
                self.set_counter(key, value, find(key))?
            }
            Operation::Set { key, value, expire_at_ms } => {
                Operation::Set { key, value, expire_at_ms: shifted(expire_at_ms, ahead_ms) }
            }
            Operation::SetCollection { key, kind, content, expire_at_ms } => {
                mapped = (kind == Kind::Hash && ahead_ms > 0)
                    .then(|| expiry::map_field_expiries(content, shifted_field));
                let content = mapped.as_deref().unwrap_or(content);
                Operation::SetCollection { key, kind, content, expire_at_ms: shifted(expire_at_ms, ahead_ms) }
            }
            Operation::Expire { key, .. } | Operation::Delete { key } if find(key).is_none() => return Ok(()),
            Operation::Expire { key, expire_at_ms } => {
                Operation::Expire { key, expire_at_ms: shifted(expire_at_ms, ahead_ms) }
            }
            Operation::Delete { .. } | Operation::SetRange { .. } => operation,
            Operation::SetElement { key, kind, name, value, .. } => {
                self.changing(key, find).set(kind, Field { name, value, expire_at_ms: None })
            }
            Operation::SetField { key, name, value, expire_at_ms, .. } => {
                let field = Field { name, value, expire_at_ms: expire_at_ms.and_then(shifted_field) };
                self.changing(key, find).set(Kind::Hash, field)
            }
            Operation::RemoveElement { key, kind, name, .. } => {
                let Some(removal) = self.changing(key, find).remove(kind, name) else { return Ok(()) };
                removal
            }
            _ => return Err(Malformed("an operation that no move produces")),
        };
        (self.emit)(&adapted);
        Ok(())
    }

    fn changing(
        &mut self,
        key: &'a [u8],
        find: impl FnOnce(&'a [u8]) -> Option<Found<'a>>,
    ) -> &mut Changing<'a> {
        self.changing.take_if(|last| last.key != key);
        self.changing.get_or_insert_with(|| match find(key) {
            Some(Found::Collection(found)) => Changing { key, len: found.len(), found: Some(found) },
            _ => Changing { key, len: 0, found: None },
        })
    }

    /// A bounded counter changes only by increments, so loading it adds the difference.
    fn set_counter(
        &mut self,
        key: &'a [u8],
        value: &'a [u8],
        found: Option<Found<'_>>,
    ) -> Result<Operation<'a>, Malformed> {
        let current = match &found {
            Some(Found::String(string)) => counter(&string.bytes()),
            _ => None,
        };
        let is_new = current.is_none();
        if found.is_some() && is_new {
            (self.emit)(&Operation::Delete { key });
        }
        let amount = Decimal::parse(value)
            .and_then(|wanted| wanted.add(current.unwrap_or(Decimal::ZERO).negated())?.units())
            .ok_or(Malformed("a counter that is not a number"))?;
        Ok(Operation::Increase { key, kind: None, name: b"", amount, value, is_new, expire_at_ms: None })
    }
}

impl<'a> Changing<'a> {
    fn contains(&self, name: &[u8]) -> bool {
        self.found.as_ref().is_some_and(|found| found.contains(name))
    }

    fn set(&mut self, kind: Kind, field: Field<'a>) -> Operation<'a> {
        let is_new = !self.contains(field.name);
        self.len += usize::from(is_new);
        Operation::set_element(self.key, kind, field, is_new)
    }

    fn remove(&mut self, kind: Kind, name: &'a [u8]) -> Option<Operation<'a>> {
        self.contains(name).then(|| {
            self.len -= 1;
            match self.len {
                0 => Operation::Delete { key: self.key },
                _ => Operation::RemoveElement { key: self.key, kind, name, at_end: None, score: &[] },
            }
        })
    }
}
