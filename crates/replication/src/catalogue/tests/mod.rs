//! Changes, records and the steward: plans whole and balanced whatever joins and leaves.

use std::collections::BTreeSet;
use std::time::Duration;

use consort_core::{CATALOGUE, Random};
use consort_data::{Stamp, Table, View};
use consort_raft::group::{Acknowledgement, Ask, PrimaryReplica, Wish};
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
        Err(Refusal(text)) => panic!("{change:?} is refused: {text}"),
    }
}

fn looking_at<'a>(
    catalogue: &'a Catalogue,
    silent_for: &'a dyn Fn(NodeId) -> Duration,
    reports: &'a [Report],
    asks: &'a [Ask],
) -> Situation<'a> {
    Situation { catalogue, silent_for, has_spoken: &|_| true, reports, asks, heat: None, hot: 0 }
}

/// Lets the steward do all that is to do, with every move done at once. Returns how many replicas were moved.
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
        let situation = looking_at(catalogue, &silent_for, &reports, &[]);
        let Some(change) = next_change(&situation) else {
            assert_eq!(catalogue.moves(), 0);
            return moved;
        };
        if let Change::Settle(report) = &change {
            let record = &catalogue.partitions[report.partition.0 as usize];
            moved += report.voters.iter().filter(|voter| !record.replicas.contains(voter)).count();
        }
        *catalogue = changed(catalogue, &change);
        whole(catalogue);
    }
    panic!("the steward finds no end");
}

/// What holds at every moment.
fn whole(catalogue: &Catalogue) {
    let mut next = 0u32;
    let placement = catalogue.placement();
    for (partition, record) in placement.in_order() {
        assert_eq!(u32::from(record.first_slot), next, "slots without a gap");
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

/// The nodes that ought to hold partitions.
fn able(catalogue: &Catalogue) -> Vec<(NodeId, &Member)> {
    let active = |member: &Member| member.state == MemberState::Active && member.weight > 0;
    let able = catalogue.members.iter().filter(|(_, member)| active(member));
    able.map(|(id, member)| (*id, member)).collect()
}

fn replicas(catalogue: &Catalogue, node: NodeId) -> usize {
    catalogue.partitions.iter().filter(|record| record.replicas.contains(&node)).count()
}

fn leaderships(catalogue: &Catalogue, node: NodeId) -> usize {
    catalogue.partitions.iter().filter(|record| record.replicas[0] == node).count()
}

/// Can one node give up a leadership so that in the end another has one more, by way of others if need be?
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

/// What holds once the steward has nothing left to do. Balance is only asked for where zones do not forbid it.
fn settled(catalogue: &Catalogue) {
    let nodes = able(catalogue);
    let copies = (catalogue.settings.replication_factor as usize).min(nodes.len());
    let zones: BTreeSet<&str> = nodes.iter().map(|(_, member)| member.zone.as_str()).collect();
    let sizes = |zone: &str| nodes.iter().filter(|(_, member)| member.zone == zone).count();
    for record in &catalogue.partitions {
        assert_eq!(record.replicas.len(), copies);
        assert!(record.replicas.iter().all(|node| nodes.iter().any(|(id, _)| id == node)), "on an able node");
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
        // Whoever is crowded into a zone may not hold enough to lead as much as others.
        let all_hold_enough = nodes.iter().all(|(id, _)| replicas(catalogue, *id) > *most);
        // Nor may one who leads too many share a partition with one who leads fewer, not even by way of others.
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
fn come_and_go(seed: u64, partitions: u32, copies: u32, zones: u64, weighted: bool) {
    let mut random = Random::new(seed);
    let mut number = 0;
    let mut draw = |random: &mut Random| {
        number += 1;
        let weight = if weighted { 1 + random.below(4) as u32 } else { 1 };
        member(number, random.below(zones), weight)
    };
    let founders: Vec<_> = (0..u64::from(copies) + random.below(4)).map(|_| draw(&mut random)).collect();
    let mut catalogue = genesis(founders, partitions, copies);
    whole(&catalogue);
    assert_eq!(run(&mut catalogue, &BTreeSet::new()), 0, "the first placement is settled");
    settled(&catalogue);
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
        // What would leave too few nodes is refused, and then nothing is changed.
        if let Ok((after, touched)) = change.apply(&catalogue)
            && !touched.is_empty()
        {
            catalogue = after;
            whole(&catalogue);
            run(&mut catalogue, &silent);
        }
    }
    run(&mut catalogue, &BTreeSet::new());
    settled(&catalogue);
}

/// One history in some thousands (two copies, three zones) after which one led 21 partitions and two led 19.
#[test]
fn who_leads_too_many_passes_them_to_whoever_can_have_more() {
    come_and_go(10_041_367_484_904_992_876, 75, 2, 3, false);
}

/// One history in some thousands after which a partition was to be led by node 6 before node 2, and once that was so the other
/// way round, for ever.
#[test]
fn plans_come_to_rest() {
    come_and_go(5_100_744_900_279_962_913, 30, 3, 5, true);
}

/// Changes of leader were applied before the moves that they were planned with, and undid each other for ever.
#[test]
fn leaders_do_not_alternate_while_a_move_is_pending() {
    come_and_go(9_374_035_110_124_607_624, 44, 2, 3, true);
}

proptest! {
    // New cases on each run; PROPTEST_CASES sets how many.
    #[test]
    fn partitions_are_whole_balanced_and_spread_whatever_joins_and_leaves(
        seed in any::<u64>(),
        partitions in 1u32..80,
        copies in 1u32..6,
        zones in 1u64..6,
        weighted in any::<bool>(),
    ) {
        come_and_go(seed, partitions, copies, zones, weighted);
    }

    #[test]
    fn no_more_is_moved_than_one_of_equal_nodes_takes_or_leaves(
        nodes in 3u64..14,
        partitions in 3u32..300,
        zoned in any::<bool>(),
    ) {
        let zone = |number: u64| if zoned { number } else { 0 };
        let members = (1..=nodes).map(|number| member(number, zone(number), 1));
        let mut catalogue = genesis(members, partitions, 3);
        settled(&catalogue);
        let total = partitions as usize * 3;
        let (node, newcomer) = member(nodes + 1, zone(nodes + 1), 1);
        catalogue = changed(&catalogue, &Change::Join { node, member: newcomer, replaces: None });
        let moved = run(&mut catalogue, &BTreeSet::new());
        settled(&catalogue);
        prop_assert!(moved <= total / (nodes as usize + 1) + 1, "{} of {} moved to one of {}", moved, total, nodes + 1);
        let before = replicas(&catalogue, NodeId(1));
        catalogue = changed(&catalogue, &Change::State { node: NodeId(1), state: MemberState::Leaving });
        let moved = run(&mut catalogue, &BTreeSet::new());
        settled(&catalogue);
        prop_assert!(moved <= before + 1, "{} moved off a node with {}", moved, before);
        prop_assert!(!catalogue.members.contains_key(&NodeId(1)) && catalogue.removed.contains_key(&NodeId(1)));
    }
}

#[test]
fn the_first_placement_goes_round_and_leaders_are_balanced() {
    let catalogue = genesis((1..=3).map(|number| member(number, 0, 1)), 12, 3);
    assert_eq!(catalogue.voters, [NodeId(1), NodeId(2), NodeId(3)]);
    assert!((1..=3).all(|node| leaderships(&catalogue, NodeId(node)) == 4));
    assert_eq!(catalogue.partitions[1].replicas, [NodeId(2), NodeId(3), NodeId(1)]);
}

/// Applies what a change's call says to a table, as the leader of the catalogue does.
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
fn a_change_is_a_transaction_on_the_records_that_holds_for_one_catalogue_only() {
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
    assert!(!commit(&mut table, other), "made up for a catalogue that is no more");
    let second = record::load(&table).unwrap();
    assert_eq!((second.epoch, second.members[&NodeId(2)].weight), (2, 5));
    assert_eq!(record::epoch_of(&table), Ok(2));
    assert!(weight(5).call(&second).unwrap().is_none(), "it is so already");
    for (known, expected) in
        [(&first, consort_resp::Value::NullArray), (&second, consort_resp::Value::Array(Vec::new()))]
    {
        let Call::Transaction { commands, watches } = unchanged(known) else { panic!("a transaction") };
        let view = View::new(&table, None, 5);
        let prepared = consort_data::prepare_transaction(&commands, &watches, &view, &Stamp::default());
        assert_eq!((prepared.reply, prepared.mutation), (expected, None), "is it what is known?");
    }
    let drop = Change::DropKeyspace { prefix: "x:".into() };
    let create = Change::CreateKeyspace { prefix: "x:".into(), policy: Policy::Raft, read: None };
    assert!(commit(&mut table, create.call(&second).unwrap().unwrap()));
    let third = record::load(&table).unwrap();
    assert!(commit(&mut table, drop.call(&third).unwrap().unwrap()));
    assert_eq!(record::load(&table).unwrap().keyspaces.len(), 1);
}

#[test]
fn a_node_that_was_removed_or_lost_its_disk_is_not_let_in_again() {
    let mut catalogue = genesis((1..=3).map(|number| member(number, 0, 1)), 6, 3);
    let (old, mut again) = member(2, 0, 1);
    again.format = 77;
    let wiped = Change::Join { node: old, member: again.clone(), replaces: None };
    assert!(wiped.apply(&catalogue).unwrap_err().0.contains("its disk was replaced or emptied"));
    let taken = Change::Join { node: NodeId(9), member: again.clone(), replaces: None };
    assert!(taken.apply(&catalogue).unwrap_err().0.contains("the name 'n002'"));
    let stands_in = Change::Join { node: NodeId(9), member: again.clone(), replaces: Some(old) };
    catalogue = changed(&catalogue, &stands_in);
    assert!(catalogue.partitions.iter().all(|record| record.moving_to.contains(&NodeId(9))));
    assert_eq!(catalogue.voters, [NodeId(1), NodeId(3), NodeId(9)]);
    let back = Change::Join { node: old, member: again, replaces: None };
    assert!(back.apply(&catalogue).unwrap_err().0.contains("was removed or replaced"));
    run(&mut catalogue, &BTreeSet::new());
    settled(&catalogue);
}

#[test]
fn too_few_nodes_are_never_left() {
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
    assert!(Change::Remove { node }.apply(&catalogue).unwrap_err().0.contains("votes on the catalogue"));
}

#[test]
fn what_a_leader_reports_late_or_twice_changes_nothing() {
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
    assert_eq!(record(&catalogue).replicas, ids(&[4, 1, 3]), "it is so, whoever wanted it");
}

/// The catalogue by way of its records.
fn load_of(catalogue: &Catalogue) -> Catalogue {
    let mut table = Table::new();
    let found = Change::Found(Box::new(catalogue.clone()));
    assert!(commit(&mut table, found.call(&Catalogue::default()).unwrap().unwrap()));
    record::load(&table).expect("it is readable")
}

fn refused(catalogue: &Catalogue, change: &Change) -> String {
    match change.apply(catalogue) {
        Err(Refusal(text)) => text,
        Ok(_) => panic!("{change:?} is not refused"),
    }
}

/// The leader of the partition that is being split off speaks up.
fn ended(catalogue: &Catalogue) -> Catalogue {
    let split = catalogue.split.expect("a split is under way");
    let voters = catalogue.partitions[split.parent.0 as usize].replicas.clone();
    changed(catalogue, &Change::Settle(Report { partition: split.child, index: 1, voters }))
}

#[test]
fn a_partition_is_split_and_what_came_of_it_again() {
    let catalogue = genesis((1..=4).map(|number| member(number, number, 1)), 4, 3);
    let split = |partition, first_slot| Change::Split { partition: PartitionId(partition), first_slot };
    for (change, says) in [
        (split(4, 1), "no partition 4"),
        (split(1, 4096), "slots 4097 to 8191"),
        (split(1, 8192), "slots 4097 to 8191"),
        (split(0, 0), "slots 1 to 4095"),
        (Change::Partitions(3), "there are 4 partitions"),
        (Change::Partitions(16385), "up to 16384"),
    ] {
        assert!(refused(&catalogue, &change).contains(says), "{change:?}");
    }
    let splitting = changed(&catalogue, &split(1, 5000));
    whole(&splitting);
    assert_eq!(splitting.placement().partition_of(6000), PartitionId(1), "not before it is there");
    assert_eq!(splitting.placement().parent_of(PartitionId(4)), Some(PartitionId(1)));
    assert!(refused(&splitting, &split(2, 9000)).contains("partition 1 is being split"));
    assert!(refused(&splitting, &Change::Partitions(4)).contains("there are 5 partitions"));

    let once = ended(&splitting);
    whole(&once);
    let placement = once.placement();
    assert_eq!((placement.layout(), once.split), (5, None));
    assert_eq!(placement.partition_of(4999), PartitionId(1));
    assert_eq!(placement.partition_of(5000), PartitionId(4));
    assert_eq!(placement.partition_of(8191), PartitionId(4));
    assert_eq!(placement.partition_of(8192), PartitionId(2));
    assert_eq!(once.partitions[4].replicas, once.partitions[1].replicas);
    assert_eq!(once.partitions[4].settled_at, 1);

    let twice = ended(&changed(&once, &split(4, 7000)));
    whole(&twice);
    let placement = twice.placement();
    assert_eq!(placement.parent_of(PartitionId(5)), Some(PartitionId(4)));
    assert_eq!(placement.root_of(PartitionId(5)), PartitionId(1));
    assert_eq!(placement.root_of(PartitionId(3)), PartitionId(3));
    for lanes in 1..5 {
        assert_eq!(placement.lane_of(PartitionId(5), lanes), placement.lane_of(PartitionId(1), lanes));
    }
    assert_eq!(load_of(&twice), twice, "it survives its records");
}

/// As the steward does it: until there are as many as are wanted, all of about the same size, balanced as ever.
#[test]
fn partitions_are_split_until_there_are_as_many_as_are_wanted() {
    let mut catalogue = genesis((1..=5).map(|number| member(number, number, 1)), 3, 3);
    catalogue = changed(&catalogue, &Change::Partitions(48));
    while catalogue.partitions.len() < 48 {
        run(&mut catalogue, &BTreeSet::new());
        catalogue = ended(&catalogue);
        whole(&catalogue);
    }
    run(&mut catalogue, &BTreeSet::new());
    settled(&catalogue);
    assert_eq!(catalogue.split, None);
    let widths = catalogue.partitions.iter().map(|record| record.last_slot - record.first_slot + 1);
    let widths: Vec<u16> = widths.collect();
    assert!(widths.iter().max() <= widths.iter().min().map(|least| least * 2 + 1).as_ref(), "{widths:?}");
}

/// To the last slot: a partition of one slot cannot be split.
#[test]
fn there_are_as_many_partitions_as_slots_at_the_most() {
    let mut catalogue = genesis([member(1, 1, 1)], 16383, 1);
    catalogue = changed(&catalogue, &Change::Partitions(16384));
    run(&mut catalogue, &BTreeSet::new());
    catalogue = ended(&catalogue);
    whole(&catalogue);
    run(&mut catalogue, &BTreeSet::new());
    assert_eq!((catalogue.partitions.len(), catalogue.split), (16384, None));
    let single = Change::Split { partition: PartitionId(0), first_slot: 0 };
    assert!(refused(&catalogue, &single).contains("a single slot"));
}

#[test]
fn a_key_belongs_to_the_keyspace_of_the_longest_prefix() {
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
fn records_have_their_keys_and_only_those() {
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
        assert_eq!(Record::of_key(&record.key()), Some(record));
    }
    for key in ["", "x", "epoch/", "member/1", "member/000000000000000G", "partition/000000001", "nothing/1"]
    {
        assert_eq!(Record::of_key(key.as_bytes()), None, "{key}");
    }
}

/// Bytes that are on disks by now: a change of format adds a version and keeps these.
#[test]
fn version_1_of_the_records() {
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
fn a_keyspace_with_groups_has_one_over_each_partition_and_takes_them_with_it() {
    let catalogue = with_groups(Acknowledgement::SemiSync(1));
    let placement = catalogue.placement();
    for (slot, position) in [(0, 0), (8191, 0), (8192, 1), (16383, 1)] {
        assert_eq!(
            placement.at(consort_data::Home { keyspace: 1, slot }),
            PartitionId::of_keyspace(1, position)
        );
        assert_eq!(placement.at(consort_data::Home { keyspace: 0, slot }), PartitionId(position.into()));
    }
    let home = |key: &[u8]| consort_data::Homes::home_of(&placement, key).keyspace;
    assert_eq!((home(b"p:x"), home(b"p"), home(b"x")), (1, 0, 0));
    for (partition, group) in catalogue.groups_of(1) {
        let partition = &catalogue.partitions[(partition.0 & 1) as usize];
        assert_eq!(group.replicas, partition.replicas);
        assert_eq!((group.term, group.version, group.in_sync.len()), (1, 1, 3));
    }
    // Read back as it was written.
    let mut table = Table::new();
    assert!(commit(
        &mut table,
        Change::Found(Box::new(catalogue.clone())).call(&Catalogue::default()).unwrap().unwrap()
    ));
    assert_eq!(load(&table), Ok(catalogue.clone()));
    // A number is never used again, whatever is left of its keyspace on some disk.
    let dropped = changed(&catalogue, &Change::DropKeyspace { prefix: Bytes::from_static(b"p:") });
    assert!(dropped.groups.is_empty() && dropped.placement().prefixes.is_empty());
    let again = with_keyspace(&dropped, "p:", PrimaryReplica::new(Acknowledgement::Async));
    assert_eq!(again.groups_of(1).count(), 0);
    assert_eq!(again.groups_of(2).count(), 2);
}

/// What the steward makes of these wishes of the group's present version.
fn asked(catalogue: &Catalogue, silent: &[u64], wishes: &[(u64, Wish)]) -> Option<Catalogue> {
    let version = catalogue.groups[&GROUP].version;
    let ask = |(from, wish): &(u64, Wish)| {
        let (from, wish) = (NodeId(*from), wish.clone());
        Ask { partition: GROUP, version, from, wish }
    };
    let asks: Vec<Ask> = wishes.iter().map(ask).collect();
    let silent_for = |node: NodeId| Duration::from_secs(if silent.contains(&node.0) { 5 } else { 0 });
    let situation = looking_at(catalogue, &silent_for, &[], &asks);
    let change = next_change(&situation)?;
    assert!(matches!(change, Change::Configure(_)), "{change:?}");
    Some(changed(catalogue, &change))
}

#[test]
fn a_primary_is_deposed_if_all_miss_it_or_one_does_and_the_steward_too() {
    for (acknowledgement, consult) in
        [(Acknowledgement::Async, 1), (Acknowledgement::SemiSync(1), 2), (Acknowledgement::Sync, 1)]
    {
        let catalogue = with_groups(acknowledgement);
        let primary = catalogue.groups[&GROUP].primary.0;
        let others: Vec<u64> = (1..=3).filter(|node| *node != primary).collect();
        let suspect = |node: u64| (node, Wish::Suspect);
        assert_eq!(asked(&catalogue, &[], &[suspect(others[0])]), None, "one may be cut off by itself");
        assert_eq!(asked(&catalogue, &[primary], &[suspect(primary)]), None, "not by its own word");
        let both = asked(&catalogue, &[], &[suspect(others[0]), suspect(others[1])]).expect("all miss it");
        let alone = asked(&catalogue, &[primary], &[suspect(others[1])]).expect("the steward misses it, too");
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
        // It has confirmed nothing yet: who may hold more is still to be asked if it fails, too.
        let appointed = alone.groups[&GROUP].primary.0;
        let third = others.iter().copied().find(|node| *node != appointed).unwrap();
        assert_eq!(asked(&alone, &[], &[suspect(third)]), None, "one that has not begun is not heard of");
        let next = asked(&alone, &[appointed], &[suspect(third)]).expect("the third one");
        let group = &next.groups[&GROUP];
        assert_eq!(
            (group.primary.0, group.term, group.consult, group.witnesses.len()),
            (third, 3, consult, 3)
        );
        let confirmed = asked(&next, &[], &[(third, Wish::Confirm(acknowledgement))]).expect("it has begun");
        let group = &confirmed.groups[&GROUP];
        assert!(group.witnesses.is_empty() && group.consult == 0 && group.settling.len() == 2);
        assert_eq!(
            asked(&confirmed, &[], &[(third, Wish::Confirm(acknowledgement))]),
            None,
            "once is enough"
        );
    }
}

#[test]
fn only_the_primary_says_who_is_in_sync_and_only_of_the_present_version() {
    let catalogue = with_groups(Acknowledgement::Sync);
    let primary = catalogue.groups[&GROUP].primary;
    let other = *catalogue.groups[&GROUP].replicas.last().unwrap();
    let remove = Wish::Remove(vec![other]);
    assert_eq!(asked(&catalogue, &[], &[(other.0, Wish::Remove(vec![primary]))]), None);
    let removed = asked(&catalogue, &[], &[(primary.0, remove.clone())]).expect("it is removed");
    assert!(!removed.groups[&GROUP].in_sync.contains(&other));
    assert_eq!(removed.groups[&GROUP].term, 1, "the primary goes on");
    // A primary does not remove itself, nor is a stranger let in.
    assert_eq!(asked(&removed, &[], &[(primary.0, Wish::Remove(vec![primary]))]), None);
    assert_eq!(asked(&removed, &[], &[(primary.0, Wish::Admit(NodeId(9)))]), None);
    assert_eq!(asked(&removed, &[], &[(primary.0, Wish::Appoint(other))]), None, "it is not in sync");
    // What was asked for before is asked of another configuration.
    let late = Ask { partition: GROUP, version: 1, from: primary, wish: remove };
    let asks = [late];
    let situation = looking_at(&removed, &|_| Duration::ZERO, &[], &asks);
    assert_eq!(next_change(&situation), None);
    let whole = asked(&removed, &[], &[(primary.0, Wish::Admit(other))]).expect("it is back");
    assert!(whole.groups[&GROUP].in_sync.contains(&other));
    let handed = asked(&whole, &[], &[(primary.0, Wish::Appoint(other))]).expect("handed over");
    let group = &handed.groups[&GROUP];
    assert_eq!((group.primary, group.term, group.handed_over), (other, 2, true));
    assert!(group.in_sync.contains(&primary), "who hands over holds everything");
    let renewed = asked(&handed, &[], &[(other.0, Wish::Renew)]).expect("another term");
    assert_eq!((renewed.groups[&GROUP].primary, renewed.groups[&GROUP].term), (other, 3));
}

#[test]
fn weaker_acknowledgement_counts_at_once_and_stronger_one_when_it_is_confirmed() {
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
        "what was before holds less"
    );
    let before = [(primary, Wish::Confirm(Acknowledgement::SemiSync(1)))];
    assert_eq!(asked(&stronger, &[], &before), None, "it asked when the keyspace was not altered yet");
    let confirmed = asked(&stronger, &[], &[(primary, Wish::Confirm(Acknowledgement::Sync))])
        .expect("all hold everything");
    assert_eq!(confirmed.groups[&GROUP].guaranteed, Acknowledgement::Sync);
    let weaker = changed(&confirmed, &alter(Acknowledgement::Async));
    assert_eq!(weaker.groups[&GROUP].guaranteed, Acknowledgement::Async);
    assert_eq!(weaker.groups[&GROUP].version, confirmed.groups[&GROUP].version + 1);
}

#[test]
fn groups_follow_their_partition_and_operators_may_pin_primaries() {
    let catalogue = genesis((1..=4).map(|number| member(number, number, 1)), 2, 2);
    let mut catalogue = with_keyspace(&catalogue, "p:", PrimaryReplica::new(Acknowledgement::Sync));
    let to = vec![NodeId(4), NodeId(3)];
    catalogue = changed(&catalogue, &Change::Place(vec![(PartitionId(0), to.clone())]));
    let situation = looking_at(&catalogue, &|_| Duration::ZERO, &[], &[]);
    let mut next = next_change(&situation);
    // The steward may have the partition elsewhere; the group follows in any case.
    for _ in 0..10 {
        let Some(change) = next else { break };
        catalogue = changed(&catalogue, &change);
        let situation = looking_at(&catalogue, &|_| Duration::ZERO, &[], &[]);
        next = next_change(&situation);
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
    assert!(refused(&catalogue, &raft).contains("raft has no primaries"));
    let single = genesis([member(1, 1, 1), member(2, 2, 1)], 1, 2);
    let single = with_keyspace(&single, "p:", PrimaryReplica::new(Acknowledgement::Sync));
    let (one, two) = (single.groups[&GROUP].replicas[0], single.groups[&GROUP].replicas[1]);
    let pinned = changed(&single, &Change::Failover { prefix: prefix.clone(), target: Target::Another });
    assert_eq!(pinned.groups[&GROUP].preferred(), Some(two));
    let back = changed(&pinned, &Change::Failover { prefix: prefix.clone(), target: Target::Back });
    assert_eq!(back.groups[&GROUP].preferred(), Some(one));
    let healthy = changed(&single, &forced(two, &[]));
    let group = &healthy.groups[&GROUP];
    assert_eq!((group.primary, group.preferred()), (one, Some(two)), "it has a primary, which hands over");
    let of_dead = changed(&single, &forced(two, &[one]));
    let group = &of_dead.groups[&GROUP];
    assert_eq!((group.primary, group.in_sync.as_slice(), group.consult), (two, &[two][..], 0));
    assert_eq!(group.settling, [one], "what it has is listed when it comes back");
    // One that was appointed, and waits for others that may hold more, goes on without them.
    let mut waiting = single.clone();
    waiting.groups.get_mut(&GROUP).unwrap().appoint(two, false);
    assert_eq!(waiting.groups[&GROUP].witnesses, [one, two]);
    let gone_on = changed(&waiting, &forced(two, &[one]));
    let (group, before) = (&gone_on.groups[&GROUP], &waiting.groups[&GROUP]);
    assert_eq!((group.primary, group.term, group.witnesses.len()), (two, before.term + 1, 0));
    let _ = second;
}

/// One that has to list what it lost stays a member until it has, but not for ever if it was told to leave and is dead.
#[test]
fn a_dead_node_that_was_told_to_leave_is_let_go() {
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
    let steward = |catalogue: &mut Catalogue, silent: Duration| {
        let silent_for = |node: NodeId| if node == one { silent } else { Duration::ZERO };
        for _ in 0..100 {
            let (partition, index) = (PartitionId(0), 1000 + catalogue.epoch);
            let voters = catalogue.partitions[0].moving_to.clone();
            let settled = (!voters.is_empty()).then_some(Report { partition, index, voters });
            let reports: Vec<Report> = settled.into_iter().collect();
            let situation = looking_at(catalogue, &silent_for, &reports, &[]);
            let Some(change) = next_change(&situation) else { return };
            *catalogue = changed(catalogue, &change);
        }
        panic!("the steward finds no end");
    };
    steward(&mut catalogue, limit - Duration::from_millis(1));
    assert!(catalogue.members.contains_key(&one), "its list is waited for");
    assert!(catalogue.groups[&GROUP].settling.contains(&one));
    steward(&mut catalogue, limit);
    assert!(catalogue.removed.contains_key(&one) && !catalogue.groups[&GROUP].settling.contains(&one));
}

#[test]
fn who_is_dismissed_may_be_asked_until_the_primary_knows_it() {
    let catalogue = with_groups(Acknowledgement::Sync);
    let primary = catalogue.groups[&GROUP].primary.0;
    let other = (1..=3).find(|node| *node != primary).unwrap();
    let remove = [(primary, Wish::Remove(vec![NodeId(other)]))];
    let durable = asked(&catalogue, &[], &remove).unwrap();
    assert!(durable.groups[&GROUP].dismissed.is_empty(), "what it had acknowledged is on its disk");
    let options = PrimaryReplica { relaxed: true, ..PrimaryReplica::new(Acknowledgement::Sync) };
    let policy = Policy::PrimaryReplica { number: 0, options };
    let relaxed =
        changed(&catalogue, &Change::AlterKeyspace { prefix: Bytes::from_static(b"p:"), policy, read: None });
    let removed = asked(&relaxed, &[], &remove).unwrap();
    let group = &removed.groups[&GROUP];
    assert_eq!((group.dismissed.as_slice(), group.in_sync.len()), (&[NodeId(other)][..], 2));
    assert!(group.consulted().contains(&NodeId(other)) && group.places(NodeId(other)));
    assert_eq!(load_of(&removed), removed, "the records say so");
    let appointed = asked(&removed, &[], &[(primary, Wish::Appoint(NodeId(other)))]).expect("it holds more");
    assert_eq!(appointed.groups[&GROUP].primary, NodeId(other));
    let confirmed = asked(&removed, &[], &[(primary, Wish::Confirm(Acknowledgement::Sync))]).unwrap();
    assert!(confirmed.groups[&GROUP].dismissed.is_empty());
    assert_eq!(asked(&confirmed, &[], &[(primary, Wish::Appoint(NodeId(other)))]), None);
}

/// A node that is to go may hold what others count on: it goes when each of its shards has said that it does not, or when it has been silent for so
/// long that it is taken for dead.
#[test]
fn a_node_with_hints_is_not_let_go() {
    let catalogue = genesis((1..=4).map(|number| member(number, 0, 1)), 1, 1);
    let options = crate::model::replica_set::Leaderless {
        replicas: 1,
        read: crate::model::replica_set::Level::Count(1),
        write: crate::model::replica_set::Level::Count(1),
        conflict: Default::default(),
        sloppy: false, // it may have been
    };
    let policy = Policy::Leaderless { number: 0, options };
    let prefix = Bytes::from_static(b"p:");
    let mut catalogue = changed(&catalogue, &Change::CreateKeyspace { prefix, policy, read: None });
    let idle = catalogue
        .members
        .keys()
        .copied()
        .find(|node| !catalogue.holds_anything(*node) && !catalogue.voters.contains(node));
    let node = idle.expect("one of four has nothing");
    catalogue = changed(&catalogue, &Change::State { node, state: MemberState::Leaving });
    let limit = Duration::from_millis(catalogue.settings.replace_after_ms);
    let is_removed = |silent: Duration, lanes: &[u8]| {
        let release = |lane: &u8| Ask {
            partition: CATALOGUE,
            version: 0,
            from: node,
            wish: Wish::Release { lane: *lane, lanes: 2 },
        };
        let asks: Vec<Ask> = lanes.iter().map(release).collect();
        let silent_for = |other: NodeId| if other == node { silent } else { Duration::ZERO };
        let situation = looking_at(&catalogue, &silent_for, &[], &asks);
        next_change(&situation) == Some(Change::Remove { node })
    };
    assert!(!is_removed(Duration::ZERO, &[]));
    assert!(!is_removed(Duration::ZERO, &[0]), "the other shard has not said so");
    assert!(!is_removed(Duration::ZERO, &[1, 1]));
    assert!(is_removed(Duration::ZERO, &[1, 0]));
    assert!(is_removed(limit, &[]), "it is dead");
}
