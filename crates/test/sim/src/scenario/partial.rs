//! Scenarios of [`Focus::Partial`], [`Focus::Probes`] and [`Focus::Relays`]: nodes and links that half work.

use consort_cluster::model::replica_set::Level;
use consort_raft::group::Acknowledgement;
use serde::{Deserialize, Serialize};

use super::draw::planned;
use super::{Fault, Focus, PlannedFault, Scenario, milliseconds};
use crate::clock::{MILLISECOND, SECOND, TrueTime};
use crate::network::Profile;
use crate::random::Random;

consort_types::enum_with_all! {
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
    pub enum LastingFault {
        /// These three leave both ends healthy.
        LinkCut,
        LinkCutOneWay,
        LinkFlaps,
        Crashed,
        Isolated,
        InboundDropped,
        OutboundDropped,
        /// One of the last three comes and goes.
        NodeFlaps,
        DiskFull,
        DiskHung,
        DiskSlow,
        /// The process runs for a small part of the time.
        Starved,
        /// The worker is blocked.
        Stuck,
        /// The node is above `maxmemory`, while the others have room.
        MemoryFull,
        /// No node is better than another, so no leader may change.
        AllDisksSlow,
    }
}

impl LastingFault {
    pub fn is_intermittent(self) -> bool {
        matches!(self, LastingFault::LinkFlaps | LastingFault::NodeFlaps | LastingFault::Starved)
    }
}

consort_types::enum_with_all! {
    /// A lasting fault that leaves no running node healthy.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
    pub enum Outage {
        /// The two halves of the cluster cannot reach each other.
        SitesApart,
        /// Two nodes crash, so that only some groups keep their majority.
        TwoCrashed,
        /// A leader's disk fails first, and the others before they hear of that.
        AllDisksHung,
        AllDisksFull,
    }
}

/// Faults that begin together and last until the end of the fault phase.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Partial {
    #[serde(with = "milliseconds")]
    pub at: TrueTime,
    pub faults: Vec<LastingFault>,
    /// Whether the faults hit a cluster whose groups have quiesced.
    pub idle: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outage: Option<Outage>,
    /// Whether faulty nodes keep their clients, so that a load balancer's choice can be judged.
    #[serde(default, skip_serializing_if = "super::is_zero")]
    pub balancer: bool,
}

impl Scenario {
    pub(super) fn draw_with_lasting_faults(random: &mut Random) -> Scenario {
        use Focus::{Elections, Leaderless, Merged, Primary, Relaxed, Sloppy};
        let base = *random.pick(&[
            Elections, Elections, Elections, Primary, Primary, Primary, Relaxed, Merged, Leaderless, Sloppy,
        ]);
        let mut scenario = Scenario::draw_focused(base, random);
        (scenario.nodes, scenario.replication_factor) = *random.pick(&[(3, 3), (3, 3), (5, 3), (5, 5)]);
        (scenario.founders, scenario.relays, scenario.alters) = (0, true, false);
        (scenario.partitions, scenario.clients) = (scenario.partitions.min(random.between(1, 3) as u32), 3);
        scenario.network = Profile::reliable();
        // The probes supply steady load.
        scenario.workload.think = scenario.workload.think.max(40 * MILLISECOND);
        scenario.sync_time = vec![(200_000, *random.pick(&[1, 4, 8]) * MILLISECOND); scenario.nodes];
        for level in
            scenario.leaderless.iter_mut().flat_map(|options| [&mut options.read, &mut options.write])
        {
            if *level == Level::All {
                *level = Level::Quorum;
            }
        }
        // With one further copy, an acknowledged write may be on the two faulty nodes alone.
        let tolerates_two = scenario.replication_factor == 5
            && scenario.acknowledgement != Some(Acknowledgement::SemiSync(1));
        let mut faults: Vec<_> =
            (0..=usize::from(tolerates_two)).map(|_| *random.pick(&LastingFault::ALL)).collect();
        if faults.contains(&LastingFault::AllDisksSlow) {
            faults = vec![LastingFault::AllDisksSlow];
        }
        scenario.memory = faults.contains(&LastingFault::MemoryFull);
        let (at, idle) = (random.between(6000, 7000) * MILLISECOND, random.chance(300));
        scenario.faults =
            Vec::from_iter(idle.then(|| planned(Fault::Rest, at - 3 * SECOND, 3 * SECOND, random)));
        scenario.breaks_until = at + 22 * SECOND;
        if random.chance(250) {
            let times = (at..scenario.breaks_until).step_by(4 * SECOND as usize);
            scenario.faults.extend(times.map(|at| planned(Fault::Rot, at, 0, random)));
        }
        Scenario { partial: Some(Partial { at, faults, idle, outage: None, balancer: false }), ..scenario }
    }

    /// In some seeds, half of the nodes have stalled before the faults, and have then recovered.
    pub(super) fn draw_with_earlier_stalls(random: &mut Random) -> Scenario {
        const TURN: TrueTime = 3 * SECOND;
        let mut scenario = Scenario::draw_with_lasting_faults(random);
        let stalls = if random.chance(300) { scenario.nodes.div_ceil(2) } else { 0 };
        let delay = stalls as u64 * TURN + if stalls > 0 { 7 * SECOND } else { 0 };
        scenario.faults.iter_mut().for_each(|planned| planned.at += delay);
        scenario.partial.iter_mut().for_each(|partial| partial.at += delay);
        scenario.breaks_until += delay;
        for index in 0..stalls {
            let (at, lasts) = (2 * SECOND + index as u64 * TURN, random.between(1000, 2500) * MILLISECOND);
            let pause = planned(Fault::Pause, at, lasts, random);
            scenario.faults.insert(index, PlannedFault { node: Some(index + 1), ..pause });
        }
        scenario
    }

    pub(super) fn draw_with_balancer(random: &mut Random) -> Scenario {
        let mut scenario = Scenario::draw_with_lasting_faults(random);
        let partial = scenario.partial.as_mut().expect("it was just drawn");
        partial.balancer = true;
        if random.chance(400) {
            return scenario;
        }
        let outage = *random.pick(&Outage::ALL);
        (partial.outage, partial.faults, scenario.memory) = (Some(outage), Vec::new(), false);
        match outage {
            Outage::SitesApart => (scenario.nodes, scenario.replication_factor) = (4, 4),
            Outage::TwoCrashed => {
                (scenario.nodes, scenario.replication_factor, scenario.partitions) = (6, 3, 6)
            }
            Outage::AllDisksHung | Outage::AllDisksFull => {}
        }
        scenario.sync_time = vec![scenario.sync_time[0]; scenario.nodes];
        scenario
    }

    pub(super) fn draw_with_relays(random: &mut Random) -> Scenario {
        use Focus::{Leaderless, Merged, Moves, Pauses, Primary, Reads, Regions};
        let base =
            *random.pick(&[Moves, Pauses, Primary, Primary, Reads, Merged, Leaderless, Regions, Regions]);
        let mut scenario = Scenario { relays: true, ..Scenario::draw_focused(base, random) };
        for at in (SECOND..scenario.breaks_until).step_by(5 * SECOND as usize) {
            let lasts = random.between(500, 4000) * MILLISECOND;
            scenario.faults.push(planned(Fault::CutRing, at, lasts, random));
        }
        scenario.faults.sort_by_key(|planned| planned.at);
        // A proxy needs up to 900 ms to connect all links.
        let links = (scenario.nodes * (scenario.nodes - 1)).max(6) as u64;
        scenario.links.connection_cost = *random.pick(&[0, 0, 200, 900]) * MILLISECOND / links;
        scenario
    }
}
