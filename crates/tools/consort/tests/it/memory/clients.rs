//! Clients that hold much memory are slowed or closed, and cost neither keys nor other clients' writes.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use consort_testing::client::{Client, request, request_of};
use redis::Commands;

use super::Cluster;

const KEYS: u64 = 20_000;
const LARGE_BYTES: usize = 100_000;
/// The default for a small `maxmemory`.
const BUDGET_BYTES: u64 = 64 << 20;
/// Longer than it takes to count as stalled.
const PAUSE: Duration = Duration::from_secs(5);

/// A cache with 20 MB of data, and a follower of it if there are several nodes.
struct Cache {
    cluster: Cluster,
    nodes: usize,
    node: usize,
}

impl Cache {
    /// The limit leaves less room than the budget, so client memory that counted as data would evict keys.
    fn start(nodes: usize, settings: &str) -> Cache {
        let cluster = Cluster::uncapped(nodes, settings);
        let mut fill = redis::pipe();
        for key in 0..KEYS {
            fill.set(key, &[b'v'; 1000][..]).ignore();
        }
        fill.set("large", vec![b'v'; LARGE_BYTES]).set("probe", 0);
        cluster.eventually("the keys", || fill.exec(&mut cluster.connect(0)?).ok());
        for node in 0..nodes {
            let limit = "CONFIG SET maxmemory 80mb maxmemory-policy allkeys-lru";
            cluster.eventually("the limit", || cluster.call::<()>(node, limit));
        }
        // Node 0 is the preferred leader, so it would not stay a follower.
        let node = (1..nodes).find(|node| cluster.info(*node, "partitions_led") == Some(0)).unwrap_or(0);
        Cache { cluster, nodes, node }
    }

    fn connect(&self) -> redis::Connection {
        self.cluster.connect(self.node).unwrap()
    }

    fn info(&self, field: &str) -> u64 {
        self.cluster.info(self.node, field).unwrap()
    }

    /// Clients that send `bytes` and read nothing. The node may close them at any time.
    fn hoarders(&self, count: usize, bytes: &[u8]) -> Vec<TcpStream> {
        let open = |_| {
            let mut stream = TcpStream::connect(self.cluster.address(self.node)).unwrap();
            stream.set_write_timeout(Some(Duration::from_secs(60))).unwrap();
            let _ = stream.write_all(bytes);
            stream
        };
        (0..count).map(open).collect()
    }

    /// Writes while it waits.
    fn unharmed_until(&self, description: &str, mut condition: impl FnMut() -> bool) {
        let mut writer = self.connect();
        self.cluster.eventually(description, || {
            let (is_done, written) = (condition(), writer.set::<_, _, ()>("probe", 1));
            let is_harmed = |error: &redis::RedisError| error.code() == Some("OOM") || error.is_io_error();
            assert!(!written.as_ref().is_err_and(is_harmed), "{description}: {written:?}");
            assert_eq!(self.cluster.call::<u64>(self.node, "DBSIZE")?, KEYS + 2, "{description}");
            written.ok().filter(|()| is_done)
        });
    }

    fn limit_clients(&self, limit: impl std::fmt::Display) {
        self.cluster.call::<()>(self.node, &format!("CONFIG SET maxmemory-clients {limit} LOCAL")).unwrap();
    }

    /// Lets the clients exceed the budget, then makes it a limit. Some must be closed, so that the rest fit.
    fn closes(&self, description: &str, hoard: impl FnOnce() -> Vec<TcpStream>) {
        self.await_closing(description, || {
            let clients = hoard();
            self.unharmed_until(description, || self.info("mem_clients_normal") > BUDGET_BYTES);
            self.limit_clients(BUDGET_BYTES);
            clients
        });
    }

    /// The limit is there before the clients.
    fn closes_at_hard_limit(&self, description: &str, hoard: impl FnOnce() -> Vec<TcpStream>) {
        self.limit_clients(BUDGET_BYTES);
        self.await_closing(description, hoard);
    }

    fn await_closing(&self, description: &str, hoard: impl FnOnce() -> Vec<TcpStream>) {
        let (before, clients) = (self.info("evicted_clients"), hoard());
        self.unharmed_until(description, || {
            self.info("evicted_clients") > before && self.info("mem_clients_normal") <= BUDGET_BYTES
        });
        drop(clients);
        self.frees_all();
        self.limit_clients("auto");
    }

    fn frees_all(&self) {
        let is_free = |node| self.cluster.info(node, "mem_not_counted_for_evict").unwrap() < 256 << 10;
        self.unharmed_until("client memory to return", || (0..self.nodes).all(is_free));
    }
}

#[test]
fn unread_replies_through_a_follower_cost_no_keys() {
    let cache = Cache::start(3, "[timing]\nelection_timeout = \"2s\"\nrequest_timeout = \"60s\"");
    let mut client = cache.connect();
    client.send_packed_command(&request("GET large").repeat(3000)).unwrap();
    cache.unharmed_until("unread replies", || cache.info("mem_clients_normal") > BUDGET_BYTES / 4);
    std::thread::sleep(Duration::from_secs(3));
    assert!(cache.info("mem_not_counted_for_evict") < BUDGET_BYTES);
    let large = redis::Value::BulkString(vec![b'v'; LARGE_BYTES]);
    (0..3000).for_each(|number| assert!(client.recv_response().unwrap() == large, "reply {number}"));
    drop(client);
    cache.frees_all();

    // After short replies the follower forwards many reads at once, whose replies queue on the leader's link.
    // Only replies to requests count. A burst ends with its window of commands, so offsets differ.
    let burst =
        |short| [request("SRANDMEMBER none").repeat(short), request("GET large").repeat(1000)].concat();
    cache.closes("bursts", || (0..6).flat_map(|step| cache.hoarders(1, &burst(2000 + 170 * step))).collect());
    let transaction =
        [request("MULTI"), request("INCR probe"), request("GET large").repeat(900), request("EXEC")];
    cache.closes("a reply that waits for its commit", || cache.hoarders(1, &transaction.concat()));
    let blocked = request(&format!("BLPOP {} 0", "k".repeat(4 << 20)));
    cache.closes_at_hard_limit("keys that the leader waits for", || cache.hoarders(20, &blocked));
    let values: Vec<Vec<u8>> = cache.connect().mget(vec!["large"; 900]).unwrap();
    assert!(values.len() == 900 && values.iter().all(|value| value.len() == LARGE_BYTES));
    cache.frees_all();
}

#[test]
fn every_kind_of_client_memory_counts() {
    let cache = Cache::start(1, "workers = 2\npartitions = 1");
    let long = "x".repeat(LARGE_BYTES);
    let numbered = |command: &str| {
        (0..40).flat_map(|number| request(&format!("{command} {number}{long}"))).collect::<Vec<_>>()
    };
    let unfinished = request_of(&[b"SET", b"k", &vec![0; 10 << 20]]);
    let kinds = [
        ("half-sent requests", 10, unfinished[..8 << 20].to_vec()),
        ("many small requests", 400, unfinished[..200 << 10].to_vec()),
        ("transactions", 20, [request("MULTI"), numbered("GET")].concat()),
        ("watches", 20, numbered("WATCH")),
        ("names", 20, request(&format!("CLIENT SETNAME {}", long.repeat(40)))),
        ("MGET", 2, request(&format!("MGET{}", " large".repeat(500)))),
    ];
    for (kind, count, bytes) in kinds {
        cache.closes(kind, || cache.hoarders(count, &bytes));
    }
    cache.closes_at_hard_limit("subscriptions", || cache.hoarders(20, &numbered("SUBSCRIBE")));
    for (listen, flag) in [("SUBSCRIBE news", "flags=P"), ("MONITOR", "flags=O")] {
        cache.closes(listen, || {
            let (listeners, mut publisher) = (cache.hoarders(20, &request(listen)), cache.connect());
            let list = || cache.cluster.call::<String>(0, "CLIENT LIST").unwrap();
            cache.unharmed_until(listen, || list().matches(flag).count() == 20);
            (0..500).for_each(|_| publisher.publish("news", &long[..20_000]).unwrap());
            listeners
        });
    }
    let (mut tracker, mut most) = (cache.connect(), 0);
    redis::cmd("CLIENT").arg(&["TRACKING", "ON"]).exec(&mut tracker).unwrap();
    for number in 0..1000 {
        tracker.get::<_, ()>(format!("{number}{}", &long[..60_000])).unwrap();
        most = most.max(if number % 50 == 0 { cache.info("mem_not_counted_for_evict") } else { 0 });
    }
    assert!((BUDGET_BYTES / 8..BUDGET_BYTES / 2).contains(&most), "{most} bytes of tracked keys");
    drop(tracker);
    cache.frees_all();
}

#[test]
fn only_a_configured_budget_limits_clients_that_keep_up() {
    let cache = Cache::start(1, "");
    let (mut client, long) = (cache.connect(), vec![b'x'; LARGE_BYTES]);
    let mut echoes = redis::pipe();
    for _ in 0..1200 {
        echoes.cmd("ECHO").arg(&long);
    }
    assert!(echoes.query::<Vec<Vec<u8>>>(&mut client).unwrap().iter().all(|reply| *reply == long));
    assert_eq!(cache.info("evicted_clients"), 0);

    cache.cluster.call::<()>(0, "CONFIG SET maxmemory-clients 10% LOCAL").unwrap();
    let refusal = client.mget::<_, ()>(vec!["large"; 900]).unwrap_err().to_string();
    assert!(refusal.contains("maxmemory-clients"), "{refusal}");
    assert!(echoes.exec(&mut cache.connect()).is_err_and(|error| error.is_io_error()));
    redis::cmd("CLIENT").arg(&["NO-EVICT", "ON"]).exec(&mut client).unwrap();
    echoes.exec(&mut client).unwrap();
    assert_eq!(cache.info("evicted_clients"), 1);
    drop(client);
    cache.frees_all();
}

#[test]
fn reply_far_above_the_default_budget_is_served() {
    let (cluster, large) =
        (Cluster::launch(2, "partitions = 1\ntiming.election_timeout = '1s'", true), vec![b'v'; 1 << 20]);
    cluster.eventually("the value", || cluster.connect(0)?.set::<_, _, ()>("large", &large).ok());
    cluster.eventually("the preferred leader", || cluster.info(0, "partitions_led").filter(|led| *led > 0));
    let read = |node, mebibytes| {
        let (values,): (Vec<Vec<u8>>,) = cluster.eventually("a reply", || {
            // A follower forwards a pipeline.
            match redis::pipe()
                .mget(vec!["large"; mebibytes])
                .get("none")
                .ignore()
                .query(&mut cluster.connect(node)?)
            {
                Err(error) if error.to_string().contains("would hold more") => Some((Vec::new(),)),
                reply => reply.ok(),
            }
        });
        assert_eq!(cluster.info(node, "evicted_clients"), Some(0));
        values.iter().filter(|value| **value == large).count()
    };
    for node in [0, 1] {
        if cluster.cgroups[0].is_some() {
            assert_eq!(read(node, 180), 0, "the reply and its encoding do not fit");
        }
        assert_eq!(read(node, 140), 140);
    }
}

#[test]
fn clients_may_pause_while_memory_is_free() {
    let cache = Cache::start(1, "");
    cache.cluster.call::<()>(0, "CONFIG SET maxmemory 256mb LOCAL").unwrap();
    let unfinished = request_of(&[b"EXISTS", &vec![0; 10 << 20]]);
    let mut senders = cache.hoarders(9, &unfinished[..8 << 20]);
    let readers = cache.hoarders(8, &request(&format!("MGET{}", " large".repeat(800))));
    readers.iter().for_each(|reader| _ = reader.peek(&mut [0]).unwrap());
    std::thread::sleep(PAUSE);
    assert_eq!(cache.info("evicted_clients"), 0);
    for mut reader in readers {
        reader.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        reader.read_exact(&mut vec![0; "*800\r\n".len() + 800 * (LARGE_BYTES + 11)]).unwrap();
    }
    for sender in &mut senders {
        sender.write_all(&unfinished[8 << 20..]).and_then(|()| sender.read_exact(&mut [0; 4])).unwrap();
    }
}

#[test]
fn stalled_clients_are_closed_when_memory_runs_short() {
    let cache = Cache { cluster: Cluster::launch(1, "partitions = 1", true), nodes: 1, node: 0 };
    if cache.cluster.cgroups[0].is_none() {
        return;
    }
    cache.cluster.eventually("the value", || cache.cluster.call::<()>(0, "SETRANGE large 1048575 v"));
    let read = |mebibytes| request(&format!("MGET{}", " large".repeat(mebibytes)));
    let paused = cache.hoarders(1, &read(80));
    paused[0].peek(&mut [0]).unwrap();
    std::thread::sleep(PAUSE);
    assert_eq!(cache.info("evicted_clients"), 0);
    let _more = cache.hoarders(60, &request_of(&[b"SET", b"k", &vec![0; 10 << 20]])[..8 << 20]);
    cache.cluster.eventually("room for another client", || {
        cache.connect().mget::<_, Vec<Vec<u8>>>(vec!["large"; 30]).ok()
    });
    assert!(cache.info("evicted_clients") > 0);
}

#[test]
fn idle_subscribers_and_blocked_clients_are_not_stalled() {
    let cache = Cache::start(1, "");
    let name = "k".repeat(8 << 20);
    let subscribe = |_| {
        let mut client = Client::over(TcpStream::connect(cache.cluster.address(0)).unwrap());
        assert!(!client.call_args(&[b"SUBSCRIBE", name.as_bytes()]).is_error());
        client
    };
    let _subscribers: Vec<_> = (0..9).map(subscribe).collect();
    let _blocked = cache.hoarders(9, &request(&format!("BLPOP {name} 0")));
    let _stalled = cache.hoarders(1, &request(&format!("MGET{}", " large".repeat(900))));
    cache.unharmed_until("the reply", || {
        let list = cache.cluster.call::<String>(0, "CLIENT LIST").unwrap();
        let mut sizes = list.split(' ').filter_map(|field| field.strip_prefix("tot-mem=")?.parse().ok());
        sizes.any(|bytes: u64| bytes > BUDGET_BYTES) && cache.info("blocked_clients") == 9
    });
    std::thread::sleep(PAUSE);
    // At the limit, stalled clients keep only half of it.
    cache.limit_clients(cache.info("mem_clients_normal") - BUDGET_BYTES);
    cache.unharmed_until("a closed client", || cache.info("evicted_clients") > 0);
    assert_eq!(cache.info("evicted_clients"), 1);
    assert!(cache.info("mem_clients_normal") > 2 * BUDGET_BYTES);
}

#[test]
fn blocked_clients_of_a_follower_cost_the_leader_no_keys() {
    let cache = Cache::start(2, "partitions = 1\ntiming.election_timeout = '2s'");
    let blocked = cache.hoarders(18, &request(&format!("BLPOP {} 0", "k".repeat(4 << 20))));
    let held_by_leader = || cache.cluster.info(0, "mem_not_counted_for_evict");
    cache.unharmed_until("the wait list", || {
        cache.info("blocked_clients") == 18 && held_by_leader() >= Some(72 << 20)
    });
    drop(blocked);
    cache.frees_all();
}

#[test]
fn scripts_and_unread_streams_cost_no_keys() {
    let cache = Cache::start(1, "partitions = 1");
    let holds = |kind, bytes| cache.unharmed_until(kind, || cache.info("mem_not_counted_for_evict") > bytes);
    let (mut client, comment) = (cache.connect(), "-".repeat(1_000_000));
    for number in 0..32 {
        redis::cmd("SCRIPT").arg("LOAD").arg(format!("return {number} {comment}")).exec(&mut client).unwrap();
    }
    holds("scripts", 32_000_000);
    cache.cluster.call::<()>(0, "SCRIPT FLUSH").unwrap();
    cache.frees_all();

    let backups = cache.hoarders(16, &request("BACKUP START"));
    holds("backups", 60 << 20);
    drop(backups);
    cache.frees_all();

    // Each replica queues the names of the changed keys.
    let replicas = cache.hoarders(8, &[request("REPLCONF capa eof"), request("PSYNC ? -1")].concat());
    holds("snapshots", 8 << 20);
    for number in 0..50 {
        let key = format!("{number}{}", &comment[..60_000]);
        redis::pipe().set(&key, 1).del(&key).exec(&mut client).unwrap();
    }
    holds("changed keys", 30 << 20);
    drop(replicas);
    cache.frees_all();
}
