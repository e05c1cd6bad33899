//! Generates scenarios from seeds.

use super::{Fault, Focus, PlannedFault, RaftSettings, Scenario};
use crate::client::workload::Workload;
use crate::clock::{MILLISECOND, SECOND, TrueTime};
use crate::network::Profile;
use crate::random::Random;

const CHURN_STREAM: u64 = 1 << 20;

/// A run of simulated hours costs about as much as ten others.
const LONG_RUN_ONE_IN: u64 = 25;

const KINDS: [(Fault, u32); 23] = [
    (Fault::Crash, 12),
    (Fault::CrashLeader, 12),
    (Fault::CrashNewLeader, 6),
    (Fault::CrashSeveral, 8),
    (Fault::CrashAll, 6),
    (Fault::CutHalves, 9),
    (Fault::CutIsolated, 12),
    (Fault::CutOneWay, 8),
    (Fault::CutRing, 8),
    (Fault::LinkBad, 10),
    (Fault::Pause, 8),
    (Fault::DiskSlow, 8),
    (Fault::DiskFull, 6),
    (Fault::SyncFails, 5),
    (Fault::WallJump, 6),
    (Fault::RateChange, 6),
    (Fault::Transfer, 10),
    (Fault::PeerLostHint, 6),
    (Fault::Rebuild, 6),
    (Fault::LyingSync, 5),
    (Fault::BitRot, 6),
    (Fault::Members, 14),
    (Fault::Rest, 8),
];

impl Scenario {
    pub fn from_seed(seed: u64) -> Scenario {
        Scenario::bare(seed, None).deployed_in_half(seed)
    }

    pub fn from_seed_focused(seed: u64, focus: Focus) -> Scenario {
        Scenario::bare(seed, Some(focus)).deployed_in_half(seed)
    }

    /// The seed's scenario without its deployment.
    pub fn bare(seed: u64, focus: Option<Focus>) -> Scenario {
        if let Some(focus) = focus.or(seed.is_multiple_of(LONG_RUN_ONE_IN).then_some(Focus::Hours)) {
            return Scenario::draw_focused(focus, &mut Random::new(seed));
        }
        let mut scenario = Scenario::draw(&mut Random::new(seed));
        let mut random = Random::for_stream(seed, CHURN_STREAM);
        if random.chance(400) {
            scenario.add_churn(&mut random);
        }
        scenario
    }

    pub(super) fn add_churn(&mut self, random: &mut Random) {
        self.founders = self.nodes;
        self.nodes += random.between(1, 3) as usize;
        self.partitions = random.between(1, 6) as u32;
        self.sync_time.extend((self.founders..self.nodes).map(|_| disk_speed(random)));
        let mut at = SECOND;
        while at < self.breaks_until {
            self.faults.push(planned(Fault::Members, at, 0, random));
            at += random.between(500, 4000) * MILLISECOND;
        }
        let mut at = random.between(1, 5) * SECOND;
        while at < self.breaks_until && random.chance(800) {
            self.faults.push(planned(Fault::Split, at, 0, random));
            at += random.between(200, 8000) * MILLISECOND;
        }
        self.faults.sort_by_key(|planned| planned.at);
    }

    pub(super) fn draw(random: &mut Random) -> Scenario {
        let nodes = *random.pick(&[3, 3, 3, 4, 5]);
        let wall_trusted = random.chance(300);
        let breaks_until = random.between(15, 35) * SECOND;
        let mut consensus = RaftSettings {
            max_append_bytes: *random.pick(&[512, 16 << 10, 1 << 20]),
            max_inflight_bytes: *random.pick(&[4 << 10, 256 << 10, 8 << 20]),
            memory_tail_bytes: *random.pick(&[0, 2 << 10, 64 << 10]),
            max_apply_entries: *random.pick(&[1, 16, 4096]),
            quiet_after: *random.pick(&[150, 500, 2000]) * MILLISECOND,
            quick_start: false,
            shared_runs: false,
            commit_delay: 0,
            ship_interval: 0,
        };
        consensus.quick_start = consensus.max_apply_entries > 16;
        consensus.shared_runs = consensus.max_append_bytes > 512;
        let mut scenario = Scenario {
            about: String::new(),
            reaches: Vec::new(),
            alarm: None,
            #[cfg(feature = "planted-bugs")]
            planted: None,
            #[cfg(feature = "planted-bugs")]
            planted_merged: None,
            planted_session: None,
            planted_health: None,
            syncs_lie: false,
            chance: draw_seed(random),
            nodes,
            founders: 0,
            partitions: random.between(1, 4) as u32,
            replication_factor: if nodes == 5 { *random.pick(&[3, 5]) } else { 3 },
            acknowledgement: None,
            relaxed: false,
            merged: false,
            leaderless: None,
            bounded: false,
            outlasts_partitions: false,
            alters: false,
            exports: false,
            cache: None,
            backups: false,
            keyspace_moves: false,
            resumption: None,
            upgrades: false,
            upgrades_from: None,
            memory: false,
            filled_percent: Vec::new(),
            copy_percent: None,
            spares_cache: false,
            age: None,
            deployed: false,
            grows: false,
            slow_splits: false,
            interrupts_purge: false,
            version: None,
            groups: None,
            reclaims: false,
            catches_up: false,
            renames: false,
            edits: false,
            collections: false,
            load: None,
            resources: None,
            sites: None,
            regions: None,
            two_sites: None,
            promises: None,
            program: None,
            hot_reads: 0,
            clients: random.between(4, 9) as usize,
            workload: Workload::draw(random),
            network: Profile::draw(random),
            consensus,
            snapshot_log_bytes: *random.pick(&[4 << 10, 16 << 10, 64 << 10, 1 << 20]),
            segment_bytes: *random.pick(&[32 << 10, 128 << 10]),
            sync_time: (0..nodes).map(|_| disk_speed(random)).collect(),
            wall_trusted,
            most_clocks_right: false,
            leases: false,
            varies_settings: false,
            all_read_locally: false,
            relays: false,
            links: Default::default(),
            partial: None,
            faults: schedule(breaks_until, wall_trusted, random),
            breaks_until,
            repeat_every: 0,
            jitter: 0,
        };
        if scenario.chance.is_multiple_of(3) {
            // Derived without a random draw, so that existing seeds keep their scenarios.
            scenario.workload.queue_per_mille = 150;
        }
        scenario.consensus.commit_delay = [0, 1, 8, 8, 50][(scenario.chance / 7 % 5) as usize] * MILLISECOND;
        scenario.consensus.ship_interval = [0, 5, 5, 50][(scenario.chance / 35 % 4) as usize] * MILLISECOND;
        scenario
    }
}

/// The sync times of a fast, typical or slow disk.
pub(super) fn disk_speed(random: &mut Random) -> (TrueTime, TrueTime) {
    let (low, high) =
        *random.pick(&[(50_000, 300_000), (300_000, 4 * MILLISECOND), (10 * MILLISECOND, 60 * MILLISECOND)]);
    (low, random.between(low, high))
}

/// Faults at random times, from a random subset of the kinds.
pub(super) fn schedule(until: TrueTime, wall_trusted: bool, random: &mut Random) -> Vec<PlannedFault> {
    let mut weights: Vec<u32> = KINDS.iter().map(|(_, weight)| *weight).collect();
    for (weight, (fault, _)) in weights.iter_mut().zip(KINDS) {
        if random.chance(350) || (wall_trusted && fault == Fault::WallJump) {
            *weight = 0;
        }
    }
    weights[0] = weights[0].max(1);
    let pause = *random.pick(&[400, 1000, 2500]) * MILLISECOND;
    let mut faults = Vec::new();
    let mut at = SECOND;
    while at < until {
        let fault = KINDS[random.weighted(&weights)].0;
        let lasts = match random.below(4) {
            0 => random.between(2, 120) * MILLISECOND,
            1 | 2 => random.between(200, 2500) * MILLISECOND,
            _ => random.between(1, 6) * SECOND,
        };
        faults.push(planned(fault, at, lasts, random));
        at += random.between(1_000_000, 2 * pause);
    }
    faults
}

pub(super) fn planned(fault: Fault, at: TrueTime, lasts: TrueTime, random: &mut Random) -> PlannedFault {
    PlannedFault { fault, at, lasts, node: None, chance: draw_seed(random), after_event: None }
}

/// A seed for a random stream, kept short because it appears in scenario files.
fn draw_seed(random: &mut Random) -> u64 {
    random.next() >> 32
}
