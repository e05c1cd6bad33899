//! The shard's part in a [keyspace move](consort_cluster::model::keyspace_move): requests that address this
//! node, and the lost writes of retired groups.

use consort_cluster::contract::outbox::Work;
use consort_cluster::model::keyspace_move::{Forced, MoveReply, MoveRequest, MoveVerb};
use consort_cluster::model::placement::Placement;
use consort_merged as merged;
use consort_raft::group::{Group, PrimaryReplica};
use consort_types::{Now, PartitionId, Write};

use super::Shard;
use super::replica::Replica;

impl Shard {
    pub(super) fn on_move_for_node(
        &mut self,
        group: PartitionId,
        work: &Work,
        request: &MoveRequest,
        now: Now,
    ) {
        let done_if = |is_done| if is_done { MoveReply::Done } else { MoveReply::NotYet };
        let reply = match request.verb {
            MoveVerb::Drain => done_if(!self.has_requests_for_moving_keys(group)),
            MoveVerb::AwaitHints => done_if(
                self.replicas.hints(group.hints_id()).is_none_or(|hints| hints.is_empty())
                    && !self.reconciler.recovered_hint_groups().contains(&group),
            ),
            MoveVerb::Holds(count) => {
                done_if(self.replicas.ordered(group).is_some_and(|replica| replica.holds_moved_keys(count)))
            }
            MoveVerb::ReadFormer { copy, batch } => self.read_former_copy(copy, batch, now),
            MoveVerb::FreeMemory => {
                let memory = self.outbox.memory.own;
                let limit = Some(memory.limit_bytes).filter(|limit| *limit > 0);
                MoveReply::FreeMemory(limit.map(|limit| limit.saturating_sub(memory.used_bytes)))
            }
            _ if self.replicas.merged(group).is_none() => MoveReply::NotYet,
            _ => {
                return self.with_merged(group, |replica| {
                    replica.on_move(work.requester, work.deadline, request.clone())
                });
            }
        };
        self.outbox.answers.push((work.requester, reply.to_reply()));
    }

    fn has_requests_for_moving_keys(&self, group: PartitionId) -> bool {
        let Some(moving) = &self.placement.moving else { return false };
        // Groups that hold other keys too are never idle, but they are not dropped either.
        let is_dropped = self.placement.prefixes.contains_key(&moving.scope.prefix);
        self.forwards.requests(group).any(|work| moving.concerns(&work.call))
            || match self.replicas.get(group) {
                Some(Replica::Ordered(replica)) => replica.has_requests_for(moving),
                Some(Replica::Merged(replica)) => {
                    replica.has_requests_for(moving) || (is_dropped && replica.has_unsent_replies())
                }
                Some(Replica::Hints(_)) | None => false,
            }
    }

    /// The highest seal that any replica has applied or logged.
    pub(super) fn highest_seal(&self) -> u16 {
        let merged = self.replicas.all_merged().map(|(_, replica)| replica.seal());
        self.replicas.all_ordered().map(|(_, replica)| replica.logged_seal()).chain(merged).max().unwrap_or(0)
    }

    /// Lists the writes that a forced move has left behind. Runs before their replicas are dropped.
    pub(super) fn list_late_writes(&mut self, placement: &Placement, now: Now) {
        for (&group, retired) in &placement.retired {
            let Some(forced) = &retired.forced else { continue };
            if self.reconciler.was_dropped(group) && !self.replicas.contains(group) {
                self.open_retired(group, forced, now);
            }
            match (self.replicas.get_mut(group), forced) {
                (Some(Replica::Merged(replica)), Forced::Merged(_, moved)) => {
                    let late = replica.late_writes(moved, now);
                    if !late.is_empty() {
                        self.outbox.record_lost(group, late);
                    }
                }
                (Some(Replica::Ordered(replica)), Forced::PrimaryReplica(_, terms)) => {
                    replica.list_late_writes(terms, now, &mut self.outbox);
                }
                _ => {}
            }
        }
    }

    fn open_retired(&mut self, id: PartitionId, forced: &Forced, now: Now) {
        let found = self.reconciler.take_recovered(id);
        let replica = match forced {
            Forced::Merged(set, _) => Replica::Merged(Box::new(merged::Replica::new(
                self.options.clone(),
                found,
                set,
                self.clocks.own_clock_at(),
            ))),
            Forced::PrimaryReplica(configuration, _) => {
                let policy = PrimaryReplica::new(configuration.guaranteed);
                let (read_replicas, regions) = Default::default();
                let group = Group { configuration: configuration.clone(), policy, read_replicas, regions };
                Replica::Ordered(self.new_ordered(found, None, Some(&group), now))
            }
        };
        self.insert_replica(id, replica);
    }

    /// Deletes a group's stored state. If a move has retired it, its lost writes stay.
    pub(super) fn forget_group(&mut self, partition: PartitionId) {
        if !self.placement.retired.contains_key(&partition) {
            self.lost.remove(&partition);
        }
        let kept =
            self.lost.get(&partition).map(|lost| Write::Lost { partition, entries: lost.writes.clone() });
        self.outbox.persist(
            partition,
            &mut [Write::Forget { partition }].into_iter().chain(kept).collect(),
            None,
        );
    }
}
