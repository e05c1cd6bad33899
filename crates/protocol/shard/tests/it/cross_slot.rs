//! Cross-slot requests wait until the catalogue has either recorded one or decided on a split.

use std::time::Duration;

use consort_cluster::Reply;
use consort_cluster::model::cross_slot::CrossSlotPolicy;

use crate::support::{Cluster, bulk, command, integer, ok};

const SCRIPT: &str = "return redis.call('incr', ARGV[1])";

fn undecided() -> Cluster {
    let mut cluster = Cluster::new(3);
    cluster.leader();
    cluster.set_cross_slot_policy(CrossSlotPolicy::Undecided);
    cluster
}

fn is_refused(reply: &Reply, prefix: &str) -> bool {
    matches!(reply, Reply::Refused(text) if text.to_string().starts_with(prefix))
}

#[test]
fn first_use_delays_only_its_own_connection_and_keeps_its_order() {
    for first in [&["MSETNX", "a", "1", "b", "1"][..], &["EVAL", SCRIPT, "1", "a", "b"]] {
        for via in [Cluster::leader, Cluster::follower] {
            let mut cluster = undecided();
            let node = via(&mut cluster);
            let pipeline = [first, &["INCR", "b"], &["GET", "b"]];
            let sent = pipeline.map(|words| cluster.send(node, command(words, None), true));
            assert_eq!(cluster.execute(node, &["MSET", "{t}a", "1", "{t}b", "1"]), ok());
            cluster.run_for(Duration::from_millis(500));
            assert_eq!(sent.map(|id| cluster.reply(id)), [None; 3]);
            cluster.set_cross_slot_policy(CrossSlotPolicy::Allowed(Default::default()));
            assert_eq!(sent.map(|id| cluster.wait(id)), [integer(1), integer(2), bulk("2")], "{first:?}");
        }
    }
}

#[test]
fn first_use_has_no_effect_if_the_split_comes_first() {
    let mut cluster = undecided();
    let node = cluster.follower();
    let requests =
        [&["SUNION", "a", "b"][..], &["EVAL", SCRIPT, "1", "a", "b"], &["MSET", "c", "1", "d", "1"]];
    let [read, script, mset] = requests.map(|words| cluster.send_command(node, words));
    cluster.run_for(Duration::from_millis(100));
    cluster.set_cross_slot_policy(CrossSlotPolicy::Refused);
    assert!(is_refused(&cluster.wait(read), "CROSSSLOT") && is_refused(&cluster.wait(script), "CROSSSLOT"));
    assert_eq!(cluster.wait(mset), ok(), "it works after the split too");
    assert_eq!(cluster.execute(node, &["EXISTS", "b"]), integer(0));
}

#[test]
fn first_use_is_refused_if_the_catalogue_never_answers() {
    let mut cluster = undecided();
    let leader = cluster.leader();
    assert!(is_refused(&cluster.execute(leader, &["MSETNX", "a", "1", "b", "1"]), "TIMEOUT"));
    cluster.set_cross_slot_policy(CrossSlotPolicy::Allowed(Default::default()));
    assert_eq!(cluster.execute(leader, &["EXISTS", "a"]), integer(0));
}
