//! What a pipeline costs in log entries, traffic and locks, at every node and on every worker.

use consort_resp::Value;

use crate::support::client::{bulk, text_of};
use crate::support::{Client, Cluster, eventually, request_of};

const ROUNDS: u64 = 50;

fn info(client: &mut Client, name: &str) -> u64 {
    let text = text_of(&client.call("INFO everything"));
    text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')?.parse().ok()).expect(name)
}

/// The status is published with a delay, so it must show a new key first.
fn applied_index(client: &mut Client) -> u64 {
    let Value::Integer(keys) = client.call("DBSIZE") else { panic!("DBSIZE has failed") };
    client.call_until_ok(&format!("SET marker{keys} 1"));
    eventually("the status after the last write", || {
        let (text, keys) = (text_of(&client.call("INFO consort")), format!("keys={}", keys + 1));
        let fields = Vec::from_iter(text.lines().find(|line| line.starts_with("partition0:"))?.split(','));
        fields.contains(&&*keys).then_some(())?;
        fields.iter().find_map(|field| field.strip_prefix("applied=")?.parse::<u64>().ok())
    })
}

fn start_with_values(nodes: usize, settings: &str, value: &str) -> Cluster {
    let cluster = Cluster::start_with_long_timeouts(nodes, settings);
    (0..16).for_each(|key| cluster.client(0).call_until_ok(&format!("SET k{key} {value}")));
    cluster
}

/// Four `SET`s among twelve `GET`s of other keys, beginning with a read.
fn mix() -> Vec<String> {
    Vec::from_iter((0..16).map(|at| if at % 4 == 2 { format!("SET w{at} 1") } else { format!("GET k{at}") }))
}

#[test]
fn pipeline_takes_one_entry_on_any_worker() {
    let cluster =
        start_with_values(3, "partitions = 1\nworkers = 3\ndevelopment.rotate_connections = 'yes'", "v");
    let scripts = vec!["EVAL return(redis.call('incr',KEYS[1])) 1 n".to_owned(); 16];
    let unplain = "local call=redis.call for _,key in ipairs(KEYS) do call('set',key,call('time')[1]) end \
        return call('publish','news',1)";
    let unplain = vec![format!("EVAL {} 2 n m", unplain.replace(' ', "\t")); 16];
    for (node, commands) in
        (0..3).flat_map(|node| [mix(), scripts.clone(), unplain.clone()].map(|it| (node, it)))
    {
        let mut client = cluster.client(node);
        let before = applied_index(&mut client);
        for _ in 0..ROUNDS {
            assert!(!client.pipeline(&commands).iter().any(Value::is_error));
        }
        // The marker takes one too.
        assert_eq!(applied_index(&mut client) - before, ROUNDS + 1, "{} at node {node}", commands[0]);
    }
}

#[test]
fn scripts_that_are_unfit_for_a_run_keep_their_order_and_publish_once() {
    let cluster = start_with_values(3, "partitions = 1\nworkers = 3", "v");
    let mut subscriber = cluster.client(0);
    subscriber.call("SUBSCRIBE news");
    let unfit = ["", "for i=1,1e6 do end", "redis.call('get','other')", "redis.call('sunion',KEYS[1]..1)"];
    for (node, (kind, unfit)) in (0..3).flat_map(|node| unfit.iter().enumerate().map(move |it| (node, it))) {
        let script = format!(
            "if ARGV[1]=='40' then {unfit} end local n=redis.call('incr',KEYS[1]) redis.call('publish','news',n) \
             return n"
        );
        let call = |number| format!("EVAL {} 1 n{node}{kind} {number}", script.replace(' ', "\t"));
        let replies = cluster.client(node).pipeline(&Vec::from_iter((1..=200).map(call)));
        assert_eq!(replies, Vec::from_iter((1..=200).map(Value::Integer)), "{unfit} at node {node}");
        for number in 1..=200 {
            let message = ["message", "news", &number.to_string()].map(bulk);
            assert_eq!(subscriber.read().unwrap(), Value::Array(message.into()));
        }
    }
}

#[test]
fn lone_writes_of_a_turn_share_an_entry() {
    const CLIENTS: usize = 24;
    // With more workers, the writes would reach the group's worker in a turn for each.
    let cluster = start_with_values(3, "partitions = 1\nworkers = 1", "v");
    for node in 0..3 {
        let mut clients = Vec::from_iter((0..CLIENTS).map(|_| cluster.client(node)));
        let mut observer = cluster.client(node);
        let mut write_all = |round: i64, is_together: bool| {
            let signal = |name| is_together.then(|| cluster.nodes[node].signal(name));
            signal("-STOP");
            for (number, client) in (1..).zip(&mut clients) {
                let (key, step) = (format!("n{node}:{number}"), number.to_string());
                client.send(&request_of(&[b"INCRBY", key.as_bytes(), step.as_bytes()])).unwrap();
            }
            signal("-CONT");
            for (number, client) in (1..).zip(&mut clients) {
                assert_eq!(client.read().unwrap(), Value::Integer(round * number));
            }
        };
        // The node first learns that these clients wait for each reply.
        (1..=20).for_each(|round| write_all(round, false));
        let before = applied_index(&mut observer);
        (21..=30).for_each(|round| write_all(round, true));
        let entries = applied_index(&mut observer) - before;
        assert!(entries <= 30, "{entries} entries for ten turns at node {node}");
    }
}

#[test]
fn values_stay_at_the_follower_that_reads_them() {
    let value = "v".repeat(4000);
    let cluster = start_with_values(3, "partitions = 1\nworkers = 3", &value);
    let reads = Vec::from_iter((0..16).map(|key| format!("GET k{key}")));
    for (node, commands) in (0..3).flat_map(|node| [(node, mix()), (node, reads.clone())]) {
        cluster.wait_until_caught_up(node);
        let mut client = cluster.client(node);
        client.call_until_success("DBSIZE");
        let before = info(&mut client, "peer_bytes_in");
        for _ in 0..ROUNDS {
            let replies = client.pipeline(&commands);
            assert!(replies[0] == bulk(&value) && replies[15] == replies[0]);
        }
        let each = (info(&mut client, "peer_bytes_in") - before) / ROUNDS;
        assert!(each < value.len() as u64, "{each} bytes for {commands:?} at node {node}");
    }
}

#[test]
fn reads_across_groups_take_no_locks_unless_a_value_is_large() {
    let cluster = start_with_values(5, "partitions = 12\nreplication_factor = 3\nworkers = 3", "v");
    let keys = Vec::from_iter((0..16).map(|key| format!("k{key}")));
    let (gets, keys) = (Vec::from_iter(keys.iter().map(|key| format!("GET {key}"))), keys.join(" "));
    let transaction = [&["MULTI".into()], &gets[..], &["EXEC".into()]].concat();
    let (values, long) = (vec![bulk("v"); 16], "x".repeat(100_000));
    cluster.client(0).call_until_ok(&format!("SET long {long}"));
    (0..4).for_each(|set| _ = cluster.client(0).call_until_success(&format!("SADD s{set} all {set}")));
    let script = "return(redis.call('mget',unpack(KEYS)))";
    for node in 0..5 {
        let mut client = cluster.client(node);
        // A leader that is still on its way to its preferred node may turn a read away.
        eventually("reads without locks", || {
            let before = info(&mut client, "cross_group_transactions");
            assert_eq!(client.pipeline(&gets), values);
            assert_eq!(client.call(&format!("MGET {keys}")), Value::Array(values.clone()));
            assert_eq!(client.call(&format!("EXISTS none {keys}")), Value::Integer(16));
            assert_eq!(client.pipeline(&transaction)[17], Value::Array(values.clone()));
            assert_eq!(client.call(&format!("EVAL {script} 16 {keys}")), Value::Array(values.clone()));
            assert_eq!(client.call("SINTER s0 s1 s2 s3"), Value::Array(vec![bulk("all")]));
            info(&mut client, "cross_group_transactions") == before
        });
        let before = info(&mut client, "cross_group_transactions");
        assert!(
            client.call(&format!("MGET {keys} long")) == Value::Array([&values[..], &[bulk(&long)]].concat())
        );
        assert!(info(&mut client, "cross_group_transactions") > before);
    }
}

#[test]
fn writes_across_groups_are_visible_to_every_command_once_they_are_answered() {
    let cluster = start_with_values(5, "partitions = 12\nreplication_factor = 3\nworkers = 3", "v");
    let mut clients = Vec::from_iter((0..5).map(|node| cluster.client(node)));
    for round in 0..ROUNDS as usize {
        let keys = Vec::from_iter((0..16).map(|key| format!("r{round}:{key}")));
        let writes = match round % 3 {
            0 => vec![format!("MSET {} 1", keys.join(" 1 "))],
            1 => keys.iter().map(|key| format!("SET {key} 1")).collect(),
            _ => keys.iter().map(|key| format!("SET {key} 1 EX 1000")).collect(),
        };
        assert!(clients[round % 5].pipeline(&writes).iter().all(|reply| *reply == Value::OK));
        let reader = &mut clients[round / 5 % 5];
        match round % 2 {
            0 => assert_eq!(reader.call("DBSIZE"), Value::Integer(16 * (round as i64 + 2))),
            _ => assert_eq!(reader.call(&format!("EXISTS {}", keys.join(" "))), Value::Integer(16)),
        }
    }
}

#[test]
fn pipelines_that_share_keys_keep_their_order_and_run_each_command_once() {
    const KEYS: usize = 64;
    let cluster = start_with_values(5, "partitions = 12\nreplication_factor = 3\nworkers = 3", "v");
    let write = |writer: usize| {
        let mut client = cluster.client(writer % 5);
        for round in 0..ROUNDS as usize {
            // Every pipeline counts up its own keys in order, between keys that all writers use.
            let pair = |at| {
                [format!("INCR own{writer}:{at}"), format!("INCR n{}", (writer + round * 8 + at) % KEYS)]
            };
            let replies = client.pipeline(&Vec::from_iter((0..8).flat_map(pair)));
            assert!(
                replies.iter().step_by(2).all(|own| *own == Value::Integer(round as i64 + 1)),
                "{replies:?}"
            );
        }
    };
    let numbers = |client: &mut Client, keys: Vec<String>| {
        let Value::Array(values) = client.call(&format!("MGET {}", keys.join(" "))) else {
            panic!("no array")
        };
        Vec::from_iter(
            values.iter().map(|it| if *it == Value::Null { 0 } else { text_of(it).parse::<u64>().unwrap() }),
        )
    };
    let mut reader = cluster.client(1);
    std::thread::scope(|scope| {
        let writers = Vec::from_iter((0..10).map(|writer| scope.spawn(move || write(writer))));
        while !writers.iter().all(|writer| writer.is_finished()) {
            let own = numbers(&mut reader, (0..8).map(|at| format!("own0:{at}")).collect());
            assert!(own.is_sorted_by(|one, next| one >= next) && own[0] <= own[7] + 1, "{own:?}");
        }
    });
    let shared = numbers(&mut reader, (0..KEYS).map(|key| format!("n{key}")).collect());
    assert_eq!(shared.iter().sum::<u64>(), 10 * ROUNDS * 8);
}
