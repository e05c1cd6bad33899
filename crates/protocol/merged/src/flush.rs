//! Flushes many keys in steps, between which other clients are served.
//!
//! A flush names every key that it deletes. A large one walks the table once and writes one mutation per
//! step, so it deletes every key that existed when it began, but is not atomic. Later requests of its
//! connection wait for it.

use std::collections::VecDeque;

use consort_cluster::contract::outbox::{Outbox, Work};
use consort_cluster::model::refusal::Refusal;
use consort_cluster::model::request::{Call, Reply};
use consort_data::crdt::{Change, Dot, MergedTable};
use consort_data::events::KeyspaceEvent;
use consort_data::prepare::merged::clear_changes;
use consort_data::{Operation, Position, Prepared, database};
use consort_resp::Value;
use consort_types::{Now, Time};

use super::Replica;
use super::serve::refuse;

/// A flush of at most this many keys takes one step.
const ATOMIC_KEYS: usize = 4096;
const STEP_KEYS: usize = 512;

#[derive(Debug, Default)]
pub(super) struct Flushes(VecDeque<Flush>);

#[derive(Debug)]
struct Flush {
    work: Work,
    /// May be [`database::ALL`].
    database: u16,
    events: Vec<KeyspaceEvent>,
    started_at: Time,
    next: Position,
    last_written: Option<Dot>,
    queued: Vec<Work>,
}

impl Flushes {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn wake_at(&self, now: Now) -> Time {
        if self.is_empty() { Time::NEVER } else { now.time }
    }

    pub fn start(&mut self, work: Work, database: u16, events: Vec<KeyspaceEvent>, now: Now) {
        let (started_at, queued) = (now.time, Vec::new());
        self.0.push_back(Flush { work, database, events, started_at, next: 0, last_written: None, queued });
    }

    /// Returns the request unless it must wait for a flush of its connection.
    pub fn queue(&mut self, work: Work) -> Option<Work> {
        let Some(flush) = self.0.iter_mut().find(|flush| flush.work.connection == work.connection) else {
            return Some(work);
        };
        flush.queued.push(work);
        None
    }

    pub fn fail_pending(&mut self, outbox: &mut Outbox) {
        self.0.drain(..).for_each(|flush| flush.fail("the replica stopped accepting writes", outbox));
    }
}

impl Flush {
    /// The changes of the next step, and whether it is the last.
    fn step(&mut self, table: &MergedTable) -> (Vec<Change>, bool) {
        let (mut keys, mut is_last) = (Vec::new(), true);
        for (visited, (position, key)) in table.all_keys_from(self.next).enumerate() {
            // Keys that share a position belong to one step.
            if std::mem::replace(&mut self.next, position) != position && visited >= STEP_KEYS {
                is_last = false;
                break;
            }
            if [database::ALL, database::number_of(key)].contains(&self.database) {
                keys.push(key);
            }
        }
        (clear_changes(keys, table), is_last)
    }

    fn fail(self, reason: &str, outbox: &mut Outbox) {
        let text = format!("the flush may have deleted only some keys, because {reason}");
        outbox.answers.push((self.work.requester, Reply::Unknown(text.into())));
        for work in self.queued {
            refuse(
                work,
                Refusal::try_again("the flush before this command was interrupted, nothing was done"),
                outbox,
            );
        }
    }
}

fn is_flush(call: &Call) -> bool {
    matches!(call, Call::Command { command, .. } if ["flushall", "flushdb"].contains(&command.name))
}

/// The database to flush in steps, if the call is a flush of many keys.
pub(super) fn large_flush(call: &Call, prepared: &Prepared, table: &MergedTable) -> Option<u16> {
    let (database, keys) = match prepared.mutation.as_ref().filter(|_| is_flush(call))?.operations().next()? {
        Ok(Operation::FlushDatabase { database }) => {
            (database, table.counts_in(database).keys as usize + table.held_count_in(database))
        }
        Ok(Operation::Flush) => (database::ALL, table.len() + table.held_count()),
        _ => return None,
    };
    (keys > ATOMIC_KEYS).then_some(database)
}

/// Divides a flush, which names every key and is not atomic anyway, into mutations. Other writes stay whole.
pub(super) fn parts_of(call: &Call, changes: Vec<Change>, max_bytes: usize) -> Vec<Vec<Change>> {
    /// The maximum size of a change excluding its names.
    const FIXED: usize = 16;
    let weight = |change: &Change| FIXED + change.weight();
    if !is_flush(call) || changes.iter().any(|change| weight(change) > max_bytes) {
        return vec![changes];
    }
    let (mut parts, mut bytes) = (vec![Vec::new()], 0);
    for change in changes {
        bytes += weight(&change);
        if bytes > max_bytes {
            parts.push(Vec::new());
            bytes = weight(&change);
        }
        parts.last_mut().expect("parts is not empty").push(change);
    }
    parts
}

impl Replica {
    /// Runs one step of the oldest flush.
    pub(super) fn continue_flush(&mut self, now: Now, outbox: &mut Outbox) {
        if !self.replies.flushes.is_empty() && (self.disk_full || !self.is_serving()) {
            self.replies.flushes.fail_pending(outbox);
        }
        let Some(causal) = &mut self.causal else { return };
        let Some(mut flush) = self.replies.flushes.0.pop_front() else { return };
        let (changes, is_last) = flush.step(causal.table());
        let max_bytes = self.options.max_payload_bytes;
        for part in
            parts_of(&flush.work.call, changes, max_bytes / 2).into_iter().filter(|part| !part.is_empty())
        {
            let part = causal.write_excess_removals(part, max_bytes, now);
            flush.last_written = Some(causal.next_dot());
            if causal.write(part, max_bytes, now).is_err() {
                return flush.fail("a key has too many counters for one log entry", outbox);
            }
        }
        if !is_last {
            return self.replies.flushes.0.push_front(flush);
        }
        let Flush { work, events, started_at, last_written, queued, .. } = flush;
        // Deadlines limit the wait for disks and peers, not the work itself.
        let postponed = |work: Work| Work { deadline: work.deadline + now.time.since(started_at), ..work };
        let index = causal.last_index();
        self.replies.queue_notifications(index, events);
        self.answer_at(index, (Value::OK, Default::default()), postponed(work), last_written, now, outbox);
        queued.into_iter().for_each(|work| self.run(postponed(work), now, outbox));
    }
}
