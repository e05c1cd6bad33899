//! Options of `primary-replica` keyspaces.

use consort_data::Homes;

use super::*;

#[test]
fn options_that_cannot_be_kept_are_refused() {
    let catalogue = genesis((1..=3).map(|number| member(number, number, 1)), 2, 3);
    let sync = PrimaryReplica::new(Acknowledgement::Sync);
    for options in [
        PrimaryReplica { replicas: 4, ..sync },
        PrimaryReplica { min_in_sync: 0, ..sync },
        PrimaryReplica { min_in_sync: 4, ..sync },
        PrimaryReplica { replicas: 2, min_in_sync: 3, ..sync },
        PrimaryReplica { max_lag_ms: 0, ..sync },
        PrimaryReplica { groups: 3, ..sync },
        PrimaryReplica::new(Acknowledgement::SemiSync(3)),
        PrimaryReplica { replicas: 1, ..PrimaryReplica::new(Acknowledgement::SemiSync(1)) },
    ] {
        refused(&catalogue, &create("p:", options));
    }
    let catalogue = with_groups(Acknowledgement::Sync);
    let policy = Policy::PrimaryReplica { number: 0, options: PrimaryReplica { min_in_sync: 9, ..sync } };
    refused(&catalogue, &Change::AlterKeyspace { prefix: Bytes::from_static(b"p:"), policy, read: None });
    // The next keyspace inside of the first is one of its own.
    let inner = with_keyspace(&catalogue, "p:q:", sync);
    let home = |key: &[u8]| consort_data::Homes::home_of(&inner.placement(), key).keyspace;
    assert_eq!((home(b"p:q:x"), home(b"p:q"), home(b"p:x")), (2, 1, 1));
}

#[test]
fn keys_need_not_share_a_slot_where_one_group_has_them_all() {
    let catalogue = genesis((1..=3).map(|number| member(number, number, 1)), 12, 3);
    let sync = PrimaryReplica::new(Acknowledgement::Sync);
    let mut catalogue = with_keyspace(&catalogue, "many:", sync);
    let prefixes: Vec<String> = (0..9).map(|number| format!("one{number}:")).collect();
    for prefix in &prefixes {
        catalogue = with_keyspace(&catalogue, prefix, PrimaryReplica { groups: 1, ..sync });
    }
    let placement = catalogue.placement();
    let is_together = |prefix: &str| {
        let homes = ["a", "b", "c"].map(|key| placement.home_of(format!("{prefix}{key}").as_bytes()));
        homes.iter().all(|home| *home == homes[0])
    };
    assert!(!is_together("") && !is_together("many:"));
    assert!(prefixes.iter().all(|prefix| is_together(prefix)));
    // They lie over one partition or another, so that no node is the primary of all of them, and stay there.
    for node in 1..=3 {
        let led = catalogue.groups.iter().filter(|(partition, _)| partition.keyspace() > 1);
        let led = led.filter(|(_, group)| group.primary == NodeId(node)).count();
        assert!((1..=5).contains(&led), "node {node} leads {led}");
    }
    let options = PrimaryReplica { groups: 0, ..sync };
    let policy = Policy::PrimaryReplica { number: 2, options };
    assert_eq!(catalogue.keyspaces[&Bytes::from_static(b"one0:")].policy, policy, "as it is read back");
    assert_eq!(next_change(&looking_at(&catalogue, &|_| Duration::ZERO, &[], &[])), None);
    // All that share the partitions are together while there is one.
    let small = genesis((1..=3).map(|number| member(number, number, 1)), 1, 3).placement();
    assert_eq!(small.home_of(b"a"), small.home_of(b"b"));
}
