//! A connection's replies, kept in command order.
//!
//! Every command takes a slot in a queue. Its reply may be known at once, or arrive from a shard much later
//! and out of order; only the front of the queue is encoded. Completing a slot wakes the connection, which
//! sends the output and may then accept more commands. If the connection is only waiting for input, as is
//! usual, the worker sends the output itself at the end of its batch, so that a request costs the connection
//! one poll instead of two.
//!
//! Replies are encoded only while the output buffer is short, because a queued value usually shares memory
//! with the table and its encoding never does. [`Pipeline::reply_bytes`] counts all unsent replies, including
//! those stuck behind an unanswered command, so that the connection can apply backpressure.

mod finisher;
mod held;
mod history;
mod output;
mod overload;
pub mod partial;
mod pushes;
mod repeat;
mod run;
mod scan;
mod target;

use std::borrow::Cow;
use std::cell::RefCell;
use std::collections::VecDeque;
use std::fmt::Debug;
use std::io::ErrorKind;
use std::rc::Rc;
use std::task::{Poll, Waker, ready};

use bytes::BytesMut;
use consort_cluster::admission::OVERLOADED;
use consort_cluster::model::consistency::SessionPosition;
use consort_cluster::model::request::Reply;
use consort_data::route::Gather;
use consort_resp::{ErrorCode, Protocol, Value};
use consort_types::{PartitionId, planted};

pub use self::finisher::Finisher;
use self::finisher::finish_one;
pub(crate) use self::history::ReplyHistory;
use self::output::Output;
pub(crate) use self::overload::MAX_IN_FLIGHT_BYTES;
use self::partial::join;
pub(crate) use self::repeat::Repeatable;
use self::run::{finish_errors, join_parts, replies_of};
pub use self::scan::ScanProgress;
pub use self::target::ReplyTarget;
use crate::bug::Bug;
use crate::publish::DeferredPublish;
use crate::read_run::RemoteReads;

pub type SharedPipeline<S> = Rc<RefCell<Pipeline<S>>>;

/// The host's end of a pipeline: the socket, and whatever counts the commands.
pub trait Sink: Debug + Default + 'static {
    /// The host's record of a command, which stays with it until it is answered.
    type Invocation: Debug;

    /// Sees a partition's reply first, and removes what the host has asked for.
    fn on_part(&self, _invocation: &Self::Invocation, _reply: &mut Value) {}

    fn on_answer(&mut self, _invocation: Self::Invocation, _reply: &Value, _has_run: bool, _is_write: bool) {}

    /// Called once for each command that partitions answered with an error.
    fn on_error(&mut self, _text: Cow<'static, str>) {}

    /// The command may wait indefinitely.
    fn on_blocking(_invocation: &mut Self::Invocation) {}

    fn close(&mut self) {}
}

/// A command's position in its connection's reply queue.
pub type ReplySlot = u64;

/// Replies are encoded ahead of the client's reading up to about this many bytes.
pub const ENCODE_BYTES: usize = 1 << 20;
/// The assumed size of a connection's first reply.
const FIRST_REPLY_BYTES: usize = 256 << 10;
/// The limit on the combined size of a multi-part reply's parts.
const MAX_GATHERED_BYTES: usize = 1 << 30;
/// A reply's size in memory, excluding its payload.
const VALUE_BYTES: usize = size_of::<Value>();

const TOO_LARGE: Value = Value::Error(Cow::Borrowed(
    "ERR the reply would hold more than 1GB, nothing was done: request less at once",
));

#[derive(Clone, Copy, Debug)]
pub struct ReplyStyle {
    /// The connection's protocol when the command arrived.
    pub protocol: Protocol,
    /// The reply is suppressed by `CLIENT REPLY`.
    pub silent: bool,
}

#[derive(Debug)]
enum State {
    /// Complete, but waiting for earlier replies.
    Ready(Value),
    Waiting {
        gather: Gather,
        replies: Vec<Option<(Value, Outcome)>>,
        missing: u32,
    },
    WaitingForOne {
        finisher: Finisher,
    },
    /// The replies of a transaction whose server commands have yet to run.
    Held(Value),
}

#[derive(Debug)]
struct Entry<I> {
    style: ReplyStyle,
    is_write: bool,
    parts: u32,
    /// More than 1 for a run, and 0 for a bulk string of replies that are already encoded.
    commands: u32,
    reads: u32,
    /// Memory held by the command while it is in flight.
    bytes: usize,
    /// Memory held by the reply parts received so far.
    reply_bytes: usize,
    /// The command, until it is answered.
    invocation: Option<I>,
    /// Messages to publish when the reply reaches the front.
    deferred: Option<Box<DeferredPublish>>,
    /// Set while a blocking command, which is alone in flight, waits between its attempts.
    is_waiting: bool,
    state: State,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    Done,
    Refused,
    Unknown,
}

/// A connection's reply queue and output buffer.
#[derive(Debug)]
pub struct Pipeline<S: Sink> {
    first: ReplySlot,
    entries: VecDeque<Entry<S::Invocation>>,
    output: Output,
    in_flight: usize,
    in_flight_parts: usize,
    in_flight_bytes: usize,
    /// The total size of the entries' replies.
    ready_bytes: usize,
    /// A decaying maximum of recent reply sizes; `None` before the first reply.
    recent_max_reply: Option<usize>,
    /// Total bytes sent.
    sent: u64,
    /// Extra bytes that may be encoded beyond `ENCODE_BYTES`.
    extra_encode_bytes: usize,
    fingerprints: Option<Value>,
    held_reply: Option<Box<Value>>,
    /// The replies of the held transaction before this index are already encoded.
    held_pinned: usize,
    /// A scan between two pages, with its command.
    scan: Option<Box<(ScanProgress, Option<S::Invocation>)>>,
    /// An `EXEC` found a watched key changed since the field was last cleared.
    pub has_aborted_exec: bool,
    /// The size of the messages published since the field was last cleared.
    pub published_bytes: usize,
    /// Session positions reported by replies since the field was last drained.
    pub session_positions: Vec<(PartitionId, SessionPosition)>,
    /// Reads that have returned from other workers. They take no slot, since nothing else is queued.
    pub answered_reads: Vec<RemoteReads>,
    pub(crate) leader_reads: Vec<(PartitionId, Value)>,
    waker: Option<Waker>,
    pub sink: S,
    awaits_input: bool,
    /// The worker will send the output at the end of its batch.
    worker_sends: bool,
    /// The hashes of the names of the latest command's keys, if the connection tracks keys.
    last_keys: Vec<u64>,
    /// Of the latest blocking command.
    blocking_slot: Option<ReplySlot>,
    /// A blocking command is making its first attempt, and may not have to wait.
    pub(crate) is_first_attempt: bool,
    abandoned: bool,
    /// The task of a blocking command.
    abandon_waker: Option<Waker>,
    /// The command being dispatched, until it is answered or takes a slot.
    pub invocation: Option<S::Invocation>,
    /// Whether the errors of a failover end the connection instead of being sent.
    pub disconnects_on_failover: bool,
    /// Nothing more is sent, and the connection ends.
    pub(crate) is_disconnected: bool,
    pub(crate) planted: Option<Bug>,
    pub(crate) repeatable: Option<Box<Repeatable>>,
    /// A script needed other groups after later commands had overtaken it.
    pub(crate) has_missed_repeat: bool,
    /// Whether requests wait for earlier replies, each of which must then wake the connection.
    pub(crate) has_queued: bool,
    /// Whether the latest request was refused, or has an unknown outcome.
    pub(crate) has_failed_last: bool,
    /// Zero while it [is refusing](Pipeline::is_refusing), which spares other commands a check.
    pub(crate) max_in_flight_bytes: usize,
}

impl<S: Sink> Default for Pipeline<S> {
    fn default() -> Self {
        Pipeline {
            first: 0,
            entries: VecDeque::new(),
            output: Output::default(),
            in_flight: 0,
            in_flight_parts: 0,
            in_flight_bytes: 0,
            ready_bytes: 0,
            recent_max_reply: None,
            sent: 0,
            extra_encode_bytes: 0,
            fingerprints: None,
            held_reply: None,
            held_pinned: 0,
            scan: None,
            has_aborted_exec: false,
            published_bytes: 0,
            session_positions: Vec::new(),
            answered_reads: Vec::new(),
            leader_reads: Vec::new(),
            waker: None,
            sink: S::default(),
            awaits_input: false,
            worker_sends: false,
            last_keys: Vec::new(),
            blocking_slot: None,
            is_first_attempt: false,
            abandoned: false,
            abandon_waker: None,
            invocation: None,
            disconnects_on_failover: false,
            is_disconnected: false,
            planted: None,
            repeatable: None,
            has_missed_repeat: false,
            has_queued: false,
            has_failed_last: false,
            max_in_flight_bytes: MAX_IN_FLIGHT_BYTES,
        }
    }
}

impl<S: Sink> Pipeline<S> {
    pub fn shared() -> SharedPipeline<S> {
        Rc::default()
    }

    /// Queues a reply that is already known.
    pub fn ready(&mut self, style: ReplyStyle, mut reply: Value) {
        if style.silent {
            return;
        }
        reply.escape_error();
        if self.entries.is_empty() {
            self.output.encode(reply, style.protocol);
        } else {
            let reply_bytes = value_bytes(&reply);
            self.ready_bytes += reply_bytes;
            let state = State::Ready(reply);
            self.entries.push_back(Entry {
                style,
                is_write: false,
                parts: 0,
                commands: 1,
                reads: 0,
                bytes: 0,
                reply_bytes,
                invocation: None,
                deferred: None,
                is_waiting: false,
                state,
            });
        }
    }

    /// The buffer for replies that are encoded in place. No command may be queued.
    pub fn output(&mut self) -> &mut BytesMut {
        assert!(self.entries.is_empty(), "replies are sent in command order");
        self.output.tail(0)
    }

    /// Queues `count` replies that are already encoded.
    pub(crate) fn ready_encoded(&mut self, replies: BytesMut, count: u32) {
        self.note_reply_size(replies.len() / count as usize, count);
        if self.entries.is_empty() {
            return self.output.tail(replies.len()).extend_from_slice(&replies);
        }
        self.ready(ReplyStyle { protocol: Protocol::Resp2, silent: false }, Value::Bulk(replies.freeze()));
        self.entries.back_mut().expect("just queued").commands = 0;
    }

    /// Queues a known reply with messages to publish once all earlier commands are answered.
    pub fn publish(&mut self, style: ReplyStyle, mut reply: Value, deferred: DeferredPublish) {
        if self.entries.is_empty() || planted!(self, Bug::PublishOvertakesWrite) {
            self.published_bytes += deferred.bytes();
            deferred.publish(&mut reply);
            return self.ready(style, reply);
        }
        self.ready(ReplyStyle { silent: false, ..style }, reply);
        if let Some(entry) = self.entries.back_mut() {
            entry.style = style;
            let bytes = deferred.bytes();
            entry.reply_bytes += bytes;
            self.ready_bytes += bytes;
            entry.deferred = Some(Box::new(deferred));
        }
    }

    /// Reserves a slot for a command whose reply arrives in `parts` parts. `bytes` is the memory that the
    /// command holds while it is in flight.
    pub fn wait(
        &mut self,
        style: ReplyStyle,
        mut finisher: Finisher,
        parts: usize,
        is_write: bool,
        bytes: usize,
    ) -> ReplySlot {
        let commands = finisher.commands();
        let (reads, publisher) = match &mut finisher {
            Finisher::Run { reads, publisher, .. } => (*reads, publisher.take()),
            _ => (0, None),
        };
        let waiting = |gather| State::Waiting { gather, replies: vec![None; parts], missing: parts as u32 };
        let state = match finisher {
            Finisher::Gather(gather) => waiting(gather),
            Finisher::Run { order, .. } if !order.is_empty() => waiting(Gather::Interleave { order }),
            finisher => State::WaitingForOne { finisher },
        };
        self.in_flight += 1;
        self.in_flight_parts += parts;
        self.in_flight_bytes += bytes;
        let slot = self.first + self.entries.len() as u64;
        self.entries.push_back(Entry {
            style,
            is_write,
            parts: parts as u32,
            commands,
            reads,
            bytes,
            reply_bytes: 0,
            invocation: self.invocation.take(),
            deferred: publisher.map(|publisher| Box::new(DeferredPublish::for_run(publisher))),
            is_waiting: false,
            state,
        });
        slot
    }

    /// Marks the last command as blocking. It is alone in flight, and its latency is meaningless.
    pub fn mark_blocking(&mut self) {
        if let Some(entry) = self.entries.back_mut() {
            entry.is_waiting = true;
            entry.invocation.iter_mut().for_each(S::on_blocking);
        }
    }

    /// Records whether the blocking command in `slot` waits for data. Pushes that were queued during an
    /// attempt are sent now, because it found nothing.
    pub fn set_waiting(&mut self, slot: ReplySlot, is_waiting: bool) {
        if is_waiting && std::mem::take(&mut self.is_first_attempt) {
            // The connection ends now if its client has left.
            self.wake();
        }
        let Some(entry) = self.entries.front_mut().filter(|_| slot == self.first) else { return };
        (entry.is_waiting, self.blocking_slot) = (is_waiting, Some(slot));
        while is_waiting
            && let Some(Entry { state: State::Ready(push @ Value::Push(_)), style, reply_bytes, .. }) =
                self.entries.get(1)
            && style.protocol == Protocol::Resp3
        {
            consort_resp::encode(push, Protocol::Resp3, self.output.tail(*reply_bytes));
            self.ready_bytes -= reply_bytes;
            self.entries.remove(1);
            self.wake();
        }
    }

    /// Ends the connection without sending the remaining replies.
    pub fn disconnect(&mut self) {
        self.is_disconnected = true;
    }

    /// Ends the connection before `error` is sent, if [`Self::disconnects_on_failover`] applies to it.
    pub fn disconnect_if_failover(&mut self, error: &str) {
        self.is_disconnected |= self.disconnects_on_failover && is_failover_error(error);
    }

    /// Records the reply to one part, and wakes the connection if the queue advanced.
    pub fn complete(&mut self, slot: ReplySlot, part: u32, reply: Reply) {
        if self.take_reply(slot, part, reply).1 {
            self.wake();
        }
    }

    /// Like `complete`, for the worker. `has_room` says whether it can send to one more
    /// connection at the end of its batch. Returns the outcome, and whether the worker must do so for this
    /// one. A run counts as done, because the sink counts the outcomes of its commands.
    pub fn complete_in_batch(
        &mut self,
        slot: ReplySlot,
        part: u32,
        reply: Reply,
        has_room: bool,
    ) -> (Outcome, bool) {
        let entry = || self.entries.get(slot.checked_sub(self.first)? as usize);
        let is_failed_run = !matches!(reply, Reply::Done(_)) && entry().is_some_and(|it| it.commands > 1);
        let (outcome, advanced) = self.take_reply(slot, part, reply);
        let outcome = if is_failed_run { Outcome::Done } else { outcome };
        if self.scan.is_some() {
            // Only the connection can continue the `SCAN`.
            self.wake();
        }
        if !advanced || self.worker_sends {
            return (outcome, false);
        }
        self.worker_sends = self.awaits_input && has_room;
        if !self.worker_sends {
            self.wake();
        }
        (outcome, self.worker_sends)
    }

    /// Returns the outcome, and whether the queue advanced.
    fn take_reply(&mut self, slot: ReplySlot, part: u32, reply: Reply) -> (Outcome, bool) {
        self.has_failed_last = !matches!(reply, Reply::Done(_));
        if (self.has_failed_last || self.has_queued || self.repeatable.is_some())
            && self.will_repeat(slot, &reply)
        {
            return (Outcome::Refused, false);
        }
        let (mut value, outcome) = reply_value(reply);
        if slot < self.first {
            return (outcome, false);
        }
        let index = (slot - self.first) as usize;
        let Some(entry) = self.entries.get_mut(index) else {
            return (outcome, false);
        };
        if let Some(invocation) = &entry.invocation {
            self.sink.on_part(invocation, &mut value);
        }
        value.escape_error();
        let is_held = matches!(
            entry.state,
            State::WaitingForOne { finisher: Finisher::Transaction { is_held: true, .. } }
        );
        let is_discarded = matches!(entry.state, State::WaitingForOne { finisher: Finisher::Reads(_) });
        let mut reply = match &mut entry.state {
            State::Ready(_) | State::Held(_) => return (outcome, false),
            State::WaitingForOne { finisher } => {
                let (finisher, value) = match std::mem::replace(finisher, Finisher::Plain) {
                    Finisher::Scan(scan) => {
                        let reply =
                            scan.0.add(value, scan.1, !entry.style.silent).unwrap_or_else(|progress| {
                                self.scan = Some(Box::new((progress, entry.invocation.take())));
                                entry.style.silent = true;
                                Value::Null
                            });
                        (Finisher::Plain, reply)
                    }
                    Finisher::Held => {
                        self.held_reply = Some(Box::new(value));
                        // The queue cannot advance until the connection continues the transaction.
                        self.waker.iter().for_each(Waker::wake_by_ref);
                        (Finisher::Plain, Value::Null)
                    }
                    Finisher::Reads(group) => {
                        self.leader_reads.push((group, value));
                        (Finisher::Plain, Value::Null)
                    }
                    finisher => (finisher, value),
                };
                self.has_aborted_exec |=
                    matches!((&finisher, &value), (Finisher::Transaction { .. }, Value::NullArray));
                let (reply, deferred) = finish_one(finisher, value, &mut self.fingerprints);
                entry.deferred = deferred.map(Box::new).or(entry.deferred.take());
                reply
            }
            State::Waiting { gather, replies, missing } => {
                let Some(empty) = replies.get_mut(part as usize).filter(|reply| reply.is_none()) else {
                    return (outcome, false);
                };
                let fits = entry.reply_bytes + value_bytes(&value) <= MAX_GATHERED_BYTES;
                let (value, outcome) = if fits { (value, outcome) } else { (TOO_LARGE, Outcome::Refused) };
                let bytes = value_bytes(&value);
                entry.reply_bytes += bytes;
                self.ready_bytes += bytes;
                *empty = Some((value, outcome));
                *missing -= 1;
                if *missing > 0 {
                    return (outcome, false);
                }
                let replies = std::mem::take(replies).into_iter().flatten().collect();
                self.ready_bytes -= entry.reply_bytes;
                match gather {
                    Gather::Interleave { order } if entry.commands > 1 => join_parts(order, replies),
                    _ => join(gather, replies, entry.is_write),
                }
            }
        };
        if entry.commands > 1 {
            entry.deferred.iter_mut().for_each(|deferred| deferred.take_from_run(&mut reply));
            finish_errors(&mut reply, entry.commands, entry.reads);
        }
        let mut is_overloaded = false;
        for reply in replies_of(&reply, entry.commands as usize) {
            let Value::Error(text) = reply else { continue };
            // The commands of a run that was taken apart are admitted one by one.
            is_overloaded |= entry.commands > 1 && *text == OVERLOADED.to_string();
            self.sink.on_error(text.clone());
            self.is_disconnected |= self.disconnects_on_failover && is_failover_error(text);
        }
        let is_held = is_held && matches!(reply, Value::Array(_));
        if let Some(invocation) = entry.invocation.take_if(|_| !is_held) {
            let has_run = outcome != Outcome::Refused || !reply.is_error();
            self.sink.on_answer(invocation, &reply, has_run, entry.is_write);
        }
        let count = if matches!(reply, Value::Array(_)) { entry.commands } else { 1 };
        match is_held {
            true => entry.state = State::Held(reply),
            false => self.ready_bytes += entry.become_ready(reply),
        }
        let bytes_each = entry.reply_bytes / entry.commands as usize;
        self.in_flight -= 1;
        self.in_flight_parts -= entry.parts as usize;
        self.in_flight_bytes -= entry.bytes;
        if !is_discarded {
            self.note_reply_size(bytes_each, count);
        }
        if is_overloaded {
            self.refuse_behind(slot);
        }
        if index == 0 {
            self.advance();
        }
        (outcome, index == 0)
    }

    /// The estimate falls as fast as after single replies, of which five halve it.
    #[inline]
    fn note_reply_size(&mut self, bytes_each: usize, count: u32) {
        let before = self.expected_reply_bytes().unbounded_shr(count / 5);
        self.recent_max_reply = Some(bytes_each.max(before - before / 8));
    }

    /// Encodes ready replies from the front of the queue while the output is short. Call again after sending
    /// the output.
    fn advance(&mut self) {
        while self.output.len() < ENCODE_BYTES + self.extra_encode_bytes
            && let Some(Entry { state: State::Ready(_), .. }) = self.entries.front()
        {
            let Some(entry) = self.entries.pop_front() else { break };
            self.first += 1;
            self.ready_bytes -= entry.reply_bytes;
            let State::Ready(mut reply) = entry.state else { break };
            if let Some(deferred) = entry.deferred {
                self.published_bytes += deferred.bytes();
                deferred.publish(&mut reply);
            }
            if entry.style.silent {
                continue;
            }
            if entry.commands == 1 {
                self.output.encode(reply, entry.style.protocol);
            } else if let (0, Value::Bulk(encoded)) = (entry.commands, &reply) {
                self.output.tail(encoded.len()).extend_from_slice(encoded);
            } else {
                for reply in replies_of(&reply, entry.commands as usize) {
                    consort_resp::encode(reply, entry.style.protocol, self.output.tail(0));
                }
            }
        }
    }

    /// Sends the output at the end of the worker's batch. Wakes the connection to finish if the client is
    /// slow or gone.
    pub fn send_in_batch(&mut self, write: impl FnMut(&mut S, &[u8]) -> Poll<std::io::Result<usize>>) {
        self.worker_sends = false;
        if !matches!(self.send_with(write), Poll::Ready(Ok(()))) {
            self.awaits_input = false;
            self.wake();
        }
    }

    /// Passes the output to `write`, encoding more as it drains. Ready once nothing is left to send.
    pub fn send_with(
        &mut self,
        mut write: impl FnMut(&mut S, &[u8]) -> Poll<std::io::Result<usize>>,
    ) -> Poll<std::io::Result<()>> {
        if self.is_disconnected {
            return Poll::Ready(Err(ErrorKind::ConnectionAborted.into()));
        }
        while !self.output.is_empty() {
            let count = ready!(write(&mut self.sink, self.output.front()))?;
            self.sent += count as u64;
            self.output.advance(count);
            if self.output.is_empty() {
                self.advance();
            }
        }
        Poll::Ready(Ok(()))
    }

    pub fn wake(&self) {
        if let Some(waker) = &self.waker {
            waker.wake_by_ref();
        }
    }

    /// Registers the waker at the start of a poll. Returns whether the connection was idle: waiting for
    /// input, with every reply sent.
    pub fn begin_poll(&mut self, waker: &Waker) -> bool {
        if self.waker.as_ref().is_none_or(|known| !known.will_wake(waker)) {
            self.waker = Some(waker.clone());
        }
        std::mem::take(&mut self.awaits_input) && self.entries.is_empty() && self.output.is_empty()
    }

    /// Marks the connection as waiting only for input, so that replies need not wake it.
    pub fn await_input(&mut self) {
        self.awaits_input = true;
    }

    pub fn in_flight(&self) -> usize {
        self.in_flight
    }

    /// The number of per-partition requests in flight.
    pub fn in_flight_parts(&self) -> usize {
        self.in_flight_parts
    }

    pub fn in_flight_bytes(&self) -> usize {
        self.in_flight_bytes
    }

    /// Estimates the next reply's size from recent ones. Short commands can have long replies, and the leader
    /// would produce all of them at once.
    pub fn expected_reply_bytes(&self) -> usize {
        self.recent_max_reply.unwrap_or(FIRST_REPLY_BYTES)
    }

    pub fn sent(&self) -> u64 {
        self.sent
    }

    /// The number of queued commands, answered or not.
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// The slots of the queued commands.
    pub fn slots(&self) -> std::ops::Range<ReplySlot> {
        self.first..self.first + self.entries.len() as u64
    }

    /// The approximate memory held by unsent replies, both encoded and queued.
    pub fn reply_bytes(&self) -> usize {
        self.output.len() + self.ready_bytes
    }

    /// The allocated memory that unsent replies use, and that of empty buffers.
    #[inline]
    pub fn memory_bytes(&self) -> (usize, usize) {
        let entry_bytes = size_of::<Entry<S::Invocation>>();
        let output_bytes = if self.output.is_empty() { 0 } else { self.output.capacity() };
        let used = output_bytes + self.entries.len() * entry_bytes;
        let reads_bytes = self.answered_reads.iter().map(RemoteReads::reply_bytes).sum::<usize>()
            + self.leader_reads.iter().map(|(_, reply)| value_bytes(reply)).sum::<usize>();
        (
            used + self.ready_bytes + reads_bytes,
            self.output.capacity() + self.entries.capacity() * entry_bytes - used,
        )
    }

    /// Frees the empty buffers.
    pub fn shrink(&mut self) {
        if self.output.is_empty() {
            self.output = Output::default();
        }
        if self.entries.len() < self.entries.capacity() / 8 {
            self.entries.shrink_to_fit();
        }
    }

    /// Raises the encoding limit by `extra_encode_bytes`, to make room for commands from a client that is not
    /// reading yet.
    pub fn encode_more(&mut self, extra_encode_bytes: usize) {
        self.extra_encode_bytes = extra_encode_bytes;
        self.advance();
    }

    /// Whether encoded replies wait for the client to read.
    pub fn has_output(&self) -> bool {
        !self.output.is_empty()
    }

    /// Whether every reply has been encoded.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub fn take_fingerprints(&mut self) -> Option<Value> {
        self.fingerprints.take()
    }

    /// The progress of a `SCAN` that continues in the next partition.
    pub fn take_scan(&mut self) -> Option<ScanProgress> {
        let (progress, invocation) = *self.scan.take()?;
        self.invocation = invocation;
        Some(progress)
    }

    pub fn is_abandoned(&self) -> bool {
        self.abandoned
    }

    pub(crate) fn poll_abandoned(&mut self, waker: &Waker) -> Poll<()> {
        self.abandon_waker = Some(waker.clone());
        if self.abandoned { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Marks the connection as gone. Later replies are dropped, but pending messages are still published.
    pub fn abandon(&mut self) {
        self.abandoned = true;
        self.abandon_waker.take().into_iter().for_each(Waker::wake);
        self.waker = None;
        self.sink.close();
        self.output = Output::default();
        if !self.entries.iter().any(Entry::may_publish) {
            self.entries.clear();
            self.ready_bytes = 0;
        }
        for entry in &mut self.entries {
            entry.style.silent = true;
        }
        self.advance();
    }
}

impl<I> Entry<I> {
    fn may_publish(&self) -> bool {
        use Finisher::{Script, Transaction};
        self.deferred.is_some()
            || matches!(
                self.state,
                State::WaitingForOne { finisher: Script(_) | Transaction { publishes: Some(_), .. } }
            )
    }

    /// Stores the complete reply, unless it is suppressed, and returns its size.
    fn become_ready(&mut self, reply: Value) -> usize {
        let reply = if self.style.silent { Value::Null } else { reply };
        self.reply_bytes =
            value_bytes(&reply) + self.deferred.as_ref().map_or(0, |deferred| deferred.bytes());
        self.state = State::Ready(reply);
        self.reply_bytes
    }
}

fn is_failover_error(text: &str) -> bool {
    ErrorCode::of(text).is_some_and(ErrorCode::is_failover)
}

/// A value's approximate size in memory.
#[inline]
fn value_bytes(value: &Value) -> usize {
    let payload = match value {
        Value::Simple(text) | Value::Error(text) | Value::BigNumber(text) => text.len(),
        Value::Bulk(bytes) | Value::Verbatim(_, bytes) => bytes.len(),
        // Shared by all recipients.
        Value::Encoded(_) => 0,
        Value::Array(values) | Value::Set(values) | Value::Push(values) => {
            values.iter().map(value_bytes).sum()
        }
        Value::Map(pairs) | Value::Pairs(pairs) | Value::Keyed(pairs) => {
            pairs.iter().map(|(key, value)| value_bytes(key) + value_bytes(value)).sum()
        }
        Value::Integer(_) | Value::Null | Value::NullArray | Value::Double(_) | Value::Boolean(_) => 0,
    };
    VALUE_BYTES + payload
}

#[inline]
fn reply_value(reply: Reply) -> (Value, Outcome) {
    let outcome = match reply {
        Reply::Done(_) => Outcome::Done,
        Reply::Refused(_) => Outcome::Refused,
        Reply::Unknown(_) => Outcome::Unknown,
    };
    (reply.into_value(), outcome)
}

#[cfg(test)]
mod tests;
