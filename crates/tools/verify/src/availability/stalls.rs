//! Notices when this machine stalls: its processors, or the disk that all nodes share.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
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
    let mut stalls = Vec::new();
    watch_while(folder, proxies, started, || Instant::now() < until, |stall| stalls.push(stall)).await?;
    Ok(stalls)
}

/// Like [`watch`], but reports each stall when it ends. `goes_on` is asked before each turn.
pub async fn watch_while(
    folder: &Path,
    proxies: Handle,
    started: Instant,
    goes_on: impl Fn() -> bool,
    mut on_stall: impl FnMut(Span),
) -> io::Result<()> {
    // Watchers that share a file would wait for each other's syncs.
    static WATCHERS: AtomicU64 = AtomicU64::new(0);
    let name = format!("stall-probe-{}", WATCHERS.fetch_add(1, Ordering::Relaxed));
    let file = Arc::new(File::create(folder.join(name))?);
    let now = || started.elapsed().as_micros() as u64;
    let mut from = now();
    while goes_on() {
        proxies.spawn(async { tokio::time::sleep(INTERVAL).await }).await?;
        let file = file.clone();
        spawn_blocking(move || file.write_all_at(b".", 0).and_then(|()| file.sync_data())).await??;
        let (due, to) = (from + (INTERVAL + NORMAL_DELAY).as_micros() as u64, now());
        if to > due {
            on_stall((due, to));
        }
        from = to;
    }
    Ok(())
}
