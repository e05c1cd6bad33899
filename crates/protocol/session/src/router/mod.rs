//! The session router: chooses the consistency level and session position of a connection's requests.
//!
//! A connection's weak reads ([`Consistency`]) are pipelined like writes, but only with each other: a later
//! command waits until they are answered, and a read behind a write follows the write's route. Session
//! positions return with replies and are attached to later requests. If the session used a group without
//! getting its position, its next session or bounded read there is upgraded to a strong one, which asks for
//! a [complete position](RequestOptions::needs_complete_position).
//!
//! For each command, the caller makes a [plan](SessionRouter::plan), [records](SessionRouter::record) it and
//! submits the requests. Ordering and backpressure are the caller's.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use consort_cluster::model::consistency::{Consistency, SessionPosition};
use consort_cluster::model::placement::Placement;
use consort_cluster::model::replica_set::{Quorum, ReplicaSet};
use consort_cluster::model::request::{Call, RequestOptions};
use consort_data::Command;
use consort_data::route::keys_of;
use consort_types::{NodeId, PartitionId};

#[derive(Clone, Copy, Debug, Default)]
pub struct SessionSettings {
    /// The connection's node. Its merged replicas need not report positions, because they serve all requests.
    pub local_node: Option<NodeId>,
    /// Overrides the keyspaces' levels.
    pub consistency: Option<Consistency>,
    /// Overrides the quorums of `leaderless` keyspaces.
    pub quorum: Option<Quorum>,
    /// Whether the client caches values (`CLIENT TRACKING`).
    pub is_caching: bool,
}

/// The data that a session has read or written.
#[derive(Clone, Debug, Default)]
pub struct SessionHistory {
    pub positions: BTreeMap<PartitionId, SessionPosition>,
    /// The groups that were used without getting a position back.
    pub untracked: BTreeSet<PartitionId>,
}

impl SessionHistory {
    pub fn advance(&mut self, partition: PartitionId, position: SessionPosition) {
        let position = match self.positions.remove(&partition) {
            Some(previous) => previous.merge(position),
            None => position,
        };
        self.positions.insert(partition, position);
    }
}

#[derive(Debug)]
pub struct Plan {
    /// One per request, without an acknowledgement level.
    pub options: Vec<RequestOptions>,
    pub is_weak: bool,
    /// The untracked groups whose replies will cover the session's earlier requests.
    covered: Vec<PartitionId>,
    follows_others: bool,
}

#[derive(Debug, Default)]
pub struct SessionRouter {
    history: SessionHistory,
    /// The groups that may have requests in flight, and whether all of those cover the untracked ones.
    /// It is sorted, and unlike a map keeps its allocation between commands.
    awaited: Vec<(PartitionId, bool)>,
    /// The keyspace count with which a transaction across groups or a blocking command in flight began.
    task_keyspaces: Option<u16>,
    /// The group last added to `history.untracked`, which saves a lookup for most requests.
    last_untracked: Option<PartitionId>,
    weak_reads_only: bool,
    has_session_reads: bool,
}

impl SessionRouter {
    pub fn history(&self) -> &SessionHistory {
        &self.history
    }

    /// Adds the history of a session from another connection.
    pub fn resume(&mut self, history: SessionHistory) {
        for (partition, position) in history.positions {
            self.history.advance(partition, position);
        }
        self.history.untracked.extend(history.untracked);
    }

    /// Starts a new session. Its commands still wait for the weak reads in flight.
    pub fn reset(&mut self) {
        (self.history, self.last_untracked, self.has_session_reads) =
            (SessionHistory::default(), None, false);
    }

    /// Whether the leader serves a request for `partition`, and those in flight, without session positions.
    /// Such a request needs no plan: [`SessionRouter::record_untracked`] is equivalent.
    #[inline]
    pub fn is_plain(
        &self,
        placement: &Placement,
        level: Option<Consistency>,
        partition: PartitionId,
    ) -> bool {
        level.is_none()
            && !self.weak_reads_only
            && placement.reads.is_empty()
            && !placement.is_merged(partition)
    }

    /// Chooses the options for a command's requests. `in_flight` is whether earlier commands are unanswered.
    ///
    /// Returns `None` if the command must be planned again once they are answered: it must not overtake weak
    /// reads, and needs the positions that they return.
    pub fn plan(
        &self,
        placement: &Placement,
        settings: &SessionSettings,
        calls: &[(PartitionId, Call)],
        is_write: bool,
        in_flight: bool,
    ) -> Option<Plan> {
        let mut options: Vec<_> =
            calls.iter().map(|(partition, call)| settings.options(placement, *partition, call)).collect();
        let is_weak = !is_write
            // A read behind the connection's own write follows that write's route.
            && (self.weak_reads_only || !in_flight)
            && calls.iter().zip(&options).all(|((partition, call), options)| {
                matches!(call, Call::Command { .. }) && self.allows_weak_read(placement, *partition, options.consistency)
            });
        if in_flight && self.weak_reads_only && !is_weak {
            return None;
        }
        let mut covered = Vec::new();
        for ((partition, call), options) in calls.iter().zip(&mut options) {
            let is_merged = placement.is_merged(*partition);
            // Even a former leader answers a repeated idempotency token.
            let may_cover = !is_weak && options.wants_position && call.token().is_none();
            let is_too_early = || in_flight && self.awaited.binary_search(&(*partition, false)).is_ok();
            if may_cover && self.history.untracked.contains(partition) && !is_too_early() {
                if !placement.elects(*partition) {
                    covered.push(*partition);
                } else if is_write || options.is_in_session() {
                    // Other reads have no use for the position, and must not wait for it.
                    options.position = Some(SessionPosition::Log { term: 0, index: 0 });
                    covered.push(*partition);
                }
            }
            // Later commands wait for all parts or for none, so if one part must be up to date, the other
            // ordered parts are upgraded too. Otherwise a lagging replica could show a later command's
            // effects.
            if !is_weak && !is_merged && options.consistency.is_some() {
                options.consistency = Some(Consistency::Strong);
            }
            let needs_position = match options.consistency {
                Some(Consistency::Session | Consistency::Bounded(_)) => true,
                Some(Consistency::Strong) => false,
                // It keeps a lagging replica from diverting the read, which would put the session ahead.
                Some(Consistency::Eventual) => !is_merged && self.has_session_reads,
                // An ordered group's leader is always up to date.
                None => is_merged && !matches!(call, Call::Admin(_)),
            };
            if needs_position {
                options.position = self.history.positions.get(partition).cloned();
            }
        }
        Some(Plan { options, is_weak, covered, follows_others: in_flight })
    }

    /// The options of a run of reads at `node`, while nothing is in flight. `None` if each needs a request.
    pub fn plan_in_place(
        &self,
        placement: &Placement,
        (settings, node): (&SessionSettings, NodeId),
        partition: PartitionId,
        (level, is_pipeline): (Option<Consistency>, bool),
    ) -> Option<RequestOptions> {
        let wants_position = settings.wants_position(placement, partition, level);
        let mut options = RequestOptions { consistency: level, wants_position, ..RequestOptions::default() };
        let suits_run = match placement.replica_sets.get(&partition) {
            Some(set) if set.leaderless.is_some() && level.is_none() => {
                options.quorum = settings.quorum;
                is_pipeline
            }
            Some(set) => set.members.contains_key(&node),
            // A request would cover the uses whose positions are unknown.
            None if self.history.untracked.contains(&partition) => {
                !wants_position
                    || (placement.elects(partition) && !options.is_in_session())
                    || level == Some(Consistency::Eventual)
            }
            None => true,
        };
        options.position = self.history.positions.get(&partition).filter(|_| suits_run).cloned();
        suits_run.then_some(options)
    }

    /// Records reads that are about to be answered in place. `options` is `None` for plain ones.
    #[inline]
    pub fn record_in_place(&mut self, partition: PartitionId, options: Option<&RequestOptions>) {
        match options.filter(|options| options.wants_position) {
            Some(options) => self.has_session_reads |= options.is_in_session(),
            None => self.record_untracked(partition),
        }
    }

    pub fn on_position_in_place(&mut self, partition: PartitionId, position: SessionPosition) {
        self.history.advance(partition, position);
    }

    /// Whether a read at `level` is weak and may stay so. Only an up-to-date read covers a use whose position
    /// is unknown, but no replica of a merged group is guaranteed to be up to date.
    fn allows_weak_read(
        &self,
        placement: &Placement,
        partition: PartitionId,
        level: Option<Consistency>,
    ) -> bool {
        match level {
            None | Some(Consistency::Strong) => false,
            Some(Consistency::Eventual) => true,
            Some(Consistency::Session | Consistency::Bounded(_)) => {
                placement.is_merged(partition) || !self.history.untracked.contains(&partition)
            }
        }
    }

    pub fn record(&mut self, calls: &[(PartitionId, Call)], plan: &Plan) {
        self.weak_reads_only = plan.is_weak;
        if !plan.follows_others {
            self.awaited.clear();
        }
        for ((partition, _), options) in calls.iter().zip(&plan.options) {
            self.has_session_reads |= options.is_in_session();
            if options.wants_position {
                self.await_reply(*partition, plan.covered.contains(partition));
            } else {
                self.record_untracked(*partition);
            }
        }
    }

    #[inline]
    fn await_reply(&mut self, partition: PartitionId, covers: bool) {
        match self.awaited.binary_search_by_key(&partition, |(group, _)| *group) {
            Ok(at) => self.awaited[at].1 &= covers,
            Err(at) => self.awaited.insert(at, (partition, covers)),
        }
    }

    /// Records a request whose reply carries no position. No request that is in flight with it covers it:
    /// even a later one may be answered while this one waits for a write of its keys.
    #[inline]
    pub fn record_untracked(&mut self, partition: PartitionId) {
        self.await_reply(partition, false);
        if self.last_untracked != Some(partition) {
            self.history.untracked.insert(partition);
            self.last_untracked = Some(partition);
        }
    }

    /// Records a transaction across groups or a blocking command. Such a task runs after the requests in
    /// flight, and follows its keys to whichever group has them.
    pub fn record_task(&mut self, placement: &Placement) {
        self.weak_reads_only = false;
        self.task_keyspaces.get_or_insert(placement.keyspaces_numbered);
    }

    /// If keyspaces have changed during a task, it may have used any ordered group.
    #[inline]
    pub fn follow_task(&mut self, placement: &Placement, in_flight: bool) {
        let Some(before) = self.task_keyspaces else { return };
        if before != placement.keyspaces_numbered {
            let ordered = placement.all().filter(|group| !placement.is_merged(*group));
            ordered.for_each(|group| self.record_untracked(group));
        }
        self.task_keyspaces = in_flight.then_some(placement.keyspaces_numbered);
    }

    pub fn on_position(&mut self, partition: PartitionId, position: SessionPosition) {
        self.history.advance(partition, position);
        if self.awaited.binary_search(&(partition, true)).is_ok() {
            self.history.untracked.remove(&partition);
            self.last_untracked = None;
        }
    }

    /// Handles the splits since the partition count was `former_count`. Untracked writes to a parent may now
    /// be in its child.
    pub fn on_split(&mut self, placement: &Placement, former_count: u32) {
        for child in (former_count..placement.partition_count()).map(PartitionId) {
            if placement.parent_of(child).is_some_and(|parent| self.history.untracked.contains(&parent)) {
                self.history.untracked.insert(child);
            }
        }
    }
}

impl SessionSettings {
    /// The options of a request, as far as they do not depend on the session's history.
    fn options(&self, placement: &Placement, partition: PartitionId, call: &Call) -> RequestOptions {
        if matches!(call, Call::Admin(_)) {
            return RequestOptions::default();
        }
        // A cached value must include all changes that this node has applied, because only later ones are
        // invalidated.
        let is_cached = self.is_caching && partition.is_raft();
        let level = self.consistency.or_else(|| keyspace_level(placement, call));
        let level = level.map(|level| if is_cached { Consistency::Strong } else { level });
        let replica_set = placement.replica_sets.get(&partition);
        // Commands over all keys (`SCAN`, `DBSIZE`) target no particular keyspace, so one that lacks the
        // level uses its default.
        let names_keys = || match call {
            Call::Command { command, arguments, .. } => {
                keys_of(command, arguments).is_ok_and(|keys| !keys.is_empty())
            }
            _ => true,
        };
        RequestOptions {
            quorum: self.quorum.filter(|_| replica_set.is_some_and(|set| set.leaderless.is_some())),
            consistency: level.filter(|level| placement.refusal(partition, *level).is_none() || names_keys()),
            wants_position: self.wants_position(placement, partition, level),
            ..RequestOptions::default()
        }
    }

    /// If any keyspace has a read level, the session's later reads must see what this command showed. Without
    /// a position they would have to see everything, even if the command was refused. (A session has no
    /// guarantee about a write whose outcome is unknown.)
    fn wants_position(
        &self,
        placement: &Placement,
        partition: PartitionId,
        level: Option<Consistency>,
    ) -> bool {
        // Without a local replica, successive requests may be served by different replicas.
        let is_remote =
            |set: &ReplicaSet| self.local_node.is_none_or(|node| !set.members.contains_key(&node));
        level.is_some()
            || !placement.reads.is_empty()
            || placement.replica_sets.get(&partition).is_some_and(is_remote)
    }
}

/// The read level of the keyspaces of a call's keys. If they differ, returns `Strong`, so that no key is read
/// at another keyspace's level.
fn keyspace_level(placement: &Placement, call: &Call) -> Option<Consistency> {
    fn common<'a>(
        placement: &Placement,
        commands: impl Iterator<Item = (&'static Command, &'a Vec<Bytes>)>,
    ) -> Option<Consistency> {
        let mut levels = commands.flat_map(|(command, arguments)| {
            let keys = keys_of(command, arguments).unwrap_or_default();
            keys.into_iter().map(|key| placement.read_level(&arguments[key]))
        });
        let first = levels.next()?;
        if levels.all(|level| level == first) { first } else { Some(Consistency::Strong) }
    }
    match call {
        _ if placement.reads.is_empty() => None,
        Call::Command { command, arguments, .. } => common(placement, std::iter::once((*command, arguments))),
        Call::Transaction { commands, .. } => {
            common(placement, commands.iter().map(|(command, arguments)| (*command, arguments)))
        }
        Call::Fingerprint { .. } | Call::Admin(_) => None,
    }
}

#[cfg(test)]
mod tests;
