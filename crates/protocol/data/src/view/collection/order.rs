//! The order in which replies list elements (`docs/design/values.md`).
//!
//! A small hash or set is stored in insertion order. Redis' order follows from that by a sort, so it needs no
//! stored encoding.

use std::cmp::Reverse;

use super::{Boxed, FoundCollection};
use crate::collection::compact::{LISTPACK_BYTES, LISTPACK_ELEMENTS, MAX_ELEMENTS};
use crate::collection::{Element, Kind};
use crate::number::parse_integer;

impl<'a> FoundCollection<'a> {
    /// The elements in the order that they will have once all writes are applied, which is Redis' if they are
    /// few.
    pub(crate) fn listed(&self) -> Boxed<'a, Element<'a>> {
        let found = self.applied();
        let starts_with_integer =
            || found.base.elements().next().is_some_and(|first| parse_integer(first.name).is_some());
        match self.kind {
            Kind::Hash if found.may_expire_fields() && found.has_at_most(MAX_ELEMENTS) => found.by_expiry(),
            Kind::Set if starts_with_integer() && found.has_at_most(MAX_ELEMENTS) => {
                let mut members = Vec::from_iter(found.elements());
                sort_leading_integers(&mut members, |member| member.name);
                Box::new(members.into_iter())
            }
            Kind::SortedSet if found.has_at_most(LISTPACK_ELEMENTS) => {
                let mut members = Vec::from_iter(found.elements());
                members.sort_unstable_by_key(|member| (member.value, member.name));
                Box::new(members.into_iter())
            }
            _ => found.elements(),
        }
    }

    /// Of equal expiries, the one that was set last comes first. There must be no layers.
    fn by_expiry(&self) -> Boxed<'a, Element<'a>> {
        let (mut expiring, mut persistent) = (Vec::new(), Vec::new());
        for field in self.base.fields().filter(|field| !self.is_hidden(field.name)) {
            let merged = self.merged_expiries.and_then(|expiries| expiries.field(field.name)?.expire_at_ms);
            match merged.or(field.expire_at_ms) {
                Some(at_ms) => expiring.push((at_ms, field.element())),
                None => persistent.push(field.element()),
            }
        }
        expiring.sort_by_key(|(at_ms, _)| Reverse(*at_ms));
        self.render_all(Box::new(expiring.into_iter().rev().map(|(_, element)| element).chain(persistent)))
    }

    /// Whether Redis would keep a new hash, set or sorted set with these elements in a listpack.
    pub(crate) fn fits_listpack(&self) -> bool {
        self.has_at_most(if self.kind == Kind::Hash { MAX_ELEMENTS } else { LISTPACK_ELEMENTS })
            && self.elements().all(|element| element.name.len().max(element.value.len()) <= LISTPACK_BYTES)
    }

    pub(crate) fn fits_intset(&self) -> bool {
        self.kind == Kind::Set
            && self.has_at_most(MAX_ELEMENTS)
            && self.elements().all(|element| parse_integer(element.name).is_some())
    }
}

/// Redis keeps a set sorted until it gets a member that is no integer, and appends from then on.
pub(crate) fn sort_leading_integers<T: Copy>(members: &mut [T], name: impl Fn(&T) -> &[u8]) {
    let mut integers = Vec::with_capacity(members.len());
    integers.extend(members.iter().map_while(|member| Some((parse_integer(name(member))?, *member))));
    integers.sort_unstable_by_key(|(integer, _)| *integer);
    members.iter_mut().zip(integers).for_each(|(place, (_, member))| *place = member);
}
