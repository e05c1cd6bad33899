//! Primaries that an operator appoints by force: what they lack is listed by whoever comes back having it, and a copy that is of no use is known for that.

use std::time::Duration;

use consort_core::NodeId;
use consort_raft::group::{Acknowledgement, Wish};
use consort_replication::Reply;
use consort_replication::contract::event::Event;
use consort_replication::model::request::{Admin, Call};
use consort_resp::Value;

use crate::support::{Cluster, bulk, integer, ok};
use crate::{NEW, OLD};

/// So many writes only the first primary has.
const ALONE: usize = 300;

/// They are made while the other node is gone; the log of the old primary is cut after `old_log` bytes. Then it dies, or is cut off, and the other one is appointed by
/// force, writes so much, and cuts its log after `new_log` bytes. Ends when the old one is back.
fn appointed_by_force(old_log: u64, dies: bool, writes: usize, new_log: u64) -> Cluster {
    let mut cluster = Cluster::appointed(2, Acknowledgement::Sync, |options| {
        options.snapshot_log_bytes = old_log;
        // Most of it has to be read back from the disk.
        options.raft.memory_tail_bytes = 0;
        options.raft.max_append_bytes = 1000;
    });
    let write = |cluster: &mut Cluster, at: NodeId, value: &str, writes: usize| {
        let set = |number: usize| (format!("key-{}", number % 20), value);
        let sent: Vec<_> = (0..writes)
            .map(set)
            .map(|(key, value)| cluster.send_command(at, &["SET", &key, value]))
            .collect();
        for id in sent {
            assert_eq!(cluster.wait(id), ok());
        }
    };
    write(&mut cluster, OLD, "both", 20);
    cluster.kill(NEW);
    cluster.configure(|configuration| configuration.in_sync = vec![OLD]);
    assert_eq!(cluster.ask(OLD, &["SET", "only-old", "x"]), ok());
    write(&mut cluster, OLD, "old", ALONE - 1);
    match dies {
        true => cluster.kill(OLD),
        false => cluster.isolate(OLD),
    }
    cluster.options.snapshot_log_bytes = new_log;
    cluster.restart(NEW);
    // It hears no other clock, and waits for one first.
    cluster.run_for(Duration::from_secs(10));
    cluster.configure(|configuration| {
        configuration.term += 1;
        configuration.primary = NEW;
        configuration.in_sync = vec![NEW];
        configuration.settling = vec![OLD];
        configuration.handed_over = false;
    });
    write(&mut cluster, NEW, "new", writes);
    cluster.options.snapshot_log_bytes = old_log;
    if dies {
        cluster.restart(OLD);
    }
    cluster.heal();
    cluster.tell_placement();
    cluster
}

fn ask_about(cluster: &mut Cluster, admin: Admin) -> Reply {
    let asked = cluster.send(NEW, Call::Admin(admin), false);
    cluster.wait(asked)
}

fn listed(cluster: &Cluster) -> usize {
    cluster.shard(OLD).lost().map(|(_, lost)| lost.len()).sum()
}

#[test]
fn what_a_primary_that_was_appointed_by_force_lacks_is_listed_and_gone() {
    const WHOLE: u64 = u64::MAX;
    // The log of the new one reaches back to where they part, or begins before or after the end of the old one's.
    for (dies, writes, new_log) in [(true, 30, WHOLE), (false, 230, WHOLE), (true, 60, 1), (false, 500, 1)] {
        let mut cluster = appointed_by_force(WHOLE, dies, writes, new_log);
        let what = format!("{dies} {writes} {new_log}");
        // The primary tells the digest of entry 256 before the other one knows that it holds another state.
        for _ in 0..10 {
            cluster.send_command(NEW, &["SET", "key-2", "new"]);
        }
        assert_eq!(cluster.ask(OLD, &["GET", "key-1"]), bulk("new"), "{what}");
        cluster.run_for(Duration::from_secs(2));
        cluster.converge();
        cluster.assert_no_alarm();
        assert_eq!(listed(&cluster), ALONE, "{what}");
        assert!(cluster.wishes.contains(&Wish::Settled(OLD)), "{what}: {:?}", cluster.wishes);
        cluster.configure(|configuration| configuration.settling.clear());
        cluster.run_for(Duration::from_millis(500));
        assert!(cluster.wishes.contains(&Wish::Admit(OLD)), "{what}: {:?}", cluster.wishes);
        cluster.configure(|configuration| configuration.in_sync = vec![OLD, NEW]);
        cluster.run_for(Duration::from_millis(100));
        for (key, value) in [("key-1", bulk("new")), ("only-old", Reply::Done(Value::Null))] {
            assert_eq!(cluster.ask(OLD, &["GET", key]), value, "{what}");
        }
        // The list outlives the process.
        cluster.restart(OLD);
        cluster.run_for(Duration::from_secs(1));
        assert_eq!(listed(&cluster), ALONE, "{what}");
    }
}

#[test]
fn of_what_a_primary_by_force_lacks_the_number_is_told_that_cannot_be_listed() {
    let mut cluster = appointed_by_force(1, true, 30, u64::MAX);
    cluster.run_for(Duration::from_secs(2));
    cluster.converge();
    let unlisted = cluster.events.iter().find_map(|(_, event)| match event {
        Event::LostUnlisted { entries, .. } => Some(*entries as usize),
        _ => None,
    });
    assert!(unlisted.is_some_and(|unlisted| unlisted > 0), "its log begins later");
    assert_eq!(unlisted.map(|unlisted| unlisted + listed(&cluster)), Some(ALONE));
}

/// It was sent while writes went on, and the primary dies before it has sent what was written meanwhile.
#[test]
fn a_state_without_the_entries_that_belong_to_it_is_led_by_nobody() {
    let mut cluster =
        Cluster::appointed(2, Acknowledgement::Sync, |options| options.snapshot_log_bytes = 1_000_000);
    cluster.kill(NEW);
    cluster.configure(|configuration| configuration.in_sync = vec![OLD]);
    let value = "v".repeat(300_000);
    for number in 0..60 {
        assert_eq!(cluster.ask(OLD, &["SET", &format!("key-{}", number % 20), &value]), ok());
    }
    cluster.restart(NEW);
    while !cluster.events.iter().any(|(_, event)| matches!(event, Event::SnapshotInstalled { .. })) {
        cluster.send_command(OLD, &["SET", "key-1", "later"]);
        cluster.run_for(Duration::from_millis(1));
    }
    cluster.kill(OLD);
    assert_eq!(ask_about(&mut cluster, Admin::Whole { node: NEW }), integer(0));
    let appoint = |cluster: &mut Cluster, node: NodeId| {
        cluster.configure(|configuration| {
            configuration.term += 1;
            configuration.primary = node;
            configuration.in_sync = vec![node];
        });
        cluster.run_for(Duration::from_secs(1));
    };
    appoint(&mut cluster, NEW);
    cluster.restart(OLD);
    cluster.run_for(Duration::from_secs(1));
    assert!(!cluster.events.iter().any(|(_, event)| matches!(event, Event::GivenUp { .. })));
    appoint(&mut cluster, OLD);
    for (key, held) in [("key-1", "later"), ("key-2", &value)] {
        assert_eq!(cluster.ask(OLD, &["GET", key]), bulk(held));
    }
    cluster.converge();
    cluster.assert_no_alarm();
}

/// Whoever would go on with it would make the others throw away all that there is.
#[test]
fn a_copy_that_is_still_empty_is_no_whole_one() {
    let mut cluster = Cluster::appointed(2, Acknowledgement::Sync, |_| {});
    cluster.kill(NEW);
    cluster.configure(|configuration| configuration.in_sync = vec![OLD]);
    assert_eq!(cluster.ask(OLD, &["SET", "key", "value"]), ok());
    cluster.isolate(NEW);
    cluster.add(NEW);
    assert_eq!(ask_about(&mut cluster, Admin::Whole { node: NEW }), integer(0));
    cluster.heal();
    cluster.converge();
    assert_eq!(ask_about(&mut cluster, Admin::Whole { node: NEW }), integer(1));
}

/// A node that was cut off for a moment is not to be taken for dead.
#[test]
fn a_node_says_whom_it_has_heard_of_in_the_last_seconds() {
    let mut cluster = Cluster::appointed(3, Acknowledgement::Sync, |_| {});
    let heard = |cluster: &mut Cluster, after: u64| {
        cluster.run_for(Duration::from_secs(after));
        let Reply::Done(Value::Array(heard)) = ask_about(cluster, Admin::Heard { node: NEW }) else {
            panic!("no list");
        };
        heard
    };
    // Who holds the catalogue is none of these three, and has never said anything.
    assert_eq!(heard(&mut cluster, 4), [1, 2, 3].map(Value::Integer));
    cluster.kill(NodeId(3));
    assert_eq!(heard(&mut cluster, 2), [1, 2, 3].map(Value::Integer));
    assert_eq!(heard(&mut cluster, 2), [1, 2].map(Value::Integer));
}
