//! One client connection: bytes to commands, and replies to bytes.
//!
//! [`Connection::poll`] is the whole life of a connection, called again whenever there is something to read, to flush or
//! to go on with: read everything there is, run every command in it, write every reply that is ready with one call. Replies
//! that come while it only listens to its client are sent without it ([`crate::pipeline`]). What commands mean is in
//! [`crate::dispatch`].
//!
//! Bounds: no more than a number of commands (and of their bytes) is under way at once, and none is taken while replies
//! of a size wait to be sent, the rest waits unread; for a client that sends all before it reads, replies
//! may pile up to a limit, and if it then reads nothing for a while it is cut off; a request over a limit or not in RESP gets an
//! error and the connection closes.

use std::future::Future;
use std::net::TcpStream;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::BytesMut;
use consort_resp::{Limits, RequestDecoder, Value};
use tokio::io::{AsyncRead, AsyncReadExt, ReadBuf};
use tokio::net::tcp::OwnedReadHalf;
use tokio::time::{Instant, Sleep, sleep};

use crate::client::dispatch::{Dispatch, REPLY_BYTES};
use crate::ops::export;
use crate::state::session::Session;
use crate::worker::Worker;
use crate::worker::replies::{Manner, Shared};

/// Half a request that is longer than this is read on in place; everything else goes through the worker's scratch buffer.
const LONG_REQUEST_BYTES: usize = 32 << 10;
/// The most room that is offered to a read, while a long request comes in.
const LARGE_READ_BYTES: usize = 1 << 20;
/// A client to which much is to be sent, and that reads nothing for so long, is waiting to send more.
const READS_WITHIN: Duration = Duration::from_millis(300);
/// A client that reads nothing for so long, though as much waits for it as may, does not read at all. The system says that there is room again only when a good part of
/// what it holds was read, so who reads less than some 50 kB a second seems to read nothing.
const GIVE_UP_AFTER: Duration = Duration::from_secs(30);
/// Reads in a row before other connections get their turn.
const READS_PER_TURN: usize = 8;
/// How long a client may take to close after it was told an error, and how much it may still send.
const LINGER: Duration = Duration::from_millis(500);
const LINGER_BYTES: usize = 1 << 20;

/// Why a connection ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum End {
    /// Everything was answered: the client closed, or said `QUIT`, or the node stops.
    Done,
    /// The input was not RESP or over a limit; the client was told.
    Protocol,
    /// The client does not read its replies.
    TooSlow,
    /// `CLIENT KILL`, or idle for too long.
    Killed,
    /// The network's doing.
    Broken,
}

struct Connection {
    client: OwnedReadHalf,
    decoder: RequestDecoder,
    input: BytesMut,
    pipeline: Shared,
    dispatch: Dispatch,
    output_limit: usize,
    /// While much waits to be sent: how much the client had taken when it read last, and until when it is waited for.
    reader: Option<(u64, Pin<Box<Sleep>>)>,
    /// Nothing more will be read, and why.
    reading_ended: Option<End>,
}

/// Takes a connection out of the worker's books, however it ends.
struct Leaving {
    worker: Rc<Worker>,
    client: u64,
    pipeline: Shared,
}

impl Drop for Leaving {
    fn drop(&mut self) {
        if let Ok(mut pipeline) = self.pipeline.try_borrow_mut() {
            pipeline.abandon();
        }
        self.worker.forget(self.client);
    }
}

/// Serves a client until either side closes.
pub async fn serve(worker: Rc<Worker>, stream: TcpStream, session: Session, pipeline: Shared) {
    let client = session.client.id;
    let leaving = Leaving { worker, client, pipeline };
    match tokio::net::TcpStream::from_std(stream) {
        Ok(stream) => talk(&leaving.worker, stream, session, &leaving.pipeline).await,
        Err(error) => tracing::warn!(client, %error, "a connection cannot be served"),
    }
}

async fn talk(worker: &Rc<Worker>, stream: tokio::net::TcpStream, session: Session, pipeline: &Shared) {
    worker.informed_soon().await;
    let context = &worker.node.context;
    let client = session.client.clone();
    let limits = Limits {
        bulk_bytes: context.settings.bulk_bytes.get() as usize,
        request_bytes: context.config.limits.request_bytes,
        ..Limits::default()
    };
    let (client_says, client_hears) = stream.into_split();
    pipeline.borrow_mut().lead_to(client_hears);
    let mut connection = Connection {
        client: client_says,
        decoder: RequestDecoder::new(limits),
        input: BytesMut::new(),
        pipeline: pipeline.clone(),
        dispatch: Dispatch::new(worker.clone(), session, pipeline.clone()),
        output_limit: context.settings.output_buffer_bytes.get() as usize,
        reader: None,
        reading_ended: None,
    };
    let mut killed = pin!(client.killed());
    let end = std::future::poll_fn(|cx| connection.poll(cx, killed.as_mut())).await;
    match end {
        End::Done => {
            let Some(follower) = connection.dispatch.follower.take() else { return };
            let Some(client_hears) = pipeline.borrow_mut().hang_up() else { return };
            tokio::select! {
                // Few connections ever need what this takes.
                () = Box::pin(export::serve(worker, &client, follower, (connection.client, client_hears))) => {}
                () = killed => {}
            }
        }
        End::Killed | End::Broken => {}
        End::TooSlow => {
            context.stats.output_buffer_disconnections.add(1);
            tracing::info!(client = client.id, peer = %client.peer, "cut off: it does not read its replies");
        }
        End::Protocol => {
            pipeline.borrow_mut().hang_up();
            let _ = tokio::time::timeout(LINGER, linger(&mut connection.client)).await;
        }
    }
}

/// Lets the client read what it was told: closing with unread input would throw the reply away on its way.
async fn linger(client: &mut OwnedReadHalf) {
    let mut scratch = [0; 4096];
    let mut left = LINGER_BYTES;
    while let Ok(count @ 1..) = client.read(&mut scratch).await {
        left = left.saturating_sub(count);
        if left == 0 {
            return;
        }
    }
}

impl Connection {
    fn poll(&mut self, cx: &mut Context<'_>, killed: Pin<&mut impl Future<Output = ()>>) -> Poll<End> {
        if killed.poll(cx).is_ready() {
            return Poll::Ready(End::Killed);
        }
        let has_heard_all = self.pipeline.borrow_mut().begin_turn(cx.waker());
        if has_heard_all && self.input.is_empty() {
            self.dispatch.client_has_heard_all();
        }
        for _ in 0..READS_PER_TURN {
            let stopped = self.run_commands();
            let flushed = match self.pipeline.borrow_mut().poll_send(cx, &self.dispatch.context().stats) {
                Poll::Ready(Err(_)) => return Poll::Ready(End::Broken),
                flushed => flushed.is_ready(),
            };
            let unsent = self.pipeline.borrow().reply_bytes();
            self.dispatch.note_unsent(unsent);
            if !flushed {
                self.dispatch.still_hears();
                if !self.wait_for_reader(cx, unsent) {
                    return Poll::Ready(End::TooSlow);
                }
            }
            if flushed && std::mem::replace(&mut self.dispatch.most_reply_bytes, REPLY_BYTES) > REPLY_BYTES {
                self.pipeline.borrow_mut().encode_more(0);
            }
            let takes_more = self.dispatch.takes_more();
            if stopped && takes_more {
                continue; // the flush made room, and nobody is going to wake us for what is in the input
            }
            if self.dispatch.is_draining() && self.reading_ended.is_none() {
                self.reading_ended = Some(End::Done);
            }
            if let Some(end) = self.reading_ended {
                let answered = flushed && self.pipeline.borrow().is_empty() && !self.dispatch.is_waiting();
                return if answered { Poll::Ready(end) } else { Poll::Pending };
            }
            // One that waits for an element may wait for ever: then only reading tells that the client is gone.
            let watches = self.dispatch.is_blocked() && self.input.len() < LONG_REQUEST_BYTES;
            // Before a read is answered that stands alone a client mostly says nothing, so that the driver can answer it.
            let listens = !stopped && (takes_more || self.dispatch.is_alone());
            if !listens && !watches {
                return Poll::Pending; // woken by the pipeline, or by the stream if that is not flushed
            }
            match self.poll_read(cx) {
                Poll::Pending => {
                    if listens && flushed {
                        self.pipeline.borrow_mut().listen();
                    }
                    return Poll::Pending;
                }
                Poll::Ready(Ok(0)) if watches => return Poll::Ready(End::Broken),
                Poll::Ready(Ok(0)) => self.reading_ended = Some(End::Done),
                Poll::Ready(Ok(_)) => {}
                Poll::Ready(Err(_)) => return Poll::Ready(End::Broken),
            }
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    /// A client that reads is not read from while much waits for it. But many send all of a pipeline before they read: each would wait for the other for ever.
    /// So more is taken from one that reads nothing, up to the limit. False: it goes on reading nothing.
    fn wait_for_reader(&mut self, cx: &mut Context<'_>, unsent: usize) -> bool {
        let most = self.dispatch.most_reply_bytes;
        if unsent < most {
            self.reader = None;
            return true;
        }
        let is_last_chance = most > REPLY_BYTES;
        let within = if is_last_chance { GIVE_UP_AFTER } else { READS_WITHIN };
        let sent = self.pipeline.borrow().sent();
        let (before, patience) = self.reader.get_or_insert_with(|| (sent, Box::pin(sleep(within))));
        if sent > *before {
            *before = sent;
            patience.as_mut().reset(Instant::now() + within);
        }
        if patience.as_mut().poll(cx).is_pending() {
            return true;
        }
        self.reader = None;
        if !is_last_chance {
            self.dispatch.most_reply_bytes = unsent + self.output_limit;
            self.pipeline.borrow_mut().encode_more(unsent + self.output_limit);
        }
        !is_last_chance
    }

    /// Runs the commands in the input, as many as may be under way. Returns whether that stopped it: there may be more.
    fn run_commands(&mut self) -> bool {
        if self.input.is_empty() && !self.dispatch.is_waiting() {
            return false;
        }
        if self.reading_ended.is_some_and(|end| end == End::Protocol) {
            return false;
        }
        let mut stopped = false;
        while self.dispatch.is_waiting() || !self.input.is_empty() {
            if !self.dispatch.takes_more() {
                stopped = true;
                break;
            }
            self.decoder.set_authenticated(self.dispatch.is_authenticated());
            match self.decoder.decode(&mut self.input) {
                Ok(Some(arguments)) => self.dispatch.submit(arguments, !self.input.is_empty()),
                Ok(None) => break,
                Err(error) => {
                    self.dispatch.context().stats.protocol_errors.add(1);
                    let text = format!("ERR {error}");
                    let manner = Manner { protocol: self.dispatch.protocol(), silent: false };
                    self.pipeline.borrow_mut().ready(manner, Value::error(text));
                    self.input = BytesMut::new();
                    self.reading_ended = Some(End::Protocol);
                    break;
                }
            }
        }
        if self.dispatch.is_closing() {
            self.input = BytesMut::new();
            self.reading_ended.get_or_insert(End::Done);
        }
        if self.input.is_empty() {
            // The commands under way share the memory; the next read gets its own.
            self.input = BytesMut::new();
        }
        self.dispatch.end_turn(self.input.len());
        stopped
    }

    /// Reads what there is. Through the worker's scratch buffer and into memory of exactly the right size: so idle
    /// connections hold no buffer, commands under way hold no more than they need, and no memory is taken fresh from the
    /// system for each read (which costs more than the copy).
    fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<std::io::Result<usize>> {
        let count = if self.input.len() < LONG_REQUEST_BYTES {
            let mut scratch = self.dispatch.scratch();
            let mut room = ReadBuf::new(&mut scratch);
            ready!(Pin::new(&mut self.client).poll_read(cx, &mut room))?;
            self.input.extend_from_slice(room.filled());
            room.filled().len()
        } else {
            self.input.reserve(self.input.len().min(LARGE_READ_BYTES));
            ready!(pin!(self.client.read_buf(&mut self.input)).poll(cx))?
        };
        self.dispatch.context().stats.client_bytes_in.add(count as u64);
        Poll::Ready(Ok(count))
    }
}
