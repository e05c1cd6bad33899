//! Measures how far an import is behind its source.
//!
//! Data that the source has not yet delivered waits in its output buffer, so the replication stream cannot
//! show the lag. The source's own offset is polled on a second connection.

use std::convert::Infallible;
use std::time::{Duration, Instant};

use consort_state::jobs::imports::{Endpoint, Import};
use tokio::time::{sleep, timeout};

use super::export;
use super::job::Interruption;
use super::link::{Dialer, QUERY_TIMEOUT, SourceLink};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Keeps a shard's offset in the import's status up to date, or unset while its primary does not answer.
pub async fn watch(import: &Import, dialer: &Dialer, shard: u64, primary: &Endpoint) -> Infallible {
    let mut link = None;
    loop {
        let mut pause = POLL_INTERVAL;
        let before = import.progress.lock().shards.get(&shard).cloned().unwrap_or_default();
        if let Some(replication_id) = &before.replication_id {
            let query = poll(dialer, primary, link.take(), replication_id, before.export_port);
            let answer;
            (link, answer) = timeout(QUERY_TIMEOUT, query).await.ok().and_then(Result::ok).unzip();
            let (offset, complete_at) = answer.unzip();
            import.update_shard(shard, |progress| {
                if progress.replication_id == before.replication_id {
                    progress.source_offset = offset;
                    progress.complete_at = progress.complete_at.max(complete_at.flatten());
                }
            });
            if offset.is_none() {
                pause = RETRY_INTERVAL;
            }
        }
        sleep(pause).await;
    }
}

/// Returns the source's offset and, if it is a Consort, a time before which all its writes are imported.
async fn poll(
    dialer: &Dialer,
    primary: &Endpoint,
    link: Option<SourceLink>,
    replication_id: &str,
    export_port: Option<u16>,
) -> Result<(SourceLink, (u64, Option<Instant>)), Interruption> {
    let mut link = match link {
        Some(link) => link,
        None => SourceLink::open(primary, dialer).await?,
    };
    let Some(port) = export_port else {
        let offset = link.offset(replication_id).await?;
        return Ok((link, (offset, None)));
    };
    // The source measures later than this, so a slow reply can only overstate the lag.
    let asked_at = Instant::now();
    let export = export::find(&link.text(&["INFO", "replication"]).await?, replication_id, port);
    // Behind a load balancer, another connection may reach the right node.
    let export = export.ok_or_else(|| Interruption::Broken("the source does not list this import".into()))?;
    Ok((link, (export.offset, export.lag.and_then(|lag| asked_at.checked_sub(lag)))))
}
