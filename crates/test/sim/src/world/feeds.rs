//! Starts and stops the change feed of [`Program::Feed`], and runs each node's relay.

use std::collections::BTreeMap;

use consort_cluster::Reply;
use consort_cluster::catalogue::{Change, FeedChange};
use consort_cluster::contract::Input;
use consort_cluster::feed_relay::{Cluster, FeedRelay, Ticket};
use consort_cluster::model::request::RequestId;
use consort_data::database;
use consort_types::{CATALOGUE, Time};

use super::{Event, World};
use crate::clock::{MILLISECOND, TrueTime};
use crate::program::Program;

const TURN_INTERVAL: TrueTime = 100 * MILLISECOND;

#[derive(Debug, Default)]
pub(super) struct Feeds {
    /// By node and process.
    relays: BTreeMap<(usize, u64), (FeedRelay, BTreeMap<RequestId, Ticket>)>,
    /// The time of the next turn. Turns scheduled for other times are stale.
    turn_at: Option<TrueTime>,
    change_at: TrueTime,
}

impl World {
    pub(super) fn schedule_feed_turn(&mut self, at: TrueTime) {
        if matches!(self.scenario.program, Some(Program::Feed | Program::MergedFeed | Program::ChangedFeed))
            && self.workloads.feeds.turn_at.is_none_or(|turn_at| at < turn_at)
        {
            self.workloads.feeds.turn_at = Some(at);
            self.queue.push(at, Event::FeedTurn);
        }
    }

    pub(super) fn on_feed_turn(&mut self) {
        if self.workloads.feeds.turn_at.take_if(|at| *at == self.at).is_none() {
            return;
        }
        self.schedule_feed_turn(self.at + TURN_INTERVAL);
        let Some(io) = self.program_io() else { return };
        let (mut shared, present) = (io.shared.borrow_mut(), self.operator.newest().feeds.first());
        let shards = self.nodes.iter().filter_map(|node| node.process.as_ref());
        let mut tables =
            shards.flat_map(|process| process.placement.all().filter_map(|group| process.shard.table(group)));
        shared.feed.has_backlogs =
            present.is_some() || tables.any(|table| table.counts_in(database::ALL).keys > 0);
        shared.feed.state = present.map(|feed| feed.state);
        let change = match (&shared.feed.wanted, present) {
            (Some(wanted), None) => Some(FeedChange::Start(wanted.clone())),
            (None, Some(present)) => Some(FeedChange::Stop { id: present.id }),
            _ => None,
        };
        drop((shared, tables));
        let change = change.filter(|_| self.workloads.feeds.change_at <= self.at).map(Change::Feed);
        if change.is_some() {
            self.workloads.feeds.change_at = self.at + TURN_INTERVAL;
        }
        (0..self.nodes.len()).for_each(|node| self.poll_feed_relay(node, change.as_ref()));
    }

    fn poll_feed_relay(&mut self, node: usize, change: Option<&Change>) {
        let machine = &mut self.nodes[node];
        let (id, generation, now) = (machine.id, machine.generation, machine.now(self.at));
        let Some(process) = machine.process.as_mut().filter(|_| machine.paused_until <= self.at) else {
            return;
        };
        let (shard, placement) = (&process.shard, &*process.placement);
        let Some(catalogue) = shard.catalogue().filter(|known| known.epoch == placement.epoch) else {
            return;
        };
        let (relay, tickets) = self.workloads.feeds.relays.entry((node, generation)).or_default();
        relay.planted = self.scenario.raft().planted;
        let leads = &|group| shard.leader(group) == Some(id);
        let is_alive = &|node| !shard.silent(now.time).contains_key(&node);
        let call = change.filter(|_| leads(CATALOGUE)).and_then(|change| change.call(catalogue).ok()?);
        let mut requests = Vec::from_iter(call.map(|call| process.frontend.request(CATALOGUE, call, now)));
        for (ticket, group, call) in
            relay.poll(Cluster { node: id, catalogue, placement, leads, is_alive }, Time(self.at))
        {
            let request = process.frontend.request(group, call, now);
            tickets.insert(request.id, ticket);
            requests.push(request);
        }
        let wake_at = relay.wake_at().0;
        self.schedule_feed_turn(wake_at.max(self.at + 1));
        for request in requests {
            self.log(|| {
                format!("feed relay {} sends to {:x}: {:?}", id.0, request.partition.0, request.call)
            });
            self.enqueue(node, generation, Input::Request(request));
        }
    }

    pub(super) fn on_feed_reply(&mut self, (node, generation, id): (usize, u64, RequestId), reply: &Reply) {
        let Some((relay, tickets)) = self.workloads.feeds.relays.get_mut(&(node, generation)) else { return };
        if let Some(ticket) = tickets.remove(&id) {
            relay.handle_reply(ticket, reply, Time(self.at));
            self.log(|| format!("feed relay receives for {ticket:?}: {reply:?}"));
            self.schedule_feed_turn(self.at + 1);
        }
    }
}
