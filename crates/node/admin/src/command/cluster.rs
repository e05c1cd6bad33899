//! `CLUSTER`: the routing information for cluster clients. Consort places slots itself, so Redis' slot
//! management subcommands are refused.

use consort_data::slot::{SLOTS, key_slot};
use consort_resp::Value;
use consort_state::cluster_view::ClusterState;
use consort_types::{NodeId, PartitionId};

use super::cluster_replies::{cached, hex_id, line, primary_of};
use super::subcommand::{Container, Subcommand};
use super::{Action, Call, bulk, error, integer, lossy, map, not_an_integer, parse_integer, text};

const AUTOMATIC_PLACEMENT: &str =
    "the cluster places slots and elects leaders automatically; see CONSORT HELP";

/// Clients recognise Redis' wording at its start.
const DISABLED: &str = "ERR This instance has cluster support disabled; for cluster clients, set redis_mode = cluster on all nodes";

pub(super) const CLUSTER: Container = Container {
    name: "cluster",
    subcommands: &[
        Subcommand {
            name: "countkeysinslot",
            arity: 3,
            usage: "COUNTKEYSINSLOT <slot>",
            about: "Return the number of keys in <slot> that this node holds.",
            run: count_keys_in_slot,
        },
        Subcommand {
            name: "getkeysinslot",
            arity: 4,
            usage: "GETKEYSINSLOT <slot> <count>",
            about: "Return key names in <slot> that this node holds.",
            run: get_keys_in_slot,
        },
        Subcommand {
            name: "info",
            arity: 2,
            usage: "INFO",
            about: "Return information about the cluster.",
            run: info,
        },
        Subcommand {
            name: "keyslot",
            arity: 3,
            usage: "KEYSLOT <key>",
            about: "Return the hash slot for <key>.",
            run: keyslot,
        },
        Subcommand {
            name: "links",
            arity: 2,
            usage: "LINKS",
            about: "Return information about the connections to other nodes.",
            run: links,
        },
        Subcommand { name: "myid", arity: 2, usage: "MYID", about: "Return the node id.", run: myid },
        Subcommand {
            name: "myshardid",
            arity: 2,
            usage: "MYSHARDID",
            about: "Return the node's shard id, which is the id of its primary.",
            run: myshardid,
        },
        Subcommand {
            name: "nodes",
            arity: 2,
            usage: "NODES",
            about: "Return this node's view of the cluster, one line per node.",
            run: nodes,
        },
        Subcommand {
            name: "replicas",
            arity: 3,
            usage: "REPLICAS <node-id>",
            about: "Return the nodes that NODES lists as replicas of <node-id>.",
            run: replicas,
        },
        Subcommand {
            name: "partitions",
            arity: 2,
            usage: "PARTITIONS",
            about: "Report network partitions: the unreachable nodes and each keyspace's availability on this \
                 side.",
            run: super::explain::partitions,
        },
        Subcommand {
            name: "shards",
            arity: 2,
            usage: "SHARDS",
            about: "Return the slots and their nodes, grouped by set of nodes.",
            run: shards,
        },
        Subcommand {
            name: "slaves",
            arity: 3,
            usage: "SLAVES <node-id>",
            about: "The old name of REPLICAS.",
            run: replicas,
        },
        Subcommand {
            name: "slot-stats",
            arity: -4,
            usage: "SLOT-STATS SLOTSRANGE <first> <last> | ORDERBY <metric> [LIMIT <count>] [ASC | DESC]",
            about: "Return the keys, processor time and client traffic of this shard's slots.",
            run: super::load::slot_stats,
        },
        Subcommand {
            name: "slots",
            arity: 2,
            usage: "SLOTS",
            about: "Return the slot ranges and their nodes, leader first.",
            run: slots,
        },
    ],
    unsupported: &[
        ("addslots", AUTOMATIC_PLACEMENT),
        ("addslotsrange", AUTOMATIC_PLACEMENT),
        ("bumpepoch", AUTOMATIC_PLACEMENT),
        ("count-failure-reports", "nodes do not exchange failure reports; each monitors its own links"),
        ("delslots", AUTOMATIC_PLACEMENT),
        ("delslotsrange", AUTOMATIC_PLACEMENT),
        ("failover", "use CONSORT TRANSFER"),
        ("flushslots", AUTOMATIC_PLACEMENT),
        ("forget", "use NODE REMOVE"),
        ("meet", "a new node joins by itself; see docs/how-to/membership.md"),
        ("replicate", AUTOMATIC_PLACEMENT),
        ("reset", AUTOMATIC_PLACEMENT),
        ("saveconfig", "the cluster configuration is saved automatically"),
        ("set-config-epoch", AUTOMATIC_PLACEMENT),
        ("setslot", AUTOMATIC_PLACEMENT),
    ],
};

pub(super) fn cluster(call: &mut Call<'_>) -> Action {
    // Some libraries take any successful reply as proof of a cluster.
    if call.context.config.is_standalone && !call.is(1, "partitions") {
        return error(DISABLED).into();
    }
    CLUSTER.run(call)
}

fn slots(call: &mut Call<'_>) -> Action {
    call.session.cluster_aware = true;
    cached(&call.context.cluster).slots.clone().into()
}

fn shards(call: &mut Call<'_>) -> Action {
    call.session.cluster_aware = true;
    let (replies, names) = (cached(&call.context.cluster), call.session.client.names());
    // go-redis fails on a field that it does not know, and does not always give its name.
    let may_be_strict = names.library.is_empty() || names.library.starts_with("go-redis");
    if may_be_strict { &replies.shards } else { &replies.shards_with_zones }.clone().into()
}

fn nodes(call: &mut Call<'_>) -> Action {
    let nodes = cached(&call.context.cluster).nodes.clone();
    Value::Verbatim(*b"txt", nodes).into()
}

fn myid(call: &mut Call<'_>) -> Action {
    bulk(hex_id(call.context.cluster.state().myself)).into()
}

fn myshardid(call: &mut Call<'_>) -> Action {
    let state = call.context.cluster.state();
    bulk(hex_id(primary_of(&state.ranges(), state.myself).unwrap_or(state.myself))).into()
}

fn keyslot(call: &mut Call<'_>) -> Action {
    integer(key_slot(&consort_data::database::stored(0, &call.arguments[2]))).into()
}

fn slot(call: &Call<'_>) -> Result<u16, Value> {
    let number = parse_integer(&call.arguments[2]).ok_or_else(not_an_integer)?;
    u16::try_from(number).ok().filter(|slot| *slot < SLOTS).ok_or_else(|| error("ERR Invalid slot"))
}

fn count_keys_in_slot(call: &mut Call<'_>) -> Action {
    slot(call).map_or_else(Action::from, |slot| Action::KeysInSlot { slot, limit: None })
}

fn get_keys_in_slot(call: &mut Call<'_>) -> Action {
    let limit = parse_integer(&call.arguments[3]).and_then(|limit| usize::try_from(limit).ok());
    match (slot(call), limit) {
        (Ok(slot), Some(limit)) => Action::KeysInSlot { slot, limit: Some(limit) },
        (Ok(_), None) => error("ERR Invalid number of keys").into(),
        (Err(error), _) => error.into(),
    }
}

fn replicas(call: &mut Call<'_>) -> Action {
    let state = call.context.cluster.state();
    let leader_id = call.text(2);
    let Some(leader) = state.nodes.iter().find(|node| hex_id(node.id) == leader_id) else {
        return error(format!("ERR Unknown node {}", lossy(leader_id.as_bytes()))).into();
    };
    let ranges = state.ranges();
    let replicas = state.nodes.iter().filter(|node| primary_of(&ranges, node.id) == Some(leader.id));
    Value::Array(replicas.map(|node| bulk(line(&state, node, Some(leader.id)))).collect()).into()
}

/// Reports one outgoing link per peer. Redis' other fields are not measured.
fn links(call: &mut Call<'_>) -> Action {
    let state = call.context.cluster.state();
    let peers = state.nodes.iter().filter(|node| node.alive && node.id != state.myself);
    let link = |node: &consort_state::cluster_view::NodeView| {
        map([
            ("direction", bulk("to")),
            ("node", bulk(hex_id(node.id))),
            ("create-time", integer(0)),
            ("events", bulk("rw")),
            ("send-buffer-allocated", integer(0)),
            ("send-buffer-used", integer(0)),
        ])
    };
    Value::Array(peers.map(link).collect()).into()
}

fn info(call: &mut Call<'_>) -> Action {
    text(summary(&call.context.cluster.state())).into()
}

/// `CLUSTER INFO`. A slot is `ok` if its partition has a reachable leader or, without a local replica, a
/// reachable member.
fn summary(state: &ClusterState) -> String {
    let mut failed_slots: u64 = 0;
    for (number, placed) in state.placement.partitions.iter().enumerate() {
        let partition = PartitionId(number as u32);
        let served = match state.status(partition) {
            Some(_) => state.known_leader(partition).is_some(),
            None => state.members(partition).iter().any(|member| state.is_alive(*member)),
        };
        if !served {
            failed_slots += u64::from(placed.last_slot - placed.first_slot) + 1;
        }
    }
    let mut owners: Vec<NodeId> = state.ranges().iter().map(|range| range.owner).collect();
    owners.sort_unstable();
    owners.dedup();
    let term = state.statuses().map(|status| status.term).max().unwrap_or(0);
    let lines = [
        ("cluster_state", if failed_slots == 0 { "ok".to_string() } else { "fail".to_string() }),
        ("cluster_slots_assigned", SLOTS.to_string()),
        ("cluster_slots_ok", (u64::from(SLOTS) - failed_slots).to_string()),
        ("cluster_slots_pfail", "0".to_string()),
        ("cluster_slots_fail", failed_slots.to_string()),
        ("cluster_known_nodes", state.nodes.len().to_string()),
        ("cluster_size", owners.len().to_string()),
        ("cluster_current_epoch", term.max(state.placement.epoch).to_string()),
        ("cluster_my_epoch", state.placement.epoch.to_string()),
        ("cluster_stats_messages_sent", "0".to_string()),
        ("cluster_stats_messages_received", "0".to_string()),
        ("total_cluster_links_buffer_limit_exceeded", "0".to_string()),
    ];
    lines.iter().map(|(name, value)| format!("{name}:{value}\r\n")).collect()
}
