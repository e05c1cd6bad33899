//! What is told of changed keys.

use std::time::Duration;

use consort_data::events::Wanted;
use consort_raft::group::Acknowledgement;
use consort_replication::contract::event::Event;

use crate::support::{Cluster, ok};
use crate::{NEW, OLD};

/// All that any node has told so far, as `name key`.
fn told(cluster: &Cluster) -> Vec<String> {
    let told = cluster.events.iter().filter_map(|(_, event)| match event {
        Event::Happened(happened) => Some(happened),
        _ => None,
    });
    told.flatten().map(|of| format!("{} {}", of.name, String::from_utf8_lossy(&of.key))).collect()
}

fn tell(cluster: &Cluster) {
    cluster.options.telling.set_wanted(Wanted::parse("KEA").expect("letters"));
}

#[test]
fn a_change_is_told_once_whoever_asked_for_it() {
    let mut cluster = Cluster::new(3);
    assert_eq!(cluster.ask(OLD, &["SET", "untold", "x"]), ok());
    tell(&cluster);
    for node in cluster.ids() {
        assert_eq!(cluster.ask(node, &["SET", &format!("k{}", node.0), "x", "PX", "500"]), ok());
    }
    cluster.run_for(Duration::from_secs(1));
    let mut told = told(&cluster);
    told.sort();
    let expected = ["expire", "expired", "set"].map(|name| [1, 2, 3].map(|node| format!("{name} k{node}")));
    assert_eq!(told, expected.concat());
}

#[test]
fn what_a_leader_proposed_that_was_cut_off_is_not_told() {
    let mut cluster = Cluster::new(3);
    let old = cluster.leader();
    assert_eq!(cluster.ask(old, &["SET", "k", "x"]), ok());
    tell(&cluster);
    cluster.isolate(old);
    cluster.send_command(old, &["SET", "lost", "x"]);
    cluster.run_for(Duration::from_millis(1_500));
    let new = cluster.leader();
    assert_eq!(cluster.ask(new, &["SET", "k", "y"]), ok());
    cluster.heal();
    cluster.run_for(Duration::from_secs(2));
    cluster.converge();
    assert_eq!(told(&cluster), ["set k"]);
}

/// It had acknowledged it, since its keyspace asks for no more than that.
#[test]
fn what_a_failover_takes_back_is_not_told() {
    let mut cluster = Cluster::appointed(2, Acknowledgement::Async, |_| {});
    tell(&cluster);
    assert_eq!(cluster.ask(OLD, &["SET", "k", "x"]), ok());
    cluster.run_for(Duration::from_millis(100));
    cluster.isolate(OLD);
    assert_eq!(cluster.ask(OLD, &["SET", "lost", "x"]), ok());
    cluster.configure(|configuration| {
        configuration.term += 1;
        configuration.primary = NEW;
        configuration.in_sync = vec![NEW];
    });
    assert_eq!(cluster.ask(NEW, &["SET", "k", "y"]), ok());
    cluster.heal();
    cluster.tell_placement();
    cluster.run_for(Duration::from_secs(2));
    assert_eq!(told(&cluster), ["set k", "set k"]);
}
