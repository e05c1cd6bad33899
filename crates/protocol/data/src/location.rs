//! Where a key belongs: its keyspace, its slot and its group.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Bound;

use bytes::Bytes;
use consort_resp::{Escaped, Value};

use crate::database::{self, name_of};
use crate::errors::CROSS_SLOT;
use crate::slot::{has_tag, key_slot};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeyLocation {
    /// 0 for all keyspaces that share the partitions.
    pub keyspace: u16,
    pub slot: u16,
}

pub trait KeyLocator {
    fn keyspace_of(&self, key: &[u8]) -> u16;
    fn group_of(&self, location: KeyLocation) -> u32;

    /// The prefixes of the keyspaces with this number, for error replies.
    fn prefixes_of(&self, _keyspace: u16) -> Vec<&[u8]> {
        Vec::new()
    }

    fn location_of(&self, key: &[u8]) -> KeyLocation {
        KeyLocation { keyspace: self.keyspace_of(key), slot: key_slot(key) }
    }

    /// The common location of all keys with this prefix; `None` if they may differ.
    fn location_of_prefix(&self, prefix: &[u8]) -> Option<KeyLocation> {
        has_tag(prefix).then(|| self.location_of(prefix))
    }

    /// A script needs a key, or all keys with a prefix, from another location. Returns true if the caller
    /// will discard the result, because a transaction across groups can run the script.
    fn hands_over(&self, _key: &[u8], _is_prefix: bool) -> bool {
        false
    }
}

/// The reply to a request that needs keys of two different locations together.
#[cold]
pub fn cross_location_error(one: KeyLocation, other: KeyLocation, locator: &dyn KeyLocator) -> Value {
    if one.keyspace == other.keyspace {
        return CROSS_SLOT;
    }
    let details = describe_separate(one.keyspace, other.keyspace, locator);
    Value::error(format!(
        "CROSSSLOT Keys in request are in keyspaces that are not replicated together: {details}"
    ))
}

/// Names two keyspaces, and says how to use their keys together.
pub(crate) fn describe_separate(one: u16, other: u16, locator: &dyn KeyLocator) -> String {
    let [one, other] = [one, other].map(|keyspace| match locator.prefixes_of(keyspace)[..] {
        [[]] => "the default keyspace".into(),
        [prefix] => format!("'{}'", Escaped(prefix)),
        _ => "the raft keyspaces".into(),
    });
    format!(
        "{one} and {other}; a hash tag does not help: give the keys the prefix of one keyspace, or alter both \
         keyspaces to STRATEGY raft GROUPS default"
    )
}

impl fmt::Debug for dyn KeyLocator + '_ {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("KeyLocator")
    }
}

/// A slot-to-group function is a locator for a single keyspace.
impl<F: Fn(u16) -> u32> KeyLocator for F {
    fn keyspace_of(&self, _: &[u8]) -> u16 {
        0
    }

    fn group_of(&self, location: KeyLocation) -> u32 {
        self(location.slot)
    }
}

/// Puts all keys in one location: the router has already checked that a transaction's keys belong together.
pub struct SingleLocation;

impl KeyLocator for SingleLocation {
    fn keyspace_of(&self, _: &[u8]) -> u16 {
        0
    }

    fn group_of(&self, _: KeyLocation) -> u32 {
        0
    }

    fn location_of(&self, _: &[u8]) -> KeyLocation {
        KeyLocation::default()
    }

    fn location_of_prefix(&self, _: &[u8]) -> Option<KeyLocation> {
        Some(KeyLocation::default())
    }
}

/// The keys of one keyspace, in all databases.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Scope {
    pub prefix: Bytes,
    /// The prefixes of the keyspaces within it.
    pub nested: Vec<Bytes>,
}

impl Scope {
    pub fn contains(&self, key: &[u8]) -> bool {
        let (number, name) = database::split(key);
        number != database::ALL
            && name.starts_with(&self.prefix)
            && !self.nested.iter().any(|nested| name.starts_with(nested))
    }
}

/// The entry with the longest prefix of the name of `key`.
pub fn longest_prefix<'a, T>(map: &'a BTreeMap<Bytes, T>, key: &[u8]) -> Option<(&'a Bytes, &'a T)> {
    let key = name_of(key);
    if map.len() <= 1 {
        return map.first_key_value().filter(|(prefix, _)| prefix.is_empty() || key.starts_with(prefix));
    }
    // A key's prefixes sort before it, longest last. Any other entry in between shares a shorter prefix with
    // it.
    let mut end = key.len();
    loop {
        let (prefix, value) =
            map.range::<[u8], _>((Bound::Unbounded, Bound::Included(&key[..end]))).next_back()?;
        if key.starts_with(prefix) {
            return Some((prefix, value));
        }
        end = prefix.iter().zip(key).take_while(|(a, b)| a == b).count();
    }
}
