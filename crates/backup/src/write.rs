//! Writes a backup's base: its objects first and its manifest last.

use consort_replication::backup::{Batch, CutSummary};
use futures_util::{StreamExt, TryStreamExt, stream};
use tokio::sync::mpsc;

use crate::encryption::Recipients;
use crate::format::frames::{Chunk, Encoder};
use crate::format::manifest::{self, Continues, Manifest, Origin};
use crate::format::object::{self, Name};
use crate::inventory::{self, Backup};
use crate::progress::Progress;
use crate::retention;
use crate::source::Failure;
use crate::store::{Store, blocking};

const CONCURRENT_WRITES: usize = 4;
const COMPRESSION_NICENESS: i32 = 10;

/// A backup with a complete base.
pub struct Written {
    pub folder: Store,
    pub manifest: Manifest,
    pub bytes: u64,
    /// The nodes that the cut could not consult.
    pub missing: Vec<String>,
}

/// Stores batches up to the first cut in a new folder of `destination`. A failed attempt is deleted.
pub async fn base(
    destination: &Store,
    recipients: &Recipients,
    cluster: &str,
    (origin, continues): (Origin, Option<Continues>),
    progress: Progress,
    next: impl AsyncFnMut() -> Result<Batch, Failure>,
) -> Result<Written, Failure> {
    let id = inventory::new_id();
    let folder = destination.child(&id);
    folder.create().await.map_err(Failure::Permanent)?;
    let written = async {
        let (sender, receiver) = mpsc::channel(1);
        let (cut, sizes) =
            tokio::join!(receive(next, sender, progress), upload(&folder, &id, recipients, receiver));
        let (sizes, CutSummary { time_ms, missing, .. }) = (sizes.map_err(Failure::Permanent)?, cut?);
        let (id, cluster, release) = (id.clone(), cluster.into(), env!("CARGO_PKG_VERSION").into());
        let (objects, recipients) = (sizes.len() as u64, recipients.hints.clone());
        let manifest = Manifest { id, cluster, release, origin, time_ms, objects, recipients, continues };
        let encoded = manifest.encode();
        let bytes = sizes.iter().sum::<u64>() + encoded.len() as u64;
        folder.put(manifest::NAME, encoded).await.map_err(Failure::Permanent)?;
        Ok(Written { folder: folder.clone(), manifest, bytes, missing })
    }
    .await;
    if written.is_err()
        && let Ok(backup) = Backup::inspect(id, folder).await
    {
        // If the store is down, the objects stay and are listed as incomplete.
        let _ = retention::delete(&backup).await;
    }
    written
}

async fn receive(
    mut next: impl AsyncFnMut() -> Result<Batch, Failure>,
    chunks: mpsc::Sender<Chunk>,
    progress: Progress,
) -> Result<CutSummary, Failure> {
    let closed = || Failure::Permanent("the upload has stopped".into());
    let mut encoder = Encoder::default();
    loop {
        let batch = next().await?;
        progress.set(batch.progress.copied_bytes, batch.progress.total_bytes);
        append(&mut encoder, &batch);
        if batch.cut.is_some() {
            encoder.flush();
        }
        while let Some(chunk) = encoder.next_chunk() {
            chunks.send(chunk).await.map_err(|_| closed())?;
        }
        if let Some(cut) = batch.cut {
            return Ok(cut);
        }
    }
}

/// Returns the sizes of the objects.
async fn upload(
    folder: &Store,
    id: &str,
    recipients: &Recipients,
    mut chunks: mpsc::Receiver<Chunk>,
) -> Result<Vec<u64>, String> {
    let put = |(sequence, chunk): (usize, Chunk)| async move {
        let (id, sequence, recipients) = (id.to_owned(), sequence as u64, recipients.clone());
        let object = blocking(move || {
            // A node may share this machine. Only on Linux is the priority that of this thread alone.
            if cfg!(target_os = "linux") {
                let _ = rustix::process::setpriority_process(None, COMPRESSION_NICENESS);
            }
            recipients.encrypt(object::encode(&id, sequence, &chunk)?)
        })
        .await?;
        let bytes = object.len() as u64;
        folder.put(&Name::Base { sequence }.to_string(), object).await.map(|()| bytes)
    };
    let chunks = stream::poll_fn(move |context| chunks.poll_recv(context));
    chunks.enumerate().map(put).buffered(CONCURRENT_WRITES).try_collect().await
}

pub fn append(encoder: &mut Encoder, batch: &Batch) {
    batch.records.iter().for_each(|record| encoder.record(record));
    if let Some(cut) = &batch.cut {
        encoder.cut(cut.time_ms);
    }
}
