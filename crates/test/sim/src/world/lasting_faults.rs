//! Injects the faults of [`Partial`](crate::scenario::Partial), which never heal while progress is judged.

use std::time::Duration;

use consort_cluster::contract::Input;
use consort_types::CATALOGUE;

use super::faults::FaultEnd;
use super::{Event, Stage, World};
use crate::clock::{MILLISECOND, TrueTime};
use crate::network::{Effect, Link, links_between};
use crate::scenario::{LastingFault, Outage};

/// As in the server.
const DISK_PROBE_INTERVAL: TrueTime = 2000 * MILLISECOND;
const DISK_REPORT_INTERVAL: TrueTime = 250 * MILLISECOND;
/// Just less than a log needs to find that its disk stalls.
const MAX_SPREAD_TIME: TrueTime = 1400 * MILLISECOND;

/// A fault that comes and goes.
#[derive(Debug)]
pub(super) enum Intermittent {
    Cut(Vec<Link>),
    Pause { node: usize, lasts: TrueTime },
}

impl World {
    /// Returns the nodes that are no longer healthy. Leaders are the likeliest victims.
    pub(super) fn begin_lasting_faults(&mut self, faults: &[LastingFault]) -> Vec<usize> {
        let mut healthy: Vec<usize> = (0..self.nodes.len()).collect();
        for &fault in faults {
            self.random.shuffle(&mut healthy);
            let controller = self.oracles.leaders.latest(CATALOGUE).map_or(0, |id| self.index_of[&id]);
            let likely = [self.pick_leader(), self.pick_leader(), controller, healthy[0]];
            let victim = *self.random.pick(&likely);
            healthy.sort_by_key(|node| *node != victim);
            let (node, peer) = (healthy[0], healthy[1]);
            self.log(|| format!("{fault:?} begins at node {} (peer {})", node + 1, peer + 1));
            self.begin_lasting_fault(fault, node, peer);
            match fault {
                LastingFault::LinkCut | LastingFault::LinkCutOneWay | LastingFault::LinkFlaps => {}
                LastingFault::AllDisksSlow => healthy.clear(),
                _ => _ = healthy.remove(0),
            }
        }
        for node in 0..self.nodes.len() {
            if self.nodes[node].disk_slowdown > 1 {
                self.schedule_disk_probes(node);
            }
        }
        (0..self.nodes.len()).filter(|node| !healthy.contains(node)).collect()
    }

    pub(super) fn begin_outage(&mut self, outage: Outage) {
        let mut nodes: Vec<usize> = (0..self.nodes.len()).collect();
        self.random.shuffle(&mut nodes);
        self.log(|| format!("{outage:?} begins"));
        match outage {
            Outage::SitesApart => {
                let (left, right) = nodes.split_at(nodes.len() / 2);
                self.network.add(self.faults.next_number(), Effect::Cut(links_between(left, right)));
            }
            Outage::TwoCrashed => {
                let partition = &self.operator.newest().partitions[0];
                nodes.sort_by_key(|node| !partition.includes(self.nodes[*node].id));
                nodes[..2]
                    .iter()
                    .for_each(|node| self.begin_lasting_fault(LastingFault::Crashed, *node, *node));
            }
            Outage::AllDisksHung | Outage::AllDisksFull => {
                let (node, delay) = (self.pick_leader(), self.random.below(MAX_SPREAD_TIME));
                self.fail_disk(node, outage == Outage::AllDisksFull);
                self.spread_disk_fault(node, self.at + delay);
            }
        }
    }

    /// The other disks fail at the latest when the first node finds itself unfit, before its messages arrive.
    /// A group cannot keep its leader if they fail during the election.
    pub(super) fn spread_disk_fault(&mut self, node: usize, at_latest: TrueTime) {
        let (first, is_full) = (&self.nodes[node], self.nodes[node].full_faults > 0);
        let process = first.process.as_ref();
        let is_due = process.is_some_and(|process| !process.shard.unfit(first.now(self.at).time).is_empty());
        if self.at < at_latest && !is_due {
            return self.queue.push(
                self.at + self.scenario.network.delay_min.max(1000),
                Event::SpreadDiskFault { node, at_latest },
            );
        }
        (0..self.nodes.len()).filter(|other| *other != node).for_each(|other| self.fail_disk(other, is_full));
    }

    fn fail_disk(&mut self, node: usize, is_full: bool) {
        self.log(|| format!("the disk of node {} fails", node + 1));
        if is_full {
            self.begin_lasting_fault(LastingFault::DiskFull, node, node);
            self.nodes[node].disk.copy_on_write(true);
        } else {
            self.begin_lasting_fault(LastingFault::DiskHung, node, node);
            self.schedule_disk_probes(node);
        }
    }

    /// Tells the shard how long the server's probe of a slow disk has been pending.
    fn schedule_disk_probes(&mut self, node: usize) {
        let (generation, lasts) =
            (self.nodes[node].generation, self.slowed(node, self.scenario.sync_time[node].1));
        let mut began = self.at;
        while lasts > DISK_REPORT_INTERVAL && began < self.scenario.breaks_until {
            for after in
                (1..=lasts.div_ceil(DISK_REPORT_INTERVAL)).map(|report| report * DISK_REPORT_INTERVAL)
            {
                let input =
                    Input::DiskProbe { pending: Duration::from_nanos(if after < lasts { after } else { 0 }) };
                self.queue.push(began + after, Event::Completed { node, generation, input });
            }
            began += lasts + DISK_PROBE_INTERVAL;
        }
    }

    fn begin_lasting_fault(&mut self, fault: LastingFault, node: usize, peer: usize) {
        let (number, lasts) = (self.faults.next_number(), self.scenario.breaks_until.saturating_sub(self.at));
        let others = (0..self.nodes.len()).filter(|other| *other != node);
        let (inbound, outbound): (Vec<Link>, Vec<Link>) =
            others.map(|other| ((other, node), (node, other))).unzip();
        let (all, link) = ([&inbound[..], &outbound[..]].concat(), vec![(node, peer), (peer, node)]);
        match fault {
            LastingFault::LinkCut => self.network.add(number, Effect::Cut(link)),
            LastingFault::LinkCutOneWay => {
                self.network.add(number, Effect::Cut(vec![*self.random.pick(&link)]))
            }
            LastingFault::LinkFlaps => self.on_intermittent(Intermittent::Cut(link)),
            LastingFault::Isolated => self.network.add(number, Effect::Cut(all)),
            LastingFault::InboundDropped => self.network.add(number, Effect::Cut(inbound)),
            LastingFault::OutboundDropped => self.network.add(number, Effect::Cut(outbound)),
            LastingFault::NodeFlaps => {
                let links = self.random.pick(&[all, inbound, outbound]).clone();
                self.on_intermittent(Intermittent::Cut(links));
            }
            LastingFault::Crashed => {
                self.kill_node(node, true);
                self.schedule_restart(node, lasts);
            }
            LastingFault::DiskFull => {
                self.nodes[node].full_faults += 1;
                self.nodes[node].disk.limit_space(Some(0));
                self.nodes[node].disk.copy_on_write(self.random.chance(500));
                self.schedule_fault_end(number, lasts, FaultEnd::RestoreDiskSpace(node));
            }
            LastingFault::DiskHung => {
                (self.nodes[node].disk_slowdown, self.nodes[node].hung_since) =
                    (TrueTime::MAX, Some(self.at));
            }
            LastingFault::DiskSlow => self.nodes[node].disk_slowdown = *self.random.pick(&[100, 100, 300]),
            LastingFault::AllDisksSlow => self.nodes.iter_mut().for_each(|node| node.disk_slowdown = 100),
            LastingFault::Starved => {
                let lasts = *self.random.pick(&[200, 500, 900, 2500]) * MILLISECOND;
                self.on_intermittent(Intermittent::Pause { node, lasts });
            }
            LastingFault::Stuck => self.begin_long_batch(number, node, lasts, false),
            LastingFault::MemoryFull => {
                self.faults.target = Some(node);
                self.fill_memory(number, lasts);
                self.faults.target = None;
            }
        }
    }

    pub(super) fn on_intermittent(&mut self, fault: Intermittent) {
        if self.stages.current != Stage::Break {
            return;
        }
        let period = match &fault {
            Intermittent::Cut(links) => {
                let longest = *self.random.pick(&[700, 5000]);
                let (number, lasts) =
                    (self.faults.next_number(), self.random.between(100, longest) * MILLISECOND);
                self.log(|| format!("#{number} cuts {links:?} for {} ms", lasts / MILLISECOND));
                self.network.add(number, Effect::Cut(links.clone()));
                self.schedule_fault_end(number, lasts, FaultEnd::Network);
                lasts + self.random.between(100, 3000) * MILLISECOND
            }
            Intermittent::Pause { node, lasts } => {
                self.nodes[*node].paused_until = self.at + lasts;
                lasts + self.random.between(10, 100) * MILLISECOND
            }
        };
        self.queue.push(self.at + period, Event::Intermittent(fault));
    }

    /// The time that a disk operation takes under these faults.
    pub(super) fn slowed(&self, node: usize, usual: TrueTime) -> TrueTime {
        let until_healed = self.scenario.breaks_until.saturating_sub(self.at);
        usual.saturating_mul(self.nodes[node].disk_slowdown).min(until_healed).max(usual)
    }
}
