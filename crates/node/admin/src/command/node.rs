//! `NODE`: the members of the cluster.

use std::time::Duration;

use bytes::Bytes;
use consort_acl::profile::keyword;
use consort_cluster::catalogue::{
    Catalogue, Change, EvictForCopies, Home, LIVENESS_WINDOW, MAX_FACTOR, Member, MemberState, ReplicaMove,
    Settings,
};
use consort_config::MAX_WEIGHT;
use consort_config::units::Accepts;
use consort_resp::Value;
use consort_state::cluster_view::names::state_name;
use consort_state::cluster_view::{ClusterState, copies};
use consort_state::diagnostics::status;
use consort_types::{NodeId, PartitionId};

use super::subcommand::{Container, Subcommand};
use super::{Action, Call, ChangeBuilder, bulk, error, integer, lossy, map, parse_integer};
use crate::operation::Upgrade;

pub(super) const NODE: Container = Container {
    name: "node",
    subcommands: &[
        Subcommand {
            name: "activate",
            arity: 3,
            usage: "ACTIVATE <node>",
            about: "Reactivate a node that was drained or is being removed. Nodes are given by name or id.",
            run: |call| set_state(call, MemberState::Active),
        },
        Subcommand {
            name: "can-stop",
            arity: 3,
            usage: "CAN-STOP <node>",
            about: "Return this node's objections to stopping a node now. consort ctl node can-stop asks all.",
            run: can_stop,
        },
        Subcommand {
            name: "drain",
            arity: 3,
            usage: "DRAIN <node>",
            about: "Move all of a node's replicas to other nodes. It remains a member.",
            run: |call| set_state(call, MemberState::Draining),
        },
        Subcommand {
            name: "list",
            arity: 2,
            usage: "LIST",
            about: "Return the members with their state and replica counts.",
            run: list,
        },
        Subcommand {
            name: "moves",
            arity: 2,
            usage: "MOVES",
            about: "Return the partitions and groups with a copy that is incomplete or moving.",
            run: moves,
        },
        Subcommand {
            name: "remove",
            arity: -3,
            usage: "REMOVE <node> [FORCE]",
            about: "Move a node's copies away, then remove it. FORCE gives up what only a dead node holds.",
            run: remove,
        },
        Subcommand {
            name: "setting",
            arity: -2,
            usage: "SETTING [<name> <value>]",
            about: "Return the cluster-wide settings, or change one.",
            run: setting,
        },
        Subcommand {
            name: "split",
            arity: -3,
            usage: "SPLIT <partition> [<slot>]",
            about: "Split a partition in two. The second begins at <slot>, by default in the middle.",
            run: split,
        },
        Subcommand {
            name: "upgrade",
            arity: 3,
            usage: "UPGRADE STATUS|FINALIZE",
            about: "Return each member's version, or activate the new cluster version once all support it.",
            run: upgrade,
        },
        Subcommand {
            name: "weight",
            arity: 4,
            usage: "WEIGHT <node> <weight>",
            about: "Set a node's relative share of partitions and leaderships; 0 means none.",
            run: weight,
        },
    ],
    unsupported: &[("join", "a new node joins by itself; see docs/how-to/membership.md")],
};

pub(super) fn node(call: &mut Call<'_>) -> Action {
    NODE.run(call)
}

pub(super) fn no_catalogue() -> Value {
    error("CLUSTERDOWN this node has not read the catalogue yet")
}

fn set_state(call: &mut Call<'_>, state: MemberState) -> Action {
    match member(call) {
        Ok(node) => change_member(call, Change::State { node, state }),
        Err(error) => error.into(),
    }
}

fn change_member(call: &Call<'_>, change: Change) -> Action {
    let state = call.context.cluster.state();
    let Some(catalogue) = &state.catalogue else { return no_catalogue().into() };
    match catalogue.blocks_shrinking(&change, &|node| state.is_reachable(node)) {
        Some(node) => error(format!(
            "ERR writes would then need node {}, which is unreachable: restart it, or remove it with FORCE",
            catalogue.members[&node].name
        ))
        .into(),
        None => Action::Change(change),
    }
}

fn remove(call: &mut Call<'_>) -> Action {
    let force = call.arguments.len() == 4 && call.is(3, "force");
    if call.arguments.len() > 3 && !force {
        return error("ERR syntax error; accepted: NODE REMOVE <node> [FORCE]").into();
    }
    let node = match member(call) {
        Ok(node) => node,
        Err(error) => return error.into(),
    };
    let state = call.context.cluster.state();
    let Some(catalogue) = &state.catalogue else { return no_catalogue().into() };
    // Such a removal could only wait, and the operator should know that FORCE would cost more than usual.
    let needed = catalogue.blocks_removal_of(node, &|other| state.is_reachable(other));
    match (state.is_reachable(node), force, needed) {
        (true, true, _) => {
            error("ERR the node is reachable and can hand its copies over: remove it without FORCE").into()
        }
        (false, true, _) => Action::Change(Change::Abandon { node }),
        (false, false, Some(needed)) => error(format!(
            "ERR the node is unreachable, and without it too few complete copies of {needed} remain. \
             Restart it or the other replicas, or add FORCE to discard the data that only it holds"
        ))
        .into(),
        (true, false, _) | (false, false, None) => {
            change_member(call, Change::State { node, state: MemberState::Leaving })
        }
    }
}

struct Setting {
    name: &'static str,
    get: fn(&Settings) -> u64,
    accepts: Accepts,
    parse: fn(&str) -> Option<u64>,
    /// Returns `None` if the value is out of range.
    set: fn(&mut Settings, u64) -> Option<()>,
}

const SETTINGS: &[Setting] = &[
    Setting {
        name: "move-bytes-per-second",
        get: |settings| settings.move_bytes_per_second,
        accepts: Accepts::Size("a size (1048576, 4mb), 0 for no limit"),
        parse: |text| consort_parse::size(text).ok(),
        set: |settings, value| {
            settings.move_bytes_per_second = value;
            Some(())
        },
    },
    Setting {
        name: "concurrent-moves",
        get: |settings| u64::from(settings.concurrent_moves),
        accepts: Accepts::Other("a number from 1 to 1000"),
        parse: consort_parse::number,
        set: |settings, value| {
            settings.concurrent_moves =
                u32::try_from(value).ok().filter(|value| (1..=1000).contains(value))?;
            Some(())
        },
    },
    Setting {
        name: "replace-after",
        get: |settings| settings.replace_after_ms,
        accepts: Accepts::Milliseconds(
            "milliseconds, or a duration such as 5min, of at least 3s; 0 for never",
        ),
        parse: |text| consort_parse::milliseconds(text).ok(),
        set: |settings, value| {
            let is_long_enough = value == 0 || Duration::from_millis(value) >= LIVENESS_WINDOW;
            settings.replace_after_ms = is_long_enough.then_some(value)?;
            Some(())
        },
    },
    Setting {
        name: FACTOR,
        get: |settings| u64::from(settings.replication_factor),
        accepts: Accepts::Other("a number from 1 to 9"),
        parse: consort_parse::number,
        set: |settings, value| {
            settings.replication_factor =
                u32::try_from(value).ok().filter(|value| (1..=MAX_FACTOR).contains(value))?;
            Some(())
        },
    },
];

/// The target partition count, which is stored outside `Settings`. Partitions are split until it is reached.
const PARTITIONS: &str = "partitions";
const FACTOR: &str = "replication-factor";
const HOME: &str = "home-region";
const ACK_REGIONS: &str = "ack-regions";
const EVICT_FOR_COPIES: &str = "evict-for-copies";

fn setting(call: &mut Call<'_>) -> Action {
    if call.arguments.len() > 2 {
        let has_fault = !call.context.cluster.state().out_of_contact().is_empty();
        return ChangeBuilder::action(call, if has_fault { set_during_fault } else { set });
    }
    let state = call.context.cluster.state();
    let Some(catalogue) = &state.catalogue else { return no_catalogue().into() };
    let settings = &catalogue.settings;
    let entries = SETTINGS.iter().map(|setting| (setting.name, integer((setting.get)(settings))));
    let others = [
        (PARTITIONS, integer(target_partitions(catalogue))),
        (HOME, bulk(catalogue.home_region().unwrap_or("any"))),
        (ACK_REGIONS, integer(1 + u32::from(catalogue.ack_regions.is_some()))),
        ("ack-regions-in-force", integer(catalogue.acknowledging_regions(0).max(1))),
        (EVICT_FOR_COPIES, bulk(catalogue.evict_for_copies.name())),
    ];
    map(entries.chain(others)).into()
}

fn set_during_fault(arguments: &[Bytes], catalogue: &Catalogue) -> Result<Change, Value> {
    let change = set(arguments, catalogue)?;
    Ok(if change == Change::AckRegions(false) { Change::SuspendAckRegions } else { change })
}

fn set(arguments: &[Bytes], catalogue: &Catalogue) -> Result<Change, Value> {
    let name = keyword(&arguments[2]);
    let value = arguments.get(3).filter(|_| arguments.len() == 4);
    let value = value.map(|value| String::from_utf8_lossy(value)).unwrap_or_default();
    if name == PARTITIONS {
        return match consort_parse::number(&value) {
            Some(wanted) => Ok(Change::Partitions(wanted)),
            None => {
                Err(error("ERR partitions takes one value: a number, at least the current partition count"))
            }
        };
    }
    if name == HOME {
        return match &*value {
            "" => Err(error("ERR home-region takes one value: a region, or ANY for none")),
            any if any.eq_ignore_ascii_case("any") => Ok(Change::Home(Home::Declined)),
            region => Ok(Change::Home(Home::Region(region.into()))),
        };
    }
    if name == ACK_REGIONS {
        return match &*value {
            "1" | "2" => Ok(Change::AckRegions(value == "2")),
            _ => Err(error("ERR ack-regions takes one value: 1 or 2")),
        };
    }
    if name == EVICT_FOR_COPIES {
        let when = EvictForCopies::ALL.into_iter().find(|when| value.eq_ignore_ascii_case(when.name()));
        let refusal = || error("ERR evict-for-copies takes one value: when-full, always or never");
        return when.map(Change::EvictForCopies).ok_or_else(refusal);
    }
    let Some(setting) = SETTINGS.iter().find(|setting| setting.name == name) else {
        let names = SETTINGS.iter().map(|setting| setting.name);
        let names: Vec<&str> = names.chain([PARTITIONS, HOME, ACK_REGIONS, EVICT_FOR_COPIES]).collect();
        let text = format!("ERR no setting '{}'; accepted: {}", lossy(&arguments[2]), names.join(", "));
        return Err(error(text));
    };
    let mut settings = catalogue.settings.clone();
    match (setting.parse)(&value).and_then(|value| (setting.set)(&mut settings, value)) {
        Some(()) if setting.name == FACTOR => Ok(Change::ReplicationFactor(settings.replication_factor)),
        Some(()) => Ok(Change::Settings(settings)),
        None => Err(error(format!("ERR {name} takes one value: {}", setting.accepts.with_reason(&value)))),
    }
}

pub(super) fn target_partitions(catalogue: &Catalogue) -> u32 {
    let pending_count = catalogue.partitions.len() as u32 + u32::from(catalogue.split.is_some());
    catalogue.target_partitions.max(pending_count)
}

fn split(call: &mut Call<'_>) -> Action {
    let state = call.context.cluster.state();
    let Some(catalogue) = &state.catalogue else { return no_catalogue().into() };
    let number = |index: usize| call.arguments.get(index).and_then(|bytes| parse_integer(bytes));
    let partition = number(2).and_then(|number| usize::try_from(number).ok());
    let Some(record) = partition.and_then(|number| catalogue.partitions.get(number)) else {
        let last = catalogue.partitions.len().saturating_sub(1);
        let requested = lossy(&call.arguments[2]);
        return error(format!("ERR no partition '{requested}'; accepted: a number from 0 to {last}")).into();
    };
    let middle = record.first_slot + (record.last_slot - record.first_slot) / 2 + 1;
    let first_slot = match call.arguments.len() {
        3 => Some(middle),
        4 => number(3).and_then(|slot| u16::try_from(slot).ok()),
        _ => None,
    };
    match (partition, first_slot) {
        (Some(partition), Some(first_slot)) => {
            Action::Change(Change::Split { partition: PartitionId(partition as u32), first_slot })
        }
        _ => error("ERR the slot to split at must be a number from 1 to 16383").into(),
    }
}

fn upgrade(call: &mut Call<'_>) -> Action {
    if call.is(2, "status") {
        Action::Upgrade(Upgrade::Status)
    } else if call.is(2, "finalize") {
        Action::Upgrade(Upgrade::Finalize)
    } else {
        error(format!("ERR unknown argument '{}'; accepted: STATUS, FINALIZE", call.text(2))).into()
    }
}

fn weight(call: &mut Call<'_>) -> Action {
    let weight = parse_integer(&call.arguments[3]).filter(|weight| (0..=MAX_WEIGHT).contains(weight));
    match (member(call), weight) {
        (Err(error), _) => error.into(),
        (_, None) => error(format!(
            "ERR weight is '{}'; accepted: a number from 0 to {MAX_WEIGHT}",
            lossy(&call.arguments[3])
        ))
        .into(),
        (Ok(node), Some(weight)) => change_member(call, Change::Weight { node, weight: weight as u32 }),
    }
}

fn member(call: &Call<'_>) -> Result<NodeId, Value> {
    member_at(call, 2)
}

pub(super) fn member_at(call: &Call<'_>, index: usize) -> Result<NodeId, Value> {
    let state = call.context.cluster.state();
    let Some(catalogue) = &state.catalogue else { return Err(no_catalogue()) };
    let requested = call.text(index);
    if let Some((id, _)) = catalogue.member_named(&requested) {
        return Ok(id);
    }
    let digits = requested.get(..16).filter(|_| requested.len() == 16 || requested.len() == 40);
    let id = digits.and_then(|digits| u64::from_str_radix(digits, 16).ok()).map(NodeId);
    id.filter(|id| catalogue.members.contains_key(id)).ok_or_else(|| {
        let names: Vec<&str> = catalogue.members.values().map(|member| member.name.as_str()).collect();
        error(format!(
            "ERR no member '{requested}'; accepted: an id of 16 hexadecimal digits, or {}",
            names.join(", ")
        ))
    })
}

pub(super) fn from_catalogue(
    call: &Call<'_>,
    answer: impl FnOnce(&ClusterState, &Catalogue) -> Value,
) -> Action {
    let state = call.context.cluster.state();
    match &state.catalogue {
        Some(catalogue) => answer(&state, catalogue).into(),
        None => no_catalogue().into(),
    }
}

fn list(call: &mut Call<'_>) -> Action {
    from_catalogue(call, members)
}

pub(super) fn members(state: &ClusterState, catalogue: &Catalogue) -> Value {
    Value::Array(catalogue.members.iter().map(|(id, member)| entry(*id, member, state, catalogue)).collect())
}

fn entry(id: NodeId, member: &Member, state: &ClusterState, catalogue: &Catalogue) -> Value {
    let count_partitions =
        |predicate: &dyn Fn(&&consort_cluster::model::placement::PartitionPlacement) -> bool| {
            catalogue.partitions.iter().filter(|record| predicate(record)).count()
        };
    let hosted = count_partitions(&|record| record.replicas.contains(&id));
    let preferred = count_partitions(&|record| record.wanted().first() == Some(&id));
    let arriving =
        count_partitions(&|record| record.moving_to.contains(&id) && !record.replicas.contains(&id));
    let leaving = count_partitions(&|record| {
        !record.moving_to.is_empty() && record.replicas.contains(&id) && !record.moving_to.contains(&id)
    });
    // Replicas in keyspaces that have their own groups.
    let groups = catalogue.groups.all().filter(|(_, group)| group.involves(id)).count();
    map([
        ("name", bulk(member.name.as_str())),
        ("id", bulk(format!("{:016x}", id.0))),
        ("state", bulk(state_name(member.state))),
        ("alive", Value::Boolean(state.is_alive(id))),
        ("zone", bulk(member.zone.as_str())),
        ("weight", integer(member.weight)),
        ("partitions", integer(hosted as u64)),
        ("groups", integer(groups as u64)),
        ("leads", integer(preferred as u64)),
        ("arriving", integer(arriving as u64)),
        ("leaving", integer(leaving as u64)),
        ("catalogue", bulk(if catalogue.voters.contains(&id) { "votes" } else { "follows" })),
        ("client", bulk(member.client.as_str())),
        ("peer", bulk(member.peer.as_str())),
        ("region", bulk(catalogue.regions.get(&id).map_or("", String::as_str))),
        ("witness", Value::Boolean(catalogue.witness_nodes.contains(&id))),
        ("round_trip_us", state.round_trip(id).map_or(Value::Null, |time| integer(time.as_micros() as u64))),
        (
            "removal_waits",
            catalogue.removal_wait(id, &|node| state.is_reachable(node)).map_or(Value::Null, bulk),
        ),
    ])
}

fn can_stop(call: &mut Call<'_>) -> Action {
    let state = call.context.cluster.state();
    let reply = member(call).map(|node| {
        let observed = status::observe(call.context, &state);
        let mut objections = observed.objections_to_stopping(node, &status::moves(&state));
        // A disk that has just begun to hang makes its node unfit only seconds later.
        if node != observed.me && observed.is_working(node) && call.context.diagnostics.health().probe_disk()
        {
            objections.push(format!("node {} is waiting for its disk", observed.own_name));
        }
        map([
            ("objections", Value::Array(objections.into_iter().map(bulk).collect())),
            ("is_working", Value::Boolean(observed.is_working(node))),
            super::explain::shortages_if_lost(call.context, &state, &[node].into()),
        ])
    });
    reply.unwrap_or_else(|error| error).into()
}

fn moves(call: &mut Call<'_>) -> Action {
    moves_reply(&call.context.cluster.state()).unwrap_or_else(no_catalogue).into()
}

/// The partitions and groups with an incomplete or moving copy; `None` if not known yet.
pub(super) fn moves_reply(state: &ClusterState) -> Option<Value> {
    let catalogue = copies::catalogue(state)?;
    let name = |id: &NodeId| {
        bulk(catalogue.members.get(id).map_or_else(|| format!("{:016x}", id.0), |member| member.name.clone()))
    };
    let names = |ids: &[NodeId]| Value::Array(ids.iter().map(name).collect());
    let entry = |pending: &ReplicaMove| {
        map([
            ("partition", integer(pending.partition.0)),
            ("from", names(&pending.from)),
            ("to", names(&pending.to)),
            ("of", bulk(catalogue.describe(pending.partition))),
            ("incomplete", names(&pending.incomplete().collect::<Vec<_>>())),
            (
                "shortages",
                Value::Array(pending.shortages.iter().map(|it| bulk(it.describe(catalogue))).collect()),
            ),
        ])
    };
    Some(Value::Array(copies::moves(state, catalogue).iter().map(entry).collect()))
}
