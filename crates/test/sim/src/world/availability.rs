//! The oracle of lasting faults: every healthy node keeps serving every group, and leaders do not churn.
//!
//! Each node has a writer and a reader for each partition. Like a real client, each waits for one reply
//! before it sends its next request.

use std::time::Duration;

use bytes::Bytes;
use consort_cluster::Reply;
use consort_cluster::contract::Input;
use consort_cluster::model::request::{Call, RequestId};
use consort_data::{Command, KeyLocator};
use consort_types::{Now, PartitionId};

use super::{Event, Stage, World};
use crate::clock::{MILLISECOND, SECOND, TrueTime};
use crate::oracle::Violation;
use crate::scenario::{Fault, LastingFault, Outage, Partial};

const TURN: TrueTime = 50 * MILLISECOND;
const BOUND: TrueTime = 3 * SECOND;
const DISK_BOUND: TrueTime = 5 * SECOND;
const BOUND_AFTER_STALLS: TrueTime = 5 * SECOND;
/// Makes up the server's default request timeout. A shorter one would free waiting clients early.
const LONGER_TIMEOUT: Duration = Duration::from_secs(2);
/// A fault may cost a group a failover, one return to the node, and a second failover.
const MAX_CHANGES_PER_FAULT: usize = 3;

#[derive(Debug)]
struct Probe {
    node: usize,
    words: Vec<Bytes>,
    pending: Option<RequestId>,
    served_at: TrueTime,
    last_failure: Option<Reply>,
}

#[derive(Debug, Default)]
pub(super) struct Availability {
    probes: Vec<Probe>,
    faulty: Vec<usize>,
    /// Each group's term when the faults began.
    terms: Option<Vec<(PartitionId, u64)>>,
}

impl World {
    pub(super) fn start_probes(&mut self) {
        let Some(partial) = &self.scenario.partial else { return };
        let at = if partial.idle { partial.at } else { partial.at.saturating_sub(10 * TURN) };
        self.queue.push(at, Event::ProbeTurn);
        for (node, partition) in (0..self.nodes.len())
            .flat_map(|node| (0..self.scenario.partitions).map(move |partition| (node, partition)))
        {
            let key = self.key_in(PartitionId(partition), "available");
            // A read may wait for a pending write of its key, which is never stored if no disk works.
            let read = match partial.outage {
                Some(Outage::AllDisksFull | Outage::AllDisksHung) => {
                    self.key_in(PartitionId(partition), "unwritten")
                }
                _ => key.clone(),
            };
            for text in [format!("incr {key}"), format!("get {read}")] {
                let words = text.split(' ').map(|word| Bytes::from(word.to_owned())).collect();
                self.oracles.availability.probes.push(Probe {
                    node,
                    words,
                    pending: None,
                    served_at: at,
                    last_failure: None,
                });
            }
        }
    }

    pub(super) fn on_probe_turn(&mut self) -> Result<(), Violation> {
        let Some(partial) = self.scenario.partial.clone().filter(|_| self.stages.current == Stage::Break)
        else {
            return Ok(());
        };
        self.queue.push(self.at + TURN, Event::ProbeTurn);
        if self.at >= partial.at && self.oracles.availability.terms.is_none() {
            let groups: Vec<_> =
                self.operator.newest().placement().all().chain([consort_types::CATALOGUE]).collect();
            self.oracles.availability.terms = Some(
                groups.into_iter().map(|group| (group, self.oracles.leaders.latest_term(group))).collect(),
            );
            let faulty = self.begin_lasting_faults(&partial.faults);
            self.oracles
                .availability
                .probes
                .retain(|probe| partial.balancer || !faulty.contains(&probe.node));
            self.oracles.availability.faulty = faulty;
            partial.outage.into_iter().for_each(|outage| self.begin_outage(outage));
        }
        (0..self.oracles.availability.probes.len()).for_each(|index| self.send_probe(index));
        self.check_full_nodes()?;
        self.check_served(&partial).and_then(|()| self.check_churn(&partial))
    }

    fn send_probe(&mut self, index: usize) {
        let probe = &mut self.oracles.availability.probes[index];
        let (node, generation, now) =
            (probe.node, self.nodes[probe.node].generation, self.nodes[probe.node].now(self.at));
        let is_due = probe.pending.is_none() && self.at >= probe.served_at + TURN;
        let Some(process) = self.nodes[node].process.as_mut().filter(|_| is_due) else { return };
        let group = process.placement.group_at(process.placement.location_of(&probe.words[1]));
        let command = Command::lookup(&probe.words[0]).expect("a command");
        let call = Call::Command { command, arguments: probe.words.clone(), token: None };
        let mut request =
            process.frontend.request(group, call, Now { time: now.time + LONGER_TIMEOUT, ..now });
        request.connection = u64::MAX / 2 + index as u64;
        probe.pending = Some(request.id);
        self.enqueue(node, generation, Input::Request(request));
    }

    pub(super) fn on_probe_reply(&mut self, node: usize, id: RequestId, reply: &Reply) {
        let mut probes = self.oracles.availability.probes.iter_mut();
        let Some(probe) = probes.find(|probe| (probe.node, probe.pending) == (node, Some(id))) else {
            return;
        };
        probe.pending = None;
        match reply {
            Reply::Done(value) if !value.is_error() => {
                (probe.served_at, probe.last_failure) = (self.at, None);
                self.counters.add("check.served_despite_faults");
            }
            failure => probe.last_failure = Some(failure.clone()),
        }
    }

    pub(super) fn is_healthy(&self, node: usize) -> bool {
        !self.oracles.availability.faulty.contains(&node)
    }

    /// How many of the node's readers and writers have been served within the last `period`.
    pub(super) fn requests_served(&self, node: usize, period: TrueTime) -> usize {
        let is_served = |probe: &&Probe| {
            probe.node == node && (probe.served_at..probe.served_at + period).contains(&self.at)
        };
        self.oracles.availability.probes.iter().filter(is_served).count()
    }

    fn check_served(&self, Partial { faults, outage, .. }: &Partial) -> Result<(), Violation> {
        let is_disk = |fault| {
            matches!(fault, &(LastingFault::DiskFull | LastingFault::DiskHung | LastingFault::DiskSlow))
        };
        let stalls = self.scenario.faults.iter().filter(|planned| planned.fault == Fault::Pause).count();
        let bound = match () {
            () if faults.iter().any(is_disk) || outage.is_some() => DISK_BOUND,
            () if stalls * 2 >= self.nodes.len() => BOUND_AFTER_STALLS,
            () => BOUND,
        };
        let must_serve = |probe: &&Probe| match outage {
            None => self.is_healthy(probe.node),
            Some(Outage::AllDisksFull | Outage::AllDisksHung) => probe.words[0] == "get",
            Some(Outage::SitesApart | Outage::TwoCrashed) => false,
        };
        let Some(probe) = self
            .oracles
            .availability
            .probes
            .iter()
            .filter(must_serve)
            .find(|probe| self.at > probe.served_at + bound)
        else {
            return Ok(());
        };
        let Probe { node, words, served_at, last_failure, .. } = probe;
        let (node, since) = (node + 1, served_at / MILLISECOND);
        let faults = outage.map_or(format!("{faults:?}"), |outage| format!("{outage:?}"));
        let text =
            format!("with {faults}, node {node} has not served {words:?} since {since} ms: {last_failure:?}");
        Err(Violation::new("availability", text))
    }

    fn check_churn(&self, Partial { faults, outage, .. }: &Partial) -> Result<(), Violation> {
        let allowed = (faults.iter().filter(|fault| **fault != LastingFault::AllDisksSlow).count()
            + usize::from(outage.is_some()))
            * MAX_CHANGES_PER_FAULT;
        for &(group, term) in self.oracles.availability.terms.iter().flatten() {
            let changes = self.oracles.leaders.changes_since(group, term);
            if changes > allowed {
                let text =
                    format!("with {faults:?}, group {:x} has changed its leader {changes} times", group.0);
                return Err(Violation::new("churn", text));
            }
        }
        Ok(())
    }
}
