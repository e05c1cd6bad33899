//! A transaction across groups has one time, and each script a later `TIME` than the one before it.

use consort_resp::Value;

use crate::support::client::{elements, is_error, text_of};
use crate::support::{Client, Cluster, eventually, request};

const NOW: &str = "local t = redis.call('time') local now = t[1] * 1000 + math.floor(t[2] / 1000)";
/// One in each partition.
const KEYS: &str = "k2 k49 k12 k3 k48 k13 k0 k18 k10 k1 k19 k11";

fn start() -> Cluster {
    let cluster = Cluster::start(3, "partitions = 12\ndevelopment.faults = 'yes'");
    for node in 0..3 {
        let delay = format!("CONSORT FAULT DELAY 3 n{} n{}", (node + 1) % 3, (node + 2) % 3);
        assert_eq!(cluster.client(node).call(&delay), Value::OK);
    }
    cluster.client(0).call_until_success("DBSIZE");
    cluster
}

fn script(body: &str, keys: &str) -> String {
    format!("EVAL {} {} {keys}", format!("{NOW} {body}").replace(' ', "\t"), keys.split(' ').count())
}

fn eval(client: &mut Client, body: &str, keys: &str) -> Vec<i64> {
    let number =
        |value: &Value| if let Value::Integer(number) = value { *number } else { panic!("{value:?}") };
    elements(&client.call(&script(body, keys))).iter().map(number).collect()
}

#[test]
fn keys_with_one_deadline_expire_together() {
    let cluster = start();
    let mut client = cluster.client(0);
    // Sets of twelve keys expire in quick succession, so that one does while a command is on its way.
    let keys = (0..100).flat_map(|set| KEYS.split(' ').map(move |tag| format!("{{{tag}}}{set}")));
    let keys = Vec::from_iter(keys).join(" ");
    let set = "for i, key in ipairs(KEYS) do \
        redis.call('set', key, 1, 'pxat', now + 100 + 4 * math.ceil(i / 12)) end return {}";
    let persist = "local kept = {} for i, key in ipairs(KEYS) do kept[i] = redis.call('persist', key) end \
        return kept";
    for _ in 0..4 {
        eval(&mut client, set, &keys);
        let mut has_first = |command: String| {
            let reply = client.call(&command);
            for set in elements(&reply).chunks(12) {
                assert!(set.iter().all(|value| *value == set[0]), "{set:?}");
            }
            elements(&reply)[0] != Value::Null
        };
        while has_first(format!("MGET {keys}")) {}
        has_first(script(persist, &keys));
    }
}

#[test]
fn relative_deadlines_and_stream_ids_follow_from_one_time() {
    let cluster = start();
    let body = "local offsets = {} for _, key in ipairs(KEYS) do \
        table.insert(offsets, redis.call('xadd', key, '*', 'f', 1):match('%d+') - now) \
        redis.call('pexpire', key, 9000) table.insert(offsets, redis.call('pexpiretime', key) - 9000 - now) \
        end return offsets";
    let mut client = cluster.client(0);
    assert_eq!(eval(&mut client, body, KEYS), [0; 24]);
    let mut transaction = |command: &str| {
        let commands = KEYS.split(' ').map(|key| command.replace('@', key));
        let commands = ["MULTI".into()].into_iter().chain(commands).chain(["EXEC".into()]);
        client.pipeline(&Vec::from_iter(commands)).pop().unwrap()
    };
    for command in ["HSETEX h@ EX 99 FIELDS 1 f 1", "HPEXPIRETIME h@ FIELDS 1 f", "PTTL @", "XADD s@ * f 1"] {
        let reply = transaction(command);
        assert!(elements(&reply).windows(2).all(|two| two[0] == two[1] && !two[0].is_error()), "{reply:?}");
    }
}

#[test]
fn sliding_window_keeps_its_limit() {
    let limiter = "local last = redis.call('zrange', KEYS[1], -1, -1, 'withscores')[2] or 0 \
        local id = redis.call('incr', KEYS[2]) \
        if redis.call('zcount', KEYS[1], now - 300, now) >= 3 then return {now, last + 0, 0} end \
        return {now, last + 0, redis.call('zadd', KEYS[1], now, id)}";
    let cluster = start();
    let calls = std::thread::scope(|scope| {
        let clients = [0, 1, 2, 0, 1, 2].map(|node| {
            let mut client = cluster.client(node);
            // Calls within one group overtake those across groups.
            let keys = ["a b", "a {a}id"].into_iter().cycle().skip(node).take(12);
            scope.spawn(move || Vec::from_iter(keys.map(|keys| eval(&mut client, limiter, keys))))
        });
        clients.map(|client| client.join().unwrap()).concat()
    });
    assert!(calls.iter().all(|call| call[1] <= call[0]), "a script has read a later write: {calls:?}");
    let mut admitted = Vec::from_iter(calls.iter().filter(|call| call[2] == 1).map(|call| call[0]));
    admitted.sort_unstable();
    assert!(admitted.len() >= 3 && admitted.windows(4).all(|four| four[3] - four[0] > 300), "{admitted:?}");
}

#[test]
fn script_ends_although_each_restart_leads_to_a_newer_write() {
    let cluster = start();
    // Each key is deleted a millisecond after the time in its name.
    let write =
        "for at = now, now + 20000 do redis.call('set', '{a}' .. at, 1, 'pxat', at + 1) end return {}";
    let read = "redis.call('mget', unpack(KEYS)) return {redis.call('exists', '{a}' .. now)}";
    eval(&mut cluster.client(0), write, "a");
    for node in 0..3 {
        assert_eq!(eval(&mut cluster.client(node), read, KEYS), [1]);
    }
}

#[test]
fn killed_script_does_not_start_again() {
    let cluster = start();
    let (mut client, mut operator) = (cluster.client(0), cluster.client(0));
    operator.call_until_ok("CONFIG SET busy-reply-threshold 50");
    client.send(&request(&script("redis.call('mget', unpack(KEYS)) while true do end", KEYS))).unwrap();
    eventually("the script to be killed", || operator.call("SCRIPT KILL") == Value::OK);
    assert!(is_error(&client.read().unwrap(), "ERR Script killed"));
}

#[test]
fn kill_that_waits_for_peers_ends_a_script_that_begins_meanwhile() {
    let cluster = Cluster::start(3, "partitions = 1\ndevelopment.faults = 'yes'");
    let (mut client, mut operator) = (cluster.client(0), cluster.client(0));
    client.call_until_success("DBSIZE");
    client.call_until_ok("CLIENT CONSISTENCY eventual");
    operator.call_until_ok("CONSORT FAULT DELAY 400 n1");
    operator.send(&request("SCRIPT KILL")).unwrap();
    std::thread::sleep(std::time::Duration::from_millis(50));
    client.send(&request("EVAL_RO while\ttrue\tdo\tend 1 k")).unwrap();
    if operator.read().unwrap() != Value::OK {
        operator.call_until_ok("SCRIPT KILL");
    }
    assert!(is_error(&client.read().unwrap(), "ERR Script killed"));
}

#[test]
fn each_script_has_a_later_time_however_it_is_batched() {
    // It names its entries by their time, and computes a key so that pipelines of it are batched.
    let limiter = "local us = t[1] * 1000000 + t[2] local passes = redis.call('zcard', KEYS[1] .. '') < 10 \
        if passes then redis.call('zadd', KEYS[1], us, us) end redis.call('exists', unpack(KEYS)) \
        return {us, passes and 1 or 0, math.random(2^30)}";
    // Only a cluster that was founded small orders every pipeline.
    for settings in ["partitions = 12", "partitions = 'auto'"] {
        let cluster = Cluster::start(1, settings);
        let mut client = cluster.client(0);
        client.call_until_ok("NODE SETTING partitions 12");
        eventually("the splits", || (cluster.replicas(0).len() >= 12).then_some(()));
        client.call_until_success("DBSIZE");
        let mut times = Vec::new();
        for (keys, is_transaction) in [("k2", false), ("k49 k12", false), ("k3", true), ("k48 k13", true)] {
            let calls = vec![script(limiter, keys); 200];
            let replies = match is_transaction {
                true => {
                    let exec = [&["MULTI".into()], &calls[..], &["EXEC".into(), "TIME".into()]].concat();
                    let replies = client.pipeline(&exec);
                    [elements(&replies[201]), &replies[202..]].concat()
                }
                false => client.pipeline(&[&calls[..], &["TIME".into()]].concat()),
            };
            let column = |index: usize| {
                replies[..200].iter().map(move |reply| match elements(reply)[index] {
                    Value::Integer(number) => number,
                    _ => panic!("{reply:?}"),
                })
            };
            assert_eq!(column(1).sum::<i64>(), 10, "{settings}: {keys}");
            assert!(std::collections::BTreeSet::from_iter(column(2)).len() > 195, "{settings}: {keys}");
            times.extend(column(0));
            let parts = elements(&replies[200]).iter().map(|part| text_of(part).parse::<i64>().unwrap());
            times.push(parts.fold(0, |seconds, part| seconds * 1_000_000 + part));
        }
        assert!(times.is_sorted_by(|one, next| one < next), "{settings}: {times:?}");
    }
}

#[test]
fn time_does_not_step_back_between_the_command_and_a_script_of_one_transaction() {
    let microseconds = |reply: &Value| {
        let parts = elements(reply).iter().map(|part| text_of(part).parse::<i64>().unwrap());
        parts.fold(0, |seconds, part| seconds * 1_000_000 + part)
    };
    let cluster = start();
    // The second pair of keys is in two groups.
    for (node, [one, other]) in (0..3).flat_map(|node| [(node, ["k2", "k2"]), (node, ["k2", "k49"])]) {
        let [one, other] = [one, other].map(|key| format!("EVAL return(redis.call('TIME')) 1 {key}"));
        let commands = ["MULTI", "SET k2 v", "TIME", &one, "TIME", &other, "TIME", "EXEC"].map(String::from);
        let replies = cluster.client(node).pipeline(&[&commands[..]; 5].concat());
        for exec in replies.chunks(8).map(|replies| elements(&replies[7])) {
            let times = Vec::from_iter(exec[1..].iter().map(microseconds));
            assert!(times.len() == 5 && times.is_sorted_by(|one, next| one < next), "{times:?}");
        }
    }
}
