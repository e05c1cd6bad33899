//! Multi-node tests of merged keyspaces: the replies that clients get with full disks, failed nodes, wrong
//! clocks and queued requests.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use consort_cluster::contract::options::Options;
use consort_cluster::model::consistency::Consistency;
use consort_cluster::model::replica_set::{
    Conflict, Counters, Leaderless, Level, Quorum, ReplicaSet, ReplicaSetMember,
};
use consort_cluster::model::request::{Call, Reply, RequestId, RequestOptions};
use consort_cluster::{Input, Placement, Version};
use consort_raft::group::{Acknowledgement, Reconfiguration, ReconfigurationRequest};
use consort_resp::Value;
use consort_types::NodeId;

use crate::support::{self, CONTROLLER, GROUP, STEP};

mod absence;
mod clocks;
mod flush;
mod full_nodes;
mod reconfiguration;
mod replica_choice;
mod restore;
mod runs;

/// A cluster with one merged group, for which the test plays the controller.
struct Cluster {
    shards: support::Cluster,
    zones: Vec<u16>,
    replica_set: ReplicaSet,
    epoch: u64,
    version: Version,
    /// Nodes that have reported holding no hints.
    released: BTreeSet<NodeId>,
    /// Nodes that have reported that they accept no writes.
    refusing_writes: BTreeSet<NodeId>,
    /// Nodes that the controller finds silent.
    excludable: BTreeSet<NodeId>,
}

impl Deref for Cluster {
    type Target = support::Cluster;

    fn deref(&self) -> &support::Cluster {
        &self.shards
    }
}

impl DerefMut for Cluster {
    fn deref_mut(&mut self) -> &mut support::Cluster {
        &mut self.shards
    }
}

impl Cluster {
    /// Creates one node per zone entry, numbered from 1. The first nodes hold the replicas.
    fn new(zones: &[u16], replica_set: ReplicaSet) -> Cluster {
        Cluster::with(zones, replica_set, |_| {})
    }

    fn with(zones: &[u16], replica_set: ReplicaSet, adjust: impl Fn(&mut Options)) -> Cluster {
        let founding = Placement::round_robin(&[CONTROLLER], 1, 1);
        let version = founding.version;
        let mut shards = support::Cluster::from_placement(GROUP, Vec::new(), founding, adjust);
        // The clock of a machine that has been up for a while.
        shards.now.time = shards.now.time + Duration::from_secs(3600);
        shards.request_timeout = Duration::from_secs(5);
        (1..=zones.len() as u64).for_each(|number| shards.add(NodeId(number)));
        let mut cluster = Cluster {
            shards,
            zones: zones.into(),
            replica_set,
            epoch: 1,
            version,
            released: BTreeSet::new(),
            refusing_writes: BTreeSet::new(),
            excludable: BTreeSet::new(),
        };
        cluster.place();
        cluster.run_for(Duration::from_secs(2));
        cluster
    }

    fn place(&mut self) {
        self.epoch += 1;
        self.replica_set.version = self.epoch;
        let mut placement = Placement::round_robin(&[CONTROLLER], 1, 1);
        let nodes = self.running();
        (placement.epoch, placement.keyspaces_numbered) = (self.epoch, 1);
        placement.catalogue = vec![CONTROLLER];
        placement.members = nodes.iter().copied().chain([CONTROLLER]).collect();
        (placement.active, placement.version) = (nodes, self.version);
        placement.zones = BTreeMap::from_iter(self.ids().into_iter().zip(self.zones.clone())).into();
        placement.replica_sets.insert(GROUP, self.replica_set.clone());
        self.announce(placement);
    }

    /// Advances time, and answers the requests to the controller after every step.
    fn run_for(&mut self, duration: Duration) {
        let until = self.now.time + duration;
        while self.now.time < until {
            self.shards.run_for(STEP);
            std::mem::take(&mut self.reconfigurations).into_iter().for_each(|request| self.decide(request));
        }
    }

    fn decide(&mut self, ReconfigurationRequest { from, reconfiguration, .. }: ReconfigurationRequest) {
        let before = self.replica_set.clone();
        match reconfiguration {
            Reconfiguration::Claim(claim) => self.replica_set.claim(from, claim),
            Reconfiguration::Join => self.replica_set.join(from),
            Reconfiguration::Release { .. } => drop(self.released.insert(from)),
            Reconfiguration::Exclude(node) if node == from => drop(self.refusing_writes.insert(node)),
            Reconfiguration::Exclude(node)
                if self.refusing_writes.contains(&node) || self.excludable.contains(&node) =>
            {
                self.replica_set.exclude(node)
            }
            // Such a node is cut off from the controller too.
            Reconfiguration::Reactivate if self.excludable.contains(&from) => {}
            Reconfiguration::Reactivate => self.replica_set.reactivate(from),
            Reconfiguration::Leave => drop(self.replica_set.members.remove(&from)),
            Reconfiguration::ConfirmQuorums if !self.replica_set.awaits_hints() => self.replica_set.settle(),
            _ => {}
        }
        if self.replica_set != before {
            self.place();
        }
    }

    /// Starts a node, after cutting its power if it is running.
    fn start(&mut self, node: NodeId) {
        self.power_off(node);
        self.power_on(node);
        self.place();
    }

    fn cut_off(&mut self, nodes: &[NodeId]) {
        nodes.iter().for_each(|node| self.isolate(*node));
    }

    fn submit(&mut self, node: NodeId, connection: u64, call: Call) -> RequestId {
        self.submit_with(node, connection, call, RequestOptions::default())
    }

    fn submit_with(
        &mut self,
        node: NodeId,
        connection: u64,
        call: Call,
        options: RequestOptions,
    ) -> RequestId {
        let ordered = options.consistency != Some(Consistency::Eventual);
        self.send_on(node, connection, call, options, ordered)
    }

    fn assert_everywhere(&mut self, command_line: &str, answer: &str) {
        for node in [ONE, TWO, THREE] {
            assert_eq!(self.execute(node, command_line, 50), answer, "{command_line} at {node:?}");
        }
    }

    /// The number of keys on the node, including expired ones.
    fn keys(&self, node: NodeId) -> usize {
        self.shard(node).causal(GROUP).expect("node has a replica").table().len()
    }

    /// Submits a command and returns the reply received within `within_ms`.
    fn execute(&mut self, node: NodeId, command_line: &str, within_ms: u64) -> String {
        let id = self.submit(node, 1, call(command_line));
        self.run_for(Duration::from_millis(within_ms));
        self.reply(id)
    }

    fn reply(&self, id: RequestId) -> String {
        match self.replies.get(&id) {
            Some(Reply::Done(Value::Bulk(bytes))) => String::from_utf8_lossy(bytes).into_owned(),
            Some(Reply::Done(Value::Simple(text))) => text.clone().into_owned(),
            Some(Reply::Done(Value::Integer(number))) => number.to_string(),
            Some(Reply::Done(value)) => format!("{value:?}"),
            Some(Reply::Refused(refusal)) => refusal.to_string(),
            Some(Reply::Unknown(text)) => format!("UNKNOWN {text}"),
            None => "nothing".into(),
        }
    }
}

fn call(command_line: &str) -> Call {
    support::command(&Vec::from_iter(command_line.split(' ')), None)
}

fn transaction(command_line: &str) -> Call {
    support::transaction(&[&Vec::from_iter(command_line.split(' '))], Vec::new())
}

const ONE: NodeId = NodeId(1);
const TWO: NodeId = NodeId(2);
const THREE: NodeId = NodeId(3);
const FOUR: NodeId = NodeId(4);

fn bulk(text: &str) -> Value {
    Value::Bulk(Bytes::copy_from_slice(text.as_bytes()))
}

fn multi_primary() -> ReplicaSet {
    ReplicaSet::founding(&[ONE, TWO, THREE], Counters::Sum)
}

/// A `leaderless` set with N = 3 and R = W = 2.
fn leaderless(sloppy: bool) -> ReplicaSet {
    let (read, write) = (Level::Quorum, Level::Quorum);
    let options = Leaderless { replicas: 3, read, write, conflict: Conflict::Lww, sloppy, groups: 0 };
    ReplicaSet::founding_leaderless(&[ONE, TWO, THREE], (0, consort_data::slot::SLOTS - 1), options)
}

#[test]
fn full_disk_serves_reads_and_refuses_writes_at_once() {
    let mut cluster = Cluster::new(&[0; 4], leaderless(false));
    assert_eq!(cluster.execute(ONE, "SET k old", 50), "OK");
    cluster.set_disk_full(ONE, true);
    assert_eq!(cluster.execute(TWO, "SET k new", 50), "OK");
    assert_eq!(cluster.execute(ONE, "GET k", 100), "new", "other replicas have it");
    let script = "EVAL_RO return(redis.call('GET',KEYS[1])) 1 k";
    assert_eq!(cluster.execute(ONE, script, 100), "new", "a read-only script works too");
    assert!(cluster.execute(ONE, "SET k newer", 5).starts_with("DISKFULL"));
}

#[test]
fn full_disks_with_concurrent_writes_serve_current_values() {
    // With the smaller size, the missing mutations are compacted.
    for log_bytes in [1 << 20, 1 << 10] {
        let mut replica_set = leaderless(false);
        let options = replica_set.leaderless.as_mut().expect("it is leaderless");
        (options.read, options.write) = (Level::All, Level::Count(1));
        let mut cluster =
            Cluster::with(&[0; 3], replica_set, |options| options.snapshot_log_bytes = log_bytes);
        cluster.place();
        for key in ["same", "k1", "k2", "k3", "gone"] {
            assert_eq!(cluster.execute(ONE, &format!("SET {key} old"), 50), "OK");
        }
        cluster.cut_off(&[ONE, TWO, THREE]);
        let quorum = Some(Quorum { read: Some(Level::Count(1)), write: None });
        let writes = [(ONE, "SET k1 new"), (TWO, "SET k2 new"), (THREE, "SET k3 new"), (THREE, "DEL gone")];
        for (node, write) in writes.into_iter().chain([ONE, TWO, THREE].map(|node| (node, "INCR all"))) {
            cluster.submit_with(node, 1, call(write), RequestOptions { quorum, ..Default::default() });
            cluster.run_for(STEP * 5);
        }
        [ONE, TWO, THREE].into_iter().for_each(|node| cluster.set_disk_full(node, true));
        cluster.cut.clear();
        cluster.run_for(Duration::from_secs(1));
        for node in [ONE, TWO, THREE] {
            assert_eq!(cluster.execute(node, "GET same", 200), "old");
            assert_eq!(cluster.execute(node, "EXISTS gone", 200), "0");
            (1..=3).for_each(|key| assert_eq!(cluster.execute(node, &format!("GET k{key}"), 200), "new"));
        }
        assert_eq!(cluster.execute(ONE, "GET all", 200), "nothing", "no replica has all increments");
        [ONE, TWO, THREE].into_iter().for_each(|node| cluster.set_disk_full(node, false));
        cluster.run_for(Duration::from_secs(6));
        cluster.assert_everywhere("GET all", "3");
    }
}

/// Its heartbeats keep arriving, so without exclusion the others would retain its missing mutations
/// indefinitely.
#[test]
fn retention_is_bounded_for_a_replica_with_a_full_disk() {
    let small = |options: &mut Options| options.snapshot_log_bytes = 64 << 10;
    let mut cluster = Cluster::with(&[0; 3], multi_primary(), small);
    cluster.set_disk_full(THREE, true);
    let name = "x".repeat(1000);
    for key in 0..500 {
        assert_eq!(cluster.execute(ONE, &format!("SET {name}{key} v"), 5), "OK");
        assert_eq!(cluster.execute(TWO, &format!("DEL {name}{key}"), 5), "1");
    }
    assert_eq!(cluster.execute(TWO, "SET k v", 5), "OK");
    cluster.run_for(Duration::from_secs(15));
    let retained = |node| cluster.shard(node).causal(GROUP).expect("node has a replica").retained_bytes();
    assert!([ONE, TWO].map(retained).iter().all(|bytes| *bytes < 10_000), "{:?}", [ONE, TWO].map(retained));
    assert!(cluster.replica_set.members[&THREE].excluded);
    cluster.set_disk_full(THREE, false);
    cluster.run_for(Duration::from_secs(10));
    cluster.assert_everywhere("GET k", "v");
    assert!(!cluster.replica_set.members[&THREE].excluded, "it is active again");
}

#[test]
fn full_disk_serves_read_only_transactions() {
    let mut cluster = Cluster::new(&[0; 3], multi_primary());
    assert_eq!(cluster.execute(ONE, "SET k v", 50), "OK");
    cluster.set_disk_full(ONE, true);
    // The acknowledgement level is ignored when nothing is written.
    let demand = Acknowledgement::SemiSync(7);
    for (command_line, answer) in
        [("GET k", format!("{:?}", Value::Array(vec![bulk("v")]))), ("DEL k", "DISKFULL".into())]
    {
        let options = RequestOptions { ack_level: Some(demand), ..RequestOptions::default() };
        let submitted = cluster.submit_with(ONE, 1, transaction(command_line), options);
        cluster.run_for(STEP * 50);
        let reply = cluster.reply(submitted);
        assert!(reply.starts_with(&answer), "{command_line}: {reply}");
    }
}

/// A flush lists every key that it deletes.
#[test]
fn large_flush_is_split_into_several_mutations() {
    let mut cluster = Cluster::with(&[0; 3], multi_primary(), |options| options.max_payload_bytes = 1000);
    for key in 0..200 {
        assert_eq!(cluster.execute(ONE, &format!("SET key{key} v"), 5), "OK");
    }
    assert!(cluster.execute(ONE, &format!("SET k {}", "x".repeat(1000)), 5).contains("but the limit is"));
    assert_eq!(cluster.execute(TWO, "FLUSHALL", 50), "OK");
    cluster.assert_everywhere("DBSIZE", "0");
}

/// Otherwise a session would not read its own writes.
#[test]
fn requests_queue_behind_a_write_waiting_for_escrow() {
    let mut cluster = Cluster::new(&[0; 2], ReplicaSet::founding(&[ONE, TWO], Counters::Bounded));
    assert_eq!(cluster.execute(ONE, "INCRBY a 100", 50), "100");
    let pipeline = ["DECRBY a 30", "GET a", "INCRBY a 1", "GET a"];
    let submitted = pipeline.map(|command_line| cluster.submit(TWO, 1, call(command_line)));
    let other = cluster.submit(TWO, 2, call("GET a"));
    cluster.run_for(STEP * 2);
    assert_eq!(cluster.reply(other), "100", "another connection does not wait");
    cluster.run_for(Duration::from_secs(1));
    assert_eq!(submitted.map(|id| cluster.reply(id)), ["70", "70", "71", "71"]);

    // Queued requests resume when the write is refused.
    cluster.cut_off(&[ONE]);
    let submitted = ["DECRBY a 60", "GET a"].map(|command_line| cluster.submit(TWO, 1, call(command_line)));
    cluster.run_for(Duration::from_secs(3));
    let [refused, read] = submitted.map(|id| cluster.reply(id));
    assert!(refused.starts_with("NORIGHTS"), "{refused}");
    assert_eq!(read, "71");
}

#[test]
fn waiting_request_does_not_block_other_connections() {
    let mut cluster = Cluster::new(&[0, 1, 2, 1], leaderless(false));
    assert_eq!(cluster.execute(FOUR, "SET k v", 50), "OK");
    cluster.cut_off(&[THREE]);
    let quorum = Quorum { read: Some(Level::All), write: None };
    let options = RequestOptions { quorum: Some(quorum), ..RequestOptions::default() };
    let waiting = cluster.submit_with(FOUR, 1, call("GET k"), options);
    cluster.run_for(STEP * 5);
    let other = cluster.submit(FOUR, 2, call("GET k"));
    cluster.run_for(STEP * 50);
    assert_eq!((cluster.reply(other), cluster.reply(waiting)), ("v".into(), "nothing".into()));
}

#[test]
fn node_without_a_replica_forwards_within_its_zone() {
    let mut cluster = Cluster::new(&[0, 1, 2, 1], leaderless(false));
    cluster.cut.extend([(ONE, TWO), (TWO, ONE), (ONE, THREE), (THREE, ONE)]);
    cluster.run_for(Duration::from_secs(2));
    assert_eq!(cluster.execute(FOUR, "SET k v", 50), "OK", "the first replica could reach no other");
}

#[test]
fn in_flight_requests_of_a_connection_go_to_one_replica() {
    let mut cluster = Cluster::new(&[0; 4], multi_primary());
    let submitted: Vec<RequestId> = (0..30).map(|_| cluster.submit(FOUR, 1, call("INCR a"))).collect();
    cluster.run_for(Duration::from_millis(200));
    let replies: Vec<String> = submitted.into_iter().map(|id| cluster.reply(id)).collect();
    assert_eq!(replies, (1..=30).map(|number| number.to_string()).collect::<Vec<_>>());
}

/// The write existed only on a replica that is gone for good, so no replica will ever have it.
#[test]
fn session_does_not_wait_for_a_write_lost_with_its_disk() {
    let mut cluster = Cluster::new(&[0; 3], multi_primary());
    assert_eq!(cluster.execute(TWO, "SET k old", 50), "OK");
    cluster.cut_off(&[ONE]);
    let options = RequestOptions { wants_position: true, ..RequestOptions::default() };
    let written = cluster.submit_with(ONE, 1, call("SET k new"), options);
    cluster.run_for(STEP * 50);
    let seen = cluster.positions[&written].clone();
    let read = |cluster: &mut Cluster| {
        let options = RequestOptions { position: Some(seen.clone()), ..RequestOptions::default() };
        let read = cluster.submit_with(TWO, 2, call("GET k"), options);
        cluster.run_for(Duration::from_secs(3));
        cluster.reply(read)
    };
    assert_eq!(read(&mut cluster), "nothing", "the writer may come back");

    cluster.cut_off(&[THREE]);
    cluster.run_for(Duration::from_secs(3));
    cluster.power_off(ONE);
    cluster.replica_set.members.remove(&ONE);
    cluster.place();
    assert_eq!(read(&mut cluster), "nothing", "the third replica may have it");
    cluster.cut.clear();
    assert_eq!(read(&mut cluster), "old");
}

/// The fallback node can no longer be sent the earlier mutations, so it cannot store the later ones.
#[test]
fn write_is_refused_if_the_fallback_cannot_store_it() {
    let small = |options: &mut Options| options.snapshot_log_bytes = 1 << 20;
    let mut cluster = Cluster::with(&[0; 4], leaderless(true), small);
    cluster.cut_off(&[THREE]);
    let value = "x".repeat(100_000);
    for _ in 0..18 {
        assert_eq!(cluster.execute(ONE, &format!("SET b {value}"), 10), "OK");
    }
    cluster.cut_off(&[TWO]);
    cluster.run_for(Duration::from_secs(3));
    assert!(cluster.execute(ONE, "SET k v", 5).starts_with("NOQUORUM"));
    assert_eq!(cluster.execute(ONE, "STRLEN b", 50), "100000", "reads still work");
}

#[test]
fn brief_clock_jump_delays_nothing() {
    let mut cluster = Cluster::new(&[0; 3], multi_primary());
    cluster.ahead_ms.insert(ONE, 3_600_000);
    assert_eq!(cluster.execute(ONE, "SET k v", 50), "OK");
    cluster.ahead_ms.clear();
    assert_eq!(cluster.execute(TWO, "GET k", 50), "v");
    // A slow clock does not hold back mutations from its replica either.
    cluster.ahead_ms.insert(TWO, -3_600_000);
    assert_eq!(cluster.execute(THREE, "SET k w", 50), "OK");
    assert_eq!(cluster.execute(TWO, "GET k", 50), "w");
}

#[test]
fn restarted_replica_writes_with_the_median_clock() {
    let mut cluster = Cluster::new(&[0; 3], multi_primary());
    assert_eq!(cluster.execute(ONE, "SET k old", 50), "OK");
    cluster.power_off(ONE);
    cluster.ahead_ms.insert(ONE, 7_200_000);
    cluster.start(ONE);
    for number in 0..50 {
        cluster.submit(ONE, 1, call(&format!("SET k {number}")));
        cluster.run_for(STEP);
    }
    cluster.run_for(Duration::from_secs(2));
    cluster.assert_everywhere("GET k", "49");
    assert_eq!(cluster.shard(TWO).clock_status().timestamps_ahead_ms, 0);
}

/// The same wait as for the catalogue.
#[test]
fn isolated_restarted_replica_serves_after_ten_seconds() {
    let mut cluster = Cluster::new(&[0; 3], multi_primary());
    assert_eq!(cluster.execute(ONE, "SET k old", 50), "OK");
    cluster.power_off(ONE);
    cluster.start(ONE);
    cluster.cut_off(&[ONE]);
    cluster.run_for(Duration::from_secs(9));
    assert_eq!(cluster.execute(ONE, "SET k v", 50), "nothing");
    cluster.run_for(Duration::from_secs(1));
    assert_eq!(cluster.execute(ONE, "SET k w", 200), "OK");
}

/// A slow clock does not hold back mutations that have been compacted into a delta either.
#[test]
fn replica_with_a_slow_clock_catches_up() {
    let small = |options: &mut Options| options.snapshot_log_bytes = 64 << 10;
    let mut cluster = Cluster::with(&[0; 3], multi_primary(), small);
    cluster.cut_off(&[TWO]);
    cluster.ahead_ms.insert(TWO, -3_600_000);
    let value = "x".repeat(1000);
    for key in 0..30 {
        assert_eq!(cluster.execute(ONE, &format!("SET {key} {value}"), 10), "OK");
    }
    cluster.run_for(Duration::from_secs(3));
    cluster.cut.clear();
    cluster.run_for(Duration::from_secs(10));
    assert_eq!(cluster.execute(TWO, "STRLEN 0", 50), "1000");
}

/// The replica set the expiry times and does not yet know that others have changed them.
#[test]
fn restarted_replica_does_not_expire_keys_extended_elsewhere() {
    let mut cluster = Cluster::new(&[0; 3], multi_primary());
    for write in ["SET a v EX 9", "SET b v EX 9", "SET c v EX 9"] {
        assert_eq!(cluster.execute(ONE, write, 50), "OK");
    }
    cluster.power_off(ONE);
    assert_eq!(cluster.execute(TWO, "EXPIRE a 1000", 50), "1");
    assert_eq!(cluster.execute(TWO, "PERSIST b", 50), "1");
    cluster.run_for(Duration::from_secs(10));
    cluster.start(ONE);
    cluster.run_for(Duration::from_secs(5));
    cluster.assert_everywhere(
        "MGET a b c",
        &format!("{:?}", Value::Array(vec![bulk("v"), bulk("v"), Value::Null])),
    );
    assert_eq!(cluster.keys(THREE), 2, "the expired key is removed");
}

#[test]
fn wrong_clock_neither_expires_nor_hides_keys() {
    let mut cluster = Cluster::new(&[0; 3], multi_primary());
    assert_eq!(cluster.execute(ONE, "SET a v EX 100", 50), "OK");
    cluster.ahead_ms.insert(ONE, 3_600_000);
    assert_eq!(cluster.execute(TWO, "SET b v EX 100", 50), "OK");
    assert_eq!(cluster.execute(ONE, "SET c v EX 100", 50), "OK");
    cluster.run_for(Duration::from_secs(20));
    cluster.assert_everywhere("EXISTS a b c", "3");
    // The same holds after a restart, before it has sampled any other clock.
    cluster.power_off(ONE);
    cluster.start(ONE);
    cluster.run_for(Duration::from_secs(20));
    cluster.assert_everywhere("EXISTS a b c", "3");
    cluster.ahead_ms.clear();
    assert_eq!(cluster.execute(TWO, "SET d v EX 100", 50), "OK");
    cluster.run_for(Duration::from_secs(20));
    cluster.assert_everywhere("EXISTS a b c d", "4");
    cluster.run_for(Duration::from_secs(110));
    cluster.assert_everywhere("EXISTS a b c d", "0");
    assert_eq!(cluster.keys(ONE), 0);
}

/// This holds even if the clock of the replica that recreated the key is behind, or its own is ahead.
#[test]
fn partitioned_replica_does_not_remove_writes_made_after_expiry() {
    for (node, ahead_ms) in [(ONE, -3_000), (THREE, 10_000)] {
        // With only two clocks the earlier one would be used.
        let mut cluster = Cluster::new(&[0; 4], multi_primary());
        cluster.ahead_ms.insert(node, ahead_ms);
        for write in ["HSET k a 1", "EXPIRE k 4"] {
            assert_eq!(cluster.execute(ONE, write, 50), "1");
        }
        cluster.cut_off(&[THREE]);
        assert_eq!(cluster.execute(THREE, "HSET k b 2", 50), "1", "the expiry time is kept");
        cluster.run_for(Duration::from_secs(6));
        assert_eq!(cluster.keys(ONE), 0, "the key was removed");
        assert_eq!(cluster.execute(ONE, "HSET k c 3", 50), "1");
        cluster.cut.clear();
        cluster.run_for(Duration::from_secs(5));
        cluster.assert_everywhere("HGET k c", "3");
    }
}

/// Neither in the background nor on a client's command.
#[test]
fn partitioned_replica_does_not_expire_keys_extended_elsewhere() {
    let mut cluster = Cluster::new(&[0; 3], multi_primary());
    for write in ["SET a v EX 10", "SET b v"] {
        assert_eq!(cluster.execute(ONE, write, 50), "OK");
    }
    cluster.cut_off(&[ONE]);
    cluster.run_for(Duration::from_secs(3));
    assert_eq!(cluster.execute(ONE, "EXPIRE b 1", 50), "1");
    assert_eq!(cluster.execute(TWO, "EXPIRE b 1000", 50), "1");
    assert_eq!(cluster.execute(TWO, "PERSIST a", 50), "1");
    cluster.run_for(Duration::from_secs(10));
    assert_eq!(cluster.keys(ONE), 2, "expired but not yet removed");
    for write in ["DEL a", "EXPIRE a 60", "DEL b"] {
        assert_eq!(cluster.execute(ONE, write, 50), "0", "expired on this replica");
    }
    let submitted = cluster.submit(ONE, 1, transaction("GET a"));
    cluster.run_for(STEP * 50);
    assert_eq!(cluster.reply(submitted), format!("{:?}", Value::Array(vec![Value::Null])));
    cluster.cut.clear();
    cluster.run_for(Duration::from_secs(5));
    cluster.assert_everywhere("EXISTS a b", "2");
}

/// No other replica can extend such keys. If they were kept, a long-isolated replica would grow without
/// bound.
#[test]
fn partitioned_replica_expires_unreplicated_keys_behind_waiting_ones() {
    let mut cluster = Cluster::new(&[0; 3], multi_primary());
    let set = |cluster: &mut Cluster, name: &str, count: usize, seconds: u64| {
        for key in 0..count {
            cluster.submit(ONE, 1, call(&format!("SET {name}{key} v EX {seconds}")));
        }
    };
    assert_eq!(cluster.execute(ONE, "SET k v EX 9", 50), "OK");
    set(&mut cluster, "known", 1000, 4);
    cluster.run_for(Duration::from_secs(1));
    cluster.cut_off(&[ONE]);
    cluster.run_for(Duration::from_secs(5));
    assert_eq!(cluster.keys(ONE), 1001, "expired but not yet removed");
    // The first writes may still be sent, in case the link is broken in one direction only.
    set(&mut cluster, "sent", 10_000, 1);
    set(&mut cluster, "own", 2000, 1);
    // The new value is unreplicated, but derives from one that other replicas have.
    assert_eq!(cluster.execute(ONE, "APPEND k w", 50), "2");
    assert_eq!(cluster.execute(TWO, "PERSIST k", 50), "1");
    cluster.run_for(Duration::from_secs(8));
    assert_eq!(cluster.keys(ONE), 1001 + 625, "only the keys that were really sent are kept");
    cluster.cut.clear();
    cluster.run_for(Duration::from_secs(10));
    cluster.assert_everywhere("GET k", "vw");
    assert_eq!([ONE, TWO, THREE].map(|node| cluster.keys(node)), [1; 3]);
}

/// Its hints may have been acknowledged, and strict quorum reads would miss them.
#[test]
fn fallback_reports_when_it_holds_no_more_hints() {
    let mut cluster = Cluster::new(&[0; 4], leaderless(true));
    cluster.cut_off(&[TWO, THREE]);
    cluster.run_for(Duration::from_secs(2));
    assert_eq!(cluster.execute(ONE, "SET k v", 50), "OK");
    assert!(cluster.released.is_empty(), "no release was requested");
    let options = cluster.replica_set.leaderless.expect("keyspace is leaderless");
    cluster.replica_set.alter(Leaderless { sloppy: false, ..options });
    cluster.place();
    cluster.run_for(Duration::from_secs(2));
    assert_eq!(cluster.released, BTreeSet::from([ONE, TWO, THREE]));
    cluster.cut.clear();
    cluster.run_for(Duration::from_secs(5));
    assert!(cluster.released.contains(&FOUR));
}

/// Empty replicas may make up half or more of the members.
#[test]
fn empty_replicas_do_not_admit_one_another() {
    let mut cluster = Cluster::new(&[0; 6], leaderless(false));
    assert_eq!(cluster.execute(ONE, "SET k v", 50), "OK");
    let new = [FOUR, NodeId(5), NodeId(6)];
    cluster.replica_set.members.remove(&THREE);
    cluster.replica_set.members.extend(new.map(|node| (node, ReplicaSetMember::default())));
    for old in [ONE, TWO] {
        cluster.cut.extend(new.iter().flat_map(|node| [(old, *node), (*node, old)]));
    }
    cluster.place();
    cluster.run_for(Duration::from_secs(2));
    assert_eq!(cluster.replica_set.counted().collect::<Vec<_>>(), [ONE, TWO]);
}

#[test]
fn a_stopping_node_replicates_its_last_writes_and_passes_new_ones_on() {
    let mut cluster = Cluster::new(&[0; 3], multi_primary());
    cluster.cut.extend([(ONE, TWO), (ONE, THREE)]);
    assert_eq!(cluster.execute(ONE, "SET k last", 5), "OK");
    let now = cluster.now;
    cluster.shard_mut(ONE).hand_over(now);
    assert!(!cluster.shard(ONE).leads_none(), "no other replica has the write");
    cluster.cut.clear();
    cluster.run_for(Duration::from_secs(1));
    assert!(cluster.shard(ONE).leads_none());
    assert_eq!(cluster.execute(TWO, "GET k", 5), "last");
    assert_eq!(cluster.execute(ONE, "SET k later", 50), "OK");
    assert_eq!(cluster.shard(ONE).causal(GROUP).expect("node has a replica").own_writes(), (1, 1));
}

/// A write may be on one other replica only.
#[test]
fn new_replica_joins_only_after_catching_up_with_all_others() {
    let mut cluster = Cluster::new(&[0; 4], multi_primary());
    cluster.cut.extend([(ONE, TWO), (ONE, THREE), (ONE, FOUR)]);
    assert_eq!(cluster.execute(ONE, "SET k v", 5), "OK");
    cluster.replica_set.set_wanted(&[ONE, TWO, THREE, FOUR]);
    cluster.place();
    cluster.run_for(Duration::from_secs(5));
    assert!(cluster.replica_set.members[&FOUR].origin != 0 && !cluster.replica_set.members[&FOUR].joined);
    cluster.cut.clear();
    cluster.run_for(Duration::from_secs(5));
    assert!(cluster.replica_set.members[&FOUR].joined);
    assert_eq!(cluster.keys(FOUR), 1);
}

#[test]
fn status_of_an_idle_group_is_reported_once() {
    let mut cluster = Cluster::new(&[0; 3], multi_primary());
    for keys in 1..=2 {
        assert_eq!(cluster.execute(TWO, &format!("SET k{keys} v"), 50), "OK");
        let shard = cluster.shard_mut(ONE);
        let mut reported = || {
            shard
                .changed_status()
                .iter()
                .filter(|status| status.merged().is_some())
                .map(|status| status.keys)
                .collect::<Vec<_>>()
        };
        assert_eq!([reported(), reported()], [vec![keys], vec![]]);
    }
}

/// It would count its own copy twice.
#[test]
fn replica_that_is_listed_under_a_new_id_is_not_its_own_peer() {
    for (planted, peers) in [(None, 2), (Some(consort_causal::Bug::CountsItself), 3)] {
        let replica_set = ReplicaSet::founding(&[1, 2, 3].map(NodeId), Counters::Sum);
        let mut cluster = Cluster::with(&[0; 3], replica_set, |options| options.planted = planted);
        cluster.replica_set.last_origin += 1;
        let member = cluster.replica_set.members.get_mut(&NodeId(1)).unwrap();
        (member.origin, member.claim) = (cluster.replica_set.last_origin, 0);
        cluster.place();
        cluster.step_node(NodeId(1));
        assert_eq!(cluster.shard(NodeId(1)).status()[0].replica_lag.len(), peers, "{planted:?}");
    }
}
