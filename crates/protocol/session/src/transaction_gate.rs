//! The transactions across groups that wait for [admission](consort_cluster::model::admission).

use std::cell::{Cell, RefCell};
use std::rc::{Rc, Weak};
use std::task::Waker;
use std::time::Duration;

use consort_cluster::model::admission::{Gate, Kind, Limits, Ticket, Verdict};
use consort_types::{PartitionId, Time};

/// A transaction needs several round trips and syncs.
const LIMITS: Limits = Limits {
    long_wait: Duration::from_millis(150),
    is_congested: false,
    is_disk_saturated: false,
    span: Duration::from_millis(500),
    min_bytes: 8 * OVERHEAD_BYTES,
    calm_bytes: 32 * OVERHEAD_BYTES,
    distant_bytes: 0,
};
/// Stands for a transaction's messages, records and locks.
const OVERHEAD_BYTES: usize = 2 << 10;
pub(crate) const REVIEW_INTERVAL: Duration = Duration::from_millis(100);

/// Shared by the coordinators of one worker.
#[derive(Debug)]
pub struct TransactionGate {
    gate: RefCell<Gate<(u64, Weak<RefCell<Waiter>>)>>,
    last_id: Cell<u64>,
    review_at: Cell<Time>,
}

#[derive(Debug, Default)]
pub(crate) struct Waiter {
    pub verdict: Option<Verdict>,
    pub waker: Option<Waker>,
}

impl Default for TransactionGate {
    fn default() -> Self {
        let gate = RefCell::new(Gate::new(LIMITS, None));
        TransactionGate { gate, last_id: Cell::new(0), review_at: Cell::default() }
    }
}

impl TransactionGate {
    /// Returns the transaction's id, and where its verdict appears.
    pub(crate) fn enter(
        &self,
        connection: u64,
        (groups, bytes): (PartitionId, usize),
        deadline: Time,
        now: Time,
    ) -> (u64, Rc<RefCell<Waiter>>) {
        let (id, waiter) = (self.last_id.replace(self.last_id.get() + 1), Rc::default());
        let class = Some(((groups, Kind::Transaction), bytes + OVERHEAD_BYTES));
        self.gate.borrow_mut().enter(
            Ticket { id, connection, class },
            (id, Rc::downgrade(&waiter)),
            deadline,
            now,
        );
        (id, waiter)
    }

    pub(crate) fn leave(&self, id: u64, reply_bytes: Option<usize>, now: Time) {
        self.gate.borrow_mut().leave(id, || reply_bytes, now);
        self.wake_decided(now);
    }

    pub(crate) fn wake_decided(&self, now: Time) {
        let mut gate = self.gate.borrow_mut();
        if now >= self.review_at.get() {
            self.review_at.set(now + REVIEW_INTERVAL);
            gate.review(now);
        }
        while let Some(((id, waiter), verdict)) = gate.next_decided(now) {
            let decided = Waiter { verdict: Some(verdict), waker: None };
            match waiter.upgrade() {
                Some(waiter) => waiter.replace(decided).waker.into_iter().for_each(Waker::wake),
                None => gate.leave(id, || None, now),
            }
        }
    }
}
