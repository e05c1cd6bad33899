//! The cluster as Sentinel clients see it: one master and its replicas.
//!
//! Every node serves every command, so the choice of the master affects only latency and availability, and
//! nodes need not agree on it. A leader is preferred, which saves clients a hop.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use consort_core::{NodeId, PartitionId};
use tokio::sync::broadcast;

use crate::base::sync::Mutex;
use crate::config::Address;
use crate::state::Context;
use crate::state::clients::Client;
use crate::state::cluster_view::{ClusterState, NodeView};
use crate::state::pubsub::Publication;

/// The nodes that have a link and respond, including this one.
pub fn reachable(state: &ClusterState) -> BTreeSet<NodeId> {
    let silent: BTreeSet<NodeId> = state.unreachable().map(|(node, _)| node).collect();
    let linked = state.nodes.iter().filter(|node| node.alive).map(|node| node.id);
    linked.filter(|node| !silent.contains(node)).chain([state.myself]).collect()
}

/// The leader of the first available partition or, during an election, its first reachable voter, which holds
/// commands until there is a leader. `None` unless most partitions are available from here, so that clients
/// go on to ask a node on the other side of a network partition.
pub fn master(state: &ClusterState) -> Option<&NodeView> {
    state.catalogue.as_ref()?;
    let (reachable, count) = (reachable(state), state.placement.partitions.len());
    let reachable_voters =
        |partition| state.members(partition).iter().copied().filter(|node| reachable.contains(node));
    let mut available = (0..count as u32)
        .map(PartitionId)
        .filter(|partition| 2 * reachable_voters(*partition).count() > state.members(*partition).len())
        .peekable();
    let first = *available.peek()?;
    available.nth(count / 2)?;
    let leader = state.known_leader(first).filter(|leader| reachable.contains(leader));
    state.node(leader.into_iter().chain(reachable_voters(first)).find(|node| !state.is_witness(*node))?)
}

/// The master's address, if this node reports itself as its replica (`sentinel.replica_role`).
pub fn replica_of<'a>(context: &Context, state: &'a ClusterState) -> Option<&'a Address> {
    if !context.config.sentinel.replica_role {
        return None;
    }
    master(state).filter(|master| master.id != state.myself).map(|master| &master.client)
}

/// Records that the client is reading the node's role.
pub fn note_role_query(context: &Context, state: &ClusterState, client: &Client) {
    if replica_of(context, state).is_some() {
        client.has_seen_replica_role.store(true, Ordering::Relaxed);
    }
}

/// Closes the connections that still take this node, the master, for a replica, as Sentinel does when it
/// promotes one. StackExchange.Redis reads the role again only then, and sends no writes until it has.
pub fn disconnect_misinformed(context: &Context) {
    let clients = context.clients.all().into_iter();
    let misinformed = clients.filter(|client| client.has_seen_replica_role.load(Ordering::Relaxed));
    misinformed.for_each(|client| client.kill());
}

/// Turns changes of the master into `+switch-master` messages.
#[derive(Debug)]
pub struct Announcer {
    announced: Mutex<Option<Address>>,
    switches: broadcast::Sender<Publication>,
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
    pub fn observe<'a>(&self, name: &str, state: &'a ClusterState) -> Option<&'a NodeView> {
        let master = master(state)?;
        let (new, mut announced) = (&master.client, self.announced.lock());
        if let Some(old) = announced.replace(new.clone()).filter(|old| old != new) {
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
    use std::time::Duration;

    use consort_core::Time;

    use super::*;
    use crate::state::cluster_view::ClusterView;
    use crate::state::cluster_view::tests::{load_catalogue, status, three_nodes};

    fn name(view: &ClusterView) -> Option<String> {
        master(&view.state()).map(|master| master.name.clone())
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
