//! The leader's side of a [tap](consort_cluster::model::tap): log entries, slices of the table, and the hold
//! that lets a backup cut all groups at one moment.
//!
//! Entries come from memory or from the log on disk. A reply is sent once everything in it is stable, so a
//! reader never receives a write that a failover can undo, and any later leader can continue from its
//! position. A reader's cursor keeps the log from being trimmed, up to a budget.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::BytesMut;
use consort_cluster::bug::Bug;
use consort_cluster::contract::outbox::{Outbox, Work};
use consort_cluster::model::export::LogPosition;
use consort_cluster::model::refusal::Refusal;
use consort_cluster::model::request::Reply;
use consort_cluster::model::tap::{
    Mark, READER_TIMEOUT, SliceCursor, TapBatch, TapRead, TapReply, TapRequest, TapVerb,
};
use consort_resp::{ErrorCode, Value};
use consort_types::timing::MAX_PROPOSAL_HOLD;
use consort_types::{Entry, Now, Time, planted};

use super::log::{Reader, Rest};
use super::log_budget;
use crate::state::StateMachine;
use crate::transactions::Transactions;
use crate::{Context, Replica, context};

/// A cursor holds back this multiple of the log size at which a snapshot is due.
const BUDGET_FACTOR: u64 = 4;

pub(super) const NOT_SERVING: Refusal =
    Refusal::constant(ErrorCode::TryAgain, "the leader is new or has changed, nothing was done");
const NOT_HELD: Refusal = Refusal::constant(
    ErrorCode::TryAgain,
    "the leader's log was not applied within the hold, nothing was done",
);
const NOT_STABLE: Refusal =
    Refusal::constant(ErrorCode::Timeout, "the log entries are not on enough disks yet, nothing was done");

/// A request, the id of its reader, and what it reads.
pub(super) type WaitingRead = (Work, u64, TapRead);

/// Exists while there are readers.
#[derive(Debug, Default)]
pub(super) struct Tap {
    cursors: BTreeMap<u64, Cursor>,
    /// The size of the entries applied since the tap was created.
    log_bytes: u64,
    /// Replies that wait until their position is stable.
    unstable: Vec<(Work, LogPosition, Value)>,
    hold: Option<Hold>,
}

#[derive(Debug)]
struct Cursor {
    /// The reader has the entries up to this index.
    index: u64,
    /// Approximately [`Tap::log_bytes`] at that entry.
    log_bytes: u64,
    expires_at: Time,
    /// Whether the reader has some slices, but not all.
    is_copying: bool,
}

#[derive(Debug)]
struct Hold {
    /// A reader that joins a hold does not extend it.
    until: Time,
    readers: Vec<u64>,
    /// Requests that wait until the whole log is applied, with the cluster time of their arrival.
    marks: Vec<(Work, u64)>,
}

pub(super) fn refuse(work: Work, refusal: Refusal, outbox: &mut Outbox) {
    outbox.answers.push((work.requester, Reply::Refused(refusal)));
}

fn mark(state: &StateMachine, began_ms: u64, now: Now) -> Mark {
    Mark {
        position: LogPosition { term: state.applied_term(), index: state.applied() },
        digest: state.table().digest(),
        slots: state.slots(),
        began_ms,
        time_ms: now.wall_ms,
        ahead_ms: state.clock().ahead_ms(now),
        vector: Vec::new(),
        missing: Vec::new(),
    }
}

impl Tap {
    pub fn grow_log(&mut self, bytes: u64) {
        self.log_bytes += bytes;
    }

    pub fn holds_writes(&self, now: Time) -> bool {
        self.hold.as_ref().is_some_and(|hold| now < hold.until && !hold.readers.is_empty())
    }

    pub fn is_copying(&self) -> bool {
        self.cursors.values().any(|cursor| cursor.is_copying)
    }

    pub fn wake_at(&self) -> Time {
        let expiries = self.cursors.values().map(|cursor| cursor.expires_at);
        let deadlines = self.unstable.iter().map(|(work, ..)| work.deadline);
        let hold = self.hold.iter().map(|hold| hold.until);
        expiries.chain(deadlines).chain(hold).min().unwrap_or(Time::NEVER)
    }

    /// Cursors stay, because leadership may return.
    pub fn step_down(&mut self, outbox: &mut Outbox) {
        let marks = self.hold.take().into_iter().flat_map(|hold| hold.marks).map(|(work, _)| work);
        for work in marks.chain(self.unstable.drain(..).map(|(work, ..)| work)) {
            refuse(work, NOT_SERVING, outbox);
        }
    }

    pub fn is_idle(&self) -> bool {
        self.cursors.is_empty() && self.unstable.is_empty() && self.hold.is_none()
    }

    /// The cursor stays before the entries that are being sent, because the reply may be lost.
    fn move_cursor(&mut self, reader: u64, index: u64, read_bytes: u64, now: Time) {
        let before = self.cursors.get(&reader).map_or(self.log_bytes, |cursor| cursor.log_bytes);
        let log_bytes = before.saturating_add(read_bytes).min(self.log_bytes);
        let is_copying = self.cursors.get(&reader).is_some_and(|cursor| cursor.is_copying);
        self.cursors
            .insert(reader, Cursor { index, log_bytes, expires_at: now + READER_TIMEOUT, is_copying });
    }

    /// Forgets readers that have stopped asking. Returns whether there were any.
    pub fn expire_cursors(&mut self, now: Time) -> bool {
        self.cursors.extract_if(.., |_, cursor| cursor.expires_at <= now).count() > 0
    }

    /// The highest index up to which the readers within their budget allow the log to be trimmed.
    pub fn needed(&self, cx: &Context<'_>) -> u64 {
        let budget = log_budget(cx, BUDGET_FACTOR);
        let within = self.cursors.values().filter(|cursor| self.log_bytes - cursor.log_bytes <= budget);
        within.map(|cursor| cursor.index).min().unwrap_or(u64::MAX)
    }

    /// Sends the replies that have become certain or have timed out.
    pub fn finish(&mut self, cx: &Context<'_>, transactions: &Transactions, now: Now, outbox: &mut Outbox) {
        let is_held = self.holds_writes(now.time);
        // An open intent may belong to a transaction that has committed in another group.
        let has_intents = self.hold.is_some()
            && transactions.has_intents()
            && !planted!(cx.options.raft, Bug::CutIgnoresIntent);
        let is_settled = cx.state.applied() == cx.raft.last_index() && !has_intents;
        if let Some(hold) = self.hold.as_mut().filter(|_| is_settled) {
            for (work, began_ms) in hold.marks.drain(..) {
                let mark = TapReply::Mark(mark(cx.state, began_ms, now));
                outbox.answers.push((work.requester, Reply::Done(mark.to_value())));
            }
        }
        for (work, _) in self.hold.take_if(|_| !is_held).into_iter().flat_map(|hold| hold.marks) {
            refuse(work, NOT_HELD, outbox);
        }
        let takes_unstable = planted!(cx.options.raft, Bug::BackupTakesUnstable);
        for (work, position, reply) in std::mem::take(&mut self.unstable) {
            if cx.raft.term_at(position.index).is_some_and(|term| term != position.term) {
                refuse(work, NOT_SERVING, outbox);
            } else if position.index <= cx.raft.stable() || takes_unstable {
                outbox.answers.push((work.requester, Reply::Done(reply)));
            } else if work.deadline <= now.time {
                refuse(work, NOT_STABLE, outbox);
            } else {
                self.unstable.push((work, position, reply));
            }
        }
    }
}

impl Replica {
    pub(crate) fn on_tap(&mut self, work: Work, request: TapRequest, now: Now, outbox: &mut Outbox) {
        if !self.is_serving() {
            return refuse(work, NOT_SERVING, outbox);
        }
        match request.verb {
            TapVerb::Read(read) | TapVerb::ReadAnywhere(read, _) => {
                self.read_tap((work, request.reader, read), None, now, outbox)
            }
            TapVerb::Mark { hold_ms, .. } => self.hold(work, request.reader, hold_ms, now, outbox),
            TapVerb::Release => {
                if let Some(hold) = self.readers.tap.as_mut().and_then(|tap| tap.hold.as_mut()) {
                    hold.readers.retain(|reader| *reader != request.reader);
                }
                let position = LogPosition { term: self.raft.term(), index: self.raft.visible_index() };
                self.confirm(work, TapReply::Released(position).to_value(), 0, now, outbox);
            }
        }
    }

    fn hold(&mut self, work: Work, reader: u64, hold_ms: u32, now: Now, outbox: &mut Outbox) {
        if planted!(self.options.raft, Bug::BackupCutByClock) {
            let mark = TapReply::Mark(mark(&self.state, now.wall_ms, now));
            return outbox.answers.push((work.requester, Reply::Done(mark.to_value())));
        }
        // Requests that one hold delayed run before the next hold begins.
        if !self.gate.parked().is_empty()
            && !self.readers.holds_writes(now.time)
            && !self.memory().awaits_eviction(now.time, outbox)
        {
            return refuse(
                work,
                Refusal::try_again("writes are waiting at the leader, nothing was done"),
                outbox,
            );
        }
        let until = now.time + Duration::from_millis(hold_ms.into()).min(MAX_PROPOSAL_HOLD);
        let tap = self.readers.tap.get_or_insert_default();
        let hold = tap.hold.get_or_insert_with(|| Hold { until, readers: Vec::new(), marks: Vec::new() });
        hold.readers.push(reader);
        hold.marks.push((work, now.wall_ms));
    }

    /// `fetched` is the result of a disk read that this request started.
    pub(super) fn read_tap(
        &mut self,
        (work, reader, read): WaitingRead,
        fetched: Option<&[Entry]>,
        now: Now,
        outbox: &mut Outbox,
    ) {
        if !self.is_serving() {
            return refuse(work, NOT_SERVING, outbox);
        }
        let applied = LogPosition { term: self.state.applied_term(), index: self.state.applied() };
        let after = read.after.unwrap_or(applied);
        if !self.readers.has_applied(context!(self), after) {
            // Only the current leader can tell that entries are gone.
            return self.confirm(work, TapReply::Gone.to_value(), 0, now, outbox);
        }
        let (slice_bytes, max_bytes) = read.limits(self.options.snapshot_log_bytes);
        let last = applied.index.min(read.until.unwrap_or(u64::MAX));
        let (changes, progress) = self.readers.read_log(context!(self), after, last, fetched, max_bytes);
        let (position, bytes) = (progress.position, progress.bytes);
        let tap = self.readers.tap.get_or_insert_default();
        tap.move_cursor(reader, after.index, if position == applied { u64::MAX } else { bytes }, now.time);
        self.compact();
        if position == after && after.index < last {
            return match self.readers.continue_read(context!(self), Reader::Backup, progress, outbox) {
                Rest::Fetching => self.readers.fetches.wait((work, reader, read)),
                _ => self.confirm(work, TapReply::Gone.to_value(), 0, now, outbox),
            };
        }
        let table = self.state.table();
        let slice = read.slice.filter(|_| position == applied).map(|from| {
            let mut out = BytesMut::with_capacity(slice_bytes.min(table.bytes() as usize));
            let next = table.slice(&from.in_table(), slice_bytes, &mut out);
            (out.freeze(), next.map(|next| SliceCursor::new(0, next)))
        });
        if let Some((_, next)) = &slice
            && let Some(cursor) = self.readers.tap.as_mut().and_then(|tap| tap.cursors.get_mut(&reader))
        {
            cursor.is_copying = next.is_some();
        }
        let (replica, has_more) = (self.options.node, position.index < last);
        let (keys, bytes) = (table.len() as u64, table.bytes());
        let batch = TapBatch { replica, position, changes, has_more, slice, keys, bytes };
        if position.index > self.raft.stable() {
            self.raft.request_sync();
        }
        self.readers.tap.get_or_insert_default().unstable.push((
            work,
            position,
            TapReply::Batch(batch).to_value(),
        ));
    }
}
