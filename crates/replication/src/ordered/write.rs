//! Writes at the leader: prepare, propose, remember whom to answer.

use bytes::Bytes;
use consort_core::{Now, Time, Watch};
use consort_data::events::Happened;
use consort_data::{Mutation, Prepared, Stamp, View, events};
use consort_raft::ProposeRefused;
use consort_raft::group::Acknowledgement;
use consort_resp::Value;

use super::payload::Payload;
use super::read::Waiting;
use super::{Replica, TOKEN_BYTES};
use crate::contract::outbox::{Outbox, Requester, Work, only_looks};
use crate::contract::wire::call::{decode_value, encode_value};
use crate::model::consistency::Seen;
use crate::model::placement::Placement;
use crate::model::request::{Call, Reply};

const DISK_FULL: &str = "DISKFULL the disk of the partition's leader is full, nothing was written";

/// A write that stands in the log and is not settled.
#[derive(Debug)]
pub(crate) struct Proposal {
    pub index: u64,
    pub term: u64,
    /// `None`: nobody waits (any more).
    pub requester: Option<Requester>,
    pub deadline: Time,
    pub reply: Value,
    /// It is answered once it is held by so many.
    pub demand: Option<Acknowledgement>,
    /// What is to be told once it is stable.
    pub happened: Vec<Happened>,
}

impl Replica {
    /// Takes a write.
    pub(super) fn write(&mut self, work: Work, now: Now, outbox: &mut Outbox) {
        let is_deposed =
            matches!(&work.wishes.seen, Some(Seen::Log { term, .. }) if *term > self.raft.term());
        if is_deposed && self.raft.is_appointed() {
            // Whoever asks knows of a later primary.
            outbox.elsewhere.push((self.partition, work, None));
        } else if !self.parked.is_empty() {
            self.parked.push(work);
        } else if !self.raft.is_leader() {
            outbox.elsewhere.push((self.partition, work, self.raft.leader()));
        } else if !self.is_serving() || self.has_to_wait(now) {
            self.parked.push(work);
        } else if let Some(work) = self.answer_known_token(work, now, outbox) {
            self.prepare_and_propose(work, now, outbox);
        }
    }

    /// A token that was seen before is answered as it was then; one that is under way is waited for.
    fn answer_known_token(&mut self, work: Work, now: Now, outbox: &mut Outbox) -> Option<Work> {
        let Call::Command { token: Some(token), .. } = &work.call else { return Some(work) };
        if token.is_empty() || token.len() > TOKEN_BYTES {
            let text = format!("ERR an idempotency token has 1 to {TOKEN_BYTES} bytes");
            outbox.answers.push((work.requester, Reply::Refused(text)));
            return None;
        }
        if let Some(reply) = self.tokens.reply(token) {
            match known_reply(reply) {
                // A new primary has what was under way, perhaps with fewer than it takes.
                Reply::Done(_) if self.raft.may_acknowledge().is_err() => {
                    let text =
                        "the write with this token is done, and held by fewer than the keyspace asks for";
                    outbox.answers.push((work.requester, Reply::Unknown(text.into())));
                }
                // Somebody else may be primary by now and not have that write.
                Reply::Done(reply) if self.raft.is_appointed() && work.wishes.demand.is_none() => {
                    self.confirm(work, reply, 0, now, outbox);
                }
                Reply::Done(reply) => self.answer_retry(work, reply, outbox),
                unknown => outbox.answers.push((work.requester, unknown)),
            }
            return None;
        }
        if let Some(&index) = self.pending_tokens.get(token) {
            let place = self.proposals.partition_point(|proposal| proposal.index < index);
            let reply = self.proposals[place].reply.clone();
            self.wait_applied(Waiting::for_proposal(work, reply, index));
            return None;
        }
        Some(work)
    }

    /// The write is applied: its client may ask for more copies than there are, or than it did before.
    pub(super) fn answer_retry(&mut self, work: Work, reply: Value, outbox: &mut Outbox) {
        let Some(demand) = work.wishes.demand else {
            return outbox.answers.push((work.requester, Reply::Done(reply)));
        };
        // Who has all that is applied here has that write.
        let held = (self.applied, self.applied_term);
        self.answer_write(held, Some(demand), (work.requester, work.deadline), reply, outbox);
        self.raft.hurry();
    }

    /// Why nothing can be written now, if so.
    fn refusal(&self, demand: Option<Acknowledgement>) -> Option<String> {
        if self.disk_full {
            return Some(DISK_FULL.into());
        }
        if self.has_too_much_to_undo() {
            let text = "NOREPLICAS the replicas in sync are behind and do not catch up, and to keep more of what a failover would have to take back takes too much memory; nothing was written";
            return Some(text.into());
        }
        self.refuse_demand(demand?)
    }

    fn prepare_and_propose(&mut self, work: Work, now: Now, outbox: &mut Outbox) {
        let only_looks = only_looks(&work.call);
        if let Some(refusal) = self.refusal(work.wishes.demand).filter(|_| !only_looks) {
            return outbox.answers.push((work.requester, Reply::Refused(refusal)));
        }
        let mut stamp = self.stamp(now);
        let mut prepared = self.prepare(&work.call, &stamp, &outbox.homes, now);
        if let Some(deleted) = prepared.mutation.as_ref().filter(|_| only_looks && !self.may_delete()) {
            // As in `look_at`.
            let keys = deleted.operations().filter_map(Result::ok).filter_map(|operation| operation.key());
            stamp.time_ms = self.before_any_ended(keys);
            prepared = self.prepare(&work.call, &stamp, &outbox.homes, now);
        }
        let token = match &work.call {
            Call::Command { token, .. } => token.clone(),
            _ => None,
        };
        if prepared.mutation.is_none() && token.is_none() {
            // Nothing changes, so nothing need be logged; but what it says must be as certain as a read.
            let minimum = if self.pending.is_empty() { 0 } else { self.raft.last_index() };
            return self.confirm(work, prepared.reply, minimum, now, outbox);
        }
        self.propose(work, prepared, token, stamp.time_ms, now, outbox);
    }

    fn prepare(&self, call: &Call, stamp: &Stamp, placement: &Placement, now: Now) -> Prepared {
        let homes = self.certain_homes(placement);
        let mut view = View::new(&self.table, Some(&self.pending), stamp.time_ms);
        (view.ahead_ms, view.homes) = (self.clock.ahead_ms(now), &homes);
        match call {
            Call::Command { command, arguments, .. } => {
                consort_data::prepare(command, arguments, &view, stamp)
            }
            Call::Transaction { commands, watches } => {
                let is_unchanged = |watch: &Watch| {
                    let print = consort_data::fingerprint(&watch.key, &view);
                    // Changes of the catalogue, and lost writes that are done again, ask for the value alone.
                    [print, print ^ self.watched.mark(&watch.key, u64::MAX)].contains(&watch.fingerprint)
                };
                match watches.iter().all(is_unchanged) {
                    true => consort_data::prepare_transaction(commands, &[], &view, stamp),
                    false => Prepared::nothing(Value::NullArray),
                }
            }
            Call::Fingerprint { .. }
            | Call::Admin(_)
            | Call::Demanding { .. }
            | Call::Quorum { .. }
            | Call::At { .. }
            | Call::After { .. } => {
                unreachable!("not a write")
            }
        }
    }

    /// Another seed for each command, reads included.
    pub(super) fn next_seed(&mut self) -> u64 {
        self.seed = self.seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        self.seed ^ (self.seed >> 31)
    }

    pub(super) fn stamp(&mut self, now: Now) -> Stamp {
        let time_ms = self.clock_ms(now);
        let sequence = self.raft.last_index() + 1;
        Stamp {
            time_ms,
            logical: 0,
            origin: self.options.node.0,
            sequence,
            seed: self.next_seed(),
            tells: self.options.telling.wanted(),
        }
    }

    /// Proposes what `work` leads to; the reply is for when it is committed.
    pub(super) fn propose(
        &mut self,
        work: Work,
        Prepared { reply, mutation, happened }: Prepared,
        token: Option<Bytes>,
        time_ms: u64,
        now: Now,
        outbox: &mut Outbox,
    ) {
        let kept = token.clone().map(|token| (token, encode_value(&reply)));
        let payload = Payload { time_ms, token: kept, mutation, division: None };
        let (bytes, mutation) = payload.encode_into(&mut self.payloads);
        if bytes.len() > self.options.max_payload_bytes {
            let most = self.options.max_payload_bytes;
            let text = format!(
                "ERR the write takes {} bytes in the log, and {most} is the most, nothing was done",
                bytes.len()
            );
            return outbox.answers.push((work.requester, Reply::Refused(text)));
        }
        match self.raft.propose(bytes, now.time) {
            Ok(index) => {
                outbox.writers.push(work.origin);
                if let Some(mutation) = &mutation {
                    self.note_proposed(index, mutation);
                }
                if let Some(token) = token {
                    self.pending_tokens.insert(token, index);
                }
                // Replies that later entries are prepared against must not run behind the clock of this one.
                self.clock.saw(time_ms, now.time);
                let (requester, deadline, demand) = (Some(work.requester), work.deadline, work.wishes.demand);
                if demand.is_some() {
                    self.raft.hurry();
                }
                self.proposals.push_back(Proposal {
                    index,
                    term: self.raft.term(),
                    requester,
                    deadline,
                    reply,
                    demand,
                    happened,
                });
            }
            Err(ProposeRefused::NotLeader(leader)) => outbox.elsewhere.push((self.partition, work, leader)),
            Err(ProposeRefused::DiskFull) => {
                outbox.answers.push((work.requester, Reply::Refused(DISK_FULL.into())));
            }
            Err(ProposeRefused::NotInSync { have, need }) => {
                let text = format!(
                    "NOREPLICAS {have} replicas are in sync, the primary among them, and the keyspace asks for {need}; nothing was written"
                );
                outbox.answers.push((work.requester, Reply::Refused(text)));
            }
            Err(ProposeRefused::Lagging { bytes }) => {
                let text = format!(
                    "NOREPLICAS the replicas in sync are {bytes} bytes behind and do not catch up; nothing was written"
                );
                outbox.answers.push((work.requester, Reply::Refused(text)));
            }
            // Leadership is on its way to another node: the request follows it.
            Err(_) => outbox.elsewhere.push((self.partition, work, None)),
        }
    }

    /// Proposes a mutation that no client asked for (expiry). Nothing happens if it cannot be.
    pub(super) fn propose_own(&mut self, mutation: Mutation, now: Now) {
        let time_ms = self.clock_ms(now);
        self.clock.saw(time_ms, now.time);
        let happened = self.expired_by(&mutation);
        let payload = Payload { time_ms, token: None, mutation: Some(mutation), division: None };
        let (bytes, mutation) = payload.encode_into(&mut self.payloads);
        if let Ok(index) = self.raft.propose(bytes, now.time)
            && let Some(mutation) = &mutation
        {
            self.note_proposed(index, mutation);
            if !happened.is_empty() {
                self.proposals.push_back(Proposal {
                    index,
                    term: self.raft.term(),
                    requester: None,
                    deadline: Time::NEVER,
                    reply: Value::Null,
                    demand: None,
                    happened,
                });
            }
        }
    }

    /// What is to be told of a mutation that deletes keys which have ended.
    pub(super) fn expired_by(&self, mutation: &Mutation) -> Vec<Happened> {
        let keys = mutation.operations().filter_map(Result::ok).filter_map(|operation| operation.key());
        events::expired(keys, self.options.telling.wanted())
    }

    /// What is prepared from now on is prepared over it.
    fn note_proposed(&mut self, index: u64, mutation: &Mutation) {
        self.pending.record(index, mutation);
        self.watched.note(index, mutation);
        self.note_taken_away(index, mutation);
    }

    /// Can it be written that a key's time has come?
    pub(super) fn may_delete(&self) -> bool {
        !self.disk_full && self.raft.may_acknowledge().is_ok()
    }

    /// Keys whose time has come are deleted through the log, so that every replica agrees on when they went.
    pub(super) fn expire_due(&mut self, now: Now) {
        const MOST_AT_ONCE: usize = 512;
        let clock_ms = self.clock_ms(now);
        #[cfg(any(test, feature = "planted-bugs"))]
        if self.raft.has_bug(consort_raft::Bug::ExpiryByFollower) && !self.raft.is_leader() {
            let expired = self.table.expired(now.wall_ms, MOST_AT_ONCE);
            if let Some(mutation) = (consort_data::Answer { reply: Value::Null, expired }).expire() {
                self.table.apply(&mutation).expect("an own mutation is well formed");
            }
        }
        let is_due = self.may_delete() && self.table.next_expiry_ms().is_some_and(|at| at <= clock_ms);
        if !is_due || !self.is_serving() || self.has_to_wait(now) {
            return;
        }
        let mut expired = self.table.expired(clock_ms, MOST_AT_ONCE);
        expired.retain(|key| self.pending.position_of(key).is_none());
        if let Some(mutation) = (consort_data::Answer { reply: Value::Null, expired }).expire() {
            self.propose_own(mutation, now);
        }
    }
}

fn known_reply(reply: &Bytes) -> Reply {
    match decode_value(reply) {
        Some(value) => Reply::Done(value),
        None => Reply::Unknown("the write with this token was done, its reply is not kept any more".into()),
    }
}
