//! A follower's lease: requests, receipts and release.

use std::collections::VecDeque;
use std::time::Duration;

use consort_types::timing::HEARTBEAT;
use consort_types::{NodeId, Time, planted};

use crate::{Bug, Message, Raft};

/// Reset whenever the known leader changes, which precedes every vote and campaign.
#[derive(Debug, Default)]
pub(crate) struct Holder {
    is_wanted: bool,
    request_at: Time,
    /// The numbers and times of unanswered requests.
    requests: VecDeque<(u64, Time)>,
    /// The index that the log still lacks, and the end of the lease that then begins.
    granted: VecDeque<(u64, Time)>,
    until: Time,
    /// The latest grant that has not been released.
    grant: Option<u64>,
    /// The last index reported as received.
    reported: u64,
}

impl Holder {
    pub fn wake_at(&self) -> Time {
        if self.is_wanted { self.request_at } else { Time::NEVER }
    }
}

impl Raft {
    /// Makes a follower keep renewing a lease, or give it back. Must be repeated after the leader changes.
    pub fn want_follower_lease(&mut self, is_wanted: bool) {
        self.holder.is_wanted = is_wanted
            && self.options.lease_reads
            && self.leader.id().is_some_and(|leader| leader != self.id)
            && !self.is_appointed()
            && !self.admission.is_pending()
            && !self.persistence.is_disk_full()
            && !self.fitness.is_unfit;
    }

    /// Until this time, the log holds every entry that is committed anywhere. `Time(0)` without a lease.
    #[inline]
    pub fn follower_lease_until(&self) -> Time {
        self.holder.until
    }

    /// The index up to which the log is known to match the leader's, synced or not.
    pub fn received_index(&self) -> u64 {
        if self.log.last_term() == self.term() { self.log.last_index() } else { 0 }
    }

    pub(crate) fn on_lease_grant(
        &mut self,
        (request, grant): (u64, u64),
        index: u64,
        lasts: Duration,
        now: Time,
    ) {
        let holder = &mut self.holder;
        holder.grant = holder.grant.max(Some(grant));
        let Some(position) = holder.requests.iter().position(|(number, _)| *number == request) else {
            return;
        };
        let (_, requested_at) = holder.requests[position];
        let start = if planted!(self.options, Bug::LeaseTimedFromReceipt) { now } else { requested_at };
        holder.requests.drain(..=position);
        holder.granted.push_back((index, start + lasts));
    }

    /// Forgetting the requests also voids the grants that are still on their way.
    pub(crate) fn release_lease(&mut self, leader: NodeId, grant: u64) {
        let Holder { is_wanted, request_at, .. } = self.holder;
        self.holder = Holder { is_wanted, request_at, ..Holder::default() };
        self.send(leader, Message::LeaseRelease { term: self.term(), grant });
    }

    pub(crate) fn maintain_lease(&mut self, now: Time) {
        let Some(leader) = self.leader.id() else { return };
        if !self.holder.is_wanted {
            return self.holder.grant.into_iter().for_each(|grant| self.release_lease(leader, grant));
        }
        let (term, received, next) = (self.term(), self.received_index(), self.next_heartbeat(now));
        let holder = &mut self.holder;
        if holder.until <= now {
            holder.until = Time(0);
        }
        holder.granted.retain(|&(index, until)| {
            if index <= received {
                holder.until = holder.until.max(until);
            }
            index > received && now < until
        });
        let has_news = std::mem::replace(&mut holder.reported, received) < received;
        if now >= holder.request_at {
            let request = self.reads.next_number();
            holder.requests.retain(|(_, at)| now < *at + self.options.election_timeout);
            holder.requests.push_back((request, now));
            holder.request_at = next.min(now + HEARTBEAT);
            self.send(leader, Message::LeaseRequest { term, request, received });
        } else if has_news {
            self.send(leader, Message::Received { term, index: received });
        }
    }
}
