//! The worker as the [`Node`] of its connections.

use std::cell::Ref;
use std::sync::Arc;
use std::time::Duration;

use consort_cluster::Placement;
use consort_cluster::contract::in_place::ReadsInPlace;
use consort_cluster::model::request::{Call, Reply, RequestOptions};
use consort_process::clock::monotonic_ms;
use consort_session::node::{Node, ReplyTarget, Routed, ShardAccess};
use consort_session::publish::Publisher;
use consort_session::pubsub::{Channels, Push};
use consort_session::read_run::RemoteReads;
use consort_session::tracking::Tracking;
use consort_session::transaction_gate::TransactionGate;
use consort_session::transaction_queues::TransactionQueues;
use consort_session::wait_list::WaitLists;
use consort_state::clients::Client;
use consort_state::clients::tracking::Connections;
use consort_state::cluster_view::ClusterState;
use consort_state::diagnostics::load::Times;
use consort_types::{NodeId, Now, PartitionId, Time};

use super::{ReplyTo, Worker};
use crate::worker::inbox::Delivery;
use crate::worker::replies::ClientSink;

impl Node for Worker {
    type Sink = ClientSink;
    type Registry = Connections;
    type Replicas = ClusterState;

    fn id(&self) -> NodeId {
        self.node.identity.node()
    }

    fn borrow_placement(&self) -> Ref<'_, Arc<Placement>> {
        self.placement.borrow()
    }

    fn replicas(&self) -> Arc<ClusterState> {
        self.node.context.cluster.state()
    }

    fn now_ms(&self) -> u64 {
        monotonic_ms()
    }

    fn cluster_ms(&self) -> u64 {
        let known = self.engine.borrow().shard.cluster_now();
        known.wall_ms + self.node.clock.time().since(known.time).as_millis() as u64
    }

    fn request_timeout_ms(&self) -> u64 {
        self.node.context.settings.request_timeout_ms.get()
    }

    fn script_timeout_ms(&self) -> u64 {
        self.node.context.config.timing.busy_timeout.as_millis() as u64
    }

    fn deadline(&self) -> Time {
        self.deadline()
    }

    fn sleep(&self, duration: Duration) -> impl Future<Output = ()> {
        tokio::time::sleep(duration)
    }

    fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        tokio::task::spawn_local(task);
    }

    fn submit(
        &self,
        (partition, routed): (PartitionId, Routed),
        call: Call,
        options: Option<Box<RequestOptions>>,
        deadline: Time,
        keeps_order: bool,
        target: ReplyTarget<ClientSink>,
    ) {
        self.enqueue(
            Some(target.client),
            (partition, routed),
            (call, options),
            deadline,
            keeps_order,
            ReplyTo::Connection(target),
        );
    }

    fn request(
        &self,
        route: (PartitionId, Routed),
        call: Call,
        options: Option<Box<RequestOptions>>,
    ) -> impl Future<Output = Reply> {
        self.request_with(route, call, options, self.deadline())
    }

    fn wait_lists(&self) -> &WaitLists {
        &self.wait_lists
    }

    fn transaction_gate(&self) -> &TransactionGate {
        &self.transaction_gate
    }

    fn transaction_queues(&self) -> &TransactionQueues {
        &self.transaction_queues
    }

    fn channels(&self) -> &Arc<Channels<Client>> {
        self.node.context.clients.channels()
    }

    fn tracking(&self) -> &Tracking<Connections> {
        self.node.context.clients.tracking()
    }

    fn push(&self, pushes: Vec<Push<Client>>) {
        self.bus.send_to_subscribers(pushes);
    }

    fn publisher(&self) -> Arc<dyn Publisher> {
        self.bus.clone()
    }

    fn author_of(&self, client: u64) -> u64 {
        self.node.context.author_of(client)
    }

    fn has_room(&self, requests: usize) -> bool {
        self.state.borrow().reply_targets.has_room(requests)
    }

    fn has_room_for(&self, requests: usize, bytes: usize) -> bool {
        self.has_room_for(requests, bytes)
    }

    async fn await_keys(&self, call: &Call) {
        if self.paused_keys().is_some_and(|moving| moving.concerns(call)) {
            self.await_switch().await;
        }
    }

    fn lacks_leader(&self, group: PartitionId) -> bool {
        self.node.context.cluster.state().observed_leader(group).is_none()
    }

    fn has_distant_peers(&self) -> bool {
        self.has_distant_peers.get()
    }

    fn count_attempt(&self, is_retried: bool) {
        let stats = &self.node.context.stats;
        if is_retried { &stats.cross_group_retries } else { &stats.cross_group_transactions }.add(1);
    }

    fn count_spanning(&self, call: &Call) {
        self.node.context.stats.spanning_commands.add(call.commands().count() as u64);
    }

    fn count_lock_wait(&self, call: &Call, time: Duration) {
        self.record_times(call, &Times { locks: time.as_secs_f64(), ..Times::default() });
    }

    fn count_execution(&self, author: u64, call: &Call, time: Duration) {
        let (context, key) = (&self.node.context, call.keys().next().map(|key| &key[..]));
        context.diagnostics.load().add_execution(context.client_of(author), key, time);
        self.record_times(call, &Times { executing: time.as_secs_f64(), ..Times::default() });
    }

    fn is_draining(&self) -> bool {
        self.is_draining()
    }

    fn counts_slots(&self) -> bool {
        !self.node.context.config.is_standalone
    }

    fn busy_error(&self) -> Option<&'static str> {
        self.busy_error()
    }

    fn other_worker_of(&self, group: PartitionId) -> Option<usize> {
        Some(self.node.owner_in(&self.placement.borrow(), group)).filter(|owner| *owner != self.index)
    }

    fn send_reads(&self, client: u64, mut reads: RemoteReads) {
        if let Some(pipeline) = self.connections.borrow().get(&client)
            && self.read_lent_shard(&mut reads)
        {
            return pipeline.borrow_mut().answered_reads.push(reads);
        }
        let (owner, delivery) = (reads.worker, Delivery::Reads { worker: self.index, client, reads });
        self.state.borrow_mut().for_workers[owner].other.push(delivery);
        self.schedule();
    }
}

impl ShardAccess for &Worker {
    /// Runs a read between batches. Returns `None` while a long script holds the shard.
    fn read<T>(self, read: impl FnOnce((&mut dyn ReadsInPlace, Now)) -> Option<T>) -> Option<T> {
        let shard = &mut self.engine.try_borrow_mut().ok()?.shard;
        let result = read((shard, self.node.clock.now()));
        self.node.context.stats.add_counts(shard.take_counts());
        result
    }
}
