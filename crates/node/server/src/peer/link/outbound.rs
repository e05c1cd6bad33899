//! The dialing side of a link: connects, reconnects and writes the queued frames.

use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::BytesMut;
use consort_cluster::health::describe_route;
use consort_config::Address;
use consort_link::route::{Route, trial_pause};
use consort_process::clock::monotonic;
use consort_process::random;
use consort_process::stats::Stats;
use consort_state::cluster_view::names::node_name;
use consort_state::or_fail;
use consort_tls::{Stream, WriteHalf};
use tokio::io::AsyncWriteExt;

use super::inbound::read_frames;
use super::route_watch::{confirm_loss, until_rerouted};
use super::{HANDSHAKE_TIMEOUT, Link, folder_check, hexadecimal, open, recycle, route};
use crate::peer::frame::piece_header;
use crate::peer::handshake::{Hello, Rejection};
use crate::peer::{Sink, handshake};

const NARROW_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Keeps a task running for every link, including those added later.
pub async fn run_links<S: Sink>(sink: Rc<S>) {
    if !folder_check::ask_peers(&*sink).await {
        return;
    }
    loop {
        for link in sink.peers().links() {
            if !link.started.swap(true, Ordering::AcqRel) {
                tokio::task::spawn_local(or_fail(sink.node().clone(), run_link(sink.clone(), link)));
            }
        }
        sink.peers().changed.notified().await;
    }
}

/// Keeps a peer connected for as long as it is a member and the node runs.
async fn run_link<S: Sink>(sink: Rc<S>, link: Arc<Link>) {
    let node = sink.node();
    let mut last_reason = String::new();
    link.selector.lock().on_heard(node.clock.time());
    for attempt in 0.. {
        if link.closed.load(Ordering::Acquire) {
            return;
        }
        let route = link.selector.lock().on_dial(node.clock.time());
        let may_stop = route != Route::Reverse;
        let connecting = async {
            let connected = match route {
                Route::Direct => connect(&*sink, &link, attempt, false).await,
                _ => route::connect_indirectly(&*sink, &link, route, false).await,
            };
            link.has_answered.fetch_or(!matches!(connected, Err(Rejection::Network(_))), Ordering::AcqRel);
            let (mut stream, hello) = connected?;
            link.selector.lock().on_handshake(node.clock.time());
            folder_check::dial(node, &mut stream, &hello, may_stop).await.map(|()| (stream, hello))
        };
        let checked = tokio::select! {
            biased;
            () = until_rerouted(&sink, &link) => None,
            checked = connecting => Some(checked),
        };
        let Some(checked) = checked else {
            tracing::info!(peer = link.name, "abandoned an attempt to connect");
            continue;
        };
        match checked {
            Ok((stream, hello)) => {
                last_reason.clear();
                node.context.stats.peer_connects.add(1);
                let hop = if let Route::Via(relay) = route { relay } else { link.id };
                *link.hop_fault.write() = node.context.cluster.link_faults().for_peer(hop);
                link.selector.lock().on_connected(node.clock.time());
                node.context.cluster.set_route(link.id, route);
                link.reset();
                link.connected.store(true, Ordering::Release);
                node.context.cluster.set_alive(link.id, true);
                tracing::info!(peer = link.name, id = %hexadecimal(link.id), encrypted = stream.is_tls(), "connected");
                node.context.diagnostics.health().rejections.lock().remove(&link.id);
                let state = node.context.cluster.state();
                if let Some(text) = describe_route([state.myself, link.id], route, |id| node_name(&state, id))
                {
                    tracing::warn!("{text}");
                }
                // Later it could wait behind seconds of data.
                link.push_now(&super::ping::Frame::AckRequest.encode());
                let (reader, writer) = stream.into_split();
                let mut is_rerouted = false;
                let error = tokio::select! {
                    biased;
                    error = send(writer, &link, &node.context.stats) => error,
                    error = read_frames(&sink, reader, None, Rc::new(hello.clone()), hop) => error,
                    error = folder_check::superseded(node, &link, &hello) => error,
                    () = until_rerouted(&sink, &link) => {
                        is_rerouted = true;
                        io::Error::other("the link changes its route")
                    }
                };
                link.connected.store(false, Ordering::Release);
                sink.on_peer_lost(link.id);
                tracing::info!(peer = link.name, %error, "connection lost");
                // The peer has just answered a probe, so clients are not told that it is down.
                if is_rerouted {
                    continue;
                }
            }
            Err(Rejection::WeAreWiped(denial)) if may_stop => {
                node.fail_rejected(&format!("node '{}'", link.name), &denial);
            }
            Err(rejection) => {
                let reason = rejection.to_string();
                if reason != last_reason {
                    tracing::warn!(peer = link.name, reason, "cannot connect to peer");
                    last_reason = reason;
                }
            }
        }
        if node.context.cluster.state().connected.contains(&link.id) {
            confirm_loss(&sink, &link);
            node.context.cluster.set_alive(link.id, false);
        }
        let pause = link.selector.lock().on_closed(node.clock.time());
        _ = tokio::time::timeout(pause, link.replaced.notified()).await;
    }
}

pub(super) async fn connect(
    sink: &impl Sink,
    link: &Link,
    attempt: usize,
    probe_only: bool,
) -> Result<(Stream, Hello), Rejection> {
    // An injected cut drops the frames of a connection, and a probe has none.
    if probe_only && link.fault.is_cut() {
        return Err(Rejection::Network("the link is cut".into()));
    }
    let address =
        link.address(attempt).ok_or_else(|| Rejection::Network("the peer's address is unknown".into()))?;
    let attempt = async {
        let stream = open(&address, &sink.node().context.config.tls).await?;
        // A probe tries all addresses, so it must not wait for a dial to one of several.
        let _unanswered = (probe_only || link.candidates().len() == 1).then(|| link.unanswered.clone());
        introduce(sink, link, stream, &address, probe_only).await
    };
    match tokio::time::timeout(HANDSHAKE_TIMEOUT, attempt).await {
        Ok(result) => result,
        Err(_) => Err(Rejection::Network(format!("handshake with {address} timed out"))),
    }
}

pub(super) async fn introduce(
    sink: &impl Sink,
    link: &Link,
    mut stream: Stream,
    address: &Address,
    probe_only: bool,
) -> Result<(Stream, Hello), Rejection> {
    let hello = handshake::dial(&mut stream, sink.node(), sink.peers(), &link.name, probe_only).await?;
    match hello.identity.node() == link.id {
        true => Ok((stream, hello)),
        false => Err(Rejection::WeRefused(format!(
            "the node '{}' at {address} has id {}, not {}",
            link.name,
            hexadecimal(hello.identity.node()),
            hexadecimal(link.id)
        ))),
    }
}

/// Tries a handshake with each peer in turn. An open connection outlives a wrong secret or an expired
/// certificate, which would otherwise show only at the next restart.
pub async fn try_handshakes<S: Sink>(sink: Rc<S>) {
    let rejections = &sink.node().context.diagnostics.health().rejections;
    let mut took = Duration::ZERO;
    for turn in 0usize.. {
        tokio::time::sleep(trial_pause(std::mem::take(&mut took), random::number())).await;
        let links = sink.peers().links();
        for (index, link) in links.iter().enumerate() {
            let is_due = index == turn % links.len() || rejections.lock().contains_key(&link.id);
            if !is_due || link.is_unanswered() {
                continue;
            }
            let began = monotonic();
            let rejection = match connect(&*sink, link, turn / links.len(), true).await {
                Ok(_) => {
                    took = (monotonic() - began).saturating_sub(link.allowance());
                    None
                }
                // Heartbeats show those faults.
                Err(Rejection::Network(_)) => None,
                Err(rejection) => Some(rejection.to_string()),
            };
            match rejection {
                Some(reason) => rejections.lock().insert(link.id, reason),
                None => rejections.lock().remove(&link.id),
            };
        }
    }
}

/// Writes no faster than an injected fault allows.
async fn write(writer: &mut WriteHalf, mut bytes: &[u8], link: &Link) -> io::Result<()> {
    while !bytes.is_empty() {
        let (allowed, rest) = bytes.split_at(link.fault.room(Duration::ZERO).min(bytes.len()));
        if allowed.is_empty() {
            tokio::time::sleep(NARROW_POLL_INTERVAL).await;
        }
        link.fault.spend(allowed.len());
        writer.write_all(allowed).await?;
        bytes = rest;
    }
    Ok(())
}

/// Writes the link's queued frames until the connection breaks.
pub(super) async fn send(mut writer: WriteHalf, link: &Link, stats: &Stats) -> io::Error {
    /// Closes the connection however this task ends.
    struct ResetOnDrop<'a>(&'a Link);
    impl Drop for ResetOnDrop<'_> {
        fn drop(&mut self) {
            self.0.reset();
        }
    }
    let _reset = ResetOnDrop(link);
    let mut frames = BytesMut::new();
    loop {
        link.queue.lock().idle = Some(writer);
        link.notify.notified().await;
        if link.closed.load(Ordering::Acquire) {
            return io::Error::other("the peer is no longer a member");
        }
        writer = link.queue.lock().idle.take().expect("only this task takes it");
        loop {
            let chunk = link.take(&mut frames);
            let header =
                chunk.as_ref().filter(|it| it.is_piece).map(|it| piece_header(it.stream.number(), &it.bytes));
            let marker = chunk.as_ref().and_then(|it| it.marker).map(|marker| link.marker_frame(marker));
            let (header, body) = (header.as_deref(), chunk.as_ref().map(|it| &it.bytes[..]));
            for bytes in [Some(&frames[..]), header, body, marker.as_deref()].into_iter().flatten() {
                if let Err(error) = write(&mut writer, bytes, link).await {
                    return error;
                }
                link.count_sent(bytes.len(), stats);
            }
            recycle(&mut frames);
            if chunk.is_none() {
                link.queue.lock().taken_charge.set(0);
                break;
            }
        }
    }
}
