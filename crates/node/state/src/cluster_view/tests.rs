//! Tests of the cluster view: slot coverage, choice of owners and versioning.

use super::testing::*;
use super::*;

fn assert_covers_everything(ranges: &[SlotRange]) {
    let mut next = 0;
    for range in ranges {
        assert_eq!(u32::from(range.first), next);
        assert!(range.first <= range.last);
        assert!(!range.replicas.contains(&range.owner));
        next = u32::from(range.last) + 1;
    }
    assert_eq!(next, u32::from(SLOTS));
}

#[test]
fn preferred_leaders_own_slots_without_status() {
    let state = three_nodes(12).state();
    let ranges = state.ranges();
    assert_covers_everything(&ranges);
    assert_eq!(ranges.len(), 12);
    assert_eq!(ranges.iter().map(|range| range.owner.0).collect::<Vec<_>>(), [1, 2, 3].repeat(4));
}

#[test]
fn ranges_cover_all_slots_for_any_partition_count() {
    for partitions in [1, 2, 3, 5, 12, 100, 1000, 16384] {
        assert_covers_everything(&three_nodes(partitions).state().ranges());
    }
    assert_covers_everything(&ClusterView::default().state().ranges());
}

#[test]
fn known_leader_owns_its_slots_and_adjacent_ranges_merge() {
    let view = three_nodes(6);
    view.set_status(
        (0..6).map(|partition| status(partition, Some(2))).collect(),
        consort_types::Time::default(),
    );
    let ranges = view.state().ranges();
    assert_covers_everything(&ranges);
    let replicas = vec![NodeId(1), NodeId(3)];
    let all = SlotRange { first: 0, last: 16383, owner: NodeId(2), replicas, has_majority: true };
    assert_eq!(ranges, [all]);
}

#[test]
fn dead_leader_is_replaced_by_a_live_member() {
    let view = three_nodes(3);
    view.set_status(vec![status(1, Some(2))], consort_types::Time::default());
    assert_eq!(view.state().leader(PartitionId(1)), Some(NodeId(2)));
    view.set_alive(NodeId(2), false);
    assert_eq!(view.state().leader(PartitionId(1)), Some(NodeId(3)), "the next in preference");
    assert_covers_everything(&view.state().ranges());
}

#[test]
fn isolated_node_claims_only_its_preferred_slots() {
    let view = three_nodes(3);
    view.set_status(
        (0..3).map(|partition| status(partition, None)).collect(),
        consort_types::Time::default(),
    );
    [2, 3].into_iter().for_each(|other| view.set_alive(NodeId(other), false));
    let ranges = view.state().ranges();
    assert_covers_everything(&ranges);
    assert_eq!(ranges.iter().map(|range| range.owner.0).collect::<Vec<_>>(), [1, 2, 3]);
}

#[test]
fn version_rises_only_on_client_visible_changes() {
    let view = three_nodes(3);
    let version = || view.state().version;
    view.set_status(vec![status(0, Some(1))], consort_types::Time::default());
    let before = version();
    view.set_status(
        vec![PartitionStatus { applied: 99, keys: 7, ..status(0, Some(1)) }],
        consort_types::Time::default(),
    );
    view.set_alive(NodeId(2), true);
    assert_eq!(version(), before, "progress is not visible to clients");
    assert_eq!(view.state().status(PartitionId(0)).map(|status| status.applied), Some(99));
    view.set_status(vec![status(0, Some(3))], consort_types::Time::default());
    assert_eq!(version(), before + 1);
    view.set_alive(NodeId(2), false);
    assert_eq!(version(), before + 2);
}

#[test]
fn node_connected_before_joining_the_catalogue_is_alive() {
    let view = three_nodes(3);
    let mut nodes = view.state().nodes.clone();
    nodes.push(NodeView { id: NodeId(4), name: "n4".into(), alive: false, ..nodes[0].clone() });
    view.set_alive(NodeId(4), true);
    load_catalogue(&view, nodes.clone());
    assert!(view.state().is_alive(NodeId(4)));
    view.set_alive(NodeId(4), false);
    load_catalogue(&view, nodes);
    assert!(!view.state().is_alive(NodeId(4)));
}

#[test]
fn a_replaced_node_leaves_the_view() {
    let view = three_nodes(3);
    let mut nodes = view.state().nodes.clone();
    nodes.iter_mut().filter(|node| node.id == NodeId(2)).for_each(|node| node.id = NodeId(9));
    load_catalogue(&view, nodes);
    let state = view.state();
    assert!(state.node(NodeId(2)).is_none());
    assert_eq!(state.node(NodeId(9)).map(|node| node.name.as_str()), Some("n2"));
    assert_eq!(state.nodes.len(), 3);
}
