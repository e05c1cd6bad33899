//! Defragmentation takes short steps, ends although the table changes, and changes nothing itself.

use bytes::Bytes;
use consort_data::defrag::Defragmenter;
use consort_data::table::DefragCursor;
use consort_data::{Command, Stamp, Table, View};

const WRITES: &str = "SET short# v PX 9#, SET long# @@@@, RPUSH list @, SADD set #@, ZADD sorted # #@, \
    HSET hash # @, HPEXPIRE hash 9# FIELDS 1 #, HSETEX small# PX 9# FIELDS 1 f v, XADD stream * f @";

fn run(tables: &mut [Table], lines: &str, number: usize) {
    for line in lines.replace('#', &number.to_string()).replace('@', &"x".repeat(400)).split(", ") {
        let words: Vec<Bytes> = line.split(' ').map(|word| word.to_owned().into()).collect();
        let (command, stamp) =
            (Command::lookup(&words[0]).unwrap(), Stamp { time_ms: 1, ..Stamp::default() });
        for table in &mut *tables {
            let prepared = consort_data::prepare(command, &words, &View::new(table, None, 1), &stamp);
            table.apply(&prepared.mutation.expect(line)).unwrap();
        }
    }
}

#[test]
fn a_pass_between_writes_is_short_stepped_and_invisible() {
    const COUNT: usize = 5000;
    let mut tables = [Table::new(), Table::new()];
    (0..COUNT).for_each(|number| run(&mut tables, WRITES, number));
    let snapshots = tables.each_ref().map(|table| table.slices_of(b"set", 1 << 20).unwrap());
    let (mut defrag, mut cursor) = (Defragmenter::default(), Some(DefragCursor::default()));
    for step in 0..COUNT {
        let Some(from) = cursor else { break };
        let before = defrag.hits + defrag.misses;
        cursor = tables[0].defragment(from, &mut defrag);
        assert!(defrag.hits + defrag.misses - before < 1100, "a step visits a bounded number of blocks");
        run(&mut tables, WRITES, COUNT + step);
        run(&mut tables, "DEL short# long# small#, LPOP list, ZPOPMIN sorted, HDEL hash #", step);
    }
    assert_eq!(cursor, None);
    assert!(defrag.hits > 0 && defrag.hits + defrag.misses > 6 * COUNT as u64, "{defrag:?}");
    let [moved, untouched] = &tables;
    assert!(moved.entries_from(0).eq(untouched.entries_from(0)));
    assert_eq!(moved.digest(), untouched.recompute_digest());
    assert_eq!(moved.expired(u64::MAX, usize::MAX), untouched.expired(u64::MAX, usize::MAX));
    let [shared, expected] = snapshots;
    assert!(shared.eq(expected));
}
