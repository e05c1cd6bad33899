//! A large snapshot yields to writes, but always ends.

use std::time::Duration;

use consort_cluster::contract::event::Event;

use crate::support::{Cluster, ok};

/// The milliseconds until the snapshot of 600 chunks ends, with a write of this size in each.
fn duration_ms(write_bytes: Option<usize>, is_hurried: bool) -> usize {
    let mut cluster = Cluster::with(1, |options| options.snapshot_log_bytes = 256);
    let node = cluster.leader();
    cluster.shard_mut(node).hurry_snapshots(is_hurried);
    cluster.slow_disk = Some(node);
    let pairs = Vec::from_iter((0..600).flat_map(|key| [key.to_string(), "x".repeat(255)]));
    let fill = Vec::from_iter(["MSET"].into_iter().chain(pairs.iter().map(String::as_str)));
    while cluster.unwritten_chunks.is_empty() {
        assert_eq!(cluster.execute(node, &fill), ok());
    }
    let has_ended = |_| {
        if let Some(bytes) = write_bytes {
            cluster.send_command(node, &["SET", "k", &"x".repeat(bytes)]);
        }
        (0..cluster.unwritten_chunks.len()).for_each(|_| cluster.write_one_chunk(node));
        cluster.run_for(Duration::from_millis(1));
        cluster.events.drain(..).any(|(_, event)| matches!(event, Event::SnapshotTaken { .. }))
    };
    (0..10_000).position(has_ended).expect("the snapshot ends")
}

#[test]
fn snapshot_keeps_ahead_of_the_log_and_never_waits_without_writes() {
    for (write_bytes, expected) in
        [(None, 290..340), (Some(1), 3000..4000), (Some(16 << 10), 700..1100), (Some(64 << 10), 290..500)]
    {
        let took = duration_ms(write_bytes, false);
        assert!(expected.contains(&took), "{took} ms with writes of {write_bytes:?} bytes");
    }
}

#[test]
fn hurried_snapshot_does_not_yield() {
    assert!((290..340).contains(&duration_ms(Some(1), true)));
}
