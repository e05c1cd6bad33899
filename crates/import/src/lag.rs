//! Measures how far an import is behind its source.
//!
//! Data that the source has not yet delivered waits in its output buffer, so the replication stream cannot
//! show the lag. The source's own offset is polled on a second connection.

use std::convert::Infallible;
use std::time::Duration;

use consort_state::imports::{Endpoint, Import};
use tokio::time::{sleep, timeout};

use super::job::Interruption;
use super::link::{Dialer, QUERY_TIMEOUT, SourceLink};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Keeps a shard's offset in the import's status up to date, or unset while its primary does not answer.
pub async fn watch(import: &Import, dialer: &Dialer, shard: u64, primary: &Endpoint) -> Infallible {
    let mut link = None;
    loop {
        let mut pause = POLL_INTERVAL;
        let replication_id =
            import.progress.lock().shards.get(&shard).and_then(|progress| progress.replication_id.clone());
        if let Some(replication_id) = replication_id {
            let polled = timeout(QUERY_TIMEOUT, poll(dialer, primary, link.take(), &replication_id)).await;
            let offset;
            (link, offset) = polled.ok().and_then(Result::ok).unzip();
            import.update_shard(shard, |progress| progress.source_offset = offset);
            if offset.is_none() {
                pause = RETRY_INTERVAL;
            }
        }
        sleep(pause).await;
    }
}

async fn poll(
    dialer: &Dialer,
    primary: &Endpoint,
    link: Option<SourceLink>,
    replication_id: &str,
) -> Result<(SourceLink, u64), Interruption> {
    let mut link = match link {
        Some(link) => link,
        None => SourceLink::open(primary, dialer).await?,
    };
    let offset = link.offset(replication_id).await?;
    Ok((link, offset))
}
