//! Injected faults of the real disk, for demonstrations and tests. A fault applies to the whole process.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskFault {
    /// Every write fails, as on a full copy-on-write file system.
    Full,
    /// No file grows, but the log can use up the space that it has reserved.
    NoGrowth,
    /// Syncs return only once the fault is replaced.
    Hung,
    /// Every sync fails with an I/O error.
    Failing,
    /// Each sync takes this much longer.
    Slow(Duration),
}

const RETRY_INTERVAL: Duration = Duration::from_millis(40);

static FAULT: Mutex<Option<DiskFault>> = Mutex::new(None);
/// Spares a healthy process the lock.
static IS_ACTIVE: AtomicBool = AtomicBool::new(false);
static CHANGED: Condvar = Condvar::new();

fn lock() -> MutexGuard<'static, Option<DiskFault>> {
    FAULT.lock().unwrap_or_else(PoisonError::into_inner)
}

pub fn set(fault: Option<DiskFault>) {
    let mut current = lock();
    *current = fault;
    IS_ACTIVE.store(fault.is_some(), Ordering::Relaxed);
    CHANGED.notify_all();
}

pub fn get() -> Option<DiskFault> {
    if IS_ACTIVE.load(Ordering::Relaxed) { *lock() } else { None }
}

/// Blocks for as long as the fault delays a sync.
pub fn before_sync() -> io::Result<()> {
    let fault = get();
    let lasts = |current: &mut Option<DiskFault>| *current == fault;
    match fault {
        // Wakes up like a file system that retries, which is harder to tell from a busy thread.
        Some(DiskFault::Hung) => {
            while get() == fault {
                drop(CHANGED.wait_timeout_while(lock(), RETRY_INTERVAL, lasts));
            }
        }
        Some(DiskFault::Slow(delay)) => drop(CHANGED.wait_timeout_while(lock(), delay, lasts)),
        Some(DiskFault::Failing) => return Err(io::Error::from_raw_os_error(libc::EIO)),
        Some(DiskFault::Full | DiskFault::NoGrowth) | None => {}
    }
    Ok(())
}

pub fn before_write(file: &std::fs::File, end: u64) -> io::Result<()> {
    match get() {
        Some(DiskFault::Full) => Err(io::ErrorKind::StorageFull.into()),
        _ => before_resize(file, end),
    }
}

pub(crate) fn before_resize(file: &std::fs::File, length: u64) -> io::Result<()> {
    match get() {
        Some(DiskFault::Full | DiskFault::NoGrowth) if length > file.metadata()?.len() => {
            Err(io::ErrorKind::StorageFull.into())
        }
        _ => Ok(()),
    }
}
