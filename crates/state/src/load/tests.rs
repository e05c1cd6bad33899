//! The division of latency on made-up reports, and the window of samples.

use consort_config::testing::three_nodes;
use consort_replication::model::sampling::sampled_key;

use super::latency::{Part, divide};
use super::*;
use crate::testing::{context_without_catalogue, load_catalogue};

fn context() -> Context {
    let context = context_without_catalogue(three_nodes());
    load_catalogue(&context);
    context
}

/// n1 leads, and its one write takes 130 ms. Disks and links are fast unless `change` says otherwise.
fn cause(change: impl FnOnce(&mut [Report; 3], &mut Times)) -> (Part, String) {
    let mut reports = [1, 2, 3].map(|node| Report {
        node: NodeId(node),
        seconds: 1.0,
        sync: 0.001,
        round_trips: (1..=3).filter(|peer| *peer != node).map(|peer| (NodeId(peer), 0.0002)).collect(),
        ..Report::default()
    });
    let mut times = Times { commands: 1, total: 0.13, ..Times::default() };
    reports[0].leads = [PartitionId(0), PartitionId(1)].into();
    change(&mut reports, &mut times);
    reports[0].times.insert(("(default)".into(), true), times);
    let row = divide(&context().cluster.state(), &reports).remove(0);
    let sum = row.waiting_us + row.executing_us + row.disk_us + row.replication_us + row.locks_us;
    assert!(row.mean_us == 130_000 && sum.abs_diff(row.mean_us) <= 3, "{row:?}");
    (row.largest, row.node)
}

#[test]
fn only_the_replica_that_completes_the_quorum_is_blamed() {
    assert_eq!(cause(|[_, n2, n3], _| (n2.sync, n3.sync) = (0.5, 0.06)), (Part::Disk, "n3".into()));
    assert_eq!(cause(|[n1, n2, _], _| (n1.sync, n2.sync) = (0.12, 0.5)), (Part::Disk, "n1".into()));
    assert_eq!(cause(|[n1, n2, _], _| (n1.sync, n2.sync) = (0.5, 0.12)), (Part::Disk, "n2".into()));
    let distant = |[n1, _, n3]: &mut [Report; 3], _: &mut Times| {
        n1.round_trips.insert(NodeId(2), 0.1);
        n3.sync = 0.5;
    };
    assert_eq!(cause(distant), (Part::Replication, "n2".into()));
    assert_eq!(cause(|[_, n2, _], _| n2.sync = 0.12), (Part::Waiting, "n1".into()), "n3 is fast");
}

#[test]
fn node_whose_links_are_all_slow_is_blamed_for_them() {
    let cause = cause(|[n1, ..], _| n1.round_trips.values_mut().for_each(|time| *time = 0.1));
    assert_eq!(cause, (Part::Replication, "n1".into()));
}

#[test]
fn a_busy_worker_is_not_taken_for_a_slow_disk_or_link() {
    let starved = |reports: &mut [Report; 3], _: &mut Times| {
        reports.iter_mut().for_each(|report| report.batch = 0.03);
        reports[0].round_trips.values_mut().for_each(|time| *time = 0.08);
    };
    assert_eq!(cause(starved).0, Part::Waiting);
    assert_eq!(
        cause(|[n1, n2, _], _| (n1.sync, n1.batch, n2.sync) = (0.11, 0.05, 1.0)),
        (Part::Waiting, "n1".into())
    );
}

#[test]
fn traced_time_counts_first_but_cannot_exceed_the_total() {
    assert_eq!(cause(|[n1, ..], times| (n1.sync, times.locks) = (0.1, 0.08)).0, Part::Locks);
    assert_eq!(cause(|_, times| times.executing = 5.0).0, Part::Executing);
}

#[test]
fn samples_expire_and_a_truncated_name_needs_access_to_all_keys() {
    let (context, address) = (context(), SocketAddr::from(([127, 0, 0, 1], 1)));
    let (client, keys) =
        (&Client::new(1, address, address, 0), &[sampled_key(("a".repeat(5000) + "b").as_bytes())]);
    context.load.add_command(&Sample {
        client,
        keys,
        key_count: 1,
        weight: 7,
        request_bytes: 1,
        reply_bytes: 2,
    });
    let shown = |pattern: &'static str| {
        context.load.end_period(&context, 0);
        let report = context.load.report(&context, NodeId(1));
        top::document(&context.cluster.state(), &[report], 1, &[pattern.into()])["keys"][0].clone()
    };
    assert_eq!(shown("*")["key"], "a".repeat(640));
    for _ in 1..PERIODS {
        let row = shown("*a");
        assert!(
            row["key"].is_null() && row["commands_per_second"] == 7 && row["bytes_per_second"] == 21,
            "{row}"
        );
    }
    assert!(shown("*").is_null());
}
