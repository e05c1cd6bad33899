//! Relaxed durability: a copy counts once it would survive a process crash, and is synced shortly afterwards.
//!
//! With `DURABILITY relaxed`, a replica reports two indexes: *held* (written but not synced,
//! [`Message::Held`]) and durable ([`Message::AppendOk`]). Acknowledgements count held entries. Everything
//! else uses durable ones: *stable* entries are on every in-sync member's disk, so anything that followers
//! apply or that is trimmed or snapshotted survives any failover and power loss. A primary can roll back the
//! entries in between ([`super::divergence`]).
//!
//! A machine crash can lose entries that the replica reported as held, and writes may have been acknowledged
//! on that basis. The replica is then *in doubt*. Its vote, for itself or another, is not sufficient: a
//! replica that is not in doubt must agree, or else every replica that might hold more
//! ([`Raft::evaluate_candidacy`]). The doubt ends once it holds everything that the leader of its term had
//! after the restart ([`Message::LogEnd`]), which includes all it ever reported.
//!
//! To detect such a loss, the node counts the restarts that lost unsynced data
//! ([`Options::losses`](crate::Options::losses)). A replica persists that count before it reports unsynced
//! entries ([`HardState::loss_count`](crate::HardState::loss_count)), and is in doubt if the node's count
//! later differs.

use consort_types::{NodeId, PersistToken, Time, planted};

use crate::{Bug, Message, Raft};

#[derive(Debug, Default)]
pub(crate) struct RelaxedDurability {
    /// [`HardState::loss_count`](crate::HardState::loss_count) at startup.
    initial_loss_count: Option<u64>,
    in_doubt: bool,
    /// Distinguishes this process's `LogEnd` requests from earlier ones.
    nonce: u64,
    /// The term and last index from the leader's `LogEndOk`.
    leader_log_end: Option<(u64, u64)>,
    matched: Option<Matched>,
}

/// The point up to which the log matches the leader's.
#[derive(Clone, Copy, Debug)]
struct Matched {
    leader: NodeId,
    term: u64,
    round: u64,
    index: u64,
    /// The durable index last reported to the leader.
    reported: u64,
}

impl RelaxedDurability {
    pub fn new(initial_loss_count: Option<u64>, losses: u64, nonce: u64) -> RelaxedDurability {
        let in_doubt = initial_loss_count.is_some_and(|loss_count| loss_count != losses);
        RelaxedDurability { initial_loss_count, in_doubt, nonce, ..RelaxedDurability::default() }
    }
}

impl Raft {
    pub(crate) fn wants_relaxed(&self) -> bool {
        self.group().is_some_and(|group| group.policy.relaxed)
    }

    /// Whether this replica may report unsynced entries as held. The loss count must be durable first, so
    /// that a restart can detect a loss.
    pub(crate) fn is_relaxed(&self) -> bool {
        self.wants_relaxed() && self.persistence.loss_count_durable().is_some()
    }

    /// Whether this replica may have lost entries that it reported as held.
    pub fn is_in_doubt(&self) -> bool {
        if planted!(self.options, Bug::LostTailIgnored) {
            return false;
        }
        self.appointed.as_ref().is_some_and(|appointed| appointed.relaxed.in_doubt)
    }

    pub(crate) fn loss_count_to_write(&self) -> Option<u64> {
        let appointed = self.appointed.as_ref()?;
        match appointed.relaxed.in_doubt {
            true => appointed.relaxed.initial_loss_count,
            false => self.wants_relaxed().then_some(self.options.losses),
        }
    }

    /// Reports that all batches up to `token` are written and survive a process crash.
    pub fn written(&mut self, token: PersistToken) {
        if let Some(index) = self.persistence.index_of(token) {
            self.log.set_held(index);
            self.end_doubt_if_covered();
        }
    }

    /// Acknowledges that the log matches the leader's up to `index`, once the entries are held or durable as
    /// required.
    pub(crate) fn acknowledge_append(&mut self, to: NodeId, round: u64, index: u64) {
        let term = self.term();
        let version = self.confirmed_version();
        let durable = Message::AppendOk { term, round, match_index: index, version };
        let relaxed = self.is_relaxed();
        let Some(appointed) = &mut self.appointed else { return self.send_after_persist(to, durable) };
        let former = appointed.relaxed.matched.filter(|former| former.term == term);
        let (matched, reported) =
            former.map_or((index, 0), |former| (former.index.max(index), former.reported));
        appointed.relaxed.matched = Some(Matched { leader: to, term, round, index: matched, reported });
        self.end_doubt_if_covered();
        if !relaxed || self.log.durable() >= index {
            return self.send_after_persist(to, durable);
        }
        // An unsynced term could be forgotten, and with it the promise to reject earlier terms.
        match self.persistence.durable().term == term {
            true => self.outbox.send_after_write.push((to, Message::Held { term, round, index, version })),
            false => self.send_after_persist(to, durable),
        }
    }

    /// Whether the log is known to match the leader's up to `index`.
    pub fn matches_leader_up_to(&self, index: u64) -> bool {
        let matched = self.appointed.as_ref().and_then(|appointed| appointed.relaxed.matched);
        self.is_in_sync()
            || matched.is_some_and(|matched| matched.term == self.term() && matched.index >= index)
    }

    /// Reports to the leader that entries already reported as held are now durable.
    pub(crate) fn report_durable(&mut self) {
        self.end_doubt_if_covered();
        let (term, leader, durable) = (self.term(), self.leader.id(), self.log.durable());
        if !self.is_relaxed() {
            return;
        }
        let Some(matched) = self.appointed.as_mut().and_then(|appointed| appointed.relaxed.matched.as_mut())
        else {
            return;
        };
        let match_index = durable.min(matched.index);
        if matched.term != term || leader != Some(matched.leader) || match_index <= matched.reported {
            return;
        }
        matched.reported = match_index;
        let (to, round) = (matched.leader, matched.round);
        let version = self.confirmed_version();
        self.send(to, Message::AppendOk { term, round, match_index, version });
    }

    pub(crate) fn on_held(&mut self, from: NodeId, index: u64, version: u64) {
        let last = self.log.last_index();
        let Some(leading) = &mut self.leading else { return };
        let Some(progress) = leading.progress.get_mut(&from) else { return };
        progress.record_held(index.min(last));
        progress.confirm_version(version, index);
        progress.replicate();
    }

    /// If in doubt, requests the leader's last index. Called on each heartbeat from the leader.
    pub(crate) fn request_log_end(&mut self, leader: NodeId) {
        let term = self.term();
        let Some(appointed) = &mut self.appointed else { return };
        let relaxed = &mut appointed.relaxed;
        if relaxed.in_doubt && relaxed.leader_log_end.is_none_or(|(reply_term, _)| reply_term != term) {
            let batch = relaxed.nonce;
            self.send(leader, Message::LogEnd { term, batch });
        }
    }

    pub(crate) fn on_log_end(&mut self, from: NodeId, term: u64, batch: u64, now: Time) {
        self.advance_term(term, now);
        if self.is_leader() && term == self.term() {
            self.send(from, Message::LogEndOk { term, batch, index: self.log.last_index() });
        }
    }

    /// Records the leader's last index, as of a time after this replica's request.
    pub(crate) fn on_log_end_ok(&mut self, term: u64, batch: u64, index: u64) {
        let is_current_term = term == self.term();
        let Some(appointed) = &mut self.appointed else { return };
        if is_current_term && batch == appointed.relaxed.nonce {
            appointed.relaxed.leader_log_end = Some((term, index));
            self.end_doubt_if_covered();
        }
    }

    fn end_doubt_if_covered(&mut self) {
        let (term, held) = (self.term(), self.log.held());
        let Some(appointed) = &mut self.appointed else { return };
        let relaxed = &mut appointed.relaxed;
        let (Some((reply_term, end)), Some(matched)) = (relaxed.leader_log_end, relaxed.matched) else {
            return;
        };
        if reply_term == term && matched.term == term && matched.index >= end && held >= end {
            self.end_doubt();
        }
    }

    pub(crate) fn end_doubt(&mut self) {
        if let Some(appointed) = &mut self.appointed {
            appointed.relaxed.in_doubt = false;
        }
    }
}
