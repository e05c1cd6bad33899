//! The clients of a [`Load`], and its oracle: overload slows or refuses the excess, and nothing else.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use consort_core::{CATALOGUE, Now, PartitionId};
use consort_data::{Command, KeyLocator};
use consort_replication::Reply;
use consort_replication::contract::Input;
use consort_replication::model::request::{Call, RequestId};

use super::{Event, Stage, World};
use crate::clock::{MILLISECOND, SECOND, TrueTime};
use crate::oracle::Violation;
use crate::scenario::{Load, Narrow};

const TRIES: u32 = 3;
const RECOVERED_AT: TrueTime = Load::BURST.end + 5 * SECOND;
/// Until its line is too long, a node cannot tell a burst that it can serve in order from overload.
const SHEDDING: Range<TrueTime> = Load::BURST.start + 4 * SECOND..Load::BURST.end;
const MAX_QUEUE: TrueTime = 2 * SECOND;
/// Makes up the server's default request timeout.
const LONGER_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(super) struct LoadClients {
    attempts: u64,
    value: Bytes,
    /// By node, process and request: when it was sent, and its number of tries while its client waits.
    pending: BTreeMap<(usize, u64, RequestId), (TrueTime, Option<u32>)>,
    served_in_burst: u64,
    /// The bytes that the writes that ran had to take to other nodes.
    needed_bytes: u64,
    terms: Vec<(PartitionId, u64)>,
}

impl World {
    pub(super) fn on_load_turn(&mut self) -> Result<(), Violation> {
        let Some(load) = self.scenario.load.clone() else { return Ok(()) };
        if self.stages.current != Stage::Break {
            return if load.is_judged { self.check_throughput(&load) } else { Ok(()) };
        }
        if self.workloads.load.attempts == 0 {
            let groups = Vec::from_iter(self.operator.newest().placement().all().chain([CATALOGUE]));
            self.workloads.load.terms =
                groups.into_iter().map(|it| (it, self.oracles.leaders.latest_term(it))).collect();
            self.workloads.load.value = vec![b'v'; load.value_bytes as usize].into();
            self.narrow_links.carried_bytes = 0;
            self.narrow_links.faulty = self.leader_under_load().and_then(|leader| match load.narrow {
                Narrow::All => None,
                Narrow::ToFollower => Some((leader + 1 + self.scenario.chance as usize / 3 % 2) % 3),
                Narrow::FromLeader => Some(leader),
            });
        }
        let percent = if Load::BURST.contains(&self.at) { load.burst_percent } else { load.usual_percent };
        let interval = load.value_bytes * MILLISECOND * 100 / (load.bytes_per_ms * percent).max(1);
        self.queue.push(self.at + interval, Event::LoadTurn);
        self.send_write(&load, 1);
        let late =
            self.workloads.load.pending.values_mut().filter(|(sent_at, _)| sent_at + load.patience < self.at);
        for attempt in Vec::from_iter(late.filter_map(|(sent_at, tries)| Some((*sent_at, tries.take()?)))) {
            self.retry_write(&load, attempt, "its client gave up")?;
        }
        if load.is_judged { self.check_calm(&load) } else { Ok(()) }
    }

    fn send_write(&mut self, load: &Load, tries: u32) {
        self.workloads.load.attempts += 1;
        let number = self.workloads.load.attempts;
        let node = ((number % load.entries.max(1) as u64 + self.scenario.chance) % 3) as usize;
        let node = (node + usize::from(self.narrow_links.faulty == Some(node))) % 3;
        let keys = if load.is_judged { 1000 } else { 2 };
        let key = Bytes::from(format!("load{}", number % keys));
        let (generation, now) = (self.nodes[node].generation, self.nodes[node].now(self.at));
        let Some(process) = &mut self.nodes[node].process else { return };
        let placement = &process.placement;
        let group = placement.group_at(placement.location_of(&key));
        let arguments = vec![Bytes::from_static(b"set"), key, self.workloads.load.value.clone()];
        let command = Command::lookup(&arguments[0]).expect("a command");
        let call = Call::Command { command, arguments, token: None };
        let mut request =
            process.frontend.request(group, call, Now { time: now.time + LONGER_TIMEOUT, ..now });
        request.connection = u64::MAX / 4 + number;
        (request.partition_count, request.keyspaces) =
            (placement.partition_count(), placement.keyspaces_numbered);
        self.workloads.load.pending.insert((node, generation, request.id), (self.at, Some(tries)));
        self.enqueue(node, generation, Input::Request(request));
    }

    fn retry_write(&mut self, load: &Load, attempt: (TrueTime, u32), why: &str) -> Result<(), Violation> {
        let (sent_at, tries) = attempt;
        if load.is_judged
            && (load.narrow == Narrow::ToFollower
                || load.burst_percent < 100
                || (sent_at >= RECOVERED_AT && tries == 1))
        {
            let text = format!("a write of {} ms failed without overload: {why}", sent_at / MILLISECOND);
            return Err(Violation::new("overload", text));
        }
        if tries < TRIES && self.stages.current == Stage::Break {
            self.send_write(load, tries + 1);
        }
        Ok(())
    }

    pub(super) fn on_load_reply(
        &mut self,
        to: (usize, u64, RequestId),
        reply: &Reply,
    ) -> Result<(), Violation> {
        let Some(load) = self.scenario.load.clone() else { return Ok(()) };
        let now = self.nodes[to.0].now(self.at);
        if let (Some(process), Reply::Done(_)) = (self.process(to.0, to.1), reply) {
            process.frontend.restart_timeouts_behind(to.2, now);
        }
        let Some((sent_at, tries)) = self.workloads.load.pending.remove(&to) else { return Ok(()) };
        match reply {
            Reply::Done(_) => {
                let is_forwarded = self.leader_under_load().is_some_and(|leader| leader != to.0);
                self.workloads.load.needed_bytes += load.value_bytes * (2 + u64::from(is_forwarded));
                self.workloads.load.served_in_burst +=
                    u64::from(tries.is_some() && SHEDDING.contains(&self.at));
                Ok(())
            }
            // A failover may leave outcomes unknown.
            Reply::Unknown(_) if load.is_judged && load.narrow != Narrow::FromLeader => {
                Err(Violation::new("overload", format!("{reply:?}")))
            }
            _ => {
                tries.map_or(Ok(()), |tries| self.retry_write(&load, (sent_at, tries), &format!("{reply:?}")))
            }
        }
    }

    fn leader_under_load(&self) -> Option<usize> {
        let groups = self.operator.newest().placement();
        let group = groups.group_at(groups.location_of(b"load"));
        self.index_of.get(&self.oracles.leaders.latest(group)?).copied()
    }

    fn check_calm(&self, load: &Load) -> Result<(), Violation> {
        let allowed = usize::from(load.narrow == Narrow::FromLeader);
        let has_changed =
            |(group, term): &&(PartitionId, u64)| self.oracles.leaders.changes_since(*group, *term) > allowed;
        if let Some((group, _)) = self.workloads.load.terms.iter().find(has_changed) {
            return Err(Violation::new("churn", format!("load has cost group {:x} its leader", group.0)));
        }
        match self.narrow_links.longest_queue(self.at) {
            ..MAX_QUEUE => Ok(()),
            queue => Err(Violation::new("overload", format!("a link has queued {} ms", queue / MILLISECOND))),
        }
    }

    fn check_throughput(&self, load: &Load) -> Result<(), Violation> {
        let (carried, needed) = (self.narrow_links.carried_bytes, self.workloads.load.needed_bytes);
        let possible = (SHEDDING.end - SHEDDING.start) / MILLISECOND * load.bytes_per_ms / load.value_bytes;
        let possible =
            if load.narrow == Narrow::All { possible } else { possible * load.burst_percent / 100 };
        let text = match self.workloads.load.served_in_burst {
            served if load.burst_percent > 100 && served * 10 < possible * 8 => {
                format!("{served} writes were served while {possible} were possible")
            }
            _ if !(needed * 9..needed * 12).contains(&(carried * 10)) => {
                format!("the links carried {carried} bytes for {needed}")
            }
            _ => return Ok(()),
        };
        Err(Violation::new("overload", text))
    }
}
