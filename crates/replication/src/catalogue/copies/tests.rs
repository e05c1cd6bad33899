//! Each action that discards a copy, against each strategy.

use std::time::Duration;

use consort_raft::group::{Acknowledgement, Ask, PrimaryReplica, Wish};

use super::*;
use crate::catalogue::{Member, Report, Settings, Situation, next_change};
use crate::model::replica_set::{Conflict, Counters, Leaderless, Level, MultiPrimary, Replicas};

const GROUP: PartitionId = PartitionId(1 << 16);

fn member(number: u64) -> Member {
    Member {
        name: format!("n{}", number % 10),
        client: String::new(),
        peer: String::new(),
        zone: String::new(),
        weight: 1,
        state: MemberState::Active,
        format: number,
    }
}

fn multi_primary(replicas: u32) -> Policy {
    let (replicas, counters) = (Replicas::Count(replicas), Counters::Sum);
    Policy::MultiPrimary { number: 0, options: MultiPrimary { conflict: Conflict::Lww, replicas, counters } }
}

fn leaderless() -> Policy {
    let (read, write) = (Level::Quorum, Level::Quorum);
    let options = Leaderless { replicas: 0, read, write, conflict: Conflict::Lww, sloppy: false };
    Policy::Leaderless { number: 0, options }
}

fn primary_replica(acknowledgement: Acknowledgement) -> Policy {
    Policy::PrimaryReplica { number: 0, options: PrimaryReplica::new(acknowledgement) }
}

/// A catalogue and its controller. Partitions move at once; groups do what a test asks for.
struct Cluster {
    catalogue: Catalogue,
    down: Vec<NodeId>,
}

impl Cluster {
    /// Nodes from 1 on, three copies, and a keyspace whose copies are all complete.
    fn new(nodes: u64, policy: Policy) -> Cluster {
        let settings = Settings {
            replication_factor: 3,
            replace_after_ms: 0,
            moves_at_once: 1,
            move_bytes_per_second: 0,
        };
        let members = (1..=nodes).map(|number| (NodeId(number), member(number))).collect();
        let mut cluster = Cluster { catalogue: Catalogue::genesis(members, 1, settings), down: Vec::new() };
        cluster.apply(Change::CreateKeyspace { prefix: "k:".into(), policy, read: None });
        for group in cluster.catalogue.primaries.values_mut() {
            for node in group.seats.keys().copied().collect::<Vec<_>>() {
                group.claim(node, node.0);
                group.join(node);
            }
        }
        assert_eq!(cluster.incomplete(), [0; 0]);
        cluster
    }

    fn apply(&mut self, change: Change) {
        self.catalogue = change.apply(&self.catalogue).expect("the change is valid").0;
    }

    /// Node `n` comes back as `10 + n`.
    fn rebuild(&mut self, number: u64) {
        let (node, replaces) = (NodeId(10 + number), Some(NodeId(number)));
        self.apply(Change::Join { node, member: member(10 + number), replaces });
    }

    /// Runs the controller until it has nothing to do.
    fn run(&mut self, asks: &[Ask]) {
        loop {
            let record = &self.catalogue.partitions[0];
            let voters = record.moving_to.clone();
            let reports = [Report { partition: PartitionId(0), index: record.settled_at + 1, voters }];
            let silent_for = |node| Duration::from_secs(if self.down.contains(&node) { 600 } else { 0 });
            let change = next_change(&Situation {
                catalogue: &self.catalogue,
                silent_for: &silent_for,
                has_spoken: &|_| true,
                reports: &reports,
                asks,
                heat: None,
                hot: 0,
            });
            let Some(change) = change else { return };
            self.apply(change);
        }
    }

    fn ask(&mut self, from: u64, wish: Wish) {
        let merged = self.catalogue.primaries.get(&GROUP).map(|group| group.version);
        let version = merged.unwrap_or_else(|| self.catalogue.groups[&GROUP].version);
        self.run(&[Ask { partition: GROUP, version, from: NodeId(from), wish }]);
    }

    fn incomplete(&self) -> Vec<u64> {
        let moves = self.catalogue.pending_moves(&|_| false);
        moves.iter().filter(|of| of.partition == GROUP).flat_map(Move::incomplete).map(|id| id.0).collect()
    }

    fn may_rebuild(&self, number: u64) -> bool {
        self.catalogue.needs_copies_of(NodeId(number), &|node| !self.down.contains(&node)).is_none()
    }

    fn seat(&self, number: u64) -> Option<Seat> {
        self.catalogue.primaries[&GROUP].seats.get(&NodeId(number)).copied()
    }

    fn set_state(&mut self, number: u64, state: MemberState) {
        self.apply(Change::State { node: NodeId(number), state });
        self.run(&[]);
    }
}

#[test]
fn a_rebuilt_merged_replica_is_incomplete_and_blocks_the_next_rebuild_until_it_joins() {
    for policy in [multi_primary(0), leaderless()] {
        let mut cluster = Cluster::new(3, policy);
        assert!(cluster.may_rebuild(1));
        cluster.rebuild(1);
        let steps: [&dyn Fn(&mut Cluster); 3] =
            [&|_| {}, &|cluster| cluster.run(&[]), &|cluster| cluster.ask(11, Wish::Claim(7))];
        for step in steps {
            step(&mut cluster);
            assert_eq!(cluster.incomplete(), [11]);
            assert!(!cluster.may_rebuild(2) && !cluster.may_rebuild(3));
        }
        cluster.ask(11, Wish::Join);
        assert_eq!(cluster.catalogue.pending_moves(&|_| false), []);
        assert!(cluster.may_rebuild(2));
    }
}

#[test]
fn a_replica_that_is_away_is_no_complete_copy() {
    let mut cluster = Cluster::new(3, multi_primary(0));
    cluster.catalogue.primaries.values_mut().for_each(|group| group.eject(NodeId(3)));
    assert_eq!(cluster.incomplete(), [3]);
    assert!(!cluster.may_rebuild(1) && cluster.may_rebuild(3));
}

#[test]
fn five_primaries_allow_a_rebuild_with_one_down_but_not_two_rebuilds_at_once() {
    let mut cluster = Cluster::new(5, multi_primary(5));
    let outside = (1..=5).find(|node| !cluster.catalogue.partitions[0].replicas.contains(&NodeId(*node)));
    let down = outside.expect("two nodes hold no partition");
    let mut others = (1..=5).filter(|node| *node != down);
    let (first, second) = (others.next().unwrap(), others.next().unwrap());
    cluster.down.push(NodeId(down));
    assert!(cluster.may_rebuild(first));
    cluster.down.clear();
    cluster.rebuild(first);
    cluster.run(&[]);
    assert!(!cluster.may_rebuild(second));
}

#[test]
fn a_replica_out_of_sync_is_incomplete() {
    let mut cluster = Cluster::new(3, primary_replica(Acknowledgement::SemiSync(1)));
    let group = &cluster.catalogue.groups[&GROUP];
    let (primary, replica) = (group.primary.0, group.replicas[1].0);
    cluster.rebuild(replica);
    assert_eq!(cluster.incomplete(), [10 + replica]);
    cluster.run(&[]);
    cluster.ask(primary, Wish::Remove(vec![NodeId(replica)]));
    assert_eq!(cluster.incomplete(), [10 + replica], "the partition has moved, the group has not");
    cluster.ask(primary, Wish::Admit(NodeId(10 + replica)));
    assert_eq!(cluster.incomplete(), [0; 0]);
}

/// The rebuild was admitted because those replicas were in sync.
#[test]
fn a_late_request_of_a_rebuilt_primary_takes_no_replica_out_of_sync() {
    let mut cluster = Cluster::new(3, primary_replica(Acknowledgement::Sync));
    let group = cluster.catalogue.groups[&GROUP].clone();
    cluster.rebuild(group.primary.0);
    cluster.ask(group.primary.0, Wish::Remove(group.replicas[1..].to_vec()));
    assert_eq!(cluster.catalogue.groups[&GROUP].in_sync, group.in_sync);
}

/// The move may have ended in the partition's log already.
#[test]
fn the_target_of_a_move_is_needed_where_the_move_may_have_ended() {
    let mut cluster = Cluster::new(5, Policy::Raft);
    let record = &mut cluster.catalogue.partitions[0];
    (record.replicas, record.moving_to) = (vec![NodeId(1)], vec![NodeId(4)]);
    assert!(!cluster.may_rebuild(4) && !cluster.may_rebuild(1) && cluster.may_rebuild(5));
    let record = &mut cluster.catalogue.partitions[0];
    (record.replicas, record.moving_to) = ([1, 2, 3].map(NodeId).into(), [1, 2, 4].map(NodeId).into());
    assert!(cluster.may_rebuild(3) && cluster.may_rebuild(4) && !cluster.may_rebuild(1));
}

#[test]
fn a_primary_leaves_only_after_its_replacement_is_complete() {
    let actions = [
        Change::State { node: NodeId(1), state: MemberState::Draining },
        Change::State { node: NodeId(1), state: MemberState::Leaving },
        Change::State { node: NodeId(1), state: MemberState::Silent },
        Change::Weight { node: NodeId(1), weight: 0 },
    ];
    for action in actions {
        let mut cluster = Cluster::new(4, multi_primary(0));
        if matches!(action, Change::State { state: MemberState::Silent, .. }) {
            cluster.down.push(NodeId(1));
        }
        cluster.apply(action);
        assert_eq!(cluster.incomplete(), [4]);
        cluster.run(&[]);
        cluster.ask(4, Wish::Claim(7));
        cluster.ask(1, Wish::Leave);
        assert!(cluster.seat(1).is_some_and(|seat| !seat.leaving));
        cluster.ask(4, Wish::Join);
        let is_listed = !cluster.catalogue.pending_moves(&|_| false).is_empty();
        assert_eq!(is_listed, cluster.down.is_empty(), "a live node is waited for until it has left");
        cluster.ask(1, Wish::Leave);
        assert_eq!(cluster.seat(1), None);
    }
}

#[test]
fn fewer_replicas_wait_until_those_that_stay_are_complete() {
    let mut cluster = Cluster::new(3, multi_primary(0));
    cluster.ask(1, Wish::Claim(99));
    cluster.apply(Change::AlterKeyspace { prefix: "k:".into(), policy: multi_primary(1), read: None });
    cluster.run(&[]);
    assert!(cluster.seat(2).is_some_and(|seat| !seat.leaving));
    cluster.ask(1, Wish::Join);
    assert!(cluster.seat(2).is_some_and(|seat| seat.leaving));
}

/// It asked to leave because the rebuilt replica held its data.
#[test]
fn a_replica_does_not_leave_on_the_word_of_one_that_was_rebuilt_meanwhile() {
    let mut cluster = Cluster::new(4, multi_primary(1));
    cluster.set_state(1, MemberState::Draining);
    cluster.ask(2, Wish::Claim(7));
    cluster.ask(2, Wish::Join);
    assert!(!cluster.may_rebuild(2));
    // Its disk is lost.
    cluster.rebuild(2);
    cluster.ask(1, Wish::Leave);
    assert!(cluster.seat(1).is_some_and(|seat| !seat.leaving));
}

#[test]
fn a_dead_node_with_the_only_complete_copy_is_removed_only_by_force() {
    let mut cluster = Cluster::new(4, multi_primary(1));
    cluster.down.push(NodeId(1));
    assert_eq!(cluster.catalogue.blocks_removal_of(NodeId(1), &|_| true).unwrap(), "the keyspace 'k:'");
    cluster.set_state(1, MemberState::Leaving);
    cluster.ask(2, Wish::Claim(7));
    assert!(cluster.seat(1).is_some() && cluster.incomplete() == [2]);
    cluster.apply(Change::Abandon { node: NodeId(1) });
    cluster.run(&[]);
    assert!(!cluster.catalogue.members.contains_key(&NodeId(1)));
}

#[test]
fn a_dead_leaderless_replica_stays_while_a_write_may_be_on_no_live_one() {
    let mut cluster = Cluster::new(5, leaderless());
    let holders: Vec<NodeId> = cluster.catalogue.primaries[&GROUP].seats.keys().copied().collect();
    cluster.down.extend(&holders[..2]);
    cluster.set_state(holders[0].0, MemberState::Leaving);
    assert!(cluster.seat(holders[0].0).is_some());
    cluster.down.pop();
    cluster.run(&[]);
    assert_eq!(cluster.seat(holders[0].0), None);
}

#[test]
fn replicas_of_the_previous_release_are_not_listed_and_not_relied_on() {
    let mut cluster = Cluster::new(4, multi_primary(0));
    cluster.catalogue.version = Version::V1;
    let seats = cluster.catalogue.primaries.values_mut().flat_map(|group| group.seats.values_mut());
    seats.for_each(|seat| seat.joined = false);
    assert_eq!(cluster.incomplete(), [0; 0]);
    let moves = cluster.catalogue.pending_moves(&|node| node == NodeId(2));
    assert_eq!(moves[0].incomplete().collect::<Vec<_>>(), [NodeId(2)]);
    assert!(!cluster.may_rebuild(1));
    cluster.set_state(1, MemberState::Draining);
    assert!(cluster.seat(1).is_some_and(|seat| seat.leaving), "a drain does not wait for reports");
}

#[test]
fn a_rebuild_leaves_a_majority_of_those_who_really_vote_on_the_catalogue() {
    let mut cluster = Cluster::new(5, Policy::Raft);
    cluster.catalogue.partitions[0].replicas = [1, 2, 3].map(NodeId).into();
    cluster.rebuild(4);
    cluster.rebuild(5);
    let blocks = |voters: [u64; 5]| {
        let voting = Membership { voters: voters.map(NodeId).into(), ..Membership::default() };
        cluster.catalogue.blocks_rebuild_of(NodeId(1), &voting, &|_| true)
    };
    assert_eq!(blocks([1, 2, 3, 4, 5]).as_deref(), Some("the catalogue"));
    assert_eq!(blocks([1, 2, 3, 14, 15]), None);
}
