//! Placement by region, and the refusals that keep keys in their regions.

use std::collections::BTreeSet;

use consort_cluster::catalogue::{
    Catalogue, Change, Home, Member, MemberState, MoveOrder, Settings, ends_ack_regions, plan,
};
use consort_cluster::health::domain_losses;
use consort_cluster::model::policy::{Policy, RaftGroups};
use consort_cluster::model::regions::RegionPolicy;
use consort_types::NodeId;

/// Each node has its own zone. Those of region `w` are witnesses.
fn founded(regions: &[&str], partitions: u32) -> Catalogue {
    let member = |number: u64| {
        let (name, zone, state) = (format!("n{number}"), format!("z{number}"), MemberState::Active);
        let (client, peer) = Default::default();
        (NodeId(number), Member { name, client, peer, zone, weight: 1, state, format: number })
    };
    let settings = Settings { replication_factor: 3, concurrent_moves: 1, ..Settings::default() };
    let genesis = Catalogue::genesis((1..=regions.len() as u64).map(member).collect(), partitions, settings);
    (1..).map(NodeId).zip(regions).fold(genesis, |catalogue, (node, region)| {
        after(&catalogue, Change::Region { node, region: region.to_string(), is_witness: *region == "w" })
    })
}

fn after(catalogue: &Catalogue, change: Change) -> Catalogue {
    change.apply(catalogue).expect("the change is valid").0
}

fn refusal(catalogue: &Catalogue, change: Change) -> String {
    change.apply(catalogue).expect_err("the change is invalid").0
}

fn raft(replicas: u32) -> Policy {
    Policy::RaftGroups { number: 0, options: RaftGroups { groups: 8, replicas } }
}

fn create(prefix: &'static str, copies: &[(&str, u32)], leader: Option<&str>) -> Change {
    let copies = copies.iter().map(|(region, copies)| (region.to_string(), *copies)).collect();
    let regions = RegionPolicy { copies, leader: leader.map(String::from), acknowledging: 0 };
    let policy = raft(regions.total_copies());
    Change::CreateKeyspace { prefix: prefix.into(), policy, read: None, regions: Some(regions) }
}

fn regions_of<'a>(catalogue: &'a Catalogue, nodes: &[NodeId]) -> Vec<&'a str> {
    nodes.iter().map(|node| catalogue.region_of(*node).unwrap_or_default()).collect()
}

#[test]
fn groups_have_their_copies_in_each_region_and_a_witness_last() {
    let cluster = founded(&["eu", "eu", "eu", "us", "us", "w"], 1);
    let copies = [("eu", 2), ("us", 2), ("w", 1)];
    let led = after(&cluster, create("k:", &copies, Some("us")));
    for (_, group) in led.groups.all_raft() {
        assert_eq!(regions_of(&led, &group.founders), ["us", "us", "eu", "eu", "w"]);
    }
    let free = after(&cluster, create("k:", &copies, None));
    let leading = free.groups.all_raft().map(|(_, group)| regions_of(&free, &group.founders)[0]);
    assert_eq!(BTreeSet::from_iter(leading), ["eu", "us"].into());
}

#[test]
fn dead_node_is_replaced_only_within_its_region() {
    let cluster = founded(&["eu", "eu", "eu", "us", "us"], 1);
    let mut catalogue = after(&cluster, create("k:", &[("eu", 2)], None));
    for (dead, candidates) in [(1, &[2, 3][..]), (2, &[1, 2, 3])] {
        catalogue = after(&catalogue, Change::State { node: NodeId(dead), state: MemberState::Silent });
        for nodes in catalogue.spread_groups().values() {
            assert!(nodes.len() == 2 && nodes.iter().all(|node| candidates.contains(&node.0)), "{nodes:?}");
        }
    }
}

#[test]
fn no_region_holds_a_majority_of_a_partition_or_the_catalogue() {
    let mut catalogue = founded(&["eu", "eu", "eu", "us", "us", "us", "w"], 12);
    let planned = plan::plan(&catalogue);
    for nodes in &planned {
        let regions = regions_of(&catalogue, nodes);
        assert!(BTreeSet::from_iter(&regions).len() == 3 && regions[0] != "w", "{regions:?}");
    }
    catalogue.partitions.iter_mut().zip(&planned).for_each(|(record, nodes)| record.replicas = nodes.clone());
    assert_eq!(plan::plan(&catalogue), planned, "the plan holds still");
    let voters = plan::catalogue_voters(&catalogue);
    assert_eq!(regions_of(&catalogue, &voters), ["eu", "eu", "us", "us", "w"]);
}

#[test]
fn unsatisfiable_regions_are_refused_with_the_reason() {
    let cluster = founded(&["eu", "eu", "us", "us", "w"], 1);
    for (change, reason) in [
        (create("k:", &[("ap", 1)], None), "no node is in region 'ap'; the regions are eu, us, w"),
        (create("k:", &[("eu", 3)], None), "region eu has 2 active nodes for 3 copies"),
        (create("k:", &[("eu", 2)], Some("us")), "LEADER-REGION us is not one of REGIONS eu=2"),
        (create("k:", &[("eu", 2), ("w", 1)], Some("w")), "LEADER-REGION w has only witnesses"),
    ] {
        assert!(refusal(&cluster, change).starts_with(reason), "{reason}");
    }
    let placed = after(&cluster, create("k:", &[("eu", 2)], None));
    let drain = |node| Change::State { node: NodeId(node), state: MemberState::Draining };
    assert!(refusal(&placed, drain(1)).contains("region eu has 1 active nodes for 2 copies"));
    assert!(refusal(&placed, Change::Weight { node: NodeId(1), weight: 0 }).contains("region eu"));
    after(&placed, drain(3));
}

#[test]
fn keys_do_not_leave_their_regions_by_omission() {
    let placed = after(&founded(&["eu", "eu", "us", "us"], 1), create("k:", &[("eu", 2)], None));
    let nested = Change::CreateKeyspace { prefix: "k:a".into(), policy: raft(2), read: None, regions: None };
    assert!(refusal(&placed, nested).contains("give the new one REGIONS too"));
    let order =
        |prefix: &'static str, policy| MoveOrder { prefix: prefix.into(), policy, ..MoveOrder::default() };
    let refused = |order| placed.after_move(&order).expect_err("the keys would leave").0;
    assert!(refused(order("k:a", Some(raft(2)))).contains("give the new one REGIONS too"));
    assert!(refused(order("k:", None)).contains("REGIONS ANY first"));
    let group = placed.groups.all_raft().next().expect("there are groups").0;
    assert!(refusal(&placed, Change::Place(vec![(group, vec![NodeId(1), NodeId(3)])])).contains("outside"));

    let regrouped = Policy::RaftGroups { number: 0, options: RaftGroups { groups: 2, replicas: 2 } };
    let moved = placed.after_move(&order("k:", Some(regrouped))).expect("the order is valid");
    assert!(moved.groups.all_raft().all(|(_, group)| regions_of(&moved, &group.founders) == ["eu", "eu"]));
    assert_eq!(moved.region_policies.len(), 1, "the former number's record is gone");
}

fn with_home(catalogue: &Catalogue, region: &str) -> Catalogue {
    after(catalogue, Change::Home(Home::Region(region.into())))
}

#[test]
fn home_has_every_majority_and_leader_and_the_other_region_a_copy() {
    for (east, west, factor) in [(2, 1, 3), (2, 2, 3), (2, 4, 3), (3, 3, 3), (3, 3, 5), (4, 1, 5), (5, 4, 4)]
    {
        let mut catalogue = founded(&[vec!["east"; east], vec!["west"; west]].concat(), 12);
        catalogue = after(&catalogue, Change::ReplicationFactor(factor));
        assert!(catalogue.home_warning().is_some_and(|text| text.contains("NODE SETTING home-region")));
        let create =
            Change::CreateKeyspace { prefix: "k:".into(), policy: raft(0), read: None, regions: None };
        catalogue = after(&with_home(&catalogue, "east"), create);
        assert_eq!(catalogue.home_warning(), None);
        let (planned, voters) = (plan::plan(&catalogue), plan::catalogue_voters(&catalogue));
        for nodes in planned.iter().chain(catalogue.spread_groups().values()).chain([&voters]) {
            let at_home = nodes.iter().filter(|node| catalogue.is_at_home(**node)).count();
            assert!(
                2 * at_home > nodes.len() && at_home < nodes.len() && catalogue.is_at_home(nodes[0]),
                "{nodes:?}"
            );
        }
        assert!(planned.iter().all(|nodes| nodes.len() == factor as usize));
        catalogue.partitions.iter_mut().zip(&planned).for_each(|(record, to)| record.replicas = to.clone());
        assert_eq!(plan::plan(&catalogue), planned, "the plan holds still");
    }
}

#[test]
fn home_without_enough_nodes_is_refused_or_gets_a_warning() {
    let cluster = founded(&["east", "east", "west", "west", "ap", "w", "w"], 4);
    for (region, reason) in
        [("eu", "no node is in region"), ("ap", "1 active nodes"), ("w", "only witnesses")]
    {
        assert!(refusal(&cluster, Change::Home(Home::Region(region.into()))).contains(reason), "{reason}");
    }
    let silent = Change::State { node: NodeId(1), state: MemberState::Silent };
    let short = after(&with_home(&cluster, "east"), silent);
    assert!(short.home_warning().is_some_and(|text| text.contains("1 active nodes for 2 copies")));
    assert!(
        plan::plan(&short).iter().all(|to| to.len() == 3 && to[0] == NodeId(2) && !to.contains(&NodeId(1)))
    );
    let declined = after(&founded(&["east", "east", "west"], 1), Change::Home(Home::Declined));
    assert_eq!(declined.home_warning(), None);
}

#[test]
fn ack_regions_needs_two_sites_and_changes_what_their_loss_would_do() {
    let cluster = founded(&["east", "east", "east", "west"], 4);
    assert!(refusal(&cluster, Change::AckRegions(true)).contains("needs a home region"));
    let mut catalogue = with_home(&cluster, "east");
    let planned = plan::plan(&catalogue);
    catalogue.partitions.iter_mut().zip(planned).for_each(|(record, to)| record.replicas = to);
    let unprotected = [
        "without region east: writes stop everywhere; acknowledged writes can be lost everywhere",
        "without region west: writes go on; no acknowledged write is lost",
        "without one of the zones z1, z2, z3: writes go on; no acknowledged write is lost",
    ];
    catalogue = after(&catalogue, Change::AckRegions(true));
    assert_eq!(domain_losses(&catalogue), unprotected, "it is not in force yet");
    catalogue = after(&catalogue, Change::AckRegionsInForce);
    let protected =
        |region| format!("without region {region}: writes stop everywhere; no acknowledged write is lost");
    assert_eq!(domain_losses(&catalogue), [protected("east"), protected("west"), unprotected[2].into()]);
    let small = Change::CreateKeyspace { prefix: "k:".into(), policy: raft(2), read: None, regions: None };
    let drain = Change::State { node: NodeId(4), state: MemberState::Draining };
    for change in [small, drain, Change::ReplicationFactor(2), Change::Home(Home::Declined)] {
        assert!(refusal(&catalogue, change).starts_with("ack-regions 2 needs"));
    }
    let call = |change: Change| change.call(&catalogue).unwrap().unwrap();
    let ends = |change, epoch| ends_ack_regions(&call(change), epoch);
    assert!(
        ends(Change::AckRegions(false), catalogue.epoch) && !ends(Change::Partitions(9), catalogue.epoch)
    );
    assert!(!ends(Change::AckRegions(false), catalogue.epoch + 1), "a late duplicate");
}

#[test]
fn node_without_a_region_takes_no_vote_from_the_other_site_and_is_named() {
    let catalogue = with_home(&founded(&["east", "east", "east", "", "west", "west"], 1), "east");
    assert_eq!(plan::catalogue_voters(&catalogue), [1, 2, 3, 5, 6].map(NodeId));
    assert!(
        catalogue.region_warnings().eq(["node n4 has no region, so it counts for no site: restart it with \
                                             the setting region"])
    );
    assert_eq!(founded(&["", "", ""], 1).region_warnings().count(), 0);
}

#[test]
fn regions_that_differ_only_in_letter_case_are_named() {
    let warnings = Vec::from_iter(founded(&["east", "west", "West", "west"], 1).region_warnings());
    assert!(matches!(&warnings[..], [only] if only.starts_with("the regions West and west")), "{warnings:?}");
}

#[test]
fn site_without_copies_protects_nothing() {
    let mut catalogue = founded(&["east", "east", "east", "west"], 2);
    let mut place = |partition: usize, nodes: [u64; 3]| {
        catalogue.partitions[partition].replicas = nodes.map(NodeId).into();
        (domain_losses(&catalogue).remove(0), catalogue.lacks_second_region())
    };
    place(0, [1, 2, 3]);
    let (text, is_lacking) = place(1, [1, 2, 3]);
    assert!(is_lacking && text.ends_with("all keys are lost with its disks"), "{text}");
    let (text, is_lacking) = place(0, [1, 2, 4]);
    assert!(is_lacking && text.ends_with("keys of the default keyspace have no copy elsewhere"), "{text}");
    let (text, is_lacking) = place(1, [1, 2, 4]);
    assert!(!is_lacking && text.ends_with("acknowledged writes can be lost everywhere"), "{text}");
}

#[test]
fn ack_regions_that_a_fault_has_lowered_is_remembered_until_it_is_set() {
    let mut plain = with_home(&founded(&["east", "east", "west"], 1), "east");
    plain.version = consort_cluster::model::version::Version::V6;
    assert!(!after(&plain, Change::SuspendAckRegions).can_resume_ack_regions(), "it was never 2");
    let lowered = after(&after(&plain, Change::AckRegions(true)), Change::SuspendAckRegions);
    assert!(lowered.ack_regions.is_none() && lowered.can_resume_ack_regions());
    assert!(after(&lowered, Change::SuspendAckRegions).can_resume_ack_regions(), "a retry changes nothing");
    assert!(
        [false, true].iter().all(|it| !after(&lowered, Change::AckRegions(*it)).can_resume_ack_regions())
    );
}
