//! Clients that cache counters under `CLIENT TRACKING` while others increment them. No cached value may stay
//! for long after a higher one was acknowledged, and none at all after the client's own increment.

use std::cell::RefCell;
use std::collections::BTreeMap;

use consort_resp::Value;

use super::io::{Io, Socket};
use super::{Checked, PROMPT, number_in, run_all, unexpected};
use crate::clock::{MILLISECOND, SECOND, TrueTime};
use crate::oracle::Violation;
use crate::task::Task;

const KEYS: u64 = 8;
/// Keys that a node cannot observe are invalidated once a second.
const MAX_CALM_STALENESS: TrueTime = SECOND + PROMPT;
/// A node must first notice that it is cut off, and an invalidation may wait behind a request that times out.
const MAX_STALENESS: TrueTime = 5 * SECOND;

/// When each value of each key was acknowledged.
type Writes = RefCell<BTreeMap<(String, u64), TrueTime>>;

pub async fn run(io: &Io) -> Checked {
    let writes = Writes::default();
    let mut clients: Vec<_> = (0..2).map(|_| Task::new(increment(io, &writes))).collect();
    // Further writes would often make up for the invalidations that a fault has cost.
    let is_writer = io.is_calm || io.chance(400);
    clients.extend((0..4).map(|_| Task::new(read(io, &writes, is_writer))));
    run_all(clients).await
}

/// The last keys are drawn rarely, so that no further write makes up for a missed invalidation.
fn draw_key(io: &Io) -> String {
    format!("cached{}", io.between(1, io.between(1, KEYS)))
}

async fn increment(io: &Io, writes: &Writes) -> Checked {
    let pause_ms = [1, 300, 1500][io.between(0, 2) as usize];
    while io.is_running() {
        let key = draw_key(io);
        if let Some(Value::Integer(value)) = io.connect().await.call(&format!("INCR {key}")).await {
            writes.borrow_mut().insert((key, value as u64), io.now());
        }
        io.think(pause_ms).await;
    }
    Ok(())
}

async fn read(io: &Io, writes: &Writes, is_writer: bool) -> Checked {
    while io.is_running() {
        let mut socket = io.connect().await;
        let tracking =
            if io.chance(250) { "CLIENT TRACKING ON BCAST PREFIX cached" } else { "CLIENT TRACKING ON" };
        if socket.pipeline(&["HELLO 3", tracking]).await.len() < 2 {
            continue;
        }
        let mut cache = Cache { io, socket, values: BTreeMap::new() };
        while io.is_running() && io.chance(998) && cache.listen(100 * MILLISECOND).await? {
            cache.check(writes)?;
            if !cache.fill().await? || (is_writer && io.chance(30) && !cache.write(writes).await?) {
                break;
            }
        }
    }
    Ok(())
}

struct Cache<'a> {
    io: &'a Io,
    socket: Socket<'a>,
    /// With the time of their arrival.
    values: BTreeMap<String, (u64, TrueTime)>,
}

impl Cache<'_> {
    /// Takes invalidations for up to this long. Returns whether the connection is still usable.
    async fn listen(&mut self, duration: TrueTime) -> Result<bool, Violation> {
        let until = self.io.now() + self.io.between(1, duration);
        while let Some(push) = self.socket.receive_until(until).await {
            self.invalidate(&push)?;
        }
        Ok(!self.socket.is_broken())
    }

    fn invalidate(&mut self, push: &Value) -> Checked {
        match push {
            Value::Push(parts) if parts.len() == 2 && parts[0] == Value::bulk("invalidate") => {
                match &parts[1] {
                    Value::Array(keys) => {
                        self.io.count("tracking.keys_invalidated");
                        self.values.retain(|key, _| !keys.contains(&Value::bulk(key.clone())));
                    }
                    _ => {
                        self.io.count("tracking.all_invalidated");
                        self.values.clear();
                    }
                }
            }
            _ => return Err(unexpected(push)),
        }
        Ok(())
    }

    /// Reads a key unless it is cached. Returns whether the connection is still usable.
    async fn fill(&mut self) -> Result<bool, Violation> {
        let key = format!("cached{}", self.io.between(1, KEYS));
        if self.values.contains_key(&key) {
            return Ok(true);
        }
        let get = format!("GET {key}");
        let commands = match self.io.between(0, 9) {
            0 => vec!["MULTI".into(), get, "EXEC".into()],
            1 => vec!["BLPOP nothing 0.2".into(), get],
            2 => vec!["SET uncached 1".into(), get],
            3 | 4 => vec![format!("MGET {key} {}", draw_key(self.io))],
            _ => vec![get],
        };
        self.socket.send(&commands);
        let mut replies = Vec::new();
        while replies.len() < commands.len() {
            match self.socket.receive().await {
                None => return Ok(false),
                Some(push @ Value::Push(_)) => self.invalidate(&push)?,
                Some(Value::Array(values)) => replies.extend(values.into_iter().next()),
                Some(reply) => replies.push(reply),
            }
        }
        let value = match &replies[commands.len() - 1] {
            Value::Error(_) => return Ok(true),
            Value::Null => 0,
            reply => number_in(reply)?,
        };
        self.values.insert(key, (value, self.io.now()));
        Ok(true)
    }

    /// Increments a key, which must leave the cache with the reply. Returns whether the connection is still
    /// usable.
    async fn write(&mut self, writes: &Writes) -> Result<bool, Violation> {
        let (io, key) = (self.io, draw_key(self.io));
        let mut commands = vec![format!("INCR {key}")];
        if io.chance(300) {
            commands[0] = format!("EVAL return(redis.call('INCR',KEYS[1])) 1 {key}");
        }
        commands.extend(io.chance(500).then(|| "SET uncached 1".into()));
        self.socket.send(&commands);
        let mut missing = commands.len();
        while missing > 0 {
            let (mut next, mut is_written) = (self.socket.receive().await, false);
            if next.is_none() {
                return Ok(false);
            }
            // A client handles everything that has arrived before it uses its cache.
            while let Some(value) = next {
                match value {
                    Value::Push(_) => self.invalidate(&value)?,
                    _ => missing -= 1,
                }
                if let Value::Integer(value) = value {
                    writes.borrow_mut().insert((key.clone(), value as u64), io.now());
                    io.count("check.own_writes");
                    is_written = true;
                }
                next = self.socket.receive_until(io.now()).await;
            }
            if is_written && self.values.contains_key(&key) {
                let text = format!("connection {} still caches {key} after its own write", self.socket.id);
                return Err(Violation::new("own write", text));
            }
        }
        Ok(true)
    }

    fn check(&self, writes: &Writes) -> Checked {
        let (io, writes) = (self.io, writes.borrow());
        let limit = if io.is_calm { MAX_CALM_STALENESS } else { MAX_STALENESS };
        let stalled_at = io.shared.borrow().stalled_at[self.socket.node];
        for (key, (value, read_at)) in &self.values {
            io.count("check.cached_values");
            let higher = writes.range((key.clone(), value + 1)..(key.clone(), u64::MAX));
            let Some(changed_at) = higher.map(|(_, at)| *at).min() else { continue };
            if changed_at.max(*read_at).max(stalled_at) + limit < io.now() {
                let (id, ago) = (self.socket.id, (io.now() - changed_at) / MILLISECOND);
                let text =
                    format!("connection {id} still caches {value} for {key}, which changed {ago} ms ago");
                return Err(Violation::new("tracking", text));
            }
        }
        Ok(())
    }
}
