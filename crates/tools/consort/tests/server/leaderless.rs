//! Leaderless keyspaces: any node takes a request and consults the configured number of replicas.

use std::time::Duration;

use consort_resp::Value;

use crate::memory::used_memory;
use crate::support::client::{bulk, elements, error_of, field, is_error, text_of};
use crate::support::{Client, Cluster, eventually};

/// Creates the keyspace `p:` and waits until all its replicas are active.
fn create(cluster: &Cluster, options: &str) {
    let mut client = cluster.client(0);
    let command = format!("KEYSPACE CREATE p: STRATEGY leaderless {options}");
    client.call_until_ok(command.trim_end());
    for node in 0..cluster.nodes.len() {
        let mut client = cluster.client(node);
        eventually("all replicas to be active", || {
            let info = client.call("KEYSPACE INFO p:");
            (!info.is_error() && *field(&info, "smallest_active") == *field(&info, "replicas")).then_some(())
        });
        client.call_until_success(&format!("SET p:ready{node} 1"));
    }
}

fn digests(cluster: &Cluster, node: usize) -> Vec<Value> {
    let status = cluster.client(node).call("CONSORT STATUS");
    let group_digest = |group: &Value| field(field(group, "replica"), "digest").clone();
    elements(field(&status, "groups")).iter().map(group_digest).collect()
}

#[test]
fn requests_succeed_with_a_quorum_and_are_refused_without() {
    let mut cluster = Cluster::start(3, "");
    create(&cluster, "");
    for round in 0..60 {
        let mut writer = cluster.client(round % 3);
        let mut reader = cluster.client((round + 1) % 3);
        assert_eq!(writer.call(&format!("SET p:{} {round}", round % 7)), Value::OK);
        assert_eq!(
            reader.call(&format!("GET p:{}", round % 7)),
            bulk(&round.to_string()),
            "an acknowledged write is visible"
        );
        assert_eq!(reader.call("INCR p:count"), Value::Integer(round as i64 + 1));
    }
    cluster.nodes[2].kill();
    for round in 0..40 {
        let mut writer = cluster.client(round % 2);
        let mut reader = cluster.client(1 - round % 2);
        assert_eq!(
            writer.call(&format!("SET p:dead{round} {round}")),
            Value::OK,
            "one of three replicas may be down"
        );
        assert_eq!(reader.call(&format!("GET p:dead{round}")), bulk(&round.to_string()));
    }
    let mut client = cluster.client(0);
    assert_eq!(client.call("CLIENT QUORUM R ALL"), Value::OK);
    // Query the group that is written below. Each group detects the failure separately, up to a heartbeat
    // apart, and a write that starts earlier is unknown rather than refused.
    eventually("the failed replica to be detected", || {
        let reply = client.call("GET p:refused");
        reply.is_error().then(|| assert!(error_of(&reply).starts_with("NOQUORUM 2 of 3"), "{reply:?}"))
    });
    assert_eq!(client.call("CLIENT QUORUM R ONE W ALL"), Value::OK);
    assert!(matches!(client.call("GET p:1"), Value::Bulk(_)));
    assert!(error_of(&client.call("SET p:refused 1")).starts_with("NOQUORUM"));
    assert_eq!(client.call("CLIENT QUORUM DEFAULT"), Value::OK);
    assert_eq!(client.call("GET p:refused"), Value::Null, "a refused write has no effect");
    cluster.nodes[1].kill();
    eventually("both failed replicas to be detected", || {
        let reply = client.call("SET p:alone 1");
        (reply.is_error() && error_of(&reply).starts_with("NOQUORUM")).then_some(())
    });
    assert_eq!(client.call("CLIENT QUORUM R 1 W 1"), Value::OK);
    assert_eq!(client.call("SET p:alone 2"), Value::OK, "W 1 needs only one replica");
    assert_eq!(client.call("DEL p:1"), Value::Integer(1));
    cluster.nodes[1].start(&[]);
    cluster.nodes[2].start(&[]);
    for node in 0..3 {
        let mut client = cluster.client(node);
        assert_eq!(client.call_until_success("GET p:count"), bulk("60"));
        eventually("the write made during the outage", || {
            (client.call("GET p:alone") == bulk("2")).then_some(())
        });
        // Only one replica acknowledged it, so the two that a read consults may not have it yet.
        eventually("the deletion made during the outage", || {
            (client.call("GET p:1") == Value::Null).then_some(())
        });
    }
    eventually("all replicas to converge", || {
        let first = digests(&cluster, 0);
        (!first.is_empty() && (1..3).all(|node| digests(&cluster, node) == first)).then_some(())
    });
    for node in 0..3 {
        assert_eq!(cluster.client(node).call("GET p:1"), Value::Null, "a deleted key stays deleted");
    }
}

/// Most of them wait at the gate, behind those that get no answer.
#[test]
fn pipelined_reads_without_any_replica_are_not_refused_as_busy() {
    let cluster = Cluster::start(4, "partitions = 1");
    cluster.client(0).call_until_ok("KEYSPACE CREATE l: STRATEGY leaderless REPLICAS 3 GROUPS 1");
    let has_replica =
        |node: &usize| text_of(&cluster.client(*node).call("INFO consort")).contains("prefix=l:");
    let (replicas, others): (Vec<_>, Vec<_>) = eventually("three replicas", || {
        Some((0..4).partition(has_replica)).filter(|it: &(Vec<_>, Vec<_>)| it.0.len() == 3)
    });
    let (mut client, reads) = (cluster.client(others[0]), vec!["GET l:k".to_owned(); 128]);
    eventually("the keyspace", || format!("{:?}", client.call("KEYSPACE LIST")).contains("l:"));
    client.call_until_ok("SET l:k v");
    assert_eq!(client.pipeline(&reads), vec![bulk("v"); 128]);
    let mut other = cluster.client(others[0]);
    replicas.iter().for_each(|node| cluster.nodes[*node].pause());
    let check = |replies: Vec<Value>| {
        assert!(replies.iter().all(|reply| reply.is_error() && !is_error(reply, "BUSY")), "{replies:?}");
    };
    std::thread::scope(|scope| {
        // By then the first pipeline has taken long, so this one always finds the gate's limits in force.
        scope.spawn(|| {
            std::thread::sleep(Duration::from_millis(300));
            check(other.pipeline(&reads));
        });
        check(client.pipeline(&reads));
    });
}

#[test]
fn invalid_quorums_and_conditional_writes_are_refused() {
    let cluster = Cluster::start(3, "");
    let mut client = cluster.client(0);
    for (options, expected) in [
        ("R 4", "R 4 is out of range: there are 3 replicas"),
        ("W 9", "W 9 is out of range"),
        ("R 0", "R must be a positive number of replicas"),
        ("REPLICAS 5", "exceeds the 3 nodes"),
        ("ACK sync", "does not apply to leaderless"),
        ("SLOPPY maybe", "SLOPPY must be one of yes, no"),
    ] {
        let reply = client.call(&format!("KEYSPACE CREATE p: STRATEGY leaderless {options}"));
        assert!(error_of(&reply).contains(expected), "{options}: {reply:?}");
    }
    create(&cluster, "R ONE W ONE");
    let info = client.call("KEYSPACE INFO p:");
    assert_eq!(*field(&info, "r_plus_w_above_n"), bulk("no"));
    assert_eq!(client.call("KEYSPACE ALTER p: R QUORUM W QUORUM"), Value::OK);
    assert_eq!(*field(&client.call("KEYSPACE INFO p:"), "r_plus_w_above_n"), bulk("yes"));

    for command in [
        "SETNX p:a 1",
        "SET p:a 1 NX",
        "SET p:a 1 PX 100 XX",
        "SET p:a 1 IFEQ 2",
        "MSETEX 1 p:a 1 NX",
        "DELIFEQ p:a 1",
        "HSETNX p:h f 1",
        "WATCH p:a",
    ] {
        assert!(error_of(&client.call(command)).contains("raft"), "{command}");
    }
    for command in ["CLIENT QUORUM R 0", "CLIENT QUORUM X 1", "CLIENT QUORUM R", "CLIENT QUORUM R many"] {
        assert!(client.call(command).is_error(), "{command}");
    }
    assert_eq!(client.call("CLIENT QUORUM W 7"), Value::OK);
    assert!(error_of(&client.call("SET p:a 1")).contains("W 7 is out of range: there are 3 replicas"));
    assert_eq!(client.call("CLIENT QUORUM DEFAULT"), Value::OK);
    // A refused `WATCH` aborts only a transaction that was pipelined with it.
    let answers = client.pipeline(&["WATCH p:a", "MULTI", "EXEC"].map(String::from));
    assert!(error_of(&answers[2]).starts_with("EXECABORT"));
    assert!(client.call("WATCH p:a").is_error());
    // A transaction covers one slot and becomes visible atomically.
    client.call("MULTI");
    client.call("SET p:{x}one 1");
    client.call("SADD p:{x}two a");
    assert_eq!(client.call("EXEC"), Value::Array(vec![Value::OK, Value::Integer(1)]));
    for key in 0..100 {
        assert_eq!(client.call(&format!("SET p:scan{key} 1")), Value::OK);
    }
    let mut cursor = "0".to_owned();
    let mut found = 0;
    loop {
        let reply = client.call(&format!("SCAN {cursor} MATCH p:scan*"));
        let [Value::Bulk(next), keys] = elements(&reply) else { panic!("{reply:?}") };
        found += elements(keys).len();
        cursor = String::from_utf8_lossy(next).into_owned();
        if cursor == "0" {
            break;
        }
    }
    assert_eq!(found, 100);
}

/// The value of the first `INFO consort` line that starts with `row`, or of its field `name`.
fn info(cluster: &Cluster, node: usize, row: &str, name: Option<&str>) -> Option<String> {
    let Value::Bulk(text) = cluster.client(node).call("INFO consort") else {
        panic!("INFO returns a string")
    };
    let text = String::from_utf8_lossy(&text);
    let line = text.lines().find(|line| line.starts_with(row))?;
    let (_, value) = line.split_once(':')?;
    match name {
        None => Some(value.to_owned()),
        Some(name) => {
            value.split(',').find_map(|part| Some(part.strip_prefix(name)?.strip_prefix('=')?.into()))
        }
    }
}

#[test]
fn fallback_nodes_store_hints_and_hand_them_off() {
    let mut cluster = Cluster::start(5, "partitions = 1\nreplication_factor = 3");
    create(&cluster, "REPLICAS 3 SLOPPY yes");
    let promise = cluster.client(0).call("KEYSPACE INFO p:");
    assert_eq!(*field(&promise, "sloppy"), bulk("yes"));
    let is_replica =
        |node: &usize| info(&cluster, *node, "keyspace1_group0", Some("serves")).as_deref() == Some("1");
    let (replicas, others): (Vec<usize>, Vec<usize>) = (0..5).partition(is_replica);
    assert_eq!((replicas.len(), others.len()), (3, 2));
    cluster.nodes[replicas[1]].kill();
    cluster.nodes[replicas[2]].kill();
    let mut client = cluster.client(replicas[0]);
    client.call_until_success("SET p:first 1");
    // Also write through a node without a replica.
    let mut elsewhere = cluster.client(others[0]);
    for round in 0..50 {
        client.call_until_success(&format!("SET p:{round} {round}"));
        elsewhere.call_until_success("INCR p:count");
    }
    assert_eq!(elsewhere.call_until_success("GET p:49"), bulk("49"));
    eventually("two fallback nodes", || {
        (info(&cluster, replicas[0], "keyspace1_group0", Some("fallback_nodes"))? == "2").then_some(())
    });
    for node in &others {
        eventually("hints", || {
            (info(&cluster, *node, "hints:", None)?.parse::<u64>().ok()? >= 100).then_some(())
        });
    }
    cluster.nodes[others[1]].kill();
    cluster.nodes[others[1]].start(&[]);
    // Kill the only replica that has all the writes.
    cluster.nodes[replicas[0]].kill();
    cluster.nodes[replicas[1]].start(&[]);
    cluster.nodes[replicas[2]].start(&[]);
    for node in [replicas[1], replicas[2], others[0]] {
        let mut client = cluster.client(node);
        eventually("the writes made during the outage", || {
            (client.call("GET p:49") == bulk("49")).then_some(())
        });
        assert_eq!(client.call_until_success("GET p:first"), bulk("1"));
        eventually("all increments", || {
            let count = client.call("GET p:count");
            matches!(&count, Value::Bulk(bytes) if bytes[..] >= b"50"[..]).then_some(())
        });
    }
    assert_eq!(cluster.client(replicas[1]).call_until_success("DEL p:first"), Value::Integer(1));
    cluster.nodes[replicas[0]].start(&[]);
    for node in 0..5 {
        eventually("all hints to be delivered", || {
            (info(&cluster, node, "hints:", None)? == "0").then_some(())
        });
    }
    eventually("all replicas to converge", || {
        let digests_of = |node: &usize| digests(&cluster, *node);
        let first = digests_of(&replicas[0]);
        (!first.is_empty() && replicas.iter().all(|node| digests_of(node) == first)).then_some(())
    });
    // The restarted node refuses until it has heard from its peers.
    assert_eq!(
        cluster.client(replicas[0]).call_until_success("GET p:first"),
        Value::Null,
        "a deleted key stays deleted"
    );
}

/// The node delivers its hints to its own new replica, whichever worker owns that.
#[test]
fn fallback_node_that_becomes_a_replica_drains_its_hints() {
    let extra = "workers = 2\npartitions = 2\nreplication_factor = 3";
    let mut cluster = Cluster::start(4, extra);
    create(&cluster, "REPLICAS 3 SLOPPY yes");
    let has_both = |cluster: &Cluster, node: usize| {
        let serves = |group| info(cluster, node, group, Some("serves")).as_deref() == Some("1");
        serves("keyspace1_group0") && serves("keyspace1_group1")
    };
    let gone =
        eventually("two of four nodes to have both groups", || (1..4).find(|node| has_both(&cluster, *node)));
    cluster.nodes[gone].kill();
    let survivors: Vec<usize> = (0..4).filter(|node| *node != gone).collect();
    let hint_count = |node: usize| info(&cluster, node, "hints:", None)?.parse::<u64>().ok();
    let mut client = cluster.client(0);
    eventually("hints to be stored", || {
        (0..40).for_each(|key| drop(client.call(&format!("SET p:{key} 1"))));
        survivors.iter().any(|node| hint_count(*node).is_some_and(|hints| hints > 0)).then_some(())
    });
    client.call_until_success("NODE SETTING replace-after 4000");
    for node in survivors {
        eventually("all groups to be complete and all hints delivered", || {
            (has_both(&cluster, node) && hint_count(node)? == 0).then_some(())
        });
    }
}

#[test]
fn quorum_change_takes_effect_once_all_replicas_have_it() {
    let mut cluster = Cluster::start(3, "");
    create(&cluster, "R 2 W 2");
    let settled = |client: &mut Client, expected: &str| {
        eventually(expected, || {
            let info = client.call("KEYSPACE INFO p:");
            (!info.is_error() && *field(&info, "quorums_settled") == bulk(expected)).then_some(())
        });
    };
    let mut client = cluster.client(0);
    settled(&mut client, "yes");
    cluster.nodes[2].kill();
    client.call_until_success("SET p:a two-of-three");
    client.call_until_success("KEYSPACE ALTER p: R 1 W 3");
    settled(&mut client, "no");
    eventually("a write to be refused", || {
        let reply = client.call("SET p:b three");
        assert!(reply.is_error(), "only two of three replicas are up: {reply:?}");
        error_of(&reply).starts_with("NOQUORUM").then_some(())
    });
    assert_eq!(client.call_until_success("GET p:a"), bulk("two-of-three"));
    // The failed replica lacks a write that two of three hold, so R 1 does not apply until it has caught up.
    cluster.nodes[1].kill();
    eventually("a read to be refused", || {
        let reply = client.call("GET p:a");
        (reply.is_error() && error_of(&reply).starts_with("NOQUORUM")).then_some(())
    });
    for node in [1, 2] {
        cluster.nodes[node].start(&[]);
    }
    settled(&mut client, "yes");
    client.call_until_success("SET p:a all");
    cluster.nodes[0].kill();
    cluster.nodes[1].kill();
    let mut last = cluster.client(2);
    assert_eq!(
        last.call_until_success("GET p:a"),
        bulk("all"),
        "any replica has a write that all acknowledged"
    );
}

#[test]
fn local_quorum_keeps_each_zone_available() {
    let mut cluster = Cluster::prepare(4, "development.faults = \"yes\"\n");
    for node in &cluster.nodes {
        for (number, zone) in ["a", "a", "b", "b"].iter().enumerate() {
            node.reconfigure(
                &format!("[[nodes]]\nname = \"n{number}\""),
                &format!("[[nodes]]\nzone = \"{zone}\"\nname = \"n{number}\""),
            );
        }
    }
    for node in &mut cluster.nodes {
        node.start(&[consort_testing::FOUND]);
    }
    (0..4).for_each(|node| cluster.wait_until_serving(node));
    create(&cluster, "REPLICAS 4 R LOCAL-QUORUM W LOCAL-QUORUM");
    let info = cluster.client(0).call("KEYSPACE INFO p:");
    assert_eq!(field(&info, "r_plus_w_above_n"), &bulk("by-zone"));
    for (zone, other) in [([0, 1], "n2 n3"), ([2, 3], "n0 n1")] {
        for node in zone {
            assert_eq!(cluster.client(node).call(&format!("CONSORT FAULT CUT {other}")), Value::OK);
        }
    }
    for node in [0, 2] {
        let mut client = cluster.client(node);
        eventually("the network partition to be detected", || {
            let response = client.call("CLUSTER PARTITIONS");
            (elements(field(&response, "unreachable")).len() == 2).then_some(())
        });
    }
    // Each zone reads its own writes through either of its nodes.
    for (writer, reader, value) in [(0, 1, "of-a"), (2, 3, "of-b")] {
        let mut writer = cluster.client(writer);
        for number in 0..20 {
            assert_eq!(writer.call(&format!("SET p:{value}{number} {value}")), Value::OK);
            let found = cluster.client(reader).call(&format!("GET p:{value}{number}"));
            assert_eq!(found, bulk(value), "a quorum of the zone has it");
        }
        assert_eq!(cluster.client(reader).call("CLIENT QUORUM R QUORUM W QUORUM"), Value::OK);
    }
    let mut strict = cluster.client(0);
    assert_eq!(strict.call("CLIENT QUORUM R QUORUM W QUORUM"), Value::OK);
    let refused = error_of(&strict.call("SET p:strict 1"));
    assert!(refused.starts_with("NOQUORUM 2 of 4 replicas"), "{refused}");
    cluster.nodes[1].kill();
    let mut alone = cluster.client(0);
    eventually("half a zone to refuse", || alone.call("SET p:alone 1").is_error().then_some(()));
    assert_eq!(cluster.client(2).call("SET p:other 1"), Value::OK, "the other zone keeps serving");
    cluster.nodes[1].start(&[]);
    for node in [0, 2, 3] {
        assert_eq!(cluster.client(node).call("CONSORT FAULT HEAL"), Value::OK);
    }
    for node in 0..4 {
        let mut client = cluster.client(node);
        for key in ["p:of-a19", "p:of-b19", "p:other"] {
            eventually(key, || matches!(client.call(&format!("GET {key}")), Value::Bulk(_)).then_some(()));
        }
    }
}

#[test]
fn key_that_a_client_renewed_with_a_lower_quorum_keeps_its_content() {
    let cluster = Cluster::start(3, "development.faults = 'yes'");
    create(&cluster, "");
    let (mut near, mut far) = (cluster.client(0), cluster.client(2));
    far.call_until_ok("CLIENT QUORUM R 1 W 1");
    for command in ["CLIENT QUORUM W ALL", "SADD p:k a b", "EXPIRE p:k 8", "CLIENT QUORUM DEFAULT"] {
        near.call_until_success(command);
    }
    far.call_until_success("CONSORT FAULT CUT n0 n1");
    assert_eq!(far.call("EXPIRE p:k 1000"), Value::Integer(1));
    let has_expired =
        |node| !text_of(&cluster.client(node).call("INFO stats")).contains("\nexpired_keys:0\r");
    eventually("the expiry", || (0..2).any(has_expired));
    far.call_until_success("CONSORT FAULT HEAL");
    eventually("the content", || near.call("SCARD p:k") == Value::Integer(2));
}

#[test]
fn outage_fills_no_node_with_hints_or_retained_writes() {
    let mut cluster = Cluster::start(4, "partitions = 4");
    create(&cluster, "REPLICAS 3 SLOPPY yes");
    (0..4).for_each(|node| cluster.client(node).call_until_ok("CONFIG SET maxmemory 64mb"));
    cluster.nodes[3].kill();
    let (mut client, value) = (cluster.client(0), vec![b'x'; 32 << 10]);
    (0..64).for_each(|key| client.call_until_ok(&format!("SET p:{key} 1")));
    for number in 0..40 * 64 {
        let reply = client.call_args(&[b"SET", format!("p:{}", number % 64).as_bytes(), &value]);
        assert_eq!(reply, Value::OK, "write {number}");
    }
}

#[test]
fn nearly_full_node_stores_only_the_hints_that_a_quorum_needs() {
    // One of three replicas can be excluded, but not one of two.
    for replicas in [2, 3] {
        let mut cluster = Cluster::start(replicas + 1, "partitions = 1");
        create(&cluster, &format!("REPLICAS {replicas} R ONE W ONE SLOPPY yes"));
        let is_member = |node: &usize| !digests(&cluster, *node).is_empty();
        let (members, others): (Vec<usize>, Vec<usize>) = (0..=replicas).partition(is_member);
        cluster.nodes[members[1]].kill();
        let (mut client, mut fallback) = (cluster.client(members[0]), cluster.client(others[0]));
        let set = format!("SET p:k {}", "x".repeat(32 << 10));
        let mut write = |level: &str, count| {
            assert_eq!(client.call(&format!("CLIENT QUORUM W {level}")), Value::OK);
            client.call_until_ok("SET p:k 1");
            (0..count).for_each(|_| assert_eq!(client.call(&set), Value::OK));
        };
        write("ALL", 600);
        let limit = used_memory(&mut fallback) / 93 * 100;
        fallback.call_until_ok(&format!("CONFIG SET maxmemory {limit} LOCAL"));
        write("ALL", 5);
        write("ONE", 200);
        assert!(used_memory(&mut fallback) < limit);
        if replicas == 3 {
            write("ALL", 200);
        }
    }
}
