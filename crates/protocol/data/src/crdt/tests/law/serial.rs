//! Runs writes in every order on an ordered table, whose commands are compared with Redis elsewhere.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use consort_resp::Value;

use super::{LATE_MS, Write};
use crate::crdt::tests::examples::prepare_text;
use crate::view::Found;
use crate::{Kind, Operation, Table, View, database};

/// What clients can see.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Contents {
    pub values: BTreeMap<Bytes, String>,
    /// Of keys and fields.
    expiries: BTreeMap<Bytes, u64>,
}

pub fn contents_of(view: &View<'_>) -> Contents {
    let mut contents = Contents::default();
    for key in [0, 1]
        .into_iter()
        .flat_map(|number| ["j", "k", "n"].map(|name| database::stored(number, &name.into())))
    {
        let Some(found) = view.find(None, &key).and_then(|found| found.at(view.now_ms)) else { continue };
        contents.expiries.extend(found.expire_at_ms().map(|at_ms| (key.clone(), at_ms)));
        let mut parts = Vec::new();
        match &found {
            Found::String(string) => parts.push(string.bytes().escape_ascii().to_string()),
            Found::Collection(list) if list.kind == Kind::List => {
                parts.extend(list.elements().map(|one| one.value.escape_ascii().to_string()))
            }
            Found::Collection(found) => {
                for field in found.fields() {
                    parts.push(format!("{}={}", field.name.escape_ascii(), field.value.escape_ascii()));
                    contents
                        .expiries
                        .extend(field.expire_at_ms.map(|at_ms| ([&key, field.name].concat().into(), at_ms)));
                }
                parts.sort();
            }
        }
        contents.values.insert(key, format!("{} {}", found.type_name(), parts.join(" ")));
    }
    contents
}

#[derive(Debug, Default)]
pub struct Serial {
    pub results: BTreeSet<Contents>,
    /// The result of each write without the others.
    pub alone: Vec<Contents>,
    /// In some order a write decides otherwise than it does alone.
    pub has_stale_read: bool,
    /// In some order an early write's expiry passes before the late writes.
    pub has_unknown_expiry: bool,
}

/// What a write has found and done.
#[derive(Debug)]
struct Step {
    /// Without the removal of what had expired.
    operations: Vec<String>,
    has_failed: bool,
    /// The keys and fields of the state that have not expired.
    live: BTreeSet<Bytes>,
}

/// Returns the table, and the step of each write.
fn run_in_order<'w>(state: &str, writes: impl Iterator<Item = &'w Write>) -> (Table, Vec<Step>) {
    let (mut table, mut steps) = (Table::new(), Vec::new());
    let run = |table: &mut Table, text: &str, at_ms: u64| {
        let prepared = prepare_text(text, &View::new(table, None, at_ms));
        prepared.mutation.iter().for_each(|mutation| table.apply(mutation).unwrap());
        prepared
    };
    run(&mut table, state, 1);
    for write in writes {
        let live = ["EXISTS k", "HEXISTS k f"]
            .into_iter()
            .filter(|query| run(&mut table, query, write.at_ms).reply == Value::Integer(1));
        let live = live.map(Bytes::from).collect();
        let prepared = run(&mut table, write.text, write.at_ms);
        let describe = |operation| match operation {
            // The position depends on the neighbours.
            Operation::SetElement { kind: Kind::List, is_new: true, value, .. } => format!("{value:?}"),
            other => format!("{other:?}"),
        };
        let operations = prepared
            .mutation
            .iter()
            .flat_map(|mutation| mutation.operations().flatten().map(describe))
            .collect();
        let has_failed = match &prepared.reply {
            Value::Array(replies) => replies.iter().any(Value::is_error),
            reply => reply.is_error(),
        };
        steps.push(Step { operations, has_failed, live });
    }
    (table, steps)
}

impl Serial {
    pub fn run(state: &str, writes: &[Write], end_ms: u64) -> Serial {
        const ORDERS: [&[usize]; 8] =
            [&[0, 1], &[1, 0], &[0, 1, 2], &[0, 2, 1], &[1, 0, 2], &[1, 2, 0], &[2, 0, 1], &[2, 1, 0]];
        let (mut serial, mut steps_alone) = (Serial::default(), Vec::new());
        let is_late = |index: &usize| writes[*index].at_ms >= LATE_MS;
        let known = contents_of(&View::new(&run_in_order(state, [].iter()).0, None, 1)).expiries;
        // Concurrent writes have no order, unless a deadline lies between them.
        let mut is_divided = known.values().any(|at_ms| *at_ms < end_ms);
        for write in writes {
            let (table, steps) = run_in_order(state, [write].into_iter());
            let expiries = contents_of(&View::new(&table, None, write.at_ms)).expiries;
            serial.has_unknown_expiry |=
                expiries.iter().any(|(name, at_ms)| *at_ms < end_ms && known.get(name) != Some(at_ms));
            serial.alone.push(contents_of(&View::new(&table, None, end_ms)));
            steps_alone.extend(steps);
        }
        is_divided |= serial.has_unknown_expiry;
        for order in ORDERS
            .iter()
            .filter(|order| order.len() == writes.len() && (!is_divided || order.is_sorted_by_key(is_late)))
        {
            let (table, steps) = run_in_order(state, order.iter().map(|index| &writes[*index]));
            serial.results.insert(contents_of(&View::new(&table, None, end_ms)));
            for (step, index) in steps.iter().zip(*order) {
                let alone = &steps_alone[*index];
                let is_first_late = order.iter().find(|index| is_late(index)) == Some(index);
                let was_extended = is_first_late
                    && !step.live.is_subset(&alone.live)
                    && known.values().any(|at_ms| *at_ms < end_ms);
                let extends_too_late = !alone.live.is_subset(&step.live)
                    && is_late(index)
                    && known
                        .iter()
                        .any(|(name, at_ms)| serial.alone[*index].expiries.get(name) != Some(at_ms))
                    && ["EXPIRE", "PERSIST", "GETEX"].iter().any(|word| writes[*index].text.contains(word));
                serial.has_stale_read |= was_extended
                    || extends_too_late
                    || step.has_failed != alone.has_failed
                    || (step.operations != alone.operations
                        && (writes[*index].reads || alone.operations.is_empty()));
            }
        }
        serial
    }
}
