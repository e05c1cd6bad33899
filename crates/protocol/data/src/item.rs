//! A key with its whole value, independent of any table or replication strategy. Backups are read as items.

use bytes::Bytes;

use crate::collection::{CollectionRef, Kind, expiry};
use crate::entry::{Entry, ValueRef};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Item {
    pub key: Bytes,
    pub value: ItemValue,
    /// Since the Unix epoch.
    pub expire_at_ms: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ItemValue {
    String(Bytes),
    /// Valid elements in the packed format of [`collection`](crate::collection), as
    /// [`Operation::SetCollection`](crate::Operation::SetCollection) takes them. Streams include groups.
    Collection(Kind, Bytes),
}

impl Item {
    pub fn from_entry(entry: &Entry<'_>) -> Item {
        let value = match entry.value {
            ValueRef::String(bytes) => ItemValue::String(Bytes::copy_from_slice(bytes)),
            ValueRef::Collection(collection) => {
                let mut content = Vec::with_capacity(collection.bytes());
                collection.write_content(&mut content);
                ItemValue::Collection(collection.kind, content.into())
            }
        };
        Item { key: entry.key_bytes(), value, expire_at_ms: entry.expire_at_ms }
    }

    pub fn as_entry(&self) -> Entry<'_> {
        let value = match &self.value {
            ItemValue::String(bytes) => ValueRef::String(bytes),
            ItemValue::Collection(kind, content) => {
                ValueRef::Collection(CollectionRef::packed(*kind, content))
            }
        };
        Entry { key: &self.key, value, expire_at_ms: self.expire_at_ms }
    }

    /// Subtracts `ahead_ms` from all expiries, and leaves out the fields that have then expired by `now_ms`.
    /// `None` if nothing is left.
    pub fn at(mut self, now_ms: u64, ahead_ms: u64) -> Option<Item> {
        let shifted = |at_ms: u64| Some(at_ms.saturating_sub(ahead_ms));
        if let ItemValue::Collection(Kind::Hash, content) = &mut self.value
            && expiry::has_field_expiry(content)
        {
            let live = expiry::live_fields(&expiry::map_field_expiries(content, shifted), now_ms);
            *content = Some(live).filter(|live| !live.is_empty())?.into();
        }
        self.expire_at_ms = self.expire_at_ms.and_then(shifted);
        self.expire_at_ms.is_none_or(|at_ms| at_ms > now_ms).then_some(self)
    }

    /// Makes all fields of a hash persistent.
    pub fn drop_field_expiry(&mut self) {
        if let ItemValue::Collection(Kind::Hash, content) = &mut self.value {
            *content = expiry::map_field_expiries(content, |_| None).into();
        }
    }
}
