//! A writer fills the cluster; a full node restarts, and then catches up with different data on a slow disk.

use consort_testing::client::{request, request_of};

use super::absence::overwrites_outlast_an_absence;
use super::{CAP_BYTES, Cluster, NODES};

const VALUE_BYTES: usize = 4000;
const BATCH: usize = 500;

/// Writes new keys, and goes on for a while after the cluster is full.
fn fill(cluster: &Cluster, round: u32) {
    let mut connection = cluster.eventually("a connection", || cluster.connect(0));
    let (value, mut next, mut refused_batches) = (vec![b'v'; VALUE_BYTES], 0, 0);
    cluster.eventually("the cluster to refuse writes", || {
        let mut batch = redis::pipe();
        for key in next..next + BATCH {
            batch.set(format!("k:{round}:{key}"), &value[..]);
        }
        next += BATCH;
        let before = cluster.info(0, "oom_refusals")?;
        let _ = batch.exec(&mut connection);
        let is_refused = cluster.info(0, "oom_refusals")? - before > BATCH as u64 * 9 / 10;
        // Earlier refusals are temporary: buffers drain, and absent replicas are excluded.
        refused_batches +=
            u32::from(is_refused && cluster.info(0, "used_memory_dataset")? > CAP_BYTES / 5 * 2);
        (refused_batches >= 10).then_some(())
    });
}

fn wait_until_equal(cluster: &Cluster) -> u64 {
    cluster.eventually("equal replicas", || {
        let sizes: Vec<u64> =
            (0..NODES).map(|node| cluster.info(node, "used_memory_dataset")).collect::<Option<_>>()?;
        sizes.iter().all(|size| *size == sizes[0]).then_some(sizes[0])
    })
}

fn fill_and_restart(strategy: &str) -> Cluster {
    let mut cluster = Cluster::start();
    let create = format!("KEYSPACE CREATE k: STRATEGY {strategy}");
    cluster.eventually("the keyspace", || {
        // An attempt that failed may still have taken effect.
        cluster.call::<()>(0, &create);
        cluster.call::<()>(0, "KEYSPACE INFO k:")
    });
    assert_eq!(cluster.info(0, "maxmemory"), Some(CAP_BYTES / 2));
    fill(&cluster, 1);
    let data_bytes = wait_until_equal(&cluster);
    let steady = cluster.peak_bytes(2);

    cluster.nodes[2].kill();
    cluster.start_node(2);
    assert_eq!(wait_until_equal(&cluster), data_bytes);
    let restart = cluster.peak_bytes(2);

    cluster.eventually("a lower limit", || cluster.call::<()>(1, "CONFIG SET maxmemory 100mb LOCAL"));
    cluster.eventually("the alarm", || {
        let status = crate::command().args(["ctl", "status", "--addr", &cluster.address(0)]).output();
        String::from_utf8_lossy(&status.ok()?.stdout).contains("node n1: memory is full").then_some(())
    });
    cluster.eventually("the old limit", || cluster.call::<()>(1, "CONFIG SET maxmemory 200mb LOCAL"));
    let [data, steady, restart] = [data_bytes, steady, restart].map(|bytes| bytes >> 20);
    println!("{strategy}: {data} MiB of data in {steady}, restart {restart}");
    cluster
}

fn survives(strategy: &str) {
    let mut cluster = fill_and_restart(strategy);
    cluster.nodes[2].kill();
    cluster.eventually("a read", || cluster.call::<u64>(0, "DBSIZE").filter(|keys| *keys > 0));
    cluster.eventually("the flush", || cluster.call::<()>(0, "FLUSHALL"));
    cluster.eventually("memory to return", || {
        (cluster.info(0, "used_memory_rss")? < CAP_BYTES / 3).then_some(())
    });
    fill(&cluster, 2);
    cluster.start_node(2);
    cluster.slow_down_disk(2);
    let refilled = wait_until_equal(&cluster) >> 20;
    let peaks: Vec<u64> = (0..NODES).map(|node| cluster.peak_bytes(node) >> 20).collect();
    println!("{strategy}: {refilled} MiB of other data, catch-up {peaks:?}");
}

#[test]
#[ignore = "long: ./test survival"]
fn raft_survives_a_memory_cap() {
    survives("raft");
}

/// One group holds all data, so its snapshot does not fit beside the table that it replaces.
#[test]
#[ignore = "long: ./test survival"]
fn primary_replica_survives_a_memory_cap() {
    survives("primary-replica ACK sync GROUPS 1");
}

#[test]
#[ignore = "long: ./test survival"]
fn multi_primary_survives_a_memory_cap() {
    survives("multi-primary");
}

#[test]
#[ignore = "long: ./test survival"]
fn leaderless_survives_a_memory_cap() {
    survives("leaderless");
}

#[test]
#[ignore = "long: ./test survival"]
fn clients_cannot_exhaust_a_memory_cap() {
    let cluster = Cluster::start();
    if cluster.cgroups.iter().any(Option::is_none) {
        return println!("without a cap, the default limit on clients follows the machine's memory");
    }
    cluster.eventually("a value", || cluster.call::<()>(0, &format!("SET large {}", "v".repeat(1 << 20))));
    let burst = [request("GET none").repeat(2000), request("GET large").repeat(500)].concat();
    let mget = |count| request(&format!("MGET{}", " large".repeat(count))).repeat(2);
    let unfinished = request_of(&[b"SET", b"k", &vec![0; 10 << 20]])[..8 << 20].to_vec();
    for (count, bytes) in
        [(2, burst), (2, mget(450)), (6, mget(70)), (4, mget(140)), (40, mget(30)), (120, unfinished)]
    {
        // At least one of the two nodes forwards.
        let mut clients: Vec<_> = (0..count).map(|client| cluster.connect(client % 2).unwrap()).collect();
        clients.iter_mut().for_each(|client| drop(client.send_packed_command(&bytes)));
        std::thread::sleep(std::time::Duration::from_secs(2));
        cluster.eventually("a write", || cluster.call::<()>(0, "SET k v"));
        println!("peaks of {:?} MiB", [0, 1, 2].map(|node| cluster.peak_bytes(node) >> 20));
    }
    assert_eq!(cluster.info(0, "oom_refusals"), Some(0));
}

#[test]
#[ignore = "long: ./test survival"]
fn other_strategies_outlast_an_absence() {
    ["leaderless", "raft", "primary-replica ACK sync"].into_iter().for_each(overwrites_outlast_an_absence);
}
