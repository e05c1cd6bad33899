//! The server: the only crate with sockets and a wall clock.
//!
//! [`run`] runs a whole node, from opening its data folder to its last reply. Start reading at `node`
//! (startup and shutdown), `worker` (one shard on one thread, and its log writer), `client` (client
//! connections), `peer` (links to other nodes), `datadir` (the data folder) and `command` (commands that
//! touch no key).
#![allow(clippy::disallowed_methods)]

pub mod base;
pub mod client;
pub mod command;
pub mod config;
pub mod datadir;
mod node;
pub mod ops;
pub mod peer;
pub mod state;
#[cfg(test)]
mod testing;
mod worker;

use std::fmt;
use std::future::Future;
use std::sync::Arc;

pub use consort_storage::FolderLock;
pub use datadir::identity::StartMode;
use node::{Node, Workers};
pub use peer::handshake::dialer_name;
pub use peer::link::HEADER_BYTES as PEER_HEADER_BYTES;

/// The reason why a node could not start or continue. The text tells the operator what to do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure(pub String);

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Failure {}

/// Runs a node until `shutdown` completes or a client sends `SHUTDOWN`, then transfers leadership, answers
/// the requests in flight and returns. It must run on a tokio runtime with I/O and time enabled. The node
/// also starts threads of its own.
///
/// # Errors
/// Fails if the data folder, the addresses or the peers prevent the node from starting, or if the running
/// node hits a fatal error.
pub async fn run(
    config: config::Config,
    start: StartMode,
    shutdown: impl Future<Output = ()>,
) -> Result<(), Failure> {
    let mut shutdown = std::pin::pin!(shutdown);
    let opened = tokio::select! {
        opened = datadir::format::open(&config, start) => opened.map_err(Failure)?,
        () = &mut shutdown => return Ok(()),
    };
    let clients = node::acceptor::listen(&config.listen_client, "listen_client").await.map_err(Failure)?;
    let peers = node::acceptor::listen(&config.listen_peer, "listen_peer").await.map_err(Failure)?;
    let node = Arc::new(Node::new(config, opened));
    let mut workers = Workers::start(&node).await.map_err(Failure)?;
    node::http::start(&node.context).map_err(Failure)?;
    tracing::info!(node = node.identity.name, clients = %node.context.config.listen_client, "ready");
    let serve = async {
        tokio::join!(
            node::acceptor::accept(&node, &mut workers, &clients, &peers),
            node::acceptor::run_housekeeping(&node),
            datadir::rebuild::watch(&node)
        )
    };
    tokio::select! {
        _ = serve => {}
        () = &mut shutdown => {}
        () = node.stop_requested() => {}
        reason = node.failure() => return Err(Failure(reason)),
    }
    drop((clients, peers));
    workers.stop().await.map_err(Failure)
}
