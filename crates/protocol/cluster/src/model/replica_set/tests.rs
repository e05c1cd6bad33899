//! Tests of replica ids, membership changes and quorum sizes.

use super::*;

#[test]
fn replica_id_is_assigned_once() {
    let (one, other) = (NodeId(7), NodeId(9));
    let mut replica_set = ReplicaSet::founding(&[one, other], Counters::Sum);
    replica_set.claim(one, 100);
    replica_set.claim(other, 200);
    assert_eq!(replica_set.origins().collect::<Vec<_>>(), [(one, 1), (other, 2)]);
    replica_set.claim(one, 100);
    assert_eq!(replica_set.members[&one].origin, 1, "a repeated claim keeps the id");
    replica_set.claim(one, 101);
    assert_eq!(replica_set.members[&one].origin, 3, "its disk was lost");
    replica_set.claim(NodeId(8), 300);
    assert_eq!(replica_set.members.len(), 2, "a non-member gets no replica id");
}

#[test]
fn a_majority_stays_active() {
    let nodes = [NodeId(1), NodeId(2), NodeId(3), NodeId(4), NodeId(5)];
    let mut replica_set = ReplicaSet::founding(&nodes, Counters::Sum);
    replica_set.exclude(nodes[0]);
    assert!(!replica_set.members[&nodes[0]].excluded, "no other member has a replica id yet");
    nodes.iter().for_each(|node| replica_set.claim(*node, node.0));
    nodes.iter().for_each(|node| replica_set.exclude(*node));
    let excluded =
        |replica_set: &ReplicaSet| replica_set.members.values().filter(|member| member.excluded).count();
    assert_eq!(excluded(&replica_set), 2);
    replica_set.reactivate(nodes[0]);
    assert_eq!(excluded(&replica_set), 1);
    replica_set.claim(nodes[1], 77);
    assert_eq!(excluded(&replica_set), 0, "a replica with a new id is not excluded");
}

#[test]
fn replica_leaves_once_it_is_replaced() {
    let (one, other, next) = (NodeId(7), NodeId(9), NodeId(11));
    let mut replica_set = ReplicaSet::founding(&[one], Counters::Sum);
    replica_set.claim(one, 100);
    replica_set.set_wanted(&[other]);
    assert!(!replica_set.members[&one].leaving, "no other member has a replica id yet");
    replica_set.claim(other, 200);
    replica_set.set_wanted(&[other]);
    assert!(replica_set.members[&one].leaving);
    replica_set.set_wanted(&[other, next]);
    replica_set.set_wanted(&[one, other]);
    assert!(!replica_set.members[&one].leaving, "it is wanted again");
    assert!(!replica_set.members.contains_key(&next), "it never had a replica id");
}

const QUORUMS: Leaderless = Leaderless {
    replicas: 3,
    read: Level::Quorum,
    write: Level::Quorum,
    conflict: Conflict::Lww,
    sloppy: false,
    groups: 0,
};

fn leaderless_group() -> ([NodeId; 4], ReplicaSet) {
    let nodes = [NodeId(1), NodeId(2), NodeId(3), NodeId(4)];
    let mut replica_set = ReplicaSet::founding_leaderless(&nodes[..3], (0, 99), QUORUMS);
    nodes[..3].iter().for_each(|node| replica_set.claim(*node, node.0));
    nodes[..3].iter().for_each(|node| replica_set.join(*node));
    (nodes, replica_set)
}

#[test]
fn new_quorums_apply_once_all_replicas_have_settled() {
    let (_, mut replica_set) = leaderless_group();
    let levels = |replica_set: &ReplicaSet| {
        let options = replica_set.effective_options().expect("it is leaderless");
        [options.read, options.write].map(|level| replica_set.needed(level))
    };
    let write_all = Leaderless { read: Level::Count(1), write: Level::All, ..QUORUMS };
    let read_all = Leaderless { read: Level::All, write: Level::Count(1), ..QUORUMS };
    let version = replica_set.version;
    replica_set.alter(write_all);
    assert_eq!((levels(&replica_set), replica_set.unsettled_version), ([2, 3], version + 1));
    assert_eq!(
        replica_set.needed(replica_set.covering_quorum()),
        2,
        "earlier writes are held by two replicas"
    );
    replica_set.alter(read_all);
    assert_eq!(
        (levels(&replica_set), replica_set.former_quorums.len()),
        ([3, 3], 2),
        "a replica may use any of them"
    );
    assert_eq!(replica_set.needed(replica_set.covering_quorum()), 3);
    replica_set.alter(read_all);
    assert_eq!(replica_set.former_quorums.len(), 2, "the options did not change");
    replica_set.settle();
    assert_eq!((levels(&replica_set), replica_set.unsettled_version), ([3, 1], 0));
    let by_zone = Leaderless { read: Level::LocalQuorum, write: Level::LocalQuorum, ..QUORUMS };
    replica_set.alter(by_zone);
    assert_eq!(replica_set.effective_options(), Some(by_zone), "a local quorum takes effect at once");
    assert_eq!(replica_set.covering_quorum(), Level::All);
}

/// An acknowledged write may be on only one replica, plus fallback nodes.
#[test]
fn disabling_sloppy_quorum_waits_for_hints() {
    let (_, mut replica_set) = leaderless_group();
    let sloppy = Leaderless { sloppy: true, ..QUORUMS };
    replica_set.alter(sloppy);
    assert!(
        !replica_set.awaits_hints() && replica_set.unsettled_version == 0,
        "a weaker guarantee takes effect at once"
    );
    replica_set.alter(QUORUMS);
    assert!(replica_set.awaits_hints() && replica_set.unsettled_version == replica_set.version);
    assert_eq!(replica_set.effective_options(), Some(QUORUMS), "requests still need only a quorum");
    assert_eq!(
        replica_set.needed(replica_set.covering_quorum()),
        3,
        "seeing every acknowledged write needs all replicas"
    );
    replica_set.alter(sloppy);
    assert!(!replica_set.awaits_hints());
    replica_set.alter(QUORUMS);
    replica_set.settle();
    assert!(!replica_set.awaits_hints() && replica_set.former_quorums.is_empty());
}

/// Two of five leave, and two of the rest are excluded (seed 71325 of `--focus leaderless`). Data held by
/// only one remaining replica could be missed by the others.
#[test]
fn leaving_replica_waits_until_enough_others_hold_its_data() {
    let nodes = [1, 2, 3, 4, 5].map(NodeId);
    let needed_to_leave = |read, write| {
        let mut replica_set =
            ReplicaSet::founding_leaderless(&nodes, (0, 99), Leaderless { read, write, ..QUORUMS });
        nodes.iter().for_each(|node| replica_set.claim(*node, node.0));
        nodes.iter().for_each(|node| replica_set.join(*node));
        replica_set.set_wanted(&nodes[2..]);
        replica_set.resize(3);
        replica_set.exclude(nodes[3]);
        assert!(replica_set.members[&nodes[3]].excluded);
        assert_eq!(replica_set.staying(nodes[0]).collect::<Vec<_>>(), nodes[2..]);
        replica_set.needed_to_leave(nodes[0])
    };
    assert_eq!(needed_to_leave(Level::Quorum, Level::Quorum), Some(2));
    assert_eq!(needed_to_leave(Level::Count(1), Level::All), Some(3));
    assert_eq!(needed_to_leave(Level::All, Level::Count(1)), Some(1));
    assert_eq!(
        needed_to_leave(Level::LocalQuorum, Level::Quorum),
        Some(3),
        "a read may consult any single replica of a zone"
    );
    assert_eq!(ReplicaSet::founding(&nodes, Counters::Sum).needed_to_leave(nodes[0]), None);
}

/// One replica still assumes three copies and does not know of the two that have joined since (seed 70401
/// of `--focus leaderless`).
#[test]
fn quorums_intersect_those_of_a_lower_replica_count() {
    let nodes = [1, 2, 3, 4, 5].map(NodeId);
    for (read, write) in
        [(Level::Count(1), Level::All), (Level::All, Level::Count(1)), (Level::Quorum, Level::Quorum)]
    {
        let (_, mut replica_set) = leaderless_group();
        replica_set.leaderless = Some(Leaderless { read, write, ..QUORUMS });
        replica_set.set_wanted(&nodes);
        replica_set.claim(nodes[3], 44);
        replica_set.join(nodes[3]);
        replica_set.resize(5);
        replica_set.version += 1;
        replica_set.claim(nodes[4], 55);
        let joins_from = replica_set.needed_to_join(nodes[4]);
        assert!(
            joins_from + write.required(3) > 4,
            "{read:?} {write:?}: it must hold what three replicas acknowledged"
        );
        replica_set.join(nodes[4]);
        assert_eq!((replica_set.copies, replica_set.former_copies, replica_set.counted().count()), (4, 3, 5));
        let options = replica_set.effective_options().expect("it is leaderless");
        let [consulted, held_by] = [options.read, options.write].map(|level| replica_set.needed(level));
        assert!(
            consulted + write.required(3) > 5 && held_by + read.required(3) > 5,
            "{read:?} {write:?}: {consulted} {held_by}"
        );
        assert!(
            consulted + held_by > 5 && consulted <= 5 && held_by <= 5,
            "{read:?} {write:?}: {consulted} {held_by}"
        );
        assert!(replica_set.needed(replica_set.covering_quorum()) + write.required(3) > 5);
        replica_set.settle();
        let options = replica_set.effective_options().expect("it is leaderless");
        assert_eq!([options.read, options.write], [read, write]);
    }
}

#[test]
fn quorums_intersect_during_a_replacement() {
    let (nodes, mut replica_set) = leaderless_group();
    let needed = |replica_set: &ReplicaSet| {
        [Level::Count(1), Level::Quorum, Level::All].map(|level| replica_set.needed(level))
    };
    assert_eq!(needed(&replica_set), [1, 2, 3]);
    let wanted = [nodes[0], nodes[1], nodes[3]];
    replica_set.set_wanted(&wanted);
    replica_set.claim(nodes[3], 44);
    replica_set.set_wanted(&wanted);
    assert_eq!(needed(&replica_set), [1, 2, 3], "a replica that has not caught up does not count");
    assert!(!replica_set.members[&nodes[2]].leaving, "and no replica leaves for it");
    replica_set.join(nodes[3]);
    replica_set.set_wanted(&wanted);
    replica_set.resize(3);
    assert!(replica_set.members[&nodes[2]].leaving);
    assert_eq!(needed(&replica_set), [2, 3, 4], "quorums of four intersect each other and those of three");
    replica_set.members.remove(&nodes[2]);
    assert_eq!(needed(&replica_set), [1, 2, 3]);
    // A replica that lost its disk counts again once it has caught up.
    replica_set.claim(nodes[0], 55);
    assert_eq!(replica_set.counted().count(), 2);
    assert_eq!(needed(&replica_set), [1, 2, 3]);
}

#[test]
fn replica_count_follows_joins_and_departures() {
    let (nodes, mut replica_set) = leaderless_group();
    replica_set.resize(4);
    assert_eq!(replica_set.copies, 3, "there are only three");
    replica_set.set_wanted(&nodes);
    replica_set.claim(nodes[3], 4);
    replica_set.join(nodes[3]);
    assert_eq!(replica_set.needed(Level::Quorum), 3);
    replica_set.resize(4);
    assert_eq!((replica_set.copies, replica_set.needed(Level::Quorum)), (4, 3));
    assert_eq!(replica_set.unsettled_version, replica_set.version + 1);
    let fifth = NodeId(5);
    replica_set.set_wanted(&[&nodes[..], &[fifth]].concat());
    replica_set.claim(fifth, 5);
    assert_eq!(replica_set.needed_to_join(fifth), 3, "a replica that assumes three may acknowledge with two");
    replica_set.join(fifth);
    replica_set.resize(5);
    assert_eq!(
        (replica_set.copies, replica_set.needed(Level::Quorum)),
        (4, 4),
        "some replicas may still assume three"
    );
    replica_set.unsettled_version = 0;
    replica_set.resize(5);
    assert_eq!((replica_set.copies, replica_set.needed(Level::Quorum)), (5, 3));
    replica_set.unsettled_version = 0;
    replica_set.members.remove(&fifth);
    replica_set.resize(4);
    assert_eq!((replica_set.copies, replica_set.unsettled_version), (4, 0));
    replica_set.resize(3);
    assert_eq!(replica_set.copies, 4, "there are still four");
    replica_set.members.remove(&nodes[0]);
    assert_eq!(replica_set.needed(Level::Quorum), 3);
    replica_set.resize(3);
    assert_eq!((replica_set.copies, replica_set.needed(Level::Quorum)), (3, 2));
    replica_set.members.remove(&nodes[1]);
    replica_set.resize(3);
    assert_eq!(replica_set.copies, 3, "one is lost, but the target stays three");
}

#[test]
fn joining_replica_gets_all_acknowledged_writes() {
    let (nodes, mut replica_set) = leaderless_group();
    let needed = |replica_set: &ReplicaSet, node: usize| replica_set.needed_to_join(nodes[node]);
    replica_set.set_wanted(&[nodes[0], nodes[1], nodes[3]]);
    replica_set.claim(nodes[3], 44);
    assert_eq!(needed(&replica_set, 3), 2, "two of three hold each write, and one may be dead");
    replica_set.members.remove(&nodes[2]);
    assert_eq!(needed(&replica_set, 3), 2, "one replica is gone with its data");
    replica_set.join(nodes[3]);
    replica_set.claim(nodes[0], 55);
    assert_eq!(needed(&replica_set, 0), 2, "this node's data is lost");
    replica_set.members.remove(&nodes[1]);
    assert_eq!(needed(&replica_set, 0), 1, "there is only one");
    let (_, mut eventual) = leaderless_group();
    eventual.leaderless = Some(Leaderless { read: Level::Count(1), ..QUORUMS });
    eventual.claim(nodes[0], 55);
    assert_eq!(eventual.needed_to_join(nodes[0]), 1, "the quorums are not strict");
}

#[test]
fn levels_parse_and_count() {
    for (word, level, of_three) in [
        ("2", Level::Count(2), 2),
        ("one", Level::Count(1), 1),
        ("Quorum", Level::Quorum, 2),
        ("ALL", Level::All, 3),
        ("local-quorum", Level::LocalQuorum, 2),
    ] {
        assert_eq!(Level::parse(word.as_bytes()), Some(level));
        assert_eq!(Level::parse(level.name().as_bytes()), Some(level));
        assert_eq!(Level::from_rank(level.rank()), level);
        assert_eq!(level.required(3), of_three);
    }
    for word in ["0", "-1", "", "two", "4294967296"] {
        assert_eq!(Level::parse(word.as_bytes()), None, "{word}");
    }
    let strict = |read, write| Leaderless { read, write, ..QUORUMS }.is_strict(3);
    assert_eq!(strict(Level::Quorum, Level::Quorum), Some(true));
    assert_eq!(strict(Level::Count(1), Level::Quorum), Some(false));
    assert_eq!(strict(Level::Count(1), Level::All), Some(true));
    assert_eq!(strict(Level::LocalQuorum, Level::All), None);
}

#[test]
fn last_founder_joins_while_another_is_down() {
    let (nodes, mut replica_set) = leaderless_group();
    replica_set.members.get_mut(&nodes[1]).expect("it is a member").joined = false;
    assert_eq!(replica_set.needed_to_join(nodes[1]), 1, "both others hold each write");
}
