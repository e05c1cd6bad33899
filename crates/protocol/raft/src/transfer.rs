//! Leadership transfer (3.10): the leader stops proposing, catches the successor up and tells it to campaign
//! at once.
//!
//! The successor's vote requests carry a flag that overrides promises made to this leader. So the leader
//! first releases its lease, for the rest of its term, since the message may be delayed arbitrarily. If the
//! transfer fails, reads continue with read-index rounds. The leases of followers are revoked first.

use std::time::Duration;

use consort_types::{NodeId, Role, Time, planted};

use crate::{Bug, Message, ProposeRefused, Raft};

/// A successor that has been told to campaign, or proposed to the catalogue, gets this much more than an
/// election timeout. Under load the message may wait in a queue. An election would discard the writes that
/// the leader accepted meanwhile, and an appointed successor would have to hand the group back.
const CAMPAIGN_MARGIN: Duration = Duration::from_millis(600);
/// The links of a narrow leader hold about half a second of entries.
const NARROW_TRANSFER_TIMEOUTS: u32 = 4;

#[derive(Debug)]
pub(super) struct Transfer {
    pub to: NodeId,
    /// Until this time the transfer waits for pending reads to be confirmed.
    pub read_grace_until: Time,
    pub deadline: Time,
    is_notified: bool,
}

impl Raft {
    /// The time for a successor to catch up. No failover can skip the entries that a narrow leader is still
    /// sending: a primary would be handed the group back, and an elected leader would win again.
    pub fn transfer_time(&self) -> Duration {
        let is_narrow =
            self.fitness.awaits_narrow_leader && !planted!(self.options, Bug::SwitchoverNotAwaited);
        self.reply_timeout() * if is_narrow { NARROW_TRANSFER_TIMEOUTS } else { 1 }
    }

    /// The transfer is aborted unless the successor catches up within [`Raft::transfer_time`].
    pub fn transfer(&mut self, to: NodeId, now: Time) -> Result<(), ProposeRefused> {
        let (known_leader, timeout) = (self.leader.id(), self.reply_timeout());
        let deadline = now + self.transfer_time();
        let is_voter = self.membership().voters.contains(&to) && to != self.id;
        let Some(leading) = &mut self.leading else { return Err(ProposeRefused::NotLeader(known_leader)) };
        if leading.transfer.is_some() {
            return Err(ProposeRefused::Transferring);
        }
        if !is_voter {
            return Err(ProposeRefused::Invalid("leadership can only be handed to another voter"));
        }
        // A holder that has failed cannot release its lease.
        let leases_end = leading.grants.last_end().map_or(now, |end| end + self.options.heartbeat_interval);
        leading.transfer = Some(Transfer {
            to,
            read_grace_until: now + timeout / 4,
            deadline: leases_end.max(deadline),
            is_notified: false,
        });
        self.wake_up(now);
        // The transfer may need all members to have synced, and writes are blocked until then.
        self.request_sync();
        Ok(())
    }

    pub fn is_transferring(&self) -> bool {
        self.leading.as_ref().is_some_and(|leading| leading.transfer.is_some())
    }

    pub(super) fn abort_transfer_if_due(&mut self, now: Time) {
        if let Some(leading) = &mut self.leading
            && leading.transfer.as_ref().is_some_and(|transfer| now >= transfer.deadline)
        {
            leading.transfer = None;
        }
    }

    /// Notifies the successor once it has caught up, and again on each heartbeat. All entries must be applied
    /// and pending reads confirmed first, so that waiting clients get their replies from this leader.
    pub(super) fn advance_transfer(&mut self, heartbeat: bool, now: Time) {
        let reads = self.reads.has_pending();
        let term = self.term();
        let last = self.log.last_index();
        let relaxed = self.is_relaxed();
        let (is_elected, campaign_time) = (!self.is_appointed(), self.reply_timeout() + CAMPAIGN_MARGIN);
        let Some(leading) = &mut self.leading else { return };
        let Some(transfer) = &mut leading.transfer else { return };
        let caught_up = leading.progress.get(&transfer.to).is_some_and(|progress| progress.held == last);
        let applied = if relaxed { self.table.applied() } else { self.log.applied() };
        let drained = applied == last && (!reads || now >= transfer.read_grace_until);
        let is_revoked =
            leading.grants.last_end().is_none() || planted!(self.options, Bug::TransferWithoutRevocation);
        if caught_up && drained && is_revoked && (heartbeat || !leading.lease_released) {
            // A primary that asks twice in a term probably has no catalogue, and should not pause for it.
            let is_first = !std::mem::replace(&mut leading.lease_released, true)
                && !planted!(self.options, Bug::SwitchoverNotAwaited);
            if !std::mem::replace(&mut transfer.is_notified, true) && (is_elected || is_first) {
                transfer.deadline = now + campaign_time;
            }
            let to = transfer.to;
            match self.is_appointed() {
                true => self.request_switchover(to, now),
                false => self.outbox.send.push((to, Message::TimeoutNow { term })),
            }
        }
    }

    pub(super) fn on_timeout_now(&mut self, from: NodeId, term: u64, now: Time) {
        if self.is_appointed() {
            return;
        }
        let follows = self.role == Role::Follower && self.leader.is(from) && term == self.term();
        if follows && self.may_campaign() {
            self.start_campaign(true, now);
        }
    }

    /// Steps down if a committed membership excludes this leader from the voters, telling the most up-to-date
    /// voter to campaign.
    pub(super) fn leave_if_removed(&mut self, now: Time) {
        if !self.logs_membership() {
            return;
        }
        let membership = self.memberships.current();
        if membership.is_voter(self.id) || self.memberships.current_index() > self.commit {
            return;
        }
        let Some(leading) = self.leading.as_ref().filter(|leading| leading.grants.last_end().is_none())
        else {
            return;
        };
        let best = leading
            .progress
            .iter()
            .filter(|&(&node, _)| membership.is_voter(node))
            .max_by_key(|&(_, progress)| progress.match_index)
            .map(|(&node, _)| node);
        if let Some(best) = best {
            self.send(best, Message::TimeoutNow { term: self.term() });
        }
        self.become_follower(now);
    }
}
