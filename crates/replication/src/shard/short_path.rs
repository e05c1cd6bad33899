//! The shard's side of the short path: `GET`s outside a batch, and coalesced `SET`s that a split separates.

use std::borrow::Cow;
use std::collections::BTreeMap;

use bytes::Bytes;
use consort_core::{Now, PartitionId};
use consort_data::{Command, KeyLocator};
use consort_resp::Value;

use super::Shard;
use crate::contract::outbox::{Requester, Work};
use crate::model::placement::Placement;
use crate::model::request::{Call, Reply, RequestId, RequestOptions};

/// The replies so far of each request whose `SET`s were separated.
#[derive(Debug, Default)]
pub(super) struct SeparatedSets(BTreeMap<RequestId, Vec<Option<Value>>>);

impl SeparatedSets {
    pub fn begin(&mut self, id: RequestId, count: usize) {
        self.0.insert(id, vec![None; count]);
    }

    /// Returns the request's reply once all its `SET`s are answered.
    pub fn join(&mut self, id: RequestId, index: usize, reply: Reply) -> Option<Reply> {
        let replies = self.0.get_mut(&id)?;
        replies[index] = Some(reply.into_value());
        if replies.iter().rev().any(Option::is_none) {
            return None;
        }
        Some(Reply::Done(Value::Array(self.0.remove(&id)?.into_iter().flatten().collect())))
    }
}

impl Shard {
    /// Answers `GET`s of `keys` between batches, if this shard holds the partition's lease. Passes each value
    /// to `reply` until one needs a request, and returns their number. `routed` chose the partition.
    pub fn get_leased(
        &mut self,
        now: Now,
        partition: PartitionId,
        routed: &Placement,
        keys: &[Cow<'_, [u8]>],
        reply: impl FnMut(Option<&[u8]>),
    ) -> usize {
        let now = self.cluster_time(now);
        let is_routed = routed.keyspaces_numbered >= self.placement.keyspaces_numbered
            && !self.placement.awaits_salvage(partition);
        let Some(replica) = self.replicas.ordered_mut(partition).filter(|_| is_routed) else { return 0 };
        replica.get_leased(keys, routed.partition_count(), now, &mut self.outbox, reply)
    }

    /// Dispatches coalesced `SET`s one by one, with the arrival numbers that were reserved for them.
    pub(super) fn separate_sets(&mut self, work: Work, now: Now) {
        let (Call::Command { arguments, .. }, Requester::Local { id, .. }) = (&work.call, work.requester)
        else {
            unreachable!("only local commands are coalesced and wait for a route")
        };
        let command = Command::lookup(b"set").expect("known command");
        self.router.await_parts(id, arguments.len() / 2);
        for (index, pair) in arguments[1..].chunks_exact(2).enumerate() {
            let arguments = [&[Bytes::from_static(b"SET")], pair].concat();
            let part = Work {
                requester: Requester::Part { id, index },
                call: Call::Command { command, arguments, token: None },
                options: RequestOptions { is_coalesced: false, ..work.options.clone() },
                arrival: work.arrival + index as u64,
                ..work
            };
            self.dispatch(self.placement.group_at(self.placement.location_of(&pair[0])), part, now);
        }
    }
}
