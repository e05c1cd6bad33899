//! Runs the [watchdog](consort_cluster::contract::watchdog) of every worker, on another thread.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use consort_cluster::contract::Input;
use consort_cluster::contract::watchdog::{BusyPeriod, ProcessorMeter, Watchdog, WorkerProgress};
use consort_cluster::contract::wire::Message;
use consort_cluster::model::fitness::Cause;
use consort_process::clock::ThreadClock;
use consort_process::sync::Mutex;
use consort_state::Shared;
use consort_types::Time;

use super::bus::Bus;
use super::inbox::Delivery;
use super::{Engine, Worker};

const OVERDUE: Duration = Duration::from_millis(100);

/// The state that a worker shares with its watchdog.
#[derive(Debug)]
pub struct Pulse {
    /// See [`WorkerProgress::due_at`].
    due_at: AtomicU64,
    has_period: AtomicBool,
    /// The latest period in which the worker could not receive messages.
    period: Mutex<BusyPeriod>,
}

impl Default for Pulse {
    fn default() -> Pulse {
        Pulse {
            due_at: AtomicU64::new(Time::NEVER.0),
            has_period: AtomicBool::new(false),
            period: Mutex::default(),
        }
    }
}

impl Pulse {
    pub(super) fn set_due_at(&self, time: Time) {
        self.due_at.store(time.0, Ordering::Relaxed);
    }

    /// A sleeping worker wakes by this time.
    fn due_at(&self) -> Time {
        Time(self.due_at.load(Ordering::Relaxed))
    }
}

impl Worker {
    /// Starts a batch. If the worker was busy, its shard learns of that before any timer fires.
    pub(super) fn begin_batch(&self, engine: &mut Engine, now: Time) {
        let pulse = &self.bus.pulses[self.index];
        pulse.set_due_at(now);
        if pulse.has_period.load(Ordering::Relaxed) && pulse.has_period.swap(false, Ordering::AcqRel) {
            let period = *pulse.period.lock();
            engine.inputs.iter_mut().for_each(|input| period.postpone(input, now));
            engine.inputs.push_front(Input::Busy(period));
        }
    }
}

/// Runs until it is cancelled. `clocks` measure the processor time of the workers.
pub async fn watch(
    node: Arc<Shared>,
    bus: Arc<Bus>,
    options: consort_raft::Options,
    clocks: Vec<ThreadClock>,
) {
    let limit = node.context.config.timing.busy_timeout;
    let mut watched: Vec<_> = clocks
        .into_iter()
        .map(|clock| (clock, Duration::ZERO, Watchdog::new(options.clone(), limit)))
        .collect();
    let mut processor = ProcessorMeter::default();
    loop {
        tokio::time::sleep(watched[0].2.interval()).await;
        let mut notice = None;
        for (index, (clock, used, watchdog)) in watched.iter_mut().enumerate() {
            let used = clock
                .read()
                .map_or(watchdog.interval(), |now| now.saturating_sub(std::mem::replace(used, now)));
            let due_at = bus.pulses[index].due_at();
            let progress = WorkerProgress { due_at, used };
            let now = node.clock.time();
            let busy = watchdog.check(progress, now);
            if let Some(report) = watchdog.check_stuck(index as u8, progress, now) {
                report_stuck(&node, &bus, index, &report, now);
            }
            let Some((message, period)) = busy else { continue };
            notice.get_or_insert(message);
            // Worker 0 receives the messages of all workers.
            for paused in (0..bus.pulses.len()).filter(|other| index == 0 || *other == index) {
                *bus.pulses[paused].period.lock() = period;
                bus.pulses[paused].has_period.store(true, Ordering::Release);
                bus.inboxes[paused].wake();
            }
        }
        let watchdogs = watched.iter().map(|(_, _, watchdog)| watchdog);
        if let Some(message) = processor.check(watchdogs, node.clock.time()) {
            bus.peers.send_message_now(None, &message);
            let (from, incarnation) = (node.identity.node(), node.context.incarnation);
            for inbox in &bus.inboxes {
                inbox.push(Delivery::Input(Input::Message { from, incarnation, message: message.clone() }));
            }
        }
        if let Some(notice) = notice {
            bus.peers.send_message_now(None, &notice);
        }
    }
}

/// The stuck worker replaces the published cause when it runs again.
fn report_stuck(node: &Shared, bus: &Bus, worker: usize, report: &Message, now: Time) {
    let (from, incarnation) = (node.identity.node(), node.context.incarnation);
    node.context.cluster.set_unfit(worker, [(from, Cause::Stuck)].into());
    bus.peers.send_message_now(None, report);
    // The inbox of an overdue worker would grow without bound.
    for (inbox, _) in bus.inboxes.iter().zip(&bus.pulses).filter(|(_, pulse)| now < pulse.due_at() + OVERDUE)
    {
        inbox.push(Delivery::Input(Input::Message { from, incarnation, message: report.clone() }));
    }
}
