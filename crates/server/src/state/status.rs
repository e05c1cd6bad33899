//! Gives the [health model](consort_replication::health) this node's observations, and follows its alarms.

use std::collections::BTreeSet;

use consort_replication::catalogue::Move;
use consort_replication::health::{Alarm, AlarmKind, Observations};
use consort_replication::model::fitness::Cause;
use consort_replication::model::route::Route;

use crate::base::allocator;
use crate::state::audit::Event;
use crate::state::cluster_view::ClusterState;
use crate::state::health::{Summary, planted_bug};
use crate::state::{Context, copies};

/// The limit on the alarms, and on the broken links, that a node tells its peers.
const MAX_SHARED: usize = 16;

pub fn observe<'a>(context: &'a Context, state: &'a ClusterState) -> Observations<'a> {
    let (health, stats) = (&context.health, &context.stats);
    let mut unfit = state.unfit();
    let mut not_serving = BTreeSet::new();
    for (node, summary) in health.summaries.lock().iter().filter(|(node, _)| **node != state.myself) {
        if summary.is_disk_stalled {
            unfit.entry(*node).or_insert(Cause::DiskStalled);
        }
        not_serving.extend(summary.is_not_serving.then_some(*node));
    }
    if health.is_disk_stalled() {
        unfit.entry(state.myself).or_insert(Cause::DiskStalled);
    }
    let mut rejections = health.rejections.lock().clone();
    rejections.retain(|node, _| state.node(*node).is_some());
    Observations {
        me: state.myself,
        own_name: &context.config.node,
        catalogue: state.catalogue.as_deref(),
        replicas: state.statuses().collect(),
        unreachable: state.out_of_contact(),
        unfit,
        not_serving,
        round_trip: state.nodes.iter().filter_map(|node| state.round_trip(node.id)).max().unwrap_or_default(),
        routes: state.indirect_routes().collect(),
        rejections,
        clock: state.clock(),
        is_disk_full: stats.full_logs.get() != 0,
        is_memory_full: context.memory.usage().is_full(),
        damaged_files: stats.damaged_files.get(),
        feeds: state.feeds.clone(),
        failures: health.failures(),
        planted: planted_bug(),
    }
}

/// The groups with an incomplete or moving copy.
pub fn moves(state: &ClusterState) -> Vec<Move> {
    copies::catalogue(state).map_or(Vec::new(), |catalogue| copies::moves(state, catalogue))
}

pub fn alarms(context: &Context, state: &ClusterState) -> Vec<Alarm> {
    observe(context, state).alarms(&moves(state))
}

/// Records in the audit trail when alarms begin and end.
#[derive(Debug, Default)]
pub struct AlarmLog {
    previous: Vec<Alarm>,
    recorded: Vec<Alarm>,
}

impl AlarmLog {
    /// Also renews this node's [`Summary`]. An alarm must last for two calls to be recorded.
    pub fn sample(&mut self, context: &Context) {
        let state = context.cluster.state();
        let alarms = alarms(context, &state);
        let kinds = |alarms: &[Alarm]| alarms.iter().map(|alarm| alarm.kind).collect::<BTreeSet<AlarmKind>>();
        let (now, known) = (kinds(&alarms), kinds(&self.recorded));
        let record = |text| context.audit.record(&state, Event::of_node("alarm", text));
        for kind in known.difference(&now) {
            record(format!("{} has ended", kind.name()));
        }
        self.recorded.retain(|alarm| now.contains(&alarm.kind));
        let before = kinds(&self.previous);
        for alarm in &alarms {
            let is_new_kind = !known.contains(&alarm.kind) && before.contains(&alarm.kind);
            // Texts with a measurement change all the time.
            let is_new_text = self.previous.contains(alarm) && alarm.kind != AlarmKind::ClockSkew;
            if (is_new_kind || is_new_text) && !self.recorded.contains(alarm) {
                record(format!("{}: {}", alarm.kind.name(), alarm.text));
                self.recorded.retain(|old| old.kind != alarm.kind || alarms.contains(old));
                self.recorded.push(alarm.clone());
            }
        }
        let shared = alarms.iter().take(MAX_SHARED).map(|alarm| (alarm.kind.name(), alarm.text.clone()));
        let summary = Summary { alarms: shared.collect(), ..resources(context, &state) };
        let mut summaries = context.health.summaries.lock();
        summaries.retain(|node, _| state.is_reachable(*node));
        summaries.insert(state.myself, summary);
        self.previous = alarms;
    }
}

/// This node's [`Summary`] without its alarms.
pub fn resources(context: &Context, state: &ClusterState) -> Summary {
    let relayed = state.indirect_routes().filter(|(_, route)| *route != Route::Reverse).map(|(peer, _)| peer);
    Summary {
        broken_links: state.out_of_contact().into_iter().chain(relayed).take(MAX_SHARED).collect(),
        version: env!("CARGO_PKG_VERSION").into(),
        used_memory_bytes: allocator::counted_bytes(),
        maxmemory_bytes: context.settings.maxmemory_bytes.get(),
        used_disk_bytes: context.stats.disk_bytes.get(),
        free_disk_bytes: *context.health.free_disk_bytes.lock(),
        is_disk_stalled: context.health.is_disk_stalled(),
        is_not_serving: observe(context, state).serves().is_err(),
        alarms: Vec::new(),
    }
}
