//! `KEYSPACE IMPORT`: takes the keys of a prefix over from a running Redis or Valkey, as a replica of it.
//!
//! The node that is asked follows the source by `PSYNC`: it gets a snapshot ([`rdb`]), then every command that the source carries out,
//! and does the same to the cluster ([`target`]). Cut-over is: stop writing there, `KEYSPACE IMPORT <prefix> STOP`, write here once the
//! import has ended. For that it asks the source for its offset, and ends when the cluster has acknowledged everything in front of it. (`WAIT` at
//! the source would not do: any other replica satisfies it.)
//!
//! - Only keys with the prefix are taken, of one database. A key of a type that there is not ends the import, unless those
//!   are to be left out. So does what cannot be followed: the source is flushed, a command has keys with and without the prefix.
//! - A node of a Redis Cluster is refused as a source, since it would deliver only its own shard.
//! - `MULTI ... EXEC` is taken apart: the keys may be in several partitions.
//! - Commands that do not set but change a value carry a token, so that they are done once ([`target`]).
//! - No key ends while an import runs unless the source says so ([`expiry`]).
//! - An import ends with its keyspace. Whoever drops that may ask another node, so the catalogue is looked at again and again.
//! - An import lives in the memory of its node. If that restarts, it has to be begun anew, with an empty keyspace: what was deleted
//!   at the source meanwhile is not known. A connection that breaks is made again, and goes on if the source still knows what was
//!   missed; one that breaks in the middle of the snapshot ends the import, for the same reason.

mod expiry;
mod lag;
mod link;
mod rdb;
mod read_timeout;
mod source;
mod target;
mod translate;

use std::collections::{BTreeMap, VecDeque};
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use consort_replication::catalogue::Catalogue;
use consort_replication::model::request::Reply;
use consort_resp::{Limits, RequestDecoder, Value, encode_request};
use link::{ANSWER_PATIENCE, Input, Link, TELL_INTERVAL, line, offset_of, with_signs};
use rdb::Item;
pub use source::Source;
use target::Target;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use translate::{Held, Translator};

use crate::base::clock::monotonic_ms;
use crate::base::random;
use crate::node::Node;

/// How long after a connection broke the next is tried.
const RECONNECT_PAUSE: Duration = Duration::from_millis(500);
/// How often it is looked whether to stop.
const LOOK_INTERVAL: Duration = Duration::from_millis(200);
/// Room for one read.
const READ_BYTES: usize = 64 << 10;

const CLUSTER_SOURCE: &str = "the source is a node of a Redis Cluster and would deliver only its own shard: \
                              importing from a cluster is not supported";

/// How far an import is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Phase {
    /// The source is to be reached.
    #[default]
    Connecting,
    /// Its snapshot comes in.
    Loading,
    /// What it does is done here, too.
    Following,
    /// It does no more of what the source does, and gives keys the expiry that they have there.
    Ending,
    /// It was told to stop.
    Stopped,
    /// It cannot go on.
    Failed,
}

/// What an import has done.
#[derive(Clone, Debug, Default)]
pub struct Progress {
    phase: Phase,
    keys: u64,
    other_keys: u64,
    other_types: u64,
    commands: u64,
    other_commands: u64,
    /// The source's replication offset, as far as it was read, and as far as the cluster has acknowledged it.
    read: u64,
    applied: u64,
    /// The replication ID of the source, once its snapshot is loaded.
    history: Option<String>,
    /// The source's own offset in that history; `None` while it does not answer.
    source_offset: Option<u64>,
    /// `STOP` has ended it with everything that the source had written.
    is_complete: bool,
    heard_ms: u64,
    /// Why it does not get on just now; why it ended.
    waiting: Option<String>,
    failure: Option<String>,
}

/// An import, running or over.
#[derive(Debug)]
pub struct Import {
    prefix: Bytes,
    /// When its keyspace was made: another one of the same prefix is another one.
    since: u64,
    source: Source,
    leaves_out: bool,
    /// Names it in tokens.
    number: u64,
    /// It is to end when all is here that the source has done; it is to end at once.
    to_finish: AtomicBool,
    to_stop: AtomicBool,
    progress: Mutex<Progress>,
}

impl PartialEq for Import {
    fn eq(&self, other: &Import) -> bool {
        self.number == other.number
    }
}

/// The imports of a node, by prefix.
#[derive(Debug, Default)]
pub struct Imports(Mutex<BTreeMap<Bytes, Arc<Import>>>);

impl Imports {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<Bytes, Arc<Import>>> {
        self.0.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
    }

    /// The one of a prefix.
    pub fn get(&self, prefix: &[u8]) -> Option<Arc<Import>> {
        self.lock().get(prefix).cloned()
    }

    /// A new one, to be [run](run), into the keyspace that was made in the epoch `since`. `leaves_out`: keys of types that there are not are left out.
    ///
    /// # Errors
    /// There is one that may have keys in common with it: what changes a value would be done twice, and the first that ends would have
    /// keys expire that the other may still have to prolong.
    pub fn begin(
        &self,
        prefix: Bytes,
        since: u64,
        source: Source,
        leaves_out: bool,
    ) -> Result<Arc<Import>, String> {
        let mut imports = self.lock();
        let has_common = |other: &Bytes| other.starts_with(&prefix) || prefix.starts_with(other);
        if let Some((other, _)) =
            imports.iter().find(|(other, import)| has_common(other) && !import.is_over())
        {
            return Err(format!(
                "an import of the prefix '{}' is under way on this node, and may have keys in common with this one; STOP ends it",
                other.escape_ascii()
            ));
        }
        let import = Arc::new(Import {
            prefix: prefix.clone(),
            since,
            source,
            leaves_out,
            number: random::number(),
            to_finish: AtomicBool::new(false),
            to_stop: AtomicBool::new(false),
            progress: Mutex::default(),
        });
        imports.insert(prefix, import.clone());
        Ok(import)
    }
}

impl Import {
    fn lock(&self) -> MutexGuard<'_, Progress> {
        self.progress.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
    }

    fn update(&self, change: impl FnOnce(&mut Progress)) {
        change(&mut self.lock());
    }

    /// Has it ended?
    pub fn is_over(&self) -> bool {
        matches!(self.lock().phase, Phase::Stopped | Phase::Failed)
    }

    /// Is its keyspace still there?
    pub fn has_keyspace(&self, catalogue: &Catalogue) -> bool {
        catalogue.keyspaces.get(&self.prefix).is_some_and(|keyspace| keyspace.since == self.since)
    }

    fn is_to_finish(&self) -> bool {
        self.to_finish.load(Ordering::Acquire)
    }

    fn is_to_stop(&self) -> bool {
        self.to_stop.load(Ordering::Acquire)
    }

    /// Ends it, once everything is here that the source has done by now.
    pub fn finish(&self) {
        self.to_finish.store(true, Ordering::Release);
    }

    /// Ends it, whatever is missing.
    pub fn stop(&self) {
        self.to_stop.store(true, Ordering::Release);
    }

    /// Waits until it is to end at once.
    async fn stopped(&self) {
        while !self.is_to_stop() {
            tokio::time::sleep(LOOK_INTERVAL).await;
        }
    }

    /// For `KEYSPACE IMPORT <prefix>`.
    pub fn status(&self) -> Value {
        let progress = self.lock().clone();
        let text = |text: &str| Value::bulk(text.to_owned());
        let number = |number: u64| Value::Integer(number as i64);
        let phase = match progress.phase {
            Phase::Connecting => "connecting",
            Phase::Loading => "loading",
            Phase::Following => "following",
            Phase::Ending => "ending",
            Phase::Stopped => "stopped",
            Phase::Failed => "failed",
        };
        let silent_ms = monotonic_ms().saturating_sub(progress.heard_ms);
        let mut waiting = progress.waiting.unwrap_or_default();
        if self.is_to_finish() && !waiting.is_empty() && progress.phase != Phase::Ending {
            waiting += "; STOP NOW ends the import without what is missing";
        }
        // The stream may have delivered more since the source was last polled.
        let source_offset = progress.source_offset.map(|offset| offset.max(progress.read));
        let lag_bytes = source_offset.map(|offset| offset.saturating_sub(progress.applied));
        let fields = [
            ("source", text(&self.source.shown())),
            ("phase", text(phase)),
            ("keys_loaded", number(progress.keys)),
            ("keys_elsewhere", number(progress.other_keys)),
            ("keys_left_out", number(progress.other_types)),
            ("commands_done", number(progress.commands)),
            ("commands_elsewhere", number(progress.other_commands)),
            ("offset_read", number(progress.read)),
            ("offset_done", number(progress.applied)),
            ("silent_ms", number(if progress.heard_ms == 0 { 0 } else { silent_ms })),
            ("waiting_for", text(&waiting)),
            ("error", text(progress.failure.as_deref().unwrap_or_default())),
            ("offset_source", source_offset.map_or(Value::Null, number)),
            ("lag_bytes", lag_bytes.map_or(Value::Null, number)),
            (
                "complete",
                text(if progress.is_complete && progress.phase == Phase::Stopped { "yes" } else { "no" }),
            ),
        ];
        Value::Map(fields.into_iter().map(|(name, value)| (text(name), value)).collect())
    }
}

/// Why following a source ended.
#[derive(Debug)]
pub(crate) enum End {
    /// The connection, which is to be made again.
    Broken(String),
    /// It was told to stop.
    Stopped,
    /// It makes no sense to go on.
    Failed(String),
}

impl From<std::io::Error> for End {
    fn from(error: std::io::Error) -> End {
        End::Broken(format!("the connection to the source: {error}"))
    }
}

impl From<rdb::Error> for End {
    fn from(error: rdb::Error) -> End {
        match error {
            rdb::Error::Broken(error) => error.into(),
            rdb::Error::Malformed(text) => End::Failed(format!("the source's snapshot: {text}")),
        }
    }
}

/// Where the source's stream was left: its name, the offset behind the last command, and what is to be known to understand the next.
struct Position {
    history: String,
    offset: u64,
    translator: Translator,
}

/// Starts an import and gives the reply to its command. A source that does not answer now is checked when the
/// import connects to it.
pub async fn start(node: Arc<Node>, import: Arc<Import>) -> Reply {
    let is_shard = async { Link::open(&import.source).await?.is_shard().await };
    if let Ok(Ok(true)) = tokio::time::timeout(ANSWER_PATIENCE, is_shard).await {
        import.update(|progress| {
            (progress.phase, progress.failure) = (Phase::Failed, Some(CLUSTER_SOURCE.into()))
        });
        return Reply::Refused(format!("ERR {CLUSTER_SOURCE}"));
    }
    tokio::task::spawn_local(run(node, import));
    Reply::Done(Value::OK)
}

/// Runs an import to its end.
async fn run(node: Arc<Node>, import: Arc<Import>) {
    let mut target = Target::new(node, import.clone());
    let mut position = None;
    loop {
        let end = tokio::select! {
            biased;
            end = follow(&import, &mut target, &mut position) => end.err().unwrap_or(End::Stopped),
            () = stopped_early(&import) => End::Stopped,
            never = lag::watch(&import) => match never {},
        };
        let (phase, failure) = match end {
            End::Broken(reason) if !import.is_to_stop() => {
                tracing::warn!(source = import.source.shown(), reason, "an import lost its source for now");
                import.update(|progress| (progress.waiting, progress.source_offset) = (Some(reason), None));
                tokio::time::sleep(RECONNECT_PAUSE).await;
                continue;
            }
            End::Broken(_) | End::Stopped => (Phase::Stopped, None),
            End::Failed(reason) => (Phase::Failed, Some(reason)),
        };
        match &failure {
            Some(reason) => tracing::error!(source = import.source.shown(), reason, "an import failed"),
            None => tracing::info!(source = import.source.shown(), "an import was stopped"),
        }
        import.update(|progress| {
            progress.phase = Phase::Ending;
            progress.failure = failure;
            progress.waiting = None;
        });
        // Even if it wrote nothing: another one may have, whose node died.
        expiry::settle(&import, &mut target).await;
        import.update(|progress| {
            progress.phase = phase;
            progress.waiting = None;
        });
        return;
    }
}

/// A stop takes effect at once while nothing is written. Later it is looked for where nothing is under way.
async fn stopped_early(import: &Import) {
    import.stopped().await;
    while import.lock().phase != Phase::Connecting {
        tokio::time::sleep(LOOK_INTERVAL).await;
    }
}

/// Follows the source on one connection.
async fn follow(
    import: &Arc<Import>,
    target: &mut Target,
    position: &mut Option<Position>,
) -> Result<(), End> {
    import.update(|progress| progress.phase = Phase::Connecting);
    target.check_keyspace()?;
    let mut link = Link::open(&import.source).await?;
    if link.is_shard().await? {
        return Err(End::Failed(CLUSTER_SOURCE.into()));
    }
    // That it can follow a change of the source's history; not that it understands a snapshot without a length.
    link.ask(&["REPLCONF", "capa", "psync2"]).await?;
    let answer = match &position {
        Some(known) => link.ask(&["PSYNC", &known.history, &(known.offset + 1).to_string()]).await?,
        None => link.ask(&["PSYNC", "?", "-1"]).await?,
    };
    let words: Vec<&str> = answer.split_whitespace().collect();
    match (words.as_slice(), &mut *position) {
        (["+CONTINUE", rest @ ..], Some(known)) => {
            if let [history, ..] = rest {
                known.history = (*history).to_owned();
            }
        }
        (["+FULLRESYNC", ..], Some(known)) => {
            return Err(End::Failed(format!(
                "the source does not know any more what it did since its offset {}; what was deleted there meanwhile would stay here, \
                 so empty the keyspace and begin again",
                known.offset
            )));
        }
        (["+FULLRESYNC", history, offset], None) => {
            let offset = offset.parse().map_err(|_| End::Failed(format!("the source answers '{answer}'")))?;
            let history = (*history).to_owned();
            // An empty line is what a replica says while it loads.
            let loaded = with_signs(&mut link.writer, b"\n", load(import, target, &mut link.reader)).await;
            let translator = loaded.map_err(|end| match end {
                // A second snapshot does not say what was deleted since the first.
                End::Broken(reason) if import.lock().keys > 0 => End::Failed(format!(
                    "the source was lost while its snapshot was taken ({reason}); what is deleted there meanwhile would stay here, \
                     so empty the keyspace and begin again"
                )),
                end => end,
            })?;
            *position = Some(Position { history, offset, translator });
        }
        // It is itself a replica without a source, or loads its data, or must not be asked by a replica now.
        ([first, ..], _)
            if first.starts_with("-LOADING") || first.starts_with("-NOMASTERLINK") || *first == "-BUSY" =>
        {
            return Err(End::Broken(answer));
        }
        _ => return Err(End::Failed(format!("the source cannot be followed: it answers '{answer}'"))),
    }
    let Some(position) = position else { return Err(End::Failed("no position".into())) };
    import.update(|progress| {
        (progress.phase, progress.read, progress.applied) =
            (Phase::Following, position.offset, position.offset);
        progress.history = Some(position.history.clone());
        progress.waiting = None;
    });
    keep_up(import, target, link, position).await
}

/// Collections of a snapshot that are to be written: for each key some commands, one after another. The first ones of all go together,
/// then the second ones, since no batch has two of one key.
#[derive(Default)]
struct Collections {
    waiting: Vec<(Bytes, VecDeque<Vec<Bytes>>)>,
    bytes: usize,
    /// Where the next element of the last list stands.
    position: u64,
}

/// Where the first element of a list stands, with as much room before it as behind it.
const FIRST_POSITION: u64 = 1 << 63;

/// A command of a collection has no more parts, nor about as many bytes.
const PARTS: usize = 1000;
const COMMAND_BYTES: usize = 1 << 20;
/// So many collections are written together.
const COLLECTIONS: usize = 512;
/// Or so many bytes.
const COLLECTION_BYTES: usize = 4 << 20;

/// Parts for one command each; an even number, so that pairs stay together.
fn pieces(mut parts: &[Bytes]) -> Vec<&[Bytes]> {
    let mut pieces = Vec::new();
    while !parts.is_empty() {
        let (mut count, mut bytes) = (0, 0);
        while count < parts.len() && count < PARTS && bytes < COMMAND_BYTES {
            bytes += parts[count..parts.len().min(count + 2)].iter().map(Bytes::len).sum::<usize>();
            count += 2;
        }
        let (piece, rest) = parts.split_at(count.min(parts.len()));
        pieces.push(piece);
        parts = rest;
    }
    pieces
}

fn hexadecimal(bytes: &Bytes) -> Bytes {
    Bytes::from(bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>())
}

impl Collections {
    /// Adds one, or its first parts; it takes the place of whatever its key holds here.
    fn begin(&mut self, key: &Bytes, kind: consort_data::Kind, parts: &[Bytes], expires_at_ms: Option<u64>) {
        let word = |word: &'static str| Bytes::from_static(word.as_bytes());
        self.append(key, vec![word("DEL"), key.clone()]);
        self.position = FIRST_POSITION;
        self.add(key, kind, parts);
        if let Some(at_ms) = expires_at_ms {
            self.append(key, vec![word("PEXPIREAT"), key.clone(), expiry::later(at_ms)]);
        }
    }

    /// Adds parts, by commands that may be repeated without a token: a snapshot has more lists than a partition remembers tokens, and would make it forget
    /// those of others. So elements of lists are not pushed but put where they stand.
    fn add(&mut self, key: &Bytes, kind: consort_data::Kind, parts: &[Bytes]) {
        let word = |word: &'static str| Bytes::from_static(word.as_bytes());
        for parts in pieces(parts) {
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
                consort_data::Kind::Stream => command.extend(parts.iter().map(hexadecimal)),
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
        match self.waiting.last_mut() {
            Some((last, commands)) if last == key => commands.push_back(command),
            _ => self.waiting.push((key.clone(), VecDeque::from([command]))),
        }
    }

    fn is_full(&self) -> bool {
        self.waiting.len() >= COLLECTIONS || self.bytes >= COLLECTION_BYTES
    }

    async fn write(&mut self, target: &mut Target) -> Result<(), End> {
        self.bytes = 0;
        while !self.waiting.is_empty() {
            for (key, commands) in &mut self.waiting {
                if let Some(command) = commands.pop_front() {
                    target.write(command, std::slice::from_ref(key)).await?;
                }
            }
            self.waiting.retain(|(_, commands)| !commands.is_empty());
        }
        Ok(())
    }
}

/// Takes the source's snapshot. Returns what is to understand that which comes behind it.
async fn load(import: &Import, target: &mut Target, reader: &mut Input) -> Result<Translator, End> {
    let header = line(reader).await?;
    let length = header.strip_prefix('$').and_then(|length| length.parse::<u64>().ok());
    let length =
        length.ok_or_else(|| End::Failed(format!("no snapshot of a length that is known: '{header}'")))?;
    import.update(|progress| progress.phase = Phase::Loading);
    let mut snapshot = reader.take(length);
    let mut items = rdb::Reader::begin(&mut snapshot, import.source.database, import.prefix.clone()).await?;
    let (mut translator, mut collections) = (Translator::default(), Collections::default());
    let mut stopped = pin!(import.stopped());
    loop {
        let item = tokio::select! {
            biased;
            () = &mut stopped => return Err(End::Stopped),
            item = items.next() => item?,
        };
        let Some(item) = item else { break };
        import.update(|progress| {
            progress.heard_ms = monotonic_ms();
            progress.keys += u64::from(matches!(item, Item::String { .. } | Item::Collection { .. }));
            progress.other_keys += u64::from(matches!(item, Item::Elsewhere));
        });
        match item {
            Item::StreamDatabase(number) => translator.database = Some(number),
            Item::Elsewhere => {}
            Item::Other { key, kind } => {
                let held = if kind == rdb::ENDING_HASH { Held::Hash } else { Held::Other };
                translator.leave_out(import, &key, held, kind)?;
            }
            Item::Collection { key, kind, parts, expires_at_ms } => {
                collections.begin(&key, kind, &parts, expires_at_ms);
            }
            Item::More { key, kind, parts } => collections.add(&key, kind, &parts),
            Item::String { key, value, expires_at_ms } => {
                let mut command = vec![Bytes::from_static(b"SET"), key.clone(), value];
                if let Some(at) = expires_at_ms {
                    command.extend([Bytes::from_static(b"PXAT"), expiry::later(at)]);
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

/// Does what the source does.
async fn keep_up(
    import: &Import,
    target: &mut Target,
    mut link: Link,
    position: &mut Position,
) -> Result<(), End> {
    let mut decoder = RequestDecoder::new(Limits::default());
    decoder.set_authenticated(true);
    let (mut buffer, mut read) = (BytesMut::new(), position.offset);
    let (mut heard_ms, mut told_ms, mut asked_ms) = (monotonic_ms(), 0, 0);
    // Where the source was after this was told to end.
    let mut goal = None;
    let is_due = |last_ms| monotonic_ms().saturating_sub(last_ms) >= TELL_INTERVAL.as_millis() as u64;
    loop {
        target.check_keyspace()?;
        buffer.reserve(READ_BYTES);
        // Nothing is lost of a read that is given up.
        match tokio::time::timeout(LOOK_INTERVAL, link.reader.read_buf(&mut buffer)).await {
            Ok(Ok(0)) => return Err(End::Broken("the source closed the connection".into())),
            Ok(more) => {
                read += more? as u64;
                heard_ms = monotonic_ms();
            }
            Err(_) => {}
        }
        let (mut done, mut commands, translator) = (position.offset, 0, &mut position.translator);
        let work = async {
            while let Some(arguments) =
                decoder.decode(&mut buffer).map_err(|error| End::Failed(format!("the source: {error}")))?
            {
                done = read - buffer.len() as u64;
                // The offset behind a command is its own, on whatever connection it comes.
                let token = format!("{:016x}-{done}", import.number);
                for (command, keys) in translator.translate(import, arguments, &token)? {
                    target.write(command, &keys).await?;
                    commands += 1;
                }
            }
            target.flush().await
        };
        with_signs(&mut link.writer, &acknowledgement(position.offset), work).await?;
        let has_news = done > position.offset;
        position.offset = done;
        import.update(|progress| {
            (progress.read, progress.applied, progress.heard_ms) = (read, position.offset, heard_ms);
            progress.commands += commands;
        });
        if has_news || is_due(told_ms) {
            told_ms = monotonic_ms();
            link.writer.write_all(&acknowledgement(position.offset)).await?;
        }
        if import.is_to_finish() && goal.is_none() && is_due(asked_ms) {
            asked_ms = monotonic_ms();
            let offset = offset_of(&import.source, &position.history).await;
            import.update(|progress| progress.waiting = offset.as_ref().err().cloned());
            goal = offset.ok();
        }
        let is_complete = goal.is_some_and(|goal| position.offset >= goal);
        if import.is_to_stop() || is_complete {
            import.update(|progress| progress.is_complete = is_complete);
            return Err(End::Stopped);
        }
    }
}

/// That the cluster has all in front of this offset.
fn acknowledgement(offset: u64) -> BytesMut {
    let mut out = BytesMut::new();
    encode_request(&["REPLCONF", "ACK", &offset.to_string()], &mut out);
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_collection_of_a_snapshot_takes_a_token() {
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
        assert_eq!(collections.waiting.iter().flat_map(written).collect::<Vec<_>>(), expected);
    }
}
