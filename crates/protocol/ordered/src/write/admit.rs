//! Decides whether a write may run now: first by its request, and then by what it would change.
//!
//! The order of the checks decides which refusal a client gets.

use std::time::Duration;

use consort_cluster::bug::Bug;
use consort_cluster::contract::outbox::{Outbox, Requester, Work, is_read_only};
use consort_cluster::model::consistency::SessionPosition;
use consort_cluster::model::memory::must_refuse;
use consort_cluster::model::refusal::Refusal;
use consort_cluster::model::request::Call;
use consort_cluster::model::run::{MAX_BYTES, is_cheap_write, may_join};
use consort_data::Prepared;
use consort_raft::ProposeRefused;
use consort_raft::group::Acknowledgement;
use consort_resp::{ErrorCode, Value};
use consort_types::{CATALOGUE, Now, planted};

use super::prepare::Draft;
use crate::Replica;
use crate::acks::check_ack_level;
use crate::detour::{DISK_FULL, Detour};
use crate::feed::FeedRoom;
use crate::imports::may_be_import;

/// How long in-sync members may lag before waiting writes are refused. Shorter than the request timeout, so
/// that clients get the reason.
const LAG_GRACE_PERIOD: Duration = Duration::from_secs(2);

impl Replica {
    /// The checks that reads and administrative requests pass too.
    #[inline]
    pub(crate) fn admit_request(&mut self, work: &Work, outbox: &Outbox) -> Result<(), Detour> {
        if !outbox.redirected.is_empty() && self.follows_redirected(work, outbox) {
            return Err(Detour::Redirect(self.raft.leader()));
        }
        if self.transactions.waiting.precedes(work) {
            return Err(Detour::FollowLocked);
        }
        self.check_seal(work, outbox)?;
        self.splits.admit(work, self.state.split(), &self.options, outbox)
    }

    #[inline(always)]
    pub(super) fn admit(&mut self, work: &Work, now: Now, outbox: &mut Outbox) -> Result<(), Detour> {
        if self.partition == CATALOGUE {
            self.lift_rule_for(work, now.time);
        }
        self.check_leadership(work, now).map_err(|detour| self.refuse_instead_of_parking(work, detour))?;
        if let Some(token) = work.call.token() {
            self.check_token(token, &work.call)?;
        }
        if !outbox.locations.imports.is_empty() || work.call.token().is_some() {
            self.check_imported_names(&work.call, &outbox.locations)?;
        }
        if self.transactions.has_locks() {
            self.check_locks(&work.call, now)?;
        }
        if let Some(refusal) = self.refusal(work.options.ack_level)
            && !is_read_only(&work.call)
        {
            return Err(refusal.into());
        }
        self.check_memory(work, now, outbox)?;
        work.call.token().map_or(Ok(()), |token| self.check_room_for_token(token, now, outbox))
    }

    /// Also completes the draft with its growth and its feed entries.
    #[inline(always)]
    pub(super) fn admit_draft(
        &mut self,
        work: &Work,
        draft: &mut Draft,
        now: Now,
        outbox: &mut Outbox,
    ) -> Result<(), Detour> {
        if self.transactions.has_computed_keys() {
            self.check_computed_keys(&work.call, now)?;
        }
        if !outbox.locations.imports.is_empty() && !may_be_import(&work.call) && !is_read_only(&work.call) {
            self.check_imported_changes(draft.prepared.mutation.as_ref(), &outbox.locations, now)?;
        }
        if self.memory().is_full(outbox) && must_refuse(&draft.prepared, draft.reported) {
            return Err(self.memory().delay_or_refuse(now.time, outbox));
        }
        self.memory().reserve_padding(&work.call, &draft.prepared, self.table(), now.time, outbox)?;
        if draft.prepared.mutation.is_some() && is_read_only(&work.call) && !self.may_delete() {
            let reply = std::mem::replace(&mut draft.prepared.reply, Value::Null);
            (draft.prepared, draft.hides_expired) = (Prepared::reply_only(reply), true);
            self.state.observe(draft.stamp.time_ms, now.time);
        }
        if self.partition != CATALOGUE {
            outbox.locations.check_reserved(draft.prepared.mutation.as_ref())?;
        }
        self.keyspace_move.on_prepared(self.partition, draft.prepared.mutation.as_ref());
        if self.state.table().is_accounted() {
            if !work.is_run() {
                self.record_reads_of_write(&work.call, &draft.prepared, now);
            }
            // The estimate costs a lookup for each key, and only lets eviction begin one commit earlier.
            let is_small = || match &work.call {
                Call::Command { command, .. } if may_join(command) => is_cheap_write(command),
                _ => work.options.is_coalesced,
            };
            let bytes = draft.prepared.mutation.as_ref().map_or(0, |mutation| mutation.0.len());
            if !(bytes <= MAX_BYTES && is_small() && outbox.may_evict_late()) {
                draft.growth = self.check_limits(&work.call, &draft.prepared, outbox)?;
            }
        }
        if !draft.prepared.feed_entries.is_empty() {
            let mode = (!work.options.is_coalesced, FeedRoom::Checked);
            self.add_feed_entries(&mut draft.prepared, mode, now, &outbox.locations)?;
        }
        Ok(())
    }

    #[inline]
    fn check_leadership(&self, work: &Work, now: Now) -> Result<(), Detour> {
        let is_deposed = match &work.options.position {
            Some(SessionPosition::Log { term, .. }) => *term > self.raft.term(),
            _ => false,
        };
        if is_deposed && self.raft.is_appointed() {
            // The session has seen a later primary.
            Err(Detour::Redirect(None))
        } else if !self.gate.parked().is_empty() {
            Err(Detour::Park)
        } else if !self.raft.is_leader() || self.is_for_another_term(work) {
            Err(Detour::Redirect(self.raft.leader()))
        } else if !self.is_serving() || self.must_delay_writes(now) {
            Err(Detour::Park)
        } else {
            Ok(())
        }
    }

    #[inline]
    fn check_memory(&mut self, work: &Work, now: Now, outbox: &mut Outbox) -> Result<(), Detour> {
        let may_grow = || work.call.may_grow() || planted!(self.options.raft, Bug::DeletesRefused);
        if !self.memory().is_full(outbox) || !may_grow() {
            return Ok(());
        }
        if planted!(self.options.raft, Bug::OomAfterProposing) {
            let stamp = self.stamp(now);
            let prepared = self.run(&work.call, &stamp, &outbox.locations, false, now);
            let work = Work { requester: Requester::Internal, ..work.clone() };
            self.propose_entry(work, prepared, None, stamp.time_ms, now, outbox);
        }
        Err(self.memory().delay_or_refuse(now.time, outbox))
    }

    /// The sender of such a request may already have retried it.
    pub(crate) fn is_for_another_term(&self, work: &Work) -> bool {
        work.options.term.is_some_and(|term| term.get() != self.raft.term())
            && matches!(work.requester, Requester::Remote { .. })
    }

    /// Whether an earlier request of its connection has just been sent back because of its term or its
    /// scripts. Requests that have waited here resume together, before the shard can stop the later ones.
    #[cold]
    fn follows_redirected(&self, work: &Work, outbox: &Outbox) -> bool {
        self.raft.is_leader()
            && outbox.redirected.iter().rev().any(|(partition, earlier, _)| {
                (*partition, earlier.connection) == (self.partition, work.connection)
                    && (self.is_for_another_term(earlier) || earlier.is_run_with_scripts())
            })
    }

    /// Whether a write must wait for a cut or a transfer, or until earlier ones are applied or held by the
    /// in-sync members.
    pub(crate) fn must_delay_writes(&self, now: Now) -> bool {
        if self.readers.holds_writes(now.time)
            || self.leadership.expects_transfer(&self.raft, self.options.raft.election_timeout, now.time)
        {
            return true;
        }
        let limit = || self.raft.group().map_or(u64::MAX, |group| group.policy.max_lag_bytes);
        let removed_bytes = self.proposals.pending().displaced_bytes();
        if removed_bytes > 0 && removed_bytes > limit() {
            return true;
        }
        let is_far_ahead = self.undo.is_full(&self.raft)
            || matches!(self.raft.may_acknowledge(), Err(ProposeRefused::Lagging { .. }));
        // A single large value or a flush can exceed the limit, so wait unless the members are stuck.
        is_far_ahead && self.raft.lag().since.is_none_or(|since| now.time < since + LAG_GRACE_PERIOD)
    }

    fn refusal(&self, ack_level: Option<Acknowledgement>) -> Option<Refusal> {
        if self.gate.is_disk_full() {
            return Some(DISK_FULL);
        }
        if self.undo.is_full(&self.raft) {
            let refusal = Refusal::new(
                ErrorCode::NoReplicas,
                "the replicas in sync are behind and do not catch up, and the undo log for a failover has \
                 reached its memory limit; nothing was written",
            );
            return Some(refusal);
        }
        check_ack_level(&self.raft, ack_level?)
    }
}
