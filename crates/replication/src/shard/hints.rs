//! What is held here for members of groups that have no replica here ([`crate::merged::hints`]): it begins when a member says so, and ends when all
//! members have it.

use std::time::Duration;

use consort_core::{CATALOGUE, NodeId, Now, PartitionId, Time};
use consort_raft::group::{Ask, Wish};

use super::{Recovered, Shard};
use crate::causal::Message;
use crate::merged::leaderless::hints;
use crate::merged::leaderless::hints::Hints;
use crate::model::placement::Placement;
use crate::model::replica_set::Primaries;

/// How often a node that is to go says that it holds nothing for others.
const RELEASE_EVERY: Duration = Duration::from_millis(500);

impl Shard {
    /// A message about a group may be for what is held for others.
    pub(super) fn on_hint(&mut self, from: NodeId, group: PartitionId, message: &Message, now: Now) {
        let has_replica = self.primaries.contains_key(&group);
        let is_for_hints = match message {
            Message::Hint { .. } => true,
            Message::Told { round, .. } => round.life == hints::life(self.options.incarnation),
            Message::Ask { .. } => !has_replica,
            _ => false,
        };
        if !is_for_hints {
            return;
        }
        if matches!(message, Message::Hint { .. }) && !has_replica {
            self.open_hints(group, now);
        }
        let partition = group.of_hints();
        if let Some(hints) = self.hints.get_mut(&partition) {
            self.touched.insert(partition);
            hints.receive(from, message.clone(), now, &mut self.outbox);
        }
    }

    fn open_hints(&mut self, group: PartitionId, now: Now) {
        let partition = group.of_hints();
        let is_mine = self.placement.lane_of(group, self.options.lanes) == self.options.lane;
        let primaries = self.placement.primaries.get(&group).filter(|of| of.leaderless.is_some());
        let Some(primaries) = primaries.filter(|_| is_mine && !self.hints.contains_key(&partition)) else {
            return;
        };
        if self.governed.is_leaving(partition) {
            return;
        }
        let found = self.governed.take_given_up(partition);
        let found = found.unwrap_or_else(|| Recovered::nothing(partition));
        let mut hints = Hints::new(self.options.clone(), found, group, now);
        hints.set_members(primaries);
        hints.set_disk_full(self.disk_full);
        hints.set_refusing(!self.placement.active.contains(&self.options.node));
        self.hints.insert(partition, hints);
        self.touched.insert(partition);
    }

    /// What was held when the process ended is held on; what is of a keyspace that was dropped goes.
    pub(super) fn open_and_close_hints(&mut self, placement: &Placement, now: Now) {
        let mut gone = Vec::new();
        for group in self.governed.remembered_hints() {
            match placement.primaries.contains_key(&group) {
                true => self.open_hints(group, now),
                false if group.keyspace() > placement.keyspaces_numbered => {}
                false => gone.push(group.of_hints()),
            }
        }
        for (&partition, hints) in &mut self.hints {
            let Some(group) = partition.hinted() else { continue };
            hints.set_refusing(!placement.active.contains(&self.options.node));
            match placement.primaries.get(&group) {
                Some(primaries) => hints.set_members(primaries),
                // A node that has restarted may know only an old catalogue for a while.
                None if group.keyspace() > placement.keyspaces_numbered => {}
                None => gone.push(partition),
            }
            self.touched.insert(partition);
        }
        gone.into_iter().for_each(|partition| self.drop_hints(partition));
    }

    /// Nothing is held any more, or it is of no use.
    fn drop_hints(&mut self, partition: PartitionId) {
        self.hints.remove(&partition);
        self.governed.take_given_up(partition);
        self.forget_all_of(partition);
    }

    /// A node that is to go takes nothing for others any more, and says so when it has nothing. Of a group for which nobody is to stand in any more every node says so.
    pub(super) fn release_hints(&mut self, now: Now) {
        if self.releases_at > now.time {
            return;
        }
        let (placement, options) = (&self.placement, &self.options);
        let (from, lane, lanes) = (options.node, options.lane, options.lanes);
        let may_have_hints = placement.primaries.values().any(|group| group.leaderless.is_some());
        let goes = !placement.active.contains(&from) && placement.members.contains(&from) && may_have_hints;
        let is_awaited = |(group, of): &(&PartitionId, &Primaries)| {
            of.awaits_hints() && placement.lane_of(**group, lanes) == lane
        };
        let awaited: Vec<_> = placement.primaries.iter().filter(is_awaited).collect();
        self.releases_at = if goes || !awaited.is_empty() { now.time + RELEASE_EVERY } else { Time::NEVER };
        let remembered = self.governed.remembered_hints();
        let holds = |group: PartitionId| {
            let hints = self.hints.get(&group.of_hints());
            remembered.contains(&group) || hints.is_some_and(|hints| !hints.is_empty())
        };
        let holds_any = !remembered.is_empty() || !self.hints.values().all(Hints::is_empty);
        let groups = awaited.into_iter().map(|(group, of)| (*group, of.version));
        let released = groups.filter(|(group, _)| !holds(*group));
        let all = (goes && !holds_any).then_some((CATALOGUE, 0));
        let ask =
            |(partition, version)| Ask { partition, version, from, wish: Wish::Release { lane, lanes } };
        self.outbox.asks.extend(released.chain(all).map(ask));
    }

    pub(super) fn finish_hints(&mut self, partition: PartitionId, now: Now) {
        let Some(hints) = self.hints.get_mut(&partition) else { return };
        hints.finish(now, &mut self.outbox);
        if hints.is_done(now) {
            return self.drop_hints(partition);
        }
        let at = hints.wake_at();
        self.set_timer(partition, at);
    }
}
