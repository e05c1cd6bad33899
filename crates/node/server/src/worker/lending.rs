//! Lends a sleeping worker's shard to the other workers, which answer their connections' reads from it.
//! Waking its worker, and being woken by the reply, would cost several times as much as most reads.

use std::cell::RefCell;
use std::ops::{Deref, DerefMut};
use std::rc::{Rc, Weak};

use consort_session::read_run::RemoteReads;
use consort_shard::Shard;

use super::Worker;

thread_local! {
    /// The runtime's hooks cannot capture a worker, which is not `Send`.
    static WORKER: RefCell<Weak<Worker>> = const { RefCell::new(Weak::new()) };
}

/// Empty only while none of the worker's tasks runs.
#[derive(Debug)]
pub(super) struct OwnShard(pub Option<Box<Shard>>);

impl Deref for OwnShard {
    type Target = Shard;

    fn deref(&self) -> &Shard {
        self.0.as_deref().expect("the worker is awake")
    }
}

impl DerefMut for OwnShard {
    fn deref_mut(&mut self) -> &mut Shard {
        self.0.as_deref_mut().expect("the worker is awake")
    }
}

impl Worker {
    pub fn bind_to_thread(self: &Rc<Self>) {
        WORKER.set(Rc::downgrade(self));
    }

    /// Call it before and after each sleep of the worker's thread.
    pub fn set_asleep(is_asleep: bool) {
        let Some(worker) = WORKER.with_borrow(Weak::upgrade) else { return };
        worker.bus.balance.set_asleep(worker.index, is_asleep);
        let own = &mut worker.state.borrow_mut().shard.0;
        if own.is_some() == is_asleep {
            std::mem::swap(own, &mut worker.bus.lent_shards[worker.index].lock());
        }
    }

    /// Returns false if the reads must go to their worker.
    pub(super) fn read_lent_shard(&self, reads: &mut RemoteReads) -> bool {
        // A saturated thread may lose its processor while it holds the shard, or has no time to wait for it.
        if self.bus.balance.is_saturated(self.index) || self.bus.balance.is_saturated(reads.worker) {
            return false;
        }
        let mut lent = self.bus.lent_shards[reads.worker].try_lock();
        let Some(shard) = lent.as_mut().and_then(|lent| lent.as_deref_mut()) else { return false };
        reads.answer(shard, self.node.clock.now());
        self.node.context.stats.add_counts(shard.take_counts());
        true
    }
}
