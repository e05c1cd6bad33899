//! Links that `CONSORT FAULT NARROW` limits.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use consort_resp::Value;

use crate::support::client::{bulk, elements};
use crate::support::{Cluster, eventually};

/// Compression would make the values small.
const FAULTS: &str = "partitions = 1\ndevelopment.faults = 'yes'\npeer_compression = 'no'";

/// Two nodes with the `multi-primary` keyspaces `a:` and `b:`.
fn start() -> Cluster {
    let cluster = Cluster::start(2, FAULTS);
    for prefix in ["a:", "b:"] {
        cluster.client(0).call_until_ok(&format!("KEYSPACE CREATE {prefix} STRATEGY multi-primary"));
        cluster.client(0).call_until_ok(&format!("SET {prefix} 1"));
        eventually("the first key", || cluster.client(1).call(&format!("GET {prefix}")) == bulk("1"));
    }
    cluster
}

#[test]
fn value_takes_as_long_as_the_rate_says() {
    let cluster = start();
    let (mut sender, mut receiver) = (cluster.client(0), cluster.client(1));
    for wrong in ["", " -1", " fast", " 1 n0", " 1 n9"] {
        assert!(matches!(sender.call(&format!("CONSORT FAULT NARROW{wrong}")), Value::Error(_)), "{wrong}");
    }
    assert_eq!(sender.call("CONSORT FAULT NARROW 100000"), Value::OK);
    let began = Instant::now();
    sender.call_until_ok(&format!("SET a:large {}", "v".repeat(60_000)));
    eventually("the value", || receiver.call("EXISTS a:large") == Value::Integer(1));
    assert!(began.elapsed() > Duration::from_millis(500));
}

/// The link would need a minute for the large value.
#[test]
fn small_write_overtakes_the_large_value_of_another_keyspace() {
    let cluster = start();
    let (mut sender, mut receiver) = (cluster.client(0), cluster.client(1));
    let large: String = (0..1_000_000).map(|number| format!("{number:014},")).collect();
    assert_eq!(sender.call("CONSORT FAULT NARROW 250000 n1"), Value::OK);
    // The link learns its rate from this one.
    sender.call_until_ok(&format!("SET a:first {}", &large[..250_000]));
    eventually("the first value", || receiver.call("EXISTS a:first") == Value::Integer(1));
    sender.call_until_ok(&format!("SET a:large {large}"));
    sender.call_until_ok("SET b:small 1");
    eventually("the small value", || receiver.call("GET b:small") == bulk("1"));
    assert_eq!(receiver.call("EXISTS a:large"), Value::Integer(0));
    assert_eq!(sender.call("CONSORT FAULT NARROW 0"), Value::OK);
    eventually("the large value", || receiver.call("EXISTS a:large") == Value::Integer(1));
    assert!(receiver.call("GET a:large") == bulk(&large));
}

#[test]
fn publisher_stays_close_to_its_subscribers() {
    const MESSAGES: usize = 240;
    let (cluster, text) = (Cluster::start(2, FAULTS), "v".repeat(50_000));
    let (mut publisher, mut subscriber) = (cluster.client(0), cluster.client(1));
    subscriber.call("SUBSCRIBE c");
    publisher.call_until_ok("CONSORT FAULT NARROW 3000000");
    let script = "EVAL redis.call('PUBLISH','c',string.rep('v',50000)) 0".to_owned();
    for command in [format!("PUBLISH c {text}"), script] {
        let received = AtomicUsize::new(0);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                for _ in 0..MESSAGES {
                    assert!(elements(&subscriber.read().unwrap())[2] == bulk(&text));
                    received.fetch_add(1, Ordering::Relaxed);
                }
            });
            (0..MESSAGES).for_each(|_| _ = publisher.call_until_success(&command));
            assert!(received.load(Ordering::Relaxed) > MESSAGES * 2 / 3, "{received:?}");
        });
    }
}

/// The writer is once on the leader and once on its follower. Each key causes six notifications.
#[test]
fn writer_stays_close_to_its_notifications() {
    const KEYS: usize = 800;
    const NOTIFICATIONS: usize = 6 * KEYS;
    // Writers are held above two windows of a new link, which two batches may overshoot.
    const MAX_LAG: usize = (2 << 20) / 2000 + 2 * 6 * 50;
    let (cluster, name) = (Cluster::start(2, FAULTS), "k".repeat(2000));
    cluster.client(0).call_until_ok("CONFIG SET notify-keyspace-events KEAn");
    (0..2).for_each(|node| cluster.client(node).call_until_ok("CONSORT FAULT NARROW 2000000"));
    for node in 0..2 {
        let received = [0, 0].map(AtomicUsize::new);
        std::thread::scope(|scope| {
            for (node, count) in received.iter().enumerate() {
                let mut subscriber = cluster.client(node);
                subscriber.call("PSUBSCRIBE __key*");
                scope.spawn(move || {
                    for _ in 0..NOTIFICATIONS {
                        subscriber.read().unwrap();
                        count.fetch_add(1, Ordering::Relaxed);
                    }
                });
            }
            let mut writer = cluster.client(node);
            for first in (0..KEYS).step_by(50) {
                writer.load_ok((first..first + 50).map(|key| format!("SET {name}{node}{key} 1 EX 600")));
            }
            let is_close = |count: &AtomicUsize| count.load(Ordering::Relaxed) > NOTIFICATIONS - MAX_LAG;
            assert!(received.iter().all(is_close), "{received:?}");
        });
    }
}

/// The link needs longer than a timeout for the values.
#[test]
fn quorum_read_waits_for_the_writes_on_their_way() {
    let cluster = Cluster::start(2, FAULTS);
    let (mut writer, mut reader) = (cluster.client(0), cluster.client(1));
    writer.call_until_ok("KEYSPACE CREATE a: STRATEGY leaderless REPLICAS 2 R 2 W 1");
    reader.call_until_ok("SET a:first 1");
    writer.call_until_ok("SET a:first 2");
    writer.call_until_ok("CLIENT QUORUM R ONE");
    writer.call_until_ok("CONSORT FAULT NARROW 100000");
    writer.load_ok((0..70).map(|key| format!("SET a:{key} {}", "v".repeat(10_000))));
    assert_eq!(reader.call("STRLEN a:69"), Value::Integer(10_000));
}

#[test]
fn faults_know_a_joined_node_by_name() {
    let mut cluster = Cluster::start_joinable(FAULTS);
    let joined = cluster.add("");
    cluster.join(joined, 0);
    cluster.wait_until_serving(joined);
    for fault in ["NARROW 1MiB n1", "DELAY 1 n1", "CUT n1", "HEAL n1"] {
        assert_eq!(cluster.client(0).call(&format!("CONSORT FAULT {fault}")), Value::OK, "{fault}");
    }
}
