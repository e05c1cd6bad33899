//! Slices of a long value that changes between its parts, read with and without the log.

use bytes::BytesMut;
use consort_data::{Cursor, Kind, MutationBuilder, Operation, Table};

const SLICE_BYTES: usize = 1024;
const KEY: &[u8] = b"long";

fn apply(table: &mut Table, operations: &[Operation<'_>]) {
    let mut mutation = MutationBuilder::new();
    operations.iter().for_each(|operation| mutation.push(operation));
    mutation.finish().into_iter().for_each(|mutation| table.apply(&mutation).unwrap());
}

fn set(value: &[u8]) -> Operation<'_> {
    Operation::Set { key: KEY, value, expire_at_ms: None }
}

fn add(name: &[u8]) -> Operation<'_> {
    Operation::SetElement { key: KEY, kind: Kind::Hash, name, value: b"value", is_new: true }
}

/// Returns the original, its copy and the size of the longest slice.
fn copy_during(first: &[Operation<'_>], change: &[Operation<'_>], is_latest: bool) -> (Table, Table, usize) {
    let (mut table, mut copy, mut sizes) = (Table::new(), Table::new(), Vec::new());
    apply(&mut table, first);
    let mut next = Some(Cursor::default());
    while let Some(from) = next {
        if sizes.len() == 2 {
            apply(&mut table, change);
        }
        let mut slice = BytesMut::new();
        next = table.slice_unmixed(&from, SLICE_BYTES, is_latest, &mut slice);
        assert!(next.as_ref().is_none_or(|next| *next > from));
        copy.load(&slice).unwrap();
        sizes.push(slice.len());
    }
    assert!(sizes.len() > 2);
    (table, copy, sizes.into_iter().max().unwrap())
}

#[test]
fn changed_value_is_never_mixed_with_its_earlier_parts() {
    let names = Vec::from_iter((0..2000u32).map(u32::to_be_bytes));
    let delete = || Operation::Delete { key: KEY };
    for first in [vec![set(&[1; 5000])], names.iter().map(|name| add(name)).collect()] {
        for change in [
            vec![set(b"short")],
            vec![set(&[2; 5000])],
            vec![set(&[2; 9000])],
            vec![delete(), add(b"field")],
            vec![delete()],
        ] {
            let (table, mut copy, _) = copy_during(&first, &change, true);
            match table.get(KEY) {
                Some(_) => assert_eq!(copy.digest(), table.digest()),
                None => assert_eq!(copy.get(KEY).unwrap().expire_at_ms, Some(1)),
            }
            apply(&mut copy, &change);
            assert_eq!(copy.digest(), table.digest(), "after replay");
        }
    }
}

#[test]
fn unchanged_and_huge_strings_stay_in_parts() {
    let huge = vec![2; 9 << 20];
    for change in [vec![], vec![set(&huge)]] {
        let (table, mut copy, longest) = copy_during(&[set(&[1; 5000])], &change, true);
        apply(&mut copy, &change);
        assert_eq!(copy.digest(), table.digest());
        assert!(longest < 2 * SLICE_BYTES);
    }
}

#[test]
fn earlier_state_does_not_expire_a_key_that_it_lacks() {
    let (_, copy, _) = copy_during(&[set(&[1; 5000])], &[Operation::Delete { key: KEY }], false);
    assert_eq!(copy.get(KEY).unwrap().expire_at_ms, None);
}
