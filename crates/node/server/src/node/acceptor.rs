//! Accepts connections and passes them to the workers.
//!
//! Clients' TLS handshakes run here, so that a burst of them does not delay the workers.

use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use consort_config::tls::{Mode, Port};
use consort_config::{Address, Config};
use consort_process::clock::monotonic_ms;
use consort_process::preauth::PreAuthLimiter;
use consort_resp::known_error;
use consort_state::clients::session::Session;
use consort_state::diagnostics::status;
use consort_state::{Context, Shared};
use consort_tls::Detached;
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use crate::client::host::TOO_MANY_CLIENTS;
use crate::client::sentinel_port;
use crate::node::workers::Workers;
use crate::worker::inbox::Accepted;

const BACKLOG: u32 = 1024;
/// Accepting fails when file descriptors run out, for example.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);
const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
const SAMPLES_PER_SWEEP: u32 = 10;
static TLS_REQUIRED: LazyLock<String> = LazyLock::new(|| format!("-{}\r\n", known_error::TLS_REQUIRED));
static REJECTION: LazyLock<String> = LazyLock::new(|| format!("-{TOO_MANY_CLIENTS}\r\n"));
const REJECTION_TIMEOUT: Duration = Duration::from_secs(2);

/// `setting` names the address in error messages.
pub async fn listen(address: &Address, setting: &str) -> Result<TcpListener, String> {
    let describe = |error: io::Error| format!("cannot listen at {address} ({setting}): {error}");
    let resolved = tokio::net::lookup_host((address.host.as_str(), address.port)).await.map_err(describe)?;
    let mut last_error = io::Error::new(io::ErrorKind::NotFound, "the name has no address");
    for address in resolved {
        match listen_at(address) {
            Ok(listener) => return Ok(listener),
            Err(error) => last_error = error,
        }
    }
    Err(describe(last_error))
}

fn listen_at(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

pub async fn accept(node: &Shared, workers: &mut Workers, clients: &TcpListener, peers: &TcpListener) {
    let mut preauth = PreAuthLimiter::default();
    let mut handshakes = JoinSet::new();
    let mut was_failing = false;
    loop {
        let accepted = tokio::select! {
            accepted = clients.accept() => accepted.map(|(socket, peer)| {
                let Some((socket, session)) = register(&node.context, Port::Client, socket, peer) else { return };
                if node.context.config.tls.mode(Port::Client) != Mode::Off {
                    handshakes.spawn(handshake(node.context.config.clone(), Port::Client, socket, session));
                } else if let Ok(stream) = Detached::plain(socket) {
                    workers.assign(Accepted::Client(stream, Box::new(session), None));
                }
            }),
            Some(finished) = handshakes.join_next() => {
                if let Ok(Some((stream, session))) = finished {
                    workers.assign(Accepted::Client(stream, Box::new(session), None));
                }
                continue;
            }
            accepted = peers.accept() => accepted.map(|(stream, _)| {
                let Some(permit) = preauth.admit() else { return };
                match stream.into_std() {
                    Ok(stream) => workers.assign(Accepted::Peer(stream, permit)),
                    Err(error) => tracing::warn!(%error, "lost a peer connection while accepting it"),
                }
            }),
        };
        let is_new = !std::mem::replace(&mut was_failing, accepted.is_err());
        if let Err(error) = accepted {
            if is_new {
                tracing::warn!(%error, "cannot accept connections; retrying");
            }
            tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
        }
    }
}

/// The connection already counts as a client, so `limits.max_clients` bounds the pending handshakes.
async fn handshake(
    config: Arc<Config>,
    port: Port,
    socket: TcpStream,
    session: Session,
) -> Option<(Detached, Session)> {
    let client = session.client.clone();
    let accepting = pin!(config.tls.accept(port, socket, TLS_REQUIRED.as_bytes()));
    tokio::select! {
        stream = client.buffers.measure_future(accepting) => Some((stream?, session)),
        () = client.killed() => None,
    }
}

/// Serves the Sentinel port, if there is one, until cancelled. It needs no worker.
pub async fn accept_sentinel_clients(node: &Shared, listener: Option<TcpListener>) {
    let Some(listener) = listener else { return };
    let mut connections = JoinSet::new();
    loop {
        match listener.accept().await {
            Ok((stream, peer)) => {
                let context = node.context.clone();
                connections.spawn(async move {
                    let (socket, session) = register(&context, Port::Sentinel, stream, peer)?;
                    let (stream, session) =
                        handshake(context.config.clone(), Port::Sentinel, socket, session).await?;
                    sentinel_port::serve(context, stream.attach().ok()?, session).await;
                    Some(())
                });
            }
            Err(_) => tokio::time::sleep(ACCEPT_RETRY_DELAY).await,
        }
        while connections.try_join_next().is_some() {}
    }
}

/// Returns the new client's session, unless there are too many clients or it has disconnected.
fn register(
    context: &Context,
    port: Port,
    stream: TcpStream,
    peer: SocketAddr,
) -> Option<(TcpStream, Session)> {
    context.stats.connections_received.add(1);
    let registry = context.clients.registry();
    let is_full = registry.is_full(context.settings.max_clients.get());
    let local = stream
        .set_nodelay(true)
        .and_then(|()| stream.local_addr())
        .inspect_err(|error| tracing::debug!(%error, "client disconnected before it was served"));
    let mut session = registry.register(peer, local.ok()?, &context.users);
    if is_full && !(registry.add_extra(&mut session) && matches!(port, Port::Client)) {
        context.stats.connections_rejected.add(1);
        reject(context.config.clone(), port, stream);
        return None;
    }
    Some((stream, session))
}

/// Tells a client that there are too many. With TLS that holds a descriptor, so only a few are told at once.
fn reject(config: Arc<Config>, port: Port, socket: TcpStream) {
    static REJECTIONS: Semaphore = Semaphore::const_new(8);
    if config.tls.mode(port) == Mode::Off {
        let _ = consort_tls::Stream::from(socket).writer.write_now(REJECTION.as_bytes());
    } else if let Ok(permit) = REJECTIONS.try_acquire() {
        tokio::spawn(tokio::time::timeout(REJECTION_TIMEOUT, async move {
            let _permit = permit;
            if let Some(Ok(stream)) =
                config.tls.accept(port, socket, TLS_REQUIRED.as_bytes()).await.map(Detached::attach)
            {
                consort_tls::refuse(stream, REJECTION.as_bytes()).await;
            }
        }));
    }
}

const SAMPLES_PER_AVAILABILITY_CHECK: u32 = 5;
const ALARM_INTERVAL: Duration = Duration::from_millis(500);

/// Runs until cancelled.
pub async fn run_housekeeping(node: &Shared) {
    super::disk_probe::start(&node.context);
    let defrag = node.context.jobs.defrag().run(&node.context.settings);
    tokio::join!(sample_and_sweep(node), follow_alarms(&node.context), defrag);
}

async fn follow_alarms(context: &Context) {
    let mut log = status::AlarmLog::default();
    loop {
        let began = std::time::Instant::now();
        log.sample(context);
        // With thousands of groups, a sample takes long.
        tokio::time::sleep((began.elapsed() * 50).clamp(ALARM_INTERVAL, 10 * ALARM_INTERVAL)).await;
    }
}

/// Samples the counters and closes idle connections.
async fn sample_and_sweep(node: &Shared) {
    let mut ticks = tokio::time::interval(SAMPLE_INTERVAL);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut lag_version = 0;
    for count in 0u32.. {
        ticks.tick().await;
        let now_ms = monotonic_ms();
        node.context.stats.sample(now_ms);
        node.context.memory.sample(now_ms);
        node.context.check_client_memory();
        let sampled = std::mem::replace(&mut lag_version, node.context.cluster.state().lag_version);
        if sampled != lag_version || node.context.diagnostics.lag().has_lag() {
            node.context.diagnostics.lag().sample(node.context.cluster.state().statuses(), now_ms);
        }
        if count % SAMPLES_PER_AVAILABILITY_CHECK == 0 {
            let (context, state) = (&node.context, node.context.cluster.state());
            context.diagnostics.health().sample(context.diagnostics.traffic());
            let observed = status::observe(context, &state);
            context.diagnostics.health().follow(&observed);
            context.diagnostics.availability().sample(&state, &observed, now_ms);
            for text in context.diagnostics.availability().found_at(now_ms) {
                context
                    .diagnostics
                    .audit()
                    .record(&state, consort_state::diagnostics::audit::Event::of_node("availability", text));
            }
            context.diagnostics.audit().flush();
        }
        if count % SAMPLES_PER_SWEEP == 0 {
            node.context.diagnostics.load().end_period(&node.context, now_ms);
            let Context { diagnostics, cluster, .. } = &node.context;
            diagnostics.history().sample(diagnostics.traffic(), diagnostics.lag(), &cluster.state(), now_ms);
        }
        let timeout_ms = node.context.settings.idle_timeout_ms.get();
        if timeout_ms > 0 && count % SAMPLES_PER_SWEEP == 0 {
            let all = node.context.clients.registry().all();
            all.iter().filter(|client| client.is_idle(now_ms, timeout_ms)).for_each(|client| client.kill());
        }
    }
}
