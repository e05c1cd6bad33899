//! Passes a worker's samples to the node's [load](consort_state::load).

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use consort_core::Time;
use consort_data::script::is_script_command;
use consort_replication::model::request::{Call, Reply};
use consort_resp::Value;
use consort_state::clients::Client;
use consort_state::load::{Load, Sample};
use tokio::sync::oneshot;

use super::inbox::{Delivery, KeysInSlot};
use super::{ReplyTo, State, Worker, batch};

/// A sampled command on the general path. It is recorded when it is dropped, with or without a reply.
#[derive(Debug)]
pub struct SampledCommand {
    pub load: Arc<Load>,
    pub client: Arc<Client>,
    pub keys: Vec<(u16, Bytes)>,
    pub key_count: u64,
    pub weight: u64,
    pub request_bytes: u64,
    pub reply_bytes: u64,
}

impl Drop for SampledCommand {
    #[inline(never)]
    fn drop(&mut self) {
        let SampledCommand { ref client, ref keys, key_count, weight, request_bytes, reply_bytes, .. } =
            *self;
        self.load.add_command(&Sample { client, keys, key_count, weight, request_bytes, reply_bytes });
    }
}

impl Worker {
    #[inline(never)]
    pub(super) fn publish_timings(&self, state: &mut State, now: Time) {
        self.sampling.borrow_mut().review(now);
        let timings = state.shard.take_timings(now);
        self.node.context.load.add_timings(self.index, &self.traffic_rows.borrow(), &timings);
    }

    #[inline(never)]
    pub(super) fn record_lock_wait(&self, call: &Call, time: Duration) {
        let row = self.traffic_rows.borrow().of(|| call.keys().next().map(|key| &key[..]));
        let is_read =
            matches!(call, Call::Command { command, .. } if command.is_read() && !is_script_command(command));
        self.node.context.load.add_lock_wait(row, !is_read, time);
    }

    /// The answer of `CLUSTER COUNTKEYSINSLOT`.
    pub async fn count_keys(&self, database: u16, slot: u16) -> u64 {
        let (partition, query) =
            (self.placement().partition_of(slot), KeysInSlot { database, slot, limit: None });
        let owner = self.node.owner(partition);
        let reply = if owner == self.index {
            Some(Reply::Done(batch::keys_in_slot(&self.state.borrow().shard, partition, query)))
        } else {
            let (sender, receiver) = oneshot::channel();
            let id = self.state.borrow_mut().register(ReplyTo::Task(sender));
            self.bus.inboxes[owner].push(Delivery::KeysInSlot { worker: self.index, id, query });
            receiver.await.ok().map(|(reply, _)| reply)
        };
        if let Some(Reply::Done(Value::Integer(count))) = reply { count as u64 } else { 0 }
    }
}
