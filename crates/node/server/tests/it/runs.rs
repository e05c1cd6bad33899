//! Pipelined commands that travel as one run behave like single commands.

use consort_resp::Value;

use crate::support::client::{bulk, is_error, text_of};
use crate::support::{Client, Cluster, eventually};

fn pipeline(client: &mut Client, commands: &str) -> Vec<Value> {
    client.pipeline(&Vec::from_iter(commands.split("; ").map(String::from)))
}

/// Reads join a run only once the connection's replies have been short.
fn client_with_short_replies(cluster: &Cluster, node: usize) -> Client {
    let mut client = cluster.client(node);
    client.call_until_ok("SET warm 0");
    client.pipeline(&vec![String::from("INCR warm"); 80]);
    client
}

#[test]
fn replies_match_those_of_single_commands() {
    let script = "SET #a 1 EX 1000; GET #a; INCR #a; LPUSH #a x; SET #a 5 NX; SET #a 1 EX; GETEX #a PERSIST; TTL #a; \
        HSET #h g 1 f 2; HMGET #h f none g; HGETALL #h; HDEL #h g f; EXISTS #h; RPUSH #h x y; LPOP #h; LLEN #h; \
        SET #e 1 PXAT 1; GET #e; APPEND #e x; PING; APPEND #e y; MGET #e; DEL #e; TYPE #e; ZADD #z 1.5 m; \
        ZSCORE #z m; GET #z; PFADD #p a; PFADD #p a; XADD #x 1-* f v; XADD #x 1-* f v; SELECT 2; INCR #a; GET #a; \
        SELECT 0; INCR #a; GET long; GET #a; GET long";
    for partitions in [1, 2] {
        let cluster = Cluster::start(3, &format!("partitions = {partitions}\nworkers = 3"));
        cluster.client(0).call_until_ok(&format!("SET long {}", "x".repeat(3_000_000)));
        for node in 0..3 {
            let mut client = client_with_short_replies(&cluster, node);
            client.call(&format!("HELLO {}", 1 + partitions));
            let joined = pipeline(&mut client, &script.replace('#', &format!("joined{node}")));
            for (command, reply) in script.replace('#', &format!("single{node}")).split("; ").zip(joined) {
                assert!(client.call(command) == reply, "{command} with {partitions} partitions");
            }
        }
    }
}

#[test]
fn the_writes_share_an_entry() {
    let cluster = Cluster::start(1, "partitions = 1");
    let mut client = cluster.client(0);
    client.call_until_ok("SET a 0");
    for round in 1..=10 {
        let replies = pipeline(&mut client, &["INCR a; EXPIRE a 100"; 16].join("; "));
        assert_eq!(replies[30], Value::Integer(16 * round));
    }
    client.call_until_ok("SET last 1");
    let applied = eventually("the status after the last write", || {
        let info = text_of(&client.call("INFO consort"));
        let line = info.lines().find(|line| line.starts_with("partition0:") && line.contains("keys=2"))?;
        line.split(',').find_map(|field| field.strip_prefix("applied=")?.parse::<u64>().ok())
    });
    assert!(applied < 30, "{applied} entries");
}

#[test]
fn full_memory_refuses_only_the_commands_that_grow_data() {
    let cluster = Cluster::start(3, "partitions = 1\nworkers = 3");
    let mut clients = [0, 1, 2].map(|node| client_with_short_replies(&cluster, node));
    clients[0].call_until_ok("MSET a 1 b0 x b1 x b2 x");
    for client in &mut clients {
        pipeline(client, "CONFIG RESETSTAT; CONFIG SET maxmemory 1");
    }
    for (node, client) in clients.iter_mut().enumerate() {
        eventually("full memory", || is_error(&client.call("SET a 1"), "OOM").then_some(()));
        let replies =
            pipeline(client, &format!("INCR a; GET a; INCR a; INCR a; DEL b{node}; GET b{node}; INCR a"));
        let served = Vec::from_iter(replies.into_iter().enumerate().filter(|(_, it)| !is_error(it, "OOM")));
        assert_eq!(served, [(1, bulk("1")), (4, Value::Integer(1)), (5, Value::Null)]);
        let info = text_of(&client.call("INFO commandstats"));
        let line = info.lines().find(|line| line.starts_with("cmdstat_incr:")).expect("INCR is counted");
        assert!(line.contains("rejected_calls=4,"), "{line}");
    }
}

#[test]
fn a_full_keyspace_refuses_only_the_commands_that_change_it() {
    let cluster = Cluster::start(1, "partitions = 1");
    let mut client = cluster.client(0);
    client.call_until_ok("KEYSPACE CREATE k: STRATEGY raft MAXMEMORY 5mb");
    client.call_until_ok(&format!("MSET k:a 1 k:long {}", "x".repeat(6 << 20)));
    eventually("a full keyspace", || is_error(&client.call("INCR k:a"), "OOM").then_some(()));
    let replies = pipeline(&mut client, "INCR k:a; SETNX k:a 2; SET k:a 3 NX; DEL k:a; SETNX k:a 4");
    let served = Vec::from_iter(replies.into_iter().enumerate().filter(|(_, it)| !is_error(it, "OOM")));
    assert_eq!(served, [(1, Value::Integer(0)), (2, Value::Null), (3, Value::Integer(1))]);
}
