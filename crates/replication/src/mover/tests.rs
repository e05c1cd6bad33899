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
    for (node, member) in catalogue.replica_sets.values_mut().flat_map(|set| &mut set.members) {
        member.origin = node.0;
    }
    let (placement, active) = (catalogue.placement(), catalogue.keyspace_moves.active.as_ref().unwrap());
    let cluster =
        Cluster { node: NodeId(1), catalogue: &catalogue, placement: &placement, is_alive: &|_| true };
    let mut attempt = Attempt::new(cluster.layout(active, false).unwrap(), 1, planted, Time::default());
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
