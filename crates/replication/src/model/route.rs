//! Chooses the route of the connection on which a node sends to a peer.
//!
//! A link whose connection is silent probes all routes, and changes to the best one that works. A peer that
//! is dead or paused answers on none, so its connection is left alone. An indirect link returns to the direct
//! route once that has worked for a while. To the shards, a change is a lost and a new connection.

use std::time::Duration;

use consort_core::{NodeId, Time};

/// How often [`RouteSelector::poll`] should be called while the connection is not known to work.
pub const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// An open connection is silent if it acknowledges nothing for this long.
const SILENT_AFTER: Duration = Duration::from_millis(550);
/// After the first successful probe, the connection and the better routes get this long to answer too.
const DECIDE_AFTER: Duration = Duration::from_millis(150);
/// The interval between probes grows with the silence, between these limits.
const MIN_PROBE_INTERVAL: Duration = Duration::from_millis(200);
const MAX_PROBE_INTERVAL: Duration = Duration::from_secs(1);
const RELAYS_PER_PROBE: usize = 3;
/// A new direct connection that falls silent this soon may pass handshakes, but no large packets.
const SILENT_AGAIN_WITHIN: Duration = Duration::from_secs(2);
/// How long the direct route must work before a link returns to it. This doubles when it soon fails again.
const MIN_HOLD_DOWN: Duration = Duration::from_secs(4);
const MAX_HOLD_DOWN: Duration = Duration::from_secs(256);

/// From the best to the worst.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Route {
    #[default]
    Direct,
    /// The peer opens the connection, because this node cannot dial it.
    Reverse,
    /// This node relays the connection.
    Via(NodeId),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Try a handshake on each, and report successes to [`RouteSelector::on_probe_answered`].
    Probe(Vec<Route>),
    /// Close the connection, and open one on [`RouteSelector::route`].
    Reconnect,
}

#[derive(Debug, Default)]
pub struct RouteSelector {
    route: Route,
    /// When the connection last worked, or closed.
    heard_at: Time,
    is_closed: bool,
    probe_at: Time,
    probes: usize,
    /// Whether probes were sent during this silence.
    is_probing: bool,
    /// The best route that has answered during this silence, and the time of the first answer.
    found: Option<(Route, Time)>,
    /// The first and the last of the direct route's consecutive answers.
    direct_answers: Option<(Time, Time)>,
    returned_at: Option<Time>,
    /// Until this time, a silent connection probes only relays.
    avoids_direct_until: Time,
    hold_down: Duration,
}

impl RouteSelector {
    pub fn new(now: Time) -> RouteSelector {
        RouteSelector { heard_at: now, hold_down: MIN_HOLD_DOWN, ..RouteSelector::default() }
    }

    pub fn route(&self) -> Route {
        self.route
    }

    pub fn hold_down(&self) -> Duration {
        self.hold_down
    }

    pub fn silent_for(&self, now: Time) -> Duration {
        now.since(self.heard_at)
    }

    /// The peer has completed a handshake or acknowledged data on the connection.
    pub fn on_heard(&mut self, now: Time) {
        (self.heard_at, self.is_closed, self.found) = (now, false, None);
        self.is_probing = false;
    }

    /// The connection broke, or could not be opened. The caller dials the peer directly until told otherwise.
    pub fn on_closed(&mut self, now: Time) {
        self.route = Route::Direct;
        if !std::mem::replace(&mut self.is_closed, true) {
            (self.heard_at, self.probe_at) = (now, now);
        }
    }

    pub fn on_probe_answered(&mut self, route: Route, now: Time) {
        // An answer from before a silence does not show that the route works better than the connection.
        if self.is_probing {
            self.found = Some(self.found.map_or((route, now), |(best, at)| (best.min(route), at)));
        }
        if route == Route::Direct {
            let unbroken =
                self.direct_answers.filter(|(_, last)| now.since(*last) < MAX_PROBE_INTERVAL * 7 / 4);
            self.direct_answers = Some((unbroken.map_or(now, |(first, _)| first), now));
        }
    }

    /// `allowance` extends the timeouts, as for a distant peer. `relays` returns the nodes that may relay.
    pub fn poll(
        &mut self,
        allowance: Duration,
        relays: impl Fn() -> Vec<NodeId>,
        now: Time,
    ) -> Option<Action> {
        if matches!(self.route, Route::Via(relay) if !relays().contains(&relay)) {
            return Some(self.change_to(Route::Direct, now));
        }
        if !self.is_closed && self.silent_for(now) < SILENT_AFTER + allowance {
            return self.poll_working(now);
        }
        if let Some((route, at)) = self.found {
            return (now >= at + DECIDE_AFTER + allowance).then(|| self.change_to(route, now));
        }
        if now < self.probe_at {
            return None;
        }
        self.probe_at = now + (self.silent_for(now) / 4).clamp(MIN_PROBE_INTERVAL, MAX_PROBE_INTERVAL);
        (self.probes, self.is_probing) = (self.probes + 1, true);
        let relays = relays();
        let turns = relays.len().div_ceil(RELAYS_PER_PROBE).max(1);
        let relays = relays.into_iter().skip(self.probes % turns).step_by(turns).map(Route::Via);
        let direct = [Route::Direct, Route::Reverse]
            .into_iter()
            .filter(|_| self.is_closed || now >= self.avoids_direct_until);
        Some(Action::Probe(direct.chain(relays).collect()))
    }

    fn poll_working(&mut self, now: Time) -> Option<Action> {
        self.found = None;
        if self.route == Route::Direct {
            return None;
        }
        if self.direct_answers.is_some_and(|(first, last)| last.since(first) >= self.hold_down) {
            self.returned_at = Some(now);
            return Some(self.change_to(Route::Direct, now));
        }
        (now >= self.probe_at).then(|| {
            self.probe_at = now + MAX_PROBE_INTERVAL;
            Action::Probe(vec![Route::Direct])
        })
    }

    fn change_to(&mut self, route: Route, now: Time) -> Action {
        if let Some(returned_at) = self.returned_at.take_if(|_| route != Route::Direct) {
            let flaps = now.since(returned_at) < MAX_HOLD_DOWN;
            self.hold_down = if flaps { (self.hold_down * 2).min(MAX_HOLD_DOWN) } else { MIN_HOLD_DOWN };
        }
        if route == Route::Direct && !self.is_closed {
            self.avoids_direct_until = now + SILENT_AGAIN_WITHIN;
        }
        (self.route, self.direct_answers) = (route, None);
        self.on_heard(now);
        Action::Reconnect
    }
}
