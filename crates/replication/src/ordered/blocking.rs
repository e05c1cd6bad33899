//! Clients in blocking commands such as `BLPOP` and `XREAD`.
//!
//! The leader tracks them and wakes one for each new element; for a stream, it wakes all for which
//! [`consort_data::ready_waiters`] reports new entries. The client's node then retries the command as an
//! ordinary write. Safety does not depend on this module: a client woken spuriously waits again and keeps its
//! position.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use consort_core::Time;
use consort_data::{Kind, Mutation, Pending, Table, ValueRef};
use consort_resp::Value;

use crate::contract::outbox::{Outbox, Requester};
use crate::model::request::Reply;

#[derive(Debug)]
pub(crate) struct BlockedClient {
    pub kind: Kind,
    pub keys: Vec<Bytes>,
    /// For streams: the client's position in each.
    pub stream_positions: Vec<Bytes>,
    pub requester: Requester,
    pub until: Time,
}

/// A client's position in the queue: when it started waiting, in milliseconds on this node's clock, then
/// arrival order. The time is negative if it was waiting elsewhere before this node started.
type QueuePosition = (i64, u64);

#[derive(Debug, Default)]
pub(crate) struct BlockedClients {
    waiting: BTreeMap<QueuePosition, BlockedClient>,
    by_key: BTreeMap<Bytes, BTreeSet<QueuePosition>>,
    next: u64,
}

impl BlockedClients {
    fn insert(&mut self, since: i64, client: BlockedClient) {
        let position = (since, self.next);
        self.next += 1;
        for key in &client.keys {
            self.by_key.entry(key.clone()).or_default().insert(position);
        }
        self.waiting.insert(position, client);
    }

    fn remove(&mut self, position: QueuePosition) -> Option<BlockedClient> {
        let client = self.waiting.remove(&position)?;
        for key in &client.keys {
            if let Some(positions) = self.by_key.get_mut(key) {
                positions.remove(&position);
                if positions.is_empty() {
                    self.by_key.remove(key);
                }
            }
        }
        Some(client)
    }

    pub fn wake_at(&self) -> Time {
        self.waiting.values().map(|client| client.until).min().unwrap_or(Time::NEVER)
    }

    /// Blocks a client that has already waited for `waited`, or wakes it at once if data is available.
    pub fn block(
        &mut self,
        client: BlockedClient,
        waited: Duration,
        table: &Table,
        pending: &Pending,
        now: Time,
        outbox: &mut Outbox,
    ) {
        // A key with a pending write is checked when that write is applied.
        let is_ready = |(index, key): (usize, &Bytes)| {
            pending.position_of(key).is_none()
                && match client.stream_positions.get(index) {
                    Some(known) => consort_data::ready_waiters(table, key, known, 1) > 0,
                    None => elements_in(table, key, client.kind) > 0,
                }
        };
        if client.keys.iter().enumerate().any(is_ready) {
            return outbox.answers.push((client.requester, Reply::Done(Value::Integer(1))));
        }
        let since = now.since(Time::default()).as_millis() as i64 - waited.as_millis() as i64;
        self.insert(since, client);
    }

    pub fn wake(&mut self, mutation: &Mutation, table: &Table, is_leader: bool, outbox: &mut Outbox) {
        if self.waiting.is_empty() || !is_leader {
            return;
        }
        let mut keys: BTreeSet<Bytes> = BTreeSet::new();
        for operation in mutation.operations().filter_map(Result::ok) {
            match operation.key() {
                Some(key) => keys.extend(self.by_key.get_key_value(key).map(|(key, _)| key.clone())),
                // Readers of a consumer group learn that it is gone.
                None => keys.extend(self.by_key.keys().filter(|key| operation.flushes(key)).cloned()),
            }
        }
        for key in keys {
            let positions = self.by_key.get(&key).into_iter().flatten().copied();
            let mut ready = Vec::new();
            for kind in [Kind::List, Kind::SortedSet] {
                let waits_for = |position: &QueuePosition| {
                    self.waiting.get(position).is_some_and(|client| client.kind == kind)
                };
                ready.extend(positions.clone().filter(waits_for).take(elements_in(table, &key, kind)));
            }
            ready.extend(self.ready_stream_readers(table, &key, positions));
            for position in ready {
                if let Some(client) = self.remove(position) {
                    outbox.answers.push((client.requester, Reply::Done(Value::Integer(1))));
                }
            }
        }
    }

    fn ready_stream_readers(
        &self,
        table: &Table,
        key: &Bytes,
        positions: impl Iterator<Item = QueuePosition> + Clone,
    ) -> Vec<QueuePosition> {
        let known = |position: &QueuePosition| {
            let client = self.waiting.get(position)?;
            client.stream_positions.get(client.keys.iter().position(|other| other == key)?)
        };
        let limit = positions.clone().count();
        // Clients at the same position share the new entries.
        let mut left: BTreeMap<&Bytes, usize> = BTreeMap::new();
        let may_find = |position: &QueuePosition| {
            let Some(known) = known(position) else { return false };
            let left =
                left.entry(known).or_insert_with(|| consort_data::ready_waiters(table, key, known, limit));
            let may_find = *left > 0;
            *left -= usize::from(may_find);
            may_find
        };
        positions.filter(may_find).collect()
    }

    pub fn time_out(&mut self, now: Time, outbox: &mut Outbox) {
        let is_over = |(_, client): &(&QueuePosition, &BlockedClient)| client.until <= now;
        let over: Vec<QueuePosition> =
            self.waiting.iter().filter(is_over).map(|(position, _)| *position).collect();
        for position in over {
            if let Some(client) = self.remove(position) {
                outbox.answers.push((client.requester, Reply::Done(Value::Integer(0))));
            }
        }
    }

    /// Releases all blocked clients, so that they retry elsewhere.
    pub fn step_down(&mut self, outbox: &mut Outbox) {
        for client in std::mem::take(self).waiting.into_values() {
            outbox.answers.push((client.requester, Reply::Done(Value::Integer(0))));
        }
    }
}

/// The number of elements at `key`, or 0 if it is not of this kind.
fn elements_in(table: &Table, key: &[u8], kind: Kind) -> usize {
    match table.get(key).map(|entry| entry.value) {
        Some(ValueRef::Collection(collection)) if collection.kind == kind => collection.len(),
        _ => 0,
    }
}
