//! Decides when a node tells its peers that a worker is busy rather than dead.
//!
//! A worker that runs a long command neither sends nor receives. Another thread therefore checks it at short
//! intervals, and sends [`Message::Busy`] while it is overdue but still computing. A worker that is blocked,
//! starved or busy beyond a limit gets no notices, and so loses its leaderships like a dead one. The watchdog
//! reports it as unfit, because the node's other workers may still send heartbeats.

use std::time::Duration;

use consort_raft::Options;
use consort_types::timing::HEARTBEAT;
use consort_types::{Time, planted};

use super::Input;
use super::wire::Message;
use crate::bug::Bug;
use crate::failure::delay::Waits;
use crate::model::fitness::{Cause, Condition, WHOLE_PROCESS};

/// A worker is stuck once it has been overdue without a notice for this many election timeouts.
const STUCK_AFTER_TIMEOUTS: u32 = 3;
/// A blocked thread that wakes up now and then uses less than this fraction of the time between checks.
const BLOCKED_SHARE_DIVISOR: u32 = 100;
/// A worker with less than this fraction of a processor is late because it is starved.
const STARVED_SHARE_DIVISOR: u32 = 20;
/// The same if a check comes this many intervals late, because the whole process is throttled.
const THROTTLED_FACTOR: u32 = 5;
/// A write needs the processor to be received, to be logged and to be answered.
const TURNS_PER_WRITE: u32 = 3;

/// A period in which a worker was busy. Its shard must get it as [`Input::Busy`] before any other input.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BusyPeriod {
    pub since: Time,
    /// Until this time the notices were frequent enough that no peer suspected the node.
    pub covered_until: Time,
}

impl BusyPeriod {
    /// Extends the deadline of a request that waited for the worker. Its shard does so for the others.
    pub fn postpone(self, input: &mut Input, now: Time) {
        if let Input::Request(request) = input {
            request.deadline = request.deadline + now.since(self.since);
        }
    }
}

/// The state of a worker at one check.
#[derive(Clone, Copy, Debug)]
pub struct WorkerProgress {
    /// When its current batch began, or when its next one is due.
    pub due_at: Time,
    /// The processor time that it has used since the previous check.
    pub used: Duration,
}

/// Watches one worker.
#[derive(Debug)]
pub struct Watchdog {
    options: Options,
    limit: Duration,
    period: BusyPeriod,
    notified_at: Time,
    checked_at: Option<Time>,
    /// The latest check at which the worker was idle or had run.
    ran_at: Option<Time>,
    /// The wait for the processor that ended before the latest check.
    waited: Duration,
    /// When the overdue batch was due, and the number of checks for which it has had no notice.
    overdue: (Time, u32),
    /// When the latest batch was due, and the processor time that it has had.
    used: (Time, Duration),
}

impl Watchdog {
    pub fn new(options: Options, limit: Duration) -> Watchdog {
        Watchdog {
            options,
            limit,
            period: BusyPeriod::default(),
            notified_at: Time(0),
            checked_at: None,
            ran_at: None,
            waited: Duration::ZERO,
            overdue: (Time(0), 0),
            used: (Time(0), Duration::ZERO),
        }
    }

    /// The time between checks. The first notice is thus sent before a follower's election timeout.
    pub fn interval(&self) -> Duration {
        self.options.heartbeat_interval / 2
    }

    /// Follows each [`Watchdog::check`]. Returns a report for all shards of all nodes if the worker is stuck.
    /// It counts checks rather than time, which also passes while the whole process is paused.
    pub fn check_stuck(&mut self, shard: u8, worker: WorkerProgress, now: Time) -> Option<Message> {
        let is_overdue = worker.due_at < now && self.overdue.0 == worker.due_at && self.notified_at < now;
        self.overdue = (worker.due_at, if is_overdue { self.overdue.1.saturating_add(1) } else { 0 });
        let is_stuck =
            self.interval() * self.overdue.1 >= self.options.election_timeout * STUCK_AFTER_TIMEOUTS;
        is_stuck.then_some(Message::Fitness { shard, condition: Condition::stopped(Cause::Stuck) })
    }

    /// Whether the latest check sent a notice for a command that would be long on any processor.
    fn covers_long_command(&self) -> bool {
        self.checked_at == Some(self.notified_at) && self.used.1 >= self.options.heartbeat_interval
    }

    /// Returns the notice for all peers, if one is due.
    pub fn check(&mut self, worker: WorkerProgress, now: Time) -> Option<(Message, BusyPeriod)> {
        let late = now.since(worker.due_at);
        // A cgroup's quota may stop the worker and spare the watchdog, which runs on another processor.
        let is_waiting = self.used.0 == worker.due_at && late >= self.interval() && worker.used.is_zero();
        let ran_at = if is_waiting { None } else { self.ran_at.replace(now) };
        self.waited = now.since(ran_at.unwrap_or(now)).saturating_sub(self.interval());
        let earlier = if self.used.0 == worker.due_at { self.used.1 } else { Duration::ZERO };
        self.used = (worker.due_at, earlier + worker.used);
        let gap = now.since(self.checked_at.replace(now).unwrap_or(now));
        let is_throttled = gap > self.interval().max(worker.used) * THROTTLED_FACTOR;
        let is_computing = !is_throttled
            && worker.used > self.interval() / BLOCKED_SHARE_DIVISOR
            && self.used.1 >= late / STARVED_SHARE_DIVISOR;
        let is_working = is_computing || planted!(self.options, Bug::StuckCountsAsBusy);
        let is_in_time = late <= self.limit || planted!(self.options, Bug::BusyWithoutLimit);
        if late < self.options.heartbeat_interval || !is_working || !is_in_time {
            return None;
        }
        if self.period.since != worker.due_at {
            self.period = BusyPeriod { since: worker.due_at, covered_until: worker.due_at };
        }
        if now.since(self.period.covered_until) < self.options.election_timeout {
            self.period.covered_until = now;
        }
        let elapsed = now.since(std::mem::replace(&mut self.notified_at, now).max(worker.due_at));
        Some((Message::Busy { elapsed_ms: elapsed.as_millis() as u32 }, self.period))
    }
}

/// Measures how long the workers get no processor time at all. Load makes their timers late too, but causes
/// no such waits. And a starved worker needs seconds to report.
#[derive(Debug)]
pub struct ProcessorMeter {
    waits: Waits,
    reported: (Condition, Time),
}

impl Default for ProcessorMeter {
    fn default() -> ProcessorMeter {
        ProcessorMeter { waits: Waits::new(TURNS_PER_WRITE), reported: Default::default() }
    }
}

impl ProcessorMeter {
    /// Follows each round of checks. Returns a report for all shards of all nodes, if one is due.
    pub fn check<'a>(
        &mut self,
        workers: impl IntoIterator<Item = &'a Watchdog>,
        now: Time,
    ) -> Option<Message> {
        // A long command uses up any quota, and a failover would lose its result.
        let longest = workers.into_iter().try_fold(Duration::ZERO, |longest, worker| {
            (!worker.covers_long_command()).then_some(longest.max(worker.waited))
        });
        self.waits.add(longest.unwrap_or_default(), now);
        let condition =
            Condition::new(self.waits.is_lasting(now).then_some(Cause::Starved), self.waits.delay(now));
        let (reported, reported_at) = self.reported;
        let is_due = [condition, reported] != [Condition::default(); 2] && now >= reported_at + HEARTBEAT;
        is_due.then(|| {
            self.reported = (condition, now);
            Message::Fitness { shard: WHOLE_PROCESS, condition }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(milliseconds: u64) -> Time {
        Time(0) + Duration::from_millis(milliseconds)
    }

    #[test]
    fn notices_are_sent_only_for_a_computing_worker_within_the_limit() {
        let mut watchdog = Watchdog::new(Options::default(), Duration::from_secs(2));
        let busy = WorkerProgress { due_at: at(1000), used: Duration::from_millis(30) };
        let notice = |elapsed_ms, covered_ms| {
            Some((
                Message::Busy { elapsed_ms },
                BusyPeriod { since: at(1000), covered_until: at(covered_ms) },
            ))
        };
        assert_eq!(watchdog.check(busy, at(1030)), None, "an ordinary batch");
        assert_eq!(watchdog.check(busy, at(1070)), notice(70, 1070));
        assert_eq!(watchdog.check(busy, at(1100)), notice(30, 1100));
        assert_eq!(watchdog.check(WorkerProgress { used: Duration::ZERO, ..busy }, at(1130)), None);
        let busy = WorkerProgress { used: Duration::from_millis(800), ..busy };
        assert_eq!(watchdog.check(busy, at(2000)), notice(900, 1100), "peers may have suspected the node");
        assert_eq!(watchdog.check(busy, at(3001)), None);
    }

    #[test]
    fn worker_without_turns_is_starved_but_one_on_a_shared_processor_is_not() {
        for (checks_per_turn, expected) in [(1, false), (2, false), (3, true)] {
            let mut watchdog = Watchdog::new(Options::default(), Duration::from_secs(30));
            let mut meter = ProcessorMeter::default();
            let is_starved = (1..50u64).any(|check| {
                let used = Duration::from_millis(if check.is_multiple_of(checks_per_turn) { 5 } else { 0 });
                let due_at = at(check / checks_per_turn * checks_per_turn * 30);
                watchdog.check(WorkerProgress { due_at, used }, at(check * 30));
                let report = meter.check([&watchdog], at(check * 30));
                matches!(report, Some(Message::Fitness { condition, .. }) if condition.cause.is_some())
            });
            assert_eq!(is_starved, expected, "{checks_per_turn}");
        }
    }

    #[test]
    fn long_command_under_a_quota_is_not_starvation() {
        let mut watchdog = Watchdog::new(Options::default(), Duration::from_secs(30));
        let mut meter = ProcessorMeter::default();
        let worker = WorkerProgress { due_at: at(0), used: Duration::from_millis(20) };
        for now in (1..50).map(|turn| at(turn * 100)) {
            assert!(watchdog.check(worker, now).is_some());
            assert_eq!(meter.check([&watchdog], now), None);
        }
    }

    #[test]
    fn throttled_worker_does_not_count_as_busy() {
        let mut watchdog = Watchdog::new(Options::default(), Duration::from_secs(30));
        let mut meter = ProcessorMeter::default();
        for turn in 1..20 {
            // The process runs for 20 ms in every 255, and a batch takes three such turns.
            let due_at = at(turn / 3 * 3 * 255);
            let worker = WorkerProgress { due_at, used: Duration::from_millis(20) };
            assert_eq!(watchdog.check(worker, at((turn + 1) * 255)), None, "turn {turn}");
            let report = meter.check([&watchdog], at((turn + 1) * 255));
            let is_starved =
                matches!(report, Some(Message::Fitness { condition, .. }) if condition.cause.is_some());
            assert_eq!(is_starved, turn > 3, "turn {turn}");
        }
    }
}
