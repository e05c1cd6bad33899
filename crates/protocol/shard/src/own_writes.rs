//! Reports a write's changes before its reply, so that clients with caches read their own writes.
//!
//! A leader applies a write before it answers. A follower of a partition holds the reply back until it has
//! applied the write too. In every other case the reply follows an [`Event::UnseenWrite`]. None of this
//! happens unless a client of the node tracks keys.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use consort_cluster::bug::Bug;
use consort_cluster::contract::Output;
use consort_cluster::contract::event::{Event, Unlisted, UnseenWrite};
use consort_cluster::contract::outbox::{Work, is_read_only};
use consort_cluster::model::consistency::SessionPosition;
use consort_cluster::model::cross_group::Verb;
use consort_cluster::model::request::{Call, Reply, RequestId};
use consort_data::Command;
use consort_data::route::keys_of;
use consort_data::script::is_script_command;
use consort_types::{CATALOGUE, PartitionId, Time, planted};

use super::Shard;

/// How long a reply waits for the local replica.
const MAX_HOLD: Duration = Duration::from_millis(50);

#[derive(Debug, Default)]
pub(super) struct OwnWrites {
    in_flight: BTreeMap<RequestId, Write>,
    /// Oldest first.
    held: Vec<HeldReply>,
    /// No reply waits for a replica that was too slow, until it has applied this index.
    lagging: BTreeMap<PartitionId, u64>,
}

impl OwnWrites {
    pub fn forget_dropped_groups(&mut self, placement: &consort_cluster::Placement) {
        self.lagging.retain(|group, _| !placement.has_dropped(*group));
    }
}

#[derive(Debug)]
struct Write {
    partition: PartitionId,
    partition_count: u32,
    changes: UnseenWrite,
}

#[derive(Debug)]
struct HeldReply {
    write: Write,
    index: u64,
    until: Time,
    reply: Output,
}

impl OwnWrites {
    pub fn wake_at(&self) -> Time {
        self.held.first().map_or(Time::NEVER, |held| held.until)
    }
}

fn add_command(changes: &mut UnseenWrite, command: &Command, arguments: &[Bytes]) {
    if command.is_read() {
        return;
    }
    let indexes = keys_of(command, arguments).unwrap_or_default();
    if is_script_command(command) {
        changes.unlisted = changes.unlisted.max(Unlisted::Unobserved);
    } else if matches!(command.name, "flushall" | "flushdb" | "swapdb") {
        changes.unlisted = Unlisted::Any;
    }
    changes.keys.extend(indexes.into_iter().map(|index| arguments[index].clone()));
}

impl Shard {
    #[inline]
    pub(super) fn note_own_write(&mut self, id: RequestId, partition: PartitionId, work: &mut Work) {
        if !self.options.notification_filter.reports_changes()
            || partition == CATALOGUE
            || is_read_only(&work.call)
            || planted!(self.options.raft, Bug::ReplyBeforeInvalidation)
        {
            return;
        }
        let mut changes = UnseenWrite { author: work.options.author, ..UnseenWrite::default() };
        match &work.call {
            Call::Command { command, arguments, .. } => add_command(&mut changes, command, arguments),
            Call::Transaction { commands, .. } => {
                commands
                    .iter()
                    .for_each(|(command, arguments)| add_command(&mut changes, command, arguments));
            }
            call if call.commits_batch() => changes.unlisted = Unlisted::Unobserved,
            call if matches!(
                call.transaction_verb(),
                Some(Verb::Commit { .. } | Verb::Resolve { commits: true })
            ) =>
            {
                changes.unlisted = Unlisted::Unobserved;
            }
            Call::Fingerprint { .. } | Call::Admin(_) => return,
        }
        work.options.wants_position |= !self.placement.is_merged(partition);
        let partition_count = work.partition_count.max(1);
        self.own_writes.in_flight.insert(id, Write { partition, partition_count, changes });
    }

    /// Emits or holds an [`Output::Reply`]. `reported` is the position of another node that has answered.
    #[inline]
    pub(super) fn emit_reply(
        &mut self,
        mut reply: Output,
        reported: Option<&SessionPosition>,
        now: Time,
        outputs: &mut Vec<Output>,
    ) {
        let Output::Reply { id, reply: outcome, .. } = &mut reply else { unreachable!("not a reply") };
        self.forwards.complete_run(*id, outcome);
        self.admission.on_reply(*id, outcome, now);
        let Some(write) = self.own_writes.in_flight.remove(id) else {
            return self.push_reply(reply, now, outputs);
        };
        // After a split, the position may be that of the child.
        let is_seen = self.replicas.ordered(write.partition).is_some()
            && write.partition_count >= self.placement.partition_count();
        match (outcome, reported) {
            (Reply::Refused(_), _) => {}
            (Reply::Done(_), None) if is_seen => {}
            (Reply::Done(_), Some(&SessionPosition::Log { term, index }))
                if is_seen && write.partition.is_raft() =>
            {
                if self.applied(write.partition) < Some(index) {
                    // The leader may delay its commit notice until this very client writes again.
                    self.with_ordered(write.partition, |replica, _| {
                        replica.on_applied_elsewhere(index, term)
                    });
                }
                return self.own_writes.held.push(HeldReply { write, index, until: now + MAX_HOLD, reply });
            }
            _ => outputs.push(self.report_unseen(write)),
        }
        self.push_reply(reply, now, outputs);
    }

    /// The events of this batch must already be in `outputs`.
    #[inline]
    pub(super) fn release_own_writes(&mut self, now: Time, outputs: &mut Vec<Output>) {
        for held in std::mem::take(&mut self.own_writes.held) {
            let partition = held.write.partition;
            let applied = self.replicas.ordered(partition).map_or(0, |replica| replica.applied());
            if applied < held.index {
                let missed = self.own_writes.lagging.entry(partition).or_default();
                if now < held.until && applied >= *missed {
                    self.own_writes.held.push(held);
                    continue;
                }
                *missed = held.index;
                outputs.push(self.report_unseen(held.write));
            }
            self.push_reply(held.reply, now, outputs);
        }
    }

    fn report_unseen(&self, Write { partition, mut changes, .. }: Write) -> Output {
        let is_observed = partition.is_raft() && self.replicas.ordered(partition).is_some();
        if is_observed && changes.unlisted == Unlisted::Unobserved {
            changes.unlisted = Unlisted::Any;
        }
        Output::Event(Event::UnseenWrite(Box::new(changes)))
    }
}
