//! Partition splits.

use super::*;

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
fn groups_of_a_growing_cluster_keep_their_shards() {
    let before = genesis((1..=3).map(|number| member(number, number, 1)), 1, 3);
    let after = finish_split(&changed(&before, &Change::Split { partition: PartitionId(0), first_slot: 9 }));
    for group in [CATALOGUE, PartitionId::of_keyspace(1, 1), PartitionId::of_keyspace(1, 11)] {
        let shard = before.placement().shard_of(group, 4);
        assert_eq!(after.placement().shard_of(group, 4), shard);
        assert_eq!(Lineage::new(1).shard_of(group, 4), Some(shard));
    }
}
