//! The expiry of hash fields. A field's expiry is part of its encoding (see [`block`]), so it goes wherever
//! the packed elements go. A large hash also indexes its expiring fields by time.

use super::block::{self, Field, MAX_FIELD_EXPIRY_MS};
use super::{CollectionRef, Content, Kind};

const TIME_BYTES: usize = size_of::<u64>();

/// A field's name in an index by expiry.
pub(crate) fn index_name(at_ms: u64, name: &[u8]) -> Vec<u8> {
    [&at_ms.to_be_bytes()[..], name].concat()
}

/// The inverse of [`index_name`].
pub(crate) fn split_index_name(index_name: &[u8]) -> (u64, &[u8]) {
    let (time, name) = index_name.split_first_chunk::<TIME_BYTES>().expect("the name begins with a time");
    (u64::from_be_bytes(*time), name)
}

/// Whether the packed elements of a hash include a field that expires.
pub fn has_field_expiry(content: &[u8]) -> bool {
    block::fields(content).any(|field| field.expire_at_ms.is_some())
}

/// Replaces each expiry in the packed elements of a hash; `None` makes the field persistent.
pub fn map_field_expiries(content: &[u8], map: impl Fn(u64) -> Option<u64>) -> Vec<u8> {
    let mut mapped = Vec::with_capacity(content.len());
    for field in block::fields(content) {
        let expire_at_ms = field.expire_at_ms.and_then(&map).map(|at_ms| at_ms.min(MAX_FIELD_EXPIRY_MS));
        Field { expire_at_ms, ..field }.write(&mut mapped);
    }
    mapped
}

/// The packed elements of a hash that outlive `now_ms`, the longest-lived first.
pub fn live_fields(content: &[u8], now_ms: u64) -> Vec<u8> {
    let mut fields: Vec<_> = block::fields(content).filter(|field| !field.is_expired(now_ms)).collect();
    fields.sort_by_key(|field| std::cmp::Reverse(field.expire_at_ms.unwrap_or(u64::MAX)));
    let mut live = Vec::with_capacity(content.len());
    fields.iter().for_each(|field| field.write(&mut live));
    live
}

impl<'a> CollectionRef<'a> {
    /// Passes on the packed elements in runs, without a copy of a large collection. As in
    /// [`Item::at`](crate::Item::at), expiries lose `ahead_ms`, and the rest are [`live_fields`].
    pub fn live_runs<E>(
        &self,
        now_ms: u64,
        ahead_ms: u64,
        mut take: impl FnMut(&[u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        let shifted = |at_ms: u64| Some(at_ms.saturating_sub(ahead_ms));
        let collection = match self.content {
            Content::Packed(run) if self.first_field_expiry_ms().is_none() => return take(run),
            Content::Packed(run) => return take(&live_fields(&map_field_expiries(run, shifted), now_ms)),
            Content::Tree(collection) => collection,
        };
        let Some(index) = &collection.by_expiry else {
            return collection.elements.blocks().try_for_each(take);
        };
        if self.has_insertion_order() {
            let run = Vec::from_iter(collection.elements.blocks()).concat();
            return take(&live_fields(&map_field_expiries(&run, shifted), now_ms));
        }
        let expiring =
            (0..index.len()).rev().filter_map(|rank| self.field(split_index_name(index.at(rank)?.name).1));
        let fields = self.fields().filter(|field| field.expire_at_ms.is_none()).chain(expiring);
        let fields =
            fields.map(|field| Field { expire_at_ms: field.expire_at_ms.and_then(shifted), ..field });
        let mut run = Vec::new();
        fields.take_while(|field| !field.is_expired(now_ms)).try_for_each(|field| {
            run.clear();
            field.write(&mut run);
            take(&run)
        })
    }

    /// The earliest expiry of a field.
    pub fn first_field_expiry_ms(&self) -> Option<u64> {
        match self.content {
            _ if self.kind != Kind::Hash => None,
            Content::Packed(run) => block::fields(run).filter_map(|field| field.expire_at_ms).min(),
            Content::Tree(collection) => Some(split_index_name(collection.by_expiry.as_ref()?.at(0)?.name).0),
        }
    }

    /// The fields that expire by `until_ms`; the earliest first if the hash is large.
    pub(crate) fn due(&self, until_ms: u64) -> Box<dyn Iterator<Item = &'a [u8]> + 'a> {
        match self.content {
            Content::Packed(run) => Box::new(
                block::fields(run).filter(move |field| field.is_expired(until_ms)).map(|field| field.name),
            ),
            Content::Tree(collection) => {
                let index = collection.by_expiry.iter().flat_map(|index| index.iter_from(0));
                let expiries = index.map(|element| split_index_name(element.name));
                Box::new(expiries.take_while(move |(at_ms, _)| *at_ms <= until_ms).map(|(_, name)| name))
            }
        }
    }

    /// The fields that expire at `from_ms` or later.
    pub(crate) fn expiring_from(&self, from_ms: u64) -> Box<dyn Iterator<Item = &'a [u8]> + 'a> {
        match self.content {
            Content::Packed(run) => Box::new(
                block::fields(run)
                    .filter(move |field| field.expire_at_ms >= Some(from_ms))
                    .map(|field| field.name),
            ),
            Content::Tree(collection) => {
                let start = from_ms.to_be_bytes();
                let index =
                    collection.by_expiry.iter().flat_map(move |index| index.iter_from(index.rank_of(&start)));
                Box::new(index.map(|element| split_index_name(element.name).1))
            }
        }
    }

    /// Counts [`CollectionRef::due`] without reading the fields of a large hash.
    pub(crate) fn due_count(&self, until_ms: u64) -> usize {
        match self.content {
            Content::Packed(_) => self.due(until_ms).count(),
            Content::Tree(collection) => {
                let end = until_ms.saturating_add(1).to_be_bytes();
                collection.by_expiry.as_ref().map_or(0, |index| index.rank_of(&end))
            }
        }
    }
}
