//! Gives the [health model](consort_cluster::health) this node's observations, and follows its alarms.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use consort_cluster::catalogue::{NodeSizes, ReplicaMove};
use consort_cluster::health::{Alarm, AlarmKind, Observations};
use consort_process::allocator;

use crate::Context;
use crate::cluster_view::{ClusterState, copies};
use crate::diagnostics::audit::Event;
use crate::diagnostics::health::{DiskError, Summary, planted_bug};

/// The limit on the alarms, and on the broken links, that a node tells its peers.
const MAX_SHARED: usize = 16;
/// See [`NodeSizes::has_evicted`].
const RECENT_EVICTION_SAMPLES: u32 = 120;

/// Risks in the configuration, and decisions that are due from an operator. `is_open` says whether clients
/// are admitted without a password.
pub fn warnings(context: &Context, is_open: bool) -> Vec<String> {
    let (config, state) = (&context.config, context.cluster.state());
    let intended = config.is_factor_set.then_some(config.replication_factor as u32);
    let mut warnings = crate::users::security::warnings(context, is_open);
    if let Some(catalogue) = &state.catalogue {
        let is_intended = Some(catalogue.settings.replication_factor) == intended;
        warnings.extend(catalogue.factor_warning().filter(|_| !is_intended));
        warnings.extend(crate::parameters::differences(context, catalogue));
        if config.is_alone() && catalogue.members.len() > 1 {
            warnings.push(
                "this node is configured as a single node, and would found a second cluster after losing its \
                 data folder; restart it with a token or `nodes` that lists the other members"
                    .into(),
            );
        }
        warnings.extend(catalogue.region_warnings());
        warnings.extend(catalogue.home_warning());
        warnings.extend(catalogue.ack_regions_warnings());
        let removal_wait = |node: &_| catalogue.removal_wait(*node, &|other| state.is_reachable(other));
        warnings.extend(catalogue.members.keys().filter_map(removal_wait));
    }
    warnings
}

/// Changes of the layout that would make better use of the nodes. The texts contain no measurements, so that
/// nodes which agree give the same ones.
pub fn advice(context: &Context, state: &ClusterState) -> Vec<String> {
    let Some(catalogue) = &state.catalogue else { return Vec::new() };
    let (spanning, commands) = (context.stats.spanning_commands.get(), context.stats.commands.get());
    let one_group = catalogue.advice_on_one_group(spanning, commands);
    catalogue.advice_on_idle_members().into_iter().chain(one_group).collect()
}

/// The home region and the setting `ack-regions`, if there is a home.
pub fn home(state: &ClusterState) -> Option<(&str, u32)> {
    let catalogue = state.catalogue.as_ref()?;
    Some((catalogue.home_region()?, 1 + u32::from(catalogue.ack_regions.is_some())))
}

/// What the loss of each region or zone would do.
pub fn domain_losses(context: &Context, state: &ClusterState) -> Vec<String> {
    let Some(catalogue) = &state.catalogue else { return Vec::new() };
    let mut known = context.diagnostics.health().domain_losses.lock();
    if known.0 != Some(catalogue.epoch) {
        *known = (Some(catalogue.epoch), consort_cluster::health::domain_losses(catalogue));
    }
    known.1.clone()
}

/// How far back the loss of this node's region would lose acknowledged writes now, in the groups for which
/// the node knows the lag. `None` unless the groups have copies in several regions.
pub fn region_loss(context: &Context, state: &ClusterState) -> Option<Duration> {
    let (catalogue, region_of) = (state.catalogue.as_ref()?, &state.placement.regions.region_of);
    let own = region_of.get(&state.myself).filter(|own| region_of.values().any(|other| other != *own))?;
    if catalogue.lacks_second_region() {
        return None;
    }
    Some(context.diagnostics.lag().oldest_lacked_by(|group, node| {
        region_of.get(&node) != Some(own) && catalogue.regions_holding_writes(group.keyspace()) < 2
    }))
}

pub fn observe<'a>(context: &'a Context, state: &'a ClusterState) -> Observations<'a> {
    let (health, stats) = (context.diagnostics.health(), &context.stats);
    let mut peers =
        BTreeMap::from_iter(health.summaries.lock().iter().map(|(node, summary)| (*node, summary.report())));
    peers.remove(&state.myself);
    let disk_error = match health.disk_error() {
        Some(DiskError::Other(error)) => Some(error),
        Some(DiskError::Full) | None => None,
    };
    let is_removed = |node: &_| state.catalogue.as_ref().is_some_and(|it| it.removed.contains_key(node));
    health.rejections.lock().retain(|node, _| !is_removed(node));
    let mut rejections = health.rejections.lock().clone();
    rejections.retain(|node, _| state.node(*node).is_some());
    Observations {
        me: state.myself,
        own_name: &context.config.node,
        roster: state.nodes.iter().map(|node| (node.id, &*node.name)).collect(),
        catalogue: state.catalogue.as_deref(),
        replicas: state.statuses().collect(),
        unreachable: state.out_of_contact(),
        unfit: state.unfit(),
        overloaded: state.overloaded_by_worker.values().flatten().copied().collect(),
        peers,
        round_trip: state.nodes.iter().filter_map(|node| state.round_trip(node.id)).max().unwrap_or_default(),
        routes: state.indirect_routes().collect(),
        rejections,
        clock: state.clock(),
        is_disk_full: is_disk_full(context),
        is_disk_stalled: health.is_disk_stalled(),
        disk_error,
        is_memory_full: context.memory.is_full(),
        is_at_client_limit: context.clients.registry().is_full(context.settings.max_clients.get())
            || context.clients.registry().was_full_lately(),
        has_long_script: context
            .scripts
            .long_running()
            .has_too_long(context.settings.busy_reply_threshold_ms.get()),
        damaged_files: stats.damaged_files.get(),
        feeds: state.feeds.clone(),
        failures: health.failures(),
        planted: planted_bug(),
    }
    .with_stalled_disks()
}

pub fn is_disk_full(context: &Context) -> bool {
    context.stats.full_logs.get() != 0 || context.diagnostics.health().disk_error() == Some(DiskError::Full)
}

/// The groups with an incomplete, moving or held-back copy.
pub fn moves(state: &ClusterState) -> Vec<ReplicaMove> {
    let Some(catalogue) = copies::catalogue(state) else { return Vec::new() };
    let (mut moves, mut held) = (copies::moves(state, catalogue), state.held_back_moves.clone());
    held.retain(|it| moves.iter().all(|listed| listed.partition != it.partition));
    moves.append(&mut held);
    moves
}

pub fn alarms(context: &Context, state: &ClusterState) -> Vec<Alarm> {
    observe(context, state).alarms(&moves(state))
}

/// Records in the audit trail when alarms begin and end.
#[derive(Debug, Default)]
pub struct AlarmLog {
    previous: Vec<Alarm>,
    recorded: Vec<Alarm>,
    /// The count of evicted keys, and for how many more samples its last change is recent.
    evictions: (u64, u32),
}

impl AlarmLog {
    /// Also renews this node's [`Summary`] and sizes. An alarm must last for two calls to be recorded.
    pub fn sample(&mut self, context: &Context) {
        let state = context.cluster.state();
        let (count, (former, left)) = (context.stats.evicted_keys.get(), self.evictions);
        self.evictions =
            (count, if count > former { RECENT_EVICTION_SAMPLES } else { left.saturating_sub(1) });
        let has_evicted = self.evictions.1 > 0;
        context.cluster.set_sizes(state.myself, NodeSizes { has_evicted, ..sizes(context, &state) });
        context.cluster.review_room();
        let alarms = alarms(context, &state);
        let kinds = |alarms: &[Alarm]| alarms.iter().map(|alarm| alarm.kind).collect::<BTreeSet<AlarmKind>>();
        let (now, known) = (kinds(&alarms), kinds(&self.recorded));
        let record = |text| context.diagnostics.audit().record(&state, Event::of_node("alarm", text));
        for kind in known.difference(&now) {
            record(format!("{} has ended", kind.name()));
        }
        self.recorded.retain(|alarm| now.contains(&alarm.kind));
        let before = kinds(&self.previous);
        for alarm in &alarms {
            let is_new_kind = !known.contains(&alarm.kind) && before.contains(&alarm.kind);
            // Texts with a measurement change all the time.
            let is_new_text = self.previous.contains(alarm)
                && !matches!(alarm.kind, AlarmKind::ClockSkew | AlarmKind::NoRoom);
            if (is_new_kind || is_new_text) && !self.recorded.contains(alarm) {
                record(format!("{}: {}", alarm.kind.name(), alarm.text));
                self.recorded.retain(|old| old.kind != alarm.kind || alarms.contains(old));
                self.recorded.push(alarm.clone());
            }
        }
        let shared = alarms.iter().take(MAX_SHARED).map(|alarm| (alarm.kind.name(), alarm.text.clone()));
        let summary = Summary { alarms: shared.collect(), ..resources(context, &state) };
        let mut summaries = context.diagnostics.health().summaries.lock();
        summaries.retain(|node, _| state.is_reachable(*node));
        summaries.insert(state.myself, summary);
        self.previous = alarms;
    }
}

fn sizes(context: &Context, state: &ClusterState) -> NodeSizes {
    let receives = context.memory.holds_new_copies() || state.placement.moving.is_some();
    let mut sizes = NodeSizes {
        used_bytes: allocator::counted_bytes(),
        used_before_copies: state.sizes.get(&state.myself).filter(|_| receives).map(|it| it.settled_bytes()),
        limit_bytes: context.settings.maxmemory_bytes.get(),
        free_disk_bytes: *context.diagnostics.health().free_disk_bytes.lock(),
        evictable_bytes: state.keyspace_usage.get(&b""[..]).map_or(0, |usage| usage.evictable_bytes),
        partition_count: state.placement.partitions.len() as u32,
        abandonments: context.memory.abandonments(),
        ..NodeSizes::default()
    };
    state.statuses().for_each(|status| sizes.record(status.partition, status.bytes, status.keys));
    sizes
}

/// This node's [`Summary`] without its alarms.
pub fn resources(context: &Context, state: &ClusterState) -> Summary {
    let report = observe(context, state).report();
    Summary {
        broken_links: report.broken_links.into_iter().take(MAX_SHARED).collect(),
        version: env!("CARGO_PKG_VERSION").into(),
        used_memory_bytes: allocator::counted_bytes(),
        maxmemory_bytes: context.settings.maxmemory_bytes.get(),
        used_disk_bytes: context.stats.disk_bytes.get(),
        free_disk_bytes: *context.diagnostics.health().free_disk_bytes.lock(),
        is_disk_stalled: report.is_disk_stalled,
        is_degraded: report.is_degraded,
        alarms: Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use consort_cluster::contract::status::{Lagging, PartitionStatus};
    use consort_cluster::health::{PeerReport, Probes};
    use consort_types::{NodeId, Time};

    use super::*;
    use crate::cluster_view::testing::{load_catalogue, status, three_nodes};

    #[test]
    fn lag_always_raises_an_alarm_but_fails_the_probe_only_of_a_minority() {
        let view = three_nodes(1);
        load_catalogue(&view, view.state().nodes.clone());
        let state = view.state();
        for (has_fresher, is_degraded, serves) in
            [(true, false, false), (true, true, true), (false, false, true)]
        {
            let replica = PartitionStatus { lagging: Some(Lagging { has_fresher }), ..status(0, Some(2)) };
            let follower = PeerReport { is_degraded, ..PeerReport::default() };
            let seen = Observations {
                me: NodeId(1),
                catalogue: state.catalogue.as_deref(),
                replicas: vec![&replica],
                peers: [(NodeId(2), PeerReport::default()), (NodeId(3), follower)].into(),
                ..Observations::default()
            };
            assert!(seen.alarms(&[]).iter().any(|alarm| alarm.kind == AlarmKind::ReplicationLag));
            let mut probes = Probes::default();
            let [_, settled] =
                [0, 5].map(|seconds| probes.serving(&seen, Time(0) + Duration::from_secs(seconds)));
            assert_eq!(settled.is_ok(), serves, "{has_fresher}, {is_degraded}");
        }
    }
}
