//! The log writer: performs one shard's disk I/O so that its worker never waits for the disk.
//!
//! The log thread takes everything queued, appends all batches, syncs once and reports the number of the last
//! batch (group commit). Between two syncs it does at most one other job (a snapshot chunk, a fetch or a
//! step of a compaction or repair), so that those do not delay commits for long.
//!
//! Batches with a lower [`Urgency`] are written at once and synced a little later. The worker writes relaxed
//! batches itself when the log is free ([`LogHandle::push`]), which is cheaper than two thread wakeups.
//!
//! Where asynchronous writes are available ([`DirectWriter`]), most batches bypass the thread: if no writer
//! has the [`Turn`], the queued batches are submitted to the kernel, which notifies the worker when they are
//! durable. The thread then does only housekeeping and the jobs that the kernel cannot do. If the kernel
//! finds no space, nothing was appended and the thread takes over the batches.
//!
//! A failed write or sync, or a panic, stops the process, because the state of the disk is unknown until
//! recovery. A full disk does not: the shard is notified, batches wait, and the thread retries every second.
//! The shard is notified again once the waiting batches are written.

mod thread;

use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::{Arc, Condvar};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use consort_cluster::contract::recovered::{Recovered, SnapshotContent};
use consort_data::Table;
use consort_datadir::unclean_shutdown;
use consort_process::sync::Mutex;
use consort_state::Shared;
use consort_storage::journal::{Journal, Options};
use consort_storage::scrub::{Pass, Suspect};
use consort_storage::{AppendError, DamageEvent, DirectWriter, Disk, OpenError, RealDisk};
use consort_types::{Batch, Entry, PartitionId, RELAXED_SYNC, SnapshotWrite, Urgency, Write};

use self::thread::{LogThread, run_or_exit};
use crate::worker::inbox::Inbox;

/// An `Urgency::Soon` batch is synced at once unless the last sync was within this interval, and otherwise
/// when it ends. This saves most syncs under continuous load.
const SOON_INTERVAL: Duration = Duration::from_millis(25);
/// A relaxed batch is synced after this time, or once `RELAXED_BYTES` are unsynced. It is long enough to save
/// nearly all syncs, and well below [`RELAXED_SYNC`] because replicas cannot apply the batch until then.
const RELAXED_INTERVAL: Duration = Duration::from_millis(50);
const RELAXED_BYTES: u64 = 8 << 20;
/// With less room than this beyond twice a batch's estimated size, the worker leaves the batch to the thread,
/// because it may need a new segment.
const MIN_ROOM_BYTES: u64 = 4 << 10;
const _: () = assert!(RELAXED_INTERVAL.as_millis() * 2 < RELAXED_SYNC.as_millis());
/// Larger writes go through the thread.
const MAX_DIRECT_BYTES: u64 = 256 << 10;
/// The thread does housekeeping after the kernel has written this many bytes, or after the interval.
const HOUSEKEEPING_BYTES: u64 = 256 << 10;
const HOUSEKEEPING_INTERVAL: Duration = Duration::from_millis(50);
/// The exit code of a process that can no longer trust its disk (`EX_IOERR`).
const EXIT_CODE: i32 = 74;

#[derive(Debug)]
pub enum Job {
    Persist(Batch),
    Fetch {
        partition: PartitionId,
        from: u64,
        /// Inclusive.
        to: u64,
        /// An approximate limit.
        max_bytes: usize,
    },
    Snapshot(SnapshotWrite),
    ReadSnapshot {
        partition: PartitionId,
        snapshot: u64,
        offset: u64,
    },
    /// Returns unused space. It is queued again, with `has_begun`, until the compaction is done.
    Reclaim {
        on_demand: bool,
        is_complete: bool,
        has_begun: bool,
    },
    /// Repairs damaged files. It is queued again until the rest depends on the shard.
    Repair,
    Restore {
        partition: PartitionId,
        segment: u32,
        entries: Vec<Entry>,
    },
}

/// The current writer of the log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Turn {
    #[default]
    Free,
    Thread,
    Kernel,
}

#[derive(Debug, Default)]
struct Queue {
    jobs: Vec<Job>,
    /// The jobs submitted to the kernel.
    in_flight: Vec<Job>,
    stopping: bool,
    turn: Turn,
    /// There is work that only the thread can do.
    needs_thread: bool,
    /// The thread is waiting for the kernel's write to complete.
    awaits_turn: bool,
    /// Bytes written by the kernel since the last housekeeping, and when the next one is due.
    bytes_since_housekeeping: u64,
    housekeeping_at: Option<Instant>,
    /// Batches queued but not yet written. No later batch may overtake them.
    unwritten: usize,
    /// Bytes written but not synced, and the deadline for their sync.
    unsynced: u64,
    sync_at: Option<Instant>,
    synced_at: Option<Instant>,
}

#[derive(Debug, Default)]
struct SharedQueue {
    queue: Mutex<Queue>,
    wakeup: Condvar,
    thread: Mutex<Option<JoinHandle<()>>>,
}

#[derive(Clone, Debug)]
pub struct LogHandle {
    shared: Arc<SharedQueue>,
    writer: Arc<Writer<RealDisk>>,
}

impl LogHandle {
    /// Queues and drains `jobs`. Must also be called, even with no jobs, after [`LogHandle::take_written`] to
    /// start those queued meanwhile. Returns the last batch with `notify_written` that it wrote itself.
    pub fn push(&self, jobs: &mut Vec<Job>) -> Option<u64> {
        let mut queue = self.shared.queue.lock();
        let mut written = None;
        for job in jobs.drain(..) {
            match job {
                Job::Persist(batch) if self.write_now(&mut queue, &batch) => {
                    written = batch.notify_written.then_some(batch.number).or(written);
                }
                job => {
                    queue.unwritten += usize::from(matches!(job, Job::Persist(_)));
                    queue.jobs.push(job);
                }
            }
        }
        self.writer.schedule(&self.shared, &mut queue);
        written
    }

    /// A descriptor that becomes readable when [`LogHandle::take_written`] has a result; `None` without
    /// asynchronous writes.
    pub fn completion_fd(&self) -> io::Result<Option<OwnedFd>> {
        self.writer.direct.lock().as_ref().map(|direct| direct.event()).transpose()
    }

    /// If the kernel's write has completed, returns the number of the last batch that it made durable.
    pub fn take_written(&self) -> Option<u64> {
        self.writer.take_written(&self.shared, &mut self.shared.queue.lock(), false)
    }

    /// Writes a relaxed batch on the calling thread, if the log is free and no earlier batch is pending.
    /// Returns whether it did.
    fn write_now(&self, queue: &mut Queue, batch: &Batch) -> bool {
        let is_free = queue.unwritten == 0 && !queue.stopping && queue.turn != Turn::Kernel;
        if batch.urgency != Urgency::Relaxed || !is_free {
            return false;
        }
        let Some(mut journal) = self.writer.journal.try_lock() else { return false };
        if journal.is_full() || journal.remaining_bytes() < MIN_ROOM_BYTES + 2 * batch_bytes(batch) {
            return false;
        }
        match journal.append_now(batch) {
            Ok(()) => {}
            Err(AppendError::Full) => return false,
            Err(error) => self.writer.die(&error),
        }
        let bytes = self.writer.count(batch);
        let before = queue.sync_at;
        queue.note_written(bytes, batch.urgency);
        if queue.sync_at != before || queue.unsynced >= RELAXED_BYTES {
            self.shared.wakeup.notify_one();
        }
        true
    }

    pub fn begin_scrub(&self) -> Pass<RealDisk> {
        self.writer.journal.lock().begin_scrub()
    }

    pub fn confirm(&self, suspect: Suspect) {
        self.writer.journal.lock().confirm(suspect);
    }

    /// Queues a repair if a file is damaged, and returns the events since the last call.
    pub fn repair(&self) -> Vec<DamageEvent> {
        let mut journal = self.writer.journal.lock();
        let (events, is_damaged) = (journal.take_damage_events(), journal.is_damaged());
        drop(journal);
        if is_damaged {
            self.push(&mut vec![Job::Repair]);
        }
        events
    }

    /// Finishes the queued jobs and joins the thread. Fails if the thread panicked, which leaves the state of
    /// the disk unknown.
    pub fn stop(&self) -> Result<(), String> {
        let mut queue = self.shared.queue.lock();
        queue.stopping = true;
        // The worker has exited, so complete the kernel's write here.
        self.writer.take_written(&self.shared, &mut queue, true);
        drop(queue);
        self.shared.wakeup.notify_one();
        let thread = self.shared.thread.lock().take();
        match thread.map(JoinHandle::join) {
            Some(Err(_)) => Err("a log thread panicked: see the message above".into()),
            Some(Ok(())) | None => Ok(()),
        }
    }
}

/// Opens a worker's log, starts its thread, and returns the recovered replicas.
pub fn open(
    node: Arc<Shared>,
    inbox: Arc<Inbox>,
    index: usize,
    folder: &Path,
) -> Result<(LogHandle, Vec<Recovered>), String> {
    let open = if node.context.config.is_transient() { RealDisk::open_transient } else { RealDisk::open };
    let disk = open(folder).map_err(|error| format!("cannot open {}: {error}", folder.display()))?;
    let options = Options {
        segment_bytes: node.context.config.storage.segment_bytes,
        repairs: true,
        ..Options::default()
    };
    let placement = node.first_placement.clone();
    let make_table = |partition| match placement.get(partition) {
        Some(placed) => Table::with_slots(placed.first_slot, placed.last_slot),
        None => Table::new(),
    };
    let opened = Journal::open(disk, options, |partition| SnapshotContent::Table(make_table(partition)));
    if let Err(OpenError::Corrupt(damage)) = &opened {
        node.damage_at_start.get_or_init(|| format!("{}/{damage}", folder.display()));
    }
    let (journal, recovered) = opened.map_err(|error| open_error(folder, &error))?;
    node.folder_history.set_recovered(index, journal.recovered_sequence());
    node.folder_history.set_durable(index, journal.durable_sequence());
    let shared = Arc::new(SharedQueue::default());
    let folder = folder.display().to_string();
    let direct = DirectWriter::new(&journal.newest_file());
    let direct = direct.inspect_err(|error| tracing::info!(folder, %error, "asynchronous writes are unavailable; the log thread does all writes"));
    let writer = Arc::new(Writer {
        node,
        index,
        folder,
        journal: Mutex::new(journal),
        direct: Mutex::new(direct.ok()),
    });
    let mut log = LogThread::new(inbox, shared.clone(), writer.clone());
    log.measure_folder();
    let thread = std::thread::Builder::new().name(format!("log-{index}")).spawn(move || run_or_exit(log));
    let thread = thread.map_err(|error| format!("cannot start a thread: {error}"))?;
    *shared.thread.lock() = Some(thread);
    Ok((LogHandle { shared, writer }, recovered))
}

fn open_error(folder: &Path, error: &OpenError) -> String {
    // Copy-on-write file systems need free space even to overwrite.
    let advice = match error.is_full() {
        true => "The disk is full: make room and start again",
        false => "If it cannot be repaired, start with --rebuild",
    };
    format!("{}: {error}. {advice}", folder.display())
}

/// The log state shared by the thread and the worker.
#[derive(Debug)]
struct Writer<D: Disk> {
    node: Arc<Shared>,
    /// The index of the worker.
    index: usize,
    folder: String,
    journal: Mutex<Journal<D>>,
    direct: Mutex<Option<DirectWriter>>,
}

impl<D: Disk> Writer<D> {
    /// Starts the queued jobs, by submitting them to the kernel if the log is free or else by waking the
    /// thread.
    fn schedule(&self, shared: &SharedQueue, queue: &mut Queue) {
        let is_handled = match queue.turn {
            Turn::Free => queue.jobs.is_empty() || self.write_directly(shared, queue),
            // This is called again when the kernel's write completes.
            Turn::Kernel => true,
            Turn::Thread => false,
        };
        if !is_handled && !std::mem::replace(&mut queue.needs_thread, true) {
            shared.wakeup.notify_one();
        }
    }

    /// Submits all queued batches to the kernel, or defers them if none is urgent. Returns false if the
    /// thread must handle them.
    fn write_directly(&self, shared: &SharedQueue, queue: &mut Queue) -> bool {
        let mut direct = self.direct.lock();
        let Some(direct) =
            direct.as_mut().filter(|_| queue.sync_at.is_none() && !queue.needs_thread && !queue.stopping)
        else {
            return false;
        };
        let batches = queue.jobs.iter().map_while(|job| match job {
            Job::Persist(batch) if batch.urgency != Urgency::Relaxed && !batch.notify_written => Some(batch),
            _ => None,
        });
        let bytes = batches.clone().map(batch_bytes).sum::<u64>();
        if batches.clone().count() < queue.jobs.len() || bytes > MAX_DIRECT_BYTES {
            return false;
        }
        let now = Instant::now();
        let soon = queue.synced_at.map(|before| before + SOON_INTERVAL).filter(|soon| now < *soon);
        if let Some(soon) = soon
            && batches.clone().all(|batch| batch.urgency == Urgency::Soon)
        {
            queue.schedule_housekeeping(soon, shared);
            return true;
        }
        let mut journal = self.journal.lock();
        let unwritten = journal.prepare_write(batches);
        let Some(unwritten) = unwritten.unwrap_or_else(|error| self.die(&error)) else { return false };
        match direct.submit(&unwritten) {
            Ok(()) => {}
            // The log has moved to a new segment, which only the thread has open.
            Err(error) if error.kind() == io::ErrorKind::StorageFull => return false,
            Err(error) => self.die(&error),
        }
        std::mem::swap(&mut queue.jobs, &mut queue.in_flight);
        queue.synced_at = Some(now);
        queue.bytes_since_housekeeping += bytes;
        queue.turn = Turn::Kernel;
        true
    }

    /// Completes the kernel's write if it has finished, blocking for it if `block`, and releases the turn.
    /// Returns the number of the last batch that it made durable.
    fn take_written(&self, shared: &SharedQueue, queue: &mut Queue, block: bool) -> Option<u64> {
        if queue.turn != Turn::Kernel {
            return None;
        }
        let is_done = self.direct.lock().as_mut().map(|direct| direct.is_done(block));
        match is_done.expect("a kernel write is in flight") {
            Ok(true) => {}
            Ok(false) => return None,
            Err(error) if error.kind() == io::ErrorKind::StorageFull => {
                queue.requeue_in_flight(shared);
                return None;
            }
            Err(error) => self.die(&error),
        }
        let number = self.journal.lock().complete_write();
        self.publish_durable();
        queue.unwritten -= queue.in_flight.len();
        for job in queue.in_flight.drain(..) {
            if let Job::Persist(batch) = job {
                self.count(&batch);
            }
        }
        self.count_sync(queue.synced_at);
        queue.turn = Turn::Free;
        let pause = if queue.bytes_since_housekeeping < HOUSEKEEPING_BYTES {
            HOUSEKEEPING_INTERVAL
        } else {
            Duration::ZERO
        };
        queue.schedule_housekeeping(Instant::now() + pause, shared);
        if std::mem::take(&mut queue.awaits_turn) {
            shared.wakeup.notify_one();
        }
        Some(number)
    }

    fn publish_durable(&self) {
        self.node.folder_history.set_durable(self.index, self.journal.lock().durable_sequence());
    }

    fn count_sync(&self, start: Option<Instant>) {
        let stats = &self.node.context.stats;
        stats.fsyncs.add(1);
        let took = start.map(|start| start.elapsed()).unwrap_or_default();
        stats.fsync_durations.add(took);
        let took_us = took.as_micros() as u64;
        if took_us > stats.fsync_max_us.get() {
            stats.fsync_max_us.set(took_us);
        }
    }

    /// Records a written batch in the statistics and returns its size.
    fn count(&self, batch: &Batch) -> u64 {
        let bytes = batch_bytes(batch);
        self.node.context.stats.log_bytes.add(bytes);
        self.node.context.stats.batches.add(1);
        bytes
    }

    /// Exits at once, because durability is now unknown and nothing more may be acknowledged.
    fn die(&self, error: &dyn std::fmt::Display) -> ! {
        unclean_shutdown::record_failed_sync(&self.node.context.config.data, self.node.losses);
        exit_process(&self.folder, error)
    }
}

impl Queue {
    /// Hands the batches for which the kernel found no space to the thread, ahead of later jobs.
    fn requeue_in_flight(&mut self, shared: &SharedQueue) {
        self.in_flight.append(&mut self.jobs);
        std::mem::swap(&mut self.jobs, &mut self.in_flight);
        (self.turn, self.awaits_turn, self.needs_thread) = (Turn::Free, false, true);
        shared.wakeup.notify_one();
    }

    fn schedule_housekeeping(&mut self, at: Instant, shared: &SharedQueue) {
        if self.housekeeping_at.is_none_or(|before| at < before) {
            self.housekeeping_at = Some(at);
            shared.wakeup.notify_one();
        }
    }

    fn note_written(&mut self, bytes: u64, urgency: Urgency) {
        self.unsynced += bytes;
        let now = Instant::now();
        let at = match urgency {
            Urgency::Immediate => now,
            Urgency::Soon => self.synced_at.map_or(now, |before| now.max(before + SOON_INTERVAL)),
            Urgency::Relaxed => now + RELAXED_INTERVAL,
        };
        self.sync_at = Some(self.sync_at.map_or(at, |before| before.min(at)));
    }

    fn is_sync_due(&self) -> bool {
        self.sync_at.is_some_and(|at| Instant::now() >= at) || self.unsynced >= RELAXED_BYTES
    }
}

fn exit_process(folder: &str, error: &dyn std::fmt::Display) -> ! {
    tracing::error!(folder, %error, "the log failed; exiting");
    consort_process::log::print(
        tracing::Level::ERROR,
        &format!("consort: {folder}: {error}: the log failed, so this process stops at once"),
    );
    std::process::exit(EXIT_CODE);
}

/// The approximate size of a batch in the log.
fn batch_bytes(batch: &Batch) -> u64 {
    batch.writes.iter().map(record_bytes).sum()
}

fn record_bytes(write: &Write) -> u64 {
    match write {
        Write::Append { entry, .. } => entry.payload.len() as u64 + 32,
        Write::State { state, .. } => state.len() as u64 + 32,
        Write::Lost { entries, .. } => entries.iter().map(|lost| lost.payload.len() as u64 + 40).sum(),
        Write::Reset { .. } | Write::Trim { .. } | Write::Forget { .. } => 32,
    }
}

#[cfg(test)]
mod tests;
