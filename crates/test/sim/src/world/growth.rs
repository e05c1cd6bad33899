//! Cross-slot requests in a cluster that splits by itself, and the checks on its growth.
//!
//! Once such a request has been served, the cluster must keep its one partition until an operator splits it.
//! If none is recorded, it must have twelve after a node has joined and stayed, and no earlier. It never
//! makes a keyspace.

use std::collections::BTreeSet;

use bytes::Bytes;
use consort_cluster::catalogue::{Change, MemberState};
use consort_cluster::contract::Input;
use consort_cluster::model::request::{Call, RequestId};
use consort_cluster::model::run::reply_at;
use consort_cluster::model::version::Version;
use consort_cluster::{Reply, Request};
use consort_data::Command;
use consort_resp::ErrorCode;
use consort_types::PartitionId;

use super::{Stage, World};
use crate::clock::{MILLISECOND, TrueTime};
use crate::oracle::Violation;

#[derive(Debug, Default)]
pub(super) struct Growth {
    /// By node, generation and id.
    pending: BTreeSet<(usize, u64, RequestId)>,
    was_served: bool,
    was_refused: bool,
    has_split: bool,
    /// Whether the operator has asked for the split.
    is_requested: bool,
    /// The last tick before the join, and the first at which a member was leaving.
    joined_at: TrueTime,
    left_at: Option<TrueTime>,
}

fn command(words: &[&'static str]) -> (&'static Command, Vec<Bytes>) {
    let arguments: Vec<Bytes> = words.iter().copied().map(Bytes::from).collect();
    (Command::lookup(&arguments[0]).expect("a command"), arguments)
}

/// The kind of request whose commands are a run.
const RUN: u64 = 5;

/// The keys' slots differ, but are close enough to stay in one of twelve partitions.
fn cross_slot_call(kind: u64) -> Call {
    const KEYS: [&str; 2] = ["{b}cross", "{f}cross"];
    let single = |(command, arguments)| Call::Command { command, arguments, token: None };
    match kind {
        0 => single(command(&["msetnx", KEYS[0], "1", KEYS[1], "1"])),
        1 => single(command(&["lcs", KEYS[0], KEYS[1]])),
        2 => single(command(&["eval", "return redis.call('get', ARGV[1])", "1", KEYS[0], KEYS[1]])),
        3 => Call::Fingerprint { keys: KEYS.map(Bytes::from).to_vec() },
        RUN => {
            let commands =
                vec![command(&["incr", KEYS[0]]), command(&["msetnx", KEYS[0], "1", KEYS[1], "1"])];
            Call::Transaction { commands, watches: vec![] }
        }
        _ => {
            Call::Transaction { commands: KEYS.map(|key| command(&["incr", key])).to_vec(), watches: vec![] }
        }
    }
}

impl World {
    /// Sends a request through a node that still sees one partition. Any other would refuse it by itself.
    pub(super) fn send_cross_slot_request(&mut self) {
        let (node, kind) = (self.pick_node(), self.random.below(RUN + 1));
        let (generation, now) = (self.nodes[node].generation, self.nodes[node].now(self.at));
        let Some(process) = self.process(node, generation) else { return };
        if process.placement.partition_count() > 1 {
            return;
        }
        let mut request = process.frontend.request(PartitionId(0), cross_slot_call(kind), now);
        if kind == RUN && process.placement.version >= Version::V5 {
            request.options.get_or_insert_default().is_coalesced = true;
        }
        self.procedures.growth.pending.insert((node, generation, request.id));
        self.enqueue(node, generation, Input::Request(Request { partition_count: 1, ..request }));
    }

    pub(super) fn on_cross_slot_reply(&mut self, request: (usize, u64, RequestId), reply: &Reply) {
        if !self.procedures.growth.pending.remove(&request) {
            return;
        }
        self.log(|| format!("a cross-slot request is answered with {reply:?}"));
        // A request that has waited beyond the split is routed again, and may then span groups.
        let placement = self.nodes[request.0].process.as_ref().map(|process| &process.placement);
        let may_span =
            placement.is_some_and(|placement| placement.partition_count() > 1 && placement.joins_groups());
        // Each command of a run has its own refusal.
        match reply_at(&reply.clone().into_value(), 1) {
            value if !value.is_error() && !may_span => {
                self.counters.add("growth.served");
                self.procedures.growth.was_served = true;
            }
            error if error.error_code() == Some(ErrorCode::CrossSlot) => {
                self.counters.add("growth.refused");
                self.procedures.growth.was_refused = true;
            }
            _ => {}
        }
    }

    pub(super) fn check_automatic_split(&mut self) -> Result<(), Violation> {
        let catalogue = self.operator.newest();
        if !self.scenario.grows {
            return Ok(());
        }
        if catalogue.listed_keyspaces().count() > 1 && self.scenario.program.is_none() {
            return Err(Violation::new("growth", "the cluster makes a keyspace by itself".to_owned()));
        }
        // A program's transactions are also checked through a series of splits.
        let is_kept_whole = catalogue.has_outgrown_one_partition() && !catalogue.splits_automatically();
        if is_kept_whole && self.scenario.program.is_some() && self.stages.current == Stage::Break {
            self.procedures.growth.is_requested = true;
            self.operator.request([Change::Partitions(12)]);
            return Ok(());
        }
        if self.procedures.growth.is_requested {
            return Ok(());
        }
        if catalogue.members.len() + catalogue.removed.len() == self.scenario.founders() {
            self.procedures.growth.joined_at = self.at;
        } else if catalogue.members.values().any(|member| member.state == MemberState::Leaving) {
            self.procedures.growth.left_at.get_or_insert(self.at);
        }
        if catalogue.partitions_wanted > 1 && !std::mem::replace(&mut self.procedures.growth.has_split, true)
        {
            self.counters.add("growth.split");
            let stayed_ms = (self.procedures.growth.left_at.unwrap_or(self.at)
                - self.procedures.growth.joined_at)
                / MILLISECOND;
            // The controller's clock may run fast.
            if stayed_ms < self.scenario.split_after_ms.unwrap_or(0) * 9 / 10 {
                let text = format!("the cluster splits for a member that was additional for {stayed_ms} ms");
                return Err(Violation::new("growth", text));
            }
        }
        let text = match self.procedures.growth {
            Growth { was_served: true, has_split: true, .. } => "is served, and the cluster splits by itself",
            Growth { was_refused: true, has_split: false, .. } => "is refused, but no split is decided",
            _ => return Ok(()),
        };
        Err(Violation::new("growth", format!("a cross-slot request {text}")))
    }

    /// Describes an automatic split or a rise of the replication factor that is overdue.
    pub(super) fn missing_growth(&self) -> Option<String> {
        let catalogue = self.operator.newest();
        let growth = catalogue.growth.as_ref()?;
        let (members, factor) = (catalogue.members.len(), catalogue.settings.replication_factor);
        let is_automatic = self.operator.founding.min_automatic_factor.is_some();
        if is_automatic && members >= 3 && factor < 3 {
            return Some(format!("{members} members keep {factor} copies"));
        }
        let is_due =
            growth.uses.is_empty() && members > if is_automatic { 3 } else { self.scenario.founders() };
        (is_due && catalogue.partitions.len() != 12)
            .then(|| format!("a node has joined, but there are {} partitions", catalogue.partitions.len()))
    }
}
