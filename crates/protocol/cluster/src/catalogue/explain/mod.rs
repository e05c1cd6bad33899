//! Predicts a keyspace's availability under a fault (`KEYSPACE EXPLAIN`).
//!
//! The policy, the placement and the catalogue's current in-sync sets determine the operations that each side
//! of a fault can serve. The replicas' own rules (majorities, in-sync sets, R and W) are applied to the nodes
//! that remain connected. No node is contacted.
//!
//! The summary uses PACELC (Abadi, *Consistency tradeoffs in modern distributed database system design*,
//! Computer 2012): under a network partition (P), availability (A) or consistency (C); else (E), latency (L)
//! or consistency (C).

pub(super) mod latency;
pub(super) mod loss;
pub(super) mod promise;
mod quorums;
pub(super) mod tolerance;

use std::collections::{BTreeMap, BTreeSet};

use consort_raft::group::{Acknowledgement, Configuration, PrimaryReplica};
use consort_raft::quorum::majority;
use consort_types::{NodeId, PartitionId};

use self::loss::Loss;
use self::promise::{Freshness, Promise};
use self::quorums::Quorums;
use super::Catalogue;
use crate::model::locality::Localities;
use crate::model::policy::{Keyspace, Policy};
use crate::model::replica_set::ReplicaSet;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fault {
    None,
    Down(BTreeSet<NodeId>),
    /// A network partition into these two sides. A node on neither side is isolated from all others.
    Partitioned(BTreeSet<NodeId>, BTreeSet<NodeId>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Answer {
    Accepted,
    /// Accepted after a short delay, once another node leads.
    AcceptedAfterFailover,
    /// Served, but may miss writes made on another side.
    PossiblyStale,
    /// Refused before it takes effect.
    Refused,
}

impl Answer {
    pub fn name(self) -> &'static str {
        match self {
            Answer::Accepted => "accepted",
            Answer::AcceptedAfterFailover => "accepted after a failover",
            Answer::PossiblyStale => "possibly stale",
            Answer::Refused => "refused",
        }
    }
}

/// The predicted outcomes for all slots, by range.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Answers(Vec<((u16, u16), Answer)>);

impl Answers {
    pub fn for_all_slots(answer: Answer) -> Answers {
        Answers(vec![((0, consort_data::slot::SLOTS - 1), answer)])
    }

    fn push(&mut self, slots: (u16, u16), answer: Answer) {
        match self.0.last_mut() {
            Some(((_, last), same)) if *same == answer && last.wrapping_add(1) == slots.0 => *last = slots.1,
            _ => self.0.push((slots, answer)),
        }
    }

    pub fn at(&self, slot: u16) -> Option<Answer> {
        self.0.iter().find(|((first, last), _)| (*first..=*last).contains(&slot)).map(|(_, answer)| *answer)
    }

    pub fn worst(&self) -> Option<Answer> {
        self.0.iter().map(|(_, answer)| *answer).max()
    }

    pub fn served_slots(&self) -> usize {
        let served = self.0.iter().filter(|(_, answer)| *answer != Answer::Refused);
        served.map(|((first, last), _)| usize::from(last - first) + 1).sum()
    }

    /// Formats the outcomes, listing slot ranges only if the outcomes differ.
    pub fn text(&self) -> String {
        match &self.0[..] {
            [(_, answer)] => answer.name().into(),
            parts => by_reason(parts.iter().map(|(slots, answer)| (*slots, answer.name().to_owned())))
                .into_iter()
                .map(|(answer, slots)| format!("{answer} for {slots}"))
                .collect::<Vec<_>>()
                .join("; "),
        }
    }
}

/// Groups slot ranges by identical text. Returns each text with its formatted ranges.
fn by_reason(texts: impl Iterator<Item = ((u16, u16), String)>) -> Vec<(String, String)> {
    let mut reasons: Vec<(String, Vec<(u16, u16)>)> = Vec::new();
    for (slots, text) in texts {
        let ranges = match reasons.iter_mut().position(|(known, _)| *known == text) {
            Some(at) => &mut reasons[at].1,
            None => {
                reasons.push((text, Vec::new()));
                &mut reasons.last_mut().expect("just pushed").1
            }
        };
        match ranges.last_mut() {
            Some((_, last)) if last.wrapping_add(1) == slots.0 => *last = slots.1,
            _ => ranges.push(slots),
        }
    }
    let format_ranges = |ranges: Vec<(u16, u16)>| {
        let range = |(first, last): &(u16, u16)| format!("{first}-{last}");
        format!("slots {}", ranges.iter().map(range).collect::<Vec<_>>().join(", "))
    };
    reasons.into_iter().map(|(text, ranges)| (text, format_ranges(ranges))).collect()
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Side {
    pub nodes: Vec<NodeId>,
    /// The nodes that these reach, including themselves.
    pub connected: BTreeSet<NodeId>,
    /// Writes at the keyspace's acknowledgement level.
    pub writes: Answers,
    /// Reads for which the client sets no consistency level.
    pub reads: Answers,
    /// Reads at each consistency level that the strategy supports.
    pub levels: Vec<(&'static str, Answers)>,
    /// Whether keyspaces, members and placement can be changed.
    pub catalogue: bool,
    pub reasons: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Explanation {
    /// A one-line PACELC classification.
    pub pacelc: String,
    /// The sides named in the fault, followed by isolated nodes. A side whose regions or zones have
    /// different outcomes is listed in parts.
    pub sides: Vec<Side>,
    pub min_copies: usize,
    pub loss: Loss,
    /// Describes the acknowledged writes that could be lost permanently.
    pub lost: String,
}

struct GroupAvailability {
    writes: Answer,
    reads: Answer,
    /// Outcomes for strong, bounded, session and eventual reads; `None` if the strategy lacks that level.
    levels: [Option<Answer>; 4],
    reason: Option<String>,
}

impl GroupAvailability {
    fn on_witnesses(self) -> GroupAvailability {
        GroupAvailability {
            writes: Answer::Refused,
            reads: Answer::Refused,
            levels: self.levels.map(|level| level.map(|_| Answer::Refused)),
            reason: Some("only witnesses are here, and they serve no clients".into()),
        }
    }

    fn refuse_writes(self, reason: Option<String>) -> GroupAvailability {
        let Some(reason) = reason.filter(|_| self.writes != Answer::Refused) else { return self };
        // The former reason may still explain the reads.
        let former = self.reason.filter(|_| self.reads == Answer::Refused).map(|former| former + ". ");
        GroupAvailability {
            writes: Answer::Refused,
            reason: Some(former.unwrap_or_default() + &reason),
            ..self
        }
    }
}

const LEVELS: [&str; 4] = ["strong", "bounded", "session", "eventual"];

/// Returns the current leader of a `raft` partition; `None` during an election.
type Leaders<'a> = &'a dyn Fn(PartitionId) -> Option<NodeId>;

/// Explains a keyspace, assuming that its partitions have their preferred leaders. Returns `None` if no
/// keyspace has this prefix.
pub fn explain(catalogue: &Catalogue, prefix: &[u8], fault: &Fault) -> Option<Explanation> {
    let preferred = |partition: PartitionId| catalogue.raft_record(partition)?.replicas.first().copied();
    explain_with_leaders(catalogue, prefix, fault, &preferred)
}

/// Like [`explain`], but uses the actual leaders. The catalogue does not record elections, so it cannot show
/// that a failover is over.
pub fn explain_with_leaders(
    catalogue: &Catalogue,
    prefix: &[u8],
    fault: &Fault,
    leaders: Leaders<'_>,
) -> Option<Explanation> {
    let keyspace = catalogue.keyspaces.get(prefix)?;
    let all: BTreeSet<NodeId> = catalogue.members.keys().copied().collect();
    let sides: Vec<BTreeSet<NodeId>> = match fault {
        Fault::None => vec![all],
        Fault::Down(down) => vec![all.difference(down).copied().collect()],
        Fault::Partitioned(one, other) => {
            let alone = all.iter().filter(|node| !one.contains(node) && !other.contains(node));
            let alone = alone.map(|node| BTreeSet::from([*node]));
            [one.clone(), other.clone()].into_iter().chain(alone).collect()
        }
    };
    let sides = sides.into_iter().filter(|side| !side.is_empty());
    let Promise { freshness, min_copies, .. } = promise::promise(catalogue, &keyspace.policy);
    let (loss, lost) = loss::lost(catalogue, &keyspace.policy, fault, min_copies);
    Some(Explanation {
        pacelc: pacelc(catalogue, keyspace, freshness),
        sides: sides.flat_map(|side| parts_of_side(catalogue, (prefix, keyspace), &side, leaders)).collect(),
        min_copies,
        loss,
        lost,
    })
}

/// With local quorums, one region may refuse what another serves, although they are connected.
fn parts_of_side(
    catalogue: &Catalogue,
    (prefix, keyspace): (&[u8], &Keyspace),
    side: &BTreeSet<NodeId>,
    leaders: Leaders<'_>,
) -> Vec<Side> {
    let (localities, is_local) = match &keyspace.policy {
        Policy::Leaderless { options, .. } => (catalogue.localities(), options.is_local()),
        _ => (Localities::default(), false),
    };
    let mut alike: BTreeMap<_, Vec<NodeId>> = BTreeMap::new();
    for &node in side {
        alike
            .entry(is_local.then(|| (localities.of(node), localities.zone_of(node))))
            .or_default()
            .push(node);
    }
    let mut parts: Vec<Side> = Vec::new();
    for nodes in alike.into_values() {
        let part = on_side(catalogue, (prefix, keyspace), (side, nodes), &localities, leaders);
        let is_same = |known: &&mut Side| {
            (&known.writes, &known.reads, &known.reasons) == (&part.writes, &part.reads, &part.reasons)
        };
        match parts.iter_mut().find(is_same) {
            Some(known) => known.nodes.extend(part.nodes),
            None => parts.push(part),
        }
    }
    parts.iter_mut().for_each(|part| part.nodes.sort_unstable());
    parts
}

/// The outcomes for the clients of `nodes`, which reach `side`.
fn on_side(
    catalogue: &Catalogue,
    (prefix, keyspace): (&[u8], &Keyspace),
    (side, nodes): (&BTreeSet<NodeId>, Vec<NodeId>),
    localities: &Localities,
    leaders: Leaders<'_>,
) -> Side {
    let via = nodes[0];
    let voters = catalogue.voters.iter().filter(|node| side.contains(node)).count();
    let catalogue_changes = voters >= majority(catalogue.voters.len())
        && region_shortfall(catalogue, 0, catalogue.voters.iter().copied(), side).is_none();
    let mut found = Side { nodes, connected: side.clone(), catalogue: catalogue_changes, ..Side::default() };
    let mut levels: [Answers; 4] = Default::default();
    let mut reasons: Vec<((u16, u16), String)> = Vec::new();
    let has_clients = side.iter().any(|node| !catalogue.witness_nodes.contains(node));
    let mut add = |slots: (u16, u16), availability: GroupAvailability| {
        let availability = if has_clients { availability } else { availability.on_witnesses() };
        found.writes.push(slots, availability.writes);
        found.reads.push(slots, availability.reads);
        for (answers, availability) in levels.iter_mut().zip(availability.levels) {
            availability.into_iter().for_each(|availability| answers.push(slots, availability));
        }
        reasons.extend(availability.reason.map(|reasons| (slots, reasons)));
    };
    match &keyspace.policy {
        policy if catalogue.has_no_groups(policy.number()) => {
            let mut availability = raft(&[], None, false, side);
            availability.reason = Some("no node is in the keyspace's regions".into());
            add((0, consort_data::slot::SLOTS - 1), availability);
        }
        Policy::Raft | Policy::RaftGroups { .. } => {
            let mut placed: Vec<_> = catalogue.raft_records_of(keyspace.policy.number()).collect();
            placed.sort_by_key(|(_, record)| record.first_slot);
            for (partition, record) in placed {
                let has_read_replica = has_read_replica_on(catalogue, partition, side);
                let mut availability = raft(&record.replicas, leaders(partition), has_read_replica, side);
                let shortfall =
                    region_shortfall(catalogue, partition.keyspace(), record.replicas.iter().copied(), side);
                if shortfall.is_some() && availability.reads == Answer::AcceptedAfterFailover {
                    // A new leader serves only once it has committed an entry.
                    availability = raft(&[], None, true, side);
                    availability.reason.clone_from(&shortfall);
                }
                add((record.first_slot, record.last_slot), availability.refuse_writes(shortfall));
            }
        }
        Policy::PrimaryReplica { number, options } => {
            for (partition, group) in catalogue.groups_of(*number) {
                let has_read_replica = has_read_replica_on(catalogue, partition, side);
                let with_in_sync = |in_sync: &[NodeId]| {
                    let shortfall = region_shortfall(catalogue, *number, in_sync.iter().copied(), side);
                    let group = Configuration { in_sync: in_sync.to_vec(), ..group.clone() };
                    primary_replica(&group, options, has_read_replica, side, catalogue_changes)
                        .refuse_writes(shortfall)
                };
                let mut availability = with_in_sync(&group.in_sync);
                let lagging =
                    group.replicas.iter().filter(|it| side.contains(it) && !group.in_sync.contains(it));
                let caught_up: Vec<NodeId> = group.in_sync.iter().chain(lagging).copied().collect();
                // A replica catches up from a primary, and joins the in-sync set through the catalogue.
                if let Some(reason) = &mut availability.reason
                    && (availability.reads != Answer::Refused && catalogue_changes)
                    && with_in_sync(&caught_up).writes != Answer::Refused
                {
                    reason.push_str("; writes resume once the replicas here have caught up");
                }
                add((group.first_slot, group.last_slot), availability);
            }
        }
        Policy::MultiPrimary { number, .. } => {
            for (_, group) in catalogue.replica_sets_of(*number) {
                let shortfall = region_shortfall(catalogue, *number, group.members.keys().copied(), side);
                add(group.slots, multi_primary(group, side).refuse_writes(shortfall));
            }
        }
        Policy::Leaderless { number, options } => {
            for (_, set) in catalogue.replica_sets_of(*number) {
                let shortfall = region_shortfall(catalogue, *number, set.members.keys().copied(), side);
                let quorums = Quorums { catalogue, localities, keyspace: *number, set, options: *options };
                add(set.slots, quorums.availability(side, via).refuse_writes(shortfall));
            }
        }
    }
    found.reasons = by_reason(reasons.into_iter())
        .into_iter()
        .map(|(reasons, slots)| format!("{slots}: {reasons}"))
        .collect();
    found.levels = LEVELS.into_iter().zip(levels).filter(|(_, answers)| !answers.0.is_empty()).collect();
    // The keyspace's default consistency level overrides the strategy's.
    if let Some(level) = catalogue.reads.get(prefix)
        && let Some((_, answers)) = found.levels.iter().find(|(name, _)| level.name().starts_with(name))
    {
        found.reads = answers.clone();
    }
    found
}

/// The value of `ACK-REGIONS` or `ack-regions`, or 0.
fn regions_needed(catalogue: &Catalogue, keyspace: u16) -> usize {
    catalogue.acknowledging_regions(keyspace) as usize
}

fn count_regions(catalogue: &Catalogue, nodes: impl Iterator<Item = NodeId>) -> usize {
    nodes.filter_map(|node| catalogue.region_of(node)).collect::<BTreeSet<_>>().len()
}

/// Why the `replicas` on a side cannot meet `ACK-REGIONS`, if they cannot.
fn region_shortfall(
    catalogue: &Catalogue,
    keyspace: u16,
    replicas: impl Iterator<Item = NodeId>,
    side: &BTreeSet<NodeId>,
) -> Option<String> {
    let needed = regions_needed(catalogue, keyspace);
    let here = count_regions(catalogue, replicas.filter(|node| side.contains(node)));
    (here < needed).then(|| match catalogue.region_policies.contains_key(&keyspace) {
        true => format!("ACK-REGIONS is {needed}, and the replicas here span only {here}"),
        false => "no second region has a replica here; NODE SETTING ack-regions 1 goes on without one".into(),
    })
}

fn count_on_side(replicas: &[NodeId], side: &BTreeSet<NodeId>) -> usize {
    replicas.iter().filter(|node| side.contains(node)).count()
}

fn has_read_replica_on(catalogue: &Catalogue, partition: PartitionId, side: &BTreeSet<NodeId>) -> bool {
    let mut readers = catalogue.read_replicas.get(&partition).into_iter().flatten();
    readers.any(|reader| reader.ready && side.contains(&reader.node))
}

fn raft(
    replicas: &[NodeId],
    leader: Option<NodeId>,
    has_read_replica: bool,
    side: &BTreeSet<NodeId>,
) -> GroupAvailability {
    let here = count_on_side(replicas, side);
    let needed = majority(replicas.len());
    if here >= needed {
        let leads = leader.is_some_and(|node| side.contains(&node));
        let answer = if leads { Answer::Accepted } else { Answer::AcceptedAfterFailover };
        let any = Some(Answer::Accepted);
        return GroupAvailability {
            writes: answer,
            reads: answer,
            levels: [Some(answer), Some(answer), any, any],
            reason: None,
        };
    }
    let stale = if here > 0 || has_read_replica { Answer::PossiblyStale } else { Answer::Refused };
    GroupAvailability {
        writes: Answer::Refused,
        reads: Answer::Refused,
        levels: [Some(Answer::Refused), Some(Answer::Refused), Some(stale), Some(stale)],
        reason: Some(format!(
            "no majority: {here} of {} replicas are here, {needed} are needed",
            replicas.len()
        )),
    }
}

fn primary_replica(
    group: &Configuration,
    options: &PrimaryReplica,
    has_read_replica: bool,
    side: &BTreeSet<NodeId>,
    catalogue: bool,
) -> GroupAvailability {
    let here = count_on_side(&group.in_sync, side);
    let (all, has_primary) = (group.in_sync.len(), side.contains(&group.primary));
    let needed = options.needed_in_sync() as usize;
    let (holders, consulted) = group.holders();
    let answering = count_on_side(holders, side);
    // A primary that is appointed but not confirmed may still have to consult the others.
    let is_leading = has_primary && (group.former_holders.is_empty() || answering >= consulted);
    consort_types::reached!("printed.unconfirmed_primary", has_primary && !is_leading);
    let (leads, reason) = if is_leading && here == all {
        (Some(Answer::Accepted), None)
    } else if !catalogue {
        let missing = match has_primary {
            true => "some in-sync members are unreachable and cannot be removed without a catalogue majority",
            false => "the primary is unreachable and cannot be replaced without a catalogue majority",
        };
        (None, Some(missing.to_owned()))
    } else if is_leading {
        (Some(Answer::Accepted), None)
    } else if here > 0 && answering >= consulted {
        (Some(Answer::AcceptedAfterFailover), None)
    } else {
        let text = format!(
            "{answering} of {} in-sync members are here, and a new primary must consult {consulted}",
            holders.len()
        );
        (None, Some(text))
    };
    let reads = leads.unwrap_or(Answer::Refused);
    let (writes, reason) = match leads {
        Some(_) if here < needed => {
            let text = format!("{here} in-sync members are here, and writes need {needed} (NOREPLICAS)");
            (Answer::Refused, Some(text))
        }
        Some(leads) => (leads, reason),
        None => (Answer::Refused, reason),
    };
    let any_here = has_read_replica || here > 0;
    let stale = match leads {
        Some(_) => Answer::Accepted,
        None if any_here => Answer::PossiblyStale,
        None => Answer::Refused,
    };
    GroupAvailability { writes, reads, levels: [Some(reads), Some(reads), Some(stale), Some(stale)], reason }
}

fn multi_primary(group: &ReplicaSet, side: &BTreeSet<NodeId>) -> GroupAvailability {
    let members: Vec<NodeId> = group.origins().map(|(node, _)| node).collect();
    let here = count_on_side(&members, side);
    // A new replica serves only once another has filled it.
    let complete: Vec<NodeId> = group.counted().collect();
    if here == 0 || (!complete.is_empty() && count_on_side(&complete, side) == 0) {
        consort_types::reached!("printed.only_empty_replicas", here > 0);
        let reason =
            Some(if here == 0 { "no replica is here" } else { "no complete replica is here" }.to_owned());
        let refused = Some(Answer::Refused);
        let levels = [None, refused, refused, refused];
        return GroupAvailability { writes: Answer::Refused, reads: Answer::Refused, levels, reason };
    }
    let bounded = if here == members.len() { Answer::Accepted } else { Answer::Refused };
    let (reads, reason) = match here == members.len() {
        true => (Answer::Accepted, None),
        false => (
            Answer::PossiblyStale,
            Some(
                "reads miss writes accepted by unreachable replicas; all writes merge when those replicas \
                 are back"
                    .to_owned(),
            ),
        ),
    };
    GroupAvailability {
        writes: Answer::Accepted,
        reads,
        levels: [None, Some(bounded), Some(reads), Some(reads)],
        reason,
    }
}

fn pacelc(catalogue: &Catalogue, keyspace: &Keyspace, freshness: Freshness) -> String {
    let text = pacelc_of_strategy(catalogue, keyspace, freshness);
    match regions_needed(catalogue, keyspace.policy.number()) {
        0 => text,
        needed => {
            format!("{text}. A write also waits for {needed} regions, and is refused on a side with fewer")
        }
    }
}

fn pacelc_of_strategy(catalogue: &Catalogue, keyspace: &Keyspace, freshness: Freshness) -> String {
    match &keyspace.policy {
        Policy::Raft | Policy::RaftGroups { .. } => {
            "PC/EC: in a network partition the majority side continues and the other side refuses \
             requests; otherwise each write waits for a majority"
                .into()
        }
        Policy::PrimaryReplica { options, .. } => match options.acknowledgement {
            Acknowledgement::Sync => {
                "PC/EC: in a network partition the side with the catalogue majority continues and the \
                 other side refuses requests; otherwise each write waits for all in-sync replicas"
                    .into()
            }
            Acknowledgement::SemiSync(copies) => format!(
                "PC/EC: in a network partition the side with the catalogue majority continues and the \
                 other side refuses requests; otherwise each write waits for the primary and {copies} more"
            ),
            Acknowledgement::Async => {
                "PC/EL: in a network partition the side with the catalogue majority continues and the \
                 other side refuses requests; otherwise a write waits only for the primary"
                    .into()
            }
        },
        Policy::MultiPrimary { .. } => {
            "PA/EL: in a network partition every replica continues, and the writes merge afterwards; \
             otherwise no replica waits for another"
                .into()
        }
        Policy::Leaderless { options, .. } => {
            let copies = options.copies(catalogue.settings.replication_factor);
            let (read, write) = (options.read.name(), options.write.name());
            match (options.sloppy, options.is_strict(copies)) {
                (true, _) => format!(
                    "PA/EL: in a network partition fallback nodes substitute for unreachable replicas; \
                     otherwise a request waits for R {read} and W {write} of {copies}"
                ),
                (false, Some(true)) => format!(
                    "PC/EC: R + W > N, so in a network partition a side with R {read} and W {write} of \
                     {copies} replicas continues and the others refuse requests; otherwise each request \
                     waits for those quorums"
                ),
                (false, Some(false)) => format!(
                    "PA/EL: R + W <= N, so in a network partition both sides may continue with R {read} \
                     and W {write} of {copies}, and reads may miss writes; otherwise a request waits only \
                     for those quorums"
                ),
                (false, None) => {
                    let scope = promise::local_scope(catalogue, keyspace.policy.number());
                    let class = match freshness {
                        Freshness::Everywhere => "PC/EC".into(),
                        Freshness::Local => format!("PA/EL overall, PC/EC within each {scope}"),
                        Freshness::Eventual => "PA/EL".into(),
                    };
                    format!(
                        "{class}: R {read} and W {write} of {copies}, where LOCAL-QUORUM counts in the {scope} \
                         of the replica that handles the request"
                    )
                }
            }
        }
    }
}

#[cfg(test)]
mod tests;
