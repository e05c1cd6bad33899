//! The leader's heartbeats, rounds and check-quorum (6.2, 6.4).
//!
//! A *round* is one `finish` in which the leader sends messages that need a reply. Each message carries
//! the round number and each reply echoes it, so the leader knows when the latest round answered by a
//! majority *started*. The lease runs from that time, and such a round confirms reads.
//!
//! Heartbeats are due at multiples of the interval on the node's clock, so that a worker can send those
//! of all groups in one frame per peer.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use consort_types::{NodeId, Role, Time};

use crate::announce::Announcements;
use crate::lease::Grants;
use crate::primary::straggler::Straggler;
use crate::progress::Progress;
use crate::quorum::{joint_agrees, joint_reached};
use crate::transfer::Transfer;
use crate::{Message, Raft};

#[derive(Debug)]
pub(super) struct LeaderState {
    /// Progress of the other members, including recently removed ones.
    pub progress: BTreeMap<NodeId, Progress>,
    /// The first index of this term. Until it commits, the commit index may be out of date (6.4).
    pub first_index: u64,
    /// The last entry of [`Raft::propose_unacknowledged`] that commits however few members are in sync.
    pub unacknowledged_index: u64,
    pub rounds: Rounds,
    pub heartbeat_at: Time,
    pub heartbeat_due: bool,
    /// The time of the last activity that prevents quiescence.
    pub active_at: Time,
    /// The last round before the group woke. A member that has answered no later round is only assumed to be
    /// up.
    pub woken_after_round: u64,
    /// The round of the heartbeat that quiesced the group.
    pub quiesce_round: u64,
    pub transfer: Option<Transfer>,
    /// A successor was told to campaign in this term. Its vote request may still be in flight, so the lease
    /// is void.
    pub lease_released: bool,
    /// The member most recently served from disk, for round-robin order.
    pub served_from_disk: NodeId,
    pub straggler: Straggler,
    pub grants: Grants,
    pub announcements: Announcements,
    /// The regions that answer and those that a write needs, if the former are too few.
    pub region_shortfall: Option<(u32, u32)>,
}

impl LeaderState {
    pub fn postpone_silence(&mut self, pause: Duration, now: Time) {
        self.grants.on_own_pause(pause);
        for progress in self.progress.values_mut() {
            progress.last_reply_at = now.min(progress.last_reply_at + pause);
        }
    }

    pub fn wake_at(&self) -> Time {
        let transfer = self.transfer.as_ref().map_or(Time::NEVER, |transfer| transfer.deadline);
        self.heartbeat_at.min(transfer).min(self.grants.wake_at())
    }
}

const MAX_UNCONFIRMED_ROUNDS: usize = 1024;

#[derive(Debug, Default)]
pub(super) struct Rounds {
    latest: u64,
    /// Whether `latest` belongs to the current `finish`.
    open: bool,
    /// Start times of the rounds after `confirmed`.
    started: VecDeque<(u64, Time)>,
    confirmed: u64,
    confirmed_start: Option<Time>,
}

impl Rounds {
    /// Returns the round of the current `finish`, starting it if necessary.
    pub fn open(&mut self, now: Time) -> u64 {
        if !self.open {
            self.open = true;
            self.latest += 1;
            self.started.push_back((self.latest, now));
            if self.started.len() > MAX_UNCONFIRMED_ROUNDS {
                // Members may stay silent for days. Forgetting a round can only shorten the lease.
                self.started.pop_front();
            }
        }
        self.latest
    }

    pub fn latest(&self) -> u64 {
        self.latest
    }

    pub fn close(&mut self) {
        self.open = false;
    }

    /// The latest round confirmed by a majority, or `u64::MAX` if no replies are needed.
    pub fn confirmed(&self) -> u64 {
        self.confirmed
    }

    pub fn confirmed_start(&self) -> Option<Time> {
        self.confirmed_start
    }

    /// A time no later than the start of `round`, which must not precede the confirmed one.
    pub fn start_of(&self, round: u64) -> Option<Time> {
        let unconfirmed = self.started.iter().rev().find(|(number, _)| *number <= round);
        unconfirmed.map(|(_, start)| *start).or(self.confirmed_start)
    }

    /// For `Bug::PauseExtendsLease`.
    pub fn postpone_confirmed(&mut self, pause: Duration) {
        self.confirmed_start = self.confirmed_start.map(|start| start + pause);
    }

    fn confirm(&mut self, round: u64) {
        self.confirmed = round;
        while let Some(&(first, started)) = self.started.front()
            && first <= round
        {
            self.confirmed_start = Some(started);
            self.started.pop_front();
        }
    }

    /// Called on a membership change, since earlier replies prove nothing about a majority of the new
    /// members.
    pub fn forget_confirmed(&mut self) {
        self.confirmed = 0;
        self.confirmed_start = None;
    }
}

impl Raft {
    /// How many entries each other member lacks; empty unless this replica leads. For a member that has not
    /// answered in this term, only the entries of this term are counted.
    pub fn replica_lag(&self) -> Vec<(NodeId, u64)> {
        let Some(leading) = &self.leading else { return Vec::new() };
        let members = leading.progress.iter().filter(|(_, progress)| progress.forget_at.is_none());
        let lag = |(node, progress): (&NodeId, &Progress)| {
            let is_unknown = progress.held == 0 && progress.acked_round == 0;
            let held = if is_unknown { leading.first_index.saturating_sub(1) } else { progress.held };
            (*node, self.last_index().saturating_sub(held))
        };
        members.map(lag).collect()
    }

    /// On the leader: whether a member answers, and receives entries.
    pub fn is_following(&self, node: NodeId, now: Time) -> bool {
        let progress = self.leading.as_ref().and_then(|leading| leading.progress.get(&node));
        progress.is_some_and(|it| {
            it.is_replicating() && !it.paused && now < it.last_reply_at + self.reply_timeout()
        })
    }

    pub(super) fn become_leader(&mut self, now: Time) {
        self.set_role(Role::Leader);
        self.set_leader(Some(self.id));
        self.election.end();
        self.leading = Some(Box::new(LeaderState {
            progress: BTreeMap::new(),
            first_index: self.log.last_index() + 1,
            unacknowledged_index: 0,
            rounds: Rounds::default(),
            heartbeat_at: self.next_heartbeat(now),
            heartbeat_due: false,
            active_at: now,
            woken_after_round: 0,
            quiesce_round: 0,
            transfer: None,
            lease_released: false,
            served_from_disk: NodeId(0),
            straggler: Straggler::None,
            grants: Grants::default(),
            announcements: Announcements::default(),
            region_shortfall: None,
        }));
        self.update_progress_map(now);
        self.append_noop(now);
    }

    pub(super) fn has_active_majority(&self, voters: &[NodeId], now: Time) -> bool {
        let Some(leading) = &self.leading else { return false };
        let heard = |node: NodeId| {
            let is_recent = |progress: &Progress| {
                progress.acked_round > leading.woken_after_round
                    && progress.last_reply_at + self.reply_timeout() > now
            };
            node == self.id || leading.progress.get(&node).is_some_and(is_recent)
        };
        joint_agrees(voters, &[], heard)
    }

    /// The next multiple of the interval after `now`.
    pub(super) fn next_heartbeat(&self, now: Time) -> Time {
        let interval = (self.options.heartbeat_interval.as_nanos() as u64).max(1);
        Time((now.0 / interval + 1).saturating_mul(interval))
    }

    /// Check-quorum: the time at which the leader steps down unless more members reply.
    pub(super) fn quorum_deadline(&self) -> Time {
        let Some(leading) = &self.leading else { return Time::NEVER };
        let (incoming, outgoing) = self.voter_sets();
        let heard_at = joint_reached(incoming, outgoing, |node| {
            if node == self.id {
                u64::MAX
            } else {
                leading.progress.get(&node).map_or(0, |p| p.last_reply_at.0)
            }
        });
        Time(heard_at) + self.silence_timeout()
    }

    /// Members cannot answer heartbeats that a stalled leader has not sent, so its stall is not silence.
    /// After a long one they have probably elected another. Leases depend on rounds and are unaffected.
    fn discount_stall(&mut self, now: Time) {
        let short = self.options.heartbeat_interval / 2..self.silence_timeout() * 3 / 2;
        let checks_quorum = self.checks_quorum();
        let Some(leading) = &mut self.leading else { return };
        let stalled_for = now.since(leading.heartbeat_at);
        consort_types::reached!("raft.leader_stalled", checks_quorum && short.contains(&stalled_for));
        if !checks_quorum || short.contains(&stalled_for) {
            leading.postpone_silence(stalled_for, now);
        }
    }

    pub(super) fn on_leader_tick(&mut self, now: Time) {
        if self.quiescence.is_quiesced() {
            return;
        }
        self.discount_stall(now);
        if now >= self.quorum_deadline() && self.checks_quorum() {
            self.become_follower(now);
            return;
        }
        self.abort_transfer_if_due(now);
        let next_heartbeat = self.next_heartbeat(now);
        let Some(leading) = &mut self.leading else { return };
        if now < leading.heartbeat_at {
            return;
        }
        leading.heartbeat_at = next_heartbeat;
        leading.heartbeat_due = true;
        leading.progress.retain(|_, progress| progress.forget_at.is_none_or(|at| now < at));
        self.maintain_in_sync_set(now);
        self.quiesce_if_idle(now);
    }

    /// Records that `from` replied to `round`. Returns false if the reply is stale and must be ignored.
    pub(super) fn record_reply(&mut self, from: NodeId, term: u64, round: u64, now: Time) -> bool {
        self.advance_term(term, now);
        if term != self.term() {
            return false;
        }
        let Some(leading) = &mut self.leading else { return false };
        let Some(progress) = leading.progress.get_mut(&from) else { return false };
        if round <= progress.since_round {
            return false;
        }
        progress.last_reply_at = now;
        progress.unreachable = false;
        if round > progress.acked_round && round <= leading.rounds.latest {
            progress.acked_round = round;
            self.confirm_rounds();
        }
        true
    }

    pub(super) fn confirm_rounds(&mut self) {
        let Some(leading) = &self.leading else { return };
        let acked_round = |node| {
            if node == self.id { u64::MAX } else { leading.progress.get(&node).map_or(0, |p| p.acked_round) }
        };
        let (incoming, outgoing) = self.voter_sets();
        let confirmed = match self.is_appointed() {
            true => self.reached_by_all(acked_round),
            false => joint_reached(incoming, outgoing, acked_round),
        };
        if let Some(leading) = &mut self.leading {
            leading.rounds.confirm(confirmed);
        }
    }

    /// Called after a membership change or an election. Removed members stay tracked for a while.
    pub(super) fn update_progress_map(&mut self, now: Time) {
        let members = self.membership().members();
        let learners = self.membership().learners.clone();
        let next_index = self.log.last_index() + 1;
        let departs_at = now + self.options.election_timeout * 10;
        let id = self.id;
        let changed_at = self.memberships.current_index();
        let Some(leading) = &mut self.leading else { return };
        // A returning member may have lost its state since it left.
        leading.progress.retain(|node, progress| progress.forget_at.is_none() || !members.contains(node));
        let admitted = changed_at.max(leading.first_index);
        let since_round = leading.rounds.latest;
        for (node, progress) in &mut leading.progress {
            progress.forget_at =
                if members.contains(node) { None } else { Some(progress.forget_at.unwrap_or(departs_at)) };
        }
        for &node in members.iter().filter(|&&node| node != id) {
            leading.progress.entry(node).or_insert_with(|| {
                let mut progress = Progress::new(next_index, admitted, since_round, now);
                // A voter that was never a learner may be needed to commit this very entry. So may a learner
                // under a region rule, whose former time as a member the applied state must then cover.
                let is_needed = self.memberships.current().regions.is_some()
                    && !self.memberships.was_member_since(node, self.log.applied());
                if changed_at >= leading.first_index && learners.contains(&node) && !is_needed {
                    progress.snapshot_after = changed_at;
                }
                progress
            });
        }
        leading.rounds.forget_confirmed();
        self.confirm_rounds();
    }

    pub(super) fn on_heartbeat_ok(
        &mut self,
        from: NodeId,
        round: u64,
        commit: u64,
        quiesced: bool,
        disk_full: bool,
        now: Time,
    ) {
        let change_index = self.memberships.current_index();
        let unconfirmed = self.lacks_version_confirmation(from);
        // A diverged replica may report a commit index beyond this log.
        let commit = commit.min(self.log.last_index());
        let Some(leading) = &mut self.leading else { return };
        let disagrees = self.quiescence.is_quiesced() && !quiesced && round >= leading.quiesce_round;
        let Some(progress) = leading.progress.get_mut(&from) else { return };
        progress.commit_known = progress.commit_known.max(commit);
        progress.paused = disk_full;
        if commit < progress.joined_index && progress.match_index >= progress.joined_index {
            // An unadmitted replica forgets its admission index when it restarts, so resend it.
            progress.admitted = progress.joined_index;
            progress.ping = progress.is_replicating();
        }
        if round > progress.append_round {
            // The heartbeat followed the last append, so that append or its reply may have been lost.
            progress.waiting = false;
            // The admission index, which the member must acknowledge, may have been lost too.
            let lacks =
                progress.match_index + 1 < progress.next_index || progress.admitted > 0 || unconfirmed;
            progress.ping |= progress.is_replicating() && lacks;
        }
        if progress.forget_at.is_some() && progress.commit_known >= change_index {
            leading.progress.remove(&from);
        }
        if disagrees {
            self.wake_up(now);
        }
    }

    pub(super) fn broadcast_heartbeat(&mut self, now: Time) {
        let term = self.term();
        let stable = self.stable();
        let Some(leading) = &mut self.leading else { return };
        if !std::mem::take(&mut leading.heartbeat_due) || leading.progress.is_empty() {
            return;
        }
        let (round, quiesced) = (leading.rounds.open(now), self.quiescence.is_quiesced());
        if quiesced {
            leading.quiesce_round = round;
        }
        for (&node, progress) in &mut leading.progress {
            let commit = stable.min(progress.match_index);
            progress.commit_sent = progress.commit_sent.max(commit);
            self.outbox.send.push((node, Message::Heartbeat { term, round, commit, quiesced }));
        }
        leading.grants.on_heartbeat_sent(round);
        self.request_promises(round, now);
    }

    pub(super) fn on_heartbeat(
        &mut self,
        from: NodeId,
        round: u64,
        commit: u64,
        quiesced: bool,
        suspected: bool,
    ) {
        self.on_commit(commit);
        if self.leader.record_heartbeat(round, quiesced, suspected) {
            self.quiesce_at(commit);
        }
        self.send_promise(
            from,
            Message::HeartbeatOk {
                term: self.term(),
                round,
                commit: self.commit_to_report(),
                quiesced: self.quiescence.is_quiesced(),
                disk_full: self.persistence.is_disk_full(),
            },
        );
        self.request_log_end(from);
    }
}
