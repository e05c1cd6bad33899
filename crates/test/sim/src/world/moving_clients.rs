//! The clients of the keyspaces that move. They mostly ignore the pause before a switch, so that the seals
//! alone must keep their counters exact.

use std::collections::BTreeMap;

use bytes::Bytes;
use consort_cluster::contract::Input;
use consort_cluster::model::request::{Call, RequestId};
use consort_cluster::{Reply, Request};
use consort_data::{Command, KeyLocator, View};

use super::keyspace_moves::PREFIXES;
use super::stages::Stage;
use super::{Event, World, long_moves};
use crate::clock::MILLISECOND;
use crate::oracle::Violation;
use crate::oracle::moving_counters::{MovingCounters, Name, Sender};
use crate::random::Random;

const STREAM: u64 = 1 << 26;

#[derive(Debug)]
pub(super) struct MovingClients {
    random: Random,
    pub counters: MovingCounters,
    /// By node, process and request.
    in_flight: BTreeMap<(usize, u64, RequestId), (Name, Sender, Expected)>,
    /// Increments to send again. Merged keyspaces keep no tokens.
    tokens: Vec<(Name, Bytes)>,
}

#[derive(Debug)]
enum Expected {
    Increment { keyspace: u16, token: Option<Bytes> },
    Read { least: u64 },
}

impl MovingClients {
    pub fn new(chance: u64) -> MovingClients {
        let (counters, in_flight, tokens) = Default::default();
        MovingClients { random: Random::for_stream(chance, STREAM), counters, in_flight, tokens }
    }
}

fn command_for((key, field): &Name, is_read: bool) -> (&'static Command, Vec<Bytes>) {
    let text = match (field, is_read) {
        (None, true) => format!("get {key}"),
        (None, false) => format!("incr {key}"),
        (Some(field), true) => format!("hget {key} {field}"),
        (Some(field), false) => format!("hincrby {key} {field} 1"),
    };
    let arguments: Vec<Bytes> = text.split(' ').map(|word| Bytes::from(word.to_owned())).collect();
    (Command::lookup(&arguments[0]).expect("a command"), arguments)
}

fn draw_name(random: &mut Random) -> Name {
    let prefix = random.pick(&PREFIXES);
    match random.below(4) {
        // The hash grows large enough to move in pieces.
        0 => (format!("{prefix}hash"), Some(random.below(60))),
        1 => (format!("{prefix}{}", random.below(100)), None),
        _ => (format!("{prefix}hot"), None),
    }
}

impl World {
    pub(super) fn on_moving_clients_turn(&mut self) {
        if !matches!(self.stages.current, Stage::Break | Stage::Calm) {
            return;
        }
        let (members, newest) = (self.member_nodes(), self.operator.newest());
        let MovingClients { random, counters, in_flight, tokens } = &mut self.workloads.moving_clients;
        self.queue.push(self.at + random.between(1, 15) * MILLISECOND, Event::MovingClientsTurn);
        if self.procedures.disaster.is_in_progress() {
            return;
        }
        let is_merged = |(key, _): &Name| {
            let number =
                newest.keyspace_of(key.as_bytes()).map_or(0, |(_, keyspace)| keyspace.policy.number());
            newest.replica_sets_of(number).next().is_some()
        };
        tokens.retain(|(name, _)| !is_merged(name));
        for (name, _, expected) in in_flight.values_mut() {
            if let Expected::Increment { token, .. } = expected {
                token.take_if(|_| is_merged(name));
            }
        }

        let node = *random.pick(&members);
        let (generation, now) = (self.nodes[node].generation, self.nodes[node].now(self.at));
        let Some(process) = &mut self.nodes[node].process else { return };
        let placement = &process.placement;
        if placement.moving.as_ref().is_some_and(|moving| moving.is_switching()) && random.chance(300) {
            return;
        }
        let retry =
            (!tokens.is_empty() && random.chance(50)).then(|| tokens.swap_remove(random.index(tokens.len())));
        let is_long = (self.scenario.resumption)
            .is_some_and(|kind| random.chance(long_moves::long_per_mille(kind, placement, self.at)));
        let draw = if is_long { long_moves::draw_name } else { draw_name };
        let name = retry.as_ref().map_or_else(|| draw(random), |(name, _)| name.clone());
        let group = placement.group_at(placement.location_of(name.0.as_bytes()));
        let (keyspace, set) = (group.keyspace(), placement.replica_sets.get(&group));
        let (token, expected) = match retry {
            Some((_, token)) => (Some(token), None),
            None if random.chance(400) => {
                let is_weak = set.is_some_and(|set| set.leaderless.is_none_or(|options| options.sloppy));
                (None, Some(Expected::Read { least: counters.least(&name, is_weak.then_some(keyspace)) }))
            }
            None => {
                let token =
                    (set.is_none() && random.chance(150)).then(|| Bytes::from(random.next().to_string()));
                (token.clone(), Some(Expected::Increment { keyspace, token }))
            }
        };
        let (command, arguments) = command_for(&name, matches!(expected, Some(Expected::Read { .. })));
        let (partition_count, keyspaces) = (placement.partition_count(), placement.keyspaces_numbered);
        let request = process.frontend.request(group, Call::Command { command, arguments, token }, now);
        let sender = (process.incarnation, request.connection);
        if matches!(expected, Some(Expected::Increment { .. })) {
            counters.on_sent(&name, sender);
        }
        in_flight.extend(expected.map(|expected| ((node, generation, request.id), (name, sender, expected))));
        self.enqueue(node, generation, Input::Request(Request { partition_count, keyspaces, ..request }));
    }

    pub(super) fn on_moving_client_reply(
        &mut self,
        request: (usize, u64, RequestId),
        reply: &Reply,
    ) -> Result<(), Violation> {
        let Some((name, sender, expected)) = self.workloads.moving_clients.in_flight.remove(&request) else {
            return Ok(());
        };
        self.log(|| format!("{expected:?} of {name:?} at {request:?} gets {reply:?}"));
        let MovingClients { counters, tokens, .. } = &mut self.workloads.moving_clients;
        match (expected, reply) {
            (Expected::Increment { keyspace, token }, _) => {
                counters.on_reply(&name, sender, keyspace, reply);
                tokens
                    .extend(token.filter(|_| !matches!(reply, Reply::Refused(_))).map(|token| (name, token)));
            }
            (Expected::Read { least }, Reply::Done(value)) => {
                self.counters.add("check.moving_reads");
                counters.check(&name, least, value)?;
            }
            (Expected::Read { .. }, _) => {}
        }
        Ok(())
    }

    /// A lost quorum may lose any increment so far, and its token. None may count twice.
    pub(super) fn forget_moving_increments(&mut self) {
        let MovingClients { counters, in_flight, tokens, .. } = &mut self.workloads.moving_clients;
        counters.forget_acknowledged();
        in_flight.clear();
        tokens.clear();
    }

    /// Once the cluster has converged, every replica of a counter's group has it, and no other.
    pub(super) fn check_moved_counters(&self) -> Result<(), Violation> {
        let (placement, counters) =
            (self.operator.newest().placement(), &self.workloads.moving_clients.counters);
        let shards = self.nodes.iter().filter_map(|node| Some(&node.process.as_ref()?.shard));
        for (shard, group) in shards.flat_map(|shard| placement.all().map(move |group| (shard, group))) {
            let merged =
                shard.causal(group).map(|causal| View::from_merged(causal.table(), causal.next_dot(), 0));
            let Some(view) = merged.or_else(|| Some(View::new(shard.table(group)?, None, 0))) else {
                continue;
            };
            for name in counters.names() {
                let (command, arguments) = command_for(name, true);
                let value = consort_data::answer(command, &arguments, &view, 0).reply;
                if placement.group_at(placement.location_of(&arguments[1])) == group {
                    counters.check(name, counters.least(name, None), &value)?;
                } else if value != consort_resp::Value::Null {
                    return Err(Violation::new(
                        "keyspace move",
                        format!("{name:?} is left in group {:x}", group.0),
                    ));
                }
            }
        }
        Ok(())
    }
}
