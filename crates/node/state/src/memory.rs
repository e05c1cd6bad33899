//! The node's memory as `maxmemory` counts it.
//!
//! That is the allocated memory without [that of clients](crate::clients::memory), with a surcharge in two
//! cases in which it understates the danger: the logs have grown so long that a restart could not load them,
//! or the resident set is close to the system's limit.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};

use consort_cluster::model::memory::MemoryUsage;
use consort_config::runtime::Settings;
use consort_process::allocator::{allocated_bytes, client_bytes, counted_bytes};
use consort_process::stats::Counter;
use consort_process::system_memory;

#[derive(Debug)]
pub struct Memory {
    settings: Arc<Settings>,
    /// The memory that the system granted when it was last asked; 0 if unknown.
    pub available_bytes: Counter,
    /// For each worker, the size of the log entries that a restart would load.
    log_bytes: Vec<Counter>,
    /// For each worker, the size of its tables.
    data_bytes: Vec<Counter>,
    /// For each worker, whether it holds new copies, and how often it has abandoned some.
    copies: Vec<(AtomicBool, AtomicU8)>,
    /// For each worker, whether one of its replicas is catching up.
    catching_up: Vec<AtomicBool>,
    /// The memory that really is in use, if that is near a limit, and otherwise 0.
    scarce_bytes: Counter,
    surcharge_bytes: Counter,
    peak_bytes: Counter,
    was_full: AtomicBool,
    /// `CONSORT FAULT MEMORY FULL`.
    pub has_injected_fault: AtomicBool,
    logged_at_ms: Counter,
}

/// A node at its limit is full and not full many times a second.
const LOG_INTERVAL_MS: u64 = 10_000;

impl Memory {
    pub fn new(settings: Arc<Settings>, workers: usize) -> Memory {
        let available_bytes = Counter::default();
        available_bytes.set(system_memory::available_bytes().unwrap_or(0));
        Memory {
            settings,
            available_bytes,
            log_bytes: (0..workers).map(|_| Counter::default()).collect(),
            data_bytes: (0..workers).map(|_| Counter::default()).collect(),
            copies: (0..workers).map(|_| Default::default()).collect(),
            catching_up: (0..workers).map(|_| AtomicBool::default()).collect(),
            scarce_bytes: Counter::default(),
            surcharge_bytes: Counter::default(),
            peak_bytes: Counter::default(),
            was_full: AtomicBool::new(false),
            has_injected_fault: AtomicBool::new(false),
            logged_at_ms: Counter::default(),
        }
    }

    #[inline]
    pub fn usage(&self) -> MemoryUsage {
        let used_bytes = counted_bytes() + self.surcharge_bytes.get();
        MemoryUsage { used_bytes, limit_bytes: self.settings.maxmemory_bytes.get() }
    }

    /// Whether writes that grow data are refused. A node first gives up its new copies.
    #[inline]
    pub fn is_full(&self) -> bool {
        let usage = self.usage();
        usage.is_full()
            && !(self.holds_new_copies() && usage.is_within_margin() && !self.is_near_system_limit())
    }

    pub fn peak_bytes(&self) -> u64 {
        self.peak_bytes.get().max(allocated_bytes())
    }

    pub fn log_bytes(&self) -> u64 {
        self.log_bytes.iter().map(Counter::get).sum()
    }

    /// Records the size of a worker's logs, and returns how much of it snapshots should replace.
    pub fn record_logs(&self, worker: usize, bytes: u64) -> u64 {
        self.log_bytes[worker].set(bytes);
        let total = self.log_bytes();
        let limit = self.settings.maxmemory_bytes.get();
        let excess = log_excess(counted_bytes(), total, limit, self.available_bytes.get());
        (u128::from(bytes) * u128::from(excess)).checked_div(u128::from(total)).unwrap_or(0) as u64
    }

    /// Whether the system's memory leaves a restart less room for logs than usual.
    pub fn is_restart_tight(&self) -> bool {
        let limit = self.settings.maxmemory_bytes.get();
        spare_for_logs(limit, self.available_bytes.get()) < limit / 4
    }

    /// Records the size of a worker's tables. Returns whether memory is short, but not because of data.
    pub fn record_data(&self, worker: usize, bytes: u64) -> bool {
        self.data_bytes[worker].set(bytes);
        self.data_bytes.iter().map(Counter::get).sum::<u64>() < self.scarce_bytes.get() / 2
    }

    pub fn record_copies(&self, worker: usize, are_held: bool, abandonments: u8) {
        self.copies[worker].0.store(are_held, Ordering::Relaxed);
        self.copies[worker].1.store(abandonments, Ordering::Relaxed);
    }

    /// Returns whether any worker is catching up.
    pub fn record_catching_up(&self, worker: usize, is_catching_up: bool) -> bool {
        self.catching_up[worker].store(is_catching_up, Ordering::Relaxed);
        self.catching_up.iter().any(|flag| flag.load(Ordering::Relaxed))
    }

    pub fn holds_new_copies(&self) -> bool {
        self.copies.iter().any(|(are_held, _)| are_held.load(Ordering::Relaxed))
    }

    pub fn abandonments(&self) -> u8 {
        self.copies.iter().map(|(_, count)| count.load(Ordering::Relaxed)).max().unwrap_or(0)
    }

    /// Whether the resident set, or the memory that a restart would need, is near what the system grants.
    pub fn is_near_system_limit(&self) -> bool {
        self.surcharge_bytes.get() > 0
    }

    /// Asks the system again before it says yes, since a container may have been given more memory.
    fn is_near_cap(&self, resident_bytes: u64, available_bytes: impl Fn() -> Option<u64>) -> bool {
        let is_near = |cap: u64| cap > 0 && resident_bytes > cap / 10 * 9;
        if is_near(self.available_bytes.get())
            && let Some(bytes) = available_bytes()
        {
            self.available_bytes.set(bytes);
        }
        is_near(self.available_bytes.get())
    }

    /// Updates the surcharge and logs changes. Call it about every 100 ms.
    pub fn sample(&self, now_ms: u64) {
        let (used_bytes, limit_bytes) = (counted_bytes(), self.settings.maxmemory_bytes.get());
        self.peak_bytes.set(self.peak_bytes());
        let resident_bytes = system_memory::anonymous_bytes();
        let is_injected = self.has_injected_fault.load(Ordering::Relaxed);
        let is_near_cap = is_injected
            || self
                .is_near_cap(resident_bytes.saturating_sub(client_bytes()), system_memory::available_bytes);
        self.scarce_bytes.set(match () {
            () if is_injected => limit_bytes,
            () if is_near_cap => resident_bytes.saturating_sub(client_bytes()),
            () if limit_bytes > 0 && used_bytes > limit_bytes / 4 * 3 => used_bytes,
            () => 0,
        });
        let logs = unloadable_log_bytes(self.log_bytes(), limit_bytes, self.available_bytes.get());
        self.surcharge_bytes.set(surcharge(logs, limit_bytes, used_bytes, is_near_cap));
        let (is_full, logged_at_ms) = (self.is_full(), self.logged_at_ms.get());
        if (logged_at_ms > 0 && now_ms < logged_at_ms + LOG_INTERVAL_MS)
            || self.was_full.swap(is_full, Ordering::Relaxed) == is_full
        {
            return;
        }
        self.logged_at_ms.set(now_ms);
        match is_full {
            true => tracing::warn!(
                used_bytes,
                resident_bytes,
                limit_bytes,
                "memory is full: writes that grow data are refused; delete keys, raise maxmemory or add nodes"
            ),
            false => tracing::info!(used_bytes, limit_bytes, "memory is below maxmemory again"),
        }
    }
}

/// A restart loads the logs on top of the data, and so exceeds the limit by this much. Shorter logs cost more
/// snapshots, so it falls from a quarter to a tenth only as the limit rises above two thirds of the memory.
fn spare_for_logs(limit: u64, available: u64) -> u64 {
    let spare = if available == 0 { u64::MAX } else { (available / 6 * 5).saturating_sub(limit) };
    spare.clamp(limit / 10, limit / 4)
}

fn log_excess(used: u64, logs: u64, limit: u64, available: u64) -> u64 {
    let allowed = limit.saturating_sub(used) + spare_for_logs(limit, available);
    if limit == 0 { 0 } else { logs.saturating_sub(allowed) }
}

/// The part of the logs that a restart has no room for. There is room for 0.6 times the limit, or times the
/// default limit if that is higher. Logs reach this only if snapshots cannot keep up with the writes.
fn unloadable_log_bytes(logs: u64, limit: u64, available: u64) -> u64 {
    logs.saturating_sub(limit.max(available / 2) / 10 * 6)
}

fn surcharge(logs: u64, limit: u64, used: u64, is_near_cap: bool) -> u64 {
    match (limit, is_near_cap) {
        (0, _) => 0,
        (_, true) => (limit + limit / 10).saturating_sub(used),
        (_, false) => logs,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logs_may_use_the_memory_that_data_leaves_free() {
        assert_eq!([0, 500, 1000, 2000].map(|used| log_excess(used, 1000, 1000, 2000)), [0, 250, 750, 750]);
        assert_eq!(log_excess(1000, 1000, 0, 2000), 0);
    }

    #[test]
    fn logs_are_shorter_where_the_limit_leaves_little_memory() {
        let allowed = [0, 2000, 1500, 1440, 1338, 500].map(|it| 1000 - log_excess(1000, 1000, 1000, it));
        assert_eq!(allowed, [250, 250, 250, 200, 115, 100]);
    }

    #[test]
    fn a_raised_system_limit_ends_the_refusals() {
        let memory = Memory::new(Arc::default(), 1);
        memory.available_bytes.set(1000);
        assert!(memory.is_near_cap(950, || Some(1000)));
        assert!(!memory.is_near_cap(950, || Some(4000)));
        assert!(memory.is_near_cap(3900, || None));
    }

    #[test]
    fn long_logs_and_a_large_resident_set_count() {
        assert_eq!([600, 900].map(|logs| unloadable_log_bytes(logs, 1000, 2000)), [0, 300]);
        assert_eq!([0, 3000].map(|available| unloadable_log_bytes(900, 100, available)), [840, 0]);
        assert_eq!(surcharge(300, 1000, 500, false), 300);
        assert!(500 + surcharge(0, 1000, 500, true) > 1000);
        assert_eq!(surcharge(900, 0, 500, true), 0);
    }
}
