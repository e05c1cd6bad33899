//! `SENTINEL`: the queries with which client libraries find the master. Every node answers as a Sentinel that
//! monitors one service, the cluster.

use std::collections::BTreeSet;

use consort_config::Address;
use consort_resp::Value;
use consort_state::cluster_view::{ClusterState, NodeView, sentinel};
use consort_types::NodeId;

use super::cluster_replies::hex_id;
use super::subcommand::{Container, row};
use super::{Action, Call, bulk, error, simple};

const NO_MONITORING: &str = "the cluster monitors itself; its service name is the setting sentinel.name";
const NO_SUCH_MASTER: &str = "ERR No such master with that name";

pub(super) const SENTINEL: Container = Container {
    name: "sentinel",
    subcommands: &[
        row("ckquorum", 3, "CKQUORUM <name>", "Check that this node reaches a majority.", |call| {
            about_named(call, |service| service.check_quorum())
        }),
        row(
            "get-master-addr-by-name",
            3,
            "GET-MASTER-ADDR-BY-NAME <name>",
            "Return the host and port to which clients should connect.",
            master_address,
        ),
        row(
            "get-primary-addr-by-name",
            3,
            "GET-PRIMARY-ADDR-BY-NAME <name>",
            "Valkey's name of GET-MASTER-ADDR-BY-NAME.",
            master_address,
        ),
        row("master", 3, "MASTER <name>", "Describe the master.", |call| {
            about_named(call, |service| service.describe_master())
        }),
        row("masters", 2, "MASTERS", "Describe the master of each service.", masters),
        row("myid", 2, "MYID", "Return the node id.", |call| {
            bulk(hex_id(call.context.cluster.state().myself)).into()
        }),
        row("primaries", 2, "PRIMARIES", "Valkey's name of MASTERS.", masters),
        row("primary", 3, "PRIMARY <name>", "Valkey's name of MASTER.", |call| {
            about_named(call, |service| service.describe_master())
        }),
        row("replicas", 3, "REPLICAS <name>", "Describe the nodes other than the master.", |call| {
            about_named(call, |service| service.describe_replicas())
        }),
        row("sentinels", 3, "SENTINELS <name>", "Describe the nodes other than this one.", |call| {
            about_named(call, |service| service.describe_sentinels())
        }),
        row("slaves", 3, "SLAVES <name>", "The old name of REPLICAS.", |call| {
            about_named(call, |service| service.describe_replicas())
        }),
    ],
    unsupported: &[
        ("config", NO_MONITORING),
        ("failover", "use CONSORT TRANSFER"),
        ("flushconfig", NO_MONITORING),
        ("is-master-down-by-addr", NO_MONITORING),
        ("is-primary-down-by-addr", NO_MONITORING),
        ("monitor", NO_MONITORING),
        ("remove", NO_MONITORING),
        ("reset", NO_MONITORING),
        ("set", NO_MONITORING),
    ],
};

pub(super) fn sentinel(call: &mut Call<'_>) -> Action {
    SENTINEL.run(call)
}

fn masters(call: &mut Call<'_>) -> Action {
    let state = call.context.cluster.state();
    Value::Array(Service::new(call, &state).iter().map(Service::describe_master).collect()).into()
}

/// Lettuce and Redisson give up after a null reply, so only a starting node gives one.
fn master_address(call: &mut Call<'_>) -> Action {
    let state = call.context.cluster.state();
    let service = Service::named(call, &state)
        .filter(|service| service.is_available || service.master.id != state.myself);
    let address = |Address { host, port }: &Address| Value::Array(vec![bulk(host), bulk(port.to_string())]);
    service.map_or(Value::NullArray, |service| address(&service.master.client)).into()
}

fn about_named(call: &Call<'_>, reply: fn(&Service<'_>) -> Value) -> Action {
    let state = call.context.cluster.state();
    Service::named(call, &state).map_or_else(|| error(NO_SUCH_MASTER), |service| reply(&service)).into()
}

type Fields = Vec<(&'static str, String)>;

/// The cluster as this node sees it.
struct Service<'a> {
    name: &'a str,
    state: &'a ClusterState,
    /// If the service is not available, a node that may reach it, or else this one.
    master: &'a NodeView,
    is_available: bool,
    /// Only this node until the users are loaded, because the client may turn out to need a password.
    nodes: Vec<&'a NodeView>,
    reachable: BTreeSet<NodeId>,
    /// The distance from a node's client port to the kind of port on which the query arrived.
    port_offset: u16,
    down_after_ms: u128,
}

impl<'a> Service<'a> {
    fn new(call: &Call<'a>, state: &'a ClusterState) -> Option<Service<'a>> {
        let (config, is_known) = (&call.context.config, call.context.users.is_known());
        let name = config.sentinel.name.as_deref()?;
        let master = call.context.cluster.announcer().observe(name, state).filter(|_| is_known);
        let beyond_cut = || call.context.cluster.announcer().beyond_cut(state).filter(|_| is_known);
        let is_sentinel_port =
            config.listen_sentinel().is_some_and(|address| address.port == call.session.client.local.port());
        Some(Service {
            name,
            state,
            master: master.or_else(beyond_cut).or(state.node(state.myself))?,
            is_available: master.is_some(),
            nodes: state.nodes.iter().filter(|node| is_known || node.id == state.myself).collect(),
            reachable: sentinel::reachable(state),
            port_offset: if is_sentinel_port { config.sentinel.port_offset } else { 0 },
            down_after_ms: config.timing.election_timeout.as_millis(),
        })
    }

    fn named(call: &Call<'a>, state: &'a ClusterState) -> Option<Service<'a>> {
        Service::new(call, state).filter(|service| call.arguments[2] == service.name.as_bytes())
    }

    fn others(&self, except: NodeId) -> impl Iterator<Item = &'a NodeView> {
        self.nodes.iter().copied().filter(move |node| node.id != except)
    }

    fn check_quorum(&self) -> Value {
        let usable = self.nodes.iter().filter(|node| self.reachable.contains(&node.id)).count();
        match self.is_available {
            true => simple(format!(
                "OK {usable} usable Sentinels. Quorum and failover authorization can be reached"
            )),
            false => error(format!("NOQUORUM {usable} usable Sentinels. This node reaches no majority")),
        }
    }

    /// The fields that all kinds of instance have, followed by `more`. Pings are not measured.
    fn describe(
        &self,
        name: String,
        node: &NodeView,
        port: u16,
        (kind, is_up): (&str, bool),
        more: Fields,
    ) -> Value {
        let mut fields = vec![
            ("name", name),
            ("ip", node.client.host.clone()),
            ("port", port.to_string()),
            ("runid", hex_id(node.id)),
            ("flags", flags(kind, is_up)),
            ("link-pending-commands", "0".into()),
            ("link-refcount", "1".into()),
            ("last-ping-sent", "0".into()),
            ("last-ok-ping-reply", "0".into()),
            ("last-ping-reply", "0".into()),
            ("down-after-milliseconds", self.down_after_ms.to_string()),
        ];
        // rueidis ignores the flags, and uses every replica that lacks this field.
        if !is_up {
            let silent = self.state.unreachable().find(|(other, _)| *other == node.id);
            fields.push(("s-down-time", silent.map_or(0, |(_, silent)| silent.as_millis()).to_string()));
        }
        fields.extend(more);
        Value::Map(fields.into_iter().map(|(name, value)| (bulk(name), bulk(value))).collect())
    }

    fn describe_master(&self) -> Value {
        let others = self.nodes.len() - 1;
        let more = vec![
            ("info-refresh", "0".into()),
            ("role-reported", "master".into()),
            ("role-reported-time", "0".into()),
            ("config-epoch", self.state.placement.epoch.to_string()),
            ("num-slaves", others.to_string()),
            ("num-other-sentinels", others.to_string()),
            ("quorum", (self.nodes.len() / 2 + 1).to_string()),
            ("failover-timeout", (2 * self.down_after_ms).to_string()),
            ("parallel-syncs", "1".into()),
        ];
        let flags = ("master", self.is_available);
        self.describe(self.name.into(), self.master, self.master.client.port, flags, more)
    }

    fn describe_replicas(&self) -> Value {
        let unfit = self.state.unfit();
        let describe = |node: &NodeView| {
            let is_up =
                self.is_available && self.reachable.contains(&node.id) && !unfit.contains_key(&node.id);
            let more = vec![
                ("info-refresh", "0".into()),
                ("role-reported", "slave".into()),
                ("role-reported-time", "0".into()),
                ("master-link-down-time", "0".into()),
                ("master-link-status", if is_up { "ok" } else { "err" }.into()),
                ("master-host", self.master.client.host.clone()),
                ("master-port", self.master.client.port.to_string()),
                ("slave-priority", "100".into()),
                ("slave-repl-offset", "0".into()),
                ("replica-announced", "1".into()),
            ];
            self.describe(node.client.to_string(), node, node.client.port, ("slave", is_up), more)
        };
        Value::Array(
            self.others(self.master.id)
                .filter(|node| !self.state.is_witness(node.id))
                .map(describe)
                .collect(),
        )
    }

    fn describe_sentinels(&self) -> Value {
        let describe = |node: &NodeView| {
            let more = vec![
                ("last-hello-message", "0".into()),
                ("voted-leader", "?".into()),
                ("voted-leader-epoch", "0".into()),
            ];
            let port = node.client.port.checked_add(self.port_offset)?;
            let flags = ("sentinel", self.reachable.contains(&node.id));
            Some(self.describe(hex_id(node.id), node, port, flags, more))
        };
        Value::Array(self.others(self.state.myself).filter_map(describe).collect())
    }
}

/// Some libraries look only for `s_down`, and others only for `disconnected`.
fn flags(kind: &str, is_up: bool) -> String {
    if is_up { kind.into() } else { format!("s_down,{kind},disconnected") }
}
