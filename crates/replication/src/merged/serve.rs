//! Requests of clients.
//!
//! A write is prepared over the state as it is, applied, and answered once it is durable here, or held by as many as its client asks for
//! (`CLIENT ACK`). A read looks at the state at once; its answer waits until all that is said about its keys is durable, so that what
//! somebody has seen is not gone after a crash.
//!
//! A key that has ended is hidden everywhere at that moment. It is taken away by the replica that decided last when it ends, once, and by
//! others only if that one does not for a while.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use consort_core::{Now, Time};
use consort_data::crdt::bounded::Unbounded;
use consort_data::crdt::{Change, Dot, VersionVector, bounded};
use consort_data::events::{Happened, Wanted};
use consort_data::{Answer, Stamp, View, crdt, events};
use consort_raft::group::Acknowledgement;
use consort_resp::Value;

use super::Replica;
use super::escrow::Lacking;
use crate::contract::Output;
use crate::contract::event::Event;
use crate::contract::outbox::{Outbox, Requester, Wishes, Work};
use crate::model::consistency::{Consistency, Seen};
use crate::model::replica_set::Level;
use crate::model::request::{Admin, Call, Reply};

/// How long the answer to what was seen waits for the disk.
const SEEN_WAITS: Duration = Duration::from_secs(10);
/// How often answers past their deadline are looked for.
const SWEEP_INTERVAL: Duration = Duration::from_millis(100);
/// A node that has passed a request on gives it up at its deadline, and cannot say what was lacking: it is told so long before that.
const TOLD_AHEAD: Duration = Duration::from_millis(500);
/// With more changes than this counters are not waited for to which others have rights.
const MOST_AT_ONCE: usize = 64;
pub(super) const DISK_FULL: &str = "DISKFULL the disk of this replica is full, nothing was written";

/// What waits to be answered.
#[derive(Debug, Default)]
pub(super) struct Answers {
    /// Until the entry of that number is durable.
    durable: BTreeMap<u64, Vec<Waiting>>,
    /// Until enough others hold it.
    held_back: Vec<(Dot, Holders, Waiting)>,
    waits: Vec<Waits>,
    /// Requests of sessions that have seen more than what is here.
    parked: Vec<(VersionVector, Work)>,
    next_sweep: Option<Time>,
    /// What is to be told once the entry of that number is durable, in their order.
    happened: VecDeque<(u64, Vec<Happened>)>,
}

#[derive(Debug)]
struct Waiting {
    requester: Requester,
    reply: Value,
    deadline: Time,
    /// What was written, and by how many it is to be held.
    written: Option<(Dot, Holders)>,
}

/// By whom a write is to be held before it is acknowledged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Holders {
    /// As the client asks for.
    demand: Option<Acknowledgement>,
    /// As the keyspace says, if it is for the keyspace to say.
    level: Option<Level>,
}

impl Holders {
    /// Are there any but the replica that wrote it?
    fn are_others(self, others: usize) -> bool {
        self.demand.is_some_and(|demand| demand.copies(others) > 0) || self.level.is_some()
    }
}

/// A `WAIT`.
#[derive(Debug)]
struct Waits {
    /// All that its session has written is among these mutations.
    written: VersionVector,
    copies: u32,
    durably: bool,
    requester: Requester,
    until: Time,
}

/// Writes of an origin that are to be held by the same ones, and the last of them that is.
struct Held {
    holders: Holders,
    last: Dot,
}

impl Held {
    fn includes(&self, dot: Dot, holders: Holders) -> bool {
        self.holders == holders && self.last.origin == dot.origin && dot.counter <= self.last.counter
    }
}

/// Whoever holds a write holds all before it of its origin. So of those that wait in order a few need to be looked at, of many in a pipeline.
fn last_held(waiting: &[(Dot, Holders, Waiting)], is_held: impl Fn(Dot, Holders) -> bool) -> Vec<Held> {
    let mut alike: BTreeMap<(u64, Holders), Vec<Dot>> = BTreeMap::new();
    for (dot, holders, _) in waiting {
        alike.entry((dot.origin, *holders)).or_default().push(*dot);
    }
    let last = |((_, holders), dots): ((u64, Holders), Vec<Dot>)| {
        let held = dots.partition_point(|dot| is_held(*dot, holders));
        let last = *dots.get(held.checked_sub(1)?)?;
        Some(Held { holders, last })
    };
    alike.into_iter().filter_map(last).collect()
}

impl Answers {
    pub fn is_empty(&self) -> bool {
        self.durable.is_empty()
            && self.held_back.is_empty()
            && self.waits.is_empty()
            && self.parked.is_empty()
    }

    pub fn wake_at(&self) -> Time {
        self.next_sweep.unwrap_or(Time::NEVER)
    }

    fn wait(&mut self, index: u64, waiting: Waiting, now: Now) {
        self.durable.entry(index).or_default().push(waiting);
        self.next_sweep.get_or_insert(now.time + SWEEP_INTERVAL);
    }

    /// To be told once that entry is durable.
    pub fn tell(&mut self, index: u64, happened: Vec<Happened>) {
        if !happened.is_empty() {
            self.happened.push_back((index, happened));
        }
    }

    /// Nobody will answer any more.
    pub fn give_up(&mut self, outbox: &mut Outbox) {
        let durable = std::mem::take(&mut self.durable).into_values().flatten();
        let held_back = std::mem::take(&mut self.held_back).into_iter().map(|(.., waiting)| waiting);
        for waiting in durable.chain(held_back) {
            let reply = match waiting.written {
                Some(_) => Reply::Unknown("the keyspace was dropped, or is no longer held here".into()),
                None => Reply::Refused("TRYAGAIN the keyspace is no longer held here".into()),
            };
            outbox.answers.push((waiting.requester, reply));
        }
        for wait in self.waits.drain(..) {
            outbox.answers.push((wait.requester, Reply::Done(Value::Integer(0))));
        }
        for (_, work) in self.parked.drain(..) {
            outbox.answers.push((work.requester, behind()));
        }
    }
}

fn behind() -> Reply {
    let text = "TRYAGAIN the replica that was asked has not yet what the session has seen, nothing was done";
    Reply::Refused(text.into())
}

/// Is it of no use any more to wait for what its session has seen?
fn is_given_up(work: &Work, now: Now) -> bool {
    // Of a read with a bound the other node can say itself what is so.
    let has_bound = matches!(work.wishes.consistency, Some(Consistency::Bounded(_)));
    let is_told_ahead = matches!(work.requester, Requester::Remote { .. }) && !has_bound;
    work.deadline <= now.time + if is_told_ahead { TOLD_AHEAD } else { Duration::ZERO }
}

/// What is written as one mutation each: all of it, but for a flush, which names every key. That is no atomic step anyway.
fn parts_of(call: &Call, changes: Vec<Change>, most_bytes: usize) -> Vec<Vec<Change>> {
    /// What a change takes beside its names, at the most.
    const FIXED: usize = 16;
    let is_flush =
        matches!(call, Call::Command { command, .. } if ["flushall", "flushdb"].contains(&command.name));
    let weight = |change: &Change| FIXED + change.weight();
    if !is_flush || changes.iter().any(|change| weight(change) > most_bytes) {
        return vec![changes];
    }
    let (mut parts, mut bytes) = (vec![Vec::new()], 0);
    for change in changes {
        bytes += weight(&change);
        if bytes > most_bytes {
            parts.push(Vec::new());
            bytes = weight(&change);
        }
        parts.last_mut().expect("there is one").push(change);
    }
    parts
}

/// Nothing was written.
pub(super) fn refuse(work: Work, text: impl Into<String>, outbox: &mut Outbox) -> Option<Lacking> {
    outbox.answers.push((work.requester, Reply::Refused(text.into())));
    None
}

impl Replica {
    /// Takes a request; the caller has seen to it that this replica serves.
    pub fn handle(&mut self, work: Work, now: Now, outbox: &mut Outbox) {
        match self.in_force() {
            Some(options) if !matches!(work.call, Call::Admin(_)) => {
                self.handle_leaderless(options, work, now, outbox);
            }
            _ => self.run(work, now, outbox),
        }
    }

    /// Carries a request out.
    pub(super) fn run(&mut self, work: Work, now: Now, outbox: &mut Outbox) {
        let Some(work) = self.short.queue(work) else { return };
        if let Call::Admin(Admin::Wait { copies, milliseconds, durably, .. }) = work.call {
            let until = now.time + Duration::from_millis(u64::from(milliseconds));
            return self.wait_for_copies(work, (copies, durably), until, now, outbox);
        }
        if work.wishes.seen.is_some() {
            return self.after(work, now, outbox);
        }
        match &work.call {
            Call::Command { command, .. } if command.is_read() => self.read(work, now, outbox),
            Call::Fingerprint { .. } => self.read(work, now, outbox),
            Call::Command { token: Some(_), .. } => {
                let text = "ERR a keyspace whose replicas all take writes remembers no idempotency tokens: another replica would not know them";
                outbox.answers.push((work.requester, Reply::Refused(text.into())));
            }
            Call::Command { .. } | Call::Transaction { .. } => self.write(work, now, outbox),
            Call::Admin(admin) => {
                let admin = admin.clone();
                self.admin(work.requester, &admin, now, outbox);
            }
            Call::Demanding { .. } | Call::Quorum { .. } | Call::At { .. } | Call::After { .. } => {
                unreachable!("the shard takes wishes apart")
            }
        }
    }

    /// A request of a session that has seen something, perhaps elsewhere: at once, or when that has come.
    fn after(&mut self, mut work: Work, now: Now, outbox: &mut Outbox) {
        let Some(Seen::Vector(vector)) = work.wishes.seen.take() else {
            let text = "ERR the session token is of another keyspace, nothing was done";
            return outbox.answers.push((work.requester, Reply::Refused(text.into())));
        };
        // Nothing overtakes what waits.
        match self.answers.parked.is_empty() && self.has_all_there_is_of(&vector, now) {
            true => self.run(work, now, outbox),
            false => {
                self.answers.parked.push((*vector, work));
                self.answers.next_sweep.get_or_insert(now.time + SWEEP_INTERVAL);
            }
        }
    }

    /// Is what a session has seen here, but for what was lost with the disk of a replica that has no seat any more?
    fn has_all_there_is_of(&self, seen: &VersionVector, now: Now) -> bool {
        // A node that has restarted may know only an old catalogue for a while, and origins are numbered in turn.
        let is_gone = |origin: u64| {
            origin <= self.primaries.origins && self.primaries.members().all(|(_, other)| other != origin)
        };
        self.causal.as_ref().is_some_and(|causal| causal.has_all_there_is_of(seen, is_gone, now))
    }

    /// `WAIT`: a session at this node has written here, up to the last write at the most. One at another node may have written through any
    /// replica: its writes are among what it has seen, and if nothing is known of that, nobody is known to hold them.
    fn wait_for_copies(
        &mut self,
        Work { requester, wishes, .. }: Work,
        (copies, durably): (u32, bool),
        until: Time,
        now: Now,
        outbox: &mut Outbox,
    ) {
        let Some(causal) = &self.causal else { return };
        let is_here = matches!(requester, Requester::Local { .. });
        let mut written = match wishes.seen {
            Some(Seen::Vector(seen)) => *seen,
            _ if is_here => VersionVector::new(),
            _ => return outbox.answers.push((requester, Reply::Done(Value::Integer(0)))),
        };
        if is_here {
            let next = causal.next_dot();
            written.raise(next.origin, next.counter - 1);
        }
        self.answers.waits.push(Waits { written, copies, durably, requester, until });
        self.answers.next_sweep = Some(now.time);
    }

    fn admin(&mut self, requester: Requester, admin: &Admin, now: Now, outbox: &mut Outbox) {
        let refuse = |text: &str| Reply::Refused(text.into());
        let reply = match admin {
            Admin::Wait { .. } => unreachable!("it needs to know what its session has seen"),
            Admin::Await { .. } => refuse(
                "ERR a command does not wait for elements in a keyspace whose replicas all take writes: several replicas might give the same one; ask again, or use a keyspace of another strategy",
            ),
            Admin::Seen => {
                let Some(causal) = &self.causal else { return };
                let mut vector = BytesMut::new();
                causal.vector().encode(&mut vector);
                let (index, reply) = (causal.last_index(), Value::Bulk(vector.freeze()));
                let deadline = now.time + SEEN_WAITS;
                self.answers.wait(index, Waiting { requester, reply, deadline, written: None }, now);
                return;
            }
            Admin::Transfer { .. } => {
                refuse("ERR a keyspace whose replicas all take writes has no leader to hand over")
            }
            Admin::Export(_) => {
                refuse("ERR a keyspace whose replicas all take writes has no log that a Redis could follow")
            }
            Admin::Lost { .. } => Reply::Done(Value::Array(Vec::new())),
            Admin::ForgetLost { .. } | Admin::Epoch { .. } | Admin::Whole { .. } | Admin::Heard { .. } => {
                Reply::Done(Value::Integer(0))
            }
        };
        outbox.answers.push((requester, reply));
    }

    fn next_seed(&mut self) -> u64 {
        self.seed = self.seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        self.seed ^ (self.seed >> 31)
    }

    fn read(&mut self, work: Work, now: Now, outbox: &mut Outbox) {
        let (now_ms, seed) = (self.now_ms(now), self.next_seed());
        let Some(causal) = &self.causal else { return };
        let view = View::of_merged(causal.table(), causal.next_dot(), now_ms);
        let view = view.of_slots(self.primaries.slots);
        let reply = match &work.call {
            Call::Command { command, arguments, .. } => {
                let Answer { reply, .. } = consort_data::answer(command, arguments, &view, seed);
                if self.options.telling.wanted().has(Wanted::MISSED) {
                    let missed = events::missed(command, arguments, &view);
                    outbox
                        .outputs
                        .extend((!missed.is_empty()).then_some(Output::Event(Event::Happened(missed))));
                }
                reply
            }
            Call::Fingerprint { keys } => {
                let prints = keys.iter().map(|key| consort_data::fingerprint(key, &view).to_le_bytes());
                Value::Array(prints.map(|print| Value::Bulk(Bytes::copy_from_slice(&print))).collect())
            }
            Call::Transaction { .. }
            | Call::Admin(_)
            | Call::Demanding { .. }
            | Call::Quorum { .. }
            | Call::At { .. }
            | Call::After { .. } => {
                unreachable!("not a read")
            }
        };
        let minimum = self.durable_for(&work.call);
        self.answer_at(minimum, reply, work, None, now, outbox);
    }

    /// The entry that has to be durable for an answer to this.
    fn durable_for(&self, call: &Call) -> u64 {
        let Some(causal) = &self.causal else { return 0 };
        let of = |key: &Bytes| causal.unstable_at(key);
        let all = causal.last_index();
        if all <= causal.persisted_index() {
            return 0;
        }
        match call {
            Call::Command { command, arguments, .. } => {
                match consort_data::route::keys_seen(command, arguments) {
                    Some(keys) => keys.iter().map(|&key| of(&arguments[key])).max().unwrap_or(all),
                    None => all,
                }
            }
            Call::Fingerprint { keys } => keys.iter().map(of).max().unwrap_or(all),
            _ => all,
        }
    }

    fn answer_at(
        &mut self,
        index: u64,
        reply: Value,
        work: Work,
        written: Option<Dot>,
        now: Now,
        outbox: &mut Outbox,
    ) {
        #[cfg(any(test, feature = "planted-bugs"))]
        let planted = self.options.planted == Some(crate::causal::Bug::AnsweredBeforeDurable);
        #[cfg(any(test, feature = "planted-bugs"))]
        let index = if planted { 0 } else { index };
        let persisted = self.causal.as_ref().map_or(0, super::Causal::persisted_index);
        if index <= persisted && written.is_none() {
            return outbox.answers.push((work.requester, Reply::Done(reply)));
        }
        let Work { requester, deadline, wishes: Wishes { demand, quorum, .. }, .. } = work;
        let written = written.map(|dot| (dot, Holders { demand, level: self.write_level(quorum) }));
        self.answers.wait(index, Waiting { requester, reply, deadline, written }, now);
    }

    fn write(&mut self, work: Work, now: Now, outbox: &mut Outbox) {
        if let Some(lacking) = self.try_write(work, now, outbox) {
            self.wait_for_rights(lacking, now, outbox);
        }
    }

    /// Does a write, or refuses it; gives it back if it takes more from a counter than this replica may.
    pub(super) fn try_write(&mut self, work: Work, now: Now, outbox: &mut Outbox) -> Option<Lacking> {
        let (time_ms, seed) = (self.now_ms(now), self.next_seed());
        let causal = self.causal.as_mut()?;
        // What finds that a key has ended is not to seem earlier than that, if this node's clock is behind most.
        causal.go_on_from(time_ms);
        let dot = causal.next_dot();
        let tells = self.options.telling.wanted();
        let stamp = Stamp { time_ms, logical: 0, origin: dot.origin, sequence: dot.counter, seed, tells };
        let mut view = View::of_merged(causal.table(), dot, time_ms);
        view.homes = &*outbox.homes;
        let prepared = match &work.call {
            Call::Command { command, arguments, .. } => {
                consort_data::prepare(command, arguments, &view, &stamp)
            }
            Call::Transaction { commands, watches } => {
                consort_data::prepare_transaction(commands, watches, &view, &stamp)
            }
            _ => unreachable!("not a write"),
        };
        let prepared = crdt::Prepared::of(prepared, causal.table(), dot, time_ms);
        if prepared.changes.is_empty() {
            let minimum = self.durable_for(&work.call);
            self.answer_at(minimum, prepared.reply, work, None, now, outbox);
            return None;
        }
        // Not before: a transaction may do nothing but read.
        if self.disk_full {
            return refuse(work, DISK_FULL, outbox);
        }
        let others = causal.others();
        if let Some(demand) = work.wishes.demand.filter(|demand| demand.copies(others) > others) {
            let needed = demand.copies(others);
            let text = format!(
                "NOREPLICAS there are {others} other replicas, and {needed} are asked for; nothing was written"
            );
            return refuse(work, text, outbox);
        }
        if self.primaries.bounded {
            let checked = bounded::check(&prepared.changes, causal.table(), dot.origin);
            #[cfg(any(test, feature = "planted-bugs"))]
            let planted = self.options.planted == Some(crate::causal::Bug::RightsIgnored);
            #[cfg(any(test, feature = "planted-bugs"))]
            let checked = if planted { Ok(()) } else { checked };
            match checked {
                Ok(()) => {}
                Err(Unbounded::Never(text)) => return refuse(work, text, outbox),
                Err(Unbounded::Short { missing: bounded::ALL, .. })
                    if prepared.changes.len() > MOST_AT_ONCE =>
                {
                    let text = format!(
                        "ERR more than {MOST_AT_ONCE} keys would go, with counters among them to which others have rights: DEL a few at a \
                         time, or KEYSPACE DROP; nothing was written"
                    );
                    return refuse(work, text, outbox);
                }
                Err(Unbounded::Short { key, missing }) => return Some(Lacking { work, key, missing }),
            }
        }
        let mut parts = parts_of(&work.call, prepared.changes, self.options.max_payload_bytes / 2);
        let last = parts.pop().unwrap_or_default();
        for part in parts {
            // It is short enough.
            let _ = causal.write(part, usize::MAX, now);
        }
        let dot = causal.next_dot();
        match causal.write(last, self.options.max_payload_bytes, now) {
            Ok(index) => {
                self.answers.tell(index, prepared.happened);
                self.answer_at(index, prepared.reply, work, Some(dot), now, outbox);
            }
            Err(bytes) => {
                let most = self.options.max_payload_bytes;
                let text = format!(
                    "ERR the write takes {bytes} bytes in the log, and {most} is the most, nothing was done"
                );
                refuse(work, text, outbox);
            }
        }
        None
    }

    /// Goes on with what waited for something to come. Has any of it come?
    pub(super) fn resume_parked(&mut self, now: Now, outbox: &mut Outbox) -> bool {
        let mut parked = std::mem::take(&mut self.answers.parked);
        let ready = parked.extract_if(.., |(seen, _)| self.has_all_there_is_of(seen, now));
        let ready: Vec<Work> = ready.map(|(_, work)| work).collect();
        self.answers.parked = parked;
        let any = !ready.is_empty();
        for work in ready {
            self.run(work, now, outbox);
        }
        any
    }

    /// Answers what is durable, what is held by enough, and what is past its deadline.
    pub(super) fn answer_durable(&mut self, now: Now, outbox: &mut Outbox) {
        let Some(causal) = &self.causal else { return };
        let answers = &mut self.answers;
        let persisted = causal.persisted_index();
        while let Some((_, happened)) = answers.happened.pop_front_if(|(index, _)| *index <= persisted) {
            outbox.event(Event::Happened(happened));
        }
        let mut done = Vec::new();
        while let Some(entry) = answers.durable.first_entry() {
            if *entry.key() > persisted {
                break;
            }
            for waiting in entry.remove() {
                match waiting.written {
                    Some((dot, holders)) if holders.are_others(causal.others()) => {
                        answers.held_back.push((dot, holders, waiting));
                    }
                    _ => done.push(waiting),
                }
            }
        }
        let (primaries, zones, me) = (&self.primaries, &self.zones, self.options.node);
        #[cfg(any(test, feature = "planted-bugs"))]
        let more = usize::from(self.options.planted == Some(crate::causal::Bug::WriteQuorumShort));
        #[cfg(not(any(test, feature = "planted-bugs")))]
        let more = 0;
        let is_held = |dot: Dot, holders: Holders| {
            let by_demand =
                holders.demand.is_none_or(|demand| causal.copies_of(dot) > demand.copies(causal.others()));
            by_demand
                && holders.level.is_none_or(|level| {
                    let needed = super::leaderless::quorum::needed(primaries, zones, me, level);
                    let counts = |node| super::leaderless::quorum::counts(primaries, zones, me, node, needed);
                    let stands_in =
                        |node| super::leaderless::quorum::counts_as_stand_in(zones, me, node, needed);
                    let copies = causal.copies_among(dot, counts) + causal.stand_in_copies(dot, stands_in);
                    1 + more + copies >= needed.replicas
                })
        };
        let last = last_held(&answers.held_back, is_held);
        let is_held = |dot: &Dot, holders: &Holders| last.iter().any(|of| of.includes(*dot, *holders));
        let held = answers.held_back.extract_if(.., |(dot, holders, _)| is_held(dot, holders));
        done.extend(held.map(|(.., waiting)| waiting));
        for Waiting { requester, reply, written, .. } in done {
            if let (true, Some((dot, holders))) = (self.options.announce_applied, written) {
                let (partition, index, term) = (self.partition, dot.counter, dot.origin);
                let replicas = holders.level.map_or(1, |level| self.primaries.needed(level) as u32);
                let beside = Some(replicas - 1).filter(|copies| *copies > 0);
                let demand = holders.demand.or(beside.map(Acknowledgement::SemiSync));
                outbox.event(Event::Acknowledged { partition, index, term, demand });
            }
            outbox.answers.push((requester, Reply::Done(reply)));
        }
        // Beside the one that took the write, or with it if disks are counted.
        let copies_of =
            |wait: &Waits| causal.copies_of_all(&wait.written).saturating_sub(usize::from(!wait.durably));
        let is_done = |wait: &Waits| copies_of(wait) >= wait.copies as usize || wait.until <= now.time;
        for wait in answers.waits.extract_if(.., |wait| is_done(wait)) {
            let copies = copies_of(&wait) as i64;
            outbox.answers.push((wait.requester, Reply::Done(Value::Integer(copies))));
        }
        if answers.next_sweep.is_some_and(|at| at <= now.time) {
            self.sweep(now, outbox);
        }
    }

    fn sweep(&mut self, now: Now, outbox: &mut Outbox) {
        let answers = &mut self.answers;
        let late = |waiting: &Waiting| waiting.deadline <= now.time;
        for waiting in
            answers.durable.values_mut().flat_map(|waiting| waiting.extract_if(.., |one| late(one)))
        {
            let reply = match waiting.written {
                Some(_) => {
                    Reply::Unknown("the write is not on the disk yet: it may or may not happen".into())
                }
                None => Reply::Refused("TIMEOUT what would be answered is not on the disk yet".into()),
            };
            outbox.answers.push((waiting.requester, reply));
        }
        answers.durable.retain(|_, waiting| !waiting.is_empty());
        for (.., waiting) in answers.held_back.extract_if(.., |(.., waiting)| late(waiting)) {
            let text =
                "the write is done here, and is not known to be held by as many replicas as are asked for";
            outbox.answers.push((waiting.requester, Reply::Unknown(text.into())));
        }
        for (_, work) in answers.parked.extract_if(.., |(_, work)| is_given_up(work, now)) {
            outbox.answers.push((work.requester, behind()));
        }
        answers.next_sweep = (!answers.is_empty()).then(|| now.time + SWEEP_INTERVAL);
    }
}
