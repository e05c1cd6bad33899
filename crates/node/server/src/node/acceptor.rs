//! Accepts connections and passes them to the workers.
//!
//! Clients' TLS handshakes run here, so that a burst of them does not delay the workers.

use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::pin::pin;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use consort_config::Config;
use consort_config::tls::{Mode, Port};
use consort_process::clock::monotonic_ms;
use consort_process::preauth::PreAuthLimiter;
use consort_resp::known_error;
use consort_state::clients::session::Session;
use consort_state::diagnostics::status;
use consort_state::users::INTERNAL_USER;
use consort_state::{Context, Shared};
use consort_tls::Detached;
use tokio::net::{TcpListener, TcpStream, UnixStream};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use crate::client::host::TOO_MANY_CLIENTS;
use crate::client::sentinel_port;
use crate::node::Setup;
use crate::node::listeners::{ClientListeners, Incoming};
use crate::node::workers::Workers;
use crate::worker::inbox::Accepted;

/// Accepting fails when file descriptors run out, for example.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);
const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
const SAMPLES_PER_SWEEP: u32 = 10;
static TLS_REQUIRED: LazyLock<String> = LazyLock::new(|| format!("-{}\r\n", known_error::TLS_REQUIRED));
static REJECTION: LazyLock<String> = LazyLock::new(|| format!("-{TOO_MANY_CLIENTS}\r\n"));
const REJECTION_TIMEOUT: Duration = Duration::from_secs(2);

/// Clients know this error by its first words.
const PROTECTED: &[u8] = b"-DENIED Redis is running in protected mode: the default user has no password, so \
    only connections from loopback addresses are accepted. Set password_file (or requirepass), or restart with \
    the setting protected_mode (or protected-mode) as no to serve anyone\r\n";
const SENTINEL_PROTECTED: &[u8] = b"-DENIED Redis is running in protected mode: the Sentinel port has no \
    password, so only connections from loopback addresses are accepted. Set sentinel.password, or restart with \
    the setting protected_mode as no to serve anyone\r\n";
const PASSWORD_UNKNOWN: &[u8] =
    b"-CLUSTERDOWN this node is starting, and does not know yet whether the cluster has a password\r\n";
/// Both addresses of a connection over a Unix socket.
const UNIX: SocketAddr = SocketAddr::V4(SocketAddrV4::new(Ipv4Addr::LOCALHOST, 0));

pub async fn accept(
    node: &Shared,
    workers: &mut Workers,
    clients: &ClientListeners,
    peers: &TcpListener,
    mut setup: Option<Setup>,
    on_ready: impl FnOnce(),
) {
    let mut on_ready = Some(on_ready);
    let mut preauth = PreAuthLimiter::default();
    let mut handshakes = JoinSet::new();
    let mut was_failing = false;
    loop {
        if let Some(on_ready) = on_ready.take_if(|_| setup.is_none()) {
            on_ready();
        }
        let accepted = tokio::select! {
            own = async { setup.as_mut()?.recv().await }, if on_ready.is_some() => {
                match own {
                    Some(own) => own_client(&node.context, own).into_iter().for_each(|it| workers.assign(it)),
                    None => setup = None,
                }
                continue;
            }
            accepted = clients.accept(), if on_ready.is_none() => accepted.map(|incoming| {
                let is_plain = incoming.is_plain;
                let Some((socket, session)) = register(&node.context, Port::Client, incoming) else { return };
                if !is_plain {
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

fn own_client(Context { clients, users, .. }: &Context, socket: UnixStream) -> Option<Accepted> {
    let stream = consort_tls::from_unix(socket).and_then(Detached::plain).ok()?;
    let mut session = clients.registry().register(UNIX, UNIX, users);
    session.become_user(&INTERNAL_USER.into(), users.find(INTERNAL_USER)?, users.internal_password());
    Some(Accepted::Client(stream, Box::new(session), None))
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
                    let is_plain = context.config.tls.mode(Port::Sentinel) == Mode::Off;
                    let incoming = Incoming { socket: stream, peer: Some(peer), is_plain };
                    let (socket, session) = register(&context, Port::Sentinel, incoming)?;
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

/// Returns the new client's session, unless it is rejected or has disconnected.
fn register(context: &Context, port: Port, incoming: Incoming) -> Option<(TcpStream, Session)> {
    context.stats.connections_received.add(1);
    let (socket, peer) = (&incoming.socket, incoming.peer.unwrap_or(UNIX));
    let local = incoming
        .peer
        .map_or(Ok(UNIX), |_| socket.set_nodelay(true).and_then(|()| socket.local_addr()))
        .inspect_err(|error| tracing::debug!(%error, "client disconnected before it was served"));
    let registry = context.clients.registry();
    let is_full = registry.is_full(context.settings.max_clients.get());
    let mut session = registry.register(peer, local.ok()?, &context.users);
    let has_certificate = !incoming.is_plain && context.config.tls.authenticates_clients(port);
    session.needs_password = context.config.is_protected_from(peer.ip()) && !has_certificate;
    if let Some(denial) = denial(context, port, &session) {
        reject(context, port, incoming, denial);
        return None;
    }
    if is_full && !(registry.add_extra(&mut session) && matches!(port, Port::Client)) {
        reject(context, port, incoming, REJECTION.as_bytes());
        return None;
    }
    if let (None, Some(path)) = (incoming.peer, &context.config.listen_unix) {
        session.client.unix_path.get_or_init(|| path.display().to_string());
    }
    Some((incoming.socket, session))
}

/// Why protected mode refuses a new connection, if it does.
fn denial(context: &Context, port: Port, session: &Session) -> Option<&'static [u8]> {
    match port {
        _ if !session.needs_password => None,
        Port::Sentinel => (!context.config.sentinel.password.is_set()).then_some(SENTINEL_PROTECTED),
        _ if !session.authenticated => None,
        _ => Some(if context.users.is_known() { PROTECTED } else { PASSWORD_UNKNOWN }),
    }
}

/// Tells a client why it is closed. With TLS that holds a descriptor, so only a few are told at once.
fn reject(context: &Context, port: Port, Incoming { socket, is_plain, .. }: Incoming, reason: &'static [u8]) {
    static REJECTIONS: Semaphore = Semaphore::const_new(8);
    context.stats.connections_rejected.add(1);
    let config = context.config.clone();
    if is_plain {
        let _ = consort_tls::Stream::from(socket).writer.write_now(reason);
    } else if let Ok(permit) = REJECTIONS.try_acquire() {
        tokio::spawn(tokio::time::timeout(REJECTION_TIMEOUT, async move {
            let _permit = permit;
            if let Some(Ok(stream)) =
                config.tls.accept(port, socket, TLS_REQUIRED.as_bytes()).await.map(Detached::attach)
            {
                consort_tls::refuse(stream, reason).await;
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
