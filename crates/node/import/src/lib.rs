//! `KEYSPACE IMPORT`: migrates the keys of a prefix from a running Redis, Valkey or Consort, as its replica.
//!
//! The [`coordinator`] finds the source's primaries ([`topology`]) and runs one [`feed`] per shard. A feed
//! sends `PSYNC`, loads a [`snapshot`], and then applies the command [`stream`] in [`batch`]es. If the
//! source refuses that, the feed has no position and must [`scan`] it.
//!
//! Invariant: the keys in a feed's slots equal those of its shard at the feed's position. A feed that cannot
//! keep this, for whatever reason, takes a new snapshot and deletes the keys that are not in it.
//!
//! To cut over, stop writing to the source, run `KEYSPACE IMPORT <prefix> STOP`, and write to Consort once
//! the import has ended. `STOP` queries the source's offsets and ends the import when the cluster has
//! acknowledged everything before them. (`WAIT` at the source would not do: any other replica satisfies it.)
//! Another Consort reports a time instead ([`export`]).
//!
//! - A key of an unsupported type fails the import unless such keys are to be skipped. So does a command
//!   that cannot be mirrored ([`translate`]).
//! - During an import, keys and hash fields expire only when the source deletes them ([`expiry`]).
//! - An import ends when its keyspace is dropped. That may happen through another node, so the catalogue is
//!   checked repeatedly.
//! - An import is recorded in its node's data folder, and continues after a restart.
#![allow(clippy::disallowed_methods)]

mod batch;
mod coordinator;
mod expiry;
mod export;
mod feed;
mod job;
mod lag;
mod link;
mod local;
mod rdb;
mod read_timeout;
mod scan;
mod snapshot;
mod stream;
mod topology;
mod translate;
mod values;
mod worker;

use std::rc::Rc;
use std::sync::Arc;

use consort_cluster::model::refusal::Refusal;
use consort_cluster::model::request::Reply;
use consort_datadir::imports as files;
use consort_resp::Value;
use consort_state::jobs::imports::{Import, Phase};
use job::{Interruption, Job, RETRY_DELAY, blocking};

pub use crate::worker::Worker;

/// Records a new import and starts it. Returns the reply to its command.
pub async fn start(worker: Rc<dyn Worker>, import: Arc<Import>) -> Reply {
    // A task of its own, because the client may disconnect.
    let started = tokio::task::spawn_local(async move {
        let job = Job { worker: worker.clone(), import: import.clone() };
        let folder = job.folder();
        let created = blocking(move || files::create(&folder).map_err(String::from)).await;
        if let Err(reason) = created.and(job.save(None).await) {
            import.update(|progress| progress.failure = Some(reason.clone()));
            let _ = job.save(Some(Phase::Failed)).await;
            return Reply::Refused(Refusal::generic(format!("the import was not started: {reason}")));
        }
        tokio::task::spawn_local(run(worker, import));
        Reply::Done(Value::OK)
    });
    started.await.unwrap_or_else(|_| Reply::Unknown("the node is stopping".into()))
}

/// Makes a stop request durable, so that a restart does not resume the import while clients write.
pub async fn record_stop(worker: Rc<dyn Worker>, import: Arc<Import>) -> Reply {
    match (Job { worker, import }).save(None).await {
        Ok(()) => Reply::Done(Value::OK),
        Err(reason) => {
            Reply::Unknown(format!("the import is stopping, but a restart may resume it: {reason}").into())
        }
    }
}

/// Runs an import to its end, from the state that it has recorded.
pub async fn run(worker: Rc<dyn Worker>, import: Arc<Import>) {
    let job = Job { worker, import: import.clone() };
    while !(job.worker.is_catalogue_loaded() && job.worker.node().context.users.is_serving()) {
        tokio::time::sleep(RETRY_DELAY).await;
    }
    if import.progress.lock().end.is_none() {
        let source = import.definition.source.redacted();
        let end = coordinator::run(&job).await;
        let failure = match &end {
            Err(Interruption::Failed(reason)) => Some(reason.clone()),
            _ => None,
        };
        match &failure {
            Some(reason) => tracing::error!(source, reason, "an import failed"),
            None => tracing::info!(source, "an import was stopped"),
        }
        import.update(|progress| {
            (progress.end, progress.is_complete) = (Some(Phase::Ending), end.is_ok());
            (progress.failure, progress.stall_reason) = (failure, None);
        });
        // Following must not resume once keys can expire.
        while let Err(reason) = job.save(None).await {
            job.stall(Some(reason));
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
    // Needed even if this import wrote nothing: an earlier one, whose node was lost, may have.
    expiry::restore_all(&job).await;
    let has_failed = import.progress.lock().failure.is_some();
    if let Err(reason) = job.save(Some(if has_failed { Phase::Failed } else { Phase::Stopped })).await {
        tracing::warn!(reason, "cannot record the end of an import");
    }
}
