//! Links to peers: one TCP connection per direction for each pair of nodes.
//!
//! Every node dials every other, sends on the connections it dialed ([`outbound`]) and receives on those it
//! accepted ([`inbound`]). Messages may be lost: one that is sent without a connection, or to a full queue,
//! is dropped and counted. The reverse direction of each connection is the [`control`] lane. A connection
//! takes another [`route`] while the direct one fails. [`consort_link`] makes the decisions.
//!
//! Worker 0 owns the sockets. Each worker encodes a batch's messages into one buffer per peer ([`Outbox`])
//! and passes it to the peer's [`Link`], which writes it at once if its queue is empty.

mod compression;
mod congestion;
mod control;
mod folder_check;
mod inbound;
mod notifications;
mod outbound;
mod outbox;
mod ping;
mod queue;
mod route;
mod route_watch;

use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::{BufMut, BytesMut};
use consort_cluster::contract::wire::{self, Message};
use consort_config::Address;
use consort_config::tls::{Port, Tls};
use consort_link::route::{HANDSHAKE_TIMEOUT, RouteSelector};
use consort_process::random;
use consort_process::stats::{Counter, Stats};
use consort_process::sync::{Mutex, RwLock};
use consort_session::withholding::Numbered;
use consort_state::Shared;
use consort_state::cluster_view::link_faults::{LinkFault, LinkFaults};
use consort_tls::Stream;
use consort_types::{NodeId, Time};
use tokio::net::TcpStream;
use tokio::sync::{Notify, oneshot};

pub use self::congestion::watch_congestion;
pub use self::inbound::receive;
pub use self::outbound::{run_links, try_handshakes};
pub use self::outbox::Outbox;
pub use self::ping::{measure_links, send_summary};
pub use self::queue::ReplyBacklog;
pub use self::route::probe_version;
use crate::peer::frame::{HEADER_BYTES, PUBLISH_TAG, header};
use crate::peer::handshake::Hello;
use crate::peer::script_exchange;

const MAX_RETAINED_BYTES: usize = 1 << 20;
/// A connection is considered broken if sent data stays unacknowledged for this long.
#[cfg(target_os = "linux")]
const SEND_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub struct Link {
    pub id: NodeId,
    pub name: String,
    /// The peer's address from the catalogue, then the one from the configuration.
    addresses: Mutex<Vec<Address>>,
    /// The address that the peer announced in its handshake.
    announced: Mutex<Option<Address>>,
    /// Whether a task keeps this link connected.
    started: AtomicBool,
    connected: AtomicBool,
    /// Whether a node has ever answered at the peer's address, even with a refusal.
    has_answered: AtomicBool,
    /// Set when the peer is no longer a member.
    closed: AtomicBool,
    queue: Mutex<queue::Queue>,
    /// [`Peers::marked`].
    marked: Arc<Notify>,
    notify: Notify,
    /// Signals that a process of the peer has connected, which may not be the one that was dialed.
    admitted: Notify,
    /// Ends the peer's earlier inbound connection, which a cut would leave open for seconds.
    replaced: Notify,
    selector: Mutex<RouteSelector>,
    /// Cloned by each direct connection to the peer that awaits its handshake.
    unanswered: Arc<()>,
    /// The dials that wait for the peer to call back.
    awaited_calls: Mutex<Vec<oneshot::Sender<TcpStream>>>,
    fault: Arc<LinkFault>,
    /// The fault of the outbound connection's first hop, which may lead to a relay.
    hop_fault: RwLock<Arc<LinkFault>>,
    control: Mutex<Weak<control::ControlLane>>,
    reported: Mutex<congestion::Reported>,
    compresses: AtomicBool,
    /// When the last byte arrived on the peer's data lane.
    received_ms: AtomicU64,
    /// When the peer last acknowledged data.
    acknowledged_ms: Counter,
    /// The bytes queued and received on the data lanes since the last pong.
    traffic_bytes: AtomicU64,
    sent_bytes: Counter,
    received_bytes: Counter,
    measurements: Mutex<ping::Measurements>,
}

impl Link {
    fn new(id: NodeId, name: String, addresses: Vec<Address>, fault: Arc<LinkFault>) -> Link {
        Link {
            id,
            name,
            addresses: Mutex::new(addresses),
            announced: Mutex::default(),
            started: AtomicBool::new(false),
            connected: AtomicBool::new(false),
            has_answered: AtomicBool::new(false),
            closed: AtomicBool::new(false),
            queue: Mutex::default(),
            notify: Notify::new(),
            admitted: Notify::new(),
            replaced: Notify::new(),
            selector: Mutex::new(RouteSelector::new(random::number(), Time::default())),
            marked: Arc::default(),
            unanswered: Arc::default(),
            awaited_calls: Mutex::default(),
            hop_fault: RwLock::new(fault.clone()),
            fault,
            control: Mutex::default(),
            reported: Mutex::default(),
            compresses: AtomicBool::new(false),
            received_ms: AtomicU64::new(0),
            acknowledged_ms: Counter::default(),
            traffic_bytes: AtomicU64::new(0),
            sent_bytes: Counter::default(),
            received_bytes: Counter::default(),
            measurements: Mutex::default(),
        }
    }

    fn is_usable(&self) -> bool {
        self.connected.load(Ordering::Acquire) && !self.hop_fault.read().drops_outgoing()
    }

    fn is_unanswered(&self) -> bool {
        Arc::strong_count(&self.unanswered) > 1
    }

    fn count_sent(&self, bytes: usize, stats: &Stats) {
        self.sent_bytes.add(bytes as u64);
        stats.peer_bytes_out.add(bytes as u64);
    }

    fn compress(&self, frames: &mut BytesMut) {
        if self.compresses.load(Ordering::Relaxed) {
            compression::compress(frames);
        }
    }

    /// Returns false if the control lane is down or full.
    fn push_control(&self, frames: &[u8]) -> bool {
        let lane = self.control.lock().upgrade();
        self.is_usable() && lane.is_some_and(|lane| lane.push(frames))
    }

    fn candidates(&self) -> Vec<Address> {
        let mut addresses = self.addresses.lock().clone();
        addresses.extend(self.announced.lock().clone().filter(|announced| !addresses.contains(announced)));
        addresses
    }

    fn address(&self, attempt: usize) -> Option<Address> {
        let mut addresses = self.candidates();
        attempt.checked_rem(addresses.len()).map(|turn| addresses.swap_remove(turn))
    }
}

fn recycle(buffer: &mut BytesMut) {
    buffer.clear();
    // The capacity leaves out the part of the allocation that has been sent.
    if buffer.try_reclaim(MAX_RETAINED_BYTES + 1) {
        *buffer = BytesMut::new();
    }
}

#[derive(Debug, Default)]
pub struct Peers {
    links: RwLock<Vec<(NodeId, Arc<Link>)>>,
    version: AtomicU64,
    /// Wakes [`run_links`] when the members change.
    changed: Notify,
    /// Wakes [`watch_congestion`].
    marked: Arc<Notify>,
    faults: Arc<LinkFaults>,
    refreshing_members: AtomicBool,
    report: Mutex<ping::Report>,
    pub notification_backlogs: notifications::NotificationBacklogs,
    pub(super) script_requests: script_exchange::Pending,
}

impl Peers {
    /// Creates the links to the known members. [`run_links`] connects them.
    pub fn new(node: &Shared) -> Peers {
        let peers = Peers { faults: node.context.cluster.link_faults().clone(), ..Peers::default() };
        peers.follow_roster(node);
        peers
    }

    /// Ensures that there is a link to every other member in the roster that is not fenced.
    pub fn follow_roster(&self, node: &Shared) {
        let configured = |name: &str| {
            let member = node.context.config.nodes.iter().find(|member| member.name == name);
            member.map(|member| member.peer.clone())
        };
        let fenced = node.recovery.fenced();
        let is_peer = |id: NodeId| id != node.identity.node() && !fenced.contains(&id);
        let members =
            node.roster.content().nodes.into_iter().filter(|(_, record)| is_peer(NodeId(record.node)));
        let members = members.map(|(name, record)| {
            let mut addresses: Vec<Address> = Address::parse(&record.peer).into_iter().collect();
            addresses.extend(configured(&name).filter(|address| !addresses.contains(address)));
            (NodeId(record.node), name, addresses)
        });
        self.set_members(members.collect());
    }

    pub fn links(&self) -> Vec<Arc<Link>> {
        self.links.read().iter().map(|(_, link)| link.clone()).collect()
    }

    /// The members at whose address a node has answered since this one started.
    pub fn answered(&self) -> Vec<NodeId> {
        let links = self.links.read();
        links
            .iter()
            .filter(|(_, link)| link.has_answered.load(Ordering::Acquire))
            .map(|(id, _)| *id)
            .collect()
    }

    fn get(&self, id: NodeId) -> Option<Arc<Link>> {
        self.links.read().iter().find(|(known, _)| *known == id).map(|(_, link)| link.clone())
    }

    fn record_address(&self, hello: &Hello) {
        let address = Address::parse(&hello.peer);
        if let Some((_, link)) = self.links.read().iter().find(|(id, _)| *id == hello.identity.node()) {
            *link.announced.lock() = address;
        }
    }

    fn set_members(&self, members: Vec<(NodeId, String, Vec<Address>)>) {
        let mut links = self.links.write();
        let mut next = Vec::with_capacity(members.len());
        for (id, name, addresses) in members {
            match links.iter().find(|(known, link)| *known == id && link.name == name) {
                Some((_, link)) => {
                    *link.addresses.lock() = addresses;
                    next.push((id, link.clone()));
                }
                None => {
                    let link = Link::new(id, name, addresses, self.faults.for_peer(id));
                    next.push((id, Arc::new(Link { marked: self.marked.clone(), ..link })));
                }
            }
        }
        for (id, link) in links.iter().filter(|(id, _)| next.iter().all(|(kept, _)| kept != id)) {
            tracing::info!(peer = link.name, id = %hexadecimal(*id), "peer is no longer a member");
            link.closed.store(true, Ordering::Release);
            link.notify.notify_one();
        }
        *self.faults.names.lock() = next.iter().map(|(id, link)| (link.name.clone(), *id)).collect();
        *links = next;
        self.version.fetch_add(1, Ordering::Release);
        self.changed.notify_one();
    }

    /// Sends a published message to the connected receivers with at most `max_queued_bytes` bytes queued.
    pub fn publish(
        &self,
        message: &Numbered,
        is_receiver: impl Fn(NodeId) -> bool,
        max_queued_bytes: usize,
        is_notification: bool,
    ) {
        let links = self.links.read();
        let mut links = links.iter().filter(|(id, link)| is_receiver(*id) && link.is_usable()).peekable();
        if links.peek().is_none() {
            return;
        }
        let mut frame = BytesMut::with_capacity(HEADER_BYTES + 1 + message.max_encoded_bytes());
        frame.put_bytes(0, HEADER_BYTES);
        frame.put_u8(PUBLISH_TAG);
        message.encode(&mut frame);
        let header = header(&frame[HEADER_BYTES..]);
        frame[..HEADER_BYTES].copy_from_slice(&header);
        links.for_each(|(_, link)| link.push_published(&frame, max_queued_bytes, is_notification));
    }

    /// Sends a frame to one peer or to all, also while worker 0 is busy.
    pub fn send_now(&self, to: Option<NodeId>, body: &[u8]) {
        self.send_on_lane(to, body, false);
    }

    fn send_on_lane(&self, to: Option<NodeId>, body: &[u8], is_control: bool) {
        let (frame, links) = ([&header(body)[..], body].concat(), self.links.read());
        for (_, link) in links.iter().filter(|(id, _)| to.is_none_or(|to| to == *id)) {
            let is_separate = is_control && (link.begin_batch().separates_control || link.fault.is_narrow());
            if link.is_usable() && !(is_separate && link.push_control(&frame)) {
                link.push_now(&frame);
            }
        }
    }

    pub fn send_message_now(&self, to: Option<NodeId>, message: &Message) {
        let mut body = BytesMut::new();
        wire::encode(message, &mut body);
        self.send_on_lane(to, &body, message.is_control());
    }

    /// Queues a frame for these peers behind replication traffic. It is dropped for a peer that is not
    /// connected or has more than `max_queued_bytes` bytes queued.
    pub fn send_low_priority(
        &self,
        to: impl IntoIterator<Item = NodeId>,
        body: &[u8],
        max_queued_bytes: usize,
    ) {
        let (frame, links) = ([&header(body)[..], body].concat(), self.links.read());
        for (_, link) in to.into_iter().filter_map(|id| links.iter().find(|(known, _)| *known == id)) {
            if link.is_usable() {
                link.push_published(&frame, max_queued_bytes, false);
            }
        }
    }
}

fn hexadecimal(id: NodeId) -> String {
    format!("{:016x}", id.0)
}

pub(super) async fn open(address: &Address, tls: &Tls) -> io::Result<Stream> {
    let stream = TcpStream::connect((address.host.as_str(), address.port)).await?;
    configure_socket(&stream)?;
    start_tls(stream, address, tls).await
}

async fn start_tls(stream: TcpStream, address: &Address, tls: &Tls) -> io::Result<Stream> {
    if tls.dials(Port::Peer) { tls.connect_to_node(stream, &address.host).await } else { Ok(stream.into()) }
}

fn configure_socket(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let socket = socket2::SockRef::from(stream);
    // Elsewhere, unacknowledged data ends a link only after the system's retransmission timeout.
    #[cfg(target_os = "linux")]
    socket.set_tcp_user_timeout(Some(SEND_TIMEOUT))?;
    let keepalive = socket2::TcpKeepalive::new()
        .with_time(Duration::from_secs(2))
        .with_interval(Duration::from_secs(1))
        .with_retries(3);
    socket.set_tcp_keepalive(&keepalive)
}

#[cfg(test)]
mod tests;
