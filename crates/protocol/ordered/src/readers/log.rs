//! Reads the applied log for any reader, from memory or from disk.
//!
//! A reader calls [`Readers::read_log`], and then [`Readers::continue_read`] if it wants the rest. When a
//! disk read ends, the reader is called with the entries and repeats both steps.

use bytes::Bytes;
use consort_cluster::catalogue::generation;
use consort_cluster::contract::Output;
use consort_cluster::contract::footprint::ENTRY_OVERHEAD_BYTES;
use consort_cluster::contract::outbox::Outbox;
use consort_cluster::model::export::LogPosition;
use consort_cluster::model::payload::Payload;
use consort_types::{Entry, EntryKind};

use super::Readers;
use super::tap::WaitingRead;
use crate::Context;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Reader {
    Backup,
    Move,
    Export,
}

/// The disk reads in progress, which may outlast the leadership that began them.
#[derive(Debug, Default)]
pub(super) struct Fetches(Vec<Fetch>);

#[derive(Debug)]
struct Fetch {
    reader: Reader,
    from: u64,
    /// Moves and exports repeat their requests instead of waiting.
    waiting: Option<WaitingRead>,
}

impl Fetches {
    /// Makes a request wait for the disk read that has just begun.
    pub fn wait(&mut self, waiting: WaitingRead) {
        self.0.last_mut().expect("a disk read has begun").waiting = Some(waiting);
    }

    pub fn take_waiting(&mut self) -> impl Iterator<Item = WaitingRead> {
        self.0.iter_mut().filter_map(|fetch| fetch.waiting.take())
    }

    /// Reads from the same index are interchangeable.
    pub fn take(&mut self, from: u64) -> Option<(Reader, Option<WaitingRead>)> {
        let matching = self.0.iter().enumerate().filter(|(_, fetch)| fetch.from == from);
        let (at, &Fetch { reader, .. }) = matching.min_by_key(|(_, fetch)| fetch.reader)?;
        Some((reader, self.0.remove(at).waiting))
    }
}

/// How far a read has come.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LogRead {
    pub position: LogPosition,
    /// The size of the entries read.
    pub bytes: u64,
    last: u64,
    max_bytes: usize,
    /// The disk did not return the next entry.
    has_failed: bool,
}

/// Where the entries after a read are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rest {
    Nothing,
    InMemory,
    Fetching,
    Gone,
}

impl Readers {
    pub fn is_fetching(&self, reader: Reader) -> bool {
        self.fetches.0.iter().any(|fetch| fetch.reader == reader)
    }

    /// Whether this once stable entry is part of this replica's history.
    pub fn has_applied(&self, cx: &Context<'_>, LogPosition { term, index }: LogPosition) -> bool {
        index <= cx.state.applied()
            && match cx.raft.term_at(index) {
                Some(own) => own == term,
                // Only a forced recovery replaces committed entries of an elected leader.
                None => {
                    index >= self.history.start(cx.raft)
                        && !cx.raft.leader_may_lack_committed()
                        && generation(term) == generation(cx.raft.term())
                }
            }
    }

    /// Reads towards the index `last`, from `fetched` and from memory, and returns the mutations.
    pub fn read_log(
        &self,
        cx: &Context<'_>,
        after: LogPosition,
        last: u64,
        fetched: Option<&[Entry]>,
        max_bytes: usize,
    ) -> (Vec<Bytes>, LogRead) {
        let (mut position, has_fetched) = (after, fetched.is_some());
        let (mut mutations, mut bytes, mut fetched) = (Vec::new(), 0, fetched.unwrap_or_default().iter());
        while position.index < last && bytes < max_bytes as u64 {
            let index = position.index + 1;
            let is_next = |entry: &&Entry| {
                entry.index == index && self.has_applied(cx, LogPosition { term: entry.term, index })
            };
            let Some(entry) = fetched.next().filter(is_next).or_else(|| cx.raft.entry_at(index)) else {
                break;
            };
            if entry.kind == EntryKind::Normal {
                let payload = Payload::decode(entry.payload.clone()).expect("the entry has been applied");
                mutations.extend(payload.mutation.map(|mutation| mutation.0));
            }
            bytes += entry.payload.len() as u64 + ENTRY_OVERHEAD_BYTES;
            position = LogPosition { term: entry.term, index };
        }
        (
            mutations,
            LogRead { position, bytes, last, max_bytes, has_failed: has_fetched && position == after },
        )
    }

    /// Begins a disk read if the next entry is only there.
    pub fn continue_read(
        &mut self,
        cx: &Context<'_>,
        reader: Reader,
        read: LogRead,
        outbox: &mut Outbox,
    ) -> Rest {
        let LogRead { position, last, max_bytes, has_failed, .. } = read;
        let (from, to) = (position.index + 1, last.min(cx.raft.durable_index()));
        if from > last {
            Rest::Nothing
        } else if cx.raft.entry_at(from).is_some() {
            Rest::InMemory
        } else if has_failed || position.index < self.history.start(cx.raft) {
            Rest::Gone
        } else {
            self.fetches.0.push(Fetch { reader, from, waiting: None });
            outbox.outputs.push(Output::Fetch { partition: cx.partition, from, to, max_bytes });
            Rest::Fetching
        }
    }
}
