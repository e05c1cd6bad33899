//! The placement planner: computes the desired placement as a pure function of the catalogue.
//!
//! Every node first gets a quota by weight, within the zone constraints ([`quotas`]). The current placement
//! is then changed as little as possible until every quota is met: a node over its quota gives a replica to
//! one under its quota, if necessary through intermediate nodes ([`Assignment::rebalance`]). Leaderships are
//! balanced the same way among each partition's replicas ([`balance_leaders`]).
//!
//! A partition's replicas are in different zones if there are enough zones, and otherwise spread evenly over
//! them. This takes priority over balance. With three or more regions they are spread over the regions
//! instead, so that no region holds a majority. With a home region, its copies and the others are planned
//! separately ([`by_site`]).

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use consort_raft::quorum::majority;
use consort_types::NodeId;

use super::{CATALOGUE_VOTERS, Catalogue, Member, MemberState};
use crate::model::replica_set::Replicas;

/// Returns the desired nodes of each partition, preferred leader first.
pub fn plan(catalogue: &Catalogue) -> Vec<Vec<NodeId>> {
    let present: Vec<Vec<NodeId>> =
        catalogue.partitions.iter().map(|record| record.wanted().to_vec()).collect();
    by_site(catalogue, catalogue.settings.replication_factor as usize, &|copies, is_here| {
        let nodes = Nodes::eligible(catalogue, copies, is_here);
        match nodes.ids.len() {
            0 => present.clone(),
            count => balanced(&nodes, &present, copies.clamp(1, count)),
        }
    })
}

/// Returns the nodes of each group, given the number of copies and the nodes that may hold them.
type Planner<'a> = &'a dyn Fn(usize, &dyn Fn(NodeId) -> bool) -> Vec<Vec<NodeId>>;

/// Plans a majority of the copies at home and the rest in other regions. If one side has too few nodes, the
/// other makes up for them, since a missing copy is the greater risk.
pub(super) fn by_site(catalogue: &Catalogue, copies: usize, planner: Planner<'_>) -> Vec<Vec<NodeId>> {
    if catalogue.home_region().is_none() {
        return planner(copies, &|_| true);
    }
    let eligible = Nodes::eligible(catalogue, copies, &|_| true).ids.into_iter();
    let with_region = eligible.filter(|node| catalogue.region_of(*node).is_some());
    let (home, away): (BTreeSet<NodeId>, BTreeSet<NodeId>) =
        with_region.partition(|node| catalogue.is_at_home(*node));
    if home.is_empty() || home.len() + away.len() < copies {
        return planner(copies, &|_| true);
    }
    let at_home = majority(copies).max(copies.saturating_sub(away.len())).min(home.len());
    let mut lists = planner(at_home, &|node| home.contains(&node));
    if at_home < copies {
        for (list, others) in lists.iter_mut().zip(planner(copies - at_home, &|node| away.contains(&node))) {
            list.extend(others);
            list.sort_by_key(|node| catalogue.witness_nodes.contains(node));
        }
    }
    lists
}

/// Balances the leaders among the present replicas. `None` if one of those is not eligible.
pub(super) fn leaders_in_place(catalogue: &Catalogue) -> Option<Vec<Vec<NodeId>>> {
    let mut nodes = Nodes::eligible(catalogue, catalogue.settings.replication_factor as usize, &|_| true);
    if nodes.ids.iter().any(|node| catalogue.is_at_home(*node)) {
        nodes.ids.iter().zip(&mut nodes.may_lead).for_each(|(node, may)| *may &= catalogue.is_at_home(*node));
    }
    let index_of = nodes.index_of();
    let indexes = |list: &Vec<NodeId>| -> Option<Vec<usize>> {
        list.iter().map(|node| index_of.get(node).copied()).collect()
    };
    let balance = |lists: &[Vec<NodeId>]| -> Option<Vec<Vec<NodeId>>> {
        Some(balance_leaders(&nodes, lists.iter().map(indexes).collect::<Option<Vec<_>>>()?))
    };
    let next = balance(&Vec::from_iter(catalogue.partitions.iter().map(|record| record.wanted().to_vec())))?;
    // The next run must not undo it.
    (balance(&next)? == next).then_some(next)
}

/// The eligible nodes among a partition's `present` ones, completed with allowed nodes regardless of balance.
/// `None` if its zones do not permit that.
pub(super) fn completed(
    catalogue: &Catalogue,
    present: &[NodeId],
    is_allowed: &dyn Fn(NodeId) -> bool,
) -> Option<Vec<NodeId>> {
    let factor = catalogue.settings.replication_factor as usize;
    if Nodes::eligible(catalogue, factor, &|_| true).ids.len() <= factor {
        return None;
    }
    let mut lists = by_site(catalogue, factor, &|copies, is_here| {
        let nodes = Nodes::eligible(catalogue, copies, is_here);
        vec![completed_among(catalogue, (&nodes, copies), present, is_allowed).unwrap_or_default()]
    });
    lists.pop().filter(|list| list.len() == factor)
}

fn completed_among(
    catalogue: &Catalogue,
    (nodes, copies): (&Nodes, usize),
    present: &[NodeId],
    is_allowed: &dyn Fn(NodeId) -> bool,
) -> Option<Vec<NodeId>> {
    let mut assignment = Assignment::new(nodes, &[present.to_vec()], copies);
    while assignment.lists[0].len() < copies {
        let may_take = |index: &usize| {
            let node = nodes.ids[*index];
            catalogue.members[&node].state == MemberState::Active
                && assignment.may_hold(*index, 0, None)
                && is_allowed(node)
        };
        let held = |index: &usize| {
            catalogue.partitions.iter().filter(|record| record.includes(nodes.ids[*index])).count()
        };
        let next = (0..nodes.ids.len()).filter(may_take).min_by_key(held)?;
        assignment.lists[0].push(next);
    }
    balance_leaders(nodes, assignment.lists).pop()
}

/// Places each of `groups` on its lowest-ranking nodes, as far as balance allows. Empty without nodes.
pub(super) fn by_rank(
    catalogue: &Catalogue,
    (groups, copies): (usize, usize),
    is_allowed: &dyn Fn(NodeId) -> bool,
    rank: &dyn Fn(usize, NodeId) -> u64,
) -> Vec<Vec<NodeId>> {
    let nodes = Nodes::eligible(catalogue, copies, is_allowed);
    let copies = copies.min(nodes.ids.len());
    if copies == 0 {
        return Vec::new();
    }
    let proposed = |group| {
        let mut ids = nodes.ids.clone();
        ids.sort_by_cached_key(|node| rank(group, *node));
        ids.truncate(copies);
        ids
    };
    balanced(&nodes, &Vec::from_iter((0..groups).map(proposed)), copies)
}

fn balanced(nodes: &Nodes, present: &[Vec<NodeId>], copies: usize) -> Vec<Vec<NodeId>> {
    let mut assignment = Assignment::new(nodes, present, copies);
    assignment.fill();
    assignment.rebalance();
    balance_leaders(nodes, assignment.lists)
}

/// Chooses the catalogue voters, covering the most regions and zones, and keeping the most current voters.
/// A home region gets a bare majority of them.
pub fn catalogue_voters(catalogue: &Catalogue) -> Vec<NodeId> {
    catalogue_voters_among(catalogue, &|_| true, &|_| false)
}

pub(super) fn catalogue_voters_among(
    catalogue: &Catalogue,
    is_allowed: &dyn Fn(NodeId) -> bool,
    is_preferred: &dyn Fn(NodeId) -> bool,
) -> Vec<NodeId> {
    let eligible = |state: MemberState| matches!(state, MemberState::Active | MemberState::Draining);
    let members = catalogue.members.iter().filter(|(id, member)| eligible(member.state) && is_allowed(**id));
    let mut candidates: Vec<NodeId> = members.map(|(id, _)| *id).collect();
    if candidates.is_empty() {
        return catalogue.voters.clone();
    }
    let stays = |id: &&NodeId| catalogue.members[*id].state == MemberState::Active;
    let most = match candidates.iter().filter(stays).filter(|id| catalogue.is_at_home(**id)).count() {
        // Fewer voters keep the majority where the partitions have theirs.
        at_home if at_home >= majority(catalogue.settings.replication_factor as usize).max(2) => {
            2 * at_home - 1
        }
        _ => CATALOGUE_VOTERS,
    };
    let most = most.min(CATALOGUE_VOTERS).min(candidates.len());
    // An even number of voters tolerates no more failures than one voter fewer.
    let count =
        if most.is_multiple_of(2) && (most > 2 || catalogue.awaits_third_node()) { most - 1 } else { most };
    let zone = |id: &NodeId| catalogue.members[id].zone.as_str();
    let preference = |id: &NodeId| {
        let member = &catalogue.members[id];
        let leaves = member.state == MemberState::Draining;
        (leaves, !catalogue.voters.contains(id), !is_preferred(*id), member.name.clone())
    };
    candidates.sort_by_key(preference);
    let mut chosen: Vec<NodeId> = Vec::new();
    while chosen.len() < count {
        let in_zone = |id: &NodeId| chosen.iter().filter(|other| zone(other) == zone(id)).count();
        let next = candidates.iter().filter(|id| !chosen.contains(id)).min_by_key(|id| {
            let (leaves, ..) = preference(id);
            let region = catalogue.region_of(**id);
            let in_region = chosen.iter().filter(|other| catalogue.region_of(**other) == region).count();
            let is_at_home = catalogue.is_at_home(**id);
            let on_side = chosen.iter().filter(|other| catalogue.is_at_home(**other) == is_at_home).count();
            let share = if is_at_home { majority(count) } else { count - majority(count) };
            // A node without a region would take the other site's vote, and count for neither site.
            let unfit = catalogue.home_region().map(|_| (region.is_none(), on_side >= share));
            (leaves, unfit, in_region, in_zone(id))
        });
        match next.copied() {
            Some(next) => chosen.push(next),
            None => break,
        }
    }
    chosen.sort_unstable();
    chosen
}

/// Chooses the nodes of a `multi-primary` keyspace, covering as many zones and keeping as many `present`
/// nodes as possible.
pub fn multi_primary_nodes(catalogue: &Catalogue, replicas: Replicas, present: &[NodeId]) -> Vec<NodeId> {
    let eligible = |member: &Member| member.weight > 0 && member.state == MemberState::Active;
    let mut candidates: Vec<(&NodeId, &Member)> =
        catalogue.members.iter().filter(|(_, member)| eligible(member)).collect();
    if candidates.is_empty() {
        return present.to_vec();
    }
    candidates.sort_by_key(|(id, member)| (!present.contains(id), &member.name));
    let zones: BTreeSet<&str> = candidates.iter().map(|(_, member)| member.zone.as_str()).collect();
    let factor = catalogue.settings.replication_factor as usize;
    let count = match replicas {
        Replicas::Count(0) => factor,
        Replicas::Count(count) => count as usize,
        Replicas::AllZones => factor.max(zones.len()),
    };
    if count == 1 && !candidates.iter().any(|(id, _)| present.contains(id)) {
        catalogue.keep_single_copies(&mut candidates);
    }
    let mut chosen: Vec<(&NodeId, &Member)> = Vec::new();
    while chosen.len() < count.min(candidates.len()) {
        let in_zone = |zone: &str| chosen.iter().filter(|(_, other)| other.zone == zone).count();
        let left = candidates.iter().filter(|candidate| !chosen.iter().any(|(id, _)| *id == candidate.0));
        let Some(next) = left.min_by_key(|(_, member)| in_zone(&member.zone)) else { break };
        chosen.push(*next);
    }
    chosen.into_iter().map(|(id, _)| *id).collect()
}

/// Chooses the nodes of a `leaderless` group: those of the partition that holds its first slot, truncated or
/// extended to `replicas` nodes.
pub fn leaderless_nodes(catalogue: &Catalogue, first_slot: u16, replicas: u32) -> Vec<NodeId> {
    multi_primary_nodes(catalogue, Replicas::Count(replicas), &catalogue.nodes_at(first_slot, replicas))
}

/// The nodes eligible to hold partitions. The planner identifies them by their index in these lists.
#[derive(Default)]
struct Nodes {
    ids: Vec<NodeId>,
    weights: Vec<u64>,
    /// False for witnesses.
    may_lead: Vec<bool>,
    /// The failure domain of each node: its zone, or its region.
    zones: Vec<usize>,
    zone_count: usize,
}

impl Nodes {
    fn eligible(catalogue: &Catalogue, copies: usize, is_allowed: &dyn Fn(NodeId) -> bool) -> Nodes {
        let mut zones: BTreeMap<&str, usize> = BTreeMap::new();
        let mut nodes = Nodes::default();
        let in_states = |states: &[MemberState]| -> Vec<_> {
            let eligible = |member: &Member| member.weight > 0 && states.contains(&member.state);
            catalogue.members.iter().filter(|(id, member)| eligible(member) && is_allowed(**id)).collect()
        };
        // If too few active nodes remain, a replica stays where it is rather than being dropped.
        let tiers: [&[MemberState]; 3] = [
            &[MemberState::Active],
            &[MemberState::Active, MemberState::Silent],
            &[MemberState::Active, MemberState::Silent, MemberState::Draining, MemberState::Leaving],
        ];
        let mut eligible = Vec::new();
        for tier in tiers {
            eligible = in_states(tier);
            if eligible.len() >= copies {
                break;
            }
        }
        if copies == 1 {
            catalogue.keep_single_copies(&mut eligible);
        }
        eligible.sort_by(|(_, a), (_, b)| a.name.cmp(&b.name));
        // With two regions one holds a majority anyway, and zones protect better.
        let regions: Option<BTreeSet<&str>> =
            eligible.iter().map(|(id, _)| catalogue.region_of(**id)).collect();
        let by_region = regions.is_some_and(|regions| regions.len() >= 3);
        for (id, member) in eligible {
            let domain = catalogue.region_of(*id).filter(|_| by_region).unwrap_or(&member.zone);
            nodes.may_lead.push(!catalogue.witness_nodes.contains(id));
            let next = zones.len();
            nodes.ids.push(*id);
            nodes.weights.push(u64::from(member.weight));
            nodes.zones.push(*zones.entry(domain).or_insert(next));
        }
        nodes.zone_count = zones.len();
        nodes
    }

    fn index_of(&self) -> BTreeMap<NodeId, usize> {
        self.ids.iter().enumerate().map(|(index, id)| (*id, index)).collect()
    }
}

/// Divides `total` into shares proportional to `weights`, each between its floor and its cap. `total` must
/// lie between the sum of the floors and the sum of the caps.
fn exact_shares(total: u64, weights: &[u64], bounds: &[(u64, u64)]) -> Vec<f64> {
    let shares_at = |level: f64| {
        let share = move |(&weight, &(floor, cap)): (&u64, &(u64, u64))| {
            (level * weight as f64).clamp(floor as f64, cap as f64)
        };
        weights.iter().zip(bounds).map(share)
    };
    // Bisect for the level at which the shares add up to the total; their sum is monotonic in it.
    let (mut low, mut high) = (0.0, total as f64 + 1.0);
    for _ in 0..128 {
        let middle = (low + high) / 2.0;
        if middle <= low || middle >= high {
            break;
        }
        if shares_at(middle).sum::<f64>() < total as f64 { low = middle } else { high = middle }
    }
    shares_at(high).collect()
}

fn rounded(exact: f64) -> (u64, u64) {
    ((exact + 1e-6).floor() as u64, (exact - 1e-6).ceil() as u64)
}

/// Like [`exact_shares`], but in integers. Shares with a higher `present` count are rounded up first.
fn shares(total: u64, weights: &[u64], bounds: &[(u64, u64)], present: &[u64]) -> Vec<u64> {
    let exact = exact_shares(total, weights, bounds);
    let fraction = |index: usize| exact[index].fract();
    let mut share: Vec<u64> = exact.iter().map(|&exact| rounded(exact).0).collect();
    let mut rest = total.saturating_sub(share.iter().sum());
    let mut order: Vec<usize> =
        (0..weights.len()).filter(|&index| rounded(exact[index]).1 > share[index]).collect();
    // Each share becomes its floor or its ceiling. Prefer keeping existing replicas, then the larger
    // remainder.
    order.sort_by(|&a, &b| {
        let keeps = |index: usize| present[index] > share[index];
        keeps(b).cmp(&keeps(a)).then(fraction(b).total_cmp(&fraction(a))).then(a.cmp(&b))
    });
    for index in order {
        if rest > 0 {
            share[index] += 1;
            rest -= 1;
        }
    }
    share
}

/// The distribution of one partition's replicas over zones: every zone holds at least `level - 1` (or one per
/// node, if it has fewer nodes), and `extra` zones hold `level`.
#[derive(Clone, Copy)]
struct Spread {
    level: usize,
    extra: usize,
}

impl Spread {
    fn new(nodes: &Nodes, copies: usize) -> Spread {
        let sizes: Vec<usize> = (0..nodes.zone_count)
            .map(|zone| nodes.zones.iter().filter(|&&new| new == zone).count())
            .collect();
        let room = |level: usize| sizes.iter().map(|&size| size.min(level)).sum::<usize>();
        let level = (1..copies).find(|&level| room(level) >= copies).unwrap_or(copies);
        Spread { level, extra: copies.saturating_sub(room(level - 1)) }
    }

    /// Returns true if these per-zone counts, possibly of an incomplete list, fit the distribution.
    fn allows(self, by_zone: &[usize]) -> bool {
        by_zone.iter().all(|&count| count <= self.level)
            && by_zone.iter().filter(|&&count| count == self.level).count() <= self.extra
    }
}

fn quotas(nodes: &Nodes, partitions: u64, copies: usize, spread: Spread, present: &[u64]) -> Vec<u64> {
    let zones: Vec<usize> = (0..nodes.zone_count).collect();
    let in_zone = |zone: usize| (0..nodes.ids.len()).filter(move |&index| nodes.zones[index] == zone);
    let bounds: Vec<(u64, u64)> = zones
        .iter()
        .map(|&zone| {
            let size = in_zone(zone).count();
            (partitions * size.min(spread.level - 1) as u64, partitions * size.min(spread.level) as u64)
        })
        .collect();
    let weights: Vec<u64> =
        zones.iter().map(|&zone| in_zone(zone).map(|index| nodes.weights[index]).sum()).collect();
    let held: Vec<u64> = zones.iter().map(|&zone| in_zone(zone).map(|index| present[index]).sum()).collect();
    let zone_shares = shares(partitions * copies as u64, &weights, &bounds, &held);
    let mut quotas = vec![0; nodes.ids.len()];
    for zone in zones {
        let indexes: Vec<usize> = in_zone(zone).collect();
        let weights: Vec<u64> = indexes.iter().map(|&index| nodes.weights[index]).collect();
        let held: Vec<u64> = indexes.iter().map(|&index| present[index]).collect();
        let bounds = vec![(0, partitions); indexes.len()];
        for (index, share) in indexes.iter().zip(shares(zone_shares[zone], &weights, &bounds, &held)) {
            quotas[*index] = share;
        }
    }
    quotas
}

struct Assignment<'a> {
    nodes: &'a Nodes,
    copies: usize,
    spread: Spread,
    /// For each partition, indexes into `nodes` in order of preference.
    lists: Vec<Vec<usize>>,
    /// For each node, the partitions assigned to it.
    held: Vec<BTreeSet<usize>>,
    /// For each node, the partitions it held at the start. Reassigning any other partition is free.
    held_before: Vec<BTreeSet<usize>>,
    quotas: Vec<u64>,
}

impl<'a> Assignment<'a> {
    fn new(nodes: &'a Nodes, present: &[Vec<NodeId>], copies: usize) -> Assignment<'a> {
        let index_of = nodes.index_of();
        let mut lists: Vec<Vec<usize>> = Vec::with_capacity(present.len());
        for list in present {
            lists.push(list.iter().filter_map(|id| index_of.get(id).copied()).collect());
        }
        let count = |lists: &[Vec<usize>]| {
            let mut counts = vec![0u64; nodes.ids.len()];
            lists.iter().flatten().for_each(|&index| counts[index] += 1);
            counts
        };
        let spread = Spread::new(nodes, copies);
        let quotas = quotas(nodes, present.len() as u64, copies, spread, &count(&lists));
        // First remove surplus replicas: those above the replication factor or a zone's limit.
        let mut counts = count(&lists);
        for list in &mut lists {
            loop {
                let by_zone = by_zone(nodes, list);
                let fullest = by_zone.iter().copied().max().unwrap_or(0);
                let crowded = !spread.allows(&by_zone);
                if list.len() <= copies && !crowded {
                    break;
                }
                let surplus = |&index: &usize| counts[index] as i64 - quotas[index] as i64;
                let victims =
                    list.iter().copied().filter(|&index| !crowded || by_zone[nodes.zones[index]] == fullest);
                let Some(victim) = victims.max_by_key(surplus) else { break };
                counts[victim] -= 1;
                list.retain(|&index| index != victim);
            }
        }
        let mut held = vec![BTreeSet::new(); nodes.ids.len()];
        for (partition, list) in lists.iter().enumerate() {
            list.iter().for_each(|&index| {
                held[index].insert(partition);
            });
        }
        let held_before = held.clone();
        Assignment { nodes, copies, spread, lists, held, held_before, quotas }
    }

    fn deficit(&self, index: usize) -> i64 {
        self.quotas[index] as i64 - self.held[index].len() as i64
    }

    /// Returns true if the node may take a replica of the partition, replacing the one on `instead_of`.
    fn may_hold(&self, index: usize, partition: usize, instead_of: Option<usize>) -> bool {
        let list = &self.lists[partition];
        if list.contains(&index) {
            return false;
        }
        let mut by_zone = by_zone(self.nodes, list);
        if let Some(leaves) = instead_of {
            by_zone[self.nodes.zones[leaves]] -= 1;
        }
        by_zone[self.nodes.zones[index]] += 1;
        self.spread.allows(&by_zone)
    }

    /// Adds replicas to under-replicated partitions on nodes below their quota. Prefers nodes that share few
    /// partitions with the existing replicas, so that a failed node's load spreads over many nodes.
    fn fill(&mut self) {
        let count = self.nodes.ids.len();
        if self.lists.iter().all(|list| list.len() >= self.copies) {
            return;
        }
        let mut shared = vec![0u32; count * count];
        for list in &self.lists {
            for (&a, &b) in list.iter().flat_map(|a| list.iter().map(move |b| (a, b))) {
                shared[a * count + b] += 1;
            }
        }
        for partition in 0..self.lists.len() {
            while self.lists[partition].len() < self.copies {
                let eligible = (0..count).filter(|&index| self.may_hold(index, partition, None));
                let quota = |index: usize| self.quotas[index].max(1) as f64;
                let overlap = |index: usize| {
                    let with = |&other: &usize| shared[index * count + other];
                    f64::from(self.lists[partition].iter().map(with).sum::<u32>()) / quota(index)
                };
                let filled = |index: usize| self.held[index].len() as f64 / quota(index);
                let turn = |index: usize| (index + count - partition % count) % count;
                let best = eligible.min_by(|&a, &b| {
                    let full = |index: usize| self.deficit(index) <= 0;
                    full(a)
                        .cmp(&full(b))
                        .then(overlap(a).total_cmp(&overlap(b)))
                        .then(filled(a).total_cmp(&filled(b)))
                        .then(turn(a).cmp(&turn(b)))
                });
                let Some(best) = best else { break };
                for &other in &self.lists[partition] {
                    shared[best * count + other] += 1;
                    shared[other * count + best] += 1;
                }
                self.lists[partition].push(best);
                self.held[best].insert(partition);
            }
        }
    }

    /// Moves replicas from nodes over their quota to nodes under it, each by the fewest moves.
    fn rebalance(&mut self) {
        for from in 0..self.nodes.ids.len() {
            while self.deficit(from) < 0 {
                let Some(path) = self.path(from) else { break };
                for (source, target, partition) in path {
                    let list = &mut self.lists[partition];
                    let index = list.iter().position(|&node| node == source).unwrap_or_default();
                    list[index] = target;
                    self.held[source].remove(&partition);
                    self.held[target].insert(partition);
                }
            }
        }
    }

    /// Returns the moves (source, target, partition) that take one replica from `from` and add one to a node
    /// below its quota, moving the fewest existing replicas. This is a 0-1 breadth-first search.
    fn path(&self, from: usize) -> Option<Vec<(usize, usize, usize)>> {
        let count = self.nodes.ids.len();
        let mut predecessors: Vec<Option<(usize, usize)>> = vec![None; count];
        let mut cost = vec![u32::MAX; count];
        let mut done = vec![false; count];
        cost[from] = 0;
        let mut queue = VecDeque::from([from]);
        while let Some(source) = queue.pop_front() {
            if std::mem::replace(&mut done[source], true) {
                continue;
            }
            if self.deficit(source) > 0 {
                return Some(unwind(&predecessors, from, source));
            }
            let mut targets: Vec<usize> = (0..count).filter(|&target| !done[target]).collect();
            targets.sort_by_key(|&target| std::cmp::Reverse(self.deficit(target)));
            for target in targets {
                let is_allowed = |partition: &&usize| self.may_hold(target, **partition, Some(source));
                let free = self.held[source].difference(&self.held_before[source]).find(is_allowed);
                if let Some(&partition) = free.filter(|_| cost[source] < cost[target]) {
                    cost[target] = cost[source];
                    predecessors[target] = Some((source, partition));
                    queue.push_front(target);
                } else if cost[source] + 1 < cost[target]
                    && let Some(&partition) = self.held[source].iter().find(is_allowed)
                {
                    cost[target] = cost[source] + 1;
                    predecessors[target] = Some((source, partition));
                    queue.push_back(target);
                }
            }
        }
        None
    }
}

fn by_zone(nodes: &Nodes, list: &[usize]) -> Vec<usize> {
    let mut by_zone = vec![0; nodes.zone_count];
    list.iter().for_each(|&index| by_zone[nodes.zones[index]] += 1);
    by_zone
}

/// Returns the steps from `from` to `end` in reverse order, because each step makes room for the one before
/// it.
fn unwind(predecessors: &[Option<(usize, usize)>], from: usize, end: usize) -> Vec<(usize, usize, usize)> {
    let mut path = Vec::new();
    let mut target = end;
    while target != from {
        let Some((source, partition)) = predecessors[target] else { break };
        path.push((source, target, partition));
        target = source;
    }
    path
}

/// Puts each partition's preferred leader first, balancing leaderships by weight with the fewest changes.
/// Every node ends up between the floor and the ceiling of its share.
///
/// Every change brings some node closer to its share and none further from it. The process therefore
/// converges, provided that all changes are applied at once: half of a chain leaves its intermediate nodes
/// unbalanced.
fn balance_leaders(nodes: &Nodes, mut lists: Vec<Vec<usize>>) -> Vec<Vec<NodeId>> {
    let count = nodes.ids.len();
    let mut leads: Vec<BTreeSet<usize>> = vec![BTreeSet::new(); count];
    let mut holds = vec![0u64; count];
    for (partition, list) in lists.iter_mut().enumerate() {
        list.sort_by_key(|&index| !nodes.may_lead[index]);
        list.iter().for_each(|&index| holds[index] += u64::from(nodes.may_lead[index]));
        if let Some(&first) = list.first() {
            leads[first].insert(partition);
        }
    }
    let bounds: Vec<(u64, u64)> = holds.iter().map(|&held| (0, held)).collect();
    let exact = exact_shares(lists.len() as u64, &nodes.weights, &bounds);
    let (fewest, most): (Vec<u64>, Vec<u64>) = exact.into_iter().map(rounded).unzip();
    let mut pass = |enough: &[u64], takes: &dyn Fn(usize, u64) -> bool| {
        for (from, &enough) in enough.iter().enumerate() {
            while leads[from].len() as u64 > enough {
                let Some(path) = leadership_path(nodes, &lists, &leads, from, takes) else { break };
                for (source, target, partition) in path {
                    leads[source].remove(&partition);
                    leads[target].insert(partition);
                    let list = &mut lists[partition];
                    let index = list.iter().position(|&node| node == target).unwrap_or_default();
                    list.swap(0, index);
                }
            }
        }
    };
    let too_few = |index: usize, leads: u64| leads < fewest[index];
    // Nodes above their ceiling pass leaderships to nodes below their floor, then to nodes below their
    // ceiling. Finally, nodes above their floor pass them to nodes still below theirs.
    pass(&most, &too_few);
    pass(&most, &|index, leads| leads < most[index]);
    pass(&fewest, &too_few);
    lists.into_iter().map(|list| list.into_iter().map(|index| nodes.ids[index]).collect()).collect()
}

fn leadership_path(
    nodes: &Nodes,
    lists: &[Vec<usize>],
    leads: &[BTreeSet<usize>],
    from: usize,
    takes: &dyn Fn(usize, u64) -> bool,
) -> Option<Vec<(usize, usize, usize)>> {
    let mut predecessors: Vec<Option<(usize, usize)>> = vec![None; leads.len()];
    let mut queue = VecDeque::from([from]);
    while let Some(source) = queue.pop_front() {
        for &partition in &leads[source] {
            for &target in &lists[partition][1..] {
                if target == from || !nodes.may_lead[target] || predecessors[target].is_some() {
                    continue;
                }
                predecessors[target] = Some((source, partition));
                if takes(target, leads[target].len() as u64) {
                    return Some(unwind(&predecessors, from, target));
                }
                queue.push_back(target);
            }
        }
    }
    None
}
