//! Links to peers: one TCP connection per direction for each pair of nodes.
//!
//! Every node dials every other, sends on the connections it dialed ([`outbound`]) and receives on those it
//! accepted ([`inbound`]). Messages may be lost: one that is sent without a connection, or to a full queue,
//! is dropped and counted. The reverse direction of each connection is the [`control`] lane. A connection
//! takes another [`route`] while the direct one fails.
//!
//! Worker 0 owns the sockets. Each worker encodes a batch's messages into one buffer per peer ([`Outbox`])
//! and passes it to the peer's [`Link`], which writes it at once if its queue is empty.

mod compression;
mod congestion;
mod control;
mod folder_check;
mod inbound;
mod outbound;
mod ping;
mod round_trip;
mod route;
mod route_watch;

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::{Buf, BufMut, BytesMut};
use consort_core::{NodeId, Time};
use consort_replication::contract::wire::{self, Message};
use consort_replication::model::route::{Route, RouteSelector};
use consort_replication::model::runs::Mark;
use consort_session::pubsub::Publication;
use consort_tls::{Stream, WriteHalf};
use tokio::net::TcpStream;
use tokio::sync::{Notify, oneshot};

pub use self::congestion::watch_congestion;
pub use self::inbound::receive;
pub use self::outbound::{probe_version, run_links, try_handshakes};
pub use self::ping::measure_links;
use crate::base::charge::TransitCharge;
use crate::base::stats::{Counter, Stats};
use crate::base::sync::{Mutex, RwLock};
use crate::config::Address;
use crate::config::tls::{Port, Tls};
use crate::peer::frame::{HEADER_BYTES, PUBLISH_TAG, header, put_frame};
use crate::peer::handshake::Hello;
use crate::peer::script_exchange;
use crate::state::Shared;
use crate::state::link_faults::{LinkFault, LinkFaults};

/// The queue limit per peer, not counting large replies.
const QUEUE_BYTES: usize = 256 << 20;
/// A message above this size is queued only while there is room for many others. A reply above it goes to the
/// low-priority queue.
const LARGE_MESSAGE_BYTES: usize = 64 << 10;
/// The limit on large replies queued per peer; any more would arrive too late to be useful.
const LOW_PRIORITY_QUEUE_BYTES: usize = 512 << 20;
/// Frames are compressed and sent once this much is buffered, because the peer needs a whole block.
const COMPRESSED_BATCH_BYTES: usize = 64 << 10;
const REPLY_HEADER_BYTES: usize = HEADER_BYTES + 64;
const MAX_RETAINED_BYTES: usize = 1 << 20;
/// The timeout for connecting and completing the handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);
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
    queue: Mutex<Queue>,
    notify: Notify,
    /// Signals that a process of the peer has connected, which may not be the one that was dialed.
    admitted: Notify,
    /// Ends the peer's earlier inbound connection, which a cut would leave open for seconds.
    replaced: Notify,
    selector: Mutex<RouteSelector>,
    /// The routes of the probes in flight.
    probes: Mutex<Vec<Route>>,
    /// Cloned by each probe that has connected to the peer and awaits its handshake.
    unanswered: Arc<()>,
    /// How long the last successful probe of each route took.
    probe_times: Mutex<BTreeMap<Route, Duration>>,
    /// The route of a new connection that is in the check of the data folders.
    checking: Mutex<Option<Route>>,
    /// The dials that wait for the peer to call back.
    awaited_calls: Mutex<Vec<oneshot::Sender<TcpStream>>>,
    fault: Arc<LinkFault>,
    /// The fault of the outbound connection's first hop, which may lead to a relay.
    hop_fault: RwLock<Arc<LinkFault>>,
    control: Mutex<Weak<control::ControlLane>>,
    /// Whether the peer is distant and its data lane delivers.
    is_distant: AtomicBool,
    load: Mutex<congestion::LinkLoad>,
    compresses: AtomicBool,
    /// When the last byte arrived on the peer's data lane.
    received_ms: AtomicU64,
    /// The bytes queued and received on the data lanes since the last pong.
    traffic_bytes: AtomicU64,
    sent_bytes: Counter,
    received_bytes: Counter,
    measurements: Mutex<ping::Measurements>,
}

#[derive(Debug, Default)]
struct Queue {
    frames: BytesMut,
    /// Low-priority frames: large replies to forwarded requests, and pub/sub messages. Ordinary frames are
    /// sent between them, so that heartbeats are not held up.
    low_priority: VecDeque<BytesMut>,
    /// The socket, while the link's task is not writing to it.
    idle: Option<WriteHalf>,
    /// The client memory in `frames`, in `low_priority`, and in the frames that the link's task has taken.
    frames_charge: TransitCharge,
    low_priority_charge: TransitCharge,
    taken_charge: TransitCharge,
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
            selector: Mutex::new(RouteSelector::new(Time::default())),
            probes: Mutex::default(),
            unanswered: Arc::default(),
            probe_times: Mutex::default(),
            checking: Mutex::default(),
            awaited_calls: Mutex::default(),
            hop_fault: RwLock::new(fault.clone()),
            fault,
            control: Mutex::default(),
            is_distant: AtomicBool::new(false),
            load: Mutex::default(),
            compresses: AtomicBool::new(false),
            received_ms: AtomicU64::new(0),
            traffic_bytes: AtomicU64::new(0),
            sent_bytes: Counter::default(),
            received_bytes: Counter::default(),
            measurements: Mutex::default(),
        }
    }

    fn is_usable(&self) -> bool {
        self.connected.load(Ordering::Acquire) && !self.hop_fault.read().drops_outgoing()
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

    /// Sends or queues `frames`, leaving it empty. Returns false if the queue was full.
    fn push(&self, frames: &mut BytesMut, stats: &Stats) -> bool {
        self.traffic_bytes.fetch_add(frames.len() as u64, Ordering::Relaxed);
        let mut queue = self.queue.lock();
        if queue.frames.is_empty() {
            // Write directly: the link's task would only run after all client replies are sent. The task gets
            // any remainder, and will hit any error again.
            let idle = queue.idle.as_ref().filter(|_| !self.fault.is_narrow());
            let sent = idle.and_then(|idle| idle.try_write(frames).ok()).unwrap_or(0);
            self.count_sent(sent, stats);
            if sent == frames.len() {
                recycle(frames);
                return true;
            }
            frames.advance(sent);
            std::mem::swap(&mut queue.frames, frames);
        } else if queue.frames.len() + frames.len() <= QUEUE_BYTES {
            queue.frames.extend_from_slice(frames);
        } else {
            recycle(frames);
            return false;
        }
        drop(queue);
        recycle(frames);
        self.notify.notify_one();
        true
    }

    /// Queues a frame and writes as much of the queue as the socket takes, without the link's task.
    fn push_now(&self, frame: &[u8]) {
        let mut queue = self.queue.lock();
        let Queue { frames, idle, .. } = &mut *queue;
        if frames.len() + frame.len() <= QUEUE_BYTES {
            frames.extend_from_slice(frame);
        }
        let sent =
            idle.as_ref().filter(|_| !self.fault.is_narrow()).and_then(|idle| idle.write_now(frames).ok());
        frames.advance(sent.unwrap_or(0));
        if !frames.is_empty() {
            self.notify.notify_one();
        }
    }

    /// Returns false if the queue was full.
    fn push_low_priority(&self, frame: BytesMut, max_queued_bytes: usize) -> bool {
        let mut queue = self.queue.lock();
        let queued: usize = queue.low_priority.iter().map(BytesMut::len).sum();
        if queued > 0 && queued + frame.len() > max_queued_bytes.min(LOW_PRIORITY_QUEUE_BYTES) {
            return false;
        }
        self.traffic_bytes.fetch_add(frame.len() as u64, Ordering::Relaxed);
        queue.low_priority_charge.add(frame.capacity());
        queue.low_priority.push_back(frame);
        drop(queue);
        self.notify.notify_one();
        true
    }

    /// Queues a low-priority frame, appending it to the previous one if both are small.
    fn append_low_priority(&self, frame: &[u8], max_queued_bytes: usize) -> bool {
        let mut queue = self.queue.lock();
        match queue.low_priority.back_mut().filter(|last| last.len() + frame.len() <= LARGE_MESSAGE_BYTES) {
            Some(last) => {
                let before = last.capacity();
                last.extend_from_slice(frame);
                let added = last.capacity() - before;
                queue.low_priority_charge.add(added);
            }
            None => {
                drop(queue);
                return self.push_low_priority(frame.into(), max_queued_bytes);
            }
        }
        true
    }

    /// Swaps the queued frames with the empty buffer `into`, and returns the next low-priority frame, if any.
    fn take(&self, into: &mut BytesMut) -> Option<BytesMut> {
        let mut queue = self.queue.lock();
        std::mem::swap(&mut queue.frames, into);
        let Queue { low_priority, frames_charge, low_priority_charge, taken_charge, .. } = &mut *queue;
        let bytes = low_priority.front().map_or(0, BytesMut::capacity);
        taken_charge.set(frames_charge.bytes() + bytes);
        frames_charge.set(0);
        low_priority_charge.set(low_priority_charge.bytes() - bytes);
        low_priority.pop_front()
    }

    /// Charges requests and replies that were just pushed, and the space that they may have added.
    fn charge_clients(&self, bytes: usize) {
        let Queue { frames, frames_charge, .. } = &mut *self.queue.lock();
        if !frames.is_empty() {
            let spare_bytes = frames.capacity() - frames.len();
            frames_charge.set((frames_charge.bytes() + bytes + spare_bytes).min(frames.capacity()));
        }
    }

    fn reset(&self) {
        *self.queue.lock() = Queue::default();
        self.load.lock().meter = Default::default();
    }
}

fn recycle(buffer: &mut BytesMut) {
    if buffer.capacity() > MAX_RETAINED_BYTES {
        *buffer = BytesMut::new();
    } else {
        buffer.clear();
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
    pub(super) script_requests: script_exchange::Pending,
}

impl Peers {
    /// Creates the links to the known members. [`run_links`] connects them.
    pub fn new(node: &Shared) -> Peers {
        let peers = Peers { faults: node.context.link_faults.clone(), ..Peers::default() };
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
                None => next.push((id, Arc::new(Link::new(id, name, addresses, self.faults.for_peer(id))))),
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

    /// Sends a published message to every connected peer with at most `max_queued_bytes` bytes queued.
    pub fn publish(&self, message: &Publication, max_queued_bytes: usize) {
        let links = self.links.read();
        if links.is_empty() {
            return;
        }
        let mut frame = BytesMut::from(&[0; HEADER_BYTES][..]);
        frame.put_u8(PUBLISH_TAG);
        message.encode(&mut frame);
        let header = header(&frame[HEADER_BYTES..]);
        frame[..HEADER_BYTES].copy_from_slice(&header);
        for (_, link) in links.iter() {
            if link.is_usable() {
                link.append_low_priority(&frame, max_queued_bytes);
            }
        }
    }

    /// Sends a frame to one peer or to all, also while worker 0 is busy.
    pub fn send_now(&self, to: Option<NodeId>, body: &[u8]) {
        self.send_on_lane(to, body, false);
    }

    fn send_on_lane(&self, to: Option<NodeId>, body: &[u8], is_control: bool) {
        let (frame, links) = ([&header(body)[..], body].concat(), self.links.read());
        for (_, link) in links.iter().filter(|(id, _)| to.is_none_or(|to| to == *id)) {
            let is_separate = is_control && (link.separates_control() || link.fault.is_narrow());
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
                link.append_low_priority(&frame, max_queued_bytes);
            }
        }
    }
}

/// The messages of one worker's batch, by peer.
#[derive(Debug, Default)]
pub struct Outbox {
    version: u64,
    links: Vec<Batch>,
    /// How far the worker's log is durable. A peer learns of a change before its next message.
    pub mark: Option<Mark>,
}

impl Outbox {
    /// Picks up membership changes. These can happen in the middle of a batch, so buffered messages are
    /// flushed first.
    pub fn refresh(&mut self, peers: &Peers, stats: &Stats) {
        let version = peers.version.load(Ordering::Acquire);
        if version != self.version {
            self.flush(stats);
            self.version = version;
            let links = peers.links().into_iter();
            self.links = links
                .map(|link| Batch {
                    link,
                    data: BytesMut::new(),
                    control: BytesMut::new(),
                    client_bytes: 0,
                    marks: [None; 2],
                    separates_control: None,
                })
                .collect();
        }
    }

    /// Buffers a message for a peer. Drops it if the link is down or blocked by an injected fault.
    pub fn send(&mut self, to: NodeId, message: &Message, stats: &Stats) {
        match self.links.iter_mut().find(|batch| batch.link.id == to && batch.link.is_usable()) {
            Some(batch) => {
                batch.announce(self.mark);
                batch.add(message, stats);
            }
            None => stats.peer_drops.add(1),
        }
    }

    pub fn flush(&mut self, stats: &Stats) {
        self.links.iter_mut().for_each(|batch| batch.flush(stats));
    }
}

/// The buffered frames for one peer, by lane.
#[derive(Debug)]
struct Batch {
    link: Arc<Link>,
    data: BytesMut,
    control: BytesMut,
    /// The forwarded requests and replies in `data`.
    client_bytes: usize,
    /// The last one sent on each lane. A new connection begins with the whole position.
    marks: [Option<Mark>; 2],
    /// Decided at the first message after a flush.
    separates_control: Option<bool>,
}

impl Batch {
    fn announce(&mut self, mark: Option<Mark>) {
        let is_separate = *self.separates_control.get_or_insert_with(|| self.link.separates_control());
        let Some(mark) = mark else { return };
        let lanes = [&mut self.data, &mut self.control].into_iter().take(1 + usize::from(is_separate));
        for (lane, last) in lanes.zip(&mut self.marks) {
            if last.replace(mark) != Some(mark) {
                folder_check::put_mark(mark, lane);
            }
        }
    }

    fn add(&mut self, message: &Message, stats: &Stats) {
        match message {
            _ if self.separates_control != Some(true) => self.add_data(message, stats),
            Message::Many(messages) => {
                let (control, data): (Vec<_>, Vec<_>) =
                    messages.iter().cloned().partition(|(_, message)| message.is_control());
                for (messages, lane) in [(control, &mut self.control), (data, &mut self.data)] {
                    if !messages.is_empty() {
                        put_frame(&Message::Many(messages), lane);
                    }
                }
            }
            _ if message.is_control() => put_frame(message, &mut self.control),
            _ => self.add_data(message, stats),
        }
        if self.data.len() >= COMPRESSED_BATCH_BYTES && self.link.compresses.load(Ordering::Relaxed) {
            self.flush(stats);
        }
    }

    fn add_data(&mut self, message: &Message, stats: &Stats) {
        let Batch { link, data: bytes, .. } = self;
        if let Message::Forwarded { value, position, .. } = message
            && value.len() > LARGE_MESSAGE_BYTES
        {
            let mut frame = BytesMut::with_capacity(value.len() + position.len() + REPLY_HEADER_BYTES);
            put_frame(message, &mut frame);
            link.compress(&mut frame);
            return stats.peer_drops.add(u64::from(!link.push_low_priority(frame, LOW_PRIORITY_QUEUE_BYTES)));
        }
        let start = bytes.len();
        put_frame(message, bytes);
        if matches!(message, Message::Forward { .. } | Message::Forwarded { .. }) {
            self.client_bytes += bytes.len() - start;
        }
        // Drop a large message on its own, so that it does not take the rest of the batch with it.
        if bytes.len() - start > LARGE_MESSAGE_BYTES
            && start + link.queue.lock().frames.len() > QUEUE_BYTES / 2
        {
            bytes.truncate(start);
            stats.peer_drops.add(1);
        }
    }

    fn flush(&mut self, stats: &Stats) {
        let Batch { link, data, control, .. } = self;
        if !control.is_empty() {
            match link.push_control(control) {
                true => link.count_sent(control.len(), stats),
                false => data.extend_from_slice(control),
            }
            recycle(control);
        }
        self.separates_control = None;
        link.compress(data);
        if !data.is_empty()
            && let Some(marker) = link.marker_after(data.len())
        {
            data.extend_from_slice(&marker);
        }
        if !data.is_empty() && !link.push(data, stats) {
            stats.peer_drops.add(1);
        }
        if self.client_bytes > 0 {
            link.charge_clients(std::mem::take(&mut self.client_bytes));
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
