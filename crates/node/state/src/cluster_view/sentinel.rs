//! The cluster as Sentinel clients see it: one master and its replicas.
//!
//! Every node serves every command, so the choice of the master affects only latency and availability, and
//! nodes need not agree on it. A leader is preferred, which saves clients a hop.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use consort_config::{Address, Config};
use consort_process::sync::Mutex;
use consort_session::pubsub::Publication;
use consort_types::{NodeId, PartitionId, Time};
use tokio::sync::broadcast;

use crate::Context;
use crate::clients::{Client, Clients};
use crate::cluster_view::{ClusterState, NodeView};

/// How long a master that has fallen silent keeps the role. By then the link has another route, or the others
/// have elected a leader.
const SILENT_MASTER_GRACE: Duration = Duration::from_secs(3);

/// The nodes that have a link and respond, including this one.
pub fn reachable(state: &ClusterState) -> BTreeSet<NodeId> {
    let silent: BTreeSet<NodeId> = state.unreachable().map(|(node, _)| node).collect();
    let linked = state.nodes.iter().filter(|node| node.alive).map(|node| node.id);
    linked.filter(|node| !silent.contains(node)).chain([state.myself]).collect()
}

/// The first available partition. `None` unless most partitions are available from here, so that clients go
/// on to ask a node on the other side of a network partition.
fn deciding_partition(state: &ClusterState, reachable: &BTreeSet<NodeId>) -> Option<PartitionId> {
    state.catalogue.as_ref()?;
    let count = state.placement.partitions.len();
    let has_majority = |partition: &PartitionId| {
        let voters = state.members(*partition);
        2 * voters.iter().filter(|node| reachable.contains(node)).count() > voters.len()
    };
    let mut available = (0..count as u32).map(PartitionId).filter(has_majority).peekable();
    let first = *available.peek()?;
    available.nth(count / 2).map(|_| first)
}

pub fn master<'a>(context: &Context, state: &'a ClusterState) -> Option<&'a NodeView> {
    context.cluster.announcer().observe(context.config.sentinel.name.as_deref().unwrap_or_default(), state)
}

/// The master's address, if this node reports itself as its replica (`sentinel.replica_role`).
pub fn replica_of<'a>(context: &Context, state: &'a ClusterState) -> Option<&'a Address> {
    if !context.config.sentinel.replica_role {
        return None;
    }
    master(context, state).filter(|master| master.id != state.myself).map(|master| &master.client)
}

/// Whether every node presents itself as the same single server.
pub fn is_one_server(config: &Config) -> bool {
    config.is_standalone && !config.sentinel.replica_role
}

/// The nodes that `ROLE` and `INFO` list as this one's replicas. Outside a cluster, clients such as Nchan
/// connect to them, and give up if they find a second master.
///
/// Redisson waits until all of them hold a lock, so there are no more than a key can have.
pub fn listed_replicas<'a>(config: &Config, state: &'a ClusterState) -> Vec<&'a NodeView> {
    let placement = &state.placement;
    let copies = placement.all().map(|group| placement.copies_of(group)).max().unwrap_or(0);
    let mut others = Vec::from_iter(state.nodes.iter().filter(|node| node.alive && node.id != state.myself));
    others.sort_by_key(|node| state.is_witness(node.id));
    others.truncate(if is_one_server(config) { 0 } else { copies.saturating_sub(1) });
    others
}

/// Records that the client is reading the node's role.
pub fn note_role_query(context: &Context, state: &ClusterState, client: &Client) {
    if replica_of(context, state).is_some() {
        client.has_seen_replica_role.store(true, Ordering::Relaxed);
    }
}

/// Closes the connections that still take this node, the master, for a replica, as Sentinel does when it
/// promotes one. StackExchange.Redis reads the role again only then, and sends no writes until it has.
pub fn disconnect_misinformed(clients: &Clients) {
    let clients = clients.registry().all().into_iter();
    let misinformed = clients.filter(|client| client.has_seen_replica_role.load(Ordering::Relaxed));
    misinformed.for_each(|client| client.kill());
}

/// Chooses the master, and turns its changes into `+switch-master` messages.
#[derive(Debug)]
pub struct Announcer {
    announced: Mutex<Announced>,
    switches: broadcast::Sender<Publication>,
}

#[derive(Debug, Default)]
struct Announced {
    /// The latest master, and when it was last seen to work.
    master: Option<(NodeId, Time)>,
    address: Option<Address>,
    /// A node that was named in its place since then.
    substitute: Option<Address>,
}

impl Default for Announcer {
    fn default() -> Announcer {
        // A receiver that falls behind misses old messages, and the latest names the master.
        Announcer { announced: Mutex::default(), switches: broadcast::Sender::new(16) }
    }
}

impl Announcer {
    /// Returns the master, and announces it if it has changed. Queries call this too, so that a client hears
    /// of the end of any master that it was given, however briefly that node had the role.
    ///
    /// Losing touch with the master announces nothing, because only this node's link may have failed. If the
    /// connection has closed and no other route answers, as after a crash, queries get a voter, which holds
    /// commands during the election.
    pub fn observe<'a>(&self, name: &str, state: &'a ClusterState) -> Option<&'a NodeView> {
        self.choose(name, state, true)
    }

    /// Like [`Announcer::observe`], when no client gets the answer.
    pub fn poll<'a>(&self, name: &str, state: &'a ClusterState) -> Option<&'a NodeView> {
        self.choose(name, state, false)
    }

    /// The node to name while this one is cut off: one on the other side, if possible the latest master.
    pub fn beyond_cut<'a>(&self, state: &'a ClusterState) -> Option<&'a NodeView> {
        state.catalogue.as_ref()?;
        let (reachable, mut announced) = (reachable(state), self.announced.lock());
        let latest = announced.master.map(|(node, _)| node);
        // A node that fell silent long before the others is probably down.
        let silent_seconds =
            |id| state.unreachable().find(|(node, _)| *node == id).map_or(0, |(_, silent)| silent.as_secs());
        let beyond =
            state.nodes.iter().filter(|node| !reachable.contains(&node.id) && !state.is_witness(node.id));
        let named = beyond.min_by_key(|node| {
            (
                Some(node.id) != latest,
                announced.substitute.as_ref() != Some(&node.client),
                silent_seconds(node.id),
            )
        })?;
        announced.substitute = Some(named.client.clone());
        Some(named)
    }

    fn choose<'a>(&self, name: &str, state: &'a ClusterState, is_query: bool) -> Option<&'a NodeView> {
        let (reachable, unfit) = (reachable(state), state.unfit());
        let partition = deciding_partition(state, &reachable)?;
        let may_serve = |node: &NodeId| reachable.contains(node) && !state.is_witness(*node);
        let voters = state.members(partition).iter().copied().filter(may_serve);
        let voter = voters.min_by_key(|node| (unfit.contains_key(node), *node == state.myself));
        let mut announced = self.announced.lock();
        let recent = announced
            .master
            .filter(|(_, seen_at)| state.updated_at < *seen_at + SILENT_MASTER_GRACE)
            .map(|(node, _)| node);
        let master = match (state.status(partition), state.known_leader(partition)) {
            (_, Some(leader)) if may_serve(&leader) => Some(leader),
            (Some(_), leader) if !leader.is_some_and(|leader| state.is_witness(leader)) => None,
            // Without a replica this node never learns the leader.
            _ => voter.filter(|_| recent.is_none_or(|former| reachable.contains(&former))),
        };
        let Some(master) = master.and_then(|master| state.node(master)) else {
            let may_be_up = |node: &NodeId| state.is_alive(*node) || state.rerouting.contains(node);
            let former = recent.filter(|former| may_be_up(former) && !unfit.contains_key(former));
            let substitute = state.node(former.or(voter)?)?;
            if former.is_none() && is_query {
                announced.substitute = Some(substitute.client.clone());
            }
            return Some(substitute);
        };
        let new = &master.client;
        let named = [announced.address.replace(new.clone()), announced.substitute.take()];
        announced.master = Some((master.id, state.updated_at));
        if let Some(old) = named.into_iter().flatten().find(|old| old != new) {
            let payload = format!("{name} {} {} {} {}", old.host, old.port, new.host, new.port).into();
            let channel = Bytes::from_static(b"+switch-master");
            // Sending fails only if nobody listens.
            let _ = self.switches.send(Publication { sharded: false, channel, payload });
        }
        Some(master)
    }

    pub fn subscribe(&self) -> broadcast::Receiver<Publication> {
        self.switches.subscribe()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster_view::ClusterView;
    use crate::cluster_view::testing::{load_catalogue, status, three_nodes};

    fn name(view: &ClusterView) -> Option<String> {
        Announcer::default().observe("m", &view.state()).map(|master| master.name.clone())
    }

    fn silence(view: &ClusterView, nodes: &[u64]) {
        view.set_silent(0, nodes.iter().map(|node| (NodeId(*node), Duration::from_secs(1))).collect());
    }

    #[test]
    fn master_is_the_leader_or_a_reachable_voter_and_needs_a_majority() {
        for partitions in [1, 12] {
            let view = three_nodes(partitions);
            view.set_status(vec![status(0, Some(3))], Time(0));
            assert_eq!(name(&view), None, "the catalogue is not loaded");
            load_catalogue(&view, view.state().nodes.clone());
            assert_eq!(name(&view).as_deref(), Some("n3"));
            silence(&view, &[3]);
            assert!(name(&view).is_some_and(|name| name != "n3"));
            view.set_alive(NodeId(2), false);
            assert_eq!(name(&view), None);
        }
    }

    #[test]
    fn losing_touch_with_the_master_announces_nothing() {
        let view = three_nodes(1);
        load_catalogue(&view, view.state().nodes.clone());
        let announcer = Announcer::default();
        let mut switches = announcer.subscribe();
        let named = |leader, seconds| {
            view.set_status(vec![status(0, leader)], Time(0) + Duration::from_secs(seconds));
            announcer.observe("m", &view.state()).map(|master| master.id.0)
        };
        assert_eq!(named(Some(3), 0), Some(3));
        silence(&view, &[3]);
        assert_eq!(named(None, 1), Some(3));
        assert_eq!(named(None, 4), Some(2), "the node that may still reach it, not this one");
        assert!(switches.try_recv().is_err());
    }

    #[test]
    fn each_change_of_master_is_announced_once() {
        let view = three_nodes(1);
        load_catalogue(&view, view.state().nodes.clone());
        let announcer = Announcer::default();
        let mut switches = announcer.subscribe();
        let mut led_by = |leader| {
            view.set_status(vec![status(0, Some(leader))], Time(0));
            announcer.observe("m", &view.state());
            switches.try_recv().ok().map(|message| message.payload)
        };
        assert_eq!(led_by(1), None);
        assert_eq!(led_by(2), Some("m 127.0.0.1 7001 127.0.0.1 7002".into()));
        assert_eq!(led_by(2), None);
        silence(&view, &[2, 3]);
        assert_eq!(led_by(3), None, "this node is cut off");
        silence(&view, &[]);
        assert_eq!(led_by(3), Some("m 127.0.0.1 7002 127.0.0.1 7003".into()));
    }
}
