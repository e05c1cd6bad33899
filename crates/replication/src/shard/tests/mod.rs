//! Nodes that talk to one another, some of which hold replicas that all take writes: what clients of theirs are told when a disk is full, a node is
//! gone, or others have asked before them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use consort_core::{Entry, SnapshotWrite, Write};
use consort_data::Command;
use consort_raft::group::{Acknowledgement, Ask, Wish};
use consort_resp::Value;

use super::*;
use crate::model::replica_set::{Conflict, Counters, Leaderless, Level, Primaries, Quorum, Seat};
use crate::model::request::{Call, RequestId};

mod clocks;

const GROUP: PartitionId = PartitionId(1 << 16);
/// Votes on the catalogue: that is the test.
const GOVERNOR: NodeId = NodeId(99);
const STEP: Duration = Duration::from_millis(1);

struct Cluster {
    nodes: BTreeMap<NodeId, (Shard, VecDeque<Input>)>,
    zones: BTreeMap<NodeId, u16>,
    primaries: Primaries,
    now: Now,
    /// How far their wall clocks are ahead.
    ahead_ms: BTreeMap<NodeId, i64>,
    epoch: u64,
    cut: BTreeSet<(NodeId, NodeId)>,
    requests: u64,
    replies: BTreeMap<RequestId, Reply>,
    /// What sessions were told to have seen.
    seen: BTreeMap<RequestId, Seen>,
    /// What a replica has noted, and its log.
    disks: BTreeMap<NodeId, (Option<Bytes>, Vec<Entry>)>,
    incarnations: BTreeMap<NodeId, u64>,
    /// Who has said to hold nothing for members any more.
    released: BTreeSet<NodeId>,
    /// Who has said that it takes nothing.
    taking_nothing: BTreeSet<NodeId>,
}

impl Cluster {
    /// Nodes from 1 on, in these zones; the first ones have the replicas.
    fn new(zones: &[u16], primaries: Primaries) -> Cluster {
        Cluster::with(zones, primaries, |_| {})
    }

    fn with(zones: &[u16], primaries: Primaries, adjust: impl Fn(&mut Options)) -> Cluster {
        // The clock of a machine that has been up for a while.
        let now = Now { time: Time(3_600_000_000_000), wall_ms: 1_700_000_000_000 };
        let ids: Vec<NodeId> = (1..=zones.len() as u64).map(NodeId).collect();
        let shard = |id: NodeId| {
            let placement = Arc::new(Placement::round_robin(&[GOVERNOR], 1, 1));
            let mut options = Options::new(id, id.0, 7);
            adjust(&mut options);
            Shard::new(options, placement, Vec::new(), Vec::new(), now)
        };
        let mut cluster = Cluster {
            nodes: ids.iter().map(|id| (*id, (shard(*id), VecDeque::new()))).collect(),
            zones: ids.iter().copied().zip(zones.iter().copied()).collect(),
            primaries,
            now,
            ahead_ms: BTreeMap::new(),
            epoch: 1,
            cut: BTreeSet::new(),
            requests: 0,
            replies: BTreeMap::new(),
            seen: BTreeMap::new(),
            disks: BTreeMap::new(),
            incarnations: ids.iter().map(|id| (*id, id.0)).collect(),
            released: BTreeSet::new(),
            taking_nothing: BTreeSet::new(),
        };
        cluster.place();
        cluster.run_for(Duration::from_secs(2));
        cluster
    }

    /// All nodes hear who takes part.
    fn place(&mut self) {
        self.epoch += 1;
        self.primaries.version = self.epoch;
        let mut placement = Placement::round_robin(&[GOVERNOR], 1, 1);
        let nodes: Vec<NodeId> = self.nodes.keys().copied().collect();
        (placement.epoch, placement.keyspaces_numbered) = (self.epoch, 1);
        placement.catalogue = vec![GOVERNOR];
        placement.members = nodes.iter().copied().chain([GOVERNOR]).collect();
        placement.active = nodes;
        placement.zones = self.zones.clone();
        placement.primaries.insert(GROUP, self.primaries.clone());
        let placement = Arc::new(placement);
        for (_, inputs) in self.nodes.values_mut() {
            inputs.push_back(Input::Placement(placement.clone()));
        }
    }

    fn run_for(&mut self, duration: Duration) {
        let until = self.now.time + duration;
        while self.now.time < until {
            self.now.time = self.now.time + STEP;
            self.now.wall_ms += 1;
            for node in self.nodes.keys().copied().collect::<Vec<_>>() {
                self.step(node);
            }
        }
    }

    fn step(&mut self, id: NodeId) {
        let wall_ms = self.now.wall_ms.saturating_add_signed(self.ahead_ms.get(&id).copied().unwrap_or(0));
        let (now, mut outputs) = (Now { wall_ms, ..self.now }, Vec::new());
        let Some((shard, inputs)) = self.nodes.get_mut(&id) else { return };
        if shard.wake_at() <= now.time {
            inputs.push_back(Input::Wake);
        }
        if inputs.is_empty() {
            return;
        }
        std::mem::take(inputs).into_iter().for_each(|input| shard.step(now, input, &mut outputs));
        shard.finish(now, &mut outputs);
        for output in outputs {
            match output {
                Output::Send { message: Message::Ask(ask), .. } => self.decide(ask),
                Output::Send { to, message } if !self.cut.contains(&(id, to)) => {
                    if let Some((_, inputs)) = self.nodes.get_mut(&to) {
                        let incarnation = self.incarnations[&id];
                        inputs.push_back(Input::Message { from: id, incarnation, message });
                    }
                }
                Output::Persist(batch) => {
                    let (noted, log) = self.disks.entry(id).or_default();
                    for write in batch.writes {
                        match write {
                            Write::State { partition: GROUP, state } => *noted = Some(state),
                            Write::Append { partition: GROUP, entry } => log.push(entry),
                            _ => {}
                        }
                    }
                    let (_, inputs) = self.nodes.get_mut(&id).expect("it runs");
                    inputs.push_back(Input::Persisted { number: batch.number });
                }
                Output::Snapshot(
                    SnapshotWrite::Chunk { partition, snapshot, sequence, .. }
                    | SnapshotWrite::Finish { partition, snapshot, sequence, .. },
                ) => {
                    let (_, inputs) = self.nodes.get_mut(&id).expect("it runs");
                    inputs.push_back(Input::SnapshotWritten { partition, snapshot, sequence });
                }
                Output::Reply { id, reply, seen } => {
                    self.seen.extend(seen.map(|(_, seen)| (id, seen)));
                    assert!(self.replies.insert(id, reply).is_none(), "answered twice");
                }
                _ => {}
            }
        }
    }

    fn decide(&mut self, Ask { from, wish, .. }: Ask) {
        let before = self.primaries.clone();
        match wish {
            Wish::Claim(claim) => self.primaries.claim(from, claim),
            Wish::Join => self.primaries.join(from),
            Wish::Release { .. } => drop(self.released.insert(from)),
            Wish::Eject(node) if node == from => drop(self.taking_nothing.insert(node)),
            Wish::Eject(node) if self.taking_nothing.contains(&node) => self.primaries.eject(node),
            Wish::Return => self.primaries.take_back(from),
            _ => {}
        }
        if self.primaries != before {
            self.place();
        }
    }

    fn kill(&mut self, node: NodeId) {
        self.nodes.remove(&node);
    }

    /// With what is on its disk.
    fn start(&mut self, node: NodeId) {
        let incarnation = self.incarnations[&node] + 100;
        self.incarnations.insert(node, incarnation);
        let (state, entries) = self.disks.get(&node).cloned().unwrap_or_default();
        let found = Recovered { state, entries: entries.into_iter().collect(), ..Recovered::nothing(GROUP) };
        let placement = Arc::new(Placement::round_robin(&[GOVERNOR], 1, 1));
        let options = Options::new(node, incarnation, 7);
        let shard = Shard::new(options, placement, Vec::new(), vec![found], self.now);
        self.nodes.insert(node, (shard, VecDeque::new()));
        self.place();
    }

    /// No way leads from or to these nodes.
    fn cut_off(&mut self, nodes: &[NodeId]) {
        for &node in nodes {
            self.cut.extend(self.nodes.keys().flat_map(|other| [(node, *other), (*other, node)]));
        }
    }

    fn set_disk_full(&mut self, node: NodeId, full: bool) {
        self.nodes.get_mut(&node).expect("it runs").1.push_back(Input::Disk { full });
    }

    /// Connection `origin` of that node asks for this.
    fn ask(&mut self, node: NodeId, origin: u64, call: Call) -> RequestId {
        self.requests += 1;
        let id = RequestId(self.requests);
        let request = Request {
            id,
            origin,
            partition: GROUP,
            layout: 1,
            keyspaces: 1,
            call,
            deadline: self.now.time + Duration::from_secs(5),
            ordered: true,
        };
        self.nodes.get_mut(&node).expect("it runs").1.push_back(Input::Request(request));
        id
    }

    /// All replicas come to answer so.
    fn everywhere(&mut self, words: &str, answer: &str) {
        for node in [ONE, TWO, THREE] {
            assert_eq!(self.told(node, words, 50), answer, "{words} at {node:?}");
        }
    }

    /// So many keys are at that node, those that have ended among them.
    fn keys(&self, node: NodeId) -> usize {
        self.nodes[&node].0.causal(GROUP).expect("it has a replica").table().len()
    }

    /// The same; what it is told within that many milliseconds.
    fn told(&mut self, node: NodeId, words: &str, within_ms: u64) -> String {
        let id = self.ask(node, 1, call(words));
        self.run_for(Duration::from_millis(within_ms));
        self.reply(id)
    }

    fn reply(&self, id: RequestId) -> String {
        match self.replies.get(&id) {
            Some(Reply::Done(Value::Bulk(bytes))) => String::from_utf8_lossy(bytes).into_owned(),
            Some(Reply::Done(Value::Simple(text))) => text.clone().into_owned(),
            Some(Reply::Done(Value::Integer(number))) => number.to_string(),
            Some(Reply::Done(value)) => format!("{value:?}"),
            Some(Reply::Refused(text)) => text.clone(),
            Some(Reply::Unknown(text)) => format!("UNKNOWN {text}"),
            None => "nothing".into(),
        }
    }
}

fn call(words: &str) -> Call {
    let arguments: Vec<Bytes> = words.split(' ').map(|word| Bytes::from(word.to_owned())).collect();
    let command = Command::lookup(&arguments[0]).expect("a command");
    Call::Command { command, arguments, token: None }
}

/// The same, alone in a transaction.
fn transaction(words: &str) -> Call {
    let Call::Command { command, arguments, .. } = call(words) else { panic!("it is one") };
    Call::Transaction { commands: vec![(command, arguments)], watches: Vec::new() }
}

const ONE: NodeId = NodeId(1);
const TWO: NodeId = NodeId(2);
const THREE: NodeId = NodeId(3);
const FOUR: NodeId = NodeId(4);

fn bulk(text: &str) -> Value {
    Value::Bulk(Bytes::copy_from_slice(text.as_bytes()))
}

/// Three replicas that all take writes and ask nobody.
fn of_all() -> Primaries {
    Primaries::founding(&[ONE, TWO, THREE], Counters::Sum)
}

/// Two of three replicas are asked, and hold a write.
fn of_three(sloppy: bool) -> Primaries {
    let (read, write) = (Level::Quorum, Level::Quorum);
    let options = Leaderless { replicas: 3, read, write, conflict: Conflict::Lww, sloppy };
    Primaries::founding_peers(&[ONE, TWO, THREE], (0, consort_data::slot::SLOTS - 1), options)
}

#[test]
fn reads_go_on_while_a_disk_is_full_and_writes_are_refused_at_once() {
    let mut cluster = Cluster::new(&[0; 4], of_three(false));
    assert_eq!(cluster.told(ONE, "SET k old", 50), "OK");
    cluster.set_disk_full(ONE, true);
    assert_eq!(cluster.told(TWO, "SET k new", 50), "OK");
    assert_eq!(cluster.told(ONE, "GET k", 100), "new", "others have it");
    let script = "EVAL_RO return(redis.call('GET',KEYS[1])) 1 k";
    assert_eq!(cluster.told(ONE, script, 100), "new", "so does a script that only reads");
    assert!(cluster.told(ONE, "SET k newer", 5).starts_with("DISKFULL"));
}

/// It is heard all the time. Else they would keep what it lacks for as long as that lasts.
#[test]
fn others_do_not_keep_everything_for_a_replica_whose_disk_is_full() {
    let small = |options: &mut Options| options.snapshot_log_bytes = 64 << 10;
    let mut cluster = Cluster::with(&[0; 3], of_all(), small);
    cluster.set_disk_full(THREE, true);
    let name = "x".repeat(1000);
    for key in 0..500 {
        assert_eq!(cluster.told(ONE, &format!("SET {name}{key} v"), 5), "OK");
        assert_eq!(cluster.told(TWO, &format!("DEL {name}{key}"), 5), "1");
    }
    assert_eq!(cluster.told(TWO, "SET k v", 5), "OK");
    cluster.run_for(Duration::from_secs(15));
    let kept = |node| cluster.nodes[&node].0.causal(GROUP).expect("it has a replica").kept_bytes();
    assert!([ONE, TWO].map(kept).iter().all(|bytes| *bytes < 10_000), "{:?}", [ONE, TWO].map(kept));
    assert!(cluster.primaries.seats[&THREE].away);
    cluster.set_disk_full(THREE, false);
    cluster.run_for(Duration::from_secs(10));
    cluster.everywhere("GET k", "v");
    assert!(!cluster.primaries.seats[&THREE].away, "it is waited for again");
}

#[test]
fn a_transaction_that_only_reads_goes_on_while_a_disk_is_full() {
    let mut cluster = Cluster::new(&[0; 3], of_all());
    assert_eq!(cluster.told(ONE, "SET k v", 50), "OK");
    cluster.set_disk_full(ONE, true);
    // Nor are copies asked for of what is not written.
    let demand = Acknowledgement::SemiSync(7);
    for (words, answer) in
        [("GET k", format!("{:?}", Value::Array(vec![bulk("v")]))), ("DEL k", "DISKFULL".into())]
    {
        let asked = cluster.ask(ONE, 1, Call::Demanding { demand, call: Box::new(transaction(words)) });
        cluster.run_for(STEP * 50);
        let reply = cluster.reply(asked);
        assert!(reply.starts_with(&answer), "{words}: {reply}");
    }
}

/// It names every key.
#[test]
fn a_flush_of_more_keys_than_one_mutation_can_name_is_several() {
    let mut cluster = Cluster::with(&[0; 3], of_all(), |options| options.max_payload_bytes = 1000);
    for key in 0..200 {
        assert_eq!(cluster.told(ONE, &format!("SET key{key} v"), 5), "OK");
    }
    assert!(cluster.told(ONE, &format!("SET k {}", "x".repeat(1000)), 5).contains("is the most"));
    assert_eq!(cluster.told(TWO, "FLUSHALL", 50), "OK");
    cluster.everywhere("DBSIZE", "0");
}

/// Else a session would not read its own writes.
#[test]
fn what_follows_a_write_that_waits_for_rights_waits_behind_it() {
    let mut cluster = Cluster::new(&[0; 2], Primaries::founding(&[ONE, TWO], Counters::Bounded));
    assert_eq!(cluster.told(ONE, "INCRBY a 100", 50), "100");
    let pipeline = ["DECRBY a 30", "GET a", "INCRBY a 1", "GET a"];
    let asked = pipeline.map(|words| cluster.ask(TWO, 1, call(words)));
    let other = cluster.ask(TWO, 2, call("GET a"));
    cluster.run_for(STEP * 2);
    assert_eq!(cluster.reply(other), "100", "of another connection");
    cluster.run_for(Duration::from_secs(1));
    assert_eq!(asked.map(|id| cluster.reply(id)), ["70", "70", "71", "71"]);

    // They wait no longer than it does.
    cluster.cut_off(&[ONE]);
    let asked = ["DECRBY a 60", "GET a"].map(|words| cluster.ask(TWO, 1, call(words)));
    cluster.run_for(Duration::from_secs(3));
    let [refused, read] = asked.map(|id| cluster.reply(id));
    assert!(refused.starts_with("NORIGHTS"), "{refused}");
    assert_eq!(read, "71");
}

#[test]
fn a_request_that_waits_holds_up_no_other_connection_of_its_node() {
    let mut cluster = Cluster::new(&[0, 1, 2, 1], of_three(false));
    assert_eq!(cluster.told(FOUR, "SET k v", 50), "OK");
    cluster.cut_off(&[THREE]);
    let quorum = Quorum { read: Some(Level::All), write: None };
    let waits = cluster.ask(FOUR, 1, Call::Quorum { quorum, call: Box::new(call("GET k")) });
    cluster.run_for(STEP * 5);
    let other = cluster.ask(FOUR, 2, call("GET k"));
    cluster.run_for(STEP * 50);
    assert_eq!((cluster.reply(other), cluster.reply(waits)), ("v".into(), "nothing".into()));
}

#[test]
fn a_node_without_a_replica_asks_one_of_its_zone() {
    let mut cluster = Cluster::new(&[0, 1, 2, 1], of_three(false));
    cluster.cut.extend([(ONE, TWO), (TWO, ONE), (ONE, THREE), (THREE, ONE)]);
    cluster.run_for(Duration::from_secs(2));
    assert_eq!(cluster.told(FOUR, "SET k v", 50), "OK", "the first one would reach no other");
}

#[test]
fn all_that_a_connection_has_under_way_goes_to_one_replica() {
    let mut cluster = Cluster::new(&[0; 4], of_all());
    let asked: Vec<RequestId> = (0..30).map(|_| cluster.ask(FOUR, 1, call("INCR a"))).collect();
    cluster.run_for(Duration::from_millis(200));
    let told: Vec<String> = asked.into_iter().map(|id| cluster.reply(id)).collect();
    assert_eq!(told, (1..=30).map(|number| number.to_string()).collect::<Vec<_>>());
}

/// A write that only one replica had, which is gone for good: nobody will ever have it.
#[test]
fn a_session_does_not_wait_for_what_was_lost_with_its_disk() {
    let mut cluster = Cluster::new(&[0; 3], of_all());
    assert_eq!(cluster.told(TWO, "SET k old", 50), "OK");
    cluster.cut_off(&[ONE]);
    let write = Call::At { consistency: None, call: Box::new(call("SET k new")) };
    let written = cluster.ask(ONE, 1, write);
    cluster.run_for(STEP * 50);
    let seen = cluster.seen[&written].clone();
    let read = |cluster: &mut Cluster| {
        let read = Call::After { seen: seen.clone(), call: Box::new(call("GET k")) };
        let read = cluster.ask(TWO, 2, read);
        cluster.run_for(Duration::from_secs(3));
        cluster.reply(read)
    };
    assert_eq!(read(&mut cluster), "nothing", "it may come back");

    cluster.cut_off(&[THREE]);
    cluster.run_for(Duration::from_secs(3));
    cluster.nodes.remove(&ONE);
    cluster.primaries.seats.remove(&ONE);
    cluster.place();
    assert_eq!(read(&mut cluster), "nothing", "the third one may have it");
    cluster.cut.clear();
    assert_eq!(read(&mut cluster), "old");
}

/// What was written before it stood in can be told to it no more, so it will not hold what comes after that.
#[test]
fn a_write_is_refused_if_who_stands_in_cannot_hold_it() {
    let small = |options: &mut Options| options.snapshot_log_bytes = 1 << 20;
    let mut cluster = Cluster::with(&[0; 4], of_three(true), small);
    cluster.cut_off(&[THREE]);
    let value = "x".repeat(100_000);
    for _ in 0..18 {
        assert_eq!(cluster.told(ONE, &format!("SET b {value}"), 10), "OK");
    }
    cluster.cut_off(&[TWO]);
    cluster.run_for(Duration::from_secs(3));
    assert!(cluster.told(ONE, "SET k v", 5).starts_with("NOQUORUM"));
    assert_eq!(cluster.told(ONE, "STRLEN b", 50), "100000", "reads go on");
}

#[test]
fn a_clock_that_jumps_for_a_moment_holds_up_nothing() {
    let mut cluster = Cluster::new(&[0; 3], of_all());
    cluster.ahead_ms.insert(ONE, 3_600_000);
    assert_eq!(cluster.told(ONE, "SET k v", 50), "OK");
    cluster.ahead_ms.clear();
    assert_eq!(cluster.told(TWO, "GET k", 50), "v");
    // Nor does one that is behind keep anything from its replica.
    cluster.ahead_ms.insert(TWO, -3_600_000);
    assert_eq!(cluster.told(THREE, "SET k w", 50), "OK");
    assert_eq!(cluster.told(TWO, "GET k", 50), "w");
}

#[test]
fn a_replica_that_starts_writes_by_the_clocks_of_most() {
    let mut cluster = Cluster::new(&[0; 3], of_all());
    assert_eq!(cluster.told(ONE, "SET k old", 50), "OK");
    cluster.kill(ONE);
    cluster.ahead_ms.insert(ONE, 7_200_000);
    cluster.start(ONE);
    for number in 0..50 {
        cluster.ask(ONE, 1, call(&format!("SET k {number}")));
        cluster.run_for(STEP);
    }
    cluster.run_for(Duration::from_secs(2));
    cluster.everywhere("GET k", "49");
    assert_eq!(cluster.nodes[&TWO].0.clock_status().timestamps_ahead_ms, 0);
}

/// As one does that waits for the catalogue.
#[test]
fn a_replica_that_starts_and_hears_nobody_serves_after_ten_seconds() {
    let mut cluster = Cluster::new(&[0; 3], of_all());
    assert_eq!(cluster.told(ONE, "SET k old", 50), "OK");
    cluster.kill(ONE);
    cluster.start(ONE);
    cluster.cut_off(&[ONE]);
    cluster.run_for(Duration::from_secs(9));
    assert_eq!(cluster.told(ONE, "SET k v", 50), "nothing");
    cluster.run_for(Duration::from_secs(1));
    assert_eq!(cluster.told(ONE, "SET k w", 200), "OK");
}

/// Nor does it keep anything from its replica that is folded by then.
#[test]
fn what_a_replica_missed_comes_to_it_though_its_clock_is_behind() {
    let small = |options: &mut Options| options.snapshot_log_bytes = 64 << 10;
    let mut cluster = Cluster::with(&[0; 3], of_all(), small);
    cluster.cut_off(&[TWO]);
    cluster.ahead_ms.insert(TWO, -3_600_000);
    let value = "x".repeat(1000);
    for key in 0..30 {
        assert_eq!(cluster.told(ONE, &format!("SET {key} {value}"), 10), "OK");
    }
    cluster.run_for(Duration::from_secs(3));
    cluster.cut.clear();
    cluster.run_for(Duration::from_secs(10));
    assert_eq!(cluster.told(TWO, "STRLEN 0", 50), "1000");
}

/// It decided when they end, and does not know yet what others have made of that.
#[test]
fn a_replica_that_starts_again_takes_no_key_away_that_others_have_live_on() {
    let mut cluster = Cluster::new(&[0; 3], of_all());
    for write in ["SET a v EX 9", "SET b v EX 9", "SET c v EX 9"] {
        assert_eq!(cluster.told(ONE, write, 50), "OK");
    }
    cluster.kill(ONE);
    assert_eq!(cluster.told(TWO, "EXPIRE a 1000", 50), "1");
    assert_eq!(cluster.told(TWO, "PERSIST b", 50), "1");
    cluster.run_for(Duration::from_secs(10));
    cluster.start(ONE);
    cluster.run_for(Duration::from_secs(5));
    cluster.everywhere("MGET a b c", &format!("{:?}", Value::Array(vec![bulk("v"), bulk("v"), Value::Null])));
    assert_eq!(cluster.keys(THREE), 2, "what has ended is taken away");
}

#[test]
fn a_clock_that_is_wrong_takes_no_key_away_and_hides_none() {
    let mut cluster = Cluster::new(&[0; 3], of_all());
    assert_eq!(cluster.told(ONE, "SET a v EX 100", 50), "OK");
    cluster.ahead_ms.insert(ONE, 3_600_000);
    assert_eq!(cluster.told(TWO, "SET b v EX 100", 50), "OK");
    assert_eq!(cluster.told(ONE, "SET c v EX 100", 50), "OK");
    cluster.run_for(Duration::from_secs(20));
    cluster.everywhere("EXISTS a b c", "3");
    // Nor does it when it starts, and has heard nobody else's yet.
    cluster.kill(ONE);
    cluster.start(ONE);
    cluster.run_for(Duration::from_secs(20));
    cluster.everywhere("EXISTS a b c", "3");
    cluster.ahead_ms.clear();
    assert_eq!(cluster.told(TWO, "SET d v EX 100", 50), "OK");
    cluster.run_for(Duration::from_secs(20));
    cluster.everywhere("EXISTS a b c d", "4");
    cluster.run_for(Duration::from_secs(110));
    cluster.everywhere("EXISTS a b c d", "0");
    assert_eq!(cluster.keys(ONE), 0);
}

/// Nor does it when the clock of who made the key anew is behind, or its own is ahead.
#[test]
fn a_replica_that_was_cut_off_takes_nothing_away_that_was_written_after_an_end() {
    for (node, ahead_ms) in [(ONE, -3_000), (THREE, 10_000)] {
        // Of two clocks the earlier one would count.
        let mut cluster = Cluster::new(&[0; 4], of_all());
        cluster.ahead_ms.insert(node, ahead_ms);
        for write in ["HSET k a 1", "EXPIRE k 4"] {
            assert_eq!(cluster.told(ONE, write, 50), "1");
        }
        cluster.cut_off(&[THREE]);
        assert_eq!(cluster.told(THREE, "HSET k b 2", 50), "1", "it keeps the end");
        cluster.run_for(Duration::from_secs(6));
        assert_eq!(cluster.keys(ONE), 0, "it was taken away");
        assert_eq!(cluster.told(ONE, "HSET k c 3", 50), "1");
        cluster.cut.clear();
        cluster.run_for(Duration::from_secs(5));
        cluster.everywhere("HGET k c", "3");
    }
}

/// Neither by itself nor because a client asks for it.
#[test]
fn a_replica_that_is_cut_off_takes_no_key_away_that_others_have_live_on() {
    let mut cluster = Cluster::new(&[0; 3], of_all());
    for write in ["SET a v EX 10", "SET b v"] {
        assert_eq!(cluster.told(ONE, write, 50), "OK");
    }
    cluster.cut_off(&[ONE]);
    cluster.run_for(Duration::from_secs(3));
    assert_eq!(cluster.told(ONE, "EXPIRE b 1", 50), "1");
    assert_eq!(cluster.told(TWO, "EXPIRE b 1000", 50), "1");
    assert_eq!(cluster.told(TWO, "PERSIST a", 50), "1");
    cluster.run_for(Duration::from_secs(10));
    assert_eq!(cluster.keys(ONE), 2, "they have ended, and wait");
    for write in ["DEL a", "EXPIRE a 60", "DEL b"] {
        assert_eq!(cluster.told(ONE, write, 50), "0", "it has ended here");
    }
    let asked = cluster.ask(ONE, 1, transaction("GET a"));
    cluster.run_for(STEP * 50);
    assert_eq!(cluster.reply(asked), format!("{:?}", Value::Array(vec![Value::Null])));
    cluster.cut.clear();
    cluster.run_for(Duration::from_secs(5));
    cluster.everywhere("EXISTS a b", "2");
}

/// Others cannot have it live on. Else a replica that is alone for long would keep all that ever was.
#[test]
fn a_replica_that_is_cut_off_takes_away_what_nobody_else_knows_whatever_waits_before_it() {
    let mut cluster = Cluster::new(&[0; 3], of_all());
    let set = |cluster: &mut Cluster, name: &str, count: usize, seconds: u64| {
        for key in 0..count {
            cluster.ask(ONE, 1, call(&format!("SET {name}{key} v EX {seconds}")));
        }
    };
    assert_eq!(cluster.told(ONE, "SET k v EX 9", 50), "OK");
    set(&mut cluster, "known", 1000, 4);
    cluster.run_for(Duration::from_secs(1));
    cluster.cut_off(&[ONE]);
    cluster.run_for(Duration::from_secs(5));
    assert_eq!(cluster.keys(ONE), 1001, "they have ended, and wait");
    // The first ones may have been sent, in case somebody hears without being heard.
    set(&mut cluster, "sent", 10_000, 1);
    set(&mut cluster, "own", 2000, 1);
    // What it holds now is this replica's alone, and comes from what others know.
    assert_eq!(cluster.told(ONE, "APPEND k w", 50), "2");
    assert_eq!(cluster.told(TWO, "PERSIST k", 50), "1");
    cluster.run_for(Duration::from_secs(8));
    assert_eq!(cluster.keys(ONE), 11_001);
    cluster.cut.clear();
    cluster.run_for(Duration::from_secs(10));
    cluster.everywhere("GET k", "vw");
    assert_eq!([ONE, TWO, THREE].map(|node| cluster.keys(node)), [1; 3]);
}

/// What it holds may have been acknowledged, and reads that go by R and W again would miss it.
#[test]
fn a_node_that_stood_in_says_when_it_holds_nothing_any_more() {
    let mut cluster = Cluster::new(&[0; 4], of_three(true));
    cluster.cut_off(&[TWO, THREE]);
    cluster.run_for(Duration::from_secs(2));
    assert_eq!(cluster.told(ONE, "SET k v", 50), "OK");
    assert!(cluster.released.is_empty(), "nobody has asked");
    let options = cluster.primaries.leaderless.expect("it is leaderless");
    cluster.primaries.alter(Leaderless { sloppy: false, ..options });
    cluster.place();
    cluster.run_for(Duration::from_secs(2));
    assert_eq!(cluster.released, BTreeSet::from([ONE, TWO, THREE]));
    cluster.cut.clear();
    cluster.run_for(Duration::from_secs(5));
    assert!(cluster.released.contains(&FOUR));
}

/// They may be more than half of all that have a seat then.
#[test]
fn replicas_that_have_nothing_yet_do_not_take_one_another_for_all_there_is() {
    let mut cluster = Cluster::new(&[0; 6], of_three(false));
    assert_eq!(cluster.told(ONE, "SET k v", 50), "OK");
    let new = [FOUR, NodeId(5), NodeId(6)];
    cluster.primaries.seats.remove(&THREE);
    cluster.primaries.seats.extend(new.map(|node| (node, Seat::default())));
    for old in [ONE, TWO] {
        cluster.cut.extend(new.iter().flat_map(|node| [(old, *node), (*node, old)]));
    }
    cluster.place();
    cluster.run_for(Duration::from_secs(2));
    assert_eq!(cluster.primaries.counted().collect::<Vec<_>>(), [ONE, TWO]);
}

#[test]
fn a_stopping_node_replicates_its_last_writes_and_passes_new_ones_on() {
    let mut cluster = Cluster::new(&[0; 3], of_all());
    cluster.cut.extend([(ONE, TWO), (ONE, THREE)]);
    assert_eq!(cluster.told(ONE, "SET k last", 5), "OK");
    let now = cluster.now;
    cluster.nodes.get_mut(&ONE).expect("it runs").0.hand_over(now);
    assert!(!cluster.nodes[&ONE].0.leads_none(), "no other replica has the write");
    cluster.cut.clear();
    cluster.run_for(Duration::from_secs(1));
    assert!(cluster.nodes[&ONE].0.leads_none());
    assert_eq!(cluster.told(TWO, "GET k", 5), "last");
    assert_eq!(cluster.told(ONE, "SET k later", 50), "OK");
    assert_eq!(cluster.nodes[&ONE].0.causal(GROUP).expect("it has a replica").own_writes(), (1, 1));
}

/// A write may be on one other replica only.
#[test]
fn a_new_replica_joins_only_when_it_holds_what_every_other_holds() {
    let mut cluster = Cluster::new(&[0; 4], of_all());
    cluster.cut.extend([(ONE, TWO), (ONE, THREE), (ONE, FOUR)]);
    assert_eq!(cluster.told(ONE, "SET k v", 5), "OK");
    cluster.primaries.follow(&[ONE, TWO, THREE, FOUR]);
    cluster.place();
    cluster.run_for(Duration::from_secs(5));
    assert!(cluster.primaries.seats[&FOUR].origin != 0 && !cluster.primaries.seats[&FOUR].joined);
    cluster.cut.clear();
    cluster.run_for(Duration::from_secs(5));
    assert!(cluster.primaries.seats[&FOUR].joined);
    assert_eq!(cluster.keys(FOUR), 1);
}
