//! `PSYNC`: lets a Redis or Valkey replicate the keys that its user may read, as a way to migrate out of
//! Consort.
//!
//! [`consort_replication::export`] decides what is sent and in which order; this module encodes it.
//! First comes a snapshot, delimited by two markers because its length is not known in advance. Once the
//! replica has loaded it, each changed key is sent as `RESTORE` and each deleted key as `DEL`.
//!
//! There is no backlog. A replica that reconnects, or is disconnected because it cannot be sent all changes,
//! gets a full copy again.
//!
//! Backpressure: no values are requested while [`UNSENT_BYTES`] are unsent. The keys that change meanwhile
//! may use up to `limits.output_buffer_bytes`. Both are client memory.

use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::{Buf, Bytes, BytesMut};
use consort_core::{PartitionId, Time};
use consort_data::rdb::{Dumped, Snapshot};
use consort_replication::export::{Export, Step};
use consort_replication::{Placement, Reply};
use consort_resp::{Limits, RequestDecoder, encode_request};
use consort_tls::{ReadHalf, WriteHalf};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::task::JoinSet;

use crate::base::charge::TransitCharge;
use crate::base::random;
use crate::ops::catalogue::confirmed_catalogue;
use crate::state::acl::User;
use crate::state::clients::{Client, ExportProgress};
use crate::state::session::ReplconfOptions;
use crate::worker::Worker;

const UNSENT_BYTES: usize = 1 << 20;
/// How often the catalogue is confirmed, to discover new groups.
const CONFIRM_INTERVAL: Duration = Duration::from_millis(100);
const PING_INTERVAL: Duration = Duration::from_secs(1);
/// A replica that is silent for this long is disconnected, like Redis' `repl-timeout`.
const REPLICA_TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum number of checkpoints.
const MAX_UNACKNOWLEDGED: usize = 1000;

/// A replica to be served once its earlier commands are answered.
#[derive(Debug, PartialEq)]
pub struct RedisReplica {
    pub options: ReplconfOptions,
    /// Whether it sent `PSYNC` rather than `SYNC`.
    pub wants_offset: bool,
    pub user: Arc<User>,
    /// The key patterns that the user may read.
    pub patterns: Vec<Bytes>,
}

pub fn number(digits: &[u8]) -> Option<u64> {
    std::str::from_utf8(digits).ok()?.parse().ok()
}

pub async fn serve(
    worker: &Rc<Worker>,
    client: &Client,
    replica: RedisReplica,
    (mut reader, mut writer): (ReadHalf, WriteHalf),
) {
    client.set_waiting(true);
    client.is_stalled.store(false, Ordering::Relaxed);
    let max_bytes = worker.node.context.settings.output_buffer_bytes.get() as usize;
    let begin =
        |placed| Export::new(replica.patterns.clone(), max_bytes, placed).map_err(|end| format!("ERR {end}"));
    let reason = match confirmed_placement(worker.clone(), Duration::ZERO).await.and_then(begin) {
        Ok(export) => {
            tracing::info!(peer = %client.peer, "starting a full sync to a replica");
            worker.node.context.stats.full_syncs.add(1);
            match run_export(worker, client, &replica, export, (&mut reader, &mut writer)).await {
                Ok(()) => return,
                Err(reason) => reason,
            }
        }
        Err(refusal) => {
            // Best effort: the replica may have disconnected.
            let _ =
                tokio::time::timeout(REPLICA_TIMEOUT, writer.write_all(format!("-{refusal}\r\n").as_bytes()))
                    .await;
            refusal
        }
    };
    tracing::warn!(peer = %client.peer, reason, "export to a replica ended");
}

/// Waits for `pause`, then returns the placement and a time at which it was current.
async fn confirmed_placement(worker: Rc<Worker>, pause: Duration) -> Result<(Arc<Placement>, Time), String> {
    tokio::time::sleep(pause).await;
    let at = worker.node.clock.now().time;
    confirmed_catalogue(&worker).await.map_err(|error| error.to_string())?;
    Ok((worker.node.context.cluster.state().placement.clone(), at))
}

enum Response {
    Group(PartitionId, (Reply, TransitCharge)),
    Catalogue(Option<(Arc<Placement>, Time)>),
}

/// Returns `Ok` if the replica asked only for the snapshot and has it.
async fn run_export(
    worker: &Rc<Worker>,
    client: &Client,
    replica: &RedisReplica,
    mut export: Export,
    (reader, writer): (&mut ReadHalf, &mut WriteHalf),
) -> Result<(), String> {
    let (clock, buffers) = (&worker.node.clock, &client.buffers);
    let confirm =
        |worker| async { Response::Catalogue(confirmed_placement(worker, CONFIRM_INTERVAL).await.ok()) };
    let mut requests = JoinSet::new();
    requests.spawn_local(confirm(worker.clone()));
    let (mut stream, mut steps) = (Stream::begin(replica), Vec::new());
    let limits = Limits { bulk_bytes: 1 << 10, request_bytes: 4 << 10, ..Limits::default() };
    let (mut decoder, mut input) = (RequestDecoder::new(limits), BytesMut::new());
    let (mut received_at, mut sent_at) = (Instant::now(), Instant::now());
    loop {
        let calls = buffers.measure(|| export.poll(clock.now().time, stream.has_room(), &mut steps));
        // Shards get copies, because what they free would stay charged.
        for (group, call) in calls.iter().cloned() {
            let (worker, deadline) = (worker.clone(), worker.deadline());
            requests.spawn_local(async move {
                let route = (group, worker.routed());
                Response::Group(group, worker.request_charged(route, call, None, deadline).await)
            });
        }
        buffers.measure(|| drop(calls));
        // An online replica acknowledges every second. A successful send only shows that the buffers have
        // room.
        let is_online = stream.progress.acknowledged.is_some();
        check_continue(
            worker,
            client,
            replica,
            if is_online { received_at } else { received_at.max(sent_at) },
        )?;
        for step in steps.drain(..) {
            buffers.measure(|| match step {
                Step::Key(key, dumped) => stream.key(&key, dumped),
                Step::Copied => stream.end_snapshot(),
                Step::Complete(time) => {
                    clock.instant_of(time).into_iter().for_each(|at| stream.checkpoint(at))
                }
            });
        }
        client.held_bytes.store(buffers.bytes(), Ordering::Relaxed);
        client.reply_bytes.store(stream.peak_unsent_bytes.max(stream.unsent.capacity()), Ordering::Relaxed);
        if replica.options.wants_only_snapshot && stream.has_sent_snapshot() {
            return Ok(());
        }
        if sent_at.elapsed() >= PING_INTERVAL {
            buffers.measure(|| stream.ping());
        }
        client.set_export_progress(stream.progress);
        let pause_ends = Instant::now() + PING_INTERVAL;
        let wake_at = clock.instant_of(export.wake_at()).map_or(pause_ends, |at| at.min(pause_ends));
        tokio::select! {
            Some(response) = requests.join_next() => match response.map_err(|error| error.to_string())? {
                Response::Group(group, reply) => {
                    buffers.measure(|| export.handle_reply(group, &reply.0, clock.now().time, &mut steps))
                }
                Response::Catalogue(placed) => {
                    requests.spawn_local(confirm(worker.clone()));
                    placed.map_or(Ok(()), |placed| export.update_placement(placed))
                }
            }
            .map_err(|end| end.to_string())?,
            sent = writer.write(&stream.unsent), if !stream.unsent.is_empty() => {
                let count = sent.map_err(|error| error.to_string())?;
                buffers.measure(|| stream.on_sent(count));
                sent_at = Instant::now();
            }
            read = reader.read_buf(&mut input) => {
                if read.map_err(|error| error.to_string())? == 0 {
                    return Err("the replica closed the connection".into());
                }
                received_at = Instant::now();
                while let Some(command) = decoder.decode(&mut input).map_err(|error| error.to_string())? {
                    buffers.measure(|| stream.on_command(&command));
                }
            }
            () = tokio::time::sleep_until(wake_at.into()) => {}
        }
    }
}

fn check_continue(
    worker: &Worker,
    client: &Client,
    replica: &RedisReplica,
    active_at: Instant,
) -> Result<(), &'static str> {
    let user = worker.node.context.users.find(&client.names().user);
    match () {
        () if worker.is_draining() => Err("this node is stopping"),
        () if user.is_none_or(|user| user != replica.user) => Err("the replica's user was changed"),
        () if active_at.elapsed() > REPLICA_TIMEOUT => Err("the replica was silent for a minute"),
        () => Ok(()),
    }
}

/// The bytes for a replica, and its acknowledgements.
struct Stream {
    unsent: BytesMut,
    /// The largest capacity of `unsent`, whose allocation does not shrink as it is sent.
    peak_unsent_bytes: usize,
    /// The snapshot in progress, and the marker that delimits it.
    snapshot: Option<Snapshot>,
    eof_marker: String,
    /// Commands wait here until the snapshot is loaded, because the replica looks for the end marker only in
    /// the last bytes of a read.
    held_back: BytesMut,
    /// The database of the commands that follow the snapshot.
    selected: u16,
    /// The expiring fields of the hashes in the snapshot, by key. They are sent after it.
    field_expiries: Vec<(Bytes, Vec<(u64, Bytes)>)>,
    /// The offset after the last key.
    keys_end: u64,
    /// A replica that has reached an offset has every write acknowledged before the paired time.
    checkpoints: VecDeque<(u64, Instant)>,
    progress: ExportProgress,
}

impl Stream {
    fn begin(replica: &RedisReplica) -> Stream {
        let name =
            || format!("{:016x}{:016x}{:08x}", random::number(), random::number(), random::number() as u32);
        let (mut unsent, eof_marker) = (BytesMut::new(), name());
        if replica.wants_offset {
            unsent.extend_from_slice(format!("+FULLRESYNC {} 0\r\n", name()).as_bytes());
        }
        unsent.extend_from_slice(format!("$EOF:{eof_marker}\r\n").as_bytes());
        let snapshot = Some(Snapshot::begin(&mut unsent));
        let progress = ExportProgress { port: replica.options.port, ..ExportProgress::default() };
        let (held_back, field_expiries, checkpoints) = Default::default();
        Stream {
            unsent,
            peak_unsent_bytes: 0,
            snapshot,
            eof_marker,
            held_back,
            selected: 0,
            field_expiries,
            keys_end: 0,
            checkpoints,
            progress,
        }
    }

    fn on_sent(&mut self, bytes: usize) {
        self.peak_unsent_bytes = self.peak_unsent_bytes.max(self.unsent.capacity());
        self.unsent.advance(bytes);
        // One large value must not use up the client budget for good.
        if self.unsent.is_empty() && self.peak_unsent_bytes > 4 * UNSENT_BYTES {
            (self.unsent, self.peak_unsent_bytes) = (BytesMut::new(), 0);
        }
    }

    fn has_room(&self) -> bool {
        self.unsent.len() + self.held_back.len() < UNSENT_BYTES
    }

    fn has_sent_snapshot(&self) -> bool {
        self.snapshot.is_none() && self.unsent.is_empty()
    }

    fn key(&mut self, key: &[u8], mut dumped: Option<Dumped>) {
        let field_expiries = dumped.as_mut().map(Dumped::take_field_expiries).unwrap_or_default();
        let name = self.select(key);
        match (&mut self.snapshot, dumped) {
            (Some(snapshot), Some(dumped)) => snapshot.add(key, &dumped, &mut self.unsent),
            (Some(_), None) => return,
            (None, Some(Dumped { payload, expire_at_ms })) => {
                let at_ms = expire_at_ms.unwrap_or(0).to_string();
                self.command(&[b"RESTORE", name, at_ms.as_bytes(), &payload, b"REPLACE", b"ABSTTL"]);
            }
            (None, None) => self.command(&[b"DEL", name]),
        }
        match self.snapshot.is_some() && !field_expiries.is_empty() {
            true => self.field_expiries.push((Bytes::copy_from_slice(key), field_expiries)),
            false => self.expire_fields(name, &field_expiries),
        }
        self.keys_end = self.progress.offset;
        self.progress.keys += 1;
    }

    /// Selects the key's database for the next command, and returns the key's name in it.
    fn select<'k>(&mut self, key: &'k [u8]) -> &'k [u8] {
        let (database, name) = consort_data::database::split(key);
        if self.snapshot.is_none() && std::mem::replace(&mut self.selected, database) != database {
            self.command(&[b"SELECT", database.to_string().as_bytes()]);
        }
        name
    }

    /// Redis and Valkey share this command but no format for such hashes. A replica that lacks the command
    /// skips it, and loses each field when Consort removes it.
    fn expire_fields(&mut self, name: &[u8], expiries: &[(u64, Bytes)]) {
        for fields in expiries.chunk_by(|one, next| one.0 == next.0) {
            let (at_ms, count) = (fields[0].0.to_string(), fields.len().to_string());
            let mut words = vec![b"HPEXPIREAT", name, at_ms.as_bytes(), b"FIELDS", count.as_bytes()];
            words.extend(fields.iter().map(|(_, field)| &field[..]));
            self.command(&words);
        }
    }

    fn end_snapshot(&mut self) {
        let Some(snapshot) = self.snapshot.take() else { return };
        snapshot.end(&mut self.unsent);
        self.unsent.extend_from_slice(self.eof_marker.as_bytes());
        self.command(&[b"SELECT", b"0"]);
        for (key, expiries) in std::mem::take(&mut self.field_expiries) {
            let name = self.select(&key);
            self.expire_fields(name, &expiries);
            self.keys_end = self.progress.offset;
        }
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

    /// Records that every write acknowledged before `at` is in the stream.
    fn checkpoint(&mut self, at: Instant) {
        let is_full = self.checkpoints.len() >= MAX_UNACKNOWLEDGED;
        let replaced = self.checkpoints.pop_back_if(|(offset, _)| *offset == self.keys_end || is_full);
        self.checkpoints.push_back((self.keys_end, at));
        self.apply_acknowledged();
        // Otherwise the replica acknowledges only once a second.
        if replaced.is_none() && !self.checkpoints.is_empty() {
            self.command(&[b"REPLCONF", b"GETACK", b"*"]);
        }
    }

    /// Handles `REPLCONF ACK offset`. Anything else from the replica is only a heartbeat.
    fn on_command(&mut self, command: &[Bytes]) {
        let [_, word, offset, ..] = command else { return };
        if word.eq_ignore_ascii_case(b"ack") && self.snapshot.is_none() && number(offset).is_some() {
            self.progress.acknowledged = number(offset);
            self.unsent.extend_from_slice(&std::mem::take(&mut self.held_back));
            self.apply_acknowledged();
        }
    }

    fn apply_acknowledged(&mut self) {
        let acknowledged = self.progress.acknowledged;
        while let Some((_, at)) = self.checkpoints.pop_front_if(|(offset, _)| Some(*offset) <= acknowledged) {
            self.progress.complete_at = Some(at);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replica_is_complete_only_up_to_its_acknowledged_offset() {
        let replica = RedisReplica {
            options: ReplconfOptions::default(),
            wants_offset: true,
            user: Arc::new(User::new()),
            patterns: Vec::new(),
        };
        let mut stream = Stream::begin(&replica);
        let acknowledge = |stream: &mut Stream, offset: u64| {
            stream.on_command(&["REPLCONF".into(), "ACK".into(), offset.to_string().into()]);
            stream.progress.complete_at
        };
        let [first, second, third] = [1, 2, 3].map(|seconds| Instant::now() + Duration::from_secs(seconds));
        assert_eq!((acknowledge(&mut stream, 0), stream.progress.acknowledged), (None, None), "too early");
        stream.end_snapshot();
        stream.checkpoint(first);
        stream.key(b"gone", None);
        let after_key = stream.progress.offset;
        stream.checkpoint(second);
        assert!(
            stream.unsent.ends_with(stream.eof_marker.as_bytes()),
            "nothing follows until the snapshot is loaded"
        );
        assert_eq!(stream.progress.complete_at, None);
        assert_eq!(acknowledge(&mut stream, 0), Some(first));
        assert_eq!(acknowledge(&mut stream, after_key - 1), Some(first));
        assert_eq!(acknowledge(&mut stream, after_key), Some(second));
        let offset = stream.progress.offset;
        stream.checkpoint(third);
        assert_eq!(
            (stream.progress.complete_at, stream.progress.offset),
            (Some(third), offset),
            "nothing has changed"
        );
    }
}
