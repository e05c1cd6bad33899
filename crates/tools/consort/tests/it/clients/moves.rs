//! Runs unmodified cluster clients through two topology changes. First, partitions move to a new node and
//! away from a drained one, and no request may fail. Then a node that leads partitions is killed.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::net::SocketAddr;
use std::process::{Command, Stdio};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::thread;
use std::time::Duration;

use consort_testing::{Daemon, StopOnDrop, eventually};
use redis::cluster::{ClusterClient, ClusterConnection};
use redis::{Client, Commands, Value};

use crate::clients::cluster::{Cluster, THREE_WORKERS};
use crate::clients::{setup, tools};

/// What [`disturb`] needs.
const GRANTS: &str = "+node|list +node|setting +node|drain";

/// The fourth node; killed when dropped.
struct Joined {
    _daemon: Daemon,
    client: SocketAddr,
}

/// The client address of a further node, and the command that starts it.
pub fn join_command(cluster: &Cluster, number: u16) -> (SocketAddr, Vec<String>) {
    let founder = cluster.nodes()[0].client;
    let [client, peer, seed] =
        [number - 1, number + 999, 1000].map(|offset| SocketAddr::new(founder.ip(), founder.port() + offset));
    let settings = [
        format!("name=n{number}"),
        format!("nodes=n1={founder}/{seed}"),
        format!("cluster={}", cluster_name(cluster)),
        format!("listen.client={client}"),
        format!("listen.peer={peer}"),
        format!("data={}", cluster.folder().join(format!("n{number}-data")).display()),
    ];
    let start = [crate::binary().to_str().unwrap(), "server"].map(String::from);
    (
        client,
        start.into_iter().chain(settings.into_iter().flat_map(|setting| ["--set".into(), setting])).collect(),
    )
}

fn join(cluster: &Cluster) -> Joined {
    let (client, words) = join_command(cluster, 4);
    let mut command = crate::command();
    command.args(&words[1..]).args(["--set", THREE_WORKERS]).args(setup::CLUSTER_MODE).stdin(Stdio::null());
    Joined { _daemon: Daemon::spawn(&mut command, cluster.folder().join("n4.log")), client }
}

fn request(address: SocketAddr, words: &[&str]) -> redis::RedisResult<Value> {
    let mut connection = Client::open(format!("redis://{address}"))?.get_connection()?;
    words[1..]
        .iter()
        .fold(&mut redis::cmd(words[0]), |command, word| command.arg(*word))
        .query(&mut connection)
}

fn cluster_name(cluster: &Cluster) -> String {
    let text = std::fs::read_to_string(cluster.folder().join("n1/consort.toml")).unwrap();
    let line = text.lines().find_map(|line| line.strip_prefix("cluster = \"")).unwrap();
    line.trim_end_matches('"').to_string()
}

/// By node name: the partitions held, led, arriving and leaving, from `NODE LIST`.
fn shares(address: SocketAddr) -> BTreeMap<String, [i64; 4]> {
    let rows: Vec<BTreeMap<String, Value>> = request(address, &["NODE", "LIST"])
        .and_then(|reply| Ok(redis::from_redis_value(reply)?))
        .unwrap_or_default();
    let number = |row: &BTreeMap<String, Value>, name: &str| -> i64 {
        redis::from_redis_value(row[name].clone()).unwrap()
    };
    rows.iter()
        .map(|row| {
            let name = redis::from_redis_value(row["name"].clone()).unwrap();
            (name, ["partitions", "leads", "arriving", "leaving"].map(|column| number(row, column)))
        })
        .collect()
}

fn leaders(address: SocketAddr) -> Vec<u16> {
    let rows: Vec<Vec<Value>> = request(address, &["CLUSTER", "SLOTS"])
        .and_then(|reply| Ok(redis::from_redis_value(reply)?))
        .expect("a reply");
    let port = |row: &Vec<Value>| {
        let node: Vec<Value> = redis::from_redis_value(row[2].clone()).unwrap();
        redis::from_redis_value(node[1].clone()).unwrap()
    };
    rows.iter().map(port).collect()
}

/// Runs moves and then a failover. Calls `failover` just before requests may fail.
fn disturb(cluster: &Cluster, joined: &Joined, failover: impl FnOnce()) {
    let [n1, _, n3] = [0, 1, 2].map(|node| cluster.nodes()[node].client);
    let settled = |row: &[i64; 4]| row[2] == 0 && row[3] == 0;
    eventually("n4 holds its share", || {
        let shares = shares(n1);
        shares.values().all(settled) && shares.get("n4").is_some_and(|row| row[0] >= 8 && row[1] >= 2)
    });
    request(n1, &["NODE", "SETTING", "partitions", "24"]).unwrap();
    eventually("every partition is split, and n4 holds its share of them", || {
        let shares = shares(n1);
        let held: i64 = shares.values().map(|row| row[0]).sum();
        held == 72 && shares.values().all(settled) && shares["n4"][0] >= 17
    });
    request(n1, &["NODE", "DRAIN", "n1"]).unwrap();
    eventually("n1 holds nothing", || {
        let shares = shares(joined.client);
        shares.values().all(settled) && shares.get("n1").is_some_and(|row| row[..2] == [0, 0])
    });
    // Let the client run briefly with its cached slot map.
    thread::sleep(Duration::from_millis(500));
    failover();
    cluster.kill(1);
    let victim = cluster.nodes()[1].client.port();
    eventually("other nodes lead everything", || !leaders(n3).contains(&victim));
    thread::sleep(Duration::from_secs(1));
}

/// The script prints `going` once started and exits when its stdin closes. A `strict` cluster redirects every
/// connection, like Redis Cluster, not only those that requested the slot map.
fn with_script(test: &str, strict: bool, mut command: Command) {
    let cluster = setup::start_for_faults_and_cluster_clients(test);
    for node in cluster.nodes().iter().filter(|_| strict) {
        request(node.client, &["CONFIG", "SET", "cluster-redirect", "always"]).unwrap();
    }
    setup::restrict(&cluster, GRANTS);
    let address = cluster.nodes()[0].client;
    let new = SocketAddr::new(address.ip(), address.port() + 3);
    let mut script = command
        .env("CLIENT_TEST_NODES", cluster.addresses())
        .env("CLIENT_TEST_NEW", new.to_string())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut printed = BufReader::new(script.stdout.take().unwrap()).lines();
    assert_eq!(printed.next().expect("a line").unwrap(), "going");
    let mut input = script.stdin.take().unwrap();
    let joined = join(&cluster);
    disturb(&cluster, &joined, || writeln!(input, "failover").unwrap());
    drop(input);
    printed.for_each(|line| println!("{}", line.unwrap()));
    assert!(script.wait().unwrap().success(), "the script failed");
}

#[test]
#[ignore = "long: ./test clients"]
fn redis_py_cluster_through_moves_and_a_failover() {
    let test = "redis_py_cluster_through_moves_and_a_failover";
    match tools::python() {
        Ok(python) => {
            let mut command = Command::new(python);
            command.env("PYTHONDONTWRITEBYTECODE", "1").arg(tools::scripts("python").join("moves.py"));
            with_script(test, false, command);
        }
        Err(missing) => tools::skip(test, &missing),
    }
}

#[test]
#[ignore = "long: ./test clients"]
fn ioredis_cluster_through_moves_and_a_failover() {
    let test = "ioredis_cluster_through_moves_and_a_failover";
    match tools::node_modules() {
        Ok(modules) => {
            let mut command = Command::new("node");
            command.env("NODE_PATH", modules).arg(tools::scripts("node").join("moves.js"));
            // This client refreshes its slot map only when it is redirected.
            with_script(test, true, command);
        }
        Err(missing) => tools::skip(test, &missing),
    }
}

/// `possible` holds the values that the key may have.
fn write_and_read_back(
    client: &mut ClusterConnection,
    key: &str,
    possible: &mut Vec<Option<u64>>,
    value: u64,
) -> redis::RedisResult<()> {
    possible.push(Some(value));
    let () = client.set(key, value)?;
    *possible = vec![Some(value)];
    let found: Option<u64> = client.get(key)?;
    assert!(possible.contains(&found), "{key}: read {found:?}, expected one of {possible:?}");
    Ok(())
}

/// This client (version 1.8) refreshes its slot map only on a redirect, never when a node is down. The test
/// therefore reconnects after an error, as an application would.
#[test]
#[ignore = "long: ./test clients"]
fn redis_crate_cluster_through_moves_and_a_failover() {
    let cluster =
        setup::start_for_faults_and_cluster_clients("redis_crate_cluster_through_moves_and_a_failover");
    setup::restrict(&cluster, GRANTS);
    let addresses: Vec<String> =
        cluster.nodes().iter().map(|node| format!("redis://{}", node.client)).collect();
    let (failover, ended) = (AtomicBool::new(false), AtomicBool::new(false));
    let keys: Vec<String> = (0..64).map(|number| format!("move:{number}")).collect();
    thread::scope(|scope| {
        let client_thread = scope.spawn(|| {
            let client = ClusterClient::new(addresses).unwrap();
            let mut connection = client.get_connection().unwrap();
            let mut possible = vec![vec![None]; keys.len()];
            let (mut number, mut failed) = (0, 0);
            while !ended.load(SeqCst) {
                number += 1;
                let which = number as usize % keys.len();
                if let Err(error) =
                    write_and_read_back(&mut connection, &keys[which], &mut possible[which], number)
                {
                    let may_fail = failover.load(SeqCst);
                    assert!(may_fail, "{} failed while partitions moved: {error}", keys[which]);
                    failed += 1;
                    connection = client.get_connection().unwrap_or(connection);
                }
                thread::sleep(Duration::from_millis(1));
            }
            for (key, possible) in keys.iter().zip(&mut possible) {
                write_and_read_back(&mut connection, key, possible, number + 1)
                    .expect("each key can be written again");
            }
            println!("{number} written and read, {failed} failed");
        });
        let stop = StopOnDrop(&ended);
        let joined = join(&cluster);
        disturb(&cluster, &joined, || failover.store(true, SeqCst));
        drop(stop);
        client_thread.join().expect("the client did not panic");
    });
}
