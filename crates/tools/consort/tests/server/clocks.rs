//! Wrong wall clocks, suspended machines and paused virtual machines. The library that `consort verify`
//! preloads into nodes changes what their clocks show.
#![cfg(target_os = "linux")]

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::process::Command;
use std::time::{Duration, Instant};

use consort_resp::Value;

use crate::support::client::{bulk, elements, field};
use crate::support::{Cluster, eventually, request};

const HOURS_8_MS: i64 = 8 * 3_600_000;

/// The fields of `struct control` in the library, by position.
#[derive(Clone, Copy)]
enum Control {
    WallClock = 0,
    Suspended = 5,
    Paused = 6,
    Slew = 7,
}

struct Rig {
    cluster: Cluster,
    controls: Vec<File>,
}

impl Rig {
    fn start(extra: &str) -> Rig {
        let mut cluster = Cluster::prepare(3, &format!("partitions = 1\n{extra}"));
        let library = cluster.nodes[0].data().with_file_name("preload.so");
        let source = concat!(env!("CARGO_MANIFEST_DIR"), "/../verify/src/preload.c");
        let mut compiler = Command::new("cc");
        compiler.args(["-shared", "-fPIC", "-o"]).arg(&library).args([source, "-ldl"]);
        assert!(compiler.status().expect("a C compiler runs").success());
        let mut controls = Vec::new();
        for node in &mut cluster.nodes {
            let path = node.data().with_file_name("faults");
            fs::write(&path, [0; 64]).expect("the control file can be written");
            controls.push(File::options().write(true).open(&path).expect("the control file opens"));
            node.environment = vec![("LD_PRELOAD", library.clone()), ("VERIFY_FAULTS", path)];
            node.start(&[consort_testing::FOUND]);
        }
        (0..3).for_each(|node| cluster.wait_until_serving(node));
        Rig { cluster, controls }
    }

    fn set(&self, node: usize, control: Control, ms: i64) {
        self.write(node, control, ms * 1_000_000);
    }

    fn write(&self, node: usize, control: Control, value: i64) {
        let written = self.controls[node].write_all_at(&value.to_le_bytes(), control as u64 * 8);
        written.expect("the control file can be written");
    }

    fn info(&self, node: usize, name: &str) -> i64 {
        let Value::Bulk(info) = self.cluster.client(node).call("INFO consort") else {
            panic!("INFO is text")
        };
        let info = String::from_utf8_lossy(&info);
        let value = info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
        value.expect("the field exists").parse().expect("a number")
    }

    fn wait_for_alarm(&self, expected: bool) {
        for node in 0..3 {
            let has_changed = || self.info(node, "clock_skew_alarm") == i64::from(expected);
            eventually("the skew alarm to change", || has_changed().then_some(()));
        }
    }

    fn wait_until_timestamps_are_ahead(&self, node: usize) {
        let are_ahead = || self.info(node, "clock_timestamps_ahead_ms") > HOURS_8_MS / 2;
        eventually("timestamps ahead of cluster time", || are_ahead().then_some(()));
    }

    fn leader(&self) -> usize {
        let leads = |node: &usize| {
            let status = self.cluster.client(*node).call("CONSORT STATUS");
            let partition = &elements(field(&status, "partitions"))[0];
            *field(field(partition, "replica"), "role") == bulk("leader")
        };
        eventually("a leader", || (0..3).find(leads))
    }
}

#[test]
fn replication_continues_after_two_of_three_clocks_were_ahead() {
    let mut rig = Rig::start("");
    let mut client = rig.cluster.client(0);
    client.call_until_success("KEYSPACE CREATE m: STRATEGY multi-primary");
    client.call_until_success("KEYSPACE CREATE l: STRATEGY leaderless");
    let write_everywhere = |rig: &Rig, round: &str| {
        for (writer, key) in (0..3).flat_map(|writer| [(writer, "m:k"), (writer, "l:k")]) {
            let value = format!("{round}{writer}");
            rig.cluster.client(writer).call_until_success(&format!("SET {key} {value}"));
            for reader in 0..3 {
                let mut client = rig.cluster.client(reader);
                let has_it = || (client.call(&format!("GET {key}")) == bulk(&value)).then_some(());
                eventually(&format!("{key} = {value} at node {reader}"), has_it);
            }
        }
    };
    write_everywhere(&rig, "before");
    (0..2).for_each(|node| rig.set(node, Control::WallClock, HOURS_8_MS));
    rig.wait_for_alarm(true);
    // The third node misses these writes until the clocks are right again.
    rig.cluster.nodes[2].kill();
    client.call_until_success("SET m:k future");
    client.call_until_success("SET l:k future");
    (0..2).for_each(|node| rig.set(node, Control::WallClock, 0));
    rig.wait_until_timestamps_are_ahead(0);
    rig.cluster.nodes[2].start(&[]);
    rig.wait_until_timestamps_are_ahead(2);
    rig.wait_for_alarm(false);
    write_everywhere(&rig, "after");
}

#[test]
fn leader_with_a_wrong_clock_raises_the_alarm_and_expires_nothing() {
    let rig = Rig::start("");
    let leader = rig.leader();
    let mut client = rig.cluster.client(leader);
    client.call_until_success("SET key value EX 3600");
    rig.set(leader, Control::WallClock, HOURS_8_MS);
    rig.wait_for_alarm(true);
    assert!((rig.info(leader, "clock_correction_ms") + HOURS_8_MS).abs() < 60_000);
    assert_eq!(client.call_until_success("GET key"), bulk("value"));
    rig.set(leader, Control::WallClock, 0);
    rig.wait_for_alarm(false);
    assert_eq!(client.call_until_success("GET key"), bulk("value"));
}

/// Stops the leader, lets the others overwrite a key, and resumes the leader with its clock held back by
/// `control`. It is cut off meanwhile, so that only its clock can tell it that time has passed.
fn resumed_leader_answers_no_stale_read(extra: &str, control: Control) {
    // A long lease, so that it is certain to be valid when the leader stops.
    let rig =
        Rig::start(&format!("{extra}\n[timing]\nelection_timeout = \"1s\"\n[development]\nfaults = \"yes\""));
    let leader = rig.leader();
    let others = [(leader + 1) % 3, (leader + 2) % 3];
    let mut client = rig.cluster.client(leader);
    client.call_until_success("SET key old");
    assert_eq!(client.call_until_success("GET key"), bulk("old"));
    client.call_until_success(&format!("CONSORT FAULT CUT n{} n{}", others[0], others[1]));
    rig.cluster.nodes[leader].pause();
    // The signal takes a moment, and the clock must not be held back for longer than the process was stopped.
    std::thread::sleep(Duration::from_millis(100));
    let stopped_at = Instant::now();
    rig.cluster.client(others[0]).call_until_success("SET key new");
    client.send(&request("GET key")).expect("send");
    rig.set(leader, control, stopped_at.elapsed().as_millis() as i64);
    rig.cluster.nodes[leader].resume();
    std::thread::sleep(Duration::from_millis(300));
    rig.cluster.client(leader).call_until_success("CONSORT FAULT HEAL");
    assert_ne!(client.read().expect("a reply"), bulk("old"));
}

/// Cuts off a node that may hold a lease, and overwrites its value elsewhere.
fn cut_off_node_answers_no_stale_read(cluster: &Cluster, node: usize) {
    let others = [(node + 1) % 3, (node + 2) % 3];
    let mut client = cluster.client(node);
    assert_eq!(client.call_until_success("GET key"), bulk("old"));
    client.call_until_success(&format!("CONSORT FAULT CUT n{} n{}", others[0], others[1]));
    cluster.client(others[0]).call_until_success("SET key new");
    client.send(&request("GET key")).expect("send");
    std::thread::sleep(Duration::from_millis(300));
    cluster.client(node).call_until_success("CONSORT FAULT HEAL");
    assert_ne!(client.read().expect("a reply"), bulk("old"));
}

#[test]
fn slewed_clock_does_not_extend_a_lease() {
    let rig = Rig::start("development.faults = 'yes'\nreads.leases = 'yes'");
    rig.cluster.client(0).call_until_success("SET key old");
    let holder = crate::local_reads::holder(&rig.cluster);
    // Ten times chrony's default, so that a stale read needs no luck.
    rig.write(holder, Control::Slew, -833_333);
    cut_off_node_answers_no_stale_read(&rig.cluster, holder);
}

#[test]
fn longer_timeout_of_the_leader_does_not_extend_its_lease() {
    let mut rig =
        Rig::start("development.faults = 'yes'\nreads.leases = 'yes'\ntiming.election_timeout = '300ms'");
    rig.cluster.client(0).call_until_success("SET key old");
    let node = &mut rig.cluster.nodes[0];
    node.kill();
    node.reconfigure("'300ms'", "'5s'");
    node.start(&[]);
    rig.cluster.wait_until_serving(0);
    eventually("the preferred leader leads again", || (rig.leader() == 0).then_some(()));
    cut_off_node_answers_no_stale_read(&rig.cluster, 0);
}

#[test]
fn lease_expires_while_the_machine_is_suspended() {
    resumed_leader_answers_no_stale_read("reads.leases = 'yes'", Control::Suspended);
}

#[test]
fn paused_vm_serves_no_stale_read_by_default() {
    resumed_leader_answers_no_stale_read("", Control::Paused);
}
