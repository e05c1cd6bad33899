//! Lends a sleeping worker's shard to the other workers, which answer their connections' reads from it.
//! Waking its thread, and being woken by the reply, would cost several times as much as most reads.
//!
//! Such a read is the same as one that the shard's own thread answers between two batches. No other thread
//! ever runs a batch.

use std::cell::RefCell;
use std::ops::{Deref, DerefMut};
use std::rc::{Rc, Weak};

use consort_data::effort;
use consort_session::read_run::RemoteReads;

use super::{Engine, Worker};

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
            std::mem::swap(own, &mut worker.bus.lent[worker.index].lock());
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
}
