//! Focuses on the replication protocols: a strategy, a topology and the faults that strain them.

use consort_cluster::model::consistency::Consistency;
use consort_cluster::model::replica_set::{Conflict, Leaderless, Level};
use consort_raft::group::Acknowledgement;

use super::draw::{disk_speed, planned};
use super::schedules::{
    forced_failovers, frequent_faults, long_cuts, membership_changes, rare_bursts, splits_with_faults,
};
use super::{Fault, Focus, PlannedFault, Scenario};
use crate::clock::{MINUTE, SECOND};
use crate::random::Random;

const ACK_LEVELS: [Acknowledgement; 3] =
    [Acknowledgement::Async, Acknowledgement::SemiSync(1), Acknowledgement::Sync];

const DISK_LOSS_FAULTS: [Fault; 3] = [Fault::LyingSync, Fault::BitRot, Fault::Rebuild];

impl Scenario {
    pub(super) fn focus_on_members(&mut self, random: &mut Random) {
        self.nodes = 5;
        self.replication_factor = 3;
        self.partitions = 1;
        self.snapshot_log_bytes = *random.pick(&[1 << 10, 64 << 10]);
        self.sync_time = (0..self.nodes).map(|_| disk_speed(random)).collect();
        self.faults = membership_changes(self.breaks_until, random);
    }

    pub(super) fn focus_on_pauses(&mut self, random: &mut Random) {
        self.partitions = 1;
        self.faults = frequent_faults(&[Fault::Pause], (700, 2000), self.breaks_until, random);
    }

    pub(super) fn focus_on_elections(&mut self, random: &mut Random) {
        const KINDS: [Fault; 4] =
            [Fault::CrashLeader, Fault::CrashNewLeader, Fault::CrashAll, Fault::CrashSeveral];
        self.partitions = 2;
        self.sync_time = vec![(50_000, 300_000); self.nodes];
        self.faults = frequent_faults(&KINDS, (1, 120), self.breaks_until, random);
    }

    pub(super) fn focus_on_moves(&mut self, random: &mut Random) {
        const KINDS: [Fault; 6] = [
            Fault::Move,
            Fault::Move,
            Fault::Members,
            Fault::CutIsolated,
            Fault::CutHalves,
            Fault::CrashLeader,
        ];
        self.nodes = 5;
        self.founders = 5;
        self.replication_factor = 3;
        self.partitions = 2;
        self.sync_time = vec![(50_000, 300_000); self.nodes];
        self.faults = frequent_faults(&KINDS, (500, 3000), self.breaks_until, random);
    }

    pub(super) fn focus_on_primaries(&mut self, focus: Focus, random: &mut Random) {
        let mode = *random.pick(&ACK_LEVELS);
        self.acknowledgement = Some(mode);
        if random.chance(300) {
            self.add_churn(random);
        }
        // A primary may be the only in-sync member, and no guarantee survives the loss of its disk.
        // `World::rebuild` destroys a disk only while all copies exist.
        self.faults.retain(|planned| !matches!(planned.fault, Fault::LyingSync | Fault::BitRot));
        if mode == Acknowledgement::Async || focus == Focus::Relaxed {
            // Writes that only the primary held are lost with its disk and cannot be listed. And if
            // the other members are in doubt, an operator must force the failover.
            self.faults.retain(|planned| planned.fault != Fault::Rebuild);
        }
        if focus == Focus::Relaxed {
            const KINDS: [Fault; 4] =
                [Fault::CrashLeader, Fault::CrashNewLeader, Fault::CrashAll, Fault::CrashSeveral];
            self.relaxed = true;
            if random.chance(500) {
                let more = frequent_faults(&KINDS, (300, 3000), self.breaks_until, random);
                self.faults.extend(more);
                self.faults.sort_by_key(|planned| planned.at);
            }
        }
    }

    pub(super) fn focus_on_forced_failovers(&mut self, random: &mut Random) {
        self.acknowledgement = Some(*random.pick(&ACK_LEVELS));
        // With five nodes the catalogue keeps its majority when most replicas of a group are down.
        (self.nodes, self.founders) = (5, 5);
        self.replication_factor = 3;
        self.partitions = 1;
        // If logs are never trimmed, every lost write can be listed.
        self.snapshot_log_bytes = *random.pick(&[1 << 10, 16 << 10, 1 << 30]);
        self.sync_time = (0..self.nodes).map(|_| disk_speed(random)).collect();
        // Disable pipelines: their write may be lost before it is read back.
        self.workload.weights[7] = 0;
        self.faults = forced_failovers(self.breaks_until, random);
    }

    pub(super) fn focus_on_merging(&mut self, focus: Focus, random: &mut Random) {
        self.merged = true;
        self.bounded = focus == Focus::Bounded;
        self.workload.bounded = self.bounded;
        self.partitions = 1;
        self.snapshot_log_bytes = *random.pick(&[1 << 10, 8 << 10, 256 << 10]);
        if random.chance(500) {
            self.add_churn(random);
        }
        // Writes that only one replica has are lost with its disk.
        let all_faults = self.faults.clone();
        self.faults.retain(|planned| !DISK_LOSS_FAULTS.contains(&planned.fault));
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
                self.replication_factor = 3;
            }
            self.leaderless =
                Some(Leaderless { replicas: 0, read, write, conflict: Conflict::Lww, sloppy, groups: 0 });
            // Derived without a random draw, so that existing seeds keep their scenarios.
            self.alters = !sloppy && write != Level::Count(1) && self.chance.is_multiple_of(2);
            if write != Level::Count(1) {
                // With two copies of each write, one disk may be lost.
                let survives = |planned: &PlannedFault| !DISK_LOSS_FAULTS[..2].contains(&planned.fault);
                self.faults = all_faults.into_iter().filter(survives).collect();
                if sloppy && random.chance(700) {
                    self.faults = long_cuts(self.breaks_until, random);
                } else if random.chance(300) {
                    const KINDS: [Fault; 3] = [Fault::Rebuild, Fault::CutIsolated, Fault::CrashSeveral];
                    let more = frequent_faults(&KINDS, (1000, 4000), self.breaks_until, random);
                    self.faults.extend(more);
                    self.faults.sort_by_key(|planned| planned.at);
                }
            }
        }
    }

    pub(super) fn focus_on_reads(&mut self, random: &mut Random) {
        const BOUNDS: [u32; 3] = [30, 150, 1000];
        let bounded = Consistency::Bounded(*random.pick(&BOUNDS));
        let (session, eventual) = (Consistency::Session, Consistency::Eventual);
        let mut levels = vec![session, session, bounded, bounded, eventual, Consistency::Strong];
        if random.chance(500) {
            self.add_churn(random);
        }
        match random.below(10) {
            0..5 => {}
            5..7 => {
                let relaxed = random.chance(300);
                self.use_primary_replica(relaxed, random);
            }
            7 => {
                self.merged = true;
                levels = vec![session, session, eventual];
            }
            _ => {
                const QUORUMS: [(Level, Level); 3] = [
                    (Level::Quorum, Level::Quorum),
                    (Level::Count(1), Level::All),
                    (Level::Count(1), Level::Count(1)),
                ];
                let (read, write) = *random.pick(&QUORUMS);
                self.merged = true;
                let conflict = Conflict::Lww;
                self.leaderless =
                    Some(Leaderless { replicas: 0, read, write, conflict, sloppy: false, groups: 0 });
                levels = vec![session, session, bounded, bounded, eventual];
            }
        }
        if self.merged {
            self.partitions = 1;
            self.faults.retain(|planned| !DISK_LOSS_FAULTS.contains(&planned.fault));
        }
        self.workload.levels = levels;
    }

    pub(super) fn focus_on_hot_reads(&mut self, random: &mut Random) {
        const BOUNDS: [u32; 3] = [30, 150, 1000];
        let bounded = Consistency::Bounded(*random.pick(&BOUNDS));
        self.nodes = 5;
        self.founders = 5;
        self.replication_factor = 3;
        self.partitions = random.between(1, 3) as u32;
        self.sync_time = (0..self.nodes).map(|_| disk_speed(random)).collect();
        self.hot_reads = *random.pick(&[2, 5, 10]);
        if random.chance(500) {
            self.add_churn(random);
        }
        if random.chance(400) {
            self.use_primary_replica(false, random);
        }
        let (session, eventual) = (Consistency::Session, Consistency::Eventual);
        self.workload.levels = vec![session, session, bounded, eventual, Consistency::Strong];
    }

    pub(super) fn focus_on_splits(&mut self, random: &mut Random) {
        self.nodes = 4;
        self.founders = 3;
        self.replication_factor = 3;
        self.partitions = 1;
        self.snapshot_log_bytes = *random.pick(&[200, 2 << 10]);
        self.sync_time = (0..self.nodes).map(|_| disk_speed(random)).collect();
        self.faults = splits_with_faults(self.breaks_until, random);
    }

    pub(super) fn focus_on_hours(&mut self, random: &mut Random) {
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
            *self = Scenario::draw_focused(strategy, random);
        }
        self.stretch_to_hours(random);
        if strategy.is_some() {
            // Some of these strategies lose data with a disk.
            self.faults.retain(|planned| !DISK_LOSS_FAULTS.contains(&planned.fault));
        }
    }

    /// Draws a strategy whose acknowledged writes survive a graceful stop, and rolling rebuilds among faults.
    pub(super) fn add_rolling_rebuilds(&mut self, random: &mut Random) {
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
