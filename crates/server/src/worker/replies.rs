//! The answers of one connection, in the order of its commands.
//!
//! Every command takes a place in the line. Its reply may come at once or, from a shard, much later and after those of
//! commands behind it; bytes go into the output only from the front of the line. Whoever completes a place wakes the
//! connection, which sends the output and may have room for more commands. If that only waits for its client to say more,
//! as it mostly does, the driver sends the output itself at the end of its batch: so a request costs its connection one
//! turn and not two.
//!
//! Bounds: replies are encoded only while the output is short, since a value in the line is most often shared with the
//! table and its encoding never is; [`Pipeline::reply_bytes`] says what all replies hold, those included that stand behind
//! a command without an answer, so that the connection stops taking commands.

use std::borrow::Cow;
use std::cell::RefCell;
use std::collections::VecDeque;
use std::io::ErrorKind;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};
use std::time::{Duration, Instant};

use bytes::{Buf, BytesMut};
use consort_core::PartitionId;
use consort_data::route::Gather;
use consort_replication::model::consistency::Seen;
use consort_replication::model::request::Reply;
use consort_resp::{Protocol, Value};
use tokio::io::AsyncWrite;
use tokio::net::tcp::OwnedWriteHalf;

use crate::base::stats::Stats;
use crate::ops::partial::join;
use crate::state::publish::{Saying, Says, Speaks};

/// A pipeline shared by its connection and the driver.
pub type Shared = Rc<RefCell<Pipeline>>;

/// The place of a command in the line of its connection.
pub type Place = u64;

/// Replies are encoded ahead of the client's reading up to about this many bytes.
pub const ENCODE_BYTES: usize = 1 << 20;
/// An output buffer that grew larger than this is given back once it is sent.
const KEEP_OUTPUT_BYTES: usize = 64 << 10;
/// What the first reply of a connection may take, for all that is known.
const FIRST_REPLY_BYTES: usize = 256 << 10;
/// What the parts of a reply may hold together, until all have come.
const GATHERED_BYTES: usize = 1 << 30;
/// What a reply holds beside its payload.
const VALUE_BYTES: usize = size_of::<Value>();

const TOO_LARGE: Value = Value::Error(std::borrow::Cow::Borrowed(
    "ERR the reply would hold more than 1GB, nothing was done: ask for less at once",
));

/// What is made of a command's reply, or of the replies of its parts.
#[derive(Debug)]
pub enum Finish {
    /// It is the reply.
    Plain,
    /// The parts' replies are joined.
    Gather(Gather),
    /// `SCAN` of one partition; at its end the cursor goes on there (`None`: the scan is over).
    Scan { next: Option<consort_data::Home> },
    /// `EXEC`: replies of commands that the server answered itself are put in at these places, rising; and what it says then.
    Transaction { local: Vec<(usize, Value)>, says: Option<Box<Says>> },
    /// A script that may say something in channels.
    Script(Arc<dyn Speaks>),
    /// `WATCH`: the reply is kept for the connection ([`Pipeline::take_fingerprints`]).
    Watch,
}

/// How a command's reply is to be written.
#[derive(Clone, Copy, Debug)]
pub struct Manner {
    /// The protocol that the connection spoke when the command came.
    pub protocol: Protocol,
    /// `CLIENT REPLY` says that it is not wanted.
    pub silent: bool,
}

#[derive(Debug)]
enum State {
    /// Known, waiting for those in front.
    Ready(Value),
    /// Some parts are missing.
    Waiting { gather: Gather, replies: Vec<Option<(Value, Outcome)>>, missing: u32 },
    /// The one part is missing.
    WaitingForOne { finish: Finish },
}

#[derive(Debug)]
struct Entry {
    manner: Manner,
    is_write: bool,
    parts: u32,
    /// What the command holds while it is under way.
    bytes: usize,
    /// What its replies hold that have come.
    reply_bytes: usize,
    /// When it came, of the few whose time is taken.
    since: Option<Instant>,
    /// What is said when the reply's turn comes.
    saying: Option<Box<Saying>>,
    /// It waits on purpose, and alone.
    waits: bool,
    state: State,
}

/// What became of a reply, for the statistics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// Done.
    Done,
    /// Refused.
    Refused,
    /// Unknown.
    Unknown,
}

/// The line.
#[derive(Debug, Default)]
pub struct Pipeline {
    first: Place,
    entries: VecDeque<Entry>,
    output: BytesMut,
    in_flight: usize,
    in_flight_parts: usize,
    in_flight_bytes: usize,
    /// The sum of the entries' replies.
    ready_bytes: usize,
    /// What the longest of the last replies took; it fades. `None`: there was none.
    longest: Option<usize>,
    /// So many bytes were sent so far.
    sent: u64,
    /// So many bytes may be encoded beyond the usual.
    more_bytes: usize,
    fingerprints: Option<Value>,
    /// What replies told since it was taken: what the session has seen of which group.
    pub seen: Vec<(PartitionId, Seen)>,
    waker: Option<Waker>,
    /// The way to the client, while there is one.
    client: Option<OwnedWriteHalf>,
    /// The connection waits for its client to say more, and for nothing else.
    listens: bool,
    /// The driver sends the output at the end of its batch.
    driver_sends: bool,
    abandoned: bool,
    /// Commands that waited for partitions so far.
    waited: u32,
    /// How long commands took whose time was taken, since it was looked at: a write, or not.
    took: Vec<(bool, Duration)>,
    /// What partitions answered that is an error, since it was counted.
    errors: Vec<Cow<'static, str>>,
}

/// Of so many commands the time of one is taken.
const TIMED: u32 = 16;

impl Pipeline {
    /// An empty line, without a way to the client.
    pub fn shared() -> Shared {
        Rc::default()
    }

    /// From now on the output goes there.
    pub fn lead_to(&mut self, client: OwnedWriteHalf) {
        self.client = Some(client);
    }

    /// Nothing more goes to the client from here. It is told so when what is returned is dropped.
    pub fn hang_up(&mut self) -> Option<OwnedWriteHalf> {
        self.client.take()
    }

    /// Takes the next place, for a command whose reply is known already.
    pub fn ready(&mut self, manner: Manner, mut reply: Value) {
        if manner.silent {
            return;
        }
        reply.escape_error();
        if self.entries.is_empty() {
            consort_resp::encode(&reply, manner.protocol, &mut self.output);
        } else {
            let reply_bytes = value_bytes(&reply);
            self.ready_bytes += reply_bytes;
            let state = State::Ready(reply);
            self.entries.push_back(Entry {
                manner,
                is_write: false,
                parts: 0,
                bytes: 0,
                reply_bytes,
                since: None,
                saying: None,
                waits: false,
                state,
            });
        }
    }

    /// The same for a command that says something in channels, once all before it are answered.
    pub fn say(&mut self, manner: Manner, mut reply: Value, saying: Saying) {
        if self.entries.is_empty() {
            saying.say(&mut reply);
            return self.ready(manner, reply);
        }
        self.ready(Manner { silent: false, ..manner }, reply);
        if let Some(entry) = self.entries.back_mut() {
            entry.manner = manner;
            let bytes = saying.bytes();
            entry.reply_bytes += bytes;
            self.ready_bytes += bytes;
            entry.saying = Some(Box::new(saying));
        }
    }

    /// Takes the next place for what the client listens for, or is to forget (`forgets`). Returns whether this is one more connection to [send](Self::send) to
    /// when the driver's batch ends.
    pub fn tell(&mut self, protocol: Protocol, message: Value, forgets: bool, has_room: bool) -> bool {
        // Who waits for an element may do so for ever; RESP3 can tell messages from the reply to that. But what is to be forgotten may be in a reply that comes.
        let can_tell = protocol == Protocol::Resp3 && matches!(message, Value::Push(_));
        let overtakes = !forgets || self.entries.front().is_none_or(|entry| entry.waits);
        if can_tell && overtakes && self.in_flight == self.entries.len() {
            consort_resp::encode(&message, protocol, &mut self.output);
        } else {
            self.ready(Manner { protocol, silent: false }, message);
        }
        if self.driver_sends {
            return false;
        }
        self.driver_sends = self.listens && has_room;
        if !self.driver_sends {
            self.wake();
        }
        self.driver_sends
    }

    /// Takes the next place, for a command whose reply comes in `parts` parts. `bytes` is what the command holds in
    /// memory while it is under way.
    pub fn wait(
        &mut self,
        manner: Manner,
        finish: Finish,
        parts: usize,
        is_write: bool,
        bytes: usize,
    ) -> Place {
        let state = match finish {
            Finish::Gather(gather) => {
                State::Waiting { gather, replies: vec![None; parts], missing: parts as u32 }
            }
            finish => State::WaitingForOne { finish },
        };
        self.in_flight += 1;
        self.in_flight_parts += parts;
        self.in_flight_bytes += bytes;
        let place = self.first + self.entries.len() as u64;
        self.waited = self.waited.wrapping_add(1);
        let since = (self.waited % TIMED == 1).then(Instant::now);
        self.entries.push_back(Entry {
            manner,
            is_write,
            parts: parts as u32,
            bytes,
            reply_bytes: 0,
            since,
            saying: None,
            waits: false,
            state,
        });
        place
    }

    /// The last command waits on purpose, with none before it or behind it: its time says nothing.
    pub fn untimed(&mut self) {
        if let Some(entry) = self.entries.back_mut() {
            (entry.since, entry.waits) = (None, true);
        }
    }

    /// A part's reply has come. Wakes the connection if that makes a difference to it.
    pub fn complete(&mut self, place: Place, part: u32, reply: Reply) {
        if self.take_reply(place, part, reply).1 {
            self.wake();
        }
    }

    /// The same, for the driver, which may have room for one more connection to [send](Self::send) to when its batch ends.
    /// Returns what became of the reply, and whether this is that connection.
    pub fn complete_in_batch(
        &mut self,
        place: Place,
        part: u32,
        reply: Reply,
        has_room: bool,
    ) -> (Outcome, bool) {
        let (outcome, moved) = self.take_reply(place, part, reply);
        if !moved || self.driver_sends {
            return (outcome, false);
        }
        self.driver_sends = self.listens && has_room;
        if !self.driver_sends {
            self.wake();
        }
        (outcome, self.driver_sends)
    }

    /// Returns what became of the reply, and whether the line has moved.
    fn take_reply(&mut self, place: Place, part: u32, reply: Reply) -> (Outcome, bool) {
        let (mut value, outcome) = reply_value(reply);
        value.escape_error();
        if place < self.first {
            return (outcome, false);
        }
        let index = (place - self.first) as usize;
        let Some(entry) = self.entries.get_mut(index) else {
            return (outcome, false);
        };
        let reply = match &mut entry.state {
            State::Ready(_) => return (outcome, false),
            State::WaitingForOne { finish } => {
                let finish = std::mem::replace(finish, Finish::Plain);
                let (reply, saying) = finish_one(finish, value, &mut self.fingerprints);
                entry.saying = saying.map(Box::new);
                reply
            }
            State::Waiting { gather, replies, missing } => {
                let Some(empty) = replies.get_mut(part as usize).filter(|reply| reply.is_none()) else {
                    return (outcome, false);
                };
                let fits = entry.reply_bytes + value_bytes(&value) <= GATHERED_BYTES;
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
                join(gather, replies, entry.is_write)
            }
        };
        if let Value::Error(text) = &reply {
            self.errors.push(text.clone());
        }
        self.ready_bytes += entry.become_ready(reply);
        let before = self.longest.unwrap_or(FIRST_REPLY_BYTES);
        self.longest = Some(entry.reply_bytes.max(before - before / 8));
        self.in_flight -= 1;
        self.in_flight_parts -= entry.parts as usize;
        self.in_flight_bytes -= entry.bytes;
        if let Some(since) = entry.since {
            self.took.push((entry.is_write, since.elapsed()));
        }
        if index == 0 {
            self.advance();
        }
        (outcome, index == 0)
    }

    /// Encodes what is ready at the front of the line, while the output is short. To be called again once the output was
    /// sent.
    fn advance(&mut self) {
        while self.output.len() < ENCODE_BYTES + self.more_bytes
            && let Some(Entry { state: State::Ready(_), .. }) = self.entries.front()
        {
            let Some(entry) = self.entries.pop_front() else { break };
            self.first += 1;
            self.ready_bytes -= entry.reply_bytes;
            let State::Ready(mut reply) = entry.state else { break };
            if let Some(saying) = entry.saying {
                saying.say(&mut reply);
            }
            if !entry.manner.silent {
                consort_resp::encode(&reply, entry.manner.protocol, &mut self.output);
            }
        }
    }

    /// Sends what is encoded and what can be encoded then; ready once nothing of that is left.
    ///
    /// # Errors
    /// The network's.
    pub fn poll_send(&mut self, cx: &mut Context<'_>, stats: &Stats) -> Poll<std::io::Result<()>> {
        self.send_by(stats, |client, output| Pin::new(client).poll_write(cx, output))
    }

    /// The driver's batch ends: sends the output, or has the connection do so if the client is slow or gone.
    pub fn send(&mut self, stats: &Stats) {
        self.driver_sends = false;
        let sent = self.send_by(stats, |client, output| match client.try_write(output) {
            Err(error) if error.kind() == ErrorKind::WouldBlock => Poll::Pending,
            written => Poll::Ready(written),
        });
        if !matches!(sent, Poll::Ready(Ok(()))) {
            self.listens = false;
            self.wake();
        }
    }

    fn send_by(
        &mut self,
        stats: &Stats,
        mut write: impl FnMut(&mut OwnedWriteHalf, &[u8]) -> Poll<std::io::Result<usize>>,
    ) -> Poll<std::io::Result<()>> {
        for (is_write, took) in self.took.drain(..) {
            stats.took(is_write, took);
        }
        self.errors.drain(..).for_each(|text| stats.error(&text));
        while !self.output.is_empty() {
            let Some(client) = &mut self.client else {
                return Poll::Ready(Err(ErrorKind::NotConnected.into()));
            };
            let count = ready!(write(client, &self.output))?;
            self.sent += count as u64;
            stats.client_bytes_out.add(count as u64);
            self.output.advance(count);
            if self.output.is_empty() {
                self.advance();
            }
        }
        if self.output.capacity() > KEEP_OUTPUT_BYTES {
            self.output = BytesMut::new();
        } else {
            self.output.clear();
        }
        Poll::Ready(Ok(()))
    }

    /// Has the connection's task polled again.
    pub fn wake(&self) {
        if let Some(waker) = &self.waker {
            waker.wake_by_ref();
        }
    }

    /// The connection has its turn: whom to wake after it. Returns whether its client was told all there was and had said nothing since.
    pub fn begin_turn(&mut self, waker: &Waker) -> bool {
        if self.waker.as_ref().is_none_or(|known| !known.will_wake(waker)) {
            self.waker = Some(waker.clone());
        }
        std::mem::take(&mut self.listens) && self.entries.is_empty() && self.output.is_empty()
    }

    /// The connection's turn ends, and it has nothing to do until its client says more: it need not be woken when replies come.
    pub fn listen(&mut self) {
        self.listens = true;
    }

    /// Commands whose replies have not come.
    pub fn in_flight(&self) -> usize {
        self.in_flight
    }

    /// Of how many partitions they ask something, each counted for itself.
    pub fn in_flight_parts(&self) -> usize {
        self.in_flight_parts
    }

    /// Bytes of those commands.
    pub fn in_flight_bytes(&self) -> usize {
        self.in_flight_bytes
    }

    /// What the reply to the next command may take, to go by the last ones: many commands are short and have long replies, all of which whoever leads their keys
    /// would make at once.
    pub fn expected_reply_bytes(&self) -> usize {
        self.longest.unwrap_or(FIRST_REPLY_BYTES)
    }

    /// How many bytes the client has taken.
    pub fn sent(&self) -> u64 {
        self.sent
    }

    /// Commands in the line, answered or not.
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// What the replies hold that were not sent: the encoded ones, and about what those do that stand in the line.
    pub fn reply_bytes(&self) -> usize {
        self.output.len() + self.ready_bytes
    }

    /// Encodes so much more than usual from now on, so that there is room for commands whose client does not read yet.
    pub fn encode_more(&mut self, more_bytes: usize) {
        self.more_bytes = more_bytes;
        self.advance();
    }

    /// Has every command been answered into the output?
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// What the partition said to the last `WATCH`.
    pub fn take_fingerprints(&mut self) -> Option<Value> {
        self.fingerprints.take()
    }

    /// Is the connection gone?
    pub fn is_abandoned(&self) -> bool {
        self.abandoned
    }

    /// The connection is gone: whatever still comes is dropped, but what is to be said in channels is said.
    pub fn abandon(&mut self) {
        self.abandoned = true;
        self.waker = None;
        self.client = None;
        self.output = BytesMut::new();
        if !self.entries.iter().any(Entry::may_say) {
            self.entries.clear();
            self.ready_bytes = 0;
        }
        for entry in &mut self.entries {
            entry.manner.silent = true;
        }
        self.advance();
    }
}

impl Entry {
    /// Is there something to be said in channels, or may there be?
    fn may_say(&self) -> bool {
        let finish = match &self.state {
            State::WaitingForOne { finish } => finish,
            _ => return self.saying.is_some(),
        };
        matches!(finish, Finish::Script(_) | Finish::Transaction { says: Some(_), .. })
    }

    /// The reply is complete; returns what it holds. Nothing is kept of one that nobody wants.
    fn become_ready(&mut self, reply: Value) -> usize {
        let reply = if self.manner.silent { Value::Null } else { reply };
        self.reply_bytes = value_bytes(&reply) + self.saying.as_ref().map_or(0, |saying| saying.bytes());
        self.state = State::Ready(reply);
        self.reply_bytes
    }
}

/// What a value holds in memory, about.
fn value_bytes(value: &Value) -> usize {
    let payload = match value {
        Value::Simple(text) | Value::Error(text) | Value::BigNumber(text) => text.len(),
        Value::Bulk(bytes) | Value::Verbatim(_, bytes) => bytes.len(),
        // One copy for all who get it.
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

/// How a reply of the core is said to a client: an error that begins with `UNKNOWN` may have taken effect, every other
/// has not.
fn reply_value(reply: Reply) -> (Value, Outcome) {
    match reply {
        Reply::Done(value) => (value, Outcome::Done),
        Reply::Refused(text) => (Value::error(text), Outcome::Refused),
        Reply::Unknown(text) if text.starts_with("UNKNOWN ") => (Value::error(text), Outcome::Unknown),
        Reply::Unknown(text) => (Value::error(format!("UNKNOWN {text}")), Outcome::Unknown),
    }
}

/// What is made of the one reply, and what is to be said when its turn comes.
fn finish_one(finish: Finish, reply: Value, fingerprints: &mut Option<Value>) -> (Value, Option<Saying>) {
    let reply = match (finish, reply) {
        (Finish::Scan { next: Some(next) }, Value::Array(mut parts)) => {
            if let Some(Value::Bulk(cursor)) = parts.first_mut()
                && cursor.as_ref() == b"0"
            {
                *cursor = consort_data::route::scan_cursor(next).to_string().into();
            }
            Value::Array(parts)
        }
        (Finish::Transaction { local, says }, Value::Array(mut replies)) => {
            for (place, reply) in local {
                replies.insert(place.min(replies.len()), reply);
            }
            let saying = says.map(|says| says.by(&mut replies));
            replies.iter_mut().for_each(Value::escape_error);
            return (Value::Array(replies), saying);
        }
        (Finish::Script(speaker), reply) => return Saying::of_script(speaker, reply),
        (Finish::Watch, reply) if !reply.is_error() => {
            *fingerprints = Some(reply);
            Value::OK
        }
        (Finish::Watch, error) => fingerprints.insert(error).clone(),
        (_, reply) => reply,
    };
    (reply, None)
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOUD: Manner = Manner { protocol: Protocol::Resp2, silent: false };
    const SILENT: Manner = Manner { protocol: Protocol::Resp2, silent: true };

    fn text(pipeline: &mut Pipeline) -> String {
        String::from_utf8_lossy(&pipeline.output.split()).into_owned()
    }

    fn done(number: i64) -> Reply {
        Reply::Done(Value::Integer(number))
    }

    #[test]
    fn replies_leave_in_the_order_of_the_commands() {
        let mut pipeline = Pipeline::default();
        let first = pipeline.wait(LOUD, Finish::Plain, 1, true, 10);
        let second = pipeline.wait(LOUD, Finish::Plain, 1, false, 10);
        pipeline.ready(LOUD, Value::Integer(3));
        let fourth = pipeline.wait(LOUD, Finish::Plain, 1, false, 10);
        assert_eq!((pipeline.in_flight(), pipeline.in_flight_bytes()), (3, 30));
        pipeline.complete(second, 0, done(2));
        assert_eq!(text(&mut pipeline), "", "the first is missing");
        pipeline.complete(first, 0, done(1));
        assert_eq!(text(&mut pipeline), ":1\r\n:2\r\n:3\r\n");
        pipeline.complete(fourth, 0, done(4));
        assert_eq!(text(&mut pipeline), ":4\r\n");
        assert_eq!((pipeline.in_flight(), pipeline.in_flight_bytes()), (0, 0));
        assert!(pipeline.is_empty());
    }

    #[test]
    fn a_client_has_heard_all_once_nothing_is_left_to_say_and_it_was_listened_to() {
        let mut pipeline = Pipeline::default();
        let next_turn = |pipeline: &mut Pipeline| pipeline.begin_turn(Waker::noop());
        assert!(!next_turn(&mut pipeline), "it may have said more than was read");
        pipeline.listen();
        assert!(next_turn(&mut pipeline));
        let place = pipeline.wait(LOUD, Finish::Plain, 1, false, 0);
        pipeline.listen();
        assert!(!next_turn(&mut pipeline), "there is no answer yet");
        pipeline.complete(place, 0, done(1));
        pipeline.listen();
        assert!(!next_turn(&mut pipeline), "it was not sent");
    }

    #[test]
    fn silent_commands_hold_their_place_and_say_nothing() {
        let mut pipeline = Pipeline::default();
        pipeline.ready(SILENT, Value::OK);
        let waiting = pipeline.wait(SILENT, Finish::Plain, 1, false, 0);
        pipeline.ready(LOUD, Value::OK);
        assert_eq!(text(&mut pipeline), "");
        pipeline.complete(waiting, 0, done(1));
        assert_eq!(text(&mut pipeline), "+OK\r\n");
    }

    #[test]
    fn a_second_reply_for_a_place_is_ignored() {
        let mut pipeline = Pipeline::default();
        let first = pipeline.wait(LOUD, Finish::Plain, 1, false, 5);
        let second = pipeline.wait(LOUD, Finish::Plain, 1, false, 5);
        pipeline.complete(second, 0, done(2));
        pipeline.complete(second, 0, done(9));
        pipeline.complete(first, 0, done(1));
        pipeline.complete(first, 0, done(9));
        assert_eq!(text(&mut pipeline), ":1\r\n:2\r\n");
        assert_eq!(pipeline.in_flight(), 0);
    }

    #[test]
    fn unknown_is_said_once_and_refused_as_it_is() {
        let mut pipeline = Pipeline::default();
        for reply in [
            Reply::Unknown("the leader changed".into()),
            Reply::Unknown("UNKNOWN the leader changed".into()),
            Reply::Refused("CLUSTERDOWN no leader".into()),
        ] {
            let place = pipeline.wait(LOUD, Finish::Plain, 1, true, 0);
            pipeline.complete(place, 0, reply);
        }
        let unknown = "-UNKNOWN the leader changed\r\n";
        assert_eq!(text(&mut pipeline), format!("{unknown}{unknown}-CLUSTERDOWN no leader\r\n"));
    }

    #[test]
    fn errors_of_partitions_are_counted_once_for_each_command() {
        let (mut pipeline, stats) = (Pipeline::default(), Stats::default());
        let refused = || Reply::Refused("CLUSTERDOWN no leader".into());
        let wrong = pipeline.wait(LOUD, Finish::Plain, 1, true, 0);
        let gathered = pipeline.wait(LOUD, Finish::Gather(Gather::AllOk), 2, true, 0);
        pipeline.complete(wrong, 0, Reply::Done(Value::error("WRONGTYPE Operation")));
        pipeline.complete(gathered, 0, refused());
        pipeline.complete(gathered, 1, refused());
        pipeline.send(&stats);
        let expected = [("CLUSTERDOWN".to_string(), 1), ("WRONGTYPE".to_string(), 1)];
        assert_eq!(stats.errors(), expected.into());
    }

    /// What a write over two partitions says, by what its parts say.
    #[test]
    fn a_write_that_is_partly_done_is_never_called_refused() {
        let refused = || Reply::Refused("CLUSTERDOWN no leader".into());
        let ok = || Reply::Done(Value::OK);
        let said = |is_write: bool, one: Reply, other: Reply| {
            let mut pipeline = Pipeline::default();
            let place = pipeline.wait(LOUD, Finish::Gather(Gather::AllOk), 2, is_write, 0);
            pipeline.complete(place, 1, other);
            assert_eq!(pipeline.in_flight(), 1);
            pipeline.complete(place, 0, one);
            text(&mut pipeline)
        };
        assert!(said(true, ok(), refused()).starts_with("-UNKNOWN "));
        assert!(said(true, refused(), ok()).starts_with("-UNKNOWN "));
        assert!(said(true, refused(), Reply::Unknown("timeout".into())).starts_with("-UNKNOWN "));
        assert_eq!(said(true, refused(), refused()), "-CLUSTERDOWN no leader\r\n");
        assert_eq!(said(false, ok(), refused()), "-CLUSTERDOWN no leader\r\n");
    }

    #[test]
    fn a_scan_goes_on_with_the_next_partition() {
        let mut pipeline = Pipeline::default();
        let page = |cursor: &'static str| {
            Reply::Done(Value::Array(vec![Value::bulk(cursor), Value::Array(Vec::new())]))
        };
        let home = consort_data::Home { keyspace: 0, slot: 3 };
        let inner = pipeline.wait(LOUD, Finish::Scan { next: Some(home) }, 1, false, 0);
        pipeline.complete(inner, 0, page("77"));
        assert_eq!(text(&mut pipeline), "*2\r\n$2\r\n77\r\n*0\r\n");
        let end = pipeline.wait(LOUD, Finish::Scan { next: Some(home) }, 1, false, 0);
        pipeline.complete(end, 0, page("0"));
        let cursor = consort_data::route::scan_cursor(home).to_string();
        let expected = format!("*2\r\n${}\r\n{cursor}\r\n*0\r\n", cursor.len());
        assert_eq!(text(&mut pipeline), expected);
        let last = pipeline.wait(LOUD, Finish::Scan { next: None }, 1, false, 0);
        pipeline.complete(last, 0, page("0"));
        assert_eq!(text(&mut pipeline), "*2\r\n$1\r\n0\r\n*0\r\n");
    }

    #[test]
    fn replies_of_the_server_take_their_places_in_a_transaction() {
        let mut pipeline = Pipeline::default();
        let local = vec![(0, Value::Integer(0)), (2, Value::Integer(2)), (3, Value::Integer(3))];
        let place = pipeline.wait(LOUD, Finish::Transaction { local: local.clone(), says: None }, 1, true, 0);
        pipeline.complete(place, 0, Reply::Done(Value::Array(vec![Value::Integer(1), Value::Integer(4)])));
        assert_eq!(text(&mut pipeline), "*5\r\n:0\r\n:1\r\n:2\r\n:3\r\n:4\r\n");
        let place = pipeline.wait(LOUD, Finish::Transaction { local, says: None }, 1, true, 0);
        pipeline.complete(place, 0, Reply::Done(Value::NullArray));
        assert_eq!(text(&mut pipeline), "*-1\r\n", "a watched key changed");
    }

    #[test]
    fn replies_behind_one_that_is_missing_are_counted() {
        let mut pipeline = Pipeline::default();
        let missing = pipeline.wait(LOUD, Finish::Plain, 1, false, 0);
        let gathered = pipeline.wait(LOUD, Finish::Gather(Gather::AllOk), 2, false, 0);
        assert_eq!((pipeline.in_flight(), pipeline.in_flight_parts()), (2, 3));
        let silent = pipeline.wait(SILENT, Finish::Plain, 1, false, 0);
        let large = || Reply::Done(Value::Array(vec![Value::bulk(vec![b'v'; 1 << 20])]));
        assert_eq!(pipeline.reply_bytes(), 0);
        pipeline.complete(gathered, 0, large());
        assert!(pipeline.reply_bytes() > 1 << 20, "a part alone holds memory");
        pipeline.complete(gathered, 1, large());
        assert!(
            pipeline.reply_bytes() < 1 << 10,
            "the parts are joined to an OK: {}",
            pipeline.reply_bytes()
        );
        pipeline.complete(silent, 0, large());
        assert!(pipeline.reply_bytes() < 1 << 10, "nobody wants it");
        pipeline.ready(LOUD, Value::bulk(vec![b'v'; 1000]));
        let last = pipeline.wait(LOUD, Finish::Plain, 1, false, 0);
        pipeline.complete(last, 0, large());
        assert!(pipeline.reply_bytes() > (1 << 20) + 1000);
        assert_eq!((pipeline.len(), pipeline.in_flight(), pipeline.in_flight_parts()), (5, 1, 1));
        pipeline.complete(missing, 0, done(1));
        assert_eq!((pipeline.len(), pipeline.reply_bytes()), (0, pipeline.output.len()));
        pipeline.output.clear();
        assert_eq!(pipeline.reply_bytes(), 0, "what left is counted no more");
    }

    #[test]
    fn parts_that_are_too_much_together_are_not_kept() {
        let mut pipeline = Pipeline::default();
        let value = bytes::Bytes::from(vec![b'v'; 64 << 20]);
        let place = pipeline.wait(LOUD, Finish::Gather(Gather::Concatenate), 20, false, 0);
        for part in 0..20 {
            assert!(pipeline.reply_bytes() <= GATHERED_BYTES + 20 * 200, "{part} have come");
            pipeline.complete(place, part, Reply::Done(Value::Array(vec![Value::Bulk(value.clone())])));
        }
        assert!(text(&mut pipeline).starts_with("-ERR the reply would hold more than 1GB"));
    }

    #[test]
    fn no_more_is_encoded_than_the_client_reads() {
        let mut pipeline = Pipeline::default();
        let value = bytes::Bytes::from(vec![b'v'; 16 << 20]);
        let places: Vec<Place> = (0..50).map(|_| pipeline.wait(LOUD, Finish::Plain, 1, false, 0)).collect();
        for place in places {
            pipeline.complete(place, 0, Reply::Done(Value::Bulk(value.clone())));
        }
        pipeline.ready(LOUD, Value::Integer(7));
        for unread in (1..=50).rev() {
            let output = pipeline.output.split();
            assert_eq!((output.len(), pipeline.len()), (value.len() + "$16777216\r\n\r\n".len(), unread));
            drop(output);
            pipeline.advance();
        }
        assert_eq!((text(&mut pipeline).as_str(), pipeline.len(), pipeline.reply_bytes()), (":7\r\n", 0, 0));
    }

    /// Counts how often a connection is woken.
    #[derive(Default)]
    struct Woken(std::sync::atomic::AtomicUsize);

    impl std::task::Wake for Woken {
        fn wake(self: std::sync::Arc<Self>) {
            self.0.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        }
    }

    #[tokio::test]
    async fn the_driver_answers_who_listens_and_wakes_who_does_not() {
        use tokio::io::AsyncReadExt;
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = tokio::net::TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (stream, _) = listener.accept().await.unwrap();
        stream.writable().await.unwrap();
        let (_says, hears) = stream.into_split();
        let (stats, woken) = (Stats::default(), std::sync::Arc::<Woken>::default());
        let times_woken = || woken.0.load(std::sync::atomic::Ordering::Relaxed);
        let waker = Waker::from(woken.clone());
        let mut pipeline = Pipeline::default();
        pipeline.lead_to(hears);
        pipeline.begin_turn(&waker);
        let places: Vec<Place> = (0..6).map(|_| pipeline.wait(LOUD, Finish::Plain, 1, true, 0)).collect();
        let complete = |pipeline: &mut Pipeline, index: usize, has_room| {
            pipeline.complete_in_batch(places[index], 0, done(index as i64), has_room).1
        };
        assert!(!complete(&mut pipeline, 0, true));
        assert_eq!(times_woken(), 1, "it has something else to do");
        pipeline.listen();
        assert!(!complete(&mut pipeline, 2, true), "not before its turn");
        assert!(complete(&mut pipeline, 1, true));
        assert!(!complete(&mut pipeline, 3, true), "it is on the list already");
        pipeline.send(&stats);
        let mut heard = [0; 16];
        client.read_exact(&mut heard).await.unwrap();
        assert_eq!((&heard, times_woken()), (b":0\r\n:1\r\n:2\r\n:3\r\n", 1));
        assert!(!complete(&mut pipeline, 4, false));
        assert_eq!(times_woken(), 2, "the driver has enough to do");
        // Who does not read has to be looked after.
        let large = Reply::Done(Value::Bulk(vec![b'v'; 64 << 20].into()));
        assert!(pipeline.complete_in_batch(places[5], 0, large, true).1);
        pipeline.send(&stats);
        assert_eq!(times_woken(), 3);
        assert!(pipeline.reply_bytes() > 1 << 20);
    }

    #[test]
    fn an_abandoned_line_takes_replies_and_drops_them() {
        let mut pipeline = Pipeline::default();
        let place = pipeline.wait(LOUD, Finish::Plain, 1, false, 0);
        pipeline.abandon();
        pipeline.complete(place, 0, done(1));
        assert!(pipeline.output.is_empty());
    }
}
