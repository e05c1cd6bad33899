//! A group's intents and decisions: two hashes in the [internal](crate::database::is_internal) database, with
//! one field for each transaction. Snapshots and logs treat them like any keys.

use bytes::Bytes;

use crate::collection::Kind;
use crate::feed::backlog;
use crate::mutation::{MutationBuilder, Operation};
use crate::view::{Found, FoundCollection, View};

/// The keys have the form of backlogs, for ids that no feed gets.
const IDS: [u64; 2] = [u64::MAX, u64::MAX - 1];
const STAGED_ID: u64 = u64::MAX - 2;

/// The keys of the intents and of the decisions.
pub fn keys_for(first_slot: u16) -> [Bytes; 2] {
    let tag = backlog::tag_for(first_slot);
    IDS.map(|id| backlog::key_of(tag, id))
}

/// Where a large value gathers until its transaction renames it. Since cluster version 4.
pub fn staged_key(intents: &[u8], number: u64) -> Bytes {
    let start = &intents[..intents.len() - size_of::<u64>()];
    [start, &number.to_be_bytes(), &STAGED_ID.to_be_bytes()].concat().into()
}

pub fn is_staged(internal: &[u8]) -> bool {
    backlog::belongs_to(internal, STAGED_ID)
}

pub fn is_intents(internal: &[u8]) -> bool {
    backlog::belongs_to(internal, IDS[0])
}

pub fn is_key(internal: &[u8]) -> bool {
    is_staged(internal) || IDS.iter().any(|id| backlog::belongs_to(internal, *id))
}

#[derive(Debug)]
pub struct Records<'v> {
    key: &'v [u8],
    found: Option<FoundCollection<'v>>,
}

impl<'v> Records<'v> {
    pub fn open(key: &'v [u8], view: &'v View<'_>) -> Records<'v> {
        match view.find(None, key) {
            Some(Found::Collection(found)) => Records { key, found: Some(found) },
            _ => Records { key, found: None },
        }
    }

    pub fn get(&self, name: &[u8]) -> Option<&'v [u8]> {
        self.found.as_ref()?.get(name)
    }

    /// Names and values.
    pub fn all(&self) -> impl Iterator<Item = (&'v [u8], &'v [u8])> {
        self.found.iter().flat_map(FoundCollection::elements).map(|element| (element.name, element.value))
    }

    /// The name must be new.
    pub fn insert(&self, out: &mut MutationBuilder, name: &[u8], value: &[u8]) {
        out.push(&Operation::SetElement { key: self.key, kind: Kind::Hash, name, value, is_new: true });
    }

    /// The names must exist, and be distinct.
    pub fn remove(&self, out: &mut MutationBuilder, names: &[Bytes]) {
        let key = self.key;
        if self.found.as_ref().is_some_and(|found| found.len() == names.len()) {
            return out.push(&Operation::Delete { key });
        }
        for name in names {
            out.push(&Operation::RemoveElement { key, kind: Kind::Hash, name, at_end: None, score: &[] });
        }
    }
}
