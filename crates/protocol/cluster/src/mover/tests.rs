//! Drives the mover against replicas that answer at once.

use super::*;
use crate::catalogue::{Member, MemberState, MoveOrder, Settings};
use crate::model::keyspace_move::{MoveBatch, MoveVerb};
use crate::model::policy::{Policy, RaftGroups};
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
    let mut attempt = Attempt::new(
        &cluster,
        cluster.layout(active, false).unwrap(),
        1,
        planted.map(Bug::id),
        Time::default(),
    );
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

#[test]
fn move_for_an_automatic_split_is_rolled_back_unless_it_has_switched() {
    let next = |catalogue: &Catalogue| {
        let placement = &catalogue.placement();
        let cluster = Cluster { node: NodeId(1), catalogue, placement, is_alive: &|_| true };
        let active = catalogue.keyspace_moves.active.as_ref().unwrap();
        apply(catalogue, Mover::new(NodeId(1), 1).decide(&cluster, active, Time::default()).unwrap())
    };
    let order = |prefix: &'static str, policy| {
        MoveChange::Order(MoveOrder { prefix: prefix.into(), policy, ..MoveOrder::default() })
    };
    let policy = Policy::RaftGroups { number: 0, options: RaftGroups { groups: 1, replicas: 0 } };
    let idle = Catalogue { keyspace_moves: Default::default(), ..moving_from_sloppy() };
    let mut copying = apply(&idle, order("job:", Some(policy)));
    let target = copying.keyspace_moves.active.as_ref().unwrap().target;
    copying.gathered.insert(target);
    let switching = apply(&copying, MoveChange::Pause);
    for after in [&copying, &switching].map(next) {
        assert!(after.keyspace_moves.active.is_none() && after.has_no_groups(target));
        assert_eq!(after.keyspaces, idle.keyspaces);
    }

    let made = apply(&next(&apply(&switching, MoveChange::Switch(Default::default()))), MoveChange::Finish);
    assert!(made.is_made_by_growth(b"job:") && !made.is_made_by_growth(b"k:"));
    let create = |prefix: &'static str| {
        Change::CreateKeyspace { prefix: prefix.into(), policy: Policy::Raft, read: None, regions: None }
            .apply(&made)
    };
    assert!(create("job:").unwrap_err().0.contains("automatic split"));
    // An operator's moves out of such a keyspace and into it go on.
    for prefix in ["job:", "job:old:"] {
        let moves = next(&apply(&create("job:old:").unwrap().0, order(prefix, None))).keyspace_moves;
        assert!(moves.order_of(prefix.as_bytes()).is_some(), "{prefix}");
    }
}
