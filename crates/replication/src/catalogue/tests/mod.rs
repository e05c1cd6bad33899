//! Tests of changes, records and the controller. Placements must stay complete and balanced as nodes join and
//! leave.

use std::collections::BTreeSet;
use std::time::Duration;

use consort_core::{CATALOGUE, Random};
use consort_data::{Stamp, Table, View};
use consort_raft::group::{Acknowledgement, PrimaryReplica, Reconfiguration, ReconfigurationRequest};
use proptest::prelude::*;

use super::*;
use crate::model::request::Call;

mod options;

fn member(number: u64, zone: u64, weight: u32) -> (NodeId, Member) {
    let member = Member {
        name: format!("n{number:03}"),
        client: format!("10.0.0.{number}:7000"),
        peer: format!("10.0.0.{number}:17000"),
        zone: format!("z{zone}"),
        weight,
        state: MemberState::Active,
        format: number,
    };
    (NodeId(number), member)
}

fn settings(replication_factor: u32) -> Settings {
    Settings { replication_factor, replace_after_ms: 1000, moves_at_once: 2, move_bytes_per_second: 300 }
}

fn genesis(members: impl IntoIterator<Item = (NodeId, Member)>, partitions: u32, copies: u32) -> Catalogue {
    Catalogue::genesis(members.into_iter().collect(), partitions, settings(copies))
}

fn changed(catalogue: &Catalogue, change: &Change) -> Catalogue {
    match change.apply(catalogue) {
        Ok((after, touched)) => {
            assert!(!touched.is_empty(), "{change:?} changes nothing");
            assert_eq!(after.epoch, catalogue.epoch + 1);
            after
        }
        Err(Refusal(text)) => panic!("{change:?} was refused: {text}"),
    }
}

fn controller_input<'a>(
    catalogue: &'a Catalogue,
    silent_for: &'a dyn Fn(NodeId) -> Duration,
    reports: &'a [Report],
    requests: &'a [ReconfigurationRequest],
) -> ControllerInput<'a> {
    ControllerInput {
        catalogue,
        silent_for,
        has_contact: &|_| true,
        reports,
        requests,
        read_load: None,
        hot_read_rate: 0,
    }
}

/// Runs the controller to completion, finishing every move instantly. Returns the number of replicas moved.
fn run(catalogue: &mut Catalogue, silent: &BTreeSet<NodeId>) -> usize {
    let silent_for =
        |node: NodeId| if silent.contains(&node) { Duration::from_secs(5) } else { Duration::ZERO };
    let (mut moved, mut index) = (0, catalogue.epoch * 1000);
    for _ in 0..100_000 {
        let reports: Vec<Report> = (0u32..)
            .zip(&catalogue.partitions)
            .filter(|(_, record)| !record.moving_to.is_empty())
            .map(|(partition, record)| {
                let mut voters = record.moving_to.clone();
                voters.sort_unstable();
                index += 1;
                Report { partition: PartitionId(partition), index, voters }
            })
            .collect();
        let input = controller_input(catalogue, &silent_for, &reports, &[]);
        let Some(change) = next_change(&input) else {
            assert_eq!(catalogue.moves(), 0);
            return moved;
        };
        if let Change::Settle(report) = &change {
            let record = &catalogue.partitions[report.partition.0 as usize];
            moved += report.voters.iter().filter(|voter| !record.replicas.contains(voter)).count();
        }
        *catalogue = changed(catalogue, &change);
        assert_invariants(catalogue);
    }
    panic!("the controller did not converge");
}

/// Asserts the invariants that hold after every change.
fn assert_invariants(catalogue: &Catalogue) {
    let mut next = 0u32;
    let placement = catalogue.placement();
    for (partition, record) in placement.in_order() {
        assert_eq!(u32::from(record.first_slot), next, "slot ranges are contiguous");
        next = u32::from(record.last_slot) + 1;
        for slot in [record.first_slot, record.last_slot] {
            assert_eq!(placement.partition_of(slot), partition);
        }
        let copies = catalogue.settings.replication_factor as usize;
        assert!(record.replicas.len() >= copies.min(catalogue.members.len()), "{record:?}");
    }
    assert_eq!(next, 16384);
    assert!(!catalogue.voters.is_empty() && catalogue.voters.len() <= CATALOGUE_VOTERS);
}

/// Returns the nodes eligible to hold partitions.
fn eligible(catalogue: &Catalogue) -> Vec<(NodeId, &Member)> {
    let active = |member: &Member| member.state == MemberState::Active && member.weight > 0;
    let eligible = catalogue.members.iter().filter(|(_, member)| active(member));
    eligible.map(|(id, member)| (*id, member)).collect()
}

fn replicas(catalogue: &Catalogue, node: NodeId) -> usize {
    catalogue.partitions.iter().filter(|record| record.replicas.contains(&node)).count()
}

fn leaderships(catalogue: &Catalogue, node: NodeId) -> usize {
    catalogue.partitions.iter().filter(|record| record.replicas[0] == node).count()
}

/// Returns true if `from` can pass a leadership to `to`, possibly through other nodes.
fn can_pass_to(catalogue: &Catalogue, from: NodeId, to: NodeId) -> bool {
    let (mut reached, mut queue) = (BTreeSet::from([from]), vec![from]);
    while let Some(node) = queue.pop() {
        for record in catalogue.partitions.iter().filter(|record| record.replicas[0] == node) {
            let others = record.replicas.iter().copied();
            queue.extend(others.filter(|&other| reached.insert(other)));
        }
    }
    reached.contains(&to)
}

/// Asserts the properties of a converged placement. Balance is required only where zones permit it.
fn assert_converged(catalogue: &Catalogue) {
    let nodes = eligible(catalogue);
    let copies = (catalogue.settings.replication_factor as usize).min(nodes.len());
    let zones: BTreeSet<&str> = nodes.iter().map(|(_, member)| member.zone.as_str()).collect();
    let sizes = |zone: &str| nodes.iter().filter(|(_, member)| member.zone == zone).count();
    for record in &catalogue.partitions {
        assert_eq!(record.replicas.len(), copies);
        assert!(
            record.replicas.iter().all(|node| nodes.iter().any(|(id, _)| id == node)),
            "replicas are on eligible nodes"
        );
        let used: Vec<&str> = record.replicas.iter().map(|id| catalogue.members[id].zone.as_str()).collect();
        let distinct: BTreeSet<&str> = used.iter().copied().collect();
        assert_eq!(distinct.len(), copies.min(zones.len()), "as many zones as possible: {used:?}");
    }
    for zone in &zones {
        let within: Vec<&(NodeId, &Member)> =
            nodes.iter().filter(|(_, member)| member.zone == *zone).collect();
        let per_unit =
            |(id, member): &(NodeId, &Member)| (replicas(catalogue, *id) as f64, f64::from(member.weight));
        for a in &within {
            for b in &within {
                let ((held_a, weight_a), (held_b, weight_b)) = (per_unit(a), per_unit(b));
                let full = held_a.max(held_b) as usize >= catalogue.partitions.len();
                let difference = (held_a / weight_a - held_b / weight_b).abs();
                let slack = 1.0 / weight_a + 1.0 / weight_b;
                assert!(
                    full || difference <= slack,
                    "{held_a}/{weight_a} and {held_b}/{weight_b} in one zone"
                );
                if weight_a == weight_b && !full {
                    assert!((held_a - held_b).abs() <= 1.0, "{held_a} and {held_b} in one zone");
                }
            }
        }
        assert!(sizes(zone) > 0);
    }
    if nodes.iter().all(|(_, member)| member.weight == nodes[0].1.weight) {
        let leads: Vec<usize> = nodes.iter().map(|(id, _)| leaderships(catalogue, *id)).collect();
        let (least, most) = (leads.iter().min().unwrap(), leads.iter().max().unwrap());
        // A node in a crowded zone may hold too few replicas to lead its share.
        let all_hold_enough = nodes.iter().all(|(id, _)| replicas(catalogue, *id) > *most);
        // An overloaded leader may also have no chain of shared partitions to an underloaded one.
        let cut_off = || {
            let differ = |to: usize, from: usize| leads[from] > leads[to] + 1;
            let pairs = (0..nodes.len()).flat_map(|from| (0..nodes.len()).map(move |to| (from, to)));
            let mut differing = pairs.filter(|&(from, to)| differ(to, from));
            differing.all(|(from, to)| !can_pass_to(catalogue, nodes[from].0, nodes[to].0))
        };
        assert!(most - least <= 1 || !all_hold_enough || cut_off(), "leaderships {leads:?}");
    }
}

/// Nodes join, leave, are drained, are replaced and fall silent.
fn churn(seed: u64, partitions: u32, copies: u32, zones: u64, weighted: bool) {
    let mut random = Random::new(seed);
    let mut number = 0;
    let mut draw = |random: &mut Random| {
        number += 1;
        let weight = if weighted { 1 + random.below(4) as u32 } else { 1 };
        member(number, random.below(zones), weight)
    };
    let founders: Vec<_> = (0..u64::from(copies) + random.below(4)).map(|_| draw(&mut random)).collect();
    let mut catalogue = genesis(founders, partitions, copies);
    assert_invariants(&catalogue);
    assert_eq!(run(&mut catalogue, &BTreeSet::new()), 0, "the initial placement needs no moves");
    assert_converged(&catalogue);
    let mut silent = BTreeSet::new();
    for _ in 0..12 {
        let ids: Vec<NodeId> = catalogue.members.keys().copied().collect();
        let node = ids[random.below(ids.len() as u64) as usize];
        let change = match random.below(6) {
            0 | 1 => {
                let (node, member) = draw(&mut random);
                Change::Join { node, member, replaces: None }
            }
            2 => Change::State { node, state: MemberState::Leaving },
            3 => Change::State { node, state: MemberState::Draining },
            4 => {
                let (new, member) = draw(&mut random);
                silent.remove(&node);
                Change::Join { node: new, member, replaces: Some(node) }
            }
            _ => {
                silent = if silent.is_empty() { BTreeSet::from([node]) } else { BTreeSet::new() };
                run(&mut catalogue, &silent);
                continue;
            }
        };
        // A change that would leave too few nodes is refused and has no effect.
        if let Ok((after, touched)) = change.apply(&catalogue)
            && !touched.is_empty()
        {
            catalogue = after;
            assert_invariants(&catalogue);
            run(&mut catalogue, &silent);
        }
    }
    run(&mut catalogue, &BTreeSet::new());
    assert_converged(&catalogue);
}

/// Regression: with two copies and three zones, one node led 21 partitions and two led 19.
#[test]
fn overloaded_leader_passes_leaderships_to_any_node_with_room() {
    churn(10_041_367_484_904_992_876, 75, 2, 3, false);
}

/// Regression: a partition's preferred leader alternated between nodes 6 and 2 forever.
#[test]
fn plans_converge() {
    churn(5_100_744_900_279_962_913, 30, 3, 5, true);
}

/// Regression: leader changes were applied before the moves planned with them, and undid each other forever.
#[test]
fn leaders_do_not_alternate_while_a_move_is_pending() {
    churn(9_374_035_110_124_607_624, 44, 2, 3, true);
}

proptest! {
    // New cases on each run; PROPTEST_CASES sets how many.
    #[test]
    fn placement_stays_complete_balanced_and_spread_under_churn(
        seed in any::<u64>(),
        partitions in 1u32..80,
        copies in 1u32..6,
        zones in 1u64..6,
        weighted in any::<bool>(),
    ) {
        churn(seed, partitions, copies, zones, weighted);
    }

    #[test]
    fn join_or_leave_moves_at_most_one_nodes_share(
        nodes in 3u64..14,
        partitions in 3u32..300,
        zoned in any::<bool>(),
    ) {
        let zone = |number: u64| if zoned { number } else { 0 };
        let members = (1..=nodes).map(|number| member(number, zone(number), 1));
        let mut catalogue = genesis(members, partitions, 3);
        assert_converged(&catalogue);
        let total = partitions as usize * 3;
        let (node, joiner) = member(nodes + 1, zone(nodes + 1), 1);
        catalogue = changed(&catalogue, &Change::Join { node, member: joiner, replaces: None });
        let moved = run(&mut catalogue, &BTreeSet::new());
        assert_converged(&catalogue);
        prop_assert!(moved <= total / (nodes as usize + 1) + 1, "{} of {} moved to one of {}", moved, total, nodes + 1);
        let before = replicas(&catalogue, NodeId(1));
        catalogue = changed(&catalogue, &Change::State { node: NodeId(1), state: MemberState::Leaving });
        let moved = run(&mut catalogue, &BTreeSet::new());
        assert_converged(&catalogue);
        prop_assert!(moved <= before + 1, "{} moved off a node with {}", moved, before);
        prop_assert!(!catalogue.members.contains_key(&NodeId(1)) && catalogue.removed.contains_key(&NodeId(1)));
    }
}

#[test]
fn initial_placement_is_round_robin_with_balanced_leaders() {
    let catalogue = genesis((1..=3).map(|number| member(number, 0, 1)), 12, 3);
    assert_eq!(catalogue.voters, [NodeId(1), NodeId(2), NodeId(3)]);
    assert!((1..=3).all(|node| leaderships(&catalogue, NodeId(node)) == 4));
    assert_eq!(catalogue.partitions[1].replicas, [NodeId(2), NodeId(3), NodeId(1)]);
}

/// Applies a change's transaction to a table, as the catalogue's leader does.
fn commit(table: &mut Table, call: Call) -> bool {
    let Call::Transaction { commands, watches } = call else { panic!("{call:?}") };
    let stamp = Stamp { time_ms: 5, origin: 1, sequence: 1, seed: 1, ..Stamp::default() };
    let view = View::new(table, None, 5);
    let prepared = consort_data::prepare_transaction(&commands, &watches, &view, &stamp);
    match prepared.mutation {
        Some(mutation) => table.apply(&mutation).map(|()| true).unwrap(),
        None => false,
    }
}

#[test]
fn change_commits_only_against_its_epoch() {
    let first = genesis((1..=4).map(|number| member(number, number, 1)), 8, 3);
    let mut table = Table::new();
    assert_eq!(record::epoch_of(&table), Ok(0));
    let found = Change::Found(Box::new(first.clone()));
    assert!(commit(&mut table, found.call(&Catalogue::default()).unwrap().unwrap()));
    assert_eq!(record::load(&table), Ok(first.clone()));
    assert!(found.call(&first).is_err(), "only once");
    let weight = |weight| Change::Weight { node: NodeId(2), weight };
    let (one, other) = (weight(5).call(&first).unwrap().unwrap(), weight(6).call(&first).unwrap().unwrap());
    assert!(commit(&mut table, one));
    assert!(!commit(&mut table, other), "built for an outdated catalogue");
    let second = record::load(&table).unwrap();
    assert_eq!((second.epoch, second.members[&NodeId(2)].weight), (2, 5));
    assert_eq!(record::epoch_of(&table), Ok(2));
    assert!(weight(5).call(&second).unwrap().is_none(), "already in effect");
    for (known, expected) in
        [(&first, consort_resp::Value::NullArray), (&second, consort_resp::Value::Array(Vec::new()))]
    {
        let Call::Transaction { commands, watches } = unchanged(known) else { panic!("a transaction") };
        let view = View::new(&table, None, 5);
        let prepared = consort_data::prepare_transaction(&commands, &watches, &view, &Stamp::default());
        assert_eq!(
            (prepared.reply, prepared.mutation),
            (expected, None),
            "checks whether the catalogue is current"
        );
    }
    let drop = Change::DropKeyspace { prefix: "x:".into() };
    let create = Change::CreateKeyspace { prefix: "x:".into(), policy: Policy::Raft, read: None };
    assert!(commit(&mut table, create.call(&second).unwrap().unwrap()));
    let third = record::load(&table).unwrap();
    assert!(commit(&mut table, drop.call(&third).unwrap().unwrap()));
    assert_eq!(record::load(&table).unwrap().keyspaces.len(), 1);
}

#[test]
fn removed_or_wiped_node_is_not_readmitted() {
    let mut catalogue = genesis((1..=3).map(|number| member(number, 0, 1)), 6, 3);
    let (old, mut again) = member(2, 0, 1);
    again.format = 77;
    let wiped = Change::Join { node: old, member: again.clone(), replaces: None };
    assert!(wiped.apply(&catalogue).unwrap_err().0.contains("its disk was replaced or emptied"));
    let taken = Change::Join { node: NodeId(9), member: again.clone(), replaces: None };
    assert!(taken.apply(&catalogue).unwrap_err().0.contains("the name 'n002'"));
    let replacement = Change::Join { node: NodeId(9), member: again.clone(), replaces: Some(old) };
    catalogue = changed(&catalogue, &replacement);
    assert!(catalogue.partitions.iter().all(|record| record.moving_to.contains(&NodeId(9))));
    assert_eq!(catalogue.voters, [NodeId(1), NodeId(3), NodeId(9)]);
    let back = Change::Join { node: old, member: again, replaces: None };
    assert!(back.apply(&catalogue).unwrap_err().0.contains("was removed or replaced"));
    run(&mut catalogue, &BTreeSet::new());
    assert_converged(&catalogue);
}

#[test]
fn change_leaving_too_few_nodes_is_refused() {
    let catalogue = genesis((1..=3).map(|number| member(number, 0, 1)), 6, 3);
    let node = NodeId(1);
    for change in [
        Change::State { node, state: MemberState::Leaving },
        Change::State { node, state: MemberState::Draining },
        Change::Weight { node, weight: 0 },
        Change::Settings(settings(4)),
    ] {
        let refusal = change.apply(&catalogue).unwrap_err();
        assert!(refusal.0.contains("add a node first"), "{change:?}: {refusal:?}");
    }
    assert!(Change::Remove { node }.apply(&catalogue).unwrap_err().0.contains("is a catalogue voter"));
}

#[test]
fn late_or_duplicate_report_changes_nothing() {
    let mut catalogue = genesis((1..=4).map(|number| member(number, 0, 1)), 1, 3);
    let record = |catalogue: &Catalogue| catalogue.partitions[0].clone();
    let before = record(&catalogue);
    let ids = |numbers: &[u64]| numbers.iter().map(|number| NodeId(*number)).collect::<Vec<_>>();
    assert_eq!(before.replicas, ids(&[1, 2, 3]));
    let to = ids(&[4, 2, 1]);
    catalogue = changed(&catalogue, &Change::Place(vec![(PartitionId(0), to.clone())]));
    assert_eq!((record(&catalogue).wanted(), &record(&catalogue).replicas), (&to[..], &before.replicas));
    let settle = |index, voters: &[u64]| {
        Change::Settle(Report { partition: PartitionId(0), index, voters: ids(voters) })
    };
    catalogue = changed(&catalogue, &settle(40, &[1, 2, 4]));
    assert_eq!(record(&catalogue).replicas, to, "in the order of preference");
    assert_eq!((record(&catalogue).settled_at, record(&catalogue).moving_to.len()), (40, 0));
    for late in [settle(40, &[1, 2, 4]), settle(39, &[1, 2, 3])] {
        assert!(late.apply(&catalogue).unwrap().1.is_empty());
    }
    catalogue = changed(&catalogue, &settle(50, &[1, 3, 4]));
    assert_eq!(record(&catalogue).replicas, ids(&[4, 1, 3]), "an unplanned membership is recorded too");
}

/// Round-trips the catalogue through its records.
fn round_trip(catalogue: &Catalogue) -> Catalogue {
    let mut table = Table::new();
    let found = Change::Found(Box::new(catalogue.clone()));
    assert!(commit(&mut table, found.call(&Catalogue::default()).unwrap().unwrap()));
    record::load(&table).expect("the records decode")
}

fn refused(catalogue: &Catalogue, change: &Change) -> String {
    match change.apply(catalogue) {
        Err(Refusal(text)) => text,
        Ok(_) => panic!("{change:?} was not refused"),
    }
}

/// Completes the current split with a report from the child's leader.
fn finish_split(catalogue: &Catalogue) -> Catalogue {
    let split = catalogue.split.expect("a split is in progress");
    let voters = catalogue.partitions[split.parent.0 as usize].replicas.clone();
    changed(catalogue, &Change::Settle(Report { partition: split.child, index: 1, voters }))
}

#[test]
fn partition_and_its_child_can_be_split() {
    let catalogue = genesis((1..=4).map(|number| member(number, number, 1)), 4, 3);
    let split = |partition, first_slot| Change::Split { partition: PartitionId(partition), first_slot };
    for (change, expected) in [
        (split(4, 1), "no partition 4"),
        (split(1, 4096), "slots 4097 to 8191"),
        (split(1, 8192), "slots 4097 to 8191"),
        (split(0, 0), "slots 1 to 4095"),
        (Change::Partitions(3), "there are 4 partitions"),
        (Change::Partitions(16385), "up to 16384"),
    ] {
        assert!(refused(&catalogue, &change).contains(expected), "{change:?}");
    }
    let splitting = changed(&catalogue, &split(1, 5000));
    assert_invariants(&splitting);
    assert_eq!(splitting.placement().partition_of(6000), PartitionId(1), "the child does not exist yet");
    assert_eq!(splitting.placement().parent_of(PartitionId(4)), Some(PartitionId(1)));
    assert!(refused(&splitting, &split(2, 9000)).contains("partition 1 is being split"));
    assert!(refused(&splitting, &Change::Partitions(4)).contains("there are 5 partitions"));

    let once = finish_split(&splitting);
    assert_invariants(&once);
    let placement = once.placement();
    assert_eq!((placement.partition_count(), once.split), (5, None));
    assert_eq!(placement.partition_of(4999), PartitionId(1));
    assert_eq!(placement.partition_of(5000), PartitionId(4));
    assert_eq!(placement.partition_of(8191), PartitionId(4));
    assert_eq!(placement.partition_of(8192), PartitionId(2));
    assert_eq!(once.partitions[4].replicas, once.partitions[1].replicas);
    assert_eq!(once.partitions[4].settled_at, 1);

    let twice = finish_split(&changed(&once, &split(4, 7000)));
    assert_invariants(&twice);
    let placement = twice.placement();
    assert_eq!(placement.parent_of(PartitionId(5)), Some(PartitionId(4)));
    assert_eq!(placement.root_of(PartitionId(5)), PartitionId(1));
    assert_eq!(placement.root_of(PartitionId(3)), PartitionId(3));
    for shard_count in 1..5 {
        assert_eq!(
            placement.shard_of(PartitionId(5), shard_count),
            placement.shard_of(PartitionId(1), shard_count)
        );
    }
    assert_eq!(round_trip(&twice), twice, "the catalogue survives a round trip through its records");
}

/// The controller's splits must give partitions of similar size and a balanced placement.
#[test]
fn partitions_split_until_the_target_count() {
    let mut catalogue = genesis((1..=5).map(|number| member(number, number, 1)), 3, 3);
    catalogue = changed(&catalogue, &Change::Partitions(48));
    while catalogue.partitions.len() < 48 {
        run(&mut catalogue, &BTreeSet::new());
        catalogue = finish_split(&catalogue);
        assert_invariants(&catalogue);
    }
    run(&mut catalogue, &BTreeSet::new());
    assert_converged(&catalogue);
    assert_eq!(catalogue.split, None);
    let widths = catalogue.partitions.iter().map(|record| record.last_slot - record.first_slot + 1);
    let widths: Vec<u16> = widths.collect();
    assert!(widths.iter().max() <= widths.iter().min().map(|least| least * 2 + 1).as_ref(), "{widths:?}");
}

/// A partition with one slot cannot be split.
#[test]
fn partition_count_is_limited_to_slot_count() {
    let mut catalogue = genesis([member(1, 1, 1)], 16383, 1);
    catalogue = changed(&catalogue, &Change::Partitions(16384));
    run(&mut catalogue, &BTreeSet::new());
    catalogue = finish_split(&catalogue);
    assert_invariants(&catalogue);
    run(&mut catalogue, &BTreeSet::new());
    assert_eq!((catalogue.partitions.len(), catalogue.split), (16384, None));
    let single = Change::Split { partition: PartitionId(0), first_slot: 0 };
    assert!(refused(&catalogue, &single).contains("a single slot"));
}

#[test]
fn key_maps_to_keyspace_with_longest_prefix() {
    let mut catalogue = genesis((1..=3).map(|number| member(number, 0, 1)), 1, 3);
    for prefix in ["a", "a:b", "a:b:c", "a:z", "b", "a:b:", "\u{ff}"] {
        catalogue.keyspaces.insert(Bytes::from_static(prefix.as_bytes()), Keyspace::default());
    }
    let mut random = Random::new(3);
    for _ in 0..20_000 {
        let alphabet = b"a:bcz\xff\xc3\xbf";
        let key: Vec<u8> =
            (0..random.below(7)).map(|_| alphabet[random.below(alphabet.len() as u64) as usize]).collect();
        let longest = catalogue
            .keyspaces
            .keys()
            .filter(|prefix| key.starts_with(prefix))
            .max_by_key(|prefix| prefix.len());
        assert_eq!(catalogue.keyspace_of(&key).map(|(prefix, _)| prefix), longest, "{key:?}");
    }
    assert_eq!(Catalogue::default().keyspace_of(b"k"), None);
}

#[test]
fn record_keys_round_trip_and_other_keys_are_rejected() {
    let mut catalogue = genesis((1..=2).map(|number| member(number, 0, 1)), 2, 1);
    catalogue.removed.insert(NodeId(u64::MAX), "gone".into());
    catalogue.keyspaces.insert(Bytes::from_static(b"a/\r\n\0b"), Keyspace::default());
    catalogue.partitions_wanted = 9;
    catalogue.split = Some(Split { parent: PartitionId(1), child: PartitionId(2), first_slot: 9000 });
    catalogue.parents = vec![PartitionId(0)];
    assert_eq!(Record::all(&catalogue).len(), 3 + 4 + 2 + 1 + 2 + 2);
    let catalogue = with_keyspace(&catalogue, "p:", PrimaryReplica::new(Acknowledgement::Sync));
    assert_eq!(Record::all(&catalogue).len(), 14 + 1 + 1 + 2, "keyspace, number, groups");
    for record in Record::all(&catalogue) {
        assert_eq!(Record::from_key(&record.key()), Some(record));
    }
    for key in ["", "x", "epoch/", "member/1", "member/000000000000000G", "partition/000000001", "nothing/1"]
    {
        assert_eq!(Record::from_key(key.as_bytes()), None, "{key}");
    }
}

/// These bytes exist on users' disks: a format change must add a version and keep decoding them.
#[test]
fn version_1_record_encoding_is_stable() {
    let mut catalogue = genesis([member(1, 2, 3)], 1, 1);
    catalogue.partitions[0].settled_at = 300;
    catalogue.partitions[0].moving_to = vec![NodeId(9)];
    catalogue.removed.insert(NodeId(7), "old".into());
    catalogue.partitions_wanted = 300;
    catalogue.split = Some(Split { parent: PartitionId(0), child: PartitionId(1), first_slot: 300 });
    catalogue.parents = vec![PartitionId(2), PartitionId(300)];
    let hexadecimal = |record: Record| {
        let value = record.value(&catalogue).unwrap();
        value.iter().map(|byte| format!("{byte:02x}")).collect::<String>()
    };
    assert_eq!(hexadecimal(Record::Epoch), "0101");
    assert_eq!(hexadecimal(Record::Settings), "0101e80702ac02");
    assert_eq!(hexadecimal(Record::Voters), "010101");
    assert_eq!(
        hexadecimal(Record::Member(NodeId(1))),
        "01046e3030310d31302e302e302e313a373030300e31302e302e302e313a3137303030027a32030001"
    );
    assert_eq!(hexadecimal(Record::Removed(NodeId(7))), "01036f6c64");
    assert_eq!(hexadecimal(Record::Keyspace(Bytes::new())), "010000");
    assert_eq!(hexadecimal(Record::Partition(0)), "0100ff7f0101ac020109");
    assert_eq!(hexadecimal(Record::PartitionsWanted), "01ac02");
    assert_eq!(hexadecimal(Record::Split), "010001ac02");
    assert_eq!(hexadecimal(Record::Parents), "010202ac02");
}

fn create(prefix: &str, options: PrimaryReplica) -> Change {
    let policy = Policy::PrimaryReplica { number: 0, options };
    Change::CreateKeyspace { prefix: Bytes::copy_from_slice(prefix.as_bytes()), policy, read: None }
}

fn with_keyspace(catalogue: &Catalogue, prefix: &str, options: PrimaryReplica) -> Catalogue {
    changed(catalogue, &create(prefix, options))
}

/// Three nodes, two partitions, a keyspace with two groups.
fn with_groups(acknowledgement: Acknowledgement) -> Catalogue {
    let catalogue = genesis((1..=3).map(|number| member(number, number, 1)), 2, 3);
    with_keyspace(&catalogue, "p:", PrimaryReplica::new(acknowledgement))
}

const GROUP: PartitionId = PartitionId(1 << 16);

#[test]
fn groups_are_created_per_partition_and_dropped_with_the_keyspace() {
    let catalogue = with_groups(Acknowledgement::SemiSync(1));
    let placement = catalogue.placement();
    for (slot, position) in [(0, 0), (8191, 0), (8192, 1), (16383, 1)] {
        assert_eq!(
            placement.group_at(consort_data::KeyLocation { keyspace: 1, slot }),
            PartitionId::of_keyspace(1, position)
        );
        assert_eq!(
            placement.group_at(consort_data::KeyLocation { keyspace: 0, slot }),
            PartitionId(position.into())
        );
    }
    let keyspace_of = |key: &[u8]| consort_data::KeyLocator::location_of(&placement, key).keyspace;
    assert_eq!((keyspace_of(b"p:x"), keyspace_of(b"p"), keyspace_of(b"x")), (1, 0, 0));
    for (partition, group) in catalogue.groups_of(1) {
        let partition = &catalogue.partitions[(partition.0 & 1) as usize];
        assert_eq!(group.replicas, partition.replicas);
        assert_eq!((group.term, group.version, group.in_sync.len()), (1, 1, 3));
    }
    // The records round-trip.
    let mut table = Table::new();
    assert!(commit(
        &mut table,
        Change::Found(Box::new(catalogue.clone())).call(&Catalogue::default()).unwrap().unwrap()
    ));
    assert_eq!(load(&table), Ok(catalogue.clone()));
    // Numbers are never reused, because a dropped keyspace's data may remain on some disk.
    let dropped = changed(&catalogue, &Change::DropKeyspace { prefix: Bytes::from_static(b"p:") });
    assert!(dropped.groups.is_empty() && dropped.placement().prefixes.is_empty());
    let again = with_keyspace(&dropped, "p:", PrimaryReplica::new(Acknowledgement::Async));
    assert_eq!(again.groups_of(1).count(), 0);
    assert_eq!(again.groups_of(2).count(), 2);
}

/// Returns the catalogue after the controller handles these requests, made at the group's current version.
fn after_requests(
    catalogue: &Catalogue,
    silent: &[u64],
    reconfigurations: &[(u64, Reconfiguration)],
) -> Option<Catalogue> {
    let version = catalogue.groups[&GROUP].version;
    let request = |(from, reconfiguration): &(u64, Reconfiguration)| {
        let (from, reconfiguration) = (NodeId(*from), reconfiguration.clone());
        ReconfigurationRequest { partition: GROUP, version, from, reconfiguration }
    };
    let requests: Vec<ReconfigurationRequest> = reconfigurations.iter().map(request).collect();
    let silent_for = |node: NodeId| Duration::from_secs(if silent.contains(&node.0) { 5 } else { 0 });
    let input = controller_input(catalogue, &silent_for, &[], &requests);
    let change = next_change(&input)?;
    assert!(matches!(change, Change::Configure(_)), "{change:?}");
    Some(changed(catalogue, &change))
}

#[test]
fn primary_is_deposed_if_suspected_by_all_or_by_one_and_the_controller() {
    for (acknowledgement, consult) in
        [(Acknowledgement::Async, 1), (Acknowledgement::SemiSync(1), 2), (Acknowledgement::Sync, 1)]
    {
        let catalogue = with_groups(acknowledgement);
        let primary = catalogue.groups[&GROUP].primary.0;
        let others: Vec<u64> = (1..=3).filter(|node| *node != primary).collect();
        let suspect = |node: u64| (node, Reconfiguration::Suspect);
        assert_eq!(
            after_requests(&catalogue, &[], &[suspect(others[0])]),
            None,
            "a single member may itself be isolated"
        );
        assert_eq!(
            after_requests(&catalogue, &[primary], &[suspect(primary)]),
            None,
            "the primary's own suspicion does not count"
        );
        let both = after_requests(&catalogue, &[], &[suspect(others[0]), suspect(others[1])])
            .expect("all members suspect it");
        let alone = after_requests(&catalogue, &[primary], &[suspect(others[1])])
            .expect("the controller also finds it silent");
        for (after, successor) in [(&both, None), (&alone, Some(others[1]))] {
            let group = &after.groups[&GROUP];
            assert!(successor.is_none_or(|successor| group.primary.0 == successor));
            assert!(others.contains(&group.primary.0));
            assert_eq!((group.term, group.version, group.consult), (2, 2, consult), "{acknowledgement:?}");
            assert_eq!(group.in_sync, others.iter().copied().map(NodeId).collect::<Vec<_>>());
            assert_eq!(group.witnesses.len(), 3);
            assert_eq!(group.settling, [NodeId(primary)]);
            assert!(!group.handed_over);
        }
        // The new primary is unconfirmed, so the same witnesses must be consulted if it fails too.
        let appointed = alone.groups[&GROUP].primary.0;
        let third = others.iter().copied().find(|node| *node != appointed).unwrap();
        assert_eq!(
            after_requests(&alone, &[], &[suspect(third)]),
            None,
            "a primary that has not started is expected to be silent"
        );
        let next =
            after_requests(&alone, &[appointed], &[suspect(third)]).expect("the third node takes over");
        let group = &next.groups[&GROUP];
        assert_eq!(
            (group.primary.0, group.term, group.consult, group.witnesses.len()),
            (third, 3, consult, 3)
        );
        let confirmed = after_requests(&next, &[], &[(third, Reconfiguration::Confirm(acknowledgement))])
            .expect("the primary is confirmed");
        let group = &confirmed.groups[&GROUP];
        assert!(group.witnesses.is_empty() && group.consult == 0 && group.settling.len() == 2);
        assert_eq!(
            after_requests(&confirmed, &[], &[(third, Reconfiguration::Confirm(acknowledgement))]),
            None,
            "once is enough"
        );
    }
}

#[test]
fn only_the_primary_changes_the_in_sync_set_at_the_current_version() {
    let catalogue = with_groups(Acknowledgement::Sync);
    let primary = catalogue.groups[&GROUP].primary;
    let other = *catalogue.groups[&GROUP].replicas.last().unwrap();
    let remove = Reconfiguration::Remove(vec![other]);
    assert_eq!(after_requests(&catalogue, &[], &[(other.0, Reconfiguration::Remove(vec![primary]))]), None);
    let removed =
        after_requests(&catalogue, &[], &[(primary.0, remove.clone())]).expect("the replica is removed");
    assert!(!removed.groups[&GROUP].in_sync.contains(&other));
    assert_eq!(removed.groups[&GROUP].term, 1, "the primary keeps its term");
    // A primary can neither remove itself nor admit a node that is not a replica.
    assert_eq!(after_requests(&removed, &[], &[(primary.0, Reconfiguration::Remove(vec![primary]))]), None);
    assert_eq!(after_requests(&removed, &[], &[(primary.0, Reconfiguration::Admit(NodeId(9)))]), None);
    assert_eq!(
        after_requests(&removed, &[], &[(primary.0, Reconfiguration::Appoint(other))]),
        None,
        "it is not in sync"
    );
    // A request for an earlier version is ignored.
    let late =
        ReconfigurationRequest { partition: GROUP, version: 1, from: primary, reconfiguration: remove };
    let requests = [late];
    let input = controller_input(&removed, &|_| Duration::ZERO, &[], &requests);
    assert_eq!(next_change(&input), None);
    let readmitted = after_requests(&removed, &[], &[(primary.0, Reconfiguration::Admit(other))])
        .expect("the replica is readmitted");
    assert!(readmitted.groups[&GROUP].in_sync.contains(&other));
    let handed = after_requests(&readmitted, &[], &[(primary.0, Reconfiguration::Appoint(other))])
        .expect("handed over");
    let group = &handed.groups[&GROUP];
    assert_eq!((group.primary, group.term, group.handed_over), (other, 2, true));
    assert!(group.in_sync.contains(&primary), "the former primary holds every entry");
    let renewed = after_requests(&handed, &[], &[(other.0, Reconfiguration::Renew)]).expect("another term");
    assert_eq!((renewed.groups[&GROUP].primary, renewed.groups[&GROUP].term), (other, 3));
}

#[test]
fn weaker_ack_level_applies_immediately_and_stronger_once_confirmed() {
    let alter = |acknowledgement| {
        let policy = Policy::PrimaryReplica { number: 0, options: PrimaryReplica::new(acknowledgement) };
        Change::AlterKeyspace { prefix: Bytes::from_static(b"p:"), policy, read: None }
    };
    let catalogue = with_groups(Acknowledgement::SemiSync(1));
    let primary = catalogue.groups[&GROUP].primary.0;
    let stronger = changed(&catalogue, &alter(Acknowledgement::Sync));
    assert_eq!(
        stronger.groups[&GROUP].guaranteed,
        Acknowledgement::SemiSync(1),
        "earlier writes have fewer copies"
    );
    let before = [(primary, Reconfiguration::Confirm(Acknowledgement::SemiSync(1)))];
    assert_eq!(after_requests(&stronger, &[], &before), None, "the request predates the keyspace change");
    let confirmed =
        after_requests(&stronger, &[], &[(primary, Reconfiguration::Confirm(Acknowledgement::Sync))])
            .expect("all members hold every write");
    assert_eq!(confirmed.groups[&GROUP].guaranteed, Acknowledgement::Sync);
    let weaker = changed(&confirmed, &alter(Acknowledgement::Async));
    assert_eq!(weaker.groups[&GROUP].guaranteed, Acknowledgement::Async);
    assert_eq!(weaker.groups[&GROUP].version, confirmed.groups[&GROUP].version + 1);
}

#[test]
fn groups_follow_their_partition_and_primaries_can_be_pinned() {
    let catalogue = genesis((1..=4).map(|number| member(number, number, 1)), 2, 2);
    let mut catalogue = with_keyspace(&catalogue, "p:", PrimaryReplica::new(Acknowledgement::Sync));
    let to = vec![NodeId(4), NodeId(3)];
    catalogue = changed(&catalogue, &Change::Place(vec![(PartitionId(0), to.clone())]));
    let input = controller_input(&catalogue, &|_| Duration::ZERO, &[], &[]);
    let mut next = next_change(&input);
    // The controller may move the partition elsewhere; the group follows in any case.
    for _ in 0..10 {
        let Some(change) = next else { break };
        catalogue = changed(&catalogue, &change);
        let input = controller_input(&catalogue, &|_| Duration::ZERO, &[], &[]);
        next = next_change(&input);
    }
    for (partition, group) in catalogue.groups_of(1) {
        assert_eq!(group.replicas, catalogue.partitions[(partition.0 & 1) as usize].wanted());
    }
    let prefix = Bytes::from_static(b"p:");
    let group = &catalogue.groups[&GROUP];
    let (first, second) = (group.replicas[0], group.replicas[1]);
    assert_eq!(group.preferred(), Some(first));
    let forced = |node: NodeId, dead: &[NodeId]| Change::Failover {
        prefix: Bytes::from_static(b"p:"),
        target: Target::Forced { node, dead: dead.to_vec(), except: Vec::new() },
    };
    refused(&catalogue, &forced(NodeId(9), &[]));
    let raft = Change::Failover { prefix: Bytes::new(), target: Target::Another };
    assert!(refused(&catalogue, &raft).contains("raft keyspace has no primaries"));
    let single = genesis([member(1, 1, 1), member(2, 2, 1)], 1, 2);
    let single = with_keyspace(&single, "p:", PrimaryReplica::new(Acknowledgement::Sync));
    let (one, two) = (single.groups[&GROUP].replicas[0], single.groups[&GROUP].replicas[1]);
    let pinned = changed(&single, &Change::Failover { prefix: prefix.clone(), target: Target::Another });
    assert_eq!(pinned.groups[&GROUP].preferred(), Some(two));
    let back = changed(&pinned, &Change::Failover { prefix: prefix.clone(), target: Target::Back });
    assert_eq!(back.groups[&GROUP].preferred(), Some(one));
    let healthy = changed(&single, &forced(two, &[]));
    let group = &healthy.groups[&GROUP];
    assert_eq!((group.primary, group.preferred()), (one, Some(two)), "a live primary hands over instead");
    let after_death = changed(&single, &forced(two, &[one]));
    let group = &after_death.groups[&GROUP];
    assert_eq!((group.primary, group.in_sync.as_slice(), group.consult), (two, &[two][..], 0));
    assert_eq!(group.settling, [one], "its lost writes are listed when it returns");
    // An appointed primary that is waiting for witnesses continues without them.
    let mut waiting = single.clone();
    waiting.groups.get_mut(&GROUP).unwrap().appoint(two, false);
    assert_eq!(waiting.groups[&GROUP].witnesses, [one, two]);
    let continued = changed(&waiting, &forced(two, &[one]));
    let (group, before) = (&continued.groups[&GROUP], &waiting.groups[&GROUP]);
    assert_eq!((group.primary, group.term, group.witnesses.len()), (two, before.term + 1, 0));
    let _ = second;
}

/// A former primary stays a member until it has listed its lost writes, unless it is leaving and dead.
#[test]
fn dead_leaving_former_primary_is_removed() {
    let catalogue = genesis((1..=4).map(|number| member(number, 0, 1)), 1, 3);
    let catalogue = with_keyspace(&catalogue, "p:", PrimaryReplica::new(Acknowledgement::Async));
    let one = catalogue.groups[&GROUP].primary;
    let two = catalogue.groups[&GROUP].replicas[1];
    let prefix = Bytes::from_static(b"p:");
    let dead = (1..=4).map(NodeId).filter(|node| *node != two).collect();
    let target = Target::Forced { node: two, dead, except: Vec::new() };
    let mut catalogue = changed(&catalogue, &Change::Failover { prefix, target });
    catalogue = changed(&catalogue, &Change::State { node: one, state: MemberState::Leaving });
    let limit = Duration::from_millis(catalogue.settings.replace_after_ms);
    let run_controller = |catalogue: &mut Catalogue, silent: Duration| {
        let silent_for = |node: NodeId| if node == one { silent } else { Duration::ZERO };
        for _ in 0..100 {
            let (partition, index) = (PartitionId(0), 1000 + catalogue.epoch);
            let voters = catalogue.partitions[0].moving_to.clone();
            let report = (!voters.is_empty()).then_some(Report { partition, index, voters });
            let reports: Vec<Report> = report.into_iter().collect();
            let input = controller_input(catalogue, &silent_for, &reports, &[]);
            let Some(change) = next_change(&input) else { return };
            *catalogue = changed(catalogue, &change);
        }
        panic!("the controller did not converge");
    };
    run_controller(&mut catalogue, limit - Duration::from_millis(1));
    assert!(catalogue.members.contains_key(&one), "its lost writes are still awaited");
    assert!(catalogue.groups[&GROUP].settling.contains(&one));
    run_controller(&mut catalogue, limit);
    assert!(catalogue.removed.contains_key(&one) && !catalogue.groups[&GROUP].settling.contains(&one));
}

#[test]
fn dismissed_replica_is_consulted_until_the_primary_confirms() {
    let catalogue = with_groups(Acknowledgement::Sync);
    let primary = catalogue.groups[&GROUP].primary.0;
    let other = (1..=3).find(|node| *node != primary).unwrap();
    let remove = [(primary, Reconfiguration::Remove(vec![NodeId(other)]))];
    let durable = after_requests(&catalogue, &[], &remove).unwrap();
    assert!(durable.groups[&GROUP].dismissed.is_empty(), "its acknowledged writes are on its disk");
    let options = PrimaryReplica { relaxed: true, ..PrimaryReplica::new(Acknowledgement::Sync) };
    let policy = Policy::PrimaryReplica { number: 0, options };
    let relaxed =
        changed(&catalogue, &Change::AlterKeyspace { prefix: Bytes::from_static(b"p:"), policy, read: None });
    let removed = after_requests(&relaxed, &[], &remove).unwrap();
    let group = &removed.groups[&GROUP];
    assert_eq!((group.dismissed.as_slice(), group.in_sync.len()), (&[NodeId(other)][..], 2));
    assert!(group.consulted().contains(&NodeId(other)) && group.involves(NodeId(other)));
    assert_eq!(round_trip(&removed), removed, "the records preserve it");
    let appointed = after_requests(&removed, &[], &[(primary, Reconfiguration::Appoint(NodeId(other)))])
        .expect("it holds more entries");
    assert_eq!(appointed.groups[&GROUP].primary, NodeId(other));
    let confirmed =
        after_requests(&removed, &[], &[(primary, Reconfiguration::Confirm(Acknowledgement::Sync))]).unwrap();
    assert!(confirmed.groups[&GROUP].dismissed.is_empty());
    assert_eq!(after_requests(&confirmed, &[], &[(primary, Reconfiguration::Appoint(NodeId(other)))]), None);
}

/// A leaving node may hold hints. It is removed once each of its shards has released them, or once it is
/// presumed dead.
#[test]
fn node_with_hints_is_not_removed() {
    let catalogue = genesis((1..=4).map(|number| member(number, 0, 1)), 1, 1);
    let options = crate::model::replica_set::Leaderless {
        replicas: 1,
        read: crate::model::replica_set::Level::Count(1),
        write: crate::model::replica_set::Level::Count(1),
        conflict: Default::default(),
        sloppy: false, // it may have been sloppy before
    };
    let policy = Policy::Leaderless { number: 0, options };
    let prefix = Bytes::from_static(b"p:");
    let mut catalogue = changed(&catalogue, &Change::CreateKeyspace { prefix, policy, read: None });
    let idle = catalogue
        .members
        .keys()
        .copied()
        .find(|node| !catalogue.has_replicas(*node) && !catalogue.voters.contains(node));
    let node = idle.expect("one of four nodes holds nothing");
    catalogue = changed(&catalogue, &Change::State { node, state: MemberState::Leaving });
    let limit = Duration::from_millis(catalogue.settings.replace_after_ms);
    let is_removed = |silent: Duration, shards: &[u8]| {
        let release = |shard: &u8| ReconfigurationRequest {
            partition: CATALOGUE,
            version: 0,
            from: node,
            reconfiguration: Reconfiguration::Release { shard: *shard, shard_count: 2 },
        };
        let requests: Vec<ReconfigurationRequest> = shards.iter().map(release).collect();
        let silent_for = |other: NodeId| if other == node { silent } else { Duration::ZERO };
        let input = controller_input(&catalogue, &silent_for, &[], &requests);
        next_change(&input) == Some(Change::Remove { node })
    };
    assert!(!is_removed(Duration::ZERO, &[]));
    assert!(!is_removed(Duration::ZERO, &[0]), "the other shard has not released its hints");
    assert!(!is_removed(Duration::ZERO, &[1, 1]));
    assert!(is_removed(Duration::ZERO, &[1, 0]));
    assert!(is_removed(limit, &[]), "it is presumed dead");
}
