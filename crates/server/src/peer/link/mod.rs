//! Links to peers: one TCP connection per direction for each pair of nodes.
//!
//! Every node dials every other, sends on the connections it dialed and receives on those it accepted. A
//! frame is a header followed by one [`wire::Message`]. The header has three little-endian 32-bit numbers:
//! the message's length, its CRC-32, and the CRC-32 of those two. A checksum mismatch closes the connection,
//! because TCP's checksum is weak and a corrupt message could still decode. Messages may be lost: one that is
//! sent without a connection, or to a full queue, is dropped and counted.
//!
//! Worker 0 owns the sockets. Each worker encodes a batch's messages into one buffer per peer ([`Outbox`])
//! and passes it to the peer's [`Link`], which writes it at once if its queue is empty. Incoming messages go
//! to the shard that owns their partition.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::io;
use std::net::TcpStream as StdStream;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, RwLock};
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use consort_core::{CATALOGUE, NodeId};
use consort_replication::Version;
use consort_replication::catalogue::{Catalogue, Change, Member, MemberState};
use consort_replication::contract::wire::Message;
use consort_replication::contract::{Input, wire};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::net::tcp::OwnedWriteHalf;
use tokio::sync::Notify;

use crate::base::preauth::PreAuthPermit;
use crate::base::stats::Stats;
use crate::base::{planted, random};
use crate::config::Address;
use crate::datadir::roster::MemberList;
use crate::node::Node;
use crate::peer::handshake;
use crate::peer::handshake::{Hello, Incoming, JoinRequest, Joined, Rebuilds, Rejection};
use crate::state::link_faults::{LinkFault, LinkFaults};
use crate::state::pubsub::Publication;
use crate::state::scripts::exchange;
use crate::worker::Worker;
use crate::worker::inbox::Delivery;

/// The length of a frame header.
pub const HEADER_BYTES: usize = 12;
/// The first byte of a frame that holds a pub/sub message instead of a [`Message`].
const PUBLISH_TAG: u8 = 0xca;
/// The queue limit per peer, not counting large replies.
const QUEUE_BYTES: usize = 256 << 20;
/// A message above this size is queued only while there is room for many others. A reply above it goes to the
/// low-priority queue.
const LARGE_MESSAGE_BYTES: usize = 64 << 10;
/// The limit on large replies queued per peer; any more would arrive too late to be useful.
const LOW_PRIORITY_QUEUE_BYTES: usize = 512 << 20;
/// A buffer that grew beyond this is freed after use.
const MAX_RETAINED_BYTES: usize = 1 << 20;
/// The size of the read buffer.
const READ_BYTES: usize = 256 << 10;
/// Frames up to this length are copied out of the read buffer so that it can be reused. Fresh memory costs
/// more than the copy, because the kernel zeroes it.
const COPY_BYTES: usize = 64 << 10;
/// The initial and maximum backoff between connection attempts.
const MIN_BACKOFF: Duration = Duration::from_millis(20);
const MAX_BACKOFF: Duration = Duration::from_millis(100);
/// The minimum interval between member list refreshes triggered by unknown peers.
const MEMBER_REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// The timeout for connecting and completing the handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a joining node waits for the reply. The catalogue may be electing a leader.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);
/// A connection is considered broken if sent data stays unacknowledged for this long.
const SEND_TIMEOUT: Duration = Duration::from_secs(5);

/// The outbound link to one peer.
#[derive(Debug)]
pub struct Link {
    pub id: NodeId,
    pub name: String,
    /// The peer's address from the catalogue, then the one from the configuration.
    addresses: Mutex<Vec<Address>>,
    /// The address that the peer announced in its handshake.
    announced: Mutex<Option<Address>>,
    connected: AtomicBool,
    /// Set when the peer is no longer a member.
    closed: AtomicBool,
    queue: Mutex<Queue>,
    notify: Notify,
    fault: Arc<LinkFault>,
}

/// Data queued for one peer.
#[derive(Debug, Default)]
struct Queue {
    /// Ordinary frames, in order.
    frames: BytesMut,
    /// Low-priority frames: large replies to forwarded requests, and pub/sub messages. Ordinary frames are
    /// sent between them, so that heartbeats are not held up.
    low_priority: VecDeque<BytesMut>,
    /// The socket, while the link's task is not writing to it.
    idle: Option<OwnedWriteHalf>,
}

impl Link {
    fn new(id: NodeId, name: String, addresses: Vec<Address>, fault: Arc<LinkFault>) -> Link {
        Link {
            id,
            name,
            addresses: Mutex::new(addresses),
            announced: Mutex::default(),
            connected: AtomicBool::new(false),
            closed: AtomicBool::new(false),
            queue: Mutex::default(),
            notify: Notify::new(),
            fault,
        }
    }

    fn addresses(&self) -> MutexGuard<'_, Vec<Address>> {
        self.addresses.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
    }

    fn announced(&self) -> MutexGuard<'_, Option<Address>> {
        self.announced.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
    }

    /// Every address at which the peer may be reachable.
    fn candidates(&self) -> Vec<Address> {
        let mut addresses = self.addresses().clone();
        addresses.extend(self.announced().clone().filter(|announced| !addresses.contains(announced)));
        addresses
    }

    /// The address to try on this attempt.
    fn address(&self, attempt: usize) -> Option<Address> {
        let mut addresses = self.candidates();
        attempt.checked_rem(addresses.len()).map(|turn| addresses.swap_remove(turn))
    }

    /// Sends or queues `frames`, leaving it empty. Returns false if the queue was full.
    fn push(&self, frames: &mut BytesMut, stats: &Stats) -> bool {
        let mut queue = self.lock();
        if queue.frames.is_empty() {
            // Write directly: the link's task would only run after all client replies are sent. The task gets
            // any remainder, and will hit any error again.
            let sent = queue.idle.as_ref().and_then(|idle| idle.try_write(frames).ok()).unwrap_or(0);
            stats.peer_bytes_out.add(sent as u64);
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

    /// Queues a low-priority frame. Returns false if the queue was full.
    fn push_low_priority(&self, frame: BytesMut, max_queued_bytes: usize) -> bool {
        let mut queue = self.lock();
        let queued: usize = queue.low_priority.iter().map(BytesMut::len).sum();
        if queued > 0 && queued + frame.len() > max_queued_bytes.min(LOW_PRIORITY_QUEUE_BYTES) {
            return false;
        }
        queue.low_priority.push_back(frame);
        drop(queue);
        self.notify.notify_one();
        true
    }

    /// Queues a low-priority frame, appending it to the previous one if both are small.
    fn append_low_priority(&self, frame: &[u8], max_queued_bytes: usize) -> bool {
        let mut queue = self.lock();
        match queue.low_priority.back_mut().filter(|last| last.len() + frame.len() <= LARGE_MESSAGE_BYTES) {
            Some(last) => last.extend_from_slice(frame),
            None => {
                drop(queue);
                return self.push_low_priority(frame.into(), max_queued_bytes);
            }
        }
        true
    }

    /// Swaps the queued frames with the empty buffer `into`, and returns the next low-priority frame, if any.
    fn take(&self, into: &mut BytesMut) -> Option<BytesMut> {
        let mut queue = self.lock();
        std::mem::swap(&mut queue.frames, into);
        queue.low_priority.pop_front()
    }

    /// Discards everything that is queued.
    fn reset(&self) {
        *self.lock() = Queue::default();
    }

    fn lock(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
    }
}

/// Clears a buffer for reuse, or frees it if it has grown too large.
fn recycle(buffer: &mut BytesMut) {
    if buffer.capacity() > MAX_RETAINED_BYTES {
        *buffer = BytesMut::new();
    } else {
        buffer.clear();
    }
}

/// The links to all peers, by current node id.
#[derive(Debug, Default)]
pub struct Peers {
    links: RwLock<Vec<(NodeId, Arc<Link>)>>,
    version: AtomicU64,
    faults: Arc<LinkFaults>,
    /// Set while the member list is being refreshed.
    refreshing_members: AtomicBool,
}

impl Peers {
    /// Creates an empty set of links.
    pub fn new(faults: Arc<LinkFaults>) -> Peers {
        Peers { faults, ..Peers::default() }
    }

    pub fn links(&self) -> Vec<Arc<Link>> {
        self.lock_read().iter().map(|(_, link)| link.clone()).collect()
    }

    /// Whether `id` is another member of the cluster.
    fn has(&self, id: NodeId) -> bool {
        self.lock_read().iter().any(|(known, _)| *known == id)
    }

    /// Records the address that a member announced.
    fn record_address(&self, hello: &Hello) {
        let address = Address::parse(&hello.peer);
        if let Some((_, link)) = self.lock_read().iter().find(|(id, _)| *id == hello.identity.node()) {
            *link.announced() = address;
        }
    }

    /// Sets the other members, given as (id, name, addresses). Returns the new links; the caller must run
    /// [`run_link`] for each.
    pub fn set_members(&self, members: Vec<(NodeId, String, Vec<Address>)>) -> Vec<Arc<Link>> {
        let mut links = self.links.write().unwrap_or_else(|poisoned| poisoned.into_inner());
        let (mut next, mut new) = (Vec::with_capacity(members.len()), Vec::new());
        for (id, name, addresses) in members {
            match links.iter().find(|(known, link)| *known == id && link.name == name) {
                Some((_, link)) => {
                    *link.addresses() = addresses;
                    next.push((id, link.clone()));
                }
                None => {
                    let link = Arc::new(Link::new(id, name, addresses, self.faults.for_peer(id)));
                    new.push(link.clone());
                    next.push((id, link));
                }
            }
        }
        for (id, link) in links.iter().filter(|(id, _)| next.iter().all(|(kept, _)| kept != id)) {
            tracing::info!(peer = link.name, id = %hexadecimal(*id), "peer is no longer a member");
            link.closed.store(true, Ordering::Release);
            link.notify.notify_one();
        }
        *links = next;
        self.version.fetch_add(1, Ordering::Release);
        new
    }

    /// Sends a published message to every connected peer with at most `max_queued_bytes` bytes queued.
    pub fn publish(&self, message: &Publication, max_queued_bytes: usize) {
        let links = self.lock_read();
        if links.is_empty() {
            return;
        }
        let mut frame = BytesMut::from(&[0; HEADER_BYTES][..]);
        frame.put_u8(PUBLISH_TAG);
        message.encode(&mut frame);
        let header = header(&frame[HEADER_BYTES..]);
        frame[..HEADER_BYTES].copy_from_slice(&header);
        for (_, link) in links.iter() {
            if link.connected.load(Ordering::Acquire) && !link.fault.drops_outgoing() {
                link.append_low_priority(&frame, max_queued_bytes);
            }
        }
    }

    /// Queues a frame for these peers behind replication traffic. It is dropped for a peer that is not
    /// connected or has more than `max_queued_bytes` bytes queued.
    pub fn send_low_priority(
        &self,
        to: impl IntoIterator<Item = NodeId>,
        body: &[u8],
        max_queued_bytes: usize,
    ) {
        let (frame, links) = ([&header(body)[..], body].concat(), self.lock_read());
        for (_, link) in to.into_iter().filter_map(|id| links.iter().find(|(known, _)| *known == id)) {
            if link.connected.load(Ordering::Acquire) && !link.fault.drops_outgoing() {
                link.append_low_priority(&frame, max_queued_bytes);
            }
        }
    }

    fn lock_read(&self) -> std::sync::RwLockReadGuard<'_, Vec<(NodeId, Arc<Link>)>> {
        self.links.read().unwrap_or_else(|poisoned| poisoned.into_inner())
    }
}

/// The messages of one worker's batch, by peer.
#[derive(Debug, Default)]
pub struct Outbox {
    version: u64,
    links: Vec<(NodeId, Arc<Link>, BytesMut)>,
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
            self.links = links.map(|link| (link.id, link, BytesMut::new())).collect();
        }
    }

    /// Buffers a message for a peer. Drops it if the link is down or blocked by an injected fault.
    pub fn send(&mut self, to: NodeId, message: &Message, stats: &Stats) {
        let link = self.links.iter_mut().find(|(id, ..)| *id == to);
        let is_usable = |link: &Link| link.connected.load(Ordering::Acquire) && !link.fault.drops_outgoing();
        let Some((_, link, bytes)) = link.filter(|(_, link, _)| is_usable(link)) else {
            stats.peer_drops.add(1);
            return;
        };
        if let Message::Forwarded { value, .. } = message
            && value.len() > LARGE_MESSAGE_BYTES
        {
            let mut frame = BytesMut::with_capacity(value.len() + LARGE_MESSAGE_BYTES);
            put_frame(message, &mut frame);
            return stats.peer_drops.add(u64::from(!link.push_low_priority(frame, LOW_PRIORITY_QUEUE_BYTES)));
        }
        let start = bytes.len();
        put_frame(message, bytes);
        // Drop a large message on its own, so that it does not take the rest of the batch with it.
        if bytes.len() - start > LARGE_MESSAGE_BYTES && start + link.lock().frames.len() > QUEUE_BYTES / 2 {
            bytes.truncate(start);
            stats.peer_drops.add(1);
        }
    }

    /// Passes all buffered messages to their links.
    pub fn flush(&mut self, stats: &Stats) {
        for (_, link, bytes) in &mut self.links {
            if !bytes.is_empty() && !link.push(bytes, stats) {
                stats.peer_drops.add(1);
            }
        }
    }
}

/// Keeps a peer connected for as long as it is a member and the node runs.
pub async fn run_link(worker: Rc<Worker>, link: Arc<Link>) {
    let node = worker.node.clone();
    let mut backoff = MIN_BACKOFF;
    let mut last_reason = String::new();
    for attempt in 0.. {
        if link.closed.load(Ordering::Acquire) {
            return;
        }
        match connect(&node, &link, attempt, false).await {
            Ok((stream, _)) => {
                backoff = MIN_BACKOFF;
                last_reason.clear();
                node.context.stats.peer_connects.add(1);
                link.reset();
                link.connected.store(true, Ordering::Release);
                node.context.cluster.set_alive(link.id, true);
                tracing::info!(peer = link.name, id = %hexadecimal(link.id), "connected");
                let error = send(stream, &link, &node.context.stats).await;
                link.connected.store(false, Ordering::Release);
                node.context.cluster.set_alive(link.id, false);
                worker.peer_lost(link.id);
                tracing::info!(peer = link.name, %error, "connection lost");
            }
            Err(Rejection::WeAreWiped(reason)) => {
                node.fail(format!("node '{}' rejected this node: {reason}", link.name));
            }
            Err(rejection) => {
                let reason = rejection.to_string();
                if reason != last_reason {
                    tracing::warn!(peer = link.name, reason, "cannot connect to peer");
                    last_reason = reason;
                }
            }
        }
        tokio::time::sleep(jittered(backoff)).await;
        backoff = (backoff * 2).min(MAX_BACKOFF);
    }
}

fn hexadecimal(id: NodeId) -> String {
    format!("{:016x}", id.0)
}

fn jittered(backoff: Duration) -> Duration {
    backoff.mul_f64(0.75 + 0.5 * (random::number() >> 11) as f64 / (1u64 << 53) as f64)
}

async fn connect(
    node: &Node,
    link: &Link,
    attempt: usize,
    probe_only: bool,
) -> Result<(TcpStream, Hello), Rejection> {
    let address =
        link.address(attempt).ok_or_else(|| Rejection::Network("the peer's address is unknown".into()))?;
    let attempt = async {
        let mut stream = open(&address).await?;
        let hello = handshake::dial(&mut stream, node, &link.name, probe_only).await?;
        match hello.identity.node() == link.id {
            true => Ok((stream, hello)),
            false => Err(Rejection::WeRefused(format!(
                "the node '{}' at {address} has id {}, not {}",
                link.name,
                hexadecimal(hello.identity.node()),
                hexadecimal(link.id)
            ))),
        }
    };
    match tokio::time::timeout(HANDSHAKE_TIMEOUT, attempt).await {
        Ok(result) => result,
        Err(_) => Err(Rejection::Network(format!("handshake with {address} timed out"))),
    }
}

/// Performs a fresh handshake to learn the newest cluster version that a peer supports.
///
/// # Errors
/// Fails if the peer responds at none of its addresses.
pub async fn probe_version(node: &Node, link: &Link) -> Result<Version, String> {
    let mut reason = String::new();
    let addresses = link.candidates().len();
    for attempt in 0..addresses.max(1) {
        match connect(node, link, attempt, true).await {
            Ok((_, hello)) => return Ok(hello.newest),
            Err(rejection) => reason = rejection.to_string(),
        }
    }
    Err(reason)
}

async fn open(address: &Address) -> io::Result<TcpStream> {
    let stream = TcpStream::connect((address.host.as_str(), address.port)).await?;
    configure_socket(&stream)?;
    Ok(stream)
}

fn configure_socket(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let socket = socket2::SockRef::from(stream);
    socket.set_tcp_user_timeout(Some(SEND_TIMEOUT))?;
    let keepalive = socket2::TcpKeepalive::new()
        .with_time(Duration::from_secs(2))
        .with_interval(Duration::from_secs(1))
        .with_retries(3);
    socket.set_tcp_keepalive(&keepalive)
}

/// Sends a join request to the member at `address`.
///
/// # Errors
/// See [`Rejection`].
pub async fn request_join(
    address: &Address,
    request: JoinRequest,
    secret: Option<&str>,
) -> Result<Joined, Rejection> {
    let attempt = async {
        let mut stream = open(address).await?;
        handshake::join(&mut stream, request, secret).await
    };
    match tokio::time::timeout(JOIN_TIMEOUT, attempt).await {
        Ok(result) => result,
        Err(_) => Err(Rejection::Network("the join request timed out".into())),
    }
}

/// Writes the link's queued frames until the connection breaks.
async fn send(stream: TcpStream, link: &Link, stats: &Stats) -> io::Error {
    /// Closes the connection however this task ends.
    struct ResetOnDrop<'a>(&'a Link);
    impl Drop for ResetOnDrop<'_> {
        fn drop(&mut self) {
            self.0.reset();
        }
    }
    let _reset = ResetOnDrop(link);
    let (mut reader, mut writer) = stream.into_split();
    let mut scratch = [0; 64];
    let mut frames = BytesMut::new();
    loop {
        link.lock().idle = Some(writer);
        tokio::select! {
            biased;
            () = link.notify.notified() => {}
            read = reader.read(&mut scratch) => return match read {
                Ok(0) => io::Error::new(io::ErrorKind::UnexpectedEof, "closed by the peer"),
                Ok(_) => io::Error::new(io::ErrorKind::InvalidData, "the peer sent on a one-way connection"),
                Err(error) => error,
            },
        }
        if link.closed.load(Ordering::Acquire) {
            return io::Error::other("the peer is no longer a member");
        }
        writer = link.lock().idle.take().expect("only this task takes it");
        loop {
            let low_priority = link.take(&mut frames);
            for bytes in [Some(&frames), low_priority.as_ref()].into_iter().flatten() {
                if let Err(error) = writer.write_all(bytes).await {
                    return error;
                }
                stats.peer_bytes_out.add(bytes.len() as u64);
            }
            recycle(&mut frames);
            if low_priority.is_none() {
                break;
            }
        }
    }
}

/// Accepts an inbound peer connection and reads from it until it breaks.
pub async fn receive(worker: Rc<Worker>, stream: StdStream, mut permit: PreAuthPermit) {
    let node = worker.node.clone();
    let address = stream.peer_addr().map_or_else(|_| "?".to_string(), |address| address.to_string());
    let Ok(mut stream) = TcpStream::from_std(stream) else { return };
    if configure_socket(&stream).is_err() {
        return;
    }
    let introduced = tokio::select! {
        introduced = tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake::accept(&mut stream, &node)) => introduced,
        () = permit.evicted() => return tracing::debug!(address, "too many pending peer handshakes"),
    };
    let hello = match introduced {
        Ok(Ok(Incoming::Peer(hello))) => Rc::<Hello>::from(hello),
        Ok(Ok(Incoming::MembersOnly)) => return,
        Ok(Ok(Incoming::Join(request))) => return admit(&worker, &mut stream, *request).await,
        Ok(Err(Rejection::WeAreWiped(reason))) => {
            return node.fail(format!("{address} rejected this node: {reason}"));
        }
        Ok(Err(rejection)) => {
            tracing::warn!(address, %rejection, "rejected a peer");
            if matches!(rejection, Rejection::UnknownPeer(_)) {
                refresh_members(&node).await;
            }
            return;
        }
        Err(_) => return tracing::debug!(address, "peer handshake timed out"),
    };
    drop(permit);
    node.peers.record_address(&hello);
    let reason = match read_frames(&worker, &mut stream, &hello).await {
        Ok(()) => "closed by the peer".to_string(),
        Err(error) => error.to_string(),
    };
    tracing::info!(peer = hello.identity.name, reason, "inbound peer connection closed");
    worker.peer_lost(hello.identity.node());
}

/// Refreshes the member list after an unknown node claimed to be a member. Any peer with a newer list sends
/// it during the handshake.
async fn refresh_members(node: &Node) {
    // One refresh at a time is enough, however often unknown nodes connect.
    if node.peers.refreshing_members.swap(true, Ordering::AcqRel) {
        return;
    }
    for link in node.peers.links() {
        let _ = connect(node, &link, 0, true).await;
    }
    tokio::time::sleep(MEMBER_REFRESH_INTERVAL).await;
    node.peers.refreshing_members.store(false, Ordering::Release);
}

/// Admits a joining node, if the catalogue accepts it.
async fn admit(worker: &Rc<Worker>, stream: &mut TcpStream, request: JoinRequest) {
    let node = &worker.node;
    let id = NodeId(request.node);
    let member = Member {
        name: request.name.clone(),
        client: request.client,
        peer: request.peer,
        zone: request.zone,
        weight: request.weight,
        state: MemberState::Active,
        format: request.format,
    };
    let is_alive = |node: NodeId| worker.node.context.cluster.state().is_alive(node);
    // Rebuilt for each attempt, since the catalogue may have changed.
    let change = |catalogue: &Catalogue| {
        // Checked against the catalogue that the change applies to, since a finalization may race with it.
        crate::ops::upgrade::check_binary(catalogue.version, &request.name, request.newest)?;
        let former = catalogue.member_named(&request.name).map(|(former, _)| former);
        let rebuilds = request.rebuilds != Rebuilds::No;
        if rebuilds && former.is_none() {
            return Err(format!(
                "ERR there is no node '{}' in the cluster for this one to replace; start it with --join",
                request.name
            ));
        }
        let replaces = former.filter(|former| rebuilds && *former != id);
        // An empty folder loses nothing, unless the former node still runs somewhere else.
        let kept = replaces.filter(|former| request.rebuilds == Rebuilds::Kept || is_alive(*former));
        let voting = node.context.cluster.state().catalogue_members.clone().unwrap_or_default();
        if let Some(needed) = kept.and_then(|former| catalogue.blocks_rebuild_of(former, &voting, &is_alive))
        {
            return Err(format!(
                "TRYAGAIN without '{}' too few nodes hold {needed}: other copies are unreachable or \
                 incomplete (NODE MOVES), and may need this one to become complete. The node keeps its \
                 data: start it without --rebuild until NODE MOVES is empty. If its data is lost anyway, \
                 move the data folder away and start it with --rebuild again",
                request.name
            ));
        }
        Ok(Change::Join { node: id, member: member.clone(), replaces })
    };
    let joined = worker.change_catalogue(&change).await.map(|catalogue| Joined {
        layout: node.identity.founding_params(),
        members: MemberList::of(&catalogue),
    });
    tracing::info!(node = request.name, id = %hexadecimal(id), refused = joined.as_ref().err(), "handled a join request");
    if let Err(rejection) = handshake::answer_join(stream, joined).await {
        tracing::warn!(%rejection, "cannot reply to a join request");
    }
}

async fn read_frames(worker: &Rc<Worker>, stream: &mut TcpStream, hello: &Rc<Hello>) -> io::Result<()> {
    let fault = worker.node.context.link_faults.for_peer(hello.identity.node());
    let delayed = Rc::new(DelayQueue::default());
    let mut buffer = BytesMut::with_capacity(READ_BYTES);
    let mut peers_version = worker.node.peers.version.load(Ordering::Acquire);
    loop {
        // The buffer grows only while a long frame is incomplete; otherwise its memory is reused.
        if buffer.capacity() - buffer.len() < READ_BYTES / 4 {
            buffer.reserve(READ_BYTES);
        }
        let count = stream.read_buf(&mut buffer).await?;
        if count == 0 {
            return Ok(());
        }
        let version = worker.node.peers.version.load(Ordering::Acquire);
        if std::mem::replace(&mut peers_version, version) != version
            && !worker.node.peers.has(hello.identity.node())
        {
            return Err(io::Error::other("the peer is no longer a member"));
        }
        worker.node.version.admits(&hello.identity.name, hello.newest).map_err(io::Error::other)?;
        worker.node.context.stats.peer_bytes_in.add(count as u64);
        while let Some(frame) = next_frame(&mut buffer)? {
            if frame.first() == Some(&PUBLISH_TAG) {
                if let Some(published) =
                    Publication::decode(frame.slice(1..)).filter(|_| !fault.drops_incoming())
                {
                    worker.node.deliver(&published);
                }
                continue;
            }
            if frame.first() == Some(&exchange::FRAME_TAG) {
                if !fault.drops_incoming() {
                    exchange::on_frame(&worker.node, hello.identity.node(), &frame[1..]);
                }
                continue;
            }
            let message = wire::decode(frame)
                .map_err(|wire::Malformed(reason)| io::Error::new(io::ErrorKind::InvalidData, reason))?;
            match (fault.drops_incoming(), fault.delay_ms()) {
                (true, _) => {}
                (false, 0) if delayed.is_empty() => deliver(worker, hello, message),
                (false, delay_ms) => delayed.put(worker, hello, message, delay_ms),
            }
        }
    }
}

/// One peer's messages that an injected fault delays, in order.
#[derive(Debug, Default)]
struct DelayQueue {
    messages: RefCell<VecDeque<(tokio::time::Instant, Message)>>,
}

/// The limit on delayed messages. Further ones are dropped, as in a network with full buffers.
const MAX_DELAYED: usize = 100_000;

impl DelayQueue {
    fn is_empty(&self) -> bool {
        self.messages.borrow().is_empty()
    }

    fn put(self: &Rc<Self>, worker: &Rc<Worker>, hello: &Rc<Hello>, message: Message, delay_ms: u32) {
        let due = tokio::time::Instant::now() + Duration::from_millis(delay_ms.into());
        let mut messages = self.messages.borrow_mut();
        if messages.len() >= MAX_DELAYED {
            worker.node.context.stats.peer_drops.add(1);
            return;
        }
        messages.push_back((due, message));
        if messages.len() > 1 {
            return;
        }
        let (delayed, worker, hello) = (self.clone(), worker.clone(), hello.clone());
        tokio::task::spawn_local(async move {
            loop {
                let Some(due) = delayed.messages.borrow().front().map(|(due, _)| *due) else { return };
                tokio::time::sleep_until(due).await;
                // Keep the message queued until it is delivered, so that later ones cannot overtake it.
                let Some(message) = delayed.messages.borrow().front().map(|(_, message)| message.clone())
                else {
                    return;
                };
                deliver(&worker, &hello, message);
                delayed.messages.borrow_mut().pop_front();
            }
        });
    }
}

/// Appends a message with its frame header.
fn put_frame(message: &Message, bytes: &mut BytesMut) {
    let start = bytes.len();
    bytes.extend_from_slice(&[0; HEADER_BYTES]);
    wire::encode(message, bytes);
    let header = header(&bytes[start + HEADER_BYTES..]);
    bytes[start..start + HEADER_BYTES].copy_from_slice(&header);
}

/// Builds the frame header for a message.
fn header(message: &[u8]) -> [u8; HEADER_BYTES] {
    let mut header = [0; HEADER_BYTES];
    header[..4].copy_from_slice(&(message.len() as u32).to_le_bytes());
    header[4..8].copy_from_slice(&crc32fast::hash(message).to_le_bytes());
    let sum = crc32fast::hash(&header[..8]);
    header[8..].copy_from_slice(&sum.to_le_bytes());
    header
}

fn next_frame(buffer: &mut BytesMut) -> io::Result<Option<Bytes>> {
    let damaged = |what: &str| io::Error::new(io::ErrorKind::InvalidData, format!("{what} is damaged"));
    let Some(header) = buffer.first_chunk::<HEADER_BYTES>() else { return Ok(None) };
    let number = |at: usize| u32::from_le_bytes([header[at], header[at + 1], header[at + 2], header[at + 3]]);
    let (length, sum) = (number(0) as usize, number(4));
    // The header has its own checksum; otherwise a corrupt length would leave us waiting for bytes that never
    // come.
    if number(8) != crc32fast::hash(&header[..8]) {
        return Err(damaged("the header of a frame"));
    }
    if length > wire::MAX_MESSAGE_BYTES {
        let text = format!("a message of {length} bytes is longer than {}", wire::MAX_MESSAGE_BYTES);
        return Err(io::Error::new(io::ErrorKind::InvalidData, text));
    }
    if buffer.len() < HEADER_BYTES + length {
        return Ok(None);
    }
    buffer.advance(HEADER_BYTES);
    let sum = match planted::has(planted::Mutant::ChecksumIgnored) {
        true => crc32fast::hash(&buffer[..length]),
        false => sum,
    };
    if crc32fast::hash(&buffer[..length]) != sum {
        return Err(damaged("a message"));
    }
    if length > COPY_BYTES {
        return Ok(Some(buffer.split_to(length).freeze()));
    }
    let frame = Bytes::copy_from_slice(&buffer[..length]);
    buffer.advance(length);
    Ok(Some(frame))
}

/// Routes a message to the shards that it concerns.
fn deliver(worker: &Worker, hello: &Hello, message: Message) {
    let node = &worker.node;
    let (from, incarnation) = (hello.identity.node(), hello.incarnation);
    let send_to = |owner: usize, message: Message| {
        let input = Input::Message { from, incarnation, message };
        if owner == worker.index {
            worker.input(input);
        } else {
            node.inboxes[owner].push(Delivery::Input(input));
        }
    };
    if node.inboxes.len() == 1 {
        return send_to(0, message);
    }
    match message {
        Message::Many(messages) => {
            let mut by_owner: Vec<Vec<_>> = vec![Vec::new(); node.inboxes.len()];
            for (partition, message) in messages {
                by_owner[node.owner(partition)].push((partition, message));
            }
            for (owner, messages) in by_owner.into_iter().enumerate() {
                if !messages.is_empty() {
                    send_to(owner, Message::Many(messages));
                }
            }
        }
        Message::NodeHeartbeat { .. } => {
            (0..node.inboxes.len()).for_each(|owner| send_to(owner, message.clone()))
        }
        Message::Forwarded { sequence, .. } => {
            // the index of the requesting shard (`contract::options::Options::shard_index`)
            let owner = (sequence & 0xff) as usize;
            if owner < node.inboxes.len() {
                send_to(owner, message);
            }
        }
        Message::Raft { partition, .. }
        | Message::Forward { partition, .. }
        | Message::Causal { partition, .. }
        | Message::Digest { partition, .. } => send_to(node.owner(partition), message),
        Message::SnapshotChunk(ref chunk) => send_to(node.owner(chunk.partition), message),
        Message::SnapshotAck(ref ack) => send_to(node.owner(ack.partition), message),
        Message::Members(_) | Message::Reconfigure(_) => send_to(node.owner(CATALOGUE), message),
    }
}

#[cfg(test)]
mod tests;
