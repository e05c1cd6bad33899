//! Writes the fields of an entry. `docs/change-feeds.md` lists them.
//!
//! No name occurs twice, since most clients return an entry as a map.

use std::borrow::Cow;

use bytes::{Bytes, BytesMut};

use super::MAX_VALUE_BYTES;
use crate::collection::stream::{self, Id};
use crate::collection::{Element, Field, Kind, block, score};
use crate::database;
use crate::location::Scope;
use crate::mutation::encode_hex;
use crate::view::{Found, FoundString, View};

/// Precede the name of an element.
pub(super) const SET: u8 = b'+';
pub(super) const REMOVED: u8 = b'-';
pub(super) const OLD: u8 = b'~';
const EXPIRES: u8 = b'@';
const EXCEPT: u8 = b'!';

pub(super) struct Fields {
    pub packed: Vec<u8>,
    /// The size at which the values are given up.
    limit: usize,
    ahead_ms: u64,
}

impl Fields {
    fn with_head(database: &[u8], key: &[u8], event: &str, view: &View<'_>) -> Fields {
        let mut fields =
            Fields { packed: Vec::with_capacity(key.len() + 192), limit: 0, ahead_ms: view.ahead_ms };
        fields.put(b"db", database);
        fields.put(b"key", key);
        fields.put(b"event", event.as_bytes());
        fields
    }

    /// `type_name` and the expiry are those after the event.
    pub fn of_key(
        key: &[u8],
        event: &str,
        type_name: &str,
        expire_at_ms: Option<u64>,
        view: &View<'_>,
    ) -> Fields {
        let (database, name) = database::split(key);
        let mut fields =
            Fields::with_head(itoa::Buffer::new().format(database).as_bytes(), name, event, view);
        fields.put(b"type", type_name.as_bytes());
        fields.put_time(b"expires", expire_at_ms);
        fields
    }

    /// For an event that concerns all keys of a scope in this group, in one database or all.
    pub fn of_scope(scope: &Scope, database: Option<u16>, event: &str, view: &View<'_>) -> Fields {
        let database = database.map_or("*".into(), |number| number.to_string());
        let mut fields = Fields::with_head(database.as_bytes(), &scope.prefix, event, view);
        fields.put(b"slots", format!("{}-{}", view.slots().0, view.slots().1).as_bytes());
        scope.nested.iter().for_each(|nested| fields.put(&[&[EXCEPT][..], nested].concat(), b""));
        fields
    }

    #[inline(always)]
    pub fn put(&mut self, name: &[u8], value: &[u8]) {
        Element { name, value }.write(&mut self.packed);
    }

    fn put_time(&mut self, name: &[u8], at_ms: Option<u64>) {
        if let Some(at_ms) = at_ms {
            self.put(name, itoa::Buffer::new().format(at_ms.saturating_sub(self.ahead_ms)).as_bytes());
        }
    }

    /// Adds all values or none. `used` counts those of the write's entries.
    pub fn put_values(
        &mut self,
        used: &mut usize,
        view: &View<'_>,
        put: impl FnOnce(&mut Fields) -> Option<()>,
    ) {
        let start = self.packed.len();
        self.limit = start + MAX_VALUE_BYTES.min(view.max_entry_bytes / 4).saturating_sub(*used);
        let is_complete = put(self).is_some();
        // A failed attempt counts too, or a transaction could repeat it without end.
        *used += self.packed.len() - start;
        if !is_complete {
            self.packed.truncate(start);
            self.put(b"omitted", b"1");
            self.packed.shrink_to_fit();
        }
    }

    fn reserve(&self, bytes: usize) -> Option<()> {
        (self.packed.len() + bytes <= self.limit).then_some(())
    }

    pub fn put_value(&mut self, name: &[u8], value: &[u8]) -> Option<()> {
        self.reserve(name.len() + value.len()).map(|()| self.put(name, value))
    }

    pub fn put_string(&mut self, name: &[u8], string: &FoundString<'_>) -> Option<()> {
        self.reserve(string.len() as usize).map(|()| self.put(name, &string.bytes()))
    }

    /// `sign` is [`SET`] or [`OLD`].
    pub fn put_whole(&mut self, sign: u8, found: &Found<'_>) -> Option<()> {
        match found {
            Found::String(string) => self.put_string(if sign == OLD { b"old" } else { b"value" }, string),
            Found::Collection(found) => {
                found.applied().fields().try_for_each(|field| self.put_element(sign, found.kind, field))
            }
        }
    }

    /// Leaves out the elements of a stream other than its entries.
    pub fn put_element(&mut self, sign: u8, kind: Kind, field: Field<'_>) -> Option<()> {
        let mut name = vec![sign];
        match kind {
            Kind::Stream if !stream::is_entry(field.name) => return Some(()),
            Kind::Stream => name.extend_from_slice(Id::from_name(field.name).to_string().as_bytes()),
            Kind::List => name.extend_from_slice(&encode_hex(field.name)),
            Kind::Hash | Kind::Set | Kind::SortedSet => name.extend_from_slice(field.name),
        }
        if sign == REMOVED {
            return self.put_value(&name, b"");
        }
        self.reserve(field.value.len())?;
        self.put_value(&name, &text_of(kind, field.value))?;
        name[0] = EXPIRES;
        self.put_time(&name, field.expire_at_ms.filter(|_| sign == SET));
        Some(())
    }
}

fn text_of(kind: Kind, value: &[u8]) -> Cow<'_, [u8]> {
    match kind {
        Kind::SortedSet => {
            let mut text = [0; consort_resp::DOUBLE_BYTES];
            Vec::from(consort_resp::format_double(score::decode(value), &mut text)).into()
        }
        Kind::Stream => {
            let parts = block::elements(value).flat_map(|field| [field.name, field.value]);
            let mut array = BytesMut::new();
            consort_resp::encode_request(&Vec::from_iter(parts.map(Bytes::copy_from_slice)), &mut array);
            Vec::from(array).into()
        }
        Kind::Hash | Kind::Set | Kind::List => value.into(),
    }
}
