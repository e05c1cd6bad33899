//! Diverts requests from a local replica that [lags](super::lag) to a fresher one.
//!
//! An ordered replica diverts its weak reads to the leader. A merged replica diverts only `eventual` reads. A
//! session that had read elsewhere would have to write there too, and could not go on during a cut.
//!
//! Diverted replies share a link with the writes that the replica lacks, so nothing is diverted unless the
//! link has room. If the fresher replica is lost, the local one serves again at once. The sessions that are
//! ahead of it then end, because they could neither go back nor wait for the whole outage.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use consort_core::{NodeId, Now, PartitionId, Time};
use consort_data::reply_memory::memory_of;

use super::Shard;
use super::forward::merge_positions;
use super::replica::Replica;
use crate::contract::outbox::{Requester, Work};
use crate::model::admission::Resource;
use crate::model::consistency::{Consistency, SessionPosition};
use crate::model::refusal::Refusal;
use crate::model::request::{Reply, RequestId};

const DIVERT_FROM: Duration = Duration::from_secs(5);
/// Below this lag a replica serves again. Above it, the size of its requests and replies is measured.
const CAUGHT_UP: Duration = Duration::from_secs(1);
const MAX_RETURN_WAIT: Duration = Duration::from_secs(3);
const HOLD_DOWN: Duration = Duration::from_secs(30);
/// The headers and positions of a forwarded request or its reply.
const OVERHEAD_BYTES: usize = 64;

#[derive(Debug, Default)]
pub(super) struct Diversions {
    groups: BTreeMap<PartitionId, Diversion>,
    /// The unanswered requests that are diverted, or would be.
    measured: BTreeSet<RequestId>,
    /// The size of such requests and their replies since the last review.
    bytes: usize,
    bytes_per_second: u64,
    /// The last known rate of the link from each peer. Only a congested link has one.
    link_rates: BTreeMap<NodeId, u64>,
}

#[derive(Debug, Default)]
struct Diversion {
    stage: Stage,
    /// The replica to which requests go, or last went.
    peer: NodeId,
    /// What other replicas have shown to this node's clients.
    shown: Option<SessionPosition>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Stage {
    #[default]
    Measuring,
    Active,
    /// The local replica serves, once it has what was shown.
    Returning(Time),
    /// The local replica serves although it lags.
    Abandoned(Time),
}

impl Diversions {
    #[inline]
    pub fn concerns(&self, partition: PartitionId) -> bool {
        self.groups.contains_key(&partition)
    }

    #[inline]
    pub fn on_reply(&mut self, id: RequestId, reply: &Reply) {
        if !self.measured.is_empty()
            && self.measured.remove(&id)
            && let Reply::Done(value) = reply
        {
            self.bytes += memory_of(value);
        }
    }

    /// Records the position in the reply to a forwarded request.
    pub fn on_shown(&mut self, partition: PartitionId, position: &SessionPosition) {
        let diversion = self.groups.get_mut(&partition).filter(|it| it.stage != Stage::Measuring);
        let Some(Diversion { shown, .. }) = diversion else { return };
        *shown = merge_positions(shown.take(), Some(position.clone()));
    }
}

impl Shard {
    pub(super) fn review_diversions(&mut self, elapsed: Duration, now: Now) {
        let diversions = &mut self.diversions;
        for (partition, _) in self.lags.all().iter().filter(|(_, lag)| lag.age >= CAUGHT_UP) {
            diversions.groups.entry(*partition).or_default();
        }
        if diversions.groups.is_empty() {
            *diversions = Diversions::default();
            return;
        }
        let rate = std::mem::take(&mut diversions.bytes) as u64 * 1000 / elapsed.as_millis() as u64;
        diversions.bytes_per_second = (diversions.bytes_per_second * 3 + rate) / 4;
        let inbound = self.outbox.congestion.0.iter().filter(|((_, to), _)| *to == self.options.node);
        diversions
            .link_rates
            .extend(inbound.filter_map(|((from, _), it)| Some((*from, it.bytes_per_second?))));
        let mut groups = std::mem::take(&mut diversions.groups);
        groups.retain(|partition, diversion| self.advance_diversion(*partition, diversion, now));
        self.diversions.groups = groups;
    }

    /// Returns false once nothing is left to remember.
    fn advance_diversion(&self, partition: PartitionId, diversion: &mut Diversion, now: Now) -> bool {
        let Some(replica) = self.replicas.get(partition) else { return false };
        let lag = self.lags.all().get(&partition);
        let (age, mut fresher) = lag.map(|lag| (lag.age, lag.fresher.clone())).unwrap_or_default();
        let has_shown = diversion.shown.as_ref().is_none_or(|shown| replica.has_reached(shown, now));
        let has_room = |peer: NodeId, divisor: u64| {
            let rate = self.diversions.link_rates.get(&peer);
            rate.is_none_or(|rate| self.diversions.bytes_per_second <= rate / divisor)
        };
        match diversion.stage {
            Stage::Active if age < CAUGHT_UP => diversion.stage = Stage::Returning(now.time),
            Stage::Active => {
                if !has_room(diversion.peer, 2) || (age >= DIVERT_FROM && !fresher.contains(&diversion.peer))
                {
                    diversion.stage = Stage::Abandoned(now.time);
                }
            }
            Stage::Returning(since) if now.time.since(since) < MAX_RETURN_WAIT => {}
            Stage::Returning(_) if !has_shown => diversion.stage = Stage::Abandoned(now.time),
            Stage::Abandoned(since) if now.time.since(since) < HOLD_DOWN => {}
            _ if age < CAUGHT_UP => return !has_shown,
            // Forwarding costs a busy worker more than serving.
            _ if age < DIVERT_FROM || self.overloaded().contains(&Resource::Processor) => {}
            _ => {
                fresher.retain(|peer| {
                    has_room(*peer, 4)
                        && self.takes_diverted(partition, *peer, now.time)
                        && !self.outbox.fitness.is_worse(*peer, self.options.node)
                });
                self.retain_nearest(&mut fresher);
                if let Some(&peer) = fresher.first() {
                    *diversion = Diversion { stage: Stage::Active, peer, shown: None };
                }
            }
        }
        true
    }

    fn takes_diverted(&self, partition: PartitionId, peer: NodeId, now: Time) -> bool {
        self.can_ask(peer, now)
            && match self.replicas.get(partition) {
                Some(Replica::Merged(replica)) => {
                    replica.can_catch_up() && self.forwards.recent_hint(partition, now).1 != Some(peer)
                }
                _ => self.leader(partition) == Some(peer),
            }
    }

    /// Returns the request if it takes the usual route. One that another node has forwarded is sent back with
    /// the name of the fresher replica.
    pub(super) fn divert(&mut self, partition: PartitionId, mut work: Work, now: Now) -> Option<Work> {
        let replica = self.replicas.get(partition).filter(|it| it.accepts_requests(self.options.node));
        let (Some(replica), Some(diversion)) = (replica, self.diversions.groups.get(&partition)) else {
            return Some(work);
        };
        let is_eligible = match replica {
            Replica::Merged(_) => work.weak_level() == Some(Consistency::Eventual) && !work.ordered,
            _ => work.weak_level().is_some(),
        };
        let (peer, mut stage) = (diversion.peer, diversion.stage);
        let sender = if let Requester::Remote { node, .. } = work.requester { Some(node) } else { None };
        if !is_eligible || sender == Some(peer) {
            return Some(work);
        }
        if matches!(stage, Stage::Active | Stage::Returning(_))
            && !self.takes_diverted(partition, peer, now.time)
        {
            stage = Stage::Abandoned(now.time);
        }
        let lacks =
            |it: &Option<SessionPosition>| it.as_ref().is_some_and(|it| !replica.has_reached(it, now));
        let is_ahead = matches!(stage, Stage::Abandoned(_))
            && lacks(&work.options.position)
            && lacks(&diversion.shown)
            // A follower forwards such reads by itself.
            && matches!(replica, Replica::Ordered(_)) && self.is_cut_off(partition, now.time);
        let is_diverted = (stage == Stage::Active
            || (is_ahead && sender.is_some() && self.can_ask(peer, now.time)))
            && !replica.has_waiting(work.connection);
        self.diversions.groups.entry(partition).or_default().stage = stage;
        // A request that has waited is dispatched again, but counts once.
        if !matches!(work.requester, Requester::Local { id, .. } if !self.diversions.measured.insert(id)) {
            self.diversions.bytes += OVERHEAD_BYTES + work.call.argument_bytes().unwrap_or(0);
        }
        if is_diverted {
            // The session's next write must not wait for what this read shows.
            work.options.wants_position &= !self.placement.is_merged(partition);
            if sender.is_none() {
                self.require_acknowledged(partition, &mut work, now.time);
            }
            self.outbox.redirected.push((partition, work, Some(peer)));
        } else if is_ahead {
            self.outbox.answers.push((work.requester, Reply::Refused(Refusal::SessionEnded)));
        } else {
            return Some(work);
        }
        None
    }
}
