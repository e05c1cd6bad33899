//! What partitions are asked: in which order, how fresh a read has to be, and what a session has seen.
//!
//! A connection's reads that any replica may answer ([`Consistency`]) go out one behind another, as writes do, but among themselves only: what comes
//! behind them waits until they are answered, and behind a write a read goes the way of the write. What a session has seen comes with the replies
//! and goes with its next reads; of what it used before anybody told, the first such read sees all there is.

use bytes::Bytes;
use consort_core::{NodeId, PartitionId};
use consort_data::{Command, Homes};
use consort_replication::Placement;
use consort_replication::model::consistency::Consistency;
use consort_replication::model::request::Call;
use consort_resp::Value;

use super::{BUSY, Dispatch, Hold};
use crate::state::tracking;
use crate::state::tracking::Keeps;
use crate::worker::replies::Finish;
use crate::worker::{Asker, Routed};

/// What partitions are to be asked for one command.
#[derive(Debug)]
pub(super) struct Asks {
    calls: Vec<(PartitionId, Call)>,
    /// Partitions may be split, and keyspaces made, before they are asked.
    routed: Routed,
    finish: Finish,
    is_write: bool,
    bytes: usize,
}

/// Asks each partition for its number of keys as well, by which `RANDOMKEY` weighs their answers.
fn add_key_counts(calls: &mut Vec<(PartitionId, Call)>) {
    let command = Command::lookup(b"dbsize").expect("it is in the command table");
    let count = || Call::Command { command, arguments: vec![Bytes::from_static(b"DBSIZE")], token: None };
    let counts: Vec<_> = calls.iter().map(|(partition, _)| (*partition, count())).collect();
    calls.extend(counts);
}

impl Dispatch {
    /// Does a command have to keep its place among others of this connection? A read that stands alone may be answered
    /// by any replica; nothing more is taken until it is.
    fn is_ordered(&mut self, is_write: bool) -> bool {
        let ordered = is_write || self.more_behind || self.pipeline.borrow().in_flight() > 0;
        self.alone = !ordered;
        ordered
    }

    /// Notes what is written, and what `CLIENT ACK` asks for.
    pub(super) fn demanding(
        &mut self,
        partition: PartitionId,
        call: Call,
        tells: Option<Option<Consistency>>,
        is_write: bool,
    ) -> Result<Call, Value> {
        let call = self.after_what_was_seen(partition, call, tells, is_write);
        let call = match tells {
            Some(consistency) => Call::At { consistency, call: Box::new(call) },
            None => call,
        };
        let call = self.of_so_many(partition, call);
        if !is_write || matches!(call, Call::Admin(_)) {
            return Ok(call);
        }
        if partition.keyspace() == 0 {
            self.wrote_partitions = true;
            return match self.session.acknowledgement() {
                Some(demand) if demand.copies(usize::MAX) > self.known_replicas().max(0) as usize => {
                    Err(Value::error(
                        "NOREPLICAS a raft keyspace acknowledges a write that a majority holds, which is fewer than CLIENT ACK asks for; nothing was written",
                    ))
                }
                _ => Ok(call),
            };
        }
        if let Some(group) = self.worker.placement().groups.get(&partition) {
            self.written.note(partition, group.configuration.term);
        } else {
            // Nobody is elected there.
            self.written.note(partition, 0);
        }
        Ok(match self.session.acknowledgement() {
            Some(demand) => Call::Demanding { demand, call: Box::new(call) },
            None => call,
        })
    }

    /// As many replicas are asked as `CLIENT QUORUM` says.
    fn of_so_many(&self, partition: PartitionId, call: Call) -> Call {
        let placement = self.worker.placement();
        let is_leaderless =
            || placement.primaries.get(&partition).is_some_and(|group| group.leaderless.is_some());
        match self.session.quorum() {
            Some(quorum) if !matches!(call, Call::Admin(_)) && is_leaderless() => {
                Call::Quorum { quorum, call: Box::new(call) }
            }
            _ => call,
        }
    }

    /// How fresh the reads of that call are to be, if the client or its keyspace says so.
    fn level_of(&self, call: &Call) -> Option<Consistency> {
        if let Some(level) = self.session.consistency() {
            return Some(level);
        }
        let placement = self.worker.placement();
        if placement.reads.is_empty() {
            return None;
        }
        match call {
            Call::Command { command, arguments, .. } => {
                level_for(&placement, std::iter::once((*command, &arguments[..])))
            }
            Call::Transaction { commands, .. } => {
                level_for(&placement, commands.iter().map(|(command, arguments)| (*command, &arguments[..])))
            }
            _ => None,
        }
    }

    /// The client may keep what this reads: it is to be told when that changes.
    pub(super) fn note_kept(&self, command: &Command, arguments: &[Bytes]) {
        let reads = || command.is_read() || command.group == "scripting";
        if !self.session.keeps.as_ref().is_some_and(Keeps::notes) || !reads() {
            return;
        }
        let (placement, state) = (self.worker.placement(), self.context().cluster.state());
        for place in consort_data::route::keys_of(command, arguments).unwrap_or_default() {
            let key = &arguments[place];
            let is_seen = tracking::sees(&state, placement.at(placement.home_of(key)));
            let told = self.context().tracking.note(self.session.client.id, key, is_seen);
            self.worker.node.tell(told);
        }
    }

    /// Asks what was held back. Who keeps what it reads may have been told meanwhile to forget it, before it had it.
    pub(super) fn ask_later(&mut self, asks: Asks) {
        for (_, call) in &asks.calls {
            match call {
                Call::Command { command, arguments, .. } => self.note_kept(command, arguments),
                Call::Transaction { commands, .. } => {
                    commands.iter().for_each(|(command, arguments)| self.note_kept(command, arguments));
                }
                _ => {}
            }
        }
        self.ask(asks);
    }

    /// Whether what the session has seen is to come with the reply, and at which level it reads.
    fn tells(&self, partition: PartitionId, call: &Call) -> Option<Option<Consistency>> {
        if matches!(call, Call::Admin(_)) {
            return None;
        }
        let here = self.worker.node.identity.node();
        // What a client keeps has to hold all changes that this node knows of, since it is told of later ones alone.
        let keeps = self.session.keeps.is_some() && partition.keyspace() == 0;
        let level = self.level_of(call).map(|level| if keeps { Consistency::Strong } else { level });
        tells(&self.worker.placement(), here, (partition, call), level)
    }

    /// Nothing will tell what the session sees of that group. Nor does what still comes of those asked before.
    pub(super) fn used_untold(&mut self, partition: PartitionId) {
        self.telling.remove(&partition);
        if self.last_used != Some(partition) {
            self.session.used.insert(partition);
            self.last_used = Some(partition);
        }
    }

    /// Takes over what replies have told since.
    pub(super) fn note_seen(&mut self) {
        for (partition, seen) in std::mem::take(&mut self.pipeline.borrow_mut().seen) {
            let seen = match self.session.seen.remove(&partition) {
                Some(former) => former.and(seen),
                None => seen,
            };
            self.session.seen.insert(partition, seen);
            if self.telling.remove(&partition) {
                self.session.used.remove(&partition);
                self.last_used = None;
            }
        }
    }

    /// A session sees no less than what it has seen, whichever replica answers.
    fn after_what_was_seen(
        &mut self,
        partition: PartitionId,
        call: Call,
        tells: Option<Option<Consistency>>,
        is_write: bool,
    ) -> Call {
        let merges = self.worker.placement().primaries.contains_key(&partition);
        let level = tells.flatten();
        // What has a log is written by who leads, and that one has everything.
        let is_free = matches!(level, Some(Consistency::Strong | Consistency::Eventual));
        if matches!(call, Call::Admin(_)) || (!merges && (is_write || level.is_none())) || is_free {
            return call;
        }
        match self.session.seen.get(&partition) {
            Some(seen) => Call::After { seen: seen.clone(), call: Box::new(call) },
            None => call,
        }
    }

    pub(super) fn ask_one(
        &mut self,
        partition: PartitionId,
        call: Call,
        finish: Finish,
        is_write: bool,
        bytes: usize,
    ) {
        if !self.is_plain(partition) {
            return self.ask_parts(vec![(partition, call)], finish, is_write, bytes);
        }
        if !self.worker.has_room(1) {
            return self.fail(BUSY);
        }
        self.used_untold(partition);
        let call = match self.demanding(partition, call, None, is_write) {
            Ok(call) => call,
            Err(error) => return self.fail(error),
        };
        let ordered = self.is_ordered(is_write);
        self.relaxed = false;
        let deadline = self.deadline();
        let asker = self.take_place(finish, 1, is_write, bytes)(0);
        self.worker.ask((partition, self.worker.routed()), call, deadline, ordered, asker);
    }

    /// Is what goes to that partition to be answered by who leads it, with nothing to be told, as is what was asked before and is under way? Mostly it
    /// is; this costs less then than [`Dispatch::ask_parts`], which comes to the same.
    fn is_plain(&self, partition: PartitionId) -> bool {
        let says_nothing = self.session.consistency().is_none() && !self.relaxed;
        let placement = self.worker.placement();
        says_nothing
            && placement.reads.is_empty()
            && (partition.keyspace() == 0 || !placement.primaries.contains_key(&partition))
            && self.pipeline.borrow().seen.is_empty()
    }

    pub(super) fn ask_many(
        &mut self,
        command: &'static Command,
        calls: Vec<(PartitionId, Vec<Bytes>)>,
        finish: Finish,
        is_write: bool,
        bytes: usize,
    ) {
        let of = |(partition, arguments)| (partition, Call::Command { command, arguments, token: None });
        let mut calls: Vec<_> = calls.into_iter().map(of).collect();
        if command.name == "randomkey" && calls.len() > 1 {
            add_key_counts(&mut calls);
        }
        self.ask_parts(calls, finish, is_write, bytes);
    }

    fn ask_parts(&mut self, calls: Vec<(PartitionId, Call)>, finish: Finish, is_write: bool, bytes: usize) {
        let routed = self.worker.routed();
        self.ask(Asks { calls, routed, finish, is_write, bytes });
    }

    pub(super) fn ask(&mut self, asks: Asks) {
        if !self.worker.has_room(asks.calls.len()) {
            return self.fail(BUSY);
        }
        self.note_seen();
        let (calls, is_write) = (&asks.calls, asks.is_write);
        let in_flight = self.pipeline.borrow().in_flight() > 0;
        let placement = self.worker.placement();
        let part = |(partition, call): &(PartitionId, Call)| Part {
            tells: self.tells(*partition, call),
            merges: placement.primaries.contains_key(partition),
            is_untold: self.session.used.contains(partition),
        };
        let mut levels: Vec<Part> = calls.iter().map(part).collect();
        let may_be_relaxed = !is_write
            && calls.iter().all(|(_, call)| matches!(call, Call::Command { .. }))
            // Behind a write of its own a read goes the way of that.
            && (self.relaxed || !in_flight);
        let relaxed = agree(&mut levels, may_be_relaxed);
        if in_flight && self.relaxed && !relaxed {
            // What comes behind such reads must not overtake them, and sees no less than they will tell.
            return self.hold.push_back(Hold::Ask(asks));
        }
        let Asks { calls, routed, finish, is_write, bytes } = asks;
        let mut parts = Vec::with_capacity(calls.len());
        for ((partition, call), Part { tells, .. }) in calls.into_iter().zip(levels) {
            if tells.is_none() {
                self.used_untold(partition);
            }
            match self.demanding(partition, call, tells, is_write) {
                Ok(call) => parts.push((partition, call, tells.is_some())),
                Err(error) => return self.fail(error),
            }
        }
        let ordered = match relaxed {
            true => in_flight,
            false => self.is_ordered(is_write),
        };
        self.relaxed = relaxed;
        if relaxed {
            // Nothing else is under way: who was asked for all there is has told it, or never will. What these tell is not that.
            self.telling.clear();
        } else {
            let told = parts.iter().filter(|(.., tells)| *tells).map(|(partition, ..)| *partition);
            self.telling.extend(told);
        }
        let deadline = self.deadline();
        let asker = self.take_place(finish, parts.len(), is_write, bytes);
        for (part, (partition, call, _)) in parts.into_iter().enumerate() {
            self.worker.ask((partition, routed), call, deadline, ordered, asker(part as u32));
        }
    }

    /// What the next reply may take, if it `tells` what keys hold.
    pub(super) fn expected_reply_bytes(&self, tells: bool) -> usize {
        if tells { self.pipeline.borrow().expected_reply_bytes() } else { 0 }
    }

    /// Takes a place in the line for a command that partitions answer; the result makes the asker of each part.
    pub(super) fn take_place(
        &mut self,
        finish: Finish,
        parts: usize,
        is_write: bool,
        bytes: usize,
    ) -> impl Fn(u32) -> Asker + use<> {
        let manner = self.manner();
        let place = self.pipeline.borrow_mut().wait(manner, finish, parts, is_write, bytes);
        let (client, pipeline) = (self.session.client.id, self.pipeline.clone());
        move |part| {
            let bytes = if part == 0 { bytes } else { 0 };
            Asker { client, pipeline: pipeline.clone(), place, part, bytes }
        }
    }
}

/// Whether what the session has seen is to come with the reply, and at which level it reads; `level`: what the client says, or the keyspace.
fn tells(
    placement: &Placement,
    here: NodeId,
    (partition, call): (PartitionId, &Call),
    level: Option<Consistency>,
) -> Option<Option<Consistency>> {
    // Now this replica may answer, now that one.
    let is_elsewhere =
        placement.primaries.get(&partition).is_some_and(|group| !group.seats.contains_key(&here));
    // Where a keyspace has a level, other reads of the session have to see what this command shows. Its reply says what that is: if none did, it would count as all there is,
    // though the command was refused. (Of a write whose outcome is unknown a session is promised nothing.)
    let is_told = level.is_some() || !placement.reads.is_empty() || is_elsewhere;
    // Who asks for all keys (`SCAN`, `DBSIZE`) means no keyspace: each answers as it can.
    let names_keys = || match call {
        Call::Command { command, arguments, .. } => {
            consort_data::route::keys_of(command, arguments).is_ok_and(|keys| !keys.is_empty())
        }
        _ => true,
    };
    is_told.then(|| level.filter(|level| placement.refusal(partition, *level).is_none() || names_keys()))
}

/// How a part of a command is to be answered.
#[derive(Clone, Copy, Debug)]
struct Part {
    /// As [`tells`] has it.
    tells: Option<Option<Consistency>>,
    /// All replicas of its group take writes: none has all there is.
    merges: bool,
    /// The session has used the group, and nobody has told what it saw there.
    is_untold: bool,
}

impl Part {
    fn is_relaxed(&self) -> bool {
        self.tells.flatten().is_some_and(|level| level != Consistency::Strong)
    }

    /// All there is, from now on: that includes what nobody has told.
    fn has_to_see_all(&self) -> bool {
        self.is_untold && !self.merges && self.tells.flatten() != Some(Consistency::Eventual)
    }
}

/// May any replica answer each part of a command, if that `may_be`? What comes behind waits for all of them or for none. So if one part has to see all there is the others
/// do, too, where somebody has that: a replica that is behind could show what stands behind the command.
fn agree(parts: &mut [Part], may_be: bool) -> bool {
    let relaxed = may_be && parts.iter().all(|part| part.is_relaxed() && !part.has_to_see_all());
    for part in parts.iter_mut().filter(|part| !relaxed && part.is_relaxed() && !part.merges) {
        part.tells = Some(Some(Consistency::Strong));
    }
    relaxed
}

/// How fresh the keyspaces of these keys want reads to be. Where they differ, no key is to be read at the level of another one's.
fn level_for<'a>(
    placement: &Placement,
    commands: impl Iterator<Item = (&'static Command, &'a [Bytes])>,
) -> Option<Consistency> {
    let mut levels = commands.flat_map(|(command, arguments)| {
        let keys = consort_data::route::keys_of(command, arguments).unwrap_or_default();
        keys.into_iter().map(|key| placement.read_level(&arguments[key]))
    });
    let first = levels.next()?;
    if levels.all(|level| level == first) { first } else { Some(Consistency::Strong) }
}

#[cfg(test)]
mod tests {
    use consort_replication::model::replica_set::{Counters, Primaries};

    use super::*;

    fn call(words: &str) -> Call {
        let arguments: Vec<Bytes> =
            words.split(' ').map(|word| Bytes::copy_from_slice(word.as_bytes())).collect();
        let command = Command::lookup(&arguments[0]).expect("a command");
        Call::Command { command, arguments, token: None }
    }

    #[test]
    fn where_a_keyspace_has_a_level_every_answer_tells_what_it_has_shown() {
        let mut placement = Placement::of_slots(4);
        let get = call("get k");
        let tells = |placement: &Placement| tells(placement, NodeId(1), (PartitionId(0), &get), None);
        assert_eq!(tells(&placement), None);
        placement.reads.insert(Bytes::from_static(b"near:"), Some(Consistency::Session));
        assert_eq!(tells(&placement), Some(None), "else a refusal would count as having seen all there is");
    }

    #[test]
    fn who_asks_for_all_keys_is_refused_by_no_keyspace_that_lacks_the_level() {
        let (mut placement, here) = (Placement::of_slots(4), NodeId(1));
        let merged = PartitionId::of_keyspace(1, 0);
        placement.primaries.insert(merged, Primaries::founding(&[here], Counters::Sum));
        let tells = |partition, words| {
            tells(&placement, here, (partition, &call(words)), Some(Consistency::Bounded(100)))
        };
        for words in ["scan 0", "keys *", "dbsize", "randomkey"] {
            assert_eq!(tells(merged, words), Some(None), "{words}");
            assert_eq!(tells(PartitionId(0), words), Some(Some(Consistency::Bounded(100))), "{words}");
        }
        assert_eq!(
            tells(merged, "get k"),
            Some(Some(Consistency::Bounded(100))),
            "who names a key hears that"
        );
    }

    #[test]
    fn if_one_part_of_a_command_sees_all_there_is_the_others_do() {
        let part = |level, is_untold, merges| Part { tells: Some(Some(level)), merges, is_untold };
        let agreed = |mut parts: [Part; 3]| {
            let relaxed = agree(&mut parts, true);
            (relaxed, parts.map(|part| part.tells.flatten().expect("a level")))
        };
        let (strong, session, eventual) = (Consistency::Strong, Consistency::Session, Consistency::Eventual);
        let parts = [part(session, false, false), part(session, true, false), part(session, true, true)];
        assert_eq!(agreed(parts), (false, [strong, strong, session]), "of the last nobody has all there is");
        let parts = [part(eventual, true, false), part(session, false, false), part(session, true, true)];
        assert_eq!(agreed(parts), (true, [eventual, session, session]));
        let parts = [part(eventual, false, false), part(strong, false, false), part(session, false, false)];
        assert_eq!(agreed(parts), (false, [strong; 3]));
    }

    #[test]
    fn no_key_is_read_at_the_level_of_another_ones_keyspace() {
        let mut placement = Placement::of_slots(4);
        placement.reads.insert(Bytes::from_static(b"near:"), Some(Consistency::Eventual));
        let level = |words: &str| {
            let arguments: Vec<Bytes> =
                words.split(' ').map(|word| Bytes::copy_from_slice(word.as_bytes())).collect();
            let command = Command::lookup(&arguments[0]).expect("a command");
            level_for(&placement, std::iter::once((command, &arguments[..])))
        };
        assert_eq!(level("mget near:{a} near:{a}b"), Some(Consistency::Eventual));
        assert_eq!(level("mget bank:{a} bank:{a}b"), None);
        assert_eq!(level("mget near:{a} bank:{a}"), Some(Consistency::Strong));
        assert_eq!(level("mget bank:{a} near:{a}"), Some(Consistency::Strong));
    }
}
