//! What goes along with a request to another node: what its session has seen, and the term that a primary has to be in.

use std::sync::Arc;

use bytes::Bytes;
use consort_core::Time;
use consort_data::Command;
use consort_data::crdt::VersionVector;
use consort_raft::group::{Acknowledgement, Ask, Configuration, Group, PrimaryReplica, Wish};
use consort_resp::Value;

use super::*;
use crate::contract::wire::Message;
use crate::contract::wire::call::{decode_call, encode_call, encode_value};
use crate::contract::{Input, Output};
use crate::model::replica_set::{Counters, Primaries, Seat};
use crate::model::request::{Call, Reply, Request, RequestId};
use crate::shard::Options;

const HERE: NodeId = NodeId(1);
const OTHER: NodeId = NodeId(2);
/// Votes on the catalogue.
const GOVERNOR: NodeId = NodeId(9);
const GROUP: PartitionId = PartitionId(1 << 16);
const ORIGIN: u64 = 1;

struct Node {
    shard: Shard,
    epoch: u64,
    requests: u64,
    policy: PrimaryReplica,
}

impl Node {
    fn new() -> Node {
        let shard = Shard::new(
            Options { gather: std::time::Duration::ZERO, ..Options::new(HERE, HERE.0, 7) },
            Arc::new(Placement::round_robin(&[GOVERNOR], 1, 1)),
            Vec::new(),
            Vec::new(),
            Now { time: Time(1_000_000_000), wall_ms: 1000 },
        );
        Node { shard, epoch: 1, requests: 0, policy: PrimaryReplica::new(Acknowledgement::Async) }
    }

    /// Gives an input, and what becomes durable by it.
    fn step(&mut self, input: Input) -> Vec<Output> {
        self.run([input])
    }

    /// The same of a batch.
    fn run(&mut self, inputs: impl IntoIterator<Item = Input>) -> Vec<Output> {
        let now = Now { time: Time(1_000_000_000), wall_ms: 1000 };
        let mut outputs = Vec::new();
        inputs.into_iter().for_each(|input| self.shard.step(now, input, &mut outputs));
        self.shard.finish(now, &mut outputs);
        let number = outputs.iter().find_map(|output| match output {
            Output::Persist(batch) => Some(batch.number),
            _ => None,
        });
        if let Some(number) = number {
            outputs.extend(self.step(Input::Persisted { number }));
        }
        outputs
    }

    fn place(&mut self, seats: &[(NodeId, Seat)]) -> Vec<Output> {
        self.epoch += 1;
        let mut placement = Placement::round_robin(&[GOVERNOR], 1, 1);
        let nodes: Vec<NodeId> = seats.iter().map(|(node, _)| *node).collect();
        let mut primaries = Primaries::founding(&nodes, Counters::Sum);
        (primaries.version, primaries.seats) = (self.epoch, seats.iter().copied().collect());
        placement.epoch = self.epoch;
        placement.catalogue = vec![GOVERNOR];
        placement.members = vec![HERE, OTHER, GOVERNOR];
        placement.keyspaces_numbered = 1;
        placement.primaries.insert(GROUP, primaries);
        self.step(Input::Placement(Arc::new(placement)))
    }

    /// The group has one replica, here.
    fn open(&mut self) -> Seat {
        let outputs = self.place(&[(HERE, Seat::default())]);
        let claim = outputs.iter().find_map(|output| match output {
            Output::Send { message: Message::Ask(Ask { wish: Wish::Claim(claim), .. }), .. } => Some(*claim),
            _ => None,
        });
        let seat = Seat { origin: ORIGIN, claim: claim.expect("it asks for an origin"), ..Seat::default() };
        self.place(&[(HERE, seat)]);
        seat
    }

    /// The group is one with a primary.
    fn appoint(&mut self, term: u64, primary: NodeId, in_sync: &[NodeId]) -> Vec<Output> {
        self.epoch += 1;
        let mut placement = Placement::round_robin(&[GOVERNOR], 1, 1);
        let founding = Configuration::founding((0, 16383), in_sync.to_vec(), Acknowledgement::Async);
        let configuration = Configuration { version: self.epoch, term, primary, ..founding };
        let policy = self.policy;
        placement.epoch = self.epoch;
        placement.catalogue = vec![GOVERNOR];
        placement.members = vec![HERE, OTHER, GOVERNOR];
        placement.keyspaces_numbered = 1;
        placement.groups.insert(GROUP, Group { configuration, policy, readers: Vec::new() });
        self.step(Input::Placement(Arc::new(placement)))
    }

    fn hear(&mut self, from: NodeId, message: Message) -> Vec<Output> {
        self.step(Input::Message { from, incarnation: from.0, message })
    }

    fn ask(&mut self, words: &[&str]) -> Vec<Output> {
        let request = self.request(words);
        self.step(request)
    }

    fn request(&mut self, words: &[&str]) -> Input {
        self.requests += 1;
        let arguments: Vec<Bytes> = words.iter().map(|word| Bytes::from((*word).to_owned())).collect();
        let command = Command::lookup(&arguments[0]).expect("a command");
        Input::Request(Request {
            id: RequestId(self.requests),
            origin: 1,
            partition: GROUP,
            layout: 1,
            keyspaces: 1,
            call: Call::Command { command, arguments, token: None },
            deadline: Time::NEVER,
            ordered: false,
        })
    }
}

fn reply(outputs: &[Output]) -> Option<(&Reply, Option<&Seen>)> {
    outputs.iter().find_map(|output| match output {
        Output::Reply { reply, seen, .. } => Some((reply, seen.as_ref().map(|(_, seen)| seen))),
        _ => None,
    })
}

fn seen(dots: &[(u64, u64)]) -> Seen {
    let mut vector = VersionVector::new();
    dots.iter().for_each(|(origin, counter)| vector.raise(*origin, *counter));
    Seen::Vector(Box::new(vector))
}

/// A session does not say what it has seen where its node has a replica. When that one is about to go, or has just started (seed 235 of `--focus
/// reads`), others answer.
#[test]
fn what_was_seen_here_goes_along_when_the_replica_here_serves_no_longer() {
    let mut node = Node::new();
    node.hear(OTHER, Message::Alive { stalled_ms: 0, wall_ms: 1000 });
    let seat = node.open();
    let outputs = node.ask(&["SET", "k", "v"]);
    assert!(matches!(reply(&outputs), Some((Reply::Done(Value::Simple(_)), None))), "{outputs:?}");

    let other = Seat { origin: ORIGIN + 1, ..Seat::default() };
    node.place(&[(HERE, Seat { leaving: true, ..seat }), (OTHER, other)]);
    let outputs = node.ask(&["GET", "k"]);
    let forwarded = outputs.iter().find_map(|output| match output {
        Output::Send { to: OTHER, message: Message::Forward { call, sequence, .. } } => {
            Some((decode_call(call.clone()), *sequence))
        }
        _ => None,
    });
    let (call, sequence) = forwarded.expect("it is asked of the other one");
    let (_, wishes) = crate::shard::Wishes::of(call.expect("it can be read"));
    assert_eq!(wishes.seen, Some(seen(&[(ORIGIN, 1)])), "the other one may not have it yet");
    assert!(wishes.tells);

    let shown = seen(&[(ORIGIN, 1), (ORIGIN + 1, 5)]);
    let answer = Message::Forwarded {
        sequence,
        sender_incarnation: HERE.0,
        outcome: 0,
        value: encode_value(&Value::bulk("v")),
        seen: shown.encode(),
    };
    let outputs = node.hear(OTHER, answer);
    let (_, told) = reply(&outputs).expect("an answer");
    assert_eq!(told, Some(&shown), "the replica here may not have that when it serves again");
}

/// It may be asked to write before the next sign of life comes.
#[test]
fn a_replica_that_is_opened_knows_what_the_clocks_of_others_show() {
    let mut node = Node::new();
    node.hear(OTHER, Message::Alive { stalled_ms: 0, wall_ms: 1000 });
    node.open();
    let causal = node.shard.causal(GROUP).expect("it has a replica");
    assert!(causal.wall_of_most().knows_others());
}

/// Else `WAIT` could count a write that a deposed primary acknowledged under its lease, and that its successor has not.
#[test]
fn a_write_to_whom_another_has_followed_as_primary_tells_it_so() {
    let mut node = Node::new();
    node.hear(OTHER, Message::Alive { stalled_ms: 0, wall_ms: 1000 });
    // The successor is not heard of, so the one before it is asked.
    node.appoint(5, GOVERNOR, &[OTHER, GOVERNOR]);
    let outputs = node.ask(&["SET", "k", "v"]);
    let call = outputs.iter().find_map(|output| match output {
        Output::Send { to: OTHER, message: Message::Forward { call, .. } } => decode_call(call.clone()),
        _ => None,
    });
    let (_, wishes) = crate::shard::Wishes::of(call.expect("it is asked"));
    assert_eq!(wishes.seen, Some(Seen::Log { term: 5, index: 0 }));

    let mut primary = Node::new();
    primary.hear(OTHER, Message::Alive { stalled_ms: 0, wall_ms: 1000 });
    primary.appoint(4, HERE, &[HERE]);
    let mut write = |sequence: u64, term: u64| {
        let arguments = ["SET", "k", "v"].map(|word| Bytes::from_static(word.as_bytes())).to_vec();
        let command = Command::lookup(&arguments[0]).expect("a command");
        let call = Box::new(Call::Command { command, arguments, token: None });
        let outputs = primary.hear(
            OTHER,
            Message::Forward {
                partition: GROUP,
                receiver_incarnation: HERE.0,
                sequence,
                generation: 0,
                origin: 1,
                deadline_ms: 1000,
                layout: 1 << 16 | 1,
                call: encode_call(&Call::After { seen: Seen::Log { term, index: 0 }, call }),
            },
        );
        let outcome = outputs.iter().find_map(|output| match output {
            Output::Send { message: Message::Forwarded { outcome, .. }, .. } => Some(*outcome),
            _ => None,
        });
        outcome.expect("an answer")
    };
    const DONE: u8 = 0;
    assert_eq!(write(1 << 8, 4), DONE);
    assert_ne!(write(2 << 8, 5), DONE, "it is deposed and does not know it");
}

/// What is taken away is kept until all who are in sync have that, too: a pipeline of deletions does not take the memory of all the values again at once.
#[test]
fn writes_wait_while_those_before_them_take_much_away() {
    let keys = ["a", "b", "c", "d"];
    let deletions = |policy: PrimaryReplica| {
        let mut node = Node::new();
        node.policy = policy;
        node.hear(OTHER, Message::Alive { stalled_ms: 0, wall_ms: 1000 });
        node.appoint(4, HERE, &[HERE]);
        for key in keys {
            let outputs = node.ask(&["SET", key, &"v".repeat(60)]);
            assert!(matches!(reply(&outputs), Some((Reply::Done(_), _))), "{outputs:?}");
        }
        let requests = keys.map(|key| node.request(&["DEL", key]));
        let outputs = node.run(requests);
        let done = Reply::Done(Value::Integer(1));
        let is_done = |output: &&Output| matches!(output, Output::Reply { reply, .. } if *reply == done);
        assert_eq!(outputs.iter().filter(is_done).count(), keys.len(), "{outputs:?}");
        let batches = outputs.iter().filter_map(|output| match output {
            Output::Persist(batch) => Some(batch.writes.len()),
            _ => None,
        });
        batches.collect::<Vec<_>>()
    };
    let policy = PrimaryReplica::new(Acknowledgement::Async);
    assert_eq!(deletions(policy), [4]);
    assert_eq!(deletions(PrimaryReplica { max_lag_bytes: 100, ..policy }), [2, 2]);
}

#[test]
fn a_replica_is_not_dropped_for_a_record_from_before_it_had_its_seat() {
    for planted in [None, Some(crate::causal::Bug::OldCatalogueTaken)] {
        let mut node = Node::new();
        node.shard.options.planted = planted;
        node.epoch = 5;
        node.open();
        // As after a start, when it reads the catalogue from its beginning.
        (node.epoch, node.shard.placement) = (1, Node::new().shard.placement);
        node.place(&[(OTHER, Seat::default())]);
        assert_eq!(node.shard.primaries.contains_key(&GROUP), planted.is_none());
    }
}
