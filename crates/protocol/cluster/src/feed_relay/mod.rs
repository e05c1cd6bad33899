//! Carries the entries of [change feeds](crate::model::feed) from their source groups to their streams.
//!
//! Every node polls a [`FeedRelay`]. It works for the streams whose groups the node leads, which keeps the
//! entries within the stream's regions, and only reads the status of the others. It stores nothing.
//!
//! A change reaches its feed once, and the changes of one key arrive in order.

mod source;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use consort_types::{BugId, CATALOGUE, NodeId, PartitionId, Time, planted};

use self::source::Source;
use crate::bug::Bug;
use crate::catalogue::{Catalogue, Change, FeedChange};
use crate::model::feed::{Feed, FeedLag, FeedReply, FeedRequest, FeedState, FeedStatus, FeedVerb};
use crate::model::placement::Placement;
use crate::model::request::{Call, Reply};

/// How soon a new leader takes over.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const STATUS_INTERVAL: Duration = Duration::from_millis(500);
/// An older status is no longer shown.
const STATUS_TTL: Duration = Duration::from_secs(5);
const CHANGE_INTERVAL: Duration = Duration::from_millis(100);

/// Identifies the request that a reply belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ticket {
    feed: u64,
    source: Option<PartitionId>,
    number: u64,
}

/// One node's view of the cluster. `placement` must be that of `catalogue`.
#[derive(Clone, Copy)]
pub struct Cluster<'a> {
    pub node: NodeId,
    pub catalogue: &'a Catalogue,
    pub placement: &'a Placement,
    pub leads: &'a dyn Fn(PartitionId) -> bool,
    pub is_alive: &'a dyn Fn(NodeId) -> bool,
}

impl std::fmt::Debug for Cluster<'_> {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Cluster").field("node", &self.node).finish_non_exhaustive()
    }
}

#[derive(Debug, Default)]
pub struct FeedRelay {
    feeds: BTreeMap<u64, Relayed>,
    last_number: u64,
    wake_at: Time,
    pub planted: Option<BugId>,
}

#[derive(Debug, Default)]
struct Relayed {
    /// Empty unless this node leads the stream's group.
    sources: BTreeMap<PartitionId, Source>,
    /// The epoch from which the sources are.
    epoch: u64,
    status: Option<(FeedStatus, Time)>,
    status_at: Time,
    change_at: Time,
}

impl FeedRelay {
    /// When to poll, unless a reply or a new catalogue arrives earlier.
    pub fn wake_at(&self) -> Time {
        self.wake_at
    }

    /// By feed id. A feed is missing while its stream cannot be reached.
    pub fn statuses(&self, now: Time) -> BTreeMap<u64, FeedStatus> {
        let known = self.feeds.iter().filter_map(|(id, relayed)| Some((*id, relayed.status?)));
        known.filter(|(_, (_, at))| now < *at + STATUS_TTL).map(|(id, (status, _))| (id, status)).collect()
    }

    /// Returns the requests to send now.
    pub fn poll(&mut self, cluster: Cluster<'_>, now: Time) -> Vec<(Ticket, PartitionId, Call)> {
        let (placement, mut requests) = (cluster.placement, Vec::new());
        self.feeds.retain(|id, _| placement.feeds.iter().any(|feed| feed.id == *id));
        self.wake_at = if placement.feeds.is_empty() { Time::NEVER } else { now + POLL_INTERVAL };
        for feed in &placement.feeds {
            let (relayed, target) = (self.feeds.entry(feed.id).or_default(), placement.feed_target(feed));
            relayed.follow(feed, placement, (cluster.leads)(target), now);
            let mut send = |source, group, call| {
                self.last_number += 1;
                requests.push((Ticket { feed: feed.id, source, number: self.last_number }, group, call));
                self.last_number
            };
            if relayed.status_at <= now {
                relayed.status_at = now + STATUS_INTERVAL;
                let verb = FeedVerb::Status(relayed.lag(now));
                send(None, target, FeedRequest { feed: feed.id, node: None, verb }.into_call());
            }
            if let Some(call) = relayed.next_change(feed, cluster.catalogue, now) {
                send(None, CATALOGUE, call);
            }
            let held = if planted!(self, Bug::FeedChildBeforeParent) {
                BTreeSet::new()
            } else {
                relayed.held(placement)
            };
            // Otherwise the start or a child would wait for idle sources.
            let is_urgent = feed.state != FeedState::Running || placement.split.is_some() || !held.is_empty();
            for (group, source) in relayed.sources.iter_mut().filter(|(group, _)| !held.contains(group)) {
                if let Some((node, verb)) = source.next_request(*group, cluster, is_urgent, now) {
                    let to = if let FeedVerb::Read { .. } = verb { *group } else { target };
                    source.awaited =
                        send(Some(*group), to, FeedRequest { feed: feed.id, node, verb }.into_call());
                }
                self.wake_at = self.wake_at.min(source.send_at);
            }
        }
        requests
    }

    pub fn handle_reply(&mut self, ticket: Ticket, reply: &Reply, now: Time) {
        let Some(relayed) = self.feeds.get_mut(&ticket.feed) else { return };
        match (ticket.source.and_then(|group| relayed.sources.get_mut(&group)), FeedReply::from_reply(reply))
        {
            (Some(source), reply) if source.awaited == ticket.number => source.on_reply(reply, now),
            (_, FeedReply::Status(status)) => relayed.status = Some((status, now)),
            _ if ticket.source.is_none() && relayed.status.is_none() => {
                relayed.status_at = now + POLL_INTERVAL
            }
            _ => {}
        }
    }
}

impl Relayed {
    fn follow(&mut self, feed: &Feed, placement: &Placement, leads: bool, now: Time) {
        if !leads {
            return self.sources.clear();
        }
        if std::mem::replace(&mut self.epoch, placement.epoch) == placement.epoch && !self.sources.is_empty()
        {
            return;
        }
        let keyspaces =
            BTreeSet::from_iter(placement.feed_scopes(feed).into_iter().map(|(number, _)| number));
        let groups = placement.all().filter(|group| keyspaces.contains(&group.keyspace()));
        let mut former = std::mem::take(&mut self.sources);
        self.sources =
            groups.map(|group| (group, former.remove(&group).unwrap_or_else(|| Source::new(now)))).collect();
        self.status_at = now;
    }

    /// The children of splits whose parents may still have earlier entries.
    fn held(&self, placement: &Placement) -> BTreeSet<PartitionId> {
        let is_held = |child: &PartitionId| {
            let parent = placement.parent_of(*child).and_then(|parent| self.sources.get(&parent));
            parent.is_some_and(|parent| parent.delivered_splits <= child.0)
        };
        self.sources
            .iter()
            .filter(|(_, source)| source.is_unstarted())
            .map(|(group, _)| *group)
            .filter(is_held)
            .collect()
    }

    fn lag(&self, now: Time) -> Option<FeedLag> {
        let lag = self.sources.values().map(|source| source.lag(now)).max()?;
        let backlog_bytes = self.sources.values().map(|source| source.backlog_bytes).sum();
        Some(FeedLag { backlog_bytes, lag_ms: lag.as_millis() as u64 })
    }

    fn next_change(&mut self, feed: &Feed, catalogue: &Catalogue, now: Time) -> Option<Call> {
        let state = match self.sources.values().map(|source| source.state).min()? {
            FeedState::Initial if !feed.options.has_initial => FeedState::Running,
            state => state,
        };
        // A split's child is no source yet.
        if state <= feed.state || catalogue.split.is_some() || now < self.change_at {
            return None;
        }
        self.change_at = now + CHANGE_INTERVAL;
        Change::Feed(FeedChange::Advance { id: feed.id, state }).call(catalogue).ok()?
    }
}
