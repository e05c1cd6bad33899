//! Options of `primary-replica` keyspaces.

use consort_data::KeyLocator;

use super::*;

#[test]
fn unsatisfiable_options_are_refused() {
    let catalogue = genesis((1..=3).map(|number| member(number, number, 1)), 2, 3);
    let sync = PrimaryReplica::new(Acknowledgement::Sync);
    for options in [
        PrimaryReplica { replicas: 4, ..sync },
        PrimaryReplica { min_in_sync: 0, ..sync },
        PrimaryReplica { min_in_sync: 4, ..sync },
        PrimaryReplica { replicas: 2, min_in_sync: 3, ..sync },
        PrimaryReplica { max_lag_ms: 0, ..sync },
        PrimaryReplica { groups: MAX_GROUPS + 1, ..sync },
        PrimaryReplica::new(Acknowledgement::SemiSync(3)),
        PrimaryReplica { replicas: 1, ..PrimaryReplica::new(Acknowledgement::SemiSync(1)) },
    ] {
        refused(&catalogue, &create("p:", options));
    }
    let catalogue = with_groups(Acknowledgement::Sync);
    let policy = Policy::PrimaryReplica { number: 0, options: PrimaryReplica { min_in_sync: 9, ..sync } };
    refused(
        &catalogue,
        &Change::AlterKeyspace { prefix: Bytes::from_static(b"p:"), policy, read: None, regions: None },
    );
    let inner = with_keyspace(&catalogue, "p:q:", sync);
    let location = |key: &[u8]| KeyLocator::location_of(&inner.placement(), key).keyspace;
    assert_eq!((location(b"p:q:x"), location(b"p:q"), location(b"p:x")), (2, 1, 1));
}

#[test]
fn keys_of_a_single_group_need_not_share_a_slot() {
    let catalogue = genesis((1..=3).map(|number| member(number, number, 1)), 12, 3);
    let sync = PrimaryReplica::new(Acknowledgement::Sync);
    let mut catalogue = with_keyspace(&catalogue, "many:", sync);
    let prefixes: Vec<String> = (0..9).map(|number| format!("one{number}:")).collect();
    for prefix in &prefixes {
        catalogue = with_keyspace(&catalogue, prefix, PrimaryReplica { groups: 1, ..sync });
    }
    let placement = catalogue.placement();
    let is_together = |prefix: &str| {
        let locations = ["a", "b", "c"].map(|key| placement.location_of(format!("{prefix}{key}").as_bytes()));
        locations.iter().all(|location| *location == locations[0])
    };
    assert!(!is_together("") && !is_together("many:"));
    assert!(prefixes.iter().all(|prefix| is_together(prefix)));
    // Single-group keyspaces are spread over partitions, so that no node is primary of all, and are not moved
    // later.
    for node in 1..=3 {
        let led = catalogue.groups.all_primary().filter(|(partition, _)| partition.keyspace() > 1);
        let led = led.filter(|(_, group)| group.primary == NodeId(node)).count();
        assert!((1..=5).contains(&led), "node {node} leads {led}");
    }
    let options = PrimaryReplica { groups: 1, ..sync };
    let policy = Policy::PrimaryReplica { number: 2, options };
    assert_eq!(
        catalogue.keyspaces[&Bytes::from_static(b"one0:")].policy,
        policy,
        "the policy equals its decoded form"
    );
    assert_eq!(next_change(&controller_input(&catalogue, &|_| Duration::ZERO, &[], &[])), None);
    // With a single partition, all `raft` keys have the same location.
    let small = genesis((1..=3).map(|number| member(number, number, 1)), 1, 3).placement();
    assert_eq!(small.location_of(b"a"), small.location_of(b"b"));
}
