//! Runs [`EmptyNode`] in seeded interleavings of probes, crashes, wiped disks, removals and edited lists.
//!
//! Each probe, decision and disk write is a step of its own, so any fault can fall between two of them. The
//! running cluster is a model: a catalogue that changes only while a majority of its members is up.

use std::collections::BTreeSet;

use super::*;

const STEPS: usize = 400;
const SEEDS: u64 = 1_000;
/// The steps without faults after which every node must have got as far as it can.
const SETTLING_STEPS: usize = 400;

#[derive(Clone, Debug)]
enum Disk {
    /// `asked` is the id in `asked.toml`.
    Empty { format: u64, asked: Option<u64> },
    /// `members` is the node's possibly stale copy of the catalogue.
    Member { cluster: usize, id: u64, members: BTreeMap<usize, u64> },
}

#[derive(Clone, Debug)]
enum Next {
    Probe(Round),
    CarryOut(Decision),
    Ask,
    Admitted(usize),
}

struct Node {
    disk: Disk,
    is_up: bool,
    params: FoundingParams,
    process: Option<(EmptyNode, Next)>,
}

struct Cluster {
    params: FoundingParams,
    formats: Formats,
    /// The id of each member. A founder's id is its index.
    members: BTreeMap<usize, u64>,
    /// A new member votes only once it has formatted its folder.
    voters: BTreeSet<usize>,
    /// The founders that have formatted a folder, and so may have voted.
    formatted: BTreeSet<usize>,
}

#[derive(Debug, Default)]
struct Coverage {
    late_founders: u32,
    replacements: u32,
    joins: u32,
    lost_majorities: u32,
    refoundings: u32,
}

struct World<'a> {
    random: u64,
    founders: usize,
    /// The last node is not a founder. It does not crash, so that it can always dial the founders.
    nodes: Vec<Node>,
    clusters: Vec<Cluster>,
    /// Whether `consort init` runs. It ends when a founder has formatted its folder, and may be repeated.
    is_init_running: bool,
    /// Whether it has ever reached a node.
    was_requested: bool,
    planted: Option<Bug>,
    coverage: &'a mut Coverage,
}

fn name(index: usize) -> String {
    format!("n{index}")
}

fn params(listed: usize) -> FoundingParams {
    let nodes = (0..listed).map(name).collect();
    FoundingParams { cluster: "c".into(), partitions: 1, replication_factor: 1, nodes }
}

impl World<'_> {
    fn draw(&mut self) -> u64 {
        self.random =
            self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.random >> 24) | 1 << 40
    }

    fn below(&mut self, limit: usize) -> usize {
        self.draw() as usize % limit
    }

    fn start(&mut self, index: usize) {
        let node = &mut self.nodes[index];
        node.is_up = true;
        node.process = match node.disk {
            Disk::Empty { format, asked } => {
                let may_found = index < node.params.nodes.len();
                let empty =
                    EmptyNode::new(name(index), node.params.clone(), format, may_found, asked.is_some());
                Some((EmptyNode { planted: self.planted, ..empty }, Next::Probe(Round::default())))
            }
            Disk::Member { .. } => None,
        };
    }

    fn crash(&mut self, index: usize) {
        (self.nodes[index].is_up, self.nodes[index].process) = (false, None);
    }

    fn answer(&self, index: usize) -> Answer {
        let node = &self.nodes[index];
        match (&node.disk, &node.process) {
            _ if !node.is_up => Answer::Failed("down".into()),
            (_, Some((empty, _))) => Answer::Status(empty.status()),
            (Disk::Member { cluster, members, .. }, None) => {
                let cluster = &self.clusters[*cluster];
                let founders = members.iter().filter(|(index, id)| **index as u64 == **id);
                let founders = founders.map(|(index, _)| (name(*index), cluster.formats[&name(*index)]));
                let stage = Stage::Member { founders: founders.collect() };
                Answer::Status(Status { name: name(index), params: cluster.params.clone(), stage })
            }
            (Disk::Empty { .. }, None) => unreachable!("an empty node that is up has a process"),
        }
    }

    /// Whether the node has the data of its current identity in the cluster.
    fn is_member(&self, index: usize, of: usize) -> bool {
        matches!(self.nodes[index].disk, Disk::Member { cluster, id, .. }
            if cluster == of && self.clusters[of].members.get(&index) == Some(&id))
    }

    fn has_majority(&self, cluster: usize) -> bool {
        let voters = &self.clusters[cluster].voters;
        let up = voters.iter().filter(|index| self.nodes[**index].is_up && self.is_member(**index, cluster));
        2 * up.count() > voters.len()
    }

    fn step(&mut self, index: usize, is_lossy: bool) -> Result<(), String> {
        let Some((mut empty, next)) = self.nodes[index].process.clone() else {
            if let Disk::Member { cluster, .. } = self.nodes[index].disk
                && self.nodes[index].is_up
                && self.has_majority(cluster)
                && let Disk::Member { members, .. } = &mut self.nodes[index].disk
            {
                members.clone_from(&self.clusters[cluster].members);
            }
            return Ok(());
        };
        let is_lost = is_lossy && self.below(12) == 0;
        let restart = Next::Probe(Round::default());
        let next = match next {
            Next::Probe(mut round) => {
                let others = (0..self.nodes[index].params.nodes.len()).filter(|other| *other != index);
                let left: Vec<usize> =
                    others.filter(|other| !round.founders.contains_key(&name(*other))).collect();
                if left.is_empty() {
                    let last = self.nodes.len() - 1;
                    if !matches!(self.nodes[last].disk, Disk::Empty { asked: None, .. }) {
                        round.caller = Some(name(last));
                        round.others.extend((!is_lost).then(|| self.answer(last)));
                    }
                    round.is_requested = self.is_init_running && !is_lost;
                    self.was_requested |= round.is_requested;
                    Next::CarryOut(empty.on_round(&round))
                } else {
                    let other = left[self.below(left.len())];
                    let answer = if is_lost { Answer::Failed("lost".into()) } else { self.answer(other) };
                    round.founders.insert(name(other), answer);
                    Next::Probe(round)
                }
            }
            Next::CarryOut(Decision::Wait(_)) => restart,
            Next::CarryOut(Decision::Found(formats)) => return self.found(index, formats),
            Next::CarryOut(Decision::Join) => {
                let id = self.draw();
                if let Disk::Empty { asked, .. } = &mut self.nodes[index].disk {
                    asked.get_or_insert(id);
                }
                Next::Ask
            }
            Next::Ask => self.ask(index).filter(|_| !is_lost).map_or(restart, Next::Admitted),
            Next::Admitted(cluster) => {
                let Disk::Empty { asked: Some(id), .. } = self.nodes[index].disk else { unreachable!() };
                self.clusters[cluster].voters.insert(index);
                let members = self.clusters[cluster].members.clone();
                self.nodes[index].disk = Disk::Member { cluster, id, members };
                self.start(index);
                return Ok(());
            }
        };
        self.nodes[index].process = Some((empty, next));
        Ok(())
    }

    fn ask(&mut self, index: usize) -> Option<usize> {
        let Disk::Empty { asked: Some(id), .. } = self.nodes[index].disk else { unreachable!() };
        let cluster = (0..self.clusters.len()).find(|cluster| self.has_majority(*cluster))?;
        match self.clusters[cluster].members.insert(index, id) {
            Some(former) => self.coverage.replacements += u32::from(former != id),
            None => self.coverage.joins += 1,
        }
        Some(cluster)
    }

    fn found(&mut self, index: usize, formats: Formats) -> Result<(), String> {
        let params = self.nodes[index].params.clone();
        let is_same =
            |cluster: &Cluster| formats.iter().all(|(name, id)| cluster.formats.get(name) == Some(id));
        let cluster = match self.clusters.iter().position(is_same) {
            Some(cluster) => cluster,
            None => {
                let knows_a_cluster = |(other, node): &(usize, &Node)| match node.disk {
                    Disk::Empty { asked, .. } => asked.is_some() && *other < self.founders,
                    Disk::Member { .. } => true,
                };
                if let Some((other, _)) = self.nodes.iter().enumerate().find(knows_a_cluster) {
                    return Err(format!("n{index} founds a second cluster beside that of n{other}"));
                }
                if !self.was_requested {
                    return Err(format!("n{index} founds a cluster unasked"));
                }
                self.coverage.refoundings += u32::from(!self.clusters.is_empty());
                let members = (0..params.nodes.len()).map(|index| (index, index as u64)).collect();
                let mut formats = formats;
                for name in &params.nodes {
                    formats.entry(name.clone()).or_default();
                }
                let (voters, formatted) = ((0..params.nodes.len()).collect(), BTreeSet::new());
                self.clusters.push(Cluster { params: params.clone(), formats, members, voters, formatted });
                self.clusters.len() - 1
            }
        };
        let founded = &mut self.clusters[cluster];
        if founded.params != params {
            return Err(format!("n{index} founds the cluster with other parameters"));
        }
        if !founded.formatted.insert(index) {
            return Err(format!("n{index} returns under its old id, and has forgotten its votes"));
        }
        self.coverage.late_founders += u32::from(founded.members.len() > params.nodes.len());
        let members = (0..params.nodes.len()).map(|index| (index, index as u64)).collect();
        self.nodes[index].disk = Disk::Member { cluster, id: index as u64, members };
        self.is_init_running = false;
        self.start(index);
        Ok(())
    }

    fn fault(&mut self, wipes: &mut usize) {
        let index = self.below(self.founders);
        match self.below(8) {
            0..3 => self.crash(index),
            3..6 if *wipes > 0 => {
                *wipes -= 1;
                self.crash(index);
                self.nodes[index].disk = Disk::Empty { format: self.draw(), asked: None };
            }
            // An operator removes a node that lost its disk.
            6 if !self.nodes[index].is_up
                && matches!(self.nodes[index].disk, Disk::Empty { asked: None, .. }) =>
            {
                if let Some(cluster) = (0..self.clusters.len()).find(|cluster| self.has_majority(*cluster)) {
                    self.clusters[cluster].members.remove(&index);
                    self.clusters[cluster].voters.remove(&index);
                }
            }
            7 => self.is_init_running = true,
            _ => {}
        }
    }

    fn run(&mut self) -> Result<(), String> {
        let (mut wipes, calm) = (self.below(2 * self.founders + 1), 4 + self.below(60));
        let (slow, had_wipes) = (self.below(self.nodes.len()), wipes > 0);
        for _ in 0..STEPS {
            let index = self.below(self.nodes.len());
            match self.below(calm) {
                0 => self.fault(&mut wipes),
                _ if index == slow && self.below(6) > 0 => {}
                _ if !self.nodes[index].is_up => self.start(index),
                _ => self.step(index, true)?,
            }
        }
        for index in 0..self.nodes.len() {
            if !self.nodes[index].is_up || self.nodes[index].params != params(self.founders) {
                self.nodes[index].params = params(self.founders);
                self.start(index);
            }
        }
        self.is_init_running |= self.clusters.is_empty();
        for step in 0..SETTLING_STEPS {
            self.step(step % self.nodes.len(), false)?;
        }
        let is_empty = |node: &Node| matches!(node.disk, Disk::Empty { .. });
        let is_serving = (0..self.clusters.len()).any(|cluster| self.has_majority(cluster));
        self.coverage.lost_majorities += u32::from(!is_serving);
        match self.nodes.iter().position(is_empty) {
            Some(index) if is_serving || !had_wipes || self.clusters.is_empty() => {
                Err(format!("n{index} waits for ever"))
            }
            _ => Ok(()),
        }
    }
}

fn run(seed: u64, planted: Option<Bug>, coverage: &mut Coverage) -> Result<(), String> {
    let founders = [3, 3, 3, 1, 2, 5][seed as usize % 6];
    let (nodes, clusters, is_init_running) = (Vec::new(), Vec::new(), !seed.is_multiple_of(5));
    let mut world = World {
        random: seed,
        founders,
        nodes,
        clusters,
        is_init_running,
        was_requested: false,
        planted,
        coverage,
    };
    for _ in 0..=founders {
        let disk = Disk::Empty { format: world.draw(), asked: None };
        world.nodes.push(Node { disk, is_up: false, params: params(founders), process: None });
    }
    // The first founder's configuration may differ, until an operator corrects it.
    match world.below(12) {
        0 if founders > 2 => world.nodes[0].params = params(founders - 1),
        1 if founders > 1 => world.nodes[0].params.partitions += 1,
        _ => {}
    }
    world.run().map_err(|violation| format!("seed {seed}: {violation}"))
}

#[test]
fn one_cluster_is_founded_and_every_node_joins_it() {
    let seeds = std::env::var("FIRST_START_SEEDS").map_or(SEEDS, |seeds| seeds.parse().expect("a number"));
    let mut coverage = Coverage::default();
    (0..seeds).try_for_each(|seed| run(seed, None, &mut coverage)).unwrap();
    let Coverage { late_founders, replacements, joins, lost_majorities, refoundings } = coverage;
    assert!(![late_founders, replacements, joins, lost_majorities, refoundings].contains(&0), "{coverage:?}");
}

#[test]
#[cfg_attr(unoptimised, ignore = "slow: ./test optimised")]
fn planted_bugs_are_found() {
    for bug in [
        Bug::FoundsUnasked,
        Bug::MajorityFounds,
        Bug::FoundsWithoutAgreement,
        Bug::FormatIgnored,
        Bug::NeverFoundsLate,
        Bug::FoundsAfterAsking,
        Bug::CallerIgnored,
        Bug::ParametersIgnored,
    ] {
        let found = (0..5_000).find_map(|seed| run(seed, Some(bug), &mut Coverage::default()).err());
        println!("{bug:?}: {}", found.unwrap_or_else(|| panic!("{bug:?} was not found")));
    }
}
