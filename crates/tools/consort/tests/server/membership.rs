//! Joining, draining and removing nodes, and changing keyspaces, while clients write.

use std::sync::atomic::{AtomicBool, Ordering};

use consort_resp::Value;

use crate::faults::write_until;
use crate::support::client::{bulk, elements, field, text_of};
use crate::support::{Client, Cluster, eventually, reserve_processor};

/// Waits until no moves remain, and returns each member's name, replica count and leader count.
fn settled(cluster: &Cluster, via: usize) -> Vec<(String, i64, i64)> {
    eventually("all moves to finish", || {
        let mut client = cluster.client(via);
        let members = client.call("NODE LIST");
        let quiet = |member: &Value| {
            ["arriving", "leaving"].iter().all(|name| *field(member, name) == Value::Integer(0))
        };
        let counts = elements(&members).iter().map(|member| {
            let number = |name: &str| match field(member, name) {
                Value::Integer(number) => *number,
                other => panic!("{other:?}"),
            };
            (text_of(field(member, "name")), number("partitions"), number("leads"))
        });
        let mut counts: Vec<(String, i64, i64)> = counts.collect();
        counts.sort();
        let (least, most) = (
            counts.iter().map(|(_, replicas, _)| *replicas).min()?,
            counts.iter().map(|(_, replicas, _)| *replicas).max()?,
        );
        (elements(&members).iter().all(quiet) && most - least <= 1).then_some(counts)
    })
}

fn set(cluster: &Cluster, node: usize, key: &str, value: &str) {
    let mut client = cluster.client(node);
    eventually("a write", || {
        let reply = client.call(&format!("SET {key} {value}"));
        assert!(reply == Value::OK || reply.is_error(), "{reply:?}");
        (reply == Value::OK).then_some(())
    });
}

/// Asserts a key's value. Errors are retried; a different value fails.
fn assert_holds(cluster: &Cluster, node: usize, key: &str, value: &str) {
    let mut client = cluster.client(node);
    eventually("a reply", || {
        let reply = client.call(&format!("GET {key}"));
        assert!(reply == bulk(value) || reply.is_error(), "{key} is {reply:?}, not {value}");
        (!reply.is_error()).then_some(())
    });
}

fn poll_slots(stop: &AtomicBool, port: u16) -> u64 {
    let mut client = Client::connect(port).expect("a connection");
    let mut polls = 0;
    while !stop.load(Ordering::Relaxed) {
        let reply = client.call("CLUSTER SLOTS");
        let mut next = 0;
        for range in elements(&reply) {
            let Value::Array(range) = range else { panic!("{range:?}") };
            assert_eq!(range[0], Value::Integer(next), "{reply:?}");
            let Value::Integer(last) = range[1] else { panic!("{range:?}") };
            next = last + 1;
        }
        assert_eq!(next, 16384, "{reply:?}");
        polls += 1;
    }
    polls
}

#[test]
fn cluster_grows_and_shrinks_under_load_without_loss() {
    // The founders answer the polls of the slot map.
    let mut cluster = Cluster::start(3, "partitions = 8\nredis_mode = 'cluster'");
    let ports: Vec<u16> = cluster.nodes.iter().map(|node| node.port).collect();
    let stop = AtomicBool::new(false);
    let acknowledged: Vec<Vec<u64>> = std::thread::scope(|scope| {
        let _stop = consort_testing::StopOnDrop(&stop);
        let writers: Vec<_> = (0..3)
            .map(|writer| {
                let (stop, ports) = (&stop, &ports);
                scope.spawn(move || write_until(stop, ports, writer))
            })
            .collect();
        let poller = scope.spawn(|| poll_slots(&stop, ports[0]));
        for _ in 0..3 {
            let joined = cluster.add("");
            cluster.join(joined, joined % 3);
            cluster.wait_until_serving(joined);
        }
        let grown = settled(&cluster, 5);
        assert_eq!(grown.len(), 6);
        assert_eq!(grown.iter().map(|(_, replicas, _)| replicas).sum::<i64>(), 24, "{grown:?}");
        // The controller may change the preferred leaders after the last move.
        eventually("balanced leaders", || {
            settled(&cluster, 5).iter().all(|(_, _, leads)| (1..=2).contains(leads))
        });

        // Remove a founder; its entry in the others' configuration no longer matters.
        assert_eq!(cluster.client(4).call("NODE REMOVE n1"), Value::OK);
        let code = cluster.nodes[1].wait();
        assert_eq!(code.code(), Some(1), "a removed node stops: {}", cluster.nodes[1].log());
        assert!(cluster.nodes[1].log().contains("removed from the cluster"), "{}", cluster.nodes[1].log());
        let shrunk = settled(&cluster, 0);
        assert_eq!(
            shrunk.iter().map(|(name, ..)| name.as_str()).collect::<Vec<_>>(),
            ["n0", "n2", "n3", "n4", "n5"]
        );

        assert_eq!(cluster.client(2).call("NODE DRAIN n3"), Value::OK);
        eventually("a drained node without partitions", || {
            let members = cluster.client(0).call("NODE LIST");
            let drained = |member: &Value| {
                *field(member, "name") == bulk("n3") && *field(member, "partitions") == Value::Integer(0)
            };
            elements(&members).iter().any(drained).then_some(())
        });
        stop.store(true, Ordering::Relaxed);
        assert!(poller.join().expect("every reply covered all slots") > 10);
        writers.into_iter().map(|writer| writer.join().expect("the writer does not panic")).collect()
    });
    for node in [0, 3, 5] {
        for (writer, numbers) in acknowledged.iter().enumerate() {
            assert!(numbers.len() > 10);
            for number in numbers {
                assert_holds(&cluster, node, &format!("w{writer}:{number}"), &number.to_string());
            }
        }
    }
    let refusal = cluster.client(0).call("NODE REMOVE n5");
    assert_eq!(refusal, Value::OK, "three active nodes are left");
    eventually("the drain to be refused", || {
        let refusal = cluster.client(0).call("NODE DRAIN n4");
        let Value::Error(text) = refusal else { panic!("{refusal:?}") };
        text.contains("add a node first").then_some(())
    });
}

#[test]
fn invalid_joins_are_explained_and_members_survive_a_restart() {
    let mut cluster = Cluster::start(3, "partitions = 4");
    let joined = cluster.add("");
    cluster.join(joined, 0);
    cluster.wait_until_serving(joined);
    settled(&cluster, 0);
    set(&cluster, 3, "a", "b");

    for (from, to, reason) in [
        ("\"n4\"", "\"n3\"", "another node named 'n3' is running"),
        ("cluster = \"test\"", "cluster = \"other\"", "this is the cluster 'test', not 'other'"),
    ] {
        let twin = cluster.add("");
        let _ = std::fs::remove_dir_all(cluster.nodes[twin].data());
        cluster.nodes[twin].reconfigure(from, to);
        cluster.join(twin, 0);
        let twin = cluster.nodes.pop().unwrap();
        eventually(reason, || twin.log().contains(reason));
        assert!(consort_testing::Client::connect(twin.port).is_err());
    }

    for node in &mut cluster.nodes {
        node.kill();
    }
    for node in &mut cluster.nodes {
        node.start(&[]);
    }
    for node in 0..4 {
        cluster.wait_until_serving(node);
        assert_holds(&cluster, node, "a", "b");
    }
    assert_eq!(settled(&cluster, 3).len(), 4);
}

#[test]
fn silent_node_is_replaced_and_readmitted() {
    let mut cluster = Cluster::start(3, "partitions = 4\nmembership.replace_after = \"3s\"");
    for _ in 0..2 {
        let joined = cluster.add("");
        cluster.join(joined, 0);
        cluster.wait_until_serving(joined);
    }
    settled(&cluster, 0);
    set(&cluster, 0, "a", "b");
    cluster.nodes[1].kill();
    let state = |cluster: &Cluster| {
        let members = cluster.client(0).call("NODE LIST");
        let member = elements(&members).iter().find(|member| *field(member, "name") == bulk("n1")).cloned();
        let member = member.expect("the node stays a member");
        (field(&member, "state").clone(), field(&member, "partitions").clone())
    };
    eventually("the node's replicas to be replaced", || {
        (state(&cluster) == (bulk("silent"), Value::Integer(0))).then_some(())
    });
    cluster.nodes[1].start(&[]);
    cluster.wait_until_serving(1);
    eventually("the node to be readmitted", || (state(&cluster).0 == bulk("active")).then_some(()));
    settled(&cluster, 1);
    assert_holds(&cluster, 1, "a", "b");
}

/// Otherwise a write sent to another node right after the creation would land in the default keyspace and be
/// hidden.
#[test]
fn new_keyspace_is_visible_on_every_node_at_once() {
    let cluster = Cluster::start(5, "");
    let mut clients: Vec<Client> = (0..5).map(|node| cluster.client(node)).collect();
    for number in 0..40 {
        let (prefix, creator) = (format!("k{number}:"), number % 5);
        let created =
            clients[creator].call(&format!("KEYSPACE CREATE {prefix} STRATEGY primary-replica ACK async"));
        assert_eq!(created, Value::OK);
        for client in &mut clients {
            let keyspace = client.call(&format!("KEYSPACE OF {prefix}1"));
            assert_eq!(*field(&keyspace, "prefix"), bulk(&prefix));
        }
        assert_eq!(clients[creator].call(&format!("KEYSPACE DROP {prefix} {prefix}")), Value::OK);
        for client in &mut clients {
            let keyspace = client.call(&format!("KEYSPACE OF {prefix}1"));
            assert_eq!(*field(&keyspace, "prefix"), bulk(""));
        }
    }
}

#[test]
fn a_keyspace_is_created_inside_one_with_a_busy_replica() {
    let cluster = Cluster::start(3, "partitions = 1\nworkers = 1");
    let (mut client, mut busy, stop) = (cluster.client(0), cluster.client(2), AtomicBool::new(false));
    client.call_until_ok("KEYSPACE CREATE a: STRATEGY multi-primary");
    let replies = std::thread::scope(|scope| {
        let _stop = consort_testing::StopOnDrop(&stop);
        scope.spawn(|| {
            while !stop.load(Ordering::Relaxed) {
                busy.call_args(&[b"EVAL", b"for i = 1, 2e6 do end", b"0"]);
            }
        });
        let replies =
            [1, 2, 3].map(|number| client.call(&format!("KEYSPACE CREATE a:{number}: STRATEGY raft")));
        stop.store(true, Ordering::Relaxed);
        replies
    });
    assert_eq!(replies, [Value::OK; 3]);
}

/// A `raft` keyspace has no groups of its own whose removal would delete its keys.
#[test]
fn dropping_a_keyspace_deletes_its_keys() {
    let cluster = Cluster::start_with_long_timeouts(3, "");
    let mut client = cluster.client(0);
    let mut call = |line: &str| client.call(line);
    for prefix in ["cart:", "cart:vip:"] {
        assert_eq!(call(&format!("KEYSPACE CREATE {prefix} STRATEGY raft")), Value::OK);
    }
    cluster.client(0).load_ok((0..1500).map(|number| format!("SET cart:{number} v")));
    for key in ["cart:vip:1", "cart", "other"] {
        assert_eq!(call(&format!("SET {key} v")), Value::OK);
    }
    assert!(call("KEYSPACE DROP cart: cart").is_error(), "the confirmation does not match");
    assert_eq!(call("DBSIZE"), Value::Integer(1503));
    assert_eq!(call("KEYSPACE DROP cart: cart:"), Value::OK);
    assert_eq!(call("DBSIZE"), Value::Integer(3));
    for key in ["cart:vip:1", "cart", "other"] {
        assert_eq!(call(&format!("GET {key}")), bulk("v"));
    }
    // Also inside a keyspace with its own groups, where leftover keys would be hidden and reappear with the
    // next keyspace of that name.
    assert_eq!(call("KEYSPACE CREATE a: STRATEGY multi-primary"), Value::OK);
    assert_eq!(call("SET a:r:1 hidden"), Value::OK);
    let hides = call("KEYSPACE CREATE a:r: STRATEGY raft");
    assert!(matches!(&hides, Value::Error(text) if text.contains("such as 'a:r:1'")), "{hides:?}");
    assert_eq!(call("DEL a:r:1"), Value::Integer(1));
    assert_eq!(call("KEYSPACE CREATE a:r: STRATEGY raft"), Value::OK);
    assert_eq!(call("SET a:r:1 v"), Value::OK);
    // An enclosing keyspace does not hide the keys of a nested one.
    assert_eq!(call("KEYSPACE CREATE cart: STRATEGY primary-replica ACK sync"), Value::OK);
    assert_eq!(call("GET cart:vip:1"), bulk("v"));
    for _ in 0..2 {
        assert_eq!(call("KEYSPACE DROP a:r: a:r:"), Value::OK);
        assert_eq!(call("KEYSPACE CREATE a:r: STRATEGY raft"), Value::OK);
        assert_eq!(call("GET a:r:1"), Value::Null);
    }
}

#[test]
fn keyspace_created_inside_one_being_dropped_keeps_its_keys() {
    let _processor = reserve_processor();
    let cluster = Cluster::start_with_long_timeouts(3, "");
    let mut client = cluster.client(0);
    assert_eq!(client.call("KEYSPACE CREATE cart: STRATEGY raft"), Value::OK);
    client.load_ok((0..50_000).map(|number| format!("SET cart:{number} v")));
    let written: Vec<String> = (0..500).map(|number| format!("cart:vip:{number}")).collect();
    std::thread::scope(|scope| {
        let mut other = cluster.client(1);
        let drops = scope.spawn(move || other.call("KEYSPACE DROP cart: cart:"));
        assert_eq!(client.call("KEYSPACE CREATE cart:vip: STRATEGY raft"), Value::OK);
        for key in &written {
            assert_eq!(client.call(&format!("SET {key} v")), Value::OK);
        }
        assert_eq!(drops.join().expect("a reply"), Value::OK);
    });
    for key in &written {
        assert_eq!(client.call(&format!("GET {key}")), bulk("v"), "{key}");
    }
    assert_eq!(client.call("DBSIZE"), Value::Integer(written.len() as i64));
}

#[test]
fn scan_continues_after_its_current_keyspace_is_dropped() {
    let cluster = Cluster::start(3, "");
    let mut client = cluster.client(0);
    for prefix in ["a:", "b:"] {
        assert_eq!(
            client.call(&format!("KEYSPACE CREATE {prefix} STRATEGY primary-replica ACK sync")),
            Value::OK
        );
        for number in 0..50 {
            let set = format!("SET {prefix}{number} v");
            client.call_until_ok(&set);
        }
    }
    let (mut cursor, mut found, mut dropped) = ("0".to_owned(), Vec::new(), false);
    loop {
        let reply = client.call(&format!("SCAN {cursor} COUNT 10"));
        let [Value::Bulk(next), keys] = elements(&reply) else { panic!("{reply:?}") };
        found.extend(elements(keys).iter().map(|key| format!("{key:?}")));
        cursor = String::from_utf8_lossy(next).into_owned();
        if cursor == "0" {
            break;
        }
        if !dropped && found.iter().any(|key| key.contains("a:")) {
            assert_eq!(client.call("KEYSPACE DROP a: a:"), Value::OK);
            dropped = true;
        }
    }
    assert_eq!(found.iter().filter(|key| key.contains("b:")).count(), 50, "{found:?}");
}

#[test]
fn keyspaces_are_replicated_and_survive_restarts() {
    let mut cluster = Cluster::start(3, "");
    assert_eq!(cluster.client(0).call("KEYSPACE CREATE cart: STRATEGY raft"), Value::OK);
    assert_eq!(cluster.client(1).call("KEYSPACE CREATE cart:vip: STRATEGY raft"), Value::OK);
    let again = cluster.client(0).call("KEYSPACE CREATE cart: STRATEGY raft");
    assert!(matches!(&again, Value::Error(text) if text.contains("already")), "{again:?}");
    for node in 0..3 {
        eventually("the keyspaces", || {
            let keyspaces = cluster.client(node).call("KEYSPACE LIST");
            (elements(&keyspaces).len() == 3).then_some(())
        });
        let keyspace = cluster.client(node).call("KEYSPACE OF cart:vip:7");
        assert_eq!(*field(&keyspace, "prefix"), bulk("cart:vip:"));
    }
    // Without a majority, keyspaces can be looked up but not changed.
    cluster.nodes[1].kill();
    cluster.nodes[2].kill();
    let keyspace = cluster.client(0).call("KEYSPACE OF cart:1");
    assert_eq!(*field(&keyspace, "prefix"), bulk("cart:"));
    let refused = cluster.client(0).call("KEYSPACE DROP cart: cart:");
    assert!(refused.is_error(), "{refused:?}");
    for node in [1, 2] {
        cluster.nodes[node].start(&[]);
    }
    cluster.wait_until_serving(2);
    assert_eq!(cluster.client(2).call("KEYSPACE DROP cart:vip: cart:vip:"), Value::OK);
    assert_eq!(*field(&cluster.client(2).call("KEYSPACE OF cart:vip:7"), "strategy"), bulk("raft"));
}

/// The catalogue's first voter is preferred, and becomes its leader within a few seconds of startup.
fn leader_of_catalogue(cluster: &Cluster) -> usize {
    let catalogue = cluster.client(0).call("CONSORT CATALOGUE");
    let preferred = &elements(field(&catalogue, "voters"))[0];
    std::thread::sleep(std::time::Duration::from_secs(5));
    let is_preferred = |node: &usize| field(&cluster.client(*node).call("CONSORT STATUS"), "id") == preferred;
    (0..cluster.nodes.len()).find(is_preferred).expect("the preferred voter is a member")
}

/// The node has missed the creation of a nested keyspace, whose keys it would mistake for those of the
/// dropped one.
#[test]
fn node_with_a_stale_catalogue_deletes_no_keys_of_other_keyspaces() {
    let cluster = Cluster::start(3, "partitions = 12\ndevelopment.faults = \"yes\"");
    let leads = leader_of_catalogue(&cluster);
    let (behind, other) = ((leads + 1) % 3, (leads + 2) % 3);

    let (mut client, mut late) = (cluster.client(other), cluster.client(behind));
    assert_eq!(client.call("KEYSPACE CREATE cart: STRATEGY raft"), Value::OK);
    // The third node would relay around a cut from the leader alone. Requests still get out.
    assert_eq!(late.call(&format!("CONSORT FAULT CUT n{leads} n{other} IN")), Value::OK);
    assert_eq!(client.call("CONFIG SET timeout 2 LOCAL"), Value::OK);
    // The wait for the isolated node may take longer than the idle timeout.
    assert_eq!(client.call("KEYSPACE CREATE cart:vip: STRATEGY raft"), Value::OK);
    for key in 0..24 {
        set(&cluster, other, &format!("cart:vip:{key}"), "v");
    }
    let dropped = late.call("KEYSPACE DROP cart: cart:");
    assert!(dropped.is_error(), "{dropped:?}");
    assert_eq!(late.call("CONSORT FAULT HEAL"), Value::OK);
    for key in 0..24 {
        assert_holds(&cluster, other, &format!("cart:vip:{key}"), "v");
    }
}

/// The node that should replace the drained one as a catalogue voter is dead.
#[test]
fn groups_regain_primaries_with_a_drained_catalogue_leader_and_a_dead_node() {
    let mut cluster = Cluster::start(3, "partitions = 4");
    let joined = cluster.add("");
    cluster.join(joined, 0);
    cluster.wait_until_serving(joined);
    settled(&cluster, 0);
    let create = "KEYSPACE CREATE p: STRATEGY primary-replica ACK semi-sync 1";
    assert_eq!(cluster.client(0).call(create), Value::OK);
    let leads = leader_of_catalogue(&cluster);
    let (victim, other) = ((leads + 1) % 3, (leads + 2) % 3);

    cluster.nodes[joined].kill();
    assert_eq!(cluster.client(other).call(&format!("NODE DRAIN n{leads}")), Value::OK);
    std::thread::sleep(std::time::Duration::from_secs(2));
    cluster.nodes[victim].kill();
    std::thread::sleep(std::time::Duration::from_secs(5));
    cluster.nodes[victim].start(&[]);
    cluster.wait_until_serving(victim);
    for key in 0..24 {
        set(&cluster, other, &format!("p:{key}"), "v");
    }
}
