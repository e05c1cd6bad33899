//! Tests the prediction for each strategy under each fault.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;

use super::super::{Change, Member, MemberState, Settings};
use super::latency::{Network, latencies};
use super::*;
use crate::model::consistency::Consistency;
use crate::model::regions::RegionPolicy;
use crate::model::replica_set::{
    Conflict, Counters, Leaderless, Level, MultiPrimary, ReplicaSetMember, Replicas,
};
use crate::model::version::Version;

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
        concurrent_moves: 1,
        move_bytes_per_second: 0,
    };
    Catalogue::genesis(members, 1, settings)
}

/// Adds a keyspace `k:` whose replicas have all joined.
fn with_keyspace(catalogue: &Catalogue, policy: Policy) -> Catalogue {
    let change =
        Change::CreateKeyspace { prefix: Bytes::from_static(b"k:"), policy, read: None, regions: None };
    let (mut after, _) = change.apply(catalogue).expect("the change is valid");
    for (_, group) in after.groups.all_merged_mut() {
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
    let primary = catalogue.groups.all_primary().next().unwrap().1.primary.0;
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
    assert!(
        gone(&with_options(Acknowledgement::Async, 1), &[others[0]])
            .starts_with("nothing acknowledged unless")
    );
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
        catalogue.groups.all_merged().next().unwrap().1.members.keys().map(|node| node.0).collect();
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
        sloppy.groups.all_merged().next().unwrap().1.members.keys().map(|node| node.0).collect();
    let without: Vec<u64> = (1..=5).filter(|number| !holders.contains(number)).collect();
    let with_one = [&holders[..1], &without[..]].concat();
    let partitioned = Fault::Partitioned(nodes(&with_one), nodes(&holders[1..]));
    let explained = explain(&sloppy, b"k:", &partitioned).unwrap();
    assert_eq!(explained.sides[0].writes.text(), "accepted");
    assert_eq!(explained.sides[0].reads.text(), "possibly stale");
    assert!(explained.sides[0].reasons[0].contains("1 of 3 replicas and 2 fallback nodes are here"));
    assert!(explained.pacelc.starts_with("PA/EL"));
}

#[test]
fn refusal_says_whether_a_lagging_replica_ends_it() {
    for (min_in_sync, resumes) in [(2, true), (3, false)] {
        let options = PrimaryReplica { min_in_sync, ..PrimaryReplica::new(Acknowledgement::Sync) };
        let mut catalogue = with_keyspace(&cluster(3, 3), Policy::PrimaryReplica { number: 0, options });
        let (partition, group) = catalogue.groups.all_primary().next().unwrap();
        let others: Vec<NodeId> = group.replicas.iter().copied().filter(|it| *it != group.primary).collect();
        catalogue.groups.primary_mut(partition).unwrap().in_sync.retain(|node| *node != others[0]);
        let side = &explain(&catalogue, b"k:", &Fault::Down([others[1]].into())).unwrap().sides[0];
        assert_eq!(side.writes.worst(), Some(REFUSED));
        assert_eq!(side.reasons[0].ends_with("have caught up"), resumes, "{:?}", side.reasons);
    }
}

/// A primary suspends itself while an in-sync member is silent, whatever its acknowledgement level.
#[test]
fn semi_sync_primary_with_its_replica_refuses_writes_without_the_catalogue() {
    let options = PrimaryReplica::new(Acknowledgement::SemiSync(1));
    let catalogue = with_keyspace(&cluster(5, 3), Policy::PrimaryReplica { number: 0, options });
    let group = catalogue.groups.all_primary().next().unwrap().1;
    let replica = group.in_sync.iter().find(|node| **node != group.primary).unwrap();
    let (side, rest) = catalogue.members.keys().partition(|node| [&group.primary, replica].contains(node));
    let (writes, reads, _) = outcomes(&catalogue, &Fault::Partitioned(side, rest))[0];
    assert_eq!((writes, reads), (REFUSED, REFUSED));
}

/// n1 and n2 are in `eu`, and n3 is in `us`. n1 leads.
fn two_regions(policy: Policy) -> Catalogue {
    let mut catalogue = with_keyspace(&cluster(3, 3), policy);
    catalogue.regions = (1..).map(NodeId).zip(["eu", "eu", "us"].map(String::from)).collect();
    catalogue.groups.all_primary_mut().for_each(|(_, group)| group.primary = NodeId(1));
    catalogue
}

/// The mean read and write latency from each region in milliseconds, if n3 is `far_ms` from the others.
fn latency(catalogue: &Catalogue, down: &[u64], far_ms: u64) -> String {
    latency_with(true, catalogue, down, far_ms)
}

fn latency_with(lease_reads: bool, catalogue: &Catalogue, down: &[u64], far_ms: u64) -> String {
    let round_trip =
        |a: NodeId, b: NodeId| Some(Duration::from_millis(if a.max(b).0 == 3 { far_ms } else { 2 }));
    let network = Network { round_trip: &round_trip, lease_reach: Duration::from_millis(220), lease_reads };
    let side = &explain(catalogue, b"k:", &Fault::Down(nodes(down))).unwrap().sides[0];
    let ms =
        |time: Option<latency::Estimate>| time.map_or("-".into(), |time| time.mean.as_millis().to_string());
    let rows = latencies(catalogue, b"k:", side, &|_| Some(NodeId(1)), &network).into_iter();
    Vec::from_iter(rows.map(|row| format!("{} {}/{}", row.region, ms(row.read), ms(row.write)))).join(", ")
}

#[test]
fn leases_trade_the_latency_of_reads_for_that_of_writes() {
    let mut catalogue = two_regions(Policy::Raft);
    catalogue.local_reads.insert("k:".into(), crate::model::local_reads::LocalReads::All);
    assert_eq!(latency(&catalogue, &[], 80), "eu 0/81, us 0/82");
    assert_eq!(latency(&catalogue, &[], 300), "eu 0/3, us 300/302", "too far for a lease");
}

#[test]
fn without_leases_only_strong_reads_of_synchronous_groups_take_a_round() {
    let primary = |ack| Policy::PrimaryReplica { number: 0, options: PrimaryReplica::new(ack) };
    let latency = |catalogue: &Catalogue| latency_with(false, catalogue, &[], 80);
    assert_eq!(latency(&two_regions(primary(Acknowledgement::Sync))), "eu 81/81, us 160/160");
    assert_eq!(latency(&two_regions(primary(Acknowledgement::Async))), "eu 1/1, us 80/80");
    let mut catalogue = two_regions(Policy::Raft);
    catalogue.local_reads.insert("k:".into(), crate::model::local_reads::LocalReads::All);
    assert_eq!(latency(&catalogue), "eu 3/3, us 82/80");
    catalogue.reads.insert("k:".into(), Consistency::Bounded(200));
    assert_eq!(latency(&catalogue), "eu 0/3, us 0/80");
}

#[test]
fn latency_adds_the_way_to_a_replica_and_its_wait_for_others() {
    let primary = |ack| Policy::PrimaryReplica { number: 0, options: PrimaryReplica::new(ack) };
    let quorums = |read, write| leaderless_policy(read, write, false);
    for (policy, down, far_ms, expected) in [
        (Policy::Raft, &[][..], 80, "eu 1/3, us 80/80"),
        (Policy::Raft, &[2], 80, "eu 0/80, us 80/80"),
        // Either survivor may be elected.
        (Policy::Raft, &[1], 80, "eu 40/80, us 40/80"),
        (Policy::Raft, &[2], 300, "eu 300/300, us 600/300"),
        (Policy::Raft, &[1, 2], 80, "us -/-"),
        (primary(Acknowledgement::Sync), &[], 80, "eu 1/81, us 80/160"),
        (primary(Acknowledgement::Sync), &[3], 80, "eu 1/3"),
        (primary(Acknowledgement::SemiSync(1)), &[], 80, "eu 1/3, us 80/82"),
        (primary(Acknowledgement::Async), &[], 80, "eu 1/1, us 80/80"),
        (quorums(Level::Quorum, Level::Quorum), &[], 80, "eu 2/4, us 80/160"),
        (quorums(Level::Count(1), Level::All), &[], 80, "eu 0/80, us 0/80"),
    ] {
        assert_eq!(
            latency(&two_regions(policy.clone()), down, far_ms),
            expected,
            "{policy:?} without {down:?}"
        );
    }
    let mut catalogue = two_regions(Policy::Raft);
    for (level, expected) in [
        (Consistency::Session, "eu 0/3, us 0/80"),
        (Consistency::Bounded(200), "eu 0/3, us 0/80"),
        (Consistency::Bounded(50), "eu 0/3, us 80/80"),
    ] {
        catalogue.reads.insert("k:".into(), level);
        assert_eq!(latency(&catalogue, &[], 80), expected, "{level:?}");
    }
    catalogue.regions.clear();
    assert_eq!(latency(&catalogue, &[], 80), "");
}

#[test]
fn acknowledgement_in_two_regions_costs_a_round_trip_and_availability_but_loses_nothing() {
    let options = PrimaryReplica::new(Acknowledgement::SemiSync(1));
    for (policy, expected) in [
        (Policy::PrimaryReplica { number: 0, options }, "eu 1/81, us 80/160"),
        (leaderless_policy(Level::Count(1), Level::Count(1), false), "eu 0/80, us 0/80"),
    ] {
        let mut catalogue = two_regions(policy);
        let without =
            |catalogue: &Catalogue, down| explain(catalogue, b"k:", &Fault::Down(nodes(down))).unwrap();
        assert_eq!(without(&catalogue, &[3]).sides[0].writes.worst(), Some(ACCEPTED));
        assert_eq!(without(&catalogue, &[1, 2]).loss, Loss::WithDisks);
        catalogue
            .region_policies
            .insert(1, RegionPolicy { copies: copies(), leader: None, acknowledging: 2 });
        let side = &without(&catalogue, &[3]).sides[0];
        assert!(side.writes.worst() == Some(REFUSED) && side.reads.worst() != Some(REFUSED), "{side:?}");
        assert_eq!(without(&catalogue, &[2]).sides[0].writes.worst(), Some(ACCEPTED));
        assert_eq!(without(&catalogue, &[1, 2]).lost, "nothing acknowledged");
        assert_ne!(without(&catalogue, &[1, 2, 3]).lost, "nothing acknowledged");
        assert_eq!(latency(&catalogue, &[], 80), expected);
    }
}

fn copies() -> BTreeMap<String, u32> {
    [("eu".into(), 2), ("us".into(), 1)].into()
}

#[test]
fn leadership_passes_to_the_leader_region_and_not_to_a_witness() {
    let mut catalogue = two_regions(Policy::Raft);
    catalogue
        .region_policies
        .insert(0, RegionPolicy { copies: copies(), leader: Some("us".into()), acknowledging: 0 });
    assert_eq!(latency(&catalogue, &[1], 80), "eu 80/80, us 0/80");
    catalogue.region_policies.clear();
    catalogue.witness_nodes.insert(NodeId(3));
    assert_eq!(latency(&catalogue, &[1], 80), "eu 0/80");
    let alone = &outcomes(&catalogue, &Fault::Down(nodes(&[1, 2])))[0];
    assert!(!alone.2.contains("stale"), "a witness serves no weak reads either: {alone:?}");
}

/// The twin tries every combination of failed nodes.
#[test]
fn spare_nodes_agree_with_the_predictions() {
    let primary = |acknowledgement, min_in_sync| Policy::PrimaryReplica {
        number: 0,
        options: PrimaryReplica {
            acknowledgement,
            min_in_sync,
            is_min_automatic: false,
            replicas: 0,
            max_lag_bytes: 1 << 20,
            max_lag_ms: 1000,
            relaxed: false,
            groups: 0,
        },
    };
    let policies = [
        primary(Acknowledgement::Async, 1),
        primary(Acknowledgement::SemiSync(1), 1),
        primary(Acknowledgement::SemiSync(2), 1),
        primary(Acknowledgement::Sync, 3),
        leaderless_policy(Level::Quorum, Level::Quorum, false),
        leaderless_policy(Level::Quorum, Level::All, false),
    ];
    for (count, policy) in [3, 5].into_iter().flat_map(|count| policies.clone().map(|policy| (count, policy)))
    {
        let catalogue = with_keyspace(&cluster(count, count as u32), policy.clone());
        let refuses = |bits: &u64| {
            let down =
                Fault::Down((1..=count).filter(|node| bits >> (node - 1) & 1 == 1).map(NodeId).collect());
            catalogue.keyspaces.keys().any(|prefix| {
                let sides = explain(&catalogue, prefix, &down).unwrap().sides;
                sides.first().is_none_or(|side| side.writes.worst() == Some(Answer::Refused))
            })
        };
        let fewest = (0..1 << count).filter(refuses).map(u64::count_ones).min().unwrap() as usize;
        assert_eq!(tolerance::spare_nodes(&catalogue, false, &|_, _| true), fewest - 1, "{count} {policy:?}");
    }
}

const LOCAL: Level = Level::LocalQuorum;

/// Each node has a replica, and is given as a letter for its region and one for its zone.
fn placed(places: &str, read: Level, write: Level) -> Catalogue {
    let count = places.split(' ').count();
    let mut catalogue = cluster(count as u64, count as u32);
    for ((node, member), place) in catalogue.members.iter_mut().zip(places.split(' ')) {
        member.zone = place.into();
        catalogue.regions.extend((!place.starts_with('-')).then(|| (*node, place[..1].to_owned())));
    }
    with_keyspace(&catalogue, leaderless_policy(read, write, false))
}

fn promised(catalogue: &Catalogue) -> (Freshness, usize) {
    let promise = promise::promise(catalogue, &catalogue.keyspaces[&b"k:"[..]].policy);
    for text in [promise.text, explain(catalogue, b"k:", &Fault::None).unwrap().lost] {
        assert_eq!(text.contains("only one copy"), promise.min_copies == 1, "{text}");
    }
    (promise.freshness, promise.min_copies)
}

fn set_of(catalogue: &mut Catalogue) -> &mut ReplicaSet {
    catalogue.groups.all_merged_mut().next().unwrap().1
}

fn local_quorums(catalogue: &mut Catalogue) -> Vec<(&'static str, usize)> {
    let quorums = catalogue.localities().quorums(set_of(catalogue), NodeId(1), LOCAL);
    quorums.map(|quorum| (quorum.scope.name(), quorum.replicas)).collect()
}

#[test]
fn promise_of_local_quorums_follows_the_placement() {
    use Freshness::{Eventual, Everywhere, Local};
    for (places, read, write, expected, spare) in [
        ("ea eb ec", LOCAL, LOCAL, (Everywhere, 2), 1),
        ("-a -b -c", LOCAL, LOCAL, (Local, 1), 1),
        ("ea eb ua", LOCAL, LOCAL, (Local, 1), 0),
        ("ea eb ec ua ub uc", LOCAL, LOCAL, (Local, 2), 1),
        ("ea eb ec ua ub uc", Level::Count(1), LOCAL, (Eventual, 2), 1),
        ("ea eb ec ua ub uc", LOCAL, Level::Quorum, (Eventual, 4), 1),
        ("ea eb ec ua ub uc", LOCAL, Level::All, (Everywhere, 6), 0),
        ("ea", Level::Quorum, Level::Quorum, (Everywhere, 1), 0),
    ] {
        let catalogue = placed(places, read, write);
        assert_eq!(promised(&catalogue), expected, "{places} {read:?} {write:?}");
        assert_eq!(tolerance::spare_nodes(&catalogue, false, &|_, _| true), spare, "{places}");
    }
    assert_eq!(promised(&with_keyspace(&cluster(1, 1), Policy::Raft)), (Everywhere, 1));
}

#[test]
fn region_without_its_quorum_refuses_while_another_serves() {
    let catalogue = placed("ea eb ec ua ub uc", LOCAL, LOCAL);
    let without = |down| explain(&catalogue, b"k:", &Fault::Down(nodes(down))).unwrap();
    let writes = |down| {
        Vec::from_iter(
            without(down).sides.iter().map(|side| (side.nodes.len(), side.writes.worst().unwrap())),
        )
    };
    assert_eq!(
        (writes(&[1, 2]), without(&[1, 2]).loss),
        (vec![(1, REFUSED), (3, ACCEPTED)], Loss::WithDisks)
    );
    assert_eq!((writes(&[1, 4]), without(&[1, 4]).loss), (vec![(4, ACCEPTED)], Loss::None));
}

#[test]
fn conversion_needs_both_majorities_until_earlier_writes_have_spread() {
    let mut catalogue = Catalogue { version: Version(3), ..placed("ea ea eb eb ec", LOCAL, LOCAL) };
    (catalogue, _) = catalogue.conversion().unwrap().apply(&catalogue).unwrap();
    assert_eq!(local_quorums(&mut catalogue), [("region", 3), ("zone", 2)]);
    assert_eq!(promised(&catalogue), (Freshness::Eventual, 1));
    set_of(&mut catalogue).settle();
    assert_eq!(local_quorums(&mut catalogue), [("region", 3)]);
    assert_eq!(promised(&catalogue), (Freshness::Everywhere, 3));
}

#[test]
fn region_quorum_neither_shrinks_in_a_rebuild_nor_needs_a_replaced_replica() {
    let mut catalogue = placed("ea eb ua", LOCAL, LOCAL);
    set_of(&mut catalogue).claim(NodeId(2), 7);
    assert_eq!(local_quorums(&mut catalogue), [("region", 2)]);
    let mut catalogue = placed("ea eb ec ed", LOCAL, LOCAL);
    set_of(&mut catalogue).copies = 3;
    assert_eq!(local_quorums(&mut catalogue), [("region", 3)]);
}
