//! Tests of keyspace notifications.

use std::time::Duration;

use consort_cluster::contract::event::Event;
use consort_data::events::NotificationFilter;
use consort_raft::group::Acknowledgement;

use crate::support::{Cluster, ok};
use crate::{NEW, OLD};

/// All notifications emitted so far by any node, as `name key`.
fn notifications(cluster: &Cluster) -> Vec<String> {
    let notifications = cluster.events.iter().filter_map(|(_, event)| match event {
        Event::KeyspaceEvents(events) => Some(events),
        _ => None,
    });
    notifications
        .flatten()
        .map(|event| format!("{} {}", event.name, String::from_utf8_lossy(&event.key)))
        .collect()
}

fn enable_notifications(cluster: &Cluster) {
    cluster.options.notification_filter.set_filter(NotificationFilter::parse("KEA").expect("letters"));
}

#[test]
fn change_is_notified_once_from_any_node() {
    let mut cluster = Cluster::new(3);
    assert_eq!(cluster.execute(OLD, &["SET", "untold", "x"]), ok());
    enable_notifications(&cluster);
    for node in cluster.ids() {
        assert_eq!(cluster.execute(node, &["SET", &format!("k{}", node.0), "x", "PX", "500"]), ok());
    }
    cluster.run_for(Duration::from_secs(1));
    let mut emitted = notifications(&cluster);
    emitted.sort();
    let expected = ["expire", "expired", "set"].map(|name| [1, 2, 3].map(|node| format!("{name} k{node}")));
    assert_eq!(emitted, expected.concat());
}

#[test]
fn uncommitted_write_of_an_isolated_leader_is_not_notified() {
    let mut cluster = Cluster::new(3);
    let old = cluster.leader();
    assert_eq!(cluster.execute(old, &["SET", "k", "x"]), ok());
    enable_notifications(&cluster);
    cluster.isolate(old);
    cluster.send_command(old, &["SET", "lost", "x"]);
    cluster.run_for(Duration::from_millis(1_500));
    let new = cluster.leader();
    assert_eq!(cluster.execute(new, &["SET", "k", "y"]), ok());
    cluster.heal();
    cluster.run_for(Duration::from_secs(2));
    cluster.converge();
    assert_eq!(notifications(&cluster), ["set k"]);
}

/// The write was acknowledged, since the keyspace is asynchronous.
#[test]
fn write_lost_in_a_failover_is_not_notified() {
    let mut cluster = Cluster::primary_replica(2, Acknowledgement::Async, |_| {});
    enable_notifications(&cluster);
    assert_eq!(cluster.execute(OLD, &["SET", "k", "x"]), ok());
    cluster.run_for(Duration::from_millis(100));
    cluster.isolate(OLD);
    assert_eq!(cluster.execute(OLD, &["SET", "lost", "x"]), ok());
    cluster.configure(|configuration| {
        configuration.term += 1;
        configuration.primary = NEW;
        configuration.in_sync = vec![NEW];
    });
    assert_eq!(cluster.execute(NEW, &["SET", "k", "y"]), ok());
    cluster.heal();
    cluster.send_placement();
    cluster.run_for(Duration::from_secs(2));
    assert_eq!(notifications(&cluster), ["set k", "set k"]);
}
