//! `maxmemory`: which commands a full node refuses, and how its peers react.

use consort_resp::Value;

use crate::support::client::{bulk, is_error, text_of};
use crate::support::{Client, Cluster, eventually, request};

const PREFIXES: [&str; 4] = ["raft:", "primary:", "multi:", "leaderless:"];

fn start() -> Cluster {
    let cluster = Cluster::start(3, "partitions = 3");
    let mut client = cluster.client(0);
    client.call_until_ok("KEYSPACE CREATE primary: STRATEGY primary-replica ACK semi-sync 1");
    client.call_until_ok("KEYSPACE CREATE multi: STRATEGY multi-primary");
    client.call_until_ok("KEYSPACE CREATE leaderless: STRATEGY leaderless");
    cluster
}

pub fn used_memory(client: &mut Client) -> u64 {
    let info = text_of(&client.call("INFO memory"));
    info.lines().find_map(|line| line.strip_prefix("used_memory:")?.parse().ok()).expect("INFO has it")
}

/// Keys in every group, so that the full node leads some and follows others.
fn keys() -> impl Iterator<Item = String> {
    PREFIXES.into_iter().flat_map(|prefix| (0..8).map(move |number| format!("{prefix}{{{number}}}")))
}

fn wait_until_refused(client: &mut Client) {
    for key in keys() {
        let command = format!("SET {key}probe v");
        eventually(&command, || is_error(&client.call(&command), "OOM command not allowed").then_some(()));
    }
}

fn wait_until_accepted(client: &mut Client) {
    keys().for_each(|key| client.call_until_ok(&format!("SET {key} v")));
}

#[test]
fn one_full_replica_stops_growth_until_it_has_room_or_dies() {
    let mut cluster = start();
    let (mut client, mut full) = (cluster.client(0), cluster.client(2));
    wait_until_accepted(&mut client);
    let library = "#!lua name=lib\nlocal function set(keys) return redis.call('SET', keys[1], 'f') end\n\
        redis.register_function('set', set)\n\
        redis.register_function{function_name='force', callback=set, flags={'allow-oom'}}";
    assert_eq!(client.call_args(&[b"FUNCTION", b"LOAD", library.as_bytes()]), bulk("lib"));
    assert_eq!(full.call("CONFIG SET maxmemory 1k LOCAL"), Value::OK);
    assert_eq!(full.call("CONFIG GET maxmemory"), Value::Array(vec![bulk("maxmemory"), bulk("1000")]));
    assert!(text_of(&full.call("INFO memory")).contains("memory_full:1"));
    assert!(text_of(&client.call("INFO memory")).contains("memory_full:0"));
    assert!(text_of(&full.call("MEMORY DOCTOR")).starts_with("Sam, I detected a few issues"));
    wait_until_refused(&mut client);
    for key in PREFIXES.map(|prefix| format!("{prefix}{{0}}")) {
        let eval = |client: &mut Client, script: &str| {
            client.call_args(&[b"EVAL", script.as_bytes(), b"1", key.as_bytes()])
        };
        let transaction = |client: &mut Client, commands: [&str; 2]| {
            let commands = ["MULTI", commands[0], commands[1], "EXEC"].map(|text| text.replace("@", &key));
            client.pipeline(&commands).remove(3)
        };
        let aborted = transaction(&mut client, ["DEL @", "RPUSH @ x"]);
        assert!(is_error(&aborted, "EXECABORT Transaction discarded because of: OOM"), "{key}: {aborted:?}");
        for reply in [
            client.call(&format!("APPEND {key} x")),
            eval(&mut client, "redis.call('GET', KEYS[1]) redis.call('SET', KEYS[1], 'x')"),
            eval(&mut client, "#!lua\nreturn 1"),
            client.call(&format!("FCALL set 1 {key}")),
        ] {
            assert!(is_error(&reply, "OOM"), "{key}: {reply:?}");
        }
        assert_eq!(eval(&mut client, "return redis.call('GET', KEYS[1])"), bulk("v"), "nothing changed");
        let caught = eval(&mut client, "return redis.pcall('SET', KEYS[1], 'x').err");
        assert_eq!(caught, bulk("OOM command not allowed when used memory > 'maxmemory'."));
        let has_written = "redis.call('DEL', KEYS[1]) return redis.call('SET', KEYS[1], 'x')";
        assert_eq!(eval(&mut client, has_written), Value::OK);
        assert_eq!(client.call(&format!("FCALL force 1 {key}")), Value::OK);
        let forced = "#!lua flags=allow-oom\nreturn redis.call('SET', KEYS[1], 's')";
        assert_eq!(eval(&mut client, forced), Value::OK);
        let replies = vec![bulk("s"), Value::Integer(1)];
        assert_eq!(transaction(&mut client, ["GET @", "EXPIRE @ 100"]), Value::Array(replies));
        assert_eq!(eval(&mut client, "return redis.call('DEL', KEYS[1])"), Value::Integer(1));
    }
    assert_eq!(client.call("FLUSHALL"), Value::OK);
    assert!(!text_of(&client.call("INFO stats")).contains("oom_refusals:0"));

    assert_eq!(full.call("CONFIG SET maxmemory 0 LOCAL"), Value::OK);
    wait_until_accepted(&mut client);
    assert_eq!(full.call("CONFIG SET maxmemory 1 LOCAL"), Value::OK);
    wait_until_refused(&mut client);
    cluster.nodes[2].kill();
    wait_until_accepted(&mut client);
}

#[test]
fn short_command_cannot_allocate_more_than_the_limit() {
    let cluster = Cluster::start(1, "partitions = 1\nmaxmemory = \"64MiB\"");
    let mut client = cluster.client(0);
    client.call_until_ok("KEYSPACE CREATE multi: STRATEGY multi-primary");
    client.call_until_ok("SET multi:probe v");
    for command in ["SETRANGE k 400000000 x", "SETBIT k 4000000000 1", "SETRANGE multi:k 400000000 x"] {
        let reply = client.call(command);
        assert!(is_error(&reply, "OOM"), "{command}: {reply:?}");
    }
    let commands: Vec<String> = (0..40).map(|key| format!("SETRANGE k{key} 10000000 x")).collect();
    let accepted = client.pipeline(&commands).iter().filter(|reply| !reply.is_error()).count();
    assert!((1..=7).contains(&accepted), "{accepted} strings of 10 MB fit into 64 MiB");
    assert!(is_error(&client.call("CONFIG SET maxmemory lots"), "ERR CONFIG SET failed"));
}

#[test]
fn consumers_work_at_the_limit_of_a_node_or_keyspace() {
    let cluster = Cluster::start(1, "partitions = 1");
    let (mut client, job) = (cluster.client(0), "j".repeat(1000));
    let works = |client: &mut Client, prefix: &str, has_streams: bool| {
        let lines = "LMOVE @l @taken LEFT LEFT, BRPOPLPUSH @l @taken 1, XREADGROUP GROUP g c STREAMS @x >, \
            XCLAIM @x g d 0 1, XAUTOCLAIM @x g e 0 0, XACK @x g 1";
        for line in lines.split(", ").filter(|line| has_streams || line.starts_with('L')) {
            let reply = client.call(&line.replace('@', &format!("{prefix}{{q}}")));
            assert!(!reply.is_error(), "{prefix} {line}: {reply:?}");
        }
        let script = b"return redis.call('RPUSH', KEYS[1], redis.call('LPOP', KEYS[1]))";
        let reply = client.call_args(&[b"EVAL", script, b"1", format!("{prefix}{{q}}l").as_bytes()]);
        assert!(!reply.is_error(), "{prefix} {reply:?}");
    };
    for (prefix, strategy) in [("r:", "raft"), ("m:", "multi-primary")] {
        client.call_until_ok(&format!("KEYSPACE CREATE {prefix} STRATEGY {strategy} MAXMEMORY 32KiB"));
        client.call(&format!("XADD {prefix}{{q}}x 1 f v"));
        client.call(&format!("XGROUP CREATE {prefix}{{q}}x g 0"));
        let push = format!("RPUSH {prefix}{{q}}l {job}");
        eventually("a full keyspace", || is_error(&client.call(&push), "OOM").then_some(()));
        works(&mut client, prefix, strategy == "raft");
    }
    client.call("RPUSH {q}other v");
    assert!(is_error(&client.call("LMOVE {q}other r:{q}l LEFT LEFT"), "OOM"));
    let grows = format!("redis.call('LPOP', KEYS[1]) return redis.call('RPUSH', KEYS[1], '{job}', '{job}')");
    assert_eq!(client.call("CONFIG SET maxmemory 1k"), Value::OK);
    eventually("a full node", || is_error(&client.call("SET k v"), "OOM").then_some(()));
    works(&mut client, "r:", true);
    works(&mut client, "m:", false);
    assert_eq!(client.call("CONFIG SET maxmemory 0"), Value::OK);
    eventually("the end of the margin", || {
        is_error(&client.call_args(&[b"EVAL", grows.as_bytes(), b"1", b"r:{q}l"]), "OOM").then_some(())
    });
}

#[test]
fn replies_queued_for_one_client_do_not_refuse_the_reads_of_others() {
    // In cluster mode, `CLIENT LIST` does not wait for the paused node.
    let settings =
        "partitions = 1\nmaxmemory_clients = '32MiB'\ntiming.election_timeout = '2s'\nredis_mode = 'cluster'";
    let cluster = Cluster::start(3, settings);
    let [mut at_leader, mut greedy, mut at_follower] = [0, 1, 2].map(|node| cluster.client(node));
    eventually("the preferred leader", || cluster.roles_and_terms(0)[0][0] == bulk("leader"));
    let large = "v".repeat(200_000);
    greedy.call_until_ok(&format!("SET large {large}"));
    // After short replies the follower forwards many reads at once. Paused, it takes none of their replies.
    // A leading `DBSIZE` keeps it from answering them itself.
    greedy.pipeline(&vec!["DBSIZE".to_owned(); 200]);
    cluster.nodes[0].pause();
    greedy.send(&[request("DBSIZE").to_vec(), request("MGET large").repeat(500)].concat()).unwrap();
    eventually("the reads", || text_of(&cluster.client(1).call("CLIENT LIST")).contains("cmd=mget"));
    cluster.client(1).call("PING");
    cluster.nodes[1].pause();
    cluster.nodes[0].resume();
    let queued_bytes = || {
        let info = text_of(&cluster.client(0).call("INFO memory"));
        info.lines().find_map(|line| line.strip_prefix("mem_not_counted_for_evict:")?.parse::<u64>().ok())
    };
    eventually("a full budget", || queued_bytes() > Some(30 << 20));
    // In total, more than a connection's share of one batch.
    for _ in 0..5 {
        for client in [&mut at_leader, &mut at_follower] {
            for reply in client.pipeline(&vec!["GETRANGE large 0 -1".to_owned(); 15]) {
                assert!(reply == bulk(&large), "{:.200}", format!("{reply:?}"));
            }
        }
    }
    assert!(queued_bytes() < Some(48 << 20), "the greedy client was not limited");
}

#[cfg(target_os = "linux")]
#[test]
fn node_turns_huge_pages_off() {
    let cluster = Cluster::start(1, "");
    let status = std::fs::read_to_string(format!("/proc/{}/status", cluster.nodes[0].pid())).unwrap();
    assert!(status.contains("THP_enabled:\t0"), "{status}");
}
