//! Who is told what is for the catalogue's leader, and what the shards of one node say to one another.

use std::sync::Arc;

use consort_resp::Value;

use super::*;
use crate::contract::Input;
use crate::model::request::{Admin, Call, Reply, Request, RequestId};
use crate::shard::Options;

const HERE: NodeId = NodeId(1);
/// Is to vote on the catalogue.
const VOTER: NodeId = NodeId(2);
/// Leads it.
const LEADER: NodeId = NodeId(3);
const NOW: Now = Now { time: Time(1_000_000_000), wall_ms: 1000 };

fn placement(epoch: u64) -> Arc<Placement> {
    let mut placement = Placement::round_robin(&[HERE, VOTER], 1, 2);
    (placement.epoch, placement.catalogue) = (epoch, vec![VOTER]);
    placement.members = vec![HERE, VOTER, LEADER];
    Arc::new(placement)
}

/// The shard of that number of a node that has two: the second one holds the catalogue.
fn shard(lane: u8) -> Shard {
    let options = Options { lane, lanes: 2, ..Options::new(HERE, 1, 7) };
    let held = if lane == 1 { vec![CATALOGUE] } else { Vec::new() };
    Shard::new(options, placement(1), held, Vec::new(), NOW)
}

fn step(shard: &mut Shard, now: Now, inputs: Vec<Input>) -> Vec<Output> {
    let mut outputs = Vec::new();
    inputs.into_iter().for_each(|input| shard.step(now, input, &mut outputs));
    shard.finish(now, &mut outputs);
    outputs
}

fn hear(from: NodeId, message: Message) -> Input {
    Input::Message { from, incarnation: from.0, message }
}

fn ask() -> Ask {
    Ask { partition: PartitionId(1 << 16), version: 7, from: HERE, wish: Wish::Renew }
}

/// To whom a message like that is sent.
fn told(outputs: &[Output], is_it: impl Fn(&Message) -> bool) -> Vec<NodeId> {
    let to = |output: &Output| match output {
        Output::Send { to, message } if is_it(message) => Some(*to),
        _ => None,
    };
    outputs.iter().filter_map(to).collect()
}

/// While one that is to vote on the catalogue is dead, who leads it may be one that is to go.
#[test]
fn the_leader_of_the_catalogue_hears_what_replicas_ask_for_though_it_is_not_to_vote() {
    let is_ask = |message: &Message| *message == Message::Ask(ask());
    let mut other = shard(0);
    other.outbox.asks.push(ask());
    assert_eq!(told(&step(&mut other, NOW, Vec::new()), is_ask), [HERE], "the shard that knows who leads");

    let mut holds = shard(1);
    let message = raft::Message::Heartbeat { term: 5, round: 1, commit: 0, quiet: false };
    step(&mut holds, NOW, vec![hear(LEADER, Message::Raft { partition: CATALOGUE, message })]);
    let outputs = step(&mut holds, NOW, vec![hear(HERE, Message::Ask(ask()))]);
    assert_eq!(told(&outputs, is_ask), [VOTER, LEADER]);
}

/// Else its own wall clock would count as that of another node, and keys would end as early as it is wrong.
#[test]
fn a_node_that_tells_itself_something_is_no_peer_of_its_own() {
    let mut shard = shard(1);
    let alive = Message::Alive { stalled_ms: 0, wall_ms: 1000 };
    step(&mut shard, NOW, vec![hear(HERE, Message::Ask(ask())), hear(HERE, alive)]);
    // Who is far is told seldom.
    let later = (1..=16).map(|seconds| Now { time: NOW.time + Duration::from_secs(seconds), ..NOW });
    let outputs: Vec<Output> = later.flat_map(|now| step(&mut shard, now, vec![Input::Wake])).collect();
    let told = told(&outputs, |message| matches!(message, Message::Alive { .. }));
    assert!(told.contains(&VOTER) && !told.contains(&HERE), "{told:?}");
}

#[test]
fn a_node_goes_by_a_catalogue_only_once_all_its_shards_do() {
    let mut shard = shard(1);
    let mut epoch = |inputs: Vec<Input>| {
        let request = Request {
            id: RequestId(1),
            origin: 1,
            partition: CATALOGUE,
            layout: 1,
            keyspaces: 0,
            call: Call::Admin(Admin::Epoch { node: HERE }),
            deadline: Time::NEVER,
            ordered: false,
        };
        let inputs = inputs.into_iter().chain([Input::Request(request)]).collect();
        let replied = step(&mut shard, NOW, inputs).into_iter().find_map(|output| match output {
            Output::Reply { reply: Reply::Done(Value::Integer(epoch)), .. } => Some(epoch),
            _ => None,
        });
        replied.expect("an answer")
    };
    assert_eq!(epoch(vec![Input::Placement(placement(5))]), 0, "nothing is known of the other one");
    assert_eq!(epoch(vec![Input::LaneGoesBy { lane: 0, epoch: 4 }]), 4);
    assert_eq!(epoch(vec![Input::LaneGoesBy { lane: 0, epoch: 6 }]), 5);
}

#[test]
fn a_primary_is_missed_only_as_long_as_that_is_said_again() {
    let mut governed = Governed::new(BTreeMap::new());
    let patience = Duration::from_secs(1);
    let ask =
        |node: u64, wish: Wish| Ask { partition: PartitionId(1 << 16), version: 7, from: NodeId(node), wish };
    governed.note_ask(ask(1, Wish::Suspect), Time(0));
    governed.note_ask(ask(2, Wish::Suspect), Time(0));
    governed.note_ask(ask(3, Wish::Renew), Time(0));
    governed.note_ask(ask(2, Wish::Suspect), Time(0) + patience / 2);
    assert_eq!(governed.asks.len(), 3);
    governed.forget_missed(patience, Time(0) + patience);
    assert_eq!(governed.asks, [ask(2, Wish::Suspect), ask(3, Wish::Renew)]);
}
