//! Short scripts join runs, and behave like single calls.

use consort_resp::Value;

use crate::runs::{entries_with, pipeline, ready_client};
use crate::support::client::{bulk, elements, field, is_error, text_of};
use crate::support::{Client, Cluster, eventually};

const ADD: &str = "return(redis.call('incrby',KEYS[1],ARGV[1]))";
const FAIL: &str = "redis.call('set',KEYS[1],'lost')error('failed')";
const SWAP: &str = "return{redis.call('getset',KEYS[2],redis.call('get',KEYS[1])),{ARGV[1]},{err='E'}}";
const RETURN_ERROR: &str = "return{err=ARGV[1]}";

fn load(client: &mut Client, source: &str) -> String {
    text_of(&client.call(&format!("SCRIPT LOAD {source}")))
}

#[test]
fn only_short_scripts_on_short_values_share_an_entry() {
    for (script, is_joined) in [
        (format!("{ADD} 1 a 0"), true),
        (format!("{FAIL} 1 a"), true),
        (format!("{ADD} 1 long 0"), false),
        (format!("{ADD} 1 a 0 publish"), true),
        ("repeat\tuntil(1) 1 a".into(), true),
        ("for\ti=1,1e5\tdo\tend 1 a".into(), false),
        ("return(string.rep('x',40000)) 1 a".into(), false),
        ("redis.call('get',ARGV[1]) 1 a a".into(), true),
        ("redis.call('get',ARGV[1]) 1 a b".into(), false),
        ("redis.call('sunion',KEYS[1]) 1 a".into(), false),
        ("redis.call('time') 1 a".into(), true),
    ] {
        let entries = entries_with("SELECT 0", &format!("EVAL {script}"));
        assert!(if is_joined { entries < 30 } else { entries >= 160 }, "{script}: {entries}");
    }
}

#[test]
fn replies_match_those_of_single_calls_in_every_strategy() {
    for partitions in [1, 4] {
        let cluster = Cluster::start(3, &format!("partitions = {partitions}\nworkers = 3"));
        let mut admin = ready_client(&cluster, 0);
        let (add, unknown) = (load(&mut admin, ADD), "0".repeat(40));
        let script = format!(
            "SET #a 1; EVALSHA {add} 1 #a 2; evalsha {add} 1 #b 3; GET #a; EVAL {FAIL} 1 #a; EVAL {ADD} 1 #a x; \
             EVAL {ADD} 1 #a 1; EVALSHA {unknown} 1 #a; EVALSHA {add} 1 {{#}}c 4; EVAL {SWAP} 2 {{#}}c {{#}}d x; \
             EVAL {SWAP} 2 {{#}}c {{#}}d y; EVAL {RETURN_ERROR} 1 #a UNKNOWN; GET #a; EVAL {ADD} 2 #a; \
             EVAL {ADD} x #a; EVAL ( 1 #a; EVAL return(1) 0; SELECT 3; EVALSHA {add} 1 #a 7; EVALSHA {add} 1 #a 1; \
             GET #a; SELECT 0; EVAL {ADD} 1 #a 1; EVAL {ADD} 1 #b 1; EVAL {ADD} 1 #e 1; EVAL {ADD} 1 #f 1; \
             EVAL_RO {ADD} 1 #a 1; EVAL {SWAP} 2 #a #b z; GET #b"
        );
        for strategy in ["raft", "primary-replica ACK sync", "multi-primary", "leaderless"] {
            let prefix = &strategy[..4];
            admin.call_until_ok(&format!("KEYSPACE CREATE {prefix}: STRATEGY {strategy}"));
            for (node, tag) in (0..3).flat_map(|node| [(node, ""), (node, "{t}")]) {
                let mut client = cluster.client(node);
                eventually("the keyspace", || {
                    format!("{:?}", client.call("KEYSPACE LIST"))
                        .contains(&format!("{prefix}:"))
                        .then_some(())
                });
                (0..20).for_each(|key| client.call_until_ok(&format!("SET {prefix}:{key} 0")));
                let commands = script.replace("{#}", "#{u}").replace('#', &format!("{prefix}:{tag}{node}"));
                let joined = pipeline(&mut client, &commands);
                // In a merged keyspace, a flush spares the writes that have not reached its replica yet.
                eventually("the flush", || {
                    client.call_until_ok("FLUSHALL");
                    client.call("DBSIZE") == Value::Integer(0)
                });
                for (command, reply) in commands.split("; ").zip(joined) {
                    assert_eq!(client.call(command), reply, "{command} with {partitions} partitions");
                }
            }
        }
    }
}

#[test]
fn each_script_is_permitted_counted_and_monitored() {
    let cluster = Cluster::start(3, "partitions = 1\nworkers = 3");
    ready_client(&cluster, 0).call_until_ok("ACL SETUSER app on nopass ~k* +@all -set");
    for node in 0..3 {
        let (mut admin, mut client) = (ready_client(&cluster, node), cluster.client(node));
        let mut monitor = cluster.client(node);
        eventually("the user", || (client.call("AUTH app x") == Value::OK).then_some(()));
        pipeline(&mut admin, "DEL k; CONFIG RESETSTAT; ACL LOG RESET");
        monitor.call_until_ok("MONITOR");
        let calls = [ADD, FAIL, RETURN_ERROR, ADD].map(|source| format!("EVAL {source} 1 k 2")).join("; ");
        let calls = format!("{calls}; EVAL {RETURN_ERROR} 1 k BUSY; EVAL {ADD} 1 other 1");
        let replies = pipeline(&mut client, &calls);
        assert!(is_error(&replies[1], "ERR ACL failure") && is_error(&replies[5], "NOPERM"), "{replies:?}");
        assert_eq!([&replies[0], &replies[3]], [&Value::Integer(2), &Value::Integer(4)]);
        let info = text_of(&admin.call("INFO commandstats"));
        for (name, calls, rejected, failed) in [("eval", 5, 1, 3), ("incrby", 2, 0, 0), ("set", 0, 1, 0)] {
            let begin = format!("cmdstat_{name}:calls={calls},");
            let end = format!("rejected_calls={rejected},failed_calls={failed}");
            assert!(info.lines().any(|line| line.starts_with(&begin) && line.contains(&end)), "{info}");
        }
        let log = admin.call("ACL LOG");
        assert!(elements(&log).iter().any(|entry| *field(entry, "context") == bulk("lua")), "{log:?}");
        let lines = std::iter::repeat_with(|| format!("{:?}", monitor.read().unwrap()));
        let lines = Vec::from_iter(lines.take_while(|line| !line.contains("commandstats")));
        assert_eq!(lines.iter().filter(|line| line.contains("lua]")).count(), 3, "{lines:?}");
    }
}

#[test]
fn full_memory_fails_only_the_scripts_that_begin_by_growing_data() {
    let cluster = Cluster::start(1, "partitions = 1");
    let mut client = ready_client(&cluster, 0);
    client.call_until_ok("MSET a 1 b 1");
    client.call_until_ok("CONFIG SET maxmemory 1");
    eventually("full memory", || is_error(&client.call("SET a 1"), "OOM").then_some(()));
    let [get, del] = ["get", "del"].map(|name| format!("EVAL return(redis.call('{name}',KEYS[1])) 1"));
    let replies = pipeline(&mut client, &format!("EVAL {ADD} 1 a 1; {get} a; INCR a; {del} b; GET a"));
    let served = Vec::from_iter(replies.into_iter().enumerate().filter(|(_, it)| !is_error(it, "OOM")));
    assert_eq!(served, [(1, bulk("1")), (3, Value::Integer(1)), (4, bulk("1"))]);
}
