//! Decides which commands join a [run](crate::run) that is sent as a request.
//!
//! It sees no values, because they may belong to another worker. The group's shard takes a run apart if they
//! are large, or if its leader finds that a script is not short.

use std::sync::Arc;

use bytes::Bytes;
use consort_cluster::Placement;
use consort_cluster::model::consistency::Consistency;
use consort_cluster::model::replica_set::is_conditional_write;
use consort_cluster::model::run::{MAX_BYTES, depends_on_size, is_script, keys_in, shared_limit};
use consort_cluster::model::version::Version;
use consort_data::route::unqualified;
use consort_data::script::may_use_other_keys;
use consort_data::slot::key_slot;
use consort_data::{Command, Route};
use consort_types::{PartitionId, planted};

use super::input::Input;
use super::run::Candidate;
use super::{Dispatch, Host, ScriptPlace};
use crate::bug::Bug;
use crate::node::Node;
use crate::publish::UNCHECKED_PUBLISH_BYTES;
use crate::replies::MAX_IN_FLIGHT_BYTES;
use crate::run::{Run, Script};

/// The most arguments that a command in a run may have. A longer command gains little from a run, and may
/// cost more there, because it must see the run's earlier writes.
const MAX_ARGUMENTS: usize = 32;

/// Why a run ends before a command.
enum End {
    Full,
    OtherMemoryLimit,
    KeysMayPart,
    /// Only in a run for one `raft` group does a read gain from waiting for a later write.
    ReadBeforeWrite,
    UnsuitableRead,
    UnsuitableGroup,
    Redirected,
    CannotSpanGroups,
    UnsuitableForLeaderless,
    TooManyArguments,
    ValuesMayBeLarge,
    UnsuitableScript,
}

/// The conditions under which a run is being collected, and what its commands have established so far.
struct Collector<'a, H: Host> {
    dispatch: &'a Dispatch<H>,
    placement: &'a Placement,
    level: Option<Consistency>,
    notifies: bool,
    /// Whether the connection has its own consistency or acknowledgement level.
    has_options: bool,
    has_limits: bool,
    joins_sets: bool,
    /// The most commands in a run that has others than plain `SET`s.
    max_mixed: usize,
    /// Whether the run has commands for several groups.
    is_scattered: bool,
    begins_with_read: bool,
    first_limit: Option<Option<&'a Bytes>>,
    /// The last group whose values the node is known to see.
    replicated: Option<PartitionId>,
    value_bytes: usize,
}

impl<H: Host> Collector<'_, H> {
    /// Accounts for a command that joins the run, or says why it cannot.
    #[inline]
    fn join(&mut self, run: &mut Run, (command, arguments, group): Candidate<'_>) -> Result<(), End> {
        let (dispatch, placement) = (self.dispatch, self.placement);
        let is_set = self.joins_sets && run.has_only_sets() && arguments.len() == 3 && command.name == "set";
        let first = *run.groups.first().unwrap_or(&group);
        let (is_new, is_scattered) = (!run.groups.contains(&group), self.is_scattered || group != first);
        let has_several = !is_set && arguments.len() > 2 && !command.has_one_key();
        let ends_sets = || run.has_only_sets() && !is_set;
        let is_redirected =
            || dispatch.host.redirects() && dispatch.host.redirection(command, arguments).is_some();
        match () {
            () if !is_set && run.count() >= self.max_mixed => Err(End::Full),
            () if self.has_limits && !self.shares_limit(command, arguments) => Err(End::OtherMemoryLimit),
            () if has_several && !dispatch.keeps_keys_together(command, arguments, group) => {
                Err(End::KeysMayPart)
            }
            () if is_scattered && self.begins_with_read => Err(End::ReadBeforeWrite),
            () if command.is_read() && is_new && (is_scattered || !placement.elects(group)) => {
                Err(End::ReadBeforeWrite)
            }
            () if command.is_read() && !self.serves_reads(group) => Err(End::UnsuitableRead),
            () if is_new && !self.takes_runs(group) => Err(End::UnsuitableGroup),
            () if is_new && is_redirected() => Err(End::Redirected),
            () if is_scattered && is_new && !may_scatter(placement, [first, group]) => {
                Err(End::CannotSpanGroups)
            }
            () if is_scattered && (is_new || ends_sets()) && !self.spans_groups(group, is_set) => {
                Err(End::CannotSpanGroups)
            }
            () if !is_set && self.is_leaderless(group) && !suits_leaderless(command, arguments) => {
                Err(End::UnsuitableForLeaderless)
            }
            () if is_long(arguments) => Err(End::TooManyArguments),
            () => Ok(()),
        }?;
        if !is_set && depends_on_size(command, arguments) {
            self.add_values(group).ok_or(End::ValuesMayBeLarge)?;
        }
        if is_script(command) {
            // Only a leader can send a run back, and only from this version on.
            let is_tried = placement.version >= Version::V6 && !placement.is_merged(group);
            is_tried
                .then(|| dispatch.add_script(run, command, arguments))
                .flatten()
                .ok_or(End::UnsuitableScript)?;
        }
        consort_types::reached!("run.several_keys", has_several && run.count() > 0);
        self.begins_with_read |= run.count() == 0 && command.is_read();
        (run.sets, self.is_scattered) = (run.sets + usize::from(is_set), is_scattered);
        Ok(())
    }

    /// Whether the command's keys have the same memory limit as the run's first key.
    fn shares_limit(&mut self, command: &'static Command, arguments: &[Bytes]) -> bool {
        keys_in(command, arguments).all(|key| {
            shared_limit(self.placement, key).is_some_and(|it| *self.first_limit.get_or_insert(it) == it)
        })
    }

    fn is_plain(&self, group: PartitionId) -> bool {
        self.dispatch.host.state().router.is_plain(self.placement, self.level, group)
    }

    fn is_leaderless(&self, group: PartitionId) -> bool {
        !group.is_raft() && self.placement.replica_sets.get(&group).is_some_and(|it| it.leaderless.is_some())
    }

    fn takes_runs(&self, group: PartitionId) -> bool {
        match self.placement.replica_sets.get(&group) {
            // A keyspace with bounded counters must accept or refuse each key separately.
            Some(set) => !set.bounded,
            // If a split separates the commands of a run, the run returns no session position. So a group
            // that can split takes runs only from connections that need none.
            None => self.is_plain(group) || (self.max_mixed > 0 && !group.is_raft()),
        }
    }

    /// A read cannot join if it needs its own consistency level or a key-miss notification.
    fn serves_reads(&self, group: PartitionId) -> bool {
        match self.placement.is_merged(group) {
            _ if self.has_options || self.notifies => false,
            true => self.placement.reads.is_empty(),
            false => self.is_plain(group),
        }
    }

    /// Whether a run may have commands for `group` beside those for other groups.
    fn spans_groups(&self, group: PartitionId, has_only_sets: bool) -> bool {
        // Requests that wait may be gathered into one batch across groups, which cannot hold the parts of a
        // run.
        let suits_batches = || match self.dispatch.keeps_order_across_groups() {
            true => has_only_sets,
            false => !self.dispatch.gathers_requests(),
        };
        !self.has_options && (!self.placement.elects(group) || (self.is_plain(group) && suits_batches()))
    }

    /// Counts the reply of a command that may use large values. Returns `None` if the node's replica cannot
    /// tell whether it does, or if the connection's recent replies leave no room for it.
    fn add_values(&mut self, group: PartitionId) -> Option<()> {
        let pipeline = self.dispatch.pipeline.borrow();
        if self.replicated != Some(group) {
            // A pending write outside any run may be making a value long.
            let is_known =
                self.placement.has_replica(group, self.dispatch.node.id()) && !pipeline.has_single_write();
            self.replicated = Some(is_known.then_some(group)?);
        }
        (self.value_bytes < MAX_IN_FLIGHT_BYTES).then(|| self.value_bytes += pipeline.expected_reply_bytes())
    }

    /// Whether the reads that were collected to be answered in place may begin the run.
    fn accepts_reads(&mut self, run: &mut Run) -> bool {
        let (list, groups) = (std::mem::take(&mut run.list), std::mem::take(&mut run.groups));
        let accepts = list.members.iter().zip(&groups).all(|(member, group)| {
            let joins = self.join(run, (member.command, list.arguments_of(member), *group)).is_ok();
            run.groups.push(*group);
            joins
        });
        (run.list, run.groups) = (list, groups);
        accepts
    }
}

impl<H: Host> Dispatch<H> {
    /// Extends a run that is empty or has only reads. Also returns the size of the values that its replies
    /// may hold until the commit.
    pub(super) fn collect_request(&self, mut run: Arc<Run>, input: &mut Input<'_>) -> (Arc<Run>, usize) {
        let placement = self.node.placement();
        let max_mixed = if placement.takes_mixed_runs() { self.options.run_commands } else { 0 };
        let (level, notifies) = (self.host.consistency(), self.host.has_notifications());
        let has_options = level.is_some() || self.host.acknowledgement().is_some();
        let mut collector = Collector {
            dispatch: self,
            placement: &placement,
            level,
            notifies,
            has_options,
            has_limits: !placement.memory_limits.is_empty() || !placement.imports.is_empty(),
            // Plain `SET`s travel as an `MSET` only if that changes nothing. An `MSET` sends just one
            // notification for a repeated key, and a primary logs its parts without their author.
            joins_sets: !notifies && self.author().is_none(),
            max_mixed,
            is_scattered: false,
            begins_with_read: false,
            first_limit: None,
            replicated: None,
            value_bytes: 0,
        };
        let max = if max_mixed == 0 && (has_options || notifies) { 0 } else { usize::MAX };
        if run.count() == 0 || collector.accepts_reads(Arc::get_mut(&mut run).expect("it is not shared yet"))
        {
            run = self.collect(run, input, max, |run, candidate| collector.join(run, candidate).is_ok());
        }
        (run, collector.value_bytes)
    }

    /// Prepares a script for the leader, once for all its calls in the run. Returns `None` if the script
    /// cannot be part of a run.
    fn add_script(&self, run: &mut Run, called: &'static Command, arguments: &[Bytes]) -> Option<()> {
        // The script must begin the next run then, so that it waits for messages that have piled up.
        (run.count() == 0 || self.pipeline.borrow().published_bytes < UNCHECKED_PUBLISH_BYTES)
            .then_some(())?;
        if run.script_of(arguments).is_none() {
            self.host.state().tracking.is_none().then_some(())?;
            let mut own = unqualified(called, arguments).into_owned();
            let command = self.host.expand_script(called, &mut own).ok()?;
            // A script that needs another group must become a transaction before later commands take effect.
            let may_span_groups = || self.sequence.is_active && may_use_other_keys(&own[1]);
            (command.name == "eval" && !may_span_groups()).then_some(())?;
            self.qualify(command, &mut own);
            self.host.request_report(command, &mut own, ScriptPlace::Run);
            self.host.attach_key_rules(command, &mut own, ScriptPlace::Run);
            // The prepared script includes the user's permissions, which may be long.
            (own[1].len() <= MAX_BYTES).then_some(())?;
            let (called, expanded) = (arguments.first_chunk()?.clone(), own.first_chunk()?.clone());
            let first = run.scripts.first().filter(|_| planted!(self.options, Bug::RunCallsFirstScript));
            let expanded = first.map_or(expanded, |first| first.expanded.clone());
            run.scripts.push(Script { called, expanded, command });
            consort_types::reached!("run.script", run.count() > 0);
        }
        Some(())
    }

    /// Whether the keys of a command are sure to stay in one group. If a split could turn the command into a
    /// transaction across groups, it needs a request of its own.
    fn keeps_keys_together(&self, command: &Command, arguments: &[Bytes], group: PartitionId) -> bool {
        let (placement, slot) =
            (self.node.borrow_placement(), key_slot(&arguments[1 + command.numkeys as usize]));
        let may_part = self.sequence.is_active && placement.elects(group);
        matches!(consort_data::route(command, arguments, &**placement, 0), Ok(Route::Location(_)))
            && (!may_part || keys_in(command, arguments).all(|key| key_slot(key) == slot))
    }
}

#[inline]
pub(super) fn is_long(arguments: &[Bytes]) -> bool {
    arguments.len() > 1 + MAX_ARGUMENTS
}

fn may_scatter(placement: &Placement, groups: [PartitionId; 2]) -> bool {
    placement.joins_groups()
        && (groups.iter().all(|it| placement.elects(*it)) || groups.iter().all(|it| placement.is_merged(*it)))
}

/// Whether a command may join a run in a `leaderless` group. A conditional write would have the whole run
/// refused, and with sloppy quorums, `APPEND` logs the whole string.
fn suits_leaderless(command: &Command, arguments: &[Bytes]) -> bool {
    command.name != "append" && !is_conditional_write(command, arguments)
}
