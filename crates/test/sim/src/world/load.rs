//! The clients of a [`Load`], and its oracle: overload makes the excess wait, and nothing else.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use consort_cluster::Reply;
use consort_cluster::contract::Input;
use consort_cluster::model::request::{Call, RequestId};
use consort_data::{Command, KeyLocator};
use consort_raft::group::Acknowledgement;
use consort_types::{CATALOGUE, Now, PartitionId};

use super::{Event, Stage, World};
use crate::clock::{MILLISECOND, SECOND, TrueTime};
use crate::oracle::Violation;
use crate::scenario::{Limit, Load, Narrow, Requests};

/// A cluster that keeps up at first must not collapse later, so this part is also judged alone.
const LATE_BURST: Range<TrueTime> = Load::BURST.start + 4 * SECOND..Load::BURST.end;
/// The promised pause for one faulty node.
const FAILOVER: TrueTime = 3 * SECOND;
/// Reads are of the keys that this many writes have filled.
const READ_KEYS: u64 = 4;
/// The small entries that the ordinary clients may have in flight.
const OTHER_ENTRIES: u64 = 32;
/// The longest wait for admission, and a timeout.
const MAX_REPLY_TIME: TrueTime = 36 * SECOND;
const FIRST_CONNECTION: u64 = u64::MAX / 4;
const MAX_QUEUE: TrueTime = 2 * SECOND;
/// Makes up the server's default request timeout.
const LONGER_TIMEOUT: Duration = Duration::from_secs(2);

/// The number that chooses a request's key and node, and its tries so far.
type Tries = (u64, u64);

#[derive(Debug, Default)]
pub(super) struct LoadClients {
    attempts: u64,
    has_ended: bool,
    value: Bytes,
    /// By node, process and request: when it was sent, and its number of tries while its client waits.
    pending: BTreeMap<(usize, u64, RequestId), (TrueTime, Option<Tries>)>,
    /// When each request was done, and whether its client was still waiting.
    done: Vec<(TrueTime, bool)>,
    /// When the client of each request gives up, and its connection.
    timeouts: VecDeque<(TrueTime, (usize, u64, RequestId), u64)>,
    queues_checked_at: TrueTime,
    /// The bytes that the writes that ran had to take to other nodes.
    needed_bytes: u64,
    terms: Vec<(PartitionId, u64)>,
}

impl LoadClients {
    /// A request and its key.
    fn call(&self, load: &Load, number: u64) -> (Bytes, Call) {
        let keys = match load.requests {
            _ if !load.is_judged => 2,
            Requests::Reads => READ_KEYS,
            _ => 1000,
        };
        let key = Bytes::from(format!("load{}", number % keys));
        let command = |name: &'static str, rest: &[Bytes]| {
            (Command::lookup(name.as_bytes()).expect("a command"), [&[Bytes::from(name)], rest].concat())
        };
        let is_costly = load.limit == Limit::Processor;
        let lookups = if is_costly { Load::COSTLY_LOOKUPS } else { 1 };
        let set = command("set", &[key.clone(), self.value.clone()]);
        let exists = || command("exists", &vec![key.clone(); lookups as usize]);
        let (command, arguments) = match load.requests {
            Requests::Writes if is_costly => {
                let script = format!(
                    "for _=1,{lookups} do redis.call('EXISTS',KEYS[1]) end redis.call('SET',KEYS[1],ARGV[1])"
                );
                command("eval", &[script.into(), "1".into(), key.clone(), self.value.clone()])
            }
            Requests::Reads if is_costly => exists(),
            Requests::Reads if number > READ_KEYS => command("get", std::slice::from_ref(&key)),
            Requests::Writes | Requests::Reads => set,
            Requests::Transactions => {
                let commands = vec![exists(), set];
                return (key, Call::Transaction { commands, watches: Vec::new() });
            }
        };
        (key, Call::Command { command, arguments, token: None })
    }
}

impl World {
    /// Leaves the limit to the faulty node, if there is one.
    fn single_out(&mut self, load: &Load) {
        let Some(faulty) = self.narrow_links.faulty else { return };
        match load.limit {
            Limit::Link => {}
            Limit::Disk => {
                let others = self.nodes.iter_mut().enumerate().filter(|(node, _)| *node != faulty);
                others.for_each(|(_, node)| node.disk_queue.bytes_per_ms *= 100);
            }
            Limit::Processor if load.has_quotas || self.scenario.chance.is_multiple_of(2) => {
                let limited =
                    self.nodes.iter_mut().enumerate().filter(|(node, _)| load.has_quotas || *node == faulty);
                for process in limited.filter_map(|(_, node)| node.process.as_mut()) {
                    process.quota = Some(Default::default());
                }
            }
            Limit::Processor => self.throttle(faulty, self.scenario.breaks_until),
        }
    }

    pub(super) fn on_load_turn(&mut self) -> Result<(), Violation> {
        let Some(load) = self.scenario.load.clone() else { return Ok(()) };
        if self.stages.current != Stage::Break {
            if std::mem::replace(&mut self.workloads.load.has_ended, true) {
                // The clients leave, or their backlog would keep the nodes overloaded.
                for (node, generation, id) in std::mem::take(&mut self.workloads.load.pending).into_keys() {
                    let connection = FIRST_CONNECTION + id.0;
                    self.enqueue(node, generation, Input::Closed { connection, is_lone: true });
                }
                return Ok(());
            }
            self.queue.push(self.at + 700 * MILLISECOND, Event::LoadTurn);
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
            self.single_out(&load);
        }
        let percent = if Load::BURST.contains(&self.at) { load.burst_percent } else { load.usual_percent };
        let interval = self.scenario.service_time(&load) * 100 / percent.max(1);
        self.queue.push(self.at + interval, Event::LoadTurn);
        self.send_request(&load, None, 1);
        self.give_up_late_requests(&load)?;
        if load.is_judged && self.at >= self.workloads.load.queues_checked_at + MAX_QUEUE / 20 {
            self.workloads.load.queues_checked_at = self.at;
            self.check_queues(&load)?;
        }
        if load.is_judged || load.has_quotas { self.check_calm(&load) } else { Ok(()) }
    }

    fn give_up_late_requests(&mut self, load: &Load) -> Result<(), Violation> {
        while let Some((_, request, connection)) =
            self.workloads.load.timeouts.pop_front_if(|(due, ..)| *due < self.at)
        {
            let pending = self.workloads.load.pending.get_mut(&request);
            let Some(attempt) = pending.and_then(|(sent_at, tries)| Some((*sent_at, tries.take()?))) else {
                continue;
            };
            if load.closes {
                self.enqueue(request.0, request.1, Input::Closed { connection, is_lone: true });
            }
            self.retry_request(load, attempt, "its client gave up")?;
        }
        Ok(())
    }

    fn send_request(&mut self, load: &Load, repeated: Option<u64>, tries: u64) {
        self.workloads.load.attempts += 1;
        let number = repeated.unwrap_or(self.workloads.load.attempts);
        let node = ((number % load.entries.max(1) as u64 + self.scenario.chance) % 3) as usize;
        let node = (node + usize::from(self.narrow_links.faulty == Some(node))) % 3;
        let (key, call) = self.workloads.load.call(load, number);
        let (generation, now) = (self.nodes[node].generation, self.nodes[node].now(self.at));
        let Some(process) = &mut self.nodes[node].process else { return };
        let placement = &process.placement;
        let group = placement.group_at(placement.location_of(&key));
        let mut request =
            process.frontend.request(group, call, Now { time: now.time + LONGER_TIMEOUT, ..now });
        request.connection = FIRST_CONNECTION + request.id.0;
        (request.partition_count, request.keyspaces) =
            (placement.partition_count(), placement.keyspaces_numbered);
        let id = (node, generation, request.id);
        self.workloads.load.timeouts.push_back((self.at + load.patience, id, request.connection));
        self.workloads.load.pending.insert(id, (self.at, Some((number, tries))));
        self.enqueue(node, generation, Input::Request(request));
    }

    fn retry_request(&mut self, load: &Load, attempt: (TrueTime, Tries), why: &str) -> Result<(), Violation> {
        let (sent_at, (number, tries)) = attempt;
        let is_failing_over = load.narrow == Narrow::FromLeader && sent_at < Load::BEGINS_AT + FAILOVER;
        if load.is_judged
            && (load.narrow == Narrow::ToFollower
                || (load.burst_percent < 100 && !is_failing_over)
                || (sent_at >= load.recovered_at() && tries == 1))
        {
            let text = format!("a request of {} ms failed without overload: {why}", sent_at / MILLISECOND);
            return Err(Violation::new("overload", text));
        }
        if tries < Load::TRIES && self.stages.current == Stage::Break {
            // A client that closes its connection opens another to the same address.
            self.send_request(load, load.closes.then_some(number), tries + 1);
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
            Reply::Done(value) if load.is_judged && value.is_error() => {
                Err(Violation::new("reply", format!("{value:?}")))
            }
            Reply::Done(_) => {
                let is_forwarded = self.leader_under_load().is_some_and(|leader| leader != to.0);
                let copies = if load.requests == Requests::Reads { 1 } else { 2 + u64::from(is_forwarded) };
                self.workloads.load.needed_bytes += load.value_bytes * copies;
                self.workloads.load.done.push((self.at, tries.is_some()));
                Ok(())
            }
            // A failover may leave outcomes unknown.
            Reply::Unknown(_) if load.is_judged && load.narrow != Narrow::FromLeader => {
                Err(Violation::new("overload", format!("{reply:?}")))
            }
            _ if load.is_judged
                && load.narrow == Narrow::All
                && tries.is_some()
                && self.at < sent_at + Load::MIN_WAIT =>
            {
                Err(Violation::new(
                    "patience",
                    format!("{reply:?} after {} ms", (self.at - sent_at) / MILLISECOND),
                ))
            }
            _ => tries
                .map_or(Ok(()), |tries| self.retry_request(&load, (sent_at, tries), &format!("{reply:?}"))),
        }
    }

    fn leader_under_load(&self) -> Option<usize> {
        let groups = self.operator.newest().placement();
        let group = groups.group_at(groups.location_of(b"load"));
        self.index_of.get(&self.oracles.leaders.latest(group)?).copied()
    }

    fn check_calm(&self, load: &Load) -> Result<(), Violation> {
        // A follower with a slow disk or processor may lead other groups.
        let allowed = usize::from(
            load.narrow == Narrow::FromLeader
                || (load.narrow == Narrow::ToFollower && load.limit != Limit::Link),
        );
        let has_changed =
            |(group, term): &&(PartitionId, u64)| self.oracles.leaders.changes_since(*group, *term) > allowed;
        if let Some((group, _)) = self.workloads.load.terms.iter().find(has_changed) {
            return Err(Violation::new("churn", format!("load has cost group {:x} its leader", group.0)));
        }
        // A failover may find the former primary ahead, but the switchover that follows must hold. An
        // elected leader that resigns before it has passed its log on is elected again.
        let was_handed_back = |(group, term): &&(PartitionId, u64)| {
            load.limit == Limit::Link
                && match group.is_raft() {
                    true => self.oracles.leaders.latest_term(*group) > term + 1,
                    false => self.oracles.leaders.unled_terms_since(*group, *term) > 1,
                }
        };
        if let Some((group, _)) = self.workloads.load.terms.iter().find(was_handed_back) {
            return Err(Violation::new("churn", format!("group {:x} goes back and forth", group.0)));
        }
        match self.narrow_links.longest_queue(self.at) {
            ..MAX_QUEUE => Ok(()),
            queue => Err(Violation::new("overload", format!("a link has queued {} ms", queue / MILLISECOND))),
        }
    }

    /// Work that a node has accepted waits in memory: in an inbox, for the disk, or to be applied.
    fn check_queues(&self, load: &Load) -> Result<(), Violation> {
        if self.workloads.load.pending.values().any(|(sent_at, _)| self.at > sent_at + MAX_REPLY_TIME) {
            return Err(Violation::new("replies", "a request waits without a limit"));
        }
        // Replicas hold a primary's answered writes until the slowest has them, which its lag limits bound.
        let is_ahead = load.narrow == Narrow::ToFollower
            && matches!(self.scenario.acknowledgement, Some(Acknowledgement::SemiSync(_)));
        let processes = self.nodes.iter().filter_map(|node| node.process.as_ref()).filter(|_| is_ahead);
        let all = Vec::from_iter(processes.flat_map(|process| process.shard.status()));
        let answered =
            |group| all.iter().filter(|it| it.partition == group).map(|it| it.applied).max().unwrap_or(0);
        let healthy =
            self.nodes.iter().enumerate().filter(|(node, _)| self.narrow_links.faulty != Some(*node));
        for (node, process) in healthy.filter_map(|(_, node)| Some((node, node.process.as_ref()?))) {
            let oldest = process.threads.iter().filter_map(|thread| thread.waits_since()).min();
            let statuses = process.shard.status().into_iter().filter(|status| status.ordered().is_some());
            let unapplied: u64 = statuses
                .map(|status| {
                    status.last_index.saturating_sub(status.applied.max(answered(status.partition)))
                })
                .sum();
            let unapplied = unapplied.saturating_sub(OTHER_ENTRIES) * self.scenario.service_time(load);
            for (place, queue) in [
                ("a worker", self.at - oldest.unwrap_or(self.at)),
                ("the disk", node.disk_queue.until_empty(self.at)),
                ("the unapplied log", unapplied),
            ] {
                if queue >= MAX_QUEUE {
                    let text = format!("{place} of node {} has queued {} ms", node.id.0, queue / MILLISECOND);
                    return Err(Violation::new("overload", text));
                }
            }
        }
        Ok(())
    }

    fn check_bytes(&self, load: &Load) -> Result<(), Violation> {
        let clients = &self.workloads.load;
        let (carried, needed) = (self.narrow_links.carried_bytes, clients.needed_bytes);
        let stored = self.nodes.iter().map(|node| node.disk_queue.transferred_bytes).min().unwrap_or(0);
        let written = clients.done.len() as u64 * load.value_bytes;
        // A read may need no link, and a follower with a narrow disk has not received everything yet.
        let is_exact =
            load.requests != Requests::Reads && (load.limit == Limit::Link || load.narrow == Narrow::All);
        let text = match load.limit {
            // Its values are smaller than their headers.
            Limit::Processor => return Ok(()),
            _ if carried * 10 >= needed * 12 || (is_exact && carried * 10 < needed * 9) => {
                format!("the links carried {carried} bytes for {needed}")
            }
            _ if stored * 10 >= written * 12 => {
                format!("every disk took {stored} bytes or more for {written}")
            }
            _ => return Ok(()),
        };
        Err(Violation::new("overload", text))
    }

    fn check_throughput(&mut self, load: &Load) -> Result<(), Violation> {
        self.check_bytes(load)?;
        if load.burst_percent <= 100 {
            // No request was allowed to fail.
            return Ok(());
        }
        let best_percent = match (load.narrow, load.limit) {
            (Narrow::All, Limit::Processor) if self.scenario.merged => 100 * load.entries as u64,
            (Narrow::All, _) => 100,
            _ => load.burst_percent,
        };
        let pause = if load.narrow == Narrow::FromLeader { FAILOVER } else { 0 };
        for period in [LATE_BURST, Load::BURST.start + pause..Load::BURST.end] {
            let possible = (period.end - period.start) * best_percent.min(load.burst_percent)
                / 100
                / self.scenario.service_time(load);
            let done = self.workloads.load.done.iter().filter(|(at, _)| period.contains(at));
            let (completed, served) =
                (done.clone().count(), done.filter(|(_, is_awaited)| *is_awaited).count() as u64);
            if served * 10 < possible * 8 {
                let from = period.start / SECOND;
                let text = format!(
                    "from {from} s, {served} of {completed} replies were in time, and {possible} possible"
                );
                return Err(Violation::new("overload", text));
            }
        }
        self.counters.add("check.bursts");
        Ok(())
    }
}
