//! The choice of a link's route, over time.

use std::time::Duration;

use consort_core::{NodeId, Time};
use consort_replication::model::route::{Action, POLL_INTERVAL, Route, RouteSelector};

/// Returns each change of route in a minute, with its second. `works` gets the milliseconds since the start.
fn changes(works: impl Fn(Route, u128) -> bool) -> Vec<(u64, Route)> {
    changes_with(works, |_| true)
}

fn changes_with(works: impl Fn(Route, u128) -> bool, carries_data: fn(Route) -> bool) -> Vec<(u64, Route)> {
    let (mut selector, mut changes) = (RouteSelector::new(Time(0)), Vec::new());
    for elapsed in (0..1200).map(|poll| POLL_INTERVAL * poll) {
        let (now, works) = (Time(0) + elapsed, |route: &Route| works(*route, elapsed.as_millis()));
        if works(&selector.route()) && carries_data(selector.route()) {
            selector.on_heard(now);
        }
        match selector.poll(Duration::ZERO, || (1..=7).map(NodeId).collect(), now) {
            Some(Action::Probe(routes)) => {
                routes.into_iter().filter(works).for_each(|route| selector.on_probe_answered(route, now))
            }
            Some(Action::Reconnect) => changes.push((elapsed.as_secs(), selector.route())),
            None => {}
        }
    }
    changes
}

#[test]
fn connection_to_a_paused_peer_is_kept() {
    assert_eq!(changes(|_, ms| !(1000..9000).contains(&ms)), []);
}

#[test]
fn connection_is_kept_if_its_own_node_stalls_twice() {
    let (mut selector, at) = (RouteSelector::new(Time(0)), |ms| Time(0) + Duration::from_millis(ms));
    for stalled_until in [1000, 2000] {
        assert!(matches!(selector.poll(Duration::ZERO, Vec::new, at(stalled_until)), Some(Action::Probe(_))));
        selector.on_heard(at(stalled_until + 1));
        selector.on_probe_answered(Route::Direct, at(stalled_until + 5));
    }
}

#[test]
fn best_working_route_is_taken() {
    assert_eq!(changes(|route, _| route != Route::Direct), [(0, Route::Reverse)]);
    for relay in (1..=7).map(|node| Route::Via(NodeId(node))) {
        assert!(matches!(changes(|route, _| route == relay)[..], [(0..=1, route)] if route == relay));
    }
}

#[test]
fn flapping_link_is_retried_once() {
    let routes = changes(|route, ms| route != Route::Direct || ms % 10_000 >= 3000);
    assert_eq!(routes, [(0, Route::Reverse), (7, Route::Direct), (10, Route::Reverse)]);
}

#[test]
fn link_that_passes_only_handshakes_is_relayed() {
    let routes = changes_with(|_, _| true, |route| matches!(route, Route::Via(_)));
    assert!(
        matches!(routes[..], [(0, Route::Direct), (1, Route::Via(_)), ..]) && routes.len() <= 8,
        "{routes:?}"
    );
}
