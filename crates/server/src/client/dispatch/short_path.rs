//! Decides whether a connection may use the [short path](consort_replication::client::short_path), and
//! accounts for the commands that take it.

use std::time::Instant;

use bytes::BytesMut;
use consort_data::Command;
use consort_replication::client::short_path::{ShortPath, Taken};
use consort_resp::{Limits, peek_request};

use super::Dispatch;
use crate::state::diagnostics::CommandId;
use crate::state::session::ReplyMode;
use crate::state::traffic::{Class, Row};
use crate::worker::replies::{Finisher, Invocation};

/// Coalesced `SET`s are one request, so each is charged this much against the limits on bytes in flight.
const SET_CHARGE_BYTES: usize = 4 << 10;
/// After another worker has declined a `GET`, the connection takes the general path for this long. The cause,
/// such as long values or eviction, usually lasts.
const DECLINED_PAUSE_MS: u64 = 100;

impl Dispatch {
    /// Runs the plain `GET`s or `SET`s at the start of `input`. Returns false if the next command must take
    /// the general path.
    pub fn try_short_path(&mut self, input: &mut BytesMut, limits: &Limits) -> bool {
        if let Some(awaited) = self.awaited_gets.take() {
            self.take_answered_gets(awaited, input, limits);
            return true;
        }
        let is_set = |input| peek_request::<2>(input, b"SET", limits).map(|(_, length)| length);
        let is_write =
            self.may_coalesce && is_set(input).is_some_and(|length| is_set(&input[length..]).is_some());
        if !(is_write
            || (self.pipeline.borrow().is_empty() && peek_request::<1>(input, b"GET", limits).is_some()))
        {
            return false;
        }
        let command = Command::lookup(if is_write { b"set" } else { b"get" }).expect("known command");
        let now_ms = self.begin_turn();
        if !self.is_plain(command, now_ms) {
            return false;
        }
        self.collect_positions();
        let (placement, rows) = (self.worker.placement(), self.worker.traffic_rows.borrow().clone());
        // The commands are recorded together, so they must belong to one keyspace.
        let mut first_row = None;
        let accepts = |key: &[u8]| {
            let row = rows.of(|| Some(key));
            *first_row.get_or_insert(row) == row
        };
        let (database, max_commands) = (self.session.database(), self.in_flight_limit);
        let mut path = ShortPath { placement: &placement, limits: *limits, database, max_commands, accepts };
        if is_write {
            // A failed attempt is not repeated in this turn: with many partitions, nearly all would fail.
            self.may_coalesce = false;
            let has_events = !self.context().notification_filter.filter().is_disabled();
            if has_events
                || self.redirects()
                || self.session.acknowledgement().is_some()
                || !self.worker.has_room(1)
            {
                return false;
            }
            let Some((group, call, taken)) = path.coalesce_sets(input, &self.session.router) else {
                return false;
            };
            let (count, bytes) = (taken.count, taken.requests.len() + taken.count * SET_CHARGE_BYTES);
            self.may_coalesce = true;
            self.sample_taken(command, &taken, limits, now_ms);
            self.account(command, taken, first_row.unwrap_or_default(), now_ms);
            self.submit_one(group, call, Finisher::Sets(count as u32), true, bytes);
        } else if self.worker.bus.inboxes.len() > 1
            && now_ms >= self.sends_gets_from_ms
            && let Some(gets) =
                path.collect_gets(input, &self.session.router, self.session.protocol, |group| {
                    self.worker.is_led_by_other_worker(group)
                })
        {
            self.awaited_gets = Some((first_row.unwrap_or_default(), self.command_started));
            self.worker.send_gets(self.session.client.id, placement, gets);
        } else {
            let (mut pipeline, session) = (self.pipeline.borrow_mut(), &mut self.session);
            let output = (pipeline.output(), session.protocol);
            let taken =
                self.worker.read_shard(|shard| path.answer_gets(input, shard, &mut session.router, output));
            drop(pipeline);
            let Some(taken) = taken else { return false };
            self.sample_taken(command, &taken, limits, now_ms);
            self.account(command, taken, first_row.unwrap_or_default(), now_ms);
            self.pipeline.borrow_mut().record_reads();
        }
        true
    }

    fn take_answered_gets(&mut self, (row, started): (Row, Instant), input: &mut BytesMut, limits: &Limits) {
        let now_ms = self.begin_turn();
        let mut pipeline = self.pipeline.borrow_mut();
        let gets = pipeline.answered_gets.take().expect("no command is accepted until they are answered");
        let taken = gets.take(input, &mut self.session.router, pipeline.output());
        drop(pipeline);
        if !gets.is_complete() {
            self.sends_gets_from_ms = now_ms + DECLINED_PAUSE_MS;
        }
        let Some(taken) = taken else { return };
        let command = Command::lookup(b"get").expect("known command");
        self.sample_taken(command, &taken, limits, now_ms);
        let turn_started = std::mem::replace(&mut self.command_started, started);
        self.account(command, taken, row, now_ms);
        self.command_started = turn_started;
        self.pipeline.borrow_mut().record_reads();
    }

    /// Whether the general path would do nothing but route the command, whatever its key.
    fn is_plain(&self, command: &Command, now_ms: u64) -> bool {
        let (session, context) = (&self.session, self.context());
        session.authenticated
            && session.user.is_unlimited()
            && session.reply_mode == ReplyMode::On
            && session.tracking.is_none()
            && session.consistency().is_none()
            && !self.transaction.is_open()
            && !self.subscriptions.has_any()
            && self.worker.busy_error().is_none()
            && context.users.is_known()
            && context.pause.current(now_ms).is_none()
            && !context.channels.has_monitors()
            && self.check_routable(command).is_ok()
    }

    fn account(&mut self, command: &'static Command, taken: Taken, row: Row, now_ms: u64) {
        let id = CommandId::of(command, &[]);
        self.commands += taken.count as u64;
        self.session.touch(id, now_ms);
        self.session.record_served();
        let mut invocation = Invocation::of_many(id, taken, self.command_started);
        (invocation.class, invocation.row) =
            (if command.is_read() { Class::Read } else { Class::Write }, row);
        self.pipeline.borrow_mut().invocation = Some(invocation);
    }
}
