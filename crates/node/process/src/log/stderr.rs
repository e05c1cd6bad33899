//! Standard error as a node's log. A reader that is gone or has stopped reading must neither end nor stall
//! the node, so lines that cannot be written are dropped and counted.

use std::io::{self, StderrLock, Write};
use std::sync::atomic::{AtomicU64, Ordering};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tracing::Level;

use super::json;

/// A pipe that polls as writable takes this much without blocking (`PIPE_BUF`).
const CHUNK_BYTES: usize = 4096;
/// How long a slow reader is waited for before lines are dropped.
const GRACE: Timespec = Timespec { tv_sec: 0, tv_nsec: 50_000_000 };
const NO_WAIT: Timespec = Timespec { tv_sec: 0, tv_nsec: 0 };

/// Lines dropped since the last one that was written.
static DROPPED: AtomicU64 = AtomicU64::new(0);

/// Writes to standard error and never fails. Each write should be one whole line.
#[derive(Clone, Copy, Debug, Default)]
pub struct Stderr;

impl Write for Stderr {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let mut stderr = io::stderr().lock();
        let dropped = DROPPED.load(Ordering::Relaxed);
        let is_resumed = dropped == 0 || {
            let notice = format!("consort: {dropped} log lines were dropped: nothing read them");
            // The last line may have been cut off.
            let notice = format!("\n{}", json::or_text(Level::WARN, &notice));
            try_write(&mut stderr, notice.as_bytes(), &NO_WAIT)
        };
        let still_dropped = match is_resumed {
            true => u64::from(!try_write(&mut stderr, line, &GRACE)),
            false => dropped + 1,
        };
        DROPPED.store(still_dropped, Ordering::Relaxed);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn try_write(stderr: &mut StderrLock<'_>, bytes: &[u8], timeout: &Timespec) -> bool {
    bytes.chunks(CHUNK_BYTES).all(|chunk| {
        // `poll` itself fails under a descriptor limit of 0, which says nothing about the reader.
        let ready =
            rustix::io::retry_on_intr(|| poll(&mut [PollFd::new(&*stderr, PollFlags::OUT)], Some(timeout)));
        ready != Ok(0) && stderr.write_all(chunk).is_ok()
    })
}
