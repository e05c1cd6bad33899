//! Decides whether a connection may take a [run](crate::short_path), and submits those that write.

use std::cell::LazyCell;

use bytes::BytesMut;
use consort_cluster::Placement;
use consort_cluster::contract::in_place::ReadsInPlace;
use consort_cluster::model::request::Call;
use consort_cluster::model::run::{MAX_BYTES, may_join};
use consort_cluster::model::version::Version;
use consort_data::database::name_of;
use consort_data::{Command, KeyLocation};
use consort_resp::{Limits, PeekedRequest};
use consort_types::planted;

use super::{Dispatch, Host};
use crate::bug::Bug;
use crate::node::{Node, ShardAccess};
use crate::replies::Finisher;
use crate::short_path::ShortPath;
use crate::state::ReplyMode;
use crate::write_run::{MAX_ARGUMENTS, WriteRun};

/// A run is one request, so each command is charged this much against the limits on bytes in flight.
const COMMAND_CHARGE_BYTES: usize = 4 << 10;

impl<H: Host> Dispatch<H> {
    /// Takes a run from the start of `input`. Returns false if the next command must take the general path.
    pub(super) fn try_short_path(
        &mut self,
        input: &mut BytesMut,
        limits: &Limits,
        shard: impl ShardAccess,
    ) -> bool {
        if self.has_open_reads() {
            return self.continue_reads(input, limits, shard);
        }
        let indexed = self.take_indexed_input();
        let Some(command) = self.peek_run(input, limits) else { return false };
        let now_ms = self.begin_turn();
        if !self.is_plain(command, now_ms) {
            return false;
        }
        self.collect_positions();
        match command.is_read() {
            true => self.begin_reads(indexed, (input, limits), shard),
            false => self.take_writes((input, limits), shard, now_ms),
        }
    }

    /// The first command, if it may begin a run.
    fn peek_run(&self, input: &[u8], limits: &Limits) -> Option<&'static Command> {
        let (is_idle, may_write) = (self.pipeline.borrow().is_empty(), self.commands >= self.next_run_at);
        let mut request = PeekedRequest::new(input, limits).filter(|_| is_idle || may_write)?;
        let command = Command::lookup(request.next()?)?;
        if command.is_read() {
            return (is_idle && command.is_simple_read()).then_some(command);
        }
        let mut is_followed = || {
            request.by_ref().take(MAX_ARGUMENTS).for_each(drop);
            request.end().is_some_and(|end| end < input.len().min(MAX_BYTES))
        };
        (may_write && may_join(command) && is_followed()).then_some(command)
    }

    fn take_writes(
        &mut self,
        (input, limits): (&mut BytesMut, &Limits),
        shard: impl ShardAccess,
        now_ms: u64,
    ) -> bool {
        let mut row = None;
        let mut collect =
            |shard: Option<&dyn ReadsInPlace>| self.collect_writes((input, limits), shard, &mut row);
        let Some(mut run) = shard.read(|(shard, _)| collect(Some(shard))).or_else(|| collect(None)) else {
            self.next_run_at = u64::MAX;
            return false;
        };
        let examined = run.count() as u64;
        let Some(length) = run.close() else {
            // With many partitions, most attempts fail.
            self.next_run_at = self.commands + examined;
            return false;
        };
        run.requests = input.split_to(length).freeze();
        self.commands += run.count() as u64;
        self.host.on_write_run(&run, row.unwrap_or_default(), limits, now_ms);
        self.submit_run(&run, length + run.value_bytes + run.count() * COMMAND_CHARGE_BYTES, now_ms);
        true
    }

    /// The node lends its shard meanwhile, so nothing here may use it.
    fn collect_writes(
        &self,
        (input, limits): (&[u8], &Limits),
        shard: Option<&dyn ReadsInPlace>,
        row: &mut Option<H::Row>,
    ) -> Option<WriteRun> {
        let placement = self.node.placement();
        // These would refuse a whole run because of one command.
        let is_usual =
            placement.feeds.is_empty() && placement.moving.is_none() && placement.regions.refusals.is_empty();
        let max_mixed =
            if is_usual && placement.version >= Version::V5 { self.options.run_commands } else { 0 };
        let (level, notifies) = (self.host.consistency(), self.host.has_notifications());
        let has_options = level.is_some() || self.host.acknowledgement().is_some();
        if max_mixed == 0 && (has_options || notifies) {
            return None;
        }
        let is_plain = |group| self.host.state().router.is_plain(&placement, level, group);
        let takes_runs = |group| match placement.replica_sets.get(&group) {
            // Bounded counters judge each key.
            Some(set) => !set.bounded && (set.leaderless.is_none() || placement.version >= Version::V4),
            // A run that a split separates returns no session position.
            None => is_plain(group) || (max_mixed > 0 && !group.is_raft()),
        };
        // A batch cannot take the parts of a run.
        let suits_batches = |has_only_sets| {
            if self.is_ordered_across_groups() { has_only_sets } else { !self.gathers_requests() }
        };
        // It may be making a value long.
        let has_single_write = LazyCell::new(|| self.pipeline.borrow().has_single_write());
        Some(WriteRun::collect(
            &mut self.short_path(&placement, limits, row),
            input,
            // An `MSET` notifies of a repeated key only once.
            (max_mixed, !notifies),
            |group, has_only_sets| {
                !has_options
                    && (!placement.elects(group) || (is_plain(group) && suits_batches(has_only_sets)))
            },
            |group, key| takes_runs(group) && !self.is_redirected(key),
            |command, group, key| {
                // A read needs its own level and key-miss notification, and no acknowledgement.
                let has_no_level =
                    || is_plain(group) || (placement.is_merged(group) && placement.reads.is_empty());
                let suits = !command.is_read() || (!has_options && !notifies && has_no_level());
                let bytes = shard.filter(|_| suits && !*has_single_write)?.key_bytes(group, key)?;
                // The value may be growing, and the leader cannot withhold the reply to a write.
                (bytes <= MAX_BYTES).then(|| bytes.max(self.expected_reply_bytes(!command.is_read())))
            },
        ))
    }

    fn submit_run(&mut self, run: &WriteRun, bytes: usize, now_ms: u64) {
        let finish = |order| Finisher::Run { count: run.count() as u32, reads: run.reads(), order };
        let note = |host: &H, call: &Call| {
            if !run.has_only_sets() {
                host.on_run_routed(call, now_ms);
            }
        };
        if !run.is_scattered() {
            let call = run.call();
            note(&self.host, &call);
            self.submit_one(run.first_group(), call, finish(Vec::new()), true, bytes);
        } else if self.is_ordered_across_groups() && self.node.placement().elects(run.first_group()) {
            self.submit_joined(KeyLocation::default(), run.call(), finish(Vec::new()), true, bytes);
        } else {
            let (calls, order) = run.calls_by_group();
            calls.iter().for_each(|(_, call)| note(&self.host, call));
            self.submit_parts(calls, finish(order), true, bytes);
        }
    }

    /// Whether a write of the key would get `MOVED`.
    fn is_redirected(&self, key: &[u8]) -> bool {
        let write = || Command::lookup(b"incr").expect("known command");
        self.host.redirects()
            && self.host.redirection(write(), &["incr".into(), key.to_vec().into()]).is_some()
    }

    /// The commands are recorded together, so they must all have the row of the first.
    pub(super) fn short_path<'a>(
        &self,
        placement: &'a Placement,
        limits: &Limits,
        first_row: &'a mut Option<H::Row>,
    ) -> ShortPath<'a, impl FnMut(&'static Command, &[u8]) -> bool + use<'a, H>> {
        let row_of = self.host.rows();
        let permits =
            self.host.key_check().filter(|_| !planted!(self.options, Bug::ShortPathIgnoresPermissions));
        let accepts = move |command: &'static Command, key: &[u8]| {
            let row = row_of(key);
            *first_row.get_or_insert(row) == row
                && permits.as_ref().is_none_or(|permits| permits(command, name_of(key)))
        };
        let (database, max_commands) = (self.host.database(), self.options.in_flight);
        let database = if planted!(self.options, Bug::ShortPathIgnoresDatabase) { 0 } else { database };
        ShortPath { placement, limits: *limits, database, max_commands, accepts }
    }

    /// Whether the general path would do nothing but check permissions and route the command.
    fn is_plain(&self, command: &Command, now_ms: u64) -> bool {
        let session = self.host.state();
        self.host.admits_all(now_ms)
            && session.reply_mode == ReplyMode::On
            && session.tracking.is_none()
            && !self.transaction.is_open()
            && !self.subscriptions.has_any()
            && self.node.busy_error().is_none()
            && !self.node.channels().has_monitors()
            && self.check_routable(command).is_ok()
    }
}
