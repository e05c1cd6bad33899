//! Plays the server's links: runs a [`RouteSelector`] for each, and carries messages along its route.
//!
//! Its oracle: new connections do not keep a link down after the fault has ended.

use std::collections::BTreeMap;
use std::time::Duration;

use consort_cluster::contract::{Input, wire};
use consort_link::route::{Action, HANDSHAKE_TIMEOUT, POLL_INTERVAL, Relay, Route, RouteSelector};
use consort_types::{NodeId, Time, planted};

use super::{Event, World};
use crate::bug::Bug;
use crate::clock::{SECOND, TrueTime};
use crate::network::{Delivery, Link};
use crate::oracle::Violation;

const RECONNECTS_WITHIN: TrueTime = 5 * SECOND;

#[derive(Debug)]
struct Connection {
    selector: RouteSelector,
    /// Whether a cut has dropped a message, after which TCP would deliver no later one.
    has_gap: bool,
    state: State,
    probes: Vec<Handshake>,
    /// When it was last open, or its direct route broken.
    excused_at: TrueTime,
}

#[derive(Clone, Copy, Debug)]
enum State {
    Open,
    Dialing(Handshake),
    ClosedUntil(TrueTime),
}

#[derive(Clone, Copy, Debug)]
struct Handshake {
    route: Route,
    began: TrueTime,
    /// When the proxy has opened its connections.
    opened_at: TrueTime,
}

#[derive(Debug, Default)]
pub(super) struct Routes {
    connections: BTreeMap<Link, Connection>,
    proxy_free_at: TrueTime,
}

impl World {
    pub(super) fn on_routes_turn(&mut self) {
        self.queue.push(self.at + POLL_INTERVAL.as_nanos() as TrueTime, Event::RoutesTurn);
        let count = self.nodes.len();
        for link in
            (0..count * count).map(|pair| (pair / count, pair % count)).filter(|(from, to)| from != to)
        {
            if self.nodes[link.0].process.is_none() {
                self.routes.connections.remove(&link);
            } else if self.is_running(link.0) {
                self.poll_route(link);
            }
        }
    }

    pub(super) fn routes_of(&self, node: usize) -> Vec<(NodeId, Route)> {
        let own = self.routes.connections.range((node, 0)..(node + 1, 0));
        let own = own.filter(|((_, peer), _)| self.nodes[*peer].process.is_some());
        own.map(|((_, peer), connection)| (self.nodes[*peer].id, connection.selector.route())).collect()
    }

    /// The longest time for which an indirect link of this node stays so although the direct route works.
    pub(super) fn hold_down_of(&self, node: usize) -> TrueTime {
        let own = self
            .routes
            .connections
            .range((node, 0)..(node + 1, 0))
            .map(|(_, connection)| &connection.selector);
        let indirect = own.filter(|selector| selector.route() != Route::Direct);
        indirect.map(|selector| selector.hold_down().as_nanos() as TrueTime).max().unwrap_or(0)
    }

    fn poll_route(&mut self, link: Link) {
        let now = Time(self.at);
        let seed = self.scenario.chance ^ (link.0 as u64) << 56 ^ (link.1 as u64) << 48;
        let mut connection = self.routes.connections.remove(&link).unwrap_or_else(|| Connection {
            selector: RouteSelector::new(seed, now),
            has_gap: false,
            state: State::Open,
            probes: Vec::new(),
            excused_at: self.at,
        });
        let Connection { selector, has_gap, state, probes, .. } = &mut connection;
        selector.planted = self.scenario.raft().planted;
        let works = matches!(state, State::Open) && self.route_works(link, selector.route());
        if works {
            selector.on_heard(now);
        }
        let is_unanswered = probes.iter().any(|probe| probe.route == Route::Direct)
            || matches!(state, State::Dialing(Handshake { route: Route::Direct, .. }));
        let action = selector.poll(Duration::ZERO, is_unanswered, || self.relays_for(link), now);
        if let Some(Action::Probe(routes)) = &action {
            probes.extend(routes.iter().map(|route| self.begin_handshake(link, *route)));
        }
        probes.retain(|probe| {
            let Some(is_answered) = self.outcome_of(link, *probe) else { return true };
            selector.on_probe_ended(probe.route, is_answered.then(|| now.since(Time(probe.began))), now);
            false
        });
        if action == Some(Action::Reconnect) || (works && *has_gap) {
            let (from, to) = (self.nodes[link.0].id, self.nodes[link.1].id);
            self.log(|| format!("node {} reconnects to node {}: {:?}", from.0, to.0, selector.route()));
            self.counters.add("relay.reconnected");
            for (end, peer) in [(link.0, to), (link.1, from)] {
                self.enqueue(end, self.nodes[end].generation, Input::PeerLost { node: peer });
            }
            (*state, *has_gap) = (State::ClosedUntil(self.at), false);
        }
        self.dial(link, &mut connection);
        self.check_reconnection(link, &mut connection);
        self.routes.connections.insert(link, connection);
    }

    fn dial(&mut self, link: Link, Connection { selector, state, .. }: &mut Connection) {
        let now = Time(self.at);
        if matches!(*state, State::ClosedUntil(until) if until <= self.at) {
            *state = State::Dialing(self.begin_handshake(link, selector.on_dial(now)));
        }
        let State::Dialing(handshake) = *state else { return };
        match self.outcome_of(link, handshake) {
            Some(true) => {
                selector.on_connected(now);
                *state = State::Open;
            }
            Some(false) => *state = State::ClosedUntil((now + selector.on_closed(now)).0),
            None => {}
        }
    }

    /// The proxy also serves connections that their dialers have given up.
    fn begin_handshake(&mut self, (from, to): Link, route: Route) -> Handshake {
        let reaches = |to: usize| u64::from(self.route_works((from, to), Route::Direct));
        let connections = match route {
            Route::Direct => 1,
            Route::Reverse => reaches(to),
            Route::Via(relay) => 1 + self.index_of.get(&relay).map_or(0, |relay| reaches(*relay)),
        };
        self.counters.add_many("relay.connections", connections);
        let opened_at =
            self.routes.proxy_free_at.max(self.at) + connections * self.scenario.links.connection_cost;
        self.routes.proxy_free_at = opened_at;
        if opened_at > self.at {
            let (from, to, wait) =
                (self.nodes[from].id.0, self.nodes[to].id.0, Time(opened_at).since(Time(self.at)));
            self.log(|| format!("node {from} waits {wait:.1?} for a connection to node {to}: {route:?}"));
        }
        Handshake { route, began: self.at, opened_at }
    }

    /// Whether it has succeeded; `None` while it goes on. A proxy holds a handshake until its route works.
    /// So does the kernel of a paused peer, which accepts connections for it.
    fn outcome_of(&self, link: Link, handshake: Handshake) -> Option<bool> {
        let is_answered = self.at >= handshake.opened_at && self.route_works(link, handshake.route);
        let peer = &self.nodes[link.1];
        let is_accepted = peer.process.is_some()
            && peer.paused_until > self.at
            && self.route_reaches(link, handshake.route, |node| node == link.1 || self.is_running(node));
        let is_held = (self.scenario.links.connection_cost > 0 || is_accepted)
            && Time(self.at) < Time(handshake.began) + HANDSHAKE_TIMEOUT;
        (is_answered || !is_held).then_some(is_answered)
    }

    fn check_reconnection(&mut self, (from, to): Link, connection: &mut Connection) {
        let is_excused =
            matches!(connection.state, State::Open) || !self.route_works((from, to), Route::Direct);
        if is_excused {
            connection.excused_at = self.at;
        } else if self.at > connection.excused_at + RECONNECTS_WITHIN {
            let text = format!(
                "node {} has not reached node {} for 5 s without a fault between them",
                self.nodes[from].id.0, self.nodes[to].id.0
            );
            self.oracles.pending_violation.get_or_insert(Violation::new("reconnection", text));
        }
    }

    fn relays_for(&self, (from, to): Link) -> Vec<Relay> {
        let Some(process) = &self.nodes[from].process else { return Vec::new() };
        let ends = [self.nodes[from].id, self.nodes[to].id];
        let ignores_regions = planted!(self.scenario.raft(), Bug::RelayLeavesRegions);
        let may_relay = |node: &NodeId| {
            process.placement.regions.may_relay(*node, ends) || (ignores_regions && !ends.contains(node))
        };
        let relay = |node| {
            let connection =
                self.index_of.get(&node).and_then(|relay| self.routes.connections.get(&(from, *relay)));
            Relay { node, is_failing: connection.is_none_or(|it| it.selector.is_failing(Time(self.at))) }
        };
        process.placement.members.iter().copied().filter(may_relay).map(relay).collect()
    }

    pub(super) fn link_works(&self, link: Link) -> bool {
        self.route_works(
            link,
            self.routes
                .connections
                .get(&link)
                .map_or(Route::Direct, |connection| connection.selector.route()),
        )
    }

    pub(super) fn is_running(&self, node: usize) -> bool {
        let node = &self.nodes[node];
        node.paused_until <= self.at
            && node.process.as_ref().is_some_and(|process| !process.is_in_long_batch(0))
    }

    fn route_works(&self, link: Link, route: Route) -> bool {
        self.route_reaches(link, route, |node| self.is_running(node))
    }

    /// A connection needs both directions of each hop.
    fn route_reaches(&self, (from, to): Link, route: Route, answers: impl Fn(usize) -> bool) -> bool {
        let reaches =
            |from, to| answers(to) && !self.network.is_cut((from, to)) && !self.network.is_cut((to, from));
        match route {
            Route::Direct | Route::Reverse => reaches(from, to),
            Route::Via(relay) => {
                self.index_of.get(&relay).is_some_and(|&relay| reaches(from, relay) && reaches(relay, to))
            }
        }
    }

    pub(super) fn carry(&mut self, link: Link, message: &wire::Message, bytes: usize) -> Delivery {
        let Some(connection) = self.routes.connections.get(&link) else {
            return self.network.send(link, self.at, bytes);
        };
        let delivery = match connection.selector.route() {
            _ if !matches!(connection.state, State::Open) => {
                return Delivery { cut: true, ..Delivery::default() };
            }
            Route::Direct | Route::Reverse => self.network.send(link, self.at, bytes),
            Route::Via(relay) => self.relay(link, relay, message, bytes),
        };
        self.routes.connections.entry(link).and_modify(|connection| connection.has_gap |= delivery.cut);
        delivery
    }

    fn relay(&mut self, (from, to): Link, id: NodeId, message: &wire::Message, bytes: usize) -> Delivery {
        let is_up = |relay: &usize| {
            self.nodes[*relay].process.as_ref().is_some_and(|process| !process.is_in_long_batch(0))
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
