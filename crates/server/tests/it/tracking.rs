//! `CLIENT TRACKING`: whoever keeps what it has read is told when that changes.

use consort_resp::Value;

use crate::support::client::bulk;
use crate::support::{Client, Cluster, eventually};

/// A connection that speaks RESP3 and keeps what it reads.
fn keeper(cluster: &Cluster, node: usize, options: &str) -> Client {
    let mut client = cluster.client(node);
    assert!(!client.call("HELLO 3").is_error());
    assert_eq!(client.call(&format!("CLIENT TRACKING ON{options}")), Value::OK);
    client
}

/// The keys of which a connection is told next; `None`: of all, as it also is when a member of the cluster or a leader is another one.
fn told(client: &mut Client) -> Option<Vec<Value>> {
    match client.read() {
        Ok(Value::Push(words)) if words[0] == bulk("invalidate") => match &words[1] {
            Value::Array(keys) => Some(keys.clone()),
            _ => None,
        },
        other => panic!("{other:?} tells of no key"),
    }
}

/// It is told of this key and of no other.
fn is_told_of(client: &mut Client, key: &str) {
    let keys = told(client);
    assert!(keys.as_ref().is_none_or(|keys| *keys == [bulk(key)]), "{keys:?} and not {key}");
}

/// The answer to a command, and what was told before it taken from what is kept.
fn answer(client: &mut Client, kept: &mut [Option<Value>], command: &str) -> Value {
    client.send(format!("{command}\r\n").as_bytes()).expect("it takes it");
    loop {
        let words = match client.read().expect("it answers") {
            Value::Push(words) => words,
            reply => return reply,
        };
        let forgets = |at: usize| match &words[1] {
            Value::Array(keys) => keys.contains(&bulk(&format!("k{at}"))),
            _ => true,
        };
        (0..kept.len()).filter(|at| forgets(*at)).for_each(|at| kept[at] = None);
    }
}

#[test]
fn a_key_that_was_read_at_any_node_is_told_of_when_any_other_changes_it() {
    let cluster = Cluster::start(3, "");
    for number in 0..30 {
        let (mut client, mut other) = (keeper(&cluster, number % 3, ""), cluster.client((number + 1) % 3));
        let key = format!("k{number}");
        assert_eq!(other.call(&format!("SET {key} 1")), Value::OK);
        assert_eq!(answer(&mut client, &mut [], &format!("GET {key}")), bulk("1"));
        assert_eq!(other.call(&format!("SET {key} 2")), Value::OK);
        is_told_of(&mut client, &key);
    }
}

/// Whatever comes between a read and its answer: who keeps the last answer that it was not told to forget has what is there.
#[test]
fn nobody_keeps_for_ever_what_has_changed() {
    let cluster = Cluster::start(3, "");
    let done = std::sync::atomic::AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut writer = cluster.client(1);
            for number in 0..3000 {
                assert_eq!(writer.call(&format!("SET k{} {number}", number % 10)), Value::OK);
            }
            done.store(true, std::sync::atomic::Ordering::Release);
        });
        for node in 0..3 {
            let (cluster, done) = (&cluster, &done);
            scope.spawn(move || {
                let mut client = keeper(cluster, node, "");
                let mut kept: [Option<Value>; 10] = Default::default();
                let mut at = 0;
                while !done.load(std::sync::atomic::Ordering::Acquire) {
                    at = (at + 1) % 10;
                    match kept[at] {
                        None => kept[at] = Some(answer(&mut client, &mut kept, &format!("GET k{at}"))),
                        Some(_) => drop(answer(&mut client, &mut kept, "PING")),
                    }
                }
                let mut reader = cluster.client(node);
                let present: Vec<Value> = (0..10).map(|at| reader.call(&format!("GET k{at}"))).collect();
                eventually("what is kept is what is there", || {
                    answer(&mut client, &mut kept, "PING");
                    kept.iter()
                        .zip(&present)
                        .all(|(kept, present)| kept.as_ref().is_none_or(|kept| kept == present))
                        .then_some(())
                });
            });
        }
    });
}

#[test]
fn who_asks_for_prefixes_or_chooses_keys_is_told_of_those() {
    let cluster = Cluster::start(1, "");
    let mut other = cluster.client(0);
    eventually("a leader", || (other.call("SET user:1 x") == Value::OK).then_some(()));
    let mut broad = keeper(&cluster, 0, " BCAST PREFIX user: PREFIX shop:");
    let mut choosy = keeper(&cluster, 0, " OPTIN");
    for (command, reply) in
        [("GET user:1", bulk("x")), ("CLIENT CACHING YES", Value::OK), ("GET user:2", Value::Null)]
    {
        assert_eq!(answer(&mut choosy, &mut [], command), reply, "{command}");
    }
    assert_eq!(other.call("MSET other 1 user:1 2 user:2 3"), Value::OK);
    is_told_of(&mut choosy, "user:2");
    let mut keys = Vec::new();
    while keys.len() < 2 {
        keys.extend(told(&mut broad).unwrap_or_default());
    }
    assert!(keys.contains(&bulk("user:1")) && keys.contains(&bulk("user:2")), "{keys:?}");
    assert_eq!(other.call("FLUSHALL"), Value::OK);
    assert_eq!((told(&mut broad), told(&mut choosy)), (None, None));
}

#[test]
fn a_client_of_resp2_is_told_through_another_connection() {
    let cluster = Cluster::start(1, "");
    let (mut client, mut ears, mut other) = (cluster.client(0), cluster.client(0), cluster.client(0));
    eventually("a leader", || (other.call("SET k 1") == Value::OK).then_some(()));
    let Value::Integer(id) = ears.call("CLIENT ID") else { panic!("a number") };
    ears.call("SUBSCRIBE __redis__:invalidate");
    assert_eq!(client.call(&format!("CLIENT TRACKING ON REDIRECT {id}")), Value::OK);
    assert_eq!(client.call("CLIENT GETREDIR"), Value::Integer(id));
    assert_eq!(client.call("GET k"), bulk("1"));
    other.call("DEL k");
    let Ok(Value::Array(words)) = ears.read() else { panic!("a message") };
    assert_eq!(words[..2], [bulk("message"), bulk("__redis__:invalidate")]);
    assert!([Value::Array(vec![bulk("k")]), Value::Null].contains(&words[2]), "{words:?}");
}

/// Of what has no copy here, or several that take writes, this node does not see every change.
#[test]
fn what_a_node_does_not_see_change_is_forgotten_soon() {
    let cluster = Cluster::start(1, "");
    let mut other = cluster.client(0);
    assert_eq!(other.call("KEYSPACE CREATE m: STRATEGY multi-primary"), Value::OK);
    eventually("a write", || (other.call("SET m:k 1") == Value::OK).then_some(()));
    let mut client = keeper(&cluster, 0, "");
    assert_eq!(answer(&mut client, &mut [], "GET m:k"), bulk("1"));
    is_told_of(&mut client, "m:k");
}

/// Whether it has changed since nobody knows.
#[test]
fn what_was_waited_for_is_not_kept() {
    let cluster = Cluster::start(3, "");
    let mut other = cluster.client(1);
    assert_eq!(other.call("XADD s 1-1 f v"), bulk("1-1"));
    let mut client = keeper(&cluster, 0, "");
    assert!(matches!(answer(&mut client, &mut [], "XREAD BLOCK 1000 STREAMS s 0"), Value::Map(_)));
    is_told_of(&mut client, "s");
}
