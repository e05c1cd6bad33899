//! Commands that wait for narrow links are client memory, and cannot exhaust the node.

use std::net::TcpStream;
use std::time::Duration;

use consort_resp::Value;
use consort_testing::client::{Client, is_error, request, request_of};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use super::{CAP_BYTES, Cluster};

const VALUE_BYTES: usize = 150_000;

/// Node 0 leads, and its links carry this many bytes a second.
fn narrow_cluster(rate: u64) -> Cluster {
    let settings = "partitions = 1\ndevelopment.faults = 'yes'\npeer_compression = 'no'\n\
        timing.election_timeout = '2s'\ntiming.request_timeout = '30s'";
    let cluster = Cluster::launch(2, settings, true);
    cluster.eventually("the preferred leader", || cluster.info(0, "partitions_led").filter(|led| *led > 0));
    cluster.eventually("a write", || cluster.call::<()>(0, "SET first 1"));
    if cluster.cgroups[0].is_none() {
        cluster.call::<()>(0, &format!("CONFIG SET maxmemory-clients {} LOCAL", CAP_BYTES / 5 * 2)).unwrap();
    }
    set_rate(&cluster, rate);
    cluster
}

fn set_rate(cluster: &Cluster, rate: u64) {
    (0..2).for_each(|node| cluster.call::<()>(node, &format!("CONSORT FAULT NARROW {rate}")).unwrap());
}

fn send(cluster: &Cluster, bytes: &[u8]) -> Client {
    let mut client = Client::over(TcpStream::connect(cluster.address(0)).unwrap());
    client.stream.set_read_timeout(Some(Duration::from_secs(120))).unwrap();
    client.send(bytes).unwrap();
    client
}

fn set(key: &str) -> Vec<u8> {
    request_of(&[b"SET", key.as_bytes(), &[b'v'; VALUE_BYTES]])
}

/// Together the commands are larger than the node's memory.
#[test]
fn thousands_of_waiting_writes_neither_exhaust_the_node_nor_count_as_data() {
    let files = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: files.current.max(Some(8192)), ..files }).unwrap();
    let cluster = narrow_cluster(1_000_000);
    // The second command shows whether a refusal covers the pipeline.
    let pipeline =
        |number| [set(&format!("k{}", number % 100)), request(&format!("SET behind{number} 1"))].concat();
    let clients = Vec::from_iter((0..2800).map(|number| send(&cluster, &pipeline(number))));
    assert!(cluster.info(0, "mem_clients_normal") > Some(CAP_BYTES / 16));
    assert_eq!(cluster.call::<u64>(0, "GET first"), Some(1), "small commands are still served");
    set_rate(&cluster, 0);
    let mut done = 0;
    for mut client in clients {
        match [client.read().unwrap(), client.read().unwrap()] {
            [first, second] if first == Value::OK => {
                done += 1;
                assert!(second == Value::OK || is_error(&second, "BUSY"), "{second:?}");
            }
            replies => assert!(replies.iter().all(|reply| is_error(reply, "BUSY")), "{replies:?}"),
        }
        assert_eq!(client.call("PING"), Value::Simple("PONG".into()));
    }
    assert!(done > 500, "only {done} commands have waited until the links were wide again");
    assert_eq!([cluster.info(0, "evicted_clients"), cluster.info(0, "oom_refusals")], [Some(0); 2]);
    cluster.peak_bytes(0);
}

#[test]
fn waiting_commands_of_closed_clients_are_withdrawn() {
    const CLIENTS: u64 = 100;
    let cluster = narrow_cluster(100_000);
    let send_all =
        |prefix| Vec::from_iter((0..CLIENTS).map(|key| send(&cluster, &set(&format!("{prefix}{key}")))));
    let held = || cluster.info(0, "mem_clients_normal").map(|bytes| bytes / VALUE_BYTES as u64);
    let _killed = send_all("killed");
    cluster.eventually("the waiting commands", || held().filter(|commands| *commands > CLIENTS * 3 / 4));
    cluster.call::<u64>(0, "CLIENT KILL TYPE normal").unwrap();
    // These clients do not wait for their replies, and have not given up either.
    send_all("sent").into_iter().for_each(drop);
    set_rate(&cluster, 0);
    let count =
        |prefix| cluster.call::<Vec<String>>(0, &format!("KEYS {prefix}*")).map(|keys| keys.len() as u64);
    cluster.eventually("the commands from just before a close", || {
        count("sent").filter(|keys| *keys == CLIENTS)
    });
    assert!(count("killed").unwrap() < CLIENTS / 4);
}
