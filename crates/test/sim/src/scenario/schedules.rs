//! Schedules of faults that several focuses use.

use super::draw::{planned, schedule};
use super::{Fault, PlannedFault};
use crate::clock::{MILLISECOND, SECOND, TrueTime};
use crate::random::Random;

/// Seconds of activity every few minutes. Faults start in these bursts, and some outlast the pause.
pub(super) fn rare_bursts(until: TrueTime, wall_trusted: bool, random: &mut Random) -> Vec<PlannedFault> {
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
pub(super) fn forced_failovers(until: TrueTime, random: &mut Random) -> Vec<PlannedFault> {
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
pub(super) fn splits_with_faults(until: TrueTime, random: &mut Random) -> Vec<PlannedFault> {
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

pub(super) fn frequent_faults(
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
pub(super) fn long_cuts(until: TrueTime, random: &mut Random) -> Vec<PlannedFault> {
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
pub(super) fn membership_changes(until: TrueTime, random: &mut Random) -> Vec<PlannedFault> {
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
