//! The node's background tasks, which run on worker 0.

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use consort_cluster::catalogue::{Catalogue, Change, Record, read_epoch};
use consort_cluster::contract::Input;
use consort_cluster::model::request::{Call, Reply};
use consort_data::Eviction;
use consort_datadir::inherited;
use consort_resp::Value;
use consort_state::cluster_view::sentinel;
use consort_state::{Shared, or_fail, parameters};
use consort_types::CATALOGUE;
use tokio::task::LocalSet;

use crate::ops::acl::{freshness, passwords};
use crate::ops::catalogue::change_catalogue;
use crate::ops::recover;
use crate::peer::{link, script_exchange};
use crate::worker::Worker;
use crate::worker::inbox::Delivery;

const INTRODUCE_INTERVAL: Duration = Duration::from_millis(500);
const CATALOGUE_RETRY_DELAY: Duration = Duration::from_millis(20);
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(1);
/// Short, because a rolling restart may stop this node right after the change.
const INHERIT_INTERVAL: Duration = Duration::from_millis(100);
/// How long clients may cache keys whose changes this node cannot observe.
const TRACKING_SWEEP_INTERVAL: Duration = Duration::from_secs(1);
/// Disk space returns within three of these: the interval of the deletion, one to see that the writes have
/// ended, and one for the log to see the same.
const RECLAIM_INTERVAL: Duration = Duration::from_secs(10);
const MASTER_POLL_INTERVAL: Duration = Duration::from_millis(100);
const CATALOGUE_QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a starting node waits before it falls back to its checkpoint. Other nodes may be starting too.
const CATALOGUE_GRACE_PERIOD: Duration = Duration::from_secs(10);
/// Replaces that period if the node's whole region is up and no other is. It allows for a distant handshake.
const REGION_GRACE_PERIOD: Duration = Duration::from_secs(2);

pub fn spawn(worker: &Rc<Worker>, local: &LocalSet) {
    let node = &worker.node;
    local.spawn_local(or_fail(node.clone(), link::run_links(worker.clone())));
    local.spawn_local(or_fail(node.clone(), link::measure_links(worker.clone())));
    local.spawn_local(or_fail(node.clone(), link::watch_congestion(worker.clone())));
    local.spawn_local(or_fail(node.clone(), link::try_handshakes(worker.clone())));
    local.spawn_local(or_fail(node.clone(), super::probes::probe_keyspaces(worker.clone())));
    local.spawn_local(or_fail(node.clone(), super::disk_probe::report(worker.clone())));
    local.spawn_local(or_fail(node.clone(), crate::ops::prefixes::sample_for_dashboard(worker.clone())));
    local.spawn_local(or_fail(node.clone(), crate::ops::load::serve_dashboard(worker.clone())));
    local.spawn_local(or_fail(node.clone(), introduce(worker.clone())));
    local.spawn_local(or_fail(node.clone(), publish_eviction_policy(worker.clone())));
    local.spawn_local(or_fail(node.clone(), keep_one_partition(worker.clone())));
    local.spawn_local(or_fail(node.clone(), fetch_startup_epoch(worker.clone())));
    local.spawn_local(or_fail(node.clone(), freshness::track(worker.clone())));
    local.spawn_local(or_fail(node.clone(), passwords::keep_published(worker.clone())));
    local.spawn_local(or_fail(node.clone(), flush_roster(node.clone())));
    local.spawn_local(or_fail(node.clone(), flush_checkpoint_periodically(node.clone())));
    local.spawn_local(or_fail(node.clone(), store_inherited(node.clone())));
    local.spawn_local(or_fail(node.clone(), sweep_tracking(worker.clone())));
    local.spawn_local(or_fail(node.clone(), report_subscribers(worker.clone())));
    local.spawn_local(or_fail(node.clone(), announce_master(worker.clone())));
    local.spawn_local(or_fail(node.clone(), recover::force_new_cluster(worker.clone())));
    local.spawn_local(or_fail(node.clone(), recover::warn_without_quorum(node.clone())));
    local.spawn_local(or_fail(node.clone(), reclaim_periodically(worker.clone())));
    local.spawn_local(or_fail(node.clone(), crate::ops::backup::expire_checkpoints(worker.clone())));
    local.spawn_local(or_fail(node.clone(), super::rebuild::withdraw(worker.clone())));
    local.spawn_local(or_fail(node.clone(), crate::ops::keyspace_move::run(worker.clone())));
    local.spawn_local(or_fail(node.clone(), crate::ops::reservation::expire(worker.clone())));
    local.spawn_local(or_fail(node.clone(), crate::ops::feed::run_relay(worker.clone())));
    for import in node.context.jobs.imports().load(&node.context.config.data) {
        local.spawn_local(consort_import::run(worker.clone(), import));
    }
    let worker = worker.clone();
    local.spawn_local(async move {
        let copy = script_exchange::copy_from_peers(&*worker, || worker.is_catalogue_loaded());
        tokio::join!(copy, script_exchange::share_run_id(&*worker));
    });
}

/// Fetches the current epoch from the catalogue's leader. No keys are served until the local replica reaches
/// it: a stale one may lack a keyspace, whose keys would then be read and written in the wrong place. Without
/// a catalogue majority, the node falls back to its [checkpoint](consort_datadir::catalogue_checkpoint) after
/// a grace period.
async fn fetch_startup_epoch(worker: Rc<Worker>) {
    let get = || {
        let command = consort_data::Command::lookup(b"get")?;
        Some(Call::Command { command, arguments: vec!["GET".into(), Record::Epoch.key()], token: None })
    };
    let (node, started) = (worker.node.clone(), Instant::now());
    while let Some(call) = get() {
        // Use a short deadline, so that progress is not delayed by a full request timeout.
        let deadline =
            worker.node.clock.time_of(Instant::now() + CATALOGUE_QUERY_TIMEOUT).min(worker.deadline());
        if let Reply::Done(Value::Bulk(bytes)) = worker.request(CATALOGUE, call, deadline).await {
            match read_epoch(&bytes) {
                Ok(epoch) => {
                    node.context.stats.serving_from_checkpoint.set(0);
                    return node.startup_epoch.store(epoch, Ordering::Release);
                }
                Err(error) => tracing::error!(reason = error.0, "cannot decode the catalogue's epoch"),
            }
        }
        let grace_period =
            if node.is_region_isolated() { REGION_GRACE_PERIOD } else { CATALOGUE_GRACE_PERIOD };
        if started.elapsed() >= grace_period
            && let Some(epoch) = node.checkpoint_fallback_epoch(worker.placement().epoch)
            && node.startup_epoch.swap(epoch, Ordering::AcqRel) == u64::MAX
        {
            node.context.stats.serving_from_checkpoint.set(1);
            tracing::warn!(
                epoch,
                "no catalogue majority is reachable: serving from the catalogue checkpoint"
            );
        }
        tokio::time::sleep(CATALOGUE_RETRY_DELAY).await;
    }
}

async fn flush_roster(node: Arc<Shared>) {
    let mut was_failing = false;
    loop {
        node.roster.changed.notified().await;
        let shared = node.clone();
        let flushed = tokio::task::spawn_blocking(move || shared.roster.flush().map_err(String::from)).await;
        let failure = flushed.ok().and_then(Result::err);
        if failure.is_some() && !was_failing {
            tracing::warn!(reason = failure, "cannot save the member list; will retry");
        }
        was_failing = failure.is_some();
        if was_failing {
            tokio::time::sleep(CHECKPOINT_INTERVAL).await;
            node.roster.changed.notify_one();
        }
    }
}

async fn flush_checkpoint_periodically(node: Arc<Shared>) {
    loop {
        tokio::time::sleep(CHECKPOINT_INTERVAL).await;
        let shared = node.clone();
        let flushed = tokio::task::spawn_blocking(move || {
            // The first failure was logged.
            let _ = shared.version.save(&shared.context.config.data);
            shared.checkpoint.flush().map_err(String::from)
        })
        .await;
        if let Ok(Err(reason)) = flushed {
            // The next start may have to wait for the catalogue.
            tracing::warn!(reason, "cannot write the catalogue checkpoint");
        }
    }
}

/// Keeps the [`inherited`] values for the next start in step with the catalogue.
async fn store_inherited(node: Arc<Shared>) {
    let (mut stored_epoch, mut was_failing) = (0, false);
    loop {
        tokio::time::sleep(if was_failing { CHECKPOINT_INTERVAL } else { INHERIT_INTERVAL }).await;
        let Some(catalogue) = node.own_catalogue().filter(|it| it.epoch != stored_epoch) else { continue };
        let values =
            parameters::inherited(&parameters::wanted(&node.context, &catalogue), node.identity.node());
        let data = node.context.config.data.clone();
        let stored =
            tokio::task::spawn_blocking(move || inherited::store(&data, &values).map_err(String::from));
        let failure = stored.await.ok().and_then(Result::err);
        if failure.is_none() {
            stored_epoch = catalogue.epoch;
        } else if !was_failing {
            tracing::warn!(reason = failure, "cannot save the cluster's settings; will retry");
        }
        was_failing = failure.is_some();
    }
}

async fn reclaim_periodically(worker: Rc<Worker>) {
    loop {
        tokio::time::sleep(RECLAIM_INTERVAL).await;
        worker.bus.broadcast(|| Delivery::Input(Input::Reclaim { on_demand: false }));
    }
}

async fn report_subscribers(worker: Rc<Worker>) {
    crate::peer::receivers::run(&*worker).await;
}

async fn sweep_tracking(worker: Rc<Worker>) {
    let context = &worker.node.context;
    loop {
        tokio::time::sleep(TRACKING_SWEEP_INTERVAL).await;
        worker.bus.send_to_subscribers(context.clients.tracking().sweep(&*context.cluster.state()));
    }
}

/// Publishes `+switch-master` to this node's subscribers only, as each Sentinel does.
async fn announce_master(worker: Rc<Worker>) {
    let context = &worker.node.context;
    let Some(name) = &context.config.sentinel.name else { return };
    let mut switches = context.cluster.announcer().subscribe();
    loop {
        let master = context.cluster.announcer().poll(name, &context.cluster.state()).map(|master| master.id);
        if context.config.sentinel.replica_role && master == Some(worker.node.identity.node()) {
            sentinel::disconnect_misinformed(&context.clients);
        }
        if let Ok(Ok(message)) = tokio::time::timeout(MASTER_POLL_INTERVAL, switches.recv()).await {
            worker.bus.deliver(&message);
        }
    }
}

/// Gives the default keyspace the configured eviction policy, unless it has ever had one: a restart must not
/// undo an operator's change and start to delete keys.
async fn publish_eviction_policy(worker: Rc<Worker>) {
    let configured = worker.node.context.config.maxmemory_policy;
    if configured == Eviction::Never {
        return;
    }
    let build = |catalogue: &Catalogue| {
        let stored = catalogue.memory_limits.get(&b""[..]);
        Ok(Change::SetEviction(stored.map_or(configured, |limit| limit.eviction)))
    };
    let mut has_warned = false;
    let catalogue = loop {
        match change_catalogue(&worker, &build).await {
            Ok(catalogue) => break catalogue,
            Err(reason) if !std::mem::replace(&mut has_warned, true) => {
                tracing::warn!(reason = reason.to_string(), "maxmemory_policy is not in effect yet");
            }
            Err(_) => {}
        }
        tokio::time::sleep(INTRODUCE_INTERVAL).await;
    };
    let active = catalogue.memory_limit(b"").eviction;
    if active != configured {
        let (configured, active) = (configured.name(), active.name());
        tracing::warn!(
            configured,
            active,
            "the cluster has another maxmemory_policy; use CONFIG SET to change it"
        );
    }
}

/// Turns off the automatic split of release 0.5.0 during an upgrade; see
/// [`Catalogue::needs_partition_target`]. Every node tries, because the controller may run that release.
async fn keep_one_partition(worker: Rc<Worker>) {
    let build = |catalogue: &Catalogue| {
        let target = catalogue.needs_partition_target().then_some(Change::Partitions(1));
        Ok(Change::Sequence(target.into_iter().collect()))
    };
    loop {
        let catalogue = worker.node.context.cluster.state().catalogue.clone();
        match catalogue {
            Some(catalogue) if catalogue.version >= consort_cluster::Version::V6 => return,
            Some(catalogue) if catalogue.needs_partition_target() => {
                if let Err(reason) = change_catalogue(&worker, &build).await {
                    tracing::debug!(reason = reason.to_string(), "cannot turn off the automatic split yet");
                }
            }
            _ => {}
        }
        tokio::time::sleep(INTRODUCE_INTERVAL).await;
    }
}

/// Updates this node's record in the catalogue whenever it is out of date.
async fn introduce(worker: Rc<Worker>) {
    let node = worker.node.clone();
    let myself = node.context.config.myself().clone();
    let (client, peer) = (myself.client.to_string(), myself.peer.to_string());
    let zone = node.context.config.own_zone();
    let (id, format) = (node.identity.node(), node.identity.format);
    let mut pause = CATALOGUE_RETRY_DELAY;
    loop {
        tokio::time::sleep(std::mem::replace(&mut pause, INTRODUCE_INTERVAL)).await;
        let state = node.context.cluster.state();
        // Founders without a password wait for this introduction, and take it to mean that ours is published.
        let catalogue =
            state.catalogue.as_ref().filter(|catalogue| !passwords::is_unpublished(&node, catalogue));
        let Some(member) = catalogue.and_then(|catalogue| catalogue.members.get(&id)) else {
            pause = CATALOGUE_RETRY_DELAY;
            continue;
        };
        let same = member.client == client && member.peer == peer && member.zone == zone;
        let (region, is_witness) = (&node.context.config.region, node.context.config.witness);
        let has_new_region = catalogue.is_some_and(|catalogue| {
            catalogue.region_of(id).unwrap_or_default() != region
                || catalogue.witness_nodes.contains(&id) != is_witness
        });
        if same && member.format == format && !has_new_region {
            continue;
        }
        let (client, peer, zone) = (client.clone(), peer.clone(), zone.to_owned());
        let mut change = Change::Introduce { node: id, client, peer, zone, format };
        if has_new_region {
            change = Change::Sequence(vec![
                change,
                Change::Region { node: id, region: region.clone(), is_witness },
            ]);
        }
        if let Err(reason) = change_catalogue(&worker, &|_| Ok(change.clone())).await {
            tracing::warn!(
                reason = reason.to_string(),
                "cannot register this node's addresses in the catalogue yet"
            );
        }
    }
}
