//! Submits requests to partitions, with their ordering, consistency level and session position.
//!
//! A connection's weak reads ([`Consistency`]) are pipelined like writes, but only with each other: a later
//! command waits until they are answered, and a read behind a write follows the write's route. Session
//! positions return with replies and are attached to later reads. If the session used a group without getting
//! its position, its next session or bounded read there is upgraded to a strong one.

use bytes::Bytes;
use consort_core::{NodeId, PartitionId};
use consort_data::{Command, KeyLocator};
use consort_replication::Placement;
use consort_replication::model::consistency::Consistency;
use consort_replication::model::request::Call;
use consort_resp::Value;

use super::{BUSY, Deferred, Dispatch};
use crate::state::tracking;
use crate::state::tracking::TrackingState;
use crate::worker::replies::Finisher;
use crate::worker::{ReplyTarget, Routed};

/// The partition requests of one command.
#[derive(Debug)]
pub(super) struct Submission {
    calls: Vec<(PartitionId, Call)>,
    /// The placement used for routing. Partitions may be split, and keyspaces created, before the requests
    /// are submitted.
    routed: Routed,
    finish: Finisher,
    is_write: bool,
    bytes: usize,
}

/// Also requests each partition's key count, which `RANDOMKEY` uses to weight the replies.
fn add_key_counts(calls: &mut Vec<(PartitionId, Call)>) {
    let command = Command::lookup(b"dbsize").expect("known command");
    let count = || Call::Command { command, arguments: vec![Bytes::from_static(b"DBSIZE")], token: None };
    let counts: Vec<_> = calls.iter().map(|(partition, _)| (*partition, count())).collect();
    calls.extend(counts);
}

impl Dispatch {
    /// Whether the command must stay ordered with others of this connection. A lone read may be served by any
    /// replica, and no other command is accepted until it is answered.
    fn is_ordered(&mut self, is_write: bool) -> bool {
        let ordered = is_write || self.has_more_input || self.pipeline.borrow().in_flight() > 0;
        self.exclusive = !ordered;
        ordered
    }

    /// Attaches the session's request options to a call, and records written groups for `WAIT`.
    pub(super) fn with_request_options(
        &mut self,
        partition: PartitionId,
        call: Call,
        session_report_level: Option<Option<Consistency>>,
        is_write: bool,
    ) -> Result<Call, Value> {
        let call = self.with_session_position(partition, call, session_report_level, is_write);
        let call = match session_report_level {
            Some(consistency) => Call::WithConsistency { consistency, call: Box::new(call) },
            None => call,
        };
        let call = self.with_quorum(partition, call);
        if !is_write || matches!(call, Call::Admin(_)) {
            return Ok(call);
        }
        if partition.keyspace() == 0 {
            self.wrote_partitions = true;
            return match self.session.acknowledgement() {
                Some(ack_level)
                    if ack_level.copies(usize::MAX) > self.guaranteed_replicas().max(0) as usize =>
                {
                    Err(Value::error(
                        "NOREPLICAS a raft keyspace acknowledges a write once a majority holds it, which \
                         is fewer than CLIENT ACK asks for; nothing was written",
                    ))
                }
                _ => Ok(call),
            };
        }
        if let Some(group) = self.worker.placement().groups.get(&partition) {
            self.written.record(partition, group.configuration.term);
        } else {
            // Merged groups have no terms.
            self.written.record(partition, 0);
        }
        Ok(match self.session.acknowledgement() {
            Some(ack_level) => Call::WithAckLevel { ack_level, call: Box::new(call) },
            None => call,
        })
    }

    /// Applies `CLIENT QUORUM` to a call for a `leaderless` group.
    fn with_quorum(&self, partition: PartitionId, call: Call) -> Call {
        let placement = self.worker.placement();
        let is_leaderless =
            || placement.replica_sets.get(&partition).is_some_and(|group| group.leaderless.is_some());
        match self.session.quorum() {
            Some(quorum) if !matches!(call, Call::Admin(_)) && is_leaderless() => {
                Call::Quorum { quorum, call: Box::new(call) }
            }
            _ => call,
        }
    }

    /// The consistency level set by the client or the keyspace for this call, if any.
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

    /// Registers the keys that this command reads for `CLIENT TRACKING`.
    pub(super) fn track_keys(&self, command: &Command, arguments: &[Bytes]) {
        let reads = || command.is_read() || command.group == "scripting";
        if !self.session.tracking.as_ref().is_some_and(TrackingState::tracks_reads) || !reads() {
            return;
        }
        let (placement, state) = (self.worker.placement(), self.context().cluster.state());
        for index in consort_data::route::keys_of(command, arguments).unwrap_or_default() {
            let key = &arguments[index];
            let is_observed = tracking::observes(&state, placement.group_at(placement.location_of(key)));
            let deliveries = self.context().tracking.track(self.session.client.id, key, is_observed);
            self.worker.node.send_to_subscribers(deliveries);
        }
    }

    /// Submits deferred requests. Their keys are tracked again, because an invalidation may have been sent
    /// while they waited.
    pub(super) fn submit_deferred(&mut self, submission: Submission) {
        for (_, call) in &submission.calls {
            match call {
                Call::Command { command, arguments, .. } => self.track_keys(command, arguments),
                Call::Transaction { commands, .. } => {
                    commands.iter().for_each(|(command, arguments)| self.track_keys(command, arguments));
                }
                _ => {}
            }
        }
        self.submit_requests(submission);
    }

    /// `Some` if the reply should carry the session position. The inner value is the read level.
    fn session_report_level(&self, partition: PartitionId, call: &Call) -> Option<Option<Consistency>> {
        if matches!(call, Call::Admin(_)) {
            return None;
        }
        let local_node = self.worker.node.identity.node();
        // A cached value must include all changes that this node has applied, because only later ones are
        // invalidated.
        let is_tracking = self.session.tracking.is_some() && partition.keyspace() == 0;
        let level = self.level_of(call).map(|level| if is_tracking { Consistency::Strong } else { level });
        report_level(&self.worker.placement(), local_node, (partition, call), level)
    }

    /// Records that the session used a group without getting its position. Replies to earlier requests do not
    /// cover this use.
    pub(super) fn mark_position_unknown(&mut self, partition: PartitionId) {
        self.awaiting_position.remove(&partition);
        if self.last_used != Some(partition) {
            self.session.used_groups.insert(partition);
            self.last_used = Some(partition);
        }
    }

    /// Merges the positions from recent replies into the session.
    pub(super) fn collect_positions(&mut self) {
        for (partition, position) in std::mem::take(&mut self.pipeline.borrow_mut().session_positions) {
            let position = match self.session.positions.remove(&partition) {
                Some(previous) => previous.merge(position),
                None => position,
            };
            self.session.positions.insert(partition, position);
            if self.awaiting_position.remove(&partition) {
                self.session.used_groups.remove(&partition);
                self.last_used = None;
            }
        }
    }

    /// Attaches the session position, so that no replica serves older data than the session has seen.
    fn with_session_position(
        &mut self,
        partition: PartitionId,
        call: Call,
        session_report_level: Option<Option<Consistency>>,
        is_write: bool,
    ) -> Call {
        let is_merged = self.worker.placement().replica_sets.contains_key(&partition);
        let level = session_report_level.flatten();
        // In ordered keyspaces, writes go to the leader, which is always up to date.
        let ignores_position = matches!(level, Some(Consistency::Strong | Consistency::Eventual));
        if matches!(call, Call::Admin(_)) || (!is_merged && (is_write || level.is_none())) || ignores_position
        {
            return call;
        }
        match self.session.positions.get(&partition) {
            Some(position) => Call::After { position: position.clone(), call: Box::new(call) },
            None => call,
        }
    }

    pub(super) fn submit_one(
        &mut self,
        partition: PartitionId,
        call: Call,
        finish: Finisher,
        is_write: bool,
        bytes: usize,
    ) {
        if !self.is_plain(partition) {
            return self.submit_parts(vec![(partition, call)], finish, is_write, bytes);
        }
        if !self.worker.has_room(1) {
            return self.fail(BUSY);
        }
        self.mark_position_unknown(partition);
        let call = match self.with_request_options(partition, call, None, is_write) {
            Ok(call) => call,
            Err(error) => return self.fail(error),
        };
        let ordered = self.is_ordered(is_write);
        self.weak_reads_only = false;
        let deadline = self.deadline();
        let target = self.reserve_slot(finish, 1, is_write, bytes)(0);
        self.worker.submit((partition, self.worker.routed()), call, deadline, ordered, target);
    }

    /// Whether the leader serves this request and those in flight, without session positions. This common
    /// case takes a fast path that is equivalent to [`Dispatch::submit_parts`].
    fn is_plain(&self, partition: PartitionId) -> bool {
        let uses_default_level = self.session.consistency().is_none() && !self.weak_reads_only;
        let placement = self.worker.placement();
        uses_default_level
            && placement.reads.is_empty()
            && (partition.keyspace() == 0 || !placement.replica_sets.contains_key(&partition))
            && self.pipeline.borrow().session_positions.is_empty()
    }

    pub(super) fn submit_many(
        &mut self,
        command: &'static Command,
        calls: Vec<(PartitionId, Vec<Bytes>)>,
        finish: Finisher,
        is_write: bool,
        bytes: usize,
    ) {
        let to_call = |(partition, arguments)| (partition, Call::Command { command, arguments, token: None });
        let mut calls: Vec<_> = calls.into_iter().map(to_call).collect();
        if command.name == "randomkey" && calls.len() > 1 {
            add_key_counts(&mut calls);
        }
        self.submit_parts(calls, finish, is_write, bytes);
    }

    fn submit_parts(
        &mut self,
        calls: Vec<(PartitionId, Call)>,
        finish: Finisher,
        is_write: bool,
        bytes: usize,
    ) {
        let routed = self.worker.routed();
        self.submit_requests(Submission { calls, routed, finish, is_write, bytes });
    }

    pub(super) fn submit_requests(&mut self, submission: Submission) {
        if !self.worker.has_room(submission.calls.len()) {
            return self.fail(BUSY);
        }
        self.collect_positions();
        let (calls, is_write) = (&submission.calls, submission.is_write);
        let in_flight = self.pipeline.borrow().in_flight() > 0;
        let placement = self.worker.placement();
        let part = |(partition, call): &(PartitionId, Call)| Part {
            report_level: self.session_report_level(*partition, call),
            is_merged: placement.replica_sets.contains_key(partition),
            position_unknown: self.session.used_groups.contains(partition),
        };
        let mut levels: Vec<Part> = calls.iter().map(part).collect();
        let allow_weak = !is_write
            && calls.iter().all(|(_, call)| matches!(call, Call::Command { .. }))
            // A read behind the connection's own write follows that write's route.
            && (self.weak_reads_only || !in_flight);
        let is_weak = unify_levels(&mut levels, allow_weak);
        if in_flight && self.weak_reads_only && !is_weak {
            // This command must not overtake the weak reads in flight, and needs the positions that they
            // return.
            return self.deferred.push_back(Deferred::Submit(submission));
        }
        let Submission { calls, routed, finish, is_write, bytes } = submission;
        let mut parts = Vec::with_capacity(calls.len());
        for ((partition, call), Part { report_level: session_report_level, .. }) in
            calls.into_iter().zip(levels)
        {
            if session_report_level.is_none() {
                self.mark_position_unknown(partition);
            }
            match self.with_request_options(partition, call, session_report_level, is_write) {
                Ok(call) => parts.push((partition, call, session_report_level.is_some())),
                Err(error) => return self.fail(error),
            }
        }
        let ordered = match is_weak {
            true => in_flight,
            false => self.is_ordered(is_write),
        };
        self.weak_reads_only = is_weak;
        if is_weak {
            // Only weak reads are in flight, so earlier up-to-date requests have returned their positions or
            // never will. A weak read's position does not replace theirs.
            self.awaiting_position.clear();
        } else {
            let reporting = parts
                .iter()
                .filter(|(.., session_report_level)| *session_report_level)
                .map(|(partition, ..)| *partition);
            self.awaiting_position.extend(reporting);
        }
        let deadline = self.deadline();
        let target = self.reserve_slot(finish, parts.len(), is_write, bytes);
        for (part, (partition, call, _)) in parts.into_iter().enumerate() {
            self.worker.submit((partition, routed), call, deadline, ordered, target(part as u32));
        }
    }

    /// The expected size of the next reply, counted only if it returns values (`tells`).
    pub(super) fn expected_reply_bytes(&self, returns_values: bool) -> usize {
        if returns_values { self.pipeline.borrow().expected_reply_bytes() } else { 0 }
    }

    /// Reserves a pipeline slot for a command that partitions answer. The returned closure creates each
    /// part's reply target.
    pub(super) fn reserve_slot(
        &mut self,
        finish: Finisher,
        parts: usize,
        is_write: bool,
        bytes: usize,
    ) -> impl Fn(u32) -> ReplyTarget + use<> {
        let reply_mode = self.reply_mode();
        let slot = self.pipeline.borrow_mut().wait(reply_mode, finish, parts, is_write, bytes);
        let (client, pipeline) = (self.session.client.id, self.pipeline.clone());
        move |part| {
            let bytes = if part == 0 { bytes } else { 0 };
            ReplyTarget { client, pipeline: pipeline.clone(), slot, part, bytes }
        }
    }
}

/// `Some` if the reply should carry the session position; the inner value is the read level. `level` is the
/// client's or the keyspace's level.
fn report_level(
    placement: &Placement,
    local_node: NodeId,
    (partition, call): (PartitionId, &Call),
    level: Option<Consistency>,
) -> Option<Option<Consistency>> {
    // Without a local replica, successive requests may be served by different replicas.
    let is_remote =
        placement.replica_sets.get(&partition).is_some_and(|group| !group.members.contains_key(&local_node));
    // If any keyspace has a read level, the session's later reads must see what this command showed, so its
    // reply carries the position. Without one the session would have to see everything, even if the command
    // was refused. (A session has no guarantee about a write whose outcome is unknown.)
    let reports_position = level.is_some() || !placement.reads.is_empty() || is_remote;
    // Commands over all keys (`SCAN`, `DBSIZE`) target no particular keyspace, so one that lacks the level
    // uses its default.
    let names_keys = || match call {
        Call::Command { command, arguments, .. } => {
            consort_data::route::keys_of(command, arguments).is_ok_and(|keys| !keys.is_empty())
        }
        _ => true,
    };
    reports_position
        .then(|| level.filter(|level| placement.refusal(partition, *level).is_none() || names_keys()))
}

/// How one part of a command is served.
#[derive(Clone, Copy, Debug)]
struct Part {
    /// The result of [`tells`].
    report_level: Option<Option<Consistency>>,
    /// Whether the group is merged, so that no replica is guaranteed to be up to date.
    is_merged: bool,
    /// Whether the session has used the group without getting its position.
    position_unknown: bool,
}

impl Part {
    fn is_weak_read(&self) -> bool {
        self.report_level.flatten().is_some_and(|level| level != Consistency::Strong)
    }

    /// Whether the read must be up to date, to cover a use whose position is unknown.
    fn needs_latest(&self) -> bool {
        self.position_unknown && !self.is_merged && self.report_level.flatten() != Some(Consistency::Eventual)
    }
}

/// Returns whether all parts can run as weak reads, which `allow_weak` must also allow. Later commands wait
/// for all parts or for none, so if one part must be up to date, the other ordered parts are upgraded to
/// strong too. Otherwise a lagging replica could show the effects of a later command.
fn unify_levels(parts: &mut [Part], allow_weak: bool) -> bool {
    let is_weak = allow_weak && parts.iter().all(|part| part.is_weak_read() && !part.needs_latest());
    for part in parts.iter_mut().filter(|part| !is_weak && part.is_weak_read() && !part.is_merged) {
        part.report_level = Some(Some(Consistency::Strong));
    }
    is_weak
}

/// The read level of these keys' keyspaces. If they differ, returns `Strong`, so that no key is read at
/// another keyspace's level.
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
    use consort_replication::model::replica_set::{Counters, ReplicaSet};

    use super::*;

    fn call(words: &str) -> Call {
        let arguments: Vec<Bytes> =
            words.split(' ').map(|word| Bytes::copy_from_slice(word.as_bytes())).collect();
        let command = Command::lookup(&arguments[0]).expect("a command");
        Call::Command { command, arguments, token: None }
    }

    #[test]
    fn replies_carry_positions_if_any_keyspace_has_a_level() {
        let mut placement = Placement::with_equal_ranges(4);
        let get = call("get k");
        let tells = |placement: &Placement| report_level(placement, NodeId(1), (PartitionId(0), &get), None);
        assert_eq!(tells(&placement), None);
        placement.reads.insert(Bytes::from_static(b"near:"), Some(Consistency::Session));
        assert_eq!(
            tells(&placement),
            Some(None),
            "otherwise a refusal would force the session to see everything"
        );
    }

    #[test]
    fn keyless_commands_are_not_refused_for_an_unsupported_level() {
        let (mut placement, local_node) = (Placement::with_equal_ranges(4), NodeId(1));
        let merged = PartitionId::of_keyspace(1, 0);
        placement.replica_sets.insert(merged, ReplicaSet::founding(&[local_node], Counters::Sum));
        let tells = |partition, words| {
            report_level(&placement, local_node, (partition, &call(words)), Some(Consistency::Bounded(100)))
        };
        for words in ["scan 0", "keys *", "dbsize", "randomkey"] {
            assert_eq!(tells(merged, words), Some(None), "{words}");
            assert_eq!(tells(PartitionId(0), words), Some(Some(Consistency::Bounded(100))), "{words}");
        }
        assert_eq!(
            tells(merged, "get k"),
            Some(Some(Consistency::Bounded(100))),
            "a command with a key keeps the level and gets the refusal"
        );
    }

    #[test]
    fn one_strong_part_upgrades_the_others() {
        let part = |level, position_unknown, is_merged| Part {
            report_level: Some(Some(level)),
            is_merged,
            position_unknown,
        };
        let agreed = |mut parts: [Part; 3]| {
            let is_weak = unify_levels(&mut parts, true);
            (is_weak, parts.map(|part| part.report_level.flatten().expect("a level")))
        };
        let (strong, session, eventual) = (Consistency::Strong, Consistency::Session, Consistency::Eventual);
        let parts = [part(session, false, false), part(session, true, false), part(session, true, true)];
        assert_eq!(
            agreed(parts),
            (false, [strong, strong, session]),
            "the last part is merged and cannot be upgraded"
        );
        let parts = [part(eventual, true, false), part(session, false, false), part(session, true, true)];
        assert_eq!(agreed(parts), (true, [eventual, session, session]));
        let parts = [part(eventual, false, false), part(strong, false, false), part(session, false, false)];
        assert_eq!(agreed(parts), (false, [strong; 3]));
    }

    #[test]
    fn mixed_keyspace_levels_read_as_strong() {
        let mut placement = Placement::with_equal_ranges(4);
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
