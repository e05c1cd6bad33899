//! Takes a [run of reads](crate::read_run) through its steps, while the connection's later commands wait.
//!
//! 1. The node's replicas answer what they can: on this worker at once, and on each other after one message.
//! 2. If enough reads are left, each of their groups gets one request. It fetches a read index, after which
//!    step 1 repeats, or it carries the reads to the leader.
//! 3. The rest take the general path, and the replies behind them are queued in order.

use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use consort_cluster::model::read_list::{Fallback, MAX_SEGMENT_READS};
use consort_cluster::model::request::{Admin, Call};
use consort_data::Command;
use consort_resp::Limits;
use consort_types::{PartitionId, Time, planted};

use super::{COMMAND_OVERHEAD_BYTES, Dispatch, Host};
use crate::bug::Bug;
use crate::client::Client;
use crate::node::{Node, ReplyTarget, Routed, ShardAccess};
use crate::read_run::{Answered, Conditions, ReadRun};
use crate::replies::{Finisher, ReplyStyle};

/// The limit on a run that is likely to wait.
const MAX_WAITING_READS: usize = 128;
/// The reads that are worth a round trip to a leader, and those that are worth delaying further input.
const MIN_READS: usize = 4;
const MIN_READS_BEFORE_INPUT: usize = 16;
/// After most of the reads that it waited for were declined, a connection waits for none for this long. The
/// cause, such as long values, usually lasts.
const DECLINED_PAUSE_MS: u64 = 100;
/// The part of the request timeout in which a run waits for leaders.
const TIMEOUT_DIVISOR: u64 = 8;

/// The start of a connection's input, for which followers have requested read indexes.
#[derive(Clone, Copy, Debug)]
pub(super) struct IndexedInput {
    arrived: Time,
    bytes: usize,
    /// The group of all reads since then.
    group: Option<PartitionId>,
}

#[derive(Debug, Default)]
pub(super) struct Reads<Row> {
    open: Option<Box<OpenRun<Row>>>,
    /// The number of workers that have segments of the open run.
    pub awaited_workers: usize,
    indexed_input: Option<IndexedInput>,
    pub expects_to_wait: bool,
    /// The end of the pause for runs below [`MIN_READS`], and for longer ones, which succeed more often.
    pub paused_until_ms: [u64; 2],
}

impl<Row> Reads<Row> {
    pub fn reply_bytes(&self) -> usize {
        self.open.as_ref().map_or(0, |open| open.run.reply_bytes())
    }
}

#[derive(Debug)]
struct OpenRun<Row> {
    run: ReadRun,
    conditions: Conditions,
    row: Row,
    /// A time by which the run and `later_bytes` of input behind it had arrived.
    arrived: Time,
    later_bytes: usize,
    has_waited: bool,
    /// When step 2 began.
    asked_at_ms: Option<u64>,
    /// Whether step 3 has begun.
    is_ending: bool,
}

impl<H: Host> Dispatch<H> {
    /// Call it before each command, since any but a read in place may see a newer state than the read index.
    pub(super) fn take_indexed_input(&mut self) -> Option<IndexedInput> {
        let indexed = self.reads.indexed_input.take();
        if planted!(self.options, Bug::ReadIndexOutlivesPipeline) {
            self.reads.indexed_input = indexed;
        }
        indexed
    }

    /// Begins a run. Returns false if the next command must take the general path.
    pub(super) fn begin_reads(
        &mut self,
        indexed: Option<IndexedInput>,
        (input, limits): (&mut BytesMut, &Limits),
        shard: impl ShardAccess,
    ) -> bool {
        let Some(mut open) = self.collect_reads(indexed, input, limits) else { return false };
        let Some(now) = self.answer_here(&mut open, shard) else {
            open.run.recycle();
            return false;
        };
        open.arrived = open.conditions.arrived.unwrap_or(now);
        for group in open.run.groups() {
            self.host.state_mut().router.record_in_place(group, open.run.options_of(group));
            self.streak.record(group);
        }
        self.reads.expects_to_wait = open.run.unanswered() > 0;
        self.advance_reads(open, input, limits)
    }

    /// The reads of the open run are still in the input.
    pub(super) fn drop_reads(&mut self) {
        (self.reads.open, self.reads.indexed_input) = (None, None);
        self.pipeline.borrow_mut().leader_reads.clear();
    }

    pub(super) fn has_open_reads(&self) -> bool {
        self.reads.open.is_some()
    }

    /// Like [`Dispatch::begin_reads`], once everything that the open run waits for has returned.
    pub(super) fn continue_reads(
        &mut self,
        input: &mut BytesMut,
        limits: &Limits,
        shard: impl ShardAccess,
    ) -> bool {
        let Some(mut open) = self.reads.open.take() else { return false };
        // Malformed input is discarded.
        if input.is_empty() {
            return false;
        }
        if !open.is_ending {
            self.reads.awaited_workers = 0;
            let mut pipeline = self.pipeline.borrow_mut();
            pipeline.answered_reads.drain(..).for_each(|reads| open.run.on_worker_reply(reads));
            pipeline
                .leader_reads
                .drain(..)
                .for_each(|(group, reply)| open.run.on_leader_reply(group, &reply));
            drop(pipeline);
            if open.run.unanswered() > 0 {
                self.begin_turn();
                self.answer_here(&mut open, shard);
            }
        }
        self.advance_reads(*open, input, limits)
    }

    fn collect_reads(
        &self,
        indexed: Option<IndexedInput>,
        input: &[u8],
        limits: &Limits,
    ) -> Option<OpenRun<H::Row>> {
        let (routed, session, mut row) = (self.node.placement(), self.host.state(), None);
        let mut collect = |bytes: usize| {
            let mut path = self.short_path(&routed, limits, &mut row);
            let max_reads = if self.reads.expects_to_wait { MAX_WAITING_READS } else { MAX_SEGMENT_READS };
            path.max_commands = path.max_commands.min(max_reads);
            let worker_of = |group| self.node.other_worker_of(group);
            let plan = |group, level| {
                session.router.plan_in_place(
                    &routed,
                    (&self.session_settings(), self.node.id()),
                    group,
                    level,
                )
            };
            let (input, level) = (&input[..bytes.min(input.len())], self.host.consistency());
            ReadRun::collect(&mut path, input, (&session.router, level), plan, worker_of)
        };
        let indexed_run = indexed.and_then(|indexed| Some((collect(indexed.bytes)?, Some(indexed))));
        let (run, indexed) = indexed_run.or_else(|| Some((collect(usize::MAX)?, None)))?;
        let group = run.group();
        let is_ordered = || run.groups().any(|it| routed.elects(it)) && self.is_ordered_across_groups();
        // Replicas that have applied their read indexes may still lag by different amounts.
        let indexed = indexed.filter(|indexed| (group.is_some() && indexed.group == group) || !is_ordered());
        let conditions = Conditions {
            is_sequential: group.is_none() && is_ordered(),
            routed,
            protocol: session.protocol,
            arrived: indexed.map(|indexed| indexed.arrived),
            needs_leader: self.host.redirects(),
        };
        Some(OpenRun {
            later_bytes: indexed.map_or(input.len(), |indexed| indexed.bytes) - run.request_bytes(),
            run,
            conditions,
            row: row.unwrap_or_default(),
            arrived: Time::NEVER,
            has_waited: indexed.is_some(),
            asked_at_ms: None,
            is_ending: false,
        })
    }

    /// Returns the time, or `None` if the shard is in use.
    fn answer_here(&self, open: &mut OpenRun<H::Row>, shard: impl ShardAccess) -> Option<Time> {
        shard.read(|(shard, now)| {
            let mut pipeline = self.pipeline.borrow_mut();
            let mut output = if pipeline.is_empty() { Some(pipeline.output()) } else { None };
            let begin = output.as_ref().map_or(0, |output| output.len());
            let reads = open.run.answer(&open.conditions, (shard, now), output.as_deref_mut());
            if let Some(output) = output {
                self.host.on_reads_answered(reads, &output[begin..]);
            }
            Some(now.time)
        })
    }

    fn advance_reads(&mut self, mut open: OpenRun<H::Row>, input: &mut BytesMut, limits: &Limits) -> bool {
        let (now_ms, before) = (self.begin_turn(), input.len());
        open.run.report_positions(&mut self.host.state_mut().router);
        let mut send = |reads: Answered<'_>, replies: BytesMut| {
            self.host.on_reads_answered(reads, &replies);
            self.pipeline.borrow_mut().ready_encoded(replies);
        };
        for (command, taken) in open.run.take(&mut send) {
            input.advance(taken.requests.len());
            self.commands += taken.count as u64;
            self.host.on_reads_taken((command, taken, open.row), open.has_waited, limits, now_ms);
        }
        if !open.is_ending && self.waits_for_reads(&mut open, now_ms) {
            self.reads.open = Some(Box::new(open));
            return true;
        }
        open.is_ending = true;
        if let Some(asked_at_ms) = open.asked_at_ms.filter(|_| open.run.unanswered() > 0) {
            let waited_ms = (now_ms - asked_at_ms).min(self.node.request_timeout_ms() / TIMEOUT_DIVISOR);
            self.turn_deadline = Some(self.node.deadline() - Duration::from_millis(waited_ms));
        }
        if open.run.has_replies() {
            open.run.skip();
            self.reads.open = Some(Box::new(open));
            return false;
        }
        // Declined reads wait again only if the last wait was worth it.
        let (count, unanswered) = (open.run.count(), open.run.unanswered());
        open.run.recycle();
        input.len() < before
            && (unanswered == 0 || !open.has_waited || count - unanswered >= MAX_SEGMENT_READS)
    }

    /// Begins the next wait, or notes what the outcome means for later runs.
    fn waits_for_reads(&mut self, open: &mut OpenRun<H::Row>, now_ms: u64) -> bool {
        let (count, unanswered) = (open.run.count(), open.run.unanswered());
        if unanswered == 0 {
            let outlives = planted!(self.options, Bug::ReadIndexOutlivesPipeline);
            let bytes = if outlives { usize::MAX } else { open.later_bytes };
            let arrived = open.conditions.arrived.filter(|_| bytes > 0);
            self.reads.indexed_input =
                arrived.map(|arrived| IndexedInput { arrived, bytes, group: open.run.group() });
            return false;
        }
        let pause = usize::from(count >= MIN_READS);
        if now_ms >= self.reads.paused_until_ms[pause]
            && self.node.busy_error().is_none()
            && (self.ask_workers(open) || self.ask_leaders(open, now_ms))
        {
            if !std::mem::replace(&mut open.has_waited, true) {
                self.host.on_reads_sent();
            }
            return true;
        }
        if open.has_waited && count - unanswered < unanswered.min(MAX_SEGMENT_READS) {
            self.reads.paused_until_ms[pause] = now_ms + DECLINED_PAUSE_MS;
        }
        false
    }

    fn ask_workers(&mut self, OpenRun { run, conditions, later_bytes, .. }: &mut OpenRun<H::Row>) -> bool {
        // Each segment may take a round trip, so a long pipeline is faster as a transaction.
        let max_segments =
            if *later_bytes == 0 { MAX_SEGMENT_READS } else { run.count() / MIN_READS_BEFORE_INPUT };
        if conditions.is_sequential && run.groups().count() > max_segments {
            return false;
        }
        for reads in run.for_workers(conditions) {
            self.reads.awaited_workers += 1;
            self.node.send_reads(self.host.client().id(), reads);
        }
        self.reads.awaited_workers > 0
    }

    fn ask_leaders(&mut self, open: &mut OpenRun<H::Row>, now_ms: u64) -> bool {
        let (unanswered, is_last) = (open.run.unanswered(), open.later_bytes == 0);
        if unanswered < if is_last { MIN_READS } else { MIN_READS_BEFORE_INPUT }
            || open.conditions.is_sequential
            || open.conditions.arrived.is_some()
        {
            return false;
        }
        let Some(groups) = open.run.fallbacks() else { return false };
        // A read index serves the rest of the input too, whereas each further run would wait for the leader.
        // Nor may later reads use an index that is older than the leader's replies.
        let is_forwarded = groups.values().any(|fallback| *fallback == Fallback::Leader);
        if unanswered < 2 * groups.len() || (is_forwarded && !is_last) || !self.node.has_room(groups.len()) {
            return false;
        }
        let (protocol, routed) = (open.conditions.protocol, Routed::by(&open.conditions.routed));
        // If a request fails, its reads get their own attempts and errors, in the rest of the timeout.
        let deadline = open.arrived + Duration::from_millis(self.node.request_timeout_ms() / TIMEOUT_DIVISOR);
        for (group, fallback) in groups {
            let is_for_leader = fallback == Fallback::Leader;
            let (call, finisher, bytes) = if is_for_leader {
                let reads = Box::new(open.run.for_leader(group, self.host.database(), protocol));
                (Call::Admin(Admin::Reads(reads)), Finisher::Reads(group), open.run.request_bytes())
            } else {
                open.run.retry(group);
                // The reply may come from the leader, and be newer than those that follow.
                (cheapest_read(), Finisher::Discard, COMMAND_OVERHEAD_BYTES)
            };
            let (client, pipeline) = (self.host.client().id(), self.pipeline.clone());
            let slot =
                pipeline.borrow_mut().wait(ReplyStyle { protocol, silent: true }, finisher, 1, false, bytes);
            let target = ReplyTarget { client, pipeline, slot, part: 0, bytes };
            self.node.submit((group, routed), call, None, deadline, is_for_leader, target);
        }
        let arrived =
            if planted!(self.options, Bug::OlderReadIndexAccepted) { Time(0) } else { open.arrived };
        (open.conditions.arrived, open.asked_at_ms) = (Some(arrived), Some(now_ms));
        self.exclusive = true;
        true
    }
}

fn cheapest_read() -> Call {
    let command = Command::lookup(b"dbsize").expect("known command");
    Call::Command { command, arguments: vec![Bytes::from_static(b"DBSIZE")], token: None }
}
