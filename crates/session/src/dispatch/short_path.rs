//! Decides whether a connection may use the [short path](crate::short_path).

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use consort_core::{PartitionId, Time, planted};
use consort_data::Command;
use consort_replication::model::request::Call;
use consort_resp::{Limits, peek_request};

use super::{COMMAND_OVERHEAD_BYTES, Dispatch, Host};
use crate::bug::Bug;
use crate::client::Client;
use crate::node::{Node, ReplyTarget, ShardAccess};
use crate::replies::{Finisher, ReplyStyle};
use crate::short_path::{ReadRun, RemoteReads, ShortPath, peek_read};
use crate::state::ReplyMode;

/// Coalesced `SET`s are one request, so each is charged this much against the limits on bytes in flight.
const SET_CHARGE_BYTES: usize = 4 << 10;
/// After reads that it waited for were declined, a connection takes the general path for this long. The
/// cause, such as long values or eviction, usually lasts.
const DECLINED_PAUSE_MS: u64 = 100;
/// The part of the request timeout in which pipelined reads wait for their read index.
const READ_INDEX_TIMEOUT_DIVISOR: u64 = 8;

/// The start of a connection's input, for which a follower has requested a read index.
#[derive(Clone, Copy, Debug)]
pub(super) struct IndexedInput {
    arrived: Time,
    bytes: usize,
}

impl<H: Host> Dispatch<H> {
    /// Runs the simple reads or plain `SET`s at the start of `input`. Returns false if the next command must
    /// take the general path.
    pub(super) fn try_short_path(
        &mut self,
        input: &mut BytesMut,
        limits: &Limits,
        shard: impl ShardAccess,
    ) -> bool {
        if let Some(awaited) = self.awaited_reads.take() {
            self.take_remote_reads(awaited, input, limits);
            return true;
        }
        // Any other command may see or cause a state that is newer than the read index.
        let indexed = self.indexed_input.take();
        if planted!(self.options, Bug::ReadIndexOutlivesPipeline) {
            self.indexed_input = indexed.map(|indexed| IndexedInput { bytes: usize::MAX, ..indexed });
        }
        let is_set = |input| peek_request::<2>(input, b"SET", limits).map(|(_, length)| length);
        let is_write =
            self.may_coalesce && is_set(input).is_some_and(|length| is_set(&input[length..]).is_some());
        let command = match is_write {
            true => Command::lookup(b"set"),
            false if self.pipeline.borrow().is_empty() => peek_read(input, limits),
            false => None,
        };
        let Some(command) = command else { return false };
        let now_ms = self.begin_turn();
        if !self.is_plain(command, now_ms) {
            return false;
        }
        self.collect_positions();
        let (placement, row_of) = (self.node.placement(), self.host.rows());
        // The commands are recorded together, so they must belong to one keyspace.
        let mut first_row = None;
        let accepts = |key: &[u8]| {
            let row = row_of(key);
            *first_row.get_or_insert(row) == row
        };
        let (database, max_commands) = (self.host.database(), self.options.in_flight);
        let database = if planted!(self.options, Bug::ShortPathIgnoresDatabase) { 0 } else { database };
        let mut path = ShortPath { placement: &placement, limits: *limits, database, max_commands, accepts };
        if is_write {
            // A failed attempt is not repeated in this turn: with many partitions, nearly all would fail.
            self.may_coalesce = false;
            if self.host.has_notifications()
                || self.host.redirects()
                || self.host.acknowledgement().is_some()
                || !self.node.has_room(1)
            {
                return false;
            }
            let Some((group, arguments, taken)) = path.coalesce_sets(input, &self.host.state().router) else {
                return false;
            };
            let bytes = taken.requests.len() + taken.count * SET_CHARGE_BYTES;
            self.may_coalesce = true;
            self.commands += taken.count as u64;
            self.host.on_short_path((command, taken, first_row.unwrap_or_default()), false, limits, now_ms);
            self.submit_sets(group, arguments, bytes);
            return true;
        }
        let (session, has_other_workers) = (self.host.state(), self.node.has_other_workers());
        let mut collect = |bytes: usize| {
            path.collect_reads(&input[..bytes.min(input.len())], &session.router, has_other_workers)
        };
        let indexed_run = indexed.and_then(|indexed| Some((collect(indexed.bytes)?, Some(indexed))));
        let Some((mut run, indexed)) = indexed_run.or_else(|| Some((collect(usize::MAX)?, None))) else {
            return false;
        };
        let (row, protocol) = (first_row.unwrap_or_default(), session.protocol);
        // Reads of several groups are not waited for, because the general path overlaps them.
        let group = run.group().filter(|_| now_ms >= self.sends_reads_from_ms);
        if let Some(group) =
            group.filter(|group| has_other_workers && self.node.is_led_by_other_worker(*group))
        {
            self.awaited_reads = Some(row);
            self.host.on_reads_sent();
            self.node.send_reads(self.host.client().id(), placement, RemoteReads::new(group, run, protocol));
            return true;
        }
        let follower = shard.read(|(shard, now)| {
            let arrived = indexed.map_or(now.time, |indexed| indexed.arrived);
            let mut pipeline = self.pipeline.borrow_mut();
            let output = pipeline.output();
            let begin = output.len();
            run.answer(shard, &placement, (arrived, now), (output, protocol));
            self.host.on_reads_answered(&run, &output[begin..]);
            Some((
                group.filter(|group| !run.is_complete() && shard.reads_in_place_as_follower(*group))?,
                now.time,
            ))
        });
        let taken_bytes = self.take_reads(&run, (row, indexed.is_some()), input, limits);
        if let Some(IndexedInput { arrived, bytes }) = indexed {
            let bytes = if planted!(self.options, Bug::ReadIndexOutlivesPipeline) {
                bytes
            } else {
                bytes - taken_bytes
            };
            self.indexed_input = (run.is_complete() && bytes > 0).then_some(IndexedInput { arrived, bytes });
            if taken_bytes == 0 {
                let waited_ns = self.node.request_timeout_ms() / READ_INDEX_TIMEOUT_DIVISOR * 1_000_000;
                self.turn_deadline = Some(Time(self.node.deadline().0.saturating_sub(waited_ns)));
            }
        } else if let Some((group, now)) = follower
            && run.is_worth_waiting(input)
            && !self.host.redirects()
            && self.node.has_room(1)
        {
            let arrived = if planted!(self.options, Bug::OlderReadIndexAccepted) { Time(0) } else { now };
            self.indexed_input = Some(IndexedInput { arrived, bytes: input.len() });
            self.request_read_index(group, now);
            return true;
        }
        taken_bytes > 0
    }

    /// Submits the cheapest strong read. Its reply is discarded: it may come from the leader, and be newer
    /// than those that follow.
    fn request_read_index(&mut self, group: PartitionId, now: Time) {
        let command = Command::lookup(b"dbsize").expect("known command");
        let call = Call::Command { command, arguments: vec![Bytes::from_static(b"DBSIZE")], token: None };
        let (style, bytes) =
            (ReplyStyle { protocol: self.host.state().protocol, silent: true }, COMMAND_OVERHEAD_BYTES);
        let slot = self.pipeline.borrow_mut().wait(style, Finisher::Discard, 1, false, bytes);
        let target = ReplyTarget {
            client: self.host.client().id(),
            pipeline: self.pipeline.clone(),
            slot,
            part: 0,
            bytes,
        };
        // If it fails, the reads get their own attempt and errors, in the rest of the timeout.
        let deadline =
            now + Duration::from_millis(self.node.request_timeout_ms() / READ_INDEX_TIMEOUT_DIVISOR);
        self.exclusive = true;
        self.host.on_reads_sent();
        self.node.submit((group, self.node.routed()), call, None, deadline, false, target);
    }

    fn take_remote_reads(&mut self, row: H::Row, input: &mut BytesMut, limits: &Limits) {
        let mut pipeline = self.pipeline.borrow_mut();
        let reads = pipeline.answered_reads.take().expect("no command is accepted until they are answered");
        pipeline.output().extend_from_slice(&reads.replies);
        drop(pipeline);
        self.begin_turn();
        self.host.on_reads_answered(&reads.run, &reads.replies);
        self.take_reads(&reads.run, (row, true), input, limits);
    }

    /// Returns the length of the answered requests.
    fn take_reads(
        &mut self,
        run: &ReadRun,
        (row, has_waited): (H::Row, bool),
        input: &mut BytesMut,
        limits: &Limits,
    ) -> usize {
        let (now_ms, before) = (self.begin_turn(), input.len());
        if has_waited && !run.is_complete() {
            self.sends_reads_from_ms = now_ms + DECLINED_PAUSE_MS;
        }
        for (command, taken) in run.take(input, &mut self.host.state_mut().router) {
            self.commands += taken.count as u64;
            self.host.on_short_path((command, taken, row), has_waited, limits, now_ms);
        }
        before - input.len()
    }

    /// Whether the general path would do nothing but route the command, whatever its key.
    fn is_plain(&self, command: &Command, now_ms: u64) -> bool {
        let session = self.host.state();
        (self.host.admits_all(now_ms) || planted!(self.options, Bug::ShortPathIgnoresPermissions))
            && session.reply_mode == ReplyMode::On
            && session.tracking.is_none()
            && self.host.consistency().is_none()
            && !self.transaction.is_open()
            && !self.subscriptions.has_any()
            && self.node.busy_error().is_none()
            && !self.node.channels().has_monitors()
            && self.check_routable(command).is_ok()
    }
}
