//! The expiry of hash fields, as a command sees it. Expired fields remain stored until a mutation removes
//! them, so they are hidden here. Only counting them takes time in proportion to their number.

use std::num::NonZeroU64;

use super::{Boxed, Changes, FoundCollection, count_steps};
use crate::collection::expiry::split_index_name;
use crate::collection::{CollectionRef, Content, Element, Field, Kind};
use crate::crdt::field_expiry;

impl Changes {
    /// The pending fields of a hash that expire by `until_ms`.
    fn due(&self, until_ms: u64) -> impl Iterator<Item = &[u8]> {
        let expiries = self.in_order.iter().map(|name| split_index_name(name));
        let due = expiries.take_while(move |(at_ms, _)| *at_ms <= until_ms);
        due.map(|(_, name)| name).inspect(|_| count_steps(&[Some(self)], 1))
    }
}

impl<'a> FoundCollection<'a> {
    pub(in crate::view) fn with_merged_expiries(
        self,
        merged_expiries: Option<CollectionRef<'a>>,
        has_held_fields: bool,
    ) -> Self {
        FoundCollection { merged_expiries, has_held_fields, ..self }
    }

    /// The expiries, if any field is held. Such a field is expired at all times, but not indexed so.
    fn held_expiries(&self) -> Option<CollectionRef<'a>> {
        self.merged_expiries.filter(|_| self.has_held_fields)
    }

    /// Hides the fields that expire by `now_ms`.
    pub(crate) fn hide_expired(&mut self, now_ms: u64) {
        if self.has_due(now_ms) {
            self.hidden_until_ms = NonZeroU64::new(now_ms);
        }
    }

    pub(crate) fn hides_fields(&self) -> bool {
        self.hidden_until_ms.is_some()
    }

    /// The hash including its expired fields.
    pub(crate) fn unhidden(&self) -> Self {
        FoundCollection { hidden_until_ms: None, ..self.clone() }
    }

    /// False only if no field has an expiry.
    pub(crate) fn may_expire_fields(&self) -> bool {
        self.has_due(u64::MAX)
    }

    /// False only if no field expires by `until_ms`.
    fn has_due(&self, until_ms: u64) -> bool {
        self.first_field_expiry_ms().is_some_and(|at_ms| at_ms <= until_ms)
    }

    /// No field expires before this time.
    pub(crate) fn first_field_expiry_ms(&self) -> Option<u64> {
        if self.kind != Kind::Hash {
            return None;
        }
        if self.held_expiries().is_some() {
            return Some(1);
        }
        let pending =
            self.layers().filter_map(|layer| Some(split_index_name(layer.in_order.iter().next()?).0));
        self.expiry_indexes().filter_map(CollectionRef::first_field_expiry_ms).chain(pending).min()
    }

    /// The collections in which the expiries of the base are indexed. A merged base has expiries of its own
    /// only if it is a copy with pending writes, which is a tree.
    fn expiry_indexes(&self) -> impl Iterator<Item = &CollectionRef<'a>> {
        let has_own = self.crdt.is_none() || matches!(self.base.content, Content::Tree(_));
        has_own.then_some(&self.base).into_iter().chain(&self.merged_expiries)
    }

    /// An element of any type, with its expiry.
    pub(crate) fn field(&self, name: &[u8]) -> Option<Field<'a>> {
        let field = match self.pending_field(name) {
            Some(pending) => pending?,
            None => {
                let field = self.base_field(name)?;
                Field { value: self.render(field.element()).value, ..field }
            }
        };
        (!self.hides(&field)).then_some(field)
    }

    /// Includes hidden fields, and does not render the value.
    fn stored_field(&self, name: &[u8]) -> Option<Field<'a>> {
        self.pending_field(name).unwrap_or_else(|| self.base_field(name))
    }

    /// `None` if no layer writes the field.
    fn pending_field(&self, name: &[u8]) -> Option<Option<Field<'a>>> {
        let write = self.layers().rev().find_map(|layer| layer.find(name))?;
        Some(write.value.as_deref().map(|value| Field {
            name: &write.name,
            value,
            expire_at_ms: write.expire_at_ms,
        }))
    }

    fn base_field(&self, name: &[u8]) -> Option<Field<'a>> {
        let field = self.base.field(name)?;
        let Some(expiries) = &self.merged_expiries else { return Some(field) };
        let expire_at_ms = expiries
            .get(name)
            .and_then(|expiry| field_expiry::deadline(expiry, field.value, self.expired_by_ms()));
        Some(Field { expire_at_ms: expire_at_ms.or(field.expire_at_ms), ..field })
    }

    fn hides(&self, field: &Field<'_>) -> bool {
        self.hidden_until_ms.is_some_and(|until_ms| field.is_expired(until_ms.get()))
    }

    /// Whether the field is stored but has expired.
    pub(crate) fn is_hidden(&self, name: &[u8]) -> bool {
        self.hides_fields() && self.stored_field(name).is_some_and(|field| self.hides(&field))
    }

    /// [`FoundCollection::elements`] with their expiries.
    pub(crate) fn fields(&self) -> impl Iterator<Item = Field<'a>> {
        let may_expire = self.may_expire_fields();
        self.elements().map(move |Element { name, value }| {
            let expire_at_ms =
                if may_expire { self.stored_field(name).and_then(|field| field.expire_at_ms) } else { None };
            Field { name, value, expire_at_ms }
        })
    }

    /// The names of the hidden fields.
    pub(crate) fn expired_fields(&self) -> Boxed<'_, &'a [u8]> {
        let Some(until_ms) = self.hidden_until_ms.map(NonZeroU64::get) else {
            return Box::new(std::iter::empty());
        };
        let held = self.held_expiries().filter(|_| until_ms < field_expiry::HELD_AT_MS);
        let held = held.into_iter().flat_map(field_expiry::held_in).map(|(name, _)| name);
        let base = self
            .expiry_indexes()
            .flat_map(move |index| index.due(until_ms))
            .chain(held)
            .inspect(|_| self.count_steps(1));
        // A merged keyspace also indexes expiries that do not apply.
        let base =
            base.filter(|name| !self.is_shadowed(name, 0) && (self.crdt.is_none() || self.is_hidden(name)));
        let pending = self.layers().enumerate().flat_map(move |(index, layer)| {
            layer.due(until_ms).filter(move |name| !self.is_shadowed(name, index + 1))
        });
        Box::new(base.chain(pending))
    }

    /// Whether `len() <= count`. It counts the expired fields only if nearly all may have expired.
    pub(crate) fn has_at_most(&self, count: usize) -> bool {
        let max_expired = self.hidden_until_ms.map_or(0, |until_ms| {
            let pending = self.layers().map(|layer| layer.due(until_ms.get()).count());
            let held = self.held_expiries().map(field_expiry::max_held_in);
            self.expiry_indexes()
                .map(|index| index.due_count(until_ms.get()))
                .chain(held)
                .chain(pending)
                .sum()
        });
        self.stored_len() <= count + max_expired && self.len() <= count
    }
}
