//! Joins a command with those behind it in the input into a [run](crate::run), and submits the runs that
//! are not answered in place.
//!
//! The first command has already passed the checks on the state of the connection and the node. The others
//! therefore need only the checks that depend on the command, such as its permissions.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use consort_cluster::model::run::{MAX_BYTES, keys_in, may_join};
use consort_data::{Command, KeyLocation, KeyLocator};
use consort_types::{PartitionId, planted};

use super::input::Input;
use super::write_run::is_long;
use super::{Dispatch, Host, RunStage};
use crate::bug::Bug;
use crate::node::Node;
use crate::replies::Finisher;
use crate::run::Run;
use crate::state::ReplyMode;
use crate::tracking::TrackingState;

/// A run counts as only one request, so each of its commands is charged this many bytes against the limits on
/// bytes in flight.
const COMMAND_CHARGE_BYTES: usize = 4 << 10;
const HEADER_BYTES: usize = 6;
/// A run of writes for several groups becomes one transaction only if it has this many commands. Fewer would
/// not repay the cost of a transaction across groups.
const MIN_ACROSS_GROUPS: usize = 12;

/// A command on stored keys, and their group.
pub(super) type Candidate<'a> = (&'static Command, &'a [Bytes], PartitionId);

impl<H: Host> Dispatch<H> {
    /// Whether a run may begin with this command.
    pub(super) fn may_begin_run(&self, command: &Command, arguments: &[Bytes]) -> bool {
        let (session, placement) = (self.host.state(), self.node.borrow_placement());
        may_join(command)
            && (self.may_read_in_place(command) || (self.has_more_input && !is_long(arguments)))
            && session.reply_mode == ReplyMode::On
            && session.tracking.as_ref().is_none_or(TrackingState::treats_all_alike)
            && !self.transaction.is_open()
            && !self.subscriptions.has_any()
            && !placement.moving.as_ref().is_some_and(|moving| moving.is_switching())
            && self.host.allows_runs()
            && self.check_routable(command).is_ok()
    }

    /// A run of reads is answered straight from the local replica, so it must overtake no command in flight.
    #[inline]
    pub(super) fn may_read_in_place(&self, command: &Command) -> bool {
        command.is_read() && self.pipeline.borrow().is_empty()
    }

    /// Adds commands from the input to a run, until it has `max`, for as long as `joins` accepts them. The
    /// first command that it does not accept stays in the input.
    #[inline]
    pub(super) fn collect(
        &self,
        mut shared: Arc<Run>,
        input: &mut Input<'_>,
        max: usize,
        mut joins: impl FnMut(&mut Run, Candidate<'_>) -> bool,
    ) -> Arc<Run> {
        let (placement, row_of) = (self.node.borrow_placement(), self.host.rows());
        let run = Arc::get_mut(&mut shared).expect("it is not shared yet");
        let mut list = std::mem::take(&mut run.list);
        let mut row = list.members.first().map(|first| row_of(&first.keys(&list.arguments)[0]));
        let database = if planted!(self.options, Bug::RunIgnoresDatabase) { 0 } else { self.host.database() };
        let group_of = |key: &[u8]| placement.group_at(placement.location_of(key));
        let checks_all = !planted!(self.options, Bug::RunChecksOnlyFirstPermission);
        for count in run.count()..max.min(self.options.in_flight) {
            let begin = list.arguments.len();
            if !input.next_into(&mut list.arguments) {
                break;
            }
            let permits = |command: &'static Command, arguments: &[Bytes]| {
                count == 0 || !checks_all || self.host.permits(command, arguments)
            };
            if let Some((command, arguments, has_several)) = list.add(begin, database, permits)
                && let Some(key) = arguments.get(1 + command.numkeys as usize)
                && let bytes @ ..=MAX_BYTES =
                    arguments.iter().fold(run.bytes, |sum, it| sum + it.len() + HEADER_BYTES)
                && let (group, own_row) = (group_of(key), row_of(key))
                && *row.get_or_insert(own_row) == own_row
                && (!has_several
                    || keys_in(command, arguments)
                        .all(|key| group_of(key) == group && row_of(key) == own_row))
                && joins(run, (command, arguments, group))
            {
                run.bytes = bytes;
                run.groups.push(group);
            } else {
                input.returned.push_front(list.pop(begin));
                break;
            }
        }
        run.list = list;
        shared
    }

    /// Submits the command at the start of the input, together with the commands that may join it. Returns
    /// false if it has taken nothing, so that the command is still in the input.
    pub(super) fn submit_next_run(&mut self, input: &mut Input<'_>) -> bool {
        let (run, value_bytes) = self.collect_request(Run::empty(), input);
        self.submit_run(run, value_bytes)
    }

    pub(super) fn submit_run(&mut self, run: Arc<Run>, value_bytes: usize) -> bool {
        let (count, group) = (run.count(), run.group());
        let is_transaction = group.is_none()
            && count > 0
            && self.keeps_order_across_groups()
            && self.node.placement().elects(run.groups[0]);
        let is_write = run.list.members.iter().any(|member| !member.command.is_read());
        if count < if is_transaction && is_write { MIN_ACROSS_GROUPS } else { 2 } {
            for (index, member) in run.list.members.iter().enumerate() {
                self.execute(member.command, run.list.request(index).into_owned());
            }
            run.recycle();
            return count > 0;
        }
        self.record_run(&run, 0..count, RunStage::Submitted);
        let publisher = run.has_scripts().then(|| self.node.publisher());
        let finish = |order| Finisher::Run { count: count as u32, reads: run.reads(), order, publisher };
        let (bytes, call) =
            (run.bytes + value_bytes + count * COMMAND_CHARGE_BYTES, || run.call_of(run.list.members.iter()));
        match group {
            Some(group) => self.submit_one(group, call(), finish(Vec::new()), is_write, bytes),
            None if is_transaction => {
                self.submit_joined(KeyLocation::default(), call(), finish(Vec::new()), is_write, bytes)
            }
            None => {
                let (calls, order) = run.calls_by_group();
                self.submit_parts(calls, finish(order), true, bytes);
            }
        }
        true
    }

    /// Reports these members of a run to the host, to monitors and to client-side tracking, as is done for a
    /// single command.
    pub(super) fn record_run(&mut self, run: &Arc<Run>, members: Range<usize>, stage: RunStage) {
        if self.node.channels().has_monitors() {
            for index in members.clone() {
                self.notify_monitors(run.list.members[index].command, &run.list.request(index));
            }
        }
        if self.host.state().tracking.is_some() && !planted!(self.options, Bug::RunIsNotTracked) {
            let commands =
                run.list.members[members.clone()].iter().map(|it| (it.command, run.list.arguments_of(it)));
            commands.clone().for_each(|(command, arguments)| self.track_keys(command, arguments));
            self.note_keys(commands);
        }
        self.commands += members.len() as u64;
        let now_ms = self.begin_turn();
        self.host.on_run(run, members, stage, now_ms);
    }
}
