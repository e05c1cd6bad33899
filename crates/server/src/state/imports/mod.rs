//! The node's imports from Redis or Valkey, and their progress. `ops::import` runs them.

pub mod source;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use consort_replication::catalogue::Catalogue;
use consort_resp::Value;

pub use self::source::Source;
use crate::base::clock::monotonic_ms;
use crate::base::sync::Mutex;
use crate::base::{aliases, random};

pub const STOP_POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Phase {
    #[default]
    Connecting,
    /// Loading the source's snapshot.
    Loading,
    /// Applying the source's command stream.
    Following,
    /// No longer following the source; restoring the keys' real expiry times.
    Ending,
    Stopped,
    Failed,
}

#[derive(Clone, Debug, Default)]
pub struct Progress {
    pub phase: Phase,
    pub keys: u64,
    pub ignored_keys: u64,
    pub skipped_keys: u64,
    pub commands: u64,
    pub ignored_commands: u64,
    /// The source's replication offset as read so far, and as acknowledged by the cluster.
    pub read: u64,
    pub applied: u64,
    /// The replication ID of the source, once its snapshot is loaded.
    pub replication_id: Option<String>,
    /// The source's own offset in that history; `None` while it does not answer.
    pub source_offset: Option<u64>,
    /// Whether `STOP` ended the import with all of the source's writes.
    pub is_complete: bool,
    pub received_ms: u64,
    pub stall_reason: Option<String>,
    pub failure: Option<String>,
}

/// A running or finished import.
#[derive(Debug)]
pub struct Import {
    pub prefix: Bytes,
    /// The epoch in which the keyspace was created, to tell it from a later one with the same prefix.
    created_epoch: u64,
    pub source: Source,
    pub skip_other_types: bool,
    /// A random id, used in idempotency tokens.
    pub id: u64,
    /// Requests to end once caught up with the source, and to end immediately.
    finish_requested: AtomicBool,
    stop_requested: AtomicBool,
    pub progress: Mutex<Progress>,
}

impl PartialEq for Import {
    fn eq(&self, other: &Import) -> bool {
        self.id == other.id
    }
}

#[derive(Debug, Default)]
pub struct Imports(Mutex<BTreeMap<Bytes, Arc<Import>>>);

impl Imports {
    pub fn get(&self, prefix: &[u8]) -> Option<Arc<Import>> {
        self.0.lock().get(prefix).cloned()
    }

    /// Registers an import into the keyspace created in epoch `created_epoch`. Fails if a running import has
    /// an overlapping prefix: updates would be applied twice, and the first import to end would expire keys
    /// that the other may still have to extend.
    pub fn begin(
        &self,
        prefix: Bytes,
        created_epoch: u64,
        source: Source,
        skip_other_types: bool,
    ) -> Result<Arc<Import>, String> {
        let mut imports = self.0.lock();
        let overlaps = |other: &Bytes| other.starts_with(&prefix) || prefix.starts_with(other);
        if let Some((other, _)) =
            imports.iter().find(|(other, import)| overlaps(other) && !import.has_ended())
        {
            return Err(format!(
                "an import of the prefix '{}' is running on this node, and may overlap with this one; STOP \
                 ends it",
                other.escape_ascii()
            ));
        }
        let import = Arc::new(Import {
            prefix: prefix.clone(),
            created_epoch,
            source,
            skip_other_types,
            id: random::number(),
            finish_requested: AtomicBool::new(false),
            stop_requested: AtomicBool::new(false),
            progress: Mutex::default(),
        });
        imports.insert(prefix, import.clone());
        Ok(import)
    }
}

impl Import {
    pub fn update(&self, change: impl FnOnce(&mut Progress)) {
        change(&mut self.progress.lock());
    }

    pub fn has_ended(&self) -> bool {
        matches!(self.progress.lock().phase, Phase::Stopped | Phase::Failed)
    }

    pub fn has_keyspace(&self, catalogue: &Catalogue) -> bool {
        catalogue
            .keyspaces
            .get(&self.prefix)
            .is_some_and(|keyspace| keyspace.created_epoch == self.created_epoch)
    }

    pub fn is_finish_requested(&self) -> bool {
        self.finish_requested.load(Ordering::Acquire)
    }

    pub fn is_stop_requested(&self) -> bool {
        self.stop_requested.load(Ordering::Acquire)
    }

    /// Ends the import once it has applied everything that the source has written so far.
    pub fn finish(&self) {
        self.finish_requested.store(true, Ordering::Release);
    }

    /// Ends the import immediately, even if writes are missing.
    pub fn stop(&self) {
        self.stop_requested.store(true, Ordering::Release);
    }

    /// Completes when an immediate stop is requested.
    pub async fn stopped(&self) {
        while !self.is_stop_requested() {
            tokio::time::sleep(STOP_POLL_INTERVAL).await;
        }
    }

    pub fn status(&self) -> Value {
        let progress = self.progress.lock().clone();
        let text = |text: &str| Value::bulk(text.to_owned());
        let integer = |integer: u64| Value::Integer(integer as i64);
        let phase = match progress.phase {
            Phase::Connecting => "connecting",
            Phase::Loading => "loading",
            Phase::Following => "following",
            Phase::Ending => "ending",
            Phase::Stopped => "stopped",
            Phase::Failed => "failed",
        };
        let silent_ms = monotonic_ms().saturating_sub(progress.received_ms);
        let mut waiting = progress.stall_reason.unwrap_or_default();
        if self.is_finish_requested() && !waiting.is_empty() && progress.phase != Phase::Ending {
            waiting += "; STOP NOW ends the import without the missing writes";
        }
        // The stream may have delivered more since the source was last polled.
        let source_offset = progress.source_offset.map(|offset| offset.max(progress.read));
        let lag_bytes = source_offset.map(|offset| offset.saturating_sub(progress.applied));
        let fields = [
            ("source", text(&self.source.redacted())),
            ("phase", text(phase)),
            ("keys_loaded", integer(progress.keys)),
            ("keys_elsewhere", integer(progress.ignored_keys)),
            ("keys_left_out", integer(progress.skipped_keys)),
            ("commands_done", integer(progress.commands)),
            ("commands_elsewhere", integer(progress.ignored_commands)),
            ("offset_read", integer(progress.read)),
            ("offset_done", integer(progress.applied)),
            ("silent_ms", integer(if progress.received_ms == 0 { 0 } else { silent_ms })),
            ("waiting_for", text(&waiting)),
            ("error", text(progress.failure.as_deref().unwrap_or_default())),
            ("offset_source", source_offset.map_or(Value::Null, integer)),
            ("lag_bytes", lag_bytes.map_or(Value::Null, integer)),
            (
                "complete",
                text(if progress.is_complete && progress.phase == Phase::Stopped { "yes" } else { "no" }),
            ),
        ];
        aliases::map(fields)
    }
}
