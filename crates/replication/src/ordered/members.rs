//! Stepwise membership changes, and leadership transfer to the preferred node.

use std::time::Duration;

use consort_core::{NodeId, Now, Time};
use consort_raft::Membership;
use consort_resp::Value;

use super::Replica;
use super::blocking::BlockedClient;
use crate::contract::outbox::{Outbox, Work};
use crate::model::consistency::SessionPosition;
use crate::model::request::{Admin, Call, Reply};

/// How often a leader that is not the preferred one tries to transfer leadership.
const TRANSFER_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The target of a membership change.
#[derive(Debug)]
pub(crate) struct TargetMembership {
    /// Sorted.
    pub voters: Vec<NodeId>,
    /// Sorted.
    pub learners: Vec<NodeId>,
}

impl Replica {
    /// Handles an administrative request on the leader.
    pub(super) fn admin(&mut self, work: Work, now: Now, outbox: &mut Outbox) {
        if !self.raft.is_leader() {
            return outbox.redirected.push((self.partition, work, self.raft.leader()));
        }
        match &work.call {
            Call::Admin(Admin::Wait { term, copies, milliseconds, durably }) => {
                let wait = (*term, *copies, *milliseconds, *durably);
                self.wait_for_copies(work.requester, wait, now, outbox);
            }
            Call::Admin(Admin::Await { kind, keys, known, waited_ms, milliseconds }) => {
                let [waited, left] = [*waited_ms, *milliseconds].map(|ms| Duration::from_millis(ms.into()));
                let client = BlockedClient {
                    kind: *kind,
                    keys: keys.clone(),
                    stream_positions: known.clone(),
                    requester: work.requester,
                    until: now.time + left,
                };
                self.block_client(client, waited, now, outbox);
            }
            Call::Admin(Admin::Transfer { to }) => {
                let reply = match self.raft.transfer(*to, now.time) {
                    Ok(()) => Reply::Done(Value::OK),
                    Err(error) => {
                        Reply::Refused(format!("ERR cannot transfer leadership to that node: {error:?}"))
                    }
                };
                outbox.answers.push((work.requester, reply));
            }
            Call::Admin(Admin::SessionPosition) => {
                // A replica that has applied an entry of this term holds everything acknowledged in earlier
                // terms.
                let position = SessionPosition::Log { term: self.raft.term(), index: self.raft.commit() };
                self.confirm(work, Value::Bulk(position.encode()), 0, now, outbox);
            }
            Call::Admin(Admin::Export(_)) if !self.is_serving() => {
                let text = "TRYAGAIN the leader is new or is transferring leadership, nothing was done";
                outbox.answers.push((work.requester, Reply::Refused(text.into())));
            }
            Call::Admin(Admin::Export(request)) => {
                let answer = self.export(request, now);
                self.confirm(work, Value::Bulk(answer.encode()), 0, now, outbox);
            }
            _ => unreachable!("not an admin command for a leader"),
        }
    }

    /// Takes the next step of a membership change once the previous one is done: add learners, wait for them
    /// to catch up, then change the voters jointly.
    pub(super) fn advance_membership_change(&mut self, now: Now) {
        let Some(TargetMembership { voters, learners }) = &self.change else { return };
        let present = self.raft.membership();
        if !self.is_serving() || !self.raft.membership_is_committed() || present.is_joint() {
            return;
        }
        if present.voters == *voters && present.learners == *learners {
            self.change = None;
            return;
        }
        let without_vote = |node: &NodeId| !present.voters.contains(node);
        let new_voters: Vec<NodeId> = voters.iter().copied().filter(without_vote).collect();
        // Learners left over from an abandoned change are neither awaited nor replicated to.
        let mut arriving: Vec<NodeId> =
            learners.iter().chain(&new_voters).copied().filter(without_vote).collect();
        arriving.sort_unstable();
        let next = if present.learners == arriving {
            // A member that has acknowledged nothing is not caught up, however short the log.
            let behind = |matched: u64| matched == 0 || matched + 64 < self.raft.commit();
            let unready = |&node: &NodeId| {
                !self.raft.is_promotable(node) || self.raft.match_index(node).is_none_or(behind)
            };
            if new_voters.iter().any(unready) {
                return;
            }
            Membership { voters: voters.clone(), outgoing: Vec::new(), learners: learners.clone() }
        } else {
            Membership { voters: present.voters.clone(), outgoing: Vec::new(), learners: arriving }
        };
        // A refused step is retried with the next entry or placement check.
        let _ = self.raft.propose_membership(next, now.time);
    }

    pub(super) fn others(&self) -> Vec<NodeId> {
        let mut others = self.raft.membership().members();
        others.retain(|&node| node != self.options.node);
        others
    }

    /// Transfers leadership to the preferred node once it is up and nearly caught up.
    pub(super) fn transfer_to_preferred(&mut self, now: Now, alive: &dyn Fn(NodeId) -> bool) {
        if now.time < self.transfer_to_preferred_at() {
            return;
        }
        self.leading_since = now.time;
        let Some(preferred) = self.preferred else { return };
        let caught_up =
            self.raft.match_index(preferred).is_some_and(|matched| matched + 256 >= self.raft.last_index());
        if alive(preferred) && caught_up && self.raft.membership().voters.contains(&preferred) {
            let _ = self.raft.transfer(preferred, now.time);
        }
    }

    pub(super) fn transfer_to_preferred_at(&self) -> Time {
        let prefers_other = self.preferred.is_some_and(|preferred| preferred != self.options.node);
        if self.was_leader && prefers_other {
            self.leading_since + TRANSFER_CHECK_INTERVAL
        } else {
            Time::NEVER
        }
    }

    /// For a graceful stop: transfers leadership to the most up-to-date live voter and declines it from now
    /// on.
    pub fn hand_over(&mut self, now: Now, alive: &dyn Fn(NodeId) -> bool) {
        self.retiring = true;
        if !self.raft.is_leader() {
            return;
        }
        let voters = self.raft.membership().voters.clone();
        let others = voters.into_iter().filter(|&node| node != self.options.node && alive(node));
        if let Some(best) = others.max_by_key(|&node| self.raft.match_index(node)) {
            let _ = self.raft.transfer(best, now.time);
        }
    }
}
