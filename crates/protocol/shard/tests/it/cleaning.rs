//! The deferred cleaning of the keys that a move has left in their former groups.

use consort_cluster::catalogue::{Catalogue, Change, Member, MemberState, MoveChange, MoveOrder, Settings};
use consort_cluster::model::policy::{Policy, RaftGroups};
use consort_types::NodeId;

fn policy() -> Policy {
    Policy::RaftGroups { number: 0, options: RaftGroups { groups: 1, replicas: 0 } }
}

fn step(catalogue: Catalogue, change: MoveChange) -> Catalogue {
    Change::KeyspaceMove(Box::new(change)).apply(&catalogue).unwrap().0
}

fn adopt(catalogue: Catalogue, prefix: &'static str, end: MoveChange) -> Catalogue {
    let order = MoveOrder { prefix: prefix.into(), policy: Some(policy()), ..MoveOrder::default() };
    let switch = MoveChange::Switch(Default::default());
    [MoveChange::Order(order), MoveChange::Pause, switch, end].into_iter().fold(catalogue, step)
}

#[test]
fn deferred_cleaning_covers_the_keyspaces_that_were_nested_since() {
    let member = Member {
        name: "n1".into(),
        client: "n1:7000".into(),
        peer: "n1:17000".into(),
        zone: String::new(),
        weight: 1,
        state: MemberState::Active,
        format: 1,
    };
    let settings = Settings { replication_factor: 1, ..Settings::default() };
    let mut catalogue = Catalogue::genesis([(NodeId(1), member)].into(), 1, settings);
    catalogue = adopt(catalogue, "v:", MoveChange::Defer);
    catalogue = adopt(catalogue, "v:adopted:", MoveChange::Finish);
    for (prefix, policy) in [("v:created:", policy()), ("v:back:", Policy::Raft), ("w:", policy())] {
        let create = Change::CreateKeyspace { prefix: prefix.into(), policy, read: None, regions: None };
        catalogue = create.apply(&catalogue).unwrap().0;
    }
    let mut left = vec!["v:1", "v:adopted:1", "v:created:1", "v:back:1", "w:1"];
    while !catalogue.keyspace_moves.deferred.is_empty() {
        catalogue = step(catalogue, MoveChange::CleanAgain(0));
        if let Some(moving) = catalogue.placement().moving {
            assert_eq!(moving.hidden_keyspace(), 0);
            left.retain(|key| !moving.scope.contains(key.as_bytes()));
            catalogue = step(catalogue, MoveChange::Finish);
        }
    }
    assert_eq!(left, ["v:back:1", "w:1"]);
}
