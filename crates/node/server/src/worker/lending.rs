//! Lends a sleeping worker's shard to the other workers. Waking its thread, and being woken by the reply,
//! would cost several times as much as most commands.
//!
//! Any worker answers its connections' reads from the shard. Under light load, worker 0 also runs the batches
//! of a few brief inputs and of timers, and awaits their log writes. Everything for connections then goes
//! through the inboxes, as if the shard's own thread had run the batch.

use std::cell::{LazyCell, RefCell};
use std::ops::{Deref, DerefMut};
use std::rc::{Rc, Weak};
use std::time::Duration;

use consort_cluster::contract::Input;
use consort_data::effort;
use consort_process::allocator::DeferredCounts;
use consort_session::read_run::RemoteReads;
use consort_shard::Shard;
use consort_state::or_fail;
use consort_types::Time;

use super::batch::PUBLISH_INTERVAL;
use super::inbox::Delivery;
use super::{Engine, Worker};

/// More are worth a thread of their own.
const MAX_INPUTS: usize = 32;
/// Inputs do not show every cost. After a batch of this length, the shard's own
/// thread runs all for a while.
const LONG_BATCH: Duration = Duration::from_millis(10);
const KEPT_FOR: Duration = Duration::from_secs(2);

thread_local! {
    /// The runtime's hooks cannot capture a worker, which is not `Send`.
    static WORKER: RefCell<Weak<Worker>> = const { RefCell::new(Weak::new()) };
}

/// The effort of a command after which connections leave its worker: a few milliseconds, and some more for
/// each, since moving them takes time too.
const LONG_COMMAND: usize = 100_000;
const PER_CONNECTION: usize = 200;

/// Empty only while none of the worker's tasks runs.
#[derive(Debug)]
pub(super) struct OwnEngine(pub Option<Box<Engine>>);

impl Deref for OwnEngine {
    type Target = Engine;

    fn deref(&self) -> &Engine {
        self.0.as_deref().expect("the worker is awake")
    }
}

impl DerefMut for OwnEngine {
    fn deref_mut(&mut self) -> &mut Engine {
        self.0.as_deref_mut().expect("the worker is awake")
    }
}

impl Engine {
    #[inline]
    pub(super) fn note_batch(&mut self, began: Time, ended: Time) {
        if ended >= began + LONG_BATCH {
            self.kept_until = ended + KEPT_FOR;
        }
    }

    fn may_be_lent(&self, now: Time) -> bool {
        self.inputs.is_empty()
            && self.outputs.is_empty()
            && !self.handing_over
            && now >= self.kept_until
            && self.shard.may_be_lent()
    }
}

fn are_brief(shard: &Shard, deliveries: &[Delivery]) -> bool {
    let mut count = 0;
    deliveries.iter().all(|delivery| {
        count += if let Delivery::Requests(requests) = delivery { requests.len() } else { 1 };
        match delivery {
            _ if count > MAX_INPUTS => false,
            Delivery::Input(input) => shard.is_brief(input),
            Delivery::Requests(requests) => requests.iter().all(|request| shard.is_brief_request(request)),
            _ => false,
        }
    })
}

impl Worker {
    pub fn bind_to_thread(self: &Rc<Self>) {
        WORKER.set(Rc::downgrade(self));
        effort::set_observer(|| {
            let Some(worker) = WORKER.with_borrow(Weak::upgrade) else { return };
            worker.release_connections();
            effort::notify_after(worker.long_command_effort());
        });
    }

    pub(super) fn long_command_effort(&self) -> usize {
        match self.bus.inboxes.len() {
            1 => usize::MAX,
            _ => LONG_COMMAND + PER_CONNECTION * self.connections.borrow().len(),
        }
    }

    /// Call it before and after each sleep of the worker's thread.
    pub fn set_asleep(is_asleep: bool) {
        let Some(worker) = WORKER.with_borrow(Weak::upgrade) else { return };
        worker.bus.balance.set_asleep(worker.index, is_asleep);
        let own = &mut worker.engine.borrow_mut().0;
        if own.is_some() == is_asleep {
            let mut lent = worker.bus.lent[worker.index].lock();
            std::mem::swap(own, &mut lent);
            own.iter_mut().chain(lent.iter_mut()).for_each(|engine| engine.replies.swap_held_bytes());
        }
    }

    /// Returns false if the reads must go to their worker.
    pub(super) fn read_lent_shard(&self, reads: &mut RemoteReads) -> bool {
        // A saturated thread may lose its processor while it holds the shard, or has no time to wait for it.
        if self.bus.balance.is_saturated(self.index) || self.bus.balance.is_saturated(reads.worker) {
            return false;
        }
        let mut lent = self.bus.lent[reads.worker].try_lock();
        let Some(Engine { shard, .. }) = lent.as_mut().and_then(|lent| lent.as_deref_mut()) else {
            return false;
        };
        reads.answer(shard, self.node.clock.now());
        self.node.context.stats.add_counts(shard.take_counts());
        true
    }

    /// Queues an input for another worker. Only worker 0 calls it.
    pub(super) fn pass_on(&self, worker: usize, input: Input) {
        let inbox = &self.bus.inboxes[worker];
        if self.queues_in_inbox.get() || !self.bus.balance.is_light() {
            return inbox.push(Delivery::Input(input));
        }
        inbox.append([Delivery::Input(input)]);
        self.state.borrow_mut().for_workers[worker].is_due = true;
        self.schedule();
    }

    /// Hands the other workers what this one has for them, before its own batch, which may be long. Returns
    /// when to call it again.
    pub(super) fn serve_others(self: &Rc<Self>, counts: &DeferredCounts) -> Time {
        for (batch, inbox) in self.state.borrow_mut().for_workers.iter_mut().zip(&self.bus.inboxes) {
            batch.is_due |= batch.flush(inbox);
        }
        let (mut next_at, now) = (Time::NEVER, LazyCell::new(|| self.node.clock.time()));
        for worker in (0..self.bus.inboxes.len()).filter(|worker| *worker != self.index) {
            let pulse = &self.bus.pulses[worker];
            let timer_at = || if self.index == 0 { pulse.lent_timer() } else { Time::NEVER };
            let is_due = std::mem::take(&mut self.state.borrow_mut().for_workers[worker].is_due)
                || (timer_at() < Time::NEVER && timer_at() <= *now);
            if is_due && !self.run_lent_batch(worker, counts) {
                // Its batch sets the timer again.
                pulse.set_lent_timer(Time::NEVER);
                self.bus.inboxes[worker].wake();
            }
            next_at = next_at.min(timer_at());
        }
        next_at
    }

    /// Ends a batch of the worker's own thread, and returns when that must run the next. If worker 0 has been
    /// running the others, it gets the shard's timer too.
    pub(super) fn lend_timer(&self, engine: &mut Engine, now: Time) -> Time {
        let (wake_at, publish_at) = (engine.wake_at(), now + PUBLISH_INTERVAL);
        let lends = std::mem::take(&mut engine.was_lent) && now < wake_at && wake_at < publish_at;
        self.bus.pulses[self.index].set_lent_timer(if lends { wake_at } else { Time::NEVER });
        if !lends {
            return wake_at;
        }
        self.bus.inboxes[0].wake();
        publish_at
    }

    /// Returns false if the worker must wake.
    fn run_lent_batch(self: &Rc<Self>, worker: usize, counts: &DeferredCounts) -> bool {
        let (pulse, mut state) = (&self.bus.pulses[worker], self.state.borrow_mut());
        if self.index != 0 || !self.bus.balance.is_light() {
            return false;
        }
        let mut lent = self.bus.lent[worker].try_lock();
        let Some(engine) = lent.as_mut().and_then(|lent| lent.as_deref_mut()) else { return false };
        if !engine.may_be_lent(self.node.clock.time())
            || pulse.has_period()
            || !self.bus.inboxes[worker].take_if(&mut state.deliveries, |all| are_brief(&engine.shard, all))
        {
            return false;
        }
        if !std::mem::replace(&mut state.for_workers[worker].watches_log, true) {
            let watch = self.clone().watch_log(worker, engine.log.clone());
            tokio::task::spawn_local(or_fail(self.node.clone(), watch));
        }
        self.take_deliveries(engine, &mut state);
        drop(state);
        engine.log.set_lent(true);
        engine.replies.swap_held_bytes();
        let ended = self.step_inputs(engine, counts, self.node.clock.now());
        engine.replies.swap_held_bytes();
        engine.log.set_lent(false);
        let state = &mut *self.state.borrow_mut();
        // This worker is about to take its inbox.
        state.for_workers[self.index].flush(&self.inbox);
        self.flush_to_workers(state);
        let (wake_at, known_at) = (engine.wake_at(), pulse.due_at());
        pulse.set_lent_timer(if wake_at < known_at { wake_at } else { Time::NEVER });
        engine.was_lent = true;
        // Only its own thread publishes the shard's status.
        ended < wake_at && !engine.roles_changed && known_at <= ended + PUBLISH_INTERVAL
    }
}
