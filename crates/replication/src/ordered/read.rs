//! Reads: answered from the applied state of this replica, leader or not, once that state is known to hold everything
//! that was committed when the read came (Ongaro's thesis, section 6.4: read-index, and leases to save the round).
//!
//! At the leader a read looks at the state at its own place in the order of requests - after the writes that its
//! connection sent before it, before those that came after it - and is answered once it is certain that this node led
//! when it came. A follower asks for an index, applies up to there, and looks.
//!
//! A read that need not see all of that ([`Consistency`]) is answered by any voter, or copy for reads alone, that has caught up once since it started and has what its session
//! has seen, or is known to be fresh enough ([`Freshness`]): as fresh as the time, on this node's own clock, of the last question for an index that
//! has been applied since. Else it goes the way of all reads. Replicas ask by themselves when another one begins to lead, and then while such reads come.
//! Followers show nothing that a failover takes back, since they do not apply it. A primary may have to take back what it showed: who has applied anything of the
//! next term has all that is left of it ([`Seen`]).
//!
//! Where a follower has lacked something for long that it knows of, it keeps no read waiting: the leader answers.
//!
//! Keys that have expired count as absent only once their deletion is committed. A read that meets such a key at the
//! leader proposes the deletion and is answered with it; a follower passes the read on to the leader.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use consort_core::histogram::{Histogram, Recent};
use consort_core::{Now, Time};
use consort_data::events::Wanted;
use consort_data::{Answer, Prepared, View, events};
use consort_resp::Value;

use super::Replica;
use crate::contract::event::Event;
use crate::contract::outbox::{Outbox, Requester, Work};
use crate::model::consistency::{Consistency, Seen};
use crate::model::request::{Call, Reply};

/// Reads wait no longer than this for what was there when they came: it may take long, and the leader has it.
const CATCHES_UP_FOR: Duration = Duration::from_millis(100);

/// As of when this replica's state is known to hold everything that was acknowledged, on its own clock.
#[derive(Debug, Default)]
pub(super) struct Freshness {
    /// `None`: not since it started.
    as_of: Option<Time>,
    /// Questions under way, when each was asked, and what was applied then.
    asked: BTreeMap<u64, (Time, u64)>,
    /// An index that has yet to be applied, when it was asked for, and what was applied then.
    to_come: VecDeque<(u64, Time, u64)>,
    /// An answer would help reads that are to come.
    wanted: bool,
    /// When the last question was asked.
    asked_at: Option<Time>,
    /// How long it took until all was here that had been acknowledged when it was asked.
    staleness: Recent,
}

/// While this replica answers reads that may be stale, it asks so often how stale they are.
const SAMPLED_EVERY: Duration = Duration::from_millis(100);

impl Freshness {
    /// Something was taken back that had been acknowledged.
    pub fn forget(&mut self) {
        self.as_of = None;
    }

    /// Another one leads. It is asked before a read comes, since it may be cut off by then, and since it may have less than the former one said.
    pub fn led_anew(&mut self) {
        self.wanted |= self.as_of.is_none() || !self.to_come.is_empty();
    }

    fn expects(&mut self, index: u64, asked_at: Time, had: u64) {
        // What was asked later says as much of earlier times.
        while self.to_come.pop_back_if(|(later, ..)| *later > index).is_some() {}
        self.to_come.push_back((index, asked_at, had));
    }

    fn applied(&mut self, applied: u64, is_leader: bool, now: Time) {
        while let Some(&(index, asked_at, had)) = self.to_come.front()
            && index <= applied
        {
            let may_answer = !is_leader && self.as_of.is_some();
            self.as_of = self.as_of.max(Some(asked_at));
            self.to_come.pop_front();
            if may_answer {
                // What was here already was not stale; of the rest it is known that it was not there for so long at the most.
                let stale = if index <= had { Duration::ZERO } else { now.since(asked_at) };
                self.staleness.add(stale, now.0 / 1000);
            }
        }
    }
}

/// A request that waits for its answer to be certain.
#[derive(Debug)]
pub(crate) struct Waiting {
    pub work: Work,
    /// The index that has to be applied.
    minimum: u64,
    stage: Stage,
}

#[derive(Debug)]
enum Stage {
    /// A follower's read: the consensus is to name an index.
    Ask,
    /// It has; once that is applied, the state may be looked at.
    Look,
    /// The leader's state at `minimum` is to be looked at, with the clock of when the read came.
    LookAt { clock_ms: u64 },
    /// This is the answer, if the consensus confirms that this node leads in `term`, and `minimum` is applied.
    Confirm { reply: Value, term: u64 },
    /// This is the answer once `minimum` is applied.
    Wait { reply: Value },
}

impl Waiting {
    /// The answer is known and holds once the proposal at `index` is applied.
    pub fn for_proposal(work: Work, reply: Value, index: u64) -> Waiting {
        Waiting { work, minimum: index, stage: Stage::Wait { reply } }
    }

    /// Is it the retry of a write that is proposed or done? Then nobody can say that nothing happened.
    pub fn is_retry(&self) -> bool {
        matches!(&self.work.call, Call::Command { token: Some(_), .. })
    }

    /// Does it wait only for what is committed already?
    pub fn survives_leadership(&self) -> bool {
        matches!(self.stage, Stage::Look)
    }
}

impl Replica {
    /// Takes a read.
    pub(super) fn read(&mut self, work: Work, now: Now, outbox: &mut Outbox) {
        // Only the leader knows who writes to a watched key, and which writes are on their way to it.
        let watches = matches!(work.call, Call::Fingerprint { .. });
        let is_behind_others = work.ordered || watches || matches!(work.requester, Requester::Remote { .. });
        if let Some(level) = work.relaxed() {
            self.relaxed_reads = self.relaxed_reads.saturating_add(1);
            // Of a session nothing overtakes what waits.
            if !(is_behind_others && self.waits(work.origin))
                && self.is_fresh_enough(level, work.wishes.seen.as_ref(), now)
            {
                return self.look_now(work, level, now, outbox);
            }
        }
        let ordered = is_behind_others && work.relaxed().is_none();
        if ordered && !self.parked.is_empty() {
            return self.parked.push(work);
        }
        if ordered && !self.raft.is_leader() {
            return outbox.elsewhere.push((self.partition, work, self.raft.leader()));
        }
        // None of its connection that waits here is to be answered from more than this one.
        self.hand_on_reads(now.time, outbox);
        let is_behind = self.raft.follows_late() || self.incoming.is_some() || self.lags(now.time);
        if !self.raft.is_leader() && is_behind {
            return outbox.elsewhere.push((self.partition, work, self.raft.leader()));
        }
        if !self.raft.is_leader() {
            return self.open_reads.push(Waiting { work, minimum: 0, stage: Stage::Ask });
        }
        if !self.is_serving() {
            return self.parked.push(work);
        }
        if let Call::Fingerprint { keys } = &work.call {
            self.watched.watch(keys);
        }
        let clock_ms = self.clock_ms(now);
        // What comes later must not see an earlier time, whatever the clock does.
        self.clock.saw(clock_ms, now.time);
        let mut minimum = self.raft.commit();
        if ordered {
            minimum = minimum.max(self.pending_position(&work.call));
        }
        if minimum <= self.applied {
            self.look_at(work, clock_ms, now, outbox);
        } else {
            self.wait_applied(Waiting { work, minimum, stage: Stage::LookAt { clock_ms } });
        }
    }

    /// Does this follower lack for long what it was told that there is?
    fn lags(&self, now: Time) -> bool {
        let lacking_since = self.freshness.to_come.front().map(|(_, asked_at, _)| *asked_at);
        !self.raft.is_leader() && lacking_since.is_some_and(|since| now >= since + CATCHES_UP_FOR)
    }

    /// Reads that have waited here for too long go to the leader.
    pub(super) fn hand_on_reads(&mut self, now: Time, outbox: &mut Outbox) {
        if self.lags(now) {
            self.send_reads_away(outbox);
        }
    }

    /// When that is due.
    pub(super) fn reads_wake_at(&self) -> Time {
        let waits = || self.apply_waits.values().flatten().any(Waiting::survives_leadership);
        match self.freshness.to_come.front() {
            Some((_, asked_at, _)) if !self.raft.is_leader() && waits() => *asked_at + CATCHES_UP_FOR,
            _ => Time::NEVER,
        }
    }

    /// Does anything of that connection wait here?
    fn waits(&self, origin: u64) -> bool {
        let asked = self.asked_reads.values().flatten();
        let waiting = self.open_reads.iter().chain(asked).chain(self.apply_waits.values().flatten());
        self.parked.iter().chain(waiting.map(|waiting| &waiting.work)).any(|work| work.origin == origin)
    }

    /// How stale what this replica answers was lately, if it answers anything that may be.
    pub(super) fn staleness(&self) -> Option<Histogram> {
        self.freshness.staleness.shown()
    }

    /// Have reads come since the last look that another replica could answer as well?
    pub fn has_relaxed_reads(&self) -> bool {
        self.relaxed_reads > 0
    }

    /// How many came.
    pub fn take_relaxed_reads(&mut self) -> u32 {
        std::mem::take(&mut self.relaxed_reads)
    }

    /// Has a copy for reads alone caught up, as far as it knows?
    pub fn may_be_read(&self) -> bool {
        let (node, membership) = (self.options.node, self.raft.membership());
        membership.contains(node)
            && self.raft.leader().is_some()
            && self.raft.membership_index() <= self.applied
            && self.applied >= self.exact_at.max(self.raft.commit())
    }

    /// Has this replica held, at any time since it started, all that was committed then?
    pub fn has_been_fresh(&self) -> bool {
        self.is_serving() || self.freshness.as_of.is_some()
    }

    /// May a read of that level be answered from the state as it is?
    fn is_fresh_enough(&mut self, level: Consistency, seen: Option<&Seen>, now: Now) -> bool {
        let node = self.options.node;
        let takes_part = self.raft.membership().voters.contains(&node) || self.readers.contains(&node);
        if self.applied < self.exact_at || !takes_part {
            return false;
        }
        #[cfg(any(test, feature = "planted-bugs"))]
        let is_blind = self.options.raft.planted == Some(consort_raft::Bug::SeenIgnored);
        #[cfg(not(any(test, feature = "planted-bugs")))]
        let is_blind = false;
        let has_seen =
            is_blind || seen.is_none_or(|seen| seen.is_covered_by(self.applied_term, self.applied));
        let asked_at = self.freshness.asked_at;
        let asked_before = |age| asked_at.is_none_or(|asked_at| now.time.since(asked_at) >= age);
        self.freshness.wanted |= !self.raft.is_leader() && asked_before(SAMPLED_EVERY);
        // What a replica has found on its disk may be from long ago.
        let Some(as_of) = self.freshness.as_of else { return false };
        match level {
            Consistency::Strong => false,
            Consistency::Eventual => true,
            Consistency::Session => has_seen,
            Consistency::Bounded(_) if !self.options.raft.reads_trust_clock() => false,
            Consistency::Bounded(_) => {
                let back = level.reaches_back(self.options.raft.clock_drift_ppm).unwrap_or_default();
                let age = now.time.since(as_of);
                // The next one need not wait for the answer that this one could do without.
                self.freshness.wanted |= age > back / 2 && asked_before(back / 2);
                #[cfg(any(test, feature = "planted-bugs"))]
                let age = match self.options.raft.planted {
                    Some(consort_raft::Bug::BoundIgnored) => Duration::ZERO,
                    _ => age,
                };
                age <= back && has_seen
            }
        }
    }

    /// Answers from the state as it is.
    fn look_now(&mut self, work: Work, level: Consistency, now: Now, outbox: &mut Outbox) {
        let answer = self.answer(&work.call, self.clock_ms(now), now);
        // Other replicas may see a key that is gone for this one's clock: a session would go back.
        if !answer.expired.is_empty() && level != Consistency::Eventual {
            return self.read(work.strictly(), now, outbox);
        }
        outbox.answers.push((work.requester, Reply::Done(answer.reply)));
    }

    pub(super) fn wait_applied(&mut self, waiting: Waiting) {
        self.apply_waits.entry(waiting.minimum).or_default().push(waiting);
    }

    /// The last proposal that touches what `call` reads.
    fn pending_position(&self, call: &Call) -> u64 {
        if self.pending.is_empty() {
            return 0;
        }
        let position = match call {
            Call::Command { command, arguments, .. } => {
                match consort_data::route::keys_seen(command, arguments) {
                    Some(keys) => {
                        keys.iter().filter_map(|&key| self.pending.position_of(&arguments[key])).max()
                    }
                    // It reads the whole partition.
                    None => self.proposals.back().map(|proposal| proposal.index),
                }
            }
            Call::Fingerprint { keys } => keys.iter().filter_map(|key| self.pending.position_of(key)).max(),
            Call::Transaction { .. }
            | Call::Admin(_)
            | Call::Demanding { .. }
            | Call::Quorum { .. }
            | Call::At { .. }
            | Call::After { .. } => None,
        };
        position.unwrap_or(0)
    }

    /// Gives `reply` once it is certain that this node (still) leads and `minimum` is applied.
    pub(super) fn confirm(&mut self, work: Work, reply: Value, minimum: u64, now: Now, outbox: &mut Outbox) {
        if !self.raft.has_lease(now.time) {
            let stage = Stage::Confirm { reply, term: self.raft.term() };
            return self.open_reads.push(Waiting { work, minimum, stage });
        }
        // Nobody else has acknowledged anything by now.
        if self.is_serving() && self.raft.commit() <= self.applied.max(self.exact_at) {
            self.freshness.as_of = self.freshness.as_of.max(Some(now.time));
        }
        if minimum <= self.applied {
            outbox.answers.push((work.requester, Reply::Done(reply)));
        } else {
            self.wait_applied(Waiting { work, minimum, stage: Stage::Wait { reply } });
        }
    }

    /// Is a state on its way that is to take the place of this one?
    fn awaits_state(&self) -> bool {
        !self.raft.is_leader() && self.incoming.is_some()
    }

    /// Puts the one question of all reads since the last batch to the consensus.
    pub(super) fn ask_reads(&mut self, now: Now, outbox: &mut Outbox) {
        for waiting in std::mem::take(&mut self.open_reads) {
            self.keep_if_leading(waiting, outbox, |replica, waiting| replica.open_reads.push(waiting));
        }
        let wanted =
            !self.awaits_state() && std::mem::take(&mut self.freshness.wanted) && self.asked_reads.is_empty();
        if self.open_reads.is_empty() && !wanted {
            return;
        }
        let ticket = self.next_ticket;
        self.next_ticket += 1;
        self.asked_reads.insert(ticket, std::mem::take(&mut self.open_reads));
        self.freshness.asked.insert(ticket, (now.time, self.applied));
        self.freshness.asked_at = Some(now.time);
        self.raft.read(ticket, now.time);
    }

    /// What was looked up by a leader says nothing once that leader's term is over.
    fn keep_if_leading(
        &mut self,
        waiting: Waiting,
        outbox: &mut Outbox,
        keep: impl FnOnce(&mut Self, Waiting),
    ) {
        match waiting.stage {
            Stage::Confirm { term, .. } if !self.raft.is_leader() || term != self.raft.term() => {
                self.give_up_waiting(waiting, outbox);
            }
            _ => keep(self, waiting),
        }
    }

    /// The same for one that may have had an effect before.
    pub(super) fn give_up_waiting(&mut self, waiting: Waiting, outbox: &mut Outbox) {
        match waiting.is_retry() {
            true => outbox.answers.push((waiting.work.requester, super::retry_unknown())),
            false => self.give_up_wait(waiting.work, outbox),
        }
    }

    /// Leadership is lost before the answer was certain. Nothing was done; but what came later on the same connection
    /// may have been, so only a request that stands alone is tried again.
    pub(super) fn give_up_wait(&mut self, work: Work, outbox: &mut Outbox) {
        let is_behind_others = work.ordered || matches!(work.requester, Requester::Remote { .. });
        if is_behind_others && work.relaxed().is_none() {
            let text = "TRYAGAIN the leader changed before the answer was certain, nothing was done";
            outbox.answers.push((work.requester, Reply::Refused(text.into())));
        } else {
            // Those of its connection that were answered here may have seen what this replica drops now.
            let work = match work.relaxed() {
                Some(_) => Work { ordered: true, ..work.strictly() },
                None => work,
            };
            outbox.elsewhere.push((self.partition, work, self.raft.leader()));
        }
    }

    /// The consensus has answered: the index to be applied first, or that it cannot be told here.
    pub(super) fn read_settled(
        &mut self,
        ticket: u64,
        index: Option<u64>,
        now: Now,
        outbox: &mut Outbox,
    ) -> bool {
        // Nor is a state waited for that is on its way here.
        let index = index.filter(|_| !self.awaits_state());
        // It asks again once that is here: no read may ever make it.
        self.freshness.wanted |= self.awaits_state() && self.freshness.as_of.is_none();
        let asked_at = self.freshness.asked.remove(&ticket);
        let later = self.asked_reads.split_off(&(ticket + 1));
        let waits = match index {
            // What was answered to a later question does for earlier ones, too; so reads go on in the order in which they came.
            Some(index) => {
                self.freshness.asked.retain(|earlier, _| *earlier > ticket);
                // Of a state that is not the leader's it says nothing.
                let follows = self.raft.is_in_sync() || self.readers.contains(&self.options.node);
                if let Some((asked_at, had)) = asked_at.filter(|_| follows) {
                    self.freshness.expects(index.max(self.exact_at), asked_at, had);
                    self.freshness.applied(self.applied, self.raft.is_leader(), now.time);
                }
                std::mem::replace(&mut self.asked_reads, later).into_values().flatten().collect()
            }
            None => {
                let waits = self.asked_reads.remove(&ticket).unwrap_or_default();
                self.asked_reads.extend(later);
                waits
            }
        };
        if index.is_none() {
            self.send_away(|_| false, outbox);
        }
        let mut more = false;
        for waiting in waits {
            let Some(index) = index else {
                self.give_up_waiting(waiting, outbox);
                continue;
            };
            self.keep_if_leading(waiting, outbox, |replica, mut waiting| {
                match waiting.stage {
                    Stage::Ask => {
                        // Answers may overtake one another: none of a session is from less than those before it.
                        let before = replica.apply_waits.last_key_value().map_or(0, |(minimum, _)| *minimum);
                        let before = if waiting.work.relaxed().is_some() { before } else { 0 };
                        waiting.minimum = index.max(replica.exact_at).max(before);
                        waiting.stage = Stage::Look;
                    }
                    Stage::Confirm { reply, .. } => waiting.stage = Stage::Wait { reply },
                    _ => {}
                }
                replica.wait_applied(waiting);
            });
        }
        more |= self.wake_applied(now, outbox);
        more
    }

    /// These reads are answered from elsewhere. Those of their connections that are behind them must not be answered from less than that, and those
    /// before them not from more: all that any replica may answer goes elsewhere, in the order in which it came.
    fn send_away(&mut self, these: impl Fn(&Waiting) -> bool, outbox: &mut Outbox) {
        let goes = |waiting: &mut Waiting| waiting.work.relaxed().is_some() || these(waiting);
        let lists = self.apply_waits.values_mut().chain(self.asked_reads.values_mut());
        let lists = lists.chain(std::iter::once(&mut self.open_reads));
        let away: Vec<Waiting> = lists.flat_map(|reads| reads.extract_if(.., goes)).collect();
        self.apply_waits.retain(|_, reads| !reads.is_empty());
        for waiting in away {
            self.give_up_wait(waiting.work, outbox);
        }
    }

    /// A state is on its way here in the place of the entries that reads wait for, and that may take long.
    pub(super) fn send_reads_away(&mut self, outbox: &mut Outbox) {
        self.send_away(Waiting::survives_leadership, outbox);
    }

    /// Goes on with what waited for entries that are now applied.
    pub(super) fn wake_applied(&mut self, now: Now, outbox: &mut Outbox) -> bool {
        let mut more = false;
        // A state from elsewhere may be looked at only once it is exact, whatever a read asked for before it came.
        if self.applied < self.exact_at {
            return more;
        }
        self.freshness.applied(self.applied, self.raft.is_leader(), now.time);
        while let Some(entry) = self.apply_waits.first_entry() {
            if *entry.key() > self.applied {
                break;
            }
            for waiting in entry.remove() {
                more |= self.go_on(waiting, now, outbox);
            }
        }
        more
    }

    fn go_on(&mut self, waiting: Waiting, now: Now, outbox: &mut Outbox) -> bool {
        let is_retry = waiting.is_retry();
        match waiting.stage {
            Stage::Look => {
                self.look(waiting.work, now, outbox);
                true
            }
            Stage::LookAt { clock_ms } => {
                self.look_at(waiting.work, clock_ms, now, outbox);
                true
            }
            Stage::Wait { reply } if is_retry => {
                self.answer_retry(waiting.work, reply, outbox);
                false
            }
            Stage::Wait { reply } => {
                outbox.answers.push((waiting.work.requester, Reply::Done(reply)));
                false
            }
            Stage::Ask | Stage::Confirm { .. } => unreachable!("those wait for the consensus"),
        }
    }

    /// A read whose index the consensus has named.
    fn look(&mut self, work: Work, now: Now, outbox: &mut Outbox) {
        let Some(work) = self.if_here(work, outbox) else { return };
        let answer = self.answer(&work.call, self.clock_ms(now), now);
        if answer.expired.is_empty() {
            self.tell_missed(&work.call, self.clock_ms(now), outbox);
            return outbox.answers.push((work.requester, Reply::Done(answer.reply)));
        }
        // Only the leader may say that a key is gone.
        self.read(Work { ordered: true, ..work.strictly() }, now, outbox);
    }

    /// Tells of keys that a read does not find, if somebody wants to know.
    fn tell_missed(&self, call: &Call, clock_ms: u64, outbox: &mut Outbox) {
        if !self.options.telling.wanted().has(Wanted::MISSED) {
            return;
        }
        let Call::Command { command, arguments, .. } = call else { return };
        let missed = events::missed(command, arguments, &View::new(&self.table, None, clock_ms));
        if !missed.is_empty() {
            outbox.event(Event::Happened(missed));
        }
    }

    /// Looks at the leader's present state.
    fn look_at(&mut self, work: Work, clock_ms: u64, now: Now, outbox: &mut Outbox) {
        let Some(work) = self.if_here(work, outbox) else { return };
        self.tell_missed(&work.call, clock_ms, outbox);
        let answer = self.answer(&work.call, clock_ms, now);
        if answer.expired.is_empty() {
            return self.confirm(work, answer.reply, 0, now, outbox);
        }
        if !self.may_delete() {
            let before = self.before_any_ended(answer.expired.iter().map(|key| &key[..]));
            let answer = self.answer(&work.call, before, now);
            return self.confirm(work, answer.reply, 0, now, outbox);
        }
        if !self.is_serving() {
            return self.give_up_wait(work, outbox);
        }
        let pending = answer.expired.iter().filter_map(|key| self.pending.position_of(key)).max();
        let (decided, due): (Vec<_>, Vec<_>) =
            answer.expired.into_iter().partition(|key| self.pending.position_of(key).is_some());
        if !decided.is_empty() && !work.ordered {
            // Writes that were there before this read may have been prepared before the key expired: behind those.
            return self.read(Work { ordered: true, ..work.strictly() }, now, outbox);
        }
        // Writes that came after this read were prepared when the key had expired already: with them it is gone. What
        // none of them decides is deleted now, behind all of them.
        let reply = answer.reply;
        match (Answer { reply: Value::Null, expired: due }).expire() {
            Some(mutation) => {
                let happened = self.expired_by(&mutation);
                let prepared = Prepared { reply, mutation: Some(mutation), happened };
                self.propose(work, prepared, None, clock_ms, now, outbox);
            }
            None => self.confirm(work, reply, pending.unwrap_or(0), now, outbox),
        }
    }

    /// A key is there until it is deleted. Where none can be, they are looked at as they were before the first of these ended.
    pub(super) fn before_any_ended<'k>(&self, keys: impl Iterator<Item = &'k [u8]>) -> u64 {
        let ends = keys.filter_map(|key| self.table.get(key)?.expire_at_ms);
        ends.min().unwrap_or_default().saturating_sub(1)
    }

    fn answer(&mut self, call: &Call, clock_ms: u64, now: Now) -> Answer {
        let seed = self.next_seed();
        let mut view = View::new(&self.table, None, clock_ms);
        view.ahead_ms = self.clock.ahead_ms(now);
        match call {
            Call::Command { command, arguments, .. } => consort_data::answer(command, arguments, &view, seed),
            Call::Fingerprint { keys } => {
                let print = |key: &Bytes| {
                    consort_data::fingerprint(key, &view) ^ self.watched.mark(key, self.applied)
                };
                let prints = keys.iter().map(|key| print(key).to_le_bytes());
                let prints = prints.map(|print| Value::Bulk(Bytes::copy_from_slice(&print))).collect();
                Answer { reply: Value::Array(prints), expired: Vec::new() }
            }
            Call::Transaction { .. }
            | Call::Admin(_)
            | Call::Demanding { .. }
            | Call::Quorum { .. }
            | Call::At { .. }
            | Call::After { .. } => {
                unreachable!("not a read")
            }
        }
    }
}
