//! The scrubbing thread: rereads the data folder at a limited rate, has damaged files repaired, and reports
//! them. It holds no lock of a log while it reads. See [`consort_storage::scrub`].

use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::time::{Duration, Instant};

use consort_datadir::{damage, shard_folder};
use consort_process::file_copies;
use consort_state::Shared;
use consort_storage::DamageEvent;

use crate::worker::log_writer::LogHandle;

/// Small, because a sync may queue behind a read in the device.
const WINDOW_BYTES: u64 = 64 << 10;
/// A shorter read counts as this much, which limits the operations per second for many small files.
const MIN_READ_BYTES: u64 = 16 << 10;
const REPAIR_INTERVAL: Duration = Duration::from_secs(1);

struct Scrubber {
    node: Arc<Shared>,
    logs: Vec<LogHandle>,
    small_files: Vec<PathBuf>,
    damaged: BTreeSet<PathBuf>,
    repair_at: Instant,
    stop: Receiver<()>,
}

/// The thread ends when the result is dropped.
pub fn start(node: &Arc<Shared>, logs: Vec<LogHandle>) -> Result<Sender<()>, String> {
    let small_files = damage::small_files(&node.context.config.data, &node.identity);
    small_files.iter().for_each(|path| file_copies::adopt(path));
    let (running, stop) = mpsc::channel();
    let mut scrubber = Scrubber {
        node: node.clone(),
        logs,
        small_files,
        damaged: BTreeSet::new(),
        repair_at: Instant::now(),
        stop,
    };
    let run = move || {
        if catch_unwind(AssertUnwindSafe(|| scrubber.run())).is_err() {
            scrubber.node.fail("the scrubbing thread panicked; see the message above".into());
        }
    };
    let thread = std::thread::Builder::new().name("scrub".into()).spawn(run);
    thread.map(|_| running).map_err(|error| format!("cannot start a thread: {error}"))
}

/// Methods return `None` once the node stops.
impl Scrubber {
    fn run(&mut self) -> Option<()> {
        let interval = self.node.context.config.storage.scrub_interval;
        loop {
            if interval.is_zero() {
                // The logs still meet damage in their own reads.
                self.sleep_until(self.repair_at)?;
                continue;
            }
            self.sleep_until(Instant::now() + interval)?;
            self.check_small_files();
            for log in self.logs.clone() {
                self.check_journal(&log)?;
            }
            self.node.context.stats.scrub_passes.add(1);
        }
    }

    fn check_small_files(&mut self) {
        for path in self.small_files.clone() {
            if !file_copies::is_intact(&path) {
                self.on_found(&path, None, "it differs from what this node has stored");
                if let Err(error) = file_copies::restore(&path) {
                    tracing::warn!(file = %path.display(), %error, "cannot repair a damaged file; retrying");
                    continue;
                }
            }
            self.on_intact(&path);
        }
    }

    fn check_journal(&mut self, log: &LogHandle) -> Option<()> {
        let rate = self.node.context.config.storage.scrub_bytes_per_second;
        let mut pass = log.begin_scrub();
        loop {
            let began = Instant::now();
            let Some(read) = pass.step(WINDOW_BYTES) else { return Some(()) };
            let bytes = read.map_err(|suspect| log.confirm(suspect)).unwrap_or(0);
            self.node.context.stats.scrubbed_bytes.add(bytes);
            self.sleep_until(
                began + Duration::from_secs_f64(bytes.max(MIN_READ_BYTES) as f64 / rate as f64),
            )?;
        }
    }

    /// Keeps the repairs going meanwhile.
    fn sleep_until(&mut self, end: Instant) -> Option<()> {
        loop {
            let pause = end.min(self.repair_at).saturating_duration_since(Instant::now());
            if self.stop.recv_timeout(pause) != Err(RecvTimeoutError::Timeout) {
                return None;
            }
            if self.repair_at <= Instant::now() {
                self.repair();
            }
            if end <= Instant::now() {
                return Some(());
            }
        }
    }

    fn repair(&mut self) {
        for index in 0..self.logs.len() {
            let folder = shard_folder(&self.node.context.config.data, index);
            for event in self.logs[index].repair() {
                match event {
                    DamageEvent::Found(found) => {
                        self.on_found(&folder.join(found.file), Some(found.offset), &found.reason)
                    }
                    DamageEvent::Repaired(file) => self.on_intact(&folder.join(file)),
                }
            }
        }
        self.repair_at = Instant::now() + REPAIR_INTERVAL;
    }

    fn on_found(&mut self, path: &Path, offset: Option<u64>, reason: &str) {
        if self.damaged.insert(path.to_owned()) {
            tracing::error!(
                file = %path.display(),
                offset,
                reason,
                "found a damaged file; keep this node running until it is repaired"
            );
            self.node.context.stats.damaged_files.add(1);
        }
    }

    fn on_intact(&mut self, path: &Path) {
        if self.damaged.remove(path) {
            tracing::warn!(file = %path.display(), "repaired a damaged file; check the disk");
            self.node.context.stats.damaged_files.sub(1);
            self.node.context.stats.repaired_files.add(1);
        }
    }
}
