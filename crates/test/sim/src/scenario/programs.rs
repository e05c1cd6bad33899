//! Scenarios in which a [`Program`] runs beside the ordinary clients.

use consort_raft::group::Acknowledgement;

use super::draw::planned;
use super::{Fault, Focus, Scenario};
use crate::clock::{MILLISECOND, SECOND};
use crate::network::{Profile, Sites};
use crate::program::Program;
use crate::random::Random;

impl Scenario {
    pub(super) fn draw_with_feed(random: &mut Random) -> Scenario {
        use Focus::{Elections, Keyspaces, Moves, Primary, Splits};
        let base = *random.pick(&[
            Keyspaces, Keyspaces, Keyspaces, Keyspaces, Splits, Splits, Elections, Moves, Primary, Primary,
        ]);
        let mut scenario = Scenario::draw_focused(base, random);
        // A forced recovery loses entries along with their changes.
        scenario.faults.retain(|planned| planned.fault != Fault::LoseQuorum);
        let program =
            if base == Keyspaces && random.chance(500) { Program::MergedFeed } else { Program::Feed };
        Scenario { program: Some(program), clients: 1, ..scenario }
    }

    pub(super) fn draw_with_transactions(random: &mut Random) -> Scenario {
        use Focus::{Backups, Elections, Growth, Keyspaces, Moves, Partial, Pauses, Splits};
        let base = *random.pick(&[
            Backups, Elections, Elections, Growth, Keyspaces, Keyspaces, Moves, Partial, Pauses, Splits,
            Splits,
        ]);
        let is_suited = |drawn: &Scenario| drawn.acknowledgement.is_none() && !drawn.merged;
        let mut scenario = std::iter::repeat_with(|| Scenario::draw_focused(base, random))
            .find(is_suited)
            .expect("it is endless");
        if !matches!(base, Splits | Growth) {
            scenario.partitions = scenario.partitions.max(3);
        }
        // A forced recovery may lose a part of a transaction.
        scenario.faults.retain(|planned| planned.fault != Fault::LoseQuorum);
        if matches!(base, Elections | Pauses) && random.chance(200) {
            scenario.remove_faults();
        }
        Scenario { program: Some(Program::Transactions), version: None, ..scenario }
    }

    pub(super) fn draw_with_time(random: &mut Random) -> Scenario {
        let mut scenario = Scenario::draw_with_transactions(random);
        // Clocks differ by less than a second. Beyond that, `TIME` can go back on one partition too.
        scenario.faults.retain(|planned| planned.fault != Fault::WallJump);
        Scenario { program: Some(Program::Time), clients: 1, ..scenario }
    }

    pub(super) fn draw_with_contention(random: &mut Random) -> Scenario {
        let mut scenario = Scenario::draw_with_transactions(random);
        if random.chance(200) {
            scenario =
                Scenario { partitions: 4, version: None, ..Scenario::draw_focused(Focus::Pauses, random) };
            scenario.remove_faults();
            scenario.network = Profile::reliable_and_slow();
        }
        Scenario { program: Some(Program::Contention), clients: 1, ..scenario }
    }

    pub(super) fn draw_with_commuting_writes(random: &mut Random) -> Scenario {
        use Focus::{Apart, Leaderless, Merged, Sloppy, Upgrades};
        if random.chance(150) {
            let feed = std::iter::repeat_with(|| Scenario::draw_with_feed(random))
                .find(|drawn| drawn.program == Some(Program::MergedFeed));
            return Scenario { program: Some(Program::ChangedFeed), ..feed.expect("it is endless") };
        }
        let base = *random.pick(&[Merged, Merged, Leaderless, Leaderless, Sloppy, Apart, Upgrades, Upgrades]);
        let mut scenario = std::iter::repeat_with(|| Scenario::draw_focused(base, random))
            .find(|drawn| drawn.merged && !drawn.bounded)
            .expect("it is endless");
        if matches!(base, Merged | Leaderless) {
            scenario.backups = random.chance(300);
            if random.chance(250) {
                scenario.remove_faults();
            }
        }
        if matches!(base, Merged | Apart) && random.chance(500) {
            // A renewal is in time only by steady clocks, and a full node deletes what it holds.
            use Fault::{Freeze, MemoryFull, WallJump, WallStep, WallStepMajority};
            scenario.faults.retain(|one| {
                !matches!(one.fault, Freeze | MemoryFull | WallJump | WallStep | WallStepMajority)
            });
            return Scenario { program: Some(Program::Renewals), clients: 1, ..scenario };
        }
        Scenario { program: Some(Program::Commuting), clients: 1, ..scenario }
    }

    pub(super) fn draw_with_runs(random: &mut Random) -> Scenario {
        use Focus::{
            Elections, Leaderless, Leases, Merged, Moves, Partial, Pauses, Primary, Splits, Upgrades,
        };
        let base = match random.chance(400) {
            true => *random.pick(&[Primary, Primary, Merged, Leaderless]),
            false => *random
                .pick(&[Elections, Elections, Leases, Moves, Partial, Pauses, Splits, Splits, Upgrades]),
        };
        let mut scenario = std::iter::repeat_with(|| Scenario::draw_focused(base, random))
            .find(|drawn| {
                drawn.acknowledgement != Some(Acknowledgement::Async)
                    && !drawn.bounded
                    && !drawn.keyspace_moves
            })
            .expect("it is endless");
        // A forced recovery may lose increments, and so may the disk of a merged replica.
        let loses_disk = |fault| matches!(fault, Fault::Rebuild | Fault::LyingSync | Fault::BitRot);
        scenario
            .faults
            .retain(|it| it.fault != Fault::LoseQuorum && !(scenario.merged && loses_disk(it.fault)));
        let program = match scenario.consensus.shared_runs && scenario.consensus.quick_start {
            _ if scenario.merged => Program::MergedRuns,
            true => Program::SharedRuns,
            false => Program::Runs,
        };
        Scenario { program: Some(program), ..scenario }
    }

    fn remove_faults(&mut self) {
        self.faults.clear();
        self.network = Profile::reliable();
        self.sync_time = vec![(50_000, 2 * MILLISECOND); self.nodes];
    }

    pub(super) fn draw_with_program(program: Program, random: &mut Random) -> Scenario {
        use Focus::{Elections, Leaderless, Merged, Moves, Pauses, Primary, Relaxed, Splits};
        let bases = match program {
            Program::Waits => [Primary, Primary, Primary, Relaxed, Merged, Leaderless],
            _ => [Primary, Elections, Moves, Moves, Pauses, Splits],
        };
        let mut scenario = match random.chance(if program == Program::Waits { 150 } else { 350 }) {
            true => Scenario::draw(random),
            false => Scenario::draw_focused(*random.pick(&bases), random),
        };
        if program != Program::Waits && scenario.acknowledgement == Some(Acknowledgement::Async) {
            // The other programs rely on every acknowledged write.
            scenario.acknowledgement = Some(Acknowledgement::Sync);
        }
        if random.chance(250) {
            scenario.remove_faults();
        } else if matches!(program, Program::Waits | Program::Caches) && random.chance(400) {
            // Cuts that outlast a failover, in which an `async` primary loses writes, or the limit on stale
            // caches.
            let (cut_ms, mut at) = (if program == Program::Waits { 1200 } else { 6000 }, 2 * SECOND);
            if program == Program::Waits {
                scenario.acknowledgement = scenario.acknowledgement.and(Some(Acknowledgement::Async));
            }
            scenario.faults.clear();
            while at < scenario.breaks_until {
                let fault =
                    *random.pick(&[Fault::CutIsolated, Fault::CutIsolated, Fault::CutOneWay, Fault::CutRing]);
                let lasts = random.between(cut_ms, 2 * cut_ms) * MILLISECOND;
                scenario.faults.push(planned(fault, at, lasts, random));
                at += lasts + random.between(500, 3000) * MILLISECOND;
            }
        }
        if program == Program::Channels && random.chance(500) {
            let (count, round_trip) = (2.try_into().expect("it is not zero"), 80 * MILLISECOND);
            scenario.sites = Some(Sites { count, round_trip, bytes_per_ms: 50_000, stall_per_mille: 0 });
        }
        Scenario { program: Some(program), clients: 2, ..scenario }
    }
}
