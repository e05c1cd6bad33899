//! What connections need from the node that they run on: its partitions, its clock and its other clients.

use std::cell::Ref;
use std::fmt::Debug;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use consort_cluster::Placement;
use consort_cluster::contract::in_place::ReadsInPlace;
use consort_cluster::model::request::{Call, Reply, RequestOptions};
use consort_types::{NodeId, Now, PartitionId, Time};

use crate::publish::Publisher;
use crate::pubsub::{Channels, Push};
use crate::read_run::RemoteReads;
pub use crate::replies::ReplyTarget;
use crate::replies::Sink;
use crate::tracking::{LocalReplicas, Registry, Tracking};
use crate::transaction_gate::TransactionGate;
use crate::transaction_queues::TransactionQueues;
use crate::wait_list::WaitLists;

/// The version of the placement that a request was routed with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Routed {
    pub partition_count: u32,
    pub keyspaces: u16,
}

impl Routed {
    #[inline]
    pub fn by(placement: &Placement) -> Routed {
        Routed { partition_count: placement.partition_count(), keyspaces: placement.keyspaces_numbered }
    }
}

pub type ClientOf<N> = <<N as Node>::Registry as Registry>::Client;

/// One thread of a node. Commands that wait are tasks, which await nothing but the futures of this trait and
/// of their client.
pub trait Node: Debug + 'static {
    type Sink: Sink;
    type Registry: Registry;
    type Replicas: LocalReplicas;

    fn id(&self) -> NodeId;

    fn borrow_placement(&self) -> Ref<'_, Arc<Placement>>;

    fn placement(&self) -> Arc<Placement> {
        self.borrow_placement().clone()
    }

    fn routed(&self) -> Routed {
        Routed::by(&self.borrow_placement())
    }

    fn replicas(&self) -> Arc<Self::Replicas>;

    /// A monotonic clock.
    fn now_ms(&self) -> u64;

    /// The wall-clock time that the nodes agree on.
    fn cluster_ms(&self) -> u64;

    fn request_timeout_ms(&self) -> u64;

    /// How long a script may run, and so may a transaction that makes progress.
    fn script_timeout_ms(&self) -> u64;

    /// The deadline of a request that is made now.
    fn deadline(&self) -> Time;

    fn sleep(&self, duration: Duration) -> impl Future<Output = ()>;

    /// Runs a task on this thread, starting after the caller has returned.
    fn spawn(&self, task: impl Future<Output = ()> + 'static);

    /// Submits a request to a partition. The reply goes to `target` after the caller has returned.
    fn submit(
        &self,
        route: (PartitionId, Routed),
        call: Call,
        options: Option<Box<RequestOptions>>,
        deadline: Time,
        keeps_order: bool,
        target: ReplyTarget<Self::Sink>,
    );

    /// Submits a request that is not ordered with any other.
    fn request(
        &self,
        route: (PartitionId, Routed),
        call: Call,
        options: Option<Box<RequestOptions>>,
    ) -> impl Future<Output = Reply>;

    fn wait_lists(&self) -> &WaitLists;

    fn transaction_gate(&self) -> &TransactionGate;

    fn transaction_queues(&self) -> &TransactionQueues;

    fn channels(&self) -> &Arc<Channels<ClientOf<Self>>>;

    fn tracking(&self) -> &Tracking<Self::Registry>;

    /// Queues pushes for their connections, in order.
    fn push(&self, pushes: Vec<Push<ClientOf<Self>>>);

    fn publisher(&self) -> Arc<dyn Publisher>;

    /// An id of a connection that is unique in the cluster, to be logged with its writes.
    fn author_of(&self, client: u64) -> u64;

    /// Whether this many more requests can be submitted.
    fn has_room(&self, _requests: usize) -> bool {
        true
    }

    /// Whether a connection with these requests and bytes in flight may accept another command.
    fn has_room_for(&self, _requests: usize, _bytes: usize) -> bool {
        true
    }

    /// Waits while a keyspace move switches the call's keys, to spare the client a refusal.
    fn await_keys(&self, _call: &Call) -> impl Future<Output = ()> {
        async {}
    }

    /// Whether the node knows that nobody serves the group.
    fn lacks_leader(&self, _group: PartitionId) -> bool {
        false
    }

    /// Whether a round trip to some peer takes much longer than on a local network.
    fn has_distant_peers(&self) -> bool {
        false
    }

    /// An attempt at a transaction across groups has ended.
    fn count_attempt(&self, _is_retried: bool) {}

    /// These commands have run together across several partitions.
    fn count_spanning(&self, _call: &Call) {}

    /// The commands of a transaction across groups have together lost this time to others on the same keys.
    fn count_lock_wait(&self, _call: &Call, _time: Duration) {}

    /// Its coordinator has run scripts and commands for this long.
    fn count_execution(&self, _author: u64, _call: &Call, _time: Duration) {}

    /// Whether the node is stopping.
    fn is_draining(&self) -> bool {
        false
    }

    /// Whether clients can ask for the keys of a slot. That reads a table without waiting for its intents.
    fn counts_slots(&self) -> bool {
        false
    }

    /// The error for commands that arrive while a long script runs.
    fn busy_error(&self) -> Option<&'static str> {
        None
    }

    /// The group's worker, unless it is this one.
    fn other_worker_of(&self, _group: PartitionId) -> Option<usize> {
        None
    }

    /// Passes reads to their worker. They return in the pipeline's `answered_reads`, perhaps at once.
    fn send_reads(&self, _client: u64, _reads: RemoteReads) {}
}

/// Lends the thread's shard for reads in place.
pub trait ShardAccess {
    /// Returns `None` if the shard is in use.
    fn read<T>(self, read: impl FnOnce((&mut dyn ReadsInPlace, Now)) -> Option<T>) -> Option<T>;
}

impl<S: ReadsInPlace> ShardAccess for Option<(&mut S, Now)> {
    fn read<T>(self, read: impl FnOnce((&mut dyn ReadsInPlace, Now)) -> Option<T>) -> Option<T> {
        let (shard, now) = self?;
        read((shard, now))
    }
}

/// Awaits `work`, unless `interruption` completes first.
pub async fn unless<T, E>(
    interruption: impl Future<Output = E>,
    work: impl Future<Output = T>,
) -> Result<T, E> {
    let (mut interruption, mut work) = (pin!(interruption), pin!(work));
    poll_fn(|cx| match interruption.as_mut().poll(cx) {
        Poll::Ready(reason) => Poll::Ready(Err(reason)),
        Poll::Pending => work.as_mut().poll(cx).map(Ok),
    })
    .await
}
