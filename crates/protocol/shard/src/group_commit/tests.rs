//! Tests of group commit against a model of clients and of a disk that runs one fsync at a time. All times
//! are simulated microseconds.

use std::collections::BTreeSet;

use consort_types::{NodeId, Random};

use super::*;

const P: PartitionId = PartitionId(0);
const SYNC_US: u64 = 1000;
const RUN_US: u64 = 20_000_000;

fn at(microseconds: u64) -> Time {
    Time(microseconds * 1000)
}

fn group_commit(commit_delay: Duration) -> GroupCommit {
    GroupCommit::new(&Options { commit_delay, ..Options::new(NodeId(1), 1, 1) })
}

#[derive(Debug, Default, PartialEq)]
struct Outcome {
    writes: u64,
    syncs: u64,
    waited_us: u64,
    longest_us: u64,
}

impl Outcome {
    fn latency_us(&self) -> u64 {
        self.waited_us / self.writes
    }
}

/// Given a connection that has just been answered, `next` returns the connection that writes next and its
/// delay.
fn run(
    commit_delay: Duration,
    clients: u64,
    depth: u64,
    next: &dyn Fn(u64, u64, u64) -> (u64, u64),
) -> Outcome {
    let (mut batcher, mut random, mut outcome) =
        (group_commit(commit_delay), Random::new(7), Outcome::default());
    let mut arrivals: BTreeSet<_> =
        (0..clients).map(|connection| (next(connection, 0, random.draw()).1, connection)).collect();
    let (mut batched, mut queued, mut syncing) = (Vec::new(), Vec::new(), Vec::<(u64, u64)>::new());
    let (mut now, mut synced_at, mut immediate_wake_at) = (0, u64::MAX, None);
    while now < RUN_US {
        if now == synced_at {
            for (since, connection) in syncing.drain(..) {
                outcome.writes += 1;
                outcome.waited_us += now - since;
                outcome.longest_us = outcome.longest_us.max(now - since);
                let (connection, after) = next(connection, now, random.draw());
                arrivals.insert((now + after, connection));
            }
            synced_at = u64::MAX;
        }
        for (since, connection) in arrivals.extract_if(..(now + 1, 0), |_| true) {
            batcher.on_write(connection);
            batched.push((since, connection));
        }
        let backlog = |queued: &[_], batched: &[_]| Backlog {
            in_flight: depth * (queued.len() + syncing.len()) as u64,
            unsent: depth * batched.len() as u64,
            unnotified: 0,
        };
        batcher.writes.update_backlog(P, backlog(&queued, &batched));
        if batcher.begin(&mut Touched::default(), at(now)).0 == Deferral::Nothing {
            queued.append(&mut batched);
        }
        batcher.writes.update_backlog(P, backlog(&queued, &batched));
        batcher.end(at(now));
        if syncing.is_empty() && !queued.is_empty() {
            (syncing, synced_at) = (std::mem::take(&mut queued), now + SYNC_US);
            outcome.syncs += 1;
        }
        assert!(
            batched.is_empty() || batcher.wake_at() != Time::NEVER,
            "batched writes have no release timer"
        );
        assert!(batcher.wake_at() > at(now) || immediate_wake_at.replace(now) != Some(now), "busy loop");
        now =
            arrivals.first().map_or(u64::MAX, |first| first.0).min(synced_at).min(batcher.wake_at().0 / 1000);
    }
    outcome
}

/// Runs without and with the commit delay.
fn compare(clients: u64, depth: u64, next: impl Fn(u64, u64, u64) -> (u64, u64)) -> [Outcome; 2] {
    let both = [Duration::ZERO, Options::COMMIT_DELAY].map(|delay| run(delay, clients, depth, &next));
    assert!(both[1].longest_us <= Options::COMMIT_DELAY.as_micros() as u64 + 2 * SYNC_US, "{both:?}");
    both
}

fn at_once(connection: u64, _now: u64, draw: u64) -> (u64, u64) {
    (connection, 50 + draw % 200)
}

#[test]
fn fast_clients_converge_on_one_sync() {
    for clients in [2, 5, 20] {
        let [without, with] = compare(clients, 1, at_once);
        assert!(with.writes * 10 > with.syncs * clients * 9, "{with:?}");
        assert!(with.writes * 10 > without.writes * 15, "{without:?} {with:?}");
    }
}

#[test]
fn lone_client_never_waits_on_any_connection() {
    let [_, with] = compare(1, 16, |_, _, draw| (draw % 5, 50));
    assert_eq!(with.longest_us, SYNC_US);
}

#[test]
fn long_pipelines_are_not_delayed() {
    let [without, with] = compare(4, 1000, at_once);
    assert_eq!(without, with);
}

#[test]
fn slow_client_does_not_throttle_fast_client() {
    let [without, with] =
        compare(2, 1, |connection, _, draw| (connection, 50 + connection * 4000 + draw % 500));
    assert!(with.writes * 100 > without.writes * 90, "{without:?} {with:?}");
}

/// The worst case is a load that fills a batch in two fsync times, which resembles returning clients.
#[test]
fn random_arrivals_gain_little_latency() {
    for (clients, percent) in [(10, 110), (100, 115), (500, 115), (1300, 140), (4000, 105)] {
        let [without, with] = compare(clients, 1, |connection, _, draw| (connection, 1 + draw % 200_000));
        assert!(with.latency_us() * 100 <= without.latency_us() * percent, "{clients}: {without:?} {with:?}");
    }
}

#[test]
fn commit_delay_is_retried_when_the_workload_changes() {
    let slow_at_first =
        |connection, now, draw| (connection, 50 + draw % if now < RUN_US / 2 { 100_000 } else { 200 });
    let [without, with] = compare(10, 1, slow_at_first);
    assert!(with.writes * 10 > without.writes * 14, "{without:?} {with:?}");
}

#[test]
fn writes_are_released_once_earlier_ones_commit() {
    let mut batcher = group_commit(Duration::ZERO);
    batcher.writes.update_backlog(P, Backlog { in_flight: 2, unsent: 1, unnotified: 0 });
    assert_eq!(batcher.begin(&mut Touched::default(), at(5)).0, Deferral::Entries);
    batcher.writes.update_backlog(P, Backlog { in_flight: 0, unsent: 1, unnotified: 0 });
    batcher.end(at(5));
    assert_eq!(batcher.wake_at(), at(5));
}

#[test]
fn first_shipment_is_immediate_and_later_ones_wait_for_the_interval() {
    for held in [Backlog { unsent: 1, ..Backlog::default() }, Backlog { unnotified: 1, ..Backlog::default() }]
    {
        let (mut batcher, mut touched) = (group_commit(Duration::ZERO), Touched::default());
        assert_eq!(batcher.begin(&mut touched, at(5)).1, Deferral::Nothing);
        batcher.shipments.update_backlog(P, Backlog { in_flight: 1, ..Backlog::default() });
        batcher.end(at(5));
        assert_eq!(batcher.wake_at(), Time::NEVER);
        batcher.shipments.update_backlog(P, held);
        assert_eq!(batcher.begin(&mut touched, at(900)).1, Deferral::EntriesAndCommit);
        batcher.end(at(900));
        assert_eq!((batcher.wake_at(), touched.as_slice().len()), (at(5) + Options::SHIP_INTERVAL, 0));
        assert_eq!(batcher.begin(&mut touched, batcher.wake_at()).1, Deferral::Nothing);
        assert!(touched.as_slice().contains(&P));
    }
}
