//! Measures each case over pending writes, as in a long script or behind a deep pipeline, and compares that
//! with its cost over the table. Only preparing is measured, because nothing else reads pending writes.

use bytes::Bytes;
use consort_cluster::Reply;
use consort_cluster::model::policy::StrategyKind;
use consort_data::crdt::{CrdtMutation, Dot, MergedTable};
use consort_data::mutation::FieldChange;
use consort_data::prepare::merged;
use consort_data::{
    Command, Mutation, MutationBuilder, Operation, Pending, Prepared, SingleLocation, Stamp, Table, View,
    prepare_transaction,
};

use super::case::{Case, Order, STRING_BYTES_PER_ELEMENT, Values};
use super::{counter, measure};

const NOW_MS: u64 = 1_700_000_000_000;
const DOT: Dot = Dot { origin: 1, counter: 1 };
/// Pending writes are indexed once reads have spent that much on them, so the first reads do not count.
const UNMEASURED_RUNS: usize = 48;

/// Strategies share this code, so each takes one arrangement.
#[derive(Clone, Copy, PartialEq)]
enum Arrangement {
    /// The section's data is only pending.
    Created,
    /// It is in the table, and pending writes replace every part of it.
    Rewritten,
    /// The same in a merged keyspace.
    Merged,
}

#[derive(Default)]
struct Data {
    table: Table,
    merged: Option<MergedTable>,
    /// The operations that created it.
    log: Vec<Mutation>,
}

/// Labels the measurements as if the cases followed `cases` once more.
pub fn run_cases(cases: &[Case], strategy: StrategyKind, size: usize) -> Result<(), String> {
    let arrangement = match strategy {
        StrategyKind::Raft => Arrangement::Rewritten,
        StrategyKind::PrimaryReplica => Arrangement::Created,
        StrategyKind::MultiPrimary => Arrangement::Merged,
        StrategyKind::Leaderless => return Ok(()),
    };
    let mut values = Values { size, number: size / 2, reply: Bytes::new() };
    let numbered: Vec<_> =
        (cases.len()..).zip(cases).filter(|(_, case)| is_one_command(case) && !case.spans_groups()).collect();
    for section in numbered.chunk_by(|(_, one), (_, next)| one.section == next.section) {
        let (data, empty) = (Data::new(section[0].1.fixture, arrangement, &values), Data::default());
        let (below, writes) = match arrangement {
            Arrangement::Created => (&empty, data.as_writes(true)),
            _ => (&data, data.as_writes(false)),
        };
        for (index, case) in section {
            let result = (data.measure(case, None, &mut values, &format!("case {index} 0")))
                .and_then(|()| below.measure(case, writes.as_ref(), &mut values, &format!("case {index} 1")));
            if let Some(error) = result.err().filter(|error| !measure::is_unsupported(error)) {
                return Err(format!("{} over pending writes: {error}", case.name()));
            }
        }
    }
    Ok(())
}

fn steps(text: &'static str) -> impl Iterator<Item = &'static str> {
    text.split(" | ").map(|step| step.trim().trim_start_matches("multi ")).filter(|step| !step.is_empty())
}

/// Other cases need a cluster, or have their own pending writes.
fn is_one_command(case: &Case) -> bool {
    steps(case.fixture).chain(steps(case.steps)).all(|step| !step.starts_with(char::is_lowercase))
        && !case.steps.contains(';')
}

impl Data {
    fn new(fixture: &'static str, arrangement: Arrangement, values: &Values) -> Data {
        let mut data =
            Data { merged: (arrangement == Arrangement::Merged).then(MergedTable::new), ..Data::default() };
        for step in steps(fixture) {
            let prepared = data.prepare(&values.commands(step), &Pending::default());
            let Some(mutation) = prepared.mutation.clone() else { continue };
            if let Some(table) = &mut data.merged {
                let changes = merged::Prepared::new(prepared, table, DOT, NOW_MS).changes;
                table.apply(&CrdtMutation {
                    dot: DOT,
                    time: Default::default(),
                    vector: Default::default(),
                    changes,
                });
            } else {
                data.table.apply(&mutation).expect("the mutation was just prepared");
            }
            data.log.push(mutation);
        }
        data
    }

    /// One write for each key, element and part of a string.
    fn as_writes(&self, creates: bool) -> Option<Mutation> {
        let mut writes = MutationBuilder::new();
        for mut operation in self.log.iter().flat_map(Mutation::operations).flatten() {
            match &mut operation {
                Operation::SetElement { is_new, .. } | Operation::Increase { is_new, .. } => {
                    *is_new &= creates
                }
                Operation::SetField { change, .. } if !creates => *change = FieldChange::Value,
                Operation::Set { key, value, .. } if value.len() > STRING_BYTES_PER_ELEMENT => {
                    let offsets = (0..).step_by(STRING_BYTES_PER_ELEMENT);
                    for (offset, bytes) in offsets.zip(value.chunks(STRING_BYTES_PER_ELEMENT)) {
                        writes.push(&Operation::SetRange { key, offset, bytes });
                    }
                    continue;
                }
                _ => {}
            }
            writes.push(&operation);
        }
        writes.finish()
    }

    fn prepare(&self, commands: &[(&'static Command, Vec<Bytes>)], pending: &Pending) -> Prepared {
        let mut view = View::new(&self.table, None, NOW_MS);
        (view.locator, view.min_rename_bytes) = (&SingleLocation, 4096);
        if let Some(table) = &self.merged {
            view = View::from_merged(table, DOT, NOW_MS);
        }
        view.pending = Some(pending);
        prepare_transaction(commands, &[], &view, &Stamp { time_ms: NOW_MS, ..Stamp::default() })
    }

    fn measure(
        &self,
        case: &Case,
        writes: Option<&Mutation>,
        values: &mut Values,
        label: &str,
    ) -> Result<(), String> {
        let (mut pending, (preparation, step)) = (Pending::default(), case.split());
        writes.iter().for_each(|writes| pending.record(0, writes));
        for (position, step) in (1..).zip(steps(preparation)) {
            let Prepared { reply, mutation, .. } = self.prepare(&values.commands(step), &pending);
            mutation.iter().for_each(|mutation| pending.record(position, mutation));
            measure::check(&[Reply::Done(reply)], values)?;
        }
        let commands = values.commands(step.trim_start_matches("multi "));
        measure::check(&[Reply::Done(self.prepare(&commands, &pending).reply)], values)?;
        if writes.is_some() && matches!(case.work, Order::Constant) && case.known_in.is_empty() {
            (1..UNMEASURED_RUNS).for_each(|_| drop(self.prepare(&commands, &pending)));
        }
        counter::print();
        self.prepare(&commands, &pending);
        counter::print();
        println!("{label} 0");
        Ok(())
    }
}
