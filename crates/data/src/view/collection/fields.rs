//! The expiry of hash fields, as a command sees it. Expired fields remain stored until a mutation removes
//! them, so they are hidden here. Only counting them takes time in proportion to their number.

use std::num::NonZeroU64;

use super::{Boxed, Changes, FoundCollection};
use crate::collection::expiry::split_index_name;
use crate::collection::{CollectionRef, Element, Field, Kind};
use crate::crdt::field_expiry;

impl Changes {
    /// The pending fields of a hash that expire by `until_ms`.
    fn due(&self, until_ms: u64) -> impl Iterator<Item = &[u8]> {
        let expiries = self.in_order.iter().map(|name| split_index_name(name));
        expiries.take_while(move |(at_ms, _)| *at_ms <= until_ms).map(|(_, name)| name)
    }
}

impl<'a> FoundCollection<'a> {
    pub(in crate::view) fn with_merged_expiries(self, merged_expiries: Option<CollectionRef<'a>>) -> Self {
        FoundCollection { merged_expiries, ..self }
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
        self.kind == Kind::Hash
            && (self
                .expiry_index()
                .and_then(CollectionRef::first_field_expiry_ms)
                .is_some_and(|at_ms| at_ms <= until_ms)
                || self.layers().any(|layer| layer.due(until_ms).next().is_some()))
    }

    /// The collection in which the expiries of the base are indexed.
    fn expiry_index(&self) -> Option<&CollectionRef<'a>> {
        if self.crdt.is_some() { self.merged_expiries.as_ref() } else { Some(&self.base) }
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
        let expire_at_ms = expiries.get(name).and_then(|expiry| field_expiry::deadline(expiry, field.value));
        Some(Field { expire_at_ms, ..field })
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
        let base = self.expiry_index().into_iter().flat_map(move |index| index.due(until_ms));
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
            self.expiry_index().map_or(0, |index| index.due_count(until_ms.get())) + pending.sum::<usize>()
        });
        self.stored_len() <= count + max_expired && self.len() <= count
    }
}
