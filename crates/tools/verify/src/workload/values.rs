//! Workloads whose replies are checked individually: registers, sessions, lists, counters, transactions and
//! expiry.

use std::time::Duration;

use consort_check::expiry::{ExpiringInput, Tolerance};
use consort_check::model::{
    CounterInput, CounterOutput, RegisterInput, RegisterOutput, StringsInput, StringsOutput,
};
use consort_check::{Operation, Outcome, Text};
use consort_resp::Value;

use super::{Worker, integer, optional};
use crate::client::{Client, CommandOutcome, TimedOutcome};
use crate::shown::shown;

/// Added to the process number to start a new session when the old session's position is lost.
const NEW_SESSION_OFFSET: u64 = 1_000_000;
const RETRY_TIMEOUT: Duration = Duration::from_secs(20);

/// The delay before a completed idempotent write is replayed. Its leader may have changed by then.
const REPLAY_DELAY: Duration = Duration::from_secs(8);
const MAX_REPLAYS: usize = 64;

pub(super) struct Replay {
    due: tokio::time::Instant,
    words: Vec<String>,
    reply: Value,
}

fn parse_read(value: Value) -> Result<RegisterOutput, Value> {
    optional(value).map(|value| RegisterOutput::Value(value.map(Text::from)))
}

fn parse_written(value: Value) -> Result<RegisterOutput, Value> {
    match value {
        Value::Simple(_) => Ok(RegisterOutput::Written),
        other => Err(other),
    }
}

fn parse_string(value: Value) -> Result<StringsOutput, Value> {
    match value {
        Value::Integer(length) => Ok(StringsOutput::Length(u64::try_from(length).unwrap_or_default())),
        other => optional(other).map(|value| StringsOutput::Value(value.map(Text::from))),
    }
}

const ELEMENT_BYTES: usize = 14;
/// The hash field that holds a counter.
const FIELD: &str = "n";

/// Whether the key holds a real list or a hash, rather than a string. The key's name decides.
fn is_collection(key: &str) -> bool {
    key.ends_with('1')
}

pub(super) fn read_list(key: &str) -> Vec<&str> {
    if is_collection(key) { vec!["LRANGE", key, "0", "-1"] } else { vec!["GET", key] }
}

pub(super) fn read_counter(key: &str) -> Vec<&str> {
    if is_collection(key) { vec!["HGET", key, FIELD] } else { vec!["GET", key] }
}

/// Concatenates a list reply into one string, or nil if it is empty.
pub(super) fn concat_list(value: Value) -> Result<Value, Value> {
    let Value::Array(elements) = value else { return Ok(value) };
    let mut joined = Vec::new();
    for element in elements {
        let Value::Bulk(bytes) = element else { return Err(element) };
        joined.extend_from_slice(&bytes);
    }
    Ok(if joined.is_empty() { Value::Null } else { Value::bulk(joined) })
}

impl Worker {
    pub(super) async fn registers(&mut self, node_clients: &mut [Client]) {
        let key = self.key("r", 4, 900);
        let value = self.unique();
        match self.rng.below(10) {
            _ if !node_clients.is_empty() => {
                let node = self.iteration as usize % node_clients.len();
                let timed = self.process.request_via(&mut node_clients[node], &["GET", &key], false).await;
                self.record(
                    |histories| &mut histories.registers,
                    key,
                    RegisterInput::Read,
                    timed,
                    parse_read,
                );
            }
            0..5 => {
                let timed = self.process.request(&["GET", &key], false).await;
                self.record(
                    |histories| &mut histories.registers,
                    key,
                    RegisterInput::Read,
                    timed,
                    parse_read,
                );
            }
            5..8 => {
                let timed = self.process.request(&["SET", &key, &value], true).await;
                let input = RegisterInput::Write(Some(value.into()));
                self.record(|histories| &mut histories.registers, key, input, timed, parse_written);
            }
            _ => self.compare_and_set(key, value).await,
        }
    }

    /// Compare-and-set with `WATCH`. Values are unique, so the transaction commits only if the key still
    /// holds the value read. An aborted transaction is not recorded, because the key may have changed before
    /// the read.
    async fn compare_and_set(&mut self, key: String, value: String) {
        if !matches!(self.process.client.request(&["WATCH", &key]).await, CommandOutcome::Done(_)) {
            return;
        }
        let timed = self.process.request(&["GET", &key], false).await;
        let CommandOutcome::Done(seen) = timed.outcome.clone() else { return };
        self.record(
            |histories| &mut histories.registers,
            key.clone(),
            RegisterInput::Read,
            timed,
            parse_read,
        );
        let Ok(expected) = optional(seen) else { return };
        let timed = self.process.transaction(&[vec!["SET", &key, &value]], true).await;
        if matches!(timed.outcome, CommandOutcome::Done(Value::Null | Value::NullArray)) {
            return;
        }
        let input =
            RegisterInput::CompareAndSet { expected: expected.map(Text::from), new: Some(value.into()) };
        self.record(
            |histories| &mut histories.registers,
            key,
            input,
            timed,
            |value| match value {
                Value::Array(_) => Ok(RegisterOutput::Swapped(true)),
                other => Err(other),
            },
        );
    }

    /// Sends each operation to a random node, which must reflect the session's earlier reads and writes.
    pub(super) async fn sessions(&mut self, node_clients: &mut [Client], write_clients: &mut [Client]) {
        let key = self.key("s", 3, 600);
        let node = self.rng.below(node_clients.len() as u64) as usize;
        match self.rng.one_in(2) {
            true => self.read_in_session(&mut node_clients[node], key).await,
            false => self.write_in_session(&mut write_clients[node], key).await,
        }
    }

    /// Sends all operations over one connection to one node. On a node without a replica, the connection is
    /// the session.
    pub(super) async fn sticky_session(&mut self, nodes: &mut [Client]) {
        let key = self.key("s", 3, 600);
        let node = &mut nodes[self.index as usize % self.load.target.addresses.len()];
        match self.rng.one_in(2) {
            true => self.read_in_session(node, key).await,
            false => self.write_in_session(node, key).await,
        }
        if !node.is_connected() && !self.load.on_every_node {
            self.process.number += NEW_SESSION_OFFSET;
        }
    }

    async fn read_in_session(&mut self, client: &mut Client, key: String) {
        let timed = self.process.request_via(client, &["GET", &key], false).await;
        self.record(|histories| &mut histories.sessions, key, RegisterInput::Read, timed, parse_read);
    }

    async fn write_in_session(&mut self, client: &mut Client, key: String) {
        let value = self.unique();
        let timed = self.process.request_via(client, &["SET", &key, &value], true).await;
        let input = RegisterInput::Write(Some(value.into()));
        self.record(|histories| &mut histories.sessions, key, input, timed, parse_written);
    }

    pub(super) async fn carried_session(&mut self, node_clients: &mut [Client]) {
        let key = self.key("s", 3, 600);
        let node = &mut node_clients[self.rng.below(node_clients.len() as u64) as usize];
        if !self.token.is_empty()
            && !matches!(
                node.request(&["CLIENT", "SESSION", "RESUME", &self.token]).await,
                CommandOutcome::Done(Value::Simple(_))
            )
        {
            return;
        }
        match self.rng.one_in(2) {
            true => self.read_in_session(node, key).await,
            false => self.write_in_session(node, key).await,
        }
        // A new connection would return an empty token.
        let token = match node.is_connected() {
            true => node.request(&["CLIENT", "SESSION", "TOKEN"]).await,
            false => CommandOutcome::Unknown,
        };
        match token {
            CommandOutcome::Done(Value::Bulk(token)) => {
                self.token = String::from_utf8_lossy(&token).into_owned()
            }
            // The session's position is lost, so start a new session.
            _ => {
                self.process.number += NEW_SESSION_OFFSET;
                self.token.clear();
            }
        }
    }

    pub(super) async fn lists(&mut self) {
        let key = self.key("l", 3, 300);
        if self.rng.one_in(2) {
            let timed = self.process.request(&read_list(&key), false).await;
            self.record(
                |histories| &mut histories.lists,
                key,
                StringsInput::Get,
                timed,
                |value| parse_string(concat_list(value)?),
            );
        } else {
            let number = self.process.number * 1_000_000 + self.iteration;
            let piece = format!("{number:0width$} ", width = ELEMENT_BYTES - 1);
            let name = if is_collection(&key) { "RPUSH" } else { "APPEND" };
            let timed = self.process.request(&[name, &key, &piece], true).await;
            // All elements have the same size, so the element count converts to a byte length.
            let unit = if name == "RPUSH" { ELEMENT_BYTES as i64 } else { 1 };
            self.record(
                |histories| &mut histories.lists,
                key,
                StringsInput::Append(piece.into()),
                timed,
                |value| match value {
                    Value::Integer(number) => parse_string(Value::Integer(number * unit)),
                    other => parse_string(other),
                },
            );
        }
    }

    /// Half of the increments carry an idempotency token and are retried until their outcome is known. Half
    /// of those that succeed are replayed much later.
    pub(super) async fn counters(&mut self) {
        if self.replays.front().is_some_and(|replay| replay.due <= tokio::time::Instant::now())
            && let Some(replay) = self.replays.pop_front()
        {
            return self.replay(replay).await;
        }
        let key = self.key("c", 3, 300);
        // Hash fields cannot be bounded.
        let key = if self.load.bounded { format!("{key}b") } else { key };
        let sum = |value: Value| integer(value).map(CounterOutput);
        if self.rng.one_in(3) {
            let timed = self.process.request(&read_counter(&key), false).await;
            return self.record(
                |histories| &mut histories.counters,
                key,
                CounterInput::Get,
                timed,
                |value| {
                    let text = optional(value.clone())?;
                    text.map_or(Ok(0), |text| text.parse()).map(CounterOutput).map_err(|_| value)
                },
            );
        }
        // Decrement as often as increment, so that the counter sometimes reaches its bound.
        let decrements = self.load.bounded && self.rng.one_in(2);
        let amount = self.rng.between(1, 9) as i64 * if decrements { -1 } else { 1 };
        let text = amount.to_string();
        let add: &[&str] =
            if is_collection(&key) { &["HINCRBY", &key, FIELD, &text] } else { &["INCRBY", &key, &text] };
        let timed = match self.load.idempotent && self.rng.one_in(2) {
            false => self.process.request(add, true).await,
            true => {
                let token = format!("{:x}.{}", self.load.seed, self.unique());
                let words = [&["IDEMPOTENT", &token], add].concat();
                let timed = self.retry_until_known(&words).await;
                if let CommandOutcome::Done(reply) = &timed.outcome
                    && self.load.durable_tokens
                    && self.replays.len() < MAX_REPLAYS
                    && self.rng.one_in(2)
                {
                    let due = tokio::time::Instant::now() + REPLAY_DELAY;
                    let words = words.iter().map(|word| (*word).to_owned()).collect();
                    self.replays.push_back(Replay { due, words, reply: reply.clone() });
                }
                timed
            }
        };
        self.record(|histories| &mut histories.counters, key, CounterInput::Add(amount), timed, sum);
    }

    /// Replays a completed idempotent write. It must return the original reply and have no effect, so it is
    /// not recorded in the history.
    async fn replay(&mut self, replay: Replay) {
        let words: Vec<&str> = replay.words.iter().map(String::as_str).collect();
        if let CommandOutcome::Done(reply) = self.process.request(&words, true).await.outcome
            && reply != replay.reply
        {
            let text = format!(
                "{} first returned {}, but its replay {} s later returned {}",
                words.join(" "),
                shown(&replay.reply),
                REPLAY_DELAY.as_secs(),
                shown(&reply)
            );
            self.load.histories.lock().impossible_replies.push(text);
        }
    }

    async fn retry_until_known(&mut self, command: &[&str]) -> TimedOutcome {
        let mut timed = self.process.request(command, true).await;
        let deadline = tokio::time::Instant::now() + RETRY_TIMEOUT;
        let mut unknown = timed.outcome == CommandOutcome::Unknown;
        while unknown && tokio::time::Instant::now() < deadline {
            let retry = self.process.request(command, true).await;
            timed.to = retry.to;
            if let CommandOutcome::Done(_) = retry.outcome {
                unknown = false;
                timed.outcome = retry.outcome;
            }
        }
        timed
    }

    pub(super) async fn transactions(&mut self) {
        let slot = self.key("t", 2, 160);
        let count = self.rng.between(1, 3) as usize;
        let mut names = super::written::NAMES;
        names.rotate_left(self.rng.below(3) as usize);
        let piece = format!("{} ", self.process.number * 1_000_000 + self.iteration);
        let read_only = self.rng.one_in(3);
        let mut steps = Vec::new();
        let mut commands: Vec<[String; 3]> = Vec::new();
        for name in &names[..count] {
            let key = super::in_slot(&self.load.prefix, &slot, name);
            if read_only || self.rng.one_in(3) {
                steps.push((Text::from(*name), StringsInput::Get));
                commands.push(["GET".into(), key, String::new()]);
            } else {
                steps.push((Text::from(*name), StringsInput::Append(piece.as_str().into())));
                commands.push(["APPEND".into(), key, piece.clone()]);
            }
        }
        let words: Vec<Vec<&str>> = commands
            .iter()
            .map(|command| command.iter().map(String::as_str).filter(|word| !word.is_empty()).collect())
            .collect();
        let writes = steps.iter().any(|(_, step)| *step != StringsInput::Get);
        let timed = self.process.transaction(&words, writes).await;
        self.record(
            |histories| &mut histories.transactions,
            slot,
            steps,
            timed,
            |value| match value {
                Value::Array(replies) => replies.into_iter().map(parse_string).collect(),
                other => Err(other),
            },
        );
    }

    /// Sets a key with a TTL, and reads it from random nodes until shortly after it expires.
    pub(super) async fn expiring(&mut self, node_clients: &mut [Client]) {
        let ttl_ms = self.rng.between(200, 1_500);
        let (key, value) = (format!("{}e:{}", self.load.prefix, self.unique()), self.unique());
        let milliseconds = ttl_ms.to_string();
        let timed = self.process.request(&["SET", &key, &value, "PX", &milliseconds], true).await;
        let (value, leeway) = (value.into(), Tolerance::default());
        let input = ExpiringInput::Set { value, lives: ttl_ms * 1_000, leeway };
        self.record(|histories| &mut histories.expiring, key.clone(), input, timed, parse_written);
        let end = tokio::time::Instant::now() + Duration::from_millis(ttl_ms + 300);
        while tokio::time::Instant::now() < end {
            let node = self.rng.below(node_clients.len() as u64) as usize;
            let timed = self.process.request_via(&mut node_clients[node], &["GET", &key], false).await;
            self.record(
                |histories| &mut histories.expiring,
                key.clone(),
                ExpiringInput::Get,
                timed,
                parse_read,
            );
            let pause = Duration::from_millis(self.rng.between(20, 120)).max(self.load.pace);
            tokio::time::sleep(pause).await;
        }
    }
}

pub(super) fn done<I, O>(
    key: String,
    process: u64,
    input: I,
    times: (u64, u64),
    output: O,
) -> Operation<I, O> {
    Operation { process, key, input, invoked_at: times.0, outcome: Outcome::Done { at: times.1, output } }
}
