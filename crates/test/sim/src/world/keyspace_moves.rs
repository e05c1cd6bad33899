//! An operator who keeps moving two nested keyspaces, and the movers that the catalogue's leaders run.
//! Faults and rival catalogue changes are aimed at the switches.

use std::collections::BTreeMap;

use consort_cluster::Reply;
use consort_cluster::catalogue::{Catalogue, Change, MoveChange, MoveOrder};
use consort_cluster::contract::Input;
use consort_cluster::model::keyspace_move::Stage as MoveStage;
use consort_cluster::model::policy::{Policy, RaftGroups};
use consort_cluster::model::replica_set::{Conflict, Counters, Leaderless, Level, MultiPrimary, Replicas};
use consort_cluster::model::request::RequestId;
use consort_cluster::mover::{Mover, Ticket};
use consort_raft::group::{Acknowledgement, PrimaryReplica};
use consort_types::{CATALOGUE, Time};

use super::stages::Stage;
use super::{Event, World};
use crate::clock::{MILLISECOND, TrueTime};
use crate::program::Program;
use crate::random::Random;
use crate::scenario::{Fault, Resumption};

pub(super) const PREFIXES: [&str; 2] = ["v:", "v:n:"];
const UNRELATED_PREFIX: &str = "w:";
const STREAM: u64 = 1 << 25;

#[derive(Debug)]
pub(super) struct KeyspaceMoves {
    random: Random,
    /// By node and process.
    movers: BTreeMap<(usize, u64), (Mover, BTreeMap<RequestId, Ticket>)>,
    /// The time of the next turn. Turns scheduled for other times are stale.
    turn_at: TrueTime,
    /// The operator's next change, and when it is submitted.
    change: Option<(TrueTime, Change)>,
    seen_stage: Option<MoveStage>,
    seen_switch: u16,
}

impl KeyspaceMoves {
    pub fn new(chance: u64) -> KeyspaceMoves {
        let (random, movers) = (Random::for_stream(chance, STREAM), BTreeMap::new());
        KeyspaceMoves {
            random,
            movers,
            turn_at: TrueTime::MAX,
            change: None,
            seen_stage: None,
            seen_switch: 0,
        }
    }
}

fn draw_policy(program: Option<Program>, random: &mut Random) -> Policy {
    let (number, conflict, groups) = (0, Conflict::Lww, *random.pick(&[0, 0, 1, 1, 2, 3]));
    let kinds = match program {
        Some(program) if program.spans_groups() => 1,
        Some(Program::Feed) => 5,
        _ => 8,
    };
    match random.below(kinds) {
        0 if groups > 0 => Policy::RaftGroups { number, options: RaftGroups { groups, replicas: 0 } },
        0..3 => Policy::Raft,
        3..5 => {
            let options =
                PrimaryReplica::new(*random.pick(&[Acknowledgement::Sync, Acknowledgement::SemiSync(1)]));
            Policy::PrimaryReplica { number, options: PrimaryReplica { groups, ..options } }
        }
        5..7 => {
            let counters = *random.pick(&[Counters::Sum, Counters::Bounded]);
            Policy::MultiPrimary {
                number,
                options: MultiPrimary { conflict, replicas: Replicas::Count(0), counters, groups },
            }
        }
        _ => {
            let (read, write, sloppy) = (Level::Quorum, Level::Quorum, random.chance(400));
            Policy::Leaderless {
                number,
                options: Leaderless { replicas: 0, read, write, conflict, sloppy, groups },
            }
        }
    }
}

fn draw_order(catalogue: &Catalogue, program: Option<Program>, random: &mut Random) -> Change {
    let prefix = PREFIXES[usize::from(random.chance(300))];
    let is_dropped = catalogue.keyspaces.contains_key(prefix.as_bytes()) && random.chance(250);
    let policy = (!is_dropped).then(|| draw_policy(program, random));
    Change::KeyspaceMove(Box::new(MoveChange::Order(MoveOrder {
        prefix: prefix.into(),
        policy,
        ..MoveOrder::default()
    })))
}

/// Creates a keyspace with groups of its own, which takes a keyspace number.
fn unrelated_change(catalogue: &Catalogue) -> Change {
    let prefix = bytes::Bytes::from(UNRELATED_PREFIX);
    let options = PrimaryReplica { groups: 1, ..PrimaryReplica::new(Acknowledgement::Sync) };
    let drop =
        catalogue.keyspaces.contains_key(&prefix).then(|| Change::DropKeyspace { prefix: prefix.clone() });
    let create = Change::CreateKeyspace {
        prefix,
        policy: Policy::PrimaryReplica { number: 0, options },
        read: None,
        regions: None,
    };
    Change::Sequence(drop.into_iter().chain([create]).collect())
}

impl World {
    pub(super) fn schedule_mover_turn(&mut self, at: TrueTime) {
        // The mover also salvages the former copies of splits.
        if (self.scenario.keyspace_moves || self.procedures.disaster.has_struck())
            && at < self.procedures.keyspace_moves.turn_at
        {
            self.procedures.keyspace_moves.turn_at = at;
            self.queue.push(at, Event::MoverTurn);
        }
    }

    pub(super) fn on_mover_turn(&mut self) {
        if self.at != self.procedures.keyspace_moves.turn_at {
            return;
        }
        self.procedures.keyspace_moves.turn_at = TrueTime::MAX;
        self.schedule_mover_turn(self.at + 100 * MILLISECOND);
        self.observe_move_progress();
        let has_keys = self.scenario.resumption.is_none() || self.at >= super::long_moves::FIRST_MOVE_AT;
        if self.stages.current == Stage::Break && self.scenario.interrupts_purge {
            if let Some(change) = self.step_towards_purge() {
                self.procedures.keyspace_moves.change =
                    Some((self.at, Change::KeyspaceMove(Box::new(change))));
                // The movers wait, so that no switch overtakes a cancellation.
                return self.submit_keyspace_change();
            }
        } else if self.stages.current == Stage::Break && self.scenario.keyspace_moves && has_keys {
            self.lose_quorum_during_move();
            self.plan_keyspace_change();
            self.submit_keyspace_change();
        }
        (0..self.nodes.len()).for_each(|node| self.poll_mover(node));
    }

    /// A turn follows every reply to the mover, so this reaches each step of a switch.
    fn lose_quorum_during_move(&mut self) {
        let active = self.operator.newest().keyspace_moves.active.as_ref();
        let (counter, per_mille) =
            match active.filter(|_| self.procedures.disaster.is_due()).map(|active| active.stage) {
                Some(MoveStage::Copying) => ("keyspace.quorum_lost_copying", 5),
                Some(MoveStage::Switching { .. }) => ("keyspace.quorum_lost_switching", 80),
                Some(MoveStage::Cleaning { .. }) => ("keyspace.quorum_lost_cleaning", 150),
                None => return,
            };
        if self.procedures.keyspace_moves.random.chance(per_mille) {
            self.counters.add(counter);
            self.lose_quorum(None);
        }
    }

    fn plan_keyspace_change(&mut self) {
        let (catalogue, state) = (self.operator.newest(), &mut self.procedures.keyspace_moves);
        let (moves, random) = (&catalogue.keyspace_moves, &mut state.random);
        if std::mem::replace(&mut state.seen_switch, moves.switched_at) != moves.switched_at {
            self.counters.add("keyspace.switched");
            let mut members = catalogue.groups.all_merged().flat_map(|(_, set)| set.members.values());
            if members.any(|member| member.origin == 0) {
                self.counters.add("keyspace.switched_without_replica");
            }
        }
        let stage = moves.active.as_ref().map(|active| active.stage);
        let is_new = std::mem::replace(&mut state.seen_stage, stage) != stage;
        if is_new && !moves.deferred.is_empty() {
            self.counters.add("keyspace.cleaning_deferred");
        }
        let soon = self.at + random.below(60 * MILLISECOND);
        match (&moves.active, random.below(10)) {
            (None, _) if state.change.is_none() => {
                // A feed also needs failures between moves.
                let pause_ms = if self.scenario.program.is_some() && random.chance(300) { 6000 } else { 300 };
                state.change = Some((
                    soon + random.below(pause_ms * MILLISECOND),
                    draw_order(catalogue, self.scenario.program, random),
                ));
            }
            (Some(active), 0) if is_new && active.is_undecided() => {
                self.counters.add("keyspace.cancelled");
                state.change = Some((
                    soon,
                    Change::KeyspaceMove(Box::new(MoveChange::Cancel(active.order.prefix.clone()))),
                ));
            }
            (Some(_), 1) if is_new => {
                state.change = Some((soon, draw_order(catalogue, self.scenario.program, random)))
            }
            (Some(_), draw) if is_new && matches!(stage, Some(MoveStage::Switching { .. })) => {
                self.counters.add("keyspace.paused");
                if draw < 4 {
                    state.change = Some((soon, unrelated_change(catalogue)));
                } else if draw < 8 && soon < self.scenario.breaks_until && !self.scenario.faults.is_empty() {
                    let index = random.index(self.scenario.faults.len());
                    if self.scenario.faults[index].fault != Fault::LoseQuorum
                        && self.scenario.resumption != Some(Resumption::Routine)
                    {
                        self.queue.push(soon, Event::Fault { index });
                    }
                }
            }
            _ => {}
        }
    }

    fn submit_keyspace_change(&mut self) {
        let Some((_, change)) = self.procedures.keyspace_moves.change.take_if(|(at, _)| *at <= self.at)
        else {
            return self.schedule_mover_turn(
                self.procedures.keyspace_moves.change.as_ref().map_or(TrueTime::MAX, |(at, _)| *at),
            );
        };
        self.log(|| format!("operator requests {change:?}"));
        let members = self.member_nodes();
        let node = *self.procedures.keyspace_moves.random.pick(&members);
        let (generation, now) = (self.nodes[node].generation, self.nodes[node].now(self.at));
        let Some(process) = self.process(node, generation) else { return };
        if let Some(Ok(Some(call))) = process.shard.catalogue().map(|known| change.call(known)) {
            let request = process.frontend.request(CATALOGUE, call, now);
            self.enqueue(node, generation, Input::Request(request));
        }
    }

    fn poll_mover(&mut self, node: usize) {
        let sizes = self.procedures.room.sizes.clone();
        let (machine, state) = (&mut self.nodes[node], &mut self.procedures.keyspace_moves);
        let (id, generation, now) = (machine.id, machine.generation, machine.now(self.at));
        let process = machine.process.as_mut().filter(|process| process.shard.leader(CATALOGUE) == Some(id));
        let Some(process) = process.filter(|process| {
            machine.paused_until <= self.at && !process.shard.0[process.owner(CATALOGUE)].is_recovering()
        }) else {
            return;
        };
        let Some(catalogue) =
            process.shard.catalogue().filter(|known| known.epoch == process.placement.epoch)
        else {
            return;
        };
        if !self.scenario.keyspace_moves && catalogue.former_copies.salvage.is_none() {
            return;
        }
        let new = || (Mover::new(id, state.random.next()), BTreeMap::new());
        let (mover, tickets) = state.movers.entry((node, generation)).or_insert_with(new);
        mover.planted = self.scenario.raft().planted;
        let silent = process.shard.silent(now.time);
        let mut requests = Vec::new();
        for (ticket, group, call) in mover.poll(
            (catalogue, &process.placement, &sizes),
            &|node| !silent.contains_key(&node),
            Time(self.at),
        ) {
            let request = process.frontend.request(group, call, now);
            tickets.insert(request.id, ticket);
            requests.push(request);
        }
        let wake_at = mover.wake_at().0;
        self.schedule_mover_turn(wake_at.max(self.at + 1));
        for request in requests {
            self.log(|| format!("mover {} sends to {:x}: {:?}", id.0, request.partition.0, request.call));
            self.enqueue(node, generation, Input::Request(request));
        }
    }

    pub(super) fn on_mover_reply(&mut self, (node, generation, id): (usize, u64, RequestId), reply: &Reply) {
        let Some((mover, tickets)) = self.procedures.keyspace_moves.movers.get_mut(&(node, generation))
        else {
            return;
        };
        if let Some(ticket) = tickets.remove(&id) {
            mover.handle_reply(ticket, reply, Time(self.at));
            self.log(|| format!("mover receives for {ticket:?}: {reply:?}"));
            self.schedule_mover_turn(self.at + 1);
        }
    }
}
