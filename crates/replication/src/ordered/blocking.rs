//! Clients in blocking commands such as `BLPOP` and `XREAD`.
//!
//! The leader tracks them and wakes one for each new element; for a stream, it wakes all for which
//! [`consort_data::ready_waiters`] reports new entries. The client's node then retries the command as an
//! ordinary write. Safety does not depend on this module: a client woken spuriously waits again and keeps its
//! position.
//!
//! Redis serves blocked clients before it runs the pusher's next command. To match that, a pop is woken as
//! soon as the push is proposed, and the push's reply is withheld until the retry is proposed too
//! ([`Handover`]). The retry usually arrives before the push commits, so the pusher loses no time.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use consort_core::Time;
use consort_data::{Kind, Mutation, Table, View};
use consort_resp::Value;

use crate::contract::outbox::{Outbox, Requester};
use crate::model::request::{Call, Reply};

/// How long an element is kept for a woken client, which may have disconnected.
const HANDOVER_TIMEOUT: Duration = Duration::from_millis(50);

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

/// A woken list or sorted set client whose retry has not arrived.
#[derive(Debug)]
struct Handover {
    kind: Kind,
    /// The keys of its command, which identify the retry.
    keys: Vec<Bytes>,
    /// The key that has an element for it.
    key: Bytes,
    cause: Cause,
}

/// The write that woke a client, directly or through a chain of `BLMOVE`.
#[derive(Clone, Copy, Debug)]
struct Cause {
    /// Its reply is withheld.
    requester: Requester,
    until: Time,
}

impl Cause {
    fn new(requester: Requester, now: Time) -> Cause {
        Cause { requester, until: now + HANDOVER_TIMEOUT }
    }
}

#[derive(Debug, Default)]
pub(crate) struct BlockedClients {
    waiting: BTreeMap<QueuePosition, BlockedClient>,
    by_key: BTreeMap<Bytes, BTreeSet<QueuePosition>>,
    next: u64,
    handovers: Vec<Handover>,
    /// When to look at a stream again, in case the reader that was woken for its entry has disconnected.
    stream_checks: BTreeMap<Bytes, Time>,
    withheld: Vec<(Requester, Reply)>,
    /// The log index of the last retry that took an element.
    handed_over_at: u64,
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
                    self.stream_checks.remove(key);
                }
            }
        }
        Some(client)
    }

    pub fn wake_at(&self) -> Time {
        let handovers = self.handovers.iter().map(|handover| handover.cause.until);
        self.waiting
            .values()
            .map(|client| client.until)
            .chain(handovers)
            .chain(self.stream_checks.values().copied())
            .min()
            .unwrap_or(Time::NEVER)
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.handovers.is_empty() && self.withheld.is_empty()
    }

    /// Whether a pusher may have its reply while the pop that it caused is not applied.
    pub fn has_pending_pop(&self, applied: u64) -> bool {
        self.handed_over_at > applied
    }

    /// Blocks a client that has already waited for `waited`, or wakes it at once if data is available. `view`
    /// includes the pending writes.
    pub fn block(
        &mut self,
        client: BlockedClient,
        waited: Duration,
        view: &View<'_>,
        now: Time,
        outbox: &mut Outbox,
    ) {
        // A stream with a pending write is checked when that write is applied.
        let is_ready = |(index, key): (usize, &Bytes)| match client.stream_positions.get(index) {
            Some(known) => {
                view.pending.is_none_or(|pending| pending.position_of(key).is_none())
                    && consort_data::ready_waiters(view.table, key, known, 1) > 0
            }
            None => self.unclaimed(view, key, client.kind) > 0,
        };
        if client.keys.iter().enumerate().any(is_ready) {
            return outbox.answers.push((client.requester, Reply::Done(Value::Integer(1))));
        }
        let since = now.since(Time::default()).as_millis() as i64 - waited.as_millis() as i64;
        self.insert(since, client);
    }

    /// The number of elements at `key` that no woken client is coming for.
    fn unclaimed(&self, view: &View<'_>, key: &Bytes, kind: Kind) -> usize {
        let claimed = self.handovers.iter().filter(|handover| handover.kind == kind && handover.key == key);
        view.element_count(key, kind).saturating_sub(claimed.count())
    }

    /// Ends the handover for which `call` is the retry. Another client's equal command may end it instead,
    /// which then takes the element.
    fn take_handover(&mut self, call: &Call) -> Option<Handover> {
        let (Call::Command { command, arguments, .. }, false) = (call, self.handovers.is_empty()) else {
            return None;
        };
        let retry = consort_data::blocking(command.name, arguments)?;
        let is_retried = |handover: &Handover| handover.kind == retry.kind && handover.keys == retry.keys;
        Some(self.handovers.remove(self.handovers.iter().position(is_retried)?))
    }

    /// Wakes the clients that a write has made ready. `proposed` is its index and mutation, if it has one.
    pub fn on_write(
        &mut self,
        (requester, call): (Requester, &Call),
        proposed: Option<(u64, &Mutation)>,
        view: &View<'_>,
        now: Time,
        outbox: &mut Outbox,
    ) {
        let handover = self.take_handover(call);
        let cause = handover.as_ref().map_or(Cause::new(requester, now), |handover| handover.cause);
        if let Some((index, mutation)) = proposed {
            for key in self.awaited_keys(mutation) {
                self.wake_key(&key, cause, view, outbox);
            }
            if handover.is_some() {
                self.handed_over_at = index;
            }
        }
        // The retry may have failed or taken another element.
        if let Some(handover) = handover {
            self.wake_key(&handover.key, cause, view, outbox);
        }
    }

    /// Wakes the stream readers that an applied write has made ready, and the other clients if an earlier
    /// leader proposed it.
    pub fn on_applied(&mut self, mutation: &Mutation, view: &View<'_>, now: Time, outbox: &mut Outbox) {
        for key in self.awaited_keys(mutation) {
            self.wake_key(&key, Cause::new(Requester::Internal, now), view, outbox);
            self.wake_stream_readers(&key, view.table, now, outbox);
        }
    }

    fn wake_stream_readers(&mut self, key: &Bytes, table: &Table, now: Time, outbox: &mut Outbox) {
        let positions = self.by_key.get(key).into_iter().flatten().copied();
        let ready = self.ready_stream_readers(table, key, positions);
        match ready.is_empty() {
            true => self.stream_checks.remove(key),
            false => self.stream_checks.insert(key.clone(), now + HANDOVER_TIMEOUT),
        };
        for position in ready {
            if let Some(client) = self.remove(position) {
                outbox.answers.push((client.requester, Reply::Done(Value::Integer(1))));
            }
        }
    }

    fn awaited_keys(&self, mutation: &Mutation) -> BTreeSet<Bytes> {
        let mut keys = BTreeSet::new();
        for operation in mutation.operations().filter_map(Result::ok) {
            match operation.key() {
                Some(key) => keys.extend(self.by_key.get_key_value(key).map(|(key, _)| key.clone())),
                // Readers of a consumer group learn that it is gone.
                None => keys.extend(self.by_key.keys().filter(|key| operation.flushes(key)).cloned()),
            }
        }
        keys
    }

    /// Wakes a list or sorted set client for each unclaimed element.
    fn wake_key(&mut self, key: &Bytes, cause: Cause, view: &View<'_>, outbox: &mut Outbox) {
        let Some(positions) = self.by_key.get(key) else { return };
        let positions = positions.iter().copied();
        let mut ready = Vec::new();
        for kind in [Kind::List, Kind::SortedSet] {
            let waits_for = |position: &QueuePosition| {
                self.waiting.get(position).is_some_and(|client| client.kind == kind)
            };
            ready.extend(positions.clone().filter(waits_for).take(self.unclaimed(view, key, kind)));
        }
        for position in ready {
            let Some(BlockedClient { kind, keys, requester, .. }) = self.remove(position) else { continue };
            outbox.answers.push((requester, Reply::Done(Value::Integer(1))));
            self.handovers.push(Handover { kind, keys, key: key.clone(), cause });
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

    /// Ends a batch: times out handovers and clients, and withholds or releases the pushers' replies.
    pub fn finish(&mut self, view: &View<'_>, now: Time, outbox: &mut Outbox) {
        let missed: Vec<_> = self.handovers.extract_if(.., |handover| handover.cause.until <= now).collect();
        for handover in missed {
            self.wake_key(&handover.key, Cause::new(Requester::Internal, now), view, outbox);
        }
        let due: Vec<_> = self.stream_checks.extract_if(.., |_, due| *due <= now).collect();
        for (key, _) in due {
            // A stream with a pending write is checked when that write is applied.
            if view.pending.is_none_or(|pending| pending.position_of(&key).is_none()) {
                self.wake_stream_readers(&key, view.table, now, outbox);
            }
        }
        outbox.answers.append(&mut self.withheld);
        let is_cause = |(requester, _): &mut (Requester, Reply)| {
            self.handovers.iter().any(|handover| handover.cause.requester == *requester)
        };
        if !self.handovers.is_empty() {
            self.withheld.extend(outbox.answers.extract_if(.., is_cause));
        }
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
        outbox.answers.append(&mut self.withheld);
        for client in std::mem::take(self).waiting.into_values() {
            outbox.answers.push((client.requester, Reply::Done(Value::Integer(0))));
        }
    }
}

#[cfg(test)]
mod tests {
    use consort_data::{Command, Pending, Stamp};

    use super::*;
    use crate::model::request::RequestId;

    const PUSHER: u64 = 9;

    /// A leader whose writes never commit.
    #[derive(Default)]
    struct Leader {
        blocked: BlockedClients,
        table: Table,
        pending: Pending,
        outbox: Outbox,
        now: Time,
        index: u64,
    }

    fn requester(id: u64) -> Requester {
        Requester::Local { id: RequestId(id), position_group: None }
    }

    impl Leader {
        fn block(&mut self, id: u64, key: &'static str) {
            let (keys, requester) = (vec![Bytes::from(key)], requester(id));
            let client = BlockedClient {
                kind: Kind::List,
                keys,
                stream_positions: Vec::new(),
                requester,
                until: Time::NEVER,
            };
            let view = View::new(&self.table, Some(&self.pending), 0);
            self.blocked.block(client, Duration::ZERO, &view, self.now, &mut self.outbox);
        }

        fn write(&mut self, id: u64, line: &'static str) {
            let arguments: Vec<Bytes> = line.split(' ').map(Bytes::from).collect();
            let command = Command::lookup(&arguments[0]).expect("a command");
            let view = View::new(&self.table, Some(&self.pending), 0);
            let mutation = consort_data::prepare(command, &arguments, &view, &Stamp::default()).mutation;
            let call = Call::Command { command, arguments, token: None };
            self.index += 1;
            mutation.iter().for_each(|mutation| self.pending.record(self.index, mutation));
            let view = View::new(&self.table, Some(&self.pending), 0);
            let proposed = mutation.as_ref().map(|mutation| (self.index, mutation));
            self.blocked.on_write((requester(id), &call), proposed, &view, self.now, &mut self.outbox);
        }

        fn push(&mut self, line: &'static str) {
            self.write(PUSHER, line);
            self.outbox.answers.push((requester(PUSHER), Reply::Done(Value::OK)));
        }

        #[track_caller]
        fn expect_answers(&mut self, ids: &[u64]) {
            let view = View::new(&self.table, Some(&self.pending), 0);
            self.blocked.finish(&view, self.now, &mut self.outbox);
            let answered: Vec<_> = self.outbox.answers.drain(..).map(|(requester, _)| requester).collect();
            assert_eq!(answered, ids.iter().map(|id| requester(*id)).collect::<Vec<_>>());
        }
    }

    #[test]
    fn a_push_is_answered_after_a_chain_of_moves() {
        let mut leader = Leader::default();
        leader.block(1, "a");
        leader.block(2, "b");
        leader.block(3, "a");
        leader.push("RPUSH a x");
        leader.expect_answers(&[1]);
        leader.write(11, "BLMOVE a b LEFT LEFT 0");
        leader.expect_answers(&[2]);
        leader.write(12, "BLPOP b 0");
        leader.expect_answers(&[PUSHER]);
        assert!(leader.blocked.has_pending_pop(2) && !leader.blocked.has_pending_pop(3));
    }

    #[test]
    fn the_next_client_is_woken_if_a_retry_fails_or_never_comes() {
        let mut leader = Leader::default();
        (1..=3).for_each(|id| leader.block(id, "a"));
        leader.write(10, "SET string x");
        leader.push("RPUSH a x");
        leader.expect_answers(&[1]);
        leader.write(11, "BLMOVE a string LEFT LEFT 0");
        leader.expect_answers(&[2]);
        leader.now = leader.blocked.wake_at();
        leader.expect_answers(&[3, PUSHER]);
    }

    #[test]
    fn stepping_down_releases_a_withheld_reply() {
        let mut leader = Leader::default();
        leader.block(1, "a");
        leader.push("RPUSH a x");
        leader.expect_answers(&[1]);
        leader.blocked.step_down(&mut leader.outbox);
        leader.expect_answers(&[PUSHER]);
    }
}
