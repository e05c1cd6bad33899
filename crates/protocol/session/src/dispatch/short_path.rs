//! Decides whether a connection may use the [short path](crate::short_path).

use bytes::BytesMut;
use consort_cluster::Placement;
use consort_data::Command;
use consort_data::database::name_of;
use consort_resp::{Limits, peek_request};
use consort_types::planted;

use super::{Dispatch, Host};
use crate::bug::Bug;
use crate::node::{Node, ShardAccess};
use crate::short_path::{ShortPath, peek_read};
use crate::state::ReplyMode;

/// Coalesced `SET`s are one request, so each is charged this much against the limits on bytes in flight.
const SET_CHARGE_BYTES: usize = 4 << 10;

impl<H: Host> Dispatch<H> {
    /// Runs the simple reads or plain `SET`s at the start of `input`. Returns false if the next command must
    /// take the general path.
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
        if !is_write {
            return self.begin_reads(indexed, (input, limits), shard);
        }
        // A failed attempt is not repeated in this turn: with many partitions, nearly all would fail.
        self.may_coalesce = false;
        if self.host.has_notifications()
            || self.host.redirects()
            || self.host.acknowledgement().is_some()
            || !self.node.has_room(1)
        {
            return false;
        }
        let (placement, mut row) = (self.node.placement(), None);
        let sets = self.short_path(&placement, limits, &mut row).coalesce_sets(
            command,
            input,
            &self.host.state().router,
        );
        let Some((group, arguments, taken)) = sets else { return false };
        let bytes = taken.requests.len() + taken.count * SET_CHARGE_BYTES;
        self.may_coalesce = true;
        self.commands += taken.count as u64;
        self.host.on_short_path((command, taken, row.unwrap_or_default()), false, limits, now_ms);
        self.submit_sets(group, arguments, bytes);
        true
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
            && self.host.consistency().is_none()
            && !self.transaction.is_open()
            && !self.subscriptions.has_any()
            && self.node.busy_error().is_none()
            && !self.node.channels().has_monitors()
            && self.check_routable(command).is_ok()
    }
}
