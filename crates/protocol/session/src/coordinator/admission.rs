//! [Admission](consort_cluster::model::admission) for transactions across groups. A transaction waits as
//! a whole before it takes a lock, because its steps must not wait while it holds one.

use std::collections::BTreeSet;
use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;

use consort_cluster::model::admission::Verdict;
use consort_cluster::model::request::Call;
use consort_data::KeyLocator;
use consort_types::{PartitionId, Time};

use crate::node::{Node, unless};
use crate::transaction_gate::REVIEW_INTERVAL;

/// Holds a transaction's room until it is dropped.
pub(super) struct Permit<'a, N: Node> {
    node: &'a N,
    id: u64,
    /// Set once the transaction is done.
    pub reply_bytes: Option<usize>,
}

impl<N: Node> Drop for Permit<'_, N> {
    fn drop(&mut self) {
        self.node.transaction_gate().leave(self.id, self.reply_bytes, time(self.node.now_ms()));
    }
}

fn time(ms: u64) -> Time {
    Time(0) + Duration::from_millis(ms)
}

/// Names the set of a call's groups, so that a group that is down holds up only its own transactions.
fn groups_of(node: &impl Node, call: &Call) -> PartitionId {
    let placement = node.borrow_placement();
    let groups = BTreeSet::from_iter(call.keys().map(|key| placement.group_at(placement.location_of(key)).0));
    PartitionId(groups.into_iter().fold(1, |hash: u32, group| hash.wrapping_mul(0x0100_0193) ^ group))
}

/// Returns `None` if the transaction has no chance to finish by `until_ms`.
pub(super) async fn admit<'a, N: Node>(
    node: &'a N,
    connection: u64,
    call: &Call,
    until_ms: u64,
) -> Option<Permit<'a, N>> {
    let bytes: usize =
        call.commands().flat_map(|(_, arguments)| arguments).map(|argument| argument.len()).sum();
    let gate = node.transaction_gate();
    let (id, waiter) =
        gate.enter(connection, (groups_of(node, call), bytes), time(until_ms), time(node.now_ms()));
    let permit = Permit { node, id, reply_bytes: None };
    loop {
        gate.wake_decided(time(node.now_ms()));
        if let Some(verdict) = waiter.borrow().verdict {
            return (verdict != Verdict::Refuse).then_some(permit);
        }
        let decided = poll_fn(|cx| {
            let mut waiter = waiter.borrow_mut();
            waiter.waker = Some(cx.waker().clone());
            if waiter.verdict.is_some() { Poll::Ready(()) } else { Poll::Pending }
        });
        _ = unless(decided, node.sleep(REVIEW_INTERVAL)).await;
    }
}
