//! What is to be changed next: decided by the node that leads the catalogue, again and again, from nothing but the catalogue
//! and who shows signs of life. So it does not matter who leads it, or how often that changes.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use consort_core::{CATALOGUE, NodeId, PartitionId};
use consort_raft::group::{Ask, Configuration, PrimaryReplica, Wish};

use super::{Catalogue, Change, MemberState, Report, plan, read_replicas};
use crate::model::placement::PartitionPlacement;
use crate::model::policy::Policy;
use crate::model::replica_set::Replicas;
use crate::model::version::Version;

/// A node that was given up for being silent is taken back when it has been heard of this lately. So none is to be given up sooner than after that.
pub const HEARD_LATELY: Duration = Duration::from_secs(3);

/// Who was told to leave and is silent for so long will not come back, where nobody is given up by itself (`replace-after 0`).
const LEFT_FOR_GOOD: Duration = Duration::from_secs(300);

/// What the steward looks at.
pub struct Situation<'a> {
    /// The catalogue as it is, with everything that is committed.
    pub catalogue: &'a Catalogue,
    /// For how long nothing was heard of a node; at the most since this process has known it.
    pub silent_for: &'a dyn Fn(NodeId) -> Duration,
    /// Has this process heard of a node at all?
    pub has_spoken: &'a dyn Fn(NodeId) -> bool,
    /// What leaders of partitions say that has not been looked at.
    pub reports: &'a [Report],
    /// What replicas of groups ask for.
    pub asks: &'a [Ask],
    /// How many reads a second, that more than one replica may answer, are answered of partitions and groups. `None`: that is not known yet.
    pub heat: Option<&'a BTreeMap<PartitionId, u32>>,
    /// From how many a second for each copy on another one is made; 0: never.
    pub hot: u32,
}

impl Situation<'_> {
    /// Was nothing heard of a node for so long that others take its place, if it was told to leave at the least?
    fn has_left(&self, node: NodeId) -> bool {
        let limit = match self.catalogue.settings.replace_after_ms {
            0 => LEFT_FOR_GOOD,
            limit_ms => Duration::from_millis(limit_ms),
        };
        (self.silent_for)(node) >= limit
    }

    /// Is a node there for certain?
    pub(super) fn is_heard(&self, node: NodeId) -> bool {
        (self.has_spoken)(node) && (self.silent_for)(node) < HEARD_LATELY
    }

    /// Are most of those that hold a partition away? Then nothing can be moved there, and nothing must wait for it.
    fn is_stuck(&self, record: &PartitionPlacement) -> bool {
        let is_there = |node: &&NodeId| {
            self.catalogue.members.contains_key(node) && (self.silent_for)(**node) < HEARD_LATELY
        };
        2 * record.replicas.iter().filter(is_there).count() <= record.replicas.len()
    }
}

/// The next change, if there is anything to change.
pub fn next_change(situation: &Situation<'_>) -> Option<Change> {
    let Situation { catalogue, reports, .. } = situation;
    let news = |change: &Change| matches!(change.apply(catalogue), Ok((_, touched)) if !touched.is_empty());
    let settled = reports.iter().map(|report| Change::Settle(report.clone())).find(news);
    settled
        .or_else(|| next_configurations(situation))
        .or_else(|| next_seats(situation))
        .or_else(|| next_state(situation))
        .or_else(|| next_voters(situation))
        .or_else(|| next_removal(situation))
        .or_else(|| read_replicas::next(situation))
        .or_else(|| next_place(situation))
        .or_else(|| next_homes(situation))
        .or_else(|| next_split(catalogue))
        .filter(news)
}

/// A primary that was not heard of here for so long may be taken for dead by a single one of those in sync.
const SILENT_PRIMARY: Duration = Duration::from_millis(800);

/// What replicas of groups ask for, all at once: what one of them asks for has nothing to do with the others.
fn next_configurations(situation: &Situation<'_>) -> Option<Change> {
    let mut decided: BTreeMap<PartitionId, Configuration> = BTreeMap::new();
    for ask in situation.asks {
        // The rebuild of the sender was admitted for the configuration as it is.
        if decided.contains_key(&ask.partition) || situation.catalogue.removed.contains_key(&ask.from) {
            continue;
        }
        let Some(record) = situation.catalogue.groups.get(&ask.partition) else { continue };
        if record.version != ask.version {
            continue;
        }
        if let Some(next) = answer(ask, record, situation) {
            decided.insert(ask.partition, Configuration { version: record.version + 1, ..next });
        }
    }
    (!decided.is_empty()).then(|| Change::Configure(decided.into_iter().collect()))
}

/// A replica that takes writes beside others is not waited for if it was not heard of for so long, or says itself that it takes nothing.
const SILENT_REPLICA: Duration = Duration::from_secs(2);

/// What replicas of keyspaces that take writes on all of them ask for, and where these are to be.
fn next_seats(situation: &Situation<'_>) -> Option<Change> {
    let Situation { catalogue, silent_for, asks, .. } = situation;
    let mut decided = Vec::new();
    let multi_primary = catalogue.keyspaces.values().filter_map(|keyspace| match keyspace.policy {
        Policy::MultiPrimary { number, options } => Some((number, options.replicas)),
        _ => None,
    });
    let multi_primary: BTreeMap<u16, Replicas> = multi_primary.collect();
    for (&partition, record) in &catalogue.primaries {
        let mut next = record.clone();
        let of_record = |ask: &&Ask| ask.partition == partition && ask.version == record.version;
        let holds_no_hints = |node: &NodeId| {
            let mut said = asks.iter().filter(of_record).filter(|ask| ask.from == *node);
            situation.has_left(*node) || said.any(|ask| matches!(ask.wish, Wish::Release { .. }))
        };
        let takes_nothing = |node: NodeId| {
            asks.iter().filter(of_record).any(|ask| ask.from == node && ask.wish == Wish::Eject(node))
        };
        // A replica that asked to leave may have counted on one that was rebuilt since.
        let is_intact = record.seats.keys().all(|node| catalogue.members.contains_key(node));
        for ask in asks.iter().filter(of_record) {
            match ask.wish {
                Wish::Claim(claim) => next.claim(ask.from, claim),
                Wish::Eject(node)
                    if node != ask.from && (silent_for(node) >= SILENT_REPLICA || takes_nothing(node)) =>
                {
                    next.eject(node)
                }
                Wish::Return => next.take_back(ask.from),
                Wish::Join => next.join(ask.from),
                Wish::Known if !record.awaits_hints() || catalogue.members.keys().all(holds_no_hints) => {
                    next.settle()
                }
                Wish::Leave if is_intact && record.seats.get(&ask.from).is_some_and(|seat| seat.leaving) => {
                    next.seats.remove(&ask.from);
                }
                _ => {}
            }
        }
        next.seats.retain(|node, _| catalogue.members.contains_key(node));
        // A dead node that is being removed cannot hand over, so the others must hold enough without it.
        for (&node, member) in record.seats.keys().filter_map(|node| catalogue.members.get_key_value(node)) {
            let is_gone = member.state == MemberState::Leaving && situation.has_left(node);
            if is_gone && catalogue.can_drop_member(&next, node, &|other| situation.is_heard(other)) {
                next.seats.remove(&node);
            }
        }
        match (next.leaderless, multi_primary.get(&partition.keyspace())) {
            (Some(options), _) => {
                next.follow(&plan::peers(catalogue, next.slots.0, options.replicas));
                next.resize(options.copies(catalogue.settings.replication_factor) as u32);
            }
            (None, Some(&replicas)) => {
                let present: Vec<NodeId> = next.seats.keys().copied().collect();
                let wanted = plan::primaries(catalogue, replicas, &present);
                next.follow(&wanted);
                // Replicas of the previous release never report that they are complete.
                if catalogue.version >= Version::V2 {
                    next.await_complete(&wanted);
                }
            }
            (None, None) => {}
        }
        if next != *record {
            next.version += 1;
            decided.push((partition, next));
        }
    }
    (!decided.is_empty()).then_some(Change::Seat(decided))
}

/// What a wish makes of a configuration; `None`: nothing (yet).
fn answer(ask: &Ask, record: &Configuration, situation: &Situation<'_>) -> Option<Configuration> {
    let mut next = record.clone();
    let is_primary = ask.from == record.primary;
    match &ask.wish {
        Wish::Suspect => {
            let successor = best_suspect(ask, record, situation)?;
            next.appoint(successor, false);
            next.in_sync.retain(|node| *node != record.primary);
        }
        Wish::Remove(nodes) if is_primary => {
            next.in_sync.retain(|node| *node == record.primary || !nodes.contains(node));
            if options_of(ask.partition, situation.catalogue)?.relaxed {
                let leaving = record.in_sync.iter().filter(|node| !next.in_sync.contains(node));
                let leaving = leaving.filter(|node| !record.dismissed.contains(node));
                next.dismissed.extend(leaving);
            }
        }
        Wish::Admit(node) if is_primary && record.replicas.contains(node) => {
            next.in_sync.push(*node);
            next.in_sync.sort_unstable();
            next.in_sync.dedup();
        }
        Wish::Appoint(node) if is_primary => {
            let mut may = [&record.in_sync, &record.witnesses, &record.dismissed].into_iter();
            let may = may.any(|nodes| nodes.contains(node));
            if !may || node == &record.primary {
                return None;
            }
            next.appoint(*node, true);
        }
        Wish::Renew if is_primary => next.appoint(record.primary, true),
        Wish::Confirm(held) if is_primary => {
            next.witnesses.clear();
            next.consult = 0;
            next.dismissed.clear();
            // The keyspace may have been altered since the primary asked: it knows only what holds for what it knew.
            let policy = options_of(ask.partition, situation.catalogue)?.acknowledgement;
            next.guaranteed = policy.min(*held);
        }
        Wish::Settled(node) if is_primary => next.settling.retain(|other| other != node),
        _ => return None,
    }
    // Who was removed from the cluster will never say what it holds.
    next.settling.retain(|node| situation.catalogue.members.contains_key(node));
    next.dismissed.retain(|node| situation.catalogue.members.contains_key(node));
    (next != *record).then_some(next)
}

/// The options of the keyspace that a group is of.
fn options_of(partition: PartitionId, catalogue: &Catalogue) -> Option<PrimaryReplica> {
    catalogue.keyspaces.values().find_map(|keyspace| match keyspace.policy {
        Policy::PrimaryReplica { number, options } if number == partition.keyspace() => Some(options),
        _ => None,
    })
}

/// Who is to follow a primary that is missed: one of those in sync who miss it. A single one is believed if the primary is
/// not heard of here either; else all of them have to miss it, since one that is cut off by itself is no reason.
fn best_suspect(ask: &Ask, record: &Configuration, situation: &Situation<'_>) -> Option<NodeId> {
    let others = || record.in_sync.iter().copied().filter(|node| *node != record.primary);
    let misses = |node: &NodeId| {
        situation.asks.iter().any(|other| {
            other.partition == ask.partition
                && other.version == ask.version
                && other.from == *node
                && other.wish == Wish::Suspect
        })
    };
    let is_member = situation.catalogue.members.contains_key(&record.primary);
    let silent = !is_member || (situation.silent_for)(record.primary) >= SILENT_PRIMARY;
    // One that was appointed and has not begun is not to be heard of.
    let all_miss_it = record.witnesses.is_empty() && others().all(|node| misses(&node));
    if !silent && !all_miss_it {
        return None;
    }
    // The first in the order of preference, so that leaderships stay spread.
    let order = record.replicas.iter().copied().chain(others());
    order.into_iter().find(|node| others().any(|other| other == *node) && misses(node))
}

/// Groups follow the partitions that they lie over. A former primary that is to list what it lost is waited for, unless it was
/// removed, or is to be removed and has been silent for so long that any other node would be replaced: then its list is gone
/// with it, and it must not stay a member for ever.
fn next_homes(situation: &Situation<'_>) -> Option<Change> {
    let Situation { catalogue, .. } = situation;
    let comes_back = |node: &NodeId| {
        catalogue
            .members
            .get(node)
            .is_some_and(|member| member.state != MemberState::Leaving || !situation.has_left(*node))
    };
    let mut moved = Vec::new();
    for keyspace in catalogue.keyspaces.values() {
        let Policy::PrimaryReplica { number, options } = keyspace.policy else { continue };
        for (partition, configuration) in catalogue.groups_of(number) {
            let slots = (configuration.first_slot, configuration.last_slot);
            let replicas = catalogue.home_of_group(partition, slots, options.replicas);
            let mut next = configuration.clone();
            next.settling.retain(comes_back);
            next.dismissed.retain(|node| catalogue.members.contains_key(node));
            if !replicas.is_empty() {
                next.replicas = replicas;
            }
            if next != *configuration {
                next.version += 1;
                moved.push((partition, next));
            }
        }
    }
    (!moved.is_empty()).then_some(Change::Configure(moved))
}

/// Nodes that fell silent, and those that are back.
fn next_state(situation: &Situation<'_>) -> Option<Change> {
    let Situation { catalogue, silent_for, .. } = situation;
    let in_state = |state: MemberState| {
        catalogue.members.iter().filter(move |(_, member)| member.state == state).map(|(id, _)| *id)
    };
    let back = in_state(MemberState::Silent).find(|&node| situation.is_heard(node));
    if let Some(node) = back {
        return Some(Change::State { node, state: MemberState::Active });
    }
    let limit = Duration::from_millis(catalogue.settings.replace_after_ms);
    if limit.is_zero() {
        return None;
    }
    // Others have to be there to take its partitions, and most nodes have to be heard: else it is we who are cut off.
    let there = in_state(MemberState::Active).filter(|&node| silent_for(node) < HEARD_LATELY).count();
    let enough =
        there >= catalogue.settings.replication_factor as usize && there * 2 > catalogue.members.len();
    let node = in_state(MemberState::Active).filter(|&node| silent_for(node) >= limit);
    let node = node.max_by_key(|&node| silent_for(node)).filter(|_| enough)?;
    Some(Change::State { node, state: MemberState::Silent })
}

/// Who is to vote has to be there: one that is away cannot take over, and whoever is to go would vote on, and lead, without being known for it. Another one
/// that is there does, but nobody's vote is given up for want of one.
fn next_voters(situation: &Situation<'_>) -> Option<Change> {
    let Situation { catalogue, .. } = situation;
    let mut present = catalogue.voters.clone();
    present.sort_unstable();
    let can_vote = |node: NodeId| present.contains(&node) || situation.is_heard(node);
    let voters = plan::catalogue_voters_among(catalogue, &can_vote);
    let are_enough = voters.len() == plan::catalogue_voters(catalogue).len();
    (present != voters && are_enough).then_some(Change::Voters(voters))
}

/// Members that were told to leave and have nothing left: of their own, and of what others count on. Who has been silent for so long that others take
/// its place will not say so.
fn next_removal(situation: &Situation<'_>) -> Option<Change> {
    let Situation { catalogue, asks, .. } = situation;
    let may_have_hints = catalogue.may_have_hints();
    let holds_no_hints = |node: NodeId| {
        let of_all = asks.iter().filter(|ask| ask.from == node && ask.partition == CATALOGUE);
        let released = of_all.filter_map(|ask| match ask.wish {
            Wish::Release { lane, lanes } => Some((lane, lanes)),
            _ => None,
        });
        let released: BTreeSet<(u8, u8)> = released.collect();
        situation.has_left(node)
            || released.first().is_some_and(|(_, lanes)| released.len() == usize::from(*lanes))
    };
    let leaving = catalogue.members.iter().filter(|(_, member)| member.state == MemberState::Leaving);
    let node = leaving
        .map(|(id, _)| *id)
        .filter(|&node| !may_have_hints || holds_no_hints(node))
        .find(|&node| !catalogue.holds_anything(node) && !catalogue.voters.contains(&node))?;
    Some(Change::Remove { node })
}

/// The next step towards the plan: one move, first of partitions that have lost a copy, last of those that have
/// lost most. Changes of leader alone follow once every move has begun, and all at once. They are balanced
/// against the planned replicas, so applying only some of them gives another plan, which may undo them.
fn next_place(situation: &Situation<'_>) -> Option<Change> {
    let Situation { catalogue, .. } = situation;
    let planned = plan::plan(catalogue);
    let moves = catalogue.partitions.iter().filter(|record| !record.moving_to.is_empty());
    let moving = moves.filter(|record| !situation.is_stuck(record)).count();
    let able =
        |node: &NodeId| catalogue.members.get(node).is_some_and(|member| member.state == MemberState::Active);
    let sorted = |nodes: &[NodeId]| {
        let mut nodes = nodes.to_vec();
        nodes.sort_unstable();
        nodes
    };
    let mut led_by_others = Vec::new();
    let mut has_pending_change = false;
    let mut best = None;
    for (record, (to, partition)) in
        catalogue.partitions.iter().zip(planned.into_iter().zip((0..).map(PartitionId)))
    {
        // One that is being split has its members until that is done: the new one begins with them. But it waits for a move that was under way, which may have to
        // go elsewhere.
        let is_split =
            record.moving_to.is_empty() && catalogue.split.is_some_and(|split| split.parent == partition);
        if record.wanted() == to || is_split {
            has_pending_change |= record.wanted() != to;
            continue;
        }
        if sorted(record.wanted()) == sorted(&to) {
            led_by_others.push((partition, to));
            continue;
        }
        has_pending_change = true;
        // One that is on its way already does not count as one more.
        if record.moving_to.is_empty() && moving >= catalogue.settings.moves_at_once as usize {
            continue;
        }
        let urgency = match record.wanted().iter().all(able) {
            _ if situation.is_stuck(record) => 2,
            all_there => u8::from(all_there),
        };
        if best.as_ref().is_none_or(|(least, _)| urgency < *least) {
            best = Some((urgency, (partition, to)));
        }
    }
    if !led_by_others.is_empty() && !has_pending_change {
        return Some(Change::Place(led_by_others));
    }
    best.map(|(_, place)| Change::Place(vec![place]))
}

/// The partition with the most slots is divided in the middle, while there are to be more.
fn next_split(catalogue: &Catalogue) -> Option<Change> {
    if catalogue.split.is_some() || catalogue.partitions.len() >= catalogue.partitions_wanted as usize {
        return None;
    }
    let slots = |record: &PartitionPlacement| record.last_slot - record.first_slot;
    let partitions = (0..).map(PartitionId).zip(&catalogue.partitions);
    // Of equals the first.
    let (partition, widest) = partitions.max_by_key(|&(number, record)| (slots(record), Reverse(number)))?;
    let first_slot = widest.first_slot + slots(widest) / 2 + 1;
    (slots(widest) > 0).then_some(Change::Split { partition, first_slot })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalogue::{Member, Settings};
    use crate::model::replica_set::{Conflict, Counters, Leaderless, Level, MultiPrimary};

    fn founded(members: u64, partitions: u32, replace_after_ms: u64) -> Catalogue {
        let member = |number: u64| {
            let member = Member {
                name: format!("n{number}"),
                client: format!("10.0.0.{number}:7000"),
                peer: format!("10.0.0.{number}:17000"),
                zone: String::new(),
                weight: 1,
                state: MemberState::Active,
                format: number,
            };
            (NodeId(number), member)
        };
        let settings = Settings {
            replication_factor: 3,
            replace_after_ms,
            moves_at_once: 1,
            move_bytes_per_second: 1 << 20,
        };
        Catalogue::genesis((1..=members).map(member).collect(), partitions, settings)
    }

    /// Lets the steward do what there is to do while these nodes are gone. Moves come to their end where most copies are there and the new ones as well.
    fn run(catalogue: &mut Catalogue, gone: &[NodeId]) {
        let silent_for =
            |node: NodeId| if gone.contains(&node) { Duration::from_secs(600) } else { Duration::ZERO };
        for index in 1.. {
            let there = |nodes: &[NodeId]| nodes.iter().filter(|node| !gone.contains(node)).count();
            let ends = |record: &PartitionPlacement| {
                !record.moving_to.is_empty()
                    && 2 * there(&record.replicas) > record.replicas.len()
                    && there(&record.moving_to) == record.moving_to.len()
            };
            let moving = (0..).map(PartitionId).zip(&catalogue.partitions).filter(|(_, record)| ends(record));
            let reports: Vec<Report> = moving
                .map(|(partition, record)| {
                    let mut voters = record.moving_to.clone();
                    voters.sort_unstable();
                    Report { partition, index: 1000 + index, voters }
                })
                .collect();
            let situation = Situation {
                catalogue,
                silent_for: &silent_for,
                has_spoken: &|_| true,
                reports: &reports,
                asks: &[],
                heat: None,
                hot: 0,
            };
            let Some(change) = next_change(&situation) else { return };
            let Ok((next, _)) = change.apply(catalogue) else { panic!("{change:?} is refused") };
            *catalogue = next;
            assert!(index < 10_000, "the steward finds no end");
        }
    }

    #[test]
    fn a_partition_that_lost_most_copies_does_not_keep_others_from_being_whole_again() {
        let mut catalogue = founded(5, 12, 1000);
        let gone = [NodeId(4), NodeId(5)];
        let lost = |record: &PartitionPlacement| {
            record.replicas.iter().filter(|node| gone.contains(node)).count() > 1
        };
        let before = catalogue.partitions.clone();
        assert!(before.iter().any(lost) && !before.iter().all(lost));
        run(&mut catalogue, &gone);
        for (record, before) in catalogue.partitions.iter().zip(&before).filter(|(_, before)| !lost(before)) {
            let whole =
                record.moving_to.is_empty() && !record.replicas.iter().any(|node| gone.contains(node));
            assert!(whole, "{before:?} has become {record:?}");
        }
    }

    #[test]
    fn a_move_to_a_node_that_died_goes_elsewhere_though_the_partition_is_being_split() {
        let mut catalogue = founded(5, 3, 1000);
        let target = NodeId(5);
        let record = &catalogue.partitions[0];
        let first_slot = record.first_slot + 100;
        let mut to = record.replicas.clone();
        assert!(!to.contains(&target));
        to[2] = target;
        for change in [
            Change::Place(vec![(PartitionId(0), to)]),
            Change::Split { partition: PartitionId(0), first_slot },
        ] {
            catalogue = change.apply(&catalogue).expect("it can be").0;
        }
        run(&mut catalogue, &[target]);
        assert!(catalogue.partitions[0].moving_to.is_empty(), "{:?}", catalogue.partitions[0]);
        assert!(catalogue.split.is_some(), "now it can be split");
    }

    /// Nodes that stood in for replicas may hold what was acknowledged.
    #[test]
    fn quorums_are_settled_when_no_node_holds_anything_for_others_any_more() {
        let mut catalogue = founded(4, 1, 1000);
        let (read, write) = (Level::Quorum, Level::Quorum);
        let policy = |sloppy| {
            let options = Leaderless { replicas: 3, read, write, conflict: Conflict::Lww, sloppy };
            Policy::Leaderless { number: 0, options }
        };
        let create = Change::CreateKeyspace { prefix: "p:".into(), policy: policy(true), read: None };
        catalogue = create.apply(&catalogue).expect("there are four").0;
        for (node, seat) in catalogue.primaries.values_mut().flat_map(|primaries| &mut primaries.seats) {
            (seat.origin, seat.claim, seat.joined) = (node.0, 1, true);
        }
        let alter = Change::AlterKeyspace { prefix: "p:".into(), policy: policy(false), read: None };
        catalogue = alter.apply(&catalogue).expect("it can be").0;
        let (&partition, record) = catalogue.primaries.first_key_value().expect("it has one group");
        let is_settled = |released: &[u64]| {
            let release = released.iter().map(|node| (*node, Wish::Release { lane: 0, lanes: 1 }));
            let ask = |(from, wish)| Ask { partition, version: record.version, from: NodeId(from), wish };
            let asks: Vec<Ask> = release.chain([(1, Wish::Known)]).map(ask).collect();
            let silent_for = |_| Duration::ZERO;
            let situation = Situation {
                catalogue: &catalogue,
                silent_for: &silent_for,
                has_spoken: &|_| true,
                reports: &[],
                asks: &asks,
                heat: None,
                hot: 0,
            };
            let change = next_change(&situation);
            matches!(change, Some(Change::Seat(decided)) if decided[0].1.former.is_empty())
        };
        assert!(!is_settled(&[]) && !is_settled(&[1, 2, 3]));
        assert!(is_settled(&[1, 2, 3, 4]));
    }

    /// It is heard, and others keep more and more for it.
    #[test]
    fn a_replica_that_says_that_it_takes_nothing_is_not_waited_for_if_another_one_asks_for_that() {
        let mut catalogue = founded(3, 1, 1000);
        let options =
            MultiPrimary { conflict: Conflict::Lww, replicas: Replicas::Count(3), counters: Counters::Sum };
        let policy = Policy::MultiPrimary { number: 0, options };
        let create = Change::CreateKeyspace { prefix: "m:".into(), policy, read: None };
        catalogue = create.apply(&catalogue).expect("there are three").0;
        for (node, seat) in catalogue.primaries.values_mut().flat_map(|primaries| &mut primaries.seats) {
            (seat.origin, seat.claim, seat.joined) = (node.0, 1, true);
        }
        let (&partition, record) = catalogue.primaries.first_key_value().expect("it has one group");
        let is_ejected = |asked_by: &[u64]| {
            let wish = Wish::Eject(NodeId(3));
            let ask = |from: &u64| Ask {
                partition,
                version: record.version,
                from: NodeId(*from),
                wish: wish.clone(),
            };
            let asks: Vec<Ask> = asked_by.iter().map(ask).collect();
            let change = next_change(&Situation {
                catalogue: &catalogue,
                silent_for: &|_| Duration::ZERO,
                has_spoken: &|_| true,
                reports: &[],
                asks: &asks,
                heat: None,
                hot: 0,
            });
            matches!(change, Some(Change::Seat(decided)) if decided[0].1.seats[&NodeId(3)].away)
        };
        assert!(!is_ejected(&[1, 2]), "they may be cut off from it");
        assert!(!is_ejected(&[3]), "nobody keeps much for it");
        assert!(is_ejected(&[3, 1]) && is_ejected(&[1, 3]));
    }

    /// Where nobody has been silent for long, since the process has just started.
    fn next_after_a_start(catalogue: &Catalogue, heard: &[u64]) -> Option<Change> {
        next_change(&Situation {
            catalogue,
            silent_for: &|_| Duration::ZERO,
            has_spoken: &|node| heard.contains(&node.0),
            reports: &[],
            asks: &[],
            heat: None,
            hot: 0,
        })
    }

    #[test]
    fn who_was_given_up_is_taken_back_only_when_it_is_heard_of() {
        let mut catalogue = founded(4, 1, 1000);
        let (node, state) = (NodeId(4), MemberState::Silent);
        catalogue = Change::State { node, state }.apply(&catalogue).expect("it can be").0;
        assert_eq!(next_after_a_start(&catalogue, &[1, 2, 3]), None);
        let back = Change::State { node, state: MemberState::Active };
        assert_eq!(next_after_a_start(&catalogue, &[1, 2, 3, 4]), Some(back));
    }

    #[test]
    fn a_node_that_is_away_gets_no_vote_on_the_catalogue() {
        let mut catalogue = founded(4, 1, 1000);
        assert_eq!(catalogue.voters, [1, 2, 3].map(NodeId));
        let (node, state) = (NodeId(1), MemberState::Draining);
        catalogue = Change::State { node, state }.apply(&catalogue).expect("three are enough").0;
        let voters = Change::Voters([2, 3, 4].map(NodeId).to_vec());
        assert_ne!(next_after_a_start(&catalogue, &[1, 2, 3]), Some(voters.clone()));
        assert_eq!(next_after_a_start(&catalogue, &[1, 2, 3, 4]), Some(voters));
    }

    #[test]
    fn a_living_node_takes_the_vote_of_one_that_leaves_though_a_dead_one_comes_before_it() {
        let mut catalogue = founded(7, 1, 0);
        assert_eq!(catalogue.voters, [1, 2, 3, 4, 5].map(NodeId));
        let (node, state) = (NodeId(1), MemberState::Leaving);
        catalogue = Change::State { node, state }.apply(&catalogue).expect("six are enough").0;
        run(&mut catalogue, &[NodeId(6)]);
        assert_eq!(catalogue.voters, [2, 3, 4, 5, 7].map(NodeId));
        assert!(!catalogue.members.contains_key(&node));
    }

    #[test]
    fn a_dead_node_that_was_told_to_leave_goes_though_nobody_is_given_up_by_itself() {
        let mut catalogue = founded(4, 12, 0);
        let gone = NodeId(4);
        // With a seat there, which nobody but the node itself gives up.
        let options =
            MultiPrimary { conflict: Conflict::Lww, replicas: Replicas::Count(4), counters: Counters::Sum };
        let policy = Policy::MultiPrimary { number: 0, options };
        let create = Change::CreateKeyspace { prefix: "m:".into(), policy, read: None };
        catalogue = create.apply(&catalogue).expect("there are four").0;
        for (node, seat) in catalogue.primaries.values_mut().flat_map(|primaries| &mut primaries.seats) {
            (seat.origin, seat.claim, seat.joined) = (node.0, 1, true);
        }
        assert!(catalogue.primaries.values().any(|primaries| primaries.seats.contains_key(&gone)));
        run(&mut catalogue, &[gone]);
        assert_eq!(catalogue.members[&gone].state, MemberState::Active);
        let leave = Change::State { node: gone, state: MemberState::Leaving };
        catalogue = leave.apply(&catalogue).expect("three are enough").0;
        run(&mut catalogue, &[gone]);
        assert!(!catalogue.members.contains_key(&gone));
    }
}
