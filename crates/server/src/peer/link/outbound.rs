//! The dialing side of a link: connects, reconnects and writes the queued frames.

use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::BytesMut;
use consort_replication::Version;
use consort_tls::{Stream, WriteHalf};
use tokio::io::AsyncWriteExt;

use super::inbound::read_frames;
use super::{HANDSHAKE_TIMEOUT, Link, folder_check, hexadecimal, open, recycle};
use crate::base::random;
use crate::base::stats::Stats;
use crate::peer::handshake::{Hello, Rejection};
use crate::peer::{Sink, handshake};
use crate::state::or_fail;

const MIN_BACKOFF: Duration = Duration::from_millis(20);
const MAX_BACKOFF: Duration = Duration::from_millis(100);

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
    let mut backoff = MIN_BACKOFF;
    let mut last_reason = String::new();
    for attempt in 0.. {
        if link.closed.load(Ordering::Acquire) {
            return;
        }
        let connected = connect(&*sink, &link, attempt, false).await;
        link.has_answered.fetch_or(!matches!(connected, Err(Rejection::Network(_))), Ordering::AcqRel);
        let checked = async {
            let (mut stream, hello) = connected?;
            folder_check::dial(node, &mut stream, &hello).await.map(|()| (stream, hello))
        };
        match checked.await {
            Ok((stream, hello)) => {
                backoff = MIN_BACKOFF;
                last_reason.clear();
                node.context.stats.peer_connects.add(1);
                link.reset();
                link.connected.store(true, Ordering::Release);
                node.context.cluster.set_alive(link.id, true);
                tracing::info!(peer = link.name, id = %hexadecimal(link.id), "connected");
                let (reader, writer) = stream.into_split();
                let error = tokio::select! {
                    biased;
                    error = send(writer, &link, &node.context.stats) => error,
                    error = read_frames(&sink, reader, None, Rc::new(hello.clone())) => error,
                    error = folder_check::superseded(node, &link, &hello) => error,
                };
                link.connected.store(false, Ordering::Release);
                node.context.cluster.set_alive(link.id, false);
                sink.on_peer_lost(link.id);
                tracing::info!(peer = link.name, %error, "connection lost");
            }
            Err(Rejection::WeAreWiped(denial)) => {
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
        tokio::time::sleep(jittered(backoff)).await;
        backoff = (backoff * 2).min(MAX_BACKOFF);
    }
}

fn jittered(backoff: Duration) -> Duration {
    backoff.mul_f64(0.75 + 0.5 * (random::number() >> 11) as f64 / (1u64 << 53) as f64)
}

pub(super) async fn connect(
    sink: &impl Sink,
    link: &Link,
    attempt: usize,
    probe_only: bool,
) -> Result<(Stream, Hello), Rejection> {
    let address =
        link.address(attempt).ok_or_else(|| Rejection::Network("the peer's address is unknown".into()))?;
    let attempt = async {
        let mut stream = open(&address, &sink.node().context.config.tls).await?;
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
    };
    match tokio::time::timeout(HANDSHAKE_TIMEOUT, attempt).await {
        Ok(result) => result,
        Err(_) => Err(Rejection::Network(format!("handshake with {address} timed out"))),
    }
}

/// Performs a fresh handshake to learn the newest cluster version that a peer supports.
pub async fn probe_version(sink: &impl Sink, link: &Link) -> Result<Version, String> {
    let mut reason = String::new();
    let addresses = link.candidates().len();
    for attempt in 0..addresses.max(1) {
        match connect(sink, link, attempt, true).await {
            Ok((_, hello)) => return Ok(hello.newest),
            Err(rejection) => reason = rejection.to_string(),
        }
    }
    Err(reason)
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
            let low_priority = link.take(&mut frames);
            for bytes in [Some(&frames), low_priority.as_ref()].into_iter().flatten() {
                if let Err(error) = writer.write_all(bytes).await {
                    return error;
                }
                link.count_sent(bytes.len(), stats);
            }
            recycle(&mut frames);
            if low_priority.is_none() {
                break;
            }
        }
    }
}
