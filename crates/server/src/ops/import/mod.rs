//! `KEYSPACE IMPORT`: migrates the keys of a prefix from a running Redis or Valkey by acting as its replica.
//!
//! The node follows the source with `PSYNC`. It receives a snapshot ([`rdb`]) and then the command stream,
//! and applies both to the cluster ([`target`]). To cut over, stop writing to the source, run `KEYSPACE
//! IMPORT <prefix> STOP`, and write to Consort once the import has ended. `STOP` queries the source's offset
//! and ends the import when the cluster has acknowledged everything before it. (`WAIT` at the source would
//! not do: any other replica satisfies it.)
//!
//! - Only keys with the prefix are imported, from one database. A key of an unsupported type fails the import
//!   unless such keys are to be skipped. So does a command that cannot be mirrored: a flush of the source, or
//!   one with keys both inside and outside the prefix.
//! - A node of a Redis Cluster is refused as a source, because it would deliver only its own shard.
//! - `MULTI ... EXEC` is split into single commands, because its keys may be in several partitions.
//! - Commands that are not idempotent carry a token, so that they run once ([`target`]).
//! - During an import, keys expire only when the source deletes them ([`expiry`]).
//! - An import ends when its keyspace is dropped. That may happen through another node, so the catalogue is
//!   checked repeatedly.
//! - An import exists only in its node's memory. After a restart it must begin again with an empty keyspace,
//!   because deletions at the source in the meantime are unknown. A broken connection is reopened and resumes
//!   if the source's backlog allows. A break during the snapshot fails the import, for the same reason.

mod expiry;
mod lag;
mod link;
mod rdb;
mod read_timeout;
mod target;
mod translate;

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use consort_replication::model::request::Reply;
use consort_resp::{Limits, RequestDecoder, Value, encode_request};
use link::{
    ACK_INTERVAL, QUERY_TIMEOUT, SourceLink, SourceReader, read_line, source_offset, with_heartbeats,
};
use rdb::Item;
use target::Target;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use translate::{SkippedType, Translator};

use crate::base::clock::monotonic_ms;
use crate::state::Shared;
use crate::state::imports::{Import, Phase, STOP_POLL_INTERVAL};

const RECONNECT_DELAY: Duration = Duration::from_millis(500);
const READ_BYTES: usize = 64 << 10;

const CLUSTER_SOURCE: &str = "the source is a node of a Redis Cluster and would deliver only its own shard: \
                              importing from a cluster is not supported";

/// Why following a source ended.
#[derive(Debug)]
pub(crate) enum Interruption {
    /// The connection broke and should be reopened.
    Broken(String),
    Stopped,
    Failed(String),
}

impl From<std::io::Error> for Interruption {
    fn from(error: std::io::Error) -> Interruption {
        Interruption::Broken(format!("the connection to the source: {error}"))
    }
}

impl From<rdb::Error> for Interruption {
    fn from(error: rdb::Error) -> Interruption {
        match error {
            rdb::Error::Io(error) => error.into(),
            rdb::Error::Truncated => std::io::Error::from(std::io::ErrorKind::UnexpectedEof).into(),
            rdb::Error::Malformed(text) => Interruption::Failed(format!("the source's snapshot: {text}")),
        }
    }
}

/// A position in the source's stream. `offset` is the end of the last command.
struct Position {
    replication_id: String,
    offset: u64,
    translator: Translator,
}

/// Starts an import and returns the reply to its command. A source that does not answer now is checked when
/// the import connects to it.
pub async fn start(node: Arc<Shared>, import: Arc<Import>) -> Reply {
    let is_shard = async { SourceLink::open(&import.source).await?.is_shard().await };
    if let Ok(Ok(true)) = tokio::time::timeout(QUERY_TIMEOUT, is_shard).await {
        import.update(|progress| {
            (progress.phase, progress.failure) = (Phase::Failed, Some(CLUSTER_SOURCE.into()))
        });
        return Reply::Refused(format!("ERR {CLUSTER_SOURCE}"));
    }
    tokio::task::spawn_local(run(node, import));
    Reply::Done(Value::OK)
}

async fn run(node: Arc<Shared>, import: Arc<Import>) {
    let mut target = Target::new(node, import.clone());
    let mut position = None;
    loop {
        let end = tokio::select! {
            biased;
            end = follow(&import, &mut target, &mut position) => end.err().unwrap_or(Interruption::Stopped),
            () = stopped_early(&import) => Interruption::Stopped,
            never = lag::watch(&import) => match never {},
        };
        let (phase, failure) = match end {
            Interruption::Broken(reason) if !import.is_stop_requested() => {
                tracing::warn!(
                    source = import.source.redacted(),
                    reason,
                    "an import lost its source; reconnecting"
                );
                import.update(|progress| {
                    (progress.stall_reason, progress.source_offset) = (Some(reason), None)
                });
                tokio::time::sleep(RECONNECT_DELAY).await;
                continue;
            }
            Interruption::Broken(_) | Interruption::Stopped => (Phase::Stopped, None),
            Interruption::Failed(reason) => (Phase::Failed, Some(reason)),
        };
        match &failure {
            Some(reason) => tracing::error!(source = import.source.redacted(), reason, "an import failed"),
            None => tracing::info!(source = import.source.redacted(), "an import was stopped"),
        }
        import.update(|progress| {
            progress.phase = Phase::Ending;
            progress.failure = failure;
            progress.stall_reason = None;
        });
        // Needed even if this import wrote nothing: an earlier one, whose node died, may have.
        expiry::restore_all(&import, &mut target).await;
        import.update(|progress| {
            progress.phase = phase;
            progress.stall_reason = None;
        });
        return;
    }
}

/// Completes on a stop request while the import is still connecting. Later phases check for it themselves,
/// when no writes are in flight.
async fn stopped_early(import: &Import) {
    import.stopped().await;
    while import.progress.lock().phase != Phase::Connecting {
        tokio::time::sleep(STOP_POLL_INTERVAL).await;
    }
}

async fn follow(
    import: &Arc<Import>,
    target: &mut Target,
    position: &mut Option<Position>,
) -> Result<(), Interruption> {
    import.update(|progress| progress.phase = Phase::Connecting);
    target.check_keyspace()?;
    let mut link = SourceLink::open(&import.source).await?;
    if link.is_shard().await? {
        return Err(Interruption::Failed(CLUSTER_SOURCE.into()));
    }
    // Announce support for replication ID changes, but not for snapshots of unknown length.
    link.request(&["REPLCONF", "capa", "psync2"]).await?;
    let answer = match &position {
        Some(saved) => {
            link.request(&["PSYNC", &saved.replication_id, &(saved.offset + 1).to_string()]).await?
        }
        None => link.request(&["PSYNC", "?", "-1"]).await?,
    };
    let words: Vec<&str> = answer.split_whitespace().collect();
    match (words.as_slice(), &mut *position) {
        (["+CONTINUE", rest @ ..], Some(saved)) => {
            if let [replication_id, ..] = rest {
                saved.replication_id = (*replication_id).to_owned();
            }
        }
        (["+FULLRESYNC", ..], Some(saved)) => {
            return Err(Interruption::Failed(format!(
                "the source's backlog no longer reaches back to offset {}; keys deleted there meanwhile \
                 would remain here, so empty the keyspace and begin again",
                saved.offset
            )));
        }
        (["+FULLRESYNC", replication_id, offset], None) => {
            let offset = offset
                .parse()
                .map_err(|_| Interruption::Failed(format!("unexpected reply from the source: '{answer}'")))?;
            let replication_id = (*replication_id).to_owned();
            // A replica sends empty lines as heartbeats while it loads.
            let loaded =
                with_heartbeats(&mut link.writer, b"\n", load(import, target, &mut link.reader)).await;
            let translator = loaded.map_err(|end| match end {
                // A second snapshot would not show which keys were deleted since the first.
                Interruption::Broken(reason) if import.progress.lock().keys > 0 => {
                    Interruption::Failed(format!(
                        "the source was lost while its snapshot was loading ({reason}); keys deleted there \
                     meanwhile would remain here, so empty the keyspace and begin again"
                    ))
                }
                end => end,
            })?;
            *position = Some(Position { replication_id, offset, translator });
        }
        // The source is loading, busy, or itself a disconnected replica.
        ([first, ..], _)
            if first.starts_with("-LOADING") || first.starts_with("-NOMASTERLINK") || *first == "-BUSY" =>
        {
            return Err(Interruption::Broken(answer));
        }
        _ => {
            return Err(Interruption::Failed(format!(
                "the source cannot be followed: it replied '{answer}'"
            )));
        }
    }
    let Some(position) = position else { return Err(Interruption::Failed("no position".into())) };
    import.update(|progress| {
        (progress.phase, progress.read, progress.applied) =
            (Phase::Following, position.offset, position.offset);
        progress.replication_id = Some(position.replication_id.clone());
        progress.stall_reason = None;
    });
    apply_stream(import, target, link, position).await
}

/// The pending commands for a snapshot's collections, in order for each key. They are written round-robin,
/// because a batch has at most one command per key.
#[derive(Default)]
struct Collections {
    pending: Vec<(Bytes, VecDeque<Vec<Bytes>>)>,
    bytes: usize,
    /// The position of the next element of the current list.
    position: u64,
}

/// The position of a list's first element, with equal room on both sides.
const FIRST_POSITION: u64 = 1 << 63;

/// The byte limit is approximate.
const MAX_COMMAND_PARTS: usize = 1000;
const MAX_COMMAND_BYTES: usize = 1 << 20;
const MAX_PENDING_COLLECTIONS: usize = 512;
const MAX_PENDING_BYTES: usize = 4 << 20;

/// Splits parts into chunks for one command each. Chunks have an even length, so that pairs stay together.
fn chunks(mut parts: &[Bytes]) -> Vec<&[Bytes]> {
    let mut chunks = Vec::new();
    while !parts.is_empty() {
        let (mut count, mut bytes) = (0, 0);
        while count < parts.len() && count < MAX_COMMAND_PARTS && bytes < MAX_COMMAND_BYTES {
            bytes += parts[count..parts.len().min(count + 2)].iter().map(Bytes::len).sum::<usize>();
            count += 2;
        }
        let (chunk, rest) = parts.split_at(count.min(parts.len()));
        chunks.push(chunk);
        parts = rest;
    }
    chunks
}

fn to_hex(bytes: &Bytes) -> Bytes {
    Bytes::from(bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>())
}

impl Collections {
    /// Starts a collection with its first parts, replacing the key's current value.
    fn begin(&mut self, key: &Bytes, kind: consort_data::Kind, parts: &[Bytes], expires_at_ms: Option<u64>) {
        let word = |word: &'static str| Bytes::from_static(word.as_bytes());
        self.append(key, vec![word("DEL"), key.clone()]);
        self.position = FIRST_POSITION;
        self.add(key, kind, parts);
        if let Some(at_ms) = expires_at_ms {
            self.append(key, vec![word("PEXPIREAT"), key.clone(), expiry::deferred(at_ms)]);
        }
    }

    /// Adds parts with commands that are idempotent without a token. A snapshot may have more lists than a
    /// partition retains tokens, and would evict other clients' tokens. List elements are therefore put at
    /// explicit positions instead of pushed.
    fn add(&mut self, key: &Bytes, kind: consort_data::Kind, parts: &[Bytes]) {
        let word = |word: &'static str| Bytes::from_static(word.as_bytes());
        for parts in chunks(parts) {
            self.bytes += parts.iter().map(|part| part.len() + size_of::<Bytes>()).sum::<usize>();
            let name = match kind {
                consort_data::Kind::Hash => "HSET",
                consort_data::Kind::Set => "SADD",
                consort_data::Kind::SortedSet => "ZADD",
                consort_data::Kind::List => "LPUT",
                consort_data::Kind::Stream => "XPUT",
            };
            let mut command = vec![word(name), key.clone()];
            match kind {
                consort_data::Kind::Hash | consort_data::Kind::Set => command.extend_from_slice(parts),
                consort_data::Kind::Stream => command.extend(parts.iter().map(to_hex)),
                consort_data::Kind::SortedSet => {
                    command.extend(parts.chunks_exact(2).flat_map(|pair| [pair[1].clone(), pair[0].clone()]));
                }
                consort_data::Kind::List => {
                    for (position, element) in (self.position..).zip(parts) {
                        command.extend([Bytes::from(format!("{position:016x}")), element.clone()]);
                    }
                    self.position += parts.len() as u64;
                }
            }
            self.append(key, command);
        }
    }

    fn append(&mut self, key: &Bytes, command: Vec<Bytes>) {
        match self.pending.last_mut() {
            Some((last, commands)) if last == key => commands.push_back(command),
            _ => self.pending.push((key.clone(), VecDeque::from([command]))),
        }
    }

    fn is_full(&self) -> bool {
        self.pending.len() >= MAX_PENDING_COLLECTIONS || self.bytes >= MAX_PENDING_BYTES
    }

    async fn write(&mut self, target: &mut Target) -> Result<(), Interruption> {
        self.bytes = 0;
        while !self.pending.is_empty() {
            for (key, commands) in &mut self.pending {
                if let Some(command) = commands.pop_front() {
                    target.write(command, std::slice::from_ref(key)).await?;
                }
            }
            self.pending.retain(|(_, commands)| !commands.is_empty());
        }
        Ok(())
    }
}

/// Loads the source's snapshot and returns the translator for the commands that follow.
async fn load(
    import: &Import,
    target: &mut Target,
    reader: &mut SourceReader,
) -> Result<Translator, Interruption> {
    let header = read_line(reader).await?;
    let length = header.strip_prefix('$').and_then(|length| length.parse::<u64>().ok());
    let length = length.ok_or_else(|| {
        Interruption::Failed(format!("expected a snapshot of known length, got '{header}'"))
    })?;
    import.update(|progress| progress.phase = Phase::Loading);
    let mut snapshot = reader.take(length);
    let mut items =
        rdb::RdbReader::begin(&mut snapshot, import.source.database, import.prefix.clone()).await?;
    let (mut translator, mut collections) = (Translator::default(), Collections::default());
    let mut stopped = pin!(import.stopped());
    loop {
        let item = tokio::select! {
            biased;
            () = &mut stopped => return Err(Interruption::Stopped),
            item = items.next() => item?,
        };
        let Some(item) = item else { break };
        import.update(|progress| {
            progress.received_ms = monotonic_ms();
            progress.keys += u64::from(matches!(item, Item::String { .. } | Item::Collection { .. }));
            progress.ignored_keys += u64::from(matches!(item, Item::Ignored));
        });
        match item {
            Item::StreamDatabase(number) => translator.database = Some(number),
            Item::Ignored => {}
            Item::Unsupported { key, kind } => {
                let value_kind =
                    if kind == rdb::EXPIRING_HASH { SkippedType::Hash } else { SkippedType::Other };
                translator.skip_key(import, &key, value_kind, &kind)?;
            }
            Item::Collection { key, kind, parts, expires_at_ms } => {
                collections.begin(&key, kind, &parts, expires_at_ms);
            }
            Item::More { key, kind, parts } => collections.add(&key, kind, &parts),
            Item::String { key, value, expires_at_ms } => {
                let mut command = vec![Bytes::from_static(b"SET"), key.clone(), value];
                if let Some(at) = expires_at_ms {
                    command.extend([Bytes::from_static(b"PXAT"), expiry::deferred(at)]);
                }
                target.write(command, &[key]).await?;
            }
        }
        if collections.is_full() {
            collections.write(target).await?;
        }
    }
    collections.write(target).await?;
    target.flush().await?;
    Ok(translator)
}

async fn apply_stream(
    import: &Import,
    target: &mut Target,
    mut link: SourceLink,
    position: &mut Position,
) -> Result<(), Interruption> {
    let mut decoder = RequestDecoder::new(Limits::default());
    decoder.set_authenticated(true);
    let (mut buffer, mut read) = (BytesMut::new(), position.offset);
    let (mut received_ms, mut acked_ms, mut polled_ms) = (monotonic_ms(), 0, 0);
    // The source's offset after `STOP` was requested.
    let mut final_offset = None;
    let is_due = |last_ms| monotonic_ms().saturating_sub(last_ms) >= ACK_INTERVAL.as_millis() as u64;
    loop {
        target.check_keyspace()?;
        buffer.reserve(READ_BYTES);
        // `read_buf` is cancel safe, so the timeout loses no data.
        match tokio::time::timeout(STOP_POLL_INTERVAL, link.reader.read_buf(&mut buffer)).await {
            Ok(Ok(0)) => return Err(Interruption::Broken("the source closed the connection".into())),
            Ok(more) => {
                read += more? as u64;
                received_ms = monotonic_ms();
            }
            Err(_) => {}
        }
        let (mut done, mut commands, translator) = (position.offset, 0, &mut position.translator);
        let work = async {
            while let Some(arguments) = decoder
                .decode(&mut buffer)
                .map_err(|error| Interruption::Failed(format!("the source: {error}")))?
            {
                done = read - buffer.len() as u64;
                // The offset after a command identifies it, even across reconnects.
                let token = format!("{:016x}-{done}", import.id);
                for (command, keys) in translator.translate(import, arguments, &token)? {
                    target.write(command, &keys).await?;
                    commands += 1;
                }
            }
            target.flush().await
        };
        with_heartbeats(&mut link.writer, &encode_ack(position.offset), work).await?;
        let has_advanced = done > position.offset;
        position.offset = done;
        import.update(|progress| {
            (progress.read, progress.applied, progress.received_ms) = (read, position.offset, received_ms);
            progress.commands += commands;
        });
        if has_advanced || is_due(acked_ms) {
            acked_ms = monotonic_ms();
            link.writer.write_all(&encode_ack(position.offset)).await?;
        }
        if import.is_finish_requested() && final_offset.is_none() && is_due(polled_ms) {
            polled_ms = monotonic_ms();
            let offset = source_offset(&import.source, &position.replication_id).await;
            import.update(|progress| progress.stall_reason = offset.as_ref().err().cloned());
            final_offset = offset.ok();
        }
        let is_complete = final_offset.is_some_and(|final_offset| position.offset >= final_offset);
        if import.is_stop_requested() || is_complete {
            import.update(|progress| progress.is_complete = is_complete);
            return Err(Interruption::Stopped);
        }
    }
}

/// Encodes `REPLCONF ACK`: the cluster has everything before this offset.
fn encode_ack(offset: u64) -> BytesMut {
    let mut out = BytesMut::new();
    encode_request(&["REPLCONF", "ACK", &offset.to_string()], &mut out);
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshot_collections_need_no_tokens() {
        let word = |word: &str| Bytes::copy_from_slice(word.as_bytes());
        let words = |text: &str| text.split(' ').map(word).collect::<Vec<_>>();
        let mut collections = Collections::default();
        collections.begin(&word("l"), consort_data::Kind::List, &words("a b"), None);
        collections.add(&word("l"), consort_data::Kind::List, &words("c"));
        collections.begin(&word("m"), consort_data::Kind::List, &words("a"), None);
        collections.begin(&word("z"), consort_data::Kind::SortedSet, &words("a 1.5"), None);
        let written = |(_, commands): &(Bytes, VecDeque<Vec<Bytes>>)| {
            commands.iter().map(|command| String::from_utf8(command.join(&b' ')).unwrap()).collect::<Vec<_>>()
        };
        let expected = [
            "DEL l",
            "LPUT l 8000000000000000 a 8000000000000001 b",
            "LPUT l 8000000000000002 c",
            "DEL m",
            "LPUT m 8000000000000000 a",
            "DEL z",
            "ZADD z 1.5 a",
        ];
        assert_eq!(collections.pending.iter().flat_map(written).collect::<Vec<_>>(), expected);
    }
}
