//! Takes a [run of reads](crate::read_run) through its steps, while the connection's later commands wait.
//!
//! 1. The node's replicas answer what they can: on this worker at once, and on each other after one message.
//! 2. If enough reads are left, each of their groups gets one request. It fetches a read index, after which
//!    step 1 repeats, or it carries the reads to the leader or through a quorum round.
//! 3. If none is answered, ordered reads for several groups become one transaction. Otherwise the rest return
//!    to the input, and the replies behind them are queued in order.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use consort_cluster::model::command_list::{Fallback, MAX_SEGMENT_READS};
use consort_cluster::model::request::{Admin, Call};
use consort_cluster::model::run::keys_in;
use consort_data::Command;
use consort_resp::Value;
use consort_types::{PartitionId, Time, planted};

use super::input::Input;
use super::{COMMAND_OVERHEAD_BYTES, Dispatch, Host, RunStage};
use crate::bug::Bug;
use crate::client::Client;
use crate::node::{Node, ReplyTarget, Routed, ShardAccess};
use crate::read_run::{Conditions, ReadRun};
use crate::replies::{Finisher, MAX_IN_FLIGHT_BYTES, ReplyStyle};
use crate::run::Run;

const MAX_READS: usize = 128;
/// The reads that are worth a round trip to a leader, and those that are worth delaying further input.
const MIN_READS: usize = 2;
const MIN_READS_BEFORE_INPUT: usize = 16;
/// After most of the reads that it waited for were declined, a connection waits for none for this long. The
/// cause, such as long values, usually lasts.
const DECLINED_PAUSE_MS: u64 = 100;
/// The part of the request timeout in which a run waits for leaders.
const TIMEOUT_DIVISOR: u64 = 8;

/// Followers have requested read indexes for all of a connection's input.
#[derive(Clone, Copy, Debug)]
pub(super) struct IndexedInput {
    arrived: Time,
    /// Its length. If that differs, more has arrived.
    bytes: usize,
    /// The group of all reads since then.
    group: Option<PartitionId>,
}

#[derive(Debug, Default)]
pub(super) struct Reads {
    open: Option<Box<OpenRun>>,
    /// The number of workers that have segments of the open run.
    pub awaited_workers: usize,
    indexed_input: Option<IndexedInput>,
    /// The end of the pause for runs below [`MIN_READS`], and for longer ones, which succeed more often.
    pub paused_until_ms: [u64; 2],
}

impl Reads {
    pub fn reply_bytes(&self) -> usize {
        self.open.as_ref().map_or(0, |open| open.reads.reply_bytes())
    }

    pub fn is_open(&self) -> bool {
        self.open.is_some()
    }
}

#[derive(Debug)]
struct OpenRun {
    reads: ReadRun,
    conditions: Conditions,
    /// A time by which the run and the `later_bytes` of input behind it had arrived.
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
    pub(super) fn take_indexed_input(&mut self, input_bytes: usize) -> Option<IndexedInput> {
        match planted!(self.options, Bug::ReadIndexOutlivesPipeline) {
            true => self.reads.indexed_input,
            false => self.reads.indexed_input.take().filter(|indexed| indexed.bytes == input_bytes),
        }
    }

    /// Takes the reads at the start of the input. Returns false if the next one needs a request of its own.
    pub(super) fn begin_reads(
        &mut self,
        indexed: Option<IndexedInput>,
        input: &mut Input<'_>,
        shard: impl ShardAccess,
    ) -> bool {
        let mut run = self.collect_reads(input);
        let count = run.count();
        if count == 0 {
            run.recycle();
            return false;
        }
        // The commit of a write confirms the reads before it too, and their replies leave together.
        if run.list.latest.is_some_and(|next| !next.is_read()) {
            let value_bytes;
            (run, value_bytes) = self.collect_request(run, input);
            if run.count() > count {
                return self.submit_run(run, value_bytes);
            }
        }
        let mut open = self.open_reads(run, indexed, input);
        let Some(now) = self.answer_here(&mut open, shard) else {
            input.put_back(&open.reads.run, 0..open.reads.run.count());
            return false;
        };
        open.arrived = open.conditions.arrived.unwrap_or(now);
        for group in open.reads.groups() {
            self.host.state_mut().router.record_in_place(group, open.reads.run.options_of(group));
            self.streak.record(group);
        }
        self.advance_reads(open, input)
    }

    pub(super) fn drop_reads(&mut self, input: &mut Input<'_>) {
        if let Some(open) = self.reads.open.take() {
            input.put_back(&open.reads.run, open.reads.next..open.reads.run.count());
        }
        self.reads.indexed_input = None;
        self.pipeline.borrow_mut().leader_reads.clear();
    }

    /// Like [`Dispatch::begin_reads`], once everything that the open run waits for has returned.
    pub(super) fn continue_reads(&mut self, input: &mut Input<'_>, shard: impl ShardAccess) -> bool {
        let Some(mut open) = self.reads.open.take() else { return false };
        if !open.is_ending {
            self.reads.awaited_workers = 0;
            let mut pipeline = self.pipeline.borrow_mut();
            pipeline.answered_reads.drain(..).for_each(|reads| open.reads.on_worker_reply(reads));
            pipeline
                .leader_reads
                .drain(..)
                .for_each(|(group, reply)| open.reads.on_leader_reply(group, &reply));
            drop(pipeline);
            if open.reads.unanswered() > 0 {
                self.begin_turn();
                self.answer_here(&mut open, shard);
            }
        }
        self.advance_reads(*open, input)
    }

    fn collect_reads(&self, input: &mut Input<'_>) -> Arc<Run> {
        let (routed, session, own_level) =
            (self.node.borrow_placement(), self.host.state(), self.host.consistency());
        // The connection's level overrides those of the keys, which must agree.
        let (has_levels, mut level) = (own_level.is_none() && !routed.reads.is_empty(), own_level);
        let me = self.node.id();
        self.collect(Run::empty(), input, MAX_READS, |run, (command, arguments, group)| {
            if has_levels {
                level = if run.count() == 0 { routed.read_level(&arguments[1]) } else { level };
                if keys_in(command, arguments).any(|key| routed.read_level(key) != level) {
                    return false;
                }
            }
            // An invalidation could overtake a reply that waits outside the pipeline.
            let may_wait = || {
                self.node.other_worker_of(group).is_some()
                    || run.groups.first().is_some_and(|it| *it != group)
            };
            if session.tracking.is_some() && may_wait() {
                return false;
            }
            let reads = (level, self.has_more_input);
            let plan = || session.router.plan_in_place(&routed, (&self.session_settings(), me), group, reads);
            command.is_read()
                && (run.groups.last() == Some(&group)
                    || session.router.is_plain(&routed, level, group)
                    || run.options_of(group).is_some()
                    || plan().map(|options| run.options.push((group, options))).is_some())
        })
    }

    fn open_reads(&self, run: Arc<Run>, indexed: Option<IndexedInput>, input: &Input<'_>) -> OpenRun {
        let (routed, group) = (self.node.placement(), run.group());
        let is_sequential =
            || run.groups.iter().any(|it| routed.elects(*it)) && self.keeps_order_across_groups();
        // Replicas that have applied their read indexes may still lag by different amounts.
        let indexed =
            indexed.filter(|indexed| (group.is_some() && indexed.group == group) || !is_sequential());
        let conditions = Conditions {
            is_sequential: group.is_none() && is_sequential(),
            routed,
            protocol: self.host.state().protocol,
            arrived: indexed.map(|indexed| indexed.arrived),
            needs_leader: self.host.redirects(),
        };
        OpenRun {
            reads: ReadRun::new(run, |group| self.node.other_worker_of(group)),
            conditions,
            arrived: Time::NEVER,
            later_bytes: input.bytes.len(),
            has_waited: indexed.is_some(),
            asked_at_ms: None,
            is_ending: false,
        }
    }

    /// Returns the time, or `None` if the shard is in use.
    fn answer_here(&self, open: &mut OpenRun, shard: impl ShardAccess) -> Option<Time> {
        shard.read(|(shard, now)| {
            let mut pipeline = self.pipeline.borrow_mut();
            let mut output = if pipeline.is_empty() { Some(pipeline.output()) } else { None };
            let begin = output.as_ref().map_or(0, |output| output.len());
            let reads = open.reads.answer(&open.conditions, (shard, now), output.as_deref_mut());
            if let Some(output) = output {
                self.host.on_reads_answered((&open.reads.run, reads), &output[begin..]);
            }
            Some(now.time)
        })
    }

    fn advance_reads(&mut self, mut open: OpenRun, input: &mut Input<'_>) -> bool {
        let now_ms = self.begin_turn();
        open.reads.report_positions(&mut self.host.state_mut().router);
        let taken = open.reads.take(|reads, replies| {
            let count = reads.1.len() as u32;
            self.host.on_reads_answered(reads, &replies);
            self.pipeline.borrow_mut().ready_encoded(replies, count);
        });
        if !taken.is_empty() {
            self.record_run(
                &open.reads.run,
                taken.clone(),
                RunStage::Answered { has_waited: open.has_waited },
            );
            self.host.on_answer(&Value::OK, true);
        }
        if !open.is_ending && self.waits_for_reads(&mut open, input.is_empty(), now_ms) {
            self.reads.open = Some(Box::new(open));
            return true;
        }
        open.is_ending = true;
        if let Some(asked_at_ms) = open.asked_at_ms.filter(|_| open.reads.unanswered() > 0) {
            let waited_ms = (now_ms - asked_at_ms).min(self.node.request_timeout_ms() / TIMEOUT_DIVISOR);
            self.turn_deadline = Some(self.node.deadline() - Duration::from_millis(waited_ms));
        }
        if open.reads.has_replies() {
            input.put_back(&open.reads.run, taken.end..taken.end + 1);
            open.reads.skip();
            self.reads.open = Some(Box::new(open));
            return false;
        }
        // Reads that other commands follow would wait less as part of their transaction.
        if open.reads.next == 0
            && (input.is_empty() || open.reads.run.count() >= MIN_READS_BEFORE_INPUT)
            && let Some(value_bytes) = self.suits_one_transaction(&open)
        {
            return self.submit_run(open.reads.run, value_bytes);
        }
        // Declined reads wait again only if the last wait was worth it.
        let (count, unanswered) = (open.reads.run.count(), open.reads.unanswered());
        input.put_back(&open.reads.run, taken.end..count);
        open.reads.run.recycle();
        unanswered == 0
            || (!taken.is_empty() && (!open.has_waited || count - unanswered >= MAX_SEGMENT_READS))
    }

    /// Whether reads for several `raft` groups go to a coordinator as they are. Returns the expected size of
    /// their replies.
    fn suits_one_transaction(&self, OpenRun { reads, conditions, .. }: &OpenRun) -> Option<usize> {
        let (run, routed) = (&reads.run, &conditions.routed);
        let value_bytes = run.count() * self.expected_reply_bytes(true);
        let suits = conditions.is_sequential
            && !conditions.needs_leader
            && run.options.is_empty()
            && value_bytes <= MAX_IN_FLIGHT_BYTES
            && Routed::by(routed) == self.node.routed()
            && run.groups.iter().all(|group| routed.elects(*group));
        suits.then_some(value_bytes)
    }

    /// Begins the next wait, or notes what the outcome means for later runs.
    fn waits_for_reads(&mut self, open: &mut OpenRun, is_last: bool, now_ms: u64) -> bool {
        let (count, unanswered) = (open.reads.run.count(), open.reads.unanswered());
        if unanswered == 0 {
            let (bytes, group) = (open.later_bytes, open.reads.run.group());
            self.reads.indexed_input =
                open.conditions.arrived.map(|arrived| IndexedInput { arrived, bytes, group });
            return false;
        }
        let pause = usize::from(count >= MIN_READS);
        if now_ms >= self.reads.paused_until_ms[pause]
            && self.node.busy_error().is_none()
            && self.host.state().tracking.is_none()
            && (self.ask_workers(open, is_last) || self.ask_leaders(open, is_last, now_ms))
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

    fn ask_workers(&mut self, OpenRun { reads, conditions, .. }: &mut OpenRun, is_last: bool) -> bool {
        // Each segment may take a round trip, so a long pipeline is faster as a transaction.
        let max_segments =
            if is_last { MAX_SEGMENT_READS } else { reads.run.count() / MIN_READS_BEFORE_INPUT };
        if conditions.is_sequential && reads.groups().count() > max_segments {
            return false;
        }
        for reads in reads.for_workers(conditions) {
            self.reads.awaited_workers += 1;
            self.node.send_reads(self.host.client().id(), reads);
        }
        self.reads.awaited_workers > 0
    }

    fn ask_leaders(&mut self, open: &mut OpenRun, is_last: bool, now_ms: u64) -> bool {
        let unanswered = open.reads.unanswered();
        if unanswered < if is_last { MIN_READS } else { MIN_READS_BEFORE_INPUT }
            || open.conditions.is_sequential
            || open.conditions.arrived.is_some()
        {
            return false;
        }
        let Some(groups) = open.reads.fallbacks() else { return false };
        // A read index serves the rest of the input too, whereas each further run would wait for the leader.
        // Nor may later reads use an index that is older than the leader's replies.
        let is_forwarded = groups.values().any(|fallback| *fallback == Fallback::Forward);
        if unanswered < 2 * groups.len() || (is_forwarded && !is_last) || !self.node.has_room(groups.len()) {
            return false;
        }
        let (protocol, routed) = (open.conditions.protocol, Routed::by(&open.conditions.routed));
        // If a request fails, its reads get their own attempts and errors, in the rest of the timeout.
        let deadline = open.arrived + Duration::from_millis(self.node.request_timeout_ms() / TIMEOUT_DIVISOR);
        let silent = ReplyStyle { protocol, silent: true };
        for (group, fallback) in groups {
            let is_for_leader = fallback == Fallback::Forward;
            let (call, bytes) = if is_for_leader {
                let reads = Box::new(open.reads.for_leader(group, self.host.database(), protocol));
                (Call::Admin(Admin::Reads(reads)), open.reads.run.bytes)
            } else {
                open.reads.retry(group);
                // The reply may come from the leader, and be newer than those that follow.
                (cheapest_read(), COMMAND_OVERHEAD_BYTES)
            };
            let (client, pipeline) = (self.host.client().id(), self.pipeline.clone());
            let slot = pipeline.borrow_mut().wait(silent, Finisher::Reads(group), 1, false, bytes);
            let target = ReplyTarget { client, pipeline, slot, part: 0, bytes };
            let options = open.reads.run.options_of(group).filter(|_| is_for_leader).cloned().map(Box::new);
            self.node.submit((group, routed), call, options, deadline, is_for_leader, target);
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
