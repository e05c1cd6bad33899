//! Lost writes: entries that a primary had and its successor lacks. They are kept until an operator resolves
//! them.
//!
//! A replica emits them when it truncates them. A successor that fails before making anything stable may be
//! followed by one that has them after all, so an entry that reappears in the stable log is removed from the
//! list.
//!
//! The reply to [`Admin::Lost`] has one array per write: index, term, acknowledged (1, 0, or null if
//! unknown), time of discovery in milliseconds, keys, the commands that would redo it (each an array of
//! strings), and the keys' previous state. The last is an array of alternating keys and fingerprints (16
//! bytes, little endian), or null if unknown. It is empty for a write that commutes with all others.

use std::collections::BTreeSet;

use bytes::Bytes;
use consort_cluster::contract::event::Event;
use consort_cluster::contract::outbox::{Requester, Work};
use consort_cluster::model::feed::FeedReply;
use consort_cluster::model::payload::{keys_written, operations_of};
use consort_cluster::model::refusal::Refusal;
use consort_cluster::model::request::{Admin, Call, Reply};
use consort_resp::Value;
use consort_types::{Lost, NodeId, Now, PartitionId, Write};

use super::Shard;

#[derive(Debug, Default)]
pub(super) struct LostWrites {
    pub writes: Vec<Lost>,
    /// Writes up to this index have been checked against the stable log.
    pub checked: u64,
}

impl Shard {
    /// Stores newly lost writes, and removes those that reappeared in the stable log.
    pub(super) fn update_lost_writes(&mut self) {
        let mut changed: Vec<_> = Vec::new();
        for (partition, found) in std::mem::take(&mut self.outbox.lost_writes) {
            self.outbox.event(Event::Lost { partition, entries: found.len() as u64 });
            let stored = self.lost.entry(partition).or_default();
            let first = found.iter().map(|lost| lost.index).min().unwrap_or(0);
            stored.checked = stored.checked.min(first.saturating_sub(1));
            let positions: BTreeSet<(u64, u64)> = found.iter().map(|new| (new.index, new.term)).collect();
            stored.writes.retain(|old| !positions.contains(&(old.index, old.term)));
            stored.writes.extend(found);
            changed.push(partition);
        }
        for (&partition, lost) in &mut self.lost {
            let Some(replica) = self.replicas.ordered(partition) else { continue };
            let stable = replica.stable();
            if stable <= lost.checked {
                continue;
            }
            let before = lost.writes.len();
            lost.writes.retain(|lost| lost.index > stable || replica.term_at(lost.index) != Some(lost.term));
            lost.checked = stable;
            if lost.writes.len() < before {
                changed.push(partition);
            }
        }
        for partition in changed {
            let entries = self.lost.get(&partition).map_or(Vec::new(), |lost| lost.writes.clone());
            self.outbox.persist(partition, &mut vec![Write::Lost { partition, entries }], None);
        }
        self.lost.retain(|_, lost| !lost.writes.is_empty());
    }
}

impl Shard {
    /// The target of a request that addresses one node regardless of its role in the group.
    pub(super) fn target_node(call: &Call) -> Option<NodeId> {
        match call {
            Call::Admin(
                Admin::Lost { node }
                | Admin::ForgetLost { node, .. }
                | Admin::Epoch { node }
                | Admin::LiveNodes { node }
                | Admin::IsComplete { node },
            ) => Some(*node),
            Call::Admin(Admin::Move(request)) => request.node,
            Call::Admin(Admin::Feed(request)) => request.node,
            _ => None,
        }
    }

    pub(super) fn on_request_for_node(&mut self, partition: PartitionId, work: Work, node: NodeId, now: Now) {
        if node != self.options.node {
            if let Requester::Remote { .. } = work.requester {
                let refusal = Refusal::generic("the request was meant for another node");
                return self.outbox.answers.push((work.requester, Reply::Refused(refusal)));
            }
            return self.forwards.forward(partition, work, node, &self.peers, now.time, &mut self.outbox);
        }
        let value = match &work.call {
            Call::Admin(Admin::Move(request)) => {
                return self.on_move_for_node(partition, &work, request, now);
            }
            Call::Admin(Admin::Feed(request)) => {
                let Some(replica) = self.replicas.merged_mut(partition) else {
                    return self.outbox.answers.push((work.requester, FeedReply::NotYet.to_reply()));
                };
                replica.on_feed((work.requester, work.deadline), request, now, &mut self.outbox);
                return self.schedule.touch(partition);
            }
            Call::Admin(Admin::ForgetLost { entries, .. }) => {
                let (mut removed, entries) = (0, BTreeSet::from_iter(entries));
                if let Some(lost) = self.lost.get_mut(&partition) {
                    let before = lost.writes.len();
                    lost.writes.retain(|lost| !entries.contains(&(lost.index, lost.term)));
                    removed = before - lost.writes.len();
                    let entries = lost.writes.clone();
                    self.outbox.persist(partition, &mut vec![Write::Lost { partition, entries }], None);
                }
                Value::Integer(removed as i64)
            }
            Call::Admin(Admin::Epoch { .. }) => Value::Integer(self.min_applied_epoch() as i64),
            Call::Admin(Admin::LiveNodes { .. }) => {
                let heard = self.recently_heard(now).map(|node| Value::Integer(node.0 as i64));
                Value::Array(heard.collect())
            }
            Call::Admin(Admin::IsComplete { .. }) => Value::Integer(i64::from(self.is_complete(partition))),
            _ => {
                let lost = self.lost.get(&partition).map_or(&[][..], |lost| &lost.writes);
                Value::Array(lost.iter().map(describe).collect())
            }
        };
        self.outbox.answers.push((work.requester, Reply::Done(value)));
    }
}

fn describe(lost: &Lost) -> Value {
    let strings = |strings: Vec<Bytes>| Value::Array(strings.into_iter().map(Value::Bulk).collect());
    let before = lost.before.as_ref().map(|watches| {
        let parts = watches
            .iter()
            .flat_map(|watch| [watch.key.clone(), Bytes::copy_from_slice(&watch.fingerprint.to_le_bytes())]);
        strings(parts.collect())
    });
    let commands = operations_of(&lost.payload, |operation| consort_data::moving::commands_of(&operation));
    Value::Array(vec![
        Value::Integer(lost.index as i64),
        Value::Integer(lost.term as i64),
        lost.acknowledged.map_or(Value::Null, |acknowledged| Value::Integer(i64::from(acknowledged))),
        Value::Integer(lost.found_ms as i64),
        strings(keys_written(&lost.payload)),
        Value::Array(commands.into_iter().flatten().map(strings).collect()),
        before.unwrap_or(Value::Null),
    ])
}
