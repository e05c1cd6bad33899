//! Probes what idle clients would not notice: whether each keyspace's leaders answer, and the disk works.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use consort_core::PartitionId;
use consort_replication::contract::Input;
use consort_replication::health::Outcomes;
use consort_replication::model::request::{Admin, Call};
use consort_resp::{ErrorCode, Value};
use futures_util::future::join_all;

use crate::base::clock::monotonic_ms;
use crate::state::Context;
use crate::worker::Worker;
use crate::worker::inbox::Delivery;

const INTERVAL: Duration = Duration::from_secs(1);
/// Further keyspaces take turns.
const PROBES_PER_INTERVAL: usize = 16;
const DISK_INTERVAL: Duration = Duration::from_secs(2);
const DISK_REPORT_INTERVAL: Duration = Duration::from_millis(250);

/// The progress through one keyspace's groups.
#[derive(Clone, Copy, Debug, Default)]
struct Cursor {
    group: usize,
    writes_served: u64,
    has_failed: bool,
}

/// Asks one group of each keyspace that has served no write, and stays with a group that fails.
pub async fn probe_keyspaces(worker: Rc<Worker>) {
    let context = &worker.node.context;
    let mut cursors: BTreeMap<Bytes, Cursor> = BTreeMap::new();
    for round in 0usize.. {
        tokio::time::sleep(INTERVAL).await;
        let state = context.cluster.state();
        let Some(catalogue) = state.catalogue.as_ref().filter(|_| worker.is_catalogue_loaded()) else {
            continue;
        };
        cursors.retain(|prefix, _| catalogue.keyspaces.contains_key(prefix));
        let turns = catalogue.keyspaces.len().div_ceil(PROBES_PER_INTERVAL).max(1);
        let mut probes = Vec::new();
        for (index, (prefix, keyspace)) in catalogue.keyspaces.iter().enumerate() {
            let cursor = cursors.entry(prefix.clone()).or_default();
            if index % turns != round % turns && !cursor.has_failed {
                continue;
            }
            let served = context.health.writes_served(prefix);
            let is_idle = std::mem::replace(&mut cursor.writes_served, served) == served;
            let groups: Vec<PartitionId> = match keyspace.policy.number() {
                0 => (0..state.placement.partition_count()).map(PartitionId).collect(),
                number => catalogue.groups.of(number).map(|(group, _)| group).collect(),
            };
            if let Some(at) = cursor.group.checked_rem(groups.len()).filter(|_| is_idle || cursor.has_failed)
            {
                probes.push((prefix, groups[at]));
            }
        }
        let results = join_all(probes.iter().map(|(_, group)| probe(&worker, *group))).await;
        for ((prefix, _), result) in probes.into_iter().zip(results) {
            let cursor = cursors.entry(prefix.clone()).or_default();
            (cursor.group, cursor.has_failed) = (cursor.group + usize::from(result.is_ok()), result.is_err());
            context.health.record_probe(prefix.clone(), result);
        }
    }
}

/// A `WAIT` for no copies takes the route of a write, but touches no key and wakes no quiesced group.
async fn probe(worker: &Worker, group: PartitionId) -> Result<(), ErrorCode> {
    let call = Call::Admin(Admin::Wait { term: 0, copies: 0, milliseconds: 0, durably: false });
    let deadline = worker.node.clock.time_of(Instant::now() + 2 * INTERVAL);
    let Value::Error(text) = worker.request(group, call, deadline).await.into_value() else { return Ok(()) };
    ErrorCode::of(&text).filter(|code| Outcomes::is_failure(*code)).map_or(Ok(()), Err)
}

/// Syncs a block of an unnamed file whenever the logs have synced nothing for a while, and when woken. A
/// thread of its own does that, because a disk that hangs would also keep a blocking task, and so the node,
/// from ending.
pub fn start_disk_probe(context: &Context) {
    let (health, stats, folder) =
        (Arc::downgrade(&context.health), context.stats.clone(), context.config.data.clone());
    let run = move || {
        let (mut file, mut fsyncs, mut is_woken) = (None, u64::MAX, false);
        while let Some(health) = health.upgrade() {
            if std::mem::replace(&mut fsyncs, stats.fsyncs.get()) == fsyncs || is_woken {
                health.disk_probe_since_ms.set(monotonic_ms().max(1));
                file = file.or_else(|| unnamed_file(&folder));
                consort_storage::fault::before_sync();
                // The logs report errors. Only the delay matters here.
                let _ =
                    file.as_ref().map(|file| file.write_all_at(&[0; 512], 0).and_then(|()| file.sync_data()));
                health.disk_probe_since_ms.set(0);
            }
            let free = rustix::fs::statvfs(&folder).ok().map(|disk| disk.f_bavail * disk.f_frsize);
            *health.free_disk_bytes.lock() = free;
            drop(health);
            let parked_at = Instant::now();
            std::thread::park_timeout(DISK_INTERVAL);
            is_woken = parked_at.elapsed() < DISK_INTERVAL;
        }
    };
    match std::thread::Builder::new().name("disk-probe".into()).spawn(run) {
        Ok(probe) => _ = context.health.disk_probe_thread.set(probe.thread().clone()),
        Err(error) => tracing::warn!(%error, "cannot probe the disk"),
    }
}

/// Tells the shards of a slow probe, so that an idle node gives up its leaderships before a write needs them.
pub async fn report_disk_probe(worker: Rc<Worker>) {
    let mut was_slow = false;
    loop {
        tokio::time::sleep(DISK_REPORT_INTERVAL).await;
        let pending = worker.node.context.health.disk_probe_wait();
        let is_slow = pending >= DISK_REPORT_INTERVAL;
        if std::mem::replace(&mut was_slow, is_slow) || is_slow {
            worker.bus.broadcast(|| Delivery::Input(Input::DiskProbe { pending }));
        }
    }
}

#[cfg(target_os = "linux")]
fn unnamed_file(folder: &Path) -> Option<File> {
    use rustix::fs::{Mode, OFlags};
    let flags = OFlags::TMPFILE | OFlags::WRONLY | OFlags::CLOEXEC;
    rustix::fs::open(folder, flags, Mode::RUSR | Mode::WUSR).ok().map(File::from)
}

#[cfg(not(target_os = "linux"))]
fn unnamed_file(_: &Path) -> Option<File> {
    None
}
