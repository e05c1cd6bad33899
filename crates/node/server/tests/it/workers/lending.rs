//! Workers that use the shard of a sleeping one.

use consort_resp::Value;

use crate::support::client::{bulk, error_of, is_error, text_of};
use crate::support::{Client, Cluster, eventually, request_of, reserve_processor};

const WORKERS: &str = "partitions = 12\nworkers = 3\nreplication_factor = 1";

/// Waits until two workers of the node of `observer` sleep through 300 reads.
fn expect_two_asleep(observer: &mut Client, reader: &mut Client) {
    let field = |text: &str, name| {
        text.lines().find_map(|line| line.strip_prefix::<&str>(name)?.trim().parse::<u64>().ok())
    };
    let pid = field(&text_of(&observer.call("INFO server")), "process_id:").unwrap();
    let sleeps = || {
        let threads = std::fs::read_dir(format!("/proc/{pid}/task")).unwrap();
        let statuses = threads.filter_map(|it| std::fs::read_to_string(it.ok()?.path().join("status")).ok());
        Vec::from_iter(
            statuses
                .filter(|it| it.contains("worker-"))
                .filter_map(|it| field(&it, "voluntary_ctxt_switches:")),
        )
    };
    eventually("two sleeping workers", || {
        let before = sleeps();
        (0..300).for_each(|key| drop(reader.call(&format!("GET k{key}"))));
        let undisturbed = sleeps().into_iter().zip(before).filter(|(now, before)| now - before < 15);
        (undisturbed.count() >= 2).then_some(())
    });
}

#[test]
fn local_and_forwarded_reads_are_current_and_leave_the_other_workers_asleep() {
    for nodes in [1, 2] {
        let cluster = Cluster::start(nodes, WORKERS);
        let (mut writer, mut reader) = (cluster.client(nodes - 1), cluster.client(0));
        for round in 0..200 {
            writer.call_until_ok(&format!("SET k{} {round}", round % 50));
            assert_eq!(reader.call(&format!("GET k{}", round % 50)), bulk(&round.to_string()));
        }
        expect_two_asleep(&mut writer, &mut reader);
    }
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
        eventually("a busy group", || is_error(&cluster.client(1).call(&read), "BUSY").then_some(()));
        for node in [0, 0, 0, 1, 1, 1] {
            assert!(is_error(&cluster.client(node).call(&read), "BUSY"), "{key} at {node}");
        }
        assert_eq!(cluster.client(0).call("SCRIPT KILL"), Value::OK);
        assert!(error_of(&caller.read().unwrap()).contains("killed by user"));
    }
}
