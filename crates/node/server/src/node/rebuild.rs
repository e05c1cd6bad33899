//! Keeps the safeguards of `--rebuild` ([`consort_datadir::rebuild`]) up to date while the node runs.

use std::collections::BTreeMap;
use std::fs;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use consort_cluster::catalogue::Change;
use consort_cluster::contract::Input;
use consort_datadir::identity::Identity;
use consort_datadir::rebuild::{old_files, record_unreplicated};
use consort_state::Shared;
use consort_state::cluster_view::{ClusterState, copies};
use consort_types::PartitionId;

use crate::ops::catalogue::change_catalogue;
use crate::worker::Worker;
use crate::worker::inbox::Delivery;

/// A write that no other replica holds after this long is recorded on disk.
const INTERVAL: Duration = Duration::from_secs(1);
const WITHDRAW_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Withdraws the request of an earlier `--rebuild`, and then lets the merged replicas serve. If the request
/// was admitted instead, the node stops as soon as it learns that.
pub async fn withdraw(worker: Rc<Worker>) {
    let node = &worker.node;
    let Some(requested) = node.pending_rebuild else { return };
    tracing::warn!(
        "this node asked to be rebuilt (asked.toml). Until the catalogue's majority has withdrawn that \
         request, it passes multi-primary and leaderless requests to other replicas"
    );
    let change = Change::WithdrawRebuild { node: node.identity.node(), requested };
    while change_catalogue(&worker, &|_| Ok(change.clone())).await.is_err() {
        tokio::time::sleep(WITHDRAW_RETRY_DELAY).await;
    }
    worker.bus.broadcast(|| Delivery::Input(Input::RebuildWithdrawn));
    Identity::remove_pending(&node.context.config.data);
    tracing::info!("withdrew the request to rebuild this node");
}

pub async fn watch(node: &Shared) {
    let data = &node.context.config.data;
    let mut old_files = old_files(data);
    let mut written = BTreeMap::new();
    loop {
        tokio::time::sleep(INTERVAL).await;
        let state = node.context.cluster.state();
        // Old writes look unreplicated until a peer reports, and none reports to an outdated folder.
        let unreplicated = has_unreplicated(&state, &written).filter(|found| !found || has_served(node));
        written = own_writes(&state);
        let is_full = node.context.stats.full_logs.get() != 0;
        let is_done = !old_files.is_empty() && (is_full || is_rebuilt(node, &state));
        let (data, obsolete) =
            (data.clone(), if is_done { std::mem::take(&mut old_files) } else { Vec::new() });
        let write = move || {
            record_unreplicated(&data, unreplicated);
            for folder in obsolete {
                match fs::remove_dir_all(&folder) {
                    Ok(()) if is_full => {
                        tracing::warn!("the disk is full: deleted the files from before the rebuild")
                    }
                    Ok(()) => tracing::info!("the rebuild is done: deleted the old files"),
                    Err(error) => {
                        tracing::warn!(%error, folder = %folder.display(), "cannot delete old files")
                    }
                }
            }
        };
        let _ = tokio::task::spawn_blocking(write).await;
    }
}

/// Records whether the stopped node holds the only copy of some writes.
pub fn record_stop(node: &Shared) {
    let state = node.context.cluster.state();
    record_unreplicated(&node.context.config.data, has_unreplicated(&state, &own_writes(&state)));
}

/// A node that served before its folder was rejected may have taken writes that it can no longer replicate.
pub fn record_rejection(node: &Shared) {
    if has_served(node) && !own_writes(&node.context.cluster.state()).is_empty() {
        record_unreplicated(&node.context.config.data, Some(true));
    }
}

fn has_served(node: &Shared) -> bool {
    node.startup_epoch.load(Ordering::Acquire) != u64::MAX
}

fn own_writes(state: &ClusterState) -> BTreeMap<PartitionId, u64> {
    state.groups.iter().filter_map(|(group, status)| Some((*group, status.merged()?.written))).collect()
}

/// Whether any of the `written` writes are on no other replica. `None` until all local replicas are open.
fn has_unreplicated(state: &ClusterState, written: &BTreeMap<PartitionId, u64>) -> Option<bool> {
    let mut is_known = true;
    let groups = copies::catalogue(state)?.groups.all_merged();
    for (group, _) in groups.filter(|(_, group)| group.members.contains_key(&state.myself)) {
        match (state.groups.get(&group).and_then(|status| status.merged()), written.get(&group)) {
            (Some(merged), Some(written)) if merged.replicated < *written => return Some(true),
            (Some(_), Some(_)) => {}
            _ => is_known = false,
        }
    }
    is_known.then_some(false)
}

/// Whether this node's copies are complete and no group still depends on a replaced node.
fn is_rebuilt(node: &Shared, state: &ClusterState) -> bool {
    let current = node.startup_epoch.load(Ordering::Acquire);
    let Some(catalogue) = copies::catalogue(state).filter(|known| known.epoch >= current) else {
        return false;
    };
    let moves = copies::moves(state, catalogue);
    let mut sources = moves.iter().flat_map(|pending| &pending.from);
    copies::incomplete_at(state.myself, &moves, catalogue).is_empty()
        && sources.all(|source| catalogue.members.contains_key(source))
}
