//! Chooses the route of the connection on which a node sends to a peer.
//!
//! A link whose connection is silent probes all routes, and changes to the best one that works. A peer that
//! is dead or paused answers on none, so its connection is left alone. An indirect link returns to the direct
//! route once that has worked for a while. To the shards, a change is a lost and a new connection.
//!
//! New connections can be what overloads a peer or a proxy. So each route has at most one handshake under
//! way, and dials and probes back off.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

pub use consort_cluster::model::route::Route;
use consort_types::{BugId, NodeId, Random, Time, planted};

use crate::bug::Bug;

/// The timeout for connecting and completing the handshake.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);
/// The pause between dials doubles between these limits. A refused dial costs next to nothing.
const MIN_DIAL_PAUSE: Duration = Duration::from_millis(20);
const MAX_DIAL_PAUSE: Duration = Duration::from_millis(100);
/// Dials that are slow to fail take at most one part in this many of the time.
const DIAL_TIME_PARTS: u32 = 4;
/// The same for trial handshakes, and the limits of the mean pause between them.
const TRIAL_TIME_PARTS: u32 = 50;
const MIN_TRIAL_PAUSE: Duration = Duration::from_secs(3);
const MAX_TRIAL_PAUSE: Duration = Duration::from_secs(10);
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

/// The pause after a handshake that only tests a working link and `took` this long, not counting distance.
/// Such trials must not be what stalls a proxy, neither by their cost nor by coinciding.
pub fn trial_pause(took: Duration, seed: u64) -> Duration {
    let mean = (took * TRIAL_TIME_PARTS).clamp(MIN_TRIAL_PAUSE, MAX_TRIAL_PAUSE);
    mean / 2 + Random::new(seed).duration_below(mean)
}

/// A node that may relay to the peer.
#[derive(Clone, Copy, Debug)]
pub struct Relay {
    pub node: NodeId,
    /// [`RouteSelector::is_failing`] of the link to it, which is then busy with its own probes.
    pub is_failing: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Try a handshake on each, and report to [`RouteSelector::on_probe_ended`].
    Probe(Vec<Route>),
    /// Close the connection, and open one on [`RouteSelector::route`].
    Reconnect,
}

#[derive(Debug, Default)]
pub struct RouteSelector {
    pub planted: Option<BugId>,
    route: Route,
    /// The source of jitter.
    seed: u64,
    dial: Option<Dial>,
    dial_pause: Duration,
    /// The indirect routes with a probe under way.
    probed: Vec<Route>,
    /// How long the successful probes took.
    probe_times: BTreeMap<Route, Duration>,
    /// When the connection last worked, or closed.
    heard_at: Time,
    /// What the last poll has added to the timeouts.
    allowance: Duration,
    is_closed: bool,
    probe_at: Time,
    /// Counted so that the relays take turns.
    relay_probes: usize,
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

/// An attempt to connect.
#[derive(Clone, Copy, Debug)]
struct Dial {
    began: Time,
    /// On a slow route, late answers to other probes would end the attempt before it could succeed.
    patience: Duration,
    /// Whether the handshake is over, and the data folders are being checked.
    is_checking: bool,
}

impl RouteSelector {
    pub fn new(seed: u64, now: Time) -> RouteSelector {
        RouteSelector { seed, heard_at: now, hold_down: MIN_HOLD_DOWN, ..RouteSelector::default() }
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

    /// Whether the connection is not open, or silent. One fault silences several links at once, so this must
    /// not wait for the link's own poll.
    pub fn is_failing(&self, now: Time) -> bool {
        self.is_closed || self.dial.is_some() || self.is_probing || self.is_silent(now)
    }

    fn is_silent(&self, now: Time) -> bool {
        self.silent_for(now) >= SILENT_AFTER + self.allowance
    }

    /// Begins an attempt to connect on the returned route. It ends with [`RouteSelector::on_connected`],
    /// [`RouteSelector::on_closed`] or [`Action::Reconnect`].
    pub fn on_dial(&mut self, now: Time) -> Route {
        let probe_time = self.probe_times.remove(&self.route).filter(|_| !self.is_closed);
        self.dial =
            Some(Dial { began: now, patience: probe_time.unwrap_or_default() * 2, is_checking: false });
        self.route
    }

    pub fn on_handshake(&mut self, now: Time) {
        self.dial.iter_mut().for_each(|dial| dial.is_checking = true);
        self.on_heard(now);
    }

    pub fn on_connected(&mut self, now: Time) {
        (self.dial, self.dial_pause) = (None, Duration::ZERO);
        self.on_heard(now);
    }

    /// The peer has acknowledged bytes. However few they are, the connection is alive.
    pub fn on_heard(&mut self, now: Time) {
        (self.heard_at, self.is_closed, self.found) = (now, false, None);
        self.is_probing = false;
    }

    /// The connection broke, or could not be opened. Returns the pause before the next dial, which the caller
    /// ends early if the peer connects.
    pub fn on_closed(&mut self, now: Time) -> Duration {
        self.route = Route::Direct;
        if !std::mem::replace(&mut self.is_closed, true) {
            (self.heard_at, self.probe_at) = (now, now);
        }
        self.dial_pause = (self.dial_pause * 2).clamp(MIN_DIAL_PAUSE, MAX_DIAL_PAUSE);
        let took = self.dial.take().map_or(Duration::ZERO, |dial| now.since(dial.began));
        let interval = (took * DIAL_TIME_PARTS).min(MAX_PROBE_INTERVAL);
        self.jittered(self.dial_pause.max(interval.saturating_sub(took)))
    }

    /// Up to a quarter less, so that the links of a cluster do not all try at once.
    fn jittered(&mut self, pause: Duration) -> Duration {
        self.seed = self.seed.wrapping_add(1);
        pause - Random::new(self.seed).duration_below(pause / 4)
    }

    /// `took` is `None` if the probe has failed.
    pub fn on_probe_ended(&mut self, route: Route, took: Option<Duration>, now: Time) {
        self.probed.retain(|other| *other != route);
        let Some(took) = took else { return };
        self.probe_times.insert(route, took);
        // The peer may need seconds for the check, and would need them again on a new connection.
        if route == self.route && self.dial.is_some_and(|dial| dial.is_checking) {
            return self.on_heard(now);
        }
        // An answer from before a silence does not show that the route works better than the connection.
        // Neither does one that was merely ahead of the dial in a queue.
        let since = self.dial.filter(|_| route == self.route).map_or(self.heard_at, |dial| dial.began);
        if self.is_probing && since + took <= now {
            self.found = Some(self.found.map_or((route, now), |(best, at)| (best.min(route), at)));
        }
        if route == Route::Direct {
            let unbroken =
                self.direct_answers.filter(|(_, last)| now.since(*last) < MAX_PROBE_INTERVAL * 7 / 4);
            self.direct_answers = Some((unbroken.map_or(now, |(first, _)| first), now));
        }
    }

    /// `allowance` extends the timeouts, as for a distant peer. `is_unanswered` says that a direct connection
    /// is open and awaits its handshake. One whose packets are dropped costs nothing, and repeating it finds
    /// a peer that returns before a relay does.
    pub fn poll(
        &mut self,
        allowance: Duration,
        is_unanswered: bool,
        relays: impl Fn() -> Vec<Relay>,
        now: Time,
    ) -> Option<Action> {
        self.allowance = allowance + self.dial.map_or(Duration::ZERO, |dial| dial.patience);
        let mut action = self.next_action(relays, now)?;
        if let Action::Probe(routes) = &mut action
            && !planted!(self, Bug::ProbeWithoutBackoff)
        {
            routes.retain(|route| self.try_begin_probe(*route, is_unanswered));
        }
        Some(action)
    }

    fn try_begin_probe(&mut self, route: Route, is_unanswered: bool) -> bool {
        let is_under_way = match route {
            Route::Direct => return !is_unanswered,
            // That may be overload, to which each relay would add two connections.
            Route::Via(_) if is_unanswered => self.probed.iter().any(|other| matches!(other, Route::Via(_))),
            _ => self.probed.contains(&route),
        };
        if !is_under_way {
            self.probed.push(route);
            self.relay_probes += usize::from(route != Route::Reverse);
        }
        !is_under_way
    }

    fn next_action(&mut self, relays: impl Fn() -> Vec<Relay>, now: Time) -> Option<Action> {
        if matches!(self.route, Route::Via(node) if relays().iter().all(|relay| relay.node != node)) {
            return Some(self.change_to(Route::Direct, now));
        }
        if !self.is_closed && !self.is_silent(now) {
            return self.poll_working(now);
        }
        if let Some((route, at)) = self.found {
            return (now >= at + DECIDE_AFTER + self.allowance).then(|| self.change_to(route, now));
        }
        if now < self.probe_at {
            return None;
        }
        let backoff =
            if planted!(self, Bug::ProbeWithoutBackoff) { Duration::ZERO } else { self.silent_for(now) / 4 };
        self.probe_at = now + self.jittered(backoff.clamp(MIN_PROBE_INTERVAL, MAX_PROBE_INTERVAL));
        self.is_probing = true;
        consort_types::reached!("relay.failing_skipped", relays().iter().any(|it| it.is_failing));
        let mut relays = Vec::from_iter(relays().into_iter().filter(|it| !it.is_failing).map(|it| it.node));
        let first = self.relay_probes.checked_rem(relays.len()).unwrap_or(0);
        relays.rotate_left(first);
        let relays = relays.into_iter().map(Route::Via).take(RELAYS_PER_PROBE);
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
