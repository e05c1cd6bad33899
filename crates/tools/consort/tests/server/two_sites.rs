//! `multi-primary` keyspaces in two sites that are apart: memory, the conflict log and bounded reads.

use consort_resp::Value;

use crate::support::client::{bulk, elements, field, is_error, text_of};
use crate::support::{Client, Cluster, eventually};

const SITES: [[usize; 2]; 2] = [[0, 1], [2, 3]];

fn start(count: usize, extra: &str, keyspace: &str) -> Cluster {
    let mut cluster = Cluster::prepare(
        count,
        &format!("partitions = 1\nregion = \"SITE\"\ndevelopment.faults = \"yes\"\n{extra}"),
    );
    for (number, node) in cluster.nodes.iter_mut().enumerate() {
        node.reconfigure("SITE", if number < 2 { "eu" } else { "us" });
        node.start(&[consort_testing::FOUND]);
    }
    (0..count).for_each(|node| cluster.wait_until_serving(node));
    cluster.client(0).call_until_ok(&format!("KEYSPACE CREATE m: STRATEGY multi-primary {keyspace}"));
    eventually("complete copies", || {
        let moves = cluster.client(0).call("NODE MOVES");
        (moves == Value::Array(Vec::new())).then_some(())
    });
    (0..count).for_each(|node| drop(cluster.client(node).call_until_success("KEYSPACE INFO m:")));
    cluster
}

fn fault(cluster: &Cluster, nodes: &[usize], words: &str) {
    nodes.iter().for_each(|node| cluster.client(*node).call_until_ok(&format!("CONSORT FAULT {words}")));
}

/// The sum of a field over the node's merged replicas.
fn total(client: &mut Client, name: &str) -> u64 {
    let (info, name) = (text_of(&client.call("INFO consort")), format!("{name}="));
    let rows = info.lines().filter(|line| line.contains("strategy=multi-primary"));
    rows.flat_map(|row| row.split(','))
        .filter_map(|field| field.strip_prefix(&name)?.parse::<u64>().ok())
        .sum()
}

fn expect(cluster: &Cluster, node: usize, query: &str, expected: &Value) {
    let mut client = cluster.client(node);
    eventually(&format!("{query} at node {node} to be {expected:?}"), || {
        (client.call(query) == *expected).then_some(())
    });
}

/// Creates and deletes keys whose tombstones alone would take more than a megabyte.
fn churn(client: &mut Client, name: &str) {
    let padding = "x".repeat(1000);
    for batch in 0..6 {
        let keys = (0..250).map(|number| format!("m:{name}.{batch}.{number}.{padding}"));
        let commands: Vec<String> =
            keys.flat_map(|key| [format!("INCR {key}"), format!("DEL {key}")]).collect();
        assert!(client.pipeline(&commands).iter().all(|reply| *reply == Value::Integer(1)));
    }
}

#[test]
fn sites_that_are_apart_retain_little_and_merge_afterwards() {
    const RETAINED_BYTES: u64 = 512 << 10;
    let mut cluster = start(4, "storage.snapshot_log_bytes = 65536\n", "REPLICAS 4");
    let mut client = cluster.client(2);
    for command in ["INCRBY m:count 5", "SADD m:set old", "SET m:gone 1", "SET m:kept 1 EX 3600"] {
        client.call_until_success(command);
    }
    eventually("all replicas to have these", || {
        (client.call("WAIT 3 100") == Value::Integer(3)).then_some(())
    });
    // The second site is never restarted, so its cut persists.
    fault(&cluster, &SITES[1], "CUT n0 n1");
    fault(&cluster, &SITES[0], "CUT n2 n3");
    for (node, commands) in [
        (0, ["DEL m:count m:gone", "SADD m:set eu", "SET m:both eu", "PEXPIRE m:kept 1"]),
        (2, ["INCRBY m:count 2", "SREM m:set old", "SET m:both us", "PERSIST m:kept"]),
    ] {
        commands.iter().for_each(|command| drop(cluster.client(node).call_until_success(command)));
    }
    // The neighbour sees this key, but not its deletion.
    cluster.client(0).call_until_ok("SET m:brief 1");
    expect(&cluster, 1, "GET m:brief", &bulk("1"));
    cluster.nodes[1].kill();
    assert_eq!(cluster.client(0).call("DEL m:brief"), Value::Integer(1));
    for node in [0, 2] {
        let mut client = cluster.client(node);
        churn(&mut client, &format!("n{node}"));
        eventually("a short retained log", || {
            (total(&mut client, "retained_bytes") < RETAINED_BYTES).then_some(())
        });
    }
    cluster.nodes[0].kill();
    SITES[0].iter().for_each(|node| cluster.nodes[*node].start(&[]));
    expect(&cluster, 1, "EXISTS m:brief m:both", &Value::Integer(1));

    // Keys that only this site knows are deleted when they expire, although it has no majority.
    let mut client = cluster.client(2);
    let keys = total(&mut client, "keys");
    let sessions: Vec<String> = (0..50).map(|number| format!("SET m:session{number} 1 PX 1")).collect();
    assert!(client.pipeline(&sessions).iter().all(|reply| *reply == Value::OK));
    eventually("expired keys to be deleted", || (total(&mut client, "keys") <= keys).then_some(()));

    fault(&cluster, &[0, 1, 2, 3], "HEAL");
    for node in 0..4 {
        expect(&cluster, node, "GET m:count", &bulk("2"));
        expect(&cluster, node, "SMEMBERS m:set", &Value::Array(vec![bulk("eu")]));
        let mut client = cluster.client(node);
        eventually("nothing to be retained", || (total(&mut client, "retained") == 0).then_some(()));
        assert_eq!(elements(&client.call("KEYS m:*")).len(), 4, "count, set, both and kept");
        assert_eq!(client.call("TTL m:kept"), Value::Integer(-1));
        assert_eq!(elements(&client.call("CONFLICTS LOG m:both")).len(), 1);
        assert_eq!(total(&mut client, "mismatches"), 0);
    }
}

#[test]
fn conflict_log_covers_all_groups_from_any_node_after_restarts() {
    let mut cluster = start(3, "storage.snapshot_log_bytes = 4096\n", "REPLICAS 2 GROUPS 3");
    let keys: Vec<String> = (0..12).map(|number| format!("m:{number}")).collect();
    let serving = || (0..3).map(|node| total(&mut cluster.client(node), "serves")).sum::<u64>();
    eventually("all replicas to serve", || (serving() == 6).then_some(()));
    for (node, others) in ["n1 n2", "n0 n2", "n0 n1"].iter().enumerate() {
        fault(&cluster, &[node], &format!("CUT {others}"));
    }
    // Two nodes accept each key. The third has no replica of its group, and its attempt times out.
    std::thread::scope(|scope| {
        for (node, key) in (0..3).flat_map(|node| keys.iter().map(move |key| (node, key))) {
            let mut client = cluster.client(node);
            scope.spawn(move || client.call(&format!("SET {key} from{node}")));
        }
    });
    fault(&cluster, &[0, 1, 2], "HEAL");
    let log = |cluster: &Cluster, node: usize, options: &str| -> Vec<Value> {
        let reply = cluster.client(node).call_until_success(format!("CONFLICTS LOG m: {options}").trim_end());
        elements(&reply).to_vec()
    };
    for node in 0..3 {
        let mut client = cluster.client(node);
        eventually("all writes to be replicated", || (total(&mut client, "unreplicated") == 0).then_some(()));
    }
    // Overwrite the siblings, often enough that snapshots replace the log.
    let writes = keys.iter().cycle().take(600).map(|key| format!("SET {key} {}", "x".repeat(500)));
    let mut client = cluster.client(0);
    Vec::from_iter(writes).chunks(30).for_each(|batch| drop(client.pipeline(batch)));
    cluster.nodes.iter_mut().for_each(|node| node.kill());
    cluster.nodes.iter_mut().for_each(|node| node.start(&[]));
    for node in 0..3 {
        cluster.wait_until_serving(node);
        let all = log(&cluster, node, "");
        let listed = |key: &String| all.iter().any(|entry| *field(entry, "key") == bulk(key));
        assert!(keys.iter().all(listed), "{all:?}");
        let time = |entry: &Value| match field(field(entry, "by"), "time-ms") {
            Value::Integer(ms) => *ms,
            other => panic!("{other:?}"),
        };
        assert!(all.iter().map(time).rev().is_sorted());
        assert!(log(&cluster, node, "COUNT 2").iter().map(time).eq(all[..2].iter().map(time)));
    }
    let entry = log(&cluster, 2, "COUNT 1").remove(0);
    let mut client = cluster.client(2);
    client.call_until_ok(&format!("CONFLICTS RESTORE {}", text_of(field(&entry, "id"))));
    assert_eq!(client.call(&format!("GET {}", text_of(field(&entry, "key")))), *field(&entry, "lost"));
}

#[test]
fn bounded_read_has_the_other_sites_writes_or_is_refused() {
    let cluster = start(3, "development.region_round_trip = \"100ms\"\n", "REPLICAS 3 READ bounded 20");
    let (mut writer, mut reader) = (cluster.client(2), cluster.client(0));
    let mut answered = 0;
    eventually("three bounded reads", || {
        let written = writer.call_until_success("INCR m:count");
        // Longer than the bound, and shorter than the write takes to arrive.
        std::thread::sleep(std::time::Duration::from_millis(25));
        match (reader.call("GET m:count"), written) {
            (refusal, _) if is_error(&refusal, "STALE") => {}
            (read, Value::Integer(written)) => {
                assert_eq!(read, bulk(&written.to_string()));
                answered += 1;
            }
            other => panic!("{other:?}"),
        }
        (answered == 3).then_some(())
    });
    fault(&cluster, &[2], "CUT n0 n1");
    fault(&cluster, &[0, 1], "CUT n2");
    writer.call_until_ok("SET m:apart 1");
    eventually("a refusal", || is_error(&reader.call("GET m:apart"), "STALE").then_some(()));
    let replies = reader.pipeline(&["MULTI", "GET m:apart", "EXEC", "SET m:local 1"].map(String::from));
    assert!(is_error(&replies[2], "STALE") && replies[3] == Value::OK, "{replies:?}");
    fault(&cluster, &[0, 1, 2], "HEAL");
    assert_eq!(
        eventually("an answer", || Some(reader.call("GET m:apart")).filter(|reply| !reply.is_error())),
        bulk("1")
    );
}
