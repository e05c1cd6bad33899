//! The log writer: performs one shard's disk I/O so that its worker never waits for the disk.
//!
//! The log thread takes everything queued, appends all batches, syncs once and reports the number of the last
//! batch (group commit). Between two syncs it does at most one other job (a snapshot chunk or a fetch), so
//! that those do not delay commits for long.
//!
//! Batches with a lower [`Urgency`] are written at once and synced a little later. The worker writes relaxed
//! batches itself when the log is free ([`LogHandle::write_now`]), which is cheaper than two thread wakeups.
//!
//! Where asynchronous writes are available ([`DirectWriter`]), most batches bypass the thread: if no writer
//! has the [`Turn`], the queued batches are submitted to the kernel, which notifies the worker when they are
//! durable. The thread then does only housekeeping and the jobs that the kernel cannot do. If the kernel
//! finds no space, nothing was appended and the thread takes over the batches.
//!
//! A failed write or sync, or a panic, stops the process, because the state of the disk is unknown until
//! recovery. A full disk does not: the shard is notified, batches wait, and the thread retries every second.
//! The shard is notified again once the waiting batches are written.

use std::collections::VecDeque;
use std::io;
use std::os::fd::OwnedFd;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use consort_core::{Batch, PartitionId, RELAXED_SYNC, SnapshotWrite, Urgency, Write};
use consort_data::Table;
use consort_replication::contract::Input;
use consort_replication::contract::recovered::Recovered;
use consort_replication::contract::recovered::SnapshotContent;
use consort_storage::journal::{Journal, Options};
use consort_storage::{AppendError, DirectWriter, Disk, File as _, OpenError, RealDisk, SnapshotError};

use crate::base::stderr::Stderr;
use crate::datadir::unclean_shutdown;
use crate::node::Node;
use crate::worker::inbox::Delivery;

/// How often a full disk is retried.
const RECLAIM_INTERVAL: Duration = Duration::from_secs(1);
/// An `Urgency::Soon` batch is synced at once unless the last sync was within this interval, and otherwise
/// when it ends. This saves most syncs under continuous load.
const SOON_INTERVAL: Duration = Duration::from_millis(25);
/// A relaxed batch is synced after this time, or once `RELAXED_BYTES` are unsynced. It is long enough to save
/// nearly all syncs, and well below [`RELAXED_SYNC`] because replicas cannot apply the batch until then.
const RELAXED_INTERVAL: Duration = Duration::from_millis(50);
const RELAXED_BYTES: u64 = 8 << 20;
/// With less room than this, the worker leaves a batch to the thread, because it may need a new segment.
const MIN_ROOM_BYTES: u64 = 1 << 20;
const _: () = assert!(RELAXED_INTERVAL.as_millis() * 2 < RELAXED_SYNC.as_millis());
/// Larger writes go through the thread.
const MAX_DIRECT_BYTES: u64 = 256 << 10;
/// The thread does housekeeping after the kernel has written this many bytes, or after the interval.
const HOUSEKEEPING_BYTES: u64 = 256 << 10;
const HOUSEKEEPING_INTERVAL: Duration = Duration::from_millis(50);
/// The exit code of a process that can no longer trust its disk (`EX_IOERR`).
const EXIT_CODE: i32 = 74;

/// A job for the log writer.
#[derive(Debug)]
pub enum Job {
    /// Make a batch durable, in order.
    Persist(Batch),
    /// Read entries from the log.
    Fetch {
        partition: PartitionId,
        from: u64,
        /// Inclusive.
        to: u64,
        /// An approximate limit.
        max_bytes: usize,
    },
    /// Write a snapshot chunk.
    Snapshot(SnapshotWrite),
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
struct Shared {
    queue: Mutex<Queue>,
    wakeup: Condvar,
    thread: Mutex<Option<JoinHandle<()>>>,
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
    }
}

/// The worker's handle to its log writer.
#[derive(Clone, Debug)]
pub struct LogHandle {
    shared: Arc<Shared>,
    writer: Arc<Writer<RealDisk>>,
}

impl LogHandle {
    /// Queues and drains `jobs`. Must also be called, even with no jobs, after [`LogHandle::take_written`] to
    /// start those queued meanwhile.
    pub fn push(&self, jobs: &mut Vec<Job>) {
        let mut queue = self.shared.lock();
        queue.unwritten += jobs.iter().filter(|job| matches!(job, Job::Persist(_))).count();
        queue.jobs.append(jobs);
        self.writer.schedule(&self.shared, &mut queue);
    }

    /// A descriptor that becomes readable when [`LogHandle::take_written`] has a result; `None` without
    /// asynchronous writes.
    ///
    /// # Errors
    /// Fails if the process has too many open files.
    pub fn completion_fd(&self) -> io::Result<Option<OwnedFd>> {
        self.writer.direct().as_ref().map(DirectWriter::event).transpose()
    }

    /// If the kernel's write has completed, returns the number of the last batch that it made durable.
    pub fn take_written(&self) -> Option<u64> {
        self.writer.take_written(&self.shared, &mut self.shared.lock(), false)
    }

    /// Writes a relaxed batch on the calling thread, if the log is free and no earlier batch is pending.
    /// Returns whether it did.
    pub fn write_now(&self, batch: &Batch) -> bool {
        let mut queue = self.shared.lock();
        if queue.unwritten > 0 || queue.stopping || queue.turn == Turn::Kernel {
            return false;
        }
        let Ok(mut journal) = self.writer.journal.try_lock() else { return false };
        if journal.is_full() || journal.remaining_bytes() < MIN_ROOM_BYTES + batch_bytes(batch) {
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

    /// Finishes the queued jobs and joins the thread.
    ///
    /// # Errors
    /// Fails if the thread panicked, which leaves the state of the disk unknown.
    pub fn stop(&self) -> Result<(), String> {
        let mut queue = self.shared.lock();
        queue.stopping = true;
        // The worker has exited, so complete the kernel's write here.
        self.writer.take_written(&self.shared, &mut queue, true);
        drop(queue);
        self.shared.wakeup.notify_one();
        let thread = self.shared.thread.lock().unwrap_or_else(|poisoned| poisoned.into_inner()).take();
        match thread.map(JoinHandle::join) {
            Some(Err(_)) => Err("a log thread panicked: see the message above".into()),
            Some(Ok(())) | None => Ok(()),
        }
    }
}

/// Opens a worker's log, starts its thread, and returns the recovered replicas.
///
/// # Errors
/// Fails, naming the file, if the folder cannot be opened or is damaged.
pub fn open(node: Arc<Node>, index: usize, folder: &Path) -> Result<(LogHandle, Vec<Recovered>), String> {
    let disk =
        RealDisk::open(folder).map_err(|error| format!("cannot open {}: {error}", folder.display()))?;
    let options = Options { segment_bytes: node.context.config.storage.segment_bytes, ..Options::default() };
    let placement = node.first_placement.clone();
    let make_table = |partition| match placement.get(partition) {
        Some(placed) => Table::with_slots(placed.first_slot, placed.last_slot),
        None => Table::new(),
    };
    let opened = Journal::open(disk, options, |partition| SnapshotContent::Table(make_table(partition)));
    let (journal, recovered) = opened.map_err(|error| open_error(folder, &error))?;
    let shared = Arc::new(Shared::default());
    let folder = folder.display().to_string();
    let direct = DirectWriter::new(&journal.newest_file());
    let direct = direct.inspect_err(|error| tracing::info!(folder, %error, "asynchronous writes are unavailable; the log thread does all writes"));
    let writer =
        Arc::new(Writer { node, folder, journal: Mutex::new(journal), direct: Mutex::new(direct.ok()) });
    let log = LogThread::new(index, shared.clone(), writer.clone());
    let thread = std::thread::Builder::new().name(format!("log-{index}")).spawn(move || run_or_exit(log));
    let thread = thread.map_err(|error| format!("cannot start a thread: {error}"))?;
    *shared.thread.lock().unwrap_or_else(|poisoned| poisoned.into_inner()) = Some(thread);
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

/// Runs a log thread and exits the process if it panics: a node that no longer writes must not appear alive.
fn run_or_exit<D: Disk>(log: LogThread<D>) {
    let folder = log.writer.folder.clone();
    if catch_unwind(AssertUnwindSafe(|| log.run())).is_err() {
        exit_process(&folder, &"the log thread panicked, see the message above");
    }
}

/// The log state shared by the thread and the worker.
#[derive(Debug)]
struct Writer<D: Disk> {
    node: Arc<Node>,
    folder: String,
    journal: Mutex<Journal<D>>,
    direct: Mutex<Option<DirectWriter>>,
}

impl<D: Disk> Writer<D> {
    fn lock(&self) -> MutexGuard<'_, Journal<D>> {
        self.journal.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
    }

    fn direct(&self) -> MutexGuard<'_, Option<DirectWriter>> {
        self.direct.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
    }

    /// Starts the queued jobs, by submitting them to the kernel if the log is free or else by waking the
    /// thread.
    fn schedule(&self, shared: &Shared, queue: &mut Queue) {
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
    fn write_directly(&self, shared: &Shared, queue: &mut Queue) -> bool {
        let mut direct = self.direct();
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
        let mut journal = self.lock();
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
    fn take_written(&self, shared: &Shared, queue: &mut Queue, block: bool) -> Option<u64> {
        if queue.turn != Turn::Kernel {
            return None;
        }
        let is_done = self.direct().as_mut().map(|direct| direct.is_done(block));
        match is_done.expect("a kernel write is in flight") {
            Ok(true) => {}
            Ok(false) => return None,
            Err(error) if error.kind() == io::ErrorKind::StorageFull => {
                queue.requeue_in_flight(shared);
                return None;
            }
            Err(error) => self.die(&error),
        }
        let number = self.lock().complete_write();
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

    fn count_sync(&self, start: Option<Instant>) {
        let stats = &self.node.context.stats;
        stats.fsyncs.add(1);
        let took_us = start.map_or(0, |start| start.elapsed().as_micros() as u64);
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
    fn requeue_in_flight(&mut self, shared: &Shared) {
        self.in_flight.append(&mut self.jobs);
        std::mem::swap(&mut self.jobs, &mut self.in_flight);
        (self.turn, self.awaits_turn, self.needs_thread) = (Turn::Free, false, true);
        shared.wakeup.notify_one();
    }

    /// Schedules housekeeping for `at`, unless it is due earlier.
    fn schedule_housekeeping(&mut self, at: Instant, shared: &Shared) {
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

struct LogThread<D: Disk> {
    index: usize,
    shared: Arc<Shared>,
    writer: Arc<Writer<D>>,
    /// Not appended yet.
    batches: VecDeque<Batch>,
    /// Pending fetches and snapshot writes.
    other_jobs: VecDeque<Job>,
    /// Whether the shard was notified that the disk is full.
    full: bool,
    /// When the full disk was last retried.
    reclaimed_at: Instant,
}

impl<D: Disk> LogThread<D> {
    fn new(index: usize, shared: Arc<Shared>, writer: Arc<Writer<D>>) -> LogThread<D> {
        let (batches, other_jobs) = (VecDeque::new(), VecDeque::new());
        LogThread { index, shared, writer, batches, other_jobs, full: false, reclaimed_at: Instant::now() }
    }

    fn run(mut self) {
        while self.take_jobs() {
            self.commit();
            self.run_other_job();
            self.retry_if_full();
        }
        self.commit();
        self.sync(false);
        self.writer.lock().housekeeping(true).unwrap_or_else(|error| self.writer.die(&error));
    }

    /// Takes the queued jobs, waiting if there is nothing to do. Returns false if the node is stopping.
    fn take_jobs(&mut self) -> bool {
        let mut queue = self.shared.lock();
        if queue.turn == Turn::Thread && self.batches.is_empty() && self.other_jobs.is_empty() {
            (queue.turn, queue.needs_thread) = (Turn::Free, false);
            self.writer.schedule(&self.shared, &mut queue);
        }
        let (is_for_thread, housekeeping_due) = loop {
            let now = Instant::now();
            let reclaim_at = self.full.then_some(self.reclaimed_at + RECLAIM_INTERVAL);
            let due_at = queue.sync_at.into_iter().chain(reclaim_at).min();
            let is_due = |at: Option<Instant>| at.is_some_and(|at| at <= now);
            let has_more = queue.needs_thread || queue.stopping || !self.other_jobs.is_empty();
            let is_for_thread = has_more || queue.unsynced >= RELAXED_BYTES || is_due(due_at);
            let housekeeping_due = is_due(queue.housekeeping_at);
            queue.awaits_turn = (is_for_thread || housekeeping_due) && queue.turn == Turn::Kernel;
            if (is_for_thread || housekeeping_due) && !queue.awaits_turn {
                break (is_for_thread, housekeeping_due);
            }
            let next = due_at.into_iter().chain(queue.housekeeping_at).min().filter(|_| !queue.awaits_turn);
            queue = match next {
                Some(next) => {
                    let waited = self.shared.wakeup.wait_timeout(queue, next - now);
                    waited.unwrap_or_else(|poisoned| poisoned.into_inner()).0
                }
                None => self.shared.wakeup.wait(queue).unwrap_or_else(|poisoned| poisoned.into_inner()),
            };
        };
        (queue.turn, queue.needs_thread) = (Turn::Thread, false);
        // If only housekeeping is due, leave the queued jobs for the kernel.
        let jobs = if is_for_thread { std::mem::take(&mut queue.jobs) } else { Vec::new() };
        let is_running = !queue.stopping;
        if housekeeping_due {
            let is_idle = std::mem::take(&mut queue.bytes_since_housekeeping) == 0 && queue.jobs.is_empty();
            queue.housekeeping_at = (!is_idle).then(|| Instant::now() + HOUSEKEEPING_INTERVAL);
            drop(queue);
            self.writer.lock().housekeeping(is_idle).unwrap_or_else(|error| self.writer.die(&error));
        }
        for job in jobs {
            match job {
                Job::Persist(batch) => self.batches.push_back(batch),
                other => self.other_jobs.push_back(other),
            }
        }
        is_running
    }

    /// Appends all batches, syncs once if that is due, and reports the progress.
    fn commit(&mut self) {
        let (mut appended, mut bytes) = (0, 0);
        let (mut urgency, mut report_written) = (Urgency::Relaxed, None);
        while let Some(batch) = self.batches.front() {
            let result = self.writer.lock().append(batch);
            match result {
                Ok(()) => {
                    urgency = urgency.min(batch.urgency);
                    if batch.notify_written {
                        report_written = Some(batch.number);
                    }
                    bytes += self.writer.count(batch);
                    self.batches.pop_front();
                    appended += 1;
                }
                Err(AppendError::Full) => {
                    self.set_full(true);
                    break;
                }
                Err(error) => self.writer.die(&error),
            }
        }
        let mut queue = self.shared.lock();
        queue.unwritten -= appended;
        if appended > 0 {
            queue.note_written(bytes, urgency);
        }
        let sync_due = queue.is_sync_due();
        drop(queue);
        if let Some(number) = report_written {
            self.deliver(Delivery::Written(number));
        }
        if sync_due {
            self.sync(urgency == Urgency::Relaxed);
        }
        let is_full = appended > 0 && self.writer.lock().is_full();
        if is_full && !self.full {
            self.set_full(true);
        }
    }

    /// Syncs the written batches and reports them as durable. With `in_background`, no request waits for the
    /// sync and the worker may keep writing.
    fn sync(&mut self, in_background: bool) {
        let mut queue = self.shared.lock();
        if queue.sync_at.take().is_none() {
            return;
        }
        queue.unsynced = 0;
        let start = Instant::now();
        queue.synced_at = Some(start);
        drop(queue);
        if in_background {
            // Do most of the sync without the lock, so that the worker can keep writing.
            let file = self.writer.lock().newest_file();
            file.sync().unwrap_or_else(|error| self.writer.die(&error));
        }
        let number = self.writer.lock().sync().unwrap_or_else(|error| self.writer.die(&error));
        self.writer.count_sync(Some(start));
        self.deliver(Delivery::Persisted(number));
        if in_background {
            // Needed for the worker's own writes; batches appended by the thread trigger maintenance
            // themselves.
            self.writer.lock().maintain().unwrap_or_else(|error| self.writer.die(&error));
        }
    }

    fn run_other_job(&mut self) {
        let input = match self.other_jobs.pop_front() {
            Some(Job::Fetch { partition, from, to, max_bytes }) => {
                let entries = self.writer.lock().fetch(partition, from, to, max_bytes);
                let entries = entries.unwrap_or_else(|error| self.writer.die(&error));
                Some(Input::Fetched { partition, from, entries })
            }
            Some(Job::Snapshot(write)) => {
                let (partition, snapshot) = write.file();
                let mut journal = self.writer.lock();
                let written = journal.snapshot(write);
                let is_full = journal.is_full();
                drop(journal);
                match written {
                    Ok(progress) => progress.map(Input::from),
                    Err(SnapshotError::Full) => {
                        // A snapshot needs much more space than a write, so the log may not be full.
                        if is_full {
                            self.set_full(true);
                        }
                        Some(Input::SnapshotFailed { partition, snapshot })
                    }
                    Err(error) => self.writer.die(&error),
                }
            }
            Some(Job::Persist(_)) | None => None,
        };
        if let Some(input) = input {
            self.deliver(Delivery::Input(input));
        }
    }

    /// Retries the waiting batches if there is space. The shard is notified only once all of them are
    /// written.
    fn retry_if_full(&mut self) {
        if !self.full || self.reclaimed_at.elapsed() < RECLAIM_INTERVAL {
            return;
        }
        self.reclaimed_at = Instant::now();
        let room = self.writer.lock().try_reclaim().unwrap_or_else(|error| self.writer.die(&error));
        if room {
            self.commit();
            let is_full = self.writer.lock().is_full();
            if self.batches.is_empty() && !is_full {
                self.set_full(false);
            }
        }
    }

    fn set_full(&mut self, full: bool) {
        if self.full == full {
            return;
        }
        self.full = full;
        self.reclaimed_at = Instant::now();
        let full_logs = &self.writer.node.context.stats.full_logs;
        let folder = &self.writer.folder;
        if full {
            full_logs.add(1);
            tracing::error!(
                folder,
                "the disk is full or no more files can be opened: writes are refused, reads continue"
            );
        } else {
            full_logs.sub(1);
            tracing::info!(folder, "the disk has space again: writes are accepted");
        }
        self.deliver(Delivery::Input(Input::Disk { full }));
    }

    fn deliver(&self, delivery: Delivery) {
        self.writer.node.inboxes[self.index].push(delivery);
    }
}

fn exit_process(folder: &str, error: &dyn std::fmt::Display) -> ! {
    tracing::error!(folder, %error, "the log failed; exiting");
    Stderr::line(&format!("consort: {folder}: {error}: the log failed, so this process stops at once"));
    std::process::exit(EXIT_CODE);
}

/// The approximate size of a batch in the log.
fn batch_bytes(batch: &Batch) -> u64 {
    batch.writes.iter().map(record_bytes).sum()
}

/// The approximate size of a record in the log.
fn record_bytes(write: &Write) -> u64 {
    match write {
        Write::Append { entry, .. } => entry.payload.len() as u64 + 32,
        Write::State { state, .. } => state.len() as u64 + 32,
        Write::Lost { entries, .. } => entries.iter().map(|lost| lost.payload.len() as u64 + 40).sum(),
        Write::Reset { .. } | Write::Trim { .. } | Write::Forget { .. } => 32,
    }
}

#[cfg(test)]
mod tests {
    use consort_storage::MemoryDisk;
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

    use super::*;
    use crate::datadir::format::DataFolder;
    use crate::datadir::identity::{Identity, derived_id};
    use crate::datadir::roster::Roster;
    use crate::testing::{Folder, three_nodes};

    const SEGMENT_BYTES: u64 = 64 << 10;

    fn node(folder: &Folder) -> Arc<Node> {
        let mut config = three_nodes();
        config.data = folder.path().to_path_buf();
        config.storage.segment_bytes = 4 << 20;
        let identity = Identity::new(&config, derived_id("test", "n1"), 1);
        let roster = Roster::load(&config.data).unwrap();
        let checkpoint =
            crate::datadir::catalogue_checkpoint::CatalogueCheckpoint::open(&config.data).unwrap();
        let lock = consort_storage::FolderLock::acquire(&config.data).unwrap();
        Arc::new(Node::new(
            config,
            DataFolder { identity, roster, founding: None, losses: 0, checkpoint, lock },
        ))
    }

    fn log(disk: MemoryDisk, folder: &Folder) -> LogThread<MemoryDisk> {
        let node = node(folder);
        let options = Options { segment_bytes: SEGMENT_BYTES, ..Options::default() };
        let (journal, _) = Journal::open(disk, options, |_| SnapshotContent::Table(Table::new())).unwrap();
        let writer =
            Writer { node, folder: "memory".into(), journal: Mutex::new(journal), direct: Mutex::default() };
        LogThread::new(0, Arc::default(), Arc::new(writer))
    }

    /// A batch whose state is its number followed by `bytes` bytes.
    fn batch(number: u64, bytes: usize) -> Batch {
        let state = [&number.to_le_bytes()[..], &vec![7; bytes]].concat();
        let writes = vec![Write::State { partition: PartitionId(0), state: state.into() }];
        Batch { number, writes, ..Batch::default() }
    }

    /// The number of the last batch recovered from a copy of the log's current files.
    fn last_in_files(folder: &Folder) -> u64 {
        let copy = Folder::new();
        for file in std::fs::read_dir(folder.path().join("log")).unwrap() {
            let file = file.unwrap();
            std::fs::copy(file.path(), copy.path().join(file.file_name())).unwrap();
        }
        let disk = RealDisk::open(copy.path()).unwrap();
        let (_, recovered) =
            Journal::open(disk, Options::default(), |_| SnapshotContent::Table(Table::new())).unwrap();
        let state = recovered.first().and_then(|recovered| recovered.state.clone());
        state.map_or(0, |state| u64::from_le_bytes(*state.first_chunk().unwrap()))
    }

    fn reported(log: &LogThread<MemoryDisk>) -> Vec<String> {
        let mut deliveries = Vec::new();
        log.writer.node.inboxes[0].take(&mut deliveries);
        deliveries.iter().map(|delivery| format!("{delivery:?}")).collect()
    }

    /// Opens a log in a folder and returns its handle, the node and the recovered replicas.
    fn opened(folder: &Folder) -> (LogHandle, Arc<Node>, Vec<Recovered>) {
        let node = node(folder);
        let (handle, recovered) = open(node.clone(), 0, &folder.path().join("log")).unwrap();
        (handle, node, recovered)
    }

    /// Polls like a worker until batch `number` is durable.
    fn wait_for(handle: &LogHandle, node: &Node, number: u64) {
        let mut deliveries = Vec::new();
        loop {
            let written = handle.take_written();
            handle.push(&mut Vec::new());
            node.inboxes[0].take(&mut deliveries);
            let reported = deliveries.drain(..).filter_map(|delivery| match delivery {
                Delivery::Persisted(number) => Some(number),
                _ => None,
            });
            if written.into_iter().chain(reported).any(|durable| durable >= number) {
                return;
            }
            std::thread::yield_now();
        }
    }

    #[test]
    fn kernel_thread_and_worker_write_one_log() {
        let folder = Folder::new();
        let (handle, node, _) = opened(&folder);
        // An irregular sequence of batch kinds.
        let mixed = |number: u64| number.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 40;
        let batch_for = |number: u64| match mixed(number) % 10 {
            // Written by the worker if possible, otherwise by the thread.
            0..=2 => Batch { urgency: Urgency::Relaxed, notify_written: true, ..batch(number, 10) },
            // Too large for a direct write; these eventually fill a segment.
            3 => batch(number, MAX_DIRECT_BYTES as usize + 1),
            4 => Batch { urgency: Urgency::Soon, ..batch(number, 100) },
            _ => batch(number, 5000),
        };
        for number in 1..=400 {
            let batch = batch_for(number);
            if batch.urgency != Urgency::Relaxed || !handle.write_now(&batch) {
                handle.push(&mut vec![Job::Persist(batch)]);
            }
            if mixed(number) % 7 == 0 {
                wait_for(&handle, &node, number);
                assert_eq!(last_in_files(&folder), number, "a durable batch is in the files");
            }
        }
        handle.push(&mut vec![Job::Persist(batch(401, 77))]);
        handle.stop().unwrap();
        drop(handle);
        assert_eq!(last_in_files(&folder), 401, "stopping finishes the queued batches");
    }

    /// Runs in its own process, because other tests could not open files meanwhile.
    #[test]
    fn a_log_goes_on_in_another_segment_though_no_more_files_can_be_opened() {
        const ALONE: &str = "CONSORT_TEST_ALONE";
        if std::env::var_os(ALONE).is_none() {
            // The harness names the thread after the test.
            let thread = std::thread::current();
            let name = thread.name().unwrap();
            let mut alone = std::process::Command::new(std::env::current_exe().unwrap());
            let ended = alone.args(["--exact", name]).env(ALONE, "yes").output().unwrap();
            return assert!(ended.status.success(), "{ended:?}");
        }
        let folder = Folder::new();
        let (handle, node, _) = opened(&folder);
        let write = |batch: Batch| {
            let number = batch.number;
            handle.push(&mut vec![Job::Persist(batch)]);
            wait_for(&handle, &node, number);
        };
        write(batch(1, 10));
        // The thread starts a new segment.
        write(batch(2, 3 << 20));
        write(batch(3, 3 << 20));
        let limit = getrlimit(Resource::Nofile);
        setrlimit(Resource::Nofile, Rlimit { current: Some(100), ..limit }).unwrap();
        let others: Vec<_> = std::iter::from_fn(|| std::fs::File::open("/dev/null").ok()).collect();
        write(batch(4, 10));
        drop(others);
        write(batch(5, 10));
        handle.stop().unwrap();
        drop(handle);
        assert_eq!(last_in_files(&folder), 5);
    }

    #[test]
    fn soon_batch_syncs_at_once_unless_recently_synced() {
        let folder = Folder::new();
        let mut log = log(MemoryDisk::new(), &folder);
        let mut write = |number, urgency| {
            log.batches.push_back(Batch { urgency, ..batch(number, 10) });
            log.shared.lock().unwritten = 1;
            log.commit();
            let told = reported(&log);
            // Make the last sync always look recent.
            log.shared.lock().synced_at = Some(Instant::now() + Duration::from_secs(3600));
            told
        };
        assert_eq!(write(1, Urgency::Soon), ["Persisted(1)"]);
        assert_eq!(write(2, Urgency::Soon), [""; 0], "the sync is deferred");
        assert_eq!(write(3, Urgency::Immediate), ["Persisted(3)"], "an urgent batch is synced at once");
        assert_eq!(write(4, Urgency::Relaxed), [""; 0]);
    }

    #[test]
    fn thread_retries_batches_after_kernel_write_finds_no_space() {
        let (disk, folder) = (MemoryDisk::new(), Folder::new());
        let mut log = log(disk.clone(), &folder);
        disk.limit_space(Some(0));
        disk.copy_on_write(true);
        let shared = log.shared.clone();
        let mut queue = shared.lock();
        // One batch is submitted to the kernel and another is queued behind it.
        let first = batch(1, 10);
        assert!(log.writer.lock().prepare_write(std::iter::once(&first)).unwrap().is_some());
        queue.in_flight.push(Job::Persist(first));
        queue.jobs.push(Job::Persist(batch(2, 10)));
        (queue.turn, queue.unwritten) = (Turn::Kernel, 2);
        queue.requeue_in_flight(&shared);
        drop(queue);
        assert!(log.take_jobs());
        log.commit();
        assert_eq!(reported(&log), ["Input(Disk { full: true })"]);
        disk.limit_space(None);
        log.reclaimed_at -= RECLAIM_INTERVAL;
        log.retry_if_full();
        assert_eq!(reported(&log), ["Persisted(2)", "Input(Disk { full: false })"]);
        assert_eq!(log.shared.lock().unwritten, 0);
    }

    #[test]
    fn full_disk_at_start_does_not_suggest_rebuild() {
        let disk = MemoryDisk::new();
        let open =
            || Journal::open(disk.clone(), Options::default(), |_| SnapshotContent::Table(Table::new()));
        drop(open().unwrap());
        let refused = || open_error(Path::new("shard-0"), &open().unwrap_err());
        disk.limit_space(Some(0));
        disk.copy_on_write(true);
        let full = refused();
        assert!(full.contains("make room and start again") && !full.contains("--rebuild"), "{full}");
        disk.limit_space(None);
        disk.damage("wal-00000001", |bytes| bytes[0] = 0).unwrap();
        assert!(refused().contains("--rebuild"));
    }

    #[test]
    fn batch_is_written_once_the_disk_has_space() {
        let (disk, folder) = (MemoryDisk::new(), Folder::new());
        let mut log = log(disk.clone(), &folder);
        disk.limit_space(Some(0));
        log.batches.push_back(batch(1, 4 * SEGMENT_BYTES as usize));
        log.shared.lock().unwritten = 1;
        log.commit();
        assert_eq!(reported(&log), ["Input(Disk { full: true })"]);
        assert_eq!((log.batches.len(), log.writer.node.context.stats.full_logs.get()), (1, 1));
        log.reclaimed_at -= RECLAIM_INTERVAL;
        log.retry_if_full();
        assert!(reported(&log).is_empty(), "still full");
        disk.limit_space(None);
        log.reclaimed_at -= RECLAIM_INTERVAL;
        log.retry_if_full();
        assert_eq!(reported(&log), ["Persisted(1)", "Input(Disk { full: false })"]);
        assert_eq!((log.batches.len(), log.writer.node.context.stats.full_logs.get()), (0, 0));
    }
}
