//! Probes a disk to which the logs write nothing, so that its faults show before a write depends on it.

use std::fs::File;
use std::io;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use consort_cluster::contract::Input;
use consort_state::Context;
use consort_types::timing::{DISK_PROBE_INTERVAL, NOTICEABLE_DELAY};

use crate::worker::Worker;
use crate::worker::inbox::Delivery;

const REPORT_INTERVAL: Duration = Duration::from_millis(250);
/// Below this, each probe takes a new file, because a full disk still overwrites a block.
const LOW_SPACE_BYTES: u64 = 1 << 20;

/// Syncs a block of an unnamed file whenever the logs have synced nothing for a while, after a failure, and
/// when woken. A thread of its own does that, because a disk that hangs would also keep a blocking task, and
/// so the node, from ending.
pub fn start(context: &Context) {
    let (health, stats, folder) =
        (Arc::downgrade(context.diagnostics.health()), context.stats.clone(), context.config.data.clone());
    let run = move || {
        let (mut file, mut fsyncs, mut is_woken) = (None, u64::MAX, false);
        while let Some(health) = health.upgrade() {
            let is_idle = std::mem::replace(&mut fsyncs, stats.fsyncs.get()) == fsyncs;
            if is_idle || is_woken || health.disk_error().is_some() {
                health.begin_disk_probe();
                // A file reports a failed sync only once, so it is not used again.
                let result = consort_storage::probe(file.take().map_or_else(|| unnamed_file(&folder), Ok));
                health.end_disk_probe(result.as_ref().err());
                file = result.ok();
            }
            let free = rustix::fs::statvfs(&folder).ok().map(|disk| disk.f_bavail * disk.f_frsize);
            file = file.filter(|_| free.is_none_or(|bytes| bytes >= LOW_SPACE_BYTES));
            *health.free_disk_bytes.lock() = free;
            drop(health);
            let parked_at = Instant::now();
            std::thread::park_timeout(DISK_PROBE_INTERVAL);
            is_woken = parked_at.elapsed() < DISK_PROBE_INTERVAL;
        }
    };
    match std::thread::Builder::new().name("disk-probe".into()).spawn(run) {
        Ok(probe) => _ = context.diagnostics.health().disk_probe_thread.set(probe.thread().clone()),
        Err(error) => tracing::warn!(%error, "cannot probe the disk"),
    }
}

/// Tells the shards of a slow or failing probe, so that an idle node gives up its leaderships before a write
/// needs them.
pub async fn report(worker: Rc<Worker>) {
    let (mut was_slow, mut took_before) = (false, Duration::ZERO);
    loop {
        tokio::time::sleep(REPORT_INTERVAL).await;
        let pending = worker.node.context.diagnostics.health().disk_probe_wait();
        let is_slow = pending >= REPORT_INTERVAL;
        if std::mem::replace(&mut was_slow, is_slow) || is_slow {
            worker.bus.broadcast(|| Delivery::Input(Input::DiskProbe { pending }));
        }
        let took = worker.node.context.diagnostics.health().disk_probe_took.lock().take();
        if let Some(took) = took
            && std::mem::replace(&mut took_before, took).max(took) >= NOTICEABLE_DELAY
        {
            worker.bus.broadcast(|| Delivery::Input(Input::DiskProbed { took }));
        }
    }
}

fn unnamed_file(folder: &Path) -> io::Result<File> {
    #[cfg(target_os = "linux")]
    {
        use rustix::fs::{Mode, OFlags};
        let flags = OFlags::TMPFILE | OFlags::WRONLY | OFlags::CLOEXEC;
        if let Ok(file) = rustix::fs::open(folder, flags, Mode::RUSR | Mode::WUSR) {
            return Ok(file.into());
        }
    }
    // Not every file system can create a file without a name.
    let path = folder.join("disk-probe");
    let file = File::create(&path)?;
    std::fs::remove_file(path).map(|()| file)
}
