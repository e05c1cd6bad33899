//! Finds a command by name, in an open-addressing hash table built at compile time.

use super::Command;
use super::rows::{
    bitmap, conflict, connection, generic, geo, hash, hyperloglog, list, pubsub, script, sentinel, server,
    set, sorted_set, stream, string, transaction,
};

/// Each module's rows, and the group of the rows that do not name their own.
const GROUPS: [(&str, &[Command]); 17] = [
    ("bitmap", bitmap::ROWS),
    ("generic", conflict::ROWS),
    ("connection", connection::ROWS),
    ("generic", generic::ROWS),
    ("geo", geo::ROWS),
    ("hash", hash::ROWS),
    ("hyperloglog", hyperloglog::ROWS),
    ("list", list::ROWS),
    ("pubsub", pubsub::ROWS),
    ("scripting", script::ROWS),
    ("sentinel", sentinel::ROWS),
    ("server", server::ROWS),
    ("set", set::ROWS),
    ("sorted-set", sorted_set::ROWS),
    ("stream", stream::ROWS),
    ("string", string::ROWS),
    ("transactions", transaction::ROWS),
];

const ROW_COUNT: usize = {
    let (mut count, mut group) = (0, 0);
    while group < GROUPS.len() {
        count += GROUPS[group].1.len();
        group += 1;
    }
    count
};

static ROWS: [Command; ROW_COUNT] = {
    let mut rows = [GROUPS[0].1[0]; ROW_COUNT];
    let (mut at, mut group) = (0, 0);
    while group < GROUPS.len() {
        let (name, members) = GROUPS[group];
        let mut row = 0;
        while row < members.len() {
            rows[at] = if members[row].group.is_empty() { members[row].group(name) } else { members[row] };
            at += 1;
            row += 1;
        }
        group += 1;
    }
    rows
};

/// At least four buckets per row, so that a lookup almost always takes one probe.
const BUCKETS: usize = (4 * ROW_COUNT).next_power_of_two();

const EMPTY: u16 = u16::MAX;

static INDEX: [u16; BUCKETS] = {
    let mut index = [EMPTY; BUCKETS];
    let mut row = 0;
    while row < ROW_COUNT {
        let mut bucket = first_bucket(ROWS[row].name.as_bytes());
        while index[bucket] != EMPTY {
            bucket = (bucket + 1) % BUCKETS;
        }
        index[bucket] = row as u16;
        row += 1;
    }
    index
};

pub(super) fn all() -> &'static [Command] {
    &ROWS
}

pub(super) fn find(name: &[u8]) -> Option<&'static Command> {
    let mut bucket = first_bucket(name);
    while INDEX[bucket] != EMPTY {
        let row = &ROWS[usize::from(INDEX[bucket])];
        if row.is_named(name) {
            return Some(row);
        }
        bucket = (bucket + 1) % BUCKETS;
    }
    None
}

/// A case-insensitive FNV-1a hash.
const fn first_bucket(name: &[u8]) -> usize {
    let mut hash = 0x811c_9dc5u32;
    let mut at = 0;
    while at < name.len() {
        hash = (hash ^ (name[at] | 0x20) as u32).wrapping_mul(0x0100_0193);
        at += 1;
    }
    (hash ^ (hash >> 15)) as usize % BUCKETS
}
