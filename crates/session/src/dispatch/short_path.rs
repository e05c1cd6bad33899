//! Decides whether a connection may use the [short path](crate::short_path).

use bytes::BytesMut;
use consort_data::Command;
use consort_resp::{Limits, peek_request};

use super::{Dispatch, Host};
use crate::client::Client;
use crate::node::{Node, ShardAccess};
use crate::replies::Finisher;
use crate::short_path::ShortPath;
use crate::state::ReplyMode;

/// Coalesced `SET`s are one request, so each is charged this much against the limits on bytes in flight.
const SET_CHARGE_BYTES: usize = 4 << 10;
/// After another worker has declined a `GET`, the connection takes the general path for this long. The cause,
/// such as long values or eviction, usually lasts.
const DECLINED_PAUSE_MS: u64 = 100;

impl<H: Host> Dispatch<H> {
    /// Runs the plain `GET`s or `SET`s at the start of `input`. Returns false if the next command must take
    /// the general path.
    pub(super) fn try_short_path(
        &mut self,
        input: &mut BytesMut,
        limits: &Limits,
        shard: impl ShardAccess,
    ) -> bool {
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
        let (placement, row_of) = (self.node.placement(), self.host.rows());
        // The commands are recorded together, so they must belong to one keyspace.
        let mut first_row = None;
        let accepts = |key: &[u8]| {
            let row = row_of(key);
            *first_row.get_or_insert(row) == row
        };
        let (database, max_commands) = (self.host.database(), self.options.in_flight);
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
            let Some((group, call, taken)) = path.coalesce_sets(input, &self.host.state().router) else {
                return false;
            };
            let (count, bytes) = (taken.count, taken.requests.len() + taken.count * SET_CHARGE_BYTES);
            self.may_coalesce = true;
            self.commands += taken.count as u64;
            self.host.on_short_path((command, taken, first_row.unwrap_or_default()), false, limits, now_ms);
            self.submit_one(group, call, Finisher::Sets(count as u32), true, bytes);
        } else if self.node.has_other_workers()
            && now_ms >= self.sends_gets_from_ms
            && let Some(gets) =
                path.collect_gets(input, &self.host.state().router, self.host.state().protocol, |group| {
                    self.node.is_led_by_other_worker(group)
                })
        {
            self.awaited_gets = Some(first_row.unwrap_or_default());
            self.host.on_gets_sent();
            self.node.send_gets(self.host.client().id(), placement, gets);
        } else {
            let (mut pipeline, session) = (self.pipeline.borrow_mut(), self.host.state_mut());
            let output = (pipeline.output(), session.protocol);
            let taken = shard.read(|shard| path.answer_gets(input, shard, &mut session.router, output));
            drop(pipeline);
            let Some(taken) = taken else { return false };
            self.commands += taken.count as u64;
            self.host.on_short_path((command, taken, first_row.unwrap_or_default()), false, limits, now_ms);
        }
        true
    }

    fn take_answered_gets(&mut self, row: H::Row, input: &mut BytesMut, limits: &Limits) {
        let now_ms = self.begin_turn();
        let mut pipeline = self.pipeline.borrow_mut();
        let gets = pipeline.answered_gets.take().expect("no command is accepted until they are answered");
        let taken = gets.take(input, &mut self.host.state_mut().router, pipeline.output());
        drop(pipeline);
        if !gets.is_complete() {
            self.sends_gets_from_ms = now_ms + DECLINED_PAUSE_MS;
        }
        let Some(taken) = taken else { return };
        let command = Command::lookup(b"get").expect("known command");
        self.commands += taken.count as u64;
        self.host.on_short_path((command, taken, row), true, limits, now_ms);
    }

    /// Whether the general path would do nothing but route the command, whatever its key.
    fn is_plain(&self, command: &Command, now_ms: u64) -> bool {
        let session = self.host.state();
        self.host.admits_all(now_ms)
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
