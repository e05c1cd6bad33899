//! Each change crosses between regions once, and only if the other side needs it.

use consort_resp::Value;

use crate::support::client::{bulk, elements, field, text_of};
use crate::support::{Cluster, eventually};

const COUNT: usize = 400;
const VALUE_BYTES: usize = 20_000;
const TOTAL_BYTES: usize = COUNT * VALUE_BYTES;

/// The first node is alone in its region.
fn start() -> Cluster {
    let settings = "peer_compression = 'no'\ndevelopment.region_round_trip = '40ms'";
    let cluster = crate::regions::start(["eu", "us", "us"], settings);
    cluster.wait_for_moves(0);
    cluster
}

fn sent_abroad(cluster: &Cluster) -> usize {
    let info = text_of(&cluster.client(0).call("INFO everything"));
    info.lines().find_map(|line| line.strip_prefix("peer_bytes_out:")?.parse().ok()).unwrap()
}

/// Sends `COUNT` commands that end in a number and a value.
fn send(cluster: &Cluster, start: &str) {
    let value = "v".repeat(VALUE_BYTES);
    let replies = cluster.client(0).load((0..COUNT).map(|number| format!("{start}{number} {value}")));
    assert!(!replies.iter().any(Value::is_error), "{replies:?}");
}

fn await_keys(cluster: &Cluster, node: usize, count: usize) {
    eventually("all keys", || {
        let status = cluster.client(node).call_until_success("CONSORT STATUS");
        let replicas = elements(field(&status, "groups")).iter().map(|group| field(group, "replica"));
        replicas.filter(|it| **it != Value::Null).any(|it| *field(it, "keys") == Value::Integer(count as i64))
    });
}

fn create(cluster: &Cluster, strategy: &str) {
    cluster.client(0).call_until_ok(&format!("KEYSPACE CREATE k: STRATEGY {strategy}"));
    cluster.client(0).call_until_ok("SET k:0 first");
    (0..3).for_each(|node| await_keys(cluster, node, 1));
    cluster.wait_for_moves(0);
}

/// Returns the bytes that the first node sends meanwhile.
fn rebuild_last(cluster: &mut Cluster, await_copies: impl Fn(&Cluster)) -> usize {
    cluster.nodes[2].kill();
    std::fs::remove_dir_all(cluster.nodes[2].data()).unwrap();
    let before = sent_abroad(cluster);
    cluster.nodes[2].start(&["--rebuild"]);
    cluster.wait_until_serving(2);
    await_copies(cluster);
    sent_abroad(cluster) - before
}

#[test]
fn multi_primary_writes_cross_once_and_outlive_their_relay() {
    let cluster = start();
    create(&cluster, "multi-primary GROUPS 1");
    // After a resend, as on a busy machine, the copies are served directly for a while.
    let mut round = 0;
    eventually("writes that cross once", || {
        let before = sent_abroad(&cluster);
        round += 1;
        send(&cluster, &format!("SET k:{round}."));
        (1..3).for_each(|node| await_keys(&cluster, node, 1 + round * COUNT));
        sent_abroad(&cluster) - before < TOTAL_BYTES * 13 / 10
    });
    // One of the two is the relay.
    for (paused, other) in [(1, 2), (2, 1)] {
        cluster.nodes[paused].pause();
        cluster.client(0).call_until_ok(&format!("SET k:without{paused} v"));
        await_keys(&cluster, other, 1 + round * COUNT + paused);
        cluster.nodes[paused].resume();
    }
}

#[test]
fn a_rebuilt_node_copies_from_its_neighbour() {
    let placed = "GROUPS 1 REGIONS eu=1,us=2";
    for strategy in ["raft LEADER-REGION eu", "primary-replica ACK sync LEADER-REGION eu", "multi-primary"] {
        let mut cluster = start();
        create(&cluster, &format!("{strategy} {placed}"));
        send(&cluster, "SET k:");
        (1..3).for_each(|node| await_keys(&cluster, node, COUNT));
        let sent = rebuild_last(&mut cluster, |cluster| await_keys(cluster, 2, COUNT));
        assert!(sent < TOTAL_BYTES / 4, "{strategy}: {sent} bytes");
    }
}

/// Unlike groups with `REGIONS`, partitions begin their copies before the node has named its region.
#[test]
fn partitions_are_copied_from_the_neighbour_too() {
    let mut cluster = start();
    cluster.client(0).call_until_ok("NODE SETTING home-region any");
    eventually("a leader abroad", || {
        // Once its distance is known, that node gets no leadership unasked.
        cluster.client(1).call("CONSORT TRANSFER 0 n0");
        cluster.roles_and_terms(0).iter().any(|[role, _]| *role == bulk("leader"))
    });
    send(&cluster, "SET k");
    cluster.wait_until_caught_up(1);
    let sent = rebuild_last(&mut cluster, |cluster| {
        eventually("no moves", || elements(&cluster.client(2).call_until_success("NODE MOVES")).is_empty());
    });
    assert!(sent < TOTAL_BYTES / 8, "{sent} bytes");
}

#[test]
fn messages_go_only_to_subscribers_and_a_new_one_misses_none() {
    let cluster = start();
    let (mut publisher, mut subscriber) = (cluster.client(0), cluster.client(1));
    subscriber.call("SUBSCRIBE old");
    for command in ["PUBLISH unwanted", "SPUBLISH unwanted"] {
        eventually("messages to be withheld", || {
            let before = sent_abroad(&cluster);
            send(&cluster, command);
            sent_abroad(&cluster) - before < TOTAL_BYTES / 10
        });
    }
    for round in 0..20 {
        let channel = format!("new{round}");
        subscriber.call(&format!("SUBSCRIBE {channel}"));
        publisher.pipeline(&[format!("PUBLISH {channel} first"), "PUBLISH old second".into()]);
        for text in ["first", "second"] {
            assert_eq!(elements(&subscriber.read().unwrap())[2], bulk(text), "round {round}");
        }
    }
}

#[test]
fn status_shows_how_much_the_loss_of_a_region_would_lose() {
    let cluster = start();
    create(&cluster, "multi-primary GROUPS 1");
    let loss_ms =
        || field(field(&cluster.client(0).call("CONSORT STATUS"), "health"), "region_loss_ms").clone();
    cluster.nodes[1].pause();
    cluster.client(0).call_until_ok("SET k:1 v");
    await_keys(&cluster, 2, 2);
    eventually("one copy abroad to suffice", || loss_ms() == Value::Integer(0));
    cluster.nodes[2].pause();
    cluster.client(0).call_until_ok("SET k:2 v");
    eventually("a growing loss", || matches!(loss_ms(), Value::Integer(1000..)));
    cluster.nodes[1..].iter().for_each(|node| node.resume());
    eventually("no loss", || loss_ms() == Value::Integer(0));
}

#[test]
fn zones_are_compressed_on_request_and_their_loss_is_predicted() {
    let mut cluster = Cluster::prepare(3, "partitions = 1\nzone = 'ZONE'\npeer_compression = 'zones'");
    for (node, zone) in cluster.nodes.iter().zip(["a", "b", "c"]) {
        node.reconfigure("ZONE", zone);
    }
    cluster.start_all(&[consort_testing::FOUND]);
    let expected = [bulk("without one of the zones a, b, c: writes go on; no acknowledged write is lost")];
    eventually("the prediction", || {
        elements(field(field(&cluster.client(0).call("CONSORT STATUS"), "health"), "domain_losses"))
            == expected
    });
    eventually("writes that send a fraction of their size", || {
        let before = sent_abroad(&cluster);
        send(&cluster, "SET k");
        sent_abroad(&cluster) - before < TOTAL_BYTES / 10
    });
}
