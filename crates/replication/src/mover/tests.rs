//! Drives the mover against replicas that answer at once.

use super::*;
use crate::catalogue::{Member, MemberState, MoveOrder, Settings};
use crate::model::keyspace_move::{MoveBatch, MoveVerb};
use crate::model::policy::Policy;
use crate::model::replica_set::{Conflict, Leaderless, Level};
use crate::model::request::Admin;

/// A cluster that has begun to move a sloppy `leaderless` keyspace to `raft`.
fn moving_from_sloppy() -> Catalogue {
    let member = |id: u64| {
        let ((client, peer, zone), state) = (Default::default(), MemberState::Active);
        (NodeId(id), Member { name: format!("n{id}"), client, peer, zone, weight: 1, state, format: id })
    };
    let settings = Settings { replication_factor: 3, ..Settings::default() };
    let (read, write, conflict) = (Level::Quorum, Level::Quorum, Conflict::Lww);
    let options = Leaderless { replicas: 0, read, write, conflict, sloppy: true, groups: 0 };
    let order = MoveOrder { prefix: "k:".into(), policy: Some(Policy::Raft), ..MoveOrder::default() };
    let changes = Change::Sequence(vec![
        Change::CreateKeyspace {
            prefix: "k:".into(),
            policy: Policy::Leaderless { number: 0, options },
            read: None,
            regions: None,
        },
        Change::KeyspaceMove(Box::new(MoveChange::Order(order))),
    ]);
    changes.apply(&Catalogue::genesis((1..=4).map(member).collect(), 1, settings)).unwrap().0
}

/// Whether the move begins to switch while `holder` keeps a hint.
fn pauses(holder: Option<NodeId>, planted: Option<Bug>) -> bool {
    let mut catalogue = moving_from_sloppy();
    for (node, member) in catalogue.groups.all_merged_mut().flat_map(|(_, set)| &mut set.members) {
        member.origin = node.0;
    }
    let (placement, active) = (catalogue.placement(), catalogue.keyspace_moves.active.as_ref().unwrap());
    let cluster =
        Cluster { node: NodeId(1), catalogue: &catalogue, placement: &placement, is_alive: &|_| true };
    let mut attempt =
        Attempt::new(&cluster, cluster.layout(active, false).unwrap(), 1, planted, Time::default());
    (0..20).map(|seconds| Time::default() + Duration::from_secs(seconds)).any(|now| {
        for (ticket, _, call) in attempt.round.take_due(now) {
            let Call::Admin(Admin::Move(request)) = call else { panic!("{call:?}") };
            let reply = match request.verb {
                MoveVerb::AwaitHints if request.node == holder => MoveReply::NotYet,
                MoveVerb::Read { .. } => {
                    MoveReply::Batch(MoveBatch { is_current: true, ..MoveBatch::default() })
                }
                _ => MoveReply::Done,
            };
            attempt.round.handle_reply(ticket, &reply.to_reply(), now);
        }
        attempt.advance(&cluster, active, now) == Some(MoveChange::Pause)
    })
}

#[test]
fn a_hint_on_any_node_holds_the_switch_back() {
    assert!(pauses(None, None));
    for holder in (1..=4).map(NodeId) {
        assert!(!pauses(Some(holder), None));
        assert!(pauses(Some(holder), Some(Bug::MoveIgnoresHints)));
    }
}

/// The change that ends a wait of `seconds`, while only the nodes in `live` answer.
fn after_waiting(
    stalls: &mut Stalls,
    catalogue: &Catalogue,
    live: &[u64],
    seconds: u64,
) -> Option<MoveChange> {
    let (placement, active) = (catalogue.placement(), catalogue.keyspace_moves.active.as_ref().unwrap());
    let is_alive = |node: NodeId| live.contains(&node.0);
    let cluster = Cluster { node: NodeId(1), catalogue, placement: &placement, is_alive: &is_alive };
    stalls.end_wait();
    assert_eq!(stalls.on_wait(&cluster, active, Time::default()), None);
    stalls.on_wait(&cluster, active, Time::default() + Duration::from_secs(seconds))
}

fn apply(catalogue: &Catalogue, change: MoveChange) -> Catalogue {
    Change::KeyspaceMove(Box::new(change)).apply(catalogue).unwrap().0
}

#[test]
fn waiting_moves_take_one_turn_each_and_roll_back_without_a_majority() {
    let first = moving_from_sloppy();
    let policy = Some(first.keyspaces[&b"k:"[..]].policy.clone());
    let second = MoveOrder { prefix: "other:".into(), policy, ..MoveOrder::default() };
    let mut catalogue = apply(&first, MoveChange::Order(second.clone()));
    let stalls = &mut Stalls::default();
    assert_eq!(after_waiting(stalls, &catalogue, &[1], 9), None);
    assert_eq!(after_waiting(stalls, &catalogue, &[1], 10), Some(MoveChange::Yield(second.clone())));
    catalogue = apply(&apply(&catalogue, MoveChange::Yield(second)), MoveChange::Finish);
    assert_eq!(catalogue.keyspace_moves.queue[0].prefix, "k:");
    assert_eq!(after_waiting(stalls, &catalogue, &[1], 59), None);
    assert!(matches!(after_waiting(stalls, &catalogue, &[1], 60), Some(MoveChange::Fail(_))));
    assert!(matches!(after_waiting(stalls, &catalogue, &[1, 2, 3, 4], 10), Some(MoveChange::Yield(_))));
}

#[test]
fn deferred_cleaning_spares_groups_that_own_the_keys_again() {
    let catalogue = moving_from_sloppy();
    let active = catalogue.keyspace_moves.active.clone().unwrap();
    for (keyspace, is_cleaned) in [(active.target, true), (active.source, false)] {
        let mut cleaning = catalogue.clone();
        cleaning.keyspace_moves.active =
            Some(KeyspaceMove { stage: Stage::Cleaning { keyspace }, ..active.clone() });
        let deferred = apply(&cleaning, MoveChange::Defer);
        assert!(
            deferred.keyspace_moves.active.is_none()
                && deferred.keyspace_moves.check_unrelated(b"k:").is_err()
        );
        let moves = apply(&deferred, MoveChange::CleanAgain(0)).keyspace_moves;
        assert_eq!((moves.active.is_some(), moves.deferred.len()), (is_cleaned, 0));
    }
}
