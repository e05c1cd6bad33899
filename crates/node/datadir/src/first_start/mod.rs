//! Decides what a node with an empty data folder does: found the cluster, ask to be admitted, or wait. It
//! does no I/O and reads no clock; `node::first_start` drives it.
//!
//! An empty node stores a random format id and probes the founders in rounds. Empty founders cannot tell a
//! new cluster from a lost one, so they found only while `consort init` asks them to. That takes two steps:
//!
//! 1. A founder that finds all founders empty *proposes* their format ids, and shows them to every probe.
//! 2. It formats its folder once all founders show the same proposal, and accepts only those ids as peers.
//!
//! A wiped folder gets a new id and each founder's proposals only move forward, so all founders were empty at
//! one instant, and two founders never format with different proposals. A founder that misses the second
//! step finds its id at a member, and formats late: it cannot have voted. Every other empty node may have
//! voted under its old identity, so it asks to be admitted under a new one, and never founds afterwards.

use std::collections::BTreeMap;

use consort_types::planted;
use serde::{Deserialize, Serialize};

use crate::identity::FoundingParams;

/// The format id of each founder's data folder, by name.
pub type Formats = BTreeMap<String, u64>;

/// A node's answer to a probe.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    pub name: String,
    pub params: FoundingParams,
    pub stage: Stage,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stage {
    Empty {
        format: u64,
        proposal: Option<Formats>,
    },
    /// The node is empty, but has seen a member of the cluster.
    Joining,
    /// `founders` are those that have not been replaced or removed. An unknown format id is 0.
    Member {
        founders: Formats,
    },
}

/// The result of probing one address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    Status(Status),
    /// A member of this cluster that runs a release beside which this one cannot run.
    OlderMember,
    Failed(String),
}

/// The answers of one round. They need not be from one instant.
#[derive(Clone, Debug, Default)]
pub struct Round {
    /// The other founders in this node's configuration, by name.
    pub founders: BTreeMap<String, Answer>,
    /// The answers at all other known addresses.
    pub others: Vec<Answer>,
    /// A node that knows the cluster and has dialed this one recently.
    pub caller: Option<String>,
    /// Whether `consort init` has recently asked this node to found the cluster.
    pub is_requested: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    /// Format the folder as a founder, and accept only these folders as the other founders'.
    Found(Formats),
    /// Durably record that the cluster exists, then ask its members for admission.
    Join,
    /// Probe again. The text completes "waiting ...".
    Wait(String),
}

/// Deliberate faults that the tests must find.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    FoundsUnasked,
    MajorityFounds,
    FoundsWithoutAgreement,
    FormatIgnored,
    NeverFoundsLate,
    FoundsAfterAsking,
    CallerIgnored,
    ParametersIgnored,
}

/// A node with an empty data folder.
#[derive(Clone, Debug)]
pub struct EmptyNode {
    name: String,
    params: FoundingParams,
    format: u64,
    may_found: bool,
    is_joining: bool,
    proposal: Option<Formats>,
    planted: Option<Bug>,
}

impl EmptyNode {
    /// `format` and `is_joining` come from the data folder. Only a listed founder `may_found`.
    pub fn new(name: String, params: FoundingParams, format: u64, may_found: bool, is_joining: bool) -> Self {
        EmptyNode { name, params, format, may_found, is_joining, proposal: None, planted: None }
    }

    pub fn status(&self) -> Status {
        let stage = match self.is_joining && !planted!(self, Bug::FoundsAfterAsking) {
            true => Stage::Joining,
            false => Stage::Empty { format: self.format, proposal: self.proposal.clone() },
        };
        Status { name: self.name.clone(), params: self.params.clone(), stage }
    }

    pub fn on_round(&mut self, round: &Round) -> Decision {
        let proposed = self.proposal.take();
        let may_found = self.may_found && (!self.is_joining || planted!(self, Bug::FoundsAfterAsking));
        if round.answers().any(Answer::is_member) {
            if may_found && let Some(formats) = self.agreed_formats(round) {
                return Decision::Found(formats);
            }
            self.is_joining = true;
            return Decision::Join;
        }
        if !may_found {
            return Decision::Wait(self.no_member(round));
        }
        let (formats, proposals) = match self.empty_founders(round) {
            Ok(found) => found,
            Err(reason) => return Decision::Wait(reason),
        };
        if let Some(caller) = round.caller.as_ref().filter(|_| !planted!(self, Bug::CallerIgnored)) {
            return Decision::Wait(format!(
                "for a member to answer: all founders are empty, but {caller} knows the cluster and has \
                 dialed this node. List a member among this node's `nodes`. {IF_LOST}"
            ));
        }
        if !round.is_requested && !planted!(self, Bug::FoundsUnasked) {
            return Decision::Wait(
                "for consort init if the cluster is new, or else for a member to dial this node: all \
                 founders are empty"
                    .into(),
            );
        }
        let agrees = |proposal: Option<&Formats>| proposal == Some(&formats);
        let others_agree = proposals.into_iter().all(agrees) || planted!(self, Bug::FoundsWithoutAgreement);
        let is_agreed = others_agree && agrees(proposed.as_ref());
        self.proposal = Some(formats.clone());
        match is_agreed {
            true => Decision::Found(formats),
            false => Decision::Wait("for the founders to agree: all of them are empty".into()),
        }
    }

    /// The founders' format ids, if the cluster was founded with this very folder and still expects it.
    fn agreed_formats(&self, round: &Round) -> Option<Formats> {
        let mut agreed = None;
        for (status, founders) in round.members() {
            // A member that does not list this founder has seen it replaced or removed.
            let format = *founders.get(&self.name)?;
            if status.params == self.params && (format == self.format || planted!(self, Bug::FormatIgnored)) {
                agreed = Some(founders.clone());
            }
        }
        agreed.filter(|_| !planted!(self, Bug::NeverFoundsLate))
    }

    /// The format ids of all founders and the proposals of the others, if all are empty.
    fn empty_founders<'a>(&self, round: &'a Round) -> Result<(Formats, Vec<Option<&'a Formats>>), String> {
        let mut formats = Formats::from([(self.name.clone(), self.format)]);
        let (mut proposals, mut obstacles) = (Vec::new(), Vec::new());
        for (name, answer) in &round.founders {
            match self.empty_founder(name, answer) {
                Ok((format, proposal)) => {
                    formats.insert(name.clone(), format);
                    proposals.push(proposal);
                }
                Err(reason) => obstacles.push(format!("{name}: {reason}")),
            }
        }
        if obstacles.is_empty() || (planted!(self, Bug::MajorityFounds) && formats.len() > obstacles.len()) {
            return Ok((formats, proposals));
        }
        Err(format!(
            "for all founders to be reachable and empty, or for a member to answer ({}). {IF_LOST}",
            obstacles.join("; ")
        ))
    }

    fn empty_founder<'a>(
        &self,
        name: &str,
        answer: &'a Answer,
    ) -> Result<(u64, Option<&'a Formats>), String> {
        let Answer::Status(status) = answer else { return Err(answer.describe()) };
        if status.name != name {
            return Err(format!("its address belongs to {}", status.name.escape_debug()));
        }
        if !planted!(self, Bug::ParametersIgnored) {
            self.params.check_same(&status.params)?;
        }
        match &status.stage {
            Stage::Empty { format, proposal } => Ok((*format, proposal.as_ref())),
            _ => Err(answer.describe()),
        }
    }

    fn no_member(&self, round: &Round) -> String {
        let founders = round.founders.iter().map(|(name, answer)| format!("{name}: {}", answer.describe()));
        let answers: Vec<String> = founders.chain(round.others.iter().map(Answer::describe)).collect();
        let advice = match self.is_joining {
            true => format!(
                "This node has seen the cluster, and will not found another. {IF_LOST}. If all data is lost, \
                 stop all nodes, empty their data folders and restore a backup"
            ),
            false => "This node cannot found a cluster; consort init says why".into(),
        };
        format!("for a member to answer ({}). {advice}", answers.join("; "))
    }
}

pub const IF_LOST: &str =
    "If a majority of the nodes is lost for good, see docs/how-to/recovery.md#recover-from-a-lost-quorum";

impl Answer {
    pub fn is_member(&self) -> bool {
        matches!(self, Answer::OlderMember | Answer::Status(Status { stage: Stage::Member { .. }, .. }))
    }

    pub fn describe(&self) -> String {
        match self {
            Answer::Failed(reason) => reason.clone(),
            Answer::Status(Status { stage: Stage::Empty { .. }, .. }) => "empty".into(),
            Answer::Status(Status { stage: Stage::Joining, .. }) => "empty, but has seen the cluster".into(),
            Answer::Status(_) | Answer::OlderMember => "a member".into(),
        }
    }
}

impl Round {
    fn answers(&self) -> impl Iterator<Item = &Answer> {
        self.founders.values().chain(&self.others)
    }

    fn members(&self) -> impl Iterator<Item = (&Status, &Formats)> {
        self.answers().filter_map(|answer| match answer {
            Answer::Status(status @ Status { stage: Stage::Member { founders }, .. }) => {
                Some((status, founders))
            }
            _ => None,
        })
    }
}

#[cfg(test)]
mod tests;
