//! Runs the tables of concurrent commands in `docs/multi-primary.md`.

use super::examples::Replica;

const HEADER: &str = "| Before | On one replica | Later, on another | Result |";

/// The parts of a cell that are in backticks.
fn code_in(cell: &str) -> Vec<&str> {
    cell.split('`').skip(1).step_by(2).collect()
}

#[test]
fn the_tables_of_the_manual_hold() {
    let page =
        std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../../../docs/multi-primary.md"))
            .unwrap();
    let tables = page.split(HEADER).skip(1);
    let rows =
        Vec::from_iter(tables.flat_map(|rest| rest.lines().skip(2).take_while(|line| line.starts_with('|'))));
    assert!(rows.len() > 25);
    for (row, purges) in rows.into_iter().flat_map(|row| [(row, false), (row, true)]) {
        let [_, before, first, second, result, _] = Vec::from_iter(row.split('|'))[..] else {
            panic!("{row}")
        };
        let [mut one, mut other] = [1, 2].map(|origin| Replica { origin, ..Replica::default() });
        let run = |replica: &mut Replica, cell, at_ms| {
            Vec::from_iter(code_in(cell).into_iter().map(|text| replica.run(text, at_ms).1.expect(row)))
        };
        other.catch_up(&run(&mut one, before, 1));
        let at_ms = if second.contains("After 9 s") { 9_001 } else { 3 };
        let mut log = run(&mut one, first, 2);
        log.extend(if purges { other.purge_all(at_ms - 1) } else { Vec::new() });
        log.extend(run(&mut other, second, at_ms));
        for mut replica in [one, other] {
            replica.catch_up(&log);
            assert!(!code_in(result).is_empty(), "{row}");
            for pair in code_in(result).chunks(2) {
                let reply = replica.query(pair[0], at_ms);
                let reply = ["Double(", "Integer(", "Simple(\"", ".0)", "\")", ")"]
                    .iter()
                    .fold(reply, |reply, noise| reply.replace(noise, ""));
                assert_eq!(reply, pair[1], "{row}");
            }
            assert_eq!(replica.table.conflicts().recorded > 0, result.contains("conflict"), "{row}");
        }
    }
}
