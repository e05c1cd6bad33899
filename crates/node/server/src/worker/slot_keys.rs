//! Counts and lists the keys that this node holds in a slot.

use std::rc::Rc;
use std::time::Duration;

use consort_cluster::model::request::{Call, Reply};
use consort_data::Command;
use consort_link::round_trip::DISTANT_FROM;
use consort_resp::Value;
use consort_types::PartitionId;
use tokio::sync::oneshot;

use super::inbox::{Delivery, KeysInSlot};
use super::{ClientSink, ReplyTarget, ReplyTo, Worker, batch};

/// More than a round trip. A leader that is cut off then answers with what it has, as any other node does.
const CATCH_UP_TIME: Duration = Duration::from_millis(500);

impl Worker {
    pub fn keys_in_slot(
        self: Rc<Self>,
        query: KeysInSlot,
        has_written: bool,
        target: ReplyTarget<ClientSink>,
    ) {
        let partition = self.placement().partition_of(query.slot);
        if !self.may_lag(partition, has_written) {
            return self.read_slot(query, target);
        }
        tokio::task::spawn_local(async move {
            self.catch_up(partition, has_written).await;
            self.read_slot(query, target);
        });
    }

    /// A distant follower applies its writes before the leader does. A follower may lack those of the
    /// connection, if that `has_written`.
    fn may_lag(&self, partition: PartitionId, has_written: bool) -> bool {
        let state = self.node.context.cluster.state();
        let may_be_distant = |node: &_| {
            self.node.is_in_other_region(*node) || state.round_trip(*node) >= Some(DISTANT_FROM / 2)
        };
        state.known_leader(partition).is_some_and(|leader| match leader == state.myself {
            true => state.members(partition).iter().any(may_be_distant),
            false => has_written && state.members(partition).contains(&state.myself),
        })
    }

    /// A strong read waits for the acknowledged writes that the local replica lacks.
    pub async fn catch_up(&self, partition: PartitionId, has_written: bool) {
        if self.may_lag(partition, has_written) {
            let command = Command::lookup(b"dbsize").expect("known command");
            let call = Call::Command { command, arguments: vec!["DBSIZE".into()], token: None };
            self.request(partition, call, self.node.clock.time() + CATCH_UP_TIME).await;
        }
    }

    fn read_slot(&self, query: KeysInSlot, target: ReplyTarget<ClientSink>) {
        let partition = self.placement().partition_of(query.slot);
        let owner = self.node.owner(partition);
        let mut state = self.state.borrow_mut();
        if owner == self.index {
            let answer = batch::keys_in_slot(&self.engine.borrow().shard, partition, query);
            target.pipeline.borrow_mut().complete(target.slot, target.part, Reply::Done(answer));
            return;
        }
        let id = state.register(ReplyTo::Connection(target));
        state.for_workers[owner].other.push(Delivery::KeysInSlot { id, query });
        drop(state);
        self.schedule();
    }

    /// The answer of `CLUSTER COUNTKEYSINSLOT`.
    pub async fn count_keys(&self, database: u16, slot: u16) -> u64 {
        let (partition, query) =
            (self.placement().partition_of(slot), KeysInSlot { database, slot, limit: None });
        let owner = self.node.owner(partition);
        let reply = if owner == self.index {
            Some(Reply::Done(batch::keys_in_slot(&self.engine.borrow().shard, partition, query)))
        } else {
            let (sender, receiver) = oneshot::channel();
            let id = self.state.borrow_mut().register(ReplyTo::Task(sender));
            self.bus.inboxes[owner].push(Delivery::KeysInSlot { id, query });
            receiver.await.ok().map(|(reply, _)| reply)
        };
        if let Some(Reply::Done(Value::Integer(count))) = reply { count as u64 } else { 0 }
    }
}
