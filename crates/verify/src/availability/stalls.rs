//! Notices when this machine stalls: its processors, or the disk that all nodes share.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::task::spawn_blocking;

use super::Span;

const INTERVAL: Duration = Duration::from_millis(50);
/// Shorter delays are normal on a busy machine.
const MIN_STALL_US: u64 = 150_000;

/// Sleeps and syncs a file in `folder` by turns, and returns the times at which that was late. It shares the
/// probes' thread, so their own delays count too.
pub async fn watch(folder: &Path, started: Instant, until: Instant) -> io::Result<Vec<Span>> {
    let file = Arc::new(File::create(folder.join("stall-probe"))?);
    let now = || started.elapsed().as_micros() as u64;
    let (mut stalls, mut from) = (Vec::new(), now());
    while Instant::now() < until {
        tokio::time::sleep(INTERVAL).await;
        let file = file.clone();
        spawn_blocking(move || file.write_all_at(b".", 0).and_then(|()| file.sync_data())).await??;
        let (due, to) = (from + INTERVAL.as_micros() as u64, now());
        if to >= due + MIN_STALL_US {
            stalls.push((due, to));
        }
        from = to;
    }
    Ok(stalls)
}
