//! `INFO commandstats`, `SLOWLOG` and `LATENCY`.

use consort_resp::Value;

use crate::support::client::{bulk, elements, field, is_error, text_of};
use crate::support::{Client, Cluster};

/// The calls, rejected calls and failed calls of a command.
fn counts(client: &mut Client, command: &str) -> Vec<u64> {
    let (info, name) = (text_of(&client.call("INFO commandstats")), format!("cmdstat_{command}:"));
    let row = info.lines().find_map(|line| line.strip_prefix(&name)).unwrap_or_default();
    let fields = row.split(',').filter_map(|field| field.split_once('='));
    fields.filter(|(name, _)| name.ends_with("calls")).map(|(_, count)| count.parse().unwrap()).collect()
}

#[test]
fn commands_are_counted_once_by_the_node_that_received_them() {
    let cluster = Cluster::start(3, "");
    for node in 0..3 {
        let mut client = cluster.client(node);
        let commands = [
            "CONFIG RESETSTAT",
            "MSET a 1 b 2 c 3",
            "SET a",
            "LPUSH a x",
            "BLPOP none 0.01",
            "MULTI",
            "SET a x",
            "INCR a",
            "EXEC",
            "MULTI",
            "SET a discarded",
            "DISCARD",
            "CLIENT ID",
        ];
        client.pipeline(&commands.map(String::from));
        for (command, expected) in [
            ("mset", [1, 0, 0]),
            ("set", [1, 1, 0]),
            ("lpush", [1, 0, 1]),
            ("blpop", [1, 0, 0]),
            ("incr", [1, 0, 1]),
            ("exec", [1, 0, 0]),
            ("client|id", [1, 0, 0]),
        ] {
            assert_eq!(counts(&mut client, command), expected, "{command} on node {node}");
        }
        assert!(counts(&mut client, "get").is_empty());
        assert_eq!(field(field(&client.call("LATENCY HISTOGRAM mset"), "mset"), "calls"), &Value::Integer(1));
        assert!(text_of(&client.call("INFO latencystats")).contains("latency_percentiles_usec_mset:p50="));
        assert!(text_of(&client.call("INFO errorstats")).contains("errorstat_ERR:count=2"));
        assert!(!text_of(&client.call("INFO")).contains("cmdstat_"));
    }
}

#[test]
fn slow_commands_are_logged_but_waiting_is_not() {
    let cluster = Cluster::start(1, "");
    let mut client = cluster.client(0);
    let commands = ["CLIENT SETNAME app", "CONFIG SET slowlog-log-slower-than 0 slowlog-max-len 2"];
    for command in commands.into_iter().chain(["SET a 1", "BLPOP none 0.05", "AUTH secret"]) {
        client.call(command);
    }
    let log = client.call("SLOWLOG GET -1");
    let [auth, blpop] = elements(&log) else { panic!("{log:?}") };
    assert_eq!(elements(&elements(auth)[3]), [bulk("AUTH"), bulk("(redacted)")]);
    assert_eq!((&elements(blpop)[2], &elements(blpop)[5]), (&Value::Integer(0), &bulk("app")));

    assert_eq!(client.call("CONFIG SET slowlog-log-slower-than -1 latency-monitor-threshold 1"), Value::OK);
    assert_eq!(client.call("SLOWLOG RESET"), Value::OK);
    client.call_args(&[b"EVAL", b"for i = 1, 500000 do end", b"0"]);
    assert_eq!(client.call("SLOWLOG LEN"), Value::Integer(0));
    assert!(!elements(&client.call("LATENCY HISTORY command")).is_empty());
    assert!(text_of(&client.call("LATENCY GRAPH command")).contains('#'));
    assert_eq!(client.call("CONFIG SET latency-monitor-threshold 0"), Value::OK);
    assert_eq!(client.call("LATENCY RESET command none"), Value::Integer(1));
}

#[test]
fn commands_of_scripts_reach_the_clients_node() {
    let cluster = Cluster::start(3, "partitions = 1");
    for node in 0..3 {
        let (mut client, mut monitor) = (cluster.client(node), cluster.client(node));
        assert_eq!(monitor.call("MONITOR"), Value::OK);
        let fails = b"redis.call('set', 'a', 'x') return redis.call('incr', 'a')";
        assert!(is_error(&client.call_args(&[b"EVAL", fails, b"0"]), "ERR value is not an integer"));
        let lines = [(); 3].map(|()| format!("{:?}", monitor.read().unwrap()).replace('\\', ""));
        assert!(lines[1].contains(r#"[0 lua] "set" "a" "x""#) && lines[2].contains("incr"), "{lines:?}");

        client.pipeline(&["MULTI", "PING", "SET a 1"].map(String::from));
        client.call_args(&[b"EVAL", b"redis.call('publish', 'c', 'm') return redis.call('incr', 'a')", b"0"]);
        assert_eq!(elements(&client.call("EXEC"))[1..], [Value::OK, Value::Integer(2)]);
        assert_eq!([counts(&mut client, "set"), counts(&mut client, "incr")], [[2, 0, 0], [2, 0, 1]]);
    }
}
