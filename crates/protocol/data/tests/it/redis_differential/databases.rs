//! Runs the generated commands in database 0 and in another one. A handler that uses a key which the command
//! table does not list, or that returns a stored key, makes them differ. Needs no Redis.

use bytes::Bytes;
use consort_data::database::Selection;
use consort_data::{Stamp, Table, View, prepare};
use consort_resp::Value;

use super::generator::{Random, generate};
use super::ours::{command, now_ms};
use super::show;

#[test]
fn every_command_behaves_alike_in_another_database() {
    let (mut random, time_ms) = (Random::new(45), now_ms());
    let mut tables = [(0, Table::new()), (9, Table::new())];
    for seed in 0..20_000 {
        let sent = generate(&mut random);
        let row = command(&sent);
        let names_database = sent.iter().any(|word| word.eq_ignore_ascii_case(b"db"));
        if row.check_arity(&sent).is_err() || names_database {
            continue;
        }
        let [zero, other] = tables.each_mut().map(|(database, table)| {
            let mut arguments: Vec<Bytes> = sent.clone();
            Selection { database: *database, count: 16, aliases: Vec::new() }.qualify(row, &mut arguments);
            let stamp = Stamp { time_ms, seed, ..Stamp::default() };
            let prepared = prepare(row, &arguments, &View::new(table, None, time_ms), &stamp);
            prepared.mutation.iter().for_each(|mutation| table.apply(mutation).expect("well formed"));
            assert_eq!(table.counts_in(*database).keys, table.len() as u64, "{}", show(&sent));
            match prepared.reply {
                // These depend on the stored key's hash or length.
                _ if matches!(row.name, "scan" | "keys" | "randomkey" | "memory") => Value::Null,
                reply => reply,
            }
        });
        assert_eq!(format!("{zero:?}"), format!("{other:?}"), "{}", show(&sent));
    }
}
