//! A node's lifecycle: startup, serving and shutdown.
//!
//! The caller's runtime accepts connections, does housekeeping and watches the workers. Each worker has a
//! thread for its shard and clients, a log thread and a snapshot thread. Worker 0 owns the peer sockets.

mod acceptor;
mod conversion;
mod disk_probe;
mod first_start;
mod folder_history;
mod history;
mod init;
mod listeners;
mod probes;
mod rebuild;
mod restart;
mod scrub;
mod secrets;
mod startup;
mod tasks;
mod waiting;
mod workers;

use std::sync::Arc;

use consort_admin::http;
use consort_config::Config;
use consort_datadir::identity::StartFlags;
use consort_datadir::removal;
use consort_state::jobs::saves::{BackupWriter, DumpWriter};
use consort_state::{Fatal, Shared};

pub use crate::node::init::init;
use crate::node::waiting::Waiting;
use crate::node::workers::Workers;
use crate::peer::probe;

/// The reason why a node could not start or continue. The text tells the operator what to do.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Failure(pub String);

/// Connections from this process, with all permissions. Other clients wait until the channel closes.
pub type Setup = tokio::sync::mpsc::UnboundedReceiver<tokio::net::UnixStream>;

/// A handle to a running node.
#[derive(Clone, Debug)]
pub struct Node(Arc<Shared>);

impl Node {
    /// Makes `SAVE`, `BGSAVE` and `SHUTDOWN SAVE` write a dump.
    pub fn set_dump_writer(&self, writer: impl DumpWriter + 'static) {
        self.0.context.jobs.saves().dump_writer.get_or_init(|| Arc::new(writer));
    }

    /// Applies what can change without a restart. `config` has just been read again from its sources. A part
    /// that fails keeps its previous state, and does not keep the other parts from reloading.
    pub fn reload(&self, config: &Config) -> Result<(), Failure> {
        consort_process::log::set_format(&self.0.identity.name, config.log_format);
        self.0.context.settings.set_log_filter(config.log.clone());
        let mut problems: Vec<String> = Vec::new();
        problems.extend(secrets::reload(&self.0.context, config));
        if !problems.is_empty() {
            return Err(Failure(problems.join("; ")));
        }
        tracing::info!(node = self.0.identity.name, "reloaded");
        Ok(())
    }
}

/// Runs a node until `shutdown` completes or a client sends `SHUTDOWN`, then transfers leadership and answers
/// the requests in flight. Needs a tokio runtime with I/O and time enabled, and also starts threads of its
/// own. `on_ready` is called once all ports are open and `setup` has ended.
///
/// A node with peers whose data folder is damaged or rejected executes the process's command line again.
pub async fn run(
    config: Config,
    start: StartFlags,
    backup_writer: BackupWriter,
    setup: Option<Setup>,
    on_ready: impl FnOnce(Node),
    shutdown: impl Future<Output = ()>,
) -> Result<(), Failure> {
    let mut shutdown = std::pin::pin!(shutdown);
    consort_process::allocator::disable_huge_pages();
    consort_datadir::permissions::restrict(&config.data);
    // `consort redis-server` has overwritten its arguments, so it exits and leaves this to its supervisor.
    let restarts = !config.is_alone() && start == StartFlags::default() && config.redis.is_none();
    let open = async {
        let waiting = Waiting::default();
        let admin = if config.is_alone() { None } else { waiting.begin(&config).await? };
        Ok((startup::open(&config, start, &waiting).await?, admin))
    };
    let (opened, early_admin) = tokio::select! {
        opened = open => opened.map_err(Failure)?,
        () = &mut shutdown => return Ok(()),
    };
    let config = startup::inherit(config);
    let clients = listeners::ClientListeners::open(&config).await.map_err(Failure)?;
    let peers = listeners::listen(&config.listen_peer, "listen.peer").await.map_err(Failure)?;
    let sentinel = match config.listen_sentinel() {
        Some(address) => Some(listeners::listen(&address, "sentinel.port_offset").await.map_err(Failure)?),
        None => None,
    };
    let node = Arc::new(Shared::new(config, opened));
    node.context.jobs.saves().writer.get_or_init(|| backup_writer);
    let history = history::HistoryWriter::start(&node);
    let started = Workers::start(&node).await;
    // A folder that has just been rebuilt is not rebuilt again.
    if let Some(damage) = node.damage_at_start.get().filter(|_| restarts && restart::damage().is_none()) {
        restart::execute(Some(damage));
    }
    let mut workers = started.map_err(Failure)?;
    let scrubber = scrub::start(&node, workers.logs()).map_err(Failure)?;
    let recorder = folder_history::Recorder::start(&node).map_err(Failure)?;
    early_admin.into_iter().for_each(http::AdminServer::stop);
    http::start(&node.context).map_err(|error| Failure(error.into()))?;
    let on_ready = || {
        tracing::info!(node = node.identity.name, clients = %node.context.config.listen_client, "ready");
        on_ready(Node(node.clone()));
    };
    let watchdog = workers.watchdog();
    let serve = async {
        tokio::join!(
            watchdog,
            recorder.watch(),
            acceptor::accept(&node, &mut workers, &clients, &peers, setup, on_ready),
            acceptor::accept_sentinel_clients(&node, sentinel),
            acceptor::run_housekeeping(&node),
            secrets::watch(&node),
            probe::announce(&node),
            rebuild::watch(&node)
        )
    };
    tokio::select! {
        _ = serve => {}
        () = &mut shutdown => {}
        () = node.stop_requested() => {}
        Fatal { reason, is_removed } = node.failure() => {
            if is_removed {
                removal::record(&node.context.config.data, node.identity.node());
            }
            folder_history::on_failure(&node, restarts);
            return Err(Failure(reason));
        }
    }
    drop((clients, peers, scrubber));
    workers.stop().await.map_err(Failure)?;
    if let Err(reason) = recorder.flush() {
        tracing::warn!(reason, "outdated data folders may go undetected");
    }
    history.stop(&node.context).await;
    Ok(())
}
