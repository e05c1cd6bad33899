//! The accepting side of a link: reads frames and passes them to the [`Sink`].

use std::cell::RefCell;
use std::collections::VecDeque;
use std::io;
use std::net::TcpStream as StdStream;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::BytesMut;
use consort_replication::contract::wire;
use consort_replication::contract::wire::Message;
use consort_tls::Stream;
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;

use super::outbound::connect;
use super::{HANDSHAKE_TIMEOUT, configure_socket};
use crate::base::planted;
use crate::base::polled::Polled;
use crate::base::preauth::PreAuthPermit;
use crate::peer::frame::{PUBLISH_TAG, next_frame};
use crate::peer::handshake::{Hello, Incoming, JoinRequest, Rejection};
use crate::peer::{Sink, handshake, script_exchange};
use crate::state::link_faults::LinkFault;
use crate::state::pubsub::Publication;

const READ_BYTES: usize = 256 << 10;
/// The minimum interval between member list refreshes triggered by unknown peers.
const MEMBER_REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// Reads from an inbound peer connection until it breaks. Returns at once with a join request, which the
/// caller must answer on the returned stream while it holds the permit.
pub async fn receive<S: Sink>(
    sink: &Rc<S>,
    stream: StdStream,
    mut permit: PreAuthPermit,
) -> Option<(Stream, JoinRequest, PreAuthPermit)> {
    let node = sink.node();
    let address = stream.peer_addr().map_or_else(|_| "?".to_string(), |address| address.to_string());
    let stream = TcpStream::from_std(stream).ok()?;
    configure_socket(&stream).ok()?;
    let accepting = tokio::time::timeout(HANDSHAKE_TIMEOUT, async {
        let mut stream = handshake::accept_transport(stream, &node.context.config.tls).await?;
        Some((handshake::accept(&mut stream, node).await, stream))
    });
    let introduced = tokio::select! {
        introduced = accepting => introduced,
        () = permit.evicted() => {
            tracing::debug!(address, "too many pending peer handshakes");
            return None;
        }
    };
    let (introduced, stream) =
        introduced.inspect_err(|_| tracing::debug!(address, "peer handshake timed out")).ok()??;
    let hello = match introduced {
        Ok(Incoming::Peer(hello)) => Rc::<Hello>::from(hello),
        Ok(Incoming::MembersOnly) => return None,
        Ok(Incoming::Join(request)) => return Some((stream, *request, permit)),
        Err(Rejection::WeAreWiped(reason)) => {
            node.fail_rejected(&address, &reason);
            return None;
        }
        Err(rejection) => {
            tracing::warn!(address, %rejection, "rejected a peer");
            if matches!(rejection, Rejection::UnknownPeer(_)) {
                refresh_members(&**sink).await;
            }
            return None;
        }
    };
    drop(permit);
    sink.peers().record_address(&hello);
    let reason = match read_frames(sink, stream, &hello).await {
        Ok(()) => "closed by the peer".to_string(),
        Err(error) => error.to_string(),
    };
    tracing::info!(peer = hello.identity.name, reason, "inbound peer connection closed");
    sink.on_peer_lost(hello.identity.node());
    None
}

/// Refreshes the member list after an unknown node claimed to be a member. Any peer with a newer list sends
/// it during the handshake.
async fn refresh_members(sink: &impl Sink) {
    // One refresh at a time is enough, however often unknown nodes connect.
    if sink.peers().refreshing_members.swap(true, Ordering::AcqRel) {
        return;
    }
    for link in sink.peers().links() {
        let _ = connect(sink, &link, 0, true).await;
    }
    tokio::time::sleep(MEMBER_REFRESH_INTERVAL).await;
    sink.peers().refreshing_members.store(false, Ordering::Release);
}

async fn read_frames<S: Sink>(sink: &Rc<S>, stream: Stream, hello: &Rc<Hello>) -> io::Result<()> {
    let inbound = Rc::new(RefCell::new(Inbound {
        sink: sink.clone(),
        hello: hello.clone(),
        stream,
        buffer: BytesMut::with_capacity(READ_BYTES),
        fault: sink.node().context.link_faults.for_peer(hello.identity.node()),
        delayed: Rc::default(),
        peers_version: sink.peers().version.load(Ordering::Acquire),
        last_forwards: Box::new([0; 256]),
        error: None,
    }));
    sink.polled().insert(Rc::<RefCell<Inbound<S>>>::downgrade(&inbound));
    std::future::poll_fn(|cx| inbound.borrow_mut().poll(cx)).await
}

/// The connection on which a peer sends.
struct Inbound<S> {
    sink: Rc<S>,
    hello: Rc<Hello>,
    stream: Stream,
    buffer: BytesMut,
    fault: Arc<LinkFault>,
    delayed: Rc<DelayQueue>,
    peers_version: u64,
    /// The highest sequence forwarded by each shard of the peer. A busy worker refuses forwards without its
    /// shard, which is safe only if it never gets one twice.
    last_forwards: Box<[u64; 256]>,
    /// An error found while a script ran.
    error: Option<io::Error>,
}

impl<S: Sink> Polled for RefCell<Inbound<S>> {
    fn poll_now(&self) {
        let Some(mut inbound) = self.try_borrow_mut().ok().filter(|inbound| inbound.error.is_none()) else {
            return;
        };
        let Inbound { stream, buffer, .. } = &mut *inbound;
        let count = stream.reader.read_now(&mut [0; READ_BYTES / 4], buffer);
        if count > 0 {
            inbound.error = inbound.on_read(count).err();
        }
    }
}

impl<S: Sink> Inbound<S> {
    /// Ready when the connection ends.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.error.take().map_or(Ok(()), Err)?;
        loop {
            // The buffer grows only while a long frame is incomplete; otherwise its memory is reused.
            if self.buffer.capacity() - self.buffer.len() < READ_BYTES / 4 {
                self.buffer.reserve(READ_BYTES);
            }
            let count = ready!(pin!(self.stream.read_buf(&mut self.buffer)).poll(cx))?;
            if count == 0 {
                return Poll::Ready(Ok(()));
            }
            self.on_read(count)?;
        }
    }

    fn on_read(&mut self, count: usize) -> io::Result<()> {
        let Inbound { sink, hello, buffer, fault, delayed, peers_version, last_forwards, .. } = self;
        let version = sink.peers().version.load(Ordering::Acquire);
        if std::mem::replace(peers_version, version) != version && !sink.peers().has(hello.identity.node()) {
            return Err(io::Error::other("the peer is no longer a member"));
        }
        sink.node().version.admits(&hello.identity.name, hello.newest).map_err(io::Error::other)?;
        sink.node().context.stats.peer_bytes_in.add(count as u64);
        while let Some(frame) = next_frame(buffer)? {
            if frame.first() == Some(&PUBLISH_TAG) {
                if let Some(published) =
                    Publication::decode(frame.slice(1..)).filter(|_| !fault.drops_incoming())
                {
                    sink.on_publication(&published);
                }
                continue;
            }
            if frame.first() == Some(&script_exchange::FRAME_TAG) {
                if !fault.drops_incoming() {
                    script_exchange::on_frame(&**sink, hello.identity.node(), &frame[1..]);
                }
                continue;
            }
            let message = wire::decode(frame)
                .map_err(|wire::Malformed(reason)| io::Error::new(io::ErrorKind::InvalidData, reason))?;
            if let Message::Forward { sequence, .. } = message {
                // The low byte is the sending shard's `Options::shard_index`.
                let last = &mut last_forwards[(sequence & 0xff) as usize];
                if sequence <= *last && planted::bug() != Some(consort_raft::Bug::DuplicateApply) {
                    continue;
                }
                *last = sequence;
            }
            match (fault.drops_incoming(), fault.delay_ms()) {
                (true, _) => {}
                (false, 0) if delayed.is_empty() => {
                    sink.on_message(hello.identity.node(), hello.incarnation, message)
                }
                (false, delay_ms) => delayed.put(sink, hello, message, delay_ms),
            }
        }
        Ok(())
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

    fn put(self: &Rc<Self>, sink: &Rc<impl Sink>, hello: &Rc<Hello>, message: Message, delay_ms: u32) {
        let due = tokio::time::Instant::now() + Duration::from_millis(delay_ms.into());
        let mut messages = self.messages.borrow_mut();
        if messages.len() >= MAX_DELAYED {
            sink.node().context.stats.peer_drops.add(1);
            return;
        }
        messages.push_back((due, message));
        if messages.len() > 1 {
            return;
        }
        let (delayed, sink, hello) = (self.clone(), sink.clone(), hello.clone());
        tokio::task::spawn_local(async move {
            loop {
                let Some(due) = delayed.messages.borrow().front().map(|(due, _)| *due) else { return };
                tokio::time::sleep_until(due).await;
                // Keep the message queued until it is delivered, so that later ones cannot overtake it.
                let Some(message) = delayed.messages.borrow().front().map(|(_, message)| message.clone())
                else {
                    return;
                };
                sink.on_message(hello.identity.node(), hello.incarnation, message);
                delayed.messages.borrow_mut().pop_front();
            }
        });
    }
}
