//! Collects the names of changed keys from a shard's keyspace notifications, if it sends any.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use consort_resp::Value;
use consort_state::jobs::imports::{Endpoint, Slots};

use crate::job::{Interruption, Job};
use crate::link::{Dialer, SourceLink, with_heartbeats};

/// Further keys wait for the next comparison.
const MAX_PENDING_KEYS: usize = 100_000;
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// By the source's database and name.
pub type Pending = RefCell<BTreeSet<(u64, Bytes)>>;

pub async fn subscribe(job: &Job, primary: &Endpoint) -> Result<SourceLink, Interruption> {
    let mut link = SourceLink::open(primary, &Dialer::new(job)).await?;
    // The source may publish by key, by event, or both.
    link.query(&["PSUBSCRIBE", "__key*__:*"]).await?;
    Ok(link)
}

pub async fn collect(
    mut subscription: Result<SourceLink, Interruption>,
    job: &Job,
    primary: &Endpoint,
    slots: &Slots,
    pending: &Pending,
) -> Infallible {
    let definition = &job.import.definition;
    let is_imported = |(database, key): &(u64, Bytes)| {
        definition.source.target_of(*database).is_some()
            && key.starts_with(&definition.prefix)
            && slots.holds(key)
    };
    loop {
        match subscription {
            Ok(mut link) => {
                let read = async {
                    while let Ok(message) = link.replies.next(&mut link.reader).await {
                        if pending.borrow().len() < MAX_PENDING_KEYS {
                            pending.borrow_mut().extend(changed_key(&message).filter(is_imported));
                        }
                    }
                };
                with_heartbeats(&mut link.writer, b"*1\r\n$4\r\nPING\r\n", read).await;
            }
            Err(Interruption::Failed(_)) => {
                tracing::warn!(%primary, "an import may not subscribe to keyspace notifications");
                return std::future::pending().await;
            }
            Err(_) => {}
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
        subscription = subscribe(job, primary).await;
    }
}

fn changed_key(message: &Value) -> Option<(u64, Bytes)> {
    let Value::Array(parts) = message else { return None };
    let [_, _, Value::Bulk(channel), Value::Bulk(body)] = &parts[..] else { return None };
    let colon = channel.iter().position(|byte| *byte == b':')?;
    let (kind, database) = str::from_utf8(&channel[..colon]).ok()?.strip_suffix("__")?.split_once('@')?;
    let key = if kind == "__keyevent" { &body[..] } else { &channel[colon + 1..] };
    Some((database.parse().ok()?, Bytes::copy_from_slice(key)))
}
