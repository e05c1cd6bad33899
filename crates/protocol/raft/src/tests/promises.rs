//! Tests of leases among replicas with different election timeouts.

use std::time::Duration;

use consort_types::BugId;

use super::group::{Group, voters};
use crate::distance::Distances;
use crate::*;

fn restart_with(group: &mut Group, id: u64, timeout_ms: u64, is_explicit: bool) {
    group.options.election_timeout = Duration::from_millis(timeout_ms);
    group.restart(id);
    if is_explicit {
        group.raft(id).allow_explicit_promises();
    }
}

/// Replica 1 leads.
fn with_timeouts(timeouts_ms: &[u64], is_explicit: bool, planted: Option<BugId>) -> Group {
    let (heartbeat_interval, quiesce_after) = (Duration::from_millis(20), Duration::from_secs(60));
    let options =
        Options { heartbeat_interval, quiesce_after, planted, lease_reads: true, ..Options::default() };
    let mut group = Group::with_options(timeouts_ms.len() as u64, options);
    (1..).zip(timeouts_ms).for_each(|(id, ms)| restart_with(&mut group, id, *ms, is_explicit));
    group.elect(1);
    group.advance_ms(500);
    group
}

/// Returns the milliseconds until replica 1 has a successor, unless a lease is still in use by then.
fn safe_failover_ms(group: &mut Group) -> Option<u64> {
    let ms = (1..20_000).find(|_| {
        group.advance_ms(1);
        group.leaders().iter().any(|id| *id != 1)
    });
    let until = group.raft(1).lease_until().max(group.raft(3).follower_lease_until());
    (until <= group.now).then_some(ms.expect("a successor is elected"))
}

#[test]
fn lease_ends_before_the_next_election_with_any_timeouts() {
    const TIMEOUTS_MS: [u64; 4] = [60, 300, 700, 2000];
    for case in 0..128 {
        let (timeouts, is_explicit) = ([1, 4, 16].map(|unit| TIMEOUTS_MS[case / unit % 4]), case < 64);
        let mut group = with_timeouts(&timeouts, is_explicit, None);
        let promised = if is_explicit { timeouts[1].max(timeouts[2]).max(300) } else { 300 };
        let lease = Duration::from_micros(timeouts[0].min(promised) * 950);
        assert_eq!(group.raft(1).lease_until(), group.now + lease, "{timeouts:?} {is_explicit}");
        assert!(is_explicit || group.replicas.values().all(|replica| replica.state.promise_ms == 0));
        group.isolate(1);
        assert!(safe_failover_ms(&mut group).is_some(), "{timeouts:?} {is_explicit}");
    }
    let mut group = with_timeouts(&[2000, 300, 300], true, Some(Bug::LeaseFromOwnTimeout.id()));
    group.isolate(1);
    assert_eq!(safe_failover_ms(&mut group), None);
}

#[test]
fn short_timeouts_give_a_short_failover() {
    let mut group = with_timeouts(&[60; 3], true, None);
    group.isolate(1);
    assert!(safe_failover_ms(&mut group).unwrap() <= 120);
}

#[test]
fn promise_outlasts_restarts_with_a_shorter_timeout() {
    for (before_ms, after_ms) in [(2000, 300), (2000, 700), (300, 60)] {
        for planted in [None, Some(Bug::RestartShortensPromise.id())] {
            let mut group = with_timeouts(&[before_ms; 3], true, planted);
            group.isolate(1);
            for id in [2, 3, 2, 3] {
                restart_with(&mut group, id, after_ms, true);
                group.advance_ms(1);
            }
            assert_eq!(safe_failover_ms(&mut group).is_some(), planted.is_none(), "{before_ms} {after_ms}");
            assert!(group.replicas[&2].state.promise_ms <= after_ms, "the next start waits less");
        }
    }
}

#[test]
fn longer_promise_waits_for_the_disk() {
    let mut group = with_timeouts(&[2000, 300, 300], true, None);
    restart_with(&mut group, 2, 2000, true);
    for (slow_disk, lease_ms) in [(true, 285), (false, 1900)] {
        group.replicas.get_mut(&2).unwrap().slow_disk = slow_disk;
        group.advance_ms(100);
        assert_eq!(group.raft(1).lease_until(), group.now + Duration::from_millis(lease_ms));
    }
}

#[test]
fn long_follower_lease_ends_before_new_voters_can_elect() {
    let mut group = with_timeouts(&[2000, 2000, 2000, 300, 300], true, None);
    let row = [(NodeId(3), Duration::from_millis(1000))];
    group.raft(1).set_distances(&Distances([(NodeId(1), row.into())].into()).into());
    group.raft(3).want_follower_lease(true);
    group.advance_ms(100);
    let (now, until) = (group.now, group.raft(3).follower_lease_until());
    assert!(until > now + Duration::from_secs(1));
    // The holder receives the entries, but not the revocation.
    group.loses = |message| matches!(message, Message::LeaseRevoke { .. });
    let target = Membership { learners: vec![NodeId(3)], ..voters(&[1, 4, 5]) };
    group.raft(1).propose_membership(target, now).unwrap();
    while group.raft(1).membership().is_joint() {
        assert!(group.now < until, "the change is stuck");
        group.advance_ms(1);
    }
    group.isolate(1);
    group.isolate(3);
    assert!(safe_failover_ms(&mut group).is_some());
}
