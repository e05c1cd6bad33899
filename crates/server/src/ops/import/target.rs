//! Writes the source's data through a client connection to this node, so that commands are routed like any
//! others.
//!
//! Commands go in batches in which no two write the same key, so they may run in any order and a refused one
//! may be resent. A command with an unknown outcome may be resent too, because it is either idempotent or
//! carries a token ([`crate::ops::import`]).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use consort_resp::{Limits, Value, ValueDecoder, encode_request};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::{Import, Interruption};
use crate::state::{Shared, acl};

const BATCH_COMMANDS: usize = 512;
const BATCH_BYTES: usize = 4 << 20;
const READ_BYTES: usize = 64 << 10;
const MIN_BACKOFF: Duration = Duration::from_millis(20);
const MAX_BACKOFF: Duration = Duration::from_secs(1);

pub struct Target {
    node: Arc<Shared>,
    import: Arc<Import>,
    stream: Option<TcpStream>,
    batch: Vec<Vec<Bytes>>,
    keys: BTreeSet<Bytes>,
    bytes: usize,
}

enum Outcome {
    Done,
    Retry(String),
    Rejected(String),
}

impl Target {
    pub fn new(node: Arc<Shared>, import: Arc<Import>) -> Target {
        Target { node, import, stream: None, batch: Vec::new(), keys: BTreeSet::new(), bytes: 0 }
    }

    /// Queues a command, ordered after earlier commands on any of its keys.
    pub async fn write(&mut self, arguments: Vec<Bytes>, keys: &[Bytes]) -> Result<(), Interruption> {
        let limits = &self.node.context.config.limits;
        let bulk_bytes = self.node.context.settings.bulk_bytes.get() as usize;
        if let Some(reason) = too_long(&arguments, bulk_bytes, limits.request_bytes) {
            let key = keys.first().map(|key| key.escape_ascii().to_string()).unwrap_or_default();
            return Err(Interruption::Failed(format!("the key '{key}' cannot be imported: {reason}")));
        }
        let is_full = self.batch.len() >= BATCH_COMMANDS || self.bytes >= BATCH_BYTES;
        if is_full || keys.iter().any(|key| self.keys.contains(key)) {
            self.flush().await?;
        }
        self.bytes += arguments.iter().map(Bytes::len).sum::<usize>();
        self.keys.extend(keys.iter().cloned());
        self.batch.push(arguments);
        Ok(())
    }

    /// Fails if the keyspace was dropped. Call it before writing, because the keys would otherwise land in
    /// the enclosing keyspace.
    pub fn check_keyspace(&self) -> Result<(), Interruption> {
        match &self.node.context.cluster.state().catalogue {
            Some(catalogue) if !self.import.has_keyspace(catalogue) => Err(Interruption::Failed(
                "the keyspace was dropped; writes in flight at that moment may remain: look for keys with \
                 its prefix"
                    .into(),
            )),
            _ => Ok(()),
        }
    }

    /// Sends the queued commands and retries until all are acknowledged, one is permanently rejected, or the
    /// import ends.
    pub async fn flush(&mut self) -> Result<(), Interruption> {
        let mut rest = std::mem::take(&mut self.batch);
        self.keys.clear();
        self.bytes = 0;
        let mut backoff = MIN_BACKOFF;
        while !rest.is_empty() {
            self.check_keyspace()?;
            let outcomes: Vec<Outcome> = match self.request(&rest).await {
                Ok(answers) => answers.into_iter().map(outcome_of).collect(),
                Err(error) => rest.iter().map(|_| Outcome::Retry(error.clone())).collect(),
            };
            let (mut retries, mut last_error) = (Vec::new(), None);
            for (arguments, outcome) in rest.into_iter().zip(outcomes) {
                match outcome {
                    Outcome::Done => {}
                    Outcome::Retry(reason) => {
                        last_error = Some(reason);
                        retries.push(arguments);
                    }
                    Outcome::Rejected(reason) => {
                        let has_token = arguments[0].eq_ignore_ascii_case(b"idempotent");
                        let mut words = arguments.iter().skip(if has_token { 2 } else { 0 });
                        let mut word =
                            || words.next().map(|word| word.escape_ascii().to_string()).unwrap_or_default();
                        let (name, key) = (word(), word());
                        return Err(Interruption::Failed(format!(
                            "the cluster rejected the command '{name}' for the key '{key}': {reason}"
                        )));
                    }
                }
            }
            rest = retries;
            self.import.update(|progress| progress.stall_reason.clone_from(&last_error));
            if last_error.is_some() {
                if self.import.is_stop_requested() {
                    return Err(Interruption::Stopped);
                }
                tokio::time::sleep(backoff).await;
                backoff = (backoff * 2).min(MAX_BACKOFF);
            }
        }
        Ok(())
    }

    /// An error leaves the outcomes of all commands unknown.
    pub async fn request(&mut self, commands: &[Vec<Bytes>]) -> Result<Vec<Value>, String> {
        let answers = self.try_request(commands).await;
        if answers.is_err() {
            self.stream = None;
        }
        answers
    }

    async fn try_request(&mut self, commands: &[Vec<Bytes>]) -> Result<Vec<Value>, String> {
        let mut out = BytesMut::new();
        let mut expected = commands.len();
        if self.stream.is_none() {
            let address = &self.node.context.config.myself().client;
            let stream = TcpStream::connect((address.host.as_str(), address.port)).await;
            self.stream = Some(stream.map_err(|error| format!("this node cannot reach itself: {error}"))?);
            encode_request(
                &[b"AUTH".as_slice(), acl::INTERNAL_USER, self.node.context.users.internal_password()],
                &mut out,
            );
            // Read-your-writes, whichever replica serves the reads.
            encode_request(&["CLIENT", "CONSISTENCY", "session"], &mut out);
            expected += 2;
        }
        let Some(stream) = &mut self.stream else { return Err("no connection".into()) };
        let skipped = expected - commands.len();
        for command in commands {
            encode_request(command, &mut out);
        }
        // Write and read concurrently, because the node stops reading while its replies are unread.
        let (mut reader, mut writer) = stream.split();
        let write = async {
            writer.write_all(&out).await.map_err(|error| format!("this node's connection to itself: {error}"))
        };
        let read = async {
            let (mut decoder, mut buffer) = (ValueDecoder::new(Limits::default()), BytesMut::new());
            let mut replies = Vec::with_capacity(expected);
            while replies.len() < expected {
                match decoder.decode(&mut buffer).map_err(|error| error.to_string())? {
                    Some(reply) => replies.push(reply),
                    None => {
                        buffer.reserve(READ_BYTES);
                        match reader.read_buf(&mut buffer).await {
                            Ok(0) => return Err("this node closed its connection to itself".to_owned()),
                            Ok(_) => {}
                            Err(error) => return Err(format!("this node's connection to itself: {error}")),
                        }
                    }
                }
            }
            Ok(replies)
        };
        let (written, replies) = tokio::join!(write, read);
        written?;
        Ok(replies?.split_off(skipped))
    }
}

/// Describes the limit that a command exceeds, if any. Sending it would close the connection on every retry.
fn too_long(arguments: &[Bytes], bulk_bytes: usize, request_bytes: usize) -> Option<String> {
    let raise = |setting, bytes, limit| {
        format!(
            "{bytes} bytes are more than {setting} allows ({limit}); raise it on all nodes and begin again"
        )
    };
    let longest = arguments.iter().map(Bytes::len).max().unwrap_or_default();
    if longest > bulk_bytes {
        return Some(raise("limits.bulk_bytes", longest, bulk_bytes));
    }
    // The encoded size: `$`, the length in digits and two line endings.
    let encoded_len = |argument: &Bytes| argument.len() + argument.len().max(1).ilog10() as usize + 1 + 5;
    let total = 16 + arguments.iter().map(encoded_len).sum::<usize>();
    (total > request_bytes).then(|| raise("limits.request_bytes", total, request_bytes))
}

fn outcome_of(reply: Value) -> Outcome {
    let Value::Error(text) = reply else { return Outcome::Done };
    let prefix = text.split(' ').next().unwrap_or_default();
    match prefix {
        "UNKNOWN" | "TRYAGAIN" | "CLUSTERDOWN" | "TIMEOUT" | "NOREPLICAS" | "NOQUORUM" | "DISKFULL"
        | "OOM" | "BUSY" | "NOAUTH" => Outcome::Retry(text.into_owned()),
        _ => Outcome::Rejected(text.into_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oversized_command_error_names_the_setting() {
        let command = |values: usize| -> Vec<Bytes> {
            [Bytes::from_static(b"MSET")]
                .into_iter()
                .chain(vec![Bytes::from(vec![0; 1000]); values])
                .collect()
        };
        assert_eq!(too_long(&command(9), 1000, 10_000), None);
        assert!(too_long(&command(1), 999, 10_000).unwrap().contains("limits.bulk_bytes"));
        assert!(too_long(&command(10), 1000, 10_000).unwrap().contains("limits.request_bytes"));
        assert_eq!(too_long(&command(0), 1000, 10_000), None);
    }
}
