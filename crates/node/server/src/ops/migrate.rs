//! `MIGRATE`: restores keys at another server, then deletes them here.
//!
//! Redis blocks for the whole exchange. Here other clients go on writing, so each key is watched from before
//! it is dumped, and deleted only if it is unchanged. A changed key is sent again.

use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use consort_cluster::model::request::{Call, Reply, RequestOptions};
use consort_config::tls::{Port, Tls};
use consort_data::{Command, KeyLocator, MigrateOptions, database};
use consort_resp::{ErrorCode, Value, encode_request};
use consort_tls::Stream;
use consort_types::Watch;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

use crate::worker::Worker;

/// A batch of keys ends at either limit.
const BATCH_KEYS: usize = 128;
const BATCH_BYTES: usize = 4 << 20;
/// How often a key that keeps changing is sent.
const MAX_ATTEMPTS: u32 = 10;
const MAX_REPLY_BYTES: u64 = 1024;

pub struct Migration {
    pub options: MigrateOptions,
    pub keys: Vec<Key>,
}

#[derive(Clone)]
pub struct Key {
    key: Bytes,
    options: Option<Box<RequestOptions>>,
    /// The number of its values that the target has accepted.
    copies: u32,
}

/// A key whose command is in the batch for the target.
struct Sent {
    key: Key,
    /// The key's fingerprint from before it was read; `None` with `COPY`.
    fingerprint: Option<u128>,
}

/// The effects of a migration so far.
#[derive(Default)]
struct Progress {
    moved: usize,
    /// Whether the target has, or may have, changed.
    has_reached_target: bool,
}

impl Migration {
    pub async fn run(self, worker: Rc<Worker>) -> Reply {
        let mut progress = Progress::default();
        match self.transfer(&worker, &mut progress).await {
            Ok(()) if progress.moved == 0 => Reply::Done(Value::Simple("NOKEY".into())),
            Ok(()) => Reply::Done(Value::OK),
            Err(reply) if progress.has_reached_target => partial(reply, progress.moved),
            Err(reply) => reply,
        }
    }

    /// As in Redis, a key that the target refuses stops no other.
    async fn transfer(self, worker: &Rc<Worker>, progress: &mut Progress) -> Result<(), Reply> {
        let (options, mut queue) = (self.options, VecDeque::from(self.keys));
        let (mut link, mut failure) = (None, None);
        while !queue.is_empty() {
            let (commands, batch) = read_batch(worker, &options, &mut queue).await?;
            if batch.is_empty() {
                continue;
            }
            let link = match &mut link {
                Some(link) => link,
                None => link.insert(Link::open(&options, &worker.node.context.config.tls).await?),
            };
            let mut deletions = Vec::new();
            let refusals = link.exchange(&commands, batch.len()).await;
            let is_refused = |refusal: &Option<Reply>| matches!(refusal, Some(Reply::Done(_)));
            progress.has_reached_target |= !refusals.as_ref().is_ok_and(|all| all.iter().all(is_refused));
            for (sent, refusal) in batch.into_iter().zip(refusals?) {
                match (refusal, sent.fingerprint) {
                    (Some(refusal), _) => drop(failure.get_or_insert(refusal)),
                    (None, None) => progress.moved += 1,
                    (None, Some(fingerprint)) => {
                        let deletion = sent.key.clone().delete_if_unchanged(worker.clone(), fingerprint);
                        deletions.push((sent.key, tokio::task::spawn_local(deletion)));
                    }
                }
            }
            for (key, deletion) in deletions {
                let stopped = |_| Err(Reply::Unknown("the node stopped during MIGRATE".into()));
                match deletion.await.unwrap_or_else(stopped) {
                    Ok(true) => progress.moved += 1,
                    Ok(false) if key.copies + 1 < MAX_ATTEMPTS => {
                        queue.push_front(Key { copies: key.copies + 1, ..key });
                    }
                    Ok(false) => {
                        let text = "a key changed each time that it was sent: it is still here, and the target \
                                    has an older value";
                        failure = Some(Reply::Unknown(text.into()));
                    }
                    Err(reply) => failure = Some(reply),
                }
            }
        }
        failure.map_or(Ok(()), Err)
    }
}

/// Takes keys from the queue and returns the target's commands for those that need one.
async fn read_batch(
    worker: &Worker,
    options: &MigrateOptions,
    queue: &mut VecDeque<Key>,
) -> Result<(BytesMut, Vec<Sent>), Reply> {
    let (mut commands, mut batch) = (BytesMut::new(), Vec::new());
    while batch.len() < BATCH_KEYS
        && commands.len() < BATCH_BYTES
        && let Some(key) = queue.pop_front()
    {
        let fingerprint = if options.copy { None } else { Some(key.watch(worker).await?) };
        let name = database::name_of(&key.key);
        match key.dump(worker).await? {
            Some((payload, ttl_ms)) => {
                let ttl_ms = ttl_ms.to_string();
                let words: [&[u8]; 5] = [b"RESTORE", name, ttl_ms.as_bytes(), &payload, b"REPLACE"];
                let replaces = options.replace || key.copies > 0;
                encode_request(&words[..4 + usize::from(replaces)], &mut commands);
            }
            // The key was deleted after it was sent, and must not live on at the target.
            None if key.copies > 0 => encode_request(&[&b"DEL"[..], name], &mut commands),
            None => continue,
        }
        batch.push(Sent { key, fingerprint });
    }
    Ok((commands, batch))
}

fn target_error(text: &str) -> Reply {
    match ErrorCode::of(text) {
        // The target is a Consort, and may have restored the key.
        Some(ErrorCode::Unknown) => Reply::Unknown(text.into()),
        _ => Reply::Done(Value::error(format!("ERR Target instance replied with error: {text}"))),
    }
}

/// A failure after the target may have changed is not a refusal.
fn partial(reply: Reply, moved: usize) -> Reply {
    let reason = match reply {
        Reply::Refused(refusal) => refusal.to_string(),
        Reply::Unknown(reason) => reason.to_string(),
        Reply::Done(Value::Error(reason)) => reason.into_owned(),
        Reply::Done(_) => "unexpected reply".into(),
    };
    Reply::Unknown(
        format!(
            "MIGRATE did not finish (keys migrated: {moved}), and other keys may be on both servers: {reason}"
        )
        .into(),
    )
}

impl Key {
    pub fn new(key: Bytes, options: Option<Box<RequestOptions>>) -> Key {
        Key { key, options, copies: 0 }
    }

    async fn watch(&self, worker: &Worker) -> Result<u128, Reply> {
        let reply = self.request(worker, Call::Fingerprint { keys: vec![self.key.clone()] }).await;
        if let Reply::Done(Value::Array(values)) = &reply
            && let [Value::Bulk(bytes)] = &values[..]
            && let Ok(bytes) = bytes[..].try_into()
        {
            return Ok(u128::from_le_bytes(bytes));
        }
        Err(reply)
    }

    /// The payload and the time to live for `RESTORE`; `None` if the key does not exist.
    async fn dump(&self, worker: &Worker) -> Result<Option<(Bytes, i64)>, Reply> {
        match self.transaction(worker, &["DUMP", "PTTL"], Vec::new()).await {
            Reply::Done(Value::Array(replies)) => match &replies[..] {
                [Value::Bulk(payload), Value::Integer(-1)] => Ok(Some((payload.clone(), 0))),
                [Value::Bulk(payload), Value::Integer(ttl_ms)] => {
                    Ok(Some((payload.clone(), (*ttl_ms).max(1))))
                }
                [error @ Value::Error(_), _] => Err(Reply::Done(error.clone())),
                _ => Ok(None),
            },
            other => Err(other),
        }
    }

    async fn delete_if_unchanged(self, worker: Rc<Worker>, fingerprint: u128) -> Result<bool, Reply> {
        let watches = vec![Watch { key: self.key.clone(), fingerprint }];
        match self.transaction(&worker, &["DEL"], watches).await {
            Reply::Done(Value::Array(_)) => Ok(true),
            Reply::Done(Value::NullArray) => Ok(false),
            other => Err(other),
        }
    }

    async fn transaction(&self, worker: &Worker, names: &[&'static str], watches: Vec<Watch>) -> Reply {
        let command = |name: &&'static str| {
            (
                Command::lookup(name.as_bytes()).expect("known command"),
                vec![Bytes::from(*name), self.key.clone()],
            )
        };
        self.request(worker, Call::Transaction { commands: names.iter().map(command).collect(), watches })
            .await
    }

    async fn request(&self, worker: &Worker, call: Call) -> Reply {
        let placement = worker.placement();
        let route = (placement.group_at(placement.location_of(&self.key)), worker.routed());
        worker.request_with(route, call, self.options.clone(), worker.deadline()).await
    }
}

/// A connection to the target.
struct Link {
    stream: BufReader<Stream>,
    timeout: Duration,
}

impl Link {
    /// Waits until the login and the database are accepted, so that no key lands in another database.
    async fn open(options: &MigrateOptions, tls: &Tls) -> Result<Link, Reply> {
        let timeout = Duration::from_millis(options.timeout_ms);
        let stream =
            within(timeout, "connecting to", TcpStream::connect((&options.host[..], options.port))).await?;
        let _ = stream.set_nodelay(true);
        let stream = match tls.dials(Port::Client) {
            true => {
                let handshake = async { tls.remote().await?.connect(stream, &options.host, &[]).await };
                within(timeout, "starting TLS with", handshake).await?
            }
            false => stream.into(),
        };
        let mut link = Link { stream: BufReader::new(stream), timeout };
        let mut commands = BytesMut::new();
        let logs_in = !options.credentials.is_empty();
        if logs_in {
            encode_request(&[&[Bytes::from("AUTH")], &options.credentials[..]].concat(), &mut commands);
        }
        encode_request(&["SELECT".to_owned(), options.database.to_string()], &mut commands);
        let refusals = link.exchange(&commands, 1 + usize::from(logs_in)).await?;
        refusals.into_iter().flatten().next().map_or(Ok(link), Err)
    }

    /// Sends `count` commands and returns the refusal of each, if any.
    async fn exchange(&mut self, commands: &[u8], count: usize) -> Result<Vec<Option<Reply>>, Reply> {
        for chunk in commands.chunks(64 << 10) {
            within(self.timeout, "writing to", self.stream.write_all(chunk)).await?;
        }
        let mut refusals = Vec::with_capacity(count);
        for _ in 0..count {
            let (mut line, mut limited) = (Vec::new(), (&mut self.stream).take(MAX_REPLY_BYTES));
            within(self.timeout, "reading from", limited.read_until(b'\n', &mut line)).await?;
            refusals.push(match line.strip_suffix(b"\r\n") {
                Some(b"+OK" | b":0" | b":1") => None,
                Some([b'-', text @ ..]) => Some(target_error(&String::from_utf8_lossy(text))),
                _ => return Err(io_error("reading from")),
            });
        }
        Ok(refusals)
    }
}

async fn within<T>(
    timeout: Duration,
    activity: &str,
    step: impl Future<Output = std::io::Result<T>>,
) -> Result<T, Reply> {
    match tokio::time::timeout(timeout, step).await {
        Ok(Ok(done)) => Ok(done),
        Ok(Err(error)) if consort_tls::is_tls_error(&error) => {
            Err(Reply::Done(Value::error(format!("IOERR error {activity} target instance: {error}"))))
        }
        _ => Err(io_error(activity)),
    }
}

fn io_error(activity: &str) -> Reply {
    Reply::Done(Value::error(format!("IOERR error or timeout {activity} target instance")))
}
