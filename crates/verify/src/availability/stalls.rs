//! Notices when this machine stalls: its processors, or the disk that all nodes share.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::runtime::Handle;
use tokio::task::spawn_blocking;

use super::Span;

const INTERVAL: Duration = Duration::from_millis(50);
/// What a sync and a few wake-ups may take. An overloaded machine exceeds it a little in every turn.
const NORMAL_DELAY: Duration = Duration::from_millis(25);

/// Sleeps and syncs a file in `folder` by turns, and returns the times at which that was late. Each turn
/// passes through the threads of the probes and of the `proxies`, so that their delays count too.
pub async fn watch(
    folder: &Path,
    proxies: Handle,
    started: Instant,
    until: Instant,
) -> io::Result<Vec<Span>> {
    let file = Arc::new(File::create(folder.join("stall-probe"))?);
    let now = || started.elapsed().as_micros() as u64;
    let (mut stalls, mut from) = (Vec::new(), now());
    while Instant::now() < until {
        proxies.spawn(async { tokio::time::sleep(INTERVAL).await }).await?;
        let file = file.clone();
        spawn_blocking(move || file.write_all_at(b".", 0).and_then(|()| file.sync_data())).await??;
        let (due, to) = (from + (INTERVAL + NORMAL_DELAY).as_micros() as u64, now());
        if to > due {
            stalls.push((due, to));
        }
        from = to;
    }
    Ok(stalls)
}
