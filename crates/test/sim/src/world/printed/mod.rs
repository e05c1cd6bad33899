//! Checks what `KEYSPACE INFO` and `KEYSPACE EXPLAIN` print against what happens. The expectations come from
//! the shipped functions that those commands render, and the observations from replies and replicas.
//!
//! This module injects the scenario's fault and alteration. `copies` checks what could be lost, `reads` what
//! reads see, and `outcomes` what each side serves.

mod copies;
mod outcomes;
mod reads;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use consort_cluster::catalogue::{Catalogue, Change, Explanation, Fault, Promise, explain, promise};
use consort_cluster::contract::Input;
use consort_cluster::model::consistency::Consistency;
use consort_cluster::model::request::{Call, RequestId, RequestOptions};
use consort_cluster::{Reply, Version};
use consort_data::{Command, KeyLocator};
use consort_types::{NodeId, PartitionId};

use super::{FaultEnd, Stage, World};
use crate::clock::{SECOND, TrueTime};
use crate::network::{Effect, links_between};
use crate::oracle::Violation;
use crate::scenario::{Alteration, Promises, Scenario};

/// A node, its generation and its request.
type Sent = (usize, u64, RequestId);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Operation {
    /// Adds a new member to the group's set.
    Write,
    /// Reads that set, by default at the strategy's own level.
    Read(Option<Consistency>),
}

#[derive(Clone, Debug)]
struct Probe {
    node: usize,
    group: PartitionId,
    operation: Operation,
    /// Also names the connection, and the member that a write adds.
    number: u64,
    at: TrueTime,
    catalogue: Arc<Catalogue>,
}

#[derive(Debug)]
struct Injected {
    fault: Fault,
    catalogue: Arc<Catalogue>,
    at: TrueTime,
}

#[derive(Debug, Default)]
pub(super) struct Printed {
    keys: BTreeMap<PartitionId, Bytes>,
    turns: usize,
    probes: u64,
    pending: BTreeMap<Sent, Probe>,
    injected: Option<Injected>,
    is_altered: bool,
    copies: copies::Holders,
    /// The acknowledged writes, with the times of their replies.
    written: Vec<(Probe, TrueTime)>,
    outcomes: outcomes::Outcomes,
}

fn promised(catalogue: &Catalogue) -> Promise {
    promise(catalogue, &catalogue.keyspaces[&b""[..]].policy)
}

fn explained(catalogue: &Catalogue, fault: &Fault) -> Explanation {
    explain(catalogue, b"", fault).expect("the default keyspace exists")
}

impl World {
    pub(super) fn step_printed(&mut self) -> Result<(), Violation> {
        let is_running = matches!(self.stages.current, Stage::Break | Stage::Calm) && self.at >= 2 * SECOND;
        let Some(promises) = self.scenario.promises.clone().filter(|_| is_running) else { return Ok(()) };
        if self.oracles.printed.keys.is_empty() {
            let placement = self.operator.newest().placement();
            let keys = (0..64).map(|number| Bytes::from(format!("printed.{number}")));
            self.oracles.printed.keys =
                keys.map(|key| (placement.group_at(placement.location_of(&key)), key)).collect();
        }
        self.recheck_printed_copies()?;
        if self.stages.current == Stage::Break {
            if self.at >= promises.alters_at && !std::mem::replace(&mut self.oracles.printed.is_altered, true)
            {
                let change = promises.alteration.clone().map(|alteration| self.change_for(alteration));
                self.counters.add_many("printed.altered", change.is_some().into());
                self.operator.request(change);
            }
            if self.at >= promises.fails_at && self.oracles.printed.injected.is_none() {
                self.inject(&promises);
            }
            self.step_outcomes(&promises)?;
        }
        self.oracles.printed.turns += 1;
        for group in Vec::from_iter(self.oracles.printed.keys.keys().copied()) {
            self.probe(self.oracles.printed.turns % self.nodes.len(), group, Operation::Write);
        }
        Ok(())
    }

    fn change_for(&self, alteration: Alteration) -> Change {
        let altered = match alteration {
            Alteration::Finalize => {
                let supported = self.nodes.iter().map(|node| (node.id, Version::NEWEST)).collect();
                return Change::Finalize { to: Version::NEWEST, supported };
            }
            Alteration::Region(region) => {
                return Change::Region { node: self.nodes[0].id, region, is_witness: false };
            }
            Alteration::Quorums(options) => Scenario { leaderless: Some(options), ..self.scenario.clone() },
            Alteration::Ack(level) => Scenario { acknowledgement: Some(level), ..self.scenario.clone() },
        };
        let policy = super::operator::policy_of(&altered).expect("the keyspace has groups");
        Change::AlterKeyspace { prefix: Bytes::new(), policy, read: None, regions: None }
    }

    fn inject(&mut self, promises: &Promises) {
        let (hit, spared): (Vec<usize>, Vec<usize>) =
            (0..self.nodes.len()).partition(|node| promises.nodes[*node].is_hit);
        let ids =
            |nodes: &[usize]| -> BTreeSet<NodeId> { nodes.iter().map(|node| self.nodes[*node].id).collect() };
        let fault = if promises.crashes {
            Fault::Down(ids(&hit))
        } else {
            Fault::Partitioned(ids(&hit), ids(&spared))
        };
        self.log(|| format!("{fault:?} begins"));
        self.oracles.printed.injected =
            Some(Injected { fault, catalogue: self.operator.newest().clone(), at: self.at });
        // The fault ends with the stage.
        let number = self.faults.next_number();
        if !promises.crashes {
            return self.network.add(number, Effect::Cut(links_between(&hit, &spared)));
        }
        for &node in &hit {
            self.record_disk(node);
            self.kill_node(node, true);
            self.nodes[node].down_faults += 1;
        }
        self.faults.ends.insert(number, FaultEnd::Start(hit));
    }

    /// Returns the probe's number, unless the node serves no clients.
    fn probe(&mut self, node: usize, group: PartitionId, operation: Operation) -> Option<u64> {
        let catalogue = self.operator.newest().clone();
        let (id, generation, now) =
            (self.nodes[node].id, self.nodes[node].generation, self.nodes[node].now(self.at));
        let process = self.nodes[node].process.as_mut().filter(|_| !catalogue.witness_nodes.contains(&id))?;
        self.oracles.printed.probes += 1;
        let (number, key) = (self.oracles.printed.probes, self.oracles.printed.keys[&group].clone());
        let (arguments, consistency): (Vec<Bytes>, _) = match operation {
            Operation::Write => (vec!["sadd".into(), key, number.to_string().into()], None),
            Operation::Read(level) => (vec!["smembers".into(), key], level),
        };
        let command = Command::lookup(&arguments[0]).expect("a command");
        let mut request =
            process.frontend.request(group, Call::Command { command, arguments, token: None }, now);
        request.keyspaces = process.placement.keyspaces_numbered;
        request.connection = u64::MAX / 2 + number;
        request.options =
            RequestOptions { consistency, wants_position: consistency.is_some(), ..Default::default() }
                .boxed();
        let probe = Probe { node, group, operation, number, at: self.at, catalogue };
        self.oracles.printed.pending.insert((node, generation, request.id), probe);
        self.enqueue(node, generation, Input::Request(request));
        Some(number)
    }

    pub(super) fn on_printed_reply(&mut self, sent: Sent, reply: &Reply) -> Result<(), Violation> {
        let Some(probe) = self.oracles.printed.pending.remove(&sent) else { return Ok(()) };
        self.oracles.printed.outcomes.on_reply(probe.number, reply);
        match (probe.operation, reply) {
            (Operation::Write, Reply::Done(value)) if !value.is_error() => {
                let group = probe.group;
                self.oracles.printed.written.push((probe, self.at));
                // Replicas outside the write's quorum are most likely to lack it now.
                let reader = self.random.index(self.nodes.len());
                self.probe(reader, group, Operation::Read(None));
                Ok(())
            }
            (Operation::Read(None), Reply::Done(value)) if !value.is_error() => {
                self.check_read(&probe, value)
            }
            _ => Ok(()),
        }
    }
}
