//! `CONSORT`: Consort's own admin commands and queries, used by `consort ctl` and `consort dev`.

use std::sync::atomic::Ordering;
use std::time::Duration;

use consort_cluster::Version;
use consort_cluster::catalogue::Catalogue;
use consort_cluster::contract::status::PartitionStatus;
use consort_cluster::health::Observations;
use consort_cluster::model::placement::{PartitionPlacement, ReadReplica, Split};
use consort_cluster::model::request::Admin;
use consort_cluster::recovery;
use consort_resp::Value;
use consort_state::cluster_view::names::role_name;
use consort_state::cluster_view::replication_lag::{self, LagReport};
use consort_state::cluster_view::{ClusterState, NodeView, copies};
use consort_state::diagnostics::status;
use consort_storage::fault::{self as disk, DiskFault};
use consort_types::{NodeId, PartitionId};

use super::connection::uptime_ms;
use super::keyspace::keyspaces;
use super::node::{members, moves_reply, no_catalogue, target_partitions};
use super::process::process;
use super::subcommand::{Container, Subcommand};
use super::{Action, Call, Context, bulk, error, integer, lossy, map};
use crate::operation::Recover;

pub(super) const CONSORT: Container = Container {
    name: "consort",
    subcommands: &[
        Subcommand {
            name: "catalogue",
            arity: 2,
            usage: "CATALOGUE",
            about: "Return this node's copy of the catalogue: members, keyspaces and placement.",
            run: catalogue,
        },
        Subcommand {
            name: "events",
            arity: 2,
            usage: "EVENTS",
            about: "Return this node's audit trail, oldest first.",
            run: events,
        },
        Subcommand {
            name: "fault",
            arity: -2,
            usage: "FAULT [CUT <node> [...] [IN | OUT] | DELAY <milliseconds> <node> [...] | \
                    NARROW <bytes-per-second> [<node> ...] | \
                    DISK [FULL | NOGROW | HANG | FAIL | SLOW <milliseconds> | OK] | MEMORY FULL | \
                    HEAL [<node> ...]]",
            about: "Drop, delay or limit traffic between nodes, break the disk, fill the memory, or list \
                    the injected faults. Requires development.faults.",
            run: fault,
        },
        Subcommand {
            name: "note",
            arity: 3,
            usage: "NOTE <text>",
            about: "Add a note to this node's audit trail.",
            // The trail records the command itself.
            run: |_| Value::OK.into(),
        },
        Subcommand {
            name: "recover",
            arity: -2,
            usage: "RECOVER [<plan> <orders>]",
            about: "Survey this node's replicas, or take a step of a forced recovery. For consort ctl recover.",
            run: recover,
        },
        Subcommand {
            name: "report",
            arity: 2,
            usage: "REPORT",
            about: "Return this node's configuration, metrics and charts. For consort ctl report.",
            run: report,
        },
        Subcommand {
            name: "status",
            arity: 2,
            usage: "STATUS",
            about: "Return nodes, partitions and counters as this node sees them.",
            run: status,
        },
        Subcommand {
            name: "top",
            arity: -2,
            usage: "TOP [COUNT <count>]",
            about: "Return the parts of the cluster's latency, and its busiest keys, slots, clients and users.",
            run: super::load::top,
        },
        Subcommand {
            name: "transfer",
            arity: 4,
            usage: "TRANSFER <partition> <node>",
            about: "Transfer the leadership of a partition to a node, given by name or id.",
            run: transfer,
        },
    ],
    unsupported: &[],
};

pub(super) fn consort(call: &mut Call<'_>) -> Action {
    CONSORT.run(call)
}

fn events(call: &mut Call<'_>) -> Action {
    let row = |event: consort_state::diagnostics::audit::Event| {
        map([
            ("time_ms", integer(event.time_ms)),
            ("kind", bulk(event.kind)),
            ("user", bulk(event.user)),
            ("address", bulk(event.address)),
            ("text", bulk(event.text)),
        ])
    };
    Value::Array(call.context.diagnostics.audit().events().into_iter().map(row).collect()).into()
}

fn report(call: &mut Call<'_>) -> Action {
    let context = call.context;
    let charts = context.diagnostics.history().windows(consort_process::clock::monotonic_ms());
    map([
        ("config", bulk(context.config.to_toml(false, false))),
        ("metrics", bulk(crate::metrics::text(context).unwrap_or_default())),
        ("charts", bulk(serde_json::to_string(&charts).unwrap_or_default())),
    ])
    .into()
}

fn transfer(call: &mut Call<'_>) -> Action {
    let state = call.context.cluster.state();
    match (partition(call, &state), node(call, 3, &state)) {
        (Ok(partition), Ok(to)) => Action::Admin { partition, admin: Admin::Transfer { to } },
        (Err(error), _) | (_, Err(error)) => error.into(),
    }
}

fn recover(call: &mut Call<'_>) -> Action {
    let number = |digits: &[u8]| u64::from_str_radix(std::str::from_utf8(digits).ok()?, 16).ok();
    let request = || match &call.arguments[2..] {
        [] => Some(Recover::default()),
        [plan, orders] => {
            let bytes: Option<Vec<u8>> = orders.chunks(2).map(|digits| Some(number(digits)? as u8)).collect();
            Some(Recover { plan: number(plan)?, orders: recovery::decode(&bytes?)? })
        }
        _ => None,
    };
    let malformed = "ERR these are not orders from consort ctl recover of this release, nothing was done";
    request().map_or_else(|| error(malformed).into(), Action::Recover)
}

fn fault(call: &mut Call<'_>) -> Action {
    if !call.context.config.development.faults {
        return error(
            "ERR fault injection is disabled: set development.faults in this node's configuration (for \
             test clusters only)",
        )
        .into();
    }
    if call.arguments.len() > 2 && call.is(2, "disk") {
        return disk_fault(call).unwrap_or_else(|error| error).into();
    }
    let state = call.context.cluster.state();
    let faults = call.context.cluster.link_faults();
    let peers = faults.names.lock().clone();
    let peer_at = |at: usize| peers.get(&*call.text(at)).map_or_else(|| node(call, at, &state), |id| Ok(*id));
    let others = |from: usize, to: usize| -> Result<Vec<NodeId>, Value> {
        let named: Vec<NodeId> = (from..to).map(peer_at).collect::<Result<_, Value>>()?;
        match named.contains(&state.myself) {
            true => Err(error("ERR a node cannot inject faults on a link to itself")),
            false => Ok(named),
        }
    };
    let end = call.arguments.len();
    let result = (|| match () {
        () if end == 2 => Ok(Vec::new()),
        () if call.is(2, "cut") && end > 3 => {
            let last = end - 1;
            let (sends, receives) = (!call.is(last, "in"), !call.is(last, "out"));
            let nodes = others(3, if sends && receives { end } else { last })?;
            nodes.iter().for_each(|peer| faults.for_peer(*peer).cut(sends, receives));
            Ok(nodes)
        }
        () if call.is(2, "delay") && end > 4 => {
            let delay = fault_delay_ms(call, 3)?;
            let nodes = others(4, end)?;
            nodes.iter().for_each(|peer| faults.for_peer(*peer).delay(delay as u32));
            Ok(nodes)
        }
        () if call.is(2, "narrow") && end > 3 => {
            let rate = consort_parse::size(&call.text(3)).ok().filter(|rate| i64::try_from(*rate).is_ok());
            let rate =
                rate.ok_or_else(|| error("ERR the rate must be a number of bytes per second, or 0"))?;
            let nodes = if end == 4 { peers.values().copied().collect() } else { others(4, end)? };
            nodes.iter().for_each(|peer| faults.for_peer(*peer).narrow(rate));
            Ok(nodes)
        }
        () if end == 4 && call.is(2, "memory") && call.is(3, "full") => {
            if call.context.memory.usage().limit_bytes == 0 {
                return Err(error("ERR this node has no maxmemory"));
            }
            call.context.memory.has_injected_fault.store(true, Ordering::Relaxed);
            Ok(Vec::new())
        }
        () if call.is(2, "heal") => {
            let mut nodes = others(3, end)?;
            if nodes.is_empty() {
                disk::set(None);
                call.context.memory.has_injected_fault.store(false, Ordering::Relaxed);
                nodes = faults.all().into_iter().map(|(peer, _)| peer).collect();
            }
            nodes.iter().for_each(|peer| faults.for_peer(*peer).heal());
            Ok(nodes)
        }
        () => Err(super::syntax_error()),
    })();
    match result {
        Err(error) => error.into(),
        Ok(_) if end > 2 => Value::OK.into(),
        Ok(_) => {
            let row = |peer: NodeId, fault: &consort_state::cluster_view::link_faults::LinkFault| {
                let name =
                    state.node(peer).map_or_else(|| format!("{:016x}", peer.0), |node| node.name.clone());
                map([
                    ("node", bulk(name)),
                    ("drops_outgoing", Value::Boolean(fault.drops_outgoing())),
                    ("drops_incoming", Value::Boolean(fault.drops_incoming())),
                    ("delay_ms", integer(fault.delay_ms())),
                    ("bytes_per_second", integer(fault.bytes_per_second())),
                ])
            };
            let faults = faults.all().into_iter().filter(|(peer, _)| state.node(*peer).is_some());
            Value::Array(faults.map(|(peer, fault)| row(peer, &fault)).collect()).into()
        }
    }
}

fn fault_delay_ms(call: &Call<'_>, at: usize) -> Result<u64, Value> {
    let delay = consort_parse::milliseconds(&call.text(at)).ok().filter(|ms| *ms <= 60_000);
    delay.ok_or_else(|| error("ERR the delay must be a number of milliseconds up to 60000"))
}

fn disk_fault(call: &Call<'_>) -> Result<Value, Value> {
    let fault = match call.arguments.len() {
        3 => {
            return Ok(match disk::get() {
                None => bulk("ok"),
                Some(DiskFault::Full) => bulk("full"),
                Some(DiskFault::NoGrowth) => bulk("nogrow"),
                Some(DiskFault::Hung) => bulk("hang"),
                Some(DiskFault::Failing) => bulk("fail"),
                Some(DiskFault::Slow(delay)) => bulk(format!("slow {}", delay.as_millis())),
            });
        }
        4 if call.is(3, "ok") => None,
        4 if call.is(3, "full") => Some(DiskFault::Full),
        4 if call.is(3, "nogrow") => Some(DiskFault::NoGrowth),
        4 if call.is(3, "hang") => Some(DiskFault::Hung),
        4 if call.is(3, "fail") => Some(DiskFault::Failing),
        5 if call.is(3, "slow") => Some(DiskFault::Slow(Duration::from_millis(fault_delay_ms(call, 4)?))),
        _ => return Err(super::syntax_error()),
    };
    disk::set(fault);
    Ok(Value::OK)
}

fn catalogue(call: &mut Call<'_>) -> Action {
    let state = call.context.cluster.state();
    let Some(catalogue) = &state.catalogue else { return no_catalogue().into() };
    let placed = |(record, number): (&PartitionPlacement, u32)| {
        map([
            ("partition", integer(number)),
            ("first_slot", integer(record.first_slot)),
            ("last_slot", integer(record.last_slot)),
            ("replicas", ids(&record.replicas)),
            ("moving_to", ids(&record.moving_to)),
            ("settled_at", integer(record.settled_at)),
        ])
    };
    let reply = map([
        ("epoch", integer(catalogue.epoch)),
        ("replication_factor", integer(catalogue.settings.replication_factor)),
        ("replace_after_ms", integer(catalogue.settings.replace_after_ms)),
        ("concurrent_moves", integer(catalogue.settings.concurrent_moves)),
        ("move_bytes_per_second", integer(catalogue.settings.move_bytes_per_second)),
        ("voters", ids(&catalogue.voters)),
        ("leader", state.catalogue_leader.map_or(Value::Null, id)),
        ("members", members(&state, catalogue)),
        ("removed", ids(&catalogue.removed.keys().copied().collect::<Vec<_>>())),
        ("keyspaces", keyspaces(catalogue, &state)),
        ("partitions", Value::Array(catalogue.partitions.iter().zip(0..).map(placed).collect())),
        (
            "feeds",
            Value::Array(
                catalogue
                    .feeds
                    .iter()
                    .map(|feed| super::describe_feed(feed, state.feeds.get(&feed.id)))
                    .collect(),
            ),
        ),
        ("read_replicas", read_replicas(catalogue)),
        ("target_partitions", integer(target_partitions(catalogue))),
        ("split", catalogue.split.as_ref().map_or(Value::Null, split)),
    ]);
    for_older_tools(reply, &state).into()
}

/// Until the upgrade is finalized, the tools of 0.5.0 still run on other machines, and they cannot parse a
/// reply that lacks these fields under their former names.
fn for_older_tools(mut reply: Value, state: &ClusterState) -> Value {
    const FORMER_NAMES: [(&str, &str); 3] = [
        ("read_replicas", "readers"),
        ("smallest_in_sync", "in_sync_at_least"),
        ("target_partitions", "partitions_wanted"),
    ];
    if let Value::Map(fields) = &mut reply
        && state.catalogue.as_ref().is_none_or(|catalogue| catalogue.version < Version::V6)
    {
        for (name, former) in FORMER_NAMES {
            let value = fields.iter().find(|(key, _)| *key == bulk(name)).map(|(_, value)| value.clone());
            fields.extend(value.map(|value| (bulk(former), value)));
        }
    }
    reply
}

fn read_replicas(catalogue: &Catalogue) -> Value {
    let all = catalogue
        .read_replicas
        .iter()
        .flat_map(|(partition, read_replicas)| read_replicas.iter().map(move |replica| (partition, replica)));
    let row = |(partition, reader): (&PartitionId, &ReadReplica)| {
        map([
            ("partition", integer(partition.0)),
            ("node", id(reader.node)),
            ("ready", Value::Boolean(reader.ready)),
        ])
    };
    Value::Array(all.map(row).collect())
}

fn split(split: &Split) -> Value {
    map([
        ("partition", integer(split.parent.0)),
        ("child", integer(split.child.0)),
        ("first_slot", integer(split.first_slot)),
    ])
}

fn partition(call: &Call<'_>, state: &ClusterState) -> Result<PartitionId, Value> {
    let last = state.placement.partitions.len().saturating_sub(1);
    let number = call.text(2).parse::<u32>().ok().filter(|number| *number as usize <= last);
    number.map(PartitionId).ok_or_else(|| {
        error(format!(
            "ERR no partition '{}'; accepted: a number from 0 to {last}",
            lossy(&call.arguments[2])
        ))
    })
}

/// Resolves a node by name or id. A replaced node has only an id.
fn node(call: &Call<'_>, index: usize, state: &ClusterState) -> Result<NodeId, Value> {
    let name = call.text(index);
    if let Some(node) = state.nodes.iter().find(|node| node.name == name) {
        return Ok(node.id);
    }
    let digits = name.get(..16).filter(|_| name.len() == 16 || name.len() == 40);
    digits.and_then(|digits| u64::from_str_radix(digits, 16).ok()).map(NodeId).ok_or_else(|| {
        let names: Vec<&str> = state.nodes.iter().map(|node| node.name.as_str()).collect();
        error(format!(
            "ERR no node '{name}'; accepted: an id of 16 hexadecimal digits, or {}",
            names.join(", ")
        ))
    })
}

fn id(id: NodeId) -> Value {
    bulk(format!("{:016x}", id.0))
}

fn ids(ids: &[NodeId]) -> Value {
    Value::Array(ids.iter().copied().map(id).collect())
}

fn status(call: &mut Call<'_>) -> Action {
    let (context, state) = (call.context, call.context.cluster.state());
    let partitions = (0..state.placement.partitions.len() as u32).map(PartitionId);
    let (observed, moves) = (status::observe(context, &state), status::moves(&state));
    let (alarms, tolerance) = (observed.alarms(&moves), observed.tolerance(&moves));
    let named = alarms
        .iter()
        .map(|alarm| map([("name", bulk(alarm.kind.name())), ("text", bulk(alarm.text.clone()))]));
    let shortages = state
        .catalogue
        .iter()
        .flat_map(|catalogue| state.shortages_if_lost.iter().map(|it| bulk(it.describe(catalogue))));
    let (losses, region_loss) =
        (status::domain_losses(context, &state), status::region_loss(context, &state));
    let health = map([
        ("alarms", Value::Array(named.collect())),
        ("tolerated_failures", integer(tolerance.now)),
        ("configured_failures", integer(tolerance.configured)),
        ("shortages_if_lost", Value::Array(shortages.collect())),
        ("home_region", status::home(&state).map_or(Value::Null, |(region, _)| bulk(region))),
        ("ack_regions", integer(status::home(&state).map_or(1, |(_, regions)| regions))),
        ("domain_losses", Value::Array(losses.into_iter().map(bulk).collect())),
        ("region_loss_ms", region_loss.map_or(Value::Null, |age| integer(age.as_millis() as u64))),
    ]);
    let warnings = status::warnings(context, context.users.is_open());
    map([
        ("version", bulk(env!("CARGO_PKG_VERSION"))),
        ("cluster", bulk(context.config.cluster.as_str())),
        ("node", bulk(context.config.node.as_str())),
        ("id", id(state.myself)),
        ("pid", integer(std::process::id())),
        ("uptime_ms", integer(uptime_ms(context))),
        ("nodes", Value::Array(state.nodes.iter().map(|node| node_entry(node, &state)).collect())),
        ("partitions", Value::Array(partitions.map(|number| partition_entry(number, &state)).collect())),
        ("groups", Value::Array(state.groups.values().map(|status| group_entry(status, &state)).collect())),
        ("catalogue_epoch", integer(state.catalogue.as_ref().map_or(0, |catalogue| catalogue.epoch))),
        (
            "never_had_users",
            Value::Boolean(state.catalogue.as_ref().is_some_and(|it| !it.may_have_had_users())),
        ),
        ("moves", moves_reply(&state).unwrap_or(Value::Array(Vec::new()))),
        ("moves_known", Value::Boolean(copies::catalogue(&state).is_some())),
        (
            "keyspaces",
            Value::Array(
                replication_lag::reports(&state).iter().map(|it| keyspace_entry(it, &state)).collect(),
            ),
        ),
        ("counters", counters(context, &state, &observed)),
        ("warnings", Value::Array(warnings.into_iter().map(bulk).collect())),
        ("advice", Value::Array(status::advice(context, &state).into_iter().map(bulk).collect())),
        ("alarms", Value::Array(alarms.into_iter().map(|alarm| bulk(alarm.text)).collect())),
        ("health", health),
    ])
    .into()
}

fn keyspace_entry(report: &LagReport, state: &ClusterState) -> Value {
    let (records, bytes, ms) = report.worst_loss();
    let entry = map([
        ("prefix", Value::Bulk(report.prefix.clone())),
        ("ack", bulk(report.acknowledgement.name())),
        ("groups_led", integer(report.groups_led)),
        ("smallest_in_sync", integer(report.min_in_sync)),
        ("lag_records", integer(report.lag_records)),
        ("lag_bytes", integer(report.lag_bytes)),
        ("lag_ms", integer(report.lag_ms)),
        ("worst_loss_records", integer(records)),
        ("worst_loss_bytes", integer(bytes)),
        ("worst_loss_ms", integer(ms)),
        ("zones", Value::Array(report.zones.iter().map(|zone| bulk(zone.as_str())).collect())),
    ]);
    for_older_tools(entry, state)
}

fn node_entry(node: &NodeView, state: &ClusterState) -> Value {
    let is_registering = (state.catalogue.as_ref())
        .is_none_or(|catalogue| catalogue.members.get(&node.id).is_some_and(|member| member.format == 0));
    map([
        ("name", bulk(node.name.as_str())),
        ("id", id(node.id)),
        ("client", bulk(node.client.to_string())),
        ("peer", bulk(node.peer.to_string())),
        ("alive", Value::Boolean(state.is_alive(node.id))),
        (
            "region",
            bulk(
                state
                    .catalogue
                    .as_ref()
                    .and_then(|catalogue| catalogue.regions.get(&node.id))
                    .map_or("", String::as_str),
            ),
        ),
        (
            "round_trip_us",
            state.round_trip(node.id).map_or(Value::Null, |time| integer(time.as_micros() as u64)),
        ),
        ("registering", Value::Boolean(is_registering)),
    ])
}

fn partition_entry(number: PartitionId, state: &ClusterState) -> Value {
    let status = state.status(number);
    let slots = state.placement.get(number).map_or((0, 0), |placed| (placed.first_slot, placed.last_slot));
    map([
        ("partition", integer(number.0)),
        ("first_slot", integer(slots.0)),
        ("last_slot", integer(slots.1)),
        ("leader", status.and_then(|status| status.leader).map_or(Value::Null, id)),
        ("voters", ids(state.members(number))),
        ("replica", status.map_or(Value::Null, replica_entry)),
    ])
}

fn group_entry(status: &PartitionStatus, state: &ClusterState) -> Value {
    map([
        ("group", bulk(format!("{:08x}", status.partition.0))),
        ("leader", status.leader.map_or(Value::Null, id)),
        ("voters", ids(state.members(status.partition))),
        ("replica", replica_entry(status)),
    ])
}

fn replica_entry(status: &PartitionStatus) -> Value {
    let ordered = status.ordered().cloned().unwrap_or_default();
    map([
        ("role", bulk(role_name(status.role))),
        ("term", integer(status.term)),
        ("outgoing", ids(&ordered.membership.outgoing)),
        ("learners", ids(&ordered.membership.learners)),
        ("commit", integer(status.commit)),
        ("applied", integer(status.applied)),
        ("last_index", integer(status.last_index)),
        ("log_start", integer(status.log_start)),
        ("keys", integer(status.keys)),
        ("bytes", integer(status.bytes)),
        ("digest", bulk(format!("{:032x}", status.digest))),
        ("digest_mismatches", integer(status.digest_mismatches)),
        ("tokens", integer(ordered.tokens)),
        ("quiesced", Value::Boolean(status.quiesced)),
        ("caught_up", Value::Boolean(status.caught_up)),
        ("follower_lease", Value::Boolean(ordered.has_follower_lease)),
    ])
}

fn counters(context: &Context, state: &ClusterState, observed: &Observations<'_>) -> Value {
    let (stats, process) = (&context.stats, process());
    map([
        ("led", integer(state.led_partitions().count())),
        ("keys", integer(state.statuses().map(|status| status.keys).sum::<u64>())),
        ("data_bytes", integer(state.statuses().map(|status| status.bytes).sum::<u64>())),
        ("memory_bytes", integer(process.resident_bytes)),
        ("used_memory_bytes", integer(consort_process::allocator::allocated_bytes())),
        ("maxmemory_bytes", integer(context.settings.maxmemory_bytes.get())),
        ("memory_full", Value::Boolean(context.memory.is_full())),
        ("clients", integer(context.clients.registry().len())),
        ("commands", integer(stats.commands.get())),
        ("commands_per_second", integer(stats.rates().commands)),
        ("fsyncs", integer(stats.fsyncs.get())),
        ("fsync_max_us", integer(stats.fsync_max_us.get())),
        ("log_bytes", integer(stats.log_bytes.get())),
        ("disk_full", Value::Boolean(stats.full_logs.get() != 0)),
        ("unfit", Value::Boolean(observed.unfit.contains_key(&state.myself))),
        ("not_serving", Value::Boolean(context.diagnostics.health().serving(observed).is_err())),
        ("without_quorum", Value::Boolean(state.group_without_quorum().is_some())),
        ("clock_skew_alarm", Value::Boolean(state.clock().alarm)),
        ("clock_skew_ms", integer(state.clock().skew_ms)),
        ("clock_ahead_ms", integer(state.clock().correction_ms.min(0).unsigned_abs())),
        ("clock_behind_ms", integer(state.clock().correction_ms.max(0).unsigned_abs())),
        ("peer_drops", integer(stats.peer_drops.get())),
        ("replies_unknown", integer(stats.replies_unknown.get())),
        ("replies_refused", integer(stats.replies_refused.get())),
        ("cluster_version", integer(state.placement.version.0)),
        ("binary_version", integer(consort_cluster::Version::NEWEST.0)),
        ("writes_lost", integer(stats.lost_writes.get())),
        ("digest_mismatches", integer(state.statuses().map(|status| status.digest_mismatches).sum::<u64>())),
    ])
}
