//! Requests that subtract more from a bounded counter than this replica's escrow. They wait for a limited
//! time while escrow is requested from peers.
//!
//! A request that clearly cannot succeed is refused immediately: the counter is too small, or the escrow is
//! on unreachable replicas. Nothing is written while a request waits, so a refused request has had no effect.
//!
//! Later requests of the same connection queue behind a waiting one; otherwise a session would not read its
//! own writes. Each connection therefore has at most one request that lacks escrow.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use consort_causal::Causal;
use consort_cluster::contract::outbox::{Outbox, Work};
use consort_cluster::model::refusal::Refusal;
use consort_cluster::model::replica_set::ReplicaSet;
use consort_cluster::model::request::{Call, Reply};
use consort_data::crdt::Change;
use consort_data::crdt::bounded::{ALL, escrow, print};
use consort_resp::ErrorCode;
use consort_types::timing::REPLICA_SILENT_AFTER;
use consort_types::{NodeId, Now, Time};

use super::Replica;

const ESCROW_TIMEOUT: Duration = Duration::from_secs(2);
const REQUEST_RETRY: Duration = Duration::from_millis(150);
/// Per counter.
const MAX_WAITING: usize = 10_000;

#[derive(Debug, Default)]
pub(super) struct EscrowWaits {
    counters: BTreeMap<Bytes, CounterWaits>,
    /// The requests queued behind them, by connection. Every connection with a waiting request has an entry.
    behind: BTreeMap<u64, Vec<Work>>,
    /// The last log index at the previous retry.
    tried_at: u64,
}

#[derive(Debug, Default)]
struct CounterWaits {
    waiting: VecDeque<Waiting>,
    requested_at: BTreeMap<NodeId, Time>,
}

#[derive(Debug)]
pub(super) struct EscrowShortfall {
    pub work: Work,
    pub key: Bytes,
    pub missing: i128,
}

#[derive(Debug)]
struct Waiting {
    work: Work,
    missing: i128,
    until: Time,
}

impl EscrowWaits {
    pub fn is_empty(&self) -> bool {
        self.counters.is_empty()
    }

    pub fn requests(&self) -> impl Iterator<Item = &Work> {
        let waiting = self.counters.values().flat_map(|counter| &counter.waiting);
        waiting.map(|waiting| &waiting.work).chain(self.behind.values().flatten())
    }

    pub fn wake_at(&self) -> Time {
        let wake_at = |counter: &CounterWaits| {
            let until = counter.waiting.iter().map(|waiting| waiting.until).min();
            let again = counter.requested_at.values().min().map(|at| *at + REQUEST_RETRY);
            until.unwrap_or(Time::NEVER).min(again.unwrap_or(Time::NEVER))
        };
        self.counters.values().map(wake_at).min().unwrap_or(Time::NEVER)
    }

    pub fn fail_pending(&mut self, outbox: &mut Outbox) {
        let counters = std::mem::take(&mut self.counters).into_values();
        let blocked = counters.flat_map(|counter| counter.waiting).map(|waiting| waiting.work);
        for work in blocked.chain(std::mem::take(&mut self.behind).into_values().flatten()) {
            let refusal = Refusal::try_again("the keyspace is no longer held here, nothing was done");
            outbox.answers.push((work.requester, Reply::Refused(refusal)));
        }
    }

    /// Queues a request behind its connection's waiting request, or returns it if there is none.
    pub fn queue(&mut self, work: Work) -> Option<Work> {
        let Some(behind) = self.behind.get_mut(&work.connection) else { return Some(work) };
        behind.push(work);
        None
    }
}

/// The node that must run the call, if it is a `BACKUP LOAD` of bounded counters. They are loaded as
/// increments, so a retry on a replica that lacks the first attempt would double them. A leaving
/// replica stays the loader, because the others may lack its writes until it has left.
pub(super) fn counter_loader(replica_set: &ReplicaSet, call: &Call, changes: &[Change]) -> Option<NodeId> {
    let is_load = matches!(call, Call::Command { command, .. } if command.name == "backup");
    if !is_load || !changes.iter().any(|change| matches!(change, Change::Add { .. })) {
        return None;
    }
    replica_set.origins().min_by_key(|(_, origin)| *origin).map(|(node, _)| node)
}

/// Whether the [loader](counter_loader) `origin` has all that its peers hold of earlier loaders' writes. A
/// replica that was removed or rebuilt may have sent its last writes to any one of them.
pub(super) fn has_earlier_loads(replica_set: &ReplicaSet, causal: &Causal, origin: u64, now: Now) -> bool {
    let has_all_of = |node| {
        let held = causal.held_by(node).filter(|_| causal.is_peer_live(node, REPLICA_SILENT_AFTER, now));
        held.is_some_and(|held| held.iter().all(|dot| dot.origin >= origin || causal.vector().covers(dot)))
    };
    let is_first = origin == 1;
    is_first || replica_set.origins().all(|(node, other)| other == origin || has_all_of(node))
}

impl Replica {
    pub(super) fn wait_for_escrow(&mut self, shortfall: EscrowShortfall, now: Now, outbox: &mut Outbox) {
        let EscrowShortfall { work, key, missing } = shortfall;
        if let Some(refusal) = self.escrow_refusal(&key, missing, now) {
            return outbox.answers.push((work.requester, Reply::Refused(refusal)));
        }
        let counter = self.escrow_waits.counters.entry(key.clone()).or_default();
        if counter.waiting.len() >= MAX_WAITING {
            let refusal = Refusal::new(
                ErrorCode::NoRights,
                format!(
                    "{MAX_WAITING} requests are already waiting for escrow of this counter, nothing was \
                     written"
                ),
            );
            return outbox.answers.push((work.requester, Reply::Refused(refusal)));
        }
        let until = work.deadline.min(now.time + ESCROW_TIMEOUT);
        self.escrow_waits.behind.entry(work.connection).or_default();
        counter.waiting.push_back(Waiting { work, missing, until });
        self.request_missing_escrow(&key, now);
    }

    fn escrow_refusal(&self, key: &Bytes, missing: i128, now: Now) -> Option<Refusal> {
        let causal = self.causal.as_ref()?;
        let reached = causal.escrow_holders(key, REPLICA_SILENT_AFTER, now);
        let all = escrow(key, causal.table());
        let others =
            all.iter().filter(|(origin, share)| Some(*origin) != self.membership.origin() && *share > 0);
        let held = others.fold(0i128, |sum, (_, share)| sum.saturating_add(*share));
        let in_reach = reached.iter().fold(0i128, |sum, (_, share)| sum.saturating_add(*share));
        if missing != ALL && missing > held {
            let value = all.iter().fold(0i128, |sum, (_, share)| sum.saturating_add(*share));
            return Some(Refusal::new(
                ErrorCode::OutOfBounds,
                format!("the counter is {} and would fall below 0; nothing was written", print(value)),
            ));
        }
        let needed = missing.min(held);
        (needed > in_reach).then(|| {
            Refusal::new(
                ErrorCode::NoRights,
                format!(
                    "{} of the counter is in the escrow of unreachable replicas; nothing was written",
                    print(held.saturating_sub(in_reach))
                ),
            )
        })
    }

    /// Requests from peers the escrow that all of a counter's waiting requests lack.
    fn request_missing_escrow(&mut self, key: &Bytes, now: Now) {
        let (Some(causal), Some(counter)) = (&mut self.causal, self.escrow_waits.counters.get_mut(key))
        else {
            return;
        };
        // A peer with no escrow left is not asked again, so it must not keep a timer.
        counter.requested_at.retain(|_, at| *at + REQUEST_RETRY > now.time);
        let waiting = counter.waiting.iter();
        let mut missing = waiting.fold(0i128, |sum, waiting| sum.saturating_add(waiting.missing));
        for (node, share) in causal.escrow_holders(key, REPLICA_SILENT_AFTER, now) {
            if missing <= 0 {
                break;
            }
            if let Entry::Vacant(first) = counter.requested_at.entry(node) {
                first.insert(now.time);
                causal.request_escrow(node, key.clone(), missing);
            }
            missing = missing.saturating_sub(share);
        }
    }

    /// Retries the waiting requests if any mutation has arrived, and refuses those that have timed out.
    pub(super) fn retry_escrow_waits(&mut self, now: Now, outbox: &mut Outbox) {
        if self.escrow_waits.is_empty() {
            return;
        }
        let last = self.causal.as_ref().map_or(0, Causal::last_index);
        let has_new_mutations = last != self.escrow_waits.tried_at;
        let keys: Vec<Bytes> = self.escrow_waits.counters.keys().cloned().collect();
        for key in keys {
            if has_new_mutations {
                self.retry_counter(&key, now, outbox);
            }
            let Some(counter) = self.escrow_waits.counters.get_mut(&key) else { continue };
            counter.waiting.retain(|waiting| {
                let keeps_waiting = waiting.until > now.time;
                if !keeps_waiting {
                    let refusal = Refusal::new(
                        ErrorCode::NoRights,
                        "other replicas did not transfer their escrow for the counter in time; nothing was \
                         written",
                    );
                    outbox.answers.push((waiting.work.requester, Reply::Refused(refusal)));
                }
                keeps_waiting
            });
            match counter.waiting.is_empty() {
                true => {
                    self.escrow_waits.counters.remove(&key);
                }
                false => self.request_missing_escrow(&key, now),
            }
        }
        self.escrow_waits.tried_at = self.causal.as_ref().map_or(0, Causal::last_index);
        self.resume_connections(now, outbox);
    }

    /// Resumes the connections that no longer have a request waiting for escrow.
    fn resume_connections(&mut self, now: Now, outbox: &mut Outbox) {
        let EscrowWaits { counters, behind, .. } = &mut self.escrow_waits;
        let waiting = counters.values().flat_map(|counter| &counter.waiting);
        let waiting: BTreeSet<u64> = waiting.map(|waiting| waiting.work.connection).collect();
        let ready: Vec<Work> = behind
            .extract_if(.., |connection, _| !waiting.contains(connection))
            .flat_map(|(_, works)| works)
            .collect();
        // One of these may lack escrow again, in which case the rest queue behind it.
        ready.into_iter().for_each(|work| self.run(work, now, outbox));
    }

    fn retry_counter(&mut self, key: &Bytes, now: Now, outbox: &mut Outbox) {
        while let Some(counter) = self.escrow_waits.counters.get_mut(key) {
            let Some(waiting) = counter.waiting.pop_front() else { return };
            let Waiting { work, until, .. } = waiting;
            let Some(EscrowShortfall { work, key: lacking_key, missing }) = self.try_write(work, now, outbox)
            else {
                continue;
            };
            match self.escrow_refusal(&lacking_key, missing, now) {
                Some(refusal) => outbox.answers.push((work.requester, Reply::Refused(refusal))),
                // It may now lack escrow for a different counter.
                None => {
                    let counter = self.escrow_waits.counters.entry(lacking_key.clone()).or_default();
                    counter.waiting.push_front(Waiting { work, missing, until });
                    if lacking_key == *key {
                        return;
                    }
                }
            }
        }
    }
}
