//! Tests of follower leases and announcements.

use std::time::Duration;

use super::group::{Group, voters};
use crate::distance::Distances;
use crate::*;

fn has_lease(group: &mut Group, id: u64) -> bool {
    group.raft(id).follower_lease_until() > group.now
}

/// Replica 1 leads, and replica 3 holds a lease.
fn with_holder(count: u64) -> Group {
    let mut group = Group::with_leases(count);
    group.raft(3).want_follower_lease(true);
    group.settle();
    assert!(has_lease(&mut group, 3));
    group
}

/// The milliseconds until a new entry commits.
fn write_ms(group: &mut Group) -> u64 {
    let (index, mut ms) = (group.propose(1, "a").unwrap(), 0);
    while group.raft(1).commit() < index {
        assert!(ms < 2000, "the entry never commits");
        group.advance_ms(1);
        ms += 1;
    }
    assert!(!has_lease(group, 3) || group.raft(3).last_index() >= index);
    ms
}

#[test]
fn slow_disk_of_a_holder_delays_nobody() {
    let mut group = with_holder(3);
    group.replicas.get_mut(&3).unwrap().slow_disk = true;
    group.advance_ms(5000);
    assert_eq!(write_ms(&mut group), 0);
    assert!(has_lease(&mut group, 3));
}

#[test]
fn failed_holder_delays_writes_once() {
    for cut in [&[(1, 3)][..], &[(3, 1)], &[(1, 3), (3, 1)]] {
        let mut group = with_holder(3);
        group.cut.extend(cut);
        assert!((270..400).contains(&write_ms(&mut group)), "{cut:?}");
        // It returns again and again, but never for long.
        for _ in 0..20 {
            group.heal();
            group.advance_ms(100);
            group.raft(3).want_follower_lease(true);
            group.advance_ms(900);
            group.cut.extend(cut);
            assert_eq!(write_ms(&mut group), 0, "{cut:?}");
            group.advance_ms(200);
        }
        group.heal();
        group.advance_ms(2500);
        assert!(has_lease(&mut group, 3), "{cut:?}");
    }
}

/// Stops replicas 40 times. Returns the number of stalls that began while replica 3 had a lease.
fn stalls_with_a_lease(
    stopped: &[u64],
    (stall_ms, period_ms): (u64, u64),
    writes_at: fn(u64) -> bool,
) -> usize {
    let mut group = with_holder(3);
    let stall = |_: &u64| {
        let had_lease = has_lease(&mut group, 3);
        group.stopped.extend(stopped);
        for ms in 0..period_ms {
            if ms == stall_ms {
                group.stopped.clear();
            }
            if writes_at(ms) {
                group.propose(1, "a").unwrap();
            }
            group.advance_ms(1);
        }
        had_lease
    };
    (0..40).filter(stall).count()
}

#[test]
fn holder_that_stalls_repeatedly_loses_its_lease() {
    for (stalls, limit) in [((50, 500), 2), ((20, 100), 5), ((70, 2500), 3)] {
        let count = stalls_with_a_lease(&[3], stalls, |ms| ms % 5 == 0);
        assert!(count <= limit, "{stalls:?}: {count}");
    }
    // During the stalls, the client waits for another group. Heartbeats meet only parts of some stalls.
    assert!(stalls_with_a_lease(&[3], (50, 500), |ms| ms == 200) <= 16);
}

#[test]
fn stalls_that_cost_writes_little_cost_no_lease() {
    assert_eq!(stalls_with_a_lease(&[3], (50, 500), |_| false), 40, "no writes");
    assert_eq!(stalls_with_a_lease(&[2, 3], (50, 500), |ms| ms % 5 == 0), 40, "all followers");
    assert_eq!(stalls_with_a_lease(&[3], (20, 2500), |ms| ms % 50 == 0), 40, "rare");
}

#[test]
fn holder_that_gives_its_lease_back_delays_nobody() {
    let mut group = with_holder(3);
    group.raft(3).want_follower_lease(false);
    group.settle();
    group.isolate(3);
    assert_eq!(write_ms(&mut group), 0);
}

#[test]
fn leader_and_holder_without_a_majority_cannot_renew() {
    let mut group = with_holder(5);
    group.raft(1).set_grace_period(Duration::from_secs(3));
    [2, 4, 5].into_iter().for_each(|id| group.isolate(id));
    group.advance_ms(285);
    assert!(group.raft(1).is_leader() && !has_lease(&mut group, 3));
}

#[test]
fn handover_waits_for_the_lease_of_an_unreachable_holder() {
    for is_removal in [false, true] {
        let mut group = with_holder(5);
        group.isolate(3);
        let now = group.now;
        match is_removal {
            true => drop(group.raft(1).propose_membership(voters(&[2, 4, 5]), now).unwrap()),
            false => group.raft(1).transfer(NodeId(2), now).unwrap(),
        }
        while has_lease(&mut group, 3) {
            group.advance_ms(1);
            assert_eq!(group.leaders(), [1]);
        }
        group.advance_ms(30);
        assert!(matches!(group.leaders()[..], [2 | 4 | 5]));
    }
}

#[test]
fn deposed_leader_does_not_vote_while_its_grants_last() {
    for (planted, after_ms, votes) in
        [(None, 0, false), (None, 285, true), (Some(Bug::DeposedLeaderVotes.id()), 0, true)]
    {
        let mut group = with_holder(3);
        group.raft(1).options.planted = planted;
        group.isolate(3);
        let (now, last_index) = (group.now, group.raft(1).last_index());
        group.raft(1).resign(now);
        group.advance_ms(after_ms);
        group.deliver(2, 1, Message::Vote { term: 9, last_index, last_term: 1, transfer: false });
        assert_eq!(group.raft(1).term() == 9, votes);
    }
}

#[test]
fn restarted_holder_needs_the_entries_that_it_had_received() {
    for planted in [None, Some(Bug::ReceiptSurvivesRestart.id())] {
        let mut group = with_holder(3);
        group.raft(1).options.planted = planted;
        group.replicas.get_mut(&3).unwrap().slow_disk = true;
        let index = group.propose(1, "a").unwrap();
        group.replicas.get_mut(&3).unwrap().log.remove(&index);
        group.restart(3);
        group.deliver(1, 3, Message::Commit { term: 1, commit: 0 });
        group.raft(3).want_follower_lease(true);
        group.settle();
        assert_eq!(has_lease(&mut group, 3), planted.is_some());
    }
}

#[test]
fn distant_forwarder_commits_once_it_and_the_leader_have_synced() {
    for slow in [1, 2] {
        let mut group = Group::with_leases(3);
        let row = [2, 3].map(|id| (NodeId(id), Duration::from_millis(60)));
        group.raft(1).set_distances(&Distances([(NodeId(1), row.into())].into()).into());
        group.cut.extend([(2, 1), (3, 1)]);
        group.replicas.get_mut(&slow).unwrap().slow_disk = true;
        let index = group.propose(1, "a").unwrap();
        group.raft(1).on_forwarded_write(NodeId(2), index);
        group.settle();
        assert!(group.applied(2).is_empty());
        group.replicas.get_mut(&slow).unwrap().slow_disk = false;
        group.read(1, 7);
        group.read(1, 8);
        assert_eq!((group.applied(2), group.raft(1).commit()), (vec!["a".to_owned()], index - 1));
        assert_eq!(group.replicas[&1].reads.last(), Some(&(8, Ok(index))));
    }
}
