//! A worker's inbox, filled by other threads and by tasks on its own thread.
//!
//! One lock and one wake-up serve a whole batch: a sender appends everything it has under one lock, and the
//! worker takes everything at once.

use std::net::TcpStream;
use std::sync::Arc;

use bytes::BytesMut;
use consort_cluster::contract::Input;
use consort_cluster::model::consistency::SessionPosition;
use consort_cluster::model::request::{Reply, Request};
use consort_cluster::recovery::{Order, Survey};
use consort_process::charge::TransitCharge;
use consort_process::preauth::PreAuthPermit;
use consort_process::sync::Mutex;
use consort_resp::RequestDecoder;
use consort_session::dispatch::Suspended;
use consort_session::pubsub::Push;
use consort_session::read_run::RemoteReads;
use consort_state::clients::Client;
use consort_state::clients::session::Session;
use consort_tls::Detached;
use consort_types::PartitionId;
use tokio::sync::{Notify, oneshot};

/// A request id, its reply, and the session position reached in the group that served it.
pub type RemoteReply = (u64, Reply, Option<(PartitionId, SessionPosition)>);

/// A query for the keys that this node's replica holds in a slot.
#[derive(Clone, Copy, Debug)]
pub struct KeysInSlot {
    pub database: u16,
    pub slot: u16,
    /// The maximum number of keys to return; `None` requests only the count.
    pub limit: Option<usize>,
}

/// The state of a client connection that another worker has served so far.
#[derive(Debug)]
pub struct MovedConnection {
    pub dispatch: Suspended<Client>,
    pub decoder: RequestDecoder,
    pub unparsed: BytesMut,
    pub keepalive_seconds: u64,
    pub output_limit: usize,
    /// The worker that accepted it.
    pub first_worker: usize,
}

#[derive(Debug)]
pub enum Accepted {
    Client(Detached, Box<Session>, Option<Box<MovedConnection>>),
    /// Worker 0 owns all peer sockets.
    Peer(TcpStream, PreAuthPermit),
}

#[derive(Debug)]
pub enum Delivery {
    Input(Input),
    /// Those of another worker, which their ids name.
    Requests(Vec<Request>),
    Replies(Vec<RemoteReply>, TransitCharge),
    /// Reads of another worker's connection.
    Reads {
        worker: usize,
        client: u64,
        reads: RemoteReads,
    },
    /// The same on their way back, with the replies that the group's worker could give at once.
    ReadsAnswered {
        client: u64,
        reads: RemoteReads,
        charge: TransitCharge,
    },
    /// A query from another worker's connection; that worker assigned `id`.
    KeysInSlot {
        id: u64,
        query: KeysInSlot,
    },
    Published(Push<Client>, TransitCharge),
    Connection(Accepted),
    /// Carry out the orders of a forced recovery, then survey the shard.
    Recover(Arc<[Order]>, oneshot::Sender<Survey>),
    /// Transfer leadership to other nodes.
    HandOver,
    /// Close each connection once its replies are sent.
    Drain,
    Finish,
}

#[derive(Debug, Default)]
pub struct Inbox {
    queue: Mutex<Vec<Delivery>>,
    notify: Notify,
}

impl Inbox {
    pub fn push(&self, delivery: Delivery) {
        self.queue.lock().push(delivery);
        self.notify.notify_one();
    }

    /// Wakes nobody.
    pub fn append(&self, deliveries: impl IntoIterator<Item = Delivery>) {
        self.queue.lock().extend(deliveries);
    }

    /// Moves all deliveries to `into`, which must be empty.
    pub fn take(&self, into: &mut Vec<Delivery>) {
        std::mem::swap(&mut *self.queue.lock(), into);
    }

    pub fn take_matching(&self, matches: impl FnMut(&mut Delivery) -> bool) -> Vec<Delivery> {
        self.queue.lock().extract_if(.., matches).collect()
    }

    pub fn wake(&self) {
        self.notify.notify_one();
    }

    /// Waits for a wake-up. The inbox may still be empty.
    pub async fn notified(&self) {
        self.notify.notified().await;
    }
}
