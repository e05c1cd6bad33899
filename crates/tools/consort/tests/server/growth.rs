//! The default layout of a small cluster: one partition, which only an operator splits.

use std::sync::atomic::{AtomicBool, Ordering};

use consort_resp::Value;

use crate::support::client::{bulk, elements, error_of, field, is_error, text_of};
use crate::support::{Client, Cluster, eventually};

const DEFAULT: &str = "partitions = \"auto\"\nstorage.segment_bytes = \"1MiB\"";

fn partitions(client: &mut Client) -> usize {
    elements(field(&client.call_until_success("CONSORT CATALOGUE"), "partitions")).len()
}

fn advice(client: &mut Client) -> Vec<String> {
    elements(field(&client.call("CONSORT STATUS"), "advice")).iter().map(text_of).collect()
}

/// Runs the first command after `label` in the advice, once there is such advice.
fn follow_advice(client: &mut Client, label: &str) {
    let rest = eventually(label, || Some(advice(client).concat().split_once(label)?.1.to_owned()));
    let command = rest.split_once("run ").unwrap().1.split([',', ';']).next().unwrap();
    let words = Vec::from_iter(command.split(' ').map(|word| word.trim_matches('"').as_bytes()));
    eventually(command, || (client.call_args(&words) == Value::OK).then_some(()));
    eventually("the end of the advice", || advice(client).is_empty().then_some(()));
}

fn wait_until_each_member_holds(client: &mut Client, partitions: i64) {
    eventually("each member's share", || {
        let has_share = |member: &Value| *field(member, "partitions") == Value::Integer(partitions);
        elements(&client.call_until_success("NODE LIST")).iter().all(has_share).then_some(())
    });
}

fn pipeline(client: &mut Client, commands: &[&str]) -> Vec<Value> {
    client.pipeline(&commands.iter().map(|command| command.to_string()).collect::<Vec<_>>())
}

fn add_node(cluster: &mut Cluster) -> usize {
    let joined = cluster.add("storage.segment_bytes = \"1MiB\"");
    cluster.join(joined, 0);
    cluster.wait_until_serving(joined);
    joined
}

#[test]
fn pipeline_keeps_its_order_across_keys() {
    let cluster = Cluster::start(3, DEFAULT);
    let (mut writer, mut reader) = (cluster.client(1), cluster.client(2));
    assert_eq!(partitions(&mut writer), 1);
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let _stop = consort_testing::StopOnDrop(&is_over);
        scope.spawn(|| {
            let number =
                |reply: Value| if reply == Value::Null { 0 } else { text_of(&reply).parse().unwrap() };
            while !is_over.load(Ordering::Relaxed) {
                let second: u32 = number(reader.call_until_success("GET b"));
                assert!(number(reader.call_until_success("GET a")) >= second, "b was written before a");
            }
        });
        for round in 1..=200 {
            let replies = writer.pipeline(&[format!("SET a {round}"), format!("SET b {round}")]);
            // A refused first write would look like a reordering.
            if replies != [Value::OK, Value::OK] {
                break;
            }
        }
        is_over.store(true, Ordering::Relaxed);
    });
}

#[test]
fn five_founders_with_several_workers_each_hold_the_one_partition() {
    let cluster = Cluster::start(5, &format!("{DEFAULT}\nworkers = 2"));
    let mut client = cluster.client(4);
    assert_eq!(partitions(&mut client), 1);
    wait_until_each_member_holds(&mut client, 1);
    assert_eq!(advice(&mut client), [""; 0]);
}

#[test]
fn new_member_gets_a_share_only_when_the_operator_splits() {
    let mut cluster = Cluster::start(3, DEFAULT);
    let mut client = cluster.client(0);
    (0..50).for_each(|key| client.call_until_ok(&format!("SET key:{key} {key}")));
    assert_eq!(advice(&mut client), [""; 0]);

    let joined = add_node(&mut cluster);
    let mut client = cluster.client(joined);
    eventually("the advice", || advice(&mut client).concat().starts_with("n3 holds no data").then_some(()));
    assert_eq!(*field(&client.call("CONSORT CATALOGUE"), "target_partitions"), Value::Integer(1));
    follow_advice(&mut client, "for more capacity");
    eventually("twelve partitions", || (partitions(&mut client) == 12).then_some(()));
    wait_until_each_member_holds(&mut client, 9);
    assert_eq!(client.call_until_success("DBSIZE"), Value::Integer(50));
    client.call_until_ok("RENAME key:1 key:2");
}

#[test]
fn two_new_members_get_copies_as_advised() {
    let mut cluster = Cluster::start(3, DEFAULT);
    let mut client = cluster.client(0);
    (0..2).for_each(|_| _ = add_node(&mut cluster));
    follow_advice(&mut client, "hold no data: for more copies");
    wait_until_each_member_holds(&mut client, 1);
    assert_eq!(partitions(&mut client), 1);
}

#[test]
fn replacing_a_machine_changes_nothing() {
    let mut cluster = Cluster::start(3, DEFAULT);
    let mut client = cluster.client(0);
    client.call_until_ok("SET a 1");
    add_node(&mut cluster);
    client.call_until_ok("NODE REMOVE n2");
    eventually("the removal", || {
        (elements(&client.call_until_success("NODE LIST")).len() == 3).then_some(())
    });
    assert_eq!((partitions(&mut client), advice(&mut client).len()), (1, 0));
    client.call_until_ok("RENAME a b");
}

#[test]
fn operators_split_divides_a_primary_replica_keyspace_too() {
    let cluster = Cluster::start(3, DEFAULT);
    let mut client = cluster.client(0);
    client.call_until_ok("KEYSPACE CREATE tags: STRATEGY primary-replica ACK sync");
    assert_eq!(client.call_until_success("SUNION tags:a tags:b"), Value::Array(Vec::new()));
    client.call_until_ok("NODE SETTING partitions 2");
    eventually("the keyspace's new groups", || {
        is_error(&client.call("SUNION tags:a tags:b"), "CROSSSLOT").then_some(())
    });
}

#[test]
fn one_group_is_advised_once_commands_often_span_partitions() {
    let cluster = Cluster::start_with_long_timeouts(1, "partitions = 2");
    let mut client = cluster.client(0);
    // The keys `b` and `c` are in the first partition, and `a` is in the second.
    client.load_ok((0..2000).map(|value| format!("MSET b {value} c {value}")));
    assert_eq!(advice(&mut client), [""; 0]);
    client.load_ok((0..2000).map(|value| format!("MSET a {value} b {value}")));
    follow_advice(&mut client, "commands often span them");
    eventually("the move", || {
        let keyspace = client.call_args(&[b"KEYSPACE", b"INFO", b""]);
        elements(&keyspace).contains(&bulk("groups")).then_some(())
    });
    assert_eq!(client.call_until_success("GET a"), bulk("1999"));
}

#[test]
fn refusal_across_keyspaces_names_them_and_a_remedy_that_works() {
    let cluster = Cluster::start(1, "partitions = 2");
    let mut client = cluster.client(0);
    client.call_until_ok("KEYSPACE CREATE pr: STRATEGY primary-replica ACK sync GROUPS 2");
    client.call_until_ok("SET pr:lock 1");
    let unlock = "EVAL return(redis.call('del',KEYS[1])) 2 pr:lock redisson_unlock_latch:{pr:lock}:1";
    let named = "'pr:' and the default keyspace; a hash tag does not help";
    let expected =
        format!("CROSSSLOT Keys in request are in keyspaces that are not replicated together: {named}");
    for commands in [
        &[unlock][..],
        &["SUNION pr:a pr:b c"],
        &["BLPOP pr:a b 1"],
        &["WATCH pr:a b", "UNWATCH"],
        &["MULTI", "GET pr:a", "GET b", "DISCARD"],
    ] {
        let replies = pipeline(&mut client, commands);
        assert!(replies.iter().any(|reply| is_error(reply, &expected)), "{replies:?}");
    }
    let computed = error_of(&client.call("EVAL return(redis.call('get','pr:a')) 1 b"));
    assert!(computed.contains(named), "{computed}");

    let odd = b"\r\n\x1b\xff";
    assert_eq!(client.call_args(&[b"KEYSPACE", b"CREATE", odd, b"STRATEGY", b"multi-primary"]), Value::OK);
    let refusal = error_of(&client.call_args(&[b"SUNION", odd, b"pr:a"]));
    assert!(refusal.contains("\\xff' and 'pr:'") && !refusal.contains(char::is_control), "{refusal}");

    client.call_until_ok("KEYSPACE ALTER pr: STRATEGY raft GROUPS default");
    assert_eq!(client.call_until_success(unlock), Value::Integer(1));
}

#[test]
fn split_cluster_returns_to_one_group() {
    let cluster = Cluster::start(3, &format!("{DEFAULT}\ndevelopment.processors = 3"));
    let mut client = cluster.client(1);
    client.call_until_ok("KEYSPACE CREATE rq: STRATEGY raft");
    ["a", "b", "rq:a"].iter().for_each(|key| client.call_until_ok(&format!("SET {key} 1 EX 1000")));
    client.call_until_ok("NODE SETTING partitions 3");
    eventually("the split", || (partitions(&mut client) == 3).then_some(()));
    let alter = ["KEYSPACE", "ALTER", "", "STRATEGY", "raft", "GROUPS", "1"].map(str::as_bytes);
    assert_eq!(client.call_args(&alter), Value::OK);
    let has_crossed = |client: &mut Client| {
        !text_of(&client.call("INFO everything")).contains("cross_group_transactions:0")
    };
    client.call_until_ok("KEYSPACE DROP rq: rq: KEEP-KEYS");
    eventually("both moves", || {
        client.call("KEYSPACE INFO rq:").is_error() && client.call("DBSIZE") == Value::Integer(3)
    });
    client.call_until_ok("RENAME a c");
    client.call_until_ok("RENAME rq:a d");
    let script = "EVAL return(redis.call('incr','b')+redis.call('incr','d')) 0";
    assert_eq!(client.call_until_success(script), Value::Integer(4));
    let replies = pipeline(&mut client, &["WATCH b c", "MULTI", "INCR c", "PERSIST d", "EXEC"]);
    assert_eq!(elements(&replies[4]), [2, 1].map(Value::Integer));
    assert_eq!(pipeline(&mut client, &["MULTI", "DBSIZE", "EXEC"])[2], Value::Array(vec![Value::Integer(3)]));

    assert!(!has_crossed(&mut client));
    assert_eq!(
        client.call_args(&["KEYSPACE", "ALTER", "", "GROUPS", "default"].map(str::as_bytes)),
        Value::OK
    );
    eventually("the way back", || !client.call("COPY d c REPLACE").is_error() && has_crossed(&mut client));
    assert_eq!(text_of(&client.call_until_success("GET d")), "2");
}
