//! [Admission](consort_cluster::admission) for transactions across groups. A transaction waits as
//! a whole before it takes a lock, because its steps must not wait while it holds one.

use std::collections::BTreeSet;
use std::future::poll_fn;
use std::task::Poll;

use consort_cluster::admission::{OVERLOADED, STALLED, Verdict, fingerprint_of};
use consort_cluster::model::refusal::Refusal;
use consort_cluster::model::request::Call;
use consort_data::KeyLocator;
use consort_types::{PartitionId, Time};

use super::Coordinator;
use crate::node::{Node, unless};
use crate::transaction_gate::{REVIEW_INTERVAL, time};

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

/// At least one.
fn groups_of<'c>(node: &impl Node, calls: impl Iterator<Item = &'c Call>) -> Vec<PartitionId> {
    let placement = node.borrow_placement();
    let groups = BTreeSet::from_iter(
        calls.flat_map(Call::keys).map(|key| placement.group_at(placement.location_of(key))),
    );
    if groups.is_empty() { vec![PartitionId(0)] } else { Vec::from_iter(groups) }
}

/// Also returns the deadline, which is later than `until_ms` if other transactions have finished meanwhile.
pub(super) async fn admit<'a, 'c, N: Node>(
    coordinator: &'a Coordinator<N>,
    calls: impl Iterator<Item = &'c Call> + Clone,
    until_ms: u64,
) -> Result<(Permit<'a, N>, u64), Refusal> {
    let (node, sender) =
        (&*coordinator.node, (coordinator.client, calls.clone().next().map_or(0, fingerprint_of)));
    let bytes: usize = calls
        .clone()
        .flat_map(Call::commands)
        .flat_map(|(_, arguments)| arguments)
        .map(|argument| argument.len())
        .sum();
    let gate = node.transaction_gate();
    let (id, waiter) =
        gate.enter(sender, (groups_of(node, calls.clone()), bytes), time(until_ms), time(node.now_ms()));
    let permit = Permit { node, id, reply_bytes: None };
    loop {
        gate.review(|group| coordinator.may_be_down(group), time(node.now_ms()));
        let verdict = waiter.borrow().verdict;
        match verdict {
            Some(Verdict::Run { deadline }) => {
                return Ok((permit, deadline.since(Time(0)).as_millis() as u64));
            }
            Some(Verdict::Stalled)
                if groups_of(node, calls.clone()).into_iter().any(|it| coordinator.may_be_down(it)) =>
            {
                return Err(STALLED);
            }
            Some(Verdict::Refuse | Verdict::Stalled) => return Err(OVERLOADED),
            None => {}
        }
        let decided = poll_fn(|cx| {
            let mut waiter = waiter.borrow_mut();
            waiter.waker = Some(cx.waker().clone());
            if waiter.verdict.is_some() { Poll::Ready(()) } else { Poll::Pending }
        });
        _ = unless(decided, node.sleep(REVIEW_INTERVAL)).await;
    }
}
