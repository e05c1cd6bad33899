//! Encodes an export as Redis' replication stream.

use std::collections::VecDeque;
use std::time::Instant;

use bytes::{Buf, Bytes, BytesMut};
use consort_data::rdb::{Dumped, Snapshot};
use consort_process::random;
use consort_resp::encode_request;
use consort_state::clients::ExportProgress;

use super::{RedisReplica, UNSENT_BYTES, number};

/// The maximum number of checkpoints.
const MAX_UNACKNOWLEDGED: usize = 1000;

/// The bytes for a replica, and its acknowledgements.
pub(super) struct Stream {
    /// Each connection has its own replication id, because it sends other bytes at the same offsets.
    pub id: String,
    pub unsent: BytesMut,
    /// The largest capacity of `unsent`, whose allocation does not shrink as it is sent.
    pub peak_unsent_bytes: usize,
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
    pub keys_end: u64,
    /// A replica that has reached an offset has every write acknowledged before the paired time.
    checkpoints: VecDeque<(u64, Instant)>,
    pub progress: ExportProgress,
}

impl Stream {
    pub fn begin(replica: &RedisReplica) -> Stream {
        let name =
            || format!("{:016x}{:016x}{:08x}", random::number(), random::number(), random::number() as u32);
        let (mut unsent, id, eof_marker) = (BytesMut::new(), name(), name());
        if replica.wants_offset {
            unsent.extend_from_slice(format!("+FULLRESYNC {id} 0\r\n").as_bytes());
        }
        unsent.extend_from_slice(format!("$EOF:{eof_marker}\r\n").as_bytes());
        let snapshot = Some(Snapshot::begin(&mut unsent));
        let replication_id = id.as_bytes().try_into().ok();
        let progress =
            ExportProgress { replication_id, port: replica.options.port, ..ExportProgress::default() };
        let (held_back, field_expiries, checkpoints) = Default::default();
        Stream {
            id,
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

    /// Continues after the bytes that the replica has.
    pub fn resume(replica: &RedisReplica, offset: u64) -> Stream {
        let mut stream = Stream { snapshot: None, keys_end: offset, ..Stream::begin(replica) };
        stream.unsent = format!("+CONTINUE {}\r\n", stream.id).as_bytes().into();
        (stream.progress.offset, stream.progress.acknowledged) = (offset, Some(offset));
        stream.command(&[b"SELECT", b"0"]);
        stream
    }

    /// Records that the keys so far hold no part of a transaction without the rest.
    pub fn mark_consistent(&mut self) {
        self.progress.consistent_from = Some(self.keys_end);
    }

    pub fn on_sent(&mut self, bytes: usize) {
        self.peak_unsent_bytes = self.peak_unsent_bytes.max(self.unsent.capacity());
        self.unsent.advance(bytes);
        // One large value must not use up the client budget for good.
        if self.unsent.is_empty() && self.peak_unsent_bytes > 4 * UNSENT_BYTES {
            (self.unsent, self.peak_unsent_bytes) = (BytesMut::new(), 0);
        }
    }

    pub fn has_room(&self) -> bool {
        self.unsent.len() + self.held_back.len() < UNSENT_BYTES
    }

    pub fn has_sent_snapshot(&self) -> bool {
        self.snapshot.is_none() && self.unsent.is_empty()
    }

    pub fn key(&mut self, key: &[u8], mut dumped: Option<Dumped>) {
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
        self.progress.consistent_from = None;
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

    pub fn end_snapshot(&mut self) {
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

    pub fn ping(&mut self) {
        if self.progress.acknowledged.is_some() && self.unsent.is_empty() {
            self.command(&[b"PING"]);
        }
    }

    /// Records that every write acknowledged before `at` is in the stream.
    pub fn checkpoint(&mut self, at: Instant) {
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
    pub fn on_command(&mut self, command: &[Bytes]) {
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
    use std::sync::Arc;
    use std::time::Duration;

    use consort_state::clients::session::ReplconfOptions;
    use consort_state::users::User;

    use super::*;

    #[test]
    fn replica_is_complete_only_up_to_its_acknowledged_offset() {
        let replica = RedisReplica {
            options: ReplconfOptions::default(),
            wants_offset: true,
            position: None,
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
