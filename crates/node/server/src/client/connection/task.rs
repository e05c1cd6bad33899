//! The life of a connection on one worker: its start, its move to another worker, and its end.

use std::cell::RefCell;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use consort_resp::{Limits, RequestDecoder, Value};
use consort_session::dispatch::REPLY_BYTES;
use consort_session::replies::ReplyStyle;
use consort_state::clients::Client;
use consort_state::clients::session::Session;
use consort_tls::{Detached, ReadHalf, Stream};
use tokio::io::AsyncReadExt;
use tokio::time::sleep;

use super::{CloseReason, Connection};
use crate::client::departure::Departure;
use crate::client::host::{ServerHost, TOO_MANY_CLIENTS};
use crate::client::input::Input;
use crate::client::intake::Intake;
use crate::client::stall::StallTimer;
use crate::ops::catalogue::wait_for_catalogue;
use crate::ops::export;
use crate::polled::Polled;
use crate::worker::Worker;
use crate::worker::account::{self, Account};
use crate::worker::inbox::{Accepted, Delivery, MovedConnection};
use crate::worker::replies::{SendReplies, SharedPipeline};

/// How long a client may take to close after a protocol error, and how much it may still send.
const LINGER: Duration = Duration::from_millis(500);
const LINGER_BYTES: usize = 1 << 20;
/// The time for the first command beyond `maxclients`. `consort ctl` may first wait 3 s for another node.
const OPERATOR_TIMEOUT: Duration = Duration::from_secs(4);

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

/// What a connection's task shares with long scripts.
struct Served {
    /// `None` once it has moved.
    connection: RefCell<Option<(Connection, ConnectionGuard)>>,
    first_worker: usize,
    /// Of the placement that the connection has seen on its last worker.
    epoch: Option<u64>,
}

/// Spawns the connection's task. A long script can answer the connection before that task first runs.
pub fn start(
    worker: Rc<Worker>,
    stream: Detached,
    mut session: Session,
    pipeline: SharedPipeline,
    moved: Option<MovedConnection>,
) {
    let client = session.client.clone();
    let guard = ConnectionGuard { worker, client: client.id, pipeline, has_moved: false };
    let stream = match stream.attach() {
        Ok(stream) => stream,
        Err(error) => return tracing::warn!(client = client.id, %error, "cannot serve a connection"),
    };
    client.is_plain.store(!stream.is_tls(), Ordering::Relaxed);
    let epoch = moved.as_ref().map(|moved| moved.dispatch.epoch);
    let first_worker = moved.as_ref().map_or(guard.worker.index, |moved| moved.first_worker);
    if moved.is_none()
        && guard.worker.node.context.config.tls.certificate_login
        && let Some(name) = stream.certificate().and_then(|certificate| certificate.common_name.clone())
    {
        session.present_certificate(name.into(), &guard.worker.node.context.users);
    }
    let unproven = session.must_be_operator.then(|| {
        tokio::task::spawn_local(reject_later(guard.worker.clone(), client.clone(), guard.pipeline.clone()))
    });
    let (worker, connection) =
        (guard.worker.clone(), open(&guard.worker, stream, session, &guard.pipeline, moved));
    let served = Rc::new(Served { connection: RefCell::new(Some((connection, guard))), first_worker, epoch });
    worker.polled_clients.insert(Rc::<Served>::downgrade(&served));
    tokio::task::spawn_local(async move {
        if epoch.is_none() {
            wait_for_catalogue(&worker).await;
            // A starting node has only now learned the cluster's limits.
            if let Some((connection, _)) = &mut *served.connection.borrow_mut() {
                let settings = &worker.node.context.settings;
                let bulk_bytes = settings.bulk_bytes.get() as usize;
                connection.decoder.set_limits(Limits { bulk_bytes, ..*connection.decoder.limits() });
                connection.output_limit = settings.output_buffer_bytes.get() as usize;
            }
        }
        // The workers learn of a placement one after another.
        while Some(worker.placement().epoch) < epoch {
            sleep(Duration::from_millis(1)).await;
        }
        run(&worker, &served, client).await;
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
    moved: Option<MovedConnection>,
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
        Some(MovedConnection { dispatch, decoder, unparsed, keepalive_seconds, output_limit, .. }) => {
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
        intake: Intake::default(),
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
        has_left: false,
    }
}

async fn run(worker: &Rc<Worker>, served: &Served, client: Arc<Client>) {
    let mut killed = pin!(client.killed());
    let reason = loop {
        let reason = std::future::poll_fn(|cx| match &mut *served.connection.borrow_mut() {
            Some((connection, _)) => connection.poll(cx, killed.as_mut()),
            None => Poll::Ready(CloseReason::Done),
        })
        .await;
        let CloseReason::Moves(to) = reason else { break reason };
        if !served.move_to(to) {
            tokio::task::yield_now().await;
        }
    };
    let Some((mut connection, guard)) = served.connection.take() else { return };
    let (pipeline, context) = (&guard.pipeline, &worker.node.context);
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
        CloseReason::Broken | CloseReason::Moves(_) => {}
        CloseReason::Killed => connection.withdraw(),
        CloseReason::TooSlow => {
            connection.withdraw();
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

impl Served {
    /// Returns false if messages for the connection are on their way here.
    fn move_to(&self, to: usize) -> bool {
        let mut slot = self.connection.borrow_mut();
        let Some(client) = slot.as_ref().map(|(connection, _)| connection.client.clone()) else {
            return true;
        };
        // The lock keeps later messages behind the connection in the new worker's inbox.
        let mut deliveries = client.deliveries.lock();
        let Some((connection, mut guard)) = slot.take_if(|_| deliveries.pending == 0) else { return false };
        deliveries.worker = to;
        guard.has_moved = connection.hand_over(to, self.first_worker).is_ok();
        // The guard may end the client's tracking, whose lock comes first.
        drop(deliveries);
        true
    }
}

impl Polled for Served {
    /// Reads nothing from the script's own connection, or from those that wait for an earlier reply.
    fn poll_now(&self, may_answer: bool) {
        let Ok(mut slot) = self.connection.try_borrow_mut() else { return };
        let Some((connection, ConnectionGuard { worker, .. })) = &mut *slot else { return };
        if may_answer {
            // A reply from just before the script may be unsent, as on a socket not yet known to be writable.
            connection.pipeline.borrow_mut().send_now(&connection.dispatch.host.context().stats);
        }
        let has_ended = connection.reading_ended.is_some();
        let may_return = worker.index != self.first_worker
            && Some(worker.placement().epoch) >= self.epoch
            && !connection.dispatch.host.has_backup()
            && connection.dispatch.may_suspend();
        let mut has_commands = || {
            connection.dispatch.accepts_more()
                && (connection.read_now() || connection.dispatch.has_deferred())
        };
        if has_ended || !(may_return || (may_answer && has_commands())) {
            return;
        }
        connection.pipeline.borrow().wake();
        drop(slot);
        if may_return {
            self.move_to(self.first_worker);
        }
        if let Some((connection, _)) = self.connection.borrow_mut().as_mut().filter(|_| may_answer) {
            connection.run_commands();
            connection.pipeline.borrow_mut().send_now(&connection.dispatch.host.context().stats);
            // The task has been woken, and polls the timers again.
            connection.report_memory(&mut Context::from_waker(Waker::noop()));
        }
    }
}

impl Connection {
    /// Returns whether there is input.
    fn read_now(&mut self) -> bool {
        let (memory, mut scratch) = (self.worker.node.context.clients.memory(), self.dispatch.host.scratch());
        if !self.intake.try_admit(self.input.unparsed.len(), memory) {
            return true;
        }
        let length = scratch.len().min(self.intake.max_read_bytes(memory));
        let count = self.socket.read_now(&mut scratch[..length], &mut self.input.unparsed);
        self.dispatch.host.context().stats.client_bytes_in.add(count as u64);
        !self.input.unparsed.is_empty()
    }

    /// Frees the commands that still wait. Nobody would learn of their outcome.
    fn withdraw(&self) {
        if self.pipeline.borrow().in_flight() > 0 {
            self.dispatch.withdraw_transactions();
            self.worker.withdraw(self.client.id);
        }
    }

    /// Passes the connection to another worker.
    fn hand_over(self, to: usize, first_worker: usize) -> std::io::Result<()> {
        let writer = self.pipeline.borrow_mut().sink.socket.take().ok_or(std::io::ErrorKind::NotConnected)?;
        let stream = Stream { reader: self.socket, writer }.detach()?;
        // From now on, only the other worker reports the client's memory.
        self.pipeline.borrow_mut().sink.account = None;
        let (host, dispatch) = self.dispatch.suspend();
        let Connection { decoder, keepalive_seconds, output_limit, .. } = self;
        let moved = MovedConnection {
            dispatch,
            decoder,
            unparsed: self.input.unparsed,
            keepalive_seconds,
            output_limit,
            first_worker,
        };
        self.worker.node.context.stats.connections_moved.add(1);
        let accepted = Accepted::Client(stream, Box::new(host.into_session()), Some(Box::new(moved)));
        self.worker.bus.inboxes[to].push(Delivery::Connection(accepted));
        Ok(())
    }
}
