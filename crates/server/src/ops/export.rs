//! `PSYNC`: a Redis or Valkey follows the keys that its user may read, so that whoever has come can leave again.
//!
//! What it is given, and in which order, [`replication::export`] decides; here that becomes bytes. First a snapshot, of which nobody knows the length
//! before it ends, so it stands between two marks. Once the replica has loaded that: `RESTORE` for each key that has changed, `DEL` for each that is gone.
//!
//! Nothing is kept for a replica that comes back, and one that cannot be given all changes is cut off: either way it asks again, and gets a whole copy.
//!
//! Bounds: no values are asked for while [`UNSENT_BYTES`] wait to be sent; the keys that change meanwhile may take `limits.output_buffer_bytes`.

use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::{Buf, Bytes, BytesMut};
use consort_core::{PartitionId, Time};
use consort_data::Command;
use consort_data::rdb::{Dumped, Snapshot};
use consort_replication::client::export::{Export, Step};
use consort_replication::{Placement, Reply};
use consort_resp::{Limits, RequestDecoder, Value, encode_request};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::task::JoinSet;

use crate::base::random;
use crate::command::{Action, Call};
use crate::state::acl::User;
use crate::state::clients::Client;
use crate::worker::Worker;

/// See the module.
const UNSENT_BYTES: usize = 1 << 20;
/// So many replicas follow one node at the most.
const MOST_REPLICAS: usize = 8;
/// How often it is made sure that there are no groups which this node has not heard of.
const CONFIRM_INTERVAL: Duration = Duration::from_millis(100);
/// A replica that is told nothing else is told so often that this node is there.
const PING_INTERVAL: Duration = Duration::from_secs(1);
/// One that is silent for so long is given up, as with `repl-timeout` of Redis.
const PATIENCE: Duration = Duration::from_secs(60);
/// So many offsets are remembered that a replica has yet to acknowledge.
const MOST_UNACKNOWLEDGED: usize = 1000;

/// What a replica has said of itself (`REPLCONF`).
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Greeting {
    port: u16,
    takes_marks: bool,
    wants_only_snapshot: bool,
}

/// One that is to be served once all that it has said before is answered.
#[derive(Debug, PartialEq)]
pub struct Follower {
    greeting: Greeting,
    /// It has said `PSYNC`, not `SYNC`.
    wants_offset: bool,
    user: Arc<User>,
    /// Of the keys that this may read.
    patterns: Vec<Bytes>,
}

/// How far a replica is, for `INFO`.
#[derive(Clone, Copy, Debug, Default)]
pub struct Progress {
    /// Where it listens.
    pub port: u16,
    /// The values and deletions that it was given.
    pub keys: u64,
    /// The bytes of commands that it was given, and how many of them it has acknowledged; `None`: it has not loaded the snapshot yet.
    pub offset: u64,
    pub acknowledged: Option<u64>,
    /// It has all that clients were told to be done before this.
    pub complete: Option<Instant>,
}

/// `REPLCONF option value ...`
pub(crate) fn replconf(call: &mut Call<'_>) -> Action {
    for pair in call.arguments[1..].chunks(2) {
        let [option, value] = pair else { return Value::error("ERR syntax error").into() };
        let greeting = &mut call.session.greeting;
        match (&option.to_ascii_lowercase()[..], number(value)) {
            (b"listening-port", Some(port @ ..=0xffff)) => greeting.port = port as u16,
            (b"capa", _) => greeting.takes_marks |= value.eq_ignore_ascii_case(b"eof"),
            (b"rdb-only", Some(only @ (0 | 1))) => greeting.wants_only_snapshot = only == 1,
            (b"ip-address" | b"version", _) => {}
            _ => {
                let option = String::from_utf8_lossy(&option[..option.len().min(64)]);
                return Value::error(format!("ERR Unrecognized REPLCONF option or value: {option}")).into();
            }
        }
    }
    Value::OK.into()
}

/// `PSYNC history offset`, of which neither is looked at, and `SYNC`.
pub(crate) fn psync(call: &mut Call<'_>) -> Action {
    let (greeting, user) = (call.session.greeting, call.session.user.clone());
    let command = Command::lookup(&call.arguments[0]).expect("it was looked up to get here");
    let patterns = user.readable(command, call.arguments);
    let followers = call.context.clients.all().iter().filter(|client| client.exported().is_some()).count();
    let refusal = if !greeting.takes_marks {
        "the length of a snapshot is not known before it ends: say REPLCONF capa eof first".into()
    } else if patterns.is_empty() {
        // It would throw away all that it has, for nothing.
        "a replica is given the keys that its user may read, and this one may read none".into()
    } else if followers >= MOST_REPLICAS {
        format!("{MOST_REPLICAS} replicas follow this node already")
    } else {
        call.session.client.set_exported(Progress { port: greeting.port, ..Progress::default() });
        return Action::Export(Follower { greeting, wants_offset: call.arguments.len() > 1, user, patterns });
    };
    Value::error(format!("ERR {refusal}")).into()
}

fn number(digits: &[u8]) -> Option<u64> {
    std::str::from_utf8(digits).ok()?.parse().ok()
}

/// Serves a replica until either side cannot go on.
pub async fn serve(
    worker: &Rc<Worker>,
    client: &Client,
    follower: Follower,
    (mut says, mut hears): (OwnedReadHalf, OwnedWriteHalf),
) {
    client.set_waiting(true);
    let most_bytes = worker.node.context.settings.output_buffer_bytes.get() as usize;
    let begin = |placed| {
        Export::new(follower.patterns.clone(), most_bytes, placed).map_err(|end| format!("ERR {end}"))
    };
    let reason = match confirmed(worker.clone(), Duration::ZERO).await.and_then(begin) {
        Ok(export) => {
            tracing::info!(peer = %client.peer, "a replica is given a whole copy");
            worker.node.context.stats.full_syncs.add(1);
            match follow(worker, client, &follower, export, (&mut says, &mut hears)).await {
                Ok(()) => return,
                Err(reason) => reason,
            }
        }
        Err(refusal) => {
            // If it is gone it need not know.
            let _ =
                tokio::time::timeout(PATIENCE, hears.write_all(format!("-{refusal}\r\n").as_bytes())).await;
            refusal
        }
    };
    tracing::warn!(peer = %client.peer, reason, "a replica does not follow any more");
}

/// After a pause: a placement, and a time at which the catalogue said no more.
async fn confirmed(worker: Rc<Worker>, pause: Duration) -> Result<(Arc<Placement>, Time), String> {
    tokio::time::sleep(pause).await;
    let at = worker.node.clock.now().time;
    worker.confirmed().await?;
    Ok((worker.node.context.cluster.state().placement.clone(), at))
}

/// What an export waits for.
enum Heard {
    Group(PartitionId, Reply),
    Catalogue(Option<(Arc<Placement>, Time)>),
}

/// `Ok`: the replica has all that it wanted.
async fn follow(
    worker: &Rc<Worker>,
    client: &Client,
    follower: &Follower,
    mut export: Export,
    (says, hears): (&mut OwnedReadHalf, &mut OwnedWriteHalf),
) -> Result<(), String> {
    let clock = &worker.node.clock;
    let confirm = |worker| async { Heard::Catalogue(confirmed(worker, CONFIRM_INTERVAL).await.ok()) };
    let mut asked = JoinSet::new();
    asked.spawn_local(confirm(worker.clone()));
    let (mut stream, mut steps) = (Stream::begin(follower), Vec::new());
    let limits = Limits { bulk_bytes: 1 << 10, request_bytes: 4 << 10, ..Limits::default() };
    let (mut decoder, mut input) = (RequestDecoder::new(limits), BytesMut::new());
    let (mut heard_at, mut sent_at) = (Instant::now(), Instant::now());
    loop {
        for (group, call) in export.ask(clock.now().time, stream.has_room(), &mut steps) {
            let (worker, deadline) = (worker.clone(), worker.deadline());
            asked.spawn_local(async move {
                Heard::Group(group, worker.ask_and_wait(group, call, deadline).await)
            });
        }
        // One that has loaded the snapshot says something each second; that it is sent something says only that buffers have room.
        let is_online = stream.progress.acknowledged.is_some();
        check(worker, client, follower, if is_online { heard_at } else { heard_at.max(sent_at) })?;
        for step in steps.drain(..) {
            match step {
                Step::Key(key, dumped) => stream.key(&key, dumped),
                Step::Copied => stream.end_snapshot(),
                Step::Complete(time) => clock.instant_of(time).into_iter().for_each(|at| stream.complete(at)),
            }
        }
        if follower.greeting.wants_only_snapshot && stream.has_sent_snapshot() {
            return Ok(());
        }
        if sent_at.elapsed() >= PING_INTERVAL {
            stream.ping();
        }
        client.set_exported(stream.progress);
        let pause_ends = Instant::now() + PING_INTERVAL;
        let wake_at = clock.instant_of(export.wake_at()).map_or(pause_ends, |at| at.min(pause_ends));
        tokio::select! {
            Some(heard) = asked.join_next() => match heard.map_err(|error| error.to_string())? {
                Heard::Group(group, reply) => export.hear(group, &reply, clock.now().time, &mut steps),
                Heard::Catalogue(placed) => {
                    asked.spawn_local(confirm(worker.clone()));
                    placed.map_or(Ok(()), |placed| export.place(placed))
                }
            }
            .map_err(|end| end.to_string())?,
            sent = hears.write(&stream.unsent), if !stream.unsent.is_empty() => {
                stream.unsent.advance(sent.map_err(|error| error.to_string())?);
                sent_at = Instant::now();
            }
            read = says.read_buf(&mut input) => {
                if read.map_err(|error| error.to_string())? == 0 {
                    return Err("it has closed the connection".into());
                }
                heard_at = Instant::now();
                while let Some(said) = decoder.decode(&mut input).map_err(|error| error.to_string())? {
                    stream.hear(&said);
                }
            }
            () = tokio::time::sleep_until(wake_at.into()) => {}
        }
    }
}

/// Is there a reason to end that has nothing to do with keys?
fn check(
    worker: &Worker,
    client: &Client,
    follower: &Follower,
    active_at: Instant,
) -> Result<(), &'static str> {
    let user = worker.node.context.users.find(&client.names().user);
    match () {
        () if worker.is_draining() => Err("this node stops"),
        () if user.is_none_or(|user| user != follower.user) => Err("its user was changed"),
        () if active_at.elapsed() > PATIENCE => Err("it has been silent for a minute"),
        () => Ok(()),
    }
}

/// The bytes for a replica, and what it has acknowledged of them.
struct Stream {
    unsent: BytesMut,
    /// Until it ends; and what stands before and behind it.
    snapshot: Option<Snapshot>,
    mark: String,
    /// Commands wait here until the snapshot is loaded: the replica knows its end by the last bytes of a read.
    held_back: BytesMut,
    /// The offset behind the last key.
    keys_end: u64,
    /// Whoever has come to that offset has all that was acknowledged before that time.
    completes: VecDeque<(u64, Instant)>,
    progress: Progress,
}

impl Stream {
    fn begin(follower: &Follower) -> Stream {
        let name =
            || format!("{:016x}{:016x}{:08x}", random::number(), random::number(), random::number() as u32);
        let (mut unsent, mark) = (BytesMut::new(), name());
        if follower.wants_offset {
            unsent.extend_from_slice(format!("+FULLRESYNC {} 0\r\n", name()).as_bytes());
        }
        unsent.extend_from_slice(format!("$EOF:{mark}\r\n").as_bytes());
        let snapshot = Some(Snapshot::begin(&mut unsent));
        let progress = Progress { port: follower.greeting.port, ..Progress::default() };
        let (held_back, completes) = Default::default();
        Stream { unsent, snapshot, mark, held_back, keys_end: 0, completes, progress }
    }

    fn has_room(&self) -> bool {
        self.unsent.len() + self.held_back.len() < UNSENT_BYTES
    }

    fn has_sent_snapshot(&self) -> bool {
        self.snapshot.is_none() && self.unsent.is_empty()
    }

    fn key(&mut self, key: &[u8], dumped: Option<Dumped>) {
        match (&mut self.snapshot, dumped) {
            (Some(snapshot), Some(dumped)) => snapshot.add(key, &dumped, &mut self.unsent),
            (Some(_), None) => return,
            (None, Some(Dumped { payload, expire_at_ms })) => {
                let at_ms = expire_at_ms.unwrap_or(0).to_string();
                self.command(&[b"RESTORE", key, at_ms.as_bytes(), &payload, b"REPLACE", b"ABSTTL"]);
            }
            (None, None) => self.command(&[b"DEL", key]),
        }
        self.keys_end = self.progress.offset;
        self.progress.keys += 1;
    }

    fn end_snapshot(&mut self) {
        let Some(snapshot) = self.snapshot.take() else { return };
        snapshot.end(&mut self.unsent);
        self.unsent.extend_from_slice(self.mark.as_bytes());
        self.command(&[b"SELECT", b"0"]);
    }

    fn command(&mut self, words: &[&[u8]]) {
        let out = if self.progress.acknowledged.is_some() { &mut self.unsent } else { &mut self.held_back };
        let before = out.len();
        encode_request(words, out);
        self.progress.offset += (out.len() - before) as u64;
    }

    fn ping(&mut self) {
        if self.progress.acknowledged.is_some() && self.unsent.is_empty() {
            self.command(&[b"PING"]);
        }
    }

    /// All has been given that was acknowledged before that time.
    fn complete(&mut self, at: Instant) {
        let is_full = self.completes.len() >= MOST_UNACKNOWLEDGED;
        let replaced = self.completes.pop_back_if(|(offset, _)| *offset == self.keys_end || is_full);
        self.completes.push_back((self.keys_end, at));
        self.settle();
        // By itself it says once a second how far it is.
        if replaced.is_none() && !self.completes.is_empty() {
            self.command(&[b"REPLCONF", b"GETACK", b"*"]);
        }
    }

    /// All that a replica says but `REPLCONF ACK offset` says only that it is there.
    fn hear(&mut self, said: &[Bytes]) {
        let [_, word, offset, ..] = said else { return };
        if word.eq_ignore_ascii_case(b"ack") && self.snapshot.is_none() && number(offset).is_some() {
            self.progress.acknowledged = number(offset);
            self.unsent.extend_from_slice(&std::mem::take(&mut self.held_back));
            self.settle();
        }
    }

    fn settle(&mut self) {
        let acknowledged = self.progress.acknowledged;
        while let Some((_, at)) = self.completes.pop_front_if(|(offset, _)| Some(*offset) <= acknowledged) {
            self.progress.complete = Some(at);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replica_is_complete_only_with_what_it_has_acknowledged() {
        let follower = Follower {
            greeting: Greeting::default(),
            wants_offset: true,
            user: Arc::new(User::new()),
            patterns: Vec::new(),
        };
        let mut stream = Stream::begin(&follower);
        let acknowledge = |stream: &mut Stream, offset: u64| {
            stream.hear(&["REPLCONF".into(), "ACK".into(), offset.to_string().into()]);
            stream.progress.complete
        };
        let [first, second, third] = [1, 2, 3].map(|seconds| Instant::now() + Duration::from_secs(seconds));
        assert_eq!((acknowledge(&mut stream, 0), stream.progress.acknowledged), (None, None), "too early");
        stream.end_snapshot();
        stream.complete(first);
        stream.key(b"gone", None);
        let behind_key = stream.progress.offset;
        stream.complete(second);
        assert!(stream.unsent.ends_with(stream.mark.as_bytes()), "nothing follows before it is loaded");
        assert_eq!(stream.progress.complete, None);
        assert_eq!(acknowledge(&mut stream, 0), Some(first));
        assert_eq!(acknowledge(&mut stream, behind_key - 1), Some(first));
        assert_eq!(acknowledge(&mut stream, behind_key), Some(second));
        let offset = stream.progress.offset;
        stream.complete(third);
        assert_eq!(
            (stream.progress.complete, stream.progress.offset),
            (Some(third), offset),
            "nothing has changed"
        );
    }
}
