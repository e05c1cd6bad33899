//! Plays the server's links: runs a [`RouteSelector`] for each, and carries messages along its route.

use std::collections::BTreeMap;
use std::time::Duration;

use consort_core::{NodeId, Time, planted};
use consort_replication::contract::{Input, wire};
use consort_replication::model::route::{Action, POLL_INTERVAL, Route, RouteSelector};

use super::{Event, World};
use crate::bug::Bug;
use crate::clock::TrueTime;
use crate::network::{Delivery, Link};
use crate::oracle::Violation;

#[derive(Debug)]
struct Connection {
    selector: RouteSelector,
    /// Whether a cut has dropped a message, after which TCP would deliver no later one.
    has_gap: bool,
}

#[derive(Debug, Default)]
pub(super) struct Routes(BTreeMap<Link, Connection>);

impl World {
    pub(super) fn on_routes_turn(&mut self) {
        self.queue.push(self.at + POLL_INTERVAL.as_nanos() as TrueTime, Event::RoutesTurn);
        let count = self.nodes.len();
        for link in
            (0..count * count).map(|pair| (pair / count, pair % count)).filter(|(from, to)| from != to)
        {
            if self.nodes[link.0].process.is_none() {
                self.routes.0.remove(&link);
            } else if self.is_running(link.0) {
                self.poll_route(link);
            }
        }
    }

    pub(super) fn routes_of(&self, node: usize) -> Vec<(NodeId, Route)> {
        let own = self.routes.0.range((node, 0)..(node + 1, 0));
        let own = own.filter(|((_, peer), _)| self.nodes[*peer].process.is_some());
        own.map(|((_, peer), connection)| (self.nodes[*peer].id, connection.selector.route())).collect()
    }

    /// The longest time for which an indirect link of this node stays so although the direct route works.
    pub(super) fn hold_down_of(&self, node: usize) -> TrueTime {
        let own = self.routes.0.range((node, 0)..(node + 1, 0)).map(|(_, connection)| &connection.selector);
        let indirect = own.filter(|selector| selector.route() != Route::Direct);
        indirect.map(|selector| selector.hold_down().as_nanos() as TrueTime).max().unwrap_or(0)
    }

    fn poll_route(&mut self, link: Link) {
        let now = Time(self.at);
        let new = || Connection { selector: RouteSelector::new(now), has_gap: false };
        let Connection { mut selector, has_gap } = self.routes.0.remove(&link).unwrap_or_else(new);
        let works = self.route_works(link, selector.route());
        if works {
            selector.on_heard(now);
        }
        let action = selector.poll(Duration::ZERO, || self.relays_for(link), now);
        if let Some(Action::Probe(routes)) = &action {
            let working = routes.iter().filter(|route| self.route_works(link, **route));
            working.for_each(|route| selector.on_probe_answered(*route, now));
        }
        let reconnects = action == Some(Action::Reconnect) || (works && has_gap);
        if reconnects {
            let (from, to) = (self.nodes[link.0].id, self.nodes[link.1].id);
            self.log(|| format!("node {} reconnects to node {}: {:?}", from.0, to.0, selector.route()));
            self.counters.add("relay.reconnected");
            for (end, peer) in [(link.0, to), (link.1, from)] {
                self.enqueue(end, self.nodes[end].generation, Input::PeerLost { node: peer });
            }
        }
        self.routes.0.insert(link, Connection { selector, has_gap: has_gap && !reconnects });
    }

    fn relays_for(&self, (from, to): Link) -> Vec<NodeId> {
        let Some(process) = &self.nodes[from].process else { return Vec::new() };
        let ends = [self.nodes[from].id, self.nodes[to].id];
        let ignores_regions = planted!(self.scenario.raft(), Bug::RelayLeavesRegions);
        let may_relay = |node: &NodeId| {
            process.placement.regions.may_relay(*node, ends) || (ignores_regions && !ends.contains(node))
        };
        process.placement.members.iter().copied().filter(may_relay).collect()
    }

    pub(super) fn link_works(&self, link: Link) -> bool {
        self.route_works(
            link,
            self.routes.0.get(&link).map_or(Route::Direct, |connection| connection.selector.route()),
        )
    }

    pub(super) fn is_running(&self, node: usize) -> bool {
        let node = &self.nodes[node];
        node.paused_until <= self.at
            && node.process.as_ref().is_some_and(|process| process.long_batch.is_none())
    }

    /// A connection needs both directions of each hop.
    fn route_works(&self, (from, to): Link, route: Route) -> bool {
        let reaches = |from, to| {
            self.is_running(to) && !self.network.is_cut((from, to)) && !self.network.is_cut((to, from))
        };
        match route {
            Route::Direct | Route::Reverse => reaches(from, to),
            Route::Via(relay) => {
                self.index_of.get(&relay).is_some_and(|&relay| reaches(from, relay) && reaches(relay, to))
            }
        }
    }

    pub(super) fn carry(&mut self, link: Link, message: &wire::Message, bytes: usize) -> Delivery {
        let Some(connection) = self.routes.0.get(&link) else {
            return self.network.send(link, self.at, bytes);
        };
        let delivery = match connection.selector.route() {
            Route::Direct | Route::Reverse => self.network.send(link, self.at, bytes),
            Route::Via(relay) => self.relay(link, relay, message, bytes),
        };
        self.routes.0.entry(link).and_modify(|connection| connection.has_gap |= delivery.cut);
        delivery
    }

    fn relay(&mut self, (from, to): Link, id: NodeId, message: &wire::Message, bytes: usize) -> Delivery {
        let is_up = |relay: &usize| {
            self.nodes[*relay].process.as_ref().is_some_and(|process| process.long_batch.is_none())
        };
        let Some(relay) = self.index_of.get(&id).copied().filter(is_up) else {
            return Delivery { cut: true, ..Delivery::default() };
        };
        self.counters.add("relay.messages");
        self.check_relay_region((from, to), id, message);
        let first = self.network.send((from, relay), self.at, bytes);
        let resumes_at = self.nodes[relay].paused_until;
        first.arrival.map_or(first, |at| self.network.send((relay, to), at.max(resumes_at), bytes))
    }

    /// Judged only while `REGIONS` never changes, since a link learns of a change a moment later.
    fn check_relay_region(&mut self, (from, to): Link, relay: NodeId, message: &wire::Message) {
        let (wire::Message::Raft { partition, .. } | wire::Message::Causal { partition, .. }) = message
        else {
            return;
        };
        let Some(process) = &self.nodes[from].process else { return };
        let allows = |node| process.placement.regions.allows(partition.keyspace(), node);
        let is_fixed = || {
            self.scenario.faults.iter().all(|planned| planned.fault != crate::scenario::Fault::AlterRegions)
        };
        if !allows(relay) && allows(self.nodes[from].id) && allows(self.nodes[to].id) && is_fixed() {
            let text = format!("node {} relays group {:x} outside its regions", relay.0, partition.0);
            self.oracles.pending_violation.get_or_insert(Violation::new("residency", text));
        }
    }
}
