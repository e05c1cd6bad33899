//! A client connection: decodes commands and sends replies.
//!
//! [`Connection::poll`] runs whenever there is something to read, flush or resume. It reads all available
//! input, runs the commands in it and writes all ready replies with one call. While it waits only for input,
//! replies are sent without waking it ([`crate::worker::replies`]). Its [`Dispatch`] interprets
//! the commands.
//!
//! Backpressure: the number and size of commands in flight are limited, and no input is read while too many
//! reply bytes are unsent. For a client that sends everything before reading, replies may accumulate up to a
//! higher limit; if it still reads nothing for a while, it is disconnected. When the node's
//! [budget](consort_state::clients::memory) has no room for them, its requests are buffered instead, as long
//! as they are smaller. An oversized request gets an error and is skipped; a malformed one gets an error and
//! closes the connection.

use std::cell::RefCell;
use std::future::Future;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use consort_process::{allocator, charge};
use consort_resp::{Limits, RequestDecoder, Value};
use consort_session::dispatch::{Progress, REPLY_BYTES};
use consort_session::replies::ReplyStyle;
use consort_state::clients::Client;
use consort_state::clients::memory::NEGLIGIBLE_BYTES;
use consort_state::clients::session::Session;
use consort_tls::{Detached, ReadHalf, Stream};
use tokio::io::{AsyncRead, AsyncReadExt, ReadBuf};
use tokio::time::{Instant, Sleep, sleep};

use crate::client::departure::Departure;
use crate::client::host::{Dispatch, ServerHost, TOO_MANY_CLIENTS};
use crate::client::input::Input;
use crate::client::stall::StallTimer;
use crate::ops::catalogue::wait_for_catalogue;
use crate::ops::export;
use crate::peer::handshake::client_port_error;
use crate::polled::Polled;
use crate::worker::Worker;
use crate::worker::account::{self, Account};
use crate::worker::inbox::{Accepted, Delivery, Moved};
use crate::worker::replies::{SendReplies, SharedPipeline};

/// The rest of a partial request longer than this is read in place; other reads use the worker's scratch
/// buffer.
const LONG_REQUEST_BYTES: usize = 32 << 10;
/// A connection yields once it has published this much, so that the messages are delivered.
const PUBLISH_BYTES_PER_TURN: usize = 4 << 20;
/// A parsed request is at most this many times as large as its text.
const MAX_PARSED_FACTOR: usize = 6;
/// A client with many pending replies that reads nothing for this long is assumed to be blocked on sending.
const SEND_BLOCKED_AFTER: Duration = Duration::from_millis(300);
/// A client at the output limit that reads nothing for this long is disconnected. The kernel reports a socket
/// as writable only after much of its buffer has drained, so a client that reads less than about 50 kB/s
/// appears stalled.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// The maximum consecutive reads before yielding to other connections.
const READS_PER_TURN: usize = 8;
/// How long a client may take to close after a protocol error, and how much it may still send.
const LINGER: Duration = Duration::from_millis(500);
const LINGER_BYTES: usize = 1 << 20;
/// The time for the first command beyond `maxclients`. `consort ctl` may first wait 3 s for another node.
const OPERATOR_TIMEOUT: Duration = Duration::from_secs(4);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CloseReason {
    /// All replies were sent after the client closed or sent `QUIT`, or the node is stopping.
    Done,
    /// The input was malformed or over a limit, and the client got an error.
    Protocol,
    TooSlow,
    /// `CLIENT KILL` or the idle timeout.
    Killed,
    Broken,
    /// The connection continues on this worker.
    Moves(usize),
}

struct Connection {
    worker: Rc<Worker>,
    socket: ReadHalf,
    keepalive_seconds: u64,
    decoder: RequestDecoder,
    client: Arc<Client>,
    input: Input,
    received_bytes: u64,
    progress: StallTimer,
    departure: Departure,
    /// The turn ends when the replies and messages in transit exceed this.
    max_transit_bytes: usize,
    pipeline: SharedPipeline,
    dispatch: Dispatch,
    output_limit: usize,
    /// The limit on unsent replies while the budget has room.
    reply_limit: usize,
    /// While many replies are unsent: the bytes sent when the client last made progress, and the stall timer.
    stall_timer: Option<(u64, Pin<Box<Sleep>>)>,
    reading_ended: Option<CloseReason>,
}

/// Unregisters a connection from its worker on drop.
struct ConnectionGuard {
    worker: Rc<Worker>,
    client: u64,
    pipeline: SharedPipeline,
    has_moved: bool,
}

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        if let Ok(mut pipeline) = self.pipeline.try_borrow_mut() {
            pipeline.abandon();
            account::update(&mut pipeline);
        }
        self.worker.remove_connection(self.client);
        if !self.has_moved {
            self.worker.node.context.clients.tracking().end(self.client);
        }
    }
}

/// Spawns the connection's task. A long script can answer the connection before that task first runs.
pub fn start(
    worker: Rc<Worker>,
    stream: Detached,
    mut session: Session,
    pipeline: SharedPipeline,
    moved: Option<Moved>,
) {
    let client = session.client.clone();
    let guard = ConnectionGuard { worker, client: client.id, pipeline, has_moved: false };
    let stream = match stream.attach() {
        Ok(stream) => stream,
        Err(error) => return tracing::warn!(client = client.id, %error, "cannot serve a connection"),
    };
    client.is_plain.store(!stream.is_tls(), Ordering::Relaxed);
    let epoch = moved.as_ref().map(|moved| moved.dispatch.epoch);
    if moved.is_none()
        && guard.worker.node.context.config.redis.as_ref().is_none_or(|redis| redis.certificates_log_in)
        && let Some(name) = stream.certificate().and_then(|certificate| certificate.common_name.clone())
    {
        session.present_certificate(name.into(), &guard.worker.node.context.users);
    }
    let unproven = session.must_be_operator.then(|| {
        tokio::task::spawn_local(reject_later(guard.worker.clone(), client.clone(), guard.pipeline.clone()))
    });
    let connection = Rc::new(RefCell::new(open(&guard.worker, stream, session, &guard.pipeline, moved)));
    guard.worker.polled_clients.insert(Rc::<RefCell<Connection>>::downgrade(&connection));
    tokio::task::spawn_local(async move {
        let mut guard = guard;
        if epoch.is_none() {
            wait_for_catalogue(&guard.worker).await;
        }
        // The workers learn of a placement one after another.
        while Some(guard.worker.placement().epoch) < epoch {
            sleep(Duration::from_millis(1)).await;
        }
        run(&mut guard, connection, client).await;
        unproven.inspect(|timer| timer.abort());
    });
}

async fn reject_later(worker: Rc<Worker>, client: Arc<Client>, pipeline: SharedPipeline) {
    sleep(OPERATOR_TIMEOUT).await;
    let (context, mut pipeline) = (&worker.node.context, pipeline.borrow_mut());
    if context.clients.registry().awaits_operator(client.id) {
        context.stats.connections_rejected.add(1);
        pipeline
            .ready(ReplyStyle { protocol: client.protocol(), silent: false }, Value::error(TOO_MANY_CLIENTS));
        pipeline.send_now(&context.stats);
        client.kill();
    }
}

fn open(
    worker: &Rc<Worker>,
    stream: Stream,
    session: Session,
    pipeline: &SharedPipeline,
    moved: Option<Moved>,
) -> Connection {
    let context = &worker.node.context;
    let limits = Limits {
        bulk_bytes: context.settings.bulk_bytes.get() as usize,
        request_bytes: context.config.limits.request_bytes,
        ..Limits::default()
    };
    let (read_half, write_half) = stream.into_split();
    pipeline.borrow_mut().sink.socket = Some(write_half);
    pipeline.borrow_mut().sink.account =
        Some(Account::new(session.client.clone(), context.clients.memory().clone()));
    pipeline.borrow_mut().disconnects_on_failover = context.config.disconnect_on_failover;
    let mut input = Input::default();
    let (suspended, decoder, keepalive_seconds, output_limit) = match moved {
        Some(Moved { dispatch, decoder, unparsed, keepalive_seconds, output_limit }) => {
            input.append(&unparsed);
            (Some(dispatch), decoder, keepalive_seconds, output_limit)
        }
        None => (None, RequestDecoder::new(limits), 0, context.settings.output_buffer_bytes.get() as usize),
    };
    Connection {
        worker: worker.clone(),
        socket: read_half,
        keepalive_seconds,
        decoder,
        client: session.client.clone(),
        input,
        received_bytes: 0,
        progress: StallTimer::default(),
        departure: Departure::new(worker, session.client.id, suspended.is_some()),
        max_transit_bytes: usize::MAX,
        reply_limit: REPLY_BYTES,
        pipeline: pipeline.clone(),
        dispatch: ServerHost::dispatch(worker.clone(), session, pipeline.clone(), suspended),
        output_limit,
        stall_timer: None,
        reading_ended: None,
    }
}

async fn run(guard: &mut ConnectionGuard, connection: Rc<RefCell<Connection>>, client: Arc<Client>) {
    let (worker, pipeline, context) = (&guard.worker, &guard.pipeline, &guard.worker.node.context);
    let take = |shared: Rc<RefCell<Connection>>| {
        Rc::into_inner(shared).expect("other references are weak").into_inner()
    };
    let mut killed = pin!(client.killed());
    let reason = loop {
        let reason = std::future::poll_fn(|cx| connection.borrow_mut().poll(cx, killed.as_mut())).await;
        let CloseReason::Moves(to) = reason else { break reason };
        {
            // The lock keeps later messages behind the connection in the new worker's inbox.
            let mut deliveries = client.deliveries.lock();
            if deliveries.pending == 0 {
                deliveries.worker = to;
                guard.has_moved = take(connection).hand_over(to).is_ok();
                return;
            }
        }
        tokio::task::yield_now().await;
    };
    let mut connection = take(connection);
    match reason {
        CloseReason::Done => {
            let Some(follower) = connection.dispatch.host.follower.take() else { return };
            let Some(write_half) = pipeline.borrow_mut().sink.socket.take() else { return };
            tokio::select! {
                // Boxed because the future is large and few connections need it.
                () = Box::pin(export::serve(worker, &client, follower, (connection.socket, write_half))) => {}
                () = killed => {}
            }
        }
        CloseReason::Killed | CloseReason::Moves(_) => {}
        CloseReason::Broken => connection.dispatch.send_remaining().await,
        CloseReason::TooSlow => {
            context.stats.output_buffer_disconnections.add(1);
            tracing::info!(client = client.id, peer = %client.peer, "disconnected a client that does not read its replies");
        }
        CloseReason::Protocol => {
            pipeline.borrow_mut().sink.socket = None;
            let _ = tokio::time::timeout(LINGER, linger(&mut connection.socket)).await;
        }
    }
}

/// Drains the input so that the client can read its error. Closing with unread input would reset the
/// connection and discard the reply.
async fn linger(socket: &mut ReadHalf) {
    let mut scratch = [0; 4096];
    let mut remaining = LINGER_BYTES;
    while let Ok(count @ 1..) = socket.read(&mut scratch).await {
        remaining = remaining.saturating_sub(count);
        if remaining == 0 {
            return;
        }
    }
}

impl Polled for RefCell<Connection> {
    /// Reads nothing from the script's own connection, or from those that wait for an earlier reply.
    fn poll_now(&self) {
        let Ok(mut connection) = self.try_borrow_mut() else { return };
        // A reply from just before the script may be unsent, as on a socket not yet known to be writable.
        connection.pipeline.borrow_mut().send_now(&connection.dispatch.host.context().stats);
        if connection.reading_ended.is_some() || !connection.dispatch.accepts_more() {
            return;
        }
        let Connection { socket, dispatch, input, .. } = &mut *connection;
        let count = socket.read_now(&mut dispatch.host.scratch(), &mut input.unparsed);
        dispatch.host.context().stats.client_bytes_in.add(count as u64);
        if !input.unparsed.is_empty() || dispatch.has_deferred() {
            connection.run_commands();
            let mut pipeline = connection.pipeline.borrow_mut();
            pipeline.send_now(&connection.dispatch.host.context().stats);
            pipeline.wake();
        }
    }
}

impl Connection {
    /// Passes the connection to another worker.
    fn hand_over(self, to: usize) -> std::io::Result<()> {
        let writer = self.pipeline.borrow_mut().sink.socket.take().ok_or(std::io::ErrorKind::NotConnected)?;
        let stream = Stream { reader: self.socket, writer }.detach()?;
        // From now on, only the other worker reports the client's memory.
        self.pipeline.borrow_mut().sink.account = None;
        let (host, dispatch) = self.dispatch.suspend();
        let Connection { decoder, keepalive_seconds, output_limit, .. } = self;
        let moved =
            Moved { dispatch, decoder, unparsed: self.input.unparsed, keepalive_seconds, output_limit };
        self.worker.node.context.stats.connections_moved.add(1);
        let accepted = Accepted::Client(stream, Box::new(host.into_session()), Some(Box::new(moved)));
        self.worker.bus.inboxes[to].push(Delivery::Connection(accepted));
        Ok(())
    }

    fn poll(
        &mut self,
        cx: &mut Context<'_>,
        killed: Pin<&mut impl Future<Output = ()>>,
    ) -> Poll<CloseReason> {
        if killed.poll(cx).is_ready() {
            return Poll::Ready(CloseReason::Killed);
        }
        self.worker.node.context.settings.keepalive.apply(self.socket.socket(), &mut self.keepalive_seconds);
        let _counts = allocator::defer_counts();
        self.max_transit_bytes = charge::transit_bytes() + PUBLISH_BYTES_PER_TURN;
        let closed = self.take_turn(cx);
        self.max_transit_bytes = usize::MAX;
        self.report_memory(cx);
        closed
    }

    fn has_published_enough(&self) -> bool {
        charge::transit_bytes() > self.max_transit_bytes
    }

    fn report_memory(&mut self, cx: &mut Context<'_>) {
        let Connection { client, input, dispatch, .. } = self;
        let (mut pipeline, transaction) = (self.pipeline.borrow_mut(), dispatch.transaction());
        input.release(pipeline.in_flight() > 0 || transaction.is_open() || dispatch.has_deferred());
        // The bytes in flight include the expected replies, which may never come.
        let in_flight = pipeline.in_flight_bytes().min(MAX_PARSED_FACTOR * input.shared_bytes());
        let commands = input.shared_bytes().max(in_flight + transaction.queued_bytes());
        // An idle decoder keeps a little memory, which is no reason to close its connection.
        let unparsed = if input.unparsed.is_empty() {
            0
        } else {
            input.allocated_bytes() + self.decoder.allocated_bytes()
        };
        if let Some(account) = &mut pipeline.sink.account {
            account.request_bytes = unparsed + commands + dispatch.state_bytes() + client.name_bytes();
        }
        if client.is_tracking() {
            dispatch.host.context().clients.charge_tracking();
        }
        let is_listening = || client.is_subscribed() && unparsed == 0 && !transaction.is_open();
        let waits_for_node = !pipeline.has_output() && (pipeline.in_flight() > 0 || is_listening());
        let is_awaited = account::update(&mut pipeline) >= NEGLIGIBLE_BYTES && !waits_for_node;
        let is_stalled = self.progress.is_stalled(cx, is_awaited, self.received_bytes + pipeline.sent());
        client.is_stalled.store(is_stalled, Ordering::Relaxed);
    }

    /// Lowers the limit on unsent replies to the budget's room. Returns true if that holds back commands, so
    /// that a client that is still sending needs its input buffered.
    fn limit_replies(&mut self, unsent: usize) -> bool {
        let mut limit = self.reply_limit;
        if limit > REPLY_BYTES {
            let affordable = unsent + self.worker.node.context.clients.memory().room_bytes().min(REPLY_BYTES);
            limit = affordable.max(self.input.unparsed.len()).clamp(REPLY_BYTES, limit);
        }
        self.dispatch.max_reply_bytes = limit;
        (limit..self.reply_limit).contains(&unsent)
    }

    fn take_turn(&mut self, cx: &mut Context<'_>) -> Poll<CloseReason> {
        let all_replies_sent = self.pipeline.borrow_mut().begin_poll(cx.waker());
        if all_replies_sent && self.input.unparsed.is_empty() {
            self.dispatch.on_all_replies_sent();
        }
        if self.received_bytes > 0 {
            self.departure.consider(&self.worker, &self.dispatch);
        }
        for _ in 0..READS_PER_TURN {
            let stopped = self.run_commands();
            let flushed = match self.pipeline.borrow_mut().poll_send(cx, &self.dispatch.host.context().stats)
            {
                Poll::Ready(Err(_)) => return Poll::Ready(CloseReason::Broken),
                flushed => flushed.is_ready(),
            };
            let unsent = self.pipeline.borrow().reply_bytes();
            self.dispatch.host.note_unsent(unsent);
            if !flushed {
                self.dispatch.host.mark_active();
                if !self.wait_for_reader(cx, unsent) {
                    return Poll::Ready(CloseReason::TooSlow);
                }
            }
            if flushed && std::mem::replace(&mut self.reply_limit, REPLY_BYTES) > REPLY_BYTES {
                self.pipeline.borrow_mut().encode_more(0);
            }
            let buffers_input = self.limit_replies(unsent);
            if self.has_published_enough() {
                break;
            }
            let accepts_more = self.dispatch.accepts_more();
            if stopped && accepts_more {
                continue; // the flush made room, and buffered input will not trigger a wakeup
            }
            if self.dispatch.host.is_draining() && self.reading_ended.is_none() {
                self.reading_ended = Some(CloseReason::Done);
            }
            if let Some(end) = self.reading_ended {
                let answered = flushed && self.pipeline.borrow().is_empty() && !self.dispatch.has_deferred();
                return if answered { Poll::Ready(end) } else { Poll::Pending };
            }
            // A blocked command may wait forever, and only reading detects a disconnect. A client that has
            // merely stopped sending still gets the earlier replies.
            let watches_for_close = self.dispatch.is_blocked()
                && self.pipeline.borrow().in_flight() <= 1
                && self.input.unparsed.len() < LONG_REQUEST_BYTES;
            // A client usually sends nothing until a lone read is answered, so keep waiting for input and let
            // the worker send the reply.
            let awaits_input = !stopped && (accepts_more || self.dispatch.is_exclusive());
            if !awaits_input && !watches_for_close && !buffers_input {
                if !self.dispatch.refuses_more() {
                    return Poll::Pending; // woken by the pipeline, or by the stream if it is not flushed
                }
                if !stopped {
                    ready!(self.read_refused(cx));
                }
                continue;
            }
            if self.departure.is_planned() {
                let needs_client = !flushed || self.input.unparsed.len() >= LONG_REQUEST_BYTES;
                if let Some(to) = ready!(self.departure.poll(cx, &self.dispatch, needs_client)) {
                    return Poll::Ready(CloseReason::Moves(to));
                }
            }
            let read = self.poll_read(cx);
            if matches!(read, Poll::Ready(Ok(0) | Err(_)))
                && let count @ 1.. = { self.pipeline.borrow().in_flight() }
            {
                self.worker.on_closed(self.client.id, count == 1);
            }
            match read {
                Poll::Pending => {
                    // Only this task can release the input's memory once its commands are answered.
                    if awaits_input && flushed && self.input.shared_bytes() == 0 {
                        self.pipeline.borrow_mut().await_input();
                    }
                    return Poll::Pending;
                }
                Poll::Ready(Ok(0)) if watches_for_close => return Poll::Ready(CloseReason::Broken),
                Poll::Ready(Ok(0)) => self.reading_ended = Some(CloseReason::Done),
                Poll::Ready(Ok(_)) => {}
                Poll::Ready(Err(_)) => return Poll::Ready(CloseReason::Broken),
            }
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    /// A refusal for overload covers the commands that are still in the socket.
    #[cold]
    fn read_refused(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        match self.poll_read(cx) {
            Poll::Pending if !self.input.unparsed.is_empty() || !self.decoder.is_between_requests() => {
                return Poll::Pending;
            }
            Poll::Pending => self.pipeline.borrow_mut().stop_refusing(),
            Poll::Ready(Ok(1..)) => {}
            Poll::Ready(_) => self.reading_ended = Some(CloseReason::Done),
        }
        Poll::Ready(())
    }

    /// Applies backpressure to a client with many unsent replies. Many clients send a whole pipeline before
    /// reading, which would deadlock, so the limit is raised once for a client that reads nothing. Returns
    /// false if it still reads nothing.
    fn wait_for_reader(&mut self, cx: &mut Context<'_>, unsent: usize) -> bool {
        let limit = self.reply_limit;
        if unsent < limit {
            self.stall_timer = None;
            return true;
        }
        let is_last_chance = limit > REPLY_BYTES;
        let timeout = if is_last_chance { STALL_TIMEOUT } else { SEND_BLOCKED_AFTER };
        let sent = self.pipeline.borrow().sent();
        let (before, timer) = self.stall_timer.get_or_insert_with(|| (sent, Box::pin(sleep(timeout))));
        if sent > *before {
            *before = sent;
            timer.as_mut().reset(Instant::now() + timeout);
        }
        if timer.as_mut().poll(cx).is_pending() {
            return true;
        }
        self.stall_timer = None;
        if !is_last_chance {
            self.reply_limit = unsent + self.output_limit;
            self.pipeline.borrow_mut().encode_more(unsent + self.output_limit);
        }
        !is_last_chance
    }

    /// Runs the buffered commands up to the in-flight limits. Returns true if a limit stopped it, so that
    /// more may remain.
    fn run_commands(&mut self) -> bool {
        if self.input.unparsed.is_empty() && !self.dispatch.has_deferred() {
            return false;
        }
        if self.reading_ended.is_some_and(|end| end == CloseReason::Protocol) {
            return false;
        }
        if self.received_bytes == self.input.unparsed.len() as u64
            && let Some(error) = client_port_error(&self.input.unparsed, &self.worker.node.context.config)
        {
            let style = ReplyStyle { protocol: self.client.protocol(), silent: false };
            self.pipeline.borrow_mut().ready(style, Value::error(error));
            self.input.unparsed.clear();
            self.reading_ended = Some(CloseReason::Protocol);
        }
        self.dispatch.host.note_input(self.input.unparsed.len());
        let mut stopped = false;
        while !stopped && (self.dispatch.has_deferred() || !self.input.unparsed.is_empty()) {
            match self.dispatch.run_next(&mut self.decoder, &mut self.input.unparsed, &*self.worker) {
                Progress::Ran => {
                    self.input.on_command();
                    stopped = self.has_published_enough();
                }
                Progress::NeedsInput => break,
                Progress::Stopped => stopped = true,
                Progress::Malformed => {
                    self.input.unparsed.clear();
                    self.reading_ended = Some(CloseReason::Protocol);
                    break;
                }
            }
        }
        if self.dispatch.is_closing() {
            self.input.unparsed.clear();
            self.reading_ended.get_or_insert(CloseReason::Done);
        }
        self.input.are_commands_kept = self.dispatch.transaction().is_open() || self.dispatch.is_blocked();
        self.input.shrink();
        self.dispatch.end_turn();
        if !self.input.unparsed.is_empty() {
            self.dispatch.host.mark_active();
        }
        self.dispatch.host.note_input(self.input.unparsed.len());
        stopped
    }

    /// Reads through the worker's scratch buffer into an allocation of exactly the right size. Idle
    /// connections then hold little, commands in flight hold no more than they need, and reads avoid fresh
    /// memory from the system, which costs more than the copy.
    fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<std::io::Result<usize>> {
        let count = if self.input.unparsed.len() < LONG_REQUEST_BYTES {
            let mut scratch = self.dispatch.host.scratch();
            let mut buf = ReadBuf::new(&mut scratch);
            ready!(self.client.transfer(|| Pin::new(&mut self.socket).poll_read(cx, &mut buf)))?;
            self.input.append(buf.filled());
            buf.filled().len()
        } else {
            self.input.reserve();
            let read = pin!(self.socket.read_buf(&mut self.input.unparsed));
            ready!(self.client.transfer(|| read.poll(cx)))?
        };
        self.dispatch.host.context().stats.client_bytes_in.add(count as u64);
        self.received_bytes += count as u64;
        Poll::Ready(Ok(count))
    }
}
