//! Workers that read the shard of a sleeping one, and connections that have moved to the worker of a group.

use std::collections::BTreeMap;

use consort_resp::Value;

use crate::support::client::{bulk, error_of, is_error, text_of};
use crate::support::{Client, Cluster, Node, eventually, request_of, reserve_processor};

const WORKERS: &str = "partitions = 12\nworkers = 3\nreplication_factor = 1";

fn field(text: &str, name: &str) -> Option<u64> {
    text.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok())
}

/// A figure of each worker of the client's node, from one of the thread's files.
fn of_workers(client: &mut Client, file: &str, figure: fn(&str) -> Option<u64>) -> Vec<u64> {
    let pid = field(&text_of(&client.call("INFO server")), "process_id:").unwrap();
    let of_worker = |thread: std::path::PathBuf| {
        let read = |name| std::fs::read_to_string(thread.join(name)).ok();
        Some((read("comm").filter(|name| name.starts_with("worker-"))?, figure(&read(file)?)?))
    };
    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).unwrap();
    BTreeMap::from_iter(threads.filter_map(|it| of_worker(it.ok()?.path()))).into_values().collect()
}

/// Waits until two workers of the node of `observer` sleep through 300 reads.
fn expect_two_asleep(observer: &mut Client, reader: &mut Client) {
    let mut sleeps = || of_workers(observer, "status", |text| field(text, "voluntary_ctxt_switches:"));
    eventually("two sleeping workers", || {
        let before = sleeps();
        (0..300).for_each(|key| drop(reader.call(&format!("GET k{key}"))));
        let undisturbed = sleeps().into_iter().zip(before).filter(|(now, before)| now - before < 15);
        (undisturbed.count() >= 2).then_some(())
    });
}

#[test]
fn reads_are_current_and_leave_the_other_workers_asleep() {
    let cluster = Cluster::start(1, WORKERS);
    let (mut writer, mut reader) = (cluster.client(0), cluster.client(0));
    for round in 0..200 {
        writer.call_until_ok(&format!("SET k{} {round}", round % 50));
        assert_eq!(reader.call(&format!("GET k{}", round % 50)), bulk(&round.to_string()));
    }
    expect_two_asleep(&mut writer, &mut reader);
}

/// A read would not do: if it ran just before the script, in the same batch, its reply would wait.
fn wait_for_script(cluster: &Cluster) {
    let is_running = |node: &Node| node.log().contains("a script is still running");
    eventually("a long script", || cluster.nodes.iter().any(is_running));
}

/// Only the thread of a script answers `BUSY`, and only for its own groups.
#[test]
fn a_script_runs_on_the_worker_of_its_group() {
    let _processor = reserve_processor();
    for key in ["a", "b", "c", "k", "k1", "k2"] {
        let cluster = Cluster::start(2, &format!("{WORKERS}\n[timing]\nbusy_reply_threshold = '10ms'"));
        let (mut caller, read) = (cluster.client(0), format!("GET {key}"));
        caller.call_until_ok(&format!("SET {key} v"));
        caller.send(&request_of(&[b"EVAL", b"while true do end", b"1", key.as_bytes()])).unwrap();
        wait_for_script(&cluster);
        for node in [0, 0, 0, 1, 1, 1] {
            assert!(is_error(&cluster.client(node).call(&read), "BUSY"), "{key} at {node}");
        }
        assert_eq!(cluster.client(0).call("SCRIPT KILL"), Value::OK);
        assert!(error_of(&caller.read().unwrap()).contains("killed by user"));
    }
}

/// Their partitions are on the first node: 2 and 8 on worker 2, and 0 on worker 0.
const KEYS_OF_WORKER_2: [&str; 2] = ["b", "d"];
const KEY_OF_WORKER_0: &str = "k2";

fn read(client: &mut Client) -> [Value; 2] {
    KEYS_OF_WORKER_2.map(|key| client.call(&format!("GET {key}")))
}

fn moves(client: &mut Client) -> u64 {
    field(&text_of(&client.call("INFO stats")), "moved_connections:").unwrap()
}

/// Six connections, of which four have moved to worker 0 because they have used only its key.
fn gather(cluster: &Cluster, writer: &mut Client) -> [Client; 6] {
    KEYS_OF_WORKER_2.iter().for_each(|key| writer.call_until_ok(&format!("SET {key} v")));
    let mut clients = [0; 6].map(|node| cluster.client(node));
    let before = moves(&mut clients[0]);
    eventually("four moves", || {
        let command = format!("DEL {{{KEY_OF_WORKER_0}}}none");
        clients.iter_mut().for_each(|client| (0..100).for_each(|_| drop(client.call(&command))));
        moves(&mut clients[0]) >= before + 4
    });
    clients
}

#[test]
fn connections_that_have_gathered_on_worker_0_leave_its_long_command() {
    let _processor = reserve_processor();
    let cluster = Cluster::start(2, WORKERS);
    // The other node's connections move without being counted here.
    let (mut caller, mut observer) = (cluster.client(1), cluster.client(0));
    caller.call_until_ok(&format!("SET {{{KEY_OF_WORKER_0}}}ready 1"));
    for first in (0..200_000).step_by(2000) {
        let members: String = (first..first + 2000).map(|member| format!(" member{member}")).collect();
        assert_eq!(caller.call(&format!("SADD {KEY_OF_WORKER_0}{members}")), Value::Integer(2000));
    }
    // Only a command moves a connection that sends nothing. Load may have moved some back already.
    let mut clients = eventually("four returns", || {
        let clients = gather(&cluster, &mut caller);
        let before = moves(&mut observer);
        let found = caller.call(&format!("SSCAN {KEY_OF_WORKER_0} 0 MATCH member0 COUNT 1000000"));
        assert_eq!(found, Value::Array(vec![bulk("0"), Value::Array(vec![bulk("member0")])]));
        (moves(&mut observer) >= before + 4).then_some(clients)
    });
    clients.iter_mut().for_each(|client| assert_eq!(read(client), [bulk("v"), bulk("v")]));
}

#[test]
fn connections_that_have_gathered_on_worker_0_leave_its_script() {
    let _processor = reserve_processor();
    let cluster = Cluster::start(2, &format!("{WORKERS}\n[timing]\nbusy_reply_threshold = '300ms'"));
    let mut caller = cluster.client(0);
    let mut clients = gather(&cluster, &mut caller);
    caller.send(&request_of(&[b"EVAL", b"while true do end", b"1", KEY_OF_WORKER_0.as_bytes()])).unwrap();
    wait_for_script(&cluster);
    let replies = clients.each_mut().map(read);
    assert!(replies.iter().filter(|it| **it == [bulk("v"), bulk("v")]).count() >= 4, "{replies:?}");
    assert_eq!(cluster.client(0).call("SCRIPT KILL"), Value::OK);
    assert!(error_of(&caller.read().unwrap()).contains("killed by user"));
    clients.iter_mut().for_each(|client| assert_eq!(read(client), [bulk("v"), bulk("v")]));
}
