//! Generates scenarios from seeds.

use consort_raft::group::Acknowledgement;
use consort_replication::Version;
use consort_replication::model::consistency::Consistency;
use consort_replication::model::replica_set::{Conflict, Leaderless, Level};

use super::{Fault, PlannedFault, RaftSettings, Scenario};
use crate::client::workload::Workload;
use crate::clock::{MILLISECOND, MINUTE, SECOND, TrueTime};
use crate::network::Profile;
use crate::program::Program;
use crate::random::Random;

const CHURN_STREAM: u64 = 1 << 20;

/// A run of simulated hours costs about as much as ten others.
const LONG_RUN_ONE_IN: u64 = 25;

const ACK_LEVELS: [Acknowledgement; 3] =
    [Acknowledgement::Async, Acknowledgement::SemiSync(1), Acknowledgement::Sync];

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
        if seed.is_multiple_of(LONG_RUN_ONE_IN) {
            return Scenario::from_seed_focused(seed, Focus::Hours);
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

    pub fn from_seed_focused(seed: u64, focus: Focus) -> Scenario {
        Scenario::draw_focused(focus, &mut Random::new(seed))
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
            commit_delay: 0,
            ship_interval: 0,
        };
        consensus.quick_start = consensus.max_apply_entries > 16;
        let mut scenario = Scenario {
            about: String::new(),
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
            grows: false,
            slow_splits: false,
            interrupts_purge: false,
            version: None,
            split_after_ms: None,
            groups: None,
            reclaims: false,
            renames: false,
            edits: false,
            collections: false,
            load: None,
            sites: None,
            regions: None,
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
            no_leases: false,
            relays: false,
            partial: None,
            faults: schedule(breaks_until, wall_trusted, random),
            breaks_until,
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

consort_core::enum_with_all! {
    /// A bias towards sequences of events that are too rare in unfocused scenarios.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum Focus {
        /// Membership changes, interrupted by network partitions, leader crashes and log trimming.
        Members,
        /// Leaders are paused until others take over, and then resume unaware.
        Pauses,
        /// Nodes crash and restart during elections.
        Elections,
        /// A partition moves back and forth between nodes, while some are isolated or crash.
        Moves,
        /// The keys are in a `primary-replica` keyspace.
        Primary,
        /// `primary-replica` with relaxed durability and power failures.
        Relaxed,
        /// `primary-replica` where a lone primary crashes and an operator forces a failover.
        Forced,
        /// The keys are in a `multi-primary` keyspace.
        Merged,
        /// `multi-primary` with bounded counters.
        Bounded,
        /// The keys are in a `leaderless` keyspace.
        Leaderless,
        /// `leaderless` with sloppy quorums.
        Sloppy,
        /// Counters are read at every consistency level, in any strategy.
        Reads,
        /// Like `Reads` in ordered keyspaces, with enough load that read replicas are added during faults.
        Hot,
        /// Nodes crash or are isolated during splits, and logs are trimmed constantly.
        Splits,
        /// A Redis replica follows the keys through splits, moves and all kinds of failover.
        Exports,
        /// A cache evicts beside the other keys, through splits, moves and failovers.
        Eviction,
        /// Large values are renamed during snapshots, transfers, backups and failovers.
        Renames,
        /// Large strings of a merged keyspace are edited concurrently, among its usual faults.
        Edits,
        /// Large collections are filled and trimmed, in any strategy and among its usual faults.
        Collections,
        /// Keyspaces are adopted, altered and dropped with their keys, between all strategies.
        Keyspaces,
        /// Long moves and backups are interrupted, and continue from their checkpoints.
        Resumption,
        /// A backup is cut again and again, in any strategy and among its usual faults.
        Backups,
        /// An operator rebuilds all nodes in turn, in any strategy, while links are slow or cut and nodes
        /// crash.
        Rebuilds,
        /// A rolling upgrade with rollbacks, on any strategy and among its usual faults.
        Upgrades,
        /// Hours of simulated time, with occasional bursts of client activity and outages that last minutes.
        Hours,
        /// Wall clocks are hours off and are corrected, or virtual machines are paused, in any strategy.
        Clocks,
        /// A majority is lost and the survivors are recovered by force, in any strategy.
        Recovery,
        /// Nodes reach their `maxmemory`, in any strategy.
        Memory,
        /// Nodes reclaim disk space all the time, on any strategy and among its usual faults.
        Disk,
        /// A node joins a cluster of one partition at about the time of the first cross-slot request.
        Growth,
        /// Hash fields expire, in any strategy and among its usual faults.
        Fields,
        /// Workers are busy or stuck for seconds, alone or among the usual faults of any strategy.
        Busy,
        /// The keyspace has `GROUPS`, in any strategy but mostly `raft`, while members change.
        Groups,
        /// A minority of the nodes or links stays half broken, and the others must keep serving.
        Partial,
        /// Links change their routes around cuts, in any strategy and among its usual faults.
        Relays,
        /// Two or three sites are far apart, with narrow links that stall.
        Sites,
        /// Links are narrow, and clients offer more writes than they carry.
        Load,
        /// A keyspace of any strategy is placed by region, while regions fail and its placement changes.
        Regions,
        /// What `KEYSPACE INFO` and `EXPLAIN` print must hold, for random options and topologies.
        Promises,
        /// A node misses keyspace moves or splits, and the others are lost while it catches up.
        Returns,
        /// The quorum is lost with most or all nodes in the regions of a keyspace.
        Residency,
        /// The replicas of a `multi-primary` keyspace are apart for long, while nodes restart and lag.
        Apart,
        /// Bounded reads in a `multi-primary` keyspace.
        Fresh,
        /// Copies of data folders are put back or started beside their originals, in any strategy.
        Folders,
        /// Workers take jobs from a list with `BLMOVE`.
        Blocking,
        /// Workers take jobs from a stream with `XREADGROUP`.
        Streams,
        /// Writers ask `WAIT` for their copies, in any strategy.
        Wait,
        /// Writes are announced with `PUBLISH`.
        PubSub,
        /// Clients cache what they read, with `CLIENT TRACKING`.
        Tracking,
        /// Files rot on several running nodes, which crash during the repair, in any strategy.
        Scrub,
        /// Long pipelines of reads, which leaders and followers answer in place.
        Pipelines,
        /// A change feed through failovers, splits and keyspace moves.
        Feeds,
        /// Transactions and pipelines across groups, through failovers, splits, keyspace moves and backups.
        Transactions,
        /// A load balancer obeys the probes, while a minority is half broken or all nodes share a fault.
        Probes,
        /// The time of transactions across groups, among the faults of `Transactions`.
        Time,
    }
}

impl std::str::FromStr for Focus {
    type Err = String;

    fn from_str(text: &str) -> Result<Focus, String> {
        let name = |focus: Focus| format!("{focus:?}").to_lowercase();
        let found = Focus::ALL.into_iter().find(|&focus| name(focus).eq_ignore_ascii_case(text));
        found.ok_or_else(|| format!("accepted: {}", Focus::ALL.map(name).join(", ")))
    }
}

impl Scenario {
    pub(super) fn draw_focused(focus: Focus, random: &mut Random) -> Scenario {
        let mut scenario = Scenario::draw(random);
        match focus {
            Focus::Exports => {
                use Focus::{Elections, Forced, Moves, Pauses, Primary, Relaxed, Splits};
                let base = *random
                    .pick(&[Splits, Splits, Primary, Primary, Relaxed, Forced, Moves, Pauses, Elections]);
                scenario = Scenario { exports: true, ..Scenario::draw_focused(base, random) };
            }
            Focus::Resumption => scenario = Scenario::draw_with_resumption(random),
            Focus::Keyspaces => scenario = Scenario::draw_with_keyspace_moves(random),
            Focus::Load => scenario = Scenario::draw_with_load(random),
            Focus::Eviction => scenario = Scenario::draw_with_cache(random),
            Focus::Renames => {
                use Focus::{Elections, Moves, Primary, Relaxed, Splits, Upgrades};
                let base =
                    *random.pick(&[Elections, Moves, Moves, Primary, Primary, Relaxed, Splits, Upgrades]);
                scenario = Scenario::draw_focused(base, random);
                scenario.renames = !scenario.merged;
                scenario.backups = !scenario.upgrades && random.chance(300);
            }
            Focus::Edits => {
                use Focus::{Leaderless, Memory, Merged, Rebuilds, Upgrades};
                let base =
                    *random.pick(&[Merged, Merged, Leaderless, Leaderless, Memory, Rebuilds, Upgrades]);
                while !scenario.merged || scenario.bounded {
                    scenario = Scenario::draw_focused(base, random);
                }
                scenario.edits = true;
                scenario.backups = matches!(base, Merged | Leaderless) && random.chance(400);
            }
            Focus::Collections => {
                use Focus::{Leaderless, Memory, Merged, Moves, Primary, Rebuilds, Splits, Upgrades};
                let base = *random.pick(&[
                    Moves, Splits, Primary, Primary, Merged, Merged, Leaderless, Memory, Rebuilds, Upgrades,
                ]);
                scenario = Scenario { collections: true, ..Scenario::draw_focused(base, random) };
                scenario.backups = !matches!(base, Memory | Rebuilds | Upgrades) && random.chance(300);
            }
            Focus::Backups => {
                use Focus::{
                    Bounded, Forced, Leaderless, Merged, Moves, Pauses, Primary, Relaxed, Sloppy, Splits,
                };
                let bases = [
                    Splits, Splits, Moves, Pauses, Primary, Primary, Relaxed, Forced, Merged, Bounded,
                    Leaderless, Sloppy,
                ];
                if random.chance(800) {
                    scenario = Scenario::draw_focused(*random.pick(&bases), random);
                }
                scenario.backups = true;
            }
            Focus::Upgrades => {
                use Focus::{Leaderless, Merged, Moves, Primary, Reads, Sloppy, Splits};
                let base = *random.pick(&[Moves, Splits, Primary, Merged, Leaderless, Sloppy, Reads]);
                scenario = Scenario { upgrades: true, ..Scenario::draw_focused(base, random) };
                let earlier = (Version::OLDEST.0..Version::NEWEST.0).map(Version).collect::<Vec<_>>();
                scenario.upgrades_from = Some(*Random::new(scenario.chance).pick(&earlier));
                let steps = [Fault::SwapBinary, Fault::Finalize];
                scenario.faults.extend(frequent_faults(&steps, (50, 600), scenario.breaks_until, random));
                scenario.faults.sort_by_key(|planned| planned.at);
            }
            Focus::Disk => {
                use Focus::{Elections, Forced, Leaderless, Merged, Moves, Primary, Relaxed, Sloppy, Splits};
                let bases = [Elections, Moves, Splits, Primary, Relaxed, Forced, Merged, Leaderless, Sloppy];
                if random.chance(800) {
                    scenario = Scenario::draw_focused(*random.pick(&bases), random);
                }
                scenario.reclaims = true;
                // The garbage that a replica may keep scales with this threshold.
                scenario.snapshot_log_bytes = scenario.snapshot_log_bytes.min(1 << 20);
            }
            Focus::Scrub => scenario = Scenario::draw_with_rot(random),
            Focus::Folders => scenario = Scenario::draw_with_copied_folders(random),
            Focus::Blocking => scenario = Scenario::draw_with_program(Program::ListQueue, random),
            Focus::Streams => scenario = Scenario::draw_with_program(Program::StreamQueue, random),
            Focus::Wait => scenario = Scenario::draw_with_program(Program::Waits, random),
            Focus::PubSub => scenario = Scenario::draw_with_program(Program::Channels, random),
            Focus::Time => scenario = Scenario::draw_with_time(random),
            Focus::Transactions => scenario = Scenario::draw_with_transactions(random),
            Focus::Feeds => scenario = Scenario::draw_with_feed(random),
            Focus::Pipelines => scenario = Scenario::draw_with_program(Program::Pipelines, random),
            Focus::Tracking => scenario = Scenario::draw_with_program(Program::Caches, random),
            Focus::Growth => scenario = Scenario::draw_with_growth(random),
            Focus::Groups => scenario = Scenario::draw_with_groups(random),
            Focus::Sites => scenario = Scenario::draw_with_sites(random),
            Focus::Regions => scenario = Scenario::draw_with_regions(random),
            Focus::Promises => scenario = Scenario::draw_with_promises(random),
            Focus::Returns => scenario = Scenario::draw_with_returning_survivor(random),
            Focus::Residency => scenario = Scenario::draw_with_lost_regions(random),
            Focus::Apart => scenario = Scenario::draw_apart(random),
            Focus::Fresh => scenario = Scenario::draw_fresh(random),
            Focus::Partial => scenario = Scenario::draw_with_lasting_faults(random),
            Focus::Probes => scenario = Scenario::draw_with_balancer(random),
            Focus::Relays => scenario = Scenario::draw_with_relays(random),
            Focus::Busy => scenario = Scenario::draw_with_busy_workers(random),
            Focus::Clocks => scenario = Scenario::draw_with_wrong_clocks(random),
            Focus::Fields => {
                use Focus::{Backups, Clocks, Leaderless, Merged, Moves, Pauses, Primary, Sloppy, Splits};
                let bases = [Pauses, Moves, Splits, Primary, Merged, Leaderless, Sloppy, Backups, Clocks];
                if random.chance(800) {
                    scenario = Scenario::draw_focused(*random.pick(&bases), random);
                }
                scenario.workload.expiring_fields = true;
                scenario.workload.weights[1] += 80;
            }
            Focus::Recovery => scenario = Scenario::draw_with_lost_quorum(random),
            Focus::Memory => scenario = Scenario::draw_with_memory_pressure(random),
            Focus::Members => {
                scenario.nodes = 5;
                scenario.replication_factor = 3;
                scenario.partitions = 1;
                scenario.snapshot_log_bytes = *random.pick(&[1 << 10, 64 << 10]);
                scenario.sync_time = (0..scenario.nodes).map(|_| disk_speed(random)).collect();
                scenario.faults = membership_changes(scenario.breaks_until, random);
            }
            Focus::Rebuilds => scenario.add_rolling_rebuilds(random),
            Focus::Pauses => {
                scenario.partitions = 1;
                scenario.faults =
                    frequent_faults(&[Fault::Pause], (700, 2000), scenario.breaks_until, random);
            }
            Focus::Elections => {
                const KINDS: [Fault; 4] =
                    [Fault::CrashLeader, Fault::CrashNewLeader, Fault::CrashAll, Fault::CrashSeveral];
                scenario.partitions = 2;
                scenario.sync_time = vec![(50_000, 300_000); scenario.nodes];
                scenario.faults = frequent_faults(&KINDS, (1, 120), scenario.breaks_until, random);
            }
            Focus::Moves => {
                const KINDS: [Fault; 6] = [
                    Fault::Move,
                    Fault::Move,
                    Fault::Members,
                    Fault::CutIsolated,
                    Fault::CutHalves,
                    Fault::CrashLeader,
                ];
                scenario.nodes = 5;
                scenario.founders = 5;
                scenario.replication_factor = 3;
                scenario.partitions = 2;
                scenario.sync_time = vec![(50_000, 300_000); scenario.nodes];
                scenario.faults = frequent_faults(&KINDS, (500, 3000), scenario.breaks_until, random);
            }
            Focus::Primary | Focus::Relaxed => {
                let mode = *random.pick(&ACK_LEVELS);
                scenario.acknowledgement = Some(mode);
                if random.chance(300) {
                    scenario.add_churn(random);
                }
                // A primary may be the only in-sync member, and no guarantee survives the loss of its disk.
                // `World::rebuild` destroys a disk only while all copies exist.
                scenario.faults.retain(|planned| !matches!(planned.fault, Fault::LyingSync | Fault::BitRot));
                if mode == Acknowledgement::Async || focus == Focus::Relaxed {
                    // Writes that only the primary held are lost with its disk and cannot be listed. And if
                    // the other members are in doubt, an operator must force the failover.
                    scenario.faults.retain(|planned| planned.fault != Fault::Rebuild);
                }
                if focus == Focus::Relaxed {
                    const KINDS: [Fault; 4] =
                        [Fault::CrashLeader, Fault::CrashNewLeader, Fault::CrashAll, Fault::CrashSeveral];
                    scenario.relaxed = true;
                    if random.chance(500) {
                        let more = frequent_faults(&KINDS, (300, 3000), scenario.breaks_until, random);
                        scenario.faults.extend(more);
                        scenario.faults.sort_by_key(|planned| planned.at);
                    }
                }
            }
            Focus::Forced => {
                const ACK_LEVELS: [Acknowledgement; 3] =
                    [Acknowledgement::Async, Acknowledgement::SemiSync(1), Acknowledgement::Sync];
                scenario.acknowledgement = Some(*random.pick(&ACK_LEVELS));
                // With five nodes the catalogue keeps its majority when most replicas of a group are down.
                (scenario.nodes, scenario.founders) = (5, 5);
                scenario.replication_factor = 3;
                scenario.partitions = 1;
                // If logs are never trimmed, every lost write can be listed.
                scenario.snapshot_log_bytes = *random.pick(&[1 << 10, 16 << 10, 1 << 30]);
                scenario.sync_time = (0..scenario.nodes).map(|_| disk_speed(random)).collect();
                // Disable pipelines: their write may be lost before it is read back.
                scenario.workload.weights[7] = 0;
                scenario.faults = forced_failovers(scenario.breaks_until, random);
            }
            Focus::Merged | Focus::Bounded | Focus::Leaderless | Focus::Sloppy => {
                scenario.merged = true;
                scenario.bounded = focus == Focus::Bounded;
                scenario.workload.bounded = scenario.bounded;
                scenario.partitions = 1;
                scenario.snapshot_log_bytes = *random.pick(&[1 << 10, 8 << 10, 256 << 10]);
                if random.chance(500) {
                    scenario.add_churn(random);
                }
                // Writes that only one replica has are lost with its disk.
                const DISK_LOSS_FAULTS: [Fault; 3] = [Fault::LyingSync, Fault::BitRot, Fault::Rebuild];
                let all_faults = scenario.faults.clone();
                scenario.faults.retain(|planned| !DISK_LOSS_FAULTS.contains(&planned.fault));
                if matches!(focus, Focus::Leaderless | Focus::Sloppy) {
                    const QUORUMS: [(Level, Level); 5] = [
                        (Level::Quorum, Level::Quorum),
                        (Level::Quorum, Level::Quorum),
                        (Level::Count(1), Level::All),
                        (Level::All, Level::Count(1)),
                        (Level::Count(1), Level::Count(1)),
                    ];
                    let (read, write) = *random.pick(&QUORUMS);
                    let sloppy = focus == Focus::Sloppy;
                    if sloppy {
                        scenario.replication_factor = 3;
                    }
                    scenario.leaderless = Some(Leaderless {
                        replicas: 0,
                        read,
                        write,
                        conflict: Conflict::Lww,
                        sloppy,
                        groups: 0,
                    });
                    // Derived without a random draw, so that existing seeds keep their scenarios.
                    scenario.alters =
                        !sloppy && write != Level::Count(1) && scenario.chance.is_multiple_of(2);
                    if write != Level::Count(1) {
                        // With two copies of each write, one disk may be lost.
                        let survives =
                            |planned: &PlannedFault| !DISK_LOSS_FAULTS[..2].contains(&planned.fault);
                        scenario.faults = all_faults.into_iter().filter(survives).collect();
                        if sloppy && random.chance(700) {
                            scenario.faults = long_cuts(scenario.breaks_until, random);
                        } else if random.chance(300) {
                            const KINDS: [Fault; 3] =
                                [Fault::Rebuild, Fault::CutIsolated, Fault::CrashSeveral];
                            let more = frequent_faults(&KINDS, (1000, 4000), scenario.breaks_until, random);
                            scenario.faults.extend(more);
                            scenario.faults.sort_by_key(|planned| planned.at);
                        }
                    }
                }
            }
            Focus::Reads => {
                const BOUNDS: [u32; 3] = [30, 150, 1000];
                let bounded = Consistency::Bounded(*random.pick(&BOUNDS));
                let (session, eventual) = (Consistency::Session, Consistency::Eventual);
                let mut levels = vec![session, session, bounded, bounded, eventual, Consistency::Strong];
                if random.chance(500) {
                    scenario.add_churn(random);
                }
                const DISK_LOSS_FAULTS: [Fault; 3] = [Fault::LyingSync, Fault::BitRot, Fault::Rebuild];
                match random.below(10) {
                    0..5 => {}
                    5..7 => {
                        let relaxed = random.chance(300);
                        scenario.use_primary_replica(relaxed, random);
                    }
                    7 => {
                        scenario.merged = true;
                        levels = vec![session, session, eventual];
                    }
                    _ => {
                        const QUORUMS: [(Level, Level); 3] = [
                            (Level::Quorum, Level::Quorum),
                            (Level::Count(1), Level::All),
                            (Level::Count(1), Level::Count(1)),
                        ];
                        let (read, write) = *random.pick(&QUORUMS);
                        scenario.merged = true;
                        let conflict = Conflict::Lww;
                        scenario.leaderless =
                            Some(Leaderless { replicas: 0, read, write, conflict, sloppy: false, groups: 0 });
                        levels = vec![session, session, bounded, bounded, eventual];
                    }
                }
                if scenario.merged {
                    scenario.partitions = 1;
                    scenario.faults.retain(|planned| !DISK_LOSS_FAULTS.contains(&planned.fault));
                }
                scenario.workload.levels = levels;
            }
            Focus::Hot => {
                const BOUNDS: [u32; 3] = [30, 150, 1000];
                let bounded = Consistency::Bounded(*random.pick(&BOUNDS));
                scenario.nodes = 5;
                scenario.founders = 5;
                scenario.replication_factor = 3;
                scenario.partitions = random.between(1, 3) as u32;
                scenario.sync_time = (0..scenario.nodes).map(|_| disk_speed(random)).collect();
                scenario.hot_reads = *random.pick(&[2, 5, 10]);
                if random.chance(500) {
                    scenario.add_churn(random);
                }
                if random.chance(400) {
                    scenario.use_primary_replica(false, random);
                }
                let (session, eventual) = (Consistency::Session, Consistency::Eventual);
                scenario.workload.levels = vec![session, session, bounded, eventual, Consistency::Strong];
            }
            Focus::Splits => {
                scenario.nodes = 4;
                scenario.founders = 3;
                scenario.replication_factor = 3;
                scenario.partitions = 1;
                scenario.snapshot_log_bytes = *random.pick(&[200, 2 << 10]);
                scenario.sync_time = (0..scenario.nodes).map(|_| disk_speed(random)).collect();
                scenario.faults = splits_with_faults(scenario.breaks_until, random);
            }
            Focus::Hours => {
                const STRATEGIES: [Option<Focus>; 6] = [
                    None,
                    None,
                    Some(Focus::Primary),
                    Some(Focus::Merged),
                    Some(Focus::Leaderless),
                    Some(Focus::Sloppy),
                ];
                let strategy = *random.pick(&STRATEGIES);
                if let Some(strategy) = strategy {
                    scenario = Scenario::draw_focused(strategy, random);
                }
                scenario.stretch_to_hours(random);
                if strategy.is_some() {
                    // Some of these strategies lose data with a disk.
                    const DISK_LOSS_FAULTS: [Fault; 3] = [Fault::LyingSync, Fault::BitRot, Fault::Rebuild];
                    scenario.faults.retain(|planned| !DISK_LOSS_FAULTS.contains(&planned.fault));
                }
            }
        }
        scenario
    }

    /// Draws a strategy whose acknowledged writes survive a graceful stop, and rolling rebuilds among faults.
    fn add_rolling_rebuilds(&mut self, random: &mut Random) {
        const QUORUMS: [(Level, Level); 3] = [
            (Level::Quorum, Level::Quorum),
            (Level::Count(1), Level::Quorum),
            (Level::Count(1), Level::Count(1)),
        ];
        const CONCURRENT_FAULTS: [Fault; 6] = [
            Fault::LinkBad,
            Fault::LinkBad,
            Fault::CutRing,
            Fault::CutIsolated,
            Fault::Crash,
            Fault::DiskSlow,
        ];
        match random.below(8) {
            0 => {}
            1 | 2 => self.acknowledgement = Some(*random.pick(&ACK_LEVELS[1..])),
            3 | 4 => {
                let ((read, write), conflict) = (*random.pick(&QUORUMS), Conflict::Lww);
                self.leaderless =
                    Some(Leaderless { replicas: 0, read, write, conflict, sloppy: false, groups: 0 });
                self.merged = true;
            }
            _ => self.merged = true,
        }
        if self.merged {
            self.partitions = 1;
        }
        self.snapshot_log_bytes = *random.pick(&[1 << 10, 8 << 10, 256 << 10]);
        self.faults = frequent_faults(&CONCURRENT_FAULTS, (200, 2500), self.breaks_until, random);
        self.faults.retain(|_| random.chance(500));
        if random.chance(300) {
            self.faults.extend(
                membership_changes(self.breaks_until, random)
                    .into_iter()
                    .filter(|planned| planned.fault == Fault::Members),
            );
        }
        let procedure = *random.pick(&[Fault::RollingRebuild, Fault::HastyRebuild]);
        for at in (3 * SECOND..self.breaks_until).step_by(5 * SECOND as usize) {
            self.faults.push(planned(procedure, at, 0, random));
        }
        self.faults.sort_by_key(|planned| planned.at);
    }

    fn use_primary_replica(&mut self, relaxed: bool, random: &mut Random) {
        let mode = *random.pick(&ACK_LEVELS);
        (self.acknowledgement, self.relaxed) = (Some(mode), relaxed);
        self.faults.retain(|planned| match planned.fault {
            Fault::LyingSync | Fault::BitRot => false,
            // As for `Focus::Primary`.
            Fault::Rebuild => mode != Acknowledgement::Async && !relaxed,
            _ => true,
        });
    }

    /// Mostly idle hours expose long timers and slow failures that half a minute would miss.
    fn stretch_to_hours(&mut self, random: &mut Random) {
        self.breaks_until = random.between(30, 240) * MINUTE;
        self.faults = rare_bursts(self.breaks_until, self.wall_trusted, random);
        // Keys and their TTLs outlast the pauses between bursts.
        self.workload.epoch = random.between(5, 30) * MINUTE;
        self.workload.ttl_factor = *random.pick(&[1, 20, 400]);
    }
}

/// Seconds of activity every few minutes. Faults start in these bursts, and some outlast the pause.
fn rare_bursts(until: TrueTime, wall_trusted: bool, random: &mut Random) -> Vec<PlannedFault> {
    let mut faults = Vec::new();
    let mut at = 0;
    while at < until {
        let burst = (random.between(2, 8) * SECOND).min(until - at);
        for mut planned in schedule(burst, wall_trusted, random) {
            planned.at += at;
            if planned.fault != Fault::Rest && random.chance(200) {
                planned.lasts = random.between(10, 900) * SECOND;
            }
            faults.push(planned);
        }
        if random.chance(100) {
            faults.push(planned(Fault::Split, at, 0, random));
        }
        at += burst;
        let pause = (random.between(10, 1200) * SECOND).min(until - at);
        faults.push(planned(Fault::Rest, at, pause, random));
        at += pause;
    }
    faults.sort_by_key(|planned| planned.at);
    faults
}

/// A primary loses its replicas and then crashes. Replicas that have returned are promoted by force.
fn forced_failovers(until: TrueTime, random: &mut Random) -> Vec<PlannedFault> {
    const CONCURRENT_FAULTS: [Fault; 5] =
        [Fault::LinkBad, Fault::Pause, Fault::DiskSlow, Fault::CutOneWay, Fault::Crash];
    let mut faults = Vec::new();
    let mut at = SECOND;
    while at < until {
        let down_ms = random.between(800, 3000);
        faults.push(planned(Fault::CrashOthers, at, down_ms * MILLISECOND, random));
        let crash = *random.pick(&[Fault::CrashLeader, Fault::CrashSender]);
        at += random.between(500, down_ms + 300) * MILLISECOND;
        faults.push(planned(crash, at, random.between(1000, 6000) * MILLISECOND, random));
        for _ in 0..3 {
            faults.push(planned(Fault::Force, at + random.between(100, 3000) * MILLISECOND, 0, random));
        }
        if random.chance(400) {
            let lasts = random.between(100, 1500) * MILLISECOND;
            let at = at + random.between(0, 3000) * MILLISECOND;
            faults.push(planned(*random.pick(&CONCURRENT_FAULTS), at, lasts, random));
        }
        at += random.between(2000, 7000) * MILLISECOND;
    }
    faults.retain(|planned| planned.at <= until);
    faults.sort_by_key(|planned| planned.at);
    faults
}

/// A split about every second, each with a few faults.
fn splits_with_faults(until: TrueTime, random: &mut Random) -> Vec<PlannedFault> {
    const FAULTS: [Fault; 8] = [
        Fault::CrashAll,
        Fault::CrashAll,
        Fault::CrashSeveral,
        Fault::CrashLeader,
        Fault::CutIsolated,
        Fault::CutOneWay,
        Fault::Rebuild,
        Fault::Pause,
    ];
    let mut faults = Vec::new();
    let mut at = SECOND;
    while at < until {
        faults.push(planned(Fault::Split, at, 0, random));
        for _ in 0..random.between(1, 3) {
            let lasts = random.between(20, 1500) * MILLISECOND;
            // The operator's request is submitted after a delay.
            let at = at + random.between(0, 400) * MILLISECOND;
            faults.push(planned(*random.pick(&FAULTS), at, lasts, random));
        }
        at += random.between(600, 2500) * MILLISECOND;
    }
    faults.sort_by_key(|planned| planned.at);
    faults
}

fn frequent_faults(
    kinds: &[Fault],
    lasts_ms: (u64, u64),
    until: TrueTime,
    random: &mut Random,
) -> Vec<PlannedFault> {
    let mut faults = Vec::new();
    let mut at = SECOND;
    while at < until {
        let lasts = random.between(lasts_ms.0, lasts_ms.1) * MILLISECOND;
        faults.push(planned(*random.pick(kinds), at, lasts, random));
        at += random.between(100, 1800) * MILLISECOND;
    }
    faults
}

/// Outages long enough for fallback nodes to be used, often followed by the loss of a disk.
fn long_cuts(until: TrueTime, random: &mut Random) -> Vec<PlannedFault> {
    const CUTS: [Fault; 5] =
        [Fault::CutHalves, Fault::CutHalves, Fault::CutIsolated, Fault::CutOneWay, Fault::CrashSeveral];
    const CONCURRENT_FAULTS: [Fault; 5] =
        [Fault::CrashSeveral, Fault::CrashAll, Fault::CutIsolated, Fault::LinkBad, Fault::DiskSlow];
    let mut faults = Vec::new();
    let mut at = SECOND;
    while at < until {
        let lasts = random.between(3000, 9000) * MILLISECOND;
        faults.push(planned(*random.pick(&CUTS), at, lasts, random));
        if random.chance(500) {
            let meanwhile = at + random.between(500, 3000) * MILLISECOND;
            let lasts = random.between(100, 1500) * MILLISECOND;
            faults.push(planned(*random.pick(&CONCURRENT_FAULTS), meanwhile, lasts, random));
        }
        at += lasts;
        if random.chance(700) {
            let lost_at = at + random.between(0, 1500) * MILLISECOND;
            let lasts = random.between(300, 3000) * MILLISECOND;
            faults.push(planned(Fault::Rebuild, lost_at, lasts, random));
        }
        at += random.between(500, 4000) * MILLISECOND;
    }
    faults.sort_by_key(|planned| planned.at);
    faults
}

/// A membership change every few seconds, with faults while it is in progress.
fn membership_changes(until: TrueTime, random: &mut Random) -> Vec<PlannedFault> {
    const CONCURRENT_FAULTS: [Fault; 6] = [
        Fault::CutHalves,
        Fault::CutHalves,
        Fault::CutIsolated,
        Fault::CrashLeader,
        Fault::CrashSeveral,
        Fault::Transfer,
    ];
    let mut faults = Vec::new();
    let mut at = SECOND;
    while at < until {
        faults.push(planned(Fault::Members, at, 0, random));
        for _ in 0..random.between(1, 2) {
            let lasts = random.between(400, 2000) * MILLISECOND;
            let fault = *random.pick(&CONCURRENT_FAULTS);
            let at = at + random.between(1, 700) * MILLISECOND;
            faults.push(planned(fault, at, lasts, random));
        }
        at += random.between(1500, 3500) * MILLISECOND;
    }
    faults.sort_by_key(|planned| planned.at);
    faults
}

/// The sync times of a fast, typical or slow disk.
fn disk_speed(random: &mut Random) -> (TrueTime, TrueTime) {
    let (low, high) =
        *random.pick(&[(50_000, 300_000), (300_000, 4 * MILLISECOND), (10 * MILLISECOND, 60 * MILLISECOND)]);
    (low, random.between(low, high))
}

/// Faults at random times, from a random subset of the kinds.
fn schedule(until: TrueTime, wall_trusted: bool, random: &mut Random) -> Vec<PlannedFault> {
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
