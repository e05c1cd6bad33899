//! The log thread: carries out what one worker's shard wants done to the disk, so that no worker ever waits for it.
//!
//! It takes everything that is queued, appends all batches, makes them durable with one sync and tells the worker the
//! number of the last: the longer a sync takes, the more of them the next one serves. Between two syncs it does one other
//! thing at most (a piece of a snapshot, a fetch), so that those do not hold commits up for long.
//!
//! Batches that nobody wants to be durable at once ([`Urgency`]) are only written, and synced a little later with
//! whatever has come until then. The worker writes relaxed ones itself if nothing else is going on ([`LogHandle::write_now`]): that costs
//! it less than to have the thread woken, and to be woken.
//!
//! Where the system can write while its caller goes on ([`DirectWriter`]), most batches need no thread at all: whoever leaves one has the kernel write what waits, if the
//! log is nobody's [`Turn`], and the worker hears from the kernel when that is durable. The thread then only keeps house, and does what the kernel cannot. If the kernel
//! finds no room, nothing was appended, and the thread gets the batches.
//!
//! A write or sync that fails stops the process: what is on the disk is not known any more, and the next start finds out. A
//! full disk does not: the shard is told, batches wait, and the thread looks for room every second; once the batches that
//! waited are written, the shard is told that too. A panic ends the process as a failed write does.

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
use consort_replication::contract::recovered::Content;
use consort_replication::shard::Recovered;
use consort_storage::journal::{Journal, Options};
use consort_storage::{AppendError, DirectWriter, Disk, File as _, OpenError, RealDisk, SnapshotError};

use crate::base::stderr::Stderr;
use crate::datadir::unclean_shutdown;
use crate::node::Node;
use crate::worker::inbox::Delivery;

/// How often a full disk is looked at again.
const RECLAIM_INTERVAL: Duration = Duration::from_secs(1);
/// A batch that is to be durable soon is synced at once if nothing was within this time, and otherwise when it is over: who writes all the time
/// spares most syncs.
const SOON_INTERVAL: Duration = Duration::from_millis(25);
/// A batch that is relaxed is synced after this time, or when so many bytes wait: long enough to spare nearly all syncs, and short
/// against [`RELAXED_SYNC`] since until then replicas cannot apply it.
const RELAXED_INTERVAL: Duration = Duration::from_millis(50);
const RELAXED_BYTES: u64 = 8 << 20;
/// A worker leaves a batch to the thread if less room than this is left: it may have to begin a new file.
const LEAST_ROOM: u64 = 1 << 20;
const _: () = assert!(RELAXED_INTERVAL.as_millis() * 2 < RELAXED_SYNC.as_millis());
/// More than so much is written by the thread.
const DIRECT_BYTES: u64 = 256 << 10;
/// The thread keeps house after the kernel has written so much, or after this time.
const HOUSE_BYTES: u64 = 256 << 10;
const HOUSE_INTERVAL: Duration = Duration::from_millis(50);
/// The exit code of a process that can no longer trust its disk (`EX_IOERR`).
const EXIT_CODE: i32 = 74;

/// Something to be done.
#[derive(Debug)]
pub enum Job {
    /// Make durable, in order.
    Persist(Batch),
    /// Read back.
    Fetch {
        /// Whose entries.
        partition: PartitionId,
        /// The first.
        from: u64,
        /// The last, included.
        to: u64,
        /// About how many bytes at the most.
        max_bytes: usize,
    },
    /// Write a piece of a snapshot.
    Snapshot(SnapshotWrite),
}

/// Who writes to the log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Turn {
    #[default]
    Nobody,
    Thread,
    Kernel,
}

#[derive(Debug, Default)]
struct Queue {
    jobs: Vec<Job>,
    /// What the kernel writes.
    under_way: Vec<Job>,
    stopping: bool,
    turn: Turn,
    /// There is something that only the thread can do.
    calls_thread: bool,
    /// The thread waits for its turn.
    awaits_turn: bool,
    /// Bytes that the kernel has written since the thread kept house, and when it is to do so.
    unkept: u64,
    house_at: Option<Instant>,
    /// Batches that were left here and are not written yet: no later one may be before.
    unwritten: usize,
    /// Bytes that are written and not synced, and when they are to be at the latest.
    unsynced: u64,
    sync_at: Option<Instant>,
    synced_at: Option<Instant>,
}

#[derive(Debug, Default)]
struct Shared {
    queue: Mutex<Queue>,
    filled: Condvar,
    thread: Mutex<Option<JoinHandle<()>>>,
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
    }
}

/// The way to a log thread.
#[derive(Clone, Debug)]
pub struct LogHandle {
    shared: Arc<Shared>,
    writer: Arc<Writer<RealDisk>>,
}

impl LogHandle {
    /// Leaves jobs, or none; `jobs` is empty afterwards. To be called after [`LogHandle::take_written`], too, for what waited meanwhile.
    pub fn push(&self, jobs: &mut Vec<Job>) {
        let mut queue = self.shared.lock();
        queue.unwritten += jobs.iter().filter(|job| matches!(job, Job::Persist(_))).count();
        queue.jobs.append(jobs);
        self.writer.go_on(&self.shared, &mut queue);
    }

    /// What becomes readable when [`LogHandle::take_written`] has something; nothing if the kernel writes nothing for this log.
    ///
    /// # Errors
    /// The process has too many files open.
    pub fn event(&self) -> io::Result<Option<OwnedFd>> {
        self.writer.direct().as_ref().map(DirectWriter::event).transpose()
    }

    /// If the kernel is done: the number of the last batch that is durable by what it did.
    pub fn take_written(&self) -> Option<u64> {
        self.writer.take_written(&self.shared, &mut self.shared.lock(), false)
    }

    /// Writes a relaxed batch, if nothing has to be written before it and the log is free. Says whether it did.
    pub fn write_now(&self, batch: &Batch) -> bool {
        let mut queue = self.shared.lock();
        if queue.unwritten > 0 || queue.stopping || queue.turn == Turn::Kernel {
            return false;
        }
        let Ok(mut journal) = self.writer.journal.try_lock() else { return false };
        if journal.is_full() || journal.room() < LEAST_ROOM + bytes_of(batch) {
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
            self.shared.filled.notify_one();
        }
        true
    }

    /// Has the thread finish what is queued and end, and waits for that.
    ///
    /// # Errors
    /// The thread panicked: what is on the disk is not known.
    pub fn stop(&self) -> Result<(), String> {
        let mut queue = self.shared.lock();
        queue.stopping = true;
        // The worker is gone, and would have called the thread.
        self.writer.take_written(&self.shared, &mut queue, true);
        drop(queue);
        self.shared.filled.notify_one();
        let thread = self.shared.thread.lock().unwrap_or_else(|poisoned| poisoned.into_inner()).take();
        match thread.map(JoinHandle::join) {
            Some(Err(_)) => Err("a log thread panicked: see the message above".into()),
            Some(Ok(())) | None => Ok(()),
        }
    }
}

/// Opens a worker's log and starts its thread. Returns what was found.
///
/// # Errors
/// The folder cannot be opened or is damaged; the text names the file.
pub fn open(node: Arc<Node>, index: usize, folder: &Path) -> Result<(LogHandle, Vec<Recovered>), String> {
    let disk =
        RealDisk::open(folder).map_err(|error| format!("cannot open {}: {error}", folder.display()))?;
    let options = Options { segment_bytes: node.context.config.storage.segment_bytes, ..Options::default() };
    let placement = node.first_placement.clone();
    let make_table = |partition| match placement.get(partition) {
        Some(placed) => Table::with_slots(placed.first_slot, placed.last_slot),
        None => Table::new(),
    };
    let opened = Journal::open(disk, options, |partition| Content::Table(make_table(partition)));
    let (journal, recovered) = opened.map_err(|error| refusal(folder, &error))?;
    let shared = Arc::new(Shared::default());
    let folder = folder.display().to_string();
    let direct = DirectWriter::new(&journal.newest_file());
    let direct = direct.inspect_err(|error| tracing::info!(folder, %error, "a thread writes all of the log"));
    let writer =
        Arc::new(Writer { node, folder, journal: Mutex::new(journal), direct: Mutex::new(direct.ok()) });
    let log = Log::new(index, shared.clone(), writer.clone());
    let thread = std::thread::Builder::new().name(format!("log-{index}")).spawn(move || watch(log));
    let thread = thread.map_err(|error| format!("cannot start a thread: {error}"))?;
    *shared.thread.lock().unwrap_or_else(|poisoned| poisoned.into_inner()) = Some(thread);
    Ok((LogHandle { shared, writer }, recovered))
}

fn refusal(folder: &Path, error: &OpenError) -> String {
    // Some file systems take new room even for what is written in the place of something else.
    let advice = match error.is_full() {
        true => "The disk is full: make room and start again",
        false => "If it cannot be mended, start with --rebuild",
    };
    format!("{}: {error}. {advice}", folder.display())
}

/// Runs a log. If that panics the process ends: a node that no longer writes must not look alive.
fn watch<D: Disk>(log: Log<D>) {
    let folder = log.writer.folder.clone();
    if catch_unwind(AssertUnwindSafe(|| log.run())).is_err() {
        end(&folder, &"the log thread panicked, see the message above");
    }
}

/// The log itself, which the worker may write to as well.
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

    /// If it is nobody's turn, has the kernel write what waits, or calls the thread.
    fn go_on(&self, shared: &Shared, queue: &mut Queue) {
        let is_kernels = match queue.turn {
            Turn::Nobody => queue.jobs.is_empty() || self.write_directly(shared, queue),
            // Once that is done there is another call.
            Turn::Kernel => true,
            Turn::Thread => false,
        };
        if !is_kernels && !std::mem::replace(&mut queue.calls_thread, true) {
            shared.filled.notify_one();
        }
    }

    /// Has the kernel write all that waits, or leaves it for later if it may wait. False: that is for the thread.
    fn write_directly(&self, shared: &Shared, queue: &mut Queue) -> bool {
        let mut direct = self.direct();
        let Some(direct) =
            direct.as_mut().filter(|_| queue.sync_at.is_none() && !queue.calls_thread && !queue.stopping)
        else {
            return false;
        };
        let batches = queue.jobs.iter().map_while(|job| match job {
            Job::Persist(batch) if batch.urgency != Urgency::Relaxed && !batch.tells_written => Some(batch),
            _ => None,
        });
        let bytes = batches.clone().map(bytes_of).sum::<u64>();
        if batches.clone().count() < queue.jobs.len() || bytes > DIRECT_BYTES {
            return false;
        }
        let now = Instant::now();
        let soon = queue.synced_at.map(|before| before + SOON_INTERVAL).filter(|soon| now < *soon);
        if let Some(soon) = soon
            && batches.clone().all(|batch| batch.urgency == Urgency::Soon)
        {
            queue.keep_house_at(soon, shared);
            return true;
        }
        let mut journal = self.lock();
        let unwritten = journal.append_unwritten(batches);
        let Some(unwritten) = unwritten.unwrap_or_else(|error| self.die(&error)) else { return false };
        match direct.begin(&unwritten) {
            Ok(()) => {}
            // The log has begun another file, which the thread has open.
            Err(error) if error.kind() == io::ErrorKind::StorageFull => return false,
            Err(error) => self.die(&error),
        }
        std::mem::swap(&mut queue.jobs, &mut queue.under_way);
        queue.synced_at = Some(now);
        queue.unkept += bytes;
        queue.turn = Turn::Kernel;
        true
    }

    /// If the kernel is done, or when it is (`waits`), it is nobody's turn. Returns the number of the last batch that is durable by what it did.
    fn take_written(&self, shared: &Shared, queue: &mut Queue, waits: bool) -> Option<u64> {
        if queue.turn != Turn::Kernel {
            return None;
        }
        let is_done = self.direct().as_mut().map(|direct| direct.is_done(waits));
        match is_done.expect("it has something of ours") {
            Ok(true) => {}
            Ok(false) => return None,
            Err(error) if error.kind() == io::ErrorKind::StorageFull => {
                queue.take_back(shared);
                return None;
            }
            Err(error) => self.die(&error),
        }
        let number = self.lock().note_written();
        queue.unwritten -= queue.under_way.len();
        for job in queue.under_way.drain(..) {
            if let Job::Persist(batch) = job {
                self.count(&batch);
            }
        }
        self.count_sync(queue.synced_at);
        queue.turn = Turn::Nobody;
        let pause = if queue.unkept < HOUSE_BYTES { HOUSE_INTERVAL } else { Duration::ZERO };
        queue.keep_house_at(Instant::now() + pause, shared);
        if std::mem::take(&mut queue.awaits_turn) {
            shared.filled.notify_one();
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

    /// Counts a batch that was written; returns its bytes.
    fn count(&self, batch: &Batch) -> u64 {
        let bytes = bytes_of(batch);
        self.node.context.stats.log_bytes.add(bytes);
        self.node.context.stats.batches.add(1);
        bytes
    }

    /// What is durable is not known any more: nothing may be claimed from here on, so the process ends at once.
    fn die(&self, error: &dyn std::fmt::Display) -> ! {
        unclean_shutdown::distrust(&self.node.context.config.data, self.node.losses);
        end(&self.folder, error)
    }
}

impl Queue {
    /// The kernel found no room for what it was to write: that is the thread's now, before all that came later.
    fn take_back(&mut self, shared: &Shared) {
        self.under_way.append(&mut self.jobs);
        std::mem::swap(&mut self.jobs, &mut self.under_way);
        (self.turn, self.awaits_turn, self.calls_thread) = (Turn::Nobody, false, true);
        shared.filled.notify_one();
    }

    /// The thread has something to do then, if not before.
    fn keep_house_at(&mut self, at: Instant, shared: &Shared) {
        if self.house_at.is_none_or(|before| at < before) {
            self.house_at = Some(at);
            shared.filled.notify_one();
        }
    }

    fn note_written(&mut self, bytes: u64, urgency: Urgency) {
        self.unsynced += bytes;
        let now = Instant::now();
        let at = match urgency {
            Urgency::AtOnce => now,
            Urgency::Soon => self.synced_at.map_or(now, |before| now.max(before + SOON_INTERVAL)),
            Urgency::Relaxed => now + RELAXED_INTERVAL,
        };
        self.sync_at = Some(self.sync_at.map_or(at, |before| before.min(at)));
    }

    fn is_time_to_sync(&self) -> bool {
        self.sync_at.is_some_and(|at| Instant::now() >= at) || self.unsynced >= RELAXED_BYTES
    }
}

struct Log<D: Disk> {
    index: usize,
    shared: Arc<Shared>,
    writer: Arc<Writer<D>>,
    /// Not appended yet.
    batches: VecDeque<Batch>,
    /// Fetches and snapshots, not done yet.
    others: VecDeque<Job>,
    /// The shard was told that the disk is full.
    full: bool,
    /// When room was last looked for.
    looked: Instant,
}

impl<D: Disk> Log<D> {
    fn new(index: usize, shared: Arc<Shared>, writer: Arc<Writer<D>>) -> Log<D> {
        let (batches, others) = (VecDeque::new(), VecDeque::new());
        Log { index, shared, writer, batches, others, full: false, looked: Instant::now() }
    }

    fn run(mut self) {
        while self.take() {
            self.commit();
            self.do_one_other();
            self.look_for_room();
        }
        self.commit();
        self.sync(false);
        self.writer.lock().keep_house(true).unwrap_or_else(|error| self.writer.die(&error));
    }

    /// Takes what is queued; waits for it if there is nothing else to do. False: the node stops.
    fn take(&mut self) -> bool {
        let mut queue = self.shared.lock();
        if queue.turn == Turn::Thread && self.batches.is_empty() && self.others.is_empty() {
            (queue.turn, queue.calls_thread) = (Turn::Nobody, false);
            self.writer.go_on(&self.shared, &mut queue);
        }
        let (is_for_thread, keeps_house) = loop {
            let now = Instant::now();
            let looks_again = self.full.then_some(self.looked + RECLAIM_INTERVAL);
            let syncs_or_looks = queue.sync_at.into_iter().chain(looks_again).min();
            let is_due = |at: Option<Instant>| at.is_some_and(|at| at <= now);
            let has_more = queue.calls_thread || queue.stopping || !self.others.is_empty();
            let is_for_thread = has_more || queue.unsynced >= RELAXED_BYTES || is_due(syncs_or_looks);
            let keeps_house = is_due(queue.house_at);
            queue.awaits_turn = (is_for_thread || keeps_house) && queue.turn == Turn::Kernel;
            if (is_for_thread || keeps_house) && !queue.awaits_turn {
                break (is_for_thread, keeps_house);
            }
            let next = syncs_or_looks.into_iter().chain(queue.house_at).min().filter(|_| !queue.awaits_turn);
            queue = match next {
                Some(next) => {
                    let waited = self.shared.filled.wait_timeout(queue, next - now);
                    waited.unwrap_or_else(|poisoned| poisoned.into_inner()).0
                }
                None => self.shared.filled.wait(queue).unwrap_or_else(|poisoned| poisoned.into_inner()),
            };
        };
        (queue.turn, queue.calls_thread) = (Turn::Thread, false);
        // What waits may be for the kernel, once the house is kept.
        let jobs = if is_for_thread { std::mem::take(&mut queue.jobs) } else { Vec::new() };
        let goes_on = !queue.stopping;
        if keeps_house {
            let is_idle = std::mem::take(&mut queue.unkept) == 0 && queue.jobs.is_empty();
            queue.house_at = (!is_idle).then(|| Instant::now() + HOUSE_INTERVAL);
            drop(queue);
            self.writer.lock().keep_house(is_idle).unwrap_or_else(|error| self.writer.die(&error));
        }
        for job in jobs {
            match job {
                Job::Persist(batch) => self.batches.push_back(batch),
                other => self.others.push_back(other),
            }
        }
        goes_on
    }

    /// Appends all batches, syncs once if one of them wants it or it is time, and says how far it got.
    fn commit(&mut self) {
        let (mut appended, mut bytes) = (0, 0);
        let (mut urgency, mut tell_written) = (Urgency::Relaxed, None);
        while let Some(batch) = self.batches.front() {
            let result = self.writer.lock().append(batch);
            match result {
                Ok(()) => {
                    urgency = urgency.min(batch.urgency);
                    if batch.tells_written {
                        tell_written = Some(batch.number);
                    }
                    bytes += self.writer.count(batch);
                    self.batches.pop_front();
                    appended += 1;
                }
                Err(AppendError::Full) => {
                    self.tell_full(true);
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
        let is_time = queue.is_time_to_sync();
        drop(queue);
        if let Some(number) = tell_written {
            self.deliver(Delivery::Written(number));
        }
        if is_time {
            self.sync(urgency == Urgency::Relaxed);
        }
        let is_full = appended > 0 && self.writer.lock().is_full();
        if is_full && !self.full {
            self.tell_full(true);
        }
    }

    /// Makes durable what is written, and says so; `patient`: nobody waits for it, and the worker may write on meanwhile.
    fn sync(&mut self, patient: bool) {
        let mut queue = self.shared.lock();
        if queue.sync_at.take().is_none() {
            return;
        }
        queue.unsynced = 0;
        let start = Instant::now();
        queue.synced_at = Some(start);
        drop(queue);
        if patient {
            // Most of it is done while the worker may write on.
            let file = self.writer.lock().newest_file();
            file.sync().unwrap_or_else(|error| self.writer.die(&error));
        }
        let number = self.writer.lock().sync().unwrap_or_else(|error| self.writer.die(&error));
        self.writer.count_sync(Some(start));
        self.deliver(Delivery::Persisted(number));
        if patient {
            // For what the worker has written; batches that came here have seen to it themselves.
            self.writer.lock().maintain().unwrap_or_else(|error| self.writer.die(&error));
        }
    }

    fn do_one_other(&mut self) {
        let input = match self.others.pop_front() {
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
                        // A snapshot needs much more room than a write does.
                        if is_full {
                            self.tell_full(true);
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

    /// Tries the batches that waited again if there is room; the shard hears of it only when all of them fitted.
    fn look_for_room(&mut self) {
        if !self.full || self.looked.elapsed() < RECLAIM_INTERVAL {
            return;
        }
        self.looked = Instant::now();
        let room = self.writer.lock().try_reclaim().unwrap_or_else(|error| self.writer.die(&error));
        if room {
            self.commit();
            let is_full = self.writer.lock().is_full();
            if self.batches.is_empty() && !is_full {
                self.tell_full(false);
            }
        }
    }

    fn tell_full(&mut self, full: bool) {
        if self.full == full {
            return;
        }
        self.full = full;
        self.looked = Instant::now();
        let full_logs = &self.writer.node.context.stats.full_logs;
        let folder = &self.writer.folder;
        if full {
            full_logs.add(1);
            tracing::error!(
                folder,
                "the disk is full, or no more files can be open: writes are refused, reads go on"
            );
        } else {
            full_logs.sub(1);
            tracing::info!(folder, "the disk has room again: writes are taken");
        }
        self.deliver(Delivery::Input(Input::Disk { full }));
    }

    fn deliver(&self, delivery: Delivery) {
        self.writer.node.inboxes[self.index].push(delivery);
    }
}

fn end(folder: &str, error: &dyn std::fmt::Display) -> ! {
    tracing::error!(folder, %error, "the log failed; this process stops");
    Stderr::line(&format!("consort: {folder}: {error}: the log failed, so this process stops at once"));
    std::process::exit(EXIT_CODE);
}

/// About what a batch takes in the log.
fn bytes_of(batch: &Batch) -> u64 {
    batch.writes.iter().map(size).sum()
}

/// About what a record takes in the log.
fn size(write: &Write) -> u64 {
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
    use crate::datadir::format::Opened;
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
        let known = crate::datadir::catalogue_checkpoint::Known::open(&config.data).unwrap();
        let lock = consort_storage::FolderLock::take(&config.data).unwrap();
        Arc::new(Node::new(config, Opened { identity, roster, founding: None, losses: 0, known, lock }))
    }

    fn log(disk: MemoryDisk, folder: &Folder) -> Log<MemoryDisk> {
        let node = node(folder);
        let options = Options { segment_bytes: SEGMENT_BYTES, ..Options::default() };
        let (journal, _) = Journal::open(disk, options, |_| Content::Table(Table::new())).unwrap();
        let writer =
            Writer { node, folder: "memory".into(), journal: Mutex::new(journal), direct: Mutex::default() };
        Log::new(0, Arc::default(), Arc::new(writer))
    }

    /// So many bytes, and before them the number.
    fn batch(number: u64, bytes: usize) -> Batch {
        let state = [&number.to_le_bytes()[..], &vec![7; bytes]].concat();
        let writes = vec![Write::State { partition: PartitionId(0), state: state.into() }];
        Batch { number, writes, ..Batch::default() }
    }

    /// The number of the last batch that a log has whose files are what they are now.
    fn last_in_files(folder: &Folder) -> u64 {
        let copy = Folder::new();
        for file in std::fs::read_dir(folder.path().join("log")).unwrap() {
            let file = file.unwrap();
            std::fs::copy(file.path(), copy.path().join(file.file_name())).unwrap();
        }
        let disk = RealDisk::open(copy.path()).unwrap();
        let (_, recovered) =
            Journal::open(disk, Options::default(), |_| Content::Table(Table::new())).unwrap();
        let state = recovered.first().and_then(|recovered| recovered.state.clone());
        state.map_or(0, |state| u64::from_le_bytes(*state.first_chunk().unwrap()))
    }

    fn told(log: &Log<MemoryDisk>) -> Vec<String> {
        let mut deliveries = Vec::new();
        log.writer.node.inboxes[0].take(&mut deliveries);
        deliveries.iter().map(|delivery| format!("{delivery:?}")).collect()
    }

    /// Opens a log in a folder; returns the way to it, and what it found.
    fn opened(folder: &Folder) -> (LogHandle, Arc<Node>, Vec<Recovered>) {
        let node = node(folder);
        let (handle, recovered) = open(node.clone(), 0, &folder.path().join("log")).unwrap();
        (handle, node, recovered)
    }

    /// As a worker does: the number of the last batch that is durable.
    fn wait_for(handle: &LogHandle, node: &Node, number: u64) {
        let mut deliveries = Vec::new();
        loop {
            let written = handle.take_written();
            handle.push(&mut Vec::new());
            node.inboxes[0].take(&mut deliveries);
            let told = deliveries.drain(..).filter_map(|delivery| match delivery {
                Delivery::Persisted(number) => Some(number),
                _ => None,
            });
            if written.into_iter().chain(told).any(|durable| durable >= number) {
                return;
            }
            std::thread::yield_now();
        }
    }

    #[test]
    fn kernel_thread_and_worker_write_one_log() {
        let folder = Folder::new();
        let (handle, node, _) = opened(&folder);
        // In no order that repeats.
        let mixed = |number: u64| number.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 40;
        let of = |number: u64| match mixed(number) % 10 {
            // For the worker itself if it may, else for the thread.
            0..=2 => Batch { urgency: Urgency::Relaxed, tells_written: true, ..batch(number, 10) },
            // As much as wants a segment of its own at last.
            3 => batch(number, DIRECT_BYTES as usize + 1),
            4 => Batch { urgency: Urgency::Soon, ..batch(number, 100) },
            _ => batch(number, 5000),
        };
        for number in 1..=400 {
            let batch = of(number);
            if batch.urgency != Urgency::Relaxed || !handle.write_now(&batch) {
                handle.push(&mut vec![Job::Persist(batch)]);
            }
            if mixed(number) % 7 == 0 {
                wait_for(&handle, &node, number);
                assert_eq!(last_in_files(&folder), number, "it is durable, so it is there");
            }
        }
        handle.push(&mut vec![Job::Persist(batch(401, 77))]);
        handle.stop().unwrap();
        drop(handle);
        assert_eq!(last_in_files(&folder), 401, "stopping finishes what is queued");
    }

    /// In a process of its own, since no other test could open a file meanwhile.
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
        // The thread begins another segment.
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
    fn what_is_to_be_durable_soon_is_so_at_once_unless_something_just_was() {
        let folder = Folder::new();
        let mut log = log(MemoryDisk::new(), &folder);
        let mut write = |number, urgency| {
            log.batches.push_back(Batch { urgency, ..batch(number, 10) });
            log.shared.lock().unwritten = 1;
            log.commit();
            let told = told(&log);
            // As if no time ever passed.
            log.shared.lock().synced_at = Some(Instant::now() + Duration::from_secs(3600));
            told
        };
        assert_eq!(write(1, Urgency::Soon), ["Persisted(1)"]);
        assert_eq!(write(2, Urgency::Soon), [""; 0], "it waits for others");
        assert_eq!(write(3, Urgency::AtOnce), ["Persisted(3)"], "somebody waits for this one");
        assert_eq!(write(4, Urgency::Relaxed), [""; 0]);
    }

    #[test]
    fn what_the_kernel_finds_no_room_for_the_thread_writes_once_there_is() {
        let (disk, folder) = (MemoryDisk::new(), Folder::new());
        let mut log = log(disk.clone(), &folder);
        disk.limit_room(Some(0));
        disk.copy_on_write(true);
        let shared = log.shared.clone();
        let mut queue = shared.lock();
        // The kernel has one batch, and another one has come since.
        let first = batch(1, 10);
        assert!(log.writer.lock().append_unwritten(std::iter::once(&first)).unwrap().is_some());
        queue.under_way.push(Job::Persist(first));
        queue.jobs.push(Job::Persist(batch(2, 10)));
        (queue.turn, queue.unwritten) = (Turn::Kernel, 2);
        queue.take_back(&shared);
        drop(queue);
        assert!(log.take());
        log.commit();
        assert_eq!(told(&log), ["Input(Disk { full: true })"]);
        disk.limit_room(None);
        log.looked -= RECLAIM_INTERVAL;
        log.look_for_room();
        assert_eq!(told(&log), ["Persisted(2)", "Input(Disk { full: false })"]);
        assert_eq!(log.shared.lock().unwritten, 0);
    }

    #[test]
    fn who_cannot_start_for_want_of_room_is_not_told_to_rebuild() {
        let disk = MemoryDisk::new();
        let open = || Journal::open(disk.clone(), Options::default(), |_| Content::Table(Table::new()));
        drop(open().unwrap());
        let refused = || refusal(Path::new("shard-0"), &open().unwrap_err());
        disk.limit_room(Some(0));
        disk.copy_on_write(true);
        let full = refused();
        assert!(full.contains("make room and start again") && !full.contains("--rebuild"), "{full}");
        disk.limit_room(None);
        disk.damage("wal-00000001", |bytes| bytes[0] = 0).unwrap();
        assert!(refused().contains("--rebuild"));
    }

    #[test]
    fn a_batch_that_did_not_fit_is_written_once_there_is_room() {
        let (disk, folder) = (MemoryDisk::new(), Folder::new());
        let mut log = log(disk.clone(), &folder);
        disk.limit_room(Some(0));
        log.batches.push_back(batch(1, 4 * SEGMENT_BYTES as usize));
        log.shared.lock().unwritten = 1;
        log.commit();
        assert_eq!(told(&log), ["Input(Disk { full: true })"]);
        assert_eq!((log.batches.len(), log.writer.node.context.stats.full_logs.get()), (1, 1));
        log.looked -= RECLAIM_INTERVAL;
        log.look_for_room();
        assert!(told(&log).is_empty(), "still full");
        disk.limit_room(None);
        log.looked -= RECLAIM_INTERVAL;
        log.look_for_room();
        assert_eq!(told(&log), ["Persisted(1)", "Input(Disk { full: false })"]);
        assert_eq!((log.batches.len(), log.writer.node.context.stats.full_logs.get()), (0, 0));
    }
}
