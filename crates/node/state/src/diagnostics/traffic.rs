//! Cumulative counts and latencies of this node's commands, by keyspace and command class.
//!
//! Each worker has its own rows of buckets, so recording takes no lock and allocates nothing. A keyspace
//! keeps its row until it is dropped. The rows are limited, and further keyspaces share one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use consort_data::route::longest_prefix;
use consort_process::buckets::{Distribution, DurationBuckets};
use consort_process::sync::Mutex;
use consort_resp::ErrorCode;

use crate::cluster_view::names::keyspace_name;

/// The number of keyspaces with a row of their own, including the default keyspace.
const MAX_KEYSPACES: u8 = 100;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Class {
    Read,
    Write,
    Script,
    Transaction,
    /// A command that the node answers without a partition.
    #[default]
    Server,
}

impl Class {
    pub const ALL: [Class; 5] = [Class::Read, Class::Write, Class::Script, Class::Transaction, Class::Server];

    pub fn name(self) -> &'static str {
        ["read", "write", "script", "transaction", "server"][self as usize]
    }
}

/// The position of a keyspace's buckets. The default is the row for commands without keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Row(u8);

impl Row {
    const OVERFLOW: Row = Row(1);
    pub const DEFAULT_KEYSPACE: Row = Row(2);
    const COUNT: u8 = Row::DEFAULT_KEYSPACE.0 + MAX_KEYSPACES;
}

/// The row of every keyspace except the default one.
#[derive(Debug, Default)]
pub struct Rows(BTreeMap<Bytes, Row>);

impl Rows {
    /// `key` is only called if there are several keyspaces.
    #[inline]
    pub fn of<'a>(&self, key: impl FnOnce() -> Option<&'a [u8]>) -> Row {
        if self.0.is_empty() {
            return Row::DEFAULT_KEYSPACE;
        }
        key().and_then(|key| longest_prefix(&self.0, key)).map_or(Row::DEFAULT_KEYSPACE, |(_, row)| *row)
    }
}

/// The commands that a row counts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Scope {
    NoKeys,
    /// The keyspaces beyond [`MAX_KEYSPACES`].
    Overflow,
    /// A keyspace's prefix, which is empty for the default keyspace.
    Keyspace(Bytes),
}

impl Scope {
    pub fn name(&self) -> String {
        match self {
            Scope::NoKeys => "(none)".into(),
            Scope::Overflow => "(other)".into(),
            Scope::Keyspace(prefix) => keyspace_name(prefix),
        }
    }
}

/// Indexed by [`Class`].
pub type ByClass<T> = [T; Class::ALL.len()];

/// The commands that the cluster could not serve.
#[derive(Clone, Copy, Debug)]
pub struct Failed {
    pub refused: u64,
    pub unknown: u64,
    pub latest: ErrorCode,
}

#[derive(Debug)]
pub struct Traffic {
    failed: Mutex<BTreeMap<(Row, Class), Failed>>,
    rows: Mutex<Arc<Rows>>,
    /// Indexed by worker, then by row.
    buckets: Vec<Vec<ByClass<DurationBuckets>>>,
}

impl Traffic {
    pub fn new(workers: usize) -> Traffic {
        let of_worker = |_| (0..Row::COUNT).map(|_| ByClass::default()).collect();
        Traffic {
            failed: Mutex::default(),
            rows: Mutex::default(),
            buckets: (0..workers.max(1)).map(of_worker).collect(),
        }
    }

    pub fn rows(&self) -> Arc<Rows> {
        self.rows.lock().clone()
    }

    /// Frees the rows of dropped keyspaces, and gives free rows to the keyspaces without one.
    pub fn follow<'a>(&self, prefixes: impl Iterator<Item = &'a Bytes>) {
        let mut rows = self.rows.lock();
        let known = |prefix: &Bytes| (prefix.clone(), rows.0.get(prefix).copied().unwrap_or(Row::OVERFLOW));
        let mut next: BTreeMap<Bytes, Row> =
            prefixes.filter(|prefix| !prefix.is_empty()).map(known).collect();
        let taken: BTreeSet<Row> = next.values().copied().collect();
        let free = (Row::DEFAULT_KEYSPACE.0 + 1..Row::COUNT).map(Row).filter(|row| !taken.contains(row));
        for (row, free) in next.values_mut().filter(|row| **row == Row::OVERFLOW).zip(free) {
            self.buckets.iter().flat_map(|rows| &rows[usize::from(free.0)]).for_each(DurationBuckets::clear);
            self.failed.lock().retain(|(row, _), _| *row != free);
            *row = free;
        }
        *rows = Arc::new(Rows(next));
    }

    /// Only the thread of `worker` may call this.
    #[inline]
    pub fn record(&self, worker: usize, row: Row, class: Class, duration: Duration, calls: u64) {
        self.buckets[worker][usize::from(row.0)][class as usize].add_as_only_writer(duration, calls);
    }

    #[cold]
    pub fn record_failure(&self, row: Row, class: Class, code: ErrorCode, calls: u64) {
        let mut all = self.failed.lock();
        let failed = all.entry((row, class)).or_insert(Failed { refused: 0, unknown: 0, latest: code });
        failed.latest = code;
        *(if code == ErrorCode::Unknown { &mut failed.unknown } else { &mut failed.refused }) += calls;
    }

    /// The totals of all workers since the node started or the keyspace was created.
    pub fn totals(&self) -> Vec<(Scope, ByClass<Distribution>)> {
        let scopes = self.scopes().into_iter();
        scopes.map(|(scope, row)| (scope, Class::ALL.map(|class| self.total(row, class)))).collect()
    }

    /// The failed commands among those totals.
    pub fn failures(&self) -> Vec<(Scope, Class, Failed)> {
        let (scopes, failed) = (self.scopes(), self.failed.lock().clone());
        let scope_of = |row: Row| scopes.iter().find(|(_, own)| *own == row).map(|(scope, _)| scope.clone());
        failed
            .into_iter()
            .filter_map(|((row, class), failed)| Some((scope_of(row)?, class, failed)))
            .collect()
    }

    pub(crate) fn scopes(&self) -> Vec<(Scope, Row)> {
        let rows = self.rows();
        let fixed = [
            (Scope::NoKeys, Row::default()),
            (Scope::Overflow, Row::OVERFLOW),
            (Scope::Keyspace(Bytes::new()), Row::DEFAULT_KEYSPACE),
        ];
        let own = rows.0.iter().filter(|(_, row)| **row != Row::OVERFLOW);
        fixed.into_iter().chain(own.map(|(prefix, row)| (Scope::Keyspace(prefix.clone()), *row))).collect()
    }

    pub(crate) fn total(&self, row: Row, class: Class) -> Distribution {
        let mut total = Distribution::default();
        for rows in &self.buckets {
            total.merge(&rows[usize::from(row.0)][class as usize].snapshot());
        }
        total
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(traffic: &Traffic, worker: usize, key: &str) {
        traffic.record(
            worker,
            traffic.rows().of(|| Some(key.as_bytes())),
            Class::Write,
            Duration::from_millis(1),
            1,
        );
    }

    fn writes(traffic: &Traffic) -> Vec<(Scope, u64)> {
        let totals = traffic.totals().into_iter();
        let counts = totals.map(|(scope, classes)| (scope, classes[Class::Write as usize].count()));
        counts.filter(|(_, count)| *count > 0).collect()
    }

    fn keyspace(prefix: &'static str) -> Scope {
        Scope::Keyspace(prefix.into())
    }

    #[test]
    fn the_longest_prefix_counts_and_workers_are_summed() {
        let traffic = Traffic::new(2);
        write(&traffic, 0, "a:early");
        traffic.follow(["", "a:", "a:b:"].map(Bytes::from).iter());
        for (worker, key) in [(0, "a:1"), (1, "a:c"), (1, "a:b:1"), (1, "z")] {
            write(&traffic, worker, key);
        }
        assert_eq!(writes(&traffic), [(keyspace(""), 2), (keyspace("a:"), 2), (keyspace("a:b:"), 1)]);
    }

    #[test]
    fn rows_are_limited_and_reused_empty() {
        let traffic = Traffic::new(1);
        let prefixes: Vec<Bytes> = (1..=300).map(|number| format!("{number:03}:").into()).collect();
        traffic.follow(prefixes.iter());
        assert_eq!(traffic.totals().len(), usize::from(MAX_KEYSPACES) + 2);
        ["001:k", "001:k", "099:k", "100:k", "300:k"].into_iter().for_each(|key| write(&traffic, 0, key));
        assert_eq!(writes(&traffic), [(Scope::Overflow, 2), (keyspace("001:"), 2), (keyspace("099:"), 1)]);

        traffic.follow(prefixes[1..].iter());
        write(&traffic, 0, "100:k");
        assert_eq!(writes(&traffic), [(Scope::Overflow, 2), (keyspace("099:"), 1), (keyspace("100:"), 1)]);
    }
}
