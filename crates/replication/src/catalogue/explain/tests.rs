//! Tests the prediction for each strategy under each fault.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::super::{Change, Member, MemberState, Settings};
use super::*;
use crate::model::replica_set::{Conflict, Counters, MultiPrimary, ReplicaSetMember, Replicas};

fn cluster(nodes: u64, copies: u32) -> Catalogue {
    let member = |number: u64| Member {
        name: format!("n{number}"),
        client: String::new(),
        peer: String::new(),
        zone: format!("z{number}"),
        weight: 1,
        state: MemberState::Active,
        format: number,
    };
    let members: BTreeMap<NodeId, Member> =
        (1..=nodes).map(|number| (NodeId(number), member(number))).collect();
    let settings = Settings {
        replication_factor: copies,
        replace_after_ms: 0,
        moves_at_once: 1,
        move_bytes_per_second: 0,
    };
    Catalogue::genesis(members, 1, settings)
}

/// Adds a keyspace `k:` whose replicas have all joined.
fn with_keyspace(catalogue: &Catalogue, policy: Policy) -> Catalogue {
    let change =
        Change::CreateKeyspace { prefix: Bytes::from_static(b"k:"), policy, read: None, regions: None };
    let (mut after, _) = change.apply(catalogue).expect("the change is valid");
    for group in after.replica_sets.values_mut() {
        for (number, member) in group.members.values_mut().enumerate() {
            *member = ReplicaSetMember { origin: number as u64 + 1, joined: true, ..*member };
        }
    }
    after
}

fn leaderless_policy(read: Level, write: Level, sloppy: bool) -> Policy {
    let options = Leaderless { replicas: 0, read, write, conflict: Conflict::Lww, sloppy, groups: 0 };
    Policy::Leaderless { number: 0, options }
}

fn nodes(numbers: &[u64]) -> BTreeSet<NodeId> {
    numbers.iter().map(|number| NodeId(*number)).collect()
}

fn outcomes(catalogue: &Catalogue, fault: &Fault) -> Vec<(Answer, Answer, String)> {
    let explained = explain(catalogue, b"k:", fault).expect("the keyspace exists");
    let summarize = |side: &Side| {
        let levels: Vec<String> =
            side.levels.iter().map(|(level, answers)| format!("{level} {}", answers.text())).collect();
        (side.writes.worst().unwrap(), side.reads.worst().unwrap(), levels.join("; "))
    };
    explained.sides.iter().map(summarize).collect()
}

const ACCEPTED: Answer = Answer::Accepted;
const FAILOVER: Answer = Answer::AcceptedAfterFailover;
const STALE: Answer = Answer::PossiblyStale;
const REFUSED: Answer = Answer::Refused;

#[test]
fn raft_majority_accepts_and_minority_refuses() {
    let catalogue = with_keyspace(&cluster(3, 3), Policy::Raft);
    let leader = catalogue.partitions[0].replicas[0].0;
    let others: Vec<u64> = (1..=3).filter(|number| *number != leader).collect();
    let partitioned = Fault::Partitioned(nodes(&others), nodes(&[leader]));
    let all = "strong accepted; bounded accepted; session accepted; eventual accepted";
    assert_eq!(outcomes(&catalogue, &Fault::None), [(ACCEPTED, ACCEPTED, all.into())]);
    let majority = "strong accepted after a failover; bounded accepted after a failover; session accepted; eventual accepted";
    let minority = "strong refused; bounded refused; session possibly stale; eventual possibly stale";
    assert_eq!(
        outcomes(&catalogue, &partitioned),
        [(FAILOVER, FAILOVER, majority.into()), (REFUSED, REFUSED, minority.into())]
    );
    let explained = explain(&catalogue, b"k:", &partitioned).unwrap();
    assert_eq!(
        explained.sides[1].reasons,
        ["slots 0-16383: no majority: 1 of 3 replicas are here, 2 are needed"]
    );
    assert!(explained.sides[0].catalogue && !explained.sides[1].catalogue);
    assert_eq!(explained.lost, "nothing acknowledged");
    let two_gone = explain(&catalogue, b"k:", &Fault::Down(nodes(&[1, 2]))).unwrap();
    assert!(two_gone.lost.starts_with("nothing acknowledged if the disks come back"));
    assert_eq!(explain(&catalogue, b"other:", &Fault::None), None);
}

#[test]
fn primary_fails_over_on_the_side_with_the_catalogue_majority() {
    let with_options = |acknowledgement, min_in_sync| {
        let options = PrimaryReplica { min_in_sync, ..PrimaryReplica::new(acknowledgement) };
        with_keyspace(&cluster(3, 3), Policy::PrimaryReplica { number: 0, options })
    };
    let answers = |catalogue: &Catalogue, fault: &Fault| -> Vec<(Answer, Answer)> {
        outcomes(catalogue, fault).into_iter().map(|(writes, reads, _)| (writes, reads)).collect()
    };
    let catalogue = with_options(Acknowledgement::Sync, 1);
    let primary = catalogue.groups.values().next().unwrap().primary.0;
    let others: Vec<u64> = (1..=3).filter(|number| *number != primary).collect();
    let primary_alone = Fault::Partitioned(nodes(&[primary]), nodes(&others));
    let primary_with_one = Fault::Partitioned(nodes(&[primary, others[0]]), nodes(&others[1..]));
    assert_eq!(answers(&catalogue, &primary_alone), [(REFUSED, REFUSED), (FAILOVER, FAILOVER)]);
    assert_eq!(answers(&catalogue, &primary_with_one), [(ACCEPTED, ACCEPTED), (REFUSED, REFUSED)]);
    // Too few in-sync members, or too few to consult.
    assert_eq!(answers(&with_options(Acknowledgement::Sync, 3), &primary_with_one)[0], (REFUSED, ACCEPTED));
    assert_eq!(
        answers(&with_options(Acknowledgement::SemiSync(2), 1), &primary_with_one)[0],
        (REFUSED, ACCEPTED)
    );
    let semi = with_options(Acknowledgement::SemiSync(1), 1);
    assert_eq!(
        answers(&semi, &primary_alone)[1],
        (FAILOVER, FAILOVER),
        "any two of three include a holder of each write"
    );
    let gone = |catalogue: &Catalogue, numbers: &[u64]| {
        explain(catalogue, b"k:", &Fault::Down(nodes(numbers))).unwrap().lost
    };
    assert_eq!(gone(&semi, &[primary]), "nothing acknowledged");
    assert!(gone(&semi, &[primary, others[0]]).starts_with("writes that only the failed nodes held"));
    assert!(gone(&with_options(Acknowledgement::Async, 1), &[primary]).contains("listed"));
    assert_eq!(gone(&with_options(Acknowledgement::Async, 1), &[others[0]]), "nothing acknowledged");
}

#[test]
fn multi_primary_accepts_writes_on_every_side_with_a_replica() {
    let options = MultiPrimary {
        conflict: Conflict::Lww,
        replicas: Replicas::Count(3),
        counters: Counters::Sum,
        groups: 0,
    };
    let catalogue = with_keyspace(&cluster(4, 3), Policy::MultiPrimary { number: 0, options });
    let holders: Vec<u64> =
        catalogue.replica_sets.values().next().unwrap().members.keys().map(|node| node.0).collect();
    let without: Vec<u64> = (1..=4).filter(|number| !holders.contains(number)).collect();
    let partitioned = Fault::Partitioned(nodes(&holders[..1]), nodes(&without));
    let stale = "bounded refused; session possibly stale; eventual possibly stale";
    let refused = "bounded refused; session refused; eventual refused";
    let alone = (ACCEPTED, STALE, stale.to_owned());
    assert_eq!(
        outcomes(&catalogue, &partitioned),
        [alone.clone(), (REFUSED, REFUSED, refused.into()), alone.clone(), alone],
        "two nodes are isolated"
    );
}

#[test]
fn leaderless_availability_follows_r_and_w() {
    let three = |read, write, sloppy| with_keyspace(&cluster(3, 3), leaderless_policy(read, write, sloppy));
    let partitioned = Fault::Partitioned(nodes(&[1, 2]), nodes(&[3]));
    let answers = |catalogue: &Catalogue| -> Vec<(Answer, Answer)> {
        outcomes(catalogue, &partitioned).into_iter().map(|(writes, reads, _)| (writes, reads)).collect()
    };
    let strict = three(Level::Quorum, Level::Quorum, false);
    assert_eq!(answers(&strict), [(ACCEPTED, ACCEPTED), (REFUSED, REFUSED)]);
    assert_eq!(
        outcomes(&strict, &partitioned)[1].2,
        "bounded refused; session possibly stale; eventual possibly stale"
    );
    let any = three(Level::Count(1), Level::Count(1), false);
    assert_eq!(answers(&any), [(ACCEPTED, STALE), (ACCEPTED, STALE)]);
    assert_eq!(
        outcomes(&any, &partitioned)[0].2,
        "bounded refused; session possibly stale; eventual possibly stale"
    );
    let all = three(Level::Count(1), Level::All, false);
    assert_eq!(answers(&all), [(REFUSED, ACCEPTED), (REFUSED, ACCEPTED)]);
    // Three of five nodes are replicas; the other two act as fallback nodes.
    let sloppy = with_keyspace(&cluster(5, 3), leaderless_policy(Level::Quorum, Level::Quorum, true));
    let holders: Vec<u64> =
        sloppy.replica_sets.values().next().unwrap().members.keys().map(|node| node.0).collect();
    let without: Vec<u64> = (1..=5).filter(|number| !holders.contains(number)).collect();
    let with_one = [&holders[..1], &without[..]].concat();
    let partitioned = Fault::Partitioned(nodes(&with_one), nodes(&holders[1..]));
    let explained = explain(&sloppy, b"k:", &partitioned).unwrap();
    assert_eq!(explained.sides[0].writes.text(), "accepted");
    assert_eq!(explained.sides[0].reads.text(), "possibly stale");
    assert!(explained.sides[0].reasons[0].contains("1 of 3 replicas and 2 fallback nodes are here"));
    assert!(explained.pacelc.starts_with("PA/EL"));
}
