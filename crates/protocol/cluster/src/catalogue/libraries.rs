//! The source of function libraries, replicated to all nodes. Only the server interprets it.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::change::refuse;
use super::{Catalogue, Record, Refusal};

/// The count and total size are limited because a starting node loads all libraries before it does anything
/// else.
const MAX_LIBRARIES: usize = 100;
const MAX_LIBRARY_BYTES: usize = 1 << 20;

pub(super) fn set(
    catalogue: &mut Catalogue,
    touched: &mut BTreeSet<Record>,
    changed: &BTreeMap<Bytes, Option<Bytes>>,
) -> Result<(), Refusal> {
    for (name, text) in changed {
        touched.insert(Record::Library(name.clone()));
        match text {
            Some(text) => catalogue.libraries.insert(name.clone(), text.clone()),
            None => catalogue.libraries.remove(name),
        };
    }
    check_libraries(catalogue.libraries.values())
}

pub fn check_libraries<'t>(texts: impl Iterator<Item = &'t Bytes>) -> Result<(), Refusal> {
    let (count, bytes) = texts.fold((0, 0), |(count, bytes), text| (count + 1, bytes + text.len()));
    if count > MAX_LIBRARIES || bytes > MAX_LIBRARY_BYTES {
        return refuse(format!(
            "function libraries are limited to {MAX_LIBRARIES} libraries and {MAX_LIBRARY_BYTES} bytes in \
             total"
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn library_count_and_size_are_limited() {
        let add = |count: usize, text: &str| {
            let named = |name: usize| (Bytes::from(name.to_string()), Some(Bytes::from(text.to_owned())));
            set(&mut Catalogue::default(), &mut BTreeSet::new(), &(0..count).map(named).collect())
        };
        assert_eq!(add(100, "text"), Ok(()));
        assert!(add(101, "text").is_err());
        assert!(add(20, &"x".repeat(64 << 10)).is_err());
    }
}
