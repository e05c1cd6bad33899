//! The table against a plain twin, and the laws of snapshots and digests.

use std::collections::BTreeMap;

use bytes::BytesMut;
use proptest::prelude::*;

use super::*;
use crate::collection::{CollectionRef, Element, Kind, position, score, stream};
use crate::mutation::{Mutation, MutationBuilder, Operation};
use crate::varint;

/// What a key holds.
#[derive(Clone, Debug, PartialEq)]
enum Held {
    String(Vec<u8>),
    Collection(Kind, BTreeMap<Vec<u8>, Vec<u8>>),
}

impl Held {
    fn of(value: ValueRef<'_>) -> Held {
        match value {
            ValueRef::String(bytes) => Held::String(bytes.to_vec()),
            ValueRef::Collection(collection) => {
                let elements = collection.elements().map(|e| (e.name.to_vec(), e.value.to_vec()));
                Held::Collection(collection.kind, elements.collect())
            }
        }
    }

    /// A string's bytes, or a collection's packed elements.
    fn content(&self) -> Vec<u8> {
        match self {
            Held::String(bytes) => bytes.clone(),
            Held::Collection(_, elements) => {
                let mut content = Vec::new();
                elements.iter().for_each(|(name, value)| Element { name, value }.write(&mut content));
                content
            }
        }
    }

    fn with_value<T>(&self, run: impl FnOnce(ValueRef<'_>) -> T) -> T {
        let content = self.content();
        match self {
            Held::String(_) => run(ValueRef::String(&content)),
            Held::Collection(kind, _) => run(ValueRef::Collection(CollectionRef::packed(*kind, &content))),
        }
    }
}

/// The plain twin: what each key holds, and its expiry.
type Twin = BTreeMap<Vec<u8>, (Held, Option<u64>)>;

/// An operation that owns its bytes.
#[derive(Clone, Debug)]
enum Step {
    Set(u8, Vec<u8>, Option<u64>),
    SetRange(u8, u64, Vec<u8>),
    Delete(u8),
    Expire(u8, Option<u64>),
    Flush,
    /// An element of a collection, after the key was deleted if it held something else.
    SetElement(u8, Kind, u8, Vec<u8>),
    /// The key is deleted if it was the last one.
    RemoveElement(u8, u8),
    /// So many elements from this one on.
    SetCollection(u8, Kind, u8, u8, Option<u64>),
}

fn kind() -> impl Strategy<Value = Kind> {
    prop_oneof![
        Just(Kind::Hash),
        Just(Kind::Set),
        Just(Kind::List),
        Just(Kind::SortedSet),
        Just(Kind::Stream)
    ]
}

/// The element with this number, with a value such as the type has.
fn element(kind: Kind, number: u8, value: &[u8]) -> (Vec<u8>, Vec<u8>) {
    match kind {
        Kind::Hash => (vec![number; 1 + usize::from(number % 40)], value.to_vec()),
        Kind::Set => (vec![number; 1 + usize::from(number % 40)], Vec::new()),
        Kind::List => ([&position::first()[..7], &[number]].concat(), value.to_vec()),
        Kind::SortedSet => (vec![number; 3], score::encode(value.len() as f64).to_vec()),
        Kind::Stream => {
            let fields = [Bytes::from_static(b"field"), Bytes::copy_from_slice(value)];
            (stream::entry(stream::Id::new(number.into(), 0)), stream::fields(&fields).to_vec())
        }
    }
}

/// Names of keys: short, long, and some in one slot.
fn key(number: u8) -> Vec<u8> {
    match number % 4 {
        0 => format!("key:{number}").into_bytes(),
        1 => format!("{{tag}}{number}").into_bytes(),
        2 => vec![number],
        _ => vec![number; 3000],
    }
}

/// Values around the length from which entries are held apart.
fn value() -> impl Strategy<Value = Vec<u8>> {
    prop_oneof![
        4 => proptest::collection::vec(any::<u8>(), 0..40),
        1 => (any::<u8>(), 1000..4200usize).prop_map(|(byte, length)| vec![byte; length]),
        1 => (any::<u8>(), 4200..20_000usize).prop_map(|(byte, length)| vec![byte; length]),
    ]
}

fn expiry() -> impl Strategy<Value = Option<u64>> {
    proptest::option::of(1..20u64)
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        8 => (any::<u8>(), value(), expiry()).prop_map(|(k, v, e)| Step::Set(k, v, e)),
        // Over one another: strings of one length that end, most of them.
        8 => (0..16u8, any::<u8>(), expiry()).prop_map(|(k, byte, e)| Step::Set(k, vec![byte; 5], e)),
        4 => (any::<u8>(), 0..9000u64, value()).prop_map(|(k, o, v)| Step::SetRange(k, o, v)),
        4 => any::<u8>().prop_map(Step::Delete),
        3 => (any::<u8>(), expiry()).prop_map(|(k, e)| Step::Expire(k, e)),
        1 => (0..40u8).prop_map(|n| if n == 0 { Step::Flush } else { Step::Delete(n) }),
        30 => (0..12u8, kind(), any::<u8>(), value()).prop_map(|(k, kind, n, v)| Step::SetElement(k, kind, n, v)),
        // Mostly of the kind that its key has, so that collections grow long.
        60 => (0..12u8, any::<u8>(), value()).prop_map(|(k, n, v)| {
            let kinds = [Kind::Hash, Kind::Set, Kind::List, Kind::SortedSet, Kind::Stream];
            let kind = kinds[usize::from(k % 5)];
            Step::SetElement(k, kind, n, v)
        }),
        30 => (0..12u8, any::<u8>()).prop_map(|(k, n)| Step::RemoveElement(k, n)),
        3 => (0..12u8, kind(), any::<u8>(), 1..250u8, expiry())
            .prop_map(|(k, kind, n, count, e)| Step::SetCollection(k, kind, n, count, e)),
    ]
}

impl Step {
    /// The mutation that a command makes of it when the keys hold this; none if there is nothing to do.
    fn mutation(&self, twin: &Twin) -> Option<Mutation> {
        let mut builder = MutationBuilder::new();
        let held = twin.get(&key(self.number()));
        match self {
            Step::Set(number, value, expire_at_ms) => {
                builder.push(&Operation::Set { key: &key(*number), value, expire_at_ms: *expire_at_ms });
            }
            Step::SetRange(number, offset, bytes) => {
                if matches!(held, Some((Held::Collection(..), _))) {
                    builder.push(&Operation::Delete { key: &key(*number) });
                }
                builder.push(&Operation::SetRange { key: &key(*number), offset: *offset, bytes });
            }
            Step::Delete(number) => builder.push(&Operation::Delete { key: &key(*number) }),
            // Expire is made only for keys that are there: see `mutation`.
            Step::Expire(_, _) if held.is_none() => {}
            Step::Expire(number, expire_at_ms) => {
                builder.push(&Operation::Expire { key: &key(*number), expire_at_ms: *expire_at_ms });
            }
            Step::Flush => builder.push(&Operation::Flush),
            Step::SetElement(number, kind, element_number, value) => {
                if held.is_some_and(|(held, _)| !matches!(held, Held::Collection(other, _) if other == kind))
                {
                    builder.push(&Operation::Delete { key: &key(*number) });
                }
                let (name, value) = element(*kind, *element_number, value);
                let is_new = false;
                builder.push(&Operation::SetElement {
                    key: &key(*number),
                    kind: *kind,
                    name: &name,
                    value: &value,
                    is_new,
                });
            }
            Step::RemoveElement(number, element_number) => {
                let Some((Held::Collection(kind, elements), _)) = held else { return None };
                let (name, _) = element(*kind, *element_number, b"");
                match elements.contains_key(&name) {
                    false => return None,
                    true if elements.len() == 1 => builder.push(&Operation::Delete { key: &key(*number) }),
                    true => {
                        let (at_end, score) = (None, &[][..]);
                        builder.push(&Operation::RemoveElement {
                            key: &key(*number),
                            kind: *kind,
                            name: &name,
                            at_end,
                            score,
                        });
                    }
                }
            }
            Step::SetCollection(number, kind, first, count, expire_at_ms) => {
                let content = Held::Collection(*kind, elements(*kind, *first, *count)).content();
                let (kind, expire_at_ms) = (*kind, *expire_at_ms);
                builder.push(&Operation::SetCollection {
                    key: &key(*number),
                    kind,
                    content: &content,
                    expire_at_ms,
                });
            }
        }
        builder.finish()
    }

    fn number(&self) -> u8 {
        match self {
            Step::Set(number, ..)
            | Step::SetRange(number, ..)
            | Step::Delete(number)
            | Step::Expire(number, _)
            | Step::SetElement(number, ..)
            | Step::RemoveElement(number, _)
            | Step::SetCollection(number, ..) => *number,
            Step::Flush => 0,
        }
    }

    fn apply_to(&self, twin: &mut Twin) {
        let key = key(self.number());
        match self {
            Step::Set(_, value, expire_at_ms) => {
                twin.insert(key, (Held::String(value.clone()), *expire_at_ms));
            }
            Step::SetRange(_, offset, bytes) => {
                let held = twin.entry(key).or_insert_with(|| (Held::String(Vec::new()), None));
                if let Held::Collection(..) = held.0 {
                    *held = (Held::String(Vec::new()), None);
                }
                let Held::String(value) = &mut held.0 else { return };
                let (start, end) = (*offset as usize, *offset as usize + bytes.len());
                value.resize(value.len().max(end), 0);
                value[start..end].copy_from_slice(bytes);
            }
            Step::Delete(_) => {
                twin.remove(&key);
            }
            Step::Expire(_, expire_at_ms) => {
                if let Some((_, expiry)) = twin.get_mut(&key) {
                    *expiry = *expire_at_ms;
                }
            }
            Step::Flush => twin.clear(),
            Step::SetElement(_, kind, number, value) => {
                let (name, value) = element(*kind, *number, value);
                let held =
                    twin.entry(key).or_insert_with(|| (Held::Collection(*kind, BTreeMap::new()), None));
                if !matches!(held.0, Held::Collection(other, _) if other == *kind) {
                    *held = (Held::Collection(*kind, BTreeMap::new()), None);
                }
                let Held::Collection(_, elements) = &mut held.0 else { return };
                elements.insert(name, value);
            }
            Step::RemoveElement(_, number) => {
                let Some((Held::Collection(kind, elements), _)) = twin.get_mut(&key) else { return };
                elements.remove(&element(*kind, *number, b"").0);
                if elements.is_empty() {
                    twin.remove(&key);
                }
            }
            Step::SetCollection(_, kind, first, count, expire_at_ms) => {
                twin.insert(key, (Held::Collection(*kind, elements(*kind, *first, *count)), *expire_at_ms));
            }
        }
    }
}

fn elements(kind: Kind, first: u8, count: u8) -> BTreeMap<Vec<u8>, Vec<u8>> {
    (0..count).map(|index| element(kind, first.wrapping_add(index), b"of many")).collect()
}

fn contents(table: &Table) -> Twin {
    let entries = table.entries_from(0);
    entries.map(|(_, entry)| (entry.key.to_vec(), (Held::of(entry.value), entry.expire_at_ms))).collect()
}

fn table_of(twin: &Twin) -> Table {
    let mut table = Table::new();
    for (key, (held, expire_at_ms)) in twin {
        held.with_value(|value| table.put(&Entry { key, value, expire_at_ms: *expire_at_ms }));
    }
    table
}

/// Everything that a table says of itself, against its twin.
fn check(table: &Table, twin: &Twin) {
    assert_eq!(&contents(table), twin);
    assert_eq!(table.len(), twin.len());
    let bytes: usize = twin.iter().map(|(key, (held, _))| key.len() + held.content().len()).sum();
    assert_eq!(table.bytes(), bytes as u64);
    assert_eq!(table.digest(), table.recompute_digest());
    assert_eq!(
        table.digest(),
        table_of(twin).digest(),
        "the digest is that of the state, not of the history"
    );
    let ends = twin.iter().filter_map(|(key, (_, expiry))| Some((expiry.as_ref()?, position_of(key))));
    assert_eq!(table.expiring(), ends.collect::<std::collections::BTreeSet<_>>().len());
    assert_eq!(table.next_expiry_ms(), twin.values().filter_map(|(_, expiry)| *expiry).min());
    let mut due: Vec<_> = twin.iter().filter(|(_, (_, e))| e.is_some_and(|e| e <= 10)).collect();
    due.sort_by_key(|(_, (_, expiry))| *expiry);
    let expired = table.expired(10, usize::MAX);
    assert_eq!(expired.len(), due.len());
    assert!(expired.iter().zip(&due).all(|(key, (_, due))| twin[&key[..]].1 == due.1), "earliest first");
    assert!(table.entries_from(0).map(|(position, _)| position).is_sorted());
    assert!(table.entries_from(0).all(|(position, entry)| position == position_of(entry.key)));
}

/// Does a step to both. Gives its mutation.
fn run(step: &Step, table: &mut Table, twin: &mut Twin) -> Option<Mutation> {
    let mutation = step.mutation(twin)?;
    assert_eq!(table.apply(&mutation), Ok(()));
    step.apply_to(twin);
    Some(mutation)
}

/// A primary keeps that for each write that a failover may take back.
#[test]
fn what_takes_a_mutation_back_holds_a_long_value_once() {
    const LONG: usize = 1 << 20;
    let (kind, long) = (Kind::Hash, vec![7; LONG]);
    let set = |value| Operation::Set { key: b"string", value, expire_at_ms: None };
    let put = |key, name, value| Operation::SetElement { key, kind, name, value, is_new: false };
    let mut table = Table::new();
    let before = [set(&long), put(b"hash", b"field", &long)].into_iter().collect::<MutationBuilder>();
    table.apply(&before.finish().unwrap()).unwrap();
    let names: Vec<[u8; 4]> = (0..1000u32).map(u32::to_be_bytes).collect();
    let fields = names.iter().map(|name| put(b"string", name, b"1"));
    for (what, operations) in [
        ("it is written again and again", vec![set(b"1"); 100]),
        ("it becomes a hash", std::iter::once(Operation::Delete { key: b"string" }).chain(fields).collect()),
        ("an element is written again and again", vec![put(b"hash", b"field", b"1"); 100]),
        ("all goes", (0..100).flat_map(|_| [set(b"1"), Operation::Flush]).collect()),
    ] {
        let mutation = operations.into_iter().collect::<MutationBuilder>().finish().unwrap();
        let (held, told) = (table.inverse_of(&mutation).unwrap().bytes(), table.bytes_taken_away(&mutation));
        assert!(held.max(told) < 4 * LONG as u64, "{what}: {held} bytes are held, {told} were foretold");
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 128, ..ProptestConfig::default() })]

    #[test]
    fn a_table_holds_what_its_twin_holds(steps in proptest::collection::vec(step(), 1..300)) {
        let (mut table, mut twin) = (Table::new(), Twin::new());
        for step in &steps {
            run(step, &mut table, &mut twin);
        }
        check(&table, &twin);
        for number in 0..=u8::MAX {
            let entry = table.get(&key(number)).map(|entry| (Held::of(entry.value), entry.expire_at_ms));
            prop_assert_eq!(entry.as_ref(), twin.get(&key(number)));
        }
    }

    /// Hints are taken before the mutations in front are applied, and some are meant for another key.
    #[test]
    fn a_hint_changes_nothing(steps in proptest::collection::vec((step(), any::<u8>()), 1..300)) {
        let (mut table, mut twin) = (Table::new(), Twin::new());
        for steps in steps.chunks(Table::TOUCHED_AT_ONCE) {
            let keys: Vec<_> = steps.iter().map(|(step, _)| key(step.number())).collect();
            let hints = table.touch(keys.iter().map(Vec::as_slice));
            for (turn, (step, chance)) in steps.iter().enumerate() {
                let Some(mutation) = step.mutation(&twin) else { continue };
                let hint = hints.get(usize::from(*chance)).unwrap_or(&hints[turn]);
                prop_assert_eq!(table.apply_with(&mutation, Some(*hint)), Ok(()));
                step.apply_to(&mut twin);
            }
        }
        check(&table, &twin);
    }

    /// What takes a mutation back does, whatever it was, and the last of several first. Most have several operations, on few keys.
    #[test]
    fn mutations_can_be_taken_back(
        before in proptest::collection::vec(step(), 0..100),
        undone in proptest::collection::vec((step(), 0..4u8), 1..100),
    ) {
        let (mut table, mut twin) = (Table::new(), Twin::new());
        for step in &before {
            run(step, &mut table, &mut twin);
        }
        let mut inverses = Vec::new();
        let (mut later, mut builder) = (twin.clone(), MutationBuilder::new());
        for (step, goes_on) in &undone {
            if let Some(mutation) = step.mutation(&later) {
                mutation.operations().for_each(|operation| builder.push(&operation.unwrap()));
                step.apply_to(&mut later);
            }
            if *goes_on > 0 {
                continue;
            }
            let Some(mutation) = std::mem::take(&mut builder).finish() else { continue };
            inverses.push(table.inverse_of(&mutation).unwrap());
            table.apply(&mutation).unwrap();
        }
        for inverse in inverses.iter().rev() {
            table.take_back(inverse);
        }
        check(&table, &twin);
    }

    /// What is told of a lost write does it again.
    #[test]
    fn mutations_can_be_said_as_commands(steps in proptest::collection::vec(step(), 1..80)) {
        let (mut table, mut copy, mut twin) = (Table::new(), Table::new(), Twin::new());
        for step in &steps {
            // No command writes nothing.
            if matches!(step, Step::SetRange(_, _, bytes) if bytes.is_empty()) {
                continue;
            }
            let Some(mutation) = run(step, &mut table, &mut twin) else { continue };
            for operation in mutation.operations() {
                for arguments in operation.unwrap().as_commands() {
                    let command = crate::Command::lookup(&arguments[0]).expect("a command");
                    let view = crate::View::new(&copy, None, 0);
                    let prepared = crate::prepare(command, &arguments, &view, &crate::Stamp::default());
                    prop_assert!(!prepared.reply.is_error(), "{:?}: {:?}", arguments, prepared.reply);
                    if let Some(mutation) = prepared.mutation {
                        copy.apply(&mutation).unwrap();
                    }
                }
            }
        }
        check(&copy, &twin);
    }

    /// Slices are taken while mutations go on, and so are the parts of long entries; with all mutations since the first slice the copy is
    /// exact.
    #[test]
    fn a_fuzzy_snapshot_is_exact(
        before in proptest::collection::vec(step(), 0..100),
        during in proptest::collection::vec((step(), any::<bool>()), 1..200),
        max_bytes in 1..5000usize,
    ) {
        let (mut table, mut twin) = (Table::new(), Twin::new());
        let mut log = Vec::new();
        for step in &before {
            run(step, &mut table, &mut twin);
        }
        let mut slices = Vec::new();
        let mut cursor = Some(Cursor::default());
        let take = |table: &Table, cursor: &mut Option<Cursor>, slices: &mut Vec<BytesMut>| {
            let Some(from) = cursor.take() else { return };
            let mut slice = BytesMut::new();
            *cursor = table.slice(&from, max_bytes, &mut slice);
            assert!(cursor.as_ref().is_none_or(|next| *next > from), "it goes on");
            // Beside what was asked for a few elements, which may be long.
            assert!(slice.len() <= 2 * max_bytes.max(1024) + 80_000, "{} of {max_bytes} bytes", slice.len());
            slices.push(slice);
        };
        for (step, slice_now) in &during {
            if *slice_now {
                take(&table, &mut cursor, &mut slices);
            }
            log.extend(run(step, &mut table, &mut twin));
        }
        while cursor.is_some() {
            take(&table, &mut cursor, &mut slices);
        }
        let mut copy = Table::new();
        for slice in &slices {
            prop_assert_eq!(copy.load(slice), Ok(()));
        }
        for mutation in &log {
            prop_assert_eq!(copy.apply(mutation), Ok(()));
        }
        prop_assert_eq!(copy.digest(), table.digest());
        check(&copy, &twin);
    }

    /// Applied together or in turn: nobody can tell, nor from the digests in between. A malformed one ends it.
    #[test]
    fn mutations_applied_together_do_what_they_do_in_turn(
        before in proptest::collection::vec(step(), 0..100),
        steps in proptest::collection::vec((step(), 0..4u8), 1..200),
        damaged in proptest::option::of(0..200usize),
    ) {
        let (mut table, mut together, mut twin) = (Table::new(), Table::new(), Twin::new());
        for step in &before {
            if let Some(mutation) = run(step, &mut table, &mut twin) {
                together.apply(&mutation).unwrap();
            }
        }
        // Some have several operations, some none.
        let (mut mutations, mut builder) = (Vec::new(), MutationBuilder::new());
        for (step, goes_on) in &steps {
            if let Some(mutation) = step.mutation(&twin) {
                mutation.operations().for_each(|operation| builder.push(&operation.unwrap()));
                step.apply_to(&mut twin);
            }
            if *goes_on > 0 {
                mutations.push(std::mem::take(&mut builder).finish());
            }
        }
        if let Some(mutation) = damaged.and_then(|number| mutations.get_mut(number)?.as_mut()) {
            *mutation = Mutation(Bytes::from([&mutation.0[..], b"\xff"].concat()));
        }
        let in_turn = mutations.iter().flatten().try_for_each(|mutation| table.apply(mutation));
        prop_assert_eq!(together.apply_all(bytes_of(&mutations), 0).is_ok(), in_turn.is_ok());
        prop_assert_eq!(together.digest(), table.digest());
        prop_assert_eq!(contents(&together), contents(&table));
        prop_assert_eq!(together.digest(), together.recompute_digest());
        prop_assert_eq!(together.expiring(), table.expiring());
    }

    /// Both halves are tables in their own right, and go on as such.
    #[test]
    fn a_table_divided_is_two(
        before in proptest::collection::vec(step(), 0..200),
        after in proptest::collection::vec(step(), 0..100),
        first in 1..SLOTS,
    ) {
        let (mut lower, mut twin) = (Table::with_slots(0, SLOTS - 1), Twin::new());
        for step in &before {
            run(step, &mut lower, &mut twin);
        }
        let whole = lower.digest();
        let mut upper = lower.split_off(first);
        prop_assert_eq!((lower.slots(), upper.slots()), ((0, first - 1), (first, SLOTS - 1)));
        prop_assert_eq!(lower.digest().wrapping_add(upper.digest()), whole);
        let mut twins = [Twin::new(), Twin::new()];
        for (key, held) in twin {
            twins[usize::from(key_slot(&key) >= first)].insert(key, held);
        }
        check(&lower, &twins[0]);
        check(&upper, &twins[1]);
        for step in &after {
            let side = match step {
                Step::Flush => 0,
                step => usize::from(key_slot(&key(step.number())) >= first),
            };
            run(step, if side == 0 { &mut lower } else { &mut upper }, &mut twins[side]);
        }
        check(&lower, &twins[0]);
        check(&upper, &twins[1]);
    }

    #[test]
    fn any_bytes_load_or_fail(bytes in proptest::collection::vec(prop_oneof![9 => 0..0x14u8, 1 => Just(0x20)], 0..60)) {
        let mut table = Table::new();
        if table.load(&bytes).is_err() {
            prop_assert!(table.is_empty(), "nothing was loaded");
        }
    }
}

fn bytes_of(mutations: &[Option<Mutation>]) -> impl Iterator<Item = &[u8]> {
    mutations.iter().flatten().map(|mutation| &mutation.0[..])
}

fn set(table: &mut Table, key: &[u8], value: &[u8], expire_at_ms: Option<u64>) {
    table.put(&Entry { key, value: ValueRef::String(value), expire_at_ms });
}

fn delete(table: &mut Table, key: &[u8]) {
    let builder = MutationBuilder::from_iter([Operation::Delete { key }]);
    table.apply(&builder.finish().expect("an operation")).expect("well formed");
}

/// All entries are alike but for their keys, so that nothing else tells a wrong hint from a right one.
#[test]
fn a_hint_at_another_key_or_at_a_leaf_that_is_gone_is_not_followed() {
    let (mut table, mut twin) = (Table::new(), Twin::new());
    let keys: Vec<_> = (0..3000).map(|number| format!("key:{number:08}").into_bytes()).collect();
    keys.iter().for_each(|key| set(&mut table, key, b"old", Some(7)));
    let hints = table.touch(keys.iter().map(Vec::as_slice));
    for (key, hint) in keys.iter().zip(hints) {
        assert_eq!(table.leaves.leaf(hint.leaf).entry(hint.index).key, key, "a fresh hint is right");
    }
    let mut write = |table: &mut Table, key: &Vec<u8>, value: &[u8], hint| {
        let operation = Operation::Set { key, value, expire_at_ms: Some(9) };
        let mutation = MutationBuilder::from_iter([operation]).finish().expect("an operation");
        table.apply_with(&mutation, Some(hint)).expect("well formed");
        twin.insert(key.clone(), (Held::String(value.to_vec()), Some(9)));
    };
    for (key, hint) in keys.iter().zip(hints.into_iter().cycle()) {
        write(&mut table, key, b"new", hint);
    }
    assert!(table.entries_from(0).all(|(_, entry)| entry.value == ValueRef::String(b"new")));
    keys[hints.len()..].iter().for_each(|key| delete(&mut table, key));
    assert!(hints.iter().any(|hint| hint.leaf >= table.leaves.len()));
    for (key, hint) in keys.iter().zip(hints) {
        write(&mut table, key, b"end", hint);
    }
    twin.retain(|key, _| keys[..hints.len()].contains(key));
    check(&table, &twin);
}

#[test]
fn many_keys_split_and_merge_leaves() {
    let mut table = Table::new();
    let key = |number: u32| format!("key:{number:08}").into_bytes();
    for number in 0..20_000 {
        set(&mut table, &key(number), &number.to_le_bytes(), None);
    }
    assert_eq!(table.len(), 20_000);
    assert!(table.leaves.len() > 20_000 / 600, "{} leaves", table.leaves.len());
    assert!((0..20_000).all(|number| {
        table.get(&key(number)).map(|entry| entry.value) == Some(ValueRef::String(&number.to_le_bytes()))
    }));
    let full = table.digest();
    for number in 0..20_000 {
        if number % 100 != 0 {
            delete(&mut table, &key(number));
        }
    }
    assert_eq!(table.len(), 200);
    assert!(table.leaves.len() < 10, "{} leaves are left", table.leaves.len());
    assert_eq!(table.digest(), table.recompute_digest());
    for number in 0..20_000 {
        set(&mut table, &key(number), &number.to_le_bytes(), None);
    }
    assert_eq!(table.digest(), full, "the same state, the same digest");
}

/// In its own order, joined from slices, or all at once from a log: leaves are filled once, and later ones find room in them.
#[test]
fn a_table_loaded_in_order_is_as_full_as_others() {
    let mut table = Table::new();
    let key = |number: u32| format!("key:{number:08}").into_bytes();
    let mut log = Vec::new();
    for number in 0..20_000 {
        set(&mut table, &key(number), &[7; 64], None);
        let set = Operation::Set { key: &key(number), value: &[7; 64], expire_at_ms: None };
        log.push(MutationBuilder::from_iter([set]).finish());
    }
    let (mut loaded, mut replayed) = (Table::new(), Table::new());
    let mut cursor = Some(Cursor::default());
    while let Some(from) = cursor {
        let mut slice = BytesMut::new();
        cursor = table.slice(&from, 10_000, &mut slice);
        loaded.load(&slice).expect("a slice");
    }
    replayed.apply_all(bytes_of(&log), log.len()).expect("they are mutations");
    assert_eq!(replayed.digest(), table.digest());
    for mut copy in [loaded, replayed] {
        assert!(copy.leaves.len() <= table.leaves.len(), "{} leaves", copy.leaves.len());
        assert!(copy.entries_from(0).eq(table.entries_from(0)));
        for number in 20_000..40_000 {
            set(&mut copy, &key(number), &[7; 64], None);
        }
        assert!((0..40_000).all(|number| copy.get(&key(number)).is_some()));
        assert!(copy.entries_from(0).map(|(position, _)| position).is_sorted());
        assert_eq!((copy.len(), copy.digest()), (40_000, copy.recompute_digest()));
    }
}

#[test]
fn slots_can_be_counted_and_listed() {
    let mut table = Table::new();
    for number in 0..3000 {
        set(&mut table, format!("{{a}}{number}").as_bytes(), b"v", None);
        set(&mut table, format!("other:{number}").as_bytes(), b"v", None);
    }
    let slot = key_slot(b"a");
    let others = (0..3000).filter(|n| key_slot(format!("other:{n}").as_bytes()) == slot).count();
    assert_eq!(table.count_in_slot(slot), 3000 + others);
    assert_eq!(table.keys_in_slot(slot, 7).len(), 7);
    assert!(table.keys_in_slot(slot, usize::MAX).iter().all(|key| key_slot(key) == slot));
    let all: usize = (0..SLOTS).map(|slot| table.count_in_slot(slot)).sum();
    assert_eq!(all, 6000);
    // Half of the positions stand close together, so that guessing where one is goes wrong.
    for number in 0..3000 {
        assert!(table.get(format!("{{a}}{number}").as_bytes()).is_some());
        assert!(table.get(format!("other:{number}").as_bytes()).is_some());
        assert!(table.get(format!("{{a}}x{number}").as_bytes()).is_none());
    }
}

#[test]
fn every_rank_is_another_key() {
    let mut table = Table::new();
    assert_eq!(table.entry_at_rank(7), None);
    for number in 0..2000u32 {
        set(&mut table, &number.to_le_bytes(), b"", None);
    }
    let mut keys: Vec<_> =
        (0..2000).filter_map(|rank| table.entry_at_rank(rank)).map(|e| e.key_bytes()).collect();
    keys.sort();
    keys.dedup();
    assert_eq!(keys.len(), 2000);
    assert_eq!(table.entry_at_rank(2001), table.entry_at_rank(1));
}

#[test]
fn a_mutation_that_is_not_well_formed_changes_nothing() {
    let mut table = Table::new();
    let good = MutationBuilder::from_iter([Operation::Set { key: b"k", value: b"v", expire_at_ms: None }]);
    let good = good.finish().expect("an operation");
    let bad = Mutation(Bytes::from([&good.0[..], b"\xff"].concat()));
    assert!(table.apply(&bad).is_err());
    assert!(table.is_empty());
}

#[test]
fn a_slice_has_at_least_one_entry_and_may_be_joined() {
    let mut table = Table::new();
    for number in 0..50u8 {
        set(&mut table, &[number], &[number; 100], Some(5));
    }
    let (mut all, mut cursor, mut slices) = (BytesMut::new(), Some(Cursor::default()), 0);
    while let Some(from) = cursor {
        let mut one = BytesMut::new();
        cursor = table.slice(&from, 0, &mut one);
        assert!(!one.is_empty());
        slices += 1;
        all.extend_from_slice(&one);
    }
    assert_eq!(slices, 50);
    let mut copy = Table::new();
    copy.load(&all).expect("slices joined are a slice");
    assert_eq!(copy.digest(), table.digest());
    let nothing = Table::new().slice(&Cursor::default(), 100, &mut BytesMut::new());
    assert_eq!(nothing, None, "an empty table has one empty slice");
}

/// Whoever makes a slice, sends it or loads it is held up for no longer than by others.
#[test]
fn a_long_value_goes_in_many_slices() {
    const LONG: usize = 3 << 20;
    let mut table = Table::new();
    set(&mut table, b"string", &(0..LONG as u32).map(|at| (at / 7) as u8).collect::<Vec<_>>(), Some(9));
    for (key, kind) in [(b"h", Kind::Hash), (b"s", Kind::Set), (b"l", Kind::List), (b"z", Kind::SortedSet)] {
        let mut content = Vec::new();
        for number in 0..40_000u64 {
            let name = ((1 << 63) + number).to_be_bytes();
            let value = if kind == Kind::Set { Vec::new() } else { score::encode(number as f64).to_vec() };
            Element { name: &name, value: &value }.write(&mut content);
        }
        let value = ValueRef::Collection(CollectionRef::packed(kind, &content));
        table.put(&Entry { key, value, expire_at_ms: None });
    }
    let (mut copy, mut cursor, mut slices) = (Table::new(), Some(Cursor::default()), 0);
    while let Some(from) = cursor {
        let mut slice = BytesMut::new();
        cursor = table.slice(&from, 100_000, &mut slice);
        assert!(slice.len() < 210_000, "{} bytes", slice.len());
        copy.load(&slice).expect("a slice");
        slices += 1;
    }
    assert!((40..70).contains(&slices), "{slices} slices");
    assert_eq!((copy.digest(), copy.recompute_digest()), (table.digest(), table.digest()));
    assert!(copy.entries_from(0).eq(table.entries_from(0)));
    assert_eq!(copy.memory_bytes(b"string"), table.memory_bytes(b"string"), "no room is wasted");
}

#[test]
fn a_part_beyond_the_longest_string_is_refused() {
    let part = |offset, length| {
        let mut slice = BytesMut::from(&b"\x20"[..]);
        varint::put(&mut slice, offset);
        varint::put(&mut slice, length);
        Entry { key: b"k", value: ValueRef::String(b"v"), expire_at_ms: None }.write(&mut slice);
        Table::new().load(&slice)
    };
    assert_eq!(part(4, 5), Ok(()));
    for (offset, length) in [(5, 5), (u64::MAX, 5), (u64::MAX, u64::MAX), (1 << 40, 1 << 41)] {
        assert!(part(offset, length).is_err(), "{offset} of {length}");
    }
}

/// Keys may share their position, since that has only some bits of their hashes.
#[test]
fn long_values_at_one_position_go_one_after_the_other() {
    let mut table = Table::new();
    let entries = [(&b"c"[..], 5000), (b"a", 3000), (b"d", 10), (b"b", 7000)];
    for (key, length) in entries {
        let value = vec![key[0]; length];
        table.put_at(77, &Entry { key, value: ValueRef::String(&value), expire_at_ms: None });
    }
    let (mut copy, mut cursor) = (Table::new(), Some(Cursor::default()));
    while let Some(from) = cursor {
        let mut slice = BytesMut::new();
        cursor = table.slice(&from, 1024, &mut slice);
        assert!(cursor.as_ref().is_none_or(|next| *next > from));
        copy.load(&slice).expect("a slice");
    }
    for (key, length) in entries {
        let value = copy.get(key).and_then(|entry| entry.value.as_string());
        assert_eq!(value, Some(&vec![key[0]; length][..]));
    }
}

/// Else a pipeline of them would take the memory of the value again for each.
#[test]
fn to_take_back_a_write_into_a_string_takes_what_was_written() {
    let mut table = Table::new();
    set(&mut table, b"k", &[7; 1 << 20], Some(9));
    let before = table.digest();
    let mut inverses = Vec::new();
    for (offset, bytes) in
        [(1 << 20, &b"behind"[..]), (5, b"within"), ((1 << 20) - 2, b"over the end"), (2 << 20, b"far")]
    {
        let mutation = MutationBuilder::from_iter([Operation::SetRange { key: b"k", offset, bytes }]);
        let mutation = mutation.finish().expect("an operation");
        let inverse = table.inverse_of(&mutation).expect("well formed");
        assert!(inverse.bytes() < 40, "{inverse:?}");
        assert_eq!(table.bytes_taken_away(&mutation), 0);
        table.apply(&mutation).expect("well formed");
        inverses.push(inverse);
    }
    inverses.iter().rev().for_each(|inverse| table.take_back(inverse));
    assert_eq!((table.digest(), table.recompute_digest()), (before, before));
}

#[test]
fn flush_keeps_the_slots() {
    let mut table = Table::with_slots(3, 9);
    set(&mut table, b"k", b"v", Some(1));
    let flush = MutationBuilder::from_iter([Operation::Flush]).finish().expect("an operation");
    table.apply(&flush).expect("well formed");
    assert_eq!((table.len(), table.slots(), table.digest(), table.next_expiry_ms()), (0, (3, 9), 0, None));
}
