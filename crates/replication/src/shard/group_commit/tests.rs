//! Group commit with a model of clients and of a disk that does one sync at a time. All times are simulated microseconds.

use consort_core::{NodeId, Random};

use super::*;

const P: PartitionId = PartitionId(0);
const SYNC_US: u64 = 1000;
const RUN_US: u64 = 20_000_000;

fn at(microseconds: u64) -> Time {
    Time(microseconds * 1000)
}

fn gather(commit_delay: Duration) -> Gather {
    Gather::new(&Options { commit_delay, ..Options::new(NodeId(1), 1, 1) })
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

/// `next`: a connection is answered now; which one writes because of that, and after how long?
fn run(
    commit_delay: Duration,
    clients: u64,
    depth: u64,
    next: &dyn Fn(u64, u64, u64) -> (u64, u64),
) -> Outcome {
    let (mut gather, mut random, mut outcome) = (gather(commit_delay), Random::new(7), Outcome::default());
    let mut coming: BTreeSet<_> =
        (0..clients).map(|origin| (next(origin, 0, random.draw()).1, origin)).collect();
    let (mut gathered, mut queued, mut syncing) = (Vec::new(), Vec::new(), Vec::<(u64, u64)>::new());
    let (mut now, mut synced_at, mut hurried_at) = (0, u64::MAX, None);
    while now < RUN_US {
        if now == synced_at {
            for (since, origin) in syncing.drain(..) {
                outcome.writes += 1;
                outcome.waited_us += now - since;
                outcome.longest_us = outcome.longest_us.max(now - since);
                let (origin, after) = next(origin, now, random.draw());
                coming.insert((now + after, origin));
            }
            synced_at = u64::MAX;
        }
        for (since, origin) in coming.extract_if(..(now + 1, 0), |_| true) {
            gather.on_write(origin);
            gathered.push((since, origin));
        }
        let backlog = |queued: &[_], gathered: &[_]| Backlog {
            under_way: depth * (queued.len() + syncing.len()) as u64,
            gathered: depth * gathered.len() as u64,
            untold: 0,
        };
        gather.writes.note(P, backlog(&queued, &gathered));
        if gather.begin(&mut BTreeSet::new(), at(now)).0 == Hold::Nothing {
            queued.append(&mut gathered);
        }
        gather.writes.note(P, backlog(&queued, &gathered));
        gather.end(at(now));
        if syncing.is_empty() && !queued.is_empty() {
            (syncing, synced_at) = (std::mem::take(&mut queued), now + SYNC_US);
            outcome.syncs += 1;
        }
        assert!(gathered.is_empty() || gather.wake_at() != Time::NEVER, "they would wait for ever");
        assert!(gather.wake_at() > at(now) || hurried_at.replace(now) != Some(now), "it spins");
        now = coming.first().map_or(u64::MAX, |first| first.0).min(synced_at).min(gather.wake_at().0 / 1000);
    }
    outcome
}

/// Without anticipation, and with it.
fn compare(clients: u64, depth: u64, next: impl Fn(u64, u64, u64) -> (u64, u64)) -> [Outcome; 2] {
    let both = [Duration::ZERO, Options::COMMIT_DELAY].map(|delay| run(delay, clients, depth, &next));
    assert!(both[1].longest_us <= Options::COMMIT_DELAY.as_micros() as u64 + 2 * SYNC_US, "{both:?}");
    both
}

fn at_once(origin: u64, _now: u64, chance: u64) -> (u64, u64) {
    (origin, 50 + chance % 200)
}

#[test]
fn clients_that_write_again_at_once_come_to_share_one_sync() {
    for clients in [2, 5, 20] {
        let [without, with] = compare(clients, 1, at_once);
        assert!(with.writes * 10 > with.syncs * clients * 9, "{with:?}");
        assert!(with.writes * 10 > without.writes * 15, "{without:?} {with:?}");
    }
}

#[test]
fn a_client_that_is_alone_waits_for_nobody_whichever_of_its_connections_it_takes() {
    let [_, with] = compare(1, 16, |_, _, chance| (chance % 5, 50));
    assert_eq!(with.longest_us, SYNC_US);
}

#[test]
fn long_pipelines_wait_for_nobody() {
    let [without, with] = compare(4, 1000, at_once);
    assert_eq!(without, with);
}

#[test]
fn a_quick_client_is_not_held_to_the_pace_of_a_slow_one() {
    let [without, with] = compare(2, 1, |origin, _, chance| (origin, 50 + origin * 4000 + chance % 500));
    assert!(with.writes * 100 > without.writes * 90, "{without:?} {with:?}");
}

/// Worst where a full batch comes together in two syncs' time: that looks like clients who come back.
#[test]
fn writes_that_come_by_chance_lose_little() {
    for (clients, percent) in [(10, 110), (100, 115), (500, 115), (1300, 140), (4000, 105)] {
        let [without, with] = compare(clients, 1, |origin, _, chance| (origin, 1 + chance % 200_000));
        assert!(with.latency_us() * 100 <= without.latency_us() * percent, "{clients}: {without:?} {with:?}");
    }
}

#[test]
fn it_is_tried_again_when_clients_change_their_ways() {
    let slow_at_first =
        |origin, now, chance| (origin, 50 + chance % if now < RUN_US / 2 { 100_000 } else { 200 });
    let [without, with] = compare(10, 1, slow_at_first);
    assert!(with.writes * 10 > without.writes * 14, "{without:?} {with:?}");
}

#[test]
fn writes_go_out_at_once_if_those_before_them_turn_out_to_be_committed() {
    let mut gather = gather(Duration::ZERO);
    gather.writes.note(P, Backlog { under_way: 2, gathered: 1, untold: 0 });
    assert_eq!(gather.begin(&mut BTreeSet::new(), at(5)).0, Hold::Entries);
    gather.writes.note(P, Backlog { under_way: 0, gathered: 1, untold: 0 });
    gather.end(at(5));
    assert_eq!(gather.wake_at(), at(5));
}

#[test]
fn the_first_shipment_goes_at_once_and_what_follows_it_after_the_interval() {
    for held in [Backlog { gathered: 1, ..Backlog::default() }, Backlog { untold: 1, ..Backlog::default() }] {
        let (mut gather, mut touched) = (gather(Duration::ZERO), BTreeSet::new());
        assert_eq!(gather.begin(&mut touched, at(5)).1, Hold::Nothing);
        gather.shipments.note(P, Backlog { under_way: 1, ..Backlog::default() });
        gather.end(at(5));
        assert_eq!(gather.wake_at(), Time::NEVER);
        gather.shipments.note(P, held);
        assert_eq!(gather.begin(&mut touched, at(900)).1, Hold::EntriesAndCommit);
        gather.end(at(900));
        assert_eq!((gather.wake_at(), touched.len()), (at(5) + Options::SHIP_INTERVAL, 0));
        assert_eq!(gather.begin(&mut touched, gather.wake_at()).1, Hold::Nothing);
        assert!(touched.contains(&P));
    }
}
