//! Probes what idle clients would not notice: whether each keyspace's leaders answer.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use consort_cluster::health::Outcomes;
use consort_cluster::model::request::{Admin, Call};
use consort_resp::{ErrorCode, Value};
use consort_types::PartitionId;
use futures_util::future::join_all;

use crate::worker::Worker;

const INTERVAL: Duration = Duration::from_secs(1);
/// Further keyspaces take turns.
const PROBES_PER_INTERVAL: usize = 16;

/// The progress through one keyspace's groups.
#[derive(Clone, Copy, Debug, Default)]
struct Cursor {
    group: usize,
    writes_served: u64,
    has_failed: bool,
}

/// Asks one group of each keyspace that has served no write, and stays with a group that fails.
pub async fn probe_keyspaces(worker: Rc<Worker>) {
    let context = &worker.node.context;
    let mut cursors: BTreeMap<Bytes, Cursor> = BTreeMap::new();
    for round in 0usize.. {
        tokio::time::sleep(INTERVAL).await;
        let state = context.cluster.state();
        let Some(catalogue) = state.catalogue.as_ref().filter(|_| worker.is_catalogue_loaded()) else {
            continue;
        };
        cursors.retain(|prefix, _| catalogue.keyspaces.contains_key(prefix));
        let turns = catalogue.keyspaces.len().div_ceil(PROBES_PER_INTERVAL).max(1);
        let mut probes = Vec::new();
        for (index, (prefix, keyspace)) in catalogue.keyspaces.iter().enumerate() {
            let cursor = cursors.entry(prefix.clone()).or_default();
            if index % turns != round % turns && !cursor.has_failed {
                continue;
            }
            let served = context.diagnostics.health().writes_served(prefix);
            let is_idle = std::mem::replace(&mut cursor.writes_served, served) == served;
            let groups: Vec<PartitionId> = match keyspace.policy.number() {
                0 => (0..state.placement.partition_count()).map(PartitionId).collect(),
                number => catalogue.groups.of(number).map(|(group, _)| group).collect(),
            };
            if let Some(at) = cursor.group.checked_rem(groups.len()).filter(|_| is_idle || cursor.has_failed)
            {
                probes.push((prefix, groups[at]));
            }
        }
        let results = join_all(probes.iter().map(|(_, group)| probe(&worker, *group))).await;
        for ((prefix, _), result) in probes.into_iter().zip(results) {
            let cursor = cursors.entry(prefix.clone()).or_default();
            (cursor.group, cursor.has_failed) = (cursor.group + usize::from(result.is_ok()), result.is_err());
            context.diagnostics.health().record_probe(prefix.clone(), result);
        }
    }
}

/// A `WAIT` for no copies takes the route of a write, but touches no key and wakes no quiesced group.
async fn probe(worker: &Worker, group: PartitionId) -> Result<(), ErrorCode> {
    let call = Call::Admin(Admin::Wait { term: 0, copies: 0, milliseconds: 0, durably: false });
    let deadline = worker.node.clock.time_of(Instant::now() + 2 * INTERVAL);
    let Value::Error(text) = worker.request(group, call, deadline).await.into_value() else { return Ok(()) };
    ErrorCode::of(&text).filter(|code| Outcomes::is_failure(*code)).map_or(Ok(()), Err)
}
