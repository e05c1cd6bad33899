//! The log thread: group commit, snapshots, fetches, housekeeping, compaction and retries on a full disk.

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::{Duration, Instant};

use consort_cluster::contract::Input;
use consort_storage::journal::Needs;
use consort_storage::{AppendError, Disk, File as _, SnapshotError};
use consort_types::{Batch, Urgency};

use super::{HOUSEKEEPING_INTERVAL, Job, RELAXED_BYTES, SharedQueue, Turn, Writer, exit_process};
use crate::worker::inbox::{Delivery, Inbox};

pub(super) const RECLAIM_INTERVAL: Duration = Duration::from_secs(1);

/// Runs a log thread and exits the process if it panics: a node that no longer writes must not appear alive.
pub(super) fn run_or_exit<D: Disk>(log: LogThread<D>) {
    consort_process::allocator::batch_counts();
    let folder = log.writer.folder.clone();
    if catch_unwind(AssertUnwindSafe(|| log.run())).is_err() {
        exit_process(&folder, &"the log thread panicked, see the message above");
    }
}

pub(super) struct LogThread<D: Disk> {
    pub(super) inbox: Arc<Inbox>,
    pub(super) shared: Arc<SharedQueue>,
    pub(super) writer: Arc<Writer<D>>,
    /// Not appended yet.
    pub(super) batches: VecDeque<Batch>,
    /// Pending fetches, snapshot writes and compactions.
    other_jobs: VecDeque<Job>,
    /// Whether the shard was notified that the disk is full.
    full: bool,
    /// When the full disk was last retried.
    pub(super) reclaimed_at: Instant,
    /// This log's share of the node's `disk_bytes`.
    disk_bytes: u64,
}

impl<D: Disk> LogThread<D> {
    pub(super) fn new(inbox: Arc<Inbox>, shared: Arc<SharedQueue>, writer: Arc<Writer<D>>) -> LogThread<D> {
        let (batches, other_jobs) = (VecDeque::new(), VecDeque::new());
        LogThread {
            inbox,
            shared,
            writer,
            batches,
            other_jobs,
            full: false,
            reclaimed_at: Instant::now(),
            disk_bytes: 0,
        }
    }

    fn run(mut self) {
        while self.take_jobs() {
            self.commit();
            self.run_other_job();
            self.retry_if_full();
        }
        self.commit();
        self.sync(false);
        self.writer.journal.lock().housekeeping(true).unwrap_or_else(|error| self.writer.die(&error));
    }

    /// Takes the queued jobs, waiting if there is nothing to do. Returns false if the node is stopping.
    pub(super) fn take_jobs(&mut self) -> bool {
        let mut queue = self.shared.queue.lock();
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
            self.writer.journal.lock().housekeeping(is_idle).unwrap_or_else(|error| self.writer.die(&error));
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
    pub(super) fn commit(&mut self) {
        let (mut appended, mut bytes) = (0, 0);
        let (mut urgency, mut report_written) = (Urgency::Relaxed, None);
        while let Some(batch) = self.batches.front() {
            let result = self.writer.journal.lock().append(batch);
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
        let mut queue = self.shared.queue.lock();
        queue.unwritten -= appended;
        if appended > 0 {
            queue.note_written(bytes, urgency);
        }
        let sync_due = queue.is_sync_due();
        drop(queue);
        if let Some(number) = report_written {
            self.report(Input::Written { number });
        }
        if sync_due {
            self.sync(urgency == Urgency::Relaxed);
        }
        let is_full = appended > 0 && self.writer.journal.lock().is_full();
        if is_full && !self.full {
            self.set_full(true);
        }
    }

    /// Syncs the written batches and reports them as durable. With `in_background`, no request waits for the
    /// sync and the worker may keep writing.
    fn sync(&mut self, in_background: bool) {
        let mut queue = self.shared.queue.lock();
        if queue.sync_at.take().is_none() {
            return;
        }
        queue.unsynced = 0;
        let start = Instant::now();
        queue.synced_at = Some(start);
        drop(queue);
        if in_background {
            // Do most of the sync without the lock, so that the worker can keep writing.
            let file = self.writer.journal.lock().newest_file();
            file.sync().unwrap_or_else(|error| self.writer.die(&error));
        }
        let number = self.writer.journal.lock().sync().unwrap_or_else(|error| self.writer.die(&error));
        self.writer.publish_durable();
        self.writer.count_sync(Some(start));
        self.report(Input::Persisted { number });
        if in_background {
            // Needed for the worker's own writes; batches appended by the thread trigger maintenance
            // themselves.
            self.writer.journal.lock().maintain().unwrap_or_else(|error| self.writer.die(&error));
        }
    }

    fn run_other_job(&mut self) {
        let input = match self.other_jobs.pop_front() {
            Some(Job::Fetch { partition, from, to, max_bytes }) => {
                let entries = self.writer.journal.lock().fetch(partition, from, to, max_bytes);
                let entries = entries.unwrap_or_else(|error| self.writer.die(&error));
                Some(Input::Fetched { partition, from, entries })
            }
            Some(Job::ReadSnapshot { partition, snapshot, offset }) => {
                let chunk = self.writer.journal.lock().read_snapshot(partition, snapshot, offset);
                let chunk = chunk.unwrap_or_else(|error| self.writer.die(&error));
                chunk.map(|(bytes, next)| Input::SnapshotRead { partition, snapshot, bytes, next })
            }
            Some(Job::Snapshot(write)) => {
                let (partition, snapshot) = write.file();
                let mut journal = self.writer.journal.lock();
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
            Some(Job::Reclaim { on_demand, is_complete, has_begun }) => {
                return self.reclaim(on_demand, is_complete, has_begun);
            }
            Some(Job::Repair) => self.repair(),
            Some(Job::Restore { partition, segment, entries }) => {
                let restored = self.writer.journal.lock().restore(partition, segment, entries);
                return restored.unwrap_or_else(|error| self.writer.die(&error));
            }
            Some(Job::Persist(_)) | None => None,
        };
        if let Some(input) = input {
            self.report(input);
        }
    }

    fn repair(&mut self) -> Option<Input> {
        self.other_jobs.retain(|job| !matches!(job, Job::Repair));
        let needs = self.writer.journal.lock().repair().unwrap_or_else(|error| self.writer.die(&error));
        let Some(Needs { snapshots, lost_writes, entries, segment }) = needs else {
            self.other_jobs.push_back(Job::Repair);
            return None;
        };
        if self.writer.journal.lock().is_full() {
            self.set_full(true);
        }
        Some(Input::Damaged { snapshots, lost_writes, entries, segment })
    }

    fn reclaim(&mut self, on_demand: bool, is_complete: bool, has_begun: bool) {
        if !has_begun && let Some(direct) = self.writer.direct.lock().as_mut() {
            direct.close_segment();
        }
        let mut journal = self.writer.journal.lock();
        if !has_begun {
            journal.begin_reclaim(on_demand).unwrap_or_else(|error| self.writer.die(&error));
        }
        let has_more = journal.continue_reclaim().unwrap_or_else(|error| self.writer.die(&error));
        let is_full = journal.is_full();
        drop(journal);
        if has_more {
            return self.other_jobs.push_back(Job::Reclaim { on_demand, is_complete, has_begun: true });
        }
        if is_full {
            self.set_full(true);
        }
        self.measure_folder();
        if on_demand {
            let (folder, succeeded) = (&self.writer.folder, is_complete && !is_full);
            match succeeded {
                true => tracing::info!(folder, bytes = self.disk_bytes, "rewrote the log"),
                false => tracing::warn!(
                    folder,
                    bytes = self.disk_bytes,
                    "rewrote only part of the log: the disk is full, or a replica is catching up, being \
                     split or waiting for a quorum"
                ),
            }
            self.writer.node.context.jobs.rewrite().finish_worker(succeeded);
        }
    }

    pub(super) fn measure_folder(&mut self) {
        let bytes = self.writer.journal.lock().bytes();
        let total = &self.writer.node.context.stats.disk_bytes;
        total.add(bytes);
        total.sub(std::mem::replace(&mut self.disk_bytes, bytes));
    }

    /// Retries the waiting batches if there is space. The shard is notified only once all of them are
    /// written.
    pub(super) fn retry_if_full(&mut self) {
        if !self.full || self.reclaimed_at.elapsed() < RECLAIM_INTERVAL {
            return;
        }
        self.reclaimed_at = Instant::now();
        let room = self.writer.journal.lock().try_reclaim().unwrap_or_else(|error| self.writer.die(&error));
        if room {
            self.commit();
            let is_full = self.writer.journal.lock().is_full();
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
        self.report(Input::Disk { full });
    }

    fn report(&self, input: Input) {
        self.inbox.push(Delivery::Input(input));
    }
}
