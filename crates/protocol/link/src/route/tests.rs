//! The choice of a link's route, over time.

use super::*;

fn relays() -> Vec<Relay> {
    (1..=8).map(|node| Relay { node: NodeId(node), is_failing: node == 8 }).collect()
}

/// Returns each change of route in a minute, with its second. `works` gets the milliseconds since the start.
fn changes(works: impl Fn(Route, u128) -> bool) -> Vec<(u64, Route)> {
    changes_with(works, |_| true)
}

fn changes_with(works: impl Fn(Route, u128) -> bool, carries_data: fn(Route) -> bool) -> Vec<(u64, Route)> {
    let (mut selector, mut changes) = (RouteSelector::new(0, Time(0)), Vec::new());
    for elapsed in (0..1200).map(|poll| POLL_INTERVAL * poll) {
        let (now, works) = (Time(0) + elapsed, |route: &Route| works(*route, elapsed.as_millis()));
        if works(&selector.route()) && carries_data(selector.route()) {
            selector.on_heard(now);
        }
        match selector.poll(Duration::ZERO, false, relays, now) {
            Some(Action::Probe(routes)) => {
                for route in routes {
                    selector.on_probe_ended(route, works(&route).then_some(Duration::ZERO), now);
                }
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
    let (mut selector, at) = (RouteSelector::new(0, Time(0)), |ms| Time(0) + Duration::from_millis(ms));
    for stalled_until in [1000, 2000] {
        assert!(matches!(
            selector.poll(Duration::ZERO, false, Vec::new, at(stalled_until)),
            Some(Action::Probe(_))
        ));
        selector.on_heard(at(stalled_until + 1));
        selector.on_probe_ended(Route::Direct, Some(Duration::ZERO), at(stalled_until + 5));
    }
}

#[test]
fn unanswered_probes_are_not_repeated() {
    let (mut selector, mut probed) = (RouteSelector::new(0, Time(0)), Vec::new());
    for now in (0..200).map(|poll| Time(0) + POLL_INTERVAL * poll) {
        if let Some(Action::Probe(routes)) = selector.poll(Duration::ZERO, !probed.is_empty(), relays, now) {
            probed.extend(routes);
        }
    }
    probed.sort();
    let relayed = (1..=3).map(|node| Route::Via(NodeId(node)));
    assert_eq!(probed, Vec::from_iter([Route::Direct, Route::Reverse].into_iter().chain(relayed)));
}

#[test]
fn dial_is_abandoned_only_for_a_later_probe() {
    let at = |ms| Time(0) + Duration::from_millis(ms);
    for (took_ms, is_abandoned) in [(1500, false), (100, true)] {
        let mut selector = RouteSelector::new(0, at(1000));
        selector.on_dial(at(1000));
        selector.poll(Duration::ZERO, true, relays, at(1900));
        selector.on_probe_ended(Route::Reverse, Some(Duration::from_millis(took_ms)), at(2000));
        let action = selector.poll(Duration::ZERO, true, relays, at(2500));
        assert_eq!(action == Some(Action::Reconnect), is_abandoned);
    }
}

#[test]
fn dials_back_off_by_their_cost() {
    for (took_ms, expected_ms) in [(0, 75..=100), (150, 337..=450), (3000, 75..=100)] {
        let mut selector = RouteSelector::new(0, Time(0));
        let pauses = Vec::from_iter((0..10).map(|_| {
            selector.on_dial(Time(0));
            selector.on_closed(Time(0) + Duration::from_millis(took_ms))
        }));
        assert!(pauses[3..].iter().all(|pause| expected_ms.contains(&pause.as_millis())), "{pauses:?}");
        assert_ne!(pauses[8], pauses[9]);
        selector.on_connected(Time(0));
        assert!(selector.on_closed(Time(0)) <= MIN_DIAL_PAUSE);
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
