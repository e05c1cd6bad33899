//! Tests of membership changes and quiescence.

use super::group::{Group, ids, voters};
use crate::*;

fn change(group: &mut Group, at: u64, target: Membership) -> Result<u64, ProposeRefused> {
    let now = group.now;
    let index = group.raft(at).propose_membership(target, now);
    group.settle();
    index
}

#[test]
fn learner_receives_the_log_but_does_not_count() {
    let mut group = Group::led_by_1(3);
    group.propose(1, "a").expect("it leads");
    group.add(4, Membership::default());
    let with_learner = Membership { learners: ids(&[4]), ..voters(&[1, 2, 3]) };
    change(&mut group, 1, with_learner.clone()).expect("it leads");
    assert_eq!(group.applied(4), ["a"]);
    assert_eq!(group.raft(4).membership(), &with_learner);
    assert_eq!(group.raft(4).role(), consort_types::Role::Learner);
    group.cut.extend([(2, 1), (3, 1)]);
    group.propose(1, "b").expect("it leads");
    assert_eq!(group.applied(1), ["a"], "the learner's copy does not count");
}

fn with_learners_4_and_5(group: &mut Group) {
    let learners = Membership { learners: ids(&[4, 5]), ..voters(&[1, 2, 3]) };
    change(group, 1, learners).expect("it leads");
}

/// Only the learner's log has the entry that added it, so it receives nothing and never requests votes. It is
/// not a member as of the others' commit index, although that entry comes after their last membership.
#[test]
fn learner_added_by_a_lost_entry_learns_of_its_removal() {
    let mut group = Group::led_by_1(3);
    group.add(4, Membership::default());
    group.propose(1, "a").expect("it leads");
    group.cut.extend([(1, 2), (1, 3)]);
    let with_learner = Membership { learners: ids(&[4]), ..voters(&[1, 2, 3]) };
    change(&mut group, 1, with_learner.clone()).expect("it leads");
    assert_eq!(group.raft(4).membership(), &with_learner);
    group.isolate(1);
    group.advance_ms(2_000);
    let leader = [2, 3].into_iter().find(|&id| group.raft(id).is_leader()).expect("one of them leads");
    for text in ["b", "c", "d"] {
        group.propose(leader, text).expect("it leads");
    }
    group.raft(4).query_removal(&[NodeId(2), NodeId(3)]);
    group.settle();
    assert!(group.raft(4).is_removed() && !group.raft(4).may_be_counted_on());
    assert!(group.raft(leader).is_leader(), "the leader is undisturbed");
    // Once added back, it is a member again.
    change(&mut group, leader, with_learner).expect("it leads");
    group.advance_ms(500);
    assert!(!group.raft(4).is_removed());
}

/// Without a live majority of the new voters, the group could neither finish the change nor continue.
#[test]
fn change_requires_a_live_majority_of_new_voters() {
    let mut group = Group::led_by_1(3);
    group.propose(1, "a").expect("it leads");
    group.isolate(3);
    group.advance_ms(400);
    assert_eq!(change(&mut group, 1, voters(&[1, 3])), Err(ProposeRefused::NotReady));
    assert_eq!(group.raft(1).membership(), &voters(&[1, 2, 3]));
    group.propose(1, "b").expect("two of three suffice");
    assert_eq!(group.applied(2), ["a", "b"]);
    change(&mut group, 1, voters(&[1, 2])).expect("both are up");
    // A member that was up when the group quiesced may be down by now.
    let mut group = Group::led_by_1(3);
    group.advance_ms(10_000);
    assert!(group.raft(1).is_quiesced());
    group.isolate(3);
    assert_eq!(change(&mut group, 1, voters(&[1, 3])), Err(ProposeRefused::NotReady));
    group.heal();
    group.advance_ms(200);
    change(&mut group, 1, voters(&[1, 3])).expect("node 3 replies again");
}

#[test]
fn joint_membership_is_left_automatically() {
    let mut group = Group::led_by_1(3);
    for id in [4, 5] {
        group.add(id, Membership::default());
    }
    with_learners_4_and_5(&mut group);
    change(&mut group, 1, voters(&[1, 4, 5])).expect("it leads");
    assert_eq!(group.raft(1).membership(), &voters(&[1, 4, 5]));
    let joint = Membership { outgoing: ids(&[1, 2, 3]), ..voters(&[1, 4, 5]) };
    let committed: Vec<Membership> =
        group.replicas[&4].memberships.iter().filter(|m| m.2).map(|m| m.1.clone()).skip(1).collect();
    assert_eq!(committed, [joint, voters(&[1, 4, 5])]);
    group.advance_ms(1_000);
    group.isolate(2);
    group.isolate(3);
    group.propose(1, "a").expect("it leads");
    assert_eq!(group.applied(5), ["a"], "the old voters are not needed");
}

#[test]
fn joint_membership_needs_both_majorities() {
    let mut group = Group::led_by_1(3);
    for id in [4, 5] {
        group.add(id, Membership::default());
    }
    with_learners_4_and_5(&mut group);
    group.isolate(4);
    group.isolate(5);
    change(&mut group, 1, voters(&[1, 4, 5])).expect("it leads");
    let before = group.raft(1).commit();
    group.propose(1, "a").expect("it leads");
    assert_eq!(group.raft(1).commit(), before);
    assert!(group.raft(1).membership().is_joint());
    assert_eq!(change(&mut group, 1, voters(&[1, 2])), Err(ProposeRefused::ChangeInProgress));
    group.heal();
    group.advance_ms(100);
    assert!(group.raft(1).commit() > before);
    assert_eq!(group.raft(1).membership(), &voters(&[1, 4, 5]));
}

#[test]
fn invalid_changes_are_refused() {
    let mut group = Group::led_by_1(3);
    let refused = |target: Membership, group: &mut Group| {
        matches!(change(group, 1, target), Err(ProposeRefused::Invalid(_)))
    };
    assert!(refused(voters(&[]), &mut group));
    assert!(refused(voters(&[3, 2, 1, 1]), &mut group), "the membership is unchanged");
    assert!(refused(Membership { learners: ids(&[1]), ..voters(&[1, 2]) }, &mut group));
    assert!(refused(Membership { outgoing: ids(&[1]), ..voters(&[1, 2]) }, &mut group));
    assert_eq!(change(&mut group, 2, voters(&[1])), Err(ProposeRefused::NotLeader(Some(NodeId(1)))));
}

#[test]
fn removed_leader_transfers_leadership_and_stops() {
    let mut group = Group::led_by_1(3);
    change(&mut group, 1, voters(&[2, 3])).expect("it leads");
    assert!(!group.raft(1).is_leader());
    assert_eq!(group.leaders().len(), 1, "another leads at once");
    group.advance_ms(3_000);
    assert_eq!(group.raft(1).wake_at(), Time::NEVER, "it does not campaign");
}

#[test]
fn replica_that_missed_its_removal_is_notified_without_disruption() {
    let mut group = Group::led_by_1(3);
    group.isolate(3);
    change(&mut group, 1, voters(&[1, 2])).expect("it leads");
    group.advance_ms(10_000);
    assert!(group.raft(1).is_quiesced(), "the group quiesces without it");
    let term = group.raft(1).term();
    group.heal();
    group.advance_ms(2_000);
    assert!(group.raft(1).is_quiesced(), "it did not wake the group");
    assert_eq!(group.raft(1).term(), term);
    assert_eq!(group.raft(3).wake_at(), Time::NEVER, "it has learned of its removal");
}

#[test]
fn truncated_membership_is_reverted() {
    let mut group = Group::led_by_1(3);
    group.isolate(1);
    change(&mut group, 1, voters(&[1, 2])).expect("it leads");
    assert!(group.raft(1).membership().is_joint());
    group.advance_ms(1_500);
    group.heal();
    group.advance_ms(1_000);
    assert_eq!(group.raft(1).membership(), &voters(&[1, 2, 3]));
    let meta = group.raft(1).meta_at(1).expect("it is in the log");
    assert_eq!(meta.membership, voters(&[1, 2, 3]));
}

#[test]
fn idle_group_quiesces_and_wakes_on_activity() {
    let mut group = Group::with_leases(3);
    group.propose(1, "a").expect("it leads");
    group.advance_ms(3_000);
    for id in 1..=3 {
        assert!(group.raft(id).is_quiesced(), "{id}");
        assert_eq!(group.raft(id).wake_at(), Time::NEVER);
    }
    group.take_sent();
    group.advance_ms(60_000);
    assert_eq!(group.take_sent(), [], "a quiesced group sends nothing");
    let now = group.now;
    assert!(!group.raft(1).has_lease(now));
    group.propose(1, "b").expect("it still leads");
    assert_eq!(group.applied(3), ["a", "b"]);
    assert!(!group.raft(2).is_quiesced());
    group.advance_ms(3_000);
    group.read(3, 1);
    assert_eq!(group.replicas[&3].reads, [(1, Ok(3))], "a follower's read wakes it, too");
}

#[test]
fn group_does_not_quiesce_while_a_member_lags() {
    let mut group = Group::led_by_1(3);
    group.isolate(3);
    group.propose(1, "a").expect("it leads");
    group.advance_ms(10_000);
    assert!(!group.raft(1).is_quiesced());
    group.heal();
    group.advance_ms(5_000);
    assert!(group.raft(1).is_quiesced() && group.raft(3).is_quiesced());
}

#[test]
fn restarted_follower_finds_its_quiesced_leader() {
    let mut group = Group::led_by_1(3);
    group.propose(1, "a").expect("it leads");
    group.advance_ms(3_000);
    let term = group.raft(1).term();
    group.restart(3);
    group.advance_ms(700);
    assert_eq!(group.raft(3).leader(), Some(NodeId(1)));
    assert_eq!((group.leaders(), group.raft(1).term()), (vec![1], term), "no new leader is elected");
    group.advance_ms(5_000);
    assert!(group.raft(3).is_quiesced());
}

#[test]
fn restarted_learner_finds_its_quiesced_leader() {
    let mut group = Group::led_by_1(3);
    group.add(4, Membership::default());
    change(&mut group, 1, Membership { learners: ids(&[4]), ..voters(&[1, 2, 3]) }).expect("it leads");
    group.advance_ms(5_000);
    assert!(group.raft(4).is_quiesced());
    group.restart(4);
    group.advance_ms(700);
    assert_eq!(group.raft(4).leader(), Some(NodeId(1)));
}

#[test]
fn quiesced_group_replaces_a_suspected_leader() {
    let mut group = Group::led_by_1(3);
    group.advance_ms(5_000);
    assert!(group.raft(2).is_quiesced());
    group.isolate(1);
    let now = group.now;
    group.raft(2).suspect(NodeId(1), now);
    group.raft(3).suspect(NodeId(1), now);
    group.advance_ms(1_000);
    assert!(group.leaders().iter().any(|&leader| leader != 1));
}

#[test]
fn heartbeats_are_aligned_to_the_interval() {
    let mut group = Group::new(3);
    group.advance_ms(17);
    group.elect(1);
    let interval = Options::default().heartbeat_interval.as_nanos() as u64;
    for _ in 0..5 {
        let wake_at = group.raft(1).wake_at();
        assert_eq!(wake_at.0 % interval, 0);
        group.advance_ms(60);
    }
}

#[test]
fn membership_and_hard_state_round_trip_and_reject_invalid_bytes() {
    let membership = Membership { outgoing: ids(&[1, 2]), learners: ids(&[9]), ..voters(&[3, u64::MAX]) };
    assert_eq!(Membership::decode(&membership.encode()), Some(membership.clone()));
    let state = HardState { term: 5, vote: Some(NodeId(3)), commit: 70, ..HardState::default() };
    assert_eq!(HardState::decode(&state.encode()), Some(state));
    assert_eq!(state.encode().as_ref(), [1, 5, 1, 3, 70], "version 1");
    let appointed = HardState { version: 300, ..state };
    assert_eq!(HardState::decode(&appointed.encode()), Some(appointed));
    assert_eq!(appointed.encode()[0], 3, "a separate format version, which older nodes reject");
    let unadmitted = HardState { unadmitted: true, ..state };
    assert_eq!(HardState::decode(&unadmitted.encode()), Some(unadmitted));
    assert_eq!(unadmitted.encode().as_ref(), [2, 5, 1, 3, 70], "version 2");
    let promising = HardState { promise_ms: 2000, ..unadmitted };
    assert_eq!(HardState::decode(&promising.encode()), Some(promising));
    assert_eq!(promising.encode().as_ref(), [5, 208, 15, 2, 5, 1, 3, 70], "version 5");
    assert_eq!(voters(&[1, 300]).encode().as_ref(), [1, 2, 1, 172, 2, 0, 0], "version 1");
    for bytes in [&[][..], &[3, 5, 1, 3, 70], &[1, 5, 1, 3], &[1, 5, 1, 3, 70, 0], &[1, 5, 7, 3, 70]] {
        assert_eq!(HardState::decode(bytes), None, "{bytes:?}");
    }
    let mut random = consort_types::Random::new(1);
    for _ in 0..100_000 {
        let bytes: Vec<u8> = (0..random.below(20)).map(|_| random.draw() as u8).collect();
        let _ = Membership::decode(&bytes);
    }
}
